//! Watches under crashes, partitions, pauses and clock skew, with a watcher that is interrupted repeatedly. The last
//! change reported for each key must match the cluster's final state.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini::client::{Client, Found, GetOptions, PutOptions, Resume, SetOptions, Watch, WatchOptions};
use dynamomini::types::Consistency;
use dynamomini_storage::{DiskFaults, Durability};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, Setup, address};
use crate::network::Conditions;
use crate::replicas::converged;
use crate::world::{Simulation, for_each_seed, seeds, simulate};

/// The number of rounds. Each injects faults, heals them and waits for convergence.
const ROUNDS: usize = 3;
/// The number of faults per round.
const FAULTS: usize = 5;
const KEYS: usize = 12;

/// The values of each key. A deleted key has an empty list.
type ValuesByKey = BTreeMap<String, Vec<String>>;

fn values(found: &Found) -> Vec<String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut values: Vec<String> = found.siblings.iter().map(|sibling| text(&sibling.value)).collect();
    values.sort();
    values
}

/// Writes and deletes random keys. A write that fails may or may not be applied.
async fn write(client: &Client, name: &str, rng: &mut StdRng, stopped: &Cell<bool>) {
    let mut number = 0;
    while !stopped.get() {
        sleep(Duration::from_millis(rng.random_range(0..60))).await;
        number += 1;
        let (key, value) = (format!("k/{}", rng.random_range(0..KEYS)), format!("{name}.{number}"));
        let result = match rng.random_range(0..5) {
            0 => client.remove(key).await.map(drop),
            1 => client.put(key, value, PutOptions::default()).await.map(drop),
            _ => client.set(key, value).await.map(drop),
        };
        drop(result);
    }
}

/// A watching client that keeps only the reported values and its resume token.
struct Watcher {
    client: Client,
    token: String,
    reported: ValuesByKey,
    changes: usize,
}

impl Watcher {
    async fn new(client: Client) -> Self {
        let token = loop {
            if let Ok(resume) = client.watch("k/", WatchOptions::default()).begin().await {
                break resume.to_string();
            }
        };
        Self { client, token, reported: ValuesByKey::new(), changes: 0 }
    }

    fn resume(&self) -> Watch {
        let resume: Resume = self.token.parse().unwrap();
        self.client.watch("k/", WatchOptions { resume: Some(resume), ..WatchOptions::default() })
    }

    async fn next_change(&mut self, watch: &mut Watch) {
        // An error means that too few nodes responded. It does not end the watch, so the caller can try again.
        if let Ok(change) = watch.next().await {
            let change = change.unwrap();
            self.reported.insert(String::from_utf8(change.key.to_vec()).unwrap(), values(&change.found));
            self.token = change.resume.to_string();
            self.changes += 1;
        }
    }

    /// Resumes the watch from the saved token, and drops it after `duration`.
    async fn watch_for(&mut self, duration: Duration) {
        let mut watch = self.resume();
        let watching = async {
            loop {
                self.next_change(&mut watch).await;
            }
        };
        drop(timeout(duration, watching).await);
    }

    /// Repeatedly watches for a random time, drops the watch, and resumes it from the saved token.
    async fn run(&mut self, rng: &mut StdRng, stopped: &Cell<bool>) {
        while !stopped.get() {
            self.watch_for(Duration::from_millis(rng.random_range(0..4_000))).await;
            sleep(Duration::from_millis(rng.random_range(0..1_500))).await;
        }
    }

    /// Watches until the reported values equal `expected`.
    async fn catch_up(&mut self, expected: &ValuesByKey) {
        let mut watch = self.resume();
        let catching_up = async {
            while self.reported != *expected {
                self.next_change(&mut watch).await;
            }
        };
        let caught_up = timeout(Duration::from_secs(600), catching_up).await.is_ok();
        for key in expected.keys().chain(self.reported.keys()) {
            assert_eq!(self.reported.get(key), expected.get(key), "the last report of {key} is not its final state");
        }
        assert!(caught_up, "the watch did not catch up in time");
    }
}

/// Injects a sequence of temporary faults, each on one node.
async fn faults(cluster: &mut Cluster, rng: &mut StdRng) {
    for _ in 0..FAULTS {
        sleep(Duration::from_millis(rng.random_range(100..2_000))).await;
        let victim = rng.random_range(1..=cluster.info.members.len());
        let duration = Duration::from_millis(rng.random_range(50..6_000));
        let fault = rng.random_range(0..5);
        cluster.network.event(&format!("fault {fault} at n{victim} for {duration:?}"));
        match fault {
            0 | 1 => {
                cluster.crash(victim);
                if rng.random_bool(0.3) {
                    cluster.skew(victim, -rng.random_range(1_000..100_000));
                }
                sleep(duration).await;
                cluster.start_node(victim).await;
            }
            2 => {
                // Clients can still reach the node.
                cluster.isolate(victim, true);
                sleep(duration).await;
                cluster.isolate(victim, false);
            }
            3 => {
                cluster.network.set_paused(address(victim).ip(), true);
                sleep(duration).await;
                cluster.network.set_paused(address(victim).ip(), false);
            }
            _ => cluster.skew(victim, rng.random_range(-100_000..100_000)),
        }
    }
    for node in 1..=cluster.info.members.len() {
        cluster.skew(node, 0);
    }
}

/// Reads every key from all owners.
async fn read_all(client: &Client) -> ValuesByKey {
    let mut found = ValuesByKey::new();
    for key in (0..KEYS).map(|key| format!("k/{key}")) {
        let read = loop {
            let options = GetOptions { r: Some(Consistency::All), ..GetOptions::default() };
            if let Ok(read) = client.get_with(key.clone(), options).await {
                break read;
            }
        };
        // A key that was never written is never reported.
        if !read.context.is_empty() {
            found.insert(key, values(&read));
        }
    }
    found
}

async fn scenario(simulation: Simulation) -> usize {
    let mut rng = simulation.rng("watch");
    let conditions = Conditions {
        latency: Duration::from_micros(rng.random_range(200..20_000)),
        jitter: Duration::from_millis(2),
        loss: rng.random_range(0.0..0.05),
        ..Conditions::default()
    };
    let (nodes, durability) = (rng.random_range(3..=5), Some(Durability::EveryBatch));
    let setup = Setup { nodes, durability, ..Setup::default() };
    let mut cluster = Cluster::start_with(simulation.clone(), conditions, setup).await;
    let writers = [cluster.client(1).await, cluster.client(2).await];
    let mut rngs = ["one", "two", "watcher"].map(|name| simulation.rng(name));
    let watching_client = cluster.client(3).await;
    // The expected state never includes this key, so no fault may cause it to be reported.
    writers[0].set_with("k/old", "before", SetOptions::default().w(Consistency::All)).await.unwrap();
    let mut watcher = Watcher::new(watching_client).await;

    for _ in 0..ROUNDS {
        let stopped = Cell::new(false);
        let [one, two, watching] = &mut rngs;
        let inject = async {
            faults(&mut cluster, &mut rng).await;
            stopped.set(true);
        };
        tokio::join!(
            write(&writers[0], "a", one, &stopped),
            write(&writers[1], "b", two, &stopped),
            watcher.run(watching, &stopped),
            inject
        );
        converged(&cluster).await;
        let found = read_all(&writers[0]).await;
        watcher.catch_up(&found).await;
    }
    watcher.changes
}

/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn last_reported_change_matches_final_state() {
    let changes = for_each_seed(seeds(1, 6), |seed| simulate(seed, 0.1, scenario));
    println!("changes reported: {changes:?}");
}

/// Only n2 keeps a write that n1 coordinated. The watcher sees n1's new storage epoch before n2 returns.
#[test]
fn write_that_its_coordinator_lost_is_reported() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let mut watcher = Watcher::new(cluster.client(1).await).await;
        let snapshots = [1, 3].map(|number| (number, cluster.snapshot(number)));
        cluster.crash(3);
        cluster.pinned(2, 1).await.put("k/lost", "value", PutOptions::default()).await.unwrap();
        let with_write = cluster.snapshot(2);
        [1, 2].into_iter().for_each(|number| cluster.crash(number));
        for (number, snapshot) in snapshots {
            cluster.start_node_on(number, Some(snapshot)).await;
        }

        let client = cluster.pinned(3, 1).await;
        let mut expected = ValuesByKey::new();
        for key in ["k/1", "k/2", "k/3"] {
            sleep(Duration::from_secs(10)).await;
            client.put(key, "value", PutOptions::default()).await.unwrap();
            expected.insert(key.to_owned(), vec!["value".to_owned()]);
            watcher.catch_up(&expected).await;
        }

        cluster.start_node_on(2, Some(with_write)).await;
        expected.insert("k/lost".to_owned(), vec!["value".to_owned()]);
        watcher.catch_up(&expected).await;
    });
}

/// Each of two watches begins while n3 is still storing an acknowledged write. The watch must not report that write,
/// either from n3's journal or from the scan after a node's restart.
#[test]
fn writes_before_the_watch_are_not_reported() {
    const DISK_DELAY: Duration = Duration::from_millis(50);
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
        let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let writer = cluster.pinned(1, 1).await;
        let watching_client = cluster.client(2).await;
        // The nodes need this long to connect to each other.
        sleep(Duration::from_secs(10)).await;

        let mut watchers = Vec::new();
        cluster.host(3).disk.set_faults(DiskFaults { slow: Some((DISK_DELAY, DISK_DELAY)), ..DiskFaults::default() });
        writer.put("k/put", "before", PutOptions::default()).await.unwrap();
        watchers.push((Watcher::new(watching_client.clone()).await, "k/put"));
        sleep(Duration::from_secs(1)).await;
        writer.set("k/set", "before").await.unwrap();
        watchers.push((Watcher::new(watching_client).await, "k/set"));
        cluster.host(3).disk.set_faults(DiskFaults::default());
        writer.set("k/new", "after").await.unwrap();

        for restarted in [None, Some(1), Some(2), Some(3)] {
            if let Some(number) = restarted {
                cluster.crash(number);
                cluster.start_node(number).await;
            }
            for (watcher, earlier_key) in &mut watchers {
                watcher.watch_for(Duration::from_secs(10)).await;
                assert!(watcher.reported.contains_key("k/new"));
                assert!(!watcher.reported.contains_key(*earlier_key), "{earlier_key} was reported");
            }
        }
    });
}
