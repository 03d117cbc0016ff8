//! The subscriptions of this node's connections.
//!
//! Each subscribed connection has a `subscriber`, which holds a `mailbox`: the queue of messages that the connection
//! has yet to send. The `registry` maps channels and patterns to those mailboxes, and `event_channels` relates keyspace
//! events to channels.

mod event_channels;
mod mailbox;
mod registry;
mod subscriber;

pub(super) use event_channels::{EVENT_PREFIXES, EventChannels, is_event_channel};
pub use registry::GapPolicy;
pub(super) use registry::{Registry, Topic};
pub(super) use subscriber::Subscriber;
