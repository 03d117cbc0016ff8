//! `dynamomini backup restore`: brings records back, by merging them into what the cluster holds.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;

use crate::backup::{ResumePoint, KeyPosition};
use crate::cli::Context;
use crate::cli::backup::progress::{Progress, share_of};
use crate::backup::reader::SavedRecord;
use crate::cli::backup::{BackupReader, lineages};
use crate::cli::connect::{Connect, KeyEncoding};
use crate::client::Client;
use crate::common::env::millis;
use crate::common::limits;
use crate::model::hash::ClusterHash;
use crate::model::record;
use crate::model::types::{Consistency, Namespace};
use crate::model::version::Ballot;
use crate::storage;
use crate::wire::backup::{BackupReply, BackupRequest, MergeRequest};
use crate::wire::blob::Blob;

/// Requests under way at the same time.
const AT_ONCE: usize = 8;
/// How often it is written down how far a run has come.
const NOTED: std::time::Duration = std::time::Duration::from_secs(2);

/// Arguments of `backup restore`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The cluster may be in use, and have another name, size or storage. Nothing newer is overwritten: where both sides \
wrote since, the key has both values. What was deleted since in the cluster that was saved stays deleted; `dynamomini export \
--backup` gives its values. A run that was interrupted goes on. Needs an administrator's certificate.

Examples:
  dynamomini backup restore /mnt/backups
  dynamomini backup restore /mnt/backups --run 3 --namespace orders
  dynamomini backup restore /mnt/backups --prefix cart:
  ssh elsewhere 'cat cluster.dmb' | dynamomini backup restore -"
)]
pub(crate) struct Args {
    /// A folder of backups, a file that was made with `backup create -`, or - for standard input.
    #[arg(value_name = "DIR")]
    place: PathBuf,
    /// As of the backup with this number; by default the last.
    #[arg(long, value_name = "NUMBER")]
    run: Option<u32>,
    /// Only keys that begin with this.
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,
    /// Pass over what is damaged. Where a later backup cannot be read, keys come back as an earlier one has them.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    encoding: KeyEncoding,
    #[command(flatten)]
    connect: Connect,
}

/// What is wanted of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Wanted {
    run: Option<u32>,
    namespace: Option<Namespace>,
    prefix: Vec<u8>,
    /// When the backup was made.
    begun_ms: u64,
}

impl Wanted {
    fn has(&self, position: &KeyPosition) -> bool {
        self.namespace.as_ref().is_none_or(|only| only.as_str() == position.namespace)
            && position.key.starts_with(&self.prefix)
    }
}

/// How far a run has come, kept beside the backups.
#[derive(Debug, Serialize, Deserialize)]
struct Note {
    wanted: Wanted,
    reached: ResumePoint,
}

/// Records that are sent together.
struct Batch {
    namespace: Namespace,
    items: Vec<(Blob, Blob)>,
    last: KeyPosition,
    bytes: usize,
}

/// What a run did.
#[derive(Default)]
struct Tally {
    keys: u64,
    bytes: u64,
    left_out: u64,
}

impl Args {
    /// Restores.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { place, run, prefix, force, encoding, connect } = self;
        let namespace = connect.namespace()?;
        let mut source = BackupReader::open(&place, run, force)?;
        let begun_ms = source.metadata.begun_ms;
        let wanted = Wanted { run, namespace, prefix: encoding.decode(&prefix)?.to_vec(), begun_ms };
        let (tally, took) = connect.run(context, async |client, config| {
            check_namespaces(client, &source, &wanted)?;
            let lineages = lineages(context, client).await?;
            let name = format!("restoring-{}.json", lineages.first().map_or("", String::as_str));
            let mut bringing = Bringing {
                client,
                w: config.w,
                returns: source.metadata.shares_lineage(&lineages),
                to: *client.view().hash(),
                note: place.is_dir().then(|| place.join(name)),
                noted: Instant::now(),
                reached: None,
                wanted,
                tally: Tally::default(),
                progress: Progress::new(context, true),
            };
            bringing.run(&mut source).await?;
            Ok((bringing.tally, bringing.progress.end()))
        })?;
        let Tally { keys, bytes, left_out } = tally;
        let damaged = source.corruptions.iter().map(|damage| json!({"file": damage.file, "why": damage.why}));
        let value = json!({
            "done": true, "keys": keys, "bytes": bytes, "left_out": left_out,
            "damaged": damaged.collect::<Vec<_>>(), "took_ms": millis(took),
        });
        context.output.print(&value, |_| {
            let mut text = format!("{keys} keys restored in {}.{} s\n", took.as_secs(), took.subsec_millis() / 100);
            if left_out > 0 {
                text.push_str(&format!("{left_out} keys stay deleted: the cluster has deleted them since\n"));
            }
            for damage in &source.corruptions {
                text.push_str(&format!("passed over: {}: {}\n", damage.file, damage.why));
            }
            text
        })
    }
}

/// Refuses what has nowhere to go, before anything is written.
fn check_namespaces(client: &Client, source: &BackupReader, wanted: &Wanted) -> anyhow::Result<()> {
    let view = client.view();
    let saved = &source.metadata.namespaces;
    if let Some(only) = wanted.namespace.as_ref().filter(|only| !saved.contains(only)) {
        bail!("the backup has no namespace {only}");
    }
    let chosen = saved.iter().filter(|name| wanted.namespace.as_ref().is_none_or(|only| only == *name));
    let missing: Vec<&str> = chosen.filter(|name| view.policy(name).is_none()).map(Namespace::as_str).collect();
    if !missing.is_empty() {
        bail!(
            "the cluster has no namespace {}: add it to every node's configuration, or choose one with --namespace",
            missing.join(", ")
        );
    }
    Ok(())
}

/// A restore under way.
struct Bringing<'a> {
    client: &'a Client,
    w: Option<Consistency>,
    /// Whether the records come back to where they were read.
    returns: bool,
    /// The hashes of the cluster that they go to.
    to: ClusterHash,
    /// Where it is written down how far this has come, and when that was done.
    note: Option<PathBuf>,
    noted: Instant,
    /// The last key up to which all are restored.
    reached: Option<KeyPosition>,
    wanted: Wanted,
    tally: Tally,
    progress: Progress,
}

impl Bringing<'_> {
    async fn run(&mut self, source: &mut BackupReader) -> anyhow::Result<()> {
        self.skip(source)?;
        if let Err(error) = self.bring(source).await {
            self.write_down()?;
            return Err(error);
        }
        match &self.note {
            Some(note) if note.exists() => Ok(storage::remove_file(note)?),
            _ => Ok(()),
        }
    }

    async fn bring(&mut self, source: &mut BackupReader) -> anyhow::Result<()> {
        let client = self.client;
        let w = self.w;
        let returns = self.returns;
        let about = source.metadata.clone();
        let to = self.to;
        let wanted = self.wanted.clone();
        let mut waiting = None;
        let batches = std::iter::from_fn(|| next(source, &wanted, &to, returns, &mut waiting).transpose());
        let sent = stream::iter(batches.enumerate()).map(|(turn, batch)| async move {
            let Batch { namespace, items, last, bytes } = batch?;
            let keys = u64::try_from(items.len())?;
            let request = BackupRequest::Merge(MergeRequest { namespace, items, w, returns });
            match client.backup(turn, &request).await? {
                BackupReply::Merged { left_out } => Ok((last, keys, bytes, u64::from(left_out))),
                _ => bail!("a node sent a reply of the wrong kind: upgrade it or this program"),
            }
        });
        let mut sent = std::pin::pin!(sent.buffered(AT_ONCE));
        while let Some(done) = sent.next().await {
            let (last, keys, bytes, left_out) = done?;
            self.tally.keys += keys - left_out;
            self.tally.bytes += u64::try_from(bytes)?;
            self.tally.left_out += left_out;
            let share = share_of(&about.namespaces, about.partitions, &last);
            self.progress.show(share, self.tally.keys, self.tally.bytes)?;
            self.reached = Some(last);
            if self.noted.elapsed() >= NOTED {
                self.write_down()?;
            }
        }
        Ok(())
    }

    /// Passes over what an interrupted run has restored.
    fn skip(&self, source: &mut BackupReader) -> anyhow::Result<()> {
        let Some(path) = &self.note else { return Ok(()) };
        let note = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            read => read.with_context(|| format!("{} cannot be read", path.display()))?,
        };
        // Whatever it is, to begin anew does no harm.
        let Some(Note { reached, .. }) =
            serde_json::from_slice::<Note>(&note).ok().filter(|note| note.wanted == self.wanted)
        else {
            return Ok(());
        };
        tracing::info!("an interrupted restore goes on");
        while source.peek()?.is_some_and(|position| reached.includes(position)) {
            source.next()?;
        }
        Ok(())
    }

    /// Writes down how far this has come. A folder that cannot be written to is no obstacle.
    fn write_down(&mut self) -> anyhow::Result<()> {
        let (Some(path), Some(last)) = (&self.note, &self.reached) else { return Ok(()) };
        let namespace = Namespace::new(&last.namespace)?;
        let after = Some(last.key.to_vec());
        let reached = ResumePoint { namespace, bucket: last.bucket.0, after };
        let note = serde_json::to_vec(&Note { wanted: self.wanted.clone(), reached })?;
        if let Err(error) = storage::replace_file(path, &note) {
            tracing::info!(%error, "an interrupted run will begin anew: nothing can be noted beside the backups");
            self.note = None;
        }
        self.noted = Instant::now();
        Ok(())
    }
}

/// The next records to be sent together, encoded for the cluster that they go to. One that did not fit waits for the
/// next call.
fn next(
    source: &mut BackupReader,
    wanted: &Wanted,
    to: &ClusterHash,
    returns: bool,
    waiting: &mut Option<(KeyPosition, Bytes)>,
) -> anyhow::Result<Option<Batch>> {
    let mut batch: Option<Batch> = None;
    loop {
        let (position, record) = match waiting.take() {
            Some(waiting) => waiting,
            None => {
                let Some(saved) = source.next_record(|position| wanted.has(position))? else { return Ok(batch) };
                let SavedRecord { position, stored, record, state } = saved;
                if !returns && state.ballot() > Ballot::NONE {
                    let lineage = source.metadata.lineages.first().map_or("", String::as_str);
                    let origin = source.hash.checksum(lineage.as_bytes(), &[]);
                    (position, record::encode(to, &stored, &state.imported_from(origin)))
                } else {
                    (position, if source.hash == *to { record } else { record::encode(to, &stored, &state) })
                }
            }
        };
        let fits = batch.as_ref().is_none_or(|batch| {
            batch.namespace.as_str() == position.namespace
                && batch.items.len() < limits::RESTORED_RECORDS_MAX
                && batch.bytes < limits::RESTORED_BYTES
        });
        if !fits {
            *waiting = Some((position, record));
            return Ok(batch);
        }
        let namespace = Namespace::new(&position.namespace)?;
        let batch =
            batch.get_or_insert_with(|| Batch { namespace, items: Vec::new(), last: position.clone(), bytes: 0 });
        batch.bytes += record.len();
        batch.items.push((Blob(position.key.clone()), Blob(record)));
        batch.last = position;
    }
}
