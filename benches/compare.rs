//! Measures the cost for two replicas to find and repair a few differing records, with hash trees and with a full
//! comparison.
//!
//! `cargo bench --bench compare -- [RECORDS] [DIFFERENT]` fills two embedded stores with the same RECORDS records. The
//! argument DIFFERENT is the number of records that are missing or outdated in one of the stores. The benchmark then
//! measures these steps:
//!
//! 1. Read and verify all records of both stores and compare their digests, as replicas without hash trees would.
//! 2. Build the hash trees of both stores.
//! 3. Restart both nodes with their saved trees, and let anti-entropy repair the differences. Startup is not counted.
//! 4. Repeat step 3, now with nothing to repair.
//!
//! Each step reports the CPU time of this process and the bytes exchanged. Step 1 uses no network, so it reports the
//! size of the messages that would carry one replica's digests to the other.
#![allow(clippy::disallowed_methods, clippy::print_stdout, clippy::unwrap_used, missing_docs)]

mod nodes;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::types::{Bucket, Copies, Epoch, Namespace, NamespacePolicy, NodeId, Partitions};
use dynamomini_common::env::Env;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::record;
use dynamomini_model::version::{Actor, Context, NewVersion, RequestId, Siblings, Stamp};
use dynamomini_node::Node;
use dynamomini_replica::merkle::PeerDigests;
use dynamomini_storage::{Durability, Engine, Mutation, StorageKey, StoreConfig};
use dynamomini_wire::rpc::Request;
use dynamomini_wire::sync::{RecordsRequest, SyncStatus, TreeId};
use tokio::time::{sleep, timeout};

use crate::nodes::{BenchCluster, TIMEOUT};

const PARTITIONS: u32 = 1024;
const VALUE_SIZE: usize = 100;
/// Number of records per write batch and per scan page.
const BATCH_SIZE: usize = 256;
/// Time to wait after starting the nodes. By then startup is over, but anti-entropy has not begun.
const STARTUP_TIME: Duration = Duration::from_millis(1_500);
/// Interval between status checks, long enough that they add little CPU time.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the user and system CPU time of this process, in hundredths of a second.
fn cpu_centiseconds() -> u64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    // Skip past the last closing parenthesis, because the process name before it may contain any character.
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap().split_whitespace().collect();
    fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
}

fn report(label: &str, cpu_before: u64, bytes: u64) {
    let elapsed = cpu_centiseconds() - cpu_before;
    println!("{label}: {}.{:02} s CPU, {bytes} bytes", elapsed / 100, elapsed % 100);
}

/// Two replicas that hold the same records, apart from a few differences.
struct Pair {
    cluster: BenchCluster,
    hash: ClusterHash,
    stores: [StoreConfig; 2],
    records: usize,
    different: usize,
}

impl Pair {
    fn new(dir: &Path, records: usize, different: usize) -> Self {
        let cluster = BenchCluster::new(2, PARTITIONS, NamespacePolicy::default().with_copies(2));
        let store = |index: usize| StoreConfig::Embedded {
            path: dir.join(index.to_string()),
            durability: Durability::EveryBatch,
            cache_bytes: 64 << 20,
            memory_probe: None,
        };
        let hash = ClusterHash::new(&cluster.info.cluster);
        Self { cluster, hash, stores: [store(0), store(1)], records, different }
    }

    fn buckets(&self) -> Partitions {
        self.cluster.info.partitions
    }

    async fn open(&self, index: usize) -> Engine {
        Engine::open(&self.stores[index], &self.cluster.identity(index), &Env::real()).await.unwrap().0
    }

    /// Returns a mutation that stores record `number`. The stored state is the result of `versions` successive writes.
    fn record(&self, number: usize, versions: usize) -> Mutation {
        let key = record::namespaced_key(&Namespace::default(), format!("user/{number:09}").as_bytes());
        let actor = Actor { node: NodeId(1), epoch: Epoch(1) };
        let mut state = Siblings::new();
        for version in 0..versions as u64 {
            let new = NewVersion {
                request: RequestId { client: version, sequence: number as u64 },
                after: Vec::new(),
                stamp: Stamp(1),
                expires_at: None,
                value: Some(Bytes::from(vec![b'x'; VALUE_SIZE])),
            };
            let context: Context = state.context().clone();
            state.put(&context, new, actor, 0);
        }
        let value = record::encode(&self.hash, &key, &state);
        let bucket = self.buckets().bucket_of(record::position(&self.hash, &key).unwrap());
        Mutation::Put { slot: StorageKey { bucket, key }, value }
    }

    /// Returns how many writes of record `number` the replica `index` has received. Zero means that the replica lacks
    /// the record.
    fn versions(&self, index: usize, number: usize) -> usize {
        let stride = self.records / self.different.max(1);
        if !number.is_multiple_of(stride) || number / stride >= self.different {
            return 1;
        }
        match (number / stride) % 3 {
            0 => index,
            1 => 1 - index,
            _ => 1 + index,
        }
    }

    async fn fill(&self) {
        for index in 0..2 {
            let engine = self.open(index).await;
            let present: Vec<usize> = (0..self.records).filter(|number| self.versions(index, *number) > 0).collect();
            for numbers in present.chunks(BATCH_SIZE) {
                let batch = numbers.iter().map(|number| self.record(*number, self.versions(index, *number))).collect();
                engine.write(engine.epoch(), batch).await.unwrap();
            }
            engine.close().await.unwrap();
        }
    }

    /// Verifies each record in a bucket, and returns its key hash and digest.
    async fn digests(&self, engine: &Engine, bucket: Bucket) -> Vec<(u64, u64)> {
        let (mut digests, mut after): (_, Option<Bytes>) = (Vec::new(), None);
        loop {
            let page = engine.scan(bucket, b"", after.as_deref(), BATCH_SIZE, 1 << 20).await.unwrap();
            for (key, stored) in &page.items {
                record::check(&self.hash, key, stored).unwrap();
                digests.push((self.hash.tree_key(key), record::digest(stored).unwrap()));
            }
            after = page.items.last().map(|(key, _)| key.clone());
            if !page.more {
                return digests;
            }
        }
    }

    /// Compares all records of both stores, and asserts that `different` of them differ.
    async fn compare_all(&self, different: usize) {
        let (one, two) = (self.open(0).await, self.open(1).await);
        let (cpu_before, mut bytes, mut found) = (cpu_centiseconds(), 0, 0);
        for (bucket, partition) in self.buckets().buckets().zip(self.buckets().iter()) {
            let held = self.digests(&one, bucket).await;
            let mut peer_digests = PeerDigests::new(&held);
            let tree = TreeId { partition, copies: Copies::settled(2) };
            let message = RecordsRequest { tree, leaves: Vec::new(), after: None, until: None, digests: held };
            bytes += postcard::to_stdvec(&Request::SyncRecords(message)).unwrap().len() as u64;
            let mut differing: BTreeSet<u64> = BTreeSet::new();
            for (key, digest) in self.digests(&two, bucket).await {
                if peer_digests.lacks(key, digest) {
                    differing.insert(key);
                }
            }
            differing.extend(peer_digests.wanted());
            found += differing.len();
        }
        assert_eq!(found, different, "number of differing records");
        report(&format!("full comparison, {found} differences"), cpu_before, bytes);
        one.close().await.unwrap();
        two.close().await.unwrap();
    }

    async fn start(&self, index: usize) -> Node {
        let StoreConfig::Embedded { path, .. } = &self.stores[index] else { unreachable!() };
        self.cluster.start(index, &self.stores[index], Some(path.join("trees"))).await
    }

    /// Starts each node alone, and waits until it has built its hash trees.
    async fn build_trees(&self) {
        let cpu_before = cpu_centiseconds();
        for index in 0..2 {
            let node = self.start(index).await;
            wait_until(std::slice::from_ref(&node), |sync| sync.known == sync.partitions && sync.partitions > 0).await;
            shut_down([node]).await;
        }
        report("hash tree construction, both stores", cpu_before, 0);
    }

    /// Runs both nodes until anti-entropy has verified all trees. Returns the number of records transferred.
    async fn repair(&self, label: &str) -> u64 {
        let nodes = [self.start(0).await, self.start(1).await];
        sleep(STARTUP_TIME).await;
        let cpu_before = cpu_centiseconds();
        let equal = |sync: &SyncStatus| sync.peers.iter().all(|peer| peer.verified == peer.trees);
        wait_until(&nodes, |sync| !sync.peers.is_empty() && equal(sync)).await;
        let (bytes, records) = transferred(&nodes).await;
        report(&format!("{label}, {records} records transferred"), cpu_before, bytes);
        shut_down(nodes).await;
        records
    }
}

/// Returns the bytes and records that anti-entropy has transferred since the nodes started.
async fn transferred(nodes: &[Node]) -> (u64, u64) {
    let (mut bytes, mut records) = (0, 0);
    for node in nodes {
        for peer in node.observer().status().await.sync.peers {
            bytes += peer.bytes_in + peer.bytes_out;
            records += peer.records_in + peer.records_out;
        }
    }
    (bytes, records)
}

async fn shut_down(nodes: impl IntoIterator<Item = Node>) {
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}

async fn wait_until(nodes: &[Node], condition: impl Fn(&SyncStatus) -> bool) {
    let waiting = async {
        for node in nodes {
            while !condition(&node.observer().status().await.sync) {
                sleep(POLL_INTERVAL).await;
            }
        }
    };
    timeout(TIMEOUT, waiting).await.expect("timed out waiting for anti-entropy");
}

#[tokio::main]
async fn main() {
    let numbers: Vec<usize> = std::env::args().skip(1).filter_map(|text| text.parse().ok()).collect();
    let number = |index: usize, default: usize| numbers.get(index).copied().unwrap_or(default);
    let (records, different) = (number(0, 1_000_000), number(1, 100));
    let dir = tempfile::tempdir().unwrap();
    let pair = Pair::new(dir.path(), records, different);
    pair.fill().await;
    pair.compare_all(different).await;
    pair.build_trees().await;
    assert!(
        pair.repair("hash tree comparison and repair").await >= different as u64,
        "too few records were transferred"
    );
    assert_eq!(pair.repair("hash tree comparison, no differences").await, 0);
    pair.compare_all(0).await;
}
