//! Periodic polling for conditions that raise no event, such as a restored connection or a replica comparison that is
//! due.
//!
//! In an idle process, the main cost of polling is waking up and loading the code into the CPU's caches. Pollers
//! therefore take turns, at times when the process is awake anyway. After a period without activity the process is
//! *calm*, and polling becomes less frequent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

/// After this long without activity, the process is calm and polling slows down by `CALM_FACTOR`.
const CALM_AFTER: Duration = Duration::from_secs(20);
const CALM_FACTOR: u32 = 8;

/// State shared by all pollers of a process.
#[derive(Debug, Default)]
pub(super) struct Idle {
    turn: Notify,
    is_stirred: AtomicBool,
    is_calm: AtomicBool,
    /// Time at which activity was last observed. `None` until a `Turns` is created.
    stirred_at: Mutex<Option<Instant>>,
}

impl Idle {
    /// Waits for a turn. If none is granted, times out two polling intervals after `due`.
    pub(super) async fn wait(&self, due: Instant, pause: Duration) {
        // Register before reading the calm flag, so that the end of a calm period cannot be missed.
        let turn = self.turn.notified();
        let overdue = due + 2 * pause * self.slowed();
        tokio::select! {
            biased;
            () = turn => {}
            () = sleep_until(overdue) => {}
        }
    }

    /// Grants a turn to the poller that has waited longest.
    pub(super) fn give_turn(&self) {
        self.turn.notify_one();
    }

    pub(super) fn stir(&self) {
        // Every request calls this, so avoid the write when the flag is already set.
        if !self.is_stirred.load(Ordering::Relaxed) {
            self.is_stirred.store(true, Ordering::SeqCst);
            if self.is_calm.swap(false, Ordering::SeqCst) {
                self.turn.notify_waiters();
            }
        }
    }

    /// Returns whether the process is calm, with no activity since `moment`.
    pub(super) fn is_calm_since(&self, moment: Instant) -> bool {
        self.is_calm.load(Ordering::SeqCst) && self.stirred_at().is_some_and(|at| at < moment)
    }

    fn stirred_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.stirred_at.lock()
    }

    fn slowed(&self) -> u32 {
        if self.is_calm.load(Ordering::SeqCst) { CALM_FACTOR } else { 1 }
    }
}

/// Grants turns to pollers. It should be driven by the one task that wakes up frequently anyway.
#[derive(Debug)]
pub struct Turns {
    idle: Arc<Idle>,
    pause: Duration,
    turn: Duration,
    last: Instant,
}

impl Turns {
    pub(super) fn new(idle: Arc<Idle>, pause: Duration, turn: Duration) -> Self {
        let now = Instant::now();
        *idle.stirred_at() = Some(now);
        Self { idle, pause, turn, last: now }
    }

    /// Returns the current polling interval of each poller, which is longer while the process is calm.
    pub fn pause(&self) -> Duration {
        self.pause * self.idle.slowed()
    }

    /// Reports that the process is awake, and grants one turn if one is due.
    pub fn awake(&mut self, now: Instant) {
        // Set the calm flag before checking for activity. A concurrent `stir` is then either seen below or clears the
        // calm flag itself.
        let is_calm = self.idle.stirred_at().is_some_and(|at| now >= at + CALM_AFTER);
        self.idle.is_calm.store(is_calm, Ordering::SeqCst);
        if self.idle.is_stirred.swap(false, Ordering::SeqCst) {
            self.idle.is_calm.store(false, Ordering::SeqCst);
            *self.idle.stirred_at() = Some(now);
        }

        let due = self.last + self.turn * self.idle.slowed();
        if now >= due {
            // Catch up on missed turns, one per wakeup, with a backlog of at most one `pause`.
            self.last = due.max(now.checked_sub(self.pause).unwrap_or(now));
            self.idle.give_turn();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;

    use super::*;
    use crate::common::env::Env;

    const PAUSE: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn looks_are_rare_while_nothing_happens_and_are_made_at_once_when_something_does() {
        let env = Env::real();
        let mut turns = env.turns(PAUSE, PAUSE / 5);
        tokio::time::sleep(CALM_AFTER).await;
        turns.awake(Instant::now());
        assert_eq!(turns.pause(), PAUSE * CALM_FACTOR);
        env.idle_tick(PAUSE).await;

        let mut looks = [(); 2].map(|()| Box::pin(env.idle_tick(PAUSE)));
        for _ in 0..2 {
            for look in &mut looks {
                assert!(poll!(look).is_pending());
            }
            tokio::time::sleep(4 * PAUSE).await;
        }

        let calm = Instant::now();
        assert!(env.is_calm_since(calm));
        env.stir();
        for look in &mut looks {
            assert!(poll!(look).is_ready());
        }
        turns.awake(Instant::now());
        assert_eq!(turns.pause(), PAUSE);

        tokio::time::sleep(CALM_AFTER).await;
        turns.awake(Instant::now());
        assert!(env.is_calm_since(Instant::now()) && !env.is_calm_since(calm));
    }
}
