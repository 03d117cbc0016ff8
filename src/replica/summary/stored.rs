//! The sums over all records of one keyspace in one partition, whether or not they are live. This module is pure.

use dynamomini_model::capacity::DataSize;
use dynamomini_model::record;

use crate::garbage::NEVER;
use crate::summary::record::RecordInfo;

/// The sums over a set of records.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StoredTotals {
    pub(super) size: DataSize,
    /// The number of records that expire or have expired, and that no client has deleted.
    pub(super) expiring: u64,
    /// The sum of the checksums of all records.
    checksums: u64,
    /// The part of that sum that is bookkeeping if the namespace is atomic.
    bookkeeping_checksums: u64,
}

impl StoredTotals {
    pub(super) fn add(&mut self, key: &[u8], info: &RecordInfo) {
        self.size = self.size + stored_size(key, info);
        self.expiring += u64::from(is_expiring(info));
        self.add_checksum(key, info.checksum);
    }

    /// Subtracts a record. An inexact summary may never have added it.
    pub(super) fn remove(&mut self, key: &[u8], info: &RecordInfo) {
        let size = stored_size(key, info);
        self.size.keys = self.size.keys.saturating_sub(size.keys);
        self.size.metadata_bytes = self.size.metadata_bytes.saturating_sub(size.metadata_bytes);
        self.size.value_bytes = self.size.value_bytes.saturating_sub(size.value_bytes);
        self.expiring = self.expiring.saturating_sub(u64::from(is_expiring(info)));
        self.add_checksum(key, info.checksum.wrapping_neg());
    }

    fn add_checksum(&mut self, key: &[u8], checksum: u64) {
        self.checksums = self.checksums.wrapping_add(checksum);
        if record::internal_kind(key).is_some_and(|kind| !kind.is_user_data()) {
            self.bookkeeping_checksums = self.bookkeeping_checksums.wrapping_add(checksum);
        }
    }

    /// Returns the sum of the checksums of the records that hold the user's data, including tombstones.
    pub(super) fn checksum(&self, has_internal_keys: bool) -> u64 {
        let excluded = if has_internal_keys { self.bookkeeping_checksums } else { 0 };
        self.checksums.wrapping_sub(excluded)
    }
}

fn is_expiring(info: &RecordInfo) -> bool {
    !info.lifetime.has_delete && info.lifetime.live_until != NEVER
}

pub(super) fn stored_size(key: &[u8], info: &RecordInfo) -> DataSize {
    DataSize {
        keys: 1,
        metadata_bytes: (key.len() + info.header_bytes) as u64,
        value_bytes: info.lifetime.value_bytes as u64,
    }
}
