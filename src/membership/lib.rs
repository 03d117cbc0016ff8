//! Membership by SWIM gossip: tracks which nodes are in the cluster and which of them are alive.
//!
//! Start with [`swim`], the failure detector, which is a pure state machine. [`seal`] encrypts its datagrams.
//! [`members`] drives both on a UDP socket and manages the connections to peers.

pub mod limits;
pub mod members;
pub mod seal;
pub mod swim;

#[cfg(test)]
#[path = "../../tests/support/certs.rs"]
mod test_certs;
