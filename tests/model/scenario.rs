//! The bounds of one run of the checker, and the bugs that can be planted in it.

use crate::history::RequestId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// A write whose result depends on the previous value.
    Increment(RequestId),
    /// A write without a result. Two clients with the same ID stand for one request that is sent to two proposers.
    BlindWrite(RequestId),
    /// A read that did not get matching replies from two owners, and therefore runs both Paxos phases.
    NoOp,
}

impl Operation {
    pub(crate) fn id(self) -> Option<RequestId> {
        match self {
            Self::Increment(id) | Self::BlindWrite(id) => Some(id),
            Self::NoOp => None,
        }
    }
}

/// The kinds of round that a client's proposer may start with. A full round runs both Paxos phases, and a fast round
/// skips the prepare phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirstRound {
    Fast,
    Full,
    Either,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Client {
    pub(crate) operation: Operation,
    pub(crate) proposer: usize,
    pub(crate) first_round: FirstRound,
    /// The maximum number of rounds. If the operation has not completed by then, its outcome stays unknown.
    pub(crate) rounds: u8,
}

/// A deviation from the protocol that the checker must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    ReadsIgnorePromises,
    NoDoubtAfterRestart,
    /// A restarted owner counts a merged proposal as its vote, although it may have promised a higher ballot.
    MergeIsAlwaysVote,
    NoFenceAfterRestart,
    /// The proposer of a fast round stores its proposal before a receiver has accepted it.
    ProposerStoresFirst,
    NoDeduplication,
    BuildsOnUnconfirmedBase,
    /// After losing its disk, an owner skips a recovery step: telling the other owners to reject all ballots from
    /// before the loss.
    NoFenceAfterDiskLoss,
    /// The receiver of a fast round remembers the request IDs in the new proposal, but not the IDs in the base. The
    /// base is the earlier proposal that the new proposal builds on.
    FastRoundOmitsBaseIds,
    /// An owner takes part in a fast round for a request that began before the owner restarted or lost its disk. The
    /// owner cannot know whether it has already applied that request.
    FastRoundIgnoresMemoryLoss,
    /// An owner does not persist its fence (the highest ballot that it rejects) when a peer asks it to raise the fence.
    /// A restart therefore loses the raised fence.
    VolatileFence,
    /// A restarted owner settles with a majority of the owners, instead of waiting for one that is down.
    SettlesWithMajority,
    /// After losing its disk, an owner catches up from one peer, instead of waiting for the other.
    CatchesUpFromOnePeer,
}

#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) clients: Vec<Client>,
    /// Whether the clients start in the listed order. Their operations still overlap.
    pub(crate) start_in_order: bool,
    /// The number of concurrent clients that read in a single round trip, at most two. Each client reads any number of
    /// times.
    pub(crate) readers: usize,
    /// The number of request IDs that a proposal lists, including the ID of the proposal's own request.
    pub(crate) listed_ids: usize,
    /// Whether hints and anti-entropy copy proposals between owners.
    pub(crate) merges: bool,
    pub(crate) restarts: u8,
    pub(crate) disk_loss: bool,
    /// Enables behavior that multiplies the state space: prepare requests that arrive after their round has ended or
    /// whose reply is lost, promises from all three owners instead of two, gaps between ballots, and a persisted ballot
    /// bound (`Owner::ceiling`) that exceeds the highest promise.
    pub(crate) full_state_space: bool,
    pub(crate) bug: Option<Bug>,
}

impl Scenario {
    pub(crate) fn new(clients: &[(Operation, usize, FirstRound, u8)]) -> Self {
        let client = |&(operation, proposer, first_round, rounds)| Client { operation, proposer, first_round, rounds };
        Self {
            clients: clients.iter().map(client).collect(),
            start_in_order: false,
            readers: 1,
            listed_ids: 2,
            merges: true,
            restarts: 0,
            disk_loss: false,
            full_state_space: false,
            bug: None,
        }
    }

    pub(crate) fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }
}
