//! Contiguous ranges of keys.

use bytes::Bytes;

/// A contiguous range of keys. Keys are compared byte by byte, so pad numbers with zeros to make them sort by value.
///
/// ```
/// # use dynamomini_model::key_range::KeyRange;
/// let orders = KeyRange::prefix("order:{ann}:");
/// assert!(orders.contains(b"order:{ann}:0042"));
///
/// let recent = orders.starting_at("order:{ann}:0100");
/// assert!(!recent.contains(b"order:{ann}:0042"));
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// The inclusive lower bound. It is empty if the range starts at the first key.
    pub start: Bytes,
    /// The exclusive upper bound, or `None` if the range extends to the last key.
    pub end: Option<Bytes>,
}

impl KeyRange {
    /// Returns the range of all keys.
    pub fn all() -> Self {
        Self::default()
    }

    /// Returns the range of the keys that start with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        let prefix = prefix.as_ref();
        Self { start: Bytes::copy_from_slice(prefix), end: prefix_end(prefix) }
    }

    /// Returns the range from `start` up to, but not including, `end`.
    pub fn between(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Self {
        Self::all().starting_at(start).ending_before(end)
    }

    /// Leaves out the keys below `key`.
    #[must_use]
    pub fn starting_at(mut self, key: impl AsRef<[u8]>) -> Self {
        if *key.as_ref() > *self.start {
            self.start = Bytes::copy_from_slice(key.as_ref());
        }
        self
    }

    /// Leaves out `key` and the keys below it.
    #[must_use]
    pub fn starting_after(self, key: impl AsRef<[u8]>) -> Self {
        // Appending a zero byte gives the next possible key.
        self.starting_at([key.as_ref(), &[0]].concat())
    }

    /// Leaves out `key` and the keys above it.
    #[must_use]
    pub fn ending_before(mut self, key: impl AsRef<[u8]>) -> Self {
        if self.ends_after(key.as_ref()) {
            self.end = Some(Bytes::copy_from_slice(key.as_ref()));
        }
        self
    }

    /// Checks whether a key is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.ends_after(key)
    }

    /// Checks whether no key can be in the range.
    pub fn is_empty(&self) -> bool {
        !self.ends_after(&self.start)
    }

    /// Checks whether a key is below the upper bound.
    #[doc(hidden)]
    pub fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_none_or(|end| key < end)
    }

    /// Returns the part that remains after a reader has reached `key`.
    #[doc(hidden)]
    #[must_use]
    pub fn beyond(self, key: &[u8], reverse: bool) -> Self {
        if reverse { self.ending_before(key) } else { self.starting_after(key) }
    }

    /// Returns the longest prefix that all keys in the range have.
    #[doc(hidden)]
    pub fn common_prefix(&self) -> &[u8] {
        let start = &self.start[..];
        // This many bytes are common to all keys, and no upper bound restricts the bytes after them.
        let fixed = match &self.end {
            None => 0,
            Some(end) => {
                let equal = start.iter().zip(end).take_while(|(low, high)| low == high).count();
                match (start.get(equal), &end[equal..]) {
                    (Some(low), [high]) if low.checked_add(1) == Some(*high) => equal + 1,
                    _ => return &start[..equal],
                }
            }
        };
        let highest = start[fixed..].iter().take_while(|byte| **byte == u8::MAX).count();
        &start[..fixed + highest]
    }

    /// Returns the range that results from putting `prefix` before every key.
    #[doc(hidden)]
    #[must_use]
    pub fn under(&self, prefix: &[u8]) -> Self {
        let prefixed = |key: &Bytes| Bytes::from([prefix, key].concat());
        Self { start: prefixed(&self.start), end: self.end.as_ref().map(prefixed).or_else(|| prefix_end(prefix)) }
    }

    /// Returns the nonempty parts of the range that are outside `excluded`, in ascending order.
    #[doc(hidden)]
    pub fn without(self, excluded: Option<&std::ops::Range<Bytes>>) -> Vec<Self> {
        let mut parts = match excluded {
            None => vec![self],
            Some(excluded) => vec![self.clone().ending_before(&excluded.start), self.starting_at(&excluded.end)],
        };
        parts.retain(|part| !part.is_empty());
        parts
    }
}

/// Returns the smallest key that is greater than all keys starting with `prefix`. Returns `None` if `prefix` is empty
/// or consists only of `0xff` bytes, because no such key exists then.
fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end.into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates short keys from few bytes, so that they often equal or extend each other.
    fn short_key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0_u8, 1, 0xfe, 0xff]), 0..4)
    }

    proptest! {
        #[test]
        fn prefix_selects_its_keys(prefix in short_key(), key in short_key()) {
            let range = KeyRange::prefix(&prefix);
            prop_assert_eq!(range.contains(&key), key.starts_with(&prefix));
            prop_assert_eq!(range.common_prefix(), &prefix[..]);
        }

        // Grants and the choice of a group rely on this.
        #[test]
        fn every_key_has_the_common_prefix(
            start in short_key(),
            end in prop::option::of(short_key()),
            keys in prop::collection::vec(short_key(), 40),
        ) {
            let range = KeyRange { start: start.into(), end: end.map(Bytes::from) };
            for key in keys.iter().filter(|key| range.contains(key)) {
                prop_assert!(key.starts_with(range.common_prefix()));
            }
        }

        #[test]
        fn rest_of_a_prefix_keeps_the_prefix(prefix in short_key(), suffix in short_key(), reverse: bool) {
            let rest = KeyRange::prefix(&prefix).beyond(&[&prefix[..], &suffix].concat(), reverse);
            prop_assert!(rest.common_prefix().starts_with(&prefix));
        }
    }
}
