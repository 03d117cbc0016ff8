//! Cluster membership and failure detection: SWIM with the Lifeguard extensions, as a sans-I/O state machine.
//!
//! The inputs are datagrams, the current time and a random seed. The outputs are datagrams, events and the next
//! deadline. Sockets, encryption, name resolution and persistence belong to the driver, and this module makes no
//! decisions about data placement.
//!
//! # Protocol
//!
//! A name in parentheses at the end of a sentence is the submodule that implements that step.
//!
//! 1. Each member describes itself in a signed [`Record`]. Records of one member are ordered by their `RecordVersion`:
//!    the incarnation number, then the process ID.
//! 2. Each member periodically probes others: first with direct pings, then through other members that act as relays
//!    (SWIM's `ping-req`) and over a QUIC stream (`probe`).
//! 3. A member whose probe fails marks the target as suspect and gossips the suspicion. That member is an *accuser*.
//!    Each additional accuser shortens the suspicion timeout (`claims`).
//! 4. The suspect refutes the suspicion by publishing its record with a higher incarnation (`own`). Otherwise an
//!    accuser declares the suspect dead when the timeout expires.
//! 5. Updates are piggybacked on other datagrams and sent in gossip rounds (`broadcast`). A full state sync repairs any
//!    differences that remain (`sync`), and dead members and seeds are retried so that network partitions heal
//!    (`heal`).
//!
//! # Driving the state machine
//!
//! One task owns the [`Swim`]. Time is a [`Duration`] on any monotonic clock, measured from an origin that the driver
//! chooses.
//!
//! - Call [`Swim::new`] with a [`Config`], the local [`Record`] and the persisted records ([`Restored`]). The record's
//!   `process_id` must be new on every start. Its `incarnation` may be the persisted value or zero: if peers know a
//!   higher incarnation, they report it, and the member then raises its own incarnation above the reported value.
//! - Pass the seed addresses in [`Input::Seeds`], and again whenever name resolution changes them. The state machine
//!   retries the seeds itself.
//! - In a loop, wait for [`Swim::deadline`] or an input, call [`Swim::handle`], execute [`Swim::take_effects`] and
//!   process [`Swim::take_events`]. The driver decrypts datagrams, rejects replays and detects closed ports
//!   before it calls `handle`.
//! - Pass a peer's stream ping to [`Swim::handle_ping`] and its sync request to [`Swim::handle_sync`]. Drain effects
//!   and events after these calls too.
//! - Call [`Swim::update`] when local metadata changes (storage health, certificate, addresses).
//! - Call [`Swim::leave`] on graceful shutdown, and keep driving the state machine until the time that it returns.
//! - Use [`Swim::members`] for routing. Persist [`Swim::snapshot`], and pass it to [`Swim::new`] on the next start.
//! - After an [`Event::Conflict`] with `yields` set, the state machine stops. Exit the process with an error.
//!
//! # Differences from the papers
//!
//! - *Only an accuser declares a member dead.* A member that only heard of a suspicion through gossip never declares
//!   the suspect dead, even after the timeout. To confirm a suspicion, some members probe the suspect immediately: the
//!   three members that precede it in ID order, and any relay that failed to ping it. Accusers keep probing until the
//!   suspicion ends, and withdraw their accusation after a single ack. A message that declares a member dead (a death
//!   claim) is accepted only if it lists enough accusers. With too few accusers, it is treated as a suspicion.
//! - *Every datagram carries the sender's view of the receiver's state.* Any datagram can therefore tell a member that
//!   it is wrongly suspected or considered dead, or that the sender has an outdated record of it. The member then
//!   replies with its current record.
//! - *Every datagram carries a digest of the sender's membership view.* Members sync over QUIC only when their digests
//!   keep differing.
//! - *Three out of four probes target the sender's successor in ID order*, at regular intervals. Every member is
//!   therefore probed in every protocol period, not only on average. The remaining probes go round-robin through a
//!   shuffled list.
//! - *A closed port (ICMP port unreachable) counts as evidence of failure.* It triggers a short probe that uses direct
//!   pings, relays and a QUIC stream at once. A suspicion has a short timeout if it has enough accusers and two of them
//!   saw the closed port. A forged ICMP error does little harm: it triggers one probe, which the healthy member
//!   acknowledges.
//! - *A paused process does not accuse others.* When deadlines are found to be long overdue, probes and suspicions are
//!   extended by the length of the pause.
//! - *Dead members are pinged indefinitely.* Each dead member receives up to about two pings per second from the
//!   whole cluster. When a dead member comes back, the other dead members are pinged ahead of schedule, because a
//!   network partition may have healed. A flapping member is still reported as dead for a while after it comes back.
//!
//! # Choice of parameters
//!
//! The times below apply to [`Config::lan`]. The test `figures` in `tests/sim/gossip` prints the measurements when it
//! is run in a release build.
//!
//! The goal is that all members detect an unresponsive host within 5 s, at any cluster size. The first probe starts
//! within 1.5 s (a protocol period is 1.3 s) and fails after 0.7 s. The suspicion then lasts for the minimum timeout
//! of 1.8 s, because three members become accusers within that time. New updates are forwarded immediately. Only
//! dissemination depends on the cluster size: it takes 0.4 s longer with 1,000 members than with three. In simulation,
//! the minimum suspicion timeout could be 1.4 s or less without false positives. The rest of the 5 s is a margin for
//! scheduling delays.
//!
//! At 40% packet loss in each direction, a single round trip fails 64% of the time. A probe therefore sends up to four
//! direct pings, uses three relays that each ping twice, and tries a QUIC stream. During a suspicion, each accuser
//! repeats its probe every 0.4 s. A healthy member thus gets about nine direct pings and two dozen relayed pings from
//! each accuser, and needs to answer only one of them. It can also end the suspicion by refuting it.
//!
//! Time until all members have detected a failure:
//!
//! | members | killed process (median, worst) | unresponsive host (median, worst) | runs |
//! |---|---|---|---|
//! | 3 | 1.74 s, 2.94 s | 3.08 s, 3.94 s | 300 |
//! | 16 | 1.62 s, 2.60 s | 3.10 s, 4.56 s | 300 |
//! | 128 | 1.92 s, 2.74 s | 3.40 s, 4.26 s | 100 |
//! | 1000 | 2.02 s, 2.76 s | 3.50 s, 4.20 s | 10 |
//!
//! Like Linux, simulated hosts rate-limit port-unreachable errors to about one per second per peer.
//! `tests/sim/main.rs` has the command that measures all presets. With the `wan` preset on a
//! 150 ms network with 1% loss, no healthy member was suspected in 600 s.
//!
//! With 40% loss on every path for 300 s, no member was falsely declared dead in 10 runs with 16 members, 5 runs with
//! 32 and one run with 128.
//!
//! An idle member sends 211 B/s at any cluster size, including encryption overhead and packet headers (40 and 28 bytes
//! per datagram). At 40% loss it sends 2.5 kB/s with 16 members, 3.6 kB/s with 32 and 13 kB/s with 128, because each
//! refutation is a signed record that every member gossips. Gossip rounds cap this at three datagrams per 200 ms (20
//! kB/s), plus the updates piggybacked on probes. The state machine of an idle member uses about 16 microseconds of CPU
//! time per second.

mod broadcast;
mod claims;
mod config;
mod counters;
mod event;
mod heal;
mod health;
mod inbox;
mod member;
mod message;
mod own;
mod probe;
mod record;
mod sync;
#[cfg(test)]
mod tests;
mod timers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::limits;
pub use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::NodeId;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use self::broadcast::BroadcastQueue;
pub use self::config::Config;
pub use self::counters::Counters;
pub use self::event::{Effect, Event, Input, Liveness, MemberSnapshot};
use self::heal::Seeds;
use self::health::LocalHealth;
use self::member::{Member, State, Table};
use self::probe::{Probe, Relayed};
pub use self::record::{Certificate, ClusterState, Record, RecordError, RecordVersion, Signed, Signer};
use self::sync::SyncState;
use self::timers::{Timer, Timers};

/// Maximum number of timers fired in one call. Any further expired timers stay in the queue, so the driver calls again
/// immediately.
const TIMERS_PER_CALL: usize = 4 * limits::MEMBERS_REMEMBERED_MAX;

/// A member restored from a persisted snapshot.
#[derive(Debug, Clone)]
pub struct Restored {
    /// The member's signed record, as persisted.
    pub signed: Signed,
    /// Whether to treat the member as alive until a probe fails. Set this only if the member was alive in a snapshot
    /// taken within the last 30 seconds. Otherwise the member is treated as dead until it responds.
    pub alive: bool,
}

/// The SWIM state machine, which holds the local member's view of the cluster.
pub struct Swim {
    config: Config,
    signer: Arc<dyn Signer>,
    me: NodeId,
    own: Signed,
    left: bool,
    /// Whether this process lost a name conflict. If so, the state machine ignores all further input.
    lost_name_conflict: bool,
    table: Table,
    health: LocalHealth,
    rng: Xoshiro256PlusPlus,
    timers: Timers,
    probes: BTreeMap<u32, Probe>,
    relayed: BTreeMap<u32, Relayed>,
    last_seq: u32,
    /// Members not yet probed in the current pass through the shuffled list.
    round: Vec<NodeId>,
    /// Number of protocol periods so far.
    periods: u32,
    broadcasts: BroadcastQueue,
    sync: SyncState,
    seeds: Seeds,
    /// Time of the next scan for dead members to retry.
    retries_due: Option<Duration>,
    /// Time at which a correction was last sent to any unknown member, for rate limiting. A correction is an
    /// unrequested datagram that updates the receiver's view.
    last_unknown_correction: Option<Duration>,
    counters: Counters,
    effects: Vec<Effect>,
    events: Vec<Event>,
}

impl std::fmt::Debug for Swim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Swim").field("own", self.own.record()).field("members", &self.table.len()).finish()
    }
}

impl Swim {
    /// Creates a state machine that starts at `now` with the `restored` members. Its output is a deterministic function
    /// of `seed` and the inputs.
    ///
    /// # Errors
    /// [`RecordError::TooLarge`] if the local record exceeds a limit.
    pub fn new(
        config: Config,
        record: Record,
        restored: Vec<Restored>,
        signer: Arc<dyn Signer>,
        seed: u64,
        now: Duration,
    ) -> Result<Self, RecordError> {
        let me = record.node();
        let own = Signed::new(record, &*signer)?;
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed ^ me.0);
        let last_seq = rng.random();

        let mut swim = Self {
            config,
            signer,
            me,
            own,
            left: false,
            lost_name_conflict: false,
            table: Table::default(),
            health: LocalHealth::default(),
            rng,
            timers: Timers::default(),
            probes: BTreeMap::new(),
            relayed: BTreeMap::new(),
            last_seq,
            round: Vec::new(),
            periods: 0,
            broadcasts: BroadcastQueue::default(),
            sync: SyncState::default(),
            seeds: Seeds::default(),
            retries_due: None,
            last_unknown_correction: None,
            counters: Counters::default(),
            effects: Vec::new(),
            events: Vec::new(),
        };

        swim.restore(now, restored);
        let first = swim.rng.random_range(Duration::ZERO..=swim.config.probe_interval);
        swim.timers.schedule(now + first, Timer::Tick);
        Ok(swim)
    }

    fn restore(&mut self, now: Duration, restored: Vec<Restored>) {
        for Restored { signed, alive } in restored {
            let record = signed.record();
            let node = record.node();
            let usable = node != self.me && record.cluster == self.own.record().cluster && !record.left;
            if usable && self.table.len() < limits::MEMBERS_MAX {
                let state = if alive { State::Up } else { State::Unverified };
                self.table.insert(node, Member::new(signed, state, now));
            }
        }

        if self.table.down() > 0 {
            self.schedule_retry(now);
        }
        self.broadcast(now, self.me);
    }

    /// Processes an input and fires any due timers. The caller must drain effects and events afterwards.
    pub fn handle(&mut self, now: Duration, input: Input<'_>) {
        if self.lost_name_conflict {
            return;
        }
        self.detect_pause(now);

        match input {
            Input::Datagram { from, bytes } => self.on_datagram(now, from, bytes),
            Input::Unreachable { address } => {
                if let Some(node) = self.table.node_at(address) {
                    self.on_port_closed(now, node);
                }
            }
            Input::StreamPong { token, reply } => self.on_stream_pong(now, token, reply),
            Input::SyncReply { peer, reply } => self.on_sync_reply(now, peer, reply),
            Input::Seeds(addresses) => self.on_seeds(now, addresses),
            Input::Timer => {}
        }

        self.run_timers(now);
    }

    fn run_timers(&mut self, now: Duration) {
        for _ in 0..TIMERS_PER_CALL {
            let Some(timer) = self.timers.pop_due(now) else { return };
            match timer {
                Timer::Tick => self.tick(now),
                Timer::Probe(seq) => self.on_probe_timer(now, seq),
                Timer::Relay(seq) => self.on_relay_timer(now, seq),
                Timer::Suspicion(node) => self.on_suspicion_timer(now, node),
                Timer::Probation(node) => self.on_probation_timer(now, node),
                Timer::Gossip => self.gossip(now),
                Timer::Retry => self.retry_dead(now),
                Timer::Seeds => self.retry_seeds(now),
            }
        }
    }

    /// Checks whether this process was paused, which is assumed if a timer is overdue by more than the ping timeout.
    /// Responses that were missed during a pause say nothing about the peers, so every probe and suspicion is extended
    /// by the length of the pause.
    fn detect_pause(&mut self, now: Duration) {
        let Some(due) = self.timers.next() else { return };
        let late = now.saturating_sub(due);
        if late <= self.config.ping_timeout {
            return;
        }

        self.counters.pauses += 1;
        self.health.degrade(1);
        self.postpone_probes(late);

        let reachable: Vec<NodeId> = self.table.reachable().to_vec();
        for node in reachable {
            let Some(State::Suspect(suspicion)) = self.table.get_mut(node).map(|member| &mut member.state) else {
                continue;
            };
            suspicion.began += late;
            suspicion.deadline = now.max(suspicion.deadline + late);
            self.timers.schedule(suspicion.deadline, Timer::Suspicion(node));
        }
    }

    /// Returns the time at which the driver must pass [`Input::Timer`].
    pub fn deadline(&self) -> Option<Duration> {
        if self.lost_name_conflict { None } else { self.timers.next() }
    }

    /// Drains the effects that the driver must execute, oldest first.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Drains the membership events, oldest first.
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Returns all known members except the local one, in ID order.
    pub fn members(&self) -> impl Iterator<Item = MemberSnapshot> {
        self.table.iter().map(|(node, member)| member_snapshot(node, member))
    }

    /// Returns the state of a peer, or `None` if the peer is unknown.
    pub fn member(&self, node: NodeId) -> Option<MemberSnapshot> {
        self.table.get(node).map(|member| member_snapshot(node, member))
    }

    /// Returns the state to persist: every peer that has not left, and whether it is alive.
    pub fn snapshot(&self) -> Vec<Restored> {
        let members = self.table.iter().filter(|(_, member)| !matches!(member.state, State::Left));
        members.map(|(_, member)| Restored { signed: member.signed.clone(), alive: member.is_reachable() }).collect()
    }

    /// Returns the local member's signed record, as it is gossiped.
    pub fn own(&self) -> &Signed {
        &self.own
    }

    /// Returns the local member's ID.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Returns a digest of the membership view. Members that agree on all records and deaths have equal digests.
    pub fn view_digest(&self) -> u64 {
        self.table.digest() ^ self.own_digest()
    }

    /// Returns the Lifeguard multiplier for probe intervals and timeouts, from 1 (healthy) to 9.
    pub fn health_factor(&self) -> u32 {
        self.health.factor()
    }

    /// Returns the counters accumulated since startup.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    fn next_seq(&mut self) -> u32 {
        // Zero is reserved for pings whose acks are not awaited.
        self.last_seq = self.last_seq.wrapping_add(1).max(1);
        self.last_seq
    }
}

fn member_snapshot(node: NodeId, member: &Member) -> MemberSnapshot {
    let record = member.signed.shared().clone();
    let Member { since, rtt, last_heard, indirect_acks, .. } = *member;
    MemberSnapshot { node, record, liveness: member.liveness(), since, rtt, last_heard, indirect_acks }
}
