//! Claims the founding token, without which a founding member that has an empty store does not start a new cluster.
//!
//! The first start moves the token into the data directory, so that it is lost together with the data. A sole founder
//! that has no token configured writes one itself, unless it hears the gossip of an existing cluster.

use std::future::poll_fn;
use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use dynamomini_common::files::{read_file, remove_file, replace_file};
use dynamomini_config::NodeConfig;
use dynamomini_membership::seal::{DropReason, Keyring, OVERHEAD, Opener};
use dynamomini_model::hash::ClusterHash;
use dynamomini_node::Founding;
use dynamomini_transport::Datagrams;
use tokio::time::timeout;

use crate::parts::is_loopback_host;

/// The name of the token in the data directory.
const TOKEN: &str = "founding.token";
/// The maximum size of a token.
const TOKEN_BYTES_MAX: u64 = 1 << 20;
/// The time for which a sole founder listens for an existing cluster. The members of a small cluster ping a failed or
/// stopped member at least every 4.4 s, and a large cluster does so more often.
const LISTEN_TIME: Duration = Duration::from_secs(5);

/// The result of claiming the token.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) founding: Founding,
    /// The QUIC addresses of the hosts that `init` has added later. If they run, the cluster already exists.
    pub(super) later_hosts: Vec<String>,
}

/// Moves the configured token into the data directory, and returns whether the node may found a cluster.
pub(super) async fn claim(config: &NodeConfig, gossip: &dyn Datagrams) -> anyhow::Result<Claim> {
    let claimed = config.data_dir.join(TOKEN);
    let founding = match (&config.founding_token, config.members.as_slice()) {
        (Some(source), _) => return claim_from(source, &claimed),
        // A cluster on loopback addresses has no member on another host.
        (None, [founder]) if !is_loopback_host(founder.quic.host()) => {
            let opener = Opener::new(&config.cluster, ClusterHash::node_id(&config.name));
            issue(&claimed, gossip, opener, LISTEN_TIME).await?
        }
        (None, _) => Founding::Allowed,
    };
    Ok(Claim { founding, later_hosts: Vec::new() })
}

/// Writes a token if there is none, unless the cluster's gossip arrives within `wait`.
async fn issue(claimed: &Path, gossip: &dyn Datagrams, opener: Opener, wait: Duration) -> anyhow::Result<Founding> {
    if read(claimed)?.is_some() {
        return Ok(Founding::Allowed);
    }
    tracing::info!(?wait, "checking whether the cluster is already running on other hosts");
    if let Ok(received) = timeout(wait, receive_gossip(gossip, opener)).await {
        received.context("failed to receive on listen.gossip")?;
        return Ok(Founding::Denied);
    }
    // A node must start on a full disk too. Without the token, it only listens again at its next start.
    if let Err(error) = replace_file(claimed, b"") {
        tracing::warn!(path = %claimed.display(), %error, "failed to write the founding token");
    }
    Ok(Founding::Allowed)
}

/// Waits for a datagram whose header names this cluster. The node has no key yet with which to authenticate it.
async fn receive_gossip(gossip: &dyn Datagrams, mut opener: Opener) -> io::Result<()> {
    let mut buffer = [0; OVERHEAD];
    loop {
        let (length, _) = poll_fn(|context| gossip.poll_receive(context, &mut buffer)).await?;
        if opener.open(&buffer[..length], &Keyring::default(), Duration::ZERO) == Err(DropReason::UnknownKey) {
            return Ok(());
        }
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

    use dynamomini_membership::seal::{Key, ProcessId, Sealer};
    use dynamomini_model::types::NodeId;
    use dynamomini_transport::Udp;

    use super::*;

    fn ping(cluster: &str) -> Vec<u8> {
        let mut keyring = Keyring::default();
        keyring.add(Key::new([1; 32]), 1).unwrap();
        let mut sealer = Sealer::new(&cluster.parse().unwrap(), NodeId(2), ProcessId(1));
        sealer.select_key(&keyring, Duration::ZERO);
        sealer.seal(b"ping").unwrap()
    }

    #[tokio::test]
    async fn sole_founder_gets_no_token_while_its_cluster_gossips() {
        let data_dir = tempfile::tempdir().unwrap();
        let claimed = data_dir.path().join(TOKEN);
        let start = async |datagrams: &[Vec<u8>], wait| {
            let gossip = Udp::bind("127.0.0.1:0".parse().unwrap()).unwrap();
            let member = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            for datagram in datagrams {
                member.send_to(datagram, gossip.local_addr().unwrap()).unwrap();
            }
            issue(&claimed, &gossip, Opener::new(&"shop".parse().unwrap(), NodeId(1)), wait).await.unwrap()
        };
        let (short, long) = (Duration::from_millis(100), Duration::from_secs(60));

        assert_eq!(start(&[b"junk".to_vec(), ping("other")], short).await, Founding::Allowed);
        assert_eq!(start(&[ping("shop")], long).await, Founding::Allowed, "a restart keeps the token");

        fs::remove_file(&claimed).unwrap();
        for _ in 0..2 {
            assert_eq!(start(&[b"junk".to_vec(), ping("shop")], long).await, Founding::Denied);
        }
    }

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
