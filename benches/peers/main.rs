//! Compares the cost of puts and gets in DynamoMini and in Redis Cluster, on the same machine. Each Redis write waits
//! until one replica has acknowledged it.
//!
//! `cargo bench --bench peers -- [ROUNDS] [STORAGE]` needs `redis-server` and `redis-cli`. `--help` lists all arguments.
//! The systems run in turn, each on fresh data: 100,000 keys with 1 KiB values. The main result is the servers' total
//! CPU time per operation, because it is stable on a busy machine.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::print_stdout, missing_docs)]

mod redis;

use std::path::Path;
use std::process::Stdio;

use clap::{Parser, ValueEnum};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::redis::RedisMode;

const KEYS: usize = 100_000;
const VALUE_SIZE: usize = 1_024;
const DYNAMOMINI_PORT: u16 = 23_600;

#[derive(Parser)]
struct Args {
    /// The number of runs of each system. The table shows the medians.
    #[arg(default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Values for `dynamomini dev --storage`, separated by commas.
    #[arg(value_delimiter = ',', default_value = "embedded")]
    storage: Vec<String>,
    /// The cluster sizes. Redis Cluster gets this many masters.
    #[arg(long, value_delimiter = ',', default_value = "3,9")]
    nodes: Vec<usize>,
    /// The numbers of requests in flight.
    #[arg(long, value_delimiter = ',', default_value = "1,64")]
    in_flight: Vec<usize>,
    /// The operations to measure.
    #[arg(long, value_delimiter = ',', default_value = "put,get")]
    operations: Vec<Operation>,
    /// The conflict mode of the namespace. With `siblings`, a put carries a causal context and bypasses consensus.
    #[arg(long, default_value = "last-write-wins", value_parser = ["last-write-wins", "siblings"])]
    conflict: String,
    /// The length of each measurement in seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// The `dynamomini` executable.
    #[arg(long, default_value = env!("CARGO_BIN_EXE_dynamomini"))]
    program: String,
    /// Another `dynamomini` executable to compare with. May be repeated.
    #[arg(long)]
    baseline: Vec<String>,
    /// Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

impl Args {
    /// Returns each operation with each number of requests in flight.
    fn workloads(&self) -> impl Iterator<Item = (Operation, usize)> {
        self.operations.iter().flat_map(|operation| self.in_flight.iter().map(|in_flight| (*operation, *in_flight)))
    }
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Operation {
    Put,
    Get,
}

impl Operation {
    fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
        }
    }
}

/// The results of one measurement.
#[derive(Debug, Clone, Copy)]
struct Cost {
    per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
    /// Total CPU time of all servers per operation, in microseconds.
    server_us: f64,
}

async fn output(program: &str, arguments: &[&str], config: Option<&Path>) -> String {
    let mut command = Command::new(program);
    command.args(arguments);
    if let Some(config) = config {
        command.env("DYNAMOMINI_CLIENT_CONFIG", config);
    }
    let output = command.output().await.unwrap_or_else(|error| panic!("{program}: {error}"));
    let stderr = || String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{program} {arguments:?}: {}", stderr());
    String::from_utf8(output.stdout).unwrap()
}

/// Shuts a process down gracefully and waits for it to exit.
async fn shut_down(mut process: Child) {
    let pid = Pid::from_raw(process.id().unwrap().try_into().unwrap()).unwrap();
    kill_process(pid, Signal::INT).unwrap();
    process.wait().await.unwrap();
}

/// Measures each of [`Args::workloads`] on a new DynamoMini cluster with the default durability.
async fn run_dynamomini(program: &str, storage: &str, nodes: usize, args: &Args) -> Vec<Cost> {
    let temp_dir = tempfile::tempdir().unwrap();
    let (dir, port) = (temp_dir.path().join("cluster"), DYNAMOMINI_PORT.to_string());
    let mut dev = Command::new(program)
        .args(["dev", "--nodes", &nodes.to_string(), "--storage", storage, "--base-port", &port, "--dir"])
        .arg(&dir)
        .args(["--", "--set", &format!("namespaces.default.conflict={}", args.conflict)])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut stdout = BufReader::new(dev.stdout.take().unwrap()).lines();
    while !stdout.next_line().await.unwrap().expect("dev exited before it was ready").starts_with("ready") {}
    // Keep draining the output, so that the process never blocks on a full pipe.
    let drain = tokio::spawn(async move { while let Ok(Some(_)) = stdout.next_line().await {} });

    let config = dir.join("client.toml");
    let (keys, bytes, duration) = (KEYS.to_string(), VALUE_SIZE.to_string(), format!("{}s", args.seconds));
    let data = ["--keys", &keys, "--value-size", &bytes];
    output(program, &[&["bench", "load"], &data[..]].concat(), Some(&config)).await;
    let mut costs = Vec::new();
    for (operation, in_flight) in args.workloads() {
        let in_flight = in_flight.to_string();
        let load = ["bench", "--mix", operation.name(), "--in-flight", &in_flight, "--duration", &duration, "--json"];
        let report = output(program, &[&load[..], &data].concat(), Some(&config)).await;
        let report: serde_json::Value = serde_json::from_str(&report).expect("bench prints JSON");
        let number = |value: &serde_json::Value| value.as_f64().expect("a number");
        costs.push(Cost {
            per_second: number(&report["all"]["per_second"]),
            p50_ms: number(&report["all"]["p50"]),
            p99_ms: number(&report["all"]["p99"]),
            server_us: number(&report["node_cpu_s_per_1000"]) * 1_000.0,
        });
    }
    shut_down(dev).await;
    drain.await.unwrap();
    costs
}

/// Returns the median of each value of one workload over all rounds.
fn median(rounds: &[Vec<Cost>], workload: usize) -> Cost {
    let middle = |part: fn(&Cost) -> f64| {
        let mut values: Vec<f64> = rounds.iter().map(|round| part(&round[workload])).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    Cost {
        per_second: middle(|cost| cost.per_second),
        p50_ms: middle(|cost| cost.p50_ms),
        p99_ms: middle(|cost| cost.p99_ms),
        server_us: middle(|cost| cost.server_us),
    }
}

enum System<'a> {
    DynamoMini { program: &'a str, storage: &'a str },
    Redis(RedisMode),
}

#[tokio::main]
async fn main() {
    let args = Args::parse();
    let mut systems = Vec::new();
    let baselines = args.baseline.iter().map(|program| (program.as_str(), program));
    for (name, program) in std::iter::once(("DynamoMini", &args.program)).chain(baselines) {
        for storage in &args.storage {
            let name = if storage == "embedded" { name.to_owned() } else { format!("{name}, `{storage}` engine") };
            systems.push((name, System::DynamoMini { program, storage }));
        }
    }
    systems.push(("Redis Cluster, typical".to_owned(), System::Redis(RedisMode::InMemory)));
    systems.push(("Redis Cluster, durable".to_owned(), System::Redis(RedisMode::Durable)));

    println!("| Nodes | Operation | In flight | System | Operations/s | p50 (ms) | p99 (ms) | Server CPU (µs) |");
    println!("|--:|---|--:|---|--:|--:|--:|--:|");
    for &nodes in &args.nodes {
        let mut results = vec![Vec::new(); systems.len()];
        for round in 1..=args.rounds {
            for ((name, system), rounds) in systems.iter().zip(&mut results) {
                eprintln!("{nodes} nodes, round {round} of {}: {name}", args.rounds);
                rounds.push(match system {
                    System::DynamoMini { program, storage } => run_dynamomini(program, storage, nodes, &args).await,
                    System::Redis(mode) => redis::run(*mode, nodes, &args).await,
                });
            }
        }

        for (workload, (operation, in_flight)) in args.workloads().enumerate() {
            for ((name, _), rounds) in systems.iter().zip(&results) {
                let Cost { per_second, p50_ms, p99_ms, server_us } = median(rounds, workload);
                println!(
                    "| {nodes} | {} | {in_flight} | {name} | {per_second:.0} | {p50_ms:.2} | {p99_ms:.2} | {server_us:.0} |",
                    operation.name()
                );
            }
        }
    }
}
