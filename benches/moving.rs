//! Measures request latency before, during and after an ownership change, under a steady load on a cluster of real
//! processes.
//!
//! Run `DYNAMOMINI=PROGRAM cargo bench --bench moving -- DIR RATE CHANGE…`. DIR is the directory of a `dynamomini dev`
//! cluster that was filled with `dynamomini bench load`. RATE is the number of requests per second, or 0 for no load.
//! CHANGE is a `dynamomini cluster` subcommand such as `leave n2`, or `add` for `dynamomini dev add`.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::print_stdout, missing_docs)]

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use dynamomini::client::Client;
use dynamomini_transport::{TlsFiles, TlsMaterial};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

#[allow(dead_code, reason = "the tests and other benchmarks use the rest of this module")]
#[path = "../tests/support/steady.rs"]
mod steady;

use steady::{Load, Phases};

/// Duration of the measurement before and after the change.
const BEFORE: Duration = Duration::from_secs(20);
const AFTER: Duration = Duration::from_secs(10);

async fn client(dir: &Path) -> Client {
    let read = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
    let cluster: serde_json::Value = serde_json::from_str(&read("cluster.json")).unwrap();
    let config: toml::Table = read("client.toml").parse().unwrap();
    let file = |name: &str| dir.join(config["tls"][name].as_str().unwrap());
    let tls = TlsFiles { ca: file("ca"), cert: file("cert"), key: file("key") };
    let builder = Client::builder(TlsMaterial::load(&tls).unwrap());
    let addresses = cluster["nodes"].as_array().unwrap().iter().map(|node| node["quic"].as_str().unwrap());
    addresses.fold(builder, |builder, address| builder.node(address)).connect().await.unwrap()
}

/// Runs `dynamomini` and returns its standard output.
async fn run_cli(dir: &Path, arguments: &[&str]) -> String {
    let mut command =
        Command::new(std::env::var("DYNAMOMINI").expect("DYNAMOMINI must be set to the path of the binary"));
    command.args(arguments).stderr(Stdio::inherit());
    if arguments[0] != "dev" {
        command.arg("--config").arg(dir.join("client.toml"));
    }
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8(output.stdout).unwrap()
}

/// Starts an ownership change and waits for it to complete.
async fn change_ownership(dir: &Path, change: &[String]) {
    let mut arguments: Vec<&str> = change.iter().map(String::as_str).collect();
    if arguments == ["add"] {
        run_cli(dir, &["dev", "add", "--dir", dir.to_str().unwrap()]).await;
    } else {
        arguments.insert(0, "cluster");
        arguments.extend(["--yes", "--wait"]);
        run_cli(dir, &arguments).await;
    }
}

#[tokio::main]
async fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let (dir, per_second, requested) = (Path::new(&args[0]), args[1].parse().unwrap(), &args[2..]);
    if per_second == 0 {
        let began = Instant::now();
        change_ownership(dir, requested).await;
        println!("without load: completed after {:.1} s", began.elapsed().as_secs_f64());
        return println!("{}", run_cli(dir, &["tasks", "list"]).await);
    }
    let client = client(dir).await;
    let mut phases = Phases::new();
    let load = Load { requests: usize::MAX, per_second, keys: 2_000 };
    let events = async {
        sleep(BEFORE).await;
        phases.begin("moving");
        change_ownership(dir, requested).await;
        phases.begin("after");
        sleep(AFTER).await;
    };
    let report = steady::run_until(&client, load, "moving", events).await;
    let ms = |latency: Duration| latency.as_secs_f64() * 1_000.0;
    println!("{} requests, {} errors, {} wrong", report.latencies.len(), report.errors.len(), report.mismatches.len());
    for (name, latencies) in report.by_phase(&phases) {
        let percentile = |per_mille: usize| ms(latencies[(latencies.len() - 1) * per_mille / 1_000]);
        let seconds = latencies.len() as f64 / f64::from(per_second);
        println!(
            "{name:8} {seconds:6.1} s: p50 {:.2} p99 {:.2} p99.9 {:.2} longest {:.1} ms",
            percentile(500),
            percentile(990),
            percentile(999),
            percentile(1_000)
        );
    }
    println!("{}", run_cli(dir, &["tasks", "list"]).await);
    client.close().await;
}
