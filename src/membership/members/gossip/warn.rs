//! Warnings about peers' records: mismatched settings, clock skew, expiring certificates and different protocol
//! versions. Each warning is logged once, and is repeated only if the underlying condition changes. This module takes
//! no corrective action.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::clock_skew::describe_clock_skew;
use dynamomini_common::meter::quantity;
use dynamomini_common::renewal::renewal_deadline;
use dynamomini_model::types::NodeId;

use crate::limits;
use crate::swim::Record;

/// Grace period for a settings change to reach all members.
const SETTINGS_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// A kind of warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WarningKind {
    Settings,
    Clock,
    Certificate,
    Protocol,
}

/// Tracks the active warnings, so that they are not repeated.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    /// The active warnings, each with a value that identifies the condition that was logged.
    active: BTreeMap<(NodeId, WarningKind), u64>,
    /// Members whose settings are still to be compared, with the start of their grace period.
    pending_settings: BTreeMap<NodeId, Duration>,
    /// The time by which each member's certificate should be renewed, in seconds since the Unix epoch.
    renewal_deadlines: BTreeMap<NodeId, i64>,
}

impl Warnings {
    /// Checks a peer's clock offset and protocol version, and returns the number of new warnings.
    ///
    /// Also schedules two later checks of the peer: [`Warnings::check_settings`] for its settings, and
    /// [`Warnings::check_renewals`] for its certificate. `not_before_s` is the start of that certificate's validity
    /// period.
    pub(crate) fn check_record(
        &mut self,
        now: Duration,
        own: &Record,
        record: &Record,
        not_before_s: Option<i64>,
    ) -> usize {
        let node = record.node();
        let name = &record.name;
        let mut count = 0;

        if self.pending_settings.len() < limits::MEMBERS_REMEMBERED_MAX {
            self.pending_settings.entry(node).or_insert(now);
        }
        if self.renewal_deadlines.len() >= limits::MEMBERS_REMEMBERED_MAX {
            self.renewal_deadlines.clear();
        }
        let not_after_s = i64::try_from(record.certificate.expires_s).unwrap_or(i64::MAX);
        self.renewal_deadlines.insert(node, renewal_deadline(not_before_s.unwrap_or(0), not_after_s));

        let clock = record.clock_offset_ms.and_then(|offset| Some((offset, describe_clock_skew(offset)?)));
        if self.should_warn(node, WarningKind::Clock, clock.as_ref().map(|(offset, _)| u64::from(*offset > 0))) {
            count += 1;
            let skew = clock.map(|(_, skew)| skew).unwrap_or_default();
            tracing::warn!("the clock of member {name} is {skew} the other members' clocks: synchronize it with NTP");
        }

        let protocol = (record.protocol != own.protocol).then_some(u64::from(record.protocol));
        if self.should_warn(node, WarningKind::Protocol, protocol) {
            count += 1;
            tracing::warn!(
                "member {name} runs version {} with protocol {}, but this node runs version {} with protocol {}",
                record.software,
                record.protocol,
                own.software,
                own.protocol
            );
        }
        count
    }

    /// Warns about settings that still differ after the grace period. `record` looks up a member's current record.
    /// Returns the number of new warnings.
    pub(crate) fn check_settings(
        &mut self,
        now: Duration,
        own: &Record,
        record: impl Fn(NodeId) -> Option<Arc<Record>>,
    ) -> usize {
        let is_due = |_: &NodeId, since: &mut Duration| *since + SETTINGS_GRACE_PERIOD <= now;
        let due: Vec<NodeId> = self.pending_settings.extract_if(.., is_due).map(|(node, _)| node).collect();
        let records: Vec<Arc<Record>> = due.into_iter().filter_map(record).collect();

        let mut count = 0;
        for record in records {
            let settings = (record.config != own.config).then_some(record.config);
            if self.should_warn(record.node(), WarningKind::Settings, settings) {
                count += 1;
                tracing::warn!(
                    "member {} has different settings than this node: all nodes must have the same cluster.partitions \
                     and the same namespace settings",
                    record.name
                );
            }
        }
        count
    }

    /// Warns about certificates that are overdue for renewal. `record` looks up a member's current record. Returns the
    /// number of new warnings.
    pub(crate) fn check_renewals(&mut self, wall_ms: u64, record: impl Fn(NodeId) -> Option<Arc<Record>>) -> usize {
        let now_s = i64::try_from(wall_ms / 1_000).unwrap_or(i64::MAX);
        let late: Vec<NodeId> =
            self.renewal_deadlines.extract_if(.., |_, deadline| now_s > *deadline).map(|(node, _)| node).collect();

        let mut count = 0;
        for record in late.into_iter().filter_map(record) {
            let expires_s = record.certificate.expires_s;
            if self.should_warn(record.node(), WarningKind::Certificate, Some(expires_s)) {
                count += 1;
                let remaining = quantity::span(Duration::from_secs(expires_s.saturating_sub(wall_ms / 1_000)));
                tracing::warn!("the certificate of member {} expires in {remaining}: renew it", record.name);
            }
        }
        count
    }

    fn should_warn(&mut self, node: NodeId, kind: WarningKind, state: Option<u64>) -> bool {
        let Some(state) = state else {
            self.active.remove(&(node, kind));
            return false;
        };

        if self.active.len() >= 4 * limits::MEMBERS_REMEMBERED_MAX {
            self.active.clear();
        }
        self.active.insert((node, kind), state) != Some(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::gossip::fixture::record;

    #[test]
    fn warns_once_until_condition_changes() {
        let own = record("n1");
        let mut other = record("n2");
        let mut warnings = Warnings::default();
        let mut check = |other: &Record| warnings.check_record(Duration::ZERO, &own, other, None);
        assert_eq!(check(&other), 0);
        other.clock_offset_ms = Some(-5_000);
        other.protocol = 2;
        assert_eq!(check(&other), 2);
        assert_eq!(check(&other), 0, "already warned");
        other.clock_offset_ms = Some(3);
        assert_eq!(check(&other), 0);
        other.clock_offset_ms = Some(-5_000);
        assert_eq!(check(&other), 1, "the warning must be repeated, because the clock was correct in the meantime");
    }

    #[test]
    fn warns_about_settings_after_grace_period() {
        let mut own = record("n1");
        let mut other = record("n2");
        let mut warnings = Warnings::default();
        other.config = 8;
        warnings.check_record(Duration::ZERO, &own, &other, None);
        let check_settings = |warnings: &mut Warnings, own: &Record, other: &Record, seconds| {
            let other = Arc::new(other.clone());
            warnings
                .check_settings(Duration::from_secs(seconds), own, |node| (node == other.node()).then(|| other.clone()))
        };
        assert_eq!(check_settings(&mut warnings, &own, &other, 9), 0, "still within the grace period");
        assert_eq!(check_settings(&mut warnings, &own, &other, 10), 1);
        warnings.check_record(Duration::from_secs(11), &own, &other, None);
        assert_eq!(check_settings(&mut warnings, &own, &other, 30), 0, "already warned");
        other.config = 9;
        warnings.check_record(Duration::from_secs(31), &own, &other, None);
        own.config = 9;
        assert_eq!(check_settings(&mut warnings, &own, &other, 60), 0, "the local settings now match the peer's");
    }

    #[test]
    fn warns_when_short_lived_certificate_is_overdue() {
        const DAY: u64 = 86_400;
        let own = record("n1");
        let mut other = record("n2");
        let mut warnings = Warnings::default();
        let mut after = |hours: u64, begins: u64, change: bool| {
            other.certificate.expires_s = begins + DAY;
            if change {
                warnings.check_record(Duration::ZERO, &own, &other, i64::try_from(begins).ok());
            }
            warnings.check_renewals(hours * 3_600_000, |_| Some(Arc::new(other.clone())))
        };
        assert_eq!([(0, true), (18, false), (18, true)].map(|(hours, change)| after(hours, 0, change)), [0; 3]);
        assert_eq!(after(19, 0, false), 1);
        assert_eq!(after(20, 0, true), 0, "already warned");
        assert_eq!(after(21, 20 * 3_600, true), 0, "renewed");
        assert_eq!(after(39, 20 * 3_600, false), 1);
    }
}
