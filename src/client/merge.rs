//! Values that merge their own siblings.

mod counter;
mod entry;
mod keys;
mod or_map;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use dynamomini_common::env::Env;
use rand::Rng;

pub use self::counter::Counter;
pub use self::or_map::OrMap;

/// The panic message of a merge whose result would depend on the order of its operands.
const BOTH_UNFINISHED: &str = "cannot merge two values that were both changed outside an update; make each change in \
    Merge::update_locally, and forward Merge::finish_update to every OrMap and Counter";
/// The error for a value whose changes could not be merged if it were stored.
const UNFINISHED: &str = "an OrMap or a Counter has a change without an ID; change it only in an update of a mergeable \
    handle or in Merge::update_locally, and forward Merge::finish_update to it";

/// A value whose concurrent versions can be merged: a state-based CRDT. Use it with
/// [`Typed::mergeable`](crate::Typed::mergeable).
///
/// A struct of mergeable fields forwards `merge` and `finish_update` to each of them:
///
/// ```
/// use dynamomini::client::{Merge, OrMap, UpdateId};
///
/// struct Profile {
///     addresses: OrMap<String, String>,
///     last_login: u64,
/// }
///
/// impl Merge for Profile {
///     fn merge(&mut self, other: Self) {
///         self.addresses.merge(other.addresses);
///         self.last_login = self.last_login.max(other.last_login);
///     }
///
///     fn finish_update(&mut self, id: UpdateId) {
///         self.addresses.finish_update(id);
///     }
/// }
/// ```
pub trait Merge {
    /// Merges a concurrent version into this one. The operation must be commutative, associative and idempotent.
    fn merge(&mut self, other: Self);

    /// Labels the changes that an update's closure has just made. Only a type that contains an [`OrMap`] or a [`Counter`]
    /// needs this.
    fn finish_update(&mut self, _id: UpdateId) {}

    /// Applies `change` as one [update](crate::Typed::update) by a new writer, without a cluster. Use it in unit tests,
    /// where each clone stands for a concurrent version:
    ///
    /// ```
    /// use dynamomini::client::{Counter, Merge, OrMap};
    ///
    /// let mut phone = OrMap::<String, Counter>::new();
    /// phone.update_locally(|cart| cart.add("milk".into(), 1));
    ///
    /// let mut laptop = phone.clone();
    /// phone.update_locally(|cart| cart.add("milk".into(), 2));
    /// laptop.update_locally(|cart| cart.add("milk".into(), 4));
    ///
    /// phone.merge(laptop);
    /// assert_eq!(phone.count("milk"), 7);
    /// ```
    fn update_locally(&mut self, change: impl FnOnce(&mut Self)) {
        change(self);
        self.finish_update(UpdateId::first(Env::real().rng("local-update").next_u64()));
    }
}

/// The unique ID of one update of a key: a *writer*, and the number of the update among those of that writer. Each update
/// of a writer has seen the writer's previous update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct UpdateId {
    /// Never zero.
    writer: u64,
    counter: u64,
}

impl UpdateId {
    /// Returns the first ID of a new writer. The writer has 53 random bits, so that any JSON parser keeps it exact.
    pub(crate) fn first(random: u64) -> Self {
        Self { writer: (random >> 11).max(1), counter: 1 }
    }

    pub(crate) fn next(self) -> Self {
        Self { writer: self.writer, counter: self.counter + 1 }
    }

    fn is_in(self, seen: &Seen) -> bool {
        seen.get(&self.writer).is_some_and(|counter| *counter >= self.counter)
    }
}

/// A version vector: the counter of each writer's latest update that a value has seen.
type Seen = BTreeMap<u64, u64>;

/// A part of a value that is identified by the update that created it.
trait Part: Sized {
    fn id(&self) -> UpdateId;

    /// Merges another version of the same part.
    fn merge(&mut self, _other: Self) {}
}

/// Merges two lists that are sorted by ID. Keeps the parts that both lists have, and those that only one side has seen. If
/// a side has seen a part and does not have it, the part was removed.
fn merge_parts<P: Part>(ours: &mut Vec<P>, our_seen: &Seen, theirs: Vec<P>, their_seen: &Seen) {
    ours.retain(|our| !our.id().is_in(their_seen) || theirs.binary_search_by_key(&our.id(), P::id).is_ok());
    let kept = ours.len();
    for their in theirs {
        match ours[..kept].binary_search_by_key(&their.id(), P::id) {
            Ok(index) => ours[index].merge(their),
            Err(_) if their.id().is_in(our_seen) => {}
            Err(_) => ours.push(their),
        }
    }
    ours.sort_by_key(P::id);
}
