//! The limits of atomic namespaces, together with the [limits of the coordinator](dynamomini_coordinator::limits).

use std::time::Duration;

pub use dynamomini_coordinator::limits::*;

/// Maximum size of the messages and events that one batch of an atomic namespace publishes, with 128 bytes added for each. They must
/// fit into the log for the other nodes.
pub const ATOMIC_PUBLISHED_BYTES_MAX: usize = dynamomini_common::limits::PUBSUB_LOG_BYTES / 2;
/// Maximum size of the keys and values that one transaction in an atomic namespace loads, counted as for
/// [`ATOMIC_CHANGED_BYTES_MAX`].
pub const ATOMIC_LOADED_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Maximum total size of the values that the commands of one such transaction write, including the values that later
/// commands overwrite.
pub const ATOMIC_WRITTEN_BYTES_MAX: u64 = 2 * 1024 * 1024 * 1024;
/// Maximum number of transactions that wait on one node for one atomic namespace.
pub const ATOMIC_QUEUED_MAX: usize = 64 * 1024;
/// The time for which a large transaction may hold up those of other clients before they pass it.
pub const ATOMIC_HOLDUP_MAX: Duration = Duration::from_millis(200);
/// The size above which a transaction is a *bulk* transaction. A node sends one bundle of bulk transactions at a time.
pub const ATOMIC_BULK_BYTES: usize = 256 * 1024;
/// Maximum number of blocking commands that wait in one atomic namespace.
pub const ATOMIC_WAITERS_MAX: usize = 32 * 1024;
/// Maximum number of concurrent snapshots of one atomic namespace.
pub const ATOMIC_SNAPSHOTS_MAX: usize = 16;
/// The time for which the lease of an import outlives its last request.
pub const ATOMIC_LOAD_LEASE: Duration = Duration::from_secs(600);
/// Maximum number of leases of restores and imports in one atomic namespace.
pub const ATOMIC_LEASES_MAX: usize = 64;

const _: () = assert!(2 * VALUE_MAX < ATOMIC_CHANGED_BYTES_MAX, "a transaction must be able to swap two values");
const _: () = assert!(
    TRANSACTION_BYTES_MAX + TRANSACTION_KEYS_MAX * ATOMIC_KEY_OVERHEAD < ATOMIC_CHANGED_BYTES_MAX,
    "every valid native transaction must fit into a batch"
);
const _: () = assert!(2 * ATOMIC_CHANGED_BYTES_MAX < RECORD_MAX, "a batch must fit into the register");
