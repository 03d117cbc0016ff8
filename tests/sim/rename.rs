//! `RENAME` and `RENAMENX` lose no concurrent write. `tests/resp/same.txt` compares their replies with those of Redis.
//!
//! The tests rename many keys, and interfere one millisecond later for each, so that every step is hit.

use std::collections::BTreeSet;
use std::time::Duration;

use dynamomini_resp::Settings;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::cluster::{Cluster, address};
use crate::fixtures::ordinary::{millis, start, three_nodes};
use crate::listeners::settings;
use crate::resp_client::Reply;
use crate::world::simulate;

/// The number of keys, which is also a time in milliseconds that exceeds the duration of an undisturbed `RENAME`.
const KEYS: u64 = 80;

/// Sends a command on a new connection after a delay in milliseconds.
async fn call(cluster: &Cluster, node: usize, delay: u64, command: String) -> Reply {
    let mut client = cluster.listeners.connection(node);
    sleep(millis(delay)).await;
    client.call(&command).await
}

async fn elements(cluster: &Cluster, key: String) -> Vec<Reply> {
    match call(cluster, 2, 0, format!("LRANGE {key} 0 -1")).await {
        Reply::Array(elements) => elements,
        other => panic!("{key}: {other}"),
    }
}

/// Pushes to the list `from{key}` through node 2 a few times, and returns the acknowledged elements.
async fn push(cluster: &Cluster, key: u64, delay: u64) -> Vec<Reply> {
    let mut pushed = vec![Reply::bulk("first")];
    for (element, delay) in [("a", delay), ("b", 30), ("c", 30)] {
        if !call(cluster, 2, delay, format!("RPUSH from{key} {element}")).await.is_error() {
            pushed.push(Reply::bulk(element));
        }
    }
    pushed
}

async fn create_lists(cluster: &Cluster) {
    let replies = join_all((0..KEYS).map(|key| call(cluster, 2, 0, format!("RPUSH from{key} first")))).await;
    assert!(replies.iter().all(|reply| *reply == Reply::Integer(1)));
}

/// Returns the elements of the destination, followed by those of the source.
async fn both_lists(cluster: &Cluster, key: u64) -> Vec<Reply> {
    [elements(cluster, format!("to{key}")).await, elements(cluster, format!("from{key}")).await].concat()
}

#[test]
fn concurrent_pushes_end_up_in_exactly_one_key() {
    for (command, success) in [("RENAME", Reply::ok()), ("RENAMENX", Reply::Integer(1))] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = &start(simulation, three_nodes()).await;
            create_lists(cluster).await;
            join_all((0..KEYS).map(async |key| {
                let rename = call(cluster, 1, 0, format!("{command} from{key} to{key}"));
                let (reply, pushed) = tokio::join!(rename, push(cluster, key, key));
                assert_eq!((&reply, pushed.len()), (&success, 4));
                assert_eq!(both_lists(cluster, key).await, pushed, "key {key}");
            }))
            .await;
        });
    }
}

/// `SET` bypasses consensus. `DEL` leaves nothing to rename, although the value may already have been copied.
#[test]
fn concurrent_set_and_delete_are_noticed() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = &start(simulation, three_nodes()).await;
        let race = async |name: &str, key: u64, interference: &str| {
            let (from, to) = (format!("{name}{key}"), format!("{name}{key}-to"));
            call(cluster, 2, 0, format!("SET {from} old")).await;
            let (renamed, other) = tokio::join!(
                call(cluster, 1, 20, format!("RENAME {from} {to}")),
                call(cluster, 2, key * 2, interference.replace('#', &from))
            );
            let renamed = renamed.to_string();
            let values = call(cluster, 3, 0, format!("MGET {from} {to}")).await;
            format!("{} {other} {values}", renamed.split(' ').next().unwrap())
        };

        let outcomes = join_all((0..KEYS).map(|key| race("set", key, "SET # new"))).await;
        let expected = [r#"OK OK ["new" "old"]"#, r#"OK OK [nil "new"]"#];
        assert_eq!(outcomes.iter().map(String::as_str).collect::<BTreeSet<_>>(), expected.into());

        let outcomes = join_all((0..KEYS).map(|key| race("del", key, "DEL #"))).await;
        let expected = ["-ERR 1 [nil nil]", r#"-UNCERTAIN 1 [nil "old"]"#, r#"OK 0 [nil "old"]"#];
        assert_eq!(outcomes.iter().map(String::as_str).collect::<BTreeSet<_>>(), expected.into());
    });
}

/// Only one command succeeds. The other leaves a copy only if it replies `UNCERTAIN`.
#[test]
fn two_destinations_have_one_winner() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = &start(simulation, three_nodes()).await;
        let outcomes = join_all((0..KEYS).map(async |key| {
            call(cluster, 2, 0, format!("SET s{key} v")).await;
            let replies = tokio::join!(
                call(cluster, 1, KEYS, format!("RENAME s{key} x{key}")),
                call(cluster, 2, key * 2, format!("RENAME s{key} y{key}"))
            );
            let code = |reply: Reply| reply.to_string().split(' ').next().unwrap().to_owned();
            let values = call(cluster, 3, 0, format!("MGET s{key} x{key} y{key}")).await;
            format!("{} {} {values}", code(replies.0), code(replies.1))
        }))
        .await;
        let expected = [
            r#"OK -ERR [nil "v" nil]"#,
            r#"OK -UNCERTAIN [nil "v" "v"]"#,
            r#"-UNCERTAIN OK [nil "v" "v"]"#,
            r#"-ERR OK [nil nil "v"]"#,
        ];
        assert_eq!(outcomes.iter().map(String::as_str).collect::<BTreeSet<_>>(), expected.into());
    });
}

/// Node 1 is paused at every step of its `RENAME`. Meanwhile a client writes to the source, and repeats the command at
/// another node. The late steps of node 1 must not lose those writes.
#[test]
fn paused_node_loses_no_write() {
    // The first pause is too short for the node to notice it.
    for pause in [millis(900), Duration::from_secs(10)] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = &start(simulation, three_nodes()).await;
            create_lists(cluster).await;
            let races = join_all((0..KEYS).map(async |key| {
                let rename = format!("RENAME from{key} to{key}");
                let other_client = async {
                    let pushed = push(cluster, key, KEYS).await;
                    // If the first element is not in the source, a second `RENAME` would rightly replace it.
                    let source = elements(cluster, format!("from{key}")).await;
                    if key % 2 == 0 && source.first() == pushed.first() {
                        call(cluster, 3, 0, rename.clone()).await;
                    }
                    pushed
                };
                tokio::join!(call(cluster, 1, key, rename.clone()), other_client)
            }));
            let fault = async {
                sleep(millis(KEYS)).await;
                cluster.pause(1);
                sleep(pause).await;
                cluster.resume(1);
            };
            let (outcomes, ()) = tokio::join!(races, fault);
            sleep(Duration::from_secs(10)).await;

            assert!(outcomes.iter().any(|(reply, _)| reply.is_error()), "the pause disturbed no command");
            for (key, (reply, pushed)) in (0..).zip(outcomes) {
                let found = both_lists(cluster, key).await;
                assert!(pushed.iter().all(|element| found.contains(element)), "key {key}: {reply}, {found:?}");
                if !reply.is_error() {
                    assert!(found.iter().collect::<BTreeSet<_>>().len() == found.len(), "key {key}: {found:?}");
                }
            }
        });
    }
}

/// Node 1 is far from the others. While its `RENAME` is in flight, another client renames a newer value.
#[test]
fn slow_rename_does_not_replace_a_newer_copy() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = &start(simulation, three_nodes()).await;
        join_all((0..KEYS).map(|key| call(cluster, 2, 0, format!("SET from{key} old")))).await;
        for other in [2, 3] {
            cluster.network.set_both(address(1).ip(), address(other).ip(), |link| link.latency = millis(80));
        }
        join_all((0..KEYS).map(async |key| {
            let rename = format!("RENAME from{key} to{key}");
            let rival = async {
                assert_eq!(call(cluster, 2, key * 5, format!("SET from{key} new")).await, Reply::ok());
                call(cluster, 2, 0, rename.clone()).await
            };
            let replies = tokio::join!(call(cluster, 1, 0, rename.clone()), rival);
            let values = call(cluster, 3, 0, format!("MGET from{key} to{key}")).await.to_string();
            assert!(values.contains("new"), "key {key}: {replies:?}, {values}");
        }))
        .await;
    });
}

#[test]
fn constant_writes_exhaust_the_attempts() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = &start(simulation, three_nodes()).await;
        cluster.configure_listener(1, Settings { timeout: Duration::from_secs(10), ..settings() });
        let writes = join_all((0..400).map(|number| call(cluster, 2, number * 10, "INCR from".to_owned())));
        let (reply, _) = tokio::join!(call(cluster, 1, 200, "RENAME from to".to_owned()), writes);
        assert!(reply.is_error_with("UNCERTAIN") && reply.to_string().contains("each of 16 attempts"), "{reply}");
        assert_eq!(call(cluster, 3, 0, "GET from".to_owned()).await, Reply::bulk("400"));
    });
}

#[test]
fn grants_are_checked_before_any_write() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, three_nodes()).await;
        let users = "default nopass default:get default:put:a default:put+delete:b".parse().unwrap();
        cluster.configure_listener(1, Settings { users: Some(users), ..settings() });
        let commands = ["MSET a 1 b 2", "RENAME a b", "RENAME b c", "MGET a b c", "RENAME b a", "MGET a b"];
        let replies = cluster.listeners.connection(1).pipeline(&commands).await;
        assert!(replies[1].is_error_with("NOPERM") && replies[2].is_error_with("NOPERM"), "{replies:?}");
        assert_eq!(Reply::Array(replies[3..].to_vec()).to_string(), r#"[["1" "2" nil] OK ["2" nil]]"#);
    });
}
