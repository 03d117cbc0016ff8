//! Records on their way to a peer, which is to merge them: those for one peer at the same time are one message.

use std::sync::Arc;

use tracing::{Instrument, Span};

use crate::coordinate::outbox::{Parcel, ask_for_all};
use crate::members::peers::{CallOptions, PeerError, Peers, empty, unexpected};
use crate::types::NodeId;
use crate::version::Context;
use crate::wire::rpc::{ReplicaWrite, Reply, Request};

/// What a peer answers to a record: the earlier versions there that the record does not know, if it was asked for that.
pub(crate) type Answer = Result<Option<Context>, PeerError>;

/// Who is told what a peer has answered.
pub(crate) trait Sender: Send + Sync {
    /// The peer has answered, or did not.
    fn answered(self: Arc<Self>, node: NodeId, answer: Answer);
}

/// A record on its way to a peer.
pub(crate) struct Outgoing {
    pub(crate) write: ReplicaWrite,
    /// Whether the peer is to say what it holds beside it.
    pub(crate) replaces: bool,
    pub(crate) options: CallOptions,
    /// What it is a part of, for traces.
    pub(crate) span: Span,
    pub(crate) sender: Arc<dyn Sender>,
}

impl Parcel for Outgoing {
    fn size(&self) -> usize {
        self.write.record.len() + self.write.slot.key.len()
    }

    fn options(&self) -> CallOptions {
        self.options
    }

    async fn send(mut message: Vec<Self>, peers: &Peers, node: NodeId) {
        if message.len() > 1 {
            return send_together(peers, node, message).await;
        }
        let Some(Self { write, replaces, options, span, sender }) = message.pop() else { return };

        let answer = async {
            if replaces {
                return peers.merge_and_compare(node, write, options).await;
            }
            let outcome = peers.apply(node, vec![write], options).await?.pop().ok_or_else(empty)?;
            outcome.map(|()| None).map_err(PeerError::from)
        };
        sender.answered(node, answer.instrument(span).await);
    }
}

async fn send_together(peers: &Peers, node: NodeId, message: Vec<Outgoing>) {
    let mut writes = Vec::with_capacity(message.len());
    let mut askers = Vec::with_capacity(message.len());
    for Outgoing { write, options, span, sender, .. } in message {
        writes.push((options.trace, write));
        askers.push((options, span, move |answer| sender.answered(node, answer)));
    }

    let outcomes = |reply| match reply {
        Reply::Replaced(outcomes) => Ok(outcomes),
        other => Err(unexpected(other)),
    };
    ask_for_all(peers, node, "apply", Request::Together(writes), askers, outcomes).await;
}
