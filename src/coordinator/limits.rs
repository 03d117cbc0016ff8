//! The limits of the coordinator, together with the [limits of the replica](dynamomini_replica::limits).

use std::time::Duration;

pub use dynamomini_replica::limits::*;

// Scans.

/// Number of deleted or expired records that a coordinator skips before it ends a scan page early.
pub const SCAN_SKIPPED_MAX: usize = 16 * 1024;

// Requests and consensus.

/// Maximum number of writes that a node sends to another site in the background at one time. Further writes are
/// delivered by hinted handoff.
pub const SITE_TRANSIT_WRITES_MAX: usize = 8 * 1024;
/// Maximum total size of the writes that a node sends to another site in the background at one time.
pub const SITE_TRANSIT_BYTES_MAX: usize = 32 << 20;
/// Maximum size of a record whose value every owner returns in a direct read. Only the nearest owner returns a larger
/// value.
pub const DIRECT_READ_BYTES_MAX: usize = 4 << 10;
/// Size up to which a retried proposal may go to each owner in another site instead of a relay.
pub const DIRECT_RETRY_BYTES_MAX: usize = 4 << 10;
/// Size from which a leader's proposal may be sent as a delta. A smaller one fits into one packet anyway.
pub const DELTA_RECORD_BYTES_MIN: usize = 1024;
/// Size above which an owner that lacks a record of a consensus round gets it in a transfer that outlives the round.
pub const PROMISED_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of operations that one consensus round applies to a key.
pub const ROUND_OPERATIONS_MAX: usize = 256;
/// The assumed time since the first attempt of a retried write, if the client does not report that time.
pub const RETRY_AGE_ASSUMED: Duration = Duration::from_secs(10);

// Quotas and eviction.

/// Maximum time for which a write waits for its cache to evict keys.
pub const EVICTION_WAIT_MAX: Duration = Duration::from_secs(1);
/// Interval at which a waiting write checks whether its cache has evicted enough.
pub const EVICTION_POLL_INTERVAL: Duration = Duration::from_millis(5);

// Lua scripts.

/// Maximum number of scripts that a node runs at a time. Further ones wait.
pub const SCRIPT_THREADS_MAX: usize = 16;
/// Time after which a consensus round starts no further script. The remaining scripts wait for the next round.
pub const SCRIPT_BATCH_TIME: Duration = Duration::from_millis(50);
