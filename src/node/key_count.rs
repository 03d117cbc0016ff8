//! Estimates the number of live keys in a namespace from the counts of this node's replica.
//!
//! Keys are spread evenly over the partitions, so any subset of the partitions is a fair sample. A node that owns none of
//! them, as most nodes of a large cluster do for an atomic namespace, asks the owners instead.

use std::time::Duration;

use dynamomini_coordinator::scope::{RequestScope, StageTimings};
use dynamomini_model::types::{Namespace, PartitionId, TraceId};
use dynamomini_replica::storage_error;
use dynamomini_replica::summary::KeyTotals;
use dynamomini_wire::error::ServeError;
use tokio::time::Instant;

use crate::core::Core;

/// The time that the owners get to report their counts.
const OWNERS_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of keys from which the owners' counts of some partitions are extrapolated to the others.
const SAMPLE_KEYS: u64 = 1_000;

/// The live keys of a namespace in the whole cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyCount {
    /// The number of keys.
    pub keys: u64,
    /// The number of keys that have an expiry time.
    pub expiring: u64,
    /// The mean TTL of the expiring keys, in milliseconds.
    pub average_ttl_ms: u64,
}

/// Estimates the number of keys in a namespace. Returns `None` if the namespace is unknown or no partition was counted.
pub(super) async fn estimate(core: &Core, namespace: &Namespace) -> Result<Option<KeyCount>, ServeError> {
    let view = core.view();
    let Some(ring) = view.ring_of(namespace) else { return Ok(None) };
    let Some(keyspace) = view.keyspace(namespace) else { return Ok(None) };
    let owned: Vec<PartitionId> = ring.owned(core.id).collect();
    if owned.is_empty() {
        return ask_owners(core, namespace).await;
    }
    let wall_ms = core.env.wall_ms();
    let totals = core.replica.count_keys(keyspace, &owned, wall_ms, None).await;
    let sample: Vec<KeyTotals> = totals.map_err(|error| storage_error(&error))?.into_iter().flatten().collect();
    Ok(extrapolate(&sample, view.partitions().count(), wall_ms))
}

/// Estimates the number of keys from the counts of the owners, which do not include expiries.
async fn ask_owners(core: &Core, namespace: &Namespace) -> Result<Option<KeyCount>, ServeError> {
    let stages = StageTimings::default();
    let work = core.in_flight.begin();
    let now = Instant::now();
    let scope = RequestScope {
        trace: TraceId::NONE,
        arrived: now,
        sent: None,
        deadline: now + OWNERS_TIMEOUT,
        layout: core.view().version(),
        stages: &stages,
        work: &work,
    };
    let wall_ms = core.env.expiry_ms();
    let count =
        dynamomini_coordinator::count(&core.coordinator, namespace, None, wall_ms, SAMPLE_KEYS, &|_| false, scope)
            .await?;
    let keys = count.keys.saturating_mul(count.partitions.into()).checked_div(count.counted.into());
    Ok(keys.map(|keys| KeyCount { keys, ..KeyCount::default() }))
}

/// Scales the totals of some partitions up to all of them. Returns `None` if the sample is empty.
fn extrapolate(sample: &[KeyTotals], partitions: u32, wall_ms: u64) -> Option<KeyCount> {
    let keys: u64 = sample.iter().map(|totals| totals.keys).sum();
    let expiring: u64 = sample.iter().map(|totals| totals.expiring).sum();
    let expiry_sum: u128 = sample.iter().map(|totals| totals.expiry_sum).sum();
    let average_expiry = u64::try_from(expiry_sum.checked_div(expiring.into()).unwrap_or(0)).unwrap_or(u64::MAX);
    let scale = |count: u64| count.saturating_mul(partitions.into()).checked_div(sample.len() as u64);
    Some(KeyCount {
        keys: scale(keys)?,
        expiring: scale(expiring)?,
        average_ttl_ms: average_expiry.saturating_sub(wall_ms),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_is_scaled_to_all_partitions() {
        let sample = [KeyTotals { keys: 15, expiring: 5, expiry_sum: 7_500, ..KeyTotals::default() }; 2];
        assert_eq!(extrapolate(&sample, 8, 1_000), Some(KeyCount { keys: 120, expiring: 40, average_ttl_ms: 500 }));
        assert_eq!(extrapolate(&[], 8, 1_000), None);
    }
}
