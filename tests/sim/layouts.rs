//! Checks that an ownership change has finished: all nodes have the same layout, the owners of each partition have
//! identical data, no other node has data of that partition, and ownership is balanced.

use std::time::Duration;

use dynamomini::types::NodeName;
use dynamomini_placement::view::ClusterView;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::replicas::difference_for_view;

/// The time within which an unblocked change must finish.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(180);
/// After a change has finished, owners must converge and former owners must drop their data within this time.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(300);
/// The factor by which a node's number of partitions may exceed its ideal share. One extra partition is always allowed.
const TOLERANCE: f64 = 1.05;

/// Describes why the ownership change is unfinished, ignoring the nodes in `without`. Returns `None` if all other
/// running nodes have confirmed the same layout and no change is in progress.
pub(crate) fn instability(cluster: &Cluster, without: &[usize]) -> Option<String> {
    let running: Vec<usize> = cluster.running().into_iter().filter(|number| !without.contains(number)).collect();
    let first = cluster.layout_of(running[0]);
    for number in running {
        let status = cluster.layout_of(number);
        let is_member = status.layout.current.has(&NodeName::new(format!("n{number}")).unwrap());
        let confirmed = !is_member || status.report.confirmed == status.layout.version;
        if status.layout.next.is_some() || status.layout != first.layout || !confirmed {
            return Some(format!("n{number} is at {status:?}"));
        }
    }
    None
}

/// Waits until the change has finished and all nodes have confirmed the same layout.
pub(crate) async fn wait_until_stable(cluster: &Cluster) {
    wait_until_stable_without(cluster, &[]).await;
}

/// Like [`wait_until_stable`], but ignores the nodes in `without`.
pub(crate) async fn wait_until_stable_without(cluster: &Cluster, without: &[usize]) {
    let start = Instant::now();
    while let Some(reason) = instability(cluster, without) {
        assert!(start.elapsed() < CHANGE_TIMEOUT, "the layout is not stable after {CHANGE_TIMEOUT:?}: {reason}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until the owners of each partition have identical data and no other node has data of that partition. Then
/// checks that ownership is balanced.
pub(crate) async fn converged(cluster: &Cluster) {
    let layout = cluster.layout_of(cluster.running()[0]).layout;
    let view = ClusterView::new(cluster.info.with_layout(layout)).unwrap();
    let start = Instant::now();
    while let Some(reason) = difference_for_view(cluster, &view).await {
        assert!(start.elapsed() < CONVERGENCE_TIMEOUT, "no convergence after {CONVERGENCE_TIMEOUT:?}: {reason}");
        sleep(Duration::from_secs(1)).await;
    }
    if let Some(reason) = imbalance(&view) {
        panic!("{reason}");
    }
}

/// Describes the first node that owns too many partitions.
pub(crate) fn imbalance(view: &ClusterView) -> Option<String> {
    let mut nodes = view.rings().flat_map(|ring| ring.balance().nodes);
    let overloaded = nodes.find(|load| f64::from(load.owned) > (load.ideal * TOLERANCE).max(load.ideal + 1.0));
    overloaded.map(|load| format!("a node owns too much: {load:?}"))
}
