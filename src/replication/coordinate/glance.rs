//! Most gets need no task and no timer of their own: one key, whose record this node has in memory, and the digest of at
//! most one other replica, which agrees. Such a get is a *glance*: an entry in the message that asks for that digest.
//!
//! If the digest differs, fails or is slow, the get goes on in a task from where it stands, and ends as any other.

use std::sync::Arc;

use futures_util::FutureExt;
use tokio::time::Instant;
use tracing::{Instrument, Span};

use crate::model::record;
use crate::model::types::{ConflictPolicy, Namespace};
use crate::model::version::Siblings;
use crate::placement::view::ClusterView;
use crate::replication::coordinate::digests::Answering;
use crate::replication::coordinate::get::{self, Begun, Found, Level, Mode, Outcomes, Reader};
use crate::replication::coordinate::scope::{OwnedScope, Stages};
use crate::replication::coordinate::{Coordinator, needed, policy, ring};
use crate::replication::replica::places::{Place, key_ref};
use crate::replication::replica::stored::decode_one;
use crate::replication::stats::Stage;
use crate::wire::rpc::{self, Fetched, GetRequest, Verb};

/// Takes the outcomes of a request, and how long its stages took. It is dropped instead if the node ends first.
pub(crate) trait Answer: FnOnce(Outcomes, &Stages) + Send + Sync + 'static {}

impl<A: FnOnce(Outcomes, &Stages) + Send + Sync + 'static> Answer for A {}

/// Begins to read each key, and waits for nothing.
pub(crate) fn begin_get(coordinator: &Arc<Coordinator>, request: GetRequest, scope: OwnedScope, answer: impl Answer) {
    let span = get::span(&request);
    let Some(look) = span.in_scope(|| Look::at(coordinator, &request)) else {
        let reader = coordinator.clone();
        let get =
            async move { answer(get::get(&reader, request, Reader::Native, scope.borrow()).await, &scope.stages) };
        return coordinator.env.spawn("get", get.instrument(span));
    };

    coordinator.meters.gets.increment();
    coordinator.read_hedge.began();
    Glance { coordinator: coordinator.clone(), namespace: request.namespace, look, scope, span, answer }.ask();
}

/// What this node has found in its memory.
struct Look {
    view: Arc<ClusterView>,
    conflict: ConflictPolicy,
    place: Place,
    level: Level,
    begun: Begun,
    digest: Option<u64>,
    state: Siblings,
}

impl Look {
    /// `None` for all that a glance is not enough for, and for all that is wrong: [`get::get`] says what.
    fn at(coordinator: &Coordinator, request: &GetRequest) -> Option<Self> {
        let [key] = &request.keys[..] else { return None };
        rpc::check_key(key).ok()?;
        let view = coordinator.view();
        let policy = policy(&view, &request.namespace).ok()?;
        let needed = needed(&view, policy, Verb::Read, request.r).ok().filter(|needed| *needed <= 2)?;

        let began = Instant::now();
        let place = coordinator.places.of(&request.namespace, key);
        let ring = ring(&view, &request.namespace).ok()?;
        let level = Level::choose(coordinator, &view, request, Reader::Native, place.position, needed);
        let level = level.ok().filter(|level| level.mode != Mode::Joint)?;
        let (candidates, trip) = get::candidates(coordinator, ring, policy, &place.storage_key, level);
        let is_first = candidates.first().is_some_and(|(node, _)| *node == coordinator.id);
        if !is_first || !get::are_owners(&candidates, needed) || coordinator.read_hedge.is_far(trip) {
            return None;
        }

        let ticket = level.is_confirmed().then(|| coordinator.replica.acceptor().ticket(&place.storage_key));
        let held = coordinator.replica.recall(&place.storage_key)?;
        if ticket.is_some_and(|ticket| !coordinator.replica.confirms(&place.storage_key, ticket, held.value.as_ref())) {
            return None;
        }
        let (digest, state) = match &held.value {
            Some(record) => {
                let state = decode_one(coordinator.places.hash(), &place.storage_key.key, record, held.is_checked);
                (record::digest(record), state.ok()?)
            }
            None => (None, Siblings::new()),
        };
        let begun = Begun { candidates, trip, began, own: held.into() };
        Some(Self { conflict: policy.conflict, view, place, level, begun, digest, state })
    }
}

struct Glance<A> {
    coordinator: Arc<Coordinator>,
    namespace: Namespace,
    look: Look,
    scope: OwnedScope,
    span: Span,
    answer: A,
}

impl<A: Answer> Glance<A> {
    /// Asks the other replica, if the read needs one.
    fn ask(self) {
        let Begun { ref candidates, trip, began, .. } = self.look.begun;
        let Some(&(node, _)) = candidates.get(1).filter(|_| self.look.level.needed > 1) else { return self.end() };

        let coordinator = &self.coordinator;
        let options = self.scope.borrow().until(began + coordinator.patience.replica);
        let slow_at = self.scope.deadline.min(began + coordinator.read_hedge.patience(trip));
        let question = (key_ref(&self.look.place.storage_key), options, self.span.clone());

        let confirmed = self.look.level.is_confirmed();
        let questions = coordinator.digests(confirmed).clone();
        questions.ask(node, question, confirmed, slow_at, Box::new(move |answering| self.heard(answering)));
    }

    fn heard(self, answering: Answering) {
        let agrees = match &answering {
            Answering::Now(Ok(Fetched::Digest(digest))) => self.look.digest == Some(*digest),
            Answering::Now(Ok(Fetched::Missing)) => self.look.digest.is_none(),
            _ => false,
        };
        if agrees {
            self.coordinator.read_hedge.answered(self.look.begun.began.elapsed());
            return self.end();
        }

        let (env, span) = (self.coordinator.env.clone(), self.span.clone());
        env.spawn("get", self.go_on(answering).instrument(span));
    }

    fn end(self) {
        let Self { coordinator, look, scope, answer, .. } = self;
        coordinator.passed(&scope.stages, Stage::GetQuorum, look.begun.began);
        let done = get::found(look.conflict, &look.place, &look.state, coordinator.env.wall_ms());
        answer(Ok(vec![Ok(done)]), &scope.stages);
    }

    async fn go_on(self, answering: Answering) {
        let Self { coordinator, namespace, look, scope, answer, .. } = self;
        let Look { view, conflict, place, level, begun, .. } = look;
        let second = answering.answer().map(|answer| answer.map(Found::from));

        let read = async {
            let ring = ring(&view, &namespace)?;
            get::resume(&coordinator, ring, &place.storage_key, level, scope.borrow(), begun, second).await
        };
        let done = read.await.map(|state| get::found(conflict, &place, &state, coordinator.env.wall_ms()));
        answer(Ok(vec![done]), &scope.stages);
    }
}
