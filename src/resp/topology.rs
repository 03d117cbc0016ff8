//! The listeners that Redis clients can use. In cluster mode, the slots are divided evenly among those that are up.
//!
//! Slots serve only to spread the load and to divide the work of a scan. Every node serves every key, so a client with
//! an outdated map never gets an error that would make it refresh the map. A node that has come back up may be missing
//! from that map, and the client's scans would then skip the node's slots. To prevent this, in cluster mode each open
//! connection gets one `MOVED` redirection after the map changes, which makes the client fetch the new map.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use crc::{CRC_16_XMODEM, Crc};
use dynamomini_commands::reply::CommandError;
use dynamomini_common::env::pause;
use dynamomini_model::group::hash_tag;
use dynamomini_model::types::{NodeId, NodeName};
use dynamomini_node::{LocalClient, RedisAddress};
use dynamomini_placement::view::ClusterView;
use futures_util::future::join_all;
use parking_lot::RwLock;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// The number of hash slots in Redis Cluster.
pub(super) const SLOTS: u16 = 16_384;
/// The time for which the addresses of the other listeners are reused.
const ADDRESS_TTL: Duration = Duration::from_secs(2);
/// The timeout of the request for a member's address.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which cluster mode checks whether the slot map has changed.
const TRACK_INTERVAL: Duration = Duration::from_secs(1);

/// The kind of Redis server that a listener presents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The listener announces one master for all slots, and scans all keys. Standalone and cluster clients can connect.
    Mixed,
    /// The listener has no cluster support.
    Standalone,
    /// The listener announces slots, and scans only the keys in its own slots.
    Cluster,
}

impl Mode {
    /// Returns the mode as `HELLO` and `INFO` report it.
    pub(super) fn redis_name(self) -> &'static str {
        if self == Self::Standalone { "standalone" } else { "cluster" }
    }
}

/// A host and a port. An IPv6 address has no brackets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) host: String,
    pub(super) port: u16,
}

impl Address {
    fn parse(text: &str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        Some(Self { host: host.trim_matches(['[', ']']).to_owned(), port: port.parse().ok()? })
    }

    fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
    }
}

/// A member with a Redis listener.
#[derive(Debug, Clone)]
struct Listener {
    name: NodeName,
    quic: Address,
    redis: Address,
}

impl Listener {
    /// Checks whether the two listeners are reachable by the same clients. The check is symmetric and transitive, so
    /// all listeners that appear in one slot map compute that same map.
    fn shares_clients_with(&self, other: &Self) -> bool {
        match (self.redis.is_loopback(), other.redis.is_loopback()) {
            (false, false) => true,
            (true, true) => self.quic.host == other.quic.host || (self.quic.is_loopback() && other.quic.is_loopback()),
            _ => false,
        }
    }
}

/// A node as presented to Redis Cluster clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Shard {
    pub(super) name: NodeName,
    pub(super) address: Address,
    pub(super) is_self: bool,
    pub(super) slots: Range<u16>,
}

/// Finds the listeners of the other members.
#[derive(Debug)]
pub(super) struct Topology {
    /// The address of this listener.
    own: Address,
    /// The Redis address that each member last reported, and the time at which it was last requested. The lock is held
    /// while the addresses are refreshed, so that concurrent commands wait for one refresh instead of each starting
    /// their own.
    reported: Mutex<BTreeMap<NodeId, (Instant, RedisAddress)>>,
    /// The latest slot map that [`Topology::track_changes`] has computed, and the time at which the map last changed.
    /// The time is `None` until the first change.
    latest: RwLock<(Vec<Shard>, Option<Instant>)>,
}

impl Topology {
    /// Creates the topology, and makes the node report the listener's address to the other members.
    pub(super) fn new(local: &LocalClient, announced: Option<&str>, port: u16) -> Self {
        let quic_host = || own_quic(&local.view()).map(|quic| Address { port, ..quic }).unwrap_or_default();
        let own = announced.and_then(Address::parse).unwrap_or_else(quic_host);
        local.set_redis_address(format!("{}:{}", own.host, own.port));
        Self { own, reported: Mutex::default(), latest: RwLock::default() }
    }

    /// Returns the `host:port` that this listener announces.
    pub(super) fn own_address(&self) -> String {
        let Address { host, port } = &self.own;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    /// Returns the slot map. It is never empty.
    pub(super) async fn shards(&self, local: &LocalClient) -> Vec<Shard> {
        self.compute_shards(local, ADDRESS_TTL).await
    }

    /// Like [`Self::shards`], but requests only the addresses of the listeners that have just come up.
    pub(super) async fn known_shards(&self, local: &LocalClient) -> Vec<Shard> {
        self.compute_shards(local, Duration::MAX).await
    }

    /// Computes the slot map. A listener's address is requested again if it is older than `max_age`.
    async fn compute_shards(&self, local: &LocalClient, max_age: Duration) -> Vec<Shard> {
        let view = local.view();
        let up: Vec<NodeId> = view.others().filter(|node| local.is_up(*node) && !view.is_remote(*node)).collect();

        let mut reported = self.reported.lock().await;
        // A node that is down may come back with another address.
        reported.retain(|node, _| up.binary_search(node).is_ok());
        let is_fresh = |(requested, address): &(Instant, RedisAddress)| {
            // A node that reported having no listener is asked again after `ADDRESS_TTL`, regardless of `max_age`. The
            // node may have just started, and its listener may not be open yet.
            requested.elapsed() < if *address == RedisAddress::Disabled { ADDRESS_TTL } else { max_age }
        };
        let mut requests = Vec::new();
        for &node in &up {
            if !reported.get(&node).is_some_and(is_fresh) {
                requests.push(async move { (node, local.redis_address(node, ADDRESS_TIMEOUT).await) });
            }
        }
        for (node, response) in join_all(requests).await {
            let address = response.unwrap_or_else(|error| {
                tracing::debug!(%node, %error, "failed to get the address of a Redis listener; will retry");
                reported.get(&node).map_or(RedisAddress::Disabled, |(_, address)| address.clone())
            });
            reported.insert(node, (Instant::now(), address));
        }

        let quic = own_quic(&view);
        let is_member = quic.is_some();
        let quic = quic.unwrap_or_else(|| self.own.clone());
        let own = Listener { name: view.info().node.clone(), quic, redis: self.own.clone() };
        let listener = |node: &NodeId| {
            let member = view.members().get(node)?;
            let quic = Address::parse(&member.quic)?;
            let redis = match &reported.get(node)?.1 {
                RedisAddress::At(address) => Address::parse(address)?,
                RedisAddress::Disabled => return None,
            };
            Some(Listener { name: member.name.clone(), quic, redis })
        };
        divide_slots(&own, is_member, up.iter().filter_map(listener))
    }

    /// Keeps track of the slot map for [`Topology::redirection`]. It never returns.
    pub(super) async fn track_changes(&self, local: &LocalClient) {
        loop {
            let shards = self.known_shards(local).await;
            if self.latest.read().0 != shards {
                let mut latest = self.latest.write();
                let changed_at = (!latest.0.is_empty()).then(Instant::now);
                *latest = (shards, changed_at);
            }
            pause(TRACK_INTERVAL).await;
        }
    }

    /// Returns a `MOVED` error if the key's slot belongs to another node and the slot map has changed since `known_at`.
    pub(super) fn redirection(&self, key: &[u8], known_at: Instant) -> Option<CommandError> {
        let (shards, changed_at) = &*self.latest.read();
        changed_at.filter(|changed_at| *changed_at > known_at)?;
        let slot = slot(key);
        let Address { host, port } =
            &shards.iter().find(|shard| shard.slots.contains(&slot) && !shard.is_self)?.address;
        Some(CommandError::prefixed("MOVED", format!("{slot} {host}:{port}")))
    }

    /// Returns this node's slots.
    pub(super) async fn own_slots(&self, local: &LocalClient) -> Range<u16> {
        let own = self.shards(local).await.into_iter().find(|shard| shard.is_self);
        own.map_or(0..0, |shard| shard.slots)
    }
}

/// Returns this node's QUIC address, or `None` if the node is not a member.
fn own_quic(view: &ClusterView) -> Option<Address> {
    let own = view.members().values().find(|member| member.name == view.info().node)?;
    Address::parse(&own.quic)
}

/// Divides the slots among `own` and those other listeners that the clients of `own` can reach. The slots are assigned
/// in the order of the node names.
fn divide_slots(own: &Listener, is_member: bool, others: impl Iterator<Item = Listener>) -> Vec<Shard> {
    let mut listeners: Vec<Listener> = others.filter(|other| own.shares_clients_with(other)).collect();
    // Until this node has joined the cluster, the members leave it out of their slot maps. This node also leaves itself
    // out, so that all maps agree. The exception is when no other listener is known, because the map must not be empty.
    if is_member || listeners.is_empty() {
        listeners.push(own.clone());
    }
    listeners.sort_by(|one, other| one.name.cmp(&other.name));

    let count = listeners.len();
    let bound = |index: usize| u16::try_from(usize::from(SLOTS) * index / count).unwrap_or(SLOTS);
    let shard = |(index, listener): (usize, Listener)| Shard {
        is_self: listener.name == own.name,
        name: listener.name,
        address: listener.redis,
        slots: bound(index)..bound(index + 1),
    };
    listeners.into_iter().enumerate().map(shard).collect()
}

/// The hash function of Redis Cluster.
static CRC_16: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);

/// Returns a key's slot. If the key has a non-empty hash tag (`{...}`), only the tag is hashed.
pub(super) fn slot(key: &[u8]) -> u16 {
    CRC_16.checksum(hash_tag(key).unwrap_or(key)) % SLOTS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_match_redis() {
        assert_eq!(CRC_16.checksum(b"123456789"), 0x31c3);
        assert_eq!(slot(b"foo"), 12_182);
        assert_eq!(slot(b"a{foo}b"), 12_182);
        assert_eq!(slot(b"{}foo"), CRC_16.checksum(b"{}foo") % SLOTS);
    }

    #[test]
    fn only_reachable_listeners_are_announced() {
        let listener = |(name, quic, redis): (&str, &str, &str)| Listener {
            name: name.parse().unwrap(),
            quic: Address::parse(quic).unwrap(),
            redis: Address::parse(redis).unwrap(),
        };
        let listeners = [
            ("a", "10.0.0.1:7400", "10.0.0.1:6379"),
            ("b", "[fd00::2]:7400", "[fd00::2]:7000"),
            ("c", "10.0.0.3:7400", "127.0.0.1:6379"),
            ("d", "10.0.0.4:7400", "127.0.0.1:6379"),
            ("e", "10.0.0.4:7410", "127.0.0.1:6380"),
        ]
        .map(listener);
        let map = |own: usize| {
            let others = listeners.iter().filter(|other| other.name != listeners[own].name).cloned();
            let describe = |Shard { address, slots, .. }| format!("{} {} {slots:?}", address.host, address.port);
            divide_slots(&listeners[own], true, others).into_iter().map(describe).collect::<Vec<_>>()
        };

        assert_eq!(map(0), ["10.0.0.1 6379 0..8192", "fd00::2 7000 8192..16384"]);
        assert_eq!(map(2), ["127.0.0.1 6379 0..16384"]);
        assert_eq!(map(3), ["127.0.0.1 6379 0..8192", "127.0.0.1 6380 8192..16384"]);
        assert_eq!((map(1), map(4)), (map(0), map(3)));
    }
}
