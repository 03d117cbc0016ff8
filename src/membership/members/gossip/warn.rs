//! Warnings about peers' records: mismatched settings, clock skew, expiring certificates and different protocol
//! versions. Each warning is logged once, until its condition changes. This module takes no corrective action.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::common::limits;
use crate::common::meter::quantity;
use crate::doctor::{describe_clock_skew, renewal_deadline};
use crate::membership::swim::Record;
use crate::model::types::NodeId;

/// Grace period for a settings change to reach all members.
const TELLING: Duration = Duration::from_secs(10);

/// A kind of warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Settings,
    Clock,
    Certificate,
    Protocol,
}

/// Tracks the active warnings, so that they are not repeated.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    given: BTreeMap<(NodeId, Kind), u64>,
    /// Members whose settings are still to be compared, with the start of their grace period.
    fresh: BTreeMap<NodeId, Duration>,
    /// The time by which each member's certificate should be renewed, in seconds since the Unix epoch.
    renewed_by: BTreeMap<NodeId, i64>,
}

impl Warnings {
    /// Checks a peer's clock offset and protocol version. Also schedules its settings for [`Warnings::ripen`], and its
    /// certificate, which is valid from `begins_s`, for [`Warnings::renewals`]. Returns the number of new warnings.
    pub(crate) fn check_record(
        &mut self,
        now: Duration,
        own: &Record,
        record: &Record,
        begins_s: Option<i64>,
    ) -> usize {
        let node = record.node();
        let name = &record.name;
        let mut given = 0;

        if self.fresh.len() < limits::MEMBERS_REMEMBERED_MAX {
            self.fresh.entry(node).or_insert(now);
        }
        if self.renewed_by.len() >= limits::MEMBERS_REMEMBERED_MAX {
            self.renewed_by.clear();
        }
        let ends_s = i64::try_from(record.certificate.expires_s).unwrap_or(i64::MAX);
        self.renewed_by.insert(node, renewal_deadline(begins_s.unwrap_or(0), ends_s));

        let clock = record.clock_offset_ms.and_then(|offset| Some((offset, describe_clock_skew(offset)?)));
        if self.is_news(node, Kind::Clock, clock.as_ref().map(|(offset, _)| u64::from(*offset > 0))) {
            given += 1;
            let how = clock.map(|(_, how)| how).unwrap_or_default();
            tracing::warn!("the clock of member {name} is {how} the others': synchronise it (NTP)");
        }

        let protocol = (record.protocol != own.protocol).then_some(u64::from(record.protocol));
        if self.is_news(node, Kind::Protocol, protocol) {
            given += 1;
            tracing::warn!(
                "member {name} runs version {} and speaks protocol {}, this node {} and {}",
                record.software,
                record.protocol,
                own.software,
                own.protocol
            );
        }
        given
    }

    /// Warns about settings that still differ after the grace period. `record` looks up a member's current record.
    /// Returns the number of new warnings.
    pub(crate) fn ripen(
        &mut self,
        now: Duration,
        own: &Record,
        record: impl Fn(NodeId) -> Option<Arc<Record>>,
    ) -> usize {
        let is_ripe = |_: &NodeId, since: &mut Duration| *since + TELLING <= now;
        let ripe: Vec<NodeId> = self.fresh.extract_if(.., is_ripe).map(|(node, _)| node).collect();
        let records: Vec<Arc<Record>> = ripe.into_iter().filter_map(record).collect();

        let mut given = 0;
        for record in records {
            let settings = (record.config != own.config).then_some(record.config);
            if self.is_news(record.node(), Kind::Settings, settings) {
                given += 1;
                tracing::warn!(
                    "the settings of member {} differ: cluster.partitions and namespaces must be equal on all nodes",
                    record.name
                );
            }
        }
        given
    }

    /// Warns about certificates that are overdue for renewal. `record` looks up a member's current record. Returns the
    /// number of new warnings.
    pub(crate) fn renewals(&mut self, wall_ms: u64, record: impl Fn(NodeId) -> Option<Arc<Record>>) -> usize {
        let now_s = i64::try_from(wall_ms / 1_000).unwrap_or(i64::MAX);
        let late: Vec<NodeId> = self.renewed_by.extract_if(.., |_, by| now_s > *by).map(|(node, _)| node).collect();

        let mut given = 0;
        for record in late.into_iter().filter_map(record) {
            let expires_s = record.certificate.expires_s;
            if self.is_news(record.node(), Kind::Certificate, Some(expires_s)) {
                given += 1;
                let left = quantity::span(Duration::from_secs(expires_s.saturating_sub(wall_ms / 1_000)));
                tracing::warn!("the certificate of member {} expires in {left}: renew it", record.name);
            }
        }
        given
    }

    fn is_news(&mut self, node: NodeId, kind: Kind, state: Option<u64>) -> bool {
        let Some(state) = state else {
            self.given.remove(&(node, kind));
            return false;
        };

        if self.given.len() >= 4 * limits::MEMBERS_REMEMBERED_MAX {
            self.given.clear();
        }
        self.given.insert((node, kind), state) != Some(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::members::gossip::fixture::record;

    #[test]
    fn each_disagreement_is_warned_of_once_until_it_changes() {
        let own = record("n1");
        let mut other = record("n2");
        let mut warnings = Warnings::default();
        let mut look = |other: &Record| warnings.check_record(Duration::ZERO, &own, other, None);
        assert_eq!(look(&other), 0);
        other.clock_offset_ms = Some(-5_000);
        other.protocol = 2;
        assert_eq!(look(&other), 2);
        assert_eq!(look(&other), 0, "said before");
        other.clock_offset_ms = Some(3);
        assert_eq!(look(&other), 0);
        other.clock_offset_ms = Some(-5_000);
        assert_eq!(look(&other), 1, "it was right in between");
    }

    #[test]
    fn settings_are_warned_of_when_they_still_differ_after_a_while() {
        let mut own = record("n1");
        let mut other = record("n2");
        let mut warnings = Warnings::default();
        other.config = 8;
        warnings.check_record(Duration::ZERO, &own, &other, None);
        let ripen = |warnings: &mut Warnings, own: &Record, other: &Record, seconds| {
            let other = Arc::new(other.clone());
            warnings.ripen(Duration::from_secs(seconds), own, |node| (node == other.node()).then(|| other.clone()))
        };
        assert_eq!(ripen(&mut warnings, &own, &other, 9), 0, "it may be a change that is being told");
        assert_eq!(ripen(&mut warnings, &own, &other, 10), 1);
        warnings.check_record(Duration::from_secs(11), &own, &other, None);
        assert_eq!(ripen(&mut warnings, &own, &other, 30), 0, "said before");
        other.config = 9;
        warnings.check_record(Duration::from_secs(31), &own, &other, None);
        own.config = 9;
        assert_eq!(ripen(&mut warnings, &own, &other, 60), 0, "this node followed");
    }

    #[test]
    fn a_certificate_that_lives_for_a_day_is_warned_of_once_it_should_have_been_renewed() {
        const DAY: u64 = 86_400;
        let own = record("n1");
        let mut other = record("n2");
        let mut warnings = Warnings::default();
        let mut after = |hours: u64, begins: u64, change: bool| {
            other.certificate.expires_s = begins + DAY;
            if change {
                warnings.check_record(Duration::ZERO, &own, &other, i64::try_from(begins).ok());
            }
            warnings.renewals(hours * 3_600_000, |_| Some(Arc::new(other.clone())))
        };
        assert_eq!([(0, true), (18, false), (18, true)].map(|(hours, change)| after(hours, 0, change)), [0; 3]);
        assert_eq!(after(19, 0, false), 1);
        assert_eq!(after(20, 0, true), 0, "said before");
        assert_eq!(after(21, 20 * 3_600, true), 0, "renewed");
        assert_eq!(after(39, 20 * 3_600, false), 1);
    }
}
