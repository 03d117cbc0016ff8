//! Creates a backup of a running cluster.
//!
//! 1. [`BackupJob::start`] locks the backup directory, and decides whether to resume an interrupted backup or to start
//!    an incremental or full one.
//! 2. [`BackupJob::run`] reads each namespace page by page. A full backup writes every record. An incremental backup
//!    requests only digests, and leaves it to [`Diff`] to fetch and write the records that changed.
//! 3. If a page cannot be read or the caller interrupts the job, the current data file is finished and the resume point
//!    is saved in the manifest.

use std::io::Write;
use std::path::Path;

use anyhow::{Context as _, anyhow, bail};

use crate::backup::directory::Backup;
use crate::backup::incremental::{Diff, RecordFetcher};
use crate::backup::progress::{Progress, fraction_before};
use crate::backup::reader::BackupReader;
use crate::backup::writer::{BackupSize, BackupWriter, DirWriter};
use crate::backup::{BackupMetadata, Entry, Manifest, ResumePoint, Scope, directory, lineage, writer};
use crate::client::Client;
use crate::common::env::Env;
use crate::model::record;
use crate::model::types::{Consistency, Namespace};
use crate::storage;
use crate::storage::lock::Lock;
use crate::wire::backup::{BackupReply, BackupRequest, RecordsPageRequest};
use crate::wire::blob::Blob;
use crate::wire::rpc::Fetched;

/// The destination of a backup.
pub(crate) enum Destination<'a> {
    /// A backup directory, which is created if necessary. The backup is incremental if possible, unless `full` is set.
    Directory { path: &'a Path, full: bool },
    /// A single stream. Such a backup is always full and cannot be resumed.
    Stream(Box<dyn Write>),
}

/// The result of a completed backup.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BackupReport {
    /// The backup's number in its directory, or `None` for a stream.
    pub(crate) number: Option<u32>,
    /// The number of the backup that this one builds on, or `None` for a full backup.
    pub(crate) parent: Option<u32>,
    pub(crate) size: BackupSize,
}

/// A backup in progress.
pub(crate) struct BackupJob<'a> {
    env: &'a Env,
    client: &'a Client,
    metadata: BackupMetadata,
    number: Option<u32>,
    parent: Option<u32>,
    /// The point at which an interrupted backup stopped.
    resume: Option<ResumePoint>,
    /// The comparison with the earlier backups, if this backup is incremental.
    diff: Option<Diff>,
    writer: BackupWriter,
    /// Keeps other processes from writing to the backup directory.
    _lock: Option<Lock>,
}

impl<'a> BackupJob<'a> {
    /// Prepares a backup of `scope`. In a directory, this deletes unfinished backups that cannot be resumed.
    pub(crate) async fn start(
        env: &'a Env,
        client: &'a Client,
        scope: Scope,
        destination: Destination<'_>,
    ) -> anyhow::Result<Self> {
        let metadata = describe_cluster(env, client, &scope).await?;
        let (dir, full) = match destination {
            Destination::Directory { path, full } => (path, full),
            Destination::Stream(output) => {
                let writer = BackupWriter::stream(output, &metadata)?;
                let (number, parent, resume, diff) = (None, None, None, None);
                return Ok(Self { env, client, metadata, number, parent, resume, diff, writer, _lock: None });
            }
        };

        storage::create_directory(dir).with_context(|| format!("failed to create {}", dir.display()))?;
        let lock = Lock::acquire(&dir.join("lock")).with_context(|| format!("failed to lock {}", dir.display()))?;
        let (number, manifest) = resume_or_create(dir, metadata, scope, full)?;

        let mut diff = None;
        if let Some(parent) = manifest.after {
            let chain = directory::chain(dir, Some(parent)).context("a full backup is needed; use --full")?;
            let diff = diff.insert(Diff::new(BackupReader::from_chain(&chain, false)));
            if let Some(resume) = &manifest.next {
                diff.skip(resume)?;
            }
        }
        Ok(Self {
            env,
            client,
            metadata: manifest.metadata.clone(),
            number: Some(number),
            parent: manifest.after,
            resume: manifest.next.clone(),
            diff,
            writer: BackupWriter::Files(Box::new(DirWriter::new(Backup::path_for(dir, number), manifest)?)),
            _lock: Some(lock),
        })
    }

    /// Writes the backup, reading with the quorum `r` and calling `on_progress` between pages.
    ///
    /// # Errors
    /// Fails if the cluster cannot be read, the backup cannot be written, `on_progress` fails, or `interrupt`
    /// completes. A backup in a directory can then be resumed.
    pub(crate) async fn run(
        mut self,
        r: Option<Consistency>,
        interrupt: impl Future,
        mut on_progress: impl FnMut(Progress) -> anyhow::Result<()>,
    ) -> anyhow::Result<BackupReport> {
        let mut interrupt = std::pin::pin!(interrupt);
        // Selects the coordinator, which changes from page to page.
        let mut node_index = 0;
        for namespace in &self.metadata.namespaces {
            let mut position = match &self.resume {
                Some(resume) if resume.namespace > *namespace => continue,
                Some(resume) if resume.namespace == *namespace => resume.clone(),
                _ => ResumePoint::new(namespace, None),
            };
            loop {
                node_index += 1;
                let request = BackupRequest::Page(RecordsPageRequest {
                    namespace: namespace.clone(),
                    cursor: Some(position.cursor()),
                    r,
                    digest_only: self.diff.is_some(),
                });
                let reply = tokio::select! {
                    biased;
                    _ = &mut interrupt => Err(anyhow!("interrupted; a backup to a directory resumes when you repeat the command")),
                    reply = self.client.backup(node_index, &request) => reply.map_err(Into::into),
                };
                let (items, next) = match reply {
                    Ok(BackupReply::Page { items, next }) => (items, next),
                    Ok(_) => bail!("a node sent an unexpected response type; upgrade the node or this program"),
                    Err(error) => {
                        // Everything before `position` is complete, so the next run can start there.
                        if let BackupWriter::Files(files) = &mut self.writer {
                            files.checkpoint(&position)?;
                        }
                        return Err(error);
                    }
                };

                let page_end = next.map(|cursor| ResumePoint::new(namespace, Some(&cursor)));
                if let Some(diff) = &mut self.diff {
                    let fetcher = RecordFetcher { client: self.client, namespace, r, node_index };
                    diff.compare(&fetcher, items, page_end.as_ref(), &mut self.writer).await?;
                } else {
                    for (key, fetched) in items {
                        let Fetched::Record(record) = fetched else { continue };
                        let key = Blob(record::namespaced_key(namespace, &key));
                        self.writer.push(Entry { key, record: Some(record) })?;
                    }
                }

                let Some(page_end) = page_end else { break };
                position = page_end;
                self.writer.advance(&position)?;
                let BackupSize { keys, bytes, .. } = self.writer.size();
                let fraction = fraction_before(&self.metadata, namespace.as_str(), position.bucket);
                on_progress(Progress { fraction, keys, bytes })?;
            }
        }
        self.writer.finish(self.env.wall_ms())?;
        Ok(BackupReport { number: self.number, parent: self.parent, size: self.writer.size() })
    }
}

/// Returns the metadata for a new backup of `scope`.
async fn describe_cluster(env: &Env, client: &Client, scope: &Scope) -> anyhow::Result<BackupMetadata> {
    let lineages = lineage::get_or_assign(env, client).await?;
    let view = client.view();
    let existing: Vec<Namespace> = view.namespaces().map(|(name, _)| name.clone()).collect();
    let namespaces = match scope {
        Scope::All => existing,
        Scope::Namespace(name) if existing.contains(name) => vec![name.clone()],
        Scope::Namespace(name) => bail!("unknown namespace {name}"),
    };
    let cluster = view.info().cluster.clone();
    let partitions = view.info().partitions;
    Ok(BackupMetadata { cluster, lineages, partitions, namespaces, begun_ms: env.wall_ms() })
}

/// Returns the number and manifest of the backup to write, and deletes all other unfinished backups.
///
/// The newest backup is resumed if it is unfinished and has the same cluster and scope, unless it is incremental and
/// `full` is set. Otherwise a new backup builds on the newest complete one with the same cluster and scope, if any.
fn resume_or_create(dir: &Path, metadata: BackupMetadata, scope: Scope, full: bool) -> anyhow::Result<(u32, Manifest)> {
    let backups = directory::list(dir)?;
    let newest = backups.last().map_or(0, |backup| backup.number);
    let matches =
        |backup: &Backup| backup.manifest.scope == scope && backup.manifest.metadata.shares_lineage(&metadata.lineages);

    let mut resumable = None;
    for backup in backups.iter().filter(|backup| !backup.is_complete()) {
        if backup.number == newest && matches(backup) && (backup.manifest.after.is_none() || !full) {
            resumable = Some(backup);
        } else {
            writer::remove(&backup.path)?;
        }
    }
    if let Some(backup) = resumable {
        tracing::info!(backup = backup.number, "resuming an interrupted backup");
        return Ok((backup.number, backup.manifest.clone()));
    }

    let parent = backups.iter().rev().find(|backup| !full && backup.is_complete() && matches(backup));
    let parent = parent.map(|backup| backup.number);
    Ok((newest + 1, Manifest::new(metadata, scope, parent)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::MANIFEST_FILE;
    use crate::backup::tests::metadata;

    fn add_backup(dir: &Path, number: u32, parent: Option<u32>, ended_ms: Option<u64>) {
        let mut manifest = Manifest::new(metadata(), Scope::All, parent);
        manifest.ended_ms = ended_ms;
        let path = Backup::path_for(dir, number);
        std::fs::create_dir(&path).unwrap();
        std::fs::write(path.join(MANIFEST_FILE), manifest.encode()).unwrap();
    }

    /// Returns the number and the parent of the next backup.
    fn next_backup(dir: &Path, metadata: BackupMetadata, scope: Scope, full: bool) -> (u32, Option<u32>) {
        let (number, manifest) = resume_or_create(dir, metadata, scope, full).unwrap();
        (number, manifest.after)
    }

    #[test]
    fn builds_only_on_backups_of_the_same_cluster_and_scope() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        assert_eq!(next_backup(dir, metadata(), Scope::All, false), (1, None));

        add_backup(dir, 1, None, Some(9));
        assert_eq!(next_backup(dir, metadata(), Scope::All, false), (2, Some(1)));
        assert_eq!(next_backup(dir, metadata(), Scope::All, true), (2, None));
        assert_eq!(next_backup(dir, metadata(), Scope::Namespace(Namespace::default()), false), (2, None));
        let other_cluster = BackupMetadata { lineages: vec!["00".to_owned()], ..metadata() };
        assert_eq!(next_backup(dir, other_cluster, Scope::All, false), (2, None));
    }

    #[test]
    fn resumes_only_the_newest_unfinished_backup() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        add_backup(dir, 1, None, Some(9));
        add_backup(dir, 2, Some(1), None);
        add_backup(dir, 3, Some(1), None);
        assert_eq!(next_backup(dir, metadata(), Scope::All, false), (3, Some(1)));
        assert!(!Backup::path_for(dir, 2).exists());

        // An incremental backup cannot be resumed as a full one.
        assert_eq!(next_backup(dir, metadata(), Scope::All, true), (4, None));
        assert!(!Backup::path_for(dir, 3).exists() && Backup::path_for(dir, 1).exists());
    }
}
