//! Measures the storage engines' CPU and wall time per record: `cargo bench --bench store [-- CACHE_MIB [RECORDS]]`.
//!
//! A single task accesses the store, with 16-byte keys, 1 KiB values and 64 partitions. It reads and writes the records
//! in order, in batches of 32, 8 and 1. It also writes random records in batches of 17, as a node's write loop does
//! under load. CPU time covers all threads of this process, including the engine's background work after writes. The
//! Redis server's CPU time is reported separately. For the embedded engine, the benchmark also reports the disk usage
//! and the recovery time after a crash.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use dynamomini::types::{Bucket, ClusterName, NodeName, Partitions};
use dynamomini_common::env::Env;
use dynamomini_storage::{Durability, Engine, Mutation, RedisConfig, StorageKey, StoreConfig, StoreIdentity};
use tokio::time::Instant;

const PARTITIONS: u32 = 64;

fn main() {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    let mut numbers = std::env::args().filter_map(|arg| arg.parse::<usize>().ok());
    let (cache_mib, records) = (numbers.next().unwrap_or(256), numbers.next().unwrap_or(100_000));
    runtime.block_on(run(cache_mib, records as u64));
}

async fn run(cache_mib: usize, records: u64) {
    eprintln!("{:34} {:>9} {:>9} {:>9}", format!("cache {cache_mib} MiB"), "wall us", "CPU us", "server us");
    let sync = Duration::from_millis(200);
    let durabilities = [
        ("embedded every batch", Durability::EveryBatch),
        ("embedded interval", Durability::Interval(sync)),
        ("embedded off", Durability::Off),
    ];
    for (name, durability) in durabilities {
        let dir = tempfile::tempdir().expect("a directory");
        let config = StoreConfig::Embedded {
            path: dir.path().to_owned(),
            durability,
            cache_bytes: cache_mib << 20,
            memory_probe: None,
        };
        measure(name, &config, records, None).await;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let mut redis = Command::new("redis-server");
    redis.current_dir(dir.path()).args(["--port", "0", "--unixsocket", "socket", "--save", ""]);
    let Ok(mut server) = redis.stdout(Stdio::null()).spawn() else {
        eprintln!("skipping Redis: redis-server is not installed");
        return;
    };
    while !dir.path().join("socket").exists() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let url = format!("unix://{}/socket", dir.path().display());
    let config = StoreConfig::Redis(RedisConfig {
        durability: Durability::Off,
        ..RedisConfig::new(url, dir.path().join("memo"))
    });
    measure("redis, unix socket, no AOF", &config, records, Some(&server)).await;
    server.kill().expect("the server was started");
    server.wait().expect("the server was started");
}

async fn measure(name: &str, config: &StoreConfig, records: u64, server: Option<&Child>) {
    let identity = StoreIdentity {
        cluster: ClusterName::new("bench").expect("a name"),
        node: NodeName::new("n1").expect("a name"),
        buckets: Partitions::new(PARTITIONS).expect("a count"),
    };
    let (engine, _) = Engine::open(config, &identity, &Env::real()).await.expect("failed to open the store");
    let steps = [
        ("insert", 32),
        ("overwrite", 32),
        ("overwrite", 8),
        ("overwrite", 1),
        ("at random", 17),
        ("get", 32),
        ("get", 8),
        ("get", 1),
    ];
    for (workload, batch) in steps {
        let count = if batch == 1 { records / 10 } else { records };
        let (wall, cpu) = (Instant::now(), cpu_us("self"));
        let server_cpu = server.map(|server| cpu_us(&server.id().to_string()));
        let batches = run_step(&engine, (workload, batch), count, records).await;
        let per_record = |us: f64| us / count as f64;
        let wall = wall.elapsed().as_secs_f64() * 1e6;
        if workload != "get" {
            wait_until_idle().await;
        }
        let server_cpu = server.zip(server_cpu).map(|(server, before)| cpu_us(&server.id().to_string()) - before);
        eprintln!(
            "{:34} {:9.2} {:9.2} {:>9}  {batches}",
            format!("{name}: {workload} x{batch}"),
            per_record(wall),
            per_record(cpu_us("self") - cpu),
            server_cpu.map_or("-".to_owned(), |us| format!("{:.2}", per_record(us)))
        );
    }
    if let StoreConfig::Embedded { path, durability, cache_bytes, .. } = config {
        // Copying the files while the store is open yields the same state on disk as a crash of the process would.
        let copy = tempfile::tempdir().expect("a directory");
        let copied = Command::new("cp").args(["-a", "--sparse=always"]).arg(path).arg(copy.path()).status();
        assert!(copied.expect("failed to run cp").success());
        let path = copy.path().join(path.file_name().expect("a directory"));
        let bytes = disk_usage(&path);
        let config =
            StoreConfig::Embedded { path, durability: *durability, cache_bytes: *cache_bytes, memory_probe: None };
        let wall = Instant::now();
        let (copied, _) = Engine::open(&config, &identity, &Env::real()).await.expect("the copy opens");
        let elapsed = wall.elapsed();
        eprintln!("{name}: {} MB opened after a crash in {elapsed:?}", bytes / 1_000_000);
        copied.close().await.expect("the copy closes");
    }
    engine.close().await.expect("failed to close the store");
}

/// Reads or writes `count` records in batches, and returns a summary of the batch latencies.
async fn run_step(engine: &Engine, (workload, batch): (&str, usize), count: u64, records: u64) -> String {
    let value = Bytes::from(vec![7; 1024]);
    let (mut latencies, mut random) = (Vec::new(), 88_172_645_463_325_252_u64);
    for first in (0..count).step_by(batch) {
        let number = |index: u64| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            if workload == "at random" { random % records } else { index }
        };
        let storage_keys = (first..first + batch as u64).map(number).map(storage_key);
        let started = Instant::now();
        if workload == "get" {
            let storage_keys: Vec<_> = storage_keys.collect();
            let values = engine.get_many(&storage_keys).await.expect("reads");
            assert!(values.iter().all(|value| value.as_ref().is_some_and(|value| value.len() == 1024)));
        } else {
            let puts =
                storage_keys.map(|storage_key| Mutation::Put { slot: storage_key, value: value.clone() }).collect();
            engine.write(engine.epoch(), puts).await.expect("writes");
        }
        latencies.push(started.elapsed());
    }
    latencies.sort_unstable();
    let percentile = |per_mille: usize| latencies[(latencies.len() - 1) * per_mille / 1000];
    format!("batch p50 {:.0?}, p99 {:.0?}, longest {:.0?}", percentile(500), percentile(990), percentile(1000))
}

/// Waits until the engine's background work has finished.
async fn wait_until_idle() {
    let mut before = cpu_us("self");
    loop {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let now = cpu_us("self");
        if now - before < 20_000.0 {
            return;
        }
        before = now;
    }
}

/// Returns the disk space that a file or directory occupies, in bytes.
fn disk_usage(path: &std::path::Path) -> u64 {
    let metadata = std::fs::metadata(path).expect("a file");
    if !metadata.is_dir() {
        return std::os::unix::fs::MetadataExt::blocks(&metadata) * 512;
    }
    std::fs::read_dir(path).expect("a directory").map(|entry| disk_usage(&entry.expect("an entry").path())).sum()
}

/// Returns the storage key of a record. Keys are scattered like hashes.
fn storage_key(number: u64) -> StorageKey {
    let scattered = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let key = [scattered.to_be_bytes(), number.to_be_bytes()].concat();
    let partition = u32::try_from(scattered >> 58).expect("six bits");
    StorageKey { bucket: Bucket(partition), key: Bytes::from(key) }
}

/// Returns the user and system CPU time of a process, in microseconds. A clock tick is 10 ms on Linux.
fn cpu_us(process: &str) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).expect("Linux");
    let after_name = stat.rsplit(')').next().expect("a name in parentheses");
    let fields: Vec<_> = after_name.split_whitespace().collect();
    let ticks = |index: usize| fields[index].parse::<f64>().expect("a number");
    (ticks(11) + ticks(12)) * 10_000.0
}
