//! Decides at startup whether the store can be trusted, by comparing it with the checkpoint and the writes that the
//! other members remember for this node. Afterwards, this node sends its checkpoints to the other members and stores
//! their checkpoints.
//!
//! At startup, a node asks its peers for their evidence for up to three seconds, and then decides:
//!
//! | Result | Epoch | Reads |
//! |---|---|---|
//! | The store is at or beyond everything that the peers have seen. | Kept | Served |
//! | The store is behind, is empty although peers know it, or has itself detected a loss. | New | After catching up |
//! | Some peer has not responded. | New | Served. The node catches up if that peer later reports more than the store had at startup. |
//! | The node has crashed, so its peers may hold versions that it has sent but never synced. | New | Served |
//!
//! Whatever the result, a node votes on a key only after a majority of the key's owners, counting itself, has
//! responded. A rolled-back node that starts before its peers therefore hears from them first.
//!
//! Two rollbacks can go undetected, and the node then serves stale values until anti-entropy repairs them:
//!
//! - A snapshot of a crashed node is newer than the last checkpoint, and every peer that has seen later writes has
//!   restarted.
//! - A snapshot includes the position file, and every member that knows a later state is down. That looks like an
//!   ordinary restart. A Redis standby counts as such a snapshot if it first connects less than ten seconds before the
//!   node crashes, and is both promoted and restarted before the node returns.
//!
//! A node with an empty store that is not yet in the layout needs responses from only half of the members, so it can
//! join while another is down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::{pause, track};
use dynamomini_handles::NodeHandles;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{Epoch, NodeId};
use dynamomini_placement::redis_mapping::RedisMapping;
use dynamomini_replica::read_gate::{GateSnapshot, ReadScope, RecoveryPhase};
use dynamomini_replica::storage_error;
use dynamomini_replica::system::OwnCheckpoint;
use dynamomini_storage::{EpochLineage, LossCause, StoreError};
use dynamomini_transport::Identity;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::recovery::{Checkpoint, LastSeen, SeenWrite};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use rand::Rng;
use tokio::time::{Instant, timeout};

use crate::recovery::exchange::{MISSED_PURGE, exchange_checkpoint};
use crate::recovery::pairs::{co_owners, owned_trees};
use crate::recovery::{Founding, MACHINE_CRASHED, RETRY_INTERVAL, awaited, last_seen_writes, witnesses};
use crate::{Repairer, limits};

/// The longest time for which requests wait while the other members report what they have seen in this node's store
/// (the startup query).
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The time after which responses from half of the other members are enough.
const MAJORITY_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay between two attempts of the startup query.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// The delay between two later attempts, while the node cannot vote without further responses.
const SLOW_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The time for which [`Founding::Delayed`] waits for an existing cluster.
const FOUNDING_DELAY: Duration = Duration::from_secs(5);
/// The interval between checkpoints while there are writes.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

/// The reason for catching up when the store holds less than other members have seen in it.
const ROLLED_BACK: &str = "the store was rolled back to an older copy, or the node has been absent for long";
/// The reason for catching up after the storage engine has detected missing records.
const LOST_RECORDS: &str = "the store has lost records; if no other replica has them, run `dynamomini accept-loss`";
/// The reason for catching up when the store has lost nothing since it last began to catch up.
const INTERRUPTED: &str = "the node had not caught up when it stopped";

/// Runs the startup query, and then the loop that writes and sends checkpoints and detects lost writes.
pub(crate) async fn run(repairer: Arc<Repairer>) {
    let repairer = &*repairer;
    let mut started_from = assess_store(repairer).await;

    // The first checkpoint is sent as soon as gossip knows whether another process uses this node's name.
    let name_check = async {
        tokio::select! {
            biased;
            () = repairer.gossip.lost_name_conflict.cancelled() => {}
            () = repairer.gossip.name_checked.cancelled() => {}
        }
    };
    let mut name_check = std::pin::pin!(name_check.fuse());

    let mut sent: BTreeMap<NodeId, Checkpoint> = BTreeMap::new();
    let mut checkpoint_at = Instant::now() + CHECKPOINT_INTERVAL;
    loop {
        detect_loss(repairer).await;
        track("compare the store with a member's report", "", &check_late_reports(repairer, &mut started_from).await);
        if Instant::now() >= checkpoint_at {
            checkpoint_at = Instant::now() + CHECKPOINT_INTERVAL;
            track("write a checkpoint", "", &write_checkpoint(repairer).await);
        }

        sent.retain(|peer, _| repairer.peer(*peer).is_connected());
        send_checkpoint(repairer, &mut sent).await;
        let is_abstaining = repairer.replica.gate().has_unverified();
        tokio::select! {
            biased;
            () = &mut name_check => {}
            () = pause(SLOW_RETRY_DELAY), if is_abstaining => {}
            () = repairer.env.idle_tick(limits::POLL_INTERVAL), if !is_abstaining => {}
        }
    }
}

/// The checkpoints and writes that the other members remember for this node's store.
#[derive(Default)]
struct Observations {
    /// The members that have responded.
    members: BTreeSet<NodeId>,
    checkpoints: Vec<Checkpoint>,
    writes: Vec<SeenWrite>,
    /// The Redis mapping of the members. `Separate` prevails, because a node of release 0.5.0 always reports `Shared`.
    redis_mapping: Option<RedisMapping>,
}

impl Observations {
    /// Queries the connected members that have not responded yet, and adds their responses.
    async fn collect(&mut self, repairer: &Repairer) {
        let view = repairer.view();
        let is_pending = |peer: &NodeId| !repairer.recovery.has_reported(*peer) && repairer.peer(*peer).is_connected();
        let query = |peer| async move { (peer, exchange_checkpoint(&repairer.peers, peer, None).await) };
        for (peer, response) in join_all(view.others().filter(is_pending).map(query)).await {
            let Some(response) = response else { continue };
            if !response.lacks_redis_mapping {
                self.redis_mapping = self.redis_mapping.max(Some(response.redis_mapping));
            } else if !view.layout().current.has(&repairer.own_name()) && repairer.redis_mapping().founded().is_none() {
                // Only a founding member may choose the mapping, so a newcomer asks again.
                continue;
            }
            self.members.insert(peer);
            self.checkpoints.extend(response.checkpoint);
            self.writes.extend(response.writes);
        }
    }

    /// Keeps the members that have responded from being queried again.
    fn mark_reported(&self, repairer: &Repairer) {
        repairer.recovery.reported_members.lock().extend(&self.members);
    }

    fn is_complete(&self, base: &NodeHandles) -> bool {
        base.view().others().all(|member| self.members.contains(&member))
    }

    /// Checks whether at least half of the other members have responded.
    fn has_majority(&self, base: &NodeHandles) -> bool {
        !self.members.is_empty() && 2 * self.members.len() >= base.view().others().count()
    }
}

/// Lets this node vote on exactly the trees of which a majority of the owners, including this node, has reported. A
/// rolled-back node could otherwise form a majority with an owner that knows of the rollback, before it has asked.
fn update_unverified(repairer: &Repairer) {
    let is_unverified = |tree: &_| {
        let others = co_owners(repairer, *tree);
        2 * others.iter().filter(|owner| repairer.recovery.has_reported(**owner)).count() < others.len()
    };
    repairer.replica.gate().set_unverified(owned_trees(repairer).into_iter().filter(is_unverified).collect());
}

/// Returns the reason why the store must catch up, or `None` if there is no sign of a loss. `lacks_writes` is set if
/// the store is missing a write that another member has seen in it.
fn catch_up_reason(
    stored: Option<&OwnCheckpoint>,
    lineage: EpochLineage,
    known: &[Checkpoint],
    lacks_writes: bool,
) -> Option<&'static str> {
    match stored {
        // The node may have accepted writes and then lost its store before sending any checkpoint, so a write that a
        // member remembers also proves the loss.
        None => (lacks_writes || !known.is_empty()).then_some("the store was lost"),
        Some(stored) if lacks_writes || known.iter().any(|known| known.is_ahead_of(&stored.checkpoint)) => {
            Some(ROLLED_BACK)
        }
        Some(stored) if stored.epoch < lineage.synced_since => Some("the store may have lost writes"),
        Some(stored) if stored.is_precaution => Some(MACHINE_CRASHED),
        Some(stored) if !stored.serving_reads => Some(INTERRUPTED),
        Some(stored) => (stored.epoch < lineage.complete_since).then_some(MACHINE_CRASHED),
    }
}

/// Checks, without asking any member, whether the store has been serving reads and has lost nothing since. This needs the
/// position file, so the data directory has not been lost either.
pub async fn looks_intact(base: &NodeHandles) -> Result<bool, StoreError> {
    let Some(stored) = base.replica.own_checkpoint().await? else { return Ok(false) };
    let reason = catch_up_reason(Some(&stored), base.replica.epoch_lineage(), &[], false);
    Ok(stored.epoch <= base.replica.epoch() && matches!(reason, None | Some(MACHINE_CRASHED)))
}

/// Returns the stored form of a checkpoint in the gate's current phase.
fn own_checkpoint(repairer: &Repairer, checkpoint: Checkpoint, gate: GateSnapshot) -> OwnCheckpoint {
    let is_precaution = super::is_precaution(repairer) && !gate.serves;
    OwnCheckpoint { serving_reads: gate.serves, is_precaution, ..catching_up(repairer, checkpoint, gate.epoch) }
}

/// Returns the stored form of a checkpoint for a store that is catching up.
fn catching_up(repairer: &Repairer, checkpoint: Checkpoint, epoch: Epoch) -> OwnCheckpoint {
    OwnCheckpoint {
        checkpoint,
        epoch,
        serving_reads: false,
        is_precaution: false,
        has_lost_store: repairer.recovery.has_lost_store(),
        // The startup check determines the mapping before it stores the first checkpoint.
        redis_mapping: repairer.redis_mapping().founded().unwrap_or_default(),
    }
}

/// Returns the mapping with which the cluster was founded, if this node or its store knows it.
async fn load_redis_mapping(repairer: &Repairer) -> Result<Option<RedisMapping>, StoreError> {
    let mapping = repairer.redis_mapping();
    if mapping.founded().is_none()
        && let Some(stored) = repairer.replica.own_checkpoint().await?
    {
        mapping.learn(stored.redis_mapping);
    }
    Ok(mapping.founded())
}

/// The result of one attempt to assess the store.
enum Assessment {
    /// The store is empty, and the members that have not responded may remember an earlier store.
    Undecided,
    /// The store is known to have lost writes.
    Behind,
    /// No member that has responded remembers more than this checkpoint, which the store had when the node started.
    Current(Checkpoint),
}

/// Runs the startup check. Returns the checkpoint with which later reports must be compared, or `None` if the store is
/// already known to have lost writes.
async fn assess_store(repairer: &Repairer) -> Option<Checkpoint> {
    let began = Instant::now();
    let mut seen = Observations::default();
    track("read the startup checkpoint", "", &load_redis_mapping(repairer).await);
    loop {
        seen.collect(repairer).await;
        seen.mark_reported(repairer);
        let timeout = if seen.has_majority(repairer) { MAJORITY_TIMEOUT } else { STARTUP_TIMEOUT };
        if !seen.is_complete(repairer) && began.elapsed() < timeout {
            pause(RETRY_DELAY).await;
            continue;
        }

        // An empty store is a first start only if no member remembers the node. Members that have lost their own disks
        // remember nothing either, so even a majority proves nothing. A node that has yet to join is the exception: it
        // owns nothing that it could have lost, and a majority is enough to admit it.
        let owns_data = repairer.view().layout().current.has(&repairer.own_name());
        let may_be_new = awaited::unreported(repairer).is_empty() || !owns_data && seen.has_majority(repairer);
        let may_found = match repairer.recovery.founding {
            Founding::Allowed => true,
            Founding::Delayed => began.elapsed() >= FOUNDING_DELAY,
            Founding::Denied => false,
        };
        let is_founder = owns_data && repairer.view().version() == 0;
        let assessment = try_assess_store(repairer, &seen, may_be_new && (may_found || !is_founder)).await;
        track("read or write the startup checkpoint", "", &assessment);
        match assessment {
            Ok(Assessment::Current(checkpoint)) => return Some(checkpoint),
            Ok(Assessment::Behind) => return None,
            Ok(Assessment::Undecided) => {
                if began.elapsed() >= STARTUP_TIMEOUT {
                    let epoch = repairer.replica.epoch();
                    repairer.replica.gate().enter(RecoveryPhase::AwaitingMembers, epoch, Checkpoint::default());
                }
                pause(SLOW_RETRY_DELAY).await;
            }
            Err(_) => pause(RETRY_INTERVAL).await,
        }
    }
}

async fn try_assess_store(base: &Repairer, seen: &Observations, may_be_new: bool) -> Result<Assessment, StoreError> {
    let mut epoch = base.replica.epoch();
    let stored = base.replica.own_checkpoint().await?;
    let lacks_writes = last_seen_writes::lacks_any(base, &seen.writes).await?;
    // A checkpoint from a later epoch cannot belong to this lineage.
    let is_known_epoch = stored.is_none_or(|stored| stored.epoch <= epoch);
    let lineage =
        if is_known_epoch { base.replica.epoch_lineage() } else { EpochLineage::starting_at(Epoch(u64::MAX)) };
    let reason = catch_up_reason(stored.as_ref(), lineage, &seen.checkpoints, lacks_writes);
    // The lost records may include the store's own checkpoint, in which case the store looks new.
    let has_lost_records = base.replica.has_lost_records();
    let reason = if has_lost_records { Some(LOST_RECORDS) } else { reason };
    if stored.is_none() && reason.is_none() && !may_be_new {
        coverage::reached(Branch::EmptyStoreUndecided);
        return Ok(Assessment::Undecided);
    }
    let fallback = || base.redis_mapping().fallback(&base.view(), reason.is_some());
    let known = stored.map(|stored| stored.redis_mapping).or(seen.redis_mapping);
    base.redis_mapping().learn(known.unwrap_or_else(fallback));
    if reason.is_some() && base.replica.gate().is_blocked_by_full_disk() {
        // An earlier attempt let the node serve reads, before the member that knows better had responded.
        base.replica.gate().enter(RecoveryPhase::Checking, epoch, Checkpoint::default());
    }
    update_unverified(base);
    if let Some(reason) = reason {
        witnesses::reload(base, epoch, reason != INTERRUPTED).await?;
    }

    // The frontiers would make the lost records look garbage-collected. They must not outlive the loss marker, which
    // an operator can remove while other owners still have the records.
    if has_lost_records {
        base.replica.delete_frontiers(epoch).await?;
        // The lost frames may also have deleted the records of a dropped namespace.
        base.replica.write_discarded(epoch, 0).await?;
    }

    // The store may lack versions whose dots this node has already assigned in this epoch. A new dot in the same epoch
    // would supersede those versions and remove them from every replica. The node therefore keeps its epoch only if
    // every member has responded and the last shutdown was clean. The shutdown matters because a coordinator sends a
    // version to the other owners before its own copy is synced. A node without peers has sent nothing.
    let has_crashed = base.replica.had_unclean_shutdown() && base.view().others().next().is_some();
    let may_be_rolled_back = reason.is_some() || !seen.is_complete(base) || has_crashed;
    let is_precaution = reason == Some(MACHINE_CRASHED);
    let was_in_use = |stored: &OwnCheckpoint| stored.epoch == epoch && (stored.serving_reads || stored.is_precaution);
    if let Some(stored) = stored.filter(|stored| may_be_rolled_back && was_in_use(stored)) {
        // Write the checkpoint first to find out whether the disk is full. Starting the new epoch on a full disk could
        // fail, and would then leave the node unable even to serve reads.
        store_startup_checkpoint(base, stored, reason.is_none()).await?;
        let renewal_reason = reason.unwrap_or(match has_crashed {
            true => "the node was not shut down cleanly",
            false => "not every member could confirm that the store is current",
        });
        epoch = base.replica.renew(epoch, renewal_reason, reason.is_none() || is_precaution).await?;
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

    // Lost records have a marker of their own, which makes the node wait for an operator in the same way.
    let has_lost_store = stored.map_or(reason.is_some() && !has_lost_records, |stored| stored.has_lost_store);
    base.recovery.set_lost_store(has_lost_store);
    store_startup_checkpoint(
        base,
        OwnCheckpoint { serving_reads: reason.is_none(), is_precaution, ..catching_up(base, own, epoch) },
        reason.is_none(),
    )
    .await?;
    match reason {
        None => {
            // The requests that are waiting at the gate must be able to reach the other owners.
            base.peers.set_catalog_lost(false);
            base.replica.gate().enter(RecoveryPhase::Serving, epoch, own);
        }
        Some(reason) => {
            tracing::warn!(
                reason,
                "catching up; this node accepts writes, and serves each partition once it is complete"
            );
            coverage::reached_if(reason == ROLLED_BACK, Branch::RollbackFoundAtStartup);
            base.meters.catch_ups.increment();
            // Count a corrupt log, so that `doctor` still reports the failing disk after the records have been repaired.
            let is_corrupt = has_lost_records && base.replica.loss_cause() == Some(LossCause::Corruption);
            base.meters.records_corrupt.count(usize::from(is_corrupt));
            base.replica.gate().enter(RecoveryPhase::CatchingUp(reason), epoch, own);
        }
    }

    Ok(match reason {
        None | Some(MACHINE_CRASHED) => Assessment::Current(stored.map(|stored| stored.checkpoint).unwrap_or_default()),
        Some(_) => Assessment::Behind,
    })
}

/// Queries the members that did not respond at startup, and starts catching up if one of them remembers more than the
/// store holds. `started_from` is the result of [`assess_store`]. The current checkpoint would reveal nothing, because
/// each start moves it ahead of the checkpoints of all earlier starts.
async fn check_late_reports(repairer: &Repairer, started_from: &mut Option<Checkpoint>) -> Result<(), StoreError> {
    let mut seen = Observations::default();
    seen.collect(repairer).await;

    if let Some(stored) = *started_from {
        let GateSnapshot { checkpoint: own, epoch, .. } = repairer.replica.gate().snapshot();
        // What a member has seen of this process is no evidence, and may still be on its way to the store.
        seen.checkpoints.retain(|known| known.start_id != own.start_id && known.is_ahead_of(&stored));
        for write in &mut seen.writes {
            write.dots.retain(|dot| (dot.actor.node, dot.actor.epoch) != (repairer.id, epoch));
        }

        if !seen.checkpoints.is_empty() || last_seen_writes::lacks_any(repairer, &seen.writes).await? {
            let starts = seen.checkpoints.iter().map(|known| known.starts).fold(own.starts, u64::max);
            recover_from_rollback(repairer, ROLLED_BACK, starts).await?;
            *started_from = None;
        }
    }

    seen.mark_reported(repairer);
    if repairer.replica.gate().has_unverified() {
        update_unverified(repairer);
    }
    Ok(())
}

/// Stops serving reads, renews the epoch and starts catching up. `starts` is the highest start count of any known
/// checkpoint.
pub(super) async fn recover_from_rollback(
    repairer: &Repairer,
    reason: &'static str,
    starts: u64,
) -> Result<(), StoreError> {
    coverage::reached_if(reason == ROLLED_BACK, Branch::RollbackFoundLate);
    let from = repairer.replica.epoch();
    repairer.replica.gate().stop_serving(reason);
    repairer.replica.renew(from, reason, false).await?;
    start_catching_up(repairer, reason, starts).await;
    Ok(())
}

/// Stores the startup checkpoint. If that fails because the disk is full, and the store is trusted, the node serves
/// only reads until the checkpoint can be stored.
async fn store_startup_checkpoint(base: &NodeHandles, own: OwnCheckpoint, is_trusted: bool) -> Result<(), StoreError> {
    base.replica.write_own_checkpoint(own).await.inspect_err(|error| {
        let is_full = matches!(error, StoreError::Full(_) | StoreError::ReadOnly(_));
        if is_trusted && is_full && !base.replica.gate().has_request() {
            if !base.replica.gate().is_blocked_by_full_disk() {
                tracing::warn!(
                    %error,
                    "failed to write the startup checkpoint; this node is read-only until the store accepts writes"
                );
            }
            coverage::reached(Branch::StartedOnFullDisk);
            base.replica.gate().enter(RecoveryPhase::StartNotRecorded, own.epoch, Checkpoint::default());
        }
    })
}

/// Starts catching up if the storage engine has changed its epoch on its own.
async fn detect_loss(repairer: &Repairer) {
    let gate = repairer.replica.gate().snapshot();
    if !gate.is_renewing && repairer.replica.epoch() != gate.epoch {
        start_catching_up(repairer, "the store lost writes while the node was running", gate.checkpoint.starts).await;
    }
}

/// Starts catching up. If the catching-up state cannot be stored, the caller detects the loss again later and retries.
async fn start_catching_up(repairer: &Repairer, reason: &'static str, starts: u64) {
    repairer.replica.gate().stop_serving(reason);
    let _guard = repairer.recovery.checkpoint_lock.lock().await;
    let epoch = repairer.replica.epoch();
    let own =
        Checkpoint { starts: starts.saturating_add(1), start_id: repairer.env.rng("life").next_u64(), sequence: 0 };

    let written = async {
        // As at startup, an empty store counts as lost only in a cluster with other members.
        if repairer.view().others().next().is_some() && repairer.replica.own_checkpoint().await?.is_none() {
            repairer.recovery.set_lost_store(true);
        }
        repairer.replica.write_own_checkpoint(catching_up(repairer, own, epoch)).await
    };
    let written = written.await;
    track("store the catching-up state", "", &written);
    if written.is_ok() {
        tracing::warn!(reason, "catching up; this node accepts writes, and serves each partition once it is complete");
        repairer.meters.catch_ups.increment();
        repairer.replica.gate().enter(RecoveryPhase::CatchingUp(reason), epoch, own);
    }
}

/// Records that this node has caught up, and serves reads again. Returns `false` if the store has lost writes again.
pub(super) async fn caught_up(repairer: &Repairer, generation: u64) -> Result<bool, StoreError> {
    let _guard = repairer.recovery.checkpoint_lock.lock().await;
    let GateSnapshot { epoch, checkpoint: own, .. } = repairer.replica.gate().snapshot();
    if repairer.replica.gate().generation() != generation || repairer.replica.epoch() != epoch {
        return Ok(false);
    }

    let state = OwnCheckpoint { serving_reads: true, has_lost_store: false, ..catching_up(repairer, own, epoch) };
    repairer.replica.write_own_checkpoint(state).await?;
    repairer.recovery.set_lost_store(false);
    repairer.replica.gate().enter(RecoveryPhase::Serving, epoch, own);
    Ok(true)
}

/// Sends the current checkpoint to the members that lack it. A member gets it only after it has reported, because the
/// new checkpoint overwrites the member's evidence of a rollback. Nothing is sent until gossip has confirmed that no
/// other process uses this node's name, because the members' checkpoints could otherwise describe the other process's
/// store.
async fn send_checkpoint(repairer: &Repairer, sent: &mut BTreeMap<NodeId, Checkpoint>) {
    // A former member must not replace a mark that a member has lost, or make itself known to a new member.
    if !repairer.gossip.owns_name() || repairer.ownership.is_former_member() {
        return;
    }

    let own = repairer.replica.gate().checkpoint();
    let view = repairer.view();
    let is_due = |peer: &NodeId| sent.get(peer) != Some(&own) && repairer.recovery.has_reported(*peer);
    let pending = view.others().filter(|peer| is_due(peer) && repairer.peer(*peer).is_connected());
    let responses = join_all(
        pending.map(|peer| async move { (peer, exchange_checkpoint(&repairer.peers, peer, Some(own)).await) }),
    )
    .await;

    for (peer, seen) in responses {
        let Some(seen) = seen else { continue };
        if let Some(known) = seen.checkpoint.filter(|known| known.is_ahead_of(&own)) {
            if known.sequence != MISSED_PURGE {
                return supersede_checkpoint(repairer, &own, &known).await;
            }
            track(
                "renew the storage epoch",
                "",
                &recover_from_rollback(repairer, ROLLED_BACK, known.starts.max(own.starts)).await,
            );
            return;
        }
        sent.insert(peer, own);
    }
}

/// Advances this node's checkpoint beyond `known`, a checkpoint that a member received from another process with this
/// node's name. `known` describes that other process's store, so it is no evidence of a rollback, although it is ahead
/// of this node's checkpoint.
async fn supersede_checkpoint(repairer: &Repairer, own: &Checkpoint, known: &Checkpoint) {
    let _guard = repairer.recovery.checkpoint_lock.lock().await;
    let gate = repairer.replica.gate().snapshot();
    let checkpoint = Checkpoint { starts: known.starts.max(own.starts).saturating_add(1), ..*own };
    let written = repairer.replica.write_own_checkpoint(own_checkpoint(repairer, checkpoint, gate)).await;
    track("supersede the checkpoint of another process with this node's name", "", &written);
    if written.is_ok() {
        repairer.replica.gate().advance(checkpoint, gate.batches_at_checkpoint);
    }
}

/// Writes a durable checkpoint if anything was written since the last one, and returns the current checkpoint.
pub(crate) async fn write_checkpoint(repairer: &Repairer) -> Result<Checkpoint, StoreError> {
    let _guard = repairer.recovery.checkpoint_lock.lock().await;
    let gate = repairer.replica.gate().snapshot();
    let GateSnapshot { checkpoint: mut own, batches_at_checkpoint, .. } = gate;
    let batches = repairer.meters.store_batches.get();
    if batches == batches_at_checkpoint && own.sequence > 0 {
        return Ok(own);
    }

    own.sequence += 1;
    repairer.replica.write_own_checkpoint(own_checkpoint(repairer, own, gate)).await?;
    repairer.replica.gate().advance(own, batches);
    Ok(own)
}

/// Sends a final checkpoint to the other members at shutdown.
pub fn send_final_checkpoint(repairer: &Repairer, time_limit: Duration) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let sent = async {
            if write_checkpoint(repairer).await.is_ok() {
                let mut sent = BTreeMap::new();
                send_checkpoint(repairer, &mut sent).await;
                // The first attempt may have found a checkpoint of another process, which has now been superseded.
                send_checkpoint(repairer, &mut sent).await;
            }
        };

        if !repairer.replica.gate().is_startup_check_pending() && timeout(time_limit, sent).await.is_err() {
            tracing::debug!("timed out sending the final checkpoint");
        }
    })
}

/// Returns the checkpoint and the latest writes that this node remembers for a peer, and stores the peer's new
/// checkpoint.
pub fn serve_checkpoint<'a>(
    repairer: &'a Repairer,
    from: &'a Identity,
    reported: Option<Checkpoint>,
) -> BoxFuture<'a, Result<LastSeen, ServeError>> {
    Box::pin(async move {
        let Identity::Node(name) = from else {
            return Err(ServeError::Forbidden("only nodes can exchange checkpoints".to_owned()));
        };
        let peer = ClusterHash::node_id(name);

        let response = async {
            let _guard = repairer.recovery.checkpoint_lock.lock().await;
            let epoch = repairer.replica.epoch();
            let known = repairer.replica.checkpoint_of(peer).await?;
            let is_marked = known.is_some_and(|known| known.sequence == MISSED_PURGE);
            let is_member = repairer.view().members().contains_key(&peer);
            if !is_member && known.is_some() && !is_marked && reported.is_none() {
                // The response may grant a lease. The lock orders this before or after the marks of a round.
                postpone_collection(repairer);
            }

            // A mark must last until the node has been readmitted.
            let keeps_mark = repairer.peer(peer).is_out_of_date || is_marked && !is_member;
            let reported = reported.filter(|_| !keeps_mark);
            if let Some(reported) = reported.filter(|reported| {
                known.is_none_or(|known| reported.is_ahead_of(&known) && !known.is_ahead_of(reported))
            }) {
                repairer.replica.write_checkpoints(epoch, &[(peer, reported)]).await?;
            }
            let redis_mapping = load_redis_mapping(repairer).await?;
            Ok(LastSeen {
                checkpoint: known,
                writes: last_seen_writes::last_seen_at(repairer, peer).await?,
                redis_mapping: redis_mapping.unwrap_or_default(),
                lacks_redis_mapping: redis_mapping.is_none(),
            })
        };
        response.await.map_err(|error: StoreError| storage_error(&error))
    })
}

/// Keeps this node out of garbage collection until a former member's lease that begins now has ended, and the last
/// requests under it have arrived.
pub fn postpone_collection(repairer: &Repairer) {
    *repairer.recovery.collection_postponed_until.lock() = Some(Instant::now() + 2 * limits::HANDOVER_LEASE);
}

pub(crate) fn is_collection_postponed(repairer: &Repairer) -> bool {
    repairer.recovery.collection_postponed_until.lock().is_some_and(|until| Instant::now() < until)
}

/// Marks the absent member in a store that has caught up. The owners have received that member's writes before it was left
/// out, so any later state of the store that has the mark also has those writes.
pub async fn mark_absent(repairer: &Repairer, member: NodeId) -> Result<(), StoreError> {
    let replica = &repairer.replica;
    let Ok(epoch) = replica.check_readable(ReadScope::All) else { return Ok(()) };
    if has_absent_mark(repairer, member).await? {
        return Ok(());
    }

    replica.flush().await?;
    let guard = repairer.recovery.checkpoint_lock.lock().await;
    if repairer.views.catalog().absent_member() != Some(member) {
        return Ok(());
    }
    let known = replica.checkpoint_of(member).await?.unwrap_or_default();
    replica.write_checkpoints(epoch, &[(member, Checkpoint { sequence: MISSED_PURGE, ..known })]).await?;
    drop(guard);
    replica.flush().await
}

/// Checks whether the store has the mark of [`mark_absent`], or that of a later purge.
pub(super) async fn has_absent_mark(base: &NodeHandles, member: NodeId) -> Result<bool, StoreError> {
    Ok(base.replica.checkpoint_of(member).await?.is_some_and(|known| known.sequence == MISSED_PURGE))
}

/// Stores the members' checkpoints before a purge. Former members and the absent member are marked as having missed
/// the purge.
pub(crate) async fn store_checkpoints(
    repairer: &Repairer,
    checkpoints: &[(NodeId, Checkpoint)],
) -> Result<(), StoreError> {
    let _guard = repairer.recovery.checkpoint_lock.lock().await;
    let epoch = repairer.replica.epoch();
    let view = repairer.view();
    let members: BTreeSet<NodeId> =
        view.members().keys().copied().filter(|member| Some(*member) != view.catalog().absent_member()).collect();
    let known = repairer.replica.checkpoints().await?;

    let is_newer =
        |node: &NodeId, reported: &Checkpoint| known.get(node).is_none_or(|known| reported.is_ahead_of(known));
    let sent = checkpoints.iter().filter(|(node, _)| *node != repairer.id && members.contains(node));
    let mut changed: Vec<(NodeId, Checkpoint)> =
        sent.filter(|(node, reported)| is_newer(node, reported)).copied().collect();

    let former_members =
        known.iter().filter(|(node, checkpoint)| !members.contains(node) && checkpoint.sequence != MISSED_PURGE);
    changed
        .extend(former_members.map(|(node, checkpoint)| (*node, Checkpoint { sequence: MISSED_PURGE, ..*checkpoint })));
    repairer.replica.write_checkpoints(epoch, &changed).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_current_store_is_trusted() {
        let checkpoint = |starts, start_id, sequence| Checkpoint { starts, start_id, sequence };
        let own = |serving_reads| OwnCheckpoint {
            checkpoint: checkpoint(3, 7, 5),
            epoch: Epoch(1),
            serving_reads,
            is_precaution: false,
            has_lost_store: false,
            redis_mapping: RedisMapping::Shared,
        };
        let reason = |stored: Option<&OwnCheckpoint>, epoch_kept: bool, known: &[Checkpoint], lacks_writes| {
            catch_up_reason(
                stored,
                EpochLineage::starting_at(Epoch(if epoch_kept { 1 } else { 2 })),
                known,
                lacks_writes,
            )
        };
        let trusted = [
            reason(None, false, &[], false),
            reason(Some(&own(true)), true, &[], false),
            reason(Some(&own(true)), true, &[checkpoint(3, 7, 4), checkpoint(2, 1, 9)], false),
        ];
        assert_eq!(trusted, [None; 3]);
        let untrusted = [
            reason(None, false, &[checkpoint(1, 1, 0)], false),
            reason(None, false, &[], true),
            reason(Some(&own(true)), true, &[checkpoint(3, 7, 5)], true),
            reason(Some(&own(true)), true, &[checkpoint(2, 1, 9), checkpoint(4, 1, 0)], false),
            reason(Some(&own(true)), true, &[checkpoint(3, 7, 6)], false),
            reason(Some(&own(true)), true, &[checkpoint(3, 8, 0)], false),
            reason(
                Some(&own(true)),
                true,
                &[checkpoint(1, 7, 0), Checkpoint { sequence: MISSED_PURGE, ..checkpoint(3, 7, 0) }],
                false,
            ),
            reason(Some(&own(true)), false, &[], false),
            reason(Some(&own(false)), true, &[], false),
        ];
        assert!(untrusted.iter().all(Option::is_some), "{untrusted:?}");

        let crashed = EpochLineage { complete_since: Epoch(2), synced_since: Epoch(1) };
        let after_crash = |stored, known: &[Checkpoint]| catch_up_reason(Some(&stored), crashed, known, false);
        assert_eq!(after_crash(OwnCheckpoint { is_precaution: true, ..own(false) }, &[]), Some(MACHINE_CRASHED));
        assert_eq!(after_crash(own(true), &[]), Some(MACHINE_CRASHED));
        assert_eq!(after_crash(own(true), &[checkpoint(3, 7, 6)]), Some(ROLLED_BACK));
        assert_ne!(after_crash(own(false), &[]), Some(MACHINE_CRASHED));
    }
}
