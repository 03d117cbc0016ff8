//! Searches for a linearization of the history of one key.
//!
//! This is the algorithm of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993) with the memoization of
//! Lowe ("Testing for Linearizability", 2017). It is a depth-first search that never visits a configuration twice. A
//! configuration is a set of linearized operations together with the resulting state of the key.
//!
//! Errors are part of the history:
//!
//! | The client sees | The operation |
//! |---|---|
//! | A reply, or an error that depends on the value | Takes effect between request and reply, and the model gives the same reply |
//! | An uncertain outcome, a timeout or a lost connection | Takes effect once at a later time, or never |
//! | Any other error | Never takes effect |
//!
//! The checker is tested with falsified histories and against an exhaustive search, and the model by running the
//! workload against `redis-server`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write};
use std::time::Duration;

use crate::linearizability::model::{Command, State};
use crate::resp_client::Reply;

/// The maximum number of configurations that one search may visit. Reaching the limit fails the check.
const CONFIGURATIONS_MAX: usize = 2_000_000;
/// The number of preceding operations that the report of a violation shows.
const REPORTED_OPERATIONS: usize = 12;

/// A point in a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment {
    /// The index of this event in the sequence of all invocations and completions. Two events can have the same
    /// `elapsed` time, but never the same index.
    pub(crate) sequence: u64,
    pub(crate) elapsed: Duration,
}

/// The result of an operation as its client saw it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The operation took effect before it completed, and produced this normalized reply.
    Reply(Reply),
    /// The operation took effect before it completed, but its own result is unknown. It was part of a command on
    /// several keys, such as `DEL`, whose reply is only a total count, or of a script that returned an error.
    Applied,
    /// The operation failed with this error and must never take effect.
    NotApplied(String),
    /// The operation failed with this error. It may take effect once, until a later write settles it, or never.
    Indeterminate(String),
}

impl Outcome {
    pub(crate) fn is_definite(&self) -> bool {
        matches!(self, Self::Reply(_) | Self::Applied)
    }

    /// Checks whether the operation may have produced this reply.
    pub(crate) fn allows(&self, reply: &Reply) -> bool {
        match self {
            Self::Reply(actual) => actual == reply,
            Self::Applied | Self::Indeterminate(_) => true,
            Self::NotApplied(_) => false,
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reply(reply) => reply.fmt(f),
            Self::Applied => f.write_str("(applied)"),
            Self::NotApplied(error) => write!(f, "(not applied: {error:.70})"),
            Self::Indeterminate(error) => write!(f, "(indeterminate: {error:.70})"),
        }
    }
}

/// One operation in the history of a key.
#[derive(Debug, Clone)]
pub(crate) struct Operation {
    pub(crate) client: String,
    pub(crate) command: Command,
    pub(crate) outcome: Outcome,
    pub(crate) invoked: Moment,
    pub(crate) completed: Moment,
    /// Indexes of earlier operations in the same pipeline. If such an operation has a definite outcome, it must take
    /// effect before this operation.
    pub(crate) after: Vec<usize>,
    /// The time by which the operation has started, if it ever does. An indeterminate write cannot take effect after an
    /// overwrite that was invoked later than this.
    pub(crate) deadline: Duration,
}

impl Operation {
    pub(crate) fn is_indeterminate_write(&self) -> bool {
        matches!(self.outcome, Outcome::Indeterminate(_)) && !self.command.is_read()
    }

    /// Checks whether this operation is a successful write that `earlier` can no longer follow.
    pub(crate) fn settles(&self, earlier: &Self) -> bool {
        self.invoked.elapsed > earlier.deadline
            && self.outcome == Outcome::Reply(Reply::ok())
            && self.command.settles_uncertain_writes()
    }

    /// Checks whether the operation leaves the state unchanged, given the reply that it produced, unless the key expires.
    fn is_pure(&self) -> bool {
        match (&self.command, &self.outcome) {
            (Command::Get { context }, _) => context.is_none(),
            (Command::Watch { .. }, _) => false,
            (Command::Atomic { .. }, Outcome::Reply(Reply::Nil)) => true,
            (command, outcome) => command.is_read() || matches!(outcome, Outcome::Reply(Reply::Error(_))),
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [from, to] = [self.invoked, self.completed].map(|moment| moment.elapsed.as_secs_f64());
        write!(f, "{from:8.3} ..{to:8.3}  {:<12} {:<30} -> {}", self.client, self.command.to_string(), self.outcome)
    }
}

/// Checks that the operations, listed in order of invocation, are linearizable on a key that is initially absent.
/// Returns the number of configurations visited, or a report of the violation.
pub(crate) fn check(operations: &[Operation]) -> Result<usize, String> {
    let indexes = |wanted: fn(&Operation) -> bool| (0..operations.len()).filter(move |at| wanted(&operations[*at]));
    let mut required: Vec<usize> = indexes(|operation| operation.outcome.is_definite()).collect();
    required.sort_by_key(|index| operations[*index].completed);
    let optional: Vec<usize> = indexes(Operation::is_indeterminate_write).collect();
    assert!(optional.len() <= 64, "{} indeterminate writes on one key are too many to check", optional.len());

    let settled_by = |write: &usize| {
        required.iter().copied().filter(|later| operations[*later].settles(&operations[*write])).collect()
    };
    let mut search = Search {
        settled_by: optional.iter().map(settled_by).collect(),
        operations,
        required: &required,
        optional: &optional,
        linearized: vec![0; operations.len()],
        visited: BTreeMap::new(),
        configurations: 0,
        furthest: 0,
        expected: BTreeSet::new(),
    };
    if search.extend(0, 0, &State::default()) { Ok(search.configurations) } else { Err(search.report()) }
}

struct Search<'a> {
    operations: &'a [Operation],
    /// Indexes of the operations with a definite outcome, in order of completion.
    required: &'a [usize],
    /// Indexes of the indeterminate writes.
    optional: &'a [usize],
    /// For each write in `optional`, the indexes of the operations after which it cannot take effect.
    settled_by: Vec<Vec<usize>>,
    /// For each operation, 1 if it is listed in `required` and has been linearized, and 0 if not. The flags are bytes
    /// because bytes compare faster than booleans.
    linearized: Vec<u8>,
    /// The configurations visited so far. The map's key is a pair: a copy of `linearized` and the state of the model.
    /// The map's value holds one bitmask per visit. Each bitmask shows which writes in `optional` had been applied.
    visited: BTreeMap<(Vec<u8>, State), Vec<u64>>,
    configurations: usize,
    /// The length of the longest prefix of `required` that could be linearized.
    furthest: usize,
    /// Replies that the model would have allowed for `required[furthest]`, the first operation that could not be
    /// linearized.
    expected: BTreeSet<Reply>,
}

impl Search<'_> {
    /// Tries to complete the linearization, and returns whether that is possible. The operations in `required[..from]`
    /// are already linearized. Bit `i` of `used` is set if the write `optional[i]` has been applied.
    fn extend(&mut self, from: usize, used: u64, state: &State) -> bool {
        let (operations, required) = (self.operations, self.required);
        let Some(first) = (from..required.len()).find(|position| self.linearized[required[*position]] == 0) else {
            return true;
        };
        if !self.visit(used, state) {
            return false;
        }
        let oldest = &operations[required[first]];
        self.record_progress(first, oldest, state);

        // An operation can be linearized next only if it was invoked before the earliest completion of any remaining
        // operation.
        let is_ready = |index: &usize| {
            let is_done =
                |earlier: &usize| self.linearized[*earlier] == 1 || !operations[*earlier].outcome.is_definite();
            let operation = &operations[*index];
            self.linearized[*index] == 0 && operation.invoked < oldest.completed && operation.after.iter().all(is_done)
        };
        let is_settled = |bit: usize| self.settled_by[bit].iter().any(|later| self.linearized[*later] == 1);
        let unused = self.optional.iter().enumerate();
        let unused = unused.filter(|(bit, index)| used & 1 << bit == 0 && is_ready(index) && !is_settled(*bit));
        let unused: Vec<(usize, usize)> = unused.map(|(bit, index)| (bit, *index)).collect();

        let mut moves = Vec::new();
        for index in required[first..].iter().copied().filter(is_ready) {
            let operation = &operations[index];
            let allowed =
                state.step(&operation.command).into_iter().filter(|(reply, _)| operation.outcome.allows(reply));
            let before = moves.len();
            moves.extend(allowed.map(|(_, next)| (index, next)));
            if operation.is_pure() && moves[before..].iter().any(|(_, next)| next == state) {
                // This operation leaves the state unchanged, and the model allows its reply in the current state. Any
                // valid linearization stays valid if this operation is moved to the current position, so no other
                // operation needs to be tried here.
                return self.extend_with(index, first, used, state);
            }
        }
        if moves.iter().any(|(index, next)| self.extend_with(*index, first, used, next)) {
            return true;
        }

        unused.into_iter().any(|(bit, index)| {
            let steps = state.step(&operations[index].command);
            steps.iter().any(|(_, next)| next != state && self.extend(first, used | 1 << bit, next))
        })
    }

    fn extend_with(&mut self, index: usize, from: usize, used: u64, state: &State) -> bool {
        self.linearized[index] = 1;
        let found = self.extend(from, used, state);
        self.linearized[index] = 0;
        found
    }

    /// Records a configuration, and returns whether it needs to be explored.
    fn visit(&mut self, used: u64, state: &State) -> bool {
        if self.configurations >= CONFIGURATIONS_MAX {
            return false;
        }
        let earlier = self.visited.entry((self.linearized.clone(), state.clone())).or_default();
        // Skip this configuration if an earlier visit reached it after applying only a subset of the indeterminate
        // writes in `used`. That visit had at least the same writes left to apply, so it has explored every choice that
        // is available now.
        if earlier.iter().any(|earlier| earlier & !used == 0) {
            return false;
        }
        earlier.push(used);
        self.configurations += 1;
        true
    }

    fn record_progress(&mut self, prefix: usize, next: &Operation, state: &State) {
        if prefix > self.furthest {
            self.furthest = prefix;
            self.expected.clear();
        }
        if prefix == self.furthest && self.expected.len() < 4 {
            self.expected.extend(state.step(&next.command).into_iter().map(|(reply, _)| reply));
        }
    }

    /// Describes the first operation that the search could not linearize, together with the operations that precede it.
    fn report(&self) -> String {
        let culprit = self.required[self.furthest];
        let operation = &self.operations[culprit];
        let mut report = if self.configurations >= CONFIGURATIONS_MAX {
            format!("the search gave up after {CONFIGURATIONS_MAX} configurations at the marked operation\n")
        } else {
            let expected: Vec<String> = self.expected.iter().map(Reply::to_string).collect();
            format!("the marked operation fits no order; possible replies include {}\n", expected.join(", "))
        };

        let recent = &self.operations[self.required[self.furthest.saturating_sub(REPORTED_OPERATIONS)]];
        let mut failed_writes = 0;
        let mut lines = Vec::new();
        for (index, other) in self.operations.iter().enumerate().rev() {
            let is_shown = if other.invoked > operation.completed {
                false
            } else if other.outcome.is_definite() {
                other.completed >= recent.completed
            } else if other.command.is_read() {
                false
            } else {
                // Show failed writes even if they are old, because a failed write that took effect late may have caused
                // the violation.
                failed_writes += 1;
                other.is_indeterminate_write() || failed_writes <= REPORTED_OPERATIONS
            };
            if is_shown {
                lines.push((if index == culprit { '>' } else { ' ' }, other));
            }
        }
        for (mark, operation) in lines.into_iter().rev() {
            writeln!(report, "{mark}{operation}").unwrap();
        }
        report
    }
}
