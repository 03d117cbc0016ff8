//! The door for requests: decode, check who asks, dispatch, encode.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use tokio::time::Instant;
use tracing::Instrument;

use crate::coordinate;
use crate::coordinate::scope::{Numbers, RequestScope, Stages};
use crate::env::millis;
use crate::limits;
use crate::members::gossip;
use crate::members::peers::encode;
use crate::net::{Handler, Identity, Incoming, Peer};
use crate::node::backup;
use crate::node::core::Core;
use crate::node::examine::{self, Explaining};
use crate::node::merge;
use crate::node::rights;
use crate::node::status;
use crate::node::tasks;
use crate::repair::reap;
use crate::repair::recovery;
use crate::repair::sync;
use crate::replica::in_flight::InFlight;
use crate::stats::Outcome;
use crate::types::TraceId;
use crate::wire::about::{Awaited, Kind};
use crate::wire::blob;
use crate::wire::changes::ChangesRequest;
use crate::wire::rpc::{
    Fetched, GetRequest, PageRequest, PutRequest, Reply, Request, ScanRequest, ServeError, SlotRef, Traced,
    UntilRequest, WriteMode,
};

/// Most time before the asker's deadline at which a coordinator stops waiting for replicas.
const ANSWER_MARGIN: Duration = Duration::from_millis(100);

/// Serves every connection of a node.
#[derive(Clone)]
pub(crate) struct Serve(pub(crate) Arc<Core>);

/// Who asks, since when, until when, and with how much.
#[derive(Clone, Copy)]
pub(crate) struct Asker<'a> {
    pub(crate) identity: &'a Identity,
    /// Who it is and where, for the log.
    pub(crate) label: &'a str,
    /// Its connection, unless it came through a listener of another protocol.
    pub(crate) peer: Option<&'a Peer>,
    pub(crate) arrived: Instant,
    /// When it was sent. `None` where no other node can have it as well.
    pub(crate) sent: Option<Instant>,
    pub(crate) deadline: Instant,
    /// Bytes of the request.
    pub(crate) bytes: usize,
}

impl Handler for Serve {
    async fn handle(&self, incoming: Incoming) -> Bytes {
        let Incoming { peer, arrived, late, deadline, body, .. } = &incoming;
        let asker = Asker {
            identity: peer.identity(),
            label: peer.label(),
            peer: Some(peer),
            arrived: *arrived,
            sent: arrived.checked_sub(*late),
            deadline: *deadline,
            bytes: body.len(),
        };
        let reply = self.answer(asker, blob::decode::<Traced>(body)).await;

        let mut frame = BytesMut::with_capacity(room_for(&reply));
        encode(&reply, &mut frame);
        frame.freeze()
    }
}

/// A request that took too long.
struct Slow<'a> {
    kind: Kind,
    numbers: &'a Numbers,
    outcome: Outcome,
    took: Duration,
    from: &'a str,
    stages: &'a Stages,
}

impl Serve {
    /// Answers a request, if it could be read.
    pub(crate) async fn answer(&self, asker: Asker<'_>, decoded: Result<Traced, postcard::Error>) -> Reply {
        let core = &self.0;
        let stages = Stages::default();
        let (decoded, explained) = examine::unwrapped(asker.identity, decoded);
        let (kind, trace, numbers) = match &decoded {
            Ok(traced) => (traced.kind(), traced.trace, Numbers::of(traced)),
            Err(_) => (Kind::Unreadable, TraceId::NONE, Numbers::NONE),
        };
        let explaining = explained.then(|| Explaining::begin(core, trace, asker.arrived));

        // To wait for news is no work.
        let _in_flight = (kind != Kind::Watch).then(|| core.meters.requests_open.hold());
        let awaited = decoded.as_ref().map_or(Awaited::ByReaping, |traced| traced.request.about().awaited);
        let waits = awaited == Awaited::ByNobody;
        let work = if waits { InFlight::default().begin() } else { core.in_flight.begin() };
        let _by_layout = (awaited == Awaited::ByChanges).then(|| core.by_layout.begin());

        let reply = match decoded {
            Ok(Traced { trace, request, layout: theirs }) => {
                // Read after the work has begun, so that whoever waits for work by an earlier layout waits for this.
                let layout = core.view().version();
                if theirs.is_some_and(|theirs| theirs > layout) {
                    core.mover.ownership.hear_of_newer();
                }

                let scope = RequestScope {
                    trace,
                    arrived: asker.arrived,
                    sent: asker.sent,
                    deadline: answer_by(&asker),
                    layout,
                    stages: &stages,
                    work: &work,
                };
                let span = tracing::debug_span!(
                    "request", request = %trace, verb = request.verb(), namespace = request.namespace().map(display),
                    from = %asker.label
                );

                match core.mover.ownership.check(theirs) {
                    Ok(()) => self.admit(asker, request, scope).instrument(span).await.unwrap_or_else(Reply::Error),
                    Err(error) => Reply::Error(error),
                }
            }
            Err(error) => Reply::Error(ServeError::Invalid(format!(
                "the request cannot be read ({error}): is the other side newer?"
            ))),
        };

        let outcome = Outcome::of(&reply);
        let took = asker.arrived.elapsed();
        core.meters.answered(kind, outcome, took);
        tracing::debug!(
            request = %numbers, kind = kind.label(), from = %asker.label, outcome = outcome.label(), ?took,
            "request answered"
        );

        // What is asked for a backup rests as long as others need.
        let is_timed = !waits && kind != Kind::Backup;
        if is_timed && core.oversight.slow.is_some_and(|slow| took > slow) {
            self.note_slow(&Slow { kind, numbers: &numbers, outcome, took, from: asker.label, stages: &stages });
        }

        match explaining {
            Some(explaining) => explaining.end(reply, &stages),
            None => reply,
        }
    }

    /// Counts a slow request, and logs it unless there are too many.
    fn note_slow(&self, slow: &Slow<'_>) {
        let core = &self.0;
        core.meters.slow_requests.one();
        if let Some(left_out) = core.slow_log.may_log() {
            let Slow { kind, numbers, outcome, took, from, stages } = slow;
            let took_ms = millis(*took);
            tracing::warn!(
                request = %numbers, kind = kind.label(), from, outcome = outcome.label(), took_ms, %stages, left_out,
                "slow request"
            );
        }
    }

    /// Answers a request once it has its turn.
    async fn admit(&self, asker: Asker<'_>, request: Request, scope: RequestScope<'_>) -> Result<Reply, ServeError> {
        let core = &self.0;
        let about = request.about();
        let door = match asker.identity {
            Identity::Node(_) => &core.nodes,
            Identity::Client { .. } | Identity::Admin(_) => {
                if matches!(about.kind, Kind::Put | Kind::Get | Kind::Scan) {
                    core.gate.pass().await;
                }
                &core.clients
            }
        };

        let _admitted = match about.work {
            0 => None,
            work => Some(door.enter(work, asker.bytes, scope.deadline).await?),
        };

        rights::check(core, asker.identity, &request)?;
        self.reply(asker, request, scope).await
    }

    /// What is rare is boxed here: each request is moved with the room for all that it could be.
    async fn reply(&self, asker: Asker<'_>, request: Request, scope: RequestScope<'_>) -> Result<Reply, ServeError> {
        let core = &self.0;
        let from = asker.identity;
        let merge = |writes| Box::pin(merge::merge(&core.coordinator, from, writes));
        let plain = |outcome: Result<_, _>| outcome.map(drop);

        match request {
            Request::Put(put) => self.put(from, put, WriteMode::default(), scope).await,
            Request::Set(put) => self.put(from, put, WriteMode { replaces: true, until: None }, scope).await,
            Request::Until(UntilRequest { put, replaces, expires_at }) => {
                self.put(from, put, WriteMode { replaces, until: Some(expires_at) }, scope).await
            }
            Request::Get(get) => self.get(get, scope).await,
            Request::Scan(scan) => self.scan(scan, scope).await,
            Request::View => Ok(Reply::View(core.view().info().clone())),
            Request::Watch { known } => match asker.peer {
                Some(peer) => Box::pin(core.watchers.watch(&core.base, peer, known, scope.deadline)).await,
                None => Err(ServeError::Invalid("news of the cluster go to connections of clients".to_owned())),
            },
            Request::Changes(changes) => Box::pin(self.changes(asker, changes, scope)).await,
            Request::Status => Ok(Reply::Status(Box::new(Box::pin(status::status(core)).await))),
            Request::Apply(writes) => Ok(Reply::Apply(merge(writes).await.into_iter().map(plain).collect())),
            Request::Replace(writes) => Ok(Reply::Replaced(merge(writes).await)),
            Request::Together(writes) => {
                let _spans = merge::spans(asker.label, &writes);
                Ok(Reply::Replaced(merge(writes.into_iter().map(|(_, write)| write).collect()).await))
            }
            Request::Fetch { slots, digest_only } => self.fetch(slots.into_iter(), digest_only, scope.deadline).await,
            Request::Digests(slots) => self.fetch(slots.into_iter().map(|(_, slot)| slot), true, scope.deadline).await,
            Request::WasReplaced { slot, request } => {
                core.replica.was_replaced(&core.places.slot_of(slot)?, request).map(Reply::WasReplaced)
            }
            Request::Reserve(wanted) => {
                Box::pin(coordinate::grant(&core.coordinator, &wanted, scope.deadline)).await.map(Reply::Reserved)
            }
            Request::Release { slot, token } => {
                core.coordinator.reservations.release(&core.places.slot_of(slot)?, token);
                Ok(Reply::Done)
            }
            Request::FetchPage(page) => Box::pin(self.page(page, scope.deadline)).await,
            Request::Gossip(request) => match from {
                Identity::Node(name) => Box::pin(gossip::serve(&core.gossip, name, request)).await.map(Reply::Gossip),
                other => Err(ServeError::Forbidden(format!("{other} is not a node"))),
            },
            Request::Members => Box::pin(status::members(core)).await.map(|report| Reply::Members(Box::new(report))),
            Request::Keys(order) => Box::pin(gossip::serve_keys(&core.gossip, order)).await.map(Reply::Keys),
            Request::Log(filters) => self.log(from, filters.as_deref()).map(Reply::Log),
            Request::SyncRoots(roots) => sync::answer::roots(&core.repairer, from, &roots).map(Reply::SyncRoots),
            Request::SyncSums(sums) => sync::answer::sums(&core.repairer, from, &sums).map(Reply::SyncSums),
            Request::SyncRecords(records) => {
                Box::pin(sync::answer::records(&core.repairer, from, records)).await.map(Reply::SyncRecords)
            }
            Request::Reap(order) => Box::pin(reap::obey(&core.repairer, order)).await.map(Reply::Reap),
            Request::Drain => Box::pin(core.in_flight.drained()).map(|()| Ok(Reply::Done)).await,
            Request::Layout(order) => Box::pin(core.mover.serve(order, scope.deadline)).await.map(Reply::Layout),
            Request::Checkpoint(now) => {
                Box::pin(recovery::answer(&core.repairer, from, now)).await.map(Reply::Checkpoint)
            }
            Request::Dropped(dropped) => {
                Box::pin(core.replica.dropped(&core.view(), dropped)).await.map(Reply::Dropped)
            }
            Request::Tasks(request) => {
                Box::pin(tasks::serve(core, request, scope.deadline)).await.map(|report| Reply::Tasks(Box::new(report)))
            }
            Request::Examine(request) => Box::pin(examine::answer(core, request)).await.map(Reply::Examined),
            Request::Repair(repair) => sync::repair(&core.repairer, repair).map(|done| Reply::Repair(Box::new(done))),
            Request::Backup(request) => Box::pin(backup::serve(core, request, scope)).await.map(Reply::Backup),
        }
    }

    // The next three are boxed, so that the many small requests of other coordinators need not have room for all their
    // state.

    async fn put(
        &self,
        from: &Identity,
        put: PutRequest,
        mode: WriteMode,
        scope: RequestScope<'_>,
    ) -> Result<Reply, ServeError> {
        let span = tracing::debug_span!("coordinate_put", keys = put.items.len());
        Box::pin(coordinate::put(&self.0.coordinator, from, put, mode, scope).instrument(span)).await.map(Reply::Put)
    }

    async fn get(&self, get: GetRequest, scope: RequestScope<'_>) -> Result<Reply, ServeError> {
        let span = tracing::debug_span!("coordinate_get", keys = get.keys.len());
        Box::pin(coordinate::get(&self.0.coordinator, get, scope).instrument(span)).await.map(Reply::Get)
    }

    async fn scan(&self, scan: ScanRequest, scope: RequestScope<'_>) -> Result<Reply, ServeError> {
        let span = tracing::debug_span!("coordinate_scan", limit = scan.limit);
        Box::pin(coordinate::scan(&self.0.coordinator, scan, scope).instrument(span)).await.map(Reply::Scan)
    }

    async fn changes(
        &self,
        asker: Asker<'_>,
        request: ChangesRequest,
        scope: RequestScope<'_>,
    ) -> Result<Reply, ServeError> {
        let Some(peer) = asker.peer else {
            return Err(ServeError::Invalid("changes of keys go to connections of clients".to_owned()));
        };
        let done = coordinate::changes(&self.0.coordinator, peer, request, scope).await?;
        Ok(Reply::Changes(Box::new(done)))
    }

    async fn fetch(
        &self,
        slots: impl ExactSizeIterator<Item = SlotRef>,
        digest_only: bool,
        until: Instant,
    ) -> Result<Reply, ServeError> {
        let core = &self.0;
        if slots.len() > limits::BATCH_KEYS_MAX {
            return Err(ServeError::Limit("too many keys in one fetch".to_owned()));
        }

        let slots = slots.map(|slot| core.places.slot_of(slot)).collect::<Result<Vec<_>, _>>()?;
        let epoch = core.replica.wait_until_readable(until).await?;
        let fetched = coordinate::fetch(&core.coordinator, slots, digest_only, until).await;
        core.replica.still_reads(epoch).map(|()| Reply::Fetch(fetched))
    }

    async fn page(&self, page: PageRequest, until: Instant) -> Result<Reply, ServeError> {
        let core = &self.0;
        core.places.check_partition(page.partition)?;
        let (items, more) = coordinate::page(&core.coordinator, &page, until).await?;
        let items = items.into_iter().map(|(key, record)| (key.into(), record.into())).collect();
        Ok(Reply::FetchPage { items, more })
    }

    /// Sets the filters of the log, if they are given, and says which are in force.
    fn log(&self, from: &Identity, filters: Option<&str>) -> Result<String, ServeError> {
        let host = &self.0.oversight.host;
        if let Some(filters) = filters {
            if filters.len() > limits::LOG_FILTER_MAX {
                let text = format!("log filters of {} bytes, the limit is {}", filters.len(), limits::LOG_FILTER_MAX);
                return Err(ServeError::Limit(text));
            }

            host.set_log_filters(filters).map_err(ServeError::Invalid)?;
            tracing::warn!(filters, by = from.name(), "log filters changed");
        }

        host.log_filters().map_err(ServeError::Invalid)
    }
}

/// Bytes that a reply takes, roughly: a frame that grows piece by piece is copied again and again.
fn room_for(reply: &Reply) -> usize {
    /// With a causal context.
    const HEAD: usize = 192;
    const DIGEST: usize = 12;
    let values = match reply {
        Reply::Get(outcomes) => {
            let siblings = outcomes.iter().flatten().flat_map(|done| &done.siblings);
            siblings.map(|sibling| sibling.value.len() + HEAD).sum()
        }
        Reply::Changes(done) => {
            let siblings = done.items.iter().flat_map(|(_, found)| &found.siblings);
            siblings.map(|sibling| sibling.value.len() + HEAD).sum()
        }
        Reply::Fetch(outcomes) => {
            let size = |fetched: &Fetched| if let Fetched::Record(record) = fetched { record.len() } else { DIGEST };
            outcomes.iter().flatten().map(size).sum()
        }
        _ => 0,
    };
    HEAD + values
}

/// When to answer with whatever there is: an error that says who did not answer must arrive while it is waited for.
fn answer_by(asker: &Asker<'_>) -> Instant {
    let patience = asker.deadline.saturating_duration_since(asker.arrived);
    asker.deadline - (patience / 10).min(ANSWER_MARGIN)
}
