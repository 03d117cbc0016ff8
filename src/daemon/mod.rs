//! `dynamomini node`: runs one node until it is told to stop.

mod parts;
mod redis;
mod signals;
mod startup;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};

use crate::admin::Admin;
use crate::cli::Context;
use crate::cli::ThisProcess;
use crate::cli::lock::Lock;
use crate::cli::node::signals::Signals;
use crate::cli::node::startup::{Ended, NotYet, SERVES, Startup, keep_systemd_told, tell_systemd};
use crate::cli::renewal::Renewal;
use crate::cli::{raise_open_files, start_logging};
use crate::config::settle::Inputs;
use crate::config::{ConfigError, HostChecks, NodeConfig, NodeFlags, Problem, judge_node};
use crate::env::Env;
use crate::limits;
use crate::members::gossip::{Founding, GossipParts};
use crate::members::keys;
use crate::net::link::LinkSettings;
use crate::net::{BindConfig, Endpoint, Socket, TlsMaterial, TransportSettings, tls};
use crate::node::{Bounds, Node, Parts, ProcessHost};
use crate::store::{self, Engine, StoreIdentity};
use crate::wire::rpc::ClusterInfo;

/// How far a stamp of another node may lead this one's wall clock before it is not followed.
const CLOCK_DRIFT: Duration = Duration::from_secs(60);

/// Time for closing the storage, beyond what `timeouts.shutdown_ms` allows.
const CLOSING: Duration = Duration::from_secs(10);

/// The file in the data directory whose lock a running node holds.
pub(crate) const LOCK: &str = "lock";

/// The file in the data directory that keeps the hash trees while the node is down.
const TREES: &str = "trees";

/// Arguments of `node`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  dynamomini node --config n1.toml")]
pub(crate) struct Args {
    #[command(flatten)]
    flags: NodeFlags,
    /// Stop in order when standard input, a pipe, ends: so no node outlives the `dev` that started it.
    #[arg(long, hide = true)]
    stop_on_stdin_eof: bool,
}

impl Args {
    /// Checks the configuration as a whole, then runs until SIGTERM or SIGINT.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let inputs = self.flags.inputs();
        let judged = judge_node(&inputs, HostChecks::All, context.env.wall_ms());
        let warnings: Vec<String> = judged.settled.warnings.iter().map(ToString::to_string).collect();
        let (config, not_yet) = judged.into_patient()?;
        let host = start_logging(&config.log)?;
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        let files = raise_open_files();
        if files < limits::OPEN_FILES_MIN {
            tracing::warn!(
                "this process may open {files} files at once, which a node that holds much can exceed: allow it {} \
                 (ulimit -Hn, LimitNOFILE of systemd)",
                limits::OPEN_FILES
            );
        }
        let inputs = (!not_yet.is_empty()).then_some(&inputs);
        context.block_on(config.threads, serve(context, &config, inputs, host, self.stop_on_stdin_eof))
    }
}

/// Runs the node. `unfit` is what the configuration is made of, where something of the host does not fit it yet.
async fn serve(
    context: &Context,
    config: &NodeConfig,
    unfit: Option<&Inputs>,
    host: ThisProcess,
    with_parent: bool,
) -> anyhow::Result<()> {
    // From here on a signal ends the node in order, also while it starts.
    let mut startup = Startup::new(Signals::new(with_parent)?, &context.env);
    let mut hangup = signal(SignalKind::hangup())?;
    // What looks at the node outlives it.
    let watching = context.env.child();
    let started = start(context, config, unfit, host, &mut startup, &watching).await;
    let Started { config, node, renewal, clients, lock: _lock } = match started {
        Err(error) if error.is::<Ended>() => {
            tracing::info!("{error}");
            return Ok(());
        }
        started => started?,
    };
    tell_systemd(&[NotifyState::Ready, NotifyState::Status(SERVES)]);

    let observer = node.observer();
    let mut conflict = false;
    tokio::select! {
        biased;
        why = startup.signals.told_to_end() => tracing::info!("{why}"),
        () = node.yielded() => conflict = true,
        () = renewal.keep_up(&node, &mut hangup, &context.env) => {}
        () = keep_systemd_told(&observer, &context.env) => {}
    }
    let patience = u32::try_from((config.timeouts.shutdown * 2 + CLOSING).as_micros()).unwrap_or(u32::MAX);
    tell_systemd(&[NotifyState::Stopping, NotifyState::ExtendTimeoutUsec(patience)]);
    clients.shutdown(config.timeouts.shutdown / 4).await;
    let closed = node.shutdown().await;
    // Until here it said that it is not ready.
    watching.shutdown(Duration::ZERO).await;
    closed.context("the storage was not closed cleanly")?;
    tracing::info!("node stopped");
    if conflict {
        bail!(
            "another process runs as node {} with the same certificate: give this one a name of its own",
            config.name
        );
    }
    Ok(())
}

/// A node that serves, and what belongs to its process.
struct Started {
    /// As it was when nothing was left to wait for.
    config: NodeConfig,
    node: Node,
    renewal: Renewal,
    /// Of Redis clients.
    clients: Env,
    /// Two processes with one node's name and keys would be taken for one.
    lock: Lock,
}

/// Starts the node, and waits for what may still come.
async fn start(
    context: &Context,
    config: &NodeConfig,
    unfit: Option<&Inputs>,
    host: ThisProcess,
    startup: &mut Startup,
    watching: &Env,
) -> anyhow::Result<Started> {
    // Answers from the beginning on: a start that takes long is no reason to be started again.
    let admin = startup.step(async || Ok(Admin::bind(config.listen.admin).await?)).await?;
    let address = admin.local_addr()?;
    if !address.ip().is_loopback() {
        tracing::warn!(%address, "listen.admin can be reached from other hosts, and asks nobody who he is");
    }
    let desk = admin.serve(watching);
    startup.desk = Some(desk.clone());
    // A path may be corrected while the node waits for a file.
    let config = &match unfit {
        Some(inputs) => startup.step(async || fitting(inputs, &context.env)).await?,
        None => config.clone(),
    };

    let lock = startup.step(async || take_data_dir(&config.data_dir)).await?;
    let renewal = Renewal::new(&config.tls);
    let endpoint = startup.step(async || bind(context, config)).await?;
    let redis = startup.step(async || redis::bind(config).await).await?;
    let cluster = cluster(context, config, &endpoint, startup).await?;
    let gossip = startup.step(async || parts::gossip(config, &endpoint, address)).await?;
    let engine = open(context, config, &cluster, startup).await?;
    let process = ProcessHost { host: Arc::new(host.keeping(&config.data_dir)), slow: config.log.slow };
    let node = Node::start(assemble(config, endpoint, cluster, gossip, engine, process), &context.env).await?;
    desk.open(node.observer());
    let clients = context.env.child();
    match redis {
        Some((listener, settings)) => listener.serve(node.local(), settings, &clients),
        // The listeners of other nodes send commands to the owners of a key.
        None => node.local().set_interpreter(crate::resp::interpret),
    }
    tracing::info!(
        node = %config.name, cluster = %config.cluster, quic = %config.listen.quic, admin = %address,
        version = env!("CARGO_PKG_VERSION"), "node serves"
    );
    Ok(Started { config: config.clone(), node, renewal, clients, lock })
}

/// The configuration, if the host is by now as that needs it. The ports are this node's own meanwhile.
fn fitting(inputs: &Inputs, env: &Env) -> anyhow::Result<NodeConfig> {
    // Files of certificates that are just being written may be wrong in any way.
    let may_pass = |problem: &Problem| problem.transient || problem.key.starts_with("tls.");

    match judge_node(inputs, HostChecks::WithoutPorts, env.wall_ms()).into_result() {
        Err(ConfigError::Invalid { problems, .. }) if problems.iter().all(may_pass) => {
            let all: Vec<String> = problems.iter().map(ToString::to_string).collect();
            Err(NotYet(all.join("; ")).into())
        }
        judged => Ok(judged?),
    }
}

/// Makes the data directory for the node's own user, or takes the one that is there.
fn take_data_dir(path: &Path) -> anyhow::Result<Lock> {
    make_data_dir(path).with_context(|| format!("node.data_dir {}", path.display()))?;
    Lock::take(&path.join(LOCK)).with_context(|| format!("node.data_dir {} cannot be used", path.display()))
}

fn make_data_dir(path: &Path) -> std::io::Result<()> {
    store::create_directory(path)?;
    if is_open_to_others(path)? {
        tracing::warn!(
            path = %path.display(),
            "other users of this host may look into node.data_dir, which holds all values: run chmod 700 on it"
        );
    }
    Ok(())
}

/// Whether users beyond this one and its group may look into a directory.
fn is_open_to_others(path: &Path) -> std::io::Result<bool> {
    Ok(fs::metadata(path)?.permissions().mode() & 0o007 != 0)
}

/// Opens the network.
fn bind(context: &Context, config: &NodeConfig) -> anyhow::Result<Endpoint> {
    let settings = TransportSettings {
        keep_alive: config.timeouts.keepalive,
        idle_timeout: config.timeouts.idle,
        mtu_upper_bound: config.mtu_max,
        ..TransportSettings::default()
    };
    let bind = BindConfig {
        socket: Socket::Address(config.listen.quic),
        material: TlsMaterial::load(&config.tls)?,
        provider: tls::ring_provider(),
        keys: keys::load_or_create(&config.data_dir, &context.env)?,
        settings,
    };
    Ok(Endpoint::bind(bind, &context.env)?)
}

/// The cluster as the configuration lists it, or else as the seeds describe it, once one of them does.
async fn cluster(
    context: &Context,
    config: &NodeConfig,
    endpoint: &Endpoint,
    startup: &mut Startup,
) -> anyhow::Result<ClusterInfo> {
    let founding = Founding::at(&config.data_dir, &config.cluster, &config.name);
    if !config.members.is_empty() {
        let listed = parts::listed(config);
        startup.step(async || Ok(founding.keep(&listed)?)).await?;
        return Ok(listed);
    }
    let seeds: Vec<String> = config.seeds.iter().map(ToString::to_string).collect();
    let (reasons, mut heard) = tokio::sync::mpsc::channel(1);
    let learning = founding.learn_and_tell(endpoint, &seeds, &context.env, reasons);
    tokio::pin!(learning);
    loop {
        tokio::select! {
            biased;
            why = startup.signals.told_to_end() => return Err(Ended(why).into()),
            learnt = &mut learning => {
                startup.goes_on();
                return Ok(learnt?);
            }
            Some(why) = heard.recv() => startup.waits_for(&why),
        }
    }
}

/// Opens the storage.
async fn open(
    context: &Context,
    config: &NodeConfig,
    cluster: &ClusterInfo,
    startup: &mut Startup,
) -> anyhow::Result<Engine> {
    let identity =
        StoreIdentity { cluster: config.cluster.clone(), node: config.name.clone(), buckets: cluster.partitions };
    let opening = async || Ok(Engine::open(&parts::store_config(config)?, &identity, &context.env).await?);
    let (engine, warnings) = startup.step(opening).await?;
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    Ok(engine)
}

/// All that the node is made of.
fn assemble(
    config: &NodeConfig,
    endpoint: Endpoint,
    cluster: ClusterInfo,
    gossip: GossipParts,
    engine: Engine,
    process: ProcessHost,
) -> Parts {
    let lanes = usize::try_from(config.lanes).unwrap_or(1);
    Parts {
        cluster,
        engine,
        endpoint,
        links: LinkSettings { lanes, ..LinkSettings::default() },
        timeouts: parts::timeouts(config),
        bounds: Bounds::CLIENTS,
        hints_max: config.hints_max,
        clock_drift: CLOCK_DRIFT,
        ownership: parts::ownership(config, &gossip),
        gossip,
        oversight: process,
        trees: Some(config.data_dir.join(TREES)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_directory_is_made_for_this_user_and_one_that_exists_is_left_as_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        make_data_dir(&data).unwrap();
        assert!(!is_open_to_others(&data).unwrap());
        fs::set_permissions(&data, fs::Permissions::from_mode(0o755)).unwrap();
        make_data_dir(&data).unwrap();
        assert!(is_open_to_others(&data).unwrap());
    }
}
