//! Membership reports for status requests and diagnostics.

use std::time::Duration;

use dynamomini_common::env::millis;
use dynamomini_model::types::{NodeId, NodeName};
use dynamomini_placement::layout::Layout;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::gossip::{MemberState, MemberStatus, MembersReport};

use crate::members::gossip::Gossip;
use crate::members::gossip::command::DriverCommand;
use crate::members::gossip::snapshot::MembershipSnapshot;
use crate::members::peer::PeerState;
use crate::swim::{ClusterState, Counters, Liveness, MemberSnapshot, Record};

/// A summary of gossip's view of one peer.
#[derive(Debug, Clone)]
pub struct PeerSummary {
    pub node: NodeId,
    pub state: MemberState,
    /// Milliseconds since the peer entered `state`.
    pub since_ms: u64,
    /// Number of consecutive probes that the peer answered only through another member or over a QUIC stream, and not
    /// with a direct datagram.
    pub indirect_acks: u32,
    /// Milliseconds since the peer's last datagram or state change, whichever is later.
    pub silent_ms: u64,
}

/// The local node's advertised addresses, and a summary of each peer.
#[derive(Debug, Default)]
pub struct GossipSummary {
    pub quic: String,
    pub gossip: String,
    pub peers: Vec<PeerSummary>,
}

/// Converts a liveness status to its wire representation.
pub(crate) fn state_of(liveness: Liveness) -> MemberState {
    match liveness {
        Liveness::Alive => MemberState::Alive,
        Liveness::Suspect => MemberState::Suspect,
        Liveness::Dead => MemberState::Failed,
        Liveness::Left => MemberState::Left,
    }
}

fn phase_name(state: ClusterState) -> &'static str {
    match state {
        ClusterState::Joining => "joining",
        ClusterState::Active => "active",
        ClusterState::Leaving => "leaving",
        ClusterState::Removed => "removed",
    }
}

/// Returns a node's data ownership phase (joining, active, leaving or removed) according to the layout. If the layout
/// does not include the node, the result is based on the node's self-reported phase.
pub fn ownership_phase(layout: &Layout, name: &NodeName, reported: ClusterState) -> ClusterState {
    let next = layout.next.as_ref().map(|next| next.placement.has(name));
    match (layout.current.has(name), next) {
        (true, None | Some(true)) => ClusterState::Active,
        (true, Some(false)) => ClusterState::Leaving,
        (false, Some(true)) => ClusterState::Joining,
        // The node still reports itself as active, so it was removed while it was offline and has not learned of that
        // yet.
        (false, _) if reported == ClusterState::Active => ClusterState::Removed,
        (false, _) => reported,
    }
}

/// Checks whether a node counts towards the size of the cluster: it is in the layout, or is running and waits to join.
fn is_counted(layout: &Layout, member: &MemberStatus) -> bool {
    let is_running = matches!(member.state, MemberState::Alive | MemberState::Suspect);
    let is_waiting = is_running && member.ownership == phase_name(ClusterState::Joining);
    is_waiting || layout.current.has(&member.name) || layout.last_placement().has(&member.name)
}

fn status(record: &Record, state: MemberState, since: Duration, rtt: Option<Duration>) -> MemberStatus {
    MemberStatus {
        name: record.name.clone(),
        state,
        since_ms: millis(since),
        ownership: phase_name(record.state).to_owned(),
        quic: record.quic.clone(),
        gossip: record.gossip.to_string(),
        zone: record.zone.to_string(),
        weight: record.weight,
        storage: record.storage.as_str().to_owned(),
        software: record.software.clone(),
        protocol: record.protocol,
        rtt_us: rtt.and_then(|rtt| u64::try_from(rtt.as_micros()).ok()),
        clock_offset_ms: record.clock_offset_ms,
        certificate_expires_s: record.certificate.expires_s,
        config: record.config,
        incarnation: record.incarnation,
        admin: record.admin.clone(),
    }
}

impl Gossip {
    async fn snapshot(&self) -> Result<MembershipSnapshot, ServeError> {
        let snapshot = self.call(DriverCommand::Snapshot).await;
        snapshot.ok_or_else(|| {
            let reason = match self.running.is_cancelled() {
                true => "gossip is not responding",
                false => "gossip has not started; check that advertise.gossip resolves",
            };
            ServeError::Unavailable(reason.into())
        })
    }

    /// Lists the nodes that gossip knows. The ownership phase of each peer is taken from the local layout, because the
    /// phase in the peer's own record may be outdated.
    pub async fn report(&self) -> Result<MembersReport, ServeError> {
        let snapshot = self.snapshot().await?;
        let view = self.views.latest();

        let mut members: Vec<MemberStatus> = snapshot
            .members
            .iter()
            .map(|member| {
                let since = snapshot.now.saturating_sub(member.since);
                let phase = ownership_phase(view.layout(), &member.record.name, member.record.state);
                let record = Record { state: phase, ..Record::clone(&member.record) };
                status(&record, state_of(member.liveness), since, member.rtt)
            })
            .collect();
        members.push(status(&snapshot.own, MemberState::Alive, snapshot.now, None));
        members.sort_by(|one, other| one.name.cmp(&other.name));

        Ok(MembersReport {
            node: self.name.clone(),
            gossip: true,
            health_factor: snapshot.health_factor,
            members,
            counters: self.counters(&snapshot.counters),
        })
    }

    /// Like [`Self::report`], but also lists the members of the layout that gossip has never reached. Such a member has
    /// no gossip address, and is suspect if it is connected.
    pub async fn full_report(&self) -> Result<MembersReport, ServeError> {
        let mut report = self.report().await?;
        let view = self.views.latest();
        for (node, member) in view.members() {
            let Err(index) = report.members.binary_search_by(|known| known.name.cmp(&member.name)) else { continue };
            let is_down = self.peers.snapshot(*node).state() == PeerState::Down;
            let unseen = MemberStatus {
                name: member.name.clone(),
                state: if is_down { MemberState::Failed } else { MemberState::Suspect },
                since_ms: self.peers.disconnection(*node).map_or(millis(self.now()), |failure| failure.duration_ms),
                ownership: phase_name(ownership_phase(view.layout(), &member.name, ClusterState::Active)).to_owned(),
                quic: member.quic.clone(),
                gossip: String::new(),
                zone: member.zone.to_string(),
                weight: member.weight,
                storage: "unknown".to_owned(),
                software: String::new(),
                protocol: 0,
                rtt_us: None,
                clock_offset_ms: None,
                certificate_expires_s: 0,
                config: 0,
                incarnation: 0,
                admin: None,
            };
            report.members.insert(index, unseen);
        }
        Ok(report)
    }

    /// Like [`Self::full_report`], with only the nodes that [count](is_counted).
    pub async fn counted_report(&self) -> Result<MembersReport, ServeError> {
        let mut report = self.full_report().await?;
        let view = self.views.latest();
        report.members.retain(|member| is_counted(view.layout(), member));
        Ok(report)
    }

    /// Returns a summary of each peer, or `None` if the driver does not respond.
    pub async fn peer_summaries(&self) -> Option<GossipSummary> {
        let snapshot = self.snapshot().await.ok()?;
        let ago = |then: Duration| millis(snapshot.now.saturating_sub(then));
        let summarize = |member: &MemberSnapshot| PeerSummary {
            node: member.node,
            state: state_of(member.liveness),
            since_ms: ago(member.since),
            indirect_acks: member.indirect_acks,
            // Count the silence from the last state change if that is later than the last datagram. A member that has
            // just come back is then not reported as silent.
            silent_ms: ago(member.last_heard.map_or(member.since, |heard| heard.max(member.since))),
        };

        let peers = snapshot.members.iter().map(summarize).collect();
        Some(GossipSummary { quic: snapshot.own.quic.clone(), gossip: snapshot.own.gossip.to_string(), peers })
    }

    fn counters(&self, swim: &Counters) -> Vec<(String, u64)> {
        let swim_counters = [
            ("probes", swim.probes),
            ("probes_failed", swim.probes_failed),
            ("probes_relayed", swim.probes_relayed),
            ("probes_streamed", swim.probes_streamed),
            ("accusations", swim.accusations),
            ("refutations", swim.refutations),
            ("declared", swim.declared),
            ("syncs", swim.syncs),
            ("pauses", swim.pauses),
            ("damped", swim.damped),
            ("refused_malformed", swim.malformed + swim.oversized + swim.syncs_malformed + swim.records_malformed),
            ("refused_other_cluster", swim.other_cluster),
            ("refused_unknown", swim.unknown),
            ("refused_stale", swim.stale),
            ("refused_crowded", swim.overloaded + swim.records_table_full),
        ];

        let signer_counters = [
            ("records_forged", self.signer.forged.get()),
            ("records_without_certificate", self.signer.unknown.get()),
            ("credentials_refused", self.signer.rejected.get()),
        ];

        let all = self.traffic.list().into_iter().chain(swim_counters).chain(signer_counters);
        all.map(|(name, count)| (name.to_owned(), count)).collect()
    }
}
