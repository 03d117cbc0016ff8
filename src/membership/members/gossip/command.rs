//! Commands that other tasks send to the gossip driver.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_model::types::NodeId;
use dynamomini_transport::TlsMaterial;
use dynamomini_transport::tls::TlsError;
use tokio::sync::oneshot;

use crate::members::gossip::snapshot::MembershipSnapshot;
use crate::seal::{KeyId, ProcessId};
use crate::swim::Record;

pub enum DriverCommand {
    /// Answer a ping that a peer sent over a QUIC stream instead of in a datagram.
    HandlePing(Bytes, oneshot::Sender<Option<Vec<u8>>>),
    /// Answer a peer's request to synchronize the membership state (a sync request).
    HandleSync(NodeId, Bytes, oneshot::Sender<Option<Vec<u8>>>),
    /// Deliver the response to a ping that this node sent over a QUIC stream, or `None` if the ping failed.
    Pong(u32, Option<Bytes>),
    /// Deliver the response to a sync request that this node sent, or `None` if the request failed.
    Synced(NodeId, Option<Bytes>),
    /// Report that the gossip port at this address is closed, which indicates that the member's process has exited.
    PortClosed(SocketAddr),
    /// Replace the state machine's seed addresses.
    Seeds(Vec<SocketAddr>),
    /// A peer on another host has this gossip address, while the local node announces a loopback address.
    RemotePeer(SocketAddr),
    /// Set a node's current process ID, which was learned over an authenticated connection.
    SetProcessId(NodeId, ProcessId),
    /// Apply a change to the keyring or the credentials.
    KeysChanged,
    /// Modify the local member's record.
    UpdateRecord(Box<dyn FnOnce(&mut Record) + Send>),
    /// Switch to a new certificate.
    Renew(Box<TlsMaterial>, oneshot::Sender<Result<(), TlsError>>),
    /// Return a snapshot of the membership.
    Snapshot(oneshot::Sender<MembershipSnapshot>),
    /// Return the ID of the key in use for encryption.
    ActiveKey(oneshot::Sender<Option<KeyId>>),
    /// Leave the cluster. The reply is a time on the state machine's clock. Gossip should keep running until then, so
    /// that the announcement can spread.
    Leave(oneshot::Sender<Duration>),
}
