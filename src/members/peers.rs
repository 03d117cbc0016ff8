//! The other members as this node reaches them: one connection each, and typed requests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::Instrument;

use crate::env::Env;
use crate::env::millis;
use crate::limits;
use crate::members::explains::Explains;
use crate::members::losses::Losses;
use crate::members::peer::{MemberHealth, Peer, PeerState};
use crate::net::link::{Link, LinkSettings, LinkState};
use crate::net::{Endpoint, NetError};
use crate::types::{NodeId, NodeName, TraceId};
use crate::version::Ballot;
use crate::view::ClusterView;
use crate::wire::blob;
use crate::wire::consensus::Fenced;
use crate::wire::examine::Unreached;
use crate::wire::recovery::{DroppedAnswer, DroppedRequest};
use crate::wire::rpc::{Fetched, PageRequest, ReplicaWrite, Reply, Request, ServeError, StorageKeyRef, Traced};
use crate::wire::status::PeerStatus;

/// Why a peer's answer is missing.
#[derive(Debug, Clone)]
pub(crate) struct PeerError {
    /// For the error text.
    pub(crate) why: String,
    /// Whether the request may have been executed.
    pub(crate) maybe: bool,
}

impl From<NetError> for PeerError {
    fn from(error: NetError) -> Self {
        let maybe = !error.surely_not_executed();
        let why = match error {
            NetError::NotSent { reason, .. } | NetError::Refused { reason, .. } => reason.to_string(),
            NetError::Unanswered { reason, .. } => format!("no answer: {reason}"),
            other => other.to_string(),
        };
        Self { why, maybe }
    }
}

impl From<ServeError> for PeerError {
    fn from(error: ServeError) -> Self {
        Self { why: error.to_string(), maybe: matches!(error, ServeError::Deadline(_) | ServeError::Uncertain(_)) }
    }
}

/// Under which number and until when something is done.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallOptions {
    /// The number of the request that it is done for.
    pub(crate) trace: TraceId,
    /// When nobody waits for it any more.
    pub(crate) deadline: Instant,
    /// The version of the layout that it is done by; none where that does not matter.
    pub(crate) layout: Option<u64>,
}

impl CallOptions {
    /// Of what this node does by itself, which has no number.
    pub(crate) fn itself(patience: Duration) -> Self {
        Self { trace: TraceId::NONE, deadline: Instant::now() + patience, layout: None }
    }
}

/// Bytes of one exchange of messages.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Traffic {
    /// That went out.
    pub(crate) sent: u64,
    /// That came in.
    pub(crate) received: u64,
}

/// What is known of the others.
#[derive(Default)]
struct Known {
    peers: BTreeMap<NodeId, Arc<Peer>>,
    /// Members that gossip knows, with where they are: those that own data and those that do not.
    addresses: BTreeMap<NodeId, (NodeName, String)>,
    /// What gossip says of them; nothing of those it has not heard of.
    health: BTreeMap<NodeId, MemberHealth>,
    /// How often members were lost of late.
    losses: Losses,
}

/// The other members.
pub(crate) struct Peers {
    own: NodeId,
    endpoint: Endpoint,
    settings: LinkSettings,
    env: Env,
    known: RwLock<Known>,
    /// Requests of which it is noted who is asked.
    explains: Explains,
    /// A peer refused a request, since this node works by an old layout.
    pub(crate) outdated: Notify,
}

impl Peers {
    /// Nobody yet: [`Peers::follow`] says whom to connect to.
    pub(crate) fn new(endpoint: &Endpoint, settings: &LinkSettings, own: NodeId, env: &Env) -> Arc<Self> {
        Arc::new(Self {
            own,
            endpoint: endpoint.clone(),
            settings: settings.clone(),
            env: env.clone(),
            known: RwLock::default(),
            explains: Explains::default(),
            outdated: Notify::new(),
        })
    }

    fn known(&self) -> RwLockReadGuard<'_, Known> {
        self.known.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn known_mut(&self) -> RwLockWriteGuard<'_, Known> {
        self.known.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Connects to every member but this one, in the background and for as long as it is a member: those of the view,
    /// and those that gossip knows beside them.
    pub(crate) fn follow(&self, view: &ClusterView) {
        self.env.stir();
        let mut known = self.known_mut();
        let mut wanted = known.addresses.clone();
        for (id, member) in view.members() {
            wanted.insert(*id, (member.name.clone(), member.quic.clone()));
        }
        wanted.remove(&self.own);
        known.peers.retain(|id, _| wanted.contains_key(id));

        for (id, (name, quic)) in wanted {
            let addresses = vec![quic];
            if let Some(peer) = known.peers.get(&id) {
                peer.link.set_addresses(addresses);
                continue;
            }

            let link = Link::duplex(&self.endpoint, name, addresses, self.settings.clone(), &self.env);
            link.start();
            known.peers.insert(id, Arc::new(Peer::new(link)));
        }
    }

    /// Gossip knows a member; [`Peers::follow`] then connects to it.
    pub(crate) fn add_known(&self, node: NodeId, name: &NodeName, quic: &str) {
        let addresses = &mut self.known_mut().addresses;
        if addresses.len() < limits::MEMBERS_MAX || addresses.contains_key(&node) {
            addresses.insert(node, (name.clone(), quic.to_owned()));
        }
    }

    /// Gossip knows a member no more.
    pub(crate) fn forget(&self, node: NodeId) {
        let mut known = self.known_mut();
        known.addresses.remove(&node);
        known.health.remove(&node);
    }

    /// Whether gossip knows a member.
    pub(crate) fn knows(&self, node: NodeId) -> bool {
        self.known().addresses.contains_key(&node)
    }

    /// The name of a member that gossip knows.
    pub(crate) fn name_of(&self, node: NodeId) -> Option<NodeName> {
        self.known().addresses.get(&node).map(|(name, _)| name.clone())
    }

    /// Gossip says how a member is.
    pub(crate) fn set_health(&self, node: NodeId, health: MemberHealth) {
        let mut known = self.known_mut();
        let before = known.health.insert(node, health);
        if before.is_some_and(|before| before.is_lost_by(health)) {
            known.losses.note(node, Instant::now());
        }

        // Its connection may be as dead as it is, or was: what stands by chance only would fail the next request.
        if before.is_none_or(|old| (old.standing, old.process_id) != (health.standing, health.process_id))
            && let Some(peer) = known.peers.get(&node)
        {
            peer.link.set_gone(!health.is_heard());
            peer.link.doubt();
        }
    }

    /// Ends the wait for the next attempt to connect: there is news that the member is back.
    pub(crate) fn retry_now(&self, node: NodeId) {
        if let Some(peer) = self.get(node).filter(|peer| matches!(peer.link.state(), LinkState::Down { .. })) {
            peer.link.retry_now();
        }
    }

    /// Those whose connection stands, whatever gossip says.
    pub(crate) fn linked(&self) -> Vec<NodeId> {
        self.known().peers.iter().filter(|(_, peer)| peer.is_up()).map(|(id, _)| *id).collect()
    }

    /// Whether a first attempt to connect to some member is still under way.
    pub(crate) fn is_connecting(&self) -> bool {
        self.known().peers.values().any(|peer| matches!(peer.link.state(), LinkState::Idle | LinkState::Connecting))
    }

    /// Those that are up by any account: their connection stands, or gossip hears them.
    pub(crate) fn in_contact(&self) -> Vec<NodeId> {
        let mut nodes: BTreeSet<NodeId> = self.linked().into_iter().collect();
        nodes.extend(self.known().health.iter().filter(|(_, health)| health.is_heard()).map(|(id, _)| *id));
        nodes.into_iter().collect()
    }

    /// What everything travels on.
    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Requests to each peer that wait for their answer.
    pub(crate) fn pending(&self) -> Vec<(NodeId, usize)> {
        self.known().peers.iter().map(|(node, peer)| (*node, peer.link.pending())).collect()
    }

    fn get(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.known().peers.get(&node).cloned()
    }

    /// How a member can be used now.
    pub(crate) fn state(&self, node: NodeId) -> PeerState {
        if node == self.own {
            return PeerState { is_own: true, peer: None, health: None };
        }
        let known = self.known();
        PeerState { is_own: false, peer: known.peers.get(&node).cloned(), health: known.health.get(&node).copied() }
    }

    /// Whether the connection to a member leads to this address.
    pub(crate) fn is_at(&self, node: NodeId, address: SocketAddr) -> bool {
        self.get(node).is_some_and(|peer| peer.link.is_at(address))
    }

    /// How often a member was lost of late.
    pub(crate) fn losses(&self, node: NodeId) -> u32 {
        self.known().losses.of_late(node, Instant::now())
    }

    /// Why and since when there is no connection to a member; `None` while there is, or a first attempt is under way.
    pub(crate) fn unreached(&self, node: NodeId) -> Option<Unreached> {
        let link = &self.get(node)?.link;
        let LinkState::Down { since, error } = link.state() else { return None };
        let address = link.addresses().into_iter().next().unwrap_or_default();
        Some(Unreached { address, why: PeerError::from(error).why, for_ms: millis(since.elapsed()) })
    }

    /// Requests of which it is noted who is asked.
    pub(crate) fn explains(&self) -> &Explains {
        &self.explains
    }

    /// The peers for the status report.
    pub(crate) fn status(&self, view: &ClusterView) -> Vec<PeerStatus> {
        let known = self.known();
        let describe = |(id, peer): (&NodeId, &Arc<Peer>)| {
            let state = match peer.link.state() {
                LinkState::Up => "up".to_owned(),
                LinkState::Idle | LinkState::Connecting => "connecting".to_owned(),
                LinkState::Down { error, .. } => format!("down: {error}"),
            };

            let quic = peer.link.addresses().into_iter().next().unwrap_or_default();
            let rtt_us = peer.link.rtt().and_then(|rtt| u64::try_from(rtt.as_micros()).ok());
            let name = known.addresses.get(id).map_or_else(|| view.name_of(*id), |(name, _)| name.clone());
            PeerStatus { name, quic, state, rtt_us }
        };
        known.peers.iter().map(describe).collect()
    }

    /// Merges records into a peer's replica; one outcome each.
    pub(crate) async fn apply(
        &self,
        node: NodeId,
        writes: Vec<ReplicaWrite>,
        options: CallOptions,
    ) -> Result<Vec<Result<(), ServeError>>, PeerError> {
        match self.request(node, Request::Apply(writes), options).await? {
            Reply::Apply(outcomes) => Ok(outcomes),
            other => Err(unexpected(other)),
        }
    }

    /// Reads records, or only their digests, from a peer's replica.
    pub(crate) async fn fetch(
        &self,
        node: NodeId,
        storage_keys: Vec<StorageKeyRef>,
        digest_only: bool,
        options: CallOptions,
    ) -> Result<Vec<Result<Fetched, ServeError>>, PeerError> {
        match self.request(node, Request::Fetch { slots: storage_keys, digest_only }, options).await? {
            Reply::Fetch(outcomes) => Ok(outcomes),
            other => Err(unexpected(other)),
        }
    }

    /// Like [`Self::fetch`] for one key, but the peer returns its record only if it confirms it.
    pub(crate) async fn confirm(
        &self,
        node: NodeId,
        key: StorageKeyRef,
        digest_only: bool,
        options: CallOptions,
    ) -> Result<Vec<Result<Fetched, ServeError>>, PeerError> {
        match self.request(node, Request::Confirm { keys: vec![(options.trace, key)], digest_only }, options).await? {
            Reply::Fetch(outcomes) => Ok(outcomes),
            other => Err(unexpected(other)),
        }
    }

    /// Makes a peer reject all ballots up to this one. A release without consensus has no ballots to reject.
    pub(crate) async fn fence(&self, node: NodeId, ballot: Ballot, options: CallOptions) -> Result<Fenced, PeerError> {
        if self.state(node).predates_consensus() {
            return Ok(Fenced { highest: Ballot::NONE, open: Some(Vec::new()) });
        }
        match self.request(node, Request::Fence(ballot), options).await? {
            Reply::Fenced(fenced) => Ok(fenced),
            other => Err(unexpected(other)),
        }
    }

    /// Reads a page of a partition from a peer's replica.
    pub(crate) async fn page(
        &self,
        node: NodeId,
        page: PageRequest,
        options: CallOptions,
    ) -> Result<(Vec<(Bytes, Bytes)>, bool), PeerError> {
        match self.request(node, Request::FetchPage(page), options).await? {
            Reply::FetchPage { items, more } => {
                Ok((items.into_iter().map(|(key, record)| (key.0, record.0)).collect(), more))
            }
            other => Err(unexpected(other)),
        }
    }

    /// Asks an owner which of some versions it has dropped; one answer for each key.
    pub(crate) async fn dropped(
        &self,
        node: NodeId,
        asked: DroppedRequest,
        options: CallOptions,
    ) -> Result<DroppedAnswer, PeerError> {
        let keys = asked.keys.len();
        match self.request(node, Request::Dropped(asked), options).await? {
            Reply::Dropped(answer) if answer.dropped.len() == keys => Ok(answer),
            Reply::Dropped(_) => Err(PeerError { why: "answered for other keys".to_owned(), maybe: false }),
            other => Err(unexpected(other)),
        }
    }

    /// Sends any request to a peer.
    pub(crate) async fn request(
        &self,
        node: NodeId,
        request: Request,
        options: CallOptions,
    ) -> Result<Reply, PeerError> {
        let place = self.explains.asked(options.trace, node, request.verb());
        let answer = self.send(node, request, options).await;
        self.explains.answered(options.trace, place, || match &answer {
            Ok(reply) => reply.error().map(ToString::to_string),
            Err(error) => Some(error.why.clone()),
        });
        answer
    }

    async fn send(&self, node: NodeId, request: Request, options: CallOptions) -> Result<Reply, PeerError> {
        let gone = || PeerError { why: "is not a member".to_owned(), maybe: false };
        let peer = self.get(node).ok_or_else(gone)?;

        let span = tracing::debug_span!("peer_call", %node, verb = request.verb());
        let traced = Traced { trace: options.trace, layout: options.layout, request };
        let protocol = traced.request.protocol();
        let asked = peer.link.request_speaking(protocol, options.deadline, |frame| encode(&traced, frame));
        let answer = asked.instrument(span).await;

        if let Err(error @ NetError::Unanswered { .. }) = &answer {
            tracing::debug!(request = %options.trace, %node, %error, "a peer did not answer");
            peer.avoid();
        }
        let answer = answer?;

        let reply = blob::decode(&answer)
            .map_err(|error| PeerError { why: format!("sent an unreadable reply: {error}"), maybe: true })?;
        match reply {
            Reply::Error(ServeError::OldLayout(_)) => self.outdated.notify_one(),
            // What a peer refuses is this node, never the client it asks for: another node may serve that.
            Reply::Error(ServeError::Forbidden(why)) => return Ok(Reply::Error(ServeError::Unavailable(why))),
            _ => {}
        }
        Ok(reply)
    }

    /// Sends a request that is in no hurry: it keeps no other waiting, and if it is not answered that is held against
    /// nobody. Returns the bytes of request and reply, too.
    pub(crate) async fn request_in_bulk(
        &self,
        node: NodeId,
        request: Request,
        deadline: Instant,
    ) -> Result<(Reply, Traffic), PeerError> {
        let gone = || PeerError { why: "is not a member".to_owned(), maybe: false };
        let peer = self.get(node).ok_or_else(gone)?;

        let protocol = request.protocol();
        let mut body = BytesMut::new();
        encode(&Traced::untraced(request), &mut body);
        let sent = body.len() as u64;
        let answer = peer.link.request_in_bulk(protocol, deadline - Instant::now(), body.freeze()).await?;

        let reply = blob::decode(&answer)
            .map_err(|error| PeerError { why: format!("sent an unreadable reply: {error}"), maybe: true })?;
        match reply {
            Reply::Error(error) => Err(error.into()),
            reply => Ok((reply, Traffic { sent, received: answer.len() as u64 })),
        }
    }
}

/// Appends a message to a frame.
pub(crate) fn encode<T: serde::Serialize>(message: &T, frame: &mut BytesMut) {
    postcard::to_io(message, frame.writer()).expect("messages always encode into memory");
}

/// What a reply without the outcome that was asked for means.
pub(crate) fn empty() -> PeerError {
    PeerError { why: "sent an empty reply".to_owned(), maybe: true }
}

/// What a reply of another kind than was asked for means.
pub(crate) fn unexpected(reply: Reply) -> PeerError {
    match reply {
        Reply::Error(error) => error.into(),
        _ => PeerError { why: "sent a reply of the wrong kind".to_owned(), maybe: true },
    }
}
