//! A sequencer's access to the register and the records of its namespace.
//!
//! The sequencer is the [leader](Submitter::Leader) of the register. It has already checked the quota, waited for
//! evictions and reserved memory for the changes that it writes there.
//!
//! An owner that has the previous register, or is about to get it, is sent only a delta. It gets the whole register if
//! the checksum of the result is wrong. After 50 ms or 12 KiB, the sequencer stores the register's changes as records.
//! Expiry is a change like any other, so an expired key stays absent, unless full stores cannot record that.
//!
//! A change leaves the register only once a majority has stored its record. Three rules keep that record from being
//! lost:
//!
//! - An owner that has lost its disk fences the others before it copies from them, which voids the acknowledgements
//!   that a sequencer is collecting.
//! - A corrupt record may be replaced with an outdated one, so its owner fails reads of that key until it has
//!   recovered.
//! - Tombstone collection waits for the reads and records in flight, so a late one cannot bring a deleted key back.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::knobs::Knob;
use dynamomini_coordinator::consensus::{Fitness, Submitter};
use dynamomini_coordinator::quorum::{Tally, Verdict};
use dynamomini_coordinator::read_level::{ReadLevel, ReadMode};
use dynamomini_coordinator::scope::{OwnedScope, StageTimings};
use dynamomini_coordinator::{
    Coordinator, consensus, count, get, has_quorums, keyspace, policy, quorum_error, recreated, ring, scan,
    write_obstacle,
};
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peers::{CallOptions, PeerError, unexpected};
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record;
use dynamomini_model::record::PartialState;
use dynamomini_model::types::{Bucket, ConflictPolicy, Consistency, Namespace, NodeId, TraceId};
use dynamomini_model::version::{RequestId, Siblings};
use dynamomini_placement::quorum::{Quorum, SiteMajorities};
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::Apply;
use dynamomini_replica::fetch::FetchOptions;
use dynamomini_replica::in_flight::WorkGuard;
use dynamomini_replica::locator::{KeyLocation, Owners, key_ref};
use dynamomini_replica::stored::decode_one;
use dynamomini_storage::StorageKey;
use dynamomini_wire::atomic::{Entry, StagedRequest, StagedStep};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::{Applied, Operation, Submission, Write};
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc::{Fetched, KeyContext, ReplicaWrite, Reply, Request, ScanCursor, ScanReply, ScanRequest};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use crate::completeness::Completeness;
use crate::draft::{Guesser, PartialEntry, TransactionState};
use crate::flushed::Flushed;
use crate::listing::Buckets;
use crate::{limits, listing};

/// The number of records in one message to an owner.
const MESSAGE_RECORDS: usize = limits::STORE_BATCH_MAX;
/// The time that an owner gets to store a message, in replica timeouts, in addition to a microsecond per byte.
const MESSAGE_TIMEOUTS: u32 = 4;
/// The number of keys that are read concurrently.
pub(super) const CONCURRENT_READS: usize = 128;
/// The number of keys that a listing requests at least, because a smaller page would not be cheaper.
const LISTED_KEYS_MIN: usize = 100;
/// A listing ends with the bucket in which its keys reach this size.
const LISTED_BYTES: usize = 4 * 1024 * 1024;
/// The size at which the guesses between two loads end, on a network thread and on a worker thread.
const GUESSED_BYTES: usize = 1024 * 1024;
const GUESSED_BYTES_ON_WORKER: usize = 16 * 1024 * 1024;
/// The number of runs after which a transaction evidently follows a chain of keys, so that guesses may wait for the disk.
const RUNS_BEFORE_DISK_GUESSES: usize = 2;
/// The number of runs after which guesses may query a Redis server, which takes a round trip each. Reading the pages of a
/// few collections needs fewer runs.
const RUNS_BEFORE_SERVER_GUESSES: usize = 16;
/// A run may wait for that server as long as all earlier runs have taken, or for this time. A chain thus needs few runs,
/// and keys that form no chain, which are loaded faster together, at most double the time.
const SERVER_GUESS_TIME_MIN: Duration = Duration::from_millis(50);
/// The round trip from which reading a majority takes much longer than several reads from a disk.
const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(20);
/// The placeholder request ID of a change that did not come from a native client.
const NO_REQUEST: RequestId = RequestId { client: 0, sequence: 0 };

/// One incarnation of an atomic namespace.
#[derive(Debug, Clone)]
pub(super) struct Place {
    pub(super) namespace: Namespace,
    pub(super) keyspace: Keyspace,
    pub(super) register: KeyLocation,
}

impl Place {
    pub(super) fn new(base: &NodeHandles, view: &ClusterView, namespace: &Namespace) -> Result<Self, ServeError> {
        let keyspace = keyspace(view, namespace)?.clone();
        let register = base.locator.locate(&keyspace, &InternalKey::Register.key(&[]));
        Ok(Self { namespace: namespace.clone(), keyspace, register })
    }

    /// Returns the owners of the register, which also own every other key of the namespace.
    pub(super) fn owners<'a>(&self, view: &'a ClusterView) -> Owners<'a> {
        Owners::at(view, &self.namespace, self.register.position)
    }

    /// Returns the record that stores a change.
    pub(super) fn encode(&self, base: &NodeHandles, key: &[u8], entry: &Entry) -> (StorageKey, Bytes) {
        let storage_key = base.locator.locate(&self.keyspace, key).storage_key;
        let record = record::encode(base.locator.hash(), &storage_key.key, &state_of(entry));
        (storage_key, record)
    }

    /// Checks that the namespace has not been dropped.
    pub(super) fn check(&self, view: &ClusterView) -> Result<(), ServeError> {
        if *keyspace(view, &self.namespace)? == self.keyspace { Ok(()) } else { Err(recreated(&self.namespace)) }
    }
}

/// A period of work on a namespace under one layout. Garbage collection and ownership changes wait for its end.
#[derive(Clone)]
pub(super) struct Storage {
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) place: Arc<Place>,
    pub(super) view: Arc<ClusterView>,
    pub(super) scope: OwnedScope,
    /// The partitions for which the local store stands in for a majority. Only a batch that knows the register has any.
    pub(super) completeness: Option<Arc<Completeness>>,
    /// Notified when the local store has done its part of [`Self::on_majority`].
    local_ack: Option<mpsc::Sender<()>>,
    _layout_guard: WorkGuard,
}

impl Storage {
    /// Starts a period of work. `work` is the guard for garbage collection, which may have been taken earlier.
    pub(super) fn open(
        coordinator: &Arc<Coordinator>,
        place: &Arc<Place>,
        work: WorkGuard,
        deadline: Instant,
    ) -> Result<Self, ServeError> {
        // Read the view only after taking the guard, so that an ownership change cannot miss this work.
        let layout_guard = coordinator.layout_users.begin();
        let view = coordinator.view();
        let arrived = Instant::now();
        let stages = StageTimings::default();
        place.check(&view)?;
        // A trace ID marks the requests as ones that clients wait for.
        let id = coordinator.next_id();
        let trace = TraceId(id.client.wrapping_add(id.sequence));
        let scope = OwnedScope { trace, arrived, sent: None, deadline, layout: view.version(), stages, work };
        Ok(Self {
            coordinator: coordinator.clone(),
            place: place.clone(),
            view,
            scope,
            completeness: None,
            local_ack: None,
            _layout_guard: layout_guard,
        })
    }

    /// Returns a handle that reports the local store's success. It must be used for only one call of [`Self::on_majority`].
    pub(super) fn with_local_ack(self, sender: mpsc::Sender<()>) -> Self {
        Self { local_ack: Some(sender), ..self }
    }

    fn majority(&self) -> Result<[Quorum; 2], ServeError> {
        let Self { place, view, .. } = self;
        Ok(consensus::majority(view, policy(view, &place.namespace)?, place.owners(view)))
    }

    /// Checks whether guesses from the disk would save time, given the duration of the batch's latest read. Without them,
    /// each level of a collection takes another round trip.
    pub(super) fn is_disk_faster(&self, last_read_time: Duration) -> bool {
        let Self { coordinator, place, view, .. } = self;
        if last_read_time < DISTANT_ROUND_TRIP || consensus::fitness(coordinator, coordinator.id) != Fitness::Healthy {
            return false;
        }
        let is_near = |node: &&NodeId| {
            let peer = coordinator.peer(**node);
            **node == coordinator.id || peer.is_connected() && peer.rtt().is_some_and(|rtt| rtt < DISTANT_ROUND_TRIP)
        };
        let owners = place.owners(view).read;
        owners.iter().filter(is_near).count() <= owners.len() / 2
    }

    /// Reads the register linearizably. Returns its value, and the context for a conditional write.
    pub(super) async fn read_register(&self) -> Result<(Option<Bytes>, KeyContext), ServeError> {
        let Self { coordinator, place, view, .. } = self;
        let location = &place.register;
        let needed = self.majority()?[0];
        let ring = ring(view, &place.namespace)?;
        let policy = policy(view, &place.namespace)?;
        let owners = Owners::at(view, &place.namespace, location.position);
        let level = ReadLevel::strongest(policy, owners, needed, true);
        let state = get::read_as_leader(coordinator, ring, &location.storage_key, level, self.scope.borrow());
        let state = state.await.map_err(unapplied)?;
        let mut read = get::to_get_result(ConflictPolicy::LastWriteWins, location.position, &state, 0);
        Ok((read.siblings.pop().map(|sibling| sibling.value.0), read.context))
    }

    /// Replaces the register if it is unchanged since `context` was obtained. Returns the context of the new value.
    /// A repetition with the same `request` also succeeds if the earlier write has been applied.
    pub(super) async fn write_register(
        &self,
        request: RequestId,
        value: Blob,
        context: KeyContext,
    ) -> Result<KeyContext, ServeError> {
        let position = context.position;
        let write = Write::if_current(request, Some(value), context);
        let submission = Submission {
            namespace: self.place.namespace.clone(),
            key: Blob(InternalKey::Register.key(&[])),
            operation: Operation::Write(write),
            replicas: 0,
            sites: SiteMajorities::None,
            sloppy: false,
            age_ms: 0,
            forwarded: None,
            known_values: None,
        };
        let start = |scope, respond| consensus::run(&self.coordinator, submission, Submitter::Leader, scope, respond);
        let Applied::Written { ballot, is_current, .. } = self.scope.borrow().wait_for(start).await? else {
            return Err(ServeError::Internal("a write returned an unexpected result type".to_owned()));
        };

        // Without the ballot, the context matches no state of the register, so the next batch reads it again.
        let mut context = KeyContext { position, ..KeyContext::default() };
        context.record_write(request);
        if is_current {
            context.context.add(ballot.dot());
        }
        Ok(context)
    }

    /// Reads a key from the local store, if that has every change of it. After an error or a delay, the caller reads a
    /// majority instead, which also reports and repairs a corrupt record.
    async fn read_local(&self, key: &[u8], header_only: bool) -> Option<PartialState> {
        let Self { coordinator, place, view, scope, completeness, .. } = self;
        let completeness = completeness.as_ref()?;
        // These records are not stored as changes, so nothing tracks whether the local store has received them.
        if matches!(InternalKey::of(key), Some(InternalKey::Register | InternalKey::BeforeImage | InternalKey::Staged))
        {
            return None;
        }
        // A read from memory never waits, and a long load must not hold up the thread's other tasks.
        tokio::task::coop::consume_budget().await;

        let KeyLocation { position, storage_key } = coordinator.locator.locate(&place.keyspace, key);
        let generation = completeness.generation();
        if !completeness.includes(view.partitions().of(position)) {
            return None;
        }
        let options = FetchOptions { digest_only: false, confirmed: false, header_only };
        let fetch = Box::pin(coordinator.replica.fetch_one(storage_key.clone(), options, scope.deadline));
        let found = timeout(coordinator.timeouts.hedge, fetch).await.ok()?.ok()?;
        let state = match found.fetched {
            Fetched::Missing => PartialState::default(),
            Fetched::Record(Blob(header)) if header_only && record::is_header_only(&header) => {
                PartialState::decode(&header).ok()?
            }
            Fetched::Record(Blob(record)) => {
                decode_one(coordinator.locator.hash(), &storage_key.key, &record, found.is_checked).ok()?.into()
            }
            Fetched::Digest(_) | Fetched::Unconfirmed => return None,
        };
        (completeness.generation() == generation).then_some(state)
    }

    /// Reads the latest stored change of a key. Also returns whether its record is from before the namespace became atomic.
    pub(super) async fn read_record(&self, key: &[u8]) -> Result<(Entry, bool), ServeError> {
        let state = match self.read_local(key, false).await {
            Some(found) => found.state,
            None => self.read_majority(key).await?,
        };
        Ok((entry_of(&state), !state.versions().is_empty() && state.change_number() == 0))
    }

    /// Returns the merged records that a majority has for a key.
    pub(super) async fn read_majority(&self, key: &[u8]) -> Result<Siblings, ServeError> {
        let Self { coordinator, place, view, .. } = self;
        let storage_key = coordinator.locator.locate(&place.keyspace, key).storage_key;
        let ring = ring(view, &place.namespace)?;
        let level = ReadLevel { needed: self.majority()?[0], mode: ReadMode::Plain };
        get::read(coordinator, ring, &storage_key, level, self.scope.borrow()).await.map_err(unapplied)
    }

    /// Like [`Self::read_record`], but a large value is cut short, unless its record is from before the namespace became
    /// atomic.
    pub(super) async fn read_header(&self, key: &[u8]) -> Result<(PartialEntry, bool), ServeError> {
        let Self { coordinator, place, view, .. } = self;
        let storage_key = coordinator.locator.locate(&place.keyspace, key).storage_key;
        let ring = ring(view, &place.namespace)?;
        let level = ReadLevel { needed: self.majority()?[0], mode: ReadMode::Plain };
        let found = match self.read_local(key, true).await {
            Some(found) => found,
            None => {
                let read = get::read_header(coordinator, ring, &storage_key, level, self.scope.borrow());
                read.await.map_err(unapplied)?
            }
        };
        if !found.state.versions().is_empty() && found.state.change_number() == 0 {
            let (entry, is_inherited) = Box::pin(self.read_record(key)).await?;
            return Ok((entry.into(), is_inherited));
        }
        let omitted_bytes = found.state.latest(0).map_or(0, |version| found.omitted_bytes(version.dot));
        Ok((PartialEntry { entry: entry_of(&found.state), omitted_bytes }, false))
    }

    /// Counts the keys that are live at `now_ms`. Returns `None` if that takes too long, which with
    /// `is_hurried` is a quarter of a replica timeout.
    pub(super) async fn count(&self, now_ms: u64, is_hurried: bool) -> Result<Option<usize>, ServeError> {
        let Self { coordinator, place, .. } = self;
        let mut scope = self.scope.borrow();
        if is_hurried {
            scope.deadline = scope.deadline.min(Instant::now() + coordinator.timeouts.replica / 2);
        }
        let mut completeness = self.completeness.as_deref();
        loop {
            let generation = completeness.map(Completeness::generation);
            let is_complete = move |partition| completeness.is_some_and(|known| known.includes(partition));
            let level = Some(Consistency::Quorum);
            let counted = count(coordinator, &place.namespace, level, now_ms, u64::MAX, &is_complete, scope).await;
            let counted = counted.map_err(unapplied)?;
            if completeness.take().map(Completeness::generation) == generation {
                return Ok(counted.is_exact().then(|| usize::try_from(counted.keys).unwrap_or(usize::MAX)));
            }
        }
    }

    /// Reads one page of the keys that start with `prefix` and are live at `now_ms`.
    pub(super) async fn scan_keys(
        &self,
        prefix: &[u8],
        cursor: Option<ScanCursor>,
        limit: usize,
        now_ms: u64,
    ) -> Result<ScanReply, ServeError> {
        let request = ScanRequest {
            namespace: self.place.namespace.clone(),
            prefix: Blob::copy(prefix),
            cursor,
            limit: u32::try_from(limit).unwrap_or(u32::MAX),
            r: Some(Consistency::Quorum),
            keys_only: true,
        };
        let mut completeness = self.completeness.as_deref();
        loop {
            let generation = completeness.map(Completeness::generation);
            let is_complete = move |partition| completeness.is_some_and(|known| known.includes(partition));
            let read = scan::scan(
                &self.coordinator,
                request.clone(),
                scan::PageEnd::AtLimit,
                now_ms,
                &is_complete,
                self.scope.borrow(),
            );
            let page = Box::pin(read).await.map_err(unapplied)?;
            // If the local store has lost records meanwhile, the page is read again from a majority.
            if completeness.take().map(Completeness::generation) == generation {
                return Ok(page);
            }
        }
    }

    /// Lists the keys that start with `prefix` and are live at `now_ms`, in whole buckets from `cursor` on. Stops once it
    /// has `count` keys, or has reached the limits of one listing.
    pub(super) async fn list(
        &self,
        prefix: &Bytes,
        cursor: u64,
        count: usize,
        now_ms: u64,
        flushed: &Flushed,
    ) -> Result<Buckets, ServeError> {
        let Self { coordinator, place, .. } = self;
        let locator = &coordinator.locator;
        let first = listing::first_bucket(locator, cursor);
        let until = Instant::now() + coordinator.timeouts.replica;
        let mut buckets = Buckets::new();
        let mut found = 0;
        let mut bytes = 0;
        let mut cursor = Some(ScanCursor { bucket: Bucket(first), after: None });
        let end = loop {
            // Beyond `count`, the pages grow so that the rest of a large bucket needs few requests.
            let limit = count.saturating_sub(found).max(found).max(Knob::ListingSize.size(LISTED_KEYS_MIN));
            let mut page = self.scan_keys(prefix, cursor, limit, now_ms).await?;
            flushed.remove_from(&mut page);
            for (Blob(key), _) in page.items {
                found += 1;
                bytes += key.len();
                buckets.entry(locator.locate(&place.keyspace, &key).storage_key.bucket.0).or_default().push(key);
            }

            cursor = page.next;
            let Some(ScanCursor { bucket: Bucket(unfinished), .. }) = cursor else { break locator.buckets().count() };
            let complete = found - buckets.get(&unfinished).map_or(0, Vec::len);
            if unfinished > first && (complete >= count || bytes >= LISTED_BYTES || Instant::now() >= until) {
                break unfinished;
            }
            tokio::task::yield_now().await;
        };
        Ok((first..end).map(|bucket| (bucket, buckets.remove(&bucket).unwrap_or_default())).collect())
    }

    /// Stores chosen changes or before-images as records on a majority of the owners. The other owners get them in the
    /// background.
    pub(super) async fn apply(&self, changes: &[(Bytes, Entry)]) -> Result<(), ServeError> {
        let records: Arc<[(StorageKey, Bytes)]> =
            changes.iter().map(|(key, entry)| self.place.encode(&self.coordinator, key, entry)).collect();
        let send = |owner: Owner| {
            let records = records.clone();
            async move { owner.store(&records).await }.boxed()
        };
        self.on_majority(&send).await
    }

    /// Makes every owner store something, and waits until a majority has done so.
    pub(super) async fn on_majority(
        &self,
        send: &(dyn Fn(Owner) -> BoxFuture<'static, Result<(), PeerError>> + Sync),
    ) -> Result<(), ServeError> {
        let coordinator = &self.coordinator;
        let majority = self.majority()?;
        let owners = self.place.owners(&self.view);
        let mut tally = Tally::default();
        let mut down = Vec::new();
        for node in owners.iter() {
            // A chosen change must be stored, so it is offered to a full owner too.
            if let Some(reason) = write_obstacle(coordinator, node, true) {
                tally.fail(node, reason, false);
                down.push(node);
            } else {
                tally.ask(node);
            }
        }

        let fence_count = coordinator.replica.fence_count();
        let mut sends = FuturesUnordered::new();
        for node in tally.waiting() {
            let owner = Owner { storage: self.clone(), node, down: down.clone() };
            let ack = self.local_ack.clone().filter(|_| owner.is_local());
            sends.push(send(owner).map(move |result| {
                if let Some(ack) = ack.filter(|_| result.is_ok()) {
                    let _is_awaited = ack.try_send(());
                }
                (node, result)
            }));
        }

        // Even if the majority is out of reach, wait for all responses. The guards must outlast the records in flight.
        while tally.verdict(|counts| has_quorums(owners, majority, |node| counts(*node))) != Verdict::Met {
            match sends.next().await {
                Some((node, Ok(()))) => tally.agree(node),
                Some((node, Err(error))) => {
                    tally.fail(node, error.reason, error.maybe_executed);
                }
                None => {
                    return Err(quorum_error(
                        coordinator,
                        Verb::Write,
                        majority[0],
                        tally.agreed(),
                        tally.failures(),
                        false,
                    ));
                }
            }
        }

        // An owner may have stored the records, lost its disk, and caught up before the next owner stored them.
        if coordinator.replica.fence_count() != fence_count {
            return Err(ServeError::Unavailable("an owner is catching up".into()));
        }

        // Anti-entropy repairs an owner whose messages fail or are dropped here.
        if let Some(permit) = coordinator.background_permit().filter(|_| !sends.is_empty()) {
            coordinator.env.spawn("atomic-apply", async move {
                sends.count().await;
                drop(permit);
            });
        }
        Ok(())
    }
}

/// Guesses the states of keys from this node's replica, which is rarely behind the majority.
pub(super) struct LocalRecords {
    coordinator: Arc<Coordinator>,
    place: Arc<Place>,
    /// Whether the transactions run on a worker thread, which may wait for the disk.
    is_on_worker: bool,
    /// Whether even the first run of a transaction waits for the disk.
    prefers_disk: bool,
    /// The time for which this run has waited for a Redis server.
    server_time: Duration,
}

impl LocalRecords {
    pub(super) fn new(
        coordinator: Arc<Coordinator>,
        place: Arc<Place>,
        is_on_worker: bool,
        prefers_disk: bool,
    ) -> Self {
        debug_assert!(is_on_worker || !prefers_disk, "a network thread never waits for the disk");
        Self { coordinator, place, is_on_worker, prefers_disk, server_time: Duration::ZERO }
    }
}

impl std::fmt::Debug for LocalRecords {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalRecords").field("keyspace", &self.place.keyspace).finish_non_exhaustive()
    }
}

impl Guesser for LocalRecords {
    fn guess(&mut self, key: &[u8], guessed_bytes: usize, transaction: &TransactionState) -> Option<Entry> {
        let limit = if self.is_on_worker { GUESSED_BYTES_ON_WORKER } else { GUESSED_BYTES };
        if guessed_bytes >= Knob::TransactionSize.size(limit) {
            return None;
        }
        let storage_key = self.coordinator.locator.locate(&self.place.keyspace, key).storage_key;
        let replica = &self.coordinator.replica;
        let earlier_runs = transaction.earlier_runs;
        let may_block = self.prefers_disk || self.is_on_worker && earlier_runs >= RUNS_BEFORE_DISK_GUESSES;
        let mut state = replica.peek(&storage_key, may_block);
        let time_left = transaction.earlier_time.max(SERVER_GUESS_TIME_MIN).saturating_sub(self.server_time);
        if state.is_none() && self.is_on_worker && earlier_runs >= RUNS_BEFORE_SERVER_GUESSES && !time_left.is_zero() {
            let started = Instant::now();
            state = replica.peek_at_server(&storage_key, time_left);
            self.server_time += started.elapsed();
        }
        state.as_ref().map(entry_of)
    }
}

/// One of the owners to which [`Storage::on_majority`] sends. It holds the guards of that work.
pub(super) struct Owner {
    storage: Storage,
    pub(super) node: NodeId,
    /// The owners that get nothing, because they are down.
    pub(super) down: Vec<NodeId>,
}

impl Owner {
    pub(super) fn is_local(&self) -> bool {
        self.node == self.storage.coordinator.id
    }

    /// Returns the options of a call that makes the owner store this many bytes.
    fn options(&self, bytes: usize) -> CallOptions {
        let timeout =
            MESSAGE_TIMEOUTS * self.storage.coordinator.timeouts.replica + Duration::from_micros(bytes as u64);
        self.storage.scope.borrow().call_options(Instant::now() + timeout)
    }

    /// Merges records into the owner. The local replica also stores hints for the owners that are down.
    pub(super) async fn store(&self, records: &[(StorageKey, Bytes)]) -> Result<(), PeerError> {
        let coordinator = &self.storage.coordinator;
        for chunk in records.chunks(MESSAGE_RECORDS) {
            let options = self.options(chunk.iter().map(|(_, record)| record.len()).sum());
            if self.is_local() {
                let apply = |(key, record): &(StorageKey, Bytes)| Apply {
                    hints: coordinator.replica.hint_keys(key, &self.down),
                    ..Apply::new(key.clone(), record.clone())
                };
                let merged =
                    timeout_at(options.deadline, coordinator.replica.merge(chunk.iter().map(apply).collect())).await;
                let merged = merged.map_err(|_| ServeError::Unavailable("the storage is slow".into()))?;
                merged.into_iter().try_for_each(|merged| merged.map(drop))?;
                continue;
            }

            let write = |(key, record): &(StorageKey, Bytes)| ReplicaWrite {
                storage_key: key_ref(key),
                record: Blob(record.clone()),
                hints: Vec::new(),
                reservation: None,
            };
            let outcomes = coordinator.peers.apply(self.node, chunk.iter().map(write).collect(), options).await?;
            if outcomes.len() != chunk.len() {
                return Err(ServeError::Unavailable("returned the wrong number of results".into()).into());
            }
            outcomes.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(())
    }

    /// Makes another owner take a step with a staged record, in which it stores about this many bytes.
    pub(super) async fn request(&self, id: u64, step: StagedStep, bytes: usize) -> Result<(), PeerError> {
        let request = Request::Staged(StagedRequest { namespace: self.storage.place.namespace.clone(), id, step });
        match self.storage.coordinator.peers.request(self.node, request, self.options(bytes)).await? {
            Reply::Done => Ok(()),
            other => Err(unexpected(other)),
        }
    }
}

/// Returns the state of a key in a record. Of several siblings, the one that a Redis client would see counts.
pub(super) fn entry_of(state: &Siblings) -> Entry {
    // A value that was stripped after its expiry is not live at any time. Its expiry makes the draft delete it.
    let Some(version) = state.latest(0).or_else(|| state.last().filter(|last| last.value.is_none())) else {
        return Entry::default();
    };
    Entry {
        version: state.change_number(),
        stamp: version.stamp,
        value: version.value.clone().map(Blob),
        expires_at: version.expires_at,
        request: Some(version.request).filter(|request| version.is_atomic() && *request != NO_REQUEST),
    }
}

/// Returns the record of a key.
pub(super) fn state_of(entry: &Entry) -> Siblings {
    if entry.version == 0 {
        return Siblings::new();
    }
    let value = entry.value.clone().map(|value| value.0);
    let request = entry.request.unwrap_or(NO_REQUEST);
    Siblings::atomic(entry.version, entry.stamp, request, value, entry.expires_at)
}

/// Converts the error of a read, which must not suggest that a transaction may have been applied.
pub(super) fn unapplied(error: ServeError) -> ServeError {
    match error {
        ServeError::Quorum(mut quorum) => {
            quorum.may_appear = false;
            ServeError::Quorum(quorum)
        }
        error if error.may_have_applied() => ServeError::Unavailable(error.reason()),
        error => error,
    }
}
