//! Decides when a batch starts its next round if other proposers use the same key. Safety depends on none of this.
//!
//! The policy is pure: it takes measured times and random numbers as arguments, and returns pauses. A `random` function
//! returns a number in `0.0..1.0`, and is called only if that number is needed.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// The maximum number of times that a fast round is retried after finding another write to the key in progress. Such a
/// round has sent no proposal.
const FAST_RETRIES: u32 = 2;

/// The lower and upper limit for the backoff between rounds. Within these limits, the backoff is proportional to the
/// duration of a round.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The upper bound of the random amount by which phase 1 (prepare) raises the ballot. Randomness breaks ties between
/// proposers. A large step also lets this node overtake another proposer that keeps raising the ballot by one in fast
/// rounds.
const BALLOT_STEPS_MAX: u64 = 1024;
/// The additional amount for each failed round of a batch. It favors the batch that has failed more often.
const BALLOT_STEPS_PER_FAILURE: u64 = 4 * BALLOT_STEPS_MAX;

/// The age, in round trips to the farthest owner, from which a promise no longer counts as a round in progress. The
/// proposal arrives one round trip after the prepare, unless its proposer has failed or had nothing to propose.
/// A lost packet delays the proposal by several round trips, so each failed round of the waiting batch adds one.
const PROMISE_ROUND_TRIPS: RangeInclusive<u32> = 2..=6;
/// The number of rounds of other proposers for which a full round waits at most.
const DEFERRAL_ROUNDS: u32 = 3;
/// The round trips that a proposer behind a cut link needs after its prepare: one to adopt the base, and one to change it.
const HIDDEN_ROUND_TRIPS: u32 = 2;
/// The number of consecutive conflicts with unseen rounds that indicates such a proposer. Lost packets cause single ones.
const HIDDEN_CONFLICTS: u8 = 4;
/// The number of failed rounds from which two proposers are assumed to keep aborting each other.
const DUEL_FAILURES: u32 = 2;
/// The round trips of a full round that waits for neither a link nor a disk.
const FULL_ROUND_TRIPS: u32 = 2;

/// The times of the current round.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timing {
    /// The round-trip time to the farthest owner.
    rtt: Duration,
    /// The time since the round started.
    elapsed: Duration,
    /// The time until the deadline.
    remaining: Duration,
}

impl Timing {
    pub(super) fn new(rtt: Duration, elapsed: Duration, remaining: Duration) -> Self {
        Self { rtt: rtt.max(BACKOFF_MIN), elapsed, remaining }
    }
}

/// The circumstances in which a round was lost to another proposer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Conflict {
    pub(super) was_fast: bool,
    /// Whether this node is the key's preferred owner.
    pub(super) is_preferred: bool,
    /// Whether some owner may have stored a proposal of the batch.
    pub(super) is_in_doubt: bool,
    /// The number of consecutive conflicts on the key with rounds that this node has not seen, while an owner seemed to be
    /// behind a cut link. Such a proposer can neither forward to this node, nor show its rounds to this node's acceptor.
    pub(super) unseen: u8,
    /// The time that a relay is allowed to add to a round.
    pub(super) relay_time: Duration,
}

/// The history of one batch's rounds, as far as it affects the timing of the next one.
#[derive(Debug, Default)]
pub(super) struct ContentionPolicy {
    fast_retries: u32,
    failures: u32,
    /// The duration of the latest full round that has ended in a conflict.
    lost_round_time: Duration,
    avoids_relays: bool,
    /// The time from which the next full round no longer waits for another proposer.
    defer_until: Option<Instant>,
}

impl ContentionPolicy {
    /// Checks whether a slow relay may be the reason why the batch keeps losing its rounds.
    pub(super) fn avoids_relays(&self) -> bool {
        self.avoids_relays
    }

    /// Returns the amount by which a full round raises the ballot. `pick` returns a random number from a range.
    pub(super) fn ballot_steps(&self, pick: impl FnOnce(RangeInclusive<u64>) -> u64) -> u64 {
        pick(1..=BALLOT_STEPS_MAX) + u64::from(self.failures) * BALLOT_STEPS_PER_FAILURE
    }

    /// Returns the pause after which a full round should check again, or `None` if it may start. `promise_age` is the age of
    /// this node's open promise to another proposer.
    ///
    /// A recent promise belongs to a round in progress. A prepare would abort that round, which would then abort this one.
    /// As in Ethernet's carrier sense, the batch waits for a gap and checks at random intervals.
    pub(super) fn defer(
        &mut self,
        now: Instant,
        promise_age: Option<Duration>,
        timing: Timing,
        random: impl FnOnce() -> f64,
    ) -> Option<Duration> {
        let round_time = promise_lifetime(timing.rtt, self.failures, self.lost_round_time, timing.remaining);
        let is_open = promise_age.is_some_and(|age| age < round_time);
        if is_open && now < *self.defer_until.get_or_insert(now + DEFERRAL_ROUNDS * round_time) {
            return Some((timing.rtt / 2).mul_f64(random()).max(BACKOFF_MIN));
        }
        self.defer_until = None;
        None
    }

    /// Returns the pause before a fast round that has found a write in progress is repeated, or `None` if the round counts
    /// as a conflict.
    pub(super) fn after_busy(&mut self) -> Option<Duration> {
        if self.fast_retries == FAST_RETRIES {
            return None;
        }
        self.fast_retries += 1;
        Some(BACKOFF_MIN)
    }

    /// Returns the pause after a conflict, or `None` if no time is left for another round.
    pub(super) fn after_conflict(
        &mut self,
        conflict: Conflict,
        timing: Timing,
        random: impl FnOnce() -> f64,
    ) -> Option<Duration> {
        let Timing { rtt, elapsed, remaining } = timing;
        // The operations that are forwarded to the preferred owner can keep the key busy, so that owner must leave a gap for
        // the rounds that it cannot see.
        let is_hidden = conflict.unseen >= HIDDEN_CONFLICTS;
        let gap = if conflict.is_preferred && is_hidden { HIDDEN_ROUND_TRIPS * rtt } else { Duration::ZERO };
        if conflict.was_fast {
            return Some(gap.min(remaining / 4));
        }

        self.failures += 1;
        self.lost_round_time = elapsed;
        // Only phase 2 uses relays. A batch that is not in doubt has lost in phase 1, so no relay was the cause.
        let was_slow = elapsed >= FULL_ROUND_TRIPS * rtt + conflict.relay_time;
        self.avoids_relays |= was_slow && conflict.is_in_doubt && self.failures >= DUEL_FAILURES;

        // The preferred owner pauses only briefly, because the other nodes' operations may be queued behind this batch.
        // Between rival leaders, which forward nothing, the shorter pause only breaks the tie.
        let max = self.backoff_max(timing);
        let max = if conflict.is_preferred { max.min(rtt + gap) } else { max };
        let min = duel_pause(rtt, self.failures, elapsed.max(BACKOFF_MIN), remaining);
        Some(max.mul_f64(random()).max(min)).filter(|backoff| *backoff < remaining)
    }

    /// Returns the pause after a round that has failed with an error, or `None` if no time is left for another round.
    pub(super) fn after_error(&mut self, timing: Timing, random: impl FnOnce() -> f64) -> Option<Duration> {
        self.failures += 1;
        Some(self.backoff_max(timing).mul_f64(random())).filter(|backoff| *backoff < timing.remaining)
    }

    fn backoff_max(&self, timing: Timing) -> Duration {
        let duration = timing.elapsed.max(BACKOFF_MIN);
        let max = (duration * (1 << self.failures.min(10))).min(BACKOFF_MAX);
        // Near the deadline, spend the remaining time on rounds. Newer batches keep winning while this one waits.
        max.min(duration.max(timing.remaining / 4))
    }
}

/// Returns the age up to which another proposer's promise counts as a round in progress.
///
/// On a slow link, a proposal takes much longer than a round trip. The batch's own lost round has measured that time.
fn promise_lifetime(rtt: Duration, failures: u32, lost_round_time: Duration, remaining: Duration) -> Duration {
    let round_trips = (PROMISE_ROUND_TRIPS.start() + failures).min(*PROMISE_ROUND_TRIPS.end());
    let measured = (2 * lost_round_time).min(remaining / (DEFERRAL_ROUNDS + 1));
    measured.max(rtt * round_trips)
}

/// Returns the minimum backoff after a conflict, which lets the winning round finish if rounds are slow.
///
/// That round may still be sending its proposal to another owner after this node has voted, which leaves no open promise
/// to wait for. Both proposers may also consider themselves preferred, so that neither of them backs off for long.
fn duel_pause(rtt: Duration, failures: u32, lost_round_time: Duration, remaining: Duration) -> Duration {
    if failures < DUEL_FAILURES {
        return Duration::ZERO;
    }
    lost_round_time.saturating_sub(FULL_ROUND_TRIPS * rtt).min(remaining / 4).min(BACKOFF_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOST: Conflict =
        Conflict { was_fast: false, is_preferred: false, is_in_doubt: false, unseen: 0, relay_time: ms(50) };

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Returns the times of a round with a round trip of 10 ms.
    fn timing(elapsed_ms: u64, remaining_ms: u64) -> Timing {
        Timing::new(ms(10), ms(elapsed_ms), ms(remaining_ms))
    }

    fn half() -> f64 {
        0.5
    }

    fn unused() -> f64 {
        panic!("no random number is needed")
    }

    #[test]
    fn busy_round_is_repeated_twice() {
        let mut policy = ContentionPolicy::default();
        assert_eq!([(); 4].map(|()| policy.after_busy()), [Some(BACKOFF_MIN), Some(BACKOFF_MIN), None, None]);
    }

    #[test]
    fn lost_fast_round_pauses_only_for_a_hidden_proposer() {
        let pause = |is_preferred, unseen, remaining_ms| {
            let conflict = Conflict { was_fast: true, is_preferred, unseen, ..LOST };
            ContentionPolicy::default().after_conflict(conflict, timing(10, remaining_ms), unused)
        };
        assert_eq!(pause(true, HIDDEN_CONFLICTS - 1, 2_000), Some(ms(0)));
        assert_eq!(pause(false, HIDDEN_CONFLICTS, 2_000), Some(ms(0)));
        assert_eq!(pause(true, HIDDEN_CONFLICTS, 2_000), Some(ms(20)));
        assert_eq!(pause(true, HIDDEN_CONFLICTS, 40), Some(ms(10)));
    }

    #[test]
    fn backoff_doubles_up_to_its_limit() {
        let mut policy = ContentionPolicy::default();
        let pauses = [(); 6].map(|()| policy.after_conflict(LOST, timing(20, 10_000), half).unwrap());
        assert_eq!(pauses, [20, 40, 80, 160, 250, 250].map(ms));
        // Near the deadline, the pauses get shorter again.
        assert_eq!(policy.after_conflict(LOST, timing(20, 400), half), Some(ms(50)));
    }

    #[test]
    fn preferred_owner_pauses_for_at_most_a_round_trip() {
        let mut policy = ContentionPolicy::default();
        for _ in 0..5 {
            let pause = policy.after_conflict(Conflict { is_preferred: true, ..LOST }, timing(20, 2_000), half);
            assert_eq!(pause, Some(ms(5)));
        }
    }

    #[test]
    fn batch_gives_up_at_its_deadline() {
        assert_eq!(ContentionPolicy::default().after_conflict(LOST, timing(20, 10), half), None);
        assert_eq!(ContentionPolicy::default().after_error(timing(20, 10), half), None);
        assert_eq!(ContentionPolicy::default().after_error(timing(20, 11), half), Some(ms(10)));
    }

    #[test]
    fn batch_that_has_failed_more_often_gets_the_higher_ballot() {
        let mut policy = ContentionPolicy::default();
        let highest = policy.ballot_steps(|range| *range.end());
        policy.after_conflict(LOST, timing(20, 2_000), half);
        assert!(policy.ballot_steps(|range| *range.start()) > highest);
    }

    #[test]
    fn relays_are_avoided_after_slow_rounds_in_doubt() {
        let avoids = |rounds, is_in_doubt, elapsed_ms| {
            let mut policy = ContentionPolicy::default();
            for _ in 0..rounds {
                policy.after_conflict(Conflict { is_in_doubt, ..LOST }, timing(elapsed_ms, 2_000), half);
            }
            policy.avoids_relays()
        };
        assert!(avoids(2, true, 70));
        assert!(!avoids(1, true, 70) && !avoids(2, false, 70) && !avoids(2, true, 69));
    }

    #[test]
    fn full_round_waits_for_a_few_rounds_of_others() {
        let start = tokio::time::Instant::now().into_std();
        let mut policy = ContentionPolicy::default();
        assert_eq!(policy.defer(start, None, timing(0, 2_000), unused), None);
        assert_eq!(policy.defer(start, Some(ms(20)), timing(0, 2_000), unused), None);

        // Other proposers keep the key busy.
        let mut defer = |after_ms| policy.defer(start + ms(after_ms), Some(ms(1)), timing(0, 2_000), half).is_some();
        assert_eq!([0, 59, 60, 61].map(&mut defer), [true, true, false, true]);
    }

    #[test]
    fn promise_outlasts_a_slow_proposal() {
        let lifetime = |lost_round_ms, remaining_ms| {
            let lost_round_time = ms(lost_round_ms);
            promise_lifetime(ms(10), 1, lost_round_time, ms(remaining_ms)).as_millis()
        };
        assert_eq!(lifetime(10, 2_000), 30);
        assert_eq!(lifetime(200, 2_000), 400);
        // The batch keeps time for a round of its own.
        assert_eq!(lifetime(200, 400), 100);
    }

    #[test]
    fn repeated_loser_waits_for_a_slow_round() {
        let pause = |failures, lost_round_ms, remaining_ms| {
            let lost_round_time = ms(lost_round_ms);
            let remaining = ms(remaining_ms);
            duel_pause(ms(10), failures, lost_round_time, remaining).as_millis()
        };
        assert_eq!(pause(2, 220, 2_000), 200);
        assert_eq!(pause(1, 220, 2_000), 0);
        assert_eq!(pause(5, 20, 2_000), 0);
        // The batch keeps time for a round of its own.
        assert_eq!(pause(2, 220, 400), 100);
    }
}
