//! The state of one key of an [`OrMap`](crate::OrMap).

use std::any::{Any, type_name};
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::merge::counter::Counter;
use crate::merge::{Part, Seen, UNFINISHED, UpdateId, merge_parts};

/// The writer of an insertion whose update has not finished.
const PENDING: u64 = 0;

/// The variant follows from `V`, so all entries of a map have the same one. A map accepts values of any type, which leaves
/// no trait to dispatch on.
#[derive(Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub(super) enum Entry<V> {
    /// The concurrent insertions of the key, sorted by writer.
    Insertions(Vec<Insertion<V>>),
    /// `V` is [`Counter`]. The entry can outlast the removal of its key.
    Counter(Counter),
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Insertion<V> {
    #[serde(serialize_with = "serialize_writer")]
    writer: u64,
    counter: u64,
    value: V,
}

impl<V> Part for Insertion<V> {
    fn id(&self) -> UpdateId {
        UpdateId { writer: self.writer, counter: self.counter }
    }
}

fn serialize_writer<S: Serializer>(writer: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    if *writer == PENDING {
        return Err(serde::ser::Error::custom(UNFINISHED));
    }
    serializer.serialize_u64(*writer)
}

impl<V: 'static> Entry<V> {
    /// Returns the entry that results from inserting a value over `old`.
    pub(super) fn inserted(old: Option<Self>, value: V) -> Self {
        let Some(new) = (&value as &dyn Any).downcast_ref::<Counter>() else {
            return Self::Insertions(vec![Insertion { writer: PENDING, counter: 0, value }]);
        };
        let mut counter = old.map(Self::into_counter).unwrap_or_default();
        counter.remove_from_map();
        counter.add(new.value());
        Self::Counter(counter)
    }

    pub(super) fn value(&self) -> Option<&V> {
        match self {
            Self::Insertions(insertions) => Some(&insertions.last()?.value),
            Self::Counter(counter) if counter.has_additions() => (counter as &dyn Any).downcast_ref(),
            Self::Counter(_) => None,
        }
    }
}

impl<V> Entry<V> {
    pub(super) fn into_counter(self) -> Counter {
        match self {
            Self::Insertions(_) => Counter::new(),
            Self::Counter(counter) => counter,
        }
    }

    fn into_insertions(self) -> Vec<Insertion<V>> {
        match self {
            Self::Insertions(insertions) => insertions,
            Self::Counter(_) => Vec::new(),
        }
    }

    /// Checks whether the map has the key.
    pub(super) fn is_present(&self) -> bool {
        match self {
            Self::Insertions(insertions) => !insertions.is_empty(),
            Self::Counter(counter) => counter.has_additions(),
        }
    }

    /// Checks whether the map can forget the entry.
    pub(super) fn is_blank(&self) -> bool {
        match self {
            Self::Insertions(insertions) => insertions.is_empty(),
            Self::Counter(counter) => counter.is_blank(),
        }
    }

    /// Checks the invariants of a decoded entry.
    pub(super) fn is_valid(&self, seen: &Seen) -> bool {
        match self {
            _ if self.is_blank() => false,
            Self::Insertions(insertions) => {
                insertions.is_sorted_by(|one, next| one.writer < next.writer)
                    && insertions.iter().all(|insertion| insertion.id().is_in(seen))
            }
            Self::Counter(counter) => counter.is_covered_by(seen),
        }
    }

    pub(super) fn remove(&mut self) {
        match self {
            Self::Insertions(insertions) => insertions.clear(),
            Self::Counter(counter) => counter.remove_from_map(),
        }
    }

    /// Merges the other map's entry of the same key, if it has one.
    pub(super) fn merge(&mut self, our_seen: &Seen, other: Option<Self>, their_seen: &Seen) {
        match self {
            Self::Insertions(ours) => {
                merge_parts(ours, our_seen, other.map(Self::into_insertions).unwrap_or_default(), their_seen);
            }
            Self::Counter(ours) => {
                ours.merge_in_map(our_seen, other.map(Self::into_counter).unwrap_or_default(), their_seen);
            }
        }
    }

    /// Labels the update's insertion or additions. Returns whether there were any.
    pub(super) fn finish_update(&mut self, id: UpdateId) -> bool {
        match self {
            Self::Insertions(insertions) => {
                let Some(first) = insertions.first_mut().filter(|first| first.writer == PENDING) else { return false };
                first.writer = id.writer;
                first.counter = id.counter;
                // The closure may have merged in other insertions of the key, which this update has therefore seen.
                insertions.truncate(1);
                true
            }
            Self::Counter(counter) => counter.finish_update_in_map(id),
        }
    }
}

impl<'de, V: Deserialize<'de>> Deserialize<'de> for Entry<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // `TypeId` would need `V: 'static`, which the derived implementation of a generic struct does not provide.
        if type_name::<V>() == type_name::<Counter>() {
            Counter::deserialize(deserializer).map(Self::Counter)
        } else {
            Vec::deserialize(deserializer).map(Self::Insertions)
        }
    }
}

/// Shows the value without its metadata.
impl<V: fmt::Debug> fmt::Debug for Entry<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Insertions(insertions) => insertions.last().map_or(Ok(()), |last| last.value.fmt(f)),
            Self::Counter(counter) => counter.fmt(f),
        }
    }
}
