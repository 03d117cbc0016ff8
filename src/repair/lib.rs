//! Background repair, which makes diverged replicas converge.
//!
//! - `hints` delivers the writes that owners missed (hinted handoff).
//! - `sync` compares replicas and exchanges their differences (anti-entropy).
//! - `gc` removes tombstones, and `request_id_gc` drops the request IDs of retried writes, once that is safe.
//! - `recovery` detects and repairs a store that was rolled back.
//!
//! Start with `jobs`, which starts each of them. This crate neither handles client requests nor decides ownership.

pub mod gc;
pub(crate) mod hints;
mod jobs;
pub mod limits;
mod packing;
pub mod recovery;
mod request_id_gc;
pub mod sync;

use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::Env;
use dynamomini_handles::NodeHandles;
use dynamomini_placement::redis_mapping::RedisMapping;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::locator::Owners;
use dynamomini_wire::sync::TreeId;
pub use jobs::start;
use parking_lot::Mutex;
use rand::Rng;
use tokio::time::Instant;

use crate::gc::GcState;
use crate::recovery::{Founding, Recovery};
use crate::sync::SyncState;

/// The interface from repair to ownership changes, which are implemented in a higher layer.
pub trait OwnershipChanges: Send + Sync {
    /// Returns whether an administrator has paused this node's copy task.
    fn is_copy_paused(&self, view: &ClusterView) -> bool;

    /// Adds fetched records to the progress of the copy task.
    fn copied(&self, records: u64, bytes: u64);

    /// Returns whether this node has deleted all data that it no longer owns under this layout version.
    fn has_cleaned_up(&self, version: u64) -> bool;

    /// Returns whether this node would still have its layout and catalog after a restart.
    fn is_layout_saved(&self) -> bool;

    /// Returns whether this node has been removed from a cluster that collects garbage.
    fn is_former_member(&self) -> bool;

    /// Returns whether this node may send its stored records to others. A former member needs a lease for that.
    fn may_hand_over(&self) -> bool;
}

/// The state that the repair jobs share.
pub struct Repairer {
    base: NodeHandles,
    pub(crate) ownership: Arc<dyn OwnershipChanges>,
    pub(crate) sync: Arc<SyncState>,
    /// The state for detecting rolled-back stores.
    pub(crate) recovery: Recovery,
    gc: Mutex<GcState>,
    /// The timeout for a request to one replica.
    pub(crate) replica_timeout: Duration,
    /// A random number that distinguishes this run of the process from all others.
    pub(crate) nonce: u64,
    pub started: Instant,
}

impl Deref for Repairer {
    type Target = NodeHandles;

    fn deref(&self) -> &NodeHandles {
        &self.base
    }
}

impl Repairer {
    pub fn new(
        base: NodeHandles,
        ownership: Arc<dyn OwnershipChanges>,
        replica_timeout: Duration,
        data_dir: Option<PathBuf>,
        founding: Founding,
        redis_mapping: RedisMapping,
        env: &Env,
    ) -> Arc<Self> {
        Arc::new(Self {
            base,
            ownership,
            sync: Arc::new(SyncState::new(env)),
            recovery: Recovery::new(data_dir, founding, redis_mapping),
            gc: Mutex::default(),
            replica_timeout,
            nonce: env.rng("life").next_u64(),
            started: Instant::now(),
        })
    }

    /// Checks whether the only copy of a tree was lost with this node's store, and no operator has accepted that. Serving
    /// the tree would report its keys as missing.
    pub(crate) fn is_unaccepted_loss(&self, tree: TreeId) -> bool {
        self.recovery.has_lost_store()
            && Owners::of(&self.view(), tree).read[..] == [self.id]
            && !recovery::is_given_up(self, self.id)
    }

    /// Returns this node's knowledge of the cluster's Redis mapping.
    pub fn redis_mapping(&self) -> &Arc<recovery::ClusterMapping> {
        &self.recovery.redis_mapping
    }
}
