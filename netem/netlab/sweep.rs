//! The `sweep` subcommand: measures the latency and errors of quorum puts and gets for lists of losses and round-trip
//! times. The client runs in the same network namespace as the node that coordinates its requests. Redis over TCP is
//! the baseline, with the same links, request schedule, warm-up, durability and number of replicas.

use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::thread::sleep;

use crate::actions::Action;
use crate::args::CommonArgs;
use crate::bench::BenchResult;
use crate::cluster::Storage;
use crate::groups::Hosts;
use crate::lab::{LINK_ADAPTATION_TIME, Lab, LabConfig};
use crate::sandbox::print_line;
use crate::sweep_report::{Point, Report, Workload};
use crate::wait::poll_until;
use crate::{actions, bench, cluster, groups, net, shell};

/// The seconds of load before each measurement, in which connections adapt to the loss.
const WARM_UP_SECONDS: u32 = 4;
/// Number of nodes, and of replicas of each key, for both systems.
const NODES: usize = 3;
const KEYS: u64 = 2_000;

/// Arguments of `sweep`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    /// Loss rates in each direction, in percent.
    #[arg(long, value_delimiter = ',', default_value = "0,1,3,5,10,20,30", value_parser = parse_loss)]
    losses: Vec<f64>,
    /// Round-trip times, in milliseconds.
    #[arg(long, alias = "rtts", value_delimiter = ',', default_value = "50", value_parser = parse_positive)]
    rtt: Vec<f64>,
    /// Lose packets in bursts that last this many milliseconds on average, instead of independently. Uses the emulator.
    #[arg(long, value_name = "MS", value_parser = parse_positive)]
    burst: Option<f64>,
    /// Vary the delay of each direction by up to this many milliseconds, at most half of the round trip. Packets stay
    /// in order, so under load the mean delay rises.
    #[arg(long, value_name = "MS", value_parser = parse_positive)]
    jitter: Option<f64>,
    /// Use an atomic namespace instead of an ordinary one with last-write-wins.
    #[arg(long)]
    atomic: bool,
    /// Operations per second.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Workloads to measure.
    #[arg(long, value_delimiter = ',', default_value = "put,get,redis")]
    what: Vec<Workload>,
    /// Value size in bytes.
    #[arg(long, default_value_t = 1_024)]
    value_size: u32,
    /// The nodes' storage engine. Unless it is `memory`, both systems sync every write to disk.
    #[arg(long, default_value = "embedded")]
    storage: Storage,
    /// The TSV file to which results are appended. Files with the extensions `md`, `json` and `svg` next to it describe
    /// this run. By default, netem-results/sweep.tsv.
    #[arg(long)]
    out: Option<PathBuf>,
    /// A label for the rows, such as the name of the change being tested.
    #[arg(long, default_value = "-")]
    label: String,
    #[command(flatten)]
    common: CommonArgs,
}

fn parse_loss(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|loss| (0.0..=100.0).contains(loss)).ok_or("expected a number from 0 to 100")
}

fn parse_positive(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|ms: &f64| ms.is_finite() && *ms > 0.0).ok_or("expected a positive number")
}

impl Args {
    /// Runs the measurements, and saves the report after each of them. `name` is the default stem of its files.
    ///
    /// # Errors
    /// Fails if a lab or benchmark fails, or if the report cannot be written.
    pub(crate) fn run(&self, dir: &Path, name: &str) -> Result<(), String> {
        let mut config = self.common.lab_config(NODES, self.storage)?;
        let kind = if self.atomic { "atomic=true" } else { "conflict=last-write-wins" };
        config.cluster.settings.insert(0, format!("namespaces.default.{kind}"));
        for rtt in &self.rtt {
            for loss in &self.losses {
                config.prepare_for(&self.links(*rtt, *loss)?)?;
            }
        }
        let mut report = Report {
            path: self.out.clone().unwrap_or_else(|| format!("netem-results/{name}.tsv").into()),
            label: self.label.clone(),
            rate: self.rate,
            seconds: self.seconds,
            value_size: self.value_size,
            storage: self.storage.name(),
            burst_ms: self.burst,
            jitter_ms: self.jitter,
            atomic: self.atomic,
            tcp_congestion_control: None,
            points: Vec::new(),
        };

        for (index, rtt) in self.rtt.iter().enumerate() {
            let dir = dir.join(index.to_string());
            if self.what.iter().any(|workload| *workload != Workload::Redis) {
                self.measure_dynamomini(&config, &dir, *rtt, &mut report)?;
            }
            if self.what.contains(&Workload::Redis) {
                self.measure_redis(&LabConfig { bare: true, ..config.clone() }, &dir, *rtt, &mut report)?;
            }
        }
        print_line(&format!("\n{}", report.markdown()));
        print_line(&format!("The results are in {}.{{md,json,svg}}.", report.path.with_extension("").display()));
        Ok(())
    }

    fn measure_dynamomini(&self, config: &LabConfig, dir: &Path, rtt: f64, report: &mut Report) -> Result<(), String> {
        let mut lab = Lab::new(config, &dir.join("dynamomini"))?;
        let keys = KEYS.to_string();
        let size = self.value_size.to_string();
        let rate = format!("{}/s", self.rate);
        bench::preload(&lab, KEYS, &size)?;
        lab.perform(&self.links(rtt, 0.0)?)?;
        print_line(&format!("waiting {LINK_ADAPTATION_TIME:?} for the nodes to adapt to a round trip of {rtt} ms"));
        sleep(LINK_ADAPTATION_TIME);

        for loss in &self.losses {
            for workload in self.what.iter().filter(|workload| **workload != Workload::Redis) {
                let load = |lab: &Lab, seconds: u32| {
                    let duration = format!("{seconds}s");
                    let load = ["--node", "n1", "--mix", workload.name(), "--rate", &rate, "--duration", &duration];
                    bench::start(lab, 0, &[&load[..], &["--blind", "--keys", &keys, "--value-size", &size]].concat())?
                        .wait()
                };
                report.add(self.measure(&mut lab, *workload, rtt, *loss, load)?)?;
            }
        }
        drop(lab);
        net::delete_namespaces(NODES)
    }

    fn measure_redis(&self, config: &LabConfig, dir: &Path, rtt: f64, report: &mut Report) -> Result<(), String> {
        let mut lab = Lab::new(config, &dir.join("redis"))?;
        let servers = start_redis_servers(lab.dir(), self.storage != Storage::Memory)?;
        let mut read_setting = net::inside(0, Path::new("cat"));
        read_setting.arg("/proc/sys/net/ipv4/tcp_congestion_control");
        report.tcp_congestion_control = Some(shell::run_with_input(read_setting, "")?.trim().to_owned());

        let executable = std::env::current_exe().map_err(|error| error.to_string())?;
        let load = |_: &Lab, seconds: u32| {
            let mut command = net::inside(0, &executable);
            let [rate, seconds, size] = [self.rate, seconds, self.value_size].map(|number| number.to_string());
            command.args(["redis-load", "--rate", &rate, "--seconds", &seconds, "--size", &size]);
            let output = shell::run_with_input(command, "")?;
            let output = serde_json::from_str(&output).map_err(|error| format!("{error}: {output}"))?;
            bench::parse_report(&output).ok_or_else(|| format!("invalid redis-load report: {output}"))
        };
        for loss in &self.losses {
            report.add(self.measure(&mut lab, Workload::Redis, rtt, *loss, load)?)?;
        }
        drop(lab);
        drop(servers);
        net::delete_namespaces(NODES)
    }

    /// Measures one point after a warm-up. `load` runs the workload for a number of seconds.
    fn measure(
        &self,
        lab: &mut Lab,
        workload: Workload,
        rtt_ms: f64,
        loss_percent: f64,
        load: impl Fn(&Lab, u32) -> Result<BenchResult, String>,
    ) -> Result<Point, String> {
        lab.perform(&self.links(rtt_ms, loss_percent)?)?;
        load(lab, WARM_UP_SECONDS)?;
        lab.net.reset_counters()?;
        let result = load(lab, self.seconds)?;
        let stats = lab.net.stats()?;
        let point = Point {
            workload,
            rtt_ms,
            loss_percent,
            p50_ms: result.p50,
            p99_ms: result.p99,
            p99_9_ms: result.p99_9,
            errors: result.errors,
            not_begun: result.not_begun,
            unmodelled: stats.unmodelled,
            late_p99_us: stats.emulator.as_ref().map_or(0, |report| report.late_us.p99),
        };
        print_line(&point.to_string());
        Ok(point)
    }

    /// Returns the action that shapes all links for one measurement.
    fn links(&self, rtt: f64, loss: f64) -> Result<Action, String> {
        let delay = rtt / 2.0;
        let jitter = match self.jitter {
            Some(jitter) if jitter > delay => {
                return Err(format!("--jitter {jitter} exceeds half of the round trip of {rtt} ms"));
            }
            // A link with a rate does not reorder packets.
            Some(jitter) => format!(" {jitter}ms rate 1gbit"),
            None => String::new(),
        };
        let burst = self.burst.map(|burst| format!(" burst {burst}ms")).unwrap_or_default();
        let line = format!("apply delay {delay}ms{jitter} loss {loss}%{burst} limit 20000");
        actions::parse(&line, Hosts::without_client(NODES), &[])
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

/// Starts a Redis server in each namespace. The first is the primary and the others are its replicas.
fn start_redis_servers(dir: &Path, is_durable: bool) -> Result<RedisServers, String> {
    let mut servers = RedisServers(Vec::new());
    for node in 0..NODES {
        let node_dir = dir.join(groups::name(node));
        std::fs::create_dir_all(&node_dir).map_err(|error| format!("{}: {error}", node_dir.display()))?;
        let replica_arguments = ["--replicaof", "n1", "6379"];
        let arguments: &[&str] = if node == 0 { &[] } else { &replica_arguments };
        let durability = ["--appendonly", if is_durable { "yes" } else { "no" }, "--appendfsync", "always"];
        let arguments = [&["--bind", "*", "--repl-diskless-sync-delay", "0"], &durability, arguments].concat();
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

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        sweep: Args,
    }

    #[test]
    fn options_shape_the_links() {
        let spec = |line: &str| match Command::parse_from(line.split(' ')).sweep.links(50.0, 10.0)? {
            Action::Shape(mut directions) => Ok(directions.remove(0).2),
            other => Err(format!("{other:?}")),
        };
        assert_eq!(spec("sweep").unwrap(), "delay 25ms loss 10% limit 20000");
        let both = "delay 25ms 5ms rate 1gbit loss 10% burst 2.5ms limit 20000";
        assert_eq!(spec("sweep --burst 2.5 --jitter 5").unwrap(), both);
        assert!(spec("sweep --jitter 26").unwrap_err().contains("half of the round trip"));
    }
}
