//! Maintains one connection to each other member, and sends typed requests over these connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use dynamomini_common::env::{Env, millis};
use dynamomini_common::limits;
use dynamomini_common::meter::micros;
use dynamomini_model::connect_failure::ConnectFailureCause;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{NodeId, NodeName, TraceId};
use dynamomini_model::version::Ballot;
use dynamomini_placement::view::ClusterView;
use dynamomini_transport::link::{Link, LinkSettings, LinkState};
use dynamomini_transport::transfer::TransferTime;
use dynamomini_transport::{Endpoint, NetError};
use dynamomini_wire::consensus::Fenced;
use dynamomini_wire::error::{Reason, ServeError};
use dynamomini_wire::examine::{ConnectFailure, ConnectionState, LinkReport, PeerConnection};
use dynamomini_wire::fields;
use dynamomini_wire::recovery::{DroppedReply, DroppedRequest};
use dynamomini_wire::rpc::{Fetched, LivePageRequest, ReplicaWrite, Reply, Request, StorageKeyRef, Traced};
use futures_util::future::BoxFuture;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::Instrument;

use crate::members::call_recorder::CallRecorder;
use crate::members::failures::FailureHistory;
use crate::members::peer::{MemberHealth, Peer, PeerSnapshot, SILENCE_DURATION};
use crate::members::quarantine::Quarantine;
use crate::swim::Record;

/// A failed request to a peer.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{reason}")]
pub struct PeerError {
    pub reason: Reason,
    /// Whether the request may have been executed.
    pub maybe_executed: bool,
}

impl From<NetError> for PeerError {
    fn from(error: NetError) -> Self {
        let maybe_executed = !error.surely_not_executed();
        let reason = match error {
            NetError::NotSent { reason, .. } | NetError::Refused { reason, .. } => reason.to_string(),
            NetError::Unanswered { reason, .. } => format!("no response: {reason}"),
            other => other.to_string(),
        };
        Self { reason: reason.into(), maybe_executed }
    }
}

impl From<ServeError> for PeerError {
    fn from(error: ServeError) -> Self {
        Self { reason: error.reason(), maybe_executed: error.may_have_applied() }
    }
}

/// The trace ID, deadline and layout version of a peer call.
#[derive(Debug, Clone, Copy)]
pub struct CallOptions {
    /// The trace ID of the request that caused the call.
    pub trace: TraceId,
    /// The time after which the caller no longer waits for a response, unless large records are still moving.
    pub deadline: Instant,
    /// The layout version that the call is based on, or `None` if the call does not depend on the layout.
    pub layout: Option<u64>,
}

impl CallOptions {
    /// Returns options for an internal call that belongs to no client request, with `timeout` as its timeout.
    pub fn internal(timeout: Duration) -> Self {
        Self { trace: TraceId::NONE, deadline: Instant::now() + timeout, layout: None }
    }
}

/// The sizes of one request and its response.
#[derive(Debug, Clone, Copy, Default)]
pub struct Traffic {
    /// Bytes sent.
    pub sent: u64,
    /// Bytes received.
    pub received: u64,
}

/// The connections to peers, and the information that gossip has reported about them.
#[derive(Default)]
struct PeerTable {
    peers: BTreeMap<NodeId, Arc<Peer>>,
    /// The name and QUIC address of every member known to gossip, whether or not it owns data.
    addresses: BTreeMap<NodeId, (NodeName, String)>,
    /// The gossip address of each of those members.
    gossip_addresses: BTreeMap<NodeId, SocketAddr>,
    /// The health of each member that gossip has reported on.
    health: BTreeMap<NodeId, MemberHealth>,
    /// Recent failures of each member.
    failures: FailureHistory,
    quarantine: Quarantine,
}

/// The pool of connections to the other members.
pub struct Peers {
    local_node: NodeId,
    endpoint: Endpoint,
    settings: LinkSettings,
    env: Env,
    table: RwLock<PeerTable>,
    /// Records a request's peer calls if the client asked for an explanation (a step-by-step trace).
    call_recorder: CallRecorder,
    /// Notified when a peer's message shows that the local layout or catalog is outdated, for example when the peer
    /// rejects a request because of an old layout.
    pub outdated: Notify,
    /// The latest time at which any peer has ignored a probe.
    latest_silence: RwLock<Option<Instant>>,
}

impl Peers {
    /// Creates an empty pool. [`Peers::reconcile`] adds the connections.
    pub fn new(endpoint: &Endpoint, settings: &LinkSettings, local_node: NodeId, env: &Env) -> Arc<Self> {
        Arc::new(Self {
            latest_silence: RwLock::default(),
            local_node,
            endpoint: endpoint.clone(),
            settings: settings.clone(),
            env: env.clone(),
            table: RwLock::default(),
            call_recorder: CallRecorder::new(env),
            outdated: Notify::new(),
        })
    }

    fn table(&self) -> RwLockReadGuard<'_, PeerTable> {
        self.table.read()
    }

    fn table_mut(&self) -> RwLockWriteGuard<'_, PeerTable> {
        self.table.write()
    }

    /// Updates the pool so that it has one connection for each member that is in `view` or known to gossip, except the
    /// local node. Connections are established in the background and kept for as long as the peer is a member.
    pub fn reconcile(&self, view: &ClusterView) {
        self.env.record_activity();
        let mut table = self.table_mut();
        table.quarantine.apply(view.catalog(), Instant::now());
        let mut wanted = table.addresses.clone();
        for (id, member) in view.members() {
            wanted.insert(*id, (member.name.clone(), member.quic.clone()));
        }
        wanted.remove(&self.local_node);
        table.peers.retain(|id, _| wanted.contains_key(id));

        for (id, (name, quic)) in wanted {
            self.connect(&mut table, id, name, quic);
        }
    }

    /// Like [`Self::reconcile`], for one member that gossip has reported.
    pub(crate) fn reconcile_member(&self, view: &ClusterView, node: NodeId) {
        self.env.record_activity();
        let mut table = self.table_mut();
        let listed = view.members().get(&node).map(|member| (member.name.clone(), member.quic.clone()));
        if let Some((name, quic)) = listed.or_else(|| table.addresses.get(&node).cloned()) {
            self.connect(&mut table, node, name, quic);
        }
    }

    /// Starts connecting to a peer, or updates the addresses of its connection.
    fn connect(&self, table: &mut PeerTable, id: NodeId, name: NodeName, quic: String) {
        debug_assert_ne!(id, self.local_node, "a node has no connection to itself");
        let fallback = table.gossip_addresses.get(&id).and_then(|gossip| fallback_address(&quic, *gossip));
        let addresses = vec![quic];
        if let Some(peer) = table.peers.get(&id) {
            peer.link.set_addresses(addresses);
            peer.link.set_fallback_address(fallback);
            return;
        }

        let link = Link::duplex(&self.endpoint, name, addresses, self.settings.clone(), &self.env);
        link.set_fallback_address(fallback);
        link.start();
        table.peers.insert(id, Arc::new(Peer::new(link)));
    }

    /// Registers a member discovered by gossip. The next call to [`Peers::reconcile`] connects to it.
    pub(crate) fn add_known(&self, node: NodeId, record: &Record) {
        let mut table = self.table_mut();
        if table.addresses.len() < limits::MEMBERS_MAX || table.addresses.contains_key(&node) {
            table.addresses.insert(node, (record.name.clone(), record.quic.clone()));
            table.gossip_addresses.insert(node, record.gossip);
        }
    }

    /// Discards the address and health that gossip reported for a member.
    pub(crate) fn forget(&self, node: NodeId) {
        let mut table = self.table_mut();
        table.addresses.remove(&node);
        table.gossip_addresses.remove(&node);
        table.health.remove(&node);
    }

    /// Returns whether gossip knows the member.
    pub fn knows(&self, node: NodeId) -> bool {
        self.table().addresses.contains_key(&node)
    }

    /// Returns the name of a member known to gossip.
    pub(crate) fn name_of(&self, node: NodeId) -> Option<NodeName> {
        self.table().addresses.get(&node).map(|(name, _)| name.clone())
    }

    /// Updates a member's health from gossip.
    pub(crate) fn set_health(&self, node: NodeId, mut health: MemberHealth) {
        let mut table = self.table_mut();
        let is_same =
            |old: &&MemberHealth| (old.is_reachable(), old.storage) == (health.is_reachable(), health.storage);
        health.since = table.health.get(&node).filter(is_same).map_or(health.since, |old| old.since);
        let before = table.health.insert(node, health);
        if before.is_some_and(|before| before.is_failure(health)) {
            table.failures.record(node, Instant::now());
        }

        // The member's liveness or process ID has changed, so its process may be gone even though the connection still
        // looks alive. Check the connection now, so that the next request does not fail on a dead connection.
        if before.is_none_or(|old| (old.liveness, old.process_id) != (health.liveness, health.process_id))
            && let Some(peer) = table.peers.get(&node)
        {
            peer.link.set_peer_down(!health.is_reachable());
            peer.link.mark_suspect();
        }
    }

    /// Deprioritizes a peer briefly, because it has not responded in time.
    pub fn avoid(&self, node: NodeId) {
        if let Some(peer) = self.get(node) {
            peer.avoid();
        }
    }

    /// Records that a peer has ignored a probe.
    pub fn mark_silent(&self, node: NodeId) {
        if let Some(peer) = self.get(node) {
            peer.silent.set_for(SILENCE_DURATION);
            *self.latest_silence.write() = Some(Instant::now());
        }
    }

    /// Checks whether some peer has ignored a probe at or after this time.
    pub fn has_had_silence(&self, since: Instant) -> bool {
        self.latest_silence.read().is_some_and(|time| time >= since)
    }

    /// Skips the reconnect backoff for a member that is reported to be back.
    pub(crate) fn retry_now(&self, node: NodeId) {
        if let Some(peer) = self.get(node).filter(|peer| matches!(peer.link.state(), LinkState::Down { .. })) {
            peer.link.retry_now();
        }
    }

    /// Returns all peers, whether or not they are connected.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.table().peers.keys().copied().collect()
    }

    /// Returns whether a node is a peer.
    pub fn contains(&self, node: NodeId) -> bool {
        self.table().peers.contains_key(&node)
    }

    /// Returns the peers whose connections are up, regardless of gossip, in ascending order.
    pub fn linked(&self) -> Vec<NodeId> {
        self.table().peers.iter().filter(|(_, peer)| peer.is_up()).map(|(id, _)| *id).collect()
    }

    /// Returns whether the first connection attempt to any member is still in progress.
    pub fn is_connecting(&self) -> bool {
        self.table().peers.values().any(|peer| matches!(peer.link.state(), LinkState::Idle | LinkState::Connecting))
    }

    /// Returns the peers that are connected or that gossip considers reachable.
    pub(crate) fn in_contact(&self) -> Vec<NodeId> {
        let mut nodes: BTreeSet<NodeId> = self.linked().into_iter().collect();
        nodes.extend(self.table().health.iter().filter(|(_, health)| health.is_reachable()).map(|(id, _)| *id));
        nodes.into_iter().collect()
    }

    /// Returns whether some peer rejects this node's certificate as revoked.
    pub fn any_reports_revocation(&self) -> bool {
        self.table().peers.values().any(|peer| peer.link.is_rejected_as_revoked())
    }

    /// Returns whether some peer accepts this node's certificate.
    pub fn any_accepts(&self) -> bool {
        self.table().peers.values().any(|peer| peer.link.is_accepted())
    }

    /// Returns the QUIC endpoint that all connections use.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Returns the number of requests in flight to each peer.
    pub fn pending(&self) -> Vec<(NodeId, usize)> {
        self.table().peers.iter().map(|(node, peer)| (*node, peer.link.pending())).collect()
    }

    fn get(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.table().peers.get(&node).cloned()
    }

    /// Returns the peer to which a request may be sent.
    fn receiver(&self, node: NodeId, request: &Request) -> Result<Arc<Peer>, PeerError> {
        let table = self.table();
        if let Err(error) = table.quarantine.check_outgoing(self.local_node, node, request) {
            return Err(PeerError { reason: error.reason(), maybe_executed: false });
        }
        let not_a_member = || PeerError { reason: "is not a member".into(), maybe_executed: false };
        table.peers.get(&node).cloned().ok_or_else(not_a_member)
    }

    /// Stops or resumes the exchange of records with all members, any of which a lost catalog may list as out of date.
    pub fn set_catalog_lost(&self, is_lost: bool) {
        self.table_mut().quarantine.is_catalog_lost = is_lost;
    }

    /// Checks whether this node exchanges no records, because it may have lost its catalog.
    pub fn is_catalog_lost(&self) -> bool {
        self.table().quarantine.is_catalog_lost
    }

    /// Asks a member whether it has its catalog. Only a node that has lost it rejects an empty comparison.
    pub async fn has_catalog(&self, node: NodeId, timeout: Duration) -> Result<bool, PeerError> {
        let reply = self.request(node, Request::SyncRoots(Vec::new()), CallOptions::internal(timeout)).await?;
        Ok(matches!(reply, Reply::SyncRoots(_)))
    }

    /// Rejects a request that a member may not send while it is out of date. `sent` is the estimated time of sending.
    pub fn check_sender(&self, name: &NodeName, sent: Instant, request: &Request) -> Result<(), ServeError> {
        let table = self.table();
        if table.quarantine.is_unused() {
            return Ok(());
        }
        table.quarantine.check_incoming(ClusterHash::node_id(name), sent, request)
    }

    /// Returns a snapshot of a member's state.
    pub fn snapshot(&self, node: NodeId) -> PeerSnapshot {
        if node == self.local_node {
            return PeerSnapshot { is_local: true, is_out_of_date: false, peer: None, health: None };
        }
        let table = self.table();
        PeerSnapshot {
            is_local: false,
            is_out_of_date: table.quarantine.holds(node),
            peer: table.peers.get(&node).cloned(),
            health: table.health.get(&node).copied(),
        }
    }

    /// Returns whether the connection to a member has the given remote address.
    pub(crate) fn is_at(&self, node: NodeId, address: SocketAddr) -> bool {
        self.get(node).is_some_and(|peer| peer.link.is_at(address))
    }

    /// Returns the number of a member's recent failures.
    pub fn recent_failures(&self, node: NodeId) -> u32 {
        self.table().failures.recent(node, Instant::now())
    }

    /// Returns the time at which gossip last found that a member had failed.
    pub fn latest_failure(&self, node: NodeId) -> Option<Instant> {
        self.table().failures.latest(node)
    }

    /// Returns the reason and duration of a member's disconnection. Returns `None` if the member is connected or
    /// unknown, or if the first connection attempt is still in progress.
    pub fn disconnection(&self, node: NodeId) -> Option<ConnectFailure> {
        let link = &self.get(node)?.link;
        let LinkState::Down { since, error } = link.state() else { return None };
        let address = link.addresses().into_iter().next().unwrap_or_default();
        let cause = match error {
            NetError::Refused { cause, .. } => cause,
            _ => ConnectFailureCause::Other,
        };
        Some(ConnectFailure {
            address,
            error: PeerError::from(error).reason.text,
            duration_ms: millis(since.elapsed()),
            cause,
        })
    }

    /// Returns the call recorder. It collects a request's peer calls if the client asked for a step-by-step trace.
    pub fn call_recorder(&self) -> &CallRecorder {
        &self.call_recorder
    }

    /// Describes the members of the layout and all other connected peers, for the status report.
    pub fn status(&self, view: &ClusterView) -> Vec<PeerConnection> {
        let table = self.table();
        let describe = |(id, peer): (&NodeId, &Arc<Peer>)| {
            let state = match peer.link.state() {
                LinkState::Up => ConnectionState::Up,
                LinkState::Idle | LinkState::Connecting => ConnectionState::Connecting,
                LinkState::Down { error, .. } => {
                    ConnectionState::Down { error: error.to_string(), is_out_of_date: table.quarantine.holds(*id) }
                }
            };

            let quic = peer.link.addresses().into_iter().next().unwrap_or_default();
            let rtt_us = peer.link.rtt().and_then(|rtt| u64::try_from(rtt.as_micros()).ok());
            let name = table.addresses.get(id).map_or_else(|| view.name_of(*id), |(name, _)| name.clone());
            PeerConnection { name, quic, state, rtt_us }
        };
        // Gossip remembers a node that was removed, but that node is not expected to respond.
        let is_expected = |(id, peer): &(&NodeId, &Arc<Peer>)| view.members().contains_key(id) || peer.is_up();
        table.peers.iter().filter(is_expected).map(describe).collect()
    }

    /// Returns the measurements of the links that are up.
    #[expect(clippy::cast_possible_truncation, reason = "the conversions saturate")]
    pub fn links(&self, view: &ClusterView) -> Vec<LinkReport> {
        let table = self.table();
        let describe = |(id, peer): (&NodeId, &Arc<Peer>)| {
            let path = peer.link.path()?;
            Some(LinkReport {
                peer: table.addresses.get(id).map_or_else(|| view.name_of(*id), |(name, _)| name.clone()),
                rtt_us: micros(path.rtt),
                window: path.window,
                loss_ppm: (path.loss * 1e6) as u32,
                loss_events: path.loss_events as u32,
                since_loss_ms: path.since_loss.map(millis),
            })
        };
        table.peers.iter().filter_map(describe).collect()
    }

    /// Merges records into a peer's replica, and returns one result per write.
    pub async fn apply(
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
    pub async fn fetch(
        &self,
        node: NodeId,
        storage_keys: Vec<StorageKeyRef>,
        digest_only: bool,
        options: CallOptions,
    ) -> Result<Vec<Result<Fetched, ServeError>>, PeerError> {
        match self.request(node, Request::Fetch { storage_keys, digest_only }, options).await? {
            Reply::Fetch(outcomes) => Ok(outcomes),
            other => Err(unexpected(other)),
        }
    }

    /// Reads one record from a peer's replica.
    pub async fn fetch_record(
        &self,
        node: NodeId,
        key: StorageKeyRef,
        options: CallOptions,
    ) -> Result<Option<Bytes>, PeerError> {
        match self.fetch(node, vec![key], false, options).await?.pop().ok_or_else(empty_response)?? {
            Fetched::Record(record) => Ok(Some(record.0)),
            Fetched::Missing => Ok(None),
            Fetched::Digest(_) | Fetched::Unconfirmed => Err(empty_response()),
        }
    }

    /// Makes a peer reject all consensus ballots up to `ballot`.
    pub async fn fence(&self, node: NodeId, ballot: Ballot, options: CallOptions) -> Result<Fenced, PeerError> {
        match self.request(node, Request::Fence(ballot), options).await? {
            Reply::Fenced(fenced) => Ok(fenced),
            other => Err(unexpected(other)),
        }
    }

    /// Returns a peer's open consensus promises, without setting a fence.
    pub async fn open_promises(&self, node: NodeId, options: CallOptions) -> Result<Fenced, PeerError> {
        match self.request(node, Request::OpenPromises, options).await? {
            Reply::Fenced(fenced) => Ok(fenced),
            other => Err(unexpected(other)),
        }
    }

    /// Asks an owner which of the versions in `request` it has already removed from its store. The response has one
    /// entry per key.
    pub async fn query_dropped_versions(
        &self,
        node: NodeId,
        request: DroppedRequest,
        options: CallOptions,
    ) -> Result<DroppedReply, PeerError> {
        let keys = request.keys.len();
        match self.request(node, Request::Dropped(request), options).await? {
            Reply::Dropped(response) if response.dropped.len() == keys => Ok(response),
            Reply::Dropped(_) => {
                Err(PeerError { reason: "responded with the wrong number of keys".into(), maybe_executed: false })
            }
            other => Err(unexpected(other)),
        }
    }

    /// Sends a request to a peer. If the client asked for a step-by-step trace of its request, the call is also
    /// recorded.
    pub fn request(
        &self,
        node: NodeId,
        request: Request,
        options: CallOptions,
    ) -> BoxFuture<'_, Result<Reply, PeerError>> {
        Box::pin(async move {
            let index = self.call_recorder.call_started(options.trace, node, request.label());
            let span = tracing::debug_span!("peer_call", %node, label = request.label());
            let response = self.send(node, request, options).instrument(span).await;
            self.call_recorder.call_completed(options.trace, index, || match &response {
                Ok(reply) => reply.error().map(ToString::to_string),
                Err(error) => Some(error.to_string()),
            });
            response
        })
    }

    /// Like [`Self::request`], for a caller that traces and records the call itself.
    pub async fn send(&self, node: NodeId, request: Request, options: CallOptions) -> Result<Reply, PeerError> {
        let peer = self.receiver(node, &request)?;

        let mut traced = Traced { trace: options.trace, layout: options.layout, request };
        let connection = peer.link.connection_with_protocol(traced.request.protocol(), options.deadline).await?;
        let trailer = fields::trailer(&mut traced);
        let encode = |frame: &mut BytesMut| {
            traced.append_to(frame);
            frame.extend_from_slice(&trailer);
        };
        // A forwarded operation may just be waiting for its key, and avoiding the owner would give that key a second
        // proposer. The sender's probes show whether the owner has stopped.
        let is_forwarded = matches!(traced.request, Request::Submit(_));
        let response = connection.request_with(options.deadline, transfer_time(&traced.request), encode).await;

        if let Err(error @ NetError::Unanswered { .. }) = &response {
            tracing::debug!(request = %options.trace, %node, %error, "no response from peer");
            if !is_forwarded {
                peer.avoid();
            }
        }
        let response = response?;
        peer.silent.clear();

        let reply = Reply::decode(&response).map_err(|error| PeerError {
            reason: format!("sent an undecodable response: {error}").into(),
            maybe_executed: true,
        })?;
        match reply {
            Reply::Error(ServeError::OldLayout(_)) => self.outdated.notify_one(),
            // `Forbidden` here means that the peer considers this node unauthorized. The client is not at fault.
            // Convert the error to `Unavailable`, because another node may be able to serve the client.
            Reply::Error(ServeError::Forbidden(reason)) => {
                return Ok(Reply::Error(ServeError::Unavailable(reason.into())));
            }
            _ => {}
        }
        Ok(reply)
    }

    /// Sends a background request on a low-priority bulk stream, so that it does not delay other requests. Unlike in
    /// `request`, a timeout does not cause the peer to be deprioritized. Returns the reply, and the sizes of the
    /// request and the reply.
    pub fn request_in_bulk(
        &self,
        node: NodeId,
        request: Request,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(Reply, Traffic), PeerError>> {
        Box::pin(async move {
            let peer = self.receiver(node, &request)?;

            let protocol = request.protocol();
            let transfer_time = transfer_time(&request);
            let mut body = BytesMut::new();
            Traced::untraced(request).append_to(&mut body);
            let sent = body.len() as u64;
            let connection = peer.link.connection_with_protocol(protocol, deadline).await?;
            let response =
                connection.request_in_bulk_with(deadline - Instant::now(), transfer_time, body.freeze()).await?;

            let reply = Reply::decode(&response).map_err(|error| PeerError {
                reason: format!("sent an undecodable response: {error}").into(),
                maybe_executed: true,
            })?;
            match reply {
                Reply::Error(error) => Err(error.into()),
                reply => Ok((reply, Traffic { sent, received: response.len() as u64 })),
            }
        })
    }
}

fn transfer_time(request: &Request) -> TransferTime {
    match request {
        // Only backups and restores request these pages, many at a time.
        Request::FetchPage(_) | Request::FetchLivePage(LivePageRequest { with_deletes: true, .. }) => {
            TransferTime::Shared
        }
        Request::FetchLivePage(_) | Request::FetchPages(_) | Request::FetchRange(_) => TransferTime::Excluded,
        _ if request.moves_records() => TransferTime::Excluded,
        _ => TransferTime::Counted,
    }
}

/// Returns the address to try if a member's host name does not lead to it. After a restart with a new IP address, DNS
/// may keep the old one for a while, whereas gossip has the new one at once.
fn fallback_address(quic: &str, gossip: SocketAddr) -> Option<SocketAddr> {
    let (_, port) = quic.rsplit_once(':').filter(|_| quic.parse::<SocketAddr>().is_err())?;
    Some(SocketAddr::new(gossip.ip(), port.parse().ok()?))
}

/// Returns the error for a reply that lacks the requested result.
pub fn empty_response() -> PeerError {
    PeerError { reason: "sent an empty response".into(), maybe_executed: true }
}

/// Converts an error reply, or a reply of the wrong type, into an error.
pub fn unexpected(reply: Reply) -> PeerError {
    match reply {
        Reply::Error(error) => error.into(),
        _ => PeerError { reason: "sent an unexpected response type".into(), maybe_executed: true },
    }
}
