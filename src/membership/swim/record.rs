//! Member records: the metadata that each member publishes about itself, and the signature over that metadata.
//!
//! The [`Signer`] implements the signature scheme, and checks that a record's signing key belongs to the member named
//! in the record.

use core::net::SocketAddr;
use std::sync::Arc;

use dynamomini_model::hash::ClusterHash;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{NodeId, NodeName, Zone};
use serde::{Deserialize, Serialize};

use crate::limits;

/// A member's data ownership phase, which is independent of whether the member is reachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterState {
    /// The member does not own data yet.
    Joining,
    /// The member owns its share of the data.
    Active,
    /// The member is transferring its data to the new owners.
    Leaving,
    /// The member no longer owns data.
    Removed,
}

/// A summary of a member's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// SHA-256 of the certificate.
    pub fingerprint: [u8; 32],
    /// Expiry time, in seconds since the Unix epoch.
    pub expires_s: u64,
}

/// The metadata that a member publishes about itself. Of two records with the same name, the one with the higher
/// incarnation wins. The higher process ID breaks ties.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The cluster ID ([`ClusterHash::cluster_id`]). Records from other clusters are rejected.
    #[serde(with = "postcard::fixint::le")]
    pub cluster: u64,
    /// The member's name.
    pub name: NodeName,
    /// The ID of the member's process. It is generated on every start, with the start time in the high bits. If two
    /// live processes share a name, the process with the higher ID exits. However, if only one of the two has a store
    /// that is catching up, that process exits regardless of its ID.
    #[serde(with = "postcard::fixint::le")]
    pub process_id: u64,
    /// Incremented on every change to the record and on every refutation.
    pub incarnation: u64,
    /// The ID of a rival: another process that has published a record under the same name. The present record has a
    /// higher incarnation and supersedes the rival's record. If two processes name each other as rivals, they are
    /// running at the same time, which is a name conflict. Set by the state machine.
    pub rival: Option<u64>,
    /// Whether the member has left voluntarily. Set by the state machine.
    pub left: bool,
    /// The member's UDP address for gossip.
    pub gossip: SocketAddr,
    /// The host and port at which the member accepts QUIC connections.
    pub quic: String,
    /// The host and port of the member's admin listener, if it has one.
    pub admin: Option<String>,
    /// The member's failure zone.
    pub zone: Zone,
    /// The member's relative share of the data.
    pub weight: u32,
    /// The software version.
    pub software: String,
    /// The highest inter-node protocol version that the member supports.
    pub protocol: u16,
    /// The member's data ownership phase.
    pub state: ClusterState,
    pub storage: StorageHealth,
    /// Milliseconds by which the member's wall clock is ahead of the median of its peers, or `None` if unknown.
    pub clock_offset_ms: Option<i32>,
    /// The certificate that the member presents.
    pub certificate: Certificate,
    /// The public key that verifies the record's signature, in an encoding defined by the `Signer`. May be empty.
    pub key: Vec<u8>,
    /// A hash of the settings that should be identical on all members.
    #[serde(with = "postcard::fixint::le")]
    pub config: u64,
}

impl Record {
    /// Returns the member's ID, which is derived from its name.
    pub fn node(&self) -> NodeId {
        ClusterHash::node_id(&self.name)
    }

    /// Returns the record's version. A higher version supersedes a lower one.
    pub fn version(&self) -> RecordVersion {
        RecordVersion { incarnation: self.incarnation, process_id: self.process_id }
    }

    /// Returns whether two records are equal apart from `incarnation` and `rival`.
    pub(super) fn same_content(&self, other: &Self) -> bool {
        let mut normalized = other.clone();
        (normalized.incarnation, normalized.rival) = (self.incarnation, self.rival);
        normalized == *self
    }

    fn is_within_limits(&self) -> bool {
        self.quic.len() <= limits::GOSSIP_ADDRESS_MAX
            && self.admin.as_ref().is_none_or(|admin| admin.len() <= limits::GOSSIP_ADDRESS_MAX)
            && self.software.len() <= limits::GOSSIP_SOFTWARE_MAX
            && self.key.len() <= limits::GOSSIP_KEY_MAX
            && self.weight <= limits::WEIGHT_MAX
            && self.incarnation <= limits::INCARNATION_MAX
            && self.gossip.port() != 0
    }
}

/// The version of a member's record, ordered by incarnation and then by process ID. Higher is newer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RecordVersion {
    /// Incremented on every change to the record and on every refutation.
    pub incarnation: u64,
    /// Generated on every process start. Breaks ties between equal incarnations.
    #[serde(with = "postcard::fixint::le")]
    pub process_id: u64,
}

/// Signs the local member's records and verifies the records of peers.
pub trait Signer: Send + Sync {
    /// Signs the encoded local record. The signature must not exceed [`limits::GOSSIP_SIGNATURE_MAX`] bytes.
    fn sign(&self, bytes: &[u8]) -> Vec<u8>;
    /// Returns whether `signature` is a valid signature of `bytes` by the member that `record` names. `bytes` is the
    /// encoding of `record`. This method is not called for records that are already known or superseded.
    fn verify(&self, record: &Record, bytes: &[u8], signature: &[u8]) -> bool;
}

/// The reason that a record was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The bytes do not decode to a record, or have trailing data.
    #[error("malformed member record")]
    Malformed,
    /// A field or the whole record exceeds its limit.
    #[error("the member record or one of its fields is too large: shorten addresses and names")]
    TooLarge,
    /// The record belongs to another cluster.
    #[error("the record belongs to another cluster")]
    OtherCluster,
    /// The signature was not made by the member that the record names.
    #[error("the record is not signed by the member that it names")]
    Forged,
}

/// A record together with its encoding and the signature over that encoding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Signed {
    record: Arc<Record>,
    bytes: Arc<[u8]>,
    signature: Arc<[u8]>,
}

/// The wire format of a signed record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Envelope<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) signature: &'a [u8],
}

impl Envelope<'_> {
    /// Decodes the record and validates its limits and cluster ID. Does not verify the signature.
    pub(super) fn open(&self, cluster: u64) -> Result<Record, RecordError> {
        if self.bytes.len() + self.signature.len() > limits::GOSSIP_RECORD_MAX
            || self.signature.len() > limits::GOSSIP_SIGNATURE_MAX
        {
            return Err(RecordError::TooLarge);
        }

        let (record, rest) = postcard::take_from_bytes::<Record>(self.bytes).map_err(|_| RecordError::Malformed)?;
        if !rest.is_empty() {
            return Err(RecordError::Malformed);
        }

        if !record.is_within_limits() {
            return Err(RecordError::TooLarge);
        }
        if record.cluster != cluster {
            return Err(RecordError::OtherCluster);
        }
        Ok(record)
    }

    /// Verifies the signature and builds a `Signed` from `record`, which must be the result of `open`.
    pub(super) fn verify(&self, record: Record, signer: &dyn Signer) -> Result<Signed, RecordError> {
        if !signer.verify(&record, self.bytes, self.signature) {
            return Err(RecordError::Forged);
        }
        Ok(Signed { record: Arc::new(record), bytes: self.bytes.into(), signature: self.signature.into() })
    }
}

impl Signed {
    /// Signs a record.
    ///
    /// # Errors
    /// [`RecordError::TooLarge`] if the record exceeds a limit.
    pub fn new(record: Record, signer: &dyn Signer) -> Result<Self, RecordError> {
        if !record.is_within_limits() {
            return Err(RecordError::TooLarge);
        }

        let bytes = postcard::to_stdvec(&record).map_err(|_| RecordError::TooLarge)?;
        let signature = signer.sign(&bytes);
        if signature.len() > limits::GOSSIP_SIGNATURE_MAX || bytes.len() + signature.len() > limits::GOSSIP_RECORD_MAX {
            return Err(RecordError::TooLarge);
        }
        Ok(Self { record: Arc::new(record), bytes: bytes.into(), signature: signature.into() })
    }

    /// Decodes the output of [`Signed::to_bytes`] and validates its limits, cluster ID and signature.
    ///
    /// # Errors
    /// A [`RecordError`] that identifies the failed check.
    pub fn from_bytes(bytes: &[u8], cluster: u64, signer: &dyn Signer) -> Result<Self, RecordError> {
        let (envelope, rest) = postcard::take_from_bytes::<Envelope<'_>>(bytes).map_err(|_| RecordError::Malformed)?;
        if !rest.is_empty() {
            return Err(RecordError::Malformed);
        }
        let record = envelope.open(cluster)?;
        envelope.verify(record, signer)
    }

    /// Encodes the record and its signature for persistence.
    pub fn to_bytes(&self) -> Vec<u8> {
        postcard::to_stdvec(&self.envelope()).expect("two byte strings always encode")
    }

    pub fn record(&self) -> &Record {
        &self.record
    }

    pub(super) fn shared(&self) -> &Arc<Record> {
        &self.record
    }

    pub(super) fn envelope(&self) -> Envelope<'_> {
        Envelope { bytes: &self.bytes, signature: &self.signature }
    }

    /// Returns an upper bound on the record's encoded size in a message.
    pub(super) fn size(&self) -> usize {
        self.bytes.len() + self.signature.len() + 5
    }
}
