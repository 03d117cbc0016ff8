//! Background jobs, which run for the lifetime of a process independently of requests.
//!
//! A job repeatedly checks for work, does it, and sleeps. [`Env::job`](crate::common::env::Env::job) spawns the job, cancels it
//! as soon as its scope stops, and lets operators see whether it is busy and its total busy time. A job must therefore
//! be safe to cancel at every await point. Use a plain task instead for work that must finish what it has accepted
//! (such as the replica's loops), that serves a queue, or that is short-lived.
//!
//! A job counts as idle while it waits for a tick of its scope, for the background rate limiter, or in [`resting`].
//! Waiting for a disk or for another node counts as busy.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};

tokio::task_local! {
    /// The job that the current task belongs to.
    static CURRENT: Arc<Job>;
}

/// A snapshot of a job's activity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JobStatus {
    /// The job's name. Tasks with the same name are reported as one job.
    pub name: &'static str,
    /// Whether the job is currently busy.
    pub works: bool,
    /// The job's total busy time.
    pub worked: Duration,
}

/// All jobs that were ever started, by name. Tasks with the same name share an entry.
#[derive(Debug, Default)]
pub(super) struct Jobs(Mutex<BTreeMap<&'static str, Arc<Job>>>);

#[derive(Debug, Default)]
struct Job(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Number of running parts minus the number of idle parts. The job is busy while this is positive.
    parts: i32,
    /// Time at which `parts` last changed.
    since: Option<Instant>,
    worked: Duration,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl State {
    fn worked(&self) -> Duration {
        let now = self.since.filter(|_| self.parts > 0).map_or(Duration::ZERO, |since| since.elapsed());
        self.worked + now
    }
}

impl Jobs {
    /// Wraps `work` so that it is accounted to the named job.
    pub(super) fn run<F: Future>(&self, name: &'static str, work: F) -> impl Future<Output = F::Output> + use<F> {
        let job = lock(&self.0).entry(name).or_default().clone();
        CURRENT.scope(job, counted(1, work))
    }

    pub(super) fn status(&self) -> Vec<JobStatus> {
        let status = |(name, job): (&&'static str, &Arc<Job>)| {
            let state = lock(&job.0);
            JobStatus { name, works: state.parts > 0, worked: state.worked() }
        };
        lock(&self.0).iter().map(status).collect()
    }
}

/// Guard that adds `more`, which may be negative, to a job's count of busy parts until it is dropped.
struct Parts {
    job: Arc<Job>,
    more: i32,
}

impl Parts {
    /// Adjusts the count of the current task's job. Returns `None` if the task is not a job.
    fn count(more: i32) -> Option<Self> {
        let job = CURRENT.try_with(Arc::clone).ok()?;
        job.add(more);
        Some(Self { job, more })
    }
}

impl Drop for Parts {
    fn drop(&mut self) {
        self.job.add(-self.more);
    }
}

impl Job {
    fn add(&self, more: i32) {
        let mut state = lock(&self.0);
        state.worked = state.worked();
        state.since = Some(Instant::now());
        state.parts += more;
    }
}

async fn counted<T>(more: i32, work: impl Future<Output = T>) -> T {
    let _parts = Parts::count(more);
    work.await
}

/// Awaits `wait`, counting the time as idle for the current job, if there is one.
pub async fn resting<T>(wait: impl Future<Output = T>) -> T {
    counted(-1, wait).await
}

/// Sleeps for `length`, counting the time as idle.
pub async fn pause(length: Duration) {
    resting(sleep(length)).await;
}

/// Runs up to `most` parts of a job concurrently. The job counts as idle when all running parts are idle.
pub fn at_once<F: Future>(parts: impl IntoIterator<Item = F>, most: usize) -> impl Stream<Item = F::Output> {
    // The caller only waits for the parts, so it counts as idle until the stream is dropped.
    let waits = Parts::count(-1);
    stream::iter(Begin(parts.into_iter())).buffer_unordered(most).inspect(move |_| {
        let _ = &waits;
    })
}

/// A future that counts as a busy part of its job from its creation until it is dropped.
struct Part<F> {
    work: Pin<Box<F>>,
    _works: Option<Parts>,
}

impl<F: Future> Future for Part<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        self.work.as_mut().poll(context)
    }
}

/// Wraps each future in a `Part`. With a closure instead of this type, the compiler cannot prove that futures which
/// borrow are `Send`.
struct Begin<I>(I);

impl<F: Future, I: Iterator<Item = F>> Iterator for Begin<I> {
    type Item = Part<F>;

    fn next(&mut self) -> Option<Part<F>> {
        let work = Box::pin(self.0.next()?);
        Some(Part { work, _works: Parts::count(1) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::env::Env;

    const SECOND: Duration = Duration::from_secs(1);

    fn only(env: &Env) -> (bool, Duration) {
        let [status] = env.jobs()[..] else { panic!("one job was started") };
        (status.works, status.worked)
    }

    #[tokio::test(start_paused = true)]
    async fn only_time_at_work_counts_and_a_job_ends_where_it_stands() {
        let env = Env::real().child();
        env.job("test", async {
            loop {
                sleep(SECOND).await;
                pause(3 * SECOND).await;
            }
        });
        assert_eq!(only(&env), (false, Duration::ZERO), "it is seen before it begins");
        sleep(SECOND / 2).await;
        assert_eq!(only(&env), (true, SECOND / 2));
        sleep(SECOND).await;
        assert_eq!(only(&env), (false, SECOND));
        sleep(3 * SECOND).await;
        assert_eq!(only(&env), (true, SECOND * 3 / 2));
        assert_eq!(env.shutdown(SECOND).await, 0, "it had to be dropped");
        assert_eq!(only(&env), (false, SECOND * 3 / 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_of_several_parts_works_while_any_of_them_does() {
        let env = Env::real();
        env.job("test", async {
            let part = async |work: u32| {
                sleep(work * SECOND).await;
                pause(2 * SECOND).await;
            };
            at_once([1, 2, 1].map(part), 2).collect::<Vec<()>>().await;
            pause(SECOND).await;
        });
        // The third part starts after three seconds, when the first has finished.
        let works = [true, true, false, true, false, false, false];
        for (second, works) in works.into_iter().enumerate() {
            sleep(SECOND / 2).await;
            assert_eq!(only(&env).0, works, "in second {second}");
            sleep(SECOND / 2).await;
        }
        assert_eq!(only(&env), (false, 3 * SECOND));
    }

    #[tokio::test(start_paused = true)]
    async fn who_is_no_job_rests_without_being_counted() {
        pause(SECOND).await;
        assert_eq!(Env::real().jobs(), []);
    }
}
