//! Reports a backup that is overdue, and notes a cluster that has no regular backups.

use dynamomini_wire::examine::BackupAge;

use crate::format::duration;
use crate::{Finding, Kind, QueryResult, Severity, responders};

/// The age from which a backup without a schedule gets a note.
const UNSCHEDULED_AGE_MAX_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// Returns a finding if the last backup is older than its schedule allows.
pub(super) fn find(queries: &[QueryResult]) -> Option<Finding> {
    let BackupAge { age_ms, overdue_after_ms } = last_backup(queries)?;
    let limit_ms = overdue_after_ms.filter(|limit_ms| age_ms > *limit_ms)?;
    Some(Finding {
        kind: Kind::BackupOverdue,
        severity: Severity::Warning,
        nodes: Vec::new(),
        summary: "the next backup is overdue".to_owned(),
        evidence: format!(
            "the last successful backup started {} ago, and its schedule allows {}",
            duration(age_ms),
            duration(limit_ms)
        ),
        remedy: "read the log of the backup job, for example with `journalctl -u dynamomini-backup`; to end the \
                 schedule, run `dynamomini backup create DIR --overdue-after never`"
            .to_owned(),
    })
}

/// Returns a note if the cluster has had no backup, or has neither a recent one nor a schedule.
pub(super) fn note(queries: &[QueryResult]) -> Option<String> {
    responders(queries).next()?;
    let state = match last_backup(queries) {
        None => "the cluster has no record of a backup".to_owned(),
        Some(BackupAge { age_ms, overdue_after_ms: None }) if age_ms > UNSCHEDULED_AGE_MAX_MS => {
            format!("the last backup started {} ago", duration(age_ms))
        }
        Some(_) => return None,
    };
    Some(format!("{state}; see `dynamomini backup create --help`"))
}

/// Returns the record in the newest catalog that has one.
fn last_backup(queries: &[QueryResult]) -> Option<BackupAge> {
    let reports = responders(queries).map(|(_, report)| report).filter(|report| report.details.last_backup.is_some());
    reports.max_by_key(|report| report.catalog_version)?.details.last_backup
}
