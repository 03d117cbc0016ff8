//! Authentication and authorization between clients and nodes, and the handling of seed addresses that do not respond.

use std::net::UdpSocket;
use std::time::Duration;

use dynamomini::client::{Client, ClientError, GetOptions, PutOptions, ScanOptions};
use dynamomini::types::{ClusterName, NodeName};
use tokio::time::Instant;

use crate::certs::Authority;
use crate::inprocess::{ADMIN, Cluster, Setup, bytes, material};

const TIMEOUT: Duration = Duration::from_secs(20);

async fn permanent_error(client: dynamomini::client::ClientBuilder) -> ClientError {
    let start = Instant::now();
    let error = client.timeout(TIMEOUT).connect().await.unwrap_err();
    assert!(start.elapsed() < TIMEOUT / 2, "a permanent error must be reported before the deadline: {error}");
    assert!(!error.is_retryable() && !error.may_have_applied(), "{error}");
    error
}

#[tokio::test(flavor = "multi_thread")]
async fn client_is_limited_to_its_grants() {
    let cluster = Cluster::start(Setup::default()).await;
    let none = cluster.builder(&["dynamomini://client/nobody"]).connect().await.unwrap();
    let text =
        "not permitted: client nobody has no permissions: add grants to its certificate or to its line in redis.users";
    assert_eq!(none.put("k", "v", PutOptions::default()).await.unwrap_err().to_string(), text);
    assert_eq!(none.get("k").await.unwrap_err().to_string(), text);
    let error = none.multi_get(&[bytes("k"), bytes("l")], GetOptions::default()).await.remove(1).unwrap_err();
    assert_eq!(error.to_string(), text);
    assert!(!error.is_retryable() && !error.may_have_applied());

    let uris = ["dynamomini://client/app", "dynamomini://grant/default/get+put+scan/a%2F"];
    let app = cluster.builder(&uris).connect().await.unwrap();
    app.put("a/1", "v", PutOptions::default()).await.unwrap();
    assert!(app.get("a/1").await.unwrap().exists());
    assert!(app.scan("a/", ScanOptions::default()).next().await.unwrap().is_some());
    for error in [
        app.put("b/1", "v", PutOptions::default()).await.unwrap_err(),
        app.delete("a/1", PutOptions::default()).await.unwrap_err(),
        app.scan("", ScanOptions::default()).next().await.unwrap_err(),
    ] {
        assert!(error.to_string().starts_with("not permitted: client app may not"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forbidden_key_does_not_fail_its_batch() {
    let cluster = Cluster::start(Setup::default()).await;
    let uris = ["dynamomini://client/app", "dynamomini://grant/default/get/a%2F"];
    let app = cluster.builder(&uris).connect().await.unwrap();
    let found = app.multi_get(&[bytes("a/1"), bytes("b/1"), bytes("a/2")], GetOptions::default()).await;
    let succeeded: Vec<bool> = found.iter().map(Result::is_ok).collect();
    assert_eq!(succeeded, [true, false, true], "{found:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_ca_fails_fast() {
    let cluster = Cluster::start(Setup::default()).await;
    let other = Authority::new("another authority");
    let add =
        |builder: dynamomini::client::ClientBuilder| (0..3).fold(builder, |b, index| b.node(cluster.address(index)));

    // The client does not trust the nodes' CA.
    let error = permanent_error(add(Client::builder(material(&other.issue(&[ADMIN]), &other.root)))).await;
    assert!(matches!(error, ClientError::Refused(_)), "{error:?}");
    assert!(error.to_string().contains("its certificate was issued by a different CA"), "{error}");

    // The nodes do not trust the client's CA.
    let error = permanent_error(add(Client::builder(material(&other.issue(&[ADMIN]), &cluster.authority.root)))).await;
    assert!(error.to_string().contains("this process's certificate was issued by a different CA"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_certificate_fails_fast() {
    let cluster = Cluster::start(Setup::default()).await;
    let expired = cluster.authority.issue_with(&[ADMIN], |params| {
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(2021, 1, 1);
    });
    let client = Client::builder(material(&expired, &cluster.authority.root)).node(cluster.address(0));
    let error = permanent_error(client).await;
    assert!(error.to_string().contains("this process's certificate has expired"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_cluster_or_node_name_is_rejected() {
    let cluster = Cluster::start(Setup::default()).await;
    let error = permanent_error(cluster.builder(&[ADMIN]).cluster(ClusterName::new("shop").unwrap())).await;
    let text = error.to_string();
    assert!(text.contains("belongs to cluster test, not shop"), "{text}");
    let error = permanent_error(cluster.builder(&[ADMIN]).pin(NodeName::new("n9").unwrap())).await;
    assert_eq!(error.to_string(), "unknown node n9; the cluster's members are n1, n2, n3");
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_seed_is_reported_and_skipped() {
    let cluster = Cluster::start(Setup { nodes: 1, namespaces: single_replica(), ..Setup::default() }).await;
    // This socket receives packets but never responds.
    let unresponsive = UdpSocket::bind("127.0.0.1:0").unwrap();
    let unresponsive = unresponsive.local_addr().unwrap().to_string();
    let admin = || Client::builder(material(&cluster.authority.issue(&[ADMIN]), &cluster.authority.root));

    let error =
        admin().node(&unresponsive).node("no.such.host.invalid:7").timeout(Duration::from_secs(1)).connect().await;
    let error = error.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    let text = error.to_string();
    assert!(text.starts_with("no response before the deadline ("), "{text}");
    assert!(text.contains(&unresponsive) && text.contains("no.such.host.invalid:7"), "{text}");
    assert_eq!(text.matches(&unresponsive).count(), 1, "each address must be listed once: {text}");

    let client = admin().node(&unresponsive).node(cluster.address(0)).connect().await.unwrap();
    client.put("k", "v", PutOptions::default()).await.unwrap();
}

fn single_replica() -> Vec<(&'static str, dynamomini::types::NamespacePolicy)> {
    vec![("default", dynamomini::types::NamespacePolicy { n: 1, ..Default::default() })]
}
