//! Builds this node's report.

use std::collections::BTreeMap;

use dynamomini_common::meter::Distribution;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::gossip::{GossipSummary, PeerSummary};
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::NodeId;
use dynamomini_ownership::tasks;
use dynamomini_placement::layout::Change;
use dynamomini_repair::sync;
use dynamomini_replica::stats::StorageCall;
use dynamomini_storage::Health;
use dynamomini_wire::examine::{
    Membership, NEVER_HEARD_MS, NodeReport, NodeStats, OutOfDateMember, PeerReport, ReportScope, StorageState,
};
use dynamomini_wire::gossip::MemberState;
use dynamomini_wire::properties::RequestKind;
use dynamomini_wire::status::{ChangeStatus, LayoutStatus, STARTUP_CHECK_PENDING};

use crate::core::Core;
use crate::examine::details::details;
use crate::readiness;

/// The number of consecutive indirect gossip probes at which a member is reported as having a problem. A probe is
/// indirect if the response arrived only through another member or over a QUIC stream, instead of in a direct datagram.
const INDIRECT_PROBES_MIN: u32 = 3;

/// Builds the fields of the report that belong to `scope`.
pub(crate) async fn report(core: &Core, scope: ReportScope) -> NodeReport {
    if scope == ReportScope::Readiness {
        return readiness_report(core);
    }

    // The store may take seconds to respond, so everything else is read afterwards.
    let size = core.replica.size(&core.env).await.unwrap_or_default();
    let GossipSummary { quic, gossip, peers: summaries } = core.gossip.peer_summaries().await.unwrap_or_default();
    let view = core.view();
    let health = core.replica.health_status();
    let out_of_date = view.catalog().out_of_date.filter(|entry| view.members().contains_key(&entry.member));
    let mut report = NodeReport {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_s: core.started.elapsed().as_secs(),
        quic,
        gossip,
        storage: StorageState {
            engine: core.replica.engine_name().to_owned(),
            health,
            reason: health_reason(core, health),
            has_deleted_file: core.replica.has_deleted_file(),
            keys: size.keys.saturating_sub(size.system),
            bytes: size.footprint,
        },
        hints: core.replica.hint_budget().total(),
        peers: peers(core, summaries),
        catalog_version: Some(view.catalog().version),
        out_of_date: out_of_date
            .map(|entry| OutOfDateMember { name: view.name_of(entry.member), is_returning: entry.is_returning }),
        accepted_findings: core.process.accepted_findings.iter().map(|kind| kind.as_str().to_owned()).collect(),
        ..readiness_report(core)
    };

    if scope == ReportScope::Health {
        report.details = Box::pin(details(core)).await;
    } else {
        report.stats = stats(core).await;
    }
    report
}

fn readiness_report(core: &Core) -> NodeReport {
    let sentinel_master = *core.sentinel_vote.lock();
    let redis_routes = core.route_check.own.get().cloned();
    NodeReport {
        not_ready: readiness::not_ready(core),
        sentinel_master,
        redis_routes,
        ..NodeReport::new(core.own_name())
    }
}

async fn stats(core: &Core) -> NodeStats {
    let membership = match core.gossip.counted_report().await {
        Ok(report) => Membership::count(&report.members),
        Err(error) => Membership::Unknown(error.to_string()),
    };
    let view = core.view();
    let (hints_for, hints_counted) = core.replica.hint_budget().report(core.id, &view, core.env.wall_ms());

    NodeStats {
        epoch: core.replica.epoch().0,
        peers: core.peers.status(&view),
        membership,
        counters: core.meters.counters().map(|(name, _, count)| (name.to_owned(), count.get())).to_vec(),
        process: core.process.host.usage(),
        connections: u64::try_from(core.peers.endpoint().open_connections()).unwrap_or(u64::MAX),
        in_flight: core.meters.requests_in_flight.get() as u64,
        requests: non_empty(RequestKind::ALL.map(|kind| (kind.label(), core.meters.requests(kind).read()))),
        storage: non_empty(StorageCall::ALL.map(|call| (call.label(), core.meters.storage(call).read()))),
        sync: sync::status(&core.repairer),
        hints_for,
        hints_counted,
        layout: layout(core),
    }
}

/// Returns the distributions that have samples.
fn non_empty<const N: usize>(distributions: [(&str, Distribution); N]) -> Vec<(String, Distribution)> {
    let non_empty = distributions.into_iter().filter(|(_, distribution)| distribution.count() > 0);
    non_empty.map(|(name, distribution)| (name.to_owned(), distribution)).collect()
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

/// Returns the reason for the store's health, which is empty for a healthy store.
fn health_reason(base: &NodeHandles, health: StorageHealth) -> String {
    if health == StorageHealth::CatchingUp {
        return base.replica.gate().catching_up().unwrap_or(STARTUP_CHECK_PENDING).to_owned();
    }
    match base.replica.health() {
        Health::Ok => String::new(),
        Health::Slow { average } => format!("{} ms per call", average.as_millis()),
        Health::ReadOnly { reason } | Health::LosingData { reason } | Health::Down { reason } => reason.to_string(),
    }
}

/// Returns the peers that have a problem. If gossip has no summary for a peer, the peer's state is derived from the
/// connection to it.
fn peers(base: &NodeHandles, summaries: Vec<PeerSummary>) -> Vec<PeerReport> {
    let view = base.view();
    let summaries: BTreeMap<NodeId, PeerSummary> =
        summaries.into_iter().map(|report_peer| (report_peer.node, report_peer)).collect();
    let report_peer = |node: NodeId| {
        let unreached = base.peers.disconnection(node);
        let from_connection_state = || PeerSummary {
            node,
            state: if unreached.is_some() { MemberState::Failed } else { MemberState::Alive },
            since_ms: unreached.as_ref().map_or(0, |disconnection| disconnection.duration_ms),
            indirect_acks: 0,
            silent_ms: NEVER_HEARD_MS,
        };

        let PeerSummary { state, since_ms, indirect_acks: detours, silent_ms, .. } =
            summaries.get(&node).cloned().unwrap_or_else(from_connection_state);
        let losses = base.peers.recent_failures(node);
        let is_healthy = state == MemberState::Alive
            && unreached.is_none()
            && losses == 0
            && detours < INDIRECT_PROBES_MIN
            && silent_ms != NEVER_HEARD_MS;
        let name = view.name_of(node);
        (!is_healthy).then_some(PeerReport {
            name,
            state,
            since_ms,
            connect_failure: unreached,
            losses,
            indirect_probes: detours,
            silent_ms,
        })
    };

    // Only members of the layout are reported. Other nodes own no data, so their failure does not matter.
    view.others().filter_map(report_peer).collect()
}
