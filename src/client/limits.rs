//! The limits of the client library, together with the [shared limits](dynamomini_common::limits).

use std::time::Duration;

pub use dynamomini_common::limits::*;

/// Memory in which a watch remembers the last delivered version of recent keys, to drop the duplicates from other owners.
pub(crate) const WATCH_RECENT_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Number of replies from one node that a shared poll queues for a watch. A slower watch catches up with its own polls.
pub(crate) const WATCH_QUEUED_REPLIES_MAX: usize = 4;
/// Maximum length of a watch's resume token.
pub(crate) const RESUME_TOKEN_MAX: usize = 256 * 1024;
/// Number of reads and writes that a client sends concurrently however slow the cluster is. The client sends more as
/// long as the cluster keeps up.
pub(crate) const CLIENT_WINDOW_MIN: usize = 64;
/// Maximum number of operations that a client has in flight. Further operations wait. A large request counts as one
/// operation for every [`CLIENT_OPERATION_BYTES`] of its size.
pub const CLIENT_OPERATIONS_MAX: usize = 16 * 1024;
/// Request size that counts as one operation towards [`CLIENT_OPERATIONS_MAX`].
pub const CLIENT_OPERATION_BYTES: usize = 16 * 1024;
/// Maximum number of concurrent attempts of one operation, on different nodes.
pub(crate) const CLIENT_ATTEMPTS_MAX: usize = 3;
/// Maximum number of non-owner nodes that a client tries in one pass over the nodes, after all owners of the key have
/// failed.
pub(crate) const CLIENT_NON_OWNERS_MAX: usize = 4;
/// Maximum number of concurrent updates of one key by one client. Further updates wait.
pub const KEY_UPDATES_MAX: u32 = 8;
/// Number of keys for which a client remembers its writer IDs. At this number, it forgets all that are not in use.
pub const UPDATED_KEYS_MAX: usize = 16 * 1024;
/// Minimum TTL of a lease. A shorter one would leave no time to repeat a renewal.
pub const LEASE_TTL_MIN: Duration = Duration::from_secs(1);
/// Maximum TTL of a lease.
pub const LEASE_TTL_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Number of keys for which a session remembers a context. The least recently used ones are evicted.
pub const SESSION_KEYS_MAX: usize = 64 * 1024;
/// Number of keys in a session token. It holds the most recently used ones.
pub const SESSION_TOKEN_KEYS_MAX: usize = 64;
/// Maximum length of the cursor of a range. It holds one key in Base64.
pub(crate) const CURSOR_MAX: usize = 2 * KEY_MAX;
/// Maximum length of a session token. Only the longest keys with the largest contexts come near it.
pub(crate) const SESSION_TOKEN_MAX: usize = 4 * 1024 * 1024;

const _: () = assert!(BATCH_BYTES_MAX / CLIENT_OPERATION_BYTES < CLIENT_OPERATIONS_MAX, "a batch must be admitted");
// A key has two contexts with up to 30 bytes per actor, and Base64 adds a third.
const _: () = assert!(
    SESSION_TOKEN_KEYS_MAX * (KEY_MAX + 2 * 30 * CONTEXT_ACTORS_MAX + 1024) * 4 / 3 < SESSION_TOKEN_MAX,
    "every token must be accepted"
);
const _: () = assert!((KEY_UPDATES_MAX as usize) < SIBLINGS_MAX, "one client must not fill a key with siblings");
