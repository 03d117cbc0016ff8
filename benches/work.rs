//! Counts the work of a put and a get on three nodes: instructions, copied bytes, allocations, datagrams and disk bytes.
//!
//! `cargo bench --bench work -- [WORKLOAD...]` needs Valgrind. The nodes run in the simulation, so the counts depend neither on
//! the speed of the machine nor on its load. They include the simulated network and disk, and exclude the client and the kernel.
//!
//! The profiles are kept in `target/tmp/work`. `callgrind_annotate` lists the instructions of each function, and Valgrind's
//! `dh_view.html` the callers of `memcpy`. Short copies that the compiler has inlined count only as instructions.
#![allow(clippy::disallowed_methods, clippy::print_stdout, clippy::unwrap_used, missing_docs)]
#![allow(dead_code, reason = "the benchmark uses only a part of the simulation's harness")]

#[path = "../tests/support/certs.rs"]
mod certs;
#[path = "../tests/sim/cluster.rs"]
mod cluster;
#[path = "../tests/support/linearizability/mod.rs"]
mod linearizability;
#[path = "../tests/sim/listeners.rs"]
mod listeners;
#[path = "../tests/sim/network.rs"]
mod network;
#[path = "../tests/sim/provider.rs"]
mod provider;
#[path = "../tests/support/resp.rs"]
mod resp_client;
#[path = "../tests/sim/world.rs"]
mod world;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, PutOptions};
use dynamomini::types::Partitions;
use dynamomini_storage::Durability;
use futures_util::future::join_all;
use serde_json::Value;

use crate::cluster::{Cluster, Setup, address};
use crate::network::Conditions;
use crate::world::simulate;

const NODES: [usize; 3] = [1, 2, 3];
const KEYS: u64 = 2_048;
const OPERATIONS: u64 = 2_048;
const IN_FLIGHT: usize = 64;
const VALUE_BYTES: usize = 1_024;
/// The function of the simulation through which the nodes' tasks run while they are being counted.
const COUNTED_FUNCTION: &str = "poll_counted";
/// The variable that names the workload of a child process.
const CHILD_VARIABLE: &str = "WORK_WORKLOAD";

#[derive(Debug, Clone, Copy)]
struct Workload {
    name: &'static str,
    is_write: bool,
    /// Whether the requests go through the Redis listener. Otherwise they come from the Rust client.
    is_redis: bool,
}

const WORKLOADS: [Workload; 4] = [
    Workload { name: "put", is_write: true, is_redis: false },
    Workload { name: "get", is_write: false, is_redis: false },
    Workload { name: "redis-set", is_write: true, is_redis: true },
    Workload { name: "redis-get", is_write: false, is_redis: true },
];

/// The counts that the simulation provides, summed over the nodes.
struct Counts {
    allocations: u64,
    datagrams: u64,
    disk_bytes: u64,
}

/// Sends the first `count` operations of a workload.
async fn send(cluster: &Cluster, client: &Client, workload: Workload, count: u64) {
    let text = "x".repeat(VALUE_BYTES);
    let value = Bytes::from(text.clone());
    let run_client = async |number: usize| {
        let mut connection = workload.is_redis.then(|| cluster.listeners.connection(NODES[number % NODES.len()]));
        for index in (number as u64..count).step_by(IN_FLIGHT) {
            // Consecutive operations should not touch adjacent keys.
            let key = format!("key:{:012}", index.wrapping_mul(0x9e37_79b9) % KEYS);
            match &mut connection {
                Some(connection) => {
                    let command = if workload.is_write { format!("set {key} {text}") } else { format!("get {key}") };
                    let reply = connection.call(&command).await;
                    assert!(!reply.is_error(), "{reply}");
                }
                None if workload.is_write => drop(client.put(key, value.clone(), PutOptions::default()).await.unwrap()),
                None => drop(client.get(key).await.unwrap()),
            }
        }
    };
    join_all((0..IN_FLIGHT).map(run_client)).await;
}

fn run(workload: Workload) -> Counts {
    simulate(1, 0.0, move |simulation| async move {
        let setup = Setup {
            nodes: NODES.len(),
            durability: Some(Durability::EveryBatch),
            cache_bytes: 64 << 20,
            log_file_bytes: Some(16 << 20),
            partitions: Some(Partitions::default()),
            // The puts carry no causal context, so each would otherwise add a sibling.
            last_write_wins: !workload.is_redis,
            ..Setup::default()
        };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let client = cluster.client_with(1, None).await;
        tokio::time::sleep(Duration::from_secs(10)).await;
        send(&cluster, &client, Workload { is_write: true, ..workload }, KEYS).await;
        send(&cluster, &client, workload, KEYS / 4).await;

        let datagrams = || NODES.iter().map(|node| cluster.network.packets_sent_by(address(*node).ip())).sum::<u64>();
        let disk_bytes = || NODES.iter().map(|node| cluster.host(*node).disk.bytes_written()).sum::<u64>();
        let earlier_datagrams = datagrams();
        let earlier_disk_bytes = disk_bytes();
        for node in NODES {
            cluster.world(node).start_counting();
        }
        send(&cluster, &client, workload, OPERATIONS).await;
        Counts {
            allocations: NODES.iter().map(|node| cluster.world(*node).stop_counting().allocations).sum(),
            datagrams: datagrams() - earlier_datagrams,
            disk_bytes: disk_bytes() - earlier_disk_bytes,
        }
    })
}

/// Runs a workload in a child process under a tool of Valgrind, and returns the tool's profile.
fn profile(workload: Workload, directory: &Path, tool: &str, options: &[&str]) -> String {
    let path = directory.join(format!("{}.{tool}", workload.name));
    let output = Command::new("valgrind")
        .args([format!("--tool={tool}"), format!("--{tool}-out-file={}", path.display())])
        .args(options)
        .arg(std::env::current_exe().unwrap())
        .env(CHILD_VARIABLE, workload.name)
        .stdin(Stdio::null())
        .output()
        .expect("failed to run valgrind; install it first");
    assert!(output.status.success(), "valgrind failed: {}", String::from_utf8_lossy(&output.stderr));
    std::fs::read_to_string(path).unwrap()
}

fn count_instructions(workload: Workload, directory: &Path) -> u64 {
    let toggle = format!("--toggle-collect=*{COUNTED_FUNCTION}");
    let profile = profile(workload, directory, "callgrind", &[&toggle]);
    let total = profile.lines().find_map(|line| line.strip_prefix("summary: ")).unwrap();
    total.trim().parse().unwrap()
}

fn count_copied_bytes(workload: Workload, directory: &Path) -> u64 {
    let profile = profile(workload, directory, "dhat", &["--mode=copy", "--num-callers=100"]);
    let profile: Value = serde_json::from_str(&profile).unwrap();
    let is_counted = |frame: &Value| {
        let index = usize::try_from(frame.as_u64().unwrap()).unwrap();
        profile["ftbl"][index].as_str().unwrap().contains(COUNTED_FUNCTION)
    };
    // Each program point has the frames of one call stack, and the total bytes that it has copied.
    let points = profile["pps"].as_array().unwrap().iter();
    let counted = points.filter(|point| point["fs"].as_array().unwrap().iter().any(is_counted));
    counted.map(|point| point["tb"].as_u64().unwrap()).sum()
}

fn find_workload(name: &str) -> Workload {
    let found = WORKLOADS.into_iter().find(|workload| workload.name == name);
    found.unwrap_or_else(|| panic!("`{name}` is not one of {:?}", WORKLOADS.map(|workload| workload.name)))
}

fn main() {
    if let Ok(name) = std::env::var(CHILD_VARIABLE) {
        run(find_workload(&name));
        return;
    }

    let names = std::env::args().skip(1).filter(|argument| !argument.starts_with("--"));
    let mut workloads: Vec<Workload> = names.map(|name| find_workload(&name)).collect();
    if workloads.is_empty() {
        workloads = WORKLOADS.into();
    }
    let directory = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("work");
    std::fs::create_dir_all(&directory).unwrap();

    println!("| Per operation | Instructions | Copied bytes | Allocations | Datagrams | Disk bytes |");
    println!("|---|--:|--:|--:|--:|--:|");
    for workload in workloads {
        let Counts { allocations, datagrams, disk_bytes } = run(workload);
        let instructions = count_instructions(workload, &directory);
        let copied_bytes = count_copied_bytes(workload, &directory);
        assert!(instructions > 0 && copied_bytes > 0, "the profiles lack the function `{COUNTED_FUNCTION}`");
        println!(
            "| `{}` | {} | {} | {:.1} | {:.2} | {} |",
            workload.name,
            instructions / OPERATIONS,
            copied_bytes / OPERATIONS,
            allocations as f64 / OPERATIONS as f64,
            datagrams as f64 / OPERATIONS as f64,
            disk_bytes / OPERATIONS,
        );
    }
}
