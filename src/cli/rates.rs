//! Computes a node's rates and latencies from two status reports. This module does no I/O and reads no clock.

use std::time::Duration;

use dynamomini_common::meter::Distribution;
use dynamomini_wire::examine::NodeReport;
use serde_json::{Value, json};

/// A node's activity during one interval.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Rates {
    /// Keys written per second.
    pub(crate) puts: f64,
    /// Keys read per second.
    pub(crate) gets: f64,
    /// Pages scanned per second.
    pub(crate) scans: f64,
    /// Requests from other coordinators per second.
    pub(crate) replica: f64,
    /// Quorum failures per second.
    pub(crate) failures: f64,
    /// CPU usage in cores.
    pub(crate) cores: Option<f64>,
    /// Put latency.
    pub(crate) put: Distribution,
    /// Get latency.
    pub(crate) get: Distribution,
    /// Storage read latency.
    pub(crate) read: Distribution,
    /// Storage write latency.
    pub(crate) write: Distribution,
}

impl Rates {
    /// Returns the activity between two reports, or `None` if the node restarted between them.
    pub(crate) fn between(before: &NodeReport, after: &NodeReport, elapsed: Duration) -> Option<Self> {
        let pid = |status: &NodeReport| status.stats.process.map(|usage| usage.pid);
        if after.uptime_s < before.uptime_s || pid(after) != pid(before) || elapsed.is_zero() {
            return None;
        }
        let seconds = elapsed.as_secs_f64();
        let counter = |status: &NodeReport, name: &str| {
            status.stats.counters.iter().find(|(counter, _)| counter == name).map_or(0, |(_, count)| *count)
        };
        let rate = |name| counter(after, name).saturating_sub(counter(before, name)) as f64 / seconds;
        let request = |kind| since(&before.stats.requests, &after.stats.requests, kind);
        let storage = |call| since(&before.stats.storage, &after.stats.storage, call);
        let replica: u64 = ["apply", "fetch", "fetch_page", "upkeep"].iter().map(|kind| request(kind).count()).sum();
        let cores = before.stats.process.zip(after.stats.process);
        Some(Self {
            puts: rate("puts"),
            gets: rate("gets"),
            scans: rate("scans"),
            replica: replica as f64 / seconds,
            failures: rate("quorum_failures"),
            cores: cores.map(|(before, after)| after.cpu.saturating_sub(before.cpu).as_secs_f64() / seconds),
            put: request("put"),
            get: request("get"),
            read: storage("read"),
            write: storage("write"),
        })
    }

    /// Returns client operations per second.
    pub(crate) fn operations(&self) -> f64 {
        self.puts + self.gets + self.scans
    }

    /// Returns the larger of the put and get p99 latencies.
    pub(crate) fn max_p99(&self) -> Duration {
        self.put.per_mille(990).max(self.get.per_mille(990)).unwrap_or_default()
    }

    /// Returns the rates as JSON.
    pub(crate) fn object(&self) -> Value {
        json!({
            "puts_per_s": self.puts,
            "gets_per_s": self.gets,
            "scans_per_s": self.scans,
            "replica_requests_per_s": self.replica,
            "quorum_failures_per_s": self.failures,
            "cpu_cores": self.cores,
            "put": latency(&self.put),
            "get": latency(&self.get),
            "storage_read": latency(&self.read),
            "storage_write": latency(&self.write),
        })
    }
}

/// Returns the samples that were added to the distribution called `name` between the reports `before` and `after`.
fn since(before: &[(String, Distribution)], after: &[(String, Distribution)], name: &str) -> Distribution {
    let find =
        |all: &[(String, Distribution)]| all.iter().find(|(kind, _)| kind == name).map(|(_, samples)| samples.clone());
    find(after).unwrap_or_default().since(&find(before).unwrap_or_default())
}

fn latency(samples: &Distribution) -> Value {
    let micros = |per_mille| samples.per_mille(per_mille).and_then(|latency| u64::try_from(latency.as_micros()).ok());
    json!({"count": samples.count(), "p50_us": micros(500), "p99_us": micros(990)})
}

#[cfg(test)]
mod tests {
    use dynamomini_common::meter::Histogram;
    use dynamomini_model::types::NodeName;
    use dynamomini_wire::examine::NodeStats;
    use dynamomini_wire::status::ProcessUsage;

    use super::*;

    fn status(uptime_s: u64, puts: u64, histogram: &Histogram, cpu: Duration) -> NodeReport {
        let stats = NodeStats {
            counters: vec![("puts".to_owned(), puts)],
            process: Some(ProcessUsage { pid: 7, cpu, ..ProcessUsage::default() }),
            requests: vec![("put".to_owned(), histogram.read())],
            ..NodeStats::default()
        };
        NodeReport { uptime_s, stats, ..NodeReport::new(NodeName::new("n1").unwrap()) }
    }

    #[test]
    fn rates_cover_only_the_interval() {
        let histogram = Histogram::default();
        histogram.record(Duration::from_secs(5));
        let before = status(10, 100, &histogram, Duration::from_secs(3));
        for _ in 0..50 {
            histogram.record(Duration::from_millis(1));
        }
        let after = status(12, 150, &histogram, Duration::from_secs(4));
        let rates = Rates::between(&before, &after, Duration::from_secs(2)).unwrap();
        assert_eq!((rates.puts, rates.gets, rates.operations(), rates.cores), (25.0, 0.0, 25.0, Some(0.5)));
        assert_eq!(rates.put.count(), 50);
        assert!(rates.max_p99() < Duration::from_millis(2), "{:?}", rates.max_p99());
        assert_eq!(Rates::between(&after, &before, Duration::from_secs(2)), None, "the node restarted");
    }
}
