//! The subscriptions of this node's connections.
//!
//! Each subscribed connection has a `subscriber`, which holds a `mailbox`: the queue of messages that the connection
//! has yet to send. The `registry` maps channels and patterns to those mailboxes.

mod mailbox;
mod registry;
mod subscriber;

pub(super) use registry::{Registry, Topic};
pub(super) use subscriber::Subscriber;
