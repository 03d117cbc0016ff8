//! Restores a backup by merging its records into a cluster, so that newer data is never overwritten.
//!
//! Records are sent in batches, several at a time, and their results are handled in order. The last restored key is
//! saved periodically in a checkpoint file in the backup directory. An interrupted restore resumes after that key.
//! Merging is idempotent, so a lost checkpoint only costs time.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::backup::lineage::Lineages;
use crate::backup::manifest::BackupMetadata;
use crate::backup::progress::{Progress, fraction_before};
use crate::backup::reader::{BackupReader, SavedRecord};
use crate::backup::{KeyPosition, ResumePoint, limits, lineage, namespaces, recreate, waiting};
use crate::client::{Client, ScanOptions};
use crate::common::env::Env;
use crate::model::hash::ClusterHash;
use crate::model::keyspace::Keyspace;
use crate::model::record;
use crate::model::types::{Consistency, Namespace};
use crate::storage;
use crate::wire::backup::{BackupReply, BackupRequest, MergeRequest};
use crate::wire::blob::Blob;

/// The number of batches in flight.
const CONCURRENCY: usize = 8;
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);

/// The backup and the keys to restore. A checkpoint applies only to a restore with the same selection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Selection {
    /// The numbers of the backups.
    pub(crate) numbers: Vec<u32>,
    pub(crate) namespace: Option<Namespace>,
    pub(crate) prefix: Vec<u8>,
    /// The start time of the newest backup, which identifies it even if its number is reused.
    #[serde(rename = "begun_ms")]
    pub(crate) started_ms: u64,
    /// Whether to also restore keys that appear to have been deleted and garbage-collected after the backup. This
    /// matters only when restoring into the cluster that was backed up.
    #[serde(default)]
    pub(crate) include_deleted: bool,
    /// Whether corrupt data is skipped. The flag is part of the selection so that a normal restore never resumes from
    /// the checkpoint of a forced restore. The forced restore may have skipped data.
    #[serde(default)]
    pub(crate) force: bool,
}

/// The result of a restore.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RestoreReport {
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    /// The number of keys that were not restored because the cluster has deleted them since the backup.
    pub(crate) deleted_since: u64,
    /// Whether an interrupted restore was resumed. The counts omit the keys that were restored before the interruption.
    pub(crate) resumed: bool,
}

/// Restores the selected keys from `reader` with the write quorum `w`, calling `on_progress` after each batch. A
/// restore from a single file has no directory for a checkpoint, and cannot be resumed.
pub(crate) async fn restore(
    env: &Env,
    client: &Client,
    w: Option<Consistency>,
    reader: &mut BackupReader,
    selection: &Selection,
    mut on_progress: impl FnMut(Progress) -> anyhow::Result<()>,
) -> anyhow::Result<RestoreReport> {
    let metadata = reader.metadata.clone();
    recreate::require_all(client, &metadata).await?;
    let Lineages { ids: lineages, unresponsive } = lineage::get_or_assign(env, client).await?;
    let mut keyspaces = namespaces::survey(client, &unresponsive).await?.keyspaces;
    keyspaces.retain(|name, _| metadata.namespaces.contains(name));
    // Find the namespaces that are being restored into their original cluster. A namespace that was dropped and created
    // again shares no history with its backup, so it is treated like a namespace of another cluster.
    let is_original =
        |name: &&Namespace| metadata.shares_lineage(&lineages) && metadata.keyspaces.get(*name) == keyspaces.get(*name);
    let originals: &BTreeSet<Namespace> = &metadata.namespaces.iter().filter(is_original).cloned().collect();

    // The file name includes the target cluster's lineage ID, so that restores into different clusters do not share a
    // checkpoint.
    let name = format!("restoring-{}.json", lineages.first().map_or("", String::as_str));
    let path = reader.directory.as_ref().map(|dir| dir.join(name));
    let mut checkpoint = Checkpoint { path, selection, keyspaces: keyspaces.clone(), last_restored: None };
    let mut report = RestoreReport::default();
    // An atomic namespace starts over, because the pages whose key was not reached may have been freed since.
    let resume = checkpoint.load()?.map(|resume| match metadata.atomic.contains(&resume.namespace) {
        true => ResumePoint { bucket: 0, after: None, ..resume },
        false => resume,
    });
    for name in &metadata.namespaces {
        let is_past = |resume: &ResumePoint| (&resume.namespace, resume.after.is_some()) > (name, false);
        let has_started = resume.as_ref().is_some_and(is_past);
        check_atomic(client, &metadata, name, &selection.prefix, has_started).await?;
    }
    if let Some(resume) = resume {
        report.resumed = true;
        while reader.peek()?.is_some_and(|position| resume.includes(position)) {
            reader.next()?;
        }
    }

    let mut batcher = Batcher {
        reader,
        selection,
        target_hash: *client.view().hash(),
        keyspaces: &keyspaces,
        originals,
        carried_over: None,
    };
    let batches = std::iter::from_fn(|| batcher.next().transpose());
    let requests = stream::iter(batches.enumerate()).map(|(node_index, batch)| async move {
        let Batch { namespace, items, last, bytes } = batch?;
        let (sent, bytes) = (u64::try_from(items.len())?, u64::try_from(bytes)?);
        // Nodes use this flag only to skip keys that were deleted and garbage-collected after the backup.
        let is_same_cluster = originals.contains(&namespace) && !selection.include_deleted;
        let request = BackupRequest::Merge(MergeRequest { namespace, items, w, is_same_cluster });
        let BackupReply::Merged { skipped: left_out } = client.backup(node_index, &request).await? else {
            bail!("a node sent an unexpected response type; upgrade the node or this program");
        };
        let deleted_since = u64::from(left_out);
        anyhow::Ok((last, RestoreReport { keys: sent - deleted_since, bytes, deleted_since, resumed: false }))
    });

    let result = async {
        // `buffered` yields results in order, so every key up to `last` has been restored.
        let mut results = std::pin::pin!(requests.buffered(CONCURRENCY));
        let mut saved_at = Instant::now();
        while let Some((last, batch)) = waiting::explain(client, results.try_next()).await? {
            report.keys += batch.keys;
            report.bytes += batch.bytes;
            report.deleted_since += batch.deleted_since;
            let fraction = fraction_before(&metadata, &last.namespace, last.bucket.0);
            on_progress(Progress { fraction, keys: report.keys, bytes: report.bytes })?;

            checkpoint.last_restored = Some(last);
            if saved_at.elapsed() >= CHECKPOINT_INTERVAL {
                checkpoint.save()?;
                saved_at = Instant::now();
            }
        }
        anyhow::Ok(())
    }
    .await;

    match result {
        Ok(()) => checkpoint.remove()?,
        Err(_) => checkpoint.save()?,
    }
    result.map(|()| report)
}

/// The contents of a checkpoint file.
#[derive(Debug, Serialize, Deserialize)]
struct CheckpointFile {
    #[serde(rename = "wanted")]
    selection: Selection,
    keyspaces: BTreeMap<Namespace, Keyspace>,
    #[serde(rename = "reached")]
    resume: ResumePoint,
}

/// Tracks the progress of a restore in a checkpoint file.
struct Checkpoint<'a> {
    /// `None` if there is no writable directory for the file.
    path: Option<PathBuf>,
    selection: &'a Selection,
    /// The keyspaces of the target namespaces. If a namespace is dropped and created again, the keys restored so far
    /// are gone. Its keyspace then differs, which invalidates the checkpoint.
    keyspaces: BTreeMap<Namespace, Keyspace>,
    last_restored: Option<KeyPosition>,
}

impl Checkpoint<'_> {
    /// Returns where an interrupted restore of the same selection stopped.
    fn load(&self) -> anyhow::Result<Option<ResumePoint>> {
        let Some(path) = &self.path else { return Ok(None) };
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            result => result.with_context(|| format!("failed to read {}", path.display()))?,
        };
        // A corrupt checkpoint is ignored, because starting over is always safe.
        let file = serde_json::from_slice::<CheckpointFile>(&bytes).ok();
        Ok(file
            .filter(|file| file.selection == *self.selection && file.keyspaces == self.keyspaces)
            .map(|file| file.resume))
    }

    /// Saves the checkpoint. Backups may be on read-only media, so a write error only disables checkpoints.
    fn save(&mut self) -> anyhow::Result<()> {
        let (Some(path), Some(last)) = (&self.path, &self.last_restored) else { return Ok(()) };
        let namespace = Namespace::new(&last.namespace)?;
        let resume = ResumePoint { namespace, bucket: last.bucket.0, after: Some(last.key.to_vec()) };
        let bytes = serde_json::to_vec(&CheckpointFile {
            selection: self.selection.clone(),
            keyspaces: self.keyspaces.clone(),
            resume,
        })?;
        if let Err(error) = storage::replace_file(path, &bytes) {
            tracing::info!(%error, "failed to write the checkpoint; an interrupted restore will start over");
            self.path = None;
        }
        Ok(())
    }

    fn remove(&self) -> anyhow::Result<()> {
        match &self.path {
            Some(path) if path.exists() => Ok(storage::remove_file(path)?),
            _ => Ok(()),
        }
    }
}

/// The records of one merge request, which all belong to the same namespace.
struct Batch {
    namespace: Namespace,
    /// Keys with their encoded records.
    items: Vec<(Blob, Blob)>,
    last: KeyPosition,
    bytes: usize,
}

/// Reads the selected records, encodes them for the target cluster, and groups them into batches.
struct Batcher<'a> {
    reader: &'a mut BackupReader,
    selection: &'a Selection,
    target_hash: ClusterHash,
    /// The keyspaces of the target namespaces that were created at run time.
    keyspaces: &'a BTreeMap<Namespace, Keyspace>,
    /// The namespaces that were backed up from the target cluster and have not been recreated since.
    originals: &'a BTreeSet<Namespace>,
    /// The record that did not fit into the previous batch.
    carried_over: Option<(KeyPosition, Bytes)>,
}

impl Batcher<'_> {
    fn next(&mut self) -> anyhow::Result<Option<Batch>> {
        let mut batch: Option<Batch> = None;
        while let Some((position, record)) = self.next_record()? {
            let fits = batch.as_ref().is_none_or(|batch| {
                batch.namespace.as_str() == position.namespace
                    && batch.items.len() < limits::RESTORED_RECORDS_MAX
                    && batch.bytes < limits::RESTORED_BYTES
            });
            if !fits {
                self.carried_over = Some((position, record));
                break;
            }
            let namespace = Namespace::new(&position.namespace)?;
            let batch =
                batch.get_or_insert_with(|| Batch { namespace, items: Vec::new(), last: position.clone(), bytes: 0 });
            batch.bytes += record.len();
            batch.items.push((Blob(position.key.clone()), Blob(record)));
            batch.last = position;
        }
        Ok(batch)
    }

    fn next_record(&mut self) -> anyhow::Result<Option<(KeyPosition, Bytes)>> {
        if let Some(carried_over) = self.carried_over.take() {
            return Ok(Some(carried_over));
        }
        let Some(saved) = self.reader.next_record(&self.selection.prefix)? else {
            return Ok(None);
        };
        let SavedRecord { position, storage_key, record, state } = saved;
        let name = Namespace::new(&position.namespace)?;
        let [from, to] = [&self.reader.metadata.keyspaces, self.keyspaces]
            .map(|keyspaces| keyspaces.get(&name).cloned().unwrap_or_else(|| Keyspace::configured(&name)));

        let record = if !self.originals.contains(&name) {
            // Ballots and counters order writes only within the cluster and the keyspace that issued them, so they must
            // not be compared with those of the target.
            let lineage = self.reader.metadata.lineages.first().map_or("", String::as_str);
            let origin = self.reader.hash.checksum(lineage.as_bytes(), &[]);
            let state = state.imported_from(origin).moved(&from, &to).marked_as_restored();
            record::encode(&self.target_hash, &storage_key, &state)
        } else if self.reader.hash == self.target_hash {
            record
        } else {
            // Record checksums depend on the cluster's name.
            record::encode(&self.target_hash, &storage_key, &state)
        };
        Ok(Some((position, record)))
    }
}

/// Checks that a namespace can be restored, if it is or was atomic. A restore into an atomic namespace replaces values
/// instead of merging them, and a mixture of two states would break its invariants and its paged collections.
async fn check_atomic(
    client: &Client,
    metadata: &BackupMetadata,
    name: &Namespace,
    prefix: &[u8],
    has_started: bool,
) -> anyhow::Result<()> {
    let (was_atomic, is_atomic) = (metadata.atomic.contains(name), client.view().is_atomic(name));
    if was_atomic && !is_atomic {
        bail!(
            "namespace {name} was atomic; run `dynamomini namespace set {name} --atomic true`, or export the backup and import it"
        );
    }
    if was_atomic && !prefix.is_empty() {
        bail!(
            "namespace {name} is atomic and can only be restored as a whole; export the keys with the prefix and import them"
        );
    }
    let client = client.in_namespace(name.clone());
    if is_atomic
        && !has_started
        && client.scan(Bytes::copy_from_slice(prefix), ScanOptions::default()).next().await?.is_some()
    {
        bail!("the atomic namespace {name} is not empty; empty it with FLUSHDB first");
    }
    Ok(())
}
