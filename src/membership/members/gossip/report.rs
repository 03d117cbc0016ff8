//! Membership reports for status requests and diagnostics.

use std::time::Duration;

use crate::common::env::millis;
use crate::membership::members::gossip::Gossip;
use crate::membership::members::gossip::orders::Order;
use crate::membership::members::gossip::portrait::Portrait;
use crate::membership::swim::{ClusterState, Counters, Record, Seen, Standing};
use crate::model::types::{NodeId, NodeName};
use crate::placement::layout::Layout;
use crate::wire::gossip::{MemberState, MemberStatus, MembersReport};
use crate::wire::rpc::ServeError;

/// A summary of gossip's view of one peer.
#[derive(Debug, Clone)]
pub(crate) struct Sight {
    pub(crate) node: NodeId,
    pub(crate) state: MemberState,
    /// Milliseconds since the peer entered `state`.
    pub(crate) since_ms: u64,
    /// Number of consecutive probes that were answered only through a relay or a stream.
    pub(crate) detours: u32,
    /// Milliseconds since the peer's last datagram or state change, whichever is later.
    pub(crate) silent_ms: u64,
}

/// The local node's advertised addresses, and a summary of each peer.
#[derive(Debug, Default)]
pub(crate) struct Sights {
    pub(crate) quic: String,
    pub(crate) gossip: String,
    pub(crate) others: Vec<Sight>,
}

/// Converts a liveness status to its wire representation.
pub(crate) fn state_of(standing: Standing) -> MemberState {
    match standing {
        Standing::Alive => MemberState::Alive,
        Standing::Suspect => MemberState::Suspect,
        Standing::Failed => MemberState::Failed,
        Standing::Left => MemberState::Left,
    }
}

fn part_word(state: ClusterState) -> &'static str {
    match state {
        ClusterState::Joining => "joining",
        ClusterState::Active => "active",
        ClusterState::Leaving => "leaving",
        ClusterState::Removed => "removed",
    }
}

/// Returns a node's data ownership phase according to the layout. For a node without a role, uses the phase that the
/// node reported (`said`).
pub(crate) fn part(layout: &Layout, name: &NodeName, said: ClusterState) -> ClusterState {
    let next = layout.next.as_ref().map(|next| next.placement.has(name));
    match (layout.current.has(name), next) {
        (true, None | Some(true)) => ClusterState::Active,
        (true, Some(false)) => ClusterState::Leaving,
        (false, Some(true)) => ClusterState::Joining,
        // The node was removed while it was offline, and does not know yet.
        (false, _) if said == ClusterState::Active => ClusterState::Removed,
        (false, _) => said,
    }
}

fn status(record: &Record, state: MemberState, since: Duration, rtt: Option<Duration>) -> MemberStatus {
    MemberStatus {
        name: record.name.clone(),
        state,
        since_ms: millis(since),
        ownership: part_word(record.state).to_owned(),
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
    async fn portrait(&self) -> Result<Portrait, ServeError> {
        let portrait = self.ask(Order::Portrait).await;
        portrait.ok_or_else(|| {
            let why = match self.begun.is_cancelled() {
                true => "gossip does not answer now",
                false => "gossip has not begun: does this node's advertised gossip address resolve?",
            };
            ServeError::Unavailable(why.to_owned())
        })
    }

    /// Builds the full membership report. The ownership phases of peers come from the local layout, even if their own
    /// records lag behind it.
    pub(crate) async fn report(&self) -> Result<MembersReport, ServeError> {
        let portrait = self.portrait().await?;
        let view = self.views.latest();

        let mut members: Vec<MemberStatus> = portrait
            .members
            .iter()
            .map(|seen| {
                let since = portrait.now.saturating_sub(seen.since);
                let part = part(view.layout(), &seen.record.name, seen.record.state);
                let record = Record { state: part, ..Record::clone(&seen.record) };
                status(&record, state_of(seen.standing), since, seen.rtt)
            })
            .collect();
        members.push(status(&portrait.own, MemberState::Alive, portrait.now, None));
        members.sort_by(|one, other| one.name.cmp(&other.name));

        Ok(MembersReport {
            node: self.name.clone(),
            gossip: true,
            health_factor: portrait.health_factor,
            members,
            counters: self.counters(&portrait.counters),
        })
    }

    /// Returns a summary of each peer, or `None` if the driver does not respond.
    pub(crate) async fn sights(&self) -> Option<Sights> {
        let portrait = self.portrait().await.ok()?;
        let ago = |then: Duration| millis(portrait.now.saturating_sub(then));
        let sight = |seen: &Seen| Sight {
            node: seen.node,
            state: state_of(seen.standing),
            since_ms: ago(seen.since),
            detours: seen.detours,
            // Count from the last state change at the earliest, so that a member that just returned is not silent.
            silent_ms: ago(seen.heard.map_or(seen.since, |heard| heard.max(seen.since))),
        };

        let others = portrait.members.iter().map(sight).collect();
        Some(Sights { quic: portrait.own.quic.clone(), gossip: portrait.own.gossip.to_string(), others })
    }

    /// Returns the numbers of alive and known members, formatted for the status output.
    pub(crate) async fn summary(&self) -> String {
        match self.portrait().await {
            Ok(portrait) => format!("{}/{} alive", portrait.alive(), portrait.members.len() + 1),
            Err(error) => error.to_string(),
        }
    }

    fn counters(&self, swim: &Counters) -> Vec<(String, u64)> {
        let of_swim = [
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
            ("refused_crowded", swim.crowded + swim.records_crowded),
        ];

        let of_notary = [
            ("records_forged", self.notary.forged.get()),
            ("records_without_certificate", self.notary.unknown.get()),
            ("credentials_refused", self.notary.refused.get()),
        ];

        let all = self.tally.list().into_iter().chain(of_swim).chain(of_notary);
        all.map(|(name, count)| (name.to_owned(), count)).collect()
    }
}
