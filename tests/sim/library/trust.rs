//! Authentication and authorization between clients and nodes.

use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{
    Client, ClientBuilder, ClientError, GetOptions, KeyRange, PutOptions, RangeOptions, ScanOptions, SetOptions,
};
use dynamomini::types::{ClusterName, NodeName};
use dynamomini_common::limits;
use dynamomini_transport::{PemFile, TlsMaterial};
use dynamomini_wire::examine::{ExamineRequest, NodeDetails, ReportScope};
use tokio::time::Instant;

use crate::certs::{Authority, IssuedCert};
use crate::cluster::{Cluster, address, node};
use crate::fixtures::library::{bytes, three_nodes, with_cluster};
use crate::library::{ADMIN, endpoint};
use crate::provider::provider;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the builder of a client that presents `issued` and trusts the CA certificate `root`.
fn builder(cluster: &Cluster, number: usize, issued: &IssuedCert, root: &str) -> ClientBuilder {
    let material = || {
        let file = |bytes| PemFile { name: "memory", bytes };
        let (chain, key) = (file(issued.chain.as_bytes()), file(issued.key.as_bytes()));
        let provider = provider(cluster.simulation.derive(&format!("client {number}/material")));
        TlsMaterial::from_pem(chain, key, file(root.as_bytes()), &provider).unwrap()
    };
    let (endpoint, env) = endpoint(cluster, number, material());
    let builder = Client::builder(material()).on(endpoint, env);
    cluster.running().into_iter().fold(builder, |builder, number| builder.node(address(number).to_string()))
}

/// Connects a client that has these URIs in its certificate.
async fn connect(cluster: &Cluster, number: usize, uris: &[&str]) -> Client {
    builder(cluster, number, &cluster.authority.issue(uris), &cluster.authority.root).connect().await.unwrap()
}

async fn permanent_error(client: ClientBuilder) -> ClientError {
    let start = Instant::now();
    let error = client.timeout(TIMEOUT).connect().await.unwrap_err();
    assert!(start.elapsed() < TIMEOUT / 2, "a permanent error must be reported before the deadline: {error}");
    assert!(!error.is_retryable() && !error.may_have_applied(), "{error}");
    error
}

#[test]
fn client_is_limited_to_its_grants() {
    with_cluster(three_nodes(), async |cluster| {
        let none = connect(&cluster, 1, &["dynamomini://client/nobody"]).await;
        let text = "not permitted: client nobody has no permissions: add grants to its certificate or to its line in redis.users";
        assert_eq!(none.put("k", "v", PutOptions::default()).await.unwrap_err().to_string(), text);
        assert_eq!(none.get("k").await.unwrap_err().to_string(), text);
        let error = none.multi_get(&[bytes("k"), bytes("l")], GetOptions::default()).await.remove(1).unwrap_err();
        assert_eq!(error.to_string(), text);
        assert!(!error.is_retryable() && !error.may_have_applied());

        let uris = ["dynamomini://client/app", "dynamomini://grant/default/get+put+scan/a%2F"];
        let app = connect(&cluster, 2, &uris).await;
        app.put("a/1", "v", PutOptions::default()).await.unwrap();
        assert!(app.get("a/1").await.unwrap().exists());
        assert!(app.scan("a/", ScanOptions::default()).next().await.unwrap().is_some());
        for keys in [KeyRange::prefix("a/"), KeyRange::between("a/0", "a/2")] {
            assert_eq!(app.range(keys, RangeOptions::default()).await.unwrap().items.len(), 1);
        }
        for keys in [KeyRange::all(), KeyRange::between("a/0", "a1"), KeyRange::between("a", "a/2")] {
            let error = app.range(keys, RangeOptions::default()).await.unwrap_err();
            assert!(error.to_string().starts_with("not permitted"), "{error}");
        }
        for error in [
            app.put("b/1", "v", PutOptions::default()).await.unwrap_err(),
            app.delete("a/1", PutOptions::default()).await.unwrap_err(),
            app.scan("", ScanOptions::default()).next().await.unwrap_err(),
        ] {
            assert!(error.to_string().starts_with("not permitted: client app may not"), "{error}");
        }
    });
}

#[test]
fn forbidden_key_does_not_fail_its_batch() {
    with_cluster(three_nodes(), async |cluster| {
        let uris = ["dynamomini://client/app", "dynamomini://grant/default/get/a%2F"];
        let app = connect(&cluster, 1, &uris).await;
        let found = app.multi_get(&[bytes("a/1"), bytes("b/1"), bytes("a/2")], GetOptions::default()).await;
        let succeeded: Vec<bool> = found.iter().map(Result::is_ok).collect();
        assert_eq!(succeeded, [true, false, true], "{found:?}");
    });
}

#[test]
fn diagnostics_require_admin() {
    with_cluster(three_nodes(), async |cluster| {
        let app = connect(&cluster, 2, &["dynamomini://client/app", "dynamomini://grant/*/*/"]).await;
        let key = Bytes::from_static(b"k");
        let status = app.report(&node(1), ReportScope::Status).await.unwrap();
        assert_eq!((status.stats.peers.len(), status.details), (2, NodeDetails::default()));
        for request in [ExamineRequest::Report(ReportScope::Health), ExamineRequest::Node, ExamineRequest::Hour] {
            let error = app.examine(&node(1), request).await.unwrap_err();
            assert!(error.to_string().contains("app is not an administrator"), "{error}");
        }
        let error = app.explain_get(key.clone(), GetOptions::default()).await.unwrap_err();
        assert!(error.to_string().contains("app is not an administrator"), "{error}");

        let admin = cluster.client(1).await;
        let explanation =
            admin.explain_set(key.clone(), Bytes::from_static(b"v"), SetOptions::default()).await.unwrap();
        explanation.outcome.unwrap();
        assert!(
            explanation.explained.peer_calls.iter().any(|peer| peer.responded_us.is_some()),
            "{:?}",
            explanation.explained
        );
        let explanation = admin.explain_get(key, GetOptions::default()).await.unwrap();
        assert_eq!(explanation.outcome.unwrap().value().unwrap().unwrap(), "v");
    });
}

#[test]
fn only_admin_can_change_log_filter() {
    with_cluster(three_nodes(), async |cluster| {
        let uris = ["dynamomini://client/app", "dynamomini://grant/*/*/"];
        let app = connect(&cluster, 2, &uris).await;
        let error = app.log_filters(&node(1), Some("trace".to_owned())).await.unwrap_err();
        assert!(error.to_string().contains("administrator certificate"), "{error}");
        let admin = cluster.client(1).await;
        // The log filter of a simulated node cannot be changed, so the request fails even for an administrator. Getting
        // this particular error shows that the request passed the permission check.
        let error = admin.log_filters(&node(1), None).await.unwrap_err();
        assert!(error.to_string().contains("cannot be changed"), "{error}");
        let long = "a".repeat(limits::LOG_FILTER_MAX + 1);
        let error = admin.log_filters(&node(1), Some(long)).await.unwrap_err();
        assert!(error.to_string().contains("the limit is"), "{error}");
    });
}

#[test]
fn wrong_ca_fails_fast() {
    with_cluster(three_nodes(), async |cluster| {
        let other = Authority::new("another authority");

        // The client does not trust the nodes' CA.
        let error = permanent_error(builder(&cluster, 1, &other.issue(&[ADMIN]), &other.root)).await;
        assert!(matches!(error, ClientError::Refused(_)), "{error:?}");
        assert!(error.to_string().contains("its certificate was issued by a different CA"), "{error}");

        // The nodes do not trust the client's CA.
        let error = permanent_error(builder(&cluster, 2, &other.issue(&[ADMIN]), &cluster.authority.root)).await;
        assert!(error.to_string().contains("this process's certificate was issued by a different CA"), "{error}");
    });
}

#[test]
fn expired_certificate_fails_fast() {
    with_cluster(three_nodes(), async |cluster| {
        let expired = cluster.authority.issue_with(&[ADMIN], |params| {
            params.not_before = rcgen::date_time_ymd(2020, 1, 1);
            params.not_after = rcgen::date_time_ymd(2021, 1, 1);
        });
        let client = builder(&cluster, 1, &expired, &cluster.authority.root);
        let error = permanent_error(client).await;
        assert!(error.to_string().contains("this process's certificate has expired"), "{error}");
    });
}

#[test]
fn wrong_cluster_or_node_name_is_rejected() {
    with_cluster(three_nodes(), async |cluster| {
        let error = permanent_error(cluster.builder(1).cluster(ClusterName::new("shop").unwrap())).await;
        let text = error.to_string();
        assert!(text.contains("belongs to cluster simulated, not shop"), "{text}");
        let error = permanent_error(cluster.builder(2).pin(NodeName::new("n9").unwrap())).await;
        assert_eq!(error.to_string(), "unknown node n9; the cluster's members are n1, n2, n3");
    });
}
