//! Sets up logging to standard error, once per process, with a filter that can be changed at run time.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use anyhow::{Context, anyhow};
use dynamomini_config::merge::Inputs;
use dynamomini_config::node::LogConfig;
use dynamomini_config::settings;
use dynamomini_node::{AUDIT_TARGET, Host, UsageDetails, admin};
use dynamomini_wire::examine::DiskSpace;
use dynamomini_wire::status::ProcessUsage;
use parking_lot::Mutex;
use tracing::Subscriber;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, fmt, reload};

use crate::journal::WithPriority;
use crate::log_file::LogFile;
use crate::renewal::RejectedReloads;
use crate::stderr::{LossyWriter, ReaderState};
use crate::{check, journal, log_targets};

/// The writer for standard error, if that is a regular file.
static LOG_FILE: OnceLock<Arc<LogFile>> = OnceLock::new();

/// Gives the node access to its process's log filter, resource usage and files.
#[derive(Debug, Clone)]
pub struct ThisProcess {
    filter: reload::Handle<EnvFilter, Registry>,
    /// The filters in force, without those that were added to them.
    requested: Arc<Mutex<String>>,
    /// The data directory, for reporting free disk space.
    data_dir: Option<PathBuf>,
    /// The sources of the configuration, if they can be read again.
    inputs: Option<Inputs>,
    rejected_reloads: RejectedReloads,
}

impl ThisProcess {
    /// Sets the files that the node reports on.
    pub(crate) fn with_files(self, data_dir: &Path, inputs: &Inputs, rejected_reloads: RejectedReloads) -> Self {
        // A configuration that came through a pipe cannot be read again.
        let inputs = inputs.file.as_deref().is_none_or(Path::is_file).then(|| inputs.clone());
        Self { data_dir: Some(data_dir.to_owned()), inputs, rejected_reloads, ..self }
    }
}

/// Starts logging in a mode that never blocks for long. If standard error is not being read, lines are dropped and
/// counted.
///
/// # Errors
/// Fails if the filter is malformed or logging has already been started.
pub fn start(log: &LogConfig) -> anyhow::Result<ThisProcess> {
    static READER: ReaderState = ReaderState::new();
    let writer = match LogFile::of_stderr().context("failed to start logging")? {
        Some(file) => BoxMakeWriter::new(LOG_FILE.get_or_init(|| Arc::new(file)).clone()),
        None => BoxMakeWriter::new(|| LossyWriter(&READER, std::io::stderr().lock())),
    };
    let (subscriber, process) = subscriber(log, writer)?;
    subscriber.try_init().map_err(|error| anyhow!("failed to start logging: {error}"))?;
    Ok(process)
}

/// Waits briefly for the lines that a slow disk has not taken yet. A process calls this before it exits.
pub fn flush() {
    if let Some(file) = LOG_FILE.get() {
        // The log is the only place where this error could be reported.
        std::io::Write::flush(&mut &**file).ok();
    }
}

/// Starts logging that blocks until standard error accepts each line, so that no line is lost.
pub fn start_blocking(log: &LogConfig) -> anyhow::Result<()> {
    let (subscriber, _) = subscriber(log, std::io::stderr)?;
    subscriber.try_init().map_err(|error| anyhow!("failed to start logging: {error}"))
}

/// Returns the directive that keeps the audit log on, whatever the log level is.
fn audit_directive() -> String {
    format!("{AUDIT_TARGET}=info")
}

fn parse_filters(filters: &str) -> Result<EnvFilter, ParseError> {
    // If two directives name the same target, the later directive wins. The audit directive therefore comes last.
    EnvFilter::builder().parse(format!("{},{}", log_targets::translate(filters), audit_directive()))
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
    let requested = Arc::new(Mutex::new(log.level.clone()));
    let process = ThisProcess {
        filter: handle,
        requested,
        data_dir: None,
        inputs: None,
        rejected_reloads: RejectedReloads::default(),
    };
    Ok((tracing_subscriber::registry().with(filter).with(layer), process))
}

impl Host for ThisProcess {
    fn usage(&self) -> Option<ProcessUsage> {
        admin::usage()
    }

    fn usage_details(&self) -> Option<UsageDetails> {
        admin::usage_details()
    }

    fn disk(&self) -> Option<DiskSpace> {
        admin::disk(self.data_dir.as_deref()?)
    }

    fn data_dir(&self) -> Option<PathBuf> {
        std::path::absolute(self.data_dir.as_deref()?).ok()
    }

    fn start_problems(&self, now_ms: u64) -> Vec<String> {
        self.inputs.as_ref().map(|inputs| check::check_restart(inputs, now_ms)).unwrap_or_default()
    }

    fn rejected_reloads(&self) -> Vec<String> {
        self.rejected_reloads.errors()
    }

    fn log_filters(&self) -> Result<String, String> {
        let filters = EnvFilter::builder().parse(&*self.requested.lock()).map_err(|error| error.to_string())?;
        Ok(filters.to_string())
    }

    fn set_log_filters(&self, filters: &str) -> Result<(), String> {
        settings::log_level(filters)?;
        let parsed = parse_filters(filters).map_err(|error| error.to_string())?;
        let mut requested = self.requested.lock();
        self.filter.reload(parsed).map_err(|error| error.to_string())?;
        filters.clone_into(&mut requested);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tracing::level_filters::LevelFilter;

    use super::*;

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
        process.set_log_filters("info,dynamomini::node=debug").unwrap();
        assert_eq!(LevelFilter::current(), LevelFilter::DEBUG);
        assert_eq!(process.log_filters().unwrap(), "dynamomini::node=debug,info");
        assert!(process.set_log_filters("loud").unwrap_err().contains("not valid"));
        process.set_log_filters("info").unwrap();
        assert_eq!(LevelFilter::current(), LevelFilter::INFO);
        assert!(process.usage().is_some() || !cfg!(target_os = "linux"));
    }
}
