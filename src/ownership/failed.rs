//! Finds the members that cannot save layouts, which an ownership change treats as down.
//!
//! Like a member whose storage is down, such a member is connected but cannot do its part. The rules for
//! advancing a change are safe for any choice, because a member that seems to be down may always be running.

use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini_common::limits::STORE_STALLED;
use dynamomini_model::types::NodeName;
use dynamomini_placement::layout::Report;
use tokio::time::Instant;

/// The time for which a change waits for a member that responds without having saved the layout.
const SAVE_TIMEOUT: Duration = STORE_STALLED;

/// The members that receive layouts but do not save them, each with the time at which that began. Their storage may be
/// healthy, for example if it is a Redis server on another disk.
#[derive(Debug, Default)]
pub(super) struct UnsavedMembers(BTreeMap<NodeName, Instant>);

impl UnsavedMembers {
    /// Takes the reports with which the members have responded to layout `version`.
    pub(super) fn update(&mut self, reports: &BTreeMap<NodeName, Report>, version: u64, now: Instant) {
        let behind = reports.iter().filter(|(_, report)| report.adopted < version);
        self.0 = behind.map(|(name, _)| (name.clone(), self.0.get(name).copied().unwrap_or(now))).collect();
    }

    pub(super) fn is_overdue(&self, name: &NodeName, now: Instant) -> bool {
        self.0.get(name).is_some_and(|since| now >= *since + SAVE_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_that_saves_no_layout_delays_only_the_first_stage() {
        let name: NodeName = "n2".parse().unwrap();
        let reports = |adopted| BTreeMap::from([(name.clone(), Report { adopted, ..Report::default() })]);
        let start = Instant::now();
        let later = start + SAVE_TIMEOUT;
        let mut members = UnsavedMembers::default();

        members.update(&reports(3), 4, start);
        assert!(!members.is_overdue(&name, start));
        members.update(&reports(3), 5, later);
        assert!(members.is_overdue(&name, later));

        members.update(&reports(5), 5, later);
        assert!(!members.is_overdue(&name, later));
        members.update(&reports(5), 6, later);
        assert!(!members.is_overdue(&name, later), "the next failure gets the full timeout");
    }
}
