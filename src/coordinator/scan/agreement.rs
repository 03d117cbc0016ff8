//! Asks a quorum of each partition's replicas for a property of their [summaries](dynamomini_replica::summary).
//!
//! If the replicas agree, a scan of that quorum would find the same, so the partition need not be read.

use std::collections::BTreeMap;

use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peers::{PeerError, empty_response};
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Namespace, NodeId, PartitionId};
use dynamomini_replica::check_keyspace;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_wire::error::ServeError;
use futures_util::future::{BoxFuture, join_all};
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::scan::Scan;
use crate::{keyspace, limits};

/// One value for each requested partition, in order. It is `None` if it is unknown.
pub(crate) type PerPartition<T> = Vec<Option<T>>;

/// Returns the values on which a quorum agrees. Calls `request` once for each replica, and adds those that fail to `failed`.
pub(crate) async fn agreed<'a, T: Copy + PartialEq>(
    scan: &Scan<'_>,
    partitions: &[PartitionId],
    failed: &mut Vec<NodeId>,
    request: impl Fn(NodeId, Vec<PartitionId>) -> BoxFuture<'a, Result<PerPartition<T>, PeerError>>,
) -> PerPartition<T> {
    let mut quorums = Vec::with_capacity(partitions.len());
    let mut wanted: BTreeMap<NodeId, Vec<PartitionId>> = BTreeMap::new();
    for partition in partitions {
        let quorum = if (scan.is_complete)(*partition) && !failed.contains(&scan.coordinator.id) {
            SmallVec::from_slice(&[scan.coordinator.id])
        } else {
            scan.preferred_quorum(*partition, failed)
        };
        for node in &quorum {
            wanted.entry(*node).or_default().push(*partition);
        }
        quorums.push(quorum);
    }

    let mut requests = Vec::with_capacity(wanted.len());
    for (node, partitions) in &wanted {
        requests.push(request(*node, partitions.clone()));
    }
    let results = join_all(requests).await;

    let mut responses = BTreeMap::new();
    for ((node, partitions), result) in wanted.into_iter().zip(results) {
        match result
            .and_then(|values| if values.len() == partitions.len() { Ok(values) } else { Err(empty_response()) })
        {
            Ok(values) => drop(responses.insert(node, values.into_iter())),
            Err(error) => {
                tracing::debug!(request = %scan.scope.trace, %node, %error, "failed to read a replica's summaries");
                failed.push(node);
            }
        }
    }

    let agreed_value = |quorum: SmallVec<[NodeId; 3]>| {
        // Each response has its values in the order of the partitions.
        let values: SmallVec<[Option<T>; 3]> = quorum.iter().map(|node| responses.get_mut(node)?.next()?).collect();
        let first = (*values.first()?)?;
        values.iter().all(|value| *value == Some(first)).then_some(first)
    };
    quorums.into_iter().map(agreed_value).collect()
}

/// Returns what `read` finds in this node's summaries, for the partitions in which the replica counts towards a quorum.
pub(crate) async fn read_summaries<T, F>(
    base: &NodeHandles,
    namespace: &Namespace,
    partitions: &[PartitionId],
    deadline: Instant,
    read: impl FnOnce(Keyspace) -> F,
) -> Result<PerPartition<T>, ServeError>
where
    F: Future<Output = Result<PerPartition<T>, ServeError>>,
{
    if partitions.len() > limits::PARTITIONS_MAX as usize {
        let text = format!("{} partitions in one request, the limit is {}", partitions.len(), limits::PARTITIONS_MAX);
        return Err(ServeError::Limit(text.into()));
    }
    let epoch = base.replica.wait_until_readable(ReadScope::Any, deadline).await?;
    let keyspace = keyspace(&base.view(), namespace)?.clone();
    let prefix = keyspace.key(&[]);
    let is_current = |partition: &PartitionId| base.replica.check_range(*partition, &prefix).is_ok();
    let check_readable =
        |partition: &PartitionId| base.replica.check_still_readable(ReadScope::Range(*partition, &prefix), epoch);

    partitions.iter().try_for_each(check_readable)?;
    let was_current: Vec<bool> = partitions.iter().map(is_current).collect();
    let mut values = read(keyspace).await?;
    for ((partition, was_current), value) in partitions.iter().zip(was_current).zip(&mut values) {
        if !was_current || !is_current(partition) {
            *value = None;
        }
    }
    check_keyspace(&base.views.catalog(), &prefix)?;
    partitions.iter().try_for_each(check_readable).map(|()| values)
}
