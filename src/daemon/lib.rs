//! Runs a node as an operating system process: startup order, signals, logging, systemd and certificate reloads.
//!
//! Start with `serve`, which builds the node's parts from its configuration and shuts them down again.

mod check;
mod crl;
mod founding;
pub mod journal;
mod log_file;
mod log_targets;
pub mod logging;
pub mod parent;
mod parts;
mod redis;
mod renewal;
pub mod runtime;
mod signals;
mod startup;
pub mod stderr;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use dynamomini_common::env::{Env, millis};
use dynamomini_common::{files, limits};
use dynamomini_config::merge::Inputs;
use dynamomini_config::value::HostPort;
use dynamomini_config::{ConfigError, HostChecks, NodeConfig, Problem, load_node};
use dynamomini_membership::members::gossip::{Bootstrap, GossipParts};
use dynamomini_membership::members::keys;
use dynamomini_model::types::Copies;
use dynamomini_node::admin::Admin;
use dynamomini_node::{AdmissionLimits, Founding, Node, Parts, ProcessHost};
use dynamomini_placement::view::ClusterView;
use dynamomini_storage::lock::Lock;
use dynamomini_storage::{Engine, MemoryProbe};
use dynamomini_transport::link::LinkSettings;
use dynamomini_transport::{BindConfig, Endpoint, Socket, TlsMaterial, TransportSettings, tls};
use dynamomini_wire::rpc::ClusterInfo;
use futures_util::future::LocalBoxFuture;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, timeout};

pub use crate::check::{check, check_ip_version};
use crate::crl::CrlFile;
use crate::logging::ThisProcess;
use crate::renewal::Reloader;
use crate::signals::{ShutdownRequested, Signals};
use crate::startup::{STATUS_READY, Startup, TransientError, notify_systemd, update_systemd_status};

/// The maximum time by which another node's timestamp may be ahead of the local wall clock. A timestamp that is further
/// ahead does not advance the local hybrid logical clock.
const CLOCK_DRIFT_MAX: Duration = Duration::from_secs(60);

/// The number of runtime threads per write loop. A loop and its commits, which alternate, take over a quarter of the
/// CPU time of a put (see "Performance" in `docs/design/requests.md`).
const THREADS_PER_WRITE_LOOP: usize = 4;

/// The time allowed for closing the storage engine, in addition to `timeouts.shutdown_ms`.
const STORAGE_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The name of the lock file in the data directory. A node holds the lock for as long as it runs.
pub const LOCK: &str = "lock";

/// The file in the data directory that stores the hash trees between runs.
const TREES_FILE: &str = "trees";

/// Returns the soft limit on open files.
pub fn open_file_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Raises the soft open file limit to `wanted`, or to the hard limit if that is lower. Both storage files and Redis
/// connections count against the limit.
pub fn raise_open_file_limit(wanted: u64) {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let target = maximum.map_or(wanted, |hard_limit| hard_limit.min(wanted));
    if open_file_limit() < target {
        // Logging may not have started yet. If this fails, a node reports the low limit at startup and through `doctor`.
        setrlimit(Resource::Nofile, Rlimit { current: Some(target), maximum }).ok();
    }
}

/// Runs the node until it is told to shut down.
///
/// `inputs` are the file path, environment variables and flags from which the configuration was loaded. `is_pending` is
/// set if the configuration has transient problems, such as a missing certificate file. It is then reloaded until the
/// problems are gone.
pub fn serve<'a>(
    env: &'a Env,
    config: &'a NodeConfig,
    inputs: &'a Inputs,
    is_pending: bool,
    host: ThisProcess,
    stop_with_parent: bool,
) -> LocalBoxFuture<'a, anyhow::Result<()>> {
    Box::pin(run_until_shutdown(env, config, inputs, is_pending, host, stop_with_parent))
}

async fn run_until_shutdown(
    env: &Env,
    config: &NodeConfig,
    inputs: &Inputs,
    is_pending: bool,
    host: ThisProcess,
    stop_with_parent: bool,
) -> anyhow::Result<()> {
    // From here on, a signal shuts the node down gracefully, even during startup.
    let mut startup = Startup::new(Signals::new(stop_with_parent)?, env);
    let mut hangup = signal(SignalKind::hangup())?;
    // The admin listener has its own task group because it must outlive the node.
    let admin_tasks = env.child();
    let started = start(env, config, inputs, is_pending, host, &mut startup, &admin_tasks).await;
    let Started { config, node, reloader, redis_tasks, lock: _lock } = match started {
        Err(error) if error.is::<ShutdownRequested>() => {
            tracing::info!("{error}");
            return Ok(());
        }
        started => started?,
    };
    notify_systemd(&[NotifyState::Ready, NotifyState::Status(STATUS_READY)]);

    let observer = node.observer();
    let mut name_conflict = false;
    let mut drain = Duration::ZERO;
    tokio::select! {
        biased;
        reason = startup.signals.shutdown_requested() => {
            tracing::info!("{reason}");
            // Someone who presses Ctrl-C has no load balancer to wait for.
            if let Some(redis) = config.redis.as_ref().filter(|_| reason == ShutdownRequested::Terminated) {
                drain = redis.drain;
            }
        }
        () = node.lost_name_conflict() => name_conflict = true,
        () = reloader.run(&node, &mut hangup, env) => {}
        () = update_systemd_status(&observer, env) => {}
    }
    node.start_draining();
    let stop_timeout = drain + config.timeouts.shutdown * 2 + STORAGE_CLOSE_TIMEOUT;
    let stop_timeout_us = u32::try_from(stop_timeout.as_micros()).unwrap_or(u32::MAX);
    notify_systemd(&[NotifyState::Stopping, NotifyState::ExtendTimeoutUsec(stop_timeout_us)]);
    if !drain.is_zero() {
        tracing::info!(drain_ms = millis(drain), "serving until load balancers have noticed the shutdown");
        // A second signal ends the wait.
        timeout(drain, startup.signals.shutdown_requested()).await.ok();
    }
    redis_tasks.shutdown(config.timeouts.shutdown / 4).await;
    let closed = node.shutdown().await;
    // The admin listener reported "not ready" throughout the shutdown, and can now stop.
    admin_tasks.shutdown(Duration::ZERO).await;
    closed.context("failed to close the storage engine cleanly")?;
    tracing::info!("node stopped");
    if name_conflict {
        bail!(
            "another process is running as node {} with the same certificate; give this node a unique name",
            config.name
        );
    }
    Ok(())
}

/// A running node and the process resources that belong to it.
struct Started {
    /// The configuration that was in effect when startup completed.
    config: NodeConfig,
    node: Node,
    reloader: Reloader,
    /// The task group of the Redis listener and its connections.
    redis_tasks: Env,
    /// The lock on the data directory. It keeps a second process from using this node's name and keys. Without the
    /// lock, the cluster could mistake two processes for one node.
    lock: Lock,
}

/// Starts the node, retrying each step that fails with a transient error.
async fn start(
    env: &Env,
    config: &NodeConfig,
    inputs: &Inputs,
    is_pending: bool,
    host: ThisProcess,
    startup: &mut Startup,
    admin_tasks: &Env,
) -> anyhow::Result<Started> {
    // Start the admin listener first, so that a supervisor's liveness probe does not restart a node that starts slowly.
    let host_name = config.advertise.quic.as_ref().map(HostPort::host);
    let admin = startup.step(async || Ok(Admin::bind(config.listen.admin, host_name).await?)).await?;
    let address = admin.local_addr()?;
    if !address.ip().is_loopback() {
        tracing::warn!(%address, "admin listener is reachable from other hosts and has no authentication");
    }
    let admin_state = admin.serve(admin_tasks);
    startup.admin_state = Some(admin_state.clone());
    // Reload the configuration on every attempt, since the operator may fix a path while the node waits for a file.
    let config = &if is_pending { startup.step(async || reload_config(inputs, env)).await? } else { config.clone() };
    // The name service may be slow, and a node with this problem never gets past the search for its seeds.
    let checked = config.clone();
    admin_tasks.spawn("check/addresses", async move {
        if let Some(warning) = check_ip_version(&checked).await {
            tracing::warn!("{warning}");
        }
    });
    if let Some(redis) = &config.redis {
        raise_open_file_limit(redis.max_connections as u64 + limits::OPEN_FILES / 2);
    }

    let lock = startup.step(async || lock_data_dir(&config.data_dir)).await?;
    let mut reloader = Reloader::new(config);
    let endpoint = startup.step(async || bind(env, config)).await?;
    let redis = startup.step(async || redis::bind(config)).await?;
    let redis_certificate = startup.step(async || redis::load_certificate(config)).await?;
    reloader.users = redis.as_ref().and_then(|(_, settings)| settings.users.clone());
    let cluster = discover_cluster(env, config, &endpoint, startup).await?;
    let mut gossip = startup.step(async || parts::gossip(config, &endpoint, address)).await?;
    let claim = startup.step(async || founding::claim(config, &*gossip.socket).await).await?;
    gossip.seeds.extend(claim.later_hosts);
    let engine = open_storage(env, config, &cluster, startup).await?;
    let process = ProcessHost {
        host: Arc::new(host.with_files(&config.data_dir, inputs, reloader.rejected.clone())),
        slow: config.log.slow,
        accepted_findings: config.accepted_findings.clone(),
    };
    let node = Node::start(assemble(config, endpoint, cluster, gossip, engine, process, claim.founding), env).await?;
    node.limit_memory(MemoryProbe::system(config.storage.memory_limit));
    node.make_atomic(config.atomic_namespaces.clone());
    node.set_redis_databases(config.redis_databases.clone());
    warn_about_ignored_namespaces(config, &node.local().view());
    if let Some(certificate) = redis_certificate {
        node.set_redis_certificate(certificate);
    }
    let redis_tasks = env.child();
    match redis {
        Some((listener, settings)) => {
            node.check_redis_routes(settings.routes());
            if let Err(error) = listener.serve(node.local(), settings, &redis_tasks) {
                node.shutdown().await.context("failed to close the storage engine cleanly")?;
                return Err(error.into());
            }
        }
        // A node without a Redis listener still needs a Redis command interpreter, because other nodes forward Redis
        // commands to the owners of a key.
        None => drop(dynamomini_resp::register_interpreter(&node.local(), redis::script_limits(config), env)),
    }
    // The Redis port must be open before the node reports that it is ready.
    admin_state.set_node(node.observer());
    tracing::info!(
        node = %config.name, cluster = %config.cluster, quic = %config.listen.quic, admin = %address,
        version = env!("CARGO_PKG_VERSION"), "node started"
    );
    Ok(Started { config: config.clone(), node, reloader, redis_tasks, lock })
}

/// Reloads the configuration and checks it against the host. The check for free ports is skipped, because this node has
/// already bound its admin port.
fn reload_config(inputs: &Inputs, env: &Env) -> anyhow::Result<NodeConfig> {
    // Certificate files that are still being written can fail any check, so all TLS problems count as transient.
    let is_transient = |problem: &Problem| problem.transient || problem.key.starts_with("tls.");

    match load_node(inputs, HostChecks::WithoutPorts, env.wall_ms()).into_result() {
        Err(ConfigError::Invalid { problems, .. }) if problems.iter().all(is_transient) => {
            let messages: Vec<String> = problems.iter().map(ToString::to_string).collect();
            Err(TransientError(messages.join("; ")).into())
        }
        result => Ok(result?),
    }
}

/// Creates the data directory if necessary, accessible only to the node's user, and locks it.
fn lock_data_dir(path: &Path) -> anyhow::Result<Lock> {
    create_data_dir(path).with_context(|| format!("node.data_dir {}", path.display()))?;
    let describe = || format!("cannot use node.data_dir {}", path.display());
    let lock = Lock::acquire(&path.join(LOCK)).with_context(describe)?;
    files::remove_unfinished(path).with_context(describe)?;
    Ok(lock)
}

fn create_data_dir(path: &Path) -> std::io::Result<()> {
    files::create_directory(path)?;
    // A node must start on a full disk too.
    if let Err(error) = files::exclude_from_git(path) {
        tracing::warn!(path = %path.display(), %error, "failed to write .gitignore in node.data_dir");
    }
    if is_open_to_others(path)? {
        tracing::warn!(
            path = %path.display(),
            "node.data_dir is accessible to other users of this host; run chmod 700 on it"
        );
    }
    Ok(())
}

/// Returns whether users other than the owner and group have any access to a directory.
fn is_open_to_others(path: &Path) -> std::io::Result<bool> {
    Ok(fs::metadata(path)?.permissions().mode() & 0o007 != 0)
}

/// Binds the QUIC endpoint.
fn bind(env: &Env, config: &NodeConfig) -> anyhow::Result<Endpoint> {
    let settings = TransportSettings {
        keep_alive: config.timeouts.keepalive,
        idle_timeout: config.timeouts.idle,
        mtu_upper_bound: config.mtu_max,
        ..TransportSettings::default()
    };
    let bind = BindConfig {
        socket: Socket::Address(config.listen.quic),
        material: CrlFile::of(config)
            .iter()
            .try_fold(TlsMaterial::load(&config.tls)?, |material, crl| crl.load(material))?,
        provider: tls::ring_provider(),
        keys: keys::load_or_create(&config.data_dir, env)?,
        settings,
    };
    let endpoint = Endpoint::bind(bind, env)?;
    if !config.duplicate_packets {
        endpoint.disable_packet_duplication();
    }
    Ok(endpoint)
}

/// Warns about each namespace whose configured settings are ignored because the catalog holds different settings for
/// it.
fn warn_about_ignored_namespaces(config: &NodeConfig, view: &ClusterView) {
    // A node without a member list takes all namespaces from the cluster.
    if config.members.is_empty() {
        return;
    }
    for (name, configured) in config.namespaces.iter().filter(|(name, _)| view.catalog().overrides(name)) {
        // An atomic namespace has fixed values for some settings, wherever the others come from.
        let expected = if view.is_atomic(name) { configured.as_atomic() } else { configured.clone() };
        // The policy counts the copies that exist, which depend on the nodes and the sites.
        let has_settings = view.policy(name).is_some_and(|policy| *policy == expected.with_copies(policy.n));
        if !has_settings || view.copies(name) != Some(Copies::settled(configured.n)) {
            tracing::warn!(
                "ignoring namespaces.{name} in the configuration, because the namespace was changed or dropped at run \
                 time; see `dynamomini namespace list`"
            );
        }
    }
}

/// Returns the cluster description from `[[members]]` if it is set. Otherwise waits until a seed provides it.
async fn discover_cluster(
    env: &Env,
    config: &NodeConfig,
    endpoint: &Endpoint,
    startup: &mut Startup,
) -> anyhow::Result<ClusterInfo> {
    let bootstrap = Bootstrap::new(&config.data_dir, &config.cluster, &config.name);
    if !config.members.is_empty() {
        let listed = parts::configured_cluster(config);
        startup.step(async || Ok(bootstrap.save(&listed)?)).await?;
        return Ok(listed);
    }
    let seeds: Vec<String> = config.seeds.iter().map(ToString::to_string).collect();
    let (reasons, mut wait_reasons) = tokio::sync::mpsc::channel(1);
    let discovery = bootstrap.fetch(endpoint, &seeds, env, reasons);
    tokio::pin!(discovery);
    loop {
        tokio::select! {
            biased;
            reason = startup.signals.shutdown_requested() => return Err(reason.into()),
            discovered = &mut discovery => {
                startup.clear_waiting();
                return Ok(discovered?);
            }
            Some(reason) = wait_reasons.recv() => startup.report_waiting(&reason),
        }
    }
}

/// Opens the storage engine and logs its warnings.
async fn open_storage(
    env: &Env,
    config: &NodeConfig,
    cluster: &ClusterInfo,
    startup: &mut Startup,
) -> anyhow::Result<Engine> {
    let identity = parts::store_identity(cluster);
    // Recovery treats unreadable blocks as lost, so first give the disk as long to recover as any other read gets.
    let mut first_read_error: Option<Instant> = None;
    let opening = async || {
        let limit = limits::STORE_READ_RETRY_INTERVAL * (limits::STORE_READ_TRIES - 1);
        let may_salvage = first_read_error.is_some_and(|at| at.elapsed() >= limit);
        match Engine::open_with(&parts::store_config(config)?, &identity, env, may_salvage).await {
            Err(error) if error.is_read_error() && !may_salvage => {
                first_read_error.get_or_insert_with(Instant::now);
                Err(TransientError("the disk failed to read the store".to_owned()).into())
            }
            opened => Ok(opened?),
        }
    };
    let (engine, warnings) = startup.step(opening).await?;
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    Ok(engine)
}

/// Collects the components from which the node is started.
fn assemble(
    config: &NodeConfig,
    endpoint: Endpoint,
    cluster: ClusterInfo,
    gossip: GossipParts,
    engine: Engine,
    process: ProcessHost,
    founding: Founding,
) -> Parts {
    let lanes = usize::try_from(config.lanes).unwrap_or(1);
    Parts {
        cluster,
        engine,
        endpoint,
        links: LinkSettings { lanes, ..LinkSettings::default() },
        timeouts: parts::timeouts(config),
        admission_limits: AdmissionLimits::CLIENTS,
        rate_limits: config.rate_limits.clone(),
        hints_max: config.hints_max,
        write_loops: Handle::current().metrics().num_workers().div_ceil(THREADS_PER_WRITE_LOOP),
        clock_drift: CLOCK_DRIFT_MAX,
        ownership: parts::ownership(config, &gossip, founding),
        gossip,
        process,
        trees: Some(config.data_dir.join(TREES_FILE)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_data_dir_is_made_private() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        create_data_dir(&data).unwrap();
        assert!(!is_open_to_others(&data).unwrap());
        fs::set_permissions(&data, fs::Permissions::from_mode(0o755)).unwrap();
        create_data_dir(&data).unwrap();
        assert!(is_open_to_others(&data).unwrap());
    }
}
