//! The identifiers of writes: dots, which coordinators assign, and request IDs, which clients assign.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::{Epoch, NodeId};

/// An issuer of dots: a node in one epoch of its store. The epoch changes whenever the store may have lost writes, so
/// no dot is reused even if a counter starts again from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Actor {
    /// The node that coordinated the write.
    pub node: NodeId,
    /// The epoch of the node's store.
    pub epoch: Epoch,
}

impl Actor {
    /// The reserved actor for all writes that are ordered by consensus. The counters of its dots are ballots. It sorts
    /// before all other actors.
    pub const REGISTER: Self = Self { node: NodeId(0), epoch: Epoch(0) };
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.node, self.epoch)
    }
}

/// The unique identifier of one write to a key: an actor and its counter, which starts at 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot {
    /// The actor that issued the dot.
    pub actor: Actor,
    /// The actor's counter for this key.
    pub counter: u64,
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.actor, self.counter)
    }
}

/// The ID that a client assigns to a write. It is the same in every retry, so that a write whose reply was lost is not
/// applied again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// A random number that identifies the client instance.
    pub client: u64,
    /// The sequence number of the request within that client.
    pub sequence: u64,
}

impl RequestId {
    /// The bit of `sequence` that marks a retried request. Clients count their requests from 0, so a real sequence
    /// number never becomes large enough to set this bit.
    const RETRY_FLAG: u64 = 1 << 63;

    /// Returns this ID with the retry flag set. [`crate::version::request_ids`] explains the flag.
    #[must_use]
    pub fn sent_twice(self) -> Self {
        Self { sequence: self.sequence | Self::RETRY_FLAG, ..self }
    }

    /// Returns whether the retry flag is set.
    pub fn is_sent_twice(self) -> bool {
        self.sequence & Self::RETRY_FLAG != 0
    }

    /// Returns this ID without the retry flag.
    #[must_use]
    pub fn without_retry_flag(self) -> Self {
        Self { sequence: self.sequence & !Self::RETRY_FLAG, ..self }
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}", self.client, self.sequence)
    }
}
