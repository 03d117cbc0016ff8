//! Messages for the garbage collection of tombstones (see `docs/design/tombstones.md`).
//!
//! The compatibility rules in [`crate::rpc`] apply.

use dynamomini_model::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::recovery::Checkpoint;
use crate::sync::TreeId;

/// A request from the coordinator of a garbage collection round to a member of the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum GcRequest {
    /// Start a new round, which ends the previous one. The member starts tracking writes, and reports the hash trees
    /// that have tombstones to collect.
    Begin {
        /// The digest of the coordinator's cluster view, which must match the member's.
        view: u64,
    },
    /// Perform a step of the current round.
    Step {
        /// The token that the member returned when the round began.
        token: u64,
        step: GcStep,
    },
    /// Report whether `member` may be recorded as out of date. This request is not part of a round.
    Absence {
        /// The digest of the caller's cluster view, which must match the responder's.
        view: u64,
        member: NodeId,
    },
}

/// The steps of a round, in order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum GcStep {
    /// Synchronize these trees with their other owners. A member that does not own a tree checks that it holds no
    /// record of that tree.
    Sync(Vec<TreeId>),
    /// Finish all work that is in flight.
    Drain,
    /// Finish all work that is in flight, flush the store, and propose a horizon for each of these trees. A horizon
    /// is a time: records that were deleted or expired before it may be removed.
    Propose(Vec<TreeId>),
    /// Store the members' checkpoints, so that a store that is later rolled back can be detected.
    Commit(Vec<(NodeId, Checkpoint)>),
    /// Remove the records of a tree that were deleted or expired before the horizon.
    Purge {
        tree: TreeId,
        /// The agreed horizon, in milliseconds since the Unix epoch.
        horizon: u64,
    },
}

/// A member's response.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum GcReply {
    /// The response to [`GcRequest::Begin`].
    Begun {
        /// Identifies this round on the member. A restart invalidates the token.
        token: u64,
        /// The member's hash trees that may have tombstones to collect. A tombstone counts if it will be old enough by
        /// the end of the round.
        due: Vec<TreeId>,
    },
    /// The trees for which [`GcStep::Sync`] succeeded.
    Synced(Vec<TreeId>),
    /// The response to [`GcStep::Propose`].
    Proposed {
        /// One horizon for each requested tree, in request order. A horizon of zero means that no record may be
        /// removed.
        horizons: Vec<u64>,
        /// The durable checkpoint of the member's store.
        checkpoint: Checkpoint,
    },
    /// The step succeeded and has no result.
    Done,
    /// The member cannot continue this round, for the given reason.
    Rejected(String),
    /// The response to [`GcRequest::Absence`].
    Absence(AbsenceReport),
}

/// One member's knowledge of another member that it cannot reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbsenceReport {
    /// The time for which the responder has had no connection to that member.
    pub absent_ms: u64,
    /// The responder has received every record that the remaining owners of its partitions held this long ago.
    pub synced_ms: u64,
    /// Whether the responder has tombstones to collect, and can wait no longer.
    pub is_due: bool,
}

/// A node's tombstones, for diagnostics.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcReport {
    /// The number of deleted and expired records that the node holds as an owner, as last counted.
    pub tombstones: u64,
    /// The reason why tombstones have not been collected although they are old enough. `None` if collection is not
    /// blocked.
    pub blocked: Option<String>,
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::{Copies, PartitionId};

    use super::*;
    use crate::golden::hex;

    #[test]
    fn encoding_is_pinned() {
        let tree = TreeId { partition: PartitionId(7), copies: Copies::settled(3) };
        let checkpoint = Checkpoint { starts: 1, start_id: 2, sequence: 3 };
        assert_eq!(hex(&GcRequest::Begin { view: 9 }), "0009");
        assert_eq!(hex(&GcRequest::Step { token: 9, step: GcStep::Drain }), "010901");
        assert_eq!(hex(&GcStep::Sync(vec![tree])), "0001070303");
        assert_eq!(hex(&GcStep::Propose(vec![tree])), "0201070303");
        assert_eq!(hex(&GcStep::Commit(vec![(NodeId(5), checkpoint)])), "030105010203");
        assert_eq!(hex(&GcStep::Purge { tree, horizon: 8 }), "0407030308");

        assert_eq!(hex(&GcReply::Begun { token: 9, due: vec![tree] }), "000901070303");
        assert_eq!(hex(&GcReply::Synced(vec![tree])), "0101070303");
        assert_eq!(hex(&GcReply::Proposed { horizons: vec![8], checkpoint }), "020108010203");
        assert_eq!(hex(&[GcReply::Done, GcReply::Rejected("x".to_owned())]), "03040178");
        assert_eq!(hex(&GcRequest::Absence { view: 9, member: NodeId(5) }), "020905");
        assert_eq!(hex(&GcReply::Absence(AbsenceReport { absent_ms: 7, synced_ms: 6, is_due: true })), "05070601");
        assert_eq!(hex(&GcReport { tombstones: 4, blocked: Some("x".to_owned()) }), "04010178");
    }
}
