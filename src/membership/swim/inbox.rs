//! Handling of incoming datagrams.
//!
//! The member records in a datagram are applied first, so that its header and its other messages are checked against
//! the newest state. Each datagram produces at most one datagram in reply.

use core::net::SocketAddr;
use std::time::Duration;

use dynamomini_model::types::NodeId;

use crate::limits;
use crate::swim::Swim;
use crate::swim::event::Effect;
use crate::swim::member::State;
use crate::swim::message::{Belief, Datagram, Header, Part, Writer, decode};
use crate::swim::record::RecordVersion;
use crate::swim::timers::Timer;

/// Minimum time between corrections sent to one member. A correction is an unrequested datagram that is sent to a
/// member when that member and the local member disagree about each other's state.
const CORRECTION_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of member records that one reply carries. It is also the maximum number of records that one reply may
/// request from its receiver.
const RECORDS_PER_REPLY: usize = 8;

/// The contents of a reply, collected while a datagram is processed.
#[derive(Debug, Default)]
struct PendingReply {
    acks: Vec<u32>,
    nacks: Vec<u32>,
    /// The members whose records go into the reply, because the sender requested those records or has outdated versions
    /// of them.
    records: Vec<NodeId>,
    /// Members whose records to request from the sender.
    want: Vec<NodeId>,
    /// Whether to include the local record, ahead of any other records.
    send_local_record: bool,
    /// Whether to send the reply even if it has no messages. The reply's header carries the local member's belief about
    /// the sender's state. If that belief is wrong, the sender can then correct it.
    needs_correction: bool,
}

impl PendingReply {
    fn has_content(&self) -> bool {
        !(self.acks.is_empty() && self.nacks.is_empty() && self.records.is_empty() && self.want.is_empty())
    }

    fn record(&mut self, node: NodeId) {
        if self.records.len() < RECORDS_PER_REPLY && !self.records.contains(&node) {
            self.records.push(node);
        }
    }

    fn want(&mut self, node: NodeId) {
        if self.want.len() < RECORDS_PER_REPLY && !self.want.contains(&node) {
            self.want.push(node);
        }
    }
}

impl Swim {
    pub(super) fn on_datagram(&mut self, now: Duration, from: SocketAddr, bytes: &[u8]) {
        if let Some(member) = self.table.node_at(from).and_then(|node| self.table.get_mut(node)) {
            member.last_heard = Some(now);
        }
        if let Some(bytes) = self.process_datagram(now, bytes) {
            self.send_raw(from, bytes);
        }
    }

    /// Handles a peer's stream ping and returns the response. Returns `None` if the ping is invalid or needs no
    /// response.
    pub fn handle_ping(&mut self, now: Duration, bytes: &[u8]) -> Option<Vec<u8>> {
        if self.lost_name_conflict {
            return None;
        }
        self.detect_pause(now);
        let reply = self.process_datagram(now, bytes);
        self.run_timers(now);
        reply
    }

    /// Processes a datagram and returns the reply, if one is needed.
    pub(super) fn process_datagram(&mut self, now: Duration, bytes: &[u8]) -> Option<Vec<u8>> {
        let Datagram { header, parts } = self.validate(bytes)?;
        let mut reply = PendingReply::default();
        for part in &parts {
            if let Part::Record(envelope) = part {
                self.on_record(now, envelope, false);
            }
        }

        self.on_header(now, &header, &mut reply);
        for part in parts {
            self.on_part(now, header.from, part, &mut reply);
        }

        if self.lost_name_conflict {
            return None;
        }
        let send_correction =
            (reply.send_local_record || reply.needs_correction) && self.allow_correction(now, header.from);
        (reply.has_content() || send_correction).then(|| self.build_reply(now, &header, &reply))
    }

    fn validate<'a>(&mut self, bytes: &'a [u8]) -> Option<Datagram<'a>> {
        if bytes.len() > limits::GOSSIP_DATAGRAM_MAX {
            self.counters.oversized += 1;
            return None;
        }
        let Some(datagram) = decode(bytes) else {
            self.counters.malformed += 1;
            return None;
        };

        if datagram.header.cluster != self.short_cluster() {
            self.counters.other_cluster += 1;
            return None;
        }
        if datagram.header.from == self.me {
            self.counters.own_name += 1;
            return None;
        }

        self.counters.received += 1;
        Some(datagram)
    }

    pub(super) fn short_cluster(&self) -> u32 {
        let [a, b, c, d, ..] = self.own.record().cluster.to_le_bytes();
        u32::from_le_bytes([a, b, c, d])
    }

    /// Processes a datagram header: the version of the sender's record, the state that the sender believes the local
    /// member to be in, and the digest of the sender's membership view.
    fn on_header(&mut self, now: Duration, header: &Header, reply: &mut PendingReply) {
        let (send_own, want_proof) = self.on_belief(now, header.belief);
        reply.send_local_record |= send_own;
        if want_proof {
            reply.want(self.me);
        }

        let Some(member) = self.table.get(header.from) else {
            reply.needs_correction = true;
            return;
        };

        if member.version() != header.record_version {
            reply.needs_correction = true;
            if member.version().process_id != header.record_version.process_id {
                reply.record(header.from);
            }
            return;
        }

        match member.state {
            State::Unverified => self.mark_verified(now, header.from),
            State::Suspect(_) | State::Down(_) | State::Left => reply.needs_correction = true,
            State::Up => {}
        }
        self.compare_views(now, header.from, header.view);
    }

    fn on_part(&mut self, now: Duration, from: NodeId, part: Part<'_>, reply: &mut PendingReply) {
        match part {
            Part::Record(_) => {}
            Part::Ping { seq, target } if target == self.me => reply.acks.push(seq),
            Part::Ping { .. } => {
                self.counters.misdirected += 1;
                reply.send_local_record = true;
            }
            Part::Ack { seq } => self.on_ack(now, from, seq),
            Part::Relay { seq, target, incarnation } => {
                if !self.relay(now, from, seq, target, incarnation) {
                    reply.nacks.push(seq);
                }
            }
            Part::Nack { seq, port_closed: refused } => self.on_nack(now, from, seq, refused),
            Part::Hello => (reply.send_local_record, reply.needs_correction) = (true, true),
            Part::Suspect(accusation) => {
                let (node, version) = (accusation.node, accusation.record_version);
                self.on_accusation(now, from, accusation, None);
                self.reconcile_version(node, version, reply);
            }
            Part::Dead { accusation, age } => {
                let (node, version) = (accusation.node, accusation.record_version);
                self.on_accusation(now, from, accusation, Some(age));
                self.reconcile_version(node, version, reply);
            }
            Part::Want { node } => reply.record(node),
        }
    }

    /// Compares the record version in an accusation with the version of the locally stored record. If the stored record
    /// is newer, adds it to the reply. If the stored record is older, makes the reply request the newer record.
    fn reconcile_version(&mut self, node: NodeId, version: RecordVersion, reply: &mut PendingReply) {
        if node == self.me {
            reply.send_local_record |= version != self.own.record().version();
            return;
        }

        match self.table.get(node).map(|member| (member.version(), &member.state)) {
            // Unknown members are discovered through their records or a sync, never through accusations.
            None | Some((_, State::Unverified)) => {}
            Some((known, _)) if known > version => reply.record(node),
            Some((known, _)) if known < version => reply.want(node),
            Some(_) => {}
        }
    }

    /// Applies the rate limit for unsolicited corrections, and returns whether one may be sent to `node`. The limit
    /// keeps two members that cannot agree from flooding each other.
    fn allow_correction(&mut self, now: Duration, node: NodeId) -> bool {
        // All unknown senders share a single rate limit, so the shared limit is higher than the limit for one known
        // member.
        let (last_sent, interval) = match self.table.get_mut(node) {
            Some(member) => (&mut member.last_correction, CORRECTION_INTERVAL),
            None => (&mut self.last_unknown_correction, CORRECTION_INTERVAL / 50),
        };

        if last_sent.is_some_and(|at| now.saturating_sub(at) < interval) {
            return false;
        }
        *last_sent = Some(now);
        true
    }

    fn build_reply(&mut self, now: Duration, to: &Header, reply: &PendingReply) -> Vec<u8> {
        let header = self.header(self.belief(to.from, Some(to.record_version.process_id)));
        let mut writer = Writer::new(&header, self.config.datagram_max);
        for seq in &reply.acks {
            writer.push(&Part::Ack { seq: *seq });
        }
        if reply.send_local_record {
            writer.push(&Part::Record(self.own.envelope()));
        }

        for seq in &reply.nacks {
            writer.push(&Part::Nack { seq: *seq, port_closed: false });
        }
        for node in &reply.want {
            writer.push(&Part::Want { node: *node });
        }

        for node in &reply.records {
            if let Some(member) = self.table.get(*node) {
                writer.push(&Part::Record(member.signed.envelope()));
            }
            if let Some((accusation, age)) = self.death_claim(now, *node).filter(|_| *node != to.from) {
                writer.push(&Part::Dead { accusation, age });
            }
        }

        self.piggyback(now, &mut writer, to.from);
        self.finish_datagram(writer)
    }

    /// Returns the state that the local member believes `node` to be in, for use in a datagram header. When a datagram
    /// from `node` is being answered, `process_id` is the process ID in that datagram.
    pub(super) fn belief(&self, node: NodeId, process_id: Option<u64>) -> Belief {
        let Some(member) = self.table.get(node) else { return Belief::Unknown };
        let version = member.version();
        if process_id.is_some_and(|process_id| process_id != version.process_id) {
            return Belief::Other(version.incarnation);
        }

        match member.state {
            State::Up => Belief::Up(version.incarnation),
            State::Suspect(_) => Belief::Suspect(version.incarnation),
            State::Down(_) => Belief::Dead(version.incarnation),
            State::Left => Belief::Left(version.incarnation),
            State::Unverified => Belief::Unknown,
        }
    }

    /// Marks a member from the saved membership as up. Called when the first datagram from that member arrives.
    fn mark_verified(&mut self, now: Duration, node: NodeId) {
        self.table.change(node, |member| {
            member.state = State::Up;
            member.since = now;
        });
        self.add_to_probe_list(node);
        self.announce_joined(node);
    }

    pub(super) fn send_raw(&mut self, to: SocketAddr, bytes: Vec<u8>) {
        self.effects.push(Effect::Send { to, bytes });
    }

    /// Finishes a datagram and counts it as sent.
    pub(super) fn finish_datagram(&mut self, writer: Writer) -> Vec<u8> {
        let bytes = writer.finish();
        self.counters.sent += 1;
        self.counters.sent_bytes += u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        bytes
    }

    /// Announces a flapping member as alive if its probation is over. The probation is the period during which the
    /// member is still reported as dead after it has come back. Checks again later if the probation is still running or
    /// the member is suspect.
    pub(super) fn on_probation_timer(&mut self, now: Duration, node: NodeId) {
        let Some(member) = self.table.get_mut(node) else { return };
        let Some(until) = member.probation else { return };
        if !member.is_reachable() {
            return;
        }

        if now < until || !member.is_up() {
            self.timers.schedule(until.max(now + self.config.probe_interval), Timer::Probation(node));
            return;
        }

        member.probation = None;
        member.since = now;
        self.announce_alive(node);
    }
}
