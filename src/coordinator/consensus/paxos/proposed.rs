//! Phase 2 of Paxos: counts the votes on a proposal.

use bytes::Bytes;
use dynamomini_membership::members::peers::PeerError;
use dynamomini_model::record;
use dynamomini_model::types::NodeId;
use dynamomini_model::version::{Ballot, RequestId, Siblings};
use dynamomini_replica::locator::key_ref;
use dynamomini_replica::{Apply, Proposal};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::{Accept, AttemptInfo, Unprepared, Vote};

use crate::consensus::paxos::context::RoundContext;
use crate::quorum::Tally;

/// A proposal and the votes on it.
pub(crate) struct Proposed {
    pub(crate) ballot: Ballot,
    /// The message for the other voters.
    pub(crate) accept: Accept,
    /// The request that wrote the proposed value.
    pub(super) origin: Option<RequestId>,
    pub(crate) votes: Tally,
    /// Whether the proposal went to some owners through a relay, and can therefore reach an owner twice.
    pub(crate) is_relayed: bool,
    /// The decoded record, until this node is asked for its own vote.
    state: Option<Siblings>,
    /// Whether this node may store the proposal.
    may_vote: bool,
}

impl Proposed {
    /// Starts phase 2 for `state`, which is built on the record with the ballot `base`.
    pub(super) fn new(
        context: &RoundContext<'_>,
        state: Siblings,
        base: Ballot,
        unprepared: Option<Unprepared>,
        forwarded: Option<Box<AttemptInfo>>,
    ) -> Box<Self> {
        let voters = context.voters;
        let mut votes = voters.new_tally();
        for node in context.other_voters() {
            votes.ask(node);
        }
        // If phase 1 was skipped, the proposal may be based on a stale local record. A proposal with a stale base must
        // not be stored anywhere. This node therefore delays its vote until another owner has accepted the proposal. It
        // votes immediately only if phase 1 was run, or if its own vote is a majority.
        let may_vote = unprepared.is_none() || voters.has_quorum(voters.majority, |node| node == context.id);
        let record = Blob(record::encode(context.hash, &context.key.key, &state));
        Box::new(Self {
            ballot: state.ballot(),
            accept: Accept { key: key_ref(context.key), record, base, unprepared, forwarded, delta: None },
            origin: state.proposal().map(|proposal| proposal.origin()),
            votes,
            is_relayed: false,
            state: Some(state),
            may_vote,
        })
    }

    pub(crate) fn record(&self) -> &Bytes {
        &self.accept.record.0
    }

    pub(crate) fn count(&mut self, context: &RoundContext<'_>, node: NodeId, vote: Result<Vote, PeerError>) {
        match vote {
            Ok(Vote::Accepted) => {
                self.votes.agree(node);
                self.may_vote = true;
            }
            Ok(Vote::Rejected(promised)) => {
                context.replica.acceptor().observe(promised);
                self.votes.disagree(node);
            }
            Err(PeerError { reason, maybe_executed }) => {
                self.votes.fail(node, reason, maybe_executed);
            }
        }
    }

    /// Returns the proposal for this node's own vote, once that vote is due. The other voters must have been sent theirs.
    pub(super) fn request_own_vote(&mut self, context: &RoundContext<'_>) -> Option<Proposal> {
        let may_vote = self.may_vote;
        let state = self.state.take_if(|_| may_vote)?;
        self.votes.ask(context.id);
        let apply = Apply::new(context.key.clone(), self.record().clone());
        let forwarded = self.accept.forwarded.take();
        Some(Proposal { apply, state, base: self.accept.base, unprepared: None, forwarded })
    }

    /// Returns the number of owners that have accepted the proposal.
    pub(crate) fn acks(&self) -> u8 {
        u8::try_from(self.votes.agreed().count()).unwrap_or(u8::MAX)
    }

    /// Checks whether any owner has stored the proposal, may have stored it, or may still store it.
    pub(super) fn may_be_stored(&self) -> bool {
        // A relayed proposal can reach an owner twice, so even an owner that rejected it may have accepted it before.
        self.is_relayed || self.votes.may_be_applied()
    }

    /// Checks whether the proposer, which is the node `id`, has yet to store the proposal. The key's next round must wait
    /// for that, so that it finds the proposal in the local record.
    pub(crate) fn awaits_own_vote(&self, id: NodeId) -> bool {
        self.votes.waiting_for(id).is_some()
    }
}
