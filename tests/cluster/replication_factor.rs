//! Changing a namespace's replication factor on real processes, under load and with a killed node.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use dynamomini::client::{Client, PutOptions};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::ownership::{cli, try_cli};
use crate::processes::{Cluster, eventually};

/// The number of keys in the load.
const KEYS: usize = 200;
/// The time within which a request must succeed, including retries.
const TIMEOUT: Duration = Duration::from_secs(60);

fn key_name(key: usize) -> String {
    format!("k{key}")
}

/// A workload that increments one counter per key, and remembers the last acknowledged value of each counter.
struct Counters {
    acknowledged: RefCell<Vec<u64>>,
    stopped: Cell<bool>,
}

impl Counters {
    fn new() -> Self {
        Self { acknowledged: RefCell::new(vec![0; KEYS]), stopped: Cell::new(false) }
    }

    /// Reads a key, retrying on errors, and checks that the value is not older than the last acknowledged write.
    async fn check(&self, client: &Client, key: usize) -> dynamomini::client::Found {
        let start = Instant::now();
        loop {
            let before = self.acknowledged.borrow()[key];
            match client.get(key_name(key)).await {
                Ok(found) => {
                    let number = |value: &[u8]| std::str::from_utf8(value).unwrap().parse::<u64>().unwrap();
                    let highest = found.siblings.iter().map(|sibling| number(&sibling.value)).max().unwrap_or(0);
                    assert!(highest >= before, "read {highest} from {} after {before} was acknowledged", key_name(key));
                    return found;
                }
                Err(error) => assert!(start.elapsed() < TIMEOUT, "a get of {}: {error}", key_name(key)),
            }
        }
    }

    /// Increments a key, retrying on errors.
    async fn increment(&self, client: &Client, key: usize) {
        let (next, start) = (self.acknowledged.borrow()[key] + 1, Instant::now());
        loop {
            let found = self.check(client, key).await;
            match client.put(key_name(key), next.to_string(), PutOptions::after(&found.context)).await {
                Ok(_) => break,
                Err(error) => assert!(start.elapsed() < TIMEOUT, "a put of {}: {error}", key_name(key)),
            }
        }
        self.acknowledged.borrow_mut()[key] = next;
    }

    async fn round(&self, client: &Client) {
        for key in 0..KEYS {
            self.increment(client, key).await;
        }
    }

    async fn run(&self, client: &Client) {
        while !self.stopped.get() {
            self.round(client).await;
        }
    }
}

/// Returns the replication factor and the total number of partition replicas.
async fn copies(cluster: &Cluster) -> (Value, u64) {
    let ring = cli(cluster, "ring").await;
    let nodes = ring["rings"][0]["nodes"].as_array().unwrap().clone();
    (ring["namespaces"][0]["n"].clone(), nodes.iter().map(|node| node["owned"].as_u64().unwrap()).sum())
}

async fn grow(cluster: &mut Cluster) {
    let started = cli(cluster, "cluster copies default 3 --yes").await;
    let id = started["task"].as_str().unwrap().to_owned();
    cluster.kill(2).await;
    sleep(Duration::from_secs(1)).await;
    let status = cli(cluster, "cluster show").await;
    assert_eq!(status["task"], *id, "the change must wait for the killed node: {status}");
    assert_eq!(status["changes"], serde_json::json!(["namespace default gets 3 copies of each key"]));
    cluster.launch(2);
    assert_eq!(cli(cluster, &format!("tasks wait {id}")).await["state"], "done");
    assert_eq!(copies(cluster).await, (3.into(), 3 * 64));
}

#[tokio::test]
async fn replication_factor_grows_under_load_and_persists() {
    let settings = ["cluster.partitions=64", "namespaces.default.n=2", "namespaces.default.sloppy=false"]
        .map(|setting| ["--set", setting]);
    let mut cluster = Cluster::start(&[&["--nodes", "4", "--"], settings.concat().as_slice()].concat()).await;
    let client = cluster.client().await;
    let counters = Counters::new();
    counters.round(&client).await;
    assert_eq!(copies(&cluster).await, (2.into(), 2 * 64));
    let change = async {
        grow(&mut cluster).await;
        counters.stopped.set(true);
    };
    tokio::join!(counters.run(&client), change);
    counters.round(&client).await;

    let status = cli(&cluster, "status").await.to_string();
    assert!(!status.contains("namespaces.default.n"), "a planned change must leave no warning: {status}");
    let (status, rejected) = try_cli(&cluster, "cluster copies default 1 --yes").await;
    assert!(status == Some(1) && rejected["refused"].to_string().contains("would be on one node"), "{rejected}");
    let (status, rejected) = try_cli(&cluster, "cluster plan copies elsewhere 2").await;
    assert!(status == Some(1) && rejected.to_string().contains("namespace elsewhere does not exist"), "{rejected}");
    eventually("all cleanup tasks are done", async || {
        let listed = cli(&cluster, "tasks list").await;
        listed["tasks"].as_array().unwrap().iter().all(|task| task["state"] == "done")
    })
    .await;

    for node in 0..cluster.size() {
        cluster.kill(node).await;
    }
    (0..cluster.size()).for_each(|node| cluster.launch(node));
    cluster.wait_until_connected().await;
    assert_eq!(copies(&cluster).await, (3.into(), 3 * 64), "the change must survive a crash of all nodes");
    counters.round(&client).await;
}
