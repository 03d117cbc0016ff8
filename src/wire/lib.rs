//! The messages that nodes and clients exchange, and their encoding.
//!
//! Start with [`rpc`], which lists every request and reply. The other modules define the payloads of one subsystem each
//! and do not import `rpc`. [`normalize`] maps the variants of each operation to one form.
//!
//! # Adding a message
//!
//! 1. Add a variant **at the end** of `Request` and `Reply` in `src/wire/rpc.rs`, because the encoding is positional.
//!    Add its bytes to `src/wire/golden.rs`.
//! 2. Describe the request in `src/wire/properties.rs`: the first protocol that has it, its kind for metrics and logs,
//!    who may send it, its cost, and whether it writes records. If it has keys, add it to `Request::namespace`. Add its
//!    reply to `Reply::error`.
//! 3. If the newest protocol in `transport::tls::ALPN` is already released, add a new one.
//! 4. Handle the request in `src/node/serve/dispatch.rs`, and check its grants in `src/node/rights.rs`. A request for
//!    administrators is audited automatically; describe it in `src/node/audit.rs`.
//! 5. Send it from the client or from a node. Sending fails if the peer's protocol is too old, so check
//!    `PeerSnapshot::protocol` first if the feature has a fallback.
//!
//! The report of a node is encoded with field names (`src/wire/named.rs`), so it can gain any field that has a default.
//! Wrap a new administrative message in the same way. To add a field to another released message, follow
//! `src/wire/fields.rs`: only a field on the request path needs a tag.

pub mod atomic;
pub mod backup;
pub mod blob;
pub mod catalog;
pub mod changes;
pub mod client_list;
pub mod command;
pub mod consensus;
mod data;
pub mod direct;
pub mod election;
pub mod error;
mod error_code;
mod error_phrases;
pub mod examine;
pub mod fields;
pub mod gc;
#[cfg(test)]
mod golden;
pub mod gossip;
pub mod hints;
pub mod layout;
pub mod load;
pub mod modify;
pub mod named;
pub mod normalize;
pub mod properties;
pub mod pubsub;
pub mod range;
pub mod recovery;
pub mod relay;
mod replica;
pub mod rpc;
pub mod script;
pub mod status;
pub mod sync;
pub mod tasks;
pub mod transact;
