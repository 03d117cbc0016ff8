//! Coordinates a get. The coordinator requests the record from the nearest replica and digests from R − 1 other
//! replicas. If the responses differ, it fetches and merges the full records, and writes the result back to the stale
//! replicas (read repair).
//!
//! A linearizable read also needs each replica to confirm its record. By confirming, a replica reports that it has not
//! promised a consensus ballot higher than the record's ballot. If the replicas differ or do not confirm, the read is
//! submitted to [`consensus`] instead.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all, try_join_all};
use futures_util::stream::{self, Stream};
use tokio::time::{Instant, sleep_until};
use tracing::Span;

use crate::common::coverage::{self, Branch};
use crate::common::limits;
use crate::membership::members::peers::{CallOptions, PeerError, empty_response};
use crate::model::record;
use crate::model::types::{ConflictPolicy, NamespacePolicy, NodeId, TraceId};
use crate::model::version::{Siblings, Version, request_ids};
use crate::placement::quorum::Quorum;
use crate::placement::ring::Ring;
use crate::placement::view::ClusterView;
use crate::replication::base::NodeHandles;
use crate::replication::coordinate::consensus::{self, Availability};
use crate::replication::coordinate::expiry::ExpiredRead;
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{
    Coordinator, consensus_read, dedup, policy, quorum, quorum_error, ring, timed_out,
};
use crate::replication::quorum::{GetQuorum, GetStep, ReplicaFailure, Role};
use crate::replication::replica::locator::{KeyLocation, Owners, key_ref};
use crate::replication::replica::stored::decode_one;
use crate::replication::replica::{Apply, check_keyspace};
use crate::replication::stats::Stage;
use crate::storage::{StorageKey, StoredValue};
use crate::wire::blob::Blob;
use crate::wire::rpc::{self, Fetched, GetRequest, KeyContext, KeyRead, ReplicaWrite, ServeError, SiblingInfo, Verb};

/// The number of a request's keys that are read concurrently.
const CONCURRENCY: usize = 16;

/// One outcome for each key, in order.
pub(crate) type GetOutcomes = Result<Vec<Result<KeyRead, ServeError>>, ServeError>;

/// Returns the tracing span for a get.
pub(crate) fn span(request: &GetRequest) -> Span {
    tracing::debug_span!("coordinate_get", keys = request.keys.len())
}

/// The kind of client that a request comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientKind {
    /// A client that sees siblings, and chooses whether a read is strict.
    Native,
    /// A client that sees one value per key, such as a Redis client. Its reads are linearizable unless they need a
    /// sloppy quorum.
    SingleValue,
}

/// Reads each key.
pub(crate) async fn get(
    coordinator: &Arc<Coordinator>,
    request: GetRequest,
    client_kind: ClientKind,
    scope: RequestScope<'_>,
) -> GetOutcomes {
    if request.keys.len() > limits::BATCH_KEYS_MAX {
        let text = format!("{} keys in one request, the limit is {}", request.keys.len(), limits::BATCH_KEYS_MAX);
        return Err(ServeError::Limit(text));
    }

    let view = coordinator.view();
    let policy = policy(&view, &request.namespace)?;
    let needed = quorum(&view, &request.namespace, Verb::Read, request.r)?;
    let keyspace = super::keyspace(&view, &request.namespace)?;
    coordinator.meters.gets.count(request.keys.len());

    let read_one = async |key: &Blob| {
        rpc::check_key(key)?;
        let location = coordinator.locator.locate(keyspace, key);
        let level = ReadLevel::choose(coordinator, &view, &request, client_kind, location.position, needed)?;
        let ring = ring(&view, &request.namespace)?;
        let mut result = read(coordinator, ring, policy, &location.storage_key, level, scope).await;
        if level.is_confirmed() && matches!(result, Err(ServeError::Quorum(_))) {
            // During a rolling upgrade, the upgraded owners can lose their majority before this node learns of it
            // through gossip. The read is then repeated without asking the replicas to confirm their records, so that
            // the owners that run the older release also count towards the quorum.
            let owners = Owners::at(&view, &request.namespace, location.position);
            if owners.read.iter().any(|node| coordinator.peer(*node).predates_consensus()) {
                let level = ReadLevel::unconfirmed(&request, needed);
                result = Box::pin(read(coordinator, ring, policy, &location.storage_key, level, scope)).await;
            }
        }
        respond(coordinator, &view, &request, client_kind, &location, result?, scope).await
    };

    if let [key] = &request.keys[..] {
        return Ok(vec![read_one(key).await]);
    }
    let reads = stream::iter(request.keys.iter().map(read_one)).buffered(CONCURRENCY);
    Ok(Box::pin(collect_within_limit(reads, request.keys.len())).await)
}

/// Converts the state that a read has found to the client's result. If the value has expired, and the read is at a level
/// that consensus can serve, the key is deleted first.
pub(super) async fn respond(
    coordinator: &Arc<Coordinator>,
    view: &ClusterView,
    request: &GetRequest,
    client_kind: ClientKind,
    location: &KeyLocation,
    state: Siblings,
    scope: RequestScope<'_>,
) -> Result<KeyRead, ServeError> {
    let policy = policy(view, &request.namespace)?;
    let to_result = |state: &Siblings, wall_ms| match client_kind {
        ClientKind::Native => to_get_result(policy.conflict, location, state, wall_ms),
        // Return only the newest version, or nothing if that version has expired. Falling back to an older sibling
        // would make a replaced value visible again.
        ClientKind::SingleValue => {
            coordinator.meters.siblings_left_out.count(usize::from(state.live(wall_ms).count() > 1));
            to_get_result(ConflictPolicy::LastWriteWins, location, state, wall_ms)
        }
    };

    let wall_ms = coordinator.env.wall_ms();
    if state.has_expired(policy.conflict, wall_ms) {
        let needed = quorum(view, &request.namespace, Verb::Read, request.r)?;
        let level = ReadLevel::strongest(coordinator, view, request, location.position, needed)?;
        if matches!(level.mode, ReadMode::Linearizable | ReadMode::Joint) {
            let is_sloppy = policy.sloppy && !request.strict;
            let read =
                ExpiredRead { namespace: &request.namespace, location, conflict: policy.conflict, needed, is_sloppy };
            return Box::pin(read.finish(coordinator, state, scope, to_result)).await;
        }
    }
    Ok(to_result(&state, wall_ms))
}

/// Collects the outcomes until their values exceed the size limit of a response. The remaining keys are not read, and
/// get an error.
async fn collect_within_limit(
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
        Err(ServeError::Limit(format!("the values of this request exceed {max} bytes: request fewer keys")))
    });
    outcomes
}

/// Converts a key's state to the result that a client sees.
pub(crate) fn to_get_result(
    conflict: ConflictPolicy,
    location: &KeyLocation,
    state: &Siblings,
    wall_ms: u64,
) -> KeyRead {
    let info = |version: &Version| SiblingInfo {
        value: Blob(version.value.clone().unwrap_or_default()),
        expires_at: version.expires_at,
        dot: version.dot,
        stamp: state.visible_stamp(version),
    };

    let siblings = match conflict {
        ConflictPolicy::Siblings => state.live(wall_ms).map(info).collect(),
        ConflictPolicy::LastWriteWins => state.latest(wall_ms).map(info).into_iter().collect(),
    };

    let mut wrote = state.requests_seen();
    request_ids::trim(&mut wrote);
    let context = KeyContext { position: location.position, context: state.context().clone(), request_ids: wrote };
    KeyRead { siblings, context }
}

/// The consistency level of a read.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadLevel {
    /// The replicas that must respond.
    pub(super) needed: Quorum,
    pub(super) mode: ReadMode,
}

/// The guarantee of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadMode {
    /// Returns the merged state of the replicas, and repairs them in the background.
    Plain,
    /// Repairs the stale replicas before returning the merged state. Strict reads use this mode if they cannot use
    /// consensus.
    Repairing,
    /// Returns the record if the replicas confirm it. If they do not, the read is submitted to the key's proposer,
    /// which is the owner that runs consensus for the key.
    Linearizable,
    /// Always submits the read to the proposer. This mode is used during an ownership change, when both the old and the
    /// new owners must confirm a record, and for `each-quorum`.
    Joint,
}

impl ReadLevel {
    /// Returns the level at which a request reads the key at `position`.
    pub(super) fn choose(
        base: &NodeHandles,
        view: &ClusterView,
        request: &GetRequest,
        client_kind: ClientKind,
        position: u64,
        needed: Quorum,
    ) -> Result<Self, ServeError> {
        if !request.strict && client_kind == ClientKind::Native {
            return Ok(Self::unconfirmed(request, needed));
        }
        Self::strongest(base, view, request, position, needed)
    }

    /// Returns a linearizable level if the request's quorum and the state of the owners allow one.
    fn strongest(
        base: &NodeHandles,
        view: &ClusterView,
        request: &GetRequest,
        position: u64,
        needed: Quorum,
    ) -> Result<Self, ServeError> {
        let policy = policy(view, &request.namespace)?;
        let owners = Owners::at(view, &request.namespace, position);
        let is_linearizable = needed.size() > policy.n / 2
            && !needed.is_local()
            && match consensus::availability(
                base,
                owners,
                consensus::majority(view, &request.namespace, policy, owners),
            ) {
                Availability::Majority => true,
                Availability::NoMajority => request.strict || !policy.sloppy,
                Availability::OldOwners => false,
            };
        let linearizable =
            if owners.other.is_empty() && !needed.is_per_site() { ReadMode::Linearizable } else { ReadMode::Joint };
        Ok(if is_linearizable { Self { needed, mode: linearizable } } else { Self::unconfirmed(request, needed) })
    }

    /// Returns the level of a read that does not use consensus.
    fn unconfirmed(request: &GetRequest, needed: Quorum) -> Self {
        Self { needed, mode: if request.strict { ReadMode::Repairing } else { ReadMode::Plain } }
    }

    /// Checks whether replicas must confirm their records.
    pub(super) fn is_confirmed(self) -> bool {
        self.mode == ReadMode::Linearizable
    }
}

/// The options of a read from one replica.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FetchOptions {
    /// Whether the digest is enough.
    pub(crate) digest_only: bool,
    /// Whether the replica must confirm its record.
    pub(crate) confirmed: bool,
}

impl FetchOptions {
    /// Requests the full record, without confirmation.
    pub(super) const RECORD: Self = Self { digest_only: false, confirmed: false };
}

/// Reads the state of a key, including its context, merged from as many replicas as `level` requires.
pub(super) async fn read(
    coordinator: &Arc<Coordinator>,
    ring: &Ring,
    policy: &NamespacePolicy,
    storage_key: &StorageKey,
    level: ReadLevel,
    scope: RequestScope<'_>,
) -> Result<Siblings, ServeError> {
    if level.mode == ReadMode::Joint {
        return Box::pin(consensus_read::read(coordinator, storage_key, level.needed, scope)).await;
    }

    if !level.needed.needs_several_sites() {
        return read_quorum(coordinator, ring, policy, storage_key, level, scope).await;
    }

    let read_site = |needed| read_quorum(coordinator, ring, policy, storage_key, ReadLevel { needed, ..level }, scope);
    let states = Box::pin(try_join_all(level.needed.by_site().map(read_site))).await?;
    let mut merged = Siblings::new();
    states.iter().for_each(|state| merged.merge(state));
    Ok(merged)
}

/// Like [`read`], for a quorum in which all eligible owners count equally.
async fn read_quorum(
    coordinator: &Arc<Coordinator>,
    ring: &Ring,
    policy: &NamespacePolicy,
    storage_key: &StorageKey,
    level: ReadLevel,
    scope: RequestScope<'_>,
) -> Result<Siblings, ServeError> {
    let (mut candidates, rtt) = candidates(coordinator, ring, policy, storage_key, level);
    if level.mode == ReadMode::Repairing && level.needed.size() == policy.n {
        // Client sessions use a strict read of all N replicas to prove that none of the owners holds a particular
        // version. Fallback nodes must therefore not count towards the quorum.
        candidates.retain(|(_, role)| *role != Role::Fallback);
    }
    coordinator.read_hedge.on_read();
    let mut quorum_read = QuorumRead::start(coordinator, storage_key, scope, level, rtt, &candidates, false);
    if coordinator.read_hedge.is_far(rtt) {
        // The replicas are so far away that the read would be hedged anyway, so hedge immediately. If this node
        // supplies the record, the record cannot be lost in transit, and the extra replica only needs to send a digest.
        let is_local = candidates.first().is_some_and(|(node, _)| *node == coordinator.id);
        quorum_read.hedge(is_local, quorum_read.started);
    }
    finish_read(quorum_read, ring, candidates).await
}

/// A read that began on the fast path: this node has read its own record and has requested a digest from the second
/// candidate.
pub(super) struct StartedRead {
    pub(super) candidates: Vec<(NodeId, Role)>,
    pub(super) rtt: Duration,
    pub(super) started: Instant,
    pub(super) local: ReplicaResponse,
}

/// Continues a read that left the fast path. Such a read always has a quorum of two replicas.
pub(super) async fn resume(
    coordinator: &Arc<Coordinator>,
    ring: &Ring,
    storage_key: &StorageKey,
    level: ReadLevel,
    scope: RequestScope<'_>,
    StartedRead { candidates, rtt, started, local }: StartedRead,
    second: impl Future<Output = Result<ReplicaResponse, PeerError>> + Send + 'static,
) -> Result<Siblings, ServeError> {
    let (quorum, first_nodes) = GetQuorum::start(level.needed.size(), candidates.iter().copied());
    let mut quorum_read = QuorumRead {
        coordinator,
        storage_key,
        scope,
        level,
        quorum,
        started,
        rtt,
        pending: Vec::new(),
        records: Vec::new(),
        is_unconfirmed: false,
    };
    quorum_read.on_response(coordinator.id, Ok(local));

    if let Some(&node) = first_nodes.get(1) {
        let coordinator = coordinator.clone();
        quorum_read.pending.push(Box::pin(async move { (node, record_latency(&coordinator, started, second.await)) }));
    }
    finish_read(quorum_read, ring, candidates).await
}

/// Waits for the responses, and resolves any difference between them.
async fn finish_read(
    mut quorum_read: QuorumRead<'_>,
    ring: &Ring,
    candidates: Vec<(NodeId, Role)>,
) -> Result<Siblings, ServeError> {
    let QuorumRead { coordinator, storage_key, scope, rtt, level, .. } = quorum_read;
    let owners = || level.needed.eligible(ring.preference_list(coordinator.locator.partition_in(ring, storage_key)));
    let step = quorum_read.decide().await;
    coordinator.record_stage(scope.stages, Stage::GetQuorum, quorum_read.started);
    match step {
        GetStep::Agreed => {
            if let Some(state) = quorum_read.agreed_state() {
                return if state.is_empty() { quorum_read.unless_only_fallbacks(owners(), state) } else { Ok(state) };
            }
        }
        GetStep::Differ(_) => {
            coverage::reached(Branch::DigestMismatch);
            coordinator.meters.digest_mismatches.increment();
        }
        GetStep::GiveUp if level.is_confirmed() => {}
        GetStep::Wait | GetStep::GiveUp => return Err(quorum_read.error(level.needed)),
    }
    if level.is_confirmed() {
        drop(quorum_read);
        return Box::pin(consensus_read::read(coordinator, storage_key, level.needed, scope)).await;
    }

    // Either the replicas differ, or the replica that was asked for the full record failed. Fetch full records,
    // preferably from the replicas that have already responded.
    let responded: Vec<NodeId> = quorum_read.quorum.replies().iter().map(|(node, _)| *node).collect();
    let (mut first, others): (Vec<_>, Vec<_>) = candidates.into_iter().partition(|(node, _)| responded.contains(node));
    first.extend(others);

    let full = QuorumRead::start(coordinator, storage_key, scope, level, rtt, &first, true);
    // Boxed to keep the future small, because most reads never get here.
    Box::pin(full.merge_and_repair(owners())).await
}

/// Returns the nodes to query in order of preference: this node, nearby owners, recently unresponsive owners, fallback
/// nodes, and owners that are down. Also returns the longest round-trip time among the first `level.needed` owners.
pub(super) fn candidates(
    coordinator: &Coordinator,
    ring: &Ring,
    policy: &NamespacePolicy,
    storage_key: &StorageKey,
    level: ReadLevel,
) -> (Vec<(NodeId, Role)>, Duration) {
    let partition = coordinator.locator.partition_in(ring, storage_key);
    let owners = level.needed.eligible(ring.preference_list(partition));
    let (mut up, down) = coordinator.rank_replicas(owners);
    if level.is_confirmed() {
        up.retain(|(_, node)| !coordinator.peer(*node).predates_consensus());
    }
    let first = up.iter().take(usize::from(level.needed.size()));
    let rtt = first.filter_map(|((.., rtt), _)| *rtt).max().unwrap_or_default();

    let mut candidates: Vec<(NodeId, Role)> = up.into_iter().map(|(_, node)| (node, Role::Owner)).collect();
    if policy.sloppy && !level.is_confirmed() && !down.is_empty() {
        // An owner that is catching up still accepts writes, so no fallback node holds data for it.
        // Fallback nodes stand in only for the owners in their own site.
        let view = coordinator.view();
        let is_missing = |node: &&NodeId| {
            **node != coordinator.id && !coordinator.peer(**node).is_catching_up() && !view.is_remote(**node)
        };
        let missing_owners = down.iter().filter(is_missing).count();
        let is_usable = |node: &NodeId| coordinator.peer(*node).is_responsive() && !view.is_remote(*node);
        let fallbacks = ring.fallback_nodes(partition).into_iter().filter(is_usable);
        candidates.extend(fallbacks.take(missing_owners).map(|node| (node, Role::Fallback)));
    }

    candidates.extend(down.into_iter().map(|node| (node, Role::DownOwner)));
    (candidates, rtt)
}

/// Checks whether there are at least `needed` candidates and the first `needed` are owners that are up.
pub(super) fn are_owners(candidates: &[(NodeId, Role)], needed: u8) -> bool {
    candidates.get(..usize::from(needed)).is_some_and(|first| first.iter().all(|(_, role)| *role == Role::Owner))
}

/// One replica's response to a read.
pub(super) struct ReplicaResponse {
    pub(super) fetched: Fetched,
    /// Whether the record was verified and has stayed in this node's memory since.
    is_checked: bool,
}

impl From<Fetched> for ReplicaResponse {
    fn from(fetched: Fetched) -> Self {
        Self { fetched, is_checked: false }
    }
}

impl From<StoredValue> for ReplicaResponse {
    fn from(stored: StoredValue) -> Self {
        let fetched = stored.value.map_or(Fetched::Missing, |record| Fetched::Record(Blob(record)));
        Self { fetched, is_checked: stored.is_checked }
    }
}

type PendingRead = BoxFuture<'static, (NodeId, Result<ReplicaResponse, PeerError>)>;

/// Returns the next response, or `None` if no request is left. With so few requests, polling each is cheaper than
/// tracking wakeups.
fn next_response(
    pending: &mut Vec<PendingRead>,
) -> impl Future<Output = Option<(NodeId, Result<ReplicaResponse, PeerError>)>> {
    poll_fn(|context| {
        for index in 0..pending.len() {
            if let Poll::Ready(response) = pending[index].as_mut().poll(context) {
                drop(pending.remove(index));
                return Poll::Ready(Some(response));
            }
        }
        if pending.is_empty() { Poll::Ready(None) } else { Poll::Pending }
    })
}

/// A read with requests in flight to several replicas.
struct QuorumRead<'a> {
    coordinator: &'a Arc<Coordinator>,
    storage_key: &'a StorageKey,
    scope: RequestScope<'a>,
    level: ReadLevel,
    quorum: GetQuorum,
    started: Instant,
    /// The longest round-trip time among the replicas that were queried first.
    rtt: Duration,
    pending: Vec<PendingRead>,
    /// The decoded records received so far, with their digests.
    records: Vec<(u64, Siblings)>,
    /// Whether a replica has declined to confirm its record.
    is_unconfirmed: bool,
}

impl<'a> QuorumRead<'a> {
    /// Queries the first `needed` candidates. If `full` is set, each candidate returns its record. Otherwise, the first
    /// candidate returns its record and the others return digests.
    fn start(
        coordinator: &'a Arc<Coordinator>,
        storage_key: &'a StorageKey,
        scope: RequestScope<'a>,
        level: ReadLevel,
        rtt: Duration,
        candidates: &[(NodeId, Role)],
        full: bool,
    ) -> Self {
        let started = Instant::now();
        let (quorum, first) = GetQuorum::start(level.needed.size(), candidates.iter().copied());
        let mut read = Self {
            coordinator,
            storage_key,
            scope,
            level,
            quorum,
            started,
            rtt,
            pending: Vec::new(),
            records: Vec::new(),
            is_unconfirmed: false,
        };

        for (index, node) in first.into_iter().enumerate() {
            read.send_request(node, !full && index > 0, started);
        }
        read
    }

    fn send_request(&mut self, node: NodeId, digest_only: bool, now: Instant) {
        let options = self.scope.call_options(now + self.coordinator.timeouts.replica);
        self.pending.push(Box::pin(read_replica(
            self.coordinator.clone(),
            node,
            self.storage_key.clone(),
            FetchOptions { digest_only, confirmed: self.level.is_confirmed() },
            options,
        )));
    }

    /// Merges the replicas' records, and repairs the stale owners.
    async fn merge_and_repair(mut self, owners: &[NodeId]) -> Result<Siblings, ServeError> {
        let level = self.level;
        let step = self.decide().await;
        self.coordinator.record_stage(self.scope.stages, Stage::GetMerge, self.started);
        match step {
            GetStep::Agreed | GetStep::Differ(_) => {}
            GetStep::Wait | GetStep::GiveUp => return Err(self.error(level.needed)),
        }

        let mut state = self.unless_only_fallbacks(owners, self.merged())?;
        if state.versions().len() > 1 {
            let records = self.owner_records(owners);
            dedup::drop_duplicates(self.coordinator, self.storage_key, &mut state, records, self.scope).await;
        }
        if level.mode == ReadMode::Repairing {
            self.repair_now(owners, &state, level.needed).await?;
        } else {
            self.repair_later(owners, &state);
        }
        Ok(state)
    }

    /// Returns the state, unless it is empty and no owner has responded. A fallback node holds only the writes that it
    /// accepted on behalf of an owner, so it cannot prove that a key is absent.
    fn unless_only_fallbacks(&self, owners: &[NodeId], state: Siblings) -> Result<Siblings, ServeError> {
        if !state.is_empty() || self.quorum.replies().iter().any(|(node, _)| owners.contains(node)) {
            return Ok(state);
        }
        let failure =
            |node: &NodeId| ReplicaFailure { node: *node, reason: "is down".to_owned(), maybe_applied: false };
        let failures: Vec<ReplicaFailure> = owners.iter().map(failure).collect();
        Err(quorum_error(self.coordinator, Verb::Read, self.level.needed, [], &failures, false))
    }

    /// Waits until the quorum is met, the quorum becomes impossible, or the deadline passes. Hedges to another replica
    /// whenever the hedge delay passes without a response.
    async fn decide(&mut self) -> GetStep {
        let deadline = self.scope.deadline;
        let hedge = &self.coordinator.read_hedge;
        let mut since = self.started;
        let mut delay = hedge.delay(self.rtt);
        // One timer serves as both the hedge timer and the deadline.
        let mut timer = std::pin::pin!(sleep_until(deadline.min(since + delay)));

        loop {
            tokio::select! {
                biased;
                response = next_response(&mut self.pending) => {
                    let step = match response {
                        Some((node, response)) => self.on_response(node, response),
                        None => GetStep::GiveUp,
                    };
                    if step != GetStep::Wait {
                        return step;
                    }
                    since = Instant::now();
                }
                () = &mut timer => {
                    if timer.deadline() >= deadline {
                        return GetStep::Wait;
                    }
                    // A replica has declined to confirm its record, and the maximum hedge delay has passed. Stop
                    // waiting for slow replicas, because the proposer can complete the read instead.
                    if self.is_unconfirmed && delay >= hedge.max_delay(self.rtt) {
                        return GetStep::GiveUp;
                    }
                    if hedge.try_hedge(delay) {
                        since = Instant::now();
                        // Request the full record, because the slow replica may be the one that was asked for the
                        // record.
                        self.hedge(false, since);
                    }
                    delay = hedge.max_delay(self.rtt);
                }
            }
            timer.as_mut().reset(deadline.min(since + delay));
        }
    }

    /// Queries one extra replica, if any is left.
    fn hedge(&mut self, digest_only: bool, now: Instant) {
        if let Some(node) = self.quorum.next_candidate() {
            coverage::reached(Branch::ReadHedged);
            self.coordinator.meters.hedges.increment();
            self.send_request(node, digest_only, now);
        }
    }

    fn on_response(&mut self, node: NodeId, response: Result<ReplicaResponse, PeerError>) -> GetStep {
        let digest = match response {
            Ok(ReplicaResponse { fetched: Fetched::Missing, .. }) => None,
            Ok(ReplicaResponse { fetched: Fetched::Digest(digest), .. }) => Some(digest),
            Ok(ReplicaResponse { fetched: Fetched::Unconfirmed, .. }) => {
                self.is_unconfirmed = true;
                return self.fail(node, "has a consensus round in progress".to_owned());
            }
            // An unreadable record counts as a failure. It must not be mistaken for a missing key.
            Ok(ReplicaResponse { fetched: Fetched::Record(record), is_checked }) => {
                match decode_one(self.coordinator.locator.hash(), &self.storage_key.key, &record.0, is_checked) {
                    Ok(state) => {
                        let digest = record::digest(&record);
                        self.records.extend(digest.map(|digest| (digest, state)));
                        digest
                    }
                    Err(error) => {
                        if node == self.coordinator.id {
                            let partition = self.coordinator.replica.trees().partition_of(&self.storage_key.key);
                            self.coordinator.replica.report_unreadable(partition, &error);
                        }
                        return self.fail(node, format!("has an unreadable record: {error}"));
                    }
                }
            }
            Err(error) => return self.fail(node, error.reason),
        };

        self.quorum.reply(node, digest)
    }

    fn fail(&mut self, node: NodeId, reason: String) -> GetStep {
        let (step, next) = self.quorum.fail(node, reason);
        if let Some(node) = next {
            self.send_request(node, false, Instant::now());
        }
        step
    }

    /// Returns the state that all replicas agree on, or `None` if they all sent only a digest and none sent the record.
    fn agreed_state(&mut self) -> Option<Siblings> {
        let Some(digest) = self.quorum.replies().first()?.1 else { return Some(Siblings::new()) };
        let index = self.records.iter().position(|(record_digest, _)| *record_digest == digest)?;
        Some(self.records.swap_remove(index).1)
    }

    /// Returns the merge of all received records.
    fn merged(&self) -> Siblings {
        let mut states = self.records.iter().map(|(_, state)| state);
        let mut merged = states.next().cloned().unwrap_or_default();
        states.for_each(|state| merged.merge(state));
        merged
    }

    /// Returns the record of each owner that has sent one.
    fn owner_records(&self, owners: &[NodeId]) -> Vec<(NodeId, &Siblings)> {
        let record_of = |digest: u64| self.records.iter().find(|(other, _)| *other == digest).map(|(_, state)| state);
        let replies = self.quorum.replies().iter().filter(|(node, _)| owners.contains(node));
        replies.filter_map(|(node, digest)| Some((*node, record_of((*digest)?)?))).collect()
    }

    /// Returns the merged record and the owners whose response differed from it. Fallback nodes are not repaired.
    fn stale_owners(&self, owners: &[NodeId], state: &Siblings) -> (Bytes, Vec<NodeId>) {
        let merged = record::encode(self.coordinator.locator.hash(), &self.storage_key.key, state);
        let digest = record::digest(&merged);
        let stale = self
            .quorum
            .replies()
            .iter()
            .filter(|(node, replica_digest)| *replica_digest != digest && owners.contains(node));
        let stale = stale.map(|(node, _)| *node).collect();
        (merged, stale)
    }

    /// Repairs the stale replicas in the background.
    fn repair_later(&self, owners: &[NodeId], state: &Siblings) {
        let (merged, stale) = self.stale_owners(owners, state);
        if stale.is_empty() {
            return;
        }

        let count = stale.len();
        let repair = repair(self.coordinator.clone(), self.scope.trace, self.storage_key.clone(), merged, stale);
        // If the limit on background work is reached, skip the repair. The next read will try again.
        if self.coordinator.spawn_background("read-repair", self.scope.work, repair).is_none() {
            coverage::reached(Branch::ReadRepairInBackground);
            self.coordinator.meters.read_repairs.count(count);
        }
    }

    /// Repairs the stale replicas now, and fails unless at least `needed` of the responding replicas then hold the
    /// state.
    async fn repair_now(self, owners: &[NodeId], state: &Siblings, needed: Quorum) -> Result<(), ServeError> {
        let (merged, stale) = self.stale_owners(owners, state);
        let replied: Vec<NodeId> = self.quorum.replies().iter().map(|(node, _)| *node).collect();
        let Self { coordinator, storage_key, scope, .. } = self;
        coverage::reached_if(!stale.is_empty(), Branch::ReadRepairBeforeReply);
        coordinator.meters.read_repairs.count(stale.len());

        let options = scope.call_options(Instant::now() + coordinator.timeouts.replica);
        let repair_node = async |node: &NodeId| {
            let outcome = repair_one(coordinator, *node, storage_key, &merged, options).await;
            let reason = format!("could not be repaired: {}", outcome.err()?.reason);
            Some(ReplicaFailure { node: *node, reason, maybe_applied: false })
        };
        let failed: Vec<ReplicaFailure> = join_all(stale.iter().map(repair_node)).await.into_iter().flatten().collect();

        let holders = replied.into_iter().filter(|node| failed.iter().all(|failure| failure.node != *node));
        let holders: Vec<NodeId> = holders.collect();
        if holders.len() >= usize::from(needed.size()) {
            return Ok(());
        }
        Err(quorum_error(coordinator, Verb::Read, needed, holders, &failed, false))
    }

    fn error(&self, needed: Quorum) -> ServeError {
        let responded: Vec<NodeId> = self.quorum.replies().iter().map(|(node, _)| *node).collect();
        let mut failures = self.quorum.failures().to_vec();
        failures.extend(self.quorum.waiting().map(|node| timed_out(node, false)));
        quorum_error(self.coordinator, Verb::Read, needed, responded, &failures, false)
    }
}

/// Reads from one replica, which may be the local one.
pub(super) async fn read_replica(
    coordinator: Arc<Coordinator>,
    node: NodeId,
    storage_key: StorageKey,
    fetch_options: FetchOptions,
    options: CallOptions,
) -> (NodeId, Result<ReplicaResponse, PeerError>) {
    if node == coordinator.id {
        return (
            node,
            read_local(&coordinator, storage_key, fetch_options, options.deadline).await.map_err(PeerError::from),
        );
    }

    let started = Instant::now();
    let (key, peers) = (key_ref(&storage_key), &coordinator.peers);
    let FetchOptions { digest_only, confirmed } = fetch_options;
    // A node's own background reads are not batched with client reads, because the peer must not count them as
    // foreground load. The other futures are boxed to keep this one small.
    let response = match () {
        () if digest_only && options.trace != TraceId::NONE => {
            coordinator.digests(confirmed).digest(node, key, confirmed, options).await
        }
        () if confirmed => Box::pin(peers.confirm(node, key, digest_only, options)).await.and_then(single_result),
        () => Box::pin(peers.fetch(node, vec![key], digest_only, options)).await.and_then(single_result),
    };
    (node, record_latency(&coordinator, started, response.map(ReplicaResponse::from)))
}

/// Records the latency of a peer's successful response.
fn record_latency(
    coordinator: &Coordinator,
    started: Instant,
    response: Result<ReplicaResponse, PeerError>,
) -> Result<ReplicaResponse, PeerError> {
    response.inspect(|_| coordinator.read_hedge.record_latency(started.elapsed()))
}

/// Extracts the result of a single-key request.
fn single_result(mut responses: Vec<Result<Fetched, ServeError>>) -> Result<Fetched, PeerError> {
    responses.pop().ok_or_else(empty_response)?.map_err(PeerError::from)
}

/// Reads from the local replica, if it serves reads. A full record is verified later, when it is decoded.
pub(super) async fn read_local(
    base: &NodeHandles,
    storage_key: StorageKey,
    fetch_options: FetchOptions,
    deadline: Instant,
) -> Result<ReplicaResponse, ServeError> {
    let epoch = base.replica.wait_until_readable(deadline).await?;
    let response = if fetch_options.digest_only {
        let fetched = Box::pin(fetch(base, vec![storage_key], fetch_options, deadline)).await.pop();
        fetched.unwrap_or(Ok(Fetched::Missing))?.into()
    } else {
        let ticket = fetch_options.confirmed.then(|| base.replica.acceptor().ticket(&storage_key));
        let stored = base.replica.fetch_stored(vec![storage_key.clone()], Some(deadline)).await?;
        let stored = stored.into_iter().next().unwrap_or_default();
        let is_confirmed =
            ticket.is_none_or(|ticket| base.replica.confirms(&storage_key, ticket, stored.value.as_ref()));
        if is_confirmed { stored.into() } else { Fetched::Unconfirmed.into() }
    };
    base.replica.check_still_readable(epoch).map(|()| response)
}

/// Reads and verifies local records. Returns one outcome per key.
pub(crate) async fn fetch(
    base: &NodeHandles,
    storage_keys: Vec<StorageKey>,
    FetchOptions { digest_only, confirmed }: FetchOptions,
    deadline: Instant,
) -> Vec<Result<Fetched, ServeError>> {
    let tickets = storage_keys.iter().filter(|_| confirmed).map(|key| base.replica.acceptor().ticket(key));
    let mut tickets = tickets.collect::<Vec<_>>().into_iter();
    let records = match base.replica.fetch_stored(storage_keys.clone(), Some(deadline)).await {
        Ok(records) => records,
        Err(error) => return storage_keys.iter().map(|_| Err(error.clone())).collect(),
    };

    // Read the catalog after the records. If records were deleted because their namespace was dropped, the catalog then
    // shows the drop.
    let catalog = base.views.catalog();
    let to_fetched = |(storage_key, stored): (&StorageKey, StoredValue)| {
        let ticket = tickets.next();
        check_keyspace(&catalog, &storage_key.key)?;
        if let Some(record) = stored.value.as_ref().filter(|_| !stored.is_checked) {
            base.replica.verify(&storage_key.key, record)?;
        }
        if ticket.is_some_and(|ticket| !base.replica.confirms(storage_key, ticket, stored.value.as_ref())) {
            return Ok(Fetched::Unconfirmed);
        }
        let Some(record) = stored.value else { return Ok(Fetched::Missing) };
        match record::digest(&record) {
            Some(digest) if digest_only => Ok(Fetched::Digest(digest)),
            _ => Ok(Fetched::Record(Blob(record))),
        }
    };
    storage_keys.iter().zip(records).map(to_fetched).collect()
}

/// Writes a merged record to stale replicas.
async fn repair(
    coordinator: Arc<Coordinator>,
    trace: TraceId,
    storage_key: StorageKey,
    merged: Bytes,
    stale: Vec<NodeId>,
) {
    let options = CallOptions { trace, ..CallOptions::internal(coordinator.timeouts.replica) };
    for node in stale {
        if let Err(error) = repair_one(&coordinator, node, &storage_key, &merged, options).await {
            tracing::debug!(request = %trace, %node, error = error.reason, "read repair failed; the next read will retry");
        }
    }
}

async fn repair_one(
    base: &NodeHandles,
    node: NodeId,
    storage_key: &StorageKey,
    merged: &Bytes,
    options: CallOptions,
) -> Result<(), PeerError> {
    if node == base.id {
        let apply =
            Apply { storage_key: storage_key.clone(), record: merged.clone(), hints: Vec::new(), unsynced: false };
        return base.replica.apply(apply).await.map_err(PeerError::from);
    }

    let record = Blob(merged.clone());
    let write = ReplicaWrite { storage_key: key_ref(storage_key), record, hints: Vec::new(), reservation: None };
    let outcomes = base.peers.apply(node, vec![write], options).await?;
    outcomes.into_iter().find_map(Result::err).map_or(Ok(()), |error| Err(PeerError::from(error)))
}
