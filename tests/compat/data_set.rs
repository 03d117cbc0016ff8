//! The data set that each release has stored in its `data.tar.xz`: how to write it, and how to check it.
//!
//! The archives cannot be written again, so only add to the data set, and check an addition only for the releases that
//! have it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{BatchPut, CausalContext, Client, GetOptions, PutOptions};
use dynamomini::types::Consistency;
use dynamomini_transport::{TlsFiles, TlsMaterial};
use futures_util::{StreamExt, stream};
use ring::digest::{SHA256, digest};
use rustix::process::Signal;

use crate::processes::{Cluster, program_path, send_signal};
use crate::released::{D87AF99, Release, run};
use crate::resp::redis;
use crate::{atomic_data, or_map_data, stream_data};

/// The setting that creates the second namespace of the data set.
pub(crate) const NAMESPACE_SETTING: &str = "--set=namespaces.lww.conflict=last-write-wins";
const NAMESPACES: [&str; 2] = ["default", "lww"];
const USERS: usize = 250;
const CARTS: usize = 12;
const COLD_KEYS: u8 = 25;
const DECADE: Duration = Duration::from_secs(3650 * 24 * 3600);
/// The data set was written within this time after the recorded start.
const WRITE_DURATION: Duration = Duration::from_secs(60);

fn user_key(number: usize) -> Bytes {
    // Some keys are not valid UTF-8.
    if number.is_multiple_of(5) {
        [&[0, 255, u8::try_from(number).unwrap()], "süß".as_bytes()].concat().into()
    } else {
        format!("user:{number:04}").into()
    }
}

fn user_value(namespace: &str, number: usize) -> Bytes {
    incompressible(&format!("{namespace}{number}"), number * 13 % 1500)
}

fn user_expires(number: usize) -> bool {
    number.is_multiple_of(7)
}

/// Returns the users that are deleted from the default namespace.
fn deleted_users() -> impl Iterator<Item = usize> {
    (1..40_usize).step_by(4).filter(|number| !number.is_multiple_of(5))
}

/// Returns the values of a cart. Every second cart has siblings.
fn cart_values(number: usize) -> Vec<Bytes> {
    ["left", "right"].iter().take(1 + number % 2).map(|side| format!("{side} {number}").into()).collect()
}

fn large_value() -> Bytes {
    incompressible("large", 300_000)
}

/// Returns the keys and values that the log cleaner moves to survivor files.
fn cold_writes() -> impl Iterator<Item = (String, Vec<u8>)> {
    (0..COLD_KEYS).map(|number| (format!("cold:{number}"), vec![number; 60_000]))
}

/// Returns the keys and values that were written after n3 had been killed.
fn late_writes(release: &Release) -> Vec<(Bytes, Bytes)> {
    let (numbers, text) =
        if release.name == D87AF99.name { (0..40, "late") } else { (1..31, "written while n3 was down") };
    numbers.map(|number| (format!("late:{number}").into(), format!("{text} {number}").into())).collect()
}

fn incompressible(seed: &str, len: usize) -> Bytes {
    let block = |offset: usize| digest(&SHA256, format!("{seed}:{offset}").as_bytes()).as_ref().to_vec();
    (0..len).step_by(32).flat_map(block).take(len).collect()
}

/// Returns the elements of each Redis collection.
fn members() -> Vec<String> {
    (0..300).map(|number| format!("m{number:03}")).collect()
}

fn hash_fields() -> String {
    members().iter().map(|member| format!("{member} {}", member.to_uppercase())).collect::<Vec<_>>().join(" ")
}

/// Returns the members of the sorted set with their scores, lowest score first.
fn scored_members() -> Vec<(String, f64)> {
    let scored = members().into_iter().zip(0..300_i32).map(|(member, index)| (member, f64::from(-index) / 4.0));
    scored.rev().collect()
}

fn in_namespace(client: &Client, namespace: &str) -> Client {
    client.in_namespace(namespace.parse().unwrap())
}

/// Writes the plain values, the Redis values, the catalog, the atomic namespaces and the streams.
pub(crate) async fn write_base(cluster: &Cluster) {
    let client = cluster.client().await;
    for namespace in NAMESPACES {
        let item = |number| BatchPut {
            key: user_key(number),
            value: Some(user_value(namespace, number)),
            context: CausalContext::default(),
            ttl: user_expires(number).then_some(DECADE),
            condition: None,
        };
        let items = (0..USERS).map(item).collect();
        for outcome in in_namespace(&client, namespace).multi_put(items, PutOptions::default()).await {
            outcome.unwrap();
        }
    }
    client.close().await;

    let members = members().join(" ");
    let scored: Vec<String> = scored_members().iter().map(|(member, score)| format!("{score} {member}")).collect();
    for commands in [
        "INCRBY r:counter 24; INCR r:counter",
        "SET r:lock holder NX EX 300000000",
        "SET r:deleted x NX; DEL r:deleted",
        "SET r:expired x PX 1",
        "SET r:mixed 5; INCR r:mixed; SET r:mixed 100",
        &format!("HSET r:hash {}", hash_fields()),
        &format!("SADD r:set {members}"),
        &format!("RPUSH r:list {members}"),
        &format!("ZADD r:zset {}", scored.join(" ")),
        "SET {user1}:a 1; SET {user1}:b 2",
        "SELECT 3; SET {user1}:name in-database-3",
    ] {
        redis(cluster, 0, commands).await;
    }

    let certs = cluster.dir().join("certs").display().to_string();
    for line in [
        "namespace create orders -n 2 --conflict last-write-wins --sloppy false",
        "set --namespace orders order:1 paid",
        "namespace create reused",
        "set --namespace reused old dropped",
        "namespace drop reused --yes",
        "namespace create reused",
        "set --namespace reused new kept",
        "certs client leaked --grant default:* --dir CERTS",
        "certs revoke CERTS/leaked.crt --dir CERTS",
    ] {
        let arguments: Vec<String> = line.split(' ').map(|word| word.replace("CERTS", &certs)).collect();
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        run(&cluster.program, &cluster.client_config(), &arguments).await;
    }
    atomic_data::write(cluster).await;
    stream_data::write(cluster).await;
}

/// Adds siblings, an `OrMap` and a large value, and deletes some keys.
pub(crate) async fn write_special_cases(cluster: &Cluster) {
    let clients = [cluster.pinned(0).await, cluster.pinned(1).await];
    let client = &clients[0];
    for number in 0..CARTS {
        let key = format!("cart:{number}");
        let seen = client.put(key.clone(), "base", PutOptions::default()).await.unwrap().context;
        for (client, value) in clients.iter().zip(cart_values(number)) {
            client.put(key.clone(), value, PutOptions::after(&seen)).await.unwrap();
        }
    }
    for key in deleted_users().map(user_key) {
        let seen = client.get(key.clone()).await.unwrap().context;
        client.delete(key, PutOptions::after(&seen)).await.unwrap();
    }
    client.put("large", large_value(), PutOptions::default()).await.unwrap();
    or_map_data::write(cluster).await;
}

/// Writes values with garbage between them, and then enough garbage to start the cleaner. This leaves survivor files and
/// bridges in the logs.
pub(crate) async fn write_garbage(cluster: &Cluster) {
    let client = cluster.client().await;
    for (key, value) in cold_writes() {
        client.set(key, value).await.unwrap();
        client.set("hot", vec![0; 200_000]).await.unwrap();
    }
    for _ in 0..100 {
        client.set("hot", vec![0; 200_000]).await.unwrap();
    }
    client.delete("hot", PutOptions::default()).await.unwrap();
    client.close().await;
}

/// Kills n3 and writes more keys. This leaves the log of n3 without a clean shutdown, and hints on the other nodes.
pub(crate) async fn write_late(cluster: &mut Cluster, release: &Release) {
    let client = cluster.pinned(0).await;
    cluster.kill(2).await;
    for (key, value) in late_writes(release) {
        client.put(key, value, PutOptions::default()).await.unwrap();
    }
    client.close().await;
}

/// Commits the last changes, and kills n1 and n2 before they can complete the background work. n3 must be down.
pub(crate) async fn commit_and_crash(cluster: &mut Cluster) {
    tokio::join!(stream_data::start_large_changes(cluster), atomic_data::commit_last_transaction(cluster));
    for node in [0, 1] {
        send_signal(cluster.pid(node, "pid"), Signal::KILL);
    }
    cluster.terminate().await;
}

/// The expected state of one key.
#[derive(Default)]
struct Entry {
    /// The sorted values.
    values: Vec<Bytes>,
    /// Whether the values were written with a TTL of [`DECADE`].
    expires: bool,
}

impl Entry {
    fn single(value: impl Into<Bytes>) -> Self {
        Self { values: vec![value.into()], expires: false }
    }
}

/// The expected contents of a cluster that holds the data set of a release.
pub(crate) struct Expected<'a> {
    release: &'a Release,
    /// The time since the Unix epoch at which the release began to write the data set.
    written_at: Duration,
    entries: BTreeMap<(&'static str, Bytes), Entry>,
    /// Whether the nodes were killed after [`stream_data::start_large_changes`].
    has_large_changes: bool,
}

impl<'a> Expected<'a> {
    /// Describes the data set without the late writes.
    pub(crate) fn new(release: &'a Release, written_at: Duration) -> Self {
        let mut entries = BTreeMap::new();
        for namespace in NAMESPACES {
            for number in 0..USERS {
                let entry = Entry { values: vec![user_value(namespace, number)], expires: user_expires(number) };
                entries.insert((namespace, user_key(number)), entry);
            }
        }
        entries.extend(deleted_users().map(|number| (("default", user_key(number)), Entry::default())));
        for number in 0..CARTS {
            let entry = Entry { values: cart_values(number), expires: false };
            entries.insert(("default", format!("cart:{number}").into()), entry);
        }
        entries.insert(("default", "large".into()), Entry::single(large_value()));
        if release.has_catalog {
            entries.insert(("orders", "order:1".into()), Entry::single("paid"));
            entries.insert(("reused", "new".into()), Entry::single("kept"));
            entries.insert(("reused", "old".into()), Entry::default());
        }
        Self { release, written_at, entries, has_large_changes: false }
    }

    /// Expects one more key in the default namespace.
    pub(crate) fn add(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.entries.insert(("default", key.into()), Entry::single(value));
    }

    /// Expects the writes that n3 missed.
    pub(crate) fn add_late_writes(&mut self) {
        late_writes(self.release).into_iter().for_each(|(key, value)| self.add(key, value));
    }

    /// Expects the values that [`write_garbage`] keeps.
    pub(crate) fn add_cold_writes(&mut self) {
        for (key, value) in cold_writes() {
            self.add(key, value);
        }
    }

    /// Expects the changes after which the remaining nodes were killed.
    pub(crate) fn add_last_changes(&mut self) {
        self.has_large_changes = self.release.has_streams;
        for (key, value) in atomic_data::LAST_TRANSACTION {
            self.entries.insert((atomic_data::NAMESPACE, key.into()), Entry::single(value));
        }
    }

    /// Verifies all keys and Redis values through each node.
    pub(crate) async fn check(&self, cluster: &Cluster, when: &str) {
        for node in 0..cluster.size() {
            let client = cluster.pinned(node).await;
            self.check_keys(&client, None, &format!("{when}, through node {node}")).await;
            client.close().await;
            if self.release.serves_redis {
                self.check_redis_values(cluster, node).await;
            }
            if self.release.has_atomic {
                atomic_data::check(cluster, node).await;
            }
            if self.release.has_streams {
                stream_data::check(cluster, node).await;
            }
            if self.release.has_or_map {
                or_map_data::check(cluster, node).await;
            }
            if self.has_large_changes {
                stream_data::check_large_changes(cluster, node).await;
            }
        }
    }

    /// Verifies all keys with reads from `r` replicas.
    pub(crate) async fn check_keys(&self, client: &Client, r: Option<Consistency>, when: &str) {
        let expiry = self.written_at + DECADE..self.written_at + DECADE + WRITE_DURATION;
        let check = async |((namespace, key), entry): (&(&str, Bytes), &Entry)| {
            let options = GetOptions { r, ..GetOptions::default() };
            let found = in_namespace(client, namespace).get_with(key.clone(), options).await.unwrap();
            let mut values: Vec<Bytes> = found.siblings.iter().map(|sibling| sibling.value.clone()).collect();
            values.sort();
            let expiries_match = found.siblings.iter().all(|sibling| match sibling.expires_at {
                Some(at) => entry.expires && expiry.contains(&Duration::from_millis(at)),
                None => !entry.expires,
            });
            assert!(values == entry.values && expiries_match, "{when}: {namespace} {key:?} is {found:?}");
        };
        stream::iter(&self.entries).for_each_concurrent(16, check).await;
    }

    /// Reads and modifies the Redis values. Together, the commands leave the values as they were.
    async fn check_redis_values(&self, cluster: &Cluster, node: usize) {
        let (members, fields) = (members().join(" "), hash_fields());
        let scored: Vec<String> = scored_members().iter().map(|(member, score)| format!("{member} {score}")).collect();
        let scored = scored.join(" ");
        let mut checks = vec![
            ("MGET r:counter r:lock r:deleted r:expired r:mixed", "25 holder (nil) (nil) 100"),
            ("EXPIRE r:lock 100 NX; SET r:lock other NX", "0 (nil)"),
            ("SET r:deleted y NX; DEL r:deleted", "OK 1"),
            ("INCR r:counter; DECR r:counter", "26 25"),
            ("HGETALL r:hash", &fields),
            ("SMEMBERS r:set", &members),
            ("SMISMEMBER r:set m000 m299 m300", "1 1 0"),
            ("RPUSH r:list last; RPOP r:list", "301 last"),
            ("LRANGE r:list 0 -1", &members),
            ("ZRANGE r:zset 0 -1 WITHSCORES", &scored),
        ];
        if self.release.has_catalog {
            checks.extend([("MGET {user1}:a {user1}:b", "1 2"), ("SELECT 3; GET {user1}:name", "OK in-database-3")]);
        }
        for (commands, expected) in checks {
            assert_eq!(redis(cluster, node, commands).await, expected, "node {node}: {commands}");
        }
    }

    /// Overwrites, deletes and adds some keys.
    pub(crate) async fn modify(&mut self, client: &Client) {
        let modify = async |((namespace, key), entry): (&(&str, Bytes), &mut Entry)| {
            let client = in_namespace(client, namespace);
            let seen = client.get(key.clone()).await.unwrap().context;
            if entry.values.len() == 1 {
                client.delete(key.clone(), PutOptions::after(&seen)).await.unwrap();
                *entry = Entry::default();
            } else {
                client.put(key.clone(), "settled", PutOptions::after(&seen)).await.unwrap();
                *entry = Entry::single("settled");
            }
        };
        stream::iter(self.entries.iter_mut().step_by(3)).for_each_concurrent(16, modify).await;
        client.put("new", "new", PutOptions::default()).await.unwrap();
        self.add("new", "new");
    }
}

/// Checks that the revoked certificate of the data set is listed and rejected.
pub(crate) async fn check_revocation(cluster: &Cluster) {
    let listed = run(program_path(), &cluster.client_config(), &["certs", "revocations"]).await;
    assert!(listed.contains("leaked"), "{listed}");

    let file = |name: &str| cluster.dir().join("certs").join(name);
    let files = TlsFiles { ca: file("ca.crt"), cert: file("leaked.crt"), key: file("leaked.key") };
    let builder = Client::builder(TlsMaterial::load(&files).unwrap()).node(cluster.field(0, "quic"));
    let error = builder.connect().await.expect_err("a revoked certificate was accepted").to_string();
    assert!(error.contains("revoked"), "{error}");
}
