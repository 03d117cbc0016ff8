//! Detects members that are down, flapping, unreachable or not ready.

use dynamomini_model::connect_failure::ConnectFailureCause;
use dynamomini_model::types::NodeName;
use dynamomini_wire::examine::{ConnectFailure, NodeReport, NotReadyCause, PeerReport};
use dynamomini_wire::gossip::MemberState;

use crate::format::{duration, names, verb};
use crate::{Finding, Kind, ProcessState, QueryResult, Severity, responders};

/// A member counts as flapping if one peer has lost contact with it at least this many times in the last 30 minutes.
const FLAP_THRESHOLD: u32 = 3;
/// A peer is reported as unreachable only after this much time. Reconnecting after a restart takes a moment.
pub(super) const UNREACHABLE_MS: u64 = 10_000;
/// The absence from which the remedy says when a member becomes out of date. A restart takes less time.
const LASTING_ABSENCE_MS: u64 = 60_000;

/// The other members' observations of one member.
struct Observations<'a> {
    /// The number of other members that responded.
    others: usize,
    /// The observers that report something unusual about the member, with their observations.
    observers: Vec<(&'a NodeName, &'a PeerReport)>,
}

impl<'a> Observations<'a> {
    fn new(node: &NodeName, queries: &'a [QueryResult]) -> Self {
        let others = || responders(queries).filter(|(query, _)| query.node != *node);
        let observation = |(query, report): (&'a QueryResult, &'a NodeReport)| {
            Some((&query.node, report.peers.iter().find(|peer| peer.name == *node)?))
        };
        Self { others: others().count(), observers: others().filter_map(observation).collect() }
    }

    fn down_or_left(&self) -> Vec<(&'a NodeName, &'a PeerReport)> {
        let down_or_left =
            |observation: &PeerReport| matches!(observation.state, MemberState::Failed | MemberState::Left);
        self.observers.iter().copied().filter(|(_, observation)| down_or_left(observation)).collect()
    }

    fn connect_failures(&self) -> Vec<(&'a NodeName, &'a ConnectFailure)> {
        self.observers
            .iter()
            .filter_map(|(observer, observation)| Some((*observer, observation.connect_failure.as_ref()?)))
            .collect()
    }

    /// Returns whether all other members that responded see this member as alive in gossip, but have been failing to
    /// connect to it for at least `UNREACHABLE_MS`.
    fn is_cut_off(&self) -> bool {
        let is_persistent = |observation: &PeerReport| {
            observation.connect_failure.as_ref().is_some_and(|unreached| unreached.duration_ms >= UNREACHABLE_MS)
        };
        let failing = self
            .observers
            .iter()
            .filter(|(_, observation)| observation.state == MemberState::Alive && is_persistent(observation));
        self.others > 0 && failing.count() == self.others
    }
}

/// Finds members that are down, and members that no peer can reach. Also reports members that seem healthy to their
/// peers but did not return a health report.
pub(super) fn find(queries: &[QueryResult]) -> Vec<Finding> {
    queries.iter().filter_map(|query| diagnose_member(query, queries)).collect()
}

fn diagnose_member(query: &QueryResult, queries: &[QueryResult]) -> Option<Finding> {
    let node = &query.node;
    let observations = Observations::new(&query.node, queries);
    let down_or_left = observations.down_or_left();
    let connect_failures = observations.connect_failures();
    let too_old = connect_failures.iter().find(|(_, failure)| failure.cause == ConnectFailureCause::OldRelease);
    if let Some((observer, failure)) = too_old {
        return Some(Finding {
            kind: Kind::AddressUnreachable,
            severity: Severity::Critical,
            nodes: vec![node.clone()],
            summary: format!("{node} runs a release that is too old for this cluster"),
            evidence: format!("{observer} rejects it: {}", failure.error),
            remedy: "upgrade one release at a time, as the upgrade guide describes".to_owned(),
        });
    }
    // Require a strict majority. If only half of the other members consider this member down, those observers may
    // themselves be cut off by a network partition.
    let has_failed = matches!(query.process, Some(ProcessState::Exited | ProcessState::Frozen));
    if query.report.is_err() && (has_failed || 2 * down_or_left.len() > observations.others) {
        return Some(down(node, query.process, &down_or_left, &connect_failures));
    }
    // A member that returned a health report is reported as cut off only if two conditions hold. First, it has not just
    // restarted. Second, a majority of all members has considered it down for at least `UNREACHABLE_MS`.
    let has_run_long = query.report.as_ref().is_ok_and(|report| report.uptime_s >= UNREACHABLE_MS / 1_000);
    let lasting =
        down_or_left.iter().filter(|(_, peer)| peer.state == MemberState::Failed && peer.since_ms >= UNREACHABLE_MS);
    if has_run_long && 2 * lasting.count() > queries.len() {
        return Some(down(node, Some(ProcessState::Running), &down_or_left, &connect_failures));
    }
    // If only two nodes responded, either of them could be the one that is cut off.
    if observations.is_cut_off() && (observations.others > 1 || query.report.is_err()) {
        return Some(address_unreachable(node, &connect_failures));
    }
    let reason = query.report.as_ref().err()?;
    let evidence = match observations.others - connect_failures.len() {
        0 => reason.clone(),
        others => format!(
            "{reason}; {others} of the other members {} not reported a problem with it",
            verb(others, "has", "have")
        ),
    };
    Some(Finding {
        kind: Kind::QueryFailed,
        severity: Severity::Warning,
        nodes: vec![node.clone()],
        summary: format!("failed to get a health report from {node}"),
        evidence,
        remedy: format!(
            "try again in a few seconds, when the members will have noticed a failure; if this persists, open the UDP \
             port of {node} to the host that runs this check, or see the node's log"
        ),
    })
}

fn down(
    node: &NodeName,
    process: Option<ProcessState>,
    down_or_left: &[(&NodeName, &PeerReport)],
    connect_failures: &[(&NodeName, &ConnectFailure)],
) -> Finding {
    let since = duration(down_or_left.iter().map(|(_, observation)| observation.since_ms).max().unwrap_or(0));
    let observers = names(down_or_left.iter().map(|(observers, _)| *observers));
    let graceful =
        !down_or_left.is_empty() && down_or_left.iter().all(|(_, observation)| observation.state == MemberState::Left);
    let mut evidence = match graceful {
        true => format!("it notified {observers} of its shutdown {since} ago"),
        false if down_or_left.is_empty() => "the other members have not declared it down yet".to_owned(),
        false => format!("{observers} {} considered it down for {since}", verb(down_or_left.len(), "has", "have")),
    };
    if let Some((_, ConnectFailure { address, error, .. })) = connect_failures.first() {
        evidence += &if error.contains(address) {
            format!("; {error}")
        } else {
            format!("; connections to its address {address} fail ({error})")
        };
    }
    let replace = format!(
        "If its disk is lost, start it with an empty one. If its host is lost, start a new node and run \
         `dynamomini cluster replace {node} NEW`, or continue without it with `dynamomini cluster remove {node}`"
    );
    let is_rejected = connect_failures.iter().any(|(_, failure)| failure.cause == ConnectFailureCause::Certificate);
    let (summary, observed, remedy) = match process {
        _ if graceful => ("was stopped", "", format!("start it again. {replace}")),
        Some(ProcessState::Running) | None if is_rejected => (
            "is cut off from the other members by a certificate problem",
            "",
            format!(
                "give it a valid certificate, with a new key if the old one was revoked. If it should stay out of the \
                 cluster, run `dynamomini cluster remove {node}`"
            ),
        ),
        Some(ProcessState::Exited) => (
            "is down",
            "; its admin port refuses connections, so the process has exited",
            format!("check its log for the cause, and restart it. {replace}"),
        ),
        Some(ProcessState::Frozen) => (
            "is frozen",
            "; its admin port accepts connections but does not respond",
            "resume the process with `kill -CONT PID` if a signal stopped it; otherwise, restart it".to_owned(),
        ),
        Some(ProcessState::Running) => (
            "is running, but cut off from the other members",
            "; its process responds to this check",
            "open its QUIC and gossip UDP ports in both directions, in all firewalls between the members".to_owned(),
        ),
        None => (
            "is down",
            "",
            format!(
                "check whether its process has exited, is frozen or is behind a firewall, and restore it. {replace}"
            ),
        ),
    };
    Finding {
        kind: Kind::MemberDown,
        severity: Severity::Critical,
        nodes: vec![node.clone()],
        summary: format!("{node} {summary}"),
        evidence: evidence + observed,
        remedy,
    }
}

/// Tells the operator when the only member that is down may be recorded as out of date. The reports include neither the
/// settings nor the memory use that decide this, so the remedy gives the rule. The finding about blocked tombstones has
/// the remaining time.
pub(super) fn warn_of_long_absence(queries: &[QueryResult], findings: &mut [Finding]) {
    // The others must be a majority, and only one member can be out of date.
    if queries.len() < 3 || findings.iter().any(|finding| finding.kind == Kind::MemberOutOfDate) {
        return;
    }
    let mut down = findings.iter_mut().filter(|finding| finding.kind == Kind::MemberDown);
    let Some(finding) = down.next() else { return };
    let is_lasting = |node: &NodeName| {
        let observers = Observations::new(node, queries).down_or_left();
        observers.iter().any(|(_, observation)| observation.since_ms >= LASTING_ABSENCE_MS)
    };
    if down.next().is_none() && finding.nodes.iter().all(is_lasting) {
        finding.remedy.push_str(
            ". After storage.out_of_date_after_ms (6 hours by default), or after storage.reap_after_ms (10 minutes) if \
             memory is low, it may be recorded as out of date, and then discards the writes that only it has",
        );
    }
}

fn address_unreachable(node: &NodeName, connect_failures: &[(&NodeName, &ConnectFailure)]) -> Finding {
    let (_, first) = connect_failures[0];
    let observers = names(connect_failures.iter().map(|(observers, _)| *observers));
    let longest = connect_failures.iter().map(|(_, unreached)| unreached.duration_ms).max().unwrap_or(0);
    Finding {
        kind: Kind::AddressUnreachable,
        severity: Severity::Critical,
        nodes: vec![node.clone()],
        summary: format!("{node} is running, but unreachable at its advertised address"),
        evidence: format!(
            "{observers} tried to connect to {} for {}: {}",
            first.address,
            duration(longest),
            first.error
        ),
        remedy: format!("correct advertise.quic of {node}, or open that UDP port in its firewall"),
    }
}

/// Finds flapping members. Members in `diagnosed` are skipped because they already have a finding.
pub(super) fn flapping(queries: &[QueryResult], diagnosed: &[NodeName]) -> Vec<Finding> {
    let flaps = |query: &QueryResult| {
        let node = &query.node;
        let observations = Observations::new(&query.node, queries);
        let (observer, observation) =
            observations.observers.iter().max_by_key(|(_, observation)| observation.losses)?;
        let uptime = query.report.as_ref().map_or(0, |report| report.uptime_s);
        (observation.losses >= FLAP_THRESHOLD && !diagnosed.contains(node)).then(|| Finding {
            kind: Kind::MemberFlaps,
            severity: Severity::Warning,
            nodes: vec![node.clone()],
            summary: format!("{node} is flapping"),
            evidence: format!(
                "{observer} lost contact with it {} times in the last 30 minutes; its uptime is {}",
                observation.losses,
                duration(uptime * 1_000)
            ),
            remedy: "check its log and its host's journal for restarts, such as out-of-memory kills; if it did not \
                 restart, check its network"
                .to_owned(),
        })
    };
    queries.iter().filter_map(flaps).collect()
}

/// Finds members that are not ready, except those in `explained`, which already have a critical finding.
pub(super) fn not_ready(queries: &[QueryResult], explained: &[NodeName]) -> Vec<Finding> {
    let unready =
        responders(queries).filter(|(query, report)| !report.not_ready.is_empty() && !explained.contains(&query.node));
    let finding = |(query, report): (&QueryResult, &NodeReport)| Finding {
        kind: Kind::NotReady,
        severity: Severity::Critical,
        nodes: vec![query.node.clone()],
        summary: format!("{} is not ready", query.node),
        evidence: report.not_ready_texts().join("; "),
        remedy: not_ready_remedy(report),
    };
    unready.map(finding).collect()
}

fn not_ready_remedy(report: &NodeReport) -> String {
    if report.is_not_ready_because(NotReadyCause::Removed) {
        let node = &report.node;
        return format!(
            "stop it once `dynamomini members` shows it as removed, or add it again with `dynamomini cluster join {node}`"
        );
    }
    // `accept-loss` only ends the wait for other members.
    if !report.not_ready.iter().any(|reason| reason.waits_for_members) {
        return "wait if the node is starting or catching up, and otherwise correct the cause named above; the node then becomes ready automatically".to_owned();
    }
    "start the members that it waits for; if one of them is permanently lost, replace or remove it, or give up the writes \
     that only it has with `dynamomini accept-loss --config FILE --node-data-dir DIR` on the waiting node's host"
        .to_owned()
}
