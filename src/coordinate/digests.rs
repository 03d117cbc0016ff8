//! The digests that reads want of other replicas: those that are wanted of one peer at the same time are one question.

use std::sync::Arc;

use tokio::sync::oneshot;
use tracing::{Id, Instrument, Span};

use crate::coordinate::outbox::{Outbox, Parcel, ask_for_all};
use crate::members::peers::{CallOptions, PeerError, Peers, empty, unexpected};
use crate::types::NodeId;
use crate::wire::rpc::{Fetched, Reply, Request, StorageKeyRef};

type Answer = Result<Fetched, PeerError>;

/// What a read asks a peer.
pub(crate) struct Question {
    storage_key: StorageKeyRef,
    options: CallOptions,
    /// What it is a part of, for traces.
    span: Span,
    reply: oneshot::Sender<Answer>,
}

impl Outbox<Question> {
    /// The digest of what a peer holds of a key.
    pub(super) async fn digest(
        self: &Arc<Self>,
        node: NodeId,
        storage_key: StorageKeyRef,
        options: CallOptions,
    ) -> Answer {
        let (reply, answer) = oneshot::channel();
        self.post(node, Question { storage_key, options, span: Span::current(), reply });
        let stopped = || PeerError { why: "this node is shutting down".to_owned(), maybe: false };
        answer.await.map_err(|_| stopped())?
    }
}

impl Parcel for Question {
    fn size(&self) -> usize {
        self.storage_key.key.len()
    }

    fn options(&self) -> CallOptions {
        self.options
    }

    fn span(&self) -> Option<Id> {
        self.span.id()
    }

    async fn send(mut message: Vec<Self>, peers: &Peers, node: NodeId) {
        if message.len() > 1 {
            return send_together(peers, node, message).await;
        }
        let Some(Self { storage_key, options, span, reply }) = message.pop() else { return };

        let answer = async {
            let answer = peers.fetch(node, vec![storage_key], true, options).await?.pop().ok_or_else(empty)?;
            answer.map_err(PeerError::from)
        };
        // Whoever has enough answers meanwhile waits for no more.
        drop(reply.send(answer.instrument(span).await));
    }
}

async fn send_together(peers: &Peers, node: NodeId, message: Vec<Question>) {
    let storage_keys = message.iter().map(|one| (one.options.trace, one.storage_key.clone())).collect();
    let digests = |reply| match reply {
        Reply::Fetch(digests) => Ok(digests),
        other => Err(unexpected(other)),
    };
    let answers = ask_for_all(peers, node, "fetch", Request::Digests(storage_keys), &message, digests).await;
    message.into_iter().zip(answers).for_each(|(one, answer)| drop(one.reply.send(answer)));
}
