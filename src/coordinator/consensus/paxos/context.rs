//! The inputs of a round: its voters, the time, and the proposer's own replica.

use std::time::Duration;

use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{Bucket, Epoch, NodeId};
use dynamomini_model::version::RequestId;
use dynamomini_placement::quorum::Quorum;
use dynamomini_replica::acceptor::Acceptor;
use dynamomini_replica::locator::Owners;
use dynamomini_storage::StorageKey;
use dynamomini_wire::command::Interpreter;
use dynamomini_wire::error::ServeError;
use tokio::time::Instant;

use crate::has_quorums;
use crate::quorum::{Tally, Verdict};

/// The tables that the proposer's own replica keeps in memory. No method waits.
pub(crate) trait LocalReplica {
    fn acceptor(&self) -> &Acceptor;

    /// Returns the storage epoch.
    fn epoch(&self) -> Epoch;

    /// Checks whether the deduplication table has a request.
    fn was_replaced(&self, key: &StorageKey, request: RequestId) -> Result<bool, ServeError>;

    /// Returns the length of the period, ending now, for which that table is complete.
    fn dedup_window(&self, bucket: Bucket) -> Duration;
}

/// Everything that a step of a round knows about its surroundings.
pub(crate) struct RoundContext<'a> {
    pub(crate) now: Instant,
    /// The proposer's node.
    pub(crate) id: NodeId,
    pub(crate) key: &'a StorageKey,
    pub(crate) hash: &'a ClusterHash,
    pub(crate) voters: Voters<'a>,
    /// Whether an ownership change is in progress, but has not reached its `reading` stage.
    pub(crate) is_before_reading: bool,
    pub(crate) interpreter: Option<&'a dyn Interpreter>,
    pub(crate) replica: &'a dyn LocalReplica,
}

impl RoundContext<'_> {
    /// Returns the time since an earlier event.
    pub(super) fn since(&self, earlier: Instant) -> Duration {
        self.now.saturating_duration_since(earlier)
    }

    /// Returns the voters other than the proposer.
    pub(crate) fn other_voters(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().filter(|node| *node != self.id)
    }
}

/// The owners of the key and their quorums, which stay the same for the whole round.
#[derive(Clone, Copy)]
pub(crate) struct Voters<'a> {
    pub(crate) owners: Owners<'a>,
    /// The owners that could not vote when the round started, with the reasons.
    pub(crate) absent: &'a [(NodeId, &'static str)],
    /// The majority of each set of owners. The first set serves reads. The second set exists only during an
    /// ownership change.
    pub(crate) majority: [Quorum; 2],
    /// The replicas that must hold the result, at least a majority.
    pub(crate) needed: [Quorum; 2],
}

/// The time for which an outstanding response is awaited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The phase needs the response, so its timer stays as it is.
    Needed,
    /// The response would help, but one slow owner must not hold up the phase until the round's deadline.
    Briefly,
    /// Like `Briefly`, but not at all for an owner that has recently failed to respond.
    IfResponsive,
}

/// The state of a phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PhaseStatus {
    Waiting(Wait),
    Passed,
    /// Another proposer has interfered, or the owners hold different records.
    Conflict,
    /// Too few owners have responded.
    NoQuorum,
}

impl Voters<'_> {
    /// Returns the owners that can vote.
    pub(crate) fn iter(self) -> impl Iterator<Item = NodeId> {
        self.owners.iter().filter(move |node| self.absent.iter().all(|(absent, _)| absent != node))
    }

    pub(crate) fn contains(self, node: NodeId) -> bool {
        self.iter().any(|voter| voter == node)
    }

    /// Checks whether phase 1 may be skipped. This is allowed only if a majority needs at most two owners (this node
    /// and one other), and the key's owners are not changing.
    pub(super) fn can_skip_prepare(self) -> bool {
        self.majority[0].size() <= 2 && self.owners.other.is_empty()
    }

    /// Checks whether the owners for which `counts` returns true meet a quorum.
    pub(crate) fn has_quorum(self, quorum: [Quorum; 2], counts: impl Fn(NodeId) -> bool) -> bool {
        has_quorums(self.owners, quorum, |node| counts(*node))
    }

    pub(crate) fn verdict(self, tally: &Tally, quorum: [Quorum; 2]) -> Verdict {
        tally.verdict(|counts| self.has_quorum(quorum, counts))
    }

    /// Returns the tally for a new phase, in which the absent owners have already failed.
    pub(crate) fn new_tally(self) -> Tally {
        let mut tally = Tally::default();
        for (node, reason) in self.absent {
            tally.fail(*node, *reason, false);
        }
        tally
    }

    /// Judges a phase. It fails if it lacks its quorum when no response is left to wait for, or when it times out.
    pub(super) fn status(self, tally: &Tally, quorum: [Quorum; 2], is_timeout: bool) -> PhaseStatus {
        if self.verdict(tally, quorum) == Verdict::Met {
            return PhaseStatus::Passed;
        }
        match (tally.is_waiting() && !is_timeout, tally.has_disagreement()) {
            (true, false) => PhaseStatus::Waiting(Wait::Needed),
            (true, true) => PhaseStatus::Waiting(Wait::IfResponsive),
            (false, true) => PhaseStatus::Conflict,
            (false, false) => PhaseStatus::NoQuorum,
        }
    }
}
