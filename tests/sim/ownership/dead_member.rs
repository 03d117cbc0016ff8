//! A join, a leave and the replacement of a disk, while another member stays down.

use std::time::Duration;

use dynamomini::client::{Client, GetOptions, PutOptions};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::{Consistency, Copies, Namespace, Partitions};
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_doctor as doctor;
use dynamomini_doctor::{Kind, ProcessState, QueryResult};
use dynamomini_model::hash::ClusterHash;
use dynamomini_placement::layout::{Change, Obstacle, Stage};
use dynamomini_placement::view::ClusterView;
use dynamomini_storage::Durability;
use dynamomini_transport::TransportSettings;
use dynamomini_wire::examine::ReportScope;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, node};
use crate::layouts::{converged, wait_until_stable};
use crate::network::Conditions;
use crate::ownership::history::History;
use crate::ownership::{KEYS, STAGE_TIMEOUT, durable_setup, join, start_cluster, start_cluster_with};
use crate::replicas::records;
use crate::world::{Simulation, simulate};

async fn wait_until(what: &str, condition: impl AsyncFn() -> bool) {
    let began = Instant::now();
    while !condition().await {
        assert!(began.elapsed() < STAGE_TIMEOUT, "timed out waiting until {what}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Returns a founding member that gains partitions in a change.
fn gaining_member(cluster: &Cluster, change: &Change) -> usize {
    let view = ClusterView::new(cluster.info.with_layout(change.apply(&cluster.info.layout).unwrap())).unwrap();
    let current = view.ring(Copies::settled(3)).unwrap();
    let next = view.other_ring(Copies::settled(3)).unwrap();
    let gains = |number: &usize| {
        let id = ClusterHash::node_id(&node(*number));
        next.owned(id).any(|partition| !current.preference_list(partition).contains(&id))
    };
    (1..=cluster.setup().nodes).rev().find(gains).expect("no founding member gains a partition")
}

/// Returns a key of the load that the `included` nodes own, and the `excluded` nodes do not.
fn key_of(view: &ClusterView, included: &[usize], excluded: &[usize]) -> String {
    let is_match = |key: &String| {
        let (_, partition) = view.place(&Namespace::default(), key.as_bytes());
        let owners = view.ring_of(&Namespace::default()).unwrap().preference_list(partition);
        let owns = |number: &usize| owners.contains(&ClusterHash::node_id(&node(*number)));
        included.iter().all(owns) && !excluded.iter().any(owns)
    };
    (0..KEYS).map(|index| format!("key{index}")).find(is_match).unwrap()
}

/// Returns the summaries of the tasks that `doctor` finds waiting.
async fn waiting_tasks(cluster: &Cluster, admin: &Client) -> Vec<String> {
    let view = admin.refresh().await.unwrap();
    let mut queries = Vec::new();
    for number in 1..=cluster.setup().nodes {
        let mut query = QueryResult {
            node: node(number),
            report: Err("down".to_owned()),
            at_ms: 0,
            uncertainty_ms: 0,
            process: Some(ProcessState::Exited),
        };
        if cluster.running().contains(&number) {
            let report = admin.report(&node(number), ReportScope::Health).await.unwrap();
            query = QueryResult { at_ms: report.details.wall_ms, report: Ok(report), process: None, ..query };
        }
        queries.push(query);
    }
    let diagnosis = doctor::diagnose(&view, &queries);
    let findings = diagnosis.findings.into_iter().chain(diagnosis.merged);
    let waiting = findings.filter(|finding| finding.kind == Kind::TaskWaiting);
    waiting.map(|finding| format!("{}: {}", finding.summary, finding.evidence)).collect()
}

fn has_reached(branches: &[(Branch, u64)], branch: Branch) -> bool {
    branches.iter().any(|(reached, count)| *reached == branch && *count > 0)
}

/// Makes a change under load while a member that gains partitions is down, and then lets that member return. With
/// `crashes`, the member crashes as soon as it has adopted the layout.
async fn change_without_gaining_member(simulation: Simulation, founders: usize, change: Change, crashes: bool) {
    let mut cluster = start_cluster(&simulation, founders, false).await;
    let dead = gaining_member(&cluster, &change);
    let via = if dead == 2 { 3 } else { 2 };
    let client = cluster.client(1).await;
    let history = History::default();
    history.fill(&client, 0..KEYS).await;
    cluster.crash(dead);
    if matches!(change, Change::Join { .. }) {
        cluster.start_node(founders + 1).await;
    }
    sleep(Duration::from_secs(15)).await;

    let load = async {
        tokio::join!(
            history.load(&simulation, (&client, &client), 0..KEYS / 2, 200..600),
            history.increment(&client, simulation.rng("counter"), KEYS),
        )
    };
    let events = async {
        cluster.change_layout_safely(via, change.clone()).await.unwrap();
        // The change needs no operator, so no node may report that it waits for the member.
        let has_finished = async || {
            for number in cluster.running() {
                assert!(!cluster.layout_of(number).obstacles.contains(&Obstacle::OwnerDown(node(dead))));
            }
            cluster.layout_of(via).layout.next.is_none()
        };
        wait_until("the change has finished", has_finished).await;
        wait_until_stable(&cluster).await;
        history.stop();
    };
    tokio::join!(load, events);
    if matches!(change, Change::Leave { .. }) {
        let engine = cluster.engines().remove(&1).unwrap();
        let is_empty = async || records(&engine, cluster.info.partitions.buckets()).await.is_empty();
        wait_until("n1 has handed over its data", is_empty).await;
    }

    let version = cluster.layout_of(via).layout.version;
    if crashes {
        // An unreachable member delays the startup check, so that the crash precedes catching up.
        cluster.partition(&[dead], &[via], true);
        cluster.restart_node(dead).await;
        wait_until("the member has the layout", async || cluster.layout_of(dead).layout.version == version).await;
        cluster.crash(dead);
        cluster.partition(&[dead], &[via], false);
    }

    // The returning member must not answer for the partitions that it has yet to copy, even at R = 1.
    cluster.restart_node(dead).await;
    wait_until("the member has the layout", async || cluster.layout_of(dead).layout.version == version).await;
    let pinned = cluster.pinned(2, dead).await;
    for key in KEYS / 2..KEYS {
        let one = GetOptions { r: Some(Consistency::One), ..GetOptions::default() };
        assert_eq!(pinned.get_with(format!("key{key}"), one).await.unwrap().siblings.len(), 1, "key{key}");
    }
    wait_until("the member has caught up", async || cluster.is_ready(dead)).await;
    converged(&cluster).await;
    history.verify(&client).await;
    let branches = coverage::take();
    assert!(has_reached(&branches, Branch::CopiedForAbsentOwner) && has_reached(&branches, Branch::CopyMissed));
    assert!(has_reached(&branches, Branch::CaughtUp));
}

#[test]
fn leave_finishes_while_a_gaining_member_is_down() {
    simulate(1, 0.0, |simulation| change_without_gaining_member(simulation, 5, Change::Leave { name: node(1) }, true));
}

/// A join also moves a few partitions between the existing members.
#[test]
fn join_finishes_while_a_gaining_member_is_down() {
    simulate(1, 0.0, |simulation| change_without_gaining_member(simulation, 7, join(8), false));
}

/// With W = N, the other owners form no write quorum.
#[test]
fn change_waits_for_a_member_that_a_quorum_needs() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 4, level: Some(Consistency::All), ..durable_setup(false) };
        let mut cluster = start_cluster_with(&simulation, setup).await;
        let admin = cluster.client(1).await;
        cluster.crash(4);
        sleep(Duration::from_secs(15)).await;
        let leave = Change::Leave { name: node(1) };
        let error = cluster.change_layout_safely(2, leave.clone()).await.unwrap_err();
        assert!(error.contains("n4 is down and would gain"), "{error}");

        cluster.change_layout(2, leave).await.unwrap();
        sleep(Duration::from_secs(30)).await;
        let obstacles: Vec<Obstacle> = (1..=3).flat_map(|number| cluster.layout_of(number).obstacles).collect();
        assert_eq!(obstacles, [Obstacle::OwnerDown(node(4))]);
        let waiting = waiting_tasks(&cluster, &admin).await;
        assert!(waiting[0].starts_with("the ownership change is waiting for n4"), "{waiting:?}");

        cluster.restart_node(4).await;
        wait_until_stable(&cluster).await;
    });
}

/// A node that catches up serves no reads, which would leave the partitions of the dead member without a majority.
#[test]
fn dropping_an_atomic_namespace_during_a_copy_starts_no_catch_up() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 5, level: Some(Consistency::All), ..durable_setup(false) };
        let mut cluster = start_cluster_with(&simulation, setup).await;
        let leave = Change::Leave { name: node(1) };
        let dead = gaining_member(&cluster, &leave);
        let admin = cluster.pinned(1, 1).await;
        let namespace = Namespace::new("orders").unwrap();
        let mut settings = NamespaceSettings::default();
        settings.atomic = Some(true);
        admin.create_namespace(namespace.clone(), None, settings).await.unwrap();

        cluster.crash(dead);
        sleep(Duration::from_secs(15)).await;
        cluster.change_layout(1, leave).await.unwrap();
        let is_copying = |number| cluster.layout_of(number).layout.stage() == Some(Stage::Copying);
        wait_until("all members are copying", async || cluster.running().into_iter().all(is_copying)).await;

        admin.drop_namespace(namespace).await.unwrap();
        let version = cluster.layout_of(1).layout.version;
        let has_adopted = |number| cluster.layout_of(number).layout.version == version;
        wait_until("all members have the catalog", async || cluster.running().into_iter().all(has_adopted)).await;
        assert!(!has_reached(&coverage::take(), Branch::CopyMissed));
    });
}

#[test]
fn new_disk_serves_the_partitions_without_the_dead_member() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 5, durability: Some(Durability::EveryBatch), ..durable_setup(false) };
        let mut cluster = start_cluster_with(&simulation, setup).await;
        let client = cluster.client(1).await;
        let history = History::default();
        history.fill(&client, 0..KEYS).await;
        let view = client.view();
        let complete = key_of(&view, &[2, 3], &[5]);
        let waiting = key_of(&view, &[2, 3, 5], &[]);
        let found = client.get(complete.clone()).await.unwrap();
        client.put(complete.clone(), "1", PutOptions::if_current(&found.context)).await.unwrap();

        cluster.crash(5);
        cluster.crash(2);
        cluster.lose_disk(2);
        cluster.restart_node(2).await;
        wait_until("n2 is ready", async || cluster.node(2).observer().not_ready_reasons().is_empty()).await;
        assert!(cluster.node(2).observer().is_catching_up());
        let engine = cluster.engines().remove(&2).unwrap();
        let has_waiting_key = async || {
            let stored = records(&engine, cluster.info.partitions.buckets()).await;
            stored.keys().any(|(_, key)| key.ends_with(waiting.as_bytes()))
        };
        wait_until("n2 has a copy of the partitions that wait", has_waiting_key).await;
        let has_finding = async || {
            let tasks = waiting_tasks(&cluster, &client).await;
            tasks.iter().any(|task| {
                task.contains("waiting for n5")
                    && task.contains("n2 catches up")
                    && task.contains("n2 completes its recovery")
                    && task.contains("extra round trips")
            })
        };
        wait_until("doctor names n5", has_finding).await;
        let has_settled = async || has_reached(&coverage::take(), Branch::PromisesRecoveredInPart);
        wait_until("a node has settled some partitions", has_settled).await;

        // The keys of n2 and n3 now depend on n2, whichever node coordinates.
        cluster.crash(3);
        sleep(Duration::from_secs(15)).await;
        for number in [1, 2, 4] {
            let pinned = cluster.pinned(2 + number, number).await;
            let found = pinned.get(complete.clone()).await.unwrap();
            assert_eq!(found.siblings.len(), 1);
            pinned.put(complete.clone(), "1", PutOptions::if_current(&found.context)).await.unwrap();
            // Only n5 may have the latest write of this key.
            let one = GetOptions { r: Some(Consistency::One), ..GetOptions::default() };
            pinned.get_with(waiting.clone(), one).await.unwrap_err();
        }

        cluster.restart_node(3).await;
        cluster.restart_node(5).await;
        wait_until("n2 has caught up", async || cluster.is_ready(2)).await;
        converged(&cluster).await;
        history.verify(&client).await;
    });
}

/// The dead member is never recorded as out of date here. `scale` makes the same changes after that has happened.
#[test]
fn thirty_nodes_join_leave_and_replace_a_disk_with_one_dead() {
    simulate(1, 0.0, |simulation| async move {
        let partitions = Some(Partitions::new(256).unwrap());
        let setup =
            Setup { nodes: 30, partitions, transport: Some(TransportSettings::default()), ..durable_setup(false) };
        let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let client = cluster.pinned(1, 1).await;
        History::default().fill(&client, 0..KEYS).await;
        cluster.crash(30);
        sleep(Duration::from_secs(15)).await;

        cluster.start_joining(31).await;
        wait_until("n31 has joined", async || cluster.layout_of(1).layout.current.has(&node(31))).await;
        wait_until_stable(&cluster).await;
        cluster.change_layout_safely(1, Change::Leave { name: node(29) }).await.unwrap();
        wait_until("n29 has left", async || !cluster.layout_of(1).layout.current.has(&node(29))).await;
        wait_until_stable(&cluster).await;

        // The node with the new disk shares some partitions with the dead member, so it catches up only in the others.
        let view = cluster.node(1).local().view();
        let ring = view.ring_of(&Namespace::default()).unwrap();
        let id = |number| ClusterHash::node_id(&node(number));
        let is_co_owner =
            |number: &usize| ring.owned(id(30)).any(|partition| ring.preference_list(partition).contains(&id(*number)));
        let replaced = (2..29).find(is_co_owner).unwrap();
        cluster.crash(replaced);
        cluster.start_node(replaced).await;
        let is_ready = async || cluster.node(replaced).observer().not_ready_reasons().is_empty();
        wait_until("the node with the new disk is ready", is_ready).await;
        assert!(cluster.node(replaced).observer().is_catching_up());

        let pinned = cluster.pinned(2, replaced).await;
        let mut served = 0;
        for key in (0..KEYS).map(|index| format!("key{index}")) {
            let (_, partition) = view.place(&Namespace::default(), key.as_bytes());
            let owners = ring.preference_list(partition);
            if !owners.contains(&id(30)) {
                let all = GetOptions { r: Some(Consistency::All), ..GetOptions::default() };
                assert_eq!(pinned.get_with(key.clone(), all).await.unwrap().siblings.len(), 1, "{key}");
                served += usize::from(owners.contains(&id(replaced)));
            }
        }
        assert!(served > 0, "n{replaced} owns none of the keys");
    });
}
