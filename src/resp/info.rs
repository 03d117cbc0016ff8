//! The commands that monitoring tools send: `INFO`, `SLOWLOG`, `LATENCY` and `ROLE`.
//!
//! `INFO` reports those fields of Redis's `INFO` that are meaningful for a DynamoMini node.
//!
//! `expired_keys` omits values below 64 bytes.
//!
//! `maxmemory` is the node's memory limit. In `cluster` mode, the section `keyspace` covers only the node's share.

use std::fmt::Display;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_commands::args::{Args, is};
use dynamomini_commands::reply::{CommandError, CommandResult, Reply};
use dynamomini_node::KeyCount;
use tokio::time::Instant;

use crate::atomic_request;
use crate::scope::CommandScope;
use crate::server::Server;
use crate::session::{ClientSession, REDIS_VERSION};
use crate::topology::{Mode, SLOTS};

/// The time for which `INFO` waits to learn whether a database is being restored.
const RESTORE_CHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// The text of one section, without its heading.
#[derive(Default)]
struct Fields(String);

impl Fields {
    fn with(mut self, name: impl Display, value: impl Display) -> Self {
        self.0.push_str(&format!("{name}:{value}\r\n"));
        self
    }
}

type Section = (&'static str, fn(&CommandScope) -> Fields);

/// The sections in Redis's order. The `Keyspace` section comes last and is not listed here, because it is computed
/// asynchronously.
const SECTIONS: [Section; 9] = [
    ("Server", |scope| server(&scope.server)),
    ("Clients", |scope| clients(&scope.server)),
    ("Memory", memory),
    ("Persistence", |_| persistence()),
    ("Stats", |scope| stats(&scope.server)),
    ("Replication", |scope| replication(&scope.server)),
    ("CPU", |scope| cpu(&scope.server)),
    ("Commandstats", |scope| command_stats(&scope.server)),
    ("Cluster", |scope| cluster(&scope.server)),
];

pub(super) async fn info(scope: CommandScope, args: Args) -> CommandResult {
    // Libraries such as ioredis end their handshake with `INFO`, and then reset their count of failed reconnections. If
    // it succeeded during an outage, they would never give up, and would send their old commands when the outage ends.
    let namespace = scope.server.database(scope.state.database);
    if scope.server.settings.disconnects_in_outage
        && atomic_request::is_atomic(&scope.server, namespace)
        && scope.server.local.lacks_quorum(namespace)
    {
        return Err(CommandError::unavailable(format!("most owners of namespace {namespace} are unreachable")));
    }

    let mut sections = Vec::new();
    for (name, fields) in SECTIONS {
        if is_requested(name, &args[1..]) {
            let loading = if name == "Persistence" { loading(&scope).await } else { Fields::default() };
            sections.push(format!("# {name}\r\n{}{}", loading.0, fields(&scope).0));
        }
    }
    if is_requested("Keyspace", &args[1..]) {
        sections.push(format!("# Keyspace\r\n{}", keyspace(&scope.server).await.0));
    }
    Ok(Reply::Text(sections.join("\r\n")))
}

fn is_requested(section: &str, requested: &[Bytes]) -> bool {
    let has = |name: &str| requested.iter().any(|arg| is(arg, name));
    let is_default = section != "Commandstats";
    has(section) || has("all") || has("everything") || (is_default && (requested.is_empty() || has("default")))
}

fn server(server: &Server) -> Fields {
    let uptime = server.started.elapsed().as_secs();
    let fields = Fields::default()
        .with("redis_version", REDIS_VERSION)
        .with("dynamomini_version", env!("CARGO_PKG_VERSION"))
        .with("redis_mode", server.settings.mode.redis_name())
        .with("arch_bits", usize::BITS)
        .with("tcp_port", server.port)
        .with("uptime_in_seconds", uptime)
        .with("uptime_in_days", uptime / 86_400);
    match server.measurements.resources(&server.local).process {
        Some(process) => fields.with("process_id", process.pid),
        None => fields,
    }
}

fn clients(server: &Server) -> Fields {
    Fields::default()
        .with("connected_clients", server.local.redis_meters().connections.get())
        .with("maxclients", server.settings.max_connections)
        .with("blocked_clients", server.blocked_clients.get())
        .with("pubsub_clients", server.subscriptions.counts().subscribers)
}

fn memory(scope: &CommandScope) -> Fields {
    let server = &scope.server;
    let resources = server.measurements.resources(&server.local);
    let mut fields = Fields::default();
    let resident = resources.process.map(|process| process.resident);
    let limit = resources.memory_limit.or(Some(0));
    let peak = resources.details.map(|details| details.peak_resident).max(resident);
    for (name, bytes) in
        [("used_memory", resident), ("used_memory_rss", resident), ("used_memory_peak", peak), ("maxmemory", limit)]
    {
        if let Some(bytes) = bytes {
            fields = fields.with(name, bytes).with(format!("{name}_human"), human_bytes(bytes));
        }
    }
    if resident.is_some() {
        // This is `used_memory_rss` divided by `used_memory`, which are the same figure here.
        fields = fields.with("mem_fragmentation_ratio", "1.00");
    }
    let view = server.local.view();
    let policy = view.catalog().quota(server.database(scope.state.database)).eviction;
    fields = fields.with("maxmemory_policy", policy).with("number_of_cached_scripts", server.scripts.cache.count());

    // A limit of 0 means none, as for `maxmemory`. A usage that is not known is left out.
    for (namespace, quota) in &view.catalog().quotas {
        let (max_keys, max_bytes) = (quota.max_keys.unwrap_or(0), quota.max_bytes.unwrap_or(0));
        let usage = server.local.usage(namespace).map(|usage| format!(",keys={},bytes={}", usage.keys, usage.bytes));
        let values =
            format!("policy={},max_keys={max_keys},max_bytes={max_bytes}{}", quota.eviction, usage.unwrap_or_default());
        fields = fields.with(format!("quota_{namespace}"), values);
    }
    fields
}

/// Formats a size as Redis does, for example `1.50M`.
fn human_bytes(bytes: u64) -> String {
    let power = (bytes.max(1).ilog2() / 10).min(4);
    let Some(unit) = power.checked_sub(1).map(|index| ['K', 'M', 'G', 'T'][index as usize]) else {
        return format!("{bytes}B");
    };
    let hundredths = (u128::from(bytes) * 100) >> (10 * power);
    format!("{}.{:02}{unit}", hundredths / 100, hundredths % 100)
}

/// Reports whether the connection's database answers `LOADING`. Some clients wait for the end of that when they connect.
async fn loading(scope: &CommandScope) -> Fields {
    let namespace = scope.server.database(scope.state.database);
    let is_loading = scope.server.local.is_being_restored(namespace, Instant::now() + RESTORE_CHECK_TIMEOUT).await;
    Fields::default().with("loading", u8::from(is_loading))
}

fn persistence() -> Fields {
    Fields::default().with("rdb_bgsave_in_progress", 0).with("aof_rewrite_in_progress", 0)
}

fn stats(server: &Server) -> Fields {
    let stats = &server.stats;
    let subscriptions = server.subscriptions.counts();
    let commands = server.commands.load(Ordering::Relaxed);
    Fields::default()
        .with("total_connections_received", server.accepted.load(Ordering::Relaxed))
        .with("total_commands_processed", commands)
        .with("instantaneous_ops_per_sec", server.measurements.command_rate(server.started, commands))
        .with("total_net_input_bytes", stats.bytes_read.get())
        .with("total_net_output_bytes", stats.bytes_written.get())
        .with("rejected_connections", server.local.redis_meters().rejected_connections.get())
        .with("expired_keys", server.local.expired_values())
        .with("evicted_keys", server.local.evicted_keys())
        .with("keyspace_hits", stats.hits.get())
        .with("keyspace_misses", stats.misses.get())
        .with("pubsub_channels", subscriptions.channels)
        .with("pubsub_patterns", subscriptions.patterns)
        .with("pubsubshard_channels", subscriptions.shard_channels)
        .with("total_error_replies", stats.error_replies.get())
}

fn replication(_: &Server) -> Fields {
    Fields::default().with("role", "master").with("connected_slaves", 0)
}

fn cpu(server: &Server) -> Fields {
    let Some(details) = server.measurements.resources(&server.local).details else { return Fields::default() };
    let seconds = |time: Duration| format!("{:.6}", time.as_secs_f64());
    Fields::default().with("used_cpu_sys", seconds(details.system_cpu)).with("used_cpu_user", seconds(details.user_cpu))
}

fn command_stats(server: &Server) -> Fields {
    server.stats.commands().fold(Fields::default(), |fields, command| {
        let (calls, usec, failed) = (command.calls.get(), command.microseconds.get(), command.failures.get());
        let hundredths = u128::from(usec) * 100 / u128::from(calls.max(1));
        let mean = format!("{}.{:02}", hundredths / 100, hundredths % 100);
        let values = format!("calls={calls},usec={usec},usec_per_call={mean},rejected_calls=0,failed_calls={failed}");
        fields.with(format!("cmdstat_{}", command.name), values)
    })
}

fn cluster(server: &Server) -> Fields {
    let view = server.local.view();
    Fields::default()
        .with("cluster_enabled", u8::from(server.settings.mode != Mode::Standalone))
        .with("dynamomini_node", &view.info().node)
        .with("dynamomini_cluster", &view.info().cluster)
}

/// Lists the databases that have keys. In cluster mode, each node reports a share of the keys in proportion to its hash
/// slots, so that tools get the total by adding up the numbers of all nodes.
async fn keyspace(server: &Server) -> Fields {
    let databases = server.databases.all();
    let counts = server.measurements.key_counts(&server.local, databases, &server.env).await;
    let slots = server.scanned_slots().await.unwrap_or(0..SLOTS);
    // Each bound is rounded separately, so that the shares of all nodes add up to the total.
    let up_to = |total: u64, slot: u16| total.saturating_mul(slot.into()) / u64::from(SLOTS);
    let share = |total: u64| up_to(total, slots.end) - up_to(total, slots.start);

    let mut fields = Fields::default();
    for (number, namespace) in databases.iter().enumerate() {
        let KeyCount { keys, expiring, average_ttl_ms } = counts.get(namespace).copied().unwrap_or_default();
        if keys > 0 {
            let (keys, expiring) = (share(keys), share(expiring));
            let values = format!("keys={keys},expires={},avg_ttl={average_ttl_ms}", expiring.min(keys));
            fields = fields.with(format!("db{number}"), values);
        }
    }
    fields
}

pub(super) fn slowlog(session: &mut ClientSession, args: &Args) -> CommandResult {
    session.server.slowlog.run(args, &session.state)
}

/// Runs `LATENCY`. The replies are those of a Redis server whose latency monitor is disabled, as it is by default.
pub(super) fn latency(_: &mut ClientSession, args: &Args) -> CommandResult {
    match &args[1..] {
        [subcommand] if is(subcommand, "latest") => Ok(Reply::Array(Vec::new())),
        [subcommand, _] if is(subcommand, "history") => Ok(Reply::Array(Vec::new())),
        [subcommand, ..] if is(subcommand, "reset") => Ok(Reply::Integer(0)),
        _ => Err(CommandError::from_static(
            "ERR only LATENCY LATEST, HISTORY and RESET are supported; the node's metrics have latency histograms",
        )),
    }
}

/// Runs `ROLE`. Every node accepts writes, and none has Redis replicas.
pub(super) fn role(_: &mut ClientSession, _: &Args) -> CommandResult {
    Ok(Reply::Array(vec![Reply::bulk_str("master"), Reply::Integer(0), Reply::Array(Vec::new())]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_formatted_as_in_redis() {
        let sizes = [0, 1023, 1024, 3 << 19, 5 << 30, 2048 << 40].map(human_bytes);
        assert_eq!(sizes, ["0B", "1023B", "1.00K", "1.50M", "5.00G", "2048.00T"]);
    }

    #[test]
    fn command_stats_are_not_a_default_section() {
        let requested = |section, arg: &'static str| is_requested(section, &[arg.into()]);
        assert!(is_requested("Memory", &[]) && requested("Memory", "default") && !requested("Memory", "stats"));
        assert!(!is_requested("Commandstats", &[]) && !requested("Commandstats", "default"));
        assert!(requested("Commandstats", "ALL") && requested("Commandstats", "commandstats"));
    }
}
