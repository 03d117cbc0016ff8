//! The inputs and outputs of the state machine.

use core::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_model::types::NodeId;

use crate::swim::record::Record;

/// An input from the driver.
#[derive(Debug, Clone, Copy)]
pub enum Input<'a> {
    /// A datagram was received and decrypted.
    Datagram {
        /// The source address.
        from: SocketAddr,
        /// The decrypted payload.
        bytes: &'a [u8],
    },
    /// Nothing is listening at a gossip address (ICMP port unreachable).
    Unreachable {
        /// The destination of the rejected datagram.
        address: SocketAddr,
    },
    /// The outcome of an [`Effect::StreamPing`].
    StreamPong {
        token: u32,
        /// The response, or `None` if none arrived in time.
        reply: Option<&'a [u8]>,
    },
    /// The outcome of an [`Effect::Sync`].
    SyncReply {
        /// The member to which the request was sent.
        peer: NodeId,
        /// The response, or `None` if none arrived in time.
        reply: Option<&'a [u8]>,
    },
    /// The currently resolved seed addresses. They replace the previous list.
    Seeds(&'a [SocketAddr]),
    /// The time returned by `Swim::deadline` was reached.
    Timer,
}

/// An action that the driver must perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Encrypt and send a datagram.
    Send {
        /// The destination address.
        to: SocketAddr,
        bytes: Vec<u8>,
    },
    /// Check whether the member's gossip port is closed, and pass [`Input::Unreachable`] if it is. Ordinary datagrams
    /// cannot detect this, because the shared gossip socket is unconnected and so receives no ICMP errors.
    ProbePort {
        /// The member to check.
        peer: NodeId,
    },
    /// Send `bytes` over QUIC to the member's [`crate::swim::Swim::handle_ping`], and pass the response as
    /// [`Input::StreamPong`]. The timeout should be about two seconds, and at most five.
    StreamPing {
        /// The member to ping.
        peer: NodeId,
        /// Matches the response to this ping.
        token: u32,
        /// The request payload.
        bytes: Vec<u8>,
    },
    /// Send `bytes` over QUIC to the member's [`crate::swim::Swim::handle_sync`], and pass the response as
    /// [`Input::SyncReply`]. The timeout should be about five seconds.
    Sync {
        /// The member to sync with.
        peer: NodeId,
        /// The request payload.
        bytes: Vec<u8>,
    },
}

/// A membership change, reported to the rest of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A previously unknown member is up.
    Joined(Arc<Record>),
    /// A member that was dead or had left is up again, possibly after a restart.
    Alive(Arc<Record>),
    /// A member failed a probe and is now suspect. It may still refute the suspicion.
    Suspect(NodeId),
    /// A suspected member proved to be alive.
    Refuted(NodeId),
    /// A member was declared dead.
    Dead(NodeId),
    /// A member left voluntarily.
    Left(NodeId),
    /// A member that was dead or had left was evicted from the full membership table.
    Forgotten(NodeId),
    /// A member's metadata changed.
    Updated(Arc<Record>),
    /// A member responds over QUIC, but nothing is listening at its advertised gossip address.
    WrongGossipAddress(Arc<Record>),
    /// Two live processes are using the same name.
    Conflict {
        /// The node ID derived from the name.
        node: NodeId,
        /// The gossip addresses of the two processes.
        addresses: [SocketAddr; 2],
        /// Whether the local process lost the conflict and must exit with an error.
        yields: bool,
    },
}

/// A member's liveness status, as seen by the local member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    /// The member is responding.
    Alive,
    /// The member failed a probe, but still has time to refute the suspicion.
    Suspect,
    /// The member is considered dead. It is still pinged periodically, without a time limit.
    Dead,
    /// The member left voluntarily.
    Left,
}

/// A snapshot of the local view of one member.
#[derive(Debug, Clone)]
pub struct MemberSnapshot {
    /// The member's ID.
    pub node: NodeId,
    /// The metadata that the member published.
    pub record: Arc<Record>,
    pub liveness: Liveness,
    /// Time of the last change of `liveness`, on the driver's clock.
    pub since: Duration,
    /// Smoothed round-trip time of direct pings, or `None` before the first ack.
    pub rtt: Option<Duration>,
    /// Time at which a datagram last arrived from the member's address, on the driver's clock.
    pub last_heard: Option<Duration>,
    /// Number of consecutive probes that were answered only through a relay or a stream.
    pub indirect_acks: u32,
}
