//! Detects members that are down, flapping, unreachable or not ready.

use crate::doctor::words::{names, span, verb};
use crate::doctor::{Answer, Finding, Kind, Severity, well};
use crate::model::types::NodeName;
use crate::wire::examine::{ConnectFailure, NodeReport, PeerReport};
use crate::wire::gossip::MemberState;

/// The number of recent losses at which a member counts as flapping.
const LOSSES: u32 = 3;
/// The time a peer must be unreachable before it is reported. Reconnecting after a restart takes a moment.
pub(super) const UNREACHED_MS: u64 = 10_000;

/// The other members' observations of one member.
struct Sights<'a> {
    /// The number of other members that responded.
    others: usize,
    /// The observers that report something unusual about the member, with their observations.
    of: Vec<(&'a NodeName, &'a PeerReport)>,
}

impl<'a> Sights<'a> {
    fn new(node: &NodeName, answers: &'a [Answer]) -> Self {
        let others = || well(answers).filter(|(answer, _)| answer.node != *node);
        let sight = |(answer, checkup): (&'a Answer, &'a NodeReport)| {
            Some((&answer.node, checkup.peers.iter().find(|peer| peer.name == *node)?))
        };
        Self { others: others().count(), of: others().filter_map(sight).collect() }
    }

    fn gone(&self) -> Vec<(&'a NodeName, &'a PeerReport)> {
        let gone = |sight: &PeerReport| matches!(sight.state, MemberState::Failed | MemberState::Left);
        self.of.iter().copied().filter(|(_, sight)| gone(sight)).collect()
    }

    fn unreached(&self) -> Vec<(&'a NodeName, &'a ConnectFailure)> {
        self.of.iter().filter_map(|(by, sight)| Some((*by, sight.unreached.as_ref()?))).collect()
    }

    /// Returns whether every other responder sees the member as alive in gossip but persistently fails to connect.
    fn is_cut_off(&self) -> bool {
        let is_late =
            |sight: &PeerReport| sight.unreached.as_ref().is_some_and(|unreached| unreached.for_ms >= UNREACHED_MS);
        let missed = self.of.iter().filter(|(_, sight)| sight.state == MemberState::Alive && is_late(sight));
        self.others > 0 && missed.count() == self.others
    }
}

/// Finds members that are down, that no peer can reach, or that only the caller failed to query.
pub(super) fn find(answers: &[Answer]) -> Vec<Finding> {
    answers.iter().filter_map(|answer| lost(answer, answers)).collect()
}

fn lost(answer: &Answer, answers: &[Answer]) -> Option<Finding> {
    let node = &answer.node;
    let sights = Sights::new(&answer.node, answers);
    let gone = sights.gone();
    let unreached = sights.unreached();
    // Require a strict majority: if only half of the others see a failure, they may be the partitioned side.
    if answer.said.is_err() && 2 * gone.len() > sights.others {
        return Some(down(node, &gone, &unreached));
    }
    // If only two nodes responded, either of them could be the one that is cut off.
    if sights.is_cut_off() && (sights.others > 1 || answer.said.is_err()) {
        return Some(silent(node, &unreached));
    }
    let why = answer.said.as_ref().err()?;
    let evidence = match sights.others - unreached.len() {
        0 => why.clone(),
        others => format!("{why}; {others} of the other members {} connected to it", verb(others, "is", "are")),
    };
    Some(Finding {
        kind: Kind::NotAsked,
        severity: Severity::Warning,
        nodes: vec![node.clone()],
        what: format!("{node} could not be asked how it is"),
        evidence,
        remedy: format!(
            "ask again; if it stays so, open the UDP port of {node} for whoever asks, or look into its log"
        ),
    })
}

fn down(node: &NodeName, gone: &[(&NodeName, &PeerReport)], unreached: &[(&NodeName, &ConnectFailure)]) -> Finding {
    let since = span(gone.iter().map(|(_, sight)| sight.since_ms).max().unwrap_or(0));
    let by = names(gone.iter().map(|(by, _)| *by));
    let in_order = gone.iter().all(|(_, sight)| sight.state == MemberState::Left);
    let mut evidence = match in_order {
        true => format!("it told {by} that it ends, {since} ago"),
        false => format!("{by} {} held it dead for {since}", verb(gone.len(), "has", "have")),
    };
    if let Some((_, unreached)) = unreached.first() {
        evidence.push_str(&format!("; nobody answers at its address {} ({})", unreached.address, unreached.why));
    }
    Finding {
        kind: Kind::MemberDown,
        severity: Severity::Critical,
        nodes: vec![node.clone()],
        what: if in_order { format!("{node} was stopped") } else { format!("{node} is down") },
        evidence,
        remedy: format!(
            "start it again; its log says why it ended. If its disk or host is lost: `dynamomini cluster replace {node} NEW`"
        ),
    }
}

fn silent(node: &NodeName, unreached: &[(&NodeName, &ConnectFailure)]) -> Finding {
    let (_, first) = unreached[0];
    let by = names(unreached.iter().map(|(by, _)| *by));
    let longest = unreached.iter().map(|(_, unreached)| unreached.for_ms).max().unwrap_or(0);
    Finding {
        kind: Kind::AddressSilent,
        severity: Severity::Critical,
        nodes: vec![node.clone()],
        what: format!("{node} lives, but nobody answers at the address that it advertises"),
        evidence: format!("{by} tried {} for {}: {}", first.address, span(longest), first.why),
        remedy: format!("correct advertise.quic of {node}, or open that UDP port in its firewall"),
    }
}

/// Finds flapping members. Members in `lost` are skipped because they already have a finding.
pub(super) fn flapping(answers: &[Answer], lost: &[NodeName]) -> Vec<Finding> {
    let flaps = |answer: &Answer| {
        let node = &answer.node;
        let sights = Sights::new(&answer.node, answers);
        let (by, sight) = sights.of.iter().max_by_key(|(_, sight)| sight.losses)?;
        let uptime = answer.said.as_ref().map_or(0, |checkup| checkup.uptime_s);
        (sight.losses >= LOSSES && !lost.contains(node)).then(|| Finding {
            kind: Kind::MemberFlaps,
            severity: Severity::Warning,
            nodes: vec![node.clone()],
            what: format!("{node} comes and goes"),
            evidence: format!(
                "{by} lost it {} times in half an hour; its process has run for {}",
                sight.losses,
                span(uptime * 1_000)
            ),
            remedy:
                "see in its log and its host's journal whether it is ended and started again, for its memory perhaps; \
                     if it runs on, its network drops out"
                    .to_owned(),
        })
    };
    answers.iter().filter_map(flaps).collect()
}

/// Finds members that are not ready, except those in `explained`, which already have a critical finding.
pub(super) fn not_ready(answers: &[Answer], explained: &[NodeName]) -> Vec<Finding> {
    let waits =
        well(answers).filter(|(answer, checkup)| !checkup.not_ready.is_empty() && !explained.contains(&answer.node));
    let finding = |(answer, checkup): (&Answer, &NodeReport)| Finding {
        kind: Kind::NotReady,
        severity: Severity::Critical,
        nodes: vec![answer.node.clone()],
        what: format!("{} cannot do its part", answer.node),
        evidence: checkup.not_ready.join("; "),
        remedy: "it goes by itself when what it waits for is there: bring back the nodes that it misses".to_owned(),
    };
    waits.map(finding).collect()
}
