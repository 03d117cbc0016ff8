//! Compares the cost of puts and gets in DynamoMini and in Redis Cluster, on the same machine. Each Redis write waits
//! until one replica has acknowledged it.
//!
//! `cargo bench --bench peers -- [ROUNDS] [STORAGE]` needs `redis-server` and `redis-cli`. STORAGE is a value for
//! `dynamomini dev --storage`. The systems run in turn, each on fresh data: 100,000 keys, 1 KiB values and 64
//! operations in flight. The main result is the servers' total CPU time per operation, because it is stable on a busy
//! machine.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::print_stdout, missing_docs)]

mod redis;

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::redis::RedisMode;

const PROGRAM: &str = env!("CARGO_BIN_EXE_dynamomini");
const KEYS: usize = 100_000;
const VALUE_SIZE: usize = 1_024;
const IN_FLIGHT: usize = 64;
const DURATION: Duration = Duration::from_secs(5);
const DYNAMOMINI_PORT: u16 = 23_600;

/// The results of one run.
#[derive(Debug, Clone, Copy)]
struct Cost {
    per_second: f64,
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

/// Measures puts and gets on three DynamoMini nodes with their default durability.
async fn run_dynamomini(storage: &str) -> [Cost; 2] {
    let temp_dir = tempfile::tempdir().unwrap();
    let (dir, port) = (temp_dir.path().join("cluster"), DYNAMOMINI_PORT.to_string());
    let mut dev = Command::new(PROGRAM)
        .args(["dev", "--storage", storage, "--base-port", &port, "--dir"])
        .arg(&dir)
        .args(["--", "--set", "namespaces.default.conflict=last-write-wins"])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut stdout = BufReader::new(dev.stdout.take().unwrap()).lines();
    while !stdout.next_line().await.unwrap().expect("dev exited before it was ready").starts_with("ready") {}
    // Keep draining the output, so that the process never blocks on a full pipe.
    let drain = tokio::spawn(async move { while let Ok(Some(_)) = stdout.next_line().await {} });

    let config = dir.join("client.toml");
    let (keys, bytes, duration) = (KEYS.to_string(), VALUE_SIZE.to_string(), format!("{}s", DURATION.as_secs()));
    output(PROGRAM, &["bench", "load", "--keys", &keys, "--value-size", &bytes], Some(&config)).await;
    let mut costs = Vec::new();
    for mix in ["put", "get"] {
        let arguments =
            ["bench", "--mix", mix, "--keys", &keys, "--value-size", &bytes, "--duration", &duration, "--json"];
        let report: serde_json::Value =
            serde_json::from_str(&output(PROGRAM, &arguments, Some(&config)).await).expect("bench prints JSON");
        let number = |value: &serde_json::Value| value.as_f64().expect("a number");
        costs.push(Cost {
            per_second: number(&report["all"]["per_second"]),
            p99_ms: number(&report["all"]["p99"]),
            server_us: number(&report["node_cpu_s_per_1000"]) * 1_000.0,
        });
    }
    shut_down(dev).await;
    drain.await.unwrap();
    costs.try_into().unwrap()
}

/// Returns the median of each value over all rounds. `operation` is 0 for puts and 1 for gets.
fn median(rounds: &[[Cost; 2]], operation: usize) -> Cost {
    let middle = |part: fn(&Cost) -> f64| {
        let mut values: Vec<f64> = rounds.iter().map(|round| part(&round[operation])).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    Cost {
        per_second: middle(|cost| cost.per_second),
        p99_ms: middle(|cost| cost.p99_ms),
        server_us: middle(|cost| cost.server_us),
    }
}

#[tokio::main]
async fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let rounds = args.iter().find_map(|arg| arg.parse().ok()).unwrap_or(3);
    let storage = args.iter().find(|arg| arg.parse::<usize>().is_err()).map_or("embedded", String::as_str);
    let mut results = [const { Vec::new() }; 3];
    for _ in 0..rounds {
        results[0].push(run_dynamomini(storage).await);
        results[1].push(redis::run(RedisMode::InMemory).await);
        results[2].push(redis::run(RedisMode::Durable).await);
    }

    // The numbers in parentheses are ratios to the in-memory Redis Cluster.
    println!("| | operations/s | p99 ms | server µs |\n|---|---|---|---|");
    for (operation, label) in ["put", "get"].into_iter().enumerate() {
        let costs = results.each_ref().map(|rounds| median(rounds, operation));
        for (system, cost) in ["DynamoMini", "Redis Cluster", "Redis Cluster, durable with TLS"].into_iter().zip(&costs)
        {
            let ratio = |field: fn(&Cost) -> f64| field(cost) / field(&costs[1]);
            println!(
                "| `{label}`, {system} | {:.0} ({:.2}) | {:.1} ({:.1}) | {:.0} ({:.1}) |",
                cost.per_second,
                ratio(|cost| cost.per_second),
                cost.p99_ms,
                ratio(|cost| cost.p99_ms),
                cost.server_us,
                ratio(|cost| cost.server_us),
            );
        }
    }
}
