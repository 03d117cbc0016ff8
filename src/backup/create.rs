//! `dynamomini backup create`: saves what a cluster holds, while it is in use.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use serde_json::json;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::backup::{BackupMetadata, Entry, Manifest, ResumePoint, Scope};
use crate::backup::incremental::{RecordFetcher, Diff};
use crate::backup::directory::Backup;
use crate::cli::backup::progress::{Progress, share};
use crate::backup::writer::{DirWriter, BackupWriter};
use crate::backup::{directory, writer};
use crate::cli::backup::{BackupReader, lineages};
use crate::cli::connect::Connect;
use crate::cli::{Context, output};
use crate::client::Client;
use crate::common::env::millis;
use crate::common::meter::quantity;
use crate::daemon::lock::Lock;
use crate::model::record;
use crate::model::types::{Consistency, Namespace};
use crate::storage;
use crate::wire::backup::{BackupReply, BackupRequest, RecordsPageRequest};
use crate::wire::blob::Blob;
use crate::wire::rpc::Fetched;

/// Arguments of `backup create`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Saves each key once, whatever the number of its copies, with siblings, contexts, tombstones and expiry. The \
cluster goes on as usual: nodes give this as much time as their other work in the background gets. Each key is saved as it is at \
some moment of the run. In a folder that holds a backup of the cluster already, only what has changed since is saved. One that was \
interrupted goes on. Needs an administrator's certificate.

Examples:
  dynamomini backup create /mnt/backups
  dynamomini backup create /mnt/backups --full
  dynamomini backup create - | ssh elsewhere 'cat > cluster.dmb'"
)]
pub(crate) struct Args {
    /// The folder of backups, which is made if it is not there; - writes one file to standard output.
    #[arg(value_name = "DIR")]
    place: PathBuf,
    /// Save everything, not only what has changed since the last backup in the folder.
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    connect: Connect,
}

/// What became of a backup.
struct Report {
    number: Option<u32>,
    after: Option<u32>,
    counts: (u64, u64, u64),
    took_ms: u64,
}

impl Args {
    /// Saves.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { place, full, connect } = self;
        let streams = place == Path::new("-");
        if streams && std::io::stdout().is_terminal() {
            bail!("a backup is no text for a terminal: name a folder, or write it to a file or a pipe");
        }
        let scope = connect.namespace()?.map_or(Scope::All, Scope::Namespace);
        let report = connect.run(context, async |client, config| {
            let about = about(context, client, &scope).await?;
            // Held until the backup has ended.
            let _lock = if streams { None } else { Some(lock(&place)?) };
            let Begun { number, after, about, known, target } = match streams {
                true => Begun { number: None, after: None, known: None, target: BackupWriter::stream(&about)?, about },
                false => begin(&place, about, scope, full)?,
            };
            let progress = Progress::new(context, !streams);
            let interrupt = signal(SignalKind::interrupt())?;
            let mut saving = Saving { client, r: config.r, about, target, known, progress, interrupt };
            saving.run().await?;
            saving.target.finish(context.env.wall_ms())?;
            let took_ms = millis(saving.progress.end());
            Ok(Report { number, after, counts: saving.target.counts(), took_ms })
        })?;
        let Report { number, after, counts: (keys, gone, bytes), took_ms } = report;
        let value = json!({
            "done": true, "run": number, "after": after, "keys": keys, "gone": gone, "bytes": bytes, "took_ms": took_ms,
        });
        let text = text(&place, &report);
        match (streams, context.output.is_json()) {
            (true, true) => output::note(&value.to_string()),
            (true, false) => output::note(text.trim_end()),
            (false, _) => context.output.print(&value, |_| text)?,
        }
        Ok(())
    }
}

fn text(place: &Path, report: &Report) -> String {
    let Report { number, after, counts: (keys, gone, bytes), took_ms } = report;
    let took = format!("{}.{} s", took_ms / 1_000, took_ms % 1_000 / 100);
    let size = quantity::bytes(*bytes);
    match (number, after) {
        (Some(number), Some(after)) => format!(
            "backup {number} in {}: {keys} keys changed and {gone} gone since backup {after}, {size}, {took}\n",
            place.display()
        ),
        (Some(number), None) => format!("backup {number} in {}: {keys} keys, {size}, {took}\n", place.display()),
        _ => format!("{keys} keys, {size}, {took}\n"),
    }
}

/// What is to be saved.
async fn about(context: &Context, client: &Client, scope: &Scope) -> anyhow::Result<BackupMetadata> {
    let lineages = lineages(context, client).await?;
    let view = client.view();
    let all = view.namespaces().map(|(name, _)| name.clone());
    let namespaces: Vec<Namespace> = match scope {
        Scope::All => all.collect(),
        Scope::Namespace(only) => all.filter(|name| name == only).collect(),
    };
    if namespaces.is_empty()
        && let Scope::Namespace(only) = scope
    {
        bail!("there is no namespace {only}");
    }
    let cluster = view.info().cluster.clone();
    let partitions = view.info().partitions;
    Ok(BackupMetadata { cluster, lineages, partitions, namespaces, begun_ms: context.env.wall_ms() })
}

/// Makes the folder, and keeps others from writing to it.
fn lock(place: &Path) -> anyhow::Result<Lock> {
    storage::create_directory(place).with_context(|| format!("{} cannot be made", place.display()))?;
    Lock::take(&place.join("lock")).with_context(|| format!("{} cannot be written to now", place.display()))
}

/// What a backup begins with.
struct Begun {
    number: Option<u32>,
    after: Option<u32>,
    about: BackupMetadata,
    known: Option<Diff>,
    target: BackupWriter,
}

/// Goes on with a backup that was interrupted, or begins one after the last that fits, or a whole one.
fn begin(place: &Path, about: BackupMetadata, scope: Scope, full: bool) -> anyhow::Result<Begun> {
    let runs = directory::list(place)?;
    let last = runs.last().map_or(0, |run| run.number);
    let fits = |run: &&Backup| run.manifest.scope == scope && run.manifest.metadata.shares_lineage(&about.lineages);
    let unfinished = runs.iter().filter(|run| !run.is_complete());
    let (goes_on, left): (Vec<&Backup>, Vec<&Backup>) =
        unfinished.partition(|run| run.number == last && fits(run) && (run.manifest.after.is_none() || !full));
    left.into_iter().try_for_each(|run| writer::remove(&run.path))?;
    let (number, manifest) = match goes_on.first() {
        Some(run) => {
            tracing::info!(backup = run.number, "an interrupted backup goes on");
            (run.number, run.manifest.clone())
        }
        None => {
            let before = runs.iter().rev().filter(|run| run.is_complete()).find(fits).filter(|_| !full);
            let before = before.map(|run| run.number);
            (last + 1, Manifest::new(about.clone(), scope.clone(), before))
        }
    };
    let after = manifest.after;
    let mut known = match after {
        Some(after) => {
            let before = directory::chain(place, Some(after)).context("a whole backup is needed: use --full")?;
            Some(Diff::new(BackupReader::from_chain(&before, false)))
        }
        None => None,
    };
    if let (Some(known), Some(next)) = (&mut known, &manifest.next) {
        known.skip(next)?;
    }
    let about = manifest.metadata.clone();
    let files = DirWriter::new(Backup::path_for(place, number), manifest)?;
    Ok(Begun { number: Some(number), after, about, known, target: BackupWriter::Files(Box::new(files)) })
}

/// A backup that is being made.
struct Saving<'a> {
    client: &'a Client,
    r: Option<Consistency>,
    about: BackupMetadata,
    target: BackupWriter,
    /// The backups before, if only changes are saved.
    known: Option<Diff>,
    progress: Progress,
    interrupt: Signal,
}

impl Saving<'_> {
    async fn run(&mut self) -> anyhow::Result<()> {
        let next = match &self.target {
            BackupWriter::Files(files) => files.manifest.next.clone(),
            BackupWriter::Stream(_) => None,
        };
        let mut turn = 0;
        for namespace in self.about.namespaces.clone() {
            let next = next.as_ref().filter(|next| next.namespace >= namespace);
            let mut place = match next {
                Some(next) if next.namespace > namespace => continue,
                Some(next) => next.clone(),
                None => ResumePoint::new(&namespace, None),
            };
            loop {
                turn += 1;
                let end = self.page(&namespace, &place, turn).await?;
                let Some(end) = end else { break };
                place = end;
                self.target.advance(&place)?;
                let share = share(&self.about.namespaces, self.about.partitions, namespace.as_str(), place.bucket);
                let (keys, _, bytes) = self.target.counts();
                self.progress.show(share, keys, bytes)?;
            }
        }
        Ok(())
    }

    /// Saves a page, and returns where the next one begins; `None` at the end of the namespace.
    async fn page(&mut self, namespace: &Namespace, place: &ResumePoint, turn: usize) -> anyhow::Result<Option<ResumePoint>> {
        let request = BackupRequest::Page(RecordsPageRequest {
            namespace: namespace.clone(),
            cursor: Some(place.cursor()),
            r: self.r,
            digest_only: self.known.is_some(),
        });
        let reply = tokio::select! {
            biased;
            _ = self.interrupt.recv() => Err(anyhow!("interrupted; in a folder the same command goes on from here")),
            reply = self.client.backup(turn, &request) => reply.map_err(Into::into),
        };
        let reply = match reply {
            Ok(reply) => reply,
            Err(error) => {
                self.progress.end();
                // What there is stays, and the next run goes on behind it.
                if let BackupWriter::Files(files) = &mut self.target {
                    files.checkpoint(place)?;
                }
                return Err(error);
            }
        };
        let BackupReply::Page { items, next } = reply else {
            bail!("a node sent a reply of the wrong kind: upgrade it or this program");
        };
        let end = next.map(|next| ResumePoint::new(namespace, Some(&next)));
        match &mut self.known {
            Some(known) => {
                let asker = RecordFetcher { client: self.client, namespace, r: self.r, turn };
                known.compare(&asker, items, end.as_ref(), &mut self.target).await?;
            }
            None => {
                for (key, fetched) in items {
                    let Fetched::Record(record) = fetched else { continue };
                    let key = Blob(record::namespaced_key(namespace, &key));
                    self.target.push(Entry { key, record: Some(record) })?;
                }
            }
        }
        Ok(end)
    }
}
