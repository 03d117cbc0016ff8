//! The messages that carry a write to another site, and the lag of that site (see `docs/design/ownership.md`).

use dynamomini_model::types::{NodeId, Site, TraceId};
use dynamomini_model::version::{Ballot, Context, Dot};
use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::consensus::Accept;
use crate::replica::StorageKeyRef;

/// Asks an owner, the *relay*, to store records and to pass them on to the other owners in its site.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RelayRequest {
    /// The coordinator's layout version. The relay passes it on, so that each owner can reject an outdated layout.
    pub layout: u64,
    /// The records, each with the trace ID of its client request.
    pub items: Vec<(TraceId, RelayItem)>,
}

/// One record for the owners in a site.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RelayItem {
    /// The record and the way to store it.
    pub payload: Payload,
    /// The owners that need the record, including the relay.
    pub targets: Vec<NodeId>,
}

/// A record to relay.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Payload {
    /// A record to merge.
    Write(RelayedWrite),
    /// A consensus proposal to vote on. Its proposer has run phase 1.
    Proposal(Accept),
}

/// A record to merge into the owners of a site.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RelayedWrite {
    /// The key.
    pub key: StorageKeyRef,
    /// The encoded record.
    pub record: Blob,
    /// The dot of the new version.
    pub dot: Dot,
    /// Whether the write is an overwrite, for which the owners report the versions that it failed to replace.
    pub replaces: bool,
    /// Whether fallback nodes in the relay's site may store the record for owners that are down.
    pub sloppy: bool,
}

impl Payload {
    /// Returns the approximate encoded size.
    pub fn size(&self) -> usize {
        match self {
            Self::Write(write) => write.key.key.len() + write.record.len(),
            Self::Proposal(accept) => accept.size(),
        }
    }
}

/// One owner's response to a relayed record.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Receipt {
    /// The owner has stored the record. The context identifies versions in the site that an overwrite failed to replace.
    Stored(Option<Context>),
    /// A fallback node has stored the record for the owner.
    StoredByFallback,
    /// The owner has rejected the proposal. The ballot is the highest that the owner has promised or accepted.
    Rejected(Ballot),
}

/// The receipts of the owners that responded in time, starting with the relay's own. If the relay has stored the
/// record, it delivers the record to the remaining owners later.
pub type Receipts = Vec<(NodeId, Receipt)>;

/// The writes that one node has not yet delivered to another site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteLag {
    /// The site that lacks the writes.
    pub site: Site,
    /// The number of writes in transit or stored as hints. A bucket hint counts as one write.
    pub writes: u64,
    /// The age of the oldest write that the site may lack, in milliseconds, or 0 if there is none. This includes the
    /// writes of a failed node, which `writes` cannot count.
    pub oldest_ms: u64,
}
