//! Throttles background work: partition transfer and cleanup, anti-entropy, hinted handoff and hash tree builds.
//!
//! Background work may use a certain fraction of the time, called the share. All tasks draw on the same share, no
//! matter how many run at once. After each step, a task sleeps in proportion to the time that the step took. The share
//! adapts to foreground latency (Dynamo §6.5) every half second, or every few seconds if there are few requests:
//!
//! 1. A light load has too few requests for a percentile, and leaves the node mostly idle. The share then doubles until
//!    it is 100%. It is halved only if a request exceeds both the configured target and the baseline.
//! 2. When the load stops being light, or background work starts on a busy node, the share drops to its minimum. The
//!    minimum is above zero, so background work still makes progress.
//! 3. The baseline is the 99th percentile latency of each request kind. It is measured over five to ten seconds, and is
//!    updated only while background work is negligible or the share is at the minimum.
//! 4. A request is slow if its latency exceeds the baseline by a quarter, or exceeds the configured target. The share
//!    is halved if more than 1% of the requests are slow. A single slow request never halves it.
//! 5. If fewer requests are slow, the share grows by a quarter.
//!
//! The source and the destination of a transfer each apply their own share, so the slower node sets the pace.
//!
//! Restoring a missing replica is urgent, because one more failure could make a record unreadable or lose it. Hint
//! delivery and hash tree builds count as urgent for the same reason. Urgent work gets at least half of the time
//! regardless of latency. The steps of background work are small, so a request waits for at most one step.

use std::future::Future;
use std::time::Duration;

use dynamomini_common::env::wait_idle;
use dynamomini_common::meter::Distribution;
use dynamomini_wire::properties::RequestKind;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

use crate::stats::Meters;

/// A share of 100%, in thousandths.
const FULL: u32 = 1_000;
/// The minimum share.
const SHARE_MIN: u32 = 50;
/// The minimum share for urgent work.
const URGENT: u32 = 500;
/// The request kinds whose latency is monitored: client requests and the replica requests that they cause.
const MONITORED: [RequestKind; 5] =
    [RequestKind::Put, RequestKind::Get, RequestKind::Forwarded, RequestKind::Apply, RequestKind::Fetch];
/// The interval between adjustments.
const WINDOW: Duration = Duration::from_millis(500);
/// The longest interval between adjustments while there are too few samples. A load is light if it does not yield
/// [`SAMPLES_MIN`] samples in this time.
const WINDOW_MAX: Duration = Duration::from_secs(2);
/// The minimum number of samples for a percentile.
const SAMPLES_MIN: u64 = 100;
/// The latency is acceptable if no more than 1 in `SLOW_ONE_IN` requests is slow.
const SLOW_ONE_IN: u64 = 100;
/// Background work is negligible if it takes less than `1 / NEGLIGIBLE_ONE_IN` of the elapsed time.
const NEGLIGIBLE_ONE_IN: u32 = 100;
/// The age at which baseline samples start to expire.
const BASELINE_AGE: Duration = Duration::from_secs(5);
/// The tolerated ratio of latency to the baseline.
const SLOWDOWN_MAX: (u32, u32) = (5, 4);
/// The longest sleep after one step, including the time spent waiting for the sleeps of other tasks.
const SLEEP_MAX: Duration = Duration::from_secs(2);

/// The latency distribution of each monitored request kind.
type Latencies = [Distribution; MONITORED.len()];

/// The throttle for one node's background work.
#[derive(Debug)]
pub struct Pace {
    target: Duration,
    state: Mutex<PaceState>,
}

#[derive(Debug)]
struct PaceState {
    share: u32,
    /// The start of the current window. `before` holds the latencies up to then.
    since: Instant,
    before: Latencies,
    /// The time spent on background work in the current window.
    worked: Duration,
    /// Whether the load was light in the previous window.
    was_light: bool,
    baseline: Baseline,
    /// The times at which the last queued sleep ends, for normal and for urgent work.
    sleep_ends: [Option<Instant>; 2],
}

/// The priority of background work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Yields to requests.
    Normal,
    /// Restores a missing replica, or reads a snapshot.
    Urgent,
}

impl Priority {
    pub fn urgent_if(urgent: bool) -> Self {
        if urgent { Self::Urgent } else { Self::Normal }
    }
}

/// The request latencies that were measured while background work was negligible or at its minimum share.
#[derive(Debug)]
struct Baseline {
    since: Instant,
    last: Latencies,
    earlier: Latencies,
}

impl Pace {
    /// Creates a throttle that tries to keep the 99th percentile latency near its baseline and below `target`.
    pub fn new(target: Duration) -> Self {
        let now = Instant::now();
        let baseline = Baseline { since: now, last: Default::default(), earlier: Default::default() };
        let state = PaceState {
            share: FULL,
            since: now,
            before: Default::default(),
            worked: Duration::ZERO,
            was_light: true,
            baseline,
            sleep_ends: [None; 2],
        };
        Self { target, state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, PaceState> {
        self.state.lock()
    }

    /// Returns the share of the time that background work may use, in thousandths.
    pub fn share(&self) -> u32 {
        self.state().share
    }

    /// Samples request latencies. Must be called periodically, even while there is no background work.
    pub fn adjust(&self, meters: &Meters) {
        self.state().adjust(Instant::now(), MONITORED.map(|kind| meters.requests(kind).read()), self.target);
    }

    /// Sleeps after a step of background work. `worked` is the duration of that step. The sleeps of different tasks do
    /// not overlap: each starts when the previously queued sleep ends.
    pub async fn throttle(&self, meters: &Meters, worked: Duration) {
        self.throttle_with(Priority::Normal, meters, worked).await;
    }

    /// Like [`Self::throttle`], with a priority. Urgent work does not queue behind normal work.
    pub async fn throttle_with(&self, priority: Priority, meters: &Meters, worked: Duration) {
        let until = self.account(priority, meters, worked);
        if until > Instant::now() {
            wait_idle(sleep_until(until)).await;
        }
    }

    /// Runs a step of background work for a remote caller. The throttling sleep comes before the next step instead of
    /// after this one, so the result is returned at once. A caller that rotates between nodes can therefore work with
    /// one node while the other nodes sleep.
    pub async fn run_throttled<T>(&self, priority: Priority, meters: &Meters, work: impl Future<Output = T>) -> T {
        let sleep_ends = self.state().sleep_ends[priority as usize];
        if let Some(sleep_ends) = sleep_ends {
            sleep_until(sleep_ends).await;
        }

        let began = Instant::now();
        let output = work.await;
        self.account(priority, meters, began.elapsed());
        output
    }

    /// Accounts for a step and returns the time at which its sleep ends.
    fn account(&self, priority: Priority, meters: &Meters, worked: Duration) -> Instant {
        self.adjust(meters);

        let mut state = self.state();
        let now = Instant::now();
        state.worked += worked;
        let queue = priority as usize;
        let share = match priority {
            Priority::Normal => state.share,
            Priority::Urgent => state.share.max(URGENT),
        };

        let sleep = worked.saturating_mul(FULL - share) / share;
        let until =
            (state.sleep_ends[queue].map_or(now, |sleep_ends| sleep_ends.max(now)) + sleep).min(now + SLEEP_MAX);
        state.sleep_ends[queue] = Some(until);
        until
    }
}

impl PaceState {
    /// Adjusts the share if the current window has enough samples.
    fn adjust(&mut self, now: Instant, requests: Latencies, target: Duration) {
        let elapsed = now - self.since;
        if elapsed < WINDOW {
            return;
        }

        let recent: Latencies = std::array::from_fn(|kind| requests[kind].since(&self.before[kind]));
        let count: u64 = recent.iter().map(Distribution::count).sum();
        let is_light = u128::from(count) * WINDOW_MAX.as_millis() < u128::from(SAMPLES_MIN) * elapsed.as_millis();
        let idle = self.worked * NEGLIGIBLE_ONE_IN < elapsed;
        let (samples, slow) = self.count_slow(&recent, target);
        if !is_light && !self.was_light && !idle && samples < SAMPLES_MIN && elapsed < WINDOW_MAX {
            return;
        }

        if idle || self.share == SHARE_MIN {
            self.baseline.add(&recent, now);
        }
        self.share = match () {
            () if is_light && self.has_missed_target(&recent, target) => (self.share / 2).max(SHARE_MIN),
            () if is_light => (self.share * 2).min(FULL),
            () if self.was_light || idle || samples == 0 => SHARE_MIN,
            () if slow > (samples / SLOW_ONE_IN).max(1) => (self.share / 2).max(SHARE_MIN),
            () => (self.share + self.share / 4).min(FULL),
        };

        self.since = now;
        self.before = requests;
        self.worked = Duration::ZERO;
        self.was_light = is_light;
    }

    /// Checks whether any request was slower than the target, and also slower than it would have been without background
    /// work.
    fn has_missed_target(&self, recent: &Latencies, target: Duration) -> bool {
        recent.iter().enumerate().any(|(kind, recent)| {
            let usual = self.baseline.latencies(kind).per_mille(990).unwrap_or_default();
            recent.longer_than(target.max(tolerated(usual))) > 0
        })
    }

    /// Returns the number of requests whose kind has a baseline, and how many of those were too slow.
    fn count_slow(&self, recent: &Latencies, target: Duration) -> (u64, u64) {
        let threshold = |kind| self.baseline.p99(kind).map(|baseline| target.min(tolerated(baseline)));
        let with_baseline = recent.iter().enumerate().filter_map(|(kind, recent)| Some((recent, threshold(kind)?)));
        with_baseline
            .fold((0, 0), |(total, slow), (recent, max)| (total + recent.count(), slow + recent.longer_than(max)))
    }
}

impl Baseline {
    fn add(&mut self, requests: &Latencies, now: Instant) {
        if now - self.since >= BASELINE_AGE {
            self.since = now;
            self.earlier = std::mem::take(&mut self.last);
        }
        self.last.iter_mut().zip(requests).for_each(|(last, more)| last.merge(more));
    }

    fn latencies(&self, kind: usize) -> Distribution {
        let mut merged = self.earlier[kind].clone();
        merged.merge(&self.last[kind]);
        merged
    }

    fn p99(&self, kind: usize) -> Option<Duration> {
        let latencies = self.latencies(kind);
        latencies.per_mille(990).filter(|_| latencies.count() >= SAMPLES_MIN)
    }
}

/// Returns the latency up to which a request does not count as slowed down.
fn tolerated(baseline: Duration) -> Duration {
    baseline * SLOWDOWN_MAX.0 / SLOWDOWN_MAX.1
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET: Duration = Duration::from_millis(50);
    const WORK: Duration = Duration::from_millis(10);

    /// Simulates a window with background work and `puts` requests of the given latency.
    async fn window(pace: &Pace, meters: &Meters, latency: Duration, puts: u64) {
        tokio::time::advance(WINDOW).await;
        (0..puts).for_each(|_| meters.requests(RequestKind::Put).record(latency));
        pace.state().worked += WINDOW;
        pace.adjust(meters);
    }

    /// Simulates a period of heavy load without background work.
    async fn idle_period(pace: &Pace, meters: &Meters, latency: Duration) {
        tokio::time::advance(BASELINE_AGE).await;
        (0..10 * SAMPLES_MIN).for_each(|_| meters.requests(RequestKind::Put).record(latency));
        pace.adjust(meters);
    }

    async fn throttle(pace: &Pace, meters: &Meters, worked: Duration) -> Duration {
        let began = Instant::now();
        pace.throttle(meters, worked).await;
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn full_share_when_idle_and_minimum_under_load() {
        let pace = Pace::new(TARGET);
        let meters = Meters::default();
        assert_eq!(throttle(&pace, &meters, WORK).await, Duration::ZERO);
        window(&pace, &meters, WORK, SAMPLES_MIN).await;
        assert_eq!(pace.share(), SHARE_MIN, "the load began during background work");
        assert_eq!(throttle(&pace, &meters, WORK).await, WORK * (FULL / SHARE_MIN - 1));
        assert_eq!(throttle(&pace, &meters, Duration::from_secs(1)).await, SLEEP_MAX);
        for _ in 0..10 {
            window(&pace, &meters, WORK, 0).await;
        }
        assert_eq!(pace.share(), FULL, "there are no more requests");
        idle_period(&pace, &meters, WORK).await;
        assert_eq!(pace.share(), SHARE_MIN, "new background work starts at the minimum");
    }

    #[tokio::test(start_paused = true)]
    async fn light_load_throttles_only_above_the_target() {
        let pace = Pace::new(TARGET);
        let meters = Meters::default();
        for _ in 0..10 {
            window(&pace, &meters, TARGET / 2, 10).await;
            assert_eq!(pace.share(), FULL);
        }
        window(&pace, &meters, TARGET * 2, 1).await;
        assert_eq!(pace.share(), FULL / 2);
        for _ in 0..12 {
            window(&pace, &meters, TARGET * 2, 1).await;
        }
        assert_eq!(pace.share(), FULL, "the requests are just as slow at the minimum share");
    }

    #[tokio::test(start_paused = true)]
    async fn replica_requests_count_as_load() {
        let pace = Pace::new(TARGET);
        let meters = Meters::default();
        (0..SAMPLES_MIN).for_each(|_| meters.requests(RequestKind::Apply).record(WORK));
        window(&pace, &meters, WORK, 0).await;
        assert_eq!(pace.share(), SHARE_MIN);
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_tasks_share_one_budget() {
        let pace = Pace::new(TARGET);
        let meters = Meters::default();
        pace.state().share = SHARE_MIN;
        let began = Instant::now();
        tokio::join!(throttle(&pace, &meters, WORK), throttle(&pace, &meters, WORK), throttle(&pace, &meters, WORK));
        assert_eq!(began.elapsed(), WORK * (FULL / SHARE_MIN - 1) * 3);
    }

    #[tokio::test(start_paused = true)]
    async fn remote_step_returns_at_once_and_delays_the_next() {
        let pace = Pace::new(TARGET);
        let meters = Meters::default();
        pace.state().share = SHARE_MIN;
        let began = Instant::now();
        let step = || pace.run_throttled(Priority::Normal, &meters, async { tokio::time::sleep(WORK).await });
        step().await;
        assert_eq!(began.elapsed(), WORK);
        step().await;
        assert_eq!(began.elapsed(), WORK * (FULL / SHARE_MIN + 1));
    }

    #[tokio::test(start_paused = true)]
    async fn urgent_work_gets_half_of_the_time() {
        let pace = Pace::new(TARGET);
        let meters = Meters::default();
        pace.state().share = SHARE_MIN;
        let began = Instant::now();
        let urgent = async {
            for _ in 0..3 {
                pace.throttle_with(Priority::Urgent, &meters, WORK).await;
            }
            began.elapsed()
        };
        assert_eq!(tokio::join!(throttle(&pace, &meters, WORK), urgent).1, WORK * 3);
        pace.state().share = FULL;
        pace.throttle_with(Priority::Urgent, &meters, WORK).await;
        assert_eq!(began.elapsed(), WORK * (FULL / SHARE_MIN - 1), "urgent work must not sleep when the share is 100%");
    }

    #[tokio::test(start_paused = true)]
    async fn share_follows_request_latency() {
        let pace = Pace::new(TARGET);
        let meters = Meters::default();
        idle_period(&pace, &meters, TARGET / 10).await;
        for _ in 0..30 {
            window(&pace, &meters, TARGET / 10, SAMPLES_MIN).await;
        }
        assert_eq!(pace.share(), FULL);
        window(&pace, &meters, TARGET / 5, SAMPLES_MIN).await;
        assert_eq!(pace.share(), FULL / 2, "latency doubled, although it is below the target");
        window(&pace, &meters, TARGET / 5, SAMPLES_MIN / 2).await;
        assert_eq!(pace.share(), FULL / 2, "too few samples to adjust");
        window(&pace, &meters, TARGET / 5, SAMPLES_MIN / 2).await;
        assert_eq!(pace.share(), FULL / 4, "enough samples have accumulated");
    }

    #[tokio::test(start_paused = true)]
    async fn latency_at_the_minimum_becomes_the_baseline() {
        let pace = Pace::new(TARGET);
        let meters = Meters::default();
        idle_period(&pace, &meters, TARGET / 10).await;
        for _ in 0..30 {
            window(&pace, &meters, TARGET / 3, SAMPLES_MIN).await;
        }
        assert!(pace.share() > SHARE_MIN, "the baseline was not updated");
        for _ in 0..30 {
            window(&pace, &meters, TARGET * 2, SAMPLES_MIN).await;
        }
        assert_eq!(pace.share(), SHARE_MIN, "latency above the target keeps the share at the minimum");
    }
}
