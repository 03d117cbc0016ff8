//! Controls whether the store's data may be served. A store that has lost data or was rolled back accepts writes, but
//! serves a hash tree's records only once that tree has caught up. `repair::recovery` detects that case and sets the
//! phase.
//!
//! A store can be rolled back while its node is running. Its epoch then changes, and the gate's state describes only
//! the previous epoch. Data that is read for a client or a peer is therefore valid only if the epoch is the same before
//! and after the read.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use dynamomini_model::types::{Epoch, PartitionId};
use dynamomini_storage::{Engine, StorageKey, StoreError};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::recovery::Checkpoint;
use dynamomini_wire::sync::TreeId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::limits;
use crate::trees::Trees;

/// The time for which requests wait for a gate that is closed. It covers the startup check and a restart's catching up.
const OPENING_TIME: Duration = Duration::from_secs(4);

/// The recovery phase, which determines the requests that this node serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryPhase {
    /// The node is running its startup check: it asks its peers which checkpoint and writes they remember for its
    /// store.
    Checking,
    /// The startup check takes too long for requests to wait for it. The store is empty, and some members have not yet
    /// reported whether they remember an earlier store of this node.
    AwaitingMembers,
    /// The node serves only reads. The store is up to date, but the disk is too full to record that this process has
    /// started. Until the start is recorded, any dot that the node assigned could be assigned again after a restart.
    StartNotRecorded,
    /// The node serves all requests.
    Serving,
    /// The node accepts writes, but serves reads only of the trees that have caught up. Holds the reason.
    CatchingUp(&'static str),
}

impl RecoveryPhase {
    fn serves_reads(self) -> bool {
        matches!(self, Self::Serving | Self::StartNotRecorded)
    }
}

/// The part of the store that a read needs.
#[derive(Debug, Clone, Copy)]
pub enum ReadScope<'a> {
    All,
    /// At least one tree. The caller then checks each part that it reads.
    Any,
    Tree(TreeId),
    /// A namespaced key.
    Key(&'a [u8]),
    /// The keys in a partition that have a prefix, which includes the keyspace.
    Range(PartitionId, &'a [u8]),
}

impl ReadScope<'_> {
    /// Returns the one tree that covers the scope, if there is one.
    pub fn tree(self, trees: &Trees) -> Option<TreeId> {
        match self {
            Self::All | Self::Any => None,
            Self::Tree(tree) => Some(tree),
            Self::Key(key) => trees.tree_of(key),
            Self::Range(partition, prefix) => trees.tree_in(partition, prefix),
        }
    }
}

/// Admits or rejects reads, depending on the store's recovery phase.
#[derive(Debug)]
pub struct ReadGate {
    /// The epoch in which reads are served, or zero if no reads are served.
    serving: AtomicU64,
    /// Whether [`GateState::unverified`] has any trees. It lets a vote skip the lock.
    has_unverified: AtomicBool,
    state: Mutex<GateState>,
    changed: Notify,
}

#[derive(Debug)]
struct GateState {
    phase: RecoveryPhase,
    /// The time at which the gate was created or last stopped serving reads.
    closed_at: Instant,
    /// The storage epoch that this state describes.
    epoch: Epoch,
    /// The number of epoch renewals that this node has started and not finished.
    renewing: u32,
    checkpoint: Checkpoint,
    /// The number of batches written at the last checkpoint.
    batches_at_checkpoint: u64,
    /// The trees that were checked and are free of records that other owners have garbage collected. The set stays
    /// valid until the store loses data, and survives an epoch renewal that this node started.
    checked: BTreeSet<TreeId>,
    /// The trees that have caught up, while others have not. The set is not stored, so a restart repeats their work.
    complete: BTreeSet<TreeId>,
    /// The number of times that `checked` and `complete` were cleared.
    generation: u64,
    /// A reason to catch up that has arisen in a phase other than `Serving`.
    requested: Option<&'static str>,
    /// The trees on whose keys this node does not vote, because too few of their owners have reported what they
    /// remember of this store. The others may know that the store was rolled back.
    unverified: BTreeSet<TreeId>,
}

impl GateState {
    fn clear_progress(&mut self) {
        self.checked.clear();
        self.complete.clear();
        self.generation += 1;
    }
}

/// A snapshot of the gate's state.
#[derive(Debug, Clone, Copy)]
pub struct GateSnapshot {
    pub epoch: Epoch,
    /// The store's own checkpoint.
    pub checkpoint: Checkpoint,
    /// Whether reads are served.
    pub serves: bool,
    /// The number of batches written at the last checkpoint.
    pub batches_at_checkpoint: u64,
    /// Whether this node is renewing the epoch itself.
    pub is_renewing: bool,
}

/// Marks an epoch renewal as in progress until it is dropped.
struct RenewalGuard<'a>(&'a ReadGate);

impl Drop for RenewalGuard<'_> {
    fn drop(&mut self) {
        self.0.state().renewing -= 1;
    }
}

impl ReadGate {
    /// Creates a gate for a store that has not been checked against its peers yet.
    pub(super) fn new(epoch: Epoch) -> Self {
        let state = GateState {
            phase: RecoveryPhase::Checking,
            closed_at: Instant::now(),
            epoch,
            renewing: 0,
            checkpoint: Checkpoint::default(),
            batches_at_checkpoint: 0,
            checked: BTreeSet::new(),
            complete: BTreeSet::new(),
            generation: 0,
            requested: None,
            unverified: BTreeSet::new(),
        };
        Self {
            serving: AtomicU64::new(0),
            has_unverified: AtomicBool::new(false),
            state: Mutex::new(state),
            changed: Notify::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, GateState> {
        self.state.lock()
    }

    /// Checks whether all reads are served in this epoch.
    pub(super) fn serves_reads(&self, epoch: Epoch) -> bool {
        self.serving.load(Ordering::Acquire) == epoch.0
    }

    /// Checks whether the reads of a scope are served in this epoch.
    pub(super) fn serves(&self, trees: &Trees, scope: ReadScope<'_>, epoch: Epoch) -> bool {
        if self.serves_reads(epoch) {
            return true;
        }
        let tree = scope.tree(trees);
        let state = self.state();
        state.epoch == epoch
            && match scope {
                // The last tree may have caught up since the first check.
                _ if state.phase.serves_reads() => true,
                ReadScope::Any => !state.complete.is_empty(),
                _ => tree.is_some_and(|tree| state.complete.contains(&tree)),
            }
    }

    /// Returns a number that changes whenever catching up has to start over.
    pub fn generation(&self) -> u64 {
        self.state().generation
    }

    /// Serves trees that have caught up, unless the [generation](Self::generation) has changed since their work began.
    pub fn mark_complete(&self, generation: u64, trees: &[TreeId]) {
        let mut state = self.state();
        if state.generation == generation && matches!(state.phase, RecoveryPhase::CatchingUp(_)) {
            debug_assert!(
                trees.iter().all(|tree| state.checked.contains(tree)),
                "a tree is checked before it is served"
            );
            state.complete.extend(trees);
        }
    }

    /// Returns the trees that a node serves while it is catching up, in order.
    pub fn complete_trees(&self) -> Vec<TreeId> {
        self.state().complete.iter().copied().collect()
    }

    /// Makes a store catch up that has lost nothing: at once if it serves all requests, and otherwise instead of doing
    /// so.
    pub fn request_catch_up(&self, reason: &'static str) {
        let mut state = self.state();
        state.requested = Some(reason);
        let phase = match state.phase {
            RecoveryPhase::Serving => RecoveryPhase::Serving,
            RecoveryPhase::StartNotRecorded => RecoveryPhase::Checking,
            RecoveryPhase::Checking | RecoveryPhase::AwaitingMembers | RecoveryPhase::CatchingUp(_) => return,
        };
        let (epoch, checkpoint) = (state.epoch, state.checkpoint);
        self.enter_locked(state, phase, epoch, checkpoint);
    }

    /// Checks whether a request to catch up has yet to take effect.
    pub fn has_request(&self) -> bool {
        self.state().requested.is_some()
    }

    /// Drops a request to catch up, because the caller is about to fulfil it.
    pub fn clear_request(&self) {
        self.state().requested = None;
    }

    /// Returns the reason why the node is catching up, if it is.
    pub fn catching_up(&self) -> Option<&'static str> {
        match self.state().phase {
            RecoveryPhase::CatchingUp(reason) => Some(reason),
            RecoveryPhase::Checking
            | RecoveryPhase::AwaitingMembers
            | RecoveryPhase::StartNotRecorded
            | RecoveryPhase::Serving => None,
        }
    }

    /// Checks whether the startup check is still running, or its result has not been stored yet.
    pub fn is_startup_check_pending(&self) -> bool {
        matches!(
            self.phase(),
            RecoveryPhase::Checking | RecoveryPhase::AwaitingMembers | RecoveryPhase::StartNotRecorded
        )
    }

    pub fn phase(&self) -> RecoveryPhase {
        self.state().phase
    }

    /// Checks whether the node has served no reads for so long that requests should no longer wait for it.
    pub fn is_long_closed(&self) -> bool {
        let state = self.state();
        !state.phase.serves_reads() && state.closed_at.elapsed() >= OPENING_TIME
    }

    /// Checks whether the startup check is stuck, for example because the store cannot be written.
    pub fn is_check_overdue(&self) -> bool {
        self.phase() == RecoveryPhase::Checking && self.is_long_closed()
    }

    /// Sets the trees on whose keys this node does not vote.
    pub fn set_unverified(&self, trees: BTreeSet<TreeId>) {
        let mut state = self.state();
        self.has_unverified.store(!trees.is_empty(), Ordering::Release);
        state.unverified = trees;
    }

    /// Checks whether there are keys on which this node does not vote until more members have reported.
    pub fn has_unverified(&self) -> bool {
        self.has_unverified.load(Ordering::Acquire)
    }

    /// Fails if too few owners of a key have reported on this store for this node to vote on the key or confirm it.
    pub(super) fn check_may_vote(&self, trees: &Trees, key: &StorageKey) -> Result<(), ServeError> {
        if self.has_unverified() && trees.tree_of(&key.key).is_none_or(|tree| self.state().unverified.contains(&tree)) {
            let text = "this node does not vote until a majority of the key's owners has verified its store";
            return Err(ServeError::Unavailable(text.into()));
        }
        Ok(())
    }

    /// Checks whether only a full disk keeps the node from serving all requests.
    pub fn is_blocked_by_full_disk(&self) -> bool {
        self.state().phase == RecoveryPhase::StartNotRecorded
    }

    /// Returns the store's own checkpoint.
    pub fn checkpoint(&self) -> Checkpoint {
        self.state().checkpoint
    }

    pub fn snapshot(&self) -> GateSnapshot {
        let state = self.state();
        GateSnapshot {
            epoch: state.epoch,
            checkpoint: state.checkpoint,
            serves: state.phase == RecoveryPhase::Serving,
            batches_at_checkpoint: state.batches_at_checkpoint,
            is_renewing: state.renewing > 0,
        }
    }

    /// Returns the lower bound on dot counters for this run of the process. Earlier runs on the same copy of the store
    /// used only lower counters.
    pub(super) fn start_floor(&self) -> u64 {
        self.state().checkpoint.starts.saturating_sub(1).min(limits::STARTS_MAX) << limits::COUNTS_PER_START_BITS
    }

    /// Checks whether a tree's records may be sent to peers in this epoch. Sending is forbidden while the tree could
    /// hold records that other owners have garbage collected.
    pub(super) fn may_offer(&self, tree: TreeId, epoch: Epoch) -> bool {
        let state = self.state();
        state.epoch == epoch
            && match state.phase {
                RecoveryPhase::Serving | RecoveryPhase::StartNotRecorded => true,
                RecoveryPhase::Checking | RecoveryPhase::AwaitingMembers => false,
                RecoveryPhase::CatchingUp(_) => state.checked.contains(&tree),
            }
    }

    /// Marks trees as free of records that other owners have garbage collected. `start_id` is the checkpoint's
    /// `start_id` from when the check began. If it has changed, the store has lost data again since then, and the call
    /// is ignored.
    pub fn mark_checked(&self, start_id: u64, trees: impl IntoIterator<Item = TreeId>) {
        let mut state = self.state();
        if state.checkpoint.start_id == start_id {
            state.checked.extend(trees);
        }
    }

    /// Returns the unchecked trees among `trees`. They may still hold records that other owners have garbage collected.
    pub fn unchecked(&self, mut trees: Vec<TreeId>) -> Vec<TreeId> {
        let state = self.state();
        trees.retain(|tree| !state.checked.contains(tree));
        trees
    }

    /// Checks whether this node is currently renewing the epoch.
    pub(super) fn is_renewing(&self) -> bool {
        self.state().renewing > 0
    }

    /// Starts a new epoch for a store that has not lost any data. The hash trees stay valid.
    pub(super) async fn renew(
        &self,
        engine: &Engine,
        trees: &Trees,
        from: Epoch,
        reason: &str,
        is_intact: bool,
    ) -> Result<Epoch, StoreError> {
        self.state().renewing += 1;
        let renewing = RenewalGuard(self);
        let epoch = engine.renew_epoch_as(from, reason, is_intact).await?;
        trees.with(|forest| forest.advance_epoch(from, epoch));

        let mut state = self.state();
        if state.epoch == from {
            state.epoch = epoch;
            if state.phase.serves_reads() {
                self.serving.store(epoch.0, Ordering::Release);
            }
        }
        drop(state);
        drop(renewing);
        Ok(epoch)
    }

    /// Enters a phase with the given epoch and checkpoint.
    pub fn enter(&self, phase: RecoveryPhase, epoch: Epoch, checkpoint: Checkpoint) {
        self.enter_locked(self.state(), phase, epoch, checkpoint);
    }

    fn enter_locked(
        &self,
        mut state: MutexGuard<'_, GateState>,
        phase: RecoveryPhase,
        epoch: Epoch,
        checkpoint: Checkpoint,
    ) {
        let requested = state.requested.take_if(|_| phase == RecoveryPhase::Serving);
        let phase = requested.map_or(phase, RecoveryPhase::CatchingUp);
        let serving = if phase.serves_reads() { epoch.0 } else { 0 };
        if phase != state.phase || checkpoint.start_id != state.checkpoint.start_id || requested.is_some() {
            state.clear_progress();
        }

        if state.phase.serves_reads() {
            state.closed_at = Instant::now();
        }
        state.phase = phase;
        state.epoch = epoch;
        state.checkpoint = checkpoint;
        self.serving.store(serving, Ordering::Release);
        drop(state);
        self.changed.notify_waiters();
    }

    /// Advances the checkpoint. The call is ignored if the new checkpoint's `start_id` differs from the current one.
    pub fn advance(&self, checkpoint: Checkpoint, batches_at_checkpoint: u64) {
        let mut state = self.state();
        if state.checkpoint.start_id == checkpoint.start_id {
            state.checkpoint = checkpoint;
            state.batches_at_checkpoint = batches_at_checkpoint;
        }
    }

    /// Stops serving reads immediately.
    pub fn stop_serving(&self, reason: &'static str) {
        let mut state = self.state();
        state.clear_progress();
        let (epoch, checkpoint) = (state.epoch, state.checkpoint);
        self.enter_locked(state, RecoveryPhase::CatchingUp(reason), epoch, checkpoint);
    }

    /// Waits until the startup check has a result or is held up, or until the deadline passes.
    pub async fn wait_for_check(&self, deadline: Instant) {
        let deadline = deadline.min(self.state().closed_at + OPENING_TIME);
        // A timeout needs no handling here, because the callers check the phase afterwards.
        drop(timeout_at(deadline, self.wait_until(|gate| gate.phase() != RecoveryPhase::Checking)).await);
    }

    /// Waits until `condition` is true.
    pub async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // Register before checking the condition, so that no notification is missed.
            changed.as_mut().enable();
            if condition(self) {
                return;
            }
            changed.await;
        }
    }

    /// Returns the error for a read that the gate rejects.
    pub(super) fn read_rejection(&self) -> ServeError {
        let reason = match self.phase() {
            RecoveryPhase::CatchingUp(reason) => reason,
            RecoveryPhase::AwaitingMembers => {
                "the store is empty, and not every member has confirmed that this is the node's first start"
            }
            RecoveryPhase::Checking | RecoveryPhase::StartNotRecorded => {
                "the store has not yet been verified to be up to date"
            }
            RecoveryPhase::Serving => "the storage epoch changed during the read; please retry",
        };
        let text = format!("this node cannot serve reads now: {reason}");
        if self.is_long_closed() { ServeError::recovery_delayed(&text) } else { ServeError::Unavailable(text.into()) }
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::Copies;

    use super::*;

    #[test]
    fn trees_are_offered_only_in_the_checked_epoch() {
        let tree = |partition| TreeId { partition: PartitionId(partition), copies: Copies::settled(3) };
        let checkpoint = |start_id| Checkpoint { starts: 1, start_id, sequence: 0 };
        let gate = ReadGate::new(Epoch(1));
        assert!(!gate.may_offer(tree(1), Epoch(1)), "the startup check has not run");
        gate.enter(RecoveryPhase::Serving, Epoch(1), checkpoint(1));
        assert!(gate.may_offer(tree(1), Epoch(1)));
        assert!(!gate.may_offer(tree(1), Epoch(2)), "the store was rolled back");

        gate.enter(RecoveryPhase::CatchingUp("rolled back"), Epoch(2), checkpoint(2));
        gate.mark_checked(1, [tree(1)]);
        assert!(!gate.may_offer(tree(1), Epoch(2)), "a check from before the rollback is invalid");
        gate.mark_checked(2, [tree(1)]);
        assert_eq!([1, 2].map(|partition| gate.may_offer(tree(partition), Epoch(2))), [true, false]);
        gate.enter(RecoveryPhase::CatchingUp("rolled back"), Epoch(3), checkpoint(3));
        assert!(!gate.may_offer(tree(1), Epoch(3)), "the store was rolled back again");
    }

    #[test]
    fn completed_trees_are_dropped_at_the_next_loss() {
        let tree = TreeId { partition: PartitionId(1), copies: Copies::settled(3) };
        let gate = ReadGate::new(Epoch(1));
        gate.enter(RecoveryPhase::CatchingUp("lost"), Epoch(1), Checkpoint::default());
        let generation = gate.generation();
        gate.mark_checked(0, [tree]);
        gate.mark_complete(generation, &[tree]);
        assert_eq!(gate.complete_trees(), [tree]);

        gate.stop_serving("lost");
        gate.mark_complete(generation, &[tree]);
        assert_eq!(gate.complete_trees(), []);
    }

    #[test]
    fn request_during_the_startup_check_takes_effect_after_it() {
        let gate = ReadGate::new(Epoch(1));
        gate.request_catch_up("missed");
        assert_eq!(gate.phase(), RecoveryPhase::Checking);
        gate.enter(RecoveryPhase::Serving, Epoch(1), Checkpoint::default());
        assert!(gate.catching_up() == Some("missed") && !gate.serves_reads(Epoch(1)));
        gate.enter(RecoveryPhase::Serving, Epoch(1), Checkpoint::default());
        assert!(gate.serves_reads(Epoch(1)));
    }
}
