//! The misses of a batch, which the sequencer must load.
//!
//! After a miss, a command may continue with a [`Guesser`]'s value, so that one run finds all keys of a transaction, as a
//! reconnaissance query does in Calvin.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dynamomini_wire::atomic::Entry;

use super::transaction::TransactionState;
use crate::limits;
use crate::register::Entries;

/// A source of the states that keys probably have. A run that has used a guess is always undone, so a wrong guess costs
/// only another run.
pub(crate) trait Guesser: std::fmt::Debug + Send + Sync {
    /// Returns the probable state of a key. `guessed_bytes` is the size of the earlier guesses since the last load.
    fn guess(&mut self, key: &[u8], guessed_bytes: usize, transaction: &TransactionState) -> Option<Entry>;
}

/// The data without which a batch cannot continue.
#[derive(Debug, Default)]
pub(crate) struct Needs {
    /// The keys to load, in the order of their first use.
    pub(crate) keys: Vec<Bytes>,
    /// The same keys as a set.
    requested: BTreeSet<Bytes>,
    /// Those of them for which the header is enough.
    pub(crate) headers: BTreeSet<Bytes>,
    /// The guesses that were used for some of those keys.
    guesses: Entries,
    /// Further keys to load if there is room.
    ahead: BTreeSet<Bytes>,
    /// The number of keys to list, by prefix and cursor.
    pub(crate) listings: BTreeMap<(Bytes, u64), usize>,
    /// Whether the register's changes must be stored as records.
    pub(crate) flush: bool,
    /// Whether the keys must be counted.
    pub(crate) key_count: bool,
}

impl Needs {
    /// Returns the number of distinct misses since the last load.
    pub(crate) fn count(&self) -> usize {
        self.keys.len() + self.listings.len() + usize::from(self.flush) + usize::from(self.key_count)
    }

    /// Records a missed key. It is loaded with its value if any request needs the value.
    pub(super) fn request(&mut self, key: &[u8], is_header_enough: bool) {
        let key = Bytes::copy_from_slice(key);
        if !is_header_enough {
            self.headers.remove(&key);
        }
        if self.requested.insert(key.clone()) {
            if is_header_enough {
                self.headers.insert(key.clone());
            }
            self.keys.push(key);
        }
    }

    /// Adds a key to load if there is room. This is not a miss.
    pub(super) fn request_ahead(&mut self, key: &[u8]) {
        self.ahead.insert(Bytes::copy_from_slice(key));
    }

    /// Records a missed scan of `count` keys.
    pub(super) fn request_listing(&mut self, prefix: &[u8], cursor: u64, count: usize) {
        let wanted = self.listings.entry((Bytes::copy_from_slice(prefix), cursor)).or_default();
        *wanted = count.max(*wanted);
    }

    /// Returns the earlier guess for a missed key, or else the result of `guess`, which gets the size of all earlier guesses.
    pub(super) fn guess_with(&mut self, key: &[u8], guess: impl FnOnce(usize) -> Option<Entry>) -> Option<Entry> {
        if let Some(earlier) = self.guesses.get(key) {
            return Some(earlier.clone());
        }
        let guess = guess(self.guesses.bytes())?;
        self.guesses.insert(Bytes::copy_from_slice(key), guess.clone());
        Some(guess)
    }

    /// Returns the size of the largest record that is needed with its value, given the sizes of the stored records.
    pub(crate) fn largest_record(&self, stored_bytes: &dyn Fn(&[u8]) -> usize) -> usize {
        self.keys.iter().filter(|key| !self.headers.contains(*key)).map(|key| stored_bytes(key)).max().unwrap_or(0)
    }

    /// Leaves out the bulk records that only later transactions need, for which the batch would rarely have room. The
    /// first `required` keys stay.
    pub(crate) fn omit_later_bulk(&mut self, required: usize, stored_bytes: &dyn Fn(&[u8]) -> usize) {
        let mut later = self.keys.split_off(required);
        later.retain(|key| self.headers.contains(key) || stored_bytes(key) <= limits::ATOMIC_BULK_BYTES);
        self.keys.append(&mut later);
    }

    /// Returns the keys to load, followed by those that may be needed later.
    pub(crate) fn take_keys(&mut self) -> Vec<Bytes> {
        let mut keys = std::mem::take(&mut self.keys);
        keys.extend(self.ahead.difference(&self.requested).cloned());
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_for_the_value_wins_in_any_order() {
        let mut needs = Needs::default();
        for (key, is_header_enough) in [(b"a", true), (b"a", false), (b"b", false), (b"b", true), (b"c", true)] {
            needs.request(key, is_header_enough);
        }
        assert_eq!(needs.count(), 3);
        assert_eq!(needs.headers, BTreeSet::from([Bytes::from("c")]));
    }

    #[test]
    fn read_ahead_follows_the_misses() {
        let mut needs = Needs::default();
        needs.request_ahead(b"a");
        needs.request_ahead(b"z");
        assert_eq!(needs.count(), 0);
        needs.request(b"z", false);
        needs.request(b"m", false);
        assert_eq!(needs.take_keys(), ["z", "m", "a"]);
    }

    #[test]
    fn later_bulk_values_are_omitted() {
        let mut needs = Needs::default();
        needs.request(b"required", false);
        needs.request(b"later", false);
        needs.request(b"header", true);
        needs.omit_later_bulk(1, &|_| limits::ATOMIC_BULK_BYTES + 1);
        assert_eq!(needs.keys, ["required", "header"]);
    }

    #[test]
    fn key_keeps_its_first_guess() {
        let mut needs = Needs::default();
        let entry = |version| Some(Entry { version, ..Entry::default() });
        assert_eq!(needs.guess_with(b"k", |_| None), None);
        assert_eq!(needs.guess_with(b"k", |_| entry(1)), entry(1));
        assert_eq!(needs.guess_with(b"k", |_| entry(2)), entry(1));
    }
}
