//! A stand-in for a process: a thread with a tokio runtime of its own.

use std::io;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// A group of tasks that runs even while the test blocks its own runtime. Dropping it kills the tasks at their next
/// `await`, and waits until they have released their sockets and threads.
#[derive(Debug)]
pub(crate) struct Process {
    runtime: Handle,
    /// The thread exits when this sender is dropped.
    alive: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Process {
    pub(crate) fn spawn(name: &str) -> io::Result<Self> {
        let (alive, killed) = oneshot::channel();
        let (started, result) = mpsc::sync_channel(1);
        let thread = thread::Builder::new().name(format!("dynamomini-{name}")).spawn(move || {
            // The receiver waits for this message, so sending cannot fail.
            match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    started.send(Ok(runtime.handle().clone())).ok();
                    runtime.block_on(killed).ok();
                }
                Err(error) => drop(started.send(Err(error))),
            }
        })?;
        let runtime = result.recv().map_err(io::Error::other)??;
        Ok(Self { runtime, alive: Some(alive), thread: Some(thread) })
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.alive = None;
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("a thread of the test cluster panicked");
        }
    }
}
