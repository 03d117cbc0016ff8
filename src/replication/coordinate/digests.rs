//! The digests that reads want of other replicas: those that are wanted of one peer at the same time are one question.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tracing::{Id, Instrument, Span};

use crate::membership::members::peers::{CallOptions, PeerError, Peers, empty_response, unexpected};
use crate::model::types::NodeId;
use crate::replication::coordinate::outbox::{Outbox, Parcel, ask_for_all};
use crate::wire::rpc::{Fetched, Reply, Request, StorageKeyRef};

type Answer = Result<Fetched, PeerError>;

/// An answer that has come, or is still to come.
pub(super) enum Answering {
    Now(Answer),
    Later(oneshot::Receiver<Answer>),
}

impl Answering {
    pub(super) async fn answer(self) -> Answer {
        let stopped = |_| Err(PeerError { reason: "this node is shutting down".to_owned(), maybe_executed: false });
        match self {
            Self::Now(answer) => answer,
            Self::Later(answer) => answer.await.unwrap_or_else(stopped),
        }
    }
}

/// What a read without a task does with its answer.
pub(super) type Callback = Box<dyn FnOnce(Answering) + Send + Sync>;

/// Who waits for an answer.
enum Asker {
    Task(oneshot::Sender<Answer>),
    /// It is called at this moment at the latest.
    Entry(Instant, Callback),
}

impl Asker {
    fn slow_at(&self) -> Option<Instant> {
        if let Self::Entry(slow_at, _) = self { Some(*slow_at) } else { None }
    }

    /// Has it wait by itself from now on.
    fn left_waiting(self) -> Self {
        let Self::Entry(_, callback) = self else { return self };
        let (reply, answer) = oneshot::channel();
        callback(Answering::Later(answer));
        Self::Task(reply)
    }

    fn tell(self, answer: Answer) {
        match self {
            // Whoever has enough answers meanwhile waits for no more.
            Self::Task(reply) => drop(reply.send(answer)),
            Self::Entry(_, callback) => callback(Answering::Now(answer)),
        }
    }
}

/// What a read asks a peer.
pub(crate) struct Question {
    storage_key: StorageKeyRef,
    /// Whether the peer must confirm its record.
    confirmed: bool,
    options: CallOptions,
    /// What it is a part of, for traces.
    span: Span,
    /// Until the question is sent.
    asker: Option<Asker>,
}

impl Outbox<Question> {
    /// The digest of what a peer holds of a key.
    pub(super) async fn digest(
        self: &Arc<Self>,
        node: NodeId,
        storage_key: StorageKeyRef,
        confirmed: bool,
        options: CallOptions,
    ) -> Answer {
        let (reply, answer) = oneshot::channel();
        self.post(
            node,
            Question { storage_key, confirmed, options, span: Span::current(), asker: Some(Asker::Task(reply)) },
        );
        Answering::Later(answer).answer().await
    }

    /// The same for a read without a task. All that go as one message share a timer, by the earliest `slow_at`.
    pub(super) fn ask(
        self: &Arc<Self>,
        node: NodeId,
        (storage_key, options, span): (StorageKeyRef, CallOptions, Span),
        confirmed: bool,
        slow_at: Instant,
        callback: Callback,
    ) {
        self.post(
            node,
            Question { storage_key, confirmed, options, span, asker: Some(Asker::Entry(slow_at, callback)) },
        );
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
        let mut askers: Vec<Asker> = message.iter_mut().filter_map(|one| one.asker.take()).collect();
        let mut asked = std::pin::pin!(ask(peers, node, &message));

        let prompt = match askers.iter().filter_map(Asker::slow_at).min() {
            Some(slow_at) => timeout_at(slow_at, &mut asked).await.ok(),
            None => None,
        };
        let answers = match prompt {
            Some(answers) => answers,
            None => {
                askers = askers.into_iter().map(Asker::left_waiting).collect();
                asked.await
            }
        };
        askers.into_iter().zip(answers).for_each(|(asker, answer)| asker.tell(answer));
    }
}

/// One answer for each question.
async fn ask(peers: &Peers, node: NodeId, message: &[Question]) -> Vec<Answer> {
    if let [Question { storage_key, confirmed: false, options, span, .. }] = message {
        let answer = async {
            let answer =
                peers.fetch(node, vec![storage_key.clone()], true, *options).await?.pop().ok_or_else(empty_response)?;
            answer.map_err(PeerError::from)
        };
        return vec![answer.instrument(span.clone()).await];
    }

    let storage_keys = message.iter().map(|one| (one.options.trace, one.storage_key.clone())).collect();
    let digests = |reply| match reply {
        Reply::Fetch(digests) => Ok(digests),
        other => Err(unexpected(other)),
    };
    let request = match message.iter().any(|one| one.confirmed) {
        true => Request::Confirm { keys: storage_keys, digest_only: true },
        false => Request::Digests(storage_keys),
    };
    ask_for_all(peers, node, "fetch", request, message, digests).await
}
