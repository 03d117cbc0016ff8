//! Checks that synthetic node reports produce each finding, and that a healthy cluster produces none.

use dynamomini_model::connect_failure::ConnectFailureCause;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{
    Consistency, EvictionPolicy, Namespace, NamespacePolicy, NamespaceUsage, NodeName, Partitions, Quota, Site,
};
use dynamomini_placement::cluster_info::{ClusterInfo, MemberInfo};
use dynamomini_placement::layout::Layout;
use dynamomini_placement::redis_routes::SettingConflict;
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::examine::{
    AlertKind, BackupAge, CertificateExpiry, ConnectFailure, DiskSpace, FailingJob, LargestGroup, LinkReport,
    NEVER_HEARD_MS, NodeDetails, NodeReport, NotReady, NotReadyCause, OpenFiles, OutOfDateMember, PeerReport,
    QuotaUsage, RedisConnections, RepairState, SiblingWarning, StorageAlert,
};
use dynamomini_wire::gc::GcReport;
use dynamomini_wire::gossip::MemberState;
use dynamomini_wire::tasks::{MemberProblem, Task, TaskKind, TaskState};

use crate::{
    Diagnosis, Examination, Finding, Kind, ProcessState, QueryResult, Severity, StopVerdict, check_stop, diagnose,
    examine,
};

const NOW_MS: u64 = 1_700_000_000_000;
const DAY_S: i64 = 86_400;

fn name(name: &str) -> NodeName {
    name.parse().unwrap()
}

fn certificate(subject: &str, own: bool, days: i64) -> CertificateExpiry {
    let ends_s = i64::try_from(NOW_MS / 1_000).unwrap() + days * DAY_S;
    CertificateExpiry { subject: subject.to_owned(), is_leaf: own, not_after_s: ends_s }
}

fn healthy(node: &str) -> QueryResult {
    let details = NodeDetails {
        wall_ms: NOW_MS,
        disk: Some(DiskSpace { free: 60 << 30, total: 100 << 30 }),
        files: Some(OpenFiles { open: 100, limit: 65_536 }),
        settings: vec![("cluster.partitions".to_owned(), "1024".to_owned())],
        certificates: vec![certificate(&format!("CN={node}"), true, 365), certificate("CN=authority", false, 3_650)],
        repair: RepairState { verified_ms: Some(40_000), ..RepairState::default() },
        ..NodeDetails::default()
    };
    let report = NodeReport { gossip: format!("{node}:7401"), uptime_s: 5_000, details, ..NodeReport::new(name(node)) };
    QueryResult { node: name(node), report: Ok(report), at_ms: NOW_MS, uncertainty_ms: 3, process: None }
}

/// Examines a healthy three-node cluster after applying `change` to its reports.
fn examine_with(change: impl FnOnce(&mut [QueryResult])) -> Vec<Finding> {
    let mut queries = ["n1", "n2", "n3"].map(healthy);
    change(&mut queries);
    examine(&queries)
}

/// Like `examine_with`, but changes only the first node's report and expects exactly one finding.
fn single_finding(change: impl FnOnce(&mut NodeReport)) -> Finding {
    only(examine_with(|queries| change(report(&mut queries[0]))))
}

fn report(query: &mut QueryResult) -> &mut NodeReport {
    query.report.as_mut().unwrap()
}

fn only(mut findings: Vec<Finding>) -> Finding {
    assert_eq!(findings.len(), 1, "{findings:#?}");
    findings.remove(0)
}

fn observation(node: &str) -> PeerReport {
    PeerReport {
        name: name(node),
        state: MemberState::Alive,
        since_ms: 60_000,
        connect_failure: None,
        losses: 0,
        indirect_probes: 0,
        silent_ms: 100,
    }
}

fn unreached(node: &str, state: MemberState) -> PeerReport {
    let unreached = ConnectFailure {
        address: format!("{node}:7400"),
        error: "timed out".to_owned(),
        duration_ms: 180_000,
        cause: ConnectFailureCause::Other,
    };
    PeerReport { state, connect_failure: Some(unreached), ..observation(node) }
}

/// Changes the peer's connection failure so that it started only two seconds ago.
fn recently(mut peer: PeerReport) -> PeerReport {
    peer.connect_failure.iter_mut().for_each(|unreached| unreached.duration_ms = 2_000);
    peer
}

fn assert_finding(finding: &Finding, kind: Kind, severity: Severity, nodes: &[&str], fragments: &[&str]) {
    let about: Vec<&str> = finding.nodes.iter().map(|node| node.as_str()).collect();
    assert_eq!((finding.kind, finding.severity, &*about), (kind, severity, nodes), "{finding:#?}");
    let text = format!("{}\n{}\n{}", finding.summary, finding.evidence, finding.remedy);
    fragments.iter().for_each(|fragment| assert!(text.contains(fragment), "{fragment:?} is not in {text}"));
}

#[test]
fn only_a_scheduled_backup_becomes_overdue() {
    const DAY_MS: u64 = 86_400_000;
    let age = |days, limit: Option<u64>| {
        Some(BackupAge { age_ms: days * DAY_MS, overdue_after_ms: limit.map(|days| days * DAY_MS) })
    };
    for (last_backup, is_overdue, has_note) in [
        (None, false, true),
        (age(1, None), false, false),
        (age(8, None), false, true),
        (age(8, Some(9)), false, false),
        (age(2, Some(1)), true, false),
    ] {
        let mut queries = ["n1", "n2"].map(healthy);
        report(&mut queries[0]).details.last_backup = last_backup;
        let kinds: Vec<Kind> = examine(&queries).iter().map(|finding| finding.kind).collect();
        assert_eq!(kinds, Vec::from_iter(is_overdue.then_some(Kind::BackupOverdue)), "{last_backup:?}");
        assert_eq!(crate::backups::note(&queries).is_some(), has_note, "{last_backup:?}");
    }
}

#[test]
fn differing_routes_name_the_setting() {
    let conflict =
        SettingConflict { name: "redis.prefixes".to_owned(), own: String::new(), cluster: "lock:=locks".to_owned() };
    let finding = single_finding(|report| report.details.route_conflicts = vec![conflict]);
    let fragments = ["redis.prefixes on n1 differs", "not set on n1, and \"lock:=locks\" for the cluster"];
    assert_finding(&finding, Kind::SettingsDiffer, Severity::Critical, &["n1"], &fragments);
}

#[test]
fn a_healthy_cluster_has_no_findings() {
    assert_eq!(examine_with(|_| {}), []);
    assert_eq!(examine(&[healthy("n1")]), []);
    assert_eq!(examine(&[]), []);
}

#[test]
fn member_that_gossip_has_never_reached() {
    let findings = |uptime_s| {
        examine_with(|queries| {
            report(&mut queries[0]).peers.push(PeerReport { silent_ms: NEVER_HEARD_MS, ..observation("n3") });
            report(&mut queries[2]).uptime_s = uptime_s;
        })
    };
    let fragments = ["gossip from n1 has never reached n3", "n3:7401", "advertise.gossip"];
    assert_finding(&only(findings(60)), Kind::PortBlocked, Severity::Warning, &["n3"], &fragments);
    assert_eq!(findings(2), []);
}

#[test]
fn down_member() {
    let finding = only(examine_with(|queries| {
        queries[2].report = Err("no response".to_owned());
        (0..2).for_each(|index| report(&mut queries[index]).peers.push(unreached("n3", MemberState::Failed)));
    }));
    let fragments = ["n1 and n2 have considered it down for 1m 0s", "n3:7400 fail (timed out)", "cluster replace n3"];
    assert_finding(&finding, Kind::MemberDown, Severity::Critical, &["n3"], &fragments);
}

#[test]
fn remedy_depends_on_the_state_of_the_process() {
    let finding = |change: &dyn Fn(&mut QueryResult)| {
        examine_with(|queries| {
            change(&mut queries[2]);
            (0..2).for_each(|index| report(&mut queries[index]).peers.push(unreached("n3", MemberState::Failed)));
        })
    };
    for (process, fragments) in [
        (ProcessState::Exited, ["has exited", "restart it"]),
        (ProcessState::Frozen, ["n3 is frozen", "kill -CONT"]),
        (ProcessState::Running, ["n3 is running, but cut off", "firewalls"]),
    ] {
        let found = finding(&|query| (query.report, query.process) = (Err("no response".to_owned()), Some(process)));
        assert_finding(&only(found), Kind::MemberDown, Severity::Critical, &["n3"], &fragments);
    }

    // The caller can query n3, but the other members consider it down. This is reported, unless n3 has just restarted.
    assert_finding(&only(finding(&|_| {})), Kind::MemberDown, Severity::Critical, &["n3"], &["cut off"]);
    assert_eq!(finding(&|query| report(query).uptime_s = 1), []);
}

#[test]
fn revoked_member_needs_a_new_certificate() {
    let found = examine_with(|queries| {
        queries[2].report = Err("no response".to_owned());
        for query in &mut queries[..2] {
            let mut peer = unreached("n3", MemberState::Failed);
            let failure = peer.connect_failure.as_mut().unwrap();
            failure.error = "the certificate of node n3 has been revoked".to_owned();
            failure.cause = ConnectFailureCause::Certificate;
            report(query).peers.push(peer);
        }
    });
    assert_finding(&only(found), Kind::MemberDown, Severity::Critical, &["n3"], &["new key", "cluster remove n3"]);
}

const FIVE_NODES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];

/// Describes a five-node cluster. With three replicas, each node owns about 60% of the partitions.
fn five_node_cluster() -> ClusterInfo {
    let member = |node| MemberInfo { name: name(node), quic: String::new(), zone: "z".parse().unwrap(), weight: 100 };
    let namespace = |(name, n)| (Namespace::new(name).unwrap(), NamespacePolicy { n, ..NamespacePolicy::default() });
    let info = ClusterInfo {
        cluster: "shop".parse().unwrap(),
        partitions: Partitions::new(1_024).unwrap(),
        members: FIVE_NODES.map(member).into(),
        namespaces: [("carts", 3), ("default", 3), ("orders", 5)].map(namespace).into(),
        node: name("n5"),
        layout: Layout::default(),
    };
    info.with_initial_layout()
}

/// Diagnoses the five-node cluster while its first `down` nodes are down.
fn diagnose_outage(down: usize) -> Diagnosis {
    diagnose_outage_in(&ClusterView::new(five_node_cluster()).unwrap(), down)
}

fn diagnose_outage_in(view: &ClusterView, down: usize) -> Diagnosis {
    let mut queries = FIVE_NODES.map(healthy);
    queries[..down].iter_mut().for_each(|query| query.report = Err("no response".to_owned()));
    for query in &mut queries[down..] {
        report(query).peers.extend(FIVE_NODES[..down].iter().map(|node| unreached(node, MemberState::Failed)));
    }
    diagnose(view, &queries)
}

#[test]
fn outage_is_counted_in_partitions() {
    let counts = |down, index: usize| {
        let entry = diagnose_outage(down).availability.remove(index);
        assert_eq!(entry.partitions(), 1_024);
        [entry.all_replicas, entry.quorum, entry.minority, entry.no_replica]
    };
    assert_eq!(counts(0, 0), [1_024, 0, 0, 0]);
    assert!(matches!(counts(1, 0), [_, 600..=630, 0, 0]), "{:?}", counts(1, 0));
    assert!(matches!(counts(2, 0), [1..=1_024, 1..=1_024, 1..=1_024, 0]), "{:?}", counts(2, 0));
    assert!(matches!(counts(4, 0), [0, 0, 600..=630, _]), "{:?}", counts(4, 0));
    assert_eq!([counts(2, 1), counts(3, 1)], [[0, 1_024, 0, 0], [0, 0, 1_024, 0]]);
}

/// All partitions of an atomic namespace have the same owners, so an outage affects all of them or none.
#[test]
fn atomic_namespace_is_counted_by_its_own_owners() {
    let carts = Namespace::new("carts").unwrap();
    let mut info = five_node_cluster();
    info.layout.current.copies.insert(carts.in_site(&Site::anchor()), 0);
    let view = ClusterView::new(info).unwrap();
    let ring = view.ring_of(&carts).unwrap();
    let owners = ring.preference_list(ring.partitions().iter().next().unwrap());

    for down in 1..=3 {
        let is_owner = |node: &&&str| owners.contains(&ClusterHash::node_id(&name(node)));
        let owners_down = FIVE_NODES[..down].iter().filter(is_owner).count();
        let availability = diagnose_outage_in(&view, down).availability;
        let entry = availability.iter().find(|entry| entry.namespaces.contains(&carts)).unwrap();
        assert_eq!(entry.namespaces, std::slice::from_ref(&carts));
        let counts = [entry.all_replicas, entry.quorum, entry.minority, entry.no_replica];
        assert_eq!(counts[owners_down], 1_024, "{entry:?}");
    }
    assert_eq!(diagnose_outage_in(&view, 0).availability, diagnose_outage(0).availability);
}

#[test]
fn lost_quorum_is_the_first_finding() {
    assert_eq!(only(diagnose_outage(1).findings).kind, Kind::MemberDown);
    let Diagnosis { findings, availability, .. } = diagnose_outage(2);
    let summary = format!("{} of 1024 partitions have no quorum", availability[0].minority);
    let fragments = [&*summary, "n1 and n2 are unavailable", "in namespaces carts and default\n"];
    assert_finding(&findings[0], Kind::NoQuorum, Severity::Critical, &["n1", "n2"], &fragments);
    let expected = "namespace orders: 0 of 1024 partitions have all replicas, 1024 only a quorum, and 0 no quorum";
    assert_eq!(availability[1].to_string(), expected);
}

#[test]
fn stopped_member() {
    let finding = only(examine_with(|queries| {
        queries[2].report = Err("no response".to_owned());
        (0..2).for_each(|index| report(&mut queries[index]).peers.push(unreached("n3", MemberState::Left)));
    }));
    assert_finding(
        &finding,
        Kind::MemberDown,
        Severity::Critical,
        &["n3"],
        &["n3 was stopped", "it notified n1 and n2"],
    );
}

#[test]
fn alive_member_with_unreachable_address() {
    // The finding is the same whether or not the caller could query the node.
    for failure in [None, Some("no response".to_owned())] {
        let finding = only(examine_with(|queries| {
            if let Some(error) = failure {
                queries[2].report = Err(error);
            }
            (0..2).for_each(|index| report(&mut queries[index]).peers.push(unreached("n3", MemberState::Alive)));
        }));
        assert_finding(
            &finding,
            Kind::AddressUnreachable,
            Severity::Critical,
            &["n3"],
            &["advertise.quic of n3", "n3:7400", "timed out"],
        );
    }
}

#[test]
fn recent_crash_is_not_an_address_problem() {
    for state in [MemberState::Alive, MemberState::Suspect] {
        let finding = only(examine_with(|queries| {
            queries[2].report = Err("no response".to_owned());
            (0..2).for_each(|index| report(&mut queries[index]).peers.push(recently(unreached("n3", state))));
        }));
        assert_finding(&finding, Kind::QueryFailed, Severity::Warning, &["n3"], &["no response"]);
    }
}

#[test]
fn failed_query_does_not_mean_dead() {
    let finding = only(examine_with(|queries| queries[2].report = Err("no response within 5000 ms".to_owned())));
    assert_finding(
        &finding,
        Kind::QueryFailed,
        Severity::Warning,
        &["n3"],
        &["2 of the other members have not reported a problem with it"],
    );
    let alone = only(examine(&[QueryResult { report: Err("closed".to_owned()), ..healthy("n1") }]));
    assert_finding(&alone, Kind::QueryFailed, Severity::Warning, &["n1"], &["closed"]);
}

#[test]
fn flapping_member() {
    let flapping = |node| PeerReport { losses: 4, ..observation(node) };
    let finding = single_finding(|report| report.peers.push(flapping("n2")));
    assert_finding(
        &finding,
        Kind::MemberFlaps,
        Severity::Warning,
        &["n2"],
        &["n1 lost contact with it 4 times", "its uptime is 1h 23m"],
    );
    assert_eq!(
        examine_with(|queries| report(&mut queries[0]).peers.push(PeerReport { losses: 2, ..observation("n2") })),
        []
    );
}

#[test]
fn blocked_paths() {
    let finding = single_finding(|report| report.peers.push(unreached("n3", MemberState::Alive)));
    let fragments = ["n1 cannot reach n3, which can reach n1", "in one direction", "3m 0s"];
    assert_finding(&finding, Kind::PortBlocked, Severity::Warning, &["n1", "n3"], &fragments);
    let both = only(examine_with(|queries| {
        report(&mut queries[0]).peers.push(unreached("n3", MemberState::Alive));
        report(&mut queries[2]).peers.push(unreached("n1", MemberState::Alive));
    }));
    assert_finding(&both, Kind::PortBlocked, Severity::Warning, &["n1", "n3"], &["n1 and n3 cannot reach each other"]);
    let mut two = ["n1", "n2"].map(healthy);
    report(&mut two[0]).peers.push(unreached("n2", MemberState::Alive));
    report(&mut two[1]).peers.push(unreached("n1", MemberState::Alive));
    assert_finding(&only(examine(&two)), Kind::PortBlocked, Severity::Warning, &["n1", "n2"], &["in both directions"]);
    let restart =
        examine_with(|queries| report(&mut queries[0]).peers.push(recently(unreached("n3", MemberState::Alive))));
    assert_eq!(restart, [], "reconnecting after a restart takes a moment");
}

#[test]
fn blocked_gossip() {
    let finding = single_finding(|report| {
        report.peers.push(PeerReport { indirect_probes: 5, silent_ms: 90_000, ..observation("n2") })
    });
    assert_finding(
        &finding,
        Kind::PortBlocked,
        Severity::Warning,
        &["n1", "n2"],
        &["gossip from n2 does not reach n1", "n1:7401"],
    );
    // Some datagrams arrived recently, so the network is merely slow or the machine is busy.
    assert_eq!(
        examine_with(|queries| report(&mut queries[0])
            .peers
            .push(PeerReport { indirect_probes: 5, ..observation("n2") })),
        []
    );
}

#[test]
fn clock_skew() {
    let finding = single_finding(|report| report.details.wall_ms += 90_000);
    let fragments = ["the clock of n1 is wrong", "90 s ahead of", "n2 and n3 agree"];
    assert_finding(&finding, Kind::ClockSkew, Severity::Critical, &["n1"], &fragments);
    assert_eq!(single_finding(|report| report.details.wall_ms -= 5_000).severity, Severity::Warning);
    // The caller's own clock is not used as the reference.
    assert_eq!(examine_with(|queries| queries.iter_mut().for_each(|query| query.at_ms += 3_600_000)), []);
    let all_differ = examine_with(|queries| {
        report(&mut queries[0]).details.wall_ms += 5_000;
        report(&mut queries[1]).details.wall_ms -= 5_000;
    });
    assert_finding(&only(all_differ), Kind::ClockSkew, Severity::Warning, &["n1", "n2", "n3"], &["up to 10 s"]);
    let mut two = ["n1", "n2"].map(healthy);
    report(&mut two[1]).details.wall_ms += 5_000;
    assert_finding(
        &only(examine(&two)),
        Kind::ClockSkew,
        Severity::Warning,
        &["n1", "n2"],
        &["5 s behind", "either may be wrong"],
    );
    // A slow response makes the measured offset too uncertain to report.
    assert_eq!(
        examine_with(|queries| {
            (queries[0].uncertainty_ms, report(&mut queries[0]).details.wall_ms) = (4_000, NOW_MS + 4_500)
        }),
        []
    );
}

#[test]
fn certificate_expiry_anywhere_in_chain() {
    let finding = single_finding(|report| report.details.certificates[0] = certificate("CN=n1", true, 10));
    assert_finding(&finding, Kind::CertificateExpiry, Severity::Warning, &["n1"], &["expires in 10d", "DIR renew"]);
    let finding = single_finding(|report| report.details.certificates[0] = certificate("CN=n1", true, -1));
    assert_finding(&finding, Kind::CertificateExpiry, Severity::Critical, &["n1"], &["has expired"]);
    let finding = single_finding(|report| report.details.certificates[0] = certificate("", true, 10));
    assert_finding(&finding, Kind::CertificateExpiry, Severity::Warning, &["n1"], &["the certificate expires in 10d"]);
    let authority = only(examine_with(|queries| {
        queries
            .iter_mut()
            .for_each(|query| report(query).details.certificates[1] = certificate("CN=authority", false, 1));
    }));
    let fragments = ["in the chain of n1, n2 and n3", "CN=authority", "renew"];
    assert_finding(&authority, Kind::CertificateExpiry, Severity::Critical, &["n1", "n2", "n3"], &fragments);
}

#[test]
fn unhealthy_storage() {
    let state = |health: StorageHealth, reason: &'static str| {
        move |report: &mut NodeReport| {
            (report.storage.health, report.storage.reason) = (health, reason.to_owned());
            // The storage problem also makes the node not ready. That must not produce a second finding.
            report.not_ready.push(NotReady::new(NotReadyCause::Other, format!("storage takes no writes: {reason}")));
        }
    };
    let full = single_finding(state(StorageHealth::ReadOnly, "No space left on device"));
    assert_finding(&full, Kind::StorageUnhealthy, Severity::Critical, &["n1"], &["rejects writes", "No space left"]);
    assert_finding(
        &single_finding(state(StorageHealth::Down, "x")),
        Kind::StorageUnhealthy,
        Severity::Critical,
        &["n1"],
        &["is down"],
    );
    assert_finding(
        &single_finding(state(StorageHealth::LosingData, "evicts")),
        Kind::RedisLosesData,
        Severity::Critical,
        &["n1"],
        &["evicts"],
    );
    let corrupt = single_finding(|report| report.details.corrupt_records = 3);
    assert_finding(&corrupt, Kind::StorageUnhealthy, Severity::Critical, &["n1"], &["3 records failed their checksum"]);
    let risk = StorageAlert::new(AlertKind::MayLoseData, "persistence is off", "set appendonly yes");
    let redis = single_finding(|report| report.details.storage_alerts.push(risk));
    assert_finding(&redis, Kind::RedisLosesData, Severity::Warning, &["n1"], &["persistence is off", "appendonly yes"]);
    let filling = single_finding(|report| report.details.disk = Some(DiskSpace { free: 9 << 30, total: 100 << 30 }));
    assert_finding(&filling, Kind::DiskAlmostFull, Severity::Warning, &["n1"], &["9.0 GiB of 100.0 GiB are free"]);
    assert_eq!(
        single_finding(|report| report.details.disk = Some(DiskSpace { free: 1, total: 100 })).severity,
        Severity::Critical
    );
}

#[test]
fn low_open_file_limit() {
    let few = single_finding(|report| report.details.files = Some(OpenFiles { open: 50, limit: 1_024 }));
    assert_finding(
        &few,
        Kind::OpenFileLimit,
        Severity::Warning,
        &["n1"],
        &["50 files are open, and the limit is 1024", "LimitNOFILE"],
    );
    let used = single_finding(|report| report.details.files = Some(OpenFiles { open: 60_000, limit: 65_536 }));
    assert_eq!(used.kind, Kind::OpenFileLimit);
}

#[test]
fn differing_settings_name_the_minority() {
    let r = |value: &str| ("namespaces.default.r".to_owned(), value.to_owned());
    let finding = only(examine_with(|queries| {
        for (query, value) in queries.iter_mut().zip(["quorum", "one", "quorum"]) {
            report(query).details.settings.push(r(value));
        }
    }));
    let fragments = ["namespaces.default.r differs", "one on n2, and quorum on n1 and n3"];
    assert_finding(&finding, Kind::SettingsDiffer, Severity::Warning, &["n2"], &fragments);
    let more = single_finding(|report| report.details.settings.push(r("one")));
    assert_finding(&more, Kind::SettingsDiffer, Severity::Warning, &["n1"], &["not set on n2 and n3"]);
}

#[test]
fn diverged_replicas_are_reported_once() {
    let finding = single_finding(|report| {
        report.details.repair.rejected = vec![(name("n2"), 3)];
        report.details.repair.stuck = vec![(name("n2"), 3)];
    });
    assert_finding(
        &finding,
        Kind::ReplicasDiffer,
        Severity::Warning,
        &["n1", "n2"],
        &["3 with n2", "rejects the other's records"],
    );
    let stuck = single_finding(|report| report.details.repair.stuck = vec![(name("n3"), 2)]);
    assert_finding(&stuck, Kind::ReplicasDiffer, Severity::Warning, &["n1", "n3"], &["2 with n3", "dynamomini repair"]);
}

#[test]
fn too_many_siblings() {
    let warning = SiblingWarning { namespace: "carts".to_owned(), siblings: 20, ago_ms: 5_000 };
    let finding = single_finding(|report| report.details.siblings = Some(warning));
    assert_finding(
        &finding,
        Kind::TooManySiblings,
        Severity::Warning,
        &["n1"],
        &["namespace carts", "20 siblings", "at 32"],
    );
}

#[test]
fn unready_node_reports_reason() {
    let finding = single_finding(|report| {
        report.not_ready.push(NotReady::new(NotReadyCause::Other, "the node answers no reads until it has caught up"))
    });
    assert_finding(&finding, Kind::NotReady, Severity::Critical, &["n1"], &["caught up"]);
}

#[test]
fn removed_node_is_not_waited_for() {
    let finding = single_finding(|report| report.not_ready.push(NotReady::new(NotReadyCause::Removed, "removed")));
    assert_finding(&finding, Kind::NotReady, Severity::Critical, &["n1"], &["stop it", "cluster join n1"]);
}

#[test]
fn findings_are_sorted_by_severity() {
    let findings = examine_with(|queries| {
        report(&mut queries[0]).details.files = Some(OpenFiles { open: 1, limit: 100 });
        report(&mut queries[1]).details.disk = Some(DiskSpace { free: 0, total: 100 });
        report(&mut queries[2]).storage.health = StorageHealth::Slow;
    });
    assert_eq!(kinds(&findings), [Kind::DiskAlmostFull, Kind::StorageUnhealthy, Kind::OpenFileLimit]);
}

#[test]
fn long_node_lists_are_truncated() {
    let names: Vec<String> = (1..=100).map(|number| format!("n{number}")).collect();
    let mut queries: Vec<QueryResult> = names.iter().map(|name| healthy(name)).collect();
    queries[99].report = Err("gone".to_owned());
    queries[..99].iter_mut().for_each(|query| report(query).peers.push(unreached("n100", MemberState::Failed)));
    let finding = only(examine(&queries));
    assert!(finding.evidence.contains("n1, n2, n3, n4, n5, n6 and 93 more"), "{}", finding.evidence);
}

#[test]
fn blocked_tombstones_are_one_finding_with_counts_and_reason() {
    let finding = only(examine_with(|queries| {
        for (query, tombstones) in queries.iter_mut().zip([70, 80]) {
            report(query).details.gc = GcReport { tombstones, blocked: Some("n3 is down".to_owned()) };
        }
        report(&mut queries[2]).details.gc = GcReport { tombstones: 90, blocked: None };
    }));
    assert_eq!((finding.kind, finding.nodes), (Kind::TombstonesBlocked, vec![name("n1"), name("n2")]));
    assert_eq!(finding.summary, "tombstones cannot be removed: n3 is down");
    assert!(finding.evidence.ends_with("70 on n1 and 80 on n2"), "{}", finding.evidence);
}

#[test]
fn blocked_tombstones_name_the_node_whose_memory_ends_first() {
    let finding = only(examine_with(|queries| {
        for (query, hours) in queries.iter_mut().zip([9, 5]) {
            report(query).details.gc = GcReport { tombstones: 70, blocked: Some("n3 is down".to_owned()) };
            report(query).details.memory_lasts_ms = Some(hours * 3_600_000);
        }
    }));
    assert!(finding.evidence.contains("the memory of n2 lasts for 5"), "{}", finding.evidence);
}

#[test]
fn out_of_date_member_is_taken_from_the_newest_catalog() {
    let findings = |version| {
        examine_with(|queries| {
            report(&mut queries[0]).catalog_version = Some(5);
            report(&mut queries[1]).catalog_version = Some(version);
            report(&mut queries[1]).out_of_date = Some(OutOfDateMember { name: name("n3"), is_returning: false });
        })
    };
    let finding = only(findings(6));
    assert_eq!((finding.kind, finding.nodes), (Kind::MemberOutOfDate, vec![name("n3")]));
    assert!(findings(4).is_empty());
}

#[test]
fn absent_member_is_one_finding_before_and_after_it_is_out_of_date() {
    let settling = Task {
        id: "restart-n1".to_owned(),
        kind: TaskKind::Repair,
        node: name("n1"),
        state: TaskState::Running,
        what: "n1 completes its recovery from a restart".to_owned(),
        change: 0,
        done: 0,
        total: 0,
        records: 0,
        bytes: 0,
        active_ms: 0,
        began_ms: 0,
        ended_ms: 0,
        waits_for: vec![MemberProblem::Down.describe(&name("n3"))],
    };
    let diagnosis = |is_out_of_date: bool| {
        diagnose_with(|queries| {
            queries[2].report = Err("no response".to_owned());
            report(&mut queries[0]).details.tasks.push(settling.clone());
            for query in &mut queries[..2] {
                let report = report(query);
                report.peers.push(unreached("n3", MemberState::Failed));
                report.out_of_date = is_out_of_date.then(|| OutOfDateMember { name: name("n3"), is_returning: false });
                report.details.gc =
                    GcReport { tombstones: 70, blocked: (!is_out_of_date).then(|| "n3 is down".to_owned()) };
            }
        })
    };

    let before = diagnosis(false);
    assert_eq!(kinds(&before.merged), [Kind::TombstonesBlocked, Kind::TaskWaiting]);
    let fragments = ["storage.out_of_date_after_ms", "70 on n1", "recovery from a restart"];
    assert_finding(&only(before.findings), Kind::MemberDown, Severity::Critical, &["n3"], &fragments);

    let after = only(diagnosis(true).findings);
    assert_finding(&after, Kind::MemberDown, Severity::Critical, &["n3"], &["n3 is out of date after a long absence"]);
    assert!(!after.remedy.contains("out of date"), "{}", after.remedy);
}

/// Like `examine_with`, but also merges the findings.
fn diagnose_with(change: impl FnOnce(&mut [QueryResult])) -> Diagnosis {
    let nodes = ["n1", "n2", "n3"];
    let mut queries = nodes.map(healthy);
    change(&mut queries);
    diagnose(&cluster_view(&nodes, NamespacePolicy::default()), &queries)
}

fn kinds(findings: &[Finding]) -> Vec<Kind> {
    findings.iter().map(|finding| finding.kind).collect()
}

#[test]
fn full_disk_is_one_finding_unless_it_is_another_node_that_rejects_writes() {
    let findings = |read_only: usize| {
        let diagnosis = diagnose_with(|queries| {
            report(&mut queries[0]).details.disk = Some(DiskSpace { free: 0, total: 100 });
            report(&mut queries[read_only]).storage.health = StorageHealth::ReadOnly;
        });
        diagnosis.findings
    };
    assert_finding(&only(findings(0)), Kind::StorageUnhealthy, Severity::Critical, &["n1"], &["0 B of 100 B are free"]);
    assert_eq!(kinds(&findings(1)), [Kind::StorageUnhealthy, Kind::DiskAlmostFull]);
}

#[test]
fn wrong_clock_is_as_severe_as_the_unreadiness_that_it_causes() {
    let diagnosis = diagnose_with(|queries| {
        let report = report(&mut queries[0]);
        report.details.wall_ms += 5_000;
        report.not_ready.push(NotReady::new(NotReadyCause::Other, "the clock is ahead"));
    });
    assert_finding(&only(diagnosis.findings), Kind::ClockSkew, Severity::Critical, &["n1"], &["n1 is not ready"]);
}

#[test]
fn redis_listener_is_reported_from_nine_tenths_of_its_limit() {
    let findings = |open| {
        let connections = RedisConnections { open, limit: 100, rejected: 7 };
        examine_with(|queries| report(&mut queries[0]).details.redis_connections = Some(connections))
    };
    assert_eq!(findings(89), []);
    assert_finding(&only(findings(90)), Kind::RedisConnections, Severity::Warning, &["n1"], &["90 of 100"]);
    assert_finding(&only(findings(100)), Kind::RedisConnections, Severity::Critical, &["n1"], &["rejects new"]);
}

#[test]
fn redis_certificate_has_its_own_remedy() {
    let finding = single_finding(|report| report.details.redis_certificates.push(certificate("CN=redis", true, 5)));
    let fragments = ["the Redis certificate of n1 expires in 5", "redis.tls_cert"];
    assert_finding(&finding, Kind::CertificateExpiry, Severity::Warning, &["n1"], &fragments);
}

#[test]
fn unusable_files_are_one_finding_and_prevent_only_the_stop_of_their_node() {
    let nodes = ["n1", "n2", "n3"];
    let mut queries = nodes.map(healthy);
    report(&mut queries[1]).details.start_problems.push("line 3 is invalid".to_owned());
    for query in &mut queries[..2] {
        report(query).details.rejected_reloads.push("failed to reload".to_owned());
    }
    let fragments = ["n2 would not start again, and n1 failed to reload a file", "n2 reports: line 3"];
    assert_finding(&only(examine(&queries)), Kind::FilesRejected, Severity::Warning, &["n1", "n2"], &fragments);

    let view = cluster_view(&nodes, NamespacePolicy::default());
    assert_eq!(check_stop(&view, &queries, &[name("n1")]), StopVerdict::Safe);
    let reason = "n2 would not start again: line 3 is invalid".to_owned();
    assert_eq!(check_stop(&view, &queries, &[name("n2")]), StopVerdict::NotYet(vec![reason]));
}

#[test]
fn failing_job_is_reported_unless_explained() {
    let [job, step, error] = ["hints", "read hints", "corrupt"].map(str::to_owned);
    let failing = FailingJob { job, step, subject: String::new(), attempts: 9, duration_ms: 90_000, error };
    let finding = single_finding(|report| report.details.failing_jobs.push(failing.clone()));
    assert_eq!(finding.summary, "the background job `hints` of n1 keeps failing");
    assert!(finding.evidence.starts_with("failed to read hints 9 times") && finding.evidence.ends_with(": corrupt"));

    let finding = single_finding(|report| {
        report.details.failing_jobs.push(failing);
        report.storage.health = StorageHealth::Down;
    });
    assert_eq!(finding.kind, Kind::StorageUnhealthy);
}

#[test]
fn storage_alerts_have_their_own_findings() {
    for (alert, expected) in [
        (AlertKind::MemoryLow, (Kind::MemoryLow, Severity::Warning)),
        (AlertKind::OutOfMemory, (Kind::MemoryLow, Severity::Critical)),
        (AlertKind::RecordsLost, (Kind::RecordsLost, Severity::Critical)),
    ] {
        let finding =
            single_finding(|report| report.details.storage_alerts.push(StorageAlert::new(alert, "details", "fix")));
        assert_eq!(((finding.kind, finding.severity), finding.evidence.as_str()), (expected, "details"));
    }
}

#[test]
fn redis_limitations_are_grouped_by_remedy() {
    let hit = |subject: &str, remedy: &str, client: &str, count| dynamomini_wire::examine::RedisLimitation {
        subject: subject.to_owned(),
        remedy: remedy.to_owned(),
        clients: vec![client.to_owned()],
        count,
        ago_ms: 1_000 * count,
    };
    let findings = examine_with(|queries| {
        report(&mut queries[0]).details.redis_limitations =
            vec![hit("BLPOP", "poll", "a", 3), hit("BRPOP", "poll", "a", 1)];
        report(&mut queries[2]).details.redis_limitations =
            vec![hit("BLPOP", "poll", "b", 4), hit("MOVE", "copy", "b", 2)];
    });
    let [polling, copying] = &findings[..] else { panic!("{findings:#?}") };
    assert_eq!((polling.kind, &polling.nodes), (Kind::RedisLimitation, &vec![name("n1"), name("n3")]));
    assert_eq!(polling.summary, "Redis clients hit a limitation: BLPOP (7 times), BRPOP (once)");
    assert!(polling.evidence.ends_with("the clients include a and b"), "{}", polling.evidence);
    assert_eq!((polling.remedy.as_str(), copying.remedy.as_str()), ("poll", "copy"));
}

/// Returns a cluster in which n1 to n3 form the site `east`, and n4 to n6 form `west`.
fn two_sites() -> (ClusterView, Vec<QueryResult>) {
    let nodes = ["n1", "n2", "n3", "n4", "n5", "n6"];
    let member = |node: &str| {
        let zone = if node < "n4" { "east/z" } else { "west/z" };
        MemberInfo { name: name(node), quic: String::new(), zone: zone.parse().unwrap(), weight: 100 }
    };
    let namespace = |(name, level)| {
        (Namespace::new(name).unwrap(), NamespacePolicy { r: level, w: level, ..NamespacePolicy::default() })
    };
    let levels = [("default", Consistency::LOCAL_QUORUM), ("locks", Consistency::Quorum), ("orders", Consistency::All)];
    let info = ClusterInfo {
        cluster: "shop".parse().unwrap(),
        partitions: Partitions::new(16).unwrap(),
        members: nodes.map(member).into(),
        namespaces: levels.map(namespace).into(),
        node: name("n1"),
        layout: Layout::default(),
    };
    let mut queries = Vec::from(nodes.map(healthy));
    report(&mut queries[0]).accepted_findings = vec!["site_holds_majority".to_owned(), "no_quorum".to_owned()];
    (ClusterView::new(info.with_initial_layout()).unwrap(), queries)
}

/// Makes the members at the positions `one` and `other` consider each other down.
fn cut(queries: &mut [QueryResult], one: &[usize], other: &[usize]) {
    for (observers, members) in [(one, other), (other, one)] {
        for observer in observers {
            let failed = members.iter().map(|member| unreached(&format!("n{}", member + 1), MemberState::Failed));
            report(&mut queries[*observer]).peers.extend(failed);
        }
    }
}

#[test]
fn cut_between_sites_is_one_finding() {
    let (view, mut queries) = two_sites();
    cut(&mut queries, &[0, 1, 2], &[3, 4, 5]);
    let Diagnosis { findings, availability, .. } = diagnose(&view, &queries);
    let fragments = [
        "site west and site east cannot reach each other",
        "In site east, reads and plain writes work in namespace default, but conditional writes",
        "requests fail in namespaces locks and orders. In site west",
    ];
    let all = ["n1", "n2", "n3", "n4", "n5", "n6"];
    assert_finding(&only(findings), Kind::SiteUnreachable, Severity::Critical, &all, &fragments);
    assert_eq!(availability[0].minority, 16);

    // A check that runs in one site gets no reports from the other.
    queries[3..].iter_mut().for_each(|query| query.report = Err("no response".to_owned()));
    let finding = only(diagnose(&view, &queries).findings);
    assert_finding(&finding, Kind::SiteUnreachable, Severity::Critical, &all[3..], &["site west is unreachable"]);
    assert!(!finding.remedy.contains("replace") && !finding.evidence.contains("In site west"), "{finding:?}");
}

#[test]
fn dead_member_is_reported_during_a_cut() {
    let (view, mut queries) = two_sites();
    cut(&mut queries, &[0, 1, 2], &[3, 4, 5]);
    cut(&mut queries, &[0], &[1, 2]);
    queries[0].report = Err("no response".to_owned());
    let kinds: Vec<Kind> = diagnose(&view, &queries).findings.iter().map(|finding| finding.kind).take(3).collect();
    // One namespace needs all replicas, so it would fail without the cut too.
    assert_eq!(kinds, [Kind::SiteUnreachable, Kind::NoQuorum, Kind::MemberDown]);
}

#[test]
fn cut_hides_only_the_job_failures_that_it_explains() {
    let id = |node| ClusterHash::node_id(&name(node));
    for (step, subject, is_reported) in [
        ("write a checkpoint", String::new(), true),
        ("read hints", id("n4").to_string(), true),
        ("deliver a hint", id("n2").to_string(), true),
        ("deliver a hint", id("n4").to_string(), false),
        ("synchronize a partition", format!("partition 3 with {}", id("n5")), false),
        ("make a member adopt the new owners", "n6".to_owned(), false),
        ("complete a garbage collection round", String::new(), false),
    ] {
        let (view, mut queries) = two_sites();
        cut(&mut queries, &[0, 1, 2], &[3, 4, 5]);
        let [job, error] = ["job", "error"].map(str::to_owned);
        let failing = FailingJob { job, step: step.to_owned(), subject, attempts: 9, duration_ms: 90_000, error };
        report(&mut queries[0]).details.failing_jobs.push(failing);
        let findings = diagnose(&view, &queries).findings;
        assert_eq!(findings.iter().any(|finding| finding.kind == Kind::JobFailing), is_reported, "{step}");
    }
}

#[test]
fn partition_within_sites_is_reported() {
    let (view, mut queries) = two_sites();
    cut(&mut queries, &[0, 1, 3], &[2, 4, 5]);
    let findings = diagnose(&view, &queries).findings;
    assert!(!findings.is_empty() && findings.iter().all(|finding| finding.kind == Kind::PortBlocked), "{findings:?}");
}

#[test]
fn only_warnings_can_be_accepted() {
    let (view, mut queries) = two_sites();
    let Diagnosis { findings, accepted, .. } = diagnose(&view, &queries);
    assert_eq!((findings, accepted.len()), (Vec::new(), 2));

    // The members have not noticed the failure yet.
    (queries[5].report, queries[5].process) = (Err("no response".to_owned()), Some(ProcessState::Exited));
    let findings = diagnose(&view, &queries).findings;
    assert_finding(&findings[0], Kind::NoQuorum, Severity::Critical, &["n6"], &["requests fail in namespace orders"]);
    assert_finding(&findings[1], Kind::MemberDown, Severity::Critical, &["n6"], &["not declared it down yet"]);
}

#[test]
fn missed_namespace_change_is_no_difference_in_settings() {
    let findings = |version_of_n3| {
        examine_with(|queries| {
            for (query, version) in queries.iter_mut().zip([2, 2, version_of_n3]) {
                report(query).catalog_version = Some(version);
            }
            report(&mut queries[2]).details.settings.push(("namespaces.dropped.r".to_owned(), "one".to_owned()));
        })
    };
    assert_eq!(findings(1), []);
    assert_eq!(only(findings(2)).kind, Kind::SettingsDiffer);
}

#[test]
fn silent_member_is_down_only_if_its_peers_agree() {
    let state = |seen_as: Option<MemberState>| {
        let (view, mut queries) = two_sites();
        queries[5].report = Err("no response".to_owned());
        for query in &mut queries[..5] {
            report(query).peers.extend(seen_as.map(|state| recently(unreached("n6", state))));
        }
        let examination = Examination::new(&view, queries);
        assert_eq!(examination.state(&name("n1")).to_string(), "up");
        examination.state(&name("n6")).to_string()
    };
    assert_eq!(state(None), "unreachable");
    assert_eq!(state(Some(MemberState::Alive)), "unreachable");
    assert_eq!(state(Some(MemberState::Failed)), "down");
    assert_eq!(state(Some(MemberState::Left)), "stopped");
}

#[test]
fn highest_usage_of_a_quota_is_reported() {
    let quota = Quota::new(Some(1_000), Some(1 << 20), EvictionPolicy::NoEviction);
    for (keys, severity, summary) in
        [(930, Severity::Warning, "has used 93% of its quota"), (1_000, Severity::Critical, "has reached its quota")]
    {
        let findings = examine_with(|queries| {
            for (query, keys) in queries.iter_mut().zip([900, keys, 910]) {
                let usage = NamespaceUsage::new(keys, 1_000);
                report(query).details.tight_quotas = vec![QuotaUsage { namespace: Namespace::default(), quota, usage }];
            }
        });
        let [finding] = &findings[..] else { panic!("{findings:?}") };
        assert_eq!((finding.kind, finding.severity), (Kind::QuotaFull, severity));
        assert!(finding.summary.contains(summary) && finding.remedy.contains("--max-keys"), "{finding:?}");
    }
}

#[test]
fn group_is_reported_only_if_other_nodes_are_emptier() {
    const MIB: u64 = 1 << 20;
    for (owners, group_mib, is_reported) in [(2, 60, true), (3, 60, false), (2, 20, false)] {
        let findings = examine_with(|queries| {
            for (index, query) in queries.iter_mut().enumerate() {
                let bytes = if index < owners { group_mib * MIB } else { 0 };
                let node_bytes = 100 * MIB + bytes;
                let tag = Blob::copy(b"ann");
                report(query).storage.bytes = node_bytes;
                report(query).details.largest_group =
                    Some(LargestGroup { namespace: Namespace::default(), tag, bytes, node_bytes });
            }
        });
        let summaries: Vec<&str> = findings.iter().map(|finding| &*finding.summary).collect();
        let expected = ["key group {ann} of namespace default makes n1, n2 much fuller than other nodes"];
        assert_eq!(summaries, expected[..usize::from(is_reported)]);
    }
}

#[test]
fn tombstones_that_displace_a_cache_are_reported() {
    let examine_node = |cache_keys: Option<u64>, records: u64| {
        examine_with(|queries| {
            let first = report(&mut queries[0]);
            first.details.gc.tombstones = 500_000;
            first.storage.keys = records;
            first.details.cache_keys_in_shortage = cache_keys;
        })
    };
    let finding = only(examine_node(Some(46_000), 546_000));
    assert_eq!((finding.kind, &finding.nodes[..]), (Kind::MemoryLow, &[name("n1")][..]));
    assert!(finding.evidence.contains("46000 cached keys and 500000 tombstones"), "{finding:?}");

    for (cache_keys, records) in [(None, 546_000), (Some(600_000), 1_100_000), (Some(46_000), 9_000_000)] {
        assert!(examine_node(cache_keys, records).is_empty(), "{cache_keys:?} of {records}");
    }
}

#[test]
fn held_join_is_reported_once() {
    let finding = only(examine_with(|queries| {
        for query in queries {
            report(query).details.held_joins = vec![(name("n4"), "n4 would own too much".to_owned())];
        }
    }));
    assert_eq!((finding.kind, &finding.nodes[..]), (Kind::JoinHeld, &[name("n4")][..]));
    assert!(finding.evidence.contains("too much") && finding.remedy.contains("cluster join n4"), "{finding:?}");
}

fn lossy_link(peer: &str) -> LinkReport {
    LinkReport {
        peer: name(peer),
        rtt_us: 50_000,
        window: 50_000,
        loss_ppm: 120_000,
        loss_events: 30,
        since_loss_ms: Some(200),
    }
}

#[test]
fn lossy_links_are_named_with_their_direction() {
    let cases: [(&[(usize, &str)], &str); 6] = [
        (&[(1, "n1")], "the link from n2 to n1 loses packets"),
        (&[(1, "n1"), (0, "n2")], "the link between n1 and n2 loses packets in both directions"),
        (&[(2, "n1"), (2, "n2")], "the links from n3 lose packets"),
        (&[(0, "n3"), (1, "n3")], "the links to n3 lose packets"),
        (&[(0, "n3"), (2, "n2")], "the links of n3 lose packets"),
        (&[(0, "n2"), (1, "n3"), (2, "n1")], "the links between 3 members lose packets"),
    ];
    for (links, summary) in cases {
        let finding = only(examine_with(|queries| {
            for (from, to) in links {
                report(&mut queries[*from]).details.links.push(lossy_link(to));
            }
        }));
        assert_eq!((finding.kind, finding.summary.as_str()), (Kind::PacketLoss, summary));
        assert!(finding.evidence.contains("12% from"), "{finding:?}");
    }
}

#[test]
fn slight_single_or_past_loss_is_not_reported() {
    let slight = LinkReport { loss_ppm: 10_000, ..lossy_link("n2") };
    let single = LinkReport { loss_events: 1, ..lossy_link("n2") };
    let past = LinkReport { since_loss_ms: Some(20_000), ..lossy_link("n2") };
    for link in [slight, single, past] {
        assert_eq!(examine_with(|queries| report(&mut queries[0]).details.links.push(link)), []);
    }
}

fn cluster_view(nodes: &[&str], policy: NamespacePolicy) -> ClusterView {
    let member = |node: &&str| MemberInfo {
        name: name(node),
        quic: format!("{node}:7400"),
        zone: "default".parse().unwrap(),
        weight: 100,
    };
    let info = ClusterInfo {
        cluster: "c".parse().unwrap(),
        partitions: Partitions::new(64).unwrap(),
        members: nodes.iter().map(member).collect(),
        namespaces: vec![(Namespace::default(), policy)],
        node: name("n1"),
        layout: Layout::default(),
    };
    ClusterView::new(info.with_initial_layout()).unwrap()
}

#[test]
fn replicas_are_counted_against_n() {
    for (nodes, effect) in [(&["n1", "n2"][..], "fewer nodes may fail"), (&["n1"], "the loss of one disk")] {
        let queries: Vec<QueryResult> = nodes.iter().copied().map(healthy).collect();
        let diagnosis = diagnose(&cluster_view(nodes, NamespacePolicy::default()), &queries);
        assert_eq!(diagnosis.availability[0].all_replicas, 0);
        let remedy = format!("cluster copies default {}", nodes.len());
        let texts = ["of 3 replicas", effect, &remedy];
        assert_finding(&only(diagnosis.findings), Kind::ReplicasMissing, Severity::Warning, &[], &texts);
    }
}

#[test]
fn node_is_safe_to_stop_only_while_the_others_are_a_quorum() {
    let nodes = ["n1", "n2", "n3"];
    let view = cluster_view(&nodes, NamespacePolicy::default());
    type Change<'a> = &'a dyn Fn(&mut [QueryResult]);
    let verdict = |stopped: &str, change: Change<'_>| {
        let mut queries = nodes.map(healthy);
        change(&mut queries);
        check_stop(&view, &queries, &[name(stopped)])
    };
    assert_eq!(verdict("n1", &|_| {}), StopVerdict::Safe);

    let problems: [Change<'_>; 4] = [
        &|queries| queries[2].report = Err("timed out".to_owned()),
        &|queries| report(&mut queries[2]).not_ready.push(NotReady::new(NotReadyCause::Other, "the node is starting")),
        &|queries| report(&mut queries[2]).storage.health = StorageHealth::CatchingUp,
        &|queries| report(&mut queries[1]).peers.push(unreached("n3", MemberState::Alive)),
    ];
    for problem in problems {
        assert!(matches!(verdict("n1", problem), StopVerdict::NotYet(reasons) if reasons[1].starts_with("n3")));
        assert_eq!(verdict("n3", problem), StopVerdict::Safe);
    }

    let queries = nodes.map(healthy);
    assert!(matches!(check_stop(&view, &queries, &[name("n1"), name("n2")]), StopVerdict::Never(_)));
    let needs_all = cluster_view(&nodes, NamespacePolicy { w: Consistency::All, ..NamespacePolicy::default() });
    assert!(matches!(check_stop(&needs_all, &queries, &[name("n1")]), StopVerdict::Never(_)));
}
