//! A cluster of real processes, started by `dynamomini dev` in a temporary directory. Tests can kill nodes and restart
//! them outside of `dev`.
//!
//! All processes are stopped when the test ends. A failed test keeps its directory and prints the tail of each log.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use dynamomini::client::{Client, ClientBuilder};
use dynamomini::types::NodeName;
use dynamomini_transport::{LinkSettings, TlsFiles, TlsMaterial};
use dynamomini_wire::status::NodeStatus;
use rustix::process::{Pid, Signal};
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

/// The maximum time to wait for a condition.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which conditions are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the program under test. `tests/run` sets `TEST_PROGRAM` if it has an optimized build.
pub(crate) fn program_path() -> &'static str {
    static OVERRIDE: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("TEST_PROGRAM").ok());
    OVERRIDE.as_deref().unwrap_or(env!("CARGO_BIN_EXE_dynamomini"))
}

/// Polls until `condition` holds. Panics after [`TIMEOUT`].
pub(crate) async fn eventually(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out after {TIMEOUT:?} waiting until {description}");
        sleep(POLL_INTERVAL).await;
    }
}

/// Reports that a test, or a part of one, was skipped.
pub(crate) fn report_skip(reason: &str) {
    // The test harness hides the output of `eprintln!` when a test passes, but does not capture direct writes.
    let thread = std::thread::current();
    let banner = format!("########## SKIPPED: {}: {reason} ##########\n", thread.name().unwrap_or("a test"));
    std::io::stderr().write_all(banner.as_bytes()).unwrap();
}

/// Checks whether redis-server is installed. If not, reports the test as skipped, or fails if Redis is required.
pub(crate) fn has_redis() -> bool {
    const REQUIRE: &str = "DYNAMOMINI_REQUIRE_REDIS";
    let found = Command::new("redis-server").arg("--version").stdout(Stdio::null()).status().is_ok();
    if !found {
        assert!(std::env::var(REQUIRE).as_deref() != Ok("1"), "redis-server is not installed, and {REQUIRE}=1");
        report_skip(&format!("redis-server is not installed ({REQUIRE}=1 makes this an error)"));
    }
    found
}

/// Sends a signal to a process that this test has started, directly or through `dev`.
pub(crate) fn send_signal(pid: u32, signal: Signal) {
    rustix::process::kill_process(to_pid(pid), signal).unwrap_or_else(|error| panic!("process {pid}: {error}"));
}

/// Checks whether a process exists.
pub(crate) fn is_running(pid: u32) -> bool {
    rustix::process::test_kill_process(to_pid(pid)).is_ok()
}

fn to_pid(pid: u32) -> Pid {
    Pid::from_raw(i32::try_from(pid).unwrap()).unwrap()
}

/// Builds a command for the program under test that inherits no `DYNAMOMINI_*` variables.
pub(crate) fn program(arguments: &[&str]) -> Command {
    command(program_path(), arguments)
}

pub(crate) fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("DYNAMOMINI_") {
            command.env_remove(name);
        }
    }
    command.args(arguments).stdin(Stdio::null());
    command
}

/// Builds a command that runs `setup && script` in a new Linux namespace. `kind` is the `unshare` flag that selects the
/// type of namespace, such as `m` or `n`. The script sees `dir` as `$0`, and the caller may append arguments. If
/// creating the namespace or running `setup` fails, this function reports the test as skipped and returns `None`.
pub(crate) fn unshared(kind: char, setup: &str, script: &str, dir: &Path) -> Option<Command> {
    let inside = |flags: &str, script: &str| {
        let mut inside = command("unshare", &[flags, "sh", "-c", &format!("{setup} && {script}")]);
        inside.arg(dir);
        inside
    };
    let is_allowed = |flags: &String| inside(flags, "true").output().is_ok_and(|output| output.status.success());
    let flags = [format!("-{kind}"), format!("-r{kind}")].into_iter().find(is_allowed);
    if flags.is_none() {
        report_skip(&format!("namespaces are not allowed, or this setup failed: {setup}"));
    }
    Some(inside(&flags?, script))
}

/// Runs the program under test to completion. Panics after [`TIMEOUT`].
pub(crate) async fn run(arguments: &[&str]) -> Output {
    output(program(arguments)).await
}

/// Runs a command to completion. Panics after [`TIMEOUT`].
pub(crate) async fn output(command: Command) -> Output {
    let command_line = format!("{command:?}");
    let mut command = tokio::process::Command::from(command);
    let result = timeout(TIMEOUT, command.kill_on_drop(true).output()).await;
    result.unwrap_or_else(|_| panic!("{command_line} did not exit within {TIMEOUT:?}")).unwrap()
}

/// Returns the standard error of a finished command.
pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A block of ports that belongs to one cluster for the whole test. `dev` claims its ports only while it runs, so another
/// test could otherwise take those of a cluster that is stopped, or whose nodes run outside of `dev`.
struct PortBlock {
    base: u16,
    _lock: File,
}

impl PortBlock {
    const SIZE: u16 = 100;

    fn claim() -> Self {
        // Stay clear of the default ports, and of the range in which `dev` finds ports by itself.
        for base in (3_000..6_300).chain(12_000..15_000).step_by(usize::from(Self::SIZE)) {
            let path = std::env::temp_dir().join(format!("dynamomini-test-{base}.lock"));
            // The file may belong to another user.
            let Ok(lock) = File::create(path) else { continue };
            if lock.try_lock().is_ok() && !bound_ports().iter().any(|port| (base..base + Self::SIZE).contains(port)) {
                return Self { base, _lock: lock };
            }
        }
        panic!("no block of ports is free");
    }
}

/// Returns the ports of all servers on this host. Probing them with `bind` would race with the other tests, whose child
/// processes hold a copy of every socket until they call `exec`.
fn bound_ports() -> Vec<u16> {
    const TCP_LISTENING: &str = "0A";
    let mut ports = Vec::new();
    for table in ["tcp", "tcp6", "udp", "udp6"] {
        // A host without IPv6 lacks two of the tables.
        let text = std::fs::read_to_string(format!("/proc/net/{table}")).unwrap_or_default();
        for line in text.lines().skip(1) {
            let columns: Vec<&str> = line.split_whitespace().collect();
            if table.starts_with("udp") || columns[3] == TCP_LISTENING {
                let (_, port) = columns[1].split_once(':').unwrap();
                ports.push(u16::from_str_radix(port, 16).unwrap());
            }
        }
    }
    ports
}

/// A cluster of processes.
pub(crate) struct Cluster {
    root: Option<TempDir>,
    ports: PortBlock,
    /// The `dev` process, while it runs.
    dev: Option<Child>,
    /// Nodes and redis-servers that the test started outside of `dev`.
    children: BTreeMap<String, Child>,
    /// The binary that runs `dev` and the nodes.
    pub(crate) program: String,
    /// The node entries of `cluster.json`.
    pub(crate) nodes: Vec<Value>,
}

impl Cluster {
    /// Like [`Self::start_default`], with `--sharded` unless the arguments have `--atomic`. Redis clients and native clients
    /// then share the namespace `default`.
    pub(crate) async fn start(arguments: &[&str]) -> Self {
        let sharded: &[&str] = if arguments.contains(&"--atomic") { &[] } else { &["--sharded"] };
        Self::start_default(&[sharded, arguments].concat()).await
    }

    /// Starts `dev` with additional arguments and waits until it is ready.
    pub(crate) async fn start_default(arguments: &[&str]) -> Self {
        Self::start_from(program_path(), arguments).await
    }

    /// Like [`Self::start_default`], with another binary.
    pub(crate) async fn start_from(program: &str, arguments: &[&str]) -> Self {
        let mut cluster = Self::stopped(program);
        cluster.restart_dev(arguments).await;
        cluster
    }

    /// Creates a cluster with an empty directory, without starting it.
    pub(crate) fn stopped(program: &str) -> Self {
        Self {
            root: Some(tempfile::tempdir().unwrap()),
            ports: PortBlock::claim(),
            dev: None,
            children: BTreeMap::new(),
            program: program.to_owned(),
            nodes: Vec::new(),
        }
    }

    /// Starts `dev` in the cluster's existing directory.
    pub(crate) async fn restart_dev(&mut self, arguments: &[&str]) {
        assert!(self.dev.is_none(), "dev is already running");
        let out = File::create(self.dev_output_path()).unwrap();
        let mut command = command(&self.program, &["dev", "--json", "--dir"]);
        command.arg(self.dir()).stdout(out.try_clone().unwrap()).stderr(out);
        // After its first start, `dev` reuses its ports.
        if self.nodes.is_empty() {
            command.args(["--base-port", &self.ports.base.to_string()]);
        }
        self.dev = Some(command.args(arguments).spawn().unwrap());
        self.wait_until_ready().await;
        let text = std::fs::read_to_string(self.dir().join("cluster.json")).unwrap();
        let file: Value = serde_json::from_str(&text).unwrap();
        self.nodes = file["nodes"].as_array().unwrap().clone();
        assert_eq!(Path::new(file["client_config"].as_str().unwrap()), self.dir().join("client.toml"));
    }

    async fn wait_until_ready(&mut self) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.events().iter().any(|event| event["event"] == "ready") {
            let exit_status = self.dev.as_mut().unwrap().try_wait().unwrap();
            if exit_status.is_some() {
                // The process has been waited for, so its ID may be reused and must not be signalled.
                self.dev = None;
            }
            assert!(exit_status.is_none() && Instant::now() < deadline, "dev is not ready: {}", self.dev_output());
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the cluster's directory.
    pub(crate) fn dir(&self) -> PathBuf {
        let root = self.root.as_ref().unwrap().path().join("c");
        std::fs::create_dir_all(&root).unwrap();
        root.canonicalize().unwrap()
    }

    fn dev_output_path(&self) -> PathBuf {
        self.root.as_ref().unwrap().path().join("dev.out")
    }

    /// Returns the standard output and error of `dev` so far.
    pub(crate) fn dev_output(&self) -> String {
        std::fs::read_to_string(self.dev_output_path()).unwrap_or_default()
    }

    /// Returns the JSON events that `dev` has printed, ignoring a partially written last line.
    pub(crate) fn events(&self) -> Vec<Value> {
        self.dev_output().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Returns the number of nodes.
    pub(crate) fn size(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the name of the node with this zero-based index.
    pub(crate) fn name(&self, node: usize) -> NodeName {
        self.field(node, "id").parse().unwrap()
    }

    /// Returns the index of a node.
    pub(crate) fn index_of(&self, name: &NodeName) -> usize {
        (0..self.size()).find(|node| self.name(*node) == *name).unwrap()
    }

    /// Returns a string field of a node's entry in `cluster.json`.
    pub(crate) fn field(&self, node: usize, field: &str) -> &str {
        self.nodes[node][field].as_str().unwrap_or_else(|| panic!("no {field}: {}", self.nodes[node]))
    }

    /// Returns the process ID in `field` (`pid` or `redis_pid`) of a node that `dev` started.
    pub(crate) fn pid(&self, node: usize, field: &str) -> u32 {
        u32::try_from(self.nodes[node][field].as_u64().unwrap()).unwrap()
    }

    /// Returns a port at the end of the cluster's block, which only the last of ten nodes would use.
    pub(crate) fn spare_port(&self, index: usize) -> u16 {
        self.ports.base + PortBlock::SIZE - 1 - u16::try_from(index).unwrap()
    }

    pub(crate) fn dev_pid(&self) -> u32 {
        self.dev.as_ref().unwrap().id()
    }

    /// Returns the path of `client.toml`.
    pub(crate) fn client_config(&self) -> String {
        self.dir().join("client.toml").display().to_string()
    }

    /// Returns the files of the admin certificate.
    pub(crate) fn admin_tls_files(&self) -> TlsFiles {
        let file = |name: &str| self.dir().join("certs").join(name);
        TlsFiles { ca: file("ca.crt"), cert: file("admin.crt"), key: file("admin.key") }
    }

    /// Returns a builder for a client that knows all nodes.
    pub(crate) fn builder(&self) -> ClientBuilder {
        // Reconnect quickly to a node that restarts.
        let links = LinkSettings {
            connect_timeout: Duration::from_secs(1),
            backoff_max: Duration::from_millis(200),
            ..LinkSettings::default()
        };
        let builder = Client::builder(TlsMaterial::load(&self.admin_tls_files()).unwrap()).links(links);
        (0..self.size()).fold(builder, |builder, node| builder.node(self.field(node, "quic"))).timeout(TIMEOUT / 4)
    }

    /// Connects a client that knows all nodes.
    pub(crate) async fn client(&self) -> Client {
        self.builder().connect().await.unwrap()
    }

    /// Connects a client that sends all requests to one node.
    pub(crate) async fn pinned(&self, node: usize) -> Client {
        self.builder().pin(self.name(node)).connect().await.unwrap()
    }

    /// Sends SIGKILL to a node and waits until it has exited.
    pub(crate) async fn kill(&mut self, node: usize) {
        self.kill_process(node, "pid").await;
    }

    /// Sends SIGTERM to a node and waits until it has exited.
    pub(crate) async fn stop(&mut self, node: usize) {
        let Some(mut child) = self.children.remove(&format!("pid {node}")) else {
            let pid = self.pid(node, "pid");
            send_signal(pid, Signal::TERM);
            return eventually("the stopped node exits", async || !is_running(pid)).await;
        };
        send_signal(child.id(), Signal::TERM);
        eventually("the stopped node exits", async || child.try_wait().unwrap().is_some()).await;
    }

    /// Sends SIGKILL to a node's redis-server and waits until it has exited.
    pub(crate) async fn kill_redis(&mut self, node: usize) {
        self.kill_process(node, "redis_pid").await;
    }

    async fn kill_process(&mut self, node: usize, field: &str) {
        let key = format!("{field} {node}");
        match self.children.remove(&key) {
            Some(mut child) => {
                child.kill().unwrap();
                child.wait().unwrap();
            }
            None => {
                let pid = self.pid(node, field);
                send_signal(pid, Signal::KILL);
                eventually("the killed process exits", async || !is_running(pid)).await;
            }
        }
    }

    /// Starts a node outside of `dev`. Does not wait until it is ready.
    pub(crate) fn launch(&mut self, node: usize) {
        let command = command(&self.program, &["node", "--config", self.field(node, "config")]);
        self.spawn_node(node, command);
    }

    /// Like [`Self::launch`], through a wrapper command that must `exec` the node.
    pub(crate) fn launch_wrapped(&mut self, node: usize, wrapper: &[&str]) {
        let rest = [&wrapper[1..], &[&self.program, "node", "--config", self.field(node, "config")]].concat();
        let command = command(wrapper[0], &rest);
        self.spawn_node(node, command);
    }

    /// Returns the process ID of a node that was started with [`Self::launch`].
    pub(crate) fn launched_pid(&self, node: usize) -> u32 {
        self.children[&format!("pid {node}")].id()
    }

    fn spawn_node(&mut self, node: usize, mut command: Command) {
        let log = PathBuf::from(self.field(node, "dir")).join("node.log");
        command.stderr(OpenOptions::new().append(true).open(log).unwrap());
        self.children.insert(format!("pid {node}"), command.spawn().unwrap());
    }

    /// Starts a node's redis-server outside of `dev`.
    pub(crate) fn launch_redis(&mut self, node: usize) {
        let config = PathBuf::from(self.field(node, "dir")).join("redis/redis.conf");
        let mut command = Command::new("redis-server");
        command.arg(config).stdin(Stdio::null()).stdout(Stdio::null());
        self.children.insert(format!("redis_pid {node}"), command.spawn().unwrap());
    }

    /// Waits until every node serves requests and is connected to all other nodes.
    pub(crate) async fn wait_until_connected(&self) {
        let client = self.client().await;
        for node in 0..self.size() {
            let name = self.name(node);
            let is_connected = |status: &NodeStatus| {
                status.peers.iter().all(|peer| peer.state == "up") && !status.is_startup_check_pending()
            };
            let description = format!("{name} is connected to all peers");
            eventually(&description, async || client.status(&name).await.is_ok_and(|status| is_connected(&status)))
                .await;
        }
        client.close().await;
    }

    /// Sends SIGTERM to `dev`, waits until it has exited, and checks that its children have exited too.
    pub(crate) async fn terminate(&mut self) -> ExitStatus {
        send_signal(self.dev_pid(), Signal::TERM);
        let status = self.wait_for_dev_exit().await;
        for node in 0..self.size() {
            for field in ["pid", "redis_pid"].into_iter().filter(|field| !self.nodes[node][*field].is_null()) {
                assert!(
                    !is_running(self.pid(node, field)),
                    "the {field} of {node} outlived dev: {}",
                    self.dev_output()
                );
            }
        }
        status
    }

    /// Waits until `dev` has exited.
    pub(crate) async fn wait_for_dev_exit(&mut self) -> ExitStatus {
        let mut status = None;
        let dev = self.dev.as_mut().unwrap();
        eventually("dev exits", async || {
            status = dev.try_wait().unwrap();
            status.is_some()
        })
        .await;
        self.dev = None;
        status.unwrap()
    }
}

/// Returns a counter from a node's status.
pub(crate) fn counter(status: &NodeStatus, name: &str) -> u64 {
    status.counters.iter().find(|(counter, _)| counter == name).unwrap_or_else(|| panic!("no counter {name}")).1
}

impl Cluster {
    /// Kills any processes left behind by a `dev` that was killed or never became ready.
    fn kill_orphans(&self) {
        let Some(root) = &self.root else { return };
        let root = root.path().display().to_string();
        for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else { continue };
            let command = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
            let command = String::from_utf8_lossy(&command).replace('\0', " ");
            // The directory's name is random, so only this cluster's processes mention it.
            if command.contains(&root) {
                let killed = rustix::process::kill_process(to_pid(pid), Signal::KILL);
                eprintln!("##### process {pid} was left behind ({command}), now killed: {killed:?} #####");
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let failed = std::thread::panicking();
        if failed && let Some(root) = &mut self.root {
            root.disable_cleanup(true);
            let root = root.path();
            eprintln!("##### the cluster's directory is kept at {} #####", root.display());
            let dirs = std::fs::read_dir(root.join("c")).into_iter().flatten().flatten().map(|entry| entry.path());
            let logs = dirs.flat_map(|dir| [dir.join("node.log"), dir.join("redis/redis.log")]);
            for log in [root.join("dev.out")].into_iter().chain(logs) {
                if let Ok(text) = std::fs::read_to_string(&log) {
                    let lines: Vec<&str> = text.lines().collect();
                    eprintln!("##### {} #####\n{}", log.display(), lines[lines.len().saturating_sub(15)..].join("\n"));
                }
            }
        }
        for mut child in std::mem::take(&mut self.children).into_values() {
            // The process may have exited already.
            drop(child.kill());
            drop(child.wait());
        }
        if let Some(mut dev) = self.dev.take() {
            // `dev` stops its children, by force if necessary, before it exits.
            let signalled = rustix::process::kill_process(to_pid(dev.id()), Signal::TERM);
            if signalled.is_err() || dev.wait().is_err() {
                eprintln!("##### failed to stop dev #####");
            }
        }
        self.kill_orphans();
    }
}
