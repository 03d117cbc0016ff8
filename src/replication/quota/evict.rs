//! Keeps caches within their quotas, and shrinks them when this node runs short of memory or disk space.
//!
//! An eviction is a delete on the condition that the key is unchanged. Consensus orders it like any other write, and its
//! tombstone hides every older value.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout_at};

use crate::common::coverage::{self, Branch};
use crate::common::env::{pause, track, wait_idle};
use crate::membership::members::peer::Access;
use crate::model::internal_key::InternalKey;
use crate::model::keyspace::Keyspace;
use crate::model::types::{EvictionPolicy, Namespace, NamespaceUsage, NodeId, PartitionId, Quota, TraceId};
use crate::model::version::request_ids;
use crate::model::{collection, record};
use crate::placement::quorum::Quorum;
use crate::placement::view::ClusterView;
use crate::replication::coordinate::atomic::AtomicNamespaces;
use crate::replication::coordinate::delete_unchanged;
use crate::replication::coordinate::scope::{RequestScope, StageTimings};
use crate::replication::limits;
use crate::replication::quota::candidates::{Candidate, Source, Sweep};
use crate::replication::quota::{revision, tracked};
use crate::replication::replica::storage_error;
use crate::replication::replica::usage::Tracked;
use crate::storage::Shortage;
use crate::wire::blob::Blob;
use crate::wire::error::ServeError;
use crate::wire::rpc::KeyContext;

/// The pause after a pass that had little to do. It lets evictions share batches.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// The longest time between two passes through a cache that exceeds its quota, and between two measurements of the
/// store. It is also the pause after a pass that could not evict.
const INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two measurements of a store that has no shortage.
const SHORTAGE_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of one eviction.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which evictions must keep failing before a cache rejects writes. It outlasts a failover.
const STUCK_AFTER: Duration = Duration::from_secs(5);
/// The number of keys by which a cache may exceed its quota without slowing down its writes, if that is more than a tenth.
const BACKLOG_MIN: u64 = 256;
/// The approximate index memory that an eviction frees before the tombstone is collected.
const INDEX_BYTES_PER_KEY: u64 = 64;

/// The state of evicting from one cache.
#[derive(Default)]
struct Evictor {
    sweep: Sweep,
    /// The time since which every eviction has failed.
    failing_since: Option<Instant>,
    /// The time before which a cache that could not evict is left alone.
    resume_at: Option<Instant>,
}

/// Runs the eviction loop. Without a shortage, it examines only the caches that exceed their quotas.
pub(super) async fn run(atomic: Arc<AtomicNamespaces>) {
    let coordinator = atomic.coordinator();
    let usage = coordinator.replica.usage();
    let mut view = coordinator.view();
    let mut caches = owned_caches(coordinator.id, &view);
    let mut evictors: BTreeMap<Keyspace, Evictor> = BTreeMap::new();
    let mut shortage = Shortage::default();
    let mut measured = Instant::now();
    // The caches to examine next, and those to examine at `retry_at` unless they are written first.
    let mut due: BTreeSet<Keyspace> = caches.keys().cloned().collect();
    let mut deferred: BTreeSet<Keyspace> = BTreeSet::new();
    let mut retry_at = Instant::now();
    loop {
        if revision(&coordinator.view()) != revision(&view) {
            view = coordinator.view();
            caches = owned_caches(coordinator.id, &view);
            evictors.retain(|keyspace, _| caches.contains_key(keyspace));
            due = caches.keys().cloned().collect();
        }
        if caches.is_empty() {
            wait_idle(coordinator.views.wait_until(|latest| revision(latest) != revision(&view))).await;
            continue;
        }

        due.append(&mut usage.take_pressed());
        if retry_at <= Instant::now() {
            due.append(&mut deferred);
            retry_at = Instant::now() + INTERVAL;
        }
        if shortage != Shortage::default() || measured.elapsed() >= SHORTAGE_INTERVAL {
            let result = coordinator.replica.shortage().await;
            track("measure the free space of the store", "", &result);
            shortage = result.unwrap_or_default();
            measured = Instant::now();
        }
        let mut shares: BTreeMap<&Keyspace, NamespaceUsage> = BTreeMap::new();
        if shortage != Shortage::default() {
            let local: Vec<NamespaceUsage> = caches.keys().map(|keyspace| usage.local(keyspace)).collect();
            shares.extend(caches.keys().zip(divide(shortage, &local)));
            shares.retain(|_, share| *share != NamespaceUsage::default());
            due.extend(shares.keys().copied().cloned());
        }

        let mut evicted = 0;
        for keyspace in std::mem::take(&mut due) {
            let Some(cache) = caches.get(&keyspace) else { continue };
            let share = shares.get(&keyspace).copied();
            let evictor = evictors.entry(keyspace.clone()).or_default();
            let count = evictor.pass(&atomic, &view, cache, share.unwrap_or_default()).await;
            evicted += count;
            if count > 0 {
                due.insert(keyspace);
            } else if share.is_some() || usage.is_pressed(&keyspace) {
                deferred.insert(keyspace);
            } else {
                evictor.failing_since = None;
            }
        }

        if evicted == 0 {
            drop(wait_idle(timeout_at(retry_at, usage.cache_written.notified())).await);
        }
        if evicted < limits::EVICTION_BATCH_MAX / 8 {
            pause(BATCH_DELAY).await;
        }
    }
}

/// Returns the caches of which a node owns a part.
fn owned_caches(node: NodeId, view: &ClusterView) -> BTreeMap<Keyspace, Tracked> {
    let caches = tracked(node, view).into_iter().filter(|tracked| tracked.quota.is_cache());
    caches.map(|cache| (cache.keyspace.clone(), cache)).collect()
}

/// Divides a shortage among the caches, in proportion to their local sizes. Each cache frees only half of its share at a
/// time, because the other owners are likely to be evicting too.
fn divide(shortage: Shortage, local: &[NamespaceUsage]) -> Vec<NamespaceUsage> {
    let (keys, bytes) = local.iter().fold((0, 0), |(keys, bytes), usage| (keys + usage.keys, bytes + usage.bytes));
    let share = |amount: u64, part: u64, whole: u64| scale(amount.min(whole), part, whole).div_ceil(2);
    let to_free = |usage: &NamespaceUsage| NamespaceUsage {
        keys: share(shortage.index_bytes.div_ceil(INDEX_BYTES_PER_KEY), usage.keys, keys),
        bytes: share(shortage.record_bytes, usage.bytes, bytes),
    };
    local.iter().map(to_free).collect()
}

/// Returns `amount` times `part` divided by `whole`, or 0 if `whole` is 0.
fn scale(amount: u64, part: u64, whole: u64) -> u64 {
    let scaled = (u128::from(amount) * u128::from(part)).checked_div(whole.into());
    scaled.map_or(0, |scaled| u64::try_from(scaled).unwrap_or(u64::MAX))
}

/// Returns the amount that a node must evict for a cache to meet its quota. `total` is the usage of all `partitions`, and
/// `led` that of the `led_partitions` from which this node evicts. Each node keeps its partitions to their share of the
/// quota, so that all keys get about the same time in the cache.
fn excess(
    quota: Quota,
    total: NamespaceUsage,
    led: NamespaceUsage,
    led_partitions: u64,
    partitions: u64,
) -> NamespaceUsage {
    let excess = |max: Option<u64>, total: u64, led: u64| {
        max.map_or(0, |max| total.saturating_sub(max).min(led.saturating_sub(scale(max, led_partitions, partitions))))
    };
    NamespaceUsage {
        keys: excess(quota.max_keys, total.keys, led.keys),
        bytes: excess(quota.max_bytes, total.bytes, led.bytes),
    }
}

impl Evictor {
    /// Evicts one batch from a cache if it exceeds its quota, or must free `shortage`. Returns the number of keys.
    async fn pass(
        &mut self,
        atomic: &Arc<AtomicNamespaces>,
        view: &ClusterView,
        cache: &Tracked,
        shortage: NamespaceUsage,
    ) -> usize {
        let coordinator = atomic.coordinator();
        let (usage, keyspace) = (coordinator.replica.usage(), &cache.keyspace);
        let ring = Namespace::new(keyspace.namespace()).ok().and_then(|namespace| view.ring_of(&namespace));
        let Some((ring, total)) = ring.zip(usage.estimate(keyspace)) else { return 0 };
        let register =
            atomic_namespace(view, keyspace).map(|namespace| view.place(&namespace, &InternalKey::Register.key(&[])).1);
        if !coordinator.replica.is_caught_up() || self.resume_at.is_some_and(|at| Instant::now() < at) {
            usage.set_behind(keyspace, false);
            return 0;
        }

        // The first owner that serves reads and writes evicts for the quota, which avoids conflicts. A shortage concerns
        // only this node. The pages of a key are in any partitions, so one owner leads all those of an atomic namespace.
        let is_up = |owner: &&NodeId| {
            let peer = coordinator.peer(**owner);
            peer.accepts(Access::Read) && peer.accepts(Access::Write)
        };
        let leads = |partition: &PartitionId| {
            ring.preference_list(register.unwrap_or(*partition)).iter().find(is_up) == Some(&coordinator.id)
        };
        let led: Vec<PartitionId> = cache.owned.iter().copied().filter(leads).collect();
        let over_quota =
            excess(cache.quota, total, usage.sum(keyspace, &led), led.len() as u64, cache.partitions.count().into());
        let none = NamespaceUsage::default();
        let (wanted, partitions) = if shortage == none { (over_quota, &led) } else { (shortage, &cache.owned) };
        if wanted == none {
            self.failing_since = None;
            usage.set_stuck(keyspace, false);
            usage.set_behind(keyspace, false);
            return 0;
        }

        if register.is_some() && atomic.has_unfreed_pages(keyspace).await == Ok(true) {
            return 0;
        }

        // In an atomic namespace, a small record may be the header of a large collection.
        let must_free_space = shortage.keys == 0 && shortage.bytes > 0 && register.is_none();
        let source = Source { keyspace, policy: cache.quota.eviction, ring, partitions, must_free_space };
        let average_bytes = total.bytes.checked_div(total.keys).unwrap_or(0).max(1);
        let backlog = wanted.keys.max(wanted.bytes / average_bytes);
        let backlog_max = if shortage == none {
            BACKLOG_MIN.max(total.keys / 10 / view.members().len().max(1) as u64)
        } else {
            total.keys / 200
        };
        usage.set_behind(keyspace, backlog > backlog_max);
        let began = Instant::now();
        let result = self.evict(atomic, source, wanted, average_bytes).await;
        track("evict keys", keyspace.namespace(), &result);
        self.failing_since = result.is_err().then(|| self.failing_since.unwrap_or_else(Instant::now));
        let is_exhausted = result.is_ok() && self.sweep.is_exhausted();
        let is_stuck = is_exhausted || self.failing_since.is_some_and(|since| since.elapsed() >= STUCK_AFTER);
        usage.set_stuck(keyspace, is_stuck);
        let delay = match &result {
            // The pass has read every key, which must not keep a core busy.
            Ok(_) => is_exhausted.then(|| (9 * began.elapsed()).clamp(INTERVAL, STUCK_AFTER)),
            Err(_) => Some(if is_stuck { INTERVAL } else { SHORTAGE_INTERVAL }),
        };
        self.resume_at = delay.map(|delay| Instant::now() + delay);
        if delay.is_some() {
            usage.set_behind(keyspace, false);
        }
        result.unwrap_or(0)
    }

    /// Evicts candidates until they add up to `wanted`, or to one batch. Returns the number of deleted keys. Fails if
    /// every eviction fails.
    async fn evict(
        &mut self,
        atomic: &Arc<AtomicNamespaces>,
        source: Source<'_>,
        mut wanted: NamespaceUsage,
        average_bytes: u64,
    ) -> Result<usize, ServeError> {
        let coordinator = atomic.coordinator();
        let count = usize::try_from(wanted.keys.max(wanted.bytes.div_ceil(average_bytes))).unwrap_or(usize::MAX);
        let refilled = self.sweep.refill(coordinator, source, count.min(limits::EVICTION_BATCH_MAX)).await;
        refilled.map_err(|error| storage_error(&error))?;

        let (namespace, mut evictions) = (atomic_namespace(&coordinator.view(), source.keyspace), Vec::new());
        while wanted != NamespaceUsage::default()
            && evictions.len() < limits::EVICTION_BATCH_MAX
            && let Some(candidate) = self.sweep.pop()
        {
            wanted = NamespaceUsage {
                keys: wanted.keys.saturating_sub(1),
                bytes: wanted.bytes.saturating_sub(candidate.bytes),
            };
            // The size of a paged collection shows only once its pages are freed.
            if let Some((_, key)) = namespace.as_ref().and_then(|_| record::split_namespaced_key(&candidate.key))
                && let Ok(Some(value)) = coordinator.local_value(source.keyspace, &key).await
                && collection::Header::decode(&value).is_some()
            {
                wanted.bytes = 0;
            }
            evictions.push(evict_key(atomic, source.policy, candidate));
        }
        let results = join_all(evictions).await;
        if let Some(namespace) = namespace.as_ref().filter(|_| !results.is_empty()) {
            atomic.flush(namespace, Instant::now() + EVICTION_TIMEOUT).await?;
        }
        // This node's own copies of the deletes may still be queued, and the next pass must see them.
        coordinator.replica.barrier().await?;
        match results.first() {
            Some(Err(error)) if results.iter().all(Result::is_err) => Err(error.clone()),
            _ => Ok(results.iter().filter(|result| **result == Ok(true)).count()),
        }
    }
}

/// Returns the namespace of a keyspace if it is atomic.
fn atomic_namespace(view: &ClusterView, keyspace: &Keyspace) -> Option<Namespace> {
    Namespace::new(keyspace.namespace()).ok().filter(|namespace| view.is_atomic(namespace))
}

/// Deletes a key unless it has changed since it was sampled. Returns whether the key was deleted.
async fn evict_key(
    atomic: &Arc<AtomicNamespaces>,
    policy: EvictionPolicy,
    Candidate { partition, key, header, .. }: Candidate,
) -> Result<bool, ServeError> {
    let coordinator = atomic.coordinator();
    let locator = &coordinator.locator;
    let located = record::position(locator.hash(), &key).zip(locator.storage_key_in(partition, key));
    let Some(((position, storage_key), state)) = located.zip(record::decode_header(&header).ok()) else {
        return Err(ServeError::Unavailable("the record is unreadable".to_owned()));
    };
    let mut request_ids = state.requests_seen();
    request_ids::trim(&mut request_ids);
    let context = KeyContext { position, context: state.context().clone(), request_ids };

    // Check the policy again, so that no key is evicted under a policy that has been replaced.
    let (view, arrived) = (coordinator.view(), Instant::now());
    let has_policy = |(namespace, _)| {
        view.catalog().quota(&namespace).eviction == policy && locator.tree_of(&view, &storage_key).is_some()
    };
    if !record::split_namespaced_key(&storage_key.key).is_some_and(has_policy) {
        return Ok(false);
    }
    let (stages, work) = (StageTimings::default(), coordinator.in_flight.begin());
    let scope = RequestScope {
        trace: TraceId::NONE,
        arrived,
        sent: None,
        deadline: arrived + EVICTION_TIMEOUT,
        layout: view.version(),
        stages: &stages,
        work: &work,
    };
    let deleted = match record::split_namespaced_key(&storage_key.key) {
        Some((namespace, key)) if atomic.serves(&view, &namespace) => {
            atomic.delete_unchanged(&namespace, Blob(key), context, scope.deadline).await
        }
        _ => delete_unchanged(coordinator, &storage_key, Quorum::any(1), context, scope).await.map(drop),
    };
    match deleted {
        Ok(()) => {
            coverage::reached(Branch::KeyEvicted);
            coordinator.meters.evicted_keys.increment();
            Ok(true)
        }
        Err(ServeError::Condition(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(keys: u64) -> NamespaceUsage {
        NamespaceUsage { keys, bytes: 0 }
    }

    #[test]
    fn node_evicts_only_from_its_share_of_a_full_cache() {
        let quota = Quota { max_keys: Some(90), ..Quota::default() };
        let excess = |total, led| excess(quota, keys(total), keys(led), 1, 3).keys;
        assert_eq!([excess(90, 50), excess(95, 50), excess(120, 35), excess(120, 30)], [0, 5, 5, 0]);
    }

    #[test]
    fn shortage_is_divided_by_size() {
        let shortage = Shortage { index_bytes: 80 * INDEX_BYTES_PER_KEY, record_bytes: 0 };
        assert_eq!(divide(shortage, &[keys(300), keys(100), keys(0)]), [keys(30), keys(10), keys(0)]);
        assert_eq!(divide(shortage, &[keys(0)]), [keys(0)]);
    }
}
