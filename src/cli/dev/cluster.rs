//! A dev cluster from its start to its end: what is started in which order, what is watched, what is ended when.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::cli::dev::adopt::Adopter;
use crate::cli::dev::event::{Event, Voice};
use crate::cli::dev::files::{ClusterFile, NodeEntry};
use crate::cli::dev::folder::{Added, Folder, Spec};
use crate::cli::dev::layout::{Layout, node_name};
use crate::cli::dev::ports::{Ports, Unclaimed};
use crate::cli::dev::process::{Ended, Kind, Process, Stop};
use crate::cli::dev::signals::Signals;
use crate::cli::dev::{Storage, Wanted, adopt, files, folder, guard, ports, process, ready, redis, settings};
use crate::cli::{Context, program};
use crate::config::client::DEV_CLIENT_FILE;
use crate::config::settle::Inputs;
use crate::config::{HostChecks, judge_node};
use crate::daemon;
use crate::daemon::lock::{Lock, Locked};
use crate::model::types::NodeName;

/// How long the nodes of the start before, which may still be ending, are waited for.
const LEFT_PATIENCE: Duration = Duration::from_secs(12);
/// Pause between looks at them.
const LEFT_PAUSE: Duration = Duration::from_millis(100);
/// What a node gets beyond its own time for shutting down.
const NODE_GRACE: Duration = Duration::from_secs(5);
/// How often is said what is still waited for.
const PROGRESS: Duration = Duration::from_secs(2);

/// Makes the cluster or finds it, starts it, and runs it until a signal comes.
pub(super) async fn run(context: &Context, dir: PathBuf, wanted: Wanted) -> anyhow::Result<()> {
    let mut signals = Signals::listen()?;
    let voice = Voice(context.output);
    let folder = Folder::open(&dir)?;
    let mut spec = folder.settle(&wanted)?;
    let program = if spec.storage == Storage::Redis { Some(redis::find().await?) } else { None };
    let layout = Layout { root: folder.root.clone() };
    tokio::select! {
        biased;
        _ = signals.next() => return Ok(()),
        ended = all_ended(&voice, &layout, &spec) => ended?,
    }
    let ports = take_ports(&spec, wanted.base_port)?;
    spec.base_port = ports.base;
    folder.remember(&spec)?;
    files::certificates(context, &layout, &spec)?;
    files::configurations(&layout, &spec, &ports)?;
    let Judged { patience, redis_tls } = check(context, &layout, &spec)?;
    folder::remove(&layout.cluster_json())?;
    voice.say(&Event::Starting {
        nodes: spec.total(),
        storage: spec.storage.name(),
        zones: spec.zones,
        base_port: ports.base,
        dir: layout.root.clone(),
        again: folder.is_restart(),
    });
    adopt::clear(&layout)?;
    let redis_cli = files::redis_cli(&layout, &ports, redis_tls);
    let mut cluster = Cluster::new(layout, voice, patience, redis_cli);
    let outcome = match cluster.start(&spec, &ports, program, &mut signals).await {
        Ok(Some(file)) => {
            let adopter = Adopter { context, folder: &folder, spec, ports };
            cluster.serve(file, &dir, &mut signals, adopter).await
        }
        Ok(None) => Ok("a signal came"),
        Err(error) => Err(error),
    };
    voice.say(&Event::Stopping { why: outcome.as_ref().map_or("the start failed", |why| why) });
    cluster.stop(&mut signals).await;
    folder::remove(&cluster.layout.cluster_json())?;
    voice.say(&Event::Done { dir: cluster.layout.root.clone() });
    outcome.map(drop)
}

/// The ports that were asked for, else those of the start before if they are free, else the first free ones.
fn take_ports(spec: &Spec, wanted: Option<u16>) -> anyhow::Result<Ports> {
    if let Some(base) = wanted {
        ports::check(base, spec.total())?;
        let fix = "stop what holds it, or leave --base-port out";
        return ports::claim(base, spec.total()).map_err(|unclaimed| match unclaimed {
            Unclaimed::Taken(taken) => anyhow!("--base-port {base}: {taken}; {fix}"),
            no_folder @ Unclaimed::NoFolder { .. } => no_folder.into(),
        });
    }
    if spec.base_port > 0
        && let Ok(ports) = ports::claim(spec.base_port, spec.total())
    {
        return Ok(ports);
    }
    ports::find(spec.total())
}

/// Waits until no process of the start before uses its data any more: after a `dev` that was killed they take a moment.
async fn all_ended(voice: &Voice, layout: &Layout, spec: &Spec) -> anyhow::Result<()> {
    let give_up = Instant::now() + LEFT_PATIENCE;
    for name in (0..spec.total()).map(node_name) {
        let mut said = false;
        while let Some(user) = user_of(layout, &name).await {
            if Instant::now() >= give_up {
                bail!("{user} of this cluster runs already, perhaps started by hand: stop it first");
            }
            if !said {
                voice.say(&Event::Waiting { what: format!("{user} of the start before to end") });
                said = true;
            }
            sleep(LEFT_PAUSE).await;
        }
    }
    Ok(())
}

/// The process that uses a node's data now.
async fn user_of(layout: &Layout, name: &NodeName) -> Option<String> {
    if let Err(Locked::By(pid)) = Lock::take(&layout.node_data(name).join(daemon::LOCK)) {
        return Some(format!("node {name} (pid {pid})"));
    }
    let serves = redis::listens(&layout.redis_socket(name)).await;
    serves.then(|| format!("the redis-server of {name}"))
}

/// What the configurations of the nodes say of the cluster.
struct Judged {
    /// How long the nodes may take to end.
    patience: Duration,
    /// Whether Redis clients speak TLS.
    redis_tls: bool,
}

/// Judges the configuration of each node as the node will.
fn check(context: &Context, layout: &Layout, spec: &Spec) -> anyhow::Result<Judged> {
    let mut env = Inputs::from_process().env;
    settings::own_variables().for_each(|own| drop(env.remove(&own)));
    let mut all = Judged { patience: Duration::ZERO, redis_tls: false };
    for index in 0..spec.total() {
        let file = Some(layout.node_config(&node_name(index)));
        let inputs = Inputs { file, env: env.clone(), ..Inputs::default() };
        let config = judge_node(&inputs, HostChecks::WithoutPorts, context.env.wall_ms()).into_result()?;
        all.patience = all.patience.max(config.timeouts.shutdown);
        all.redis_tls |= config.redis.is_some_and(|redis| redis.tls);
    }
    all.patience += NODE_GRACE;
    Ok(all)
}

/// The processes that were started.
struct Cluster {
    layout: Layout,
    voice: Voice,
    running: FuturesUnordered<BoxFuture<'static, Ended>>,
    names: Vec<(Kind, NodeName)>,
    /// Nodes whose redis-server has lost its guard.
    unguarded: Vec<NodeName>,
    stop_nodes: Stop,
    stop_redis: Stop,
    program: &'static str,
    /// How `redis-cli` is called for the first node.
    redis_cli: String,
}

impl Cluster {
    fn new(layout: Layout, voice: Voice, patience: Duration, redis_cli: String) -> Self {
        let stop = |patience| Stop { asked: CancellationToken::new(), hurry: CancellationToken::new(), patience };
        Self {
            layout,
            voice,
            running: FuturesUnordered::new(),
            names: Vec::new(),
            unguarded: Vec::new(),
            stop_nodes: stop(patience),
            // A guard ends its server by force in time; ending the guard by force would leave the server behind.
            stop_redis: stop(guard::PATIENCE + NODE_GRACE),
            program: "redis-server",
            redis_cli,
        }
    }

    /// Starts the redis-servers, then the nodes, and waits until all serve. `None` when a signal came first.
    async fn start(
        &mut self,
        spec: &Spec,
        ports: &Ports,
        program: Option<&'static str>,
        signals: &mut Signals,
    ) -> anyhow::Result<Option<ClusterFile>> {
        let indices = 0..spec.total();
        let mut entries: Vec<NodeEntry> = indices.map(|index| NodeEntry::of(&self.layout, ports, index)).collect();
        if let Some(program) = program {
            self.program = program;
            for entry in &mut entries {
                self.start_redis(spec, entry).await?;
            }
            let sockets: Vec<PathBuf> = entries.iter().map(|entry| self.layout.redis_socket(&entry.id)).collect();
            let serving = async {
                join_all(sockets.iter().map(|socket| redis::serving(socket))).await;
                Ok(())
            };
            if self.until(signals, "a redis-server", serving).await?.is_none() {
                return Ok(None);
            }
        }
        for entry in &mut entries {
            let node = Process::node(&self.layout, &entry.id)?;
            entry.pid = Some(self.add(node));
        }
        let identity = files::admin(&self.layout);
        let nodes: Vec<_> = entries.iter().map(|entry| (entry.id.clone(), entry.quic.clone())).collect();
        let serves = self.until(signals, "a node", ready::wait(&identity, &nodes)).await?;
        let file = ClusterFile { nodes: entries, client_config: self.layout.client_config() };
        Ok(serves.map(|()| file))
    }

    /// Starts the redis-server of a node.
    async fn start_redis(&mut self, spec: &Spec, entry: &mut NodeEntry) -> anyhow::Result<()> {
        let durability = settings::values(&spec.settings)?.get("storage.durability").map(ToString::to_string);
        redis::configure(&self.layout, &entry.id, durability.as_deref())?;
        let server = Process::redis(&self.layout, &entry.id, self.program).await?;
        entry.redis_pid = Some(self.add(server));
        Ok(())
    }

    /// Starts a node that was asked for while the cluster runs, and writes down that it is there.
    async fn admit(
        &mut self,
        file: &mut ClusterFile,
        adopter: &mut Adopter<'_>,
        wanted: Added,
    ) -> anyhow::Result<NodeEntry> {
        let (spec, mut entry) = adopter.prepare(&self.layout, wanted)?;
        // Before it runs: a node that has joined must be there at the next start, too.
        let before = adopter.spec.clone();
        adopter.keep(spec)?;
        if let Err(error) = self.start_added(&adopter.spec, &mut entry).await {
            if entry.redis_pid.is_some() {
                redis::shut_down(&self.layout.redis_socket(&entry.id)).await;
            }
            adopter.keep(before).with_context(|| format!("{error:#}; the next start tries it again"))?;
            return Err(error);
        }

        file.nodes.push(entry.clone());
        let told = files::client_configuration(&self.layout, &adopter.spec, &adopter.ports);
        if let Err(error) = file.write(&self.layout).and(told) {
            tracing::warn!(
                "{} runs, and the files for clients do not name it until the next start: {error:#}",
                entry.id
            );
        }
        self.voice.say(&Event::Added { node: entry.clone() });
        Ok(entry)
    }

    async fn start_added(&mut self, spec: &Spec, entry: &mut NodeEntry) -> anyhow::Result<()> {
        if spec.storage == Storage::Redis {
            self.start_redis(spec, entry).await?;
            let socket = self.layout.redis_socket(&entry.id);
            timeout(adopt::REDIS_PATIENCE, redis::serving(&socket))
                .await
                .map_err(|_| anyhow!("its redis-server does not serve"))?;
        }
        entry.pid = Some(self.add(Process::node(&self.layout, &entry.id)?));
        Ok(())
    }

    fn add(&mut self, process: Process) -> u32 {
        let pid = process.pid;
        self.names.push((process.kind, process.name.clone()));
        let stop = match process.kind {
            Kind::Node => self.stop_nodes.clone(),
            Kind::Redis => self.stop_redis.clone(),
        };
        self.running.push(Box::pin(process.watch(stop)));
        pid
    }

    /// Does something that needs all processes. `None` when a signal came first.
    async fn until<T>(
        &mut self,
        signals: &mut Signals,
        whom: &str,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<Option<T>> {
        tokio::select! {
            biased;
            _ = signals.next() => Ok(None),
            Some(ended) = self.running.next() => {
                self.forget(&ended);
                let name = &ended.name;
                let how = &ended.how;
                let tail = process::tail_text(&ended.log);
                Err(anyhow!("the {} of {name} ended before the cluster was ready: {how}\n{tail}", word(ended.kind)))
            }
            done = timeout(ready::PATIENCE, work) => match done {
                Ok(done) => done.map(Some),
                Err(_) => {
                    let logs: Vec<String> = self.names.iter().map(|(kind, name)| process::tail_text(&self.log(*kind, name))).collect();
                    let patience = ready::PATIENCE.as_secs();
                    Err(anyhow!("{whom} did not serve within {patience} s\n{}", logs.join("\n")))
                }
            },
        }
    }

    fn log(&self, kind: Kind, name: &NodeName) -> PathBuf {
        match kind {
            Kind::Node => self.layout.node_log(name),
            Kind::Redis => self.layout.redis_log(name),
        }
    }

    /// Tells that all serve, and goes on until a signal comes, which it names.
    async fn serve(
        &mut self,
        mut file: ClusterFile,
        dir: &Path,
        signals: &mut Signals,
        mut adopter: Adopter<'_>,
    ) -> anyhow::Result<&'static str> {
        file.write(&self.layout)?;
        let default_dir = Some(dir) == Path::new(DEV_CLIENT_FILE).parent();
        let ClusterFile { nodes, client_config } = file.clone();
        let redis_cli = self.redis_cli.clone();
        let dir = dir.to_owned();
        self.voice.say(&Event::Ready { nodes, client_config, redis_cli, dir, default_dir });
        let mut looks = interval(adopt::PAUSE);
        loop {
            tokio::select! {
                biased;
                why = signals.next() => return Ok(why),
                Some(ended) = self.running.next() => {
                    file.forget(ended.kind, &ended.name);
                    if let Err(error) = file.write(&self.layout) {
                        tracing::warn!("cluster.json names a process that is gone: {error:#}");
                    }
                    self.report(ended);
                }
                _ = looks.tick() => if let Some(wanted) = adopt::requested(&self.layout) {
                    let outcome = self.admit(&mut file, &mut adopter, wanted).await;
                    adopt::answer(&self.layout, outcome);
                },
            }
        }
    }

    fn report(&mut self, ended: Ended) {
        self.forget(&ended);
        let restart = match ended.kind {
            Kind::Node => {
                format!("{} node --config {}", program::name(), program::shell_quote(self.layout.node_config(&ended.name)))
            }
            Kind::Redis => format!("{} {}", self.program, program::shell_quote(self.layout.redis_config(&ended.name))),
        };
        let Ended { name, kind, pid, how, log, .. } = ended;
        let log_tail = process::tail(&log);
        self.voice.say(&Event::Ended { id: name, process: word(kind), pid, how, restart, log, log_tail });
    }

    fn forget(&mut self, ended: &Ended) {
        if ended.left_behind {
            self.unguarded.push(ended.name.clone());
        }
        self.names.retain(|(kind, name)| (*kind, name) != (ended.kind, &ended.name));
    }

    /// Ends the nodes, then the redis-servers they used.
    async fn stop(&mut self, signals: &mut Signals) {
        self.stop_nodes.asked.cancel();
        self.drain(Kind::Node, signals).await;
        self.stop_redis.asked.cancel();
        self.drain(Kind::Redis, signals).await;
        for name in &self.unguarded {
            if timeout(guard::PATIENCE, redis::shut_down(&self.layout.redis_socket(name))).await.is_err() {
                tracing::warn!(%name, "the redis-server has lost its guard and does not end");
            }
        }
    }

    async fn drain(&mut self, kind: Kind, signals: &mut Signals) {
        let mut progress = interval(PROGRESS);
        progress.reset();
        while self.names.iter().any(|(running, _)| *running == kind) {
            tokio::select! {
                biased;
                Some(ended) = self.running.next() => {
                    self.forget(&ended);
                    let Ended { name, kind, how, .. } = ended;
                    self.voice.say(&Event::Stopped { id: name, process: word(kind), how });
                }
                // A guard is never ended by force: its server would be left behind.
                _ = signals.next() => if kind == Kind::Node { self.stop_nodes.hurry.cancel() },
                _ = progress.tick() => {
                    let left: Vec<&str> = self.names.iter().filter(|(left, _)| *left == kind).map(|(_, name)| name.as_str()).collect();
                    self.voice.say(&Event::Waiting { what: format!("the {} of {}", word(kind), left.join(", ")) });
                }
            }
        }
    }
}

fn word(kind: Kind) -> &'static str {
    match kind {
        Kind::Node => "node",
        Kind::Redis => "redis-server",
    }
}
