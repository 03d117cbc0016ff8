//! Watch messages. A client long-polls every node for changes, and includes its current position in each request.
//!
//! The position is a [`WatchPosition`], which holds one watermark for each node. Of the writes that a node coordinated,
//! the client has received all those up to the node's watermark. From the watermarks alone, any replica can decide
//! whether a record is new to the client. It does not matter when the record arrived at that replica, or how old the
//! position is.
//!
//! A watch catches up with its own [`ChangesRequest`]s. It then waits for changes in a [`SharedPoll`], together with the
//! other watches of its client.

use dynamomini_common::limits;
use dynamomini_model::types::{Epoch, Namespace, NodeId};
use dynamomini_model::version::{Dot, Stamp};
use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::data::{KeyRead, ScanCursor};

/// A watermark in the sequence of writes that one node has coordinated. Writes are ordered by storage epoch, then by
/// the node's restart counter, then by timestamp. New writes therefore sort after the watermark even if the clock was
/// set back while the node was down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Watermark {
    pub epoch: Epoch,
    /// The node's restart counter, as stored in the high bits of dot counters.
    pub restarts: u64,
    /// The timestamp on the node's clock.
    pub stamp: Stamp,
}

impl Watermark {
    /// A watermark that covers no write.
    const NONE: Self = Self { epoch: Epoch(0), restarts: 0, stamp: Stamp(0) };

    /// Returns the position of the write with this dot and timestamp.
    pub fn new(dot: Dot, stamp: Stamp) -> Self {
        Self { epoch: dot.actor.epoch, restarts: dot.counter >> limits::COUNTS_PER_START_BITS, stamp }
    }
}

/// An offset in a node's journal of recent changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalOffset {
    /// The ID of the journal. A node starts a new journal whenever entries may be missing.
    pub journal_id: u64,
    /// The sequence number of the next change.
    pub number: u64,
}

/// A watch's progress on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCursor {
    pub node: NodeId,
    /// The watch has delivered every write that the node coordinated up to this watermark, or a later write that
    /// replaced it. `None` until the node has reported a watermark.
    pub watermark: Option<Watermark>,
    /// The offset in the node's journal at which the watch continues. The offset becomes unusable once the node has
    /// discarded that part of its journal.
    pub offset: JournalOffset,
    /// Whether the node must scan its stored records before the watch can continue in the journal. This is set when the
    /// journal no longer contains all changes since the watch's position.
    pub needs_scan: bool,
}

/// Allowance for clock skew. For a node without a watermark, writes up to this long before the start of the watch are
/// also delivered.
const SLACK_MS: u64 = 10_000;

/// The position of a watch: its start time and a cursor for each node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchPosition {
    /// The start time of the watch. For a node without a watermark, writes more than `SLACK_MS` before this time are
    /// not reported.
    pub since: Stamp,
    /// Sorted by node.
    node_cursors: Vec<NodeCursor>,
}

impl WatchPosition {
    /// Creates the starting position from the nodes' current cursors.
    pub fn new(since: Stamp, node_cursors: impl IntoIterator<Item = NodeCursor>) -> Self {
        let mut position = Self { since, node_cursors: Vec::new() };
        node_cursors.into_iter().for_each(|node_cursor| position.update(node_cursor));
        position
    }

    /// Returns whether a decoded value is within the size limit and strictly sorted by node.
    pub fn is_valid(&self) -> bool {
        self.node_cursors.len() <= limits::MEMBERS_REMEMBERED_MAX
            && self.node_cursors.is_sorted_by(|a, b| a.node < b.node)
    }

    /// Returns the cursor of a node.
    pub fn cursor(&self, node: NodeId) -> Option<&NodeCursor> {
        self.node_cursors
            .binary_search_by_key(&node, |node_cursor| node_cursor.node)
            .ok()
            .map(|index| &self.node_cursors[index])
    }

    pub fn node_cursors(&self) -> &[NodeCursor] {
        &self.node_cursors
    }

    /// Updates a node's cursor, but never moves its watermark backwards. If the position already holds the maximum
    /// number of cursors, the cursor of a new node is not stored.
    pub fn update(&mut self, node_cursor: NodeCursor) {
        match self.node_cursors.binary_search_by_key(&node_cursor.node, |node_cursor| node_cursor.node) {
            Ok(index) => {
                self.node_cursors[index] = NodeCursor {
                    watermark: node_cursor.watermark.max(self.node_cursors[index].watermark),
                    ..node_cursor
                }
            }
            Err(index) if self.node_cursors.len() < limits::MEMBERS_REMEMBERED_MAX => {
                self.node_cursors.insert(index, node_cursor)
            }
            Err(_) => {}
        }
    }

    /// Moves this position back until it includes only the writes that `other` includes too. Offsets do not change.
    pub fn intersect(&mut self, other: &Self) {
        self.since = self.since.min(other.since);
        for theirs in &other.node_cursors {
            if self.cursor(theirs.node).is_none() {
                self.update(NodeCursor { watermark: None, ..*theirs });
            }
        }
        for ours in &mut self.node_cursors {
            let theirs = other.cursor(ours.node).and_then(|theirs| theirs.watermark);
            ours.watermark = match (ours.watermark, theirs) {
                (None, None) => None,
                (Some(ours), Some(theirs)) if ours.epoch == theirs.epoch => Some(ours.min(theirs)),
                // A missing watermark and a newer epoch each have their own rule for the writes that count as delivered.
                _ => Some(Watermark::NONE),
            };
        }
    }

    /// Returns whether the watch has already delivered this write, or a later write that replaced it.
    pub fn includes(&self, dot: Dot, stamp: Stamp) -> bool {
        match self.cursor(dot.actor.node).and_then(|node_cursor| node_cursor.watermark) {
            Some(watermark) => Watermark::new(dot, stamp) <= watermark,
            None => stamp.wall_ms().saturating_add(SLACK_MS) <= self.since.wall_ms(),
        }
    }
}

/// A long poll for changes. The node replies when there are changes, or shortly before the deadline.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ChangesRequest {
    /// The namespace of the keys.
    pub namespace: Namespace,
    /// The prefix that keys must have.
    pub prefix: Blob,
    /// The caller's position. With `None`, the node returns the cursor at which a new watch starts.
    pub position: Option<WatchPosition>,
    /// The state of the node's record scan, if one is in progress.
    pub record_scan: Option<RecordScan>,
    /// Whether to omit values.
    pub keys_only: bool,
    /// Whether the node replies at once even if there are no changes. Nodes of 0.5.0 ignore this field.
    #[serde(skip)]
    pub no_wait: bool,
}

/// The state of a scan over a node's stored records. A node uses such a scan to find changes when its journal no longer
/// contains all changes since the caller's position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordScan {
    /// The node's cursor once the scan is complete.
    pub final_cursor: NodeCursor,
    /// The position at which the scan continues.
    pub cursor: ScanCursor,
}

/// The point at which the next request continues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Continuation {
    /// Continue in the journal after this cursor.
    Journal(NodeCursor),
    /// Continue the record scan.
    Scan(RecordScan),
}

/// The reply to a poll for changes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ChangesReply {
    /// The changed keys with their current state. A deleted key has no siblings.
    pub items: Vec<(Blob, KeyRead)>,
    /// The point at which the next request continues.
    pub continuation: Continuation,
    /// Whether the caller may miss deletes, because tombstones that were written after the caller's position may
    /// already have been garbage-collected.
    pub lacks_deletes: bool,
    /// Whether further changes are waiting.
    #[serde(skip)]
    pub backlog: Backlog,
}

/// The changes that a node has for a watch beyond those in its reply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Backlog {
    /// The node runs 0.5.0, which does not report a backlog and has no shared polls.
    #[default]
    Unknown,
    /// Further changes are waiting.
    Remaining,
    /// The watch has reached the end of the journal.
    Empty,
}

/// A long poll of a node's journal for several watches. The node replies when there are changes, when the client ends
/// the poll, or shortly before the deadline.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SharedPoll {
    /// The number with which the client can end the poll. It is unique within the connection.
    pub id: u64,
    /// The namespace of the keys.
    pub namespace: Namespace,
    /// The prefixes of the watches, at most [`limits::CLIENT_WATCHES_MAX`].
    pub prefixes: Vec<Blob>,
    /// A position that is not ahead of any of the watches.
    pub position: WatchPosition,
    /// Whether to omit values.
    pub keys_only: bool,
}

/// The changes in a part of a node's journal.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JournalChanges {
    /// The changed keys.
    pub items: Vec<JournalItem>,
    /// The cursor after these changes.
    pub cursor: NodeCursor,
}

/// A key in the journal, with its current state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JournalItem {
    /// The sequence number of the key's latest change. A watch whose offset is beyond this number skips the item.
    pub number: u64,
    pub key: Blob,
    pub read: KeyRead,
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::Bucket;
    use dynamomini_model::version::Actor;

    use super::*;
    use crate::data::KeyContext;
    use crate::golden::hex;

    fn node_cursor(node: u64, epoch: u64, start: u64, stamp: u64) -> NodeCursor {
        let watermark = Some(Watermark { epoch: Epoch(epoch), restarts: start, stamp: Stamp(stamp) });
        NodeCursor {
            node: NodeId(node),
            watermark,
            offset: JournalOffset { journal_id: 1, number: 2 },
            needs_scan: false,
        }
    }

    fn dot(node: u64, epoch: u64, start: u64) -> Dot {
        let actor = Actor { node: NodeId(node), epoch: Epoch(epoch) };
        Dot { actor, counter: (start << limits::COUNTS_PER_START_BITS) + 1 }
    }

    #[test]
    fn later_writes_are_new_after_the_clock_goes_back() {
        let start_time = Stamp::at(SLACK_MS + 1);
        let position = WatchPosition::new(start_time, [node_cursor(7, 2, 3, 100)]);
        let includes = |node, epoch, start, stamp| position.includes(dot(node, epoch, start), Stamp(stamp));
        assert!(includes(7, 2, 3, 100) && !includes(7, 2, 3, 101));
        assert!(includes(7, 2, 2, 900), "written before the last start");
        assert!(!includes(7, 2, 4, 10) && !includes(7, 3, 0, 10), "the clock was set back while the node was down");
        assert!(
            includes(8, 9, 9, 1 << 16) && !includes(8, 1, 0, 2 << 16),
            "without a cursor, only the timestamp counts"
        );
    }

    #[test]
    fn cursors_move_forwards_and_stay_sorted() {
        let mut position = WatchPosition::new(Stamp(1), [node_cursor(9, 1, 0, 5), node_cursor(3, 1, 0, 5)]);
        position.update(node_cursor(9, 1, 0, 4));
        position.update(node_cursor(5, 1, 0, 4));
        assert!(position.is_valid());
        assert_eq!(position.node_cursors().iter().map(|node_cursor| node_cursor.node.0).collect::<Vec<_>>(), [3, 5, 9]);
        assert_eq!(position.cursor(NodeId(9)), Some(&node_cursor(9, 1, 0, 5)));
        let unsorted =
            WatchPosition { since: Stamp(1), node_cursors: vec![node_cursor(2, 1, 0, 0), node_cursor(1, 1, 0, 0)] };
        assert!(!unsorted.is_valid());
    }

    #[test]
    fn intersection_includes_only_common_writes() {
        let since = Stamp::at(2 * SLACK_MS);
        let one =
            WatchPosition::new(since, [node_cursor(1, 1, 0, 9), node_cursor(2, 1, 0, 9), node_cursor(3, 1, 0, 9)]);
        let other =
            WatchPosition::new(since, [node_cursor(1, 1, 0, 5), node_cursor(2, 2, 0, 9), node_cursor(4, 1, 0, 9)]);
        let mut both = one.clone();
        both.intersect(&other);
        assert!(both.is_valid() && both.includes(dot(1, 1, 0), Stamp(5)) && both.includes(dot(5, 1, 0), Stamp(5)));
        for node in 1..=4 {
            for (dot, stamp) in [(dot(node, 1, 0), Stamp(7)), (dot(node, 1, 0), Stamp(10)), (dot(node, 2, 0), Stamp(1))]
            {
                assert!(!both.includes(dot, stamp) || one.includes(dot, stamp) && other.includes(dot, stamp));
            }
        }
    }

    #[test]
    fn encoding_is_stable() {
        let namespace = Namespace::new("n").unwrap();
        let prefix = Blob::copy(b"p");
        let begin =
            ChangesRequest { namespace, prefix, position: None, record_scan: None, keys_only: true, no_wait: true };
        assert_eq!(hex(&begin), "016e0170000001");
        let node_cursor = node_cursor(7, 2, 3, 4);
        let cursor = ScanCursor { bucket: Bucket(5), after: None };
        let position = Some(WatchPosition::new(Stamp(6), [node_cursor]));
        let record_scan = Some(RecordScan { final_cursor: node_cursor, cursor });
        assert_eq!(
            hex(&ChangesRequest { position, record_scan, ..begin }),
            "016e01700106010701020304010200010701020304010200050001"
        );
        let reply = ChangesReply {
            items: Vec::new(),
            continuation: Continuation::Journal(node_cursor),
            lacks_deletes: false,
            backlog: Backlog::Empty,
        };
        assert_eq!(hex(&reply), "0000070102030401020000");

        let position = WatchPosition::new(Stamp(6), [node_cursor]);
        let namespace = Namespace::new("n").unwrap();
        let poll = SharedPoll { id: 9, namespace, prefixes: vec![Blob::copy(b"p")], position, keys_only: true };
        assert_eq!(hex(&poll), "09016e0101700601070102030401020001");
        let read = KeyRead { siblings: Vec::new(), context: KeyContext::default() };
        let items = vec![JournalItem { number: 8, key: Blob::copy(b"k"), read }];
        assert_eq!(hex(&JournalChanges { items, cursor: node_cursor }), "0108016b000000000701020304010200");
    }
}
