//! Nodes are lost permanently during an ownership change. The change continues without the lost nodes if that is safe.
//! If it is not safe, the cluster suggests commands to the operator, and any one of those commands must be enough to
//! unblock the change.

use std::time::Duration;

use dynamomini::client::Client;
use dynamomini_placement::layout::{Change, Stage};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address, node};
use crate::layouts::{converged, wait_until_stable};
use crate::ownership::history::History;
use crate::ownership::{KEYS, STAGE_TIMEOUT, commit_change, conditions, start_cluster, wait_for_stage};
use crate::world::{Simulation, simulate};

/// Enough time for the cluster to detect a dead node and then finish an ownership change that is not blocked.
const DETECTION_TIME: Duration = Duration::from_secs(20);
/// A spare node. It takes no part in the change unless it replaces a lost node.
const SPARE: usize = 7;

/// The role of the node that dies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    /// The fifth node, while it joins.
    Joining,
    /// One of four owners, while a fifth node joins.
    OwnerInJoin,
    /// The fifth node, while it leaves.
    Leaving,
    /// One of the other four owners, while the fifth node leaves.
    OwnerInLeave,
}

/// The command with which the operator unblocks the change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Remedy {
    Cancel,
    Remove,
    Replace,
}

impl Victim {
    fn founders(self) -> usize {
        if matches!(self, Self::Joining | Self::OwnerInJoin) { 4 } else { 5 }
    }

    fn victim(self) -> usize {
        if matches!(self, Self::Joining | Self::Leaving) { 5 } else { 3 }
    }

    async fn begin(self, cluster: &mut Cluster) {
        match self {
            Self::Joining | Self::OwnerInJoin => cluster.start_joining(5).await,
            Self::Leaving | Self::OwnerInLeave => commit_change(cluster, 1, Change::Leave { name: node(5) }).await,
        }
    }
}

/// Returns the obstacles that the leader of the change reports.
fn obstacles(cluster: &Cluster) -> String {
    let obstacles = cluster.running().into_iter().flat_map(|number| cluster.layout_of(number).obstacles);
    obstacles.map(|obstacle| obstacle.to_string()).collect::<Vec<_>>().join("\n")
}

fn is_finished(cluster: &Cluster) -> bool {
    let first = cluster.layout_of(1).layout;
    first.version > 0 && first.next.is_none()
}

async fn apply_remedy(cluster: &mut Cluster, remedy: Remedy, victim: usize) {
    let change = match remedy {
        Remedy::Cancel => Change::Cancel,
        Remedy::Remove => Change::Remove { name: node(victim) },
        Remedy::Replace => {
            cluster.start_node(SPARE).await;
            sleep(Duration::from_secs(5)).await;
            Change::Replace { old: node(victim), new: node(SPARE), quic: address(SPARE).to_string() }
        }
    };
    cluster.change_layout_safely(2, change).await.unwrap();
}

/// Waits until no member has hints for a removed node.
async fn wait_until_hints_dropped(cluster: &Cluster, client: &Client) {
    let (current, start) = (cluster.layout_of(1).layout.current, Instant::now());
    for number in cluster.running().into_iter().filter(|number| current.has(&node(*number))) {
        while !cluster.status(client, number).await.hints_for.iter().all(|hints| current.has(&hints.name)) {
            assert!(start.elapsed() < STAGE_TIMEOUT, "n{number} keeps hints for a removed node");
            sleep(Duration::from_secs(1)).await;
        }
    }
}

/// Kills a node at a stage of a change. Returns whether the change was blocked until the operator intervened.
async fn death_scenario(simulation: Simulation, role: Victim, stage: Stage, remedy: Remedy) -> bool {
    let (mut cluster, victim) = (start_cluster(&simulation, role.founders(), false).await, role.victim());
    let client = cluster.client(1).await;
    let history = History::default();
    history.fill(&client, 0..KEYS).await;
    let load = history.load(&simulation, (&client, &client), 0..KEYS, 20..250);
    let events = async {
        role.begin(&mut cluster).await;
        wait_for_stage(&cluster, stage).await;
        cluster.crash(victim);
        let start = Instant::now();
        while !is_finished(&cluster) && start.elapsed() < DETECTION_TIME {
            sleep(Duration::from_millis(200)).await;
        }
        let was_blocked = !is_finished(&cluster);
        if was_blocked {
            let (reported, remove) = (obstacles(&cluster), format!("`dynamomini cluster remove n{victim}`"));
            assert!(
                reported.contains(&remove) && reported.contains("cluster cancel"),
                "{role:?} {stage:?}: {reported:?}"
            );
            apply_remedy(&mut cluster, remedy, victim).await;
        }
        wait_until_stable(&cluster).await;
        // If the victim is still a member, remove it like any other member that is down.
        if cluster.layout_of(1).layout.current.has(&node(victim)) {
            commit_change(&cluster, 1, Change::Remove { name: node(victim) }).await;
            wait_until_stable(&cluster).await;
        }
        history.stop();
        was_blocked
    };
    let ((), was_blocked) = tokio::join!(load, events);
    converged(&cluster).await;
    wait_until_hints_dropped(&cluster, &client).await;
    let current = cluster.layout_of(1).layout.current;
    assert!(!current.has(&node(victim)), "{current:?}");
    if was_blocked && remedy == Remedy::Replace {
        assert_eq!(current.roles[&node(SPARE)].seat, node(victim));
    }
    history.verify(&client).await;
    was_blocked
}

#[test]
fn death_of_joining_node_can_be_resolved() {
    for remedy in [Remedy::Cancel, Remedy::Remove, Remedy::Replace] {
        let was_blocked =
            simulate(1, 0.0, move |simulation| death_scenario(simulation, Victim::Joining, Stage::Spreading, remedy));
        assert!(was_blocked, "the change finished although the joining node never fetched its data");
    }
    simulate(2, 0.0, |simulation| death_scenario(simulation, Victim::Joining, Stage::Copying, Remedy::Remove));
    let was_blocked =
        simulate(3, 0.0, |simulation| death_scenario(simulation, Victim::Joining, Stage::Reading, Remedy::Remove));
    assert!(!was_blocked, "the change was blocked although the data was fully copied");
}

#[test]
fn death_of_owner_during_change_can_be_resolved() {
    let was_blocked = simulate(4, 0.0, |simulation| {
        death_scenario(simulation, Victim::OwnerInLeave, Stage::Spreading, Remedy::Remove)
    });
    assert!(
        !was_blocked,
        "the change was blocked although the other owners of the dead node's partitions are a quorum"
    );
    for stage in [Stage::Spreading, Stage::Reading] {
        let was_blocked =
            simulate(5, 0.0, move |simulation| death_scenario(simulation, Victim::OwnerInJoin, stage, Remedy::Remove));
        assert!(!was_blocked, "the change was blocked although the dead node only had to give up partitions");
    }
}

#[test]
fn death_of_leaving_node_does_not_block() {
    for stage in [Stage::Spreading, Stage::Copying, Stage::Reading] {
        assert!(
            !simulate(6, 0.0, move |simulation| death_scenario(simulation, Victim::Leaving, stage, Remedy::Remove)),
            "at {stage:?}"
        );
    }
}

/// With R = W = 1, a node that appears to be down might still serve requests with the old layout. The ownership change
/// therefore waits until the operator removes the node. The change waits even if the node was leaving anyway, and even
/// if reads have already moved to the new owners.
async fn quorum_of_one_scenario(simulation: Simulation, role: Victim, stage: Stage) {
    let setup =
        Setup { nodes: role.founders(), survives_crash: true, strict: true, quorum_of_one: true, ..Setup::default() };
    let conditions = conditions(&mut simulation.rng("conditions"));
    let mut cluster = Cluster::start_with(simulation.clone(), conditions, setup).await;
    let client = cluster.client(1).await;
    let history = History::default();
    history.fill(&client, 0..KEYS).await;
    // Let every write reach all of its replicas.
    sleep(Duration::from_secs(2)).await;
    role.begin(&mut cluster).await;
    wait_for_stage(&cluster, stage).await;
    cluster.crash(role.victim());
    sleep(DETECTION_TIME).await;
    let reported = obstacles(&cluster);
    assert!(
        !is_finished(&cluster),
        "{role:?} {stage:?}: the change finished although the victim could still serve requests"
    );
    assert!(reported.contains(&format!("`dynamomini cluster remove n{}`", role.victim())), "{reported:?}");
    let start = Instant::now();
    while let Err(error) = cluster.change_layout_safely(1, Change::Remove { name: node(role.victim()) }).await {
        assert!(start.elapsed() < STAGE_TIMEOUT, "{role:?} {stage:?}: {error}");
        sleep(Duration::from_secs(1)).await;
    }
    wait_until_stable(&cluster).await;
    converged(&cluster).await;
    assert!(!cluster.layout_of(1).layout.current.has(&node(role.victim())));
    history.verify(&client).await;
}

#[test]
fn blocking_member_can_be_removed_at_any_stage() {
    for stage in [Stage::Spreading, Stage::Reading] {
        simulate(1, 0.0, move |simulation| quorum_of_one_scenario(simulation, Victim::Leaving, stage));
        simulate(2, 0.0, move |simulation| quorum_of_one_scenario(simulation, Victim::OwnerInJoin, stage));
    }
}

/// The node that proposes a layout change runs the safety checks itself, so they do not depend on the client.
#[test]
fn unsafe_change_is_rejected_unless_forced() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start_cluster(&simulation, 3, false).await;
        let leave = Change::Leave { name: node(3) };
        let error = cluster.change_layout_safely(1, leave.clone()).await.unwrap_err();
        assert!(error.contains("there would be 2 nodes for 3 copies"), "{error}");
        let error = cluster.change_layout_safely(1, Change::Remove { name: node(3) }).await.unwrap_err();
        assert!(error.contains("n3 is up"), "{error}");
        assert_eq!(cluster.layout_of(1).layout.version, 0);
        cluster.change_layout(1, leave).await.unwrap();
        wait_until_stable(&cluster).await;
        assert_eq!(cluster.layout_of(1).layout.current.roles.len(), 2);
    });
}
