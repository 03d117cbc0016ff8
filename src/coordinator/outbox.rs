//! Combines the calls of one turn into messages, and splits the replies into responses.
//!
//! A burst of calls to a peer costs one frame, one timer and one reply. If the connection spreads requests over several
//! lanes, each call is sent separately, so that a lost packet delays few requests.
//!
//! While this node or the peer waits for a core, a message may [wait for further calls](crate::demand).

use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini_membership::members::peers::{CallOptions, PeerError, Peers, empty_response, unexpected};
use dynamomini_model::types::{NodeId, TraceId};
use dynamomini_replica::fetch::{FetchOptions, FetchedRecord};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::relay::RelayRequest;
use dynamomini_wire::rpc::{Fetched, Reply, Request};
use smallvec::SmallVec;
use tokio::time::Instant;
use tracing::Span;

use crate::call::{PeerCall, Response};
use crate::demand::{Class, Demand};
use crate::limits;
use crate::machine::{Input, Outgoing, Token};

/// The maximum number of calls in a message.
const CALLS_MAX: usize = limits::PROPOSALS_PER_MESSAGE_MAX;

/// The size limit of a message with several calls. A message that is too large for a lane would queue behind bulk
/// traffic.
const BYTES_MAX: usize = limits::LANE_FRAME_MAX / 2;

/// The messages that have not been sent yet.
#[derive(Default)]
pub(crate) struct Outbox {
    messages: Vec<Message>,
    demands: BTreeMap<(NodeId, Class), Demand>,
}

/// The type of a message, which determines the type of its responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Digests { confirmed: bool, header_only: bool },
    Stores,
    Proposals,
    Relays,
    Probe,
    // The messages below hold one call.
    Fetch,
    Repair,
    Prepare,
    Forward { sequence: u8 },
}

/// One request to a peer, on behalf of one or more calls.
pub(crate) struct Message {
    node: NodeId,
    kind: Kind,
    request: Request,
    /// The options of the calls, with the latest of their deadlines.
    options: CallOptions,
    callers: SmallVec<[Caller; 2]>,
    /// The number of calls that can still be added.
    space: usize,
    bytes: usize,
    /// The time of the first call.
    created: Instant,
}

struct Caller {
    token: Token,
    trace: TraceId,
    span: Span,
    /// The index of the call in the log that `explain` shows.
    recorded: Option<usize>,
}

impl Outbox {
    pub(crate) fn push(&mut self, peers: &Peers, outgoing: Outgoing, now: Instant) {
        let node = outgoing.node;
        self.add(outgoing, now, || if peers.snapshot(node).accepts_batches() { CALLS_MAX } else { 1 });
    }

    /// Adds a call to the latest message that can take it. `capacity` returns the number of calls for a new message.
    fn add(&mut self, outgoing: Outgoing, now: Instant, capacity: impl FnOnce() -> usize) {
        let Outgoing { token, node, call, options, span } = outgoing;
        let (kind, bytes) = (Kind::of(&call, options.trace), size(&call));
        let is_similar = |message: &Message| (message.node, message.kind) == (node, kind);
        let index = self.messages.iter().rposition(is_similar).filter(|index| {
            let message = &self.messages[*index];
            message.space > 0 && message.options.layout == options.layout && message.bytes + bytes <= BYTES_MAX
        });
        let index = index.unwrap_or_else(|| {
            let (request, space) = match kind.empty_batch(options) {
                Some(request) => (request, capacity()),
                // `Message::add` replaces this request.
                None => (Request::Clock, 1),
            };
            let callers = SmallVec::new();
            self.messages.push(Message { node, kind, request, options, callers, space, bytes: 0, created: now });
            self.messages.len() - 1
        });

        let message = &mut self.messages[index];
        message.add(call, options.trace);
        message.callers.push(Caller { token, trace: options.trace, span, recorded: None });
        message.options.deadline = message.options.deadline.max(options.deadline);
        message.space -= 1;
        message.bytes += bytes;
    }

    /// Removes the messages that must be sent now. A peer's messages keep their order, so a message can wait only if
    /// no other message is queued for the same peer. `is_busy` decides whether larger batches would save time.
    pub(crate) fn take_due(
        &mut self,
        now: Instant,
        is_busy: impl Fn(NodeId, Class) -> bool,
    ) -> impl Iterator<Item = Message> {
        let Self { messages, demands } = self;
        let may_wait = |message: &&Message| {
            let Some(class) = message.kind.class() else { return false };
            let demand = demands.entry((message.node, class)).or_default();
            demand.expects_more(class, message.callers.len(), now)
                && message.space > 0
                && now < message.due()
                && messages.iter().filter(|other| other.node == message.node).nth(1).is_none()
                && is_busy(message.node, class)
        };
        let waiting: SmallVec<[NodeId; 4]> = messages.iter().filter(may_wait).map(|message| message.node).collect();
        messages.extract_if(.., move |message| !waiting.contains(&message.node)).inspect(move |message| {
            if let Some(class) = message.kind.class() {
                demands.entry((message.node, class)).or_default().on_sent(message.callers.len(), now);
            }
        })
    }

    /// Returns the time at which the next waiting message becomes due.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.messages.iter().map(Message::due).min()
    }

    /// Records that a message has its reply or has failed.
    pub(crate) fn on_answered(&mut self, answered: &Answered) {
        if let Some(demand) = answered.kind.class().and_then(|class| self.demands.get_mut(&(answered.node, class))) {
            demand.on_answered(answered.callers.len());
        }
    }
}

impl Kind {
    /// Returns the class of the messages that may wait for further calls.
    fn class(self) -> Option<Class> {
        match self {
            Self::Stores | Self::Proposals => Some(Class::Writes),
            Self::Digests { .. } => Some(Class::Digests),
            _ => None,
        }
    }

    fn of(call: &PeerCall, trace: TraceId) -> Self {
        match call {
            // A node's own background reads are not batched with client reads, because the peer must not count them
            // as foreground load.
            PeerCall::Fetch(_, FetchOptions { digest_only: true, confirmed, header_only })
                if trace != TraceId::NONE =>
            {
                Self::Digests { confirmed: *confirmed, header_only: *header_only }
            }
            PeerCall::Fetch(..) | PeerCall::FetchSmall { .. } => Self::Fetch,
            PeerCall::Store(_) => Self::Stores,
            PeerCall::Repair(_) => Self::Repair,
            PeerCall::Prepare(_) => Self::Prepare,
            PeerCall::Accept(_) => Self::Proposals,
            PeerCall::Relay(_) => Self::Relays,
            PeerCall::Forward { sequence, .. } => Self::Forward { sequence: *sequence },
            PeerCall::Probe => Self::Probe,
        }
    }

    /// Returns a request without items, or `None` if a message of this kind holds only one call.
    fn empty_batch(self, options: CallOptions) -> Option<Request> {
        Some(match self {
            Self::Digests { confirmed, header_only: true } => {
                Request::FetchHeaders { keys: Vec::new(), digest_only: true, confirmed }
            }
            Self::Digests { confirmed: false, .. } => Request::Digests(Vec::new()),
            Self::Digests { confirmed: true, .. } => Request::Confirm { keys: Vec::new(), digest_only: true },
            Self::Stores => Request::ReplaceBatch(Vec::new()),
            Self::Proposals => Request::Accept(Vec::new()),
            Self::Relays => {
                Request::Relay(RelayRequest { layout: options.layout.unwrap_or_default(), items: Vec::new() })
            }
            // Reading the clock is the cheapest request that needs neither admission nor the store.
            Self::Probe => Request::Clock,
            Self::Fetch | Self::Repair | Self::Prepare | Self::Forward { .. } => return None,
        })
    }
}

/// Returns the approximate encoded size of a call that may share its message.
fn size(call: &PeerCall) -> usize {
    match call {
        PeerCall::Fetch(key, _) | PeerCall::FetchSmall { key, .. } => key.key.len(),
        PeerCall::Store(write) => write.storage_key.key.len() + write.record.len(),
        PeerCall::Accept(accept) => accept.size(),
        PeerCall::Relay(item) => item.payload.size(),
        PeerCall::Repair(_) | PeerCall::Prepare(_) | PeerCall::Forward { .. } | PeerCall::Probe => 0,
    }
}

impl Message {
    /// Returns the time by which the message must be sent.
    fn due(&self) -> Instant {
        self.created + self.kind.class().map_or(Duration::ZERO, Class::delay_max)
    }

    fn add(&mut self, call: PeerCall, trace: TraceId) {
        match (&mut self.request, call) {
            (
                Request::Digests(keys) | Request::Confirm { keys, .. } | Request::FetchHeaders { keys, .. },
                PeerCall::Fetch(key, _),
            ) => keys.push((trace, key)),
            (Request::ReplaceBatch(writes), PeerCall::Store(write)) => writes.push((trace, write)),
            (Request::Accept(proposals), PeerCall::Accept(accept)) => proposals.push((trace, accept)),
            (Request::Relay(relay), PeerCall::Relay(item)) => relay.items.push((trace, item)),
            (_, PeerCall::Probe) => {}
            (request, PeerCall::Fetch(key, FetchOptions { digest_only, confirmed, header_only })) => {
                *request = match confirmed {
                    _ if header_only => Request::FetchHeaders { keys: vec![(trace, key)], digest_only, confirmed },
                    true => Request::Confirm { keys: vec![(trace, key)], digest_only },
                    false => Request::Fetch { storage_keys: vec![key], digest_only },
                }
            }
            (request, PeerCall::FetchSmall { key, confirmed }) => *request = Request::FetchSmall { key, confirmed },
            (request, PeerCall::Repair(write)) => *request = Request::Apply(vec![write]),
            (request, PeerCall::Prepare(prepare)) => *request = Request::Prepare(prepare),
            (request, PeerCall::Forward { request: forwarded, .. }) => *request = *forwarded,
            (_, PeerCall::Store(_) | PeerCall::Accept(_) | PeerCall::Relay(_)) => {
                debug_assert!(false, "a call is added to a message of its own kind");
            }
        }
    }

    /// Sends the message and waits for the reply. Each call gets its own tracing span, and its own entry in the log
    /// that `explain` shows.
    pub(crate) async fn send(self, peers: &Peers) -> Answered {
        let Self { node, kind, request, mut options, mut callers, .. } = self;
        let label = if kind == Kind::Probe { "probe" } else { request.label() };
        for caller in &mut callers {
            caller.span = tracing::debug_span!(parent: &caller.span, "peer_call", %node, verb = label);
            caller.recorded = peers.call_recorder().call_started(caller.trace, node, label);
        }
        // The receiver of records opens a span for the trace ID of each one.
        if callers.len() > 1 || matches!(kind, Kind::Stores | Kind::Proposals | Kind::Relays) {
            options.trace = TraceId::NONE;
        }
        Answered { node, kind, reply: peers.send(node, request, options).await, callers }
    }
}

/// The reply to a [`Message`].
pub(crate) struct Answered {
    node: NodeId,
    kind: Kind,
    reply: Result<Reply, PeerError>,
    callers: SmallVec<[Caller; 2]>,
}

impl Answered {
    /// Appends the response of each call to `inputs`.
    pub(crate) fn split(self, peers: &Peers, inputs: &mut Vec<Input>) {
        let Self { node, kind, reply, callers } = self;
        let mut callers = Callers { node, peers, callers, inputs };
        if kind == Kind::Fetch
            && let Ok(Reply::LargeRecord(bytes)) = reply
        {
            return callers.respond(Ok(vec![Ok(())]), |_| Response::LargeRecord(bytes));
        }
        match kind {
            Kind::Digests { .. } | Kind::Fetch => {
                let fetched = |reply| if let Reply::Fetch(items) = reply { Ok(items) } else { Err(unexpected(reply)) };
                let response = |fetched: Result<Fetched, _>| Response::Fetched(fetched.map(FetchedRecord::from));
                callers.respond(reply.and_then(fetched), response);
            }
            Kind::Stores | Kind::Repair => {
                let stored = |reply| match reply {
                    Reply::Replaced(items) => Ok(items),
                    Reply::Apply(items) => Ok(items.into_iter().map(|stored| stored.map(|()| None)).collect()),
                    other => Err(unexpected(other)),
                };
                callers.respond(reply.and_then(stored), Response::Stored);
            }
            Kind::Proposals => {
                let votes = |reply| if let Reply::Votes(items) = reply { Ok(items) } else { Err(unexpected(reply)) };
                callers.respond(reply.and_then(votes), Response::Voted);
            }
            Kind::Relays => {
                let receipts =
                    |reply| if let Reply::Relayed(items) = reply { Ok(items) } else { Err(unexpected(reply)) };
                callers.respond(reply.and_then(receipts), Response::Relayed);
            }
            Kind::Prepare => {
                let prepared =
                    |reply| if let Reply::Prepared(item) = reply { Ok(vec![Ok(item)]) } else { Err(unexpected(reply)) };
                callers.respond(reply.and_then(prepared), Response::Prepared);
            }
            Kind::Forward { sequence } => {
                let reply = reply.map(|reply| vec![Ok(Box::new(reply))]);
                callers.respond(reply, |reply| Response::Forwarded { sequence, reply });
            }
            Kind::Probe => {
                let replies = reply.map(|_| vec![Ok(()); callers.callers.len()]);
                callers.respond(replies, |reply| Response::Probed { is_alive: reply.is_ok() });
            }
        }
    }
}

/// The receivers of the responses in one reply.
struct Callers<'a> {
    node: NodeId,
    peers: &'a Peers,
    callers: SmallVec<[Caller; 2]>,
    inputs: &'a mut Vec<Input>,
}

impl Callers<'_> {
    /// Gives each caller its item of a reply, or the error of the whole message.
    fn respond<T>(
        &mut self,
        items: Result<Vec<Result<T, ServeError>>, PeerError>,
        response: impl Fn(Result<T, PeerError>) -> Response,
    ) {
        let mut items = items.map(Vec::into_iter);
        for Caller { token, trace, recorded, .. } in self.callers.drain(..) {
            let result = match &mut items {
                Ok(items) => items.next().ok_or_else(empty_response).and_then(|item| Ok(item?)),
                Err(error) => Err(error.clone()),
            };
            let error = || result.as_ref().err().map(ToString::to_string);
            self.peers.call_recorder().call_completed(trace, recorded, error);
            self.inputs.push(Input::Response(token, self.node, response(result)));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dynamomini_model::types::Bucket;
    use dynamomini_wire::blob::Blob;
    use dynamomini_wire::rpc::{ReplicaWrite, StorageKeyRef};
    use tokio::time::Instant;

    use super::*;

    fn digest(node: u64, layout: u64, bytes: usize, confirmed: bool) -> Outgoing {
        let key = StorageKeyRef { bucket: Bucket(0), key: Blob(Bytes::from(vec![0; bytes])) };
        let call = PeerCall::Fetch(key, FetchOptions { digest_only: true, confirmed, header_only: false });
        let options = CallOptions { trace: TraceId(1), deadline: Instant::now(), layout: Some(layout) };
        Outgoing { token: Token::default(), node: NodeId(node), call, options, span: Span::none() }
    }

    /// Returns the number of calls in each message.
    fn counts(calls: impl IntoIterator<Item = Outgoing>, capacity: usize) -> Vec<usize> {
        let mut outbox = Outbox::default();
        calls.into_iter().for_each(|call| outbox.add(call, Instant::now(), || capacity));
        let count = |message: Message| {
            assert_eq!(message.request.properties().cost, message.callers.len());
            message.callers.len()
        };
        outbox.take_due(Instant::now(), |_, _| false).map(count).collect()
    }

    #[test]
    fn messages_are_split_by_count_and_size() {
        let sized = |sizes: &[usize]| sizes.iter().map(|size| digest(1, 1, *size, false)).collect::<Vec<_>>();
        assert_eq!(counts(sized(&[1; CALLS_MAX + 1]), CALLS_MAX), [CALLS_MAX, 1]);
        assert_eq!(counts(sized(&[1; 3]), 1), [1, 1, 1], "a peer without batching gets one call per message");
        let sizes = [BYTES_MAX / 2, BYTES_MAX / 4, BYTES_MAX / 2, 1, 4 * BYTES_MAX, 1];
        assert_eq!(counts(sized(&sizes), CALLS_MAX), [2, 2, 1, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn writes_wait_for_a_busy_peer_only_while_cpu_bound() {
        let write = |node| {
            let key = StorageKeyRef { bucket: Bucket(0), key: Blob::copy(b"k") };
            Outgoing { call: PeerCall::Store(ReplicaWrite::new(key, Bytes::new())), ..digest(node, 1, 0, false) }
        };
        let (mut outbox, now) = (Outbox::default(), Instant::now());
        let turn = |outbox: &mut Outbox, calls: Vec<Outgoing>, now, is_cpu_bound| {
            calls.into_iter().for_each(|call| outbox.add(call, now, || CALLS_MAX));
            outbox
                .take_due(now, |_, _| is_cpu_bound)
                .map(|message| (message.node.0, message.callers.len()))
                .collect::<Vec<_>>()
        };

        assert_eq!(turn(&mut outbox, vec![write(1), write(1)], now, true), [(1, 2)]);
        assert_eq!(turn(&mut outbox, vec![write(1)], now, false), [(1, 1)]);
        assert_eq!(turn(&mut outbox, vec![write(1), write(2)], now, true), [(2, 1)]);
        let due = now + Class::Writes.delay_max();
        assert_eq!(outbox.next_due(), Some(due));
        assert_eq!(turn(&mut outbox, vec![write(1)], due, true), [(1, 2)]);
        // A read does not overtake a write.
        assert_eq!(turn(&mut outbox, vec![write(1)], now, true), []);
        assert_eq!(turn(&mut outbox, vec![digest(1, 1, 1, false)], now, true), [(1, 1), (1, 1)]);

        assert_eq!(turn(&mut outbox, vec![write(1)], now, true), []);
        let caller = |_| Caller { token: Token::default(), trace: TraceId::NONE, span: Span::none(), recorded: None };
        let callers = (0..6).map(caller).collect();
        outbox.on_answered(&Answered { node: NodeId(1), kind: Kind::Stores, reply: Ok(Reply::Done), callers });
        // Seven writes were in progress at once.
        assert_eq!(turn(&mut outbox, (0..5).map(|_| write(1)).collect(), now, true), []);
        assert_eq!(turn(&mut outbox, vec![write(1)], now, true), [(1, 7)]);
    }

    #[test]
    fn messages_are_split_by_peer_kind_and_layout() {
        let calls = [(1, 1, false), (2, 1, false), (1, 1, true), (1, 1, false), (1, 2, false)];
        let calls = calls.map(|(node, layout, confirmed)| digest(node, layout, 1, confirmed));
        assert_eq!(counts(calls, CALLS_MAX), [2, 1, 1, 1]);
    }
}
