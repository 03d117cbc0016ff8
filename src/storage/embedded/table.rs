//! A compact ordered map from keys to record locations and headers: the index of one bucket.
//!
//! Rows are packed in key order into small pages, and each page is one allocation of about its size. A B-tree finds the
//! page and a linear scan finds the row. One B-tree entry per key would take more memory: tree nodes have unused
//! slots, and each key and header would need its own pointer and allocation.
//!
//! A row holds the key's length (2 bytes), the header's length (2 bytes), the key, the location and the header.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use smallvec::SmallVec;

use crate::prefetch::prefetch;

/// A page that grows beyond this many bytes is split, unless it has only one row.
const PAGE_MAX: usize = 2048;
const ROW_PREFIX_LEN: usize = 4;
/// The bytes that a page takes in the B-tree, including the unused slots of tree nodes.
const PAGE_OVERHEAD: usize = 128;

/// A namespaced key. Short keys are stored inline, which saves a cache miss for each comparison in the B-tree.
pub(super) type Key = SmallVec<[u8; 40]>;
/// The encoded location of a record, which the table does not interpret.
pub(super) type EncodedLocation = [u8; 20];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Row<'a> {
    pub(super) key: &'a [u8],
    pub(super) location: &'a EncodedLocation,
    pub(super) header: &'a [u8],
}

#[derive(Clone, Default)]
pub(super) struct Table {
    /// The pages, indexed by the lower bound of their keys. The lower bound of the first page is the empty key.
    pages: BTreeMap<Key, Vec<u8>>,
    len: usize,
    /// The total capacity of the pages.
    bytes: usize,
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Estimates the memory in use.
    pub(super) fn memory_bytes(&self) -> u64 {
        (self.bytes + self.pages.len() * PAGE_OVERHEAD) as u64
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Row<'_>> {
        let (_, page) = self.pages.range::<[u8], _>(up_to(key)).next_back()?;
        seek(page, key).1
    }

    /// Iterates over the rows from `start` on, in key order.
    pub(super) fn rows_from<'a>(&'a self, start: Bound<&'a [u8]>) -> impl Iterator<Item = Row<'a>> {
        let (Bound::Included(key) | Bound::Excluded(key)) = start else { return self.rows_from(Bound::Included(&[])) };
        let first = self.pages.range::<[u8], _>(up_to(key)).next_back().map_or(key, |(bound, _)| &bound[..]);
        let pages = self.pages.range::<[u8], _>((Bound::Included(first), Bound::Unbounded));
        let is_before = move |row: &Row<'_>| row.key < key || Bound::Excluded(row.key) == start;
        pages.flat_map(|(_, page)| rows(page)).skip_while(is_before)
    }

    /// Iterates over the rows below `end`, in descending order.
    pub(super) fn rows_before<'a>(&'a self, end: Option<&'a [u8]>) -> impl Iterator<Item = Row<'a>> {
        let pages = self.pages.range::<[u8], _>((Bound::Unbounded, end.map_or(Bound::Unbounded, Bound::Excluded)));
        pages.rev().flat_map(move |(_, page)| {
            let below: Vec<Row<'a>> = rows(page).take_while(|row| end.is_none_or(|end| row.key < end)).collect();
            below.into_iter().rev()
        })
    }

    /// Inserts or replaces a row, and returns the previous location. Key and header must be shorter than 64 KiB.
    pub(super) fn insert(&mut self, row: Row<'_>) -> Option<EncodedLocation> {
        let Some((_, page)) = self.pages.range_mut::<[u8], _>(up_to(row.key)).next_back() else {
            self.pages.insert(Key::new(), Vec::new());
            return self.insert(row);
        };

        let (span, old) = seek(page, row.key);
        let old = old.map(|old| *old.location);
        let length = |bytes: &[u8]| u16::try_from(bytes.len()).expect("frames limit keys and headers").to_le_bytes();
        self.bytes -= page.capacity();
        splice(page, span, &[&length(row.key), &length(row.header), row.key, row.location, row.header]);
        let split_off = split(page);
        self.bytes += page.capacity();

        if let Some((bound, upper_half)) = split_off {
            self.bytes += upper_half.capacity();
            self.pages.insert(bound, upper_half);
        }
        self.len += usize::from(old.is_none());
        old
    }

    /// Removes a row and returns its location.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<EncodedLocation> {
        let mut pages = self.pages.range_mut::<[u8], _>(up_to(key));
        let (bound, page) = pages.next_back()?;
        let (span, old) = seek(page, key);
        let old = *old?.location;
        self.len -= 1;
        self.bytes -= page.capacity();
        splice(page, span, &[]);

        // Merge with the previous page only if this page is empty or the result is at most half full. A fuller page
        // would be split again after a few inserts.
        if let Some((_, previous)) = pages.next_back()
            && (page.is_empty() || previous.len() + page.len() <= PAGE_MAX / 2)
        {
            self.bytes -= previous.capacity();
            let end = previous.len();
            splice(previous, end..end, &[page]);
            self.bytes += previous.capacity();
            let bound = bound.clone();
            self.pages.remove(&bound);
        } else {
            self.bytes += page.capacity();
        }
        Some(old)
    }
}

impl Row<'_> {
    fn bytes(&self) -> usize {
        ROW_PREFIX_LEN + self.key.len() + self.location.len() + self.header.len()
    }
}

fn up_to(key: &[u8]) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (Bound::Unbounded, Bound::Included(key))
}

fn rows(mut page: &[u8]) -> impl Iterator<Item = Row<'_>> {
    std::iter::from_fn(move || {
        let (&[k0, k1, h0, h1], rest) = page.split_first_chunk::<ROW_PREFIX_LEN>()?;
        let (key, rest) = rest.split_at_checked(u16::from_le_bytes([k0, k1]).into())?;
        let (location, rest) = rest.split_first_chunk()?;
        let (header, rest) = rest.split_at_checked(u16::from_le_bytes([h0, h1]).into())?;
        page = rest;
        Some(Row { key, location, header })
    })
}

/// Returns the row with this key and its byte range, or the empty range at which the row would be inserted.
fn seek<'a>(page: &'a [u8], key: &[u8]) -> (Range<usize>, Option<Row<'a>>) {
    prefetch(page);
    let mut offset = 0;
    for row in rows(page) {
        match row.key.cmp(key) {
            Ordering::Less => offset += row.bytes(),
            Ordering::Equal => return (offset..offset + row.bytes(), Some(row)),
            Ordering::Greater => break,
        }
    }
    (offset..offset, None)
}

/// Replaces the bytes in `span` with the concatenated `parts`. The page is reallocated only if its size class changes.
fn splice(page: &mut Vec<u8>, span: Range<usize>, parts: &[&[u8]]) {
    let inserted: usize = parts.iter().map(|part| part.len()).sum();
    let (old_len, new_len) = (page.len(), page.len() - span.len() + inserted);
    if size_class(new_len) != page.capacity() {
        let mut copy = Vec::with_capacity(size_class(new_len));
        copy.extend_from_slice(&page[..span.start]);
        parts.iter().for_each(|part| copy.extend_from_slice(part));
        copy.extend_from_slice(&page[span.end..]);
        *page = copy;
        return;
    }

    if new_len != old_len {
        page.resize(old_len.max(new_len), 0);
        page.copy_within(span.end..old_len, span.start + inserted);
        page.truncate(new_len);
    }
    let mut offset = span.start;
    for part in parts {
        page[offset..offset + part.len()].copy_from_slice(part);
        offset += part.len();
    }
}

/// Rounds a length up to one of four sizes per power of two. The program's allocator, mimalloc, rounds in the same
/// way, so the spare capacity costs no memory.
fn size_class(length: usize) -> usize {
    length.next_multiple_of((length.next_power_of_two() / 8).max(8))
}

/// Splits the upper half off an overfull page, and returns it with its lower bound.
fn split(page: &mut Vec<u8>) -> Option<(Key, Vec<u8>)> {
    if page.len() <= PAGE_MAX {
        return None;
    }

    let mut offset = 0;
    let (lower, upper) = rows(page).zip(rows(page).skip(1)).find(|(lower, upper)| {
        offset += lower.bytes();
        offset + upper.bytes() > page.len() / 2
    })?;
    // Use the shortest key prefix that separates the halves as the bound, because a short `Key` needs no allocation.
    let shared = lower.key.iter().zip(upper.key).take_while(|(lower, upper)| lower == upper).count();
    let (bound, mut upper_half) = (Key::from_slice(&upper.key[..=shared]), Vec::new());
    splice(&mut upper_half, 0..0, &[&page[offset..]]);
    splice(page, offset..page.len(), &[]);
    Some((bound, upper_half))
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    // Keys come from a small alphabet, so that many are prefixes of each other. The table grows and then drains.
    #[test]
    fn behaves_like_an_ordered_map() {
        let mut rng = StdRng::seed_from_u64(1);
        let (mut table, mut model) = (Table::default(), BTreeMap::<Vec<u8>, (EncodedLocation, Vec<u8>)>::new());
        for step in 0..20_000 {
            let key: Vec<u8> = (0..rng.random_range(1..7)).map(|_| [0, 7, 255][rng.random_range(0..3)]).collect();
            if rng.random_bool(if step < 10_000 { 0.7 } else { 0.05 }) {
                let length = if rng.random_bool(0.02) { 4_080 } else { 16 * rng.random_range(0..6) };
                let (location, header): (EncodedLocation, _) = (rng.random(), vec![rng.random(); length]);
                let old = table.insert(Row { key: &key, location: &location, header: &header });
                assert_eq!(old, model.insert(key.clone(), (location, header)).map(|old| old.0));
            } else {
                assert_eq!(table.remove(&key), model.remove(&key).map(|old| old.0));
            }

            let expected = |start| {
                let range = model.range::<[u8], _>((start, Bound::Unbounded));
                range.map(|(key, (location, header))| Row { key, location, header })
            };
            assert_eq!(table.len(), model.len());
            assert_eq!(table.bytes, table.pages.values().map(Vec::capacity).sum::<usize>());
            assert_eq!(table.get(&key), expected(Bound::Included(&key[..])).next().filter(|row| row.key == key));
            let count = if step % 1_000 == 0 { usize::MAX } else { 3 };
            for start in [Bound::Included(&key[..]), Bound::Excluded(&key[..]), Bound::Unbounded] {
                assert!(table.rows_from(start).take(count).eq(expected(start).take(count)), "step {step}");
            }
            for end in [Some(&key[..]), None] {
                let below = model.range::<[u8], _>((Bound::Unbounded, end.map_or(Bound::Unbounded, Bound::Excluded)));
                let keys = table.rows_before(end).map(|row| row.key);
                assert!(keys.take(count).eq(below.rev().map(|(key, _)| &key[..]).take(count)), "step {step}");
            }
        }
    }

    #[test]
    fn pages_are_split_and_merged() {
        let mut table = Table::default();
        // Multiplying by an odd number permutes the keys.
        let key = |number: u32| number.wrapping_mul(0x9e37_79b1).to_be_bytes();
        for number in 0..10_000 {
            table.insert(Row { key: &key(number), location: &[0; 20], header: &[0; 64] });
        }
        assert!(table.pages.values().all(|page| page.len() <= PAGE_MAX));
        assert!(table.pages.len() < 1_000, "{}", table.pages.len());

        for number in 500..10_000 {
            table.remove(&key(number));
        }
        assert!(table.pages.len() < 150, "{}", table.pages.len());
    }
}
