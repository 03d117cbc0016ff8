//! Runs a node as an operating system process: startup order, signals, logging, systemd and certificate reloads.
//!
//! Start with `serve`, which builds the node's parts from its configuration and shuts them down again.

pub(crate) mod journal;
pub(crate) mod logging;
pub(crate) mod parent;
mod parts;
mod redis;
mod renewal;
mod signals;
mod startup;
pub(crate) mod stderr;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};

use crate::common::env::Env;
use crate::common::limits;
use crate::config::settle::Inputs;
use crate::config::{ConfigError, HostChecks, NodeConfig, Problem, load_node};
use crate::daemon::logging::ThisProcess;
use crate::daemon::renewal::Renewal;
use crate::daemon::signals::Signals;
use crate::daemon::startup::{Ended, NotYet, SERVES, Startup, keep_systemd_told, tell_systemd};
use crate::membership::members::gossip::{Founding, GossipParts};
use crate::membership::members::keys;
use crate::net::link::LinkSettings;
use crate::net::{BindConfig, Endpoint, Socket, TlsMaterial, TransportSettings, tls};
use crate::node::admin::Admin;
use crate::node::{Bounds, Node, Parts, ProcessHost};
use crate::storage::lock::Lock;
use crate::storage::{self, Engine, StoreIdentity};
use crate::wire::rpc::ClusterInfo;

/// How far a stamp of another node may lead this one's wall clock before it is not followed.
const CLOCK_DRIFT: Duration = Duration::from_secs(60);

/// Time for closing the storage, beyond what `timeouts.shutdown_ms` allows.
const CLOSING: Duration = Duration::from_secs(10);

/// The file in the data directory whose lock a running node holds.
pub(crate) const LOCK: &str = "lock";

/// The file in the data directory that keeps the hash trees while the node is down.
const TREES: &str = "trees";

/// Takes as many open files as the system allows this process, which is often far more than it gives unasked. Returns
/// how many there may be.
pub(crate) fn raise_open_files() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let current = current.unwrap_or(u64::MAX);
    let wanted = maximum.map_or(limits::OPEN_FILES, |most| most.min(limits::OPEN_FILES));
    let raised = current < wanted && setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum }).is_ok();
    if raised { wanted } else { current }
}

/// Runs the node. `unfit` is what the configuration is made of, where something of the host does not fit it yet.
pub(crate) async fn serve(
    env: &Env,
    config: &NodeConfig,
    unfit: Option<&Inputs>,
    host: ThisProcess,
    with_parent: bool,
) -> anyhow::Result<()> {
    // From here on a signal ends the node in order, also while it starts.
    let mut startup = Startup::new(Signals::new(with_parent)?, env);
    let mut hangup = signal(SignalKind::hangup())?;
    // What looks at the node outlives it.
    let watching = env.child();
    let started = start(env, config, unfit, host, &mut startup, &watching).await;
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
        () = renewal.keep_up(&node, &mut hangup, env) => {}
        () = keep_systemd_told(&observer, env) => {}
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
    env: &Env,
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
        Some(inputs) => startup.step(async || fitting(inputs, env)).await?,
        None => config.clone(),
    };

    let lock = startup.step(async || take_data_dir(&config.data_dir)).await?;
    let renewal = Renewal::new(&config.tls);
    let endpoint = startup.step(async || bind(env, config)).await?;
    let redis = startup.step(async || redis::bind(config).await).await?;
    let cluster = cluster(env, config, &endpoint, startup).await?;
    let gossip = startup.step(async || parts::gossip(config, &endpoint, address)).await?;
    let engine = open(env, config, &cluster, startup).await?;
    let process = ProcessHost { host: Arc::new(host.keeping(&config.data_dir)), slow: config.log.slow };
    let node = Node::start(assemble(config, endpoint, cluster, gossip, engine, process), env).await?;
    desk.open(node.observer());
    let clients = env.child();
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

    match load_node(inputs, HostChecks::WithoutPorts, env.wall_ms()).into_result() {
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
    storage::create_directory(path)?;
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
fn bind(env: &Env, config: &NodeConfig) -> anyhow::Result<Endpoint> {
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
        keys: keys::load_or_create(&config.data_dir, env)?,
        settings,
    };
    Ok(Endpoint::bind(bind, env)?)
}

/// The cluster as the configuration lists it, or else as the seeds describe it, once one of them does.
async fn cluster(
    env: &Env,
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
    let learning = founding.learn_and_tell(endpoint, &seeds, env, reasons);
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
async fn open(env: &Env, config: &NodeConfig, cluster: &ClusterInfo, startup: &mut Startup) -> anyhow::Result<Engine> {
    let identity =
        StoreIdentity { cluster: config.cluster.clone(), node: config.name.clone(), buckets: cluster.partitions };
    let opening = async || Ok(Engine::open(&parts::store_config(config)?, &identity, env).await?);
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
