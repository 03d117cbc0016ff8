//! Cluster membership, connections to peers, and the local view of the cluster.
//!
//! - `gossip` discovers members and tracks their health.
//! - `peers` maintains connections and sends requests.
//! - `peer` decides whether a member is currently usable.
//! - `views` holds the resulting cluster view.
//!
//! This module does not interpret the data that requests carry, such as stored records.

mod call_recorder;
pub mod expiring_flag;
mod failures;
pub mod gossip;
pub mod keys;
pub mod outages;
pub mod pauses;
pub mod peer;
pub mod peers;
mod quarantine;
pub mod views;

pub use call_recorder::RecordedCall;
