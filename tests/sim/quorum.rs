//! Quorum reads and writes under network faults and crashes. The swarm adds disk and clock faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dynamomini::client::{Client, ClientError, GetOptions, PutOptions};
use dynamomini::model::version::Dot;
use dynamomini::storage::{Mutation, StorageKey};
use dynamomini::types::Consistency;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::cluster::{Cluster, address};
use crate::network::{Conditions, Network};
use crate::replicas::records;
use crate::world::{Simulation, seeds, simulate};

/// The writes of one client, and the values that must survive.
#[derive(Default)]
struct Model {
    attempted: BTreeSet<String>,
    /// The acknowledged values of each key. A value is removed from the set once the client sends a write whose context
    /// covers that value, even if the write fails.
    must_survive: BTreeMap<String, BTreeSet<String>>,
    dots: BTreeMap<(String, Dot), String>,
}

/// Runs random reads and writes on a few keys. Some writes use the context of the last read.
async fn work(client: Client, mut rng: StdRng, network: Network, number: usize, steps: usize) -> Model {
    let mut model = Model::default();
    let mut read: BTreeMap<String, (dynamomini::client::CausalContext, Vec<String>)> = BTreeMap::new();
    for step in 0..steps {
        let key = format!("key{}", rng.random_range(0..5));
        if rng.random_bool(0.4) {
            match client.get(key.clone()).await {
                Ok(found) => {
                    let values = found.siblings.iter().map(|sibling| {
                        let value = String::from_utf8(sibling.value.to_vec()).unwrap();
                        let dot = (key.clone(), sibling.dot);
                        let first = model.dots.entry(dot).or_insert_with(|| value.clone());
                        assert_eq!(*first, value, "one dot identifies two values");
                        value
                    });
                    read.insert(key.clone(), (found.context.clone(), values.collect()));
                }
                Err(error) => check_error(&error),
            }
        } else {
            let value = format!("client {number} step {step}");
            let (context, seen) = if rng.random_bool(0.6) { read.remove(&key) } else { None }.unwrap_or_default();
            model.attempted.insert(value.clone());
            let survivors = model.must_survive.entry(key.clone()).or_default();
            survivors.retain(|survivor| !seen.contains(survivor));
            match client.put(key.clone(), value.clone(), PutOptions::after(&context)).await {
                Ok(_) => drop(survivors.insert(value)),
                Err(error) => check_error(&error),
            }
        }
        network.event(&format!("client {number} did step {step}"));
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..100))).await;
    }
    model
}

fn check_error(error: &ClientError) {
    assert!(error.is_retryable(), "network faults must only cause retryable errors: {error}");
}

/// Injects a random sequence of partitions and crashes. At most one node loses its data, so every write that W = 2
/// nodes acknowledged must survive.
async fn faults(cluster: &mut Cluster, mut rng: StdRng) {
    let mut has_lost_disk = false;
    for _ in 0..4 {
        tokio::time::sleep(Duration::from_millis(rng.random_range(500..2_000))).await;
        let victim = rng.random_range(1..=cluster.info.members.len());
        if !has_lost_disk && rng.random_bool(0.3) {
            has_lost_disk = true;
            cluster.network.event(&format!("crash n{victim}"));
            cluster.crash(victim);
            tokio::time::sleep(Duration::from_millis(rng.random_range(100..3_000))).await;
            cluster.start_node(victim).await;
        } else {
            cluster.network.event(&format!("cut n{victim}"));
            cluster.isolate(victim, true);
            tokio::time::sleep(Duration::from_millis(rng.random_range(100..4_000))).await;
            cluster.isolate(victim, false);
        }
    }
}

/// Runs two clients under faults, heals the cluster, and verifies the acknowledged writes. Returns the trace hash.
async fn scenario(simulation: Simulation) -> u64 {
    let rng = |label: &str| simulation.rng(label);
    let mut conditions_rng = rng("conditions");
    let conditions = Conditions {
        latency: Duration::from_micros(conditions_rng.random_range(200..20_000)),
        jitter: Duration::from_millis(2),
        loss: conditions_rng.random_range(0.0..0.1),
        duplication: conditions_rng.random_range(0.0..0.05),
        reordering: conditions_rng.random_range(0.0..0.02),
        blocked: false,
        rate_limit: None,
        bandwidth: None,
    };
    let mut cluster = Cluster::start(simulation.clone(), conditions, 3).await;
    let network = cluster.network.clone();
    let log = std::env::var_os("SIM_LOG");
    if log.is_some() {
        network.enable_log();
    }
    let (one, two) = (cluster.client(1).await, cluster.client(2).await);
    let clients = async {
        tokio::join!(
            work(one.clone(), rng("work 1"), network.clone(), 1, 60),
            work(two, rng("work 2"), network.clone(), 2, 60)
        )
    };
    let ((first, second), ()) = tokio::join!(clients, faults(&mut cluster, rng("faults")));
    tokio::time::sleep(Duration::from_secs(5)).await;
    if let Some(log) = log {
        std::fs::write(log, network.log().join("\n")).unwrap();
    }
    verify(&one, &[first, second]).await;
    network.trace()
}

async fn verify(client: &Client, models: &[Model]) {
    let read_all =
        GetOptions { r: Some(Consistency::All), timeout: Some(Duration::from_secs(30)), ..GetOptions::default() };
    for number in 0..5 {
        let key = format!("key{number}");
        let found = client.get_with(key.clone(), read_all.clone()).await.unwrap();
        let values: Vec<String> =
            found.siblings.iter().map(|sibling| String::from_utf8(sibling.value.to_vec()).unwrap()).collect();
        let unique: BTreeSet<&String> = values.iter().collect();
        assert_eq!(unique.len(), values.len(), "duplicate siblings: {values:?}");
        for value in &values {
            assert!(models.iter().any(|model| model.attempted.contains(value)), "{value} was never written");
        }
        // Accept a missing value if the other client has read it, because that client may then have replaced it.
        for (index, model) in models.iter().enumerate() {
            let other = &models[1 - index];
            for survivor in model.must_survive.get(&key).into_iter().flatten() {
                let seen_by_other = other.dots.iter().any(|((dot_key, _), value)| *dot_key == key && value == survivor);
                assert!(seen_by_other || values.contains(survivor), "{key}: {survivor:?} was lost, found {values:?}");
            }
        }
    }
}

#[test]
fn same_seed_gives_same_trace() {
    let run = |seed| simulate(seed, 0.1, scenario);
    let (first, second) = (run(7), run(7));
    assert_eq!(first, second, "seed 7: the runs differ");
    assert_ne!(first, run(8), "different seeds gave the same trace");
}

/// Verifies that `verify` is able to fail.
#[test]
#[should_panic(expected = "was lost")]
fn verifier_detects_lost_write() {
    simulate(1, 0.1, |simulation| async move {
        let cluster = Cluster::start(simulation.clone(), Conditions::default(), 3).await;
        let client = cluster.client(1).await;
        let mut model = work(client.clone(), simulation.rng("work"), cluster.network.clone(), 1, 20).await;
        let acknowledged: usize = model.must_survive.values().map(BTreeSet::len).sum();
        assert!(acknowledged > 0, "nothing was written");
        model.must_survive.entry("key0".to_owned()).or_default().insert("never written".to_owned());
        verify(&client, &[model, Model::default()]).await;
    });
}

/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn acknowledged_writes_survive() {
    for seed in seeds(100, 20) {
        simulate(seed, 0.1, scenario);
    }
}

/// Reads a value that only one of three replicas has. Returns two counts of the replicas that have the value: one taken
/// right after the read returns, and one taken a second later.
async fn holders_after_read(simulation: Simulation, strict: bool) -> (usize, usize) {
    let cluster = Cluster::start(simulation.clone(), Conditions::default(), 3).await;
    let client = cluster.pinned(1, 1).await;
    client.put("key", "value", PutOptions::default()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let engines = cluster.engines();
    let buckets = || cluster.info.partitions.buckets();
    for number in [2, 3] {
        let engine = &engines[&number];
        let stored = records(engine, buckets()).await;
        assert_eq!(stored.len(), 1, "n{number} never received the record");
        let missed = stored.into_keys().map(|(bucket, key)| Mutation::Delete { slot: StorageKey { bucket, key } });
        engine.write(engine.epoch(), missed.collect()).await.unwrap();
    }
    let holders = async || {
        let mut holders = 0;
        for engine in engines.values() {
            holders += records(engine, buckets()).await.len();
        }
        holders
    };
    // Make a repair take longer than the response to the client.
    for other in [2, 3] {
        cluster.network.set(address(1).ip(), address(other).ip(), |link| link.latency = Duration::from_millis(10));
    }
    let options = GetOptions { r: Some(Consistency::All), strict, ..GetOptions::default() };
    let found = client.get_with("key", options).await.unwrap();
    assert_eq!(found.siblings.len(), 1);
    let immediately = holders().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    (immediately, holders().await)
}

#[test]
fn strict_read_repairs_before_it_returns() {
    let (strict, _) = simulate(1, 0.0, |simulation| holders_after_read(simulation, true));
    let (immediately, afterwards) = simulate(1, 0.0, |simulation| holders_after_read(simulation, false));
    assert!(strict == 3 && immediately == 1 && afterwards > 1, "{strict} {immediately} {afterwards}");
}
