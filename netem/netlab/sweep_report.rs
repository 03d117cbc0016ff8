//! The results of the `sweep` subcommand, and their files.

use std::fmt;
use std::io::Write as _;
use std::path::PathBuf;

use serde::Serialize;

use crate::plot::{self, Line, Panel};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Workload {
    Put,
    Get,
    /// `SET` and `WAIT 1` on Redis.
    Redis,
}

impl Workload {
    /// Returns the name in arguments and files.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Redis => "redis",
        }
    }

    fn colour(self) -> &'static str {
        match self {
            Self::Put => "#1b6ca8",
            Self::Get => "#56b4e9",
            Self::Redis => "#d95f02",
        }
    }
}

/// One measurement. The latencies are `None` if no operation has succeeded.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Point {
    pub(crate) workload: Workload,
    pub(crate) rtt_ms: f64,
    pub(crate) loss_percent: f64,
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
    pub(crate) p99_9_ms: Option<f64>,
    pub(crate) errors: u64,
    /// The operations that were not sent, because too many were in flight.
    pub(crate) not_begun: u64,
    /// The packets that the lab has dropped unintentionally.
    pub(crate) unmodelled: u64,
    /// The p99 of the emulator's timing error.
    pub(crate) late_p99_us: u64,
}

impl Point {
    /// Formats the p50, p99 and p99.9 as multiples of the round-trip time.
    fn round_trips(&self) -> [String; 3] {
        let format = |ms: Option<f64>| ms.map_or_else(|| "-".to_owned(), |ms| format!("{:.2}", ms / self.rtt_ms));
        [self.p50_ms, self.p99_ms, self.p99_9_ms].map(format)
    }

    fn failures(&self) -> u64 {
        self.errors + self.not_begun
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { rtt_ms, loss_percent, errors, not_begun, unmodelled, late_p99_us, .. } = self;
        let [p50, p99, p99_9] = self.round_trips();
        write!(
            f,
            "{} at {rtt_ms} ms and {loss_percent}% loss: p50 {p50}, p99 {p99}, p99.9 {p99_9} round trips; {errors} errors, \
             {not_begun} not begun; unmodelled {unmodelled}, late p99 {late_p99_us} us",
            self.workload.name()
        )
    }
}

/// The parameters and results of one run.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    /// The TSV file, which collects the points of all runs.
    #[serde(skip)]
    pub(crate) path: PathBuf,
    pub(crate) label: String,
    pub(crate) rate: u32,
    pub(crate) seconds: u32,
    pub(crate) value_size: u32,
    pub(crate) storage: &'static str,
    /// The mean duration of a burst of losses, or `None` for independent loss.
    pub(crate) burst_ms: Option<f64>,
    pub(crate) jitter_ms: Option<f64>,
    pub(crate) atomic: bool,
    /// The algorithm that Redis has used, if it was measured.
    pub(crate) tcp_congestion_control: Option<String>,
    pub(crate) points: Vec<Point>,
}

impl Report {
    /// Adds a point and updates all files, so that an interrupted run keeps its results.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub(crate) fn add(&mut self, point: Point) -> Result<(), String> {
        self.append_row(&point).map_err(|error| format!("{}: {error}", self.path.display()))?;
        self.points.push(point);

        let json = serde_json::to_string_pretty(self).map_err(|error| error.to_string())?;
        for (extension, contents) in [("json", json + "\n"), ("md", self.markdown()), ("svg", self.plot())] {
            let path = self.path.with_extension(extension);
            // `--out` may have one of these extensions itself.
            if path != self.path {
                std::fs::write(&path, contents).map_err(|error| format!("{}: {error}", path.display()))?;
            }
        }
        Ok(())
    }

    fn append_row(&self, point: &Point) -> std::io::Result<()> {
        if let Some(dir) = self.path.parent() {
            std::fs::create_dir_all(dir)?;
        }
        let is_new = !self.path.exists();
        let mut file = std::fs::File::options().create(true).append(true).open(&self.path)?;
        if is_new {
            let header = "label\twhat\trtt_ms\tloss_percent\trate\tp50_rtt\tp99_rtt\tp99_9_rtt\terrors\tnot_begun\tunmodelled\tlate_p99_us";
            writeln!(file, "{header}")?;
        }

        let Point { rtt_ms, loss_percent, errors, not_begun, unmodelled, late_p99_us, .. } = point;
        let Self { label, rate, .. } = self;
        let workload = point.workload.name();
        let latencies = point.round_trips().join("\t");
        writeln!(
            file,
            "{label}\t{workload}\t{rtt_ms}\t{loss_percent}\t{rate}\t{latencies}\t{errors}\t{not_begun}\t{unmodelled}\t{late_p99_us}"
        )
    }

    fn title_of(&self, workload: Workload) -> String {
        match (workload, &self.tcp_congestion_control) {
            (Workload::Redis, Some(algorithm)) => format!("Redis SET and WAIT 1 (TCP {algorithm})"),
            (Workload::Redis, None) => "Redis SET and WAIT 1".to_owned(),
            (Workload::Put | Workload::Get, _) if self.atomic => format!("DynamoMini atomic {}", workload.name()),
            (Workload::Put | Workload::Get, _) => format!("DynamoMini {}", workload.name()),
        }
    }

    /// Describes the loss and the jitter.
    fn link_description(&self) -> String {
        let burst = self.burst_ms.map(|ms| format!(", in bursts of {ms} ms")).unwrap_or_default();
        let jitter = self.jitter_ms.map(|ms| format!(", with a jitter of {ms} ms")).unwrap_or_default();
        format!("Packet loss in each direction{burst}{jitter}")
    }

    /// Returns the points in the order of their round-trip times and losses.
    fn sorted_points(&self) -> Vec<&Point> {
        let mut points: Vec<&Point> = self.points.iter().collect();
        points.sort_by(|a, b| a.rtt_ms.total_cmp(&b.rtt_ms).then(a.loss_percent.total_cmp(&b.loss_percent)));
        points
    }

    /// Formats the results as a table.
    pub(crate) fn markdown(&self) -> String {
        let Self { rate, seconds, value_size, storage, .. } = self;
        let mut lines = vec![
            format!(
                "{rate} operations per second for {seconds} s, with values of {value_size} bytes and {storage} storage."
            ),
            format!("{}. Latencies are in round trips.\n", self.link_description()),
            "| Operation | Round trip (ms) | Loss (%) | p50 | p99 | p99.9 | Errors |".to_owned(),
            "|---|--:|--:|--:|--:|--:|--:|".to_owned(),
        ];
        for point in self.sorted_points() {
            let Point { rtt_ms, loss_percent, .. } = point;
            let title = self.title_of(point.workload);
            let latencies = point.round_trips().join(" | ");
            lines.push(format!("| {title} | {rtt_ms} | {loss_percent} | {latencies} | {} |", point.failures()));
        }
        if self.points.iter().any(|point| point.unmodelled > 0) {
            lines.push("\nThe lab has dropped packets unintentionally. Repeat the run on an idle machine.".to_owned());
        }
        lines.join("\n") + "\n"
    }

    /// Draws the p99 and the errors against the loss, with a row for each round-trip time.
    fn plot(&self) -> String {
        let operations = f64::from(self.rate) * f64::from(self.seconds);
        let mut rows = Vec::new();
        for points in self.sorted_points().chunk_by(|a, b| a.rtt_ms.total_cmp(&b.rtt_ms).is_eq()) {
            let lines = |value: &dyn Fn(&Point) -> Option<f64>| {
                let mut lines = Vec::new();
                for workload in [Workload::Redis, Workload::Get, Workload::Put] {
                    let measured = points.iter().filter(|point| point.workload == workload);
                    let points: Vec<(f64, f64)> =
                        measured.filter_map(|point| Some((point.loss_percent, value(point)?))).collect();
                    if !points.is_empty() {
                        lines.push(Line { label: self.title_of(workload), colour: workload.colour(), points });
                    }
                }
                lines
            };
            let rtt_ms = points[0].rtt_ms;
            let latency = lines(&|point| Some(point.p99_ms? / rtt_ms));
            let errors = lines(&|point| Some(100.0 * point.failures() as f64 / operations));
            rows.push([
                Panel { title: format!("p99 in round trips of {rtt_ms} ms"), lines: latency, is_logarithmic: true },
                Panel { title: format!("Failed operations at {rtt_ms} ms (%)"), lines: errors, is_logarithmic: false },
            ]);
        }
        plot::panels(&rows, &format!("{} (%)", self.link_description()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_writes_table_json_and_plot() {
        let dir = tempfile::tempdir().unwrap();
        let mut report = Report {
            path: dir.path().join("new/sweep.tsv"),
            label: "-".to_owned(),
            rate: 100,
            seconds: 1,
            value_size: 1,
            storage: "memory",
            burst_ms: None,
            jitter_ms: None,
            atomic: false,
            tcp_congestion_control: Some("bbr".to_owned()),
            points: Vec::new(),
        };
        for (workload, loss_percent, p99_ms) in [(Workload::Put, 20.0, Some(100.0)), (Workload::Redis, 0.0, None)] {
            let point = Point {
                workload,
                rtt_ms: 50.0,
                loss_percent,
                p50_ms: p99_ms,
                p99_ms,
                p99_9_ms: None,
                errors: 3,
                not_begun: 4,
                unmodelled: 0,
                late_p99_us: 0,
            };
            report.add(point).unwrap();
        }

        let read = |extension| std::fs::read_to_string(report.path.with_extension(extension)).unwrap();
        assert_eq!(read("tsv").lines().nth(1), Some("-\tput\t50\t20\t100\t2.00\t2.00\t-\t3\t4\t0\t0"));
        let rows = "| Redis SET and WAIT 1 (TCP bbr) | 50 | 0 | - | - | - | 7 |\n| DynamoMini put | 50 | 20 | 2.00 | 2.00 | - | 7 |\n";
        assert!(read("md").ends_with(rows), "{}", read("md"));
        let json: serde_json::Value = serde_json::from_str(&read("json")).unwrap();
        assert_eq!(json["points"][0]["p99_ms"], 100.0);
        assert_eq!(read("svg").matches("<polyline").count(), 3, "a point without a latency has only its errors");
        assert!(!read("svg").contains("NaN"));
    }
}
