//! Deletes the internal records of atomic namespaces that are no longer needed.
//!
//! The preferred owner of a namespace looks for them in its own replica. That replica may be outdated, so each deletion
//! is a transaction that checks again.
//!
//! A sweep has three parts. A part that has found nothing to delete is skipped until the replica stores a record that
//! concerns it, or until something expires. That knowledge exists only in memory, so a restart repeats all parts.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_collections::{Header, Root};
use dynamomini_common::env::{pause, wait_idle};
use dynamomini_coordinator::consensus::preferred_owner;
use dynamomini_handles::NodeHandles;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Bucket, Epoch, Namespace};
use dynamomini_model::{internal_key, record};
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::storage_error;
use dynamomini_replica::trees::WriteCounts;
use dynamomini_wire::atomic::{Entry, Outcome, Output, RegisterHeader, Transaction};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::limits;
use crate::sessions::{AtomicNamespaces, Orphans};
use crate::storage::{Place, entry_of};

/// The time between two sweeps.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// The time after which a staged record counts as left over. An earlier deletion would only make its batch run again.
const STAGED_RETENTION: Duration = Duration::from_secs(90);
/// The timeout of one transaction.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of records that are read at a time.
const PAGE: (usize, usize) = (256, limits::SCAN_PAGE_BYTES);
/// A sweep leaves the remaining pages to the next sweep once it has found this many in use, or has read this many bytes.
const KEPT_PAGES_MAX: usize = 2048;
const READ_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The number of steps that a sweep takes for the backlog of one collection. Each reads up to 192 KiB of leaves.
const CLEANUP_STEPS_MAX: usize = 64;
/// The number of collections whose urgent cleanup can wait at once. The sweep finds any others.
pub(super) const BACKLOGS_QUEUED_MAX: usize = 1024;

/// The versions of the records of sessions and clients, and of staged records, with the times at which they become
/// obsolete. Each time counts from when this node first saw the version, so it does not depend on wall clocks.
type Sightings = BTreeMap<Bytes, (u64, Instant)>;

/// The position at which the search for stray pages continues.
#[derive(Default)]
struct PageCursor {
    bucket: u32,
    after: Option<Bytes>,
    /// The count of page writes at the start of the search, unless the search has found a stray page since.
    clean_since: Option<u64>,
}

/// The result of a part of a sweep that has left nothing to delete.
#[derive(Clone, Copy)]
struct Clean<T> {
    /// The count of the writes that concern the part, from before it started.
    writes: u64,
    /// The earliest time at which a record that was kept can become obsolete.
    until: Option<T>,
}

/// Checks whether a part of a sweep can be skipped.
fn is_clean<T: PartialOrd>(clean: Option<Clean<T>>, writes: u64, now: T) -> bool {
    clean.is_some_and(|clean| clean.writes == writes && clean.until.is_none_or(|until| now < until))
}

/// This node's knowledge from the earlier sweeps of a namespace.
struct SweepHistory {
    /// The epoch of the store. In another epoch, any record may differ.
    epoch: Epoch,
    sightings: Sightings,
    cursor: PageCursor,
    bookkeeping: Option<Clean<Instant>>,
    /// The time is that of the wall clock, because keys expire by it.
    roots: Option<Clean<u64>>,
    /// The count of page writes for which no page is stray.
    pages: Option<u64>,
}

impl SweepHistory {
    fn new(epoch: Epoch) -> Self {
        Self {
            epoch,
            sightings: Sightings::new(),
            cursor: PageCursor::default(),
            bookkeeping: None,
            roots: None,
            pages: None,
        }
    }

    fn is_clean(&self, writes: WriteCounts, wall_ms: u64) -> bool {
        is_clean(self.bookkeeping, writes.bookkeeping, Instant::now())
            && is_clean(self.roots, writes.user_data, wall_ms)
            && self.pages == Some(writes.pages)
    }
}

/// Frees the pages of the collections that this node's sequencers have deleted.
pub(super) async fn free_orphans(atomic: Arc<AtomicNamespaces>, mut orphans: Orphans) {
    while let Some((place, root_key)) = wait_idle(orphans.recv()).await {
        if InternalKey::of(&root_key) == Some(InternalKey::Register) {
            // Clearing can take minutes, and itself adds collections to this queue.
            let env = &atomic.coordinator().env;
            let atomic = atomic.clone();
            env.spawn("clear_flushed", async move {
                let clear = async {
                    if let Err(error) = atomic.clear_flushed(&place).await {
                        tracing::debug!(namespace = %place.namespace, %error, "failed to complete a FLUSHDB; will retry");
                    }
                };
                atomic.coordinator().env.until_stopped(clear).await;
            });
            continue;
        }
        let mut result = free_pages(&atomic, &place.namespace, root_key).await;
        if result.is_ok() && orphans.is_empty() {
            result = atomic.flush(&place.namespace, Instant::now() + STEP_TIMEOUT).await;
        }
        if let Err(error) = result {
            tracing::debug!(namespace = %place.namespace, %error, "failed to free the pages of a collection; will retry");
        }
    }
}

/// Frees all pages of a deleted collection. For any other collection, takes one step of its cleanup, and leaves the
/// urgent ones that follow to [`clean_backlogs`].
async fn free_pages(atomic: &Arc<AtomicNamespaces>, namespace: &Namespace, root_key: Bytes) -> Result<(), ServeError> {
    loop {
        match take_step(atomic, namespace, &root_key).await? {
            Output::Number(0) => return Ok(()),
            Output::Done => {
                drop(atomic.backlogs.try_send((namespace.clone(), root_key)));
                return Ok(());
            }
            _ => {}
        }
    }
}

async fn take_step(atomic: &Arc<AtomicNamespaces>, namespace: &Namespace, root_key: &Bytes) -> Outcome {
    let started = Instant::now();
    let output =
        atomic.submit(namespace, Transaction::FreePages(Blob(root_key.clone())), started + STEP_TIMEOUT).await?;
    if output != Output::Number(0) {
        // Leave at least half of the sequencer's time to the clients.
        pause(started.elapsed()).await;
    }
    Ok(output)
}

/// Cleans up collections in turn, for as long as that is urgent. This is a job of its own, because it may never end for
/// a collection that is trimmed all the time.
pub(super) async fn clean_backlogs(atomic: Arc<AtomicNamespaces>, mut backlogs: mpsc::Receiver<(Namespace, Bytes)>) {
    let mut queue = VecDeque::new();
    while let Some(first) = wait_idle(backlogs.recv()).await {
        queue.push_back(first);
        while let Some((namespace, root_key)) = queue.pop_front() {
            match take_step(&atomic, &namespace, &root_key).await {
                Ok(Output::Done) => queue.push_back((namespace, root_key)),
                Ok(_) => {}
                Err(error) => tracing::debug!(%namespace, %error, "failed to clean up a collection; will retry"),
            }
            while let Ok(backlog) = backlogs.try_recv() {
                if queue.len() < BACKLOGS_QUEUED_MAX && !queue.contains(&backlog) {
                    queue.push_back(backlog);
                }
            }
        }
    }
}

/// Sweeps the atomic namespaces of which this node is the preferred owner, at regular intervals.
pub(super) async fn run(atomic: Arc<AtomicNamespaces>) {
    let coordinator = atomic.coordinator();
    let mut namespaces: BTreeMap<Keyspace, SweepHistory> = BTreeMap::new();
    loop {
        let has_atomic = |view: &ClusterView| view.namespaces().any(|(namespace, _)| view.is_atomic(namespace));
        wait_idle(coordinator.views.wait_until(|view| has_atomic(view))).await;
        pause(SWEEP_INTERVAL).await;

        let view = coordinator.view();
        let epoch = coordinator.replica.epoch();
        namespaces.retain(|keyspace, progress| progress.epoch == epoch && view.catalog().accepts(keyspace.as_str()));
        for (namespace, _) in view.namespaces().filter(|(namespace, _)| view.is_atomic(namespace)) {
            let Ok(place) = Place::new(coordinator, &view, namespace) else { continue };
            let progress = namespaces.entry(place.keyspace.clone()).or_insert_with(|| SweepHistory::new(epoch));
            if preferred_owner(coordinator, place.owners(&view).read).is_none_or(|(_, node)| node != coordinator.id) {
                progress.sightings.clear();
            } else if let Err(error) = sweep(&atomic, &place, progress).await {
                tracing::debug!(%namespace, %error, "failed to sweep an atomic namespace; will retry");
            }
        }
    }
}

/// Runs the parts of a sweep that may find something to delete.
async fn sweep(atomic: &Arc<AtomicNamespaces>, place: &Place, progress: &mut SweepHistory) -> Result<(), ServeError> {
    let base = atomic.coordinator();
    let write_counts = || base.replica.trees().write_counts(&place.keyspace);
    if write_counts().is_none_or(|writes| progress.is_clean(writes, base.env.expiry_ms())) {
        return Ok(());
    }
    // Every internal record was chosen through the register, so a namespace without a register has none.
    let flushed = base.register_header(&place.keyspace).await?;
    if flushed == RegisterHeader::default() {
        return Ok(());
    }

    // This also stores the changes that a failed sequencer has left in the register. It fails during a restore.
    atomic.flush(&place.namespace, Instant::now() + STEP_TIMEOUT).await?;
    if flushed.flush_number().is_some() {
        atomic.clear_flushed(place).await?;
    }
    // The flush may store old changes again, which must not cause another sweep. After the barrier, the replica has all
    // counted writes. Any write that the parts could miss therefore changes the counts.
    let Some(writes) = write_counts() else { return Ok(()) };
    base.replica.barrier().await?;
    let header = base.register_header(&place.keyspace).await?;

    if !is_clean(progress.bookkeeping, writes.bookkeeping, Instant::now()) {
        progress.bookkeeping = None;
        let clean = forget_obsolete(atomic, place, &header, writes.bookkeeping, &mut progress.sightings).await?;
        // The next flush stores the changes that have followed this one, and ends the snapshots and leases that expire.
        let needs_flush = header != flushed || !header.snapshots.is_empty() || !header.leases.is_empty();
        progress.bookkeeping = clean.filter(|_| !needs_flush);
    }
    if !is_clean(progress.roots, writes.user_data, base.env.expiry_ms()) {
        progress.roots = None;
        progress.roots = free_unreferenced(atomic, place, writes.user_data).await?;
    }
    if progress.pages != Some(writes.pages) {
        progress.pages = free_stray_pages(atomic, place, writes.pages, &mut progress.cursor).await?;
    }
    Ok(())
}

/// Returns the user's key and the state of a stored record, if it has a value.
fn live_entry(base: &NodeHandles, stored_key: &Bytes, record: &Bytes) -> Option<(Bytes, Entry)> {
    let (_, key) = record::split_namespaced_key(stored_key)?;
    // Anti-entropy repairs an unreadable record.
    let entry = entry_of(&base.replica.decode(stored_key, record).ok()?);
    entry.value.is_some().then_some((key, entry))
}

/// Deletes the before-images of snapshots that have ended, the records of sessions and clients that no retry needs, and
/// the staged records that sequencers have left behind.
async fn forget_obsolete(
    atomic: &Arc<AtomicNamespaces>,
    place: &Place,
    header: &RegisterHeader,
    writes: u64,
    sightings: &mut Sightings,
) -> Result<Option<Clean<Instant>>, ServeError> {
    let base = atomic.coordinator();
    let earlier = std::mem::take(sightings);
    let kinds = [InternalKey::BeforeImage, InternalKey::ClientWrites, InternalKey::Session, InternalKey::Staged];
    let mut obsolete = Vec::new();
    let mut has_images = false;
    for (bucket, kind) in
        (0..base.locator.buckets().count()).flat_map(|bucket| kinds.map(|kind| (Bucket(bucket), kind)))
    {
        let mut walk = base.replica.walk_bucket(bucket, &place.keyspace.key(&kind.key(&[])), PAGE);
        while let Some(page) = walk.next().await.map_err(|error| storage_error(&error))? {
            let started = Instant::now();
            for (stored_key, record) in page {
                let Some((key, Entry { version, .. })) = live_entry(base, &stored_key, &record) else { continue };
                let is_obsolete = if kind == InternalKey::BeforeImage {
                    has_images = true;
                    // A snapshot with a higher number may have started since the register was read.
                    let number = internal_key::first_number(&key).unwrap_or_default();
                    number <= header.number && !header.has_snapshot(number)
                } else {
                    let seen = earlier.get(&stored_key).filter(|(seen, _)| *seen == version);
                    let retention =
                        if kind == InternalKey::Staged { STAGED_RETENTION } else { limits::REPLACED_RETENTION };
                    let until = seen.map_or(started + retention, |(_, until)| *until);
                    sightings.insert(Bytes::copy_from_slice(&stored_key), (version, until));
                    until <= Instant::now()
                };
                obsolete.extend(is_obsolete.then(|| Transaction::Forget(Blob(key), version)));
            }
            // Most buckets have few such records, so the deletions of several buckets share a batch.
            if obsolete.len() >= PAGE.0 {
                submit_all(atomic, &place.namespace, std::mem::take(&mut obsolete)).await?;
            }
            base.pace.throttle(&base.meters, started.elapsed()).await;
        }
    }
    submit_all(atomic, &place.namespace, obsolete).await?;

    let until = sightings.values().map(|(_, until)| *until).min();
    Ok((!has_images).then_some(Clean { writes, until }))
}

/// Frees the collections to which their keys no longer refer, and reduces the backlogs of the others.
async fn free_unreferenced(
    atomic: &Arc<AtomicNamespaces>,
    place: &Place,
    writes: u64,
) -> Result<Option<Clean<u64>>, ServeError> {
    let base = atomic.coordinator();
    let namespace = &place.namespace;
    let prefix = place.keyspace.key(&InternalKey::Root.key(&[]));
    let mut until = None;
    let mut has_garbage = false;
    for bucket in (0..base.locator.buckets().count()).map(Bucket) {
        let mut walk = base.replica.walk_bucket(bucket, &prefix, PAGE);
        while let Some(page) = walk.next().await.map_err(|error| storage_error(&error))? {
            let started = Instant::now();
            for (stored_key, record) in page {
                let Some((key, Entry { value: Some(root), .. })) = live_entry(base, &stored_key, &record) else {
                    continue;
                };
                if let Some(owner) = referring_entry(base, place, &key, &root).await? {
                    until = until.into_iter().chain(owner.expires_at).min();
                    if has_backlog(&root) {
                        has_garbage = true;
                        if let Err(error) = reduce_backlog(atomic, place, key).await {
                            tracing::debug!(%namespace, %error, "failed to clean up a collection; will retry");
                        }
                    }
                    continue;
                }
                // A lease may keep the pages from being freed, so the next sweep must look again.
                has_garbage = true;
                if let Err(error) = free_pages(atomic, namespace, key).await {
                    tracing::debug!(%namespace, %error, "failed to free the pages of a collection; will retry");
                }
            }
            base.pace.throttle(&base.meters, started.elapsed()).await;
        }
    }
    Ok((!has_garbage).then_some(Clean { writes, until }))
}

fn has_backlog(root: &[u8]) -> bool {
    Root::decode(root).is_some_and(|root| root.has_backlog())
}

/// Takes a limited number of steps for a backlog, whether or not they are urgent.
async fn reduce_backlog(atomic: &Arc<AtomicNamespaces>, place: &Place, root_key: Bytes) -> Result<(), ServeError> {
    for _ in 0..CLEANUP_STEPS_MAX {
        free_pages(atomic, &place.namespace, root_key.clone()).await?;
        if !atomic.coordinator().local_value(&place.keyspace, &root_key).await?.is_some_and(|root| has_backlog(&root)) {
            break;
        }
    }
    Ok(())
}

/// Frees the pages that cannot be found through a root, such as those of a collection that was restored incompletely.
/// They are rare and pages are most of the data, so each sweep examines only a part of a large namespace.
///
/// Returns the count of page writes at the start of the search, if the search has ended without finding such a page.
async fn free_stray_pages(
    atomic: &Arc<AtomicNamespaces>,
    place: &Place,
    writes: u64,
    cursor: &mut PageCursor,
) -> Result<Option<u64>, ServeError> {
    let base = atomic.coordinator();
    if cursor.bucket == 0 && cursor.after.is_none() {
        cursor.clean_since = Some(writes);
    }
    // After an error, the cursor may be past pages that were not examined.
    let mut clean_since = cursor.clean_since.take();
    let prefix = place.keyspace.key(&InternalKey::Page.key(&[]));
    let mut strays = Vec::new();
    let mut kept_pages = 0;
    let mut read_bytes = 0;
    while kept_pages < KEPT_PAGES_MAX && read_bytes < READ_BYTES_MAX {
        if cursor.bucket >= base.locator.buckets().count() {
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
                clean_since = None;
                strays.push(Transaction::FreePages(Blob(key)));
            }
        }
        if strays.len() >= PAGE.0 {
            submit_all(atomic, &place.namespace, std::mem::take(&mut strays)).await?;
        }
        base.pace.throttle(&base.meters, started.elapsed()).await;
    }
    submit_all(atomic, &place.namespace, strays).await?;

    if cursor.bucket < base.locator.buckets().count() {
        cursor.clean_since = clean_since;
        return Ok(None);
    }
    *cursor = PageCursor::default();
    Ok(clean_since)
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

/// Returns the state of the key that owns a root page, if that key still refers to the page in the local replica.
async fn referring_entry(
    base: &NodeHandles,
    place: &Place,
    root_key: &[u8],
    root: &[u8],
) -> Result<Option<Entry>, ServeError> {
    let Some(Root { owner, .. }) = Root::decode(root).filter(|root| !root.owner.is_empty()) else { return Ok(None) };
    let storage_key = base.locator.locate(&place.keyspace, &owner).storage_key;
    let Some(record) = base.replica.fetch(vec![storage_key.clone()]).await?.pop().flatten() else { return Ok(None) };
    let entry = entry_of(&base.replica.decode(&storage_key.key, &record)?);
    let is_expired = entry.expires_at.is_some_and(|at| at <= base.env.expiry_ms());
    let header = entry.value.as_ref().and_then(|value| Header::decode(value));
    Ok((!is_expired && header.is_some_and(|header| header.root_key() == root_key)).then_some(entry))
}
