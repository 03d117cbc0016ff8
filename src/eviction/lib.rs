//! The background work behind quotas and eviction.
//!
//! Each node adds up the summaries of the partitions that it owns. Keys are spread evenly, so it extrapolates the usage
//! of a namespace from those partitions, and nodes exchange no counts.
//!
//! - `count` rebuilds the summaries from which the usage of a namespace is read.
//! - `evict` decides how many keys a cache must lose, and deletes them.
//! - `candidates` chooses those keys.
//! - `pressure` stops the new keys of caches on the other nodes while this node is short of memory.
//!
//! Start with [`start`]. The replica keeps the counts current, and rejects the writes that do not fit.

mod candidates;
mod count;
mod evict;
mod pressure;

use std::sync::Arc;

use dynamomini_atomic::AtomicNamespaces;
use dynamomini_handles::NodeHandles;
use dynamomini_model::types::{NodeId, PartitionId};
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::usage::Tracked;
pub use pressure::on_memory_low;

/// Starts to enforce quotas.
pub fn start(atomic: &Arc<AtomicNamespaces>) {
    let coordinator = atomic.coordinator();
    let usage = coordinator.replica.usage().clone();
    let node = coordinator.id;
    // A quota must be in force when its change is acknowledged, however busy the jobs are.
    coordinator.views.on_change(move |previous, view| {
        if previous.map(revision) != Some(revision(view)) {
            usage.track(tracked(node, view));
        }
    });
    coordinator.env.job("usage", count::run(NodeHandles::clone(coordinator)));
    coordinator.env.job("eviction", evict::run(atomic.clone()));
}

/// Returns the namespaces with a quota or an eviction policy of which a node owns a part.
fn tracked(node: NodeId, view: &ClusterView) -> Vec<Tracked> {
    let tracked = view.catalog().quotas.iter().filter_map(|(namespace, quota)| {
        let owned: Vec<PartitionId> = view.ring_of(namespace)?.owned(node).collect();
        let keyspace = view.keyspace(namespace).filter(|_| !owned.is_empty())?.clone();
        Some(Tracked { keyspace, quota: *quota, partitions: view.partitions(), owned })
    });
    tracked.collect()
}

/// Identifies the result of [`tracked`]. A node with a full disk adopts a catalog without its layout.
fn revision(view: &ClusterView) -> (u64, u64) {
    (view.digest(), view.catalog().version)
}
