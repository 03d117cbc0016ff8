//! The long polls that the watches of one client share.
//!
//! The watches that have caught up with a node form a *group*, like the synced watchers of etcd. One task polls the node for
//! all their prefixes, from the earliest of their positions, and queues each change for the watches that need it.
//!
//! A group handles only that common case. A watch whose queue is full leaves the group, and any failure dissolves it. Each
//! watch then continues with its own polls, so neither a slow watch nor a rejected one holds up the others.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_model::types::{Namespace, NodeId, TraceId};
use dynamomini_transport::NetError;
use dynamomini_transport::connection::Connection;
use dynamomini_transport::transfer::TransferTime;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::changes::{
    Backlog, ChangesReply, Continuation, JournalChanges, NodeCursor, SharedPoll, WatchPosition,
};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{Reply, Request, Traced};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep};

use crate::call::unexpected;
use crate::route::encode;
use crate::target::Target;
use crate::watch::LOG_TARGET;
use crate::watch::poll::{POLL_TIMEOUT, PollError, Poller, Response, decode};
use crate::{ClientError, limits};

/// The time after which the request to end a poll is repeated. That request may have overtaken the poll.
const END_INTERVAL: Duration = Duration::from_millis(100);

/// The shared polls of one client.
#[derive(Debug)]
pub(crate) struct SharedPolls {
    /// Limits the number of watches.
    watches: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    groups: BTreeMap<GroupKey, Group>,
    /// The last ID that a member or a poll has got. A poll serves the members whose IDs are below its own.
    last_id: u64,
}

/// The properties that watches must have in common to share a poll.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    node: NodeId,
    namespace: Namespace,
    keys_only: bool,
    current_values: bool,
}

#[derive(Debug, Default)]
struct Group {
    members: BTreeMap<u64, Member>,
    /// Signals that a watch has joined or left.
    changed: Arc<Notify>,
}

#[derive(Debug)]
struct Member {
    poller: Poller,
    /// The position after the replies that the watch has taken from its queues.
    received: Arc<Mutex<WatchPosition>>,
    /// The node's cursor after the replies in `queue`.
    cursor: NodeCursor,
    queue: mpsc::Sender<Response>,
}

/// A watch's place in a group. Dropping it leaves the group.
#[derive(Debug)]
pub(super) struct Membership {
    polls: Arc<SharedPolls>,
    key: GroupKey,
    id: u64,
    queue: mpsc::Receiver<Response>,
}

impl Membership {
    /// Returns the next reply, or `None` if the watch is no longer in the group.
    pub(super) async fn next(&mut self) -> Option<Response> {
        self.queue.recv().await
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        if let Some(group) = self.polls.state.lock().groups.get_mut(&self.key) {
            group.members.remove(&self.id);
            group.changed.notify_one();
        }
    }
}

impl Default for SharedPolls {
    fn default() -> Self {
        Self { watches: Arc::new(Semaphore::new(limits::CLIENT_WATCHES_MAX)), state: Mutex::default() }
    }
}

impl SharedPolls {
    /// Counts a new watch until the returned permit is dropped.
    pub(super) fn admit(&self) -> Result<OwnedSemaphorePermit, ClientError> {
        self.watches.clone().try_acquire_owned().map_err(|_| {
            let max = limits::CLIENT_WATCHES_MAX;
            ServeError::Limit(format!("this client already has {max} watches, which is the limit").into()).into()
        })
    }

    /// Adds a watch that has reached `cursor` to its group for that node, and starts the group's task if there is none.
    pub(super) fn join(
        self: &Arc<Self>,
        poller: &Poller,
        target: &Arc<Target>,
        received: &Arc<Mutex<WatchPosition>>,
        cursor: NodeCursor,
    ) -> Membership {
        let Poller { client, keys_only, current_values, .. } = poller;
        let key = GroupKey {
            node: cursor.node,
            namespace: client.namespace.clone(),
            keys_only: *keys_only,
            current_values: *current_values,
        };
        let (sender, queue) = mpsc::channel(limits::WATCH_QUEUED_REPLIES_MAX);
        let member = Member { poller: poller.clone(), received: received.clone(), cursor, queue: sender };

        let mut state = self.state.lock();
        state.last_id += 1;
        let id = state.last_id;
        let entry = state.groups.entry(key.clone());
        let is_new = matches!(entry, Entry::Vacant(_));
        let group = entry.or_default();
        group.members.insert(id, member);
        group.changed.notify_one();
        let changed = group.changed.clone();
        drop(state);

        if is_new {
            let trace = client.next_trace_id();
            let task = GroupTask { polls: self.clone(), key: key.clone(), target: target.clone(), trace, changed };
            let scope = client.inner.scope.clone();
            client.inner.scope.spawn("client/shared-poll", async move { scope.until_stopped(task.run()).await });
        }
        Membership { polls: self.clone(), key, id, queue }
    }
}

/// The task of one group. The group ends with it.
struct GroupTask {
    polls: Arc<SharedPolls>,
    key: GroupKey,
    target: Arc<Target>,
    trace: TraceId,
    changed: Arc<Notify>,
}

impl Drop for GroupTask {
    fn drop(&mut self) {
        self.polls.state.lock().groups.remove(&self.key);
    }
}

impl GroupTask {
    async fn run(&self) {
        while let Some(poll) = self.next_poll() {
            let id = poll.id;
            let sent = Instant::now();
            match self.send(poll).await {
                Ok(Some(changes)) => self.deliver(id, &changes, sent),
                Ok(None) => return,
                Err(error) => {
                    tracing::debug!(
                        target: LOG_TARGET, node = %self.target.label, ?error,
                        "a shared poll failed; its watches will poll separately"
                    );
                    return;
                }
            }
        }
    }

    /// Returns the poll for the current members, or `None` if the group must end.
    fn next_poll(&self) -> Option<SharedPoll> {
        let state = &mut *self.polls.state.lock();
        let members = state.groups.get(&self.key)?.members.values();
        let first = members.clone().min_by_key(|member| member.cursor.offset.number)?;
        if members.clone().any(|member| member.cursor.offset.journal_id != first.cursor.offset.journal_id) {
            return None;
        }

        let position_of = |member: &Member| member.poller.journal_position(&member.received.lock(), member.cursor);
        let mut position = position_of(first);
        let mut prefixes: BTreeSet<&Bytes> = BTreeSet::new();
        for member in members {
            position.intersect(&position_of(member));
            prefixes.insert(&member.poller.prefix);
        }
        state.last_id += 1;
        Some(SharedPoll {
            id: state.last_id,
            namespace: self.key.namespace.clone(),
            prefixes: prefixes.into_iter().cloned().map(Blob).collect(),
            position,
            keys_only: self.key.keys_only,
        })
    }

    /// Sends a poll and waits for its reply. Returns `None` if the node cannot continue from the poll's position.
    async fn send(&self, poll: SharedPoll) -> Result<Option<JournalChanges>, PollError> {
        let id = poll.id;
        let request = Traced { trace: self.trace, layout: None, request: Request::SharedPoll(Box::new(poll)) };
        let deadline = Instant::now() + POLL_TIMEOUT;
        let response = async {
            let connection = self.target.link.connection_with_protocol(request.request.protocol(), deadline).await?;
            let response = connection.request_with(deadline, TransferTime::Excluded, |frame| encode(&request, frame));
            tokio::select! {
                biased;
                response = response => response,
                error = self.end_when_outdated(&connection, id, deadline) => Err(error),
            }
        };
        match decode(&self.target, response.await)? {
            Reply::SharedChanges(changes) => Ok(changes.map(|changes| *changes)),
            _ => Err(PollError::Permanent(unexpected())),
        }
    }

    /// Makes the node respond to a poll as soon as a watch has joined, or the last one has left. Returns only on failure.
    async fn end_when_outdated(&self, connection: &Connection, id: u64, deadline: Instant) -> NetError {
        while !self.is_outdated(id) {
            self.changed.notified().await;
        }
        let request = Traced { trace: self.trace, layout: None, request: Request::EndPoll(id) };
        loop {
            if let Err(error) = connection.request_until(deadline, |frame| encode(&request, frame)).await {
                return error;
            }
            sleep(END_INTERVAL).await;
        }
    }

    fn is_outdated(&self, poll_id: u64) -> bool {
        let state = self.polls.state.lock();
        let newest = state.groups.get(&self.key).and_then(|group| group.members.last_key_value());
        newest.is_none_or(|(id, _)| *id > poll_id)
    }

    /// Queues the changes for the members that the poll has served, and removes those whose queues are full.
    fn deliver(&self, poll_id: u64, changes: &JournalChanges, sent: Instant) {
        let mut state = self.polls.state.lock();
        let Some(group) = state.groups.get_mut(&self.key) else { return };
        let cursor = NodeCursor { node: self.key.node, ..changes.cursor };
        group.members.retain(|id, member| {
            let start = member.cursor.offset.number;
            if *id > poll_id || cursor.offset.number < start {
                return true;
            }
            let items =
                changes.items.iter().filter(|item| item.number >= start && item.key.starts_with(&member.poller.prefix));
            let reply = ChangesReply {
                items: items.map(|item| (item.key.clone(), item.read.clone())).collect(),
                continuation: Continuation::Journal(cursor),
                lacks_deletes: false,
                backlog: Backlog::Empty,
            };
            member.cursor = cursor;
            member.queue.try_send(Response { reply, sent }).is_ok()
        });
    }
}
