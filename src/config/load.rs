//! Loads a node's or a client's configuration from the defaults, the file, the environment and the flags, and validates
//! it.

use std::path::PathBuf;

use crate::client::ClientConfig;
use crate::flags::{ClientFlags, NodeFlags};
use crate::merge::{ENV_CONFIG, Inputs, MergedSettings};
use crate::node::NodeConfig;
use crate::problem::{ConfigError, Problem};
use crate::settings::{CLIENT, NODE};
use crate::{check, client, node};

/// The host checks to run in addition to validating the values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostChecks {
    /// Check files, certificates, the data directory, and that the ports are free.
    All,
    /// Check everything except the ports, for a node that is already running.
    WithoutPorts,
    /// Check only the files and certificates that the settings name. This writes nothing.
    Files,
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
        let title = self.merged.settings_table.title;
        match self.into_config_and_transient_problems()? {
            (config, transient) if transient.is_empty() => Ok(config),
            (_, problems) => Err(ConfigError::Invalid { title, problems }),
        }
    }

    /// Returns the configuration together with its transient problems, which may go away without a configuration
    /// change. This is for callers that can wait until those problems are gone.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] with all problems, if any of them is not transient.
    pub fn into_config_and_transient_problems(self) -> Result<(T, Vec<Problem>), ConfigError> {
        let MergedSettings { settings_table, problems, .. } = self.merged;
        match self.config {
            Some(config) if problems.iter().all(|problem| problem.transient) => Ok((config, problems)),
            _ => Err(ConfigError::Invalid { title: settings_table.title, problems }),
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
        check::node(&mut merged, checks, now_ms);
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
    /// Combines the flags with the process environment. The configuration file is the first of these: the `--config`
    /// flag, the environment variable, and `./dynamomini.toml` if it exists.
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
