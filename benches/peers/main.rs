//! What a put and a get cost here, and at Redis Clusters that wait for one replica, side by side on one machine.
//!
//! `cargo bench --bench peers -- [ROUNDS] [STORAGE]` needs `redis-server` and `redis-cli`; the storage is one of those
//! of `dev`. They take turns, each on fresh data: 100 000 keys, values of 1 KiB, 64 operations in flight. What is
//! compared is the processor time of all servers for an operation, since it is steady on busy machines.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::print_stdout, missing_docs)]

mod redis;

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::redis::Cluster;

const PROGRAM: &str = env!("CARGO_BIN_EXE_dynamomini");
const KEYS: usize = 100_000;
const VALUE: usize = 1_024;
const IN_FLIGHT: usize = 64;
const LASTS: Duration = Duration::from_secs(5);
const OURS_PORT: u16 = 23_600;

/// What one run came to.
#[derive(Debug, Clone, Copy)]
struct Cost {
    per_second: f64,
    p99_ms: f64,
    /// Processor time of all servers for an operation.
    server_us: f64,
}

async fn output(program: &str, words: &[&str], config: Option<&Path>) -> String {
    let mut command = Command::new(program);
    command.args(words);
    if let Some(config) = config {
        command.env("DYNAMOMINI_CLIENT_CONFIG", config);
    }
    let output = command.output().await.unwrap_or_else(|error| panic!("{program}: {error}"));
    let said = || String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{program} {words:?}: {}", said());
    String::from_utf8(output.stdout).unwrap()
}

/// Ends a process in order, and waits until it has.
async fn end(mut process: Child) {
    let pid = Pid::from_raw(process.id().unwrap().try_into().unwrap()).unwrap();
    kill_process(pid, Signal::INT).unwrap();
    process.wait().await.unwrap();
}

/// Puts and gets of three nodes that sync each batch to disk.
async fn ours(storage: &str) -> [Cost; 2] {
    let folder = tempfile::tempdir().unwrap();
    let (dir, port) = (folder.path().join("cluster"), OURS_PORT.to_string());
    let mut dev = Command::new(PROGRAM)
        .args(["dev", "--storage", storage, "--base-port", &port, "--dir"])
        .arg(&dir)
        .args(["--", "--set", "namespaces.default.conflict=last-write-wins"])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut said = BufReader::new(dev.stdout.take().unwrap()).lines();
    while !said.next_line().await.unwrap().expect("dev ended before it was ready").starts_with("ready") {}
    // Whatever else it says must find room.
    let rest = tokio::spawn(async move { while let Ok(Some(_)) = said.next_line().await {} });

    let config = dir.join("client.toml");
    let (keys, bytes, lasts) = (KEYS.to_string(), VALUE.to_string(), format!("{}s", LASTS.as_secs()));
    output(PROGRAM, &["bench", "load", "--keys", &keys, "--value-size", &bytes], Some(&config)).await;
    let mut costs = Vec::new();
    for mix in ["put", "get"] {
        let words = ["bench", "--mix", mix, "--keys", &keys, "--value-size", &bytes, "--duration", &lasts, "--json"];
        let report: serde_json::Value =
            serde_json::from_str(&output(PROGRAM, &words, Some(&config)).await).expect("bench prints JSON");
        let number = |value: &serde_json::Value| value.as_f64().expect("a number");
        costs.push(Cost {
            per_second: number(&report["all"]["per_second"]),
            p99_ms: number(&report["all"]["p99"]),
            server_us: number(&report["node_cpu_s_per_1000"]) * 1_000.0,
        });
    }
    end(dev).await;
    rest.await.unwrap();
    costs.try_into().unwrap()
}

/// The medians of the rounds.
fn median(rounds: &[[Cost; 2]], of: usize) -> Cost {
    let middle = |part: fn(&Cost) -> f64| {
        let mut all: Vec<f64> = rounds.iter().map(|round| part(&round[of])).collect();
        all.sort_by(f64::total_cmp);
        all[all.len() / 2]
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
    let mut all = [const { Vec::new() }; 3];
    for _ in 0..rounds {
        all[0].push(ours(storage).await);
        all[1].push(redis::run(Cluster::Light).await);
        all[2].push(redis::run(Cluster::Safe).await);
    }

    // In brackets: times what the Redis Cluster has.
    println!("| | operations/s | p99 ms | server µs |\n|---|---|---|---|");
    for (of, what) in ["put", "get"].into_iter().enumerate() {
        let costs = all.each_ref().map(|rounds| median(rounds, of));
        for (who, cost) in ["DynamoMini", "Redis Cluster", "Redis Cluster, as safe"].into_iter().zip(&costs) {
            let times = |of: fn(&Cost) -> f64| of(cost) / of(&costs[1]);
            println!(
                "| `{what}`, {who} | {:.0} ({:.2}) | {:.1} ({:.1}) | {:.0} ({:.1}) |",
                cost.per_second,
                times(|cost| cost.per_second),
                cost.p99_ms,
                times(|cost| cost.p99_ms),
                cost.server_us,
                times(|cost| cost.server_us),
            );
        }
    }
}
