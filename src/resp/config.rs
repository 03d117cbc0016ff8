//! The `CONFIG` command. `CONFIG GET` reports the node's equivalents of Redis's settings. `CONFIG SET` can change only
//! the settings of the slow log, and the keyspace events and the time limit of scripts of the cluster.
//!
//! Changing `notify-keyspace-events` needs the grant `*:*`, but any user may repeat the current value.

use bytes::Bytes;
use dynamomini_commands::args::{Args, glob_matches, integer, is};
use dynamomini_commands::command::{KEYSPACE_EVENTS, SCRIPT_TIMEOUT};
use dynamomini_commands::reply::{CommandError, CommandResult, Reply};
use dynamomini_commands::script::ScriptRuntime;
use dynamomini_model::event_flags::EventFlags;
use dynamomini_model::types::EvictionPolicy;
use dynamomini_wire::script::ScriptRequest;

use crate::atomic_request::{is_atomic, reaches_atomic};
use crate::scope::CommandScope;
use crate::server::Server;
use crate::session::ClientSession;
use crate::state::ConnectionState;
use crate::{limitation, limits};

const SLOWLOG_THRESHOLD: &str = "slowlog-log-slower-than";
const SLOWLOG_CAPACITY: &str = "slowlog-max-len";

const ONLY_GET_AND_SET: CommandError = CommandError::from_static("ERR only CONFIG GET and SET are supported");
const UNKNOWN_EVENT_CLASS: CommandError =
    CommandError::from_static("ERR CONFIG SET failed: notify-keyspace-events takes only the letters Ag$lshzxetdnKEm");

/// Settings that select Redis's in-memory encodings. `CONFIG SET` accepts them, but they have no effect.
const ENCODING_SETTINGS: [(&str, &str); 16] = [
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
    ("stream-node-max-bytes", "4096"),
    ("stream-node-max-entries", "100"),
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

pub(super) fn config(session: &mut ClientSession, args: &Args) -> CommandResult {
    let server = &session.server;
    match &args[1..] {
        [subcommand, patterns @ ..] if is(subcommand, "get") && !patterns.is_empty() => {
            let settings = settings(server, session.state.database);
            let is_requested = |name: &str| {
                patterns.iter().any(|pattern| glob_matches(&pattern.to_ascii_lowercase(), name.as_bytes()))
            };
            let found = settings.iter().filter(|(name, _)| is_requested(name));
            Ok(Reply::Map(found.map(|(name, value)| (Reply::bulk_str(name), Reply::bulk_str(value))).collect()))
        }
        [subcommand, pairs @ ..] if is(subcommand, "set") && !pairs.is_empty() && pairs.len().is_multiple_of(2) => {
            apply(server, parse_changes(server, &session.state, pairs)?);
            Ok(Reply::OK)
        }
        _ => Err(ONLY_GET_AND_SET),
    }
}

/// Runs a `CONFIG SET` that names a setting of the whole cluster.
pub(super) async fn set_on_all_nodes(scope: CommandScope, args: Args) -> CommandResult {
    let CommandScope { server, state, .. } = &scope;
    let (pairs, []) = args[2..].as_chunks::<2>() else { return Err(ONLY_GET_AND_SET) };
    let mut flags = None;
    let mut timeout_ms = None;
    let mut others = Vec::new();
    for pair @ [name, value] in pairs {
        if is(name, KEYSPACE_EVENTS) {
            flags = Some(EventFlags::parse(value).ok_or(UNKNOWN_EVENT_CLASS)?);
        } else if is(name, SCRIPT_TIMEOUT) {
            let limit = limits::SCRIPT_TIMEOUT_MS_MAX;
            let given = u64::try_from(integer(value)?).ok().filter(|given| *given <= limit);
            let error = || CommandError::err(format!("{SCRIPT_TIMEOUT} must be between 0 and the limit of {limit}"));
            timeout_ms = Some(given.ok_or_else(error)?);
            state.require_full_access("CONFIG SET")?;
        } else {
            others.extend_from_slice(pair);
        }
    }
    let changes = parse_changes(server, state, &others)?;

    if let Some(flags) = flags {
        set_events(&scope, flags).await?;
    }
    if let Some(timeout_ms) = timeout_ms {
        server.scripts.set_timeout_ms(timeout_ms);
        server.local.send_to_script_caches(ScriptRequest::SetTimeout(timeout_ms)).await;
        scope.audit(&format!("CONFIG SET {SCRIPT_TIMEOUT} {timeout_ms}"), &Ok(Reply::OK));
    }
    apply(server, changes);
    Ok(Reply::OK)
}

/// Sets the keyspace events. They are part of the catalog, so a change needs a majority.
async fn set_events(scope: &CommandScope, flags: EventFlags) -> Result<(), CommandError> {
    let CommandScope { server, state, .. } = scope;
    if flags.is_on() && !reaches_atomic(server, state.database) {
        server.report_limitation(state, "CONFIG SET notify-keyspace-events", limitation::KEYSPACE_EVENTS);
        return Err(CommandError::err(format!("CONFIG SET failed: {}", limitation::KEYSPACE_EVENTS)));
    }
    // An application without the grant can still repeat the value that an administrator has set.
    server.local.wait_until_current().await;
    if flags == server.local.view().catalog().keyspace_events {
        return Ok(());
    }
    let change = async {
        state.require_full_access("CONFIG SET")?;
        let changed = server.local.set_keyspace_events(flags, scope.deadline).await;
        changed.map(|()| Reply::OK).map_err(|error| CommandError::from_read(&error))
    };
    let result: CommandResult = change.await;
    scope.audit(&format!("CONFIG SET {KEYSPACE_EVENTS} '{flags}'"), &result);
    result.map(drop)
}

/// Validates the names and values of settings of this node, and checks that the client may change them.
fn parse_changes(server: &Server, client: &ConnectionState, pairs: &[Bytes]) -> Result<Vec<Change>, CommandError> {
    let settings = settings(server, client.database);
    let mut changes = Vec::new();
    for pair in pairs.chunks(2) {
        changes.extend(parse_change(server, client, &settings, &pair[0], &pair[1])?);
    }
    if !changes.is_empty() {
        client.require_full_access("CONFIG SET")?;
    }
    Ok(changes)
}

fn apply(server: &Server, changes: Vec<Change>) {
    for change in changes {
        match change {
            Change::SlowlogThreshold(threshold_us) => server.slowlog.set_threshold_us(threshold_us),
            Change::SlowlogCapacity(capacity) => server.slowlog.set_capacity(capacity),
        }
    }
}

/// Validates one name and value of `CONFIG SET`. Returns the change to apply, or `None` if the value is accepted but
/// has no effect.
fn parse_change(
    server: &Server,
    client: &ConnectionState,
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
        server.report_limitation(
            client,
            &format!("CONFIG SET {}", limitation::printable(name)),
            limitation::CONFIG_SET,
        );
        Err(CommandError::from_static(if is(name, "maxmemory") || is(name, "maxmemory-policy") {
            "ERR CONFIG SET failed: use the flags --max-bytes and --eviction of dynamomini namespace set"
        } else if is(name, "lua-time-limit") || is(name, "busy-reply-threshold") {
            "ERR CONFIG SET failed: a node never replies BUSY; script-timeout-ms sets the time after which it aborts a script"
        } else {
            "ERR CONFIG SET failed: a node is configured by its file, flags and environment"
        }))
    }
}

fn settings(server: &Server, database: usize) -> Vec<(&'static str, String)> {
    let memory_limit = server.measurements.resources(&server.local).memory_limit;
    // A client that finds the events on would not try to set them, and would never learn that it gets none.
    let events = Some(server.local.view().catalog().keyspace_events).filter(|_| reaches_atomic(server, database));
    let script_timeout = server.scripts.limits(is_atomic(server, server.database(database))).timeout;
    let mut settings = vec![
        ("appendonly", "yes".to_owned()),
        ("databases", server.databases.all().len().to_string()),
        ("maxclients", server.settings.max_connections.to_string()),
        ("maxmemory", memory_limit.unwrap_or(0).to_string()),
        ("maxmemory-policy", server.local.view().catalog().quota(server.database(database)).eviction.to_string()),
        (KEYSPACE_EVENTS, events.unwrap_or_default().to_string()),
        ("port", server.port.to_string()),
        ("proto-max-bulk-len", limits::VALUE_MAX.to_string()),
        ("save", String::new()),
        (SCRIPT_TIMEOUT, script_timeout.as_millis().to_string()),
        (SLOWLOG_THRESHOLD, server.slowlog.threshold_us().to_string()),
        (SLOWLOG_CAPACITY, server.slowlog.capacity().to_string()),
        ("timeout", server.settings.idle_timeout.unwrap_or_default().as_millis().div_ceil(1_000).to_string()),
    ];
    settings.extend(ENCODING_SETTINGS.map(|(name, value)| (name, value.to_owned())));
    settings
}
