//! Records the operations of concurrent clients by key, and checks them.

use std::fmt::{self, Write};
use std::ops::AddAssign;
use std::time::Duration;

use tokio::time::Instant;

use crate::linearizability::checker::{self, Moment, Operation, Outcome};
use crate::linearizability::model::Command;

/// The environment variable that makes a failed check print the key's whole history.
const FULL_HISTORY: &str = "LINEARIZABLE_FULL_HISTORY";

/// Identifies an operation in a [`History`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct OperationId {
    pub(crate) key: usize,
    pub(crate) index: usize,
}

/// Counts of operations by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) definite: usize,
    pub(crate) not_applied: usize,
    pub(crate) indeterminate: usize,
}

impl Tally {
    /// Returns the percentage of operations with a definite outcome, or 0 if there are no operations.
    pub(crate) fn definite_percent(&self) -> usize {
        100 * self.definite / self.total().max(1)
    }

    pub(crate) fn total(&self) -> usize {
        self.definite + self.not_applied + self.indeterminate
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.definite += other.definite;
        self.not_applied += other.not_applied;
        self.indeterminate += other.indeterminate;
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} definite, {} not applied, {} indeterminate", self.definite, self.not_applied, self.indeterminate)
    }
}

/// Returns the name under which the key with this index is stored.
pub(crate) fn key_name(key: usize) -> String {
    format!("k{key}")
}

/// The operations on all keys of a test.
pub(crate) struct History {
    start: Instant,
    /// The time after its invocation within which a write starts, if it ever does.
    start_timeout: Duration,
    events: u64,
    keys: Vec<Vec<Operation>>,
}

impl History {
    pub(crate) fn new(start_timeout: Duration) -> Self {
        Self { start: Instant::now(), start_timeout, events: 0, keys: Vec::new() }
    }

    /// Adds a key without operations and returns its index.
    pub(crate) fn add_key(&mut self) -> usize {
        self.keys.push(Vec::new());
        self.keys.len() - 1
    }

    pub(crate) fn operations(&self, key: usize) -> &[Operation] {
        &self.keys[key]
    }

    /// Iterates over the operations of each key, in the order of the keys' indexes.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &[Operation]> {
        self.keys.iter().map(Vec::as_slice)
    }

    /// Returns the keys with an indeterminate write that an overwrite would settle now.
    pub(crate) fn unsettled_keys(&self) -> Vec<usize> {
        let now = self.start.elapsed();
        let is_unsettled = |operations: &[Operation]| {
            let last = operations.iter().rfind(|write| write.is_indeterminate_write() && write.deadline < now);
            last.is_some_and(|write| !operations.iter().any(|later| later.settles(write)))
        };
        self.keys().enumerate().filter(|(_, operations)| is_unsettled(operations)).map(|(key, _)| key).collect()
    }

    /// Records the invocation of an operation. Call this before sending the request. The operation's outcome is
    /// indeterminate until `complete` is called. `pipeline` lists the earlier operations of the same pipeline.
    pub(crate) fn invoke(
        &mut self,
        client: &str,
        key: usize,
        command: Command,
        pipeline: &[OperationId],
    ) -> OperationId {
        let invoked = self.now();
        let operations = &mut self.keys[key];
        // The Redis listener keeps two pipelined commands on the same key in order, unless both are ordinary reads.
        let is_shared = |command: &Command| matches!(command, Command::Redis(_)) && command.is_read();
        let conflicts = |index: &usize| !(is_shared(&command) && is_shared(&operations[*index].command));
        let after = pipeline.iter().filter(|id| id.key == key).map(|id| id.index).filter(conflicts).collect();
        let outcome = Outcome::Indeterminate("no reply".to_owned());
        let (client, deadline) = (client.to_owned(), invoked.elapsed.saturating_add(self.start_timeout));
        operations.push(Operation { client, command, outcome, invoked, completed: invoked, after, deadline });
        OperationId { key, index: operations.len() - 1 }
    }

    pub(crate) fn complete(&mut self, id: OperationId, outcome: Outcome) {
        let completed = self.now();
        let operation = &mut self.keys[id.key][id.index];
        (operation.outcome, operation.completed) = (outcome, completed);
    }

    /// Replaces the outcome of a completed operation, and keeps its times.
    pub(crate) fn amend(&mut self, id: OperationId, outcome: Outcome) {
        self.keys[id.key][id.index].outcome = outcome;
    }

    fn now(&mut self) -> Moment {
        self.events += 1;
        Moment { sequence: self.events, elapsed: self.start.elapsed() }
    }

    /// Counts the outcomes of the operations that `filter` accepts.
    pub(crate) fn tally(&self, filter: impl Fn(&Command) -> bool) -> Tally {
        let mut tally = Tally::default();
        for operation in self.keys.iter().flatten().filter(|operation| filter(&operation.command)) {
            match operation.outcome {
                Outcome::Reply(_) | Outcome::Applied => tally.definite += 1,
                Outcome::NotApplied(_) => tally.not_applied += 1,
                Outcome::Indeterminate(_) => tally.indeterminate += 1,
            }
        }
        tally
    }

    /// Checks every key. Returns the highest number of configurations that the checker visited for one key, or a report
    /// on the first key that is not linearizable.
    pub(crate) fn check(&self) -> Result<usize, String> {
        let results: Vec<_> = self.keys.iter().map(|operations| checker::check(operations)).collect();
        let failed: Vec<usize> = (0..results.len()).filter(|key| results[*key].is_err()).collect();
        let Some(&key) = failed.first() else { return Ok(results.into_iter().flatten().max().unwrap_or(0)) };

        let (name, violation) = (key_name(key), results[key].as_ref().unwrap_err());
        let mut report =
            format!("{} of {} keys are not linearizable. {name}: {violation}", failed.len(), results.len());
        if std::env::var_os(FULL_HISTORY).is_some() {
            report += "full history:\n";
            self.keys[key].iter().for_each(|operation| writeln!(report, " {operation}").unwrap());
        }
        Err(report)
    }
}
