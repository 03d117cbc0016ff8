//! Restores a backup into a cluster, one namespace after another.
//!
//! The records of an ordinary namespace are merged, so that newer data is never overwritten. They are sent in batches,
//! several at a time, and the last restored key is saved periodically in a checkpoint file in the backup directory. An
//! interrupted restore resumes after that key. Merging is idempotent, so a lost checkpoint only costs time.
//!
//! An atomic namespace is [replaced](Loader). All of them are locked first and unlocked last, so that a repeated command
//! finds none in use, and can start each of them again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use dynamomini_client::Client;
use dynamomini_common::env::Env;
use dynamomini_common::files;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{ConflictPolicy, Consistency, Namespace, NamespacePolicy};
use dynamomini_model::{internal_key, record};
use dynamomini_wire::backup::{BackupReply, BackupRequest, MergeRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::catalog::SiblingCount;
use dynamomini_wire::load::LoadRecord;
use futures_util::future::{LocalBoxFuture, join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::data_file::Corruption;
use crate::lineage::Lineages;
use crate::load::Loader;
use crate::manifest::BackupMetadata;
use crate::progress::{JobProgress, fraction_before};
use crate::reader::{BackupReader, SavedRecord};
use crate::{KeyPosition, ResumePoint, limits, lineage, namespaces, recreate, waiting};

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);

/// The backup and the keys to restore. A checkpoint applies only to a restore with the same selection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// The numbers of the backups.
    pub numbers: Vec<u32>,
    pub namespace: Option<Namespace>,
    pub prefix: Vec<u8>,
    /// The start time of the newest backup, which identifies it even if its number is reused.
    #[serde(rename = "begun_ms")]
    pub started_ms: u64,
    /// Whether to also restore keys that appear to have been deleted and garbage-collected after the backup. This
    /// matters only when restoring into the cluster that was backed up.
    #[serde(default)]
    pub include_deleted: bool,
    /// Whether corrupt data is skipped, and siblings may be discarded. The flag is part of the selection so that a normal restore never resumes from
    /// the checkpoint of a forced restore. The forced restore may have skipped data.
    #[serde(default)]
    pub force: bool,
}

/// The result of a restore.
#[derive(Debug, Default)]
pub struct RestoreReport {
    pub keys: u64,
    pub bytes: u64,
    /// The number of keys that were not restored because the cluster has deleted them since the backup.
    pub deleted_since: u64,
    /// Whether an interrupted restore was resumed. The counts omit the keys that were restored before the interruption.
    pub resumed: bool,
    /// The collections that were not restored because the backup lacks some of their pages.
    pub broken: Vec<Corruption>,
}

/// An event that a restore reports to its caller.
#[derive(Debug, Clone, Copy)]
pub enum RestoreEvent {
    /// The atomic namespaces are locked, and none of them has been changed yet.
    Locked,
    /// A batch has been restored.
    Progress(JobProgress),
}

/// Restores the selected keys from `reader` with the write quorum `w`. A restore from a single file has no directory
/// for a checkpoint, and cannot be resumed. `replace` allows atomic namespaces that are not empty.
pub fn restore<'a>(
    env: &'a Env,
    client: &'a Client,
    w: Option<Consistency>,
    reader: &'a mut BackupReader,
    selection: &'a Selection,
    replace: bool,
    on_event: &'a mut dyn FnMut(RestoreEvent) -> anyhow::Result<()>,
) -> LocalBoxFuture<'a, anyhow::Result<RestoreReport>> {
    Box::pin(run_restore(env, client, w, reader, selection, replace, on_event))
}

async fn run_restore(
    env: &Env,
    client: &Client,
    w: Option<Consistency>,
    reader: &mut BackupReader,
    selection: &Selection,
    replace: bool,
    on_event: impl FnMut(RestoreEvent) -> anyhow::Result<()>,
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
    let checkpoint = Checkpoint { path, selection, keyspaces: keyspaces.clone(), last_restored: None };
    let atomic = atomic_targets(client, &metadata, &selection.prefix)?;
    let single_valued = if selection.force { Vec::new() } else { single_valued_targets(client, &metadata) };
    let now_ms = match single_valued.is_empty() {
        true => env.wall_ms(),
        false => crate::clock::with_cluster_time(env, client).await?.expiry_ms(),
    };
    let batcher = Batcher {
        reader,
        selection,
        target_hash: *client.view().hash(),
        keyspaces: &keyspaces,
        originals,
        carried_over: None,
        single_valued,
        now_ms,
    };
    let mut job =
        RestoreJob { client, w, metadata: &metadata, batcher, checkpoint, report: RestoreReport::default(), on_event };

    let mut loaders = BTreeMap::new();
    let result = async {
        for name in &atomic {
            let failure = || format!("failed to restore namespace {name}");
            let loader = Loader::acquire(client, name).await.with_context(failure)?;
            loaders.entry(name).or_insert(loader).lock(&selection.prefix, replace).await.with_context(failure)?;
        }
        (job.on_event)(RestoreEvent::Locked)?;
        let resume = job.checkpoint.load()?;
        for name in &metadata.namespaces {
            match loaders.get(name) {
                Some(loader) => job.replace(env, name, loader).await.with_context(|| unfinished(name))?,
                None => job.merge(name, resume.as_ref()).await?,
            }
        }
        ensure!(job.batcher.reader.peek()?.is_none(), "the namespaces of the backup are out of order");
        for (name, loader) in &loaders {
            loader.commit_restore().await.with_context(|| unfinished(name))?;
        }
        anyhow::Ok(())
    }
    .await;
    join_all(loaders.into_values().map(Loader::release)).await;

    match result {
        Ok(()) => job.checkpoint.remove()?,
        Err(_) => job.checkpoint.save()?,
    }
    result.map(|()| job.report)
}

fn unfinished(name: &Namespace) -> String {
    format!("failed to restore namespace {name} (repeat the command, or run `dynamomini backup abandon {name}`)")
}

/// A restore in progress.
struct RestoreJob<'a, F> {
    client: &'a Client,
    w: Option<Consistency>,
    metadata: &'a BackupMetadata,
    batcher: Batcher<'a>,
    checkpoint: Checkpoint<'a>,
    report: RestoreReport,
    on_event: F,
}

impl<F: FnMut(RestoreEvent) -> anyhow::Result<()>> RestoreJob<'_, F> {
    /// Merges the records of an ordinary namespace, except for those up to `resume`.
    async fn merge(&mut self, name: &Namespace, resume: Option<&ResumePoint>) -> anyhow::Result<()> {
        let Self { client, w, metadata, .. } = *self;
        if let Some(resume) = resume {
            self.report.resumed = true;
            while self
                .batcher
                .reader
                .peek()?
                .is_some_and(|next| next.namespace == name.as_str() && resume.includes(next))
            {
                self.batcher.reader.next()?;
            }
        }

        // Nodes use this flag only to skip keys that were deleted and garbage-collected after the backup.
        let is_same_cluster = self.batcher.originals.contains(name) && !self.batcher.selection.include_deleted;
        let batches = std::iter::from_fn(|| self.batcher.next(name).transpose());
        let requests = stream::iter(batches.enumerate()).map(|(node_index, batch)| async move {
            let MergeBatch { items, last, bytes } = batch?;
            let sent = items.len() as u64;
            let request = BackupRequest::Merge(MergeRequest { namespace: name.clone(), items, w, is_same_cluster });
            let BackupReply::Merged { skipped } = client.backup(node_index, &request).await? else {
                bail!("a node sent an unexpected response type; upgrade the node or this program");
            };
            let deleted_since = u64::from(skipped);
            let keys = sent - deleted_since;
            anyhow::Ok((last, RestoreReport { keys, bytes: bytes as u64, deleted_since, ..RestoreReport::default() }))
        });

        // `buffered` yields results in order, so every key up to `last` has been restored.
        let mut results = std::pin::pin!(requests.buffered(limits::RESTORE_CONCURRENCY));
        let mut saved_at = Instant::now();
        while let Some((last, batch)) = waiting::explain(client, results.try_next()).await? {
            self.report.keys += batch.keys;
            self.report.bytes += batch.bytes;
            self.report.deleted_since += batch.deleted_since;
            let fraction = fraction_before(metadata, &last.namespace, last.bucket.0);
            let progress = JobProgress { fraction, keys: self.report.keys, bytes: self.report.bytes };
            (self.on_event)(RestoreEvent::Progress(progress))?;

            self.checkpoint.last_restored = Some(last);
            if saved_at.elapsed() >= CHECKPOINT_INTERVAL {
                self.checkpoint.save()?;
                saved_at = Instant::now();
            }
        }
        self.checkpoint.save()
    }

    /// Replaces the data of an atomic namespace that `loader` has locked.
    async fn replace(&mut self, env: &Env, name: &Namespace, loader: &Loader) -> anyhow::Result<()> {
        let now_ms = crate::clock::with_cluster_time(env, self.client).await?.expiry_ms();
        let mut next_record = || {
            while let Some(saved) = self.batcher.read(name)? {
                let SavedRecord { position, record, state, .. } = saved;
                let Some(live) = state.latest(now_ms) else { continue };
                self.report.keys += u64::from(!internal_key::is_internal(&position.key));
                self.report.bytes += record.len() as u64;
                let fraction = fraction_before(self.metadata, &position.namespace, position.bucket.0);
                let progress = JobProgress { fraction, keys: self.report.keys, bytes: self.report.bytes };
                (self.on_event)(RestoreEvent::Progress(progress))?;

                let value = live.value.clone().map(Blob);
                return Ok(Some(LoadRecord { key: Blob(position.key), value, expires_at: live.expires_at }));
            }
            anyhow::Ok(None)
        };
        let broken = loader.replace_records(std::iter::from_fn(|| next_record().transpose())).await?;
        self.report.keys = self.report.keys.saturating_sub(broken.len() as u64);
        self.report.broken.extend(broken.iter().map(|key| Corruption::of_collection(name, key)));
        Ok(())
    }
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
        if let Err(error) = files::replace_file(path, &bytes) {
            tracing::info!(%error, "failed to write the checkpoint; an interrupted restore will start over");
            self.path = None;
        }
        Ok(())
    }

    fn remove(&self) -> anyhow::Result<()> {
        match &self.path {
            Some(path) if path.exists() => Ok(files::remove_file(path)?),
            _ => Ok(()),
        }
    }
}

/// The records of one merge request, which all belong to the same namespace.
struct MergeBatch {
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
    /// The namespaces in which a key with siblings fails the restore.
    single_valued: Vec<Namespace>,
    /// The time that decides whether a sibling has expired.
    now_ms: u64,
}

impl Batcher<'_> {
    /// Reads the next selected record of a namespace. Fails if the target would discard its siblings.
    fn read(&mut self, name: &Namespace) -> anyhow::Result<Option<SavedRecord>> {
        let saved = self.reader.next_record_in(Some(name), &self.selection.prefix)?;
        if let Some(saved) = saved.as_ref().filter(|_| self.single_valued.contains(name)) {
            let mut count = SiblingCount::default();
            count.is_partial = true;
            count.add(&saved.position.key, saved.state.live(self.now_ms).count());
            reject_siblings(name, &count)?;
        }
        Ok(saved)
    }

    fn next(&mut self, name: &Namespace) -> anyhow::Result<Option<MergeBatch>> {
        let mut batch: Option<MergeBatch> = None;
        while let Some((position, record)) = self.next_record(name)? {
            let fits = batch.as_ref().is_none_or(|batch| {
                batch.items.len() < limits::RESTORED_RECORDS_MAX && batch.bytes < limits::RESTORED_BYTES
            });
            if !fits {
                self.carried_over = Some((position, record));
                break;
            }
            let batch = batch.get_or_insert_with(|| MergeBatch { items: Vec::new(), last: position.clone(), bytes: 0 });
            batch.bytes += record.len();
            batch.items.push((Blob(position.key.clone()), Blob(record)));
            batch.last = position;
        }
        Ok(batch)
    }

    fn next_record(&mut self, name: &Namespace) -> anyhow::Result<Option<(KeyPosition, Bytes)>> {
        if let Some(carried_over) = self.carried_over.take() {
            return Ok(Some(carried_over));
        }
        let Some(saved) = self.read(name)? else {
            return Ok(None);
        };
        let SavedRecord { position, storage_key, record, state } = saved;
        let [from, to] = [&self.reader.metadata.keyspaces, self.keyspaces]
            .map(|keyspaces| keyspaces.get(name).cloned().unwrap_or_else(|| Keyspace::configured(name)));

        let record = if !self.originals.contains(name) {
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

/// Returns the namespaces of a backup that are atomic in the cluster. Fails if one that was atomic cannot be restored.
pub fn atomic_targets(client: &Client, metadata: &BackupMetadata, prefix: &[u8]) -> anyhow::Result<Vec<Namespace>> {
    let view = client.view();
    // The requests to a namespace that is being converted wait until it is atomic.
    let is_atomic = |name: &Namespace| view.is_atomic(name) || view.layout().last_placement().is_atomic(name);
    for name in metadata.namespaces.iter().filter(|name| metadata.atomic.contains(*name)) {
        ensure!(
            is_atomic(name) || view.policy(name).is_none(),
            "namespace {name} was atomic; run `dynamomini namespace set {name} --atomic true`, or export the backup \
             and import it"
        );
        ensure!(
            prefix.is_empty(),
            "namespace {name} is atomic and can only be restored as a whole; export the keys with the prefix and \
             import them"
        );
    }
    Ok(metadata.namespaces.iter().filter(|name| is_atomic(name)).cloned().collect())
}

/// Returns the namespaces that kept siblings when they were backed up, but that are atomic or last-write-wins now.
pub fn single_valued_targets(client: &Client, metadata: &BackupMetadata) -> Vec<Namespace> {
    let view = client.view();
    let is_last_write_wins = |policy: &NamespacePolicy| policy.conflict == ConflictPolicy::LastWriteWins;
    let has_changed = |name: &&Namespace| {
        let was_single =
            metadata.atomic.contains(*name) || metadata.settings.get(*name).is_some_and(is_last_write_wins);
        let is_single =
            view.layout().last_placement().is_atomic(name) || view.policy(name).is_some_and(is_last_write_wins);
        is_single && !was_single
    };
    metadata.namespaces.iter().filter(has_changed).cloned().collect()
}

/// Reads a whole backup, and fails if keys with the prefix have siblings in one of `namespaces`.
pub fn check_siblings(
    mut reader: BackupReader,
    namespaces: &[Namespace],
    prefix: &[u8],
    now_ms: u64,
) -> anyhow::Result<()> {
    for name in reader.metadata.namespaces.clone() {
        let mut count = SiblingCount::default();
        while let Some(saved) = reader.next_record_in(Some(&name), prefix)? {
            count.add(&saved.position.key, saved.state.live(now_ms).count());
        }
        if namespaces.contains(&name) {
            reject_siblings(&name, &count)?;
        }
    }
    Ok(())
}

fn reject_siblings(name: &Namespace, count: &SiblingCount) -> anyhow::Result<()> {
    let Some(keys) = count.describe() else { return Ok(()) };
    bail!(
        "the backup of namespace {name} has {keys}, but the namespace now keeps only the latest value of each key; \
         read the values with `dynamomini export --backup DIR`, and restore with --force to discard all but the latest"
    )
}
