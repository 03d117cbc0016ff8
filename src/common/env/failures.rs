//! Tracks the failures of one background job, to tell a step that keeps failing from one that fails now and then.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// A step keeps failing once it has failed this many times in a row, over at least `PERSISTENT_AFTER`.
const PERSISTENT_ATTEMPTS: u32 = 5;
const PERSISTENT_AFTER: Duration = Duration::from_secs(60);
/// A step that has failed once is forgotten if it is not attempted again within this time.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(30 * 60);
/// The maximum number of failing steps that one job tracks. Further failures are only counted.
const STREAKS_MAX: usize = 256;

/// A step of a job that keeps failing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PersistentFailure {
    /// The step, such as "write a checkpoint".
    pub step: &'static str,
    /// The peer or partition for which the step fails. Empty if the step has no subject.
    pub subject: String,
    /// The number of consecutive failures.
    pub attempts: u32,
    /// The time since the first of those failures.
    pub duration: Duration,
    /// The last error.
    pub error: String,
}

/// The failures of one job.
#[derive(Debug, Default)]
pub(super) struct Failures {
    total: u64,
    /// The steps whose last attempt failed, by step and subject.
    streaks: BTreeMap<(&'static str, String), Streak>,
}

/// Consecutive failures of one step.
#[derive(Debug)]
struct Streak {
    first: Instant,
    last: Instant,
    attempts: u32,
    error: String,
}

impl Streak {
    fn is_persistent(&self) -> bool {
        self.attempts >= PERSISTENT_ATTEMPTS && self.last - self.first >= PERSISTENT_AFTER
    }

    fn mean_interval(&self) -> Option<Duration> {
        (self.last - self.first).checked_div(self.attempts - 1)
    }

    /// Checks whether the job has stopped attempting the step, for example because the peer was removed.
    fn is_abandoned(&self, now: Instant) -> bool {
        now - self.last > self.mean_interval().map_or(RETRY_INTERVAL_MAX, longest_gap)
    }

    /// Adds a failure to the streak.
    fn extend(&mut self, error: String, now: Instant) {
        // If this failure follows the previous one much sooner than the earlier failures followed each other, the previous
        // failure has started a new series of retries. The earlier failures then no longer count.
        let was_abandoned = self.mean_interval().is_some_and(|earlier| earlier > longest_gap(now - self.last));
        if was_abandoned && !self.is_persistent() {
            self.first = self.last;
            self.attempts = 1;
        }
        self.last = now;
        self.attempts = self.attempts.saturating_add(1);
        self.error = error;
    }
}

/// Returns the longest time between two failures of one streak, for a step that is retried at this interval.
fn longest_gap(interval: Duration) -> Duration {
    PERSISTENT_AFTER.max(3 * interval)
}

impl Failures {
    /// Returns the number of failures since the job started.
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    /// Returns whether the last attempt of every step has succeeded.
    pub(super) fn is_empty(&self) -> bool {
        self.streaks.is_empty()
    }

    pub(super) fn record_success(&mut self, step: &'static str, subject: String) {
        self.streaks.remove(&(step, subject));
    }

    pub(super) fn record_failure(&mut self, step: &'static str, subject: String, error: String, now: Instant) {
        self.total += 1;
        self.streaks.retain(|_, streak| !streak.is_abandoned(now));
        let key = (step, subject);
        if let Some(streak) = self.streaks.get_mut(&key) {
            streak.extend(error, now);
        } else if self.streaks.len() < STREAKS_MAX {
            self.streaks.insert(key, Streak { first: now, last: now, attempts: 1, error });
        }
    }

    /// Returns the step that has kept failing for the longest time, if any.
    pub(super) fn persistent(&self, now: Instant) -> Option<PersistentFailure> {
        self.persistent_steps(now).into_iter().next()
    }

    /// Returns the longest failure of each step that keeps failing, longest first.
    pub(super) fn persistent_steps(&self, now: Instant) -> Vec<PersistentFailure> {
        let failing = self.streaks.iter().filter(|(_, streak)| streak.is_persistent() && !streak.is_abandoned(now));
        let mut failing: Vec<_> = failing.collect();
        failing.sort_by_key(|((step, _), streak)| (*step, streak.first));
        failing.dedup_by_key(|((step, _), _)| *step);
        failing.sort_by_key(|(_, streak)| streak.first);
        failing
            .into_iter()
            .map(|((step, subject), streak)| PersistentFailure {
                step,
                subject: subject.clone(),
                attempts: streak.attempts,
                duration: now - streak.first,
                error: streak.error.clone(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails a step `count` times, `seconds` apart. Returns the time of the last failure.
    fn fail(failures: &mut Failures, subject: &str, start: Instant, count: u32, seconds: u64) -> Instant {
        let times: Vec<Instant> = (0..count).map(|index| start + index * Duration::from_secs(seconds)).collect();
        times.iter().for_each(|now| failures.record_failure("step", subject.to_owned(), "error".to_owned(), *now));
        times[times.len() - 1]
    }

    #[test]
    fn persistent_failure_needs_attempts_and_time() {
        for (count, seconds, is_persistent) in [(4, 60, false), (50, 1, false), (5, 15, true), (5, 600, true)] {
            let mut failures = Failures::default();
            let now = fail(&mut failures, "", Instant::now(), count, seconds);
            assert_eq!(failures.persistent(now).is_some(), is_persistent, "{count} failures, {seconds} s apart");
            assert_eq!(failures.total(), u64::from(count));
        }
    }

    #[test]
    fn only_success_for_the_same_subject_ends_a_failure() {
        let mut failures = Failures::default();
        let now = fail(&mut failures, "n2", Instant::now(), 7, 10);
        failures.record_success("step", "n3".to_owned());
        let failure = failures.persistent(now).unwrap();
        assert_eq!((failure.subject.as_str(), failure.attempts, failure.duration), ("n2", 7, PERSISTENT_AFTER));

        failures.record_success("step", "n2".to_owned());
        assert_eq!(failures.persistent(now), None);
    }

    #[test]
    fn older_failure_does_not_hide_another_step() {
        let (mut failures, start) = (Failures::default(), Instant::now());
        fail(&mut failures, "n3", start, 9, 10);
        let now = fail(&mut failures, "n2", start + Duration::from_secs(1), 9, 10);
        for seconds in [10, 30, 50, 70, 80] {
            failures.record_failure("other", String::new(), "error".to_owned(), start + Duration::from_secs(seconds));
        }
        let steps = failures.persistent_steps(now);
        let steps: Vec<_> = steps.iter().map(|failure| (failure.step, failure.subject.as_str())).collect();
        assert_eq!(steps, [("step", "n3"), ("other", "")]);
    }

    #[test]
    fn abandoned_step_is_forgotten() {
        let mut failures = Failures::default();
        let later = fail(&mut failures, "", Instant::now(), 7, 10) + 2 * PERSISTENT_AFTER;
        assert_eq!(failures.persistent(later), None);
        fail(&mut failures, "", later, 1, 0);
        assert_eq!(failures.persistent(later), None, "a new failure must not continue the old streak");
    }

    #[test]
    fn old_failure_does_not_prolong_a_burst() {
        let mut failures = Failures::default();
        let later = fail(&mut failures, "", Instant::now(), 1, 0) + 20 * PERSISTENT_AFTER;
        let now = fail(&mut failures, "", later, 7, 1);
        assert_eq!(failures.persistent(now), None);

        let now = fail(&mut failures, "", now + Duration::from_secs(4), 51, 1);
        let failure = failures.persistent(now).unwrap();
        assert_eq!((failure.attempts, failure.duration), (58, PERSISTENT_AFTER));
    }

    #[test]
    fn early_retry_does_not_end_a_persistent_failure() {
        let mut failures = Failures::default();
        let last = fail(&mut failures, "", Instant::now(), 5, 600);
        let now = fail(&mut failures, "", last + Duration::from_secs(1), 1, 0);
        assert_eq!(failures.persistent(now).map(|failure| failure.attempts), Some(6));
    }

    #[test]
    fn streaks_are_bounded() {
        let (mut failures, now) = (Failures::default(), Instant::now());
        (0..2 * STREAKS_MAX).for_each(|subject| _ = fail(&mut failures, &subject.to_string(), now, 1, 0));
        assert_eq!((failures.streaks.len(), failures.total()), (STREAKS_MAX, 2 * STREAKS_MAX as u64));
    }
}
