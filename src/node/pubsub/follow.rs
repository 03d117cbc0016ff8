//! Reads the pub/sub logs of all other nodes while this node has subscribers. Reading a node's log by repeated long
//! polls is called *following* that node. Whenever the subscribers may have missed a message, the gap is
//! counted, and they are disconnected if the operator has asked for that.
//!
//! By default, a gap disconnects the subscribers only if a loss is likely, because many subscriber programs exit then,
//! and most nodes that crash have published nothing:
//!
//! | gap | a loss is likely |
//! |---|---|
//! | a peer has not replied for a few seconds | no |
//! | a peer has not replied for longer than it keeps messages, but gossip finds it running | yes |
//! | a peer cannot continue from the cursor | if it reports freed messages |
//! | a peer is removed before the end of its log was read | no |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::Env;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peer::PeerState;
use dynamomini_membership::members::peers::{CallOptions, PeerError, unexpected};
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::NodeId;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::pubsub::{
    Cursor, Item, KeyEvent, Message, Notification, PollBatch, PubsubReply, PubsubRequest, SubscriptionQuery,
};
use dynamomini_wire::rpc::{Reply, Request};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::limits;
use crate::pubsub::order::{CommitOrder, Sink};

/// The interval at which new members are discovered, and overdue notifications are released.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(500);
/// The delay after a failed poll.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The time for which a node keeps reading its peers' logs after its last subscriber has left. Clients of distributed
/// lock libraries subscribe briefly and often. If reading stopped immediately, each subscription would have to wait for
/// a first poll of every peer.
const LINGER: Duration = Duration::from_secs(30);
/// The time after which an unreachable peer that gossip still finds running counts as a loss of messages. By then, the
/// peer has discarded the first of them, and gossip would have noticed a crash.
const CUT_OFF_TIME: Duration = limits::PUBSUB_RETENTION.saturating_mul(2);

/// The subscribers that are connected to this node. No method may block.
pub trait Subscribers: Send + Sync {
    /// Queues a message for its subscribers, and returns their number.
    fn deliver(&self, message: &Message) -> u64;

    /// Queues a keyspace event of the namespace with this name for its subscribers.
    fn deliver_event(&self, namespace: &str, event: &KeyEvent);

    /// Disconnects all subscribers, because this node no longer receives the messages of most nodes. Returns their
    /// number.
    fn disconnect_all(&self) -> usize;

    /// Handles a gap in the messages of one node. `missed` is the number of messages that are known to be missing.
    /// Unless `is_loss_likely` is set, the node may have had no messages. Returns the number of affected subscribers.
    fn on_gap(&self, missed: u64, is_loss_likely: bool) -> usize;

    /// Returns channels or patterns, each with its number of subscribers.
    ///
    /// # Errors
    /// Fails if the query is too expensive.
    fn query(&self, query: &SubscriptionQuery) -> Result<Vec<(Blob, u64)>, ServeError>;

    /// Returns the number of connections that have a subscription.
    fn subscriber_count(&self) -> usize;
}

/// Whether this node is reading the pub/sub logs of enough other nodes to accept subscriptions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    /// The first poll of at least one node is still in progress.
    Pending,
    /// Enough nodes are being followed that new subscriptions can be confirmed to clients.
    Sufficient,
    /// Most nodes are unreachable.
    Isolated,
}

/// The state of the stream of messages from one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SourceState {
    /// The first poll is in progress.
    Attaching,
    /// The subscribers have received all messages up to the cursor, and the peer has responded recently enough.
    Current,

    /// The peer is unreachable. This was reported as a gap to the subscribers that existed at the time.
    Lost,
}

#[derive(Debug, Default)]
struct State {
    interests: usize,
    /// The time at which the last `Interest` guard was dropped, or `None` while one exists.
    idle_since: Option<Instant>,
    /// Whether the task that follows the peers exists.
    is_running: bool,
    /// The state of each peer that is being followed, or `None` while this node is not following its peers.
    sources: Option<BTreeMap<NodeId, SourceState>>,
}

impl State {
    fn coverage(&self) -> Coverage {
        let Some(sources) = &self.sources else { return Coverage::Pending };
        let count = |wanted| sources.values().filter(|source| **source == wanted).count();
        if count(SourceState::Attaching) > 0 {
            Coverage::Pending
        } else if 2 * count(SourceState::Lost) > sources.len() + 1 {
            Coverage::Isolated
        } else {
            Coverage::Sufficient
        }
    }
}

/// The receiving side of a node's pub/sub service.
pub(super) struct Following {
    base: NodeHandles,
    env: Env,
    subscribers: RwLock<Option<Arc<dyn Subscribers>>>,
    state: Mutex<State>,
    /// The order of the notifications, or `None` while this node is not following its peers.
    order: Mutex<Option<CommitOrder>>,
    /// Notified when the sources or their states change.
    changed: Notify,
}

/// A guard that represents a subscriber. While any such guard exists, this node keeps reading the logs of the other
/// nodes.
pub struct Interest(Arc<Following>);

impl std::fmt::Debug for Interest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Interest").field(&self.coverage()).finish()
    }
}

impl Interest {
    /// Returns whether this node is currently reading the logs of enough other nodes.
    pub fn coverage(&self) -> Coverage {
        self.0.state.lock().coverage()
    }

    /// Waits until this node is reading the logs of enough other nodes, which is `Coverage::Sufficient`.
    pub async fn covered(&self) {
        loop {
            let changed = self.0.changed.notified();
            if self.coverage() == Coverage::Sufficient {
                return;
            }
            changed.await;
        }
    }
}

impl Drop for Interest {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.interests -= 1;
        state.idle_since = (state.interests == 0).then(Instant::now);
    }
}

impl Following {
    pub(super) fn new(base: &NodeHandles) -> Arc<Self> {
        Arc::new(Self {
            base: base.clone(),
            env: base.env.child(),
            subscribers: RwLock::default(),
            state: Mutex::default(),
            order: Mutex::default(),
            changed: Notify::new(),
        })
    }

    pub(super) fn set_subscribers(&self, subscribers: Arc<dyn Subscribers>) {
        *self.subscribers.write() = Some(subscribers);
    }

    /// Returns the subscribers, or `None` if the node has no Redis listener.
    pub(super) fn subscribers(&self) -> Option<Arc<dyn Subscribers>> {
        self.subscribers.read().clone()
    }

    /// Passes an item from any log to the subscribers, and returns the number of those that have received it.
    pub(super) fn deliver(&self, item: Item) -> u64 {
        match item {
            Item::Message(message) => self.subscribers().map_or(0, |subscribers| subscribers.deliver(&message)),
            Item::Committed(committed) => {
                self.order.lock().as_mut().map_or(0, |order| order.accept(committed, Instant::now(), self))
            }
        }
    }

    pub(super) fn register_interest(self: &Arc<Self>) -> Interest {
        let mut state = self.state.lock();
        state.interests += 1;
        state.idle_since = None;
        let is_first = !std::mem::replace(&mut state.is_running, true);
        drop(state);

        if is_first {
            self.env.spawn("pubsub/follow", self.clone().run());
        }
        Interest(self.clone())
    }

    /// Permanently stops reading the peers' logs, and waits until the peers have been notified.
    pub(super) async fn close(&self) {
        self.env.shutdown(limits::PUBSUB_ACK_TIMEOUT).await;
    }

    async fn run(self: Arc<Self>) {
        while !self.env.is_stopping() {
            *self.order.lock() = Some(CommitOrder::default());
            self.env.until_stopped(self.follow_all()).await;
            self.state.lock().sources = None;
            *self.order.lock() = None;
            // Disconnect any remaining subscribers. There are normally none, unless the node is shutting down.
            if let Some(subscribers) = self.subscribers() {
                subscribers.disconnect_all();
            }
            self.unfollow_all().await;

            // Start following again if a subscriber arrived during the cleanup. Polling for that subscriber starts only
            // now, so that an `Unfollow` request from the cleanup cannot arrive after the new poll and cancel it.
            let mut state = self.state.lock();
            state.is_running = state.interests > 0;
            if !state.is_running {
                return;
            }
        }
    }

    /// Follows every peer until the node has had no subscribers for a while.
    async fn follow_all(&self) {
        let mut followed = FuturesUnordered::new();
        // For the peers that are already known, read only the messages that are published from now on. If a member
        // appears later, assume that it is running for the first time, and read its whole log. A member creates a new
        // log at each start, and `Cursor::Start(1)` is the beginning of its first log. If the member has in fact run
        // before, it reports that messages may have been missed.
        let mut initial = (SourceState::Attaching, Cursor::Unknown);
        loop {
            let peers = self.base.peers.nodes();
            {
                let mut state = self.state.lock();
                if state.idle_since.is_some_and(|since| since.elapsed() >= LINGER) {
                    // Clear `sources` while the lock is still held. If it were cleared later, a new subscriber could
                    // see the old entries and wrongly conclude that the peers' logs are still being read.
                    state.sources = None;
                    return;
                }
                let sources = state.sources.get_or_insert_default();
                for node in peers {
                    sources.entry(node).or_insert_with(|| {
                        followed.push(self.follow(node, initial.0, initial.1));
                        initial.0
                    });
                }
            }
            self.changed.notify_waiters();
            initial = (SourceState::Current, Cursor::Start(1));
            if let Some(order) = &mut *self.order.lock() {
                order.release_overdue(Instant::now(), self);
            }

            tokio::select! {
                biased;
                () = self.env.tick(DISCOVERY_INTERVAL) => {}
                Some(node) = followed.next() => drop(self.state.lock().sources.as_mut().map(|all| all.remove(&node))),
            }
        }
    }

    /// Reads the log of the peer `node` and delivers its messages to the local subscribers. Returns `node` once that
    /// peer is no longer a member.
    async fn follow(&self, node: NodeId, mut state: SourceState, mut cursor: Cursor) -> NodeId {
        let mut receivers = Vec::new();
        let mut has_reported_cut = false;
        let is_attaching = state == SourceState::Attaching;
        let mut due =
            Instant::now() + if is_attaching { limits::PUBSUB_ACK_TIMEOUT } else { limits::PUBSUB_SILENCE_MAX };

        while self.base.peers.contains(node) {
            let is_overdue = state == SourceState::Lost;
            let deadline = if is_overdue { Instant::now() + limits::PUBSUB_SILENCE_MAX } else { due };
            match self.poll(node, cursor, receivers.clone(), deadline).await {
                Ok(batch) => {
                    if batch.follows_gap {
                        coverage::reached(Branch::PubsubGap);
                        let reason = "the peer could not resume from the last message received";
                        let missed = skipped(cursor, &batch);
                        // A peer that has never been followed cannot tell which of its messages precede the subscriptions.
                        let has_published = matches!(batch.cursor, Cursor::At { sequence: 1.., .. });
                        let may_have_missed = state == SourceState::Lost && cursor == Cursor::Unknown && has_published;
                        self.report_gap(node, missed, missed > 0 || may_have_missed, reason);
                    }
                    receivers = batch.messages.into_iter().map(|item| self.deliver(item)).collect();
                    cursor = batch.cursor;
                    has_reported_cut = false;
                    due = Instant::now() + limits::PUBSUB_SILENCE_MAX;
                    self.set_state(node, &mut state, SourceState::Current);
                }
                Err(error) => {
                    let peer = self.base.peer(node);
                    if matches!(cursor, Cursor::Start(_)) && peer.state().is_absent() {
                        // The peer has shut down cleanly and publishes nothing while it is down, so no message can be
                        // missed. Keep extending its deadline until it is running again.
                        due = Instant::now() + limits::PUBSUB_SILENCE_MAX;
                    } else if Instant::now() >= due || state == SourceState::Attaching && peer.state().is_absent() {
                        if state == SourceState::Current {
                            coverage::reached(Branch::PubsubPeerLost);
                            self.report_gap(node, 0, false, &error.reason.text);
                        }
                        // A peer that runs behind a broken link still accepts messages, and is about to discard them.
                        let is_cut_off = peer.state() == PeerState::Unreachable && Instant::now() >= due + CUT_OFF_TIME;
                        if is_cut_off && !std::mem::replace(&mut has_reported_cut, true) {
                            self.report_gap(node, 0, true, "the peer is running, but has long been unreachable");
                        }
                        self.set_state(node, &mut state, SourceState::Lost);
                    }
                    sleep(RETRY_DELAY).await;
                }
            }
        }

        if !matches!(cursor, Cursor::Start(_)) {
            self.report_gap(node, 0, false, "the peer was removed before its last messages were received");
        }
        node
    }

    async fn poll(
        &self,
        node: NodeId,
        cursor: Cursor,
        receivers: Vec<u64>,
        deadline: Instant,
    ) -> Result<PollBatch, PeerError> {
        let request = Request::Pubsub(PubsubRequest::Poll { cursor, receivers });
        let options = CallOptions::internal(deadline.saturating_duration_since(Instant::now()));
        match self.base.peers.request(node, request, options).await? {
            Reply::Pubsub(PubsubReply::Items(batch)) => Ok(batch),
            other => Err(unexpected(other)),
        }
    }

    fn set_state(&self, node: NodeId, current: &mut SourceState, next: SourceState) {
        if std::mem::replace(current, next) != next {
            if let Some(sources) = &mut self.state.lock().sources {
                sources.insert(node, next);
            }
            self.changed.notify_waiters();

            // The subscribers of an isolated node would receive no messages from other nodes, so disconnect them.
            let is_isolated = self.state.lock().coverage() == Coverage::Isolated;
            if is_isolated && self.subscribers().is_some_and(|subscribers| subscribers.disconnect_all() > 0) {
                tracing::warn!("most members are unreachable; disconnecting all subscribers");
            }
        }
    }

    fn report_gap(&self, node: NodeId, missed: u64, is_loss_likely: bool, reason: &str) {
        if self.subscribers().is_some_and(|subscribers| subscribers.on_gap(missed, is_loss_likely) > 0) {
            let peer = self.base.views.name_of(node);
            tracing::warn!(%peer, reason, missed, "subscribers may have missed messages from a peer");
        }
        if let Some(order) = &mut *self.order.lock() {
            order.on_gap(self);
        }
    }

    /// Tells the peers that this node no longer reads their logs, so that their publishers stop waiting for this node's
    /// acknowledgements.
    async fn unfollow_all(&self) {
        let peers = &self.base.peers;
        let options = CallOptions::internal(limits::PUBSUB_ACK_TIMEOUT);
        let unfollow = |node| peers.request(node, Request::Pubsub(PubsubRequest::Unfollow), options);
        for error in join_all(peers.linked().into_iter().map(unfollow)).await.into_iter().filter_map(Result::err) {
            tracing::debug!(
                reason = %error,
                "failed to tell a peer to stop waiting for pub/sub acknowledgements; its wait will time out"
            );
        }
    }
}

impl Sink for Following {
    fn deliver_notification(&self, keyspace: &Keyspace, notification: &Notification) -> u64 {
        let Some(subscribers) = self.subscribers() else { return 0 };
        match notification {
            Notification::Message(message) => subscribers.deliver(message),
            Notification::Event(event) => {
                subscribers.deliver_event(keyspace.namespace(), event);
                0
            }
        }
    }

    fn on_gap(&self, keyspace: &Keyspace) {
        if self.subscribers().is_some_and(|subscribers| subscribers.on_gap(0, true) > 0) {
            let namespace = keyspace.namespace();
            tracing::warn!(namespace, "subscribers may have missed messages from the transactions of a namespace");
        }
    }
}

/// Returns the number of messages that are known to lie between the cursor of a poll and the batch that it returned. The
/// last messages of a process that has crashed cannot be counted.
fn skipped(polled: Cursor, batch: &PollBatch) -> u64 {
    let Cursor::At { log, sequence: end } = batch.cursor else { return 0 };
    let next = match polled {
        Cursor::Unknown => return 0,
        Cursor::At { log: polled_log, sequence } if polled_log == log => sequence,
        Cursor::At { .. } | Cursor::Start(_) => 0,
    };
    end.saturating_sub(batch.messages.len() as u64).saturating_sub(next)
}
