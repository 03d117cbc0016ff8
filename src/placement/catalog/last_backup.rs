//! The cluster's record of its last successful backup.

use serde::{Deserialize, Serialize};

/// The last backup that has covered all namespaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBackup {
    /// The start of the backup, in milliseconds since the Unix epoch. The backup has all earlier writes.
    pub started_ms: u64,
    /// The age from which the next backup is overdue, or `None` if no backup has announced a schedule.
    pub overdue_after_ms: Option<u64>,
}

impl LastBackup {
    /// Returns the record that replaces `previous`. A backup that is made by hand keeps the schedule.
    pub(super) fn after(self, previous: Option<Self>) -> Self {
        let scheduled = previous.and_then(|previous| previous.overdue_after_ms);
        Self { overdue_after_ms: self.overdue_after_ms.or(scheduled), ..self }
    }
}
