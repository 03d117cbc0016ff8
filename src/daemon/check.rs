//! Checks whether a node would start, by loading its files with the functions that startup uses. The node may be
//! running. Like startup, the check sets a corrupt state file aside, but it changes nothing else.

use std::path::Path;
use std::{fs, io};

use anyhow::Context as _;
use dynamomini_config::merge::Inputs;
use dynamomini_config::node::{EngineConfig, Listen};
use dynamomini_config::{ConfigError, HostChecks, NodeConfig, load_node};
use dynamomini_membership::members::gossip::Bootstrap;
use dynamomini_membership::members::keys;
use dynamomini_node::Node;
use dynamomini_storage::check_embedded_store;
use dynamomini_transport::link;
use rustix::fs::Access;

use crate::{LOCK, TREES_FILE, founding, parts, redis};

/// Returns the errors with which a node would fail to start although its configuration is valid.
pub fn check(config: &NodeConfig) -> Vec<anyhow::Error> {
    let mut errors = check_files(config);
    errors.extend(founding::check(config).err());
    errors.extend(check_data_dir(config).err());
    errors
}

/// Returns the problems with which a running node would fail to start again, because its configuration or a file that
/// this names has changed. It leaves out the data directory, which is in use.
pub(crate) fn check_restart(inputs: &Inputs, now_ms: u64) -> Vec<String> {
    match load_node(inputs, HostChecks::Files, now_ms).into_result() {
        Ok(config) => check_files(&config).iter().map(|error| format!("{error:#}")).collect(),
        Err(ConfigError::Invalid { problems, .. }) => problems.iter().map(ToString::to_string).collect(),
        Err(error) => vec![error.to_string()],
    }
}

/// Returns a warning if the node listens on IPv4, but the name at which others reach it has only IPv6 addresses.
pub async fn check_ip_version(config: &NodeConfig) -> Option<String> {
    let Listen { quic, gossip, .. } = config.listen;
    for (name, listen, advertised) in
        [("quic", quic, &config.advertise.quic), ("gossip", gossip, &config.advertise.gossip)]
    {
        let Some(advertised) = advertised.as_ref().filter(|_| listen.is_ipv4()) else { continue };
        // The name service may not be up yet, and the node reports a name that never resolves.
        let addresses = link::resolve(&advertised.to_string()).await.unwrap_or_default();
        if !addresses.is_empty() && addresses.iter().all(|address| address.ip().to_canonical().is_ipv6()) {
            return Some(format!(
                "{} has only IPv6 addresses, but listen.{name} is the IPv4 address {listen}, so nobody can reach this \
                 node; use [::] in the listen settings, as `dynamomini init --ipv6` does",
                advertised.host()
            ));
        }
    }
    None
}

fn check_files(config: &NodeConfig) -> Vec<anyhow::Error> {
    let results = [
        redis::load_users(config).map(drop),
        redis::load_certificate(config).map(drop),
        parts::store_config(config).map(drop),
    ];
    results.into_iter().filter_map(Result::err).collect()
}

fn check_data_dir(config: &NodeConfig) -> anyhow::Result<()> {
    let data_dir = &config.data_dir;
    for path in [data_dir.join(LOCK), data_dir.join(TREES_FILE), config.store_dir()] {
        check_access(&path)?;
    }
    keys::load(data_dir)?;

    let cached = Bootstrap::new(data_dir, &config.cluster, &config.name).load()?;
    let cluster = if config.members.is_empty() { cached } else { Some(parts::configured_cluster(config)) };
    // A node that has never reached a seed has no further state.
    let Some(cluster) = cluster else { return Ok(()) };
    if config.storage.engine == EngineConfig::Embedded {
        check_embedded_store(&config.store_dir(), &parts::store_identity(&cluster))?;
    }
    Ok(Node::check(cluster, data_dir)?)
}

/// Checks that this user can read and write a file, or a directory and its contents. A missing path passes.
fn check_access(path: &Path) -> anyhow::Result<()> {
    let describe =
        || format!("this user cannot read and write {}; give the data directory to the node's user", path.display());
    match rustix::fs::access(path, Access::READ_OK | Access::WRITE_OK).map_err(io::Error::from) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        result => result.with_context(describe)?,
    }
    if path.is_dir() {
        for entry in fs::read_dir(path).with_context(describe)? {
            let entry = entry.with_context(describe)?;
            // The store may be the root of a file system.
            if entry.file_name() != "lost+found" {
                check_access(&entry.path())?;
            }
        }
    }
    Ok(())
}
