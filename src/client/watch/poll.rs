//! Single requests of a watch to a node, and the classification of their failures.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use dynamomini_model::types::NodeId;
use dynamomini_placement::view::ClusterView;
use dynamomini_transport::NetError;
use dynamomini_transport::transfer::TransferTime;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::changes::{ChangesReply, ChangesRequest, Continuation, NodeCursor, RecordScan, WatchPosition};
use dynamomini_wire::fields;
use dynamomini_wire::rpc::{Reply, Request, Traced};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::call::unexpected;
use crate::error::Unreachable;
use crate::route::encode;
use crate::target::Target;
use crate::{Client, ClientError, ErrorKind, limits};

/// The timeout of a poll: the longest time for which a node holds it, and the time for the last reads and the response.
/// A response that is arriving gets longer.
pub(super) const POLL_TIMEOUT: Duration = limits::WATCH_MAX.saturating_add(Duration::from_secs(5));
/// Timeout for fetching a node's cursor when a watch starts.
const START_TIMEOUT: Duration = Duration::from_secs(2);

/// The client and the parameters shared by all requests of a watch.
#[derive(Debug, Clone)]
pub(super) struct Poller {
    pub(super) client: Client,
    pub(super) prefix: Bytes,
    pub(super) keys_only: bool,
    /// Whether the watch starts with the current values.
    pub(super) current_values: bool,
}

/// A node's reply to a poll.
#[derive(Debug)]
pub(super) struct Response {
    pub(super) reply: ChangesReply,
    /// A time before the node received the poll.
    pub(super) sent: Instant,
}

/// The reason that a poll failed.
#[derive(Debug)]
pub(super) enum PollError {
    /// A transient failure, which is retried with backoff.
    Transient(String),
    /// A failure that retrying alone does not fix. It is reported to the caller.
    Permanent(ClientError),
}

impl Poller {
    pub(super) fn target(&self, view: &ClusterView, node: NodeId) -> Option<Arc<Target>> {
        let member = view.members().get(&node)?;
        self.client.routes().table()?.target_by_name(&member.name).cloned()
    }

    /// Returns the position with which the watch polls a node's journal.
    ///
    /// A node skips a record that it receives late if the position includes that write. The current values may have missed
    /// such a write, if only its coordinator had it at that time. A watch that has loaded them therefore claims no writes of
    /// other nodes.
    pub(super) fn journal_position(&self, received: &WatchPosition, cursor: NodeCursor) -> WatchPosition {
        let mut position = if self.current_values { WatchPosition::default() } else { received.clone() };
        position.update(cursor);
        position
    }

    /// Requests a node's changes after `position`, or only the node's current cursor if `position` is `None`.
    pub(super) async fn poll(
        &self,
        target: &Target,
        position: Option<WatchPosition>,
        record_scan: Option<RecordScan>,
    ) -> Result<Response, PollError> {
        let is_start = position.is_none();
        let request = Request::Changes(ChangesRequest {
            namespace: self.client.namespace.clone(),
            prefix: Blob(self.prefix.clone()),
            position,
            record_scan,
            keys_only: self.keys_only,
            no_wait: true,
        });
        let mut request = Traced { trace: self.client.next_trace_id(), layout: None, request };
        let trailer = fields::trailer(&mut request);

        let sent = Instant::now();
        let deadline = sent + if is_start { START_TIMEOUT } else { POLL_TIMEOUT };
        let response = async {
            let connection = target.link.connection(deadline).await?;
            let write_frame = |frame: &mut BytesMut| {
                encode(&request, frame);
                frame.extend_from_slice(&trailer);
            };
            connection.request_with(deadline, TransferTime::Excluded, write_frame).await
        };
        match decode(target, response.await) {
            Ok(Reply::Changes(reply)) => Ok(Response { reply: *reply, sent }),
            Ok(_) => Err(PollError::Permanent(unexpected())),
            // A node at its limit of polls rejects new watches. One that has started waits for a free place.
            Err(PollError::Permanent(error)) if !is_start && error.kind() == ErrorKind::Limit => {
                Err(PollError::Transient(error.to_string()))
            }
            Err(error) => Err(error),
        }
    }

    /// Fetches the current cursor of every node to form the starting position. At least one node must respond.
    pub(super) async fn fetch_start_position(self) -> Result<WatchPosition, ClientError> {
        let view = self.client.view();
        let targets: Vec<_> =
            view.members().keys().filter_map(|node| Some((*node, self.target(&view, *node)?))).collect();
        let polls: Vec<_> = targets.iter().map(|(_, target)| self.poll(target, None, None)).collect();

        let mut node_cursors = Vec::new();
        let mut tried = Vec::new();
        let mut rejections = Vec::new();
        let responses = join_all(polls).await;
        for ((node, target), response) in targets.iter().zip(responses) {
            match response.map(|response| response.reply.continuation) {
                Ok(Continuation::Journal(node_cursor)) => node_cursors.push(NodeCursor { node: *node, ..node_cursor }),
                Ok(Continuation::Scan(_)) => return Err(unexpected()),
                // Collect these rejections, so that one error names all nodes that need an upgrade.
                Err(PollError::Permanent(ClientError::Refused(nodes))) => rejections.extend(nodes),
                Err(PollError::Permanent(error)) => return Err(error),
                Err(PollError::Transient(reason)) => tried.push((target.label.clone(), reason)),
            }
        }
        if !rejections.is_empty() {
            return Err(ClientError::Refused(rejections));
        }

        let watermarks = node_cursors.iter().filter_map(|node_cursor| node_cursor.watermark);
        match watermarks.map(|watermark| watermark.stamp).min() {
            Some(earliest) => Ok(WatchPosition::new(earliest, node_cursors)),
            None => Err(ClientError::Unreachable(Unreachable { timed_out: false, maybe: false, tried, trace: None })),
        }
    }
}

/// Decodes a node's response and classifies failures.
pub(super) fn decode(target: &Target, response: Result<Bytes, NetError>) -> Result<Reply, PollError> {
    let bytes = match response {
        Ok(bytes) => bytes,
        Err(NetError::Refused { reason, .. }) => {
            return Err(PollError::Permanent(ClientError::Refused(vec![(target.label.clone(), reason.to_string())])));
        }
        Err(error) => return Err(PollError::Transient(error.to_string())),
    };

    match Reply::decode(&bytes) {
        Ok(Reply::Error(error)) if error.is_retryable() => Err(PollError::Transient(error.to_string())),
        Ok(Reply::Error(error)) => Err(PollError::Permanent(error.into())),
        Ok(reply) => Ok(reply),
        Err(_) => Err(PollError::Permanent(unexpected())),
    }
}
