//! A real node under a memory limit.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use rustix::process::Signal;
use tokio::net::TcpStream;

use crate::doctor::doctor;
use crate::processes::{Cluster, eventually, has_redis, send_signal};
use crate::resp_client::{Connection, Reply};

/// Returns a key that takes about 2 KB in the index.
fn key(number: usize) -> String {
    format!("{number:02000}")
}

fn launch_with_limit(cluster: &mut Cluster, limit_mib: u32) {
    cluster.launch_wrapped(0, &["env", &format!("DYNAMOMINI_STORAGE_MEMORY_LIMIT_MIB={limit_mib}")]);
}

/// Returns the most memory that a node has used, without its mapped program file.
fn peak_mib(cluster: &Cluster, node: usize) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(node, "pid"))).unwrap();
    let kib = |field| -> u64 {
        let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
        line.split_whitespace().next().unwrap().parse().unwrap()
    };
    (kib("VmHWM:") - kib("RssFile:")) / 1024
}

#[tokio::test]
async fn node_rejects_new_keys_at_its_limit_and_reports_what_it_needs() {
    let mut cluster = Cluster::start(&["--nodes", "1"]).await;
    cluster.kill(0).await;
    launch_with_limit(&mut cluster, 64);
    cluster.wait_until_connected().await;
    let client = cluster.client().await;
    client.set("old", "1").await.unwrap();

    let writer = cluster.builder().timeout(Duration::from_secs(3)).connect().await.unwrap();
    for first in (0..).step_by(200) {
        assert!(first < 64_000, "twice the limit was written without a rejection");
        let results = join_all((first..first + 200).map(|number| writer.set(key(number), "x"))).await;
        if results.iter().any(|result| result.as_ref().is_err_and(|error| error.to_string().contains("out of memory")))
        {
            break;
        }
    }

    assert!(doctor(&cluster).await.iter().any(|finding| finding["finding"] == "memory_low"));
    client.set("old", "2").await.unwrap();
    assert_eq!(client.get("old").await.unwrap().siblings[0].value, "2");
    client.remove("old").await.unwrap();

    cluster.kill(0).await;
    launch_with_limit(&mut cluster, 24);
    let log = PathBuf::from(cluster.field(0, "dir")).join("node.log");
    eventually("the node reports the memory that it needs", async || {
        std::fs::read_to_string(&log).unwrap().contains("not enough memory for the index: it needs about")
    })
    .await;
}

/// Each of the scripts alone may use a quarter of the node's memory.
#[tokio::test]
async fn runaway_scripts_stay_within_the_memory_limit() {
    const LIMIT_MIB: u64 = 512;
    for storage in ["embedded"].into_iter().chain(has_redis().then_some("redis")) {
        let limit = format!("--set=storage.memory_limit_mib={LIMIT_MIB}");
        let cluster = Cluster::start(&["--nodes", "1", "--storage", storage, "--", &limit]).await;
        let address = cluster.field(0, "redis");
        let run_scripts = async |number| {
            let mut redis = Connection::new(TcpStream::connect(address).await.unwrap());
            for _ in 0..2 {
                let reply = redis.call(&format!("EVAL local\ts='x'\twhile\ttrue\tdo\ts=s..s\tend 1 k{number}")).await;
                assert!(matches!(reply, Reply::Error(_)), "{reply}");
            }
        };
        join_all((0..16).map(run_scripts)).await;

        let peak_mib = peak_mib(&cluster, 0);
        assert!(peak_mib <= LIMIT_MIB, "the node used {peak_mib} MiB with {storage} storage");
    }
}

/// A node misses the deletes of large values, and then gets their tombstones in one batch. Redis sends it the whole values.
#[tokio::test]
async fn batch_of_deletes_from_redis_takes_little_memory() {
    const LIMIT_MIB: u64 = 128;
    if !has_redis() {
        return;
    }
    let limit = format!("--set=storage.memory_limit_mib={LIMIT_MIB}");
    let cluster = Cluster::start(&["--nodes", "3", "--storage", "redis", "--", &limit]).await;
    let mut redis = Connection::new(TcpStream::connect(cluster.field(0, "redis")).await.unwrap());
    let keys: Vec<String> = (0..64).map(|key| format!("k{key}")).collect();
    for key in &keys {
        assert_eq!(redis.call(&format!("SETRANGE {key} 1500000 x")).await, Reply::Integer(1_500_001));
    }

    let client = cluster.pinned(0).await;
    let has_hints = async || client.status(&cluster.name(0)).await.ok().map(|status| status.hints > 0);
    send_signal(cluster.pid(2, "pid"), Signal::STOP);
    let delete = format!("DEL {}", keys.join(" "));
    eventually("the keys are deleted", async || !redis.call(&delete).await.is_error()).await;
    eventually("hints are stored", async || has_hints().await == Some(true)).await;
    send_signal(cluster.pid(2, "pid"), Signal::CONT);
    eventually("the hints are delivered", async || has_hints().await == Some(false)).await;
    let peak_mib = peak_mib(&cluster, 2);
    assert!(peak_mib <= LIMIT_MIB / 2, "the node used {peak_mib} MiB");
}

/// The values that the clients request at once are twice as large as a node's memory. The fourth node owns only some.
#[tokio::test]
async fn burst_of_large_reads_stays_within_the_memory_limit() {
    const LIMIT_MIB: u64 = 160;
    const KEYS: usize = 8;
    for storage in ["embedded"].into_iter().chain(has_redis().then_some("redis")) {
        let limit = format!("--set=storage.memory_limit_mib={LIMIT_MIB}");
        // The reads wait for memory in turn, which takes long on a busy machine.
        let [request, replica] = ["--set=timeouts.request_ms=120000", "--set=timeouts.replica_ms=60000"];
        let cluster = Cluster::start(&["--nodes", "4", "--storage", storage, "--", &limit, request, replica]).await;
        let connect = async || Connection::new(TcpStream::connect(cluster.field(3, "redis")).await.unwrap());
        let mut writer = connect().await;
        for key in 0..KEYS {
            assert_eq!(writer.call(&format!("SETRANGE k{key} 3000000 x")).await, Reply::Integer(3_000_001));
        }

        let read = async |number: usize| connect().await.call(&format!("GETRANGE k{} -1 -1", number % KEYS)).await;
        let replies = join_all((0..112).map(read)).await;
        assert_eq!(replies.iter().find(|reply| **reply != Reply::bulk("x")), None, "{storage} storage");
        for node in 0..4 {
            let peak_mib = peak_mib(&cluster, node);
            assert!(peak_mib <= LIMIT_MIB, "node {node} used {peak_mib} MiB with {storage} storage");
        }
    }
}

/// Each command has a few bytes, but its round has a value of 3 MB in memory several times.
#[tokio::test]
async fn burst_of_large_updates_stays_within_the_memory_limit() {
    const LIMIT_MIB: u64 = 160;
    const KEYS: usize = 24;
    let limit = format!("--set=storage.memory_limit_mib={LIMIT_MIB}");
    // The rounds wait for memory in turn, which takes long on a busy machine.
    let [request, replica] = ["--set=timeouts.request_ms=120000", "--set=timeouts.replica_ms=60000"];
    let cluster = Cluster::start(&["--nodes", "3", "--", &limit, request, replica]).await;
    for (command, length) in [("SETRANGE k{} 3000000 x", 3_000_001), ("APPEND k{} x", 3_000_002)] {
        let update = async |key: usize| {
            let mut redis = Connection::new(TcpStream::connect(cluster.field(0, "redis")).await.unwrap());
            redis.call(&command.replace("{}", &key.to_string())).await
        };
        assert_eq!(join_all((0..KEYS).map(update)).await, vec![Reply::Integer(length); KEYS]);
        for node in 0..3 {
            let peak_mib = peak_mib(&cluster, node);
            assert!(peak_mib <= LIMIT_MIB, "node {node} used {peak_mib} MiB for {command}");
        }
    }
}
