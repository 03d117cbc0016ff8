//! Strips the values from expired records, which frees their space long before the tombstone can be removed.
//!
//! Each replica strips its records independently. A stripped record keeps the digest of the original (see
//! `model::record`), so anti-entropy and reads see no difference between the replicas that have stripped it and those
//! that have not.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{pause, track, wait_idle};
use dynamomini_replica::STRIPPED_KEYS_MAX;

use crate::Repairer;

/// The interval at which expired values are stripped. Values that expire within one interval share storage batches.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs the stripping loop.
pub(crate) async fn run(repairer: Arc<Repairer>) {
    let summaries = repairer.replica.summaries();
    loop {
        wait_idle(summaries.wait_for_expiries()).await;
        // One of two members serves requests by its own clock, but stripping can wait for the other.
        let is_clock_checked = repairer.gossip.knows_other_clock() || repairer.views.member_count() == 1;
        let now_ms = repairer.env.expiry_ms();
        if is_clock_checked && summaries.has_values_to_strip(now_ms) {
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
        track("remove expired values", "", &stripped);
        // After a failure, the next survey (the scan that looks for garbage) queues these records again.
        let Ok(stripped) = stripped else { return };
        repairer.meters.values_stripped.count(stripped);
    }
}
