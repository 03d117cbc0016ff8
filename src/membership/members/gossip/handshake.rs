//! The gossip handshake (`Hello`). Two members exchange three things over a mutually authenticated QUIC connection: the
//! keyring for decrypting datagrams, the certificates for verifying member records, and their gossip addresses.
//!
//! 1. The initiator sends its keyring, certificate, process ID, gossip address and wall time, and lists the
//!    certificates that it is missing.
//! 2. The responder merges the keyring, and replies with its own details and the requested certificates.
//! 3. The initiator merges the reply, records the peer's clock, and passes the peer's gossip address to the state
//!    machine as a seed.
//!
//! A node performs a handshake with each newly connected peer. It repeats the handshake when the keyring changes, when
//! a certificate is missing, and periodically. Seeds are resolved and contacted for as long as the node runs. A seed
//! address is skipped while the node is already connected to the member at that address.
//!
//! Gossip needs the certificates of all members, so connecting to them lazily would not make a cluster form faster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::{Backoff, pause, track};
use dynamomini_model::types::{NodeId, NodeName};
use dynamomini_transport::{Connection, Expect, Identity, link};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::gossip::{GossipReply, GossipRequest, Hello, SecretBlob};
use dynamomini_wire::rpc::{Reply, Request, Traced};
use tokio::time::{Instant, timeout};

use crate::limits;
use crate::members::gossip::address::is_local_only;
use crate::members::gossip::command::DriverCommand;
use crate::members::gossip::{Gossip, Handshake};
use crate::members::peers::{CallOptions, unexpected};
use crate::seal::{EpochKeyring, ProcessId};

/// The name of the job that performs the handshakes.
pub(super) const JOB: &str = "greet";
/// Interval between checks for peers that need a handshake.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Polling slows down after this many consecutive checks have found no handshake to perform. It does not slow down at
/// once, because connections to new members take a moment to come up.
const IDLE_POLLS: u32 = 40;
/// Timeout for a handshake response.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between periodic handshakes, each of which goes to only one member. Also the interval at which a reachable
/// seed is checked again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Time for which a seed address is skipped while the member behind it is connected through a different address.
/// After this time the seed address is contacted again, because another node may have taken it over.
///
/// This is also the retry interval for an unreachable seed while other members are connected.
const SEED_RECHECK_INTERVAL: Duration = Duration::from_secs(600);
/// Initial and maximum backoff for reaching a seed.
const SEED_BACKOFF: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// After startup, this many handshakes ask the peer for every certificate it knows. Handshakes that are still in flight
/// count towards this number. Later handshakes request only the missing certificates.
const FULL_HANDSHAKES: u64 = 3;

impl Gossip {
    /// Returns whether any other member of the cluster view is connected.
    fn has_connected_peer(&self) -> bool {
        self.views.latest().others().any(|peer| self.peers.snapshot(peer).is_connected())
    }

    pub(super) fn hello(&self, want_all: bool) -> Hello {
        let address = *self.address.lock();
        let keyring = self.keys.current().encode();

        Hello {
            cluster: self.cluster.clone(),
            process_id: self.process_id.0,
            gossip: address.map(|address| address.to_string()).unwrap_or_default(),
            wall_ms: self.env.host_ms(),
            keyring: SecretBlob(Blob(keyring.into())),
            credentials: vec![self.signer.own_credential()],
            want: self.signer.missing(),
            want_all,
        }
    }

    /// Builds the handshake for one member. Certificates are omitted if nothing has changed since the last handshake on
    /// this connection. This saves traffic, because certificates make up most of a handshake, and handshakes make up
    /// most of the traffic on an idle connection.
    fn hello_to(&self, node: NodeId, want_all: bool) -> Hello {
        let digest = self.keys.digest();
        let is_up_to_date = {
            let handshakes = self.handshakes.lock();
            handshakes
                .get(&node)
                .is_some_and(|handshake| handshake.sent_digest == digest && !handshake.needs_certificates)
        };

        let mut hello = self.hello(want_all && !is_up_to_date);
        if is_up_to_date {
            hello.credentials.clear();
        }
        hello
    }

    /// Applies a peer's handshake request or response, and returns the digest of the peer's keyring.
    fn apply_hello(&self, node: NodeId, name: &NodeName, hello: &Hello) -> Result<u64, ServeError> {
        if hello.cluster != self.cluster {
            let message =
                format!("this node belongs to cluster {}, not {}: correct cluster.seeds", self.cluster, hello.cluster);
            return Err(ServeError::Forbidden(message));
        }

        // This underestimates the peer's clock offset by the message's transit time.
        let ahead_ms = hello.wall_ms.saturating_sub(self.env.wall_ms());
        self.record_clock_offset(i64::try_from(ahead_ms).unwrap_or(i64::MAX));

        let decode_error =
            |_| ServeError::Invalid("failed to decode the keyring; the peer may be running a newer version".to_owned());
        let ring = EpochKeyring::decode(&hello.keyring.0).map_err(decode_error)?;
        if ring.epoch > self.keys.current().epoch {
            // The peer's keyring has a higher epoch, so the peer knows of a node revocation that is not in the local
            // catalog yet. Trigger an update of the catalog.
            self.peers.outdated.notify_one();
        }

        let merged = self.keys.merge(&ring);
        let keyring_changed = merged.map_err(|error| {
            tracing::warn!(peer = %name, %error, "failed to merge a peer's keyring");
            ServeError::Invalid(error.to_string())
        })?;

        self.signer.add_credentials(&hello.credentials);
        if keyring_changed {
            tracing::info!(from = %name, "gossip keyring updated");
            self.handshake_due.notify_one();
        }

        self.try_send_command(DriverCommand::SetProcessId(node, ProcessId(hello.process_id)));
        if keyring_changed || !hello.credentials.is_empty() {
            self.try_send_command(DriverCommand::KeysChanged);
        }
        let announces_loopback = self.address.lock().is_some_and(is_local_only);
        if announces_loopback
            && let Ok(peer) = hello.gossip.parse()
            && !is_local_only(peer)
        {
            self.try_send_command(DriverCommand::RemotePeer(peer));
        }
        Ok(ring.digest())
    }

    /// Handles a handshake request and returns the response.
    pub(crate) fn handle_hello(&self, name: &NodeName, node: NodeId, hello: &Hello) -> Result<Hello, ServeError> {
        // The check for a duplicate name only needs the process ID. Its sender must not be mistaken for a peer.
        if *name == self.name {
            return Ok(self.hello(false));
        }

        self.apply_hello(node, name, hello)?;
        let mut reply = self.hello(false);
        // If the request carries no certificate, the peer already has this node's certificate from an earlier
        // handshake.
        let is_up_to_date = hello.credentials.is_empty() && hello.want.is_empty() && !hello.want_all;
        reply.credentials =
            if is_up_to_date { Vec::new() } else { self.signer.credentials(&hello.want, hello.want_all) };
        Ok(reply)
    }

    /// Applies and records the response to a handshake that was sent at `sent`. `sent_digest` is the digest of the keyring
    /// in that request.
    async fn complete_handshake(&self, node: NodeId, name: &NodeName, hello: &Hello, sent_digest: u64, sent: Instant) {
        let digest = match self.apply_hello(node, name, hello) {
            Ok(digest) => digest,
            Err(error) => {
                tracing::warn!(peer = %name, %error, "invalid gossip handshake response");
                return;
            }
        };
        self.traffic.handshakes.increment();
        self.record_clock(node, hello.wall_ms, sent);

        let Ok(gossip) = hello.gossip.parse() else { return };
        let handshake = Handshake { gossip, digest, sent_digest, at: Instant::now(), needs_certificates: false };

        let seeds = {
            let mut handshakes = self.handshakes.lock();
            let is_new_address = handshakes.insert(node, handshake).is_none_or(|before| before.gossip != gossip);
            is_new_address
                .then(|| handshakes.values().map(|handshake| handshake.gossip).take(limits::SEEDS_MAX).collect())
        };
        if let Some(seeds) = seeds {
            self.send_command(DriverCommand::Seeds(seeds)).await;
        }
    }

    /// Schedules a handshake to fetch missing certificates from `node`. Call this when `node` has sent member records
    /// whose certificates this node does not have. A node that sends a record always has the certificate for that
    /// record.
    pub(crate) fn request_certificates_from(&self, node: NodeId) {
        if let Some(handshake) = self.handshakes.lock().get_mut(&node) {
            handshake.needs_certificates = true;
        }
        self.handshake_due.notify_one();
    }

    /// Schedules a handshake with every peer, after the local certificate has changed.
    pub(crate) fn repeat_all_handshakes(&self) {
        self.handshakes.lock().values_mut().for_each(|handshake| handshake.needs_certificates = true);
        self.handshake_due.notify_one();
    }

    /// Returns two things: the connected members that need a handshake now, and the member whose periodic handshake is
    /// due, if any.
    fn due_handshakes(&self, connected: &[NodeId]) -> (Vec<NodeId>, Option<NodeId>) {
        let local_digest = self.keys.digest();
        let now = Instant::now();
        let mut handshakes = self.handshakes.lock();
        handshakes.retain(|node, _| connected.contains(node));
        let needs_handshake = |node: &NodeId| {
            handshakes
                .get(node)
                .is_none_or(|handshake| handshake.sent_digest != local_digest || handshake.needs_certificates)
        };
        let pending = connected.iter().copied().filter(needs_handshake).collect();

        // Periodic handshakes go to one member per interval, regardless of the cluster size.
        let latest = handshakes.values().map(|handshake| handshake.at).max();
        let oldest = handshakes
            .iter()
            .min_by_key(|(_, handshake)| handshake.at)
            .filter(|_| latest.is_none_or(|at| now > at + REFRESH_INTERVAL));
        (pending, oldest.map(|(node, _)| *node))
    }

    /// Performs a handshake over the member's existing link, and returns whether the member responded.
    pub(crate) async fn handshake_with(&self, node: NodeId, want_all: bool) -> bool {
        let sent_digest = self.keys.digest();
        let hello = self.hello_to(node, want_all);
        let sent = Instant::now();
        let request = Request::Gossip(GossipRequest::Hello(Box::new(hello)));
        let response = self.peers.request(node, request, CallOptions::internal(HANDSHAKE_TIMEOUT)).await;

        let hello = match response {
            Ok(Reply::Gossip(GossipReply::Hello(hello))) => Ok(hello),
            Ok(Reply::Error(error)) => Err(error.to_string()),
            Ok(other) => Err(unexpected(other).reason.text),
            Err(error) => Err(error.reason.text),
        };
        track("complete a gossip handshake", node, &hello);
        let Ok(hello) = hello else { return false };

        let name = self.views.name_of(node);
        self.complete_handshake(node, &name, &hello, sent_digest, sent).await;
        true
    }
}

/// Runs the loop that performs handshakes with connected peers as they become due.
pub(crate) async fn run(gossip: Arc<Gossip>) {
    let in_flight: Arc<parking_lot::Mutex<BTreeSet<NodeId>>> = Arc::default();
    let mut idle_polls = 0;
    loop {
        let (pending, periodic) = gossip.due_handshakes(&gossip.peers.linked());
        // Keep polling quickly until the first handshake completes, because the node may still be waiting for keys.
        let is_idle = pending.is_empty() && gossip.traffic.handshakes.get() > 0;
        idle_polls = if is_idle { IDLE_POLLS.min(idle_polls + 1) } else { 0 };

        for node in pending.into_iter().chain(periodic) {
            let mut running = in_flight.lock();
            if running.len() >= limits::GOSSIP_HANDSHAKES_MAX || !running.insert(node) {
                continue;
            }
            let want_all = gossip.traffic.handshakes.get() + running.len() as u64 <= FULL_HANDSHAKES;
            drop(running);

            let gossip = gossip.clone();
            let in_flight = in_flight.clone();
            gossip.env.clone().spawn("gossip/hello", async move {
                let responded = gossip.env.as_job(JOB, gossip.handshake_with(node, want_all)).await;
                in_flight.lock().remove(&node);
                // Wake the loop, because more handshakes may be pending. A periodic handshake does not indicate a
                // backlog, so it does not wake the loop.
                if responded && periodic != Some(node) {
                    gossip.handshake_due.notify_one();
                }
            });
        }

        let next_poll = async {
            if idle_polls < IDLE_POLLS {
                gossip.env.tick(POLL_INTERVAL).await
            } else {
                gossip.env.idle_tick(limits::POLL_INTERVAL).await
            }
        };

        tokio::select! {
            biased;
            () = next_poll => {}
            // Wait briefly, so that a burst of notifications is handled in one round.
            () = gossip.handshake_due.notified() => {
                idle_polls = 0;
                pause(POLL_INTERVAL / 10).await;
            }
        }
    }
}

/// The node that responded at each address of a seed, and the time of the response.
type SeedResponders = BTreeMap<SocketAddr, (NodeId, Instant)>;

/// Contacts a seed indefinitely: first to discover the cluster, and later to rejoin it after a network partition.
pub(crate) async fn contact_seed(gossip: Arc<Gossip>, seed: String) {
    let mut backoff = Backoff::new(SEED_BACKOFF.0, SEED_BACKOFF.1);
    let mut rng = gossip.env.rng("gossip/seed");
    let mut warned = false;
    let mut responders = SeedResponders::new();

    loop {
        let wait = if visit_seed(&gossip, &seed, &mut responders).await {
            backoff.reset();
            warned = false;
            REFRESH_INTERVAL
        } else {
            if backoff.max_delay() >= SEED_BACKOFF.1 && !std::mem::replace(&mut warned, true) {
                tracing::warn!(seed, "no cluster member responds at this seed; will keep retrying");
            }
            let delay = backoff.next(&mut rng);
            // While other members are connected, retry an unreachable seed only rarely. When the seed restarts, it
            // contacts the members itself, and each failed attempt costs kilobytes of traffic.
            if warned && gossip.has_connected_peer() { SEED_RECHECK_INTERVAL } else { delay }
        };
        pause(wait).await;
    }
}

/// Resolves a seed and performs a handshake at each of its addresses. Returns whether a cluster member is known to
/// respond at any of them.
///
/// Addresses of members that are still connected are skipped, because those members get handshakes over their existing
/// connections. Opening a new connection each time would account for most of an idle node's traffic.
async fn visit_seed(gossip: &Gossip, seed: &str, responders: &mut SeedResponders) -> bool {
    let addresses = match link::resolve(seed).await {
        Ok(addresses) => addresses,
        Err(error) => {
            tracing::debug!(seed, %error, "failed to resolve seed");
            return false;
        }
    };

    responders.retain(|address, (node, at)| {
        let is_current = gossip.peers.is_at(*node, *address) || at.elapsed() < SEED_RECHECK_INTERVAL;
        addresses.contains(address) && is_current && gossip.peers.snapshot(*node).is_connected()
    });

    for address in addresses.into_iter().take(limits::ADDRESSES_MAX) {
        if responders.contains_key(&address) {
            continue;
        }
        match timeout(HANDSHAKE_TIMEOUT * 2, handshake_at(gossip, address)).await {
            Ok(Ok(node)) => {
                responders.insert(address, (node, Instant::now()));
            }
            Ok(Err(reason)) => tracing::debug!(seed, %address, reason, "failed to contact seed"),
            Err(_) => tracing::debug!(seed, %address, "seed handshake timed out"),
        }
    }
    !responders.is_empty()
}

async fn handshake_at(gossip: &Gossip, address: SocketAddr) -> Result<NodeId, String> {
    let connection = gossip.peers.endpoint().connect(address, &Expect::AnyNode, 1).await;
    let connection = connection.map_err(|error| error.to_string())?;
    let outcome = handshake_over(&connection, address, gossip).await;
    connection.close();
    outcome
}

/// Performs a handshake over `connection`, and returns the peer's ID.
async fn handshake_over(connection: &Connection, address: SocketAddr, gossip: &Gossip) -> Result<NodeId, String> {
    let Identity::Node(name) = connection.peer().identity().clone() else {
        return Err("the peer is not a node".to_owned());
    };
    if name == gossip.name {
        // All nodes usually share one seed list, so it often includes the local node.
        return Ok(gossip.id);
    }

    let node = dynamomini_model::hash::ClusterHash::node_id(&name);
    let sent_digest = gossip.keys.digest();
    let hello = gossip.hello_to(node, true);
    let has_sent_address = !hello.gossip.is_empty();
    let sent = Instant::now();
    let request = Request::Gossip(GossipRequest::Hello(Box::new(hello)));
    let response = connection.request(HANDSHAKE_TIMEOUT, |frame| Traced::untraced(request).append_to(frame)).await;
    let response: Bytes = response.map_err(|error| error.to_string())?;

    match Reply::decode(&response) {
        Ok(Reply::Gossip(GossipReply::Hello(hello))) => {
            gossip.complete_handshake(node, &name, &hello, sent_digest, sent).await;
            // The first node of a cluster finds its own address through that of its first peer on another host.
            if !has_sent_address && !is_local_only(address) && hello.gossip.parse().is_ok_and(is_local_only) {
                return Err("the seed announces a loopback address, and this node has no address yet".to_owned());
            }
            Ok(node)
        }
        Ok(Reply::Error(error)) => {
            tracing::warn!(%error, "seed rejected this node");
            Err(error.to_string())
        }
        Ok(_) => Err("unexpected response type".to_owned()),
        Err(error) => Err(format!("failed to decode response: {error}")),
    }
}
