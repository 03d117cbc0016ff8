//! Configuration problems. All are reported together, each with its location and a suggested fix.

use std::fmt;
use std::path::PathBuf;

use crate::value::ValueError;

/// The origin of a value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// A file and a 1-based line number.
    File(PathBuf, usize),
    /// An environment variable.
    Env(String),
    /// A flag, including its leading dashes.
    Flag(String),
    /// Derived from the setting with this key.
    Derived(String),
    /// The built-in default.
    Default,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path, line) => write!(f, "{}:{line}", path.display()),
            Self::Env(name) => write!(f, "environment {name}"),
            Self::Flag(flag) => write!(f, "flag {flag}"),
            Self::Derived(from) => write!(f, "from {from}"),
            Self::Default => f.write_str("default"),
        }
    }
}

/// A single configuration problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The location: `file:line`, `file:line:column`, an environment variable or a flag. Empty if there is none.
    pub location: String,
    /// The setting's key. Empty if the problem does not concern one setting.
    pub key: String,
    /// A description of the problem.
    pub message: String,
    /// The suggested fix. Empty if `message` already includes it.
    pub fix: String,
    /// Whether the problem is caused by the state of the host, such as a missing file, and may go away without a
    /// configuration change.
    pub transient: bool,
}

impl Problem {
    /// Creates a problem that concerns one key.
    pub fn new(source: &Source, key: &str, message: impl Into<String>, fix: impl Into<String>) -> Self {
        let location = match source {
            Source::Default | Source::Derived(_) => String::new(),
            explicit => explicit.to_string(),
        };
        Self { location, key: key.to_owned(), message: message.into(), fix: fix.into(), transient: false }
    }

    /// Creates a problem that concerns a whole location, such as a file.
    pub fn at(location: impl Into<String>, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            location: location.into(),
            key: String::new(),
            message: message.into(),
            fix: fix.into(),
            transient: false,
        }
    }

    pub(crate) fn invalid_value(source: &Source, key: &str, error: ValueError) -> Self {
        // The message quotes the value, which may be a URL with a password that belongs in another setting.
        if error.message.split_once("://").is_some_and(|(_, rest)| rest.contains('@')) {
            return Self::new(source, key, "must not be a URL", "see `dynamomini config keys`");
        }
        Self::new(source, key, error.message, error.fix)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for part in [&self.location, &self.key].into_iter().filter(|part| !part.is_empty()) {
            write!(f, "{part}: ")?;
        }
        f.write_str(&self.message)?;
        if self.fix.is_empty() { Ok(()) } else { write!(f, "; {}", self.fix) }
    }
}

/// An error from loading a configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The configuration is invalid. Nothing was started.
    #[error("{}", format_problems(title, problems))]
    Invalid {
        /// The kind of configuration, such as `node`.
        title: &'static str,
        /// All problems found.
        problems: Vec<Problem>,
    },
    /// No client configuration file exists in the default locations.
    #[error(
        "no client configuration found: searched {searched}; start a cluster with `dynamomini dev`, or specify a \
         file with --config FILE or DYNAMOMINI_CLIENT_CONFIG"
    )]
    NotFound {
        /// The paths that were searched.
        searched: String,
    },
}

fn format_problems(title: &str, problems: &[Problem]) -> String {
    let count = match problems.len() {
        1 => "1 problem".to_owned(),
        more => format!("{more} problems"),
    };

    let mut text = format!("the {title} configuration has {count}:");
    for problem in problems {
        text.push_str("\n  ");
        text.push_str(&problem.to_string());
    }
    text
}
