//! The state of an owner and its rules for voting.

use crate::history::{Log, RequestId, Set};
use crate::scenario::{Bug, Scenario};

/// Ballots contain no node ID, so two proposers can pick the same ballot. Zero stands for the absence of a proposal.
pub(crate) type Ballot = u8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Proposal {
    pub(crate) ballot: Ballot,
    pub(crate) log: Log,
}

impl Proposal {
    /// Returns the proposal's list of request IDs, starting with its own. The protocol sees no more of the log.
    pub(crate) fn ids(self, scenario: &Scenario) -> impl Iterator<Item = RequestId> {
        self.log.newest_first().take(scenario.listed_ids)
    }
}

/// The next kind of step in settling or in recovering from disk loss. Each step involves one other owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Stage {
    ReadBallots,
    Fence,
    Merge,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Recovery {
    pub(crate) stage: Stage,
    /// The owners with which the current stage is complete.
    pub(crate) done: Set,
    pub(crate) lost_disk: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Owner {
    /// Durable.
    pub(crate) accepted: Proposal,
    /// Durable. At least as high as every ballot that the owner has promised, proposed or fenced.
    pub(crate) ceiling: Ballot,
    pub(crate) promised: Ballot,
    /// The owner rejects all ballots up to this one.
    pub(crate) fence: Ballot,
    /// The owner confirms no proposal up to this ballot.
    pub(crate) doubt: Ballot,
    /// The requests that the owner remembers as applied.
    pub(crate) applied: Set,
    /// The requests that began before the owner last lost its memory.
    pub(crate) forgotten: Set,
    pub(crate) recovery: Option<Recovery>,
}

impl Owner {
    pub(crate) fn votes(&self) -> bool {
        !self.recovery.is_some_and(|recovery| recovery.lost_disk)
    }

    pub(crate) fn highest_ballot(&self) -> Ballot {
        self.accepted.ballot.max(self.promised).max(self.fence)
    }

    pub(crate) fn confirms(&self, ballot: Ballot) -> bool {
        ballot == 0 || (self.promised <= ballot && ballot > self.doubt)
    }

    pub(crate) fn can_promise(&self, ballot: Ballot) -> bool {
        ballot > self.highest_ballot()
    }

    pub(crate) fn promise(&mut self, ballot: Ballot) {
        self.promised = ballot;
        self.ceiling = self.ceiling.max(ballot);
    }

    pub(crate) fn can_accept(&self, ballot: Ballot, base: Ballot) -> bool {
        ballot >= self.promised
            && ballot > self.fence
            && (self.accepted.ballot <= base || self.accepted.ballot == ballot)
    }

    /// Checks whether the owner can propose or accept a fast round for the request `id`.
    pub(crate) fn allows_fast(&self, scenario: &Scenario, ballot: Ballot, base: Ballot, id: RequestId) -> bool {
        let duplicate = self.applied.contains(id) && !scenario.has(Bug::NoDeduplication);
        let forgotten = self.forgotten.contains(id) && !scenario.has(Bug::FastRoundIgnoresMemoryLoss);
        ballot > self.fence
            && self.accepted.ballot <= base
            && self.promised <= base
            && (base == 0 || base > self.doubt)
            && !duplicate
            && !forgotten
    }

    pub(crate) fn store(&mut self, scenario: &Scenario, proposal: Proposal) {
        self.accepted = proposal;
        self.applied = self.applied.union(proposal.ids(scenario).skip(1).collect());
    }

    pub(crate) fn store_fast(&mut self, scenario: &Scenario, proposal: Proposal, base: Proposal) {
        self.store(scenario, proposal);
        // This acceptance can be the second vote for a base that this owner never stored. Deduplication needs a
        // majority to remember the IDs of every chosen proposal.
        if !scenario.has(Bug::FastRoundOmitsBaseIds) {
            self.applied = self.applied.union(base.ids(scenario).collect());
        }
    }

    pub(crate) fn merge(&mut self, scenario: &Scenario, proposal: Proposal) {
        if proposal.ballot > self.accepted.ballot {
            self.store(scenario, proposal);
        }
    }

    pub(crate) fn raise_fence(&mut self, scenario: &Scenario, ballot: Ballot) {
        self.fence = self.fence.max(ballot);
        if !scenario.has(Bug::VolatileFence) {
            self.ceiling = self.ceiling.max(ballot);
        }
    }

    /// Drops the volatile state and rejects all ballots up to `ceiling`.
    pub(crate) fn restart(&mut self, scenario: &Scenario, ceiling: Ballot, begun: Set) {
        let doubt = if scenario.has(Bug::NoDoubtAfterRestart) { 0 } else { ceiling };
        *self = Self {
            accepted: self.accepted,
            ceiling,
            fence: if scenario.has(Bug::NoFenceAfterRestart) { 0 } else { ceiling },
            doubt,
            forgotten: begun,
            recovery: (doubt > 0).then_some(Recovery { stage: Stage::Fence, done: Set::default(), lost_disk: false }),
            ..Self::default()
        };
    }
}
