//! Measures this node's data and limits, and collects those measurements from all members before an ownership change.
//! [`dynamomini_placement::plan`] decides from them whether the change fits.

use std::time::Duration;

use dynamomini_handles::NodeHandles;
use dynamomini_model::capacity::{DataSize, NamespaceSample, NodeCapacity};
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{NodeId, NodeName, PartitionId};
use dynamomini_placement::layout::Change;
use dynamomini_placement::plan::Shortage;
use dynamomini_storage::StoreError;
use dynamomini_wire::layout::{LayoutReply, LayoutRequest};
use futures_util::future::{join, join_all};
use tokio::time::{Instant, timeout_at};

use crate::{propose, request_node};

/// The number of records after which a node walks no further partitions.
const SAMPLE_RECORDS: usize = 20_000;
/// The time after which a node walks no further partitions.
const SAMPLE_TIME: Duration = Duration::from_millis(500);
/// The time after which a node reports what it has measured so far.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for another node's measurement.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Measures this node. The result is incomplete if the store is slow or fails.
pub(super) async fn measure(base: &NodeHandles, deadline: Instant) -> NodeCapacity {
    let mut capacity = NodeCapacity {
        node: base.own_name(),
        resources: Vec::new(),
        samples: Vec::new(),
        stored_keys: 0,
        is_catching_up: base.replica.gate().catching_up().is_some(),
    };
    let deadline = deadline.min(Instant::now() + MEASURE_TIMEOUT);
    let error = match timeout_at(deadline, Box::pin(fill(base, &mut capacity))).await {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some("timed out".to_owned()),
    };
    if let Some(error) = error {
        tracing::warn!(error, "failed to measure the whole store; the capacity check uses the partial result");
    }
    capacity
}

async fn fill(base: &NodeHandles, capacity: &mut NodeCapacity) -> Result<(), StoreError> {
    capacity.resources = base.replica.resources().await?;
    if !capacity.is_catching_up {
        sample(base, &mut capacity.samples).await?;
    }
    let size = base.replica.size(&base.env).await.unwrap_or_default();
    capacity.stored_keys = size.keys.saturating_sub(size.system);
    Ok(())
}

/// Adds up the summaries of this node's partitions in each ring. Shortly after a start, only some partitions have one.
async fn sample(base: &NodeHandles, samples: &mut Vec<NamespaceSample>) -> Result<(), StoreError> {
    let view = base.view();
    let summaries = base.replica.summaries();
    let mut owned_by_ring = Vec::new();
    for copies in view.all_copies() {
        let owned: Vec<PartitionId> = view.ring(copies).map(|ring| ring.owned(base.id).collect()).unwrap_or_default();
        if !owned.is_empty() {
            owned_by_ring.push((copies, owned));
        }
    }

    let rings = u32::try_from(owned_by_ring.len()).unwrap_or(u32::MAX);
    for (copies, mut owned) in owned_by_ring {
        let mut namespaces = Vec::new();
        let first = samples.len();
        for (namespace, other) in view.copies_of_each() {
            if other == copies {
                namespaces.push(namespace);
                let size = DataSize::default();
                let partitions = view.partitions();
                samples.push(NamespaceSample { namespace: namespace.clone(), measured: 0, partitions, size });
            }
        }

        // Owners of the same partitions start at different ones, which makes the combined sample larger.
        let start = usize::try_from(base.id.0 % owned.len() as u64).unwrap_or(0);
        owned.rotate_left(start);
        let until = Instant::now() + SAMPLE_TIME / rings;
        let mut walked_records = 0;
        for partition in owned {
            if !summaries.is_surveyed(partition) {
                let has_enough = walked_records >= SAMPLE_RECORDS / rings as usize || Instant::now() >= until;
                if has_enough && samples[first..].iter().all(|sample| sample.measured > 0) {
                    continue;
                }
                walked_records += base.replica.summarize(partition, None, None, &mut |_, _| {}).await?.records;
            }
            for sample in &mut samples[first..] {
                sample.measured += 1;
            }
            for (keyspace, size) in summaries.stored_sizes(partition) {
                if let Ok(index) = namespaces.binary_search_by(|namespace| namespace.as_str().cmp(keyspace.namespace()))
                {
                    samples[first + index].size = samples[first + index].size + size;
                }
            }
        }
    }
    Ok(())
}

/// Returns the measurements of the members and of a node that is about to join. Nodes that are down or too slow
/// are left out. At least half of the time until `deadline` remains for the caller.
pub(super) async fn collect(base: &NodeHandles, newcomer: Option<&NodeName>, deadline: Instant) -> Vec<NodeCapacity> {
    let timeout = REQUEST_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
    let mut nodes: Vec<NodeId> = base.view().members().keys().copied().collect();
    if let Some(node) = newcomer.map(ClusterHash::node_id)
        && !nodes.contains(&node)
    {
        nodes.push(node);
    }

    let mut requests = Vec::new();
    for node in nodes {
        let peer = base.peer(node);
        if node != base.id && !peer.state().is_absent() && !peer.is_storage_down() {
            requests.push(request(base, node, timeout));
        }
    }
    let (own, others) = join(measure(base, Instant::now() + timeout), join_all(requests)).await;
    let mut capacities = vec![own];
    for other in others {
        capacities.extend(other);
    }
    capacities
}

async fn request(base: &NodeHandles, node: NodeId, timeout: Duration) -> Option<NodeCapacity> {
    match request_node(&base.peers, node, LayoutRequest::Capacity, timeout).await {
        Ok(LayoutReply::Capacities(mut capacities)) => capacities.pop(),
        Ok(_) => None,
        Err(error) => {
            tracing::info!(%node, %error, "failed to get a node's capacity; the check leaves that node out");
            None
        }
    }
}

/// Returns the reasons why a change does not fit. There are none for an impossible change, which fails when it is proposed.
pub(super) async fn shortages(base: &NodeHandles, change: &Change, deadline: Instant) -> Vec<Shortage> {
    if !propose::plan(base, change, Vec::new()).is_ok_and(|plan| plan.copies > 0) {
        return Vec::new();
    }
    let capacities = collect(base, change.newcomer(), deadline).await;
    propose::plan(base, change, capacities).map(|plan| plan.shortages()).unwrap_or_default()
}
