//! Tells a bundle that takes long from one that is stuck.
//!
//! A sender that has waited for half of its time asks the owner. Another owner would have to repeat a long script or a
//! large transfer from its start, but would not have to wait for this owner's disk.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::model::types::Namespace;
use crate::wire::atomic::BundleId;

/// Work counts as progress once it has lasted this long.
const WORK_TIME_MIN: Duration = Duration::from_millis(50);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    /// All bundles that wait for the sequencer of a namespace.
    Sequencer(Namespace),
    Bundle(BundleId),
}

/// The bundles on this node whose senders should keep waiting.
pub(super) struct Progress {
    /// The time after a piece of work in which the sequencer is expected to commit its result.
    grace: Duration,
    until: Mutex<BTreeMap<Subject, Instant>>,
}

impl Progress {
    pub(super) fn new(grace: Duration) -> Self {
        Self { grace, until: Mutex::default() }
    }

    pub(super) fn includes(&self, bundle: &BundleId) -> bool {
        let now = Instant::now();
        let until = self.until.lock();
        let subjects = [Subject::Sequencer(bundle.namespace.clone()), Subject::Bundle(bundle.clone())];
        subjects.iter().any(|subject| until.get(subject).is_some_and(|until| now < *until))
    }

    fn set(&self, subject: Subject, time: Instant) {
        let now = Instant::now();
        let mut until = self.until.lock();
        until.retain(|_, until| now < *until);
        until.insert(subject, time);
    }

    /// Lets the sender of a bundle wait until `deadline`, whatever the sequencer does meanwhile.
    pub(super) fn exempt(&self, bundle: BundleId, deadline: Instant) {
        self.set(Subject::Bundle(bundle), deadline);
    }

    /// Records that a sequencer has just done substantial work.
    pub(super) fn record(&self, namespace: &Namespace) {
        self.set(Subject::Sequencer(namespace.clone()), Instant::now() + WORK_TIME_MIN + self.grace);
    }

    /// Runs work of a sequencer that would take as long on any other owner.
    pub(super) async fn during<F: Future>(&self, namespace: &Namespace, work: F) -> F::Output {
        let started = Instant::now();
        let mut work = std::pin::pin!(work);
        loop {
            let result = timeout(WORK_TIME_MIN, &mut work).await;
            if started.elapsed() >= WORK_TIME_MIN {
                self.record(namespace);
            }
            if let Ok(output) = result {
                return output;
            }
        }
    }
}

/// The consecutive loads of one batch. Each level of a tree takes a round trip, and another owner would start with an empty
/// cache. Many quick loads therefore count as progress, whereas slow ones may be due to this owner's disk or links.
pub(super) struct LoadChain {
    replica_timeout: Duration,
    /// The total duration of the quick loads.
    time: Duration,
}

impl LoadChain {
    pub(super) fn new(replica_timeout: Duration) -> Self {
        Self { replica_timeout, time: Duration::ZERO }
    }

    /// Adds a load that has finished, and returns whether it counts as progress.
    pub(super) fn add(&mut self, duration: Duration) -> bool {
        if duration > self.replica_timeout / 6 {
            return false;
        }
        self.time += duration;
        self.time >= self.replica_timeout / 2
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[test]
    fn only_many_quick_loads_count() {
        let first_progress = |load_ms| {
            let mut chain = LoadChain::new(Duration::from_millis(500));
            (1..=20).find(|_| chain.add(Duration::from_millis(load_ms)))
        };
        assert_eq!(first_progress(50), Some(5));
        assert_eq!(first_progress(1), None);
        assert_eq!(first_progress(200), None);
    }

    #[tokio::test(start_paused = true)]
    async fn only_long_and_recent_work_counts() {
        let grace = Duration::from_secs(1);
        let progress = Progress::new(grace);
        let bundle = BundleId { namespace: Namespace::default(), session: 1, sequence: 1 };
        progress.during(&bundle.namespace, sleep(WORK_TIME_MIN / 2)).await;
        assert!(!progress.includes(&bundle));

        let script = async {
            sleep(5 * grace).await;
            progress.includes(&bundle)
        };
        assert!(progress.during(&bundle.namespace, script).await);
        sleep(grace + WORK_TIME_MIN).await;
        assert!(!progress.includes(&bundle));
    }
}
