//! The sizes of the namespaces. Each member reports its own partitions, and any node adds up the reports.
//!
//! Keys are spread evenly over the partitions, so the reported replicas are a fair sample if others are missing.

use std::collections::BTreeMap;

use dynamomini_handles::NodeHandles;
use dynamomini_model::capacity::scale;
use dynamomini_model::types::{Namespace, NamespaceUsage, PartitionId};
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::examine::SizeSample;

use crate::report_cache::NamespaceSize;

/// Returns the size of each namespace in the partitions that this node owns.
pub(super) async fn local_samples(base: &NodeHandles) -> Vec<(Namespace, SizeSample)> {
    let mut samples = Vec::new();
    // The records that the node still lacks would make the namespaces look smaller.
    if base.replica.gate().catching_up().is_some() {
        return samples;
    }

    let view = base.view();
    for (namespace, _) in view.namespaces() {
        let Some((keyspace, ring)) = view.keyspace(namespace).zip(view.ring_of(namespace)) else { continue };
        let owned: Vec<PartitionId> = ring.owned(base.id).collect();
        samples.push((namespace.clone(), base.replica.summaries().size_sample(keyspace, &owned, base.env.wall_ms())));
        tokio::task::yield_now().await;
    }
    samples
}

/// Combines the samples of all members. The result omits the namespaces of which no partition has been counted.
pub(super) fn combine(view: &ClusterView, samples: Vec<(Namespace, SizeSample)>) -> BTreeMap<Namespace, NamespaceSize> {
    let mut by_namespace: BTreeMap<Namespace, Vec<SizeSample>> = BTreeMap::new();
    for (namespace, sample) in samples {
        by_namespace.entry(namespace).or_default().push(sample);
    }
    let size = |(namespace, samples): (Namespace, Vec<SizeSample>)| {
        let replicas = view.ring_of(&namespace)?.replicas();
        Some((namespace, extrapolate(&samples, view.partitions().count().into(), replicas.into())?))
    };
    by_namespace.into_iter().filter_map(size).collect()
}

/// Scales the samples of a namespace to one copy of all its partitions.
fn extrapolate(samples: &[SizeSample], partitions: u64, replicas: u64) -> Option<NamespaceSize> {
    let sum = |field: fn(&SizeSample) -> u64| samples.iter().map(field).fold(0, u64::saturating_add);
    let counted = sum(|sample| sample.partitions);
    if counted == 0 {
        return None;
    }

    let keys = sum(|sample| sample.keys);
    let is_complete = counted == partitions * replicas && keys.is_multiple_of(replicas);
    let quota_usages = samples.iter().filter_map(|sample| sample.quota_usage);
    Some(NamespaceSize {
        keys: scale(keys, partitions, counted),
        bytes: scale(sum(|sample| sample.bytes), partitions, counted),
        is_estimate: !is_complete || samples.iter().any(|sample| sample.is_approximate),
        quota_usage: quota_usages.reduce(|a, b| NamespaceUsage::new(a.keys.max(b.keys), a.bytes.max(b.bytes))),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_count_of_all_replicas_is_exact() {
        let size = |samples: &[SizeSample]| extrapolate(samples, 8, 2).map(|size| (size.keys, size.is_estimate));
        let half = |keys| SizeSample { partitions: 4, keys, ..SizeSample::default() };
        assert_eq!(size(&[half(10), half(20), half(10), half(20)]), Some((30, false)));
        assert_eq!(size(&[half(10), half(20), half(10), half(21)]), Some((30, true)));
        assert_eq!(
            size(&[half(10), half(20), half(10), SizeSample { is_approximate: true, ..half(20) }]),
            Some((30, true))
        );
        assert_eq!(size(&[half(10)]), Some((20, true)));
        assert_eq!(size(&[SizeSample::default()]), None);
    }
}
