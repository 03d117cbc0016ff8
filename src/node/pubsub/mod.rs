//! Carries pub/sub messages between nodes. A subscriber receives every message unless its node reports a *gap*. A
//! sender cannot keep that promise, because it may crash before it reports a lost message. The receiving node therefore
//! holds both the cursor and the timer, as a Kafka consumer does. Repeating a poll is harmless, so a lost connection
//! causes neither a gap nor a duplicate.
//!
//! When a client publishes a message, its node appends the message to an in-memory log (module `log`). A node that has
//! subscribers reads the logs of all other nodes (module `follow`), and is called a *follower* of those nodes. The
//! subscribers themselves are managed by the Redis listener, which implements [`Subscribers`].
//!
//! A sequencer appends the notifications of its transactions to the log of its own node. Each follower puts the
//! notifications of a namespace back into the order of their commits (module `order`), because they may come from
//! several logs.
//!
//! A node that crashes just after its start can lose messages without a gap being reported.

mod follow;
mod log;
mod order;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::meter::Family;
use dynamomini_coordinator::Coordinator;
use dynamomini_coordinator::publisher::{Publisher, Receivers};
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::NodeId;
use dynamomini_transport::Identity;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::pubsub::{
    Committed, Cursor, Item, Message, Notification, Origin, PollBatch, PubsubReply, PubsubRequest, SubscriptionQuery,
};
use dynamomini_wire::rpc::{Reply, Request};
pub use follow::{Coverage, Interest, Subscribers};
use futures_util::FutureExt;
use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use rand::Rng;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::limits;
use crate::pubsub::follow::Following;
use crate::pubsub::log::MessageLog;
use crate::redis_meters::RedisMeters;

/// The pub/sub service of a node.
pub struct Relay {
    base: NodeHandles,
    log: Mutex<MessageLog>,
    /// Notified when the log gains a message or is closed.
    log_changed: Notify,
    /// Notified after each poll.
    polled: Notify,
    /// Whether a task is trimming the log. It changes only while the log is locked.
    is_trimming: AtomicBool,
    following: Arc<Following>,
    meters: Arc<RedisMeters>,
}

impl std::fmt::Debug for Relay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Relay").field("node", &self.base.id).finish_non_exhaustive()
    }
}

impl Relay {
    /// Creates the service, and makes it available to the node's sequencers.
    pub(super) fn start(coordinator: &Coordinator, meters: Arc<RedisMeters>) -> Arc<Self> {
        let base: &NodeHandles = coordinator;
        let relay = Arc::new(Self {
            base: base.clone(),
            log: Mutex::new(MessageLog::new(base.env.rng("pubsub").next_u64())),
            log_changed: Notify::new(),
            polled: Notify::new(),
            is_trimming: AtomicBool::new(false),
            following: Following::new(base),
            meters,
        });
        let publisher: Arc<dyn Publisher> = relay.clone();
        coordinator.publisher.get_or_init(|| publisher);
        relay
    }

    /// Registers the subscribers of this node's listener.
    pub fn set_subscribers(&self, subscribers: Arc<dyn Subscribers>) {
        self.following.set_subscribers(subscribers);
    }

    /// Makes this node receive the messages of all other nodes for as long as the returned guard exists.
    pub fn register_interest(&self) -> Interest {
        self.following.register_interest()
    }

    /// Publishes a message. Messages are delivered in the order in which this method is called. The returned future
    /// waits until the nodes with subscribers have queued the message, and returns the number of receivers.
    ///
    /// # Errors
    /// Fails without publishing if the node is overloaded, is shutting down, or is cut off from most members.
    pub fn publish(self: &Arc<Self>, message: Message) -> Result<impl Future<Output = u64> + use<>, ServeError> {
        self.check_not_isolated()?;
        let now = Instant::now();
        let mut log = self.log.lock();
        let headroom = &self.base.replica.headroom;
        let size = message.payload.len();
        while !headroom.fits(size, log.bytes() + size) {
            if !log.evict_first() {
                let text = "this node has reached its memory limit for messages that wait for other nodes";
                return Err(ServeError::Overloaded(text.into()));
            }
        }
        headroom.take(size, log.bytes() + size);
        let (sequence, remote) = log.append(Item::Message(message.clone()), now)?;
        self.on_appended(log);
        self.meters.messages_published.increment();

        let local = self.following.deliver(Item::Message(message));
        let remote = self.clone().remote_receivers(sequence, remote, now + limits::PUBSUB_ACK_TIMEOUT);
        Ok(async move { local.saturating_add(remote.await) })
    }

    /// Unlocks the log after an append, and starts the work that follows from it.
    fn on_appended(self: &Arc<Self>, log: MutexGuard<'_, MessageLog>) {
        let starts_trimming = !self.is_trimming.swap(true, Ordering::Relaxed);
        drop(log);

        self.log_changed.notify_waiters();
        if starts_trimming {
            let relay = self.clone();
            self.base.env.spawn("pubsub/trim", async move { relay.base.env.until_stopped(relay.trim()).await });
        }
    }

    /// Returns the number of subscribers on other nodes that have received a message by the deadline.
    async fn remote_receivers(
        self: Arc<Self>,
        sequence: u64,
        mut remote: oneshot::Receiver<u64>,
        deadline: Instant,
    ) -> u64 {
        let receivers = match timeout_at(deadline, &mut remote).await {
            Ok(receivers) => receivers,
            Err(_) => {
                // Stop waiting for the slow followers. This makes `remote` yield the number of receivers reported so far.
                self.log.lock().give_up_on(sequence);
                remote.await
            }
        };
        receivers.unwrap_or(0)
    }

    /// Fails if more than half of the members are down. A message published here would then miss most subscribers. The
    /// error lets the publisher move to another node.
    fn check_not_isolated(&self) -> Result<(), ServeError> {
        let view = self.base.view();
        let members = view.members().len();
        let down = view.members().keys().filter(|node| self.base.peer(**node).state().is_absent()).count();
        if 2 * down > members {
            return Err(ServeError::Unavailable(
                format!("failed to publish: {down} of {members} members are down").into(),
            ));
        }
        Ok(())
    }

    /// Frees old messages until the log is empty.
    async fn trim(&self) {
        loop {
            sleep(limits::PUBSUB_RETENTION).await;
            let mut log = self.log.lock();
            log.trim(Instant::now());
            if log.bytes() == 0 {
                return self.is_trimming.store(false, Ordering::Relaxed);
            }
        }
    }

    /// Runs a query on all nodes, and returns the total number of subscribers of each channel or pattern. Nodes that do
    /// not respond in time are left out.
    ///
    /// # Errors
    /// Fails if the query is too expensive for a node.
    pub async fn query_cluster(&self, query: SubscriptionQuery) -> Result<BTreeMap<Bytes, u64>, ServeError> {
        let mut counts = self.query_node(&query)?;
        let peers = &self.base.peers;
        let options = CallOptions::internal(limits::PUBSUB_ACK_TIMEOUT);
        let nodes = peers.linked().into_iter().filter(|node| self.base.peer(*node).is_connected());
        let request = Request::Pubsub(PubsubRequest::Query(query));

        for response in join_all(nodes.map(|node| peers.request(node, request.clone(), options))).await {
            match response {
                Ok(Reply::Pubsub(PubsubReply::Subscriptions(found))) => {
                    found.into_iter().for_each(|(name, count)| *counts.entry(name.0).or_default() += count);
                }
                Ok(Reply::Error(error @ ServeError::Limit(_))) => return Err(error),
                response => tracing::debug!(?response, "failed to count the subscriptions of a peer; leaving it out"),
            }
        }
        Ok(counts)
    }

    /// Answers a query for this node.
    ///
    /// # Errors
    /// Fails if the query is too expensive.
    pub fn query_node(&self, query: &SubscriptionQuery) -> Result<BTreeMap<Bytes, u64>, ServeError> {
        let found = self.following.subscribers().map(|subscribers| subscribers.query(query)).transpose()?;
        Ok(found.into_iter().flatten().map(|(name, count)| (name.0, count)).collect())
    }

    /// Serves the request of another node.
    pub(super) async fn serve(
        &self,
        from: &Identity,
        request: PubsubRequest,
        deadline: Instant,
    ) -> Result<PubsubReply, ServeError> {
        let Identity::Node(name) = from else { return Err(ServeError::Forbidden(format!("{from} is not a node"))) };
        let node = ClusterHash::node_id(name);
        match request {
            PubsubRequest::Poll { cursor, receivers, .. } => {
                self.poll(node, cursor, &receivers, deadline).await.map(PubsubReply::Items)
            }
            PubsubRequest::Unfollow => {
                self.log.lock().unfollow(node);
                Ok(PubsubReply::Unfollowed)
            }
            PubsubRequest::Query(query) => {
                let found = self.query_node(&query)?.into_iter().map(|(name, count)| (Blob(name), count));
                Ok(PubsubReply::Subscriptions(found.collect()))
            }
        }
    }

    async fn poll(
        &self,
        node: NodeId,
        cursor: Cursor,
        receivers: &[u64],
        deadline: Instant,
    ) -> Result<PollBatch, ServeError> {
        if matches!(cursor, Cursor::Start(_)) && self.base.replica.gate().is_startup_check_pending() {
            return Err(ServeError::Unavailable("the node is still checking its store after startup".into()));
        }
        let start = self.start_number();
        let now = Instant::now();
        self.log.lock().acknowledge(node, cursor, receivers, start, now);
        self.polled.notify_waiters();

        // If there are no new messages, wait for at most half of the time until the poll's deadline. The other half is
        // left for the reply to reach the follower.
        let heartbeat = now + limits::PUBSUB_HEARTBEAT.min(deadline.saturating_duration_since(now) / 2);
        loop {
            let changed = self.log_changed.notified();
            let batch = self.log.lock().read(cursor, start);
            if batch.cursor != cursor {
                return Ok(batch);
            }
            tokio::select! {
                biased;
                () = changed => {}
                () = self.base.env.stopped() => return Err(ServeError::Unavailable("the node is shutting down".into())),
                () = tokio::time::sleep_until(heartbeat) => return Ok(batch),
            }
        }
    }

    /// Returns the number of times that this node has started.
    fn start_number(&self) -> u64 {
        self.base.replica.gate().checkpoint().starts
    }

    /// Returns the gauges of the service.
    pub(super) fn families(&self) -> [Family; 2] {
        let subscribers = self.following.subscribers().map_or(0, |subscribers| subscribers.subscriber_count());
        let log_bytes = self.log.lock().bytes();
        [
            Family::gauge(
                "dynamomini_pubsub_subscribers",
                "Redis connections with a subscription.",
                subscribers as u64,
            ),
            Family::gauge(
                "dynamomini_pubsub_log_bytes",
                "Memory of the messages kept for other nodes.",
                log_bytes as u64,
            ),
        ]
    }

    /// Stops accepting published messages, and stops reading the other nodes' logs. Waits up to `grace` for the
    /// followers to read this node's log to its end. A follower that has read to the end has missed nothing, so it does
    /// not have to disconnect its subscribers.
    pub(super) async fn close(&self, grace: Duration) {
        self.log.lock().close(self.start_number());
        self.log_changed.notify_waiters();
        let read_to_end = async {
            loop {
                let polled = self.polled.notified();
                if !self.log.lock().has_followers() {
                    return;
                }
                polled.await;
            }
        };
        if timeout(grace, async { tokio::join!(biased; read_to_end, self.following.close()) }).await.is_err() {
            tracing::debug!("timed out waiting for other nodes to read the last pub/sub messages");
        }
    }
}

impl Publisher for Relay {
    fn publish_committed(
        self: Arc<Self>,
        items: Vec<Committed>,
        timeout: Duration,
    ) -> Result<Vec<Receivers>, ServeError> {
        let now = Instant::now();
        let deadline = now + timeout.min(limits::PUBSUB_ACK_TIMEOUT);
        let items: Vec<Item> = items.into_iter().map(Item::Committed).collect();
        let size: usize = items.iter().map(log::entry_size).sum();

        // A committed notification cannot be rejected. If there is no room, a slow follower gets a gap instead.
        let mut log = self.log.lock();
        let headroom = &self.base.replica.headroom;
        while !headroom.fits(size, log.bytes() + size) && log.evict_first() {}
        headroom.take(size, log.bytes() + size);
        let mut appended = Vec::with_capacity(items.len());
        for item in &items {
            log.make_room(item);
            appended.push(log.append(item.clone(), now)?);
        }
        self.on_appended(log);

        let mut receivers = Vec::new();
        for (item, (sequence, remote)) in items.into_iter().zip(appended) {
            let is_new_message = matches!(
                item,
                Item::Committed(Committed { origin: Origin::Commit, notification: Some(Notification::Message(_)), .. })
            );
            let local = self.following.deliver(item);
            if is_new_message {
                self.meters.messages_published.increment();
                let remote = self.clone().remote_receivers(sequence, remote, deadline);
                receivers.push(async move { local.saturating_add(remote.await) }.boxed());
            }
        }
        Ok(receivers)
    }
}
