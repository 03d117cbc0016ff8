//! Polls for a condition. `netlab` includes this file too.

use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits for `condition` to become true. Returns the time that it took, or `None` on timeout.
pub(crate) fn poll_until(timeout: Duration, mut condition: impl FnMut() -> bool) -> Option<Duration> {
    let began = Instant::now();
    while began.elapsed() < timeout {
        if condition() {
            return Some(began.elapsed());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    None
}
