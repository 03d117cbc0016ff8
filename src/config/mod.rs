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

pub mod settle;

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
pub use node::NodeConfig;
pub use problem::{ConfigError, Problem};
use settings::{CLIENT, NODE};
use settle::{ENV_CONFIG, Inputs, Settled};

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
pub struct Judged<T> {
    /// All values, problems and warnings.
    pub settled: Settled,
    config: Option<T>,
}

impl<T> Judged<T> {
    /// Returns the configuration if it is usable right now.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] with all problems, including transient ones.
    pub fn into_result(self) -> Result<T, ConfigError> {
        let title = self.settled.catalogue.title;
        match self.into_patient()? {
            (config, not_yet) if not_yet.is_empty() => Ok(config),
            (_, problems) => Err(ConfigError::Invalid { title, problems }),
        }
    }

    /// Returns the configuration together with its transient problems, for callers that can wait for them to clear.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] with all problems, if any of them is not transient.
    pub fn into_patient(self) -> Result<(T, Vec<Problem>), ConfigError> {
        let Settled { catalogue, problems, .. } = self.settled;
        match self.config {
            Some(config) if problems.iter().all(|problem| problem.transient) => Ok((config, problems)),
            _ => Err(ConfigError::Invalid { title: catalogue.title, problems }),
        }
    }
}

/// Loads and validates a node's configuration. `now_ms` is the wall-clock time, used to check certificate validity.
pub fn judge_node(inputs: &Inputs, checks: HostChecks, now_ms: u64) -> Judged<NodeConfig> {
    let mut settled = Settled::new(&NODE, inputs);
    if settled.broken {
        return Judged { settled, config: None };
    }

    let config = node::build(&mut settled);
    if checks != HostChecks::None {
        check::node(&mut settled, checks == HostChecks::All, now_ms);
    }
    Judged { settled, config }
}

/// Loads and validates a client's configuration. `now_ms` is the wall-clock time, used to check certificate validity.
pub fn judge_client(inputs: &Inputs, checks: HostChecks, now_ms: u64) -> Judged<ClientConfig> {
    let mut settled = Settled::new(&CLIENT, inputs);
    if settled.broken {
        return Judged { settled, config: None };
    }

    let config = client::build(&settled);
    if checks != HostChecks::None {
        check::client(&mut settled, now_ms);
    }
    Judged { settled, config }
}

impl NodeFlags {
    /// Combines the flags with the process environment. The file is the one named by the flag, else by the environment,
    /// else `./dynamomini.toml` if it exists.
    pub fn inputs(self) -> Inputs {
        let mut inputs = Inputs::from_process();
        let named = self.config.or_else(|| inputs.env.get(ENV_CONFIG).map(PathBuf::from));
        inputs.file = named.or_else(|| Some(PathBuf::from("dynamomini.toml")).filter(|path| path.exists()));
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
