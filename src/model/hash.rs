//! Keyed SipHash functions for the positions of keys in the hash space, record checksums, node IDs and hash trees. No
//! other module holds the secret keys of hash functions.
//!
//! The hash key is derived from the cluster name. A client can therefore compute positions before it connects. Someone
//! who does not know the name cannot craft colliding keys. Each purpose uses a different variant of the hash key
//! (domain separation), so the same input gives unrelated hashes for different purposes.

use std::hash::{BuildHasherDefault, Hasher};

use siphasher::sip::SipHasher13;
use siphasher::sip128::{Hasher128, SipHasher13 as SipHasher13x128};

use crate::group::hash_tag;
use crate::types::{ClusterName, Namespace, NodeId, NodeName};
use crate::{keyspace, limits};

/// The SipHash key that derives a cluster's key from its name. The value is arbitrary but must never change.
const ROOT_KEY: (u64, u64) = (0x6479_6e61_6d6f_6d69, 0x6e69_2d72_6f6f_7431);
/// The bits of a position that all keys of a group share. Stored records depend on them, so they must never change.
const GROUP_BITS: u64 = 0xffff << 48;
const _: () = assert!(limits::PARTITIONS_MAX.ilog2() <= GROUP_BITS.count_ones(), "a split must not divide a group");

#[derive(Clone, Copy)]
#[repr(u8)]
enum Domain {
    Position = 1,
    Checksum = 2,
    Placement = 3,
    Cluster = 4,
    View = 5,
    TreeKey = 6,
    TreeItem = 7,
    Write = 8,
}

/// The keyed hashes of one cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterHash {
    key: (u64, u64),
}

impl ClusterHash {
    /// Derives the key from the cluster's name.
    pub fn new(cluster: &ClusterName) -> Self {
        let mut hasher = SipHasher13x128::new_with_keys(ROOT_KEY.0, ROOT_KEY.1);
        hasher.write(cluster.as_str().as_bytes());
        let hash = hasher.finish128();
        Self { key: (hash.h1, hash.h2) }
    }

    /// Returns the ID of the node with this name. The ID is independent of the cluster, so tools need only the name.
    pub fn node_id(name: &NodeName) -> NodeId {
        let mut hasher = SipHasher13::new_with_keys(ROOT_KEY.0, ROOT_KEY.1);
        hasher.write(name.as_str().as_bytes());
        NodeId(hasher.finish())
    }

    /// Returns the hash that orders the members of the large collection with this ID. It is the cursor of `HSCAN`, so
    /// it is never zero, and fits into the 53 bits that a JavaScript client can represent.
    pub fn member_order(collection: u64, name: &[u8]) -> u64 {
        let mut hasher = SipHasher13::new_with_keys(ROOT_KEY.0, collection);
        hasher.write(name);
        (hasher.finish() >> 11).max(1)
    }

    /// Returns an identifier of a key that differs for every `salt`. Two identifiers collide with probability 2^-128.
    pub fn key_fingerprint(salt: u64, key: &[u8]) -> [u64; 2] {
        let mut hasher = SipHasher13x128::new_with_keys(ROOT_KEY.0, salt);
        hasher.write(key);
        let hash = hasher.finish128();
        [hash.h1, hash.h2]
    }

    /// Returns the position of a key in the hash space, in a namespace without key groups.
    pub fn position(&self, namespace: &Namespace, key: &[u8]) -> u64 {
        self.position_of(namespace.as_str(), key, None)
    }

    /// Returns the position of a key in a keyspace.
    pub fn position_in(&self, keyspace: &str, key: &[u8]) -> u64 {
        let group = if keyspace::has_groups(keyspace) { hash_tag(key) } else { None };
        self.position_of(keyspace::namespace_name(keyspace), key, group)
    }

    /// Returns the position of a key that may belong to a group. The group decides the bits that select a partition. The
    /// other bits still come from the key, because contexts and summaries identify a key by its position.
    pub fn position_of(&self, namespace: &str, key: &[u8], group: Option<&[u8]>) -> u64 {
        let position = self.parts(Domain::Position, &[namespace.as_bytes(), key]);
        let Some(group) = group else { return position };
        self.parts(Domain::Position, &[namespace.as_bytes(), group]) & GROUP_BITS | position & !GROUP_BITS
    }

    /// Returns the checksum of a record body. It also covers the namespaced key, so that a record stored under the
    /// wrong key is detected as corrupt.
    pub fn checksum(&self, namespaced_key: &[u8], body: &[u8]) -> u64 {
        self.parts(Domain::Checksum, &[namespaced_key, body])
    }

    /// Returns an independent pseudorandom number for each (partition, node, salt), for use in placement.
    pub fn placement(&self, partition: u32, node: NodeId, salt: u32) -> u64 {
        let mut hasher = self.hasher(Domain::Placement);
        hasher.write(&partition.to_le_bytes());
        write_number(&mut hasher, node.0);
        hasher.write(&salt.to_le_bytes());
        hasher.finish()
    }

    /// Returns a compact identifier of the cluster, which is used to recognize members of other clusters.
    pub fn cluster_id(&self) -> u64 {
        self.hasher(Domain::Cluster).finish()
    }

    /// Returns the digest of a cluster description, which two peers compare to detect differing views.
    pub fn view(&self, description: &[u8]) -> u64 {
        self.parts(Domain::View, &[description])
    }

    /// Returns the hash that selects a stored key's leaf in a hash tree. It is independent of the key's position.
    pub fn tree_key(&self, namespaced_key: &[u8]) -> u64 {
        self.parts(Domain::TreeKey, &[namespaced_key])
    }

    /// Returns the value that a record adds to the sum in its hash tree leaf. `tree_key` is the result of
    /// [`ClusterHash::tree_key`] for the record's key, and `digest` is the record's digest. The sums for two different
    /// sets of records collide with probability 2^-128.
    pub fn tree_item(&self, tree_key: u64, digest: u64) -> u128 {
        let mut hasher = SipHasher13x128::new_with_keys(self.key.0 ^ (Domain::TreeItem as u64), self.key.1);
        write_number(&mut hasher, tree_key);
        write_number(&mut hasher, digest);
        hasher.finish128().as_u128()
    }

    /// Returns an identifier for one client's write to one key. Two identifiers collide with probability 2^-128.
    pub fn request_fingerprint(&self, namespaced_key: &[u8], client: u64, sequence: u64) -> u128 {
        let mut hasher = SipHasher13x128::new_with_keys(self.key.0 ^ (Domain::Write as u64), self.key.1);
        write_number(&mut hasher, client);
        write_number(&mut hasher, sequence);
        hasher.write(namespaced_key);
        hasher.finish128().as_u128()
    }

    fn hasher(&self, domain: Domain) -> SipHasher13 {
        SipHasher13::new_with_keys(self.key.0 ^ (domain as u64), self.key.1)
    }

    /// Hashes each part with a length prefix, so that the boundaries between parts affect the result.
    fn parts(&self, domain: Domain, parts: &[&[u8]]) -> u64 {
        let mut hasher = self.hasher(domain);
        for part in parts {
            write_number(&mut hasher, part.len() as u64);
            hasher.write(part);
        }
        hasher.finish()
    }
}

/// A hasher builder for hash tables whose keys are already hashes.
pub type AlreadyHashed = BuildHasherDefault<IdentityHasher>;

/// An identity hasher: it uses a `u64`, or the high half of a `u128`, directly as the hash.
#[derive(Debug, Default)]
pub struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.0 = self.0.rotate_left(8) ^ u64::from(*byte));
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    fn write_u128(&mut self, hash: u128) {
        self.0 = (hash >> 64) as u64;
    }
}

/// Hashes the little-endian bytes of a number. This is faster than hashing them as a slice.
fn write_number(hasher: &mut impl Hasher, number: u64) {
    hasher.write_u64(number.to_le());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(name: &str) -> ClusterHash {
        ClusterHash::new(&ClusterName::new(name).unwrap())
    }

    #[test]
    fn hashes_are_stable() {
        let hash = hash("demo");
        let got = [
            hash.position(&Namespace::default(), b"key"),
            hash.checksum(b"key", b"body"),
            hash.placement(1, NodeId(2), 3),
            ClusterHash::node_id(&NodeName::new("n1").unwrap()).0,
            hash.tree_key(b"key"),
        ];
        assert_eq!(got, PINNED, "{got:#x?}");

        let grouped = hash.position_in("default.1000000001", b"a{key}");
        let alone = hash.position(&Namespace::default(), b"a{key}");
        assert_eq!((grouped >> 48, grouped << 16), (PINNED[0] >> 48, alone << 16));
    }

    const PINNED: [u64; 5] = [
        0x48da_457a_074e_06ea,
        0x71be_cc5f_42fb_478f,
        0x2dd2_0241_d61d_2ea9,
        0x6a20_6243_5a2d_75a3,
        0x03a9_3ffa_1edf_ad90,
    ];

    #[test]
    fn clusters_and_part_boundaries_change_the_hash() {
        let (a, b) = (hash("a"), hash("b"));
        let ns = Namespace::default();
        assert_ne!(a.position(&ns, b"k"), b.position(&ns, b"k"));
        assert_ne!(a.checksum(b"ab", b"c"), a.checksum(b"a", b"bc"));
        assert_ne!(a.position(&Namespace::new("xa").unwrap(), b"b"), a.position(&Namespace::new("x").unwrap(), b"ab"));
    }
}
