//! A snapshot of the membership state.

use std::time::Duration;

use dynamomini_transport::release::is_too_old;

use crate::swim::{Counters, Liveness, MemberSnapshot, Record, Swim};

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
            members: swim.members().map(|member| MemberSnapshot { liveness: liveness(&member), ..member }).collect(),
            health_factor: swim.health_factor(),
            counters: *swim.counters(),
            now,
        }
    }
}

/// Returns the liveness that the rest of the node sees. A node whose release is too old can still take part in gossip,
/// because other members may accept it. It counts as dead.
pub(super) fn liveness(member: &MemberSnapshot) -> Liveness {
    match member.liveness {
        Liveness::Alive | Liveness::Suspect if is_too_old(&member.record.software) => Liveness::Dead,
        liveness => liveness,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use dynamomini_transport::release::PROBE;
    use dynamomini_wire::rpc::{Request, Traced};

    use super::*;
    use crate::members::gossip::fixture;

    #[test]
    fn member_of_an_unsupported_release_is_never_alive() {
        for (software, reported, expected) in [
            ("0.4.0", Liveness::Alive, Liveness::Dead),
            ("0.4.0", Liveness::Suspect, Liveness::Dead),
            ("0.4.0", Liveness::Left, Liveness::Left),
            ("0.5.0", Liveness::Alive, Liveness::Alive),
        ] {
            let record = Record { software: software.to_owned(), ..fixture::record("n2") };
            let member = MemberSnapshot {
                node: record.node(),
                record: Arc::new(record),
                liveness: reported,
                since: Duration::ZERO,
                rtt: None,
                last_heard: None,
                indirect_acks: 0,
            };
            assert_eq!(liveness(&member), expected, "{software}");
        }
    }

    #[test]
    fn release_probe_is_a_valid_request() {
        let traced = Traced::decode(&PROBE.into()).unwrap();
        assert!(matches!(traced.request, Request::Owner(_)), "{traced:?}");
    }
}
