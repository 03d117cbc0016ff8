//! Delays client requests while this node may have missed a change of the layout or the catalog: after startup, and
//! after the process was paused. Requests wait at a *gate* until the node has caught up.
//!
//! The gate opens once a majority of the voters (the members that vote on layout changes) has reported its layout and
//! catalog. It also opens after a timeout: a node that is cut off from the majority cannot catch up by waiting longer,
//! but it can still serve requests that need few replicas. Requests from other nodes are never delayed. If they were,
//! nodes that start at the same time would wait for each other.
//!
//! The timeout is two seconds. Waiting longer would not make the cluster safer, because a node that keeps running
//! through the same network partition is equally outdated. Excluding both cases would need leases, which would make all
//! reads depend on a majority of the whole cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use dynamomini_membership::members::pauses::PauseDetector;
use dynamomini_ownership::Rebalancer;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::exclusion::ExclusionState;

/// The maximum time for which the gate stays closed while connections to peers are still being opened. Some of those
/// peers may be down, so the wait must be limited. A short wait is worthwhile: without connections a request cannot
/// reach a quorum, and its failure would cost the client more time than the wait.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// The maximum wait for a majority of the voters.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum wait of a node with an empty data directory. It covers a startup check during which a member is down.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which the connections are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The value of `open_for` before the first catch-up. It is not a possible pause count.
const CLOSED: u32 = u32::MAX;
/// The value of `open_for` during shutdown. The gate must stay open then, because the task that reopens it has ended.
const ALWAYS_OPEN: u32 = u32::MAX - 1;

/// A gate that starts closed, and closes again whenever the process was paused.
#[derive(Debug)]
pub(crate) struct ClientGate {
    pauses: Arc<PauseDetector>,
    /// The number of process pauses that had been detected when the last catch-up started. It is stored when the
    /// catch-up completes. The gate is open as long as the current number of pauses equals this value, so a new pause
    /// closes the gate.
    open_for: AtomicU32,
    /// Notified when a request finds the gate closed.
    found_closed: Notify,
    opened: Notify,
}

impl ClientGate {
    pub(crate) fn new(pauses: Arc<PauseDetector>) -> Self {
        Self { pauses, open_for: AtomicU32::new(CLOSED), found_closed: Notify::new(), opened: Notify::new() }
    }

    /// Returns whether a request that arrived at the given time may be served without waiting.
    pub(crate) fn is_open(&self, arrived: Instant) -> bool {
        let open_for = self.open_for.load(Ordering::Acquire);
        open_for == u32::from(self.pauses.count(arrived)) || open_for == ALWAYS_OPEN
    }

    /// Waits until the gate is open.
    pub(crate) async fn pass(&self) {
        loop {
            // Create the future before checking the gate, so that no notification is missed.
            let opened = self.opened.notified();
            if self.is_open(Instant::now()) {
                return;
            }
            self.found_closed.notify_one();
            opened.await;
        }
    }

    /// Catches up with the peers whenever the gate is closed, until the node stops.
    pub(crate) async fn run(&self, rebalancer: &Rebalancer, exclusion: &ExclusionState) {
        let reopen = async {
            loop {
                if !self.is_open(Instant::now()) {
                    let pauses = self.pauses.count(Instant::now());
                    catch_up(rebalancer).await;
                    // The node may just have learned that it was removed.
                    exclusion.refresh(rebalancer);
                    self.open(pauses.into());
                }
                self.found_closed.notified().await;
            }
        };
        rebalancer.env.until_stopped(reopen).await;
        self.open(ALWAYS_OPEN);
    }

    fn open(&self, open_for: u32) {
        self.open_for.store(open_for, Ordering::Release);
        self.opened.notify_waiters();
    }
}

async fn catch_up(rebalancer: &Rebalancer) {
    let started = Instant::now();
    let is_current = rebalancer.catch_up(started + CATCH_UP_TIMEOUT).await;
    while rebalancer.peers.is_connecting() && started.elapsed() < CONNECT_TIMEOUT {
        sleep(POLL_INTERVAL).await;
    }
    // A node with an empty data directory sends no request for records until it knows which member is out of date.
    while rebalancer.peers.is_catalog_lost() && started.elapsed() < CATALOG_TIMEOUT {
        sleep(POLL_INTERVAL).await;
    }

    rebalancer.gossip.wait_for_clocks().await;

    if is_current {
        tracing::debug!(waited = ?started.elapsed(), "accepting client requests");
    } else {
        tracing::info!(
            catalog = rebalancer.views.catalog().version,
            "failed to reach a majority of the members; serving clients with the last known layout and catalog"
        );
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn gate_is_closed_at_startup_and_after_a_pause() {
        let pauses = Arc::new(PauseDetector::new());
        let gate = ClientGate::new(pauses.clone());
        for count in 0..2 {
            let mut held = std::pin::pin!(gate.pass());
            assert!(poll!(held.as_mut()).is_pending());
            gate.open(count);
            held.await;

            pauses.expect_wakeup(Instant::now(), Instant::now() + Duration::from_secs(1));
            gate.pass().await;
            advance(Duration::from_secs(3)).await;
        }
    }
}
