//! The messages that nodes and clients exchange, and their encoding.

pub mod about;
pub mod backup;
pub mod blob;
pub mod changes;
pub mod command;
pub mod consensus;
pub mod examine;
#[cfg(test)]
mod golden;
pub mod gossip;
pub mod hints;
pub mod layout;
pub mod reap;
pub mod recovery;
pub mod rpc;
pub mod status;
pub mod sync;
pub mod tasks;
