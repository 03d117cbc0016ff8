//! The subscriptions of this node's connections.
//!
//! The `registry` maps channels and patterns to the `mailbox` of each `subscriber`, from which its connection sends the
//! messages.

mod mailbox;
mod registry;
mod subscriber;

pub(super) use registry::{Registry, Topic};
pub(super) use subscriber::Subscriber;
