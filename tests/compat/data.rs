//! Data and backups written by each release: the current program must read all of it and be able to modify it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{BatchPut, CausalContext, Client, Found, GetOptions, PutOptions};
use dynamomini::types::Consistency;

use crate::processes::{Cluster, PROGRAM, eventually, has_redis};
use crate::released::{B06A88B, Release, run, test_each_release};
use crate::resp;

const KEYS: usize = 150;
const SETTINGS: [&str; 3] = ["--", "--set", "namespaces.recent.conflict=last-write-wins"];
const DECADE: Duration = Duration::from_secs(3650 * 24 * 3600);

/// Redis commands that store counters, locks and collections.
const REDIS_WRITES: &[&str] = &[
    "INCRBY r:counter 24",
    "INCR r:counter",
    "SET r:lock holder NX EX 300000000",
    "SET r:deleted x NX",
    "DEL r:deleted",
    "SET r:expired x PX 1",
    "SET r:mixed 5",
    "INCR r:mixed",
    "SET r:mixed 100",
    "HSET r:hash a 1 b 2",
    "SADD r:set a b",
    "RPUSH r:list b a c",
    "ZADD r:zset 1.5 a -2 b",
];
/// Commands that read and modify those values, with their responses. Together they leave the values as they were.
const REDIS_CHECKS: &[(&str, &str)] = &[
    ("MGET r:counter r:lock r:deleted r:expired r:mixed", "25 holder (nil) (nil) 100"),
    ("EXPIRE r:lock 100 NX", "0"),
    ("SET r:lock other NX", "(nil)"),
    ("SET r:deleted y NX", "OK"),
    ("DEL r:deleted", "1"),
    ("INCR r:counter", "26"),
    ("DECR r:counter", "25"),
    ("HGETALL r:hash", "a 1 b 2"),
    ("SMISMEMBER r:set a b c", "1 1 0"),
    ("RPUSH r:list d", "4"),
    ("RPOP r:list", "d"),
    ("LRANGE r:list 0 -1", "b a c"),
    ("ZRANGE r:zset 0 -1 WITHSCORES", "b -2 a 1.5"),
];

test_each_release!(embedded_store_is_readable, redis_store_is_readable);

/// The sorted values of a key, with their expiry times.
type Values = Vec<(Bytes, Option<u64>)>;

/// The expected contents of the cluster, by namespace and key.
#[derive(Default)]
struct Stored(BTreeMap<(&'static str, Bytes), Values>);

fn key(number: usize) -> Bytes {
    // Some keys are not valid UTF-8.
    if number.is_multiple_of(5) {
        Bytes::from(vec![0, 255, u8::try_from(number).unwrap()])
    } else {
        format!("user/{number:04}").into()
    }
}

fn value(seed: usize, len: usize) -> Bytes {
    (0..len).map(|index| u8::try_from((index * 7 + seed * 13 + index / 251) % 256).unwrap()).collect()
}

fn values(found: &Found) -> Values {
    let mut values: Values = found.siblings.iter().map(|sibling| (sibling.value.clone(), sibling.expires_at)).collect();
    values.sort();
    values
}

/// Compares values, with a tolerance for expiry times. An earlier release recomputed the expiry time from the TTL
/// whenever it retried a write, so the replicas' expiry times may differ.
fn values_match(one: &Values, other: &Values) -> bool {
    const TOLERANCE_MS: u64 = 60_000;
    let expiries_match = |one: &Option<u64>, other: &Option<u64>| match (one, other) {
        (Some(one), Some(other)) => one.abs_diff(*other) < TOLERANCE_MS,
        _ => one == other,
    };
    one.len() == other.len()
        && one.iter().zip(other).all(|(one, other)| one.0 == other.0 && expiries_match(&one.1, &other.1))
}

fn in_namespace(client: &Client, namespace: &str) -> Client {
    client.in_namespace(namespace.parse().unwrap())
}

impl Stored {
    /// Writes keys in both namespaces. Every seventh key expires in ten years.
    async fn fill(&mut self, client: &Client, keys: std::ops::Range<usize>) {
        for namespace in ["default", "recent"] {
            let item = |number: usize| BatchPut {
                key: key(number),
                value: Some(value(number, number * 13 % 1500)),
                context: CausalContext::default(),
                ttl: (number.is_multiple_of(7)).then_some(DECADE),
                condition: None,
            };
            let written = in_namespace(client, namespace)
                .multi_put(keys.clone().map(item).collect(), PutOptions::default())
                .await;
            written.into_iter().for_each(|written| drop(written.unwrap()));
            keys.clone().for_each(|number| drop(self.0.insert((namespace, key(number)), Values::new())));
        }
    }

    /// Adds siblings, deleted keys and a large value.
    async fn add_special_cases(&mut self, cluster: &Cluster) {
        let (one, other) = (cluster.pinned(0).await, cluster.pinned(1).await);
        for number in 0..10 {
            let cart = Bytes::from(format!("cart/{number}"));
            let seen = one.put(cart.clone(), "base", PutOptions::default()).await.unwrap().context;
            one.put(cart.clone(), "left", PutOptions::after(&seen)).await.unwrap();
            other.put(cart.clone(), "right", PutOptions::after(&seen)).await.unwrap();
            self.0.insert(("default", cart), Values::new());
        }
        for number in (1..40).step_by(3) {
            let seen = one.get(key(number)).await.unwrap().context;
            one.delete(key(number), PutOptions::after(&seen)).await.unwrap();
        }
        one.put("large", value(1, 300_000), PutOptions::default()).await.unwrap();
        self.0.insert(("default", "large".into()), Values::new());
    }

    /// Reads all keys and records the results as the expected contents.
    async fn record_contents(&mut self, client: &Client) {
        for ((namespace, key), expected) in &mut self.0 {
            *expected = values(&in_namespace(client, namespace).get(key.clone()).await.unwrap());
        }
        let count = |values: usize| self.0.values().filter(|stored| stored.len() == values).count();
        assert!(count(2) == 10 && count(0) == 13 && count(1) > KEYS, "{} {} {}", count(2), count(1), count(0));
        assert!(self.0.values().flatten().any(|(_, expires)| expires.is_some()));
    }

    /// Verifies all keys through each node.
    async fn check(&self, cluster: &Cluster, when: &str) {
        for node in 0..cluster.size() {
            let client = cluster.pinned(node).await;
            for ((namespace, key), expected) in &self.0 {
                let found = in_namespace(&client, namespace).get(key.clone()).await.unwrap();
                assert!(
                    values_match(&values(&found), expected),
                    "{when}, through {node}: {namespace} {key:?} is {found:?}"
                );
            }
            client.close().await;
        }
    }

    /// Overwrites, deletes and adds some keys.
    async fn modify(&mut self, client: &Client) {
        for ((namespace, key), expected) in self.0.iter_mut().step_by(3) {
            let client = in_namespace(client, namespace);
            let seen = client.get(key.clone()).await.unwrap().context;
            if expected.len() == 1 {
                client.delete(key.clone(), PutOptions::after(&seen)).await.unwrap();
                expected.clear();
            } else {
                client.put(key.clone(), "settled", PutOptions::after(&seen)).await.unwrap();
                *expected = vec![("settled".into(), None)];
            }
        }
        client.put("new", "new", PutOptions::default()).await.unwrap();
        self.0.insert(("default", "new".into()), vec![("new".into(), None)]);
    }
}

/// Waits until no node has undelivered hints.
async fn wait_for_hint_delivery(cluster: &Cluster) {
    let client = cluster.client().await;
    for node in 0..cluster.size() {
        eventually("all hints are delivered", async || {
            client.status(&cluster.name(node)).await.is_ok_and(|status| status.hints_counted && status.hints == 0)
        })
        .await;
    }
    client.close().await;
}

async fn write_redis_values(cluster: &Cluster) {
    for command in REDIS_WRITES {
        resp::call(cluster.field(0, "redis"), command).await.unwrap_or_else(|error| panic!("{command}: {error}"));
    }
}

async fn check_redis_values(cluster: &Cluster) {
    for node in 0..cluster.size() {
        for (command, expected) in REDIS_CHECKS {
            let response = resp::call(cluster.field(node, "redis"), command).await.map_err(|error| error.to_string());
            assert_eq!(response.as_deref(), Ok(*expected), "node {node}: {command}");
        }
    }
}

async fn store_is_readable(release: &Release, storage: &str) {
    let arguments = [&["--storage", storage][..], &SETTINGS].concat();
    let mut cluster = Cluster::start_from(release.program(), &arguments).await;
    let client = cluster.client().await;
    let mut stored = Stored::default();
    stored.fill(&client, 0..KEYS).await;
    stored.add_special_cases(&cluster).await;
    if release.serves_redis {
        write_redis_values(&cluster).await;
    }
    // Killing a node leaves its log without a clean shutdown, and makes the other nodes store hints for that node.
    cluster.kill(2).await;
    stored.fill(&client, KEYS..KEYS + 30).await;
    stored.record_contents(&client).await;
    client.close().await;
    assert!(cluster.terminate().await.success(), "{}", cluster.dev_output());

    PROGRAM.clone_into(&mut cluster.program);
    cluster.restart_dev(&[]).await;
    stored.check(&cluster, "after the upgrade").await;
    if release.serves_redis {
        check_redis_values(&cluster).await;
    }
    wait_for_hint_delivery(&cluster).await;
    let all = GetOptions { r: Some(Consistency::All), ..GetOptions::default() };
    let client = cluster.client().await;
    let late = client.get_with(key(KEYS + 1), all).await.unwrap();
    assert!(values_match(&values(&late), &stored.0[&("default", key(KEYS + 1))]), "{late:?}");
    stored.modify(&client).await;
    client.close().await;

    assert!(cluster.terminate().await.success(), "{}", cluster.dev_output());
    cluster.restart_dev(&[]).await;
    stored.check(&cluster, "after a restart").await;
    if release.serves_redis {
        check_redis_values(&cluster).await;
    }
}

async fn embedded_store_is_readable(release: &Release) {
    store_is_readable(release, "embedded").await;
}

async fn redis_store_is_readable(release: &Release) {
    if has_redis() {
        store_is_readable(release, "redis").await;
    }
}

/// Restores a full and an incremental backup made by the release into an empty cluster.
async fn backup_is_restorable(release: &Release) {
    let dir = tempfile::tempdir().unwrap();
    let backups = dir.path().to_str().unwrap();
    let arguments = [&["--storage", "memory"][..], &SETTINGS].concat();

    let source = Cluster::start_from(release.program(), &arguments).await;
    let client = source.client().await;
    let mut stored = Stored::default();
    stored.fill(&client, 0..KEYS).await;
    write_redis_values(&source).await;
    run(release.program(), &source.client_config(), &["backup", "create", backups]).await;
    // Only the incremental backup has the siblings, the deletions and the large value.
    stored.add_special_cases(&source).await;
    run(release.program(), &source.client_config(), &["backup", "create", backups]).await;
    stored.record_contents(&client).await;
    client.close().await;
    drop(source);

    let restored = Cluster::start(&arguments).await;
    for subcommand in ["list", "verify", "restore"] {
        run(PROGRAM, &restored.client_config(), &["backup", subcommand, backups]).await;
    }
    stored.check(&restored, "after the restore").await;
    check_redis_values(&restored).await;
}

/// Only this release is tested, because earlier releases cannot make backups.
#[tokio::test]
async fn backup_of_b06a88b_is_restorable() {
    backup_is_restorable(&B06A88B).await;
}
