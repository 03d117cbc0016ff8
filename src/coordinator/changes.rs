//! Serves watches: reports the keys that have changed on this node.
//!
//! A client polls every node, and each node reports the changes in its own store. A change is therefore reported by every
//! owner, and none of them is indispensable. The key's preferred owner responds at once, and the others a little later.
//!
//! The client keeps one *watermark* per coordinating node: the timestamp up to which it has seen that node's writes.
//! Each version is compared with the watermark for the node that coordinated the write. If the version is later, it is
//! new to the client. The time at which the version arrived on this node does not matter. A version that arrives late
//! (by a hint, anti-entropy or an ownership change) is therefore still reported.
//!
//! The local record may be outdated, or hold a write that will still lose. The node therefore reports the result of a
//! read that leaves its state on a majority: a [linearizable](super::settle) read, or in an atomic namespace a read with
//! repair. A poll thus never returns an older state than one that the client had received before it sent the poll.
//! The polls that report the same change [share](super::shared_reads) that read.
//! Restored versions keep their old timestamps, so the time of the restore decides whether they are new.
//!
//! A node normally finds changes in its *journal*, a list of the recently changed keys. If the client's offset is no
//! longer in the journal, the node scans its records instead, so a resume token never expires. A response carries the
//! current state of a key rather than each write, so a slow client sees only the latest state.
//!
//! A namespace whose R is below a majority needs no majority for a watch either. There, a node that was down may report
//! an old value after another node has already reported the newer value. To correct this, a node reports every write that
//! replaces one of its records, even if the client has already seen that write. The last report of a key is therefore the
//! state to which the owners converge. A retry or a read may propose a value again without changing it. That is not
//! reported if the value is older than the watch.
//!
//! Unlike the journal, a scan cannot tell whether a record replaced an older record. A scan therefore reads each
//! changed key from a majority of the owners at any level. It also repeats the changes that were made in the minute before
//! the client's watermark.
//!
//! A watch that is more than 16 MiB of changes behind, or resumes after all owners have restarted, finds its changes by
//! their timestamps. It can miss some if half of the clocks are wrong. The expiry of a key with siblings may be
//! reported only when it is read.

mod prefixes;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::millis;
use dynamomini_handles::NodeHandles;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Bucket, Namespace, NodeId};
use dynamomini_model::version::{Actor, Siblings, Stamp, Version};
use dynamomini_model::{internal_key, record};
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::view::{Atomicity, ClusterView};
use dynamomini_replica::journal::{JournalEntry, JournalPage, WriteKind};
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_replica::storage_error;
use dynamomini_storage::StorageKey;
use dynamomini_transport::Peer;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::changes::{
    Backlog, ChangesReply, ChangesRequest, Continuation, JournalChanges, JournalItem, JournalOffset, NodeCursor,
    RecordScan, SharedPoll, WatchPosition, Watermark,
};
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc::{KeyRead, ScanCursor};
use futures_util::future::{BoxFuture, try_join_all};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use self::prefixes::Prefixes;
use crate::consensus::preferred_owner;
use crate::expiry::ExpiredRead;
use crate::read_level::{ReadLevel, ReadMode};
use crate::scope::RequestScope;
use crate::{Coordinator, get, keyspace, limits, policy, quorum, records, ring, settle};

/// The longest time that a new watch waits for the writes that this node is storing. If a write takes longer, the watch
/// may report it.
const START_WAIT_MAX: Duration = Duration::from_millis(500);
/// A scan reports a change again if it was made at most this many milliseconds before the client's watermark for this
/// node.
const REPLAY_MS: u64 = 60_000;
/// The time after which a poll that reads keys returns the results that it has so far.
const READ_SLICE: Duration = Duration::from_millis(200);
/// The number of keys that are read concurrently.
const CONCURRENCY: usize = 16;

/// The reason why a record is examined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChangeSource {
    /// The journal shows that the record was created.
    Created,
    /// The journal shows that the record replaced an older record, which this node may already have reported to the
    /// client.
    Replaced,
    /// The journal shows only that the record's consensus proposal was stored again.
    Repeated,
    /// A scan found the record.
    Scanned,
}

/// The entries of one key in a page of the journal.
struct KeyEntries {
    source: ChangeSource,
    /// The sequence numbers of the first and the last entry.
    first: u64,
    last: u64,
}

impl KeyEntries {
    fn by_key(page: &JournalPage) -> BTreeMap<&StorageKey, Self> {
        let mut keys = BTreeMap::new();
        for (JournalOffset { number, .. }, JournalEntry { storage_key, kind, .. }) in &page.entries {
            let source = match kind {
                WriteKind::Created => ChangeSource::Created,
                WriteKind::Replaced => ChangeSource::Replaced,
                WriteKind::Repeated => ChangeSource::Repeated,
            };
            let entries = keys.entry(storage_key).or_insert(Self { source, first: *number, last: *number });
            entries.last = *number;
            if entries.source == ChangeSource::Repeated && source != ChangeSource::Repeated {
                entries.source = ChangeSource::Replaced;
            }
        }
        keys
    }
}

/// Serves a poll of one watch.
pub fn changes<'a>(
    coordinator: &'a Arc<Coordinator>,
    peer: &'a Peer,
    request: ChangesRequest,
    scope: RequestScope<'a>,
) -> BoxFuture<'a, Result<ChangesReply, ServeError>> {
    Box::pin(async move {
        let ChangesRequest { namespace, prefix, position, record_scan, keys_only, no_wait } = request;
        let polls = &coordinator.watch_polls;
        let _permit = if no_wait { polls.admit_reading(scope.deadline).await? } else { polls.admit_waiting()? };
        let deadline = scope.deadline.min(Instant::now() + limits::WATCH_MAX);

        let respond = async {
            let Some(known) = &position else {
                let continuation = Continuation::Journal(start_cursor(coordinator, deadline).await);
                return Ok(ChangesReply {
                    items: Vec::new(),
                    continuation,
                    lacks_deletes: false,
                    backlog: Backlog::Empty,
                });
            };
            let poll = WatchPoll::new(coordinator, &namespace, known, keys_only, scope)?;
            if let Some(record_scan) = record_scan {
                return poll.scan(&prefix, record_scan).await;
            }

            let lacks_deletes = poll.lacks_deletes();
            let wait = async {
                if !no_wait {
                    sleep_until(deadline).await;
                }
            };
            let Some((changes, backlog)) = poll.follow_journal(&[prefix], wait).await? else {
                return Ok(poll.begin_scan());
            };
            let items = changes.items.into_iter().map(|item| (item.key, item.read)).collect();
            Ok(ChangesReply { items, continuation: Continuation::Journal(changes.cursor), lacks_deletes, backlog })
        };
        while_readable(coordinator, peer, &namespace, deadline, Box::pin(respond)).await
    })
}

/// Serves a poll of several watches. Returns `None` if each of them must catch up with its own polls.
pub fn shared_poll<'a>(
    coordinator: &'a Arc<Coordinator>,
    peer: &'a Peer,
    request: SharedPoll,
    scope: RequestScope<'a>,
) -> BoxFuture<'a, Result<Option<JournalChanges>, ServeError>> {
    Box::pin(async move {
        let SharedPoll { id, namespace, prefixes, position, keys_only } = request;
        if !(1..=limits::CLIENT_WATCHES_MAX).contains(&prefixes.len()) {
            let max = limits::CLIENT_WATCHES_MAX;
            return Err(ServeError::Invalid(format!("a poll needs 1 to {max} prefixes, but has {}", prefixes.len())));
        }
        let _permit = coordinator.watch_polls.admit_waiting()?;
        let mut registration = coordinator.watch_polls.register(peer, id);
        let deadline = scope.deadline.min(Instant::now() + limits::WATCH_MAX);

        let respond = async {
            let poll = WatchPoll::new(coordinator, &namespace, &position, keys_only, scope)?;
            if poll.lacks_deletes() {
                return Ok(None);
            }
            let wait = async {
                tokio::select! {
                    biased;
                    _ = &mut registration.ended => {}
                    () = sleep_until(deadline) => {}
                }
            };
            Ok(poll.follow_journal(&prefixes, wait).await?.map(|(changes, _)| changes))
        };
        while_readable(coordinator, peer, &namespace, deadline, Box::pin(respond)).await
    })
}

/// Runs `respond` once the replica is readable. Fails if the replica loses data meanwhile, the node stops or the
/// connection closes.
async fn while_readable<T>(
    coordinator: &Coordinator,
    peer: &Peer,
    namespace: &Namespace,
    deadline: Instant,
    respond: BoxFuture<'_, Result<T, ServeError>>,
) -> Result<T, ServeError> {
    let checked = async {
        policy(&coordinator.view(), namespace)?;
        let epoch = coordinator.replica.wait_until_readable(ReadScope::All, deadline).await?;
        let response = respond.await?;
        coordinator.replica.check_still_readable(ReadScope::All, epoch).map(|()| response)
    };
    let unavailable = |reason: &str| Err(ServeError::Unavailable(reason.into()));
    tokio::select! {
        biased;
        () = coordinator.env.stopped() => unavailable("the node is shutting down"),
        () = peer.closed() => unavailable("the connection was closed"),
        response = checked => response,
    }
}

/// Returns the cursor at which a new watch starts.
///
/// The current watermark excludes the current millisecond, and everything since the start of the oldest batch in
/// flight. A watch that started there would report writes that have already been acknowledged, so this function waits
/// until the watermark has passed the time of the request.
async fn start_cursor(base: &NodeHandles, deadline: Instant) -> NodeCursor {
    let requested = Stamp::at(base.env.wall_ms());
    let deadline = deadline.min(Instant::now() + START_WAIT_MAX);
    loop {
        let cursor = current_cursor(base);
        if cursor.watermark.is_some_and(|watermark| watermark.stamp >= requested) || Instant::now() >= deadline {
            return cursor;
        }
        sleep(Duration::from_millis(1)).await;
    }
}

/// Returns this node's current cursor.
fn current_cursor(base: &NodeHandles) -> NodeCursor {
    let (offset, watermark) = base.replica.changes_now();
    NodeCursor { node: base.id, watermark: Some(watermark), offset, needs_scan: false }
}

/// One watch request that is being served.
struct WatchPoll<'a> {
    coordinator: &'a Arc<Coordinator>,
    namespace: &'a Namespace,
    keyspace: Keyspace,
    known: &'a WatchPosition,
    keys_only: bool,
    scope: RequestScope<'a>,
}

/// A changed key with its current values.
type Item = (Blob, KeyRead);

fn size((key, read): &Item) -> usize {
    key.len() + read.siblings.iter().map(|sibling| sibling.value.len()).sum::<usize>()
}

impl<'a> WatchPoll<'a> {
    fn new(
        coordinator: &'a Arc<Coordinator>,
        namespace: &'a Namespace,
        known: &'a WatchPosition,
        keys_only: bool,
        scope: RequestScope<'a>,
    ) -> Result<Self, ServeError> {
        if !known.is_valid() {
            return Err(ServeError::Invalid("the resume token is malformed".to_owned()));
        }
        let keyspace = keyspace(&coordinator.view(), namespace)?.clone();
        coordinator.watch_polls.mark_watched(&keyspace);
        Ok(Self { coordinator, namespace, keyspace, known, keys_only, scope })
    }

    /// Reads the journal until it has changes to report or `wait` ends. Returns `None` if the journal does not cover the
    /// client's offset.
    async fn follow_journal(
        &self,
        prefixes: &[Blob],
        wait: impl Future<Output = ()>,
    ) -> Result<Option<(JournalChanges, Backlog)>, ServeError> {
        let replica = &self.coordinator.replica;
        let Some(cursor) = self.known.cursor(self.coordinator.id).filter(|cursor| !cursor.needs_scan) else {
            return Ok(None);
        };
        let prefixes = Prefixes::new(prefixes.iter().map(|prefix| self.keyspace.key(prefix)).collect());
        let mut offset = cursor.offset;
        let mut wait = pin!(wait);
        let mut has_waited = false;

        loop {
            if !has_waited {
                tokio::select! {
                    biased;
                    () = &mut wait => has_waited = true,
                    () = self.wait_for_entries(&mut offset, &prefixes) => {}
                }
            }
            let Some(page) = replica.changes_since(offset, |key| prefixes.matches(key)) else { return Ok(None) };
            let changes = self.read_journal(&page).await?;
            offset = changes.cursor.offset;
            if !changes.items.is_empty() || has_waited {
                let backlog = if page.more || offset != page.next { Backlog::Remaining } else { Backlog::Empty };
                return Ok(Some((changes, backlog)));
            }
        }
    }

    /// Waits until the journal has entries that are due to be reported, or no longer covers `offset`. Moves `offset` past the
    /// entries that match no prefix.
    async fn wait_for_entries(&self, offset: &mut JournalOffset, prefixes: &Prefixes) {
        let replica = &self.coordinator.replica;
        let polls = &self.coordinator.watch_polls;
        let mut examined = *offset;
        let mut held_until = None;
        loop {
            let mut changed = pin!(polls.changed());
            // Register before polling the journal, so that no change is missed.
            changed.as_mut().enable();
            let Some(page) = replica.changes_since(examined, |key| prefixes.matches(key)) else { return };
            if page.more || !page.entries.iter().all(|(_, entry)| self.is_duplicate(&entry.storage_key)) {
                return;
            }
            examined = page.next;
            if held_until.is_none() && page.entries.is_empty() {
                *offset = page.next;
                changed.await;
            } else {
                let until = *held_until.get_or_insert_with(|| Instant::now() + polls.duplicate_delay());
                if Instant::now() >= until || timeout_at(until, changed).await.is_err() {
                    return;
                }
            }
        }
    }

    /// Checks whether another node in this site is the preferred owner of a key, and so reports its changes at once.
    fn is_duplicate(&self, key: &StorageKey) -> bool {
        let coordinator = self.coordinator;
        let view = coordinator.view();
        let Some(ring) = view.ring_of(self.namespace) else { return false };
        let owners = ring.preference_list(coordinator.locator.partition_in(ring, key));
        preferred_owner(coordinator, owners).is_some_and(|(_, node)| node != coordinator.id && !view.is_remote(node))
    }

    /// Returns the journal entries that are new to the client, and the cursor after them.
    async fn read_journal(&self, page: &JournalPage) -> Result<JournalChanges, ServeError> {
        let keys = KeyEntries::by_key(page);
        let mut items = Vec::new();
        let mut bytes = 0;
        let started = Instant::now();

        for chunk in page.entries.chunks(CONCURRENCY) {
            let is_overdue = !items.is_empty() && started.elapsed() >= READ_SLICE;
            if let Some((offset, entry)) = chunk.first()
                && (is_overdue || bytes >= limits::SCAN_PAGE_BYTES)
            {
                let watermark = entry.before.min(page.watermark);
                return Ok(JournalChanges { items, cursor: self.node_cursor(watermark, *offset) });
            }

            let mut new_keys = Vec::new();
            for (offset, entry) in chunk {
                let entries = &keys[&entry.storage_key];
                if entries.first == offset.number {
                    new_keys.push((entry.storage_key.clone(), entries.source));
                }
            }
            for ((storage_key, _), item) in new_keys.iter().zip(self.changed_items(&new_keys).await?) {
                let Some(item) = item else { continue };
                bytes += size(&item);
                let (key, read) = item;
                items.push(JournalItem { number: keys[storage_key].last, key, read });
            }
        }
        Ok(JournalChanges { items, cursor: self.node_cursor(page.watermark, page.next) })
    }

    fn node_cursor(&self, watermark: Watermark, offset: JournalOffset) -> NodeCursor {
        NodeCursor { node: self.coordinator.id, watermark: Some(watermark), offset, needs_scan: false }
    }

    /// Tells the client to start a scan. The reply includes the journal offset from which to continue after the scan,
    /// and the client saves this offset before the scan reports any record. A write to an already scanned record is
    /// therefore reported later from the journal. This holds even if the scan is interrupted and restarted.
    fn begin_scan(&self) -> ChangesReply {
        let node_cursor = self.known.cursor(self.coordinator.id);
        let then = current_cursor(self.coordinator);
        let scan_start = node_cursor.filter(|node_cursor| node_cursor.needs_scan).map(|node_cursor| node_cursor.offset);
        let scan_start =
            scan_start.filter(|offset| self.coordinator.replica.changes_since(*offset, |_| true).is_some());
        let then = NodeCursor { offset: scan_start.unwrap_or(then.offset), ..then };
        let cursor = ScanCursor { bucket: Bucket(0), after: None };
        ChangesReply {
            items: Vec::new(),
            continuation: Continuation::Scan(RecordScan { final_cursor: then, cursor }),
            lacks_deletes: false,
            backlog: Backlog::Remaining,
        }
    }

    /// Checks whether the client has already seen this state. A state with siblings never counts as seen, because the
    /// client may have seen the siblings one at a time without learning that they coexist.
    fn is_known(&self, state: &Siblings) -> bool {
        if state.restored_at().is_some_and(|restored_at| !self.is_past(restored_at)) {
            return false;
        }
        match state.versions() {
            // A record whose versions were all removed has no stamp to compare.
            [] => state.is_empty(),
            [version] if !version.is_minted() => self.is_past(version.stamp),
            [version] => self.known.includes(version.dot, version.stamp) && !self.may_be_lost_by_coordinator(version),
            _ => false,
        }
    }

    /// Checks whether the client has seen a consensus proposal or a restore with this stamp. Neither has a coordinating
    /// node, so no single watermark covers it. Every owner that stores it reports it, so the client has seen it once the
    /// watermarks of all nodes are well past its stamp.
    fn is_past(&self, stamp: Stamp) -> bool {
        let reported = |node: &NodeId| {
            let watermark = self.known.cursor(*node).and_then(|cursor| cursor.watermark);
            watermark.is_some_and(|watermark| stamp.wall_ms().saturating_add(REPLAY_MS) <= watermark.stamp.wall_ms())
        };
        stamp <= self.known.since || self.coordinator.view().members().keys().all(reported)
    }

    /// Checks whether a version's coordinator may have lost it without reporting it. In that case, the coordinator has
    /// started a new storage epoch, and its watermark covers the version nevertheless. This node reports such a version
    /// unless the client has polled this node well after the version was written.
    fn may_be_lost_by_coordinator(&self, version: &Version) -> bool {
        let watermark = |node: NodeId| self.known.cursor(node).and_then(|cursor| cursor.watermark);
        let Actor { node, epoch } = version.dot.actor;
        let last_poll = watermark(self.coordinator.id).map_or(self.known.since, |watermark| watermark.stamp);
        watermark(node).is_some_and(|watermark| watermark.epoch > epoch)
            && version.stamp > self.known.since
            && version.stamp.wall_ms().saturating_add(REPLAY_MS) > last_poll.wall_ms()
    }

    /// Checks whether a scan may skip this record. A version is not skipped if it was written after the watch began,
    /// and shortly before the client's watermark for this node. Around that time, this node may have reported an older
    /// value of the key, and the scan must correct that report.
    fn can_skip_in_scan(&self, state: &Siblings) -> bool {
        let watermark_ms = self
            .known
            .cursor(self.coordinator.id)
            .and_then(|node_cursor| node_cursor.watermark)
            .map_or(0, |watermark| watermark.stamp.wall_ms());
        let replayed_ms = watermark_ms.saturating_sub(REPLAY_MS)..=watermark_ms;
        let latest = state.latest_stamp().unwrap_or_default();
        let is_replayed = latest > self.known.since && replayed_ms.contains(&latest.wall_ms());
        self.is_known(state) && !is_replayed
    }

    /// Scans the next records, and returns the changed ones with the position to continue from.
    async fn scan(&self, prefix: &[u8], record_scan: RecordScan) -> Result<ChangesReply, ServeError> {
        let coordinator = self.coordinator;
        let started = Instant::now();
        let RecordScan { final_cursor: then, mut cursor } = record_scan;
        let prefix = self.keyspace.key(prefix);
        let mut items = Vec::new();

        while cursor.bucket.0 < coordinator.locator.buckets().count() {
            let is_full =
                items.len() >= limits::CHANGES_MAX || items.iter().map(size).sum::<usize>() >= limits::SCAN_PAGE_BYTES;
            if is_full || started.elapsed() >= READ_SLICE {
                break;
            }

            let after = cursor.after.as_ref().map(|after| self.keyspace.key(after));
            let page_limits = (limits::CHANGES_MAX, limits::SCAN_PAGE_BYTES);
            let mut pages = coordinator.replica.walk_bucket(cursor.bucket, &prefix, page_limits).start_after(after);
            let page = pages.next().await.map_err(|error| storage_error(&error))?.unwrap_or_default();

            let is_changed = |key: &Bytes, record: &Bytes| {
                let state = record::decode(coordinator.locator.hash(), key, record);
                state.map_or(true, |state| !self.can_skip_in_scan(&state))
            };
            let changed = page.iter().filter(|(key, record)| is_changed(key, record));

            let storage_key = |key: &Bytes| StorageKey { bucket: cursor.bucket, key: key.clone() };
            let storage_keys: Vec<(StorageKey, ChangeSource)> =
                changed.map(|(key, _)| (storage_key(key), ChangeSource::Scanned)).collect();
            for chunk in storage_keys.chunks(CONCURRENCY) {
                items.extend(self.changed_items(chunk).await?.into_iter().flatten());
            }

            cursor = match pages.cursor().and_then(|key| record::split_namespaced_key(&key)) {
                Some((_, key)) => ScanCursor { after: Some(Blob(key)), ..cursor },
                None => ScanCursor { bucket: Bucket(cursor.bucket.0 + 1), after: None },
            };
        }

        coordinator.pace.throttle(&coordinator.meters, started.elapsed()).await;
        let is_done = cursor.bucket.0 >= coordinator.locator.buckets().count();
        let continuation = if is_done {
            Continuation::Journal(then)
        } else {
            Continuation::Scan(RecordScan { final_cursor: then, cursor })
        };
        Ok(ChangesReply { items, continuation, lacks_deletes: self.lacks_deletes(), backlog: Backlog::Remaining })
    }

    /// Checks whether tombstones written since the client's watermark may already have been collected.
    fn lacks_deletes(&self) -> bool {
        let known_stamp = self
            .known
            .cursor(self.coordinator.id)
            .and_then(|node_cursor| node_cursor.watermark)
            .map_or(self.known.since, |watermark| watermark.stamp);
        let age = self.coordinator.env.wall_ms().saturating_sub(known_stamp.wall_ms());
        self.coordinator.reap_after.is_some_and(|after| age >= millis(after))
    }

    /// Returns one item for each key, or `None` for a key that need not be reported to the client.
    async fn changed_items(&self, keys: &[(StorageKey, ChangeSource)]) -> Result<Vec<Option<Item>>, ServeError> {
        let coordinator = self.coordinator;
        // Register as in-flight work only here, not for the whole request. A watch that is merely waiting holds no
        // records and depends on no layout.
        let work = coordinator.in_flight.begin();
        let _layout_guard = coordinator.layout_users.begin();

        let view = coordinator.view();
        let scope = RequestScope { layout: view.version(), work: &work, ..self.scope };
        let records = coordinator.replica.fetch(keys.iter().map(|(key, _)| key.clone()).collect()).await?;
        let mut items = Vec::with_capacity(keys.len());
        for ((key, source), record) in keys.iter().zip(records) {
            items.push(self.changed_item(&view, key, *source, record, scope));
        }
        try_join_all(items).await
    }

    /// Returns a key with its current values if it must be reported to the client. `record` is the local record.
    async fn changed_item(
        &self,
        view: &ClusterView,
        key: &StorageKey,
        source: ChangeSource,
        record: Option<Bytes>,
        scope: RequestScope<'_>,
    ) -> Result<Option<Item>, ServeError> {
        let coordinator = self.coordinator;
        let Some(record) = record else { return Ok(None) };
        let Some((_, user_key)) = record::split_namespaced_key(&key.key) else { return Ok(None) };
        let is_ordinary = view.atomicity(self.namespace) == Atomicity::Ordinary;
        if !is_ordinary && internal_key::is_internal(&user_key) {
            return Ok(None);
        }

        // If the local record is unreadable, treat it as empty and read it from the other owners.
        let local = coordinator.replica.decode(&key.key, &record).unwrap_or_default();
        let is_seen = match source {
            ChangeSource::Replaced => false,
            ChangeSource::Repeated => {
                local.proposal().is_some_and(|proposal| proposal.stamp <= self.known.since) && self.is_known(&local)
            }
            // The timestamp of an atomic change says nothing about the time at which it was stored.
            ChangeSource::Created => is_ordinary && self.is_known(&local),
            ChangeSource::Scanned => self.can_skip_in_scan(&local),
        };
        if is_seen && !local.is_empty() {
            return Ok(None);
        }

        let may_be_stale = local.is_empty() || source == ChangeSource::Scanned;
        let level = self.majority_level(view, key)?;
        let state = match level {
            Some(level) => self.read_majority(view, key, level, local, scope).await?,
            None if may_be_stale => {
                let level = ReadLevel { needed: records::watch_quorum(view, self.namespace)?, mode: ReadMode::Plain };
                let mut state =
                    Box::pin(get::read(coordinator, ring(view, self.namespace)?, key, level, scope)).await?;
                state.merge(&local);
                state
            }
            None => local,
        };
        if state.is_empty() || may_be_stale && self.can_skip_in_scan(&state) {
            return Ok(None);
        }

        let conflict = policy(view, self.namespace)?.conflict;
        let location = coordinator.locator.locate(&self.keyspace, &user_key);
        let to_result = |state: &Siblings, wall_ms| get::to_get_result(conflict, location.position, state, wall_ms);
        let mut read = match level.filter(|level| level.is_linearizable()) {
            Some(ReadLevel { needed, .. }) => {
                let expired = ExpiredRead { location: &location, conflict, needed };
                Box::pin(expired.finish(coordinator, state, scope, to_result)).await?
            }
            None => to_result(&state, coordinator.env.expiry_ms()),
        };
        if self.keys_only {
            for sibling in &mut read.siblings {
                sibling.value = Blob::default();
            }
        }
        Ok(Some((Blob(user_key), read)))
    }

    /// Returns the level of a read after which a majority has the returned state. Returns `None` if the namespace's own reads
    /// are weaker.
    fn majority_level(&self, view: &ClusterView, key: &StorageKey) -> Result<Option<ReadLevel>, ServeError> {
        let ring = ring(view, self.namespace)?;
        if view.atomicity(self.namespace) != Atomicity::Ordinary {
            // The records of an atomic namespace are stored only once they are chosen, so they need no consensus.
            return Ok(Some(ReadLevel { needed: Quorum::any(ring.replicas() / 2 + 1), mode: ReadMode::Repairing }));
        }
        if settle::level(self.coordinator, view, key, quorum(view, self.namespace, Verb::Read, None)?).is_none() {
            return Ok(None);
        }
        // A majority is enough even if R is higher, so the watch continues while an owner is down.
        let majority = Quorum::any(policy(view, self.namespace)?.n / 2 + 1);
        Ok(settle::level(self.coordinator, view, key, majority))
    }

    /// Returns the state to report for a key whose record on this node is `local`. The state is empty if there is none.
    async fn read_majority(
        &self,
        view: &ClusterView,
        key: &StorageKey,
        level: ReadLevel,
        local: Siblings,
        scope: RequestScope<'_>,
    ) -> Result<Siblings, ServeError> {
        let coordinator = self.coordinator;
        let ring = ring(view, self.namespace)?;
        let read = async {
            if level.is_linearizable() {
                settle::read(coordinator, ring, key, level, self.keys_only, scope).await
            } else {
                Box::pin(get::read(coordinator, ring, key, level, scope)).await
            }
        };
        let mut state = coordinator.watch_polls.reads.read((key.clone(), self.keys_only), read).await?;
        let is_missed = |version: &Version| {
            if version.is_minted() {
                !state.context().covers(version.dot)
            } else {
                // The other owners report a proposal or an atomic change that replaces their record.
                state.is_empty() && version.is_live(coordinator.env.expiry_ms())
            }
        };
        if !local.versions().iter().any(is_missed) {
            return Ok(state);
        }

        // The read has not met a write of this node that can still reach the other owners. Once this node's watermark has
        // advanced, they would take that write for one that the client has seen.
        if ring.preference_list(coordinator.locator.partition_in(ring, key)).contains(&coordinator.id) {
            return Err(ServeError::Unavailable("a write to a watched key is still undecided".into()));
        }
        // No read asks a node that is not an owner, so it adds its own record unless that can still lose.
        if local.proposal().is_none() {
            state.merge(&local);
        }
        Ok(state)
    }
}
