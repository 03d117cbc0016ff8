//! The lab's processes: one DynamoMini node per namespace, optionally with its own Redis server, and their logs.
//!
//! Links are managed separately, in `net`.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::log::{Log, State};
use crate::net::inside;
use crate::wait::poll_until;
use crate::{groups, shell};

/// Timeout for every wait.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);
/// The name of the client certificate, which has the admin role.
const ADMIN: &str = "admin";

/// The nodes' storage engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Storage {
    Embedded,
    Redis,
    Memory,
}

impl Storage {
    /// Returns the value for the `storage.engine` setting.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Embedded => "embedded",
            Self::Redis => "redis",
            Self::Memory => "memory",
        }
    }
}

/// The configuration of a cluster.
#[derive(Debug, Clone)]
pub(crate) struct ClusterConfig {
    pub(crate) nodes: usize,
    pub(crate) storage: Storage,
    pub(crate) program: PathBuf,
    /// `KEY=VALUE` settings that apply to all nodes.
    pub(crate) settings: Vec<String>,
    /// The site of each node, or nothing if the cluster has one site.
    pub(crate) sites: Vec<String>,
}

/// Returns the name of the configuration file for clients next to a node. It exists only in a lab with sites.
pub(crate) fn site_client_file(node: &str) -> String {
    format!("{node}-client.toml")
}

/// A cluster of node processes.
pub(crate) struct Cluster {
    pub(crate) config: ClusterConfig,
    pub(crate) log: Log,
    dir: PathBuf,
    processes: Vec<Option<Child>>,
    redis_servers: Vec<Option<Child>>,
    /// The time at which each node was last started.
    started: Vec<Instant>,
}

impl Cluster {
    /// Creates the certificates and configuration files. Starts no process.
    ///
    /// # Errors
    /// Fails if a file cannot be created.
    pub(crate) fn new(config: ClusterConfig, dir: &Path) -> Result<Self, String> {
        let nodes = config.nodes;
        let (processes, redis_servers) = ((0..nodes).map(|_| None).collect(), (0..nodes).map(|_| None).collect());
        let (log, dir, started) = (Log::default(), dir.to_owned(), vec![Instant::now(); nodes]);
        let cluster = Self { config, log, dir, processes, redis_servers, started };
        cluster.create_certificates()?;
        for node in 0..nodes {
            let path = cluster.dir.join(groups::name(node));
            std::fs::create_dir_all(&path).map_err(|error| format!("{}: {error}", path.display()))?;
            cluster.write(&format!("{}.toml", groups::name(node)), &cluster.node_toml(node))?;
        }
        cluster.write("client.toml", &cluster.client_toml(None))?;
        if let Some(site) = cluster.config.sites.first() {
            cluster.write(&site_client_file(groups::CLIENT), &cluster.client_toml(Some(site)))?;
        }
        for (node, site) in cluster.config.sites.iter().enumerate() {
            cluster.write(&site_client_file(&groups::name(node)), &cluster.client_toml(Some(site)))?;
        }
        Ok(cluster)
    }

    fn create_certificates(&self) -> Result<(), String> {
        let certs = |arguments: &[&str]| {
            let mut command = Command::new(&self.config.program);
            command.args(["certs", "--dir"]).arg(self.dir.join("certs")).args(arguments);
            shell::run_with_input(command, "").map(drop)
        };
        certs(&["init", "--name", "lab"])?;
        certs(&["admin", ADMIN])?;
        (0..self.config.nodes).try_for_each(|node| certs(&["node", &groups::name(node)]))
    }

    fn write(&self, name: &str, text: &str) -> Result<(), String> {
        let path = self.dir.join(name);
        std::fs::write(&path, text).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Returns the `[tls]` section for the certificate with this name.
    fn tls_section(&self, name: &str) -> String {
        let dir = self.dir.join("certs");
        let dir = dir.display();
        format!("[tls]\nca = \"{dir}/ca.crt\"\ncert = \"{dir}/{name}.crt\"\nkey = \"{dir}/{name}.key\"\n")
    }

    fn node_toml(&self, node: usize) -> String {
        let (name, engine) = (groups::name(node), self.config.storage.name());
        let dir = self.dir.join(&name);
        // Listen on all addresses, so that a node stays reachable after its address changes.
        let mut text = format!(
            "[cluster]\nname = \"lab\"\n[node]\nname = \"{name}\"\ndata_dir = \"{}\"\n[listen]\nquic = \"[::]:7400\"\n\
             gossip = \"[::]:7401\"\n[storage]\nengine = \"{engine}\"\n[namespaces.default]\nn = {}\n{}",
            dir.display(),
            self.config.nodes.min(3),
            self.tls_section(&name)
        );
        for index in 0..self.config.nodes {
            let other = groups::name(index);
            let site = self.config.sites.get(index).map(|site| format!("site = \"{site}\"\n")).unwrap_or_default();
            // Writing to a String does not fail.
            let _ = write!(
                text,
                "[[members]]\nname = \"{other}\"\nquic = \"{other}:7400\"\ngossip = \"{other}:7401\"\n{site}"
            );
        }
        text
    }

    /// Returns the configuration of a client that uses all nodes, or only those of one site.
    fn client_toml(&self, site: Option<&String>) -> String {
        let nodes = (0..self.config.nodes).filter(|node| site.is_none() || self.config.sites.get(*node) == site);
        let nodes: Vec<String> = nodes.map(|node| format!("\"{}:7400\"", groups::name(node))).collect();
        let site = site.map(|site| format!("site = \"{site}\"\n")).unwrap_or_default();
        format!("nodes = [{}]\n{site}[cluster]\nname = \"lab\"\n{}", nodes.join(", "), self.tls_section(ADMIN))
    }

    /// Returns the path of the client configuration.
    pub(crate) fn client_file(&self) -> PathBuf {
        self.dir.join("client.toml")
    }

    /// Starts a node, and its Redis server if one is needed and not yet running.
    ///
    /// # Errors
    /// Fails if the node is already running or a process cannot be started.
    pub(crate) fn start(&mut self, node: usize) -> Result<(), String> {
        // A node may also have exited without the lab's help, for example after a signal from the user.
        if let Some(child) = &mut self.processes[node]
            && child.try_wait().map_err(|error| error.to_string())?.is_none()
        {
            return Err(format!("{} is already running", groups::name(node)));
        }
        if self.config.storage == Storage::Redis && self.redis_servers[node].is_none() {
            self.start_redis(node)?;
        }
        let mut command = inside(node, &self.config.program);
        command.args(["node", "--config"]).arg(self.dir.join(format!("{}.toml", groups::name(node))));
        command.args(self.config.settings.iter().flat_map(|setting| ["--set", setting]));
        self.started[node] = Instant::now();
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("{command:?}: {error}"))?;
        let stderr = child.stderr.take();
        self.processes[node] = Some(child);
        let path = self.log_file(node);
        let file = File::options().create(true).append(true).open(&path);
        let mut file = file.map_err(|error| format!("{}: {error}", path.display()))?;
        let log = self.log.clone();
        std::thread::spawn(move || {
            for line in stderr.into_iter().flat_map(|stderr| BufReader::new(stderr).lines()).map_while(Result::ok) {
                log.record(node, &line);
                if writeln!(file, "{line}").is_err() {
                    eprintln!("failed to write a node's log file");
                }
            }
        });
        Ok(())
    }

    /// Starts a node's Redis server in the node's network namespace, where the default Redis port is free. The server
    /// syncs every write to disk, because the node's durability guarantee depends on that.
    ///
    /// # Errors
    /// Fails if the node uses no Redis server, or the server is already running or does not start.
    pub(crate) fn start_redis(&mut self, node: usize) -> Result<(), String> {
        if let Some(child) = self.redis_server(node)?
            && child.try_wait().map_err(|error| error.to_string())?.is_none()
        {
            return Err(format!("the Redis server of {} is already running", groups::name(node)));
        }
        let dir = self.dir.join(groups::name(node)).join("redis");
        std::fs::create_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        self.redis_servers[node] = Some(spawn_redis(node, &dir, &["--appendonly", "yes", "--appendfsync", "always"])?);
        let is_ready = || {
            let mut command = inside(node, Path::new("redis-cli"));
            command.arg("ping");
            shell::run_with_input(command, "").is_ok_and(|output| output.trim() == "PONG")
        };
        poll_until(TIMEOUT, is_ready)
            .map(drop)
            .ok_or_else(|| format!("the Redis server of {} did not start", groups::name(node)))
    }

    /// Kills a node's Redis server with SIGKILL. The node keeps running.
    ///
    /// # Errors
    /// Fails if the node uses no Redis server, or the server is not running.
    pub(crate) fn kill_redis(&mut self, node: usize) -> Result<(), String> {
        let not_running = || format!("the Redis server of {} is not running", groups::name(node));
        let mut child = self.redis_server(node)?.take().ok_or_else(not_running)?;
        child.kill().and_then(|()| child.wait()).map(drop).map_err(|error| error.to_string())
    }

    fn redis_server(&mut self, node: usize) -> Result<&mut Option<Child>, String> {
        if self.config.storage != Storage::Redis {
            return Err("the nodes have no Redis servers: start the lab with --storage redis".to_owned());
        }
        Ok(&mut self.redis_servers[node])
    }

    /// Starts all nodes, and waits until they all see each other.
    ///
    /// # Errors
    /// Fails on timeout, or immediately if a node exits, for example because of an invalid setting.
    pub(crate) fn start_all(&mut self) -> Result<Duration, String> {
        let began = Instant::now();
        (0..self.config.nodes).try_for_each(|node| self.start(node))?;
        let mut exited = None;
        let finished = poll_until(TIMEOUT, || {
            exited = self.exited();
            exited.is_some() || self.has_converged()
        });
        match (exited, finished) {
            (Some(node), _) => Err(format!("{} exited unexpectedly\n{}", groups::name(node), self.log_tails())),
            (None, Some(_)) => Ok(began.elapsed()),
            (None, None) => Err(self.convergence_timeout()),
        }
    }

    /// Returns a node whose process has exited on its own.
    fn exited(&mut self) -> Option<usize> {
        self.processes
            .iter_mut()
            .position(|process| process.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(Some(_)))))
    }

    fn convergence_timeout(&self) -> String {
        format!("membership did not converge within {TIMEOUT:?}\n{}", self.log_tails())
    }

    /// Waits until every node considers every other node alive.
    ///
    /// # Errors
    /// Fails on timeout.
    pub(crate) fn wait_for_convergence(&self) -> Result<Duration, String> {
        poll_until(TIMEOUT, || self.has_converged()).ok_or_else(|| self.convergence_timeout())
    }

    /// Returns whether every node considers every other node alive, according to its log or its status.
    pub(crate) fn has_converged(&self) -> bool {
        let nodes = self.config.nodes;
        (0..nodes).all(|observer| {
            let events = self.log.since(self.started[observer]);
            let is_alive = |subject: usize| {
                let latest = events.iter().rev().find(|event| (event.observer, event.subject) == (observer, subject));
                latest.is_some_and(|event| event.state == State::Alive)
            };
            (0..nodes).all(|subject| subject == observer || is_alive(subject) || self.reports_all_alive(observer))
        })
    }

    /// Returns whether a node's status reports all members as alive. This check is needed in addition to the log,
    /// because a node that restored its peers from disk does not log them as alive.
    fn reports_all_alive(&self, node: usize) -> bool {
        let mut command = inside(node, &self.config.program);
        command.args(["status", "--json", "--config"]).arg(self.client_file());
        let expected = format!("{0}/{0} alive", self.config.nodes);
        command.args(["--node", &groups::name(node)]);
        shell::run_with_input(command, "").is_ok_and(|output| output.contains(&expected))
    }

    /// Kills a node with SIGKILL. Its Redis server keeps running.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub(crate) fn kill(&mut self, node: usize) -> Result<(), String> {
        let mut child = self.processes[node].take().ok_or_else(|| format!("{} is not running", groups::name(node)))?;
        child.kill().and_then(|()| child.wait()).map(drop).map_err(|error| error.to_string())
    }

    /// Sends a node a signal, such as STOP.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub(crate) fn signal(&self, node: usize, signal: &str) -> Result<(), String> {
        let child = self.processes[node].as_ref().ok_or_else(|| format!("{} is not running", groups::name(node)))?;
        shell::run("kill", &[&format!("-{signal}"), &child.id().to_string()]).map(drop)
    }

    /// Waits until all other nodes have declared `node` dead. Returns how long after `since` the first node and the
    /// last node did so, or `None` on timeout.
    pub(crate) fn wait_until_dead(&self, node: usize, since: Instant) -> Option<(Duration, Duration)> {
        let others: Vec<usize> = (0..self.config.nodes).filter(|other| *other != node).collect();
        let all_declared = || others.iter().all(|other| self.log.last(*other, node, since) == Some(State::Dead));
        poll_until(TIMEOUT, all_declared)?;
        let events = self.log.since(since).into_iter();
        let times = events.filter(|event| event.subject == node && event.state == State::Dead);
        let times: Vec<Duration> = times.map(|event| event.at - since).collect();
        times.iter().min().copied().zip(times.iter().max().copied())
    }

    /// Counts the log events after `since` in which a node reported a peer as suspect or dead. Returns the number of
    /// suspect reports and the number of dead reports.
    pub(crate) fn accusations(&self, since: Instant) -> (usize, usize) {
        let events = self.log.since(since);
        let count = |state| events.iter().filter(|event| event.state == state).count();
        (count(State::Suspect), count(State::Dead))
    }

    fn log_file(&self, node: usize) -> PathBuf {
        self.dir.join(format!("{}.log", groups::name(node)))
    }

    /// Returns the last lines of every node's log, for error messages.
    pub(crate) fn log_tails(&self) -> String {
        let mut text = String::new();
        for node in 0..self.config.nodes {
            let log = std::fs::read_to_string(self.log_file(node)).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(8)..].join("\n");
            text += &format!("-- {}\n{tail}\n", groups::name(node));
        }
        text
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let children = self.processes.iter_mut().chain(&mut self.redis_servers);
        for mut child in children.filter_map(Option::take) {
            // Killing fails if the process has already exited. It must be reaped in either case.
            drop(child.kill());
            drop(child.wait());
        }
    }
}

/// Starts `redis-server` in a node's namespace.
///
/// # Errors
/// Fails if `redis-server` cannot be started.
pub(crate) fn spawn_redis(node: usize, dir: &Path, extra_arguments: &[&str]) -> Result<Child, String> {
    let mut command = inside(node, Path::new("redis-server"));
    command.args(["--port", "6379", "--protected-mode", "no", "--save", "", "--daemonize", "no", "--dir"]).arg(dir);
    command.args(["--logfile", "log"]).args(extra_arguments);
    command
        .stdin(Stdio::null())
        .spawn()
        .map_err(|error| format!("redis-server: {error} (apt-get install redis-server)"))
}
