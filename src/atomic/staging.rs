//! Keeps large changes out of the register.
//!
//! A sequencer first stores them on a majority as one *staged record*, and then proposes a reference to it. A transfer
//! that is slow or abandoned thus leaves nothing that a later round of consensus would have to complete. Once the batch
//! is chosen, each owner *unpacks* its own copy into the records of the keys, and the staged record is deleted.
//!
//! | The register refers to a record that is | Meaning |
//! |---|---|
//! | Live | The record's changes count as the register's. |
//! | Deleted or absent | A majority has stored the changes as records. |
//!
//! Only the batch that has created a staged record proposes it. Any later write of the register therefore makes the
//! sweep's deletion of a leftover safe.
//!
//! Changes are staged above 64 KiB, or 16 KiB on a slow link. Quotas and backups ignore a staged record.
//!
//! Small transactions must not starve behind large ones, so they can pass at three places. The transactions of one
//! connection stay in order.
//!
//! | Obstacle | Remedy |
//! |---|---|
//! | A staged record takes more than 200 ms on a link. | The sequencer *defers* the large bundles while the transfer continues. Their second run reuses the transferred values. |
//! | A node's latest bundle takes more than 200 ms. | The node's other clients continue in another session. |
//! | A transaction turns out to be large when it runs. | The sequencer undoes and *withholds* it, and the node sends it again apart from the small ones. A node has one bundle with transactions above 256 KiB in flight, so a small one waits for about one such bundle of each node. |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Bytes, BytesMut};
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::knobs::Knob;
use dynamomini_coordinator::Coordinator;
use dynamomini_coordinator::consensus::fitness;
use dynamomini_coordinator::scope::RequestScope;
use dynamomini_membership::members::peers::{CallOptions, PeerError};
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::types::NodeId;
use dynamomini_model::version::Stamp;
use dynamomini_replica::locator::key_ref;
use dynamomini_replica::{Apply, stopped_midway};
use dynamomini_storage::StorageKey;
use dynamomini_wire::atomic::{Entry, Piece, Reference, StagedRequest, StagedStep};
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use futures_util::FutureExt;
use futures_util::future::Shared;
use parking_lot::Mutex;
use rand::Rng;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::limits;
use crate::register::Entries;
use crate::storage::{Owner, Place, Storage, entry_of, unapplied};

/// The fixed versions with which every staged record and its tombstone are stored.
const LIVE: u64 = 1;
const DELETED: u64 = 2;
/// The size up to which the register holds the changes of a batch, and those of earlier batches. Beyond it, a batch stages
/// its own changes or waits until the earlier ones are stored, either of which costs a round trip.
const REGISTER_BYTES_MAX: usize = 64 * 1024;
/// The lower limit that applies if an owner is behind a slow link, where sending changes twice takes longer than that round trip.
const SLOW_REGISTER_BYTES_MAX: usize = 16 * 1024;
/// Only one owner in each other site receives a record of this size from the sequencer. The others copy it from there.
const COPIED_BYTES_MIN: usize = 256 * 1024;
/// The smallest value that is worth encoding as a reference to an earlier record.
const SHARED_BYTES_MIN: usize = 64;

/// The contents of a staged record.
type Changes = Vec<(Blob, Entry)>;
/// An event that any number of tasks can await. It fails if its sender is dropped.
type Signal<T> = Shared<oneshot::Receiver<T>>;

fn signal<T: Clone>() -> (oneshot::Sender<T>, Signal<T>) {
    let (sender, receiver) = oneshot::channel();
    (sender, receiver.shared())
}

/// Checks whether changes of this size should stay out of the register.
pub(super) fn exceeds_register(storage: &Storage, bytes: usize) -> bool {
    let is_slow = |node| storage.coordinator.peer(node).has_slow_link();
    bytes > Knob::RegisterSize.size(REGISTER_BYTES_MAX)
        || bytes > Knob::RegisterSize.size(SLOW_REGISTER_BYTES_MAX)
            && storage.place.owners(&storage.view).iter().any(is_slow)
}

/// A sequencer's handle to a staged record. Dropping it ends the transfers, and deletes the record unless the register
/// may need it.
pub(super) struct StagedRecord {
    coordinator: Arc<Coordinator>,
    place: Arc<Place>,
    pub(super) reference: Reference,
    stamp: Stamp,
    is_needed: AtomicBool,
    /// Absent if the record was read instead of written.
    transfer: Option<Transfer>,
}

/// The delivery of a new staged record to the owners.
struct Transfer {
    plan: Arc<Plan>,
    /// The result of storing the record on a majority.
    stored: Signal<Result<(), ServeError>>,
    _cancel: oneshot::Sender<()>,
}

/// The inputs of the tasks that deliver a staged record.
struct Plan {
    id: u64,
    record: (StorageKey, Bytes),
    /// The encoded changes, which are the end of `record`.
    value: Bytes,
    /// The owner from which each of these owners copies the record.
    sources: BTreeMap<NodeId, NodeId>,
    /// A signal for each owner, which succeeds if the owner has stored the record.
    arrivals: BTreeMap<NodeId, Signal<()>>,
}

/// A new staged record in terms of an earlier one, which is kept for as long as an owner may need it.
struct Delta {
    base: Arc<StagedRecord>,
    pieces: Vec<Piece>,
}

impl Plan {
    /// Returns the keys that have long values, each with its value and the offset of that in the encoded record.
    fn values(&self) -> Vec<(Blob, Blob, usize)> {
        let record = self.record.1.as_ptr_range();
        let locate = |(key, entry): (Blob, Entry)| {
            let value =
                entry.value.filter(|value| value.len() >= SHARED_BYTES_MIN && record.contains(&value.as_ptr()))?;
            let offset = value.as_ptr().addr() - record.start.addr();
            Some((key, value, offset))
        };
        decode(&self.value).into_iter().flatten().filter_map(locate).collect()
    }

    /// Describes the record as a sequence of new bytes and of values that `base` has for the same keys.
    fn pieces(&self, base: &Self) -> Vec<Piece> {
        let known: BTreeMap<Blob, _> =
            base.values().into_iter().map(|(key, value, offset)| (key, (value, offset))).collect();
        let record = &self.record.1;
        let mut pieces = Vec::new();
        let mut end = 0;
        for (key, value, offset) in self.values() {
            if let Some(&(_, start)) = known.get(&key).filter(|(known, _)| *known == value) {
                pieces.push(Piece::New(Blob(record.slice(end..offset))));
                pieces.push(Piece::Shared(start..start + value.len()));
                end = offset + value.len();
            }
        }
        pieces.push(Piece::New(Blob(record.slice(end..))));
        pieces
    }

    /// Waits for the end of the transfer to an owner, and returns whether it has succeeded.
    async fn has_reached(&self, node: NodeId) -> bool {
        let Some(arrival) = self.arrivals.get(&node) else { return false };
        arrival.clone().await.is_ok()
    }

    /// Gives the record to one owner in the cheapest way that works.
    async fn deliver(&self, owner: &Owner, delta: Option<&Delta>) -> Result<(), PeerError> {
        let bytes = self.record.1.len();
        if let Some(Delta { base, pieces }) = delta
            && !owner.is_local()
            && base.has_reached(owner.node).await
        {
            let step = StagedStep::Derive { base: base.reference.id, pieces: pieces.clone() };
            match owner.request(self.id, step, bytes).await {
                Err(error) if !error.maybe_executed => log_fallback(owner, &error),
                result => return result,
            }
        }
        if let Some(&from) = self.sources.get(&owner.node)
            && self.has_reached(from).await
        {
            match owner.request(self.id, StagedStep::Copy { from }, bytes).await {
                Err(error) if !error.maybe_executed => log_fallback(owner, &error),
                result => return result,
            }
        }
        owner.store(std::slice::from_ref(&self.record)).await
    }
}

impl StagedRecord {
    /// Starts storing the changes of a batch on the owners. Those that have `base` are not sent its values again.
    pub(super) fn store(storage: &Storage, changes: &Entries, base: Option<Arc<Self>>) -> Arc<Self> {
        debug_assert!(!changes.is_empty(), "a reference covers at least one change");
        coverage::reached(Branch::AtomicChangesStaged);
        let coordinator = storage.coordinator.clone();
        let place = storage.place.clone();
        let id = coordinator.env.rng("staged record").next_u64();
        let versions = || changes.iter().map(|(_, entry)| entry.version);
        let reference = Reference { id, first: versions().min().unwrap_or(0), last: versions().max().unwrap_or(0) };
        let stamp = changes.iter().map(|(_, entry)| entry.stamp).max().unwrap_or_default();
        // A buffer that grew would copy the values again.
        let mut value = BytesMut::with_capacity(changes.bytes());
        blob::append(&changes.iter().collect::<Vec<_>>(), &mut value);
        let value_bytes = value.len();
        let value = Some(Blob(value.freeze()));
        let record = place.encode(&coordinator, &key(id), &Entry { version: LIVE, stamp, value, ..Entry::default() });

        let mut senders = BTreeMap::new();
        let mut arrivals = BTreeMap::new();
        for node in place.owners(&storage.view).iter() {
            let (sender, arrival) = signal();
            senders.insert(node, sender);
            arrivals.insert(node, arrival);
        }
        let sources = if record.1.len() >= COPIED_BYTES_MIN { sources(storage) } else { BTreeMap::new() };
        let value = record.1.slice(record.1.len() - value_bytes..);
        let plan = Arc::new(Plan { id, record, value, sources, arrivals });
        let delta = base.and_then(|base| {
            let pieces = plan.pieces(&base.transfer.as_ref()?.plan);
            Some(Arc::new(Delta { base, pieces }))
        });
        let (cancel, cancelled) = signal::<()>();
        let (finish, stored) = signal();
        let transfer = Some(Transfer { plan: plan.clone(), stored, _cancel: cancel });

        let senders = Mutex::new(senders);
        let send = move |owner: Owner| {
            // An owner that is down gets no call, so its transfer must not be awaited.
            let mut senders = senders.lock();
            senders.retain(|node, _| !owner.down.contains(node));
            let arrived = senders.remove(&owner.node);
            let plan = plan.clone();
            let delta = delta.clone();
            let cancelled = cancelled.clone();
            let delivery = async move {
                tokio::select! {
                    biased;
                    _ = cancelled => return Err(PeerError::from(stopped_midway())),
                    delivered = plan.deliver(&owner, delta.as_deref()) => delivered?,
                }
                if let Some(arrived) = arrived {
                    let _is_awaited = arrived.send(());
                }
                Ok(())
            };
            delivery.boxed()
        };
        let storage = storage.clone();
        coordinator.env.spawn("atomic-stage", async move {
            drop(finish.send(storage.on_majority(&send).await.map_err(unapplied)));
        });
        Arc::new(Self { coordinator, place, reference, stamp, is_needed: AtomicBool::new(false), transfer })
    }

    /// Reads the record to which a register refers. Returns `None` if its changes are stored as records.
    pub(super) async fn read(
        storage: &Storage,
        reference: Reference,
    ) -> Result<Option<(Arc<Self>, Changes)>, ServeError> {
        // No batch can run without the record, so the next one would only start the transfer again.
        let mut storage = storage.clone();
        storage.scope.deadline = Instant::now() + limits::DEADLINE_MAX;
        let Entry { value: Some(value), stamp, .. } = entry_of(&storage.read_majority(&key(reference.id)).await?)
        else {
            return Ok(None);
        };
        coverage::reached(Branch::AtomicStagedRecordRead);
        let changes = decode(&value.0)?;
        let Storage { coordinator, place, .. } = storage;
        let record = Self { coordinator, place, reference, stamp, is_needed: AtomicBool::new(true), transfer: None };
        Ok(Some((Arc::new(record), changes)))
    }

    /// Waits until a majority has stored the record. This is cancel safe.
    pub(super) async fn stored(&self) -> Result<(), ServeError> {
        let Some(transfer) = &self.transfer else { return Ok(()) };
        transfer.stored.clone().await.map_err(|_| unapplied(stopped_midway()))?
    }

    /// Checks whether [`Self::stored`] would wait.
    pub(super) fn is_in_transit(&self) -> bool {
        self.transfer.as_ref().is_some_and(|transfer| transfer.stored.clone().now_or_never().is_none())
    }

    /// Waits for the end of this node's transfer to an owner, and returns whether it has succeeded.
    async fn has_reached(&self, node: NodeId) -> bool {
        let Some(transfer) = &self.transfer else { return false };
        transfer.plan.has_reached(node).await
    }

    /// Returns the size of the values that a new record with these changes could take from this one.
    fn shared_bytes(&self, changes: &Entries) -> usize {
        let values = self.transfer.iter().flat_map(|transfer| transfer.plan.values());
        let is_shared =
            |key: &Blob, value: &Blob| changes.get(key).is_some_and(|entry| entry.value.as_ref() == Some(value));
        values.filter(|(key, value, _)| is_shared(key, value)).map(|(_, value, _)| value.len()).sum()
    }

    /// Checks whether it is worth deriving a record with these changes from this one.
    pub(super) fn is_base_for(&self, changes: &Entries) -> bool {
        self.shared_bytes(changes) >= changes.bytes() / 8
    }

    /// Checks whether deriving a record with these changes from this one saves most of the transfer.
    pub(super) fn has_most_of(&self, changes: &Entries) -> bool {
        self.shared_bytes(changes) >= changes.bytes() / 2
    }

    /// Keeps the record until its changes are applied. This must precede the proposal of its reference.
    pub(super) fn keep(&self) {
        self.is_needed.store(true, Ordering::Relaxed);
    }

    /// Like [`Storage::apply`], for all changes of a register that refers to this record.
    pub(super) async fn apply(
        self: Arc<Self>,
        storage: &Storage,
        changes: &[(Bytes, Entry)],
    ) -> Result<(), ServeError> {
        let mut packed = Vec::new();
        let mut others = Vec::new();
        let mut superseded = Vec::new();
        for (key, entry) in changes {
            let record = self.place.encode(&self.coordinator, key, entry);
            if self.reference.covers(entry) {
                packed.push(record);
            } else {
                others.push(record);
                superseded.push(Blob(key.clone()));
            }
        }

        let inputs = Arc::new((packed, others, superseded));
        let send = |owner: Owner| {
            let record = self.clone();
            let inputs = inputs.clone();
            let store = async move {
                let (packed, others, superseded) = &*inputs;
                record.unpack_on(&owner, packed, superseded).await?;
                owner.store(others).await
            };
            store.boxed()
        };
        storage.on_majority(&send).await?;
        self.is_needed.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Makes one owner store `records`, which are the staged changes except for those of the `superseded` keys.
    /// Another owner unpacks its own copy of the staged record, and is sent the records only if it cannot.
    async fn unpack_on(
        &self,
        owner: &Owner,
        records: &[(StorageKey, Bytes)],
        superseded: &[Blob],
    ) -> Result<(), PeerError> {
        if !owner.is_local() {
            // An owner whose transfer has failed may have the record nevertheless.
            self.has_reached(owner.node).await;
            let bytes = records.iter().map(|(_, record)| record.len()).sum();
            match owner.request(self.reference.id, StagedStep::Unpack { superseded: superseded.to_vec() }, bytes).await
            {
                Err(error) if !error.maybe_executed => log_fallback(owner, &error),
                result => return result,
            }
        }
        owner.store(records).await
    }
}

impl Drop for StagedRecord {
    fn drop(&mut self) {
        if *self.is_needed.get_mut() || self.coordinator.env.is_stopping() {
            return;
        }
        let coordinator = self.coordinator.clone();
        let place = self.place.clone();
        // All sequencers write the same tombstone.
        let tombstone = [(key(self.reference.id), Entry { version: DELETED, stamp: self.stamp, ..Entry::default() })];
        self.coordinator.env.spawn("atomic-stage", async move {
            let storage = Storage::open(&coordinator, &place, coordinator.in_flight.begin(), Instant::now());
            if let Err(error) = async { storage?.apply(&tombstone).await }.await {
                tracing::debug!(namespace = %place.namespace, %error, "failed to delete a staged record; the sweep will");
            }
        });
    }
}

fn key(id: u64) -> Bytes {
    InternalKey::Staged.key(&[id])
}

fn decode(value: &Bytes) -> Result<Changes, ServeError> {
    blob::decode(value)
        .map_err(|error| ServeError::Unavailable(format!("a staged record is unreadable: {error}").into()))
}

fn log_fallback(owner: &Owner, error: &PeerError) {
    coverage::reached(Branch::AtomicStagedRecordMissing);
    tracing::debug!(node = %owner.node, %error, "an owner failed to use a staged record; sending the data instead");
}

/// Assigns the fittest owner in each other site as the source for the remaining owners in that site.
fn sources(storage: &Storage) -> BTreeMap<NodeId, NodeId> {
    let view = &storage.view;
    let owners = storage.place.owners(view);
    let source_of = |node: NodeId| {
        let site = view.remote_site(node)?;
        let neighbors = owners.iter().filter(|other| view.remote_site(*other) == Some(site));
        let source = neighbors.min_by_key(|other| fitness(&storage.coordinator, *other))?;
        (source != node).then_some((node, source))
    };
    owners.iter().filter_map(source_of).collect()
}

/// Serves a sequencer's request about a staged record. Fails with [`ServeError::Unavailable`] if the record is missing.
pub async fn serve(
    coordinator: &Arc<Coordinator>,
    StagedRequest { namespace, id, step }: StagedRequest,
    scope: RequestScope<'_>,
) -> Result<(), ServeError> {
    let place = Place::new(coordinator, &coordinator.view(), &namespace)?;
    let locate = |id| coordinator.locator.locate(&place.keyspace, &key(id)).storage_key;
    let missing = || ServeError::Unavailable("the staged record is missing".into());
    let storage_key = locate(id);
    match step {
        StagedStep::Copy { from } => {
            let options = CallOptions { trace: scope.trace, deadline: scope.deadline, layout: None };
            let record = coordinator.peers.fetch_record(from, key_ref(&storage_key), options).await;
            let record = record.map_err(|error| ServeError::Unavailable(error.reason))?.ok_or_else(missing)?;
            coordinator.replica.apply(Apply::new(storage_key, record)).await
        }
        StagedStep::Derive { base, pieces } => {
            let base = coordinator.replica.fetch(vec![locate(base)]).await?.pop().flatten().ok_or_else(missing)?;
            let mut record = Vec::new();
            for piece in &pieces {
                let bytes: &[u8] = match piece {
                    Piece::New(bytes) => bytes,
                    Piece::Shared(range) => base.get(range.clone()).ok_or_else(missing)?,
                };
                if record.len() + bytes.len() > limits::RECORD_MAX {
                    return Err(ServeError::Limit(
                        format!("the staged record exceeds {} bytes", limits::RECORD_MAX).into(),
                    ));
                }
                record.extend_from_slice(bytes);
            }
            coverage::reached(Branch::AtomicStagedRecordDerived);
            coordinator.replica.apply(Apply::new(storage_key, record.into())).await
        }
        StagedStep::Unpack { superseded } => {
            let value = coordinator.local_value(&place.keyspace, &key(id)).await?.ok_or_else(missing)?;
            // The tombstone of a superseded change may have been collected, so that change would bring its key back.
            let superseded: BTreeSet<Blob> = superseded.into_iter().collect();
            let mut changes = decode(&value)?;
            changes.retain(|(key, _)| !superseded.contains(key));
            for chunk in changes.chunks(limits::STORE_BATCH_MAX) {
                let records = chunk.iter().map(|(key, entry)| place.encode(coordinator, key, entry));
                let applies = records.map(|(key, record)| Apply::new(key, record)).collect();
                coordinator.replica.merge(applies).await.into_iter().try_for_each(|merged| merged.map(drop))?;
            }
            Ok(())
        }
    }
}
