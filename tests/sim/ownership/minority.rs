//! A majority of the members is lost, so an administrator forces the layout change through one node. All data on the
//! surviving nodes is kept. If the majority was still running behind a network partition, the writes that the majority
//! acknowledged are kept too.

use std::time::Duration;

use dynamomini_placement::layout::{Change, Layout, Stage};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, node};
use crate::layouts::{converged, wait_until_stable, wait_until_stable_without};
use crate::ownership::history::History;
use crate::ownership::{KEYS, durable_setup, start_cluster, start_cluster_with, wait_for_stage};
use crate::world::{Simulation, seeds, simulate};

/// Three of the five members.
const MAJORITY: [usize; 3] = [3, 4, 5];
/// The time within which the lost members must be detected and removed.
const TIMEOUT: Duration = Duration::from_secs(240);

fn remove(number: usize) -> Change {
    Change::Remove { name: node(number) }
}

/// Checks whether the layout lists a node as a member and has not yet marked it as permanently lost.
fn is_expected(layout: &Layout, number: usize) -> bool {
    layout.members().contains_key(&node(number)) && !layout.is_dead(&node(number))
}

/// Removes the lost members as the manual describes. Each removal is first requested with the override that needs no
/// majority. If the node rejects the override, for example because a majority responds again, the removal is requested
/// as a normal change.
async fn remove_majority(cluster: &Cluster) {
    let start = Instant::now();
    loop {
        let layout = cluster.layout_of(1).layout;
        let remaining = MAJORITY.into_iter().find(|number| layout.members().contains_key(&node(*number)));
        let Some(remaining) = remaining else { break };
        assert!(start.elapsed() < TIMEOUT, "n{remaining} is still a member: {:?}", cluster.layout_of(1));
        let expected = MAJORITY.into_iter().find(|number| is_expected(&layout, *number));
        if let Some(expected) = expected
            && cluster.change_layout_without_majority(1, remove(expected)).await.is_err()
        {
            drop(cluster.change_layout(2, remove(expected)).await);
        }
        sleep(Duration::from_secs(5)).await;
    }
}

/// Starts a new node and waits until it owns its share.
async fn add_node(cluster: &mut Cluster, number: usize) {
    let start = Instant::now();
    cluster.start_joining(number).await;
    while !cluster.layout_of(number).layout.current.has(&node(number)) {
        assert!(start.elapsed() < TIMEOUT, "n{number} cannot join: {:?}", cluster.layout_of(1));
        sleep(Duration::from_secs(1)).await;
    }
    wait_until_stable(cluster).await;
}

/// The majority dies, optionally while a sixth node joins. The survivors recover and accept new nodes.
async fn majority_dies(simulation: Simulation, during: Option<Stage>) {
    // With four replicas on five nodes, every key has a replica on one of the two survivors.
    let mut cluster =
        start_cluster_with(&simulation, Setup { nodes: 5, copies: Some(4), ..durable_setup(false) }).await;
    let client = cluster.client(1).await;
    let history = History::default();
    history.fill(&client, 0..KEYS).await;
    // Let every write reach all of its replicas.
    sleep(Duration::from_secs(2)).await;
    if let Some(stage) = during {
        cluster.start_joining(6).await;
        wait_for_stage(&cluster, stage).await;
    }
    for number in MAJORITY {
        cluster.crash(number);
    }
    sleep(Duration::from_secs(20)).await;
    let error = cluster.change_layout(1, remove(3)).await.unwrap_err();
    assert!(error.contains("no majority of the 5 voting members") && error.contains("--without-majority"), "{error}");
    remove_majority(&cluster).await;
    wait_until_stable(&cluster).await;
    if during.is_none() {
        add_node(&mut cluster, 6).await;
    }
    add_node(&mut cluster, 7).await;
    converged(&cluster).await;
    history.verify(&client).await;
}

#[test]
fn surviving_minority_recovers_and_grows() {
    simulate(1, 0.0, |simulation| majority_dies(simulation, None));
}

#[test]
fn majority_lost_during_change_can_be_removed() {
    for (seed, stage) in [(2, Stage::Spreading), (3, Stage::Copying), (4, Stage::Reading)] {
        simulate(seed, 0.0, move |simulation| majority_dies(simulation, Some(stage)));
    }
}

/// The majority is still running, but a network partition cuts it off while the minority removes it. Both sides accept
/// writes until the partition heals.
async fn majority_is_partitioned(simulation: Simulation) {
    let mut cluster = start_cluster(&simulation, 5, false).await;
    let (minority_client, majority_client) = (cluster.pinned(1, 1).await, cluster.pinned(2, 4).await);
    let history = History::sloppy(true);
    history.fill(&minority_client, 0..KEYS).await;
    let load = async {
        tokio::join!(
            history.probe(&minority_client, simulation.rng("here"), 0..KEYS, KEYS, 5..20),
            history.probe(&majority_client, simulation.rng("there"), 0..KEYS, KEYS + 1, 5..20),
            history.probe(&majority_client, simulation.rng("there, too"), 0..KEYS, KEYS + 2, 5..20),
        )
    };
    let events = async {
        cluster.partition(&[1, 2], &MAJORITY, true);
        sleep(Duration::from_secs(20)).await;
        let error = cluster.change_layout_without_majority(4, remove(1)).await.unwrap_err();
        assert!(error.contains("3 of 5 members are responding"), "{error}");
        remove_majority(&cluster).await;
        wait_until_stable_without(&cluster, &MAJORITY).await;
        sleep(Duration::from_secs(5)).await;
        cluster.partition(&[1, 2], &MAJORITY, false);
        wait_until_stable(&cluster).await;
        sleep(Duration::from_secs(3)).await;
        history.stop();
    };
    tokio::join!(load, events);
    add_node(&mut cluster, 6).await;
    converged(&cluster).await;
    history.verify(&minority_client).await;
}

/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn partitioned_majority_hands_over_its_writes() {
    for seed in seeds(1_000, 2) {
        simulate(seed, 0.0, majority_is_partitioned);
    }
}

/// The cluster is idle, so the majority cannot learn of the new layout from a request. It must discover the layout by
/// periodic polling.
#[test]
fn idle_partitioned_majority_learns_of_its_removal() {
    for seed in seeds(1_000, 8) {
        simulate(seed, 0.0, |simulation| async move {
            let cluster = start_cluster(&simulation, 5, false).await;
            cluster.partition(&[1, 2], &MAJORITY, true);
            sleep(Duration::from_secs(20)).await;
            remove_majority(&cluster).await;
            wait_until_stable_without(&cluster, &MAJORITY).await;
            sleep(Duration::from_secs(60)).await;

            cluster.partition(&[1, 2], &MAJORITY, false);
            sleep(Duration::from_secs(40)).await;
            assert_eq!(MAJORITY.map(|number| cluster.layout_of(number).layout.version > 0), [true; 3]);
        });
    }
}
