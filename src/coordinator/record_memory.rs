//! The memory of the large records that the [reads](super::read) and the consensus rounds of a coordinator hold.
//!
//! A read does not know the size of its record in advance. Without a permit, it therefore asks the replicas only for a
//! small record, and otherwise learns the size. It then takes a permit of that size and asks again. One read at a time
//! gets a permit of any size at once, which saves a lone read the second request.
//!
//! An operation has at most one permit, never waits for another while it has one, and releases it by its deadline. A read
//! may wait for a round, so rounds have permits of their own. Waiting for a permit therefore cannot deadlock.
//!
//! The reply to a forwarded command cannot be refused once the command has run. A large one therefore counts like a permit
//! until it is delivered, which slows the rounds down to the speed of the network. The replies to the bundles of
//! atomic namespaces are counted in the same way, with permits of their own.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::headroom::Headroom;
use dynamomini_common::limits;
use dynamomini_wire::error::ServeError;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, timeout_at};

/// The number of times that a read has its record in memory: from two replicas if the read is hedged, and in the reply.
pub(crate) const READ_COPIES: usize = 3;
/// The copies in a round: the old and the new value, the record, the buffer of the store, and the messages to two owners.
const ROUND_COPIES: usize = 6;
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The longest time for which a reply counts. The transport keeps the replies to a failed node for much longer.
const REPLY_COUNTED_MAX: Duration = Duration::from_secs(1);

/// The permits for one kind of operation.
#[derive(Debug)]
pub struct RecordMemory {
    headroom: Arc<Headroom>,
    copies: usize,
    /// The total of the permits that have a size.
    bytes: AtomicUsize,
    is_unsized_taken: AtomicBool,
    /// Held by the oldest operation that waits for a permit.
    first_waiter: Mutex<()>,
    /// The large replies that may still wait for the network, each with the time until which it counts.
    replies: parking_lot::Mutex<Vec<(Weak<Bytes>, Instant)>>,
}

/// An encoded reply that the transport has not dropped yet.
struct UndeliveredReply(Arc<Bytes>);

impl AsRef<[u8]> for UndeliveredReply {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// The right to hold a large record, until this value is dropped.
pub struct RecordPermit {
    memory: Arc<RecordMemory>,
    /// `None` for the permit of any size.
    bytes: Option<usize>,
}

impl RecordMemory {
    pub(crate) fn new(headroom: Arc<Headroom>, copies: usize) -> Arc<Self> {
        Arc::new(Self {
            headroom,
            copies,
            bytes: AtomicUsize::new(0),
            is_unsized_taken: AtomicBool::new(false),
            first_waiter: Mutex::new(()),
            replies: parking_lot::Mutex::default(),
        })
    }

    /// Creates the permits for consensus rounds.
    pub fn for_rounds(headroom: Arc<Headroom>) -> Arc<Self> {
        Self::new(headroom, ROUND_COPIES)
    }

    /// Counts a reply like a permit while the returned bytes exist, but at most for [`REPLY_COUNTED_MAX`].
    pub fn hold_reply(&self, frame: Bytes) -> Bytes {
        let frame = Arc::new(frame);
        self.undelivered_replies().push((Arc::downgrade(&frame), Instant::now() + REPLY_COUNTED_MAX));
        Bytes::from_owner(UndeliveredReply(frame))
    }

    /// Returns the replies that still count.
    fn undelivered_replies(&self) -> parking_lot::MutexGuard<'_, Vec<(Weak<Bytes>, Instant)>> {
        let mut replies = self.replies.lock();
        replies.retain(|(frame, until)| frame.strong_count() > 0 && Instant::now() < *until);
        replies
    }

    /// Returns the permit of any size, unless another read has it.
    pub(crate) fn try_unsized(self: &Arc<Self>) -> Option<RecordPermit> {
        let is_taken =
            self.is_unsized_taken.load(Ordering::Relaxed) || self.is_unsized_taken.swap(true, Ordering::Relaxed);
        (!is_taken).then(|| RecordPermit { memory: self.clone(), bytes: None })
    }

    /// Returns a permit, unless the caller would have to wait for it.
    pub fn try_reserve(self: &Arc<Self>, bytes: usize) -> Option<RecordPermit> {
        let first = self.first_waiter.try_lock().ok()?;
        self.grant(&first, bytes)
    }

    /// Waits for a permit, in the order of arrival.
    pub async fn reserve(self: &Arc<Self>, bytes: usize, deadline: Instant) -> Result<RecordPermit, ServeError> {
        let wait = async {
            let first = self.first_waiter.lock().await;
            loop {
                if let Some(permit) = self.grant(&first, bytes) {
                    return permit;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let text = "this node has reached its memory limit for large values";
        timeout_at(deadline, wait).await.map_err(|_| ServeError::Overloaded(text.into()))
    }

    /// Returns a permit if the free memory suffices for all permits, none of whose records may have arrived yet. The only
    /// permit is always granted.
    fn grant(self: &Arc<Self>, _first: &MutexGuard<'_, ()>, bytes: usize) -> Option<RecordPermit> {
        let bytes = bytes.min(limits::RECORD_MAX);
        let replies: usize =
            self.undelivered_replies().iter().filter_map(|(frame, _)| frame.upgrade()).map(|frame| frame.len()).sum();
        let others = self.bytes.load(Ordering::Relaxed) + replies;
        let total = others.saturating_add(bytes);
        if others > 0 && !self.headroom.fits(total.saturating_mul(self.copies), total) {
            return None;
        }
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Some(RecordPermit { memory: self.clone(), bytes: Some(bytes) })
    }
}

impl RecordPermit {
    /// Returns the size of the record that the permit covers.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.unwrap_or(usize::MAX)
    }
}

impl Drop for RecordPermit {
    fn drop(&mut self) {
        if let Some(bytes) = self.bytes {
            self.memory.bytes.fetch_sub(bytes, Ordering::Relaxed);
        } else {
            self.memory.is_unsized_taken.store(false, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    const MIB: usize = 1 << 20;

    fn with_free(bytes: usize) -> Arc<RecordMemory> {
        let headroom: Arc<Headroom> = Arc::default();
        headroom.measure_with(move || Some(bytes as u64));
        RecordMemory::new(headroom, READ_COPIES)
    }

    #[tokio::test(start_paused = true)]
    async fn permits_stay_within_the_free_memory() {
        for (free, size, expected) in [(120 * MIB, 4 * MIB, 10), (0, 4 * MIB, 2), (0, 40 * MIB, 1)] {
            let memory = with_free(free);
            let permits: Vec<RecordPermit> = std::iter::from_fn(|| memory.try_reserve(size)).take(100).collect();
            assert_eq!(permits.len(), expected);
        }

        let memory = with_free(0);
        let any_size = memory.try_unsized();
        assert!(any_size.is_some() && memory.try_unsized().is_none());
        drop(any_size);
        assert!(memory.try_unsized().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn undelivered_reply_delays_permits_for_a_limited_time() {
        let memory = with_free(0);
        let frame = Bytes::from(vec![0; 5 * MIB]);
        let reply = memory.hold_reply(frame.clone());
        assert!(memory.try_reserve(5 * MIB).is_none());
        drop(reply);
        assert!(memory.try_reserve(5 * MIB).is_some());

        let _never_delivered = memory.hold_reply(frame);
        tokio::time::advance(REPLY_COUNTED_MAX).await;
        assert!(memory.try_reserve(5 * MIB).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_read_is_not_overtaken() {
        let memory = with_free(0);
        let deadline = Instant::now() + Duration::from_secs(1);
        let first = memory.try_reserve(MIB).unwrap();
        let mut waiting = pin!(memory.reserve(8 * MIB, deadline));
        assert!((&mut waiting).now_or_never().is_none() && memory.try_reserve(MIB).is_none());

        drop(first);
        let _second = waiting.await.unwrap();
        assert!(matches!(memory.reserve(MIB, deadline).await, Err(ServeError::Overloaded(_))));
    }
}
