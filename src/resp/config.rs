//! The `CONFIG` command. `CONFIG GET` reports the node's equivalents of Redis's settings. `CONFIG SET` can change only
//! the settings of the slow log.

use bytes::Bytes;

use crate::commands::args::{Args, glob_matches, integer, is};
use crate::commands::reply::{CommandError, CommandResult, Reply};
use crate::model::types::EvictionPolicy;
use crate::resp::server::Server;
use crate::resp::session::Session;
use crate::resp::{limitation, limits};

const SLOWLOG_THRESHOLD: &str = "slowlog-log-slower-than";
const SLOWLOG_CAPACITY: &str = "slowlog-max-len";

/// Settings that select Redis's in-memory encodings. `CONFIG SET` accepts them, but they have no effect.
const ENCODING_SETTINGS: [(&str, &str); 14] = [
    ("hash-max-listpack-entries", "512"),
    ("hash-max-listpack-value", "64"),
    ("hash-max-ziplist-entries", "512"),
    ("hash-max-ziplist-value", "64"),
    ("list-compress-depth", "0"),
    ("list-max-listpack-size", "-2"),
    ("list-max-ziplist-size", "-2"),
    ("set-max-intset-entries", "512"),
    ("set-max-listpack-entries", "128"),
    ("set-max-listpack-value", "64"),
    ("zset-max-listpack-entries", "128"),
    ("zset-max-listpack-value", "64"),
    ("zset-max-ziplist-entries", "128"),
    ("zset-max-ziplist-value", "64"),
];

/// The effect of one pair of arguments of `CONFIG SET`.
enum Change {
    SlowlogThreshold(i64),
    SlowlogCapacity(usize),
}

pub(super) fn config(session: &mut Session, args: &Args) -> CommandResult {
    let server = &session.server;
    let settings = settings(server, session.state.database);
    match &args[1..] {
        [subcommand, patterns @ ..] if is(subcommand, "get") && !patterns.is_empty() => {
            let is_requested = |name: &str| {
                patterns.iter().any(|pattern| glob_matches(&pattern.to_ascii_lowercase(), name.as_bytes()))
            };
            let found = settings.iter().filter(|(name, _)| is_requested(name));
            Ok(Reply::Map(found.map(|(name, value)| (Reply::bulk_str(name), Reply::bulk_str(value))).collect()))
        }
        [subcommand, pairs @ ..] if is(subcommand, "set") && !pairs.is_empty() && pairs.len().is_multiple_of(2) => {
            let changes =
                pairs.chunks(2).filter_map(|pair| parse_change(session, &settings, &pair[0], &pair[1]).transpose());
            for change in changes.collect::<Result<Vec<_>, _>>()? {
                session.state.require_full_access("CONFIG SET")?;
                match change {
                    Change::SlowlogThreshold(threshold_us) => server.slowlog.set_threshold_us(threshold_us),
                    Change::SlowlogCapacity(capacity) => server.slowlog.set_capacity(capacity),
                }
            }
            Ok(Reply::OK)
        }
        _ => Err(CommandError::from_static("ERR only CONFIG GET and SET are supported")),
    }
}

/// Validates one name and value of `CONFIG SET`. Returns the change to apply, or `None` if the value is accepted but
/// has no effect.
fn parse_change(
    session: &Session,
    settings: &[(&str, String)],
    name: &Bytes,
    value: &Bytes,
) -> Result<Option<Change>, CommandError> {
    let is_current = settings.iter().any(|(setting, current)| is(name, setting) && is(value, current));
    // `maxmemory 0` disables eviction, which is off unless an administrator has enabled it for the namespace.
    let never_evicts = settings.contains(&("maxmemory-policy", EvictionPolicy::NoEviction.to_string()));
    let disables_eviction = is(name, "maxmemory") && is(value, "0") && never_evicts;
    if is_current || disables_eviction || ENCODING_SETTINGS.iter().any(|(setting, _)| is(name, setting)) {
        Ok(None)
    } else if is(name, SLOWLOG_THRESHOLD) {
        Ok(Some(Change::SlowlogThreshold(integer(value)?.max(-1))))
    } else if is(name, SLOWLOG_CAPACITY) {
        let limit = limits::REDIS_SLOWLOG_MAX;
        let capacity = usize::try_from(integer(value)?).ok().filter(|capacity| *capacity <= limit);
        let error = || CommandError::err(format!("{SLOWLOG_CAPACITY} must be between 0 and the limit of {limit}"));
        Ok(Some(Change::SlowlogCapacity(capacity.ok_or_else(error)?)))
    } else {
        let remedy =
            if is(name, "notify-keyspace-events") { limitation::KEYSPACE_EVENTS } else { limitation::CONFIG_SET };
        session.report_limitation(&format!("CONFIG SET {}", limitation::printable(name)), remedy);
        Err(CommandError::from_static(if is(name, "maxmemory") || is(name, "maxmemory-policy") {
            "ERR CONFIG SET failed: use the flags --max-bytes and --eviction of dynamomini namespace set"
        } else {
            "ERR CONFIG SET failed: a node is configured by its file, flags and environment"
        }))
    }
}

fn settings(server: &Server, database: usize) -> Vec<(&'static str, String)> {
    let memory_limit = server.measurements.resources(&server.local).memory_limit;
    let mut settings = vec![
        ("appendonly", "yes".to_owned()),
        ("databases", server.settings.databases.len().to_string()),
        ("maxclients", limits::REDIS_CONNECTIONS_MAX.to_string()),
        ("maxmemory", memory_limit.unwrap_or(0).to_string()),
        ("maxmemory-policy", server.local.view().catalog().quota(server.database(database)).eviction.to_string()),
        ("port", server.port.to_string()),
        ("proto-max-bulk-len", limits::VALUE_MAX.to_string()),
        ("save", String::new()),
        (SLOWLOG_THRESHOLD, server.slowlog.threshold_us().to_string()),
        (SLOWLOG_CAPACITY, server.slowlog.capacity().to_string()),
        ("timeout", "0".to_owned()),
    ];
    settings.extend(ENCODING_SETTINGS.map(|(name, value)| (name, value.to_owned())));
    settings
}
