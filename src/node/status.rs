//! A node's status report and its view of the members.

use dynamomini_common::env::millis;
use dynamomini_common::meter::Distribution;
use dynamomini_handles::NodeHandles;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::NodeId;
use dynamomini_ownership::tasks;
use dynamomini_placement::layout::Change;
use dynamomini_repair::sync;
use dynamomini_replica::stats::StorageCall;
use dynamomini_storage::Health;
use dynamomini_transport::Identity;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::gossip::MembersReport;
use dynamomini_wire::properties::RequestKind;
use dynamomini_wire::relay::SiteLag;
use dynamomini_wire::status::{ChangeStatus, LayoutStatus, NodeStatus, STARTUP_CHECK_PENDING};
use tokio::time::Instant;

use crate::core::Core;
use crate::readiness;

/// The entry of [`NodeStatus::counters`] that holds the ID of the node's Sentinel master. `NodeStatus` is part of
/// the client API, so it cannot gain a field.
pub(crate) const SENTINEL_VOTE: &str = "sentinel_master";

/// Returns the status for the sender of a request. Only other nodes get [`SENTINEL_VOTE`].
pub(crate) async fn status_for(core: &Core, caller: &Identity) -> NodeStatus {
    let mut status = status(core).await;
    if let (Identity::Node(_), Some(master)) = (caller, *core.sentinel_vote.lock()) {
        status.counters.push((SENTINEL_VOTE.to_owned(), master.0));
    }
    status
}

/// Returns this node's current status.
pub(crate) async fn status(core: &Core) -> NodeStatus {
    let size = core.replica.size(&core.env).await.unwrap_or_default();
    let view = core.view();
    let (hints_for, hints_counted) = core.replica.hint_budget().report(core.id, &core.view(), core.env.wall_ms());

    NodeStatus {
        node: view.info().node.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_s: core.started.elapsed().as_secs(),
        engine: core.replica.engine_name().to_owned(),
        epoch: core.replica.epoch(),
        health: health(core),
        keys: size.keys.saturating_sub(size.system),
        bytes: size.footprint,
        hints: core.replica.hint_budget().total(),
        peers: core.peers.status(&view),
        counters: core.meters.counters().map(|(name, _, count)| (name.to_owned(), count.get())).to_vec(),
        process: core.process.host.usage(),
        connections: u64::try_from(core.peers.endpoint().open_connections()).unwrap_or(u64::MAX),
        in_flight: core.meters.requests_in_flight.get() as u64,
        not_ready: readiness::not_ready_reasons(core),
        requests: non_empty(RequestKind::ALL.map(|kind| (kind.label(), core.meters.requests(kind).read()))),
        gossip: core.gossip.summary().await,
        storage: non_empty(StorageCall::ALL.map(|call| (call.label(), core.meters.storage(call).read()))),
        sync: sync::status(&core.repairer),
        hints_for,
        hints_counted,
        layout: layout(core),
    }
}

/// Returns the members as this node sees them.
pub(crate) async fn members(base: &NodeHandles) -> Result<MembersReport, ServeError> {
    base.gossip.full_report().await
}

/// Returns this node's layout version, and its remaining work in any ownership change.
pub(crate) fn layout(core: &Core) -> LayoutStatus {
    let view = core.view();
    let change = view.layout().next.as_ref().map(|next| ChangeStatus {
        since: next.since,
        stage: next.stage,
        what: view.layout().differences().iter().map(Change::describe).collect(),
        copies_left: tasks::copies_left(&core.rebalancer),
    });
    LayoutStatus::new(view.version(), change)
}

/// Returns how far each other site is behind this node's site, as far as this node knows.
///
/// A member that has failed may hold writes that it has not delivered. Their number is unknown, but a site counts as
/// behind from that failure until anti-entropy has compared this node's partitions with that site.
pub(crate) fn site_lag(core: &Core) -> Vec<SiteLag> {
    let view = core.view();
    let local = view.others().filter(|node| !view.is_remote(*node));
    let failures: Vec<Instant> = local.filter_map(|node| core.peers.latest_failure(node)).collect();

    let mut lags = core.coordinator.site_lag();
    for lag in lags.iter_mut().filter(|_| !failures.is_empty()) {
        let peers = view.others().filter(|peer| view.remote_site(*peer) == Some(&lag.site));
        let mut peers: Vec<(NodeId, Instant)> =
            peers.filter_map(|peer| Some((peer, sync::unverified_since(&core.repairer, peer)?))).collect();
        // A node of that site that is down does not make the site lag, as long as others can be compared.
        let is_connected = |(peer, _): &(NodeId, Instant)| core.peer(*peer).is_connected();
        if peers.iter().any(is_connected) {
            peers.retain(is_connected);
        }
        let unverified = failures.iter().filter(|failure| peers.iter().any(|(_, since)| since < *failure));
        lag.oldest_ms = unverified.map(|failure| millis(failure.elapsed())).fold(lag.oldest_ms, u64::max);
    }
    lags
}

/// Returns the distributions that have samples.
fn non_empty<const N: usize>(distributions: [(&str, Distribution); N]) -> Vec<(String, Distribution)> {
    let non_empty = distributions.into_iter().filter(|(_, distribution)| distribution.count() > 0);
    non_empty.map(|(name, distribution)| (name.to_owned(), distribution)).collect()
}

/// Returns the storage health as one word, followed by the reason unless it is `ok`.
pub(crate) fn health(base: &NodeHandles) -> String {
    let health = base.replica.health();
    let status = base.replica.health_status();
    let state = status.as_str();
    if status == StorageHealth::CatchingUp {
        return format!("{state}: {}", base.replica.gate().catching_up().unwrap_or(STARTUP_CHECK_PENDING));
    }
    match health {
        Health::Ok => state.to_owned(),
        Health::Slow { average } => format!("{state}: {} ms per call", average.as_millis()),
        Health::ReadOnly { reason } | Health::LosingData { reason } | Health::Down { reason } => {
            format!("{state}: {reason}")
        }
    }
}
