//! The jobs of a process: what it does in the background for as long as it runs, though nobody asks for it.
//!
//! A job looks whether there is something to do, does it, and rests. [`Env::job`](crate::env::Env::job) starts it, ends
//! it where it stands once its scope is told to stop, and lets operators see whether it works, and for how long it has
//! worked. So what is a job bears to be broken off wherever it waits. What must first finish what it has taken in, as
//! the loops of the replica, or serves a queue, or is soon over, is a plain task.
//!
//! A job rests while it waits for a tick of its scope, for the pace of work in the background, or in [`resting`]. To
//! wait for a disk or for another node is work.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use tokio::time::{Instant, sleep};

tokio::task_local! {
    /// The job that the running task is.
    static CURRENT: Arc<Job>;
}

/// What there is to see of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JobStatus {
    /// Its name. Several tasks may share it, and are seen as one job.
    pub name: &'static str,
    /// Whether it works now.
    pub works: bool,
    /// For how long it has worked.
    pub worked: Duration,
}

/// All jobs that were ever started, by name. Those of one name are seen as one.
#[derive(Debug, Default)]
pub(super) struct Jobs(Mutex<BTreeMap<&'static str, Arc<Job>>>);

#[derive(Debug, Default)]
struct Job(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Parts that work, less those that rest: it works while any does.
    parts: i32,
    /// Since when there are so many.
    since: Option<Instant>,
    worked: Duration,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl State {
    fn worked(&self) -> Duration {
        let now = self.since.filter(|_| self.parts > 0).map_or(Duration::ZERO, |since| since.elapsed());
        self.worked + now
    }
}

impl Jobs {
    /// Does this as the job of that name.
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

/// More or fewer parts that work, until this is dropped.
struct Parts {
    job: Arc<Job>,
    more: i32,
}

impl Parts {
    /// Of the job that the running task is, if it is one.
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

/// Waits for something that is no work of the job that this is part of, if it is of any.
pub async fn resting<T>(wait: impl Future<Output = T>) -> T {
    counted(-1, wait).await
}

/// Rests for so long.
pub async fn pause(length: Duration) {
    resting(sleep(length)).await;
}

/// Does parts of a job's work at the same time, up to so many: it rests when all of them do.
pub fn at_once<F: Future>(parts: impl IntoIterator<Item = F>, most: usize) -> impl Stream<Item = F::Output> {
    // Whoever waits for them does nothing meanwhile.
    let waits = Parts::count(-1);
    stream::iter(Begin(parts.into_iter())).buffer_unordered(most).inspect(move |_| {
        let _ = &waits;
    })
}

/// A part of a job's work, from its beginning on.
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

/// Begins parts. With a closure instead, the compiler cannot tell of parts that borrow that they may change threads.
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
    use crate::env::Env;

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
        // The third part begins when the first has ended, after three seconds.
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
