//! Derives the cluster's time from readings of the members' clocks. All times are offsets from the local monotonic
//! clock, in milliseconds.
//!
//! The vote is a fault-tolerant average in the manner of Lundelius and Lynch ("A New Fault-Tolerant Algorithm for Clock
//! Synchronization", 1984): it discards a minority of the readings at each end, and the rest bound the time.
//!
//! | known clocks, including the host's | bounds |
//! |---|---|
//! | a majority is within 10 ms of the host's | the host's clock |
//! | otherwise, three or more | the median, or the middle two of an even number |
//! | two that differ | those two clocks |
//! | only the host's, among three or more members | none: no key expires, and writes with a TTL fail |
//! | only the host's, among one or two members | the host's clock |

use std::collections::BTreeMap;

use dynamomini_common::env::{CLOCK_TOLERANCE_MS, ClockVote};
use dynamomini_model::types::NodeId;

/// A clock that is off by more than this is read again and again, because it may be corrected at any time.
const SUSPECT_MS: u64 = 100;
/// The interval at which such a clock is read.
pub(super) const RECHECK_MS: u64 = 1_000;
/// The interval at which the other clocks are read meanwhile. Those that agree with the host's may be the wrong ones, and
/// may be corrected too.
const RECHECK_AGREEING_MS: u64 = 5_000;

/// A reading of a member's clock. It was taken at some time between the request and the response, so it is a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Reading {
    pub(super) low: i64,
    pub(super) high: i64,
    /// The time of the request, on the monotonic clock.
    pub(super) sent_ms: i64,
}

impl Reading {
    /// Returns the gap between this reading and a range of offsets.
    fn distance(&self, low: i64, high: i64) -> u64 {
        self.low.saturating_sub(high).max(low.saturating_sub(self.high)).max(0).unsigned_abs()
    }

    fn contradicts(&self, offset: i64) -> bool {
        self.distance(offset, offset) > SUSPECT_MS
    }
}

/// The latest reading of each peer's clock.
#[derive(Debug, Default)]
pub(super) struct Readings {
    pub(super) peers: BTreeMap<NodeId, Reading>,
    /// The offset of the host's clock.
    host: i64,
    /// The result of the latest vote.
    estimate: i64,
    /// The time on the monotonic clock at which some clock was last found to have stepped. Earlier readings are outdated.
    stepped_ms: i64,
}

impl Readings {
    /// Records the offset of the host's clock.
    pub(super) fn record_host(&mut self, host: i64, now_ms: i64) {
        if host.abs_diff(self.host) > CLOCK_TOLERANCE_MS {
            self.host = host;
            self.record_step(now_ms);
        }
    }

    /// Records a reading. `linked` lists the peers whose clocks can be read again.
    pub(super) fn record_peer(&mut self, node: NodeId, mut reading: Reading, linked: &[NodeId]) {
        if let Some(previous) = self.peers.get(&node) {
            let distance = previous.distance(reading.low, reading.high);
            if distance == 0 {
                // A slow response must not replace a precise reading.
                reading.low = reading.low.max(previous.low);
                reading.high = reading.high.min(previous.high);
            } else if distance > SUSPECT_MS {
                // Either the peer's clock has stepped, or all local clocks have stood still and every reading is wrong.
                self.peers.retain(|peer, _| linked.contains(peer));
                self.record_step(reading.sent_ms);
            }
        }
        self.peers.insert(node, reading);
    }

    /// Forgets the clocks that were wrong. They may have been corrected, and must not side with the clock that stepped.
    fn record_step(&mut self, at_ms: i64) {
        self.stepped_ms = self.stepped_ms.max(at_ms);
        self.peers.retain(|_, reading| !reading.contradicts(self.estimate));
    }

    /// Returns the offset of the host's clock.
    pub(super) fn host(&self) -> i64 {
        self.host
    }

    /// Checks whether some clock is wrong, so that readings become due without an event.
    pub(super) fn has_suspect(&self) -> bool {
        self.peers.values().any(|reading| reading.contradicts(self.host))
    }

    /// Checks whether a peer's clock should be read.
    pub(super) fn is_due(&self, node: NodeId, now_ms: i64) -> bool {
        self.peers.get(&node).is_none_or(|reading| {
            let interval_ms = if reading.contradicts(self.host) { RECHECK_MS } else { RECHECK_AGREEING_MS };
            reading.sent_ms < self.stepped_ms || now_ms.abs_diff(reading.sent_ms) >= interval_ms && self.has_suspect()
        })
    }

    /// Derives the time from the host's clock and those of the `others`, which are the other members.
    pub(super) fn vote(&mut self, others: &[NodeId], linked: &[NodeId]) -> ClockVote {
        // The reading of an unreachable member keeps its vote, unless that clock was wrong.
        self.peers.retain(|peer, reading| linked.contains(peer) || !reading.contradicts(self.estimate));
        let readings: Vec<Reading> = others.iter().filter_map(|node| self.peers.get(node).copied()).collect();
        if readings.is_empty() {
            self.estimate = self.host;
            return if others.len() < 2 { ClockVote::Unopposed } else { ClockVote::Unknown };
        }

        let (mut earliest, mut latest) = bounds(self.host, &readings);
        self.estimate = self.host.clamp(earliest, latest);
        // Outdated readings cannot overrule the host's clock until a new one confirms them, because the monotonic clock
        // stands still while a host is suspended.
        let confirms =
            |reading: &Reading| reading.sent_ms >= self.stepped_ms && reading.distance(earliest, latest) <= SUSPECT_MS;
        if !readings.iter().any(confirms) {
            earliest = earliest.min(self.host);
            latest = latest.max(self.host);
        }
        ClockVote::Between { earliest, estimate: self.estimate, latest }
    }
}

/// Returns the lowest and the highest offset that the time can have if only a minority of the clocks is wrong. Of two
/// clocks that differ, either may be right.
fn bounds(host: i64, readings: &[Reading]) -> (i64, i64) {
    let clocks = readings.len() + 1;
    let agreeing = 1 + readings.iter().filter(|reading| reading.distance(host, host) <= CLOCK_TOLERANCE_MS).count();
    if 2 * agreeing > clocks {
        return (host, host);
    }

    let mut lows: Vec<i64> = readings.iter().map(|reading| reading.low).chain([host]).collect();
    let mut highs: Vec<i64> = readings.iter().map(|reading| reading.high).chain([host]).collect();
    lows.sort_unstable();
    highs.sort_unstable();
    (lows[(clocks - 1) / 2], highs[clocks / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;
    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const BOTH: &[NodeId] = &[A, B];

    fn reading(offset: i64, sent_ms: i64) -> Reading {
        Reading { low: offset - 1, high: offset + 1, sent_ms }
    }

    fn between(earliest: i64, estimate: i64, latest: i64) -> ClockVote {
        ClockVote::Between { earliest, estimate, latest }
    }

    /// Returns the state of a node with a correct clock that has read the clocks of its two peers.
    fn three_nodes(first: i64, second: i64) -> Readings {
        let mut readings = Readings::default();
        readings.record_peer(A, reading(first, 0), BOTH);
        readings.record_peer(B, reading(second, 0), BOTH);
        assert_eq!(readings.vote(BOTH, BOTH), between(0, 0, 0));
        readings
    }

    #[test]
    fn one_wrong_clock_never_excludes_the_true_time() {
        for peers in 1..=6 {
            for error in [-HOUR, -500, 20, 500, HOUR] {
                let mut readings = vec![reading(0, 0); peers];
                let (earliest, latest) = bounds(error, &readings);
                assert!(earliest <= 0 && 0 <= latest, "{peers} peers, the host is off by {error}");
                assert!(peers == 1 || latest - earliest <= 2, "{peers} peers outvote the host");

                readings[0] = reading(error, 0);
                let expected = if peers == 1 { ((error - 1).min(0), (error + 1).max(0)) } else { (0, 0) };
                assert_eq!(bounds(0, &readings), expected, "one of {peers} peers is off by {error}");
            }
        }
    }

    #[test]
    fn median_decides_if_all_clocks_differ() {
        assert_eq!(bounds(0, &[reading(HOUR, 0), reading(2 * HOUR, 0)]), (HOUR - 1, HOUR + 1));
        assert_eq!(bounds(0, &[reading(HOUR, 0), reading(-HOUR, 0)]), (0, 0));
    }

    #[test]
    fn three_members_need_a_second_clock() {
        let mut readings = Readings::default();
        assert_eq!(readings.vote(&[], &[]), ClockVote::Unopposed);
        assert_eq!(readings.vote(&[A], &[]), ClockVote::Unopposed);
        assert_eq!(readings.vote(BOTH, &[]), ClockVote::Unknown);
        readings.record_peer(NodeId(3), reading(0, 0), &[]);
        assert_eq!(readings.vote(BOTH, &[]), ClockVote::Unknown, "only members vote");
    }

    #[test]
    fn step_is_overruled_once_a_new_reading_confirms_the_old_ones() {
        let mut readings = three_nodes(0, 0);
        readings.record_host(HOUR, 50);
        assert!(readings.is_due(A, 50));
        assert_eq!(readings.vote(BOTH, &[]), between(-1, 1, HOUR));
        readings.record_peer(A, reading(0, 50), &[A]);
        assert_eq!(readings.vote(BOTH, &[A]), between(-1, 1, 1));
    }

    #[test]
    fn corrected_clock_does_not_side_with_the_next_wrong_one() {
        let mut readings = three_nodes(HOUR, 0);
        readings.record_peer(B, reading(HOUR, 50), BOTH);
        assert_eq!(readings.vote(BOTH, BOTH), between(0, 0, HOUR + 1));

        let mut readings = three_nodes(HOUR, 0);
        readings.record_host(HOUR, 50);
        assert_eq!(readings.vote(BOTH, BOTH), between(-1, HOUR, HOUR));
    }

    /// The host was suspended for an hour, and its wall clock has not been corrected.
    #[test]
    fn old_readings_do_not_support_a_clock_that_stood_still() {
        let mut readings = three_nodes(0, 0);
        readings.record_peer(A, reading(HOUR, 50), &[A]);
        assert_eq!(readings.vote(BOTH, &[A]), between(0, 0, HOUR + 1));
    }

    #[test]
    fn clocks_are_read_again_only_while_one_is_wrong() {
        let mut readings = three_nodes(HOUR, 0);
        readings.record_peer(B, reading(50, 0), BOTH);
        assert_eq!([readings.is_due(A, 999), readings.is_due(A, 1_000)], [false, true]);
        assert_eq!([readings.is_due(B, 4_999), readings.is_due(B, 5_000)], [false, true]);

        let mut readings = three_nodes(0, 0);
        readings.record_peer(B, reading(50, 0), BOTH);
        assert_eq!([readings.is_due(A, HOUR), readings.is_due(B, HOUR)], [false, false]);
    }

    #[test]
    fn slow_response_keeps_the_precise_reading() {
        let mut readings = three_nodes(0, 0);
        readings.record_peer(A, Reading { low: -900, high: 900, sent_ms: 50 }, BOTH);
        assert_eq!(readings.peers[&A], reading(0, 50));
    }
}
