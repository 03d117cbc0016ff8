//! The properties of a record that a summary adds up.

use bytes::Bytes;
use dynamomini_collections::Header;
use dynamomini_model::record;
use dynamomini_model::record::{Lifetime, Outline};
use dynamomini_model::types::ConflictPolicy;
use dynamomini_model::version::Version;
use dynamomini_storage::StorageKey;

use crate::garbage::NEVER;

/// The properties of one stored record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecordInfo {
    pub lifetime: Lifetime,
    pub(super) header_bytes: usize,
    pub(super) checksum: u64,
    /// The time until which the newest version is live.
    pub(super) newest_until: u64,
    /// The record's digest if it has siblings, and otherwise zero. Different sets of siblings can supersede each other's
    /// values, so replicas agree on such a key only if their records are equal.
    pub(super) siblings_digest: u64,
    /// The ID of the paged collection whose header the record holds. It is known only if the value was read.
    pub(super) collection: Option<u64>,
}

impl RecordInfo {
    /// Returns the properties of a record, given at least its header. Returns `None` if the header is unreadable.
    pub(crate) fn of(record: &Bytes) -> Option<Self> {
        let Outline { lifetime, header_bytes, versions } = record::outline(record)?;
        let checksum = record::stored_checksum(record)?;
        let mut info = Self { lifetime, header_bytes, checksum, newest_until: lifetime.live_until, ..Self::default() };
        if versions > 1 && !record::is_stripped(record) {
            let until = |version: &Version| version.value.as_ref().map_or(0, |_| version.expires_at.unwrap_or(NEVER));
            info.newest_until = record::decode_header(record).ok()?.latest(0).map_or(0, until);
            info.siblings_digest = record::digest(record).unwrap_or(0);
        }
        if may_be_collection(lifetime) {
            info.collection = Header::decode(&record[header_bytes..]).map(|header| header.id);
        }
        Some(info)
    }

    /// Returns the time until which a reader finds the key.
    pub(super) fn visible_until(&self, conflict: ConflictPolicy) -> u64 {
        match conflict {
            ConflictPolicy::LastWriteWins => self.newest_until,
            ConflictPolicy::Siblings => self.lifetime.live_until,
        }
    }
}

/// The change that a write batch makes to one record. An absent record is `None`.
#[derive(Debug, Clone)]
pub(crate) struct RecordChange {
    pub(crate) key: StorageKey,
    pub(crate) before: Option<RecordInfo>,
    pub(crate) after: Option<RecordInfo>,
    /// Whether the old record was unreadable, so that `before` does not describe it.
    pub(crate) replaces_unreadable: bool,
}

/// Checks whether a record's value has the size of a paged collection's header.
pub fn may_be_collection(lifetime: Lifetime) -> bool {
    lifetime.value_bytes == Header::ENCODED_LEN
}

/// Returns the length of a namespaced key without its keyspace.
pub fn user_key_len(key: &[u8]) -> usize {
    key.len() - record::keyspace_of(key).map_or(0, |keyspace| keyspace.len() + 1)
}

/// Returns the size that a live record counts for in a quota: that of the user's key and of the values.
pub fn quota_bytes(key: &[u8], lifetime: Lifetime) -> u64 {
    (user_key_len(key) + lifetime.value_bytes) as u64
}
