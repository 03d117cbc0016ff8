//! Atomic namespaces, in which transactions on any keys are strictly serializable. `docs/design/atomic.md` describes the
//! protocol.
//!
//! A transaction takes this path:
//!
//! 1. [`sessions`] queues it on the node of its client, and [`delivery`] sends it to an owner as part of a bundle.
//! 2. That owner's [`sequencer`] runs the waiting bundles as a [`batch`]. [`execute`] runs one transaction on the
//!    [`draft`], and blocking commands stay among the [`waiters`], where [`renewal`] and [`parking`] keep them alive.
//! 3. The sequencer commits the batch's changes with a conditional write of the namespace's [`register`], and responds.
//! 4. [`storage`] later stores the changes as ordinary records.
//!
//! [`native`], [`backup`] and [`load`] turn other requests into transactions. [`before_images`] keeps the old values that
//! backups read, and [`leases`] has the steps of restores and imports. [`space`] protects owners that are full, and
//! [`sweep`] deletes unused internal records.

mod backup;
mod batch;
mod before_images;
mod delivery;
mod draft;
mod execute;
mod leases;
mod load;
mod native;
mod parking;
mod register;
mod renewal;
mod request;
mod sequencer;
mod sessions;
mod space;
mod storage;
mod sweep;
#[cfg(test)]
mod tests;
mod waiters;

use std::sync::Arc;

pub(crate) use sessions::AtomicNamespaces;

use crate::replication::coordinate::Coordinator;

/// Creates a node's handle to the atomic namespaces, and starts its background jobs.
pub(crate) fn start(coordinator: &Arc<Coordinator>) -> Arc<AtomicNamespaces> {
    let (atomic, orphans) = AtomicNamespaces::new(coordinator.clone());
    coordinator.env.job("free_pages", sweep::free_orphans(atomic.clone(), orphans));
    coordinator.env.job("sweep", sweep::run(atomic.clone()));
    atomic
}
