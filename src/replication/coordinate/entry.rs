//! One key of a put on its way: named and stored here, sent to the other owners, acknowledged at W.
//!
//! Most entries need nothing else, and `table` takes them through these steps together: [`Entry::version`],
//! [`Entry::stored`], [`Entry::decided`]. One that has to ask somebody first, or to write once more, goes through them
//! in a task of its own.

use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use tracing::{Instrument, Span};

use crate::common::env::millis;
use crate::model::types::NodeId;
use crate::model::version::{Context, RequestId};
use crate::replication::coordinate::consensus::{self, Availability, Key, Pending};
use crate::replication::coordinate::coordination::{Coordination, replaces_all};
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::spread::{Spread, StandIns, Terms};
use crate::replication::coordinate::{Reader, learn, of_both, replace};
use crate::replication::quorum::PutQuorum;
use crate::replication::replica::places::{Owners, Place};
use crate::replication::replica::{Mint, Minted, Minting};
use crate::replication::stats::Stage;
use crate::wire::consensus::{Applied, Operation, Submission, Write};
use crate::wire::rpc::{self, KeyContext, PutAck, PutItem, ServeError};
use crate::wire::sync::TreeId;

pub(super) struct Entry {
    request: Arc<Coordination>,
    /// Its place among the items of the request.
    at: usize,
    place: Place,
    tree: TreeId,
    /// Whether it replaces all that a quorum holds.
    replaces: bool,
    is_delete: bool,
    /// What the writer knows afterwards: what it had read, and its own write; not what the coordinator has beside.
    known: KeyContext,
    /// When its present stage began.
    began: Instant,
}

/// Where an entry goes on by itself.
pub(super) enum Step {
    /// At the beginning.
    Prepare(Box<PutItem>),
    /// This replica is behind the writer: the other owners are asked, and the version is named then.
    Learn(Box<Mint>),
    /// The version is on its way to its replicas.
    Finish(Arc<Spread>),
}

impl Entry {
    pub(super) fn new(request: &Arc<Coordination>, at: usize, item: &PutItem) -> Result<Self, ServeError> {
        rpc::check_key(&item.key)?;
        rpc::check_value(item.value.as_ref().map_or(0, |value| value.len()))?;
        let place = request.coordinator.places.of(&request.head.namespace, &item.key);
        check_context(&item.context, &place)?;

        let terms = &request.terms;
        Ok(Self {
            request: request.clone(),
            at,
            tree: TreeId { partition: terms.view.partitions().of(place.position), copies: terms.copies },
            place,
            replaces: replaces_all(request.mode, item) || terms.last_wins() && item.condition.is_none(),
            is_delete: item.value.is_none(),
            known: KeyContext::default(),
            began: request.scope().arrived,
        })
    }

    pub(super) fn scope(&self) -> RequestScope<'_> {
        self.request.scope()
    }

    fn owners(&self) -> Owners<'_> {
        Owners::of(&self.request.terms.view, self.tree)
    }

    /// Checks whether the write is ordered by consensus. Otherwise it is replicated like a `put`.
    pub(super) fn needs_consensus(&self, item: &PutItem) -> bool {
        let is_conditional = item.condition.is_some();
        if !self.replaces && !is_conditional {
            return false;
        }

        let (terms, majority) = (&self.request.terms, self.majority());
        let is_quorum_write = self.needed().into_iter().zip(majority).all(|(needed, majority)| needed >= majority);
        match consensus::availability(&self.request.coordinator, self.owners(), majority) {
            Availability::OldOwners => false,
            _ if is_conditional => true,
            Availability::Majority => is_quorum_write,
            // If not even a sloppy quorum is possible, consensus fails the write without leaving a copy behind.
            Availability::NoMajority => is_quorum_write && !(terms.sloppy && self.has_sloppy_quorum()),
        }
    }

    fn majority(&self) -> [u8; 2] {
        let terms = &self.request.terms;
        consensus::majority(&terms.view, &self.request.head.namespace, &terms.policy, self.owners())
    }

    fn has_sloppy_quorum(&self) -> bool {
        let coordinator = &self.request.coordinator;
        let owners = self.owners().read.iter().filter(|owner| coordinator.peer(**owner).accepts_writes());
        owners.count() + self.stand_ins().reachable(coordinator).len() >= usize::from(self.needed()[0])
    }

    /// Submits the write to consensus, and ends the entry with the result.
    pub(super) fn propose(mut self, item: PutItem) {
        let request = self.request.clone();
        let (id, mut context) = (item.request.plain(), item.context.clone());
        let write = Write {
            request: id,
            retry: request.head.retry,
            resolves_duplicates: request.resolves_duplicates,
            expires_at: request.expires_at(&item),
            value: item.value,
            condition: item.condition,
            context: item.context,
            sees_newest_only: request.reader == Reader::SingleValue,
        };
        let submission = Submission {
            namespace: request.head.namespace.clone(),
            key: item.key,
            replicas: if self.needed()[0] > self.majority()[0] { self.needed()[0] } else { 0 },
            sloppy: request.terms.sloppy && write.condition.is_none(),
            age_ms: millis(request.age),
            operation: Operation::Write(write),
        };
        let key = Key { namespace: request.head.namespace.clone(), place: self.place.clone() };

        let respond = move |result| {
            self.passed(Stage::PutQuorum);
            let outcome = match result {
                Ok(Applied::Written { ballot, is_current, acks }) => {
                    context.position = self.place.position;
                    context.record_write(id);
                    // The ballot of a later write would let the client replace a value that it has not seen.
                    if is_current {
                        context.context.add(ballot.dot());
                    }
                    Ok(PutAck { context, dot: ballot.dot(), acks })
                }
                Ok(_) => Err(ServeError::Internal("a write has a result of the wrong kind".to_owned())),
                Err(error) => Err(error),
            };
            self.end(outcome);
        };
        let _entered = request.span.enter();
        consensus::submit(&request.coordinator, key, Pending::new(submission, request.scope(), Box::new(respond)));
    }

    /// Whether [`Entry::prepare`] would find nothing to do, so that the version can be named at once.
    pub(super) fn is_plain(&self, item: &PutItem) -> bool {
        let coordinator = &self.request.coordinator;
        let owners = self.owners().read;
        let is_ready = coordinator.replica.is_whole() && !coordinator.replica.gate().is_asking();
        let coordinates = is_ready && owners.contains(&coordinator.id) && !self.request.is_better_elsewhere(owners);
        coordinates && item.condition.is_none() && !self.must_read_first(item) && !self.must_ask_first()
    }

    fn must_read_first(&self, item: &PutItem) -> bool {
        replaces_all(self.request.mode, item)
            && replace::is_among_old_nodes(&self.request.coordinator, self.owners().read)
    }

    /// Others may have what this node lacks: an earlier attempt, which is not to be written a second time, or what an
    /// overwrite is to replace, under a later stamp.
    fn must_ask_first(&self) -> bool {
        self.request.head.retry || self.replaces && self.request.coordinator.gossip.clock_behind.is_set()
    }

    /// The version to be named, with hints for those that this node stands in for.
    pub(super) fn version(&mut self, item: PutItem) -> Mint {
        let request = &*self.request;
        let coordinator = &request.coordinator;
        let name = request.name(&item);
        self.began = Instant::now();
        self.known = KeyContext { position: self.place.position, ..item.context.clone() };
        self.known.record_write(name);

        let owners = self.owners();
        // While ownership changes, a stand-in may be one of those others itself.
        let mut stand_in_for = if owners.read.contains(&coordinator.id) { Vec::new() } else { owners.all() };
        stand_in_for.retain(|node| *node != coordinator.id);

        let expires_at = request.expires_at(&item);

        Mint {
            storage_key: self.place.storage_key.clone(),
            seen: item.context.context,
            replaces_all: self.replaces,
            request: name,
            after: item.context.wrote,
            expires_at,
            value: item.value.map(|value| value.0),
            was_replaced: false,
            has_asked: false,
            needs_whole: request.has_trusted(owners.read),
            extent: request.terms.extent,
            hints: coordinator.replica.hint_places(&self.place.storage_key, &stand_in_for),
        }
    }

    /// For traces, while its version is named together with others.
    pub(super) fn storage_span(&self) -> Span {
        tracing::debug_span!(parent: &self.request.span, "storage_write", op = "mint")
    }

    /// The version is stored here: it goes to the other owners.
    pub(super) fn stored(&mut self, minted: Minted) -> Arc<Spread> {
        self.replaces &= minted.may_replace;
        self.passed(Stage::PutLocal);
        self.spread(minted)
    }

    fn spread(&self, minted: Minted) -> Arc<Spread> {
        let request = &*self.request;
        let coordinator = &request.coordinator;
        let owners = self.owners();

        let stand_ins = self.stand_ins();
        let takes = |node: NodeId| {
            let peer = coordinator.peer(node);
            if self.is_delete { peer.accepts_deletes() } else { peer.accepts_writes() }
        };
        let reachable = || stand_ins.reachable(coordinator);
        let begun = PutQuorum::start_in_both(self.needed(), owners.read, owners.other, takes, reachable);

        let terms = Terms { holders: Vec::new(), replaces: self.replaces };
        let _entered = request.span.enter();
        Spread::start(&coordinator.spreader, request.scope(), &self.place, minted, terms, stand_ins, begun)
    }

    fn stand_ins(&self) -> StandIns {
        let terms = &self.request.terms;
        StandIns {
            view: terms.view.clone(),
            copies: terms.sloppy.then_some(self.tree.copies),
            partition: self.tree.partition,
            coordinates: !self.owners().contains(self.request.coordinator.id),
        }
    }

    /// How many of those whom reads ask must have it, and of the other owners.
    fn needed(&self) -> [u8; 2] {
        of_both(self.request.terms.needed, self.owners())
    }

    /// The quorum is met, or cannot be.
    pub(super) fn decided(mut self, spread: Arc<Spread>) {
        if spread.missed().is_some() || !spread.try_leave() {
            return self.go_on_alone(Step::Finish(spread));
        }

        let outcome = self.outcome(&spread);
        self.passed(Stage::PutRest);
        self.end(outcome);
    }

    /// What the client is told, by the answers that have come.
    fn outcome(&mut self, spread: &Spread) -> Result<PutAck, ServeError> {
        self.passed(Stage::PutQuorum);
        let acks = spread.acks(self.needed()[0])?;
        Ok(PutAck { context: std::mem::take(&mut self.known), dot: spread.minted.dot, acks })
    }

    fn passed(&mut self, stage: Stage) {
        self.began = self.request.coordinator.passed(self.scope().stages, stage, self.began);
    }

    pub(super) fn end(self, outcome: Result<PutAck, ServeError>) {
        self.request.note(self.at, outcome);
        self.request.release();
    }

    /// Goes on in a task of its own.
    pub(super) fn go_on_alone(mut self, step: Step) {
        let env = self.request.coordinator.env.clone();
        let span = self.request.span.clone();
        let alone = async move {
            let outcome = self.alone(step).await;
            self.end(outcome);
        };
        env.spawn("put", alone.instrument(span));
    }

    async fn alone(&mut self, step: Step) -> Result<PutAck, ServeError> {
        let mint = match step {
            Step::Prepare(mut item) => {
                if item.condition.is_some() {
                    return self.forward_to_old_owner(*item).await;
                }
                let replaces_all = self.read_first(&mut item).await;
                let owners = self.owners().read;
                if self.request.belongs_elsewhere(owners).await? {
                    return self.request.forward(*item, replaces_all, owners).await;
                }
                self.prepare(*item).await?
            }
            Step::Learn(behind) => self.learn(*behind).await?,
            Step::Finish(spread) => return self.finish(spread).await,
        };

        let minted = self.mint(mint).await?;
        let spread = self.stored(minted);
        self.finish(spread).await
    }

    /// Hands a conditional write to the owners that run an older release. They can still decide it among themselves
    /// while they are a majority.
    async fn forward_to_old_owner(&self, item: PutItem) -> Result<PutAck, ServeError> {
        let mut owners = self.owners().read.to_vec();
        owners.retain(|owner| self.request.coordinator.peer(*owner).predates_consensus());
        self.request.forward(item, false, &owners).await
    }

    /// Among owners that cannot say what they hold, an overwrite names what it replaces. Returns whether it is still to
    /// replace all there is.
    async fn read_first(&mut self, item: &mut PutItem) -> bool {
        if !self.must_read_first(item) {
            return replaces_all(self.request.mode, item);
        }

        let request = &*self.request;
        replace::read_first(&request.coordinator, &request.head.namespace, item, request.scope()).await;
        self.replaces = item.context.is_empty() || request.terms.last_wins();
        item.context.is_empty()
    }

    /// Reads from the other owners first, if this write needs that.
    async fn prepare(&mut self, item: PutItem) -> Result<Mint, ServeError> {
        let has_asked = self.must_ask_first();
        let was_replaced = has_asked && self.ask_others(item.request).await?;
        Ok(Mint { was_replaced, has_asked, ..self.version(item) })
    }

    async fn learn(&self, behind: Mint) -> Result<Mint, ServeError> {
        let was_replaced = self.ask_others(behind.request).await?;
        Ok(Mint { was_replaced, has_asked: true, ..behind })
    }

    /// Takes in what the other owners hold of the key. Returns whether one of them knows that this write was replaced.
    async fn ask_others(&self, name: RequestId) -> Result<bool, ServeError> {
        let request = &*self.request;
        let storage_key = &self.place.storage_key;
        let _turn = request.asking.acquire().await;

        let name = if request.is_repeated { name.sent_twice() } else { name.plain() };
        // This replica gets its notice, too. What it knows itself counts when the version is named.
        request.coordinator.replica.was_replaced(storage_key, name)?;
        Ok(learn::learn(
            &request.coordinator,
            storage_key,
            Some(name),
            self.owners(),
            request.terms.needed,
            self.scope(),
        )
        .await)
    }

    /// Names and stores the version here. Where this replica is behind, the other owners are asked first.
    async fn mint(&self, mut mint: Mint) -> Result<Minted, ServeError> {
        let coordinator = &self.request.coordinator;
        loop {
            let minted = timeout_at(self.scope().deadline, coordinator.replica.mint(vec![mint])).await;
            let lost = || ServeError::Internal("a version has no outcome".to_owned());
            match minted.map_err(|_| slow_storage())??.pop().ok_or_else(lost)?? {
                Minting::Behind(behind) => mint = self.learn(*behind).await?,
                Minting::Done(minted) => return Ok(minted),
            }
        }
    }

    /// Waits for the decision, and leaves the rest to the background. An overwrite that has missed something is written
    /// once more.
    async fn finish(&mut self, mut spread: Arc<Spread>) -> Result<PutAck, ServeError> {
        let deadline = self.scope().deadline;
        spread.decide(deadline).await;

        if let Some(missed) = spread.missed() {
            spread.leave().await;
            spread = self.spread(self.write_over(&missed, &spread.minted).await?);
            spread.decide(deadline).await;
        }

        let outcome = self.outcome(&spread);
        spread.leave().await;
        self.passed(Stage::PutRest);
        outcome
    }

    /// The version to write once more, in place of what a quorum holds and the coordinator had missed.
    async fn write_over(&self, missed: &Context, minted: &Minted) -> Result<Minted, ServeError> {
        let coordinator = &self.request.coordinator;
        let scope = self.scope();
        coordinator.meters.replaced_again.increment();
        // A late copy of what is replaced may come here, and must be known then.
        learn::learn(coordinator, &self.place.storage_key, None, self.owners(), self.request.terms.needed, scope).await;

        let written = timeout_at(scope.deadline, replace::supersede(coordinator, &self.place, minted, missed));
        let slow = |_| Err(ServeError::Deadline("the storage is slow".to_owned()));
        let written = written.await.unwrap_or_else(slow);
        // A quorum has it already, beside what it should replace.
        written.map_err(|error| {
            ServeError::Uncertain(format!("the write is stored, but replaced not all there was: {error}"))
        })
    }
}

/// Of a version that was not named by its deadline.
pub(super) fn slow_storage() -> ServeError {
    ServeError::Deadline("the coordinator's storage is slow; the write may still appear".to_owned())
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
