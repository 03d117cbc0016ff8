//! Conditional puts: the key is reserved at a majority of its owners, each of which checks the condition, before the
//! write begins (see [`crate::replica::reservations`] for why two cannot both succeed).
//!
//! Only owners take part: stand-ins are no quorum of a condition. One that refuses is outvoted by a majority that
//! grants: it has not heard of the latest write, or of one that reached too few to count.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use rand::Rng;
use tokio::time::{Instant, sleep, timeout_at};

use crate::base::Base;
use crate::coordinate::Coordinator;
use crate::coordinate::scope::RequestScope;
use crate::coordinate::{are_enough, learn, quorum_error, silent};
use crate::env::join_all;
use crate::env::{Backoff, millis};
use crate::members::peers::CallOptions;
use crate::members::peers::PeerError;
use crate::quorum::Miss;
use crate::replica::places::Owners;
use crate::replica::system;
use crate::store::StorageKey;
use crate::types::{Condition, NodeId, TraceId};
use crate::version::Causality::{After, Equal};
use crate::version::{Context, Siblings};
use crate::wire::rpc::{Reply, Request, ReserveRequest, ServeError, Verb};

/// First pause before a key that another conditional write holds is asked for again; doubled each time, with jitter.
const PAUSE: Duration = Duration::from_millis(5);
/// How long owners are waited for beyond a majority, at least: one that grants too late gets the write by a hint only.
const STRAGGLERS: Duration = Duration::from_millis(5);
/// Longest pause.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// How long a reservation stands against others. Whoever has it and is slower keeps it while nobody else asks for the
/// key.
const LEASE: Duration = Duration::from_secs(1);

/// A key that is reserved for one write.
pub(crate) struct Reserved {
    /// What the owners know the write by.
    pub(crate) token: u64,
    /// How many owners must have the write, and how many of the other ones while ownership changes.
    pub(crate) needed: [u8; 2],
    /// Who granted it, this node among them.
    pub(crate) granted: Vec<NodeId>,
    /// What this node's record had seen when the condition was checked here.
    pub(crate) seen: Context,
}

/// Reserves a key at so many owners, and while ownership changes at so many of the other ones, that all find the
/// condition met; tries again while others hold it.
pub(crate) async fn reserve(
    coordinator: &Arc<Coordinator>,
    owners: Owners<'_>,
    needed: [u8; 2],
    ask: ReserveRequest,
    scope: RequestScope<'_>,
) -> Result<Reserved, ServeError> {
    let mut rng = coordinator.env.rng("conditional");
    let mut backoff = Backoff::new(PAUSE, PAUSE_MAX);
    let options = scope.until(scope.deadline);
    let mut has_learnt = false;

    loop {
        let lease_ms = ask.lease_ms.min(millis(LEASE));
        let anew = ReserveRequest { token: rng.next_u64(), lease_ms, ..ask.clone() };
        let outcome = Round::start(coordinator, owners, anew, options).run(needed).await;

        match outcome {
            Err(Failure::Contended(_)) if Instant::now() + backoff.longest() < options.deadline => {}
            Err(Failure::Outvoted(_)) if !has_learnt => {
                has_learnt = true;
                let storage_key = coordinator.places.storage_key_of(ask.slot.clone())?;
                learn::learn(coordinator, &storage_key, None, owners, needed, scope).await;
                continue;
            }
            Err(Failure::Contended(error) | Failure::Outvoted(error) | Failure::Final(error)) => return Err(error),
            Ok(reserved) => return Ok(reserved),
        }

        sleep(backoff.next(&mut rng)).await;
    }
}

/// Why a round brought no reservation.
enum Failure {
    /// Another round may.
    Contended(ServeError),
    /// This node refuses, and enough others grant: it has to learn first what they know.
    Outvoted(ServeError),
    /// No round will.
    Final(ServeError),
}

type Asked = BoxFuture<'static, (NodeId, Result<Context, Refusal>)>;

/// Why an owner does not grant.
enum Refusal {
    /// The condition does not hold.
    Condition(ServeError),
    /// Another write holds the key.
    Held,
    /// It cannot now.
    Not(PeerError),
}

/// One round of asking all owners.
struct Round<'a> {
    coordinator: &'a Arc<Coordinator>,
    owners: Owners<'a>,
    ask: ReserveRequest,
    options: CallOptions,
    asked: FuturesUnordered<Asked>,
    waiting: Vec<NodeId>,
    granted: Vec<NodeId>,
    /// Whether the condition does not hold by this node's own record.
    refuses: bool,
    seen: Option<Context>,
}

impl<'a> Round<'a> {
    fn start(coordinator: &'a Arc<Coordinator>, owners: Owners<'a>, ask: ReserveRequest, options: CallOptions) -> Self {
        let asked: FuturesUnordered<Asked> = FuturesUnordered::new();
        let waiting = owners.all();
        for &node in &waiting {
            let coordinator = coordinator.clone();
            let ask = ask.clone();
            asked.push(Box::pin(async move { (node, ask_one(&coordinator, node, ask, options).await) }));
        }
        Self { coordinator, owners, ask, options, asked, waiting, granted: Vec::new(), refuses: false, seen: None }
    }

    /// Waits for enough grants, this node's among them, and a moment longer for the others; what was granted in vain is
    /// released.
    ///
    /// Once an owner refuses, or another write holds the key there, a silent one is waited for only as long as answers
    /// take: two who hold one owner each would otherwise both wait for the third until neither has any time left.
    async fn run(mut self, needed: [u8; 2]) -> Result<Reserved, Failure> {
        let began = Instant::now();
        let deadline = self.options.deadline;
        let trip = self.waiting.iter().filter_map(|node| self.coordinator.peer(*node).rtt()).max().unwrap_or_default();

        let mut misses = Vec::new();
        let mut held = false;
        let mut enough = false;
        let mut until = deadline;
        let mut refused = None;

        while let Ok(Some((node, answer))) = timeout_at(until, self.asked.next()).await {
            self.waiting.retain(|waiting| *waiting != node);
            match answer {
                Ok(seen) => {
                    self.granted.push(node);
                    if node == self.coordinator.id {
                        self.seen = Some(seen);
                    }
                }
                Err(Refusal::Condition(error)) => {
                    self.refuses |= node == self.coordinator.id;
                    refused = Some(error);
                }
                Err(Refusal::Held) => {
                    held = true;
                    let why = "has promised the key to another conditional write".to_owned();
                    misses.push(Miss { node, why, maybe: false });
                }
                Err(Refusal::Not(error)) => misses.push(Miss { node, why: error.why, maybe: false }),
            }

            if !self.may_be_enough(needed) || self.is_outvoted(needed) {
                break;
            }

            if self.is_enough(needed) && !enough {
                enough = true;
                until = deadline.min(Instant::now() + began.elapsed().max(STRAGGLERS));
            } else if (held || refused.is_some()) && !enough {
                until = deadline.min(began + self.coordinator.read_hedge.longest(trip));
            }
        }

        if self.is_enough(needed)
            && let Some(seen) = self.seen.take()
        {
            let token = self.ask.token;
            let granted = std::mem::take(&mut self.granted);
            self.release();
            return Ok(Reserved { token, needed, granted, seen });
        }

        if let Some(error) = refused {
            let failure = if self.is_outvoted(needed) { Failure::Outvoted(error) } else { Failure::Final(error) };
            self.release();
            return Err(failure);
        }

        misses.extend(self.waiting.iter().map(|node| silent(*node, false)));
        let error = quorum_error(self.coordinator, Verb::Write, needed[0], self.granted.clone(), &misses, false);
        self.release();
        Err(if held { Failure::Contended(error) } else { Failure::Final(error) })
    }

    /// Whether so many owners have granted, this node among them.
    fn is_enough(&self, needed: [u8; 2]) -> bool {
        self.granted.contains(&self.coordinator.id)
            && are_enough(self.owners, needed, |node| self.granted.contains(node))
    }

    /// Whether so many have granted, and this node refuses.
    fn is_outvoted(&self, needed: [u8; 2]) -> bool {
        self.refuses && are_enough(self.owners, needed, |node| self.granted.contains(node))
    }

    /// Whether either can still come.
    fn may_be_enough(&self, needed: [u8; 2]) -> bool {
        let counts = |node: &NodeId| self.granted.contains(node) || self.waiting.contains(node);
        (self.refuses || counts(&self.coordinator.id)) && are_enough(self.owners, needed, counts)
    }

    /// Takes back what was granted, and what will be, in the background; what is not released lapses.
    fn release(self) {
        let Self { coordinator, ask, options, mut asked, granted, .. } = self;
        let coordinator = coordinator.clone();
        let background = coordinator.clone();

        let release = async move {
            // One that is silent must not keep the others reserved.
            join_all(granted.into_iter().map(|node| release_one(&coordinator, node, &ask, options.trace))).await;
            while let Some((node, answer)) = asked.next().await {
                if answer.is_ok() {
                    release_one(&coordinator, node, &ask, options.trace).await;
                }
            }
        };

        if background.finish_later("release", &background.in_flight.begin(), release).is_some() {
            tracing::debug!("no room to release a reservation; it lapses");
        }
    }
}

async fn release_one(coordinator: &Arc<Coordinator>, node: NodeId, ask: &ReserveRequest, trace: TraceId) {
    if node == coordinator.id {
        coordinator
            .reservations
            .release(&StorageKey { bucket: ask.slot.bucket, key: ask.slot.key.0.clone() }, ask.token);
        return;
    }

    let request = Request::Release { slot: ask.slot.clone(), token: ask.token };
    let options = CallOptions { trace, ..CallOptions::itself(coordinator.patience.replica) };
    if let Err(error) = coordinator.peers.request(node, request, options).await {
        tracing::debug!(request = %trace, %node, error = error.why, "a reservation was not released; it lapses");
    }
}

async fn ask_one(
    coordinator: &Arc<Coordinator>,
    node: NodeId,
    ask: ReserveRequest,
    options: CallOptions,
) -> Result<Context, Refusal> {
    let answer = if node == coordinator.id {
        grant(coordinator, &ask, options.deadline).await
    } else {
        match coordinator.peers.request(node, Request::Reserve(ask), options).await.map_err(Refusal::Not)? {
            Reply::Reserved(granted) => Ok(granted),
            Reply::Error(error) => Err(error),
            _ => Err(ServeError::Unavailable("sent a reply of the wrong kind".to_owned())),
        }
    };

    match answer {
        Ok(granted) => granted.ok_or(Refusal::Held),
        Err(error @ ServeError::Condition(_)) => Err(Refusal::Condition(error)),
        Err(other) => Err(Refusal::Not(other.into())),
    }
}

/// Reserves a key here if its condition holds here; returns what this replica's record has seen. `None` while another
/// write holds it.
pub(crate) async fn grant(
    coordinator: &Coordinator,
    ask: &ReserveRequest,
    deadline: Instant,
) -> Result<Option<Context>, ServeError> {
    let epoch = coordinator.replica.wait_until_readable(deadline).await?;
    let storage_key = coordinator.places.storage_key_of(ask.slot.clone())?;
    // First the reservation, then the look: what was written under an earlier one is seen.
    if !coordinator.reservations.reserve(&storage_key, (ask.request, ask.token), Duration::from_millis(ask.lease_ms))? {
        return Ok(None);
    }

    let checked = check(coordinator, &storage_key, ask).await;
    // A refusal says as much of what is here as a promise.
    let checked = coordinator.replica.still_reads(epoch).and(checked);
    if checked.is_err() {
        coordinator.reservations.release(&storage_key, ask.token);
    }
    checked.map(Some)
}

/// Refuses a condition that names what was read, where nothing is here and records were dropped before: the record may
/// have been deleted since it was read, and its tombstone be forgotten.
async fn check_forgotten(base: &Base, ask: &ReserveRequest) -> Result<(), ServeError> {
    let names_nothing = ask.seen.is_empty() && ask.after.is_empty();
    if ask.condition != Condition::IfCurrent || names_nothing {
        return Ok(());
    }
    match base.replica.fetch(vec![system::floor_key(base.id)]).await?.pop().flatten() {
        None => Ok(()),
        Some(_) => Err(ServeError::Unavailable(
            "nothing is stored here of a key that was read: it may have been deleted since; read it again".to_owned(),
        )),
    }
}

async fn check(base: &Base, storage_key: &StorageKey, ask: &ReserveRequest) -> Result<Context, ServeError> {
    let record = base.replica.fetch(vec![storage_key.clone()]).await?.pop().flatten();
    let state = match record {
        None => {
            check_forgotten(base, ask).await?;
            Siblings::new()
        }
        Some(record) => base.replica.decode(&storage_key.key, &record)?,
    };

    let met = match ask.condition {
        Condition::IfAbsent => state.live(base.env.wall_ms()).next().is_none(),
        Condition::IfCurrent => {
            let gone = state.versions().is_empty() && !matches!(ask.seen.compare(state.context()), After | Equal);
            !gone && state.unseen(&ask.seen, &ask.after).next().is_none()
        }
    };

    // An earlier attempt at this very write is no reason against it, nor is what came after it.
    let met = met || state.has_done(ask.request);
    if met {
        return Ok(state.context().clone());
    }

    Err(ServeError::Condition(match ask.condition {
        Condition::IfAbsent => "the key exists: the write was to be done only if it does not".to_owned(),
        Condition::IfCurrent => "the key was written since it was read: read it again".to_owned(),
    }))
}
