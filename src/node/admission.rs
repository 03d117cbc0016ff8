//! Admission control: decides whether a request runs now, waits in a queue or is rejected. An overloaded node rejects
//! the requests that exceed its capacity. It can then complete the remaining requests in time, instead of completing
//! all requests too late.
//!
//! A client request is queued only while it can still finish before its deadline. Requests from other nodes were
//! already admitted by their coordinator, so they have a separate limit and never queue behind clients. This module
//! knows only two things about a request: its size, and its cost in *units of work*, which is usually its number of
//! keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::headroom::Headroom;
use dynamomini_common::meter::{Counter, Gauge, GaugeGuard};
use dynamomini_coordinator::record_memory::RecordMemory;
use dynamomini_wire::error::ServeError;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

use crate::limits;

/// The size up to which a request from another node needs no headroom. It covers a read or a delete of a typical key.
const UNRESERVED_NODE_REQUEST_MAX: usize = 1024;

/// The admission limits for one class of requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdmissionLimits {
    /// The maximum number of keys in progress.
    pub work: usize,
    /// The maximum number of queued keys.
    pub waiting: usize,
    /// The maximum total size of the requests that are in progress or queued.
    pub bytes: usize,
}

impl AdmissionLimits {
    /// The limits for client requests.
    pub const CLIENTS: Self =
        Self { work: limits::CLIENT_WORK_MAX, waiting: limits::CLIENT_WORK_WAITING_MAX, bytes: limits::WORK_BYTES_MAX };
    /// The limits for requests from other nodes, which are never queued.
    pub const NODES: Self = Self { work: limits::NODE_WORK_MAX, waiting: 0, bytes: limits::WORK_BYTES_MAX };
}

/// The reason why a request is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Overload {
    /// The queue is full.
    Full,
    /// The limit on request bytes is reached.
    Bytes,
    /// The request would not finish before its deadline.
    Late,
    /// The deadline passed while the request was queued.
    Expired,
}

impl Overload {
    pub(crate) const ALL: [Self; 4] = [Self::Full, Self::Bytes, Self::Late, Self::Expired];

    /// Returns the metric label.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Full => "queue_full",
            Self::Bytes => "bytes",
            Self::Late => "too_late",
            Self::Expired => "expired",
        }
    }
}

/// Admission control for one class of requests.
#[derive(Debug)]
pub(crate) struct Admission {
    limits: AdmissionLimits,
    work: Semaphore,
    waiting: Gauge,
    bytes: Gauge,
    /// The size of the large replies that have not been delivered yet.
    reply_bytes: AtomicUsize,
    /// The size of the large requests that are still arriving.
    arriving_bytes: AtomicUsize,
    headroom: Arc<Headroom>,
    /// The permits of the consensus rounds, if the requests come from other nodes.
    round_memory: Option<Arc<RecordMemory>>,
    /// The moving average of a request's duration while the node is saturated, in microseconds. Zero if unknown.
    mean_duration_us: AtomicU64,
    rejected: [Counter; Overload::ALL.len()],
}

/// The permit of an admitted request. Dropping it releases the capacity.
#[derive(Debug)]
pub(crate) struct Admitted {
    admission: Arc<Admission>,
    units: usize,
    bytes: usize,
    started: Instant,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        if self.units > 0 && self.admission.work.available_permits() == 0 {
            self.admission.record_duration(self.started.elapsed());
        }
        self.admission.bytes.release(self.bytes);
        self.admission.work.add_permits(self.units);
    }
}

/// An encoded reply that counts towards [`Admission::reply_bytes`] until the transport drops it.
struct HeldReply {
    admission: Arc<Admission>,
    frame: Bytes,
}

impl AsRef<[u8]> for HeldReply {
    fn as_ref(&self) -> &[u8] {
        &self.frame
    }
}

impl Drop for HeldReply {
    fn drop(&mut self) {
        self.admission.reply_bytes.fetch_sub(self.frame.len(), Ordering::Relaxed);
    }
}

/// A request that counts towards [`Admission::arriving_bytes`] until this value is dropped.
pub(crate) struct ArrivingRequest {
    admission: Arc<Admission>,
    bytes: usize,
}

impl Drop for ArrivingRequest {
    fn drop(&mut self) {
        self.admission.arriving_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Admission {
    pub(crate) fn new(limits: AdmissionLimits, headroom: Arc<Headroom>) -> Arc<Self> {
        Self::create(limits, headroom, None)
    }

    /// Creates the admission control for requests from other nodes.
    pub(crate) fn for_nodes(headroom: Arc<Headroom>, round_memory: Arc<RecordMemory>) -> Arc<Self> {
        Self::create(AdmissionLimits::NODES, headroom, Some(round_memory))
    }

    fn create(limits: AdmissionLimits, headroom: Arc<Headroom>, round_memory: Option<Arc<RecordMemory>>) -> Arc<Self> {
        Arc::new(Self {
            limits,
            headroom,
            round_memory,
            work: Semaphore::new(limits.work),
            waiting: Gauge::default(),
            bytes: Gauge::default(),
            reply_bytes: AtomicUsize::new(0),
            arriving_bytes: AtomicUsize::new(0),
            mean_duration_us: AtomicU64::new(0),
            rejected: Default::default(),
        })
    }

    /// Admits a request if there is free capacity right now, and returns `None` if the request would have to wait.
    /// `None` is not counted as a rejection, because the caller then calls [`Admission::enter`].
    pub(crate) fn try_enter(self: &Arc<Self>, units: usize, bytes: usize) -> Option<Admitted> {
        let bytes_guard = self.hold_bytes(bytes)?;
        let permit = self.work.try_acquire_many(u32::try_from(units.max(1)).ok()?).ok()?;
        Some(self.admitted(permit, bytes_guard, bytes))
    }

    /// Waits until a request with `units` of work and a size of `bytes` is admitted.
    ///
    /// # Errors
    /// Returns [`ServeError::Overloaded`] if a limit is reached or the request cannot start before its deadline. The
    /// request then has no effect.
    pub(crate) async fn enter(
        self: &Arc<Self>,
        units: usize,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Admitted, ServeError> {
        let bytes_guard = self.hold_bytes(bytes).ok_or_else(|| self.reject(Overload::Bytes))?;
        let units = units.clamp(1, self.limits.work);
        let permits = u32::try_from(units).unwrap_or(u32::MAX);
        if let Ok(permit) = self.work.try_acquire_many(permits) {
            return Ok(self.admitted(permit, bytes_guard, bytes));
        }

        let capacity = self.limits.waiting.max(units * self.min_queued_requests());
        let _waiting = self.waiting.hold_within(capacity, units).ok_or_else(|| self.reject(Overload::Full))?;
        if Instant::now() + self.expected_wait() > deadline {
            return Err(self.reject(Overload::Late));
        }

        match timeout_at(deadline, self.work.acquire_many(permits)).await {
            // The semaphore is never closed, so acquiring cannot fail.
            Ok(permit) => Ok(self.admitted(permit.map_err(|_| self.reject(Overload::Full))?, bytes_guard, bytes)),
            Err(_) => Err(self.reject(Overload::Expired)),
        }
    }

    /// Admits a request that waits in a bounded queue of its own, so that only its size is limited here.
    ///
    /// # Errors
    /// Returns [`ServeError::Overloaded`] if the node has no memory for the request.
    pub(crate) fn enter_unqueued(self: &Arc<Self>, bytes: usize) -> Result<Admitted, ServeError> {
        self.hold_bytes(bytes).ok_or_else(|| self.reject(Overload::Bytes))?.keep();
        Ok(Admitted { admission: self.clone(), units: 0, bytes, started: Instant::now() })
    }

    /// Charges a large request before it is received. A request of any size is allowed while the others that are still
    /// arriving are within the allowance. They have a total of their own, so a slow sender cannot fail small requests.
    ///
    /// # Errors
    /// Returns [`ServeError::Overloaded`] if the node has no memory for the request.
    pub(crate) fn hold_arriving(self: &Arc<Self>, bytes: usize) -> Result<ArrivingRequest, ServeError> {
        let others = self.arriving_bytes.fetch_add(bytes, Ordering::Relaxed);
        let held = ArrivingRequest { admission: self.clone(), bytes };
        if !self.headroom.fits(others + bytes, others) {
            return Err(self.reject(Overload::Bytes));
        }
        self.headroom.take(bytes, others + bytes);
        Ok(held)
    }

    /// Charges a large reply for as long as the returned bytes exist. The replies that wait for the network may take half
    /// of the free memory. A reply of any size is allowed while the others are within the allowance.
    ///
    /// # Errors
    /// Returns [`ServeError::Overloaded`] if the node has no memory for the reply.
    pub(crate) fn hold_reply(self: &Arc<Self>, frame: Bytes) -> Result<Bytes, ServeError> {
        let bytes = frame.len();
        let others = self.reply_bytes.fetch_add(bytes, Ordering::Relaxed);
        let held = HeldReply { admission: self.clone(), frame };
        if !self.headroom.fits(others + bytes, others) {
            self.rejected[Overload::Bytes as usize].increment();
            return Err(ServeError::Overloaded("this node has reached its memory limit for replies".into()));
        }
        self.headroom.take(bytes, others + bytes);
        Ok(Bytes::from_owner(held))
    }

    /// Charges the large reply to a forwarded command. The command has run, so later rounds wait for the memory instead.
    pub(crate) fn hold_command_reply(&self, frame: Bytes) -> Bytes {
        match &self.round_memory {
            Some(memory) => memory.hold_reply(frame),
            None => frame,
        }
    }

    fn hold_bytes(&self, bytes: usize) -> Option<GaugeGuard<'_>> {
        let guard = self.bytes.hold_within(self.limits.bytes, bytes)?;
        let total = self.bytes.get();
        let counted = if self.round_memory.is_none() {
            total
        } else if bytes <= UNRESERVED_NODE_REQUEST_MAX {
            0
        } else {
            // A record or a proposal cannot be split, and a key may be unusable until it is stored. A request of any size
            // is therefore admitted while the other requests are within the allowance.
            total.saturating_sub(bytes)
        };
        self.headroom.fits(bytes, counted).then(|| {
            self.headroom.take(bytes, total);
            guard
        })
    }

    /// Returns 1, or 0 if queueing is disabled. The queue must have space for this many requests, even if a request has
    /// more keys than the queue's limit.
    fn min_queued_requests(&self) -> usize {
        usize::from(self.limits.waiting > 0)
    }

    /// Converts the borrowed guards into an owned permit, which can outlive the caller's stack frame.
    fn admitted(self: &Arc<Self>, permit: SemaphorePermit<'_>, bytes_guard: GaugeGuard<'_>, bytes: usize) -> Admitted {
        let units = permit.num_permits();
        permit.forget();
        bytes_guard.keep();
        Admitted { admission: self.clone(), units, bytes, started: Instant::now() }
    }

    /// Estimates how long a request would take to finish if it joined the queue now.
    fn expected_wait(&self) -> Duration {
        let waiting = self.waiting.get() as u64;
        let work = self.limits.work.max(1) as u64;
        let mean_us = self.mean_duration_us.load(Ordering::Relaxed);
        Duration::from_micros(mean_us.saturating_mul(waiting) / work + mean_us)
    }

    /// Updates the average duration. Concurrent updates may overwrite each other, which is harmless.
    fn record_duration(&self, duration: Duration) {
        let duration = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let average = self.mean_duration_us.load(Ordering::Relaxed);
        let next = if average == 0 { duration } else { (average.saturating_mul(15).saturating_add(duration)) / 16 };
        self.mean_duration_us.store(next, Ordering::Relaxed);
    }

    fn reject(&self, reason: Overload) -> ServeError {
        self.rejected[reason as usize].increment();
        let waiting = self.waiting.get();
        ServeError::Overloaded(
            match reason {
                Overload::Full => format!("this node's queue is full, with {waiting} requests waiting"),
                Overload::Bytes => "this node has reached its memory limit for requests".to_owned(),
                Overload::Late => {
                    format!("this node has {waiting} requests waiting and cannot respond before the deadline")
                }
                Overload::Expired => "this node was too busy to start the request before its deadline".to_owned(),
            }
            .into(),
        )
    }

    /// Returns the units of work in progress.
    pub(crate) fn in_progress(&self) -> usize {
        self.limits.work.saturating_sub(self.work.available_permits())
    }

    /// Returns the queued units of work.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.get()
    }

    /// Returns the total size of the requests that are in progress or queued.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.get()
    }

    pub(crate) fn limits(&self) -> AdmissionLimits {
        self.limits
    }

    /// Returns the number of requests rejected for this reason.
    pub(crate) fn rejected(&self, reason: Overload) -> u64 {
        self.rejected[reason as usize].get()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const SMALL: AdmissionLimits = AdmissionLimits { work: 10, waiting: 100, bytes: 1_000 };

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(1)
    }

    #[tokio::test(start_paused = true)]
    async fn queues_up_to_the_limit_and_then_rejects() {
        let admission = Admission::new(AdmissionLimits { waiting: 1, ..SMALL }, Arc::default());
        let all = admission.enter(10, 0, soon()).await.unwrap();
        let (second, third) = (admission.enter(1, 0, soon()), admission.enter(1, 0, soon()));
        let mut second = std::pin::pin!(second);
        assert!(futures_util::poll!(second.as_mut()).is_pending());
        assert!(matches!(third.await, Err(ServeError::Overloaded(_))));
        assert_eq!((admission.in_progress(), admission.waiting(), admission.rejected(Overload::Full)), (10, 1, 1));
        drop(all);
        drop(second.await.unwrap());
        assert_eq!((admission.in_progress(), admission.waiting()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn oversized_request_may_wait_in_an_empty_queue() {
        let admission = Admission::new(AdmissionLimits { waiting: 1, ..SMALL }, Arc::default());
        let one = admission.enter(1, 0, soon()).await.unwrap();
        let mut large = std::pin::pin!(admission.enter(1_000, 0, soon()));
        assert!(futures_util::poll!(large.as_mut()).is_pending());
        drop(one);
        assert_eq!(large.await.map(|_| ()), Ok(()));
        let none = Admission::new(AdmissionLimits { waiting: 0, ..SMALL }, Arc::default());
        let _one = none.enter(1, 0, soon()).await.unwrap();
        assert!(none.enter(1_000, 0, soon()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_are_limited_and_released() {
        let admission = Admission::new(SMALL, Arc::default());
        let held = admission.enter(1, 600, soon()).await.unwrap();
        assert!(admission.enter(1, 600, soon()).await.is_err());
        assert_eq!((admission.bytes(), admission.rejected(Overload::Bytes)), (600, 1));
        drop(held);
        assert!(admission.enter(1, 600, soon()).await.is_ok());
        assert_eq!(admission.bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn node_without_memory_takes_large_records_one_at_a_time() {
        let headroom: Arc<Headroom> = Arc::default();
        headroom.measure_with(|| Some(0));
        let admission = Admission::for_nodes(headroom.clone(), RecordMemory::for_rounds(headroom));
        let largest = admission.enter(1, limits::RECORD_MAX, soon()).await.unwrap();
        assert!(admission.enter(1, 100_000, soon()).await.is_err());
        assert!(admission.enter(1, 100, soon()).await.is_ok());
        drop(largest);
        assert!(admission.enter(1, 100_000, soon()).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn expired_request_is_rejected() {
        let admission = Admission::new(SMALL, Arc::default());
        let _all = admission.enter(10, 0, soon()).await.unwrap();
        let started = Instant::now();
        assert!(matches!(admission.enter(1, 0, soon()).await, Err(ServeError::Overloaded(_))));
        assert_eq!((started.elapsed(), admission.rejected(Overload::Expired)), (Duration::from_secs(1), 1));
        assert_eq!(admission.waiting(), 0);
    }

    /// Sends requests at three times the rate that the node can handle. The node can run 10 requests at a time, each
    /// request takes 20 ms, and the timeout is 100 ms.
    #[tokio::test(start_paused = true)]
    async fn goodput_holds_under_triple_load() {
        const WORK: Duration = Duration::from_millis(20);
        let admission = Admission::new(SMALL, Arc::default());
        let request = |number: u32| {
            let admission = admission.clone();
            async move {
                sleep(Duration::from_micros(667) * number).await;
                let deadline = Instant::now() + Duration::from_millis(100);
                let Ok(_admitted) = admission.enter(1, 1, deadline).await else { return (false, false) };
                sleep(WORK).await;
                (true, Instant::now() <= deadline)
            }
        };
        let outcomes = join_all((0..6_000).map(request)).await;
        let (done, good) = (outcomes.iter().filter(|o| o.0).count(), outcomes.iter().filter(|o| o.1).count());
        // The 6000 requests arrive over 4 s, in which 2000 can complete.
        assert!(good >= 1_900, "{good} of {done} completed in time");
        assert!(done - good <= 40, "{} completed after their deadline", done - good);
        assert!(admission.rejected(Overload::Late) > 3_000, "{}", admission.rejected(Overload::Late));
    }

    #[tokio::test]
    async fn arriving_requests_are_limited() {
        let headroom: Arc<Headroom> = Arc::default();
        headroom.measure_with(|| Some(0));
        let admission = Admission::new(AdmissionLimits::CLIENTS, headroom);
        let largest = admission.hold_arriving(limits::FRAME_MAX).unwrap();
        assert!(admission.hold_arriving(100_000).is_err());
        assert!(admission.try_enter(1, 100).is_some());
        drop(largest);
        assert!(admission.hold_arriving(100_000).is_ok());
    }

    #[tokio::test]
    async fn undelivered_replies_are_limited() {
        let headroom: Arc<Headroom> = Arc::default();
        headroom.measure_with(|| Some(0));
        let admission = Admission::for_nodes(headroom.clone(), RecordMemory::for_rounds(headroom));
        let frame = Bytes::from(vec![0; limits::VALUE_MAX]);
        let mut held: Vec<Bytes> = std::iter::from_fn(|| admission.hold_reply(frame.clone()).ok()).take(9).collect();
        assert_eq!(held.len(), 2);
        held.pop();
        assert!(admission.hold_reply(frame).is_ok());
    }
}
