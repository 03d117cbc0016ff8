//! The health of a store, derived from the faults that its engine reports and from the latency of its calls.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::limits;

/// The health of a store, from best to worst.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Health {
    /// The store works normally.
    Ok,
    /// The store works, but calls take longer than [`limits::STORE_SLOW`] on average.
    Slow {
        /// The moving average of the duration of a call. An unfinished call counts as if it finished now.
        average: Duration,
    },
    /// The store serves reads and rejects writes.
    ReadOnly {
        /// The cause.
        reason: String,
    },
    /// The store works, but may lose acknowledged writes.
    LosingData {
        /// The cause.
        reason: String,
    },
    /// The store serves neither reads nor writes.
    Down {
        /// The cause.
        reason: String,
    },
}

/// A fault that an engine has detected, with its cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    Full(String),
    ReadOnly(String),
    #[allow(dead_code, reason = "only the optional Redis engine reports this fault")]
    LosingData(String),
    Down(String),
}

impl Fault {
    fn reason(&self) -> &str {
        match self {
            Self::Full(reason) | Self::ReadOnly(reason) | Self::LosingData(reason) | Self::Down(reason) => reason,
        }
    }
}

/// The latest errors of a disk or a connection, including those that a retry has hidden from the caller.
#[derive(Debug, Default)]
pub(crate) struct ErrorLog(Mutex<VecDeque<(Instant, String)>>);

impl ErrorLog {
    pub(crate) fn record(&self, error: &dyn fmt::Display) {
        let mut errors = self.0.lock();
        if errors.len() == limits::STORE_ERRORS_MIN {
            errors.pop_front();
        }
        errors.push_back((Instant::now(), error.to_string()));
    }

    /// Returns the latest error, if enough errors have occurred within [`limits::STORE_ERRORS_WINDOW`].
    pub(crate) fn recurring(&self) -> Option<String> {
        let errors = self.0.lock();
        let (first_at, _) = errors.front()?;
        let is_recurring = errors.len() == limits::STORE_ERRORS_MIN && first_at.elapsed() < limits::STORE_ERRORS_WINDOW;
        errors.back().filter(|_| is_recurring).map(|(_, error)| error.clone())
    }
}

/// Tracks the latency and the current fault of one engine.
#[derive(Debug, Default)]
pub(crate) struct HealthMonitor {
    state: Mutex<State>,
    pub(crate) errors: Arc<ErrorLog>,
}

#[derive(Debug, Default)]
struct State {
    average: Duration,
    /// The start times of the unfinished calls, oldest first.
    unfinished: VecDeque<Instant>,
    fault: Option<Fault>,
}

/// A call in flight. Dropping the guard records the call's duration.
#[derive(Debug)]
pub(crate) struct CallGuard<'a> {
    monitor: &'a HealthMonitor,
    started: Instant,
}

impl HealthMonitor {
    /// Records the start of a call.
    pub(crate) fn begin(&self) -> CallGuard<'_> {
        let mut state = self.lock();
        let started = Instant::now();
        state.unfinished.push_back(started);
        drop(state);
        CallGuard { monitor: self, started }
    }

    /// Returns the current fault, if any.
    pub(crate) fn fault(&self) -> Option<Fault> {
        self.lock().fault.clone()
    }

    /// Sets or clears the current fault, and logs any change.
    pub(crate) fn report(&self, fault: Option<Fault>) {
        let mut state = self.lock();
        if state.fault != fault {
            match &fault {
                Some(fault) => tracing::warn!(reason = fault.reason(), "storage is degraded"),
                None => tracing::info!("storage has recovered"),
            }
            state.fault = fault;
        }
    }

    /// Returns the current health.
    pub(crate) fn health(&self) -> Health {
        let state = self.lock();
        // Other calls may keep finishing, as reads from the page cache do while every sync hangs.
        let longest_wait = state.longest_wait();
        match &state.fault {
            Some(Fault::Down(reason)) => return Health::Down { reason: reason.clone() },
            _ if longest_wait > limits::STORE_STALLED => {
                let reason = format!("a storage operation has not completed for {} s", longest_wait.as_secs());
                return Health::Down { reason };
            }
            Some(Fault::LosingData(reason)) => return Health::LosingData { reason: reason.clone() },
            Some(Fault::Full(reason) | Fault::ReadOnly(reason)) => {
                return Health::ReadOnly { reason: reason.clone() };
            }
            None => {}
        }
        let average = state.average.max(state.average_with(longest_wait));
        if average > limits::STORE_SLOW { Health::Slow { average } } else { Health::Ok }
    }

    /// Returns the time that a read and a following write are expected to take. Unlike [`Self::health`], this soon reflects
    /// a single call that hangs.
    pub(crate) fn latency(&self) -> Duration {
        let state = self.lock();
        (2 * state.average).max(state.longest_wait() / 2)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn longest_wait(&self) -> Duration {
        self.unfinished.front().map(Instant::elapsed).unwrap_or_default()
    }

    /// Returns the moving average after one more call.
    fn average_with(&self, duration: Duration) -> Duration {
        (self.average * 7 + duration) / 8
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.monitor.lock();
        let position = state.unfinished.partition_point(|started| *started < self.started);
        let removed = state.unfinished.remove(position);
        debug_assert_eq!(removed, Some(self.started));
        state.average = state.average_with(self.started.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_calls_degrade_health_until_fast_calls_follow() {
        let monitor = HealthMonitor::default();
        for _ in 0..10 {
            let _call = monitor.begin();
            tokio::time::advance(limits::STORE_SLOW * 2).await;
        }
        assert!(matches!(monitor.health(), Health::Slow { .. }), "{:?}", monitor.health());
        for _ in 0..10 {
            drop(monitor.begin());
        }
        assert_eq!(monitor.health(), Health::Ok);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_call_marks_store_down() {
        let monitor = HealthMonitor::default();
        tokio::time::advance(limits::STORE_STALLED * 2).await;
        let call = monitor.begin();
        assert_eq!(monitor.health(), Health::Ok, "idle time is not a stall");
        tokio::time::advance(limits::STORE_STALLED * 2).await;
        assert!(matches!(monitor.health(), Health::Down { .. }));
        drop(call);
        assert!(!matches!(monitor.health(), Health::Down { .. }));
    }

    #[tokio::test(start_paused = true)]
    async fn finished_calls_do_not_hide_a_stalled_one() {
        let monitor = HealthMonitor::default();
        let _sync = monitor.begin();
        let mut states = Vec::new();
        for _ in 0..=limits::STORE_STALLED.as_secs() {
            tokio::time::advance(Duration::from_secs(1)).await;
            drop(monitor.begin());
            states.push(monitor.health());
        }
        assert!(matches!(states[..], [Health::Ok, _, Health::Slow { .. }, .., Health::Down { .. }]), "{states:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn errors_are_reported_only_while_they_recur() {
        let errors = ErrorLog::default();
        for number in 0..limits::STORE_ERRORS_MIN {
            assert_eq!(errors.recurring(), None);
            errors.record(&number);
        }
        assert_eq!(errors.recurring(), Some((limits::STORE_ERRORS_MIN - 1).to_string()));
        tokio::time::advance(limits::STORE_ERRORS_WINDOW).await;
        errors.record(&"a single error");
        assert_eq!(errors.recurring(), None);
    }

    #[test]
    fn reported_fault_determines_health_until_cleared() {
        let monitor = HealthMonitor::default();
        monitor.report(Some(Fault::Full("disk".into())));
        assert_eq!(monitor.health(), Health::ReadOnly { reason: "disk".into() });
        monitor.report(Some(Fault::LosingData("evictions".into())));
        assert_eq!(monitor.health(), Health::LosingData { reason: "evictions".into() });
        monitor.report(None);
        assert_eq!(monitor.health(), Health::Ok);
    }
}
