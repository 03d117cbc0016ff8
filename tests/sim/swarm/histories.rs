//! Random histories of a cluster's membership. A cluster of one or three founders grows, loses members and disks, and
//! collects garbage, and removed members boot again. After each event, reads must match a sequential model.
//!
//! A [`Plan`](super::plan::Plan) combines one ownership change with many faults. These seeds combine many changes with no
//! other fault.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, ClientError, Found};
use dynamomini::types::{Namespace, Partitions};
use dynamomini_common::coverage::Branch;
use dynamomini_common::{coverage, limits};
use dynamomini_node::Exclusion;
use dynamomini_placement::layout::Change;
use dynamomini_storage::Durability;
use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, node};
use crate::layouts::{converged, wait_until_stable};
use crate::network::Conditions;
use crate::replicas::tombstone_counts;
use crate::world::{Simulation, for_each_seed, seeds, simulate};

const KEYS: usize = 96;
const EVENTS: usize = 10;
/// The highest node number that a history uses.
const NODES_MAX: usize = 8;
/// The time within which the cluster must have recovered from an event.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
/// The time within which a tombstone must have been removed.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(3_600);

#[derive(Debug, Clone, Copy)]
enum Event {
    /// One or two nodes join.
    Join,
    /// A member dies and is removed.
    Remove,
    /// Some keys are deleted and their tombstones are collected. Other keys are written.
    Collect,
    /// A member restarts with an empty disk.
    LoseDisk,
    /// The removed members run for a while.
    BootRemoved,
}

struct History {
    cluster: Cluster,
    client: Client,
    rng: StdRng,
    /// The value of each key that exists.
    model: BTreeMap<String, Bytes>,
    removed: Vec<usize>,
    /// The number of nodes and of clients that have been started.
    node_count: usize,
    client_count: usize,
}

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("key{number}"))
}

fn value(found: &Found) -> Option<&Bytes> {
    assert!(found.siblings.len() <= 1, "{found:?}");
    found.siblings.first().map(|sibling| &sibling.value)
}

/// Repeats a request until it succeeds.
async fn retry<T>(request: impl AsyncFn() -> Result<T, ClientError>) -> T {
    let started = Instant::now();
    loop {
        match request().await {
            Ok(value) => return value,
            Err(error) => assert!(started.elapsed() < RECOVERY_TIMEOUT, "the request keeps failing: {error}"),
        }
        sleep(Duration::from_secs(1)).await;
    }
}

impl History {
    async fn start(simulation: Simulation, founders: usize, needs_founding_token: bool) -> Self {
        let rng = simulation.rng("history");
        let setup = Setup {
            nodes: founders,
            strict: true,
            copies: (founders == 1).then_some(1),
            partitions: Some(Partitions::new(32).unwrap()),
            durability: Some(Durability::EveryBatch),
            survives_crash: true,
            reap_after: Some(limits::REAP_AFTER_MIN),
            needs_founding_token,
            ..Setup::default()
        };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let client = cluster.client(1).await;
        let mut history = Self {
            cluster,
            client,
            rng,
            model: BTreeMap::new(),
            removed: Vec::new(),
            node_count: founders,
            client_count: 1,
        };
        for key in keys() {
            history.write(key).await;
        }
        history
    }

    async fn write(&mut self, key: String) {
        let value = Bytes::from(self.rng.random::<u64>().to_string());
        retry(async || self.client.set(key.clone(), value.clone()).await).await;
        self.model.insert(key, value);
    }

    async fn pinned(&mut self, number: usize) -> Client {
        self.client_count += 1;
        self.cluster.pinned(self.client_count, number).await
    }

    /// Returns the events that are possible now. Likelier ones occur several times.
    fn possible_events(&self) -> Vec<Event> {
        let members = self.cluster.running().len();
        let mut events = vec![Event::Collect];
        if self.node_count < NODES_MAX {
            events.extend(if members < 4 { vec![Event::Join; 4] } else { vec![Event::Join] });
        }
        if members >= 3 {
            events.push(Event::LoseDisk);
        }
        if members >= 4 {
            events.push(Event::Remove);
        }
        if !self.removed.is_empty() {
            events.extend([Event::Collect, Event::BootRemoved]);
        }
        events
    }

    async fn run(&mut self, event: Event) {
        self.cluster.log(&format!("{event:?}"));
        match event {
            Event::Join => {
                for _ in 0..self.rng.random_range(1..=2).min(NODES_MAX - self.node_count) {
                    self.join().await;
                }
            }
            Event::Remove => {
                // The first two nodes are the seeds of later ones.
                let number = *self.cluster.running()[2..].choose(&mut self.rng).unwrap();
                self.remove(number).await;
            }
            Event::Collect => self.collect().await,
            Event::LoseDisk => {
                let number = *self.cluster.running().choose(&mut self.rng).unwrap();
                let number = if self.rng.random() { 1 } else { number };
                self.lose_disk(number).await;
            }
            Event::BootRemoved => self.boot_removed().await,
        }

        for key in keys() {
            let found = retry(async || self.client.get(key.clone()).await).await;
            assert_eq!(value(&found), self.model.get(&key), "{key} after {event:?}");
        }
    }

    async fn join(&mut self) {
        self.node_count += 1;
        self.cluster.start_node(self.node_count).await;
        sleep(Duration::from_secs(5)).await;
        self.cluster.change_layout(1, self.cluster.join(self.node_count)).await.unwrap();
        wait_until_stable(&self.cluster).await;
        // A cluster that was founded alone has started with one copy.
        if self.node_count == 3 {
            self.cluster.change_layout(1, Change::Copies { namespace: Namespace::default(), n: 3 }).await.unwrap();
            wait_until_stable(&self.cluster).await;
        }
        converged(&self.cluster).await;
    }

    async fn remove(&mut self, number: usize) {
        self.cluster.crash(number);
        sleep(Duration::from_secs(30)).await;
        self.cluster.change_layout(1, Change::Remove { name: node(number) }).await.unwrap();
        wait_until_stable(&self.cluster).await;
        converged(&self.cluster).await;
        self.removed.push(number);
    }

    async fn collect(&mut self) {
        for key in keys() {
            if self.rng.random_bool(0.6) {
                retry(async || self.client.remove(key.clone()).await).await;
                self.model.remove(&key);
            } else if self.rng.random() {
                self.write(key).await;
            }
        }

        let started = Instant::now();
        while tombstone_counts(&self.cluster).await.values().any(|count| *count > 0) {
            assert!(started.elapsed() < COLLECTION_TIMEOUT, "the tombstones were not collected");
            sleep(Duration::from_secs(60)).await;
        }
    }

    /// Stops a node for long enough that the others rarely try to reach it, and starts it with an empty disk.
    async fn restart_empty(&mut self, number: usize) {
        self.cluster.crash(number);
        self.cluster.lose_disk(number);
        self.cluster.lose_directory(number);
        sleep(Duration::from_secs(60)).await;
        self.cluster.restart_node(number).await;
    }

    async fn lose_disk(&mut self, number: usize) {
        self.restart_empty(number).await;
        // The first node is the only seed that every client has.
        if number == 1 {
            let client = self.pinned(number).await;
            let reads = join_all(keys().map(async |key| (client.get(key.clone()).await, key))).await;
            for (read, key) in reads {
                if let Ok(found) = read {
                    assert_eq!(value(&found), self.model.get(&key), "{key} on a node with a new disk");
                }
            }
            client.close().await;
        }
        self.wait_until_ready(number).await;
    }

    async fn wait_until_ready(&self, number: usize) {
        let started = Instant::now();
        let version = |number: usize| self.cluster.layout_of(number).layout.version;
        let latest = self.cluster.running().into_iter().map(version).max();
        while !self.cluster.is_ready(number) || Some(version(number)) < latest {
            assert!(started.elapsed() < RECOVERY_TIMEOUT, "n{number} has not caught up");
            sleep(Duration::from_secs(1)).await;
        }
        converged(&self.cluster).await;
        // A node that has lost its votes abstains for a while.
        sleep(Duration::from_secs(35)).await;
    }

    async fn boot_removed(&mut self) {
        for number in self.removed.clone() {
            self.cluster.restart_node(number).await;
            sleep(Duration::from_secs(60)).await;
            assert!(self.cluster.node(number).local().exclusion().is_some(), "n{number} serves clients");
            self.cluster.crash(number);
        }
    }
}

#[test]
fn reads_match_the_model_in_any_history() {
    let denials = for_each_seed(seeds(1, 10), |seed| {
        simulate(seed, 0.1, move |simulation| async move {
            let mut history = History::start(simulation, if seed % 2 == 0 { 1 } else { 3 }, true).await;
            for _ in 0..EVENTS {
                let event = *history.possible_events().choose(&mut history.rng).unwrap();
                history.run(event).await;
            }
            history.run(Event::BootRemoved).await;
            coverage::take().into_iter().any(|(branch, count)| branch == Branch::HandoverDenied && count > 0)
        })
    });
    assert!(denials.contains(&true), "no removed member has returned after a collection");
}

#[test]
fn removed_member_keeps_outdated_records_and_cannot_rejoin_with_them() {
    simulate(1, 0.1, |simulation| async move {
        let mut history = History::start(simulation, 4, true).await;
        history.remove(4).await;
        history.collect().await;
        for _ in 0..4 {
            history.join().await;
        }
        history.run(Event::BootRemoved).await;

        history.cluster.restart_node(4).await;
        sleep(Duration::from_secs(10)).await;
        let exclusion = |history: &History| history.cluster.node(4).local().exclusion();
        assert_eq!(exclusion(&history), Some(Exclusion::RemovedWithRecords));
        history.cluster.change_layout(1, history.cluster.join(4)).await.unwrap();
        sleep(Duration::from_secs(60)).await;
        assert_eq!(exclusion(&history), Some(Exclusion::RemovedWithRecords));

        history.restart_empty(4).await;
        wait_until_stable(&history.cluster).await;
        history.wait_until_ready(4).await;
        history.removed.clear();
        history.run(Event::Collect).await;
    });
}

/// Grows a cluster from one founder without a token, and starts that founder with an empty disk behind a partition.
async fn found_second_cluster(simulation: Simulation) -> History {
    let mut history = History::start(simulation, 1, false).await;
    history.join().await;
    history.join().await;
    history.cluster.isolate(1, true);
    history.restart_empty(1).await;
    sleep(Duration::from_secs(1)).await;
    history
}

#[test]
fn founder_without_token_catches_up_if_it_has_stored_nothing() {
    simulate(1, 0.1, |simulation| async move {
        let mut history = found_second_cluster(simulation).await;
        history.cluster.isolate(1, false);
        history.wait_until_ready(1).await;
        history.run(Event::Collect).await;
    });
}

#[test]
fn founder_of_a_second_cluster_stops_serving() {
    simulate(1, 0.1, |simulation| async move {
        let mut history = found_second_cluster(simulation).await;
        let client = history.pinned(1).await;
        client.set("key0", "second").await.unwrap();
        history.cluster.isolate(1, false);
        sleep(Duration::from_secs(90)).await;

        for _ in 0..2 {
            assert_eq!(history.cluster.node(1).local().exclusion(), Some(Exclusion::SecondCluster));
            client.get("key0").await.unwrap_err();
            history.cluster.crash(1);
            history.cluster.restart_node(1).await;
            sleep(Duration::from_secs(1)).await;
        }
        // Anti-entropy must not fetch the write either.
        sleep(Duration::from_secs(400)).await;
        let found = retry(async || history.client.get("key0").await).await;
        assert_eq!(value(&found), history.model.get("key0"));
    });
}
