//! Follows the changes of all nodes for one watch, and tracks whether enough of them respond.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::Backoff;
use dynamomini_model::types::NodeId;
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::changes::{Backlog, Continuation, NodeCursor, RecordScan, WatchPosition};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::ReusableBoxFuture;

use crate::call::unexpected;
use crate::error::Unreachable;
use crate::target::Target;
use crate::watch::poll::{PollError, Poller, Response};
use crate::watch::recent::RecentChanges;
use crate::watch::shared::Membership;
use crate::watch::{BACKOFF, BACKOFF_MAX, LOG_TARGET};
use crate::{ClientError, Found};

/// The time for which the polls of a node must keep failing before the node counts as unavailable. A lost connection is
/// usually replaced sooner.
const UNAVAILABLE_AFTER: Duration = Duration::from_secs(1);

/// The polls of one watch. Each node has one poll in flight, which is either the watch's own or a shared one.
#[derive(Debug)]
pub(super) struct Feed {
    poller: Poller,
    /// The position after the pages that the feed has returned. Polls carry this position.
    received: Arc<Mutex<WatchPosition>>,
    view: Option<Arc<ClusterView>>,
    nodes: BTreeMap<NodeId, NodeState>,
    /// Unlike `BoxFuture`, this type is `Sync`, which keeps `Watch` `Sync`.
    polls: FuturesUnordered<ReusableBoxFuture<'static, PollResult>>,
    /// Whether some keys have too few available owners.
    is_degraded: bool,
    /// Whether some keys have too few owners that have reported all deletes.
    lacks_deletes: bool,
}

/// The new changes in one reply.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) changes: Vec<(Bytes, Found)>,
    /// The node's cursor after these changes.
    pub(super) cursor: NodeCursor,
}

/// The polling state of one node.
#[derive(Debug)]
struct NodeState {
    target: Arc<Target>,
    /// The progress of a record scan. If the watch's position is older than the oldest entry in a node's change
    /// journal, the node finds the changes by scanning its stored records.
    record_scan: Option<RecordScan>,
    backoff: Backoff,
    /// The time of the first failure since the last reply.
    failing_since: Option<Instant>,
    /// The last error of an unavailable node. The node stays unavailable until the watch has caught up with it.
    outage: Option<String>,
    /// Whether the node may have purged a tombstone without reporting it.
    lacks_deletes: bool,
}

struct PollResult {
    node: NodeId,
    response: Result<Response, PollError>,
    /// The watch's place in the shared poll, if the response has come from there.
    membership: Option<Membership>,
}

impl Feed {
    pub(super) fn new(poller: Poller, position: WatchPosition) -> Self {
        Self {
            poller,
            received: Arc::new(Mutex::new(position)),
            view: None,
            nodes: BTreeMap::new(),
            polls: FuturesUnordered::new(),
            is_degraded: false,
            lacks_deletes: false,
        }
    }

    pub(super) fn lacks_deletes(&self) -> bool {
        self.lacks_deletes
    }

    /// Returns the unavailable nodes as an error, if the others may lack some changes.
    pub(super) fn degradation(&self) -> Option<ClientError> {
        if !self.is_degraded {
            return None;
        }
        let outages = self.nodes.values().filter_map(|node| Some((node.target.label.clone(), node.outage.clone()?)));
        let tried = outages.collect();
        Some(ClientError::Unreachable(Unreachable { timed_out: true, maybe: false, tried, trace: None }))
    }

    /// Waits for the result of any poll, and starts the next poll of that node. Returns `None` if the poll must be repeated.
    pub(super) fn poll_page(
        &mut self,
        cx: &mut Context<'_>,
        recent: &mut RecentChanges,
    ) -> Poll<Result<Option<Page>, ClientError>> {
        self.sync_members();
        let PollResult { node, response, membership } =
            ready!(self.polls.poll_next_unpin(cx)).ok_or_else(unexpected)?;
        Poll::Ready(match response {
            Ok(response) => Ok(self.on_response(node, response, membership, recent)),
            Err(PollError::Transient(reason)) => {
                self.on_failure(node, reason);
                Ok(None)
            }
            Err(PollError::Permanent(error)) => {
                self.poll_alone(node, BACKOFF_MAX);
                Err(error)
            }
        })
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
            if let Some(state) = self.nodes.get_mut(node) {
                state.target = target;
                continue;
            }

            let backoff = Backoff::new(BACKOFF, BACKOFF_MAX);
            let state = NodeState {
                target,
                record_scan: None,
                backoff,
                failing_since: None,
                outage: None,
                lacks_deletes: false,
            };
            self.nodes.insert(*node, state);
            self.poll_alone(*node, Duration::ZERO);
        }
        self.view = Some(view);
        self.check_coverage();
    }

    fn check_coverage(&mut self) {
        self.is_degraded = !self.has_majorities_without(|node| node.outage.is_some());
        self.lacks_deletes |= !self.has_majorities_without(|node| node.lacks_deletes);
    }

    /// Checks whether every partition keeps a majority of its owners without some nodes. Any fewer could miss a write.
    fn has_majorities_without(&self, is_excluded: impl Fn(&NodeState) -> bool) -> bool {
        if !self.nodes.values().any(&is_excluded) {
            return true;
        }
        let ring = self.view.as_ref().and_then(|view| view.ring_of(&self.poller.client.namespace));
        let Some(ring) = ring else { return false };
        let is_included = |node: &&NodeId| self.nodes.get(node).is_some_and(|state| !is_excluded(state));
        ring.partitions().iter().all(|partition| {
            let owners = ring.preference_list(partition);
            owners.iter().filter(is_included).count() > owners.len() / 2
        })
    }

    fn on_response(
        &mut self,
        node: NodeId,
        Response { reply, sent }: Response,
        membership: Option<Membership>,
        recent: &mut RecentChanges,
    ) -> Option<Page> {
        let state = self.nodes.get_mut(&node)?;
        state.backoff.reset();
        state.failing_since = None;
        let changes = reply.items.into_iter().map(|(key, read)| (key.0, Found::from(read))).collect();
        let Some(changes) = recent.select(changes, sent) else {
            self.poll_alone(node, Duration::ZERO);
            return None;
        };

        let cursor = match reply.continuation {
            Continuation::Journal(cursor) => {
                state.record_scan = None;
                NodeCursor { node, ..cursor }
            }
            Continuation::Scan(record_scan) => {
                let watermark = self.received.lock().cursor(node).and_then(|cursor| cursor.watermark);
                let offset = record_scan.final_cursor.offset;
                state.record_scan = Some(record_scan);
                NodeCursor { node, watermark, offset, needs_scan: true }
            }
        };
        self.received.lock().update(cursor);

        let has_caught_up = !cursor.needs_scan && reply.backlog != Backlog::Remaining;
        let has_recovered = has_caught_up && state.outage.take().is_some();
        let has_lost_deletes = reply.lacks_deletes && !std::mem::replace(&mut state.lacks_deletes, true);
        if has_caught_up && reply.backlog == Backlog::Empty {
            let shared_polls = &self.poller.client.inner.watches;
            let membership =
                membership.unwrap_or_else(|| shared_polls.join(&self.poller, &state.target, &self.received, cursor));
            self.poll_shared(node, membership);
        } else {
            self.poll_alone(node, Duration::ZERO);
        }
        if has_recovered || has_lost_deletes {
            self.check_coverage();
        }
        Some(Page { changes, cursor })
    }

    fn on_failure(&mut self, node: NodeId, reason: String) {
        let Some(state) = self.nodes.get_mut(&node) else { return };
        tracing::debug!(
            target: LOG_TARGET, node = %state.target.label, reason, "failed to poll node for changes; will retry"
        );
        let delay = state.backoff.next(&mut self.poller.client.inner.env.rng("watch"));
        let is_unavailable = state.failing_since.get_or_insert_with(Instant::now).elapsed() >= UNAVAILABLE_AFTER;
        if is_unavailable && state.outage.replace(reason).is_none() {
            self.check_coverage();
        }
        self.poll_alone(node, delay);
    }

    /// Sends the watch's own poll to a node after `delay`.
    fn poll_alone(&mut self, node: NodeId, delay: Duration) {
        let Some(state) = self.nodes.get(&node) else { return };
        let received = self.received.lock();
        let position = match received.cursor(node) {
            Some(cursor) if !cursor.needs_scan => self.poller.journal_position(&received, *cursor),
            _ => received.clone(),
        };
        let poller = self.poller.clone();
        let target = state.target.clone();
        let record_scan = state.record_scan.clone();
        self.polls.push(ReusableBoxFuture::new(async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            PollResult { node, response: poller.poll(&target, Some(position), record_scan).await, membership: None }
        }));
    }

    /// Waits for the next reply to a node's shared poll.
    fn poll_shared(&mut self, node: NodeId, mut membership: Membership) {
        self.polls.push(ReusableBoxFuture::new(async move {
            let response = membership.next().await;
            let response = response.ok_or_else(|| PollError::Transient("the shared poll has ended".to_owned()));
            PollResult { node, response, membership: Some(membership) }
        }));
    }
}
