//! The progress of a large reply, which tells the caller not to repeat its request at another node. A second copy of the
//! reply would usually share the caller's link with the first, and delay both.
//!
//! The reply counts as stalled after 250 ms and two round trips without data.
//!
//! A backup requests many pages at once, and their replies queue behind each other. It therefore waits for a page for
//! as long as the peer sends at least 4 KiB per second, up to the 30 seconds of the backup's own request.

use std::task::Waker;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A reply has stalled if no part of it arrives for this time plus two round trips, which allows for a retransmission.
const STALL_TIME: Duration = Duration::from_millis(250);

/// A reply of which only a part has arrived.
#[derive(Debug, Clone, Copy)]
pub struct PartialReply {
    /// The number of bytes so far.
    pub bytes: u64,
    /// The time at which the reply counts as stalled, unless more of it arrives.
    pub stalls_at: Instant,
}

impl PartialReply {
    /// Describes a reply whose latest part has just arrived.
    pub(crate) fn new(bytes: usize, rtt: Duration) -> Self {
        Self { bytes: bytes as u64, stalls_at: Instant::now() + STALL_TIME + 2 * rtt }
    }

    /// Checks whether the reply has not stalled.
    pub fn is_arriving(&self) -> bool {
        Instant::now() < self.stalls_at
    }
}

/// The progress of the reply to one request. The connection updates it, and the caller reads it.
#[derive(Debug, Default)]
pub struct ReplyProgress {
    latest: Mutex<Option<PartialReply>>,
    waker: AtomicWaker,
}

impl ReplyProgress {
    /// Returns `None` until a reply has begun on its own stream. A reply on a lane arrives as a whole.
    pub fn get(&self) -> Option<PartialReply> {
        *self.latest.lock()
    }

    /// Wakes a task when the next part arrives.
    pub fn wake_on_change(&self, waker: &Waker) {
        self.waker.register(waker);
    }

    pub(crate) fn record(&self, reply: PartialReply) {
        *self.latest.lock() = Some(reply);
        self.waker.wake();
    }
}
