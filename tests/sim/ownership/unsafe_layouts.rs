//! Verifies that the checks of the ownership tests can fail, by injecting unsafe layouts that bypass consensus.

use std::time::Duration;

use dynamomini::client::GetOptions;
use dynamomini::types::{Consistency, Namespace, Partitions};
use dynamomini_placement::layout::{Layout, Next, Placement, Role, Stage};
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::layout::{LayoutRequest, Update, Versions};
use dynamomini_wire::rpc::Request;
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup, address, node};
use crate::layouts::imbalance;
use crate::ownership::history::History;
use crate::ownership::{KEYS, durable_setup, start_cluster, start_cluster_with};
use crate::replicas::difference_for_view;
use crate::world::{Simulation, simulate};

fn placement(numbers: &[usize], weight: impl Fn(usize) -> u32) -> Placement {
    placement_with(64, numbers, weight)
}

/// Like [`placement`], with the given number of partitions.
fn placement_with(partitions: u32, numbers: &[usize], weight: impl Fn(usize) -> u32) -> Placement {
    let partitions = Partitions::new(partitions).unwrap();
    let role = |number: &usize| {
        let (name, quic) = (node(*number), address(*number).to_string());
        (name.clone(), Role { quic, zone: "default".parse().unwrap(), weight: weight(*number), seat: name })
    };
    let copies = [(Namespace::default(), 3)].into();
    Placement { roles: numbers.iter().map(role).collect(), copies, partitions }
}

/// Returns a layout that moves everything from n1..n3 to n4..n6.
fn move_everything(stage: Option<Stage>) -> Layout {
    let (current, next) = (placement(&[1, 2, 3], |_| 100), placement(&[4, 5, 6], |_| 100));
    match stage {
        Some(stage) => Layout {
            version: 1,
            current,
            next: Some(Next { since: 1, placement: next, stage, dead: Default::default() }),
        },
        None => Layout { version: 1, current: next, next: None },
    }
}

/// Injects a layout into all nodes, and returns the violations that a reader observes.
async fn violations_after(simulation: Simulation, founders: usize, layout: Layout) -> Vec<String> {
    let copies = layout.current.copies.values().copied().next();
    let mut cluster = start_cluster_with(&simulation, Setup { nodes: founders, copies, ..durable_setup(false) }).await;
    let client = cluster.client(1).await;
    let history = History::default();
    history.fill(&client, 0..KEYS).await;
    for number in founders + 1..=6 {
        cluster.start_node(number).await;
    }
    sleep(Duration::from_secs(5)).await;
    for number in cluster.running() {
        let versions = Versions { layout: layout.version, catalog: 0 };
        let update = Update { versions, layout: Some(Box::new(layout.clone())), catalog: None };
        let request = Request::Layout(LayoutRequest::Sync(update));
        drop(cluster.request_as("node/n1", number, request).await.unwrap());
    }

    // The first client learns of a layout that removes all founders at once only if it has a long poll open.
    let reader = cluster.client(2).await;
    let stop = async {
        sleep(Duration::from_secs(2)).await;
        history.stop();
    };
    // During a change, a read at `quorum` also asks the old owners, so a wrong stage does not mislead it.
    let level = if layout.next.is_some() { Consistency::One } else { Consistency::Quorum };
    let options = GetOptions::default().r(level);
    tokio::join!(stop, history.reader_with(&reader, options, simulation.rng("reader"), 0..KEYS, 5..20));
    history.violations()
}

#[test]
fn detects_reads_moved_before_copying() {
    let violations =
        simulate(1, 0.0, |simulation| violations_after(simulation, 3, move_everything(Some(Stage::Reading))));
    assert!(violations.iter().any(|violation| violation.contains("after 1 had been acknowledged")), "{violations:?}");
}

/// The injected layout raises a namespace's replication factor from one to three, and lets reads use the two new
/// replicas before any data was copied to them.
#[test]
fn detects_reads_before_new_replicas_exist() {
    let (mut current, next) = (placement(&[1, 2, 3], |_| 100), placement(&[1, 2, 3], |_| 100));
    current.copies = [(Namespace::default(), 1)].into();
    let next = Some(Next { since: 1, placement: next, stage: Stage::Reading, dead: Default::default() });
    let layout = Layout { version: 1, current, next };
    let violations = simulate(4, 0.0, |simulation| violations_after(simulation, 3, layout));
    assert!(violations.iter().any(|violation| violation.contains("after 1 had been acknowledged")), "{violations:?}");
}

#[test]
fn detects_change_without_stages() {
    let violations = simulate(2, 0.0, |simulation| violations_after(simulation, 3, move_everything(None)));
    assert!(violations.iter().any(|violation| violation.contains("after 1 had been acknowledged")), "{violations:?}");
}

#[test]
fn detects_split_without_stages() {
    let current = placement_with(128, &[1, 2, 3, 4, 5, 6], |_| 100);
    let violations =
        simulate(4, 0.0, |simulation| violations_after(simulation, 6, Layout { version: 1, current, next: None }));
    assert!(violations.iter().any(|violation| violation.contains("after 1 had been acknowledged")), "{violations:?}");
}

/// The stored records are checked against a layout that the cluster does not use. Under that layout, some nodes hold
/// records that they do not own and others lack records that they do own, so the check must fail.
#[test]
fn detects_missing_records() {
    simulate(3, 0.0, |simulation| async move {
        let mut cluster: Cluster = start_cluster(&simulation, 3, false).await;
        let client = cluster.client(1).await;
        History::default().fill(&client, 0..KEYS).await;
        cluster.start_node(4).await;
        sleep(Duration::from_secs(5)).await;
        let view_of = |current: Placement| {
            ClusterView::new(cluster.info.with_layout(Layout { version: 1, current, next: None })).unwrap()
        };
        let actual = view_of(placement(&[1, 2, 3], |_| 100));
        assert_eq!((difference_for_view(&cluster, &actual).await, imbalance(&actual)), (None, None));
        assert!(difference_for_view(&cluster, &view_of(placement(&[1, 2, 3, 4], |_| 100))).await.is_some());
    });
}
