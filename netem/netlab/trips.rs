//! The `trips` subcommand: measures quorum put and get latency on lossy links, in multiples of the round-trip time. The
//! client runs in the same network namespace as the node that coordinates its requests. Redis over TCP is the baseline,
//! with the same links, request schedule and number of replicas.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::thread::sleep;
use std::time::Duration;

use crate::args::CommonArgs;
use crate::bench::BenchResult;
use crate::cluster::Storage;
use crate::lab::{LINK_ADAPTATION_TIME, Lab, LabConfig};
use crate::sandbox::print_line;
use crate::wait::poll_until;
use crate::{actions, bench, cluster, groups, net, shell};

/// Time for connections to adapt to a new loss rate.
const LOSS_ADAPTATION_TIME: Duration = Duration::from_secs(4);
/// Number of nodes, and of replicas of each key, for both systems.
const NODES: usize = 3;

/// Arguments of `trips`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    /// Loss rates in each direction, in percent.
    #[arg(long, value_delimiter = ',', default_value = "0,1,3,5")]
    losses: Vec<f64>,
    /// Round-trip time, in milliseconds.
    #[arg(long, default_value_t = 50.0)]
    rtt: f64,
    /// Operations per second.
    #[arg(long, default_value_t = 200)]
    rate: u32,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 20)]
    seconds: u32,
    /// Workloads to measure: put, get, redis.
    #[arg(long, value_delimiter = ',', default_value = "put,get,redis")]
    what: Vec<String>,
    /// Value size in bytes.
    #[arg(long, default_value_t = 1_024)]
    value_size: u32,
    /// The nodes' storage engine.
    #[arg(long, default_value = "embedded")]
    storage: Storage,
    /// The TSV file to which results are appended.
    #[arg(long, default_value = "netem-results/trips.tsv")]
    out: PathBuf,
    /// A label for the rows, such as the name of the change being tested.
    #[arg(long, default_value = "-")]
    label: String,
    #[command(flatten)]
    common: CommonArgs,
}

impl Args {
    /// Runs the measurements and appends them to the table.
    ///
    /// # Errors
    /// Fails if a workload is unknown, or a lab or benchmark fails.
    pub(crate) fn run(&self, dir: &Path) -> Result<(), String> {
        if let Some(other) = self.what.iter().find(|workload| !["put", "get", "redis"].contains(&workload.as_str())) {
            return Err(format!("unknown workload {other}: expected put, get or redis"));
        }
        let mut config = self.common.lab_config(NODES, self.storage)?;
        config.cluster.settings.insert(0, "namespaces.default.conflict=last-write-wins".to_owned());
        if self.what.iter().any(|workload| workload != "redis") {
            self.measure_dynamomini(&config, dir)?;
        }
        if self.what.iter().any(|workload| workload == "redis") {
            self.measure_redis(&LabConfig { bare: true, ..config }, dir)?;
        }
        Ok(())
    }

    /// Applies a loss rate to all links, waits for connections to adapt, and resets the counters.
    fn set_loss(&self, lab: &mut Lab, loss: f64) -> Result<(), String> {
        let line = format!("apply delay {}ms loss {loss}% limit 20000", self.rtt / 2.0);
        lab.perform(&actions::parse(&line, NODES, &[])?)?;
        sleep(LOSS_ADAPTATION_TIME);
        lab.net.reset_counters()
    }

    fn measure_dynamomini(&self, config: &LabConfig, dir: &Path) -> Result<(), String> {
        let mut lab = Lab::new(config, &dir.join("dynamomini"))?;
        let (keys, size) = ("2000".to_owned(), self.value_size.to_string());
        bench::preload(&lab, 2_000, &size)?;
        self.set_loss(&mut lab, 0.0)?;
        sleep(LINK_ADAPTATION_TIME);
        for loss in &self.losses {
            for mix in self.what.iter().filter(|workload| *workload != "redis") {
                self.set_loss(&mut lab, *loss)?;
                let (rate, duration) = (format!("{}/s", self.rate), format!("{}s", self.seconds));
                let arguments = ["--node", "n1", "--mix", mix, "--rate", &rate, "--duration", &duration, "--blind"];
                let arguments = [&arguments[..], &["--keys", &keys, "--value-size", &size]].concat();
                let result = bench::start(&lab, 0, &arguments)?.wait()?;
                self.record_result(&lab, mix, *loss, &result)?;
            }
        }
        drop(lab);
        net::delete_namespaces(NODES)
    }

    fn measure_redis(&self, config: &LabConfig, dir: &Path) -> Result<(), String> {
        let mut lab = Lab::new(config, &dir.join("redis"))?;
        let servers = start_redis_servers(lab.dir())?;
        let executable = std::env::current_exe().map_err(|error| error.to_string())?;
        for loss in &self.losses {
            self.set_loss(&mut lab, *loss)?;
            let mut command = net::inside(0, &executable);
            let numbers = [self.rate, self.seconds, self.value_size].map(|number| number.to_string());
            command.args(["redis-load", "--rate", &numbers[0], "--seconds", &numbers[1], "--size", &numbers[2]]);
            let report = shell::run_with_input(command, "")?;
            let report = serde_json::from_str(&report).map_err(|error| format!("{error}: {report}"))?;
            let result = bench::parse_report(&report).ok_or_else(|| format!("invalid redis-load report: {report}"))?;
            self.record_result(&lab, "redis", *loss, &result)?;
        }
        drop(lab);
        drop(servers);
        net::delete_namespaces(NODES)
    }

    fn record_result(&self, lab: &Lab, workload: &str, loss: f64, result: &BenchResult) -> Result<(), String> {
        let stats = lab.net.stats()?;
        let late = stats.emulator.as_ref().map_or(0, |report| report.late_us.p99);
        let trips = |ms: Option<f64>| ms.map_or("-".to_owned(), |ms| format!("{:.2}", ms / self.rtt));
        let row = [
            self.label.clone(),
            workload.to_owned(),
            format!("{}", self.rtt),
            format!("{loss}"),
            format!("{}", self.rate),
            trips(result.p50),
            trips(result.p99),
            trips(result.p99_9),
            result.errors.to_string(),
            result.not_begun.to_string(),
            stats.unmodelled.to_string(),
            late.to_string(),
        ];
        print_line(&format!(
            "{} {workload} at {loss} % loss: p50 {} p99 {} p99.9 {} round trips, {} errors, {} not begun, unmodelled {}, late p99 {late} us",
            self.label, row[5], row[6], row[7], row[8], row[9], row[10]
        ));
        self.append_row(&row.join("\t"))
    }

    fn append_row(&self, row: &str) -> Result<(), String> {
        let with_path = |error: std::io::Error| format!("{}: {error}", self.out.display());
        if let Some(dir) = self.out.parent() {
            std::fs::create_dir_all(dir).map_err(with_path)?;
        }
        let is_new = !self.out.exists();
        let mut file = std::fs::File::options().create(true).append(true).open(&self.out).map_err(with_path)?;
        if is_new {
            let header = "label\twhat\trtt_ms\tloss_percent\trate\tp50_rtt\tp99_rtt\tp99_9_rtt\terrors\tnot_begun\tunmodelled\tlate_p99_us";
            writeln!(file, "{header}").map_err(with_path)?;
        }
        writeln!(file, "{row}").map_err(with_path)
    }
}

/// Redis servers that are killed on drop.
struct RedisServers(Vec<Child>);

impl Drop for RedisServers {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // Killing fails if the process has already exited. It must be reaped in either case.
            drop(child.kill());
            drop(child.wait());
        }
    }
}

/// Starts an in-memory Redis server in each namespace. The first is the primary and the others are its replicas.
fn start_redis_servers(dir: &Path) -> Result<RedisServers, String> {
    let mut servers = RedisServers(Vec::new());
    for node in 0..NODES {
        let node_dir = dir.join(groups::name(node));
        std::fs::create_dir_all(&node_dir).map_err(|error| format!("{}: {error}", node_dir.display()))?;
        let replica_arguments = ["--replicaof", "n1", "6379"];
        let arguments: &[&str] = if node == 0 { &[] } else { &replica_arguments };
        let arguments = [&["--bind", "*", "--repl-diskless-sync-delay", "0"], arguments].concat();
        servers.0.push(cluster::spawn_redis(node, &node_dir, &arguments)?);
    }
    let is_replicating = || {
        let mut command = net::inside(0, Path::new("redis-cli"));
        command.args(["info", "replication"]).stdin(Stdio::null());
        shell::run_with_input(command, "").is_ok_and(|report| report.matches("state=online").count() == NODES - 1)
    };
    poll_until(cluster::TIMEOUT, is_replicating)
        .map(|_| servers)
        .ok_or_else(|| "the Redis replicas did not come online".to_owned())
}
