//! The wire format of gossip datagrams: a header followed by any number of messages.
//!
//! A datagram is either decoded completely or rejected. Decoding does not check membership.

use dynamomini_model::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::limits;
use crate::swim::record::{Envelope, RecordVersion};

/// The wire format version.
pub(super) const VERSION: u8 = 1;

/// Serializes a node ID as eight fixed bytes. A varint would take up to ten.
mod id {
    use dynamomini_model::types::NodeId;
    use serde::{Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(id: &NodeId, to: S) -> Result<S::Ok, S::Error> {
        postcard::fixint::le::serialize(&id.0, to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<NodeId, D::Error> {
        postcard::fixint::le::deserialize(from).map(NodeId)
    }
}

/// The state that the sender believes the receiver to be in. Every datagram carries this belief, so a member that is
/// wrongly considered dead finds out quickly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Belief {
    /// The sender has no verified record of the receiver.
    Unknown,
    /// The sender's record for the receiver's name comes from a different process, and has this incarnation.
    Other(u64),
    /// The receiver is up at this incarnation.
    Up(u64),
    /// The receiver is suspect at this incarnation.
    Suspect(u64),
    /// The receiver is dead at this incarnation.
    Dead(u64),
    /// The receiver left at this incarnation.
    Left(u64),
}

/// The header of every datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) version: u8,
    /// The low 32 bits of the cluster ID.
    #[serde(with = "postcard::fixint::le")]
    pub(super) cluster: u32,
    #[serde(with = "id")]
    pub(super) from: NodeId,
    pub(super) record_version: RecordVersion,
    /// The low 32 bits of the sender's view digest. Members whose digests keep differing start a sync.
    #[serde(with = "postcard::fixint::le")]
    pub(super) view: u32,
    pub(super) belief: Belief,
}

/// A member whose own probe of the suspect failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Accuser {
    #[serde(with = "id")]
    pub(super) node: NodeId,
    /// Whether the probe found a closed port, as opposed to timing out.
    pub(super) port_closed: bool,
}

/// A claim by `accusers` that `node` is unresponsive. It applies only to the given version of the node's record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Accusation {
    #[serde(with = "id")]
    pub(super) node: NodeId,
    pub(super) record_version: RecordVersion,
    pub(super) accusers: Vec<Accuser>,
}

/// One message within a datagram.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Part<'a> {
    /// Requests an `Ack`. The receiver acknowledges only if it is `target`.
    Ping {
        seq: u32,
        #[serde(with = "id")]
        target: NodeId,
    },
    /// Acknowledges a `Ping`, or reports the success of a `Relay`.
    Ack { seq: u32 },
    /// Requests an indirect ping of `target` (SWIM's `ping-req`). `incarnation` is the target's incarnation as known to
    /// the sender.
    Relay {
        seq: u32,
        #[serde(with = "id")]
        target: NodeId,
        incarnation: u64,
    },
    /// Sent by a member that was asked for an indirect ping, to report that the target has not responded. `port_closed`
    /// is set if the target's port was closed.
    Nack { seq: u32, port_closed: bool },
    /// Requests the receiver's record. Sent to seeds, whose IDs are not known in advance.
    Hello,
    /// A member's signed record.
    #[serde(borrow)]
    Record(Envelope<'a>),
    /// Reports that a member is suspect.
    Suspect(Accusation),
    /// Reports that a member is dead. `age` is the time since its death, in tenths of a second.
    Dead { accusation: Accusation, age: u32 },
    /// Requests the record of `node`.
    Want {
        #[serde(with = "id")]
        node: NodeId,
    },
}

/// A decoded datagram.
#[derive(Debug)]
pub(super) struct Datagram<'a> {
    pub(super) header: Header,
    pub(super) parts: Vec<Part<'a>>,
}

/// Decodes a datagram. Returns `None` if any part is malformed or exceeds a limit, or if the version differs.
pub(super) fn decode(bytes: &[u8]) -> Option<Datagram<'_>> {
    let (header, mut rest) = postcard::take_from_bytes::<Header>(bytes).ok()?;
    if header.version != VERSION {
        return None;
    }

    let mut parts = Vec::new();
    while !rest.is_empty() {
        let (part, after) = postcard::take_from_bytes::<Part<'_>>(rest).ok()?;
        if parts.len() == limits::GOSSIP_PARTS_MAX || !part.is_within_limits() {
            return None;
        }
        parts.push(part);
        rest = after;
    }
    Some(Datagram { header, parts })
}

impl Part<'_> {
    fn is_within_limits(&self) -> bool {
        match self {
            Self::Suspect(accusation) | Self::Dead { accusation, .. } => {
                accusation.accusers.len() <= limits::ACCUSERS_MAX && !accusation.accusers.is_empty()
            }
            _ => true,
        }
    }
}

/// Builds a datagram of bounded size.
#[derive(Debug)]
pub(super) struct Writer {
    bytes: Vec<u8>,
    parts: usize,
    max: usize,
}

impl Writer {
    /// Starts a datagram of at most `max` bytes with `header`.
    pub(super) fn new(header: &Header, max: usize) -> Self {
        let bytes = postcard::to_stdvec(header).expect("numbers always encode");
        Self { bytes, parts: 0, max }
    }

    /// Appends a message if it fits, and returns whether it did.
    pub(super) fn push(&mut self, part: &Part<'_>) -> bool {
        let encoded = postcard::to_stdvec(part).expect("numbers and byte strings always encode");
        let fits = self.bytes.len() + encoded.len() <= self.max && self.parts < limits::GOSSIP_PARTS_MAX;
        if fits {
            self.bytes.extend_from_slice(&encoded);
            self.parts += 1;
        }
        fits
    }

    /// Returns the remaining capacity in bytes.
    pub(super) fn remaining(&self) -> usize {
        self.max - self.bytes.len()
    }

    pub(super) fn finish(self) -> Vec<u8> {
        self.bytes
    }
}

/// A summary of one member's state, as exchanged during a sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberDigest {
    #[serde(with = "id")]
    pub(super) node: NodeId,
    pub(super) record_version: RecordVersion,
    pub(super) dead: bool,
}

/// A sync request. It holds the sender's own record, the records that the peer requested in the previous round, and a
/// summary of the sender's whole view.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SyncRequest<'a> {
    pub(super) version: u8,
    #[serde(with = "postcard::fixint::le")]
    pub(super) cluster: u64,
    #[serde(with = "id")]
    pub(super) from: NodeId,
    #[serde(borrow)]
    pub(super) records: Vec<Envelope<'a>>,
    pub(super) digests: Vec<MemberDigest>,
}

/// A sync response. It holds the records and death claims that the requester is missing, and lists the records that the
/// responder needs.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SyncReply<'a> {
    pub(super) version: u8,
    #[serde(with = "postcard::fixint::le")]
    pub(super) cluster: u64,
    #[serde(with = "id")]
    pub(super) from: NodeId,
    #[serde(borrow)]
    pub(super) records: Vec<Envelope<'a>>,
    pub(super) dead: Vec<(Accusation, u32)>,
    pub(super) wanted: Vec<MemberDigest>,
    /// Whether records were omitted because of the size limit.
    pub(super) more: bool,
}
