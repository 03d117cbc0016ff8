//! Keeps the values that snapshots need when a batch overwrites them.
//!
//! A before-image is stored directly as a record, before the batch is proposed. It needs no consensus: the value of a key
//! in a chosen snapshot is the same for every sequencer, and whether or not the batch succeeds. Before-images therefore
//! count towards no limit of a transaction.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::version::Stamp;
use dynamomini_wire::atomic::{Entry, Snapshot};
use dynamomini_wire::error::ServeError;
use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use crate::draft::DraftState;
use crate::register;
use crate::storage::{CONCURRENT_READS, Storage};

/// A chunk of before-images is stored once it has this size, or once this many keys have been examined for it.
const CHUNK_BYTES: usize = 4 * 1024 * 1024;
const CHUNK_KEYS: usize = 4096;

/// Returns the internal key under which a snapshot keeps the value of a key.
pub(super) fn image_key(key: &[u8], snapshot: u64) -> Bytes {
    let [high, low] = ClusterHash::key_fingerprint(snapshot, key);
    InternalKey::BeforeImage.key(&[snapshot, high, low])
}

/// Stores the before-images of the draft's batch. Clients take precedence over backups: if the owners have no room for
/// the images, or if further chunks remain after `time_limit`, the batch ends the snapshots instead.
pub(super) async fn store(storage: &Storage, draft: &mut DraftState, time_limit: Duration) -> Result<(), ServeError> {
    // A snapshot that starts in this batch is its last transaction, so it contains all of these changes.
    let mut snapshots = draft.batch.header.snapshots.clone();
    snapshots.retain(|snapshot| draft.register.header.has_snapshot(snapshot.number));
    let mut keys: Vec<Bytes> = draft.batch.changes.iter().map(|(key, _)| key.clone()).collect();
    keys.retain(|key| InternalKey::of(key).is_none_or(InternalKey::is_user_data));
    if snapshots.is_empty() {
        return Ok(());
    }

    let reason = match copy(storage, draft, &snapshots, keys, Instant::now() + time_limit).await {
        Ok(true) => return Ok(()),
        Ok(false) => "copying the overwritten data would delay clients for too long",
        Err(error) if error.has_full_owner() => "the owners have no room for the overwritten data",
        Err(error) => return Err(error),
    };
    tracing::warn!(namespace = %storage.place.namespace, reason, "ending the snapshots; running backups will fail");
    draft.batch.header.snapshots.retain(|snapshot| !snapshots.contains(snapshot));
    Ok(())
}

/// Copies the values of `keys` into each snapshot that contains them. Returns whether it has finished in time.
async fn copy(
    storage: &Storage,
    draft: &mut DraftState,
    snapshots: &[Snapshot],
    keys: Vec<Bytes>,
    deadline: Instant,
) -> Result<bool, ServeError> {
    let read = |(key, cached): (Bytes, Option<Entry>)| async move {
        match cached {
            Some(entry) => Ok((key, entry)),
            None => storage.read_record(&key).await.map(|(entry, _)| (key, entry)),
        }
    };
    let header = draft.batch.header.clone();
    let mut unread = &keys[..];
    while !unread.is_empty() {
        let mut images = Vec::new();
        let mut bytes = 0;
        let chunk: Vec<_> =
            unread.iter().take(CHUNK_KEYS).map(|key| (key.clone(), draft.committed(key).cloned())).collect();
        let mut reads = stream::iter(chunk).map(read).buffered(CONCURRENT_READS);
        while bytes < CHUNK_BYTES
            && let Some(found) = reads.next().await
        {
            let (key, old) = found?;
            unread = &unread[1..];
            for snapshot in snapshots.iter().filter(|snapshot| old.value.is_some() && old.version <= snapshot.number) {
                if header.flush_before(snapshot.number).is_some() && header.has_flushed(&key, old.version) {
                    continue;
                }
                // All sequencers write the same record. The exception is a key from before the namespace became
                // atomic, whose value depends on the majority that was read. Its images need distinct versions.
                let version = if old.version == 0 { draft.batch.next_number() } else { snapshot.number };
                let image = Entry { version, stamp: Stamp::at(snapshot.started_ms), ..old.clone() };
                bytes += register::size(&key, &image);
                images.push((image_key(&key, snapshot.number), image));
            }
        }
        // Reads that are in flight would time out while nothing polls them.
        drop(reads);

        if !images.is_empty() {
            storage.apply(&images).await?;
        }
        if !unread.is_empty() && Instant::now() >= deadline {
            return Ok(false);
        }
    }
    Ok(true)
}
