//! The attempts at one operation that are under way: at most a few, at different nodes; the first to end is taken out.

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
use crate::env::millis;
use crate::limits;
use crate::net::NetError;
use crate::wire::blob;
use crate::wire::consensus;
use crate::wire::rpc::{Reply, Request, Traced};

/// The items of a batch that a request asks for, by place; all when absent.
pub(crate) type Sent = Option<Vec<usize>>;

/// Why an attempt was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    First,
    /// Another node is slow.
    Hedge,
    /// Another node is silent.
    Failover,
    /// Another attempt failed.
    Retry,
    /// The first copy of a write was answered, and the owners are to know that there is another.
    Notice,
}

/// Why an attempt brought no reply.
pub(crate) enum Lost {
    /// No attempt will.
    Never(ClientError),
    /// Another one may.
    Link(NetError),
}

/// One request to one node.
pub(crate) struct Attempt {
    pub(crate) target: Arc<Target>,
    pub(crate) reason: Reason,
    pub(crate) sent: Sent,
    /// Whether another attempt was under way when it began, or may have been executed. A write says so then.
    pub(crate) is_repeated: bool,
    /// By the client's clock.
    pub(crate) started_us: u64,
    /// When the node was last looked at, and how many packets had come from it by then.
    looked: (u64, Option<u64>),
}

impl Attempt {
    pub(crate) fn new(target: Arc<Target>, reason: Reason, sent: Sent, is_repeated: bool, started_us: u64) -> Self {
        Self { target, reason, sent, is_repeated, started_us, looked: (started_us, None) }
    }

    /// Whether the node has answered nothing, to anybody, since it was last looked at, and not even acknowledged
    /// anything.
    fn is_silent(&self) -> bool {
        let (looked_us, packets) = self.looked;
        let quiet = || self.packets().is_none_or(|now| packets == Some(now));
        !self.target.heard_since(looked_us) && quiet()
    }

    /// Packets that have come from the node; `None` without a connection.
    fn packets(&self) -> Option<u64> {
        self.target.link.stats().map(|stats| stats.udp_rx.datagrams)
    }
}

type Answer = Result<Reply, Lost>;

/// Attempts under way.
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

    /// Whether this node is being asked.
    pub(crate) fn has(&self, target: &Target) -> bool {
        self.attempts().any(|attempt| attempt.target.number == target.number)
    }

    /// How long the latest attempt has been under way at this time of the client's clock.
    pub(crate) fn waited(&self, now_us: u64) -> Duration {
        let latest_us = self.attempts().map(|attempt| attempt.started_us).max().unwrap_or(0);
        Duration::from_micros(now_us.saturating_sub(latest_us))
    }

    /// Notes what has come from the nodes, so that [`Race::is_silent`] can tell later.
    pub(crate) fn note_packets(&mut self, now_us: u64) {
        for (attempt, _) in self.0.iter_mut().flatten() {
            attempt.looked = (now_us, attempt.packets());
        }
    }

    /// Whether all of the nodes are silent.
    pub(crate) fn is_silent(&self) -> bool {
        self.attempts().all(Attempt::is_silent)
    }

    /// Sends a request. There must be room.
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

    /// The next attempt to end; never, while none is under way.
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

/// Asks one node once.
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
        // A handshake may take long, and no node knows of that wait.
        let connection = target.link.connection(deadline).await.map_err(Lost::Link)?;
        // Boxed, since most requests need no room for it.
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
