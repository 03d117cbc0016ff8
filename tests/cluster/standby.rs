//! Failovers of the Redis servers that store the data, as a managed service performs them.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use dynamomini::client::{GetOptions, SetOptions};
use dynamomini::types::Consistency;
use futures_util::future::join3;
use tokio::net::TcpStream;

use crate::http::try_get;
use crate::processes::{Cluster, eventually, has_redis, report_skip};
use crate::redis::send_command;
use crate::resp_client::{Connection, Reply};

/// The number of writes that each client makes in each phase of a failover.
const WRITES_PER_PHASE: u32 = 50;

#[derive(Debug, Clone, Copy)]
enum Failover {
    /// The standby has every write. The old primary becomes its standby, and keeps its connections.
    Planned,
    /// The standby lags, and the old primary is killed.
    AfterCrash,
    /// The standby lags. The old primary becomes its standby, and drops the writes that only it has.
    AfterPartition,
}

/// A server with the configuration that `dev` has written for a node. Dropping it kills the process.
struct Server {
    child: Child,
    socket: PathBuf,
    port: u16,
}

impl Server {
    async fn start(program: &str, config: &Path, dir: &Path, port: u16) -> Self {
        std::fs::create_dir_all(dir).unwrap();
        let socket = dir.join("own-socket");
        let mut command = Command::new(program);
        command.arg(config).arg("--dir").arg(dir).arg("--unixsocket").arg(&socket);
        command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--repl-diskless-sync-delay", "0"]);
        let server = Self { child: command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap(), socket, port };
        server.wait_for("loading:0").await;
        server
    }

    fn command(&self, line: &str) {
        let reply = send_command(&self.socket, line).unwrap();
        assert!(reply.starts_with("+OK"), "{line}: {reply}");
    }

    /// Waits until `INFO` has this line.
    async fn wait_for(&self, line: &str) {
        let has_line = |info: String| info.lines().any(|found| found == line);
        eventually(line, async || send_command(&self.socket, "INFO").is_ok_and(has_line)).await;
    }

    fn follow(&self, primary: &Self) {
        self.command(&format!("REPLICAOF 127.0.0.1 {}", primary.port));
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

/// The two servers of a node.
struct Service {
    /// The node's address of its server, which is a link to the socket of the current primary.
    address: PathBuf,
    primary: Server,
    standby: Server,
}

impl Service {
    async fn start(program: &str, cluster: &Cluster, node: usize) -> Self {
        let dir = Path::new(cluster.field(node, "dir")).join("redis");
        let config = dir.join("redis.conf");
        let primary = Server::start(program, &config, &dir, cluster.spare_port(2 * node)).await;
        let standby = Server::start(program, &config, &dir.join("standby"), cluster.spare_port(2 * node + 1)).await;
        standby.follow(&primary);
        standby.wait_for("master_link_status:up").await;
        let address = dir.join("socket");
        redirect(&address, &primary);
        Self { address, primary, standby }
    }

    async fn fail_over(&mut self, failover: Failover, load: &Load) {
        if let Failover::Planned = failover {
            self.primary.command("FAILOVER");
            self.standby.wait_for("role:master").await;
        } else {
            self.standby.command("REPLICAOF NO ONE");
            load.wait_for_writes().await;
        }
        redirect(&self.address, &self.standby);
        match failover {
            Failover::Planned => {}
            Failover::AfterCrash => self.primary.child.kill().unwrap(),
            Failover::AfterPartition => self.primary.follow(&self.standby),
        }
    }
}

fn redirect(address: &Path, server: &Server) {
    let new = address.with_extension("new");
    std::os::unix::fs::symlink(&server.socket, &new).unwrap();
    std::fs::rename(new, address).unwrap();
}

/// Two clients that fail on any error or wrong result.
#[derive(Default)]
struct Load {
    /// The value of a counter in an atomic namespace.
    increments: Cell<u32>,
    /// The number of keys in an ordinary namespace. Each has its number as its value.
    keys: Cell<u32>,
    is_stopped: Cell<bool>,
}

impl Load {
    async fn increment(&self, cluster: &Cluster, node: usize) {
        let mut redis = Connection::new(TcpStream::connect(cluster.field(node, "redis")).await.unwrap());
        while !self.is_stopped.get() {
            let next = self.increments.get() + 1;
            assert_eq!(redis.call("INCR counter").await, Reply::Integer(next.into()));
            self.increments.set(next);
        }
    }

    async fn add_keys(&self, cluster: &Cluster, node: usize) {
        let client = cluster.pinned(node).await;
        while !self.is_stopped.get() {
            let key = self.keys.get().to_string();
            client.set(key.clone(), key.clone()).await.unwrap();
            assert_eq!(client.get(key.clone()).await.unwrap().single().unwrap(), &key);
            self.keys.set(self.keys.get() + 1);
        }
    }

    async fn wait_for_writes(&self) {
        for count in [&self.increments, &self.keys] {
            let wanted = count.get() + WRITES_PER_PHASE;
            eventually("the clients make progress", async || count.get() >= wanted).await;
        }
    }

    /// Waits until all three replicas serve each key that has been acknowledged, and checks its value.
    async fn wait_until_replicated(&self, cluster: &Cluster, node: usize) {
        let client = cluster.pinned(node).await;
        let all = || GetOptions { r: Some(Consistency::All), ..GetOptions::default() };
        for key in (0..self.keys.get()).map(|number| number.to_string()) {
            eventually("all replicas serve the key", async || {
                let Ok(found) = client.get_with(key.clone(), all()).await else { return false };
                assert_eq!(found.single().unwrap(), &key);
                true
            })
            .await;
        }
    }
}

async fn fail_over_every_node(program: &str) {
    let mut cluster = Cluster::start_default(&["--nodes", "3", "--storage", "redis"]).await;
    cluster.terminate().await;
    let mut services = Vec::new();
    for node in 0..3 {
        services.push(Service::start(program, &cluster, node).await);
        cluster.launch(node);
    }
    for node in 0..3 {
        wait_until_ready(&cluster, node).await;
    }
    cluster.wait_until_connected().await;

    let load = Load::default();
    let failovers = [Failover::AfterCrash, Failover::Planned, Failover::AfterPartition];
    for (node, (service, failover)) in services.iter_mut().zip(failovers).enumerate() {
        let fail_over = async {
            load.wait_for_writes().await;
            service.fail_over(failover, &load).await;
            load.wait_for_writes().await;
            let pinned = cluster.pinned(node).await;
            let is_writable =
                async || pinned.set_with("probe", "v", SetOptions::default().w(Consistency::All)).await.is_ok();
            eventually("the node uses the new primary", is_writable).await;
            wait_until_ready(&cluster, node).await;
            load.is_stopped.set(true);
        };
        load.is_stopped.set(false);
        join3(load.increment(&cluster, (node + 1) % 3), load.add_keys(&cluster, (node + 2) % 3), fail_over).await;
        load.wait_until_replicated(&cluster, node).await;
    }
}

async fn wait_until_ready(cluster: &Cluster, node: usize) {
    let is_ready =
        async || try_get(cluster.field(node, "admin"), "/health/ready").await.is_some_and(|(code, _)| code == 200);
    eventually("the node is ready", is_ready).await;
}

#[tokio::test]
async fn redis_fails_over_without_lost_writes_or_errors() {
    if has_redis() {
        fail_over_every_node("redis-server").await;
    }
}

#[tokio::test]
async fn valkey_fails_over_without_lost_writes_or_errors() {
    if Command::new("valkey-server").arg("--version").stdout(Stdio::null()).status().is_err() {
        return report_skip("valkey-server is not installed");
    }
    fail_over_every_node("valkey-server").await;
}
