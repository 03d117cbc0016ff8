//! Nodes that start before what they need is there: they wait, say what for, and serve once it has come.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use dynamomini::client::PutOptions;
use dynamomini::common::env::{Env, RealWorld, World};
use dynamomini::net::certs::{Authority, Subject};
use dynamomini::types::NodeName;
use rustix::process::Signal;

use crate::admin;
use crate::processes::{Cluster, PROGRAM, command, eventually, has_redis, program, send_signal, unshared};
use crate::restart::say;

/// Waits until a node says that it is not ready for a reason with these words.
pub(crate) async fn waits_for(address: &str, words: &[&str]) {
    eventually(&format!("the node waits for {words:?}"), async || {
        let answer = admin::try_get(address, "/health/ready").await;
        answer.is_some_and(|(status, text)| status == 503 && words.iter().all(|word| text.contains(word)))
    })
    .await;
}

pub(crate) async fn serves(address: &str) {
    eventually("it serves", async || {
        admin::try_get(address, "/health/ready").await.is_some_and(|(status, _)| status == 200)
    })
    .await;
}

#[tokio::test]
async fn a_node_waits_for_its_redis_and_takes_as_many_files_as_it_may() {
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
    waits_for(&address, &["the node is starting", "Redis at"]).await;
    cluster.launch_redis(0);
    serves(&address).await;
    let client = cluster.client().await;
    assert_eq!(client.get("k").await.unwrap().single().unwrap(), "v");
    let (_, metrics) = admin::get(&address, "/metrics").await;
    let files = metrics.lines().find_map(|line| line.strip_prefix("process_max_fds ")).unwrap();
    assert!(files.parse::<f64>().unwrap() > 64.0, "{files}");
}

#[tokio::test]
async fn a_node_waits_until_its_redis_has_loaded_its_data() {
    if !has_redis() {
        return;
    }
    let mut cluster = Cluster::start(&["--nodes", "1", "--storage", "redis"]).await;
    let ask = |line: &str| say(&cluster, 0, line).unwrap();
    // A server that loads answers now and then: after two megabytes of its file.
    ask("CONFIG SET rdbcompression no");
    for filler in 0..8 {
        ask(&format!("SETRANGE filler:{filler} 2500000 x"));
    }
    ask("BGREWRITEAOF");
    let is_rewritten = async || {
        let said = ask("INFO persistence");
        said.contains("aof_rewrite_in_progress:0") && said.contains("aof_rewrite_scheduled:0")
    };
    eventually("the data is in one file", is_rewritten).await;
    assert!(cluster.terminate().await.success());

    let config = Path::new(cluster.field(0, "dir")).join("redis/redis.conf");
    let slow = std::fs::read_to_string(&config).unwrap() + "key-load-delay 300000\n";
    std::fs::write(&config, slow).unwrap();
    cluster.launch_redis(0);
    cluster.launch(0);
    let address = cluster.field(0, "admin").to_owned();
    waits_for(&address, &["Redis at", "the server is loading its data"]).await;
    serves(&address).await;
}

/// A node by itself, in a folder with certificates of its own authority.
struct Alone {
    dir: tempfile::TempDir,
    authority: Authority,
    admin: String,
    process: Option<Child>,
}

impl Alone {
    fn new(more: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(&Env::real(), &"dev".parse().unwrap(), 1000).unwrap();
        std::fs::write(dir.path().join("ca.crt"), authority.cert_pem()).unwrap();
        // Free a moment ago.
        let admin = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let text = format!(
            "[cluster]\nname = \"dev\"\n{more}\n[node]\nname = \"n9\"\n[storage]\nengine = \"memory\"\n[listen]\n\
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

    /// Starts it as the arguments of another program, which must become its process.
    fn start_behind(&mut self, mut wrapper: Command) {
        let log = std::fs::File::create(self.dir.path().join("log")).unwrap();
        wrapper.args([PROGRAM, "node", "--config"]).arg(self.dir.path().join("node.toml")).stderr(log);
        self.process = Some(wrapper.spawn().unwrap());
    }

    /// Waits until one that was started so has logged this.
    async fn logs(&self, what: &str) {
        let has = async || std::fs::read_to_string(self.dir.path().join("log")).unwrap().contains(what);
        eventually(&format!("it logs {what:?}"), has).await;
    }

    fn start(&mut self) {
        let mut command: Command = program(&["node", "--config"]);
        self.process = Some(command.arg(self.dir.path().join("node.toml")).spawn().unwrap());
    }
}

impl Drop for Alone {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            // It may have ended by itself.
            drop(process.kill());
            drop(process.wait());
        }
    }
}

/// The socket on which systemd hears from a service.
struct Systemd {
    socket: UnixDatagram,
    heard: String,
}

impl Systemd {
    fn at(path: &Path) -> Self {
        let socket = UnixDatagram::bind(path).unwrap();
        socket.set_nonblocking(true).unwrap();
        Self { socket, heard: String::new() }
    }

    async fn hears(&mut self, what: &str) {
        eventually(&format!("systemd hears {what}"), async || {
            let mut message = [0; 1024];
            while let Ok(length) = self.socket.recv(&mut message) {
                self.heard.push_str(std::str::from_utf8(&message[..length]).unwrap());
            }
            self.heard.contains(what)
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
async fn a_node_says_why_its_seeds_refuse_it_and_ends_when_it_is_told_to() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let mut node = Alone::new(&format!("seeds = [\"{}\"]", cluster.field(0, "quic")));
    node.issue(&Env::real(), 30);
    node.start();
    waits_for(&node.admin, &["waiting for a seed to provide the cluster description", "authority"]).await;
    let mut process = node.process.take().unwrap();
    send_signal(process.id(), Signal::TERM);
    assert!(process.wait().unwrap().success());
}

#[tokio::test]
async fn a_node_waits_for_a_certificate_that_is_renewed() {
    let mut node = Alone::new("");
    node.issue(&crate::refusals::days_ago(20), 10);
    node.start();
    waits_for(&node.admin, &["n9.crt expired on"]).await;

    let cert = node.dir.path().join("n9.crt");
    let old = std::fs::read(&cert).unwrap();
    node.issue(&crate::refusals::days_ago(20), 10);
    std::fs::write(&cert, old).unwrap();
    waits_for(&node.admin, &["n9.key does not belong to the certificate"]).await;

    node.issue(&Env::real(), 30);
    serves(&node.admin).await;
}

#[tokio::test]
async fn a_node_waits_for_the_certificate_that_belongs_to_its_key() {
    let mut node = Alone::new("");
    node.issue(&Env::real(), 30);
    let cert = node.dir.path().join("n9.crt");
    let old = std::fs::read(&cert).unwrap();
    node.issue(&Env::real(), 30);
    let new = std::fs::read(&cert).unwrap();
    std::fs::write(&cert, old).unwrap();
    node.start();
    waits_for(&node.admin, &["n9.key does not belong to the certificate"]).await;
    std::fs::write(&cert, new).unwrap();
    serves(&node.admin).await;
}

#[tokio::test]
async fn a_node_waits_for_an_address_that_its_host_does_not_have_yet() {
    let mut node = Alone::new("");
    node.issue(&Env::real(), 30);
    let script =
        "mkfifo \"$0/go\" && { (timeout 100 cat \"$0/go\" && ip address add 192.0.2.9/32 dev lo) & exec \"$@\"; }";
    let Some(mut inside) = unshared('n', "ip link set lo up", script, node.dir.path()) else { return };
    inside.env("DYNAMOMINI_LISTEN_QUIC", "192.0.2.9:7400");
    node.start_behind(inside);
    node.logs("node is not ready yet; waiting").await;
    node.logs("192.0.2.9").await;
    std::fs::write(node.dir.path().join("go"), "").unwrap();
    node.logs("node started").await;
}

#[tokio::test]
async fn a_node_that_may_open_few_files_warns_and_serves() {
    let mut node = Alone::new("");
    node.issue(&Env::real(), 30);
    node.start_behind(command("sh", &["-c", "ulimit -n 256 && exec \"$0\" \"$@\""]));
    node.logs("the open file limit of 256 is too low").await;
    serves(&node.admin).await;
}

#[tokio::test]
async fn a_node_says_why_the_other_members_refuse_it_also_to_systemd() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let member = |name: &str, quic: &str| format!("[[members]]\nname = \"{name}\"\nquic = \"{quic}\"\n");
    let mut node = Alone::new(&(member("n1", cluster.field(0, "quic")) + &member("n9", "127.0.0.1:7400")));
    node.issue(&Env::real(), 30);
    let socket = node.dir.path().join("notify");
    let mut systemd = Systemd::at(&socket);
    let mut wrapper = command("env", &["DYNAMOMINI_NAMESPACES_DEFAULT_N=2"]);
    wrapper.env("NOTIFY_SOCKET", &socket);
    node.start_behind(wrapper);
    waits_for(&node.admin, &["not connected to n1 (n1: ", "authority"]).await;
    systemd.hears("STATUS=waiting: namespace default: ").await;
}

#[tokio::test]
async fn a_node_is_not_ready_once_its_certificate_has_ended() {
    let mut node = Alone::new("");
    // Its day is over in twenty seconds.
    node.issue(&crate::refusals::ago(Duration::from_secs(86_400 - 20)), 1);
    node.start();
    serves(&node.admin).await;
    waits_for(&node.admin, &["certificate", "expired"]).await;
}

#[tokio::test]
async fn a_node_waits_for_its_users_and_goes_by_a_path_that_is_corrected_meanwhile() {
    let mut node = Alone::new("[redis]\nusers = \"mistyped\"\n");
    node.issue(&Env::real(), 30);
    std::fs::write(node.dir.path().join("users"), "default nopass default:get\n").unwrap();
    let config = node.dir.path().join("node.toml");
    let text = std::fs::read_to_string(&config).unwrap().replace("[listen]\n", "[listen]\nredis = \"127.0.0.1:0\"\n");
    std::fs::write(&config, &text).unwrap();
    node.start();
    waits_for(&node.admin, &["redis.users", "there is no file", "mistyped"]).await;

    let corrected = node.dir.path().join("corrected");
    std::fs::write(&corrected, text.replace("mistyped", "users")).unwrap();
    std::fs::rename(&corrected, &config).unwrap();
    serves(&node.admin).await;
}

#[tokio::test]
async fn a_node_waits_for_a_key_that_is_mounted_later() {
    let mut node = Alone::new("");
    node.issue(&Env::real(), 30);
    let [key, later] = ["n9.key", "later"].map(|name| node.dir.path().join(name));
    std::fs::rename(&key, &later).unwrap();
    node.start();
    waits_for(&node.admin, &["there is no file", "n9.key"]).await;
    std::fs::rename(&later, &key).unwrap();
    serves(&node.admin).await;
}

#[tokio::test]
async fn a_node_says_that_the_authorities_of_its_host_cannot_be_read() {
    let mut node = Alone::new("");
    node.issue(&Env::real(), 30);
    let authorities = node.dir.path().join("authorities.pem");
    std::fs::write(&authorities, "-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n").unwrap();
    let mut command =
        program(&["node", "--set", "storage.engine=redis", "--set", "storage.redis.url=rediss://localhost"]);
    command.env("SSL_CERT_FILE", authorities).arg("--set").arg(format!("node.data_dir={}", node.dir.path().display()));
    node.process = Some(command.arg("--config").arg(node.dir.path().join("node.toml")).spawn().unwrap());
    waits_for(&node.admin, &["Redis at localhost", "set SSL_CERT_FILE to another file"]).await;
}

#[tokio::test]
async fn a_service_of_systemd_tells_it_how_it_is_and_logs_as_its_journal_reads() {
    let mut node = Alone::new("[timeouts]\nshutdown_ms = 60000\n");
    let [socket, journal] = ["notify", "journal"].map(|name| node.dir.path().join(name));
    let mut systemd = Systemd::at(&socket);

    let start = |node: &mut Alone| {
        let log = std::fs::File::create(&journal).unwrap();
        let found = log.metadata().unwrap();
        let mut command = program(&["node", "--config"]);
        command.arg(node.dir.path().join("node.toml")).stderr(log);
        command.env("NOTIFY_SOCKET", &socket).env("JOURNAL_STREAM", format!("{}:{}", found.dev(), found.ino()));
        node.process = Some(command.spawn().unwrap());
    };
    let ended = async |node: &mut Alone| {
        let process = node.process.as_mut().unwrap();
        eventually("it ends", async || process.try_wait().unwrap().is_some()).await;
        std::fs::read_to_string(&journal).unwrap()
    };
    start(&mut node);
    systemd.hears("READY=1\nSTATUS=waiting: ").await;
    node.issue(&Env::real(), 30);
    systemd.hears("READY=1\nSTATUS=ready\n").await;
    send_signal(node.process.as_ref().unwrap().id(), Signal::TERM);
    systemd.hears("STOPPING=1\nEXTEND_TIMEOUT_USEC=130000000\n").await;
    let log = ended(&mut node).await;
    // It has neither members nor seeds, which it warns of first.
    assert!(log.starts_with("<4> WARN ") && log.contains("\n<6> INFO dynamomini::daemon: node started "), "{log}");

    std::fs::write(node.dir.path().join("n9.crt"), "no certificate").unwrap();
    start(&mut node);
    let log = ended(&mut node).await;
    assert!(log.starts_with("<3>error: ") && log.lines().all(|line| line.starts_with("<3>")), "{log}");
}

#[tokio::test]
async fn a_node_whose_log_nobody_reads_serves_and_ends_when_it_is_told_to() {
    let (reader, log) = std::io::pipe().unwrap();
    let mut filler = log.try_clone().unwrap();
    // Until the reader is gone, there is no room in the pipe: this waits for some all the time.
    RealWorld.blocking(Box::new(move || drop(filler.write_all(&[b'x'; 1 << 20]))));
    let mut node = Alone::new("");
    node.issue(&Env::real(), 30);
    let mut command = program(&["node", "--config"]);
    node.process = Some(command.arg(node.dir.path().join("node.toml")).stderr(log).spawn().unwrap());
    serves(&node.admin).await;
    let process = node.process.as_mut().unwrap();
    send_signal(process.id(), Signal::TERM);
    eventually("it ends", async || process.try_wait().unwrap().is_some()).await;
    drop(reader);
}

#[tokio::test]
async fn a_dev_whose_output_nobody_reads_runs_its_nodes_and_ends_when_it_is_told_to() {
    let (reader, output) = std::io::pipe().unwrap();
    let mut filler = output.try_clone().unwrap();
    RealWorld.blocking(Box::new(move || drop(filler.write_all(&[b'x'; 1 << 20]))));
    let dir = tempfile::tempdir().unwrap();
    let mut command = program(&["dev", "--nodes", "1", "--storage", "memory", "--dir"]);
    command.arg(dir.path().join("c")).stdout(output);
    let mut dev = tokio::process::Command::from(command).kill_on_drop(true).spawn().unwrap();
    eventually("its node is ready", async || dir.path().join("c/cluster.json").exists()).await;
    send_signal(dev.id().unwrap(), Signal::TERM);
    eventually("it ends", async || dev.try_wait().unwrap().is_some()).await;
    drop(reader);
}
