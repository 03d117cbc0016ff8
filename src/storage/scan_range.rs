//! The parameters of a scan: the keys that it covers, and the parts of the records that it needs.

use std::ops::Range;

use bytes::Bytes;
use dynamomini_model::key_range::KeyRange;
use dynamomini_model::record;
use dynamomini_model::types::Bucket;

use crate::{StoreError, limits};

/// The keys of a bucket that a scan covers.
#[derive(Debug, Clone, Copy)]
pub struct ScanKeys<'a> {
    pub prefix: &'a [u8],
    /// The exclusive lower bound.
    pub after: Option<&'a [u8]>,
    /// A range that the engine skips without visiting its records.
    pub excluded: Option<&'a Range<Bytes>>,
}

impl<'a> ScanKeys<'a> {
    /// Selects all keys that start with `prefix` and are greater than `after`.
    pub fn new(prefix: &'a [u8], after: Option<&'a [u8]>) -> Self {
        Self { prefix, after, excluded: None }
    }

    /// Returns the selected keys as nonempty intervals in ascending order.
    fn intervals(self) -> Vec<KeyRange> {
        let mut keys = KeyRange::prefix(self.prefix);
        if let Some(after) = self.after {
            keys = keys.starting_after(after);
        }
        keys.without(self.excluded)
    }
}

/// The parts of the records that a scan needs. An engine may return more.
///
/// A header is a prefix of its record, and may include the first bytes of the values. The record's checksum cannot be
/// verified without the rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScanFilter {
    All,
    /// Only the headers of the records that have expired by this time, and all of the other records.
    LiveValues(u64),
    /// Only the headers.
    Headers,
    /// Only the headers of the records that are live at this time.
    LiveHeaders(u64),
}

impl ScanFilter {
    /// Checks whether a header can be returned in place of any record.
    pub(super) fn accepts_all_headers(self) -> bool {
        matches!(self, Self::Headers | Self::LiveHeaders(_))
    }

    /// Checks whether a record's header can be returned in place of the record, which has `length` bytes.
    pub(super) fn accepts_header(self, header: &[u8], length: usize) -> bool {
        let is_expired = |wall_ms| record::lifetime(header).is_some_and(|lifetime| lifetime.is_expired(wall_ms));
        match self {
            _ if header.is_empty() => false,
            Self::LiveValues(wall_ms) => header.len() == length || is_expired(wall_ms),
            _ => self.accepts_all_headers(),
        }
    }
}

/// A request for the first keys of a range in one bucket.
#[derive(Debug, Clone)]
pub(super) struct KeyListing {
    pub(super) bucket: Bucket,
    /// The range, which is not empty.
    pub(super) keys: KeyRange,
    pub(super) reverse: bool,
    pub(super) count: usize,
}

/// The validated parameters of a scan.
#[derive(Debug, Clone)]
pub(super) struct ScanRange {
    pub(super) bucket: Bucket,
    /// The intervals in ascending order. They do not overlap.
    pub(super) intervals: Vec<KeyRange>,
    pub(super) limit: usize,
    pub(super) bytes: usize,
    pub(super) filter: ScanFilter,
}

impl ScanRange {
    pub(super) fn new(
        bucket: Bucket,
        keys: ScanKeys<'_>,
        (limit, bytes): (usize, usize),
        filter: ScanFilter,
    ) -> Result<Self, StoreError> {
        if limit == 0 || limit > limits::SCAN_PAGE_MAX {
            return Err(StoreError::Misuse(format!(
                "the page limit is {limit}, but must be 1 to {}",
                limits::SCAN_PAGE_MAX
            )));
        }
        if keys.prefix.len().max(keys.after.map_or(0, <[u8]>::len)) > limits::STORE_KEY_MAX {
            return Err(StoreError::Misuse("the prefix or cursor exceeds the maximum key length".to_owned()));
        }
        Ok(Self { bucket, intervals: keys.intervals(), limit, bytes, filter })
    }

    /// Selects the first `limit` records of a bucket.
    pub(super) fn first(bucket: Bucket, limit: usize) -> Self {
        let intervals = ScanKeys::new(&[], None).intervals();
        Self { bucket, intervals, limit, bytes: usize::MAX, filter: ScanFilter::All }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates short keys from few bytes, so that they often equal or extend each other.
    fn short_key() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(prop::sample::select(vec![0_u8, 1, 0xff]), 0..4).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn intervals_cover_each_selected_key_once(
            prefix in short_key(),
            after in prop::option::of(short_key()),
            bounds in prop::option::of((short_key(), short_key())),
            keys in prop::collection::vec(short_key(), 40),
        ) {
            let excluded = bounds.map(|(one, other)| one.clone().min(other.clone())..one.max(other));
            let selection = ScanKeys { prefix: &prefix, after: after.as_deref(), excluded: excluded.as_ref() };
            let intervals = selection.intervals();
            for key in keys {
                let is_selected = key.starts_with(&prefix)
                    && after.as_ref().is_none_or(|after| key > *after)
                    && excluded.as_ref().is_none_or(|excluded| !excluded.contains(&key));
                let covering = intervals.iter().filter(|interval| interval.start <= key && interval.ends_after(&key));
                prop_assert_eq!(covering.count(), usize::from(is_selected));
            }
        }
    }
}
