//! One wrong clock does not shorten the life of a key, and its node is not ready.

use std::time::Duration;

use dynamomini::client::PutOptions;
use dynamomini::types::Namespace;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::{Cluster, Setup};
use crate::fixtures::ordinary::{connect_with, millis, start, three_nodes, until_definite};
use crate::resp_client::Reply;
use crate::world::simulate;

const HOUR_MS: i64 = 3_600_000;
const TTL: Duration = Duration::from_secs(60);
/// Commands that give `$k` a TTL of one minute, each on a different path.
const WRITES: [&str; 5] = [
    "SET $k v EX 60",
    "SET $k v NX EX 60",
    "SETEX $k 60 v",
    "SET $k v GET EX 60",
    "EVAL redis.call('SET',KEYS[1],'v')return(redis.call('EXPIRE',KEYS[1],60)) 1 $k",
];

/// Runs a scenario in both kinds of namespace, with a fast and a slow clock. In an atomic namespace, every node has the
/// wrong clock in turn, so that the sequencer has it once.
fn each_case<F: Future<Output = ()>>(scenario: impl Fn(Cluster, usize, i64) -> F + Copy + Send + Sync + 'static) {
    for (is_atomic, wrong) in [(false, 1), (true, 1), (true, 2), (true, 3)] {
        for skew_ms in [2 * HOUR_MS, -2 * HOUR_MS] {
            simulate(1, 0.0, move |simulation| async move {
                let atomic = is_atomic.then(Namespace::default).into_iter().collect();
                let cluster = start(simulation, Setup { atomic, survives_crash: true, ..three_nodes() }).await;
                scenario(cluster, wrong, skew_ms).await;
            });
        }
    }
}

async fn call(cluster: &Cluster, node: usize, command: &str) -> Reply {
    until_definite(&mut cluster.listeners.connection(node), command).await
}

/// Writes keys with a TTL through a node, and returns their names.
async fn write_keys(cluster: &Cluster, node: usize, prefix: &str) -> Vec<String> {
    let mut keys = Vec::new();
    for (index, write) in WRITES.iter().enumerate() {
        keys.push(format!("{prefix}{index}"));
        call(cluster, node, &write.replace("$k", &keys[index])).await;
    }

    let key = format!("{prefix}-native");
    let options = PutOptions { ttl: Some(TTL), ..PutOptions::default() };
    cluster.pinned(usize::from(prefix == "new") + 1, node).await.put(key.clone(), "v", options).await.unwrap();
    keys.push(key);
    keys
}

/// Checks that reads, conditional writes, commands, scans and counts through a node find exactly these keys.
async fn assert_live(cluster: &Cluster, node: usize, keys: &[String]) {
    for key in keys {
        assert_eq!(call(cluster, node, &format!("GET {key}")).await, Reply::bulk("v"), "{key} at n{node}");
        assert_eq!(call(cluster, node, &format!("SET {key} other NX")).await, Reply::Nil, "{key} at n{node}");
        assert_eq!(call(cluster, node, &format!("SETRANGE {key} 0 v")).await, Reply::Integer(1), "{key} at n{node}");
    }
    let Reply::Array(listed) = call(cluster, node, "KEYS *").await else { panic!("KEYS returns an array") };
    assert_eq!(listed.len(), keys.len(), "at n{node}");
    assert_eq!(call(cluster, node, "DBSIZE").await, Reply::Integer(keys.len().try_into().unwrap()), "at n{node}");
}

/// Writes further keys through the node with the wrong clock, and checks all keys until shortly before they expire.
async fn assert_full_life(cluster: &Cluster, wrong: usize, mut keys: Vec<String>, written: Instant) -> Vec<String> {
    assert_live(cluster, wrong, &keys).await;
    keys.extend(write_keys(cluster, wrong, "new").await);
    sleep_until(written + TTL - Duration::from_secs(5)).await;
    for node in cluster.running() {
        assert_live(cluster, node, &keys).await;
    }
    keys
}

fn clock_reason(cluster: &Cluster, node: usize) -> Option<String> {
    cluster.node(node).observer().not_ready_reasons().into_iter().find(|reason| reason.contains("the clock of"))
}

/// Checks that the keys expire on time, and that the node is ready only once its clock is corrected.
async fn assert_outvoted(cluster: &mut Cluster, wrong: usize, skew_ms: i64, keys: &[String]) {
    sleep(TTL).await;
    for key in keys {
        assert_eq!(call(cluster, wrong, &format!("GET {key}")).await, Reply::Nil, "{key}");
    }

    let reason = clock_reason(cluster, wrong).expect("the node must not be ready");
    assert!(reason.contains(if skew_ms > 0 { "ahead of" } else { "behind" }), "{reason}");
    assert!((1..=3).all(|node| cluster.is_ready(node) == (node != wrong)));
    cluster.skew(wrong, 0);
    assert!(cluster.is_ready(wrong));
}

#[test]
fn stepped_clock_is_outvoted() {
    each_case(|mut cluster, wrong, skew_ms| async move {
        let written = Instant::now();
        let keys = write_keys(&cluster, wrong % 3 + 1, "old").await;
        cluster.skew(wrong, skew_ms);
        let keys = assert_full_life(&cluster, wrong, keys, written).await;
        assert_outvoted(&mut cluster, wrong, skew_ms, &keys).await;
    });
}

#[test]
fn clock_that_is_wrong_at_startup_is_outvoted() {
    each_case(|mut cluster, wrong, skew_ms| async move {
        let written = Instant::now();
        let keys = write_keys(&cluster, wrong % 3 + 1, "old").await;
        cluster.stop(wrong).await;
        cluster.skew(wrong, skew_ms);
        cluster.restart_node(wrong).await;
        let keys = assert_full_life(&cluster, wrong, keys, written).await;
        assert_outvoted(&mut cluster, wrong, skew_ms, &keys).await;
    });
}

/// The two remaining nodes cannot tell whose clock is right.
#[test]
fn wrong_clock_shortens_no_life_while_a_node_is_down() {
    each_case(|mut cluster, wrong, skew_ms| async move {
        let written = Instant::now();
        let other = wrong % 3 + 1;
        let down = other % 3 + 1;
        let keys = write_keys(&cluster, other, "old").await;
        cluster.stop(down).await;
        cluster.stop(wrong).await;
        cluster.skew(wrong, skew_ms);
        cluster.restart_node(wrong).await;
        let keys = assert_full_life(&cluster, wrong, keys, written).await;
        assert_eq!([clock_reason(&cluster, wrong), clock_reason(&cluster, other)], [None, None]);

        cluster.skew(wrong, 0);
        assert_live(&cluster, wrong, &keys).await;
    });
}

/// The write is the first request after the step, and the error is too small to make the node unready.
#[test]
fn small_step_does_not_shorten_a_lock() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, three_nodes()).await;
        cluster.skew(1, -500);
        let written = Instant::now();
        assert_eq!(call(&cluster, 1, "SET lock first NX PX 1000").await, Reply::ok());
        sleep_until(written + millis(900)).await;
        cluster.skew(1, 500);
        assert_eq!(call(&cluster, 1, "SET lock second NX PX 1000").await, Reply::Nil);
        sleep(millis(200)).await;
        assert_eq!(call(&cluster, 1, "SET lock second NX PX 1000").await, Reply::ok());
        assert!(cluster.is_ready(1));
    });
}

#[test]
fn isolated_node_does_not_trust_its_clock() {
    for restarts in [false, true] {
        simulate(1, 0.0, move |simulation| async move {
            let mut cluster = start(simulation, Setup { survives_crash: true, ..three_nodes() }).await;
            let value = "v".repeat(100);
            let mut client = connect_with(&cluster, 1, "WRITE all").await;
            assert_eq!(client.call(&format!("SET key {value} EX 600")).await, Reply::ok());
            cluster.isolate(1, true);
            if restarts {
                cluster.stop(1).await;
            }
            cluster.skew(1, HOUR_MS);
            if restarts {
                cluster.restart_node(1).await;
            }
            sleep(TTL).await;

            assert_eq!(cluster.counter(1, "values_stripped").await, 0);
            let reply = connect_with(&cluster, 1, "WRITE one").await.call("SET new v EX 600").await;
            assert_eq!(reply.to_string().contains("to check its clock"), restarts, "{reply}");
            cluster.isolate(1, false);
            assert_eq!(call(&cluster, 1, "GET key").await, Reply::bulk(value));
        });
    }
}

#[test]
fn clients_read_the_cluster_time_at_a_node_with_a_wrong_clock() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, three_nodes()).await;
        cluster.skew(1, HOUR_MS);
        let reported_ms = cluster.pinned(1, 1).await.cluster_time_ms().await.unwrap();
        assert!(reported_ms.abs_diff(cluster.time_at(2).unwrap().earliest_ms) < 100);
    });
}
