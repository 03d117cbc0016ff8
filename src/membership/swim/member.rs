//! The local state of each peer, and the membership table.
//!
//! The table also holds data that is derived from the members, and updates it on every change: the address index, the
//! list of reachable members, and the digest that lets two members detect that their views differ.

use core::net::SocketAddr;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use dynamomini_model::types::NodeId;

use crate::swim::event::Liveness;
use crate::swim::message::Accuser;
use crate::swim::record::{RecordVersion, Signed};

/// Window in which deaths are counted to detect flapping.
const FLAP_WINDOW: Duration = Duration::from_secs(120);
/// Number of deaths within the window at which a member is considered to be flapping.
const FLAP_THRESHOLD: usize = 3;
/// A flapping member that comes back is still reported as dead for a period called its probation. This is the initial
/// length of the probation, which doubles with each further death.
const PROBATION: Duration = Duration::from_secs(5);
/// Maximum probation. It is long enough for an overloaded process to fail again before it is reported as alive, and
/// short enough that a recovered process is not excluded for long. A member that has restarted gets no probation.
const PROBATION_MAX: Duration = Duration::from_secs(15);

/// The state of an ongoing suspicion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Suspicion {
    pub(super) began: Duration,
    pub(super) accusers: Vec<Accuser>,
    /// The end of the suspicion timeout. If the local member is one of the accusers, it then declares the suspect dead.
    /// If it is not an accuser, it probes the suspect instead.
    pub(super) deadline: Duration,
}

/// The time at which a member was marked dead, and its accusers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Death {
    pub(super) at: Duration,
    pub(super) accusers: Vec<Accuser>,
}

/// The local view of a member's liveness.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum State {
    Up,
    Suspect(Suspicion),
    Down(Death),
    Left,
    /// Restored from the saved membership and not heard from since. No updates are gossiped about members in this
    /// state.
    Unverified,
}

#[derive(Debug, Clone)]
pub(super) struct Member {
    pub(super) signed: Signed,
    pub(super) state: State,
    /// Time of the last change in the member's reported status (`Liveness`).
    pub(super) since: Duration,
    pub(super) rtt: Option<Duration>,
    /// Time at which a datagram last arrived from the member's address.
    pub(super) last_heard: Option<Duration>,
    /// Number of consecutive probes that were answered only through a relay or a stream.
    pub(super) indirect_acks: u32,
    /// Time of the last failed local probe of the member, and whether it found a closed port.
    pub(super) failed_probe: Option<(Duration, bool)>,
    /// Sequence number and start time of a failed probe whose ack may still arrive.
    pub(super) timed_out_probe: Option<(u32, Duration)>,
    /// Time of the last port-unreachable error for the member's address. These errors trigger probes, which are
    /// rate-limited. An error that hits the rate limit does not update this time.
    pub(super) port_closed_at: Option<Duration>,
    /// Number of consecutive pings over a QUIC stream that the member answered although its gossip port was closed.
    /// Such answers indicate that the member advertises the wrong gossip address.
    pub(super) closed_port_acks: u32,
    /// Time at which the member was last sent a correction, which is an unrequested datagram that updates its view.
    /// Used for rate limiting.
    pub(super) last_correction: Option<Duration>,
    /// Time of the next retry while the member is dead. `retry_wait` is the current backoff.
    pub(super) retry_at: Duration,
    pub(super) retry_wait: Duration,
    /// Times of recent deaths, for flap detection.
    deaths: VecDeque<Duration>,
    /// End of the probation during which a flapping member is still reported as dead.
    pub(super) probation: Option<Duration>,
}

impl Member {
    pub(super) fn new(signed: Signed, state: State, now: Duration) -> Self {
        Self {
            signed,
            state,
            since: now,
            rtt: None,
            last_heard: None,
            indirect_acks: 0,
            failed_probe: None,
            timed_out_probe: None,
            port_closed_at: None,
            closed_port_acks: 0,
            last_correction: None,
            retry_at: now,
            retry_wait: Duration::ZERO,
            deaths: VecDeque::new(),
            probation: None,
        }
    }

    pub(super) fn record_rtt(&mut self, sample: Duration) {
        self.rtt = Some(self.rtt.map_or(sample, |rtt| (7 * rtt + sample) / 8));
    }

    pub(super) fn version(&self) -> RecordVersion {
        self.signed.record().version()
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.signed.record().gossip
    }

    pub(super) fn liveness(&self) -> Liveness {
        match self.state {
            State::Up | State::Suspect(_) if self.probation.is_some() => Liveness::Dead,
            State::Up => Liveness::Alive,
            State::Suspect(_) => Liveness::Suspect,
            State::Down(_) | State::Unverified => Liveness::Dead,
            State::Left => Liveness::Left,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        matches!(self.state, State::Up)
    }

    pub(super) fn is_reachable(&self) -> bool {
        matches!(self.state, State::Up | State::Suspect(_))
    }

    /// Records a death for flap detection.
    pub(super) fn record_death(&mut self, now: Duration) {
        self.deaths.push_back(now);
        if self.deaths.len() > FLAP_THRESHOLD + 8 {
            self.deaths.pop_front();
        }
        self.probation = None;
    }

    /// Returns how long a member that comes back at `now` must still be reported as dead (its probation), or `None` if
    /// the member is not flapping.
    pub(super) fn flap_probation(&mut self, now: Duration) -> Option<Duration> {
        self.deaths.retain(|at| now.saturating_sub(*at) < FLAP_WINDOW);
        let beyond = self.deaths.len().checked_sub(FLAP_THRESHOLD)?;
        let doubled = PROBATION * 2u32.saturating_pow(u32::try_from(beyond).unwrap_or(u32::MAX)).min(64);
        Some(doubled.min(PROBATION_MAX))
    }

    /// Clears the flapping history, because a new process is using the name.
    pub(super) fn reset_flapping(&mut self) {
        self.deaths.clear();
        self.probation = None;
    }

    fn digest(&self, node: NodeId) -> u64 {
        let class = match self.state {
            State::Up | State::Suspect(_) => 1,
            State::Down(_) => 2,
            State::Left => 3,
            State::Unverified => return 0,
        };
        digest(node, self.version(), class)
    }
}

/// Returns one member's contribution to the view digest. `class` is 1 for reachable, 2 for dead and 3 for left.
/// Contributions are combined with XOR, so the digest can be updated incrementally.
pub(super) fn digest(node: NodeId, version: RecordVersion, class: u64) -> u64 {
    mix(mix(mix(node.0) ^ version.process_id) ^ version.incarnation) ^ mix(class)
}

/// Hashes a number with the SplitMix64 mixing function. Members compare their digests, so it must not change.
fn mix(number: u64) -> u64 {
    let mut z = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The membership table. It excludes the local member.
#[derive(Debug, Default)]
pub(super) struct Table {
    members: BTreeMap<NodeId, Member>,
    addresses: BTreeMap<SocketAddr, NodeId>,
    reachable: Vec<NodeId>,
    digest: u64,
    down: usize,
}

impl Table {
    pub(super) fn get(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&node)
    }

    /// Returns a member for modification. Use `change` instead for anything that affects the derived state: the record,
    /// or the variant of `state`.
    pub(super) fn get_mut(&mut self, node: NodeId) -> Option<&mut Member> {
        self.members.get_mut(&node)
    }

    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.members.iter().map(|(node, member)| (*node, member))
    }

    /// Returns the members that are up or suspect, in arbitrary order.
    pub(super) fn reachable(&self) -> &[NodeId] {
        &self.reachable
    }

    /// Returns the number of dead or unverified members.
    pub(super) fn down(&self) -> usize {
        self.down
    }

    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    /// Looks up a member by its gossip address.
    pub(super) fn node_at(&self, address: SocketAddr) -> Option<NodeId> {
        self.addresses.get(&address).copied()
    }

    /// Inserts or replaces a member.
    pub(super) fn insert(&mut self, node: NodeId, member: Member) {
        self.remove(node);
        self.addresses.insert(member.address(), node);
        self.members.insert(node, member);
        self.index(node);
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        self.unindex(node);
        if let Some(member) = self.members.remove(&node)
            && self.node_at(member.address()) == Some(node)
        {
            self.addresses.remove(&member.address());
        }
    }

    /// Applies an arbitrary change to a member and updates the derived state.
    pub(super) fn change(&mut self, node: NodeId, change: impl FnOnce(&mut Member)) {
        self.unindex(node);
        if let Some(member) = self.members.get_mut(&node) {
            let before = member.address();
            change(member);
            let after = member.address();

            if before != after {
                if self.addresses.get(&before) == Some(&node) {
                    self.addresses.remove(&before);
                }
                self.addresses.insert(after, node);
            }
        }
        self.index(node);
    }

    /// Removes a member's contribution to the digest, the reachable list and the dead count.
    fn unindex(&mut self, node: NodeId) {
        let Some(member) = self.members.get(&node) else { return };
        self.digest ^= member.digest(node);
        if member.is_reachable()
            && let Some(at) = self.reachable.iter().position(|other| *other == node)
        {
            self.reachable.swap_remove(at);
        }
        self.down -= usize::from(matches!(member.state, State::Down(_) | State::Unverified));
    }

    /// Adds a member's contribution to the digest, the reachable list and the dead count.
    fn index(&mut self, node: NodeId) {
        let Some(member) = self.members.get(&node) else { return };
        self.digest ^= member.digest(node);
        if member.is_reachable() {
            self.reachable.push(node);
        }
        self.down += usize::from(matches!(member.state, State::Down(_) | State::Unverified));
    }

    /// Iterates over the members after `node` in ascending ID order, wrapping around. Excludes `node`.
    pub(super) fn after(&self, node: NodeId) -> impl Iterator<Item = (NodeId, &Member)> {
        let first = self.members.range((Bound::Excluded(node), Bound::Unbounded));
        first.chain(self.members.range(..node)).map(|(node, member)| (*node, member))
    }

    /// Iterates over the members before `node` in descending ID order, wrapping around. Excludes `node`.
    pub(super) fn before(&self, node: NodeId) -> impl Iterator<Item = (NodeId, &Member)> {
        let first = self.members.range(..node).rev();
        let rest = self.members.range((Bound::Excluded(node), Bound::Unbounded)).rev();
        first.chain(rest).map(|(node, member)| (*node, member))
    }
}
