//! Request/reply transport over mutually authenticated QUIC, used by both nodes and clients.
//!
//! Request and reply bodies are opaque bytes; this crate does not interpret commands. Start with `Endpoint`. The main
//! types are:
//!
//! - `Endpoint`: one UDP socket, which serves incoming requests with a `Handler` and opens `Connection`s.
//! - `Connection`: sends requests over one QUIC connection. Small frames are multiplexed on *lanes*, which are
//!   long-lived bidirectional streams. Each large frame gets its own low-priority *bulk stream*.
//! - `Link`: maintains a connection to one node and reconnects when it is lost. Two nodes that have links to each other
//!   share a single connection (see `duplex`).
//! - `Pool`: holds the links of a process.
//! - `Trust`: closes the connections whose certificate is revoked, has expired or comes from a CA that was removed.
//!
//! A peer's `Identity` comes from its certificate. Authorization is left to the handler.

#![deny(missing_docs, rustdoc::private_intra_doc_links)]

#[cfg(feature = "certs")]
#[doc(hidden)]
pub mod certs;
#[doc(hidden)]
pub mod connection_registry;
#[doc(hidden)]
pub mod counters;
#[doc(hidden)]
pub mod credential;
#[doc(hidden)]
pub mod datagram;
#[doc(hidden)]
pub mod error;
#[doc(hidden)]
pub mod grants;
#[doc(hidden)]
pub mod identity;
#[doc(hidden)]
pub mod limits;
#[doc(hidden)]
pub mod peer;
#[doc(hidden)]
pub mod release;
#[doc(hidden)]
pub mod settings;
#[doc(hidden)]
pub mod tls;
#[doc(hidden)]
pub mod transfer;
#[doc(hidden)]
pub mod trust;
mod udp;

mod bulk;
mod capacity;
mod chain;
mod compression;
mod congestion;
#[doc(hidden)]
pub mod crl;
mod delay;
mod duplex;
mod duplication;
mod established;
mod frame;
mod keepalive;
mod lane;
mod loss;
mod nagle;
#[doc(hidden)]
pub mod pem;
mod pending;
mod record_key;
mod reno;
mod reply;
mod sample;
mod transit;

#[doc(hidden)]
pub mod connection;
#[doc(hidden)]
pub mod serve;

mod accept;
#[doc(hidden)]
pub mod endpoint;
mod runtime;

#[doc(hidden)]
pub mod link;
#[doc(hidden)]
pub mod pool;
pub mod progress;

pub use link::LinkSettings;
pub use settings::TransportSettings;
pub use tls::{TlsError, TlsFiles, TlsMaterial};

// Exported for nodes and simulations.
#[doc(hidden)]
pub use self::{
    chain::ChainLink,
    connection::Connection,
    counters::NetCounters,
    credential::{Credential, RecordSigner, VerifiedCredential},
    datagram::{Datagrams, Udp},
    endpoint::{BindConfig, Endpoint, Expect, Socket},
    error::NetError,
    grants::{Grants, Permission},
    identity::Identity,
    link::{Link, LinkState},
    loss::PathReport,
    peer::{ConnectionNumber, Peer},
    pool::Pool,
    reply::Responder,
    serve::{Handler, Incoming},
    settings::EndpointKeys,
    tls::{PemFile, newest_protocol},
};

#[cfg(test)]
pub(crate) mod tests;
