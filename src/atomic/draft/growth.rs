//! The effect of writes on the usage of a namespace, which its quota limits.

use std::ops::Add;

use dynamomini_replica::quota::QuotaCheck;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;

use super::entry::PartialEntry;

/// The keys and bytes that writes add to a namespace. Both may be negative.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Growth {
    pub(super) keys: i64,
    pub(super) bytes: i64,
}

impl Growth {
    /// Returns the growth from replacing a page of a collection, which does not count as a key.
    pub(super) fn of_page(key: &[u8], old: &PartialEntry, new: Option<&Blob>) -> Self {
        let size = |value: Option<&Blob>| value.map_or(0, |value| (key.len() + value.len()).cast_signed() as i64);
        Self { keys: 0, bytes: size(new) - size(old.entry.value.as_ref()) - old.omitted_bytes.cast_signed() as i64 }
    }

    /// Returns the growth from replacing the value of a user's key.
    pub(super) fn of_key(key: &[u8], old: &PartialEntry, new: Option<&Blob>, quota: Option<&QuotaCheck>) -> Self {
        let old_value = old.entry.value.as_ref();
        let mut bytes = Self::of_page(key, old, new).bytes;
        // The stored pages of a collection count for as long as a key refers to them.
        if let Some(quota) = quota {
            let pages = |value: Option<&Blob>| value.map_or(0, |value| quota.referenced_bytes(value));
            bytes += pages(new).cast_signed() - pages(old_value).cast_signed();
        }
        Self { keys: i64::from(new.is_some()) - i64::from(old_value.is_some()), bytes }
    }

    pub(super) fn adds_data(self) -> bool {
        self.keys > 0 || self.bytes > 0
    }

    pub(super) fn frees_data(self) -> bool {
        self.keys < 0 || self.bytes < 0
    }

    /// Checks that the namespace has room for this growth. `earlier` is that of the batch's earlier transactions, which
    /// the node's counts do not include. A write that adds nothing always fits.
    pub(super) fn check(self, earlier: Self, quota: &QuotaCheck) -> Result<(), ServeError> {
        let total = |own: i64, earlier: i64| if own > 0 { u64::try_from(own + earlier).unwrap_or(0) } else { 0 };
        quota.admit_growth(total(self.keys, earlier.keys), total(self.bytes, earlier.bytes))
    }
}

impl Add for Growth {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { keys: self.keys + other.keys, bytes: self.bytes + other.bytes }
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_wire::atomic::Entry;

    use super::*;

    #[test]
    fn new_page_adds_bytes_but_no_key() {
        let absent = PartialEntry::default();
        let value = Blob::copy(b"value");
        assert_eq!(Growth::of_key(b"key", &absent, Some(&value), None), Growth { keys: 1, bytes: 8 });
        assert_eq!(Growth::of_page(b"key", &absent, Some(&value)), Growth { keys: 0, bytes: 8 });
    }

    #[test]
    fn delete_frees_the_bytes_that_were_not_loaded() {
        let entry = Entry { value: Some(Blob::copy(b"start")), ..Entry::default() };
        let old = PartialEntry { entry, omitted_bytes: 100 };
        assert_eq!(Growth::of_key(b"key", &old, None, None), Growth { keys: -1, bytes: -108 });
    }
}
