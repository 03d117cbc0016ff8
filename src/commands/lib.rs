//! The meaning of Redis commands, transactions and scripts. This crate knows no sockets, nodes or quorums.
//!
//! Start with [`table`], which has one row for each command. A row names the command's function in [`types`], which has
//! one of the signatures in [`update`]. The [`executor`] runs that function against a [`storage`], which is either one
//! key of an ordinary namespace or the draft of an atomic one. `transaction` and `series` run sequences of
//! commands, and `script_host` connects a [`lua`] script to the executor. `events` derives keyspace events
//! from the writes of a command. `modify` runs the increments and expiry changes of native clients.
//!
//! A listener encodes its commands as an [`envelope`], and the [`interpreter`] of the node that has the keys decodes
//! and runs them.

pub mod abbreviation;
pub mod access;
pub mod args;
pub mod command;
mod decimal;
pub mod envelope;
mod events;
pub mod executor;
pub mod interpreter;
pub mod limits;
pub mod lua;
mod member_index;
pub mod message;
mod modify;
pub mod remedy;
pub mod reply;
pub mod script;
mod script_host;
mod series;
pub mod sketch;
pub mod storage;
pub mod subcommands;
pub mod table;
#[cfg(test)]
mod tests;
mod transaction;
pub mod types;
pub mod unsupported;
pub mod update;
