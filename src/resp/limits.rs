//! The limits of the Redis listener, together with those of commands and the [shared limits](dynamomini_common::limits).

use std::time::Duration;

pub use dynamomini_commands::limits::*;

/// Maximum number of other nodes that a node asks for their Sentinel master.
pub const SENTINEL_VOTERS_MAX: usize = 4;
/// Time for which a node that releases its clients keeps a new connection, so that the client can ask for the master.
pub const REDIS_RELEASE_GRACE: Duration = Duration::from_secs(2);
// The Redis listener.

/// Maximum size of the commands in a series. Further commands on the key wait for the next series.
pub const REDIS_SERIES_BYTES_MAX: usize = 1024 * 1024;
/// Number of threads that decode the large payloads of `RESTORE`.
pub(crate) const REDIS_DECODER_THREADS: usize = 2;
/// Maximum length of an inline command.
pub const REDIS_INLINE_MAX: usize = 64 * 1024;
/// Maximum number of arguments of a command before authentication.
pub const REDIS_UNAUTHENTICATED_ARGS_MAX: usize = 10;
/// Maximum length of an argument before authentication.
pub const REDIS_UNAUTHENTICATED_ARG_MAX: usize = 16 * 1024;
/// Maximum size of an incomplete command before authentication.
pub const REDIS_UNAUTHENTICATED_BYTES: usize = 20 * 1024;
/// Time in which a client must complete the TLS handshake and authenticate.
pub const REDIS_LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time after which TCP keepalive probes a client. Three probes follow at a third of this interval, as in Redis.
pub const REDIS_KEEPALIVE: Duration = Duration::from_secs(300);
/// Maximum size of the commands that a connection accepts while it waits for the client to read replies.
pub const REDIS_BACKLOG_MAX: usize = 64 * 1024 * 1024;
/// Time after which a connection with a full backlog is closed if the client reads nothing.
pub const REDIS_UNREAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a closing connection drops its last replies if the client reads nothing.
pub const REDIS_CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Buffer budget of all connections together. When this budget is used up, large values are rejected, and a connection
/// that keeps sending is closed.
pub const REDIS_BUFFERS_MAX: usize = 256 * 1024 * 1024;
/// Total size of the replies to writes that a node holds although its memory is used up. One further reply is allowed.
pub const REDIS_OVERDRAFT_MAX: usize = 16 * 1024 * 1024;
/// Size up to which replies are coalesced before they are sent.
pub const REDIS_FLUSH_BYTES: usize = 64 * 1024;
/// Maximum number of commands in a transaction.
pub const REDIS_TRANSACTION_COMMANDS_MAX: usize = 100_000;
/// Maximum size of the commands in a transaction. Each argument counts for 32 bytes more than its length.
pub const REDIS_TRANSACTION_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Number of databases that exist even if `redis.databases` lists fewer.
pub const REDIS_DATABASES: usize = 16;
/// Maximum number of entries in a node's `SLOWLOG`.
pub const REDIS_SLOWLOG_MAX: usize = 1024;
/// Maximum number of IDs in one `CLIENT LIST` command.
pub const CLIENT_LIST_IDS_MAX: usize = REDIS_CONNECTIONS_DEFAULT;
/// Number of bytes that `CLIENT LIST` shows of a client's name, and of its library's name and version.
pub const CLIENT_LIST_NAME_MAX: usize = 512;
/// Maximum number of times that `RENAME`, or a command that stores onto its source, starts over because a key has changed.
pub const REDIS_CONDITIONAL_ATTEMPTS_MAX: usize = 16;
/// Maximum number of bytes that are kept of the name of such a command or client.
pub const REDIS_LIMITATION_NAME_MAX: usize = 64;

// Pub/sub.

/// Time after which a subscription fails if most nodes are unreachable.
pub const PUBSUB_SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum memory of the unread messages of all subscribers on a node. Beyond this limit, the slowest subscribers are
/// disconnected.
pub const PUBSUB_QUEUED_BYTES: usize = 256 * 1024 * 1024;
/// Maximum total length of the distinct subscription patterns on a node. Only the part of each pattern from its first
/// to its last wildcard is counted. Matching a message takes at most this many steps for each byte of the channel name.
pub const PUBSUB_PATTERN_BYTES: usize = 8 * 1024;
/// Maximum number of steps that matching the pattern of `PUBSUB CHANNELS` could take on one node.
pub const PUBSUB_QUERY_STEPS: usize = 128 * 1024 * 1024;

// Lua scripts.

/// Maximum number of scripts in a node's cache. The least recently used script is evicted.
pub const SCRIPT_CACHE_COUNT_MAX: usize = 4096;
/// Maximum total size of the scripts in a node's cache.
pub const SCRIPT_CACHE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Memory that a script gets at first if the node is too close to its memory limit to promise it more.
pub const SCRIPT_MEMORY_MIN: usize = 512 * 1024;
/// Maximum number of messages from `redis.log` that a node logs per second.
pub const SCRIPT_LOGGED_PER_SECOND: u32 = 10;

// Configuration and certificates.

/// Maximum size of the file `redis.users`.
pub const USERS_FILE_MAX: u64 = 64 * 1024 * 1024;

const _: () = assert!(REDIS_TRANSACTION_BYTES_MAX <= FRAME_MAX / 2 && REDIS_TRANSACTION_REPLY_MAX <= FRAME_MAX / 2);
const _: () = assert!(SCRIPT_SOURCE_MAX <= SCRIPT_CACHE_BYTES_MAX, "the largest script must fit in the cache");
