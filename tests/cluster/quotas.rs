//! Quotas and eviction on both storage engines, through the command line and the Redis listener.

use dynamomini_wire::status::NodeStatus;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::doctor::doctor;
use crate::ownership::cli;
use crate::processes::{Cluster, eventually, has_redis};
use crate::redis::redis_command;
use crate::resp_client::{Connection, Reply};

async fn start(storage: &str, nodes: &str, settings: &[&str]) -> (Cluster, Connection) {
    let arguments = ["--nodes", nodes, "--storage", storage, "--", "--set=redis.databases=default,limited"];
    let cluster = Cluster::start(&[&arguments, settings].concat()).await;
    let mut redis = Connection::new(TcpStream::connect(cluster.field(0, "redis")).await.unwrap());
    assert_eq!(redis.pipeline(&["SET durable v", "SELECT 1"]).await, [Reply::ok(), Reply::ok()]);
    (cluster, redis)
}

async fn listed(cluster: &Cluster) -> Value {
    let list = cli(cluster, "namespace list").await;
    list["namespaces"].as_array().unwrap().iter().find(|namespace| namespace["name"] == "limited").unwrap().clone()
}

/// Writes keys with `value_len` bytes, in pipelines of 50. All writes must succeed.
async fn fill(redis: &mut Connection, keys: usize, key_len: usize, value_len: usize) {
    let value = "v".repeat(value_len);
    for first in (0..keys).step_by(50) {
        let commands: Vec<String> = (first..first + 50).map(|key| format!("SET {key:0key_len$} {value}")).collect();
        redis.send(&commands).await.unwrap();
        for key in first..first + 50 {
            assert_eq!(redis.receive().await.unwrap(), Reply::ok(), "key {key}");
        }
    }
}

/// Waits until all three nodes report this usage. Each node enforces the quota by its own count.
async fn wait_for_usage(cluster: &Cluster, usage: &str) {
    let expected = format!("max_keys=100,max_bytes=0,{usage}");
    for node in 0..3 {
        let mut redis = Connection::new(TcpStream::connect(cluster.field(node, "redis")).await.unwrap());
        eventually("the keys are counted", async || redis.call("INFO memory").await.to_string().contains(&expected))
            .await;
    }
}

async fn assert_evicted_only_from_the_cache(redis: &mut Connection) {
    let stats = redis.call("INFO stats").await.to_string();
    assert!(stats.contains("evicted_keys:") && !stats.contains("evicted_keys:0"), "{stats}");
    assert_eq!(
        redis.pipeline(&["SELECT 0", "GET durable", "SET new v"]).await,
        [Reply::ok(), Reply::bulk("v"), Reply::ok()]
    );
}

#[tokio::test]
async fn full_namespace_rejects_writes_until_it_becomes_a_cache() {
    for storage in ["embedded"].into_iter().chain(has_redis().then_some("redis")) {
        let (cluster, mut redis) = start(storage, "3", &[]).await;
        cli(&cluster, "namespace create limited --max-keys 100").await;
        wait_for_usage(&cluster, "keys=0,bytes=0").await;
        fill(&mut redis, 100, 3, 7).await;
        wait_for_usage(&cluster, "keys=100,bytes=1000").await;
        assert_eq!(listed(&cluster).await["keys"], 100);
        let reply = redis.call("SET 000 longer-value").await;
        assert_eq!(reply, Reply::ok());
        let reply = redis.call("SET new v").await;
        assert!(reply.is_error_with("OOM") && reply.to_string().contains("100 keys"), "{reply}");
        let is_reported = async || doctor(&cluster).await.iter().any(|finding| finding["finding"] == "quota_full");
        eventually("doctor reports the quota", is_reported).await;

        let changed = cli(&cluster, "namespace set limited --eviction allkeys-lru").await;
        assert_eq!((&changed["max_keys"], &changed["eviction"]), (&json!(100), &json!("allkeys-lru")));
        assert_eq!(redis.call("SET new v").await, Reply::ok());
        assert!(redis.call("CONFIG GET maxmemory-policy").await.to_string().contains("allkeys-lru"));
        fill(&mut redis, 1_000, 4, 7).await;
        let fits = async || matches!(redis.call("DBSIZE").await, Reply::Integer(50..=100));
        eventually("the cache is within its quota", fits).await;
        assert_evicted_only_from_the_cache(&mut redis).await;
        assert!(redis.call("CONFIG GET maxmemory-policy").await.to_string().contains("noeviction"));
    }
}

#[tokio::test]
async fn cache_without_quota_stays_below_the_maxmemory_of_a_redis_engine() {
    if !has_redis() {
        return;
    }
    let (cluster, mut redis) = start("redis", "1", &[]).await;
    assert!(redis_command(&cluster, 0, "CONFIG SET maxmemory 48mb").unwrap().starts_with("+OK"));
    cli(&cluster, "namespace create limited --eviction allkeys-lru").await;
    fill(&mut redis, 15_000, 5, 8_000).await;
    assert_evicted_only_from_the_cache(&mut redis).await;
}

/// The servers stay short of memory because of another namespace. The small keys are the oldest, but their tombstones would
/// be larger than their values.
#[tokio::test]
async fn eviction_from_redis_engines_stops_when_it_frees_nothing() {
    if !has_redis() {
        return;
    }
    let (mut cluster, mut redis) = start("redis", "3", &[]).await;
    cli(&cluster, "namespace create limited --eviction allkeys-lru").await;
    fill(&mut redis, 200, 3, 1).await;
    fill(&mut redis, 50, 4, 1_000).await;
    assert_eq!(redis.call("SELECT 0").await, Reply::ok());
    for key in 0..40 {
        assert_eq!(redis.call(&format!("SETRANGE durable{key} 100000 x")).await, Reply::Integer(100_001));
    }

    cluster.kill(2).await;
    for node in 0..2 {
        let client = cluster.pinned(node).await;
        let misses_peer = |status: NodeStatus| status.peers.iter().any(|peer| peer.state != "up");
        eventually("the outage is noticed", async || client.status(&cluster.name(node)).await.is_ok_and(misses_peer))
            .await;
    }

    assert_eq!(redis.call("SELECT 1").await, Reply::ok());
    let exists = |keys: usize, len: usize| {
        let keys: Vec<String> = (0..keys).map(|key| format!("{key:0len$}")).collect();
        format!("EXISTS {}", keys.join(" "))
    };
    eventually("the large values are evicted", async || {
        for node in 0..2 {
            set_redis_usage(&cluster, node, 82);
        }
        redis.call(&exists(50, 4)).await == Reply::Integer(0)
    })
    .await;
    assert_eq!(redis.call(&exists(200, 3)).await, Reply::Integer(200));
    assert_eq!(redis.pipeline(&["SELECT 0", "SET new v"]).await, [Reply::ok(), Reply::ok()]);
}

/// Sets the `maxmemory` of a node's Redis server, so that the server uses this percentage of it.
fn set_redis_usage(cluster: &Cluster, node: usize, percent: u64) {
    let info = redis_command(cluster, node, "INFO memory").unwrap();
    let used: u64 = info.lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse().unwrap();
    let set = format!("CONFIG SET maxmemory {}", used * 100 / percent);
    assert!(redis_command(cluster, node, &set).unwrap().starts_with("+OK"));
}

#[tokio::test]
async fn atomic_deletes_succeed_above_the_maxmemory_of_a_redis_engine() {
    if !has_redis() {
        return;
    }
    let (cluster, mut redis) = start("redis", "1", &["--set=namespaces.default.atomic=true"]).await;
    assert_eq!(redis.call("SELECT 0").await, Reply::ok());
    fill(&mut redis, 300, 3, 10_000).await;
    assert!(redis_command(&cluster, 0, "CONFIG SET maxmemory 2mb").unwrap().starts_with("+OK"));
    eventually("the store is full", async || redis.call("SET new v").await.is_error_with("OOM")).await;
    eventually("a delete succeeds", async || !redis.call("DEL 000").await.is_error()).await;
    assert_eq!(redis.call("DEL 001 002").await, Reply::Integer(2));
}

#[tokio::test]
async fn backup_keeps_the_quota() {
    let (cluster, _) = start("embedded", "1", &[]).await;
    cli(&cluster, "namespace create limited --max-bytes 1MiB --eviction volatile-ttl").await;
    let backups = cluster.dir().join("backups").display().to_string();
    cli(&cluster, &format!("backup create {backups}")).await;
    cli(&cluster, "namespace drop limited --yes").await;
    cli(&cluster, &format!("backup restore {backups} --create-namespaces")).await;
    let restored = listed(&cluster).await;
    assert_eq!((&restored["max_bytes"], &restored["eviction"]), (&json!(1 << 20), &json!("volatile-ttl")));
}
