//! Authenticated encryption and replay protection for the UDP datagrams that cluster members exchange.
//!
//! Each datagram carries its sender's node ID, process ID and a counter. The encryption key is derived from the two IDs
//! and the nonce from the counter, so a nonce is never reused with the same key. The cluster's shared keys are held in
//! a [`Keyring`], a set whose replicas can be merged in any order.
//!
//! This module performs no I/O, generates no keys, reads no clock and does not interpret payloads. Any holder of a
//! shared key can impersonate any sender, so the member records inside datagrams are signed separately.

mod datagram;
mod keyring;
mod window;

#[cfg(test)]
mod tests;

pub use datagram::OVERHEAD;
pub use datagram::Opened;
pub use datagram::Opener;
pub use datagram::ProcessId;
pub use datagram::Refused;
pub use datagram::Sealer;
pub use keyring::Key;
pub use keyring::KeyEntry;
pub use keyring::KeyId;
pub use keyring::Keyring;
pub use keyring::KeyringError;

/// Deprecated alias for [`ProcessId`].
#[deprecated(note = "use `ProcessId`")]
pub type Boot = ProcessId;
