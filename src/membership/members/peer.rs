//! The state of one peer. [`PeerState`] combines the connection state with gossip's view to decide whether the peer is
//! usable.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::membership::members::expiring_flag::ExpiringFlag;
use crate::membership::swim::{Liveness, StorageHealth};
use crate::net::link::{Link, LinkState};

/// Time for which a peer is deprioritized after a request to it went unanswered.
const AVOID_DURATION: Duration = Duration::from_secs(1);

/// Time for which requests wait for the connection to a member that gossip considers alive. It covers a restart.
const RECONNECT_GRACE: Duration = Duration::from_secs(3);

/// Time in which a member that is wrongly declared dead refutes that.
const REFUTATION_GRACE: Duration = Duration::from_millis(250);

/// The connection to another member.
pub(super) struct Peer {
    pub(super) link: Link,
    /// Set while the peer is deprioritized because of an unanswered request.
    avoided: ExpiringFlag,
}

impl Peer {
    pub(super) fn new(link: Link) -> Self {
        Self { link, avoided: ExpiringFlag::unset() }
    }

    /// Deprioritizes the peer briefly after an unanswered request.
    pub(super) fn avoid(&self) {
        self.avoided.set_for(AVOID_DURATION);
    }

    pub(super) fn is_up(&self) -> bool {
        matches!(self.link.state(), LinkState::Up)
    }
}

/// A member's health according to gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemberHealth {
    /// The member's liveness status.
    pub(crate) liveness: Liveness,
    pub(crate) storage: StorageHealth,
    /// The ID of the process that this information describes. A member gets a new process ID on every restart.
    pub(crate) process_id: u64,
    /// The time since which the member's reachability and storage health have been the same.
    pub(crate) since: Instant,
}

impl MemberHealth {
    /// Returns whether gossip considers the member reachable, that is, alive or suspect.
    pub(super) fn is_reachable(self) -> bool {
        matches!(self.liveness, Liveness::Alive | Liveness::Suspect)
    }

    /// Returns whether the change from `self` to `next` is a failure: a reachable member was declared dead, or
    /// restarted without leaving first.
    pub(super) fn is_failure(self, next: Self) -> bool {
        self.is_reachable()
            && (next.liveness == Liveness::Dead
                || (next.process_id != self.process_id && next.liveness != Liveness::Left))
    }
}

/// A snapshot of a member's state. The local node always appears connected and healthy here.
pub(crate) struct PeerState {
    pub(super) is_local: bool,
    pub(super) peer: Option<Arc<Peer>>,
    pub(super) health: Option<MemberHealth>,
}

impl PeerState {
    /// Returns whether the connection is up and gossip does not report that the member is dead or has left. A slow
    /// connection counts as up. A member that has never responded is not connected.
    pub(crate) fn is_connected(&self) -> bool {
        self.is_local
            || self.peer.as_ref().is_some_and(|peer| peer.is_up()) && self.health.is_none_or(MemberHealth::is_reachable)
    }

    /// Returns whether the member is connected, is not suspect and has no recent unanswered request. Such members are
    /// tried first.
    pub(crate) fn is_responsive(&self) -> bool {
        self.is_connected()
            && self.health.is_none_or(|health| health.liveness == Liveness::Alive)
            && !self.peer.as_ref().is_some_and(|peer| peer.avoided.is_set())
    }

    /// Returns whether the member is unresponsive although gossip considers it alive, as it is behind a cut link.
    pub(crate) fn may_be_cut_off(&self) -> bool {
        self.health.is_some_and(|health| health.liveness == Liveness::Alive) && !self.is_responsive()
    }

    /// Returns whether gossip considers the member down. If gossip does not know the member, returns whether it is
    /// disconnected.
    pub(crate) fn is_down(&self) -> bool {
        self.health.map_or_else(|| !self.is_connected(), |health| !health.is_reachable())
    }

    /// Returns whether waiting for the member is pointless: gossip considers it down, or this node has been unable to
    /// connect to it for some time. The second case covers a link that fails in only one direction, through which
    /// gossip still learns that the member is alive.
    pub(crate) fn is_known_down(&self) -> bool {
        let grace = if self.health.is_some() { RECONNECT_GRACE } else { Duration::ZERO };
        self.is_declared_down() || self.is_link_down_for(grace)
    }

    /// Returns whether gossip considers the member down, and the member has had time to refute that. Gossip never
    /// mentions a member that went down before this node started, so in that case the link decides.
    pub(crate) fn is_declared_down(&self) -> bool {
        match self.health {
            Some(health) => !health.is_reachable() && health.since.elapsed() >= REFUTATION_GRACE,
            None => self.is_link_down_for(RECONNECT_GRACE),
        }
    }

    fn is_link_down_for(&self, duration: Duration) -> bool {
        self.peer.as_ref().is_some_and(|peer| match peer.link.state() {
            LinkState::Down { since, .. } => since.elapsed() >= duration,
            LinkState::Idle | LinkState::Connecting | LinkState::Up => false,
        })
    }

    /// Returns whether the member has been catching up for longer than a restart takes.
    pub(crate) fn is_long_behind(&self) -> bool {
        self.is_catching_up() && self.health.is_some_and(|health| health.since.elapsed() >= RECONNECT_GRACE)
    }

    /// Returns whether a round trip to the member takes at least half of the timeout for a request to a replica.
    pub(crate) fn is_distant(&self, replica_timeout: Duration) -> bool {
        self.rtt().is_some_and(|rtt| rtt >= replica_timeout / 2)
    }

    /// Returns whether the member is connected, but has reported that its store rejects writes.
    pub(crate) fn is_read_only(&self) -> bool {
        self.is_connected() && self.storage() == StorageHealth::ReadOnly
    }

    /// Returns whether the member can serve reads.
    pub(crate) fn accepts_reads(&self) -> bool {
        self.is_connected() && !matches!(self.storage(), StorageHealth::Down | StorageHealth::CatchingUp)
    }

    /// Returns whether the member can accept deletes. Unlike other writes, deletes are accepted when the disk is full.
    pub(crate) fn accepts_deletes(&self) -> bool {
        self.is_connected() && self.storage() != StorageHealth::Down
    }

    /// Returns whether the member can accept writes.
    pub(crate) fn accepts_writes(&self) -> bool {
        self.is_connected() && !matches!(self.storage(), StorageHealth::ReadOnly | StorageHealth::Down)
    }

    /// Returns whether the member is still fetching data that it is missing (catching up), and therefore serves no
    /// reads.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.storage() == StorageHealth::CatchingUp
    }

    /// Returns the member's storage health, which is assumed to be `Ok` if unknown.
    pub(crate) fn storage(&self) -> StorageHealth {
        self.health.map_or(StorageHealth::Ok, |health| health.storage)
    }

    /// Returns the round-trip time, if the member is connected.
    pub(crate) fn rtt(&self) -> Option<Duration> {
        self.peer.as_ref()?.link.rtt()
    }

    /// Returns the member's protocol version, if the member is connected.
    pub(crate) fn protocol(&self) -> Option<u8> {
        self.peer.as_ref()?.link.protocol()
    }

    /// Returns whether several requests to the member may be batched into one message. Batching is not used while the
    /// connection distributes requests over several lanes.
    pub(crate) fn accepts_batches(&self) -> bool {
        !self.peer.as_ref().is_some_and(|peer| peer.link.uses_multiple_lanes())
    }
}
