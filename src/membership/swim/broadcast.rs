//! Dissemination: queues membership updates, schedules gossip rounds and piggybacks updates on datagrams.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini_model::types::NodeId;
use rand::seq::IndexedRandom;

use crate::swim::Swim;
use crate::swim::member::State;
use crate::swim::message::{Accusation, Accuser, Belief, Header, Part, VERSION, Writer};
use crate::swim::timers::{Timer, jitter};

/// Delay before a new update is gossiped, so that simultaneous updates share a datagram.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// Maximum number of gossip rounds in a burst. The rounds of a burst start right after an update is queued, without
/// waiting for the regular gossip interval.
const BURST_ROUNDS: u32 = 10;
/// A datagram with fewer free bytes than this counts as full, and no more updates are added to it.
const UPDATE_SIZE_MIN: usize = 32;

/// The broadcast queue: members with a pending update, and how many times each update has been sent.
#[derive(Debug, Default)]
pub(super) struct BroadcastQueue {
    sends: BTreeMap<NodeId, u32>,
    /// Time of the next gossip round.
    next: Option<Duration>,
    /// Rate limiter for gossip rounds that run early. Each early round advances this time by half a gossip interval. No
    /// early round is allowed while this time is more than `BURST_ROUNDS` such steps in the future.
    rate_limit_clock: Duration,
}

impl BroadcastQueue {
    pub(super) fn forget(&mut self, node: NodeId) {
        self.sends.remove(&node);
    }
}

impl Swim {
    /// Queues the current state of `node` for dissemination. The update is sent almost immediately if the burst limit
    /// allows, and then repeated up to the retransmit limit.
    pub(super) fn broadcast(&mut self, now: Duration, node: NodeId) {
        self.broadcasts.sends.insert(node, 0);
        let interval = self.config.gossip_interval;
        let pace = interval / 2;

        let soon = if self.broadcasts.rate_limit_clock <= now + pace * BURST_ROUNDS {
            self.broadcasts.rate_limit_clock = self.broadcasts.rate_limit_clock.max(now) + pace;
            now + BATCH_DELAY
        } else {
            now + interval
        };

        if self.broadcasts.next.is_none_or(|next| soon < next) {
            self.broadcasts.next = Some(soon);
            self.timers.schedule(soon, Timer::Gossip);
        }
    }

    /// Runs one gossip round, if one is due.
    pub(super) fn gossip(&mut self, now: Duration) {
        if self.broadcasts.next.is_none_or(|next| now < next) {
            return;
        }
        self.broadcasts.next = None;

        let targets: Vec<NodeId> = self.table.reachable().sample(&mut self.rng, self.config.fanout).copied().collect();
        for target in &targets {
            self.send_parts(now, *target, &[]);
        }

        if !self.broadcasts.sends.is_empty() && !targets.is_empty() {
            let next = now + jitter(&mut self.rng, self.config.gossip_interval);
            self.broadcasts.next = Some(next);
            self.timers.schedule(next, Timer::Gossip);
        }
    }

    /// Builds a datagram header. `belief` is the state that the local member believes the receiver to be in.
    pub(super) fn header(&self, belief: Belief) -> Header {
        let [a, b, c, d, ..] = self.view_digest().to_le_bytes();
        Header {
            version: VERSION,
            cluster: self.short_cluster(),
            from: self.me,
            record_version: self.own.record().version(),
            view: u32::from_le_bytes([a, b, c, d]),
            belief,
        }
    }

    /// Sends `parts` to a member, and fills the remaining space with pending updates.
    pub(super) fn send_parts(&mut self, now: Duration, to: NodeId, parts: &[Part<'_>]) {
        let Some(address) = self.table.get(to).map(|member| member.address()) else { return };
        let mut writer = Writer::new(&self.header(self.belief(to, None)), self.config.datagram_max);
        for part in parts {
            writer.push(part);
        }

        self.piggyback(now, &mut writer, to);
        let bytes = self.finish_datagram(writer);
        self.send_raw(address, bytes);
    }

    /// Appends as many pending updates as fit. Updates that have been sent least often come first, and among those, the
    /// largest come first.
    pub(super) fn piggyback(&mut self, now: Duration, writer: &mut Writer, to: NodeId) {
        if self.broadcasts.sends.is_empty() {
            return;
        }

        let limit = self.config.retransmit_limit(self.table.reachable().len() + 1);
        let mut order: Vec<(u32, Reverse<usize>, NodeId)> =
            self.broadcasts.sends.iter().map(|(node, sends)| (*sends, Reverse(self.size_of(*node)), *node)).collect();
        order.sort_unstable();

        for (sends, _, node) in order {
            if writer.remaining() < UPDATE_SIZE_MIN {
                return;
            }
            // The header already carries the local member's view of the receiver's state. That counts as a transmission
            // only if no other member can receive the update, which would otherwise stay in the queue forever.
            let pushed = if node != to {
                self.update_for(now, node).map(|part| writer.push(&part))
            } else if self.table.reachable() == [to].as_slice() {
                Some(true)
            } else {
                continue;
            };
            match pushed {
                Some(true) if sends + 1 < limit => {
                    self.broadcasts.sends.insert(node, sends + 1);
                }
                Some(true) | None => self.broadcasts.forget(node),
                Some(false) => {}
            }
        }
    }

    /// Estimates the encoded size of the update about `node`.
    fn size_of(&self, node: NodeId) -> usize {
        if node == self.me {
            return self.own.size();
        }
        self.table.get(node).map_or(0, |member| match member.state {
            State::Up | State::Left => member.signed.size(),
            _ => UPDATE_SIZE_MIN,
        })
    }

    /// Builds the update about `node`: its record, a suspicion, or a death claim (a statement that `node` is dead).
    fn update_for(&self, now: Duration, node: NodeId) -> Option<Part<'_>> {
        if node == self.me {
            return Some(Part::Record(self.own.envelope()));
        }

        let member = self.table.get(node)?;
        match &member.state {
            State::Up | State::Left => Some(Part::Record(member.signed.envelope())),
            State::Suspect(_) => self.accusation(node).map(Part::Suspect),
            State::Down(_) => self.death_claim(now, node).map(|(accusation, age)| Part::Dead { accusation, age }),
            State::Unverified => None,
        }
    }

    /// Returns the death claim for `node` and its age in tenths of a second, or `None` if the member is not dead.
    pub(super) fn death_claim(&self, now: Duration, node: NodeId) -> Option<(Accusation, u32)> {
        let member = self.table.get(node)?;
        let State::Down(death) = &member.state else { return None };
        let age = now.saturating_sub(death.at).as_millis() / 100;

        let mut accusers = death.accusers.clone();
        if accusers.is_empty() {
            accusers.push(Accuser { node: self.me, port_closed: false });
        }
        let accusation = Accusation { node, record_version: member.version(), accusers };
        Some((accusation, u32::try_from(age).unwrap_or(u32::MAX)))
    }
}
