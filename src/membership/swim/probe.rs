//! Failure detection: probing peers, and pinging a peer on behalf of another member (acting as a relay).
//!
//! A probe escalates through these steps until an ack arrives:
//!
//! 1. Send a direct ping.
//! 2. When the ack is overdue, ping again and check whether the target's port is closed.
//! 3. After the ping timeout, ping again, request indirect pings from relays, and ping over a QUIC stream.
//! 4. Halfway through the relay timeout, send a last direct ping.
//! 5. After the relay timeout, accuse the target and probe it again, starting from step 3.
//!
//! A port-unreachable error makes the probe skip ahead to step 3. The probe then fails early if every relay reports
//! that it got no response (a nack) and at least one relay also found the port closed.

use std::time::Duration;

use dynamomini_model::types::NodeId;
use rand::RngExt;
use rand::seq::{IteratorRandom, SliceRandom};

use crate::limits;
use crate::swim::Swim;
use crate::swim::event::{Effect, Event};
use crate::swim::member::{Member, State};
use crate::swim::message::{Accusation, Part, Writer, decode};
use crate::swim::timers::{Timer, jitter};

/// Port-unreachable errors trigger at most one probe of a member in this interval.
const CLOSED_PORT_PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// A locally observed port-unreachable error counts as evidence of the member's failure for this long.
pub(super) const CLOSED_PORT_TTL: Duration = Duration::from_secs(2);

/// If a member answers this many consecutive stream pings although its gossip port is closed, it advertises the wrong
/// address. Its closed port is then no longer treated as a sign of failure.
const WRONG_ADDRESS_ACKS: u32 = 3;

/// An ack is overdue after this many round-trip times, but no sooner than `OVERDUE_MIN`.
const OVERDUE_TRIPS: u32 = 8;
const OVERDUE_MIN: Duration = Duration::from_millis(30);

/// In every protocol period, the local member probes its successor in node ID order. Every `RANDOM_PROBE_PERIODS`
/// periods, it also probes a second member, taken from a shuffled list of all members.
const RANDOM_PROBE_PERIODS: u32 = 3;

/// The next step of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeStep {
    /// Send a second direct ping.
    SecondPing,
    /// Send another direct ping, and also try relays and a stream.
    Indirect,
    /// Send the last direct ping.
    LastPing,
    /// Fail the probe.
    Fail,
}

/// A probe in flight.
#[derive(Debug)]
pub(super) struct Probe {
    target: NodeId,
    next: ProbeStep,
    /// Time at which the next step is due.
    due: Duration,
    started: Duration,
    /// Time to wait before the second ping.
    overdue: Duration,
    /// Time to wait for a direct ack before trying relays and a stream.
    direct_timeout: Duration,
    indirect_timeout: Duration,
    pings: u32,
    relays: Vec<NodeId>,
    nacked: Vec<NodeId>,
    port_closed: bool,
    /// Whether a relay reported that the target's port is closed.
    relay_saw_closed_port: bool,
    /// Whether this is a periodic probe, as opposed to a probe triggered by a suspicion or a closed port. Only periodic
    /// probes affect the local health score.
    periodic: bool,
}

/// An indirect ping in flight on behalf of another member.
#[derive(Debug)]
pub(super) struct Relayed {
    requester: NodeId,
    seq: u32,
    target: NodeId,
    /// The target's incarnation as known to the requester.
    known_incarnation: u64,
    /// The next step: 0 means ping the target again, 1 means send a nack to the requester, and 2 means discard this
    /// entry.
    steps: u8,
    due: Duration,
}

impl Swim {
    /// Starts the probes of one protocol period and schedules the next period.
    pub(super) fn tick(&mut self, now: Duration) {
        // Some periods have two probes, so lengthen the period to average one probe per `probe_interval`.
        let period = self.config.probe_interval * (RANDOM_PROBE_PERIODS + 1) / RANDOM_PROBE_PERIODS;
        let interval = jitter(&mut self.rng, period) * self.health.factor();
        self.timers.schedule(now + interval, Timer::Tick);

        if self.left {
            return;
        }

        self.periods = self.periods.wrapping_add(1);
        let next = self.next_in_order();
        let random = if self.periods.is_multiple_of(RANDOM_PROBE_PERIODS) { self.next_in_round(next) } else { None };

        for target in next.into_iter().chain(random) {
            let timeout = self.config.ping_timeout_for(self.table.get(target).and_then(|member| member.rtt));
            let factor = self.health.factor();
            let indirect_timeout = self.config.relay_timeout.max(timeout) * factor;
            self.probe(now, target, timeout * factor, indirect_timeout, true);
        }
    }

    /// Returns the first successor in ID order that is up. Suspects are skipped because their accusers probe them.
    fn next_in_order(&self) -> Option<NodeId> {
        self.table.after(self.me).find(|(_, member)| member.is_up()).map(|(node, _)| node)
    }

    /// Returns the next member of the shuffled list, reshuffling if needed. Skips `next`, which is probed anyway.
    fn next_in_round(&mut self, next: Option<NodeId>) -> Option<NodeId> {
        for _ in 0..2 {
            while let Some(node) = self.round.pop() {
                if Some(node) != next && self.table.get(node).is_some_and(Member::is_up) {
                    return Some(node);
                }
            }

            self.round = self.table.reachable().to_vec();
            self.round.shuffle(&mut self.rng);
        }
        None
    }

    /// Inserts a member at a random position in the shuffled list.
    pub(super) fn add_to_probe_list(&mut self, node: NodeId) {
        if self.round.len() < limits::MEMBERS_REMEMBERED_MAX {
            let at = self.rng.random_range(0..=self.round.len());
            self.round.insert(at, node);
        }
    }

    /// Probes a member with direct pings, relays and a QUIC stream at once, without first trying direct pings alone.
    pub(super) fn recheck(&mut self, now: Duration, node: NodeId) {
        let timeout = self.config.ping_timeout_for(self.table.get(node).and_then(|member| member.rtt));
        let indirect_timeout = self.config.relay_timeout.max(timeout) * self.health.factor();
        self.probe(now, node, Duration::ZERO, indirect_timeout, false);
    }

    fn probe(
        &mut self,
        now: Duration,
        target: NodeId,
        direct_timeout: Duration,
        indirect_timeout: Duration,
        periodic: bool,
    ) {
        if self.left || self.probes.values().any(|probe| probe.target == target) {
            return;
        }
        if self.probes.len() >= limits::PROBES_MAX {
            self.counters.overloaded += 1;
            return;
        }

        self.counters.probes += 1;
        let seq = self.next_seq();
        // The second ping and the port check do no harm to a healthy member, so they are sent as soon as the ack is
        // overdue, without waiting for the ping timeout.
        let rtt = self.table.get(target).and_then(|member| member.rtt);
        let overdue = rtt.map_or(direct_timeout, |rtt| (OVERDUE_TRIPS * rtt).max(OVERDUE_MIN)).min(direct_timeout / 2);
        let probe = Probe {
            target,
            next: if direct_timeout.is_zero() { ProbeStep::Indirect } else { ProbeStep::SecondPing },
            due: now + overdue,
            started: now,
            overdue,
            direct_timeout,
            indirect_timeout,
            pings: 0,
            relays: Vec::new(),
            nacked: Vec::new(),
            port_closed: false,
            relay_saw_closed_port: false,
            periodic,
        };

        self.timers.schedule(probe.due, Timer::Probe(seq));
        let first = !direct_timeout.is_zero();
        self.probes.insert(seq, probe);
        if first {
            self.ping(now, seq);
        }
    }

    fn ping(&mut self, now: Duration, seq: u32) {
        let Some(probe) = self.probes.get_mut(&seq) else { return };
        probe.pings += 1;
        let target = probe.target;
        self.send_parts(now, target, &[Part::Ping { seq, target }]);
    }

    pub(super) fn on_probe_timer(&mut self, now: Duration, seq: u32) {
        let Some(probe) = self.probes.get_mut(&seq) else { return };
        if now < probe.due {
            return;
        }

        let step = probe.next;
        (probe.next, probe.due) = match step {
            ProbeStep::SecondPing => (ProbeStep::Indirect, probe.due + probe.direct_timeout - probe.overdue),
            ProbeStep::Indirect => (ProbeStep::LastPing, probe.due + probe.indirect_timeout / 2),
            ProbeStep::LastPing | ProbeStep::Fail => (ProbeStep::Fail, probe.due + probe.indirect_timeout / 2),
        };
        self.timers.schedule(probe.due, Timer::Probe(seq));

        match step {
            ProbeStep::SecondPing => {
                self.ping(now, seq);
                // Check the port early, because the target's host rate-limits ICMP errors and may send none for up to a
                // second.
                self.probe_port(seq);
            }
            ProbeStep::LastPing => self.ping(now, seq),
            ProbeStep::Indirect => {
                self.ping(now, seq);
                self.probe_indirectly(now, seq);
            }
            ProbeStep::Fail => self.fail(now, seq),
        }
    }

    /// Escalates a probe to relays and a stream ping.
    fn probe_indirectly(&mut self, now: Duration, seq: u32) {
        let Some(target) = self.probes.get(&seq).map(|probe| probe.target) else { return };
        let Some(known_incarnation) = self.table.get(target).map(|member| member.version().incarnation) else { return };

        let table = &self.table;
        let usable = |node: &NodeId| *node != target && table.get(*node).is_some_and(|member| member.is_up());
        let relays = table.reachable().iter().copied().filter(usable).sample(&mut self.rng, self.config.relays);

        // If the target is suspect, include the suspicion. The relay then attaches the suspicion to its own ping, so
        // that the target can refute the suspicion.
        let accusation = self.accusation(target);
        for relay in &relays {
            let mut parts = vec![Part::Relay { seq, target, incarnation: known_incarnation }];
            parts.extend(accusation.clone().map(Part::Suspect));
            self.send_parts(now, *relay, &parts);
        }

        if let Some(probe) = self.probes.get_mut(&seq) {
            probe.relays = relays;
        }
        self.probe_port(seq);
        self.stream_ping(now, seq, target);
    }

    /// Requests a check of whether the target's gossip port is closed.
    fn probe_port(&mut self, seq: u32) {
        self.effects.extend(self.probes.get(&seq).map(|probe| Effect::ProbePort { peer: probe.target }));
    }

    /// Pings a member over a stream. This is no probe, so a missing ack has no consequences.
    pub(crate) fn request_ack(&mut self, now: Duration, target: NodeId) {
        let seq = self.next_seq();
        self.stream_ping(now, seq, target);
    }

    fn stream_ping(&mut self, now: Duration, seq: u32, target: NodeId) {
        let mut writer = Writer::new(&self.header(self.belief(target, None)), self.config.datagram_max);
        writer.push(&Part::Ping { seq, target });
        writer.push(&Part::Record(self.own.envelope()));
        self.piggyback(now, &mut writer, target);
        self.effects.push(Effect::StreamPing { peer: target, token: seq, bytes: writer.finish() });
    }

    /// Returns the current accusation against `node`, or `None` if it is not suspect.
    pub(super) fn accusation(&self, node: NodeId) -> Option<Accusation> {
        let member = self.table.get(node)?;
        let State::Suspect(suspicion) = &member.state else { return None };
        Some(Accusation { node, record_version: member.version(), accusers: suspicion.accusers.clone() })
    }

    pub(super) fn on_stream_pong(&mut self, now: Duration, token: u32, reply: Option<&[u8]>) {
        let Some(bytes) = reply else { return };
        self.counters.probes_streamed += u64::from(self.probes.contains_key(&token));

        let from = decode(bytes).map(|datagram| datagram.header.from);
        let before = from
            .and_then(|from| self.table.get(from))
            .map_or((0, 0), |member| (member.closed_port_acks, member.indirect_acks));
        let in_time = self.probes.contains_key(&token);

        // The ack in the response completes the probe. Even a late ack shows that the member is alive. Processing the
        // response may produce a reply, which is dropped because the stream is finished. The next datagram to the
        // member carries the same information.
        drop(self.process_datagram(now, bytes));
        if let Some(from) = from {
            self.on_stream_ack(now, from, before, in_time);
        }
    }

    /// Updates a member's counters after a stream ack. `in_time` means that the probe was still in flight. `before`
    /// holds the values of `closed_port_acks` and `indirect_acks` from before the ack, because processing an ack resets
    /// them.
    fn on_stream_ack(&mut self, now: Duration, from: NodeId, before: (u32, u32), in_time: bool) {
        let Some(member) = self.table.get_mut(from) else { return };
        let (before, indirect_acks) = before;
        member.indirect_acks = indirect_acks.saturating_add(u32::from(in_time));

        // ICMP errors are rate-limited, so the absence of a recent error does not prove that the port is open. If there
        // was no recent error, keep `closed_port_acks` instead of resetting it.
        let port_closed = member.port_closed_at.is_some_and(|at| now.saturating_sub(at) < CLOSED_PORT_TTL);
        member.closed_port_acks = before.saturating_add(u32::from(port_closed));
        if port_closed && member.closed_port_acks == WRONG_ADDRESS_ACKS {
            self.events.push(Event::WrongGossipAddress(member.signed.shared().clone()));
        }
    }

    pub(super) fn on_ack(&mut self, now: Duration, from: NodeId, seq: u32) {
        if let Some(probe) = self.probes.get(&seq) {
            if from == probe.target || probe.relays.contains(&from) {
                self.succeed(now, from, seq);
            } else {
                self.counters.unsolicited += 1;
            }
        } else if self.relayed.get(&seq).is_some_and(|relayed| relayed.target == from) {
            self.forward(now, seq);
        } else if seq != 0 {
            // Most of these are duplicate acks for a ping that was sent more than once.
            self.counters.unsolicited += 1;
            self.sample_late_ack(now, from, seq);
            self.on_response(now, from);
        }
    }

    /// Takes a round-trip sample from an ack that arrived after its probe had failed. Without such samples, a member
    /// whose round-trip time exceeds the probe timeout would never be measured, and every probe would accuse it again.
    fn sample_late_ack(&mut self, now: Duration, from: NodeId, seq: u32) {
        let Some(member) = self.table.get_mut(from) else { return };
        let elapsed = member
            .timed_out_probe
            .take_if(|(timed_out, _)| *timed_out == seq)
            .map(|(_, started)| now.saturating_sub(started));
        // A longer delay indicates a paused process, not network latency.
        if let Some(elapsed) = elapsed.filter(|elapsed| *elapsed <= self.config.ping_timeout_max()) {
            member.record_rtt(elapsed);
        }
    }

    fn succeed(&mut self, now: Duration, from: NodeId, seq: u32) {
        let Some(probe) = self.probes.remove(&seq) else { return };
        self.timers.cancel(probe.due, Timer::Probe(seq));
        if probe.periodic {
            self.health.improve();
        }

        if let Some(member) = self.table.get_mut(probe.target) {
            member.indirect_acks = if from == probe.target { 0 } else { member.indirect_acks.saturating_add(1) };
        }

        // After a second ping, it is unknown which ping the ack belongs to. The time since the first ping is still used
        // as a round-trip sample if it is short enough. Without such samples, the estimate for a member whose latency
        // has risen would never be updated, and every probe of that member would need two pings.
        let elapsed = now.saturating_sub(probe.started);
        let is_rtt_sample = probe.pings == 1 || probe.pings == 2 && elapsed < probe.direct_timeout / 2;
        if from != probe.target {
            self.counters.probes_relayed += 1;
        } else if let Some(member) = self.table.get_mut(from).filter(|_| is_rtt_sample) {
            member.record_rtt(elapsed);
        }
        self.on_response(now, probe.target);
    }

    /// Records that a member responded, and withdraws any local accusation against it.
    fn on_response(&mut self, now: Duration, node: NodeId) {
        if let Some(member) = self.table.get_mut(node) {
            member.failed_probe = None;
            member.closed_port_acks = 0;
        }
        if self
            .accusation(node)
            .is_some_and(|accusation| accusation.accusers.iter().any(|accuser| accuser.node == self.me))
        {
            self.withdraw(now, node);
        }
    }

    fn fail(&mut self, now: Duration, seq: u32) {
        let Some(probe) = self.probes.remove(&seq) else { return };
        self.counters.probes_failed += 1;
        let missing = probe.relays.len().saturating_sub(probe.nacked.len());
        if probe.periodic && (missing > 0 || probe.relays.is_empty()) {
            self.health.degrade(1);
        }

        let node = probe.target;
        // ICMP errors are rate-limited, so this probe may have received none although the port is closed. Recent errors
        // from earlier probes, and errors that other accusers saw, therefore also count.
        let port_closed = probe.port_closed || self.port_recently_closed(now, node);
        let corroborated = probe.relays.is_empty()
            || probe.relay_saw_closed_port
            || self.accusation(node).is_some_and(|accusation| {
                accusation.accusers.iter().any(|accuser| accuser.port_closed && accuser.node != self.me)
            });

        if !port_closed && let Some(member) = self.table.get_mut(node) {
            member.failed_probe = Some((now, false));
            // Several probes can time out before the first ack arrives. Keep the earlier timed-out probe for as long as
            // its ack may still arrive, so that the ack can be used as a round-trip sample.
            let earlier = member.timed_out_probe.filter(|(_, started)| now < *started + self.config.ping_timeout_max());
            member.timed_out_probe = earlier.or(Some((seq, probe.started)));
        }
        self.raise_suspicion(now, node, port_closed && corroborated);

        // Accusers keep probing until the suspicion is resolved.
        if self.accusation(node).is_some() {
            self.recheck(now, node);
        }
    }

    /// Returns whether the member's port was recently found closed and the member has not responded since.
    fn port_recently_closed(&self, now: Duration, node: NodeId) -> bool {
        let failed = self.table.get(node).and_then(|member| member.failed_probe);
        failed.is_some_and(|(at, port_closed)| port_closed && now.saturating_sub(at) < CLOSED_PORT_TTL)
    }

    pub(super) fn on_nack(&mut self, now: Duration, from: NodeId, seq: u32, port_closed: bool) {
        match self.probes.get_mut(&seq) {
            Some(probe) if probe.relays.contains(&from) => {
                if !probe.nacked.contains(&from) {
                    probe.nacked.push(from);
                }
                probe.relay_saw_closed_port |= port_closed;
                self.fail_if_port_closed(now, seq);
            }
            _ => self.counters.unsolicited += 1,
        }
    }

    /// Handles a report that nothing is listening at the member's address.
    pub(super) fn on_port_closed(&mut self, now: Duration, node: NodeId) {
        let Some(member) = self.table.get_mut(node) else { return };
        if !member.is_reachable() {
            return;
        }

        if member.closed_port_acks >= WRONG_ADDRESS_ACKS {
            // The member is alive but advertises the wrong port, so ignore the closed port. If the member really fails,
            // probe timeouts will detect the failure.
            member.port_closed_at = Some(now);
            return;
        }

        // ICMP errors are easy to forge, so rate-limit the probes that they trigger.
        let rate_limited = member.port_closed_at.is_some_and(|at| now.saturating_sub(at) < CLOSED_PORT_PROBE_INTERVAL);
        member.failed_probe = Some((now, true));
        if !rate_limited {
            member.port_closed_at = Some(now);
        }

        let relayed: Vec<u32> =
            self.relayed.iter().filter(|(_, relayed)| relayed.target == node).map(|(seq, _)| *seq).collect();
        for seq in relayed {
            self.nack(now, seq, true);
        }

        let running: Vec<u32> =
            self.probes.iter().filter(|(_, probe)| probe.target == node).map(|(seq, _)| *seq).collect();
        for seq in &running {
            let Some(probe) = self.probes.get_mut(seq) else { continue };
            probe.port_closed = true;
            if probe.next == ProbeStep::SecondPing || probe.next == ProbeStep::Indirect {
                probe.next = ProbeStep::Indirect;
                probe.due = now;
                self.timers.schedule(now, Timer::Probe(*seq));
            }
            self.fail_if_port_closed(now, *seq);
        }

        if running.is_empty() && !rate_limited {
            self.recheck(now, node);
        }
    }

    /// Fails a probe early if all of these hold: the local member found the target's port closed, all relays have sent
    /// nacks, and at least one relay also found the port closed.
    fn fail_if_port_closed(&mut self, now: Duration, seq: u32) {
        let Some(target) = self.probes.get(&seq).map(|probe| probe.target) else { return };
        // If the local member already accuses the target, let the probe run for its full timeout. An accuser starts a
        // new probe after each failure, so failing early would cause a tight loop.
        let accused = self
            .accusation(target)
            .is_some_and(|accusation| accusation.accusers.iter().any(|accuser| accuser.node == self.me));
        let Some(probe) = self.probes.get_mut(&seq) else { return };

        let is_indirect = probe.next == ProbeStep::LastPing || probe.next == ProbeStep::Fail;
        let relays_done =
            probe.nacked.len() == probe.relays.len() && (probe.relay_saw_closed_port || probe.relays.is_empty());
        if probe.port_closed && is_indirect && relays_done && probe.pings > 0 && !accused {
            probe.next = ProbeStep::Fail;
            probe.due = now;
            self.timers.schedule(now, Timer::Probe(seq));
        }
    }

    /// Extends all probes and relayed pings by the length of a local pause.
    pub(super) fn postpone_probes(&mut self, late: Duration) {
        for (seq, probe) in &mut self.probes {
            probe.due += late;
            // Count an extra ping, so that the pause is not mistaken for network latency. `succeed` never takes a long
            // round-trip sample from a probe with several pings.
            probe.pings += 1;
            self.timers.schedule(probe.due, Timer::Probe(*seq));
        }

        for (seq, relayed) in &mut self.relayed {
            relayed.due += late;
            self.timers.schedule(relayed.due, Timer::Relay(*seq));
        }
    }

    pub(super) fn drop_probes(&mut self, node: NodeId) {
        self.probes.retain(|_, probe| probe.target != node);
    }

    /// Pings `target` on behalf of `requester`. Returns `false` if the request is rejected.
    pub(super) fn relay(
        &mut self,
        now: Duration,
        requester: NodeId,
        seq: u32,
        target: NodeId,
        known_incarnation: u64,
    ) -> bool {
        if self.table.get(requester).is_none() {
            self.counters.unknown += 1;
            return false;
        }
        if target == self.me || !self.table.get(target).is_some_and(Member::is_reachable) {
            return false;
        }

        if self.relayed.len() >= limits::RELAYS_MAX {
            self.counters.overloaded += 1;
            return false;
        }

        let relay_seq = self.next_seq();
        let due = now + self.config.relay_timeout * 2 / 5;
        self.relayed.insert(relay_seq, Relayed { requester, seq, target, known_incarnation, steps: 0, due });
        self.timers.schedule(due, Timer::Relay(relay_seq));

        self.send_parts(now, target, &[Part::Ping { seq: relay_seq, target }]);
        // The requester mentions a closed port in its accusation only if another member has also found the port closed.
        // The relay therefore checks the port too.
        self.effects.push(Effect::ProbePort { peer: target });
        true
    }

    pub(super) fn on_relay_timer(&mut self, now: Duration, relay_seq: u32) {
        let Some(relayed) = self.relayed.get_mut(&relay_seq) else { return };
        if now < relayed.due {
            return;
        }

        let step = relayed.steps;
        let target = relayed.target;
        match step {
            0 => {
                relayed.steps = 1;
                relayed.due += self.config.relay_timeout * 2 / 5;
                self.timers.schedule(relayed.due, Timer::Relay(relay_seq));
                self.send_parts(now, target, &[Part::Ping { seq: relay_seq, target }]);
            }
            // Four fifths of the relay timeout have passed, which leaves time for the nack to reach the requester.
            1 => {
                let port_closed = self.port_recently_closed(now, target);
                self.nack(now, relay_seq, port_closed);
            }
            _ => {
                self.relayed.remove(&relay_seq);
            }
        }
    }

    /// Notifies the requester that the target has not responded yet. A later ack is still forwarded.
    fn nack(&mut self, now: Duration, relay_seq: u32, port_closed: bool) {
        let Some(relayed) = self.relayed.get_mut(&relay_seq) else { return };
        if relayed.steps >= 2 {
            return;
        }

        relayed.steps = 2;
        relayed.due = now + 4 * self.config.relay_timeout;
        let Relayed { requester, seq, target, .. } = *relayed;
        self.timers.schedule(relayed.due, Timer::Relay(relay_seq));

        if let Some(member) = self.table.get_mut(target)
            && member.failed_probe.is_none_or(|(_, port_closed)| !port_closed)
        {
            member.failed_probe = Some((now, port_closed));
        }
        self.send_parts(now, requester, &[Part::Nack { seq, port_closed }]);
    }

    fn forward(&mut self, now: Duration, relay_seq: u32) {
        let Some(relayed) = self.relayed.remove(&relay_seq) else { return };
        self.timers.cancel(relayed.due, Timer::Relay(relay_seq));

        let newer =
            self.table.get(relayed.target).filter(|member| member.version().incarnation > relayed.known_incarnation);
        let record = newer.map(|member| member.signed.clone());
        let mut parts = vec![Part::Ack { seq: relayed.seq }];
        if let Some(record) = &record {
            parts.push(Part::Record(record.envelope()));
        }

        self.send_parts(now, relayed.requester, &parts);
        self.on_response(now, relayed.target);
    }
}
