//! Deletes the internal records of atomic namespaces that are no longer needed.
//!
//! The preferred owner of a namespace looks for them in its own replica. That replica may be outdated, so each deletion
//! is a transaction that checks again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::common::env::{millis, pause, wait_idle};
use crate::model::collection::{Header, Root};
use crate::model::internal_key::{self, InternalKey};
use crate::model::keyspace::Keyspace;
use crate::model::record;
use crate::model::types::{Bucket, Namespace};
use crate::placement::view::ClusterView;
use crate::replication::base::NodeHandles;
use crate::replication::coordinate::atomic::sessions::{AtomicNamespaces, Orphans};
use crate::replication::coordinate::atomic::storage::{Place, entry_of};
use crate::replication::coordinate::consensus::preferred_owner;
use crate::replication::limits;
use crate::replication::replica::storage_error;
use crate::wire::atomic::{Entry, Output, Transaction};
use crate::wire::blob::Blob;
use crate::wire::error::ServeError;

/// The time between two sweeps.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout of one transaction.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of records that are read at a time.
const PAGE: (usize, usize) = (256, limits::SCAN_PAGE_BYTES);
/// A sweep leaves the remaining pages to the next sweep once it has found this many in use, or has read this many bytes.
const KEPT_PAGES_MAX: usize = 2048;
const READ_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The versions of the records of sessions and clients, with the times at which this node first saw them. A record that
/// has not changed for longer than any request can be retried is not needed, whatever the wall clocks say.
type Sightings = BTreeMap<Bytes, (u64, Instant)>;

/// The position at which the search for stray pages continues.
#[derive(Default)]
struct PageCursor {
    bucket: u32,
    after: Option<Bytes>,
}

/// Frees the pages of the collections that this node's sequencers have deleted.
pub(super) async fn free_orphans(atomic: Arc<AtomicNamespaces>, mut orphans: Orphans) {
    while let Some((place, root_key)) = wait_idle(orphans.recv()).await {
        atomic.is_freeing.store(true, Ordering::Relaxed);
        let mut result = free_pages(&atomic, &place.namespace, root_key).await;
        if result.is_ok() && orphans.is_empty() {
            result = atomic.flush(&place.namespace, Instant::now() + STEP_TIMEOUT).await;
        }
        if let Err(error) = result {
            tracing::debug!(namespace = %place.namespace, %error, "failed to free the pages of a collection; will retry");
        }
        atomic.is_freeing.store(!orphans.is_empty(), Ordering::Relaxed);
    }
}

impl AtomicNamespaces {
    /// Checks whether the usage of a namespace may still include collections that were deleted.
    pub(crate) async fn has_unfreed_pages(&self, keyspace: &Keyspace) -> Result<bool, ServeError> {
        let (base, queue) = (self.coordinator(), &self.delivery.orphans);
        let header = base.register_header(keyspace).await?;
        // The pages that a writer without a lease has kept from being freed wait for the next sweep.
        let swept_ms = header.restoring_until_ms + millis(2 * SWEEP_INTERVAL);
        Ok(header.restore().is_some()
            || base.env.wall_ms() < swept_ms
            || queue.capacity() < queue.max_capacity()
            || self.is_freeing.load(Ordering::Relaxed))
    }
}

async fn free_pages(atomic: &Arc<AtomicNamespaces>, namespace: &Namespace, root_key: Bytes) -> Result<(), ServeError> {
    loop {
        let (started, step) = (Instant::now(), Transaction::FreePages(Blob(root_key.clone())));
        if atomic.submit(namespace, step, started + STEP_TIMEOUT).await? == Output::Number(0) {
            return Ok(());
        }
        // Leave at least half of the sequencer's time to the clients.
        pause(started.elapsed()).await;
    }
}

/// Sweeps the atomic namespaces of which this node is the preferred owner, at regular intervals.
pub(super) async fn run(atomic: Arc<AtomicNamespaces>) {
    let coordinator = atomic.coordinator();
    let mut sightings = Sightings::new();
    let mut cursors: BTreeMap<Keyspace, PageCursor> = BTreeMap::new();
    loop {
        let has_atomic = |view: &ClusterView| view.namespaces().any(|(namespace, _)| view.is_atomic(namespace));
        wait_idle(coordinator.views.wait_until(|view| has_atomic(view))).await;
        pause(SWEEP_INTERVAL).await;

        let (view, earlier) = (coordinator.view(), std::mem::take(&mut sightings));
        cursors.retain(|keyspace, _| view.catalog().accepts(keyspace.as_str()));
        for (namespace, _) in view.namespaces().filter(|(namespace, _)| view.is_atomic(namespace)) {
            let Ok(place) = Place::new(coordinator, &view, namespace) else { continue };
            let cursor = cursors.entry(place.keyspace.clone()).or_default();
            if preferred_owner(coordinator, place.owners(&view).read).is_some_and(|(_, node)| node == coordinator.id)
                && let Err(error) = sweep(&atomic, &place, &earlier, &mut sightings, cursor).await
            {
                tracing::debug!(%namespace, %error, "failed to sweep an atomic namespace; will retry");
            }
        }
    }
}

async fn sweep(
    atomic: &Arc<AtomicNamespaces>,
    place: &Place,
    earlier: &Sightings,
    sightings: &mut Sightings,
    cursor: &mut PageCursor,
) -> Result<(), ServeError> {
    let (base, namespace) = (atomic.coordinator(), &place.namespace);
    // This also stores the changes that a failed sequencer has left in the register. It fails during a restore.
    atomic.flush(namespace, Instant::now() + STEP_TIMEOUT).await?;
    let header = base.register_header(&place.keyspace).await?;

    let kinds = [InternalKey::BeforeImage, InternalKey::ClientWrites, InternalKey::Root, InternalKey::Session];
    let mut obsolete = Vec::new();
    for (bucket, kind) in
        (0..base.locator.buckets().count()).flat_map(|bucket| kinds.map(|kind| (Bucket(bucket), kind)))
    {
        let mut walk = base.replica.walk_bucket(bucket, &place.keyspace.key(&kind.key(&[])), PAGE);
        while let Some(page) = walk.next().await.map_err(|error| storage_error(&error))? {
            let started = Instant::now();
            for (stored_key, record) in page {
                let Some((_, key)) = record::split_namespaced_key(&stored_key) else { continue };
                // Anti-entropy repairs an unreadable record.
                let Ok(state) = base.replica.decode(&stored_key, &record) else { continue };
                let Entry { version, value: Some(value), .. } = entry_of(&state) else { continue };
                let is_obsolete = match kind {
                    InternalKey::Root => {
                        if !is_referenced(base, place, &key, &value).await?
                            && let Err(error) = free_pages(atomic, namespace, key).await
                        {
                            tracing::debug!(%namespace, %error, "failed to free the pages of a collection; will retry");
                        }
                        continue;
                    }
                    InternalKey::BeforeImage => {
                        // A snapshot with a higher number may have started since the register was read.
                        let number = internal_key::first_number(&key).unwrap_or_default();
                        number <= header.number && !header.has_snapshot(number)
                    }
                    _ => {
                        let seen = earlier.get(&stored_key).filter(|(seen, _)| *seen == version);
                        let seen = seen.map_or(started, |(_, since)| *since);
                        sightings.insert(Bytes::copy_from_slice(&stored_key), (version, seen));
                        seen.elapsed() >= limits::REPLACED_RETENTION
                    }
                };
                obsolete.extend(is_obsolete.then(|| Transaction::Forget(Blob(key), version)));
            }
            // Most buckets have few such records, so the deletions of several buckets share a batch.
            if obsolete.len() >= PAGE.0 {
                submit_all(atomic, namespace, std::mem::take(&mut obsolete)).await?;
            }
            base.pace.throttle(&base.meters, started.elapsed()).await;
        }
    }
    submit_all(atomic, namespace, obsolete).await?;
    free_stray_pages(atomic, place, cursor).await
}

/// Frees the pages that cannot be found through a root, such as those that a restore of release 0.3.0 has left behind.
/// They are rare and pages are most of the data, so each sweep examines only a part of a large namespace.
async fn free_stray_pages(
    atomic: &Arc<AtomicNamespaces>,
    place: &Place,
    cursor: &mut PageCursor,
) -> Result<(), ServeError> {
    let base = atomic.coordinator();
    let prefix = place.keyspace.key(&InternalKey::Page.key(&[]));
    let mut strays = Vec::new();
    let mut kept_pages = 0;
    let mut read_bytes = 0;
    while kept_pages < KEPT_PAGES_MAX && read_bytes < READ_BYTES_MAX {
        if cursor.bucket >= base.locator.buckets().count() {
            *cursor = PageCursor::default();
            break;
        }
        let started = Instant::now();
        let mut walk = base.replica.walk_bucket(Bucket(cursor.bucket), &prefix, PAGE);
        if let Some(after) = cursor.after.clone() {
            walk.skip_to(after);
        }
        let records = walk.next().await.map_err(|error| storage_error(&error))?;
        cursor.after = walk.cursor();
        if cursor.after.is_none() {
            cursor.bucket += 1;
        }
        let Some(records) = records else { continue };

        for (stored_key, record) in records {
            let Some((_, key)) = record::split_namespaced_key(&stored_key) else { continue };
            let Some((id, page)) = internal_key::page_address(&key) else { continue };
            read_bytes += record.len();
            if !record::lifetime(&record).is_some_and(|lifetime| lifetime.is_live(0)) {
                continue;
            }
            let root = base.local_value(&place.keyspace, &InternalKey::Root.key(&[id])).await?;
            if root.is_some_and(|root| Root::covers(&root, page)) {
                kept_pages += 1;
            } else {
                strays.push(Transaction::FreePages(Blob(key)));
            }
        }
        if strays.len() >= PAGE.0 {
            submit_all(atomic, &place.namespace, std::mem::take(&mut strays)).await?;
        }
        base.pace.throttle(&base.meters, started.elapsed()).await;
    }
    submit_all(atomic, &place.namespace, strays).await
}

async fn submit_all(
    atomic: &Arc<AtomicNamespaces>,
    namespace: &Namespace,
    transactions: Vec<Transaction>,
) -> Result<(), ServeError> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    let outcomes =
        join_all(transactions.into_iter().map(|transaction| atomic.submit(namespace, transaction, deadline)));
    outcomes.await.into_iter().try_for_each(|outcome| outcome.map(drop))
}

/// Checks whether, in the local replica, the key that owns a root page still refers to it.
async fn is_referenced(base: &NodeHandles, place: &Place, root_key: &[u8], root: &[u8]) -> Result<bool, ServeError> {
    let Some(Root { owner, .. }) = Root::decode(root).filter(|root| !root.owner.is_empty()) else { return Ok(false) };
    let header = base.local_value(&place.keyspace, &owner).await?.and_then(|value| Header::decode(&value));
    Ok(header.is_some_and(|header| header.root_key() == root_key))
}
