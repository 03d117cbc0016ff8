//! Looks at what nobody tells of, such as a connection that is back or a comparison that is due.
//!
//! What they cost an idle process is mostly to wake it up, and to fetch their code. So they take turns, and ride on
//! what has woken it anyway; and where nothing has happened for a while, the process is *calm*, and they are rare.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

/// Once nothing has happened for so long, looks are rarer by this factor.
const CALM_AFTER: Duration = Duration::from_secs(20);
const CALM_FACTOR: u32 = 8;

/// What all looks of a process share.
#[derive(Debug, Default)]
pub(super) struct Idle {
    turn: Notify,
    is_stirred: AtomicBool,
    is_calm: AtomicBool,
    /// When it was last found stirred, and `None` before anybody has looked.
    stirred_at: Mutex<Option<Instant>>,
}

impl Idle {
    /// Waits for a turn. Where nobody gives one, it ends by itself some pauses after `due`.
    pub(super) async fn wait(&self, due: Instant, pause: Duration) {
        // Before it asks, so that it misses no end of the calm.
        let turn = self.turn.notified();
        let overdue = due + 2 * pause * self.slowed();
        tokio::select! {
            biased;
            () = turn => {}
            () = sleep_until(overdue) => {}
        }
    }

    /// Ends the longest of all waits.
    pub(super) fn give_turn(&self) {
        self.turn.notify_one();
    }

    pub(super) fn stir(&self) {
        // Each request comes by here, and mostly need not write.
        if !self.is_stirred.load(Ordering::Relaxed) {
            self.is_stirred.store(true, Ordering::SeqCst);
            if self.is_calm.swap(false, Ordering::SeqCst) {
                self.turn.notify_waiters();
            }
        }
    }

    /// Whether it is calm, and nothing has happened since then.
    pub(super) fn is_calm_since(&self, moment: Instant) -> bool {
        self.is_calm.load(Ordering::SeqCst) && self.stirred_at().is_some_and(|at| at < moment)
    }

    fn stirred_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.stirred_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn slowed(&self) -> u32 {
        if self.is_calm.load(Ordering::SeqCst) { CALM_FACTOR } else { 1 }
    }
}

/// Gives looks their turns: for the one task that is woken often anyway.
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

    /// The time between two looks of one kind now.
    pub fn pause(&self) -> Duration {
        self.pause * self.idle.slowed()
    }

    /// The process is awake: one look may be made, if it is time.
    pub fn awake(&mut self, now: Instant) {
        // In this order, whoever stirs meanwhile is seen here, or ends the calm itself.
        let is_calm = self.idle.stirred_at().is_some_and(|at| now >= at + CALM_AFTER);
        self.idle.is_calm.store(is_calm, Ordering::SeqCst);
        if self.idle.is_stirred.swap(false, Ordering::SeqCst) {
            self.idle.is_calm.store(false, Ordering::SeqCst);
            *self.idle.stirred_at() = Some(now);
        }

        let due = self.last + self.turn * self.idle.slowed();
        if now >= due {
            // What was missed meanwhile is made up for, one at each time it wakes up.
            self.last = due.max(now.checked_sub(self.pause).unwrap_or(now));
            self.idle.give_turn();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;

    use super::*;
    use crate::env::Env;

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
