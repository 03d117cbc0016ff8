//! Dissemination: queues membership updates, schedules gossip rounds and piggybacks updates on datagrams.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use crate::membership::swim::Swim;
use crate::membership::swim::member::State;
use crate::membership::swim::message::{Accusation, Accuser, Belief, Header, Part, VERSION, Writer};
use crate::membership::swim::timers::Timer;
use crate::model::types::NodeId;

/// Delay before a new update is gossiped, so that simultaneous updates share a datagram.
const AT_ONCE: Duration = Duration::from_millis(5);
/// Burst limit for gossip rounds that run ahead of the regular interval.
const HASTE: u32 = 10;
/// Minimum free space, in bytes, at which another update is tried.
const SMALLEST: usize = 32;

/// The broadcast queue: members with a pending update, and how many times each update has been sent.
#[derive(Debug, Default)]
pub(super) struct News {
    sends: BTreeMap<NodeId, u32>,
    /// Time of the next gossip round.
    next: Option<Duration>,
    /// Rate limiter for early rounds. Each one advances this time by half a gossip interval.
    used: Duration,
}

impl News {
    pub(super) fn forget(&mut self, node: NodeId) {
        self.sends.remove(&node);
    }
}

impl Swim {
    /// Queues the current state of `node` for dissemination. The update is sent almost immediately if the burst limit
    /// allows, and then repeated up to the retransmit limit.
    pub(super) fn tell(&mut self, now: Duration, node: NodeId) {
        self.news.sends.insert(node, 0);
        let interval = self.config.gossip_interval;
        let pace = interval / 2;

        let soon = if self.news.used <= now + pace * HASTE {
            self.news.used = self.news.used.max(now) + pace;
            now + AT_ONCE
        } else {
            now + interval
        };

        if self.news.next.is_none_or(|next| soon < next) {
            self.news.next = Some(soon);
            self.timers.at(soon, Timer::Gossip);
        }
    }

    /// Runs one gossip round, if one is due.
    pub(super) fn gossip(&mut self, now: Duration) {
        if self.news.next.is_none_or(|next| now < next) {
            return;
        }
        self.news.next = None;

        let targets = self.chance.sample(self.table.reachable(), self.config.fanout, |_| true);
        for target in &targets {
            self.send_parts(now, *target, &[]);
        }

        if !self.news.sends.is_empty() && !targets.is_empty() {
            let next = now + self.chance.jitter(self.config.gossip_interval);
            self.news.next = Some(next);
            self.timers.at(next, Timer::Gossip);
        }
    }

    pub(super) fn header(&self, you: Belief) -> Header {
        let [a, b, c, d, ..] = self.view_digest().to_le_bytes();
        Header {
            version: VERSION,
            cluster: self.short_cluster(),
            from: self.me,
            edition: self.own.record().edition(),
            view: u32::from_le_bytes([a, b, c, d]),
            you,
        }
    }

    /// Sends `parts` to a member, and fills the remaining space with pending updates.
    pub(super) fn send_parts(&mut self, now: Duration, to: NodeId, parts: &[Part<'_>]) {
        let Some(address) = self.table.get(to).map(|member| member.address()) else { return };
        let mut writer = Writer::new(&self.header(self.belief(to, None)), self.config.datagram_max);
        for part in parts {
            writer.push(part);
        }

        self.fill(now, &mut writer, to);
        let bytes = self.sent(writer);
        self.send_raw(address, bytes);
    }

    /// Appends pending updates that fit, ordered by fewest transmissions and then by largest size.
    pub(super) fn fill(&mut self, now: Duration, writer: &mut Writer, to: NodeId) {
        if self.news.sends.is_empty() {
            return;
        }

        let most = self.config.sends(self.table.reachable().len() + 1);
        let mut order: Vec<(u32, Reverse<usize>, NodeId)> =
            self.news.sends.iter().map(|(node, sends)| (*sends, Reverse(self.size_of(*node)), *node)).collect();
        order.sort_unstable();

        for (sends, _, node) in order {
            if writer.room() < SMALLEST {
                return;
            }
            // The header already tells the receiver its own state.
            if node == to {
                continue;
            }

            let pushed = self.claim(now, node).map(|part| writer.push(&part));
            match pushed {
                Some(true) if sends + 1 < most => {
                    self.news.sends.insert(node, sends + 1);
                }
                Some(true) | None => self.news.forget(node),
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
            _ => SMALLEST,
        })
    }

    /// Builds the update about `node`: its record, a suspicion or a death claim.
    fn claim(&self, now: Duration, node: NodeId) -> Option<Part<'_>> {
        if node == self.me {
            return Some(Part::Record(self.own.envelope()));
        }

        let member = self.table.get(node)?;
        match &member.state {
            State::Up | State::Left => Some(Part::Record(member.signed.envelope())),
            State::Suspect(_) => self.accusation(node).map(Part::Suspect),
            State::Down(_) => self.death(now, node).map(|(accusation, age)| Part::Dead { accusation, age }),
            State::Unverified => None,
        }
    }

    /// Returns the death claim for `node` and its age in tenths of a second, or `None` if the member is not dead.
    pub(super) fn death(&self, now: Duration, node: NodeId) -> Option<(Accusation, u32)> {
        let member = self.table.get(node)?;
        let State::Down(death) = &member.state else { return None };
        let age = now.saturating_sub(death.at).as_millis() / 100;

        let mut accusers = death.accusers.clone();
        if accusers.is_empty() {
            accusers.push(Accuser { node: self.me, refused: false });
        }
        let accusation = Accusation { node, edition: member.edition(), accusers };
        Some((accusation, u32::try_from(age).unwrap_or(u32::MAX)))
    }
}
