//! The cursor of `HSCAN`, `SSCAN` and `ZSCAN` in a paged collection.
//!
//! A cursor is a [hash](dynamomini_model::hash::ClusterHash::member_order) below which all members have been returned. That
//! hash depends on the collection's ID, and commands such as `RENAME` and `ZUNIONSTORE` give a key a collection with
//! another ID. The low bits of a cursor therefore repeat a part of the ID, and the scan restarts if they do not match.
//! Each restart doubles the size of the scan's steps, so that it ends even if the collection is replaced again and again.
//!
//! | Bits | Contents |
//! |---|---|
//! | 28 to 52 | The high bits of the hash |
//! | 24 to 27 | The number of restarts |
//! | 0 to 23 | The low bits of the ID |

use dynamomini_model::limits;

const ID_BITS: u32 = 24;
const ID_MASK: u64 = (1 << ID_BITS) - 1;
const RESTARTS_MAX: u64 = 15;
/// The distance between two cursors with the same ID and the same number of restarts.
const SPACING: u64 = (RESTARTS_MAX + 1) << ID_BITS;

/// The progress of a scan in one collection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cursor {
    /// The lowest hash that the scan has yet to return.
    pub(super) start: u64,
    restarts: u64,
    id: u64,
}

impl Cursor {
    /// Interprets a client's cursor for the collection with this ID.
    pub(super) fn decode(cursor: u64, id: u64) -> Self {
        let restarts = (cursor % SPACING) >> ID_BITS;
        if cursor == 0 || cursor & ID_MASK == id & ID_MASK {
            Self { start: cursor, restarts, id }
        } else {
            Self { start: 0, restarts: RESTARTS_MAX.min(restarts + 1), id }
        }
    }

    /// Returns the number of members in a step for which the client has requested `count`.
    pub(super) fn step_len(self, count: usize) -> usize {
        count.saturating_mul(1 << self.restarts).min(limits::COLLECTION_MEMBERS_MAX).max(count)
    }

    /// Returns the lowest cursor of this scan that is above a hash.
    pub(super) fn encode_above(self, hash: u64) -> u64 {
        let cursor = hash - hash % SPACING + (self.restarts << ID_BITS) + (self.id & ID_MASK);
        if cursor > hash { cursor } else { cursor + SPACING }
    }
}
