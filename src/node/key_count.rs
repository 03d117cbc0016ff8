//! Estimates the number of live keys in a namespace from the counts of this node's replica.
//!
//! Keys are spread evenly over the partitions, so any subset of the partitions is a fair sample.

use dynamomini_handles::NodeHandles;
use dynamomini_model::types::{Namespace, PartitionId};
use dynamomini_replica::summary::KeyTotals;
use dynamomini_storage::StoreError;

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

/// Estimates the number of keys in a namespace. Returns `None` if the namespace is unknown or this node owns none of
/// its partitions.
pub(super) async fn estimate(base: &NodeHandles, namespace: &Namespace) -> Result<Option<KeyCount>, StoreError> {
    let view = base.view();
    let Some(ring) = view.ring_of(namespace) else { return Ok(None) };
    let Some(keyspace) = view.keyspace(namespace) else { return Ok(None) };
    let owned: Vec<PartitionId> = ring.owned(base.id).collect();
    let wall_ms = base.env.wall_ms();
    let totals = base.replica.count_keys(keyspace, &owned, wall_ms, None).await?;
    let sample: Vec<KeyTotals> = totals.into_iter().flatten().collect();
    Ok(extrapolate(&sample, view.partitions().count(), wall_ms))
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
