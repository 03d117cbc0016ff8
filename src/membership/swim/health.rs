//! The local health multiplier from Lifeguard, an extension of SWIM. It estimates whether the local member is itself
//! slow or isolated.
//!
//! A worse score makes the local member probe less often and wait longer for acks. The score says nothing about the
//! health of peers.

/// The worst score. The multiplier is the score plus one.
const WORST: u32 = 8;

/// A score from zero (healthy) to [`WORST`].
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LocalHealth(u32);

impl LocalHealth {
    /// Returns the multiplier for intervals and timeouts, which is 1 when healthy.
    pub(super) fn factor(self) -> u32 {
        self.0 + 1
    }

    /// Records evidence that the local member is slow or isolated.
    pub(super) fn degrade(&mut self, by: u32) {
        self.0 = (self.0 + by).min(WORST);
    }

    /// Records a successful probe.
    pub(super) fn improve(&mut self) {
        self.0 = self.0.saturating_sub(1);
    }
}
