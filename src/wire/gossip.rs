//! Membership messages that are sent over QUIC, and the membership and keyring reports for clients.
//!
//! SWIM messages are carried as opaque bytes. Like all messages, the types here are encoded by field position and not
//! by name, so their fields and variants must not be reordered.

use std::fmt;

use dynamomini_model::types::{ClusterName, NodeName};
use serde::{Deserialize, Serialize};

use crate::blob::Blob;

/// A gossip request from one member to another.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum GossipRequest {
    /// A SWIM ping.
    Ping(Blob),
    /// A SWIM state synchronisation.
    Sync(Blob),
    /// The handshake, which exchanges the keys and credentials needed to read gossip datagrams.
    Hello(Box<Hello>),
}

/// The replies, in the same order as the variants of `GossipRequest`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum GossipReply {
    /// The reply to a ping.
    Pong(Blob),
    /// The reply to a state synchronisation.
    Sync(Blob),
    /// The reply to a handshake.
    Hello(Box<Hello>),
}

/// Bytes that are redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretBlob(pub Blob);

impl fmt::Debug for SecretBlob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} secret bytes", self.0.len())
    }
}

/// The handshake message, which two connected members send to each other.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Hello {
    /// The cluster's name. Members of another cluster are rejected.
    pub cluster: ClusterName,
    /// The ID of the current run of the sender's process.
    pub process_id: u64,
    /// The address and port at which the sender receives gossip datagrams.
    pub gossip: String,
    /// The sender's wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The sender's encoded keyring. Keys are transmitted only in this message, and only between nodes.
    pub keyring: SecretBlob,
    /// The encoded credentials of members, starting with the sender's own.
    pub credentials: Vec<Blob>,
    /// The fingerprints of the certificates that the sender is missing.
    pub want: Vec<[u8; 32]>,
    /// Whether the sender requests all credentials.
    pub want_all: bool,
}

/// An operation on the gossip keyring. Requires an administrator certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyringCommand {
    /// List the keys.
    List,
    /// Generate a key and distribute it to all members, without using it yet.
    Add,
    /// Encrypt gossip with this key from now on.
    Use {
        /// The ID of the key, as reported in [`KeyStatus`].
        id: [u8; 8],
        /// Whether to proceed even if some live members have not received the key.
        force: bool,
    },
    /// Stop accepting gossip that is encrypted with this key.
    Remove {
        /// The ID of the key, as reported in [`KeyStatus`].
        id: [u8; 8],
    },
}

/// The state of the gossip keyring, without the key material.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysReport {
    /// The keys, in order of creation.
    pub keys: Vec<KeyStatus>,
    /// The ID of the key that was added, activated or removed.
    pub subject: Option<[u8; 8]>,
    /// The members that have the same keyring as the responding node.
    pub agree: Vec<NodeName>,
    /// The live members that could not be updated.
    pub missed: Vec<NodeName>,
}

/// The status of one gossip key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyStatus {
    /// The key's ID.
    pub id: [u8; 8],
    /// The creation time, in milliseconds since the Unix epoch.
    pub made_ms: u64,
    /// Whether all members should encrypt with this key.
    pub preferred: bool,
    /// Whether the responding node encrypts with this key.
    pub seals: bool,
    /// Whether the key has been removed.
    pub removed: bool,
}

/// The liveness of a member, as seen by the responding node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberState {
    /// The member is responding.
    Alive,
    /// The member has missed probes and is suspected to be down.
    Suspect,
    /// The member has been declared dead.
    Failed,
    /// The member has announced that it left.
    Left,
}

impl MemberState {
    /// Returns the name of the state, as used in logs and command output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Failed => "failed",
            Self::Left => "left",
        }
    }
}

/// The membership as seen by one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MembersReport {
    /// The responding node.
    pub node: NodeName,
    /// Whether the node runs gossip. Without gossip, the members come from the configuration, and their states from the
    /// node's connections.
    pub gossip: bool,
    /// The factor by which the node lengthens its timeouts because its own probes are failing. 1 on a healthy node.
    pub health_factor: u32,
    /// All members, including the responding node, sorted by name.
    pub members: Vec<MemberStatus>,
    /// Named gossip counters since the node started.
    pub counters: Vec<(String, u64)>,
}

/// The status of one member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The member's name.
    pub name: NodeName,
    /// The member's liveness.
    pub state: MemberState,
    /// The time spent in that state, in milliseconds.
    pub since_ms: u64,
    /// The member's ownership state: `joining`, `active`, `leaving` or `removed`.
    pub ownership: String,
    /// The address of the member's data plane.
    pub quic: String,
    /// The member's gossip address.
    pub gossip: String,
    /// The member's failure zone.
    pub zone: String,
    /// The member's relative share of the data.
    pub weight: u32,
    /// The health of the member's store, as a single word.
    pub storage: String,
    /// The member's software version.
    pub software: String,
    /// The newest protocol version that the member supports.
    pub protocol: u16,
    /// The gossip round-trip time, in microseconds.
    pub rtt_us: Option<u64>,
    /// The offset of the member's clock from the other members' clocks, in milliseconds. Positive means ahead.
    pub clock_offset_ms: Option<i32>,
    /// The expiry time of the member's certificate, in seconds since the Unix epoch.
    pub certificate_expires_s: u64,
    /// A hash of the settings that must be the same on all nodes.
    pub config: u64,
    /// The incarnation number, which increases whenever the member's gossip record changes.
    pub incarnation: u64,
    /// The address of the member's admin listener, if other hosts can reach it.
    pub admin: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshake_encoding_is_stable() {
        let hello = Hello {
            cluster: "c".parse().unwrap(),
            process_id: 1,
            gossip: "g".to_owned(),
            wall_ms: 2,
            keyring: SecretBlob(Blob::copy(b"k")),
            credentials: vec![Blob::copy(b"x")],
            want: vec![[3; 32]],
            want_all: true,
        };
        assert!(format!("{hello:?}").contains("keyring: 1 secret bytes"));
        let bytes = postcard::to_stdvec(&GossipRequest::Hello(Box::new(hello))).unwrap();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, format!("02016301016702016b01017801{}01", "03".repeat(32)));
    }
}
