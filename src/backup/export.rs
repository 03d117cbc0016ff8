//! `dynamomini export`: writes keys with their values to a file, for `import`, for Redis, or for whatever reads lines
//! of JSON.

use std::io;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::json;

use crate::backup::rdb::Writer;
use crate::cli::backup::BackupReader;
use crate::cli::connect::{Connect, KeyEncoding, escape};
use crate::cli::out_file::OutFile;
use crate::cli::{Context, output, scan};
use crate::client::{CausalContext, Found, ScanOptions, Sibling};
use crate::model::collection::Value;
use crate::model::version::{Siblings, Version};

/// Bytes after which what is ready is written.
const FLUSH: usize = 256 * 1024;

/// Arguments of `export`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Writes lines of JSON as `scan --values --json` does, or, to a FILE whose name ends in .rdb, a dump that Redis \
starts from. `import` takes both. A dump has one value of each key: the latest, where there are several.
With --backup the keys are as they were then, those too that were deleted since, and no cluster is asked.

Examples:
  dynamomini export all.jsonl
  dynamomini export dump.rdb --namespace sessions
  dynamomini export --prefix cart: | jq -r .key
  dynamomini export --backup backups --prefix cart: | dynamomini import -"
)]
pub(crate) struct Args {
    /// The file; by default standard output.
    #[arg(default_value = "-", hide_default_value = true)]
    file: PathBuf,
    /// Only keys that begin with this.
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,
    /// Write a dump of Redis, whatever the name of the file.
    #[arg(long)]
    rdb: bool,
    /// Take the keys from this folder of backups, or file of one.
    #[arg(long, value_name = "DIR")]
    backup: Option<PathBuf>,
    /// As of the backup with this number; by default the last.
    #[arg(long, value_name = "NUMBER", requires = "backup")]
    run: Option<u32>,
    /// Pass over what is damaged in the backup.
    #[arg(long, requires = "backup")]
    force: bool,
    #[command(flatten)]
    encoding: KeyEncoding,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    /// Writes the file.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { file, prefix, rdb, backup, run, force, encoding, connect } = self;
        let prefix = encoding.decode(&prefix)?;
        let mut out = Out::create(&file, rdb || file.extension().is_some_and(|ending| ending == "rdb"))?;
        match backup {
            Some(place) => {
                context.init_logging()?;
                let namespace = connect.namespace()?.unwrap_or_default();
                let mut source = BackupReader::open(&place, run, force)?;
                let is_wanted =
                    |namespace_of: &str, key: &[u8]| namespace_of == namespace.as_str() && key.starts_with(&prefix);
                let now_ms = context.env.wall_ms();
                while let Some(saved) = source.next_record(|at| is_wanted(&at.namespace, &at.key))? {
                    let found = live(&saved.state, now_ms);
                    if found.exists() && !out.add(&saved.position.key, &found)? {
                        break;
                    }
                }
                for damage in &source.corruptions {
                    output::note(&format!("passed over: {}: {}", damage.file, damage.why));
                }
            }
            None => connect.run(context, async |client, config| {
                let mut scan = client.scan(prefix, ScanOptions { r: config.r, ..ScanOptions::default() });
                while let Some((key, found)) = scan.next().await? {
                    if !out.add(&key, &found)? {
                        break;
                    }
                }
                Ok(())
            })?,
        }
        let Counts { keys, several } = out.finish()?;
        if several > 0 {
            output::note(&format!("{several} keys have several values: the dump has the latest of each"));
        }
        if file == Path::new("-") {
            return Ok(());
        }
        let value = json!({"done": true, "keys": keys, "several": several});
        context.output.print(&value, |_| format!("{keys} keys in {}\n", file.display()))
    }
}

/// What a reader would have seen of a record. The latest value comes last: written back one after the other, that one
/// counts where only one does.
fn live(state: &Siblings, now_ms: u64) -> Found {
    let sibling = |version: &Version| {
        let value = version.value.clone().unwrap_or_default();
        let expires_at = version.expires_at;
        Sibling { value, expires_at, dot: version.dot, stamp: version.stamp }
    };
    let mut siblings: Vec<Sibling> = state.live(now_ms).map(sibling).collect();
    siblings.sort_by_key(|one| (one.stamp, one.dot));
    Found { siblings, context: CausalContext::default() }
}

/// How much was written.
#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    keys: u64,
    /// Keys of which a dump lacks values.
    several: u64,
}

/// What is being written. A file gets its name once it is whole.
struct Out {
    /// `None` for standard output.
    to: Option<OutFile>,
    dump: Option<Writer>,
    ready: Vec<u8>,
    counts: Counts,
}

impl Out {
    fn create(file: &Path, is_dump: bool) -> anyhow::Result<Self> {
        let to = (file != Path::new("-")).then(|| OutFile::create(file)).transpose()?;
        let dump = is_dump.then(Writer::default);
        Ok(Self { to, dump, ready: Vec::new(), counts: Counts::default() })
    }

    /// Adds a key that has a value. False when the reader has gone, so that more is of no use.
    fn add(&mut self, key: &[u8], found: &Found) -> anyhow::Result<bool> {
        self.counts.keys += 1;
        match (&mut self.dump, found.siblings.iter().max_by_key(|one| (one.stamp, one.dot))) {
            (Some(dump), Some(latest)) => {
                self.counts.several += u64::from(found.siblings.len() > 1);
                let value = Value::decode(&latest.value).with_context(|| format!("key {}", escape(key)))?;
                dump.key(key, &value, latest.expires_at);
                self.ready.extend(dump.take());
            }
            _ => self.ready.extend(scan::lines(true, true, key, found).into_bytes()),
        }
        if self.ready.len() >= FLUSH { self.flush() } else { Ok(true) }
    }

    fn flush(&mut self) -> anyhow::Result<bool> {
        let written = match &mut self.to {
            Some(to) => to.file().write_all(&self.ready),
            None => io::stdout().write_all(&self.ready).and_then(|()| io::stdout().flush()),
        };
        self.ready.clear();
        match written {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
            other => other.map(|()| true).context("the export cannot be written"),
        }
    }

    fn finish(mut self) -> anyhow::Result<Counts> {
        if let Some(dump) = self.dump.take() {
            self.ready.extend(dump.end());
        }
        self.flush()?;
        self.to.map_or(Ok(()), OutFile::finish)?;
        Ok(self.counts)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_file_has_its_name_once_it_is_whole() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("all.jsonl");
        drop(Out::create(&file, false).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "a draft was left behind");
        let mut out = Out::create(&file, false).unwrap();
        assert!(out.add(b"k", &Found::default()).unwrap() && !file.exists());
        assert_eq!(out.finish().unwrap().keys, 1);
        assert!(fs::read_to_string(&file).unwrap().contains("\"key\":\"k\""));
        assert!(Out::create(&dir.path().join("none/all.jsonl"), false).is_err());
    }
}
