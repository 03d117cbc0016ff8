//! Limits the time for which a task waits for the local disk.
//!
//! A disk can hang for hours, and a call that it has blocked cannot be cancelled. Code that serves other nodes or
//! clients, or that publishes this node's health, therefore uses the disk only through a [`DiskWait`].

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::timeout;

use crate::env::Env;

/// The longest wait. It is shorter than the timeout of a peer that waits for this node meanwhile.
pub const DISK_WAIT_MAX: Duration = Duration::from_secs(1);

/// The error for work that has not finished in time, or that was not started because earlier work has not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskStalled;

impl std::fmt::Display for DiskStalled {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the disk is not responding")
    }
}

impl std::error::Error for DiskStalled {}

/// Runs one component's work on the disk.
#[derive(Debug, Default)]
pub struct DiskWait {
    /// The number of pieces of work that continue in the background.
    overdue: Arc<AtomicUsize>,
}

impl DiskWait {
    /// Waits for `work` for at most [`DISK_WAIT_MAX`]. After that, the work continues in a task called `name`, which
    /// discards its result. Further calls fail at once until it has finished, so blocked threads do not accumulate.
    pub async fn run<T: Send + 'static>(
        &self,
        env: &Env,
        name: &'static str,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, DiskStalled> {
        if self.overdue.load(Ordering::Acquire) > 0 {
            return Err(DiskStalled);
        }
        let mut work = Box::pin(work);
        if let Ok(result) = timeout(DISK_WAIT_MAX, &mut work).await {
            return Ok(result);
        }

        let overdue = self.overdue.clone();
        overdue.fetch_add(1, Ordering::AcqRel);
        let scope = env.clone();
        env.spawn(name, async move {
            scope.until_stopped(async move { drop(work.await) }).await;
            overdue.fetch_sub(1, Ordering::AcqRel);
        });
        Err(DiskStalled)
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hung_work_delays_one_caller_and_still_finishes() {
        let env = Env::real();
        let disk = DiskWait::default();
        assert_eq!(disk.run(&env, "test", async { 1 }).await, Ok(1));

        let (release, released) = oneshot::channel::<()>();
        let (finish, finished) = oneshot::channel::<()>();
        let hung = async move {
            released.await.unwrap();
            finish.send(()).unwrap();
        };
        let started = Instant::now();
        assert_eq!(disk.run(&env, "test", hung).await, Err(DiskStalled));
        assert_eq!(disk.run(&env, "test", async { 2 }).await, Err(DiskStalled));
        assert!(started.elapsed() < 2 * DISK_WAIT_MAX, "only the first call waits");

        release.send(()).unwrap();
        finished.await.unwrap();
        // The paused clock advances only when all other tasks are idle.
        sleep(Duration::from_millis(1)).await;
        assert_eq!(disk.run(&env, "test", async { 3 }).await, Ok(3));
    }

    #[tokio::test(start_paused = true)]
    async fn hung_work_does_not_delay_shutdown() {
        let env = Env::real();
        assert_eq!(DiskWait::default().run(&env, "test", std::future::pending::<()>()).await, Err(DiskStalled));
        assert_eq!(env.shutdown(Duration::from_secs(60)).await, 0);
    }
}
