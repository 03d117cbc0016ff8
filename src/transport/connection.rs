//! The requesting side of a connection: sends requests and routes each reply to the waiting caller.
//!
//! 1. The caller picks a lane and registers a request ID in `Pending`.
//! 2. The request is encoded directly into the lane's buffer, which the lane's writer task flushes in batches.
//! 3. The lane's reader task matches replies to callers by ID. A reply that is too large for the lane arrives on a
//!    unidirectional stream instead.
//!
//! A request that is too large for a lane gets its own bidirectional stream, which also carries the reply. Such streams
//! have a lower priority, so large bodies never block small ones. The limit depends on the path (see `bulk.rs`).
//!
//! A connection does not reconnect (see [`crate::pool`]).
//!
//! A request that moves records between two nodes outlives its timeout for as long as its body or its reply moves at
//! least 4 KiB per second, and the receiver gets the whole timeout after the last byte. A record therefore crosses a
//! slow link once, even if its client has given up. The extension lasts for at most two minutes, and for at most 16
//! requests per connection. Client requests and forwarded commands keep their deadlines.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use dynamomini_common::env::{Env, StopOnDrop};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quinn::{ReadError, RecvStream, WriteError};
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::bulk::Priority;
use crate::connection_registry::{Direction, RegistryEntry};
use crate::counters::NetCounters;
use crate::error::{CloseCode, NetError, connection_lost};
use crate::established::Established;
use crate::frame::{FrameError, FrameReader, Placement, RequestHead, Status};
use crate::keepalive::{Monitored, Silence, Wakeup};
use crate::lane::{Lane, WriteFailed};
use crate::nagle::Nagle;
use crate::peer::Peer;
use crate::pending::{Pending, ReplyOutcome, Ticket};
use crate::progress::{PartialReply, ReplyProgress};
use crate::transfer::{TransferDeadline, TransferTime};
use crate::{bulk, compression, congestion, frame, limits, transit};

const LOG_TARGET: &str = "dynamomini::net::connection";

/// Payload of a keepalive datagram. It only elicits an acknowledgement and is never read.
const KEEPALIVE_PROBE: &[u8] = &[0];

/// A connection for sending requests to a node. Clones share the connection.
///
/// Dropping the last clone closes the connection. If the remote node also sends requests on this connection, that
/// node's in-flight requests are answered before the connection closes.
#[derive(Clone)]
pub struct Connection(Arc<ConnectionHandle>);

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("peer", self.peer().label()).field("pending", &self.pending()).finish()
    }
}

struct ConnectionHandle {
    shared: Arc<ConnectionShared>,
    lanes: Vec<OnceCell<Arc<Lane>>>,
    next_lane: AtomicUsize,
    /// Whether to use all lanes only while the path has high latency, and a single lane otherwise.
    auto_lanes: bool,
    is_far: AtomicBool,
    /// The number of calibration requests that may still be sent. These no-op requests let the peer measure the normal
    /// transit time of a message (see `Connection::calibrate`). The number is set to zero once the peer has a good
    /// measurement.
    calibrations: AtomicUsize,
    /// Held during calibration, so that concurrent requests calibrate only once.
    calibrating: tokio::sync::Mutex<()>,
    env: Env,
    _open: Arc<Established>,
    _serving: Option<StopOnDrop>,
}

/// Number of lanes on a high-latency path, where a lost packet blocks every request on its lane for a round trip. On a
/// low-latency path that stall is short, and a single lane is cheapest because its requests share packets.
const LANES_FAR: usize = 16;
/// Number of requests between checks of the path's latency.
const RTT_CHECK_INTERVAL: usize = 64;
/// The maximum number of calibration requests per connection (see `Connection::calibrate`). Calibration stops early
/// when a reply arrives so quickly that no packet can have been retransmitted. If no reply is that quick, the peer
/// takes the transit time of the fastest request as the normal transit time.
const CALIBRATIONS: usize = 5;
/// The time allowed for reading large replies after the last lane has ended. These replies have already arrived on
/// their own streams.
const LARGE_REPLY_GRACE: Duration = Duration::from_millis(20);
/// The time that may pass between a caller's decision to send a request and the registration of that request.
const SEND_DELAY_MAX: Duration = Duration::from_millis(10);

/// State shared by the connection's tasks.
pub(crate) struct ConnectionShared {
    quic: quinn::Connection,
    peer: Arc<Peer>,
    pending: Pending,
    nagle: Nagle,
    bulk_window: Semaphore,
    /// The permits for transfers that continue after their deadline.
    extensions: Semaphore,
    /// The incomplete large replies to requests on lanes, by request ID.
    partial_replies: Mutex<BTreeMap<u64, PartialReply>>,
    /// The number of times that a part of a large reply has arrived.
    reply_parts: AtomicU64,
    /// Number of lanes whose reply stream the peer has not yet closed.
    lanes_open: AtomicUsize,
    /// Number of bulk requests awaiting a reply.
    bulk_pending: AtomicUsize,
    silence: Silence,
    /// Wakes the keepalive task when a request starts or the peer becomes suspect.
    wakeup: Arc<Wakeup>,
    answered: AtomicBool,
    counters: Arc<NetCounters>,
    /// Registry entry that counts this connection under its peer.
    registry_entry: Arc<RegistryEntry>,
    write_timeout: Duration,
}

/// Parameters for creating a connection.
pub(crate) struct ConnectionParts {
    pub(crate) established: Arc<Established>,
    /// If the connection is duplex, the task scope in which the peer's requests are served.
    pub(crate) serving: Option<Env>,
    /// Number of lanes, or 0 to choose according to the path's latency.
    pub(crate) lanes: usize,
    pub(crate) counters: Arc<NetCounters>,
    /// How long this side waits for the peer to close the connection after the peer has closed a lane.
    pub(crate) write_timeout: Duration,
    /// Wakes the keepalive task that monitors the connection.
    pub(crate) wakeup: Arc<Wakeup>,
    pub(crate) env: Env,
}

impl Connection {
    pub(crate) fn new(parts: ConnectionParts) -> Self {
        let Established { quic, peer, started, is_prompt, .. } = &*parts.established;
        let calibrations = if *is_prompt { 0 } else { CALIBRATIONS };

        let registry_entry = parts.counters.registry.register(Direction::Out, peer.identity());
        let shared = Arc::new(ConnectionShared {
            registry_entry,
            quic: quic.clone(),
            peer: peer.clone(),
            pending: Pending::new(*started),
            nagle: Nagle::default(),
            bulk_window: Semaphore::new(limits::FRAME_MAX),
            extensions: Semaphore::new(limits::TRANSFERS_EXTENDED_MAX),
            partial_replies: Mutex::default(),
            reply_parts: AtomicU64::new(0),
            lanes_open: AtomicUsize::new(0),
            bulk_pending: AtomicUsize::new(0),
            silence: Silence::default(),
            wakeup: parts.wakeup,
            answered: AtomicBool::new(false),
            counters: parts.counters,
            write_timeout: parts.write_timeout,
        });

        let auto_lanes = parts.lanes == 0;
        let lanes = if auto_lanes { LANES_FAR } else { parts.lanes };
        let lanes = lanes.clamp(1, usize::try_from(limits::LANES_MAX).unwrap_or(1));
        let lanes = std::iter::repeat_with(OnceCell::new).take(lanes).collect();

        parts.env.spawn("net/large-replies", accept_large_replies(shared.clone(), parts.env.clone()));
        Self(Arc::new(ConnectionHandle {
            shared,
            lanes,
            next_lane: AtomicUsize::new(0),
            auto_lanes,
            is_far: AtomicBool::new(false),
            calibrations: AtomicUsize::new(calibrations),
            calibrating: tokio::sync::Mutex::default(),
            env: parts.env,
            _open: parts.established,
            _serving: parts.serving.map(StopOnDrop),
        }))
    }

    /// Sends a request and returns the body of the reply. `encode` appends the request body to the given buffer.
    ///
    /// Cancel-safe: if the future is dropped before the request is queued, the request is never sent. If it is dropped
    /// later, the reply is discarded.
    ///
    /// # Errors
    /// See [`NetError`]. When `timeout` (capped at [`limits::DEADLINE_MAX`]) expires, returns `NotSent` or
    /// `Unanswered`.
    pub async fn request(&self, timeout: Duration, encode: impl FnOnce(&mut BytesMut)) -> Result<Bytes, NetError> {
        self.request_until(Instant::now() + timeout.min(limits::DEADLINE_MAX), encode).await
    }

    /// Like [`Connection::request`], with an absolute deadline at most [`limits::DEADLINE_MAX`] from now.
    ///
    /// # Errors
    /// See [`Connection::request`].
    pub fn request_until(
        &self,
        deadline: Instant,
        encode: impl FnOnce(&mut BytesMut),
    ) -> impl Future<Output = Result<Bytes, NetError>> {
        self.request_with(deadline, TransferTime::Counted, encode)
    }

    /// Like [`Connection::request_until`], but a large request or reply may postpone the deadline.
    ///
    /// # Errors
    /// See [`Connection::request`].
    pub fn request_with(
        &self,
        deadline: Instant,
        transfer_time: TransferTime,
        encode: impl FnOnce(&mut BytesMut),
    ) -> impl Future<Output = Result<Bytes, NetError>> {
        self.send(deadline, transfer_time, None, encode)
    }

    /// Like [`Connection::request_until`], and reports the progress of a large reply.
    ///
    /// # Errors
    /// See [`Connection::request`].
    pub fn request_with_progress(
        &self,
        deadline: Instant,
        progress: &Arc<ReplyProgress>,
        encode: impl FnOnce(&mut BytesMut),
    ) -> impl Future<Output = Result<Bytes, NetError>> {
        self.send(deadline, TransferTime::Counted, Some(progress), encode)
    }

    async fn send(
        &self,
        deadline: Instant,
        transfer_time: TransferTime,
        progress: Option<&Arc<ReplyProgress>>,
        encode: impl FnOnce(&mut BytesMut),
    ) -> Result<Bytes, NetError> {
        let shared = &*self.0.shared;
        let timed_out = || shared.not_sent_error("timed out waiting for space in the send buffer");
        let lane = self.lane(deadline).await?;

        let mut ticket = shared.pending.register(progress.cloned())?;
        shared.wakeup.notify();
        let id = ticket.id;

        let push = lane.push(|buffer| {
            let start = buffer.len();
            match frame::put_request(buffer, RequestHead { id, deadline_ms: remaining_ms(deadline) }, encode) {
                Placement::Lane if bulk::is_large_for_path(&shared.peer, buffer.len() - start) => {
                    Placement::Bulk(frame::take_from(buffer, start))
                }
                placement => placement,
            }
        });
        let placement = timeout_at(deadline, push).await.map_err(|_| timed_out())?;
        match placement.map_err(|_| shared.lane_closed_error())? {
            Placement::Lane => {}
            Placement::Bulk(body) => {
                drop(ticket);
                // Boxed, like the future that opens a lane, so that this rare path does not enlarge every request's
                // future.
                let prefix = Bytes::from_static(&[frame::BULK]);
                let priority = Priority::of(body.len());
                return Box::pin(self.send_bulk(prefix, body, priority, deadline, transfer_time, progress)).await;
            }
            Placement::TooLarge(size) => return Err(NetError::TooLarge { size, max: limits::FRAME_MAX }),
        }

        shared.counters.frames_sent.increment();
        let received = if transfer_time == TransferTime::Shared { shared.received_bytes() } else { 0 };
        if let Ok(outcome) = timeout_at(deadline, ticket.reply()).await {
            return shared.outcome_to_result(outcome);
        }
        Box::pin(shared.await_partial_reply(&mut ticket, deadline, transfer_time, received)).await
    }

    /// Ensures that the peer knows the normal transit time of a message on this connection. The peer compares later
    /// requests with this baseline to measure how long they were delayed on the way. See [`transit`].
    ///
    /// If the handshake completed so quickly that no packet can have been retransmitted, the handshake already provides
    /// the baseline. After a slower handshake, this method sends the no-op request that `encode` writes, and repeats
    /// the request until a reply arrives quickly enough to rule out a retransmission. It sends at most `CALIBRATIONS`
    /// such requests per connection.
    pub async fn calibrate(&self, deadline: Instant, encode: impl Fn(&mut BytesMut)) -> Result<(), NetError> {
        let remaining = &self.0.calibrations;
        if remaining.load(Ordering::Relaxed) == 0 {
            return Ok(());
        }

        let guard = timeout_at(deadline, self.0.calibrating.lock()).await;
        let _guard = guard.map_err(|_| self.0.shared.not_sent_error("no response before the deadline"))?;
        while remaining.load(Ordering::Relaxed) > 0 {
            // Count the attempt before the reply arrives. If attempts that time out were not counted, callers with
            // short timeouts would never finish calibrating.
            remaining.fetch_sub(1, Ordering::Relaxed);
            let sent = Instant::now();
            // Whatever happens to the calibration request, the caller's own request has not been sent yet.
            self.request_until(deadline, &encode).await.map_err(NetError::before_sending)?;

            if transit::is_prompt(sent.elapsed(), self.peer().rtt()) {
                remaining.store(0, Ordering::Relaxed);
            }
        }
        Ok(())
    }

    /// Like [`Connection::request`], for a body that is already encoded. A large body is not copied.
    ///
    /// # Errors
    /// See [`Connection::request`].
    pub async fn request_bytes(&self, timeout: Duration, body: Bytes) -> Result<Bytes, NetError> {
        if body.len() <= limits::LANE_FRAME_MAX {
            return self.request(timeout, |buffer| buffer.put_slice(&body)).await;
        }
        self.request_in_bulk(timeout, body).await
    }

    /// Like [`Connection::request_bytes`], but the request and its reply use a separate low-priority stream regardless
    /// of their size. Both are compressed on high-latency paths.
    ///
    /// # Errors
    /// See [`Connection::request`].
    pub async fn request_in_bulk(&self, timeout: Duration, body: Bytes) -> Result<Bytes, NetError> {
        self.request_in_bulk_with(timeout, TransferTime::Counted, body).await
    }

    /// Like [`Connection::request_in_bulk`], but a large request or reply may extend the timeout.
    ///
    /// # Errors
    /// See [`Connection::request`].
    pub async fn request_in_bulk_with(
        &self,
        timeout: Duration,
        transfer_time: TransferTime,
        body: Bytes,
    ) -> Result<Bytes, NetError> {
        let is_far = congestion::is_far(&self.0.shared.quic);
        self.request_on_bulk_stream(timeout, transfer_time, body, is_far).await
    }

    /// Like `request_in_bulk`, but the caller decides whether to compress.
    pub(crate) fn request_on_bulk_stream(
        &self,
        timeout: Duration,
        transfer_time: TransferTime,
        body: Bytes,
        is_compressed: bool,
    ) -> BoxFuture<'_, Result<Bytes, NetError>> {
        Box::pin(async move {
            if body.len() > limits::FRAME_MAX {
                return Err(NetError::TooLarge { size: body.len(), max: limits::FRAME_MAX });
            }

            let deadline = Instant::now() + timeout.min(limits::DEADLINE_MAX);
            // IDs are only needed to match replies on a lane, and this request has its own stream.
            let head = RequestHead { id: 0, deadline_ms: remaining_ms(deadline) };
            let kind = if is_compressed { frame::BULK_COMPRESSED } else { frame::BULK };

            let (length, body) = compression::compress(body, is_compressed, &self.0.shared.counters.compression_saved);
            let prefix = frame::bulk_prefix(kind, body.len(), |buffer| {
                frame::put_request_head(buffer, head);
                compression::put_length(buffer, length);
            });

            let reply = self.send_bulk(prefix, body, Priority::Low, deadline, transfer_time, None).await?;
            compression::decompress(reply, is_compressed)
                .map_err(|error| self.0.shared.unanswered_error(error.to_string()))
        })
    }

    /// Sends a request on a new bulk stream and reads the reply from the same stream.
    async fn send_bulk(
        &self,
        prefix: Bytes,
        body: Bytes,
        priority: Priority,
        deadline: Instant,
        transfer_time: TransferTime,
        progress: Option<&Arc<ReplyProgress>>,
    ) -> Result<Bytes, NetError> {
        let shared = &*self.0.shared;
        if let Some(error) = shared.pending.end_error() {
            return Err(error.before_sending());
        }

        let _in_flight = InFlightGuard::new(&shared.bulk_pending);
        shared.wakeup.notify();

        // The peer cannot execute the request before its last byte is written, so errors up to that point mean that it
        // was not executed.
        let not_written = || shared.not_sent_error("the request was not written before its deadline");
        let opened = timeout_at(deadline, async {
            let permit = bulk::acquire(&shared.bulk_window, body.len()).await;
            shared.quic.open_bi().await.map(|streams| (permit, streams))
        });
        let opened = opened.await.map_err(|_| not_written())?;
        let (_permit, (send, receive)) = opened.map_err(|error| shared.connection_error(&error).before_sending())?;

        let mut deadline = TransferDeadline::new(deadline, transfer_time, &shared.extensions);
        let mut reader = FrameReader::bulk(receive);
        let mut sent = None;
        let deliver = async {
            let written = bulk::send(send, [prefix, body], priority, limits::DEADLINE_MAX).await;
            let sent = sent.insert(written.map_err(|error| shared.not_sent_error(error.to_string()))?);
            shared.counters.bulk_streams.increment();
            shared.counters.frames_sent.increment();
            // The reply may arrive before the last acknowledgement.
            tokio::select! {
                biased;
                filled = reader.fill() => filled.map(drop).map_err(|error| shared.read_error(&error)),
                () = sent.acknowledged() => Ok(()),
            }
        };
        // QUIC does not report the progress of one stream, but the bulk streams of a connection take turns.
        let acked = || congestion::acked_bytes(&shared.quic);
        let delivered = deadline.wait(deliver, acked(), acked).await;
        delivered.ok_or_else(|| if sent.is_some() { shared.on_request_timeout() } else { not_written() })??;

        deadline.restart();
        let received = AtomicU64::new(0);
        let read = reader.read_frame_with(|partial| {
            received.store(partial.len() as u64, Ordering::Relaxed);
            if let Some(progress) = progress.filter(|_| !partial.is_empty()) {
                progress.record(PartialReply::new(partial.len(), shared.peer.rtt()));
            }
            shared.reply_parts.fetch_add(1, Ordering::Relaxed);
            true
        });
        let reply = deadline.wait(read, 0, || received.load(Ordering::Relaxed)).await;
        let mut reply = reply.ok_or_else(|| shared.on_request_timeout())?.map_err(|error| shared.read_error(&error))?;

        drop(sent.and_then(bulk::SendGuard::disarm));
        shared.counters.frames_received.increment();
        shared.counters.bytes_received.count(reply.len());
        let (_, status) = frame::take_reply(&mut reply).map_err(|error| shared.unanswered_error(error.to_string()))?;
        shared.answered.store(true, Ordering::Relaxed);
        shared.to_result(status, reply)
    }

    /// Returns the lane for the next request, opening it on first use.
    async fn lane(&self, deadline: Instant) -> Result<&Arc<Lane>, NetError> {
        let lanes = &self.0.lanes;
        let index = self.next_lane_index();
        if let Some(lane) = lanes[index].get() {
            return Ok(lane);
        }

        let opened = Box::pin(timeout_at(deadline, lanes[index].get_or_try_init(|| self.open_lane()))).await;
        opened.map_err(|_| self.0.shared.not_sent_error("timed out opening a QUIC stream"))?
    }

    /// Returns the index of the lane for the next request.
    fn next_lane_index(&self) -> usize {
        let handle = &*self.0;
        if handle.lanes.len() == 1 {
            return 0;
        }

        let number = handle.next_lane.fetch_add(1, Ordering::Relaxed);
        // Check only periodically, because reading the RTT takes the QUIC connection's lock.
        if handle.auto_lanes && number.is_multiple_of(RTT_CHECK_INTERVAL) {
            handle.is_far.store(congestion::is_far(&handle.shared.quic), Ordering::Relaxed);
        }
        if self.uses_multiple_lanes() { number % handle.lanes.len() } else { 0 }
    }

    /// Returns whether requests are distributed round-robin over several lanes.
    pub(crate) fn uses_multiple_lanes(&self) -> bool {
        let handle = &*self.0;
        handle.lanes.len() > 1 && (!handle.auto_lanes || handle.is_far.load(Ordering::Relaxed))
    }

    fn open_lane(&self) -> BoxFuture<'_, Result<Arc<Lane>, NetError>> {
        Box::pin(async move {
            let shared = &self.0.shared;
            let opened = shared.quic.open_bi().await;
            let (send, receive) = opened.map_err(|error| shared.connection_error(&error).before_sending())?;

            let lane = Arc::new(Lane::new(shared.counters.clone()));
            shared.registry_entry.register_lane(&lane);
            lane.push(|buffer| buffer.put_u8(frame::LANE)).await.map_err(|_| shared.lane_closed_error())?;

            let writer = shared.clone();
            let writer_lane = lane.clone();
            // A node batches its requests before they reach the lane, and several lanes are meant to keep requests apart.
            let uses_nagle = !shared.peer.is_duplex() && (self.0.auto_lanes || self.0.lanes.len() == 1);
            self.0.env.spawn("net/lane-writer", async move {
                let pause = || async {
                    if uses_nagle {
                        writer.nagle.wait(&writer_lane, &writer.pending, || writer.peer.has_queueing_delay()).await;
                    }
                };
                // The write timeout is long because a busy peer may stop reading for a while. Requests have their own
                // deadlines, and QUIC reports when the peer is gone.
                match writer_lane.write(send, &writer.peer, limits::DEADLINE_MAX, pause).await {
                    Ok(()) => {}
                    // The peer has stopped reading, but still answers the requests that it has read.
                    Err(WriteFailed::Stream(WriteError::Stopped(_))) => writer.drain().await,
                    Err(error) => writer.fail(CloseCode::SlowReader, &error.to_string()),
                }
            });

            let reader = shared.clone();
            let reader_lane = lane.clone();
            shared.lanes_open.fetch_add(1, Ordering::Relaxed);
            self.0.env.spawn("net/lane-reader", async move {
                match reader.read_replies(receive).await {
                    Ok(()) => drop(tokio::join!(reader.drain(), reader.lane_ended())),
                    Err(error) => reader.fail(CloseCode::Protocol, &error.to_string()),
                }
                reader_lane.close();
            });

            Ok(lane)
        })
    }

    /// Returns the remote peer.
    pub fn peer(&self) -> &Arc<Peer> {
        &self.0.shared.peer
    }

    /// Returns the number of requests awaiting a reply, excluding bulk requests.
    pub fn pending(&self) -> usize {
        self.0.shared.pending.len()
    }

    /// Returns a count that grows while the peer acknowledges data or keeps sending a large reply. Either shows that its
    /// process is running, and that packets pass in both directions.
    pub(crate) fn activity(&self) -> u64 {
        congestion::acked_bytes(&self.0.shared.quic) + self.0.shared.reply_parts.load(Ordering::Relaxed)
    }

    /// Checks whether a large reply is arriving for a request that was sent on a lane at about this time. This serves
    /// callers whose requests are sent in batches, and so cannot use [`Connection::request_with_progress`].
    pub(crate) fn is_reply_arriving(&self, sent: Instant) -> bool {
        let shared = &self.0.shared;
        let is_match = |id: u64| shared.pending.age(id).abs_diff(sent.elapsed()) <= SEND_DELAY_MAX;
        shared.partial_replies.lock().iter().any(|(id, reply)| reply.is_arriving() && is_match(*id))
    }

    /// Returns the reason why the connection no longer accepts requests, or `None` if it still does.
    pub fn end_error(&self) -> Option<NetError> {
        self.0.shared.pending.end_error()
    }

    /// Waits until the connection is closed and returns the reason.
    pub async fn closed(&self) -> NetError {
        let error = self.0.shared.quic.closed().await;
        self.end_error().unwrap_or_else(|| self.0.shared.connection_error(&error))
    }

    /// Returns whether any reply has been received on this connection.
    pub(crate) fn has_answered(&self) -> bool {
        self.0.shared.answered.load(Ordering::Relaxed)
    }

    /// Marks the peer as suspect and sends it a probe. The connection is closed if the peer stays silent for the
    /// endpoint's idle timeout. If the peer has restarted, the probe causes the connection to be closed immediately.
    pub fn mark_suspect(&self) {
        self.0.shared.silence.mark_suspect(&*self.0.shared, Instant::now());
        self.0.shared.wakeup.notify();
    }

    /// Returns the state that the keepalive task monitors.
    pub(crate) fn shared(&self) -> &Arc<ConnectionShared> {
        &self.0.shared
    }

    /// Closes the connection. Pending requests fail with `Unanswered`.
    pub fn close(&self) {
        self.0.shared.pending.end(self.0.shared.unanswered_error("this side closed the connection"));
        self.0.shared.quic.close(CloseCode::Done.code(), b"no longer needed");
    }
}

/// Guard that counts a request while it is in flight.
struct InFlightGuard<'a>(&'a AtomicUsize);

impl<'a> InFlightGuard<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        // `SeqCst` orders this increment before the keepalive wakeup that follows.
        count.fetch_add(1, Ordering::SeqCst);
        Self(count)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl AsRef<Silence> for ConnectionShared {
    fn as_ref(&self) -> &Silence {
        &self.silence
    }
}

impl Monitored for ConnectionShared {
    fn has_pending(&self) -> bool {
        self.pending.len() > 0 || self.bulk_pending.load(Ordering::SeqCst) > 0
    }

    fn has_recent_client_request(&self, age_max: Duration) -> bool {
        !self.peer.is_duplex() && self.pending.has_recent(1, age_max)
    }

    fn is_initiator(&self) -> bool {
        self.quic.side().is_client()
    }

    fn packets_received(&self) -> u64 {
        self.quic.stats().udp_rx.datagrams
    }

    fn unconfirmed_rtt(&self) -> Option<Duration> {
        let is_unconfirmed =
            self.is_initiator() && !self.peer.is_duplex() && self.quic.stats().frame_rx.handshake_done == 0;
        is_unconfirmed.then(|| self.quic.rtt())
    }

    fn probe(&self) {
        // Fails only if the connection is about to end anyway, or if an earlier datagram is still unsent.
        if let Err(error) = self.quic.send_datagram(Bytes::from_static(KEEPALIVE_PROBE)) {
            tracing::trace!(target: LOG_TARGET, peer = %self.peer.label(), %error, "failed to send a keepalive probe");
        }
    }

    fn close_silent(&self, silent_for: Duration) {
        if self.quic.close_reason().is_none() {
            self.pending
                .end(self.unanswered_error(format!("no packets received for {:.1} s", silent_for.as_secs_f64())));
            self.quic.close(CloseCode::Done.code(), b"keepalive timeout");
        }
    }
}

impl ConnectionShared {
    fn not_sent_error(&self, reason: impl AsRef<str>) -> NetError {
        NetError::not_sent(self.peer.label(), reason)
    }

    fn unanswered_error(&self, reason: impl AsRef<str>) -> NetError {
        NetError::unanswered(self.peer.label(), reason)
    }

    /// Returns the error for a request that timed out, and marks the peer as suspect.
    fn on_request_timeout(&self) -> NetError {
        // Keep measuring how long the peer has been silent, although this request is no longer pending. If the
        // measurement stopped here, requests with short timeouts would never detect a dead peer.
        self.silence.keep_monitoring(self, Instant::now());
        self.unanswered_error("no reply before the deadline")
    }

    fn received_bytes(&self) -> u64 {
        self.quic.stats().udp_rx.bytes
    }

    /// Waits for the rest of a large reply whose deadline has passed, for as long as it keeps arriving. `start` is the
    /// count of received bytes from the time of the request.
    async fn await_partial_reply(
        &self,
        ticket: &mut Ticket<'_>,
        deadline: Instant,
        transfer_time: TransferTime,
        start: u64,
    ) -> Result<Bytes, NetError> {
        let id = ticket.id;
        let received = || match transfer_time {
            TransferTime::Shared => self.received_bytes(),
            TransferTime::Counted | TransferTime::Excluded => {
                self.partial_replies.lock().get(&id).map_or(0, |reply| reply.bytes)
            }
        };
        let mut deadline = TransferDeadline::new(deadline, transfer_time, &self.extensions);
        let outcome = deadline.wait(ticket.reply(), start, received).await;
        self.outcome_to_result(outcome.ok_or_else(|| self.on_request_timeout())?)
    }

    fn outcome_to_result(&self, outcome: Option<ReplyOutcome>) -> Result<Bytes, NetError> {
        let (status, body) = outcome.ok_or_else(|| self.unanswered_error("the connection was dropped"))??;
        self.to_result(status, body)
    }

    /// Returns the error for a bulk stream whose reply could not be read.
    fn read_error(&self, error: &FrameError) -> NetError {
        match self.quic.close_reason() {
            Some(reason) => self.connection_error(&reason),
            None => self.unanswered_error(error.to_string()),
        }
    }

    fn connection_error(&self, error: &quinn::ConnectionError) -> NetError {
        connection_lost(self.peer.label(), error)
    }

    /// Returns the error for a request that could not be queued because its lane is closed.
    fn lane_closed_error(&self) -> NetError {
        self.pending.end_error().unwrap_or_else(|| self.unanswered_error("the QUIC stream is closed")).before_sending()
    }

    /// Converts a reply's status and body into the caller's result.
    fn to_result(&self, status: Status, body: Bytes) -> Result<Bytes, NetError> {
        match status {
            Status::Done => Ok(body),
            Status::Expired => Err(self.not_sent_error("the deadline passed before the request was started")),
            Status::ReplyTooLarge => Err(self.unanswered_error("the reply exceeds the maximum frame size")),
            Status::Aborted => Err(self.unanswered_error("the request handler was aborted")),
        }
    }

    /// Closes the connection because the peer misbehaved. If it is already closed, pending requests fail with the
    /// original close reason.
    fn fail(&self, code: CloseCode, reason: &str) {
        let error = self.quic.close_reason().map_or_else(
            || {
                self.counters.peers_disconnected.increment();
                tracing::warn!(
                    target: LOG_TARGET, peer = %self.peer.label(), reason,
                    "closing the connection to a misbehaving peer"
                );
                self.unanswered_error(reason)
            },
            |close_reason| self.connection_error(&close_reason),
        );

        self.pending.end(error);
        self.quic.close(code.code(), reason.as_bytes());
    }

    /// Stops accepting requests because the peer ended a lane.
    ///
    /// The peer closes the connection once it has answered the requests it accepted and has received the replies to its
    /// own requests. If that takes too long, this side closes the connection.
    async fn drain(&self) {
        self.pending.drain(self.not_sent_error("the peer is shutting down"));
        if tokio::time::timeout(self.write_timeout, self.quic.closed()).await.is_err() {
            self.quic.close(CloseCode::Done.code(), b"no longer needed");
        }
    }

    /// Records that the peer has closed a lane. Once all lanes are closed, any request that is still pending was never
    /// read by the peer. Such requests fail now, because the connection itself may close much later.
    async fn lane_ended(&self) {
        if self.lanes_open.fetch_sub(1, Ordering::Relaxed) == 1 {
            // Large replies have arrived by now, but other tasks may still be reading them.
            tokio::time::sleep(LARGE_REPLY_GRACE).await;
            self.pending.end(self.unanswered_error("the peer is shutting down"));
        }
    }

    async fn read_replies(&self, receive: RecvStream) -> Result<(), FrameError> {
        let mut reader = FrameReader::lane(receive);
        let mut replies = Vec::new();
        while reader.fill().await? {
            while let Some(mut frame) = reader.next()? {
                self.counters.bytes_received.count(frame.len());
                let (id, status) = frame::take_reply(&mut frame)?;
                replies.push((id, status, frame));
            }
            self.deliver(&mut replies);
        }
        Ok(())
    }

    fn deliver(&self, replies: &mut Vec<(u64, Status, Bytes)>) {
        // Request IDs grow with time, so the largest ID belongs to the request that was answered fastest.
        let Some(newest) = replies.iter().map(|(id, _, _)| *id).max() else { return };
        self.answered.store(true, Ordering::Relaxed);
        self.counters.frames_received.count(replies.len());
        self.counters.replies_late.count(self.pending.complete(replies));
        self.nagle.on_replies(self.pending.age(newest));
    }

    /// Reads a reply that was too large for a lane from its unidirectional stream. If the caller stops waiting, the stream
    /// is dropped, which makes the peer stop sending.
    async fn read_large_reply(&self, mut receive: RecvStream) -> Result<(), FrameError> {
        if FrameReader::kind(&mut receive).await? != Some(frame::BULK) {
            return Err(FrameError::Malformed);
        }
        let mut partial_id = None;
        let record_progress = |partial: &[u8]| {
            partial_id = frame::peek_id(partial);
            let Some(id) = partial_id else { return true };
            let reply = PartialReply::new(partial.len(), self.peer.rtt());
            self.partial_replies.lock().insert(id, reply);
            self.reply_parts.fetch_add(1, Ordering::Relaxed);
            self.pending.report_progress(id, reply)
        };
        let reply = FrameReader::bulk(receive).read_frame_with(record_progress).await;
        if let Some(id) = partial_id {
            self.partial_replies.lock().remove(&id);
        }

        let mut reply = reply?;
        self.counters.bytes_received.count(reply.len());
        let (id, status) = frame::take_reply(&mut reply)?;
        self.deliver(&mut vec![(id, status, reply)]);
        Ok(())
    }
}

/// Accepts the streams that carry large replies. When the connection ends, fails all pending requests.
async fn accept_large_replies(shared: Arc<ConnectionShared>, env: Env) {
    loop {
        match shared.quic.accept_uni().await {
            Ok(receive) => {
                let shared = shared.clone();
                env.spawn("net/large-reply", async move {
                    match shared.read_large_reply(receive).await {
                        Ok(()) => {}
                        Err(FrameError::Unwanted) => shared.counters.replies_late.increment(),
                        // The peer abandoned only this reply. The request will time out.
                        Err(FrameError::Read(ReadError::Reset(_))) => {
                            tracing::debug!(
                                target: LOG_TARGET, peer = %shared.peer.label(),
                                "peer aborted a large reply"
                            );
                        }
                        Err(error) => shared.fail(CloseCode::Protocol, &error.to_string()),
                    }
                });
            }
            Err(error) => {
                shared.pending.end(shared.connection_error(&error));
                return;
            }
        }
    }
}

/// Returns the milliseconds remaining until `deadline`, rounded up so that rounding never makes a request arrive
/// already expired.
fn remaining_ms(deadline: Instant) -> u32 {
    let remaining = deadline.saturating_duration_since(Instant::now());
    u32::try_from(remaining.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX)
}
