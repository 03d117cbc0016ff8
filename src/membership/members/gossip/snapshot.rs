//! A snapshot of the membership state.

use std::time::Duration;

use crate::swim::{Counters, MemberSnapshot, Record, Swim};

/// A snapshot of the state machine's view, taken at `now`.
pub struct MembershipSnapshot {
    pub(super) own: Record,
    pub(super) members: Vec<MemberSnapshot>,
    pub(super) health_factor: u32,
    pub(super) counters: Counters,
    pub(super) now: Duration,
}

impl MembershipSnapshot {
    pub(crate) fn capture(swim: &Swim, now: Duration) -> Self {
        Self {
            own: swim.own().record().clone(),
            members: swim.members().collect(),
            health_factor: swim.health_factor(),
            counters: *swim.counters(),
            now,
        }
    }
}
