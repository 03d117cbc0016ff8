//! Sends consensus proposals to other owners. Concurrent proposals for the same owner share one message.

use std::sync::Arc;

use tokio::sync::oneshot;
use tracing::{Id, Span};

use crate::membership::members::peers::{CallOptions, PeerError, Peers, unexpected};
use crate::model::types::NodeId;
use crate::replication::coordinate::outbox::{Outbox, OutboxItem, send_batch};
use crate::replication::replica::stopped_midway;
use crate::wire::consensus::{Accept, Vote};
use crate::wire::rpc::{Reply, Request};

/// A proposal that is queued for one owner.
pub(super) struct OutgoingAccept {
    accept: Accept,
    options: CallOptions,
    span: Span,
    reply: oneshot::Sender<Result<Vote, PeerError>>,
}

impl Outbox<OutgoingAccept> {
    /// Sends a proposal now, and returns a future for the vote.
    pub(super) fn accept(
        self: &Arc<Self>,
        node: NodeId,
        accept: Accept,
        options: CallOptions,
    ) -> impl Future<Output = Result<Vote, PeerError>> + use<> {
        let (reply, vote) = oneshot::channel();
        self.post(node, OutgoingAccept { accept, options, span: Span::current(), reply });
        async { vote.await.map_err(|_| stopped_midway())? }
    }
}

impl OutboxItem for OutgoingAccept {
    fn size(&self) -> usize {
        self.accept.record.len() + self.accept.key.key.len()
    }

    fn options(&self) -> CallOptions {
        self.options
    }

    fn span(&self) -> Option<Id> {
        self.span.id()
    }

    async fn send(message: Vec<Self>, peers: &Peers, node: NodeId) {
        let request = Request::Accept(message.iter().map(|item| (item.options.trace, item.accept.clone())).collect());
        let votes = |reply| match reply {
            Reply::Votes(votes) => Ok(votes),
            other => Err(unexpected(other)),
        };
        let votes = send_batch(peers, node, "apply", request, &message, votes).await;
        message.into_iter().zip(votes).for_each(|(item, vote)| drop(item.reply.send(vote)));
    }
}
