//! Converts a [`NodeReport`] to and from the messages of protocol 5, which 0.5.0 speaks.
//!
//! Those messages divide a report into a [`NodeStatus`] and four other replies, and encode some states as English text.
//! No other module parses that text. This module can be deleted when 0.5.0 is no longer supported.

use dynamomini_model::connect_failure::ConnectFailureCause;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{Namespace, NodeId, NodeName, Site};
use serde::{Deserialize, Serialize};

use super::report::{
    AlertKind, CertificateExpiry, ConnectFailure, ConnectionState, DiskSpace, FailingJob, LinkReport, Membership,
    NEVER_HEARD_MS, NodeDetails, NodeReport, NodeStats, NotReady, NotReadyCause, OpenFiles, OutOfDateMember,
    PeerConnection, PeerReport, QuotaUsage, RedisLimitation, RepairState, SiblingWarning, StorageAlert, StorageState,
};
use super::{ExamineReply, ExamineRequest};
use crate::gossip::{MemberState, MemberStatus};
use crate::status::{CONVERSION_PENDING, NodeStatus, PeerStatus, STARTUP_CHECK_PENDING};
use crate::tasks::Task;

/// The requests that complete the reply to [`ExamineRequest::Node`].
pub const SUPPLEMENTS: [ExamineRequest; 3] =
    [ExamineRequest::Tombstones, ExamineRequest::Details, ExamineRequest::Load];

/// The entry of [`NodeStatus::counters`] that holds the ID of the node's Sentinel master.
const SENTINEL_VOTE: &str = "sentinel_master";

/// The beginning of the description of each kind of alert. A description without a prefix is a
/// [`AlertKind::MayLoseData`].
const ALERT_PREFIXES: [(AlertKind, &str); 6] = [
    (AlertKind::MemoryLow, "low memory: "),
    (AlertKind::OutOfMemory, "out of memory: "),
    (AlertKind::RecordsLost, "lost records: "),
    (AlertKind::NoMemoryLimit, "no memory limit: "),
    (AlertKind::DiskLow, "low disk space: "),
    (AlertKind::RecurringErrors, "recurring errors: "),
];

/// Checks whether a connection with this protocol version lacks [`ExamineRequest::Report`].
pub fn is_needed(protocol: u8) -> bool {
    protocol < 6
}

/// The reply to [`ExamineRequest::Node`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    node: NodeName,
    version: String,
    quic: String,
    gossip: String,
    uptime_s: u64,
    wall_ms: u64,
    not_ready: Vec<String>,
    storage: Storage,
    disk: Option<DiskSpace>,
    files: Option<OpenFiles>,
    settings: Vec<(String, String)>,
    /// Always empty.
    padding: Vec<String>,
    certificates: Vec<CertificateExpiry>,
    pub(crate) peers: Vec<Peer>,
    repair: RepairState,
    siblings: Option<SiblingWarning>,
    hints: u64,
    tasks: Vec<Task>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Storage {
    engine: String,
    health: String,
    reason: String,
    keys: u64,
    bytes: u64,
    corrupt: u64,
    /// The description and the remedy of each alert.
    risks: Vec<(String, String)>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Peer {
    name: NodeName,
    state: MemberState,
    since_ms: u64,
    pub(crate) connect_failure: Option<Failure>,
    losses: u32,
    indirect_probes: u32,
    silent_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Failure {
    address: String,
    error: String,
    duration_ms: u64,
    /// An [optional field](crate::fields).
    #[serde(skip)]
    pub(crate) cause: Option<ConnectFailureCause>,
}

/// The reply to [`ExamineRequest::Details`]. The skipped fields are [optional fields](crate::fields).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Details {
    failing_jobs: Vec<Job>,
    redis_limitations: Vec<RedisLimitation>,
    catalog_version: Option<u64>,
    crl_problems: Vec<String>,
    accepted_findings: Vec<String>,
    site_rtts_us: Vec<(Site, u64)>,
    #[serde(skip)]
    pub(crate) restores: Vec<(Namespace, u64)>,
    #[serde(skip)]
    pub(crate) out_of_date: Option<OutOfDateMember>,
    #[serde(skip)]
    pub(crate) memory_lasts_ms: Option<u64>,
    #[serde(skip)]
    pub(crate) tight_quotas: Vec<QuotaUsage>,
    #[serde(skip)]
    pub(crate) held_joins: Vec<(NodeName, String)>,
    #[serde(skip)]
    pub(crate) cache_keys_in_shortage: Option<u64>,
    #[serde(skip)]
    pub(crate) links: Vec<LinkReport>,
    #[serde(skip)]
    pub(crate) client_certificates: Vec<CertificateExpiry>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Job {
    job: String,
    /// See [`FailingJob::step_with_subject`].
    step: String,
    attempts: u32,
    duration_ms: u64,
    error: String,
}

/// Returns the status for another node, which includes the Sentinel vote.
pub fn status_with_vote(report: NodeReport) -> NodeStatus {
    let vote = report.sentinel_master.map(|master| (SENTINEL_VOTE.to_owned(), master.0));
    let mut status = NodeStatus::from(report);
    status.counters.extend(vote);
    status
}

/// Returns the reply to [`ExamineRequest::Node`].
pub fn node_reply(report: NodeReport) -> ExamineReply {
    let not_ready = report.not_ready_texts();
    let NodeReport { node, version, uptime_s, quic, gossip, storage, hints, peers, details, .. } = report;
    let risk = |StorageAlert { kind, evidence, remedy }| {
        let prefix = ALERT_PREFIXES.iter().find(|(known, _)| *known == kind).map_or("", |(_, prefix)| *prefix);
        (format!("{prefix}{evidence}"), remedy)
    };
    let failure = |ConnectFailure { address, error, duration_ms, cause }| Failure {
        address,
        error,
        duration_ms,
        cause: Some(cause),
    };
    let peer = |PeerReport { name, state, since_ms, connect_failure, losses, indirect_probes, silent_ms }| Peer {
        name,
        state,
        since_ms,
        connect_failure: connect_failure.map(failure),
        losses,
        indirect_probes,
        silent_ms,
    };

    ExamineReply::Node(Box::new(Report {
        node,
        version,
        quic,
        gossip,
        uptime_s,
        wall_ms: details.wall_ms,
        not_ready,
        storage: Storage {
            engine: storage.engine,
            health: storage.health.as_str().to_owned(),
            reason: storage.reason,
            keys: storage.keys,
            bytes: storage.bytes,
            corrupt: details.corrupt_records,
            risks: details.storage_alerts.into_iter().map(risk).collect(),
        },
        disk: details.disk,
        files: details.files,
        settings: details.settings,
        padding: Vec::new(),
        certificates: details.certificates,
        peers: peers.into_iter().map(peer).collect(),
        repair: details.repair,
        siblings: details.siblings,
        hints,
        tasks: details.tasks,
    }))
}

/// Returns the reply to [`ExamineRequest::Details`].
pub fn details_reply(report: NodeReport) -> ExamineReply {
    let NodeReport { catalog_version, out_of_date, accepted_findings, details, .. } = report;
    let job = |job: FailingJob| Job {
        step: job.step_with_subject(),
        job: job.job,
        attempts: job.attempts,
        duration_ms: job.duration_ms,
        error: job.error,
    };
    ExamineReply::Details(Details {
        failing_jobs: details.failing_jobs.into_iter().map(job).collect(),
        redis_limitations: details.redis_limitations,
        catalog_version,
        crl_problems: details.crl_problems,
        accepted_findings,
        site_rtts_us: details.site_rtts_us,
        restores: details.restores,
        out_of_date,
        memory_lasts_ms: details.memory_lasts_ms,
        tight_quotas: details.tight_quotas,
        held_joins: details.held_joins,
        cache_keys_in_shortage: details.cache_keys_in_shortage,
        links: details.links,
        client_certificates: details.client_certificates,
    })
}

/// Assembles a report of the scope `Health` from the reply to [`ExamineRequest::Node`], and from the replies to those
/// [`SUPPLEMENTS`] that have succeeded. Returns `None` if the first reply is of another kind.
pub fn health_report(first: ExamineReply, supplements: impl IntoIterator<Item = ExamineReply>) -> Option<NodeReport> {
    let ExamineReply::Node(first) = first else { return None };
    let first = *first;
    let Storage { engine, health, reason, keys, bytes, corrupt, risks } = first.storage;
    let failure = |Failure { address, error, duration_ms, cause }| ConnectFailure {
        address,
        error,
        duration_ms,
        cause: cause.unwrap_or(ConnectFailureCause::Other),
    };
    let peer = |Peer { name, state, since_ms, connect_failure, losses, indirect_probes, silent_ms }| {
        let connect_failure = connect_failure.map(failure);
        PeerReport { name, state, since_ms, connect_failure, losses, indirect_probes, silent_ms }
    };

    let mut report = NodeReport {
        not_ready: first.not_ready.into_iter().map(parse_not_ready).collect(),
        version: first.version,
        uptime_s: first.uptime_s,
        quic: first.quic,
        gossip: first.gossip,
        storage: StorageState { engine, health: parse_health(&health), reason, has_deleted_file: false, keys, bytes },
        hints: first.hints,
        peers: first.peers.into_iter().map(peer).collect(),
        details: NodeDetails {
            wall_ms: first.wall_ms,
            corrupt_records: corrupt,
            storage_alerts: risks.into_iter().map(parse_alert).collect(),
            disk: first.disk,
            files: first.files,
            settings: first.settings,
            certificates: first.certificates,
            repair: first.repair,
            siblings: first.siblings,
            tasks: first.tasks,
            ..NodeDetails::default()
        },
        ..NodeReport::new(first.node)
    };
    for reply in supplements {
        match reply {
            ExamineReply::Tombstones(gc) => report.details.gc = gc,
            ExamineReply::Load(load) => report.details.load = Some(load),
            ExamineReply::Details(details) => add_details(&mut report, details),
            _ => {}
        }
    }
    Some(report)
}

fn add_details(report: &mut NodeReport, details: Details) {
    report.catalog_version = details.catalog_version;
    report.out_of_date = details.out_of_date;
    report.accepted_findings = details.accepted_findings;
    report.details = NodeDetails {
        failing_jobs: details.failing_jobs.into_iter().map(parse_job).collect(),
        redis_limitations: details.redis_limitations,
        crl_problems: details.crl_problems,
        site_rtts_us: details.site_rtts_us,
        restores: details.restores,
        memory_lasts_ms: details.memory_lasts_ms,
        tight_quotas: details.tight_quotas,
        held_joins: details.held_joins,
        cache_keys_in_shortage: details.cache_keys_in_shortage,
        links: details.links,
        client_certificates: details.client_certificates,
        ..std::mem::take(&mut report.details)
    };
}

/// Assembles a report of the scope `Status`. `members` has the members as the same node sees them, and may be empty.
pub fn status_report(mut status: NodeStatus, members: &[MemberStatus]) -> NodeReport {
    let vote = status.counters.iter().position(|(name, _)| name == SENTINEL_VOTE);
    let sentinel_master = vote.map(|index| NodeId(status.counters.remove(index).1));
    let absent = status.peers.iter().find(|peer| peer.is_out_of_date());
    let out_of_date = absent.map(|peer| OutOfDateMember { name: peer.name.clone(), is_returning: false });
    let (health, reason) = status.health.split_once(": ").unwrap_or((&status.health, ""));
    let connections: Vec<PeerConnection> = status.peers.into_iter().map(parse_connection).collect();

    NodeReport {
        not_ready: status.not_ready.into_iter().map(parse_not_ready).collect(),
        sentinel_master,
        version: status.version,
        uptime_s: status.uptime_s,
        storage: StorageState {
            engine: status.engine,
            health: parse_health(health),
            reason: reason.to_owned(),
            has_deleted_file: false,
            keys: status.keys,
            bytes: status.bytes,
        },
        hints: status.hints,
        peers: connections.iter().filter_map(|connection| unhealthy_peer(connection, members)).collect(),
        out_of_date,
        stats: NodeStats {
            epoch: status.epoch.0,
            peers: connections,
            membership: parse_membership(&status.gossip).unwrap_or(Membership::Unknown(status.gossip)),
            counters: status.counters,
            process: status.process,
            connections: status.connections,
            in_flight: status.in_flight,
            requests: status.requests,
            storage: status.storage,
            sync: status.sync,
            hints_for: status.hints_for,
            hints_counted: status.hints_counted,
            layout: status.layout,
        },
        ..NodeReport::new(status.node)
    }
}

/// Describes a peer, unless it is connected and gossip knows it as alive.
fn unhealthy_peer(connection: &PeerConnection, members: &[MemberStatus]) -> Option<PeerReport> {
    let member = members.iter().find(|member| member.name == connection.name);
    let is_unheard = member.is_some_and(|member| member.gossip.is_empty());
    // A status does not say when a connection failed, so only gossip can show that a failure has lasted.
    let lost = member.filter(|member| member.state != MemberState::Alive && !(is_unheard && connection.is_up()));
    let (state, since_ms) = lost.map_or((MemberState::Alive, 0), |member| (member.state, member.since_ms));
    let connect_failure = match &connection.state {
        ConnectionState::Down { error, .. } => Some(ConnectFailure {
            address: connection.quic.clone(),
            error: error.clone(),
            duration_ms: since_ms,
            cause: if error.contains("certificate") {
                ConnectFailureCause::Certificate
            } else {
                ConnectFailureCause::Other
            },
        }),
        ConnectionState::Up | ConnectionState::Connecting => None,
    };

    (is_unheard || lost.is_some() || connect_failure.is_some()).then(|| PeerReport {
        name: connection.name.clone(),
        state,
        since_ms,
        connect_failure,
        losses: 0,
        indirect_probes: 0,
        silent_ms: if is_unheard { NEVER_HEARD_MS } else { 0 },
    })
}

fn parse_not_ready(text: String) -> NotReady {
    NotReady { cause: parse_cause(&text), waits_for_members: text.contains("; waiting for "), text }
}

fn parse_cause(text: &str) -> NotReadyCause {
    if text.starts_with(STARTUP_CHECK_PENDING) {
        NotReadyCause::StartupCheck
    } else if text.ends_with(CONVERSION_PENDING) {
        NotReadyCause::Conversion
    } else {
        NotReadyCause::Other
    }
}

/// Parses the health of a store. A store whose health is unknown must not be relied on, so it counts as down.
fn parse_health(text: &str) -> StorageHealth {
    StorageHealth::ALL.into_iter().find(|health| health.as_str() == text).unwrap_or(StorageHealth::Down)
}

fn parse_alert((description, remedy): (String, String)) -> StorageAlert {
    let known = ALERT_PREFIXES.iter().find_map(|&(kind, prefix)| Some((kind, description.strip_prefix(prefix)?)));
    let (kind, evidence) = known.unwrap_or((AlertKind::MayLoseData, &description));
    StorageAlert::new(kind, evidence, remedy)
}

fn parse_job(Job { job, step, attempts, duration_ms, error }: Job) -> FailingJob {
    let (step, subject) = step.strip_suffix(')').and_then(|step| step.split_once(" (")).unwrap_or((&step, ""));
    FailingJob { job, step: step.to_owned(), subject: subject.to_owned(), attempts, duration_ms, error }
}

fn parse_membership(text: &str) -> Option<Membership> {
    let (alive, total) = text.strip_suffix(" alive")?.split_once('/')?;
    Some(Membership::Counted { alive: alive.parse().ok()?, total: total.parse().ok()? })
}

fn parse_connection(peer: PeerStatus) -> PeerConnection {
    let state = match peer.state.strip_prefix("down: ") {
        Some(error) => ConnectionState::Down {
            error: error.trim_end_matches(PeerStatus::OUT_OF_DATE_SUFFIX).to_owned(),
            is_out_of_date: peer.is_out_of_date(),
        },
        None if peer.state == "up" => ConnectionState::Up,
        None => ConnectionState::Connecting,
    };
    PeerConnection { name: peer.name, quic: peer.quic, state, rtt_us: peer.rtt_us }
}

impl NodeStatus {
    /// Checks whether the node is still comparing its store with what the other members remember.
    pub fn is_startup_check_pending(&self) -> bool {
        self.not_ready.iter().any(|text| parse_cause(text) == NotReadyCause::StartupCheck)
    }

    /// Returns whether the node is waiting for a namespace to become atomic, as its configuration demands.
    pub fn is_conversion_pending(&self) -> bool {
        self.not_ready.iter().any(|text| parse_cause(text) == NotReadyCause::Conversion)
    }
}

impl PeerStatus {
    /// Checks whether the peer is down and out of date.
    pub fn is_out_of_date(&self) -> bool {
        self.state.ends_with(Self::OUT_OF_DATE_SUFFIX)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::examine::NodeLoad;
    use crate::gc::GcReport;
    use crate::golden::hex;
    use crate::named::Named;
    use crate::rpc::Reply;
    use crate::status::ProcessUsage;
    use crate::{blob, fields};

    fn name(name: &str) -> NodeName {
        name.parse().unwrap()
    }

    /// Encodes and decodes a reply with its optional fields.
    fn transmit(reply: ExamineReply) -> ExamineReply {
        let mut reply = Reply::Examined(reply);
        let trailer = fields::trailer(&mut reply);
        let frame = Bytes::from([&blob::encode(&reply)[..], &trailer[..]].concat());
        let Ok(Reply::Examined(received)) = Reply::decode(&frame) else { panic!("failed to decode {reply:?}") };
        received
    }

    fn health() -> NodeReport {
        let connect_failure = ConnectFailure {
            address: "a".to_owned(),
            error: "w".to_owned(),
            duration_ms: 11,
            cause: ConnectFailureCause::Certificate,
        };
        NodeReport {
            version: "v".to_owned(),
            quic: "q".to_owned(),
            gossip: "g".to_owned(),
            uptime_s: 1,
            not_ready: vec![NotReady::new(NotReadyCause::Other, "x")],
            storage: StorageState { keys: 3, bytes: 4, ..StorageState::default() },
            peers: vec![PeerReport {
                name: name("p"),
                state: MemberState::Failed,
                since_ms: 10,
                connect_failure: Some(connect_failure),
                losses: 12,
                indirect_probes: 13,
                silent_ms: 14,
            }],
            hints: 19,
            details: NodeDetails {
                wall_ms: 2,
                corrupt_records: 5,
                disk: Some(DiskSpace { free: 6, total: 7 }),
                files: Some(OpenFiles { open: 8, limit: 9 }),
                settings: vec![("a".to_owned(), "b".to_owned())],
                certificates: vec![CertificateExpiry { subject: "s".to_owned(), is_leaf: true, not_after_s: 1 }],
                repair: RepairState { verified_ms: Some(15), rejected: vec![(name("p"), 16)], stuck: Vec::new() },
                siblings: Some(SiblingWarning { namespace: "d".to_owned(), siblings: 17, ago_ms: 18 }),
                ..NodeDetails::default()
            },
            ..NodeReport::new(name("n"))
        }
    }

    #[test]
    fn node_reply_encoding_is_stable() {
        let pinned = "00016e0176017101670102010178\
                      00026f6b0003040500010607010809010161016200010173010201\
                      0170020a01016101770b0c0d0e010f01017010000101641112 1300";
        assert_eq!(hex(&node_reply(health())), pinned.replace(' ', ""));
    }

    #[test]
    fn health_report_survives_both_protocols() {
        let mut report = health();
        let waiting = NotReady::new(NotReadyCause::StartupCheck, format!("{STARTUP_CHECK_PENDING}; waiting for p"));
        report.not_ready.push(NotReady { waits_for_members: true, ..waiting });
        report.storage.health = StorageHealth::CatchingUp;
        report.catalog_version = Some(3);
        report.out_of_date = Some(OutOfDateMember { name: name("p"), is_returning: true });
        report.accepted_findings = vec!["f".to_owned()];
        let kinds = ALERT_PREFIXES.into_iter().map(|(kind, _)| kind).chain([AlertKind::MayLoseData]);
        report.details.storage_alerts = kinds.map(|kind| StorageAlert::new(kind, "e", "r")).collect();
        for subject in ["", "partition 3 with p"] {
            report.details.failing_jobs.push(FailingJob {
                job: "j".to_owned(),
                step: "s".to_owned(),
                subject: subject.to_owned(),
                attempts: 1,
                duration_ms: 2,
                error: "e".to_owned(),
            });
        }
        report.details.gc = GcReport { tombstones: 1, blocked: Some("b".to_owned()) };
        report.details.load = Some(NodeLoad::default());
        report.details.restores = vec![(Namespace::default(), 1)];
        report.details.site_rtts_us = vec![(Site::default(), 1)];

        let supplements = [
            ExamineReply::Tombstones(report.details.gc.clone()),
            details_reply(report.clone()),
            ExamineReply::Load(NodeLoad::default()),
        ];
        assert_eq!(
            health_report(transmit(node_reply(report.clone())), supplements.map(transmit)),
            Some(report.clone())
        );
        let reply = ExamineReply::Report(Named(Box::new(report)));
        assert_eq!(transmit(reply.clone()), reply);
    }

    fn status() -> NodeReport {
        let down = ConnectionState::Down { error: "timed out".to_owned(), is_out_of_date: true };
        let connection = |(peer, state)| PeerConnection { name: name(peer), quic: "q".to_owned(), state, rtt_us: None };
        let peers = [("up", ConnectionState::Up), ("new", ConnectionState::Connecting), ("down", down)];
        NodeReport {
            not_ready: vec![NotReady::new(NotReadyCause::Conversion, format!("namespace a {CONVERSION_PENDING}"))],
            sentinel_master: Some(NodeId(7)),
            storage: StorageState { health: StorageHealth::Down, reason: "a: b".to_owned(), ..StorageState::default() },
            out_of_date: Some(OutOfDateMember { name: name("down"), is_returning: false }),
            stats: NodeStats {
                peers: peers.map(connection).into(),
                membership: Membership::Counted { alive: 3, total: 4 },
                counters: vec![("puts".to_owned(), 1)],
                process: Some(ProcessUsage::default()),
                ..NodeStats::default()
            },
            ..NodeReport::new(name("n"))
        }
    }

    #[test]
    fn status_has_the_expected_phrases() {
        let status = status_with_vote(status());
        assert_eq!([status.health.as_str(), status.gossip.as_str()], ["down: a: b", "3/4 alive"]);
        let states: Vec<&str> = status.peers.iter().map(|peer| peer.state.as_str()).collect();
        assert_eq!(states, ["up", "connecting", "down: timed out (out of date)"]);
        assert_eq!(status.counters[1], ("sentinel_master".to_owned(), 7));
        assert!(status.is_conversion_pending() && !status.is_startup_check_pending());
    }

    #[test]
    fn status_report_survives_both_protocols() {
        let received = status_report(status_with_vote(status()), &[]);
        assert_eq!(NodeReport { peers: Vec::new(), ..received }, status());
        let reply = ExamineReply::Report(Named(Box::new(status())));
        assert_eq!(transmit(reply.clone()), reply);
    }

    #[test]
    fn unhealthy_peers_are_derived_from_gossip() {
        let member = |peer, state, gossip: &str| MemberStatus {
            name: name(peer),
            state,
            since_ms: 60_000,
            ownership: String::new(),
            quic: String::new(),
            gossip: gossip.to_owned(),
            zone: String::new(),
            weight: 100,
            storage: String::new(),
            software: String::new(),
            protocol: 5,
            rtt_us: None,
            clock_offset_ms: None,
            certificate_expires_s: 0,
            config: 0,
            incarnation: 0,
            admin: None,
        };
        let members = [
            member("up", MemberState::Suspect, ""),
            member("new", MemberState::Alive, "g"),
            member("down", MemberState::Failed, "g"),
        ];
        let peers = status_report(status().into(), &members).peers;
        let [unheard, down] = &peers[..] else { panic!("{peers:?}") };
        assert_eq!((unheard.state, unheard.silent_ms), (MemberState::Alive, NEVER_HEARD_MS));
        let failure = down.connect_failure.as_ref().unwrap();
        assert_eq!(
            (down.state, failure.duration_ms, failure.error.as_str()),
            (MemberState::Failed, 60_000, "timed out")
        );
    }
}
