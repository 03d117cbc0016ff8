//! Rescans one partition page by page to build or verify its trees, concurrently with writes.
//!
//! No lock is held while a page is read, so the page may show a record before or after a concurrent write. For keys
//! written meanwhile, the state reported to the forest overrides the page. Each page is therefore exact at the moment
//! the forest takes it. Later writes to keys that the scan has passed are applied to the new trees as well.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::common::limits;
use crate::model::types::{Copies, PartitionId};
use crate::replication::merkle::forest::{Forest, Rescan};
use crate::replication::merkle::tree::Tree;

/// A record on a page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScannedRecord {
    /// The record's namespaced key.
    pub key: Bytes,
    /// The replica count of the record's namespace.
    pub copies: Copies,
    /// The record's digest, or `None` if it is unreadable. An unreadable record counts as missing, so that anti-entropy
    /// fetches it from another owner.
    pub digest: Option<u64>,
}

/// Identifies the next page to read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageCursor {
    pub partition: PartitionId,
    /// The page starts after this key, or at the start of the partition if `None`.
    pub after: Option<Bytes>,
    serial: u64,
}

/// The result of processing a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScanProgress {
    /// More pages follow.
    More,
    /// The scan is complete, and the partition now has trees.
    Built,
    /// The scan is complete, and the existing trees were correct.
    Verified,
    /// The scan is complete, and the existing trees were incorrect and have been replaced.
    Corrected,
    /// The page was discarded, because the partition was invalidated or too many keys were written during the read.
    Stale,
}

impl Forest {
    /// Returns the partition that is being scanned.
    pub fn scanned_partition(&self) -> Option<PartitionId> {
        self.check.as_ref().map(|check| check.partition)
    }

    /// Starts scanning a partition from its first key, and abandons any scan in progress.
    pub fn begin_scan(&mut self, partition: PartitionId) {
        let trees = BTreeMap::new();
        self.check = Some(Rescan { partition, serial: 0, covered: None, trees, written: None });
    }

    /// Returns the next page to read, and starts tracking concurrent writes. Pass the page to [`Forest::take_page`].
    pub fn next_page(&mut self) -> Option<PageCursor> {
        self.serial += 1;
        let check = self.check.as_mut()?;
        check.serial = self.serial;
        check.written = Some(BTreeMap::new());
        for change in self.pending.values().flatten() {
            check.announce(change);
        }
        Some(PageCursor { partition: check.partition, after: check.covered.clone(), serial: self.serial })
    }

    /// Adds a page to the new trees. The page must have been read after [`Forest::next_page`] returned `cursor`.
    /// `items` must be in key order, and `more` indicates whether further pages follow.
    pub fn take_page(&mut self, cursor: &PageCursor, items: Vec<ScannedRecord>, more: bool) -> ScanProgress {
        let Some(mut check) = self.check.take_if(|check| check.serial == cursor.serial) else {
            return ScanProgress::Stale;
        };
        let mut written = check.written.take().unwrap_or_default();
        let last = items.last().map(|item| item.key.clone());
        if written.len() > limits::TREE_WRITTEN_MAX || (more && last.is_none()) {
            return ScanProgress::Stale;
        }

        if more && let Some(last) = &last {
            written.retain(|key, _| key <= last);
        }
        let unwritten = items.into_iter().filter(|item| !written.contains_key(&item.key));
        let read: Vec<(Bytes, Copies, Option<u64>)> =
            unwritten.map(|item| (item.key, item.copies, item.digest)).collect();
        let written = written.into_iter().map(|(key, (copies, digest))| (key, copies, digest));

        for (key, copies, digest) in read.into_iter().chain(written) {
            let Some(digest) = digest else { continue };
            let (tree_key, item) = self.item(&key, digest);
            check.trees.entry(copies).or_insert_with(|| Tree::new(self.shape)).add(tree_key, item);
        }

        if more {
            check.covered = last;
            self.check = Some(check);
            return ScanProgress::More;
        }
        self.finish(check)
    }

    fn finish(&mut self, check: Rescan) -> ScanProgress {
        let mut trees = check.trees;
        trees.retain(|_, tree| tree.root() != 0 || tree.records() != 0);
        let Some(live) = self.entry(check.partition) else { return ScanProgress::Stale };
        if let Some(live) = live {
            live.retain(|_, tree| tree.root() != 0 || tree.records() != 0);
        }

        let page = match live {
            None => ScanProgress::Built,
            Some(live) if *live == trees => ScanProgress::Verified,
            Some(_) => ScanProgress::Corrected,
        };
        *live = Some(trees);
        page
    }
}
