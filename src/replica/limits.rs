//! The limits of the replica, together with the [shared limits](dynamomini_common::limits).

use std::time::Duration;

pub use dynamomini_common::limits::*;

// Watches.

/// Maximum number of long polls for key changes on one node. The watches of a client share their polls.
pub const WATCH_POLLS_MAX: usize = 256;
/// The time after the last poll for which a node keeps its journal, and deletes the expired keys of the polled
/// namespace. A watch that resumes within this time needs no scan.
pub const WATCH_RETENTION: Duration = Duration::from_secs(600);
/// Size of the journal of recent changes that a node keeps while keys are watched. If a watcher needs changes that are
/// no longer in the journal, the node scans its stored records instead.
pub const JOURNAL_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of changes in one reply.
pub const CHANGES_MAX: usize = 256;

// Requests, consensus, garbage collection and hints.

/// Size above which consensus takes an extra step to avoid sending a record's values to a node that has them.
pub const RESENT_BYTES_MAX: usize = 16 * 1024;
/// Size of a record's values up to which a proposal can be sent as a delta.
pub const DELTA_VALUE_BYTES_MAX: usize = 256 * 1024;
/// Maximum number of open Paxos promises on one node. Beyond this, the node discards all promises, just as it does when
/// it restarts.
pub const PROMISES_MAX: usize = 64 * 1024;
/// Maximum number of proposals in one message.
pub const PROPOSALS_PER_MESSAGE_MAX: usize = 64;
/// How long before its expiry a key is listed in the summary of its partition.
pub const EXPIRY_HORIZON: Duration = Duration::from_secs(300);
/// Maximum memory of the expiries that the summaries list.
pub const EXPIRY_LISTS_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum memory of the queue of expired records that wait to be stripped, that is, rewritten without their values.
pub const STRIP_QUEUE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Minimum total size of an expired record's values for the record to be stripped (rewritten without them). Below this
/// size, the rewrite costs more than it saves.
pub const STRIPPED_VALUE_MIN: usize = 64;
/// The highest dot counter that garbage collection accepts. When a node removes a record, it looks up its own counter
/// in the record's context, and from then on assigns only higher counters, for all keys. Clients can put any counter
/// into a context, so an implausibly high counter must not affect all keys in this way. A node therefore does not
/// remove a record in which its own counter exceeds this limit.
pub const REAP_COUNT_MAX: u64 = 1 << 60;
/// Maximum number of times that a node can start on the same store and still get a new range of dot counters.
pub const STARTS_MAX: u64 = (1 << 26) - 1;
/// Time for which a node remembers that a write request was superseded, in order to discard delayed duplicates. The
/// node may forget a request sooner if it has more than [`REPLACED_MIN`] requests to remember.
pub const REPLACED_RETENTION: Duration = Duration::from_secs(2 * DEADLINE_MAX.as_secs());
/// Maximum number of retry markers that may wait to be stored. A retry marker records the request ID of a retried
/// write. At this limit, further retried requests are rejected.
pub const PENDING_RETRY_MARKERS_MAX: usize = 65_536;
/// Number of superseded requests that a node is guaranteed to remember. A table of this many requests takes about 36
/// MiB.
pub const REPLACED_MIN: usize = 1_600_000;
/// If a node holds at most this many hints for a peer, anti-entropy with that peer waits until the hints are delivered.
/// If there are more hints, anti-entropy and hint delivery run concurrently.
pub const HINTS_BEFORE_SYNC_MAX: u64 = 10_000;

// Quotas and eviction.

/// Maximum number of keys that a node evicts from one cache at a time.
pub const EVICTION_BATCH_MAX: usize = 1024;
/// Maximum number of keys whose last reads are requested from another owner at a time.
pub const EVICTION_SAMPLE_MAX: usize = 4 * EVICTION_BATCH_MAX;

// Reports.

/// Timeout for querying the size of the store for metrics and status.
pub const STORE_SIZE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which the size of the store is cached.
pub const STORE_SIZE_CACHE_TTL: Duration = Duration::from_secs(1);

// Anti-entropy and background work.

/// Total number of hash tree leaves on a node, per replication factor. A leaf takes 16 bytes.
pub const TREE_LEAVES_MAX: u32 = 1 << 18;
/// Minimum number of leaves of a hash tree.
pub const TREE_LEAVES_MIN: u32 = 4;
/// A node builds a partition's hash trees by reading its records page by page, and tracks the writes that happen during
/// each read. This is the maximum number of tracked writes. If there are more, the page is read again.
pub const TREE_WRITTEN_MAX: usize = 16 * 1024;
/// Size after which a page that is read to build the hash trees ends early.
pub const TREE_PAGE_BYTES: usize = 256 * 1024;
/// Number of deleted or expired records that a replica skips before it ends its part of a scan or a range early.
pub const SCAN_REPLICA_SKIPPED_MAX: usize = 4 * 1024;
/// Maximum size of the file that stores the trees while the node is down.
pub const TREE_FILE_MAX: u64 = 128 * 1024 * 1024;
/// Maximum number of tree node hashes in one message.
pub const SYNC_SUMS_MAX: usize = 1024;
/// Number of records that background work drops before it yields to requests. Dropping is cheaper than writing.
pub const BACKGROUND_DROP_STEP: usize = 64;
/// Number of recent writes for which a node remembers when they were sent. If more writes than this arrive while an
/// overwrite is delayed, the overwrite may leave siblings.
pub const SEND_TIMES_MAX: usize = 4096;

// Atomic namespaces.

/// The time for which a snapshot outlives the last request of its backup.
pub const ATOMIC_SNAPSHOT_LEASE: Duration = Duration::from_secs(600);

const _: () = assert!(TREE_LEAVES_MAX.is_power_of_two() && TREE_LEAVES_MIN.is_power_of_two());
const _: () = assert!(TREE_LEAVES_MIN * PARTITIONS_MAX <= TREE_LEAVES_MAX, "all trees of a node stay within bounds");
const _: () =
    assert!(STARTS_MAX << COUNTS_PER_START_BITS < REAP_COUNT_MAX, "the records of every start must be removable");
