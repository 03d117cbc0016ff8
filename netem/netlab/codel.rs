//! The CoDel queue management of RFC 8289, which signals congestion while packets keep waiting longer than a target.

use std::time::Duration;

/// The acceptable time in the queue.
const TARGET: Duration = Duration::from_millis(5);
/// The time for which the queue may exceed the target before the first signal.
const INTERVAL: Duration = Duration::from_millis(100);
/// CoDel resumes at its previous signal rate if congestion returns within this many intervals.
const MEMORY_INTERVALS: u32 = 16;

/// The state of one queue.
#[derive(Debug, Default)]
pub(crate) struct Codel {
    /// The time since which every packet has exceeded the target.
    above_since: Option<Duration>,
    is_signalling: bool,
    next_signal: Duration,
    /// The signal rate grows with the square root of this count.
    count: u32,
    /// The count with which the latest period of signals began.
    initial_count: u32,
}

impl Codel {
    /// Returns whether to drop or mark a packet that leaves the queue at `now`, after it has `waited` there.
    ///
    /// `packet_time` is the time in which the link sends a full packet. It raises the target on a slow link, where a queue
    /// of one packet must not count as congestion.
    pub(crate) fn signals(&mut self, now: Duration, waited: Duration, packet_time: Duration) -> bool {
        if waited <= TARGET.max(packet_time) {
            self.above_since = None;
            self.is_signalling = false;
            return false;
        }

        if self.is_signalling {
            if now < self.next_signal {
                return false;
            }
            self.count = self.count.saturating_add(1);
        } else {
            if now < *self.above_since.get_or_insert(now) + INTERVAL {
                return false;
            }
            let is_recent = now < self.next_signal + MEMORY_INTERVALS * INTERVAL;
            self.count = if is_recent { (self.count - self.initial_count).max(1) } else { 1 };
            self.initial_count = self.count;
            self.is_signalling = true;
            self.next_signal = now;
        }
        self.next_signal += INTERVAL.div_f64(f64::from(self.count).sqrt());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Passes one packet per millisecond, and returns the times of the signals.
    fn signal_times(codel: &mut Codel, times: std::ops::Range<u32>, waited: Duration) -> Vec<u32> {
        times.filter(|ms| codel.signals(*ms * MS, waited, MS)).collect()
    }

    #[test]
    fn signals_follow_the_control_law() {
        let codel = &mut Codel::default();
        assert_eq!(signal_times(codel, 0..1_000, TARGET), [0; 0]);
        assert_eq!(signal_times(codel, 1_000..1_400, 2 * TARGET), [1_100, 1_200, 1_271, 1_329, 1_379]);

        // After a short pause the signals resume at a higher rate, and after a long one at the initial rate.
        assert_eq!(signal_times(codel, 1_400..1_500, TARGET), [0; 0]);
        assert_eq!(signal_times(codel, 1_500..1_660, 2 * TARGET), [1_600, 1_650]);
        assert_eq!(signal_times(codel, 1_660..5_000, TARGET), [0; 0]);
        assert_eq!(signal_times(codel, 5_000..5_210, 2 * TARGET), [5_100, 5_200]);
    }
}
