//! The limits of repair, together with the [limits of the replica](dynamomini_replica::limits).

use std::time::Duration;

pub use dynamomini_replica::limits::*;

// Ownership changes.

/// Number of hash trees whose data a node copies or drops concurrently during an ownership change.
pub const CONCURRENT_COPIES_MAX: usize = 4;

// Recovery, garbage collection and hints.

/// Timeout of a fence request, which makes another node reject all ballots up to a given ballot.
pub const FENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a round of garbage collection waits for a member to finish the work that it has in flight.
pub const GC_DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of hash trees in one round of garbage collection.
pub const GC_TREES_MAX: usize = 4 * PARTITIONS_MAX as usize;
/// Interval between two passes that count tombstones and look for values that expire soon.
pub const SURVEY_INTERVAL: Duration = Duration::from_secs(120);
/// Number of stored retry markers above which a node warns that it is unable to delete old markers.
pub const RETRY_MARKERS_WARNING: usize = 1_000_000;
/// Number of hints that are read, delivered and deleted together.
pub const HINT_PAGE_MAX: usize = 256;
/// Maximum number of hints in one message. A message also ends when its records reach [`SYNC_BYTES`].
pub const HINTS_IN_MESSAGE_MAX: usize = 256;
/// If a message of hinted records is larger than this, the sender first asks the target which of the records it already
/// has.
pub const HINTS_PROBE_BYTES: usize = 256 * 1024;

// Anti-entropy and background work.

/// Interval at which each partition is rescanned to verify its trees.
pub const TREE_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Interval at which each tree is compared with the tree of each other owner.
pub const SYNC_INTERVAL: Duration = Duration::from_secs(30);
/// The comparison interval if the local tree has not changed. If the peer's tree has changed, the peer starts the
/// comparison.
pub const SYNC_INTERVAL_UNCHANGED: Duration = Duration::from_secs(300);
/// The interval between the exchanges of a tree while a full store rejects its records.
pub const SYNC_INTERVAL_FULL: Duration = Duration::from_secs(300);
/// Maximum number of tree roots in one message.
pub const SYNC_ROOTS_MAX: usize = 512;
/// Maximum number of record digests in one request.
pub const SYNC_DIGESTS_MAX: usize = 2 * 1024;
/// Number of records that a responder examines before it ends its reply early.
pub const SYNC_SCANNED_MAX: usize = 4 * 1024;
/// Maximum number of records in one message.
pub const SYNC_RECORDS_MAX: usize = 64;
/// Number of records that background work writes before it yields to requests. An exchange that restores a missing
/// replica writes up to [`SYNC_RECORDS_MAX`] records instead.
pub const BACKGROUND_WRITE_STEP: usize = 16;
/// Number of record pages that a node assembles for its peers concurrently.
pub const SYNC_CONCURRENT_PAGES_MAX: usize = 4;

const _: () = assert!(TREE_PAGE_MAX <= SCAN_PAGE_MAX && SYNC_RECORDS_MAX <= BATCH_KEYS_MAX);
const _: () = assert!(BACKGROUND_WRITE_STEP <= SYNC_RECORDS_MAX && BACKGROUND_WRITE_STEP <= STORE_BATCH_MAX);
const _: () = assert!(BACKGROUND_WRITE_STEP <= BACKGROUND_DROP_STEP && BACKGROUND_DROP_STEP <= STORE_BATCH_MAX);
const _: () = assert!(
    SYNC_BYTES + RECORD_MAX + SYNC_DIGESTS_MAX * 16 <= FRAME_MAX,
    "a reply ends after the record that fills it"
);
const _: () = assert!(SYNC_ROOTS_MAX * 32 <= LANE_FRAME_MAX && SYNC_SUMS_MAX * 32 <= LANE_FRAME_MAX);
const _: () = assert!(SYNC_INTERVAL.as_secs() < SYNC_INTERVAL_UNCHANGED.as_secs());
const _: () = assert!(GC_TREES_MAX * 16 <= FRAME_MAX, "the trees of a round must fit in a frame");
const _: () = assert!(SURVEY_INTERVAL.as_secs() < EXPIRY_HORIZON.as_secs(), "a value is queued before it expires");

/// The time for which a former member may hand over its records after it has asked the members.
pub const HANDOVER_LEASE: Duration = Duration::from_secs(10);
