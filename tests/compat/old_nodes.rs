//! A node with an older protocol than the previous release is rejected, whichever side connects, and the operator
//! learns why.

use std::path::Path;
use std::time::Duration;

use dynamomini::client::Client;
use dynamomini_transport::TlsMaterial;
use futures_util::{StreamExt, stream};
use tokio::time::timeout;

use crate::processes::{Cluster, eventually, run};
use crate::raw;
use crate::released::PREVIOUS_PROTOCOL;

const OLD_PROTOCOL: u8 = PREVIOUS_PROTOCOL - 1;
const MESSAGE: &str =
    concat!("node n2 is too old to run next to version ", env!("CARGO_PKG_VERSION"), "; upgrade it to 0.4.0 first");

/// Replaces n2 with a peer that has its certificate and address, but offers only older protocols.
#[tokio::test]
async fn old_node_is_rejected() {
    let mut cluster =
        Cluster::start(&["--nodes", "2", "--storage", "memory", "--", "--set=cluster.partitions=16"]).await;
    cluster.kill(1).await;

    // The old node connects. It can show the reason, and n1 logs it.
    let closed = match raw::connect(OLD_PROTOCOL, "n2", &cluster, 0).await {
        Ok(connection) => {
            timeout(Duration::from_secs(30), connection.closed()).await.expect("n1 accepted the old node")
        }
        Err(error) => error,
    };
    assert!(closed.to_string().contains(MESSAGE), "{closed}");
    let log = Path::new(cluster.field(0, "dir")).join("node.log");
    eventually("n1 logs the rejection", async || std::fs::read_to_string(&log).unwrap().contains(MESSAGE)).await;

    // n1 connects to the old node. After a restart, it does so without a backoff.
    let old_node = raw::listen(OLD_PROTOCOL, &cluster, 1);
    cluster.stop(0).await;
    cluster.launch(0);
    let incoming = stream::unfold((), async |()| Some((old_node.accept().await?, ())));
    let accept = incoming.for_each_concurrent(None, async |incoming| {
        // Clients connect too. Their requests fail at once, so that `doctor` does not wait for them.
        if let Ok(connection) = incoming.await {
            drop(connection.accept_bi().await);
        }
    });
    tokio::select! {
        biased;
        () = accept => panic!("the old node stopped listening"),
        () = Box::pin(check_reports(&cluster)) => {}
    }
}

/// Waits until the status of n1 and `doctor` show why n2 is not connected.
async fn check_reports(cluster: &Cluster) {
    let material = TlsMaterial::load(&cluster.admin_tls_files()).unwrap();
    eventually("the status of n1 shows the rejection", async || {
        let Ok(client) = Client::builder(material.clone()).node(cluster.field(0, "quic")).connect().await else {
            return false;
        };
        let status = client.status(&cluster.name(0)).await;
        client.close().await;
        status.is_ok_and(|status| status.peers.iter().any(|peer| peer.state.contains(MESSAGE)))
    })
    .await;

    let config = cluster.client_config();
    eventually("doctor reports the old node", async || {
        let report = run(&["doctor", "--config", &config, "--node", "n1", "--timeout", "2s"]).await.stdout;
        let report = String::from_utf8(report).unwrap();
        report.contains("n2 runs a release that is too old") && report.contains(MESSAGE)
    })
    .await;
}
