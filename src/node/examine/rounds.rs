//! What all members said when they were asked last. Many who look at once share one round of questions.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::doctor::{Finding, QueryResult};
use crate::wire::examine::TrafficInterval;

/// What the members said of themselves, and what is wrong by that.
#[derive(Debug, Default)]
pub struct Examination {
    /// One answer for each member.
    pub answers: Vec<QueryResult>,
    /// Worst first.
    pub findings: Vec<Finding>,
}

/// What clients had all members do in the last hour.
#[derive(Debug, Default)]
pub struct Activity {
    /// Half a minute each, of all members together, oldest first.
    pub parts: Vec<TrafficInterval>,
}

/// The last round of each kind.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    pub(super) examined: Round<Examination>,
    pub(super) activity: Round<Activity>,
}

/// What was learnt last, and the turn of whoever asks again.
#[derive(Debug, Default)]
pub(super) struct Round<T> {
    last: Mutex<Option<(Instant, Arc<T>)>>,
    turn: tokio::sync::Mutex<()>,
}

impl<T> Round<T> {
    pub(super) fn last(&self) -> Option<(Instant, Arc<T>)> {
        self.last.lock().clone()
    }

    /// What was learnt at most so long ago, or else is now.
    pub(super) async fn within(&self, age: Duration, ask: impl Future<Output = T>) -> Arc<T> {
        let fresh = || self.last().filter(|(at, _)| at.elapsed() < age).map(|(_, learnt)| learnt);
        if let Some(learnt) = fresh() {
            return learnt;
        }

        let _turn = self.turn.lock().await;
        // Whoever had the turn before may have asked just now.
        if let Some(learnt) = fresh() {
            return learnt;
        }

        let learnt = Arc::new(ask.await);
        *self.last.lock() = Some((Instant::now(), learnt.clone()));
        learnt
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRESH: Duration = Duration::from_secs(4);

    #[tokio::test(start_paused = true)]
    async fn whoever_looks_soon_after_another_is_told_the_same() {
        let round = Round::default();
        let asked = std::sync::atomic::AtomicU32::new(0);
        let ask = || async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            asked.fetch_add(1, std::sync::atomic::Ordering::Relaxed) + 1
        };
        let (one, other) = tokio::join!(round.within(FRESH, ask()), round.within(FRESH, ask()));
        assert_eq!((*one, *other), (1, 1));
        tokio::time::advance(FRESH).await;
        assert_eq!(round.last().map(|(_, learnt)| *learnt), Some(1));
        assert_eq!(*round.within(FRESH, ask()).await, 2);
    }
}
