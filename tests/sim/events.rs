//! The messages that atomic namespaces publish. The swarm checks their order under random faults.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::atomic::{run, start};
use crate::cluster::Cluster;
use crate::resp_client::{Connection, Reply};
use crate::world::simulate;

/// The time after which no further message is expected.
const SILENCE: Duration = Duration::from_secs(3);

async fn subscribe(cluster: &Cluster, node: usize, commands: &str) -> Connection {
    let mut connection = cluster.listeners.connection(node);
    let confirmation = run(&mut connection, commands).await;
    assert!(confirmation.contains("subscribe"), "{commands}: {confirmation}");
    connection
}

/// Returns the channel and the payload of the next message, or `None` if there is none.
async fn next(subscriber: &mut Connection) -> Option<String> {
    let Reply::Array(items) = timeout(SILENCE, subscriber.receive()).await.ok()?.unwrap() else { panic!("no message") };
    Some(format!("{} {}", items[items.len() - 2], items[items.len() - 1]).replace('"', ""))
}

async fn remaining(subscriber: &mut Connection) -> Vec<String> {
    let mut messages = Vec::new();
    while let Some(message) = next(subscriber).await {
        messages.push(message);
    }
    messages
}

#[test]
fn messages_follow_the_commits() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let mut subscribers = join_all([1, 2, 3].map(|node| subscribe(&cluster, node, "SUBSCRIBE c"))).await;
        let script = "EVAL redis.call('publish','c',redis.call('incr','n')) 0";
        let publish = async |node| cluster.listeners.connection(node).pipeline(&[script; 10]).await;
        join_all([1, 2, 3, 1, 2, 3].map(publish)).await;

        let mut client = cluster.listeners.connection(2);
        assert_eq!(run(&mut client, "MULTI; PUBLISH c 61; INCR n; PUBLISH d x; EXEC").await, "[3 61 0]");
        assert_eq!(run(&mut client, &format!("{script}; PUBLISH c 63")).await, "3");
        // Neither of these transactions commits.
        assert_eq!(run(&mut client, "WATCH n; INCR n; MULTI; PUBLISH c x; INCR n; EXEC").await, "nil");
        let aborted = "MULTI; PUBLISH c x; EVAL redis.call('publish','c','x');repeat\tuntil\tfalse 0; EXEC";
        assert!(run(&mut client, aborted).await.contains("EXECABORT"));

        let expected: Vec<String> = (1..=63).map(|number| format!("c {number}")).collect();
        for subscriber in &mut subscribers {
            assert_eq!(remaining(subscriber).await, expected);
        }
    });
}

/// The next sequencer repeats the last message, which the subscriber has already received.
#[test]
fn new_sequencer_causes_no_duplicate() {
    for stopped in [1, 2] {
        simulate(1, 0.0, |simulation| async move {
            let mut cluster = start(simulation, 3).await;
            let mut subscriber = subscribe(&cluster, 3, "SUBSCRIBE c").await;
            let mut client = cluster.listeners.connection(3);
            assert_eq!(run(&mut client, "MULTI; INCR n; PUBLISH c 1; EXEC").await, "[1 1]");
            cluster.crash(stopped);
            assert_eq!(run(&mut client, "MULTI; INCR n; PUBLISH c 2; EXEC").await, "[2 1]");
            assert_eq!(remaining(&mut subscriber).await, ["c 1", "c 2"]);
        });
    }
}
