//! Rate-limits the log lines for slow requests.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::common::limits;

/// A per-second rate limiter for log lines.
#[derive(Debug, Default)]
pub(crate) struct SlowLog(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    started: Option<Instant>,
    lines: u32,
    suppressed: u64,
}

impl SlowLog {
    /// Returns `None` if the line must be suppressed, and otherwise the number of lines suppressed since the last one.
    pub(crate) fn may_log(&self) -> Option<u64> {
        let mut window = self.0.lock();
        if window.started.is_none_or(|started| started.elapsed() >= Duration::from_secs(1)) {
            window.started = Some(Instant::now());
            window.lines = 0;
        }

        if window.lines >= limits::SLOW_LOGGED_PER_SECOND {
            window.suppressed += 1;
            return None;
        }

        window.lines += 1;
        Some(std::mem::take(&mut window.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lines_above_the_rate_are_counted() {
        let log = SlowLog::default();
        let admitted = (0..25).filter(|_| log.may_log().is_some()).count();
        assert_eq!(admitted, usize::try_from(limits::SLOW_LOGGED_PER_SECOND).unwrap());
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(log.may_log(), Some(15));
        assert_eq!(log.may_log(), Some(0));
    }
}
