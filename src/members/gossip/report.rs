//! The members as this node sees them, for whoever asks.

use std::time::Duration;

use crate::env::millis;
use crate::layout::Layout;
use crate::members::gossip::Gossip;
use crate::members::gossip::orders::Order;
use crate::members::gossip::portrait::Portrait;
use crate::swim::{ClusterState, Counters, Record, Seen, Standing};
use crate::types::{NodeId, NodeName};
use crate::wire::gossip::{MemberState, MemberStatus, MembersReport};
use crate::wire::rpc::ServeError;

/// Another member as gossip has it.
#[derive(Debug, Clone)]
pub(crate) struct Sight {
    pub(crate) node: NodeId,
    pub(crate) state: MemberState,
    /// For how many milliseconds it has been in that state.
    pub(crate) since_ms: u64,
    /// Probes in turn that it answered by detours only.
    pub(crate) detours: u32,
    /// For how many milliseconds no datagram came from it.
    pub(crate) silent_ms: u64,
}

/// What gossip has of the others, and what this node tells them of itself.
#[derive(Debug, Default)]
pub(crate) struct Sights {
    pub(crate) quic: String,
    pub(crate) gossip: String,
    pub(crate) others: Vec<Sight>,
}

/// The word for a state.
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

/// The part of a node in owning data; of one without a role, what it says itself.
pub(crate) fn part(layout: &Layout, name: &NodeName, said: ClusterState) -> ClusterState {
    let next = layout.next.as_ref().map(|next| next.placement.has(name));
    match (layout.current.has(name), next) {
        (true, None | Some(true)) => ClusterState::Active,
        (true, Some(false)) => ClusterState::Leaving,
        (false, Some(true)) => ClusterState::Joining,
        // It was removed while it was away, and has not heard of it.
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

    /// Everything about the members. Their part in owning data is what this node's layout says, whatever they have
    /// heard.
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

    /// The others in short. `None` while gossip does not answer.
    pub(crate) async fn sights(&self) -> Option<Sights> {
        let portrait = self.portrait().await.ok()?;
        let ago = |then: Duration| millis(portrait.now.saturating_sub(then));
        let sight = |seen: &Seen| Sight {
            node: seen.node,
            state: state_of(seen.standing),
            since_ms: ago(seen.since),
            detours: seen.detours,
            // One that came back is given time.
            silent_ms: ago(seen.heard.map_or(seen.since, |heard| heard.max(seen.since))),
        };

        let others = portrait.members.iter().map(sight).collect();
        Some(Sights { quic: portrait.own.quic.clone(), gossip: portrait.own.gossip.to_string(), others })
    }

    /// Alive and known members, for a line in the status.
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
