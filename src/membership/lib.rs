//! A node's knowledge of the other members, and its means of reaching them. The crate has three parts:
//!
//! - **SWIM gossip** finds out which nodes exist and which of them are alive. Start with [`swim`], the failure detector,
//!   which is a pure state machine. [`seal`] encrypts its datagrams. [`members::gossip`] drives both on a UDP socket, and
//!   holds the vote on the time.
//! - **The peer RPC client**, [`members::peers`], keeps a connection to each member and sends typed requests.
//!   [`members::peer`] combines the states of the connection and of gossip to decide whether a member is usable.
//! - **The cluster view**, [`members::views`], publishes the current layout and catalog with the members' addresses.

pub mod limits;
pub mod members;
pub mod seal;
pub mod swim;

#[cfg(test)]
#[path = "../../tests/support/certs.rs"]
mod test_certs;
