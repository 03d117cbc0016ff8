//! Starting the log on standard error, once per process, and changing what it takes while it runs.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use tracing::Subscriber;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, fmt, reload};

use crate::config::node::LogConfig;
use crate::config::settings;
use crate::daemon::journal;
use crate::daemon::journal::Leveled;
use crate::daemon::stderr::{Lines, Reader};
use crate::node::{Host, admin};
use crate::wire::examine::DiskSpace;
use crate::wire::status::ProcessUsage;

/// The process as its node sees it: its log, and what it takes of its machine.
#[derive(Debug, Clone)]
pub(crate) struct ThisProcess {
    filter: reload::Handle<EnvFilter, Registry>,
    /// Where its node keeps data.
    data_dir: Option<PathBuf>,
}

impl ThisProcess {
    /// The same, with the folder in which its node keeps data.
    pub(crate) fn keeping(self, data_dir: &Path) -> Self {
        Self { data_dir: Some(data_dir.to_owned()), ..self }
    }
}

/// Starts logging as configured, for a process that goes on when nobody reads its log: lines are dropped then, and
/// counted.
///
/// # Errors
/// When the filters are malformed, or logging was started before.
pub(crate) fn start(log: &LogConfig) -> anyhow::Result<ThisProcess> {
    static READER: Reader = Reader::new();
    let (subscriber, process) = subscriber(log, || Lines(&READER, std::io::stderr().lock()))?;
    subscriber.try_init().map_err(|error| anyhow!("logging cannot be started: {error}"))?;
    Ok(process)
}

/// Starts logging for a process that waits for whoever reads, and misses nothing.
pub(crate) fn start_patiently(log: &LogConfig) -> anyhow::Result<()> {
    let (subscriber, _) = subscriber(log, std::io::stderr)?;
    subscriber.try_init().map_err(|error| anyhow!("logging cannot be started: {error}"))
}

/// Log targets are module paths. These are the paths in earlier releases and the modules that they name now.
const MOVED_TARGETS: &[(&str, &str)] = &[
    ("admin", "node::admin"),
    ("certs", "net::certs"),
    ("cli", "daemon"),
    ("cli::backup", "backup"),
    ("cli::node", "daemon"),
    ("coordinate", "replication::coordinate"),
    ("env", "common::env"),
    ("members", "membership::members"),
    ("repair", "replication::repair"),
    ("replica", "replication::replica"),
    ("store", "storage"),
    ("transfer", "replication::transfer"),
];

/// Adds a filter for the current module after each filter that names a moved module.
fn with_moved_targets(filters: &str) -> String {
    let mut expanded = Vec::new();
    for filter in filters.split(',') {
        expanded.push(filter.to_owned());
        let Some(target) = filter.trim().strip_prefix("dynamomini::") else { continue };
        let moved = MOVED_TARGETS.iter().rev().find_map(|(old, new)| {
            let rest = target.strip_prefix(old).filter(|rest| rest.is_empty() || rest.starts_with([':', '=', '[']))?;
            Some(format!("dynamomini::{new}{rest}"))
        });
        expanded.extend(moved);
    }
    expanded.join(",")
}

fn subscriber<W>(log: &LogConfig, writer: W) -> anyhow::Result<(impl Subscriber, ThisProcess)>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let filter = EnvFilter::builder().parse(with_moved_targets(&log.level)).context("log.level")?;
    let (filter, handle) = reload::Layer::new(filter);
    // A log in a file is for grep: colours are for terminals.
    let lines = fmt::layer().with_ansi(std::io::stderr().is_terminal()).with_writer(writer);
    let lines = match (journal::reads_stderr(), log.json) {
        (false, false) => lines.boxed(),
        (false, true) => lines.json().boxed(),
        (true, false) => lines.without_time().map_event_format(Leveled).boxed(),
        (true, true) => lines.json().map_event_format(Leveled).boxed(),
    };
    Ok((tracing_subscriber::registry().with(filter).with(lines), ThisProcess { filter: handle, data_dir: None }))
}

impl Host for ThisProcess {
    fn usage(&self) -> Option<ProcessUsage> {
        admin::usage()
    }

    fn disk(&self) -> Option<DiskSpace> {
        admin::disk(self.data_dir.as_deref()?)
    }

    fn log_filters(&self) -> Result<String, String> {
        self.filter.with_current(ToString::to_string).map_err(|error| error.to_string())
    }

    fn set_log_filters(&self, filters: &str) -> Result<(), String> {
        settings::log_level(filters)?;
        let parsed = EnvFilter::builder().parse(with_moved_targets(filters)).map_err(|error| error.to_string())?;
        self.filter.reload(parsed).map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use tracing::level_filters::LevelFilter;

    use super::*;

    #[test]
    fn filters_for_moved_modules_still_match() {
        for (filters, added) in [
            ("info,dynamomini::net=debug", ""),
            ("dynamomini::replication=debug", ""),
            ("warn,dynamomini::store::redis=debug", ",dynamomini::storage::redis=debug"),
            ("dynamomini::replica", ",dynamomini::replication::replica"),
            ("dynamomini::cli::node=off", ",dynamomini::daemon=off"),
            ("dynamomini::cli::renewal=trace", ",dynamomini::daemon::renewal=trace"),
        ] {
            assert_eq!(with_moved_targets(filters), format!("{filters}{added}"));
        }
    }

    #[test]
    fn what_is_not_logged_costs_nothing_before_and_after_a_change() {
        let log = LogConfig { level: "info".to_owned(), json: false, slow: None };
        let (subscriber, process) = subscriber(&log, std::io::stderr).unwrap();
        let _only_here = tracing::subscriber::set_default(subscriber);
        // Below the greatest level, events are not even looked at.
        assert_eq!(LevelFilter::current(), LevelFilter::INFO);
        process.set_log_filters("info,dynamomini::none=debug").unwrap();
        assert_eq!(LevelFilter::current(), LevelFilter::DEBUG);
        assert_eq!(process.log_filters().unwrap(), "dynamomini::none=debug,info");
        assert!(process.set_log_filters("loud").unwrap_err().contains("not valid"));
        process.set_log_filters("info").unwrap();
        assert_eq!(LevelFilter::current(), LevelFilter::INFO);
        assert!(process.usage().is_some() || !cfg!(target_os = "linux"));
    }
}
