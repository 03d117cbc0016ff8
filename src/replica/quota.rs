//! Decides whether a client's write fits into its namespace.
//!
//! Only the node that coordinates a write checks it. Replication and repair ignore quotas, so replicas never differ
//! because of one.
//!
//! A cache rejects a write instead of evicting if the value alone would exceed the quota, if a volatile policy finds
//! too few keys with a TTL, if evictions have failed for five seconds, or if the key is new and one of its owners is
//! close to its memory limit.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_collections::Header;
use dynamomini_common::meter::quantity;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{NamespaceUsage, Quota};
use dynamomini_storage::{MemoryPressure, MemoryState, Shortage, StoreError};
use dynamomini_wire::error::ServeError;
use tokio::time::timeout;

use crate::usage::{QuotaState, UsageTable};
use crate::{Replica, limits, storage_error, summary};

/// The longest wait for the local store to count its queued changes.
const USAGE_TIMEOUT: Duration = Duration::from_millis(500);

/// The limits that apply to a write of one key.
#[derive(Debug, Clone)]
pub struct QuotaCheck {
    table: Arc<UsageTable>,
    keyspace: Keyspace,
    key_len: usize,
    quota: Quota,
    usage: Option<NamespaceUsage>,
    /// Whether the namespace is a cache that must leave the remaining memory to the other namespaces.
    yields_memory: bool,
}

impl QuotaCheck {
    /// Returns the check for a namespaced key, or `None` if every write of the key fits.
    pub(crate) fn new(
        table: &Arc<UsageTable>,
        memory: impl FnOnce() -> MemoryState,
        wall_ms: impl FnOnce() -> u64,
        key: &[u8],
    ) -> Option<Self> {
        let QuotaState { keyspace, quota, enforced, has_short_owner } = table.quota_state(key, wall_ms)?;
        let yields_memory = has_short_owner || quota.is_cache() && memory().pressure >= MemoryPressure::High;
        let key_len = summary::user_key_len(key);
        let check = Self { table: table.clone(), keyspace, key_len, quota, usage: enforced, yields_memory };
        (check.limits_growth() || check.cache_bytes().is_some()).then_some(check)
    }

    /// Checks whether a write can be rejected because of the data that the namespace already has.
    pub fn limits_growth(&self) -> bool {
        self.usage.is_some() || self.yields_memory
    }

    /// Lowers the usage to an amount that it is known not to exceed.
    pub fn cap_usage(&mut self, max: NamespaceUsage) {
        if let Some(usage) = &mut self.usage {
            usage.keys = usage.keys.min(max.keys);
            usage.bytes = usage.bytes.min(max.bytes);
        }
    }

    /// Returns the quota of bytes if the namespace is a cache.
    pub fn cache_bytes(&self) -> Option<u64> {
        self.quota.max_bytes.filter(|_| self.quota.is_cache())
    }

    /// Returns the size of the stored pages of a collection.
    pub fn page_bytes(&self, id: u64) -> u64 {
        self.table.summaries.page_bytes(&self.keyspace, id)
    }

    /// Returns the size of the stored pages to which a value refers, which is 0 unless the value is a header.
    pub fn referenced_bytes(&self, value: &[u8]) -> u64 {
        Header::decode(value).map_or(0, |header| self.page_bytes(header.id))
    }

    /// Checks whether [`Self::admit`] could reject a value of this size.
    pub fn may_reject(&self, new_len: usize) -> bool {
        self.limits_growth() || self.cache_bytes().is_some_and(|max| (self.key_len + new_len) as u64 > max)
    }

    /// Checks that a key with its value of this total size fits into an empty cache. The cache would otherwise evict all
    /// other keys, and then this one.
    pub fn admit_size(&self, bytes: u64) -> Result<(), ServeError> {
        let Some(max) = self.cache_bytes().filter(|max| bytes > *max) else { return Ok(()) };
        Err(ServeError::over_quota(&format!(
            "namespace {} is limited to {} (--max-bytes), and the value alone needs {}; raise the limit with \
             `dynamomini namespace set`",
            self.keyspace.namespace(),
            quantity::bytes(max),
            quantity::bytes(bytes)
        )))
    }

    /// Checks a write that replaces a value of `old_len` bytes, or no value, with `new_len` bytes. A write that adds
    /// nothing always fits.
    pub fn admit(&self, old_len: Option<usize>, new_len: usize) -> Result<(), ServeError> {
        let added_bytes = old_len.map_or(self.key_len + new_len, |old_len| new_len.saturating_sub(old_len));
        if added_bytes > 0 {
            self.admit_size((self.key_len + new_len) as u64)?;
        }
        self.admit_growth(u64::from(old_len.is_none()), added_bytes as u64)
    }

    /// Checks that the namespace has room for more keys and bytes.
    pub fn admit_growth(&self, added_keys: u64, added_bytes: u64) -> Result<(), ServeError> {
        let namespace = self.keyspace.namespace();
        let quota = self.quota;
        if added_keys > 0 && self.yields_memory {
            let text = format!("an owner is close to its memory limit, and the cache {namespace} takes no new keys");
            return Err(storage_error(&StoreError::Full(text)));
        }
        let Some(usage) = self.usage else { return Ok(()) };
        let exceeded = match (quota.max_keys, quota.max_bytes) {
            (Some(max), _) if added_keys > 0 && usage.keys.saturating_add(added_keys) > max => {
                format!("{max} keys (--max-keys)")
            }
            (_, Some(max)) if added_bytes > 0 && usage.bytes.saturating_add(added_bytes) > max => {
                format!("{} (--max-bytes)", quantity::bytes(max))
            }
            _ => return Ok(()),
        };
        let eviction = if quota.is_cache() {
            format!(", and {} finds no key to evict or keeps failing", quota.eviction)
        } else {
            String::new()
        };
        Err(ServeError::over_quota(&format!(
            "namespace {namespace} is limited to {exceeded}{eviction}; delete keys, or raise the limit with \
             `dynamomini namespace set`"
        )))
    }
}

impl Replica {
    pub fn usage(&self) -> &Arc<UsageTable> {
        &self.usage
    }

    /// See [`QuotaCheck::new`].
    pub fn quota_check(&self, key: &[u8]) -> Option<QuotaCheck> {
        QuotaCheck::new(&self.usage, || self.engine.memory_state(), || self.env.wall_ms(), key)
    }

    /// Waits until the usage includes the changes that are queued here. A majority may have acknowledged them without this
    /// node.
    pub async fn wait_for_usage(&self) {
        let stored = timeout(USAGE_TIMEOUT, self.barrier()).await;
        if !matches!(stored, Ok(Ok(()))) {
            tracing::debug!(?stored, "failed to wait for the local store; quotas are checked against an older count");
        }
    }

    /// Checks whether the store is so close to its memory limit that caches take no new keys.
    pub fn is_memory_low(&self) -> bool {
        self.engine.memory_state().pressure >= MemoryPressure::High
    }

    /// Checks whether the store is so close to its memory limit that writes to caches wait for evictions.
    pub fn throttles_caches(&self) -> bool {
        self.engine.memory_state().throttles_caches
    }

    /// Checks whether the cache of a namespaced key has fallen behind with evicting.
    pub fn is_eviction_behind(&self, key: &[u8]) -> bool {
        self.usage.is_behind(key, || self.engine.memory_state())
    }

    /// Records that a client has read a key.
    pub fn record_read(&self, key: &[u8]) {
        self.usage.record_read(key, || self.env.wall_ms());
    }

    /// Enlarges the table of reads if the caches have outgrown it, and the node has the memory.
    pub fn grow_access_times(&self) {
        if !self.is_memory_low() {
            self.usage.grow_access_times();
        }
    }

    /// Returns the time since each of the keys with these hashes was last read on this node.
    pub fn idle_times(&self, hashes: &[u64]) -> Result<Vec<Option<u64>>, ServeError> {
        if hashes.len() > limits::EVICTION_SAMPLE_MAX {
            let text = format!("{} keys in one request, the limit is {}", hashes.len(), limits::EVICTION_SAMPLE_MAX);
            return Err(ServeError::Limit(text.into()));
        }
        let wall_ms = self.env.wall_ms();
        Ok(hashes.iter().map(|hash| self.usage.idle_ms(*hash, wall_ms)).collect())
    }

    /// Returns the approximate amount by which a hint for a key enlarges the store. A hint for a whole bucket adds nothing.
    pub fn hint_bytes(&self, key: &[u8]) -> usize {
        if self.engine.memory_state().is_tight { 0 } else { self.engine.entry_bytes(key.len()) }
    }

    /// Returns the amounts that caches should free to keep the store away from its limits.
    pub async fn shortage(&self) -> Result<Shortage, StoreError> {
        self.engine.shortage().await
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::hash::ClusterHash;
    use dynamomini_model::types::{ClusterName, Epoch, EvictionPolicy, Namespace, Partitions};

    use super::*;
    use crate::summary::Summaries;
    use crate::usage::Tracked;

    fn check(max_keys: Option<u64>, max_bytes: Option<u64>) -> QuotaCheck {
        let quota = Quota::new(max_keys, max_bytes, EvictionPolicy::NoEviction);
        let usage = NamespaceUsage::new(10, 100);
        let keyspace = Keyspace::configured(&Namespace::default());
        let hash = ClusterHash::new(&ClusterName::new("demo").unwrap());
        let summaries = Summaries::empty(hash, Epoch(1), Partitions::new(16).unwrap(), Arc::default());
        let table = Arc::new(UsageTable::new(hash, Arc::new(summaries)));
        QuotaCheck { table, keyspace, key_len: 3, quota, usage: Some(usage), yields_memory: false }
    }

    #[test]
    fn only_growth_beyond_the_quota_is_rejected() {
        assert!(check(Some(11), None).admit(None, 5).is_ok());
        assert!(check(Some(10), None).admit(None, 0).unwrap_err().is_over_quota());
        assert!(check(Some(5), None).admit(Some(1), 1_000).is_ok());

        assert!(check(None, Some(108)).admit(None, 5).is_ok());
        assert!(check(None, Some(107)).admit(None, 5).unwrap_err().is_over_quota());
        assert!(check(None, Some(50)).admit(Some(20), 20).is_ok());
        assert!(check(None, Some(100)).admit(Some(20), 21).is_err());
    }

    #[test]
    fn cache_rejects_only_a_value_that_can_never_fit() {
        let mut check = QuotaCheck { usage: None, ..check(None, Some(50)) };
        check.quota.eviction = EvictionPolicy::AllKeysLru;
        assert!(check.admit(None, 47).is_ok() && !check.may_reject(47));
        assert!(check.admit(None, 48).unwrap_err().is_over_quota() && check.may_reject(48));
        assert!(check.admit(Some(47), 48).is_err());
        assert!(check.admit(Some(60), 55).is_ok());
    }

    #[test]
    fn uncounted_cache_delays_writes_while_memory_is_short() {
        let QuotaCheck { table, keyspace, .. } = check(None, None);
        let quota = Quota::new(None, None, EvictionPolicy::AllKeysLru);
        let partitions = Partitions::new(16).unwrap();
        table.track(vec![Tracked { keyspace: keyspace.clone(), quota, partitions, owned: vec![partitions.of(0)] }]);
        assert_eq!(table.estimate(&keyspace), None);

        let is_behind = |throttles_caches| {
            table.is_behind(&keyspace.key(b"key"), || MemoryState { throttles_caches, ..MemoryState::default() })
        };
        assert!(is_behind(true) && !is_behind(false));
        table.forget_pressure();
        assert!(is_behind(true) && !is_behind(false));
    }

    #[test]
    fn cache_leaves_scarce_memory_to_other_namespaces() {
        let check = QuotaCheck { yields_memory: true, ..check(None, None) };
        assert!(check.admit(None, 1).unwrap_err().is_full());
        assert!(check.admit(Some(1), 100).is_ok());
    }
}
