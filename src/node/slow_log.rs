//! Bounds the lines that slow requests write to the log.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::common::limits;

/// Lets so many lines of one kind through in each second.
#[derive(Debug, Default)]
pub(crate) struct SlowLog(Mutex<Second>);

#[derive(Debug, Default)]
struct Second {
    began: Option<Instant>,
    lines: u32,
    left_out: u64,
}

impl SlowLog {
    /// Whether one more line may be written; then also how many were left out before it.
    pub(crate) fn may_log(&self) -> Option<u64> {
        let mut second = self.0.lock();
        if second.began.is_none_or(|began| began.elapsed() >= Duration::from_secs(1)) {
            second.began = Some(Instant::now());
            second.lines = 0;
        }

        if second.lines >= limits::SLOW_LOGGED_PER_SECOND {
            second.left_out += 1;
            return None;
        }

        second.lines += 1;
        Some(std::mem::take(&mut second.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn so_many_slow_requests_are_logged_in_a_second_and_the_others_counted() {
        let log = SlowLog::default();
        let admitted = (0..25).filter(|_| log.may_log().is_some()).count();
        assert_eq!(admitted, usize::try_from(limits::SLOW_LOGGED_PER_SECOND).unwrap());
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(log.may_log(), Some(15));
        assert_eq!(log.may_log(), Some(0));
    }
}
