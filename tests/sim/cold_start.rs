//! Nodes that start with an empty or outdated store while other members are down or cut off. Such a node must not take
//! the silence of those members for proof that it has lost nothing.

use std::time::Duration;

use dynamomini::types::Namespace;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::version::Ballot;
use dynamomini_placement::layout::Change;
use dynamomini_storage::Durability;
use dynamomini_wire::rpc::{Reply as NodeReply, Request};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, Setup, address, node};
use crate::network::Conditions;
use crate::replicas::records;
use crate::resp_client::Reply;
use crate::world::{Simulation, simulate};

/// The number of counters. It is large enough that every set of owners has some.
const COUNTERS: usize = 16;
/// An outage that outlasts every timeout of recovery.
const LONG_OUTAGE: Duration = Duration::from_secs(90);
/// The time within which a node must be ready once it has everything that it waits for.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

async fn start(simulation: Simulation, strict: bool) -> Cluster {
    let durability = Some(Durability::EveryBatch);
    let setup = Setup { nodes: 3, strict, durability, survives_crash: true, ..Setup::default() };
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    sleep(Duration::from_secs(2)).await;
    cluster
}

/// Sets every counter to 100.
async fn fill_counters(cluster: &Cluster, number: usize) {
    let mut client = cluster.listeners.connection(number);
    for counter in 0..COUNTERS {
        assert_eq!(client.call(&format!("INCRBY counter{counter} 100")).await, Reply::Integer(100));
    }
}

async fn assert_counters_are_intact(cluster: &Cluster, number: usize) {
    let mut client = cluster.listeners.connection(number);
    for counter in 0..COUNTERS {
        assert_eq!(client.call(&format!("GET counter{counter}")).await, Reply::bulk("100"), "counter{counter}");
    }
}

/// Sends commands to the nodes in turn for `duration`, and checks that all of them fail. The commands are most frequent
/// at the beginning, when the nodes have just connected.
async fn assert_unavailable(cluster: &Cluster, numbers: &[usize], commands: &[&str], duration: Duration) {
    let began = Instant::now();
    while began.elapsed() < duration {
        for (number, command) in numbers.iter().flat_map(|number| commands.iter().map(move |text| (*number, text))) {
            let reply = cluster.listeners.connection(number).call(command).await;
            assert!(reply.is_error(), "n{number} answered {command} with {reply} after {:?}", began.elapsed());
        }
        sleep(Duration::from_millis(20) + began.elapsed() / 10).await;
    }
}

fn assert_waits_for(cluster: &Cluster, number: usize, names: &str) {
    let reasons = cluster.node(number).observer().not_ready_reasons();
    assert!(reasons.iter().any(|reason| reason.contains(&format!("waiting for {names}"))), "n{number}: {reasons:?}");
}

/// Waits until the running nodes are ready, and have learned that of each other.
async fn wait_until_ready(cluster: &Cluster) {
    let deadline = Instant::now() + READY_TIMEOUT;
    for number in cluster.running() {
        while !cluster.is_ready(number) {
            assert!(Instant::now() < deadline, "n{number}: {:?}", cluster.node(number).observer().not_ready_reasons());
            sleep(Duration::from_millis(100)).await;
        }
    }

    // A node announces the end of its recovery only after its store has stayed healthy for a few seconds.
    let running: Vec<_> = cluster.running().into_iter().map(node).collect();
    for number in cluster.running() {
        loop {
            let mut members = cluster.node(number).members().await.unwrap().members;
            members.retain(|member| running.contains(&member.name) && member.storage != "ok");
            if members.is_empty() {
                break;
            }
            assert!(Instant::now() < deadline, "n{number}: {members:?}");
            sleep(Duration::from_millis(100)).await;
        }
    }
    sleep(Duration::from_secs(5)).await;
}

/// Erases the store and the data directory of a node that is down.
fn wipe(cluster: &mut Cluster, number: usize) {
    cluster.lose_disk(number);
    cluster.lose_directory(number);
}

/// Returns a cluster in which only n1 has the counters. n1 is down, n2 has lost its disk, and n3 was down while the
/// counters were written. n2 has started well before n3.
async fn start_without_the_only_copy(simulation: Simulation) -> Cluster {
    let mut cluster = start(simulation, true).await;
    cluster.stop(3).await;
    fill_counters(&cluster, 1).await;
    cluster.stop(1).await;
    cluster.stop(2).await;
    wipe(&mut cluster, 2);
    cluster.restart_node(2).await;
    sleep(Duration::from_millis(5_100)).await;
    cluster.restart_node(3).await;
    cluster
}

#[test]
fn empty_store_waits_for_every_other_owner() {
    simulate(1, 0.1, |simulation| async move {
        let mut cluster = start_without_the_only_copy(simulation).await;
        assert_unavailable(&cluster, &[2, 3], &["GET counter0", "INCR counter1"], LONG_OUTAGE).await;
        assert_waits_for(&cluster, 2, "n1");

        cluster.restart_node(1).await;
        wait_until_ready(&cluster).await;
        assert_counters_are_intact(&cluster, 2).await;
    });
}

/// An owner starts to catch up with its initial layout, in which the namespace is not atomic yet and has other hash trees.
/// The owner then learns the current layout from an owner that has missed the writes.
#[test]
fn empty_store_copies_the_trees_that_it_learns_of_later() {
    simulate(1, 0.0, |simulation| async move {
        let (atomic, durability) = ([Namespace::default()].into(), Some(Durability::EveryBatch));
        let setup = Setup { nodes: 4, atomic, durability, survives_crash: true, ..Setup::default() };
        let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        sleep(Duration::from_secs(2)).await;
        let view = cluster.node(1).local().view();
        let ring = view.ring(view.copies(&Namespace::default()).unwrap()).unwrap();
        let owners = ring.preference_list(view.place(&Namespace::default(), b"").1);
        let mut numbers = [1, 2, 3, 4];
        numbers.sort_by_key(|number| owners.contains(&ClusterHash::node_id(&node(*number))));
        let [other, current, wiped, outdated] = numbers;

        cluster.stop(outdated).await;
        fill_counters(&cluster, current).await;
        sleep(Duration::from_secs(1)).await;
        for number in [other, current, wiped] {
            cluster.stop(number).await;
        }
        wipe(&mut cluster, wiped);
        for (number, delay_ms) in [(wiped, 3_200), (outdated, 5_000), (other, 0), (current, 0)] {
            cluster.restart_node(number).await;
            sleep(Duration::from_millis(delay_ms)).await;
        }

        // Anti-entropy must not get the time to copy what catching up has missed.
        let caught_up = async {
            while !cluster.is_ready(wiped) {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(READY_TIMEOUT, caught_up).await.unwrap();
        let stored = records(&cluster.engines()[&wiped], cluster.info.partitions.buckets()).await;
        assert_eq!(stored.keys().filter(|(_, key)| key.starts_with(b"default\0counter")).count(), COUNTERS);
    });
}

/// n4 has lost the layout in which it joined, and owns nothing in the initial one. The only member that it reaches has missed
/// the writes.
#[test]
fn empty_store_of_a_later_member_waits_for_the_other_owners() {
    simulate(1, 0.1, |simulation| async move {
        let mut cluster = start(simulation, true).await;
        cluster.start_joining(4).await;
        let deadline = Instant::now() + LONG_OUTAGE;
        let has_joined = |number| {
            let layout = cluster.layout_of(number).layout;
            layout.current.has(&node(4)) && layout.next.is_none()
        };
        while !(1..=4).all(has_joined) {
            assert!(Instant::now() < deadline, "n4 has not joined");
            sleep(Duration::from_millis(100)).await;
        }
        wait_until_ready(&cluster).await;
        cluster.stop(1).await;
        fill_counters(&cluster, 2).await;
        for number in 2..=4 {
            cluster.stop(number).await;
        }
        wipe(&mut cluster, 4);
        cluster.restart_node(4).await;
        sleep(Duration::from_secs(6)).await;
        cluster.restart_node(1).await;

        let increments: Vec<String> = (0..COUNTERS).map(|counter| format!("INCR counter{counter}")).collect();
        let increments: Vec<&str> = increments.iter().map(String::as_str).collect();
        assert_unavailable(&cluster, &[1, 4], &increments, Duration::from_secs(20)).await;
        assert_waits_for(&cluster, 4, "n2, n3");

        cluster.restart_node(2).await;
        cluster.restart_node(3).await;
        wait_until_ready(&cluster).await;
        assert_counters_are_intact(&cluster, 4).await;
    });
}

#[test]
fn accepting_the_loss_ends_one_wait() {
    simulate(9, 0.1, |simulation| async move {
        let mut cluster = start_without_the_only_copy(simulation).await;
        for _ in 0..2 {
            assert_unavailable(&cluster, &[2], &["GET counter0"], Duration::from_secs(10)).await;
            assert_eq!(cluster.abandon_awaited(2), [node(1)]);
            wait_until_ready(&cluster).await;
            assert_eq!(cluster.listeners.connection(2).call("GET counter0").await, Reply::Nil);

            // The node loses its store again, but keeps the rest of its data directory.
            cluster.crash(2);
            cluster.lose_disk(2);
            cluster.restart_node(2).await;
        }
    });
}

#[test]
fn accepting_the_loss_founds_a_cluster_without_a_member() {
    simulate(10, 0.1, |simulation| async move {
        let mut cluster = start(simulation, true).await;
        for number in 1..=3 {
            cluster.crash(number);
            wipe(&mut cluster, number);
        }
        for number in [1, 2] {
            cluster.restart_node(number).await;
        }
        sleep(Duration::from_secs(10)).await;

        // The operator decides for one node while it runs, and for the other while it is stopped.
        cluster.stop(2).await;
        for number in [1, 2] {
            assert_eq!(cluster.abandon_awaited(number), [node(3)]);
        }
        cluster.restart_node(2).await;
        wait_until_ready(&cluster).await;
        fill_counters(&cluster, 1).await;

        cluster.restart_node(3).await;
        wait_until_ready(&cluster).await;
        assert_counters_are_intact(&cluster, 3).await;
    });
}

#[test]
fn removing_the_missing_owner_ends_the_wait() {
    simulate(2, 0.1, |simulation| async move {
        let mut cluster = start_without_the_only_copy(simulation).await;
        cluster.start_node(4).await;
        sleep(Duration::from_secs(10)).await;
        let replace = Change::Replace { old: node(1), new: node(4), quic: address(4).to_string() };
        cluster.change_layout(3, replace).await.unwrap();
        wait_until_ready(&cluster).await;
        assert_eq!(cluster.listeners.connection(2).call("INCR new").await, Reply::Integer(1));
    });
}

/// The new node can reach only the empty owner and the stale one. If it counted both as sources, it would take over
/// partitions from n1 without the counters.
#[test]
fn node_that_is_catching_up_is_no_copy_source() {
    simulate(3, 0.1, |simulation| async move {
        let mut cluster = start_without_the_only_copy(simulation).await;
        cluster.start_node(4).await;
        sleep(Duration::from_secs(10)).await;
        cluster.change_layout(3, cluster.join(4)).await.unwrap();
        sleep(Duration::from_secs(30)).await;
        assert_eq!(cluster.layout_of(4).report.copied, 0, "n4 has finished copying without n1");

        cluster.restart_node(1).await;
        wait_until_ready(&cluster).await;
        assert_counters_are_intact(&cluster, 4).await;
    });
}

/// An owner that has collected a tombstone remembers only that the tombstone's ballot was used. A new owner must not
/// propose a lower ballot, because another owner may still hold the tombstone.
#[test]
fn new_owner_learns_the_highest_ballot() {
    simulate(4, 0.1, |simulation| async move {
        let mut cluster = start(simulation, true).await;
        let fence = async |cluster: &Cluster, number, ballot| match cluster
            .request_as(if number == 1 { "node/n2" } else { "node/n1" }, number, Request::Fence(ballot))
            .await
            .unwrap()
        {
            NodeReply::Fenced(fenced) => fenced.highest,
            other => panic!("{other:?}"),
        };
        // The ballots of a new node start at its clock, so use a ballot that is far ahead of it.
        let used = fence(&cluster, 1, Ballot::NONE).await.plus(1 << 50);
        for number in 1..=3 {
            fence(&cluster, number, used).await;
        }

        cluster.start_node(4).await;
        sleep(Duration::from_secs(2)).await;
        cluster.change_layout(1, cluster.join(4)).await.unwrap();
        while cluster.layout_of(4).report.copied == 0 {
            sleep(Duration::from_millis(100)).await;
        }
        assert!(fence(&cluster, 4, Ballot::NONE).await >= used);
    });
}

#[test]
fn empty_founders_form_no_cluster_beside_a_survivor() {
    simulate(5, 0.1, |simulation| async move {
        let mut cluster = start(simulation, false).await;
        fill_counters(&cluster, 3).await;
        cluster.isolate(3, true);
        for number in [1, 2] {
            cluster.crash(number);
            wipe(&mut cluster, number);
        }
        for number in [1, 2] {
            cluster.restart_node(number).await;
        }

        let commands = ["GET counter0", "SET counter1 1 NX", "SET counter2 1", "DEL counter3"];
        assert_unavailable(&cluster, &[1, 2], &commands, LONG_OUTAGE).await;
        assert_waits_for(&cluster, 1, "n3");
        assert!(cluster.change_layout(1, Change::Weight { name: node(1), weight: 50 }).await.is_err());

        cluster.isolate(3, false);
        wait_until_ready(&cluster).await;
        assert_counters_are_intact(&cluster, 1).await;
    });
}

#[test]
fn first_start_completes_when_the_last_founder_starts() {
    simulate(6, 0.1, |simulation| async move {
        let mut cluster = start(simulation, true).await;
        for number in 1..=3 {
            cluster.crash(number);
            wipe(&mut cluster, number);
        }
        for number in 1..=3 {
            assert!(!cluster.is_ready(1));
            cluster.restart_node(number).await;
            sleep(Duration::from_secs(if number < 3 { 20 } else { 1 })).await;
        }

        fill_counters(&cluster, 1).await;
        for number in 1..=3 {
            assert!(cluster.is_ready(number) && cluster.counter(number, "catch_ups").await == 0, "n{number}");
        }
    });
}

/// The snapshot includes everything that the node could compare itself with. Only n3 reveals the rollback, with a later
/// checkpoint from the same run of the process, and n3 starts after the startup check of n2 has timed out.
#[test]
fn rolled_back_store_does_not_vote_before_its_peers_report() {
    simulate(7, 0.1, |simulation| async move {
        let setup = Setup { nodes: 3, strict: true, ..Setup::default() };
        let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        sleep(Duration::from_secs(2)).await;
        let outdated = cluster.snapshot(2);
        assert_eq!(cluster.listeners.connection(2).call("SET other value").await, Reply::ok());
        sleep(Duration::from_secs(70)).await;

        let stale = cluster.snapshot(3);
        cluster.crash(3);
        fill_counters(&cluster, 1).await;
        let current = cluster.snapshot(1);
        cluster.crash(1);
        cluster.crash(2);
        cluster.start_node_on(2, Some(outdated)).await;
        sleep(Duration::from_secs(5)).await;
        cluster.start_node_on(3, Some(stale)).await;
        assert_unavailable(&cluster, &[3, 2], &["GET counter0", "INCR counter1"], LONG_OUTAGE).await;

        cluster.start_node_on(1, Some(current)).await;
        wait_until_ready(&cluster).await;
        assert_counters_are_intact(&cluster, 2).await;
    });
}

/// Every acknowledged write was synced, so the node has lost nothing unless its disk lies.
#[test]
fn power_cut_beside_a_dead_node_needs_no_operator() {
    simulate(8, 0.1, |simulation| async move {
        let mut cluster = start(simulation, true).await;
        fill_counters(&cluster, 1).await;
        for number in 1..=3 {
            cluster.power_cut(number);
        }
        for number in [2, 3] {
            cluster.restart_node(number).await;
        }
        sleep(Duration::from_secs(12)).await;
        assert_counters_are_intact(&cluster, 2).await;
    });
}

/// A restarted node cannot settle while an owner is down, but it can still confirm the proposals that it has voted for.
#[test]
fn reads_write_nothing_after_restart_beside_a_dead_node() {
    for (seed, fault) in [(1, "stop"), (2, "crash"), (3, "power cut")] {
        simulate(seed, 0.1, move |simulation| async move {
            let mut cluster = start(simulation, true).await;
            fill_counters(&cluster, 3).await;
            sleep(Duration::from_secs(1)).await;
            cluster.crash(1);
            match fault {
                "stop" => cluster.stop(2).await,
                "crash" => cluster.crash(2),
                _ => drop(cluster.power_cut(2)),
            }
            cluster.restart_node(2).await;
            sleep(Duration::from_secs(12)).await;

            for number in [2, 3] {
                let before = cluster.counter(number, "consensus_full_rounds").await;
                assert_counters_are_intact(&cluster, number).await;
                assert_eq!(cluster.counter(number, "consensus_full_rounds").await, before, "n{number} after a {fault}");
            }
        });
    }
}
