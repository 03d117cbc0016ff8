//! The serving side of a connection: reads requests from lanes and bulk streams and passes them to a handler.
//!
//! Each connection has a budget of bytes, and each request uses part of it until the request is answered. When the
//! budget is exhausted, the server stops reading, which limits both the number and the total size of a peer's requests
//! in flight. Request bodies are not interpreted here. A panic in the handler fails only the requests that the handler
//! was processing at that moment.

use std::future::Future;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::Env;
use dynamomini_common::meter::Gauge;
use quinn::{ReadError, RecvStream, SendStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::bulk::Priority;
use crate::connection_registry::{Direction, RegistryEntry};
use crate::counters::NetCounters;
use crate::error::CloseCode;
use crate::established::Established;
use crate::frame::{FrameError, FrameReader, RequestHead, Status};
use crate::identity::Identity;
use crate::lane::Lane;
use crate::peer::Peer;
use crate::reply::{Replies, Responder, status_and_body};
use crate::transit::Transit;
use crate::{bulk, compression, frame, limits};

const LOG_TARGET: &str = "dynamomini::net::serve";

/// A request handler.
pub trait Handler: Clone + Send + Sync + 'static {
    /// Handles one request and returns the reply body. The handler should give up at the request's deadline, because
    /// the caller stops waiting then. The returned future is first polled by the task that reads the requests, so the
    /// next request is not read until the future yields.
    fn handle(&self, request: Incoming) -> impl Future<Output = Bytes> + Send;

    /// Accepts a request from a lane, to be answered now or later through `responder`. A handler that stores the
    /// responder avoids spawning a task for the request.
    fn dispatch(&self, request: Incoming, responder: Responder) {
        let handler = self.clone();
        responder.run(async move { handler.handle(request).await });
    }

    /// Reserves memory for a request that is too large for a lane, before the request is received. The returned guard is
    /// dropped once the request has arrived.
    ///
    /// # Errors
    /// Returns the body of the reply if the request must be rejected.
    fn reserve(&self, _peer: &Peer, _bytes: usize) -> Result<Option<Box<dyn Send>>, Bytes> {
        Ok(None)
    }
}

/// A received request.
#[derive(Debug)]
pub struct Incoming {
    /// The sender.
    pub peer: Arc<Peer>,
    /// Time of arrival.
    pub arrived: Instant,
    /// Estimated delay in transit, relative to the fastest recent request on the connection. Zero if unknown.
    pub transit_delay: Duration,
    /// Time at which the caller stops waiting.
    pub deadline: Instant,
    /// The request body.
    pub body: Bytes,
    /// The request's ID within its connection, for tracing. 0 for requests sent directly on a bulk stream.
    pub id: u64,
}

/// Each request is charged this fixed cost in addition to its size. One budget thus limits both the number of requests
/// and their total size.
const REQUEST_COST: usize = limits::REQUEST_BYTES_PER_CONNECTION_MAX / limits::REQUESTS_PER_CONNECTION_MAX;
/// Total budget of one connection, in bytes.
const BUDGET: usize = limits::REQUEST_BYTES_PER_CONNECTION_MAX;

/// State shared by all requests that are served on one connection.
pub(crate) struct Serving<H> {
    replies: Arc<Replies>,
    handler: H,
    /// Registry entry that counts this connection under its peer.
    registry_entry: Arc<RegistryEntry>,
    bulk_budget: Arc<BulkBudget>,
    limits: ConnectionLimits,
    transit: Transit,
    /// The connection stops accepting requests when this scope is stopped. The tasks that serve the requests run in a
    /// different scope: the endpoint's serving scope, which waits for them at shutdown.
    scope: Env,
}

impl<H> Deref for Serving<H> {
    type Target = Replies;

    fn deref(&self) -> &Replies {
        &self.replies
    }
}

struct ConnectionLimits {
    budget: Arc<Semaphore>,
    lanes: Gauge,
}

impl<H: Handler> Serving<H> {
    /// Creates the serving side of a connection, which accepts requests until `scope` stops. `scope` must be a child of
    /// the context's scope.
    pub(crate) fn new(established: Arc<Established>, scope: Env, handler: H, context: ServeContext) -> Arc<Self> {
        let limits = ConnectionLimits { budget: Arc::new(Semaphore::new(BUDGET)), lanes: Gauge::default() };

        let registry_entry = context.counters.registry.register(Direction::In, established.peer.identity());
        let ServeContext { counters, write_timeout, env, bulk_budget } = context;
        let transit = Transit::new(established.first_packet_at);
        let replies = Replies {
            established,
            counters,
            write_timeout,
            env,
            large_reply_window: Semaphore::new(limits::FRAME_MAX),
        };
        Arc::new(Self { replies: Arc::new(replies), handler, registry_entry, bulk_budget, limits, transit, scope })
    }

    /// Accepts streams until the connection ends or the scope stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let counters = self.counters.clone();
        let _open = counters.open_connections.hold();

        loop {
            let stream = tokio::select! {
                biased;
                () = self.scope.stopped() => return,
                stream = self.quic.accept_bi() => stream,
            };
            // An error means that the connection has ended. The stream tasks detect that themselves.
            let Ok((send, receive)) = stream else { return };

            let serving = self.clone();
            self.env.spawn("net/serve-stream", async move {
                if let Err(error) = serving.clone().serve_stream(send, receive).await {
                    serving.fail(CloseCode::Protocol, &error.to_string());
                }
            });
        }
    }

    async fn serve_stream(self: Arc<Self>, send: SendStream, mut receive: RecvStream) -> Result<(), FrameError> {
        let kind = tokio::select! {
            biased;
            () = self.scope.stopped() => return Ok(()),
            kind = FrameReader::kind(&mut receive) => kind,
        };

        match ignore_reset(kind)?.flatten() {
            None => Ok(()),
            Some(frame::LANE) => {
                let lane_guard = self.limits.lanes.hold_within(limits::LANES_MAX as usize, 1);
                let _lane_guard = lane_guard.ok_or(FrameError::Malformed)?;
                let lane = Arc::new(Lane::new(self.counters.clone()));
                self.registry_entry.register_lane(&lane);

                let serving = self.clone();
                let writer_lane = lane.clone();
                self.env.spawn("net/reply-writer", async move {
                    let no_pause = || std::future::ready(());
                    if let Err(error) = writer_lane.write(send, &serving.peer, serving.write_timeout, no_pause).await {
                        serving.fail(CloseCode::SlowReader, &error.to_string());
                    }
                });

                let result = self.clone().serve_lane(&lane, receive).await;
                lane.close();
                result
            }
            Some(kind @ (frame::BULK | frame::BULK_COMPRESSED)) => {
                ignore_reset(self.serve_bulk(send, receive, kind == frame::BULK_COMPRESSED).await).map(drop)
            }
            Some(_) => Err(FrameError::Malformed),
        }
    }

    /// Reads requests from a lane until it ends or the scope stops, then waits for the requests in flight.
    async fn serve_lane(self: Arc<Self>, lane: &Arc<Lane>, receive: RecvStream) -> Result<(), FrameError> {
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
                self.start_request(lane, frame, arrived).await?;
            }
        }

        let whole_budget = u32::try_from(BUDGET).unwrap_or(u32::MAX);
        // The whole budget becomes available once every request is answered. The semaphore is never closed, so this
        // cannot fail.
        drop(self.limits.budget.acquire_many(whole_budget).await);
        Ok(())
    }

    /// Waits until the connection's byte budget has room for one request from a lane, then passes the request to the
    /// handler.
    async fn start_request(&self, lane: &Arc<Lane>, mut frame: Bytes, arrived: Instant) -> Result<(), FrameError> {
        self.counters.frames_received.increment();
        self.counters.bytes_received.count(frame.len());
        let head = frame::take_request(&mut frame)?;
        let permit = self.reserve(frame.len()).await;
        let request = self.incoming(head, arrived, frame);

        let responder = Responder::new(self.replies.clone(), lane.clone(), request.id, permit);
        if self.check_expired(&request) {
            responder.send_with_status(Status::Expired, Bytes::new());
        } else {
            self.replies.catch_panic(|| self.handler.dispatch(request, responder));
        }
        Ok(())
    }

    fn incoming(&self, head: RequestHead, arrived: Instant, body: Bytes) -> Incoming {
        let transit_delay = self.transit.delay(head.id, arrived);
        let wait = Duration::from_millis(head.deadline_ms.into()).min(limits::DEADLINE_MAX);
        Incoming { peer: self.peer.clone(), arrived, transit_delay, deadline: arrived + wait, body, id: head.id }
    }

    async fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let cost = u32::try_from((bytes + REQUEST_COST).min(BUDGET)).unwrap_or(u32::MAX);
        match self.limits.budget.clone().try_acquire_many_owned(cost) {
            Ok(permit) => Some(permit),
            // The semaphore is never closed, so this cannot fail.
            Err(_) => self.limits.budget.clone().acquire_many_owned(cost).await.ok(),
        }
    }

    /// Returns whether the request's deadline has passed, and counts the request as expired if so.
    fn check_expired(&self, request: &Incoming) -> bool {
        let is_expired = Instant::now() >= request.deadline;
        if is_expired {
            self.counters.requests_expired.increment();
        }
        is_expired
    }

    /// Reads the single request of a bulk stream and replies on the same stream.
    async fn serve_bulk(
        self: Arc<Self>,
        send: SendStream,
        receive: RecvStream,
        is_compressed: bool,
    ) -> Result<(), FrameError> {
        let mut reader = FrameReader::bulk(receive);
        while reader.next_frame_len().is_none() {
            if !reader.fill().await? {
                return Err(FrameError::Truncated);
            }
        }

        // Before reading the rest of the request, reserve its full size in both the connection's and the endpoint's
        // budget. For a compressed request, also reserve the largest size to which it can decompress.
        let decompressed = if is_compressed { limits::COMPRESSED_FRAME_MAX } else { 0 };
        let length = reader.next_frame_len().unwrap_or(0);
        let size = length.saturating_add(decompressed).min(limits::FRAME_MAX);
        let permit = self.reserve(size).await;
        let _bulk_permit = bulk::acquire(self.bulk_budget.for_peer(self.peer.identity()), size).await;

        // A request without memory is rejected instead of delayed. Its unread bytes would use up the connection's receive
        // window, and so block the lanes. No caller waits longer than `DEADLINE_MAX`.
        let reserved = if length > limits::LANE_FRAME_MAX { self.handler.reserve(&self.peer, size) } else { Ok(None) };
        let memory = match reserved {
            Ok(memory) => memory,
            Err(rejection) => {
                timeout(limits::DEADLINE_MAX, reader.discard()).await.map_err(|_| FrameError::Truncated)??;
                self.reply_in_bulk(send, 0, Status::Done, rejection, is_compressed).await;
                return Ok(());
            }
        };
        let mut frame =
            timeout(limits::DEADLINE_MAX, reader.read_frame()).await.map_err(|_| FrameError::Truncated)??;
        drop(memory);
        let arrived = Instant::now();

        self.counters.frames_received.increment();
        self.counters.bytes_received.count(frame.len());
        let head = frame::take_request(&mut frame)?;
        let frame = compression::decompress(frame, is_compressed)?;
        let request = self.incoming(head, arrived, frame);

        let (status, body) = match self.check_expired(&request) {
            true => (Status::Expired, Bytes::new()),
            false => status_and_body(self.handler.handle(request).await),
        };
        drop(permit);
        self.reply_in_bulk(send, head.id, status, body, is_compressed).await;
        Ok(())
    }

    /// Sends the reply to the request of a bulk stream.
    async fn reply_in_bulk(&self, send: SendStream, id: u64, status: Status, body: Bytes, is_compressed: bool) {
        self.counters.frames_sent.increment();
        let (length, body) = compression::compress(body, is_compressed, &self.counters.compression_saved);
        let mut prefix = frame::bulk_prefix(frame::BULK, body.len(), |buffer| {
            frame::put_reply_head(buffer, id, status);
            compression::put_length(buffer, length);
        });
        // Omit the kind byte, which only the side that opened the stream sends.
        let prefix = prefix.split_off(1);

        // Only a request that its sender has put into the background has no ID.
        let priority = if id == 0 { Priority::Low } else { Priority::of(body.len()) };
        let _window_permit = bulk::acquire(&self.large_reply_window, body.len()).await;
        self.write_large(send, [prefix, body], priority).await;
    }

    /// Disconnects a misbehaving peer, unless the connection is already closed.
    fn fail(&self, code: CloseCode, reason: &str) {
        if self.quic.close_reason().is_none() {
            self.counters.peers_disconnected.increment();
            tracing::warn!(target: LOG_TARGET, peer = %self.peer.label(), reason, "disconnected a misbehaving peer");
            self.quic.close(code.code(), reason.as_bytes());
        }
    }
}

/// Maps a stream reset to `None`. A caller may cancel a request while sending it, so a reset is not a protocol error.
fn ignore_reset<T>(result: Result<T, FrameError>) -> Result<Option<T>, FrameError> {
    match result {
        Err(FrameError::Read(ReadError::Reset(_))) => Ok(None),
        result => result.map(Some),
    }
}

/// Endpoint-wide resources for serving connections.
#[derive(Clone)]
pub(crate) struct ServeContext {
    pub(crate) counters: Arc<NetCounters>,
    pub(crate) write_timeout: Duration,
    pub(crate) env: Env,
    pub(crate) bulk_budget: Arc<BulkBudget>,
}

/// Endpoint-wide byte budgets for requests on bulk streams. Nodes and clients have separate budgets to avoid a
/// deadlock. A client request holds its part of the budget while its coordinator waits for other nodes. With a single
/// budget, client requests could use up all of the bytes and so block the node-to-node requests that they are waiting
/// for.
#[derive(Debug)]
pub(crate) struct BulkBudget {
    nodes: Semaphore,
    clients: Semaphore,
}

impl Default for BulkBudget {
    fn default() -> Self {
        let budget = || Semaphore::new(limits::BULK_REQUEST_BYTES_MAX);
        Self { nodes: budget(), clients: budget() }
    }
}

impl BulkBudget {
    fn for_peer(&self, peer: &Identity) -> &Semaphore {
        match peer {
            Identity::Node(_) => &self.nodes,
            Identity::Client { .. } | Identity::Admin(_) => &self.clients,
        }
    }
}
