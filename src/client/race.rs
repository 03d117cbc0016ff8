//! The concurrent attempts of one operation. There are at most a few, each at a different node.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::BytesMut;
use dynamomini_common::env::millis;
use dynamomini_transport::NetError;
use dynamomini_transport::progress::{PartialReply, ReplyProgress};
use dynamomini_wire::fields;
use dynamomini_wire::rpc::{Reply, Traced};
use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tracing::Instrument;

use crate::error::ClientError;
use crate::limits;
use crate::route::{encode, encode_noop};
use crate::target::Target;
use crate::ttl::TtlAdjuster;

const LOG_TARGET: &str = "dynamomini::client::race";

/// The indices of the batch items that a request contains. `None` means all items.
pub(crate) type SentItems = Option<Vec<usize>>;

/// The reason for an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptReason {
    First,
    /// The node of an earlier attempt is alive but slow.
    Hedge,
    /// The node of an earlier attempt is unresponsive.
    Failover,
    /// An earlier attempt failed.
    Retry,
    /// The attempt repeats an acknowledged write with the retry flag set, to tell the owners that a duplicate of the
    /// write may still arrive.
    RetryMarker,
}

/// The failure of an attempt that got no usable reply.
pub(crate) enum AttemptError {
    /// A permanent failure, which no retry can fix.
    Permanent(ClientError),
    /// A network failure, after which another attempt may succeed.
    Link(NetError),
    /// The attempt was cancelled while its reply was arriving, because more of another attempt's reply had arrived.
    Overtaken,
}

/// One request to one node.
pub(crate) struct Attempt {
    pub(crate) target: Arc<Target>,
    pub(crate) reason: AttemptReason,
    pub(crate) sent: SentItems,
    /// Whether, at the start of this attempt, an earlier attempt was still in flight or might already have been
    /// applied. A write carries the retry flag in that case.
    pub(crate) is_retry: bool,
    /// The attempt number, if the request has conditional writes and the cluster supports attempt numbers.
    pub(crate) number: Option<u8>,
    /// The start time on the client's clock.
    pub(crate) started_us: u64,
    /// The time of the last call to `Race::sample_packets`, and the number of packets received from the node by then.
    /// `is_silent` compares the current state with this sample.
    sample: (u64, Option<u64>),
    progress: Arc<ReplyProgress>,
}

impl Attempt {
    pub(crate) fn new(
        target: Arc<Target>,
        reason: AttemptReason,
        sent: SentItems,
        is_retry: bool,
        number: Option<u8>,
        started_us: u64,
    ) -> Self {
        Self {
            target,
            reason,
            sent,
            is_retry,
            number,
            started_us,
            sample: (started_us, None),
            progress: Arc::default(),
        }
    }

    /// Returns whether the node has sent nothing since the last sample: no reply to any request, and not even a QUIC
    /// acknowledgement.
    fn is_silent(&self) -> bool {
        let (sampled_us, packets) = self.sample;
        let quiet = || self.packets().is_none_or(|current| packets == Some(current));
        !self.target.responded_since(sampled_us) && quiet()
    }

    /// Returns the number of packets received from the node, or `None` if there is no connection.
    fn packets(&self) -> Option<u64> {
        self.target.link.stats().map(|stats| stats.udp_rx.datagrams)
    }
}

type AttemptResult = Result<Reply, AttemptError>;

/// The set of attempts in flight.
#[derive(Default)]
pub(crate) struct Race([Option<(Attempt, BoxFuture<'static, AttemptResult>)>; limits::CLIENT_ATTEMPTS_MAX]);

impl Race {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(Option::is_none)
    }

    pub(crate) fn has_free_slot(&self) -> bool {
        self.0.iter().any(Option::is_none)
    }

    pub(crate) fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        self.0.iter().flatten().map(|(attempt, _)| attempt)
    }

    /// Returns whether an attempt at this node is in flight.
    pub(crate) fn contains(&self, target: &Target) -> bool {
        self.attempts().any(|attempt| attempt.target.id == target.id)
    }

    /// Returns how long the most recent attempt has been in flight.
    pub(crate) fn since_last_attempt(&self, now_us: u64) -> Duration {
        let latest_us = self.attempts().map(|attempt| attempt.started_us).max().unwrap_or(0);
        Duration::from_micros(now_us.saturating_sub(latest_us))
    }

    /// Samples each node's packet count, as the baseline for [`Race::is_silent`].
    pub(crate) fn sample_packets(&mut self, now_us: u64) {
        for (attempt, _) in self.0.iter_mut().flatten() {
            attempt.sample = (now_us, attempt.packets());
        }
    }

    /// Returns whether all nodes have been silent since the last sample.
    pub(crate) fn is_silent(&self) -> bool {
        self.attempts().all(Attempt::is_silent)
    }

    /// Returns whether a node has responded to any request since the last sample.
    pub(crate) fn is_outpaced_by(&self, target: &Target) -> bool {
        self.attempts().all(|attempt| target.responded_since(attempt.sample.0))
    }

    /// Returns the most complete of the large replies that are arriving.
    pub(crate) fn arriving_reply(&self) -> Option<PartialReply> {
        let replies = self.attempts().filter_map(|attempt| attempt.progress.get());
        replies.filter(PartialReply::is_arriving).max_by_key(|reply| reply.bytes)
    }

    /// Cancels an attempt whose large reply is behind another one, so that the two do not share the client's link.
    /// `waker` is woken when this must be checked again.
    fn cancel_overtaken(&mut self, waker: &Waker) -> Option<Attempt> {
        if self.attempts().count() < 2 {
            return None;
        }
        for attempt in self.attempts() {
            attempt.progress.wake_on_change(waker);
        }
        let leader = self.arriving_reply()?;
        let is_behind = |attempt: &Attempt| attempt.progress.get().is_some_and(|reply| reply.bytes < leader.bytes);
        let (attempt, _) = self.0.iter_mut().find_map(|slot| slot.take_if(|(attempt, _)| is_behind(attempt)))?;
        Some(attempt)
    }

    /// Starts an attempt. The caller must ensure that there is a free slot.
    pub(crate) fn start(
        &mut self,
        attempt: Attempt,
        deadline: Instant,
        request: Traced,
        ttls: Option<TtlAdjuster>,
        called_at: Instant,
    ) {
        let span = tracing::debug_span!(
            target: LOG_TARGET, "attempt", node = %attempt.target.label, reason = ?attempt.reason
        );
        let response =
            send_attempt(attempt.target.clone(), attempt.progress.clone(), deadline, request, ttls, called_at);
        let response = Box::pin(response.instrument(span));
        if let Some(free) = self.0.iter_mut().find(|slot| slot.is_none()) {
            *free = Some((attempt, response));
        }
    }

    /// Waits for the next attempt to finish and removes it. Stays pending if no attempt is in flight.
    pub(crate) async fn next(&mut self) -> (Attempt, AttemptResult) {
        poll_fn(|cx| {
            for slot in &mut self.0 {
                let Some((_, response)) = slot else { continue };
                if let Poll::Ready(response) = response.as_mut().poll(cx)
                    && let Some((attempt, _)) = slot.take()
                {
                    return Poll::Ready((attempt, response));
                }
            }
            match self.cancel_overtaken(cx.waker()) {
                Some(attempt) => Poll::Ready((attempt, Err(AttemptError::Overtaken))),
                None => Poll::Pending,
            }
        })
        .await
    }
}

/// Sends one request to one node and decodes the reply.
async fn send_attempt(
    target: Arc<Target>,
    progress: Arc<ReplyProgress>,
    deadline: Instant,
    mut request: Traced,
    ttls: Option<TtlAdjuster>,
    called_at: Instant,
) -> AttemptResult {
    let _in_flight = target.load.begin();

    if let Some(ttls) = ttls {
        // Connect before subtracting the elapsed time from the TTLs. A handshake can be slow, and the node cannot
        // subtract that time itself because it does not know how long the handshake took.
        let connection = target.link.connection(deadline).await.map_err(AttemptError::Link)?;
        // Boxed to keep this future small, because most requests have no TTL.
        Box::pin(connection.calibrate(deadline, encode_noop)).await.map_err(AttemptError::Link)?;
        ttls.shorten(&mut request.request);
    }

    if request.request.needs_age() {
        // Connect first, so that the age includes the time of the handshake.
        target.link.connection(deadline).await.map_err(AttemptError::Link)?;
        request.request = request.request.into_retry(millis(called_at.elapsed()));
    }

    let protocol = request.request.protocol();
    let trailer = fields::trailer(&mut request);
    let write_frame = |frame: &mut BytesMut| {
        encode(&request, frame);
        frame.extend_from_slice(&trailer);
    };
    let connection = target.link.connection_with_protocol(protocol, deadline).await.map_err(AttemptError::Link)?;
    match connection.request_with_progress(deadline, &progress, write_frame).await {
        Ok(bytes) => Reply::decode(&bytes).map_err(|error| {
            let message =
                format!("failed to decode the reply from {}: {error}; upgrade the node or this client", target.label);
            AttemptError::Permanent(ClientError::Protocol(message))
        }),
        Err(error @ NetError::TooLarge { .. }) => Err(AttemptError::Permanent(ClientError::Config(error.to_string()))),
        Err(error) => Err(AttemptError::Link(error)),
    }
}
