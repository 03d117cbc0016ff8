//! `dynamomini backup verify`: reads backups as they will be read, and compares files with what was written down of
//! them.

use std::path::{Path, PathBuf};

use anyhow::bail;
use serde_json::json;

use crate::backup::{DataFile, EntryCounts, BlockKind, KeyPosition, decode_entries};
use crate::cli::backup::BackupReader;
use crate::backup::directory::{Backup, list};
use crate::backup::reader::{BlockReader, Corruption};
use crate::cli::{AlreadyReported, Context};
use crate::model::hash::ClusterHash;
use crate::model::record;

/// Arguments of `backup verify`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Reads every file, compares it with its SHA-256, and checks each record. Names what is damaged; the exit status is \
1 then. Needs no cluster.

Examples:
  dynamomini backup verify /mnt/backups
  dynamomini backup verify cluster.dmb"
)]
pub(crate) struct Args {
    /// A folder of backups, a file that was made with `backup create -`, or - for standard input.
    #[arg(value_name = "DIR")]
    place: PathBuf,
}

/// What was found.
#[derive(Default)]
struct Found {
    files: usize,
    keys: u64,
    damages: Vec<Corruption>,
}

impl Args {
    /// Checks.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        context.init_logging()?;
        let found = if self.place.is_dir() { folder(&self.place)? } else { stream(&self.place)? };
        let Found { files, keys, damages } = &found;
        let damaged = damages.iter().map(|damage| json!({"file": damage.file, "why": damage.why}));
        let value = json!({
            "whole": damages.is_empty(), "files": files, "keys": keys, "damaged": damaged.collect::<Vec<_>>(),
        });
        context.output.print(&value, |_| match damages.is_empty() {
            true => format!("{files} files with {keys} keys are whole\n"),
            false => damages.iter().map(|damage| format!("{}: {}\n", damage.file, damage.why)).collect(),
        })?;
        match damages.len() {
            0 => Ok(()),
            _ if context.output.is_json() => Err(AlreadyReported.into()),
            count => bail!("{count} damaged; `backup restore --force` passes over what cannot be read"),
        }
    }
}

fn folder(place: &Path) -> anyhow::Result<Found> {
    let mut found = Found::default();
    let runs = list(place)?;
    for run in &runs {
        let is_there = |before| runs.iter().any(|run| run.number == before && run.is_complete());
        if let Some(before) = run.manifest.after.filter(|before| !is_there(*before)) {
            let why = format!("it has only what changed since backup {before}, which is missing");
            found.damages.push(Corruption { file: run.path.display().to_string(), why });
        }
        for file in &run.manifest.files {
            found.files += 1;
            let path = run.path.join(&file.name);
            match check(run, &path, file) {
                Ok(keys) => found.keys += keys,
                Err(error) => {
                    found.damages.push(Corruption { file: path.display().to_string(), why: format!("{error:#}") });
                }
            }
        }
    }
    Ok(found)
}

/// Reads one file of a folder. Returns how many keys are in it.
fn check(run: &Backup, path: &Path, file: &DataFile) -> anyhow::Result<u64> {
    let about = &run.manifest.metadata;
    let hash = ClusterHash::new(&about.cluster);
    let mut blocks = BlockReader::open(path)?;
    let mut last = None;
    let mut counted = EntryCounts::default();
    loop {
        match blocks.next()?? {
            (BlockKind::Metadata, _) => {}
            (BlockKind::Records, plain) => {
                for entry in decode_entries(&plain)? {
                    let place = KeyPosition::new(&hash, about.partitions, &entry.key.0);
                    if place.is_none() || place <= last {
                        bail!("its keys are not in order");
                    }
                    last = place;
                    entry.record.iter().try_for_each(|record| record::check(&hash, &entry.key, &record.0))?;
                    match entry.record {
                        Some(_) => counted.keys += 1,
                        None => counted.gone += 1,
                    }
                }
            }
            (BlockKind::End, plain) => {
                if serde_json::from_slice::<EntryCounts>(&plain)? != counted {
                    bail!("it holds another number of keys than it says");
                }
                break;
            }
        }
    }
    if blocks.digest()? != (file.bytes, file.sha256.clone()) {
        bail!("it is another file than was written: its SHA-256 is not that in the manifest");
    }
    Ok(counted.keys)
}

fn stream(place: &Path) -> anyhow::Result<Found> {
    let mut source = BackupReader::open(place, None, true)?;
    let mut keys = 0;
    while source.next_record(|_| true)?.is_some() {
        keys += 1;
    }
    Ok(Found { files: 1, keys, damages: source.corruptions })
}
