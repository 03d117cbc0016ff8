//! Nodes that have no memory to spare.

use std::time::Duration;

use dynamomini::client::{BatchPut, CausalContext, PutOptions, ScanOptions};
use dynamomini::types::Namespace;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_storage::{Durability, MemoryProbe, MemoryUsage};
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup};
use crate::fixtures::atomic::run;
use crate::network::Conditions;
use crate::resp_client::{Connection, Reply};
use crate::world::{Simulation, simulate};

const NO_MEMORY: &str = "more memory than the node can spare";

async fn start(simulation: Simulation, setup: Setup) -> Cluster {
    Cluster::start_with(simulation, Conditions::default(), Setup { nodes: 1, copies: Some(1), ..setup }).await
}

/// Leaves each node only the allowances of its headroom, and waits until an idle sequencer has forgotten its cache.
async fn use_up_memory(cluster: &Cluster) {
    for number in cluster.running() {
        cluster.node(number).limit_memory(MemoryProbe::new(|| Some(MemoryUsage { used: 1 << 30, limit: 1 << 30 })));
    }
    sleep(Duration::from_secs(30)).await;
}

/// Returns the number of times that a branch was reached since the last call.
fn times_reached(wanted: Branch) -> u64 {
    coverage::take().into_iter().filter(|(branch, _)| *branch == wanted).map(|(_, count)| count).sum()
}

fn atomic() -> Setup {
    Setup { atomic: [Namespace::default()].into(), ..Setup::default() }
}

#[test]
fn large_atomic_reads_are_refused() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, atomic()).await;
        let client = &mut cluster.listeners.connection(1);
        assert_eq!(run(client, &format!("SADD s {}", "x".repeat(5_000))).await, "1");
        for _ in 0..7 {
            assert!(!client.call(&format!("RPUSH l{}", " x".repeat(20_000))).await.is_error());
        }
        use_up_memory(&cluster).await;

        for command in ["LRANGE l 0 -1", "SRANDMEMBER s -4000", &format!("MGET{}", " k".repeat(70_000))] {
            let reply = run(client, command).await;
            assert!(reply.contains(NO_MEMORY), "{command:.20}: {reply:.100}");
        }
        // A refusal undoes the whole transaction, and frees its memory.
        assert!(run(client, "MULTI; SET k 1; LRANGE l 0 -1; EXEC").await.contains(NO_MEMORY));
        assert_eq!(run(client, "EXISTS k").await, "0");
        assert!(!client.call("SRANDMEMBER s -1000").await.is_error());
    });
}

#[test]
fn atomic_removals_run_without_memory() {
    simulate(2, 0.0, |simulation| async move {
        let cluster = start(simulation, atomic()).await;
        let client = &mut cluster.listeners.connection(1);
        for _ in 0..6 {
            assert!(!client.call(&format!("RPUSH l {}", "x".repeat(2 << 20))).await.is_error());
        }
        use_up_memory(&cluster).await;

        assert!(run(client, "LRANGE l 0 -1").await.contains(NO_MEMORY));
        assert!(!client.call("LPOP l 5").await.is_error());
        assert_eq!(run(client, "LLEN l").await, "1");
    });
}

/// Each node has memory for one of the replies. The link needs a while for the first, which the owner holds meanwhile.
#[test]
fn atomic_replies_wait_for_undelivered_ones() {
    simulate(10, 0.0, |simulation| async move {
        let conditions = Conditions { bandwidth: Some(8e6), ..Conditions::default() };
        let setup = Setup { nodes: 2, copies: Some(1), ..atomic() };
        let cluster = &Cluster::start_with(simulation, conditions, setup).await;
        for key in 0..5 {
            let command = format!("SETRANGE k{key} 4299999 x");
            assert_eq!(run(&mut cluster.listeners.connection(1), &command).await, "4300000");
        }
        let owner = if cluster.counter(1, "atomic_batches").await > 0 { 1 } else { 2 };
        use_up_memory(cluster).await;

        let take = async |node: usize, key: usize, delay_ms: u64| {
            sleep(Duration::from_millis(delay_ms)).await;
            let reply = cluster.listeners.connection(node).call(&format!("GETDEL k{key}")).await;
            assert!(!reply.is_error(), "{reply}");
        };
        coverage::take();
        take(owner, 0, 0).await;
        assert_eq!(times_reached(Branch::AtomicReplyQueued), 0);
        tokio::join!(take(3 - owner, 1, 0), take(owner, 2, 200));
        assert_eq!(times_reached(Branch::AtomicReplyQueued), 1);

        // Removals wait for memory instead of failing.
        tokio::join!(take(owner, 3, 0), take(owner, 4, 0));
        assert_eq!(run(&mut cluster.listeners.connection(owner), "DBSIZE").await, "0");
    });
}

#[test]
fn unread_replies_to_writes_are_limited() {
    simulate(9, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup::default()).await;
        let client = &mut cluster.listeners.connection(1);
        let value = "x".repeat(6 << 20);
        for key in 0..6 {
            assert_eq!(run(client, &format!("SET k{key} {value}")).await, "OK");
        }
        assert_eq!(run(client, "SET small 1").await, "OK");
        use_up_memory(&cluster).await;

        // The first reply is within the allowance, and the next three use up the overdraft.
        let mut stalled = Vec::new();
        for key in 0..4 {
            let mut connection = cluster.listeners.connection(1);
            connection.send(&[format!("GETDEL k{key}")]).await.unwrap();
            sleep(Duration::from_millis(500)).await;
            stalled.push(connection);
        }
        let reply = run(client, "GETDEL k4").await;
        assert!(reply.contains("UNCERTAIN the command was executed"), "{reply:.100}");
        assert_eq!(run(client, "EXISTS k4").await, "0");
        assert_eq!(client.call("GETDEL small").await, Reply::bulk("1"));

        // Only the clients that hold the overdraft are disconnected, which makes it available again.
        sleep(Duration::from_secs(6)).await;
        assert!(client.call("GETDEL k5").await == Reply::bulk(&value));
        assert!(stalled[0].receive().await.unwrap() == Reply::bulk(&value));
        for connection in &mut stalled[1..] {
            assert!(connection.receive().await.is_err());
        }
    });
}

#[test]
fn large_reads_from_disk_take_turns() {
    simulate(3, 0.0, |simulation| async move {
        let setup = Setup { durability: Some(Durability::EveryBatch), cache_bytes: 0, ..Setup::default() };
        let cluster = &start(simulation, setup).await;
        let client = &mut cluster.listeners.connection(1);
        for key in 0..4 {
            assert_eq!(run(client, &format!("SET k{key} {}", "x".repeat(100_000))).await, "OK");
        }
        use_up_memory(cluster).await;

        coverage::take();
        let read = async |key| cluster.listeners.connection(1).call(&format!("GET k{key}")).await;
        assert!(join_all((0..4).map(read)).await.iter().all(|reply| !reply.is_error()));
        assert!(times_reached(Branch::ReadWithoutMemory) >= 4);

        let native = cluster.client(1).await;
        let mut scan = native.scan("k", ScanOptions::default());
        for _ in 0..4 {
            assert!(scan.next().await.unwrap().is_some());
        }
        assert!(times_reached(Branch::ReadWithoutMemory) > 0);
    });
}

/// One of the two nodes owns the key. The other has memory for two of the records, and one read needs no reservation.
#[test]
fn large_reads_from_another_node_wait_for_memory() {
    simulate(5, 0.0, |simulation| async move {
        let setup = Setup { nodes: 2, copies: Some(1), ..Setup::default() };
        let cluster = &Cluster::start_with(simulation, Conditions::default(), setup).await;
        use_up_memory(cluster).await;
        assert_eq!(run(&mut cluster.listeners.connection(1), "SETRANGE k 3000000 x").await, "3000001");

        coverage::take();
        for number in 1..=2 {
            let read = async |_| cluster.listeners.connection(number).call("GETRANGE k -1 -1").await;
            assert_eq!(join_all((0..5).map(read)).await, vec![Reply::bulk("x"); 5]);
        }
        assert_eq!(times_reached(Branch::LargeReadQueued), 2);
    });
}

#[test]
fn reply_that_repeats_a_member_is_refused() {
    simulate(4, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup::default()).await;
        let client = &mut cluster.listeners.connection(1);
        assert_eq!(run(client, &format!("SADD s {}", "x".repeat(5_000))).await, "1");
        use_up_memory(&cluster).await;
        assert!(run(client, "SRANDMEMBER s -4000").await.contains("memory limit"));
    });
}

/// The node has memory for two of the values at a time.
#[test]
fn rounds_with_large_values_wait_for_memory() {
    simulate(6, 0.0, |simulation| async move {
        let setup = Setup { durability: Some(Durability::EveryBatch), ..Setup::default() };
        let cluster = &start(simulation, setup).await;
        use_up_memory(cluster).await;

        for (command, expected, queued) in [("SETRANGE k{} 3000000 x", 3_000_001, 2), ("DEL k{}", 1, 0)] {
            coverage::take();
            let call =
                async |key: u32| cluster.listeners.connection(1).call(&command.replace("{}", &key.to_string())).await;
            assert_eq!(join_all((0..4).map(call)).await, vec![Reply::Integer(expected); 4]);
            assert_eq!(times_reached(Branch::LargeRoundQueued), queued, "{command}");
        }
    });
}

/// With four owners, every round has a phase 1, which reads the value. The node has memory for two of the values.
#[test]
fn deletes_that_read_large_values_wait_for_memory() {
    simulate(7, 0.0, |simulation| async move {
        let setup = Setup { nodes: 4, copies: Some(4), durability: Some(Durability::EveryBatch), ..Setup::default() };
        let cluster = &Cluster::start_with(simulation, Conditions::default(), setup).await;
        for key in 0..3 {
            let command = format!("SETRANGE k{key} 3000000 x");
            assert_eq!(run(&mut cluster.listeners.connection(1), &command).await, "3000001");
        }
        use_up_memory(cluster).await;

        coverage::take();
        let delete = async |key: u32| cluster.listeners.connection(1).call(&format!("DEL k{key}")).await;
        assert_eq!(join_all((0..3).map(delete)).await, vec![Reply::Integer(1); 3]);
        assert!(times_reached(Branch::LargeRoundQueued) > 0);
    });
}

/// Each small put becomes a sibling of a large value, which its write batch must read.
#[test]
fn write_batch_with_large_stored_records_is_divided() {
    const KEYS: usize = 12;
    simulate(8, 0.0, |simulation| async move {
        let setup = Setup { durability: Some(Durability::EveryBatch), cache_bytes: 0, ..Setup::default() };
        let cluster = &start(simulation, setup).await;
        let client = &mut cluster.listeners.connection(1);
        for key in 0..KEYS {
            assert_eq!(run(client, &format!("SETRANGE k{key} 600000 x")).await, "600001");
        }
        use_up_memory(cluster).await;

        coverage::take();
        let native = cluster.client(1).await;
        let put = |key: usize| BatchPut {
            key: format!("k{key}").into(),
            value: Some("y".into()),
            context: CausalContext::default(),
            ttl: None,
            condition: None,
        };
        let puts = (0..KEYS).map(put).collect();
        assert!(native.multi_put(puts, PutOptions::default()).await.iter().all(Result::is_ok));
        assert!(times_reached(Branch::WriteBatchDivided) > 0);
        assert_eq!(native.get("k0").await.unwrap().siblings.len(), 2);
    });
}

/// Sends commands on one new connection after another until the node rejects them for lack of memory. Returns the
/// connections whose commands were accepted, and the rejected one.
async fn connect_until_rejected(
    cluster: &Cluster,
    commands: &[String],
    count_max: usize,
) -> (Vec<Connection>, Connection) {
    let mut accepted = Vec::new();
    loop {
        let mut connection = cluster.listeners.connection(1);
        for command in commands {
            let reply = connection.call(command).await;
            if reply.is_error() {
                assert!(reply.to_string().contains("memory limit"), "{reply}");
                assert!(!accepted.is_empty(), "the first connection was rejected: {reply}");
                return (accepted, connection);
            }
        }
        accepted.push(connection);
        assert!(accepted.len() <= count_max, "{} connections were accepted", accepted.len());
    }
}

/// Returns `count` distinct arguments of 1000 bytes, each preceded by a space.
fn long_arguments(first: usize, count: usize) -> String {
    (first..first + count).map(|number| format!(" {number:01000}")).collect()
}

/// Each connection watches 1 MB of keys, in commands that are too small to be counted by themselves.
#[test]
fn watched_keys_are_limited() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, atomic()).await;
        use_up_memory(&cluster).await;
        let watches: Vec<String> = (0..320).map(|step| format!("WATCH{}", long_arguments(3 * step, 3))).collect();
        let (mut accepted, mut rejected) = connect_until_rejected(&cluster, &watches, 8).await;

        // The transaction must not run unguarded.
        assert!(run(&mut rejected, "MULTI; SET k 1; EXEC").await.contains("the preceding WATCH failed"));

        // Each way of ending a watch releases its memory.
        assert_eq!(run(&mut accepted[0], "UNWATCH").await, "OK");
        assert_eq!(run(&mut accepted[1], "MULTI; SET k 2; EXEC; GET k").await, Reply::bulk("2").to_string());
        accepted.pop();
        assert_eq!(connect_until_rejected(&cluster, &watches, 8).await.0.len(), 3);
    });
}

#[test]
fn names_and_transactions_are_limited() {
    let long = "x".repeat(12_000);
    let cases = [
        vec![format!("CLIENT SETNAME {long}")],
        vec![format!("HELLO 2 SETNAME {long}")],
        vec![format!("CLIENT SETINFO lib-name {long}")],
        vec!["MULTI".to_owned(), format!("SET k {long}")],
    ];
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup::default()).await;
        use_up_memory(&cluster).await;
        for commands in cases {
            let (accepted, mut rejected) = connect_until_rejected(&cluster, &commands, 750).await;
            // The connections of the previous case have released their memory.
            assert!(accepted.len() > 650, "{} connections were accepted", accepted.len());
            assert_eq!(run(&mut rejected, "RESET; CLIENT SETNAME short").await, "OK");
            drop(accepted);
            sleep(Duration::from_secs(1)).await;
        }
    });
}

#[test]
fn subscriptions_are_limited() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup::default()).await;
        use_up_memory(&cluster).await;
        let subscribes: Vec<String> =
            (0..800).map(|number| format!("SUBSCRIBE{}", long_arguments(number, 1))).collect();
        let (mut accepted, mut rejected) = connect_until_rejected(&cluster, &subscribes, 8).await;

        accepted.pop();
        sleep(Duration::from_secs(1)).await;
        assert!(!rejected.call(&subscribes[799]).await.is_error());
    });
}

/// Each command is small, but takes about 1 MB while it waits.
#[test]
fn blocked_commands_are_limited() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, atomic()).await;
        use_up_memory(&cluster).await;
        let keys: String = (0..2_000).map(|key| format!(" k{key}")).collect();
        let pop = format!("BLPOP{keys} 0");
        let mut waiting = Vec::new();
        for _ in 0..7 {
            let mut connection = cluster.listeners.connection(1);
            connection.send(&[&pop]).await.unwrap();
            sleep(Duration::from_millis(100)).await;
            waiting.push(connection);
        }

        let client = &mut cluster.listeners.connection(1);
        let reply = run(client, &format!("BLPOP{keys} other 1")).await;
        assert!(reply.contains("memory limit"), "{reply}");
        assert!(run(client, &format!("RPUSH other job; BLPOP{keys} other 1")).await.contains("job"));
        assert_eq!(client.call("BLPOP other 1").await, Reply::Nil);

        assert_eq!(run(client, "RPUSH k0 job").await, "1");
        assert!(waiting[0].receive().await.unwrap().to_string().contains("job"));
    });
}

/// The keys have 12 MB. The listing must fail while it collects them, and not only when its reply is complete.
#[test]
fn listed_keys_are_limited() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup::default()).await;
        let client = &mut cluster.listeners.connection(1);
        let writes: Vec<String> = (0..3_000).map(|key| format!("SET {key:04000} v")).collect();
        assert!(!client.pipeline(&writes).await.iter().any(Reply::is_error));
        use_up_memory(&cluster).await;

        for command in ["KEYS *", "SCAN 0 COUNT 100000"] {
            let reply = run(client, command).await;
            assert!(reply.contains("buffered bytes for Redis clients"), "{command}: {reply:.100}");
        }
        for command in ["KEYS *999", "SCAN 0 COUNT 100"] {
            assert!(!client.call(command).await.is_error(), "{command}");
        }
    });
}
