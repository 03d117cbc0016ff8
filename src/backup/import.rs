//! Imports JSON lines or a Redis dump into a cluster, overwriting each key.

use std::collections::BTreeMap;
use std::io::{BufRead, Read};
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use tokio::time::Instant;

use crate::backup::batch;
use crate::backup::batch::{BatchEntry, EntrySource, WriteMode};
use crate::backup::chunk_timeout::ChunkTimeout;
use crate::backup::jsonl::JsonLines;
use crate::backup::rdb::{Crc, DumpValue, Item, Parser, RdbError};
use crate::client::{Client, SetOptions};
use crate::common::limits;
use crate::model::types::Consistency;

/// The result of an import, or its progress so far.
#[derive(Debug, Default)]
pub(crate) struct ImportReport {
    pub(crate) written: u64,
    pub(crate) expired: u64,
    pub(crate) failed: u64,
    /// The number of skipped keys in each of a dump's other databases.
    pub(crate) other_databases: BTreeMap<u64, u64>,
}

/// An event that an import reports to its caller.
pub(crate) enum ImportEvent<'a> {
    /// A key was not imported. The import continues.
    KeyFailed { key: &'a str, error: &'a str },
    /// A chunk of keys was processed.
    Progress(&'a ImportReport),
}

/// An input file whose format has been detected.
pub(crate) struct ImportSource(Format);

enum Format {
    JsonLines(JsonLines),
    Rdb(DumpEntries),
}

impl ImportSource {
    /// Detects the format of `reader`. `name` identifies the input in error messages, `database` selects a database of
    /// a Redis dump, and `now_ms` converts expiry times to TTLs.
    pub(crate) fn open(mut reader: Box<dyn BufRead>, name: String, database: u64, now_ms: u64) -> anyhow::Result<Self> {
        let first = reader.fill_buf().with_context(|| format!("failed to read {name}"))?.first().copied();
        // A dump starts with REDIS or VALKEY, and no JSON text starts with either letter.
        Ok(Self(match first {
            Some(b'R' | b'V') => Format::Rdb(DumpEntries::new(reader, name, database, now_ms)),
            _ => Format::JsonLines(JsonLines::new(reader, name, None, now_ms)),
        }))
    }
}

/// Writes all keys of `source` with the write quorum `w`. `request_timeout` is the normal timeout, which
/// [`ChunkTimeout`] extends while the cluster is overloaded.
pub(crate) async fn import(
    client: &Client,
    w: Option<Consistency>,
    request_timeout: Duration,
    mut source: ImportSource,
    mut on_event: impl FnMut(ImportEvent<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<ImportReport> {
    let entries: &mut dyn EntrySource = match &mut source.0 {
        Format::JsonLines(lines) => lines,
        Format::Rdb(dump) => dump,
    };
    let mut report = ImportReport::default();
    let chunk_timeout = ChunkTimeout::default();
    loop {
        let chunk = batch::next_chunk(entries).with_context(|| format!("after {} keys", report.written))?;
        if chunk.is_empty() {
            break;
        }

        let timeout = chunk_timeout.next(request_timeout);
        let mode = WriteMode::Set(SetOptions::default().w(w).timeout(timeout));
        let started = Instant::now();
        let outcomes = batch::write_chunk(client, &mode, &chunk).await;
        chunk_timeout.record(started.elapsed(), timeout);

        for (entry, outcome) in chunk.iter().zip(outcomes) {
            match outcome {
                Ok(Some(_)) => report.written += 1,
                Ok(None) => report.expired += 1,
                Err(error) => {
                    report.failed += 1;
                    on_event(ImportEvent::KeyFailed { key: &entry.name, error: &error })?;
                }
            }
        }
        on_event(ImportEvent::Progress(&report))?;
    }
    if let Format::Rdb(dump) = source.0 {
        report.other_databases = dump.other_databases;
    }
    Ok(report)
}

/// Reads the keys of one database from a Redis dump.
struct DumpEntries {
    reader: Box<dyn BufRead>,
    name: String,
    database: u64,
    now_ms: u64,
    parser: Parser,
    /// Input that has been read but not parsed yet.
    buffer: Bytes,
    crc: Crc,
    /// The number of keys returned so far.
    count: u64,
    finished: bool,
    other_databases: BTreeMap<u64, u64>,
}

impl DumpEntries {
    fn new(reader: Box<dyn BufRead>, name: String, database: u64, now_ms: u64) -> Self {
        Self {
            reader,
            name,
            database,
            now_ms,
            parser: Parser::default(),
            buffer: Bytes::new(),
            crc: Crc::default(),
            count: 0,
            finished: false,
            other_databases: BTreeMap::new(),
        }
    }

    /// Extends the buffer. It at least doubles, so that a large value is parsed only a logarithmic number of times.
    fn fill(&mut self) -> anyhow::Result<()> {
        const READ_MIN: usize = 1024 * 1024;
        let buffered = self.buffer.len();
        if buffered >= limits::RDB_ENTRY_MAX {
            bail!("{}: a key and its value exceed the limit of {} bytes", self.name, limits::RDB_ENTRY_MAX);
        }
        let mut bytes = self.buffer.to_vec();
        let read = self.reader.by_ref().take(u64::try_from(buffered.max(READ_MIN))?).read_to_end(&mut bytes);
        if read.with_context(|| format!("failed to read {}", self.name))? == 0 {
            bail!("{}: {}", self.name, RdbError::Truncated);
        }
        self.buffer = bytes.into();
        Ok(())
    }

    /// Returns the next item with its raw bytes.
    fn next_item(&mut self) -> anyhow::Result<(Item, Bytes)> {
        loop {
            match self.parser.next(&self.buffer) {
                Ok((item, consumed)) => return Ok((item, self.buffer.split_to(consumed))),
                Err(RdbError::Truncated) => self.fill()?,
                Err(error) => bail!("{}: {error}", self.name),
            }
        }
    }
}

impl EntrySource for DumpEntries {
    fn next(&mut self) -> anyhow::Result<Option<BatchEntry>> {
        while !self.finished {
            let (item, bytes) = self.next_item()?;
            if let Item::End(checksum) = item {
                self.finished = true;
                // The checksum covers the end opcode. It is 0 if Redis was configured not to compute one.
                self.crc.add(&bytes[..1]);
                if checksum != 0 && checksum != self.crc.value() {
                    bail!("{}: checksum mismatch; some of the imported keys may be corrupt", self.name);
                }
                break;
            }
            self.crc.add(&bytes);

            let Item::Key { database, key, value, expires_at } = item else { continue };
            if database != self.database {
                *self.other_databases.entry(database).or_default() += 1;
                continue;
            }
            self.count += 1;
            let value = match value {
                DumpValue::Value(value) => value.encode().map_err(|error| format!("cannot be stored: {error}")),
                DumpValue::Unsupported(kind) => Err(format!("is a {kind}, which is not supported")),
            };
            let ttl = expires_at.map(|expires_ms| Duration::from_millis(expires_ms.saturating_sub(self.now_ms)));
            return Ok(Some(BatchEntry::key(self.count, key, value, ttl)));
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

    fn entries(dump: Vec<u8>) -> DumpEntries {
        DumpEntries::new(Box::new(Cursor::new(dump)), "dump.rdb".to_owned(), 0, 1_000)
    }

    fn first_error(dump: Vec<u8>) -> String {
        let mut entries = entries(dump);
        std::iter::from_fn(|| entries.next().transpose()).find_map(Result::err).unwrap().to_string()
    }

    #[test]
    fn reads_keys_in_order_and_reports_corruption() {
        let mut writer = Writer::default();
        for number in 0..3 {
            writer.key(format!("k{number}").as_bytes(), &Value::String("v".into()), Some(999 + number));
        }
        let dump = writer.end();
        let mut intact = entries(dump.clone());
        let names: Vec<String> = std::iter::from_fn(|| intact.next().unwrap()).map(|entry| entry.name).collect();
        assert_eq!(names, ["k0", "k1", "k2"]);
        assert!(intact.next().unwrap().is_none());

        let mut corrupt = dump.clone();
        *corrupt.last_mut().unwrap() ^= 1;
        let error = first_error(corrupt);
        assert!(error.starts_with("dump.rdb: checksum mismatch"), "{error}");
        assert_eq!(first_error(dump[..dump.len() - 9].to_vec()), "dump.rdb: the dump is truncated");
    }
}
