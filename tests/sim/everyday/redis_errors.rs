//! The error prefixes of the Redis listener. A failed command that may have changed data must return `UNCERTAIN`. A
//! command may return `TRYAGAIN` only if no other command is pipelined with it.

use std::time::Duration;

use dynamomini::types::Namespace;
use dynamomini_resp::Settings;
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup};
use crate::listeners::settings;
use crate::network::Conditions;
use crate::resp_client::{Connection, Reply};
use crate::world::{Simulation, simulate};

/// The time that nodes need to connect to each other, or to notice a crash.
const DETECTION_TIME: Duration = Duration::from_secs(10);

async fn start(simulation: Simulation, nodes: usize) -> Cluster {
    let setup = Setup { nodes, strict: true, ..Setup::default() };
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    sleep(DETECTION_TIME).await;
    cluster
}

async fn assert_fails(client: &mut Connection, command: &str, prefix: &str) {
    let reply = client.call(command).await;
    assert!(reply.is_error_with(prefix), "{command:.60}: expected {prefix}, got {reply}");
}

#[test]
fn multi_key_writes_are_validated_first() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let users = "default nopass default:get+scan default:put+delete:a default:put:b".parse().unwrap();
        cluster.configure_listener(1, Settings { users: Some(users), ..settings() });
        let mut client = cluster.listeners.connection(1);
        assert_eq!(client.call("MSET a old b old").await, Reply::ok());

        let long_key = "a".repeat(5_000);
        assert_fails(&mut client, &format!("MSET a new {long_key} new"), "ERR the key has").await;
        assert_fails(&mut client, &format!("DEL a {long_key}"), "ERR the key has").await;
        assert_fails(&mut client, "MSET a new c new", "NOPERM").await;
        assert_fails(&mut client, "DEL a b", "NOPERM").await;
        assert_fails(&mut client, "FLUSHDB", "NOPERM").await;
        assert_fails(&mut client, "GETDEL b", "NOPERM not permitted: client default may not delete").await;
        assert_fails(&mut client, "INCR c", "NOPERM not permitted: client default may not put").await;
        assert_eq!(client.call("MGET a b").await, Reply::Array(vec![Reply::bulk("old"); 2]));
    });
}

/// Keys with the prefix `z:` belong to a namespace that does not exist, so every request for them is rejected.
#[test]
fn rejection_after_a_write_is_uncertain() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let prefixes = vec![("z:".to_owned(), Namespace::new("missing").unwrap())];
        cluster.configure_listener(1, Settings { prefixes, ..settings() });
        let mut client = cluster.listeners.connection(1);

        // These commands are rejected before they have changed anything, so they fail with a plain `ERR`.
        for command in ["MSET z:1 v z:2 v", "DEL a z:1", "FLUSHALL"] {
            assert_fails(&mut client, command, "ERR").await;
        }

        for command in ["DEL a z:1", "FLUSHALL"] {
            assert_fails(&mut client, "MSET a v z:1 v", "UNCERTAIN").await;
            assert_eq!(client.call("GET a").await, Reply::bulk("v"));
            assert_fails(&mut client, command, "UNCERTAIN").await;
            assert_eq!(client.call("GET a").await, Reply::Nil);
        }
    });
}

/// With two of five nodes down, a majority of the owners is up for some keys, but not for all keys.
#[test]
fn partial_outage_is_uncertain() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 5).await;
        cluster.crash(4);
        cluster.crash(5);
        sleep(DETECTION_TIME).await;

        let mut client = cluster.listeners.connection(1);
        let keys: Vec<String> = (0..30).map(|number| format!("k{number}")).collect();
        let reads: Vec<String> = keys.iter().map(|key| format!("GET {key}")).collect();
        let replies = client.pipeline(&reads).await;
        let key_where = |fails| &keys[replies.iter().position(|reply| reply.is_error() == fails).unwrap()];
        let (up, down) = (key_where(false), key_where(true));

        assert_fails(&mut client, &format!("MSET {down} v {up} v"), "UNCERTAIN").await;
        assert_eq!(client.call(&format!("GET {up}")).await, Reply::bulk("v"));
        assert_fails(&mut client, &format!("DEL {down} {up}"), "UNCERTAIN").await;
        assert_eq!(client.call(&format!("GET {up}")).await, Reply::Nil);
    });
}

#[test]
fn only_lone_command_gets_tryagain() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 3).await;
        cluster.crash(3);
        sleep(DETECTION_TIME).await;
        let mut client = cluster.listeners.connection(1);
        assert!(!client.call("CONSISTENCY READ all").await.is_error());

        // In the last two pipelines, both commands use the same key, so the second waits for the first.
        let pipelines =
            [["GET k", "INCR n"], ["PING", "GET k"], ["GET k", "PING"], ["SET k v", "GET k"], ["GET k", "SET k v"]];
        for pipeline in pipelines {
            for (command, reply) in pipeline.iter().zip(client.pipeline(&pipeline).await) {
                let as_expected =
                    if *command == "GET k" { reply.is_error_with("UNAVAILABLE") } else { !reply.is_error() };
                assert!(as_expected, "{pipeline:?}: {command} returned {reply}");
            }
            assert_fails(&mut client, "GET k", "TRYAGAIN").await;
        }

        // The second command is larger than the connection's buffer, so it is only partly read when `GET` fails.
        let replies = client.pipeline(&["GET k".to_owned(), format!("SET large {}", "x".repeat(1 << 20))]).await;
        assert!(replies[0].is_error_with("UNAVAILABLE") && replies[1] == Reply::ok(), "{replies:?}");
    });
}
