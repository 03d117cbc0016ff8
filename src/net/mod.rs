//! Moves frames between processes over mutually authenticated QUIC, for nodes and clients alike.
//!
//! A request and its reply are opaque bytes: nothing here knows a command. An `Endpoint` is one UDP socket; it serves
//! a `Handler` and makes `Connection`s; a `Link` keeps one connection to one node and makes it again when it is
//! lost; a `Pool` holds the links of a process. The links of two nodes share a connection (`duplex`). Who a peer is
//! comes from its certificate (`Identity`); what it may do is for the handler to decide.

#[doc(hidden)]
pub mod census;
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
pub mod peer;
#[doc(hidden)]
pub mod settings;
#[doc(hidden)]
pub mod tls;

mod bulk;
mod chain;
mod congestion;
mod duplex;
mod established;
mod frame;
mod keepalive;
mod lane;
mod pack;
pub(crate) mod pem;
mod pending;
mod policer;
mod record_key;
mod reply;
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

pub use link::LinkSettings;
pub use settings::TransportSettings;
pub use tls::TlsError;
pub use tls::TlsFiles;
pub use tls::TlsMaterial;

// For nodes and simulations.
#[doc(hidden)]
pub use self::{
    census::PartyCount,
    chain::ChainLink,
    connection::Connection,
    counters::NetCounters,
    credential::{Credential, CredentialError, RecordSigner, Vouched},
    datagram::{Datagrams, Udp},
    endpoint::{BindConfig, Endpoint, Expect, Socket},
    error::NetError,
    grants::{Grants, Permission},
    identity::Identity,
    link::{Link, LinkState},
    peer::{ConnectionNumber, Peer},
    pool::Pool,
    reply::Responder,
    serve::{Handler, Incoming},
    settings::EndpointKeys,
    tls::{FIRST_PROTOCOL, PemFile, newest_protocol},
};

#[cfg(test)]
pub(crate) mod tests;
