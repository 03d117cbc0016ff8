//! Tells a bundle that takes long from one that is stuck.
//!
//! A sender that has waited for half of its time asks the owner. Another owner would have to repeat a long script or a
//! large transfer from its start, but would not have to wait for this owner's disk.

use std::time::Duration;

use dynamomini_common::env::Env;
use dynamomini_common::hash_map::HashMap;
use dynamomini_model::types::{Namespace, NodeId};
use dynamomini_wire::atomic::BundleId;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

/// Work counts as progress once it has lasted this long.
const WORK_TIME_MIN: Duration = Duration::from_millis(50);
/// A load is quick if this many of its duration fit into the grace period.
const QUICK_LOADS: u32 = 6;

#[derive(PartialEq, Eq, Hash)]
enum Subject {
    /// All bundles that wait for the sequencer of a namespace.
    Sequencer(Namespace),
    Bundle(BundleId),
    /// Another owner that has reported progress to this node.
    Owner(Namespace, NodeId),
}

/// The bundles on this node whose senders should keep waiting, and the owners for which this node should keep waiting.
pub(super) struct ActiveBundles {
    /// The time after a piece of work in which the sequencer is expected to commit its result.
    grace: Duration,
    until: Mutex<HashMap<Subject, Instant>>,
}

impl ActiveBundles {
    pub(super) fn new(grace: Duration, env: &Env) -> Self {
        Self { grace, until: Mutex::new(env.hash_map()) }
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

    /// Records that another owner has reported progress.
    pub(super) fn record_report(&self, namespace: &Namespace, node: NodeId) {
        self.set(Subject::Owner(namespace.clone(), node), Instant::now() + 2 * self.grace);
    }

    /// Checks whether another owner has recently reported progress.
    pub(super) fn is_busy(&self, namespace: &Namespace, node: NodeId) -> bool {
        self.until.lock().get(&Subject::Owner(namespace.clone(), node)).is_some_and(|until| Instant::now() < *until)
    }

    /// Records that a sequencer has just loaded keys. Another owner would start with an empty cache, so a quick load counts as
    /// progress. A slow one may be due to this owner's disk or links.
    pub(super) fn record_load(&self, namespace: &Namespace, duration: Duration) {
        if duration <= self.grace / QUICK_LOADS {
            self.record(namespace);
        }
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

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_quick_loads_count() {
        let progress = ActiveBundles::new(Duration::from_millis(500), &Env::real());
        let bundle = BundleId { namespace: Namespace::default(), session: 1, sequence: 1 };
        progress.record_load(&bundle.namespace, Duration::from_millis(200));
        assert!(!progress.includes(&bundle));
        progress.record_load(&bundle.namespace, Duration::from_millis(50));
        assert!(progress.includes(&bundle));
    }

    #[tokio::test(start_paused = true)]
    async fn only_long_and_recent_work_counts() {
        let grace = Duration::from_secs(1);
        let progress = ActiveBundles::new(grace, &Env::real());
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
