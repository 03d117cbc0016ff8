//! A member's part in a round of garbage collection. [`super::round`] explains the steps.
//!
//! A purge stores three numbers in the same batch as the removal. None of them grows with the number of keys.
//!
//! | State | Purpose |
//! |---|---|
//! | The *floor*, per node | New dot counters start above the highest one removed, so a dot never identifies two values. |
//! | The *fence*, per node | The node rejects all ballots up to the removed record's. A new proposal therefore wins over a copy of the tombstone that another owner still holds, and a delayed proposal is not accepted. |
//! | The *frontier*, per partition and namespace | This is the latest timestamp removed. The node has seen every version up to it, so such a version that the node does not know must have been removed. A rolled-back store and a restore use this to discard deleted values. |

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::millis;
use dynamomini_common::knobs::Knob;
use dynamomini_model::record;
use dynamomini_model::types::{Epoch, NodeId};
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::locator::Owners;
use dynamomini_replica::{PURGED_KEYS_MAX, storage_error};
use dynamomini_storage::Health;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::gc::{GcReply, GcRequest, GcStep};
use dynamomini_wire::sync::TreeId;
use futures_util::future::{BoxFuture, join_all};
use rand::RngExt;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::gc::{
    ExpiringRecord, HeaderScan, JOB, absence, grace_period, other_participants, owned_trees, round_digest,
};
use crate::sync::Purpose;
use crate::{Repairer, limits, recovery, sync};

/// After this time, the sync step starts no further anti-entropy exchanges. The trees that are not yet synchronized
/// wait for the next round.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of times that a sync step compares a tree with another owner.
const SYNC_ATTEMPTS: u32 = 5;
/// The number of initial attempts that compare only the roots, because a difference is usually a write that is still in
/// flight.
const ROOT_ONLY_ATTEMPTS: u32 = 2;
/// The longest random delay before the second attempt. The delay keeps two owners from repeatedly starting their
/// exchanges at the same time. It doubles with each further attempt, which gives a busy peer time to become ready.
const SYNC_JITTER: Duration = Duration::from_millis(200);
/// The number of records that a throttled purge removes at a time. They fit in one storage batch, so a request waits
/// for at most one batch.
const THROTTLED_PURGE_STEP: usize = 2 * PURGED_KEYS_MAX;
/// The number of records that a purge removes at a time once its throttling has ended. On a busy node, one batch per
/// round trip through the write queue cannot keep up with the writes.
const UNTHROTTLED_PURGE_STEP: usize = 4 * THROTTLED_PURGE_STEP;

/// This node's state when it joined a round.
#[derive(Debug, Clone, Copy)]
pub(super) struct RoundSession {
    token: u64,
    view: u64,
    epoch: Epoch,
    wall_ms: u64,
}

/// Handles a request from the coordinator. A request that fails with an error may be sent again.
pub fn serve(repairer: &Arc<Repairer>, request: GcRequest) -> BoxFuture<'_, Result<GcReply, ServeError>> {
    Box::pin(async move {
        let Some(reap_after) = repairer.reap_after else {
            return Ok(GcReply::Rejected("tombstone collection is disabled by storage.reap_after_ms = 0".to_owned()));
        };
        let view = repairer.view();
        let (token, step) = match request {
            GcRequest::Begin { view: digest } => {
                return Ok(begin(repairer, &view, digest, reap_after).unwrap_or_else(rejected));
            }
            GcRequest::Absence { view: digest, member } => {
                let report = check_ready(repairer, &view, digest).and_then(|()| absence::report(repairer, member));
                return Ok(report.map_or_else(rejected, GcReply::Absence));
            }
            GcRequest::Step { token, step } => (token, step),
        };

        let session = match current_session(repairer, &view, token) {
            Ok(session) => session,
            Err(reason) => return Ok(rejected(reason)),
        };
        let member = Member { repairer, view, session, reap_after };
        let reply = match step {
            // The coordinator does not learn why a tree was not synchronized, so this node records the failed exchanges.
            GcStep::Sync(trees) => GcReply::Synced(repairer.env.as_job(JOB, member.sync(trees)).await?),
            GcStep::Drain => member.drain().await.map(|()| GcReply::Done)?,
            GcStep::Propose(trees) => member.propose(&trees).await?,
            GcStep::Commit(checkpoints) => {
                recovery::store_checkpoints(repairer, &checkpoints).await.map_err(|error| storage_error(&error))?;
                GcReply::Done
            }
            GcStep::Purge { tree, horizon } => member.purge(tree, horizon).await.map(|()| GcReply::Done)?,
        };

        // The result is valid only if the session stayed valid throughout the step, so check the session again.
        Ok(current_session(repairer, &repairer.view(), token).map_or_else(rejected, |_| reply))
    })
}

fn rejected(reason: &str) -> GcReply {
    GcReply::Rejected(reason.to_owned())
}

/// Checks that this node can take part in a round that uses the view with the given digest.
fn check_ready(repairer: &Repairer, view: &ClusterView, digest: u64) -> Result<(), &'static str> {
    if round_digest(view) != digest || view.layout().next.is_some() {
        return Err("the membership or the ownership is changing");
    }
    if !repairer.ownership.is_layout_saved() {
        return Err("the node has not saved its layout");
    }
    if !repairer.replica.is_caught_up() {
        return Err("the node has not caught up");
    }
    if recovery::is_collection_postponed(repairer) {
        return Err("a removed member may be handing over its records");
    }
    // The store does not have to guarantee that flushed data is durable (Redis gives no such guarantee). If a store
    // restarts with less data, the loss is detected and the node catches up. A read-only store also takes part in the
    // round, because the purge frees space.
    match repairer.replica.health() {
        Health::Ok | Health::Slow { .. } | Health::ReadOnly { .. } => Ok(()),
        _ => Err("the store is unhealthy"),
    }
}

fn begin(repairer: &Repairer, view: &ClusterView, digest: u64, reap_after: Duration) -> Result<GcReply, &'static str> {
    let epoch = repairer.replica.epoch();
    check_ready(repairer, view, digest)?;
    let wall_ms = repairer.env.wall_ms();

    let mut state = repairer.gc.lock();
    state.rounds += 1;
    let token = repairer.nonce.wrapping_add(state.rounds);
    if !repairer.replica.trees().open_window(token) {
        return Err("the outcome of a recent write to the store is unknown");
    }
    state.session = Some(RoundSession { token, view: digest, epoch, wall_ms });
    drop(state);

    let expected_horizon = wall_ms.saturating_sub(millis(reap_after - grace_period(reap_after)));
    let owned = owned_trees(view, repairer.id).into_iter();
    let due = repairer.replica.trees().garbage(|garbage| {
        owned.filter(|tree| garbage.is_due(*tree, expected_horizon)).take(limits::GC_TREES_MAX).collect()
    });
    Ok(GcReply::Begun { token, due })
}

/// Returns the session with this token, unless an event since the round began has invalidated it.
fn current_session(repairer: &Repairer, view: &ClusterView, token: u64) -> Result<RoundSession, &'static str> {
    let session = repairer.gc.lock().session.filter(|session| session.token == token);
    let session = session.ok_or("the node has restarted or joined another round")?;
    check_ready(repairer, view, session.view)?;

    let is_tracking = repairer.replica.trees().garbage(|garbage| garbage.is_window_open(token));
    if !is_tracking || repairer.replica.epoch() != session.epoch {
        return Err("the store may have lost or gained records during the round");
    }
    Ok(session)
}

/// The context of one step.
struct Member<'a> {
    repairer: &'a Arc<Repairer>,
    view: Arc<ClusterView>,
    session: RoundSession,
    reap_after: Duration,
}

impl Member<'_> {
    fn owners(&self, tree: TreeId) -> &[NodeId] {
        Owners::of(&self.view, tree).read
    }

    fn check_trees(&self, trees: &[TreeId], limit: usize) -> Result<(), ServeError> {
        if trees.len() > limit {
            return Err(ServeError::Limit(
                format!("the request has {} trees, the limit is {limit}", trees.len()).into(),
            ));
        }
        let is_known = |tree: &TreeId| {
            self.view.partitions().index_of(tree.partition).is_some() && self.view.ring(tree.copies).is_some()
        };
        if !trees.iter().all(is_known) {
            return Err(ServeError::Invalid("the request names a tree that this cluster does not have".to_owned()));
        }
        Ok(())
    }

    /// Returns the trees that are ready for collection on this node: owned trees that it has synchronized with all
    /// other owners, and unowned trees in which it has no record.
    async fn sync(&self, trees: Vec<TreeId>) -> Result<Vec<TreeId>, ServeError> {
        self.check_trees(&trees, limits::SYNC_ROOTS_MAX)?;
        // During a round, this node keeps track of the keys that are written. That tracking misses any write batch that
        // was already in flight when the round began. Wait until those batches are stored, so that the sync includes
        // them.
        self.repairer.replica.barrier().await?;

        let (mut synced, unowned): (Vec<TreeId>, Vec<TreeId>) =
            trees.into_iter().partition(|tree| self.owners(*tree).contains(&self.repairer.id));
        let deadline = Instant::now() + SYNC_TIMEOUT;
        for peer in other_participants(&self.view) {
            let shared = synced.iter().copied().filter(|tree| self.owners(*tree).contains(&peer)).collect();
            let failed = self.sync_with(peer, shared, deadline).await;
            synced.retain(|tree| !failed.contains(tree));
        }

        for tree in unowned {
            if self.holds_nothing(tree).await? {
                synced.push(tree);
            }
        }
        Ok(synced)
    }

    /// Synchronizes trees with another owner, and returns the trees that could not be synchronized.
    async fn sync_with(&self, peer: NodeId, mut pending: BTreeSet<TreeId>, deadline: Instant) -> BTreeSet<TreeId> {
        for attempt in 0..SYNC_ATTEMPTS {
            if pending.is_empty() || Instant::now() >= deadline {
                break;
            }
            if attempt > 0 {
                let max_delay = SYNC_JITTER * (1 << (attempt - 1));
                sleep(self.repairer.env.rng("gc").random_range(Duration::ZERO..max_delay)).await;
            }

            let pairs = pending.iter().map(|tree| (*tree, peer)).collect();
            let select = |_, differs| differs && attempt >= ROOT_ONLY_ATTEMPTS && Instant::now() < deadline;
            let synced = sync::sync_pairs(self.repairer, Purpose::Repair, pairs, select).await;
            pending.retain(|tree| !synced.contains(&(*tree, peer)));
        }
        pending
    }

    /// Checks that this node stores no records in the given tree, which belongs to other owners.
    async fn holds_nothing(&self, tree: TreeId) -> Result<bool, ServeError> {
        if let Some(root) = self.repairer.replica.current_root(tree) {
            return Ok(root == 0);
        }

        // Until the first ownership change, a node builds trees only for the partitions that it owns.
        for (keyspace, copies) in self.repairer.replica.trees().copies() {
            if copies == tree.copies {
                let prefix = keyspace.key(b"");
                let page = self.repairer.replica.scan(tree.partition, &prefix, None, (1, 1)).await;
                if !page.map_err(|error| storage_error(&error))?.items.is_empty() {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Waits for the work in flight to finish, and then for the write loop to store the writes that this work has
    /// queued.
    async fn drain(&self) -> Result<(), ServeError> {
        let drained = timeout(limits::GC_DRAIN_TIMEOUT, self.repairer.in_flight.drained()).await;
        drained.map_err(|_| ServeError::Unavailable("timed out waiting for the work in flight".into()))?;
        self.repairer.replica.barrier().await
    }

    async fn propose(&self, trees: &[TreeId]) -> Result<GcReply, ServeError> {
        self.check_trees(trees, limits::GC_TREES_MAX)?;
        self.drain().await?;

        // A store is normally treated as rolled back if it lacks a write that a peer saw it acknowledge. A purge can
        // remove such a write legitimately, so this node forgets the writes that it has seen so far. A rollback to an
        // earlier state is then detected by the checkpoints alone.
        let replica = &self.repairer.replica;
        replica.last_seen_writes().clear();
        // Flush the store. The other owners are about to purge their tombstones, and a crash must not undo the same
        // deletes here.
        replica.flush().await.map_err(|error| storage_error(&error))?;
        let checkpoint = recovery::write_checkpoint(self.repairer).await.map_err(|error| storage_error(&error))?;

        // The horizon has two upper bounds. First, tombstones must have reached their minimum age. Second, the
        // horizon must lie before the start of this round, even if the round has stalled. The second bound exists
        // because the purge records a *frontier*, a timestamp up to which the owners have exchanged all versions. That
        // is known only for versions that are older than this round's sync step.
        let by_age = self.repairer.env.expiry_ms().saturating_sub(millis(self.reap_after));
        let by_clock = by_age.min(self.session.wall_ms.saturating_sub(millis(grace_period(self.reap_after))));
        let by_clock = oldest_snapshot_ms(self.repairer).await?.map_or(by_clock, |started| by_clock.min(started));
        let horizons = trees.iter().map(|tree| self.horizon(*tree).min(by_clock)).collect();
        Ok(GcReply::Proposed { horizons, checkpoint })
    }

    /// Returns the highest horizon that this node can agree to for a tree. The result protects the records that this
    /// node has written since the round began.
    fn horizon(&self, tree: TreeId) -> u64 {
        let is_owner = self.owners(tree).contains(&self.repairer.id);
        self.repairer.replica.trees().garbage(|garbage| garbage.horizon(self.session.token, tree, is_owner))
    }

    /// Removes the records of a tree that were deleted or expired before the horizon.
    async fn purge(&self, tree: TreeId, horizon: u64) -> Result<(), ServeError> {
        self.check_trees(&[tree], 1)?;
        let repairer = self.repairer;
        if !self.owners(tree).contains(&repairer.id) {
            return Err(ServeError::Invalid(format!("this node does not own partition {}", tree.partition)));
        }

        // An exchange during the purge would copy tombstones back. That only wastes work, so the purge continues even
        // if the partition stays busy.
        let _reservation = sync::reserve(repairer, tree.partition).await;
        let throttled_until = Instant::now() + self.throttle_period();
        let mut scan = HeaderScan::new(repairer, tree);
        let mut removed = 0;
        let mut dead = Vec::new();
        loop {
            let count = if Instant::now() < throttled_until { THROTTLED_PURGE_STEP } else { UNTHROTTLED_PURGE_STEP };
            scan.fill(&mut dead, horizon, count).await.map_err(|error| storage_error(&error))?;
            if dead.is_empty() {
                break;
            }
            if current_session(repairer, &repairer.view(), self.session.token).is_err() {
                return Ok(());
            }

            // The round's write tracking registers each write before a scan can see it. Recomputing the horizon after
            // the read therefore excludes every record that was written during the round.
            let allowed = self.horizon(tree);
            let records: Vec<ExpiringRecord> =
                dead.drain(..count.min(dead.len())).filter(|record| record.lifetime.dead_at < allowed).collect();

            let began = Instant::now();
            removed += self.remove(tree, &records).await?;
            let pause_ends = throttled_until.min(Instant::now() + began.elapsed());
            if pause_ends > Instant::now() {
                sleep_until(pause_ends).await;
            }
        }

        repairer.replica.trees().garbage(|garbage| garbage.purged(tree, horizon, removed));
        Ok(())
    }

    /// Returns how long the purge of one tree is throttled. During this period, each batch is followed by an equally
    /// long pause. Removal must keep up with the writes, so a purge that takes longer continues at full speed. The
    /// periods of all partitions add up to half of the grace period.
    fn throttle_period(&self) -> Duration {
        grace_period(self.reap_after) / 2 / self.view.partitions().count()
    }

    /// Removes the given records, except for those that have changed since they were scanned. Returns the number
    /// removed.
    async fn remove(&self, tree: TreeId, records: &[ExpiringRecord]) -> Result<u64, ServeError> {
        let keyspace = |record: &ExpiringRecord| record::keyspace_of(&record.key.key).unwrap_or_default().to_owned();
        let is_same_keyspace = |one: &ExpiringRecord, other: &ExpiringRecord| {
            record::keyspace_of(&one.key.key) == record::keyspace_of(&other.key.key)
        };

        let mut purges = Vec::new();
        for chunk in records.chunk_by(is_same_keyspace).flat_map(|records| records.chunks(PURGED_KEYS_MAX)) {
            let digests = chunk.iter().map(|record| (record.key.clone(), record.digest)).collect();
            purges.push(self.repairer.replica.purge(tree.partition, keyspace(&chunk[0]), digests));
        }

        let removed = join_all(purges).await.into_iter().sum::<Result<usize, ServeError>>()?;
        coverage::reached_if(removed > 0, Branch::GcPurged);
        self.repairer.meters.gc_removed.count(removed);
        Ok(removed as u64)
    }
}

/// Returns the time at which the oldest snapshot of an atomic namespace has started, as far as this node knows. A backup
/// finds the keys that were deleted since by their tombstones, so those must be kept.
async fn oldest_snapshot_ms(repairer: &Repairer) -> Result<Option<u64>, ServeError> {
    let (view, mut started) = (repairer.view(), Vec::new());
    let atomic = view.namespaces().filter(|(namespace, _)| view.is_atomic(namespace));
    for keyspace in atomic.filter_map(|(namespace, _)| view.keyspace(namespace)).collect::<Vec<_>>() {
        let snapshots = repairer.register_header(keyspace).await?.snapshots.into_iter();
        started.extend(snapshots.filter(|one| repairer.env.expiry_ms() < one.until_ms).map(|one| one.started_ms));
    }
    // The clock of a later sequencer may be behind.
    Ok(started
        .into_iter()
        .min()
        .map(|started| started.saturating_sub(millis(Knob::LeaseTime.time(limits::ATOMIC_SNAPSHOT_LEASE)))))
}
