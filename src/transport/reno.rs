//! The congestion window of TCP Reno, as in RFC 9002.
//!
//! Unlike quinn's version, it falls at once to the bytes in flight, as RFC 7661 suggests. A window that was never filled
//! would otherwise need many round trips of heavy loss to reach the capacity of the path.
//!
//! A full queue may drop only the packets of flows that are not paced, so Reno also backs off when the delay returns to
//! that of its last loss.

use std::time::Instant;

#[derive(Debug, Clone)]
pub(crate) struct Reno {
    window: u64,
    /// The window at which slow start ends.
    threshold: u64,
    /// The bytes that were acknowledged since the window last grew by a packet.
    acked_bytes: u64,
    /// The time of the last reduction. Packets that were sent earlier do not change the window.
    reduced: Option<Instant>,
}

impl Reno {
    pub(crate) fn new(window: u64) -> Self {
        Self { window, threshold: u64::MAX, acked_bytes: 0, reduced: None }
    }

    pub(crate) fn window(&self) -> u64 {
        self.window
    }

    /// Records an acknowledged packet of a sender that the window holds back.
    pub(crate) fn grow(&mut self, sent: Instant, bytes: u64, mtu: u16) {
        if self.is_recovering(sent) {
            return;
        }
        if self.window < self.threshold {
            self.window += bytes;
            return;
        }
        self.acked_bytes += bytes;
        if self.acked_bytes >= self.window {
            self.acked_bytes -= self.window;
            self.window += u64::from(mtu);
        }
    }

    /// Halves the window, at most once per round trip.
    pub(crate) fn back_off(&mut self, now: Instant, sent: Instant, in_flight: u64, mtu: u16) {
        if !self.is_recovering(sent) {
            let window = (self.window / 2).min(in_flight).max(2 * u64::from(mtu));
            *self = Self { window, threshold: window, acked_bytes: 0, reduced: Some(now) };
        }
    }

    fn is_recovering(&self, sent: Instant) -> bool {
        self.reduced.is_some_and(|reduced| sent <= reduced)
    }
}
