//! A counter that counts concurrent additions, alone or as the value of a map.
//!
//! The state is that of the embedded counter of Baquero, Almeida and Lerche ("The problem with embedded CRDT counters and a
//! solution", 2016): a set of *shares*, each of which has the ID of an update and is changed only by that update's writer.
//! In that design, a removal drops the shares that it has seen, and loses a concurrent addition to one of them. To prevent
//! that, a share here is of one of two kinds:
//!
//! - A *closed* share never changes, so a removal drops it. A writer's first addition to an entry of a map creates one.
//! - An *open* share takes all further additions of its writer. A removal marks how much of it was removed, and only the
//!   writer drops it, because only the writer knows that no addition is still on its way.
//!
//! A counter outside a map has no version vector, so it never drops a share, and all of its shares are open.

use std::fmt;

use serde::{Deserialize, Serialize, Serializer};

use crate::merge::{BOTH_UNFINISHED, Merge, Part, Seen, UNFINISHED, UpdateId, merge_parts};

/// A counter whose concurrent additions all count, even if they were made on both sides of a network partition.
///
/// ```no_run
/// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use dynamomini::client::Counter;
///
/// let likes = client.json::<Counter>().mergeable();
/// let count = likes.update("likes:7", |count| count.add(1)).await?;
/// println!("{count} likes");
/// # Ok(())
/// # }
/// ```
///
/// A counter can also be a field of a [mergeable struct](Merge), or the [value of an `OrMap`](crate::OrMap#counters).
/// Change it only in an [update](crate::Typed::update) or in [`Merge::update_locally`], or it fails to serialize. The
/// client's own retries count once, but repeating an update that [may have been applied](crate::TypedError::may_have_applied)
/// can count twice.
///
/// Concurrent updates do not see each other, so a counter cannot enforce a bound, such as a stock that must not fall below
/// zero. Use [`compare_and_update`](crate::Typed::compare_and_update) for that.
///
/// # Metadata
///
/// A counter takes about 40 bytes of JSON for each [writer](crate::OrMap#metadata) that has ever added to it, however
/// often that writer adds. Every process is a new writer. If short-lived processes keep adding to one count, use a key per
/// day or month, or [`Client::incr`](crate::Client::incr), which has no metadata but needs a majority of the key's owners.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Vec<Share>")]
pub struct Counter {
    /// Sorted by ID.
    shares: Vec<Share>,
    /// The sum of the additions whose update has not finished.
    pending: Option<i64>,
}

/// Consecutive additions of one writer.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredShare", into = "StoredShare")]
struct Share {
    /// The update that made the first addition.
    id: UpdateId,
    is_open: bool,
    added: Subtotal,
    /// The latest value of `added` that a removal has seen.
    removed: Subtotal,
}

/// The sum of a share's additions up to one update. Later subtotals compare as greater.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Subtotal {
    /// The counter of the update's ID.
    update: u64,
    sum: i64,
}

/// The fields of a share without their names, which would take more space than the values.
type StoredShare = (u64, u64, bool, (u64, i64), (u64, i64));

impl From<Share> for StoredShare {
    fn from(Share { id, is_open, added, removed }: Share) -> Self {
        (id.writer, id.counter, is_open, (added.update, added.sum), (removed.update, removed.sum))
    }
}

impl From<StoredShare> for Share {
    fn from((writer, counter, is_open, added, removed): StoredShare) -> Self {
        let subtotal = |(update, sum)| Subtotal { update, sum };
        Self { id: UpdateId { writer, counter }, is_open, added: subtotal(added), removed: subtotal(removed) }
    }
}

impl Share {
    fn is_removed(&self) -> bool {
        self.removed == self.added
    }
}

impl Part for Share {
    fn id(&self) -> UpdateId {
        self.id
    }

    fn merge(&mut self, other: Self) {
        self.added = self.added.max(other.added);
        self.removed = self.removed.max(other.removed);
    }
}

impl Counter {
    /// Creates a counter with the value 0.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the sum of all additions that have not been reset. It wraps around at the bounds of `i64`.
    pub fn value(&self) -> i64 {
        let shares = self.shares.iter().map(|share| share.added.sum.wrapping_sub(share.removed.sum));
        shares.chain(self.pending).fold(0, i64::wrapping_add)
    }

    /// Adds `delta`, which may be negative.
    pub fn add(&mut self, delta: i64) {
        self.pending = Some(self.pending.unwrap_or(0).wrapping_add(delta));
    }

    /// Sets the counter to 0. Concurrent additions still count, and concurrent resets cancel an addition only once.
    pub fn reset(&mut self) {
        self.pending = None;
        for share in &mut self.shares {
            share.removed = share.added;
        }
    }

    /// Moves the pending additions to the writer's open share, or else to a new share. Returns whether there were any.
    fn store_pending(&mut self, id: UpdateId, is_new_share_open: bool) -> bool {
        let Some(delta) = self.pending.take() else { return false };
        match self.shares.iter_mut().rfind(|share| share.id.writer == id.writer && share.is_open) {
            Some(share) => share.added = Subtotal { update: id.counter, sum: share.added.sum.wrapping_add(delta) },
            None => {
                let added = Subtotal { update: id.counter, sum: delta };
                self.shares.push(Share { id, is_open: is_new_share_open, added, removed: Subtotal::default() });
                self.shares.sort_by_key(Share::id);
            }
        }
        true
    }
}

/// The operations of a counter in a map, whose version vector covers all of the counter's shares.
impl Counter {
    /// Checks whether any addition has not been removed.
    pub(super) fn has_additions(&self) -> bool {
        self.pending.is_some() || !self.shares.iter().all(Share::is_removed)
    }

    /// Checks whether the map can forget the counter.
    pub(super) fn is_blank(&self) -> bool {
        self.pending.is_none() && self.shares.is_empty()
    }

    pub(super) fn is_covered_by(&self, seen: &Seen) -> bool {
        self.shares.iter().all(|share| share.id.is_in(seen))
    }

    pub(super) fn remove_from_map(&mut self) {
        self.shares.retain(|share| share.is_open);
        self.reset();
    }

    pub(super) fn merge_in_map(&mut self, our_seen: &Seen, other: Self, their_seen: &Seen) {
        self.pending = self.pending.or(other.pending);
        merge_parts(&mut self.shares, our_seen, other.shares, their_seen);
    }

    /// Returns whether the update has added to the counter.
    pub(super) fn finish_update_in_map(&mut self, id: UpdateId) -> bool {
        self.shares.retain(|share| share.id.writer != id.writer || !share.is_removed());
        let has_added_before = self.shares.iter().any(|share| share.id.writer == id.writer);
        self.store_pending(id, has_added_before)
    }
}

impl Merge for Counter {
    /// # Panics
    /// Panics if both counters have additions that were made outside an update.
    fn merge(&mut self, other: Self) {
        assert!(self.pending.is_none() || other.pending.is_none(), "{BOTH_UNFINISHED}");
        self.merge_in_map(&Seen::new(), other, &Seen::new());
    }

    fn finish_update(&mut self, id: UpdateId) {
        self.store_pending(id, true);
    }
}

/// Creates a counter with one addition, as for [`OrMap::insert`](crate::OrMap::insert).
impl From<i64> for Counter {
    fn from(value: i64) -> Self {
        Self { shares: Vec::new(), pending: Some(value) }
    }
}

impl Serialize for Counter {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.pending.is_some() {
            return Err(serde::ser::Error::custom(UNFINISHED));
        }
        self.shares.serialize(serializer)
    }
}

impl TryFrom<Vec<Share>> for Counter {
    type Error = &'static str;

    fn try_from(shares: Vec<Share>) -> Result<Self, Self::Error> {
        let is_valid = |share: &Share| share.id.counter <= share.added.update && share.removed <= share.added;
        if !shares.is_sorted_by(|one, next| one.id < next.id) || !shares.iter().all(is_valid) {
            return Err("the metadata of a Counter is inconsistent");
        }
        Ok(Self { shares, pending: None })
    }
}

/// Shows the value without its metadata.
impl fmt::Debug for Counter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.value(), f)
    }
}

impl fmt::Display for Counter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.value(), f)
    }
}
