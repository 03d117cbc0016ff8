//! Keeps caches within their quotas, and shrinks them when this node runs short of memory or disk space.
//!
//! An eviction is a delete on the condition that the key is unchanged. Consensus orders it like any other write, and
//! its tombstone hides every older value. Dropping the record without a tombstone would be cheaper, but a replica that
//! has missed the latest write could then bring back an older value.
//!
//! | cause | who evicts |
//! |---|---|
//! | a quota | the first healthy owner of each partition; in an atomic namespace, one owner for all partitions |
//! | a shortage of memory or disk space | the node that is short, from any partition that it owns |

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_atomic::{AtomicNamespaces, Eviction};
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::{track, wait_idle};
use dynamomini_coordinator::scope::{RequestScope, StageTimings};
use dynamomini_coordinator::{Coordinator, delete_unchanged};
use dynamomini_membership::members::peer::Access;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record;
use dynamomini_model::types::{Namespace, NamespaceUsage, NodeId, PartitionId, Quota, TraceId};
use dynamomini_model::version::request_ids;
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::usage::{Throttle, Tracked, is_far_above};
use dynamomini_replica::{limits, storage_error};
use dynamomini_storage::{Shortage, StorageKey};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::KeyContext;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};

use crate::candidates::{Candidate, Source, Sweep};
use crate::pressure::Announcer;
use crate::{revision, tracked};

/// The pause after a pass that had little to do. It lets evictions share batches.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// The longest time between two passes through a cache that exceeds its quota, and between two measurements of the
/// store. It is also the pause after a pass that could not evict.
const INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two measurements of a store that has no shortage.
const SHORTAGE_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout of one eviction.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which evictions must keep failing before a cache rejects writes. It outlasts a failover.
const STUCK_AFTER: Duration = Duration::from_secs(5);
/// The time for which the other owners may leave a cache far above its quota before this node evicts in their place.
const TAKEOVER_DELAY: Duration = Duration::from_millis(250);
/// The number of caches that evict at the same time.
const CONCURRENT_PASSES: usize = 8;
/// A batch takes no further key once its values have this size. The sequencer of an atomic namespace reads them.
const BATCH_BYTES: u64 = 16 * 1024 * 1024;
/// The approximate index memory that an eviction frees before the tombstone is collected.
const INDEX_BYTES_PER_KEY: u64 = 64;
/// A memory shortage leaves the caches as many records as would free this percentage of the memory limit. Other data has
/// caused that shortage, and emptying the caches would not end it.
const KEPT_INDEX_PERCENT: u64 = 1;

/// The state of evicting from one cache.
#[derive(Default)]
struct Evictor {
    sweep: Sweep,
    /// The time since which every eviction has failed.
    failing_since: Option<Instant>,
    /// The time before which a cache that could not evict is left alone.
    resume_at: Option<Instant>,
    takeover: Takeover,
}

/// Decides when this node evicts from the partitions that other owners lead.
///
/// An owner can look healthy and still evict too little. It may be slow, or have missed keys whose hints are still on their
/// way. Only the usage reveals that.
#[derive(Default)]
struct Takeover {
    /// The time since which the partitions of the other owners have kept the cache far above its quota.
    lagging_since: Option<Instant>,
    /// The time of the latest takeover.
    latest: Option<Instant>,
}

impl Takeover {
    /// Records whether the other owners lag, and returns whether to evict in their place. Writes wait for the delay, so
    /// it does not apply again soon after a takeover.
    fn is_due(&mut self, is_lagging: bool) -> bool {
        let now = Instant::now();
        self.lagging_since = is_lagging.then(|| self.lagging_since.unwrap_or(now));
        let is_recent = self.latest.is_some_and(|at| now < at + INTERVAL);
        let is_due = self.lagging_since.is_some_and(|since| is_recent || now >= since + TAKEOVER_DELAY);
        if is_due {
            self.latest = Some(now);
        }
        is_due
    }
}

/// A pass that has ended.
struct Finished {
    keyspace: Keyspace,
    evictor: Evictor,
    /// Whether the next pass must follow without waiting for a write.
    is_due: bool,
}

/// Runs the eviction loop. Without a shortage, it examines only the caches that exceed their quotas. The passes through
/// different caches run concurrently, so a cache whose evictions are slow does not delay the others.
pub(super) async fn run(atomic: Arc<AtomicNamespaces>) {
    let coordinator = atomic.coordinator();
    let usage = coordinator.replica.usage();
    let mut view = coordinator.view();
    let mut caches = owned_caches(coordinator.id, &view);
    let permits = Semaphore::new(CONCURRENT_PASSES);
    let mut passes = FuturesUnordered::new();
    let mut running: BTreeSet<Keyspace> = BTreeSet::new();
    let mut ended: Vec<Finished> = Vec::new();
    let mut evictors: BTreeMap<Keyspace, Evictor> = BTreeMap::new();
    let mut shortage = Shortage::default();
    let mut measured = Instant::now();
    let mut announcer = Announcer::default();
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
        if caches.is_empty() && running.is_empty() {
            wait_idle(coordinator.views.wait_until(|latest| revision(latest) != revision(&view))).await;
            continue;
        }

        due.append(&mut usage.take_pressed());
        if retry_at <= Instant::now() {
            due.append(&mut deferred);
            retry_at = Instant::now() + INTERVAL;
        }
        let is_short = shortage != Shortage::default() || coordinator.replica.throttles_caches();
        if is_short || measured.elapsed() >= SHORTAGE_INTERVAL {
            // The passes must keep running, because one of them may be reconnecting to the store.
            let mut measurement = pin!(coordinator.replica.shortage());
            let result = loop {
                tokio::select! {
                    biased;
                    result = &mut measurement => break result,
                    Some(finished) = passes.next() => ended.push(finished),
                }
            };
            track("measure the free space of the store", "", &result);
            shortage = result.unwrap_or_default();
            if shortage.index_bytes > 0 {
                usage.record_memory_shortage();
            }
            measured = Instant::now();
            announcer.poll(coordinator);
        }
        let shares = shares(coordinator, &caches, shortage);
        let is_available = |keyspace: &&Keyspace| !running.contains(*keyspace) && !deferred.contains(*keyspace);
        due.extend(shares.keys().filter(is_available).cloned());

        let ready: Vec<Keyspace> = due.extract_if(.., |keyspace| !running.contains(keyspace)).collect();
        for keyspace in ready {
            let Some(cache) = caches.get(&keyspace) else { continue };
            let share = shares.get(&keyspace).copied().unwrap_or_default();
            let evictor = evictors.remove(&keyspace).unwrap_or_default();
            passes.push(evictor.run_pass(&atomic, &permits, view.clone(), cache.clone(), share));
            deferred.remove(&keyspace);
            running.insert(keyspace);
        }

        let written = async {
            drop(timeout_at(retry_at, usage.cache_written.notified()).await);
            sleep(BATCH_DELAY).await;
        };
        if running.is_empty() {
            wait_idle(written).await;
        } else if ended.is_empty() {
            tokio::select! {
                biased;
                Some(finished) = passes.next() => ended.push(finished),
                () = written => {}
            }
        }

        // During a shortage, a write to any cache concerns all of them.
        if ended.is_empty() && !shares.is_empty() {
            due.append(&mut deferred);
        }
        for Finished { keyspace, mut evictor, is_due } in ended.drain(..) {
            if is_due {
                due.insert(keyspace.clone());
            } else if shares.contains_key(&keyspace) || usage.is_pressed(&keyspace) {
                deferred.insert(keyspace.clone());
            } else {
                evictor.failing_since = None;
                evictor.takeover.lagging_since = None;
            }
            running.remove(&keyspace);
            evictors.insert(keyspace, evictor);
        }
    }
}

/// Returns the amount that each cache must free because of a shortage, unless that is nothing.
fn shares(
    coordinator: &Coordinator,
    caches: &BTreeMap<Keyspace, Tracked>,
    shortage: Shortage,
) -> BTreeMap<Keyspace, NamespaceUsage> {
    if shortage == Shortage::default() {
        return BTreeMap::new();
    }
    let usage = coordinator.replica.usage();
    let local: Vec<NamespaceUsage> = caches.keys().map(|keyspace| usage.local(keyspace)).collect();
    let records = caches.keys().map(|keyspace| usage.local_records(keyspace)).sum();
    let memory_limit =
        coordinator.replica.memory_report().and_then(|report| report.usage).map_or(0, |usage| usage.limit);
    let shares = caches.keys().cloned().zip(divide(shortage, &local, records, memory_limit));
    shares.filter(|(_, share)| *share != NamespaceUsage::default()).collect()
}

/// Returns the caches of which a node owns a part.
fn owned_caches(node: NodeId, view: &ClusterView) -> BTreeMap<Keyspace, Tracked> {
    let caches = tracked(node, view).into_iter().filter(|tracked| tracked.quota.is_cache());
    caches.map(|cache| (cache.keyspace.clone(), cache)).collect()
}

/// Divides a shortage among the caches, in proportion to their local sizes. Each cache frees only half of its share at a
/// time, because the other owners are likely to be evicting too. `records` is the number of all their keys and pages.
fn divide(shortage: Shortage, local: &[NamespaceUsage], records: u64, memory_limit: u64) -> Vec<NamespaceUsage> {
    let kept_records = scale(memory_limit, KEPT_INDEX_PERCENT, 100) / INDEX_BYTES_PER_KEY;
    let freed_records = shortage.index_bytes.div_ceil(INDEX_BYTES_PER_KEY).min(records.saturating_sub(kept_records));
    let bytes: u64 = local.iter().map(|usage| usage.bytes).sum();
    let to_free = |usage: &NamespaceUsage| {
        NamespaceUsage::new(
            scale(freed_records, usage.keys, records).div_ceil(2),
            scale(shortage.record_bytes.min(bytes), usage.bytes, bytes).div_ceil(2),
        )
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
    NamespaceUsage::new(excess(quota.max_keys, total.keys, led.keys), excess(quota.max_bytes, total.bytes, led.bytes))
}

/// Returns the amount that a node evicts in a [`Takeover`]. Each of the `copies` owners of a partition may take over, so
/// each evicts only its part of the excess.
fn takeover_share(cache: &Tracked, total: NamespaceUsage, copies: usize) -> NamespaceUsage {
    let replicas = u64::from(cache.partitions.count()) * copies.max(1) as u64;
    let share = |max: Option<u64>, total: u64| {
        max.map_or(0, |max| total.saturating_sub(max).saturating_mul(cache.owned.len() as u64).div_ceil(replicas))
    };
    NamespaceUsage::new(share(cache.quota.max_keys, total.keys), share(cache.quota.max_bytes, total.bytes))
}

impl Evictor {
    /// Runs one [pass](Self::pass) as soon as a permit is free.
    async fn run_pass(
        mut self,
        atomic: &Arc<AtomicNamespaces>,
        permits: &Semaphore,
        view: Arc<ClusterView>,
        cache: Tracked,
        shortage: NamespaceUsage,
    ) -> Finished {
        let permit = permits.acquire().await;
        let evicted = self.pass(atomic, &view, &cache, shortage).await;
        drop(permit);

        // While writes wait, none of them would cause the next pass.
        let is_behind = atomic.coordinator().replica.is_eviction_behind(&cache.keyspace.key(b""));
        if evicted == 0 || evicted < limits::EVICTION_BATCH_MAX / 8 && !is_behind {
            sleep(BATCH_DELAY).await;
        }
        Finished { keyspace: cache.keyspace, evictor: self, is_due: evicted > 0 || is_behind }
    }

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
        let summaries = coordinator.replica.summaries();
        summaries.advance(coordinator.env.wall_ms());
        let Some((ring, total)) = ring.zip(usage.estimate(keyspace)) else { return 0 };
        let register =
            atomic_namespace(view, keyspace).map(|namespace| view.place(&namespace, &InternalKey::Register.key(&[])).1);
        if !coordinator.replica.is_caught_up() {
            usage.set_throttle(keyspace, Throttle::Never);
            return 0;
        }
        if self.resume_at.is_some_and(|at| Instant::now() < at) {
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
        let led_usage =
            if led.len() == cache.owned.len() { usage.local(keyspace) } else { summaries.usage_in(keyspace, &led) };
        let over_quota = excess(cache.quota, total, led_usage, led.len() as u64, cache.partitions.count().into());
        let remaining = NamespaceUsage::new(total.keys - over_quota.keys, total.bytes - over_quota.bytes);
        let is_lagging = is_far_above(cache.quota, remaining);
        let must_take_over = self.takeover.is_due(is_lagging);
        let none = NamespaceUsage::default();
        let (wanted, partitions) = if shortage != none {
            (shortage, &cache.owned)
        } else if must_take_over {
            let copies = cache.owned.first().map_or(1, |partition| ring.preference_list(*partition).len());
            (takeover_share(cache, total, copies), &cache.owned)
        } else {
            (over_quota, &led)
        };

        // The sequencer rejects all other transactions during a restore. After a `FLUSHDB`, the usage includes the deleted
        // keys until their records are gone.
        if register.is_some()
            && (wanted != none || is_lagging)
            && let Ok(header) = coordinator.register_header(keyspace).await
            && (header.restore().is_some() || header.flush_number().is_some() && shortage == none)
        {
            self.takeover = Takeover::default();
            usage.set_throttle(keyspace, Throttle::Never);
            return 0;
        }
        if wanted == none {
            self.failing_since = None;
            usage.set_stuck(keyspace, false);
            // Writes must not outpace the evictions of the other owners either.
            usage.set_throttle(keyspace, Throttle::FarAboveLimit);
            return 0;
        }

        let must_free_space = shortage.keys == 0 && shortage.bytes > 0;
        let source = Source { keyspace, policy: cache.quota.eviction, ring, partitions, must_free_space };
        let average_bytes = total.bytes.checked_div(total.keys).unwrap_or(0).max(1);
        let is_short = shortage.keys.max(shortage.bytes / average_bytes) > total.keys / 200;
        usage.set_throttle(keyspace, if is_short { Throttle::Always } else { Throttle::FarAboveLimit });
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
        match &result {
            // If all candidates have changed, then this node's records are outdated, and so is its count. In an ordinary
            // namespace, the failed deletes have repaired those records.
            Ok(0) if register.is_some() => usage.set_throttle(keyspace, Throttle::Never),
            Ok(1..) => {}
            Ok(_) | Err(_) => usage.set_throttle(keyspace, Throttle::FarAboveLimit),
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

        let mut candidates = Vec::new();
        let mut bytes = 0;
        while wanted != NamespaceUsage::default()
            && candidates.len() < limits::EVICTION_BATCH_MAX
            && bytes < BATCH_BYTES
            && let Some(candidate) = self.sweep.pop()
        {
            wanted = NamespaceUsage::new(wanted.keys.saturating_sub(1), wanted.bytes.saturating_sub(candidate.bytes));
            bytes += candidate.bytes;
            candidates.push(candidate);
        }
        let results = delete(atomic, source, candidates).await?;
        let evicted = results.iter().filter(|result| result.is_ok()).count();
        coverage::reached_if(evicted > 0, Branch::KeyEvicted);
        coordinator.meters.evicted_keys.count(evicted);

        // This node's own copies of the deletes may still be queued, and the next pass must see them.
        coordinator.replica.barrier().await?;
        let has_failed = |result: &Result<(), ServeError>| !matches!(result, Ok(()) | Err(ServeError::Condition(_)));
        match results.first() {
            Some(Err(error)) if results.iter().all(has_failed) => Err(error.clone()),
            _ => Ok(evicted),
        }
    }
}

/// Returns the namespace of a keyspace if it is atomic.
fn atomic_namespace(view: &ClusterView, keyspace: &Keyspace) -> Option<Namespace> {
    Namespace::new(keyspace.namespace()).ok().filter(|namespace| view.is_atomic(namespace))
}

/// Deletes each candidate unless it has changed since it was sampled. Returns the results of the attempts.
async fn delete(
    atomic: &Arc<AtomicNamespaces>,
    source: Source<'_>,
    candidates: Vec<Candidate>,
) -> Result<Vec<Result<(), ServeError>>, ServeError> {
    let coordinator = atomic.coordinator();
    let view = coordinator.view();
    // Check the policy again, so that no key is evicted under a policy that has been replaced.
    let namespace = Namespace::new(source.keyspace.namespace()).ok().filter(|namespace| {
        view.catalog().quota(namespace).eviction == source.policy && view.keyspace(namespace) == Some(source.keyspace)
    });
    let Some(namespace) = namespace else { return Ok(Vec::new()) };

    let is_atomic = atomic.serves(&view, &namespace);
    let mut results = Vec::new();
    let mut evictions = Vec::new();
    let mut deletes = Vec::new();
    for Candidate { partition, key, header, collection, .. } in candidates {
        let locator = &coordinator.locator;
        let located = record::position(locator.hash(), &key).zip(locator.storage_key_in(partition, key));
        let Some(((position, storage_key), state)) = located.zip(record::decode_header(&header).ok()) else {
            results.push(Err(ServeError::Unavailable("the record is unreadable".into())));
            continue;
        };
        let mut request_ids = state.requests_seen();
        request_ids::trim(&mut request_ids);
        let context = KeyContext { position, context: state.context().clone(), request_ids };
        if !is_atomic {
            deletes.push(delete_ordinary(coordinator, view.version(), storage_key, context));
        } else if let Some((_, key)) = record::split_namespaced_key(&storage_key.key) {
            evictions.push(Eviction { key: Blob(key), context, collection });
        }
    }
    results.extend(join_all(deletes).await);
    if !evictions.is_empty() {
        results.extend(atomic.evict(&namespace, evictions, EVICTION_TIMEOUT).await?);
    }
    Ok(results)
}

async fn delete_ordinary(
    coordinator: &Coordinator,
    layout: u64,
    storage_key: StorageKey,
    context: KeyContext,
) -> Result<(), ServeError> {
    let arrived = Instant::now();
    let stages = StageTimings::default();
    let work = coordinator.in_flight.begin();
    let scope = RequestScope {
        trace: TraceId::NONE,
        arrived,
        sent: None,
        deadline: arrived + EVICTION_TIMEOUT,
        layout,
        stages: &stages,
        work: &work,
    };
    delete_unchanged(coordinator, &storage_key, Quorum::any(1), context, scope).await.map(drop)
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::EvictionPolicy;

    use super::*;

    fn keys(keys: u64) -> NamespaceUsage {
        NamespaceUsage::new(keys, 0)
    }

    #[test]
    fn node_evicts_only_from_its_share_of_a_full_cache() {
        let quota = Quota::new(Some(90), None, EvictionPolicy::NoEviction);
        let excess = |total, led| excess(quota, keys(total), keys(led), 1, 3).keys;
        assert_eq!([excess(90, 50), excess(95, 50), excess(120, 35), excess(120, 30)], [0, 5, 5, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_takeover_is_delayed() {
        let mut takeover = Takeover::default();
        for _ in 0..2 {
            assert!(!takeover.is_due(true));
            sleep(TAKEOVER_DELAY).await;
            assert!(takeover.is_due(true) && !takeover.is_due(false) && takeover.is_due(true));
            assert!(!takeover.is_due(false));
            sleep(INTERVAL).await;
        }
    }

    #[test]
    fn shortage_is_divided_by_size() {
        let shortage = Shortage { index_bytes: 80 * INDEX_BYTES_PER_KEY, record_bytes: 0 };
        assert_eq!(divide(shortage, &[keys(300), keys(100), keys(0)], 400, 0), [keys(30), keys(10), keys(0)]);
        assert_eq!(divide(shortage, &[keys(0)], 0, 0), [keys(0)]);
    }

    #[test]
    fn shortage_spares_caches_that_hold_almost_no_memory() {
        let shortage = Shortage { index_bytes: u64::MAX, record_bytes: 0 };
        let memory_limit = 100_000 * INDEX_BYTES_PER_KEY;
        assert_eq!(divide(shortage, &[keys(1_000)], 1_000, memory_limit), [keys(0)]);
        assert_eq!(divide(shortage, &[keys(1_200)], 1_200, memory_limit), [keys(100)]);
        // Most of these records are pages.
        assert_eq!(divide(shortage, &[keys(20)], 2_000, memory_limit), [keys(5)]);
    }
}
