//! The gossip handshake (`Hello`). Over a mutually authenticated QUIC connection, two members exchange the keyring that
//! decrypts datagrams, the certificates that verify records, and their gossip addresses.
//!
//! 1. The initiator sends its keyring, certificate, process ID, gossip address and wall time, and lists the
//!    certificates that it is missing.
//! 2. The responder merges the keyring, and replies with its own details and the requested certificates.
//! 3. The initiator merges the reply, estimates the clock offset, and passes the peer's gossip address to the state
//!    machine as a seed.
//!
//! A node shakes hands with each newly connected peer, again when the keyring changes or a certificate is missing, and
//! periodically. Seeds are resolved and contacted indefinitely, except at addresses that a member's connection already
//! covers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};

use crate::common::env::{Backoff, pause};
use crate::common::limits;
use crate::membership::members::gossip::orders::Order;
use crate::membership::members::gossip::{Gossip, Met};
use crate::membership::members::peers::{CallOptions, encode};
use crate::membership::seal::{Keyring, ProcessId};
use crate::model::types::{NodeId, NodeName};
use crate::net::{Connection, Expect, Identity, link};
use crate::wire::blob::{self, Blob};
use crate::wire::gossip::{GossipReply, GossipRequest, Hello, SecretBlob};
use crate::wire::rpc::{Reply, Request, ServeError, Traced};

/// Interval between checks for peers that need a handshake.
const TICK: Duration = Duration::from_millis(250);
/// Number of consecutive idle checks before polling slows down. Connections to new members take a moment to come up.
const CALM: u32 = 40;
/// Timeout for a handshake response.
const PATIENCE: Duration = Duration::from_secs(2);
/// Interval between periodic handshakes, which go to one member at a time. Also the interval between seed visits.
const AGAIN: Duration = Duration::from_secs(30);
/// Interval for rechecking a seed address whose member is now connected at a different address, because another node
/// may have taken the address over. Also the retry interval for an unreachable seed while other members are connected.
const MUCH_LATER: Duration = Duration::from_secs(600);
/// Initial and maximum backoff for reaching a seed.
const SEED_PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// Number of initial handshakes, completed or in flight, that request all certificates. Later handshakes request only
/// the missing ones.
const ASK_ALL: u64 = 3;

impl Gossip {
    /// Returns whether any other member of the cluster view is connected.
    fn knows_others(&self) -> bool {
        self.views.latest().others().any(|peer| self.peers.state(peer).is_connected())
    }

    fn hello(&self, want_all: bool) -> Hello {
        let address = *self.address.lock();
        let keyring = postcard::to_stdvec(&*self.keys.ring()).expect("a keyring always encodes into memory");

        Hello {
            cluster: self.cluster.clone(),
            boot: self.process_id.0,
            gossip: address.map(|address| address.to_string()).unwrap_or_default(),
            wall_ms: self.env.wall_ms(),
            keyring: SecretBlob(Blob(keyring.into())),
            credentials: vec![self.notary.own()],
            want: self.notary.lacking(),
            want_all,
        }
    }

    /// Builds the handshake for one member. Certificates are omitted if nothing has changed since the last handshake on
    /// this connection: they are most of a handshake's size, and handshakes are most of an idle connection's traffic.
    fn hello_to(&self, node: NodeId, want_all: bool) -> Hello {
        let digest = self.keys.digest();
        let is_up_to_date = {
            let all = self.met.lock();
            all.get(&node).is_some_and(|met| met.told == digest && !met.lacking)
        };

        let mut hello = self.hello(want_all && !is_up_to_date);
        if is_up_to_date {
            hello.credentials.clear();
        }
        hello
    }

    /// Applies a peer's handshake request or response, and returns the digest of the peer's keyring.
    fn heed(&self, node: NodeId, name: &NodeName, hello: &Hello) -> Result<u64, ServeError> {
        if hello.cluster != self.cluster {
            let text = format!("this is cluster {}, not {}: correct cluster.seeds", self.cluster, hello.cluster);
            return Err(ServeError::Forbidden(text));
        }

        // This underestimates the peer's clock offset by the message's transit time.
        let ahead_ms = hello.wall_ms.saturating_sub(self.env.wall_ms());
        self.met_clock(i64::try_from(ahead_ms).unwrap_or(i64::MAX));

        let unreadable = |_| ServeError::Invalid("the keyring cannot be read: is the other side newer?".to_owned());
        let ring: Keyring = postcard::from_bytes(&hello.keyring.0).map_err(unreadable)?;

        let (before, _) = self.notary.progress();
        let merged = self.keys.change(|own| own.merge(&ring));
        let changed = merged.map_err(|error| {
            tracing::warn!(peer = %name, %error, "the keyring of a member cannot be taken over");
            ServeError::Invalid(error.to_string())
        })?;

        self.notary.learn(&hello.credentials);
        if changed.1 {
            tracing::info!(from = %name, "the keyring of gossip changed");
            self.greet.notify_one();
        }

        self.tell(Order::Expect(node, ProcessId(hello.boot)));
        if changed.1 || self.notary.progress().0 != before || !hello.credentials.is_empty() {
            self.tell(Order::Learnt);
        }
        Ok(ring.digest())
    }

    /// Handles a handshake request and returns the response.
    pub(crate) fn welcome(&self, name: &NodeName, node: NodeId, hello: &Hello) -> Result<Hello, ServeError> {
        if *name == self.name {
            let text = format!("this is node {name}, too: two processes have one name and certificate");
            return Err(ServeError::Forbidden(text));
        }

        self.heed(node, name, hello)?;
        let mut reply = self.hello(false);
        // A request without a certificate comes from a peer that received the local one in an earlier handshake.
        let is_up_to_date = hello.credentials.is_empty() && hello.want.is_empty() && !hello.want_all;
        reply.credentials =
            if is_up_to_date { Vec::new() } else { self.notary.credentials(&hello.want, hello.want_all) };
        Ok(reply)
    }

    /// Applies and records a handshake response. `told` is the digest of the keyring that was sent. `asked` holds the
    /// wall time of the request in milliseconds, and its round-trip time.
    async fn took(&self, node: NodeId, name: &NodeName, hello: &Hello, told: u64, asked: (u64, Duration)) {
        let digest = match self.heed(node, name, hello) {
            Ok(digest) => digest,
            Err(error) => {
                tracing::warn!(peer = %name, %error, "a greeting was answered in a way that cannot be used");
                return;
            }
        };
        self.tally.greetings.increment();

        let Ok(gossip) = hello.gossip.parse() else { return };
        let (sent_ms, rtt) = asked;
        let half = u64::try_from(rtt.as_millis() / 2).unwrap_or(0);
        let expected = i64::try_from(sent_ms.saturating_add(half)).unwrap_or(i64::MAX);
        let ahead_ms = i64::try_from(hello.wall_ms).unwrap_or(i64::MAX).saturating_sub(expected);
        let met = Met { gossip, ahead_ms, digest, told, at: Instant::now(), lacking: false };

        let seeds = {
            let mut all = self.met.lock();
            let moved = all.insert(node, met).is_none_or(|before| before.gossip != gossip);
            moved.then(|| all.values().map(|met| met.gossip).take(limits::SEEDS_MAX).collect())
        };
        if let Some(seeds) = seeds {
            self.order(Order::Seeds(seeds)).await;
        }
    }

    /// Schedules a handshake with a member that sent records with unknown certificates, since it has those
    /// certificates.
    pub(crate) fn lacks_from(&self, node: NodeId) {
        if let Some(met) = self.met.lock().get_mut(&node) {
            met.lacking = true;
        }
        self.greet.notify_one();
    }

    /// Schedules a handshake with every peer, after the local certificate has changed.
    pub(crate) fn greet_anew(&self) {
        self.met.lock().values_mut().for_each(|met| met.lacking = true);
        self.greet.notify_one();
    }

    /// Returns the connected members that need a handshake, and the member whose periodic handshake is due, if any.
    fn due(&self, connected: &[NodeId]) -> (Vec<NodeId>, Option<NodeId>) {
        let own = self.keys.digest();
        let now = Instant::now();
        let mut all = self.met.lock();
        all.retain(|node, _| connected.contains(node));
        let unknown = |node: &NodeId| all.get(node).is_none_or(|met| met.told != own || met.lacking);
        let strangers = connected.iter().copied().filter(unknown).collect();

        // Periodic handshakes go to one member per interval, regardless of the cluster size.
        let latest = all.values().map(|met| met.at).max();
        let longest = all.iter().min_by_key(|(_, met)| met.at).filter(|_| latest.is_none_or(|at| now > at + AGAIN));
        (strangers, longest.map(|(node, _)| *node))
    }

    /// Performs a handshake over the member's existing link, and returns whether the member responded.
    pub(crate) async fn greet_peer(&self, node: NodeId, want_all: bool) -> bool {
        let told = self.keys.digest();
        let hello = self.hello_to(node, want_all);
        let asked = (hello.wall_ms, Instant::now());
        let request = Request::Gossip(GossipRequest::Hello(Box::new(hello)));
        let answer = self.peers.request(node, request, CallOptions::itself(PATIENCE)).await;

        match answer {
            Ok(Reply::Gossip(GossipReply::Hello(hello))) => {
                let name = self.views.name_of(node);
                self.took(node, &name, &hello, told, (asked.0, asked.1.elapsed())).await;
                true
            }
            Ok(Reply::Error(error)) => {
                tracing::debug!(peer = %node, %error, "a greeting was refused");
                false
            }
            Ok(_) => false,
            Err(error) => {
                tracing::debug!(peer = %node, why = error.why, "a greeting was not answered");
                false
            }
        }
    }
}

/// Runs the loop that performs handshakes with connected peers as they become due.
pub(crate) async fn greet_all(gossip: Arc<Gossip>) {
    let under_way: Arc<parking_lot::Mutex<BTreeSet<NodeId>>> = Arc::default();
    let mut in_vain = 0;
    loop {
        let (strangers, again) = gossip.due(&gossip.peers.linked());
        // Keep polling quickly until the first handshake completes, because the node may still be waiting for keys.
        let quiet = strangers.is_empty() && gossip.tally.greetings.get() > 0;
        in_vain = if quiet { CALM.min(in_vain + 1) } else { 0 };

        for node in strangers.into_iter().chain(again) {
            let mut busy = under_way.lock();
            if busy.len() >= limits::GOSSIP_HANDSHAKES_MAX || !busy.insert(node) {
                continue;
            }
            let want_all = gossip.tally.greetings.get() + busy.len() as u64 <= ASK_ALL;
            drop(busy);

            let gossip = gossip.clone();
            let under_way = under_way.clone();
            gossip.env.clone().spawn("gossip/hello", async move {
                let answered = gossip.greet_peer(node, want_all).await;
                under_way.lock().remove(&node);
                // A periodic handshake is no sign that more work is pending, so it does not wake the loop.
                if answered && again != Some(node) {
                    gossip.greet.notify_one();
                }
            });
        }

        let rest = async {
            if in_vain < CALM { gossip.env.tick(TICK).await } else { gossip.env.idle_tick(limits::POLL_INTERVAL).await }
        };

        tokio::select! {
            biased;
            () = rest => {}
            // Wait briefly, so that a burst of notifications is handled in one round.
            () = gossip.greet.notified() => {
                in_vain = 0;
                pause(TICK / 10).await;
            }
        }
    }
}

/// The node that responded at each address of a seed, and the time of the response.
type Answered = BTreeMap<std::net::SocketAddr, (NodeId, Instant)>;

/// Contacts a seed indefinitely: first to discover the cluster, and later to rejoin it after a network partition.
pub(crate) async fn seek(gossip: Arc<Gossip>, seed: String) {
    let mut backoff = Backoff::new(SEED_PAUSE.0, SEED_PAUSE.1);
    let mut rng = gossip.env.rng("gossip/seed");
    let mut complained = false;
    let mut answered = Answered::new();

    loop {
        let wait = if visit(&gossip, &seed, &mut answered).await {
            backoff.reset();
            complained = false;
            AGAIN
        } else {
            if backoff.max_delay() >= SEED_PAUSE.1 && !std::mem::replace(&mut complained, true) {
                tracing::warn!(seed, "nobody of the cluster answers at this seed; it is tried for ever");
            }
            let pause = backoff.next(&mut rng);
            // Retry rarely: a restarted seed contacts the members itself, and each failed attempt costs kilobytes.
            if complained && gossip.knows_others() { MUCH_LATER } else { pause }
        };
        pause(wait).await;
    }
}

/// Resolves a seed and performs a handshake at each of its addresses. Returns whether the seed leads to the cluster.
///
/// Addresses of members that are still connected are skipped, because those members get handshakes over their existing
/// connections. Opening a new connection each time would account for most of an idle node's traffic.
async fn visit(gossip: &Gossip, seed: &str, answered: &mut Answered) -> bool {
    let addresses = match link::resolve(seed).await {
        Ok(addresses) => addresses,
        Err(error) => {
            tracing::debug!(seed, %error, "a seed's name cannot be resolved");
            return false;
        }
    };

    answered.retain(|address, (node, at)| {
        let is_there = gossip.peers.is_at(*node, *address) || at.elapsed() < MUCH_LATER;
        addresses.contains(address) && is_there && gossip.peers.state(*node).is_connected()
    });

    for address in addresses.into_iter().take(limits::ADDRESSES_MAX) {
        if answered.contains_key(&address) {
            continue;
        }
        match timeout(PATIENCE * 2, greet_stranger(gossip, address)).await {
            Ok(Ok(node)) => {
                answered.insert(address, (node, Instant::now()));
            }
            Ok(Err(why)) => tracing::debug!(seed, %address, why, "a seed was not reached"),
            Err(_) => tracing::debug!(seed, %address, "a seed did not answer in time"),
        }
    }
    !answered.is_empty()
}

async fn greet_stranger(gossip: &Gossip, address: std::net::SocketAddr) -> Result<NodeId, String> {
    let connection = gossip.peers.endpoint().connect(address, &Expect::AnyNode, 1).await;
    let connection = connection.map_err(|error| error.to_string())?;
    let outcome = greet_over(&connection, gossip).await;
    connection.close();
    outcome
}

/// Performs a handshake over `connection`, and returns the peer's ID.
async fn greet_over(connection: &Connection, gossip: &Gossip) -> Result<NodeId, String> {
    let Identity::Node(name) = connection.peer().identity().clone() else { return Err("it is no node".to_owned()) };
    if name == gossip.name {
        // All nodes usually share one seed list, so it often includes the local node.
        return Ok(gossip.id);
    }

    let node = crate::model::hash::ClusterHash::node_id(&name);
    let told = gossip.keys.digest();
    let hello = gossip.hello_to(node, true);
    let asked = (hello.wall_ms, Instant::now());
    let request = Request::Gossip(GossipRequest::Hello(Box::new(hello)));
    let answer = connection.request(PATIENCE, |frame| encode(&Traced::untraced(request), frame)).await;
    let answer: Bytes = answer.map_err(|error| error.to_string())?;

    match blob::decode(&answer) {
        Ok(Reply::Gossip(GossipReply::Hello(hello))) => {
            gossip.took(node, &name, &hello, told, (asked.0, asked.1.elapsed())).await;
            Ok(node)
        }
        Ok(Reply::Error(error)) => {
            tracing::warn!(%error, "a seed refuses this node");
            Err(error.to_string())
        }
        Ok(_) => Err("it sent a reply of the wrong kind".to_owned()),
        Err(error) => Err(format!("it sent an unreadable reply: {error}")),
    }
}
