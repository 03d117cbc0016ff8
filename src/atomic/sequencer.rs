//! The task that runs the transactions of one atomic namespace on one of its owners.
//!
//! [`Sequencer::run_batch`] is the protocol step. The owners [elect](super::election) one sequencer, but safety does not
//! depend on that: if two of them compete, the register lets one batch succeed, and the other one runs again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::millis;
use dynamomini_common::knobs::Knob;
use dynamomini_coordinator::publisher::Receivers;
use dynamomini_coordinator::{Coordinator, policy};
use dynamomini_replica::in_flight::WorkGuard;
use dynamomini_replica::quota::QuotaCheck;
use dynamomini_replica::stopped_midway;
use dynamomini_wire::atomic::{BundleReply, Entry, RegisterHeader};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::LiveValue;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::pubsub::Origin;
use dynamomini_wire::rpc::KeyContext;
use futures_util::future::OptionFuture;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use rand::{Rng, RngExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::batch::{BatchRunner, Pause};
use crate::completeness::{Completeness, LocalAck};
use crate::deferral::{LargeBatch, Stager};
use crate::draft::{Draft, DraftState, KeyCount};
use crate::elector::Elector;
use crate::execute::{Environment, StoredBytes};
use crate::flushed::Flushed;
use crate::memory::BatchMemory;
use crate::notifications::{Awaited, Publication};
use crate::register::Register;
use crate::request::{Request, Response};
use crate::space::{Space, SpaceMonitor};
use crate::staging::{StagedRecord, exceeds_register};
use crate::storage::{CONCURRENT_READS, LocalRecords, Place, Storage};
use crate::{before_images, leases, limits, notifications, register};

/// The register's changes are stored as records once they have this size, or after [`APPLY_DELAY`]. Until then, every
/// batch carries them along, which is cheaper than a second round of messages for each small batch.
const APPLY_BYTES: usize = 12 * 1024;
const APPLY_DELAY: Duration = Duration::from_millis(50);
/// The number of tasks that store changes at once. With only one, a lost packet would let the register fill up.
const APPLY_TASKS_MAX: usize = 4;
/// A register above this size is rewritten once its changes are stored, because every read-only batch reads it.
const IDLE_REGISTER_BYTES_MAX: usize = 16 * 1024;
/// Unless another batch does that, it waits for this many times the duration of the latest batch, and at most for
/// [`SHRINK_DELAY_MAX`]. A bundle that arrives during the rewrite would lose a round trip.
const SHRINK_DELAY_BATCHES: u32 = 4;
const SHRINK_DELAY_MAX: Duration = Duration::from_secs(1);
/// The size up to which a batch loads keys that only its later transactions need.
const READ_AHEAD_BYTES: usize = 8 * 1024 * 1024;
/// A batch is announced as long once it has loaded or changed this much, or has run transactions for this time.
const LONG_BATCH_BYTES: usize = 1024 * 1024;
const LONG_RUN_TIME: Duration = Duration::from_millis(50);
/// The number of keys from which freeing the needs of a load would hold up the network threads.
const MANY_KEYS: usize = 10_000;
/// The time that a batch gets at least, in replica timeouts.
const BATCH_TIMEOUTS_MIN: u32 = 4;
/// The time between two searches for waiters whose lease has ended.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time without a batch after which the renewal of a lease causes an empty one. Only a batch notices that another
/// sequencer has written the keys of the waiters, or that the other owners are unreachable.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(500);
/// The time without requests after which a sequencer frees its memory.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The size up to which the notifications of a batch are recorded, so that another sequencer can repeat them.
const RECORDED_NOTIFICATIONS_BYTES_MAX: usize = 16 * 1024;
/// The age from which a repeated notification is [stale](Origin::StaleRepeat). The start of a sequencer after an idle
/// period must not bring old messages to new subscribers.
const STALE_AGE: Duration = Duration::from_secs(IDLE_TIMEOUT.as_secs() / 2);

type Changes = Vec<(Bytes, Entry)>;

/// The pending work of storing the register's changes as records.
struct Unapplied {
    /// A guard from before the register was last known to be current. It keeps the tombstone of any later change from
    /// being collected, so that storing an outdated change cannot bring a key back.
    guard: WorkGuard,
    due: Instant,
}

/// A task that stores the register's changes up to a number, except for those of earlier tasks.
struct Applying {
    number: u64,
    result: oneshot::Receiver<Result<Applied, ServeError>>,
}

/// Changes that a majority has stored as records.
struct Applied {
    changes: Changes,
    local_ack: LocalAck,
}

/// The end of a batch that has not failed.
enum Ending {
    Committed,
    /// The batch was not proposed, because its changes are still being transferred.
    Deferred,
}

pub(super) struct Sequencer {
    coordinator: Arc<Coordinator>,
    place: Arc<Place>,
    /// Receives the root keys of collections that may have been deleted.
    orphans: mpsc::Sender<(Arc<Place>, Bytes)>,
    elector: Arc<Elector>,
    draft: DraftState,
    runner: BatchRunner,
    /// Holds `draft` while transactions run.
    lent_draft: Arc<Draft>,
    stored_bytes: StoredBytes,
    /// The context of the register in `draft`, or `None` if the register must be read.
    context: Option<KeyContext>,
    unapplied: Option<Unapplied>,
    /// The record to which the register in `draft` refers.
    staged: Option<Arc<StagedRecord>>,
    stager: Stager,
    /// The tasks that are storing changes as records, oldest first. Changes leave the register in that order.
    applying: VecDeque<Applying>,
    completeness: Arc<Completeness>,
    /// Whether the register should be rewritten once it has no changes.
    is_bloated: bool,
    /// The number of batches that have lost to another sequencer since the last success.
    conflicts: u32,
    /// The number of the last notification that this sequencer has published.
    published: u64,
    space: SpaceMonitor,
}

impl Sequencer {
    pub(super) fn new(
        coordinator: Arc<Coordinator>,
        elector: Arc<Elector>,
        orphans: mpsc::Sender<(Arc<Place>, Bytes)>,
    ) -> Self {
        let place = elector.place.clone();
        let interpreter = coordinator.interpreter.get().cloned();
        let stored_bytes = {
            let coordinator = coordinator.clone();
            let keyspace = place.keyspace.clone();
            move |key: &[u8]| coordinator.replica.known_bytes(&coordinator.locator.locate(&keyspace, key).storage_key)
        };
        let runner = BatchRunner::new(coordinator.env.rng("sequencer").next_u64(), interpreter);
        let Place { namespace, keyspace, register } = &*place;
        let completeness =
            Completeness::new(coordinator.clone(), namespace.clone(), keyspace.clone(), register.position);
        Self {
            coordinator,
            place,
            orphans,
            elector,
            draft: DraftState::default(),
            runner,
            lent_draft: Arc::default(),
            stored_bytes: Arc::new(stored_bytes),
            context: None,
            unapplied: None,
            staged: None,
            stager: Stager::default(),
            applying: VecDeque::new(),
            completeness: Arc::new(completeness),
            is_bloated: false,
            conflicts: 0,
            published: 0,
            space: SpaceMonitor::default(),
        }
    }

    /// Serves requests until the node stops or the sequencer has been idle for a while.
    pub(super) async fn run(mut self, mut inbox: mpsc::Receiver<Request>) {
        let env = self.coordinator.env.clone();
        let mut last_batch = Instant::now();
        let mut shrink_at = Instant::now();
        let mut expiry_due = Instant::now();
        loop {
            let now = Instant::now();
            let awaited = self.stager.resume_if_ready(&mut self.runner, now);
            let key_expires_in = self.runner.waiters.wake_expired_keys(env.expiry_ms());
            while let Ok(request) = inbox.try_recv() {
                self.runner.push(request, now);
            }
            if expiry_due <= now {
                self.runner.waiters.remove_expired(now);
                expiry_due = now + EXPIRY_INTERVAL;
            }
            let is_renewed = std::mem::take(&mut self.runner.waiters.parking.is_renewed);
            let mut has_work = self.runner.has_work() || is_renewed && last_batch + CONFIRM_INTERVAL <= now;
            // A sequencer that has been replaced still stores its chosen changes, but starts no batch.
            if !self.elector.is_sequencer() {
                self.runner.fail(&replaced());
                self.is_bloated = false;
                has_work = false;
            }
            self.runner.waiters.parking.report_ended();
            while self.applying.front().is_some_and(|applying| !applying.result.is_empty()) {
                self.finish_applying_or_log().await;
            }
            self.apply_if_due(now);
            if has_work || self.should_shrink() && shrink_at <= now {
                self.complete_batch(&inbox).await;
                last_batch = Instant::now();
                shrink_at = last_batch + SHRINK_DELAY_MAX.min(SHRINK_DELAY_BATCHES * (last_batch - now));
                continue;
            }

            let idle_at = last_batch + if awaited.is_some() { limits::DEADLINE_MAX } else { IDLE_TIMEOUT };
            let transfer = OptionFuture::from(awaited.as_deref().map(StagedRecord::stored));
            let apply_at = self.unapplied.as_ref().filter(|_| self.can_start_applying()).map(|unapplied| unapplied.due);
            tokio::select! {
                biased;
                request = inbox.recv() => match request {
                    Some(request) => self.runner.push(request, Instant::now()),
                    None => return,
                },
                () = self.finish_applying_or_log(), if !self.applying.is_empty() => {}
                Some(_) = transfer => {}
                () = sleep(key_expires_in.unwrap_or(IDLE_TIMEOUT)), if key_expires_in.is_some() => {}
                () = sleep_until(shrink_at), if self.should_shrink() => {}
                // A request that is already in the inbox is still served. The next one starts a new sequencer.
                () = env.stopped(), if !inbox.is_closed() => inbox.close(),
                () = sleep_until(apply_at.unwrap_or(idle_at)) => if apply_at.is_none() { inbox.close() },
            }
        }
    }

    /// Checks whether to rewrite the register without its stored changes.
    fn should_shrink(&self) -> bool {
        self.is_bloated && self.draft.register.unapplied.is_empty()
    }

    /// Runs one batch, and responds to its requests or queues them again.
    async fn complete_batch(&mut self, inbox: &mpsc::Receiver<Request>) {
        let started = Instant::now();
        let meters = self.coordinator.meters.clone();
        let fence_count = self.coordinator.replica.fence_count();
        let result = self.run_batch(inbox).await;
        self.elector.end_long_batch();
        self.elector.resign_if_losing_data();
        self.draft.batch.memory = BatchMemory::default();
        if !matches!(result, Ok(Ending::Committed)) {
            // Without the register, nothing is known about the other keys.
            self.context = None;
            self.unapplied = None;
            self.applying.clear();
            self.is_bloated = false;
        }
        match result {
            Ok(Ending::Deferred) => {
                coverage::reached(Branch::AtomicBatchDeferred);
                self.runner.defer(Instant::now());
            }
            Ok(Ending::Committed) => {
                self.conflicts = 0;
                meters.atomic_batches.increment();
                let transactions = self.runner.commit();
                meters.atomic_transactions.count(transactions);
                tracing::trace!(namespace = %self.place.namespace, transactions, took = ?started.elapsed(), "completed a batch");
            }
            Err(ServeError::Condition(_)) => {
                coverage::reached(Branch::AtomicBatchRepeated);
                tracing::debug!(namespace = %self.place.namespace, "another sequencer has changed the register; will retry");
                meters.atomic_conflicts.increment();
                self.runner.retry(Instant::now());
                self.runner.drop_abandoned();
                // One of the two sequencers has missed a term.
                self.elector.announce();
                self.conflicts += 1;
                if self.conflicts > 1 {
                    let factor =
                        self.coordinator.env.rng("backoff").random_range(0.0..f64::from(self.conflicts.min(4)));
                    sleep(started.elapsed().min(self.coordinator.timeouts.replica / 4).mul_f64(factor)).await;
                }
            }
            // A fence voids the acknowledgements that the batch was collecting. Running it again is quicker than
            // failing its bundles, whose senders would poll the owners before they repeat them.
            Err(ServeError::Unavailable(reason))
                if reason.code.is_none() && self.coordinator.replica.fence_count() != fence_count =>
            {
                coverage::reached(Branch::AtomicBatchFenced);
                self.runner.retry(Instant::now());
                self.runner.drop_abandoned();
            }
            Err(error) => {
                tracing::debug!(namespace = %self.place.namespace, %error, "failed to complete a batch");
                self.runner.fail(&error);
            }
        }
    }

    /// Runs the waiting transactions on the latest known state, and then makes sure that this state was current: by
    /// replacing the register on the condition that it is unchanged, or by reading it again if nothing has changed.
    /// Fails with [`ServeError::Condition`] if another sequencer has changed the register.
    async fn run_batch(&mut self, inbox: &mpsc::Receiver<Request>) -> Result<Ending, ServeError> {
        debug_assert!(
            self.context.is_some() || self.unapplied.is_none() && self.applying.is_empty(),
            "only the changes of a known register are stored as records"
        );
        let coordinator = self.coordinator.clone();
        let earliest = Instant::now() + BATCH_TIMEOUTS_MIN * coordinator.timeouts.replica;
        let deadline = self.runner.queue.iter().map(|request| request.deadline).fold(earliest, Instant::max);
        let mut storage = Storage::open(&coordinator, &self.place, coordinator.in_flight.begin(), deadline)?;

        // This comes first, because reading the register may have to complete a write on full owners.
        let space = self.space.check(&coordinator, &self.place, &storage.view).await;
        let mut last_read_time = Duration::ZERO;
        let context = match self.context.take() {
            Some(context) => context,
            None => {
                let started = Instant::now();
                let (value, context) = storage.read_register().await?;
                last_read_time = started.elapsed();
                let mut register = value.as_ref().map_or_else(|| Ok(Register::default()), Register::decode)?;
                self.resolve(&storage, &mut register).await?;
                self.repeat_notifications(&register)?;
                if !register.has_all_of(&self.draft.register) {
                    self.completeness.reset();
                }
                self.draft = DraftState::new(register);
                self.runner.waiters.wake_all();
                context
            }
        };
        storage.completeness = Some(self.completeness.clone());
        self.completeness.compare_if_due();

        let unapplied_bytes = self.draft.register.unapplied.bytes();
        let space = space.for_batch(self.runner.may_remove(), unapplied_bytes);
        self.runner.space = space;
        let environment = self.begin(&storage, space)?;
        if space != Space::Full {
            leases::expire(&mut self.draft.batch.header, environment.now_ms);
        }
        loop {
            let prefers_disk = storage.is_disk_faster(last_read_time);
            match self.run_transactions(&environment, prefers_disk, deadline).await? {
                Pause::Done => break,
                Pause::Load { required } => {
                    let started = Instant::now();
                    self.load(&storage, required).await?;
                    last_read_time = started.elapsed();
                }
                Pause::Probe(node) => {
                    let is_running = Box::pin(self.elector.is_running(node)).await;
                    self.runner.responsive.insert(node, is_running);
                }
                Pause::RefreshUsage => Box::pin(self.refresh_usage(&storage)).await?,
            }
            if self.draft.batch.loaded_bytes > LONG_BATCH_BYTES || self.draft.batch.transaction.has_run_long() {
                self.elector.announce_long_batch();
            }
        }
        if self.draft.batch.bytes() > LONG_BATCH_BYTES {
            self.elector.announce_long_batch();
        }

        // The register cannot be written while the owners are full. Any changes were caused by reads, such as an expiry,
        // so discard them. The context stays unset, which makes the next batch start with a new draft.
        if space == Space::Full {
            self.is_bloated = false;
            if self.draft.is_changed() {
                self.unapplied = None;
                self.applying.clear();
                return self.confirm(&storage).await.map(|_| Ending::Committed);
            }
        }

        let notifications = self.record_notifications(&storage, space).await?;
        let is_changed = self.draft.is_changed();
        let context = if is_changed || self.should_shrink() {
            debug_assert_ne!(space, Space::Full, "a failed write of the register would block reads");
            let mut staged = None;
            if self.should_stage(&storage, space) {
                let run_time = storage.scope.arrived.elapsed();
                let large = LargeBatch {
                    storage: &storage,
                    changes: &self.draft.batch.changes,
                    runner: &self.runner,
                    inbox,
                    run_time,
                };
                staged = Box::pin(self.stager.stage(large)).await?;
                if staged.is_none() {
                    return Ok(Ending::Deferred);
                }
            }
            self.propose(&storage, context, staged).await?
        } else {
            self.confirm(&storage).await?
        };

        if let Some((publication, awaited)) = notifications {
            // After this error, the bundles are repeated, and their batch finds the notifications in the register.
            let receivers = self
                .publish(publication, Origin::Commit)
                .map_err(|error| ServeError::Uncertain(error.bare_reason()))?;
            self.respond_after_delivery(&awaited, receivers);
        }
        self.context = Some(context);
        self.commit_draft(&storage);
        Ok(Ending::Committed)
    }

    /// Numbers the notifications of a complete batch, and adds their record to its changes.
    async fn record_notifications(
        &mut self,
        storage: &Storage,
        space: Space,
    ) -> Result<Option<(Publication, Vec<Awaited>)>, ServeError> {
        let (notifications, awaited) = std::mem::take(&mut self.draft.batch.notifications).into_parts();
        if notifications.is_empty() {
            return Ok(None);
        }
        debug_assert_ne!(space, Space::Full, "a batch that cannot be written has no notifications");
        let key = Publication::key();
        let cached = self.draft.peek(&key).cloned();
        let earlier = match cached {
            Some(entry) => entry,
            None => Box::pin(storage.read_record(&key)).await?.0,
        };
        let previous = earlier.value.as_ref().map(Publication::decode).transpose()?.map_or(0, |earlier| earlier.last);

        let draft = &mut self.draft;
        let last = draft.batch.next_number() + notifications.len() as u64 - 1;
        draft.batch.header.number = last;
        let publication = Publication { previous, last, notifications };
        let bytes_max = if space == Space::Available { RECORDED_NOTIFICATIONS_BYTES_MAX } else { 0 };
        draft.put(key, Some(LiveValue { value: publication.encode(bytes_max), expires_at: None }), None);
        Ok(Some((publication, awaited)))
    }

    /// Publishes the notifications in a register that has just been read. Their sequencer may not know that they are
    /// committed. Those that have left the register need no repetition, because the batch that has removed them has
    /// come this way.
    fn repeat_notifications(&mut self, register: &Register) -> Result<(), ServeError> {
        let Some(Entry { value: Some(record), stamp, .. }) = register.unapplied.get(&Publication::key()) else {
            return Ok(());
        };
        let publication = Publication::decode(record)?;
        if publication.last > self.published {
            let is_stale = stamp.wall_ms().saturating_add(millis(STALE_AGE)) < self.coordinator.env.wall_ms();
            coverage::reached_if(!is_stale, Branch::AtomicNotificationsRepeated);
            self.publish(publication, if is_stale { Origin::StaleRepeat } else { Origin::Repeat })?;
        }
        Ok(())
    }

    fn publish(&mut self, publication: Publication, origin: Origin) -> Result<Vec<Receivers>, ServeError> {
        let publisher = self.coordinator.publisher.get().cloned();
        let publisher = publisher.ok_or_else(|| ServeError::Unavailable("the node is starting".into()))?;
        let last = publication.last;
        let items = publication.into_items(&self.place.keyspace, origin);
        let receivers = publisher.publish_committed(items, self.coordinator.timeouts.replica / 2)?;
        self.published = last;
        Ok(receivers)
    }

    /// Delays the responses to the bundles with messages until the other nodes have received those messages. A client's
    /// next message, which may come from another node's log, then cannot overtake them.
    fn respond_after_delivery(&mut self, awaited: &[Awaited], receivers: Vec<Receivers>) {
        debug_assert_eq!(awaited.len(), receivers.len(), "each message has a future");
        let mut receivers = receivers.into_iter();
        let bundle = |awaited: &Awaited| (awaited.source.session, awaited.source.sequence);
        for messages in awaited.chunk_by(|one, next| bundle(one) == bundle(next)) {
            let receivers = receivers.by_ref().take(messages.len()).collect();
            let Some((respond, mut outcomes)) = self.runner.take_response(messages[0].source) else { continue };
            let messages = messages.to_vec();
            self.coordinator.env.spawn("atomic-publish", async move {
                notifications::add_receivers(&mut outcomes, &messages, receivers).await;
                drop(respond.send(Response::Reply(Ok(BundleReply::Done(outcomes)))));
            });
        }
    }

    /// Adds the changes of the staged record to a register that has just been read.
    async fn resolve(&mut self, storage: &Storage, register: &mut Register) -> Result<(), ServeError> {
        self.staged = None;
        let Some(reference) = register.reference else { return Ok(()) };
        self.is_bloated = true;
        match Box::pin(StagedRecord::read(storage, reference)).await? {
            Some((record, changes)) => {
                register.resolve(changes);
                self.staged = Some(record);
            }
            None => register.reference = None,
        }
        Ok(())
    }

    /// Checks whether the batch's changes should go into a staged record.
    fn should_stage(&self, storage: &Storage, space: Space) -> bool {
        // A staged record needs a new key, which an owner that is short of space may reject. The register's key
        // already exists, so the changes stay in the register in that case.
        exceeds_register(storage, self.draft.batch.changes.bytes()) && space == Space::Available
    }

    /// Replaces the register with the result of the batch, if it is unchanged. `staged` holds the batch's changes.
    async fn propose(
        &mut self,
        storage: &Storage,
        context: KeyContext,
        staged: Option<Arc<StagedRecord>>,
    ) -> Result<KeyContext, ServeError> {
        // A register has room for one reference, and for few changes.
        let is_crowded = |draft: &DraftState| {
            staged.is_some() && draft.register.reference.is_some()
                || exceeds_register(storage, draft.register.carried_bytes())
        };
        while is_crowded(&self.draft) && !self.applying.is_empty() {
            self.finish_applying_or_log().await;
        }
        if is_crowded(&self.draft) {
            self.flush(storage).await?;
        }
        if !self.draft.batch.header.snapshots.is_empty() {
            Box::pin(before_images::store(storage, &mut self.draft, self.coordinator.timeouts.replica)).await?;
        }

        let value = {
            let draft = &self.draft;
            // A header must identify one state, so the numbers of undone changes are not stored on their own.
            let header = if draft.is_changed() { &draft.batch.header } else { &draft.register.header };
            match &staged {
                Some(record) => {
                    record.keep();
                    draft.register.encode_staged(header, &draft.batch.changes, record.reference)
                }
                None => draft.register.encode_with(header, &draft.batch.changes),
            }
        };
        let has_reference = staged.is_some() || self.staged.is_some();
        // A register that has only its header cannot shrink, however large that is.
        let has_changes = !self.draft.batch.changes.is_empty() || !self.draft.register.unapplied.is_empty();
        let is_large = value.len() > Knob::RegisterSize.size(IDLE_REGISTER_BYTES_MAX);
        self.is_bloated = has_reference || has_changes && is_large;
        let context = self.write_register(storage, value, context).await?;
        if let Some(record) = staged {
            self.draft.register.reference = Some(record.reference);
            self.stager.on_chosen(&record);
            self.staged = Some(record);
        }
        Ok(context)
    }

    /// Replaces the register if it is unchanged, even if the layout changes meanwhile.
    async fn write_register(
        &self,
        storage: &Storage,
        value: Blob,
        context: KeyContext,
    ) -> Result<KeyContext, ServeError> {
        let request = self.coordinator.next_id();
        let error = match storage.write_register(request, value.clone(), context.clone()).await {
            Ok(context) => return Ok(context),
            Err(error) => error,
        };
        let has_new_layout = self.coordinator.view().version() > storage.view.version();
        let repetition = storage.write_register(request, value, context);
        Box::pin(resume_write(error, has_new_layout, repetition)).await
    }

    /// Ends a batch whose register was chosen or confirmed, and schedules the work that follows from it.
    fn commit_draft(&mut self, storage: &Storage) {
        let batch = self.draft.commit();
        self.draft.drop_cache_if_short(&self.coordinator.replica.headroom);

        // A quota is enforced with the counts of the records, so they should not lag.
        let mut due = Instant::now() + if batch.quota.is_some() { Duration::ZERO } else { APPLY_DELAY };
        if let Some(earlier) = self.unapplied.take() {
            due = due.min(earlier.due);
        }
        if !self.draft.register.unapplied.is_empty() {
            self.unapplied = Some(Unapplied { guard: storage.scope.work.clone(), due });
        }

        for key in batch.reads.into_iter().flatten() {
            self.coordinator.replica.record_read(&self.place.keyspace.key(&key));
        }
        for root_key in batch.orphans {
            // If the queue is full, the periodic sweep finds the collection.
            drop(self.orphans.try_send((self.place.clone(), root_key)));
        }
    }

    /// Checks that the register is unchanged, and returns its current context.
    async fn confirm(&self, storage: &Storage) -> Result<KeyContext, ServeError> {
        let (value, context) = storage.read_register().await?;
        let header = value.as_ref().map_or_else(|| Ok(RegisterHeader::default()), RegisterHeader::decode)?;
        if header != self.draft.register.header {
            return Err(ServeError::Condition("another sequencer has changed the register".to_owned()));
        }
        Ok(context)
    }

    /// Starts a batch in the draft.
    fn begin(&mut self, storage: &Storage, space: Space) -> Result<Environment, ServeError> {
        let Storage { coordinator, place, view, .. } = storage;
        let time = coordinator.env.time_bounds().ok_or_else(ServeError::unknown_time)?;
        let now_ms = time.earliest_ms;
        let policy = policy(view, &place.namespace)?;
        let quota = coordinator.replica.quota_check(&place.register.storage_key.key);
        // To know its growth, a write must load the old value. A cache that can evict is spared that.
        let growth_quota = quota.clone().filter(QuotaCheck::limits_growth);
        self.draft.begin(now_ms, growth_quota, view.catalog().quota(&place.namespace).eviction.is_lru());
        // Publishing needs a write of the register.
        if space != Space::Full {
            let notifications = &mut self.draft.batch.notifications;
            notifications.accepts_messages = true;
            notifications.event_flags = view.catalog().keyspace_events;
        }

        self.draft.batch.memory = BatchMemory::new(coordinator.replica.headroom.clone());
        self.runner.quota = quota;
        self.runner.responsive.insert(coordinator.id, true);

        let default_expiry = policy.ttl.map(|ttl| time.latest_ms.saturating_add(millis(ttl)));
        Ok(Environment {
            draft: self.lent_draft.clone(),
            interpreter: coordinator.interpreter.get().cloned(),
            now_ms,
            ttl_start_ms: time.latest_ms,
            default_expiry,
            stored_bytes: self.stored_bytes.clone(),
            reply_memory: coordinator.reply_memory.clone(),
        })
    }

    /// Runs transactions until the batch is complete or needs something.
    async fn run_transactions(
        &mut self,
        environment: &Environment,
        prefers_disk: bool,
        deadline: Instant,
    ) -> Result<Pause, ServeError> {
        let has_loaded = self.draft.batch.loaded_bytes > 0;
        let is_on_worker = prefers_disk || self.runner.is_expensive(environment, self.draft.batch.loaded_bytes);
        // Most batches find all their keys without guesses, and would only read the local records twice.
        if is_on_worker || has_loaded {
            let records = LocalRecords::new(self.coordinator.clone(), self.place.clone(), is_on_worker, prefers_disk);
            self.draft.batch.guesser = Some(Box::new(records));
        }

        std::mem::swap(&mut self.draft, &mut environment.draft.lock());
        let pause = if is_on_worker {
            self.run_on_worker(environment, deadline).await
        } else {
            Ok(self.runner.run(environment))
        };
        std::mem::swap(&mut self.draft, &mut environment.draft.lock());
        pause
    }

    async fn run_on_worker(&mut self, environment: &Environment, deadline: Instant) -> Result<Pause, ServeError> {
        // The job only borrows the runner, whose requests must get their responses even if the job never starts.
        let runner = Arc::new(Mutex::new(std::mem::take(&mut self.runner)));
        let job = {
            let runner = runner.clone();
            let environment = environment.clone();
            move || runner.lock().run(&environment)
        };
        let mut run = std::pin::pin!(self.coordinator.run_scripts(deadline, job));
        let pause = loop {
            match timeout(LONG_RUN_TIME, &mut run).await {
                Ok(pause) => break pause,
                Err(_) => self.elector.announce_long_batch(),
            }
        };
        self.runner = std::mem::take(&mut runner.lock());
        pause
    }

    /// Waits until the node has counted the changes of the earlier batches, and gives the batch the new usage.
    async fn refresh_usage(&mut self, storage: &Storage) -> Result<(), ServeError> {
        self.flush(storage).await?;
        let replica = &self.coordinator.replica;
        replica.wait_for_usage().await;

        let quota = replica.quota_check(&self.place.register.storage_key.key);
        let draft = &mut self.draft;
        draft.set_quota(quota.filter(QuotaCheck::limits_growth));
        draft.is_usage_stale = false;
        Ok(())
    }

    /// Provides what the draft needs. Only the first `required` keys are certain to be used.
    async fn load(&mut self, storage: &Storage, required: usize) -> Result<(), ServeError> {
        let mut needs = std::mem::take(&mut self.draft.batch.needs);
        let keys = needs.take_keys();
        debug_assert!(required <= keys.len(), "looking ahead only adds keys");
        self.completeness.on_load(!needs.listings.is_empty());
        // A scan reads only records, so it would miss the changes in the register.
        if needs.flush || needs.key_count || !needs.listings.is_empty() {
            self.flush(storage).await?;
        }
        // A listing at a later time would omit keys that the batch's transactions can still read.
        let now_ms = self.draft.batch.now_ms;
        if needs.key_count {
            let is_first_attempt = self.draft.batch.key_count == KeyCount::Unknown;
            let count = Box::pin(storage.count(now_ms, is_first_attempt)).await?;
            self.draft.batch.key_count = count.map_or(KeyCount::Slow, KeyCount::Exact);
        }
        let flushed = Flushed::new(self.draft.register.header.flush_number());
        for ((prefix, cursor), count) in std::mem::take(&mut needs.listings) {
            let buckets = storage.list(&prefix, cursor, count, now_ms, &flushed).await?;
            let draft = &mut self.draft;
            draft.batch.load_listing(self.coordinator.locator, &self.place.keyspace, prefix, buckets);
            if draft.batch.loaded_bytes > Knob::TransactionSize.size(limits::ATOMIC_LOADED_BYTES_MAX) {
                break;
            }
        }

        // Even without memory, each load makes progress, because a removal must complete.
        let unconditional_bytes = self.draft.batch.loaded_bytes + Knob::TransactionSize.size(READ_AHEAD_BYTES);
        let headers = &needs.headers;
        let read = |key: Bytes| async move {
            let found = if headers.contains(&key) {
                storage.read_header(&key).await
            } else {
                storage.read_record(&key).await.map(|(entry, is_inherited)| (entry.into(), is_inherited))
            };
            found.map(|found| (key, found))
        };
        let mut reads = stream::iter(keys).map(read).buffered(CONCURRENT_READS).enumerate();
        while let Some((index, read)) = reads.next().await {
            let (key, (found, is_inherited)) = match read {
                Err(_) if index >= required => break,
                read => read?,
            };
            let draft = &mut self.draft;
            let has_memory = draft.batch.memory.count_load(register::size(&key, &found.entry), index < required);
            let has_room = if found.omitted_bytes == 0 {
                draft.load(key, found.entry, is_inherited)
            } else {
                draft.batch.load_header(key, found);
                true
            };
            let limit = if index + 1 < required {
                Knob::TransactionSize.size(limits::ATOMIC_LOADED_BYTES_MAX)
            } else {
                Knob::TransactionSize.size(READ_AHEAD_BYTES)
            };
            let may_continue = has_memory || index + 1 < required && draft.batch.loaded_bytes <= unconditional_bytes;
            if !has_room || !may_continue || draft.batch.loaded_bytes > limit {
                self.runner.is_closed |= !has_room && index < required;
                break;
            }
        }

        drop(reads);
        if required >= MANY_KEYS {
            self.coordinator.env.blocking(move || drop(needs)).await;
        }
        Ok(())
    }

    /// Checks whether another task may store changes. The changes of a staged record need a task that has all others too.
    fn can_start_applying(&self) -> bool {
        self.applying.is_empty() || self.applying.len() < APPLY_TASKS_MAX && self.staged.is_none()
    }

    /// Returns the changes of the register that no task is storing.
    fn waiting_changes(&self) -> impl Iterator<Item = (&Bytes, &Entry)> {
        let started = self.applying.back().map(|applying| applying.number);
        self.draft.register.unapplied.iter().filter(move |(_, entry)| Some(entry.version) > started)
    }

    /// Starts storing the register's changes as records in the background, if they are due.
    fn apply_if_due(&mut self, now: Instant) {
        let Some(Unapplied { due, .. }) = self.unapplied.as_ref().filter(|_| self.can_start_applying()) else { return };
        let bytes = || self.waiting_changes().map(|(key, entry)| register::size(key, entry)).sum::<usize>();
        let is_due = *due <= now || bytes() >= Knob::RegisterSize.size(APPLY_BYTES);
        if let Some(unapplied) = self.unapplied.take_if(|_| is_due) {
            self.start_applying(unapplied.guard);
        }
    }

    fn start_applying(&mut self, work: WorkGuard) {
        debug_assert!(self.can_start_applying());
        let changes: Changes = self.waiting_changes().map(|(key, entry)| (key.clone(), entry.clone())).collect();
        if changes.is_empty() {
            return;
        }
        let (sender, result) = oneshot::channel();
        let (ack_sender, local_ack) = mpsc::channel(1);
        let storage = Storage::open(&self.coordinator, &self.place, work, Instant::now());
        let storage = storage.map(|storage| storage.with_local_ack(ack_sender));
        let staged = self.staged.clone();
        self.coordinator.env.spawn("atomic-apply", async move {
            let applied = match (storage, staged) {
                (Ok(storage), Some(record)) => record.apply(&storage, &changes).await,
                (Ok(storage), None) => storage.apply(&changes).await,
                (Err(error), _) => Err(error),
            };
            drop(sender.send(applied.map(|()| Applied { changes, local_ack })));
        });
        self.applying.push_back(Applying { number: self.draft.register.header.number, result });
    }

    /// Waits until the changes of the oldest task have reached a majority. This is cancel safe.
    async fn finish_applying(&mut self) -> Result<(), ServeError> {
        let Some(applying) = self.applying.front_mut() else { return Ok(()) };
        let result = (&mut applying.result).await;
        self.applying.pop_front();
        let result = result.unwrap_or_else(|_| Err(ServeError::Unavailable(stopped_midway().to_string().into())));
        // After a failure, the next task stores all changes again.
        let Applied { changes: applied, local_ack } = result.inspect_err(|_| self.applying.clear())?;
        self.completeness.on_applied(local_ack);
        let draft = &mut self.draft;
        draft.mark_applied(&applied);
        // All changes that the register had when the task started are now stored. They include the whole staged record,
        // unless that record was chosen later, in which case all applied changes have lower numbers.
        if draft
            .register
            .reference
            .take_if(|reference| applied.iter().any(|(_, entry)| entry.version >= reference.first))
            .is_some()
        {
            self.staged = None;
        }
        Ok(())
    }

    async fn finish_applying_or_log(&mut self) {
        if let Err(error) = self.finish_applying().await {
            // The changes stay in the register, so the next batch tries again.
            tracing::debug!(namespace = %self.place.namespace, %error, "failed to store changes as records; will retry");
        }
    }

    /// Stores the register's changes as records.
    async fn flush(&mut self, storage: &Storage) -> Result<(), ServeError> {
        while !self.applying.is_empty() {
            self.finish_applying_or_log().await;
        }
        if self.draft.register.unapplied.is_empty() {
            return Ok(());
        }
        let work = match self.unapplied.take() {
            Some(unapplied) => unapplied.guard,
            // The changes may be stored only under a guard from before the register was last known to be current.
            None => {
                self.confirm(storage).await?;
                storage.scope.work.clone()
            }
        };
        self.start_applying(work);
        self.finish_applying().await
    }
}

/// Returns the error for a bundle whose sequencer the owners have replaced.
pub(super) fn replaced() -> ServeError {
    ServeError::Unavailable("the owners of the atomic namespace have chosen another sequencer".into())
}

/// Handles a write of the register that has failed with `error`, and repeats it if a new layout has stopped it halfway. The next
/// batch would have to complete the proposal anyway, and the bundles of this one would meanwhile have lost their turn.
async fn resume_write(
    error: ServeError,
    has_new_layout: bool,
    repetition: impl Future<Output = Result<KeyContext, ServeError>>,
) -> Result<KeyContext, ServeError> {
    if !(has_new_layout && error.has_old_layout() && error.may_have_applied()) {
        return Err(error);
    }
    coverage::reached(Branch::AtomicWriteResumed);
    // The error of the repetition says nothing about the first write, which may have been applied.
    repetition.await.map_err(|later| {
        tracing::debug!(error = %later, "failed to repeat a write of the register under a new layout");
        error
    })
}

#[cfg(test)]
mod tests;
