//! The Redis protocol (RESP) listener, which translates Redis commands into requests to this node's coordinator.
//!
//! `parse` decodes commands, `reply` encodes replies, and `connection` sends the replies in the order of the commands.
//! `table` maps each command to its handler. The handlers that act on the connection are in `session`. The handlers
//! that access the store are in `commands`, and reach it through `scope`.
//!
//! Most commands are pure functions with the signatures in `update`, and `dispatch` runs them against the store. A
//! read-modify-write command or a transaction (see `transaction`) is encoded by `envelope` and sent to an owner of its
//! key. There, `interpreter` runs it on an in-memory copy of the key (see `workspace`). Scripts take the same path;
//! start reading at `script`. The commands of an atomic namespace all take a third path, which `atomic` describes.
//!
//! This module knows nothing about replicas: it is a client of [`crate::node::LocalClient`].

mod access;
mod args;
mod atomic;
mod atomic_request;
mod budget;
mod call;
mod cluster;
mod commands;
mod config;
mod connection;
mod databases;
mod decimal;
mod dispatch;
mod envelope;
mod eval;
mod failover;
mod info;
mod input;
mod interpreter;
mod late;
mod limitation;
pub mod limits;
mod listener;
mod lua;
mod measurements;
mod member_index;
mod metered;
mod order;
mod output;
mod parse;
mod pubsub;
mod rate_limit;
mod remedy;
mod reply;
mod scope;
mod script;
mod script_host;
mod sentinel;
mod sentinel_events;
mod server;
mod session;
mod slowlog;
mod state;
mod stats;
mod subcommands;
mod subscriptions;
mod table;
mod tls;
mod topology;
mod transaction;
mod unsupported;
mod update;
mod users;
mod workspace;

pub use interpreter::CommandInterpreter;
pub use listener::{RedisError, RespListener, StreamListener};
pub use lua::ScriptLimits;
pub use server::{Settings, TransactionMode};
pub use topology::Mode;
pub use users::{Users, UsersError};
