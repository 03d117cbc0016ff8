//! The ways in which a run can fail.

use std::fmt;

/// The kind of a violation. A failing plan is reduced for as long as it shows the same symptom.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Symptom {
    /// An assertion failed, in a node or in a client.
    Panic,

    // Safety
    NotLinearizable,
    NotSerializable,
    /// An application saw a result that the manual rules out.
    WrongResult,

    // Liveness
    /// A request failed or stalled although its quorum was healthy.
    RequestFails,
    /// A command was rejected for its size or by a quota, although the manual allows it.
    CommandRejected,
    /// A request waited for its deadline although most owners had long been unreachable.
    UnreachableQuorumIsAwaited,
    /// A request waited for its deadline although most owners had long been out of memory or disk space.
    FullQuorumIsAwaited,
    /// The cluster did not return to full health after the faults had ended.
    NoRecovery,

    // Diagnostics
    /// A node that can serve the default namespace at `quorum` is not ready.
    UsefulNodeIsUnready,
    /// A node that reaches no other node is ready.
    UselessNodeIsReady,
    /// `doctor` or a metric reports a problem that does not exist.
    FalseFinding,
    /// A node sends Sentinel clients to no master, or to one that has long been down.
    WrongSentinelMaster,
    /// `doctor` does not name a node that has had a fault for long, or does not report missing replicas.
    MissingFinding,
    /// `doctor` names neither end of a link that has been cut or lossy for long.
    MissingFindingAboutLink,
    WrongKeyCount,
    WrongLag,

    // Resources
    /// A queue or a table is larger than its limit.
    LimitExceeded,
    /// Tasks, requests or queued bytes remain on an idle node.
    Leak,
    /// A node without clients keeps its CPU or its network busy.
    BusyLoop,
}

impl Symptom {
    pub(super) fn with(self, details: impl Into<String>) -> Violation {
        Violation { symptom: self, details: details.into() }
    }
}

/// A failed check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Violation {
    pub(super) symptom: Symptom,
    pub(super) details: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.symptom, self.details)
    }
}
