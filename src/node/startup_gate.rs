//! Keeps clients waiting for a moment when a node has just started: until it is connected to the others, it can meet no
//! quorum, and whoever asks it would wait longer. Other nodes are served at once, or those that start together would
//! wait for each other.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::replication::base::Base;

/// Longest wait for the others, of which some may be down.
const PATIENCE: Duration = Duration::from_millis(300);
/// How often they are looked at.
const LOOK: Duration = Duration::from_millis(2);

/// Shut at first, then open for ever.
#[derive(Debug, Default)]
pub(crate) struct StartupGate {
    open: AtomicBool,
    opened: CancellationToken,
}

impl StartupGate {
    pub(crate) fn is_open(&self) -> bool {
        self.open.load(Ordering::Acquire)
    }

    /// Waits until it is open.
    pub(crate) async fn pass(&self) {
        // One load for all requests but the first.
        if !self.is_open() {
            self.opened.cancelled().await;
        }
    }

    /// Opens once each peer was reached, or was not.
    pub(crate) async fn open_when_connected(&self, base: &Base) {
        let began = Instant::now();
        while base.peers.is_connecting() && began.elapsed() < PATIENCE && !base.env.is_stopping() {
            sleep(LOOK).await;
        }
        self.open();
        tracing::debug!(waited = ?began.elapsed(), "clients are served");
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
    async fn who_comes_before_it_opens_waits_and_who_comes_later_does_not() {
        let gate = StartupGate::default();
        let mut early = std::pin::pin!(gate.pass());
        assert!(futures_util::poll!(early.as_mut()).is_pending());
        gate.open();
        early.await;
        gate.pass().await;
    }
}
