//! A node that starts before its dependencies are available waits, reports why, and serves once they appear.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use dynamomini::client::PutOptions;
use dynamomini::types::NodeName;
use dynamomini_common::env::{Env, RealWorld, World};
use dynamomini_transport::certs::{Authority, Subject};
use rustix::process::Signal;

use crate::http;
use crate::processes::{Cluster, command, eventually, has_redis, program, program_path, send_signal, unshared};
use crate::redis::redis_command;

/// Waits until a node reports that it is not ready, with a reason that contains all `parts`.
pub(crate) async fn wait_until_blocked_on(address: &str, parts: &[&str]) {
    eventually(&format!("the node is not ready because of {parts:?}"), async || {
        let response = http::try_get(address, "/health/ready").await;
        response.is_some_and(|(status, text)| status == 503 && parts.iter().all(|part| text.contains(part)))
    })
    .await;
}

pub(crate) async fn wait_until_ready(address: &str) {
    eventually("the node is ready", async || {
        http::try_get(address, "/health/ready").await.is_some_and(|(status, _)| status == 200)
    })
    .await;
}

#[tokio::test]
async fn node_waits_for_redis_and_raises_file_limit() {
    if !has_redis() {
        return;
    }
    let mut cluster = Cluster::start(&["--nodes", "1", "--storage", "redis"]).await;
    let client = cluster.client().await;
    client.put("k", "v", PutOptions::default()).await.unwrap();
    client.close().await;
    assert!(cluster.terminate().await.success());

    cluster.launch_wrapped(0, &["sh", "-c", "ulimit -Sn 64 && exec \"$0\" \"$@\""]);
    let address = cluster.field(0, "admin").to_owned();
    wait_until_blocked_on(&address, &["the node is starting", "Redis at"]).await;
    cluster.launch_redis(0);
    wait_until_ready(&address).await;
    let client = cluster.client().await;
    assert_eq!(client.get("k").await.unwrap().single().unwrap(), "v");
    let (_, metrics) = http::get(&address, "/metrics").await;
    let files = metrics.lines().find_map(|line| line.strip_prefix("process_max_fds ")).unwrap();
    assert!(files.parse::<f64>().unwrap() > 64.0, "{files}");
}

#[tokio::test]
async fn node_waits_while_redis_loads() {
    if !has_redis() {
        return;
    }
    let mut cluster = Cluster::start(&["--nodes", "1", "--storage", "redis"]).await;
    let redis = |line: &str| redis_command(&cluster, 0, line).unwrap();
    // While Redis loads its data, it responds to clients only after every two megabytes that it reads. The data file
    // must therefore be large, or the node would never receive a `LOADING` error.
    redis("CONFIG SET rdbcompression no");
    for filler in 0..8 {
        redis(&format!("SETRANGE filler:{filler} 2500000 x"));
    }
    redis("BGREWRITEAOF");
    let is_rewritten = async || {
        let info = redis("INFO persistence");
        info.contains("aof_rewrite_in_progress:0") && info.contains("aof_rewrite_scheduled:0")
    };
    eventually("the AOF rewrite is complete", is_rewritten).await;
    assert!(cluster.terminate().await.success());

    let config = Path::new(cluster.field(0, "dir")).join("redis/redis.conf");
    let slow = std::fs::read_to_string(&config).unwrap() + "key-load-delay 300000\n";
    std::fs::write(&config, slow).unwrap();
    cluster.launch_redis(0);
    cluster.launch(0);
    let address = cluster.field(0, "admin").to_owned();
    wait_until_blocked_on(&address, &["Redis at", "the server is loading its data"]).await;
    wait_until_ready(&address).await;
}

/// A standalone node in a temporary directory, with its own CA.
struct StandaloneNode {
    dir: tempfile::TempDir,
    authority: Authority,
    admin: String,
    process: Option<Child>,
}

impl StandaloneNode {
    fn new(extra_config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(&Env::real(), &"dev".parse().unwrap(), 1000).unwrap();
        std::fs::write(dir.path().join("ca.crt"), authority.cert_pem()).unwrap();
        // Find a free port. Another process could still take it before the node binds it.
        let admin = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let text = format!(
            "[cluster]\nname = \"dev\"\n{extra_config}\n[node]\nname = \"n9\"\n[storage]\nengine = \"memory\"\n[listen]\n\
             quic = \"127.0.0.1:0\"\ngossip = \"127.0.0.1:0\"\nadmin = \"{admin}\"\n\
             [advertise]\nquic = \"127.0.0.1:7400\"\ngossip = \"127.0.0.1:7401\"\n\
             [tls]\nca = \"ca.crt\"\ncert = \"n9.crt\"\nkey = \"n9.key\"\n"
        );
        std::fs::write(dir.path().join("node.toml"), text).unwrap();
        Self { dir, authority, admin, process: None }
    }

    fn issue(&self, env: &Env, days: u32) {
        let subject = Subject::node(NodeName::new("n9").unwrap(), &["127.0.0.1"]).unwrap();
        let issued = self.authority.issue(env, &subject, days).unwrap();
        write_private(&self.dir.path().join("n9.key"), &issued.key_pem);
        std::fs::write(self.dir.path().join("n9.crt"), issued.cert_pem).unwrap();
    }

    /// Starts the node through a wrapper command that must `exec` it.
    fn start_wrapped(&mut self, mut wrapper: Command) {
        let log = std::fs::File::create(self.dir.path().join("log")).unwrap();
        wrapper.args([program_path(), "node", "--config"]).arg(self.dir.path().join("node.toml")).stderr(log);
        self.process = Some(wrapper.spawn().unwrap());
    }

    /// Waits until a node that was started with a wrapper has logged `message`.
    async fn wait_for_log(&self, message: &str) {
        let is_logged = async || std::fs::read_to_string(self.dir.path().join("log")).unwrap().contains(message);
        eventually(&format!("the node logs {message:?}"), is_logged).await;
    }

    fn start(&mut self) {
        let mut command: Command = program(&["node", "--config"]);
        self.process = Some(command.arg(self.dir.path().join("node.toml")).spawn().unwrap());
    }
}

impl Drop for StandaloneNode {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            // The process may have exited already.
            drop(process.kill());
            drop(process.wait());
        }
    }
}

/// A fake systemd notification socket.
struct Systemd {
    socket: UnixDatagram,
    received: String,
}

impl Systemd {
    fn bind(path: &Path) -> Self {
        let socket = UnixDatagram::bind(path).unwrap();
        socket.set_nonblocking(true).unwrap();
        Self { socket, received: String::new() }
    }

    async fn wait_for(&mut self, expected: &str) {
        eventually(&format!("systemd receives {expected}"), async || {
            let mut message = [0; 1024];
            while let Ok(length) = self.socket.recv(&mut message) {
                self.received.push_str(std::str::from_utf8(&message[..length]).unwrap());
            }
            self.received.contains(expected)
        })
        .await;
    }
}

fn write_private(path: &Path, text: &str) {
    use std::os::unix::fs::PermissionsExt;
    std::fs::write(path, text).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

#[tokio::test]
async fn node_reports_rejection_by_seed_and_exits_on_sigterm() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let mut node = StandaloneNode::new(&format!("seeds = [\"{}\"]", cluster.field(0, "quic")));
    node.issue(&Env::real(), 30);
    node.start();
    wait_until_blocked_on(&node.admin, &["waiting for a seed to provide the cluster description", "different CA"])
        .await;
    let mut process = node.process.take().unwrap();
    send_signal(process.id(), Signal::TERM);
    assert!(process.wait().unwrap().success());
}

#[tokio::test]
async fn node_waits_for_renewed_certificate() {
    let mut node = StandaloneNode::new("");
    node.issue(&crate::rejections::days_ago(20), 10);
    node.start();
    wait_until_blocked_on(&node.admin, &["n9.crt expired on"]).await;

    let cert = node.dir.path().join("n9.crt");
    let old = std::fs::read(&cert).unwrap();
    node.issue(&crate::rejections::days_ago(20), 10);
    std::fs::write(&cert, old).unwrap();
    wait_until_blocked_on(&node.admin, &["n9.key does not match the certificate"]).await;

    node.issue(&Env::real(), 30);
    wait_until_ready(&node.admin).await;
}

#[tokio::test]
async fn node_waits_for_certificate_matching_its_key() {
    let mut node = StandaloneNode::new("");
    node.issue(&Env::real(), 30);
    let cert = node.dir.path().join("n9.crt");
    let old = std::fs::read(&cert).unwrap();
    node.issue(&Env::real(), 30);
    let new = std::fs::read(&cert).unwrap();
    std::fs::write(&cert, old).unwrap();
    node.start();
    wait_until_blocked_on(&node.admin, &["n9.key does not match the certificate"]).await;
    std::fs::write(&cert, new).unwrap();
    wait_until_ready(&node.admin).await;
}

#[tokio::test]
async fn node_waits_for_listen_address() {
    let mut node = StandaloneNode::new("");
    node.issue(&Env::real(), 30);
    let script =
        "mkfifo \"$0/go\" && { (timeout 100 cat \"$0/go\" && ip address add 192.0.2.9/32 dev lo) & exec \"$@\"; }";
    let Some(mut inside) = unshared('n', "ip link set lo up", script, node.dir.path()) else { return };
    inside.env("DYNAMOMINI_LISTEN_QUIC", "192.0.2.9:7400");
    node.start_wrapped(inside);
    node.wait_for_log("node is not ready yet; waiting").await;
    node.wait_for_log("192.0.2.9").await;
    std::fs::write(node.dir.path().join("go"), "").unwrap();
    node.wait_for_log("node started").await;
}

#[tokio::test]
async fn node_warns_about_low_file_limit() {
    let mut node = StandaloneNode::new("");
    node.issue(&Env::real(), 30);
    node.start_wrapped(command("sh", &["-c", "ulimit -n 256 && exec \"$0\" \"$@\""]));
    node.wait_for_log("the open file limit of 256 is too low").await;
    wait_until_ready(&node.admin).await;
}

#[tokio::test]
async fn node_reports_rejection_by_peers_to_systemd() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let member = |name: &str, quic: &str| format!("[[members]]\nname = \"{name}\"\nquic = \"{quic}\"\n");
    let mut node = StandaloneNode::new(&(member("n1", cluster.field(0, "quic")) + &member("n9", "127.0.0.1:7400")));
    node.issue(&Env::real(), 30);
    let socket = node.dir.path().join("notify");
    let mut systemd = Systemd::bind(&socket);
    let mut wrapper = command("env", &["DYNAMOMINI_NAMESPACES_DEFAULT_N=2"]);
    wrapper.env("NOTIFY_SOCKET", &socket);
    node.start_wrapped(wrapper);
    wait_until_blocked_on(&node.admin, &["not connected to n1 (n1: ", "different CA"]).await;
    systemd.wait_for("STATUS=waiting: namespace default: ").await;
}

#[tokio::test]
async fn node_is_not_ready_after_certificate_expires() {
    let mut node = StandaloneNode::new("");
    // The one-day certificate expires in twenty seconds.
    node.issue(&crate::rejections::ago(Duration::from_secs(86_400 - 20)), 1);
    node.start();
    wait_until_ready(&node.admin).await;
    wait_until_blocked_on(&node.admin, &["certificate", "expired"]).await;
}

#[tokio::test]
async fn node_waits_for_users_file_and_rereads_config() {
    let mut node = StandaloneNode::new("[redis]\nusers = \"mistyped\"\n");
    node.issue(&Env::real(), 30);
    std::fs::write(node.dir.path().join("users"), "default nopass default:get\n").unwrap();
    let config = node.dir.path().join("node.toml");
    let text = std::fs::read_to_string(&config).unwrap().replace("[listen]\n", "[listen]\nredis = \"127.0.0.1:0\"\n");
    std::fs::write(&config, &text).unwrap();
    node.start();
    wait_until_blocked_on(&node.admin, &["redis.users", "does not exist", "mistyped"]).await;

    let corrected = node.dir.path().join("corrected");
    std::fs::write(&corrected, text.replace("mistyped", "users")).unwrap();
    std::fs::rename(&corrected, &config).unwrap();
    wait_until_ready(&node.admin).await;
}

#[tokio::test]
async fn node_waits_for_key_file() {
    let mut node = StandaloneNode::new("");
    node.issue(&Env::real(), 30);
    let [key, later] = ["n9.key", "later"].map(|name| node.dir.path().join(name));
    std::fs::rename(&key, &later).unwrap();
    node.start();
    wait_until_blocked_on(&node.admin, &["does not exist", "n9.key"]).await;
    std::fs::rename(&later, &key).unwrap();
    wait_until_ready(&node.admin).await;
}

#[tokio::test]
async fn node_reports_unreadable_system_cas() {
    let mut node = StandaloneNode::new("");
    node.issue(&Env::real(), 30);
    let ca_file = node.dir.path().join("authorities.pem");
    std::fs::write(&ca_file, "-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n").unwrap();
    let mut command =
        program(&["node", "--set", "storage.engine=redis", "--set", "storage.redis.url=rediss://localhost"]);
    command.env("SSL_CERT_FILE", ca_file).arg("--set").arg(format!("node.data_dir={}", node.dir.path().display()));
    node.process = Some(command.arg("--config").arg(node.dir.path().join("node.toml")).spawn().unwrap());
    wait_until_blocked_on(&node.admin, &["Redis at localhost", "set SSL_CERT_FILE to another file"]).await;
}

#[tokio::test]
async fn node_notifies_systemd_and_uses_journal_format() {
    let mut node = StandaloneNode::new("[timeouts]\nshutdown_ms = 60000\n");
    let [socket, journal] = ["notify", "journal"].map(|name| node.dir.path().join(name));
    let mut systemd = Systemd::bind(&socket);

    let start = |node: &mut StandaloneNode| {
        let log = std::fs::File::create(&journal).unwrap();
        let metadata = log.metadata().unwrap();
        let mut command = program(&["node", "--config"]);
        command.arg(node.dir.path().join("node.toml")).stderr(log);
        command.env("NOTIFY_SOCKET", &socket).env("JOURNAL_STREAM", format!("{}:{}", metadata.dev(), metadata.ino()));
        node.process = Some(command.spawn().unwrap());
    };
    let wait_for_exit = async |node: &mut StandaloneNode| {
        let process = node.process.as_mut().unwrap();
        eventually("the node exits", async || process.try_wait().unwrap().is_some()).await;
        std::fs::read_to_string(&journal).unwrap()
    };
    start(&mut node);
    systemd.wait_for("READY=1\nSTATUS=waiting: ").await;
    node.issue(&Env::real(), 30);
    systemd.wait_for("READY=1\nSTATUS=ready\n").await;
    send_signal(node.process.as_ref().unwrap().id(), Signal::TERM);
    systemd.wait_for("STOPPING=1\nEXTEND_TIMEOUT_USEC=130000000\n").await;
    let log = wait_for_exit(&mut node).await;
    // The first line is a warning, because the node has neither members nor seeds.
    assert!(log.starts_with("<4> WARN ") && log.contains("\n<6> INFO dynamomini_daemon: node started "), "{log}");

    std::fs::write(node.dir.path().join("n9.crt"), "no certificate").unwrap();
    start(&mut node);
    let log = wait_for_exit(&mut node).await;
    assert!(log.starts_with("<3>error: ") && log.lines().all(|line| line.starts_with("<3>")), "{log}");
}

#[tokio::test]
async fn blocked_log_does_not_block_node() {
    let (reader, log) = std::io::pipe().unwrap();
    let mut filler = log.try_clone().unwrap();
    // Keep the pipe full until the reader is dropped.
    RealWorld.blocking(Box::new(move || drop(filler.write_all(&[b'x'; 1 << 20]))));
    let mut node = StandaloneNode::new("");
    node.issue(&Env::real(), 30);
    let mut command = program(&["node", "--config"]);
    node.process = Some(command.arg(node.dir.path().join("node.toml")).stderr(log).spawn().unwrap());
    wait_until_ready(&node.admin).await;
    let process = node.process.as_mut().unwrap();
    send_signal(process.id(), Signal::TERM);
    eventually("the node exits", async || process.try_wait().unwrap().is_some()).await;
    drop(reader);
}

#[tokio::test]
async fn blocked_output_does_not_block_dev() {
    let (reader, output) = std::io::pipe().unwrap();
    let mut filler = output.try_clone().unwrap();
    RealWorld.blocking(Box::new(move || drop(filler.write_all(&[b'x'; 1 << 20]))));
    let dir = tempfile::tempdir().unwrap();
    let mut command = program(&["dev", "--nodes", "1", "--storage", "memory", "--dir"]);
    command.arg(dir.path().join("c")).stdout(output);
    let mut dev = tokio::process::Command::from(command).kill_on_drop(true).spawn().unwrap();
    eventually("the cluster is up", async || dir.path().join("c/cluster.json").exists()).await;
    send_signal(dev.id().unwrap(), Signal::TERM);
    eventually("dev exits", async || dev.try_wait().unwrap().is_some()).await;
    drop(reader);
}
