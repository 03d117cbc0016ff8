//! `MULTI`, `EXEC` and `WATCH`: conditions, transactions on several keys, grants, limits and failures.
//!
//! `linearizable` checks atomicity under faults, and `tests/resp/same.txt` compares the replies with those of Redis.

use std::time::Duration;

use dynamomini::client::PutOptions;
use dynamomini_resp::{Settings, TransactionMode, limits};
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup, second_namespace};
use crate::network::Conditions;
use crate::replicas::tombstone_counts;
use crate::resp_client::{Connection, Reply};
use crate::world::{Simulation, simulate};

/// The time that nodes need to connect to each other, or to notice a crash.
const DETECTION_TIME: Duration = Duration::from_secs(10);

async fn start(simulation: Simulation, setup: Setup) -> Cluster {
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    sleep(DETECTION_TIME).await;
    cluster
}

fn three_nodes() -> Setup {
    Setup { nodes: 3, ..Setup::default() }
}

fn per_key() -> Settings {
    Settings { transactions: TransactionMode::PerKey, ..crate::listeners::settings() }
}

/// Sends commands that are separated by semicolons as one pipeline, and returns the last reply.
async fn run(client: &mut Connection, commands: &str) -> String {
    client.pipeline(&commands.split("; ").collect::<Vec<_>>()).await.pop().unwrap().to_string()
}

/// Checks that a pipeline ends with an `EXECABORT` error that contains `reason`.
async fn assert_aborts(client: &mut Connection, commands: &str, reason: &str) {
    let reply = run(client, commands).await;
    assert!(reply.starts_with("-EXECABORT ") && reply.contains(reason), "{commands:.80}: {reply}");
}

#[test]
fn watch_detects_every_write() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup { nodes: 5, ..Setup::default() }).await;
        let (mut watcher, mut other) = (cluster.listeners.connection(1), cluster.listeners.connection(2));

        // Each row has the command that prepares the key, the commands that another client sends after `WATCH`, and
        // whether `EXEC` succeeds.
        for (setup, interference, succeeds) in [
            ("SET k 1", "GET k; SET other 1; SETNX k 2; PERSIST k", true),
            ("DEL k", "DEL k; FLUSHDB; LPOP k", true),
            ("SET k 1", "SETBIT k 7 1; BITFIELD k SET u8 0 49 INCRBY u8 0 0; GETEX k PERSIST", true),
            ("DEL k", "ZUNIONSTORE k 1 k; LTRIM k 0 -1", true),
            ("DEL k; RPUSH k a", "LTRIM k 0 -1", false),
            ("SET k 1", "SETBIT k 8 0", false),
            ("SET k 1", "BITFIELD k SET u8 0 0 SET u8 0 49", false),
            ("SET k 1 EX 100", "GETEX k PERSIST", false),
            ("SET k 1", "SINTERSTORE k a b", false),
            ("SET k 1", "SET k 1", false),
            ("SET k 1", "INCRBY k 0", false),
            ("SET k 1", "INCR k; DECR k", false),
            ("SET k 1", "EXPIRE k 100", false),
            ("SET k 1", "FLUSHDB", false),
            ("DEL k", "SET k 1; DEL k", false),
            ("DEL k", "MULTI; SET k 1; DEL k; EXEC", false),
        ] {
            assert_eq!(run(&mut watcher, &format!("{setup}; WATCH k")).await, "OK");
            run(&mut other, interference).await;
            // A second `WATCH` of the same key does not hide the writes since the first `WATCH`.
            let reply = run(&mut watcher, "WATCH k k; MULTI; SET k new; EXEC").await;
            assert_eq!(reply, if succeeds { "[OK]" } else { "nil" }, "{setup}, then {interference}");
            assert_eq!(other.call("GET k").await == Reply::bulk("new"), succeeds);
        }

        assert_eq!(run(&mut watcher, "SET k 1 PX 500; WATCH k").await, "OK");
        sleep(Duration::from_secs(1)).await;
        assert_eq!(run(&mut watcher, "MULTI; PING; EXEC").await, "nil");
        assert_eq!(run(&mut watcher, "WATCH k; MULTI; PING; EXEC").await, "[PONG]", "the key had already expired");

        // A put through the Rust client bypasses consensus, but `WATCH` must detect it too.
        assert_eq!(run(&mut watcher, "SET k 1; WATCH k").await, "OK");
        cluster.client(1).await.put("k", "1", PutOptions::default()).await.unwrap();
        assert_eq!(run(&mut watcher, "MULTI; PING; EXEC").await, "nil");
    });
}

#[test]
fn watch_survives_garbage_collection() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup { reap_after: Some(limits::REAP_AFTER_MIN), ..three_nodes() }).await;
        let mut clients = ["absent", "deleted", "kept"].map(|key| (key, cluster.listeners.connection(1)));
        let mut other = cluster.listeners.connection(2);
        run(&mut other, "MSET deleted 1 kept 1").await;
        for (key, client) in &mut clients {
            assert_eq!(client.call(&format!("WATCH {key}")).await, Reply::ok());
        }

        assert_eq!(run(&mut other, "SET absent 1; DEL absent deleted").await, "2");
        while tombstone_counts(&cluster).await.values().any(|count| *count > 0) {
            assert!(cluster.simulation.elapsed() < Duration::from_secs(3_600), "the tombstones were not removed");
            sleep(Duration::from_secs(60)).await;
        }
        for ((key, client), expected) in clients.iter_mut().zip(["nil", "nil", "[2]"]) {
            assert_eq!(run(client, &format!("MULTI; INCR {key}; EXEC")).await, expected, "{key}");
        }
    });
}

#[test]
fn commands_without_keys_can_abort_a_transaction() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, three_nodes()).await;
        let mut client = cluster.listeners.connection(1);
        assert_aborts(&mut client, "MULTI; SET k 1; SUBSCRIBE news; EXEC", "not allowed inside a transaction").await;
        for command in ["CLIENT SETNAME", "CONFIG GET", "SCRIPT LAOD return", "OBJECT SIZE k", "COMMAND COUNT 1"] {
            assert_aborts(&mut client, &format!("MULTI; SET k 1; {command}; EXEC"), "previous errors").await;
        }
        let commands = format!("MULTI; SET k 1; {}EXEC", "COMMAND; ".repeat(4_000));
        assert_aborts(&mut client, &commands, "the replies of the transaction exceed").await;
        assert_eq!(run(&mut client, "EXISTS k").await, "0");
    });
}

#[test]
fn several_keys_need_the_setting() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, three_nodes()).await;
        let mut client = cluster.listeners.connection(1);
        for commands in ["SET a 1; SET b 1", "MSET a 1 b 1", "SET a 1; GET b"] {
            assert_aborts(&mut client, &format!("MULTI; {commands}; EXEC"), "make the namespace atomic").await;
        }

        cluster.configure_listener(1, per_key());
        let mut client = cluster.listeners.connection(1);
        for command in ["SUNIONSTORE a b", "RPOPLPUSH a b", "MSETNX a 1 b 1", "COPY a b"] {
            let reason = "atomic changes of several keys are not supported";
            assert_aborts(&mut client, &format!("MULTI; SET a 1; {command}; EXEC"), reason).await;
        }
        assert_aborts(&mut client, "MULTI; SET a 1; FLUSHDB; EXEC", "it covers a whole database").await;
        assert_aborts(&mut client, "MULTI; SET a 1; BLPOP a 0; EXEC", "need an atomic namespace").await;
        for watch in ["WATCH b", "WATCH a b", "WATCH a; WATCH b"] {
            assert_aborts(&mut client, &format!("{watch}; MULTI; SET a 1; EXEC"), "WATCH supports one key").await;
        }
        assert_eq!(run(&mut client, "EXISTS a b").await, "0");

        let commands = "MULTI; MSET a 1 b 2 a 3; INCR a; MGET b c a; EXISTS a a c; MSET a 1 b; DEL a b a; GET b; EXEC";
        let expected = r#"[OK 4 ["2" nil "4"] 2 -ERR wrong number of arguments for 'mset' command 2 nil]"#;
        assert_eq!(run(&mut client, commands).await, expected);
    });
}

#[test]
fn second_key_is_rejected_when_it_is_queued() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, three_nodes()).await;
        cluster.configure_listener(2, per_key());
        for (node, commands) in [
            (1, "MULTI; SET a 1; SET b 1"),
            (1, "MULTI; MSET a 1 b 1"),
            (1, "MULTI; SET a 1; SELECT 1; SET a 1"),
            (1, "MULTI; EVAL return 1 a; EVAL return 2 b c"),
            (2, "WATCH b; MULTI; SET a 1"),
            (2, "WATCH a b"),
            (2, "MULTI; SET a 1; RENAME a b"),
        ] {
            let mut client = cluster.listeners.connection(node);
            let reply = run(&mut client, commands).await;
            assert!(reply.starts_with("-CROSSSLOT "), "{commands}: {reply}");
            assert_aborts(&mut client, "MULTI; PING; EXEC", "CROSSSLOT").await;
            assert_eq!(run(&mut client, "EXISTS a b").await, "0");
        }

        let commands = "MULTI; SELECT 1; SELECT 0; SET a 1; SELECT 99; PUBLISH b m; MGET a a; EXEC";
        let reply = run(&mut cluster.listeners.connection(1), commands).await;
        assert!(reply.ends_with(r#" 0 ["1" "1"]]"#), "{reply}");
    });
}

#[test]
fn select_takes_effect_only_with_the_commit() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup { copies: Some(3), ..three_nodes() }).await;
        let databases = vec![dynamomini::types::Namespace::default(), second_namespace()];
        cluster.configure_listener(1, Settings { databases, ..per_key() });
        let mut client = cluster.listeners.connection(1);

        assert_eq!(run(&mut client, "MULTI; SET k zero; SELECT 1; SET k one; EXEC; GET k").await, "\"one\"");
        for failing in
            ["MULTI; SELECT 0; DISCARD", "MULTI; SELECT 0; NOPE; EXEC", "WATCH k; MULTI; SELECT 0; GET k; EXEC"]
        {
            assert_eq!(run(&mut client, &format!("{failing}; GET k")).await, "\"one\"", "{failing}");
        }
        assert_eq!(run(&mut client, "WATCH k; SET k one; MULTI; SELECT 0; EXEC; GET k").await, "\"one\"");
        assert_eq!(run(&mut client, "WATCH k; MULTI; SELECT 0; EXEC; GET k").await, "\"zero\"");
    });
}

#[test]
fn missing_grant_or_exceeded_limit_changes_nothing() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, three_nodes()).await;
        let users = "default nopass default:get+put:a default:get:r".parse().unwrap();
        cluster.configure_listener(1, Settings { users: Some(users), ..per_key() });
        let mut client = cluster.listeners.connection(1);

        assert_aborts(&mut client, "MULTI; SET a 1; SET r 1; EXEC", "may not put").await;
        assert_aborts(&mut client, "MULTI; SET a 1; GET secret; EXEC", "may not get").await;
        assert_aborts(&mut client, "MULTI; SET a 1; DEL a; SET a 2; EXEC", "may not delete").await;
        assert_aborts(&mut client, "WATCH secret; MULTI; SET a 1; EXEC", "WATCH failed").await;
        for command in ["EVAL return 0", "SCRIPT LOAD return", "SLOWLOG RESET", "CONFIG SET slowlog-max-len 1"] {
            assert_aborts(&mut client, &format!("MULTI; SET a 1; {command}; EXEC"), "NOPERM").await;
        }

        let large = format!("SET a {}; ", "x".repeat(limits::VALUE_MAX));
        assert_aborts(&mut client, &format!("MULTI; {}EXEC", large.repeat(4)), "a transaction is limited").await;
        let many = "INCR a; ".repeat(limits::REDIS_TRANSACTION_COMMANDS_MAX + 1);
        assert_aborts(&mut client, &format!("MULTI; {many}EXEC"), "a transaction is limited").await;
        assert_eq!(run(&mut client, "MULTI; INCR a; GET r; EXEC").await, "[1 nil]");
    });
}

#[test]
fn publish_follows_the_commit() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, three_nodes()).await;
        let (mut client, mut subscriber) = (cluster.listeners.connection(1), cluster.listeners.connection(2));
        subscriber.call("SUBSCRIBE news").await;

        assert_eq!(run(&mut client, "WATCH k; SET k 1; MULTI; PUBLISH news aborted; EXEC").await, "nil");
        client.send(&["MULTI", "PUBLISH news committed", "SET k 2", "EXEC"]).await.unwrap();
        assert_eq!(subscriber.receive().await.unwrap().to_string(), r#"["message" "news" "committed"]"#);
        assert_eq!(cluster.listeners.connection(2).call("GET k").await, Reply::bulk("2"));
    });
}

/// With two of five nodes down, a majority of the owners is up for some keys, but not for all keys.
#[test]
fn partial_commit_is_uncertain() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, Setup { nodes: 5, ..Setup::default() }).await;
        cluster.crash(4);
        cluster.crash(5);
        sleep(DETECTION_TIME).await;
        cluster.configure_listener(1, per_key());
        let mut client = cluster.listeners.connection(1);

        let keys: Vec<String> = (0..30).map(|number| format!("k{number}")).collect();
        let replies = client.pipeline(&keys.iter().map(|key| format!("DEL {key}")).collect::<Vec<_>>()).await;
        let key_where = |fails| &keys[replies.iter().position(|reply| reply.is_error() == fails).unwrap()];
        let (up, down) = (key_where(false), key_where(true));

        assert_aborts(&mut client, &format!("MULTI; INCR {down}; EXEC"), "UNAVAILABLE").await;
        assert_aborts(&mut client, &format!("MULTI; GET {up}; INCR {down}; EXEC"), "UNAVAILABLE").await;
        // The quorums are sloppy, but `WATCH` needs a majority of the owners.
        assert_aborts(&mut client, &format!("WATCH {down}; MULTI; PING; EXEC"), "WATCH failed").await;

        let reply = run(&mut client, &format!("MULTI; INCR {down}; INCR {up}; EXEC")).await;
        assert!(reply.starts_with("-UNCERTAIN the transaction was applied to at least 1 of the 2 keys"), "{reply}");
        assert_eq!(client.call(&format!("GET {up}")).await, Reply::bulk("1"));
    });
}
