//! The ranges that were removed from a sorted set's tree by score, but not yet from its tree by name.
//!
//! The members of such a range are scattered over all leaves by name. A *range tombstone* hides their entries instead, as
//! in RocksDB, and page numbers take the place of sequence numbers: a tombstone applies to the leaves that are older than
//! itself. A leaf drops its stale entries whenever it is written, and takes a new number if a tombstone would otherwise
//! hide a new entry. A reader therefore needs no further page to tell whether an entry is stale.
//!
//! The cleanup visits the leaves in *passes*, in the order of their hashes. A tombstone ends with the first pass that has
//! started after it.

use bytes::Bytes;
use dynamomini_common::knobs::Knob;
use serde::{Deserialize, Serialize};

use crate::Member;

/// The number of tombstones from which a small removal must rewrite the tree by name itself.
const TOMBSTONES_MAX: usize = 256;
/// The size of the smallest removal that gets a tombstone even then, because its leaves might not fit into a transaction.
/// The root page thus grows by at most one further tombstone for this many members that the cleanup has yet to remove.
const LARGE_REMOVAL_MIN: usize = 1024;
/// The number of tombstones above which the cleanup is urgent, because every change of the set rewrites them.
const TOMBSTONES_RELAXED_MAX: usize = 8;

/// The range tombstones of a sorted set, and the progress of their cleanup.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct RangeTombstones {
    tombstones: Vec<RangeTombstone>,
    /// The lowest hash that the current pass has yet to visit. It is zero between passes.
    cursor: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct RangeTombstone {
    /// The members next to the range, if there were any. With these bounds, each trim of one end of a set covers the
    /// earlier trims of that end.
    after: Option<Bound>,
    before: Option<Bound>,
    /// The lowest page number to which the tombstone does not apply.
    next_page: u64,
    /// Whether the tombstone is older than the current pass.
    is_in_pass: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Bound {
    score: f64,
    name: Bytes,
}

impl Bound {
    fn new(member: Member<'_>) -> Self {
        Self { score: member.score, name: Bytes::copy_from_slice(member.name) }
    }

    fn member(&self) -> Member<'_> {
        Member::scored(&self.name, self.score)
    }
}

impl RangeTombstone {
    fn hides(&self, page: u64, member: &Member<'_>) -> bool {
        page < self.next_page
            && self.after.as_ref().is_none_or(|after| after.member().order(member).is_lt())
            && self.before.as_ref().is_none_or(|before| before.member().order(member).is_gt())
    }

    /// Checks whether this range includes that of another tombstone.
    fn includes(&self, other: &Self) -> bool {
        let starts_first = match (&self.after, &other.after) {
            (Some(own), Some(other)) => own.member().order(&other.member()).is_le(),
            (own, _) => own.is_none(),
        };
        let ends_last = match (&self.before, &other.before) {
            (Some(own), Some(other)) => own.member().order(&other.member()).is_ge(),
            (own, _) => own.is_none(),
        };
        starts_first && ends_last
    }
}

impl RangeTombstones {
    pub(super) fn is_empty(&self) -> bool {
        self.tombstones.is_empty()
    }

    /// Checks whether the removal of this many members may add tombstones.
    pub(super) fn has_room_for(&self, removed: usize) -> bool {
        self.tombstones.len() < TOMBSTONES_MAX || removed >= Knob::TransactionSize.size(LARGE_REMOVAL_MIN)
    }

    pub(super) fn are_many(&self) -> bool {
        self.tombstones.len() > TOMBSTONES_RELAXED_MAX
    }

    /// Checks whether an entry in the leaf with this page number is stale.
    pub(super) fn hides(&self, page: u64, member: &Member<'_>) -> bool {
        self.tombstones.iter().any(|tombstone| tombstone.hides(page, member))
    }

    /// Hides the entries between two members, in the pages below `next_page`. An absent member leaves that end open.
    pub(super) fn add(&mut self, after: Option<Member<'_>>, before: Option<Member<'_>>, next_page: u64) {
        let after = after.map(Bound::new);
        let before = before.map(Bound::new);
        let new = RangeTombstone { after, before, next_page, is_in_pass: false };
        self.tombstones.retain(|old| !new.includes(old));
        self.tombstones.push(new);
    }

    /// Returns the lowest hash that the next step of the cleanup must visit. Starts a pass if none is in progress.
    pub(super) fn start_step(&mut self) -> u64 {
        if self.cursor == 0 {
            for tombstone in &mut self.tombstones {
                tombstone.is_in_pass = true;
            }
        }
        self.cursor
    }

    /// Records that the pass has removed the stale entries below a hash, or all of them.
    pub(super) fn finish_step(&mut self, next: Option<u64>) {
        self.cursor = next.unwrap_or(0);
        if next.is_none() {
            self.tombstones.retain(|tombstone| !tombstone.is_in_pass);
        }
    }
}
