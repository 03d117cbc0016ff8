//! Reads the keys of the backups that an incremental backup builds on, and adds up their checksums in each bucket.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, Namespace};

use crate::reader::BackupReader;
use crate::{BackupMetadata, KeyPosition};

/// The memory of the keys that are read ahead. A bucket with more keys is always compared key by key.
const BUFFER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The memory of such a key, without its bytes.
const KEY_OVERHEAD: usize = 160;

/// A key that has a record in the previous backups.
pub(super) struct PreviousKey {
    pub(super) position: KeyPosition,
    pub(super) digest: Option<u64>,
}

/// The keys of a chain of backups, in order.
pub(super) struct PreviousKeys {
    reader: BackupReader,
    /// The current keyspaces of the namespaces that were created at run time.
    keyspaces: BTreeMap<Namespace, Keyspace>,
    buffer: VecDeque<PreviousKey>,
    buffer_bytes: usize,
    /// The sum of the checksums that the records read so far would have in the cluster, by namespace and bucket.
    checksums: BTreeMap<(String, Bucket), u64>,
}

impl PreviousKeys {
    /// `metadata` is that of the new backup.
    pub(super) fn new(reader: BackupReader, metadata: &BackupMetadata) -> Self {
        let keyspaces = metadata.keyspaces.clone();
        Self { reader, keyspaces, buffer: VecDeque::new(), buffer_bytes: 0, checksums: BTreeMap::new() }
    }

    pub(super) fn hash(&self) -> &ClusterHash {
        &self.reader.hash
    }

    /// Returns the next key if its position meets a condition.
    pub(super) fn next_if(&mut self, is_wanted: impl Fn(&KeyPosition) -> bool) -> anyhow::Result<Option<PreviousKey>> {
        while self.buffer.is_empty() && self.read_ahead()? {}
        let key = self.buffer.pop_front_if(|key| is_wanted(&key.position));
        self.buffer_bytes -= key.as_ref().map_or(0, |key| key.position.key.len() + KEY_OVERHEAD);
        Ok(key)
    }

    /// Skips keys while their positions meet a condition.
    pub(super) fn skip_while(&mut self, is_skipped: impl Fn(&KeyPosition) -> bool) -> anyhow::Result<()> {
        while self.next_if(&is_skipped)?.is_some() {}
        Ok(())
    }

    /// Skips the keys before a bucket, and returns the sum of all checksums in that bucket. Returns `None` if its remaining
    /// keys do not fit in memory.
    pub(super) fn checksum_of(&mut self, namespace: &Namespace, bucket: Bucket) -> anyhow::Result<Option<u64>> {
        let wanted = (namespace.as_str(), bucket);
        self.skip_while(|next| (next.namespace.as_str(), next.bucket) < wanted)?;
        while self.reader.peek()?.is_some_and(|next| (next.namespace.as_str(), next.bucket) == wanted) {
            if self.buffer_bytes >= BUFFER_BYTES_MAX {
                return Ok(None);
            }
            self.read_ahead()?;
        }
        Ok(Some(self.checksums.get(&(namespace.to_string(), bucket)).copied().unwrap_or(0)))
    }

    /// Reads one entry, and buffers its key unless it was removed. Returns `false` at the end of the backups.
    fn read_ahead(&mut self) -> anyhow::Result<bool> {
        let Some((mut position, entry)) = self.reader.next()? else { return Ok(false) };
        let Some(record) = entry.record else { return Ok(true) };

        // The checksum in a backup covers the name of the namespace, and the one in the cluster covers the keyspace.
        let checksum = match self.keyspaces.get(position.namespace.as_str()) {
            Some(keyspace) => record::checksum_under(&self.reader.hash, &keyspace.key(&position.key), &record),
            None => record::stored_checksum(&record),
        };
        let sum = self.checksums.entry((position.namespace.clone(), position.bucket)).or_default();
        *sum = sum.wrapping_add(checksum.unwrap_or(0));

        // A slice would keep the whole block in memory.
        position.key = Bytes::copy_from_slice(&position.key);
        self.buffer_bytes += position.key.len() + KEY_OVERHEAD;
        self.buffer.push_back(PreviousKey { position, digest: record::digest(&record) });
        Ok(true)
    }
}
