//! Counts the keys of a namespace.
//!
//! Replicas keep a count of each partition, which is used if a quorum [agrees](crate::scan::agreement) on the keys. The other
//! partitions are listed.

use std::sync::Arc;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peers::{PeerError, unexpected};
use dynamomini_model::types::{Consistency, Namespace, NodeId, PartitionId};
use dynamomini_replica::storage_error;
use dynamomini_replica::summary::KeyTotals;
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc::{CountReply, PartitionCount, PartitionCountsRequest, Reply, Request};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, try_join_all};
use tokio::time::{Instant, timeout_at};

use crate::scan::agreement::{agreed, read_summaries};
use crate::scan::{IsComplete, Scan, Selection};
use crate::scope::RequestScope;
use crate::{Coordinator, keyspace, limits, pages, policy, quorum, ring, scan};

/// Counts the keys that are live at `wall_ms`. The count is partial if it takes more than half of the time until the
/// deadline, or if it has found `exact_up_to` keys and would have to scan further partitions.
pub fn count<'a>(
    coordinator: &'a Arc<Coordinator>,
    namespace: &'a Namespace,
    r: Option<Consistency>,
    wall_ms: u64,
    exact_up_to: u64,
    is_complete: IsComplete<'a>,
    scope: RequestScope<'a>,
) -> BoxFuture<'a, Result<CountReply, ServeError>> {
    Box::pin(async move {
        let view = coordinator.view();
        let conflict = policy(&view, namespace)?.conflict;
        let ring = ring(&view, namespace)?;
        let needed = quorum(&view, namespace, Verb::Read, r)?;
        let keyspace = keyspace(&view, namespace)?;
        let prefix = keyspace.key(&[]);
        let limit = limits::SCAN_PAGE_MAX;
        let selection = Selection::Keys;
        let scan = Scan {
            coordinator,
            ring,
            needed,
            asks_all_owners: false,
            keyspace,
            prefix,
            limit,
            wall_ms,
            selection,
            is_complete,
            scope,
        };
        coordinator.meters.scans.increment();

        let started = Instant::now();
        let soft_deadline = started + scope.deadline.saturating_duration_since(started) / 2;
        let wants_more =
            |count: &CountReply| !count.is_exact() && count.keys < exact_up_to && Instant::now() < soft_deadline;
        let mut progress = CountState {
            count: CountReply { keys: 0, counted: 0, partitions: ring.partitions().count() },
            remaining: ring.partitions().iter().collect(),
            failed: Vec::new(),
        };

        // Another round helps if a replica has failed or has not counted all its partitions yet, and if replicas differed only
        // because a write was in flight.
        while progress.compare_replicas(&scan, namespace).await && wants_more(&progress.count) {}

        let CountState { mut count, remaining, .. } = progress;
        let mut rest = &remaining[..];
        while wants_more(&count) {
            coverage::reached(Branch::PartitionListed);
            let size = |keys: u64| usize::try_from(keys).unwrap_or(usize::MAX);
            let concurrency = scan::read_ahead(size(exact_up_to - count.keys), size(count.keys), count.counted);
            let (step, later) = rest.split_at(concurrency.min(pages::CONCURRENCY).min(rest.len()));
            let mut listings = Vec::with_capacity(step.len());
            for partition in step {
                listings.push(scan.count_partition(*partition, conflict));
            }
            let Ok(listed) = timeout_at(soft_deadline, try_join_all(listings)).await else { break };
            for keys in listed? {
                count.keys += keys;
                count.counted += 1;
            }
            rest = later;
        }
        Ok(count)
    })
}

/// The state of a count.
struct CountState {
    count: CountReply,
    /// The partitions that have not been counted.
    remaining: Vec<PartitionId>,
    /// The replicas that have failed to respond.
    failed: Vec<NodeId>,
}

impl CountState {
    /// Requests the counts of the remaining partitions, with one message for each replica, and accepts those on which a
    /// quorum agrees. Returns whether it has accepted a count or found that a replica fails.
    async fn compare_replicas(&mut self, scan: &Scan<'_>, namespace: &Namespace) -> bool {
        let request = |node, partitions| {
            let request = PartitionCountsRequest { namespace: namespace.clone(), partitions, wall_ms: scan.wall_ms };
            request_counts(scan, node, request).boxed()
        };
        let before = (self.count.counted, self.failed.len());
        let counts = agreed(scan, &self.remaining, &mut self.failed, request).await;
        for (partition, count) in std::mem::take(&mut self.remaining).into_iter().zip(counts) {
            match count {
                Some(count) => {
                    self.count.keys += count.keys;
                    self.count.counted += 1;
                }
                None => self.remaining.push(partition),
            }
        }
        before != (self.count.counted, self.failed.len())
    }
}

async fn request_counts(
    scan: &Scan<'_>,
    node: NodeId,
    request: PartitionCountsRequest,
) -> Result<Vec<Option<PartitionCount>>, PeerError> {
    let coordinator = scan.coordinator;
    let options = scan.options();
    if node == coordinator.id {
        let counts = timeout_at(options.deadline, partition_counts(coordinator, &request, options.deadline)).await;
        return Ok(counts.map_err(|_| ServeError::Unavailable("the storage is slow".into()))??);
    }
    match coordinator.peers.request(node, Request::PartitionCounts(request), options).await? {
        Reply::PartitionCounts(counts) => Ok(counts),
        other => Err(unexpected(other)),
    }
}

/// Returns the counts of this node's replica, as far as it has them or can take them quickly.
pub fn partition_counts<'a>(
    base: &'a NodeHandles,
    request: &'a PartitionCountsRequest,
    deadline: Instant,
) -> BoxFuture<'a, Result<Vec<Option<PartitionCount>>, ServeError>> {
    Box::pin(async move {
        let PartitionCountsRequest { namespace, partitions, wall_ms } = request;
        let count = |keyspace| async move {
            let soft_deadline = Some(pages::replica_soft_deadline(deadline));
            let totals = base.replica.count_keys(&keyspace, partitions, *wall_ms, soft_deadline).await;
            let totals = totals.map_err(|error| storage_error(&error))?;
            let to_count = |KeyTotals { keys, digest, .. }| PartitionCount { keys, digest };
            Ok(totals.into_iter().map(|totals| totals.map(to_count)).collect())
        };
        read_summaries(base, namespace, partitions, deadline, count).await
    })
}
