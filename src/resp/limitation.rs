//! The limitations that the listener reports to the operator, with their remedies. See
//! [`dynamomini_node::RedisLimitations`]. The commands in [`dynamomini_commands::unsupported`] have their own remedies.

use dynamomini_commands::atomic_remedy;

use crate::limits;
use crate::state::ConnectionState;

pub(super) const UNKNOWN_COMMAND: &str =
    "the command is not implemented; turn off the feature that sends it, or keep that feature on Redis";
pub(super) const CLIENT_TRACKING: &str = "turn off client-side caching, for example with DisableCache in rueidis";
pub(super) const CONFIG_SET: &str =
    "a node is configured by its file, flags and environment; stop the application from sending CONFIG SET";
pub(super) const KEYSPACE_EVENTS: &str = concat!(
    "an ordinary namespace sends no keyspace notifications; ",
    atomic_remedy!("make the writer PUBLISH its changes")
);
pub(super) const CLUSTER_DETECTED: &str = "set redis.mode = \"standalone\", because this library otherwise rejects \
     commands on several keys and other databases; if the application is written for Redis Cluster, set redis.mode = \
     \"cluster\" instead, in which SCAN and KEYS cover only one node's share of the keys, for every client";
pub(super) const PIPELINE_SUBJECT: &str = "a long pipeline whose writes ran one at a time";
pub(super) const PIPELINE_ORDER: &str = atomic_remedy!(
    "set redis.pipelines = \"concurrent\" if writes to different keys may overtake each other (\"ordered-writes\" keeps \
     the order, and ends this report)"
);
pub(super) const SPLIT_COMMAND: &str =
    atomic_remedy!("set redis.multi_key = \"per-key\" if the command need not be atomic");
pub(super) const SENTINEL_DISABLED: &str = "set redis.sentinel_name to the master name that the application uses";
pub(super) const TRANSACTION_KEYS: &str = atomic_remedy!("use a pipeline without MULTI");
pub(super) const TRANSACTION_COMMAND: &str = atomic_remedy!("send the command outside MULTI");
pub(super) const SORT_SUBJECT: &str = "SORT with patterns that name other keys";
pub(super) const SORT_PATTERNS: &str = atomic_remedy!("fetch the keys with MGET or HGET");
pub(super) const WATCH_KEYS: &str = atomic_remedy!("watch one key and use only that key");
pub(super) const SCRIPT_KEYS: &str = atomic_remedy!("choose a mode of the library that uses only one key");
pub(super) const SCRIPT_COMMAND: &str = concat!(
    "if the command uses several keys or a stream, ",
    atomic_remedy!(),
    "; otherwise change the script, or keep its library on Redis"
);
pub(super) const SCRIPT_GRANT: &str = "give the user the script grant, which * does not include: write *+script";
pub(super) const SCRIPT_TIME: &str =
    "make the script do less work, or raise redis.script_timeout_ms (at run time: CONFIG SET script-timeout-ms)";
pub(super) const SCRIPT_MEMORY: &str = "make the script use less memory, or raise redis.script_memory_mib";
pub(super) const SCRIPT_OUTPUT: &str = "make the script return and publish less data";

/// The start of the name with which StackExchange.Redis identifies itself.
const STACK_EXCHANGE: &[u8] = b"SE.Redis";

/// Returns a name that a client has chosen, truncated and with every byte other than printable ASCII escaped.
pub(super) fn printable(name: &[u8]) -> String {
    let shown = &name[..name.len().min(limits::REDIS_LIMITATION_NAME_MAX)];
    format!("{}{}", shown.escape_ascii(), if shown.len() < name.len() { "..." } else { "" })
}

/// Like [`printable`], for the name of a command.
pub(super) fn command_name(name: &[u8]) -> String {
    printable(&name[..name.len().min(limits::REDIS_LIMITATION_NAME_MAX + 1)].to_ascii_uppercase())
}

/// Describes a client, such as `web-1 at 10.0.0.7 (user app, redis-py)`. The port is left out, so that all connections
/// of a pool count as one client.
pub(super) fn describe_client(client: &ConnectionState) -> String {
    let name = if client.name.is_empty() { String::new() } else { format!("{} at ", printable(&client.name)) };
    let library = &client.library[0];
    let library = if library.is_empty() { String::new() } else { format!(", {}", printable(library)) };
    format!("{name}{} (user {}{library})", client.address.ip(), printable(client.user().as_bytes()))
}

/// Checks whether a client's library sends `SENTINEL` on every connection, and sends no data commands if that succeeds.
pub(super) fn probes_sentinel(client: &ConnectionState) -> bool {
    client.library[0].starts_with(STACK_EXCHANGE)
}

/// Returns the name of a client's library if it switches to Redis Cluster's rules whenever `CLUSTER` commands work.
pub(super) fn cluster_detecting_library(client: &ConnectionState) -> Option<&'static str> {
    match &client.library[0][..] {
        b"rueidis" => Some("rueidis"),
        library => library.starts_with(STACK_EXCHANGE).then_some("StackExchange.Redis"),
    }
}
