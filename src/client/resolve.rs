//! Client-side conflict resolution. A resolver changes only the result of a read, and writes nothing to the cluster.
//! The stored siblings remain until the application writes the key with the causal context of that read.

use std::collections::BTreeSet;
use std::fmt;

use bytes::{Bytes, BytesMut};

use crate::{Found, Sibling};

/// Merges or filters the siblings that a read returns. Install it with [`crate::Client::with_resolver`].
pub trait Resolve: fmt::Debug + Send + Sync + 'static {
    /// Resolves two or more siblings of `key`. The result should not depend on the order of `siblings`, so that all
    /// readers agree.
    fn resolve(&self, key: &[u8], siblings: Vec<Sibling>) -> Vec<Sibling>;

    /// Returns whether the result keeps the changes of all siblings. Only then is it safe to build on an old value, so
    /// only then does the client have [sloppy reads](crate::Client::with_sloppy_reads).
    fn merges(&self) -> bool {
        true
    }
}

/// Keeps all siblings, as clients without a resolver do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeepAll;

impl Resolve for KeepAll {
    fn resolve(&self, _key: &[u8], siblings: Vec<Sibling>) -> Vec<Sibling> {
        siblings
    }

    fn merges(&self) -> bool {
        false
    }
}

/// Keeps the sibling with the latest timestamp, according to the nodes' clocks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LastWriteWins;

impl Resolve for LastWriteWins {
    fn resolve(&self, _key: &[u8], siblings: Vec<Sibling>) -> Vec<Sibling> {
        siblings.into_iter().max_by_key(|sibling| (sibling.stamp, sibling.dot)).into_iter().collect()
    }

    fn merges(&self) -> bool {
        false
    }
}

/// Treats each value as a set of delimited members, and merges siblings by union. If one writer removes a member while
/// another writer concurrently writes a set that still has it, the member reappears. The shopping cart in the Dynamo
/// paper behaves in the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnionOfSets {
    /// The byte that separates members. Members must not contain it.
    pub separator: u8,
}

impl Default for UnionOfSets {
    fn default() -> Self {
        Self { separator: b'\n' }
    }
}

impl UnionOfSets {
    /// Splits a value into its members, skipping empty members.
    pub fn members(&self, value: &Bytes) -> BTreeSet<Bytes> {
        let parts = value.split(|byte| *byte == self.separator).filter(|member| !member.is_empty());
        parts.map(|member| value.slice_ref(member)).collect()
    }

    /// Encodes a set as a value, with the members in sorted order.
    pub fn value(&self, members: &BTreeSet<Bytes>) -> Bytes {
        let mut value = BytesMut::new();
        for member in members {
            if !value.is_empty() {
                value.extend_from_slice(&[self.separator]);
            }
            value.extend_from_slice(member);
        }
        value.freeze()
    }
}

impl Resolve for UnionOfSets {
    /// The merged sibling has the dot and timestamp of the latest write, and the latest expiry of all siblings.
    fn resolve(&self, _key: &[u8], siblings: Vec<Sibling>) -> Vec<Sibling> {
        let members = siblings.iter().flat_map(|sibling| self.members(&sibling.value)).collect();
        let expires_at = siblings.iter().map(|sibling| sibling.expires_at.unwrap_or(u64::MAX)).max();
        let last = siblings.into_iter().max_by_key(|sibling| (sibling.stamp, sibling.dot));
        let expires_at = expires_at.filter(|expiry| *expiry < u64::MAX);
        last.map(|last| Sibling { value: self.value(&members), expires_at, ..last }).into_iter().collect()
    }
}

/// Applies the resolver, if any, to a result with more than one sibling.
pub(crate) fn apply(resolver: Option<&dyn Resolve>, key: &[u8], mut found: Found) -> Found {
    if let Some(resolver) = resolver.filter(|_| found.siblings.len() > 1) {
        found.siblings = resolver.resolve(key, found.siblings);
    }
    found
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::{Epoch, NodeId};
    use dynamomini_model::version::{Actor, Dot, Stamp};

    use super::*;

    fn sibling(value: &'static str, counter: u64, expires_at: Option<u64>) -> Sibling {
        let dot = Dot { actor: Actor { node: NodeId(1), epoch: Epoch(1) }, counter };
        Sibling { value: Bytes::from_static(value.as_bytes()), expires_at, dot, stamp: Stamp::default() }
    }

    fn resolved(resolver: &impl Resolve, siblings: &[Sibling]) -> Vec<Sibling> {
        let forward = resolver.resolve(b"k", siblings.to_vec());
        let reversed = resolver.resolve(b"k", siblings.iter().rev().cloned().collect());
        if forward.len() == 1 {
            assert_eq!(forward, reversed, "the result depends on the order");
        }
        forward
    }

    #[test]
    fn built_in_resolvers() {
        let siblings = [sibling("milk\napples", 1, Some(7)), sibling("milk\npears\n", 2, Some(5))];
        assert_eq!(resolved(&KeepAll, &siblings), siblings);
        assert_eq!(resolved(&LastWriteWins, &siblings), siblings[1..]);
        let union = resolved(&UnionOfSets::default(), &siblings);
        assert_eq!(union[0].value, "apples\nmilk\npears");
        assert_eq!(union[0].expires_at, Some(7));
        let never_expiring = [siblings[0].clone(), sibling("x", 3, None)];
        assert_eq!(resolved(&UnionOfSets::default(), &never_expiring)[0].expires_at, None);
    }

    #[test]
    fn single_value_is_not_resolved() {
        let found = Found { siblings: vec![sibling("b\na", 1, None)], ..Found::default() };
        assert_eq!(apply(Some(&UnionOfSets::default()), b"k", found.clone()), found);
    }
}
