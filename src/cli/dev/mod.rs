//! `dynamomini dev`: runs a cluster on this machine, with one process per node and generated certificates.
//!
//! `dev` starts the processes, supervises them and shuts them down in order. A node that dies is reported but not
//! restarted, so that users can experiment with failures. This module is for trials and tests, and is not used in
//! production. Start reading at `cluster::run`.

mod add;
mod add_request;
mod cluster;
pub(crate) mod demo;
mod directory;
mod event;
mod files;
mod guard;
mod paths;
mod ports;
mod process;
mod ready;
mod redis;
mod settings;
mod signals;

use std::path::PathBuf;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::{Context, limits};

/// Arguments of `dev`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, after_help = HELP)]
pub(crate) struct Args {
    /// The number of nodes. Defaults to 3 for a new cluster. An existing cluster keeps its nodes.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(1..=i64::from(limits::DEV_NODES_MAX)))]
    nodes: Option<u16>,
    /// The storage engine. Defaults to embedded for a new cluster. An existing cluster keeps its engine.
    #[arg(long, value_enum)]
    storage: Option<Storage>,
    /// The number of failure zones (simulated racks). Nodes are assigned to the zones round-robin. Defaults to 1 for a
    /// new cluster. An existing cluster keeps its zones.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(1..=i64::from(limits::DEV_NODES_MAX)))]
    zones: Option<u16>,
    /// Make the namespace `default` atomic, let it be Redis database 0, and announce a standalone server. An existing
    /// cluster keeps this choice.
    #[arg(long)]
    atomic: bool,
    /// Spread the keys of Redis clients over all nodes: database 0 is the ordinary namespace `default`, pipelined commands
    /// may overtake each other, and commands on several keys are not atomic. An existing cluster keeps this choice.
    #[arg(long, conflicts_with = "atomic")]
    sharded: bool,
    /// The cluster directory. If it already contains a cluster, that cluster is restarted with its data.
    #[arg(long, value_name = "DIR", default_value = ".dynamomini")]
    dir: PathBuf,
    /// The first port of the cluster. Each node gets ten consecutive ports. Defaults to 7600. If that port range is
    /// in use, `dev` tries 7700, 7800 and so on.
    #[arg(long, value_name = "PORT")]
    base_port: Option<u16>,
    /// Flags to pass to every node. Put them after `--`; see `dynamomini node --help` for the list. Defaults to the
    /// flags of the previous run.
    #[arg(last = true, value_name = "NODE FLAGS")]
    settings: Vec<String>,
    #[command(subcommand)]
    command: Option<Command>,
}

const HELP: &str = "Examples:
  dynamomini dev
  dynamomini dev --sharded
  dynamomini dev --nodes 5 --storage redis --dir trial
  dynamomini dev add
  dynamomini dev -- --redis-mode standalone
  dynamomini dev --zones 3 -- --set storage.durability=interval --log-level debug

Once all nodes are serving requests, the command prints a line that starts with \"ready\".
DIR/cluster.json then lists the addresses and files of the nodes.
A node that exits is not restarted automatically. To restart it:
  dynamomini node --config DIR/n1/node.toml";

/// The storage engine of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Storage {
    /// Files in each node's directory.
    Embedded,
    /// One redis-server per node, started by `dev`.
    Redis,
    /// Memory only. A node's data is lost when it exits.
    Memory,
}

impl Storage {
    fn name(self) -> &'static str {
        match self {
            Self::Embedded => "embedded",
            Self::Redis => "redis",
            Self::Memory => "memory",
        }
    }
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Add a node to the running cluster.
    Add(add::Args),
    /// Run a redis-server that stops when the parent process exits.
    #[command(hide = true)]
    GuardRedis(guard::Guard),
}

/// The cluster parameters given on the command line. `None` selects the existing cluster's value or the default.
#[derive(Debug, Default)]
struct ClusterOptions {
    nodes: Option<u16>,
    storage: Option<Storage>,
    zones: Option<u16>,
    atomic: bool,
    sharded: bool,
    base_port: Option<u16>,
    settings: Option<Vec<String>>,
}

impl Args {
    /// Runs the cluster until SIGINT, SIGTERM or SIGHUP.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        match self.command {
            Some(Command::GuardRedis(guard)) => return context.block_on(Some(1), guard.run(context)),
            Some(Command::Add(add)) => return add.run(context),
            None => {}
        }
        context.init_logging()?;
        let settings = if self.settings.is_empty() { None } else { Some(settings::parse(&self.settings)?) };
        let Self { nodes, storage, zones, atomic, sharded, base_port, .. } = self;
        let options = ClusterOptions { nodes, storage, zones, atomic, sharded, base_port, settings };
        context.block_on(Some(1), cluster::run(context, self.dir, options))
    }
}
