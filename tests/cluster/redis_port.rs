//! The settings of the Redis listener, its drain at shutdown, and the health reports about it and about a node's files.

use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use rustix::process::Signal;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio_rustls::TlsConnector;

use crate::doctor::doctor;
use crate::http::{get, metrics};
use crate::processes::{Cluster, eventually, is_running, run, send_signal, stderr};
use crate::raw_resp::connect;
use crate::resp_client::{Connection, Reply};
use crate::startup::wait_until_blocked_on;

/// The name in the certificates of [`write_certificate`].
const SERVER_NAME: &str = "redis.example.org";
/// The line of a user whose password is `secret`.
const APP: &str = "app 2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b *:*\n";

/// Writes a new self-signed certificate to `redis.crt` and `redis.key`. Returns a connector that trusts only that one.
pub(crate) fn write_certificate(dir: &Path) -> TlsConnector {
    let generated = rcgen::generate_simple_self_signed([SERVER_NAME.to_owned()]).unwrap();
    fs::write(dir.join("redis.crt"), generated.cert.pem()).unwrap();
    fs::write(dir.join("redis.key"), generated.signing_key.serialize_pem()).unwrap();
    fs::set_permissions(dir.join("redis.key"), fs::Permissions::from_mode(0o600)).unwrap();

    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from(generated.cert)).unwrap();
    let builder = ClientConfig::builder_with_provider(dynamomini_transport::tls::ring_provider());
    let config = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    TlsConnector::from(Arc::new(config.with_no_client_auth()))
}

pub(crate) async fn connect_tls(address: &str, connector: &TlsConnector) -> io::Result<Connection> {
    let stream = tokio::net::TcpStream::connect(address).await?;
    Ok(Connection::new(connector.connect(SERVER_NAME.try_into().unwrap(), stream).await?))
}

/// Starts one node with these settings, in which `DIR` stands for `dir`.
async fn start(dir: &Path, settings: &[&str]) -> Cluster {
    let dir = dir.to_str().unwrap();
    let flags: Vec<String> = settings.iter().map(|setting| format!("--set={}", setting.replace("DIR", dir))).collect();
    let mut arguments = vec!["--nodes", "1", "--storage", "memory", "--"];
    arguments.extend(flags.iter().map(String::as_str));
    Cluster::start(&arguments).await
}

async fn metric(cluster: &Cluster, name: &str) -> f64 {
    metrics(cluster.field(0, "admin")).await[name].samples[name]
}

async fn only_finding(cluster: &Cluster) -> Value {
    let mut findings = doctor(cluster).await;
    assert_eq!(findings.len(), 1, "{findings:#?}");
    findings.remove(0)
}

#[tokio::test]
async fn own_certificate_is_reloaded_unless_it_is_unusable() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    fs::write(dir.join("users"), APP).unwrap();
    let first = write_certificate(dir);
    let settings = ["redis.tls_cert=DIR/redis.crt", "redis.tls_key=DIR/redis.key", "redis.users=DIR/users"];
    let cluster = start(dir, &settings).await;
    let address = cluster.field(0, "redis");
    let mut early = connect_tls(address, &first).await.unwrap();
    assert_eq!(early.call("AUTH app secret").await, Reply::ok());

    // The new certificate does not match the old key.
    let old_key = fs::read(dir.join("redis.key")).unwrap();
    let second = write_certificate(dir);
    let new_key = fs::read(dir.join("redis.key")).unwrap();
    fs::write(dir.join("redis.key"), old_key).unwrap();
    send_signal(cluster.pid(0, "pid"), Signal::HUP);
    eventually("the reload is rejected", async || metric(&cluster, "dynamomini_rejected_reloads").await > 0.0).await;
    let finding = only_finding(&cluster).await;
    assert_eq!(finding["finding"], "files_rejected");
    assert!(finding["evidence"].to_string().contains("redis.key does not match"), "{finding}");
    connect_tls(address, &first).await.unwrap();

    fs::write(dir.join("redis.key"), new_key).unwrap();
    send_signal(cluster.pid(0, "pid"), Signal::HUP);
    eventually("the new certificate is in use", async || connect_tls(address, &second).await.is_ok()).await;
    assert_eq!(doctor(&cluster).await, Vec::<Value>::new());
    assert_eq!(early.call("SET k v").await, Reply::ok());
}

#[tokio::test]
async fn node_that_would_not_start_is_not_safe_to_stop() {
    let temp = tempfile::tempdir().unwrap();
    let users = temp.path().join("users");
    fs::write(&users, APP).unwrap();
    let cluster = Cluster::start(&["--storage", "memory", "--", "--redis-users", users.to_str().unwrap()]).await;
    let address = cluster.field(0, "admin");
    let is_safe = async || get(address, "/health/safe-to-stop").await.0 == 200;
    eventually("the node is safe to stop", is_safe).await;

    // No signal is sent, and the node does not reload its configuration at all.
    let config = Path::new(cluster.field(0, "config"));
    for (file, mistake, error) in [(config, "lisen = 1\n", "lisen"), (&users, "bob nopass default:set\n", "line 1")] {
        let original = fs::read_to_string(file).unwrap();
        fs::write(file, format!("{mistake}{original}")).unwrap();
        let verdict = run(&["cluster", "safe-to-stop", "n1", "--config", &cluster.client_config()]).await;
        let reasons = stderr(&verdict);
        assert!(reasons.contains("n1 would not start again") && reasons.contains(error), "{verdict:?}");
        eventually("the node itself says so", async || !is_safe().await).await;
        assert_eq!(only_finding(&cluster).await["finding"], "files_rejected");

        fs::write(file, original).unwrap();
        eventually("the node is safe to stop again", is_safe).await;
    }
}

#[tokio::test]
async fn plaintext_needs_a_password() {
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join("users"), format!("default nopass *:*\n{APP}")).unwrap();
    for settings in [&["redis.plaintext=true"][..], &["redis.plaintext=true", "redis.users=DIR/users"]] {
        let cluster = start(temp.path(), settings).await;
        let mut client = connect(&cluster, 0).unwrap();
        let mut call = |command| client.call(command).unwrap().text();
        assert!(call("GET k").starts_with("-NOAUTH"));
        assert!(call("AUTH default anything").starts_with("-WRONGPASS"));
        assert!(call("HELLO 3 AUTH default anything").starts_with("-WRONGPASS"));
        assert!(call("GET k").starts_with("-NOAUTH"));
        if settings.len() == 2 {
            assert_eq!([call("AUTH app secret"), call("SET k v")], ["+OK", "+OK"]);
        }
    }
}

#[tokio::test]
async fn full_listener_is_reported_until_a_client_leaves() {
    let cluster = start(Path::new(""), &["redis.max_connections=2"]).await;
    let open = async || metric(&cluster, "dynamomini_redis_connections").await;
    eventually("no client is connected", async || open().await == 0.0).await;
    let mut clients = vec![connect(&cluster, 0).unwrap(), connect(&cluster, 0).unwrap()];
    for client in &mut clients {
        assert_eq!(client.call("CONFIG GET maxclients").unwrap().parts[1].value(), "2");
    }

    let rejection = connect(&cluster, 0).unwrap().read_reply().unwrap();
    assert_eq!(rejection.text(), "-ERR max number of clients reached");
    let finding = only_finding(&cluster).await;
    assert_eq!([&finding["finding"], &finding["severity"]], ["redis_connections", "critical"]);
    assert_eq!(metric(&cluster, "dynamomini_redis_rejected_connections_total").await.to_string(), "1");

    clients.pop();
    eventually("the finding ends", async || doctor(&cluster).await.is_empty()).await;
    assert_eq!(connect(&cluster, 0).unwrap().call("PING").unwrap().text(), "+PONG");
}

#[tokio::test]
async fn stopping_node_serves_while_it_is_not_ready() {
    let cluster = start(Path::new(""), &["redis.drain_ms=10m"]).await;
    let pid = cluster.pid(0, "pid");
    send_signal(pid, Signal::TERM);
    wait_until_blocked_on(cluster.field(0, "admin"), &["the node is shutting down"]).await;
    assert_eq!(connect(&cluster, 0).unwrap().call("SET k v").unwrap().text(), "+OK");

    // A second signal ends the drain.
    send_signal(pid, Signal::TERM);
    eventually("the node exits", async || !is_running(pid)).await;
    assert!(TcpStream::connect(cluster.field(0, "redis")).is_err());
}
