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
    /// Returns the request IDs that the proposal carries, newest first. These are the newest `scenario.listed_ids`
    /// entries of the log. The older entries exist only for the linearizability check, and the protocol never reads
    /// them.
    pub(crate) fn ids(self, scenario: &Scenario) -> impl Iterator<Item = RequestId> {
        self.log.newest_first().take(scenario.listed_ids)
    }
}

/// A stage of an owner's recovery from a restart or from disk loss. Recovery from a restart is called settling. In each
/// stage, the owner contacts the other owners one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Stage {
    ReadBallots,
    Fence,
    Merge,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Recovery {
    pub(crate) stage: Stage,
    /// The peers that the owner has already contacted in the current stage.
    pub(crate) done: Set,
    pub(crate) lost_disk: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Owner {
    /// The latest accepted proposal. It survives a restart.
    pub(crate) accepted: Proposal,
    /// An upper bound on every ballot that the owner has promised, proposed or used as its `fence`. The bound survives
    /// a restart.
    pub(crate) ceiling: Ballot,
    pub(crate) promised: Ballot,
    /// The owner rejects all ballots up to this one.
    pub(crate) fence: Ballot,
    /// The owner may have forgotten promises up to this ballot, so it confirms such a proposal only if it has voted for
    /// it. To confirm a proposal means to vouch for it as the key's current value.
    pub(crate) unconfirmable_up_to: Ballot,
    /// Whether `accepted` was merged while a higher ballot may have been promised. The flag survives a restart.
    pub(crate) is_unvoted: bool,
    /// The requests that the owner remembers as applied.
    pub(crate) applied: Set,
    /// The requests that began before the owner last restarted or lost its disk. The owner cannot tell whether these
    /// requests were applied.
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
        ballot == 0 || (self.promised <= ballot && !self.may_have_broken_promise(ballot))
    }

    /// Checks whether `accepted` counts as a vote. A later promise does not take a vote back.
    pub(crate) fn has_voted(&self) -> bool {
        !self.is_unvoted || self.confirms(self.accepted.ballot)
    }

    fn may_have_broken_promise(&self, ballot: Ballot) -> bool {
        let has_voted = ballot == self.accepted.ballot && !self.is_unvoted;
        ballot <= self.unconfirmable_up_to && !has_voted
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

    /// Checks whether the owner can propose or accept a fast round, which skips the prepare phase, for the request
    /// `id`.
    pub(crate) fn allows_fast(&self, scenario: &Scenario, ballot: Ballot, base: Ballot, id: RequestId) -> bool {
        let duplicate = self.applied.contains(id) && !scenario.has(Bug::NoDeduplication);
        let forgotten = self.forgotten.contains(id) && !scenario.has(Bug::FastRoundIgnoresMemoryLoss);
        ballot > self.fence
            && self.accepted.ballot <= base
            && self.promised <= base
            && (base == 0 || !self.may_have_broken_promise(base))
            && !duplicate
            && !forgotten
    }

    pub(crate) fn store(&mut self, scenario: &Scenario, proposal: Proposal) {
        (self.accepted, self.is_unvoted) = (proposal, false);
        self.applied = self.applied.union(proposal.ids(scenario).skip(1).collect());
    }

    pub(crate) fn store_fast(&mut self, scenario: &Scenario, proposal: Proposal, base: Proposal) {
        self.store(scenario, proposal);
        // `base` is the earlier proposal that `proposal` builds on. Accepting `proposal` can also count as the second
        // vote for `base`, although this owner never stored `base`. Deduplication requires that a majority remembers
        // the request IDs of every chosen proposal, so remember the IDs in `base` too.
        if !scenario.has(Bug::FastRoundOmitsBaseIds) {
            self.applied = self.applied.union(base.ids(scenario).collect());
        }
    }

    pub(crate) fn merge(&mut self, scenario: &Scenario, proposal: Proposal) {
        if proposal.ballot > self.accepted.ballot {
            self.store(scenario, proposal);
            let is_forgotten = proposal.ballot <= self.unconfirmable_up_to && !scenario.has(Bug::MergeIsAlwaysVote);
            self.is_unvoted = proposal.ballot < self.promised || is_forgotten || !self.votes();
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
        let unconfirmable_up_to = if scenario.has(Bug::NoDoubtAfterRestart) { 0 } else { ceiling };
        *self = Self {
            accepted: self.accepted,
            is_unvoted: self.is_unvoted,
            ceiling,
            fence: if scenario.has(Bug::NoFenceAfterRestart) { 0 } else { ceiling },
            unconfirmable_up_to,
            forgotten: begun,
            recovery: (unconfirmable_up_to > 0).then_some(Recovery {
                stage: Stage::Fence,
                done: Set::default(),
                lost_disk: false,
            }),
            ..Self::default()
        };
    }
}
