//! The records that this node saw last in each other storage.
//!
//! Kept in memory only, and one of each kind for each node, so it costs a write next to nothing. It goes with this
//! process.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};

use crate::common::limits;
use crate::model::types::NodeId;
use crate::model::version::Dot;
use crate::storage::StorageKey;

/// What was seen last.
#[derive(Debug, Default)]
pub(crate) struct LastSeenWrites(Mutex<BTreeMap<NodeId, Seen>>);

/// What was seen in one storage.
#[derive(Debug, Default, Clone)]
pub(crate) struct Seen {
    /// A version that the node acknowledged as an owner.
    pub(crate) took: Option<(StorageKey, Dot)>,
    /// Where the node itself wrote something, of which this one has a copy.
    pub(crate) wrote: Option<StorageKey>,
}

impl LastSeenWrites {
    fn all(&self) -> MutexGuard<'_, BTreeMap<NodeId, Seen>> {
        self.0.lock()
    }

    fn change(&self, node: NodeId, change: impl FnOnce(&mut Seen)) {
        let mut all = self.all();
        if all.len() < limits::MEMBERS_MAX || all.contains_key(&node) {
            change(all.entry(node).or_default());
        }
    }

    /// What was seen last in the storage of a node.
    pub(crate) fn seen(&self, node: NodeId) -> Seen {
        self.all().get(&node).cloned().unwrap_or_default()
    }

    /// An owner has acknowledged a version.
    pub(crate) fn took(&self, node: NodeId, storage_key: &StorageKey, dot: Dot) {
        self.change(node, |seen| seen.took = Some((storage_key.detached(), dot)));
    }

    /// An owner has sent what may be a write of its own, and this node has stored it.
    pub(crate) fn wrote(&self, node: NodeId, storage_key: &StorageKey) {
        self.change(node, |seen| seen.wrote = Some(storage_key.detached()));
    }

    /// Forgets all: records are about to be dropped, and checkpoints are written for that.
    pub(crate) fn clear(&self) {
        self.all().clear();
    }
}
