//! The command line: one file per verb, each with an `Args` struct and its `run(self, &Context)`.
//!
//! To add a verb: write `src/cli/VERB.rs` with `pub(crate) struct Args` (derive `clap::Args`) and
//! `impl Args { pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> }`, add it to `Command` and to its
//! `match`. Results go out through [`Output`], errors are returned; nothing here exits the process or prints by itself.

mod out_file;
mod output;

mod confirm;

mod failure;

mod completions;

mod manual;

mod config;

mod certs;

mod node;

mod dev;

mod patience;

mod table;

mod connect;

mod waiting;

mod program;

mod suggest;

mod write;

mod batch;

mod set;

mod put;

mod get;

mod delete;

mod scan;

mod watch;

mod status;

mod doctor;

mod key;

mod explain;

mod members;

mod cluster;

mod redraw;

mod rates;

mod top;

mod log_level;

mod repair;

mod hints;

mod tasks;

mod ring;

mod bench;

mod backup;

mod export;

mod import;

#[cfg(test)]
mod tests;

use std::future::Future;
use std::time::Duration;

use clap::{Parser, Subcommand};
pub use failure::{Failure, Said, Usage};
pub use output::Output;

use crate::common::env::Env;
use crate::config::node::LogConfig;
use crate::daemon::{logging, raise_open_files};

/// A leaderless, replicated key-value store: it always takes writes, and never loses one that it acknowledged.
#[derive(Debug, Parser)]
#[command(name = "dynamomini", version, propagate_version = true, arg_required_else_help = true)]
#[command(after_help = HELP)]
pub struct Cli {
    /// Print results, and errors, as JSON.
    #[arg(long, global = true)]
    json: bool,
    /// Log more to standard error: -v info, -vv debug, -vvv trace.
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    verbose: u8,
    #[command(subcommand)]
    command: Command,
}

const HELP: &str = "Examples:
  dynamomini dev
  dynamomini set greeting hello
  dynamomini get greeting

Exit status: 0 done, 1 failed or refused, 2 wrong usage or configuration.";

/// The verbs.
#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node of a cluster.
    Node(node::Args),
    /// Run a whole cluster on this machine, certificates included, until ^C.
    Dev(dev::Args),

    /// Write a key, or many: the value takes the place of what is there.
    Set(set::Args),
    /// Read keys.
    Get(get::Args),
    /// Delete keys.
    #[command(visible_aliases = ["del", "rm"])]
    Delete(delete::Args),
    /// List keys.
    #[command(visible_alias = "ls")]
    Scan(scan::Args),
    /// Print what changes under a prefix, as it changes.
    Watch(watch::Args),
    /// Write a key in place of what was read only, or beside what is there.
    Put(put::Args),
    /// Show how each node is.
    Status(status::Args),
    /// Find what is wrong with the cluster, and say what to do about it.
    Doctor(doctor::Args),
    /// Show the members as gossip sees them.
    Members(members::Args),
    /// Administer the cluster: who owns data, and the keys of gossip.
    Cluster(cluster::Args),
    /// Show what each node does, second by second.
    Top(top::Args),
    /// Show or change what running nodes log.
    LogLevel(log_level::Args),
    /// Show, hold and wait for what nodes work on: changes of owners, repairs.
    Tasks(tasks::Args),
    /// Compare replicas now, and repair what differs.
    Repair(repair::Args),
    /// Show the hints that nodes keep for others, or wait until they are delivered.
    Hints(hints::Args),
    /// Show who owns a key, or how evenly keys are spread.
    Ring(ring::Args),
    /// Show what each replica holds of a key.
    Key(key::Args),
    /// Save a cluster's records in files, and bring them back.
    Backup(backup::Args),
    /// Write keys with their values to a file: lines of JSON, or a dump of Redis.
    Export(export::Args),
    /// Write what such a file holds into the cluster.
    Import(import::Args),
    /// Put load on a cluster and measure it; fill and check a data set.
    Bench(Box<bench::Args>),
    /// Check and show configuration, and list its keys.
    Config(config::Args),
    /// Make, request, renew and show certificates.
    Certs(certs::Args),
    /// Print a completion script for a shell.
    Completions(completions::Args),
    /// Write the manual's pages to a folder.
    Manual(manual::Args),
}

/// What every verb is given.
#[derive(Debug, Clone)]
pub struct Context {
    /// The world: clock, random numbers, tasks.
    pub env: Env,
    /// Where results go.
    pub output: Output,
    /// How often `-v` was given.
    pub verbose: u8,
}

/// How long a thread for blocking work waits for more: longer than the pause between looks at certificates, for which
/// an idle node would make one each time.
const BLOCKING_THREADS_KEPT: Duration = Duration::from_secs(60);

impl Context {
    /// Runs a verb's future to its end on a runtime of its own; `threads` as in `runtime.threads`, `None` for one per
    /// core.
    ///
    /// # Errors
    /// Those of the future, and when the runtime cannot be started.
    pub fn block_on<T>(
        &self,
        threads: Option<usize>,
        future: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        // One thread needs none of what several have to agree upon: that is a tenth of a put.
        let mut builder = match threads {
            Some(1) => tokio::runtime::Builder::new_current_thread(),
            _ => tokio::runtime::Builder::new_multi_thread(),
        };
        if let Some(threads) = threads {
            builder.worker_threads(threads);
        }
        // What waits for slots of the runtime's timers counts them from here.
        self.env.born();
        let runtime = builder.enable_all().thread_keep_alive(BLOCKING_THREADS_KEPT).build()?;
        runtime.block_on(future)
    }

    /// Starts logging for a verb without log settings of its own: warnings, and more with `-v`.
    ///
    /// # Errors
    /// When logging was started before.
    pub fn log_for_people(&self) -> anyhow::Result<()> {
        let level = match self.verbose {
            0 => "warn",
            1 => "info",
            2 => "debug",
            _ => "trace",
        };
        logging::start_patiently(&LogConfig { level: level.to_owned(), json: false, slow: None })
    }
}

impl Cli {
    /// Does what was asked for.
    ///
    /// # Errors
    /// What to print, and the exit status.
    pub fn run(self) -> Result<(), Failure> {
        let json = self.json;
        raise_open_files();
        let context = Context { env: Env::real(), output: Output::new(json), verbose: self.verbose };
        let done = match self.command {
            Command::Node(args) => args.run(&context),
            Command::Dev(args) => args.run(&context),

            Command::Set(args) => args.run(&context),
            Command::Get(args) => args.run(&context),
            Command::Delete(args) => args.run(&context),
            Command::Scan(args) => args.run(&context),
            Command::Watch(args) => args.run(&context),
            Command::Put(args) => args.run(&context),
            Command::Status(args) => args.run(&context),
            Command::Doctor(args) => args.run(&context),
            Command::Members(args) => args.run(&context),
            Command::Cluster(args) => args.run(&context),
            Command::Top(args) => args.run(&context),
            Command::LogLevel(args) => args.run(&context),
            Command::Tasks(args) => args.run(&context),
            Command::Repair(args) => args.run(&context),
            Command::Hints(args) => args.run(&context),
            Command::Ring(args) => args.run(&context),
            Command::Key(args) => args.run(&context),
            Command::Backup(args) => args.run(&context),
            Command::Export(args) => args.run(&context),
            Command::Import(args) => args.run(&context),
            Command::Bench(args) => args.run(&context),
            Command::Config(args) => args.run(&context),
            Command::Certs(args) => args.run(&context),
            Command::Completions(args) => args.run(&context),
            Command::Manual(args) => args.run(&context),
        };
        done.map_err(|error| Failure::new(error, json))
    }
}
