//! The node as a Redis server: a listener for clients of Redis's protocol, whose commands go to this node's
//! coordinator.
//!
//! `parse` reads commands and `reply` writes answers; `connection` keeps them in order; `table` says who carries a
//! command out: `session` what concerns the connection, `commands` what needs the store, which they reach through
//! `ask`. Nothing here knows replicas or other nodes: to the node these are clients as any other
//! ([`crate::node::Local`]).

mod ask;
mod cluster;
mod commands;
mod connection;
mod decimal;
mod listener;
mod parse;
mod refusals;
mod reply;
mod room;
mod server;
mod session;
mod standing;
mod table;
mod tls;
mod transaction;
mod users;
mod words;

pub use listener::Redis;
pub use listener::RedisError;
pub use listener::StreamListener;
pub use server::Settings;
pub use users::Users;
pub use users::UsersError;
