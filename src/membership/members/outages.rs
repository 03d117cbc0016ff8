//! Remembers the periods in which this node was paused or heard from no other member. Input that a client sent during
//! such a period can reach the node long after the client has given up.
//!
//! The gossip driver reports each of its wakeups. An outage that the driver has not reported yet counts as lasting
//! until now, so a request handler sees the outage even if it runs before the driver does.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::members::pauses;

/// The number of past outages that are remembered.
const OUTAGES_MAX: usize = 64;
/// A silence of more than this many probe intervals is an outage. A healthy node sends a probe, and receives one, about
/// once per interval.
const SILENT_INTERVALS: u32 = 4;

/// A period in which the node may not have received its input. The period can be overstated by a probe interval at
/// each end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outage {
    pub start: Instant,
    pub end: Instant,
    /// Whether the process did not run. Otherwise it heard from no other member, as when its network is down.
    pub is_pause: bool,
}

/// The recent outages of this node.
#[derive(Debug)]
pub struct OutageLog {
    silence_max: Duration,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    past: VecDeque<Outage>,
    /// The time of the driver's latest wakeup, and the time at which the next is due.
    wakeup: Option<(Instant, Instant)>,
    /// The time of the latest message from another member. `None` if the cluster has no other member.
    heard_at: Option<Instant>,
}

/// The evidence about the network that one wakeup of the driver provides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contact {
    /// A message from another member has arrived.
    Heard,
    Silent,
    /// The cluster has no other member, so silence means nothing.
    Alone,
}

impl OutageLog {
    pub(crate) fn new(probe_interval: Duration) -> Self {
        Self { silence_max: probe_interval * SILENT_INTERVALS, state: Mutex::default() }
    }

    /// Records that the driver is awake, and that it will wake up again by `due`.
    pub(crate) fn record_wakeup(&self, now: Instant, due: Instant, contact: Contact) {
        let mut state = self.state.lock();
        let ended_silence = self.silence(&state, now).filter(|_| contact != Contact::Silent);
        for outage in pause(&state, now).into_iter().chain(ended_silence) {
            if state.past.len() == OUTAGES_MAX {
                state.past.pop_front();
            }
            state.past.push_back(outage);
        }

        state.wakeup = Some((now, due.max(now)));
        state.heard_at = match contact {
            Contact::Heard => Some(now),
            Contact::Silent => state.heard_at.or(Some(now)),
            Contact::Alone => None,
        };
    }

    /// Returns the oldest outage that matches, including the outages that are still in progress.
    pub fn find(&self, now: Instant, matches: impl FnMut(&Outage) -> bool) -> Option<Outage> {
        let state = self.state.lock();
        state.past.iter().copied().chain(pause(&state, now)).chain(self.silence(&state, now)).find(matches)
    }

    /// Returns the silence that is in progress, if it is long enough to be an outage.
    fn silence(&self, state: &State, now: Instant) -> Option<Outage> {
        let start = state.heard_at?;
        (now > start + self.silence_max).then_some(Outage { start, end: now, is_pause: false })
    }
}

/// Returns the pause that the driver has not reported yet, if its wakeup is overdue.
fn pause(state: &State, now: Instant) -> Option<Outage> {
    let (start, due) = state.wakeup?;
    (now > due + pauses::TOLERANCE).then_some(Outage { start, end: now, is_pause: true })
}
