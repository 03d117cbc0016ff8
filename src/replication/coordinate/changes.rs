//! Telling what has changed here, for those who watch keys.
//!
//! A client asks every node, and each tells what is new in its own storage: so a change is told by whichever owner has
//! it first, and by the others should that one fail before. What is new is decided by what the client knows of the
//! writes of each coordinator, not by when a record came here. So copies that arrive late, by hints, by anti-entropy or
//! because owners change, are told if they were never told; and a node that does not remember its latest changes any
//! more reads its records instead, whatever the time that has passed. An answer has the state of a key, not the write
//! that was noticed: whoever comes late is told the last one only.
//!
//! A node that was away may tell a value that somebody else has told to be replaced. So whatever replaces anything here
//! is told, known or not, and the last that is told of a key is what all owners come to hold. A node that reads its
//! records cannot see what was there before: it asks a majority of the owners for their state, and tells the last
//! minute again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep, sleep_until};

use crate::common::env::millis;
use crate::common::limits;
use crate::model::record;
use crate::model::types::{Bucket, NodeId};
use crate::model::version::Siblings;
use crate::net::Peer;
use crate::replication::base::Base;
use crate::replication::coordinate::get::{self, Level, Mode};
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{Coordinator, policy, records, ring};
use crate::replication::replica::journal::Since;
use crate::replication::replica::storage_error;
use crate::storage::StorageKey;
use crate::wire::blob::Blob;
use crate::wire::changes::{
    ChangesReply, ChangesRequest, Continuation, JournalOffset, NodeCursor, RecordScan, WatchPosition, Watermark,
};
use crate::wire::rpc::{KeyRead, ScanCursor, ServeError};

/// Wait after a change for those that come with it: under load, answers are then few and long.
const GATHERING: Duration = Duration::from_millis(10);
/// Milliseconds before a node last told anything for which it tells all again, when it has to read its records.
const AGAIN_MS: u64 = 60_000;
/// Time after which an answer from records ends, with whatever there is.
const PIECE: Duration = Duration::from_millis(200);
/// Keys that are read at the same time.
const AT_ONCE: usize = 16;

/// How a record came to be looked at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// It was written where there was nothing.
    Made,
    /// It was written in place of another state, which may have been told.
    Replaced,
    /// It is there.
    Found,
}

/// Tells what has changed, as soon as there is something.
pub(crate) async fn changes(
    coordinator: &Arc<Coordinator>,
    peer: &Peer,
    request: ChangesRequest,
    scope: RequestScope<'_>,
) -> Result<ChangesReply, ServeError> {
    let Ok(_room) = coordinator.replica.journal().room.try_acquire() else {
        let most = limits::KEY_WATCHERS_MAX;
        return Err(ServeError::Limit(format!(
            "{most} watches of keys are served here already, the most there may be"
        )));
    };

    let ended = |why: &str| Err(ServeError::Unavailable(why.to_owned()));
    tokio::select! {
        biased;
        () = coordinator.env.stopped() => ended("the node is shutting down"),
        () = peer.closed() => ended("the connection is gone"),
        done = tell(coordinator, request, scope) => done,
    }
}

async fn tell(
    coordinator: &Arc<Coordinator>,
    request: ChangesRequest,
    scope: RequestScope<'_>,
) -> Result<ChangesReply, ServeError> {
    let until = scope.deadline.min(Instant::now() + limits::WATCH_MAX);
    policy(&coordinator.view(), &request.namespace)?;
    let epoch = coordinator.replica.wait_until_readable(until).await?;
    let told = tell_until(coordinator, request, scope, until).await?;
    coordinator.replica.still_reads(epoch).map(|()| told)
}

async fn tell_until(
    coordinator: &Arc<Coordinator>,
    request: ChangesRequest,
    scope: RequestScope<'_>,
    until: Instant,
) -> Result<ChangesReply, ServeError> {
    let ChangesRequest { namespace: _, prefix: _, known, reading, keys_only } = &request;
    let Some(known) = known else {
        return Ok(ChangesReply {
            items: Vec::new(),
            onward: Continuation::Told(now(coordinator)),
            lacks_deletes: false,
        });
    };
    if !known.is_valid() {
        return Err(ServeError::Invalid("what is known is not in order".to_owned()));
    }

    let prefix = record::namespaced_key(&request.namespace, &request.prefix);
    let teller = Teller { coordinator, request: &request, prefix, known, keys_only: *keys_only, scope };
    if let Some(reading) = reading {
        return teller.read(reading.clone()).await;
    }

    let node_cursor = known.cursor(coordinator.id);
    let mut place = node_cursor.filter(|node_cursor| !node_cursor.unread).map(|node_cursor| node_cursor.place);
    loop {
        let mut news = std::pin::pin!(coordinator.replica.journal().news());
        // From here on no change is missed.
        news.as_mut().enable();
        let since = place.and_then(|place| coordinator.replica.changes_since(place, &teller.prefix));
        let Some(since) = since else {
            return Ok(teller.begin_reading(node_cursor));
        };

        let more = since.more;
        let (items, node_cursor) = teller.remembered(since).await?;
        if !items.is_empty() || Instant::now() >= until {
            return Ok(ChangesReply { items, onward: Continuation::Told(node_cursor), lacks_deletes: false });
        }
        place = Some(node_cursor.place);
        if more {
            continue;
        }
        tokio::select! {
            biased;
            () = sleep_until(until) => {}
            () = news => sleep(GATHERING).await,
        }
    }
}

/// How far this node has come.
fn now(base: &Base) -> NodeCursor {
    let (place, reach) = base.replica.changes_now();
    NodeCursor { node: base.id, reach: Some(reach), place, unread: false }
}

/// One request, and what is needed to answer it.
struct Teller<'a> {
    coordinator: &'a Arc<Coordinator>,
    request: &'a ChangesRequest,
    /// Of namespaced keys.
    prefix: Bytes,
    known: &'a WatchPosition,
    keys_only: bool,
    scope: RequestScope<'a>,
}

/// Keys with what is under them.
type Items = Vec<(Blob, KeyRead)>;

fn size(items: &Items) -> usize {
    let one = |(key, found): &(Blob, KeyRead)| {
        key.len() + found.siblings.iter().map(|sibling| sibling.value.len()).sum::<usize>()
    };
    items.iter().map(one).sum()
}

impl Teller<'_> {
    /// What is news among changes that this node remembers, and how far that goes.
    async fn remembered(&self, since: Since) -> Result<(Items, NodeCursor), ServeError> {
        let mut items = Items::new();
        let mut seen = BTreeSet::new();

        for some in since.entries.chunks(AT_ONCE) {
            if let Some((place, entry)) = some.first()
                && size(&items) >= limits::SCAN_PAGE_BYTES
            {
                let reach = entry.before.min(since.reach);
                return Ok((items, self.node_cursor(reach, *place)));
            }

            let new = some.iter().filter(|(_, entry)| seen.insert(&entry.storage_key));
            let cause = |replaces| if replaces { Cause::Replaced } else { Cause::Made };
            let storage_keys = new.map(|(_, entry)| (entry.storage_key.clone(), cause(entry.replaces)));
            items.extend(self.news(storage_keys.collect()).await?);
        }
        Ok((items, self.node_cursor(since.reach, since.next)))
    }

    fn node_cursor(&self, reach: Watermark, place: JournalOffset) -> NodeCursor {
        NodeCursor { node: self.coordinator.id, reach: Some(reach), place, unread: false }
    }

    /// Has the asker note where this begins before anything is told: what replaces a record after it was read, and
    /// told, is then told also if the asker is interrupted, and the record read again.
    fn begin_reading(&self, node_cursor: Option<&NodeCursor>) -> ChangesReply {
        let then = now(self.coordinator);
        let begun = node_cursor.filter(|node_cursor| node_cursor.unread).map(|node_cursor| node_cursor.place);
        let begun = begun.filter(|place| self.coordinator.replica.changes_since(*place, b"").is_some());
        let then = NodeCursor { place: begun.unwrap_or(then.place), ..then };
        let cursor = ScanCursor { bucket: Bucket(0), after: None };
        ChangesReply {
            items: Items::new(),
            onward: Continuation::Read(RecordScan { then, cursor }),
            lacks_deletes: false,
        }
    }

    /// Checks whether the asker knows this state. Siblings may have been reported one by one, so they never count as
    /// known.
    fn is_known(&self, state: &Siblings) -> bool {
        match state.versions() {
            // Nothing says when the last one went.
            [] => state.is_empty(),
            [one] if one.is_proposal() => {
                // A proposal belongs to no node's sequence of writes. Every owner that accepts it reports it, so it is
                // known once all nodes have reported well beyond its stamp.
                let reported = |node: &NodeId| {
                    let reach = self.known.cursor(*node).and_then(|cursor| cursor.reach);
                    reach.is_some_and(|reach| one.stamp.wall_ms().saturating_add(AGAIN_MS) <= reach.stamp.wall_ms())
                };
                one.stamp <= self.known.since || self.coordinator.view().members().keys().all(reported)
            }
            [one] => self.known.includes(one.dot, one.stamp),
            _ => false,
        }
    }

    /// Whether the asker knows a record that is read. What was written shortly before this node last told anything may
    /// have replaced here what it told then, so that is told again.
    fn knows(&self, state: &Siblings) -> bool {
        let last = self
            .known
            .cursor(self.coordinator.id)
            .and_then(|node_cursor| node_cursor.reach)
            .map_or(0, |reach| reach.stamp.wall_ms());
        let again = last.saturating_sub(AGAIN_MS).max(self.known.since.wall_ms());
        let latest = state.latest_stamp().unwrap_or_default().wall_ms();
        self.is_known(state) && (latest < again || latest > last)
    }

    /// What is news among the next records, and where to go on.
    async fn read(&self, reading: RecordScan) -> Result<ChangesReply, ServeError> {
        let coordinator = self.coordinator;
        let began = Instant::now();
        let RecordScan { then, mut cursor } = reading;
        let mut items = Items::new();

        while cursor.bucket.0 < coordinator.places.buckets().count() {
            let is_full = items.len() >= limits::CHANGES_MAX || size(&items) >= limits::SCAN_PAGE_BYTES;
            if is_full || began.elapsed() >= PIECE {
                break;
            }

            let after = cursor.after.as_ref().map(|after| record::namespaced_key(&self.request.namespace, after));
            let most = (limits::CHANGES_MAX, limits::SCAN_PAGE_BYTES);
            let mut pages = coordinator.replica.walk_bucket(cursor.bucket, &self.prefix, most).behind(after);
            let page = pages.next().await.map_err(|error| storage_error(&error))?.unwrap_or_default();

            let is_news = |key: &Bytes, record: &Bytes| {
                let state = record::decode(coordinator.places.hash(), key, record);
                state.map_or(true, |state| !self.knows(&state))
            };
            let news = page.iter().filter(|(key, record)| is_news(key, record));

            let storage_key = |key: &Bytes| StorageKey { bucket: cursor.bucket, key: key.clone() };
            let storage_keys: Vec<(StorageKey, Cause)> =
                news.map(|(key, _)| (storage_key(key), Cause::Found)).collect();
            for some in storage_keys.chunks(AT_ONCE) {
                items.extend(self.news(some.to_vec()).await?);
            }

            cursor = match pages.place().and_then(|key| record::split_namespaced_key(&key)) {
                Some((_, key)) => ScanCursor { after: Some(Blob(key)), ..cursor },
                None => ScanCursor { bucket: Bucket(cursor.bucket.0 + 1), after: None },
            };
        }

        coordinator.pace.throttle(&coordinator.meters, began.elapsed()).await;
        let is_done = cursor.bucket.0 >= coordinator.places.buckets().count();
        let onward = if is_done { Continuation::Told(then) } else { Continuation::Read(RecordScan { then, cursor }) };
        Ok(ChangesReply { items, onward, lacks_deletes: self.lacks_deletes() })
    }

    /// Whether traces of what was deleted since may have been dropped.
    fn lacks_deletes(&self) -> bool {
        let known = self
            .known
            .cursor(self.coordinator.id)
            .and_then(|node_cursor| node_cursor.reach)
            .map_or(self.known.since, |reach| reach.stamp);
        let age = self.coordinator.env.wall_ms().saturating_sub(known.wall_ms());
        self.coordinator.reap_after.is_some_and(|after| age >= millis(after))
    }

    /// The keys at these places that have changed, as far as the asker knows.
    async fn news(&self, storage_keys: Vec<(StorageKey, Cause)>) -> Result<Items, ServeError> {
        let coordinator = self.coordinator;
        // Only now does it hold records, and go by a layout: to wait for changes is no work.
        let work = coordinator.in_flight.begin();
        let _by_layout = coordinator.by_layout.begin();

        let view = coordinator.view();
        let scope = RequestScope { layout: view.version(), work: &work, ..self.scope };
        let namespace = &self.request.namespace;
        let ring = ring(&view, namespace)?;
        let policy = policy(&view, namespace)?;
        let level = Level { needed: records::answering(&view, namespace, None)?, mode: Mode::Plain };

        let stored = coordinator
            .replica
            .fetch(storage_keys.iter().map(|(storage_key, _)| storage_key.clone()).collect())
            .await?;
        let state = async |((storage_key, cause), record): (&(StorageKey, Cause), Option<Bytes>)| {
            let Some(record) = record else { return Ok(None) };
            // Of one that cannot be read, others know what is in it.
            let own = coordinator.replica.decode(&storage_key.key, &record).unwrap_or_default();
            if !own.is_empty() {
                match cause {
                    Cause::Replaced => return Ok(Some(own)),
                    Cause::Made => return Ok(Some(own).filter(|own| !self.is_known(own))),
                    Cause::Found if self.knows(&own) => return Ok(None),
                    Cause::Found => {}
                }
            }

            let mut state = Box::pin(get::read(coordinator, ring, policy, storage_key, level, scope)).await?;
            state.merge(&own);
            Ok::<_, ServeError>(Some(state).filter(|state| !self.knows(state)))
        };
        let states = try_join_all(storage_keys.iter().zip(stored).map(state)).await?;

        let found = storage_keys.iter().zip(states).filter_map(|((storage_key, _), state)| {
            let (_, key) = record::split_namespaced_key(&storage_key.key)?;
            let mut found = get::found(
                policy.conflict,
                &coordinator.places.of(namespace, &key),
                &state?,
                coordinator.env.wall_ms(),
            );
            if self.keys_only {
                found.siblings.iter_mut().for_each(|sibling| sibling.value = Blob::default());
            }
            Some((Blob(key), found))
        });
        Ok(found.collect())
    }
}
