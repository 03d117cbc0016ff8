//! Hints: "this owner lacks this record", kept beside the data in a bucket of their own; and *bucket hints*, "this
//! owner may lack whatever lies in this bucket", which stand for all hints beyond a target's budget.
//!
//! Neither holds a value: the record itself lies at its ordinary place, also on a node that only stands in. A hint or
//! bucket hint is written in one batch with its record. Who makes which is not decided here.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::model::types::{Bucket, NodeId};
use crate::storage::StorageKey;

const FIXED: usize = 8 + 4;

/// The value of a hint, or of a bucket hint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HintRecord {
    /// Another one after each renewal: the digest of the record then; of a bucket hint, how often it was renewed.
    pub(crate) digest: u64,
    /// When it was made, renewals apart: milliseconds since the Unix epoch.
    pub(crate) made_ms: u64,
}

impl HintRecord {
    /// The stored form.
    pub(crate) fn encode(self) -> Bytes {
        Bytes::from(postcard::to_stdvec(&self).expect("plain numbers always encode into memory"))
    }

    /// Reads the stored form. `None` when it is damaged.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

/// Where it may be kept in mind that a target lacks a record: its hint, and the bucket hint of its bucket.
pub(crate) fn either(target: NodeId, of: &StorageKey) -> [StorageKey; 2] {
    [of, &all_of(of.bucket)].map(|of| storage_key(target, of))
}

/// The place of the hint for this target and record; of the bucket hint, where the record is [`all_of`] a bucket.
pub(crate) fn storage_key(target: NodeId, of: &StorageKey) -> StorageKey {
    let mut key = BytesMut::with_capacity(FIXED + of.key.len());
    key.put_u64(target.0);
    key.put_u32(of.bucket.0);
    key.put_slice(&of.key);
    StorageKey { bucket: Bucket::SYSTEM, key: key.freeze() }
}

/// What a bucket hint speaks of: a key that no record has stands for all of its bucket.
pub(crate) fn all_of(bucket: Bucket) -> StorageKey {
    StorageKey { bucket, key: Bytes::new() }
}

/// Whether this is [`all_of`] a bucket.
pub(crate) fn is_all(of: &StorageKey) -> bool {
    of.key.is_empty()
}

/// Bytes that a hint of this record takes, about.
pub(crate) fn size(of: &StorageKey) -> usize {
    const VALUE: usize = 16;
    FIXED + of.key.len() + VALUE
}

/// What all hints for one target begin with.
pub(crate) fn prefix(target: NodeId) -> [u8; 8] {
    target.0.to_be_bytes()
}

/// Whom the hint at this key is for. `None` when the key is damaged.
pub(crate) fn target(key: &[u8]) -> Option<NodeId> {
    key.first_chunk().map(|prefix| NodeId(u64::from_be_bytes(*prefix)))
}

/// The record that a hint at this key speaks of, or all of a bucket. `None` when the key is damaged.
pub(crate) fn record_key(key: &Bytes) -> Option<StorageKey> {
    let bucket = key.get(8..FIXED)?.try_into().ok().map(u32::from_be_bytes)?;
    Some(StorageKey { bucket: Bucket(bucket), key: key.slice(FIXED..) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_leads_back_to_its_record_and_a_bucket_hint_to_its_bucket() {
        let record = StorageKey { bucket: Bucket(7), key: Bytes::from_static(b"default\0key") };
        let hint = storage_key(NodeId(9), &record);
        assert!(hint.key.starts_with(&prefix(NodeId(9))));
        assert_eq!(target(&hint.key), Some(NodeId(9)));
        assert_eq!(record_key(&hint.key), Some(record));
        assert_eq!(record_key(&Bytes::from_static(b"short")), None);
        let bucket_hint = storage_key(NodeId(9), &all_of(Bucket(7)));
        assert!(
            bucket_hint.key < hint.key
                && record_key(&bucket_hint.key).is_some_and(|of| is_all(&of) && of.bucket == Bucket(7))
        );
    }
}
