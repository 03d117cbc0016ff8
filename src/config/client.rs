//! The client configuration and the search for its file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use dynamomini_model::types::{ClusterName, Consistency, Namespace, Site, Zone};
use dynamomini_transport::TlsFiles;

use crate::document::DEV_CLIENT_FILE;
use crate::merge::{ENV_CLIENT_CONFIG, Inputs, MergedSettings};
use crate::node;
use crate::problem::ConfigError;
use crate::value::{HostPort, Value};

/// The complete configuration of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientConfig {
    /// The name of the cluster to connect to.
    pub cluster: ClusterName,
    /// The nodes to contact first.
    pub nodes: Vec<HostPort>,
    /// The client's TLS files.
    pub tls: TlsFiles,
    /// The namespace that requests use.
    pub namespace: Namespace,
    /// The site whose nodes coordinate all reads and writes.
    pub site: Option<Site>,
    /// The preferred zone, whose nodes are tried first.
    pub zone: Option<Zone>,
    /// The timeout of one request.
    pub timeout: Duration,
    /// The read consistency level. `None` uses the namespace's default.
    pub r: Option<Consistency>,
    /// The write consistency level. `None` uses the namespace's default.
    pub w: Option<Consistency>,
}

/// Locates the client configuration file. The first of these is used: the `--config` flag, the environment variable,
/// `.dynamomini/client.toml` if it exists, and `dynamomini/client.toml` in the user's configuration directory if it
/// exists.
///
/// # Errors
/// [`ConfigError::NotFound`] if no file is found and the flags and the environment do not set `nodes`.
pub fn find(flag: Option<&Path>, inputs: &Inputs) -> Result<Option<PathBuf>, ConfigError> {
    if let Some(path) = flag {
        return Ok(Some(path.to_owned()));
    }
    if let Some(path) = inputs.env.get(ENV_CLIENT_CONFIG) {
        return Ok(Some(PathBuf::from(path)));
    }

    let candidates: Vec<PathBuf> = [Some(PathBuf::from(DEV_CLIENT_FILE)), user_file()].into_iter().flatten().collect();
    if let Some(found) = candidates.iter().find(|candidate| candidate.exists()) {
        return Ok(Some(found.clone()));
    }

    // If the user has set `nodes` without a file, let validation report the settings that are still missing. That is
    // more helpful than an error about a missing file.
    let merged = MergedSettings::new(&crate::settings::CLIENT, inputs);
    if merged.problems.is_empty() || merged.get("nodes").is_some() {
        return Ok(None);
    }

    let paths: Vec<String> = candidates.iter().map(|candidate| candidate.display().to_string()).collect();
    Err(ConfigError::NotFound { searched: paths.join(", ") })
}

fn user_file() -> Option<PathBuf> {
    let path_from_env = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let dir = path_from_env("XDG_CONFIG_HOME").or_else(|| path_from_env("HOME").map(|home| home.join(".config")))?;
    Some(dir.join("dynamomini").join("client.toml"))
}

/// Builds the configuration. Returns `None` if a required value is missing. Merging the settings has already recorded
/// the missing value as a problem.
pub(crate) fn build(merged: &MergedSettings) -> Option<ClientConfig> {
    let nodes = match merged.get("nodes").map(|found| &found.value) {
        Some(Value::List(texts)) => texts.iter().filter_map(|text| text.parse().ok()).collect(),
        _ => return None,
    };
    Some(ClientConfig {
        cluster: merged.parsed("cluster.name")?,
        nodes,
        tls: node::tls(merged)?,
        namespace: merged.parsed("namespace")?,
        site: merged.parsed("site"),
        zone: merged.parsed("zone"),
        timeout: Duration::from_millis(merged.number("timeout_ms")),
        r: merged.parsed("r"),
        w: merged.parsed("w"),
    })
}
