//! Detects failing storage, risks of data loss, low memory, low disk space and low open file limits.

use dynamomini_common::limits;
use dynamomini_common::meter::quantity::bytes;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_wire::examine::{AlertKind, DiskSpace, NodeReport, OpenFiles, StorageAlert, StorageState};

use crate::{Finding, Kind, QueryResult, Severity, responders};

/// Thresholds for the percentage of free disk space. A finding is a warning below the first threshold, and critical
/// below the second.
const FREE_PERCENT_WARNING: u64 = 10;
const FREE_PERCENT_CRITICAL: u64 = 3;
/// The percentage of the open file limit above which usage is reported.
const OPEN_FILES_PERCENT_WARNING: u64 = 80;

pub(super) fn find(queries: &[QueryResult]) -> Vec<Finding> {
    responders(queries).flat_map(|(_, report)| check_node(report)).collect()
}

fn check_node(report: &NodeReport) -> Vec<Finding> {
    let node = &report.node;
    let finding = |kind, severity, summary: String, evidence: String, remedy: String| Finding {
        kind,
        severity,
        nodes: vec![node.clone()],
        summary,
        evidence,
        remedy,
    };
    let StorageState { health, reason, .. } = &report.storage;
    let corrupt = report.details.corrupt_records;
    let mut findings = Vec::new();
    if let Some((kind, severity, condition, remedy)) = classify_health(&report.storage) {
        findings.push(finding(
            kind,
            severity,
            format!("the storage engine of {node} {condition}"),
            reason.clone(),
            remedy.to_owned(),
        ));
    }
    if corrupt > 0 {
        let remedy = "the other owners repair the records; check the kernel log for disk errors, and replace the disk. \
                      This finding ends when the node restarts, or after an hour";
        let evidence = format!("{corrupt} records failed their checksum in the last hour");
        let summary = format!("the disk of {node} returns corrupt data");
        findings.push(finding(Kind::StorageUnhealthy, Severity::Critical, summary, evidence, remedy.to_owned()));
    }
    for StorageAlert { kind: alert, evidence, remedy } in &report.details.storage_alerts {
        let (kind, severity, summary) = match alert {
            AlertKind::MemoryLow => {
                (Kind::MemoryLow, Severity::Warning, format!("{node} is close to its memory limit"))
            }
            AlertKind::OutOfMemory => {
                (Kind::MemoryLow, Severity::Critical, format!("{node} is out of memory and rejects new keys"))
            }
            AlertKind::RecordsLost => {
                (Kind::RecordsLost, Severity::Critical, format!("{node} has lost records and serves no reads"))
            }
            AlertKind::NoMemoryLimit => {
                (Kind::MemoryLow, Severity::Warning, format!("the Redis server of {node} has no memory limit"))
            }
            AlertKind::DiskLow => {
                (Kind::DiskAlmostFull, Severity::Warning, format!("the Redis server of {node} is short of disk space"))
            }
            // A finding about the health or about corruption already has the errors as its evidence.
            AlertKind::RecurringErrors
                if corrupt > 0 || matches!(health, StorageHealth::Down | StorageHealth::ReadOnly) =>
            {
                continue;
            }
            AlertKind::RecurringErrors => {
                (Kind::StorageUnhealthy, Severity::Warning, format!("the storage of {node} keeps returning errors"))
            }
            AlertKind::Unknown => {
                (Kind::StorageUnhealthy, Severity::Warning, format!("the storage of {node} has a problem"))
            }
            AlertKind::MayLoseData => {
                (Kind::RedisLosesData, Severity::Warning, format!("the Redis server of {node} may lose data"))
            }
        };
        findings.push(finding(kind, severity, summary, evidence.clone(), remedy.clone()));
    }
    if let Some((severity, space)) = report.details.disk.and_then(low_space) {
        let evidence =
            format!("{} of {} are free on the data directory's file system", bytes(space.free), bytes(space.total));
        let remedy = "free up space, use a larger disk, add nodes, or delete keys";
        findings.push(finding(
            Kind::DiskAlmostFull,
            severity,
            format!("the disk of {node} is almost full"),
            evidence,
            remedy.to_owned(),
        ));
    }
    if let Some(files) = report.details.files.filter(is_near_limit) {
        let evidence = format!("{} files are open, and the limit is {}", files.open, files.limit);
        let remedy = format!(
            "raise the limit to {} with LimitNOFILE in systemd, or with `ulimit -Hn` before starting the node",
            limits::OPEN_FILES
        );
        let summary = format!("the open file limit of {node} is too low");
        findings.push(finding(Kind::OpenFileLimit, Severity::Warning, summary, evidence, remedy));
    }
    findings
}

/// Maps a storage health state to a finding's kind, severity, description and remedy. `None` means no finding.
fn classify_health(storage: &StorageState) -> Option<(Kind, Severity, &'static str, &'static str)> {
    let kind = Kind::StorageUnhealthy;
    let critical = Severity::Critical;
    match storage.health {
        StorageHealth::Down if storage.has_deleted_file => {
            Some((kind, critical, "is down", "restart the node, which then copies its data from the other owners"))
        }
        StorageHealth::Down => Some((
            kind,
            critical,
            "is down",
            "correct the cause named above, and otherwise check its disk and the kernel log, or its Redis server; the \
             node recovers automatically once they work",
        )),
        StorageHealth::ReadOnly => Some((
            kind,
            critical,
            "rejects writes",
            "correct the cause named above, for example by freeing disk space or Redis memory, or by deleting keys; \
             writes resume automatically",
        )),
        StorageHealth::LosingData => Some((
            Kind::RedisLosesData,
            critical,
            "is losing data",
            "correct the setting shown above; no restart is needed",
        )),
        StorageHealth::Slow => Some((
            kind,
            Severity::Warning,
            "is slow",
            "check whether its disk is failing or is shared with other workloads",
        )),
        StorageHealth::Ok | StorageHealth::CatchingUp => None,
    }
}

fn low_space(space: DiskSpace) -> Option<(Severity, DiskSpace)> {
    let is_below = |percent: u64| u128::from(space.free) * 100 < u128::from(space.total) * u128::from(percent);
    match (is_below(FREE_PERCENT_CRITICAL), is_below(FREE_PERCENT_WARNING)) {
        (true, _) => Some((Severity::Critical, space)),
        (false, true) => Some((Severity::Warning, space)),
        (false, false) => None,
    }
}

fn is_near_limit(files: &OpenFiles) -> bool {
    files.limit < limits::OPEN_FILES_MIN
        || u128::from(files.open) * 100 > u128::from(files.limit) * u128::from(OPEN_FILES_PERCENT_WARNING)
}
