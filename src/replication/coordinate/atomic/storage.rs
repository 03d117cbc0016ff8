//! A sequencer's access to the register and the records of its namespace.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use crate::membership::members::peers::{CallOptions, PeerError};
use crate::model::internal_key::InternalKey;
use crate::model::keyspace::Keyspace;
use crate::model::record;
use crate::model::types::{ConflictPolicy, Consistency, Namespace, NodeId, TraceId};
use crate::model::version::{RequestId, Siblings};
use crate::placement::quorum::{Quorum, SiteMajorities};
use crate::placement::view::ClusterView;
use crate::replication::base::NodeHandles;
use crate::replication::coordinate::read_level::{ReadLevel, ReadMode};
use crate::replication::coordinate::scope::{OwnedScope, StageTimings};
use crate::replication::coordinate::{
    Coordinator, consensus, get, has_quorums, keyspace, policy, quorum_error, recreated, ring, scan, write_obstacle,
};
use crate::replication::limits;
use crate::replication::quorum::{Tally, Verdict};
use crate::replication::replica::Apply;
use crate::replication::replica::in_flight::WorkGuard;
use crate::replication::replica::locator::{KeyLocation, Owners, key_ref};
use crate::storage::StorageKey;
use crate::wire::atomic::Entry;
use crate::wire::blob::Blob;
use crate::wire::consensus::{Applied, Operation, Submission, Write};
use crate::wire::error::ServeError;
use crate::wire::rpc::{KeyContext, ReplicaWrite, ScanRequest, Verb};

/// The number of records in one message to an owner.
const MESSAGE_RECORDS: usize = limits::STORE_BATCH_MAX;
/// The time that an owner gets to store a message, in replica timeouts, in addition to a microsecond per byte.
const MESSAGE_TIMEOUTS: u32 = 4;
/// The number of keys that are read concurrently.
pub(super) const CONCURRENT_READS: usize = 128;
/// Stands for the request of a change that no native client has sent.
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

    /// Checks that the namespace has not been dropped.
    pub(super) fn check(&self, view: &ClusterView) -> Result<(), ServeError> {
        if *keyspace(view, &self.namespace)? == self.keyspace { Ok(()) } else { Err(recreated(&self.namespace)) }
    }
}

/// A period of work on a namespace under one layout. Garbage collection and ownership changes wait for its end.
pub(super) struct Storage {
    coordinator: Arc<Coordinator>,
    pub(super) place: Arc<Place>,
    pub(super) view: Arc<ClusterView>,
    pub(super) scope: OwnedScope,
    layout_guard: WorkGuard,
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
        Ok(Self { coordinator: coordinator.clone(), place: place.clone(), view, scope, layout_guard })
    }

    fn majority(&self) -> Result<[Quorum; 2], ServeError> {
        let Self { place, view, .. } = self;
        Ok(consensus::majority(view, &place.namespace, policy(view, &place.namespace)?, place.owners(view)))
    }

    async fn read(&self, key: &StorageKey, level: ReadLevel) -> Result<Siblings, ServeError> {
        let ring = ring(&self.view, &self.place.namespace)?;
        let policy = policy(&self.view, &self.place.namespace)?;
        get::read(&self.coordinator, ring, policy, key, level, self.scope.borrow()).await.map_err(unapplied)
    }

    /// Reads the register linearizably. Returns its value, and the context for a conditional write.
    pub(super) async fn read_register(&self) -> Result<(Option<Bytes>, KeyContext), ServeError> {
        let Self { coordinator, place, view, .. } = self;
        let location = &place.register;
        let needed = self.majority()?[0];
        let level = ReadLevel::strongest(coordinator, view, &place.namespace, location.position, needed, true)?;
        let state = self.read(&location.storage_key, level).await?;
        let mut read = get::to_get_result(ConflictPolicy::LastWriteWins, location, &state, 0);
        Ok((read.siblings.pop().map(|sibling| sibling.value.0), read.context))
    }

    /// Replaces the register if it is unchanged since `context` was obtained. Returns the context of the new value.
    pub(super) async fn write_register(&self, value: Blob, context: KeyContext) -> Result<KeyContext, ServeError> {
        let position = context.position;
        let request = self.coordinator.next_id();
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
        };
        let start = |scope, respond| consensus::run(&self.coordinator, submission, None, scope, respond);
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

    /// Reads a key from a majority. Also returns whether its record is from before the namespace became atomic.
    pub(super) async fn read_record(&self, key: &[u8]) -> Result<(Entry, bool), ServeError> {
        let storage_key = self.coordinator.locator.locate(&self.place.keyspace, key).storage_key;
        let state = self.read(&storage_key, ReadLevel { needed: self.majority()?[0], mode: ReadMode::Plain }).await?;
        Ok((entry_of(&state), !state.versions().is_empty() && state.change_number() == 0))
    }

    /// Lists the keys that start with `prefix` and are live at `now_ms`. Returns `None` if there are more than `max`.
    pub(super) async fn list(&self, prefix: &Bytes, max: usize, now_ms: u64) -> Result<Option<Vec<Bytes>>, ServeError> {
        let mut keys = Vec::new();
        let mut cursor = None;
        while keys.len() <= max {
            let namespace = self.place.namespace.clone();
            let prefix = Blob(prefix.clone());
            let request = ScanRequest {
                namespace,
                prefix,
                cursor,
                limit: u32::try_from(max + 1).unwrap_or(u32::MAX),
                r: Some(Consistency::Quorum),
                keys_only: true,
            };
            let page = Box::pin(scan::scan(&self.coordinator, request, now_ms, self.scope.borrow()))
                .await
                .map_err(unapplied)?;
            keys.extend(page.items.into_iter().map(|(key, _)| key.0));
            cursor = page.next;
            if cursor.is_none() {
                return Ok(Some(keys).filter(|keys| keys.len() <= max));
            }
        }
        Ok(None)
    }

    /// Stores chosen changes or before-images as records on a majority of the owners. The other owners get them in the
    /// background.
    pub(super) async fn apply(&self, changes: &[(Bytes, Entry)]) -> Result<(), ServeError> {
        let coordinator = &self.coordinator;
        let majority = self.majority()?;
        let encode = |(key, entry): &(Bytes, Entry)| {
            let storage_key = coordinator.locator.locate(&self.place.keyspace, key).storage_key;
            let record = record::encode(coordinator.locator.hash(), &storage_key.key, &state_of(entry));
            (storage_key, record)
        };
        let records: Arc<[(StorageKey, Bytes)]> = changes.iter().map(encode).collect();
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
        let layout = self.view.version();
        let trace = self.scope.trace;
        let mut sends = FuturesUnordered::new();
        for node in tally.waiting() {
            let coordinator = coordinator.clone();
            let records = records.clone();
            let down = down.clone();
            sends.push(async move { (node, store_on(&coordinator, node, &records, &down, layout, trace).await) });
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
            return Err(ServeError::Unavailable("an owner is catching up".to_owned()));
        }

        // Anti-entropy repairs an owner whose messages fail or are dropped here.
        if let Some(permit) = coordinator.background_permit().filter(|_| !sends.is_empty()) {
            let guards = (permit, self.scope.work.clone(), self.layout_guard.clone());
            coordinator.env.spawn("atomic-apply", async move {
                sends.count().await;
                drop(guards);
            });
        }
        Ok(())
    }
}

/// Merges records into one owner. The local replica also stores hints for the owners that are `down`.
async fn store_on(
    coordinator: &Coordinator,
    node: NodeId,
    records: &[(StorageKey, Bytes)],
    down: &[NodeId],
    layout: u64,
    trace: TraceId,
) -> Result<(), PeerError> {
    for chunk in records.chunks(MESSAGE_RECORDS) {
        let bytes: usize = chunk.iter().map(|(_, record)| record.len()).sum();
        let deadline =
            Instant::now() + MESSAGE_TIMEOUTS * coordinator.timeouts.replica + Duration::from_micros(bytes as u64);
        if node == coordinator.id {
            let apply = |(key, record): &(StorageKey, Bytes)| Apply {
                hints: coordinator.replica.hint_keys(key, down),
                ..Apply::new(key.clone(), record.clone())
            };
            let merged = timeout_at(deadline, coordinator.replica.merge(chunk.iter().map(apply).collect())).await;
            let merged = merged.map_err(|_| ServeError::Unavailable("the storage is slow".to_owned()))?;
            merged.into_iter().try_for_each(|merged| merged.map(drop))?;
            continue;
        }

        let write = |(key, record): &(StorageKey, Bytes)| ReplicaWrite {
            storage_key: key_ref(key),
            record: Blob(record.clone()),
            hints: Vec::new(),
            reservation: None,
        };
        let options = CallOptions { trace, deadline, layout: Some(layout) };
        let outcomes = coordinator.peers.apply(node, chunk.iter().map(write).collect(), options).await?;
        if outcomes.len() != chunk.len() {
            return Err(ServeError::Unavailable("returned the wrong number of results".to_owned()).into());
        }
        outcomes.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(())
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
fn unapplied(error: ServeError) -> ServeError {
    match error {
        ServeError::Quorum(mut quorum) => {
            quorum.may_appear = false;
            ServeError::Quorum(quorum)
        }
        error if error.may_have_applied() => ServeError::unavailable(error.reason()),
        error => error,
    }
}
