//! The state of one peer. [`PeerState`] combines the connection state with gossip's view to decide whether the peer is
//! usable.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dynamomini_model::storage_health::StorageHealth;
use dynamomini_transport::limits;
use dynamomini_transport::link::{Link, LinkState};
use tokio::time::Instant;

use crate::members::expiring_flag::ExpiringFlag;
use crate::swim::Liveness;

/// Time for which a peer is deprioritized after a request to it went unanswered.
const AVOID_DURATION: Duration = Duration::from_secs(1);

/// Time for which a peer counts as silent after it has ignored a probe, unless it responds to a request. Gossip never
/// reports a link that is cut, and each further attempt on that link would delay all requests that are queued behind it.
pub(super) const SILENCE_DURATION: Duration = Duration::from_secs(5);

/// Time for which requests wait for the connection to a member that gossip considers alive. It covers a restart.
const RECONNECT_GRACE: Duration = Duration::from_secs(3);

/// Time in which a member that is wrongly declared dead refutes that.
const REFUTATION_GRACE: Duration = Duration::from_millis(250);

/// The connection to another member.
pub(super) struct Peer {
    pub(super) link: Link,
    /// Set while the peer is deprioritized because of an unanswered request.
    avoided: ExpiringFlag,
    /// The activity of the link when `avoided` was last set.
    activity_when_avoided: AtomicU64,
    /// Set from an ignored probe until the next response.
    pub(super) silent: ExpiringFlag,
}

impl Peer {
    pub(super) fn new(link: Link) -> Self {
        Self {
            link,
            avoided: ExpiringFlag::unset(),
            activity_when_avoided: AtomicU64::new(0),
            silent: ExpiringFlag::unset(),
        }
    }

    /// Deprioritizes the peer briefly after an unanswered request.
    pub(super) fn avoid(&self) {
        self.activity_when_avoided.store(self.link.activity(), Ordering::Relaxed);
        self.avoided.set_for(AVOID_DURATION);
    }

    /// Returns the time for which the link has been down, unless it is up or making its first attempt to connect.
    fn down_for(&self) -> Option<Duration> {
        match self.link.state() {
            LinkState::Down { since, .. } => Some(since.elapsed()),
            LinkState::Idle | LinkState::Connecting | LinkState::Up => None,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.link.is_up()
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

/// The reachability of a member, according to gossip and to this node's connection.
///
/// | Gossip | Link up | Link connecting | Link failed |
/// |---|---|---|---|
/// | Alive | `Responsive` or `Unresponsive` | `Reconnecting` | `Unreachable` |
/// | Suspect | `Unresponsive` | `Reconnecting` | `Unreachable` |
/// | Dead or left, within [`REFUTATION_GRACE`] | `Missing` | `Missing` | `PresumedDown` |
/// | Dead or left | `Down` | `Down` | `Down` |
/// | No report | `Responsive` or `Unresponsive` | `Missing` | `PresumedDown`, and `Down` after [`RECONNECT_GRACE`] |
///
/// If gossip has reported on the member, its link counts as connecting until it has been down for [`RECONNECT_GRACE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerState {
    /// The member is connected and responds. Such members are tried first.
    Responsive,
    /// The member is connected, but it is suspect or has recently left a request unanswered.
    Unresponsive,
    /// The member may be restarting, so requests wait for its connection.
    Reconnecting,
    /// The member is running, but this node cannot connect to it. A link that fails in one direction has this effect.
    Unreachable,
    /// Nothing shows that the member is running, but it may yet connect or refute its death.
    Missing,
    /// Like `Missing`, but connecting to the member has failed.
    PresumedDown,
    /// The member is down, and has had time to show otherwise.
    Down,
}

impl PeerState {
    /// Checks whether the member seems to be gone for the whole cluster, and not only for this node.
    pub fn is_absent(self) -> bool {
        matches!(self, Self::Missing | Self::PresumedDown | Self::Down)
    }

    /// Checks whether it is pointless for this node to wait for the member.
    pub fn has_failed(self) -> bool {
        matches!(self, Self::Unreachable | Self::PresumedDown | Self::Down)
    }

    /// Returns the state of a member that is not connected. `link_down_for` is `None` unless the link is down.
    fn disconnected(health: Option<MemberHealth>, link_down_for: Option<Duration>) -> Self {
        let has_link_failed = link_down_for.is_some_and(|duration| duration >= RECONNECT_GRACE);
        match health {
            Some(health) if health.is_reachable() && has_link_failed => Self::Unreachable,
            Some(health) if health.is_reachable() => Self::Reconnecting,
            Some(health) if health.since.elapsed() >= REFUTATION_GRACE => Self::Down,
            Some(_) if has_link_failed => Self::PresumedDown,
            // Gossip never mentions a member that went down before this node started, so the link decides.
            None if has_link_failed => Self::Down,
            None if link_down_for.is_some() => Self::PresumedDown,
            Some(_) | None => Self::Missing,
        }
    }
}

/// The kind of a request to a member's store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
    Delete,
}

/// This node's knowledge of a member. The local node always appears connected and healthy here.
pub struct PeerSnapshot {
    pub(super) is_local: bool,
    /// Whether the member is out of date, so that this node neither reads from its store nor writes to it.
    pub is_out_of_date: bool,
    pub(super) peer: Option<Arc<Peer>>,
    pub(super) health: Option<MemberHealth>,
}

impl PeerSnapshot {
    /// Returns whether the connection is up and gossip does not report that the member is dead or has left. A slow
    /// connection counts as up. A member that has never responded is not connected.
    pub fn is_connected(&self) -> bool {
        self.is_local
            || self.peer.as_ref().is_some_and(|peer| peer.is_up()) && self.health.is_none_or(MemberHealth::is_reachable)
    }

    /// Returns the member's reachability.
    pub fn state(&self) -> PeerState {
        if !self.is_connected() {
            return PeerState::disconnected(self.health, self.peer.as_ref().and_then(|peer| peer.down_for()));
        }
        let is_avoided = self.peer.as_ref().is_some_and(|peer| peer.avoided.is_set());
        if self.is_suspect() || is_avoided { PeerState::Unresponsive } else { PeerState::Responsive }
    }

    fn is_suspect(&self) -> bool {
        self.health.is_some_and(|health| health.liveness == Liveness::Suspect)
    }

    /// Returns whether the member is suspect, or has acknowledged no packet since it recently left a request unanswered.
    pub fn seems_stopped(&self) -> bool {
        let is_inactive = |peer: &Peer| {
            peer.avoided.is_set() && peer.link.activity() == peer.activity_when_avoided.load(Ordering::Relaxed)
        };
        self.is_suspect() || self.peer.as_deref().is_some_and(is_inactive)
    }

    /// Returns whether the member is connected, and its store serves this kind of request.
    pub fn accepts(&self, access: Access) -> bool {
        let is_served = match self.storage() {
            StorageHealth::Ok | StorageHealth::Slow | StorageHealth::LosingData => true,
            // A full disk still accepts deletes.
            StorageHealth::ReadOnly => access != Access::Write,
            StorageHealth::CatchingUp => access != Access::Read,
            StorageHealth::Down => false,
        };
        is_served && self.is_connected()
    }

    /// Returns whether the member does not respond although gossip considers it alive, as it is behind a cut link.
    pub fn may_be_cut_off(&self) -> bool {
        match self.state() {
            PeerState::Responsive => self.is_silent(),
            _ => self.health.is_some_and(|health| health.liveness == Liveness::Alive),
        }
    }

    /// Returns whether the member has recently ignored a probe, and has not responded to any request since.
    pub fn is_silent(&self) -> bool {
        self.peer.as_ref().is_some_and(|peer| peer.silent.is_set())
    }

    /// Returns whether the member has been catching up for longer than a restart takes.
    pub fn is_long_behind(&self) -> bool {
        self.storage() == StorageHealth::CatchingUp
            && self.health.is_some_and(|health| health.since.elapsed() >= RECONNECT_GRACE)
    }

    /// Returns whether a round trip to the member takes at least half of the timeout for a request to a replica.
    pub fn is_distant(&self, replica_timeout: Duration) -> bool {
        self.rtt().is_some_and(|rtt| rtt >= replica_timeout / 2)
    }

    /// Returns whether the member is connected, but has reported that its store rejects writes.
    pub fn is_read_only(&self) -> bool {
        self.is_connected() && self.storage() == StorageHealth::ReadOnly
    }

    /// Returns whether the member itself has reported that its storage is down. Tasks that can do without a member that
    /// is down do not wait for such a member either.
    pub fn is_storage_down(&self) -> bool {
        self.health.is_some_and(|health| health.storage == StorageHealth::Down)
    }

    /// Returns the time for which the member has been running and reporting that its storage is down.
    pub fn storage_down_for(&self) -> Option<Duration> {
        let health = self.health.filter(|health| health.is_reachable() && health.storage == StorageHealth::Down)?;
        Some(health.since.elapsed())
    }

    /// Returns the member's storage health, which is assumed to be `Ok` if unknown.
    pub fn storage(&self) -> StorageHealth {
        if self.is_out_of_date {
            return StorageHealth::Down;
        }
        self.health.map_or(StorageHealth::Ok, |health| health.storage)
    }

    /// Returns the protocol version of the connection, if the member is another node and is connected.
    pub fn protocol(&self) -> Option<u8> {
        self.peer.as_ref()?.link.protocol()
    }

    /// Checks whether the member is another node and has a connection, whatever gossip reports about it.
    pub fn is_link_up(&self) -> bool {
        self.protocol().is_some()
    }

    /// Checks whether the packets to a nearby member wait for a core at either end.
    pub fn has_queueing_delay(&self) -> bool {
        self.peer.as_ref().is_some_and(|peer| peer.link.has_queueing_delay())
    }

    /// Returns the round-trip time, if the member is connected.
    pub fn rtt(&self) -> Option<Duration> {
        self.peer.as_ref()?.link.rtt()
    }

    /// Returns the number of bytes that the path to the member carries at once, if the member is connected.
    pub fn window(&self) -> Option<usize> {
        self.peer.as_ref()?.link.window()
    }

    /// Returns a count that grows only while the member is running and reachable.
    pub fn activity(&self) -> u64 {
        self.peer.as_ref().map_or(0, |peer| peer.link.activity())
    }

    /// Checks whether the member's large reply is arriving for a request that was sent at about this time.
    pub fn is_reply_arriving(&self, sent: Instant) -> bool {
        self.peer.as_ref().is_some_and(|peer| peer.link.is_reply_arriving(sent))
    }

    /// Returns the share of the packets that the path to the member has recently lost.
    pub fn loss(&self) -> f64 {
        self.peer.as_ref().and_then(|peer| peer.link.path()).map_or(0.0, |path| path.loss)
    }

    /// Returns whether the path to the member is slow or has a long queue.
    pub fn is_congested(&self) -> bool {
        self.peer.as_ref().and_then(|peer| peer.link.path()).is_some_and(|path| path.is_congested)
    }

    /// Returns whether the path to the member has turned out to carry less than a new connection assumes.
    pub fn has_slow_link(&self) -> bool {
        self.window().is_some_and(|window| (window as u64) < limits::INITIAL_WINDOW)
    }

    /// Returns whether several requests to the member may be batched into one message. Batching is not used while the
    /// connection distributes requests over several lanes.
    pub fn accepts_batches(&self) -> bool {
        !self.peer.as_ref().is_some_and(|peer| peer.link.uses_multiple_lanes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn state_of_disconnected_member() {
        use PeerState::{Down, Missing, PresumedDown, Reconnecting, Unreachable};

        let earlier = Instant::now();
        tokio::time::advance(REFUTATION_GRACE).await;
        let report =
            |liveness, since| Some(MemberHealth { liveness, storage: StorageHealth::Ok, process_id: 1, since });
        for (health, expected) in [
            (report(Liveness::Alive, earlier), [Reconnecting, Reconnecting, Unreachable]),
            (report(Liveness::Suspect, earlier), [Reconnecting, Reconnecting, Unreachable]),
            (report(Liveness::Dead, Instant::now()), [Missing, Missing, PresumedDown]),
            (report(Liveness::Dead, earlier), [Down, Down, Down]),
            (report(Liveness::Left, earlier), [Down, Down, Down]),
            (None, [Missing, PresumedDown, Down]),
        ] {
            let links = [None, Some(Duration::ZERO), Some(RECONNECT_GRACE)];
            assert_eq!(links.map(|down_for| PeerState::disconnected(health, down_for)), expected, "{health:?}");
        }
    }
}
