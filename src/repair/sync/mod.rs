//! Anti-entropy: each tree of this node is compared with each other owner's, over and over, and what differs is brought
//! together.
//!
//! Always on and paced: what was compared least recently comes first, one exchange at a time, and after each a pause in
//! proportion to what it took. A peer that is back, a partition that was read anew: these only change the order. What
//! nodes stand in for is not compared; that is the hints' to deliver.

pub(crate) mod answer;
mod busy;
pub(crate) mod check;
mod exchange;
pub(crate) mod records;
mod report;
pub(crate) mod rounds;
mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rand::rngs::StdRng;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::limits;
use crate::merkle::Leaves;
use crate::repair::Repairer;
use crate::repair::sync::busy::Busy;
use crate::repair::sync::exchange::{Exchange, Moved, Purpose, SyncError};
use crate::repair::sync::report::Asked;
use crate::repair::sync::schedule::Schedule;
use crate::replica::places::Owners;
use crate::types::{NodeId, PartitionId};
use crate::view::ClusterView;
use crate::wire::sync::{RootVerdict, TreeId, TreeRoot};

pub(crate) use report::{knows_all, repair, repair_state, repair_task, status};

/// What is added to the interval between comparisons, at random, so that they spread.
const SPREAD: Range<Duration> = Duration::ZERO..Duration::from_secs(8);

/// What anti-entropy keeps in mind.
#[derive(Debug)]
pub(crate) struct SyncState {
    schedule: Mutex<Schedule>,
    owned: Mutex<Arc<[PartitionId]>>,
    /// Partitions whose trees are kept: those that are owned, or all where owners have changed, since this node may
    /// have to fetch or to hand over any.
    known: Mutex<Arc<[PartitionId]>>,
    busy: Busy,
    /// Room for pages that are put together for peers.
    answers: Semaphore,
    traffic: Mutex<BTreeMap<NodeId, Traffic>>,
    /// The last repair that an administrator asked for.
    repair: Mutex<Option<Asked>>,
    /// Trees that could not be made equal with a peer, since records were not taken over.
    refused: Mutex<BTreeSet<(NodeId, TreeId)>>,
    rng: Mutex<StdRng>,
}

/// What went to and fro in exchanges that this node began.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Traffic {
    pub(crate) records_in: u64,
    pub(crate) records_out: u64,
    pub(crate) bytes_in: u64,
    pub(crate) bytes_out: u64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SyncState {
    /// Nothing to compare yet.
    pub(crate) fn new(rng: StdRng) -> Self {
        Self {
            schedule: Mutex::default(),
            owned: Mutex::new(Arc::from([])),
            known: Mutex::new(Arc::from([])),
            busy: Busy::default(),
            answers: Semaphore::new(limits::SYNC_ANSWERS_MAX),
            traffic: Mutex::default(),
            repair: Mutex::default(),
            refused: Mutex::default(),
            rng: Mutex::new(rng),
        }
    }

    fn schedule(&self) -> MutexGuard<'_, Schedule> {
        lock(&self.schedule)
    }

    fn owned(&self) -> Arc<[PartitionId]> {
        lock(&self.owned).clone()
    }

    fn known(&self) -> Arc<[PartitionId]> {
        lock(&self.known).clone()
    }

    fn count(&self, peer: NodeId, add: impl FnOnce(&mut Traffic)) {
        add(lock(&self.traffic).entry(peer).or_default());
    }

    fn random<T>(&self, draw: impl FnOnce(&mut StdRng) -> T) -> T {
        draw(&mut lock(&self.rng))
    }

    /// Forgets where records were not taken over, of a partition or of all.
    fn forget_refused(&self, partition: Option<PartitionId>) {
        let keep = |tree: &TreeId| partition.is_some_and(|partition| partition != tree.partition);
        lock(&self.refused).retain(|(_, tree)| keep(tree));
    }

    /// With how many of its other owners a tree cannot be made equal.
    fn refused(&self, tree: TreeId) -> u32 {
        let count = lock(&self.refused).iter().filter(|(_, of)| *of == tree).count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// Whether a tree was found equal with all its other owners since then.
    pub(crate) fn agreed_since(&self, tree: TreeId, since: Instant) -> bool {
        let trees = self.schedule().by_tree(Some(tree.partition), since);
        trees.get(&tree).is_some_and(|progress| progress.done == progress.pairs)
    }

    /// See [`Schedule::has_taken_all_since`].
    pub(crate) fn has_taken_all_since(&self, since: Instant) -> bool {
        self.schedule().has_taken_all_since(since)
    }

    /// Notes whether records were not taken over when a tree was brought together with a peer. Returns whether that is
    /// worth a warning: it may go on for ever, once for each try.
    fn note_refused(&self, peer: NodeId, tree: TreeId, refused: bool) -> bool {
        let mut noted = lock(&self.refused);
        if refused {
            return noted.insert((peer, tree));
        }
        noted.remove(&(peer, tree));
        false
    }

    /// Compares what this node owns in this view, with those who own it, too.
    fn follow(&self, own: NodeId, view: &ClusterView) {
        let mut pairs = BTreeSet::new();
        let mut owned = BTreeSet::new();
        for (copies, ring) in view.all_copies().filter_map(|copies| Some((copies, view.ring(copies)?))) {
            for partition in ring.owned(own) {
                owned.insert(partition);
                let others = ring.preference_list(partition).iter().filter(|peer| **peer != own);
                pairs.extend(others.map(|peer| (*peer, TreeId { partition, copies })));
            }
        }

        let owned: Arc<[PartitionId]> = owned.into_iter().collect();
        let all = || view.partitions().iter().collect();
        *lock(&self.known) = if view.version() == 0 { owned.clone() } else { all() };
        *lock(&self.owned) = owned;

        self.schedule().follow(&pairs, Instant::now());
        lock(&self.refused).retain(|pair| pairs.contains(pair));
        lock(&self.traffic).retain(|peer, _| view.members().contains_key(peer));
    }
}

/// What looking for differences in a tree came to.
pub(crate) enum Descended {
    /// There are none.
    Equal,
    /// These leaves differ.
    Differ(Leaves),
    /// One of the sides cannot say now.
    Unknown(String),
    /// This node does not own the tree.
    NotComparable,
}

/// Looks for the leaves in which a peer's tree differs from this node's.
pub(crate) async fn descend(repairer: &Arc<Repairer>, peer: NodeId, tree: TreeId) -> Descended {
    if !Owners::of(&repairer.view(), tree).read.contains(&repairer.id) {
        return Descended::NotComparable;
    }
    match (Exchange { repairer, peer, purpose: Purpose::Repair }).descend(tree).await {
        Ok(None) => Descended::Equal,
        Ok(Some(leaves)) => Descended::Differ(leaves),
        Err(error) => Descended::Unknown(error.to_string()),
    }
}

/// Fetches what a peer has of a tree and this node lacks, and sends what it has that the peer lacks.
pub(crate) async fn fetch(repairer: &Arc<Repairer>, peer: NodeId, tree: TreeId) -> Result<Moved, SyncError> {
    (Exchange { repairer, peer, purpose: Purpose::Copy }).once(tree).await
}

/// Brings a tree of this node together with a peer's, since this node lost what it held. True once all that the peer
/// had is here; records that cannot be taken over are left to later comparisons.
pub(crate) async fn fill(repairer: &Arc<Repairer>, peer: NodeId, tree: TreeId) -> bool {
    match (Exchange { repairer, peer, purpose: Purpose::Repair }).once(tree).await {
        Ok(_) | Err(SyncError::Records(..)) => true,
        Err(error) => {
            tracing::debug!(%peer, partition = %tree.partition, %error, "a lost copy is not filled yet");
            false
        }
    }
}

/// Those of some trees that are the same at a peer as here. One message tells it of hundreds.
pub(crate) async fn equal(repairer: &Arc<Repairer>, peer: NodeId, trees: &[TreeId]) -> Vec<TreeId> {
    let exchange = Exchange { repairer, peer, purpose: Purpose::Repair };
    let known =
        trees.iter().filter_map(|tree| Some(TreeRoot { tree: *tree, root: repairer.replica.current_root(*tree)? }));
    let known: Vec<TreeRoot> = known.collect();

    let mut equal = Vec::new();
    for some in known.chunks(limits::SYNC_ROOTS_MAX) {
        let Ok(verdicts) = exchange.roots(some.to_vec()).await else { break };
        let same = some.iter().zip(verdicts).filter(|(_, verdict)| *verdict == RootVerdict::Equal);
        equal.extend(same.map(|(root, _)| root.tree));
    }
    equal
}

/// Sends what this node has of a tree and a peer lacks: after this, the peer has it all.
pub(crate) async fn hand_over(repairer: &Arc<Repairer>, peer: NodeId, tree: TreeId) -> Result<Moved, SyncError> {
    (Exchange { repairer, peer, purpose: Purpose::HandOver }).once(tree).await
}

#[cfg(test)]
mod tests {
    use super::*;

    use rand::SeedableRng;

    use crate::types::Copies;

    #[test]
    fn records_that_are_refused_again_and_again_are_worth_one_warning_until_the_trees_are_equal() {
        let sync = SyncState::new(StdRng::seed_from_u64(1));
        let tree = |partition: u32| TreeId { partition: PartitionId(partition), copies: Copies::settled(3) };
        let note = |peer, at, refused| sync.note_refused(NodeId(peer), tree(at), refused);
        assert_eq!([note(1, 1, true), note(1, 1, true), note(1, 2, true), note(2, 1, true)], [true, false, true, true]);
        assert!(!note(1, 1, false));
        assert_eq!([note(1, 1, true), note(1, 2, true)], [true, false]);
    }
}
