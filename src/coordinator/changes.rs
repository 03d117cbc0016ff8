//! Serves watches: reports the keys that have changed on this node.
//!
//! A client polls every node, and each node reports the changes in its own store. A change is therefore reported by the
//! first owner that stores it. If that owner goes down, another owner reports the change.
//!
//! The client keeps one *watermark* per coordinating node: the timestamp up to which it has seen that node's writes.
//! Each version is compared with the watermark for the node that coordinated the write. If the version is later, it is
//! new to the client. The time at which the version arrived on this node does not matter. A version that arrives late
//! (by a hint, anti-entropy or an ownership change) is therefore still reported.
//!
//! A consensus proposal in the store may still lose, so the node [settles](super::settle) its key, and reports the chosen
//! state. Restored versions keep their old timestamps, so the time of the restore decides whether they are new.
//!
//! A node normally finds changes in its *journal*, a list of the recently changed keys. If the client's offset is no
//! longer in the journal, the node scans its records instead, so a resume token never expires. A response carries the
//! current state of a key rather than each write, so a slow client sees only the latest state.
//!
//! A node that was down may report an old value after another node has already reported the newer value. To correct
//! this, a node reports every write that replaces one of its records, even if the client has already seen that write.
//! The last report of a key is therefore the state to which the owners converge. A retry or a read may propose a value
//! again without changing it. That is not reported if the value is older than the watch.
//!
//! Unlike the journal, a scan cannot tell whether a record replaced an older record. A scan therefore reads each
//! changed key from a majority of the owners. It also repeats the changes that were made in the minute before the
//! client's watermark.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::millis;
use dynamomini_handles::NodeHandles;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Bucket, NodeId};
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
    ChangesReply, ChangesRequest, Continuation, JournalOffset, NodeCursor, RecordScan, WatchPosition, Watermark,
};
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc::{KeyRead, ScanCursor};
use futures_util::future::{BoxFuture, try_join_all};
use tokio::time::{Instant, sleep, sleep_until};

use crate::read_level::{ReadLevel, ReadMode};
use crate::scope::RequestScope;
use crate::{Coordinator, get, keyspace, limits, policy, quorum, records, ring, settle};

/// The time to wait after a change before responding. Further changes can join the same response, which reduces the
/// number of responses under load.
const COALESCE_DELAY: Duration = Duration::from_millis(10);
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

impl ChangeSource {
    /// Returns the source of a key whose first entry in `page` is `first`.
    fn in_journal(first: &JournalEntry, page: &JournalPage) -> Self {
        let changes_key =
            |entry: &JournalEntry| entry.kind != WriteKind::Repeated && entry.storage_key == first.storage_key;
        match first.kind {
            WriteKind::Created => Self::Created,
            WriteKind::Repeated if !page.entries.iter().any(|(_, entry)| changes_key(entry)) => Self::Repeated,
            WriteKind::Repeated | WriteKind::Replaced => Self::Replaced,
        }
    }
}

/// Waits for changes and returns them.
pub fn changes<'a>(
    coordinator: &'a Arc<Coordinator>,
    peer: &'a Peer,
    request: ChangesRequest,
    scope: RequestScope<'a>,
) -> BoxFuture<'a, Result<ChangesReply, ServeError>> {
    Box::pin(async move {
        let Ok(_permit) = coordinator.replica.journal().watcher_permits.try_acquire() else {
            let max = limits::KEY_WATCHERS_MAX;
            return Err(ServeError::Limit(
                format!("this node already serves {max} key watches, which is the limit").into(),
            ));
        };

        let unavailable = |reason: &str| Err(ServeError::Unavailable(reason.into()));
        tokio::select! {
            biased;
            () = coordinator.env.stopped() => unavailable("the node is shutting down"),
            () = peer.closed() => unavailable("the connection was closed"),
            done = poll_changes(coordinator, request, scope) => done,
        }
    })
}

async fn poll_changes(
    coordinator: &Arc<Coordinator>,
    request: ChangesRequest,
    scope: RequestScope<'_>,
) -> Result<ChangesReply, ServeError> {
    let deadline = scope.deadline.min(Instant::now() + limits::WATCH_MAX);
    policy(&coordinator.view(), &request.namespace)?;
    let epoch = coordinator.replica.wait_until_readable(ReadScope::All, deadline).await?;
    let response = wait_for_changes(coordinator, request, scope, deadline).await?;
    coordinator.replica.check_still_readable(ReadScope::All, epoch).map(|()| response)
}

async fn wait_for_changes(
    coordinator: &Arc<Coordinator>,
    request: ChangesRequest,
    scope: RequestScope<'_>,
    deadline: Instant,
) -> Result<ChangesReply, ServeError> {
    let ChangesRequest { namespace: _, prefix: _, position: known, record_scan: reading, keys_only } = &request;
    let Some(known) = known else {
        return Ok(ChangesReply {
            items: Vec::new(),
            continuation: Continuation::Journal(start_cursor(coordinator, deadline).await),
            lacks_deletes: false,
        });
    };
    if !known.is_valid() {
        return Err(ServeError::Invalid("the resume token is malformed".to_owned()));
    }

    let keyspace = keyspace(&coordinator.view(), &request.namespace)?.clone();
    let prefix = keyspace.key(&request.prefix);
    let poll = WatchPoll { coordinator, request: &request, keyspace, prefix, known, keys_only: *keys_only, scope };
    if let Some(record_scan) = reading {
        return poll.scan(record_scan.clone()).await;
    }

    let node_cursor = known.cursor(coordinator.id);
    let mut offset = node_cursor.filter(|node_cursor| !node_cursor.needs_scan).map(|node_cursor| node_cursor.offset);
    loop {
        let mut changed = std::pin::pin!(coordinator.replica.journal().changed());
        // Register before polling the journal, so that no change is missed.
        changed.as_mut().enable();
        let page = offset.and_then(|offset| coordinator.replica.changes_since(offset, &poll.prefix));
        let Some(page) = page else {
            return Ok(poll.begin_scan(node_cursor));
        };

        let more = page.more;
        let (items, node_cursor) = poll.read_journal(page).await?;
        if !items.is_empty() || Instant::now() >= deadline {
            return Ok(ChangesReply { items, continuation: Continuation::Journal(node_cursor), lacks_deletes: false });
        }
        offset = Some(node_cursor.offset);
        if more {
            continue;
        }
        tokio::select! {
            biased;
            () = sleep_until(deadline) => {}
            () = changed => sleep(COALESCE_DELAY).await,
        }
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
    request: &'a ChangesRequest,
    keyspace: Keyspace,
    /// The prefix of the namespaced keys.
    prefix: Bytes,
    known: &'a WatchPosition,
    keys_only: bool,
    scope: RequestScope<'a>,
}

/// Changed keys with their current values.
type Items = Vec<(Blob, KeyRead)>;

fn size(items: &Items) -> usize {
    let item_size = |(key, found): &(Blob, KeyRead)| {
        key.len() + found.siblings.iter().map(|sibling| sibling.value.len()).sum::<usize>()
    };
    items.iter().map(item_size).sum()
}

impl WatchPoll<'_> {
    /// Returns the journal entries that are new to the client, and the cursor after them.
    async fn read_journal(&self, page: JournalPage) -> Result<(Items, NodeCursor), ServeError> {
        let mut items = Items::new();
        let mut visited_keys = BTreeSet::new();
        let started = Instant::now();

        for chunk in page.entries.chunks(CONCURRENCY) {
            let is_overdue = !items.is_empty() && started.elapsed() >= READ_SLICE;
            if let Some((offset, entry)) = chunk.first()
                && (is_overdue || size(&items) >= limits::SCAN_PAGE_BYTES)
            {
                let watermark = entry.before.min(page.watermark);
                return Ok((items, self.node_cursor(watermark, *offset)));
            }

            let new = chunk.iter().filter(|(_, entry)| visited_keys.insert(&entry.storage_key));
            let storage_keys =
                new.map(|(_, entry)| (entry.storage_key.clone(), ChangeSource::in_journal(entry, &page)));
            items.extend(self.changed_items(storage_keys.collect()).await?);
        }
        Ok((items, self.node_cursor(page.watermark, page.next)))
    }

    fn node_cursor(&self, watermark: Watermark, offset: JournalOffset) -> NodeCursor {
        NodeCursor { node: self.coordinator.id, watermark: Some(watermark), offset, needs_scan: false }
    }

    /// Tells the client to start a scan. The reply includes the journal offset from which to continue after the scan,
    /// and the client saves this offset before the scan reports any record. A write to an already scanned record is
    /// therefore reported later from the journal. This holds even if the scan is interrupted and restarted.
    fn begin_scan(&self, node_cursor: Option<&NodeCursor>) -> ChangesReply {
        let then = current_cursor(self.coordinator);
        let scan_start = node_cursor.filter(|node_cursor| node_cursor.needs_scan).map(|node_cursor| node_cursor.offset);
        let scan_start = scan_start.filter(|offset| self.coordinator.replica.changes_since(*offset, b"").is_some());
        let then = NodeCursor { offset: scan_start.unwrap_or(then.offset), ..then };
        let cursor = ScanCursor { bucket: Bucket(0), after: None };
        ChangesReply {
            items: Items::new(),
            continuation: Continuation::Scan(RecordScan { final_cursor: then, cursor }),
            lacks_deletes: false,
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
    async fn scan(&self, record_scan: RecordScan) -> Result<ChangesReply, ServeError> {
        let coordinator = self.coordinator;
        let started = Instant::now();
        let RecordScan { final_cursor: then, mut cursor } = record_scan;
        let mut items = Items::new();

        while cursor.bucket.0 < coordinator.locator.buckets().count() {
            let is_full = items.len() >= limits::CHANGES_MAX || size(&items) >= limits::SCAN_PAGE_BYTES;
            if is_full || started.elapsed() >= READ_SLICE {
                break;
            }

            let after = cursor.after.as_ref().map(|after| self.keyspace.key(after));
            let page_limits = (limits::CHANGES_MAX, limits::SCAN_PAGE_BYTES);
            let mut pages =
                coordinator.replica.walk_bucket(cursor.bucket, &self.prefix, page_limits).start_after(after);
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
                items.extend(self.changed_items(chunk.to_vec()).await?);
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
        Ok(ChangesReply { items, continuation, lacks_deletes: self.lacks_deletes() })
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

    /// Returns the current values of the keys that must be reported to the client.
    async fn changed_items(&self, storage_keys: Vec<(StorageKey, ChangeSource)>) -> Result<Items, ServeError> {
        let coordinator = self.coordinator;
        // Register as in-flight work only here, not for the whole request. A watch that is merely waiting holds no
        // records and depends on no layout.
        let work = coordinator.in_flight.begin();
        let _layout_guard = coordinator.layout_users.begin();

        let view = coordinator.view();
        let scope = RequestScope { layout: view.version(), work: &work, ..self.scope };
        let namespace = &self.request.namespace;
        let is_atomic = view.atomicity(namespace) != Atomicity::Ordinary;
        let policy = policy(&view, namespace)?;

        let stored = coordinator
            .replica
            .fetch(storage_keys.iter().map(|(storage_key, _)| storage_key.clone()).collect())
            .await?;
        let mut reads = Vec::with_capacity(storage_keys.len());
        for ((storage_key, source), record) in storage_keys.iter().zip(stored) {
            reads.push(self.changed_state(&view, storage_key, *source, record, scope));
        }
        let states = try_join_all(reads).await?;

        let found = storage_keys.iter().zip(states).filter_map(|((storage_key, _), state)| {
            let (_, key) = record::split_namespaced_key(&storage_key.key)?;
            if is_atomic && internal_key::is_internal(&key) {
                return None;
            }
            let mut found = get::to_get_result(
                policy.conflict,
                coordinator.locator.hash().position_in(self.keyspace.as_str(), &key),
                &state?,
                coordinator.env.expiry_ms(),
            );
            if self.keys_only {
                found.siblings.iter_mut().for_each(|sibling| sibling.value = Blob::default());
            }
            Some((Blob(key), found))
        });
        Ok(found.collect())
    }

    /// Returns the state of a key if it must be reported to the client. `record` is the local record.
    async fn changed_state(
        &self,
        view: &ClusterView,
        key: &StorageKey,
        source: ChangeSource,
        record: Option<Bytes>,
        scope: RequestScope<'_>,
    ) -> Result<Option<Siblings>, ServeError> {
        let coordinator = self.coordinator;
        let namespace = &self.request.namespace;
        let Some(record) = record else { return Ok(None) };
        // If the local record is unreadable, treat it as empty and read it from the other owners.
        let mut state = coordinator.replica.decode(&key.key, &record).unwrap_or_default();
        let is_seen = match source {
            ChangeSource::Replaced => false,
            ChangeSource::Repeated => {
                state.proposal().is_some_and(|proposal| proposal.stamp <= self.known.since) && self.is_known(&state)
            }
            // The timestamp of an atomic change says nothing about the time at which it was stored.
            ChangeSource::Created => view.atomicity(namespace) == Atomicity::Ordinary && self.is_known(&state),
            ChangeSource::Scanned => self.can_skip_in_scan(&state),
        };
        if is_seen && !state.is_empty() {
            return Ok(None);
        }

        let ring = ring(view, namespace)?;
        let may_be_stale = state.is_empty() || source == ChangeSource::Scanned;
        let mut settle_level = self.settle_level(view, key, &state)?;
        if may_be_stale && settle_level.is_none() {
            let level = ReadLevel { needed: records::watch_quorum(view, namespace)?, mode: ReadMode::Plain };
            state.merge(&Box::pin(get::read(coordinator, ring, key, level, scope)).await?);
            settle_level = self.settle_level(view, key, &state)?;
        }

        if let Some(level) = settle_level {
            let chosen = settle::read(coordinator, ring, key, level, self.keys_only, scope).await?;
            if chosen.is_empty() {
                // The read has not met this node's proposal, which can therefore still be chosen. If this node's watermark
                // advanced, the other owners would take that write for one that the client has seen.
                let is_owner =
                    ring.preference_list(coordinator.locator.partition_in(ring, key)).contains(&coordinator.id);
                if is_owner && state.live(coordinator.env.expiry_ms()).next().is_some() {
                    return Err(ServeError::Unavailable("a write to a watched key is still undecided".into()));
                }
                return Ok(None);
            }
            state = chosen;
        }
        Ok(Some(state).filter(|state| !(may_be_stale && self.can_skip_in_scan(state))))
    }

    /// Returns the level at which a key with this state must be settled. Returns `None` if the state has no proposal, or if
    /// the namespace's reads are not linearizable.
    fn settle_level(
        &self,
        view: &ClusterView,
        key: &StorageKey,
        state: &Siblings,
    ) -> Result<Option<ReadLevel>, ServeError> {
        if state.proposal().is_none() {
            return Ok(None);
        }
        let namespace = &self.request.namespace;
        if settle::level(self.coordinator, view, key, quorum(view, namespace, Verb::Read, None)?).is_none() {
            return Ok(None);
        }
        // A majority is enough even if R is higher, so the watch continues while an owner is down.
        let majority = Quorum::any(policy(view, namespace)?.n / 2 + 1);
        Ok(settle::level(self.coordinator, view, key, majority))
    }
}
