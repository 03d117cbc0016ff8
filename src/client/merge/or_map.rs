//! An observed-remove map.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::merge::counter::Counter;
use crate::merge::entry::Entry;
use crate::merge::keys::deserialize_map;
use crate::merge::{BOTH_UNFINISHED, Merge, Seen, UpdateId};

/// A map whose concurrent versions merge without losing an insertion or undoing a removal.
///
/// - A removal removes the insertions that it has seen. They do not come back.
/// - An insertion survives a concurrent removal of the same key.
/// - If two concurrent insertions have the same key, all readers get the same one of the two values. Values are not
///   merged, unless they are [counters](#counters).
///
/// Insert into a map only in an [update](crate::Typed::update) of a [mergeable](crate::Typed::mergeable) handle, or in
/// [`Merge::update_locally`], which give the insertion its ID. A map with other insertions fails to serialize. To empty a
/// map, call [`OrMap::clear`], because removing its key from the store also removes the record of what was removed from
/// the map.
///
/// # Counters
///
/// In a map of [`Counter`]s, concurrent additions to one key all count:
///
/// ```no_run
/// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use dynamomini::client::{Counter, OrMap};
///
/// let carts = client.json::<OrMap<String, Counter>>().mergeable();
/// let cart = carts.update("cart:7", |cart| cart.add("milk".into(), 2)).await?;
/// for (item, quantity) in cart.iter() {
///     println!("{quantity} {item}");
/// }
/// # Ok(())
/// # }
/// ```
///
/// - A removal cancels exactly the additions that it has seen. If one device removes 2 bottles of milk while another adds
///   1, the cart ends with 1. If the other device subtracts 1 instead, it ends with -1.
/// - A key is present while it has an addition that no removal has seen, even if its count is 0.
/// - [`insert`](Self::insert) is a removal followed by an addition, so two concurrent insertions add up.
///
/// # Metadata
///
/// The design is the optimized observed-remove set of Bieniusa et al. ("An optimized conflict-free replicated set",
/// 2012), with a value for each insertion. Each entry carries the ID of its insertion, and a removed entry leaves
/// nothing behind.
///
/// The map also has about 22 bytes of JSON for each *writer* that has ever inserted into it. A [`Client`] normally uses
/// one writer per key, and up to [`KEY_UPDATES_MAX`] for concurrent updates. It needs a new writer after a failed update,
/// after a read that missed its last write, and once per [`UPDATED_KEYS_MAX`] other keys that it updates. In the worst
/// case, a map therefore gains one writer per update.
///
/// A counter takes about 40 bytes for a writer's first addition, and 40 more for all further ones. After a removal, only
/// the latter remain, until that writer updates the map again.
///
/// [`Client`]: crate::Client
/// [`KEY_UPDATES_MAX`]: crate::limits::KEY_UPDATES_MAX
/// [`UPDATED_KEYS_MAX`]: crate::limits::UPDATED_KEYS_MAX
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Unchecked<K, V>", bound(deserialize = "K: Ord + Deserialize<'de>, V: Deserialize<'de>"))]
pub struct OrMap<K, V> {
    /// No entry is blank.
    entries: BTreeMap<K, Entry<V>>,
    seen: Seen,
    /// Whether a value was inserted or added since the last update finished.
    #[serde(skip)]
    is_unfinished: bool,
}

/// A decoded map whose invariants have not been checked.
#[derive(Deserialize)]
#[serde(bound = "K: Ord + Deserialize<'de>, V: Deserialize<'de>")]
struct Unchecked<K, V> {
    #[serde(deserialize_with = "deserialize_map")]
    entries: BTreeMap<K, Entry<V>>,
    #[serde(deserialize_with = "deserialize_map")]
    seen: Seen,
}

impl<K, V> TryFrom<Unchecked<K, V>> for OrMap<K, V> {
    type Error = &'static str;

    fn try_from(Unchecked { entries, seen }: Unchecked<K, V>) -> Result<Self, Self::Error> {
        // No writer has the number 0.
        if seen.contains_key(&0) || !entries.values().all(|entry| entry.is_valid(&seen)) {
            return Err("the metadata of an OrMap is inconsistent");
        }
        Ok(Self { entries, seen, is_unfinished: false })
    }
}

impl<K, V> OrMap<K, V> {
    /// Creates an empty map.
    pub fn new() -> Self {
        Self { entries: BTreeMap::new(), seen: Seen::new(), is_unfinished: false }
    }

    /// Counts the entries.
    pub fn len(&self) -> usize {
        self.present().count()
    }

    /// Returns whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.present().next().is_none()
    }

    /// Iterates over the entries, sorted by key.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)>
    where
        V: 'static,
    {
        self.entries.iter().filter_map(|(key, entry)| Some((key, entry.value()?)))
    }

    /// Iterates over the keys in sorted order.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.present().map(|(key, _)| key)
    }

    fn present(&self) -> impl Iterator<Item = (&K, &Entry<V>)> {
        self.entries.iter().filter(|(_, entry)| entry.is_present())
    }
}

impl<K: Ord, V> OrMap<K, V> {
    /// Returns the value of a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
        V: 'static,
    {
        self.entries.get(key)?.value()
    }

    /// Returns whether the map has a key.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.entries.get(key).is_some_and(Entry::is_present)
    }

    /// Inserts a key, or replaces its value.
    pub fn insert(&mut self, key: K, value: V)
    where
        V: 'static,
    {
        let old = self.entries.remove(&key);
        self.entries.insert(key, Entry::inserted(old, value));
        self.is_unfinished = true;
    }

    /// Removes a key, if the map has it.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q)
    where
        K: Borrow<Q>,
    {
        let Some(entry) = self.entries.get_mut(key) else { return };
        entry.remove();
        if entry.is_blank() {
            self.entries.remove(key);
        }
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.entries.retain(|_, entry| {
            entry.remove();
            !entry.is_blank()
        });
    }
}

impl<K: Ord> OrMap<K, Counter> {
    /// Adds `delta`, which may be negative, to the counter of a key. A missing key starts at 0.
    pub fn add(&mut self, key: K, delta: i64) {
        let mut counter = self.entries.remove(&key).map(Entry::into_counter).unwrap_or_default();
        counter.add(delta);
        self.entries.insert(key, Entry::Counter(counter));
        self.is_unfinished = true;
    }

    /// Returns the value of a key's counter, or 0 if the key is missing.
    pub fn count<Q: Ord + ?Sized>(&self, key: &Q) -> i64
    where
        K: Borrow<Q>,
    {
        self.get(key).map_or(0, Counter::value)
    }
}

impl<K: Ord, V> Merge for OrMap<K, V> {
    /// # Panics
    /// Panics if both maps were inserted into or added to outside an update.
    fn merge(&mut self, mut other: Self) {
        assert!(!self.is_unfinished || !other.is_unfinished, "{BOTH_UNFINISHED}");
        self.is_unfinished |= other.is_unfinished;

        for (key, ours) in &mut self.entries {
            ours.merge(&self.seen, other.entries.remove(key), &other.seen);
        }
        for (key, mut theirs) in other.entries {
            theirs.merge(&other.seen, None, &self.seen);
            self.entries.insert(key, theirs);
        }
        self.entries.retain(|_, entry| !entry.is_blank());

        for (writer, their_counter) in other.seen {
            let counter = self.seen.entry(writer).or_default();
            *counter = their_counter.max(*counter);
        }
    }

    fn finish_update(&mut self, id: UpdateId) {
        for entry in self.entries.values_mut() {
            if entry.finish_update(id) {
                self.seen.insert(id.writer, id.counter);
            }
        }
        self.entries.retain(|_, entry| !entry.is_blank());
        self.is_unfinished = false;
    }
}

impl<K, V> Default for OrMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

/// Shows the entries without their metadata.
impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for OrMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.present()).finish()
    }
}
