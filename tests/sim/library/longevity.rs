//! A client that outlives the addresses of its nodes, and its own certificate.

use std::time::Duration;

use dynamomini::client::{Client, ClientBuilder};
use dynamomini_transport::{TlsFiles, TlsMaterial};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::certs::IssuedCert;
use crate::cluster::address;
use crate::fixtures::library::{eventually, three_nodes, with_cluster};
use crate::library::{ADMIN, endpoint};

#[test]
fn client_returns_to_its_seeds() {
    with_cluster(three_nodes(), async |mut cluster| {
        // The simulation has no DNS, so a second seed stands for the new address of a name.
        let client: Client = cluster.builder(1).node(address(4).to_string()).connect().await.unwrap();
        client.set("k", "before").await.unwrap();

        for number in 1..=3 {
            cluster.crash(number);
            cluster.info.members[number - 1].quic = address(number + 3).to_string();
        }
        cluster.info = cluster.info.clone().with_initial_layout();
        for number in 1..=3 {
            cluster.start_duplicate(number, number + 3).await;
        }
        eventually("the client has found the nodes", async || client.set("k", "after").await.is_ok()).await;
    });
}

#[test]
fn renewed_certificate_files_are_reloaded() {
    with_cluster(three_nodes(), async |cluster| {
        let directory = TempDir::new().unwrap();
        let path = |name| directory.path().join(name);
        let files = TlsFiles { ca: path("ca.crt"), cert: path("app.crt"), key: path("app.key") };
        let install = |issued: &IssuedCert| {
            std::fs::write(&files.cert, &issued.chain).unwrap();
            std::fs::write(&files.key, &issued.key).unwrap();
        };
        std::fs::write(&files.ca, &cluster.authority.root).unwrap();
        install(&cluster.authority.issue(&["dynamomini://client/app", "dynamomini://grant/*/*/a"]));

        let (endpoint, env) = endpoint(&cluster, 1, TlsMaterial::load(&files).unwrap());
        let builder = ClientBuilder::from_files(&files).unwrap().on(endpoint, env);
        let client = builder.node(address(1).to_string()).connect().await.unwrap();
        client.set("b", "v").await.unwrap_err();

        // Unusable files change nothing, however often the client has checked them.
        let expired = cluster.authority.issue_with(&[ADMIN], |params| {
            params.not_before = rcgen::date_time_ymd(2020, 1, 1);
            params.not_after = rcgen::date_time_ymd(2021, 1, 1);
        });
        for unusable in [IssuedCert { chain: "half a file".to_owned(), ..expired.clone() }, expired] {
            install(&unusable);
            sleep(Duration::from_secs(35)).await;
            client.set("a", "v").await.unwrap();
        }

        install(&cluster.authority.issue(&[ADMIN]));
        eventually("the client uses the new certificate", async || client.set("b", "v").await.is_ok()).await;
    });
}
