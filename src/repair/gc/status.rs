//! Reports the number of tombstones, and the reason why they cannot be collected.

use std::time::Duration;

use dynamomini_common::env::track;
use dynamomini_common::labels;
use dynamomini_common::meter::quantity;
use dynamomini_membership::members::peer::PeerSnapshot;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::NodeId;
use dynamomini_wire::gc::GcReport;
use tokio::time::Instant;

use crate::Repairer;
use crate::gc::{absence, other_participants};

/// Garbage collection is reported as stalled once tombstones have been overdue for this long without a known cause.
const STALLED_AFTER: Duration = Duration::from_secs(20 * 60);

labels! {
    /// The reason why garbage collection cannot proceed.
    pub Blocker {
        MemberDown => "member_down",
        OwnershipChange => "ownership_change",
        StorageUnhealthy => "storage_unhealthy",
        Stalled => "stalled",
    }
}

/// The tombstones of this node.
pub struct GcStatus {
    /// The number of deleted and expired records, as last counted.
    pub tombstones: u64,
    /// The obstacle that blocks collection, and its description. `None` if there is no obstacle, or if no tombstone is
    /// old enough to be collected.
    pub blocked: Option<(Blocker, String)>,
    /// While collection is blocked and memory is filling up, the time until the store rejects new keys.
    pub memory_lasts: Option<Duration>,
}

/// The first and the latest measurement of the memory that is left for new keys.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemoryTrend {
    first_at: Instant,
    first_bytes: u64,
    elapsed: Duration,
    latest_bytes: u64,
}

impl MemoryTrend {
    /// Returns the time until no memory is left, unless the amount has not fallen.
    fn lasts(self) -> Option<Duration> {
        let consumed = self.first_bytes.saturating_sub(self.latest_bytes);
        let seconds =
            (u128::from(self.latest_bytes) * u128::from(self.elapsed.as_secs())).checked_div(consumed.into())?;
        u64::try_from(seconds).ok().map(Duration::from_secs)
    }
}

impl From<GcStatus> for GcReport {
    fn from(status: GcStatus) -> Self {
        Self { tombstones: status.tombstones, blocked: status.blocked.map(|(_, description)| description) }
    }
}

pub fn status(repairer: &Repairer) -> GcStatus {
    let tombstones = repairer.replica.trees().garbage(|garbage| garbage.total().dead);
    let blocked =
        if absence::has_due_tombstones(repairer) { obstacle(repairer).or_else(|| stalled(repairer)) } else { None };
    let memory_lasts = repairer.gc.lock().memory.filter(|_| blocked.is_some()).and_then(MemoryTrend::lasts);
    GcStatus { tombstones, blocked, memory_lasts }
}

/// Measures the remaining memory while collection is blocked.
pub(super) async fn update_memory_trend(repairer: &Repairer) {
    if status(repairer).blocked.is_none() {
        repairer.gc.lock().memory = None;
        return;
    }
    let measured = repairer.replica.memory_left().await;
    track("measure the memory of the store", "", &measured);
    if let Ok(Some(latest_bytes)) = measured {
        let first =
            MemoryTrend { first_at: Instant::now(), first_bytes: latest_bytes, elapsed: Duration::ZERO, latest_bytes };
        let mut state = repairer.gc.lock();
        let trend = state.memory.get_or_insert(first);
        trend.elapsed = trend.first_at.elapsed();
        trend.latest_bytes = latest_bytes;
    }
}

/// Describes a member that is down, and says whether collection will continue without it.
fn down_problem(repairer: &Repairer) -> String {
    if repairer.out_of_date_after.is_none() {
        return "is down".to_owned();
    }
    let view = repairer.view();
    let absent = match absence::candidate(repairer, &view) {
        Ok(member) => member,
        Err(reason) => return format!("is down, {reason}"),
    };

    let is_catching_up = |member: &NodeId| {
        let peer = repairer.peer(*member);
        match *member == repairer.id {
            true => repairer.replica.gate().catching_up().is_some(),
            false => peer.is_connected() && peer.is_long_behind(),
        }
    };
    match view.members().keys().copied().find(is_catching_up) {
        Some(member) => format!(
            "is down, and may have the only copy of writes that {name} has lost; it is not left out until {name} has \
             caught up, so start it, remove it, or run `dynamomini accept-loss` on the host of {name}",
            name = view.name_of(member)
        ),
        None => {
            let left = absence::time_left(repairer, absent);
            let countdown = left.map_or_else(String::new, |left| format!(" (in {})", quantity::span(left)));
            format!(
                "is down; if all other members are healthy, collection continues without it after \
                 storage.out_of_date_after_ms{countdown}, or when memory runs low"
            )
        }
    }
}

/// Returns the first obstacle that this node can see.
pub(super) fn obstacle(repairer: &Repairer) -> Option<(Blocker, String)> {
    let view = repairer.view();
    let find = |blocker, problem: &str, applies: &dyn Fn(&PeerSnapshot) -> bool| {
        let member = other_participants(&view).find(|member| applies(&repairer.peer(*member)))?;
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
    let storage_outage = || {
        let problem = format!("reports that its storage {}", down_problem(repairer));
        find(Blocker::StorageUnhealthy, &problem, &|peer| absence::has_storage_outage(repairer, peer))
    };

    find(Blocker::MemberDown, &down_problem(repairer), &|peer| !peer.is_connected())
        .or_else(change)
        .or_else(own_storage)
        .or_else(storage_outage)
        .or_else(|| {
            find(Blocker::StorageUnhealthy, "is catching up or has an unhealthy store", &|peer| {
                !is_healthy(peer.storage())
            })
        })
}

/// Checks whether a store can take part in a round. A read-only store can, because the purge frees space.
fn is_healthy(health: StorageHealth) -> bool {
    matches!(health, StorageHealth::Ok | StorageHealth::Slow | StorageHealth::ReadOnly)
}

fn stalled(repairer: &Repairer) -> Option<(Blocker, String)> {
    let state = repairer.gc.lock();
    state.overdue_for.filter(|time| *time >= STALLED_AFTER)?;
    let description = match &state.last_error {
        Some(error) => format!("the last round failed: {error}"),
        None => "the nodes are overloaded, replicas differ, a fallback node holds undelivered records, or a member \
            has a slow clock or a different storage.reap_after_ms"
            .to_owned(),
    };
    Some((Blocker::Stalled, description))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_extrapolated() {
        let elapsed = Duration::from_secs(600);
        let lasts =
            |latest_bytes| MemoryTrend { first_at: Instant::now(), first_bytes: 1_000, elapsed, latest_bytes }.lasts();
        assert_eq!([900, 0, 1_000, 1_100].map(lasts), [Some(9 * elapsed), Some(Duration::ZERO), None, None]);
    }
}
