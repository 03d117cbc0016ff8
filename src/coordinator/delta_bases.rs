//! The latest proposal of a leader that each other owner has, or is about to get.

use std::collections::BTreeMap;

use dynamomini_model::types::NodeId;
use dynamomini_model::version::Ballot;
use dynamomini_storage::StorageKey;
use parking_lot::Mutex;

/// The number of entries at which the table starts again. That drops those of deleted keys and former owners.
const ENTRIES_MAX: usize = 4096;

/// Shows which owners have the base of a proposal, so that a delta is enough for them. The table is only a hint: an owner
/// that turns out to lack the base gets the whole proposal.
#[derive(Default)]
pub(crate) struct DeltaBases(Mutex<BTreeMap<(NodeId, StorageKey), Ballot>>);

impl DeltaBases {
    pub(crate) fn insert(&self, owner: NodeId, key: &StorageKey, ballot: Ballot) {
        let mut ballots = self.0.lock();
        if let Some(latest) = ballots.get_mut(&(owner, key.clone())) {
            *latest = ballot.max(*latest);
            return;
        }
        if ballots.len() >= ENTRIES_MAX {
            ballots.clear();
        }
        ballots.insert((owner, key.detached()), ballot);
    }

    pub(crate) fn remove(&self, owner: NodeId, key: &StorageKey) {
        self.0.lock().remove(&(owner, key.clone()));
    }

    pub(crate) fn is_latest(&self, owner: NodeId, key: &StorageKey, ballot: Ballot) -> bool {
        self.0.lock().get(&(owner, key.clone())) == Some(&ballot)
    }
}
