//! Detects failing storage, risks of data loss, low disk space and low open file limits.

use crate::common::limits;
use crate::common::meter::quantity::bytes;
use crate::doctor::{Answer, Finding, Kind, Severity, well};
use crate::wire::examine::{DiskSpace, NodeReport, OpenFiles, StorageState};

/// The percentages of free disk space below which a warning and a critical finding are reported.
const FREE_LOW: u64 = 10;
const FREE_URGENT: u64 = 3;
/// The percentage of the open file limit above which usage is reported.
const FILES_HIGH: u64 = 80;

pub(super) fn find(answers: &[Answer]) -> Vec<Finding> {
    well(answers).flat_map(|(_, checkup)| of_node(checkup)).collect()
}

fn of_node(checkup: &NodeReport) -> Vec<Finding> {
    let node = &checkup.node;
    let finding = |kind, severity, what: String, evidence: String, remedy: String| Finding {
        kind,
        severity,
        nodes: vec![node.clone()],
        what,
        evidence,
        remedy,
    };
    let StorageState { health, why, damaged, risks, .. } = &checkup.storage;
    let mut findings = Vec::new();
    if let Some((kind, severity, does, remedy)) = judge(health) {
        findings.push(finding(kind, severity, format!("the storage of {node} {does}"), why.clone(), remedy.to_owned()));
    }
    if *damaged > 0 {
        let remedy = "other replicas repair the data; see the kernel's log for errors of the disk, and replace it";
        let evidence = format!("{damaged} records failed their checksum in the last hour");
        let what = format!("the disk of {node} gives back other data than was written");
        findings.push(finding(Kind::StorageFails, Severity::Critical, what, evidence, remedy.to_owned()));
    }
    for (risk, remedy) in risks {
        let what = format!("the Redis server of {node} may lose data");
        findings.push(finding(Kind::RedisLosesData, Severity::Warning, what, risk.clone(), remedy.clone()));
    }
    if let Some((severity, space)) = checkup.disk.and_then(filling) {
        let evidence = format!("{} of {} are free where its data is", bytes(space.free), bytes(space.total));
        let remedy =
            "make room or give it a larger disk; `dynamomini cluster weight` gives it a smaller share of the data";
        findings.push(finding(
            Kind::DiskFills,
            severity,
            format!("the disk of {node} fills"),
            evidence,
            remedy.to_owned(),
        ));
    }
    if let Some(files) = checkup.files.filter(are_few) {
        let evidence = format!("{} are open, {} may be", files.open, files.most);
        let remedy =
            format!("allow {}: LimitNOFILE of systemd, or `ulimit -Hn` where it is started", limits::OPEN_FILES);
        let what = format!("{node} may open too few files and connections");
        findings.push(finding(Kind::FewOpenFiles, Severity::Warning, what, evidence, remedy));
    }
    findings
}

/// Maps a storage health state to a finding's kind, severity, description and remedy. `None` means no finding.
fn judge(health: &str) -> Option<(Kind, Severity, &'static str, &'static str)> {
    let kind = Kind::StorageFails;
    let urgent = Severity::Critical;
    match health {
        "down" => Some((kind, urgent, "does not work", "see its log; other nodes stand in until it is mended")),
        "read-only" => Some((
            kind,
            urgent,
            "takes no writes",
            "make room on its disk or in its Redis server; it goes on by itself",
        )),
        "losing-data" => Some((
            Kind::RedisLosesData,
            urgent,
            "loses data",
            "correct the setting that is named; no restart is needed",
        )),
        "slow" => {
            Some((kind, Severity::Warning, "is slow", "see whether its disk fails, or is shared with other work"))
        }
        _ => None,
    }
}

fn filling(space: DiskSpace) -> Option<(Severity, DiskSpace)> {
    let free = |share: u64| u128::from(space.free) * 100 < u128::from(space.total) * u128::from(share);
    match (free(FREE_URGENT), free(FREE_LOW)) {
        (true, _) => Some((Severity::Critical, space)),
        (false, true) => Some((Severity::Warning, space)),
        (false, false) => None,
    }
}

fn are_few(files: &OpenFiles) -> bool {
    files.most < limits::OPEN_FILES_MIN
        || u128::from(files.open) * 100 > u128::from(files.most) * u128::from(FILES_HIGH)
}
