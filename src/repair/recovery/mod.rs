//! Detects and repairs a store that was rolled back to an older copy. Such a store would serve stale values, resurrect
//! deleted keys and reuse the dots of lost writes.
//!
//! An older copy is intact, so checksums cannot reveal it. Instead, each node sends a checkpoint of its store to the
//! other members. Those members persist the checkpoint. They also remember the latest writes that the node is known to
//! have stored ([`last_seen_writes`]). Before a starting node serves reads or assigns dots, it compares its store with
//! the remembered checkpoints and writes ([`checkpoints`]).
//!
//! A store that is behind, or that may have lost writes, gets a new epoch and *catches up* ([`catch_up`]). The node
//! discards the versions that the other owners have garbage collected, keeps any other versions that those owners lack,
//! and synchronizes its hash trees with theirs.
//!
//! A member's silence proves nothing, so a node that may have lost data waits for the members that are down
//! ([`awaited`]). Meanwhile it serves the trees that it does not share with them.
//!
//! A node that returns from a long absence takes one more step before it catches up ([`out_of_date`]), and then needs
//! only one other owner of each tree ([`witnesses`]).

pub(super) mod accepted_loss;
pub(super) mod awaited;
pub(super) mod catch_up;
pub(super) mod checkpoints;
mod exchange;
mod handover_lease;
mod last_seen_writes;
mod lost_hints;
pub mod out_of_date;
mod pairs;
pub(super) mod promises;
mod redis_mapping;
mod steps;
mod tasks;
mod witnesses;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub use awaited::{is_given_up, not_ready_reason, store_served_trees};
pub(crate) use checkpoints::{is_collection_postponed, store_checkpoints, write_checkpoint};
pub use checkpoints::{looks_intact, mark_absent, postpone_collection, send_final_checkpoint, serve_checkpoint};
use dynamomini_common::disk_wait::DiskWait;
use dynamomini_common::log_limiter::LogLimiter;
use dynamomini_handles::NodeHandles;
use dynamomini_model::types::NodeId;
use dynamomini_placement::redis_mapping::RedisMapping;
pub use handover_lease::{LeaseReply, request_handover_lease};
use parking_lot::Mutex;
pub use redis_mapping::ClusterMapping;
pub use tasks::tasks;
use tokio::time::Instant;
pub use witnesses::{become_witness, find_witnesses, is_witness};

/// The delay between retries during recovery.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum interval between warnings about the files that list the awaited members.
const FILE_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The reason for catching up when nothing points to a loss, except that the disk may have lied about a sync.
const MACHINE_CRASHED: &str = "the machine crashed, so the store may have lost writes";
/// The reason for catching up when an ownership change has given this node partitions that it has not copied.
pub const MISSED_COPY: &str = "the node gained partitions while it was down";

/// Checks whether the node is catching up although it has lost nothing. After a machine crash, the completed syncs are
/// the evidence of that.
fn is_precaution(base: &NodeHandles) -> bool {
    matches!(base.replica.gate().catching_up(), Some(MACHINE_CRASHED | MISSED_COPY))
}

/// Whether a founding member may start a new cluster, if its store is empty and no member remembers it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Founding {
    /// The node has its founding token, or needs none.
    #[default]
    Allowed,
    /// The node has its token, but first gives its seeds the time to report an existing cluster.
    Delayed,
    /// The token is gone, so the node has been started before and has lost its disk.
    Denied,
}

/// The state that the recovery jobs share.
#[derive(Debug)]
pub(crate) struct Recovery {
    /// The members that have reported to this node since the process started. A report lists the checkpoint and the
    /// writes that the member remembers for this node's store.
    reported_members: Mutex<BTreeSet<NodeId>>,
    /// Serializes access to the stored checkpoints.
    checkpoint_lock: tokio::sync::Mutex<()>,
    /// The members that an operator has abandoned during the current recovery.
    abandoned: Mutex<BTreeSet<NodeId>>,
    /// Whether the current recovery follows the loss of the whole store.
    has_lost_store: AtomicBool,
    /// The directory of the files that list the awaited and the abandoned members.
    data_dir: Option<PathBuf>,
    disk: DiskWait,
    /// Rate-limits the warnings about those files.
    file_errors: LogLimiter,
    /// The progress of catching up, from the end of its first pass.
    progress: Mutex<Option<catch_up::CatchUpProgress>>,
    /// The progress within a pass.
    steps: steps::Steps,
    /// The owners that catching up can do without, because another store has the writes that they share with this node.
    dispensable: Mutex<Vec<NodeId>>,
    /// The witnesses for this node, from its return until it has caught up.
    witnesses: Mutex<Option<witnesses::Witnesses>>,
    founding: Founding,
    pub(crate) redis_mapping: Arc<ClusterMapping>,
    /// The time until which a former member may be handing over its records.
    collection_postponed_until: Mutex<Option<Instant>>,
    /// The owners that a precaution does without, because they have lost their catalog and exchange no records.
    rejecting: Mutex<Vec<NodeId>>,
    /// The owners that have long kept this node from comparing its records, while it is out of date itself.
    comparison_needs: Mutex<BTreeSet<NodeId>>,
    /// The owners that keep this node from settling the promises of some trees.
    settling_needs: Mutex<BTreeSet<NodeId>>,
}

impl Recovery {
    pub(super) fn new(data_dir: Option<PathBuf>, founding: Founding, redis_mapping: RedisMapping) -> Self {
        Self {
            reported_members: Mutex::default(),
            checkpoint_lock: tokio::sync::Mutex::default(),
            abandoned: Mutex::default(),
            has_lost_store: AtomicBool::new(false),
            data_dir,
            disk: DiskWait::default(),
            file_errors: LogLimiter::new(1, FILE_WARNING_INTERVAL),
            progress: Mutex::default(),
            steps: steps::Steps::default(),
            dispensable: Mutex::default(),
            witnesses: Mutex::default(),
            founding,
            redis_mapping: Arc::new(ClusterMapping::new(redis_mapping)),
            collection_postponed_until: Mutex::default(),
            rejecting: Mutex::default(),
            comparison_needs: Mutex::default(),
            settling_needs: Mutex::default(),
        }
    }

    pub(crate) fn has_lost_store(&self) -> bool {
        self.has_lost_store.load(Ordering::Relaxed)
    }

    fn set_lost_store(&self, has_lost_store: bool) {
        self.has_lost_store.store(has_lost_store, Ordering::Relaxed);
    }

    fn has_reported(&self, member: NodeId) -> bool {
        self.reported_members.lock().contains(&member)
    }
}
