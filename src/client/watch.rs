//! Watches: streams of changes to the keys with a prefix.
//!
//! 1. A new watch fetches the current cursor of every node. A resumed watch takes the cursors from its token.
//! 2. The watch long-polls all nodes concurrently. Each change is reported by every owner of its key, so the watch does
//!    not depend on any single node. `RecentChanges` drops the duplicates.
//! 3. Each response advances its node's cursor. The cursors of all nodes form the [`Resume`] token.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::str::FromStr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use dynamomini_common::env::Backoff;
use dynamomini_model::types::{ClusterName, Invalid, NodeId};
use dynamomini_model::version::Dot;
use dynamomini_placement::view::ClusterView;
use dynamomini_transport::NetError;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::changes::{ChangesReply, ChangesRequest, Continuation, NodeCursor, RecordScan, WatchPosition};
use dynamomini_wire::rpc::{Reply, Request, Traced};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, Stream};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tokio_util::sync::ReusableBoxFuture;

use crate::call::unexpected;
use crate::error::Unreachable;
use crate::route::encode;
use crate::target::Target;
use crate::{CausalContext, Client, ClientError, Found, limits};

const LOG_TARGET: &str = "dynamomini::client::watch";

/// Extra time that the client waits for a response, in addition to the maximum duration of a long poll.
const GRACE: Duration = Duration::from_secs(5);
/// Timeout for fetching a node's cursor when a watch starts.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// Initial backoff before polling a failed node again. It doubles with each failure.
const BACKOFF: Duration = Duration::from_millis(50);
/// Maximum backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Options for a watch.
#[derive(Debug, Clone, Default)]
pub struct WatchOptions {
    /// Whether to omit values.
    pub keys_only: bool,
    /// The resume token of an earlier watch. Without a token, the watch starts now. It may still report a recent write
    /// that had not reached every owner.
    pub resume: Option<Resume>,
}

impl WatchOptions {
    /// Sets whether to omit values.
    #[must_use]
    pub fn keys_only(mut self, keys_only: bool) -> Self {
        self.keys_only = keys_only;
        self
    }

    /// Sets the resume token of an earlier watch.
    #[must_use]
    pub fn resume(mut self, resume: impl Into<Option<Resume>>) -> Self {
        self.resume = resume.into();
        self
    }
}

/// A key that was written or deleted.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// The full key, including the watched prefix.
    pub key: Bytes,
    /// The key's state after the change. [`Found::exists`] returns false if the key was deleted.
    pub found: Found,
    /// The token for resuming after this change. Store it after processing the change, so that no change is missed.
    pub resume: Resume,
}

/// A resume token: a position in a cluster's stream of changes. Tokens do not expire. Use `Display` and `FromStr` to
/// store them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resume(Arc<ResumeState>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ResumeState {
    cluster: ClusterName,
    position: WatchPosition,
}

impl fmt::Display for Resume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = postcard::to_stdvec(&*self.0).map_err(|_| fmt::Error)?;
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Resume {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let bytes = Some(text).filter(|text| text.len() <= limits::RESUME_TOKEN_MAX);
        let bytes = bytes.and_then(|text| URL_SAFE_NO_PAD.decode(text).ok());
        let state = bytes.and_then(|bytes| postcard::from_bytes::<ResumeState>(&bytes).ok());
        let state = state.filter(|state| state.position.is_valid());
        let invalid = || {
            Invalid::new(
                "resume token",
                text.chars().take(64).collect::<String>(),
                "use a token that an earlier watch has returned",
            )
        };
        state.map(|state| Self(Arc::new(state))).ok_or_else(invalid)
    }
}

/// A watch in progress. Consume its changes as a [`Stream`] or with [`Watch::next`]. The stream ends when the client is
/// closed.
///
/// The latest state of every changed key is delivered at least once. A value that is quickly overwritten may be
/// skipped, and duplicates are possible, especially after a node or the watch was interrupted. Expiry is reported as a
/// delete, but only if a read or command finds the expired value. A write that fails is not reported, unless the
/// namespace reads at a level below a majority.
///
/// A watch survives node failures and rebalancing. After an error, poll the watch again to continue from the same
/// position. To continue in a new watch, even much later, put the token from [`Change::resume`] in the options of the
/// new watch.
///
/// ```no_run
/// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use dynamomini::client::WatchOptions;
///
/// let mut carts = client.watch("cart:", WatchOptions::default());
/// while let Some(change) = carts.next().await? {
///     println!("{}: {:?}", String::from_utf8_lossy(&change.key), change.found.value()?);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Watch {
    poller: Poller,
    /// The position after the changes already returned to the caller. `None` until the watch has started.
    returned: Option<Arc<ResumeState>>,
    starting: Option<ReusableBoxFuture<'static, Result<ResumeState, ClientError>>>,
    /// The position that the watch will have once all entries in `ready` are consumed. Requests to nodes carry this
    /// position.
    received: WatchPosition,
    ready: VecDeque<QueueEntry>,
    recent: RecentChanges,
    view: Option<Arc<ClusterView>>,
    nodes: BTreeMap<NodeId, NodePoll>,
    polls: FuturesUnordered<PollFuture>,
    /// The time of the last response from any node, or of the last `Unreachable` error.
    last_response: Instant,
    lacks_deletes: bool,
}

/// The client and the parameters shared by all requests of a watch.
#[derive(Debug, Clone)]
struct Poller {
    client: Client,
    prefix: Bytes,
    keys_only: bool,
}

/// A queued change, or a cursor update that takes effect once the preceding changes have been returned.
#[derive(Debug)]
enum QueueEntry {
    Change(Bytes, Box<Found>),
    NodeCursor(NodeCursor),
}

/// The polling state of one node.
#[derive(Debug)]
struct NodePoll {
    target: Arc<Target>,
    /// The progress of a record scan. If the watch's position is older than the oldest entry in a node's change
    /// journal, the node finds the changes by scanning its stored records.
    record_scan: Option<RecordScan>,
    /// The backoff after a failed poll.
    backoff: Backoff,
    last_error: String,
}

/// A node and the result of polling it.
type PollResult = (NodeId, Result<ChangesReply, PollError>);
/// A poll in flight. Unlike `BoxFuture`, this type is `Sync`, which keeps `Watch` `Sync`.
type PollFuture = ReusableBoxFuture<'static, PollResult>;

/// The reason that a poll failed.
enum PollError {
    /// A transient failure, which is retried with backoff.
    Transient(String),
    /// A failure that retrying alone does not fix. It is reported to the caller.
    Permanent(ClientError),
}

impl Poller {
    fn target(&self, view: &ClusterView, node: NodeId) -> Option<Arc<Target>> {
        let member = view.members().get(&node)?;
        self.client.routes().table()?.target_by_name(&member.name).cloned()
    }

    /// Requests a node's changes after `position`, or only the node's current cursor if `position` is `None`.
    fn poll_node(
        &self,
        node: NodeId,
        target: &Arc<Target>,
        position: Option<(WatchPosition, Option<RecordScan>)>,
        timeout: Duration,
    ) -> impl Future<Output = PollResult> + Send + use<> {
        let (position, record_scan) = position.unzip();
        let request = Request::Changes(ChangesRequest {
            namespace: self.client.namespace.clone(),
            prefix: Blob(self.prefix.clone()),
            position,
            record_scan: record_scan.flatten(),
            keys_only: self.keys_only,
        });

        let target = target.clone();
        let trace = self.client.next_trace_id();
        async move {
            let deadline = Instant::now() + timeout;
            let request = Traced { trace, layout: None, request };
            let response = target.link.request_until(deadline, |frame| encode(&request, frame)).await;
            (node, decode_response(&target, response))
        }
    }

    /// Fetches the current cursor of every node to form the starting position. At least one node must respond.
    async fn fetch_start_position(self, resume: Option<Arc<ResumeState>>) -> Result<ResumeState, ClientError> {
        self.client.inner.calls.wait_for_view(self.client.deadline(None)).await?;
        if let Some(resume) = resume {
            return Ok(Arc::unwrap_or_clone(resume));
        }
        let view = self.client.view();
        let targets = view.members().keys().filter_map(|node| Some((*node, self.target(&view, *node)?)));
        let polls: Vec<_> = targets.map(|(node, target)| self.poll_node(node, &target, None, START_TIMEOUT)).collect();

        let mut node_cursors = Vec::new();
        let mut tried = Vec::new();
        let mut rejections = Vec::new();
        for (node, response) in join_all(polls).await {
            match response {
                Ok(ChangesReply { continuation: Continuation::Journal(node_cursor), .. }) => {
                    node_cursors.push(NodeCursor { node, ..node_cursor })
                }
                Ok(_) => return Err(unexpected()),
                // Collect these rejections, so that one error names all nodes that need an upgrade.
                Err(PollError::Permanent(ClientError::Refused(nodes))) => rejections.extend(nodes),
                Err(PollError::Permanent(error)) => return Err(error),
                Err(PollError::Transient(reason)) => tried.push((view.name_of(node).to_string(), reason)),
            }
        }
        if !rejections.is_empty() {
            return Err(ClientError::Refused(rejections));
        }

        let Some(earliest) =
            node_cursors.iter().filter_map(|node_cursor| node_cursor.watermark).map(|watermark| watermark.stamp).min()
        else {
            return Err(ClientError::Unreachable(Unreachable { timed_out: false, maybe: false, tried, trace: None }));
        };
        let position = WatchPosition::new(earliest, node_cursors);
        Ok(ResumeState { cluster: view.info().cluster.clone(), position })
    }

    /// Rejects a resume token from another cluster, and a client that is pinned to one node.
    fn check(&self, resume: Option<&ResumeState>) -> Result<(), ClientError> {
        let view = self.client.view();
        let cluster = &view.info().cluster;
        if let Some(state) = resume.filter(|state| state.cluster != *cluster) {
            let message = format!("the resume token belongs to cluster {}, not {cluster}", state.cluster);
            return Err(ClientError::Config(format!("{message}; start a new watch without the token")));
        }

        match &self.client.inner.pinned {
            Some(node) => {
                let message = format!("a watch must poll all nodes, but this client is pinned to {node}");
                Err(ClientError::Config(message))
            }
            None => Ok(()),
        }
    }
}

impl Watch {
    pub(crate) fn new(client: Client, prefix: Bytes, options: WatchOptions) -> Self {
        let WatchOptions { keys_only, resume } = options;
        let returned = resume.map(|resume| resume.0);
        Self {
            poller: Poller { client, prefix, keys_only },
            received: returned.as_ref().map(|state| state.position.clone()).unwrap_or_default(),
            returned,
            starting: None,
            ready: VecDeque::new(),
            recent: RecentChanges::default(),
            view: None,
            nodes: BTreeMap::new(),
            polls: FuturesUnordered::new(),
            last_response: Instant::now(),
            lacks_deletes: false,
        }
    }

    /// Waits until the watch has started, after which every write is reported. Returns the current resume token. With
    /// this token, a caller can resume even if it is interrupted before the first change arrives. [`Watch::next`]
    /// starts the watch automatically.
    ///
    /// # Errors
    /// As [`Watch::next`].
    pub async fn begin(&mut self) -> Result<Resume, ClientError> {
        poll_fn(|cx| self.poll_begin(cx)).await
    }

    /// Returns the next change, or `None` once the client is closed. This method is cancel-safe.
    ///
    /// # Errors
    /// Returns [`ClientError::Unreachable`] if no node has responded within the client's operation timeout, and other
    /// errors if a node rejects the watch. Call the method again to continue the watch.
    pub async fn next(&mut self) -> Result<Option<Change>, ClientError> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await.transpose()
    }

    /// Returns whether [`Watch::next`] can return a change without waiting.
    pub fn is_ready(&self) -> bool {
        self.ready.iter().any(|step| matches!(step, QueueEntry::Change(..)))
    }

    /// Returns the token for resuming after all changes returned so far, or `None` if the watch has not started. The
    /// token also advances while there are no changes.
    pub fn resume(&self) -> Option<Resume> {
        self.returned.clone().map(Resume)
    }

    /// Returns whether the watch may have missed deletes. This happens if the watch was resumed from a very old token.
    /// Nodes may then already have purged the tombstones of keys that were deleted after the token was issued.
    pub fn lacks_deletes(&self) -> bool {
        self.lacks_deletes
    }

    fn poll_begin(&mut self, cx: &mut Context<'_>) -> Poll<Result<Resume, ClientError>> {
        self.poller.client.inner.calls.check_runtime()?;
        if self.view.is_none() {
            self.poller.check(self.returned.as_deref())?;
        }
        if let Some(state) = self.returned.as_ref().filter(|_| self.poller.client.routes().table().is_some()) {
            return Poll::Ready(Ok(Resume(state.clone())));
        }

        let poller = &self.poller;
        let starting = self
            .starting
            .get_or_insert_with(|| ReusableBoxFuture::new(poller.clone().fetch_start_position(self.returned.clone())));
        let started = ready!(starting.poll(cx));

        self.starting = None;
        let state = Arc::new(started?);
        self.received = state.position.clone();
        self.returned = Some(state.clone());
        Poll::Ready(Ok(Resume(state)))
    }

    /// Pops the next queued change, and applies the cursor updates that are queued directly before and after that
    /// change.
    fn take_ready(&mut self) -> Option<Change> {
        let mut change = None;
        loop {
            match self.ready.front() {
                Some(QueueEntry::Change(..)) if change.is_some() => break,
                None => break,
                Some(_) => {}
            }

            match self.ready.pop_front()? {
                QueueEntry::Change(key, found) => change = Some((key, found)),
                // The returned change's resume token includes all cursor updates up to the next queued change.
                QueueEntry::NodeCursor(node_cursor) => {
                    if let Some(state) = &mut self.returned {
                        Arc::make_mut(state).position.update(node_cursor);
                    }
                }
            }
        }

        let (key, found) = change?;
        Some(Change { key, found: *found, resume: self.resume()? })
    }

    /// Starts polling new members and stops polling removed members.
    fn sync_members(&mut self) {
        let view = self.poller.client.view();
        if self.view.as_ref().is_some_and(|current| Arc::ptr_eq(current, &view)) {
            return;
        }

        self.nodes.retain(|node, _| view.members().contains_key(node));
        for node in view.members().keys() {
            let Some(target) = self.poller.target(&view, *node) else { continue };
            if let Some(node_poll) = self.nodes.get_mut(node) {
                node_poll.target = target;
                continue;
            }

            let backoff = Backoff::new(BACKOFF, BACKOFF_MAX);
            self.nodes.insert(*node, NodePoll { target, record_scan: None, backoff, last_error: String::new() });
            self.schedule_poll(*node, Duration::ZERO);
        }

        self.view = Some(view);
    }

    /// Polls a node after `delay`.
    fn schedule_poll(&mut self, node: NodeId, delay: Duration) {
        let Some(node_poll) = self.nodes.get(&node) else { return };
        let position = Some((self.received.clone(), node_poll.record_scan.clone()));
        let future = self.poller.poll_node(node, &node_poll.target, position, limits::WATCH_MAX + GRACE);
        self.polls.push(ReusableBoxFuture::new(async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            future.await
        }));
    }

    /// Handles the result of a poll and schedules the node's next poll.
    fn on_poll_result(&mut self, node: NodeId, response: Result<ChangesReply, PollError>) -> Result<(), ClientError> {
        let Some(node_poll) = self.nodes.get_mut(&node) else { return Ok(()) };
        match response {
            Ok(reply) => {
                node_poll.backoff.reset();
                self.last_response = Instant::now();
                self.lacks_deletes |= reply.lacks_deletes;
                for (key, found) in reply.items {
                    let found = Found::from(found);
                    if self.recent.record_if_new(&key.0, &found) {
                        self.ready.push_back(QueueEntry::Change(key.0, Box::new(found)));
                    }
                }

                let node_cursor = match reply.continuation {
                    Continuation::Journal(node_cursor) => {
                        node_poll.record_scan = None;
                        NodeCursor { node, ..node_cursor }
                    }
                    Continuation::Scan(record_scan) => {
                        let watermark = self.received.cursor(node).and_then(|node_cursor| node_cursor.watermark);
                        let offset = record_scan.final_cursor.offset;
                        node_poll.record_scan = Some(record_scan);
                        NodeCursor { node, watermark, offset, needs_scan: true }
                    }
                };

                self.received.update(node_cursor);
                self.ready.push_back(QueueEntry::NodeCursor(node_cursor));
                self.schedule_poll(node, Duration::ZERO);
                Ok(())
            }
            Err(PollError::Permanent(error)) => {
                self.schedule_poll(node, BACKOFF_MAX);
                Err(error)
            }
            Err(PollError::Transient(reason)) => {
                tracing::debug!(
                    target: LOG_TARGET, node = %node_poll.target.label, reason,
                    "failed to poll node for changes; will retry"
                );
                let delay = node_poll.backoff.next(&mut self.poller.client.inner.env.rng("watch"));
                node_poll.last_error = reason;
                self.schedule_poll(node, delay);
                self.unreachable_error().map_or(Ok(()), Err)
            }
        }
    }

    /// Returns an error if all nodes are failing and none has responded within the operation timeout.
    fn unreachable_error(&mut self) -> Option<ClientError> {
        let all_failing = self.nodes.values().all(|node_poll| node_poll.backoff.has_failed());
        if !all_failing || self.last_response.elapsed() < self.poller.client.inner.timeout {
            return None;
        }

        self.last_response = Instant::now();
        let tried = self.nodes.values().map(|node_poll| (node_poll.target.label.clone(), node_poll.last_error.clone()));
        Some(ClientError::Unreachable(Unreachable {
            timed_out: true,
            maybe: false,
            tried: tried.collect(),
            trace: None,
        }))
    }
}

impl Stream for Watch {
    type Item = Result<Change, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(change) = self.take_ready() {
                return Poll::Ready(Some(Ok(change)));
            }
            if self.poller.client.inner.scope.is_stopping() {
                return Poll::Ready(None);
            }
            if let Err(error) = ready!(self.poll_begin(cx)) {
                return Poll::Ready(Some(Err(error)));
            }

            self.sync_members();
            let result = match ready!(Pin::new(&mut self.polls).poll_next(cx)) {
                Some((node, response)) => self.on_poll_result(node, response),
                None => Err(unexpected()),
            };
            if let Err(error) = result {
                return Poll::Ready(Some(Err(error)));
            }
        }
    }
}

/// Decodes a node's response and classifies failures.
fn decode_response(target: &Target, response: Result<Bytes, NetError>) -> Result<ChangesReply, PollError> {
    let bytes = match response {
        Ok(bytes) => bytes,
        Err(NetError::Refused { reason, .. }) => {
            return Err(PollError::Permanent(ClientError::Refused(vec![(target.label.clone(), reason.to_string())])));
        }
        Err(error) => return Err(PollError::Transient(error.to_string())),
    };

    match Reply::decode(&bytes) {
        Ok(Reply::Changes(reply)) => Ok(*reply),
        Ok(Reply::Error(error)) if error.is_retryable() => Err(PollError::Transient(error.to_string())),
        Ok(Reply::Error(error)) => Err(PollError::Permanent(error.into())),
        Ok(_) | Err(_) => Err(PollError::Permanent(unexpected())),
    }
}

/// A bounded cache of the last reported state of recently changed keys. Every owner of a key reports the same change,
/// and the watch uses this cache to drop the duplicates.
#[derive(Debug, Default)]
struct RecentChanges {
    keys: BTreeMap<Bytes, (CausalContext, Vec<Dot>, u64)>,
    /// Keys ordered by when they were last reported, for eviction.
    reported_at: BTreeMap<u64, Bytes>,
    clock: u64,
}

impl RecentChanges {
    /// Returns whether `found` adds anything to the key's last reported state, and records it if so.
    fn record_if_new(&mut self, key: &Bytes, found: &Found) -> bool {
        let context = &found.context;
        let dots = found.siblings.iter().map(|sibling| sibling.dot).collect();
        // An atomic change must not count as covering ordinary versions here. The namespace may have been dropped and
        // created again, and all of its changes would then be discarded.
        let includes = |one: &CausalContext, other: &CausalContext| one.0.context.includes(&other.0.context);
        match self.keys.get(key) {
            // When a node removes a delayed duplicate of a write, the key's siblings change but its context does not.
            // If the contexts are equal, the dots are therefore compared too.
            Some((last, reported_dots, _))
                if includes(last, context) && (*reported_dots == dots || !includes(context, last)) =>
            {
                return false;
            }
            Some((.., reported_at)) => drop(self.reported_at.remove(reported_at)),
            None if self.keys.len() >= limits::WATCHED_KEYS_MAX => {
                let oldest = self.reported_at.pop_first();
                oldest.into_iter().for_each(|(_, key)| drop(self.keys.remove(&key)));
            }
            None => {}
        }

        self.clock += 1;
        self.reported_at.insert(self.clock, key.clone());
        self.keys.insert(key.clone(), (context.clone(), dots, self.clock));
        true
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::Epoch;
    use dynamomini_model::version::{Actor, Context as Seen, Stamp};
    use dynamomini_wire::changes::{JournalOffset, Watermark};
    use dynamomini_wire::rpc::KeyContext;

    use super::*;

    fn found_with(counts: &[(u64, u64)]) -> Found {
        let entry = |(node, count): &(u64, u64)| (Actor { node: NodeId(*node), epoch: Epoch(1) }, *count);
        let context = Seen::from_entries(counts.iter().map(entry).collect()).unwrap();
        Found { siblings: Vec::new(), context: CausalContext(KeyContext { context, ..KeyContext::default() }) }
    }

    #[test]
    fn duplicate_and_stale_changes_are_dropped() {
        let mut recent = RecentChanges::default();
        let key = Bytes::from_static(b"k");
        assert!(recent.record_if_new(&key, &found_with(&[(1, 1)])));
        assert!(!recent.record_if_new(&key, &found_with(&[(1, 1)])), "another owner reports the same state");
        assert!(recent.record_if_new(&key, &found_with(&[(2, 1)])), "a concurrent write");
        assert!(recent.record_if_new(&key, &found_with(&[(1, 1), (2, 1)])), "the merged state");
        assert!(!recent.record_if_new(&key, &found_with(&[(2, 1)])));
        for number in 0..limits::WATCHED_KEYS_MAX {
            assert!(recent.record_if_new(&number.to_string().into(), &found_with(&[(1, 1)])));
        }
        assert_eq!((recent.keys.len(), recent.reported_at.len()), (limits::WATCHED_KEYS_MAX, limits::WATCHED_KEYS_MAX));
    }

    #[test]
    fn ordinary_change_is_reported_after_an_atomic_one() {
        let (mut recent, key, mut atomic) = (RecentChanges::default(), Bytes::from_static(b"k"), found_with(&[]));
        atomic.context.0.context.add(Dot { actor: Actor::ATOMIC, counter: 9 });
        assert!(recent.record_if_new(&key, &atomic) && recent.record_if_new(&key, &found_with(&[(1, 1)])));
    }

    #[test]
    fn resume_token_round_trips_as_short_text() {
        let node_cursor = |node: u64| NodeCursor {
            node: NodeId(node << 50),
            watermark: Some(Watermark { epoch: Epoch(u64::MAX >> 2), restarts: 3, stamp: Stamp::at(1 << 41) }),
            offset: JournalOffset { journal_id: u64::MAX, number: 1_000 },
            needs_scan: false,
        };
        let position = WatchPosition::new(Stamp::at(1 << 41), [node_cursor(1), node_cursor(2), node_cursor(3)]);
        let resume = Resume(Arc::new(ResumeState { cluster: "demo".parse().unwrap(), position }));
        let text = resume.to_string();
        assert!(text.len() < 250, "{}", text.len());
        assert_eq!(text.parse(), Ok(resume));
        for bad in ["", "junk", &text[1..], &"A".repeat(limits::RESUME_TOKEN_MAX + 4)] {
            assert!(bad.parse::<Resume>().is_err(), "{bad:.20}");
        }
    }
}
