//! Imports JSON or a Redis dump into a cluster, overwriting each key.

use std::time::Duration;

use anyhow::Context as _;
use dynamomini_client::{Client, SetOptions};
use dynamomini_collections as collections;
use dynamomini_collections::Value;
use dynamomini_common::env::Env;
use dynamomini_model::types::{Consistency, Namespace};
use futures_util::future::LocalBoxFuture;
use tokio::time::Instant;

use crate::batch::{BatchEntry, EntrySource, WriteMode};
use crate::chunk_timeout::ChunkTimeout;
use crate::dump::{DumpEntries, DumpOmissions, GeospatialKeys};
use crate::jsonl::JsonEntries;
use crate::source::{Content, Source};
use crate::{batch, paged, waiting};

/// The result of an import, or its progress so far.
#[derive(Debug, Default)]
pub struct ImportReport {
    pub written: u64,
    pub expired: u64,
    pub failed: u64,
    /// The number of keys whose written data differs from the input, such as hashes whose fields lost their expiry
    /// times.
    pub changed: u64,
    /// The number of written keys that had no TTL in the input and therefore got the namespace's default TTL.
    pub given_default_ttl: u64,
    pub omissions: DumpOmissions,
    pub geospatial: GeospatialKeys,
}

/// An event that an import reports to its caller.
pub enum ImportEvent<'a> {
    /// A key was not imported. The import continues. `key` is empty if the input has no readable key.
    KeyFailed { key: &'a str, error: &'a str },
    /// A key was imported, but differs from the input.
    KeyChanged { key: &'a str, warning: &'a str },
    /// A chunk of keys was processed.
    Progress(&'a ImportReport),
}

/// The destination of an import.
pub struct ImportTarget {
    pub namespace: Namespace,
    pub w: Option<Consistency>,
    /// The normal timeout, which [`ChunkTimeout`] extends while the cluster is overloaded.
    pub request_timeout: Duration,
}

/// A reader for the keys of an input file, which is either JSON or a Redis dump.
pub struct ImportEntries(Format);

enum Format {
    Json(JsonEntries),
    Dump(Box<DumpEntries>),
}

impl ImportEntries {
    /// Starts reading `source`. If that is a Redis dump, `database` selects one database instead of all.
    pub fn new(source: Source, database: Option<u64>) -> anyhow::Result<Self> {
        Ok(Self(match source.content {
            Content::Dump(input) => Format::Dump(Box::new(DumpEntries::new(input, source.name, database)?)),
            Content::Json(_) => Format::Json(JsonEntries::new(source, None)?),
        }))
    }

    pub fn is_dump(&self) -> bool {
        matches!(self.0, Format::Dump(_))
    }

    /// Returns the database of a dump whose keys come next.
    pub fn database(&self) -> Option<u64> {
        match &self.0 {
            Format::Json(_) => None,
            Format::Dump(dump) => Some(dump.database),
        }
    }

    /// Continues with the next database, once the keys of the current one have been read. Returns false if there is none.
    pub fn advance(&mut self) -> bool {
        match &mut self.0 {
            Format::Json(_) => false,
            Format::Dump(dump) => dump.advance(),
        }
    }

    fn source(&mut self) -> &mut dyn EntrySource {
        match &mut self.0 {
            Format::Json(json) => json,
            Format::Dump(dump) => &mut **dump,
        }
    }

    /// Adds to the report what the input has held besides the imported keys.
    pub fn finish(self, report: &mut ImportReport) {
        if let Format::Dump(dump) = self.0 {
            report.omissions = dump.omissions;
            report.geospatial = dump.geospatial;
        }
    }

    /// Reads the whole input without writing anything, calling `on_key` with the number of keys so far.
    ///
    /// # Errors
    /// Fails if an import would stop before the end of the input. Invalid keys do not stop an import.
    pub fn check(mut self, mut on_key: impl FnMut(u64)) -> anyhow::Result<DumpOmissions> {
        let mut keys = 0;
        loop {
            if self.source().next(0)?.is_some() {
                keys += 1;
                on_key(keys);
            } else if !self.advance() {
                break;
            }
        }
        let mut report = ImportReport::default();
        self.finish(&mut report);
        Ok(report.omissions)
    }
}

/// Writes the keys of `entries` up to the end of the current database, and adds the results to `report`.
pub fn import<'a>(
    env: &'a Env,
    client: &'a Client,
    target: ImportTarget,
    entries: &'a mut ImportEntries,
    report: &'a mut ImportReport,
    on_event: &'a mut dyn FnMut(ImportEvent<'_>) -> anyhow::Result<()>,
) -> LocalBoxFuture<'a, anyhow::Result<()>> {
    Box::pin(run_import(env, client, target, entries, report, on_event))
}

async fn run_import(
    env: &Env,
    client: &Client,
    ImportTarget { namespace, w, request_timeout }: ImportTarget,
    entries: &mut ImportEntries,
    report: &mut ImportReport,
    mut on_event: impl FnMut(ImportEvent<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let has_default_ttl = client.view().policy(&namespace).is_some_and(|policy| policy.ttl.is_some());
    let is_atomic = client.view().is_atomic(&namespace);
    let client = &client.in_namespace(namespace.clone()).waiting_for_owners();
    if let Format::Dump(dump) = &mut entries.0 {
        dump.allow_large_collections(is_atomic);
    }
    let env = &crate::clock::with_cluster_time(env, client).await?;
    let chunk_timeout = ChunkTimeout::default();
    loop {
        let mut chunk = batch::next_chunk(env, entries.source()).with_context(|| match report.written {
            0 => "nothing was imported".to_owned(),
            written => format!("the import stopped after writing {written} of the keys"),
        })?;
        if chunk.is_empty() {
            break;
        }
        if !is_atomic {
            for entry in chunk.iter_mut().filter(|entry| is_stream(entry)) {
                entry.writes = Err("the value is a stream; import it into an atomic namespace".to_owned());
            }
        }

        let timeout = chunk_timeout.next(request_timeout);
        let mode = WriteMode::Set(SetOptions::default().w(w).timeout(timeout));
        let started = Instant::now();
        let outcomes = waiting::explain_delay(client, batch::write_chunk(client, &mode, &chunk)).await;
        chunk_timeout.record(started.elapsed(), timeout);

        for (entry, outcome) in chunk.iter().zip(outcomes) {
            let is_written = match entry.large.as_ref().filter(|_| is_atomic) {
                Some(large) => {
                    let written = paged::write(env, client, &namespace, large).await;
                    written.map(|()| true).map_err(|error| format!("{error:#}"))
                }
                None => outcome.map(|written| written.is_some()),
            };
            match is_written {
                Ok(true) => {
                    report.written += 1;
                    let mut values = entry.writes.iter().flat_map(|writes| &writes.values);
                    report.given_default_ttl += u64::from(has_default_ttl && values.any(|value| value.ttl.is_none()));
                    if let Some(warning) = &entry.warning {
                        report.changed += 1;
                        on_event(ImportEvent::KeyChanged { key: &entry.name, warning })?;
                    }
                }
                Ok(false) => report.expired += 1,
                Err(error) => {
                    report.failed += 1;
                    on_event(ImportEvent::KeyFailed { key: &entry.name, error: &error })?;
                }
            }
        }
        on_event(ImportEvent::Progress(report))?;
    }
    Ok(())
}

fn is_stream(entry: &BatchEntry) -> bool {
    let mut values = entry.writes.iter().flat_map(|writes| &writes.values);
    values.any(|timed| collections::is_stream(&timed.value))
        || entry.large.as_ref().is_some_and(|large| matches!(large.value, Value::Stream(_)))
}

#[cfg(test)]
mod tests;
