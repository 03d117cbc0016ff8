//! What tells a node to end: signals, and the end of the process that started it. From the beginning on, also while it
//! waits.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::daemon::parent::Parent;

/// Ways to be told to end.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    parent: Option<Parent>,
}

impl Signals {
    /// Listens from now on. Needs a runtime.
    pub(super) fn new(with_parent: bool) -> anyhow::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            parent: if with_parent { Some(Parent::on_stdin()?) } else { None },
        })
    }

    /// Completes with the reason when the node is to end.
    pub(super) async fn told_to_end(&mut self) -> &'static str {
        let orphaned = async {
            match &mut self.parent {
                Some(parent) => parent.gone().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            _ = self.terminate.recv() => "told to terminate",
            _ = self.interrupt.recv() => "interrupted",
            () = orphaned => "the process that started this node is gone",
        }
    }
}
