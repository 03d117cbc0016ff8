//! The messages that nodes and clients exchange, and their encoding.
//!
//! Start with [`rpc`], which lists every request and reply. The other modules define the payloads of one subsystem each
//! and do not import `rpc`. [`normalize`] maps the variants of each operation to one form.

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
