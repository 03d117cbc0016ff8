//! What was dropped in a tree, said to an owner whose storage went back and may hold it still.
//!
//! The proof: the *frontier* of a namespace in a partition is the latest stamp of anything that this node dropped in
//! it. Before a purge, this node has synchronized the tree with all owners, at a time later than that stamp (see
//! `repair::gc`). It therefore had every version with a stamp up to the frontier that any owner had. Such a
//! version that it has neither now, nor in the context of what it has, was dropped by all. Of a version with a later
//! stamp nothing is said: it may be an acknowledged write that others have lost. The frontier lies in the storage of
//! which it speaks, so a storage that went back itself, or lost everything, says less, and nothing wrong.

use std::collections::BTreeMap;
use std::iter::successors;

use bytes::Bytes;

use crate::common::limits;
use crate::model::record;
use crate::model::types::{PartitionId, Partitions};
use crate::model::version::{Actor, Ballot, Dot, Siblings, Stamp};
use crate::placement::view::ClusterView;
use crate::replication::replica::Replica;
use crate::replication::replica::errors::storage_error;
use crate::replication::replica::places::Owners;
use crate::storage::StorageKey;
use crate::wire::recovery::{DroppedReply, DroppedRequest};
use crate::wire::rpc::ServeError;
use crate::wire::sync::TreeId;

impl Replica {
    /// Says which of some versions were dropped, of a tree that this node owns in the given view.
    pub(crate) async fn dropped(
        &self,
        view: &ClusterView,
        request: DroppedRequest,
    ) -> Result<DroppedReply, ServeError> {
        let DroppedRequest { partition, copies, keys } = request;
        self.places.check_partition(partition)?;
        if keys.len() > limits::DROPPED_KEYS_MAX {
            let text = format!("{} keys in one message, the limit is {}", keys.len(), limits::DROPPED_KEYS_MAX);
            return Err(ServeError::Limit(text));
        }

        let tree = TreeId { partition, copies };
        if !Owners::of(view, tree).read.contains(&self.node) {
            let text = format!("this node does not own the {copies} copies of partition {partition}");
            return Err(ServeError::Invalid(text));
        }

        let epoch = self.epoch();
        let frontiers = self.frontiers_in(view, tree).await?;
        let storage_key = |key: &[u8]| self.places.storage_key_in(partition, Bytes::copy_from_slice(key));
        let storage_keys: Option<Vec<StorageKey>> = keys.iter().map(|(key, _)| storage_key(key)).collect();
        let storage_keys =
            storage_keys.ok_or_else(|| ServeError::Invalid(format!("some keys are not of partition {partition}")))?;

        // In this order: what is dropped between the two is not found, and not behind the frontier.
        let records = self.fetch(storage_keys.clone()).await?;
        let held = storage_keys.iter().zip(records).map(|(storage_key, record)| match record {
            None => Some(Siblings::new()),
            Some(record) => record::decode(self.places.hash(), &storage_key.key, &record).ok(),
        });

        let of =
            |key: &[u8]| record::namespace_of(key).and_then(|name| frontiers.get(name)).copied().unwrap_or_default();
        let dropped = keys.iter().zip(held).map(|((key, versions), held)| dropped(versions, held.as_ref(), of(key)));
        let dropped = dropped.collect();
        let frontier = frontiers.values().copied().max().unwrap_or_default();

        if self.epoch() != epoch {
            return Err(ServeError::Unavailable("the storage has begun another epoch".to_owned()));
        }
        Ok(DroppedReply { frontier, dropped })
    }

    /// The frontiers in a tree, by namespace.
    async fn frontiers_in(&self, view: &ClusterView, tree: TreeId) -> Result<BTreeMap<String, Stamp>, ServeError> {
        let in_tree = view.copies_of_each().filter(|(_, copies)| *copies == tree.copies);
        let names = in_tree.map(|(namespace, _)| namespace.to_string());
        let places = names.flat_map(|name| {
            let wholes = lineage(tree.partition, self.places.buckets());
            wholes.map(move |partition| (name.clone(), partition))
        });
        self.frontiers(places.collect()).await.map_err(|error| storage_error(&error))
    }
}

/// The partition and those that it was cut from, back to the founding: what was said of a partition is true of its
/// parts.
fn lineage(partition: PartitionId, founded: Partitions) -> impl Iterator<Item = PartitionId> {
    let cut_from =
        move |partition: &PartitionId| Some(partition.parent()).filter(|whole| founded.around(*whole).is_some());
    successors(Some(partition), cut_from)
}

/// Which of these versions were dropped, by an owner that holds this; nothing is known of what cannot be read.
fn dropped(versions: &[(Dot, Stamp)], held: Option<&Siblings>, frontier: Stamp) -> Vec<Dot> {
    let Some(held) = held else { return Vec::new() };
    // A value that is proposed again keeps its stamp. So any ballot here shows that the key's proposals were not dropped.
    let is_known =
        |dot: Dot| held.context().covers(dot) || dot.actor == Actor::REGISTER && held.ballot() > Ballot::NONE;
    let gone = |(dot, stamp): &&(Dot, Stamp)| *stamp <= frontier && !is_known(*dot);
    versions.iter().filter(gone).map(|(dot, _)| *dot).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::{Epoch, NodeId};
    use crate::model::version::Context;

    #[test]
    fn what_was_dropped_before_a_partition_was_cut_was_dropped_from_its_parts() {
        let founded = Partitions::new(16).unwrap();
        let part = PartitionId(4 * founded.nth(5).0 + 3);
        let all: Vec<PartitionId> = lineage(part, founded).collect();
        assert_eq!(all, [part, part.parent(), founded.nth(5)]);
        assert_eq!(lineage(founded.nth(5), founded).count(), 1);
    }

    #[test]
    fn only_what_is_behind_the_frontier_and_was_never_seen_there_was_dropped() {
        let dot = |counter| Dot { actor: Actor { node: NodeId(1), epoch: Epoch(2) }, counter };
        let mut context = Context::new();
        context.add(dot(1));
        let held = Siblings::from_context(context);
        let versions = [(dot(1), Stamp(3)), (dot(2), Stamp(5)), (dot(3), Stamp(6))];
        assert_eq!(dropped(&versions, Some(&held), Stamp(5)), [dot(2)]);
        assert_eq!(dropped(&versions, Some(&Siblings::new()), Stamp(9)), [dot(1), dot(2), dot(3)]);
        assert_eq!(dropped(&versions, Some(&Siblings::new()), Stamp(0)), []);
        assert_eq!(dropped(&versions, None, Stamp(9)), [], "what cannot be read proves nothing");
    }
}
