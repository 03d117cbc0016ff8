//! The parts of a new cluster that `init`, `dev` and `certs` generate.

use std::path::Path;

use dynamomini_common::env::Env;
use dynamomini_model::types::NodeName;
use dynamomini_transport::TlsFiles;
use dynamomini_transport::certs::{Authority, CertsError, Subject, authority, store};

/// The name of the administrator.
pub(super) const ADMIN: &str = "admin";
/// The name of a generated client configuration.
pub(super) const CLIENT_CONFIG: &str = "client.toml";
/// The validity of a CA, in days.
pub(super) const CA_DAYS: u32 = 3650;
/// The keys and values in the table `redis` that `--sharded` sets.
pub(super) const SHARDED: [(&str, &str); 3] =
    [("databases", "default"), ("pipelines", "concurrent"), ("multi_key", "per-key")];
/// The size below which no Redis server rewrites its append-only file.
const REWRITE_MIN_MIB: u32 = 128;

/// Returns the TLS files of a node or client in a directory.
pub(super) fn tls_files(dir: &Path, name: &str) -> TlsFiles {
    TlsFiles {
        ca: dir.join(authority::CA_CERT),
        cert: dir.join(format!("{name}.crt")),
        key: dir.join(format!("{name}.key")),
    }
}

/// Writes a certificate and its key to a directory, unless both exist.
pub(super) fn issue(env: &Env, ca: &Authority, subject: &Subject, dir: &Path, days: u32) -> Result<(), CertsError> {
    let files = tls_files(dir, subject.identity().name());
    if files.cert.exists() && files.key.exists() {
        return Ok(());
    }
    let issued = ca.issue(env, subject, days)?;
    store::write_pair((&files.cert, &issued.cert_pem), (&files.key, &issued.key_pem), true)
}

/// Quotes text as a TOML string.
pub(super) fn toml_string(text: impl ToString) -> String {
    toml::Value::String(text.to_string()).to_string()
}

/// Returns the `[tls]` table of a node or client.
pub(super) fn tls_table(files: &TlsFiles) -> String {
    let [ca, cert, key] = [&files.ca, &files.cert, &files.key].map(|path| toml_string(path.display()));
    format!("[tls]\nca = {ca}\ncert = {cert}\nkey = {key}\n")
}

/// Returns a client configuration for the nodes at these QUIC addresses.
pub(super) fn client_config(cluster: &str, nodes: Vec<String>, files: &TlsFiles) -> String {
    let nodes = toml::Value::from(nodes);
    format!("nodes = {nodes}\n\n[cluster]\nname = {}\n\n{}", toml_string(cluster), tls_table(files))
}

/// Returns the configuration of a Redis server that stores one node's data. The server uses no TCP port.
pub(super) fn redis_config(node: &NodeName, socket: &Path, dir: &Path, syncs_every_write: bool) -> String {
    // With either `appendfsync` value, the server writes the append-only file before each reply, so killing the server
    // loses nothing. Compression would take most of the CPU time of each rewrite of that file.
    let sync = if syncs_every_write { "always" } else { "everysec" };
    // Replicas receive the same writes. With equal thresholds, their servers would rewrite at the same moment, and no quorum
    // could avoid them.
    let percentage = rewrite_percentage(node);
    let min_mib = REWRITE_MIN_MIB * percentage / 100;
    format!(
        "port 0\nunixsocket {}\nunixsocketperm 700\ndir {}\nappendonly yes\nappendfsync {sync}\nsave \"\"\n\
         maxmemory-policy noeviction\nrdbcompression no\ndaemonize no\n\
         auto-aof-rewrite-percentage {percentage}\nauto-aof-rewrite-min-size {min_mib}mb\n",
        redis_string(socket),
        redis_string(dir),
    )
}

/// Returns the growth of its append-only file, from 100 to 199 percent, at which a node's Redis server rewrites that file.
/// Steps of the golden ratio keep consecutive names far apart.
fn rewrite_percentage(node: &NodeName) -> u32 {
    let sum: u32 = node.as_str().bytes().map(u32::from).sum();
    100 + sum * 38 % 100
}

/// Quotes a path for a Redis configuration.
pub(super) fn redis_string(path: &Path) -> String {
    let text = path.display().to_string();
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redis_servers_rewrite_at_different_sizes() {
        for setting in ["auto-aof-rewrite-percentage ", "auto-aof-rewrite-min-size "] {
            let threshold = |name: &str| -> u32 {
                let config = redis_config(&NodeName::new(name).unwrap(), Path::new("socket"), Path::new("dir"), true);
                let value = config.lines().find_map(|line| line.strip_prefix(setting)).unwrap();
                value.trim_end_matches("mb").parse().unwrap()
            };
            let mut thresholds = ["n1", "n2", "n3", "n4", "n5"].map(threshold);
            thresholds.sort_unstable();
            assert!(thresholds.windows(2).all(|pair| pair[1] - pair[0] >= 10), "{setting}{thresholds:?}");
        }
    }
}
