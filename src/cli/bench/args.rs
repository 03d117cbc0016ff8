//! The arguments of `bench`, `bench load` and `bench check`.

use std::path::PathBuf;
use std::time::Duration;

use dynamomini_bench::distribution::KeyDistribution;
use dynamomini_bench::mix::Mix;
use dynamomini_bench::schedule::{Length, RunPlan};
use dynamomini_bench::workload::Workload;
use dynamomini_model::types::{Invalid, parse_duration};

use crate::bench::data::DataArgs;
use crate::bench::{check, load, run};
use crate::connect::Connect;
use crate::{Context, Usage, limits};

/// The defaults of `--in-flight`, for a closed loop (a run without `--rate`) and for an open loop (a run with it).
const IN_FLIGHT_CLOSED: usize = 64;
const IN_FLIGHT_OPEN: usize = 1_024;
/// The length of a run without `--duration` or `--count`.
const DEFAULT_DURATION: Duration = Duration::from_secs(10);
/// Every value that a run writes contains a write number. A run's first write number is the wall-clock time in
/// milliseconds, shifted left by this many bits. That leaves about four million numbers per millisecond, so different
/// runs never use the same numbers.
const WRITE_NUMBER_SHIFT: u32 = 22;

/// Arguments of `bench`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, after_help = HELP)]
pub(crate) struct Args {
    #[command(flatten)]
    load: RunArgs,
    #[command(flatten)]
    connect: Connect,
    #[command(subcommand)]
    command: Option<Command>,
}

const HELP: &str = "--mix accepts put, get, mixed (half puts and half gets), or a YCSB core workload from ycsb-a to \
ycsb-f. It also accepts a list of weighted operations, such as get=90,put=10. The operations in such a list are get, \
put, insert, scan and rmw (read-modify-write). A scan reads up to 100 keys with a common prefix. Before you run a \
benchmark, create the keys with `bench load`.

By default the load is a closed loop: each operation starts when another finishes, so a stalled cluster receives less \
load. --rate selects an open loop, in which operations are scheduled at fixed times. Latency is then measured from the \
scheduled time, so a stall adds to the latency of every delayed operation. After the run ends, overdue operations \
may still start during a grace period, whose length is --timeout. Operations that are still waiting after the grace \
period are reported as not started.

A namespace can keep several concurrent values of a key, called siblings. In such a namespace, a write must carry a \
causal context to replace the old value. A causal context is a token from an earlier read or write of the key. With \
each write, the benchmark therefore sends the last context that it received for that key. If the mix includes put, up \
to a million keys are read before the run to get their contexts. Concurrent writes to one key still become siblings. \
--blind omits both the contexts and the initial reads.

The reported latencies are those of successful operations. Failed operations are reported in a separate row. The exit \
status is 1 if any operation failed. For a `dev` cluster, the nodes' CPU time and memory are reported too. Ctrl-C ends \
the run early and prints the report.

With --json: {\"mix\", \"distribution\", \"keys\", …, \"interrupted\", \"seconds\", \"all\": {\"operations\", \"per_second\", \
\"mean\", \"min\", \"p50\", \"p90\", \"p99\", \"p99_9\", \"max\"}, \"kinds\": {KIND: like \"all\"}, \"failed\": like \"all\", \"errors\", \
\"error_kinds\": {KIND: {\"count\", \"example\"}}, \"not_begun\", \"missing\", \"siblings\", \"settled\", \"contexts_refused\", \
\"requests\": {\"sent\", \"hedges\", \"failovers\", \"retries\", \"turned_away\"}, \
\"processes\": [{\"node\", \"program\", \"pid\", \"cpu_s\", \"rss_bytes\"}], \"node_cpu_s_per_1000\", \"own_cpu_s_per_1000\", \
\"own_rss_bytes\", \"timeline\": [{\"at_s\", \"per_second\", \"errors\", \"p50\", \"p99\", \"max\"}]}. All latencies are in \
milliseconds.

not_begun         scheduled operations that never started
missing           reads that found no value
siblings          reads that found siblings
settled           writes for which the key was read first, so that the write could replace its
                  siblings
contexts_refused  causal contexts that were not cached because the cache was full
turned_away       requests that an overloaded node rejected
*_cpu_s_per_1000  CPU seconds per 1000 successful operations, for all nodes (node_) or for the
                  benchmark itself (own_)

Examples:
  dynamomini bench load --keys 100000 --value-size 1KiB
  dynamomini bench --mix ycsb-b --duration 30s --in-flight 128 --clients 4
  dynamomini bench --mix get=90,put=10 --rate 5000/s --plot latency.svg
  dynamomini bench --mix put --distribution zipf:0.8 --value-size uniform:100..2000 -w all --json
  dynamomini bench check --keys 100000 --value-size 1KiB --every-node";

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Write a test data set, replacing the current values of its keys.
    Load(load::Args),
    /// Read a test data set and verify every byte.
    Check(check::Args),
}

#[derive(Debug, clap::Args)]
struct RunArgs {
    /// The mix of operations, such as get, put, ycsb-b or get=90,put=10. All forms are described below.
    #[arg(long, default_value = "mixed")]
    mix: Mix,
    #[command(flatten)]
    data: DataArgs,
    /// How keys are chosen: uniform, sequential, zipf (a few keys are hot) or latest (the newest keys are hot). zipf
    /// and latest accept a skew, as in zipf:0.8. Defaults to uniform. With a YCSB mix, defaults to the distribution of
    /// that workload.
    #[arg(long, value_name = "DISTRIBUTION")]
    distribution: Option<KeyDistribution>,
    /// The maximum number of concurrent operations across all clients. Defaults to 64, or to 1024 with --rate.
    #[arg(long, value_name = "NUMBER", value_parser = count(limits::BENCH_IN_FLIGHT_MAX))]
    in_flight: Option<u64>,
    /// The number of clients, each with its own connections.
    #[arg(long, value_name = "NUMBER", default_value_t = 1, value_parser = count(limits::BENCH_CLIENTS_MAX))]
    clients: u64,
    /// The length of the run, such as 30s or 5m. Defaults to 10s unless --count is given.
    #[arg(long, value_name = "DURATION", conflicts_with = "count", value_parser = nonzero_duration)]
    duration: Option<Duration>,
    /// Stop after this many operations.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// The warm-up time, which is not measured.
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration)]
    warmup: Duration,
    /// Start operations at this fixed rate, regardless of response times (an open loop).
    #[arg(long, value_name = "NUMBER/s", value_parser = rate)]
    rate: Option<u64>,
    /// Write without causal contexts. If the namespace keeps concurrent values (siblings), each write then adds a value
    /// instead of replacing the old value.
    #[arg(long)]
    blind: bool,
    /// Do not resend a request to another node when the first node is slow (hedging) or unresponsive (failover).
    #[arg(long)]
    no_hedging: bool,
    /// Write a plot of latency and throughput over time to this file.
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
}

/// Returns a parser for a count from 1 to `max`.
fn count(max: usize) -> clap::builder::RangedU64ValueParser<u64> {
    clap::value_parser!(u64).range(1..=u64::try_from(max).unwrap_or(u64::MAX))
}

fn nonzero_duration(text: &str) -> Result<Duration, Invalid> {
    match parse_duration(text)? {
        Duration::ZERO => Err(Invalid::new("duration", text, "more than 0")),
        span => Ok(span),
    }
}

fn rate(text: &str) -> Result<u64, Invalid> {
    let number = text.strip_suffix("/s").unwrap_or(text).trim().parse::<u64>().ok();
    number.filter(|rate| (1..=limits::BENCH_RATE_MAX).contains(rate)).ok_or_else(|| {
        Invalid::new("rate", text, format!("1 to {} operations per second, such as 5000/s", limits::BENCH_RATE_MAX))
    })
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        match self.command {
            Some(Command::Load(load)) => load.run(context),
            Some(Command::Check(check)) => check.run(context),
            None => {
                let config = self.load.into_config(context.env.wall_ms())?;
                run::run(context, self.connect, config)
            }
        }
    }
}

impl RunArgs {
    fn into_config(self, now_ms: u64) -> Result<run::RunConfig, Usage> {
        let Self {
            mix,
            data,
            distribution,
            in_flight,
            clients,
            duration,
            count,
            warmup,
            rate,
            blind,
            no_hedging,
            plot,
        } = self;
        let default = if rate.is_some() { IN_FLIGHT_OPEN } else { IN_FLIGHT_CLOSED };
        let clients = usize::try_from(clients).unwrap_or(usize::MAX);
        let in_flight = in_flight.map_or(default.max(clients), |count| usize::try_from(count).unwrap_or(usize::MAX));
        if in_flight < clients {
            return Err(Usage(format!("--in-flight {in_flight} is less than the number of clients ({clients})")));
        }
        let length = count.map_or(Length::Time(duration.unwrap_or(DEFAULT_DURATION)), Length::Count);
        let workload = Workload {
            data: data.data()?,
            distribution: distribution.unwrap_or_else(|| mix.distribution()),
            mix,
            keys: data.keys,
            first_write: now_ms << WRITE_NUMBER_SHIFT,
        };
        let plan = RunPlan { in_flight, rate, warmup, length, grace: Duration::ZERO };
        Ok(run::RunConfig { workload, plan, clients, blind, hedging: !no_hedging, plot })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_rates() {
        assert_eq!((rate("5000"), rate("5000/s")), (Ok(5_000), Ok(5_000)));
        for bad in ["0", "x", "5/m", "99999999999", "-1"] {
            assert!(rate(bad).is_err(), "{bad:?} was accepted");
        }
    }
}
