//! The command line: argument parsing and output. Start reading at [`Cli::run`].
//!
//! Each subcommand has one module with an `Args` struct (deriving `clap::Args`) and a method `run(self, &Context) ->
//! anyhow::Result<()>`. To add a subcommand, write such a module and add it to `Command` and to the `match` in
//! [`Cli::run`]. Subcommands print results through [`Output`] and return errors instead of exiting the process.

mod accept_loss;
mod backup;
mod batch;
mod bench;
mod certs;
mod client_bundle;
mod cluster;
mod collect;
mod completions;
mod config;
mod confirm;
mod connect;
mod delete;
mod dev;
mod doctor;
mod explain;
mod export;
mod failure;
mod get;
mod hints;
mod import;
mod init;
mod key;
pub mod limits;
mod log_level;
mod manual;
mod members;
mod namespace;
mod node;
mod out_file;
mod output;
mod password;
mod program;
mod provision;
mod put;
mod range;
mod rates;
mod redraw;
mod repair;
mod revoke;
mod ring;
mod scan;
mod set;
mod status;
mod status_line;
mod suggest;
mod table;
mod tasks;
mod top;
mod user;
mod versions;
mod waiting;
mod watch;
mod write;

#[cfg(test)]
mod tests;

use std::future::Future;
use std::sync::Arc;

use clap::{Parser, Subcommand};
use dynamomini_common::env::{BlockingThreads, Env};
use dynamomini_config::node::LogConfig;
use dynamomini_daemon::runtime::Runtime;
use dynamomini_daemon::{logging, raise_open_file_limit};
pub use failure::{AlreadyReported, Failure, Usage};
pub use output::Output;

/// A leaderless, replicated key-value store with tunable quorums, modelled on Amazon's Dynamo.
#[derive(Debug, Parser)]
#[command(name = "dynamomini", version, propagate_version = true, arg_required_else_help = true)]
#[command(after_help = HELP)]
pub struct Cli {
    /// Print results and errors as JSON.
    #[arg(long, global = true)]
    json: bool,
    /// Log more to standard error: -v info, -vv debug, -vvv trace.
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    verbose: u8,
    #[command(subcommand)]
    command: Command,
}

const HELP: &str = "Examples:
  dynamomini demo
  dynamomini dev
  dynamomini set greeting hello
  dynamomini get greeting

Terms used in these help texts:
  namespace         a separate set of keys with its own replication settings, like a Cassandra
                    keyspace
  partition         a range of key hashes; the unit in which data is assigned to nodes
  member            a node that belongs to the cluster
  owner             a node that stores a replica of a partition
  ownership change  a rebalance: partitions move between nodes, as when a node joins or leaves
  N, R, W           the number of replicas of a key (N), and how many must respond to a read (R) or
                    a write (W)
  siblings          the values left by concurrent writes to one key; all are kept until a later
                    write replaces them
  causal context    a token returned by a read or write; pass it to a later write to say which
                    values to replace

Exit status: 0 on success, 1 if the operation failed or was rejected, 2 for a usage or configuration error.";

/// The subcommands.
#[derive(Debug, Subcommand)]
enum Command {
    /// Run one node of a cluster.
    Node(node::Args),
    /// Run a local development cluster until Ctrl-C.
    Dev(dev::Args),
    /// Watch five local nodes survive a network partition, conflicting writes and a lost disk.
    Demo(dev::demo::Args),
    /// Write the certificates and configuration of a cluster on several hosts, or add a host.
    Init(init::Args),

    /// Write a key, replacing its current value.
    Set(set::Args),
    /// Read keys.
    Get(get::Args),
    /// Delete keys.
    #[command(visible_aliases = ["del", "rm"])]
    Delete(delete::Args),
    /// List keys.
    #[command(visible_alias = "ls")]
    Scan(scan::Args),
    /// List the keys of a range in order, page by page.
    Range(range::Args),
    /// Watch a key prefix, and print each change as it happens.
    Watch(watch::Args),
    /// Write a key without overwriting concurrent writes. The write can also be conditional. For a plain overwrite, use
    /// `set`.
    Put(put::Args),
    /// Show the status of each node.
    Status(status::Args),
    /// Diagnose problems in the cluster and suggest remedies.
    Doctor(doctor::Args),
    /// Show cluster membership as one node sees it.
    Members(members::Args),
    /// Add, remove or replace nodes, change how data is distributed, and rotate the keys that encrypt gossip.
    Cluster(cluster::Args),
    /// Create, change, list and drop namespaces.
    Namespace(namespace::Args),
    /// Add and remove Redis users, and change their passwords and grants.
    User(user::Args),
    /// Show live request rates, latencies and resource usage per node.
    Top(top::Args),
    /// Show or change the log level of running nodes.
    LogLevel(log_level::Args),
    /// List, pause and wait for background tasks, such as rebalancing and repairs.
    Tasks(tasks::Args),
    /// Run anti-entropy now: compare replicas and repair differences.
    Repair(repair::Args),
    /// Let a node serve reads again after it has lost data that no other replica has.
    AcceptLoss(accept_loss::Args),
    /// Show the writes that are waiting for hinted handoff, or wait until they are delivered.
    Hints(hints::Args),
    /// Show which nodes store a key, or how evenly partitions are distributed.
    Ring(ring::Args),
    /// Inspect a key on each of its replicas.
    Key(key::Args),
    /// Create, verify and restore backups.
    Backup(backup::Args),
    /// Export keys and values as JSON lines or as a Redis dump.
    Export(export::Args),
    /// Import keys and values from JSON or from a Redis dump.
    Import(import::Args),
    /// Benchmark a cluster, or load and verify a test data set.
    Bench(Box<bench::Args>),
    /// Validate and show configuration, and list the available settings.
    Config(config::Args),
    /// Create, request, renew, revoke and inspect certificates.
    Certs(certs::Args),
    /// Print a shell completion script.
    Completions(completions::Args),
    /// Write man pages to a directory.
    Manual(manual::Args),
}

/// State shared by all subcommands.
#[derive(Debug, Clone)]
pub struct Context {
    /// The clock, random number generator and task spawner.
    pub env: Env,
    /// The destination and format of results.
    pub output: Output,
    /// The number of `-v` flags.
    pub verbose: u8,
}

impl Context {
    /// Runs a future to completion on a new runtime with `threads` worker threads, or one per core for `None`.
    ///
    /// # Errors
    /// Returns the future's error, or an error if the runtime cannot be started.
    pub fn block_on<T>(
        &self,
        threads: Option<usize>,
        future: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        Runtime::new(&self.env, threads)?.block_on(future)
    }

    /// Starts logging for a subcommand that has no log settings: warnings by default, more with `-v`.
    ///
    /// # Errors
    /// Fails if logging is already initialized.
    pub fn init_logging(&self) -> anyhow::Result<()> {
        let level = match self.verbose {
            0 => "warn",
            1 => "info",
            2 => "debug",
            _ => "trace",
        };
        logging::start_blocking(&LogConfig { level: level.to_owned(), json: false, slow: None })
    }
}

impl Cli {
    /// Runs the subcommand.
    ///
    /// # Errors
    /// Returns a [`Failure`] with the message to print and the exit status.
    pub fn run(self) -> Result<(), Failure> {
        let json = self.json;
        raise_open_file_limit(dynamomini_common::limits::OPEN_FILES);
        let threads = BlockingThreads::new();
        let context =
            Context { env: Env::new(Arc::new(threads.clone())), output: Output::new(json), verbose: self.verbose };
        let result = match self.command {
            Command::Node(args) => args.run(&context),
            Command::Dev(args) => args.run(&context),
            Command::Demo(args) => args.run(&context),
            Command::Init(args) => args.run(&context),

            Command::Set(args) => args.run(&context),
            Command::Get(args) => args.run(&context),
            Command::Delete(args) => args.run(&context),
            Command::Scan(args) => args.run(&context),
            Command::Range(args) => args.run(&context),
            Command::Watch(args) => args.run(&context),
            Command::Put(args) => args.run(&context),
            Command::Status(args) => args.run(&context),
            Command::Doctor(args) => args.run(&context),
            Command::Members(args) => args.run(&context),
            Command::Cluster(args) => args.run(&context),
            Command::Namespace(args) => args.run(&context),
            Command::User(args) => args.run(&context),
            Command::Top(args) => args.run(&context),
            Command::LogLevel(args) => args.run(&context),
            Command::Tasks(args) => args.run(&context),
            Command::Repair(args) => args.run(&context),
            Command::AcceptLoss(args) => args.run(&context),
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
        threads.join();
        result.map_err(|error| Failure::new(error, json))
    }
}
