//! `dynamomini top`: live request rates, latencies and resource usage per node.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use clap::ValueEnum;
use dynamomini_common::meter::Distribution;
use dynamomini_common::meter::quantity::bytes;
use dynamomini_doctor::Examination;
use dynamomini_model::types::NodeName;
use dynamomini_wire::examine::NodeReport;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::collect::StatusResponse;
use crate::connect::Connect;
use crate::rates::Rates;
use crate::redraw::Frame;
use crate::status::{problems, store_cells};
use crate::table::{row, table};
use crate::{Context, collect, redraw};

const LEGEND: &str = "Latencies are p50/p99. READ and WRITE are those of the storage engine.\n";

/// Arguments of `top`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "All rates and latencies are measured over the last refresh interval. Latencies are shown as p50/p99, \
in milliseconds. They are estimated from histogram buckets and may be off by up to 50%. A value that is \
unknown is shown as \"-\". The row ALL covers the nodes whose rates are known. STATE is the same as in `status`.

PUT/S, GET/S       keys that clients wrote or read through the node, per second
SCAN/S             pages of scan results returned per second
PEER/S             replica requests received from other nodes per second
FAIL/S             requests that failed to reach a quorum, per second
PUT MS, GET MS     request latency, measured on the node
READ MS, WRITE MS  latency of calls to the storage engine; one call may serve many requests
CONNS, BUSY        the number of open connections (CONNS) and of requests in flight (BUSY)
CPU                CPU usage in percent of one core

Examples:
  dynamomini top
  dynamomini top --sort p99 --interval 5s
  dynamomini top --json --count 10"
)]
pub(crate) struct Args {
    /// The refresh interval, such as 500ms or 5s.
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = redraw::interval)]
    interval: Duration,
    /// The sort order.
    #[arg(long, value_enum, value_name = "COLUMN", default_value = "name")]
    sort: Sort,
    /// Stop after this many refreshes.
    #[arg(long, value_name = "NUMBER")]
    count: Option<u64>,
    #[command(flatten)]
    connect: Connect,
}

/// The sort order of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Sort {
    /// By name.
    Name,
    /// Most operations first.
    Ops,
    /// Highest p99 latency first.
    P99,
    /// Highest CPU usage first.
    Cpu,
    /// Most memory first.
    Rss,
    /// Most keys first.
    Keys,
}

/// A node's status and its rates during one interval.
struct NodeSample {
    report: StatusResponse,
    rates: Option<Rates>,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { interval, sort, count, connect } = self;
        connect.run(context, async |client, _| {
            let mut before: BTreeMap<NodeName, (Instant, NodeReport)> = BTreeMap::new();
            let mut is_first = true;
            redraw::run(context, interval, count, async || {
                let timeout = redraw::timeout_for(interval);
                let (view, reports) = collect::statuses(client, timeout).await;
                let now = Instant::now();
                let examination = collect::examine_statuses(client, timeout, &view, &reports).await;
                let sample = |report: StatusResponse| {
                    let status = report.1.as_ref().ok();
                    let rates = status.and_then(|status| {
                        let (sampled_at, before) = before.get(&status.node)?;
                        Rates::between(before, status, now.saturating_duration_since(*sampled_at))
                    });
                    NodeSample { report, rates }
                };
                let mut samples: Vec<NodeSample> = reports.into_iter().map(sample).collect();
                for status in samples.iter().filter_map(|sample| sample.report.1.as_ref().ok()) {
                    before.insert(status.node.clone(), (now, status.clone()));
                }
                sort.apply(&mut samples);
                // Rates are computed from two consecutive samples, so there is nothing to show after the first sample.
                let has_baseline = !std::mem::take(&mut is_first);
                has_baseline.then(|| Frame {
                    object: object(&samples, &examination, interval),
                    text: text(&samples, &examination),
                })
            })
            .await
        })
    }
}

impl Sort {
    fn apply(self, samples: &mut [NodeSample]) {
        let usage = |sample: &NodeSample| sample.report.1.as_ref().ok().and_then(|status| status.stats.process);
        let rates = |sample: &NodeSample| sample.rates.clone().unwrap_or_default();
        // `f64` is not `Ord`, so convert to a type that is.
        let sort_key = |number: f64| Duration::try_from_secs_f64(number).unwrap_or_default();
        match self {
            Self::Name => samples.sort_by(|a, b| a.report.0.name.cmp(&b.report.0.name)),
            Self::Ops => samples.sort_by_key(|sample| Reverse(sort_key(rates(sample).operations()))),
            Self::P99 => samples.sort_by_key(|sample| Reverse(rates(sample).max_p99())),
            Self::Cpu => samples.sort_by_key(|sample| Reverse(rates(sample).cores.map(sort_key))),
            Self::Rss => samples.sort_by_key(|sample| Reverse(usage(sample).map(|usage| usage.resident))),
            Self::Keys => {
                samples.sort_by_key(|sample| Reverse(sample.report.1.as_ref().ok().map(|status| status.storage.keys)))
            }
        }
    }
}

fn text(samples: &[NodeSample], examination: &Examination) -> String {
    let head = [
        "NODE", "STATE", "PUT/S", "GET/S", "SCAN/S", "PEER/S", "FAIL/S", "PUT MS", "GET MS", "READ MS", "WRITE MS",
        "KEYS", "BYTES", "HINTS", "CONNS", "BUSY", "CPU", "RSS",
    ];
    let mut rows = vec![row(head)];
    let mut total: Option<Rates> = None;
    for NodeSample { report: (member, response), rates } in samples {
        let mut line = row([member.name.as_str(), &examination.state(&member.name).to_string()]);
        line.extend(response.iter().flat_map(|status| cells(status, rates.as_ref())));
        rows.push(line);
        if let Some(rates) = rates {
            let sum = total.get_or_insert_default();
            sum.puts += rates.puts;
            sum.gets += rates.gets;
            sum.scans += rates.scans;
            sum.put.merge(&rates.put);
            sum.get.merge(&rates.get);
        }
    }
    let [puts, gets, scans, put, get] = total.map_or_else(
        || ["-"; 5].map(str::to_owned),
        |sum| [rate(sum.puts), rate(sum.gets), rate(sum.scans), millis(&sum.put), millis(&sum.get)],
    );
    rows.push(row(["ALL", "", &puts, &gets, &scans, "", "", &put, &get]));
    format!("{}{LEGEND}{}", table(&rows), problems(examination))
}

fn cells(status: &NodeReport, rates: Option<&Rates>) -> Vec<String> {
    let number = |field: fn(&Rates) -> f64| rates.map_or_else(|| "-".to_owned(), |rates| rate(field(rates)));
    let latency =
        |field: fn(&Rates) -> &Distribution| rates.map_or_else(|| "-".to_owned(), |rates| millis(field(rates)));
    let cores = rates.and_then(|rates| rates.cores);
    let [keys, size, hints] = store_cells(status);
    row([
        &number(|rates| rates.puts),
        &number(|rates| rates.gets),
        &number(|rates| rates.scans),
        &number(|rates| rates.replica),
        &number(|rates| rates.failures),
        &latency(|rates| &rates.put),
        &latency(|rates| &rates.get),
        &latency(|rates| &rates.read),
        &latency(|rates| &rates.write),
        &keys,
        &size,
        &hints,
        &status.stats.connections.to_string(),
        &status.stats.in_flight.to_string(),
        &cores.map_or_else(|| "-".to_owned(), |cores| format!("{:.0}%", cores * 100.0)),
        &status.stats.process.map_or_else(|| "-".to_owned(), |usage| bytes(usage.resident)),
    ])
}

fn rate(per_second: f64) -> String {
    if per_second > 0.0 && per_second < 10.0 { format!("{per_second:.1}") } else { format!("{per_second:.0}") }
}

/// Formats the p50 and p99 latencies in milliseconds.
fn millis(samples: &Distribution) -> String {
    let show = |per_mille| samples.per_mille(per_mille).map(|latency| format!("{:.1}", latency.as_secs_f64() * 1e3));
    match (show(500), show(990)) {
        (Some(median), Some(high)) => format!("{median}/{high}"),
        _ => "-".to_owned(),
    }
}

fn object(samples: &[NodeSample], examination: &Examination, interval: Duration) -> Value {
    let nodes = samples.iter().map(|NodeSample { report: (member, response), rates }| match response {
        Err(error) => json!({"id": member.name.as_str(), "reachable": false, "state": "unreachable", "error": error}),
        Ok(status) => json!({
            "id": member.name.as_str(),
            "reachable": true,
            "state": examination.state(&member.name).to_string(),
            "rates": rates.as_ref().map(Rates::object),
            "keys": status.storage.has_size().then_some(status.storage.keys),
            "bytes": status.storage.has_size().then_some(status.storage.bytes),
            "hints": status.hints,
            "hints_counted": status.stats.hints_counted,
            "connections": status.stats.connections,
            "in_flight": status.stats.in_flight,
            "pid": status.stats.process.map(|usage| usage.pid),
            "rss_bytes": status.stats.process.map(|usage| usage.resident),
            "not_ready": status.not_ready_texts(),
        }),
    });
    json!({"interval_s": interval.as_secs_f64(), "nodes": nodes.collect::<Vec<_>>()})
}
