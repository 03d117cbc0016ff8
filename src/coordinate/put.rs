//! Coordinating a put: name the version here, send it to the other owners, answer at W, finish the rest in the
//! background.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use crate::coordinate::Coordinator;
use crate::coordinate::conditional::{self, Reserved};
use crate::coordinate::scope::RequestScope;
use crate::coordinate::spread::{Spread, StandIns, Terms};
use crate::coordinate::{learn, needed, needed_to_write, of_both, policy, quorum_error, replace, silent};
use crate::env::Env;
use crate::env::millis;
use crate::limits;
use crate::members::peers::PeerError;
use crate::net::Identity;
use crate::quorum::{Miss, PutQuorum, PutStep};
use crate::replica::places::{Owners, Place, slot_ref};
use crate::replica::{Extent, Mint, Minted, Minting};
use crate::stats::Stage;
use crate::store::{Health, Slot};
use crate::types::{Condition, ConflictPolicy, Copies, NamespacePolicy, NodeId, PartitionId};
use crate::version::{Context, RequestId};
use crate::view::ClusterView;
use crate::wire::rpc::{
    self, KeyContext, PutDone, PutItem, PutRequest, Reply, ReserveRequest, ServeError, Verb, WriteMode,
};
use crate::wire::sync::TreeId;

/// Items of one request of which the other owners are asked first at the same time.
const ASKING_AT_ONCE: usize = 16;

/// Writes each item; one outcome each, in order.
pub(crate) async fn put(
    coordinator: &Arc<Coordinator>,
    from: &Identity,
    request: PutRequest,
    mode: WriteMode,
    scope: RequestScope<'_>,
) -> Result<Vec<Result<PutDone, ServeError>>, ServeError> {
    if request.items.len() > limits::BATCH_KEYS_MAX {
        let text = format!("{} keys in one request, the limit is {}", request.items.len(), limits::BATCH_KEYS_MAX);
        return Err(ServeError::Limit(text));
    }

    let bytes = |item: &PutItem| item.key.len() + item.value.as_ref().map_or(0, |value| value.len());
    let total: usize = request.items.iter().map(bytes).sum();
    // A single write has limits of its own, with errors that say more.
    if request.items.len() > 1 && total > limits::BATCH_BYTES_MAX {
        let most = limits::BATCH_BYTES_MAX;
        let text = format!("the keys and values of one request hold {total} bytes, the limit is {most}: send fewer");
        return Err(ServeError::Limit(text));
    }

    let view = coordinator.view();
    let policy = policy(&view, &request.namespace)?;
    let copies = view.copies(&request.namespace).unwrap_or(Copies::settled(policy.n));
    let mut needed = needed_to_write(&view, &request.namespace, policy, request.w)?;
    if request.w.is_none() && request.items.iter().any(|item| replaces_all(mode, item)) {
        // As many as reads ask: else there could be acknowledged writes that none of them has seen.
        let read = self::needed(&view, policy, Verb::Read, None)?;
        needed = needed.map(|needed| needed.max(read));
    }

    let sloppy = request.sloppy.unwrap_or(policy.sloppy);
    coordinator.meters.puts.count(request.items.len());
    let forwarded = matches!(from, Identity::Node(_));

    let PutRequest { namespace, items, w, retry, .. } = request;
    let is_repeated = retry;
    // Its client may have sent it again, to another node.
    let retry = retry || coordinator.gossip.stood_still.holds();
    let extent = extent(&coordinator.env, scope, longest_way(items.len(), total));
    let head = PutRequest { namespace, items: Vec::new(), w, sloppy: Some(sloppy), retry };

    let asking = Semaphore::new(ASKING_AT_ONCE);
    let one = Coordination {
        coordinator,
        view: &view,
        policy,
        copies,
        needed,
        sloppy,
        forwarded,
        is_repeated,
        mode,
        scope,
        head: &head,
        extent,
        asking: &asking,
    };

    // Mostly there is one.
    match <[PutItem; 1]>::try_from(items) {
        Ok([item]) => Ok(vec![one.put(item).await]),
        Err(items) => Ok(join_all(items.into_iter().map(|item| one.put(item))).await),
    }
}

/// Whether a write replaces all that there is. A delete that names nothing does, too: a tombstone beside the values would delete none
/// of them.
fn replaces_all(mode: WriteMode, item: &PutItem) -> bool {
    let deletes_all = item.value.is_none() && item.context.is_empty();
    (mode.replaces || deletes_all) && item.condition.is_none()
}

/// What an overwrite replaces that may take this long until it is named here.
fn extent(env: &Env, scope: RequestScope<'_>, patience: Duration) -> Extent {
    let Some(sent) = scope.sent else { return Extent::ALL };
    let until_ms = (env.wall_ms() + millis(patience)).saturating_sub(millis(sent.elapsed()));
    Extent { until_ms, came_late: scope.arrived.saturating_duration_since(sent) > patience }
}

/// How long an overwrite may take until it is named, and still replace all there is. Clients that hear nothing send it again after
/// 15 to 60 ms, or after a second if it is large. That the key is then written anew, of which this node does not hear, takes longer.
fn longest_way(items: usize, bytes: usize) -> Duration {
    let one = if bytes > limits::LANE_FRAME_MAX { Duration::from_secs(1) } else { Duration::from_millis(100) };
    let more = |count: usize, each: Duration| each * u32::try_from(count).unwrap_or(u32::MAX);
    one + more(items, Duration::from_millis(1)) + more(bytes, Duration::from_nanos(1_000))
}

/// What the items of one request have in common.
struct Coordination<'a> {
    coordinator: &'a Arc<Coordinator>,
    view: &'a Arc<ClusterView>,
    policy: &'a NamespacePolicy,
    copies: Copies,
    /// Of those whom reads ask, and of the other owners while ownership changes.
    needed: [u8; 2],
    sloppy: bool,
    /// Whether another node sent the request here; it is not sent on again then.
    forwarded: bool,
    /// Whether its sender says that there may be another copy of it.
    is_repeated: bool,
    mode: WriteMode,
    scope: RequestScope<'a>,
    /// The request without its items.
    head: &'a PutRequest,
    /// What overwrites replace.
    extent: Extent,
    /// Room for items of which the other owners are asked first.
    asking: &'a Semaphore,
}

impl Coordination<'_> {
    /// What only some writes need is boxed: each is moved with the room for all that it could need.
    async fn put(&self, mut item: PutItem) -> Result<PutDone, ServeError> {
        rpc::check_key(&item.key)?;
        rpc::check_value(item.value.as_ref().map_or(0, |value| value.len()))?;
        let coordinator = self.coordinator;
        let place = coordinator.places.of(&self.head.namespace, &item.key);
        check_context(&item.context, &place)?;

        let tree = TreeId { partition: self.view.partitions().of(place.position), copies: self.copies };
        let owners = Owners::of(self.view, tree);
        let mut replaces = replaces_all(self.mode, &item);
        if replaces && replace::is_among_old_nodes(coordinator, owners.read) {
            Box::pin(replace::read_first(coordinator, &self.head.namespace, &mut item, self.scope)).await;
            replaces = item.context.is_empty();
        }

        if self.belongs_elsewhere(owners.read, item.condition.is_some()).await? {
            return Box::pin(self.forward(item, replaces, owners.read)).await;
        }

        // The last write wins over all that was there before it.
        replaces |= self.policy.conflict == ConflictPolicy::LastWriteWins && item.condition.is_none();
        // Others may have what this node lacks: an earlier attempt, which is not to be written a second time, or what an overwrite
        // is to replace, under a later stamp.
        let has_asked = self.head.retry || replaces && coordinator.gossip.late_clock.holds();
        let was_replaced = has_asked && Box::pin(self.ask_others(&place.slot, item.request, owners)).await?;

        let reserved = match item.condition {
            Some(condition) if !was_replaced => Some(Box::pin(self.reserve(condition, &item, &place, owners)).await?),
            _ => None,
        };

        // What the writer knows afterwards is what it had read, and its own write; not what the coordinator has beside.
        let mut known = KeyContext { position: place.position, ..item.context.clone() };
        known.note(self.name(&item));

        let began = Instant::now();
        let mint = Mint { was_replaced, has_asked, ..self.version(item, replaces, &place, reserved.as_ref()) };
        let minted = self.mint(mint, reserved.as_ref(), owners).await?;
        let replaces = replaces && minted.may_replace;
        let began = coordinator.passed(self.scope.stages, Stage::PutLocal, began);

        let stand_ins = self.stand_ins(tree.partition, !owners.contains(coordinator.id), reserved.is_some());
        let takes = |node: NodeId| match &reserved {
            Some(reserved) => reserved.granted.contains(&node),
            None => coordinator.peer(node).takes_writes(),
        };
        let needed = reserved.as_ref().map_or(of_both(self.needed, owners), |reserved| reserved.needed);
        let terms = Terms { reservation: reserved.as_ref().map(|reserved| reserved.token), replaces };

        let spread = |minted| {
            let reachable = || stand_ins.reachable(coordinator);
            let begun = PutQuorum::start_in_both(needed, owners.read, owners.other, takes, reachable);
            Spread::start(&coordinator.spreader, self.scope, &place, minted, terms, stand_ins.clone(), begun)
        };

        let mut begun = spread(minted);
        if replaces && let Some(missed) = begun.missed(self.scope.deadline).await {
            let minted = begun.minted.clone();
            begun.leave().await;
            begun = spread(Box::pin(self.write_over(&missed, &minted, &place, owners)).await?);
        }

        self.finish(begun, needed[0], known, began).await
    }

    /// Takes in what the other owners hold of a key. Returns whether one of them knows that this write was replaced.
    async fn ask_others(&self, slot: &Slot, request: RequestId, owners: Owners<'_>) -> Result<bool, ServeError> {
        let _turn = self.asking.acquire().await;
        let name = if self.is_repeated { request.sent_twice() } else { request.plain() };
        // This replica gets its notice, too. What it knows itself counts when the version is named.
        self.coordinator.replica.was_replaced(slot, name)?;
        Ok(learn::learn(self.coordinator, slot, Some(name), owners, self.needed, self.scope).await)
    }

    fn stand_ins(&self, partition: PartitionId, coordinates: bool, is_reserved: bool) -> StandIns {
        let copies = (self.sloppy && !is_reserved).then_some(self.copies);
        StandIns { view: self.view.clone(), copies, partition, coordinates }
    }

    /// Whether another node is to coordinate a write. Otherwise this one is ready to.
    async fn belongs_elsewhere(&self, owners: &[NodeId], is_conditional: bool) -> Result<bool, ServeError> {
        let coordinator = self.coordinator;
        if owners.contains(&coordinator.id) {
            coordinator.replica.decided(self.scope.deadline).await?;
            // What it has may be old, and what it names would take that along to the others.
            let is_stale = !coordinator.replica.is_whole() && self.has_trusted(owners);
            return Ok(is_stale || !self.forwarded && self.is_better_elsewhere(owners));
        }

        if owners.iter().any(|owner| coordinator.peer(*owner).is_connected()) || is_conditional || !self.may_stand_in()
        {
            return Ok(true);
        }

        coordinator.replica.decided(self.scope.deadline).await?;
        coordinator.meters.stand_ins.one();
        Ok(false)
    }

    /// Whether there are other owners that can be relied on for what they hold.
    fn has_trusted(&self, owners: &[NodeId]) -> bool {
        let mut others = owners.iter().filter(|owner| **owner != self.coordinator.id);
        others.any(|owner| {
            let state = self.coordinator.peer(*owner);
            state.is_connected() && !state.is_catching_up()
        })
    }

    /// The version to write once more, in place of what a quorum holds and the coordinator had missed.
    async fn write_over(
        &self,
        missed: &Context,
        minted: &Minted,
        place: &Place,
        owners: Owners<'_>,
    ) -> Result<Minted, ServeError> {
        self.coordinator.meters.replaced_again.one();
        // A late copy of what is replaced may come here, and must be known then.
        learn::learn(self.coordinator, &place.slot, None, owners, self.needed, self.scope).await;

        let written = timeout_at(self.scope.deadline, replace::supersede(self.coordinator, place, minted, missed));
        let slow = |_| Err(ServeError::Deadline("the storage is slow".to_owned()));
        let written = written.await.unwrap_or_else(slow);
        // A quorum has it already, beside what it should replace.
        written.map_err(|error| {
            ServeError::Uncertain(format!("the write is stored, but replaced not all there was: {error}"))
        })
    }

    /// Names and stores a version here, with hints for those that this node stands in for. Where this replica is behind, the other
    /// owners are asked first.
    async fn mint(
        &self,
        mut mint: Mint,
        reserved: Option<&Reserved>,
        owners: Owners<'_>,
    ) -> Result<Minted, ServeError> {
        let coordinator = self.coordinator;
        let begin = |reserved: &Reserved| coordinator.reservations.begin(mint.slot.clone(), reserved.token);
        let _writing = reserved.map(begin).transpose()?;

        // While ownership changes, a stand-in may be one of those others itself.
        let mut stand_in_for = if owners.read.contains(&coordinator.id) { Vec::new() } else { owners.all() };
        stand_in_for.retain(|node| *node != coordinator.id);
        mint.hints = coordinator.replica.hint_places(&mint.slot, &stand_in_for);
        mint.needs_whole = self.has_trusted(owners.read);

        loop {
            match timeout_at(self.scope.deadline, coordinator.replica.mint(mint)).await {
                Ok(Ok(Minting::Behind(behind))) => {
                    let was_replaced = Box::pin(self.ask_others(&behind.slot, behind.request, owners)).await?;
                    mint = Mint { was_replaced, has_asked: true, ..*behind };
                }
                Ok(Ok(Minting::Done(minted))) => break Ok(minted),
                Ok(Err(error)) => break Err(error),
                Err(_) => {
                    let text = "the coordinator's storage is slow; the write may still appear";
                    break Err(ServeError::Deadline(text.to_owned()));
                }
            }
        }
    }

    /// The name of a write, with a note if another attempt may be under way: it may turn up late.
    fn name(&self, item: &PutItem) -> RequestId {
        if self.head.retry { item.request.sent_twice() } else { item.request.plain() }
    }

    /// From when on a value is gone. That is one moment, fixed when the write was asked for, however long it was on its way. If it seems
    /// to have been longer than anybody waits for an answer, and this process did not stand still, its sender did: then its clock says
    /// nothing.
    fn expires_at(&self, item: &PutItem) -> Option<u64> {
        self.mode.until.unwrap_or_else(|| {
            let ttl = item.ttl.or(self.policy.ttl)?;
            let patience = self.scope.deadline.saturating_duration_since(self.scope.arrived);
            let stood_still = &self.coordinator.gossip.stood_still;
            let waited = self.scope.sent.map(|sent| sent.elapsed());
            let waited = waited.filter(|waited| *waited <= patience || stood_still.holds());
            let asked_ms = self.coordinator.env.wall_ms().saturating_sub(millis(waited.unwrap_or_default()));
            Some(asked_ms.saturating_add(millis(ttl)))
        })
    }

    /// The version to be named for an item.
    fn version(&self, item: PutItem, replaces: bool, place: &Place, reserved: Option<&Reserved>) -> Mint {
        let request = self.name(&item);
        let expires_at = self.expires_at(&item);

        let is_last = self.policy.conflict == ConflictPolicy::LastWriteWins;
        let seen = match reserved {
            // What the condition was checked against, as the tombstones of a key that has no value. Not all that is here by now:
            // what came since is not superseded.
            Some(reserved) if is_last || item.condition == Some(Condition::IfAbsent) => reserved.seen.clone(),
            _ => item.context.context,
        };

        Mint {
            slot: place.slot.clone(),
            seen,
            replaces_all: replaces,
            request,
            after: item.context.wrote,
            expires_at,
            value: item.value.map(|value| value.0),
            was_replaced: false,
            has_asked: false,
            needs_whole: false,
            extent: self.extent,
            hints: Vec::new(),
        }
    }

    /// Reserves the key at a majority of its owners, which find the condition met.
    async fn reserve(
        &self,
        condition: Condition,
        item: &PutItem,
        place: &Place,
        owners: Owners<'_>,
    ) -> Result<Reserved, ServeError> {
        let lease = self.scope.deadline.saturating_duration_since(Instant::now());
        let ask = ReserveRequest {
            slot: slot_ref(&place.slot),
            condition,
            seen: item.context.context.clone(),
            after: item.context.wrote.clone(),
            request: item.request,
            token: 0,
            lease_ms: millis(lease),
        };

        // Two majorities of owners share one.
        let majority = |policy: &NamespacePolicy| policy.n / 2 + 1;
        let other = self.view.other_policy(&self.head.namespace);
        let other = other.as_ref().map_or(0, majority);
        let needed = of_both([self.needed[0].max(majority(self.policy)), self.needed[1].max(other)], owners);

        let began = Instant::now();
        let reserved = conditional::reserve(self.coordinator, owners, needed, ask, self.scope).await;
        self.coordinator.passed(self.scope.stages, Stage::PutReserve, began);
        reserved
    }

    /// Whether this node, which does not own the key, may take it by itself. One without weight keeps nothing.
    fn may_stand_in(&self) -> bool {
        self.sloppy && self.view.members().get(&self.coordinator.id).is_some_and(|member| member.weight > 0)
    }

    /// Waits for the decision, answers, and leaves the rest to the background.
    async fn finish(
        &self,
        spread: Arc<Spread>,
        needed: u8,
        known: KeyContext,
        began: Instant,
    ) -> Result<PutDone, ServeError> {
        let coordinator = self.coordinator;
        let decided = timeout_at(self.scope.deadline, spread.decide()).await;
        let began = coordinator.passed(self.scope.stages, Stage::PutQuorum, began);

        let result = {
            let quorum = &spread.state().quorum;
            let refuse =
                |misses: &[Miss], maybe| quorum_error(coordinator, Verb::Write, needed, quorum.acked(), misses, maybe);

            match decided {
                Ok(PutStep::Answer) => Ok(PutDone {
                    context: known,
                    dot: spread.minted.dot,
                    acks: u8::try_from(quorum.acked().count()).unwrap_or(u8::MAX),
                }),
                Ok(_) => Err(refuse(quorum.misses(), quorum.may_appear())),
                Err(_) => {
                    let mut misses = quorum.misses().to_vec();
                    misses.extend(quorum.waiting().map(|node| silent(node, true)));
                    Err(refuse(&misses, true))
                }
            }
        };

        spread.leave().await;
        coordinator.passed(self.scope.stages, Stage::PutRest, began);
        result
    }

    /// Whether the storage of this owner is known to take no writes, and that of another to take them.
    fn is_better_elsewhere(&self, owners: &[NodeId]) -> bool {
        let sick =
            !matches!(self.coordinator.replica.health(), Health::Ok | Health::Slow { .. } | Health::LosingData { .. });
        sick && owners.iter().any(|owner| *owner != self.coordinator.id && self.coordinator.peer(*owner).takes_writes())
    }

    /// Hands the write to another owner, and to the next where it certainly was not executed. Where it may have been, only
    /// the client goes on elsewhere: it knows whether it still waits, and this node could bring a write that the client
    /// has replaced since.
    async fn forward(&self, item: PutItem, replaces: bool, owners: &[NodeId]) -> Result<PutDone, ServeError> {
        let coordinator = self.coordinator;
        if self.forwarded {
            let text = "this node coordinates no writes of the key now: it catches up, or is no owner and the sender \
                        thought so, since their configurations differ";
            return Err(ServeError::Unavailable(text.to_owned()));
        }

        coordinator.meters.forwarded.one();
        let until = self.mode.until.or_else(|| self.expires_at(&item).map(Some));
        let request = PutRequest {
            items: vec![item],
            retry: self.head.retry || coordinator.env.wall_ms() > self.extent.until_ms,
            ..self.head.clone()
        };

        let ask = |owner, mut put: PutRequest| {
            let is_old = coordinator.peer(owner).is_old();
            let until = until.filter(|_| !is_old);
            if is_old {
                put.items.iter_mut().for_each(|item| item.context = std::mem::take(&mut item.context).in_plain_names());
            }
            WriteMode { replaces, until }.request(put)
        };

        let mut misses = Vec::new();
        let others = owners.iter().filter(|owner| **owner != coordinator.id);
        let well = |owner: &&NodeId| {
            let state = coordinator.peer(**owner);
            state.is_prompt() && state.takes_writes() && !state.is_catching_up()
        };
        let (well, rest): (Vec<NodeId>, Vec<NodeId>) = others.partition(well);

        for owner in well.into_iter().chain(rest) {
            let began = Instant::now();
            // Silence must leave the client time for others.
            let options = self.scope.until(began + self.scope.deadline.saturating_duration_since(began) / 2);
            let answer = coordinator.peers.request(owner, ask(owner, request.clone()), options).await;
            coordinator.passed(self.scope.stages, Stage::PutForward, began);

            let PeerError { why, maybe } = match answer {
                Ok(Reply::Put(mut outcomes)) if outcomes.len() == 1 => match outcomes.remove(0) {
                    Err(ServeError::Unavailable(why) | ServeError::Overloaded(why)) => PeerError { why, maybe: false },
                    outcome => return outcome,
                },
                Ok(Reply::Error(ServeError::Unavailable(why) | ServeError::Overloaded(why))) => {
                    PeerError { why, maybe: false }
                }
                Ok(Reply::Error(error)) => return Err(error),
                Ok(_) => PeerError { why: "sent a reply of the wrong kind".to_owned(), maybe: true },
                Err(error) => error,
            };

            misses.push(Miss { node: owner, why, maybe });
            if maybe {
                break;
            }
        }

        let maybe = misses.iter().any(|miss| miss.maybe);
        Err(quorum_error(coordinator, Verb::Write, self.needed[0], [], &misses, maybe))
    }
}

/// Refuses a context that was not read from this key: it would supersede versions that nobody has seen.
fn check_context(context: &KeyContext, place: &Place) -> Result<(), ServeError> {
    if context.is_empty() {
        return Ok(());
    }
    if !context.is_valid() {
        return Err(ServeError::Invalid("the causal context is malformed: use one that a read returned".to_owned()));
    }
    if context.position != place.position {
        return Err(ServeError::Invalid("the causal context belongs to another key: read this key first".to_owned()));
    }
    Ok(())
}
