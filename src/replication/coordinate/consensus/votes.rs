//! Collects the owners' responses and counts their votes.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use futures_util::future::BoxFuture;

use crate::membership::members::peers::PeerError;
use crate::model::types::NodeId;
use crate::model::version::Ballot;
use crate::replication::base::NodeHandles;
use crate::replication::quorum::ReplicaFailure;
use crate::storage::StorageKey;
use crate::wire::consensus::Vote;

/// The requests to owners that have no response yet.
pub(super) struct Responses<T>(Vec<(NodeId, BoxFuture<'static, Result<T, PeerError>>)>);

impl<T> Responses<T> {
    pub(super) fn new() -> Self {
        Self(Vec::with_capacity(3))
    }

    /// Adds a request. A request starts when it is first polled, and [`Self::next`] polls the newest request first.
    /// Calling `next` therefore starts this request, even if an earlier request already has a response.
    pub(super) fn add(&mut self, node: NodeId, response: impl Future<Output = Result<T, PeerError>> + Send + 'static) {
        self.0.insert(0, (node, Box::pin(response)));
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.0.iter().map(|(node, _)| *node)
    }

    pub(super) fn waits_for(&self, node: NodeId) -> bool {
        self.nodes().any(|waiting| waiting == node)
    }

    /// Returns the next response, or `None` if no request is outstanding. This method is cancel safe.
    pub(super) async fn next(&mut self) -> Option<(NodeId, Result<T, PeerError>)> {
        poll_fn(|context| {
            for index in 0..self.0.len() {
                if let Poll::Ready(response) = self.0[index].1.as_mut().poll(context) {
                    return Poll::Ready(Some((self.0.remove(index).0, response)));
                }
            }
            if self.0.is_empty() { Poll::Ready(None) } else { Poll::Pending }
        })
        .await
    }
}

/// The votes on one proposal.
pub(super) struct Tally {
    pub(super) responses: Responses<Vote>,
    pub(super) accepted: Vec<NodeId>,
    pub(super) rejected: Vec<NodeId>,
    /// The owners that failed to vote.
    pub(super) failures: Vec<ReplicaFailure>,
    /// Whether the proposal went to some owners through a relay.
    pub(super) is_relayed: bool,
    /// Relays try harder to get votes for as long as this token exists.
    pub(super) urgency: Option<Arc<()>>,
}

impl Tally {
    pub(super) fn new() -> Self {
        Self {
            responses: Responses::new(),
            accepted: Vec::with_capacity(3),
            rejected: Vec::new(),
            failures: Vec::new(),
            is_relayed: false,
            urgency: None,
        }
    }

    /// Waits for the next vote and counts it. Returns false if no vote is outstanding.
    pub(super) async fn count_next(&mut self, base: &NodeHandles, key: &StorageKey, ballot: Ballot) -> bool {
        let Some((node, vote)) = self.responses.next().await else { return false };
        match vote {
            Ok(Vote::Accepted) => {
                if node != base.id {
                    base.replica.last_seen_writes().record_acknowledged(node, key, ballot.dot());
                }
                self.accepted.push(node);
            }
            Ok(Vote::Rejected(floor)) => {
                base.replica.acceptor().observe(floor);
                self.rejected.push(node);
            }
            Err(PeerError { reason, maybe_executed }) => {
                self.failures.push(ReplicaFailure { node, reason, maybe_applied: maybe_executed })
            }
        }
        true
    }

    /// Returns the number of owners that have accepted the proposal.
    pub(super) fn acks(&self) -> u8 {
        u8::try_from(self.accepted.len()).unwrap_or(u8::MAX)
    }

    /// Checks whether any owner has stored the proposal, may have stored it, or may still store it.
    pub(super) fn may_be_stored(&self) -> bool {
        // A relayed proposal can reach an owner twice, so even an owner that rejected it may have accepted it before.
        self.is_relayed
            || !self.accepted.is_empty()
            || self.responses.nodes().next().is_some()
            || self.failures.iter().any(|miss| miss.maybe_applied)
    }
}
