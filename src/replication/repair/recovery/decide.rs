//! What the others last saw of this node, asked at its start and told from then on; and what it keeps of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rand::Rng;
use tokio::time::{Instant, timeout};

use crate::common::env::{pause, wait_idle};
use crate::common::limits;
use crate::membership::members::peers::{CallOptions, Peers};
use crate::model::hash::ClusterHash;
use crate::model::types::NodeId;
use crate::net::Identity;
use crate::replication::base::Base;
use crate::replication::repair::Repairer;
use crate::replication::repair::recovery::{TICK, last_seen_writes};
use crate::replication::replica::read_gate::{Known, Phase};
use crate::replication::replica::storage_error;
use crate::replication::replica::system::Own;
use crate::storage::StoreError;
use crate::wire::recovery::{Checkpoint, LastSeen, SeenWrite};
use crate::wire::rpc::{Reply, Request, ServeError};

/// How long the others are asked at the start, when not all of them can be reached.
const ASKING: Duration = Duration::from_secs(3);
/// When it is enough that half of them have answered.
const HALF: Duration = Duration::from_millis(500);
/// Pause between two rounds of asking.
const PAUSE: Duration = Duration::from_millis(10);
/// Longest wait for an answer.
const PATIENCE: Duration = Duration::from_secs(1);
/// How often a checkpoint is written while there are writes.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(60);

/// Why a storage is not trusted that holds less than was seen in it.
const PUT_BACK: &str = "its storage was put back to an older copy";
/// The sequence of a node that was no member when something was dropped: whatever it comes back with is behind.
const MISSED: u64 = u64::MAX;

/// Asks at the start; from then on tells everybody, and notices when the storage has lost something.
pub(crate) async fn run(repairer: Arc<Repairer>) {
    let repairer = &*repairer;
    decide(repairer).await;

    // From then on the others are to know at once what this storage may hold.
    let is_known = async {
        tokio::select! {
            biased;
            () = repairer.gossip.yielded.cancelled() => {}
            () = repairer.gossip.name_checked.cancelled() => {}
        }
    };
    wait_idle(is_known).await;

    let mut told: BTreeMap<NodeId, Checkpoint> = BTreeMap::new();
    let mut checkpoint_at = Instant::now() + CHECKPOINT_EVERY;
    loop {
        notice_loss(repairer).await;
        if Instant::now() >= checkpoint_at {
            checkpoint_at = Instant::now() + CHECKPOINT_EVERY;
            if let Err(error) = advance(repairer).await {
                tracing::debug!(%error, "cannot write a checkpoint now");
            }
        }

        told.retain(|peer, _| repairer.peer(*peer).is_connected());
        tell(repairer, &mut told).await;
        repairer.env.idle_tick(limits::POLL_INTERVAL).await;
    }
}

/// What one member last saw of this node, before it is told `now`.
async fn ask_last_seen(peers: &Peers, peer: NodeId, now: Option<Checkpoint>) -> Option<LastSeen> {
    match peers.request(peer, Request::Checkpoint(now), CallOptions::internal(PATIENCE)).await {
        Ok(Reply::Checkpoint(seen)) => Some(seen),
        Ok(_) => None,
        Err(error) => {
            tracing::debug!(%peer, why = error.reason, "a member does not say what it saw of this node's storage");
            None
        }
    }
}

/// What others saw of this storage.
#[derive(Default)]
struct Seen {
    checkpoints: Vec<Checkpoint>,
    held: Vec<SeenWrite>,
    /// Whether somebody remembers no write. It may have seen some before it was restarted.
    has_blank: bool,
}

impl Seen {
    fn of(sights: impl Iterator<Item = LastSeen>) -> Self {
        let mut seen = Self::default();
        for sight in sights {
            seen.checkpoints.extend(sight.checkpoint);
            seen.has_blank |= sight.held.is_empty();
            seen.held.extend(sight.held);
        }
        seen
    }
}

/// What those who can be reached last saw of this node, and whether these were all.
async fn ask_all(repairer: &Repairer) -> (Seen, bool) {
    let began = Instant::now();
    let mut answers: BTreeMap<NodeId, LastSeen> = BTreeMap::new();
    loop {
        let others: Vec<NodeId> = repairer.view().others().collect();
        let left = others.iter().filter(|peer| !answers.contains_key(peer) && repairer.peer(**peer).is_connected());
        let asked =
            join_all(left.map(|peer| async { (*peer, ask_last_seen(&repairer.peers, *peer, None).await) })).await;
        answers.extend(asked.into_iter().filter_map(|(peer, answer)| Some((peer, answer?))));

        let half = !answers.is_empty() && 2 * answers.len() >= others.len() && began.elapsed() >= HALF;
        if answers.len() >= others.len() || half || began.elapsed() >= ASKING {
            let is_complete = answers.len() >= others.len();
            repairer.recovery.heard().extend(answers.keys());
            return (Seen::of(answers.into_values()), is_complete);
        }
        pause(PAUSE).await;
    }
}

/// Why a storage cannot be trusted to hold what this node has seen of it; `None` when it can.
/// `lacks` says that a record is missing that was seen in it.
fn judge(stored: Option<&Own>, epoch_kept: bool, known: &[Checkpoint], lacks: bool) -> Option<&'static str> {
    match stored {
        // Of a node that nobody has seen, this is the first start. It may have taken writes before it told anybody of
        // itself.
        None => (lacks || !known.is_empty()).then_some("its storage was lost"),
        Some(stored) if lacks || known.iter().any(|known| known.is_ahead_of(&stored.checkpoint)) => Some(PUT_BACK),
        Some(_) if !epoch_kept => Some("its storage may have lost writes"),
        Some(stored) => (!stored.served).then_some("it had not caught up when it was stopped"),
    }
}

async fn decide(repairer: &Repairer) {
    let (seen, is_complete) = ask_all(repairer).await;
    loop {
        match try_decide(repairer, &seen, is_complete).await {
            Ok(()) => return,
            Err(error) => {
                tracing::debug!(%error, "the storage cannot be asked how far it has come");
                pause(TICK).await;
            }
        }
    }
}

async fn try_decide(base: &Base, seen: &Seen, is_complete: bool) -> Result<(), StoreError> {
    let mut epoch = base.replica.epoch();
    let stored = base.replica.own_checkpoint().await?;
    let lacks = last_seen_writes::lacks(base, &seen.held).await?;
    let reason = judge(stored.as_ref(), stored.is_some_and(|stored| stored.epoch == epoch), &seen.checkpoints, lacks);

    // An older copy may have named versions since, and have acknowledged others. Who has seen a later version of the
    // same epoch counts them as seen, so that this node would remove them wherever they are. Whoever does not answer
    // may be the one that knows, and so may whoever has forgotten what came after the last checkpoint.
    let in_doubt = reason.is_some() || !is_complete || (seen.has_blank && base.replica.was_left_open());
    if let Some(stored) = stored.filter(|stored| in_doubt && stored.epoch == epoch && stored.served) {
        // Tried first, since a renewal that fails for want of room would cost the reads, too.
        keep_own(base, stored, reason.is_none()).await?;
        let why = reason.unwrap_or("not everybody could say how far this storage had come");
        epoch = base.replica.renew(epoch, why).await?;
    }

    let starts = stored
        .map(|stored| stored.checkpoint)
        .iter()
        .chain(&seen.checkpoints)
        .map(|checkpoint| checkpoint.starts)
        .max();
    let own = Checkpoint {
        starts: starts.unwrap_or(0).saturating_add(1),
        start_id: base.env.rng("life").next_u64(),
        sequence: 0,
    };

    keep_own(base, Own { checkpoint: own, epoch, served: reason.is_none() }, reason.is_none()).await?;
    match reason {
        None => base.replica.gate().enter(Phase::Serving, epoch, own),
        Some(reason) => {
            tracing::warn!(reason, "this node takes writes and answers no reads until it has caught up");
            base.meters.catch_ups.increment();
            base.replica.gate().enter(Phase::CatchingUp(reason), epoch, own);
        }
    }
    Ok(())
}

/// Stores a checkpoint at the start. A storage that has no room for it answers reads meanwhile, if it is trusted.
async fn keep_own(base: &Base, own: Own, is_trusted: bool) -> Result<(), StoreError> {
    base.replica.keep_own_checkpoint(own).await.inspect_err(|error| {
        let has_no_room = matches!(error, StoreError::Full(_) | StoreError::ReadOnly(_));
        if is_trusted && has_no_room && !base.replica.gate().lacks_room() {
            tracing::warn!(%error, "this node answers reads, and takes writes once its storage does");
            base.replica.gate().enter(Phase::Unnoted, own.epoch, Checkpoint::default());
        }
    })
}

/// Notices a storage that began another epoch by itself.
async fn notice_loss(repairer: &Repairer) {
    let known = repairer.replica.gate().known();
    if !known.is_renewing && repairer.replica.epoch() != known.epoch {
        fall(repairer, "its storage lost writes while it ran", known.own.starts).await;
    }
}

/// Begins to catch up. Tried again, by whoever noticed, until it can be stored.
async fn fall(repairer: &Repairer, reason: &'static str, starts: u64) {
    repairer.replica.gate().stop_answering(reason);
    let _keeping = repairer.recovery.keeping.lock().await;
    let epoch = repairer.replica.epoch();
    let own =
        Checkpoint { starts: starts.saturating_add(1), start_id: repairer.env.rng("life").next_u64(), sequence: 0 };

    match repairer.replica.keep_own_checkpoint(Own { checkpoint: own, epoch, served: false }).await {
        Ok(()) => {
            tracing::warn!(reason, "this node takes writes and answers no reads until it has caught up");
            repairer.meters.catch_ups.increment();
            repairer.replica.gate().enter(Phase::CatchingUp(reason), epoch, own);
        }
        Err(error) => tracing::debug!(%error, "cannot save the catching-up state yet"),
    }
}

/// This node has caught up: stores that, and answers reads again. False when there is something new to catch up with.
pub(super) async fn caught_up(repairer: &Repairer, start_id: u64) -> Result<bool, StoreError> {
    let _keeping = repairer.recovery.keeping.lock().await;
    let Known { epoch, own, .. } = repairer.replica.gate().known();
    if own.start_id != start_id || repairer.replica.epoch() != epoch {
        return Ok(false);
    }

    repairer.replica.keep_own_checkpoint(Own { checkpoint: own, epoch, served: true }).await?;
    repairer.replica.gate().enter(Phase::Serving, epoch, own);
    Ok(true)
}

/// Tells everybody how far the storage has come who does not know it; they say what they knew before. A process that is
/// not the member, or not yet, tells nothing: the storage that the others have seen is another one's.
async fn tell(repairer: &Repairer, told: &mut BTreeMap<NodeId, Checkpoint>) {
    if !repairer.gossip.owns_name() {
        return;
    }

    let own = repairer.replica.gate().own();
    let view = repairer.view();
    let left = view.others().filter(|peer| told.get(peer) != Some(&own) && repairer.peer(*peer).is_connected());
    let answers =
        join_all(left.map(|peer| async move { (peer, ask_last_seen(&repairer.peers, peer, Some(own)).await) })).await;

    for (peer, seen) in answers {
        let Some(seen) = seen else { continue };
        let was_heard = !repairer.recovery.heard().insert(peer);
        if let Some(known) = seen.checkpoint.filter(|known| known.is_ahead_of(&own)) {
            if was_heard && known.sequence != MISSED {
                return outdo(repairer, &own, &known).await;
            }

            // It was not there at the start, and knows better than those who were.
            let from = repairer.replica.epoch();
            repairer.replica.gate().stop_answering(PUT_BACK);
            match repairer.replica.renew(from, PUT_BACK).await {
                Ok(_) => fall(repairer, PUT_BACK, known.starts.max(own.starts)).await,
                Err(error) => tracing::debug!(%error, "the epoch cannot be renewed yet"),
            }
            return;
        }
        told.insert(peer, own);
    }
}

/// Goes beyond what a member was told since it last said what it saw of this node: that was another process under this
/// node's name, and this storage has not changed.
async fn outdo(repairer: &Repairer, own: &Checkpoint, known: &Checkpoint) {
    let _keeping = repairer.recovery.keeping.lock().await;
    let Known { epoch, serves: served, batches_at_checkpoint, .. } = repairer.replica.gate().known();
    let checkpoint = Checkpoint { starts: known.starts.max(own.starts).saturating_add(1), ..*own };
    match repairer.replica.keep_own_checkpoint(Own { checkpoint, epoch, served }).await {
        Ok(()) => repairer.replica.gate().advance(checkpoint, batches_at_checkpoint),
        Err(error) => tracing::debug!(%error, "cannot save yet that another process had this node's name"),
    }
}

/// Writes a checkpoint, if anything was written since the last; on disk when this returns.
pub(crate) async fn advance(repairer: &Repairer) -> Result<Checkpoint, StoreError> {
    let _keeping = repairer.recovery.keeping.lock().await;
    let Known { mut own, epoch, serves: served, batches_at_checkpoint, .. } = repairer.replica.gate().known();
    let batches = repairer.meters.store_batches.get();
    if batches == batches_at_checkpoint && own.sequence > 0 {
        return Ok(own);
    }

    own.sequence += 1;
    repairer.replica.keep_own_checkpoint(Own { checkpoint: own, epoch, served }).await?;
    repairer.replica.gate().advance(own, batches);
    Ok(own)
}

/// Tells the others at the end how far the storage has come.
pub(crate) async fn last_word(repairer: &Repairer, patience: Duration) {
    let told = async {
        if advance(repairer).await.is_ok() {
            let mut told = BTreeMap::new();
            tell(repairer, &mut told).await;
            // What they were told by another process has been outdone by now.
            tell(repairer, &mut told).await;
        }
    };

    if !repairer.replica.gate().is_asking() && timeout(patience, told).await.is_err() {
        tracing::debug!("no time to tell the others how far the storage has come");
    }
}

/// Says what this node last saw of another one's storage, and keeps what it is told.
pub(crate) async fn answer(
    repairer: &Repairer,
    from: &Identity,
    now: Option<Checkpoint>,
) -> Result<LastSeen, ServeError> {
    let Identity::Node(name) = from else {
        return Err(ServeError::Forbidden("only nodes have storages that are seen".to_owned()));
    };
    let peer = ClusterHash::node_id(name);

    let answered = async {
        let _keeping = repairer.recovery.keeping.lock().await;
        let epoch = repairer.replica.epoch();
        let known = repairer.replica.checkpoint_of(peer).await?;
        if let Some(now) =
            now.filter(|now| known.is_none_or(|known| now.is_ahead_of(&known) && !known.is_ahead_of(now)))
        {
            repairer.replica.keep_checkpoints(epoch, &[(peer, now)]).await?;
        }
        Ok(LastSeen { checkpoint: known, held: last_seen_writes::held_by(repairer, peer).await? })
    };
    answered.await.map_err(|error: StoreError| storage_error(&error))
}

/// Keeps how far the members' storages had come when something was dropped, before it is dropped here. A node that was
/// seen but is no member has missed it: that is kept, too.
pub(crate) async fn keep(repairer: &Repairer, checkpoints: &[(NodeId, Checkpoint)]) -> Result<(), StoreError> {
    let _keeping = repairer.recovery.keeping.lock().await;
    let epoch = repairer.replica.epoch();
    let members: BTreeSet<NodeId> = repairer.view().members().keys().copied().collect();
    let known = repairer.replica.checkpoints().await?;

    let beyond = |node: &NodeId, now: &Checkpoint| known.get(node).is_none_or(|known| now.is_ahead_of(known));
    let told = checkpoints.iter().filter(|(node, _)| *node != repairer.id && members.contains(node));
    let mut changed: Vec<(NodeId, Checkpoint)> = told.filter(|(node, now)| beyond(node, now)).copied().collect();

    let gone = known.iter().filter(|(node, checkpoint)| !members.contains(node) && checkpoint.sequence != MISSED);
    changed.extend(gone.map(|(node, checkpoint)| (*node, Checkpoint { sequence: MISSED, ..*checkpoint })));
    repairer.replica.keep_checkpoints(epoch, &changed).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::Epoch;

    #[test]
    fn only_a_storage_that_surely_holds_what_was_seen_of_it_is_trusted() {
        let at = |starts, start_id, sequence| Checkpoint { starts, start_id, sequence };
        let own = |served| Own { checkpoint: at(3, 7, 5), epoch: Epoch(1), served };
        let trusted = [
            judge(None, false, &[], false),
            judge(Some(&own(true)), true, &[], false),
            judge(Some(&own(true)), true, &[at(3, 7, 4), at(2, 1, 9)], false),
        ];
        assert_eq!(trusted, [None; 3]);
        let doubted = [
            judge(None, false, &[at(1, 1, 0)], false),
            judge(None, false, &[], true),
            judge(Some(&own(true)), true, &[at(3, 7, 5)], true),
            judge(Some(&own(true)), true, &[at(2, 1, 9), at(4, 1, 0)], false),
            judge(Some(&own(true)), true, &[at(3, 7, 6)], false),
            judge(Some(&own(true)), true, &[at(3, 8, 0)], false),
            judge(Some(&own(true)), true, &[at(1, 7, 0), Checkpoint { sequence: MISSED, ..at(3, 7, 0) }], false),
            judge(Some(&own(true)), false, &[], false),
            judge(Some(&own(false)), true, &[], false),
        ];
        assert!(doubted.iter().all(Option::is_some), "{doubted:?}");
    }
}
