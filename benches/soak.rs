//! A soak test: writes new keys with a short TTL at a fixed rate, and checks that memory use, disk use and the
//! number of tombstones level off, and that latency stays stable.
//!
//! `cargo bench --bench soak -- [--nodes 3] [--rate 1500] [--engine embedded|redis|memory] [--down-for 600]`
//!
//! The benchmark starts a `dynamomini dev` cluster with default settings in a temporary directory. `--help` lists all
//! arguments. The exit status is 1 if any check fails. Memory usage is read from `/proc`, so the benchmark needs Linux.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::print_stdout, missing_docs)]

use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use dynamomini::client::{Client, SetOptions};
use dynamomini::types::NodeName;
use dynamomini_transport::{TlsFiles, TlsMaterial};
use dynamomini_wire::examine::{ExamineReply, ExamineRequest};
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};

/// The maximum number of writes in flight. Further writes wait, and the wait counts as latency.
const IN_FLIGHT_MAX: usize = 4_096;
/// The number of equal time windows into which the run is divided. The checks compare the last window with earlier
/// windows.
const WINDOWS: usize = 6;
/// The allowed growth of memory use, disk use and the number of tombstones: the maximum ratio between the peak in the
/// last window and the peak in the third. The two are half a run apart, so that steady growth adds up.
const GROWTH_MAX: f64 = 1.15;
/// The factor by which p99 in the last window may exceed p99 in the baseline. The baseline is as long as a window and
/// starts half a window into the run, because a slow start would hide a later slowdown.
const SLOWDOWN_MAX: f64 = 2.0;
/// The percentage of the machine's CPU time that the run may use. On a saturated machine, latency measures the queues.
const BUSY_PERCENT_MAX: f64 = 200.0 / 3.0;
/// The shortest run for which growth is checked. Usage normally grows for the first 15 minutes or so, while tombstones
/// accumulate. In a shorter run, that normal growth could extend into the third window and fail the check.
const STEADY_STATE_SECONDS: u64 = 45 * 60;

#[derive(Parser)]
struct Args {
    /// Length of the run in seconds.
    #[arg(long, default_value_t = 3_600)]
    seconds: u64,
    /// Seconds between two lines of output.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    interval: u64,
    /// New keys per second.
    #[arg(long, default_value_t = 1_500, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// TTL of each key in seconds.
    #[arg(long, default_value_t = 10)]
    ttl: u64,
    /// Size of each value in bytes.
    #[arg(long, default_value_t = 200)]
    value_size: usize,
    /// Number of nodes.
    #[arg(long, default_value_t = 3)]
    nodes: u32,
    /// Storage engine of the nodes.
    #[arg(long, default_value = "embedded", value_parser = ["embedded", "redis", "memory"])]
    engine: String,
    /// Seconds for which the last node is down, starting after the first quarter of the run.
    #[arg(long, default_value_t = 0)]
    down_for: u64,
    /// The `dynamomini` executable.
    #[arg(long, default_value = env!("CARGO_BIN_EXE_dynamomini"))]
    program: PathBuf,
    /// Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

/// A node as `cluster.json` describes it.
#[derive(Deserialize)]
struct Node {
    id: NodeName,
    pid: Option<u32>,
    redis_pid: Option<u32>,
    quic: String,
    dir: PathBuf,
    config: PathBuf,
}

impl Node {
    /// Returns the process IDs of the node and its Redis server.
    fn pids(&self) -> impl Iterator<Item = u32> {
        self.pid.into_iter().chain(self.redis_pid)
    }
}

#[derive(Deserialize)]
struct ClusterFile {
    nodes: Vec<Node>,
}

/// The running cluster. Dropping it stops all of its processes.
struct Cluster {
    /// The `dev` process, followed by the nodes that the benchmark has restarted.
    children: Vec<Child>,
    nodes: Vec<Node>,
    dir: tempfile::TempDir,
}

fn signal(pid: u32, signal: Signal) -> rustix::io::Result<()> {
    kill_process(Pid::from_raw(i32::try_from(pid).unwrap()).unwrap(), signal)
}

impl Cluster {
    fn start(args: &Args) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new(&args.program);
        command.args(["dev", "--nodes", &args.nodes.to_string(), "--storage", &args.engine, "--dir"]).arg(dir.path());
        let mut dev = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(dev.stdout.take().unwrap()).lines().map_while(Result::ok);
        let mut cluster = Self { children: vec![dev], nodes: Vec::new(), dir };

        assert!(lines.any(|line| line.starts_with("ready")), "the cluster failed to start");
        // The pipe must stay open and drained for as long as the cluster runs.
        std::thread::spawn(move || lines.count());
        let description = std::fs::read(cluster.dir.path().join("cluster.json")).unwrap();
        cluster.nodes = serde_json::from_slice::<ClusterFile>(&description).unwrap().nodes;
        cluster
    }

    async fn client(&self) -> Client {
        let dir = self.dir.path();
        let config: toml::Table = std::fs::read_to_string(dir.join("client.toml")).unwrap().parse().unwrap();
        let file = |name: &str| dir.join(config["tls"][name].as_str().unwrap());
        let tls = TlsMaterial::load(&TlsFiles { ca: file("ca"), cert: file("cert"), key: file("key") }).unwrap();
        self.nodes.iter().fold(Client::builder(tls), |builder, node| builder.node(&node.quic)).connect().await.unwrap()
    }

    /// Returns the nodes that the benchmark has not killed.
    fn running_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.pid.is_some())
    }

    /// Kills the last node if `is_down` is true, and restarts it otherwise. Does nothing if the node is already in the
    /// requested state.
    fn set_last_node_down(&mut self, is_down: bool, program: &Path) {
        let node = self.nodes.last_mut().unwrap();
        match node.pid {
            Some(pid) if is_down => {
                signal(pid, Signal::KILL).unwrap();
                node.pid = None;
                println!("killed {}", node.id);
            }
            None if !is_down => {
                let mut command = Command::new(program);
                command.args(["node", "--config"]).arg(&node.config).stdout(Stdio::null()).stderr(Stdio::null());
                let child = command.spawn().unwrap();
                node.pid = Some(child.id());
                self.children.push(child);
                println!("restarted {}", node.id);
            }
            _ => {}
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.children.iter_mut().rev() {
            if signal(child.id(), Signal::TERM).is_ok() {
                child.wait().unwrap();
            }
        }
    }
}

/// Returns the resident memory of a process in bytes, or `None` if it has exited.
fn resident_bytes(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
}

/// The CPU time of the whole machine since it has booted, in clock ticks.
#[derive(Clone, Copy)]
struct MachineTime {
    idle: u64,
    total: u64,
}

impl MachineTime {
    fn now() -> Self {
        // The fields are user, nice, system, idle, iowait, irq, softirq and steal.
        let stat = std::fs::read_to_string("/proc/stat").unwrap();
        let ticks: Vec<u64> = stat.split_whitespace().skip(1).take(8).map(|field| field.parse().unwrap()).collect();
        Self { idle: ticks[3] + ticks[4], total: ticks.iter().sum() }
    }

    /// Returns the share of the time since `earlier` in which the machine was busy.
    fn busy_since(self, earlier: Self) -> f64 {
        1.0 - self.idle.saturating_sub(earlier.idle) as f64 / (self.total - earlier.total) as f64
    }
}

/// Returns the disk space that a file or directory uses. Files that disappear meanwhile count as empty.
fn disk_bytes(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        Err(_) => path.symlink_metadata().map_or(0, |metadata| metadata.blocks() * 512),
    }
}

/// The highest memory and disk use of any running node in one interval, in bytes.
#[derive(Default)]
struct Peaks {
    memory: u64,
    disk: u64,
}

impl Peaks {
    /// Measures the nodes and keeps the higher values. Call this every second, because a peak can be brief: Redis has
    /// two copies of its data on disk only while it rewrites its append-only file.
    fn update(&mut self, cluster: &Cluster) {
        for node in cluster.running_nodes() {
            let memory = node.pids().filter_map(resident_bytes).sum();
            self.memory = self.memory.max(memory);
            self.disk = self.disk.max(disk_bytes(&node.dir));
        }
    }
}

/// The writes that completed in one interval.
#[derive(Default)]
struct Writes {
    /// The latency of each successful write, measured from its scheduled start.
    latencies: Vec<Duration>,
    errors: usize,
}

/// The measurements of one interval.
struct Sample {
    writes: Writes,
    /// The share of the machine's CPU time that was used.
    busy: f64,
    peaks: Peaks,
    /// The highest number of tombstones on any running node, or `None` if one of them did not report its number.
    tombstones: Option<u64>,
    /// The number of nodes and Redis servers that should be running and are not.
    exited: usize,
}

impl Sample {
    async fn take(cluster: &Cluster, client: &Client, writes: Writes, busy: f64, peaks: Peaks) -> Self {
        let count_tombstones = async |node: &Node| match timeout(
            Duration::from_secs(1),
            client.examine(&node.id, ExamineRequest::Tombstones),
        )
        .await
        {
            Ok(Ok(ExamineReply::Tombstones(report))) => Some(report.tombstones),
            _ => None,
        };

        let counts = join_all(cluster.running_nodes().map(count_tombstones)).await;
        Self {
            writes,
            busy,
            peaks,
            tombstones: counts.into_iter().try_fold(0, |highest, count| Some(count?.max(highest))),
            exited: cluster.running_nodes().flat_map(Node::pids).filter(|&pid| resident_bytes(pid).is_none()).count(),
        }
    }
}

/// Returns the 99th percentile of the latencies in milliseconds, or infinity if no write succeeded.
fn p99_ms(samples: &[Sample]) -> f64 {
    let mut latencies: Vec<Duration> = samples.iter().flat_map(|sample| &sample.writes.latencies).copied().collect();
    if latencies.is_empty() {
        return f64::INFINITY;
    }
    let rank = latencies.len() * 99 / 100;
    latencies.select_nth_unstable(rank).1.as_secs_f64() * 1_000.0
}

/// Returns the percentage of the machine's CPU time that was used.
fn busy_percent(samples: &[Sample]) -> f64 {
    100.0 * samples.iter().map(|sample| sample.busy).sum::<f64>() / samples.len() as f64
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Writes new keys on a fixed schedule, however long the earlier writes take.
async fn load(client: Client, rate: u32, ttl: Duration, value: Bytes, writes: Arc<Mutex<Writes>>) {
    let permits = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    let began = Instant::now();
    for number in 0..u32::MAX {
        let due = began + Duration::from_secs(number.into()) / rate;
        sleep_until(due).await;
        let permit = permits.clone().acquire_owned().await.unwrap();

        let (client, value, writes) = (client.clone(), value.clone(), writes.clone());
        tokio::spawn(async move {
            let options = SetOptions::default().ttl(ttl);
            match client.set_with(format!("session:{number:012}"), value, options).await {
                Ok(_) => writes.lock().latencies.push(due.elapsed()),
                Err(_) => writes.lock().errors += 1,
            }
            drop(permit);
        });
    }
}

/// Prints one line for each criterion, and returns whether all are met.
fn evaluate(samples: &[Sample], args: &Args) -> bool {
    let mut passed = true;
    let mut check = |is_met: bool, text: String| {
        println!("{} {text}", if is_met { "ok    " } else { "FAILED" });
        passed &= is_met;
    };

    let window = (samples.len() / WINDOWS).max(1);
    let (baseline, last) = (&samples[window / 2..][..window], &samples[samples.len() - window..]);
    let (baseline_p99, last_p99) = (p99_ms(baseline), p99_ms(last));
    let text = format!("p99 was {baseline_p99:.1} ms in the baseline and {last_p99:.1} ms in the last window");
    check(last_p99.is_finite() && last_p99 <= SLOWDOWN_MAX * baseline_p99, text);

    let [overall, before, after] = [samples, baseline, last].map(busy_percent);
    let text =
        format!("the machine was {overall:.0}% busy, {before:.0}% in the baseline and {after:.0}% in the last window");
    check(overall.max(before).max(after) <= BUSY_PERCENT_MAX, text);

    // Writes may fail only if the benchmark kills a node. The margin of 1% also covers the writes that are still in
    // flight when the run ends.
    let written: usize = samples.iter().map(|sample| sample.writes.latencies.len()).sum();
    let errors: usize = samples.iter().map(|sample| sample.writes.errors).sum();
    let due = u64::from(args.rate) * args.interval * samples.len() as u64;
    let text = format!("{written} of {due} writes succeeded and {errors} failed");
    check(written as f64 >= 0.99 * due as f64 && (errors == 0 || args.down_for > 0), text);
    let exited = samples.iter().map(|sample| sample.exited).max().unwrap_or(0);
    check(exited == 0, format!("{exited} servers exited unexpectedly"));

    if args.seconds < STEADY_STATE_SECONDS || samples.len() < WINDOWS {
        println!("       the growth checks need at least {STEADY_STATE_SECONDS} seconds and {WINDOWS} intervals");
        return passed;
    }
    let third = &samples[2 * window..][..window];
    let mut check_growth = |name: &str, unit: &str, level: fn(&Sample) -> Option<f64>| {
        let peak = |samples: &[Sample]| samples.iter().filter_map(level).reduce(f64::max);
        let Some((before, after)) = peak(third).zip(peak(last)) else {
            return check(false, format!("{name} could not be measured"));
        };
        let text = format!("{name} peaked at {before:.0}{unit} in the third window and {after:.0}{unit} in the last");
        check(after <= GROWTH_MAX * before, text);
    };
    check_growth("memory", " MiB", |sample| Some(mib(sample.peaks.memory)));
    check_growth("disk", " MiB", |sample| Some(mib(sample.peaks.disk)));
    check_growth("tombstones", "", |sample| sample.tombstones.map(|count| count as f64));
    passed
}

#[tokio::main(flavor = "multi_thread", worker_threads = 1)]
async fn main() -> ExitCode {
    let args = Args::parse();
    let mut cluster = Cluster::start(&args);
    let client = cluster.client().await;
    let writes = Arc::new(Mutex::new(Writes::default()));
    let value = Bytes::from(vec![b'v'; args.value_size]);
    let load = tokio::spawn(load(client.clone(), args.rate, Duration::from_secs(args.ttl), value, writes.clone()));

    println!("seconds  writes/s  errors  p99 ms  memory MiB  disk MiB  tombstones  busy %");
    let outage = args.seconds / 4..args.seconds / 4 + args.down_for;
    let began = Instant::now();
    let (mut samples, mut machine_time, mut peaks) = (Vec::new(), MachineTime::now(), Peaks::default());
    for second in 1..=args.seconds.next_multiple_of(args.interval).max(args.interval) {
        sleep_until(began + Duration::from_secs(second)).await;
        cluster.set_last_node_down(outage.contains(&second), &args.program);
        peaks.update(&cluster);
        if second % args.interval != 0 {
            continue;
        }

        let completed = std::mem::take(&mut *writes.lock());
        let earlier = std::mem::replace(&mut machine_time, MachineTime::now());
        let busy = machine_time.busy_since(earlier);
        let sample = Sample::take(&cluster, &client, completed, busy, std::mem::take(&mut peaks)).await;
        println!(
            "{second:7}  {:8}  {:6}  {:6.1}  {:10.0}  {:8.0}  {:>10}  {:6.0}",
            sample.writes.latencies.len() as u64 / args.interval,
            sample.writes.errors,
            p99_ms(std::slice::from_ref(&sample)),
            mib(sample.peaks.memory),
            mib(sample.peaks.disk),
            sample.tombstones.map_or("unknown".to_owned(), |count| count.to_string()),
            sample.busy * 100.0,
        );
        samples.push(sample);
    }

    load.abort();
    let passed = evaluate(&samples, &args);
    println!("verdict: {}", if passed { "passed" } else { "failed" });
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
