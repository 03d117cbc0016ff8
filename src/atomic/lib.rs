//! Atomic namespaces, in which transactions on any keys are strictly serializable. `docs/design/atomic.md` describes
//! the protocol.
//!
//! A transaction takes this path:
//!
//! 1. `sessions` queues it on the node of its client, the `outbox` puts it into a bundle, and `delivery` sends that to an
//!    owner. The `elector` finds that owner, by the rules of the `election`.
//! 2. That owner's `sequencer` runs the waiting bundles as a `batch`. A `session_record` keeps a bundle from running twice,
//!    and `chain` keeps those of a connection in order. `execute` runs one transaction on the `draft` and its `listing`s.
//!    Blocking commands stay among the `waiters`, where `renewal` and `parking` keep them alive.
//! 3. The sequencer commits the batch's changes with a conditional write of the namespace's `register`, and responds.
//!    Large changes take a detour through `staging`, and `deferral` lets other bundles pass meanwhile.
//!    It then publishes the batch's `notifications`.
//! 4. `storage` later stores the changes as ordinary records. It reads them from a majority, or from the local store
//!    as far as `completeness` allows.
//!
//! `native`, `backup` and `load` turn other requests into transactions. `transact` runs the transactions of native
//! clients, and `client_replies` deduplicates their retries. `before_images` keeps the old values that backups read, and
//! `leases` has the steps of restores and imports. `space` protects owners that are full,
//! `eviction` shrinks caches, `memory` reserves the memory of a batch, and `sweep` deletes unused internal records.
//! `flushing` completes a `FLUSHDB` of many keys, and `expire` deletes expired keys for their keyspace events.
//!
//! A script may need longer than the request timeout, so its transaction has an *overtime* of twice the scripts' time
//! limit. It must start by the usual deadline, but may finish or run again within the overtime.
//!
//! Commands that read or write more than 256 KiB take turns, and the small commands of other clients overtake them.

mod backup;
mod batch;
mod before_images;
mod chain;
mod client_replies;
mod completeness;
mod deferral;
mod delivery;
mod draft;
mod election;
mod elector;
mod eviction;
mod execute;
mod expire;
mod flushed;
mod flushing;
mod leases;
pub mod limits;
mod listing;
mod load;
mod memory;
mod native;
mod notifications;
mod outbox;
mod parking;
mod range;
mod register;
mod renewal;
mod request;
mod sequencer;
mod session_record;
mod sessions;
mod space;
mod staging;
mod storage;
mod sweep;
#[cfg(test)]
mod tests;
mod transact;
mod waiters;

use std::sync::Arc;

pub use completeness::serve as serve_roots;
use dynamomini_coordinator::Coordinator;
pub use eviction::Eviction;
pub use leases::missing_lease;
pub use sessions::AtomicNamespaces;
pub use staging::serve as serve_staged;
use tokio::sync::mpsc;

/// Creates a node's handle to the atomic namespaces, and starts its background jobs.
pub fn start(coordinator: &Arc<Coordinator>) -> Arc<AtomicNamespaces> {
    let (sender, backlogs) = mpsc::channel(sweep::BACKLOGS_QUEUED_MAX);
    let (atomic, orphans) = AtomicNamespaces::new(coordinator.clone(), sender);
    coordinator.env.job("clean_collections", sweep::clean_backlogs(atomic.clone(), backlogs));
    coordinator.env.job("free_pages", sweep::free_orphans(atomic.clone(), orphans));
    coordinator.env.job("sweep", sweep::run(atomic.clone()));
    coordinator.env.job("expire_keys", expire::run(atomic.clone()));
    atomic
}
