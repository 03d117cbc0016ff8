//! The answering side of one connection: requests come in on lanes and bulk streams and go to a handler.
//!
//! It bounds what one peer may have under way, in requests and bytes, by not reading on; it knows no command. A
//! handler that panics costs the requests that it held, nothing else.

use std::future::Future;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::ReadError;
use quinn::RecvStream;
use quinn::SendStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::env::Env;
use crate::limits;
use crate::meter::Gauge;
use crate::net::bulk;
use crate::net::census::Direction;
use crate::net::census::Party;
use crate::net::counters::NetCounters;
use crate::net::error::CloseCode;
use crate::net::established::Established;
use crate::net::frame;
use crate::net::frame::FrameError;
use crate::net::frame::FrameReader;
use crate::net::frame::RequestHead;
use crate::net::frame::Status;
use crate::net::identity::Identity;
use crate::net::lane::Lane;
use crate::net::pack;
use crate::net::peer::Peer;
use crate::net::reply::Replies;
use crate::net::reply::Responder;
use crate::net::reply::framed;
use crate::net::transit::Transit;

/// What answers requests.
pub trait Handler: Clone + Send + Sync + 'static {
    /// Answers one request with the body of its reply. It should give up at the request's deadline, since nobody
    /// waits longer. The first stretch, up to where it first waits, runs before the next request is read.
    fn handle(&self, request: Incoming) -> impl Future<Output = Bytes> + Send;

    /// Takes a request of a lane, to answer it now or later. A handler that keeps the responder needs no task for it.
    fn dispatch(&self, request: Incoming, responder: Responder) {
        let handler = self.clone();
        responder.run(async move { handler.handle(request).await });
    }
}

/// A request as it came in.
#[derive(Debug)]
pub struct Incoming {
    /// Who asks.
    pub peer: Arc<Peer>,
    /// When it arrived.
    pub arrived: Instant,
    /// How much longer it was on its way than others on its connection, as far as is known.
    pub late: Duration,
    /// When the asker stops waiting.
    pub deadline: Instant,
    /// What is asked.
    pub body: Bytes,
    /// The request's number on its connection, for traces; 0 on a bulk stream.
    pub id: u64,
}

/// What every request costs of its connection's budget beside its bytes, so that one budget bounds both.
const REQUEST_COST: usize = limits::REQUEST_BYTES_PER_CONNECTION_MAX / limits::REQUESTS_PER_CONNECTION_MAX;
/// The whole budget of one connection.
const BUDGET: usize = limits::REQUEST_BYTES_PER_CONNECTION_MAX;

/// What all requests of one connection share.
pub(crate) struct Serving<H> {
    replies: Arc<Replies>,
    handler: H,
    /// Counts it among the connections with its peer.
    party: Arc<Party>,
    room: Arc<BulkRoom>,
    limits: Bounds,
    transit: Transit,
    /// Once this is stopped, no more requests are taken. Tasks belong to the site's scope, which waits for them.
    scope: Env,
}

impl<H> Deref for Serving<H> {
    type Target = Replies;

    fn deref(&self) -> &Replies {
        &self.replies
    }
}

struct Bounds {
    budget: Arc<Semaphore>,
    lanes: Gauge,
}

impl<H: Handler> Serving<H> {
    /// To be served until `scope`, which lies inside the site's, is stopped.
    pub(crate) fn new(established: Arc<Established>, scope: Env, handler: H, site: Site) -> Arc<Self> {
        let limits = Bounds { budget: Arc::new(Semaphore::new(BUDGET)), lanes: Gauge::default() };

        let party = site.counters.census.join(Direction::In, established.peer.identity());
        let Site { counters, patience, env, room } = site;
        let transit = Transit::new(established.heard);
        let replies = Replies { established, counters, patience, env, large: Semaphore::new(limits::FRAME_MAX) };
        Arc::new(Self { replies: Arc::new(replies), handler, party, room, limits, transit, scope })
    }

    /// Serves the peer until it goes or this side stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let counters = self.counters.clone();
        let _served = counters.served.hold();

        loop {
            let stream = tokio::select! {
                biased;
                () = self.scope.stopped() => return,
                stream = self.quic.accept_bi() => stream,
            };
            // An error is the connection's end, which its streams learn by themselves.
            let Ok((send, receive)) = stream else { return };

            let serving = self.clone();
            self.env.spawn("net/serve-stream", async move {
                if let Err(error) = serving.clone().stream(send, receive).await {
                    serving.fail(CloseCode::Protocol, &error.to_string());
                }
            });
        }
    }

    async fn stream(self: Arc<Self>, send: SendStream, mut receive: RecvStream) -> Result<(), FrameError> {
        let kind = tokio::select! {
            biased;
            () = self.scope.stopped() => return Ok(()),
            kind = FrameReader::kind(&mut receive) => kind,
        };

        match given_up(kind)?.flatten() {
            None => Ok(()),
            Some(frame::LANE) => {
                let held = self.limits.lanes.hold_within(limits::LANES_MAX as usize, 1);
                let _held = held.ok_or(FrameError::Malformed)?;
                let lane = Arc::new(Lane::new(self.counters.clone()));
                self.party.opened(&lane);

                let serving = self.clone();
                let writing = lane.clone();
                self.env.spawn("net/reply-writer", async move {
                    if let Err(error) = writing.write(send, serving.patience).await {
                        serving.fail(CloseCode::SlowReader, &error.to_string());
                    }
                });

                let result = self.clone().lane(&lane, receive).await;
                lane.close();
                result
            }
            Some(kind @ (frame::BULK | frame::PACKED)) => {
                given_up(self.bulk(send, receive, kind == frame::PACKED).await).map(drop)
            }
            Some(_) => Err(FrameError::Malformed),
        }
    }

    /// Reads a lane until it ends or this side stops, and then waits for the requests under way.
    async fn lane(self: Arc<Self>, lane: &Arc<Lane>, receive: RecvStream) -> Result<(), FrameError> {
        let mut reader = FrameReader::lane(receive);
        let stopped = self.scope.stopped();
        tokio::pin!(stopped);

        loop {
            let more = tokio::select! {
                biased;
                () = &mut stopped => false,
                more = reader.fill() => more?,
            };
            if !more {
                break;
            }

            let arrived = Instant::now();
            while let Some(frame) = reader.next()? {
                self.start(lane, frame, arrived).await?;
            }
        }

        let all = u32::try_from(BUDGET).unwrap_or(u32::MAX);
        // Fails only when the semaphore is closed, which nobody does.
        drop(self.limits.budget.acquire_many(all).await);
        Ok(())
    }

    /// Starts one request of a lane, once the budget allows.
    async fn start(&self, lane: &Arc<Lane>, mut frame: Bytes, arrived: Instant) -> Result<(), FrameError> {
        self.counters.frames_received.one();
        self.counters.bytes_received.count(frame.len());
        let head = frame::take_request(&mut frame)?;
        let permit = self.reserve(frame.len()).await;
        let request = self.incoming(head, arrived, frame);

        let responder = Responder::new(self.replies.clone(), lane.clone(), request.id, permit);
        if self.is_expired(&request) {
            responder.send_as(Status::Expired, Bytes::new());
        } else {
            self.replies.guarded(|| self.handler.dispatch(request, responder));
        }
        Ok(())
    }

    fn incoming(&self, head: RequestHead, arrived: Instant, body: Bytes) -> Incoming {
        let late = if self.peer.is_timed() { self.transit.late(head.id, arrived) } else { Duration::ZERO };
        let wait = Duration::from_millis(head.deadline_ms.into()).min(limits::DEADLINE_MAX);
        Incoming { peer: self.peer.clone(), arrived, late, deadline: arrived + wait, body, id: head.id }
    }

    async fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let cost = u32::try_from((bytes + REQUEST_COST).min(BUDGET)).unwrap_or(u32::MAX);
        match self.limits.budget.clone().try_acquire_many_owned(cost) {
            Ok(permit) => Some(permit),
            // Fails only when the semaphore is closed, which nobody does.
            Err(_) => self.limits.budget.clone().acquire_many_owned(cost).await.ok(),
        }
    }

    fn is_expired(&self, request: &Incoming) -> bool {
        let is_expired = Instant::now() >= request.deadline;
        if is_expired {
            self.counters.requests_expired.one();
        }
        is_expired
    }

    /// Answers the single request of a bulk stream, on that stream.
    async fn bulk(self: Arc<Self>, send: SendStream, receive: RecvStream, is_packed: bool) -> Result<(), FrameError> {
        let mut reader = FrameReader::bulk(receive);
        while reader.announced().is_none() {
            if !reader.fill().await? {
                return Err(FrameError::Truncated);
            }
        }

        // The rest is read only when the budgets of the connection and of the endpoint have room for all of it.
        let unpacked = if is_packed { limits::PACKED_MAX } else { 0 };
        let size = reader.announced().unwrap_or(0).saturating_add(unpacked).min(limits::FRAME_MAX);
        let permit = self.reserve(size).await;
        let _room = self.room.of(self.peer.identity()).acquire_many(u32::try_from(size).unwrap_or(u32::MAX)).await;

        // Nobody waits longer for an answer.
        let whole = tokio::time::timeout(limits::DEADLINE_MAX, reader.whole()).await;
        let mut frame = whole.map_err(|_| FrameError::Truncated)??;
        let arrived = Instant::now();

        self.counters.frames_received.one();
        self.counters.bytes_received.count(frame.len());
        let head = frame::take_request(&mut frame)?;
        let frame = pack::unpack(frame, is_packed)?;
        let request = self.incoming(head, arrived, frame);

        let (status, body) = match self.is_expired(&request) {
            true => (Status::Expired, Bytes::new()),
            false => framed(self.handler.handle(request).await),
        };
        drop(permit);
        self.counters.frames_sent.one();

        let (length, body) = pack::pack(body, is_packed, &self.counters.packing_saved);
        let mut prefix = frame::bulk_prefix(frame::BULK, body.len(), |buffer| {
            frame::put_reply_head(buffer, head.id, status);
            pack::put_length(buffer, length);
        });
        // This stream has said what it is in the other direction.
        let prefix = prefix.split_off(1);

        let _share = bulk::acquire(&self.large, body.len()).await;
        self.write_large(send, [prefix, body]).await;
        Ok(())
    }

    /// Disconnects the peer because of what it did, unless it is gone already.
    fn fail(&self, code: CloseCode, reason: &str) {
        if self.quic.close_reason().is_none() {
            self.counters.peers_disconnected.one();
            tracing::warn!(peer = %self.peer.label(), reason, "peer disconnected");
            self.quic.close(code.code(), reason.as_bytes());
        }
    }
}

/// `None` when the asker gave its request up while it was still sending it, which is its right.
fn given_up<T>(result: Result<T, FrameError>) -> Result<Option<T>, FrameError> {
    match result {
        Err(FrameError::Read(ReadError::Reset(_))) => Ok(None),
        result => result.map(Some),
    }
}

/// Where a connection is served.
#[derive(Clone)]
pub(crate) struct Site {
    pub(crate) counters: Arc<NetCounters>,
    pub(crate) patience: Duration,
    pub(crate) env: Env,
    pub(crate) room: Arc<BulkRoom>,
}

/// Bytes of requests on bulk streams, of all connections of an endpoint. Nodes have their own, since what clients ask
/// waits for what nodes ask.
#[derive(Debug)]
pub(crate) struct BulkRoom {
    nodes: Semaphore,
    others: Semaphore,
}

impl Default for BulkRoom {
    fn default() -> Self {
        let room = || Semaphore::new(limits::BULK_REQUEST_BYTES_MAX);
        Self { nodes: room(), others: room() }
    }
}

impl BulkRoom {
    fn of(&self, peer: &Identity) -> &Semaphore {
        match peer {
            Identity::Node(_) => &self.nodes,
            Identity::Client { .. } | Identity::Admin(_) => &self.others,
        }
    }
}
