//! The sizes of the paged collections in one keyspace.
//!
//! The key of a page names its collection, and so does the value of a header. Pages count towards the usage only while a
//! live header refers to their collection. A deleted or expired collection therefore stops counting before its pages are
//! freed.

use std::collections::BTreeMap;

use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::types::PartitionId;
use dynamomini_model::{internal_key, record};

use crate::access_times;
use crate::summary::record::{RecordChange, RecordInfo, quota_bytes};

/// The pages and headers that one partition stores.
#[derive(Debug, Default)]
pub(super) struct Parts {
    /// The size of the pages, by the ID of their collection.
    pages: BTreeMap<u64, u64>,
    /// The live headers, by the hash of their key.
    headers: BTreeMap<u64, Reference>,
    /// A time before which no header expires.
    next_expiry: u64,
}

/// The reference from a header to its collection.
#[derive(Debug, Clone, Copy)]
struct Reference {
    id: u64,
    live_until: u64,
}

/// The collections of all counted partitions.
#[derive(Debug, Default)]
pub(super) struct Collections {
    partitions: BTreeMap<PartitionId, Parts>,
    totals: Totals,
}

#[derive(Debug, Default)]
struct Totals {
    by_id: BTreeMap<u64, Collection>,
    /// The size of the pages of all collections that have a header.
    live_bytes: u64,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Collection {
    page_bytes: u64,
    /// The records of a rename arrive in any order, so two headers can briefly refer to one collection.
    headers: u32,
}

/// Returns the ID of the collection to which a namespaced key belongs, if it is the key of a page or a root.
fn page_owner(key: &[u8]) -> Option<u64> {
    let key = key.get(record::keyspace_of(key)?.len() + 1..)?;
    InternalKey::of(key).filter(|kind| kind.is_user_data())?;
    internal_key::first_number(key)
}

/// Returns the size of a page, or 0 if it is absent or deleted.
fn page_bytes(key: &[u8], page: Option<&RecordInfo>, wall_ms: u64) -> u64 {
    page.filter(|page| page.lifetime.is_live(wall_ms)).map_or(0, |page| quota_bytes(key, page.lifetime))
}

/// Returns the reference that a record holds, if it is a live header.
fn reference(record: Option<&RecordInfo>, wall_ms: u64) -> Option<Reference> {
    let record = record.filter(|record| record.lifetime.is_live(wall_ms))?;
    Some(Reference { id: record.collection?, live_until: record.lifetime.live_until })
}

impl Parts {
    /// Replaces the record under a namespaced key.
    pub(super) fn apply(&mut self, key: &[u8], before: Option<&RecordInfo>, after: Option<&RecordInfo>, wall_ms: u64) {
        if let Some(id) = page_owner(key) {
            self.resize_page(id, page_bytes(key, before, wall_ms), page_bytes(key, after, wall_ms));
        } else {
            self.set_header(key, reference(after, wall_ms));
        }
    }

    fn size_of(&self, id: u64) -> u64 {
        self.pages.get(&id).copied().unwrap_or(0)
    }

    fn resize_page(&mut self, id: u64, old_bytes: u64, new_bytes: u64) {
        // An inexact summary may have missed the page.
        match (self.size_of(id) + new_bytes).saturating_sub(old_bytes) {
            0 => self.pages.remove(&id),
            bytes => self.pages.insert(id, bytes),
        };
    }

    /// Sets the header under a namespaced key, and returns the header that it replaces.
    fn set_header(&mut self, key: &[u8], header: Option<Reference>) -> Option<Reference> {
        let Some(header) = header else { return self.headers.remove(&access_times::hash(key)) };
        self.next_expiry = self.next_expiry.min(header.live_until);
        self.headers.insert(access_times::hash(key), header)
    }
}

impl Totals {
    fn update(&mut self, id: u64, change: impl FnOnce(&mut Collection)) {
        let live_bytes = |collection: Collection| if collection.headers > 0 { collection.page_bytes } else { 0 };
        let collection = self.by_id.entry(id).or_default();
        self.live_bytes -= live_bytes(*collection);
        change(collection);
        self.live_bytes += live_bytes(*collection);
        if *collection == Collection::default() {
            self.by_id.remove(&id);
        }
    }

    fn add(&mut self, parts: &Parts) {
        for (id, bytes) in &parts.pages {
            self.update(*id, |collection| collection.page_bytes += bytes);
        }
        for header in parts.headers.values() {
            self.update(header.id, |collection| collection.headers += 1);
        }
    }

    fn remove(&mut self, parts: &Parts) {
        for (id, bytes) in &parts.pages {
            self.update(*id, |collection| collection.page_bytes -= bytes);
        }
        for header in parts.headers.values() {
            self.update(header.id, |collection| collection.headers -= 1);
        }
    }
}

impl Collections {
    /// Returns the size of the pages of all live collections.
    pub(super) fn live_bytes(&self) -> u64 {
        self.totals.live_bytes
    }

    /// Returns the size of a collection's pages.
    pub(super) fn page_bytes(&self, id: u64) -> u64 {
        self.totals.by_id.get(&id).map_or(0, |collection| collection.page_bytes)
    }

    /// Returns the ID of the collection to which a namespaced key refers.
    pub(super) fn id_of(&self, partition: PartitionId, key: &[u8]) -> Option<u64> {
        Some(self.partitions.get(&partition)?.headers.get(&access_times::hash(key))?.id)
    }

    /// Replaces the parts of a partition with the result of a walk.
    pub(super) fn replace(&mut self, partition: PartitionId, parts: Parts) {
        if let Some(old) = self.partitions.remove(&partition) {
            self.totals.remove(&old);
        }
        if !parts.pages.is_empty() || !parts.headers.is_empty() {
            self.totals.add(&parts);
            self.partitions.insert(partition, parts);
        }
    }

    /// Forgets the partitions that are no longer owned.
    pub(super) fn retain(&mut self, is_owned: impl Fn(PartitionId) -> bool) {
        for (_, parts) in self.partitions.extract_if(.., |partition, _| !is_owned(*partition)) {
            self.totals.remove(&parts);
        }
    }

    /// Applies a stored change.
    pub(super) fn apply(&mut self, partition: PartitionId, change: &RecordChange, wall_ms: u64) {
        let key = &change.key.key;
        if let Some(id) = page_owner(key) {
            let old_bytes = page_bytes(key, change.before.as_ref(), wall_ms);
            self.resize_page(partition, id, old_bytes, page_bytes(key, change.after.as_ref(), wall_ms));
        } else {
            self.set_header(partition, key, reference(change.after.as_ref(), wall_ms));
        }
    }

    fn resize_page(&mut self, partition: PartitionId, id: u64, old_bytes: u64, new_bytes: u64) {
        let parts = self.partitions.entry(partition).or_default();
        let before = parts.size_of(id);
        parts.resize_page(id, old_bytes, new_bytes);
        let after = parts.size_of(id);
        self.totals.update(id, |collection| collection.page_bytes = collection.page_bytes - before + after);
    }

    fn set_header(&mut self, partition: PartitionId, key: &[u8], header: Option<Reference>) {
        if let Some(header) = header {
            self.totals.update(header.id, |collection| collection.headers += 1);
            self.partitions.entry(partition).or_default();
        }
        if let Some(old) = self.partitions.get_mut(&partition).and_then(|parts| parts.set_header(key, header)) {
            self.totals.update(old.id, |collection| collection.headers -= 1);
        }
    }

    /// Forgets the headers in a partition that have expired.
    pub(super) fn expire(&mut self, partition: PartitionId, wall_ms: u64) {
        let Some(parts) = self.partitions.get_mut(&partition).filter(|parts| parts.next_expiry <= wall_ms) else {
            return;
        };
        for (_, header) in parts.headers.extract_if(.., |_, header| header.live_until <= wall_ms) {
            self.totals.update(header.id, |collection| collection.headers -= 1);
        }
        parts.next_expiry = parts.headers.values().map(|header| header.live_until).min().unwrap_or(u64::MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_count_while_a_header_refers_to_them() {
        let [first, second] = [PartitionId(0), PartitionId(1)];
        let header = Some(Reference { id: 7, live_until: 1_000 });
        let mut collections = Collections::default();
        collections.resize_page(first, 7, 0, 100);
        collections.resize_page(second, 7, 0, 20);
        assert_eq!((collections.live_bytes(), collections.page_bytes(7)), (0, 120));

        // The collection is renamed.
        collections.set_header(first, b"old", header);
        collections.set_header(second, b"new", header);
        assert_eq!(collections.live_bytes(), 120);
        collections.set_header(first, b"old", None);
        assert_eq!(collections.live_bytes(), 120);

        let mut scanned = Parts::default();
        scanned.resize_page(7, 0, 50);
        collections.replace(first, scanned);
        collections.expire(second, 999);
        assert_eq!(collections.live_bytes(), 70);
        collections.expire(second, 1_000);
        assert_eq!(collections.live_bytes(), 0);

        collections.resize_page(first, 7, 60, 0);
        collections.retain(|partition| partition == first);
        assert!(collections.totals.by_id.is_empty());
    }
}
