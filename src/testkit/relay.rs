//! The network between nodes on one machine: a UDP relay that can drop the datagrams between any two of them.
//!
//! The relay works like a one-to-one NAT. Each socket of a node or client has a public socket in the relay, and the
//! nodes advertise only the public addresses. A datagram that arrives at a public socket goes to that socket's owner,
//! from the public socket of the sender. Replies therefore pass through the relay too.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use dynamomini_common::env::Env;
use dynamomini_model::types::NodeName;
use dynamomini_transport::datagram::{Datagrams, Udp};
use parking_lot::Mutex;
use tokio::runtime::Handle;

/// Selects a free port on the loopback interface.
pub(crate) const FREE_PORT: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0));
/// The maximum number of public sockets. Each node needs two, and each client one.
const SOCKETS_MAX: usize = 256;
/// The maximum size of a UDP datagram.
const DATAGRAM_MAX: usize = 65_535;

/// The socket that a public socket stands for.
#[derive(Debug)]
pub enum Owner {
    /// The QUIC socket of a node.
    Quic(NodeName),
    /// The gossip socket of a node.
    Gossip(NodeName),
    /// A client that shares the links of a node.
    ClientAt(NodeName),
    /// A client that reaches all nodes. An unknown socket that sends to a node counts as such a client.
    Client,
}

impl Owner {
    /// Returns the node whose links carry the socket's datagrams.
    fn host(&self) -> Option<&NodeName> {
        match self {
            Self::Quic(node) | Self::Gossip(node) | Self::ClientAt(node) => Some(node),
            Self::Client => None,
        }
    }
}

#[derive(Debug)]
struct Mapping {
    owner: Owner,
    /// The owner's own socket, while it has one.
    private: Option<SocketAddr>,
    public: Udp,
    public_address: SocketAddr,
}

/// A handle to a running relay.
#[derive(Debug, Clone)]
pub struct Relay {
    state: Arc<Mutex<State>>,
    /// The runtime that drives the public sockets.
    runtime: Handle,
}

#[derive(Debug, Default)]
struct State {
    mappings: Vec<Mapping>,
    /// The links that are cut, each in both directions.
    cuts: BTreeSet<(NodeName, NodeName)>,
    /// The index of the mapping that received the last datagram.
    receiver: usize,
    /// Wakes the relay's task, so that it polls a new socket.
    waker: Option<Waker>,
}

impl Relay {
    /// Starts a relay whose task runs until the current tokio runtime ends.
    pub fn start(env: &Env) -> Self {
        let state = Arc::<Mutex<State>>::default();
        env.spawn("relay", run(state.clone()));
        Self { state, runtime: Handle::current() }
    }

    /// Binds a public socket and returns its address. The socket drops all datagrams until [`Self::attach`] is called.
    ///
    /// # Errors
    /// Fails if no socket can be bound, or if the relay has its maximum number of sockets.
    pub fn bind(&self, owner: Owner) -> io::Result<SocketAddr> {
        let _guard = self.runtime.enter();
        Ok(self.state.lock().bind(owner)?.public_address)
    }

    /// Forwards the datagrams of a public socket to the socket at `private`.
    pub fn attach(&self, public: SocketAddr, private: SocketAddr) {
        for mapping in &mut self.state.lock().mappings {
            if mapping.public_address == public {
                mapping.private = Some(private);
            } else if mapping.private == Some(private) {
                // The system has reused the port of a closed client.
                mapping.private = None;
            }
        }
    }

    /// Drops the datagrams of a public socket, because its owner is about to give up its port.
    pub(crate) fn detach(&self, public: SocketAddr) {
        if let Some(mapping) = self.state.lock().mappings.iter_mut().find(|mapping| mapping.public_address == public) {
            mapping.private = None;
        }
    }

    /// Drops all datagrams between two nodes from now on.
    pub(crate) fn cut(&self, one: &NodeName, other: &NodeName) {
        self.state.lock().cut(one, other);
    }

    /// Drops all datagrams between these nodes and the other nodes from now on.
    pub fn isolate(&self, nodes: &[NodeName]) {
        let mut state = self.state.lock();
        let hosts = state.mappings.iter().filter_map(|mapping| mapping.owner.host());
        let others: BTreeSet<NodeName> = hosts.filter(|host| !nodes.contains(host)).cloned().collect();
        for node in nodes {
            for other in &others {
                state.cut(node, other);
            }
        }
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.state.lock().cuts.clear();
    }

    pub(crate) fn is_cut(&self, one: &NodeName, other: &NodeName) -> bool {
        self.state.lock().is_cut(one, other)
    }
}

async fn run(state: Arc<Mutex<State>>) {
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        if let Err(error) = poll_fn(|context| state.lock().poll_forward(context, &mut buffer)).await {
            tracing::warn!(%error, "failed to relay a datagram; dropping it");
        }
    }
}

impl State {
    fn bind(&mut self, owner: Owner) -> io::Result<&mut Mapping> {
        if self.mappings.len() >= SOCKETS_MAX {
            let limit =
                format!("the relay has its limit of {SOCKETS_MAX} sockets; clone a client instead of creating more");
            return Err(io::Error::other(limit));
        }
        let public = Udp::bind(FREE_PORT).map_err(io::Error::other)?;
        let public_address = public.local_addr()?;
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
        Ok(self.mappings.push_mut(Mapping { owner, private: None, public, public_address }))
    }

    fn cut(&mut self, one: &NodeName, other: &NodeName) {
        self.cuts.insert((one.clone(), other.clone()));
        self.cuts.insert((other.clone(), one.clone()));
    }

    fn is_cut(&self, one: &NodeName, other: &NodeName) -> bool {
        self.cuts.contains(&(one.clone(), other.clone()))
    }

    /// Receives one datagram and forwards it.
    fn poll_forward(&mut self, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<()>> {
        let (length, source) = ready!(self.poll_receive(context, buffer))?;
        Poll::Ready(self.forward(source, &buffer[..length]))
    }

    fn poll_receive(&mut self, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<(usize, SocketAddr)>> {
        // Start after the socket that was served last, so that a busy socket cannot starve the others.
        for _ in 0..self.mappings.len() {
            self.receiver = (self.receiver + 1) % self.mappings.len();
            if let Poll::Ready(received) = self.mappings[self.receiver].public.poll_receive(context, buffer) {
                return Poll::Ready(received);
            }
        }
        self.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Passes a datagram to the owner of the socket that has received it, unless their link is cut.
    fn forward(&mut self, source: SocketAddr, datagram: &[u8]) -> io::Result<()> {
        let Some(destination) = self.mappings[self.receiver].private else { return Ok(()) };
        let sender = match self.mappings.iter().position(|mapping| mapping.private == Some(source)) {
            Some(sender) => sender,
            None if matches!(self.mappings[self.receiver].owner, Owner::Quic(_)) => {
                self.bind(Owner::Client)?.private = Some(source);
                self.mappings.len() - 1
            }
            // A node tests from a temporary socket whether a silent member's gossip port is closed. The relay cannot
            // tell which side such a test comes from. Without a response, the node concludes nothing.
            None => return Ok(()),
        };
        let sender = &self.mappings[sender];
        if let (Some(from), Some(to)) = (sender.owner.host(), self.mappings[self.receiver].owner.host())
            && self.is_cut(from, to)
        {
            return Ok(());
        }
        match sender.public.send(destination, datagram) {
            // A full queue drops the datagram, as in a router.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            sent => sent,
        }
    }
}
