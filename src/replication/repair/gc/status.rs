//! Reports the number of tombstones, and the reason why they cannot be collected.

use std::time::Duration;

use crate::common::env::millis;
use crate::common::meter::labels;
use crate::membership::members::peer::PeerSnapshot;
use crate::membership::swim::StorageHealth;
use crate::replication::repair::Repairer;
use crate::wire::gc::GcReport;

/// Garbage collection is reported as stalled once tombstones have been overdue for this long without a known cause.
const STALLED_AFTER: Duration = Duration::from_secs(20 * 60);

labels! {
    /// The reason why garbage collection cannot proceed.
    pub(crate) Blocker {
        MemberDown => "member_down",
        OwnershipChange => "ownership_change",
        StorageUnhealthy => "storage_unhealthy",
        Stalled => "stalled",
    }
}

/// The tombstones of this node.
pub(crate) struct GcStatus {
    /// The number of deleted and expired records, as last counted.
    pub(crate) tombstones: u64,
    /// The obstacle that blocks collection, and its description. `None` if there is no obstacle, or if no tombstone is
    /// old enough to be collected.
    pub(crate) blocked: Option<(Blocker, String)>,
}

impl From<GcStatus> for GcReport {
    fn from(status: GcStatus) -> Self {
        Self { tombstones: status.tombstones, blocked: status.blocked.map(|(_, description)| description) }
    }
}

pub(crate) fn status(repairer: &Repairer) -> GcStatus {
    let total = repairer.replica.trees().garbage(|garbage| garbage.total());
    let age_ms = repairer.env.wall_ms().saturating_sub(total.oldest);
    let is_due = total.dead > 0 && repairer.reap_after.is_some_and(|reap_after| age_ms >= millis(reap_after));
    GcStatus { tombstones: total.dead, blocked: is_due.then(|| obstacle(repairer)).flatten() }
}

/// Returns the first obstacle that this node can see.
fn obstacle(repairer: &Repairer) -> Option<(Blocker, String)> {
    let view = repairer.view();
    let find = |blocker, problem: &str, applies: fn(&PeerSnapshot) -> bool| {
        let member = view.others().find(|member| applies(&repairer.peer(*member)))?;
        Some((blocker, format!("{} {problem}", view.name_of(member))))
    };
    let own_storage = || {
        let description = format!("{} is catching up or has an unhealthy store", repairer.own_name());
        (!is_healthy(repairer.replica.health_status())).then_some((Blocker::StorageUnhealthy, description))
    };
    let change = || {
        let description = "an ownership change is in progress".to_owned();
        view.layout().next.is_some().then_some((Blocker::OwnershipChange, description))
    };

    find(Blocker::MemberDown, "is down", |peer| !peer.is_connected())
        .or_else(change)
        .or_else(own_storage)
        .or_else(|| {
            find(Blocker::StorageUnhealthy, "is catching up or has an unhealthy store", |peer| {
                !is_healthy(peer.storage())
            })
        })
        .or_else(|| stalled(repairer))
}

/// Checks whether a store can take part in a round. A read-only store can, because the purge frees space.
fn is_healthy(health: StorageHealth) -> bool {
    matches!(health, StorageHealth::Ok | StorageHealth::Slow | StorageHealth::ReadOnly)
}

fn stalled(repairer: &Repairer) -> Option<(Blocker, String)> {
    let state = repairer.gc.lock();
    state.overdue_since.filter(|since| since.elapsed() >= STALLED_AFTER)?;
    let description = match &state.last_error {
        Some(error) => format!("the last round failed: {error}"),
        None => "the nodes are overloaded, replicas differ, a fallback node holds undelivered records, or a member \
            has a slow clock or a different storage.reap_after_ms"
            .to_owned(),
    };
    Some((Blocker::Stalled, description))
}
