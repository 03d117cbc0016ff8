//! The concurrent attempts of one operation. There are at most a few, each at a different node.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tracing::Instrument;

use crate::client::error::ClientError;
use crate::client::lives::Lives;
use crate::client::route::{encode, encode_nothing};
use crate::client::target::Target;
use crate::common::env::millis;
use crate::common::limits;
use crate::net::NetError;
use crate::wire::rpc::{Reply, Request, Traced};
use crate::wire::{blob, consensus};

/// The indices of the batch items that a request contains. `None` means all items.
pub(crate) type Sent = Option<Vec<usize>>;

/// The reason for an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    First,
    /// Another node is slow.
    Hedge,
    /// Another node is unresponsive.
    Failover,
    /// Another attempt failed.
    Retry,
    /// A write's first attempt was acknowledged, and the owners must learn that a duplicate exists.
    Notice,
}

/// The failure of an attempt that got no usable reply.
pub(crate) enum Lost {
    /// A permanent failure, which no retry can fix.
    Never(ClientError),
    /// A network failure, after which another attempt may succeed.
    Link(NetError),
}

/// One request to one node.
pub(crate) struct Attempt {
    pub(crate) target: Arc<Target>,
    pub(crate) reason: Reason,
    pub(crate) sent: Sent,
    /// Whether an earlier attempt was in flight or may have been applied when this attempt started. A write carries the
    /// retry flag in that case.
    pub(crate) is_repeated: bool,
    /// The start time on the client's clock.
    pub(crate) started_us: u64,
    /// The time of the last liveness sample, and the number of packets received from the node by then.
    looked: (u64, Option<u64>),
}

impl Attempt {
    pub(crate) fn new(target: Arc<Target>, reason: Reason, sent: Sent, is_repeated: bool, started_us: u64) -> Self {
        Self { target, reason, sent, is_repeated, started_us, looked: (started_us, None) }
    }

    /// Returns whether the node has sent nothing since the last sample: no reply to any request, and not even a QUIC
    /// acknowledgement.
    fn is_silent(&self) -> bool {
        let (looked_us, packets) = self.looked;
        let quiet = || self.packets().is_none_or(|now| packets == Some(now));
        !self.target.heard_since(looked_us) && quiet()
    }

    /// Returns the number of packets received from the node, or `None` if there is no connection.
    fn packets(&self) -> Option<u64> {
        self.target.link.stats().map(|stats| stats.udp_rx.datagrams)
    }
}

type Answer = Result<Reply, Lost>;

/// The set of attempts in flight.
#[derive(Default)]
pub(crate) struct Race([Option<(Attempt, BoxFuture<'static, Answer>)>; limits::CLIENT_ATTEMPTS_MAX]);

impl Race {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(Option::is_none)
    }

    pub(crate) fn has_room(&self) -> bool {
        self.0.iter().any(Option::is_none)
    }

    pub(crate) fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        self.0.iter().flatten().map(|(attempt, _)| attempt)
    }

    /// Returns whether an attempt at this node is in flight.
    pub(crate) fn has(&self, target: &Target) -> bool {
        self.attempts().any(|attempt| attempt.target.number == target.number)
    }

    /// Returns how long the most recent attempt has been in flight.
    pub(crate) fn waited(&self, now_us: u64) -> Duration {
        let latest_us = self.attempts().map(|attempt| attempt.started_us).max().unwrap_or(0);
        Duration::from_micros(now_us.saturating_sub(latest_us))
    }

    /// Samples each node's packet count, as the baseline for [`Race::is_silent`].
    pub(crate) fn note_packets(&mut self, now_us: u64) {
        for (attempt, _) in self.0.iter_mut().flatten() {
            attempt.looked = (now_us, attempt.packets());
        }
    }

    /// Returns whether all nodes have been silent since the last sample.
    pub(crate) fn is_silent(&self) -> bool {
        self.attempts().all(Attempt::is_silent)
    }

    /// Starts an attempt. The caller must ensure that there is a free slot.
    pub(crate) fn start(
        &mut self,
        attempt: Attempt,
        patience: Duration,
        request: Traced,
        lives: Option<Lives>,
        asked: Instant,
    ) {
        let span = tracing::debug_span!("attempt", node = %attempt.target.label, reason = ?attempt.reason);
        let answer = Box::pin(ask_once(attempt.target.clone(), patience, request, lives, asked).instrument(span));
        if let Some(free) = self.0.iter_mut().find(|place| place.is_none()) {
            *free = Some((attempt, answer));
        }
    }

    /// Waits for the next attempt to finish and removes it. Stays pending if no attempt is in flight.
    pub(crate) async fn next(&mut self) -> (Attempt, Answer) {
        poll_fn(|cx| {
            for place in &mut self.0 {
                let Some((_, answer)) = place else { continue };
                if let Poll::Ready(answer) = answer.as_mut().poll(cx)
                    && let Some((attempt, _)) = place.take()
                {
                    return Poll::Ready((attempt, answer));
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Sends one request to one node and decodes the reply.
async fn ask_once(
    target: Arc<Target>,
    patience: Duration,
    mut request: Traced,
    lives: Option<Lives>,
    asked: Instant,
) -> Answer {
    let _under_way = target.load.begin();
    let deadline = Instant::now() + patience;

    if let Some(lives) = lives {
        // Connect before adjusting the TTLs. A handshake can be slow, and the node cannot account for that time.
        let connection = target.link.connection(deadline).await.map_err(Lost::Link)?;
        // Boxed to keep this future small, because most requests have no TTL.
        Box::pin(connection.calibrate(deadline, encode_nothing)).await.map_err(Lost::Link)?;
        lives.shorten(&mut request.request);
    }

    if matches!(&request.request, Request::Put(put) | Request::Set(put) if put.retry) {
        // The node's protocol version is known only once it is connected.
        target.link.connection(deadline).await.map_err(Lost::Link)?;
        if target.link.protocol() >= Some(consensus::PROTOCOL) {
            request.request = request.request.into_retry(millis(asked.elapsed()));
        }
    }

    let protocol = request.request.protocol();
    match target.link.request_speaking(protocol, deadline, |frame| encode(&request, frame)).await {
        Ok(bytes) => blob::decode::<Reply>(&bytes).map_err(|error| {
            let text = format!("{} sent an unreadable reply ({error}): upgrade it or this client", target.label);
            Lost::Never(ClientError::Protocol(text))
        }),
        Err(error @ NetError::TooLarge { .. }) => Err(Lost::Never(ClientError::Config(error.to_string()))),
        Err(error) => Err(Lost::Link(error)),
    }
}
