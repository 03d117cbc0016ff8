//! Revoking access on real processes: `certs revoke`, CRLs, the Redis users file, and the audit log.

use std::path::PathBuf;
use std::process::Output;
use std::sync::Arc;

use dynamomini::client::{Client, WatchOptions};
use dynamomini_transport::{TlsFiles, TlsMaterial};
use rustix::process::Signal;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, HandshakeKind, RootCertStore};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::processes::{Cluster, eventually, run, send_signal, stderr};
use crate::resp_client::{Connection, Reply};

struct Fixture(Cluster);

impl Fixture {
    fn file(&self, name: &str) -> String {
        self.0.dir().join("certs").join(name).display().to_string()
    }

    fn log(&self, node: usize) -> String {
        std::fs::read_to_string(PathBuf::from(self.0.field(node, "dir")).join("node.log")).unwrap()
    }

    /// Checks that some node has logged an action by this identity.
    fn assert_audited(&self, by: &str, action: &str, outcome: &str) {
        let logs: String = (0..self.0.size()).map(|node| self.log(node)).collect();
        let parts = [format!("by=\"{by} at "), format!("action=\"{action}"), format!("outcome=\"{outcome}\"")];
        assert!(logs.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{parts:?}");
    }

    /// Issues a client certificate with all grants.
    async fn issue(&self, name: &str) -> TlsFiles {
        let output = run(&["certs", "--dir", &self.file(""), "client", name, "--all"]).await;
        assert!(output.status.success(), "{}", stderr(&output));
        let file = |name: &str| self.file(name).into();
        TlsFiles { ca: file("ca.crt"), cert: file(&format!("{name}.crt")), key: file(&format!("{name}.key")) }
    }

    async fn certs(&self, arguments: &[&str]) -> Output {
        run(&[&["certs"][..], arguments, &["--config", &self.0.client_config()]].concat()).await
    }

    async fn certs_json(&self, arguments: &[&str]) -> Value {
        let output = self.certs(&[arguments, &["--json"]].concat()).await;
        assert!(output.status.success(), "{}", stderr(&output));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    async fn assert_fails(&self, arguments: &[&str], message: &str) {
        let output = self.certs(arguments).await;
        assert!(output.status.code() == Some(1) && stderr(&output).contains(message), "{}", stderr(&output));
    }

    async fn redis(&self, node: usize, config: &Arc<ClientConfig>) -> (Connection, Option<HandshakeKind>) {
        let stream = TcpStream::connect(self.0.field(node, "redis")).await.unwrap();
        let stream = TlsConnector::from(config.clone()).connect("localhost".try_into().unwrap(), stream).await.unwrap();
        let kind = stream.get_ref().1.handshake_kind();
        (Connection::new(stream), kind)
    }
}

fn redis_config(files: &TlsFiles) -> Arc<ClientConfig> {
    redis_config_with(files, rustls::DEFAULT_VERSIONS)
}

pub(crate) fn redis_config_with(
    files: &TlsFiles,
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&files.ca).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(dynamomini_transport::tls::ring_provider());
    let builder = builder.with_protocol_versions(versions).unwrap().with_root_certificates(roots);
    let chain = vec![CertificateDer::from_pem_file(&files.cert).unwrap()];
    Arc::new(builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(&files.key).unwrap()).unwrap())
}

async fn assert_closed(connection: &mut Connection, error: &str) {
    let reply = connection.receive().await.unwrap();
    assert!(reply.is_error() && reply.to_string().contains(error), "{reply}");
    assert!(connection.receive().await.is_err());
}

/// Returns a CRL of the cluster's CA that lists the given certificates.
fn crl(fixture: &Fixture, number: u64, certificates: &[&PathBuf]) -> rcgen::CertificateRevocationList {
    let read = |name| std::fs::read_to_string(fixture.file(name)).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&read("ca.crt"), rcgen::KeyPair::from_pem(&read("ca.key")).unwrap());
    let serial = |path: &&PathBuf| {
        let der = CertificateDer::from_pem_file(path).unwrap();
        rcgen::SerialNumber::from_slice(X509Certificate::from_der(&der).unwrap().1.raw_serial())
    };
    crate::certs::revocation_list(&issuer.unwrap(), number, certificates.iter().map(serial))
}

async fn mistakes_are_rejected(fixture: &Fixture, web: &TlsFiles) {
    let foreign = crate::certs::Authority::new("foreign").issue(&["dynamomini://client/web"]);
    std::fs::write(fixture.file("foreign.crt"), foreign.chain).unwrap();
    for (file, message) in [
        ("ca.crt", "is a CA certificate"),
        ("admin.crt", "certificate that this command authenticates with"),
        ("admin.key", "contains no certificate"),
        ("foreign.crt", "was not issued by a CA in tls.ca"),
        // n3 is down, so revoking n2 would leave only n1.
        ("n2.crt", "which is not a majority"),
    ] {
        fixture.assert_fails(&["revoke", &fixture.file(file)], message).await;
    }

    let (cert, key) = (web.cert.to_str().unwrap(), web.key.to_str().unwrap());
    fixture
        .assert_fails(
            &["revoke", &fixture.file("admin.crt"), "--tls-cert", cert, "--tls-key", key],
            "not an administrator",
        )
        .await;
    fixture.assert_audited("client web", "revoke admin admin", "denied");
    assert_eq!(fixture.certs_json(&["revocations"]).await["revocations"], json!([]));
}

async fn client_is_revoked(fixture: &Fixture, web: &TlsFiles) {
    let connect = || Client::builder(TlsMaterial::load(web).unwrap()).node(fixture.0.field(0, "quic")).connect();
    let client = connect().await.unwrap();
    let mut watch = client.watch("secret", WatchOptions::default());
    watch.begin().await.unwrap();
    let config = redis_config(web);
    let (mut subscriber, _) = fixture.redis(1, &config).await;
    assert!(!subscriber.call("SUBSCRIBE news").await.is_error());

    let report = fixture.certs_json(&["revoke", &fixture.file("web.crt")]).await;
    assert_eq!((&report["enforced_by"], &report["pending"]), (&json!(["n1", "n2"]), &json!(["n3"])));
    assert_eq!((&report["revoked"]["name"], &report["revoked"]["revoked_by"]), (&json!("web"), &json!("admin")));
    assert_eq!(fixture.certs_json(&["revoke", &fixture.file("web.crt")]).await["changed"], false);
    fixture.assert_audited("admin admin", "revoke client web", "ok");

    let message = "the certificate of client web has been revoked";
    fixture.0.client().await.set("secret", "v").await.unwrap();
    assert!(watch.next().await.is_err());
    let error = connect().await.unwrap_err().to_string();
    assert!(error.contains(message), "{error}");
    assert_closed(&mut subscriber, message).await;
    let (mut resumed, kind) = fixture.redis(1, &config).await;
    assert_eq!(kind, Some(HandshakeKind::Resumed));
    assert_closed(&mut resumed, message).await;
}

/// Starts n3 with a CRL file and a Redis users file, and then changes both files. n3 was down when the client `web` was
/// revoked, and must still reject that client.
async fn files_are_reloaded(fixture: &mut Fixture, web: &TlsFiles) {
    let (listed, user) = (fixture.issue("listed").await, fixture.issue("user").await);
    let (crl_path, users_path) = (fixture.file("ca.crl"), fixture.file("redis.users"));
    std::fs::write(&crl_path, crl(fixture, 1, &[]).pem().unwrap()).unwrap();
    std::fs::write(&users_path, "app nopass *:*").unwrap();
    fixture.0.launch_wrapped(
        2,
        &["env", &format!("DYNAMOMINI_TLS_CRL={crl_path}"), &format!("DYNAMOMINI_REDIS_USERS={users_path}")],
    );
    eventually("n3 listens", async || TcpStream::connect(fixture.0.field(2, "redis")).await.is_ok()).await;
    assert_closed(&mut fixture.redis(2, &redis_config(web)).await.0, "has been revoked").await;

    let (mut listed_client, _) = fixture.redis(2, &redis_config(&listed)).await;
    let (mut app, _) = fixture.redis(2, &redis_config(&user)).await;
    assert_eq!(listed_client.call("PING").await.to_string(), app.call("PING").await.to_string());
    assert_eq!(app.pipeline(&["AUTH app x", "FLUSHDB"]).await, [Reply::ok(), Reply::ok()]);
    fixture.assert_audited("client app", "FLUSHDB", "ok");

    let reload = async |crl: &[u8], users: &str, logged: &str| {
        std::fs::write(&crl_path, crl).unwrap();
        std::fs::write(&users_path, users).unwrap();
        send_signal(fixture.0.launched_pid(2), Signal::HUP);
        eventually(logged, async || fixture.log(2).contains(logged)).await;
    };
    // A rejected CRL file does not keep the node from reloading its certificates.
    reload(b"junk", "app", "reloaded certificates").await;
    assert!(fixture.log(2).contains("failed to reload Redis users") && !app.call("GET k").await.is_error());
    wait_for_crl_finding(fixture, "no CRL found").await;
    reload(crl(fixture, 2, &[&listed.cert]).der(), "other nopass *:*", "reloaded Redis users").await;
    assert_closed(&mut listed_client, "the certificate of client listed has been revoked").await;
    assert_closed(&mut app, "user app was removed").await;
    wait_for_crl_finding(fixture, "should have been replaced").await;

    // An older list does not readmit the certificate, even after a restart.
    reload(crl(fixture, 1, &[]).der(), "other nopass *:*", "is older than the one in force").await;
    assert_closed(&mut fixture.redis(2, &redis_config(&listed)).await.0, "has been revoked").await;
    fixture.0.kill(2).await;
    fixture.0.launch_wrapped(2, &["env", &format!("DYNAMOMINI_TLS_CRL={crl_path}")]);
    wait_for_crl_finding(fixture, "is older than the one in force").await;
    assert_closed(&mut fixture.redis(2, &redis_config(&listed)).await.0, "has been revoked").await;
}

async fn wait_for_crl_finding(fixture: &Fixture, evidence: &str) {
    let matches =
        |found: &Value| found["finding"] == "revocation_list" && found["evidence"].to_string().contains(evidence);
    eventually(evidence, async || crate::doctor::doctor(&fixture.0).await.iter().any(matches)).await;
}

async fn node_is_revoked(fixture: &Fixture) {
    fixture.0.wait_until_connected().await;
    let report = fixture.certs_json(&["revoke", &fixture.file("n1.crt")]).await;
    assert_eq!((&report["enforced_by"], &report["pending"]), (&json!(["n2", "n3"]), &json!([])));
    eventually("n1 stops serving", async || fixture.log(0).contains("this node has been revoked")).await;
    let has_new_key = async || (1..3).any(|node| fixture.log(node).contains("generated a new gossip key"));
    eventually("the gossip key is replaced", has_new_key).await;
    fixture.0.client().await.set("k", "v").await.unwrap();

    let list = fixture.certs_json(&["revocations", "--prune"]).await;
    let names: Vec<&Value> = list["revocations"].as_array().unwrap().iter().map(|entry| &entry["name"]).collect();
    assert_eq!((names, &list["pruned"]), (vec![&json!("web"), &json!("n1")], &json!(0)));
    assert_eq!((&list["enforced_by"], &list["pending"]), (&json!(["n2", "n3"]), &json!([])));
}

#[tokio::test]
async fn access_is_taken_away() {
    let cluster = Cluster::start(&["--nodes", "3", "--", "--set", "redis.tls=true"]).await;
    cluster.wait_until_connected().await;
    let mut fixture = Fixture(cluster);
    fixture.0.kill(2).await;
    let web = fixture.issue("web").await;

    Box::pin(mistakes_are_rejected(&fixture, &web)).await;
    Box::pin(client_is_revoked(&fixture, &web)).await;
    Box::pin(files_are_reloaded(&mut fixture, &web)).await;
    Box::pin(node_is_revoked(&fixture)).await;
}
