//! What is known of one client: who it is, which version of the protocol it speaks, which namespace it works in.

use std::net::SocketAddr;

use bytes::Bytes;
use tokio::time::Instant;

use crate::model::types::Consistency;
use crate::node::Party;

/// What the commands of a connection go by. A command that is under way keeps what held when it came.
#[derive(Debug, Clone)]
pub(super) struct Standing {
    /// `None` while the client has not said who it is and has to.
    pub(super) party: Option<Party>,
    /// Whether it speaks version 3 of the protocol.
    pub(super) resp3: bool,
    /// The number of the database it chose.
    pub(super) database: usize,
    /// Replicas that answer its reads; the namespace's R when absent.
    pub(super) r: Option<Consistency>,
    /// Replicas that hold its writes; the namespace's W when absent.
    pub(super) w: Option<Consistency>,
    /// Where it is.
    pub(super) address: SocketAddr,
    /// The number of its connection, counted from 1 since the listener began.
    pub(super) id: u64,
    /// What it calls itself.
    pub(super) name: Bytes,
    /// The library it uses, and its version.
    pub(super) library: [Bytes; 2],
    /// When it came.
    pub(super) since: Instant,
    /// Which of its answers are wanted.
    pub(super) answers: Answers,
}

/// Whether a client wants to hear what becomes of its commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answers {
    All,
    /// All but those of so many commands more.
    AllBut(u8),
    None,
}
