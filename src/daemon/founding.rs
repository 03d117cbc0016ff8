//! Claims the founding token, without which a founding member that has an empty store does not start a new cluster.
//!
//! The first start moves the token into the data directory, so that it is lost together with the data.

use std::path::Path;

use anyhow::Context as _;
use dynamomini_common::files::{read_file, remove_file, replace_file};
use dynamomini_config::NodeConfig;
use dynamomini_node::Founding;

/// The name of the token in the data directory.
const TOKEN: &str = "founding.token";
/// The maximum size of a token.
const TOKEN_BYTES_MAX: u64 = 1 << 20;

/// The result of claiming the token.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) founding: Founding,
    /// The QUIC addresses of the hosts that `init` has added later. If they run, the cluster already exists.
    pub(super) later_hosts: Vec<String>,
}

/// Moves the configured token into the data directory, and returns whether the node may found a cluster.
pub(super) fn claim(config: &NodeConfig) -> anyhow::Result<Claim> {
    match &config.founding_token {
        Some(source) => claim_from(source, &config.data_dir.join(TOKEN)),
        None => Ok(Claim { founding: Founding::Allowed, later_hosts: Vec::new() }),
    }
}

/// Checks that [`claim`] could read the token.
pub(super) fn check(config: &NodeConfig) -> anyhow::Result<()> {
    if let Some(source) = &config.founding_token {
        read(source)?;
        read(&config.data_dir.join(TOKEN))?;
    }
    Ok(())
}

fn read(path: &Path) -> anyhow::Result<Option<Vec<u8>>> {
    read_file(path, TOKEN_BYTES_MAX).with_context(|| format!("failed to read the token {}", path.display()))
}

fn claim_from(source: &Path, claimed: &Path) -> anyhow::Result<Claim> {
    if source != claimed
        && let Some(token) = read(source)?
    {
        replace_file(claimed, &token).with_context(|| format!("failed to write {}", claimed.display()))?;
        if let Err(error) = remove_file(source) {
            tracing::warn!(
                path = %source.display(),
                %error,
                "failed to delete the founding token; delete it now, or this node could found a second cluster after \
                 losing its disk"
            );
        }
    }

    let Some(token) = read(claimed)? else {
        return Ok(Claim { founding: Founding::Denied, later_hosts: Vec::new() });
    };
    let token = String::from_utf8_lossy(&token);
    let lines = token.lines().map(str::trim);
    let later_hosts: Vec<String> =
        lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect();
    let founding = if later_hosts.is_empty() { Founding::Allowed } else { Founding::Delayed };
    Ok(Claim { founding, later_hosts })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn token_is_lost_with_the_data_directory() {
        let (config_dir, data_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (source, claimed) = (config_dir.path().join(TOKEN), data_dir.path().join(TOKEN));
        fs::write(&source, "# A comment.\n").unwrap();
        for _ in 0..2 {
            assert_eq!(claim_from(&source, &claimed).unwrap().founding, Founding::Allowed);
        }
        fs::remove_file(&claimed).unwrap();
        assert_eq!(claim_from(&source, &claimed).unwrap().founding, Founding::Denied);

        fs::write(&source, "# A comment.\r\ndb2:7400\r\n").unwrap();
        let expected = Claim { founding: Founding::Delayed, later_hosts: vec!["db2:7400".to_owned()] };
        assert_eq!(claim_from(&source, &claimed).unwrap(), expected);
    }
}
