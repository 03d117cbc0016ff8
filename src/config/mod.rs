//! Configuration loading and validation. Flags override environment variables, which override the TOML file. The result
//! is validated as a whole before anything starts.
//!
//! Every key is defined once, in [`settings`]. The outputs, [`NodeConfig`] and [`ClientConfig`], are plain, validated
//! values, and all problems are reported together. Lower layers never read their settings from files, arguments or the
//! environment, and this module starts nothing.

pub mod settings;

pub mod value;

pub mod problem;

mod document;

pub mod merge;

pub mod node;

pub mod redis;

pub mod listener;

pub mod client;

mod check;

pub mod flags;

pub mod show;

#[cfg(test)]
mod tests;

use std::path::PathBuf;

pub use client::ClientConfig;
pub use flags::{ClientFlags, NodeFlags};
use merge::{ENV_CONFIG, Inputs, MergedSettings};
pub use node::NodeConfig;
pub use problem::{ConfigError, Problem};
use settings::{CLIENT, NODE};

/// The host checks to run in addition to validating the values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostChecks {
    /// Check files, certificates, the data directory, and that the ports are free.
    All,
    /// Check everything except the ports, for a node that is already running.
    WithoutPorts,
    /// Only validate the values.
    None,
}

/// The outcome of validation: the values with their sources, and the configuration if one could be built.
#[derive(Debug)]
pub struct Validated<T> {
    /// All values, problems and warnings.
    pub merged: MergedSettings,
    config: Option<T>,
}

impl<T> Validated<T> {
    /// Returns the configuration if it is usable right now.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] with all problems, including transient ones.
    pub fn into_result(self) -> Result<T, ConfigError> {
        let title = self.merged.catalogue.title;
        match self.into_config_and_transient_problems()? {
            (config, transient) if transient.is_empty() => Ok(config),
            (_, problems) => Err(ConfigError::Invalid { title, problems }),
        }
    }

    /// Returns the configuration together with its transient problems, for callers that can wait for them to clear.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] with all problems, if any of them is not transient.
    pub fn into_config_and_transient_problems(self) -> Result<(T, Vec<Problem>), ConfigError> {
        let MergedSettings { catalogue, problems, .. } = self.merged;
        match self.config {
            Some(config) if problems.iter().all(|problem| problem.transient) => Ok((config, problems)),
            _ => Err(ConfigError::Invalid { title: catalogue.title, problems }),
        }
    }
}

/// Loads and validates a node's configuration. `now_ms` is the wall-clock time, used to check certificate validity.
pub fn load_node(inputs: &Inputs, checks: HostChecks, now_ms: u64) -> Validated<NodeConfig> {
    let mut merged = MergedSettings::new(&NODE, inputs);
    if merged.unparsable {
        return Validated { merged, config: None };
    }

    let config = node::build(&mut merged);
    if checks != HostChecks::None {
        check::node(&mut merged, checks == HostChecks::All, now_ms);
    }
    Validated { merged, config }
}

/// Loads and validates a client's configuration. `now_ms` is the wall-clock time, used to check certificate validity.
pub fn load_client(inputs: &Inputs, checks: HostChecks, now_ms: u64) -> Validated<ClientConfig> {
    let mut merged = MergedSettings::new(&CLIENT, inputs);
    if merged.unparsable {
        return Validated { merged, config: None };
    }

    let config = client::build(&merged);
    if checks != HostChecks::None {
        check::client(&mut merged, now_ms);
    }
    Validated { merged, config }
}

impl NodeFlags {
    /// Combines the flags with the process environment. The file is the one named by the flag, else by the environment,
    /// else `./dynamomini.toml` if it exists.
    pub fn inputs(self) -> Inputs {
        let mut inputs = Inputs::from_process();
        let explicit = self.config.or_else(|| inputs.env.get(ENV_CONFIG).map(PathBuf::from));
        inputs.file = explicit.or_else(|| Some(PathBuf::from("dynamomini.toml")).filter(|path| path.exists()));
        inputs.flags = self.flags;
        inputs.sets = self.sets;
        inputs.members = self.members;
        inputs
    }
}

impl ClientFlags {
    /// Combines the flags with the process environment and the file located by [`client::find`].
    ///
    /// # Errors
    /// [`ConfigError::NotFound`] if there is no file and the flags and environment are not sufficient.
    pub fn inputs(self) -> Result<Inputs, ConfigError> {
        let mut inputs = Inputs { flags: self.flags, ..Inputs::from_process() };
        inputs.file = client::find(self.config.as_deref(), &inputs)?;
        Ok(inputs)
    }
}
