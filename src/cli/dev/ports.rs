//! The ports of a dev cluster: ten for each node, free, and claimed against another `dev` that starts at the same time.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

use anyhow::bail;

use crate::cli::Usage;
use crate::daemon::lock::{Lock, Locked};

/// Where the search for free ports begins.
pub(super) const BASE: u16 = 7600;
/// Where it ends: systems hand out the ports above for outgoing connections.
const LAST: u16 = 32_000;
/// Ports from one node to the next.
const STRIDE: u16 = 10;
/// Ports that are claimed together.
const BLOCK: u16 = 100;

/// Why ports were not had.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unclaimed {
    /// Somebody has one of them.
    #[error("{0}")]
    Taken(String),
    /// No ports can be claimed at all, whichever they are.
    #[error(
        "ports are claimed with files in the temporary folder {}, and none can be made there: {error}; make the folder or \
         room in it, or set TMPDIR to one that you may write to",
        .folder.display()
    )]
    NoFolder {
        /// The temporary folder.
        folder: PathBuf,
        /// What the system says.
        error: io::Error,
    },
}

/// The addresses of one node, all on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NodePorts {
    pub(super) quic: u16,
    pub(super) gossip: u16,
    pub(super) admin: u16,
    pub(super) redis: u16,
}

/// Ports that were free, and that no other `dev` will take while this lives.
#[derive(Debug)]
pub(super) struct Ports {
    pub(super) base: u16,
    /// Blocks of ports, by number.
    claims: BTreeMap<u16, Lock>,
}

impl Ports {
    /// The ports of the node with this number, from 0.
    pub(super) fn of(&self, index: u16) -> NodePorts {
        ports(self.base, index)
    }

    /// Takes those of one node more; otherwise says which is taken.
    pub(super) fn extend(&mut self, index: u16) -> Result<(), Unclaimed> {
        let first = u32::from(self.base) + u32::from(index) * u32::from(STRIDE);
        let last = u16::try_from(first + u32::from(STRIDE) - 1)
            .map_err(|_| Unclaimed::Taken("there are no higher ports".to_owned()))?;
        for block in (last - STRIDE + 1) / BLOCK..=last / BLOCK {
            if let Entry::Vacant(free) = self.claims.entry(block) {
                free.insert(claim_block(block)?);
            }
        }
        check_free(self.base, index)
    }
}

fn ports(base: u16, index: u16) -> NodePorts {
    let quic = base + index * STRIDE;
    NodePorts { quic, gossip: quic + 1, admin: quic + 2, redis: quic + 3 }
}

/// Takes the first free ones, with room for more nodes in the same block.
///
/// # Errors
/// When there are none.
pub(super) fn find(nodes: u16) -> anyhow::Result<Ports> {
    let mut last = String::new();
    for base in (BASE..LAST).step_by(usize::from(BLOCK)) {
        let more = |ports| (nodes..BLOCK / STRIDE).try_for_each(|index| check_free(base, index)).map(|()| ports);
        match claim(base, nodes).and_then(more) {
            Err(Unclaimed::Taken(taken)) => last = taken,
            done => return Ok(done?),
        }
    }
    bail!("no {nodes} times ten free ports from {BASE} to {LAST} ({last}): give --base-port")
}

/// Takes those from `base` on; otherwise says which is taken.
pub(super) fn claim(base: u16, nodes: u16) -> Result<Ports, Unclaimed> {
    let blocks = base / BLOCK..=last(base, nodes) / BLOCK;
    let claims = blocks.map(|block| Ok((block, claim_block(block)?))).collect::<Result<_, Unclaimed>>()?;
    (0..nodes).try_for_each(|index| check_free(base, index))?;
    Ok(Ports { base, claims })
}

fn claim_block(block: u16) -> Result<Lock, Unclaimed> {
    let start = u32::from(block) * u32::from(BLOCK);
    let folder = std::env::temp_dir();
    let path = folder.join(format!("dynamomini-dev-{start}.lock"));
    Lock::take(&path).map_err(|locked| match locked {
        Locked::Unusable(error) if !is_of_another(&error, &path) => Unclaimed::NoFolder { folder, error },
        _ => Unclaimed::Taken(format!("ports {start} and on are claimed by another `dynamomini dev`")),
    })
}

/// Whether a lock is another user's, who has claimed the block or may do so at any time.
fn is_of_another(error: &io::Error, lock: &Path) -> bool {
    error.kind() == ErrorKind::PermissionDenied && lock.exists()
}

fn check_free(base: u16, index: u16) -> Result<(), Unclaimed> {
    let NodePorts { quic, gossip, admin, redis } = ports(base, index);
    let local = |port| (Ipv4Addr::LOCALHOST, port);
    let taken = |kind: &str, port: u16, error: &io::Error| Unclaimed::Taken(format!("{kind} port {port}: {error}"));
    for port in [quic, gossip] {
        UdpSocket::bind(local(port)).map_err(|error| taken("UDP", port, &error))?;
    }
    for port in [admin, redis] {
        TcpListener::bind(local(port)).map_err(|error| taken("TCP", port, &error))?;
    }
    Ok(())
}

fn last(base: u16, nodes: u16) -> u16 {
    base + nodes * STRIDE - 1
}

/// Refuses a base from which the ports would go beyond the last there is.
///
/// # Errors
/// [`Usage`] with the highest that will do.
pub(super) fn check(base: u16, nodes: u16) -> Result<(), Usage> {
    let highest = u16::MAX - nodes * STRIDE;
    if base == 0 || base > highest {
        return Err(Usage(format!("--base-port {base}: give 1 to {highest} for {nodes} nodes")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_clusters_never_get_the_same_ports() {
        let (first, second) = (find(3).unwrap(), find(12).unwrap());
        let apart = first.base + 30 <= second.base || second.base + 120 <= first.base;
        assert!(apart, "{} and {}", first.base, second.base);
        assert!(claim(first.base, 1).unwrap_err().to_string().contains("claimed"));
    }

    #[test]
    fn a_node_more_gets_ports_that_nobody_else_takes_then() {
        let mut first = find(10).unwrap();
        match first.extend(10) {
            Ok(()) => assert!(claim(first.base + 100, 1).unwrap_err().to_string().contains("claimed")),
            // Another test holds the next block.
            Err(taken) => assert!(matches!(taken, Unclaimed::Taken(_)), "{taken}"),
        }
        assert!(first.extend(u16::MAX / 8).is_err());
    }

    #[test]
    fn a_cluster_begins_where_nodes_can_be_added() {
        let base = find(1).unwrap().base;
        let taken = UdpSocket::bind((Ipv4Addr::LOCALHOST, base + 90)).unwrap();
        assert_ne!(find(1).unwrap().base, base);
        drop(taken);
    }

    #[test]
    fn a_port_in_use_is_named() {
        // Claimed all the while, so that no other test takes them.
        let ports = find(2).unwrap();
        let _taken = UdpSocket::bind((Ipv4Addr::LOCALHOST, ports.base + 11)).unwrap();
        let error = check_free(ports.base, 1).unwrap_err().to_string();
        assert!(error.contains(&format!("UDP port {}", ports.base + 11)), "{error}");
    }

    #[test]
    fn a_lock_that_may_not_be_opened_is_anothers_and_one_that_cannot_be_made_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let (there, missing) = (dir.path().join("there"), dir.path().join("missing"));
        std::fs::write(&there, "").unwrap();
        let denied = io::Error::from(ErrorKind::PermissionDenied);
        assert!(is_of_another(&denied, &there) && !is_of_another(&denied, &missing));
        assert!(!is_of_another(&io::Error::from(ErrorKind::StorageFull), &there));
    }

    #[test]
    fn a_base_that_leaves_no_room_is_refused() {
        assert!(check(0, 1).is_err() && check(65_500, 32).is_err() && check(65_000, 32).is_ok());
    }
}
