//! Exports the values of namespaces, from a cluster or from a backup, as JSON lines or as a Redis dump.

use std::io::{ErrorKind, Write};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use dynamomini_client::{CausalContext, Client, Found, ScanOptions, Sibling};
use dynamomini_collections::{Header, Value};
use dynamomini_common::escape::escape;
use dynamomini_model::internal_key;
use dynamomini_model::types::{Consistency, Namespace};
use dynamomini_model::version::{Siblings, Version};
use futures_util::future::LocalBoxFuture;

use crate::data_file::Corruption;
use crate::paged::PageMap;
use crate::reader::BackupReader;
use crate::{jsonl, paged, rdb, waiting};

/// The number of buffered bytes that triggers a write.
const FLUSH_BYTES: usize = 256 * 1024;
/// The number of keys between two reports of progress.
const PROGRESS_KEYS: u64 = 1_000;

/// The file format of an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExportFormat {
    JsonLines,
    /// A Redis dump, which can hold only one value per key.
    Rdb {
        /// Whether a key with siblings is exported with its latest value. Otherwise, it fails the export.
        may_drop_siblings: bool,
    },
}

/// The result of an export.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExportReport {
    pub keys: u64,
    /// The number of keys that lost siblings in the export, because a Redis dump keeps only a key's latest value.
    pub keys_with_dropped_siblings: u64,
    /// Whether the export stopped early because the process that reads its output closed the pipe.
    pub is_cut_short: bool,
}

/// Writes an export. If the output is a pipe and its reader closes it, the export stops early and sets `is_cut_short`
/// in its report.
pub struct Exporter<'w> {
    output: &'w mut dyn Write,
    /// The encoder for a Redis dump, or `None` if the export format is JSON lines.
    dump: Option<rdb::Writer>,
    may_drop_siblings: bool,
    buffer: Vec<u8>,
    report: ExportReport,
}

impl<'w> Exporter<'w> {
    pub fn new(output: &'w mut dyn Write, format: ExportFormat) -> Self {
        let dump = (format != ExportFormat::JsonLines).then(rdb::Writer::default);
        let may_drop_siblings = format == ExportFormat::Rdb { may_drop_siblings: true };
        Self { output, dump, may_drop_siblings, buffer: Vec::new(), report: ExportReport::default() }
    }

    /// Checks whether no key has been exported so far.
    pub fn is_empty(&self) -> bool {
        self.report.keys == 0
    }

    /// Makes the following keys of a Redis dump belong to this database.
    pub fn select_database(&mut self, number: u64) {
        if let Some(dump) = &mut self.dump {
            dump.select_database(number);
        }
    }

    /// Scans a namespace with the read quorum `r`, and exports the keys that start with `prefix`. Calls `on_progress`
    /// with the total number of exported keys.
    pub fn add_cluster<'a>(
        &'a mut self,
        client: &'a Client,
        namespace: &'a Namespace,
        prefix: Bytes,
        r: Option<Consistency>,
        on_progress: &'a dyn Fn(u64),
    ) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        Box::pin(self.add_scanned(client, namespace, prefix, r, on_progress))
    }

    async fn add_scanned(
        &mut self,
        client: &Client,
        namespace: &Namespace,
        prefix: Bytes,
        r: Option<Consistency>,
        on_progress: &dyn Fn(u64),
    ) -> anyhow::Result<()> {
        let (client, is_atomic) = (&client.in_namespace(namespace.clone()), client.view().is_atomic(namespace));
        let mut scan = client.scan(prefix, ScanOptions { r, ..ScanOptions::default() });
        while let Some((key, found)) = waiting::explain(client, scan.next()).await? {
            let is_open = match header(&found).filter(|_| is_atomic) {
                None => self.add(&key, &found)?,
                Some(_) => {
                    let added = self.add_paged(client, namespace, &key, found).await;
                    added.with_context(|| format!("failed to export the large collection {}", escape(&key)))?
                }
            };
            if !is_open {
                break;
            }
            if self.report.keys.is_multiple_of(PROGRESS_KEYS) {
                on_progress(self.report.keys);
            }
        }
        Ok(())
    }

    /// Adds a key of which a scan has returned only the header.
    async fn add_paged(
        &mut self,
        client: &Client,
        namespace: &Namespace,
        key: &Bytes,
        mut found: Found,
    ) -> anyhow::Result<bool> {
        match client.get(key.clone()).await {
            Ok(found) if found.exists() => self.add(key, &found),
            Ok(_) => Ok(true),
            Err(error) if error.kind() == dynamomini_client::ErrorKind::Limit => {
                let Some((value, expires_at)) = paged::read(client, namespace, key).await? else { return Ok(true) };
                found.siblings.iter_mut().for_each(|sibling| sibling.expires_at = expires_at);
                self.add_value(key, found, &value)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Reads a backup and exports the keys that start with `prefix`. Omits values that have expired by `now_ms`.
    pub fn add_backup(
        &mut self,
        reader: &mut BackupReader,
        namespace: &Namespace,
        prefix: &[u8],
        now_ms: u64,
    ) -> anyhow::Result<()> {
        // A collection's pages are scattered over the backup, so paged collections are exported last.
        let (pages, mut paged) = (Arc::new(PageMap::default()), Vec::new());
        let is_atomic = reader.metadata.atomic.contains(namespace);
        while let Some(saved) = reader.next_record_in(Some(namespace), if is_atomic { &[] } else { prefix })? {
            let (key, mut found) = (saved.position.key, live_values(&saved.state, now_ms));
            match header(&found).filter(|_| is_atomic) {
                _ if is_atomic && internal_key::is_internal(&key) => {
                    pages.insert(key, found.siblings.pop().map(|page| page.value).unwrap_or_default());
                }
                _ if !key.starts_with(prefix) || !found.exists() => {}
                Some(header) => paged.push((key, header, found)),
                None if self.add(&key, &found)? => {}
                None => return Ok(()),
            }
        }
        for (key, header, found) in paged {
            let Ok(value) = pages.assemble(&key, header) else {
                reader.handle(Corruption::of_collection(namespace, &key))?;
                continue;
            };
            if !self.add_value(&key, found, &value)? {
                break;
            }
        }
        Ok(())
    }

    /// Writes the rest of the export.
    pub fn finish(mut self) -> anyhow::Result<ExportReport> {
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
                // Only `finish` writes the end of a dump, so no reader accepts the output of a failed export.
                ensure!(
                    found.siblings.len() == 1 || self.may_drop_siblings,
                    "key '{}' has siblings, but a Redis dump holds only one value per key; write a merged value, export \
                     JSON lines, or pass --force to keep only the latest value of each key",
                    escape(key)
                );
                self.report.keys_with_dropped_siblings += u64::from(found.siblings.len() > 1);
                let value = Value::decode(&latest.value).with_context(|| format!("key {}", escape(key)))?;
                dump.key(key, &value, latest.expires_at).with_context(|| format!("key {}", escape(key)))?;
                self.buffer.extend(dump.take());
            }
            _ => writeln!(self.buffer, "{}", jsonl::scan_object(true, key, found))?,
        }
        self.flush_if_full()
    }

    /// Like [`Self::add`], with a value of any size in place of the header in `found`.
    fn add_value(&mut self, key: &[u8], mut found: Found, value: &Value) -> anyhow::Result<bool> {
        let Some(sibling) = found.siblings.last_mut() else { return Ok(true) };
        if let Ok(encoded) = value.encode() {
            sibling.value = encoded;
            return self.add(key, &found);
        }
        self.report.keys += 1;
        if let Some(dump) = &mut self.dump {
            dump.key(key, value, sibling.expires_at).with_context(|| format!("key {}", escape(key)))?;
            self.buffer.extend(dump.take());
            return self.flush();
        }
        let mut parts = value.encode_parts().into_iter();
        sibling.value = parts.next().unwrap_or_default();
        for object in jsonl::part_objects(key, &found, parts.collect()) {
            writeln!(self.buffer, "{object}")?;
            if !self.flush_if_full()? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn flush_if_full(&mut self) -> anyhow::Result<bool> {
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

fn header(found: &Found) -> Option<Header> {
    Header::decode(&found.siblings.last()?.value)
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
