//! Answers the query of an owner whose store was rolled back. That owner asks which of its versions have been
//! garbage-collected in the meantime.
//!
//! The *frontier* of a namespace in a partition is the latest stamp of any record that this node has collected there. A
//! record is collected only after all owners have synchronized their trees. At the time of the collection, this node
//! had therefore received every version with a stamp up to the frontier. If such a version is now neither stored here
//! nor covered by a stored context, all owners have collected it.
//!
//! A version with a stamp later than the frontier is never reported as collected, because it may be an acknowledged
//! write that other owners have lost. The frontier is kept in the store that it describes, so a rolled-back or wiped
//! store reports fewer versions, but never a wrong one. A store that has lost records to corruption may still have its
//! frontiers. The node deletes the frontiers at startup, and reports no versions while the loss marker exists.

use std::collections::BTreeMap;
use std::iter::successors;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use dynamomini_model::record;
use dynamomini_model::types::{PartitionId, Partitions};
use dynamomini_model::version::{Actor, Ballot, Dot, Siblings, Stamp};
use dynamomini_placement::view::ClusterView;
use dynamomini_storage::StorageKey;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::recovery::{DroppedReply, DroppedRequest};
use dynamomini_wire::sync::TreeId;

use crate::errors::storage_error;
use crate::locator::Owners;
use crate::{Replica, limits};

impl Replica {
    /// Reports no version as collected until [`Self::delete_frontiers`] has succeeded.
    pub fn ignore_frontiers(&self) {
        self.has_stale_frontiers.store(true, Ordering::Release);
    }

    /// Reports which of the requested versions were collected. This node must own the tree in `view`.
    pub async fn dropped(&self, view: &ClusterView, request: DroppedRequest) -> Result<DroppedReply, ServeError> {
        let DroppedRequest { partition, copies, keys } = request;
        self.locator.check_partition(partition)?;
        if keys.len() > limits::DROPPED_KEYS_MAX {
            let text = format!("{} keys in one message, the limit is {}", keys.len(), limits::DROPPED_KEYS_MAX);
            return Err(ServeError::Limit(text.into()));
        }

        let tree = TreeId { partition, copies };
        if !Owners::of(view, tree).read.contains(&self.node) {
            let text = format!("this node is not one of the {copies} owners of partition {partition}");
            return Err(ServeError::Invalid(text));
        }

        // If this store has lost records, respond with an empty result instead of an error. An error would block the
        // caller from catching up, and this node's own repair may be waiting for the caller.
        if self.has_lost_records() || self.has_stale_frontiers.load(Ordering::Acquire) {
            return Ok(DroppedReply { frontier: Stamp::default(), dropped: vec![Vec::new(); keys.len()] });
        }

        let epoch = self.epoch();
        let frontiers = self.frontiers_in(view, tree).await?;
        let storage_key = |key: &[u8]| self.locator.storage_key_in(partition, Bytes::copy_from_slice(key));
        let storage_keys: Option<Vec<StorageKey>> = keys.iter().map(|(key, _)| storage_key(key)).collect();
        let storage_keys =
            storage_keys.ok_or_else(|| ServeError::Invalid(format!("some keys are not in partition {partition}")))?;

        // The frontiers must be read before the records. If a record is collected between the two reads, the second
        // read does not find it. But the record's stamp is later than the frontier from the first read, so the record
        // is not reported.
        let records = self.fetch(storage_keys.clone()).await?;
        let local = storage_keys.iter().zip(records).map(|(storage_key, record)| match record {
            None => Some(Siblings::new()),
            Some(record) => record::decode(self.locator.hash(), &storage_key.key, &record).ok(),
        });

        let frontier_of =
            |key: &[u8]| record::keyspace_of(key).and_then(|name| frontiers.get(name)).copied().unwrap_or_default();
        let dropped =
            keys.iter().zip(local).map(|((key, versions), local)| dropped(versions, local.as_ref(), frontier_of(key)));
        let dropped = dropped.collect();
        let frontier = frontiers.values().copied().max().unwrap_or_default();

        if self.epoch() != epoch {
            return Err(ServeError::Unavailable("the storage epoch changed".into()));
        }
        Ok(DroppedReply { frontier, dropped })
    }

    /// Returns the frontier of each keyspace in a tree.
    async fn frontiers_in(&self, view: &ClusterView, tree: TreeId) -> Result<BTreeMap<String, Stamp>, ServeError> {
        let in_tree = view.keyspaces().filter(|(_, copies)| *copies == tree.copies);
        let names = in_tree.map(|(keyspace, _)| keyspace.to_string());
        let partitions = names.flat_map(|name| {
            let ancestors = lineage(tree.partition, self.locator.buckets());
            ancestors.map(move |partition| (name.clone(), partition))
        });
        self.frontiers(partitions.collect()).await.map_err(|error| storage_error(&error))
    }
}

/// Returns the partition and all partitions that it was split from. The frontier of a partition that was split still
/// applies to the resulting partitions.
fn lineage(partition: PartitionId, initial: Partitions) -> impl Iterator<Item = PartitionId> {
    let split_from =
        move |partition: &PartitionId| Some(partition.parent()).filter(|parent| initial.containing(*parent).is_some());
    successors(Some(partition), split_from)
}

/// Returns those of `versions` that were garbage collected, judging by this owner's record. If the record is unreadable
/// (`local` is `None`) or was lost, no version is reported.
fn dropped(versions: &[(Dot, Stamp)], local: Option<&Siblings>, frontier: Stamp) -> Vec<Dot> {
    let Some(local) = local.filter(|local| !local.may_lack_versions()) else { return Vec::new() };
    // A consensus value that is proposed again keeps its stamp but gets a new ballot, and hence a new dot. A proposal's
    // dot may therefore be unknown here although the proposal was not collected. If the local record has any ballot,
    // report none of the key's proposals as collected.
    let is_known =
        |dot: Dot| local.context().covers(dot) || dot.actor == Actor::REGISTER && local.ballot() > Ballot::NONE;
    let is_collected = |(dot, stamp): &&(Dot, Stamp)| *stamp <= frontier && !is_known(*dot);
    versions.iter().filter(is_collected).map(|(dot, _)| *dot).collect()
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::{Epoch, NodeId};
    use dynamomini_model::version::Context;

    use super::*;

    #[test]
    fn lineage_includes_partitions_before_splits() {
        let initial = Partitions::new(16).unwrap();
        let part = PartitionId(4 * initial.nth(5).0 + 3);
        let all: Vec<PartitionId> = lineage(part, initial).collect();
        assert_eq!(all, [part, part.parent(), initial.nth(5)]);
        assert_eq!(lineage(initial.nth(5), initial).count(), 1);
    }

    #[test]
    fn only_unknown_versions_behind_the_frontier_were_collected() {
        let dot = |counter| Dot { actor: Actor { node: NodeId(1), epoch: Epoch(2) }, counter };
        let mut context = Context::new();
        context.add(dot(1));
        let local = Siblings::from_context(context);
        let versions = [(dot(1), Stamp(3)), (dot(2), Stamp(5)), (dot(3), Stamp(6))];
        assert_eq!(dropped(&versions, Some(&local), Stamp(5)), [dot(2)]);
        assert_eq!(dropped(&versions, Some(&Siblings::new()), Stamp(9)), [dot(1), dot(2), dot(3)]);
        assert_eq!(dropped(&versions, Some(&Siblings::new()), Stamp(0)), []);
        assert_eq!(
            dropped(&versions, None, Stamp(9)),
            [],
            "no version may be reported as collected if the local record is unreadable"
        );
    }
}
