//! The conditions under which a member that is down may be recorded as out of date, so that the rounds continue without
//! it. `docs/design/tombstones.md` explains why they are sufficient. A member whose storage is down counts as down.
//!
//! The member discards its records when it returns. Every write that a quorum has acknowledged must therefore be stored
//! elsewhere too, including the writes that the member may be serving behind a network partition.
//!
//! A member whose storage is down still passes its clients' writes to the other owners, but stores none of them, so
//! they do not weaken the conditions. If its store works after all, the case is that of a member that reconnects just
//! before it is recorded: the quorum includes another node, and the witnesses synchronize once more.
//!
//! A member for which a node with a new disk is waiting is never recorded, because the two may have been the quorum of
//! a write.
//!
//! While the entry says *absent*, the other nodes exchange no records, hints or ballots with the member. Gossip and the
//! votes on the layout continue. Every participant of a round has adopted the entry before the round begins, and the
//! round's drain ends the requests that were admitted earlier.

use std::time::Duration;

use dynamomini_common::env::millis;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peer::PeerSnapshot;
use dynamomini_model::types::NodeId;
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::gc::AbsenceReport;

use crate::Repairer;
use crate::gc::grace_period;

/// The smallest cluster that has a majority without one member.
const VOTERS_MIN: usize = 3;

/// Checks whether a member's storage has been down for long enough that the member counts as down.
pub(super) fn has_storage_outage(base: &NodeHandles, peer: &PeerSnapshot) -> bool {
    let grace = base.reap_after.map(grace_period);
    peer.storage_down_for().zip(grace).is_some_and(|(down_for, grace)| down_for >= grace)
}

/// Returns the time for which a member has been disconnected or its storage has been down, without interruption.
fn absent_for(base: &NodeHandles, member: NodeId) -> Option<Duration> {
    let disconnected = base.peers.disconnection(member).map(|failure| Duration::from_millis(failure.duration_ms));
    disconnected.max(base.peer(member).storage_down_for())
}

/// Returns the one member that is down for this node, or else the reason why no member may be left out. The reason
/// continues the sentence "a member is down".
pub fn candidate(base: &NodeHandles, view: &ClusterView) -> Result<NodeId, String> {
    let out_of_date = view.catalog().out_of_date.map(|entry| entry.member);
    let mut missing = view.others().filter(|member| {
        let peer = base.peer(*member);
        !peer.is_connected() || has_storage_outage(base, &peer) || Some(*member) == out_of_date
    });
    let Some(member) = missing.next() else { return Err("but has reconnected".to_owned()) };
    // With fallback nodes, any two members can form a quorum for any key.
    if let Some(second) = missing.next() {
        let names = format!("{} and {}", view.name_of(member), view.name_of(second));
        return Err(format!("and {names} may still be acknowledging writes together"));
    }
    if view.layout().voters().count() < VOTERS_MIN {
        return Err("and the other members are not a majority".to_owned());
    }

    let site = view.members().get(&member).map(|info| info.zone.site());
    for (namespace, policy) in view.namespaces().filter(|(namespace, _)| !view.is_atomic(namespace)) {
        let Some(ring) = view.ring_of(namespace) else { continue };
        let is_quorum_alone =
            ring.sites().iter().any(|span| Some(&span.site) == site.as_ref() && span.positions.len() == 1);
        // The only owner of a key keeps its record when it returns, but a fallback node does not.
        if is_quorum_alone && (ring.replicas() > 1 || policy.sloppy) {
            return Err(format!(
                "and may still be acknowledging writes alone, because its site has one replica of namespace \
                 {namespace}"
            ));
        }
    }
    Ok(member)
}

/// Describes the absence of a member as this node sees it, or returns the reason why this node objects.
pub(super) fn report(repairer: &Repairer, member: NodeId) -> Result<AbsenceReport, &'static str> {
    let (Some(reap_after), Some(out_of_date_after)) = (repairer.reap_after, repairer.out_of_date_after) else {
        return Err("storage.out_of_date_after_ms is 0");
    };
    let absent = absent_for(repairer, member).unwrap_or_default();
    if absent < grace_period(reap_after) {
        return Err("the member was connected recently");
    }
    let synced = repairer.sync.received_until(Some(member)).ok_or("some replicas have not been compared yet")?;

    let is_urgent = repairer.replica.is_memory_tight() && absent >= reap_after;
    let is_due = (absent >= out_of_date_after || is_urgent) && has_due_tombstones(repairer);
    Ok(AbsenceReport { absent_ms: millis(absent), synced_ms: millis(synced.elapsed()), is_due })
}

/// Returns the time until a member has been absent for `storage.out_of_date_after_ms`. The countdown begins once the
/// absence has lasted as long as a tombstone must be kept anyway.
pub(super) fn time_left(base: &NodeHandles, member: NodeId) -> Option<Duration> {
    let absent = absent_for(base, member)?;
    let out_of_date_after = base.out_of_date_after?;
    (base.reap_after?..out_of_date_after).contains(&absent).then(|| out_of_date_after.saturating_sub(absent))
}

/// Checks whether this node has tombstones that are old enough to be removed.
pub(super) fn has_due_tombstones(base: &NodeHandles) -> bool {
    let total = base.replica.trees().garbage(|garbage| garbage.total());
    let age_ms = base.env.wall_ms().saturating_sub(total.oldest);
    total.dead > 0 && base.reap_after.is_some_and(|reap_after| age_ms >= millis(reap_after))
}

/// Decides from the reports of all other members whether a member is recorded as out of date.
///
/// The owners must have exchanged their records since the last of them lost contact with the member. A write that the
/// member and one other owner have acknowledged would otherwise be lost with that owner's disk.
pub(super) fn is_due(reports: &[AbsenceReport]) -> bool {
    let absent_ms = reports.iter().map(|report| report.absent_ms).min().unwrap_or_default();
    reports.iter().any(|report| report.is_due) && reports.iter().all(|report| report.synced_ms <= absent_ms)
}
