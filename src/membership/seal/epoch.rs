//! Replaces the gossip keyring whenever a node is revoked, in such a way that the revoked node never learns a new key.
//!
//! The *epoch* of a keyring is the number of node revocations in the cluster catalog. It is unrelated to storage
//! epochs. Before a node enters an epoch, it disconnects all nodes that were revoked up to that epoch. It then discards
//! all of its keys, and merges only keyrings of the new epoch. A node that holds the keys of an epoch has therefore
//! already disconnected those revoked nodes. A member that has missed a revocation is still in an older epoch. It
//! cannot obtain the new keys and pass them to the revoked node, and it cannot reintroduce the old keys, which the
//! revoked node knows.

use std::sync::Arc;

use dynamomini_common::stored_fields::StoredFields;
use serde::{Serialize, Serializer};

use crate::seal::keyring::{Keyring, KeyringError};

/// A keyring and the epoch that it belongs to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EpochKeyring {
    /// The number of node revocations that a node must have applied before it may hold these keys.
    pub epoch: u64,
    /// The keys.
    pub ring: Arc<Keyring>,
}

/// In epoch 0, only the keyring is encoded. In later epochs, an empty keyring comes first, and the epoch and the real
/// keyring are [appended](StoredFields) to it.
impl Serialize for EpochKeyring {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.epoch {
            0 => self.ring.serialize(serializer),
            epoch => (Keyring::default(), epoch, &self.ring).serialize(serializer),
        }
    }
}

impl EpochKeyring {
    /// Encodes the keyring for a handshake.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("a keyring always encodes into memory")
    }

    /// Decodes a keyring from a handshake or a file.
    ///
    /// # Errors
    /// Fails if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, postcard::Error> {
        let mut fields = StoredFields::new(bytes);
        let first: Keyring = fields.required()?;
        let (epoch, ring) = fields.appended()?.unwrap_or((0, first));
        Ok(Self { epoch, ring: Arc::new(ring) })
    }

    /// Merges `other` if it has the same epoch as this keyring, and ignores it if the epochs differ. Returns whether
    /// anything changed.
    ///
    /// # Errors
    /// See [`Keyring::merge`].
    pub fn merge(&mut self, other: &Self) -> Result<bool, KeyringError> {
        if other.epoch == self.epoch { Arc::make_mut(&mut self.ring).merge(&other.ring) } else { Ok(false) }
    }

    /// Returns a digest that lets two nodes check whether their keyrings and epochs are equal.
    pub fn digest(&self) -> u64 {
        self.ring.digest().wrapping_add(self.epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seal::Key;

    fn keyring(epoch: u64, key: u8) -> EpochKeyring {
        let mut ring = Keyring::default();
        ring.add(Key::new([key; 32]), 0).unwrap();
        EpochKeyring { epoch, ring: Arc::new(ring) }
    }

    #[test]
    fn only_the_same_epoch_is_merged() {
        let mut local = keyring(1, 1);
        for other in [keyring(0, 2), keyring(2, 3)] {
            assert_eq!(local.merge(&other), Ok(false));
        }
        assert_eq!(local, keyring(1, 1));
        assert_eq!(local.merge(&keyring(1, 4)), Ok(true));
    }

    #[test]
    fn later_epochs_follow_an_empty_keyring() {
        for epoch in [0, 1, 300] {
            let keys = keyring(epoch, 1);
            assert_eq!(EpochKeyring::decode(&keys.encode()).unwrap(), keys);
            assert_eq!(postcard::from_bytes::<Keyring>(&keys.encode()).unwrap().is_empty(), epoch > 0);
        }
        assert_eq!(keyring(0, 1).encode(), postcard::to_stdvec(&keyring(0, 1).ring).unwrap());
    }
}
