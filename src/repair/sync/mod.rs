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
mod state;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::limits;
use crate::merkle::Leaves;
use crate::repair::Repairer;
use crate::repair::sync::exchange::{Exchange, Moved, Purpose, SyncError};
use crate::replica::places::Owners;
use crate::types::NodeId;
use crate::wire::sync::{RootVerdict, TreeId, TreeRoot};

pub(crate) use report::{knows_all, repair, repair_state, repair_task, status};
pub(crate) use state::SyncState;

/// What is added to the interval between comparisons, at random, so that they spread.
const SPREAD: Range<Duration> = Duration::ZERO..Duration::from_secs(8);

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
