//! Allocates ten ports per node, and claims them with lock files so that concurrent `dev` processes do not collide.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

use anyhow::bail;
use dynamomini_storage::lock::{Lock, LockError};

use crate::Usage;

/// The first port that the search tries.
pub(super) const BASE: u16 = 7600;
/// The end of the search. Higher ports are in the system's ephemeral range.
const LAST: u16 = 32_000;
/// The number of ports per node.
const STRIDE: u16 = 10;
/// The number of ports that one lock file claims.
const BLOCK: u16 = 100;

/// An error from claiming ports.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClaimError {
    /// A port is in use or already claimed.
    #[error("{0}")]
    Taken(String),
    /// Lock files cannot be created, so there is no point in trying other ports.
    #[error(
        "failed to create a port lock file in the temporary directory {}: {error}; create the directory, free some \
         space, or set TMPDIR to a writable directory",
        .dir.display()
    )]
    TempDir {
        /// The temporary directory.
        dir: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
}

/// The ports of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NodePorts {
    pub(super) quic: u16,
    pub(super) gossip: u16,
    pub(super) admin: u16,
    pub(super) redis: u16,
}

/// A claimed range of ports. No other `dev` process can claim these ports until this value is dropped.
#[derive(Debug)]
pub(super) struct Ports {
    pub(super) base: u16,
    /// The locks, by block number.
    claims: BTreeMap<u16, Lock>,
    /// The public ports of the nodes that are behind a relay, by node index.
    relayed: BTreeMap<u16, NodePorts>,
}

impl Ports {
    /// Returns the ports of the node with this zero-based index.
    pub(super) fn node(&self, index: u16) -> NodePorts {
        ports(self.base, index)
    }

    /// Returns the ports at which other nodes reach the node with this index.
    pub(super) fn advertised(&self, index: u16) -> NodePorts {
        self.relayed.get(&index).copied().unwrap_or_else(|| self.node(index))
    }

    /// Makes a node advertise the ports of a relay instead of its own.
    pub(super) fn advertise(&mut self, index: u16, relay: NodePorts) {
        self.relayed.insert(index, relay);
    }

    /// Claims the ports of an additional node.
    pub(super) fn extend(&mut self, index: u16) -> Result<(), ClaimError> {
        let first = u32::from(self.base) + u32::from(index) * u32::from(STRIDE);
        let last = u16::try_from(first + u32::from(STRIDE) - 1)
            .map_err(|_| ClaimError::Taken("the port range is exhausted".to_owned()))?;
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

/// Claims ports for `nodes` nodes, starting at the first free block of `BLOCK` ports. The whole block must be free, so
/// that nodes can be added later.
///
/// # Errors
/// Fails if no block is free.
pub(super) fn find(nodes: u16) -> anyhow::Result<Ports> {
    let mut last_error = String::new();
    for base in (BASE..LAST).step_by(usize::from(BLOCK)) {
        let check_rest = |ports| (nodes..BLOCK / STRIDE).try_for_each(|index| check_free(base, index)).map(|()| ports);
        match claim(base, nodes).and_then(check_rest) {
            Err(ClaimError::Taken(taken)) => last_error = taken,
            result => return Ok(result?),
        }
    }
    bail!("found no free ports for {nodes} nodes between {BASE} and {LAST} ({last_error}); use --base-port")
}

/// Claims the ports of `nodes` nodes, starting at `base`.
pub(super) fn claim(base: u16, nodes: u16) -> Result<Ports, ClaimError> {
    let blocks = base / BLOCK..=last(base, nodes) / BLOCK;
    let claims = blocks.map(|block| Ok((block, claim_block(block)?))).collect::<Result<_, ClaimError>>()?;
    (0..nodes).try_for_each(|index| check_free(base, index))?;
    Ok(Ports { base, claims, relayed: BTreeMap::new() })
}

fn claim_block(block: u16) -> Result<Lock, ClaimError> {
    let start = u32::from(block) * u32::from(BLOCK);
    let dir = std::env::temp_dir();
    let path = dir.join(format!("dynamomini-dev-{start}.lock"));
    Lock::acquire(&path).map_err(|lock_error| match lock_error {
        LockError::Io(error) if !belongs_to_other_user(&error, &path) => ClaimError::TempDir { dir, error },
        _ => ClaimError::Taken(format!("the ports from {start} are claimed by another `dynamomini dev`")),
    })
}

/// Returns whether `error` shows that the lock file belongs to another user. This process cannot lock such a file, and
/// so cannot stop that user from claiming the ports. The caller therefore treats the ports as taken.
fn belongs_to_other_user(error: &io::Error, lock: &Path) -> bool {
    error.kind() == ErrorKind::PermissionDenied && lock.exists()
}

fn check_free(base: u16, index: u16) -> Result<(), ClaimError> {
    let NodePorts { quic, gossip, admin, redis } = ports(base, index);
    let local = |port| (Ipv4Addr::LOCALHOST, port);
    let taken = |kind: &str, port: u16, error: &io::Error| ClaimError::Taken(format!("{kind} port {port}: {error}"));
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

/// Checks that the ports of all nodes fit into the valid range.
///
/// # Errors
/// Returns [`Usage`] with the highest valid base port.
pub(super) fn check(base: u16, nodes: u16) -> Result<(), Usage> {
    let highest = u16::MAX - nodes * STRIDE;
    if base == 0 || base > highest {
        return Err(Usage(format!("--base-port {base} is out of range: use 1 to {highest} for {nodes} nodes")));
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
    fn extend_claims_the_next_block() {
        let mut first = find(10).unwrap();
        match first.extend(10) {
            Ok(()) => assert!(claim(first.base + 100, 1).unwrap_err().to_string().contains("claimed")),
            // Another test holds the next block.
            Err(taken) => assert!(matches!(taken, ClaimError::Taken(_)), "{taken}"),
        }
        assert!(first.extend(u16::MAX / 8).is_err());
    }

    #[test]
    fn find_skips_partly_used_blocks() {
        let base = find(1).unwrap().base;
        let taken = UdpSocket::bind((Ipv4Addr::LOCALHOST, base + 90)).unwrap();
        assert_ne!(find(1).unwrap().base, base);
        drop(taken);
    }

    #[test]
    fn error_names_the_port_in_use() {
        // Hold the claim, so that no other test takes these ports.
        let ports = find(2).unwrap();
        let _taken = UdpSocket::bind((Ipv4Addr::LOCALHOST, ports.base + 11)).unwrap();
        let error = check_free(ports.base, 1).unwrap_err().to_string();
        assert!(error.contains(&format!("UDP port {}", ports.base + 11)), "{error}");
    }

    #[test]
    fn recognizes_lock_files_of_other_users() {
        let dir = tempfile::tempdir().unwrap();
        let (existing, missing) = (dir.path().join("there"), dir.path().join("missing"));
        std::fs::write(&existing, "").unwrap();
        let denied = io::Error::from(ErrorKind::PermissionDenied);
        assert!(belongs_to_other_user(&denied, &existing) && !belongs_to_other_user(&denied, &missing));
        assert!(!belongs_to_other_user(&io::Error::from(ErrorKind::StorageFull), &existing));
    }

    #[test]
    fn rejects_base_ports_out_of_range() {
        assert!(check(0, 1).is_err() && check(65_500, 32).is_err() && check(65_000, 32).is_ok());
    }
}
