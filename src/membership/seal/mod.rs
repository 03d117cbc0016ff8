//! Authenticated encryption and replay protection for the UDP datagrams that cluster members exchange.
//!
//! Each datagram carries its sender's node ID, process ID and a counter. The encryption key is derived from the two IDs
//! and the nonce from the counter, so a nonce is never reused with the same key. The cluster's shared keys are held in
//! a [`Keyring`], a set whose replicas can be merged in any order.
//!
//! This module performs no I/O, generates no keys, reads no clock and does not interpret payloads. Any holder of a
//! shared key can impersonate any sender, so the member records inside datagrams are signed separately.

mod datagram;
mod epoch;
mod keyring;
mod window;

#[cfg(test)]
mod tests;

pub use datagram::{DropReason, OVERHEAD, Opened, Opener, ProcessId, Sealer};
pub use epoch::EpochKeyring;
pub use keyring::{Key, KeyEntry, KeyId, Keyring, KeyringError};
