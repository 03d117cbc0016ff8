//! Exports the values of one namespace, from a cluster or from a backup, as JSON lines or as a Redis dump.

use std::io::{ErrorKind, Write};

use anyhow::Context as _;
use bytes::Bytes;

use crate::backup::reader::BackupReader;
use crate::backup::{jsonl, rdb, waiting};
use crate::client::{CausalContext, Client, Found, ScanOptions, Sibling};
use crate::common::escape::escape;
use crate::model::collection::Value;
use crate::model::types::Consistency;
use crate::model::version::{Siblings, Version};

/// The number of buffered bytes that triggers a write.
const FLUSH_BYTES: usize = 256 * 1024;

/// The file format of an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExportFormat {
    JsonLines,
    /// A Redis dump, which can hold only one value per key.
    Rdb,
}

/// The result of an export.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ExportReport {
    pub(crate) keys: u64,
    /// The number of keys that lost siblings in the export, because a Redis dump keeps only a key's latest value.
    pub(crate) keys_with_dropped_siblings: u64,
    /// Whether the export stopped early because the process that reads its output closed the pipe.
    pub(crate) is_cut_short: bool,
}

/// Writes an export to `W`. If `W` is a pipe and its reader closes it, the export stops early and sets `is_cut_short`
/// in its report.
pub(crate) struct Exporter<W> {
    output: W,
    /// The encoder for a Redis dump, or `None` if the export format is JSON lines.
    dump: Option<rdb::Writer>,
    buffer: Vec<u8>,
    report: ExportReport,
}

impl<W: Write> Exporter<W> {
    pub(crate) fn new(output: W, format: ExportFormat) -> Self {
        let dump = (format == ExportFormat::Rdb).then(rdb::Writer::default);
        Self { output, dump, buffer: Vec::new(), report: ExportReport::default() }
    }

    /// Scans the client's namespace with the read quorum `r`, and exports the keys that start with `prefix`.
    pub(crate) async fn add_cluster(
        &mut self,
        client: &Client,
        prefix: Bytes,
        r: Option<Consistency>,
    ) -> anyhow::Result<()> {
        let mut scan = client.scan(prefix, ScanOptions { r, ..ScanOptions::default() });
        while let Some((key, found)) = waiting::explain(client, scan.next()).await? {
            if !self.add(&key, &found)? {
                break;
            }
        }
        Ok(())
    }

    /// Reads a backup and exports the keys that start with `prefix`. Omits values that have expired by `now_ms`.
    pub(crate) fn add_backup(&mut self, reader: &mut BackupReader, prefix: &[u8], now_ms: u64) -> anyhow::Result<()> {
        while let Some(saved) = reader.next_record(prefix)? {
            let found = live_values(&saved.state, now_ms);
            if found.exists() && !self.add(&saved.position.key, &found)? {
                break;
            }
        }
        Ok(())
    }

    /// Writes the rest of the export.
    pub(crate) fn finish(mut self) -> anyhow::Result<ExportReport> {
        if let Some(dump) = self.dump.take() {
            self.buffer.extend(dump.end());
        }
        self.flush()?;
        Ok(self.report)
    }

    /// Adds a key that has a value. Returns false if the output is a pipe that the receiving process has closed.
    fn add(&mut self, key: &[u8], found: &Found) -> anyhow::Result<bool> {
        self.report.keys += 1;
        match (&mut self.dump, found.siblings.iter().max_by_key(|sibling| (sibling.stamp, sibling.dot))) {
            (Some(dump), Some(latest)) => {
                self.report.keys_with_dropped_siblings += u64::from(found.siblings.len() > 1);
                let value = Value::decode(&latest.value).with_context(|| format!("key {}", escape(key)))?;
                dump.key(key, &value, latest.expires_at);
                self.buffer.extend(dump.take());
            }
            _ => writeln!(self.buffer, "{}", jsonl::scan_object(true, key, found))?,
        }
        if self.buffer.len() >= FLUSH_BYTES { self.flush() } else { Ok(true) }
    }

    fn flush(&mut self) -> anyhow::Result<bool> {
        let written = self.output.write_all(&self.buffer).and_then(|()| self.output.flush());
        self.buffer.clear();
        match written {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {
                self.report.is_cut_short = true;
                Ok(false)
            }
            other => other.map(|()| true).context("failed to write the export"),
        }
    }
}

/// Returns the values that a read of the record would return, oldest first. With this order, the latest value wins when
/// the values are imported into a last-write-wins namespace.
fn live_values(state: &Siblings, now_ms: u64) -> Found {
    let sibling = |version: &Version| {
        let value = version.value.clone().unwrap_or_default();
        Sibling { value, expires_at: version.expires_at, dot: version.dot, stamp: state.visible_stamp(version) }
    };
    let mut siblings: Vec<Sibling> = state.live(now_ms).map(sibling).collect();
    siblings.sort_by_key(|sibling| (sibling.stamp, sibling.dot));
    Found { siblings, context: CausalContext::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finish_writes_buffered_keys() {
        let mut output = Vec::new();
        let mut exporter = Exporter::new(&mut output, ExportFormat::JsonLines);
        assert!(exporter.add(b"k", &Found::default()).unwrap());
        assert_eq!(exporter.finish().unwrap().keys, 1);
        let text = String::from_utf8(output).unwrap();
        assert!(text.contains("\"key\":\"k\"") && text.ends_with('\n'), "{text}");
    }
}
