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
