//! The client configuration and the search for its file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::config::node;
use crate::config::problem::ConfigError;
use crate::config::settle::{ENV_CLIENT_CONFIG, Inputs, Settled};
use crate::config::value::{HostPort, Value};
use crate::model::types::{ClusterName, Consistency, Namespace, Zone};
use crate::net::TlsFiles;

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
    /// The preferred zone, whose nodes are tried first.
    pub zone: Option<Zone>,
    /// The timeout of one request.
    pub timeout: Duration,
    /// The read consistency level. `None` uses the namespace's default.
    pub r: Option<Consistency>,
    /// The write consistency level. `None` uses the namespace's default.
    pub w: Option<Consistency>,
}

/// The path at which `dynamomini dev` writes the client configuration, relative to the working directory.
pub const DEV_CLIENT_FILE: &str = ".dynamomini/client.toml";

/// Locates the client configuration file. The flag takes precedence, then the environment variable, then the file under
/// the working directory if it exists, then the user's file if it exists.
///
/// # Errors
/// [`ConfigError::NotFound`] if there is no file, the other settings are incomplete, and `nodes` is not set.
pub fn find(flag: Option<&Path>, inputs: &Inputs) -> Result<Option<PathBuf>, ConfigError> {
    if let Some(named) = flag {
        return Ok(Some(named.to_owned()));
    }
    if let Some(named) = inputs.env.get(ENV_CLIENT_CONFIG) {
        return Ok(Some(PathBuf::from(named)));
    }

    let places: Vec<PathBuf> = [Some(PathBuf::from(DEV_CLIENT_FILE)), user_file()].into_iter().flatten().collect();
    if let Some(found) = places.iter().find(|place| place.exists()) {
        return Ok(Some(found.clone()));
    }

    // A user who has set `nodes` without a file should be told which setting is missing, not to write a file.
    let settled = Settled::new(&crate::config::settings::CLIENT, inputs);
    if settled.problems.is_empty() || settled.get("nodes").is_some() {
        return Ok(None);
    }

    let shown: Vec<String> = places.iter().map(|place| place.display().to_string()).collect();
    Err(ConfigError::NotFound { looked: shown.join(", ") })
}

fn user_file() -> Option<PathBuf> {
    let set = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let folder = set("XDG_CONFIG_HOME").or_else(|| set("HOME").map(|home| home.join(".config")))?;
    Some(folder.join("dynamomini").join("client.toml"))
}

/// Builds the configuration. Returns `None` if a required value is missing, which is already recorded as a problem.
pub(crate) fn build(settled: &Settled) -> Option<ClientConfig> {
    let nodes = match settled.get("nodes").map(|found| &found.value) {
        Some(Value::List(texts)) => texts.iter().filter_map(|text| text.parse().ok()).collect(),
        _ => return None,
    };
    Some(ClientConfig {
        cluster: settled.parsed("cluster.name")?,
        nodes,
        tls: node::tls(settled)?,
        namespace: settled.parsed("namespace")?,
        zone: settled.parsed("zone"),
        timeout: Duration::from_millis(settled.number("timeout_ms")),
        r: settled.parsed("r"),
        w: settled.parsed("w"),
    })
}
