//! The summaries of a replica by partition and keyspace.
//!
//! Every write looks up a summary that is unlikely to be in the CPU cache, so the table avoids the indirections of a B-tree.

use std::hint::black_box;

use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::PartitionId;

use crate::summary::partition::Summary;

/// The summaries of one partition, sorted by keyspace.
type Row = Vec<(Keyspace, Summary)>;

/// The rows are indexed by partition ID.
#[derive(Debug, Default)]
pub(super) struct SummaryTable(Vec<Row>);

impl SummaryTable {
    pub(super) fn get(&self, partition: PartitionId, name: &Keyspace) -> Option<&Summary> {
        let row = self.of_partition(partition);
        Some(&row[search(row, name).ok()?].1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(Keyspace, Summary)> {
        self.0.iter().flatten()
    }

    /// Loads the first summary of each partition into the CPU cache. In this short loop, the cache misses overlap.
    pub(super) fn prefetch(&self, partitions: impl Iterator<Item = PartitionId>) {
        for partition in partitions {
            if let Some((name, summary)) = self.of_partition(partition).first() {
                black_box((name.as_str().len(), summary.stored, summary.usage(), summary.is_exact));
            }
        }
    }

    pub(super) fn get_or_insert_with(
        &mut self,
        partition: PartitionId,
        name: &Keyspace,
        create: impl FnOnce() -> Summary,
    ) -> &mut Summary {
        if self.0.len() <= index_of(partition) {
            self.0.resize_with(index_of(partition) + 1, Row::new);
        }
        let row = &mut self.0[index_of(partition)];
        let position = search(row, name).unwrap_or_else(|position| {
            // Most rows have a single summary.
            row.reserve_exact(1);
            row.insert(position, (name.clone(), create()));
            position
        });
        &mut row[position].1
    }

    pub(super) fn remove(&mut self, partition: PartitionId, name: &Keyspace) {
        if let Some(row) = self.0.get_mut(index_of(partition))
            && let Ok(position) = search(row, name)
        {
            row.remove(position);
        }
    }

    pub(super) fn of_partition(&self, partition: PartitionId) -> &[(Keyspace, Summary)] {
        self.0.get(index_of(partition)).map_or(&[], Vec::as_slice)
    }

    /// Marks the summaries of a partition as inexact.
    pub(super) fn invalidate_partition(&mut self, partition: PartitionId) {
        for (_, summary) in self.0.get_mut(index_of(partition)).into_iter().flatten() {
            summary.is_exact = false;
        }
    }

    /// Marks the summaries of a keyspace as inexact.
    pub(super) fn invalidate_keyspace(&mut self, name: &Keyspace) {
        for row in &mut self.0 {
            if let Ok(position) = search(row, name) {
                row[position].1.is_exact = false;
            }
        }
    }

    pub(super) fn retain_keyspaces(&mut self, keep: impl Fn(&Keyspace) -> bool) {
        for row in &mut self.0 {
            row.retain(|(name, _)| keep(name));
        }
    }
}

fn index_of(partition: PartitionId) -> usize {
    partition.0 as usize
}

fn search(row: &[(Keyspace, Summary)], name: &Keyspace) -> Result<usize, usize> {
    row.binary_search_by(|(other, _)| other.cmp(name))
}
