//! Checks convergence by reading the storage engines of a simulated cluster directly.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use dynamomini::types::{Bucket, NodeId, NodeName};
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::record;
use dynamomini_placement::view::ClusterView;
use dynamomini_storage::{Engine, StorageKey};

use crate::cluster::Cluster;
use crate::world::EPOCH_MS;

/// The time within which replicas must converge after all faults are healed. It leaves enough time for anti-entropy to
/// compare two replicas again. A failed comparison is retried within 30 seconds. A successful comparison is repeated
/// after the configured interval plus a random delay.
pub(crate) const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) type Records = BTreeMap<(Bucket, Bytes), Bytes>;

/// Returns all records in these buckets.
pub(crate) async fn records(engine: &Engine, buckets: impl Iterator<Item = Bucket>) -> Records {
    let mut records = Records::new();
    for bucket in buckets {
        let mut after: Option<Bytes> = None;
        loop {
            let page = engine.scan(bucket, b"", after.as_deref(), 1_000, usize::MAX).await.unwrap();
            after = page.items.last().map(|(key, _)| key.clone());
            records.extend(page.items.into_iter().map(|(key, record)| ((bucket, key), record)));
            if !page.more {
                break;
            }
        }
    }
    records
}

/// A record that fails its checksum.
pub(crate) struct CorruptRecord {
    pub(crate) node: usize,
    /// Whether another node holds an intact record of the same key.
    pub(crate) has_intact_copy: bool,
}

/// Returns the corrupt records of all running nodes.
pub(crate) async fn corrupt_records(cluster: &Cluster) -> Vec<CorruptRecord> {
    let hash = ClusterHash::new(&cluster.info.cluster);
    let (mut intact, mut corrupt) = (BTreeSet::new(), Vec::new());
    for (node, engine) in cluster.engines() {
        for ((_, key), record) in records(&engine, cluster.info.partitions.buckets()).await {
            if record::decode(&hash, &key, &record).is_ok() {
                intact.insert(key);
            } else {
                corrupt.push((node, key));
            }
        }
    }
    corrupt.into_iter().map(|(node, key)| CorruptRecord { node, has_intact_copy: intact.contains(&key) }).collect()
}

/// Checks that all owners of each partition hold identical records, that other nodes hold none, and that no hints
/// remain. Returns a description of the first violation.
pub(crate) async fn difference(cluster: &Cluster) -> Option<String> {
    difference_for_view(cluster, &ClusterView::new(cluster.info.clone()).unwrap()).await
}

/// Like [`difference`], but uses the layout in `view` instead of the cluster's initial layout.
pub(crate) async fn difference_for_view(cluster: &Cluster, view: &ClusterView) -> Option<String> {
    let mut by_node = BTreeMap::new();
    for (number, engine) in cluster.engines() {
        let id = ClusterHash::node_id(&NodeName::new(format!("n{number}")).unwrap());
        let buckets = view.info().partitions.buckets().chain([Bucket::SYSTEM]);
        let mut records = records(&engine, buckets).await;
        // Ignore the node's own metadata, such as the test record that it writes to check the health of its storage.
        // Also ignore hints for non-members, because those hints can never be delivered.
        let target = |key: &Bytes| NodeId(u64::from_be_bytes(key[..8].try_into().unwrap()));
        let is_hint = |key: &Bytes| target(key) != id && view.members().contains_key(&target(key));
        records.retain(|(bucket, key), _| *bucket != Bucket::SYSTEM || is_hint(key));
        by_node.insert(id, (number, records));
    }
    let keys: BTreeSet<_> = by_node.values().flat_map(|(_, records)| records.keys().cloned()).collect();
    for key in keys {
        if key.0 == Bucket::SYSTEM {
            return Some(format!("a hint remains: {key:?}"));
        }
        let (namespace, _) = record::split_namespaced_key(&key.1).unwrap();
        let Some(ring) = view.ring_of(&namespace) else {
            return Some(format!("a record of a dropped namespace remains: {key:?}"));
        };
        let owners = ring.preference_list(ring.partitions().of(record::position(view.hash(), &key.1).unwrap()));
        let non_owner = by_node.iter().find(|(id, (_, records))| !owners.contains(id) && records.contains_key(&key));
        if let Some((_, (number, _))) = non_owner {
            return Some(format!("n{number} holds {key:?} but does not own it"));
        }
        let copies: Vec<Option<&Bytes>> = owners.iter().map(|owner| by_node[owner].1.get(&key)).collect();
        if copies.iter().any(|copy| *copy != copies[0]) {
            let hash = ClusterHash::new(&cluster.info.cluster);
            let decoded = owners.iter().map(|owner| {
                let (number, records) = &by_node[owner];
                let state = records.get(&key).map(|record| record::decode(&hash, &key.1, record));
                format!("n{number}: {state:?}")
            });
            return Some(format!("the owners of {key:?} differ: {:#?}", decoded.collect::<Vec<_>>()));
        }
    }
    None
}

/// Waits until all replicas have converged.
pub(crate) async fn converged(cluster: &Cluster) {
    let deadline = cluster.simulation.elapsed() + CONVERGENCE_TIMEOUT;
    while let Some(difference) = difference(cluster).await {
        assert!(cluster.simulation.elapsed() < deadline, "no convergence after {CONVERGENCE_TIMEOUT:?}: {difference}");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Returns a node's records that have no live value.
pub(crate) async fn tombstones(cluster: &Cluster, engine: &Engine) -> Vec<(StorageKey, Bytes)> {
    let hash = ClusterHash::new(&cluster.info.cluster);
    let wall_ms = EPOCH_MS + u64::try_from(cluster.simulation.elapsed().as_millis()).unwrap();
    let mut dead = Vec::new();
    for bucket in cluster.info.partitions.buckets() {
        let page = engine.scan(bucket, b"", None, 1_000, usize::MAX).await.unwrap();
        assert!(!page.more, "the bucket exceeds one page");
        for (key, stored) in page.items {
            if record::decode(&hash, &key, &stored).unwrap().live(wall_ms).count() == 0 {
                dead.push((StorageKey { bucket, key }, stored));
            }
        }
    }
    dead
}

pub(crate) async fn tombstone_counts(cluster: &Cluster) -> BTreeMap<usize, usize> {
    let mut counts = BTreeMap::new();
    for (number, engine) in cluster.engines() {
        counts.insert(number, tombstones(cluster, &engine).await.len());
    }
    counts
}
