//! Reads the clocks of the other members, and publishes the cluster's time in the node's `Env`.
//!
//! Every handshake yields a reading. Further readings are requested only at startup, after a step and while some clock
//! is wrong.
//!
//! Every use of the time compares the host's clock with the monotonic clock, so the first request after a step notices
//! it. The bounds then include both the old and the new time until the next reading. A node never sets the host's
//! clock, and still uses it to check certificates.
//!
//! An error of less than 10 ms plus a round trip goes unnoticed. If a host's wall clock and monotonic clock stand still
//! together, the node notices that only at its next gossip handshake.

mod vote;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{pause, track, wait_idle};
use dynamomini_model::types::NodeId;
use dynamomini_wire::rpc::{Reply, Request};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::members::gossip::Gossip;
use crate::members::gossip::clocks::vote::{RECHECK_MS, Reading, Readings};
use crate::members::peers::{CallOptions, unexpected};

/// The job to which the readings belong.
pub(super) const JOB: &str = "upkeep";
/// Timeout for a reading.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The time after a failed reading in which the same clock is not read again.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The maximum time for which a request waits for the first readings.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which a waiting request checks for them.
const WAIT_INTERVAL: Duration = Duration::from_millis(1);

/// The clocks of the peers.
#[derive(Debug, Default)]
pub(super) struct Clocks {
    readings: Mutex<Readings>,
    /// The peers whose clocks are being read.
    in_flight: Mutex<BTreeSet<NodeId>>,
}

impl Gossip {
    /// Records the time that a peer has just reported, in response to a request that was sent at `sent`.
    pub(super) fn record_clock(&self, node: NodeId, wall_ms: u64, sent: Instant) {
        let clock = self.env.clock();
        let reading = Reading {
            low: clock.offset(wall_ms, Instant::now()),
            high: clock.offset(wall_ms, sent),
            sent_ms: clock.monotonic_ms(sent),
        };
        let linked = self.peers.linked();
        self.clocks.readings.lock().record_peer(node, reading, &linked);
        self.poll_clocks();
    }

    /// Publishes the cluster's time, and wakes the job if some clock should be read.
    pub(super) fn poll_clocks(&self) {
        if !self.vote_on_time().is_empty() {
            self.env.clock().vote_due.notify_one();
        }
    }

    /// Publishes the cluster's time, and returns the connected members whose clocks should be read.
    fn vote_on_time(&self) -> Vec<NodeId> {
        let clock = self.env.clock();
        let mut readings = self.clocks.readings.lock();
        let mut others: Vec<NodeId> = self.views.latest().others().collect();
        let linked = self.peers.linked();
        readings.peers.retain(|node, _| self.peers.contains(*node));

        let now = Instant::now();
        let now_ms = clock.monotonic_ms(now);
        readings.record_host(clock.offset(self.env.host_ms(), now), now_ms);
        let vote = readings.vote(&others, &linked);
        clock.publish(readings.host(), vote);

        others.retain(|node| linked.contains(node) && readings.is_due(*node, now_ms));
        others
    }

    /// Returns how many milliseconds each connected peer's clock is ahead of the host's.
    pub(super) fn clock_offsets(&self) -> Vec<i64> {
        let linked = self.peers.linked();
        let readings = self.clocks.readings.lock();
        let known = linked.iter().filter_map(|node| readings.peers.get(node));
        known.map(|reading| reading.low.midpoint(reading.high).saturating_sub(readings.host())).collect()
    }

    /// Checks whether this node knows the clock of some peer.
    pub fn knows_other_clock(&self) -> bool {
        !self.clocks.readings.lock().peers.is_empty()
    }

    /// Waits briefly until this node knows the clock of every member to which it is connected.
    pub async fn wait_for_clocks(&self) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while self.lacks_reading() && Instant::now() < deadline {
            self.env.clock().vote_due.notify_one();
            sleep(WAIT_INTERVAL).await;
        }
    }

    fn lacks_reading(&self) -> bool {
        let linked = self.peers.linked();
        let view = self.views.latest();
        let readings = self.clocks.readings.lock();
        view.others().any(|node| linked.contains(&node) && !readings.peers.contains_key(&node))
    }

    async fn read_clock(&self, node: NodeId) {
        let sent = Instant::now();
        let response = match self.peers.send(node, Request::Clock, CallOptions::internal(READ_TIMEOUT)).await {
            Ok(Reply::Clock(wall_ms)) => Ok(wall_ms),
            Ok(other) => Err(unexpected(other)),
            Err(error) => Err(error),
        };
        track("read the clock of a member", node, &response);
        match response {
            Ok(wall_ms) => self.record_clock(node, wall_ms, sent),
            Err(_) => pause(RETRY_DELAY).await,
        }
    }
}

/// Runs the loop that reads the clocks as they become due.
pub(super) async fn run(gossip: Arc<Gossip>) {
    loop {
        let view_digest = gossip.views.latest().digest();
        for node in gossip.vote_on_time() {
            if !gossip.clocks.in_flight.lock().insert(node) {
                continue;
            }
            let reader = gossip.clone();
            gossip.env.spawn("gossip/clock", async move {
                reader.env.until_stopped(reader.env.as_job(JOB, reader.read_clock(node))).await;
                reader.clocks.in_flight.lock().remove(&node);
                reader.env.clock().vote_due.notify_one();
            });
        }

        let has_suspect = gossip.clocks.readings.lock().has_suspect();
        tokio::select! {
            biased;
            () = wait_idle(gossip.env.clock().vote_due.notified()) => {}
            _ = wait_idle(gossip.views.wait_for_change(view_digest)) => {}
            () = pause(Duration::from_millis(RECHECK_MS)), if has_suspect => {}
        }
    }
}
