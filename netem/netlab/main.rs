//! A network test lab on one machine: runs nodes in network namespaces, impairs the links between them with `tc-netem`
//! parameters, and runs scenarios and benchmarks. `netem/README.md` explains its use.
//!
//! This file has the command line. Start reading at `lab`, which combines the network (`net`) with the node processes
//! (`cluster`). Links are shaped by the kernel (`kernel`) or in user space (`emulator`). `sandbox` manages the
//! namespaces and the directory.
#![allow(clippy::disallowed_methods, clippy::print_stdout, clippy::print_stderr, missing_docs)]

mod actions;
mod args;
mod bench;
mod cluster;
mod codel;
mod control;
mod distribution;
mod ecn;
mod emulator;
mod fabric;
mod gauge;
mod groups;
mod impairment;
mod kernel;
mod lab;
mod ladder;
mod link;
#[path = "../membership/log.rs"]
#[allow(dead_code, reason = "the membership test uses the rest of this module")]
mod log;
mod net;
mod plot;
mod redis_load;
mod sandbox;
mod serve;
mod shell;
mod sweep;
mod sweep_report;
#[path = "../membership/wait.rs"]
mod wait;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser as _;

use crate::args::CommonArgs;
use crate::cluster::Storage;
use crate::control::ControlClient;
use crate::groups::Hosts;
use crate::sandbox::Sandbox;

/// Timeout for a request to a running lab.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The settings of a lab with sites. `--set` overrides them.
const SITE_SETTINGS: [&str; 3] =
    ["namespaces.default.r=local-quorum", "namespaces.default.w=local-quorum", "gossip.preset=wan"];

/// Runs nodes in network namespaces on this machine, with impaired links between them.
#[derive(Debug, clap::Parser)]
#[command(name = "netem/lab", after_help = HELP)]
struct Arguments {
    /// The lab's directory, which is removed when the lab exits.
    #[arg(long, global = true, default_value = ".netlab", overrides_with = "dir")]
    dir: PathBuf,
    /// Set when this process is already running inside the lab's namespaces.
    #[arg(long, hide = true)]
    inside: bool,
    #[command(subcommand)]
    command: LabCommand,
}

const HELP: &str = "A running lab accepts the same actions as scenario files (see netem/README.md), for example:
  netem/lab apply wan
  netem/lab link n1 n3 one-way delay 50ms 5ms loss 1%
  netem/lab link n1 n2 loss 10% burst 10ms        (all packets are lost during bursts of 10 ms on average)
  netem/lab link all client rate 1mbit codel ecn  (CoDel marks packets; without `ecn`, it drops them)
  netem/lab partition n1,n2 n3        cut n2 n1        heal        clear
  netem/lab kill n3                   start n3         freeze n2   thaw n2        move n2
  netem/lab kill-redis n3             start-redis n3";

#[derive(Debug, clap::Subcommand)]
enum LabCommand {
    /// Start a lab, and keep it running until Ctrl-C or `down`.
    Up(UpArgs),
    /// Start a lab, run a scenario in it, and print the link statistics.
    Play {
        /// The scenario file.
        file: PathBuf,
        #[command(flatten)]
        up: UpArgs,
    },
    /// Run a program on a node's host or on `client`, configured as a client of the cluster.
    Exec {
        node: String,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
        program: Vec<String>,
    },
    /// Show the nodes' addresses and the links' impairments.
    Show,
    /// Show the packet counters and the emulator's timing accuracy.
    Report {
        #[arg(long)]
        json: bool,
    },
    /// Show which nodes can reach each other, with a row per receiver and a column per sender.
    Matrix,
    /// Reset the packet counters.
    Forget,
    /// Stop the lab, or clean up after one that was killed.
    Down,
    /// Benchmark a cluster under each profile, and write a table and a chart.
    Run(ladder::Args),
    /// Measure the actual loss, duplication, reordering and delay of a link.
    Gauge(gauge::Args),
    /// Measure latency and errors for lists of losses and delays, compared with Redis over TCP, and write a table,
    /// JSON and a plot.
    Sweep(sweep::Args),
    /// The earlier name of `sweep`. By default, it writes to netem-results/trips.tsv.
    #[command(hide = true)]
    Trips(sweep::Args),
    #[command(hide = true)]
    Emulate {
        nodes: usize,
        seed: u64,
        control: PathBuf,
        #[arg(long)]
        client: bool,
    },
    #[command(hide = true)]
    RedisLoad(redis_load::Args),
    #[command(external_subcommand)]
    Action(Vec<String>),
}

/// Arguments of `up` and `play`.
#[derive(Debug, Clone, clap::Args)]
struct UpArgs {
    /// Number of nodes. By default, 3 in each site.
    nodes: Option<usize>,
    #[command(flatten)]
    common: CommonArgs,
    /// Initial impairment of all links: a profile, `none`, `regions` or netem parameters. By default, `regions` in
    /// a lab with sites, and otherwise `none`.
    #[arg(long, value_name = "SPEC")]
    apply: Option<String>,
    /// Divide the nodes into sites in these regions, such as virginia,ireland. Reads and writes then use local-quorum.
    #[arg(long, value_delimiter = ',', value_name = "REGIONS", conflicts_with = "regions")]
    sites: Vec<String>,
    /// The nodes' regions for `apply regions`, repeated as needed. By default, all regions in regions.tsv.
    #[arg(long, value_delimiter = ',')]
    regions: Vec<String>,
    /// Add a host named `client`, which has its own links and runs no node. It is in the site or region of n1.
    #[arg(long)]
    client: bool,
    /// Create only the namespaces and links, and start no nodes.
    #[arg(long)]
    bare: bool,
    /// The nodes' storage engine.
    #[arg(long, default_value = "embedded")]
    storage: Storage,
}

impl UpArgs {
    fn run(&self, dir: &Path, scenario: Option<&Path>) -> Result<(), String> {
        let nodes = self.nodes.unwrap_or(3 * self.sites.len().max(1));
        let mut config = self.common.lab_config(nodes, self.storage)?;
        config.bare = self.bare;
        config.has_client = self.client;
        if !self.sites.is_empty() {
            if nodes < self.sites.len() {
                return Err(format!("{} sites need at least as many nodes", self.sites.len()));
            }
            config.cluster.sites = (0..nodes).map(|node| self.sites[node * self.sites.len() / nodes].clone()).collect();
            let defaults = SITE_SETTINGS.map(str::to_owned);
            config.cluster.settings.splice(..0, defaults);
            let sites = config.cluster.sites.clone();
            return serve::run(config, dir, self.apply.as_deref().unwrap_or("regions"), &sites, scenario);
        }

        let all = || actions::regions().into_iter().map(str::to_owned).collect();
        let node_regions: Vec<String> = if self.regions.is_empty() { all() } else { self.regions.clone() };
        serve::run(config, dir, self.apply.as_deref().unwrap_or("none"), &node_regions, scenario)
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match arguments.run() {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

impl Arguments {
    fn run(self) -> Result<ExitCode, String> {
        let dir = self.dir;
        let done = |()| ExitCode::SUCCESS;
        match self.command {
            LabCommand::Up(_)
            | LabCommand::Play { .. }
            | LabCommand::Run(_)
            | LabCommand::Sweep(_)
            | LabCommand::Trips(_)
            | LabCommand::Gauge(_)
                if !self.inside =>
            {
                run_in_sandbox(&dir)
            }
            LabCommand::Up(up) => up.run(&dir, None).map(done),
            LabCommand::Play { file, up } => up.run(&dir, Some(&file)).map(done),
            LabCommand::Run(run) => run.run(&dir).map(done),
            LabCommand::Sweep(sweep) => sweep.run(&dir, "sweep").map(done),
            LabCommand::Trips(sweep) => sweep.run(&dir, "trips").map(done),
            LabCommand::Gauge(gauge) => gauge.run(&dir).map(done),
            LabCommand::Exec { node, program } => exec(&dir, &node, &program),
            LabCommand::Show => send_request(&dir, "show"),
            LabCommand::Report { json: false } => send_request(&dir, "report"),
            LabCommand::Report { json: true } => send_request(&dir, "report json"),
            LabCommand::Matrix => send_request(&dir, "matrix"),
            LabCommand::Forget => send_request(&dir, "forget"),
            LabCommand::Down => sandbox::down(&dir).map(done),
            LabCommand::Emulate { nodes, seed, control, client } => {
                emulator::run(Hosts { nodes, has_client: client }, seed, &control).map(done)
            }
            LabCommand::RedisLoad(load) => load.run().map(done),
            LabCommand::Action(arguments) => send_request(&dir, &arguments.join(" ")),
        }
    }
}

/// Creates the sandbox, and runs this program again inside it with the same arguments.
fn run_in_sandbox(dir: &Path) -> Result<ExitCode, String> {
    let sandbox = Sandbox::create(dir)?;
    let mut arguments = vec!["--inside".to_owned()];
    arguments.extend(std::env::args().skip(1));
    // Pass the absolute path last, so that it overrides any earlier `--dir`.
    arguments.extend(["--dir".to_owned(), sandbox.dir().display().to_string()]);
    sandbox::enter(&sandbox, &arguments)
}

fn send_request(dir: &Path, request: &str) -> Result<ExitCode, String> {
    let control = ControlClient::connect(&serve::control_socket(dir), REQUEST_TIMEOUT)
        .map_err(|error| format!("failed to connect to a lab in {}: {error}", dir.display()))?;
    sandbox::print_line(control.call(request)?.trim_end());
    Ok(ExitCode::SUCCESS)
}

fn exec(dir: &Path, node: &str, program: &[String]) -> Result<ExitCode, String> {
    let mut command = sandbox::command(dir, node, program)?;
    let dir = dir.canonicalize().map_err(|error| error.to_string())?;
    let site_file = Some(dir.join(cluster::site_client_file(node))).filter(|file| file.exists());
    command.env("DYNAMOMINI_CLIENT_CONFIG", site_file.unwrap_or_else(|| dir.join("client.toml")));
    let path = std::env::var("PATH").unwrap_or_default();
    command.env("PATH", format!("{}:{path}", lab::bin_dir(&dir).display()));
    let status = command.status().map_err(|error| format!("nsenter: {error}"))?;
    Ok(ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1)))
}
