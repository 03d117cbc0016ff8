//! The prefix under which a namespace stores its keys.
//!
//! A namespace can be dropped and created again while a replica that is down still holds its old records. Each
//! incarnation of a namespace therefore stores its keys under its own prefix, called a keyspace. The new namespace
//! never sees the old records, even if they have not been deleted yet. Placement depends only on the namespace's name,
//! and on whether it has [key groups](crate::group). The keyspace records both, so the position of a stored key follows from
//! that key alone.
//!
//! These rules keep the incarnations apart:
//!
//! - Replicas reject a keyspace that was dropped or that they do not know yet. Dropped data therefore needs no
//!   tombstones, and an outdated coordinator gets no quorum from nodes that are up to date.
//! - Outdated members can form a quorum among themselves, so a name is reused only after all members but one have
//!   confirmed the drop.
//! - A delayed write could still reach the successor, so a coordinator rejects a write that was sent before it learned
//!   of the recreation.
//! - A new catalog raises the floor of a node's dot counters, so the causal contexts of a dropped namespace never cover
//!   writes to its successor.
//!
//! The catalog lists the last 1,024 drops. A node that misses more than that keeps their unreachable data until its
//! store is replaced.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Deserializer, Serialize};

use crate::types::Namespace;

/// Separates the namespace from its generation. No namespace name contains it.
const SEPARATOR: char = '.';
/// The number that is added to the generation of a keyspace with key groups. No layout version comes near it. Unlike a
/// suffix, a larger number is still a valid keyspace for the clients and backups of every release.
const GROUPS_OFFSET: u64 = 1_000_000_000;
/// The number of digits from which a generation includes [`GROUPS_OFFSET`].
const GROUPS_DIGITS: usize = GROUPS_OFFSET.ilog10() as usize + 1;

/// One incarnation of a namespace: `NAME` for a namespace from a configuration file, or `NAME.GENERATION` for a
/// namespace that was created at run time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct Keyspace(Arc<str>);

impl Keyspace {
    /// Returns the keyspace of a namespace from a configuration file.
    pub fn configured(namespace: &Namespace) -> Self {
        Self(namespace.as_str().into())
    }

    /// Returns the keyspace of a namespace that was created at run time. `generation` is the layout version that
    /// created the namespace, so the same generation is never used twice.
    pub fn created(namespace: &Namespace, generation: u64) -> Self {
        Self(format!("{namespace}{SEPARATOR}{generation}").into())
    }

    /// Like [`Self::created`], for a namespace with key groups.
    pub fn created_with_groups(namespace: &Namespace, generation: u64) -> Self {
        Self::created(namespace, GROUPS_OFFSET.saturating_add(generation))
    }

    /// Returns whether keys with the same hash tag have the same partition.
    pub fn has_groups(&self) -> bool {
        has_groups(&self.0)
    }

    /// Returns whether this is the keyspace of a namespace from a configuration file.
    pub fn is_configured(&self) -> bool {
        !self.0.contains(SEPARATOR)
    }

    /// Returns the layout version that created the namespace, or 0 for a namespace from a configuration file.
    pub fn generation(&self) -> u64 {
        self.number() % GROUPS_OFFSET
    }

    /// Returns the number after the name, or 0 if there is none.
    pub(crate) fn number(&self) -> u64 {
        self.0.split_once(SEPARATOR).and_then(|(_, generation)| generation.parse().ok()).unwrap_or(0)
    }

    /// Returns the name of the namespace.
    pub fn namespace(&self) -> &str {
        namespace_name(&self.0)
    }

    /// Returns the keyspace as it appears in stored keys.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the key under which a user's key is stored: the keyspace, a zero byte, and the key.
    pub fn key(&self, key: &[u8]) -> Bytes {
        prefixed_key(&self.0, key)
    }

    fn parse(text: &str) -> Option<Self> {
        let keyspace = match text.split_once(SEPARATOR) {
            Some((name, generation)) => Self::created(&Namespace::new(name).ok()?, generation.parse().ok()?),
            None => Self::configured(&Namespace::new(text).ok()?),
        };
        (keyspace.as_str() == text).then_some(keyspace)
    }
}

/// Returns the namespace name from a keyspace string, such as the prefix of a stored key.
pub fn namespace_name(keyspace: &str) -> &str {
    keyspace.bytes().position(|byte| char::from(byte) == SEPARATOR).map_or(keyspace, |end| &keyspace[..end])
}

/// Like [`Keyspace::has_groups`], for a keyspace string.
pub(crate) fn has_groups(keyspace: &str) -> bool {
    keyspace.len() > GROUPS_DIGITS && keyspace.len() - namespace_name(keyspace).len() > GROUPS_DIGITS
}

/// Joins a keyspace and a user's key with a zero byte.
pub(crate) fn prefixed_key(keyspace: &str, key: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(keyspace.len() + 1 + key.len());
    bytes.put_slice(keyspace.as_bytes());
    bytes.put_u8(0);
    bytes.put_slice(key);
    bytes.freeze()
}

impl Borrow<str> for Keyspace {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Keyspace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Keyspace {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let text = <std::borrow::Cow<'de, str>>::deserialize(from)?;
        Self::parse(&text).ok_or_else(|| serde::de::Error::custom("invalid keyspace"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hash::ClusterHash;
    use crate::types::Partitions;
    use crate::{limits, record};

    #[test]
    fn generations_share_a_position_but_not_a_key() {
        let hash = ClusterHash::new(&"demo".parse().unwrap());
        let orders = Namespace::new("orders").unwrap();
        let [configured, created] = [Keyspace::configured(&orders), Keyspace::created(&orders, 17)];
        assert_eq!(configured.key(b"a.b"), record::namespaced_key(&orders, b"a.b"));
        assert_eq!(created.key(b"a.b"), &b"orders.17\0a.b"[..]);
        assert_eq!([configured.generation(), created.generation()], [0, 17]);
        for keyspace in [configured, created] {
            let key = keyspace.key(b"a.b");
            assert_eq!(record::position(&hash, &key), Some(hash.position(&orders, b"a.b")));
            assert_eq!(record::keyspace_of(&key), Some(keyspace.as_str()));
            assert_eq!(record::split_namespaced_key(&key), Some((orders.clone(), Bytes::from_static(b"a.b"))));
        }
    }

    #[test]
    fn only_a_keyspace_with_groups_follows_tags() {
        let hash = ClusterHash::new(&"demo".parse().unwrap());
        let orders = Namespace::new("a-long-name-with-1234567890").unwrap();
        let grouped = Keyspace::created_with_groups(&orders, 17);
        assert_eq!(Keyspace::parse(grouped.as_str()), Some(grouped.clone()));
        assert_eq!(grouped.generation(), 17);

        let finest = Partitions::new(limits::PARTITIONS_MAX).unwrap();
        let position = |keyspace: &Keyspace, key: &[u8]| record::position(&hash, &keyspace.key(key)).unwrap();
        let [first, second] = [b"order:{ann}:1", b"basket:{ann}!"].map(|key| position(&grouped, key));
        assert_eq!(finest.of(first), finest.of(second));
        assert_ne!(first, second, "a causal context must still identify its key");
        assert_eq!(position(&grouped, b"plain"), hash.position(&orders, b"plain"));

        for keyspace in [Keyspace::configured(&orders), Keyspace::created(&orders, GROUPS_OFFSET - 1)] {
            assert!(!keyspace.has_groups());
            assert_eq!(position(&keyspace, b"{ann}:1"), hash.position(&orders, b"{ann}:1"));
        }
    }

    #[test]
    fn only_canonical_keyspaces_are_decoded() {
        let longest = Keyspace::created(&Namespace::new("n".repeat(limits::NAMESPACE_NAME_MAX)).unwrap(), u64::MAX);
        assert_eq!(longest.as_str().len(), limits::KEYSPACE_MAX);
        assert_eq!(Keyspace::parse(longest.as_str()), Some(longest));
        for invalid in ["", ".1", "a.", "a.01", "a.+1", "a.1.2", "A", "a\0b"] {
            assert_eq!(Keyspace::parse(invalid), None, "{invalid:?}");
        }
    }
}
