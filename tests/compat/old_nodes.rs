//! A real node of the release before the previous one is rejected, and the operator learns why.

use std::path::Path;

use dynamomini::cluster::MemberState;

use crate::processes::{Cluster, command, eventually, output, program_path};
use crate::released::{PREVIOUS_VERSION, TOO_OLD, run};

/// Upgrades two of three nodes by two releases, and starts the third one unchanged.
#[tokio::test]
async fn old_node_is_rejected() {
    let old = TOO_OLD.program();
    let mut cluster = Cluster::start_from(&old, &["--", "--set=cluster.partitions=16"]).await;
    let config = cluster.client_config();
    for node in 0..3 {
        cluster.stop(node).await;
    }
    cluster.launch(2);
    program_path().clone_into(&mut cluster.program);
    cluster.launch(0);
    cluster.launch(1);

    let version = env!("CARGO_PKG_VERSION");
    let message =
        format!("node n3 is too old to run next to version {version}; upgrade it to {PREVIOUS_VERSION} first");
    for node in 0..3 {
        let log = Path::new(cluster.field(node, "dir")).join("node.log");
        eventually("the node logs the rejection", async || std::fs::read_to_string(&log).unwrap().contains(&message))
            .await;
    }
    eventually("doctor reports the old node", async || {
        let doctor = command(program_path(), &["doctor", "--config", &config, "--node", "n1", "--timeout", "2s"]);
        let report = String::from_utf8(output(doctor).await.stdout).unwrap();
        report.contains("n3 runs a release that is too old") && report.contains(&message)
    })
    .await;

    // The upgraded nodes are a majority, and serve without the old one.
    let client = cluster.pinned(0).await;
    eventually("a write succeeds", async || client.set("key", "value").await.is_ok()).await;
    assert_eq!(run(program_path(), &config, &["get", "key", "--node", "n2"]).await, "value");
    let members = client.members().await.unwrap().members;
    assert!(
        members.iter().all(|member| member.name != cluster.name(2) || member.state != MemberState::Alive),
        "{members:?}"
    );
    client.close().await;
}
