//! The cluster's gossip keys as a CRDT: additions, activations and removals merge to the same result in any order.
//!
//! The preferred encryption key depends only on the contents of the keyring. The `Sealer` decides when a node switches
//! to that key.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use dynamomini_model::types::Invalid;
use ring::digest;
use serde::{Deserialize, Serialize};

use crate::limits;

/// Domain separation label, so that a key ID differs from any other hash of the key.
const ID_LABEL: &[u8] = b"dynamomini gossip key id 1";

/// A secret of 32 random bytes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key(pub(crate) [u8; 32]);

impl Key {
    /// Creates a key from 32 bytes, which must be cryptographically random.
    pub fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the key's ID, a truncated hash of the key.
    pub fn id(&self) -> KeyId {
        let mut hash = digest::Context::new(&digest::SHA256);
        hash.update(ID_LABEL);
        hash.update(&self.0);
        let hash = hash.finish();
        let mut id = [0; 8];
        id.copy_from_slice(&hash.as_ref()[..8]);
        KeyId(id)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id())
    }
}

/// Identifies a key without revealing it. Formatted as 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyId(pub [u8; 8]);

impl KeyId {
    /// Returns the prefix that is sent in datagram headers.
    pub(crate) fn short(self) -> [u8; 4] {
        let [a, b, c, d, ..] = self.0;
        [a, b, c, d]
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_write(&self.0, f)
    }
}

impl FromStr for KeyId {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let id = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok());
        id.map(Self).ok_or_else(|| Invalid::new("key id", text, "16 hexadecimal digits"))
    }
}

/// The state of one key in the keyring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyEntry {
    /// The key, or `None` if it was removed and this entry is a tombstone.
    pub key: Option<Key>,
    /// Creation time, in milliseconds since the Unix epoch.
    pub made_ms: u64,
    /// Sequence number of the key's latest activation, or 0 if it was never activated. The key with the highest number
    /// is preferred.
    pub used: u64,
}

/// The gossip encryption keys of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyring(BTreeMap<KeyId, KeyEntry>);

/// The reason that a keyring change was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyringError {
    /// The key is not in the keyring.
    #[error("unknown key {0}: run `dynamomini cluster keys list` to see the keys")]
    Unknown(KeyId),
    /// The key was removed, and removal is permanent.
    #[error("key {0} was removed and cannot be restored: add a new key")]
    Removed(KeyId),
    /// The key is in use for encryption.
    #[error("key {0} is in use: switch to another key before removing it")]
    InUse(KeyId),
    /// The keyring is full.
    #[error("the keyring is full: it holds {max} keys, including removed ones", max = limits::KEYS_MAX)]
    Full,
    /// A key is stored under an ID that does not match it.
    #[error("the keyring is corrupt: key {0} does not match its ID")]
    IdMismatch(KeyId),
}

impl Keyring {
    /// Adds a key without activating it.
    ///
    /// # Errors
    /// Fails if the keyring is full or the key was previously removed.
    pub fn add(&mut self, key: Key, made_ms: u64) -> Result<KeyId, KeyringError> {
        let id = key.id();
        match self.0.get(&id) {
            Some(KeyEntry { key: None, .. }) => return Err(KeyringError::Removed(id)),
            Some(_) => return Ok(id),
            None if self.0.len() >= limits::KEYS_MAX => return Err(KeyringError::Full),
            None => {}
        }
        self.0.insert(id, KeyEntry { key: Some(key), made_ms, used: 0 });
        Ok(id)
    }

    /// Activates a key, making it the preferred key for encryption.
    ///
    /// # Errors
    /// Fails if the key is unknown or was removed.
    pub fn use_key(&mut self, id: KeyId) -> Result<(), KeyringError> {
        let latest = self.0.values().map(|entry| entry.used).max().unwrap_or(0);
        let preferred = self.preferred();
        let entry = self.0.get_mut(&id).ok_or(KeyringError::Unknown(id))?;
        if entry.key.is_none() {
            return Err(KeyringError::Removed(id));
        }
        if preferred != Some(id) {
            entry.used = latest.saturating_add(1);
        }
        Ok(())
    }

    /// Removes a key permanently, leaving a tombstone.
    ///
    /// # Errors
    /// Fails if the key is unknown or in use.
    pub fn remove(&mut self, id: KeyId) -> Result<(), KeyringError> {
        if self.preferred() == Some(id) {
            return Err(KeyringError::InUse(id));
        }
        self.0.get_mut(&id).ok_or(KeyringError::Unknown(id))?.key = None;
        Ok(())
    }

    /// Merges another keyring into this one, and returns whether anything changed.
    ///
    /// # Errors
    /// Fails without making changes if a key in `other` does not match its ID, or if the result would have too many
    /// keys.
    pub fn merge(&mut self, other: &Self) -> Result<bool, KeyringError> {
        if let Some((id, _)) = other.0.iter().find(|(id, entry)| entry.key.as_ref().is_some_and(|key| key.id() != **id))
        {
            return Err(KeyringError::IdMismatch(*id));
        }
        let new = other.0.keys().filter(|id| !self.0.contains_key(id)).count();
        if self.0.len() + new > limits::KEYS_MAX {
            return Err(KeyringError::Full);
        }
        let before = self.clone();
        for (id, theirs) in &other.0 {
            let ours = self.0.entry(*id).or_insert_with(|| theirs.clone());
            ours.made_ms = ours.made_ms.min(theirs.made_ms);
            ours.used = ours.used.max(theirs.used);
            if theirs.key.is_none() {
                ours.key = None;
            }
        }
        Ok(*self != before)
    }

    /// Returns the key that all nodes should encrypt with: the most recently activated key, or the oldest key if no key
    /// was ever activated. A node may start alone and generate its own key. Because the oldest key wins, that node
    /// switches to the cluster's older key when it joins.
    pub fn preferred(&self) -> Option<KeyId> {
        let usable = self.0.iter().filter(|(_, entry)| entry.key.is_some());
        usable.max_by_key(|(id, entry)| (entry.used, Reverse(entry.made_ms), **id)).map(|(id, _)| *id)
    }

    /// Iterates over all entries, including the tombstones of removed keys.
    pub fn entries(&self) -> impl Iterator<Item = (KeyId, &KeyEntry)> {
        self.0.iter().map(|(id, entry)| (*id, entry))
    }

    /// Returns the key with this ID, unless it is unknown or was removed.
    pub fn key(&self, id: KeyId) -> Option<&Key> {
        self.0.get(&id)?.key.as_ref()
    }

    /// Returns whether the keyring has no usable key.
    pub fn is_empty(&self) -> bool {
        self.0.values().all(|entry| entry.key.is_none())
    }

    /// Returns a digest that lets two nodes check whether their keyrings are equal.
    pub fn digest(&self) -> u64 {
        let bytes = postcard::to_stdvec(self).expect("a keyring always encodes into memory");
        let hash = digest::digest(&digest::SHA256, &bytes);
        let mut first = [0; 8];
        first.copy_from_slice(&hash.as_ref()[..8]);
        u64::from_le_bytes(first)
    }
}
