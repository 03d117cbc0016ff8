//! Merges the findings that stem from one fault, so that the operator has one thing to fix.

use crate::{Finding, Kind, Severity};

/// Moves each finding that another one explains into the evidence of that other finding, which also takes on its severity
/// if that is worse. Returns the moved findings. The others stay sorted by severity.
pub(super) fn merge(findings: &mut Vec<Finding>) -> Vec<Finding> {
    let mut merged = Vec::new();
    let mut index = 0;
    while let Some(finding) = findings.get(index) {
        let Some(main) = findings.iter().position(|main| explains(main, finding)) else {
            index += 1;
            continue;
        };
        let finding = findings.remove(index);
        let main = &mut findings[main - usize::from(main > index)];
        main.evidence += &format!(". Also, {}: {}", finding.summary, finding.evidence);
        main.severity = main.severity.min(finding.severity);
        merged.push(finding);
    }
    findings.sort_by_key(|finding| finding.severity);
    merged
}

/// Checks whether the remedy of `main` also ends `other`.
fn explains(main: &Finding, other: &Finding) -> bool {
    let has_same_node = other.nodes.iter().any(|node| main.nodes.contains(node));
    let is_critical = main.severity == Severity::Critical;
    let is_storage_outage = main.kind == Kind::StorageUnhealthy && is_critical;
    let is_outage =
        is_storage_outage || matches!(main.kind, Kind::MemberDown | Kind::AddressUnreachable | Kind::SiteUnreachable);
    match other.kind {
        // Tombstone collection needs every member.
        Kind::TombstonesBlocked => is_outage,
        Kind::TaskWaiting => has_same_node && (is_outage || matches!(main.kind, Kind::NotReady | Kind::RecordsLost)),
        Kind::MemberOutOfDate | Kind::ReplicasDiffer => has_same_node && is_outage,
        Kind::DiskAlmostFull => has_same_node && is_storage_outage && other.severity == Severity::Critical,
        Kind::NotReady => has_same_node && main.kind == Kind::ClockSkew,
        // An expired certificate and an unusable CRL also prevent a start.
        Kind::FilesRejected => {
            let is_cause = main.kind == Kind::RevocationList || (main.kind == Kind::CertificateExpiry && is_critical);
            is_cause && main.nodes == other.nodes
        }
        _ => false,
    }
}
