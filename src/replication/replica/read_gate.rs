//! Whether what this storage holds may be told. A storage that went back in time takes writes and answers no reads
//! until it has caught up; who finds that out, and how it catches up, is not known here.
//!
//! A storage can go back under its running node. Its epoch changes at that moment, and what is known of it is known of
//! the epoch before. So whatever is read to be told, or given to another node, counts only if the epoch was the same
//! before and after.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::common::limits;
use crate::model::types::Epoch;
use crate::replication::replica::trees::Trees;
use crate::storage::{Engine, StoreError};
use crate::wire::recovery::Checkpoint;
use crate::wire::rpc::ServeError;
use crate::wire::sync::TreeId;

/// What may be asked of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The others are being asked what they last saw of it.
    Asking,
    /// Reads only: its storage holds all that was seen in it, and has no room to note that this node has started. What
    /// it named before that, it might name again.
    Unnoted,
    /// All.
    Serving,
    /// No reads, for this reason.
    CatchingUp(&'static str),
}

impl Phase {
    fn answers_reads(&self) -> bool {
        matches!(self, Self::Serving | Self::Unnoted)
    }
}

/// Lets reads through, or not.
#[derive(Debug)]
pub(crate) struct ReadGate {
    /// The epoch under which reads are answered; zero while they are not.
    serving: AtomicU64,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug)]
struct State {
    phase: Phase,
    /// The epoch of the storage of which all this is said.
    epoch: Epoch,
    /// How many renewals, on this node's own request, are under way.
    renewing: u32,
    own: Checkpoint,
    /// Batches that had been written at the last checkpoint.
    batches_at_checkpoint: u64,
    /// Trees that hold nothing any more that others have dropped. Known for as long as the storage loses nothing: a
    /// renewal of the epoch on this node's own request changes nothing of it.
    checked: BTreeSet<TreeId>,
}

/// What is known of the storage at one moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Known {
    pub(crate) epoch: Epoch,
    /// How far it has come.
    pub(crate) own: Checkpoint,
    /// Whether reads are answered.
    pub(crate) serves: bool,
    /// Batches that had been written at the last checkpoint.
    pub(crate) batches_at_checkpoint: u64,
    /// Whether this node is renewing the epoch itself.
    pub(crate) is_renewing: bool,
}

/// A renewal of the epoch is under way until this is dropped.
struct Renewing<'a>(&'a ReadGate);

impl Drop for Renewing<'_> {
    fn drop(&mut self) {
        self.0.state().renewing -= 1;
    }
}

impl ReadGate {
    /// Of a storage in this epoch, of which nobody was asked yet.
    pub(super) fn new(epoch: Epoch) -> Self {
        let state = State {
            phase: Phase::Asking,
            epoch,
            renewing: 0,
            own: Checkpoint::default(),
            batches_at_checkpoint: 0,
            checked: BTreeSet::new(),
        };
        Self { serving: AtomicU64::new(0), state: Mutex::new(state), changed: Notify::new() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Whether reads of a storage in this epoch are answered.
    pub(super) fn answers(&self, epoch: Epoch) -> bool {
        self.serving.load(Ordering::Acquire) == epoch.0
    }

    /// Why no reads are answered, while the node catches up.
    pub(crate) fn catching_up(&self) -> Option<&'static str> {
        match self.state().phase {
            Phase::CatchingUp(reason) => Some(reason),
            Phase::Asking | Phase::Unnoted | Phase::Serving => None,
        }
    }

    /// Whether it is not known yet, or not noted, what the others last saw of this node.
    pub(crate) fn is_asking(&self) -> bool {
        matches!(self.state().phase, Phase::Asking | Phase::Unnoted)
    }

    /// Whether all that is missing is room on the disk.
    pub(crate) fn lacks_room(&self) -> bool {
        self.state().phase == Phase::Unnoted
    }

    /// How far the storage has come.
    pub(crate) fn own(&self) -> Checkpoint {
        self.state().own
    }

    /// What is known of the storage now.
    pub(crate) fn known(&self) -> Known {
        let state = self.state();
        Known {
            epoch: state.epoch,
            own: state.own,
            serves: state.phase == Phase::Serving,
            batches_at_checkpoint: state.batches_at_checkpoint,
            is_renewing: state.renewing > 0,
        }
    }

    /// What this node's counts begin above since it was started. What an earlier start from the same copy may have
    /// named counts below.
    pub(super) fn start_floor(&self) -> u64 {
        self.state().own.starts.saturating_sub(1).min(limits::STARTS_MAX) << limits::COUNTS_PER_START_BITS
    }

    /// Whether what the tree holds in this epoch may be given to others: not while it may hold what they have dropped.
    pub(super) fn may_offer(&self, tree: TreeId, epoch: Epoch) -> bool {
        let state = self.state();
        state.epoch == epoch
            && match state.phase {
                Phase::Serving | Phase::Unnoted => true,
                Phase::Asking => false,
                Phase::CatchingUp(_) => state.checked.contains(&tree),
            }
    }

    /// Notes trees that hold nothing any more that others have dropped, as was found in this life of the storage.
    pub(crate) fn note_checked(&self, start_id: u64, trees: impl IntoIterator<Item = TreeId>) {
        let mut state = self.state();
        if state.own.start_id == start_id {
            state.checked.extend(trees);
        }
    }

    /// Those of some trees that may hold what others have dropped.
    pub(crate) fn unchecked(&self, mut trees: Vec<TreeId>) -> Vec<TreeId> {
        let state = self.state();
        trees.retain(|tree| !state.checked.contains(tree));
        trees
    }

    /// Whether this node is renewing the epoch itself just now.
    pub(super) fn is_renewing(&self) -> bool {
        self.state().renewing > 0
    }

    /// Renews the epoch of a storage that holds what it held. The trees stay as they are.
    pub(super) async fn renew(
        &self,
        engine: &Engine,
        trees: &Trees,
        from: Epoch,
        reason: &str,
    ) -> Result<Epoch, StoreError> {
        self.state().renewing += 1;
        let renewing = Renewing(self);
        let epoch = engine.renew_epoch(from, reason).await?;
        trees.with(|forest| forest.advance_epoch(from, epoch));

        let mut state = self.state();
        if state.epoch == from {
            state.epoch = epoch;
            if state.phase.answers_reads() {
                self.serving.store(epoch.0, Ordering::Release);
            }
        }
        drop(state);
        drop(renewing);
        Ok(epoch)
    }

    /// Goes on in this phase, with a storage that has come so far.
    pub(crate) fn enter(&self, phase: Phase, epoch: Epoch, own: Checkpoint) {
        let mut state = self.state();
        let serving = if phase.answers_reads() { epoch.0 } else { 0 };
        if phase != state.phase || own.start_id != state.own.start_id {
            state.checked.clear();
        }

        state.phase = phase;
        state.epoch = epoch;
        state.own = own;
        self.serving.store(serving, Ordering::Release);
        drop(state);
        self.changed.notify_waiters();
    }

    /// The storage has come further in the same life, after so many batches.
    pub(crate) fn advance(&self, own: Checkpoint, batches_at_checkpoint: u64) {
        let mut state = self.state();
        if state.own.start_id == own.start_id {
            state.own = own;
            state.batches_at_checkpoint = batches_at_checkpoint;
        }
    }

    /// Stops answering reads at once.
    pub(crate) fn stop_answering(&self, reason: &'static str) {
        let (epoch, own) = {
            let mut state = self.state();
            state.checked.clear();
            (state.epoch, state.own)
        };
        self.enter(Phase::CatchingUp(reason), epoch, own);
    }

    /// Waits until the others were asked.
    pub(super) async fn decided(&self, deadline: Instant) {
        // Whoever runs out of time is told why below.
        drop(timeout_at(deadline, self.until(|gate| !gate.is_asking() || gate.lacks_room())).await);
    }

    /// Waits until something holds.
    pub(crate) async fn until(&self, holds: impl Fn(&Self) -> bool) {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // From here on no change is missed.
            changed.as_mut().enable();
            if holds(self) {
                return;
            }
            changed.await;
        }
    }

    /// What a reader is told that cannot be answered.
    pub(super) fn no_reads(&self) -> ServeError {
        let why = self.catching_up().unwrap_or(match self.is_asking() {
            true => "it is not known yet whether its storage is up to date",
            false => "its storage began another epoch meanwhile; ask again",
        });
        ServeError::Unavailable(format!("this node cannot be relied on for what it stores now: {why}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::{Copies, PartitionId};

    #[test]
    fn what_a_storage_holds_is_offered_only_in_the_epoch_of_which_it_is_known() {
        let tree = |partition| TreeId { partition: PartitionId(partition), copies: Copies::settled(3) };
        let own = |start_id| Checkpoint { starts: 1, start_id, sequence: 0 };
        let gate = ReadGate::new(Epoch(1));
        assert!(!gate.may_offer(tree(1), Epoch(1)), "nobody was asked yet");
        gate.enter(Phase::Serving, Epoch(1), own(1));
        assert!(gate.may_offer(tree(1), Epoch(1)));
        assert!(!gate.may_offer(tree(1), Epoch(2)), "it has gone back since");

        gate.enter(Phase::CatchingUp("it went back"), Epoch(2), own(2));
        gate.note_checked(1, [tree(1)]);
        assert!(!gate.may_offer(tree(1), Epoch(2)), "what was found before it went back says nothing");
        gate.note_checked(2, [tree(1)]);
        assert_eq!([1, 2].map(|partition| gate.may_offer(tree(partition), Epoch(2))), [true, false]);
        gate.enter(Phase::CatchingUp("it went back"), Epoch(3), own(3));
        assert!(!gate.may_offer(tree(1), Epoch(3)), "it has gone back once more");
    }
}
