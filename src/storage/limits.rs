//! The limits of the storage engines, together with the [shared limits](dynamomini_common::limits).

use std::time::Duration;

pub use dynamomini_common::limits::*;

// Storage engines.

/// Average latency of storage calls above which the store is reported as slow.
pub const STORE_SLOW: Duration = Duration::from_millis(250);
/// Number of errors of a disk or a Redis connection from which they are reported, if they occur within [`STORE_ERRORS_WINDOW`].
pub const STORE_ERRORS_MIN: usize = 3;
/// Minimum interval at which the embedded engine measures its files, and checks that none was deleted.
pub const STORE_INSPECTION_INTERVAL: Duration = Duration::from_secs(5);
/// Time within which errors count as recurring.
pub const STORE_ERRORS_WINDOW: Duration = Duration::from_secs(20);
/// Interval of a storage engine's maintenance, such as retries and server checks. It is a multiple of the timer slot
/// (see `Env::align_timer`), so that an idle process wakes up once rather than twice.
pub const STORE_MAINTENANCE_INTERVAL: Duration = Duration::from_millis(16 * 64);
/// Interval at which a node records its store's position, which is used to detect a rollback. Each update syncs two
/// files, a large part of an idle node's work.
pub const STORE_POSITION_FILE_INTERVAL: Duration = Duration::from_secs(30);
/// Interval at which the settings and the position of a Redis server are checked.
pub const REDIS_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Sync interval of the embedded engine when syncing is set to `never`.
pub const STORE_UNSYNCED_MAX: Duration = Duration::from_secs(60);
/// Minimum sync interval of the embedded engine.
pub const STORE_SYNC_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// Maximum number of threads on which the embedded engine reads records. They keep an SSD busy, and each further thread
/// would cost memory.
pub const STORE_READ_THREADS: usize = 16;
/// Maximum number of index rows that the embedded engine lists without handing the work to another thread.
pub const STORE_INLINE_ROWS_MAX: usize = 128;
/// Maximum number of buckets whose keys an engine lists in one step, during which its writes wait.
pub const STORE_LISTINGS_MAX: usize = 512;
/// Number of keys of a bucket that the embedded engine deletes before it yields to other writes.
pub const STORE_DELETE_STEP: usize = 1_000;
/// Minimum size of a log file of the embedded engine.
pub const STORE_FILE_MIN: u64 = 1024 * 1024;
/// Maximum size of a log file. As an exception, a write batch that exceeds this size gets a file that is large enough
/// for the batch.
pub const STORE_FILE_MAX: u64 = 512 * 1024 * 1024;
/// Target number of log files. The file size is chosen to give this number, within `STORE_FILE_MIN` and
/// `STORE_FILE_MAX`.
pub const STORE_FILES_SHARE: u64 = 16;
/// Log cleaning (compaction) starts when the size of the garbage exceeds half the size of the live data plus the size
/// of this many log files.
pub const STORE_FILES_SLACK: u64 = 4;
/// Number of log files that one burst of cleaning frees.
pub const STORE_BURST_FILES: u64 = 2;
/// Number of file numbers in an opening for survivor files. It limits cleaning to this many files per file of new records.
pub const STORE_OPENING_FILES: u32 = 3;
/// Number of frame numbers in an opening for survivor files.
pub const STORE_OPENING_FRAMES: u64 = 1 << 16;
/// Minimum size of a frame in a survivor file, other than the last ones.
pub const STORE_SURVIVOR_FRAME_MIN: u64 = 32 * 1024;
/// Maximum number of log files, other than the oldest ones, that are released in one step. Each takes two syncs.
pub const STORE_BRIDGES_PER_STEP: usize = 4;
/// Number of bytes that the cleaner copies for each byte that a write batch appends during a burst.
pub const STORE_CLEAN_SHARE: u64 = 3;
/// Like [`STORE_CLEAN_SHARE`], for small batches. The higher it is, the sooner a burst releases its files.
pub const STORE_CLEAN_SHARE_MAX: u64 = 7;
/// Number of bytes that are cleaned with each write batch, in addition to the amount given by [`STORE_CLEAN_SHARE`].
pub const STORE_CLEAN_MIN: u64 = 1024;
/// Number of bytes of garbage that the cleaner can skip with the work that it takes to copy one byte.
pub const STORE_SKIP_DISCOUNT: u64 = 8;
/// Size of one step of background log cleaning.
pub const STORE_CLEAN_PIECE: u64 = 256 * 1024;
/// Maximum number of background log cleaning steps per maintenance interval.
pub const STORE_CLEAN_PIECES: usize = 64;
/// Maximum size of the keys and headers that wait in memory to be written to key files. Beyond it, a key file is built by
/// reading its log file back.
pub const STORE_PENDING_KEYS_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of steps per maintenance interval that drop the headers of dead records from the index.
pub const STORE_COMPACTION_STEPS: usize = 64;
/// Maximum number of unreadable values whose attempts are counted at the same time.
pub const STORE_FAILING_VALUES_MAX: usize = 16_384;
/// Maximum number of unreadable values that are read again per maintenance interval.
pub const STORE_READ_RETRIES_PER_TICK: usize = 256;
/// Immediate retries of a read that failed with EIO.
pub const STORE_MEDIA_ERROR_RETRIES: u32 = 2;
/// Bytes that are written to a survivor file or a spare file between two syncs.
pub const STORE_FILL_PIECE: u64 = 1024 * 1024;
/// Maximum number of zeros that are written ahead of a small frame. The sync of that frame waits for them.
pub const STORE_INITIALIZE_STEP: u64 = 256 * 1024;
/// Minimum size of a frame for which an update of the file system's metadata costs less than writing zeros ahead.
pub const STORE_LARGE_FRAME_MIN: u64 = 64 * 1024;
/// Bytes by which a log file is truncated in one step.
pub const STORE_TRIM_PIECE: u64 = 8 * 1024 * 1024;
/// Amount of unsynced data above which the embedded engine syncs without waiting for the end of the sync interval.
pub const STORE_UNSYNCED_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Maximum size of a cached record. Other requests wait while it is copied into the cache.
pub const STORE_CACHED_VALUE_MAX: usize = 2 * 1024 * 1024;
/// Maximum delay between attempts to write to a failed disk, in maintenance intervals. The node rejects writes for
/// up to this long after an operator has freed space.
pub const STORE_RECOVERY_PAUSE_MAX: u32 = 7;
/// Maximum number of records in a page of a header scan with the Redis engine. The server reads the page in a
/// script, which blocks its other commands for several microseconds per record.
pub const REDIS_HEADER_PAGE_MAX: usize = TREE_PAGE_MAX;
/// Maximum amount by which removals that store values may take a Redis server beyond its `maxmemory`.
pub const REDIS_RESERVE_BYTES: u64 = 64 * 1024 * 1024;
/// Maximum delay between attempts to reconnect to Redis.
pub const REDIS_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Initial delay between attempts to reconnect to Redis.
pub const REDIS_BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum size of the file in which a node records its store's position.
pub const STORE_POSITION_FILE_MAX: u64 = 4 * 1024;

const _: () = assert!(STORE_CACHED_VALUE_MAX <= RECORD_MAX, "the cache limit must not exceed the record limit");
const _: () = assert!(
    STORE_OPENING_FILES as u64 * (STORE_FILE_MAX / STORE_SURVIVOR_FRAME_MIN + 2) < STORE_OPENING_FRAMES,
    "an opening must have a number for each frame of its survivor files"
);
