//! Regression tests for specific consistency bugs, each with the shortest sequence of faults that exposes it.
//!
//! Most of these bugs appear only if a fault occurs at one particular step of the protocol. Their tests start the same
//! command on many keys, one millisecond apart, and then inject the fault. Each command is then at a different step, so
//! the fault hits every step regardless of the protocol's timing.

use std::time::Duration;

use dynamomini::client::{Client, ErrorKind, GetOptions, PutOptions, SetOptions};
use dynamomini::types::Consistency;
use dynamomini_storage::DiskFaults;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::{Cluster, Setup, address};
use crate::fixtures::ordinary::{
    LATENCY, RETRY_TIMEOUT, STAGGERED, connect_with, fill, millis, repaired_value, staggered, start, three_nodes,
    until_definite,
};
use crate::resp_client::Reply;
use crate::world::{Simulation, simulate};

fn block(cluster: &Cluster, from: &[usize], to: &[usize], blocked: bool) {
    for (from, to) in from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))) {
        cluster.network.set(address(from).ip(), address(to).ip(), |link| link.blocked = blocked);
    }
}

/// Client libraries resend a whole pipeline if its first reply is `TRYAGAIN`. A write later in the pipeline must still
/// be applied only once.
#[test]
fn resent_pipeline_applies_write_once() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, three_nodes()).await;
        cluster.crash(3);
        sleep(millis(2_000)).await;
        let mut client = connect_with(&cluster, 1, "READ all").await;
        let mut increment = Reply::Nil;
        for _ in 0..4 {
            let replies = client.pipeline(&["GET profile", "INCR visits"]).await;
            assert!(replies[0].is_error(), "a read from all owners succeeded while one is down");
            increment = replies[1].clone();
            if !replies[0].is_error_with("TRYAGAIN") {
                break;
            }
        }

        // The counter must agree with the last reply, which is the only one that the application sees.
        let applied = if increment.is_error() { 0 } else { 1 };
        let next = cluster.listeners.connection(2).call("INCR visits").await;
        assert_eq!(next, Reply::Integer(applied + 1), "the pipelined INCR returned {increment}");
    });
}

/// A node is paused during an `INCR`, and the key is deleted through another node meanwhile.
#[test]
fn paused_increment_does_not_resurrect_deleted_key() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = &start(simulation, three_nodes()).await;
        fill(cluster, STAGGERED, "1000").await;
        // Slow down the disk, so that the pause can begin between a local write and the messages that follow it.
        cluster.host(1).disk.set_faults(DiskFaults { slow: Some((millis(2), millis(2))), ..DiskFaults::default() });

        let increments = staggered(async |key| cluster.listeners.connection(1).call(&format!("INCR k{key}")).await);
        let deletes = async {
            sleep(millis(STAGGERED)).await;
            cluster.pause(1);
            let resume_at = Instant::now() + millis(1_600);
            staggered(async |key| {
                let mut client = cluster.listeners.connection(2);
                until_definite(&mut client, &format!("DEL k{key}")).await;
            })
            .await;
            sleep_until(resume_at).await;
            cluster.resume(1);
        };
        tokio::join!(increments, deletes);

        // Each key must now be absent, or hold 1 if the increment took effect after the deletion.
        let values = staggered(async |key| repaired_value(cluster, key).await).await;
        let resurrected = values.iter().filter(|value| ![Reply::Nil, Reply::bulk("1")].contains(value));
        assert_eq!(resurrected.map(Reply::to_string).collect::<Vec<_>>(), [""; 0], "deleted keys were resurrected");
    });
}

/// A node's disk stalls during an `INCR`, and the key is incremented through another node meanwhile.
#[test]
fn stalled_increment_does_not_undo_later_increments() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = &start(simulation, three_nodes()).await;
        fill(cluster, STAGGERED, "1000").await;
        let disk = &cluster.host(1).disk;
        disk.set_faults(DiskFaults { slow: Some((millis(1_800), millis(1_800))), ..DiskFaults::default() });
        let mut blocker = cluster.listeners.connection(1);
        blocker.send(&["SET other 1"]).await.unwrap();
        sleep(millis(50)).await;
        disk.set_faults(DiskFaults::default());

        let outcomes = staggered(async |key| {
            let command = format!("INCR k{key}");
            let (mut stalled, mut healthy) = (cluster.listeners.connection(1), cluster.listeners.connection(2));
            stalled.send(&[&command]).await.unwrap();
            sleep(millis(1_100)).await;
            let mut replies = Vec::new();
            for _ in 0..5 {
                replies.push(until_definite(&mut healthy, &command).await);
            }
            replies.push(stalled.receive().await.unwrap());
            sleep(millis(1_000)).await;
            (replies, repaired_value(cluster, key).await)
        });

        for (replies, value) in outcomes.await {
            let mut counts: Vec<i64> = replies
                .iter()
                .filter_map(|reply| if let Reply::Integer(count) = reply { Some(*count) } else { None })
                .collect();
            counts.sort_unstable();
            let stored: i64 = value.to_string().trim_matches('"').parse().unwrap();
            assert!(counts.iter().all(|count| *count <= stored), "the counter is {stored} after replies {counts:?}");
            assert!(counts.is_sorted_by(|one, next| one < next), "two increments returned the same number: {counts:?}");
        }
    });
}

/// Races two conditional puts. The first writer's node loses its outgoing packets, a second writer succeeds through
/// another node, and then the first writer retries.
async fn race_conditional_puts(simulation: Simulation, last_write_wins: bool, if_current: bool) {
    let cluster = &start(simulation, Setup { last_write_wins, ..three_nodes() }).await;
    let (first, second) = (cluster.pinned(1, 1).await, cluster.pinned(2, 2).await);
    if if_current {
        fill(cluster, STAGGERED, "0").await;
    }
    let conditions = staggered(async |key| {
        let context = first.get(format!("k{key}")).await.unwrap().context;
        let condition = if if_current { PutOptions::if_current(&context) } else { PutOptions::if_absent() };
        PutOptions { timeout: Some(Duration::from_secs(15)), ..condition }
    })
    .await;
    let put = async |client: &Client, key: u64, value: &'static str| {
        client.put(format!("k{key}"), value, conditions[usize::try_from(key).unwrap()].clone()).await
    };

    let firsts = staggered(async |key| put(&first, key, "first").await);
    let seconds = async {
        sleep(millis(STAGGERED)).await;
        block(cluster, &[1], &[2, 3], true);
        // Cut the first client (host 101) off, so that it cannot retry until the owners have exchanged their versions.
        block(cluster, &[101], &[1], true);
        sleep(millis(1_200)).await;
        let results = staggered(async |key| put(&second, key, "second").await).await;
        sleep(millis(500)).await;
        block(cluster, &[1], &[2, 3], false);
        sleep(millis(1_000)).await;
        staggered(async |key| repaired_value(cluster, key).await).await;
        block(cluster, &[101], &[1], false);
        results
    };
    let (firsts, seconds) = tokio::join!(firsts, seconds);

    let case = format!("last write wins: {last_write_wins}, if-current: {if_current}");
    let both = firsts.iter().zip(&seconds).filter(|(first, second)| first.is_ok() && second.is_ok()).count();
    assert_eq!(both, 0, "both conditional puts of a key succeeded ({case})");
    assert!(firsts.iter().any(Result::is_ok) && seconds.iter().any(Result::is_ok), "the puts did not race ({case})");
    let errors = seconds.iter().filter_map(|put| put.as_ref().err());
    let failures: Vec<_> = errors.filter(|error| error.kind() != ErrorKind::Condition).collect();
    assert!(2 * failures.len() < seconds.len(), "most puts failed despite a majority ({case}): {failures:?}");
}

#[test]
fn only_one_conditional_put_succeeds() {
    for (last_write_wins, if_current) in [(false, false), (false, true), (true, false), (true, true)] {
        simulate(1, 0.0, move |simulation| race_conditional_puts(simulation, last_write_wins, if_current));
    }
}

/// One owner misses the `DEL` of a lock key, and then a second owner goes down. The remaining majority therefore
/// includes the owner that still has the deleted value.
#[test]
fn stale_owner_does_not_deny_free_lock() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, three_nodes()).await;
        fill(&cluster, STAGGERED, "held").await;
        cluster.isolate(3, true);
        staggered(async |key| until_definite(&mut cluster.listeners.connection(1), &format!("DEL k{key}")).await).await;
        cluster.crash(1);
        cluster.isolate(3, false);
        until_definite(&mut cluster.listeners.connection(2), "GET other").await;

        let replies = staggered(async |key| {
            until_definite(&mut cluster.listeners.connection(2), &format!("SET k{key} mine NX")).await
        });
        let denied = replies.await.into_iter().filter(|reply| *reply != Reply::ok()).count();
        assert_eq!(denied, 0, "SET NX was denied for deleted keys");
    });
}

/// On each key, a `SET` arrives during a different step of an `EXPIRE` or `INCR` that runs on another node. All nodes
/// are healthy.
#[test]
fn set_survives_concurrent_read_modify_write() {
    for (template, last_write_wins) in
        [("EXPIRE $k 1000", false), ("INCR $k", false), ("EXPIRE $k 1000", true), ("INCR $k", true)]
    {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = &start(simulation, Setup { last_write_wins, ..three_nodes() }).await;
            fill(cluster, STAGGERED, "5").await;
            let changes = join_all((0..STAGGERED).map(async |key| {
                sleep(2 * LATENCY).await;
                cluster.listeners.connection(1).call(&template.replace("$k", &format!("k{key}"))).await
            }));
            let sets = staggered(async |key| cluster.listeners.connection(2).call(&format!("SET k{key} 100")).await);
            let (changes, sets) = tokio::join!(changes, sets);
            assert!(!changes.iter().chain(&sets).any(Reply::is_error), "{changes:?} {sets:?}");

            let values = staggered(async |key| repaired_value(cluster, key).await).await;
            for (change, value) in changes.into_iter().zip(values) {
                let expected = if change == Reply::Integer(101) { "101" } else { "100" };
                assert_eq!(
                    value.to_string(),
                    format!("\"{expected}\""),
                    "{template} returned {change} and undid a SET"
                );
            }
        });
    }
}

/// The replicas' responses to the coordinator of a write are lost, so the coordinator retries. Meanwhile, another
/// client reads the value and then overwrites it.
#[test]
fn retried_mset_is_applied_once() {
    for command in ["SET", "MSET"] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = &start(simulation, three_nodes()).await;
            fill(cluster, STAGGERED, "old").await;
            let writes =
                staggered(async |key| cluster.listeners.connection(1).call(&format!("{command} k{key} first")).await);
            let overwrites = async {
                sleep(millis(STAGGERED)).await;
                block(cluster, &[2, 3], &[1], true);
                let heal_at = Instant::now() + millis(1_300);
                sleep(millis(50)).await;
                let overwritten = staggered(async |key| {
                    let mut client = cluster.listeners.connection(2);
                    until_definite(&mut client, &format!("GET k{key}")).await == Reply::bulk("first")
                        && until_definite(&mut client, &format!("SET k{key} second")).await == Reply::ok()
                });
                let (overwritten, ()) = tokio::join!(overwritten, sleep_until(heal_at));
                block(cluster, &[2, 3], &[1], false);
                overwritten
            };
            let (_, overwritten) = tokio::join!(writes, overwrites);
            sleep(millis(1_500)).await;

            assert!(overwritten.contains(&true), "no {command} became visible");
            let values = staggered(async |key| repaired_value(cluster, key).await).await;
            for (value, _) in values.into_iter().zip(overwritten).filter(|(_, overwritten)| *overwritten) {
                assert_eq!(value.to_string(), "\"second\"", "{command} was applied again after it was overwritten");
            }
        });
    }
}

/// Two of five nodes are cut off from the other three. For some keys, neither of the two nodes is an owner. They are
/// only fallback nodes and have never held those keys, so they must not report the keys as missing.
#[test]
fn empty_fallback_nodes_do_not_prove_absence() {
    const KEYS: u64 = 100;
    simulate(1, 0.0, |simulation| async move {
        let cluster = &start(simulation, Setup { nodes: 5, ..Setup::default() }).await;
        fill(cluster, KEYS, "x").await;
        let on_all_keys = async |command: &str| {
            join_all(
                (0..KEYS).map(async |key| cluster.listeners.connection(4).call(&format!("{command} k{key}")).await),
            )
            .await
        };

        cluster.partition(&[4, 5], &[1, 2, 3], true);
        for _ in 0..6 {
            sleep(millis(3_000)).await;
            let replies = on_all_keys("GET").await;
            assert_eq!(
                replies.iter().filter(|reply| **reply == Reply::Nil).count(),
                0,
                "GET reported existing keys as missing"
            );
            assert!(replies.contains(&Reply::bulk("x")), "keys that n4 and n5 own must stay readable");
        }
        let replies = on_all_keys("DEL").await;
        assert!(!replies.contains(&Reply::Integer(0)), "DEL reported existing keys as missing");
        assert!(replies.contains(&Reply::Integer(1)), "keys that n4 and n5 own must stay writable");
    });
}

/// A command with several keys, one of them empty or too long, either succeeds or changes nothing.
#[test]
fn invalid_key_rejects_whole_command() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, three_nodes()).await;
        let mut client = cluster.listeners.connection(1);
        for (case, invalid) in [String::new(), "x".repeat(dynamomini_common::limits::KEY_MAX + 1)].iter().enumerate() {
            assert_eq!(client.call("SET old v").await, Reply::ok());
            let deleted = client.call(&format!("DEL old {invalid}")).await;
            let expected = Reply::Integer(deleted.is_error().into());
            assert_eq!(client.call("EXISTS old").await, expected, "DEL returned {deleted}");

            let written = client.call(&format!("MSET a{case} 1 {invalid} 2 b{case} 3")).await;
            let expected = Reply::Integer(if written.is_error() { 0 } else { 2 });
            assert_eq!(client.call(&format!("EXISTS a{case} b{case}")).await, expected, "MSET returned {written}");
        }
    });
}

/// Two `SET` commands race, and the one that wins has a TTL.
#[test]
fn replaced_value_stays_replaced_after_winner_expires() {
    for last_write_wins in [false, true] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = &start(simulation, Setup { last_write_wins, ..three_nodes() }).await;
            let lasting = join_all((0..STAGGERED).map(async |key| {
                sleep(millis(STAGGERED / 2)).await;
                cluster.listeners.connection(1).call(&format!("SET k{key} lasting")).await
            }));
            let expiring = staggered(async |key| {
                cluster.listeners.connection(2).call(&format!("SET k{key} expiring PX 5000")).await
            });
            let (lasting, expiring) = tokio::join!(lasting, expiring);
            assert!(lasting.iter().chain(&expiring).all(|reply| *reply == Reply::ok()), "{lasting:?} {expiring:?}");

            let winners = staggered(async |key| repaired_value(cluster, key).await).await;
            assert!(winners.contains(&Reply::bulk("expiring")) && winners.contains(&Reply::bulk("lasting")));
            sleep(millis(6_000)).await;
            let values = staggered(async |key| repaired_value(cluster, key).await).await;
            for (winner, value) in winners.into_iter().zip(values) {
                let expected = if winner == Reply::bulk("expiring") { Reply::Nil } else { winner.clone() };
                assert!(value == expected, "the key held {winner}, and holds {value} after the TTL has run out");
            }
        });
    }
}

/// A session reads a version that only one node holds, and then that node loses its disk.
#[test]
fn session_recovers_when_version_is_lost() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, three_nodes()).await;
        let (writer, reader) = (cluster.pinned(1, 1).await, cluster.client(2).await);
        let session = reader.session();
        writer.set_with("key", "old", SetOptions::default().w(Consistency::All)).await.unwrap();

        cluster.partition(&[1, 102], &[2, 3], true);
        let timeout = Duration::from_secs(20);
        writer.set_with("key", "lost", SetOptions::default().w(Consistency::One).timeout(timeout)).await.unwrap();
        let options = GetOptions { r: Some(Consistency::One), timeout: Some(timeout), strict: false };
        assert_eq!(session.get_with("key", options).await.unwrap().single().unwrap(), "lost");
        cluster.crash(1);
        cluster.lose_disk(1);
        cluster.partition(&[1, 102], &[2, 3], false);
        cluster.start_node(1).await;
        until_definite(&mut cluster.listeners.connection(2), "SET key new").await;

        let deadline = Instant::now() + 2 * RETRY_TIMEOUT;
        let found = loop {
            match session.get("key").await {
                Ok(found) => break found,
                Err(error) => assert!(Instant::now() < deadline, "the session is stuck: {error}"),
            }
            sleep(millis(1_000)).await;
        };
        assert_eq!(found.single().unwrap(), "new");
        session.put("key", "newer", PutOptions::default()).await.unwrap();
        assert_eq!(session.get("key").await.unwrap().single().unwrap(), "newer");
    });
}

/// One response arrives after the replica timeout, but long before the command's deadline.
#[test]
fn scan_of_all_owners_survives_one_late_response() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, three_nodes()).await;
        let mut connection = connect_with(&cluster, 1, "READ all").await;
        cluster.network.set_paused(address(3).ip(), true);
        let resume = async {
            sleep(Duration::from_millis(600)).await;
            cluster.network.set_paused(address(3).ip(), false);
        };
        let (size, ()) = tokio::join!(connection.call("DBSIZE"), resume);
        assert_eq!(size, Reply::Integer(0));
    });
}

/// All clocks agree, and the keys expire during each step of a renewal.
#[test]
fn renewal_in_flight_does_not_revive_key() {
    for (observer, absent) in [("DEL", Reply::Integer(0)), ("GET", Reply::Nil)] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = &start(simulation, three_nodes()).await;
            // The renewals are slow to leave node 1, so the other two nodes can answer without having heard of them.
            for node in [2, 3] {
                cluster.network.set(address(1).ip(), address(node).ip(), |link| link.latency = millis(20));
            }
            let outcomes = staggered(async |key| {
                let mut renewer = cluster.listeners.connection(1);
                let renew = async {
                    sleep(millis(465 + key)).await;
                    renewer.call(&format!("PERSIST k{key}")).await
                };
                let observe = async {
                    sleep(millis(501)).await;
                    cluster.listeners.connection(2).call(&format!("{observer} k{key}")).await
                };
                let set = format!("SET k{key} old PX 500");
                let mut writer = cluster.listeners.connection(3);
                let (_, renewed, seen) = tokio::join!(writer.call(&set), renew, observe);
                (renewed, seen, repaired_value(cluster, key).await)
            })
            .await;

            assert!(outcomes.iter().any(|(renewed, ..)| *renewed == Reply::Integer(1)), "no renewal came in time");
            for (renewed, seen, value) in outcomes {
                let is_renewed = renewed == Reply::Integer(1);
                assert!(is_renewed != (seen == absent), "PERSIST returned {renewed}, and {observer} returned {seen}");
                assert_eq!(value == Reply::Nil, observer == "DEL" || !is_renewed);
            }
        });
    }
}
