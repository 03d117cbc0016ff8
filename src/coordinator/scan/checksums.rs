//! Compares the sums of the records' checksums, which replicas keep for each partition, so that scans read less.
//!
//! An incremental backup skips the buckets whose sums have not changed. If the coordinator has the same sum as a
//! quorum, a scan of a whole namespace reads the partition from the local replica alone.

use std::collections::BTreeMap;

use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peers::{PeerError, unexpected};
use dynamomini_model::types::{Bucket, Namespace, NodeId, PartitionId};
use dynamomini_replica::storage_error;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{Reply, Request, ScanCursor};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::scan::Scan;
use crate::scan::agreement::{agreed, read_summaries};

/// The number of buckets whose checksums are requested for a page. Only small buckets make a page cover more.
const PAGE_BUCKETS: usize = 64;

/// Returns the sum of the checksums of the records in each bucket, as far as a quorum [agrees](crate::scan::agreement) on it.
pub(crate) async fn of_buckets(scan: &Scan<'_>, namespace: &Namespace) -> Result<Vec<Option<u64>>, ServeError> {
    let coordinator = scan.coordinator;
    let partitions: Vec<PartitionId> = scan.ring.partitions().iter().collect();
    let checksums = agreed_checksums(scan, namespace, &partitions).await;

    let mut sums = vec![Some(0_u64); coordinator.locator.buckets().count() as usize];
    for (partition, checksum) in partitions.into_iter().zip(checksums) {
        let bucket = coordinator.locator.bucket_containing(partition).map_err(|error| storage_error(&error))?;
        if let Some(sum) = sums.get_mut(bucket.0 as usize) {
            *sum = sum.zip(checksum).map(|(sum, checksum)| sum.wrapping_add(checksum));
        }
    }
    Ok(sums)
}

/// The checksums on which a quorum has agreed, in the partitions that one page of a scan is likely to cover.
#[derive(Debug, Default)]
pub struct PageChecksums(BTreeMap<PartitionId, u64>);

impl PageChecksums {
    /// Requests the checksums for the page of `scan` that starts at `cursor`. Requests none for a scan of a prefix, which
    /// reads too little of each partition to gain from them.
    pub fn request<'a>(
        scan: &'a Scan<'_>,
        namespace: &'a Namespace,
        cursor: Option<&ScanCursor>,
    ) -> BoxFuture<'a, Self> {
        let first = cursor.map_or(0, |cursor| cursor.bucket.0);
        Box::pin(async move {
            if scan.prefix != scan.keyspace.key(&[]) {
                return Self::default();
            }
            let buckets = (first..scan.coordinator.locator.buckets().count()).take(PAGE_BUCKETS.min(scan.limit));
            // A former owner may be deleting its copy.
            let is_owned =
                |partition: &PartitionId| scan.ring.preference_list(*partition).contains(&scan.coordinator.id);
            let mut partitions = Vec::new();
            for bucket in buckets {
                partitions.extend(scan.partitions_of(Bucket(bucket)).filter(is_owned));
            }
            // An unknown sum cannot match, and a partition without live keys is cheap to read anyway.
            let replica = &scan.coordinator.replica;
            let local = replica.summaries().checksums(scan.keyspace, replica.epoch(), &partitions);
            let are_dead = replica.lack_live_keys(&partitions, &scan.prefix, replica.epoch(), scan.wall_ms);
            let mut are_useful = local.iter().zip(are_dead).map(|(sum, is_dead)| sum.unwrap_or(0) != 0 && !is_dead);
            partitions.retain(|_| are_useful.next() == Some(true));

            let checksums = agreed_checksums(scan, namespace, &partitions).await;
            Self(partitions.into_iter().zip(checksums).filter_map(|(partition, sum)| Some((partition, sum?))).collect())
        })
    }

    /// Checks whether this node's replica of a partition now has the records on which the quorum has agreed.
    pub fn match_local(&self, scan: &Scan<'_>, partition: PartitionId) -> bool {
        let replica = &scan.coordinator.replica;
        let matches =
            |sum: &u64| replica.summaries().checksums(scan.keyspace, replica.epoch(), &[partition]) == [Some(*sum)];
        self.0.get(&partition).is_some_and(matches)
    }
}

async fn agreed_checksums(scan: &Scan<'_>, namespace: &Namespace, partitions: &[PartitionId]) -> Vec<Option<u64>> {
    let request = |node, partitions| request_checksums(scan, node, namespace, partitions).boxed();
    agreed(scan, partitions, &mut Vec::new(), request).await
}

async fn request_checksums(
    scan: &Scan<'_>,
    node: NodeId,
    namespace: &Namespace,
    partitions: Vec<PartitionId>,
) -> Result<Vec<Option<u64>>, PeerError> {
    let coordinator = scan.coordinator;
    let options = scan.options();
    if node == coordinator.id {
        return Ok(partition_checksums(coordinator, namespace, &partitions, options.deadline).await?);
    }
    match coordinator.peers.request(node, Request::PartitionChecksums(namespace.clone(), partitions), options).await? {
        Reply::PartitionChecksums(checksums) => Ok(checksums),
        other => Err(unexpected(other)),
    }
}

/// Returns the sums of the checksums in this node's replica, as far as it knows them.
pub fn partition_checksums<'a>(
    base: &'a NodeHandles,
    namespace: &'a Namespace,
    partitions: &'a [PartitionId],
    deadline: Instant,
) -> BoxFuture<'a, Result<Vec<Option<u64>>, ServeError>> {
    let read = move |keyspace| {
        std::future::ready(Ok(base.replica.summaries().checksums(&keyspace, base.replica.epoch(), partitions)))
    };
    Box::pin(read_summaries(base, namespace, partitions, deadline, read))
}
