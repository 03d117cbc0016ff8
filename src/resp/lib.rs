//! The Redis protocol (RESP) listener, which translates Redis commands into requests to this node's coordinator.
//!
//! `parse` decodes commands, and `connection` admits and measures each of them and sends the replies in order.
//! `window` holds the commands in between, and lets those on one key share a proposal as a `series`. The meaning of a
//! command is defined in `dynamomini_commands`. This crate only decides where it runs.
//!
//! In an ordinary namespace, `dispatch` turns a command into reads, plain writes or an update at an owner of its key.
//! It makes those requests through `scope`, and uses `handlers` for commands that take several. In an atomic namespace,
//! `atomic` sends the whole command to the sequencer. `transaction` and `eval` prepare transactions and scripts for
//! both.
//!
//! This crate knows nothing about replicas: it is a client of [`dynamomini_node::LocalClient`].

mod access;
mod atomic;
mod atomic_request;
mod budget;
mod call;
mod client_list;
mod clients;
mod cluster;
mod config;
mod connection;
mod databases;
mod dispatch;
mod eval;
mod failover;
mod handlers;
mod info;
mod input;
mod late;
mod limitation;
pub mod limits;
mod listener;
mod logins;
mod measurements;
mod metered;
mod order;
mod output;
mod parse;
mod pubsub;
mod rate_limit;
mod routes;
mod running;
mod scope;
mod script_state;
mod sentinel;
mod sentinel_events;
mod series;
mod server;
mod session;
mod slowlog;
mod state;
mod stats;
mod subscriptions;
mod tls;
mod topology;
mod transaction;
mod users;
mod window;

pub use listener::{RedisError, RespListener, Security, StreamListener};
pub use order::PipelineOrder;
pub use script_state::{ScriptSettings, register_interpreter};
pub use server::{Settings, TransactionMode};
pub use subscriptions::GapPolicy;
pub use topology::Mode;
pub use users::{Users, UsersError};
