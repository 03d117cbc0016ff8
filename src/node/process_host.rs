//! The process around a node: what it tells the node of itself, and which requests it wants logged.

use std::sync::Arc;
use std::time::Duration;

use crate::wire::examine::DiskSpace;
use crate::wire::status::ProcessUsage;

/// What only the process around a node knows and can change; the program implements it.
pub trait Host: Send + Sync + 'static {
    /// What the process takes of its machine. `None` where the system does not say.
    fn usage(&self) -> Option<ProcessUsage>;

    /// Room on the disk with the node's data. `None` where the system does not say.
    fn disk(&self) -> Option<DiskSpace> {
        None
    }

    /// The filters of the log that are in force.
    ///
    /// # Errors
    /// When there is no log to be changed; the text is for the asker.
    fn log_filters(&self) -> Result<String, String>;

    /// Sets the filters of the log.
    ///
    /// # Errors
    /// When they are malformed, or there is no log to be changed; the text is for the asker.
    fn set_log_filters(&self, filters: &str) -> Result<(), String>;
}

/// A process that tells nothing of itself, as in tests and simulations.
#[derive(Debug, Default, Clone, Copy)]
pub struct NoHost;

impl Host for NoHost {
    fn usage(&self) -> Option<ProcessUsage> {
        None
    }

    fn log_filters(&self) -> Result<String, String> {
        Err("this node's log cannot be changed".to_owned())
    }

    fn set_log_filters(&self, _filters: &str) -> Result<(), String> {
        Err("this node's log cannot be changed".to_owned())
    }
}

/// The process around a node, and what it wants to hear of.
#[derive(Clone)]
pub struct ProcessHost {
    /// What it tells and can change.
    pub host: Arc<dyn Host>,
    /// Requests that take longer are logged; `None` logs none.
    pub slow: Option<Duration>,
}

impl Default for ProcessHost {
    fn default() -> Self {
        Self { host: Arc::new(NoHost), slow: None }
    }
}

impl std::fmt::Debug for ProcessHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProcessHost").field("slow", &self.slow).finish_non_exhaustive()
    }
}
