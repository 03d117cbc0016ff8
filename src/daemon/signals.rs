//! Shutdown triggers: SIGTERM, SIGINT and the exit of the parent process. They are also honored during startup.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::parent::Parent;

/// The cause of a shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ShutdownRequested {
    #[error("received SIGTERM; shutting down")]
    Terminated,
    #[error("received SIGINT; shutting down")]
    Interrupted,
    #[error("parent process exited; shutting down")]
    Orphaned,
}

/// The sources of a shutdown request.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    parent: Option<Parent>,
}

impl Signals {
    /// Installs the signal handlers. Requires a Tokio runtime.
    pub(super) fn new(stop_with_parent: bool) -> anyhow::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            parent: if stop_with_parent { Some(Parent::on_stdin()?) } else { None },
        })
    }

    /// Waits for a shutdown request and returns its reason.
    pub(super) async fn shutdown_requested(&mut self) -> ShutdownRequested {
        let orphaned = async {
            match &mut self.parent {
                Some(parent) => parent.exited().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            _ = self.terminate.recv() => ShutdownRequested::Terminated,
            _ = self.interrupt.recv() => ShutdownRequested::Interrupted,
            () = orphaned => ShutdownRequested::Orphaned,
        }
    }
}
