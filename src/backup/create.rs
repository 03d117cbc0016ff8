//! Creates a backup of a running cluster.
//!
//! 1. [`create`] locks the backup directory, and [`plan`] decides whether to resume an interrupted backup or to start
//!    an incremental or full one.
//! 2. [`BackupJob::run`] reads each namespace page by page. A full backup writes every record. An incremental backup
//!    skips the unchanged buckets, requests only digests, and leaves it to [`Diff`] to write the records that changed.
//! 3. If a page cannot be read or the caller interrupts the job, the current data file is finished and the resume point
//!    is saved in the manifest.
//! 4. If an incremental backup finds that one of the earlier backups is corrupt, the job starts over as a full backup.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;
use std::pin::{Pin, pin};

use anyhow::{Context as _, bail};
use dynamomini_client::{Client, ClientError};
use dynamomini_common::env::Env;
use dynamomini_common::files;
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, Consistency, Namespace, NodeName, Quota};
use dynamomini_storage::lock::Lock;
use dynamomini_wire::backup::{BackupReply, BackupRequest, RecordsPageRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc::Fetched;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use tokio::task::yield_now;

use crate::data_file::Corruption;
use crate::directory::{Backup, BackupDirectory, is_single_backup};
use crate::incremental::{Diff, RecordFetcher};
use crate::namespaces::NamespaceSurvey;
use crate::plan::{Plan, plan};
use crate::progress::{JobProgress, fraction_before};
use crate::snapshot::with_snapshot;
use crate::writer::{BackupSize, BackupWriter, DirWriter};
use crate::{BackupMetadata, Entry, ResumePoint, Scope, lineage, namespaces, recreate, waiting};

/// The destination of a backup.
pub enum Destination<'a> {
    /// A backup directory, which is created if necessary. The backup is incremental if possible, unless `full` is set.
    Directory { path: &'a Path, full: bool },
    /// A single stream. Such a backup is always full and cannot be resumed.
    Stream(Box<dyn Write>),
}

/// The result of a completed backup.
#[derive(Debug, Clone)]
pub struct BackupReport {
    /// The backup's number in its directory, or `None` for a stream.
    pub number: Option<u32>,
    /// The number of the backup that this one builds on, or `None` for a full backup.
    pub parent: Option<u32>,
    pub metadata: BackupMetadata,
    pub size: BackupSize,
    /// Whether an interrupted backup was resumed. The keys that were saved before the interruption were not read again.
    pub resumed: bool,
    /// The members that did not respond when the backup started.
    pub unresponsive: Vec<NodeName>,
    /// The namespaces that were left out of the backup because the client does not know them. Only some nodes have
    /// these namespaces in their configuration files.
    pub omitted: BTreeSet<Namespace>,
    /// The namespaces that were dropped during the backup. The backup has only the keys that it had read by then.
    pub dropped: Vec<Namespace>,
}

/// Backs up `scope`, reading with the quorum `r` and calling `on_progress` between pages.
///
/// # Errors
/// Fails if the cluster cannot be read, the backup cannot be written, `on_progress` fails, or `interrupt` completes. A
/// backup in a directory can then be resumed.
pub fn create<'a>(
    env: &'a Env,
    client: &'a Client,
    scope: Scope,
    destination: Destination<'a>,
    r: Option<Consistency>,
    interrupt: LocalBoxFuture<'a, ()>,
    on_progress: &'a mut dyn FnMut(JobProgress) -> anyhow::Result<()>,
) -> LocalBoxFuture<'a, anyhow::Result<BackupReport>> {
    Box::pin(run_backup(env, client, scope, destination, r, interrupt, on_progress))
}

async fn run_backup(
    env: &Env,
    client: &Client,
    scope: Scope,
    destination: Destination<'_>,
    r: Option<Consistency>,
    interrupt: impl Future,
    mut on_progress: impl FnMut(JobProgress) -> anyhow::Result<()>,
) -> anyhow::Result<BackupReport> {
    let namespaces = match &scope {
        Scope::All => namespaces::existing(client),
        Scope::Namespace(name) => namespaces::require_source(client, name).map(|()| vec![name.clone()])?,
    };
    let lineages = lineage::get_or_assign(env, client).await?;
    let view = client.view();
    let (cluster, partitions) = (view.info().cluster.clone(), view.info().partitions);
    let (mut settings, mut site_copies) = (BTreeMap::new(), BTreeMap::new());
    for (name, policy) in view.info().namespaces.iter().filter(|(name, _)| namespaces.contains(name)) {
        let copies = view.layout().last_placement().site_copies(name, policy.n);
        settings.insert(name.clone(), recreate::with_copies(policy, copies.default));
        site_copies.insert(name.clone(), copies.overrides);
    }
    let NamespaceSurvey { mut keyspaces, mut rate_limits, mut quotas, configured_elsewhere, redis_databases } =
        namespaces::survey(client, &lineages.unresponsive).await?;
    keyspaces.retain(|name, _| namespaces.contains(name));
    rate_limits.retain(|name, _| namespaces.contains(name));
    quotas.retain(|name, quota| namespaces.contains(name) && *quota != Quota::default());
    let omitted = if scope == Scope::All { configured_elsewhere } else { BTreeSet::new() };
    let users = client.catalog().await.context("failed to read the users")?.users.active.clone();
    let begun_ms = env.wall_ms();
    let metadata = BackupMetadata {
        atomic: namespaces.iter().filter(|name| view.is_atomic(name)).cloned().collect(),
        cluster,
        lineages: lineages.ids,
        partitions,
        namespaces,
        begun_ms,
        settings,
        site_copies,
        rate_limits,
        quotas,
        keyspaces,
        redis_databases,
        users,
    };

    let mut interrupt = pin!(interrupt);
    let report = match destination {
        Destination::Stream(output) => {
            let writer = BackupWriter::stream(output, &metadata)?;
            let job = BackupJob {
                metadata,
                number: None,
                parent: None,
                resume: None,
                diff: None,
                writer,
                has_read_keys: false,
            };
            job.run(env, client, r, interrupt, &mut on_progress).await?
        }
        Destination::Directory { path, mut full } => {
            let _lock = lock(path)?;
            loop {
                let job = BackupJob::in_directory(path, metadata.clone(), scope.clone(), full)?;
                match job.run(env, client, r, interrupt.as_mut(), &mut on_progress).await {
                    Err(error) if error.is::<Corruption>() && !full => {
                        tracing::warn!("failed to read an earlier backup: {error}; will create a full backup");
                        full = true;
                    }
                    result => break result?,
                }
            }
        }
    };
    Ok(BackupReport { unresponsive: lineages.unresponsive, omitted, ..report })
}

/// Creates the backup directory if necessary, and keeps other processes from writing to it.
pub(super) fn lock(dir: &Path) -> anyhow::Result<Lock> {
    let name = dir.display();
    if is_single_backup(dir) {
        bail!("{name} is a single backup; give the directory that contains it");
    }
    files::create_directory(dir).with_context(|| format!("failed to create {name}"))?;
    Lock::acquire(&dir.join("lock")).with_context(|| format!("failed to lock {name}"))
}

#[derive(Debug, thiserror::Error)]
#[error("interrupted; repeat the command, which resumes the backup unless it stopped within an atomic namespace")]
struct Interrupted;

/// Checks whether a backup has failed because its namespace no longer exists.
async fn is_dropped(client: &Client, namespace: &Namespace, error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(ClientError::Rejected(_)))
        && client.refresh().await.is_ok_and(|view| view.policy(namespace).is_none())
}

/// A backup in progress.
struct BackupJob {
    metadata: BackupMetadata,
    number: Option<u32>,
    parent: Option<u32>,
    /// The point at which an interrupted backup stopped.
    resume: Option<ResumePoint>,
    /// The comparison with the earlier backups, if this backup is incremental.
    diff: Option<Diff>,
    writer: BackupWriter,
    /// Whether any key of the current namespace has been read.
    has_read_keys: bool,
}

impl BackupJob {
    fn in_directory(dir: &Path, metadata: BackupMetadata, scope: Scope, full: bool) -> anyhow::Result<Self> {
        let Plan { number, manifest, previous } = plan(&BackupDirectory::read(dir)?, metadata, scope, full)?;
        Ok(Self {
            metadata: manifest.metadata.clone(),
            number: Some(number),
            parent: manifest.parent,
            resume: manifest.next.clone(),
            diff: previous.map(|previous| Diff::new(previous, manifest.metadata.clone())),
            has_read_keys: false,
            writer: BackupWriter::Files(Box::new(DirWriter::new(Backup::path_for(dir, number), manifest)?)),
        })
    }

    async fn run(
        mut self,
        env: &Env,
        client: &Client,
        r: Option<Consistency>,
        mut interrupt: Pin<&mut impl Future>,
        on_progress: &mut impl FnMut(JobProgress) -> anyhow::Result<()>,
    ) -> anyhow::Result<BackupReport> {
        if let (Some(diff), Some(resume)) = (&mut self.diff, &self.resume) {
            diff.skip(resume)?;
        }
        let mut dropped = Vec::new();
        for namespace in &self.metadata.namespaces.clone() {
            let mut position = match &self.resume {
                Some(resume) if resume.namespace > *namespace => continue,
                Some(resume) if resume.namespace == *namespace => resume.clone(),
                _ => ResumePoint::new(namespace, None),
            };
            let is_atomic = self.metadata.atomic.contains(namespace);
            self.has_read_keys = false;
            let mut copy = async |snapshot| {
                Box::pin(self.copy_namespace(client, r, snapshot, &mut position, interrupt.as_mut(), on_progress)).await
            };
            let result = if is_atomic {
                with_snapshot(client, namespace, async |snapshot| copy(Some(snapshot)).await).await
            } else {
                copy(None).await
            };
            let Err(error) = result else { continue };

            // Dropping a namespace deletes its remaining keys. A part of an atomic namespace is not a valid state.
            let may_be_partial = is_atomic && self.has_read_keys;
            if self.metadata.namespaces.len() == 1 || may_be_partial || !is_dropped(client, namespace, &error).await {
                return Err(if error.is::<ClientError>() {
                    error.context(format!("failed to back up namespace {namespace}"))
                } else {
                    error
                });
            }
            if let Some(diff) = &mut self.diff {
                let fetcher = RecordFetcher { client, namespace, r, node_index: 0, snapshot: None };
                diff.compare(&fetcher, Vec::new(), None, &mut self.writer).await?;
            }
            dropped.push(namespace.clone());
        }
        self.diff.map_or(Ok(()), Diff::finish)?;
        self.writer.finish(env.wall_ms())?;
        Ok(BackupReport {
            number: self.number,
            parent: self.parent,
            metadata: self.metadata,
            size: self.writer.size(),
            resumed: self.resume.is_some(),
            unresponsive: Vec::new(),
            omitted: BTreeSet::new(),
            dropped,
        })
    }

    /// Writes the keys of a namespace from `position` on.
    async fn copy_namespace(
        &mut self,
        client: &Client,
        r: Option<Consistency>,
        snapshot: Option<u64>,
        position: &mut ResumePoint,
        mut interrupt: Pin<&mut impl Future>,
        on_progress: &mut impl FnMut(JobProgress) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let namespace = &position.namespace.clone();
        let mut fetcher = RecordFetcher { client, namespace, r, node_index: 0, snapshot };
        if let Some(diff) = &mut self.diff {
            let begin = Box::pin(diff.begin_namespace(&fetcher).map(Ok));
            until_interrupted(begin, interrupt.as_mut(), &mut self.writer, position).await?;
        }
        loop {
            let next = if let Some(diff) = &mut self.diff
                && diff.skip_if_unchanged(namespace, Bucket(position.bucket))?
            {
                self.has_read_keys = true;
                until_interrupted(yield_now().map(Ok), interrupt.as_mut(), &mut self.writer, position).await?;
                let bucket = position.bucket + 1;
                let next = ResumePoint { namespace: namespace.clone(), bucket, after: None };
                (bucket < self.metadata.partitions.count()).then_some(next)
            } else {
                // Each page has another coordinator.
                fetcher.node_index += 1;
                self.copy_page(&fetcher, position, interrupt.as_mut()).await?
            };

            let Some(next) = next else { return Ok(()) };
            *position = next;
            self.writer.advance(position)?;
            let BackupSize { keys, bytes, .. } = self.writer.size();
            let fraction = fraction_before(&self.metadata, namespace.as_str(), position.bucket);
            on_progress(JobProgress { fraction, keys, bytes })?;
        }
    }

    /// Writes the keys of the page at `position`. Returns the position of the next page, if there is one.
    async fn copy_page(
        &mut self,
        fetcher: &RecordFetcher<'_>,
        position: &ResumePoint,
        mut interrupt: Pin<&mut impl Future>,
    ) -> anyhow::Result<Option<ResumePoint>> {
        let RecordFetcher { client, namespace, r, node_index, snapshot } = *fetcher;
        let cursor = Some(position.cursor());
        let page = RecordsPageRequest { namespace: namespace.clone(), cursor, r, digest_only: self.diff.is_some() };
        let request = match snapshot {
            Some(snapshot) => BackupRequest::SnapshotPage(snapshot, page),
            None => BackupRequest::Page(page),
        };
        let reply = Box::pin(waiting::explain(client, client.backup(node_index, &request)));
        let reply = until_interrupted(reply, interrupt.as_mut(), &mut self.writer, position).await?;
        let BackupReply::Page { items, next } = reply else {
            bail!("a node sent an unexpected response type; upgrade the node or this program");
        };

        self.has_read_keys |= !items.is_empty();
        let page_end = next.map(|cursor| ResumePoint::new(namespace, Some(&cursor)));
        if let Some(diff) = &mut self.diff {
            // The entries for part of this page may already have been written, so `position` is no longer a valid resume
            // point. An interruption here therefore does not save one.
            tokio::select! {
                biased;
                _ = &mut interrupt => return Err(Interrupted.into()),
                result = diff.compare(fetcher, items, page_end.as_ref(), &mut self.writer) => result?,
            }
        } else {
            for (key, fetched) in items {
                let Fetched::Record(record) = fetched else { continue };
                let key = Blob(record::namespaced_key(namespace, &key));
                self.writer.push(Entry { key, record: Some(record) })?;
            }
        }
        Ok(page_end)
    }
}

/// Awaits a step before which all keys up to `position` have been written. If it fails or is interrupted, the next run can
/// start there.
async fn until_interrupted<T>(
    step: impl Future<Output = anyhow::Result<T>>,
    interrupt: Pin<&mut impl Future>,
    writer: &mut BackupWriter,
    position: &ResumePoint,
) -> anyhow::Result<T> {
    let result = tokio::select! {
        biased;
        _ = interrupt => Err(Interrupted.into()),
        result = step => result,
    };
    if let (Err(_), BackupWriter::Files(files)) = (&result, writer) {
        files.checkpoint(position)?;
    }
    result
}
