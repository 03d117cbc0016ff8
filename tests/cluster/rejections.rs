//! Fatal startup errors and rejected clients, with their exit codes and messages.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dynamomini::client::ClientError;
use dynamomini::types::NodeName;
use dynamomini_common::env::{Env, RealWorld, World};
use dynamomini_transport::certs::{Authority, Subject};

use crate::processes::{Cluster, output, program_path, run, stderr, unshared};

/// A `World` that behaves like the real one, except that its wall clock is behind by this duration.
struct SlowClock(Duration);

impl World for SlowClock {
    fn wall_ms(&self) -> u64 {
        RealWorld.wall_ms() - u64::try_from(self.0.as_millis()).unwrap()
    }
}

/// Returns an environment whose clock is `days` behind.
pub(crate) fn days_ago(days: u64) -> Env {
    ago(Duration::from_secs(days * 24 * 3600))
}

pub(crate) fn ago(behind: Duration) -> Env {
    Env::new(Arc::new(SlowClock(behind)))
}

/// A directory with the certificates and configuration of one node.
struct NodeDir {
    dir: tempfile::TempDir,
    authority: Authority,
}

impl NodeDir {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(&days_ago(100), &"shop".parse().unwrap(), 1000).unwrap();
        std::fs::write(dir.path().join("ca.crt"), authority.cert_pem()).unwrap();
        let node_dir = Self { dir, authority };
        node_dir.issue(&Env::real(), "n1", 30);
        node_dir
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn issue(&self, env: &Env, name: &str, days: u32) {
        let subject = Subject::node(NodeName::new(name).unwrap(), &["127.0.0.1"]).unwrap();
        let issued = self.authority.issue(env, &subject, days).unwrap();
        write_private(&self.path("n1.key"), &issued.key_pem);
        std::fs::write(self.path("n1.crt"), issued.cert_pem).unwrap();
    }

    /// Runs the node with additional configuration, asserts its exit code, and returns its standard error.
    async fn startup_error(&self, status: i32, extra_config: &str) -> String {
        let text = format!(
            "{extra_config}\n[cluster]\nname = \"shop\"\n[node]\nname = \"n1\"\n[listen]\ngossip = \"127.0.0.1:0\"\n\
             admin = \"127.0.0.1:0\"\nquic = \"127.0.0.1:0\"\n[tls]\nca = \"ca.crt\"\ncert = \"n1.crt\"\nkey = \"n1.key\"\n"
        );
        self.startup_error_for(status, &text).await
    }

    async fn startup_error_for(&self, status: i32, text: &str) -> String {
        let config = self.path("node.toml");
        std::fs::write(&config, text).unwrap();
        let output = run(&["node", "--config", config.to_str().unwrap()]).await;
        assert_eq!(output.status.code(), Some(status), "{}", stderr(&output));
        assert!(output.stdout.is_empty());
        stderr(&output)
    }
}

fn write_private(path: &Path, text: &str) {
    use std::os::unix::fs::PermissionsExt;
    std::fs::write(path, text).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in {text:?}");
    }
}

#[tokio::test]
async fn malformed_config_is_rejected_with_line_number() {
    let node_dir = NodeDir::new();
    assert_contains(&node_dir.startup_error_for(2, "[cluster]\nname = shop\n").await, &["node.toml:2:", "error"]);
    assert_contains(
        &node_dir.startup_error(2, "[namespaces.default]\nn = 3\nw = 4\n").await,
        &["node.toml:3", "namespaces.default.w"],
    );
    assert_contains(
        &node_dir.startup_error(2, "[net]\nlane = 1\n").await,
        &["node.toml:2", "net.lane", "did you mean"],
    );
    let missing = run(&["node", "--config", node_dir.path("none.toml").to_str().unwrap()]).await;
    assert_eq!(missing.status.code(), Some(2));
    assert_contains(&stderr(&missing), &["none.toml", "file not found"]);
}

#[tokio::test]
async fn mismatched_certificate_is_rejected_with_file_name() {
    let node_dir = NodeDir::new();
    node_dir.issue(&Env::real(), "n2", 10);
    assert_contains(&node_dir.startup_error(2, "").await, &["n1.crt", "n2"]);
    node_dir.issue(&Env::real(), "n1", 10);
    let other = Authority::create(&Env::real(), &"shop".parse().unwrap(), 10).unwrap();
    std::fs::write(node_dir.path("ca.crt"), other.cert_pem()).unwrap();
    assert_contains(&node_dir.startup_error(2, "").await, &["n1.crt", "was not issued by the CA"]);
}

#[tokio::test]
async fn read_only_key_mount_gets_no_chmod_advice() {
    use std::os::unix::fs::PermissionsExt;
    let node_dir = NodeDir::new();
    // This is the default mode of a Kubernetes secret.
    std::fs::set_permissions(node_dir.path("n1.key"), std::fs::Permissions::from_mode(0o644)).unwrap();
    assert_contains(&node_dir.startup_error(2, "").await, &["n1.key", "run: chmod 600"]);

    let mount = "mount --bind \"$0\" \"$0\" && mount -o remount,bind,ro \"$0\"";
    let Some(mut check) = unshared('m', mount, "exec \"$@\"", node_dir.dir.path()) else { return };
    check.args([program_path(), "config", "check", "--config"]).arg(node_dir.path("node.toml"));
    let text = stderr(&output(check).await);
    assert_contains(&text, &["n1.key", "defaultMode for a Kubernetes secret"]);
    assert!(!text.contains("chmod"), "{text}");

    // Kubernetes (with `fsGroup`) and systemd provide a key file that belongs to root and is group-readable. The test
    // runs as root inside the namespace, so its key file belongs to root too.
    std::fs::set_permissions(node_dir.path("n1.key"), std::fs::Permissions::from_mode(0o440)).unwrap();
    let mut check = unshared('m', mount, "exec \"$@\"", node_dir.dir.path()).unwrap();
    check
        .args([program_path(), "config", "check", "--set", "storage.engine=memory", "--config"])
        .arg(node_dir.path("node.toml"));
    let data = tempfile::tempdir().unwrap();
    check.arg("--node-data-dir").arg(data.path());
    let checked = output(check).await;
    assert!(checked.status.success(), "{}", stderr(&checked));
}

#[tokio::test]
async fn port_in_use_and_foreign_data_are_rejected() {
    let mut cluster = Cluster::start(&["--nodes", "2"]).await;
    let config = cluster.field(0, "config").to_owned();
    let output = run(&["node", "--config", &config]).await;
    assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
    assert_contains(&stderr(&output), &["listen.quic", cluster.field(0, "quic"), "is in use"]);

    // Start a second process on the same data directory, with different ports.
    let listen: Vec<String> =
        ["quic", "gossip", "admin", "redis"].iter().map(|port| format!("--listen-{port}=127.0.0.1:0")).collect();
    let listen: Vec<&str> = listen.iter().map(String::as_str).collect();
    let duplicate = run(&[&["node", "--config", &config][..], &listen].concat()).await;
    assert_eq!(duplicate.status.code(), Some(1), "{}", stderr(&duplicate));
    assert_contains(&stderr(&duplicate), &["n1/data"]);

    assert!(cluster.terminate().await.success());
    let data = format!("--node-data-dir={}/data", cluster.field(1, "dir"));
    let foreign = run(&["node", "--config", &config, &data]).await;
    assert_eq!(foreign.status.code(), Some(1), "{}", stderr(&foreign));
    assert_contains(&stderr(&foreign), &["n2/data", "n1", "n2"]);
}

#[tokio::test]
async fn foreign_ca_is_rejected() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let other = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let foreign = other.builder().node(cluster.field(0, "quic"));
    // This client knows both our node and a node of its own cluster, so it connects successfully. The next client is
    // given only the address of our node, so that the rejection becomes visible.
    foreign.connect().await.unwrap().close().await;
    let files = other.admin_tls_files();
    let material = dynamomini_transport::TlsMaterial::load(&files).unwrap();
    let error =
        dynamomini::client::Client::builder(material).node(cluster.field(0, "quic")).connect().await.unwrap_err();
    assert!(matches!(error, ClientError::Refused(_)), "{error:?}");
    assert_contains(&error.to_string(), &["different CA"]);

    let text = std::fs::read_to_string(other.client_config()).unwrap();
    let mixed = text.replace(other.field(0, "quic"), cluster.field(0, "quic"));
    let config = other.dir().join("mixed.toml");
    std::fs::write(&config, mixed).unwrap();
    let output = run(&["get", "--config", config.to_str().unwrap(), "k"]).await;
    assert_eq!(output.status.code(), Some(1), "{}", stderr(&output));
    assert_contains(&stderr(&output), &["different CA"]);
}
