//! Turns a chosen record into the responses to the operations of its batch.

use bytes::Bytes;
use dynamomini_model::version::{Ballot, RequestId, Siblings};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::Applied;
use dynamomini_wire::error::ServeError;

use crate::consensus::evaluate::Outcome;
use crate::consensus::paxos::proposed::Proposed;
use crate::key_queue::Pending;

/// The result that a majority has chosen for a batch.
pub(crate) struct Decision {
    pub(crate) outcomes: Vec<Outcome>,
    /// The chosen record.
    record: Option<Bytes>,
    ballot: Ballot,
    /// The request that wrote the chosen value.
    origin: Option<RequestId>,
}

impl Decision {
    /// Returns the decision for a record that was already chosen.
    pub(super) fn unchanged(outcomes: Vec<Outcome>, record: Option<Bytes>, state: &Siblings) -> Self {
        Self { outcomes, record, ballot: state.ballot(), origin: state.proposal().map(|proposal| proposal.origin()) }
    }

    pub(super) fn proposed(outcomes: Vec<Outcome>, proposed: &Proposed) -> Self {
        Self { outcomes, record: Some(proposed.record().clone()), ballot: proposed.ballot, origin: proposed.origin }
    }

    /// Passes each operation its result. `acks` is the number of replicas that hold the record.
    pub(crate) fn respond(self, operations: Vec<Pending>, acks: &Result<u8, ServeError>) {
        debug_assert_eq!(operations.len(), self.outcomes.len());
        for (pending, outcome) in operations.into_iter().zip(self.outcomes) {
            (pending.respond)(match (outcome, acks.clone()) {
                (Outcome::Failed(error), _) | (_, Err(error)) => Err(error),
                (Outcome::Read, Ok(_)) => Ok(Applied::Read(self.record.clone().map(Blob))),
                (Outcome::Replied(reply), Ok(_)) => Ok(Applied::Replied(Blob(reply))),
                (Outcome::Replies { replies, is_recorded }, Ok(_)) => Ok(Applied::Replies { replies, is_recorded }),
                (Outcome::Written(request), Ok(acks)) => {
                    Ok(Applied::Written { ballot: self.ballot, is_current: self.origin == Some(request), acks })
                }
            });
        }
    }
}
