//! Divisions of the hash space. Partitions are the unit of ownership and can be split. Buckets are the unit of storage
//! and never change. Ownership itself is computed in `ring`.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize};

use crate::limits;
use crate::types::Invalid;

/// One of the equal ranges of the hash space: the unit of ownership, anti-entropy and transfers.
///
/// Partitions are numbered like the nodes of a binary tree: 1 is the whole hash space, and the halves of `i` are `2i`
/// and `2i + 1`. An ID therefore encodes the partition count, and denotes the same range after a split.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PartitionId(pub u32);

impl PartitionId {
    /// A placeholder for stored entries that are not user keys. It covers no part of the hash space.
    pub const NONE: Self = Self(0);

    /// Returns the base-2 logarithm of the partition count.
    fn bits(self) -> u32 {
        self.0.checked_ilog2().unwrap_or(0)
    }

    /// Returns the zero-based index of the partition, which is the number shown to users.
    pub fn number(self) -> u32 {
        self.0 ^ (1 << self.bits())
    }

    /// Returns whether the partition contains a position of the 64-bit hash space.
    pub fn holds(self, position: u64) -> bool {
        self.peer_at(position) == self
    }

    /// Returns the partition of the same size that contains a position.
    #[doc(hidden)]
    #[must_use]
    pub fn peer_at(self, position: u64) -> Self {
        let leading = ((position >> 32) as u32).checked_shr(u32::BITS - self.bits()).unwrap_or(0);
        Self(leading | 1 << self.bits())
    }

    /// Returns whether the ID implies a partition count above the limit.
    pub fn is_finer_than_any(self) -> bool {
        self.bits() > limits::PARTITIONS_MAX.trailing_zeros()
    }

    /// Returns the parent partition, of which this partition is one half.
    pub fn parent(self) -> Self {
        Self(self.0 >> 1)
    }
}

/// Formats the partition as `index/count`.
impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number(), 1_u32 << self.bits())
    }
}

/// A range of the hash space. A store groups its records by bucket. The number of buckets is the cluster's initial
/// partition count, and does not change when partitions are split.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Bucket(pub u32);

impl Bucket {
    /// The bucket for a node's internal data, including hints. It is not part of the hash space.
    pub const SYSTEM: Self = Self(u32::MAX);
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The number of partitions in the hash space: a power of two within the limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct Partitions(u32);

impl Partitions {
    /// Validates a partition count.
    ///
    /// # Errors
    /// Fails unless `count` is a power of two between [`limits::PARTITIONS_MIN`] and [`limits::PARTITIONS_MAX`].
    pub fn new(count: u32) -> Result<Self, Invalid> {
        if count.is_power_of_two() && (limits::PARTITIONS_MIN..=limits::PARTITIONS_MAX).contains(&count) {
            Ok(Self(count))
        } else {
            let allowed = format!("a power of two from {} to {}", limits::PARTITIONS_MIN, limits::PARTITIONS_MAX);
            Err(Invalid::new("partition count", count.to_string(), allowed))
        }
    }

    /// Returns the number of partitions.
    pub fn count(self) -> u32 {
        self.0
    }

    /// Returns the largest recommended number of equally weighted nodes for this count. Up to that size, load stays
    /// balanced and a join or leave moves little more data than necessary (see `placement::ring` for
    /// measurements). Larger clusters work, but move more data.
    pub fn suits_nodes(self) -> usize {
        // Checks that partitions >= 4 * nodes^1.5. Both sides are squared, which avoids floating-point arithmetic.
        let enough = |nodes: &usize| 16 * (*nodes as u64).pow(3) <= u64::from(self.0).pow(2);
        (1..).take_while(enough).count()
    }

    /// Returns the smallest count recommended for `nodes` nodes, or the maximum count if none is large enough.
    pub fn for_nodes(nodes: usize) -> Self {
        let counts =
            (limits::PARTITIONS_MIN.trailing_zeros()..limits::PARTITIONS_MAX.trailing_zeros()).map(|bit| 1 << bit);
        counts.map(Self).find(|count| count.suits_nodes() >= nodes).unwrap_or(Self(limits::PARTITIONS_MAX))
    }

    /// Returns the partition that contains a position, as given by the position's leading bits.
    pub fn of(self, position: u64) -> PartitionId {
        self.nth(self.leading_bits(position))
    }

    /// Returns the bucket that contains a position of the hash space. Here, `self` is the store's number of buckets.
    pub fn bucket_of(self, position: u64) -> Bucket {
        Bucket(self.leading_bits(position))
    }

    fn leading_bits(self, position: u64) -> u32 {
        u32::try_from(position >> (u64::BITS - self.bits())).expect("a count has fewer than 32 bits")
    }

    /// Returns the partition with index `number`, which must be less than the count.
    pub fn nth(self, number: u32) -> PartitionId {
        PartitionId(self.0 | number)
    }

    /// Iterates over all partitions in order.
    pub fn iter(self) -> impl Iterator<Item = PartitionId> {
        (0..self.0).map(move |number| self.nth(number))
    }

    /// Iterates over all buckets of a store, in order. Here, `self` is the store's number of buckets.
    pub fn buckets(self) -> impl Iterator<Item = Bucket> {
        (0..self.0).map(Bucket)
    }

    /// Iterates over the partitions within `bucket`. `buckets` is the store's number of buckets, and must not exceed
    /// this partition count.
    pub fn within(self, bucket: Bucket, buckets: Self) -> impl Iterator<Item = PartitionId> {
        let extra_bits = self.bits().saturating_sub(buckets.bits());
        ((bucket.0 << extra_bits)..((bucket.0 + 1) << extra_bits)).map(move |number| self.nth(number))
    }

    /// Returns the partition that equals or contains `partition` when the hash space is divided into this many
    /// partitions. Returns `None` if `partition` belongs to a smaller partition count, and so spans several partitions.
    pub fn containing(self, partition: PartitionId) -> Option<PartitionId> {
        let extra_bits = partition.bits().checked_sub(self.bits())?;
        Some(PartitionId(partition.0 >> extra_bits))
    }

    /// Returns the index of `partition`, or `None` if it belongs to a different partition count.
    pub fn index_of(self, partition: PartitionId) -> Option<usize> {
        (partition.bits() == self.bits()).then(|| usize::try_from(partition.number()).ok())?
    }

    /// Returns the count after splitting every partition in half, or `None` if that exceeds the limit.
    pub fn doubled(self) -> Option<Self> {
        Self::new(self.0 * 2).ok()
    }

    fn bits(self) -> u32 {
        self.0.trailing_zeros()
    }
}

impl Default for Partitions {
    fn default() -> Self {
        Self(limits::PARTITIONS_DEFAULT)
    }
}

impl<'de> Deserialize<'de> for Partitions {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::new(u32::deserialize(from)?).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_divide_the_hash_space_evenly() {
        let partitions = Partitions::new(1024).unwrap();
        assert_eq!(partitions.of(0).number(), 0);
        assert_eq!(partitions.of(u64::MAX).number(), 1023);
        assert_eq!(partitions.of(1 << 54).number(), 1);
        assert_eq!(partitions.bucket_of(u64::MAX), Bucket(1023));
        assert!(Partitions::new(1000).is_err());
        assert!(Partitions::new(8).is_err());
    }

    #[test]
    fn split_partition_equals_its_halves() {
        let (before, after) = (Partitions::new(16).unwrap(), Partitions::new(32).unwrap());
        assert_eq!(before.doubled(), Some(after));
        assert_eq!(Partitions::new(limits::PARTITIONS_MAX).unwrap().doubled(), None);
        for position in (0..1000_u64).map(|step| step.wrapping_mul(0x9e37_79b9_7f4a_7c15)) {
            let old = before.of(position);
            let new = after.of(position);
            assert_eq!((new.parent(), before.containing(new), after.containing(old)), (old, Some(old), None));
            assert!(old.holds(position) && new.holds(position));
            assert_eq!(before.iter().filter(|other| other.holds(position)).collect::<Vec<_>>(), [old]);
            assert_eq!((before.index_of(new), after.index_of(new)), (None, usize::try_from(new.number()).ok()));
            assert!(after.within(before.bucket_of(position), before).any(|within| within == new));
        }
        assert_eq!(before.nth(3).to_string(), "3/16");
        assert!(PartitionId(1).holds(u64::MAX) && !PartitionId::NONE.holds(0));
    }
}
