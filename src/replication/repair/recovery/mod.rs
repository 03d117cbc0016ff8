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

pub(super) mod catch_up;
pub(super) mod checkpoints;
mod last_seen_writes;
mod lost_hints;
mod pairs;
pub(super) mod promises;

use std::collections::BTreeSet;
use std::time::Duration;

pub(crate) use checkpoints::{send_final_checkpoint, serve_checkpoint, store_checkpoints, write_checkpoint};
use parking_lot::{Mutex, MutexGuard};

use crate::model::types::NodeId;

/// The delay between retries during recovery.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The state for exchanging checkpoints.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    /// The members that have reported to this node since the process started. A report lists the checkpoint and the
    /// writes that the member remembers for this node's store.
    reported_members: Mutex<BTreeSet<NodeId>>,
    /// Serializes access to the stored checkpoints.
    checkpoint_lock: tokio::sync::Mutex<()>,
}

impl Recovery {
    fn reported_members(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.reported_members.lock()
    }
}
