//! The network between the nodes of the demonstration: a UDP relay that can drop the datagrams between two groups.
//!
//! The relay works like a one-to-one NAT. Each socket of a node or client has a public socket in the relay, and the
//! nodes advertise only the public addresses. A datagram that arrives at a public socket goes to that socket's owner,
//! from the public socket of the sender. Replies therefore pass through the relay too.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::task::Poll;

use anyhow::Context as _;
use dynamomini_model::types::NodeName;
use dynamomini_transport::datagram::{Datagrams, Udp};
use parking_lot::Mutex;

use crate::dev::paths::node_name;
use crate::dev::ports::{NodePorts, Ports};

/// The maximum number of public sockets. The demonstration needs two for each node, and one for each of its clients.
const SOCKETS_MAX: usize = 64;
/// The maximum size of a UDP datagram.
const DATAGRAM_MAX: usize = 65_535;

/// The control of the network partition. Clients reach all nodes regardless of it.
#[derive(Debug, Clone, Default)]
pub(super) struct Network {
    /// The nodes on one side of the partition. The set is empty if there is no partition.
    isolated: Arc<Mutex<BTreeSet<NodeName>>>,
}

impl Network {
    /// Drops all datagrams between these nodes and the other nodes from now on.
    pub(super) fn isolate(&self, nodes: &[NodeName]) {
        *self.isolated.lock() = nodes.iter().cloned().collect();
    }

    /// Ends the partition.
    pub(super) fn heal(&self) {
        self.isolated.lock().clear();
    }

    fn connects(&self, sender: &Owner, receiver: &Owner) -> bool {
        let (Some(sender), Some(receiver)) = (sender.node(), receiver.node()) else { return true };
        let isolated = self.isolated.lock();
        isolated.contains(sender) == isolated.contains(receiver)
    }
}

/// The socket that a public socket stands for.
enum Owner {
    Quic(NodeName),
    Gossip(NodeName),
    Client,
}

impl Owner {
    fn node(&self) -> Option<&NodeName> {
        match self {
            Self::Quic(node) | Self::Gossip(node) => Some(node),
            Self::Client => None,
        }
    }
}

struct Mapping {
    owner: Owner,
    private: SocketAddr,
    public: Udp,
}

/// The public sockets of all nodes and clients.
pub(super) struct Relay {
    mappings: Vec<Mapping>,
    network: Network,
}

impl Relay {
    /// Binds the public sockets of `nodes` nodes, and records them in `ports` as the ports to advertise.
    pub(super) fn bind(ports: &mut Ports, nodes: u16, network: Network) -> anyhow::Result<Self> {
        let mut relay = Self { mappings: Vec::new(), network };
        for index in 0..nodes {
            let private = ports.node(index);
            let quic = relay.add(Owner::Quic(node_name(index)), loopback(private.quic))?;
            let gossip = relay.add(Owner::Gossip(node_name(index)), loopback(private.gossip))?;
            ports.advertise(index, NodePorts { quic, gossip, ..private });
        }
        Ok(relay)
    }

    /// Binds a public socket for the address `private`, and returns its port.
    fn add(&mut self, owner: Owner, private: SocketAddr) -> anyhow::Result<u16> {
        anyhow::ensure!(self.mappings.len() < SOCKETS_MAX, "the relay already has {SOCKETS_MAX} sockets");
        let public = Udp::bind(loopback(0)).context("failed to bind a socket for the relay")?;
        let port = public.local_addr()?.port();
        self.mappings.push(Mapping { owner, private, public });
        Ok(port)
    }

    /// Forwards datagrams until the future is dropped.
    pub(super) async fn run(mut self) {
        let mut buffer = vec![0; DATAGRAM_MAX];
        let mut receiver = 0;
        loop {
            // Start after the socket that was served last, so that a busy socket cannot starve the others.
            let received = poll_fn(|context| {
                for _ in 0..self.mappings.len() {
                    receiver = (receiver + 1) % self.mappings.len();
                    if let Poll::Ready(received) = self.mappings[receiver].public.poll_receive(context, &mut buffer) {
                        return Poll::Ready(received);
                    }
                }
                Poll::Pending
            });
            let forwarded = match received.await {
                Ok((length, source)) => self.forward(source, receiver, &buffer[..length]),
                Err(error) => Err(error.into()),
            };
            if let Err(error) = forwarded {
                tracing::warn!("failed to relay a datagram; dropping it: {error:#}");
            }
        }
    }

    /// Passes a datagram to the owner of the mapping with the index `receiver`, unless the partition separates them.
    fn forward(&mut self, source: SocketAddr, receiver: usize, datagram: &[u8]) -> anyhow::Result<()> {
        let sender = match self.mappings.iter().position(|mapping| mapping.private == source) {
            Some(sender) => sender,
            None if matches!(self.mappings[receiver].owner, Owner::Quic(_)) => {
                self.add(Owner::Client, source)?;
                self.mappings.len() - 1
            }
            // A node tests from a temporary socket whether a silent member's gossip port is closed. The relay cannot
            // tell which side such a test comes from. Without a response, the node concludes nothing.
            None => return Ok(()),
        };
        let sender = &self.mappings[sender];
        let receiver = &self.mappings[receiver];
        if !self.network.connects(&sender.owner, &receiver.owner) {
            return Ok(());
        }
        match sender.public.send(receiver.private, datagram) {
            // A full queue drops the datagram, as in a router.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            sent => Ok(sent?),
        }
    }
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}
