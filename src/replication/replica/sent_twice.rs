//! What the storage remembers of requests that were sent twice: that they were, and that they were replaced.
//!
//! A copy of such a request may lie on the disk of a node that is away, for days. So its name is kept as a tombstone
//! is: neither its age nor the number of others removes it, only the proof that no copy is left (`repair::names`). Why
//! that is enough says [`replaced`](crate::replication::replica::replaced).
//!
//! The names of one batch are one entry of the storage, under a rising number. All of them are in memory, too.

// Nothing here is ever walked through, so the order does not matter.
#![expect(clippy::disallowed_types, reason = "its order is never seen")]

use std::collections::{HashSet, VecDeque};

use crate::common::limits;
use crate::model::hash::{AlreadyHashed, ClusterHash};
use crate::model::types::NodeId;
use crate::model::version::RequestId;
use crate::replication::replica::system;
use crate::replication::replica::walk::Walk;
use crate::storage::{Engine, Mutation, StorageKey, StoreError};

/// Entries that one batch stores or removes at most.
pub(crate) const MUTATIONS_MAX: usize = 128;

/// The name of a request for a key. Where it is remembered, the request was replaced.
pub(crate) type Name = u128;

pub(crate) type Names = HashSet<Name, AlreadyHashed>;

/// The name under which a request for this key is remembered.
pub(crate) fn name(hash: &ClusterHash, storage_key: &StorageKey, request: RequestId) -> Name {
    let RequestId { client, sequence } = request.plain();
    hash.write(&storage_key.key, client, sequence)
}

/// What is remembered of a request that was sent twice and is not replaced yet. Names are hashes, so this is nobody's.
pub(crate) fn notice(name: Name) -> Name {
    !name
}

/// What is remembered of a key whose record was damaged here: what replaced its requests may have gone with it. No
/// request has this name, since those that are hashed are plain.
pub(crate) fn damage(hash: &ClusterHash, storage_key: &StorageKey) -> Name {
    hash.write(&storage_key.key, u64::MAX, u64::MAX)
}

/// The stored names and notices.
#[derive(Debug, Default)]
pub(crate) struct SentTwice {
    names: Names,
    /// By number, the earliest first.
    entries: VecDeque<(u64, Vec<Name>)>,
    /// The number of the next entry.
    next: u64,
    /// No copy is left of the requests in entries below this number.
    needed_from: u64,
    /// Where the storage has gaps, what ends each entry that was stored since they are known.
    after_gaps: Option<Name>,
}

/// What one batch changes.
#[derive(Debug, Default)]
pub(crate) struct Update {
    added: Vec<Name>,
    /// How many of the earliest entries go.
    removed: usize,
}

impl SentTwice {
    pub(crate) async fn read(engine: &Engine, hash: &ClusterHash, node: NodeId) -> Result<Self, StoreError> {
        let after_gaps = engine.gaps().map(|gaps| hash.write(&[], u64::MAX, gaps));
        let mut names = Self { after_gaps, ..Self::default() };
        let mut walk = Walk::system(engine, &system::sent_twice_prefix(node), limits::SCAN_PAGE_MAX);
        while let Some(page) = walk.next().await? {
            page.iter().for_each(|(key, value)| names.load(hash, key, value));
        }
        Ok(names)
    }

    /// Takes in an entry that was found in the storage, behind all others.
    pub(crate) fn load(&mut self, hash: &ClusterHash, key: &[u8], value: &[u8]) {
        let Some(number) = system::sent_twice_number(key) else { return };
        // A damaged one keeps its place, so that its turn to go comes. Other owners have its names, too.
        let Some(mut names) = system::decode_names(hash, value) else { return self.add(number, Vec::new()) };

        if self.after_gaps.is_some() && names.pop() != self.after_gaps {
            // What replaced these requests may be among what is missing, and have been here only.
            self.add(number, Vec::new());
            return self.release(self.next);
        }
        self.add(number, names);
    }

    pub(crate) fn has(&self, name: Name) -> bool {
        self.names.contains(&name)
    }

    pub(crate) fn len(&self) -> usize {
        self.names.len()
    }

    /// How many keys of the storage they take.
    pub(crate) fn entries(&self) -> usize {
        self.entries.len()
    }

    /// A number above those of all entries, if any of them is still needed.
    pub(crate) fn needed_until(&self) -> Option<u64> {
        (self.next > self.needed_from).then_some(self.next)
    }

    /// Lets the next batches remove the entries below this number.
    pub(crate) fn release(&mut self, until: u64) {
        self.needed_from = until.min(self.next);
    }

    /// What adds those of these names that are new, and removes some that were released.
    pub(crate) fn update(&self, mut added: Vec<Name>) -> Update {
        added.sort_unstable();
        added.dedup();
        added.retain(|name| !self.has(*name));

        let released = self.entries.partition_point(|(number, _)| *number < self.needed_from);
        Update { added, removed: released.min(MUTATIONS_MAX - 1) }
    }

    pub(crate) fn mutations(&self, hash: &ClusterHash, node: NodeId, update: &Update) -> Vec<Mutation> {
        let remove = |(number, _): &(u64, _)| Mutation::Delete { slot: system::sent_twice_key(node, *number) };
        let add = (!update.added.is_empty()).then(|| Mutation::Put {
            slot: system::sent_twice_key(node, self.next),
            value: system::encode_names(hash, &[&update.added[..], self.after_gaps.as_slice()].concat()),
        });
        self.entries.iter().take(update.removed).map(remove).chain(add).collect()
    }

    /// The mutations of this update are stored now.
    pub(crate) fn commit(&mut self, update: Update) {
        for name in self.entries.drain(..update.removed).flat_map(|(_, names)| names) {
            self.names.remove(&name);
        }
        if !update.added.is_empty() {
            self.add(self.next, update.added);
        }
    }

    fn add(&mut self, number: u64, names: Vec<Name>) {
        self.names.extend(&names);
        self.entries.push_back((number, names));
        self.next = number.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::model::types::ClusterName;

    #[test]
    fn names_stay_whatever_their_number_until_they_are_released() {
        let hash = ClusterHash::new(&ClusterName::new("demo").unwrap());
        let name = |number| hash.write(b"key", 1, number);
        let mut stored = BTreeMap::new();
        let mut store = |names: &mut SentTwice, added: Vec<Name>| {
            let update = names.update(added);
            let mutations = names.mutations(&hash, NodeId(1), &update);
            assert!(mutations.len() <= MUTATIONS_MAX);
            for mutation in mutations {
                match mutation {
                    Mutation::Put { slot: storage_key, value } => assert!(stored.insert(storage_key, value).is_none()),
                    Mutation::Delete { slot: storage_key } => assert!(stored.remove(&storage_key).is_some()),
                }
            }
            names.commit(update);
        };

        let mut names = SentTwice::default();
        for first in (0..100_000).step_by(500) {
            store(&mut names, (first..first + 500).map(name).collect());
        }
        assert!((0..100_000).all(|number| names.has(name(number))));

        let until = names.needed_until().unwrap();
        store(&mut names, vec![name(100_000)]);
        names.release(until);
        store(&mut names, Vec::new());
        store(&mut names, Vec::new());
        assert!(names.len() == 1 && names.has(name(100_000)), "what came after the proof began stays");

        let mut read = SentTwice::default();
        stored.iter().for_each(|(storage_key, value)| read.load(&hash, &storage_key.key, value));
        assert_eq!(read.entries, names.entries);
    }
}
