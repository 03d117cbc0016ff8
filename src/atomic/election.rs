//! Decides which owner of a namespace is its sequencer. This module is pure, and [`elector`](super::elector) drives it.
//!
//! As in the view change of Viewstamped Replication, every node follows the greatest [`Term`] that it knows. As in Raft's
//! pre-vote, a node creates a term only after a majority of the owners has found the current sequencer lost, so one
//! node's bad link changes nothing.
//!
//! Votes promise nothing and are not stored, because the register keeps competing sequencers safe. Concurrent elections
//! may therefore create two terms. The greater one wins as soon as their nodes exchange a message.

use dynamomini_model::types::NodeId;
use dynamomini_wire::election::{Delay, Probed, Term};
use smallvec::SmallVec;

/// The delay above which a sequencer offers to resign, which is a quarter of a second.
const DELAY_MAX: Delay = Delay(250);
/// The factor by which the successor of such a sequencer must be faster. Owners that are all slow thus keep their sequencer.
const SPEEDUP_MIN: u32 = 4;

/// Checks whether a sequencer with this delay offers to resign.
pub(super) fn offers_to_resign(delay: Delay) -> bool {
    delay > DELAY_MAX
}

/// The response of an owner other than the sequencer to a poll.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Vote {
    pub(super) voter: NodeId,
    pub(super) delay: Delay,
    /// The result of the voter's probe of the sequencer.
    pub(super) probed: Probed,
}

/// One node's survey of the owners.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Poll {
    /// The term that the poll puts to the vote.
    term: Option<Term>,
    /// The owners in their order of preference.
    owners: SmallVec<[NodeId; 3]>,
    /// The result of the polling node's own probe of the sequencer, once it has one.
    pub(super) own_probe: Option<Probed>,
    /// The votes in the order of the owners.
    votes: Vec<Vote>,
}

impl Poll {
    /// Returns the sequencer that the voters must probe, unless there is none or it has stopped being an owner.
    pub(super) fn incumbent(&self) -> Option<NodeId> {
        self.term.map(|term| term.sequencer).filter(|sequencer| self.owners.contains(sequencer))
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.owners.iter().copied().filter(|owner| Some(*owner) != self.incumbent())
    }

    pub(super) fn add_vote(&mut self, vote: Vote) {
        debug_assert!(self.voters().any(|voter| voter == vote.voter), "only the other owners vote");
        debug_assert!(self.votes.iter().all(|other| other.voter != vote.voter), "an owner votes once");
        self.votes.push(vote);
        self.votes.sort_by_key(|vote| self.owners.iter().position(|owner| *owner == vote.voter));
    }

    fn probes(&self) -> impl Iterator<Item = Probed> {
        self.votes.iter().map(|vote| vote.probed).chain(self.own_probe)
    }

    /// Iterates over the owners that the poll has shown to be running.
    pub(super) fn responders(&self) -> impl Iterator<Item = NodeId> {
        let incumbent = self.incumbent().filter(|_| self.probes().any(|probed| probed != Probed::Silent));
        self.votes.iter().map(|vote| vote.voter).chain(incumbent)
    }

    pub(super) fn majority(&self) -> usize {
        self.owners.len() / 2 + 1
    }

    pub(super) fn has_majority(&self) -> bool {
        self.responders().count() >= self.majority()
    }

    /// Returns the owner that must replace the sequencer, if any.
    fn successor(&self) -> Option<NodeId> {
        if !self.has_majority() {
            return None;
        }
        let is_lost = self.votes.iter().filter(|vote| vote.probed == Probed::Silent).count() >= self.majority();
        // The probes have found the sequencer at different times, and one good report outweighs the others.
        let delays =
            self.probes().filter_map(|probed| if let Probed::Responded(delay) = probed { Some(delay) } else { None });
        let resigning_delay = delays.min().filter(|delay| offers_to_resign(*delay));
        let is_much_faster =
            |vote: &Vote| resigning_delay.is_some_and(|delay| vote.delay.0.saturating_mul(SPEEDUP_MIN) < delay.0);

        // Concurrent polls should agree, so the order of the owners decides among those that are fast enough.
        let candidates = self.votes.iter().filter(|vote| is_lost || is_much_faster(vote));
        candidates.min_by_key(|vote| vote.delay.max(DELAY_MAX)).map(|vote| vote.voter)
    }

    /// Returns another owner that can pass on the bundles of `local`.
    fn relay(&self, local: NodeId) -> Option<NodeId> {
        let mut others = self.votes.iter().filter(|vote| vote.voter != local);
        if self.has_majority() {
            return others.find(|vote| matches!(vote.probed, Probed::Responded(_))).map(|vote| vote.voter);
        }
        // That owner may reach the majority that this node lacks, and then holds the election in its place.
        others.min_by_key(|vote| vote.delay).map(|vote| vote.voter)
    }
}

/// One node's knowledge of the sequencer of one namespace. A node that has just started knows none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Election {
    term: Option<Term>,
    relay: Option<NodeId>,
}

impl Election {
    pub(super) fn term(self) -> Option<Term> {
        self.term
    }

    /// Returns an owner through which this node can reach the sequencer, according to the latest poll.
    pub(super) fn relay(self) -> Option<NodeId> {
        self.relay
    }

    /// Follows a term from any message, if it is greater than the known one. Returns whether the sequencer has changed.
    pub(super) fn observe(&mut self, term: Term) -> bool {
        if self.term.is_some_and(|known| known >= term) {
            return false;
        }
        let is_change = self.term.is_none_or(|known| known.sequencer != term.sequencer);
        self.term = Some(term);
        if is_change {
            self.relay = None;
        }
        is_change
    }

    pub(super) fn start_poll(self, owners: &[NodeId]) -> Poll {
        Poll { term: self.term, owners: owners.into(), own_probe: None, votes: Vec::new() }
    }

    /// Ends a poll of the node `local`. Returns the new term if the poll has replaced the sequencer. The caller must have
    /// [observed](Self::observe) the terms of the voters.
    pub(super) fn finish_poll(&mut self, poll: &Poll, local: NodeId, wall_ms: u64) -> Option<Term> {
        debug_assert!(self.term >= poll.term, "terms never decrease");
        // The votes say nothing about a sequencer that has been chosen meanwhile.
        if self.term.map(|term| term.sequencer) != poll.term.map(|term| term.sequencer) {
            return None;
        }
        let Some(sequencer) = poll.successor() else {
            self.relay = poll.relay(local);
            return None;
        };

        // If a majority has restarted, an absent node may still know a term. The clock makes the new term the greater one.
        let number = self.term.map_or(wall_ms, |term| term.number.saturating_add(1));
        let term = Term { number, sequencer };
        self.observe(term);
        Some(term)
    }
}

#[cfg(test)]
mod tests;
