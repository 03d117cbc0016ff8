//! Planned operations give no finding at any moment, even if they take minutes.

use std::time::Duration;

use dynamomini_placement::layout::Change;
use dynamomini_storage::Durability;
use dynamomini_wire::tasks::TaskOrder;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup};
use crate::layouts::instability;
use crate::network::Conditions;
use crate::resp_client::Reply;
use crate::swarm::change::{LEAVING_NODE, OwnershipChange};
use crate::world::simulate;

/// The time for which a change is paused. A job counts as failing after one minute.
const PAUSE: Duration = Duration::from_secs(90);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(180);
/// The time for which a node caches its findings.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(4);

/// Writes a few keys, and asserts that the first node finds no problem in the cluster.
async fn inspect(cluster: &Cluster, change: OwnershipChange) {
    let commands: Vec<String> = (0..20).map(|key| format!("INCR counter:{key}")).collect();
    let replies = cluster.listeners.connection(1).pipeline(&commands).await;
    assert!(!replies.iter().any(Reply::is_error), "{change:?}: {replies:?}");
    assert_eq!(cluster.node(1).observer().examination().await.diagnosis.findings, [], "{change:?}");
    sleep(INSPECTION_INTERVAL).await;
}

async fn inspect_for(cluster: &Cluster, change: OwnershipChange, duration: Duration) {
    let began = Instant::now();
    while began.elapsed() < duration {
        inspect(cluster, change).await;
    }
}

#[test]
fn planned_operations_give_no_findings() {
    use OwnershipChange::{AddCopies, CancelJoin, Join, Leave, Reweigh, Split};
    for (seed, change) in (1..).zip([Join, CancelJoin, Leave, Reweigh, Split, AddCopies]) {
        simulate(seed, 0.0, move |simulation| async move {
            let durability = Some(Durability::EveryBatch);
            let setup = Setup { nodes: 5, survives_crash: true, durability, ..Setup::default() };
            let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
            let admin = cluster.client(1).await;
            sleep(INSPECTION_INTERVAL).await;
            inspect(&cluster, change).await;
            if change.adds_node() {
                cluster.start_node(6).await;
                inspect(&cluster, change).await;
            }

            let layout = cluster.change_layout(1, change.request(&cluster)).await.unwrap();
            let task = format!("layout-{}", layout.next.unwrap().since);
            admin.tasks(TaskOrder::Pause(task.clone())).await.unwrap();
            // A node that has restarted has to recover its consensus promises, which must wait for the change.
            cluster.stop(2).await;
            cluster.restart_node(2).await;
            sleep(2 * INSPECTION_INTERVAL).await;
            inspect_for(&cluster, change, PAUSE).await;
            assert!(change != Join || instability(&cluster, &[]).is_some(), "the join was not paused");

            if change == CancelJoin {
                cluster.change_layout(1, Change::Cancel).await.unwrap();
            } else {
                admin.tasks(TaskOrder::Resume(task)).await.unwrap();
            }
            let began = Instant::now();
            while let Some(reason) = instability(&cluster, &[]) {
                assert!(began.elapsed() < CHANGE_TIMEOUT, "{change:?}: {reason}");
                inspect(&cluster, change).await;
            }
            if change == Leave {
                cluster.stop(LEAVING_NODE).await;
            }
            inspect_for(&cluster, change, PAUSE / 3).await;
            let peers = cluster.node(1).observer().status().await.peers;
            assert!(peers.iter().all(|peer| peer.state == "up"), "{change:?}: {peers:?}");
        });
    }
}
