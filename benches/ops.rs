//! Measures the nodes' CPU time per put and per get. Three nodes share one thread of this process, and the client runs
//! on another thread that is not counted.
//!
//! `cargo bench --bench ops -- [put|get] [OPERATIONS] [IN_FLIGHT]` uses 1,000 keys with 1 KiB values. The nodes use the
//! memory engine by default. `--cache-mib=N` selects the embedded engine with a cache of N MiB. With a cache size of 0,
//! every put reads the old record from a file.
//!
//! To count instructions, pass `--wait`, which prints `ready` after the warmup and waits for a line of input. Run under
//! `valgrind --tool=callgrind --separate-threads=yes --instr-atstart=no`, and then run `callgrind_control --instr=on`.
//! Valgrind slows down the nodes, and an overwrite that is delayed by 0.1 s takes a much more expensive code path. To
//! avoid that path, slow down the clock too, by prefixing the command with `faketime -m -f '+0 x0.125'`. Add
//! `--toggle-collect=clock_gettime --collect-atstart=yes` to exclude the overhead of faketime.
#![allow(clippy::disallowed_methods, clippy::print_stdout, clippy::unwrap_used, missing_docs)]

mod nodes;

use bytes::Bytes;
use dynamomini::client::{Client, PutOptions};
use dynamomini::storage::{Durability, StoreConfig};
use dynamomini::types::{ConflictPolicy, NamespacePolicy};
use mimalloc::MiMalloc;

use crate::nodes::{BenchCluster, LINKS, TIMEOUT};

/// The allocator that the `dynamomini` binary uses.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

const KEYS: u64 = 1_000;
const VALUE_SIZE: usize = 1_024;
/// The name of the nodes' thread.
const THREAD: &str = "nodes";

/// Returns the CPU time of the nodes' threads, in microseconds.
fn node_cpu_us() -> u64 {
    let mut total = 0;
    for task in std::fs::read_dir("/proc/self/task").unwrap() {
        let path = task.unwrap().path();
        if std::fs::read_to_string(path.join("comm")).unwrap_or_default().trim_end() == THREAD {
            let stat = std::fs::read_to_string(path.join("schedstat")).unwrap();
            total += stat.split(' ').next().unwrap().parse::<u64>().unwrap() / 1_000;
        }
    }
    total
}

async fn run_operations(client: &Client, put: bool, operations: u64, in_flight: u64) {
    let tasks = (0..in_flight).map(|task| async move {
        let value = Bytes::from(vec![b'x'; VALUE_SIZE]);
        for index in (task..operations).step_by(usize::try_from(in_flight).unwrap()) {
            // Scatter the keys, so that consecutive operations do not touch adjacent keys.
            let key = format!("key:{:012}", index.wrapping_mul(0x9e37_79b9) % KEYS);
            match put {
                true => drop(client.put(key, value.clone(), PutOptions::default()).await.unwrap()),
                false => drop(client.get(key).await.unwrap()),
            }
        }
    });
    futures_util::future::join_all(tasks).await;
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let (options, args): (Vec<String>, Vec<String>) = args.into_iter().partition(|arg| arg.starts_with("--"));
    let wait = options.iter().any(|arg| arg == "--wait");
    let number = |index: usize, default: u64| args.get(index).map_or(default, |text| text.parse().unwrap());
    let kind = args.first().map_or("both", |kind| kind.as_str());
    let (operations, in_flight) = (number(1, 20_000), number(2, 64));

    let cache_mib: Option<usize> = options.iter().find_map(|arg| arg.strip_prefix("--cache-mib=")?.parse().ok());
    let dir = tempfile::tempdir().unwrap();
    let store = |index: usize| match cache_mib {
        Some(mib) => {
            let path = dir.path().join(index.to_string());
            StoreConfig::Embedded {
                path,
                durability: Durability::EveryBatch,
                cache_bytes: mib << 20,
                memory_probe: None,
            }
        }
        None => StoreConfig::Memory,
    };

    // The puts carry no causal context, so each put would add a sibling under the default conflict policy.
    let policy = NamespacePolicy { conflict: ConflictPolicy::LastWriteWins, ..NamespacePolicy::default() };
    let cluster = BenchCluster::new(3, 64, policy);
    let runtime = |name: &str| {
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).thread_name(name).enable_all().build().unwrap()
    };
    let (node_runtime, client_runtime) = (runtime(THREAD), runtime("client"));
    let nodes = node_runtime.block_on(async {
        let mut nodes = Vec::new();
        for index in 0..3 {
            nodes.push(cluster.start(index, &store(index), None).await);
        }
        nodes
    });
    let client = client_runtime.block_on(async {
        let builder =
            Client::builder(cluster.material("dynamomini://admin/bench")).timeout(TIMEOUT).links(LINKS).hedging(None);
        let builder = cluster.info.members.iter().fold(builder, |builder, member| builder.node(&member.quic));
        builder.connect().await.unwrap()
    });
    client_runtime.block_on(async {
        run_operations(&client, true, KEYS, in_flight).await;
        run_operations(&client, false, KEYS, in_flight).await;
    });
    if wait {
        println!("ready");
        std::io::stdin().read_line(&mut String::new()).unwrap();
    }
    for (name, put) in [("put", true), ("get", false)] {
        if kind != name && kind != "both" {
            continue;
        }
        let before = node_cpu_us();
        client_runtime.block_on(run_operations(&client, put, operations, in_flight));
        let micros = node_cpu_us() - before;
        println!(
            "{name}: {operations} in {micros} us CPU, {}.{:02} us each",
            micros / operations,
            micros * 100 / operations % 100
        );
    }
    if wait {
        println!("done");
        std::io::stdin().read_line(&mut String::new()).unwrap();
    }
    drop(nodes);
}
