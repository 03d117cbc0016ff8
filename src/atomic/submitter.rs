//! The submitter of a consensus operation.

use dynamomini_coordinator::consensus::Submitter;
use dynamomini_model::types::NodeId;
use dynamomini_wire::consensus::Submission;

/// Returns the submitter of an operation that `sender` has forwarded, or that a client has sent.
pub fn submitter(_: &Submission, sender: Option<NodeId>) -> Submitter {
    sender.map_or(Submitter::Local, Submitter::Peer)
}
