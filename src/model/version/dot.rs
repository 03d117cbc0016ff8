//! Dots: the unique names of writes.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::types::{Epoch, NodeId};

/// Who issues dots: a node in one life of its storage. The epoch changes whenever the storage may have forgotten
/// writes, so a counter that starts again can never name an old write anew.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Actor {
    /// The node that coordinated the write.
    pub node: NodeId,
    /// The life of its storage.
    pub epoch: Epoch,
}

impl Actor {
    /// The actor of all writes that are ordered by consensus. Its counters are ballots, and it sorts first.
    pub const REGISTER: Self = Self { node: NodeId(0), epoch: Epoch(0) };
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.node, self.epoch)
    }
}

/// The unique name of one write to one key: the `counter`-th of this actor, counted from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot {
    /// Who issued it.
    pub actor: Actor,
    /// The actor's count for this key.
    pub counter: u64,
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.actor, self.counter)
    }
}

/// The client's own name for one request, the same in every retry, so that a write that was applied but whose
/// reply was lost is recognised when it is tried again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// A random number of the client's session.
    pub client: u64,
    /// The count of requests in that session.
    pub sequence: u64,
}

impl RequestId {
    /// Set in the sequence where the request was sent more than once. Clients count from 0 and never come this far.
    const TWICE: u64 = 1 << 63;

    /// The name, with the note that the request was sent more than once: see [`crate::model::version::names`].
    #[must_use]
    pub fn sent_twice(self) -> Self {
        Self { sequence: self.sequence | Self::TWICE, ..self }
    }

    /// Whether that is noted.
    pub fn is_sent_twice(self) -> bool {
        self.sequence & Self::TWICE != 0
    }

    /// The name alone, as its client gave it.
    #[must_use]
    pub fn plain(self) -> Self {
        Self { sequence: self.sequence & !Self::TWICE, ..self }
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}", self.client, self.sequence)
    }
}
