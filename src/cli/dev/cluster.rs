//! Supervises a dev cluster: starts the redis-servers and nodes, reports processes that exit, and shuts everything
//! down.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use dynamomini_config::document::DEV_CLIENT_FILE;
use dynamomini_config::merge::Inputs;
use dynamomini_config::{HostChecks, load_node};
use dynamomini_model::types::NodeName;
use dynamomini_storage::lock::{Lock, LockError};
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::dev::add_request::NodeAdder;
use crate::dev::directory::{AddedNode, ClusterDir, Spec};
use crate::dev::event::{Event, EventPrinter};
use crate::dev::files::{ClusterFile, NodeEntry};
use crate::dev::paths::{ClusterPaths, node_name};
use crate::dev::ports::{ClaimError, Ports};
use crate::dev::process::{Exited, Process, ProcessKind, StopControl};
use crate::dev::signals::Signals;
use crate::dev::{
    ClusterOptions, Storage, add_request, directory, files, guard, ports, process, ready, redis, settings,
};
use crate::{Context, program};

/// How long to wait for the processes of the previous run to exit.
const PREVIOUS_RUN_TIMEOUT: Duration = Duration::from_secs(12);
/// The polling interval while waiting for the processes of the previous run to exit.
const PREVIOUS_RUN_POLL: Duration = Duration::from_millis(100);
/// The extra time that a node gets to exit, beyond its own shutdown timeout.
const NODE_GRACE: Duration = Duration::from_secs(5);
/// The interval between progress messages during shutdown.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Creates or reopens the cluster, starts it, and runs it until a signal arrives.
pub(super) async fn run(context: &Context, dir: PathBuf, options: ClusterOptions) -> anyhow::Result<()> {
    let mut signals = Signals::listen()?;
    let events = EventPrinter::Stdout(context.output);
    let cluster_dir = ClusterDir::open(&dir)?;
    let mut spec = cluster_dir.resolve_spec(&options)?;
    let program = if spec.storage == Storage::Redis { Some(redis::find().await?) } else { None };
    let paths = ClusterPaths { root: cluster_dir.root.clone() };
    tokio::select! {
        biased;
        _ = signals.next() => return Ok(()),
        exited = wait_for_previous_run(&events, &paths, &spec) => exited?,
    }
    let ports = claim_ports(&spec, options.base_port)?;
    spec.base_port = ports.base;
    cluster_dir.save_spec(&spec)?;
    files::create_certificates(context, &paths, &spec)?;
    files::write_configs(&paths, &spec, &ports)?;
    let cluster_settings = check(context, &paths, &spec)?;
    directory::remove(&paths.cluster_json())?;
    events.emit(&Event::Starting {
        nodes: spec.total(),
        storage: spec.storage.name(),
        zones: spec.zones,
        base_port: ports.base,
        dir: paths.root.clone(),
        again: cluster_dir.is_restart(),
    });
    add_request::clear(&paths)?;
    let mut cluster = Cluster::new(paths, events, &cluster_settings, &ports);
    let outcome = match cluster.start(&spec, &ports, program, &mut signals).await {
        Ok(Some(file)) => {
            let adder = NodeAdder { context, cluster_dir: &cluster_dir, spec, ports };
            cluster.serve(file, &dir, &mut signals, adder).await
        }
        Ok(None) => Ok("received a signal"),
        Err(error) => Err(error),
    };
    events.emit(&Event::Stopping { why: outcome.as_ref().map_or("startup failed", |reason| reason) });
    cluster.stop(&mut signals).await;
    directory::remove(&cluster.paths.cluster_json())?;
    events.emit(&Event::Done { dir: cluster.paths.root.clone() });
    outcome.map(drop)
}

/// Claims the ports for the cluster. If `base_port` is given, tries only the range that starts there. If it is not
/// given, tries the ports of the previous run, and then falls back to the first free range.
fn claim_ports(spec: &Spec, base_port: Option<u16>) -> anyhow::Result<Ports> {
    if let Some(base) = base_port {
        ports::check(base, spec.total())?;
        let fix = "stop the process that uses it, or omit --base-port";
        return ports::claim(base, spec.total()).map_err(|error| match error {
            ClaimError::Taken(taken) => anyhow!("--base-port {base}: {taken}; {fix}"),
            no_temp_dir @ ClaimError::TempDir { .. } => no_temp_dir.into(),
        });
    }
    if spec.base_port > 0
        && let Ok(ports) = ports::claim(spec.base_port, spec.total())
    {
        return Ok(ports);
    }
    ports::find(spec.total())
}

/// Waits until no process of the previous run still uses its data. If `dev` was killed, its children take a moment to
/// exit.
async fn wait_for_previous_run(events: &EventPrinter, paths: &ClusterPaths, spec: &Spec) -> anyhow::Result<()> {
    let deadline = Instant::now() + PREVIOUS_RUN_TIMEOUT;
    for name in (0..spec.total()).map(node_name) {
        let mut announced = false;
        while let Some(user) = process_using_data(paths, &name).await {
            if Instant::now() >= deadline {
                bail!("{user} of this cluster is already running, perhaps started by hand; stop it first");
            }
            if !announced {
                events.emit(&Event::Waiting { what: format!("{user} of the previous run to exit") });
                announced = true;
            }
            sleep(PREVIOUS_RUN_POLL).await;
        }
    }
    Ok(())
}

/// Returns a description of the node or redis-server process that is using a node's data, or `None` if the data is not
/// in use.
async fn process_using_data(paths: &ClusterPaths, name: &NodeName) -> Option<String> {
    if let Err(LockError::Held(pid)) = Lock::acquire(&paths.node_data(name).join(dynamomini_daemon::LOCK)) {
        return Some(format!("node {name} (pid {pid})"));
    }
    let is_listening = redis::is_listening(&paths.redis_socket(name)).await;
    is_listening.then(|| format!("the redis-server of {name}"))
}

/// The settings that the supervisor needs from the nodes' configurations.
pub(super) struct ClusterSettings {
    /// How long the nodes may take to shut down.
    shutdown_timeout: Duration,
    /// Whether the Redis listener uses TLS.
    redis_tls: bool,
    /// Whether Redis clients need neither a password nor a certificate.
    is_redis_open: bool,
}

/// Validates each node's configuration with the same environment variables that the node will see.
pub(super) fn check(context: &Context, paths: &ClusterPaths, spec: &Spec) -> anyhow::Result<ClusterSettings> {
    let mut env = Inputs::from_process().env;
    settings::managed_variables().for_each(|variable| drop(env.remove(&variable)));
    let mut cluster_settings =
        ClusterSettings { shutdown_timeout: Duration::ZERO, redis_tls: false, is_redis_open: false };
    for index in 0..spec.total() {
        let file = Some(paths.node_config(&node_name(index)));
        let inputs = Inputs { file, env: env.clone(), ..Inputs::default() };
        let config = load_node(&inputs, HostChecks::WithoutPorts, context.env.wall_ms()).into_result()?;
        cluster_settings.shutdown_timeout = cluster_settings.shutdown_timeout.max(config.timeouts.shutdown);
        cluster_settings.is_redis_open |= config
            .redis
            .as_ref()
            .is_some_and(|redis| !redis.tls && redis.users.is_none() && redis.founding_password.is_none());
        cluster_settings.redis_tls |= config.redis.is_some_and(|redis| redis.tls);
    }
    cluster_settings.shutdown_timeout += NODE_GRACE;
    Ok(cluster_settings)
}

/// The running processes of a cluster.
pub(super) struct Cluster {
    paths: ClusterPaths,
    events: EventPrinter,
    running: FuturesUnordered<BoxFuture<'static, Exited>>,
    names: Vec<(ProcessKind, NodeName)>,
    /// Nodes whose redis-server is still running although its `guard` wrapper process has exited.
    unguarded: Vec<NodeName>,
    stop_nodes: StopControl,
    stop_redis: StopControl,
    program: &'static str,
    /// The `redis-cli` command line for the first node.
    redis_cli: String,
    is_redis_open: bool,
    /// Redis database 0, once the nodes have started.
    first_database: ready::FirstDatabase,
}

impl Cluster {
    pub(super) fn new(paths: ClusterPaths, events: EventPrinter, settings: &ClusterSettings, ports: &Ports) -> Self {
        let redis_cli = files::redis_cli(&paths, ports, settings.redis_tls);
        let stop = |shutdown_timeout| StopControl {
            requested: CancellationToken::new(),
            kill: CancellationToken::new(),
            timeout: shutdown_timeout,
        };
        Self {
            paths,
            events,
            running: FuturesUnordered::new(),
            names: Vec::new(),
            unguarded: Vec::new(),
            stop_nodes: stop(settings.shutdown_timeout),
            // Each redis-server runs under a guard process, which kills the server after a timeout. Wait longer than
            // that timeout, because killing the guard would orphan the server.
            stop_redis: stop(guard::STOP_TIMEOUT + NODE_GRACE),
            program: "redis-server",
            first_database: ready::FirstDatabase::default(),
            redis_cli,
            is_redis_open: settings.is_redis_open,
        }
    }

    /// Starts the redis-servers, then the nodes, and waits until all are ready. Returns `None` if a signal arrives
    /// first.
    pub(super) async fn start(
        &mut self,
        spec: &Spec,
        ports: &Ports,
        program: Option<&'static str>,
        signals: &mut Signals,
    ) -> anyhow::Result<Option<ClusterFile>> {
        let indices = 0..spec.total();
        let mut entries: Vec<NodeEntry> = indices.map(|index| NodeEntry::new(&self.paths, ports, index)).collect();
        if let Some(program) = program {
            self.program = program;
            for entry in &mut entries {
                self.start_redis(spec, entry).await?;
            }
            let sockets: Vec<PathBuf> = entries.iter().map(|entry| self.paths.redis_socket(&entry.id)).collect();
            let serving = async {
                join_all(sockets.iter().map(|socket| redis::wait_until_serving(socket))).await;
                Ok(())
            };
            if self.await_startup(signals, "a redis-server", serving).await?.is_none() {
                return Ok(None);
            }
        }
        for entry in &mut entries {
            let node = Process::node(&self.paths, &entry.id)?;
            entry.pid = Some(self.add(node));
        }
        let identity = files::admin(&self.paths);
        let nodes: Vec<_> = entries.iter().map(|entry| (entry.id.clone(), entry.quic.clone())).collect();
        let ready_result = self.await_startup(signals, "a node", ready::wait(&identity, &nodes)).await?;
        let file = ClusterFile { nodes: entries, client_config: self.paths.client_config() };
        let Some(first_database) = ready_result else { return Ok(None) };
        self.first_database = first_database;
        Ok(Some(file))
    }

    /// Starts the redis-server of a node.
    async fn start_redis(&mut self, spec: &Spec, entry: &mut NodeEntry) -> anyhow::Result<()> {
        let durability = settings::values(&spec.settings)?.get("storage.durability").map(ToString::to_string);
        redis::configure(&self.paths, &entry.id, durability.as_deref(), spec.nodes.into())?;
        let server = Process::redis(&self.paths, &entry.id, self.program).await?;
        entry.redis_pid = Some(self.add(server));
        Ok(())
    }

    /// Starts a node for `dev add`, and records it in the cluster's files.
    async fn add_node(
        &mut self,
        file: &mut ClusterFile,
        adder: &mut NodeAdder<'_>,
        request: AddedNode,
    ) -> anyhow::Result<NodeEntry> {
        let (spec, mut entry) = adder.prepare(&self.paths, request)?;
        // Save the spec before starting the node. The node may join the cluster right away, and from then on every
        // later run of `dev` must start it.
        let before = adder.spec.clone();
        adder.commit(spec)?;
        if let Err(error) = self.start_added(&adder.spec, &mut entry).await {
            if entry.redis_pid.is_some() {
                redis::shut_down(&self.paths.redis_socket(&entry.id)).await;
            }
            adder
                .commit(before)
                .with_context(|| format!("{error:#}; the next run will try to start the node again"))?;
            return Err(error);
        }

        file.nodes.push(entry.clone());
        let client_file = files::write_client_config(&self.paths, &adder.spec, &adder.ports);
        if let Err(error) = file.write(&self.paths).and(client_file) {
            tracing::warn!(
                "{} is running, but the client files will not list it until the next run: {error:#}",
                entry.id
            );
        }
        self.events.emit(&Event::Added { node: entry.clone() });
        Ok(entry)
    }

    async fn start_added(&mut self, spec: &Spec, entry: &mut NodeEntry) -> anyhow::Result<()> {
        if spec.storage == Storage::Redis {
            self.start_redis(spec, entry).await?;
            let socket = self.paths.redis_socket(&entry.id);
            timeout(add_request::REDIS_START_TIMEOUT, redis::wait_until_serving(&socket))
                .await
                .map_err(|_| anyhow!("the node's redis-server did not start in time"))?;
        }
        entry.pid = Some(self.add(Process::node(&self.paths, &entry.id)?));
        Ok(())
    }

    fn add(&mut self, process: Process) -> u32 {
        let pid = process.pid;
        self.names.push((process.kind, process.name.clone()));
        let stop = match process.kind {
            ProcessKind::Node => self.stop_nodes.clone(),
            ProcessKind::Redis => self.stop_redis.clone(),
        };
        self.running.push(Box::pin(process.watch(stop)));
        pid
    }

    /// Awaits `work` with the startup timeout, and fails if a process exits meanwhile. Returns `None` if a signal
    /// arrives first.
    async fn await_startup<T>(
        &mut self,
        signals: &mut Signals,
        subject: &str,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<Option<T>> {
        tokio::select! {
            biased;
            _ = signals.next() => Ok(None),
            Some(exited) = self.running.next() => {
                self.forget(&exited);
                let name = &exited.name;
                let exit_status = &exited.exit_status;
                let tail = process::tail_text(&exited.log);
                Err(anyhow!("the {} of {name} exited before the cluster was ready: {exit_status}\n{tail}", process_name(exited.kind)))
            }
            result = timeout(ready::STARTUP_TIMEOUT, work) => match result {
                Ok(result) => result.map(Some),
                Err(_) => {
                    let logs: Vec<String> = self.names.iter().map(|(kind, name)| process::tail_text(&self.log(*kind, name))).collect();
                    let seconds = ready::STARTUP_TIMEOUT.as_secs();
                    Err(anyhow!("{subject} was not ready within {seconds} s\n{}", logs.join("\n")))
                }
            },
        }
    }

    fn log(&self, kind: ProcessKind, name: &NodeName) -> PathBuf {
        match kind {
            ProcessKind::Node => self.paths.node_log(name),
            ProcessKind::Redis => self.paths.redis_log(name),
        }
    }

    /// Announces that the cluster is ready and supervises it until a signal arrives. Returns the reason for stopping.
    async fn serve(
        &mut self,
        mut file: ClusterFile,
        dir: &Path,
        signals: &mut Signals,
        mut adder: NodeAdder<'_>,
    ) -> anyhow::Result<&'static str> {
        file.write(&self.paths)?;
        let default_dir = Some(dir) == Path::new(DEV_CLIENT_FILE).parent();
        let ClusterFile { nodes, client_config } = file.clone();
        let redis_cli = self.redis_cli.clone();
        let dir = dir.to_owned();
        self.events.emit(&Event::Ready {
            nodes,
            client_config,
            redis_cli,
            dir,
            default_dir,
            atomic: self.first_database.is_atomic,
            redis_namespace: self.first_database.namespace.clone(),
            is_redis_open: self.is_redis_open,
        });
        let mut poll = interval(add_request::POLL_INTERVAL);
        loop {
            tokio::select! {
                biased;
                reason = signals.next() => return Ok(reason),
                Some(exited) = self.running.next() => {
                    file.forget(exited.kind, &exited.name);
                    if let Err(error) = file.write(&self.paths) {
                        tracing::warn!("failed to remove an exited process from cluster.json: {error:#}");
                    }
                    self.report_exit(exited);
                }
                _ = poll.tick() => if let Some(options) = add_request::take_request(&self.paths) {
                    let outcome = self.add_node(&mut file, &mut adder, options).await;
                    add_request::respond(&self.paths, outcome);
                },
            }
        }
    }

    fn report_exit(&mut self, exited: Exited) {
        self.forget(&exited);
        let restart = match exited.kind {
            ProcessKind::Node => {
                format!(
                    "{} node --config {}",
                    program::name(),
                    program::shell_quote(self.paths.node_config(&exited.name))
                )
            }
            ProcessKind::Redis => {
                format!("{} {}", self.program, program::shell_quote(self.paths.redis_config(&exited.name)))
            }
        };
        let Exited { name, kind, pid, exit_status: how, log, .. } = exited;
        let log_tail = process::tail(&log);
        self.events.emit(&Event::Ended { id: name, process: process_name(kind), pid, how, restart, log, log_tail });
    }

    fn forget(&mut self, exited: &Exited) {
        if exited.orphaned {
            self.unguarded.push(exited.name.clone());
        }
        self.names.retain(|(kind, name)| (*kind, name) != (exited.kind, &exited.name));
    }

    /// Awaits `work`, and fails if a process exits meanwhile.
    pub(super) async fn supervise<T>(&mut self, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        tokio::select! {
            biased;
            Some(exited) = self.running.next() => {
                self.forget(&exited);
                Err(unexpected_exit(&exited))
            }
            result = work => result,
        }
    }

    /// Kills a node, deletes all its data, and starts it again. The node must not have exited or been wiped before.
    pub(super) async fn wipe(&mut self, node: &NodeEntry) -> anyhow::Result<()> {
        let name = &node.id;
        let pid = node.pid.with_context(|| format!("{name} is not running"))?;
        process::kill(pid).with_context(|| format!("failed to kill {name}"))?;
        let exited = self.running.next().await.context("no process is running")?;
        self.forget(&exited);
        if exited.pid != pid {
            return Err(unexpected_exit(&exited));
        }

        let data = self.paths.node_data(name);
        std::fs::remove_dir_all(&data).with_context(|| format!("failed to delete {}", data.display()))?;
        if node.redis_pid.is_some() {
            redis::flush(&self.paths.redis_socket(name)).await?;
        }
        self.add(Process::node(&self.paths, name)?);
        Ok(())
    }

    /// Like [`Self::stop`], but does not wait for a graceful shutdown of the nodes.
    pub(super) async fn kill(&mut self, signals: &mut Signals) {
        self.stop_nodes.kill.cancel();
        self.stop(signals).await;
    }

    /// Stops the nodes, and then their redis-servers.
    async fn stop(&mut self, signals: &mut Signals) {
        self.stop_nodes.requested.cancel();
        self.drain(ProcessKind::Node, signals).await;
        self.stop_redis.requested.cancel();
        self.drain(ProcessKind::Redis, signals).await;
        for name in &self.unguarded {
            if timeout(guard::STOP_TIMEOUT, redis::shut_down(&self.paths.redis_socket(name))).await.is_err() {
                tracing::warn!(%name, "timed out stopping a redis-server whose supervisor process has exited; stop it \
                    manually");
            }
        }
    }

    async fn drain(&mut self, kind: ProcessKind, signals: &mut Signals) {
        let mut progress = interval(PROGRESS_INTERVAL);
        progress.reset();
        while self.names.iter().any(|(running, _)| *running == kind) {
            tokio::select! {
                biased;
                Some(exited) = self.running.next() => {
                    self.forget(&exited);
                    let Exited { name, kind, exit_status: how, .. } = exited;
                    self.events.emit(&Event::Stopped { id: name, process: process_name(kind), how });
                }
                // A second signal during shutdown kills the nodes, but not the redis-servers. For a redis-server, the
                // kill would reach only the guard process and leave the server itself running.
                _ = signals.next() => if kind == ProcessKind::Node { self.stop_nodes.kill.cancel() },
                _ = progress.tick() => {
                    let remaining: Vec<&str> = self.names.iter().filter(|(remaining, _)| *remaining == kind).map(|(_, name)| name.as_str()).collect();
                    self.events.emit(&Event::Waiting { what: format!("the {} of {}", process_name(kind), remaining.join(", ")) });
                }
            }
        }
    }
}

fn unexpected_exit(exited: &Exited) -> anyhow::Error {
    let Exited { name, kind, exit_status, log, .. } = exited;
    anyhow!("the {} of {name} exited unexpectedly: {exit_status}\n{}", process_name(*kind), process::tail_text(log))
}

fn process_name(kind: ProcessKind) -> &'static str {
    match kind {
        ProcessKind::Node => "node",
        ProcessKind::Redis => "redis-server",
    }
}
