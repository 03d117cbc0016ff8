//! Recovery from forgotten consensus promises (see `docs/design/consensus.md`).
//!
//! A node that has restarted does not know which ballots it has promised, so it cannot confirm an older proposal for
//! which it has not voted. To recover, the node makes the other owners reject those ballots (fencing) and then synchronizes its
//! partitions with them. Afterwards, every proposal that relied on a forgotten promise is either stored locally or can
//! no longer be accepted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use crate::common::coverage::{self, Branch};
use crate::common::env::{pause, track};
use crate::membership::members::peer::Access;
use crate::membership::members::peers::CallOptions;
use crate::model::types::NodeId;
use crate::model::version::Ballot;
use crate::replication::base::NodeHandles;
use crate::replication::limits;
use crate::replication::repair::Repairer;
use crate::replication::repair::recovery::RETRY_INTERVAL;
use crate::replication::repair::recovery::pairs::pairs;
use crate::replication::repair::sync::{Purpose, sync_pairs};
use crate::replication::replica::acceptor::{CEILING_MARGIN, PendingRecovery};
use crate::wire::consensus::Fenced;

/// If no proposal has followed a promise within this time, the promise counts as abandoned by its proposer.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// Runs the loop that recovers whenever promises may have been forgotten or abandoned.
pub(crate) async fn run(repairer: Arc<Repairer>) {
    let acceptor = repairer.replica.acceptor();
    let mut abandoned = Ballot::NONE;
    let mut sample = (Instant::now(), Ballot::NONE);
    loop {
        repairer.env.idle_tick(limits::POLL_INTERVAL).await;
        if sample.0.elapsed() >= ABANDONED_AFTER {
            abandoned = std::mem::replace(&mut sample, (Instant::now(), acceptor.highest())).1;
        }

        let Some(pending_recovery) = acceptor.pending_recovery(abandoned) else { continue };
        let recovered = recover(&repairer, &pending_recovery).await;
        track("recover forgotten consensus promises", "", &recovered);
        if recovered.is_ok() {
            coverage::reached(Branch::PromisesRecovered);
            acceptor.complete_recovery(&pending_recovery);
        }
    }
}

async fn recover(repairer: &Arc<Repairer>, pending_recovery: &PendingRecovery) -> Result<(), String> {
    let (version, epoch) = (repairer.view().version(), repairer.replica.epoch());
    let mut pending = pairs(repairer);
    let owners: BTreeSet<NodeId> = pending.iter().map(|(_, owner)| *owner).collect();
    let check = || {
        let view = repairer.view();
        if view.version() != version || view.layout().next.is_some() {
            return Err("ownership is changing".to_owned());
        }
        if !repairer.replica.is_caught_up() || repairer.replica.epoch() != epoch {
            return Err("this node is catching up".to_owned());
        }
        let unavailable = owners.iter().find(|owner| !repairer.peer(**owner).accepts(Access::Read));
        unavailable.map_or(Ok(()), |owner| Err(format!("{} is down or catching up", view.name_of(*owner))))
    };

    check()?;
    repairer.replica.fence(pending_recovery.ballot).await.map_err(|error| error.to_string())?;
    fence(repairer, &owners, pending_recovery.ballot).await?;

    loop {
        // A pair that cannot be compared yet, for example because a tree is being built, waits for the next pass.
        let synced = sync_pairs(repairer, Purpose::Refill, pending.clone(), |_, differs| differs).await;
        pending.retain(|pair| !synced.contains(pair));

        check()?;
        if pending.is_empty() {
            return Ok(());
        }
        pause(RETRY_INTERVAL).await;
    }
}

/// Makes the other owners reject every ballot that this node may have voted on before it lost data. After that, a
/// consensus round that is still running cannot succeed on the basis of a vote that this node has forgotten.
/// `is_precaution` is set if the store has synced all of its votes.
pub(super) async fn fence_lost_votes(
    base: &NodeHandles,
    owners: &BTreeSet<NodeId>,
    is_precaution: bool,
) -> Result<(), String> {
    let highest = fence(base, owners, Ballot::NONE).await?;
    // Add a margin for this node's own most recent ballots, which the other owners may not have seen yet.
    let highest = highest.max(base.replica.acceptor().highest()).plus(CEILING_MARGIN);
    fence(base, owners, highest).await?;
    let stored = match is_precaution {
        true => base.replica.forget_promises(highest).await,
        false => {
            base.replica.forget_requests();
            base.replica.inherit(Fenced { highest, open: None }).await
        }
    };
    stored.map_err(|error| error.to_string())
}

/// Makes `nodes` reject all ballots up to `ballot`, and returns the highest ballot that any of them knows.
async fn fence(base: &NodeHandles, nodes: &BTreeSet<NodeId>, ballot: Ballot) -> Result<Ballot, String> {
    let options = CallOptions::internal(limits::FENCE_TIMEOUT);
    let replies = join_all(nodes.iter().map(|node| base.peers.fence(*node, ballot, options))).await;
    replies
        .into_iter()
        .try_fold(Ballot::NONE, |highest, reply| Ok(highest.max(reply.map_err(|error| error.reason.text)?.highest)))
}
