//! The guarantee of a read, and the replicas that it queries.
//!
//! A *sloppy read* is an ordinary read while a majority of the owners responds. Otherwise it asks the reachable owners
//! and fallback nodes, and accepts any number of responses. Fallback nodes count only when no owner is left to wait
//! for, because they are quick to report that they have nothing.
//!
//! A scan repairs nothing. A scan of keys reads only the headers, so it does not notice a corrupt value.

use std::time::Duration;

use dynamomini_membership::members::peer::PeerState;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{NamespacePolicy, NodeId, PartitionId};
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::ring::Ring;
use dynamomini_replica::locator::Owners;
use dynamomini_replica::read_gate::ReadScope;

use crate::quorum::{Candidates, Role};
use crate::shared::Shared;

/// The consistency level of a read.
#[derive(Debug, Clone, Copy)]
pub struct ReadLevel {
    /// The replicas that must respond.
    pub needed: Quorum,
    pub mode: ReadMode,
}

/// The guarantee of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadMode {
    /// Returns the merged state of R owners, and repairs them in the background.
    Plain,
    /// Like `Plain`, but fallback nodes take the place of owners that do not respond, and any number of responses is
    /// enough. Only readers that merge siblings use this mode.
    Sloppy,
    /// Repairs the stale replicas before returning the merged state. Strict reads use this mode if they cannot use
    /// consensus.
    Repairing,
    /// Returns the record if the replicas confirm it. If they do not, the read is submitted to the key's proposer,
    /// which is the owner that runs consensus for the key.
    Linearizable,
    /// Always submits the read to the proposer. This mode is used during an ownership change, when both the old and the
    /// new owners must confirm a record, and for `each-quorum`.
    Joint,
}

impl ReadLevel {
    /// Returns the strongest level that the quorum allows. It is linearizable if the quorum is a majority of all owners.
    pub fn strongest(policy: &NamespacePolicy, owners: Owners<'_>, needed: Quorum, is_strict: bool) -> Self {
        let is_majority = needed.size() > policy.n / 2 && !needed.is_local();
        let mode = match is_majority {
            true if owners.other.is_empty() && !needed.is_per_site() => ReadMode::Linearizable,
            true => ReadMode::Joint,
            false if is_strict => ReadMode::Repairing,
            false => ReadMode::Plain,
        };
        Self { needed, mode }
    }

    /// Checks whether consensus orders the read.
    pub(crate) fn is_linearizable(self) -> bool {
        matches!(self.mode, ReadMode::Linearizable | ReadMode::Joint)
    }

    /// Checks whether replicas must confirm their records.
    pub(crate) fn is_confirmed(self) -> bool {
        self.mode == ReadMode::Linearizable
    }
}

/// The replicas of one partition.
#[derive(Clone, Copy)]
pub(crate) struct Replicas<'a> {
    pub(crate) ring: &'a Ring,
    pub(crate) partition: PartitionId,
}

impl<'a> Replicas<'a> {
    pub(crate) fn owners(self) -> &'a [NodeId] {
        self.ring.preference_list(self.partition)
    }

    /// Returns the nodes to query in order of preference: this node, nearby owners, recently unresponsive owners,
    /// the fallback nodes of a sloppy read, and owners that are down. Also returns the longest round-trip time among the first
    /// `level.needed` owners.
    pub(crate) fn candidates(self, shared: &Shared, key: &[u8], level: ReadLevel) -> (Candidates, Duration) {
        let (up, down) = shared.rank_replicas(level.needed.eligible(self.owners()), ReadScope::Key(key));
        let first = up.iter().take(usize::from(level.needed.size()));
        let rtt = first.filter_map(|((.., rtt), _)| *rtt).max().unwrap_or_default();
        let mut candidates: Candidates = up.into_iter().map(|(_, node)| (node, Role::Owner)).collect();

        if level.mode != ReadMode::Sloppy {
            candidates.extend(down.into_iter().map(|node| (node, Role::DownOwner)));
            return (candidates, rtt);
        }

        // Fallback nodes stand in only for the owners in their own site. An owner that is catching up still accepts
        // writes, so no fallback node holds data for it.
        let view = shared.view();
        let is_usable = |node: &NodeId| shared.peer(*node).state() == PeerState::Responsive && !view.is_remote(*node);
        let is_missing = |node: &&NodeId| {
            !view.is_remote(**node) && (!is_usable(node) || shared.peer(**node).storage() == StorageHealth::Down)
        };
        let missing_owners = self.owners().iter().filter(is_missing).count();
        if missing_owners > 0 {
            let fallbacks = self.ring.fallback_nodes(self.partition).into_iter().filter(is_usable);
            candidates.extend(fallbacks.take(missing_owners).map(|node| (node, Role::Fallback)));
        }
        // The read waits for an owner that seems to be down only if it has nobody else to ask.
        if candidates.is_empty() {
            candidates.extend(down.into_iter().map(|node| (node, Role::DownOwner)));
        }
        (candidates, rtt)
    }
}
