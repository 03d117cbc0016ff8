//! Computes an incremental backup: the keys that changed or disappeared since the previous backup.
//!
//! The cluster and the previous backups list their keys in the same order, so they are compared in one pass. The nodes keep
//! the sum of the checksums in each bucket. If the records of the previous backups have the same sum, the bucket is not
//! read. For the other buckets, the cluster sends only digests, and full records are fetched just for the keys that differ.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_client::Client;
use dynamomini_common::limits;
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, Consistency, Namespace};
use dynamomini_wire::backup::{BackupReply, BackupRequest, ChecksumsRequest, ReadRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc::Fetched;
use tokio::time::Instant;

use crate::manifest::BackupMetadata;
use crate::previous::{PreviousKey, PreviousKeys};
use crate::reader::BackupReader;
use crate::writer::BackupWriter;
use crate::{Entry, KeyPosition, ResumePoint, waiting};

/// The time after which a page is read even if it is unchanged. The request keeps the snapshot of an atomic namespace alive.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The comparison of the cluster with the previous backups.
pub(super) struct Diff {
    previous: PreviousKeys,
    /// The metadata of the new backup.
    metadata: BackupMetadata,
    /// Differences that have not been written yet, in key order.
    pending: Vec<Difference>,
    /// The cluster's sum of checksums in each bucket of the current namespace.
    checksums: Vec<Option<u64>>,
    /// The time of the last response from the cluster.
    responded_at: Instant,
}

/// A key that differs from the previous backups.
struct Difference {
    key: Bytes,
    removed: bool,
}

impl Diff {
    pub(super) fn new(previous: BackupReader, metadata: BackupMetadata) -> Self {
        let previous = PreviousKeys::new(previous, &metadata);
        Self { previous, metadata, pending: Vec::new(), checksums: Vec::new(), responded_at: Instant::now() }
    }

    /// Requests the checksums of the next namespace. Without them, as from nodes of the previous release, every key is
    /// compared.
    pub(super) async fn begin_namespace(&mut self, fetcher: &RecordFetcher<'_>) {
        let RecordFetcher { client, namespace, r, node_index, snapshot } = *fetcher;
        let request = BackupRequest::Checksums(ChecksumsRequest { namespace: namespace.clone(), r, snapshot });
        self.checksums = match waiting::explain_delay(client, client.try_backup(node_index, &request)).await {
            Ok(BackupReply::Checksums(checksums)) => checksums,
            reply => {
                tracing::info!(%namespace, ?reply, "failed to find the unchanged partitions; will compare every key");
                Vec::new()
            }
        };
        self.responded_at = Instant::now();
    }

    /// Checks whether the cluster has the same records in a bucket as the previous backups, and skips them if so.
    pub(super) fn skip_if_unchanged(&mut self, namespace: &Namespace, bucket: Bucket) -> anyhow::Result<bool> {
        let Some(checksum) = self.checksums.get(bucket.0 as usize).copied().flatten() else { return Ok(false) };
        if self.responded_at.elapsed() >= SILENCE_MAX || self.previous.checksum_of(namespace, bucket)? != Some(checksum)
        {
            return Ok(false);
        }
        self.previous.skip_while(|next| next.namespace == namespace.as_str() && next.bucket == bucket)?;
        Ok(true)
    }

    /// Skips the keys that an interrupted backup has already covered.
    pub(super) fn skip(&mut self, resume: &ResumePoint) -> anyhow::Result<()> {
        self.previous.skip_while(|position| resume.includes(position))
    }

    /// Reads the rest of the previous backups to check them for corruption, because restoring this backup will depend
    /// on all of their data.
    pub(super) fn finish(mut self) -> anyhow::Result<()> {
        self.previous.skip_while(|_| true)
    }

    /// Compares one page of digests with the previous backups, and writes the differences. The page ends at `end`, or
    /// at the end of the namespace if `end` is `None`.
    ///
    /// The previous backups may contain namespaces that have since been dropped. Their keys are skipped, and are not
    /// marked as removed.
    pub(super) async fn compare(
        &mut self,
        fetcher: &RecordFetcher<'_>,
        items: Vec<(Blob, Fetched)>,
        end: Option<&ResumePoint>,
        writer: &mut BackupWriter,
    ) -> anyhow::Result<()> {
        self.responded_at = Instant::now();
        let name = fetcher.namespace.as_str();
        for (key, fetched) in items {
            let storage_key = record::namespaced_key(fetcher.namespace, &key);
            let mut previous_digest = None;
            // Read the previous backups up to this key. The page lists the cluster's keys in order. An earlier key that
            // appears only in the previous backups therefore no longer exists in the cluster.
            if let Some(current) = self.metadata.position_of(self.previous.hash(), &storage_key) {
                while let Some(PreviousKey { position, digest }) = self.previous.next_if(|next| *next <= current)? {
                    if position == current {
                        previous_digest = digest;
                    } else if position.namespace == name {
                        self.push(fetcher, Difference { key: position.key, removed: true }, writer).await?;
                    }
                }
            }
            let current_digest = if let Fetched::Digest(digest) = fetched { Some(digest) } else { None };
            if current_digest != previous_digest {
                self.push(fetcher, Difference { key: key.0, removed: current_digest.is_none() }, writer).await?;
            }
        }
        // The previous backups may have keys that sort after the page's last item but are still in the key range that
        // the page covers. These keys no longer exist in the cluster either.
        let is_covered = |next: &KeyPosition| match end {
            Some(end) => end.includes(next),
            None => *next.namespace <= *name,
        };
        while let Some(PreviousKey { position, .. }) = self.previous.next_if(is_covered)? {
            if position.namespace == name {
                self.push(fetcher, Difference { key: position.key, removed: true }, writer).await?;
            }
        }
        self.flush(fetcher, writer).await
    }

    async fn push(
        &mut self,
        fetcher: &RecordFetcher<'_>,
        difference: Difference,
        writer: &mut BackupWriter,
    ) -> anyhow::Result<()> {
        self.pending.push(difference);
        if self.pending.len() >= limits::BATCH_KEYS_MAX { self.flush(fetcher, writer).await } else { Ok(()) }
    }

    /// Fetches the current records of the pending keys, and writes them.
    async fn flush(&mut self, fetcher: &RecordFetcher<'_>, writer: &mut BackupWriter) -> anyhow::Result<()> {
        let pending = std::mem::take(&mut self.pending);
        let changed = pending
            .iter()
            .filter(|difference| !difference.removed)
            .map(|difference| Blob(difference.key.clone()))
            .collect();
        let mut records = fetcher.read(changed).await?.into_iter();
        for Difference { key, removed } in pending {
            let record = if removed { None } else { records.next().flatten() };
            writer.push(Entry { key: Blob(record::namespaced_key(fetcher.namespace, &key)), record })?;
        }
        Ok(())
    }
}

/// Fetches records from one namespace.
#[derive(Clone, Copy)]
pub(super) struct RecordFetcher<'a> {
    pub(super) client: &'a Client,
    pub(super) namespace: &'a Namespace,
    pub(super) r: Option<Consistency>,
    /// Selects the node that is tried first.
    pub(super) node_index: usize,
    /// The number of the snapshot to read, if the namespace is atomic.
    pub(super) snapshot: Option<u64>,
}

impl RecordFetcher<'_> {
    /// Returns the records of `keys`, with `None` for keys that no longer exist.
    async fn read(&self, mut keys: Vec<Blob>) -> anyhow::Result<Vec<Option<Blob>>> {
        let mut records = Vec::with_capacity(keys.len());
        while !keys.is_empty() {
            let namespace = self.namespace.clone();
            let r = self.r;
            let read = ReadRequest { namespace, keys: keys.clone(), r };
            let request = match self.snapshot {
                Some(snapshot) => BackupRequest::SnapshotRead(snapshot, read),
                None => BackupRequest::Read(read),
            };
            let fetched = match waiting::explain(self.client, self.client.backup(self.node_index, &request)).await? {
                BackupReply::Read(fetched) if !fetched.is_empty() && fetched.len() <= keys.len() => fetched,
                _ => anyhow::bail!("a node returned keys other than those requested; upgrade the node or this program"),
            };
            keys.drain(..fetched.len());
            records.extend(fetched.into_iter().map(|fetched| match fetched {
                Fetched::Record(record) => Some(record),
                Fetched::Missing | Fetched::Digest(_) | Fetched::Unconfirmed => None,
            }));
        }
        Ok(records)
    }
}
