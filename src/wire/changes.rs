//! The messages of watching keys: a client asks each node in turn what has changed there, and says what it knows
//! already.
//!
//! What it knows is a [`Moment`]: for each node, up to which of its own writes everything was told. That is enough to
//! tell any record from one that is known, whoever holds it, whenever it came there, and however long ago the moment
//! was.

use serde::{Deserialize, Serialize};

use crate::limits;
use crate::types::{Epoch, Namespace, NodeId};
use crate::version::{Dot, Stamp};
use crate::wire::blob::Blob;
use crate::wire::rpc::{GetDone, ScanCursor};

/// A point among the writes that one node has coordinated, which are in this order: by the epoch of its storage, by the
/// start of its process, by its clock. So a clock that is set back while a node is down puts nothing before what is
/// known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Reach {
    pub epoch: Epoch,
    /// The number of the start, as counts of versions have it.
    pub start: u64,
    /// The clock.
    pub stamp: Stamp,
}

impl Reach {
    /// Where a write with this name and stamp lies.
    pub fn of(dot: Dot, stamp: Stamp) -> Self {
        Self { epoch: dot.actor.epoch, start: dot.counter >> limits::COUNTS_PER_START_BITS, stamp }
    }
}

/// A place in what a node remembers of its latest changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalOffset {
    /// Tells one memory from another, which is begun whenever something may be missing.
    pub journal_id: u64,
    /// The number of the change that comes next.
    pub number: u64,
}

/// How much one node has told.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCursor {
    pub node: NodeId,
    /// All that it coordinated until then was told, or what has replaced it. `None` while it has not told anything.
    pub reach: Option<Reach>,
    /// Where it goes on, while it remembers that.
    pub place: JournalOffset,
    /// Whether its records are to be read first: it had not remembered enough, and had not come to their end.
    pub unread: bool,
}

/// Of a node that has not told anything, what it wrote so long before a watch began is told, too: its clock may be
/// behind.
const SLACK_MS: u64 = 10_000;

/// What somebody who watches knows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moment {
    /// When it began: what was coordinated before is no news.
    pub since: Stamp,
    /// Sorted by node.
    node_cursors: Vec<NodeCursor>,
}

impl Moment {
    /// The beginning, at which these nodes have told where they are.
    pub fn new(since: Stamp, node_cursors: impl IntoIterator<Item = NodeCursor>) -> Self {
        let mut moment = Self { since, node_cursors: Vec::new() };
        node_cursors.into_iter().for_each(|node_cursor| moment.note(node_cursor));
        moment
    }

    /// Whether one that came from outside has the one form.
    pub fn is_valid(&self) -> bool {
        self.node_cursors.len() <= limits::MEMBERS_REMEMBERED_MAX
            && self.node_cursors.is_sorted_by(|a, b| a.node < b.node)
    }

    /// The cursor of a node.
    pub fn of(&self, node: NodeId) -> Option<&NodeCursor> {
        self.node_cursors
            .binary_search_by_key(&node, |node_cursor| node_cursor.node)
            .ok()
            .map(|at| &self.node_cursors[at])
    }

    pub fn node_cursors(&self) -> &[NodeCursor] {
        &self.node_cursors
    }

    /// Takes what a node has told since. With more nodes than are remembered, further ones count as those without a
    /// cursor.
    pub fn note(&mut self, node_cursor: NodeCursor) {
        match self.node_cursors.binary_search_by_key(&node_cursor.node, |node_cursor| node_cursor.node) {
            Ok(at) => {
                self.node_cursors[at] =
                    NodeCursor { reach: node_cursor.reach.max(self.node_cursors[at].reach), ..node_cursor }
            }
            Err(at) if self.node_cursors.len() < limits::MEMBERS_REMEMBERED_MAX => {
                self.node_cursors.insert(at, node_cursor)
            }
            Err(_) => {}
        }
    }

    /// Whether a write was told, or what has replaced it.
    pub fn includes(&self, dot: Dot, stamp: Stamp) -> bool {
        match self.of(dot.actor.node).and_then(|node_cursor| node_cursor.reach) {
            Some(reach) => Reach::of(dot, stamp) <= reach,
            None => stamp.wall_ms().saturating_add(SLACK_MS) <= self.since.wall_ms(),
        }
    }
}

/// Asks for what has changed; answered once there is something, or shortly before the deadline.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ChangesRequest {
    /// Where the keys live.
    pub namespace: Namespace,
    /// Keys that begin with this.
    pub prefix: Blob,
    /// What the asker knows; `None` begins now, and is answered at once.
    pub known: Option<Moment>,
    /// Where the node goes on with its records, if it was reading them.
    pub reading: Option<Reading>,
    /// Whether values are left out.
    pub keys_only: bool,
}

/// A node does not remember all that has changed since, and reads its records instead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    /// What is known once all are read.
    pub then: NodeCursor,
    /// Where it goes on.
    pub cursor: ScanCursor,
}

/// Where the next request goes on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Onward {
    /// Behind this.
    Told(NodeCursor),
    /// Among the records.
    Read(Reading),
}

/// What has changed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ChangesDone {
    /// Keys with what is found under them now; no siblings where the key is gone.
    pub items: Vec<(Blob, GetDone)>,
    /// Where to go on.
    pub onward: Onward,
    /// Whether traces of deleted keys may have been dropped since the moment that the asker knows.
    pub lacks_deletes: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Bucket;
    use crate::version::Actor;
    use crate::wire::golden::hex;

    fn node_cursor(node: u64, epoch: u64, start: u64, stamp: u64) -> NodeCursor {
        let reach = Some(Reach { epoch: Epoch(epoch), start, stamp: Stamp(stamp) });
        NodeCursor { node: NodeId(node), reach, place: JournalOffset { journal_id: 1, number: 2 }, unread: false }
    }

    fn dot(node: u64, epoch: u64, start: u64) -> Dot {
        let actor = Actor { node: NodeId(node), epoch: Epoch(epoch) };
        Dot { actor, counter: (start << limits::COUNTS_PER_START_BITS) + 1 }
    }

    #[test]
    fn what_a_node_has_written_later_is_news_also_when_its_clock_went_back() {
        let began = Stamp::at(SLACK_MS + 1);
        let moment = Moment::new(began, [node_cursor(7, 2, 3, 100)]);
        let includes = |node, epoch, start, stamp| moment.includes(dot(node, epoch, start), Stamp(stamp));
        assert!(includes(7, 2, 3, 100) && !includes(7, 2, 3, 101));
        assert!(includes(7, 2, 2, 900), "written before the last start");
        assert!(!includes(7, 2, 4, 10) && !includes(7, 3, 0, 10), "the clock was set back while the node was down");
        assert!(includes(8, 9, 9, 1 << 16) && !includes(8, 1, 0, 2 << 16), "of other nodes only the time is known");
    }

    #[test]
    fn cursors_move_forwards_and_stay_sorted() {
        let mut moment = Moment::new(Stamp(1), [node_cursor(9, 1, 0, 5), node_cursor(3, 1, 0, 5)]);
        moment.note(node_cursor(9, 1, 0, 4));
        moment.note(node_cursor(5, 1, 0, 4));
        assert!(moment.is_valid());
        assert_eq!(moment.node_cursors().iter().map(|node_cursor| node_cursor.node.0).collect::<Vec<_>>(), [3, 5, 9]);
        assert_eq!(moment.of(NodeId(9)), Some(&node_cursor(9, 1, 0, 5)));
        let unsorted = Moment { since: Stamp(1), node_cursors: vec![node_cursor(2, 1, 0, 0), node_cursor(1, 1, 0, 0)] };
        assert!(!unsorted.is_valid());
    }

    #[test]
    fn messages_are_pinned_because_other_versions_read_them() {
        let namespace = Namespace::new("n").unwrap();
        let prefix = Blob::copy(b"p");
        let begin = ChangesRequest { namespace, prefix, known: None, reading: None, keys_only: true };
        assert_eq!(hex(&begin), "016e0170000001");
        let node_cursor = node_cursor(7, 2, 3, 4);
        let cursor = ScanCursor { bucket: Bucket(5), after: None };
        let known = Some(Moment::new(Stamp(6), [node_cursor]));
        let reading = Some(Reading { then: node_cursor, cursor });
        assert_eq!(
            hex(&ChangesRequest { known, reading, ..begin }),
            "016e01700106010701020304010200010701020304010200050001"
        );
        let done = ChangesDone { items: Vec::new(), onward: Onward::Told(node_cursor), lacks_deletes: false };
        assert_eq!(hex(&done), "0000070102030401020000");
    }
}
