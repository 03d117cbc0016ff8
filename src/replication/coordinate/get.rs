//! Coordinating a get: the record from the nearest replica and digests from as many others as R asks for; when they
//! differ, records from all of them, merged, and written back to those that were behind.
//!
//! A linearizable read also needs each replica to confirm its record. If the replicas differ or do not confirm, the read
//! is submitted to [`consensus`] instead.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{self, Stream};
use tokio::time::{Instant, sleep_until};
use tracing::Span;

use crate::common::limits;
use crate::membership::members::peers::{CallOptions, PeerError, empty_response};
use crate::model::record;
use crate::model::types::{ConflictPolicy, Namespace, NamespacePolicy, NodeId, TraceId};
use crate::model::version::{Siblings, Version, request_ids};
use crate::placement::ring::Ring;
use crate::placement::view::ClusterView;
use crate::replication::base::Base;
use crate::replication::coordinate::consensus::{self, Availability};
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{Coordinator, needed, policy, quorum_error, ring, silent};
use crate::replication::quorum::{GetQuorum, GetStep, Miss, Role};
use crate::replication::replica::Apply;
use crate::replication::replica::places::{Owners, Place, key_ref};
use crate::replication::replica::stored::decode_one;
use crate::replication::stats::Stage;
use crate::storage::{Held, StorageKey};
use crate::wire::blob::Blob;
use crate::wire::consensus::{Applied, Operation, Submission};
use crate::wire::rpc::{self, Fetched, GetRequest, KeyContext, KeyRead, ReplicaWrite, ServeError, SiblingInfo, Verb};

/// Keys of one request that are read at the same time.
const AT_ONCE: usize = 16;

/// One outcome for each key, in order.
pub(crate) type Outcomes = Result<Vec<Result<KeyRead, ServeError>>, ServeError>;

/// What a get is in traces.
pub(crate) fn span(request: &GetRequest) -> Span {
    tracing::debug_span!("coordinate_get", keys = request.keys.len())
}

/// The kind of client that a request comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reader {
    /// It sees siblings, and chooses whether a read is strict.
    Native,
    /// It sees one value per key, as a Redis client does. Its reads are linearizable unless they need a sloppy quorum.
    SingleValue,
}

/// Reads each key.
pub(crate) async fn get(
    coordinator: &Arc<Coordinator>,
    request: GetRequest,
    reader: Reader,
    scope: RequestScope<'_>,
) -> Outcomes {
    if request.keys.len() > limits::BATCH_KEYS_MAX {
        let text = format!("{} keys in one request, the limit is {}", request.keys.len(), limits::BATCH_KEYS_MAX);
        return Err(ServeError::Limit(text));
    }

    let view = coordinator.view();
    let policy = policy(&view, &request.namespace)?;
    let needed = needed(&view, policy, Verb::Read, request.r)?;
    coordinator.meters.gets.count(request.keys.len());

    let read_one = async |key: &Blob| {
        rpc::check_key(key)?;
        let place = coordinator.places.of(&request.namespace, key);
        let level = Level::choose(coordinator, &view, &request, reader, place.position, needed)?;
        let state =
            read(coordinator, ring(&view, &request.namespace)?, policy, &place.storage_key, level, scope).await?;

        let wall_ms = coordinator.env.wall_ms();
        if reader == Reader::Native {
            return Ok(found(policy.conflict, &place, &state, wall_ms));
        }
        // The newest version counts even if it has expired, so that a value that it replaced does not return.
        coordinator.meters.siblings_left_out.count(usize::from(state.live(wall_ms).count() > 1));
        Ok(found(ConflictPolicy::LastWriteWins, &place, &state, wall_ms))
    };

    if let [key] = &request.keys[..] {
        return Ok(vec![read_one(key).await]);
    }
    let reads = stream::iter(request.keys.iter().map(read_one)).buffered(AT_ONCE);
    Ok(Box::pin(within_bounds(reads, request.keys.len())).await)
}

/// Takes the outcomes of several keys until their values are too large for one reply; the rest is neither read nor
/// kept. A single key has limits of its own.
async fn within_bounds(
    reads: impl Stream<Item = Result<KeyRead, ServeError>>,
    asked: usize,
) -> Vec<Result<KeyRead, ServeError>> {
    let mut reads = std::pin::pin!(reads);
    let mut outcomes = Vec::with_capacity(asked);
    let mut total = 0;

    while let Some(outcome) = reads.next().await {
        let values = outcome.iter().flat_map(|done| &done.siblings);
        total += values.map(|sibling| sibling.value.len()).sum::<usize>();
        if total > limits::BATCH_BYTES_MAX {
            break;
        }
        outcomes.push(outcome);
    }

    outcomes.resize_with(asked, || {
        let most = limits::BATCH_BYTES_MAX;
        Err(ServeError::Limit(format!("the values of one request hold over {most} bytes: ask for fewer")))
    });
    outcomes
}

/// What a client sees of a key's state.
pub(crate) fn found(conflict: ConflictPolicy, place: &Place, state: &Siblings, wall_ms: u64) -> KeyRead {
    let info = |version: &Version| SiblingInfo {
        value: Blob(version.value.clone().unwrap_or_default()),
        expires_at: version.expires_at,
        dot: version.dot,
        stamp: version.stamp,
    };

    let siblings = match conflict {
        ConflictPolicy::Siblings => state.live(wall_ms).map(info).collect(),
        ConflictPolicy::LastWriteWins => state.latest(wall_ms).map(info).into_iter().collect(),
    };

    let mut wrote = state.requests_seen();
    request_ids::trim(&mut wrote);
    let context = KeyContext { position: place.position, context: state.context().clone(), wrote };
    KeyRead { siblings, context }
}

/// How sure a read is to be.
#[derive(Debug, Clone, Copy)]
pub(super) struct Level {
    /// Replicas that must answer.
    pub(super) needed: u8,
    pub(super) mode: Mode,
}

/// The guarantee of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Returns what the replicas hold together, and repairs them in the background.
    Plain,
    /// Repairs the replicas before it returns. Strict reads use this if consensus does not apply.
    Repairing,
    /// Returns a record that the replicas confirm, and otherwise turns to the key's proposer.
    Linearizable,
    /// Turns to the proposer at once. During an ownership change, both sets of owners must confirm a record.
    Joint,
}

impl Level {
    /// Returns the level at which a request reads the key at `position`.
    pub(super) fn choose(
        base: &Base,
        view: &ClusterView,
        request: &GetRequest,
        reader: Reader,
        position: u64,
        needed: u8,
    ) -> Result<Self, ServeError> {
        let otherwise = if request.strict { Mode::Repairing } else { Mode::Plain };
        if !request.strict && reader == Reader::Native {
            return Ok(Self { needed, mode: otherwise });
        }

        let policy = policy(view, &request.namespace)?;
        let owners = Owners::at(view, &request.namespace, position);
        let is_linearizable = needed > policy.n / 2
            && match consensus::availability(
                base,
                owners,
                consensus::majority(view, &request.namespace, policy, owners),
            ) {
                Availability::Majority => true,
                Availability::NoMajority => request.strict || !policy.sloppy,
                Availability::OldOwners => false,
            };
        let linearizable = if owners.other.is_empty() { Mode::Linearizable } else { Mode::Joint };
        Ok(Self { needed, mode: if is_linearizable { linearizable } else { otherwise } })
    }

    /// Checks whether replicas must confirm their records.
    pub(super) fn is_confirmed(self) -> bool {
        self.mode == Mode::Linearizable
    }
}

/// What is requested from a replica.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fetch {
    /// Whether the digest is enough.
    pub(crate) digest_only: bool,
    /// Whether the replica must confirm its record.
    pub(crate) confirmed: bool,
}

impl Fetch {
    /// The record, whether confirmed or not.
    pub(super) const RECORD: Self = Self { digest_only: false, confirmed: false };
}

/// Reads the state of a key, with what it has seen, as the replicas that must answer hold it together.
pub(super) async fn read(
    coordinator: &Arc<Coordinator>,
    ring: &Ring,
    policy: &NamespacePolicy,
    storage_key: &StorageKey,
    level: Level,
    scope: RequestScope<'_>,
) -> Result<Siblings, ServeError> {
    if level.mode == Mode::Joint {
        return Box::pin(read_by_consensus(coordinator, storage_key, level, scope)).await;
    }

    let (mut candidates, trip) = candidates(coordinator, ring, policy, storage_key, level);
    if level.mode == Mode::Repairing && level.needed == policy.n {
        // Sessions rely on this read to prove that no owner has a version.
        candidates.retain(|(_, role)| *role != Role::StandIn);
    }
    coordinator.read_hedge.began();
    let mut fast = Asking::start(coordinator, storage_key, scope, level, trip, &candidates, false);
    if coordinator.read_hedge.is_far(trip) {
        // This node's own record is not lost on the way, so others need not send theirs.
        let is_own = candidates.first().is_some_and(|(node, _)| *node == coordinator.id);
        fast.ask_another(is_own, fast.began);
    }
    conclude(fast, ring, candidates).await
}

/// A read whose first candidate, this node, has answered, and whose second is asked for its digest.
pub(super) struct Begun {
    pub(super) candidates: Vec<(NodeId, Role)>,
    pub(super) trip: Duration,
    pub(super) began: Instant,
    pub(super) own: Found,
}

/// Goes on with such a read, which needs two answers.
pub(super) async fn resume(
    coordinator: &Arc<Coordinator>,
    ring: &Ring,
    storage_key: &StorageKey,
    level: Level,
    scope: RequestScope<'_>,
    Begun { candidates, trip, began, own }: Begun,
    second: impl Future<Output = Result<Found, PeerError>> + Send + 'static,
) -> Result<Siblings, ServeError> {
    let (quorum, asked) = GetQuorum::start(level.needed, candidates.iter().copied());
    let mut fast = Asking {
        coordinator,
        storage_key,
        scope,
        level,
        quorum,
        began,
        trip,
        asked: Vec::new(),
        records: Vec::new(),
        is_unconfirmed: false,
    };
    fast.on_answer(coordinator.id, Ok(own));

    if let Some(&node) = asked.get(1) {
        let coordinator = coordinator.clone();
        fast.asked.push(Box::pin(async move { (node, timed(&coordinator, began, second.await)) }));
    }
    conclude(fast, ring, candidates).await
}

/// Waits for the answers, and goes on where they differ.
async fn conclude(mut fast: Asking<'_>, ring: &Ring, candidates: Vec<(NodeId, Role)>) -> Result<Siblings, ServeError> {
    let Asking { coordinator, storage_key, scope, trip, level, .. } = fast;
    let owners = || ring.preference_list(coordinator.places.partition_in(ring, storage_key));
    let step = fast.decide().await;
    coordinator.passed(scope.stages, Stage::GetQuorum, fast.began);
    match step {
        GetStep::Agreed => {
            if let Some(state) = fast.state() {
                return if state.is_empty() { fast.unless_only_fallbacks(owners(), state) } else { Ok(state) };
            }
        }
        GetStep::Differ(_) => coordinator.meters.digest_mismatches.increment(),
        GetStep::GiveUp if level.is_confirmed() => {}
        GetStep::Wait | GetStep::GiveUp => return Err(fast.error(level.needed)),
    }
    if level.is_confirmed() {
        drop(fast);
        return Box::pin(read_by_consensus(coordinator, storage_key, level, scope)).await;
    }

    // Some replicas differ, or the one that had the record failed: take records from all, those that answered first.
    let answered: Vec<NodeId> = fast.quorum.replies().iter().map(|(node, _)| *node).collect();
    let (mut first, others): (Vec<_>, Vec<_>) = candidates.into_iter().partition(|(node, _)| answered.contains(node));
    first.extend(others);

    let full = Asking::start(coordinator, storage_key, scope, level, trip, &first, true);
    // Boxed, since most reads need no room for it.
    Box::pin(full.bring_together(owners())).await
}

/// Reads a key through its proposer.
async fn read_by_consensus(
    coordinator: &Arc<Coordinator>,
    storage_key: &StorageKey,
    level: Level,
    scope: RequestScope<'_>,
) -> Result<Siblings, ServeError> {
    let internal = |text: &str| ServeError::Internal(text.to_owned());
    let (namespace, key): (Namespace, Bytes) =
        record::split_namespaced_key(&storage_key.key).ok_or_else(|| internal("a key has no namespace"))?;
    let majority = policy(&coordinator.view(), &namespace)?.n / 2 + 1;
    let replicas = if level.needed > majority { level.needed } else { 0 };

    let began = Instant::now();
    let read = Submission { namespace, key: Blob(key), operation: Operation::Read, replicas, sloppy: false, age_ms: 0 };
    let applied = consensus::run(coordinator, read, false, scope).await;
    coordinator.passed(scope.stages, Stage::GetMerge, began);
    match applied? {
        Applied::Read(None) => Ok(Siblings::new()),
        Applied::Read(Some(record)) => record::decode(coordinator.places.hash(), &storage_key.key, &record.0)
            .map_err(|error| ServeError::Unavailable(format!("the chosen record is unreadable: {error}"))),
        _ => Err(internal("a read has a result of the wrong kind")),
    }
}

/// Whom to ask, best first: this node, near owners, owners that were silent of late, stand-ins for owners that are
/// down, owners that are down. And the longest round trip to those of them that are asked first.
pub(super) fn candidates(
    coordinator: &Coordinator,
    ring: &Ring,
    policy: &NamespacePolicy,
    storage_key: &StorageKey,
    level: Level,
) -> (Vec<(NodeId, Role)>, Duration) {
    let partition = coordinator.places.partition_in(ring, storage_key);
    let owners = ring.preference_list(partition);
    let (mut up, down) = coordinator.ranked(owners);
    if level.is_confirmed() {
        up.retain(|(_, node)| !coordinator.peer(*node).predates_consensus());
    }
    let first = up.iter().take(usize::from(level.needed));
    let trip = first.filter_map(|((.., trip), _)| *trip).max().unwrap_or_default();

    let mut candidates: Vec<(NodeId, Role)> = up.into_iter().map(|(_, node)| (node, Role::Owner)).collect();
    if policy.sloppy && !level.is_confirmed() && !down.is_empty() {
        // For one that catches up nobody stands in: it takes its writes itself.
        let lost =
            down.iter().filter(|node| **node != coordinator.id && !coordinator.peer(**node).is_catching_up()).count();
        let stand_ins =
            ring.fallback_nodes(partition).into_iter().filter(|node| coordinator.peer(*node).is_responsive());
        candidates.extend(stand_ins.take(lost).map(|node| (node, Role::StandIn)));
    }

    candidates.extend(down.into_iter().map(|node| (node, Role::LostOwner)));
    (candidates, trip)
}

/// Whether so many of the first candidates are there, and are owners that can be reached.
pub(super) fn are_owners(candidates: &[(NodeId, Role)], needed: u8) -> bool {
    candidates.get(..usize::from(needed)).is_some_and(|first| first.iter().all(|(_, role)| *role == Role::Owner))
}

/// What a replica has answered.
pub(super) struct Found {
    pub(super) fetched: Fetched,
    /// Whether the record was in this node's memory ever since it was checked.
    is_checked: bool,
}

impl From<Fetched> for Found {
    fn from(fetched: Fetched) -> Self {
        Self { fetched, is_checked: false }
    }
}

impl From<Held> for Found {
    fn from(held: Held) -> Self {
        let fetched = held.value.map_or(Fetched::Missing, |record| Fetched::Record(Blob(record)));
        Self { fetched, is_checked: held.is_checked }
    }
}

type Asked = BoxFuture<'static, (NodeId, Result<Found, PeerError>)>;

/// `None` when nobody is left. They are so few that to look at each costs less than to keep track of who has woken.
fn next_answer(asked: &mut Vec<Asked>) -> impl Future<Output = Option<(NodeId, Result<Found, PeerError>)>> {
    poll_fn(|context| {
        for at in 0..asked.len() {
            if let Poll::Ready(answer) = asked[at].as_mut().poll(context) {
                drop(asked.remove(at));
                return Poll::Ready(Some(answer));
            }
        }
        if asked.is_empty() { Poll::Ready(None) } else { Poll::Pending }
    })
}

/// A read under way at several replicas.
struct Asking<'a> {
    coordinator: &'a Arc<Coordinator>,
    storage_key: &'a StorageKey,
    scope: RequestScope<'a>,
    level: Level,
    quorum: GetQuorum,
    began: Instant,
    /// The longest round trip to those that were asked first.
    trip: Duration,
    asked: Vec<Asked>,
    /// The records that came, decoded, with their digests.
    records: Vec<(u64, Siblings)>,
    /// Whether a replica has declined to confirm its record.
    is_unconfirmed: bool,
}

impl<'a> Asking<'a> {
    /// Asks the first `needed` candidates: all for their records, or, unless `full`, all but one for digests.
    fn start(
        coordinator: &'a Arc<Coordinator>,
        storage_key: &'a StorageKey,
        scope: RequestScope<'a>,
        level: Level,
        trip: Duration,
        candidates: &[(NodeId, Role)],
        full: bool,
    ) -> Self {
        let began = Instant::now();
        let (quorum, first) = GetQuorum::start(level.needed, candidates.iter().copied());
        let mut asking = Self {
            coordinator,
            storage_key,
            scope,
            level,
            quorum,
            began,
            trip,
            asked: Vec::new(),
            records: Vec::new(),
            is_unconfirmed: false,
        };

        for (place, node) in first.into_iter().enumerate() {
            asking.add_question(node, !full && place > 0, began);
        }
        asking
    }

    fn add_question(&mut self, node: NodeId, digest_only: bool, now: Instant) {
        let options = self.scope.until(now + self.coordinator.patience.replica);
        self.asked.push(Box::pin(ask_replica(
            self.coordinator.clone(),
            node,
            self.storage_key.clone(),
            Fetch { digest_only, confirmed: self.level.is_confirmed() },
            options,
        )));
    }

    /// Merges what the replicas hold, and repairs those of the owners that were behind.
    async fn bring_together(mut self, owners: &[NodeId]) -> Result<Siblings, ServeError> {
        let level = self.level;
        let step = self.decide().await;
        self.coordinator.passed(self.scope.stages, Stage::GetMerge, self.began);
        match step {
            GetStep::Agreed | GetStep::Differ(_) => {}
            GetStep::Wait | GetStep::GiveUp => return Err(self.error(level.needed)),
        }

        let state = self.unless_only_fallbacks(owners, self.merged())?;
        if level.mode == Mode::Repairing {
            self.repair_now(owners, &state, level.needed).await?;
        } else {
            self.repair_later(owners, &state);
        }
        Ok(state)
    }

    /// Returns the state, unless it is empty and no owner has responded. A fallback node holds only what it took for an
    /// owner, so it cannot prove that a key is absent.
    fn unless_only_fallbacks(&self, owners: &[NodeId], state: Siblings) -> Result<Siblings, ServeError> {
        if !state.is_empty() || self.quorum.replies().iter().any(|(node, _)| owners.contains(node)) {
            return Ok(state);
        }
        let miss = |node: &NodeId| Miss { node: *node, why: "is unreachable".to_owned(), maybe: false };
        let misses: Vec<Miss> = owners.iter().map(miss).collect();
        Err(quorum_error(self.coordinator, Verb::Read, self.level.needed, [], &misses, false))
    }

    /// Goes on until enough have answered or too few can, or until the deadline; asks one more whenever the patience
    /// passes in silence.
    async fn decide(&mut self) -> GetStep {
        let deadline = self.scope.deadline;
        let hedge = &self.coordinator.read_hedge;
        let mut since = self.began;
        let mut patience = hedge.patience(self.trip);
        // One timer for both, which is moved.
        let mut silence = std::pin::pin!(sleep_until(deadline.min(since + patience)));

        loop {
            tokio::select! {
                biased;
                answer = next_answer(&mut self.asked) => {
                    let step = match answer {
                        Some((node, answer)) => self.on_answer(node, answer),
                        None => GetStep::GiveUp,
                    };
                    if step != GetStep::Wait {
                        return step;
                    }
                    since = Instant::now();
                }
                () = &mut silence => {
                    if silence.deadline() >= deadline {
                        return GetStep::Wait;
                    }
                    // The proposer needs only a majority to respond, even if that majority does not confirm.
                    if self.is_unconfirmed && patience >= hedge.longest(self.trip) {
                        return GetStep::GiveUp;
                    }
                    if hedge.may(patience) {
                        since = Instant::now();
                        // The slow one may be the one that was asked for the record.
                        self.ask_another(false, since);
                    }
                    patience = hedge.longest(self.trip);
                }
            }
            silence.as_mut().reset(deadline.min(since + patience));
        }
    }

    /// Asks one replica more than are needed, if there is one left.
    fn ask_another(&mut self, digest_only: bool, now: Instant) {
        if let Some(node) = self.quorum.more() {
            self.coordinator.meters.hedges.increment();
            self.add_question(node, digest_only, now);
        }
    }

    fn on_answer(&mut self, node: NodeId, answer: Result<Found, PeerError>) -> GetStep {
        let digest = match answer {
            Ok(Found { fetched: Fetched::Missing, .. }) => None,
            Ok(Found { fetched: Fetched::Digest(digest), .. }) => Some(digest),
            Ok(Found { fetched: Fetched::Unconfirmed, .. }) => {
                self.is_unconfirmed = true;
                return self.fail(node, "has a consensus round in progress".to_owned());
            }
            // A replica whose record cannot be read has not answered: it must not pass for one that has nothing.
            Ok(Found { fetched: Fetched::Record(record), is_checked }) => {
                match decode_one(self.coordinator.places.hash(), &self.storage_key.key, &record.0, is_checked) {
                    Ok(state) => {
                        let digest = record::digest(&record);
                        self.records.extend(digest.map(|digest| (digest, state)));
                        digest
                    }
                    Err(error) => {
                        if node == self.coordinator.id {
                            let partition = self.coordinator.replica.trees().partition_of(&self.storage_key.key);
                            self.coordinator.replica.note_unreadable(partition, &error);
                        }
                        return self.fail(node, format!("holds a record that cannot be read: {error}"));
                    }
                }
            }
            Err(error) => return self.fail(node, error.reason),
        };

        self.quorum.reply(node, digest)
    }

    fn fail(&mut self, node: NodeId, why: String) -> GetStep {
        let (step, next) = self.quorum.fail(node, why);
        if let Some(node) = next {
            self.add_question(node, false, Instant::now());
        }
        step
    }

    /// The state all agree on. `None` when no record came, though they have one.
    fn state(&mut self) -> Option<Siblings> {
        let Some(digest) = self.quorum.replies().first()?.1 else { return Some(Siblings::new()) };
        let at = self.records.iter().position(|(of, _)| *of == digest)?;
        Some(self.records.swap_remove(at).1)
    }

    /// All that was received, merged.
    fn merged(&self) -> Siblings {
        let mut states = self.records.iter().map(|(_, state)| state);
        let mut merged = states.next().cloned().unwrap_or_default();
        states.for_each(|state| merged.merge(state));
        merged
    }

    /// The merged record, and the owners that answered with less. A stand-in that holds nothing need not hold anything.
    fn behind(&self, owners: &[NodeId], state: &Siblings) -> (Bytes, Vec<NodeId>) {
        let merged = record::encode(self.coordinator.places.hash(), &self.storage_key.key, state);
        let digest = record::digest(&merged);
        let behind = self.quorum.replies().iter().filter(|(node, held)| *held != digest && owners.contains(node));
        let behind = behind.map(|(node, _)| *node).collect();
        (merged, behind)
    }

    /// Sends the merged state to the replicas that answered with less, without keeping the reader waiting.
    fn repair_later(&self, owners: &[NodeId], state: &Siblings) {
        let (merged, behind) = self.behind(owners, state);
        if behind.is_empty() {
            return;
        }

        let count = behind.len();
        let repair = repair(self.coordinator.clone(), self.scope.trace, self.storage_key.clone(), merged, behind);
        // Where there is no room for it, the next read repairs.
        if self.coordinator.finish_later("read-repair", self.scope.work, repair).is_none() {
            self.coordinator.meters.read_repairs.count(count);
        }
    }

    /// The same before the reader has its answer, which it gets only if enough of those that answered hold it then.
    async fn repair_now(self, owners: &[NodeId], state: &Siblings, needed: u8) -> Result<(), ServeError> {
        let (merged, behind) = self.behind(owners, state);
        let replied: Vec<NodeId> = self.quorum.replies().iter().map(|(node, _)| *node).collect();
        let Self { coordinator, storage_key, scope, .. } = self;
        coordinator.meters.read_repairs.count(behind.len());

        let options = scope.until(Instant::now() + coordinator.patience.replica);
        let one = async |node: &NodeId| {
            let outcome = repair_one(coordinator, *node, storage_key, &merged, options).await;
            let why = format!("could not be repaired: {}", outcome.err()?.reason);
            Some(Miss { node: *node, why, maybe: false })
        };
        let failed: Vec<Miss> = join_all(behind.iter().map(one)).await.into_iter().flatten().collect();

        let hold = replied.into_iter().filter(|node| failed.iter().all(|miss| miss.node != *node));
        let hold: Vec<NodeId> = hold.collect();
        if hold.len() >= usize::from(needed) {
            return Ok(());
        }
        Err(quorum_error(coordinator, Verb::Read, needed, hold, &failed, false))
    }

    fn error(&self, needed: u8) -> ServeError {
        let got: Vec<NodeId> = self.quorum.replies().iter().map(|(node, _)| *node).collect();
        let mut misses = self.quorum.misses().to_vec();
        misses.extend(self.quorum.waiting().map(|node| silent(node, false)));
        quorum_error(self.coordinator, Verb::Read, needed, got, &misses, false)
    }
}

/// Asks one replica, which may be this node's own.
pub(super) async fn ask_replica(
    coordinator: Arc<Coordinator>,
    node: NodeId,
    storage_key: StorageKey,
    wanted: Fetch,
    options: CallOptions,
) -> (NodeId, Result<Found, PeerError>) {
    if node == coordinator.id {
        return (node, own(&coordinator, storage_key, wanted, options).await.map_err(PeerError::from));
    }

    let began = Instant::now();
    let (key, peers) = (key_ref(&storage_key), &coordinator.peers);
    let Fetch { digest_only, confirmed } = wanted;
    // What nodes read for themselves goes alone, since a peer counts it as work that others need not rest for. The other
    // futures are boxed, since most reads need no room for them.
    let answer = match () {
        () if digest_only && options.trace != TraceId::NONE => {
            coordinator.digests(confirmed).digest(node, key, confirmed, options).await
        }
        () if confirmed => Box::pin(peers.confirm(node, key, digest_only, options)).await.and_then(one),
        () => Box::pin(peers.fetch(node, vec![key], digest_only, options)).await.and_then(one),
    };
    (node, timed(&coordinator, began, answer.map(Found::from)))
}

/// Notes how long another replica took, if it has answered.
fn timed(coordinator: &Coordinator, began: Instant, answer: Result<Found, PeerError>) -> Result<Found, PeerError> {
    answer.inspect(|_| coordinator.read_hedge.answered(began.elapsed()))
}

/// The answer for the only key that was asked for.
fn one(mut answers: Vec<Result<Fetched, ServeError>>) -> Result<Fetched, PeerError> {
    answers.pop().ok_or_else(empty_response)?.map_err(PeerError::from)
}

/// Asks this node's own replica, if it answers reads. A record that may have changed since it was checked is checked
/// where it is decoded.
async fn own(base: &Base, storage_key: StorageKey, wanted: Fetch, options: CallOptions) -> Result<Found, ServeError> {
    let epoch = base.replica.wait_until_readable(options.deadline).await?;
    let found = if wanted.digest_only {
        let fetched = Box::pin(fetch(base, vec![storage_key], wanted, options.deadline)).await.pop();
        fetched.unwrap_or(Ok(Fetched::Missing))?.into()
    } else {
        let ticket = wanted.confirmed.then(|| base.replica.acceptor().ticket(&storage_key));
        let held = base.replica.fetch_held(vec![storage_key.clone()], Some(options.deadline)).await?;
        let held = held.into_iter().next().unwrap_or_default();
        let is_confirmed = ticket.is_none_or(|ticket| base.replica.confirms(&storage_key, ticket, held.value.as_ref()));
        if is_confirmed { held.into() } else { Fetched::Unconfirmed.into() }
    };
    base.replica.still_reads(epoch).map(|()| found)
}

/// What this node's replica holds of these keys, checked, for somebody who waits until then; one outcome each.
pub(crate) async fn fetch(
    base: &Base,
    storage_keys: Vec<StorageKey>,
    Fetch { digest_only, confirmed }: Fetch,
    until: Instant,
) -> Vec<Result<Fetched, ServeError>> {
    let tickets = storage_keys.iter().filter(|_| confirmed).map(|key| base.replica.acceptor().ticket(key));
    let mut tickets = tickets.collect::<Vec<_>>().into_iter();
    let records = match base.replica.fetch_held(storage_keys.clone(), Some(until)).await {
        Ok(records) => records,
        Err(error) => return storage_keys.iter().map(|_| Err(error.clone())).collect(),
    };

    let answer = |(storage_key, held): (&StorageKey, Held)| {
        let ticket = tickets.next();
        if let Some(record) = held.value.as_ref().filter(|_| !held.is_checked) {
            base.replica.verify(&storage_key.key, record)?;
        }
        if ticket.is_some_and(|ticket| !base.replica.confirms(storage_key, ticket, held.value.as_ref())) {
            return Ok(Fetched::Unconfirmed);
        }
        let Some(record) = held.value else { return Ok(Fetched::Missing) };
        match record::digest(&record) {
            Some(digest) if digest_only => Ok(Fetched::Digest(digest)),
            _ => Ok(Fetched::Record(Blob(record))),
        }
    };
    storage_keys.iter().zip(records).map(answer).collect()
}

/// Writes a merged record to replicas that were behind.
async fn repair(
    coordinator: Arc<Coordinator>,
    trace: TraceId,
    storage_key: StorageKey,
    merged: Bytes,
    behind: Vec<NodeId>,
) {
    let options = CallOptions { trace, ..CallOptions::internal(coordinator.patience.replica) };
    for node in behind {
        if let Err(error) = repair_one(&coordinator, node, &storage_key, &merged, options).await {
            tracing::debug!(request = %trace, %node, error = error.reason, "read repair failed; the next read tries again");
        }
    }
}

async fn repair_one(
    base: &Base,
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
    let write = ReplicaWrite { slot: key_ref(storage_key), record, hints: Vec::new(), reservation: None };
    let outcomes = base.peers.apply(node, vec![write], options).await?;
    outcomes.into_iter().find_map(Result::err).map_or(Ok(()), |error| Err(PeerError::from(error)))
}
