//! The state of the namespaces that have a quota or an eviction policy: whether they admit writes, and when their keys were
//! last read. Their usage comes from the [summaries](crate::summary).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dynamomini_model::hash::ClusterHash;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record;
use dynamomini_model::types::{NamespaceUsage, PartitionId, Partitions, Quota};
use dynamomini_storage::MemoryState;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::access_times;
use crate::access_times::AccessTimes;
use crate::summary::{QuotaUsage, Summaries};

const TYPICAL_PAGE_BYTES: u64 = 1536;
/// A cache may exceed its quota by a twentieth, or by these amounts, before its writes wait.
const BACKLOG_MIN: NamespaceUsage = NamespaceUsage::new(256, 64 * 1024);
/// The time for which a memory shortage is reported. Each round of evictions ends the shortage for a moment.
const SHORTAGE_REPORT_TIME: Duration = Duration::from_secs(60);

/// A keyspace whose usage is counted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tracked {
    pub keyspace: Keyspace,
    pub quota: Quota,
    /// The partitioning of the whole keyspace.
    pub partitions: Partitions,
    pub owned: Vec<PartitionId>,
}

/// The condition under which the writes to a cache wait for evictions. They never wait while the cache is stuck.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Throttle {
    Never,
    /// The store urgently needs memory, and the cache may have keys. This applies until the cache has been counted and
    /// examined, because nothing is evicted before that.
    MemoryIsShort,
    /// The cache is far above its quota, or has keys whose memory the store urgently needs.
    FarAboveLimit,
    Always,
}

/// The usage of all tracked keyspaces.
#[derive(Debug)]
pub struct UsageTable {
    hash: ClusterHash,
    pub(super) summaries: Arc<Summaries>,
    /// Whether any keyspace is tracked. It lets requests skip the locks.
    is_active: AtomicBool,
    keyspaces: Mutex<BTreeMap<Keyspace, Limits>>,
    recency: RwLock<Recency>,
    /// The caches that have changed since the eviction loop last asked, and were then under pressure.
    pressed: Mutex<BTreeSet<Keyspace>>,
    /// The last time at which the caches had to free memory.
    memory_short_at: Mutex<Option<Instant>>,
    /// Notified when the usage of a cache has changed.
    pub cache_written: Notify,
}

/// The reads of the caches that evict their least recently used keys.
#[derive(Debug, Default)]
struct Recency {
    keyspaces: BTreeSet<Keyspace>,
    times: AccessTimes,
}

/// The quota of one keyspace, and the state of its eviction.
#[derive(Debug)]
struct Limits {
    quota: Quota,
    partitions: Partitions,
    /// Whether a cache is unable to evict keys, and must therefore reject writes at its quota.
    is_stuck: bool,
    throttle: Throttle,
    /// The time until which another owner of a partition counts as short of memory.
    owner_short_until: BTreeMap<PartitionId, Instant>,
}

/// The state from which a write to a keyspace is admitted or rejected.
#[derive(Debug, Clone)]
pub(super) struct QuotaState {
    pub(super) keyspace: Keyspace,
    pub(super) quota: Quota,
    /// The usage, if a write that would exceed the quota must fail.
    pub(super) enforced: Option<NamespaceUsage>,
    /// Whether the keyspace is a cache, and another owner of the key is short of memory.
    pub(super) has_short_owner: bool,
}

/// Checks whether the usage of a cache exceeds its quota by so much that writes must wait.
pub fn is_far_above(quota: Quota, usage: NamespaceUsage) -> bool {
    let exceeds = |amount: u64, max: Option<u64>, backlog_min: u64| {
        max.is_some_and(|max| amount.saturating_sub(max) > backlog_min.max(max / 20))
    };
    exceeds(usage.keys, quota.max_keys, BACKLOG_MIN.keys) || exceeds(usage.bytes, quota.max_bytes, BACKLOG_MIN.bytes)
}

impl Limits {
    /// Returns the usage that writes are checked against. A cache has none for as long as it can evict keys.
    fn enforced(&self, estimate: impl FnOnce() -> Option<NamespaceUsage>) -> Option<NamespaceUsage> {
        if self.quota.is_cache() && !self.is_stuck { None } else { estimate() }
    }

    fn is_near_quota(&self, usage: NamespaceUsage) -> bool {
        let is_near = |amount: u64, max: Option<u64>| max.is_some_and(|max| amount >= max - max / 10);
        is_near(usage.keys, self.quota.max_keys) || is_near(usage.bytes, self.quota.max_bytes)
    }

    /// Checks whether this is a cache that exceeds its quota, or that rejects writes.
    fn is_pressed(&self, usage: NamespaceUsage) -> bool {
        let exceeds = |amount: u64, max: Option<u64>| max.is_some_and(|max| amount > max);
        let is_over_quota = exceeds(usage.keys, self.quota.max_keys) || exceeds(usage.bytes, self.quota.max_bytes);
        self.quota.is_cache() && (is_over_quota || self.is_stuck)
    }

    fn is_behind(&self, is_memory_short: bool, estimate: impl FnOnce() -> Option<NamespaceUsage>) -> bool {
        if self.is_stuck || !self.quota.is_cache() {
            return false;
        }
        match self.throttle {
            Throttle::Never => false,
            Throttle::MemoryIsShort => is_memory_short && estimate().is_none_or(|usage| usage.keys > 0),
            Throttle::FarAboveLimit => {
                estimate().is_some_and(|usage| is_far_above(self.quota, usage) || is_memory_short && usage.keys > 0)
            }
            Throttle::Always => true,
        }
    }
}

impl UsageTable {
    pub(super) fn new(hash: ClusterHash, summaries: Arc<Summaries>) -> Self {
        Self {
            hash,
            summaries,
            is_active: AtomicBool::new(false),
            keyspaces: Mutex::default(),
            recency: RwLock::default(),
            pressed: Mutex::default(),
            memory_short_at: Mutex::default(),
            cache_written: Notify::new(),
        }
    }

    /// Checks whether any of these namespaced keys belongs to a tracked keyspace.
    pub(super) fn tracks_any<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) -> bool {
        self.is_active() && {
            let keyspaces = self.keyspaces.lock();
            keys.filter_map(record::keyspace_of).any(|name| keyspaces.contains_key(name))
        }
    }

    fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// Sets the keyspaces to track. The counts of partitions that were tracked before are kept.
    pub fn track(&self, tracked: Vec<Tracked>) {
        let lru = tracked.iter().filter(|tracked| tracked.quota.eviction.is_lru());
        let lru: BTreeSet<Keyspace> = lru.map(|tracked| tracked.keyspace.clone()).collect();
        let mut keyspaces = self.keyspaces.lock();
        let mut previous = std::mem::take(&mut *keyspaces);
        let mut owned_partitions = BTreeMap::new();
        for Tracked { keyspace, quota, partitions, owned } in tracked {
            let old = previous.remove(&keyspace).filter(|old| old.partitions == partitions);
            let owner_short_until = old.map(|old| old.owner_short_until).unwrap_or_default();
            owned_partitions.insert(keyspace.clone(), owned.into_iter().collect());
            keyspaces.insert(
                keyspace,
                Limits { quota, partitions, is_stuck: false, throttle: Throttle::MemoryIsShort, owner_short_until },
            );
        }
        self.summaries.set_quotas(owned_partitions);
        self.is_active.store(!keyspaces.is_empty(), Ordering::Release);
        drop(keyspaces);

        let mut recency = self.recency.write();
        if lru.is_empty() {
            recency.times = AccessTimes::default();
        }
        recency.keyspaces = lru;
    }

    /// Resets the state of the caches to that before their first count, because their usage is no longer known.
    pub fn forget_pressure(&self) {
        for limits in self.keyspaces.lock().values_mut() {
            limits.is_stuck = false;
            limits.throttle = Throttle::MemoryIsShort;
        }
    }

    fn usage(&self, keyspace: &Keyspace) -> QuotaUsage {
        self.summaries.quota_usage(keyspace.as_str()).unwrap_or_default()
    }

    /// Returns the estimated usage of a keyspace in the whole cluster, or `None` if it has not been counted.
    pub fn estimate(&self, keyspace: &Keyspace) -> Option<NamespaceUsage> {
        self.usage(keyspace).estimate
    }

    /// Returns the usage of all owned partitions.
    pub fn local(&self, keyspace: &Keyspace) -> NamespaceUsage {
        self.usage(keyspace).local
    }

    /// Returns the approximate number of live records in all owned partitions, including pages.
    pub fn local_records(&self, keyspace: &Keyspace) -> u64 {
        let usage = self.usage(keyspace);
        usage.local.keys + usage.page_bytes / TYPICAL_PAGE_BYTES
    }

    /// Checks whether a keyspace is a cache that exceeds its quota, or that rejects writes.
    pub fn is_pressed(&self, keyspace: &Keyspace) -> bool {
        let usage = self.estimate(keyspace).unwrap_or_default();
        self.keyspaces.lock().get(keyspace).is_some_and(|limits| limits.is_pressed(usage))
    }

    /// Returns the caches that were [pressed](Self::is_pressed) after a change since the last call.
    pub fn take_pressed(&self) -> BTreeSet<Keyspace> {
        std::mem::take(&mut self.pressed.lock())
    }

    /// Records that the caches must free memory.
    pub fn record_memory_shortage(&self) {
        *self.memory_short_at.lock() = Some(Instant::now());
    }

    /// Returns the number of live keys that this node holds in caches, if those have recently had to free memory.
    pub fn cache_keys_in_shortage(&self) -> Option<u64> {
        if self.memory_short_at.lock().is_none_or(|at| at.elapsed() >= SHORTAGE_REPORT_TIME) {
            return None;
        }
        let keyspaces = self.keyspaces.lock();
        let caches = keyspaces.iter().filter(|(_, limits)| limits.quota.is_cache());
        Some(caches.map(|(keyspace, _)| self.local(keyspace).keys).sum())
    }

    /// Reports to the eviction loop that the usage of these keyspaces has changed.
    pub fn report_changes<'a>(&self, names: impl Iterator<Item = &'a str>) {
        let keyspaces = self.keyspaces.lock();
        let mut previous = None;
        for name in names.filter(|name| previous.replace(*name) != Some(*name)) {
            let Some((keyspace, limits)) = keyspaces.get_key_value(name) else { continue };
            if !limits.quota.is_cache() {
                continue;
            }
            if limits.is_pressed(self.estimate(keyspace).unwrap_or_default()) {
                self.pressed.lock().insert(keyspace.clone());
            }
            // A cache within its quota can still cause a shortage.
            self.cache_written.notify_one();
        }
    }

    /// Like [`Self::estimate`], but only for a keyspace that is near its quota, and that rejects writes at that quota.
    pub fn estimate_if_tight(&self, keyspace: &Keyspace) -> Option<NamespaceUsage> {
        let keyspaces = self.keyspaces.lock();
        let limits = keyspaces.get(keyspace)?;
        limits.enforced(|| self.estimate(keyspace)).filter(|usage| limits.is_near_quota(*usage))
    }

    /// Returns the state of a key's keyspace, or `None` if the keyspace is not tracked.
    pub(super) fn quota_state(&self, key: &[u8], wall_ms: impl FnOnce() -> u64) -> Option<QuotaState> {
        if !self.is_active() {
            return None;
        }
        let keyspaces = self.keyspaces.lock();
        let (keyspace, limits) = keyspaces.get_key_value(record::keyspace_of(key)?)?;
        let enforced = limits.enforced(|| {
            self.summaries.advance(wall_ms());
            self.estimate(keyspace)
        });
        let short_until = || limits.owner_short_until.get(&limits.partitions.of(record::position(&self.hash, key)?));
        let has_short_owner = limits.quota.is_cache() && short_until().is_some_and(|until| Instant::now() < *until);
        Some(QuotaState { keyspace: keyspace.clone(), quota: limits.quota, enforced, has_short_owner })
    }

    /// Records that the node that owns the partitions of `tracked` is short of memory.
    pub fn set_owner_short(&self, tracked: &Tracked, until: Instant) {
        if let Some(limits) = self.keyspaces.lock().get_mut(&tracked.keyspace) {
            limits.owner_short_until.extend(tracked.owned.iter().map(|partition| (*partition, until)));
        }
    }

    /// Records whether a cache is unable to evict keys.
    pub fn set_stuck(&self, keyspace: &Keyspace, is_stuck: bool) {
        if let Some(limits) = self.keyspaces.lock().get_mut(keyspace) {
            limits.is_stuck = is_stuck;
        }
    }

    /// Sets the condition under which the writes to a cache wait.
    pub fn set_throttle(&self, keyspace: &Keyspace, throttle: Throttle) {
        if let Some(limits) = self.keyspaces.lock().get_mut(keyspace) {
            limits.throttle = throttle;
        }
    }

    /// Checks whether the cache of a namespaced key has fallen behind with evicting.
    pub(super) fn is_behind(&self, key: &[u8], memory: impl FnOnce() -> MemoryState) -> bool {
        if !self.is_active() {
            return false;
        }
        let is_memory_short = memory().throttles_caches;
        let keyspaces = self.keyspaces.lock();
        let tracked = record::keyspace_of(key).and_then(|name| keyspaces.get_key_value(name));
        tracked.is_some_and(|(keyspace, limits)| limits.is_behind(is_memory_short, || self.estimate(keyspace)))
    }

    /// Records the read of a key, if its keyspace evicts the least recently used keys.
    pub(super) fn record_read(&self, key: &[u8], wall_ms: impl FnOnce() -> u64) {
        if !self.is_active() {
            return;
        }
        let recency = self.recency.read();
        if record::keyspace_of(key).is_some_and(|name| recency.keyspaces.contains(name)) {
            recency.times.record(access_times::hash(key), wall_ms());
        }
    }

    /// Returns the time since the key with this hash was last read here, or `None` if no read was recorded.
    pub fn idle_ms(&self, hash: u64, wall_ms: u64) -> Option<u64> {
        self.recency.read().times.idle_ms(hash, wall_ms)
    }

    /// Enlarges the table of reads if the caches have outgrown it.
    pub(super) fn grow_access_times(&self) {
        let lru = |(keyspace, limits): (&Keyspace, &Limits)| {
            limits.quota.eviction.is_lru().then(|| self.local(keyspace).keys)
        };
        let keys = self.keyspaces.lock().iter().filter_map(lru).reduce(u64::saturating_add);
        let grown = keys.and_then(|keys| self.recency.read().times.grown_for(keys));
        if let Some(grown) = grown {
            self.recency.write().times = grown;
        }
    }
}
