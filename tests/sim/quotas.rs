//! Quotas and eviction. The swarm checks them under faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dynamomini::client::{Client, ErrorKind};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::{EvictionPolicy, Namespace};
use dynamomini_common::knobs::Knob;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_resp::Settings;
use dynamomini_storage::{DiskFaults, Durability, Health, MemoryProbe, MemoryUsage};
use dynamomini_wire::examine::ReportScope;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, Setup, address, node};
use crate::fixtures::atomic::{is_page, stored};
use crate::listeners;
use crate::network::Conditions;
use crate::resp_client::{Connection, Reply};
use crate::world::{Simulation, simulate};

/// The time that nodes need to apply a quota, to recount, or to evict.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The latency of a request that waits for no timeout.
const PROMPT: Duration = Duration::from_millis(200);

fn limited() -> Namespace {
    "limited".parse().unwrap()
}

fn settings(max_keys: Option<u64>, max_bytes: Option<u64>, policy: &str) -> NamespaceSettings {
    let mut settings = NamespaceSettings::default();
    (settings.max_keys, settings.max_bytes) = (max_keys, max_bytes);
    settings.eviction = Some(policy.parse().unwrap());
    settings
}

async fn start(simulation: Simulation, nodes: usize, settings: NamespaceSettings) -> (Cluster, Client, Connection) {
    let durability = Some(Durability::EveryBatch);
    let setup = Setup { nodes, strict: true, durability, survives_crash: true, ..Setup::default() };
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    sleep(SETTLE_TIME).await;
    let client = cluster.client(1).await;
    client.create_namespace(limited(), None, settings).await.unwrap();
    sleep(SETTLE_TIME).await;
    let redis = connect(&cluster, 1);
    (cluster, client.in_namespace(limited()), redis)
}

/// Connects to a listener that maps the keys `limited:*` to the namespace with the quota.
fn connect(cluster: &Cluster, number: usize) -> Connection {
    let prefixes = vec![("limited:".to_owned(), limited())];
    cluster.configure_listener(number, Settings { prefixes, ..listeners::settings() });
    cluster.listeners.connection(number)
}

async fn set_all(redis: &mut Connection, prefix: &str, count: usize, options: &str) {
    for index in 0..count {
        assert_eq!(redis.call(&format!("SET {prefix}{index} v{options}")).await, Reply::ok(), "{prefix}{index}");
        sleep(Duration::from_millis(20)).await;
    }
}

async fn count_live(redis: &mut Connection, prefix: &str, count: usize) -> usize {
    let mut live = 0;
    for index in 0..count {
        live += usize::from(redis.call(&format!("GET {prefix}{index}")).await == Reply::bulk("v"));
    }
    live
}

/// Checks whether the first node reports a quota to `doctor`.
async fn reports_quota(cluster: &Cluster) -> bool {
    let client = cluster.client(2).await;
    let details = client.report(&node(1), ReportScope::Health).await.unwrap().details;
    client.close().await;
    !details.tight_quotas.is_empty()
}

async fn assert_over_quota(redis: &mut Connection, command: &str, limit: &str) {
    let reply = timeout(PROMPT, redis.call(command)).await.expect(command);
    assert!(reply.is_error_with("OOM") && reply.to_string().contains(limit), "{command:.60}: {reply}");
}

#[test]
fn key_quota_rejects_only_new_keys_of_its_namespace() {
    simulate(1, 0.0, |simulation| async move {
        let (mut cluster, client, mut redis) = start(simulation, 3, settings(Some(10), None, "noeviction")).await;
        set_all(&mut redis, "limited:", 10, "").await;
        for is_restarted in [false, true] {
            if is_restarted {
                for number in 1..=3 {
                    cluster.stop(number).await;
                    cluster.restart_node(number).await;
                    sleep(SETTLE_TIME).await;
                }
                redis = connect(&cluster, 1);
            }
            for command in ["SET limited:new v", "SET limited:new v NX EX 1", "INCR limited:new", "SADD limited:new v"]
            {
                assert_over_quota(&mut redis, command, "10 keys").await;
            }
            let error = client.set("new", "v").await.unwrap_err();
            assert!(error.kind() == ErrorKind::Limit && !error.may_have_applied(), "{error}");
            assert_eq!(redis.call("MSET other v limited:0 longer").await, Reply::ok());
        }

        assert_eq!(redis.call("DEL limited:0").await, Reply::Integer(1));
        sleep(PROMPT).await;
        assert_eq!(redis.call("SET limited:brief v EX 2").await, Reply::ok());
        sleep(PROMPT).await;
        assert_over_quota(&mut redis, "SET limited:new v", "10 keys").await;
        sleep(SETTLE_TIME).await;
        assert_eq!(redis.call("SET limited:new v").await, Reply::ok());

        client.alter_namespace(limited(), settings(Some(u64::MAX), None, "noeviction")).await.unwrap();
        set_all(&mut redis, "limited:more", 10, "").await;
    });
}

#[test]
fn byte_quota_rejects_growth_and_reports_usage() {
    simulate(1, 0.0, |simulation| async move {
        let (cluster, client, mut redis) = start(simulation, 3, settings(None, Some(1_000), "noeviction")).await;
        assert_eq!(redis.call(&format!("SET limited:a {}", "x".repeat(891))).await, Reply::ok());
        sleep(PROMPT).await;
        for command in ["SET limited:b", "APPEND limited:a"] {
            assert_over_quota(&mut redis, &format!("{command} {}", "x".repeat(101)), "--max-bytes").await;
        }

        let report = client.namespaces().await.unwrap();
        let usage = report.namespaces.iter().find(|info| info.name == limited()).unwrap().usage.unwrap();
        assert_eq!((usage.keys, usage.bytes), (1, 900));
        assert_eq!(cluster.metric_sum(2, "dynamomini_namespace_bytes").await, 900.0);

        assert_eq!(redis.call("SET limited:a v").await, Reply::ok());
        sleep(PROMPT).await;
        assert_eq!(redis.call(&format!("SET limited:b {}", "x".repeat(101))).await, Reply::ok());
    });
}

#[test]
fn quota_is_reported_before_writes_fail() {
    for (policy, expected) in [("noeviction", true), ("allkeys-lru", false)] {
        simulate(1, 0.0, move |simulation| async move {
            let (cluster, _, mut redis) = start(simulation, 3, settings(Some(20), None, policy)).await;
            set_all(&mut redis, "limited:", 18, "").await;
            assert_eq!(reports_quota(&cluster).await, expected, "{policy}");
        });
    }
}

#[test]
fn cache_keeps_the_keys_that_are_read() {
    for (nodes, is_one_down) in [(3, false), (3, true), (5, false)] {
        simulate(1, 0.0, move |simulation| async move {
            let (mut cluster, _, mut redis) = start(simulation, nodes, settings(Some(100), None, "allkeys-lru")).await;
            if is_one_down {
                cluster.crash(3);
                sleep(3 * SETTLE_TIME).await;
            }
            set_all(&mut redis, "durable", 10, "").await;
            set_all(&mut redis, "limited:hot", 10, "").await;
            for round in 0..20 {
                set_all(&mut redis, &format!("limited:cold{round}/"), 20, "").await;
                // The reads go to one node, and the other nodes evict too.
                count_live(&mut redis, "limited:hot", 10).await;
            }
            sleep(SETTLE_TIME).await;

            let hot = count_live(&mut redis, "limited:hot", 10).await;
            let mut live = hot;
            for round in 0..20 {
                live += count_live(&mut redis, &format!("limited:cold{round}/"), 20).await;
            }
            let evicted = evicted_keys(&cluster).await;
            // With more than N nodes, each node estimates the usage from about 60 keys.
            let max = if nodes > 3 { 110 } else { 100 };
            assert!(hot == 10 && (70..=max).contains(&live), "{nodes} nodes keep {live} keys, and {hot} hot ones");
            assert_eq!(evicted, (410 - live) as f64);
            assert_eq!(count_live(&mut redis, "durable", 10).await, 10);
        });
    }
}

/// The writes need only the local replica, whereas each eviction takes round trips.
#[test]
fn writes_without_consensus_wait_for_eviction() {
    simulate(1, 0.0, |simulation| async move {
        let (cluster, _, mut redis) = start(simulation, 3, settings(Some(500), None, "allkeys-lru")).await;
        for other in [2, 3] {
            let latency = Duration::from_millis(50);
            cluster.network.set_both(address(1).ip(), address(other).ip(), |link| link.latency = latency);
        }
        assert!(!redis.call("CONSISTENCY WRITE one").await.is_error());
        for first in (0..1_500).step_by(50) {
            let commands: Vec<String> = (first..first + 50).map(|key| format!("SET limited:{key} v")).collect();
            assert_eq!(redis.pipeline(&commands).await, vec![Reply::ok(); 50]);
            sleep(Duration::from_millis(5)).await;
        }
        let keys = cluster.metric_sum(1, "dynamomini_namespace_keys").await;
        assert!(keys < 1_100.0, "the cache holds {keys} keys");
    });
}

/// The third node looks healthy, but its evictions are late, and after its pause it lacks the keys that it has missed.
#[test]
fn cache_keeps_its_quota_while_an_owner_lags() {
    const QUOTA: u32 = 600_000;
    simulate(1, 0.0, |simulation| async move {
        let (cluster, _, mut redis) = start(simulation, 3, settings(None, Some(QUOTA.into()), "allkeys-lru")).await;
        for other in [1, 2] {
            let latency = Duration::from_millis(100);
            cluster.network.set_both(address(3).ip(), address(other).ip(), |link| link.latency = latency);
        }

        let value = "x".repeat(4_000);
        for round in 0..140 {
            match round {
                50 => cluster.pause(3),
                90 => cluster.resume(3),
                _ => {}
            }
            let commands: Vec<String> = (0..5).map(|key| format!("SET limited:{round}/{key} {value}")).collect();
            assert_eq!(redis.pipeline(&commands).await, vec![Reply::ok(); 5]);
            // The margin is 11%, and a round adds 3%. A few rounds pass while the pause is undetected, after waiting a second.
            let used = used_bytes(&cluster, 1).await / f64::from(QUOTA);
            assert!(used < 1.25, "the cache holds {used} times its quota in round {round}");
        }

        sleep(2 * SETTLE_TIME).await;
        let used = used_bytes(&cluster, 1).await / f64::from(QUOTA);
        assert!((0.7..=1.0).contains(&used), "the cache holds {used} times its quota");
    });
}

#[test]
fn value_that_can_never_fit_evicts_nothing() {
    for is_atomic in [false, true] {
        simulate(1, 0.0, move |simulation| async move {
            let mut settings = settings(None, Some(20_000), "allkeys-lru");
            settings.atomic = Some(is_atomic);
            let (cluster, client, mut redis) = start(simulation, 3, settings).await;
            if is_atomic {
                cluster.wait_until_atomic(&[limited()]).await;
            }
            set_all(&mut redis, "limited:", 20, "").await;
            let part = "x".repeat(12_000);
            assert_eq!(redis.call(&format!("SET limited:large {part}")).await, Reply::ok());

            let members = format!(" {}", "x".repeat(100)).repeat(300);
            for command in [
                format!("SET limited:new {part}{part}"),
                format!("APPEND limited:large {part}"),
                format!("RPUSH limited:list{members}"),
            ] {
                assert_over_quota(&mut redis, &command, "--max-bytes").await;
            }
            assert_eq!(client.set("new", part.repeat(2)).await.unwrap_err().kind(), ErrorKind::Limit);
            sleep(SETTLE_TIME).await;
            assert_eq!(count_live(&mut redis, "limited:", 20).await, 20);
        });
    }
}

async fn start_atomic(simulation: Simulation, max_bytes: u64, policy: &str) -> (Cluster, Connection) {
    let mut settings = settings(None, Some(max_bytes), policy);
    settings.atomic = Some(true);
    let (cluster, _, redis) = start(simulation, 3, settings).await;
    cluster.wait_until_atomic(&[limited()]).await;
    sleep(SETTLE_TIME).await;
    (cluster, redis)
}

/// Returns a command that adds elements of 100 bytes to a list.
fn push(key: &str, bytes: usize) -> String {
    format!("RPUSH {key}{}", format!(" {}", "x".repeat(100)).repeat(bytes / 100))
}

async fn used_bytes(cluster: &Cluster, number: usize) -> f64 {
    cluster.metric_sum(number, "dynamomini_namespace_bytes").await
}

async fn evicted_keys(cluster: &Cluster) -> f64 {
    let mut evicted = 0.0;
    for number in cluster.running() {
        evicted += cluster.metric_sum(number, "dynamomini_evicted_keys_total").await;
    }
    evicted
}

/// A client writes paged collections as fast as it can, until it has written four times the quota.
#[test]
fn atomic_cache_of_collections_keeps_up_with_its_writer() {
    const QUOTA: u32 = 1_000_000;
    simulate(1, 0.0, |simulation| async move {
        let (cluster, mut redis) = start_atomic(simulation, QUOTA.into(), "allkeys-lru").await;
        let mut peak: f64 = 0.0;
        for first in (0..660).step_by(5) {
            let commands: Vec<String> = (first..first + 5).map(|key| push(&format!("limited:{key}"), 6_000)).collect();
            assert_eq!(redis.pipeline(&commands).await, vec![Reply::Integer(60); 5]);
            peak = peak.max(used_bytes(&cluster, 1).await / f64::from(QUOTA));
        }
        assert!(peak < 1.15, "the cache has held {peak} times its quota");

        sleep(Duration::from_secs(1)).await;
        let used = used_bytes(&cluster, 1).await / f64::from(QUOTA);
        assert!((0.9..=1.0).contains(&used), "the cache holds {used} times its quota");
        let roots = stored(&cluster, 1, |key| InternalKey::of(key) == Some(InternalKey::Root)).await;
        assert_eq!(roots as f64, 660.0 - evicted_keys(&cluster).await);
    });
}

/// The pages of an expired collection remain until the next sweep.
#[test]
fn expired_collection_displaces_no_live_keys() {
    simulate(1, 0.0, |simulation| async move {
        let (cluster, mut redis) = start_atomic(simulation, 100_000, "allkeys-lru").await;
        assert_eq!(redis.call(&push("limited:report", 80_000)).await, Reply::Integer(800));
        assert_eq!(redis.call("PEXPIRE limited:report 500").await, Reply::Integer(1));
        sleep(Duration::from_secs(2)).await;
        assert!(stored(&cluster, 1, is_page).await > 0);

        for key in 0..80 {
            assert_eq!(redis.call(&format!("SET limited:{key} {}", "x".repeat(1_000))).await, Reply::ok());
        }
        sleep(SETTLE_TIME).await;
        assert_eq!(evicted_keys(&cluster).await, 0.0);
    });
}

/// The expired keys took most of the quota, and the new ones follow at once. Only a scan finds the longer TTL.
#[test]
fn expired_keys_neither_reject_writes_nor_evict() {
    for (policy, ttl) in [("noeviction", 2), ("allkeys-lru", 2), ("noeviction", 100)] {
        simulate(1, 0.0, move |simulation| async move {
            let (cluster, _, mut redis) = start(simulation, 3, settings(Some(20), None, policy)).await;
            set_all(&mut redis, "limited:old", 15, &format!(" EX {ttl}")).await;
            sleep(Duration::from_secs(ttl)).await;

            // Some of these writes replace an expired key.
            set_all(&mut redis, "limited:new", 15, "").await;
            set_all(&mut redis, "limited:old", 5, "").await;
            sleep(PROMPT).await;
            assert_eq!(evicted_keys(&cluster).await, 0.0);
            assert_eq!(cluster.metric_sum(1, "dynamomini_namespace_keys").await, 20.0);
        });
    }
}

/// The keys expire over ten minutes, which is longer than a summary lists them, and the lists hold only a few keys each.
#[test]
fn count_usage_and_events_agree_with_a_scan() {
    const KEYS: usize = 600;
    simulate(1, 0.0, |simulation| async move {
        Knob::ListingSize.shrink(1_000);
        let mut cluster = crate::fixtures::atomic::start(simulation, 3).await;
        let quota = settings(Some(1_000), None, "noeviction");
        cluster.client(1).await.alter_namespace(Namespace::default(), quota).await.unwrap();
        let mut subscriber = cluster.listeners.connection(1);
        assert_eq!(subscriber.call("CONFIG SET notify-keyspace-events Ex").await, Reply::ok());
        assert!(!subscriber.call("SUBSCRIBE __keyevent@0__:expired").await.is_error());

        // Ten keys expire every ten seconds, and the checks fall between those times.
        let mut redis = cluster.listeners.connection(1);
        let began = tokio::time::Instant::now();
        let commands: Vec<String> = (0..KEYS).map(|key| format!("SET {key} v EX {}", 10 + key / 10 * 10)).collect();
        assert_eq!(redis.pipeline(&commands).await, vec![Reply::ok(); KEYS]);

        let mut events = 0;
        for minute in 1..=10 {
            if minute == 4 || minute == 7 {
                let restarted = if minute == 4 { 2 } else { 3 };
                cluster.crash(restarted);
                cluster.restart_node(restarted).await;
            }
            let check_at = began + Duration::from_secs(60 * minute + 5);
            while tokio::time::timeout_at(check_at, subscriber.receive()).await.is_ok() {
                events += 1;
            }

            let live = KEYS - 60 * usize::try_from(minute).unwrap();
            assert_eq!(events, KEYS - live, "the events after minute {minute}");
            for number in 1..=3 {
                let usage = cluster.metric_sum(number, "dynamomini_namespace_keys").await;
                assert_eq!(usage.to_string(), live.to_string(), "the usage at n{number} after minute {minute}");
            }
            assert_eq!(redis.call("DBSIZE").await, Reply::Integer(live.try_into().unwrap()));
            let Reply::Array(listed) = redis.call("KEYS *").await else { panic!("KEYS failed") };
            assert_eq!(listed.len(), live);
        }
    });
}

#[test]
fn flushed_keys_displace_no_live_keys() {
    simulate(1, 0.0, |simulation| async move {
        Knob::ListingSize.shrink(100);
        let cluster = crate::fixtures::atomic::start(simulation, 3).await;
        let mut redis = cluster.listeners.connection(1);
        let pairs: Vec<String> = (0..1_000).map(|key| format!("old{key} v")).collect();
        assert_eq!(redis.call(&format!("MSET {}", pairs.join(" "))).await, Reply::ok());
        let quota = settings(Some(1_000), None, "volatile-ttl");
        cluster.client(1).await.alter_namespace(Namespace::default(), quota).await.unwrap();
        sleep(SETTLE_TIME).await;

        assert_eq!(redis.call("FLUSHDB").await, Reply::ok());
        let commands: Vec<String> = (0..500).map(|key| format!("SET new{key} v EX 1000")).collect();
        assert_eq!(redis.pipeline(&commands).await, vec![Reply::ok(); 500]);
        sleep(SETTLE_TIME).await;
        assert_eq!(evicted_keys(&cluster).await, 0.0);
    });
}

/// The records of a removal are stored only after its reply.
#[test]
fn removal_makes_room_for_the_next_command() {
    simulate(1, 0.0, |simulation| async move {
        let durability = Some(Durability::EveryBatch);
        let setup = Setup { nodes: 3, atomic: [Namespace::default()].into(), durability, ..Setup::default() };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let quota = settings(Some(3), None, "noeviction");
        cluster.client(1).await.alter_namespace(Namespace::default(), quota).await.unwrap();
        sleep(SETTLE_TIME).await;

        for number in 1..=3 {
            let slow = Some((Duration::from_millis(5), Duration::from_millis(10)));
            cluster.host(number).disk.set_faults(DiskFaults { slow, ..DiskFaults::default() });
        }
        let mut redis = cluster.listeners.connection(1);
        for removal in ["DEL a b c", "FLUSHDB"] {
            assert_eq!(redis.call("MSET a v b v c v").await, Reply::ok());
            sleep(PROMPT).await;
            assert!(redis.call("SET new v").await.is_error_with("OOM"));
            assert!(!redis.call(removal).await.is_error());
            assert_eq!(redis.call("SET new v").await, Reply::ok(), "{removal}");
            assert_eq!(redis.call("DEL new").await, Reply::Integer(1));
        }
    });
}

/// The other two owners acknowledge the deletes before the node that checks the next write has stored them.
#[test]
fn flush_makes_room_on_a_slow_node() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        sleep(SETTLE_TIME).await;
        let quota = settings(Some(3), None, "noeviction");
        cluster.client(1).await.alter_namespace(Namespace::default(), quota).await.unwrap();
        sleep(SETTLE_TIME).await;

        let mut redis = cluster.listeners.connection(1);
        set_all(&mut redis, "old", 3, "").await;
        let slow = Some((Duration::from_millis(20), Duration::from_millis(30)));
        cluster.host(1).disk.set_faults(DiskFaults { slow, ..DiskFaults::default() });
        assert_eq!(redis.call("FLUSHDB").await, Reply::ok());
        assert_eq!(redis.call("SET new v").await, Reply::ok());
    });
}

#[test]
fn collection_counts_for_as_long_as_a_key_refers_to_it() {
    simulate(1, 0.0, |simulation| async move {
        let (mut cluster, mut redis) = start_atomic(simulation, 100_000, "noeviction").await;
        assert_eq!(redis.call(&push("limited:a", 80_000)).await, Reply::Integer(800));
        assert_eq!(redis.call("RENAME limited:a limited:b").await, Reply::ok());
        sleep(PROMPT).await;
        let used = used_bytes(&cluster, 2).await;
        assert!((80_000.0..90_000.0).contains(&used), "{used} bytes");

        // A node that restarts finds the same size in its store.
        cluster.stop(2).await;
        cluster.restart_node(2).await;
        sleep(SETTLE_TIME).await;
        assert_eq!(used_bytes(&cluster, 2).await, used);

        let another = push("limited:c", 80_000);
        assert!(redis.call(&another).await.is_error_with("OOM"));
        let replies = redis.pipeline(&["MULTI", "DEL limited:b", &another, "EXEC"]).await;
        assert_eq!(replies[3].to_string(), "[1 800]");
    });
}

#[test]
fn memory_usage_agrees_with_the_quota() {
    simulate(1, 0.0, |simulation| async move {
        let (cluster, mut redis) = start_atomic(simulation, 1_000_000, "noeviction").await;
        let members: Vec<String> = (0..400).map(|number| format!("{number} {number:0100}")).collect();
        // A sample would miss the one large element.
        let uneven = format!("{} {}", push("limited:a", 40_000), "x".repeat(40_000));
        for command in [uneven, format!("ZADD limited:a {}", members.join(" "))] {
            assert!(!redis.call(&command).await.is_error());
            sleep(SETTLE_TIME).await;
            let used = used_bytes(&cluster, 1).await;
            for options in ["", " SAMPLES 0", " SAMPLES 50"] {
                let reply = redis.call(&format!("MEMORY USAGE limited:a{options}")).await.to_string();
                let share = reply.parse::<f64>().unwrap() / used;
                assert!((0.85..=1.0).contains(&share), "{command:.5}{options}: {reply} of {used} bytes");
            }
            assert_eq!(redis.call("DEL limited:a").await, Reply::Integer(1));
        }
    });
}

#[test]
fn collection_cannot_outgrow_its_cache_in_small_steps() {
    simulate(1, 0.0, |simulation| async move {
        let (cluster, mut redis) = start_atomic(simulation, 50_000, "allkeys-lru").await;
        for _ in 0..4 {
            assert!(!redis.call(&push("limited:list", 10_000)).await.is_error());
            sleep(PROMPT).await;
        }
        assert_over_quota(&mut redis, &push("limited:list", 10_000), "--max-bytes").await;
        sleep(SETTLE_TIME).await;
        assert_eq!(evicted_keys(&cluster).await, 0.0);
    });
}

#[test]
fn eviction_reads_no_values() {
    simulate(1, 0.0, |simulation| async move {
        let (cluster, client, mut redis) = start(simulation, 3, settings(Some(100), None, "allkeys-lru")).await;
        // The values fit into the first log file, which therefore needs no cleaning.
        for key in 0..4 {
            assert_eq!(redis.call(&format!("SET limited:{key} {}", "x".repeat(5_000))).await, Reply::ok());
        }
        sleep(SETTLE_TIME).await;
        let bytes_read = || (1..=3).map(|number| cluster.host(number).disk.bytes_read()).sum::<u64>();
        let before = bytes_read();
        client.alter_namespace(limited(), settings(Some(1), None, "allkeys-lru")).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert!(evicted_keys(&cluster).await >= 3.0);
        assert!(bytes_read() - before < 5_000, "{} bytes were read", bytes_read() - before);
    });
}

/// The disks are short of space while a node is down. A tombstone with its hint is larger than a small value.
#[test]
fn eviction_stops_when_it_frees_nothing() {
    simulate(1, 0.0, |simulation| async move {
        let (mut cluster, _, mut redis) = start(simulation, 3, settings(None, None, "allkeys-lru")).await;
        set_all(&mut redis, "limited:small", 20, "").await;
        for key in ["limited:large", "durable"] {
            for index in 0..20 {
                assert_eq!(redis.call(&format!("SET {key}{index} {}", "x".repeat(5_000))).await, Reply::ok());
            }
        }
        cluster.crash(3);
        sleep(3 * SETTLE_TIME).await;
        for number in cluster.running() {
            cluster.host(number).disk.limit_capacity(40_000);
        }
        sleep(6 * SETTLE_TIME).await;
        assert_eq!(evicted_keys(&cluster).await, 20.0);
        assert_eq!(count_live(&mut redis, "limited:small", 20).await, 20);
    });
}

/// The node that is short of memory coordinates none of the writes.
#[test]
fn cache_leaves_the_memory_of_any_owner_to_other_namespaces() {
    for is_atomic in [false, true] {
        simulate(1, 0.0, move |simulation| async move {
            let mut settings = settings(None, None, "allkeys-lru");
            settings.atomic = Some(is_atomic);
            let (mut cluster, _, mut redis) = start(simulation, 3, settings).await;
            if is_atomic {
                cluster.wait_until_atomic(&[limited()]).await;
            }
            let used_mib = Arc::new(AtomicU64::new(100));
            let measured = used_mib.clone();
            let measure =
                move || Some(MemoryUsage { used: measured.load(Ordering::Relaxed) << 20, limit: 1_000 << 20 });
            cluster.stop(3).await;
            cluster.host(3).disk.set_memory_probe(MemoryProbe::new(measure));
            cluster.restart_node(3).await;
            sleep(SETTLE_TIME).await;

            used_mib.store(850, Ordering::Relaxed);
            assert_eq!(redis.call("SET limited:old v").await, Reply::ok());
            sleep(SETTLE_TIME).await;
            let reply = redis.call("SET limited:new v").await;
            assert!(reply.is_error_with("OOM") && reply.to_string().contains("close to its memory limit"), "{reply}");
            for command in ["SET durable v", "SET limited:old w"] {
                assert_eq!(redis.call(command).await, Reply::ok());
            }

            used_mib.store(100, Ordering::Relaxed);
            sleep(2 * SETTLE_TIME).await;
            assert_eq!(redis.call("SET limited:new v").await, Reply::ok());
        });
    }
}

/// Writes new keys until most stores stay full. A full disk accepts writes until its preallocated files are used up, and
/// again after the cleaner has reclaimed some of them.
async fn fill_disks(cluster: &Cluster, redis: &mut Connection, written: &mut usize) {
    loop {
        // The reserve of a simulated disk is smaller than the changes that a busy register carries.
        sleep(PROMPT).await;
        *written += 1;
        if redis.call(&format!("SET limited:{written} {}", "x".repeat(1_000))).await.is_error() {
            sleep(2 * SETTLE_TIME).await;
            let engines = cluster.engines().into_values();
            if engines.filter(|engine| matches!(engine.health(), Health::ReadOnly { .. })).count() >= 2 {
                return;
            }
        }
    }
}

#[test]
fn removals_succeed_on_full_disks() {
    for (is_atomic, full_nodes) in [(false, 3), (true, 3), (true, 2)] {
        simulate(1, 0.0, move |simulation| async move {
            let mut settings = NamespaceSettings::default();
            settings.atomic = Some(is_atomic);
            let (cluster, _, mut redis) = start(simulation, 3, settings).await;
            if is_atomic {
                cluster.wait_until_atomic(&[limited()]).await;
            }
            assert_eq!(redis.call(&push("limited:list", 5_000)).await, Reply::Integer(50));
            assert_eq!(redis.call("SET limited:key v").await, Reply::ok());
            for number in 1..=full_nodes {
                cluster.host(number).disk.set_faults(DiskFaults { full: true, ..DiskFaults::default() });
            }

            let mut written = 0;
            for (command, expected) in [
                ("LTRIM limited:list 1 -1", "OK"),
                ("EXPIRE limited:key 1000", "1"),
                ("LLEN limited:list", "49"),
                ("DEL limited:key", "1"),
            ] {
                fill_disks(&cluster, &mut redis, &mut written).await;
                assert_eq!(redis.call(command).await.to_string(), expected, "atomic: {is_atomic}, {command}");
            }
            if is_atomic {
                fill_disks(&cluster, &mut redis, &mut written).await;
                let reply = redis.call("SET limited:new v").await;
                assert!(reply.is_error_with("OOM"), "{reply}");
            }
        });
    }
}

#[test]
fn volatile_ttl_evicts_the_keys_that_expire_first() {
    simulate(1, 0.0, |simulation| async move {
        let (_cluster, client, mut redis) = start(simulation, 3, settings(Some(90), None, "volatile-ttl")).await;
        set_all(&mut redis, "limited:kept", 15, "").await;
        set_all(&mut redis, "limited:long", 15, " EX 10000").await;
        set_all(&mut redis, "limited:short", 200, " EX 1000").await;
        sleep(SETTLE_TIME).await;
        assert_eq!(count_live(&mut redis, "limited:long", 15).await, 15);
        assert!(count_live(&mut redis, "limited:short", 200).await <= 60);

        // Keys without a TTL are never evicted, so they can fill the cache.
        client.alter_namespace(limited(), settings(Some(3), None, "volatile-ttl")).await.unwrap();
        sleep(2 * SETTLE_TIME).await;
        assert_eq!(count_live(&mut redis, "limited:kept", 15).await, 15);
        assert_over_quota(&mut redis, "SET limited:new v", "finds no key to evict").await;
        let info = client.namespaces().await.unwrap().namespaces.into_iter().find(|info| info.name == limited());
        assert_eq!(info.unwrap().quota.eviction, EvictionPolicy::VolatileTtl);
    });
}

#[test]
fn volatile_cache_is_limited_if_few_keys_have_a_ttl() {
    simulate(1, 0.0, |simulation| async move {
        let (_cluster, _, mut redis) = start(simulation, 3, settings(Some(50), None, "volatile-lru")).await;
        for index in 0..1_000 {
            redis.call(&format!("SET limited:{index} v{}", if index % 4 == 0 { " EX 1000" } else { "" })).await;
            sleep(Duration::from_millis(5)).await;
        }
        let live = count_live(&mut redis, "limited:", 1_000).await;
        assert!((50..100).contains(&live), "{live} keys");
    });
}

#[test]
fn evicted_key_does_not_return_with_a_node_that_missed_the_eviction() {
    simulate(1, 0.0, |simulation| async move {
        let (mut cluster, _, mut redis) = start(simulation, 3, settings(Some(30), None, "allkeys-lru")).await;
        set_all(&mut redis, "limited:old", 10, "").await;
        cluster.crash(3);
        sleep(3 * SETTLE_TIME).await;
        set_all(&mut redis, "limited:new", 200, "").await;
        sleep(SETTLE_TIME).await;
        assert_eq!(count_live(&mut redis, "limited:old", 10).await, 0);

        cluster.crash(2);
        cluster.restart_node(3).await;
        sleep(3 * SETTLE_TIME).await;
        for index in 0..10 {
            let reply = connect(&cluster, 3).call(&format!("EXISTS limited:old{index}")).await;
            assert_eq!(reply, Reply::Integer(0));
        }
    });
}
