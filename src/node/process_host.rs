//! The hooks through which a node reads resource usage and the state of its files from its process, and controls its log.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_doctor::Kind;
use dynamomini_wire::examine::DiskSpace;
use dynamomini_wire::status::ProcessUsage;

/// The resource usage of a process, in addition to [`ProcessUsage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsageDetails {
    /// The CPU time in user mode.
    pub user_cpu: Duration,
    /// The CPU time in kernel mode.
    pub system_cpu: Duration,
    /// The highest resident memory so far, in bytes.
    pub peak_resident: u64,
}

/// The services that the enclosing process provides to a node.
pub trait Host: Send + Sync + 'static {
    /// Returns the resource usage of the process, if it is available.
    fn usage(&self) -> Option<ProcessUsage>;

    /// Returns the figures that only Redis's `INFO` reports, if they are available.
    fn usage_details(&self) -> Option<UsageDetails> {
        None
    }

    /// Returns the space on the disk that holds the data directory, if it is available. This may block.
    fn disk(&self) -> Option<DiskSpace> {
        None
    }

    /// Returns the absolute path of the data directory, if the node has one.
    fn data_dir(&self) -> Option<PathBuf> {
        None
    }

    /// Returns the problems that would keep the process from starting again with its current files. This may block.
    fn start_problems(&self, _now_ms: u64) -> Vec<String> {
        Vec::new()
    }

    /// Returns the errors of the files whose latest reload has failed.
    fn rejected_reloads(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the current log filters.
    ///
    /// # Errors
    /// Returns a message for the caller if the process has no configurable log.
    fn log_filters(&self) -> Result<String, String>;

    /// Sets the log filters.
    ///
    /// # Errors
    /// Returns a message for the caller if the filters are malformed or the process has no configurable log.
    fn set_log_filters(&self, filters: &str) -> Result<(), String>;
}

/// A host that provides nothing, for tests and simulations.
#[derive(Debug, Default, Clone, Copy)]
pub struct NoHost;

impl Host for NoHost {
    fn usage(&self) -> Option<ProcessUsage> {
        None
    }

    fn log_filters(&self) -> Result<String, String> {
        Err("this node's log filters cannot be changed".to_owned())
    }

    fn set_log_filters(&self, _filters: &str) -> Result<(), String> {
        Err("this node's log filters cannot be changed".to_owned())
    }
}

/// The enclosing process and its reporting preferences.
#[derive(Clone)]
pub struct ProcessHost {
    /// The services that the process provides.
    pub host: Arc<dyn Host>,
    /// The threshold above which a request is logged as slow. `None` disables the slow log.
    pub slow: Option<Duration>,
    /// The warnings of `doctor` that the operator has accepted as known risks.
    pub accepted_findings: Vec<Kind>,
}

impl Default for ProcessHost {
    fn default() -> Self {
        Self { host: Arc::new(NoHost), slow: None, accepted_findings: Vec::new() }
    }
}

impl std::fmt::Debug for ProcessHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProcessHost").field("slow", &self.slow).finish_non_exhaustive()
    }
}
