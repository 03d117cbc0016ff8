//! Two processes use the name and certificate of the same member. The established process must keep running, even if
//! its clock was once ahead, and must not need to catch up afterwards.

use std::time::Duration;

use dynamomini::client::PutOptions;
use dynamomini_storage::Durability;
use dynamomini_wire::gossip::MemberState;

use crate::cluster::{Cluster, Setup};
use crate::network::Conditions;
use crate::recovery::caught_up;
use crate::world::{Simulation, seeds, simulate};

const HOUR_MS: i64 = 3_600_000;
const TIMEOUT: Duration = Duration::from_secs(30);
/// The host of the second process.
const DUPLICATE: usize = 8;

async fn scenario(simulation: Simulation, ahead_ms: i64, see_each_other: bool) {
    let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
    let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    let client = cluster.client(1).await;
    for number in 0..50 {
        client.put(format!("key {number}"), "value", PutOptions::default()).await.unwrap();
    }
    for skew_ms in [ahead_ms, 0] {
        cluster.stop(3).await;
        cluster.skew(3, skew_ms);
        cluster.start_node(3).await;
        caught_up(&cluster, &client, 3).await;
    }

    cluster.partition(&[3], &[DUPLICATE], !see_each_other);
    cluster.start_duplicate(3, DUPLICATE).await;
    assert!(cluster.yields_within(DUPLICATE, TIMEOUT).await, "the duplicate without data kept running");
    assert!(!cluster.yields_within(3, TIMEOUT).await, "the established member decided to exit");
    cluster.stop(DUPLICATE).await;

    cluster.stop(3).await;
    cluster.start_node(3).await;
    assert!(!caught_up(&cluster, &client, 3).await, "the member had to catch up although it lost no data");
}

#[test]
fn duplicate_exits_and_member_stays() {
    simulate(6, 0.1, |simulation| scenario(simulation, 0, true));
}

#[test]
fn member_stays_although_its_clock_was_ahead() {
    simulate(7, 0.1, |simulation| scenario(simulation, HOUR_MS, true));
}

#[test]
fn member_stays_although_duplicate_cannot_reach_it() {
    for seed in seeds(10, 8) {
        let ahead_ms = if seed % 2 == 0 { HOUR_MS } else { 0 };
        simulate(seed, 0.1, move |simulation| scenario(simulation, ahead_ms, false));
    }
}

/// Starts node `number`, and a duplicate of it as soon as the other nodes report that node as alive. The duplicate must
/// exit before it starts to gossip. Otherwise it would take over the node's work, and could then win the conflict.
async fn duplicate_after_start(mut cluster: Cluster, number: usize) {
    let name = format!("n{number}");
    cluster.start_node(number).await;
    let deadline = cluster.simulation.elapsed() + TIMEOUT;
    for observer in [1, 2] {
        while cluster.member_states(observer).await.get(&name) != Some(&MemberState::Alive) {
            assert!(cluster.simulation.elapsed() < deadline, "n{observer} does not report {name} as alive");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    cluster.start_duplicate(number, DUPLICATE).await;
    assert!(cluster.yields_within(DUPLICATE, TIMEOUT).await, "the duplicate kept running");
    assert!(cluster.node(DUPLICATE).members().await.is_err(), "the duplicate has started to gossip");
    cluster.stop(DUPLICATE).await;
    assert!(!cluster.yields_within(number, TIMEOUT).await, "the earlier process decided to exit");
}

#[test]
fn duplicate_of_new_process_exits_at_startup() {
    simulate(20, 0.1, |simulation| async {
        let mut cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        cluster.stop(3).await;
        duplicate_after_start(cluster, 3).await;
    });
}

#[test]
fn duplicate_of_node_outside_layout_exits_at_startup() {
    simulate(21, 0.1, |simulation| async {
        let cluster = Cluster::start(simulation, Conditions::default(), 2).await;
        duplicate_after_start(cluster, 3).await;
    });
}

#[test]
fn duplicate_exits_at_startup_over_slow_link() {
    simulate(22, 0.1, |simulation| async {
        let conditions = Conditions { latency: Duration::from_millis(160), ..Conditions::default() };
        let mut cluster = Cluster::start(simulation, conditions, 3).await;
        cluster.stop(3).await;
        duplicate_after_start(cluster, 3).await;
    });
}
