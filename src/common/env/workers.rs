//! A limit on the number of threads that one kind of CPU-bound work may occupy.

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use crate::common::env::Env;

/// Runs jobs outside the network threads, a limited number at a time and in order of arrival.
#[derive(Debug)]
pub(crate) struct Workers {
    env: Env,
    permits: Arc<Semaphore>,
}

/// The reason why a job returned no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WorkerError {
    /// All workers were busy until the deadline, so the job did not start.
    Busy,
    /// The job panicked, or the runtime is shutting down.
    Failed,
}

impl Workers {
    pub(crate) fn new(env: &Env, count: usize) -> Self {
        Self { env: env.clone(), permits: Arc::new(Semaphore::new(count)) }
    }

    /// Runs a job if it can start before the deadline.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        deadline: Instant,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, WorkerError> {
        let acquired = timeout_at(deadline, self.permits.clone().acquire_owned()).await;
        let permit = acquired.ok().and_then(Result::ok).ok_or(WorkerError::Busy)?;
        // The job owns the permit, because the job continues if this future is dropped.
        let job = move || {
            let _permit = permit;
            job()
        };
        self.env.blocking(job).await.ok_or(WorkerError::Failed)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn workers_are_limited_and_survive_panics() {
        let workers = Workers::new(&Env::real(), 1);
        let later = Instant::now() + Duration::from_secs(60);
        let (release, released) = mpsc::sync_channel::<()>(1);
        let mut first = std::pin::pin!(workers.run(later, move || released.recv().unwrap()));
        assert!(futures_util::poll!(first.as_mut()).is_pending());
        assert_eq!(workers.run(Instant::now(), || ()).await, Err(WorkerError::Busy));

        drop(release);
        assert_eq!(first.await, Err(WorkerError::Failed));
        assert_eq!(workers.run(later, || 7).await, Ok(7));
    }
}
