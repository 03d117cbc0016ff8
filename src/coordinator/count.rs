//! Counts the keys of a namespace.
//!
//! Replicas keep a [summary](dynamomini_replica::summary) of each partition. If a quorum has counted the same keys,
//! a scan of that quorum would find exactly those keys, so the count is used. The other partitions are listed.

use std::collections::BTreeMap;
use std::sync::Arc;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peers::{PeerError, empty_response, unexpected};
use dynamomini_model::types::{Consistency, Namespace, NodeId, PartitionId};
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_replica::summary::KeyTotals;
use dynamomini_replica::{check_keyspace, storage_error};
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc::{CountReply, PartitionCount, PartitionCountsRequest, Reply, Request};
use futures_util::future::{BoxFuture, join_all, try_join_all};
use smallvec::SmallVec;
use tokio::time::{Instant, timeout_at};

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
        let mut quorums = Vec::with_capacity(self.remaining.len());
        let mut wanted: BTreeMap<NodeId, Vec<PartitionId>> = BTreeMap::new();
        for partition in &self.remaining {
            let quorum = if (scan.is_complete)(*partition) && !self.failed.contains(&scan.coordinator.id) {
                SmallVec::from_slice(&[scan.coordinator.id])
            } else {
                scan.preferred_quorum(*partition, &self.failed)
            };
            for node in &quorum {
                wanted.entry(*node).or_default().push(*partition);
            }
            quorums.push(quorum);
        }

        let mut requests = Vec::with_capacity(wanted.len());
        for (node, partitions) in &mut wanted {
            let partitions = std::mem::take(partitions);
            let request = PartitionCountsRequest { namespace: namespace.clone(), partitions, wall_ms: scan.wall_ms };
            requests.push(request_counts(scan, *node, request));
        }
        let results = join_all(requests).await;

        let mut has_advanced = false;
        let mut responses = BTreeMap::new();
        for (node, result) in wanted.into_keys().zip(results) {
            match result {
                Ok(counts) => drop(responses.insert(node, counts.into_iter())),
                Err(error) => {
                    tracing::debug!(request = %scan.scope.trace, %node, %error, "failed to get a replica's counts of keys");
                    self.failed.push(node);
                    has_advanced = true;
                }
            }
        }

        for (partition, quorum) in std::mem::take(&mut self.remaining).into_iter().zip(quorums) {
            // Each response has its counts in the order of the partitions.
            let counts: SmallVec<[Option<PartitionCount>; 3]> =
                quorum.iter().map(|node| responses.get_mut(node)?.next()?).collect();
            match counts.first() {
                Some(Some(first)) if counts.iter().all(|count| *count == Some(*first)) => {
                    self.count.keys += first.keys;
                    self.count.counted += 1;
                    has_advanced = true;
                }
                _ => self.remaining.push(partition),
            }
        }
        has_advanced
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
    let expected = request.partitions.len();
    match coordinator.peers.request(node, Request::PartitionCounts(request), options).await? {
        Reply::PartitionCounts(counts) if counts.len() == expected => Ok(counts),
        Reply::PartitionCounts(_) => Err(empty_response()),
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
        if partitions.len() > limits::PARTITIONS_MAX as usize {
            let text =
                format!("{} partitions in one request, the limit is {}", partitions.len(), limits::PARTITIONS_MAX);
            return Err(ServeError::Limit(text.into()));
        }
        let epoch = base.replica.wait_until_readable(ReadScope::Any, deadline).await?;
        let view = base.view();
        let keyspace = keyspace(&view, namespace)?;
        let prefix = keyspace.key(&[]);
        let is_current = |partition: &PartitionId| base.replica.check_range(*partition, &prefix).is_ok();
        let check_readable =
            |partition: &PartitionId| base.replica.check_still_readable(ReadScope::Range(*partition, &prefix), epoch);

        partitions.iter().try_for_each(check_readable)?;
        let was_current: Vec<bool> = partitions.iter().map(is_current).collect();
        let soft_deadline = Some(pages::replica_soft_deadline(deadline));
        let totals = base.replica.count_keys(keyspace, partitions, *wall_ms, soft_deadline).await;
        let totals = totals.map_err(|error| storage_error(&error))?;

        let mut counts = Vec::with_capacity(totals.len());
        for ((partition, was_current), totals) in partitions.iter().zip(was_current).zip(totals) {
            let totals = totals.filter(|_| was_current && is_current(partition));
            counts.push(totals.map(|KeyTotals { keys, digest, .. }| PartitionCount { keys, digest }));
        }
        check_keyspace(&base.views.catalog(), &prefix)?;
        partitions.iter().try_for_each(check_readable).map(|()| counts)
    })
}
