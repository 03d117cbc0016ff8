//! Chooses the keys that a cache evicts next.
//!
//! Like Redis, a node samples keys instead of keeping them sorted. It sweeps through its partitions, and evicts the
//! eighth of each sample that the policy values least. Any owner may have served a key's reads, so the other owners are
//! asked when they last saw the keys that look idle here.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peer::PeerState;
use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record;
use dynamomini_model::types::{EvictionPolicy, NodeId, PartitionId};
use dynamomini_placement::ring::Ring;
use dynamomini_replica::garbage::NEVER;
use dynamomini_replica::{access_times, limits, summary};
use dynamomini_storage::StoreError;
use dynamomini_wire::rpc::{Reply, Request};
use futures_util::future::join_all;
use tokio::time::Instant;

/// The number of keys that are sampled for each key that is evicted.
const SAMPLE_FACTOR: usize = 8;
/// The minimum size of a sample.
const SAMPLE_MIN: usize = 256;
/// The time after which the unused candidates of a sample are outdated.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(2);
/// The timeout for another owner's report. Without the report, the choice is only less accurate.
const IDLE_TIMES_TIMEOUT: Duration = Duration::from_millis(500);
/// The approximate amount by which the header of a record grows when it becomes a tombstone.
const TOMBSTONE_GROWTH: usize = 32;

/// A key that may be evicted.
pub(super) struct Candidate {
    pub(super) partition: PartitionId,
    pub(super) key: Bytes,
    /// The record, or only its header.
    pub(super) header: Bytes,
    /// The size that counts towards the quota.
    pub(super) bytes: u64,
    /// The ID of the key's paged collection.
    pub(super) collection: Option<u64>,
    /// The time of the last use or of the expiry. The earliest is evicted first.
    rank: u64,
}

/// The part of a cache in which a node looks for candidates.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) keyspace: &'a Keyspace,
    pub(super) policy: EvictionPolicy,
    pub(super) ring: &'a Ring,
    /// The partitions, in ascending order.
    pub(super) partitions: &'a [PartitionId],
    /// Whether the only purpose of an eviction is to make the local store smaller.
    pub(super) must_free_space: bool,
}

/// The sweep through one cache.
#[derive(Default)]
pub(super) struct Sweep {
    /// The partition that is read next, and the last key that was read in it.
    partition: Option<PartitionId>,
    after: Option<Bytes>,
    /// The unused candidates of the latest sample, best last.
    pool: Vec<Candidate>,
    sampled: Option<(Instant, EvictionPolicy)>,
    /// Whether the latest sample covered all partitions, and still had fewer candidates than were wanted.
    is_exhausted: bool,
}

impl Sweep {
    /// Takes a new sample that yields about `wanted` candidates, unless some are left. No candidate is found if the
    /// partitions have no key that the policy may evict.
    pub(super) async fn refill(
        &mut self,
        base: &NodeHandles,
        source: Source<'_>,
        wanted: usize,
    ) -> Result<(), StoreError> {
        if self.sampled.is_none_or(|(at, policy)| at.elapsed() > SAMPLE_LIFETIME || policy != source.policy) {
            self.pool.clear();
        }
        self.pool.retain(|candidate| source.partitions.binary_search(&candidate.partition).is_ok());
        if !self.pool.is_empty() {
            return Ok(());
        }

        let mut sample = self.sample(base, source, (wanted * SAMPLE_FACTOR).max(SAMPLE_MIN)).await?;
        self.is_exhausted = sample.len() < wanted;
        let kept = sample.len().div_ceil(SAMPLE_FACTOR).max(wanted);
        sample.sort_by_key(|candidate| candidate.rank);
        if source.policy.is_lru() {
            sample.truncate(sample.len().div_ceil(2).max(kept).min(limits::EVICTION_SAMPLE_MAX));
            add_remote_reads(base, source.ring, &mut sample).await;
            sample.sort_by_key(|candidate| candidate.rank);
        }
        sample.truncate(kept);
        sample.reverse();
        (self.pool, self.sampled) = (sample, Some((Instant::now(), source.policy)));
        Ok(())
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }

    /// Takes the best candidate.
    pub(super) fn pop(&mut self) -> Option<Candidate> {
        self.pool.pop()
    }

    /// Reads on until it has found `size` keys that the policy may evict, or has visited every partition.
    async fn sample(
        &mut self,
        base: &NodeHandles,
        source: Source<'_>,
        size: usize,
    ) -> Result<Vec<Candidate>, StoreError> {
        let Source { keyspace, partitions, .. } = source;
        let (prefix, wall_ms) = (keyspace.key(b""), base.env.wall_ms());
        // Each node starts at a different partition, so that the owners rarely choose the same keys.
        let first = match self.partition {
            Some(next) => partitions.partition_point(|partition| *partition < next),
            None => usize::try_from(base.id.0 % partitions.len().max(1) as u64).unwrap_or_default(),
        };
        // A partition that was left in the middle is visited again at the end.
        let visits = partitions.len() + usize::from(self.after.is_some());

        let mut sample = BTreeMap::new();
        for &partition in partitions.iter().cycle().skip(first).take(visits) {
            if self.partition.replace(partition) != Some(partition) {
                self.after = None;
            }
            // An eviction stores a hint for each owner that is down, and its tombstone stays until they have returned.
            let owners = source.ring.preference_list(partition).iter();
            let hints = owners.filter(|owner| source.must_free_space && !base.peer(**owner).is_connected()).count();
            loop {
                if sample.len() >= size {
                    return Ok(sample.into_values().collect());
                }
                let page = base.replica.scan_live_headers(partition, &prefix, self.after.as_deref(), wall_ms).await?;
                self.after = page.items.last().filter(|_| page.more).map(|(key, _)| key.clone());
                let found = page.items.into_iter().filter_map(|item| candidate(base, source, partition, item, wall_ms));
                let found = found.filter(|candidate| hints == 0 || frees_space(base, candidate, hints));
                sample.extend(found.map(|candidate| (candidate.key.clone(), candidate)));
                if self.after.is_none() {
                    break;
                }
            }
        }
        Ok(sample.into_values().collect())
    }
}

/// Checks whether the store shrinks if a candidate becomes a tombstone with this many hints.
fn frees_space(base: &NodeHandles, candidate: &Candidate, hints: usize) -> bool {
    let added = TOMBSTONE_GROWTH + hints * base.replica.hint_bytes(&candidate.key);
    candidate.bytes > (summary::user_key_len(&candidate.key) + added) as u64
}

/// Ranks a record by what this node knows. Returns `None` if the policy may not evict it.
fn candidate(
    base: &NodeHandles,
    Source { keyspace, policy, .. }: Source<'_>,
    partition: PartitionId,
    (key, header): (Bytes, Bytes),
    wall_ms: u64,
) -> Option<Candidate> {
    let lifetime = record::lifetime(&header)
        .filter(|lifetime| lifetime.is_live(wall_ms) && record::internal_kind(&key).is_none())?;
    if !policy.may_evict(lifetime.live_until != NEVER) {
        return None;
    }
    let rank = if policy.is_lru() {
        let idle_ms = base.replica.usage().idle_ms(access_times::hash(&key), wall_ms);
        lifetime.written_at.max(idle_ms.map_or(0, |idle_ms| wall_ms.saturating_sub(idle_ms)))
    } else {
        lifetime.live_until
    };
    let mut bytes = summary::quota_bytes(&key, lifetime);
    let mut collection = None;
    if summary::may_be_collection(lifetime) {
        let summaries = base.replica.summaries();
        collection = summaries.collection_of(keyspace, partition, &key);
        bytes += collection.map_or(0, |id| summaries.page_bytes(keyspace, id));
    }
    Some(Candidate { partition, key, header, bytes, collection, rank })
}

/// Raises the rank of each candidate to the time of its last read at any other owner.
async fn add_remote_reads(base: &NodeHandles, ring: &Ring, candidates: &mut [Candidate]) {
    let mut by_owner: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
    for (index, candidate) in candidates.iter().enumerate() {
        let others = ring.preference_list(candidate.partition).iter().filter(|owner| **owner != base.id);
        others.for_each(|owner| by_owner.entry(*owner).or_default().push(index));
    }
    by_owner.retain(|owner, _| base.peer(*owner).state() == PeerState::Responsive);

    let request = |(owner, indexes): (&NodeId, &Vec<usize>)| {
        let hashes = indexes.iter().map(|index| access_times::hash(&candidates[*index].key)).collect();
        base.peers.request(*owner, Request::IdleTimes(hashes), CallOptions::internal(IDLE_TIMES_TIMEOUT))
    };
    let requests: Vec<_> = by_owner.iter().map(request).collect();
    let replies = join_all(requests).await;

    let wall_ms = base.env.wall_ms();
    for (indexes, reply) in by_owner.values().zip(replies) {
        let Ok(Reply::IdleTimes(idle_times)) = reply else { continue };
        for (index, idle_ms) in indexes.iter().zip(idle_times) {
            let candidate = &mut candidates[*index];
            candidate.rank = candidate.rank.max(idle_ms.map_or(0, |idle_ms| wall_ms.saturating_sub(idle_ms)));
        }
    }
}
