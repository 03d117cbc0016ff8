//! Estimates the number of live keys in a namespace from the record headers of this node's replica.
//!
//! Keys are spread evenly over the partitions, so any subset of the partitions is a fair sample. The count is exact if
//! the node owns every partition and the namespace has fewer records than the sample size.

use bytes::Bytes;
use futures_util::future::try_join_all;

use crate::model::record;
use crate::model::types::{Namespace, PartitionId};
use crate::node::limits;
use crate::replication::base::NodeHandles;
use crate::replication::replica::garbage::NEVER;
use crate::storage::StoreError;

/// The maximum number of partitions that are read concurrently.
const CONCURRENCY: usize = 16;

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

/// The totals of the partitions that have been read.
#[derive(Debug, Default)]
struct Sample {
    partitions: u64,
    /// The number of records, including deleted and expired ones.
    records: u64,
    keys: u64,
    expiring: u64,
    ttl_sum_ms: u128,
}

impl Sample {
    fn add(&mut self, other: &Self) {
        self.partitions += other.partitions;
        self.records += other.records;
        self.keys += other.keys;
        self.expiring += other.expiring;
        self.ttl_sum_ms += other.ttl_sum_ms;
    }

    /// Scales the sample up to all partitions. Returns `None` if the sample is empty.
    fn extrapolate(&self, partitions: u32) -> Option<KeyCount> {
        let scale = |count: u64| count.saturating_mul(partitions.into()).checked_div(self.partitions);
        let average_ttl_ms = self.ttl_sum_ms.checked_div(self.expiring.into()).unwrap_or(0);
        Some(KeyCount {
            keys: scale(self.keys)?,
            expiring: scale(self.expiring)?,
            average_ttl_ms: u64::try_from(average_ttl_ms).unwrap_or(u64::MAX),
        })
    }
}

/// Estimates the number of keys in a namespace. Returns `None` if the namespace is unknown or this node owns none of
/// its partitions.
pub(super) async fn estimate(base: &NodeHandles, namespace: &Namespace) -> Result<Option<KeyCount>, StoreError> {
    let view = base.view();
    let Some(ring) = view.copies(namespace).and_then(|copies| view.ring(copies)) else { return Ok(None) };
    let Some(prefix) = view.keyspace(namespace).map(|keyspace| keyspace.key(&[])) else { return Ok(None) };
    let mut owned = ring.owned(base.id).collect::<Vec<_>>().into_iter();

    let mut sample = Sample::default();
    // In a large namespace, the first few partitions already provide enough records for the sample. To avoid reading
    // more than needed, read a single partition first, and double the number of partitions in each further step.
    let mut batch = 1;
    while sample.records < limits::REDIS_KEYSPACE_SAMPLE && owned.len() > 0 {
        let mut reads = Vec::new();
        for partition in owned.by_ref().take(batch) {
            reads.push(read_partition(base, partition, &prefix));
        }
        try_join_all(reads).await?.iter().for_each(|partition| sample.add(partition));
        batch = (2 * batch).min(CONCURRENCY);
        tokio::task::yield_now().await;
    }
    Ok(sample.extrapolate(view.partitions().count()))
}

async fn read_partition(base: &NodeHandles, partition: PartitionId, prefix: &[u8]) -> Result<Sample, StoreError> {
    let now_ms = base.env.wall_ms();
    let mut sample = Sample { partitions: 1, ..Sample::default() };
    let mut after: Option<Bytes> = None;
    loop {
        let mut page = base.replica.scan_user_headers(partition, prefix, after.as_deref()).await?;
        for lifetime in page.items.iter().filter_map(|(_, header)| record::lifetime(header)) {
            sample.records += 1;
            if lifetime.is_live(now_ms) {
                sample.keys += 1;
                if lifetime.live_until != NEVER {
                    sample.expiring += 1;
                    sample.ttl_sum_ms += u128::from(lifetime.live_until - now_ms);
                }
            }
        }

        after = page.items.pop().map(|(key, _)| key);
        if !page.more || after.is_none() {
            return Ok(sample);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_is_scaled_to_all_partitions() {
        let sample = Sample { partitions: 4, records: 50, keys: 30, expiring: 10, ttl_sum_ms: 5_000 };
        assert_eq!(sample.extrapolate(16), Some(KeyCount { keys: 120, expiring: 40, average_ttl_ms: 500 }));
        assert_eq!(Sample::default().extrapolate(16), None);
    }
}
