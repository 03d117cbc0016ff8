//! Generates the reference sections of the manual from the program, and compares them with the pages.

use dynamomini_common::limits;

use super::{Page, is_recording};
use crate::http::metrics;
use crate::processes::{Cluster, run};
use crate::resp_client::{Connection, Reply};

/// Checks that the generated section `section` of a page is `expected`, or updates the section when recording.
fn check_section(page: &str, section: &str, expected: &str) {
    let page = Page::read(page);
    let (begin, end) = (format!("<!-- begin generated: {section} -->\n"), "<!-- end generated -->");
    let (before, rest) = page.text.split_once(&begin).unwrap_or_else(|| panic!("{} lacks {begin}", page.name));
    let (shown, after) = rest.split_once(end).unwrap_or_else(|| panic!("{} lacks {end}", page.name));
    if is_recording() {
        page.write(&format!("{before}{begin}{expected}{end}{after}"));
        return;
    }
    let missing: Vec<&str> = expected.lines().filter(|line| !shown.lines().any(|shown| shown == *line)).collect();
    assert!(
        shown == expected,
        "section {section} of {} is out of date; run this test with DYNAMOMINI_RECORD=1. Missing lines:\n{}",
        page.name,
        missing.join("\n")
    );
}

fn table<const COLUMNS: usize>(header: [&str; COLUMNS], rows: impl IntoIterator<Item = [String; COLUMNS]>) -> String {
    let rows = rows.into_iter().map(|row| format!("| {} |\n", row.map(|cell| cell.replace('|', "\\|")).join(" | ")));
    format!("| {} |\n|{}\n{}", header.join(" | "), "---|".repeat(COLUMNS), rows.collect::<String>())
}

async fn stdout(arguments: &[&str]) -> String {
    let result = run(arguments).await;
    assert!(result.status.success(), "{arguments:?}: {result:?}");
    String::from_utf8(result.stdout).unwrap()
}

/// Returns the names in the `Commands:` section of a help text.
fn subcommands(help: &str) -> Vec<String> {
    let lines = help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    // A wrapped description continues with a deeper indentation.
    let names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| !["", "help"].contains(name)).map(str::to_owned).collect()
}

/// Returns the table row of a subcommand: its usage without the options, and its summary.
fn command_row(help: &str) -> [String; 2] {
    let usage = help.lines().find_map(|line| line.strip_prefix("Usage: dynamomini ")).unwrap();
    let summary: Vec<&str> = help.lines().take_while(|line| !line.is_empty()).collect();
    [format!("`{}`", usage.replace(" [OPTIONS]", "")), summary.join(" ")]
}

#[tokio::test]
async fn commands() {
    let mut rows = Vec::new();
    for name in subcommands(&stdout(&["-h"]).await) {
        rows.push(command_row(&stdout(&[&name, "-h"]).await));
    }
    assert!(rows.iter().any(|[usage, _]| usage.starts_with("`backup ")), "{rows:?}");
    check_section("docs/reference/command-line.md", "commands", &table(["Command", "Description"], rows));
}

#[tokio::test]
async fn settings() {
    let markdown = stdout(&["config", "keys", "--markdown"]).await;
    let tables: Vec<&str> = markdown.split("\n\n").filter(|paragraph| paragraph.starts_with('|')).collect();
    let [node, client] = tables[..] else { panic!("expected two tables:\n{markdown}") };
    check_section("docs/reference/configuration.md", "node-settings", &format!("{}\n", node.trim_end()));
    check_section("docs/reference/configuration.md", "client-settings", &format!("{}\n", client.trim_end()));
}

#[tokio::test]
async fn metrics_and_findings() {
    // The memory engine exports no memory metrics, so this test needs the default engine.
    let cluster = Cluster::start(&[]).await;
    let families = metrics(cluster.field(0, "admin")).await;
    let rows = families.iter().map(|(name, family)| [format!("`{name}`"), family.kind.clone(), family.help.clone()]);
    check_section("docs/reference/metrics.md", "metrics", &table(["Metric", "Type", "Description"], rows));

    for (metric, page) in [
        ("dynamomini_findings", "docs/operations/monitoring.md"),
        ("dynamomini_job_working", "docs/reference/metrics.md"),
    ] {
        let page = Page::read(page);
        let series = &families[metric].samples;
        assert!(!series.is_empty(), "{metric} has no series");
        for label in series.keys().map(|series| series.split('"').nth(1).unwrap()) {
            assert!(page.text.contains(&format!("`{label}`")), "{} does not describe {label}", page.name);
        }
    }
}

#[tokio::test]
async fn redis_commands() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let mut connection = Connection::new(tokio::net::TcpStream::connect(cluster.field(0, "redis")).await.unwrap());
    let items = |reply: &Reply| match reply {
        Reply::Array(items) => items.clone(),
        other => panic!("expected an array: {other:?}"),
    };
    let text = |reply: &Reply| match reply {
        Reply::Bulk(bytes) => String::from_utf8(bytes.clone()).unwrap(),
        Reply::Status(text) => text.clone(),
        other => panic!("expected a string: {other:?}"),
    };

    let mut groups = [("Read", Vec::new()), ("Write", Vec::new()), ("Connection and server", Vec::new())];
    for command in items(&connection.call("COMMAND").await) {
        let fields = items(&command);
        let flags: Vec<String> = items(&fields[2]).iter().map(text).collect();
        let group = ["readonly", "write"].iter().position(|wanted| flags.iter().any(|flag| flag == wanted));
        groups[group.unwrap_or(2)].1.push(format!("`{}`", text(&fields[0]).to_uppercase()));
    }
    let rows = groups.map(|(group, names)| [group.to_owned(), names.join(" ")]);
    check_section("docs/reference/redis.md", "redis-commands", &table(["Kind", "Commands"], rows));
}

/// Formats a number with thousands separators.
fn count(number: usize) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", count(number / 1000), number % 1000),
    }
}

fn size(bytes: usize) -> String {
    let units = [(1 << 20, "MiB"), (1 << 10, "KiB"), (1, "bytes")];
    let (unit, name) = units.into_iter().find(|(unit, _)| bytes.is_multiple_of(*unit)).unwrap();
    format!("{} {name}", bytes / unit)
}

fn check_limits(section: &str, rows: &[(&str, String)]) {
    let rows = rows.iter().map(|(name, value)| [(*name).to_owned(), value.clone()]);
    check_section("docs/reference/errors-and-limits.md", section, &table(["Limit", "Maximum"], rows));
}

#[test]
fn limit_tables() {
    check_limits(
        "data-limits",
        &[
            ("Key", size(limits::KEY_MAX)),
            ("Value, including a whole Redis collection", size(limits::VALUE_MAX)),
            ("Members of a Redis collection", count(limits::COLLECTION_MEMBERS_MAX)),
            ("An entry of a stream", size(dynamomini_model::limits::STREAM_ENTRY_MAX)),
            ("The name of a consumer group or consumer", size(dynamomini_model::limits::STREAM_NAME_MAX)),
            ("Siblings of a key", count(limits::SIBLINGS_MAX)),
            ("Total size of a key's siblings", size(limits::SIBLINGS_BYTES_MAX)),
            ("Redis command", size(dynamomini_commands::limits::REDIS_COMMAND_MAX)),
            ("Commands in a Redis transaction", count(dynamomini_resp::limits::REDIS_TRANSACTION_COMMANDS_MAX)),
            (
                "Arguments of a Redis transaction, each counted with 32 extra bytes",
                size(dynamomini_resp::limits::REDIS_TRANSACTION_BYTES_MAX),
            ),
            ("Replies of a Redis transaction", size(dynamomini_commands::limits::REDIS_TRANSACTION_REPLY_MAX)),
            (
                "Bytes that a Redis transaction scans or copies for one key",
                format!("{} GiB", dynamomini_commands::limits::REDIS_TRANSACTION_WORK_MAX >> 30),
            ),
            ("Keys in a page of a range or a scan", count(limits::SCAN_PAGE_MAX)),
            ("Backups in one series", count(dynamomini_backup::limits::BACKUP_CHAIN_MAX)),
        ],
    );
    check_limits(
        "cluster-limits",
        &[
            ("Nodes", count(limits::MEMBERS_MAX)),
            ("Namespaces", count(limits::NAMESPACES_MAX)),
            (
                "Dropped namespaces that returning nodes delete",
                count(dynamomini_placement::limits::DROPPED_NAMESPACES_MAX),
            ),
            ("Size of the catalog", size(dynamomini_placement::limits::CATALOG_BYTES_MAX)),
            ("Replicas of a key", count(limits::REPLICAS_MAX)),
            ("Partitions", count(limits::PARTITIONS_MAX.try_into().unwrap())),
            ("Node name", size(limits::NODE_NAME_MAX)),
            ("Namespace name", size(limits::NAMESPACE_NAME_MAX)),
            ("Grants of a client", count(dynamomini_transport::limits::GRANTS_MAX)),
            ("Redis users, each about 130 bytes", size(dynamomini_placement::limits::USERS_BYTES_MAX)),
            (
                "Removed users that stay disabled in `redis.users`",
                count(dynamomini_placement::limits::REMOVED_USERS_MAX),
            ),
            ("Revoked keys", count(dynamomini_placement::limits::REVOCATIONS_MAX)),
            ("File of CRLs", size(dynamomini_transport::limits::CRL_BYTES_MAX)),
        ],
    );
    check_limits(
        "pubsub-limits",
        &[
            ("Channel name or pattern", size(limits::KEY_MAX)),
            ("Message", size(limits::VALUE_MAX)),
            (
                "Unread messages of a subscriber; beyond it, the subscriber is disconnected",
                size(limits::PUBSUB_SUBSCRIBER_BYTES),
            ),
            (
                "Unread messages on a node; beyond it, the slowest subscribers are disconnected",
                size(dynamomini_resp::limits::PUBSUB_QUEUED_BYTES),
            ),
            ("Messages that wait for other nodes; beyond it, publishing fails", size(limits::PUBSUB_LOG_BYTES)),
            (
                "Messages and keyspace events of one transaction in an atomic namespace, with 128 bytes added for each",
                size(dynamomini_atomic::limits::ATOMIC_PUBLISHED_BYTES_MAX),
            ),
            (
                "Subscriptions on a node, each counted as its name plus 256 bytes",
                size(limits::PUBSUB_SUBSCRIPTION_BYTES),
            ),
            (
                "Distinct patterns on a node, each counted from its first to its last wildcard",
                size(dynamomini_resp::limits::PUBSUB_PATTERN_BYTES),
            ),
        ],
    );
}

#[test]
fn tables_of_script_and_load_limits() {
    check_limits(
        "script-limits",
        &[
            ("Source code of a script", size(dynamomini_commands::limits::SCRIPT_SOURCE_MAX)),
            ("Reply of a script", size(dynamomini_commands::limits::SCRIPT_OUTPUT_MAX)),
            (
                "Nesting depth of a reply, a JSON document or a MessagePack value",
                count(dynamomini_commands::limits::SCRIPT_NESTING_MAX),
            ),
            ("Repetitions and captures in a Lua pattern", count(dynamomini_commands::limits::SCRIPT_PATTERN_DEPTH_MAX)),
            (
                "Scripts that a node runs at once; further ones wait",
                count(dynamomini_coordinator::limits::SCRIPT_THREADS_MAX),
            ),
            ("Scripts in the cache of a node", count(dynamomini_resp::limits::SCRIPT_CACHE_COUNT_MAX)),
            ("Total size of the scripts in that cache", size(dynamomini_resp::limits::SCRIPT_CACHE_BYTES_MAX)),
        ],
    );
    check_limits(
        "load-limits",
        &[
            ("Keys that a node coordinates at once", count(dynamomini_node::limits::CLIENT_WORK_MAX)),
            ("Keys that wait for their turn on a node", count(dynamomini_node::limits::CLIENT_WORK_WAITING_MAX)),
            ("Total size of the client requests on a node", size(limits::WORK_BYTES_MAX)),
            ("QUIC connections per node", count(limits::CONNECTIONS_MAX)),
            (
                "Redis connections per node, unless `redis.max_connections` is set",
                count(limits::REDIS_CONNECTIONS_DEFAULT),
            ),
            (
                "Commands in flight per Redis connection; further ones wait",
                count(dynamomini_commands::limits::REDIS_IN_FLIGHT_MAX),
            ),
            (
                "Active clients with their own rate limit per node",
                count(dynamomini_node::limits::RATE_LIMITED_NAMES_MAX),
            ),
            ("Unread replies per Redis connection; further commands wait", size(limits::REDIS_CONNECTION_BYTES)),
            (
                "Commands that wait for a Redis client to read its replies",
                size(dynamomini_resp::limits::REDIS_BACKLOG_MAX),
            ),
            ("Buffers of all Redis connections of a node", size(dynamomini_resp::limits::REDIS_BUFFERS_MAX)),
            (
                "Unread replies to writes on a node whose memory is used up",
                size(dynamomini_resp::limits::REDIS_OVERDRAFT_MAX),
            ),
            (
                "`CLIENT LIST` commands in flight per node; further ones wait",
                count(dynamomini_node::limits::CLIENT_LISTS_MAX),
            ),
            ("Watches per client", count(dynamomini_replica::limits::CLIENT_WATCHES_MAX)),
            ("Polls of watches per node", count(dynamomini_replica::limits::WATCH_POLLS_MAX)),
        ],
    );
    check_atomic_limits();
}

fn check_atomic_limits() {
    check_limits(
        "atomic-limits",
        &[
            ("Keys, values and pages that one transaction changes", size(limits::ATOMIC_CHANGED_BYTES_MAX)),
            (
                "Keys, values and pages that one transaction reads",
                size(dynamomini_atomic::limits::ATOMIC_LOADED_BYTES_MAX),
            ),
            (
                "Values that the commands of one transaction write in total",
                size(usize::try_from(dynamomini_atomic::limits::ATOMIC_WRITTEN_BYTES_MAX).unwrap()),
            ),
            ("Keys that a native transaction checks or reads, and that it writes", count(limits::TRANSACTION_KEYS_MAX)),
            ("Keys and values in one request or reply of a native transaction", size(limits::TRANSACTION_BYTES_MAX)),
            ("Transactions that wait on one node", count(dynamomini_atomic::limits::ATOMIC_QUEUED_MAX)),
            ("Blocked clients", count(dynamomini_atomic::limits::ATOMIC_WAITERS_MAX)),
            ("Concurrent backups and exports", count(dynamomini_atomic::limits::ATOMIC_SNAPSHOTS_MAX)),
            ("Concurrent imports of large collections", count(dynamomini_atomic::limits::ATOMIC_LEASES_MAX)),
        ],
    );
}
