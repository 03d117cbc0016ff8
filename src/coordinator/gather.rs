//! The quorum loop of the reads that run as asynchronous functions: [scans](super::scan), and the
//! [read before a write](super::peer_read).
//!
//! The loop asks as many owners as the quorum needs, and replaces each one that fails. It has one rule for slow owners.
//! While the quorum needs an owner, the loop waits until that owner's call times out. Once the quorum is met, the owners
//! that have not responded (stragglers) get only a short grace period.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use dynamomini_model::types::NodeId;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use smallvec::SmallVec;
use tokio::time::{Instant, timeout_at};

use crate::quorum::GatherQuorum;

/// The grace period is this multiple of the time that the read has taken so far.
const STRAGGLER_FACTOR: u32 = 3;
/// The minimum grace period. The maximum is the hedge delay of reads.
const STRAGGLER_GRACE: Duration = Duration::from_millis(5);

/// The calls of one read. The caller judges each response, and records the result in the quorum's tally.
pub(crate) struct Gather<'a, T, C> {
    pub(crate) quorum: GatherQuorum<'a>,
    call: C,
    in_flight: SmallVec<[(NodeId, BoxFuture<'a, T>); 3]>,
    started: Instant,
    grace_max: Duration,
    has_response: bool,
}

impl<'a, T, C: Fn(NodeId) -> BoxFuture<'a, T>> Gather<'a, T, C> {
    /// Prepares a read in which `call` queries one owner. Every call must have a timeout.
    pub(crate) fn new(quorum: GatherQuorum<'a>, grace_max: Duration, call: C) -> Self {
        Self { quorum, call, in_flight: SmallVec::new(), started: Instant::now(), grace_max, has_response: false }
    }

    /// Asks an owner that is not among the quorum's candidates, whether or not the quorum needs it.
    pub(crate) fn ask(&mut self, node: NodeId) {
        self.quorum.tally.ask(node);
        self.in_flight.push((node, (self.call)(node)));
    }

    /// Asks the owners that the quorum needs, and returns the next response. Returns `None` if no response is worth waiting
    /// for, or at the deadline.
    pub(crate) async fn next(&mut self, deadline: Option<Instant>) -> Option<(NodeId, T)> {
        while let Some(node) = self.quorum.next_needed() {
            self.in_flight.push((node, (self.call)(node)));
        }
        if self.in_flight.is_empty() {
            return None;
        }

        // A quorum that was met without any call says nothing about how long a response takes.
        let grace_end = (self.has_response && self.quorum.is_met()).then(|| {
            let grace = (self.started.elapsed() * STRAGGLER_FACTOR).max(STRAGGLER_GRACE);
            Instant::now() + grace.min(self.grace_max)
        });
        let in_flight = &mut self.in_flight;
        let first = poll_fn(move |context| {
            for index in 0..in_flight.len() {
                if let Poll::Ready(response) = in_flight[index].1.poll_unpin(context) {
                    return Poll::Ready((in_flight.remove(index).0, response));
                }
            }
            Poll::Pending
        });
        let response = match deadline.into_iter().chain(grace_end).min() {
            Some(end) => timeout_at(end, first).await.ok()?,
            None => first.await,
        };
        self.has_response = true;
        Some(response)
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_placement::quorum::Quorum;

    use super::*;

    const OWNERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    /// Reads a majority of owners that respond after these delays. The owner `failing` returns an error. Returns the owners
    /// that count, and the duration of the read.
    async fn read(delays_ms: [u64; 3], failing: u64, asks_all: bool) -> (Vec<u64>, u128) {
        let call = |node: NodeId| {
            let delay = Duration::from_millis(delays_ms[usize::try_from(node.0).unwrap() - 1]);
            tokio::time::sleep(delay).map(move |()| node.0 != failing).boxed()
        };
        let candidates = if asks_all { Vec::new() } else { OWNERS.to_vec() };
        let quorum = GatherQuorum::new([Quorum::any(2); 2], [&OWNERS, &[]], [], candidates);
        let mut gather = Gather::new(quorum, Duration::from_millis(100), call);
        for node in OWNERS.into_iter().filter(|_| asks_all) {
            gather.ask(node);
        }

        let started = Instant::now();
        while let Some((node, is_ok)) = gather.next(None).await {
            if is_ok {
                gather.quorum.tally.agree(node);
            } else {
                gather.quorum.tally.fail(node, "failed", false);
            }
        }
        let agreed = gather.quorum.tally.agreed().map(|node| node.0).collect();
        (agreed, started.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn needed_owner_is_awaited() {
        assert_eq!(read([10, 900, 10], 0, false).await, (vec![1, 2], 900));
    }

    #[tokio::test(start_paused = true)]
    async fn failed_owner_is_replaced_at_once() {
        assert_eq!(read([10, 50, 20], 1, false).await, (vec![2, 3], 50));
    }

    #[tokio::test(start_paused = true)]
    async fn straggler_gets_a_grace_period() {
        assert_eq!(read([10, 10, 30], 0, true).await, (vec![1, 2, 3], 30));
        assert_eq!(read([10, 10, 900], 0, true).await, (vec![1, 2], 40));
        assert_eq!(read([10, 200, 900], 0, true).await, (vec![1, 2], 300));
    }
}
