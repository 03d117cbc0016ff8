//! Access to the environment: task spawning, randomness, wall-clock time and blocking work.
//!
//! Every component receives an [`Env`] and gets these services only from it, so that the same code runs in production
//! and in a deterministic simulation. Clippy's `disallowed-methods` enforces this. Monotonic time comes from
//! `tokio::time`, whose clock a simulation pauses.
//!
//! An `Env` is also a task scope. It tracks its tasks, and at shutdown signals them to stop, waits for them, and aborts
//! any that remain.

mod backoff;
mod clock;
mod failures;
#[cfg(any(test, feature = "testing"))]
pub mod frozen;
mod idle;
mod jobs;
#[cfg(feature = "server")]
mod pool;
mod signal;
#[cfg(feature = "server")]
mod threads;
#[cfg(feature = "server")]
mod workers;

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use backoff::Backoff;
pub use clock::{CLOCK_TOLERANCE_MS, ClockVote, ClusterClock};
pub use failures::PersistentFailure;
use futures_util::FutureExt;
pub use idle::PollScheduler;
pub use jobs::{JobStatus, pause, run_concurrently, track, wait_idle};
#[cfg(feature = "server")]
pub use pool::IoPool;
use rand::SeedableRng;
use rand::rngs::StdRng;
#[cfg(feature = "server")]
pub use threads::BlockingThreads;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::TaskTracker;
#[cfg(feature = "server")]
pub use workers::WorkerError;
#[cfg(feature = "server")]
pub use workers::Workers;

use crate::env::idle::PollState;
use crate::env::jobs::Jobs;
use crate::env::signal::Signal;
use crate::hash_map::{HashKey, HashMap, HashSet};
use crate::meter::micros;
use crate::time_bounds::TimeBounds;

const LOG_TARGET: &str = "dynamomini::common::env";

/// The width of one slot in the second level of tokio's timer wheel. That level holds the timers that are due 64 ms to
/// a few seconds from now.
const TIMER_SLOT: Duration = Duration::from_millis(64);

/// The scheduling delay from which a process counts as CPU-bound. Waking a thread on an idle core takes a few tens of
/// microseconds.
const CPU_BOUND_DELAY: Duration = Duration::from_micros(100);

/// Converts a duration to whole milliseconds, saturating on overflow.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the system's wall-clock time since the Unix epoch.
#[expect(clippy::disallowed_methods, reason = "the one place where the wall clock is read")]
fn system_time() -> Duration {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default()
}

/// A boxed task.
pub type BoxTask = Pin<Box<dyn Future<Output = ()> + Send + 'static>>;

/// The services behind an `Env`. The default methods use tokio's scheduler and blocking pool, and the system's clock
/// and entropy. Simulations override them.
pub trait World: Send + Sync + 'static {
    /// Spawns a task. The name identifies its kind.
    #[expect(clippy::disallowed_methods, reason = "the one place where tasks are started")]
    fn spawn(&self, _name: &'static str, task: BoxTask) {
        tokio::spawn(task);
    }

    /// Returns the wall-clock time in milliseconds since the Unix epoch. The clock may jump.
    fn wall_ms(&self) -> u64 {
        millis(system_time())
    }

    /// Like [`Self::wall_ms`], in microseconds. By default, the resolution is that of `wall_ms`.
    fn wall_us(&self) -> u64 {
        self.wall_ms().saturating_mul(1_000)
    }

    /// Returns a seed for the random stream with this label. Each call returns a new seed.
    #[expect(clippy::disallowed_methods, reason = "the one place where entropy is drawn")]
    fn seed(&self, _label: &str) -> [u8; 32] {
        rand::random()
    }

    /// Runs blocking work outside the threads that serve the network.
    #[expect(clippy::disallowed_methods, reason = "the one place where blocking work is started")]
    fn blocking(&self, job: Box<dyn FnOnce() + Send + 'static>) {
        tokio::task::spawn_blocking(job);
    }

    /// Like [`Self::blocking`], for work that writes a file and therefore waits for as long as the disk hangs.
    fn write_file(&self, job: Box<dyn FnOnce() + Send + 'static>) {
        self.blocking(job);
    }

    /// Decides whether the process is CPU-bound, given the average time that a runnable task waits for a core.
    fn is_cpu_bound(&self, scheduling_delay: Duration) -> bool {
        scheduling_delay >= CPU_BOUND_DELAY
    }
}

/// The production environment.
#[derive(Debug, Default, Clone, Copy)]
pub struct RealWorld;

impl World for RealWorld {
    fn wall_us(&self) -> u64 {
        u64::try_from(system_time().as_micros()).unwrap_or(u64::MAX)
    }
}

/// A handle to the environment, and a scope for tasks. Clones share the scope.
#[derive(Clone)]
pub struct Env {
    world: Arc<dyn World>,
    clock: Arc<ClusterClock>,
    /// The time origin from which `tick` counts its intervals. It is initialized on first use.
    origin: Arc<OnceLock<Instant>>,
    idle: Arc<PollState>,
    jobs: Arc<Jobs>,
    /// A moving average of the time from the end of blocking work until its caller runs, in microseconds.
    scheduling_delay_us: Arc<AtomicU64>,
    tasks: TaskTracker,
    stop: Signal,
    kill: Signal,
}

impl std::fmt::Debug for Env {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Env").field("tasks", &self.tasks.len()).field("stopping", &self.is_stopping()).finish()
    }
}

impl Env {
    /// Creates a root scope in the real environment.
    pub fn real() -> Self {
        Self::new(Arc::new(RealWorld))
    }

    /// Creates a root scope in the given environment.
    pub fn new(world: Arc<dyn World>) -> Self {
        Self {
            world,
            clock: Arc::default(),
            origin: Arc::default(),
            idle: Arc::default(),
            jobs: Arc::default(),
            scheduling_delay_us: Arc::default(),
            tasks: TaskTracker::new(),
            stop: Signal::default(),
            kill: Signal::default(),
        }
    }

    /// Creates a child scope. The child stops when its parent stops, but the child's tasks are awaited separately, so
    /// that services can shut down one after another.
    pub fn child(&self) -> Self {
        Self {
            world: self.world.clone(),
            clock: self.clock.clone(),
            origin: self.origin.clone(),
            idle: self.idle.clone(),
            jobs: self.jobs.clone(),
            scheduling_delay_us: self.scheduling_delay_us.clone(),
            tasks: TaskTracker::new(),
            stop: self.stop.child(),
            kill: self.kill.child(),
        }
    }

    /// Returns a handle to the same scope that takes the time from `clock`.
    #[must_use]
    pub fn with_clock(&self, clock: Arc<ClusterClock>) -> Self {
        Self { clock, ..self.clone() }
    }

    /// Spawns a task in this scope. The task should finish soon after [`Env::stopped`] completes, and is aborted if the
    /// scope's shutdown times out. `name` is used for tracing, and to find leaks in simulations.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        // Box the future first. Without the box, the wrappers in `spawn_boxed` would reserve space for three copies of
        // it.
        self.spawn_boxed(name, Box::pin(task));
    }

    /// Like `spawn`, for a task that is already boxed.
    pub fn spawn_boxed(&self, name: &'static str, task: BoxTask) {
        let killed = self.kill.clone().run_until_raised(task).map(move |finished| {
            if finished.is_none() {
                tracing::debug!(target: LOG_TARGET, task = name, "task aborted at shutdown");
            }
        });
        self.world.spawn(name, Box::pin(self.tasks.track_future(killed)));
    }

    /// Spawns a background job, which is cancelled as soon as the scope stops. The module documentation of
    /// `env/jobs.rs` explains which tasks should be jobs and when a job counts as idle.
    pub fn job(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let work: BoxTask = Box::pin(work);
        let work = self.jobs.run(name, work);
        self.spawn(name, self.stop.clone().run_until_raised(work).map(drop));
    }

    /// Counts the busy time and the failures of `work` towards the job called `name`. Use this for a part of a job that
    /// runs in another task.
    pub fn as_job<F: Future>(&self, name: &'static str, work: F) -> impl Future<Output = F::Output> + use<F> {
        self.jobs.run(name, work)
    }

    /// Returns the status of every job started under this scope's root.
    pub fn jobs(&self) -> Vec<JobStatus> {
        self.jobs.status()
    }

    /// Returns every step that keeps failing, with the name of its job.
    pub fn failing_steps(&self) -> Vec<(&'static str, PersistentFailure)> {
        self.jobs.failing_steps()
    }

    /// Runs blocking work and waits for its result. Returns `None` if the work panicked or the runtime is shutting
    /// down.
    pub async fn blocking<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (done, result) = oneshot::channel();
        self.world.blocking(Box::new(move || drop(done.send((job(), Instant::now())))));
        let (result, finished) = result.await.ok()?;

        // Cap the sample, so that a single pause does not count as lasting load. Concurrent updates may overwrite each
        // other, which only loses a sample.
        let sample = micros(finished.elapsed().min(8 * CPU_BOUND_DELAY));
        let average = self.scheduling_delay_us.load(Ordering::Relaxed);
        self.scheduling_delay_us.store((31 * average + sample) / 32, Ordering::Relaxed);
        Some(result)
    }

    /// Like [`Self::blocking`], for work that writes a file.
    #[cfg(feature = "server")]
    pub(crate) async fn write_file<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (done, result) = oneshot::channel();
        self.world.write_file(Box::new(move || drop(done.send(job()))));
        result.await.ok()
    }

    /// Checks whether tasks have recently had to wait for a core. Larger batches then save more time than it takes to
    /// collect them. The delay is measured by [`Self::blocking`], which the storage engines call as they write.
    pub fn is_cpu_bound(&self) -> bool {
        self.world.is_cpu_bound(Duration::from_micros(self.scheduling_delay_us.load(Ordering::Relaxed)))
    }

    /// Waits for the caller's turn to poll a condition that raises no event, about once per `interval`.
    ///
    /// Callers get their turns one at a time in FIFO order, when the process has already woken up for another reason.
    /// Polling therefore causes no extra wakeups in an idle process and needs no second thread. If the caller gets no
    /// turn for much longer than `interval`, this method returns anyway.
    pub async fn idle_tick(&self, interval: Duration) {
        wait_idle(self.idle.wait(self.next_tick(interval), interval)).await;
    }

    /// Creates the scheduler that grants turns to `idle_tick` callers. Each caller polls about once per `interval`, and
    /// turns are granted at a rate of at most one per `spacing`.
    pub fn poll_scheduler(&self, interval: Duration, spacing: Duration) -> PollScheduler {
        PollScheduler::new(self.idle.clone(), interval, spacing)
    }

    /// Records that the process did some work, which may have changed the conditions that `idle_tick` callers poll. If
    /// the process was idle, polling returns to its normal rate.
    pub fn record_activity(&self) {
        self.idle.record_activity();
    }

    /// Returns whether the process is idle and its last activity was before `instant`. A process becomes idle after a
    /// period without activity.
    pub fn is_idle_since(&self, instant: Instant) -> bool {
        self.idle.is_idle_since(instant)
    }

    /// Waits for the next multiple of `interval` since the time origin, which is at most `interval` away. This aligns
    /// periodic tasks, so that an idle process wakes once for all of them.
    pub async fn tick(&self, interval: Duration) {
        wait_idle(sleep_until(self.next_tick(interval))).await;
    }

    /// Returns the instant that [`Env::tick`] would wait for.
    pub fn next_tick(&self, interval: Duration) -> Instant {
        self.tick_after(Instant::now(), interval)
    }

    /// Rounds a distant deadline up to a slot boundary of tokio's timer wheel.
    ///
    /// The runtime keeps distant timers in slots of 64 ms. It wakes at the start of the slot and again at the deadline,
    /// so a deadline on the boundary saves one wakeup.
    pub fn align_timer(&self, due: Instant) -> Instant {
        let is_distant = due > Instant::now() + 2 * TIMER_SLOT;
        if is_distant { self.tick_after(due, TIMER_SLOT) } else { due }
    }

    /// Returns the first multiple of `interval` since the time origin that is later than `instant`.
    fn tick_after(&self, instant: Instant, interval: Duration) -> Instant {
        let origin = self.origin();
        let interval_ms = interval.as_millis().max(1);
        let ticks = instant.saturating_duration_since(origin).as_millis() / interval_ms + 1;
        origin + Duration::from_millis(u64::try_from(ticks * interval_ms).unwrap_or(u64::MAX))
    }

    /// Returns the time origin, which the first call sets. Call this just before creating the runtime, so that the
    /// runtime's timers have the same origin.
    pub fn origin(&self) -> Instant {
        *self.origin.get_or_init(Instant::now)
    }

    /// Returns the clock that corrects the host's wall clock.
    #[inline]
    pub fn clock(&self) -> &Arc<ClusterClock> {
        &self.clock
    }

    /// Returns the time on the host's own wall clock, in milliseconds since the Unix epoch. It may be wrong by any amount.
    pub fn host_ms(&self) -> u64 {
        self.world.wall_ms()
    }

    /// Returns the most likely time, in milliseconds since the Unix epoch. It may jump, and must not decide when a key
    /// expires: see [`Self::expiry_ms`] and [`Self::time_bounds`].
    pub fn wall_ms(&self) -> u64 {
        self.clock.estimate(self.host_ms())
    }

    /// Like [`Self::wall_ms`], in microseconds.
    pub fn wall_us(&self) -> u64 {
        let host_us = self.world.wall_us();
        self.clock.estimate(host_us / 1_000).saturating_mul(1_000).saturating_add(host_us % 1_000)
    }

    /// Returns the range in which the time lies, or `None` if no other member's clock has been read yet.
    pub fn time_bounds(&self) -> Option<TimeBounds> {
        self.clock.bounds(self.host_ms())
    }

    /// Returns the time up to which keys have certainly expired, which is zero while the time is unknown.
    pub fn expiry_ms(&self) -> u64 {
        self.time_bounds().map_or(0, |bounds| bounds.earliest_ms)
    }

    /// Returns a new random number generator. The label distinguishes random streams in a simulation.
    pub fn rng(&self, label: &str) -> StdRng {
        StdRng::from_seed(self.world.seed(label))
    }

    /// Creates a hash map with a random hash key.
    pub fn hash_map<K, V>(&self) -> HashMap<K, V> {
        HashMap::with_hasher(self.hash_key())
    }

    /// Creates a hash set with a random hash key.
    pub fn hash_set<T>(&self) -> HashSet<T> {
        HashSet::with_hasher(self.hash_key())
    }

    fn hash_key(&self) -> HashKey {
        let seed = self.world.seed("hash key");
        HashKey(std::array::from_fn(|index| seed[index]))
    }

    /// Waits until this scope is signalled to stop.
    pub async fn stopped(&self) {
        self.stop.raised().await;
    }

    /// Runs `work` until it completes or this scope is signalled to stop.
    pub async fn until_stopped(&self, work: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = self.stopped() => {}
            () = work => {}
        }
    }

    /// Returns whether this scope has been signalled to stop.
    pub fn is_stopping(&self) -> bool {
        self.stop.is_raised()
    }

    /// Signals the tasks of this scope to stop, without waiting for them.
    pub fn stop(&self) {
        self.stop.raise();
        self.tasks.close();
    }

    /// Stops the scope and waits for its tasks. Aborts the tasks that are still running after `grace`, and returns
    /// their number.
    pub async fn shutdown(&self, grace: Duration) -> usize {
        self.stop();
        if tokio::time::timeout(grace, self.tasks.wait()).await.is_ok() {
            return 0;
        }
        let remaining = self.tasks.len();
        self.kill.raise();
        self.tasks.wait().await;
        remaining
    }
}

/// Guard that stops a scope when it is dropped.
#[derive(Debug)]
pub struct StopOnDrop(pub Env);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ticks_of_several_tasks_coincide() {
        let env = Env::real();
        env.origin();
        tokio::time::sleep(Duration::from_millis(130)).await;
        let ticks = [100, 200, 500].map(|ms| env.child().next_tick(Duration::from_millis(ms)) - env.origin());
        assert_eq!(ticks, [200, 200, 500].map(Duration::from_millis));
        env.tick(Duration::from_millis(500)).await;
        assert_eq!(env.origin().elapsed(), Duration::from_millis(500));
        env.tick(Duration::from_millis(500)).await;
        assert_eq!(env.origin().elapsed(), Duration::from_millis(1_000));
    }

    #[tokio::test(start_paused = true)]
    async fn distant_timers_are_aligned_to_slots() {
        let env = Env::real();
        let at = |ms| env.origin() + Duration::from_millis(ms);
        assert_eq!(
            [3, 128, 129, 191, 192, 193].map(|ms| env.align_timer(at(ms))),
            [3, 128, 192, 192, 256, 256].map(at)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn pollers_take_turns_and_time_out() {
        let env = Env::real();
        let second = Duration::from_secs(1);
        env.origin();
        let child = env.child();
        let (mut first, mut other) = (std::pin::pin!(child.idle_tick(second)), std::pin::pin!(env.idle_tick(second)));
        assert!(futures_util::poll!(first.as_mut()).is_pending() && futures_util::poll!(other.as_mut()).is_pending());
        tokio::time::sleep(second).await;
        env.idle.give_turn();
        assert!(futures_util::poll!(other.as_mut()).is_pending());
        assert!(futures_util::poll!(first.as_mut()).is_ready());
        env.idle.give_turn();
        assert!(futures_util::poll!(other.as_mut()).is_ready());
        env.idle_tick(second).await;
        assert_eq!(env.origin().elapsed(), 4 * second);
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_aborts_tasks_that_do_not_stop() {
        let env = Env::real();
        let scope = env.clone();
        env.spawn("cooperative", async move { scope.stopped().await });
        env.spawn("stuck", std::future::pending());
        assert_eq!(env.shutdown(Duration::from_secs(1)).await, 1);
    }

    #[tokio::test]
    async fn a_child_stops_with_its_parent() {
        let env = Env::real();
        let child = env.child();
        env.stop();
        child.stopped().await;
        assert_eq!(env.blocking(|| 7).await, Some(7));
    }
}
