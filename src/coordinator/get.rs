//! The entry point for gets. It validates a request, starts a [read](super::read) for each key, and converts the states
//! that the reads find to the results that clients see. Many keys are first read [`together`].

mod together;

use std::sync::Arc;
use std::task::{Poll, ready};

use dynamomini_common::limits;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record::PartialState;
use dynamomini_model::types::{ConflictPolicy, Copies, NamespacePolicy};
use dynamomini_model::version::{Siblings, Version, request_ids};
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::ring::Ring;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::locator::{KeyLocation, Owners};
use dynamomini_replica::stopped_midway;
use dynamomini_storage::StorageKey;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::{GetRequest, KeyContext, KeyRead, SiblingInfo};
use dynamomini_wire::sync::TreeId;
use futures_util::stream::{FuturesUnordered, Stream};
use futures_util::{StreamExt, stream};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::Instrument;

use crate::coordinator::Coordinator;
use crate::expiry::ExpiredRead;
use crate::read::Read;
use crate::read_level::{ReadLevel, ReadMode, Replicas};
use crate::scope::{OwnedScope, RequestScope, Respond, StageTimings};
use crate::{consensus, keyspace, level, policy, quorum_in, ring_of};

/// The number of a request's keys that are read concurrently. A large record needs a permit, so these reads hold less
/// memory than a response may.
const CONCURRENCY: usize = limits::BATCH_BYTES_MAX / limits::LANE_FRAME_MAX / 2;
/// A sloppy read waits for a majority of the owners for at most this fraction of its time. The rest is for the reachable
/// nodes, and for the write that usually follows.
const MAJORITY_TIME_DIVISOR: u32 = 4;

/// Starts reading each key. `respond` receives one outcome for each key, in order.
pub fn get(
    coordinator: &Arc<Coordinator>,
    request: GetRequest,
    scope: OwnedScope,
    respond: impl Respond<Vec<Result<KeyRead, ServeError>>>,
) {
    let span = tracing::debug_span!("coordinate_get", keys = request.keys.len()).entered();
    let (get, keys) = match Get::new(coordinator, request) {
        Ok(validated) => validated,
        Err(error) => return respond(Err(error), &scope),
    };
    if let [key] = &keys[..] {
        return get.start(key, scope, |outcome, scope: &OwnedScope| respond(Ok(vec![outcome]), scope));
    }

    // Reading only some keys at a time limits the memory of a request that exceeds the size limit of a response.
    let read_all = async move {
        let count = keys.len();
        let known = get.read_together(&keys, scope.borrow()).await;
        let others: Vec<Blob> =
            keys.into_iter().zip(&known).filter_map(|(key, known)| known.is_none().then_some(key)).collect();
        let read = |key: Blob| {
            let get = get.clone();
            scope.borrow().wait_for(move |scope, respond| get.start(&key, scope, respond))
        };
        let others = stream::iter(others).map(read).buffered(CONCURRENCY);
        let outcomes = collect_within_limit(fill_gaps(known, others), count).await;
        respond(Ok(outcomes), &scope);
    };
    coordinator.env.spawn("get", read_all.instrument(span.exit()));
}

/// Returns the results in `known`, with the next of the `others` in the place of each `None`.
fn fill_gaps(
    known: Vec<Option<KeyRead>>,
    mut others: impl Stream<Item = Result<KeyRead, ServeError>> + Unpin,
) -> impl Stream<Item = Result<KeyRead, ServeError>> {
    let mut known = known.into_iter().peekable();
    stream::poll_fn(move |context| {
        let other = match known.peek() {
            Some(None) => ready!(others.poll_next_unpin(context)),
            _ => None,
        };
        Poll::Ready(known.next().flatten().map(Ok).or(other))
    })
}

/// The validated settings that apply to all keys of a request.
#[derive(Clone)]
struct Get {
    coordinator: Arc<Coordinator>,
    view: Arc<ClusterView>,
    keyspace: Keyspace,
    copies: Copies,
    policy: NamespacePolicy,
    needed: Quorum,
    is_strict: bool,
    /// Whether the read falls back to the reachable nodes if it cannot get its quorum from the owners.
    is_sloppy: bool,
    headers_only: bool,
}

impl Get {
    /// Validates a request and takes out its keys.
    fn new(
        coordinator: &Arc<Coordinator>,
        GetRequest { namespace, keys, r, strict, sloppy, headers_only }: GetRequest,
    ) -> Result<(Self, Vec<Blob>), ServeError> {
        if keys.len() > limits::BATCH_KEYS_MAX {
            let text = format!("{} keys in one request, the limit is {}", keys.len(), limits::BATCH_KEYS_MAX);
            return Err(ServeError::Limit(text.into()));
        }

        let view = coordinator.view();
        let policy = policy(&view, &namespace)?.clone();
        let keyspace = keyspace(&view, &namespace)?.clone();
        let copies = view.copies(&namespace).unwrap_or(Copies::settled(policy.n));
        let needed = quorum_in(&view, ring_of(&view, copies)?, Verb::Read, level(&policy, Verb::Read, r))?;
        // A level above a majority is a request for current data, and a namespace without siblings has nothing to merge.
        let allows_sloppy = policy.sloppy && policy.conflict == ConflictPolicy::Siblings;
        let is_sloppy =
            sloppy && !strict && allows_sloppy && needed.size() <= policy.n / 2 + 1 && !needed.needs_several_sites();
        coordinator.meters.gets.count(keys.len());
        let coordinator = coordinator.clone();
        let get =
            Self { coordinator, view, keyspace, copies, policy, needed, is_strict: strict, is_sloppy, headers_only };
        Ok((get, keys))
    }

    /// Starts the read of one key.
    fn start(self, key: &[u8], scope: OwnedScope, respond: impl Respond<KeyRead>) {
        if let Err(error) = rpc::check_key(key) {
            return respond(Err(error), &scope);
        }
        let location = self.coordinator.locator.locate(&self.keyspace, key);
        let tree = TreeId { partition: self.view.partitions().of(location.position), copies: self.copies };
        let owners = Owners::of(&self.view, tree);
        let strongest = ReadLevel::strongest(&self.policy, owners, self.needed, self.is_strict);
        if !self.is_sloppy {
            return self.read(location, strongest, scope, respond);
        }

        let sloppy = ReadLevel { needed: self.needed, mode: ReadMode::Sloppy };
        let majority = consensus::majority(&self.view, &self.policy, owners);
        if !strongest.is_linearizable() || !consensus::has_majority(&self.coordinator, owners, majority) {
            return self.read(location, sloppy, scope, respond);
        }

        // Gossip takes a while to report a partition, so the majority may turn out to be unreachable.
        let (get, same_location, deadline) = (self.clone(), location.clone(), scope.deadline);
        let respond = move |result: Result<KeyRead, ServeError>, scope: &OwnedScope| match result {
            Err(error) if error.is_retryable() => {
                get.read(same_location, sloppy, OwnedScope { deadline, ..scope.clone() }, respond);
            }
            result => respond(result, scope),
        };
        let now = Instant::now();
        let deadline = now + deadline.saturating_duration_since(now) / MAJORITY_TIME_DIVISOR;
        self.read(location, strongest, OwnedScope { deadline, ..scope }, respond);
    }

    /// Reads a key at one level.
    fn read(self, location: KeyLocation, level: ReadLevel, scope: OwnedScope, respond: impl Respond<KeyRead>) {
        let (coordinator, view) = (self.coordinator.clone(), self.view.clone());
        let ring = match ring_of(&view, self.copies) {
            Ok(ring) => ring,
            Err(error) => return respond(Err(error), &scope),
        };
        let replicas = Replicas { ring, partition: ring.partitions().of(location.position) };
        let key = location.storage_key.clone();
        let header_only = self.headers_only;
        let finish = move |found, scope: &OwnedScope| match found {
            Ok(found) => self.finish(location, level, found, scope, respond),
            Err(error) => respond(Err(error), scope),
        };
        start_read(&coordinator, replicas, key, level, header_only, scope, finish);
    }

    /// Responds with the state that a read has found. If the value has expired, a linearizable read deletes the key first.
    fn finish(
        self,
        location: KeyLocation,
        level: ReadLevel,
        found: PartialState,
        scope: &OwnedScope,
        respond: impl Respond<KeyRead>,
    ) {
        let wall_ms = self.coordinator.env.expiry_ms();
        if !level.is_linearizable() || !found.state.has_expired(self.policy.conflict, wall_ms) {
            return respond(Ok(self.to_result(&location, &found, wall_ms)), scope);
        }

        let (coordinator, scope) = (self.coordinator.clone(), scope.clone());
        let delete = async move {
            let read = ExpiredRead { location: &location, conflict: self.policy.conflict, needed: self.needed };
            let to_result =
                |state: &Siblings, wall_ms| self.to_result(&location, &found.updated(state.clone()), wall_ms);
            respond(read.finish(&self.coordinator, found.state.clone(), scope.borrow(), to_result).await, &scope);
        };
        coordinator.env.spawn("expire", delete.in_current_span());
    }

    fn to_result(&self, location: &KeyLocation, found: &PartialState, wall_ms: u64) -> KeyRead {
        let mut read = to_get_result(self.policy.conflict, location.position, &found.state, wall_ms);
        for sibling in &mut read.siblings {
            sibling.omitted_bytes = found.omitted_bytes(sibling.dot);
        }
        read
    }
}

/// Starts reading the state of a key, including its context, from as many replicas as `level` requires.
fn start_read(
    coordinator: &Coordinator,
    replicas: Replicas<'_>,
    key: StorageKey,
    level: ReadLevel,
    header_only: bool,
    scope: OwnedScope,
    respond: impl Respond<PartialState>,
) {
    if level.mode == ReadMode::Joint || !level.needed.needs_several_sites() {
        let bucket = key.bucket;
        return coordinator.start(bucket, Read::new(coordinator, replicas, key, level, header_only, scope, respond));
    }

    // Each site is read separately, because an owner cannot stand in for one in another site.
    let read_site = |needed| {
        let (sender, state) = oneshot::channel();
        let respond = move |state, scope: &OwnedScope| drop(sender.send((state, scope.stages.clone())));
        let level = ReadLevel { needed, ..level };
        let read = Read::new(coordinator, replicas, key.clone(), level, header_only, scope.clone(), respond);
        coordinator.start(key.bucket, read);
        state
    };
    let mut sites: FuturesUnordered<_> = level.needed.by_site().map(read_site).collect();
    let merge = async move {
        let mut merged = PartialState::default();
        while let Some(site) = sites.next().await {
            let (state, stages) = site.unwrap_or_else(|_| (Err(stopped_midway()), StageTimings::default()));
            scope.stages.merge(&stages);
            match state {
                Ok(state) => merged.merge(&state),
                Err(error) => return respond(Err(error), &scope),
            }
        }
        respond(Ok(merged), &scope);
    };
    coordinator.env.spawn("get", merge.in_current_span());
}

/// Reads the state of a key, including its context, from as many replicas as `level` requires.
pub async fn read(
    coordinator: &Coordinator,
    ring: &Ring,
    key: &StorageKey,
    level: ReadLevel,
    scope: RequestScope<'_>,
) -> Result<Siblings, ServeError> {
    let replicas = Replicas { ring, partition: coordinator.locator.partition_in(ring, key) };
    let found =
        scope.wait_for(|scope, respond| start_read(coordinator, replicas, key.clone(), level, false, scope, respond));
    Ok(found.await?.state)
}

/// Like [`read`], for the key's [leader](crate::consensus::Submitter::Leader).
pub async fn read_as_leader(
    coordinator: &Coordinator,
    ring: &Ring,
    key: &StorageKey,
    level: ReadLevel,
    scope: RequestScope<'_>,
) -> Result<Siblings, ServeError> {
    debug_assert!(!level.needed.is_per_site(), "a leader reads a majority of all owners");
    let replicas = Replicas { ring, partition: coordinator.locator.partition_in(ring, key) };
    let found = scope.wait_for(|scope, respond| {
        let read = Read::new(coordinator, replicas, key.clone(), level, false, scope, respond);
        coordinator.start(key.bucket, read.by_leader());
    });
    Ok(found.await?.state)
}

/// Like [`read`], but large values may be cut short.
pub async fn read_header(
    coordinator: &Coordinator,
    ring: &Ring,
    key: &StorageKey,
    level: ReadLevel,
    scope: RequestScope<'_>,
) -> Result<PartialState, ServeError> {
    let replicas = Replicas { ring, partition: coordinator.locator.partition_in(ring, key) };
    scope.wait_for(|scope, respond| start_read(coordinator, replicas, key.clone(), level, true, scope, respond)).await
}

/// Collects the outcomes until their values exceed the size limit of a response. The remaining keys are not read, and
/// get an error.
pub async fn collect_within_limit(
    reads: impl Stream<Item = Result<KeyRead, ServeError>>,
    key_count: usize,
) -> Vec<Result<KeyRead, ServeError>> {
    let mut reads = std::pin::pin!(reads);
    let mut outcomes = Vec::with_capacity(key_count);
    let mut total = 0;

    while let Some(outcome) = reads.next().await {
        let values = outcome.iter().flat_map(|done| &done.siblings);
        total += values.map(|sibling| sibling.value.len()).sum::<usize>();
        if total > limits::BATCH_BYTES_MAX {
            break;
        }
        outcomes.push(outcome);
    }

    outcomes.resize_with(key_count, || {
        let max = limits::BATCH_BYTES_MAX;
        Err(ServeError::Limit(format!("the values of this request exceed {max} bytes: request fewer keys").into()))
    });
    outcomes
}

/// Converts the state of the key at `position` to the result that a client sees.
pub fn to_get_result(conflict: ConflictPolicy, position: u64, state: &Siblings, wall_ms: u64) -> KeyRead {
    let info = |version: &Version| SiblingInfo {
        value: Blob(version.value.clone().unwrap_or_default()),
        expires_at: version.expires_at,
        dot: version.dot,
        stamp: state.visible_stamp(version),
        omitted_bytes: 0,
    };

    let siblings = match conflict {
        ConflictPolicy::Siblings => state.live(wall_ms).map(info).collect(),
        ConflictPolicy::LastWriteWins => state.latest(wall_ms).map(info).into_iter().collect(),
    };

    let mut wrote = state.requests_seen();
    request_ids::trim(&mut wrote);
    let context = KeyContext { position, context: state.context().clone(), request_ids: wrote };
    KeyRead { siblings, context }
}
