//! Watching keys while nodes crash, are cut off, stand still and have wrong clocks, and while whoever watches is
//! interrupted: in the end the last that was told of each key is what the cluster holds.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini::client::{Client, Found, GetOptions, PutOptions, Resume, Watch, WatchOptions};
use dynamomini::storage::Durability;
use dynamomini::types::Consistency;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, Setup, address};
use crate::network::Conditions;
use crate::replicas::converged;
use crate::world::{Simulation, for_each_seed, seeds, simulate};

/// Times of faults, each followed by a time in which all comes together.
const ERAS: usize = 3;
/// Faults in each.
const FAULTS: usize = 5;
/// Keys that are written.
const KEYS: usize = 12;

/// By key, the values there; none when it is gone.
type Told = BTreeMap<String, Vec<String>>;

fn values(found: &Found) -> Vec<String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut values: Vec<String> = found.siblings.iter().map(|sibling| text(&sibling.value)).collect();
    values.sort();
    values
}

/// Writes and deletes as fast as it is answered. What is not acknowledged may be there or not.
async fn write(client: &Client, name: &str, rng: &mut StdRng, stopped: &Cell<bool>) {
    let mut number = 0;
    while !stopped.get() {
        sleep(Duration::from_millis(rng.random_range(0..60))).await;
        number += 1;
        let (key, value) = (format!("k/{}", rng.random_range(0..KEYS)), format!("{name}.{number}"));
        let done = match rng.random_range(0..5) {
            0 => client.remove(key).await.map(drop),
            1 => client.put(key, value, PutOptions::default()).await.map(drop),
            _ => client.set(key, value).await.map(drop),
        };
        drop(done);
    }
}

/// Somebody who watches, and keeps no more than what was told and the text to go on with.
struct Watcher {
    client: Client,
    kept: String,
    told: Told,
    changes: usize,
}

impl Watcher {
    async fn new(client: Client) -> Self {
        let kept = loop {
            if let Ok(resume) = client.watch("k/", WatchOptions::default()).begin().await {
                break resume.to_string();
            }
        };
        Self { client, kept, told: Told::new(), changes: 0 }
    }

    fn resume(&self) -> Watch {
        let resume: Resume = self.kept.parse().unwrap();
        self.client.watch("k/", WatchOptions { resume: Some(resume), ..WatchOptions::default() })
    }

    async fn take(&mut self, watch: &mut Watch) {
        // Errors say that nobody answers, or too few nodes; it goes on.
        if let Ok(change) = watch.next().await {
            let change = change.unwrap();
            self.told.insert(String::from_utf8(change.key.to_vec()).unwrap(), values(&change.found));
            self.kept = change.resume.to_string();
            self.changes += 1;
        }
    }

    /// Watches, and is interrupted again and again.
    async fn run(&mut self, rng: &mut StdRng, stopped: &Cell<bool>) {
        while !stopped.get() {
            let mut watch = self.resume();
            let lasts = Duration::from_millis(rng.random_range(0..4_000));
            let watching = async {
                loop {
                    self.take(&mut watch).await;
                }
            };
            drop(timeout(lasts, watching).await);
            sleep(Duration::from_millis(rng.random_range(0..1_500))).await;
        }
    }

    /// Watches until it knows all that is there.
    async fn learn(&mut self, found: &Told) {
        let mut watch = self.resume();
        let learning = async {
            while self.told != *found {
                self.take(&mut watch).await;
            }
        };
        let known = timeout(Duration::from_secs(600), learning).await.is_ok();
        let differs = found.iter().find(|(key, values)| self.told.get(*key) != Some(values));
        assert!(known, "{differs:?}, but told was {:?}", differs.map(|(key, _)| self.told.get(key)));
    }
}

/// Faults of one node after the other, each for a while. All are over in the end.
async fn faults(cluster: &mut Cluster, rng: &mut StdRng) {
    for _ in 0..FAULTS {
        sleep(Duration::from_millis(rng.random_range(100..2_000))).await;
        let victim = rng.random_range(1..=cluster.info.members.len());
        let lasts = Duration::from_millis(rng.random_range(50..6_000));
        let fault = rng.random_range(0..5);
        cluster.network.event(&format!("fault {fault} at n{victim} for {lasts:?}"));
        match fault {
            0 | 1 => {
                cluster.crash(victim);
                if rng.random_bool(0.3) {
                    cluster.skew(victim, -rng.random_range(1_000..100_000));
                }
                sleep(lasts).await;
                cluster.start_node(victim).await;
            }
            2 => {
                // Clients still reach it.
                cluster.isolate(victim, true);
                sleep(lasts).await;
                cluster.isolate(victim, false);
            }
            3 => {
                cluster.network.set_paused(address(victim).ip(), true);
                sleep(lasts).await;
                cluster.network.set_paused(address(victim).ip(), false);
            }
            _ => cluster.skew(victim, rng.random_range(-100_000..100_000)),
        }
    }
    for node in 1..=cluster.info.members.len() {
        cluster.skew(node, 0);
    }
}

/// What is there, by all owners.
async fn read_all(client: &Client) -> Told {
    let mut found = Told::new();
    for key in (0..KEYS).map(|key| format!("k/{key}")) {
        let read = loop {
            let options = GetOptions { r: Some(Consistency::All), ..GetOptions::default() };
            if let Ok(read) = client.get_with(key.clone(), options).await {
                break read;
            }
        };
        // A key that was never written is never told.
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
    let mut dice = ["one", "two", "watcher"].map(|name| simulation.rng(name));
    let mut watcher = Watcher::new(cluster.client(3).await).await;

    for _ in 0..ERAS {
        let stopped = Cell::new(false);
        let [one, two, watching] = &mut dice;
        let pass = async {
            faults(&mut cluster, &mut rng).await;
            stopped.set(true);
        };
        tokio::join!(
            write(&writers[0], "a", one, &stopped),
            write(&writers[1], "b", two, &stopped),
            watcher.run(watching, &stopped),
            pass
        );
        converged(&cluster).await;
        let found = read_all(&writers[0]).await;
        watcher.learn(&found).await;
    }
    watcher.changes
}

/// `SIM_SEEDS` sets how many.
#[test]
fn the_last_that_was_told_of_a_key_is_what_is_there_whatever_failed() {
    let changes = for_each_seed(seeds(1, 6), |seed| simulate(seed, 0.1, scenario));
    println!("changes told: {changes:?}");
}
