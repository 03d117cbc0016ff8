//! The quorum of a read that merges whole responses instead of comparing digests.

use dynamomini_model::types::NodeId;
use dynamomini_placement::quorum::Quorum;
use smallvec::SmallVec;

use crate::quorum::Tally;

/// Chooses the owners to ask, and decides when enough of them have responded.
#[derive(Debug)]
pub(crate) struct GatherQuorum<'a> {
    /// The quorum of each set of owners. The second set is empty except during an ownership change.
    sets: [(Quorum, &'a [NodeId]); 2],
    /// The owners that may still be asked, best first.
    untried: Vec<NodeId>,
    pub(crate) tally: Tally,
}

impl<'a> GatherQuorum<'a> {
    /// Starts a read. The responses of the `known` owners are already available.
    pub(crate) fn new(
        needed: [Quorum; 2],
        owners: [&'a [NodeId]; 2],
        known: impl IntoIterator<Item = NodeId>,
        untried: Vec<NodeId>,
    ) -> Self {
        let mut tally = Tally::default();
        for node in known {
            tally.ask(node);
            tally.agree(node);
        }
        Self { sets: [(needed[0], owners[0]), (needed[1], owners[1])], untried, tally }
    }

    /// Returns the best owner that the quorum needs even if all outstanding responses arrive, and marks it as asked.
    pub(crate) fn next_needed(&mut self) -> Option<NodeId> {
        let counted: SmallVec<[NodeId; 8]> = self.tally.agreed().chain(self.tally.waiting()).collect();
        let is_useful =
            |node: &NodeId| self.sets.iter().any(|(needed, owners)| needed.is_advanced_by(*node, owners, &counted));
        let node = self.untried.remove(self.untried.iter().position(is_useful)?);
        self.tally.ask(node);
        Some(node)
    }

    /// Returns the best owner that has not been asked, although the quorum may not need it, and marks it as asked.
    pub(crate) fn next_spare(&mut self) -> Option<NodeId> {
        let node = (!self.untried.is_empty()).then(|| self.untried.remove(0))?;
        self.tally.ask(node);
        Some(node)
    }

    /// Makes an owner that has failed the last candidate.
    pub(crate) fn try_again(&mut self, node: NodeId) {
        self.tally.forget(node);
        self.untried.push(node);
    }

    /// Checks whether the owners that have responded are a quorum of each set. A quorum is capped at the size of its set.
    pub(crate) fn is_met(&self) -> bool {
        self.sets.iter().all(|(needed, owners)| needed.is_met(owners, |owner| self.tally.has_agreed(*owner)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
    const MAJORITY: [Quorum; 2] = [Quorum::any(2); 2];

    fn ask(quorum: &mut GatherQuorum<'_>) -> Vec<u64> {
        std::iter::from_fn(|| quorum.next_needed()).map(|node| node.0).collect()
    }

    #[test]
    fn failed_owner_is_replaced() {
        let mut quorum = GatherQuorum::new(MAJORITY, [&OWNERS, &[]], [], OWNERS.to_vec());
        assert_eq!(ask(&mut quorum), [1, 2]);
        quorum.tally.fail(NodeId(1), "timed out", false);
        assert_eq!(ask(&mut quorum), [3]);
        quorum.tally.agree(NodeId(3));
        quorum.tally.fail(NodeId(2), "timed out", false);
        assert!(ask(&mut quorum).is_empty() && !quorum.is_met());

        quorum.try_again(NodeId(2));
        assert_eq!(ask(&mut quorum), [2]);
        quorum.tally.agree(NodeId(2));
        assert!(quorum.is_met());
        assert_eq!(quorum.tally.failures().len(), 1);
    }

    #[test]
    fn both_sets_of_owners_need_a_quorum() {
        let other = [NodeId(3), NodeId(4), NodeId(5)];
        let mut quorum = GatherQuorum::new(MAJORITY, [&OWNERS, &other], [NodeId(1), NodeId(2)], other.to_vec());
        assert!(!quorum.is_met());
        assert_eq!(ask(&mut quorum), [3, 4]);
        quorum.tally.agree(NodeId(3));
        quorum.tally.agree(NodeId(4));
        assert!(quorum.is_met());
    }
}
