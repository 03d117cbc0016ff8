//! The events that `dev` prints, as text or as one JSON object per line.

use std::fmt;
use std::path::PathBuf;

use dynamomini_model::types::{Namespace, NodeName};
use serde::Serialize;

use crate::dev::files::NodeEntry;
use crate::{Output, program};

/// A lifecycle event of the cluster. Variant and field names appear in the JSON output, and must not change.
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub(super) enum Event {
    /// The processes are about to be started.
    Starting { nodes: u16, storage: &'static str, zones: u16, base_port: u16, dir: PathBuf, again: bool },
    /// An operation is taking a while.
    Waiting { what: String },
    /// All nodes are ready.
    Ready {
        nodes: Vec<NodeEntry>,
        client_config: PathBuf,
        redis_cli: String,
        dir: PathBuf,
        default_dir: bool,
        /// Whether Redis database 0 is atomic.
        atomic: bool,
        /// The namespace of Redis database 0.
        redis_namespace: Namespace,
        /// Whether Redis clients need neither a password nor a certificate.
        #[serde(skip)]
        is_redis_open: bool,
    },
    /// A node was added and is starting.
    Added { node: NodeEntry },
    /// A process exited unexpectedly.
    Ended {
        id: NodeName,
        process: &'static str,
        pid: u32,
        how: String,
        restart: String,
        log: PathBuf,
        log_tail: Vec<String>,
    },
    /// Shutdown has begun.
    Stopping { why: &'static str },
    /// A process exited during shutdown.
    Stopped { id: NodeName, process: &'static str, how: String },
    /// All processes have exited.
    Done { dir: PathBuf },
}

/// The destination of events.
#[derive(Debug, Clone, Copy)]
pub(super) enum EventPrinter {
    Stdout(Output),
    /// Discards the events, for `demo`, which has its own output.
    Silent,
}

impl EventPrinter {
    /// Prints an event. If standard output is closed or is not being read, the event is dropped and the cluster keeps
    /// running.
    pub(super) fn emit(&self, event: &Event) {
        let Self::Stdout(output) = self else { return };
        if let Err(error) = output.print_or_drop(event) {
            tracing::warn!(%error, "failed to write to standard output");
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Starting { nodes, storage, zones, base_port, dir, again } => {
                let again = if *again { " again" } else { "" };
                let zones = if *zones > 1 { format!(" in {zones} zones") } else { String::new() };
                let dir = dir.display();
                write!(f, "starting {nodes} nodes{again}{zones}, {storage} storage, ports from {base_port}, in {dir}")
            }
            Self::Waiting { what } => write!(f, "waiting for {what}"),
            Self::Ready {
                nodes,
                client_config,
                redis_cli,
                dir,
                default_dir,
                atomic,
                redis_namespace,
                is_redis_open,
            } => {
                write_ready(f, nodes)?;
                let config = if *default_dir {
                    String::new()
                } else {
                    format!(" --config {}", program::shell_quote(client_config))
                };
                write_next_steps(f, nodes, &config, redis_cli, redis_namespace)?;
                let kind = if *atomic { "atomic" } else { "ordinary" };
                writeln!(f, "\nRedis database 0 is the {kind} namespace {redis_namespace}.")?;
                if !*atomic {
                    writeln!(f, "Job queues, and scripts or transactions on several keys, need an atomic one.")?;
                }
                if *is_redis_open {
                    writeln!(
                        f,
                        "Every user of this machine can use the Redis ports, unless you add `-- --set redis.tls=true`."
                    )?;
                }
                let dir = if *default_dir { String::new() } else { format!(" --dir {}", program::shell_quote(dir)) };
                write!(f, "\nCtrl-C stops the cluster; `{} dev{dir}` restarts it with its data.", program::name())
            }
            Self::Added { node } => {
                write!(f, "added {} (pid {}), {}", node.id, node.pid.unwrap_or_default(), node.quic)
            }
            Self::Ended { id, process, pid, how, restart, log, log_tail } => {
                write!(f, "the {process} of {id} (pid {pid}) exited: {how}; the other nodes keep running")?;
                write!(f, "\n  the last lines of {}:", log.display())?;
                log_tail.iter().try_for_each(|line| write!(f, "\n    {line}"))?;
                write!(f, "\n  to restart it: {restart}")
            }
            Self::Stopping { why } => write!(f, "stopping: {why} (repeat the signal to stop immediately)"),
            Self::Stopped { id, process, how } => write!(f, "stopped the {process} of {id}: {how}"),
            Self::Done { dir } => write!(f, "stopped; the data remains in {}", dir.display()),
        }
    }
}

fn write_ready(f: &mut fmt::Formatter<'_>, nodes: &[NodeEntry]) -> fmt::Result {
    writeln!(f, "ready: all {} nodes are serving", nodes.len())?;
    for NodeEntry { id, pid, quic, admin, redis_pid, .. } in nodes {
        let redis = redis_pid.map_or_else(String::new, |pid| format!("  redis-server pid {pid}"));
        let pid = pid.unwrap_or_default();
        writeln!(f, "  {:4} pid {pid:<8} {quic}  http://{admin}/metrics{redis}", id.as_str())?;
    }
    nodes.first().map_or(Ok(()), |first| writeln!(f, "\nStatus page: http://{}/", first.admin))
}

fn write_next_steps(
    f: &mut fmt::Formatter<'_>,
    nodes: &[NodeEntry],
    config: &str,
    redis_cli: &str,
    redis_namespace: &Namespace,
) -> fmt::Result {
    writeln!(f, "\nIn another terminal:")?;
    let program = program::name();
    writeln!(f, "  {program} set{config} greeting hello")?;
    writeln!(f, "  {program} get{config} greeting")?;
    writeln!(f, "  {program} top{config}")?;
    if *redis_namespace == Namespace::default() {
        writeln!(f, "  {redis_cli} get greeting")?;
    } else {
        writeln!(f, "  {redis_cli} incr visits")?;
        writeln!(f, "  {program} get{config} --namespace {redis_namespace} visits")?;
    }
    if let Some(last) = nodes.last() {
        writeln!(f, "  kill -9 {:<8} # crash {}; the other nodes keep serving", last.pid.unwrap_or_default(), last.id)?;
        writeln!(f, "  {program} node --config {}", program::shell_quote(&last.config))?;
    }
    Ok(())
}
