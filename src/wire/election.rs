//! The messages with which the owners of an atomic namespace choose its sequencer (see `docs/design/atomic.md`).

use dynamomini_model::types::{Namespace, NodeId};
use serde::{Deserialize, Serialize};

/// A period in which one owner is the sequencer. Every node follows the greatest term that it knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Term {
    /// The number of the term. Concurrent elections may create different terms with the same number.
    pub number: u64,
    /// The owner that runs the batches.
    pub sequencer: NodeId,
}

/// The time that an owner expects its store and its links to add to a batch, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Delay(pub u32);

impl Delay {
    /// The delay of a node that cannot complete a batch.
    pub const UNUSABLE: Self = Self(u32::MAX);
}

/// A request for a node's [`OwnerReport`]. It serves as a probe, as a request for a vote, and as an announcement.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OwnerQuery {
    /// The atomic namespace.
    pub namespace: Namespace,
    /// The greatest term that the sender knows.
    pub term: Option<Term>,
    /// Present if the sender is the sequencer. It tells whether a long batch may delay the sender's responses to probes.
    pub is_busy: Option<bool>,
    /// A node that the receiver must probe before it responds.
    pub probe: Option<NodeId>,
}

/// The response to an [`OwnerQuery`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerReport {
    /// The greatest term that the responder knows.
    pub term: Option<Term>,
    /// The responder's own delay.
    pub delay: Delay,
    /// The result of the requested probe.
    pub probed: Option<Probed>,
}

/// The result of probing a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Probed {
    /// Nothing has arrived from the node.
    Silent,
    /// The node has not responded in time, but it has acknowledged packets or has announced a long batch.
    Busy,
    /// The node has responded with its delay.
    Responded(Delay),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden::hex;

    #[test]
    fn encoding_is_stable() {
        let term = Some(Term { number: 7, sequencer: NodeId(2) });
        let namespace = Namespace::new("n").unwrap();
        assert_eq!(
            hex(&OwnerQuery { namespace, term, is_busy: Some(true), probe: Some(NodeId(3)) }),
            "016e01070201010103"
        );
        let report = OwnerReport { term, delay: Delay(4), probed: Some(Probed::Responded(Delay(5))) };
        assert_eq!(hex(&report), "01070204010205");
    }
}
