//! The messages of backups: whole records, as a quorum of their owners holds them, read page by page and brought back.
//! Only administrators send them.

use serde::{Deserialize, Serialize};

use crate::types::{Consistency, Namespace};
use crate::wire::blob::Blob;
use crate::wire::rpc::{Fetched, ScanCursor};

/// What is asked for a backup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum BackupRequest {
    /// The number by which the node's storage knows its cluster. Where it knows none, it keeps this one, if any is
    /// given.
    Lineage(Option<u128>),
    /// A page of a namespace, tombstones and expired values included.
    Page(RecordsPageRequest),
    /// The records of some keys.
    Read(ReadRequest),
    /// Merge records into the cluster.
    Merge(MergeRequest),
}

/// Asks for a page of whole records.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RecordsPageRequest {
    /// Where the keys live.
    pub namespace: Namespace,
    /// Where the previous page ended; `None` for the first.
    pub cursor: Option<ScanCursor>,
    /// Replicas that must answer for each partition; a majority at least when absent.
    pub r: Option<Consistency>,
    /// Whether only the digests are wanted.
    pub digest_only: bool,
}

/// Asks for the records of some keys.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReadRequest {
    /// Where the keys live.
    pub namespace: Namespace,
    /// The keys, at most [`crate::limits::BATCH_KEYS_MAX`].
    pub keys: Vec<Blob>,
    /// As in [`RecordsPageRequest`].
    pub r: Option<Consistency>,
}

/// Asks to merge records into the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MergeRequest {
    /// Where the keys live.
    pub namespace: Namespace,
    /// Keys with their records, encoded for this cluster; at most [`crate::limits::RESTORED_RECORDS_MAX`].
    pub items: Vec<(Blob, Blob)>,
    /// Replicas that must hold each record; the namespace's W when absent.
    pub w: Option<Consistency>,
    /// Whether the records were read from this cluster: what it has deleted since, and forgotten, is left out then.
    pub returns: bool,
}

/// What is answered.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum BackupReply {
    /// The number by which the storage knows its cluster.
    Lineage(Option<u128>),
    /// A page: keys with what is held of them, in the order of buckets, then keys; and where to go on, `None` at the
    /// end.
    Page {
        /// The keys.
        items: Vec<(Blob, Fetched)>,
        /// Where the next page begins.
        next: Option<ScanCursor>,
    },
    /// What is held of the first of the keys: as many as fit an answer, at least one.
    Read(Vec<Fetched>),
    /// All records are merged, but for so many that were left out.
    Merged {
        /// Records of which nothing was left after what had been deleted.
        left_out: u32,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Bucket;
    use crate::wire::golden::hex;

    #[test]
    fn messages_are_pinned_because_other_versions_read_them() {
        let namespace = Namespace::new("n").unwrap();
        assert_eq!(hex(&BackupRequest::Lineage(Some(300))), "0001ac02");
        let cursor = Some(ScanCursor { bucket: Bucket(5), after: Some(Blob::copy(b"k")) });
        let page =
            RecordsPageRequest { namespace: namespace.clone(), cursor: cursor.clone(), r: None, digest_only: true };
        assert_eq!(hex(&BackupRequest::Page(page)), "01016e010501016b0001");
        let read = ReadRequest { namespace: namespace.clone(), keys: vec![Blob::copy(b"k")], r: None };
        assert_eq!(hex(&BackupRequest::Read(read)), "02016e01016b00");
        let items = vec![(Blob::copy(b"k"), Blob::copy(b"r"))];
        let merge = MergeRequest { namespace, items, w: None, returns: true };
        assert_eq!(hex(&BackupRequest::Merge(merge)), "03016e01016b01720001");
        assert_eq!(hex(&BackupReply::Lineage(None)), "0000");
        let items = vec![(Blob::copy(b"k"), Fetched::Digest(1))];
        assert_eq!(hex(&BackupReply::Page { items, next: cursor }), "0101016b0201010501016b");
        assert_eq!(hex(&BackupReply::Read(vec![Fetched::Missing])), "020100");
        assert_eq!(hex(&BackupReply::Merged { left_out: 7 }), "0307");
    }
}
