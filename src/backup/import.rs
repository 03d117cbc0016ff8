//! `dynamomini import`: writes what a file holds, be it lines of JSON or a dump of Redis.

use std::collections::BTreeMap;
use std::io::{BufRead, IsTerminal, Read};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use serde_json::json;
use tokio::time::Instant;

use crate::backup::rdb::{Crc, Parser, RdbError, DumpValue, Item};
use crate::backup::batch::{EntrySource, BatchEntry, JsonLines, WriteMode};
use crate::cli::connect::{Connect, escape};
use crate::backup::chunk_timeout::ChunkTimeout;
use crate::cli::{AlreadyReported, Context, batch, output};
use crate::client::{Client, SetOptions};
use crate::common::limits;
use crate::config::ClientConfig;

/// Arguments of `import`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "FILE is what `export` or `scan --values --json` wrote, or a dump of Redis or Valkey (dump.rdb): what it begins \
with tells. Each value takes the place of whatever its key holds. Keys that the cluster has no time for wait up to a minute. What \
failed is named, and the exit status is 1 then.

Examples:
  dynamomini import all.jsonl
  dynamomini import /var/lib/redis/dump.rdb
  dynamomini import dump.rdb --database 1 --namespace sessions
  dynamomini export --backup backups --prefix cart: | dynamomini import -"
)]
pub(crate) struct Args {
    /// The file; - for standard input.
    file: PathBuf,
    /// Which of the databases in a dump of Redis to take.
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    database: u64,
    #[command(flatten)]
    connect: Connect,
}

/// What became of the keys.
#[derive(Debug, Default)]
struct Tally {
    written: u64,
    expired: u64,
    failed: u64,
    /// Keys of other databases of a dump, which were left out.
    others: BTreeMap<u64, u64>,
}

impl Args {
    /// Writes.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { file, database, connect } = self;
        let (mut reader, name) = batch::open(&file)?;
        let now_ms = context.env.wall_ms();
        // No line of JSON begins like this.
        let first = reader.fill_buf().with_context(|| format!("{name} cannot be read"))?.first();
        let is_dump = matches!(first, Some(b'R' | b'V'));
        let tally = connect.run(context, async |client, config| {
            if !is_dump {
                return write(context, client, config, &mut JsonLines::new(reader, name, None, now_ms)).await;
            }
            let mut keys = Keys::new(reader, name, database, now_ms);
            let tally = write(context, client, config, &mut keys).await?;
            Ok(Tally { others: keys.others, ..tally })
        })?;

        let Tally { written, expired, failed, others } = &tally;
        let value =
            json!({"done": true, "keys": written, "expired": expired, "failed": failed, "other_databases": others});
        context.output.print(&value, |_| tally.text())?;
        match *failed {
            0 => Ok(()),
            _ if context.output.is_json() => Err(AlreadyReported.into()),
            _ => bail!("{failed} of {} keys failed", written + expired + failed),
        }
    }
}

impl Tally {
    fn text(&self) -> String {
        let mut text = format!("{} keys imported\n", self.written);
        if self.expired > 0 {
            text.push_str(&format!("{} had expired\n", self.expired));
        }
        for (database, keys) in &self.others {
            text.push_str(&format!(
                "{keys} keys of database {database} were left out: --database {database} takes them\n"
            ));
        }
        text
    }
}

/// Writes all that there is, and names what fails.
async fn write(
    context: &Context,
    client: &Client,
    config: &ClientConfig,
    from: &mut dyn EntrySource,
) -> anyhow::Result<Tally> {
    let shows_progress = std::io::stderr().is_terminal();
    let mut tally = Tally::default();
    let patience = ChunkTimeout::default();
    loop {
        let chunk = batch::next_chunk(from).with_context(|| format!("after {} keys", tally.written))?;
        if chunk.is_empty() {
            break;
        }

        let timeout = patience.next(config.timeout);
        let way = WriteMode::Set(SetOptions::default().w(config.w).timeout(timeout));
        let began = Instant::now();
        let outcomes = batch::write_chunk(client, &way, &chunk).await;
        patience.record(began.elapsed(), timeout);
        if shows_progress {
            output::progress("");
        }
        for (entry, outcome) in chunk.iter().zip(outcomes) {
            match outcome {
                Ok(Some(_)) => tally.written += 1,
                Ok(None) => tally.expired += 1,
                Err(why) => {
                    tally.failed += 1;
                    match context.output.is_json() {
                        true => context.output.line(&json!({"key": entry.name, "error": why}).to_string())?,
                        false => output::note(&format!("{}: {why}", escape(entry.name.as_bytes()))),
                    }
                }
            }
        }
        if shows_progress {
            output::progress(&format!("{} imported, {} failed", tally.written, tally.failed));
        }
    }
    if shows_progress {
        output::progress("");
    }
    Ok(tally)
}

/// The keys of a dump of Redis.
struct Keys {
    reader: Box<dyn BufRead>,
    name: String,
    database: u64,
    now_ms: u64,
    dump: Parser,
    /// What was read of it and is not done with yet.
    buffer: Bytes,
    sum: Crc,
    number: u64,
    ended: bool,
    others: BTreeMap<u64, u64>,
}

impl Keys {
    fn new(reader: Box<dyn BufRead>, name: String, database: u64, now_ms: u64) -> Self {
        let dump = Parser::default();
        let buffer = Bytes::new();
        let sum = Crc::default();
        let others = BTreeMap::new();
        Self { reader, name, database, now_ms, dump, buffer, sum, number: 0, ended: false, others }
    }

    /// Reads as much again as there is, and some at least.
    fn read_on(&mut self) -> anyhow::Result<()> {
        /// Bytes that are read at a time, mostly.
        const PIECE: usize = 1024 * 1024;
        let had = self.buffer.len();
        if had >= limits::RDB_ENTRY_MAX {
            bail!("{}: a key has more than {} bytes with its value", self.name, limits::RDB_ENTRY_MAX);
        }
        let mut bytes = self.buffer.to_vec();
        let read = self.reader.by_ref().take(u64::try_from(had.max(PIECE))?).read_to_end(&mut bytes);
        if read.with_context(|| format!("{} cannot be read", self.name))? == 0 {
            bail!("{}: {}", self.name, RdbError::Truncated);
        }
        self.buffer = bytes.into();
        Ok(())
    }

    /// The next thing in the dump, with the bytes that it took.
    fn item(&mut self) -> anyhow::Result<(Item, Bytes)> {
        loop {
            match self.dump.next(&self.buffer) {
                Ok((item, took)) => return Ok((item, self.buffer.split_to(took))),
                Err(RdbError::Truncated) => self.read_on()?,
                Err(fault) => bail!("{}: {fault}", self.name),
            }
        }
    }

    fn entry(&self, key: Bytes, found: DumpValue, expires_at: Option<u64>) -> BatchEntry {
        let value = match found {
            DumpValue::Value(value) => value.encode().map_err(|error| format!("cannot be stored: {error}")),
            DumpValue::Unsupported(what) => Err(format!("is a {what}, which has no place here")),
        };
        let life = expires_at.map(|at| Duration::from_millis(at.saturating_sub(self.now_ms)));
        BatchEntry::key(self.number, key, value, life)
    }
}

impl EntrySource for Keys {
    fn next(&mut self) -> anyhow::Result<Option<BatchEntry>> {
        while !self.ended {
            let (item, bytes) = self.item()?;
            if let Item::End(sum) = item {
                self.ended = true;
                self.sum.add(&bytes[..1]);
                // Redis can be told to take none.
                if sum != 0 && sum != self.sum.value() {
                    bail!("{}: its checksum is not that of its content: some keys may be damaged", self.name);
                }
                break;
            }
            self.sum.add(&bytes);
            let Item::Key { database, key, value: found, expires_at } = item else { continue };
            if database == self.database {
                self.number += 1;
                return Ok(Some(self.entry(key, found, expires_at)));
            }
            *self.others.entry(database).or_default() += 1;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;
    use crate::backup::rdb::Writer;
    use crate::model::collection::Value;

    fn keys(dump: Vec<u8>) -> Keys {
        Keys::new(Box::new(Cursor::new(dump)), "dump.rdb".to_owned(), 0, 1_000)
    }

    #[test]
    fn keys_come_in_order_and_damage_is_told() {
        let mut writer = Writer::default();
        for number in 0..3 {
            writer.key(format!("k{number}").as_bytes(), &Value::String("v".into()), Some(999 + number));
        }
        let dump = writer.end();
        let mut all = keys(dump.clone());
        let names: Vec<String> = std::iter::from_fn(|| all.next().unwrap()).map(|entry| entry.name).collect();
        assert_eq!(names, ["k0", "k1", "k2"]);
        assert!(all.next().unwrap().is_none());

        let mut bent = dump.clone();
        let last = bent.len() - 1;
        bent[last] ^= 1;
        let mut bent = keys(bent);
        let fault = std::iter::repeat_with(|| bent.next()).find_map(Result::err).unwrap().to_string();
        assert!(fault.starts_with("dump.rdb: its checksum"), "{fault}");
        let mut cut = keys(dump[..dump.len() - 9].to_vec());
        let fault = std::iter::repeat_with(|| cut.next()).find_map(Result::err).unwrap().to_string();
        assert_eq!(fault, "dump.rdb: the dump ends early");
    }
}
