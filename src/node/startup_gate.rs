//! Holds client requests briefly after startup. A node cannot reach a quorum until it is connected to its peers, and a
//! failed request would delay the client for longer. Requests from other nodes are not held, because nodes that start
//! together would wait for each other.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::replication::base::Base;

/// The maximum wait for the peers, some of which may be down.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// The interval at which the connections are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A gate that starts closed and opens once.
#[derive(Debug, Default)]
pub(crate) struct StartupGate {
    open: AtomicBool,
    opened: CancellationToken,
}

impl StartupGate {
    pub(crate) fn is_open(&self) -> bool {
        self.open.load(Ordering::Acquire)
    }

    /// Waits until the gate is open.
    pub(crate) async fn pass(&self) {
        // Once the gate is open, a request pays for only one atomic load.
        if !self.is_open() {
            self.opened.cancelled().await;
        }
    }

    /// Opens the gate once the first connection attempt to every peer has finished.
    pub(crate) async fn open_when_connected(&self, base: &Base) {
        let started = Instant::now();
        while base.peers.is_connecting() && started.elapsed() < CONNECT_TIMEOUT && !base.env.is_stopping() {
            sleep(POLL_INTERVAL).await;
        }
        self.open();
        tracing::debug!(waited = ?started.elapsed(), "accepting client requests");
    }

    fn open(&self) {
        self.open.store(true, Ordering::Release);
        self.opened.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_wait_until_the_gate_opens() {
        let gate = StartupGate::default();
        let mut early = std::pin::pin!(gate.pass());
        assert!(futures_util::poll!(early.as_mut()).is_pending());
        gate.open();
        early.await;
        gate.pass().await;
    }
}
