//! Discovers members and recovers from network partitions. This module periodically contacts seeds, and dead, departed
//! and unverified members. A member is unverified if it was restored from disk and has not responded yet.

use core::net::SocketAddr;
use std::time::Duration;

use dynamomini_common::limits;
use dynamomini_model::types::NodeId;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::swim::Swim;
use crate::swim::member::State;
use crate::swim::message::{Belief, Part, Writer};
use crate::swim::timers::{Timer, jitter};

/// Minimum time between rounds of retrying dead members.
const RETRY_ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of dead members retried in one round.
const RETRIES_PER_ROUND: usize = 4;
/// Maximum backoff between the local member's pings to a dead peer.
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(600);
/// Time for which a restored member may remain unverified before it is declared dead.
const UNVERIFIED_TIMEOUT: Duration = Duration::from_secs(15);
/// When a dead member turns out to be alive, up to this many other dead members are retried ahead of schedule.
const EARLY_RETRIES_MAX: usize = 32;
/// Maximum backoff between attempts to contact seeds while no peer is reachable.
const ISOLATED_SEED_BACKOFF_MAX: Duration = Duration::from_secs(3);
/// Interval between attempts to contact a seed address that belongs to no reachable member. This interval applies while
/// at least one peer is reachable.
const SEED_RETRY_INTERVAL: Duration = Duration::from_secs(20);
/// Number of seeds contacted per attempt while no peer is reachable.
const SEEDS_PER_ATTEMPT: usize = 4;

/// The seed addresses and their retry backoff.
#[derive(Debug, Default)]
pub(super) struct Seeds {
    addresses: Vec<SocketAddr>,
    wait: Duration,
    next: Duration,
}

impl Swim {
    /// Pings the unreachable members whose retry is due. Once the backoff has reached its maximum, each such member
    /// receives at most about two pings per retry interval from the whole cluster.
    ///
    /// This includes members that have left. One that restarts with an empty disk may know no other member.
    pub(super) fn retry_dead(&mut self, now: Duration) {
        if self.left || self.retries_due.is_none_or(|at| now < at) {
            return;
        }
        self.retries_due = None;

        let mut due: Vec<(Duration, NodeId)> = Vec::new();
        let mut later: Option<Duration> = None;
        for (node, member) in self.table.iter() {
            if !matches!(member.state, State::Down(_) | State::Left | State::Unverified) {
                continue;
            }
            if member.retry_at <= now {
                due.push((member.retry_at, node));
            } else {
                later = Some(later.map_or(member.retry_at, |at| at.min(member.retry_at)));
            }
        }

        due.sort_unstable();
        let next = if due.len() > RETRIES_PER_ROUND {
            Some(now + RETRY_ROUND_INTERVAL)
        } else {
            later.map(|at| at.max(now + RETRY_ROUND_INTERVAL))
        };
        for (_, node) in due.into_iter().take(RETRIES_PER_ROUND) {
            self.retry(now, node);
        }
        if let Some(next) = next {
            self.schedule_retry(next);
        }
    }

    /// Restarts the backoff of a member that has just become unreachable.
    pub(super) fn start_retries(&mut self, now: Duration, node: NodeId) {
        let wait = self.config.retry_interval;
        let retry_at = now + wait + self.rng.random_range(Duration::ZERO..=wait);
        if let Some(member) = self.table.get_mut(node) {
            member.retry_at = retry_at;
            member.retry_wait = wait;
        }
        self.schedule_retry(retry_at);
    }

    /// Schedules a scan for members to retry no later than `when`.
    pub(super) fn schedule_retry(&mut self, when: Duration) {
        if self.retries_due.is_none_or(|due| when < due) {
            self.retries_due = Some(when);
            self.timers.schedule(when, Timer::Retry);
        }
    }

    fn retry(&mut self, now: Duration, node: NodeId) {
        let alive = u32::try_from(self.table.reachable().len() + 1).unwrap_or(u32::MAX);
        let interval = self.config.retry_interval;
        // Scale the maximum backoff with the cluster size, so that the total retry rate stays constant.
        let max_wait = (interval / 2 * alive).clamp(2 * interval, RETRY_BACKOFF_MAX);

        let Some(member) = self.table.get_mut(node) else { return };
        let timed_out = member.state == State::Unverified && now.saturating_sub(member.since) > UNVERIFIED_TIMEOUT;
        let wait = (member.retry_wait * 2).clamp(interval, max_wait);
        let jittered = jitter(&mut self.rng, wait);

        if let Some(member) = self.table.get_mut(node) {
            member.retry_wait = wait;
            member.retry_at = now + jittered;
        }

        self.schedule_retry(now + jittered.max(RETRY_ROUND_INTERVAL));
        self.send_parts(now, node, &[Part::Ping { seq: 0, target: node }]);
        if timed_out {
            self.expire_unverified(now, node);
        }
    }

    /// Pings the dead members ahead of schedule. This is called when a dead member has come back, because a network
    /// partition may have healed.
    pub(super) fn retry_dead_early(&mut self, now: Duration) {
        let down = self.table.iter().filter(|(_, member)| matches!(member.state, State::Down(_)));
        let mut nodes: Vec<NodeId> = down.map(|(node, _)| node).collect();
        nodes.shuffle(&mut self.rng);

        for node in nodes.into_iter().take(EARLY_RETRIES_MAX) {
            let soon = now + self.rng.random_range(Duration::ZERO..=self.config.retry_interval / 2);
            if let Some(member) = self.table.get_mut(node)
                && member.retry_at > soon
            {
                member.retry_at = soon;
                member.retry_wait = Duration::ZERO;
                self.schedule_retry(soon);
            }
        }
    }

    pub(super) fn on_seeds(&mut self, now: Duration, addresses: &[SocketAddr]) {
        let own = self.own.record().gossip;
        let others = addresses.iter().copied().filter(|address| *address != own);
        self.seeds.addresses = others.take(limits::SEEDS_MAX).collect();
        self.seeds.wait = Duration::ZERO;
        self.seeds.next = now;
        self.timers.schedule(now, Timer::Seeds);
    }

    /// Contacts the seed addresses that belong to no reachable member. This happens frequently while no peer is
    /// reachable. It also happens occasionally while peers are reachable, because such a seed may belong to a part of
    /// the cluster that the local member does not know.
    pub(super) fn retry_seeds(&mut self, now: Duration) {
        if now < self.seeds.next || self.left || self.seeds.addresses.is_empty() {
            return;
        }

        let alone = self.table.reachable().is_empty();
        let member_at = |address: SocketAddr| {
            self.table
                .node_at(address)
                .and_then(|node| self.table.get(node))
                .is_some_and(|member| member.is_reachable())
        };
        let candidates: Vec<SocketAddr> =
            self.seeds.addresses.iter().copied().filter(|address| !member_at(*address)).collect();

        let count = if alone { SEEDS_PER_ATTEMPT } else { 1 };
        for &address in candidates.sample(&mut self.rng, count) {
            let mut writer = Writer::new(&self.header(Belief::Unknown), self.config.datagram_max);
            writer.push(&Part::Hello);
            writer.push(&Part::Record(self.own.envelope()));
            let bytes = self.finish_datagram(writer);
            self.send_raw(address, bytes);
        }

        let interval = self.config.retry_interval / 2;
        self.seeds.wait =
            if alone { (self.seeds.wait * 2).clamp(interval, ISOLATED_SEED_BACKOFF_MAX) } else { SEED_RETRY_INTERVAL };
        // If all peers have become unreachable since the last attempt, the `clamp` above has cut the wait from
        // `SEED_RETRY_INTERVAL` to `ISOLATED_SEED_BACKOFF_MAX`.
        let wait = jitter(&mut self.rng, self.seeds.wait);
        self.seeds.next = now + wait;
        self.timers.schedule(self.seeds.next, Timer::Seeds);
    }
}
