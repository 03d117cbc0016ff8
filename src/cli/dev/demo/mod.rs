//! `dynamomini demo`: takes a temporary dev cluster through a partition, a conflict and the loss of a disk.
//!
//! This module starts and removes the cluster. `steps` has the demonstration itself. The network that it partitions is
//! the relay of the test kit.

mod narrator;
mod steps;

use std::fs::DirBuilder;
use std::net::Ipv4Addr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use clap::ValueEnum;
use dynamomini_testkit::relay::{Owner, Relay};
use rand::Rng;

use crate::Context;
use crate::dev::cluster::Cluster;
use crate::dev::demo::narrator::{Narrator, OutputClosed};
use crate::dev::directory::ClusterDir;
use crate::dev::event::EventPrinter;
use crate::dev::paths::{ClusterPaths, node_name};
use crate::dev::ports::{NodePorts, Ports};
use crate::dev::signals::Signals;
use crate::dev::{ClusterOptions, Storage, cluster, files, ports, redis};

const NODES: u16 = 5;

/// The settings that differ from those of `dev`. Few partitions keep the refill short, and long timeouts let requests
/// succeed on a busy machine.
const SETTINGS: [&str; 4] =
    ["cluster.partitions=64", "timeouts.request_ms=20000", "timeouts.replica_ms=10000", "timeouts.idle_ms=5000"];

/// Arguments of `demo`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    /// The storage engine.
    #[arg(long, value_enum, default_value = "embedded")]
    storage: Engine,
    /// Create the cluster's temporary directory inside this directory. Defaults to TMPDIR, or /tmp.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

const HELP: &str = "Starts five nodes on free ports, and shows in about a minute where a key is stored, how gossip \
detects a network partition, how both sides write to a cart while the smaller one refuses an overwrite, how hints are \
delivered, how siblings are merged, and how anti-entropy refills a wiped node. The nodes talk through a UDP relay in \
this process, which creates the partition, so no root privileges are needed. On a terminal, the command pauses between the \
steps to leave time for reading.

Every observation comes from the running nodes. The exit status is 1 if a step does not happen or the command is \
interrupted. In either case, and at the end, the command stops the nodes and deletes their files.

With --json, each line is an object with \"event\", \"step\", \"elapsed_ms\" and \"text\". The event \"step\" starts a \
step, \"done\" ends the demonstration, and the other events are observations, with their values in further keys.

Examples:
  dynamomini demo
  dynamomini demo --storage redis
  dynamomini demo --json | jq 'select(.event == \"sibling\")'";

/// The storage engines that have files to wipe.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Engine {
    /// Files in each node's directory.
    Embedded,
    /// One redis-server per node, started by `demo`.
    Redis,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        context.init_logging()?;
        let storage = match self.storage {
            Engine::Embedded => Storage::Embedded,
            Engine::Redis => Storage::Redis,
        };
        let parent = self.dir.unwrap_or_else(std::env::temp_dir);
        // The relay runs on a worker thread, so that a terminal that blocks the output does not stop the network.
        match context.block_on(Some(2), run(context, &parent, storage)) {
            // The reader needs no more output, as in `dynamomini demo | head`.
            Err(error) if error.is::<OutputClosed>() => Ok(()),
            outcome => outcome,
        }
    }
}

/// Runs the demonstration in a new directory inside `parent`, and deletes that directory whatever the outcome.
async fn run(context: &Context, parent: &Path, storage: Storage) -> anyhow::Result<()> {
    // Listen first, so that no signal can end the process while there is something to clean up.
    let mut signals = Signals::listen()?;
    let mut narrator = Narrator::new(context.output);
    let dir = parent.join(format!("dynamomini-demo-{:08x}", context.env.rng("demo directory").next_u32()));
    let created = DirBuilder::new().mode(0o700).create(&dir);
    created
        .with_context(|| format!("failed to create a directory in {}; choose another with --dir", parent.display()))?;

    let outcome = run_cluster(context, &dir, storage, &mut narrator, &mut signals).await;
    let removed = std::fs::remove_dir_all(&dir).with_context(|| format!("failed to delete {}", dir.display()));
    match (outcome, removed) {
        (Ok(()), Ok(())) => narrator.finish(),
        (Err(error), Ok(())) | (Ok(()), Err(error)) => Err(error),
        (Err(error), Err(not_removed)) => bail!("{error:#}; {not_removed:#}"),
    }
}

/// Starts the cluster behind a relay, runs the steps, and stops all processes whatever the outcome.
async fn run_cluster(
    context: &Context,
    dir: &Path,
    storage: Storage,
    narrator: &mut Narrator,
    signals: &mut Signals,
) -> anyhow::Result<()> {
    let program = if storage == Storage::Redis { Some(redis::find().await?) } else { None };
    let cluster_dir = ClusterDir::open(dir)?;
    let spec = cluster_dir.resolve_spec(&ClusterOptions {
        nodes: Some(NODES),
        storage: Some(storage),
        settings: Some(SETTINGS.map(str::to_owned).to_vec()),
        ..ClusterOptions::default()
    })?;
    let paths = ClusterPaths { root: cluster_dir.root.clone() };
    let mut ports = ports::find(NODES)?;
    let relay = Relay::start(&context.env);
    advertise_relay(&relay, &mut ports).context("failed to bind a socket for the relay")?;
    files::create_certificates(context, &paths, &spec)?;
    files::write_configs(&paths, &spec, &ports)?;
    let settings = cluster::check(context, &paths, &spec)?;
    let identity = files::admin(&paths);

    let mechanism = "Every node runs the same program, and there is no leader.";
    narrator.step("Start five nodes", mechanism).await?;
    let mut cluster = Cluster::new(paths, EventPrinter::Silent, &settings, &ports);
    let outcome = match cluster.start(&spec, &ports, program, signals).await {
        Ok(Some(file)) => tokio::select! {
            biased;
            _ = signals.next() => Err(interrupted()),
            outcome = steps::run(&mut cluster, &file.nodes, &identity, relay, narrator) => outcome,
        },
        Ok(None) => Err(interrupted()),
        Err(error) => Err(error),
    };
    cluster.kill(signals).await;
    outcome.with_context(|| narrator.describe_failure())
}

/// Binds the public sockets of the nodes, and records them as the ports to advertise.
fn advertise_relay(relay: &Relay, ports: &mut Ports) -> std::io::Result<()> {
    let expose = |owner, port| -> std::io::Result<u16> {
        let public = relay.bind(owner)?;
        relay.attach(public, (Ipv4Addr::LOCALHOST, port).into());
        Ok(public.port())
    };
    for index in 0..NODES {
        let private = ports.node(index);
        let quic = expose(Owner::Quic(node_name(index)), private.quic)?;
        let gossip = expose(Owner::Gossip(node_name(index)), private.gossip)?;
        ports.advertise(index, NodePorts { quic, gossip, ..private });
    }
    Ok(())
}

fn interrupted() -> anyhow::Error {
    anyhow!("interrupted by a signal; the nodes were stopped")
}
