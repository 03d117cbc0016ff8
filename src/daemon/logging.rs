//! Sets up logging to standard error, once per process, with a filter that can be changed at run time.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use tracing::Subscriber;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, fmt, reload};

use crate::config::node::LogConfig;
use crate::config::settings;
use crate::daemon::journal;
use crate::daemon::journal::WithPriority;
use crate::daemon::stderr::{LossyWriter, ReaderState};
use crate::node::{AUDIT_TARGET, Host, admin};
use crate::wire::examine::DiskSpace;
use crate::wire::status::ProcessUsage;

/// Gives the node access to its process's log filter and resource usage.
#[derive(Debug, Clone)]
pub(crate) struct ThisProcess {
    filter: reload::Handle<EnvFilter, Registry>,
    /// The data directory, for reporting free disk space.
    data_dir: Option<PathBuf>,
}

impl ThisProcess {
    /// Sets the directory whose free disk space is reported.
    pub(crate) fn with_data_dir(self, data_dir: &Path) -> Self {
        Self { data_dir: Some(data_dir.to_owned()), ..self }
    }
}

/// Starts logging in a mode that never blocks for long. If standard error is not being read, lines are dropped and
/// counted.
///
/// # Errors
/// Fails if the filter is malformed or logging has already been started.
pub(crate) fn start(log: &LogConfig) -> anyhow::Result<ThisProcess> {
    static READER: ReaderState = ReaderState::new();
    let (subscriber, process) = subscriber(log, || LossyWriter(&READER, std::io::stderr().lock()))?;
    subscriber.try_init().map_err(|error| anyhow!("failed to start logging: {error}"))?;
    Ok(process)
}

/// Starts logging that blocks until standard error accepts each line, so that no line is lost.
pub(crate) fn start_blocking(log: &LogConfig) -> anyhow::Result<()> {
    let (subscriber, _) = subscriber(log, std::io::stderr)?;
    subscriber.try_init().map_err(|error| anyhow!("failed to start logging: {error}"))
}

/// Log targets are module paths. Each pair maps a module path of earlier releases to the current path of that module.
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
    ("resp::script_host", "resp::script_state"),
    ("store", "storage"),
    ("transfer", "replication::transfer"),
];

/// Provides compatibility with filters that were written for earlier releases. For each filter that names an old module
/// path, adds the same filter with the module's current path.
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

/// Returns the directive that keeps the audit log on, whatever the log level is.
fn audit_directive() -> String {
    format!("{AUDIT_TARGET}=info")
}

fn parse_filters(filters: &str) -> Result<EnvFilter, ParseError> {
    // If two directives name the same target, the later directive wins. The audit directive therefore comes last.
    EnvFilter::builder().parse(format!("{},{}", with_moved_targets(filters), audit_directive()))
}

fn subscriber<W>(log: &LogConfig, writer: W) -> anyhow::Result<(impl Subscriber, ThisProcess)>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let filter = parse_filters(&log.level).context("log.level")?;
    let (filter, handle) = reload::Layer::new(filter);
    // Use colors only on a terminal, so that log files stay easy to grep.
    let layer = fmt::layer().with_ansi(std::io::stderr().is_terminal()).with_writer(writer);
    let layer = match (journal::reads_stderr(), log.json) {
        (false, false) => layer.boxed(),
        (false, true) => layer.json().boxed(),
        (true, false) => layer.without_time().map_event_format(WithPriority).boxed(),
        (true, true) => layer.json().map_event_format(WithPriority).boxed(),
    };
    Ok((tracing_subscriber::registry().with(filter).with(layer), ThisProcess { filter: handle, data_dir: None }))
}

impl Host for ThisProcess {
    fn usage(&self) -> Option<ProcessUsage> {
        admin::usage()
    }

    fn disk(&self) -> Option<DiskSpace> {
        admin::disk(self.data_dir.as_deref()?)
    }

    fn data_dir(&self) -> Option<PathBuf> {
        std::path::absolute(self.data_dir.as_deref()?).ok()
    }

    fn log_filters(&self) -> Result<String, String> {
        let filters = self.filter.with_current(ToString::to_string).map_err(|error| error.to_string())?;
        Ok(filters.split(',').filter(|filter| *filter != audit_directive()).collect::<Vec<_>>().join(","))
    }

    fn set_log_filters(&self, filters: &str) -> Result<(), String> {
        settings::log_level(filters)?;
        let parsed = parse_filters(filters).map_err(|error| error.to_string())?;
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
    fn audit_log_cannot_be_filtered_out() {
        for filters in ["error", "off", "dynamomini=off", "dynamomini::audit=off"] {
            let parsed = parse_filters(filters).unwrap().to_string();
            assert!(parsed.starts_with(&audit_directive()) && !parsed.contains("audit=off"), "{parsed}");
        }
    }

    #[test]
    fn max_level_follows_filter_changes() {
        let log = LogConfig { level: "info".to_owned(), json: false, slow: None };
        let (subscriber, process) = subscriber(&log, std::io::stderr).unwrap();
        let _guard = tracing::subscriber::set_default(subscriber);
        // `tracing` skips events above this global maximum level without evaluating them.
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
