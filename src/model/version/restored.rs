//! Records that are restored from a backup, or that replace a lost record.
//!
//! Both kinds carry a mark in their causal context, under a reserved actor that no version uses. A mark therefore
//! survives every merge and reaches every replica.

use crate::keyspace::Keyspace;
use crate::limits;
use crate::types::{Epoch, NodeId};
use crate::version::context::Context;
use crate::version::dot::{Actor, Dot};
use crate::version::hlc::Stamp;
use crate::version::siblings::{Siblings, Version};

/// The count of this actor is the latest timestamp of any version that was restored after its garbage collection, or
/// from another cluster or keyspace.
const RESTORED: Actor = Actor { node: NodeId(0), epoch: Epoch(u64::MAX) };
/// The count of this actor is the time of the latest restore that has changed the key.
const RESTORED_AT: Actor = Actor { node: NodeId(0), epoch: Epoch(u64::MAX - 3) };
/// This actor marks a key of which a replica has lost its record.
const LOST: Actor = Actor { node: NodeId(0), epoch: Epoch(u64::MAX - 1) };

impl Siblings {
    /// Returns the placeholder for a lost record. It has no versions and supersedes none, so any intact copy of the
    /// record survives a merge with it.
    pub fn lost() -> Self {
        let mut context = Context::new();
        context.add(Dot { actor: LOST, counter: 1 });
        Self::from_context(context)
    }

    /// Checks whether this record descends from a [placeholder](Self::lost). A version that it lacks may then have been
    /// lost rather than deleted.
    pub fn may_lack_versions(&self) -> bool {
        self.context().count(LOST) > 0
    }

    /// Exempts the current versions from deduplication. Replicas remember the requests of deleted versions for longer
    /// than their tombstones, and would otherwise drop a restored version as a delayed duplicate. The versions also no
    /// longer count as overwrites that a read-modify-write has missed (see [`Self::visible_stamp`]).
    #[must_use]
    pub fn marked_as_restored(self) -> Self {
        let mut mark = Context::new();
        mark.add(Dot { actor: RESTORED, counter: self.latest_stamp().unwrap_or_default().0.max(1) });
        self.superseding(&mark)
    }

    /// Checks whether a version is exempt from deduplication. See [`Self::marked_as_restored`].
    pub fn is_restored(&self, version: &Version) -> bool {
        let latest = self.context().count(RESTORED);
        latest > 0 && version.stamp.0 <= latest
    }

    /// Records the time of a restore. The versions keep their old timestamps, so only this mark shows a watch that the key
    /// has changed. The mark is left out if the context would become too large to be restored.
    #[must_use]
    pub fn with_restore_time(self, stamp: Stamp) -> Self {
        // The other mark of a restore may need an entry too.
        if self.context().len() + 2 > limits::CONTEXT_ACTORS_MAX {
            return self;
        }
        let mut mark = Context::new();
        mark.add(Dot { actor: RESTORED_AT, counter: stamp.0.max(1) });
        self.superseding(&mark)
    }

    /// Returns the time of the latest restore that has changed the key. See [`Self::with_restore_time`].
    pub fn restored_at(&self) -> Option<Stamp> {
        let count = self.context().count(RESTORED_AT);
        (count > 0).then_some(Stamp(count))
    }

    /// Converts a record of the keyspace `from` for a merge into the keyspace `to`, another incarnation of the
    /// namespace. A proposal must have been [imported](Self::imported_from) first.
    ///
    /// A node uses the same actor in all keyspaces, and its dot covers all its earlier dots. A write to `to` would
    /// therefore supersede the writes to `from`, which it has never seen. The conversion changes the actors.
    /// The result does not depend on the keyspaces that a write has passed through, so newer backups still supersede
    /// older ones, and a write that returns to its first keyspace has its original dot.
    #[must_use]
    pub fn moved(self, from: &Keyspace, to: &Keyspace) -> Self {
        let mask = actor_mask(from) ^ actor_mask(to);
        let rename = |actor: Actor| match actor {
            Actor::REGISTER | Actor::ATOMIC | RESTORED | RESTORED_AT | LOST => actor,
            Actor { node, epoch } => Actor { node: NodeId(node.0 ^ mask), epoch },
        };

        let mut context = Context::new();
        for &(actor, counter) in self.context().entries() {
            context.add(Dot { actor: rename(actor), counter });
        }
        let mut versions = self.versions().to_vec();
        versions.iter_mut().for_each(|version| version.dot.actor = rename(version.dot.actor));
        versions.sort_by_key(|version| version.dot);
        Self::assemble(context, versions)
    }
}

/// Returns the bits that distinguish the actors of a keyspace. Stored records depend on the result, so it must not
/// change. Multiplying by an odd number gives each generation its own mask.
fn actor_mask(keyspace: &Keyspace) -> u64 {
    keyspace.number().wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::Namespace;
    use crate::version::{Ballot, NewValue, NewVersion, RequestId};

    fn keyspace(generation: u64) -> Keyspace {
        Keyspace::created(&Namespace::default(), generation)
    }

    /// Returns `base` after an overwrite whose counter and timestamp are `number`.
    fn put(base: &Siblings, number: u64) -> Siblings {
        let (request, value) = (RequestId { client: 1, sequence: number }, Some(Bytes::from(number.to_string())));
        let new = NewVersion { request, after: Vec::new(), stamp: Stamp(number), expires_at: None, value };
        let mut state = base.clone();
        state.put(base.context(), new, Actor { node: NodeId(7), epoch: Epoch(1) }, number - 1);
        state
    }

    fn merged_values(states: impl IntoIterator<Item = Siblings>) -> Vec<Bytes> {
        let mut merged = Siblings::new();
        states.into_iter().for_each(|state| merged.merge(&state));
        let mut values: Vec<Bytes> = merged.live(0).filter_map(|version| version.value.clone()).collect();
        values.sort();
        values
    }

    #[test]
    fn moved_record_keeps_its_own_history() {
        let first = put(&Siblings::new(), 1);
        let (second, unrelated) = (put(&first, 2), put(&Siblings::new(), 3));
        let direct = first.clone().moved(&keyspace(1), &keyspace(3));
        let indirect = second.moved(&keyspace(1), &keyspace(2)).moved(&keyspace(2), &keyspace(3));
        assert_eq!(direct.clone().moved(&keyspace(3), &keyspace(1)), first);
        assert_eq!(merged_values([direct, indirect, unrelated]), ["2", "3"]);
    }

    #[test]
    fn ballots_of_different_keyspaces_do_not_compete() {
        let imported = |number: u64| {
            let (value, requests) =
                (Some(Bytes::from(number.to_string())), vec![RequestId { client: 9, sequence: number }]);
            let new = NewValue { value, expires_at: None, requests, seen: Context::new(), is_overwrite: true };
            Siblings::new().propose(Ballot(number), new, 0).imported_from(5).moved(&keyspace(number), &keyspace(3))
        };
        assert_eq!(merged_values([imported(1), imported(2)]), ["1", "2"]);
    }

    #[test]
    fn latest_restore_time_survives_merges_and_moves() {
        let saved = put(&Siblings::new(), 1);
        assert_eq!(saved.restored_at(), None);
        let mut state = saved.clone().with_restore_time(Stamp(9));
        state.merge(&saved.with_restore_time(Stamp(5)));
        assert_eq!(put(&state, 2).moved(&keyspace(1), &keyspace(2)).restored_at(), Some(Stamp(9)));
        assert_eq!(merged_values([state]), ["1"]);
    }

    #[test]
    fn only_restored_versions_are_exempt_from_deduplication() {
        let restored = put(&Siblings::new(), 1).marked_as_restored();
        assert!(!restored.clone().forget_replaced(|_| true));
        assert!(put(&restored, 2).forget_replaced(|_| true));
    }
}
