//! The `run` subcommand, which is also called the ladder. It benchmarks every combination of link profile, cluster size
//! and storage engine, and appends one row per combination to a table.
//!
//! Existing rows are not measured again, so an interrupted run resumes where it stopped.

use std::fmt::Write as _;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::args::CommonArgs;
use crate::cluster::Storage;
use crate::lab::{LINK_ADAPTATION_TIME, Lab};
use crate::plot::Row;
use crate::sandbox::print_line;
use crate::{actions, bench, groups, plot};

/// The columns of the table.
const COLUMNS: [&str; 18] = [
    "profile",
    "nodes",
    "engine",
    "per_second",
    "p50_ms",
    "p99_ms",
    "p99_9_ms",
    "errors",
    "not_begun",
    "suspicions",
    "false_deaths",
    "detected_first_s",
    "detected_all_s",
    "whole_again_s",
    "emulator_late_p99_us",
    "emulator_late_max_us",
    "unmodelled",
    "load",
];
/// Number of leading columns that identify a row.
const KEY_COLUMNS: usize = 3;

/// Arguments of `run`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    /// Profiles to measure. By default, all.
    #[arg(long, value_delimiter = ',')]
    profiles: Vec<String>,
    /// Cluster sizes.
    #[arg(long, value_delimiter = ',', default_value = "3,5")]
    nodes: Vec<usize>,
    /// Storage engines.
    #[arg(long, value_delimiter = ',', default_value = "embedded,redis")]
    engines: Vec<Storage>,
    /// Seconds of load for each row.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Operation mix, as accepted by `dynamomini bench`.
    #[arg(long, default_value = "mixed")]
    mix: String,
    /// Concurrent operations.
    #[arg(long, default_value_t = 32)]
    in_flight: u32,
    /// Number of keys.
    #[arg(long, default_value_t = 2_000)]
    keys: u64,
    /// Size of each value.
    #[arg(long, default_value = "1KiB")]
    value_size: String,
    /// Output directory for ladder.tsv, ladder.md and ladder.svg.
    #[arg(long, default_value = "netem-results")]
    out: PathBuf,
    /// Discard existing results instead of resuming.
    #[arg(long)]
    fresh: bool,
    #[command(flatten)]
    common: CommonArgs,
}

impl Args {
    /// Measures the missing rows, and writes the table and the chart.
    ///
    /// # Errors
    /// Fails if a lab or a benchmark fails. Completed rows are kept.
    pub(crate) fn run(&self, dir: &Path) -> Result<(), String> {
        let profiles: Vec<String> = match self.profiles.as_slice() {
            [] => actions::profiles().into_iter().map(str::to_owned).collect(),
            named => named.to_vec(),
        };
        for profile in &profiles {
            actions::resolve_spec(&["profile", profile])?;
        }
        let table = ResultTable::open(&self.out, self.fresh)?;
        let total = profiles.len() * self.nodes.len() * self.engines.len();
        let mut done = 0;
        for nodes in &self.nodes {
            for engine in &self.engines {
                let is_missing = |profile: &&String| !table.has(&[profile, &nodes.to_string(), engine.name()]);
                let missing: Vec<&String> = profiles.iter().filter(is_missing).collect();
                done += profiles.len() - missing.len();
                if missing.is_empty() {
                    continue;
                }
                done = self.measure_cluster(dir, *nodes, *engine, &missing, &table, (done, total))?;
            }
        }
        table.publish(&self.out)
    }

    /// Measures one cluster under each of `profiles`, and returns the updated number of completed rows.
    fn measure_cluster(
        &self,
        dir: &Path,
        nodes: usize,
        engine: Storage,
        profiles: &[&String],
        table: &ResultTable,
        (mut done, total): (usize, usize),
    ) -> Result<usize, String> {
        let mut config = self.common.lab_config(nodes, engine)?;
        // Use last-write-wins to keep siblings from accumulating. The benchmark writes without causal contexts, because
        // getting a context would cost an extra read.
        config.cluster.settings.insert(0, "namespaces.default.conflict=last-write-wins".to_owned());
        let cluster_dir = dir.join(format!("{nodes}-{}", engine.name()));
        let mut lab = Lab::new(&config, &cluster_dir)?;
        bench::preload(&lab, self.keys, &self.value_size)?;
        for profile in profiles {
            let began = Instant::now();
            let row = self.measure_row(&mut lab, profile, nodes, engine)?;
            done += 1;
            print_line(&format!(
                "{done}/{total} {profile}, {nodes} nodes, {}: {}/s, p50 {} p99 {} ms, {} errors, {} false \
                 suspicions, crash detected in {} s ({:.0} s)",
                engine.name(),
                row[3],
                row[4],
                row[5],
                row[7],
                row[9],
                row[12],
                began.elapsed().as_secs_f64()
            ));
            table.add(&row)?;
            table.publish(&self.out)?;
        }
        drop(lab);
        crate::net::delete_namespaces(nodes)?;
        Ok(done)
    }

    fn measure_row(&self, lab: &mut Lab, profile: &str, nodes: usize, engine: Storage) -> Result<Vec<String>, String> {
        let apply = |lab: &mut Lab, spec: &str| {
            actions::parse(&format!("apply {spec}"), lab.net.hosts(), &[]).and_then(|action| lab.perform(&action))
        };
        apply(lab, profile)?;
        sleep(LINK_ADAPTATION_TIME);
        lab.net.reset_counters()?;
        let began = Instant::now();
        let (duration, keys, in_flight) =
            (format!("{}s", self.seconds), self.keys.to_string(), self.in_flight.to_string());
        let arguments =
            ["--mix", &self.mix, "--duration", &duration, "--keys", &keys, "--value-size", &self.value_size];
        let arguments = [&arguments[..], &["--in-flight", &in_flight, "--blind", "--distribution", "uniform"]].concat();
        let result = bench::start(lab, 0, &arguments)?.wait()?;
        let stats = lab.net.stats()?;
        let cluster = lab.cluster.as_mut().ok_or("there is no cluster")?;
        let (suspicions, deaths) = cluster.accusations(began);
        let (detection, convergence) = kill_and_restart(lab, nodes - 1)?;
        apply(lab, "none")?;
        lab.cluster.as_ref().map_or(Ok(Duration::ZERO), |cluster| cluster.wait_for_convergence())?;
        let ms = |value: Option<f64>| value.map_or("-".to_owned(), |value| format!("{value:.1}"));
        let seconds = |duration: Option<Duration>| {
            duration.map_or("-".to_owned(), |duration| format!("{:.2}", duration.as_secs_f64()))
        };
        let late = stats.emulator.as_ref().map(|report| (report.late_us.p99, report.late_us.max));
        let us = |value: Option<u64>| value.map_or("-".to_owned(), |value| value.to_string());
        Ok(vec![
            profile.to_owned(),
            nodes.to_string(),
            engine.name().to_owned(),
            format!("{:.0}", result.per_second),
            ms(result.p50),
            ms(result.p99),
            ms(result.p99_9),
            result.errors.to_string(),
            result.not_begun.to_string(),
            suspicions.to_string(),
            deaths.to_string(),
            seconds(detection.map(|(first, _)| first)),
            seconds(detection.map(|(_, all)| all)),
            seconds(convergence),
            us(late.map(|late| late.0)),
            us(late.map(|late| late.1)),
            stats.unmodelled.to_string(),
            load(),
        ])
    }
}

/// The times from killing a node until the first and the last of the other nodes declared it dead.
type DetectionTimes = Option<(Duration, Duration)>;

/// Kills a node and restarts it. Returns the detection times, and the time until membership converged again. A value is
/// `None` if its wait timed out.
fn kill_and_restart(lab: &mut Lab, node: usize) -> Result<(DetectionTimes, Option<Duration>), String> {
    let cluster = lab.cluster.as_mut().ok_or("there is no cluster")?;
    let killed = Instant::now();
    cluster.kill(node)?;
    let detection = cluster.wait_until_dead(node, killed);
    if detection.is_none() {
        print_line(&format!("not all nodes detected that {} was down", groups::name(node)));
    }
    cluster.start(node)?;
    Ok((detection, cluster.wait_for_convergence().ok()))
}

/// Returns the one-minute load average. Results are less reliable if it exceeds the number of cores.
fn load() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace().next().unwrap_or("-").to_owned()
}

/// The TSV file of results.
pub(crate) struct ResultTable(PathBuf);

impl ResultTable {
    /// Opens the table, and writes the header if the table is new.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    fn open(out: &Path, fresh: bool) -> Result<Self, String> {
        let path = out.join("ladder.tsv");
        let with_path = |error: std::io::Error| format!("{}: {error}", path.display());
        std::fs::create_dir_all(out).map_err(with_path)?;
        if fresh || !path.exists() {
            std::fs::write(&path, format!("{}\n", COLUMNS.join("\t"))).map_err(with_path)?;
        }
        Ok(Self(path))
    }

    fn rows(&self) -> Vec<Row> {
        rows(&std::fs::read_to_string(&self.0).unwrap_or_default())
    }

    fn has(&self, keys: &[&str]) -> bool {
        self.rows().iter().any(|row| COLUMNS[..KEY_COLUMNS].iter().zip(keys).all(|(column, key)| row[*column] == **key))
    }

    fn add(&self, row: &[String]) -> Result<(), String> {
        let with_path = |error: std::io::Error| format!("{}: {error}", self.0.display());
        let mut file = File::options().append(true).open(&self.0).map_err(with_path)?;
        writeln!(file, "{}", row.join("\t")).map_err(with_path)
    }

    /// Writes the Markdown table and the chart.
    fn publish(&self, out: &Path) -> Result<(), String> {
        let rows = self.rows();
        for (name, text) in [("ladder.md", markdown(&rows)), ("ladder.svg", plot::ladder(&rows))] {
            let path = out.join(name);
            std::fs::write(&path, text).map_err(|error| format!("{}: {error}", path.display()))?;
        }
        Ok(())
    }
}

/// Parses the table, skipping incomplete rows.
fn rows(text: &str) -> Vec<Row> {
    let mut lines = text.lines();
    let Some(header) = lines.next() else { return Vec::new() };
    let columns: Vec<&str> = header.split('\t').collect();
    let row = |line: &str| {
        let fields: Vec<&str> = line.split('\t').collect();
        let named = columns.iter().zip(&fields).map(|(column, field)| ((*column).to_owned(), (*field).to_owned()));
        (fields.len() == columns.len()).then(|| named.collect())
    };
    lines.filter_map(row).collect()
}

fn markdown(rows: &[Row]) -> String {
    let mut text = format!("| {} |\n|{}\n", COLUMNS.join(" | "), "---|".repeat(COLUMNS.len()));
    for row in rows {
        let fields: Vec<&str> = COLUMNS.iter().map(|column| row.get(*column).map_or("-", String::as_str)).collect();
        // The `unmodelled` column counts packets that were dropped for a reason other than the configured impairment.
        // Any such drop invalidates the row.
        let validity = if row.get("unmodelled").is_some_and(|lost| lost != "0") { " invalid |" } else { "" };
        // Writing to a String does not fail.
        let _ = writeln!(text, "| {} |{validity}", fields.join(" | "));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(profile: &str, unmodelled: &str) -> String {
        let mut fields = vec![profile, "3", "redis"];
        fields.resize(COLUMNS.len() - 2, "7");
        fields.extend([unmodelled, "1.5"]);
        fields.join("\t")
    }

    #[test]
    fn table_resumes_and_ignores_incomplete_rows() {
        let dir = tempfile::tempdir().unwrap();
        let table = ResultTable::open(dir.path(), false).unwrap();
        assert!(!table.has(&["wan", "3", "redis"]));
        table.add(&line("wan", "0").split('\t').map(str::to_owned).collect::<Vec<_>>()).unwrap();
        table.add(&["lan".to_owned(), "3".to_owned(), "redis".to_owned()]).unwrap();
        let table = ResultTable::open(dir.path(), false).unwrap();
        assert!(table.has(&["wan", "3", "redis"]) && !table.has(&["wan", "5", "redis"]));
        assert!(!table.has(&["lan", "3", "redis"]), "the row is incomplete");
        table.publish(dir.path()).unwrap();
        assert!(std::fs::read_to_string(dir.path().join("ladder.md")).unwrap().contains("| wan | 3 | redis |"));
        assert!(!ResultTable::open(dir.path(), true).unwrap().has(&["wan", "3", "redis"]));
    }

    #[test]
    fn rows_with_unmodelled_loss_are_marked_invalid() {
        let text = format!("{}\n{}\n{}\n", COLUMNS.join("\t"), line("wan", "0"), line("lan", "2"));
        let rendered = markdown(&rows(&text));
        assert_eq!(rendered.matches("invalid").count(), 1);
        assert!(rendered.lines().last().unwrap().starts_with("| lan"), "{rendered}");
    }
}
