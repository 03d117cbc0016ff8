//! Backups of atomic namespaces.
//!
//! A backup reads the records as they were when its *snapshot* started. While the snapshot lasts, the first change of
//! each key also writes a before-image of it. A record that is newer than the snapshot is replaced with that image.
//!
//! Clients take precedence: if the images take too long or do not fit, the batch ends the snapshots instead. Tombstone
//! collection keeps the tombstones that the scan needs. A snapshot ends with its backup, or ten minutes after the
//! backup's last request.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::knobs::Knob;
use dynamomini_coordinator::read_level::{ReadLevel, ReadMode};
use dynamomini_coordinator::records::to_fetched;
use dynamomini_coordinator::scan::checksums::PageChecksums;
use dynamomini_coordinator::scan::{PageEnd, Scan, Selection};
use dynamomini_coordinator::scope::RequestScope;
use dynamomini_coordinator::{get, keyspace, quorum, records, ring};
use dynamomini_model::internal_key;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::types::Namespace;
use dynamomini_model::version::Siblings;
use dynamomini_wire::atomic::{Output, Transaction};
use dynamomini_wire::backup::{BackupReply, ReadRequest, RecordsPageRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::{Fetched, ScanCursor};
use futures_util::future::{BoxFuture, try_join_all};
use tokio::time::{Instant, sleep};

use crate::native::unexpected_output;
use crate::sessions::AtomicNamespaces;
use crate::storage::state_of;
use crate::{flushed, limits};

/// The number of before-images that are read concurrently.
const CONCURRENCY: usize = 4;
/// The time between two attempts to start a snapshot that a `FLUSHDB` has delayed.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl AtomicNamespaces {
    /// Starts a snapshot, and returns its number.
    pub fn start_snapshot<'a>(
        self: &'a Arc<Self>,
        namespace: &'a Namespace,
        scope: RequestScope<'a>,
    ) -> BoxFuture<'a, Result<u64, ServeError>> {
        Box::pin(async move {
            let mut started = self.submit(namespace, Transaction::StartSnapshot, scope.deadline).await;
            while started == Err(flushed::in_progress()) && Instant::now() + 2 * FLUSH_POLL_INTERVAL < scope.deadline {
                sleep(FLUSH_POLL_INTERVAL).await;
                started = self.submit(namespace, Transaction::StartSnapshot, scope.deadline).await;
            }
            let Output::Number(number) = started? else { return Err(unexpected_output()) };
            let flushed = self.flush(namespace, scope.deadline).await;
            if flushed.is_err()
                && let Err(error) = self.submit(namespace, Transaction::EndSnapshot(number), scope.deadline).await
            {
                tracing::debug!(%namespace, %error, "failed to end the snapshot; it will expire");
            }
            flushed.map(|()| number)
        })
    }

    /// Reads one page of the records of keys and pages from a majority, including dead records.
    pub(super) async fn scan_records(
        &self,
        namespace: &Namespace,
        prefix: &[u8],
        cursor: Option<ScanCursor>,
        scope: RequestScope<'_>,
    ) -> Result<(Vec<(Blob, Siblings)>, Option<ScanCursor>), ServeError> {
        let (coordinator, view) = (self.coordinator(), self.coordinator().view());
        let (ring, keyspace) = (ring(&view, namespace)?, keyspace(&view, namespace)?);
        let (needed, prefix, limit) =
            (quorum(&view, namespace, Verb::Read, None)?, keyspace.key(prefix), limits::SCAN_PAGE_MAX);
        let selection = Selection::All;
        let is_complete = &|_| false;
        let scan = Scan {
            coordinator,
            ring,
            needed,
            asks_all_owners: false,
            keyspace,
            prefix,
            limit,
            wall_ms: 0,
            selection,
            is_complete,
            scope,
        };
        let checksums = PageChecksums::request(&scan, namespace, cursor.as_ref()).await;
        let is_complete = |partition| checksums.match_local(&scan, partition);
        let scan = Scan { is_complete: &is_complete, ..scan.clone() };

        let to_item =
            |_: &Bytes, key: &Bytes, state: &Siblings| is_user_data(key).then(|| (state.clone(), state.value_bytes()));
        scan.read(cursor, PageEnd::AtLimit, to_item).await
    }

    /// Reads one page of a snapshot.
    pub fn snapshot_page<'a>(
        self: &'a Arc<Self>,
        snapshot: u64,
        RecordsPageRequest { namespace, cursor, digest_only, .. }: RecordsPageRequest,
        scope: RequestScope<'a>,
    ) -> BoxFuture<'a, Result<BackupReply, ServeError>> {
        Box::pin(async move {
            let coordinator = self.coordinator();
            let view = coordinator.view();
            let keyspace = keyspace(&view, &namespace)?;
            // A key that is now deleted or expired may have been live in the snapshot.
            let (records, mut next) = self.scan_records(&namespace, b"", cursor, scope).await?;

            let states = self.in_snapshot(&namespace, snapshot, &records, scope).await?;
            if let Some((last, _)) = records[..states.len()].last().filter(|_| states.len() < records.len()) {
                next = Some(ScanCursor {
                    bucket: coordinator.locator.locate(keyspace, last).storage_key.bucket,
                    after: Some(last.clone()),
                });
            }
            let item = |((key, _), state): ((Blob, _), Siblings)| {
                let fetched = to_fetched(&coordinator.locator, &namespace, &key, &state, digest_only);
                (fetched != Fetched::Missing).then_some((key, fetched))
            };
            Ok(BackupReply::Page { items: records.into_iter().zip(states).filter_map(item).collect(), next })
        })
    }

    /// Returns the sums of the checksums of the current records in each bucket, or none while they include flushed keys.
    ///
    /// The records may be newer than the snapshot. But no change leaves a sum as it was, because the tombstones stay while
    /// the snapshot lasts. A bucket that equals an earlier backup now has therefore also equaled it in the snapshot.
    pub fn snapshot_checksums<'a>(
        self: &'a Arc<Self>,
        namespace: &'a Namespace,
        snapshot: u64,
        scope: RequestScope<'a>,
    ) -> BoxFuture<'a, Result<Vec<Option<u64>>, ServeError>> {
        Box::pin(async move {
            let keep = || self.submit(namespace, Transaction::KeepSnapshot(Some(snapshot)), scope.deadline);
            if keep().await? != Output::Number(snapshot) {
                return Ok(Vec::new());
            }
            let checksums = records::checksums(self.coordinator(), namespace, None, scope).await?;
            keep().await.map(|_| checksums)
        })
    }

    /// Reads keys of a snapshot. Returns as many as fit into a response, and at least one.
    pub fn snapshot_read<'a>(
        self: &'a Arc<Self>,
        snapshot: u64,
        ReadRequest { namespace, keys, .. }: ReadRequest,
        scope: RequestScope<'a>,
    ) -> BoxFuture<'a, Result<BackupReply, ServeError>> {
        Box::pin(async move {
            let (coordinator, view) = (self.coordinator(), self.coordinator().view());
            let ring = ring(&view, &namespace)?;
            let keyspace = keyspace(&view, &namespace)?;
            let level = ReadLevel { needed: quorum(&view, &namespace, Verb::Read, None)?, mode: ReadMode::Plain };
            let read = async |key: &Blob| {
                rpc::check_key(key)?;
                let storage_key = coordinator.locator.locate(keyspace, key).storage_key;
                let state = Box::pin(get::read(coordinator, ring, &storage_key, level, scope.in_background())).await?;
                Ok::<_, ServeError>((key.clone(), state))
            };

            let (mut records, mut bytes) = (Vec::new(), 0);
            for keys in keys.chunks(CONCURRENCY).take(limits::BATCH_KEYS_MAX / CONCURRENCY) {
                let read = try_join_all(keys.iter().map(read)).await?;
                bytes += read.iter().map(|(_, state)| state.value_bytes()).sum::<usize>();
                records.extend(read);
                if bytes > Knob::ListingSize.size(limits::SCAN_PAGE_BYTES) {
                    break;
                }
            }
            let states = self.in_snapshot(&namespace, snapshot, &records, scope).await?;
            let fetched =
                |((key, _), state): (&(Blob, _), _)| to_fetched(&coordinator.locator, &namespace, key, &state, false);
            Ok(BackupReply::Read(records.iter().zip(states).map(fetched).collect()))
        })
    }

    /// Returns the states that the first of these records had in a snapshot, as many as fit into a response. The state
    /// of a key without a value is empty.
    async fn in_snapshot(
        self: &Arc<Self>,
        namespace: &Namespace,
        snapshot: u64,
        records: &[(Blob, Siblings)],
        scope: RequestScope<'_>,
    ) -> Result<Vec<Siblings>, ServeError> {
        let state_then = async |(key, state): &(Blob, Siblings)| {
            if state.change_number() <= snapshot {
                return Ok(if state.latest(0).is_some() { state.clone() } else { Siblings::new() });
            }
            match self.submit(namespace, Transaction::GetBefore(key.clone(), snapshot), scope.deadline).await? {
                Output::Entry(entry) if entry.value.is_some() => Ok(state_of(&entry)),
                Output::Entry(_) => Ok(Siblings::new()),
                _ => Err(unexpected_output()),
            }
        };
        let (mut states, mut bytes) = (Vec::with_capacity(records.len()), 0);
        let soft_deadline = scope.arrived + (scope.deadline - scope.arrived) * 3 / 4;
        for chunk in records.chunks(CONCURRENCY) {
            let found = try_join_all(chunk.iter().map(state_then)).await?;
            bytes += found.iter().map(Siblings::value_bytes).sum::<usize>();
            states.extend(found);
            if bytes > limits::BATCH_BYTES_MAX || Instant::now() >= soft_deadline {
                break;
            }
        }
        // If the snapshot still exists now, it has existed while the records were read.
        let kept = self.submit(namespace, Transaction::KeepSnapshot(Some(snapshot)), scope.deadline).await?;
        if let Output::Number(flush) = kept
            && flush < snapshot
        {
            for ((key, record), state) in records.iter().zip(&mut states) {
                if record.change_number() < flush && !internal_key::is_internal(key) {
                    *state = Siblings::new();
                }
            }
        }
        Ok(states)
    }
}

/// Checks whether a record belongs into a backup.
pub(super) fn is_user_data(key: &[u8]) -> bool {
    InternalKey::of(key).is_none_or(InternalKey::is_user_data)
}
