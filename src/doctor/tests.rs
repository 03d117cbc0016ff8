//! Checks that synthetic node reports produce each finding, and that a healthy cluster produces none.

use crate::doctor::{Answer, Finding, Kind, Severity, examine};
use crate::model::types::NodeName;
use crate::wire::examine::{
    CertificateExpiry, ConnectFailure, DiskSpace, NodeReport, OpenFiles, PeerReport, RepairState, SiblingWarning,
    StorageState,
};
use crate::wire::gossip::MemberState;

const NOW_MS: u64 = 1_700_000_000_000;
const DAY_S: i64 = 86_400;

fn name(name: &str) -> NodeName {
    name.parse().unwrap()
}

fn certificate(subject: &str, own: bool, days: i64) -> CertificateExpiry {
    let ends_s = i64::try_from(NOW_MS / 1_000).unwrap() + days * DAY_S;
    CertificateExpiry { subject: subject.to_owned(), own, ends_s }
}

fn well(node: &str) -> Answer {
    let storage = StorageState { engine: "embedded".to_owned(), health: "ok".to_owned(), ..StorageState::default() };
    let checkup = NodeReport {
        node: name(node),
        version: "0.1.0".to_owned(),
        quic: format!("{node}:7400"),
        gossip: format!("{node}:7401"),
        uptime_s: 5_000,
        wall_ms: NOW_MS,
        not_ready: Vec::new(),
        storage,
        disk: Some(DiskSpace { free: 60 << 30, total: 100 << 30 }),
        files: Some(OpenFiles { open: 100, most: 65_536 }),
        settings: vec![("cluster.partitions".to_owned(), "1024".to_owned())],
        overruled: Vec::new(),
        certificates: vec![certificate(&format!("CN={node}"), true, 365), certificate("CN=authority", false, 3_650)],
        peers: Vec::new(),
        repair: RepairState { verified_ms: Some(40_000), ..RepairState::default() },
        siblings: None,
        hints: 0,
        tasks: Vec::new(),
    };
    Answer { node: name(node), said: Ok(checkup), at_ms: NOW_MS, within_ms: 3 }
}

/// Examines a healthy three-node cluster after applying `change` to its reports.
fn ward(change: impl FnOnce(&mut [Answer])) -> Vec<Finding> {
    let mut answers = ["n1", "n2", "n3"].map(well);
    change(&mut answers);
    examine(&answers)
}

/// Like `ward`, but changes only the first node's report and expects exactly one finding.
fn ill(change: impl FnOnce(&mut NodeReport)) -> Finding {
    only(ward(|answers| change(checkup(&mut answers[0]))))
}

fn checkup(answer: &mut Answer) -> &mut NodeReport {
    answer.said.as_mut().unwrap()
}

fn only(mut findings: Vec<Finding>) -> Finding {
    assert_eq!(findings.len(), 1, "{findings:#?}");
    findings.remove(0)
}

fn sight(node: &str) -> PeerReport {
    PeerReport {
        name: name(node),
        state: MemberState::Alive,
        since_ms: 60_000,
        unreached: None,
        losses: 0,
        detours: 0,
        silent_ms: 100,
    }
}

fn unreached(node: &str, state: MemberState) -> PeerReport {
    let unreached = ConnectFailure { address: format!("{node}:7400"), why: "timed out".to_owned(), for_ms: 180_000 };
    PeerReport { state, unreached: Some(unreached), ..sight(node) }
}

/// Makes the peer unreachable for only the last two seconds.
fn fresh(mut peer: PeerReport) -> PeerReport {
    peer.unreached.iter_mut().for_each(|unreached| unreached.for_ms = 2_000);
    peer
}

fn expect(finding: &Finding, kind: Kind, severity: Severity, nodes: &[&str], words: &[&str]) {
    let about: Vec<&str> = finding.nodes.iter().map(|node| node.as_str()).collect();
    assert_eq!((finding.kind, finding.severity, &*about), (kind, severity, nodes), "{finding:#?}");
    let text = format!("{}\n{}\n{}", finding.what, finding.evidence, finding.remedy);
    words.iter().for_each(|word| assert!(text.contains(word), "{word:?} is not in {text}"));
}

#[test]
fn a_healthy_cluster_has_no_findings() {
    assert_eq!(ward(|_| {}), []);
    assert_eq!(examine(&[well("n1")]), []);
    assert_eq!(examine(&[]), []);
}

#[test]
fn a_dead_member_is_told_with_who_misses_it_and_its_address() {
    let found = only(ward(|answers| {
        answers[2].said = Err("no answer".to_owned());
        (0..2).for_each(|at| checkup(&mut answers[at]).peers.push(unreached("n3", MemberState::Failed)));
    }));
    let words = ["n1 and n2 have held it dead for 1m 0s", "n3:7400 (timed out)", "cluster replace n3"];
    expect(&found, Kind::MemberDown, Severity::Critical, &["n3"], &words);
}

#[test]
fn a_member_that_was_stopped_is_not_said_to_have_died() {
    let found = only(ward(|answers| {
        answers[2].said = Err("no answer".to_owned());
        (0..2).for_each(|at| checkup(&mut answers[at]).peers.push(unreached("n3", MemberState::Left)));
    }));
    expect(&found, Kind::MemberDown, Severity::Critical, &["n3"], &["n3 was stopped", "it told n1 and n2"]);
}

#[test]
fn a_member_that_lives_where_nobody_reaches_it_has_a_wrong_address() {
    // The finding is the same whether or not the caller could query the node.
    for said in [None, Some("no answer".to_owned())] {
        let found = only(ward(|answers| {
            if let Some(error) = said {
                answers[2].said = Err(error);
            }
            (0..2).for_each(|at| checkup(&mut answers[at]).peers.push(unreached("n3", MemberState::Alive)));
        }));
        expect(
            &found,
            Kind::AddressSilent,
            Severity::Critical,
            &["n3"],
            &["advertise.quic of n3", "n3:7400", "timed out"],
        );
    }
}

#[test]
fn a_member_that_died_a_moment_ago_is_not_said_to_live_elsewhere() {
    for state in [MemberState::Alive, MemberState::Suspect] {
        let found = only(ward(|answers| {
            answers[2].said = Err("no answer".to_owned());
            (0..2).for_each(|at| checkup(&mut answers[at]).peers.push(fresh(unreached("n3", state))));
        }));
        expect(&found, Kind::NotAsked, Severity::Warning, &["n3"], &["no answer"]);
    }
}

#[test]
fn a_member_that_only_the_asker_misses_is_not_held_dead() {
    let found = only(ward(|answers| answers[2].said = Err("no answer within 5000 ms".to_owned())));
    expect(&found, Kind::NotAsked, Severity::Warning, &["n3"], &["2 of the other members are connected to it"]);
    let alone = only(examine(&[Answer { said: Err("closed".to_owned()), ..well("n1") }]));
    expect(&alone, Kind::NotAsked, Severity::Warning, &["n1"], &["closed"]);
}

#[test]
fn a_member_that_comes_and_goes_is_told_unless_it_is_gone_now() {
    let often = |node| PeerReport { losses: 4, ..sight(node) };
    let found = ill(|checkup| checkup.peers.push(often("n2")));
    expect(&found, Kind::MemberFlaps, Severity::Warning, &["n2"], &["n1 lost it 4 times", "has run for 1h 23m"]);
    assert_eq!(ward(|answers| checkup(&mut answers[0]).peers.push(PeerReport { losses: 2, ..sight("n2") })), []);
}

#[test]
fn packets_that_are_blocked_one_way_are_told_from_a_wrong_address() {
    let found = ill(|checkup| checkup.peers.push(unreached("n3", MemberState::Alive)));
    let words = ["n1 cannot reach n3, which can reach n1", "one way", "3m 0s"];
    expect(&found, Kind::PortBlocked, Severity::Warning, &["n1", "n3"], &words);
    let both = only(ward(|answers| {
        checkup(&mut answers[0]).peers.push(unreached("n3", MemberState::Alive));
        checkup(&mut answers[2]).peers.push(unreached("n1", MemberState::Alive));
    }));
    expect(&both, Kind::PortBlocked, Severity::Warning, &["n1", "n3"], &["n1 and n3 cannot reach each other"]);
    let mut two = ["n1", "n2"].map(well);
    checkup(&mut two[0]).peers.push(unreached("n2", MemberState::Alive));
    checkup(&mut two[1]).peers.push(unreached("n1", MemberState::Alive));
    expect(&only(examine(&two)), Kind::PortBlocked, Severity::Warning, &["n1", "n2"], &["both ways"]);
    let restart = ward(|answers| checkup(&mut answers[0]).peers.push(fresh(unreached("n3", MemberState::Alive))));
    assert_eq!(restart, [], "a connection is made again in a moment");
}

#[test]
fn gossip_that_comes_by_detours_only_is_blocked() {
    let found = ill(|checkup| checkup.peers.push(PeerReport { detours: 5, silent_ms: 90_000, ..sight("n2") }));
    expect(&found, Kind::PortBlocked, Severity::Warning, &["n1", "n2"], &["gossip of n2 does not reach n1", "n1:7401"]);
    // Some datagrams arrived recently, so the network is merely slow or the machine is busy.
    assert_eq!(ward(|answers| checkup(&mut answers[0]).peers.push(PeerReport { detours: 5, ..sight("n2") })), []);
}

#[test]
fn of_three_clocks_the_wrong_one_is_named_and_of_two_both() {
    let found = ill(|checkup| checkup.wall_ms += 90_000);
    let words = ["the clock of n1 is wrong", "90 s ahead of", "n2 and n3 agree"];
    expect(&found, Kind::ClockWrong, Severity::Critical, &["n1"], &words);
    assert_eq!(ill(|checkup| checkup.wall_ms -= 5_000).severity, Severity::Warning);
    // The caller's own clock is not used as the reference.
    assert_eq!(ward(|answers| answers.iter_mut().for_each(|answer| answer.at_ms += 3_600_000)), []);
    let mut two = ["n1", "n2"].map(well);
    checkup(&mut two[1]).wall_ms += 5_000;
    expect(&only(examine(&two)), Kind::ClockWrong, Severity::Warning, &["n1", "n2"], &["5 s behind", "nobody knows"]);
    // A slow response makes the measured offset too uncertain to report.
    assert_eq!(
        ward(|answers| { (answers[0].within_ms, checkup(&mut answers[0]).wall_ms) = (4_000, NOW_MS + 4_500) }),
        []
    );
}

#[test]
fn a_certificate_that_ends_is_told_wherever_it_stands_in_the_chain() {
    let found = ill(|checkup| checkup.certificates[0] = certificate("CN=n1", true, 10));
    expect(&found, Kind::CertificateEnds, Severity::Warning, &["n1"], &["expires in 10d", "certs renew"]);
    let found = ill(|checkup| checkup.certificates[0] = certificate("CN=n1", true, -1));
    expect(&found, Kind::CertificateEnds, Severity::Critical, &["n1"], &["has expired"]);
    let found = ill(|checkup| checkup.certificates[0] = certificate("", true, 10));
    expect(&found, Kind::CertificateEnds, Severity::Warning, &["n1"], &["it ends in 10d"]);
    let authority = only(ward(|answers| {
        answers.iter_mut().for_each(|answer| checkup(answer).certificates[1] = certificate("CN=authority", false, 1));
    }));
    let words = ["above that of n1, n2 and n3", "CN=authority", "new authority"];
    expect(&authority, Kind::CertificateEnds, Severity::Critical, &["n1", "n2", "n3"], &words);
}

#[test]
fn storages_that_fail_fill_or_lose_data_are_told() {
    let state = |health: &'static str, why: &'static str| {
        move |checkup: &mut NodeReport| {
            (checkup.storage.health, checkup.storage.why) = (health.to_owned(), why.to_owned());
            // The node is not ready as a consequence, which must not produce a second finding.
            checkup.not_ready.push(format!("storage takes no writes: {why}"));
        }
    };
    let full = ill(state("read-only", "No space left on device"));
    expect(&full, Kind::StorageFails, Severity::Critical, &["n1"], &["takes no writes", "No space left"]);
    expect(&ill(state("down", "x")), Kind::StorageFails, Severity::Critical, &["n1"], &["does not work"]);
    expect(&ill(state("losing-data", "evicts")), Kind::RedisLosesData, Severity::Critical, &["n1"], &["evicts"]);
    let damaged = ill(|checkup| checkup.storage.damaged = 3);
    expect(&damaged, Kind::StorageFails, Severity::Critical, &["n1"], &["3 records failed their checksum"]);
    let risk = ("persistence is off".to_owned(), "set appendonly yes".to_owned());
    let redis = ill(|checkup| checkup.storage.risks.push(risk));
    expect(&redis, Kind::RedisLosesData, Severity::Warning, &["n1"], &["persistence is off", "appendonly yes"]);
    let filling = ill(|checkup| checkup.disk = Some(DiskSpace { free: 9 << 30, total: 100 << 30 }));
    expect(&filling, Kind::DiskFills, Severity::Warning, &["n1"], &["9.0 GiB of 100.0 GiB are free"]);
    assert_eq!(ill(|checkup| checkup.disk = Some(DiskSpace { free: 1, total: 100 })).severity, Severity::Critical);
}

#[test]
fn too_few_open_files_are_told_before_they_run_out() {
    let few = ill(|checkup| checkup.files = Some(OpenFiles { open: 50, most: 1_024 }));
    expect(&few, Kind::FewOpenFiles, Severity::Warning, &["n1"], &["50 are open, 1024 may be", "LimitNOFILE"]);
    let used = ill(|checkup| checkup.files = Some(OpenFiles { open: 60_000, most: 65_536 }));
    assert_eq!(used.kind, Kind::FewOpenFiles);
}

#[test]
fn settings_that_differ_are_told_with_their_values_and_the_few() {
    let r = |value: &str| ("namespaces.default.r".to_owned(), value.to_owned());
    let found = only(ward(|answers| {
        for (answer, value) in answers.iter_mut().zip(["quorum", "one", "quorum"]) {
            checkup(answer).settings.push(r(value));
        }
    }));
    let words = ["namespaces.default.r is not the same", "one on n2, and quorum on n1 and n3"];
    expect(&found, Kind::SettingsDiffer, Severity::Warning, &["n2"], &words);
    let more = ill(|checkup| checkup.settings.push(r("one")));
    expect(&more, Kind::SettingsDiffer, Severity::Warning, &["n1"], &["not there on n2 and n3"]);
    let overruled = ill(|checkup| checkup.overruled.push("says n = 2; the cluster goes by 3".to_owned()));
    expect(&overruled, Kind::SettingsDiffer, Severity::Warning, &["n1"], &["goes by 3"]);
}

#[test]
fn replicas_that_never_become_equal_are_told_once() {
    let found = ill(|checkup| {
        checkup.repair.refused = vec![(name("n2"), 3)];
        checkup.repair.stuck = vec![(name("n2"), 3)];
    });
    expect(&found, Kind::ReplicasDiffer, Severity::Warning, &["n1", "n2"], &["3 with n2", "take over records"]);
    let stuck = ill(|checkup| checkup.repair.stuck = vec![(name("n3"), 2)]);
    expect(&stuck, Kind::ReplicasDiffer, Severity::Warning, &["n1", "n3"], &["2 with n3", "dynamomini repair"]);
}

#[test]
fn siblings_that_pile_up_are_told_without_the_key() {
    let crowd = SiblingWarning { namespace: "carts".to_owned(), siblings: 20, ago_ms: 5_000 };
    let found = ill(|checkup| checkup.siblings = Some(crowd));
    expect(&found, Kind::SiblingsPileUp, Severity::Warning, &["n1"], &["namespace carts", "20 of them", "at 32"]);
}

#[test]
fn a_node_that_is_not_ready_says_why_unless_that_is_told() {
    let found = ill(|checkup| checkup.not_ready.push("the node answers no reads until it has caught up".to_owned()));
    expect(&found, Kind::NotReady, Severity::Critical, &["n1"], &["caught up"]);
}

#[test]
fn the_worst_comes_first() {
    let findings = ward(|answers| {
        checkup(&mut answers[0]).files = Some(OpenFiles { open: 1, most: 100 });
        checkup(&mut answers[1]).disk = Some(DiskSpace { free: 0, total: 100 });
        checkup(&mut answers[2]).storage.health = "slow".to_owned();
    });
    let kinds: Vec<Kind> = findings.iter().map(|finding| finding.kind).collect();
    assert_eq!(kinds, [Kind::DiskFills, Kind::StorageFails, Kind::FewOpenFiles]);
}

#[test]
fn a_hundred_nodes_are_not_listed_by_name() {
    let names: Vec<String> = (1..=100).map(|number| format!("n{number}")).collect();
    let mut answers: Vec<Answer> = names.iter().map(|name| well(name)).collect();
    answers[99].said = Err("gone".to_owned());
    answers[..99].iter_mut().for_each(|one| checkup(one).peers.push(unreached("n100", MemberState::Failed)));
    let found = only(examine(&answers));
    assert!(found.evidence.contains("n1, n2, n3, n4, n5, n6 and 93 more"), "{}", found.evidence);
}
