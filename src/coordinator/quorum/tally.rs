//! Counts the responses of the replicas to one request. Writes, reads and consensus rounds all wait for their quorums
//! through a [`Tally`].

use dynamomini_model::types::NodeId;
use dynamomini_wire::error::Reason;
use smallvec::SmallVec;

/// A node that did not contribute to a quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaFailure {
    /// The node.
    pub node: NodeId,
    /// The reason for the failure.
    pub reason: Reason,
    /// Whether the node may have applied the write anyway.
    pub maybe_applied: bool,
}

/// The progress towards a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The nodes that have agreed are a quorum.
    Met,
    /// The outstanding responses could still produce a quorum.
    Open,
    /// The outstanding responses are too few.
    Unreachable,
}

/// The nodes that were asked, and their responses so far.
#[derive(Debug, Clone, Default)]
pub struct Tally {
    entries: SmallVec<[Entry; 3]>,
    failures: Vec<ReplicaFailure>,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    node: NodeId,
    /// The owner for which the response counts. It differs from `node` if that node is a fallback node.
    owner: NodeId,
    state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Waiting,
    Agreed,
    Disagreed,
    Failed,
}

impl Tally {
    /// Records that a node was asked.
    pub fn ask(&mut self, node: NodeId) {
        self.ask_for(node, node);
    }

    /// Records that a node was asked on behalf of an owner.
    pub fn ask_for(&mut self, node: NodeId, owner: NodeId) {
        self.entries.push(Entry { node, owner, state: State::Waiting });
    }

    /// Records a response that counts towards the quorum.
    pub fn agree(&mut self, node: NodeId) {
        self.resolve(node, State::Agreed);
    }

    /// Records a response that contradicts the request, such as the rejection of a ballot.
    pub fn disagree(&mut self, node: NodeId) {
        self.resolve(node, State::Disagreed);
    }

    /// Records that a node failed to respond, or that it cannot be asked. If the node was asked, returns the owner for
    /// which its response would have counted.
    pub fn fail(&mut self, node: NodeId, reason: impl Into<Reason>, maybe_applied: bool) -> Option<NodeId> {
        self.failures.push(ReplicaFailure { node, reason: reason.into(), maybe_applied });
        self.resolve(node, State::Failed)
    }

    /// Removes all records of a node, as if it had not been asked.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.entries.retain(|entry| entry.node != node);
        self.failures.retain(|failure| failure.node != node);
    }

    fn resolve(&mut self, node: NodeId, state: State) -> Option<NodeId> {
        let entry = self.entries.iter_mut().find(|entry| entry.node == node && entry.state == State::Waiting)?;
        entry.state = state;
        Some(entry.owner)
    }

    /// Judges the responses. `is_quorum` checks whether the owners that satisfy a predicate are enough.
    pub fn verdict(&self, is_quorum: impl Fn(&dyn Fn(NodeId) -> bool) -> bool) -> Verdict {
        let has = |owner, state| self.entries.iter().any(|entry| entry.owner == owner && entry.state == state);
        if is_quorum(&|owner| has(owner, State::Agreed)) {
            Verdict::Met
        } else if is_quorum(&|owner| has(owner, State::Agreed) || has(owner, State::Waiting)) {
            Verdict::Open
        } else {
            Verdict::Unreachable
        }
    }

    fn in_state(&self, state: State) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| entry.state == state)
    }

    /// Returns the nodes that have agreed.
    pub fn agreed(&self) -> impl Iterator<Item = NodeId> {
        self.in_state(State::Agreed).map(|entry| entry.node)
    }

    /// Returns the nodes that have agreed, each with the owner for which it counts.
    pub fn agreed_for(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        self.in_state(State::Agreed).map(|entry| (entry.node, entry.owner))
    }

    /// Checks whether a node has agreed.
    pub fn has_agreed(&self, node: NodeId) -> bool {
        self.agreed().any(|agreed| agreed == node)
    }

    /// Checks whether any node has disagreed.
    pub fn has_disagreement(&self) -> bool {
        self.in_state(State::Disagreed).next().is_some()
    }

    /// Returns the nodes whose responses are outstanding.
    pub fn waiting(&self) -> impl Iterator<Item = NodeId> {
        self.in_state(State::Waiting).map(|entry| entry.node)
    }

    /// Returns the owner for which the outstanding response of a node counts, or `None` if none is outstanding.
    pub fn waiting_for(&self, node: NodeId) -> Option<NodeId> {
        self.in_state(State::Waiting).find(|entry| entry.node == node).map(|entry| entry.owner)
    }

    /// Checks whether any response is outstanding.
    pub fn is_waiting(&self) -> bool {
        self.waiting().next().is_some()
    }

    /// Returns the nodes that failed, with the reasons.
    pub fn failures(&self) -> &[ReplicaFailure] {
        &self.failures
    }

    /// Checks whether any node has applied the request, may have applied it, or may still apply it.
    pub fn may_be_applied(&self) -> bool {
        self.agreed().next().is_some() || self.is_waiting() || self.failures.iter().any(|failure| failure.maybe_applied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn of_majority(tally: &Tally) -> Verdict {
        tally.verdict(|counts| OWNERS.into_iter().filter(|owner| counts(*owner)).count() >= 2)
    }

    fn ask_all() -> Tally {
        let mut tally = Tally::default();
        OWNERS.into_iter().for_each(|owner| tally.ask(owner));
        tally
    }

    #[test]
    fn only_requested_responses_count() {
        let mut tally = ask_all();
        [1, 1, 9].into_iter().for_each(|node| tally.agree(NodeId(node)));
        assert_eq!(of_majority(&tally), Verdict::Open);
        tally.agree(NodeId(3));
        assert_eq!(of_majority(&tally), Verdict::Met);
    }

    #[test]
    fn fallback_counts_for_its_owner() {
        let mut tally = ask_all();
        tally.agree(NodeId(1));
        tally.disagree(NodeId(2));
        assert_eq!(tally.fail(NodeId(3), "is down", false), Some(NodeId(3)));
        assert_eq!(of_majority(&tally), Verdict::Unreachable);

        tally.ask_for(NodeId(8), NodeId(3));
        assert_eq!(of_majority(&tally), Verdict::Open);
        tally.agree(NodeId(8));
        assert_eq!(of_majority(&tally), Verdict::Met);
    }

    #[test]
    fn outstanding_request_may_be_applied() {
        let mut tally = ask_all();
        tally.disagree(NodeId(1));
        tally.fail(NodeId(2), "is full", false);
        assert!(tally.may_be_applied());

        let mut unanswered = tally.clone();
        unanswered.fail(NodeId(3), "timed out", true);
        assert!(unanswered.may_be_applied());
        tally.disagree(NodeId(3));
        assert!(!tally.may_be_applied());
    }
}
