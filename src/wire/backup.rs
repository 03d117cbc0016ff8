//! Backup and restore messages. They carry whole records, merged from a quorum of each key's owners. Only
//! administrators may send them.

use dynamomini_model::types::{Consistency, Namespace};
use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::data::ScanCursor;
use crate::load::LoadStep;
use crate::replica::Fetched;

/// A backup or restore request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum BackupRequest {
    /// Return the node's lineage ID, which identifies the cluster that the node's store belongs to. A restore uses it
    /// to recognize the cluster that a backup came from. If the store has no lineage ID yet and the request contains an
    /// ID, the store adopts that ID.
    Lineage(Option<u128>),
    /// Read a page of a namespace, including tombstones and expired values.
    Page(RecordsPageRequest),
    /// Read the records of specific keys.
    Read(ReadRequest),
    /// Merge records into the cluster.
    Merge(MergeRequest),
    /// Start a snapshot of an atomic namespace.
    StartSnapshot(Namespace),
    /// Like `Page`, in the snapshot with this number. Deleted keys are left out.
    SnapshotPage(u64, RecordsPageRequest),
    /// Like `Read`, in the snapshot with this number.
    SnapshotRead(u64, ReadRequest),
    /// End the snapshot with this number.
    EndSnapshot(Namespace, u64),
    /// Acquire a lease for a restore or an import into an atomic namespace.
    AcquireLease(Namespace),
    /// Take a step under the lease with this number.
    Load(Namespace, u64, LoadStep),
    /// Delete one page of the data that the restore with this lease replaces, from the cursor on.
    Clear(Namespace, u64, Option<ScanCursor>),
    /// Return the sum of the checksums of the records in each bucket.
    Checksums(ChecksumsRequest),
}

/// A request for the sums by which an incremental backup recognizes the buckets that have not changed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ChecksumsRequest {
    /// The namespace of the records.
    pub namespace: Namespace,
    /// As in [`RecordsPageRequest`].
    pub r: Option<Consistency>,
    /// The number of the snapshot that the backup reads, if the namespace is atomic.
    pub snapshot: Option<u64>,
}

/// A request for a page of whole records.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RecordsPageRequest {
    /// The namespace of the keys.
    pub namespace: Namespace,
    /// The cursor returned with the previous page, or `None` for the first page.
    pub cursor: Option<ScanCursor>,
    /// The number of replicas that must respond for each partition. Defaults to at least a majority.
    pub r: Option<Consistency>,
    /// Whether to return digests instead of records.
    pub digest_only: bool,
}

/// A request for the records of specific keys.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReadRequest {
    /// The namespace of the keys.
    pub namespace: Namespace,
    /// The keys, at most [`dynamomini_common::limits::BATCH_KEYS_MAX`].
    pub keys: Vec<Blob>,
    /// As in [`RecordsPageRequest`].
    pub r: Option<Consistency>,
}

/// A request to merge records into the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MergeRequest {
    /// The namespace of the keys.
    pub namespace: Namespace,
    /// Keys with their records, encoded for this cluster; at most [`dynamomini_common::limits::RESTORED_RECORDS_MAX`].
    pub items: Vec<(Blob, Blob)>,
    /// The number of replicas that must store each record. Defaults to the namespace's W.
    pub w: Option<Consistency>,
    /// Whether the backup was taken from this cluster. If so, versions that the cluster has since deleted and
    /// garbage-collected are skipped.
    pub is_same_cluster: bool,
}

/// The reply to a backup request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum BackupReply {
    /// The lineage of the node's store.
    Lineage(Option<u128>),
    /// A page of records, ordered by bucket and then by key.
    Page {
        /// The keys with their records or digests.
        items: Vec<(Blob, Fetched)>,
        /// The cursor for the next page, or `None` at the end.
        next: Option<ScanCursor>,
    },
    /// The requested records, in request order. If they do not all fit in one reply, the records of the last keys are
    /// left out. At least one record is always returned.
    Read(Vec<Fetched>),
    /// All records were merged, except for those that were skipped.
    Merged {
        /// The number of records whose values were not restored, because the cluster has deleted them.
        skipped: u32,
    },
    /// The number of the snapshot that has started or ended.
    Snapshot(u64),
    /// The number of the lease that was acquired, or under which a step was taken.
    Lease(u64),
    /// The cursor of the next page to delete, or `None` at the end.
    Cleared(Option<ScanCursor>),
    /// The wrapping sum of the stored checksums in each bucket, in order. It is `None` unless a quorum agrees on it.
    Checksums(Vec<Option<u64>>),
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::Bucket;

    use super::*;
    use crate::golden::hex;

    #[test]
    fn encoding_is_stable() {
        let namespace = Namespace::new("n").unwrap();
        assert_eq!(hex(&BackupRequest::Lineage(Some(300))), "0001ac02");
        let cursor = Some(ScanCursor { bucket: Bucket(5), after: Some(Blob::copy(b"k")) });
        let page =
            RecordsPageRequest { namespace: namespace.clone(), cursor: cursor.clone(), r: None, digest_only: true };
        assert_eq!(hex(&BackupRequest::Page(page)), "01016e010501016b0001");
        let read = ReadRequest { namespace: namespace.clone(), keys: vec![Blob::copy(b"k")], r: None };
        assert_eq!(hex(&BackupRequest::Read(read)), "02016e01016b00");
        assert_eq!(hex(&BackupRequest::AcquireLease(namespace.clone())), "08016e");
        assert_eq!(hex(&BackupRequest::Load(namespace.clone(), 7, LoadStep::Release)), "09016e0706");
        assert_eq!(hex(&BackupRequest::Clear(namespace.clone(), 7, None)), "0a016e0700");
        let checksums = ChecksumsRequest { namespace: namespace.clone(), r: None, snapshot: Some(7) };
        assert_eq!(hex(&BackupRequest::Checksums(checksums)), "0b016e000107");
        assert_eq!(hex(&BackupReply::Checksums(vec![None, Some(7)])), "0702000107");
        let items = vec![(Blob::copy(b"k"), Blob::copy(b"r"))];
        let merge = MergeRequest { namespace, items, w: None, is_same_cluster: true };
        assert_eq!(hex(&BackupRequest::Merge(merge)), "03016e01016b01720001");
        assert_eq!(hex(&BackupReply::Lineage(None)), "0000");
        let items = vec![(Blob::copy(b"k"), Fetched::Digest(1))];
        assert_eq!(hex(&BackupReply::Page { items, next: cursor }), "0101016b0201010501016b");
        assert_eq!(hex(&BackupReply::Read(vec![Fetched::Missing])), "020100");
        assert_eq!(hex(&BackupReply::Merged { skipped: 7 }), "0307");
    }
}
