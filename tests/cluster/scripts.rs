//! Lua scripts on real threads. `tests/sim/scripts.rs` tests the behavior that does not depend on threads.

use tokio::net::TcpStream;

use crate::processes::{Cluster, eventually};
use crate::resp_client::{Connection, Reply};

#[tokio::test]
async fn slow_script_blocks_only_its_key_and_can_be_killed() {
    // The node has only one network thread. If the script ran on that thread, it would block the whole node and this
    // test would fail.
    let settings =
        ["--set=runtime.threads=1", "--set=redis.script_timeout_ms=60000", "--set=timeouts.request_ms=90000"];
    let cluster = Cluster::start(&[&["--nodes", "1", "--storage", "memory", "--"][..], &settings].concat()).await;
    let connect = async || Connection::new(TcpStream::connect(cluster.field(0, "redis")).await.unwrap());
    let (mut slow, mut other) = (connect().await, connect().await);

    let endless = "redis.call('incr',KEYS[1]);redis.log(3,'looping');repeat\tpcall(error)\tuntil\tfalse";
    slow.send(&[format!("EVAL {endless} 1 slow"), "GET slow".to_owned()]).await.unwrap();
    let log = std::path::Path::new(cluster.field(0, "dir")).join("node.log");
    eventually("the script runs", async || std::fs::read_to_string(&log).unwrap().contains("looping")).await;

    let replies = other.pipeline(&["INCR fast", "EVAL return\tredis.call('incr',KEYS[1]) 1 fast"]).await;
    assert_eq!(replies, [1, 2].map(Reply::Integer));
    eventually("the script is killed", async || other.call("SCRIPT KILL").await == Reply::ok()).await;

    let killed = slow.receive().await.unwrap();
    assert!(killed.is_error_with("ERR the script wrote nothing because it was killed"), "{killed}");
    assert_eq!(slow.receive().await.unwrap(), Reply::Nil);
    assert!(other.call("SCRIPT KILL").await.is_error_with("NOTBUSY"));
}

/// Runs until it is aborted.
const ENDLESS: &str = "EVAL redis.call('incr','count');repeat\tuntil\tfalse 0";

// Workers wait at every node. Their commands must not start another sequencer, which would abort the script.
#[tokio::test]
async fn atomic_script_outlasts_the_request_timeout() {
    let arguments = ["--atomic", "--storage", "memory", "--", "--set=cluster.partitions=32"];
    let cluster = Cluster::start(&arguments).await;
    let connect = async |node| Connection::new(TcpStream::connect(cluster.field(node, "redis")).await.unwrap());
    let work = async |node| loop {
        let mut worker = connect(node).await;
        while worker.send(&["BRPOP jobs 1"]).await.is_ok()
            && let Ok(reply) = worker.receive().await
        {
            assert!(!reply.is_error(), "{reply}");
        }
    };

    // These writes time out behind the script, which closes their connections.
    let write = async |node| loop {
        let mut writer = connect(node).await;
        while writer.send(&["INCR heartbeats"]).await.is_ok() && writer.receive().await.is_ok() {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };

    let scenario = async {
        // The limit changes on the sequencer, whichever node that is.
        for node in 0..3 {
            let mut client = connect(node).await;
            assert_eq!(client.call(&format!("CONFIG SET script-timeout-ms {}", 100 + node)).await, Reply::ok());
            let reply = client.call(ENDLESS).await.to_string();
            assert!(reply.contains(&format!("time limit of {} ms", 100 + node)), "{reply}");
        }

        let mut client = connect(0).await;
        assert_eq!(client.call("CONFIG SET script-timeout-ms 7000").await, Reply::ok());
        let reply = client.call(ENDLESS).await.to_string();
        assert!(reply.contains("time limit of 7000 ms"), "{reply}");

        assert_eq!(client.call("CONFIG SET script-timeout-ms 0").await, Reply::ok());
        assert!(client.call("CONFIG GET script-timeout-ms").await.to_string().contains("30000"));
        for node in 0..3 {
            let mut killer = connect(node).await;
            client.send(&[ENDLESS]).await.unwrap();
            eventually("the script is killed", async || killer.call("SCRIPT KILL").await == Reply::ok()).await;
            let reply = client.receive().await.unwrap();
            assert!(reply.is_error_with("ERR the script wrote nothing because it was killed"), "{reply}");
        }
        assert_eq!(client.call("GET count").await, Reply::Nil);
    };
    tokio::select! {
        biased;
        () = scenario => {}
        _ = futures_util::future::join_all((0..3).map(work)) => {}
        _ = futures_util::future::join_all((0..3).map(write)) => {}
    }
}

#[tokio::test]
async fn info_has_the_figures_of_the_process() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let mut redis = Connection::new(TcpStream::connect(cluster.field(0, "redis")).await.unwrap());
    // The kernel counts CPU time in ticks of 10 ms, and a node can start in less time.
    eventually("the node reports CPU time", async || {
        let info = redis.call("INFO").await;
        let Reply::Bulk(text) = info else { panic!("{info}") };
        let text = String::from_utf8_lossy(&text);
        let number = |name: &str| -> f64 {
            let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
            value.unwrap_or_else(|| panic!("{name} is missing")).parse().unwrap()
        };
        assert!(number("used_memory_peak") >= number("used_memory") && number("mem_fragmentation_ratio") > 0.0);
        number("used_cpu_sys") + number("used_cpu_user") > 0.0
    })
    .await;
}
