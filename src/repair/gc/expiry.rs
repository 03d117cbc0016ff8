//! Strips the values from expired records, which frees their space long before the tombstone can be removed.
//!
//! Each replica strips its records independently. A stripped record keeps the digest of the original (see
//! `model::record`), so anti-entropy and reads see no difference between the replicas that have stripped it and those
//! that have not.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{millis, pause, track, wait_idle};
use dynamomini_model::types::NodeId;
use dynamomini_replica::STRIPPED_KEYS_MAX;
use dynamomini_wire::rpc::{Reply, Request};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::Repairer;

/// The interval at which expired values are stripped. Values that expire within one interval share storage batches.
const INTERVAL: Duration = Duration::from_secs(1);
/// The number of other members whose clocks must agree that a value has expired.
const CLOCK_WITNESSES: usize = 2;
/// The interval after which the clocks of those other members are read again.
const CLOCK_REFRESH: Duration = Duration::from_secs(60);
const CLOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the stripping loop.
pub(crate) async fn run(repairer: Arc<Repairer>) {
    let summaries = repairer.replica.summaries();
    let mut clock = None;
    loop {
        wait_idle(summaries.wait_for_expiries()).await;
        if summaries.has_values_to_strip(repairer.env.wall_ms())
            && let Some(now_ms) = agreed_time(&repairer, &mut clock).await
        {
            strip(&repairer, now_ms).await;
        }
        pause(INTERVAL).await;
    }
}

/// Strips the queued records that have expired by `now_ms`. Stripping must keep up with the writes, so it is not
/// throttled. Only one batch is in flight at a time, so a request waits for at most one batch.
async fn strip(repairer: &Repairer, now_ms: u64) {
    loop {
        let keys = repairer.replica.summaries().take_values_to_strip(now_ms, STRIPPED_KEYS_MAX);
        if keys.is_empty() {
            return;
        }

        let stripped = repairer.replica.strip(keys, now_ms).await;
        track("strip expired values", "", &stripped);
        // After a failure, the next survey (the scan that looks for garbage) queues these records again.
        let Ok(stripped) = stripped else { return };
        repairer.meters.values_stripped.count(stripped);
    }
}

/// The earliest wall clock time that the queried members reported, and when it was received.
#[derive(Clone, Copy)]
struct ClockReading {
    wall_ms: u64,
    received: Instant,
}

/// Returns the earliest time shown by this node's wall clock and the clocks of some other members. Using the earliest
/// time prevents a single fast clock from destroying live values. Returns `None` if there are other members and none
/// has ever responded.
async fn agreed_time(repairer: &Repairer, reading: &mut Option<ClockReading>) -> Option<u64> {
    let view = repairer.view();
    if view.others().next().is_none() {
        return Some(repairer.env.wall_ms());
    }

    if reading.is_none_or(|reading| reading.received.elapsed() >= CLOCK_REFRESH) {
        let mut requests = Vec::new();
        for member in view.others().filter(|member| repairer.peer(*member).is_connected()).take(CLOCK_WITNESSES) {
            requests.push(read_clock(repairer, member));
        }
        if let Some(wall_ms) = join_all(requests).await.into_iter().flatten().min() {
            *reading = Some(ClockReading { wall_ms, received: Instant::now() });
        }
    }

    let ClockReading { wall_ms, received } = (*reading)?;
    Some(wall_ms.saturating_add(millis(received.elapsed())).min(repairer.env.wall_ms()))
}

async fn read_clock(repairer: &Repairer, member: NodeId) -> Option<u64> {
    let response = repairer.peers.request_in_bulk(member, Request::Clock, Instant::now() + CLOCK_TIMEOUT).await;
    track("read the clock of a member", member, &response);
    if let Ok((Reply::Clock(wall_ms), _)) = response { Some(wall_ms) } else { None }
}
