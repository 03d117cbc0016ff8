//! Nagle's algorithm (RFC 896) for the requests of a client.
//!
//! Each packet costs both ends a system call, a wakeup and cold CPU caches. While a busy node has many requests of a client
//! to answer, further requests therefore wait in the lane, and then share a packet. The node handles them as one batch.
//!
//! Waiting pays only if the requests would otherwise wait for a core. QUIC's round-trip time shows that: it includes the time
//! for which packets wait for either process, but not the time that a request spends on a disk or at other nodes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;

use crate::lane::Lane;
use crate::limits::BUSY_REQUESTS;
use crate::pending::Pending;

/// The age from which an unanswered request no longer counts. It is a long poll, or waits for something other than a core.
const REQUEST_AGE_MAX: Duration = Duration::from_millis(50);
/// The response time above which requests are sent without waiting. Such slow replies come from a distant site or a slow
/// disk, and would seldom arrive before [`DELAY_MAX`] has passed.
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(10);
/// The longest wait. The timer rounds it up to the next millisecond.
const DELAY_MAX: Duration = Duration::from_millis(4);

/// Holds back the requests of one lane.
#[derive(Default)]
pub(crate) struct Nagle {
    replied: Notify,
    has_slow_replies: AtomicBool,
}

impl Nagle {
    /// Records that replies have arrived, the fastest of them after `response_time`.
    pub(crate) fn on_replies(&self, response_time: Duration) {
        self.has_slow_replies.store(response_time > RESPONSE_TIME_MAX, Ordering::Relaxed);
        self.replied.notify_waiters();
    }

    /// Waits until the lane may write its next batch.
    pub(crate) async fn wait(&self, lane: &Lane, pending: &Pending, has_queueing_delay: impl FnOnce() -> bool) {
        // The requests that are still in the lane are pending too.
        let is_busy = || pending.has_recent(BUSY_REQUESTS + lane.queued_frames(), REQUEST_AGE_MAX);
        if self.has_slow_replies.load(Ordering::Relaxed) || !is_busy() || !has_queueing_delay() {
            return;
        }

        let answered = async {
            loop {
                let replied = self.replied.notified();
                if !is_busy() {
                    break;
                }
                replied.await;
            }
            // Many of the callers that have just got their replies are about to send their next requests.
            tokio::task::yield_now().await;
        };
        drop(timeout(DELAY_MAX, answered).await);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use futures_util::FutureExt;
    use tokio::time::{Instant, advance};

    use super::*;
    use crate::frame::Status;
    use crate::pending::Ticket;

    fn register(pending: &Pending, count: usize) -> Vec<Ticket<'_>> {
        (0..count).map(|_| pending.register(None).unwrap()).collect()
    }

    fn waits(lane: &Lane, pending: &Pending, has_queueing_delay: bool) -> bool {
        Nagle::default().wait(lane, pending, || has_queueing_delay).now_or_never().is_none()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_busy_connection_with_a_queueing_delay_waits() {
        let (lane, pending) = (Lane::new(Arc::default()), Pending::new(Instant::now()));
        let _first = register(&pending, BUSY_REQUESTS - 1);
        assert!(!waits(&lane, &pending, true));

        let _last = register(&pending, 1);
        assert!(waits(&lane, &pending, true));
        assert!(!waits(&lane, &pending, false));
    }

    #[tokio::test(start_paused = true)]
    async fn unsent_requests_and_long_polls_do_not_count() {
        let (lane, pending) = (Lane::new(Arc::default()), Pending::new(Instant::now()));
        let _tickets = register(&pending, BUSY_REQUESTS);
        lane.push(|buffer| buffer.extend_from_slice(b"request")).await.unwrap();
        assert!(!waits(&lane, &pending, true));

        advance(2 * REQUEST_AGE_MAX).await;
        assert!(!waits(&Lane::new(Arc::default()), &pending, true));
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_waits_while_replies_are_slow() {
        let nagle = Nagle::default();
        let lane = Lane::new(Arc::default());
        let pending = Pending::new(Instant::now());
        let _tickets = register(&pending, BUSY_REQUESTS);
        nagle.on_replies(2 * RESPONSE_TIME_MAX);
        assert!(nagle.wait(&lane, &pending, || true).now_or_never().is_some());

        nagle.on_replies(RESPONSE_TIME_MAX);
        assert!(nagle.wait(&lane, &pending, || true).now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn wait_ends_with_a_reply_or_after_the_maximum_delay() {
        let (nagle, lane, pending) = (Nagle::default(), Lane::new(Arc::default()), Pending::new(Instant::now()));
        let tickets = register(&pending, BUSY_REQUESTS);
        let started = Instant::now();
        nagle.wait(&lane, &pending, || true).await;
        assert_eq!(started.elapsed(), DELAY_MAX);

        let reply = async {
            pending.complete(&mut vec![(tickets[0].id, Status::Done, Bytes::new())]);
            nagle.on_replies(DELAY_MAX);
        };
        tokio::join!(biased; nagle.wait(&lane, &pending, || true), reply);
        assert_eq!(started.elapsed(), DELAY_MAX);
    }
}
