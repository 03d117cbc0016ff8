//! Messages for listing, pausing and resuming long-running tasks.
//!
//! The compatibility rules in [`crate::rpc`] apply.

use dynamomini_model::types::NodeName;
use serde::{Deserialize, Serialize};

/// A request to list or control tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TasksRequest {
    /// The operation to perform.
    pub order: TaskOrder,
    /// Whether the node forwards the request to all connected nodes, including non-members, and merges their replies.
    pub all_nodes: bool,
}

/// An operation on tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskOrder {
    /// Any caller: list all tasks.
    List,
    /// Administrators only: pause the task with this ID until it is resumed, even across restarts. Pausing a rebalance
    /// pauses all of its copy tasks.
    Pause(String),
    /// Administrators only: resume the task with this ID.
    Resume(String),
}

/// The tasks reported by one or more nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TasksReport {
    /// The tasks, including recently finished ones. A task that involves several nodes appears once per node.
    pub tasks: Vec<Task>,
    /// Whether the task to pause or resume was found.
    pub found: bool,
    /// The members that did not respond, each with the reason.
    pub silent: Vec<(NodeName, String)>,
}

/// A task as reported by one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// The task's ID, which is the same on all nodes involved.
    pub id: String,
    /// The kind of task.
    pub kind: TaskKind,
    /// The reporting node.
    pub node: NodeName,
    /// The task's state.
    pub state: TaskState,
    /// A short description of the task.
    pub what: String,
    /// The layout version in which the task's ownership change started, or 0 if the task is not part of a change.
    pub change: u64,
    /// The number of completed partitions. If namespaces have different replication factors, a partition is counted
    /// once for each replication factor. For a rebalance, only the partitions that this node fetches are counted.
    pub done: u64,
    /// The total number of partitions, counted like `done`.
    pub total: u64,
    /// The number of records fetched or dropped.
    pub records: u64,
    /// The size of those records in bytes.
    pub bytes: u64,
    /// The time spent actively working on the task, in milliseconds.
    pub active_ms: u64,
    /// The start time in milliseconds since the Unix epoch, or 0 if the task has not started.
    pub began_ms: u64,
    /// The end time in milliseconds since the Unix epoch, or 0 if the task has not ended.
    pub ended_ms: u64,
    /// The conditions that the task is waiting for, as far as this node knows.
    pub waits_for: Vec<String>,
}

/// The state of a member that holds up a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberProblem {
    /// The member is not connected.
    Down,
    /// The member is connected, but its store does not respond.
    StorageDown,
    /// The member may lack records, and does not serve all of its partitions.
    CatchingUp,
}

impl MemberProblem {
    /// All problems, worst first.
    pub const ALL: [Self; 3] = [Self::Down, Self::StorageDown, Self::CatchingUp];

    /// Returns the entry for [`Task::waits_for`]. `doctor` and `repair` search for these phrases, so they are part of
    /// the protocol.
    pub fn describe(self, member: &NodeName) -> String {
        match self {
            Self::Down => format!("{member} is down"),
            Self::StorageDown => format!("the storage of {member} is down"),
            Self::CatchingUp => format!("{member} is catching up"),
        }
    }
}

/// Kinds of tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TaskKind {
    /// An ownership change as a whole.
    Rebalance,
    /// A node fetching the data that it is about to own.
    Copy,
    /// A node dropping the data that it no longer owns.
    Shed,
    /// An anti-entropy repair requested by an administrator.
    Repair,
}

impl TaskKind {
    /// Returns the name of the kind in JSON output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Rebalance => "rebalance",
            Self::Copy => "copy",
            Self::Shed => "shed",
            Self::Repair => "repair",
        }
    }

    /// Returns the word for the kind in text output.
    pub fn describe(self) -> &'static str {
        if self == Self::Shed { "cleanup" } else { self.as_str() }
    }
}

/// The state of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TaskState {
    /// The task has not started.
    Pending,
    /// The task is running.
    Running,
    /// An administrator has paused the task.
    Paused,
    /// The task has succeeded.
    Done,
    /// The task has failed and will not continue.
    Failed,
    /// An administrator cancelled the task, or another change superseded it.
    Cancelled,
}

impl TaskState {
    /// Returns the name of the state.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }

    /// Returns whether the task is in a final state.
    pub fn has_ended(self) -> bool {
        matches!(self, Self::Done | Self::Failed | Self::Cancelled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden::hex;

    #[test]
    fn encoding_is_stable() {
        let order = TaskOrder::Pause("c".to_owned());
        assert_eq!(hex(&TasksRequest { order, all_nodes: true }), "01016301");
        let task = Task {
            id: "c".to_owned(),
            kind: TaskKind::Copy,
            node: "n".parse().unwrap(),
            state: TaskState::Paused,
            what: "w".to_owned(),
            change: 1,
            done: 2,
            total: 3,
            records: 4,
            bytes: 5,
            active_ms: 6,
            began_ms: 7,
            ended_ms: 8,
            waits_for: vec!["x".to_owned()],
        };
        let report = TasksReport { tasks: vec![task], found: true, silent: Vec::new() };
        assert_eq!(hex(&report), "01016301016e02017701020304050607080101780100");
    }
}
