//! Decides when to give up on the owner to which a request was forwarded, and which owner is next. This applies to the
//! [operations on a key](super::forward). Atomic namespaces use only the probes.
//!
//! A slow response does not show whether the owner is busy or gone, and repeating the request at a busy owner would
//! only add load. A request that can be repeated therefore probes its owner while it waits. It moves on when a probe
//! stays unanswered, or when the owner has used half of the remaining time and the other half suffices. A large
//! transfer can delay the probes on a slow link, so the progress of the connection counts as an answer too.

use std::time::Duration;

use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peers::{CallOptions, PeerError};
use dynamomini_model::types::NodeId;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_wire::rpc::Request;
use futures_util::future::BoxFuture;
use smallvec::SmallVec;
use tokio::time::Instant;

/// The time between probes, in addition to two round trips. An owner that stops is left within two intervals.
const PROBE_INTERVAL: Duration = Duration::from_millis(60);
/// The round trips that another owner needs to take over a request: one to reach it, two for its round, and the rest to
/// wait for the rounds of the previous owner, with which it then competes.
const TAKEOVER_ROUND_TRIPS: u32 = 8;

/// The attempts of one request, which go to its owners in turn.
#[derive(Debug)]
pub(crate) struct Attempts {
    /// The owners in the order in which they are tried.
    owners: SmallVec<[NodeId; 3]>,
    pub(crate) deadline: Instant,
    /// The number of attempts so far.
    started: u8,
    /// The number of failed attempts that may have had an effect or may still have one.
    in_doubt: u8,
}

impl Attempts {
    pub(crate) fn new(owners: SmallVec<[NodeId; 3]>, deadline: Instant) -> Self {
        Self { owners, deadline, started: 0, in_doubt: 0 }
    }

    pub(crate) fn started(&self) -> u8 {
        self.started
    }

    pub(crate) fn in_doubt(&self) -> u8 {
        self.in_doubt
    }

    pub(crate) fn owners(&self) -> &[NodeId] {
        &self.owners
    }

    /// Returns the owners that have had no attempt.
    pub(crate) fn untried(&self) -> &[NodeId] {
        self.owners.get(usize::from(self.started)..).unwrap_or_default()
    }

    /// Returns the owner of the next attempt, or `None` if no owner or no time is left.
    ///
    /// If an attempt is in doubt, each owner is tried a second time, because giving up would leave the client without an
    /// answer.
    pub(crate) fn start_next(&mut self, now: Instant) -> Option<NodeId> {
        let started = usize::from(self.started);
        let passes = if self.in_doubt > 0 { 2 } else { 1 };
        if started >= passes * self.owners.len() || started > 0 && now >= self.deadline {
            return None;
        }
        self.started += 1;
        Some(self.owners[started % self.owners.len()])
    }

    /// Records that the latest attempt has failed. The last attempt can fail twice: by a timeout, and by its late reply.
    pub(crate) fn record_failure(&mut self, maybe_applied: bool) {
        debug_assert!(self.started > 0, "a failure follows an attempt");
        self.in_doubt += u8::from(maybe_applied);
    }
}

/// The reason to give up on an owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stall {
    IgnoredProbe,
    OutOfTime,
}

/// The action after a watchdog's timer has expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Send a probe, and set the timer again.
    Probe,
    Abandon(Stall),
}

/// Monitors one attempt of a request at one owner.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Watchdog {
    pub(crate) node: NodeId,
    /// The time at which the request was sent.
    pub(crate) started: Instant,
    is_local: bool,
    is_probing: bool,
    has_probed: bool,
    slow_at: Option<Instant>,
    /// The time at which the request or the latest probe was sent.
    sent_at: Instant,
    /// The activity of the owner's connection when the latest probe was sent.
    activity: u64,
}

impl Watchdog {
    /// Gives the owner half of the time until the deadline, which leaves the other half to the next owner.
    pub(crate) fn new(node: NodeId, local_node: NodeId, deadline: Instant, now: Instant) -> Self {
        let slow_at = Some(now + deadline.saturating_duration_since(now) / 2);
        Self {
            node,
            started: now,
            is_local: node == local_node,
            is_probing: false,
            has_probed: false,
            slow_at,
            sent_at: now,
            activity: 0,
        }
    }

    /// Returns the time at which [`Self::on_timer`] must be called, given the owner's [`probe_interval`].
    pub(crate) fn timer(&self, interval: Duration) -> Option<Instant> {
        if self.is_local {
            return self.slow_at;
        }
        let probe_at = self.sent_at + interval;
        // Every owner gets one interval. The interval grows with the round trip, however, so a later probe of a delayed
        // owner may be due only after the deadline.
        match self.slow_at {
            Some(slow_at) if self.has_probed => Some(slow_at.min(probe_at)),
            _ => Some(probe_at),
        }
    }

    /// Removes the time limit if it has been reached, and returns whether it has.
    pub(crate) fn lift_expired_limit(&mut self, now: Instant) -> bool {
        self.slow_at.take_if(|slow_at| *slow_at <= now).is_some()
    }

    /// Handles the timer, given the current activity of the owner's connection.
    pub(crate) fn on_timer(&mut self, now: Instant, activity: u64) -> Action {
        // This comes first, because the latest probe may not have had its whole interval.
        if self.slow_at.is_some_and(|slow_at| slow_at <= now) {
            return Action::Abandon(Stall::OutOfTime);
        }
        if self.is_probing && activity <= self.activity {
            return Action::Abandon(Stall::IgnoredProbe);
        }
        debug_assert!(!self.is_local, "the only timer for the local node is its time limit");
        self.is_probing = true;
        self.has_probed = true;
        self.sent_at = now;
        self.activity = activity;
        Action::Probe
    }

    /// Records the response to a probe, which may come from the owner of an earlier attempt.
    pub(crate) fn on_probe_response(&mut self, node: NodeId) {
        if node == self.node {
            self.is_probing = false;
        }
    }
}

/// Checks whether the other working owners lack exactly one vote for a majority. Each of them would then wait for this
/// owner's disk and links too, so moving a slow request there would only add a competitor.
pub(crate) fn is_indispensable(base: &NodeHandles, node: NodeId, owners: &[NodeId], majority: u8) -> bool {
    let works = |other: NodeId| base.serves(other, ReadScope::Any) && !base.peer(other).seems_stopped();
    let others = owners.iter().filter(|other| **other != node && works(**other)).count();
    base.serves(node, ReadScope::Any) && others + 1 == usize::from(majority)
}

/// Checks whether the remaining time is too short for any owner to take a request over from `node`. A further attempt would
/// then only supersede one that may still succeed, and abort the rounds of other requests.
pub(crate) fn is_too_late_to_move(base: &NodeHandles, node: NodeId, attempts: &Attempts, now: Instant) -> bool {
    let others = attempts.owners().iter().filter(|other| **other != node && **other != base.id);
    let nearest = others.filter_map(|other| base.peer(*other).rtt()).min();
    nearest.is_some_and(|rtt| attempts.deadline < now + TAKEOVER_ROUND_TRIPS * rtt)
}

/// Makes later requests prefer other owners, and returns the error of the abandoned attempt.
pub(crate) fn abandon(base: &NodeHandles, node: NodeId, stall: Stall) -> PeerError {
    base.peers.avoid(node);
    if stall == Stall::IgnoredProbe {
        base.peers.mark_silent(node);
    }
    PeerError { reason: "did not respond in time".into(), maybe_executed: true }
}

pub fn probe_interval(base: &NodeHandles, node: NodeId) -> Duration {
    PROBE_INTERVAL + 2 * base.peer(node).rtt().unwrap_or_default()
}

/// Checks whether a node responds within one probe interval.
pub fn probe(base: &NodeHandles, node: NodeId) -> BoxFuture<'_, bool> {
    Box::pin(async move {
        let options = CallOptions::internal(probe_interval(base, node));
        base.peers.send(node, Request::Clock, options).await.is_ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: NodeId = NodeId(1);
    const OWNER: NodeId = NodeId(2);

    /// Runs a watchdog whose probes `responder` answers. Returns the reason and the time of giving up, if it does.
    fn run(mut watchdog: Watchdog, responder: NodeId, start: Instant) -> Option<(Stall, Duration)> {
        for _ in 0..100 {
            let now = watchdog.timer(PROBE_INTERVAL)?;
            match watchdog.on_timer(now, 0) {
                Action::Probe => watchdog.on_probe_response(responder),
                Action::Abandon(stall) => return Some((stall, now - start)),
            }
        }
        None
    }

    #[test]
    fn owners_are_tried_again_only_after_doubt() {
        let now = Instant::now();
        for (maybe_applied, expected) in [(false, vec![LOCAL, OWNER]), (true, vec![LOCAL, OWNER, LOCAL, OWNER])] {
            let mut attempts = Attempts::new([LOCAL, OWNER].into_iter().collect(), now + PROBE_INTERVAL);
            let mut tried = Vec::new();
            while let Some(node) = attempts.start_next(now) {
                tried.push(node);
                attempts.record_failure(maybe_applied);
            }
            assert_eq!(tried, expected);
        }
    }

    #[test]
    fn silent_owner_is_left_after_one_probe() {
        let start = Instant::now();
        let watchdog = Watchdog::new(OWNER, LOCAL, start + 20 * PROBE_INTERVAL, start);
        assert_eq!(run(watchdog, NodeId(3), start), Some((Stall::IgnoredProbe, 2 * PROBE_INTERVAL)));
    }

    #[test]
    fn activity_counts_as_an_answer() {
        let now = Instant::now();
        let mut watchdog = Watchdog::new(OWNER, LOCAL, now + 20 * PROBE_INTERVAL, now);
        let actions = [5, 6, 6].map(|activity| watchdog.on_timer(now, activity));
        assert_eq!(actions, [Action::Probe, Action::Probe, Action::Abandon(Stall::IgnoredProbe)]);
    }

    #[test]
    fn long_round_trip_does_not_extend_the_time_limit() {
        let start = Instant::now();
        let mut watchdog = Watchdog::new(OWNER, LOCAL, start + 20 * PROBE_INTERVAL, start);
        assert_eq!(watchdog.on_timer(start + PROBE_INTERVAL, 0), Action::Probe);
        let half_time = start + 10 * PROBE_INTERVAL;
        assert_eq!(watchdog.timer(30 * PROBE_INTERVAL), Some(half_time));
        assert_eq!(watchdog.on_timer(half_time, 0), Action::Abandon(Stall::OutOfTime));
    }

    #[test]
    fn busy_owner_gets_its_time_limit() {
        let start = Instant::now();
        for node in [OWNER, LOCAL] {
            let mut watchdog = Watchdog::new(node, LOCAL, start + 20 * PROBE_INTERVAL, start);
            assert_eq!(run(watchdog, node, start), Some((Stall::OutOfTime, 10 * PROBE_INTERVAL)));
            assert!(watchdog.lift_expired_limit(start + 10 * PROBE_INTERVAL));
            assert_eq!(run(watchdog, node, start), None);
        }
    }
}
