//! The local store of one node: an ordered map from keys to opaque values, with atomic batches.
//!
//! Start reading at [`Engine`], which dispatches to one of three engines:
//!
//! | module | engine |
//! |---|---|
//! | `embedded` | the default: an append-only log with an in-memory index |
//! | `redis` | a Redis server that is dedicated to the node |
//! | `memory` | a map in memory, for tests |
//!
//! With the `simulation` feature, the embedded engine can also run on a simulated disk with fault injection, and the
//! memory engine can imitate the failures of a Redis server.
//!
//! A store knows nothing about peers, and never expires or merges records. It does have an [epoch](Engine::epoch). An
//! engine renews the epoch whenever it may have lost data, and rejects batches that were computed under another epoch.
//!
//! Calls are not cancel-safe: a dropped write may or may not be applied. Callers do their own batching, and each call
//! is one log frame, Redis pipeline or Redis script.
//!
//! # The data directory
//!
//! | Path | Contents |
//! |---|---|
//! | `lock` | The lock that a running node holds, with its process ID |
//! | `store/log/*.log` | The log, in files of 1 to 512 MiB |
//! | `store/log/*.keys` | The keys and headers of a log file, for a fast startup. Optional. |
//! | `store/log/synced.mark` | The last frame that is known to be on disk: `DMMARK01`, a checksum and the frame number, 8 bytes each. Optional. |
//! | `store/log/*.mark` | Otherwise empty markers of lost or corrupt data |
//! | `store/store.lock` | The lock of the process that has the store open |
//! | `store/db` | An empty fjall database from 0.5.0 or earlier. It may be deleted if `store/log` exists. |
//! | `store/store.memo`, `redis.state` | The position file of the embedded engine or the Redis engine |
//! | `founding`, `layout`, `vote` | The cluster's initial parameters, the current layout and catalog, and this node's vote on the next ones |
//! | `founding.token`, `founder` | The right to found a cluster, and whether the node has founded one alone |
//! | `informed`, `missed-copy` | Whether the node has the catalog, and whether it has gained partitions while it was down |
//! | `awaited`, `abandoned`, `awaited-obstacle` | The members that a recovery waits for, and those that an operator has given up |
//! | `members` | The members that this node has learned through gossip |
//! | `accepted.crl` | The certificate revocation lists in force, in DER |
//! | `siblings` | The namespaces that this node has served with siblings |
//! | `tasks` | Paused and recently finished tasks |
//! | `gossip.keys`, `endpoint.keys` | Secret keys for gossip and for the QUIC endpoint |
//! | `trees` | The hash trees, saved during a clean shutdown |
//!
//! A file that ends in `.old` is the previous version of the file with the same name.

pub mod awaited;
mod cache;
mod config;
mod embedded;
mod epoch;
mod error;
mod health;
mod key_cursor;
pub mod limits;
pub mod lock;
mod memory;
mod memory_limit;
mod memory_state;
mod position_file;
mod prefetch;
mod records;
#[cfg(feature = "redis")]
mod redis;
mod scan_range;
#[cfg(any(test, feature = "simulation"))]
mod simulated;

#[cfg(test)]
pub(crate) mod contract;

use std::time::Duration;

use bytes::Bytes;
pub use config::{Durability, RedisConfig, RedisSecrets, RedisTls, RedisTlsIdentity, StoreConfig};
use dynamomini_common::env::Env;
use dynamomini_model::capacity::ResourceUsage;
use dynamomini_model::key_range::KeyRange;
use dynamomini_model::types::{Bucket, ClusterName, Epoch, NodeName, Partitions};
pub use embedded::loss::{LossCause, accept_loss, has_lost_records};
pub use embedded::{Embedded, EmbeddedOptions, check_embedded_store};
pub use epoch::EpochLineage;
pub use error::{OpenError, StoreError, Warning};
use futures_util::future::BoxFuture;
pub use health::Health;
pub use key_cursor::KeyCursor;
pub use memory::{Memory, MemorySnapshot};
pub use memory_limit::{MemoryPressure, MemoryProbe, MemoryReport, MemoryState, MemoryUsage};
pub use prefetch::Extent;
#[cfg(feature = "redis")]
pub use redis::Redis;
use scan_range::{KeyListing, ScanRange};
pub use scan_range::{ScanFilter, ScanKeys};
#[cfg(any(test, feature = "simulation"))]
pub use simulated::Corruption;
#[cfg(any(test, feature = "simulation"))]
pub use simulated::Disk;
#[cfg(any(test, feature = "simulation"))]
pub use simulated::DiskFaults;
#[cfg(any(test, feature = "simulation"))]
pub use simulated::DiskSnapshot;

/// The full key of a record: its bucket and its key within the bucket.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StorageKey {
    /// One of the [`StoreIdentity::buckets`], or [`Bucket::SYSTEM`].
    pub bucket: Bucket,
    /// The key within the bucket: 1 to [`limits::STORE_KEY_MAX`] arbitrary bytes.
    pub key: Bytes,
}

impl StorageKey {
    /// Returns a deep copy. The original key may point into a large message buffer, which would stay allocated for as
    /// long as the key is kept.
    pub fn detached(&self) -> Self {
        Self { bucket: self.bucket, key: Bytes::copy_from_slice(&self.key) }
    }
}

/// One change in a batch. If a batch changes a key twice, the later change wins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mutation {
    /// Inserts or replaces a record.
    Put {
        /// The key of the record.
        slot: StorageKey,
        /// The value, up to [`limits::RECORD_MAX`] bytes.
        value: Bytes,
    },
    /// Removes a record if it exists.
    Delete {
        /// The key of the record.
        slot: StorageKey,
    },
}

impl Mutation {
    /// Returns the key that the mutation changes.
    pub fn storage_key(&self) -> &StorageKey {
        match self {
            Self::Put { slot: storage_key, .. } | Self::Delete { slot: storage_key } => storage_key,
        }
    }
}

/// One page of a scan over a bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScanPage {
    /// Keys and values in ascending order of keys.
    pub items: Vec<(Bytes, Bytes)>,
    /// Whether more records may follow the last item.
    pub more: bool,
    /// The number of corrupt regions that were skipped. Records that existed only there are missing.
    pub corrupt_regions: u64,
    /// The number of dead records that the engine passed over, if the scan asked only for live ones.
    pub skipped: usize,
}

impl ScanPage {
    /// Returns whether any record of the page is unreadable or missing because of corruption.
    pub fn has_corruption(&self) -> bool {
        self.corrupt_regions > 0 || self.items.iter().any(|(_, value)| *value == UNREADABLE)
    }
}

/// The value that an engine returns in place of a corrupt record. This value is empty, whereas a valid record is never
/// empty, so the caller's validation rejects it like any other corrupt record. Overwriting the record repairs it.
pub const UNREADABLE: Bytes = Bytes::new();

/// The result of reading one key, with flags that tell the caller whether the value is validated and complete.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredValue {
    /// The value, or `None` if the key does not exist.
    pub value: Option<Bytes>,
    /// Whether the value has stayed in memory since it was validated, as for [`Engine::write_checked`].
    pub is_checked: bool,
    /// Whether `value` is only the prefix that contains the record's header. See [`Engine::get_for_update`].
    pub is_header: bool,
}

impl From<Option<Bytes>> for StoredValue {
    fn from(value: Option<Bytes>) -> Self {
        Self { value, is_checked: false, is_header: false }
    }
}

impl From<StoredValue> for Option<Bytes> {
    fn from(stored: StoredValue) -> Self {
        stored.value
    }
}

/// The options for writing a batch.
#[derive(Debug, Clone, Copy)]
struct WriteOptions {
    /// Whether to sync before returning, if the configured durability requires it.
    synced: bool,
    /// Whether the caller has validated the values. See [`StoredValue`].
    is_checked: bool,
    /// Whether a full store may use its reserve for the batch, although the batch stores values.
    uses_reserve: bool,
}

impl WriteOptions {
    /// A synced write of unvalidated values.
    const SYNCED: Self = Self { synced: true, is_checked: false, uses_reserve: false };
}

/// A callback that runs once a batch is in the log, before the log is synced. From then on, only a crash of the machine
/// or a disk failure can lose the batch. If the sync fails, the batch is applied anyway and is synced later.
///
/// The callback is dropped without being called if the batch cannot be written, or if no sync follows.
pub type BeforeSync = Box<dyn FnOnce() + Send>;

/// The size of a store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreSize {
    /// The number of records.
    pub keys: u64,
    /// The number of records in [`Bucket::SYSTEM`], which are included in `keys`.
    pub system: u64,
    /// The size in bytes. The memory engine counts keys and values, the embedded engine counts its log including
    /// garbage, and the Redis engine reports the memory of the whole server.
    pub bytes: u64,
    /// Like `bytes`, but the embedded engine counts all of its files, including spare files and key files.
    pub footprint: u64,
}

/// The amounts by which a store is too large for its memory or its disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Shortage {
    /// Bytes of the index, whose size depends only on the keys.
    pub index_bytes: u64,
    /// Bytes of whole records.
    pub record_bytes: u64,
}

/// The node and cluster that a store belongs to. Opening a store fails if it has recorded a different identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreIdentity {
    pub cluster: ClusterName,
    pub node: NodeName,
    /// The number of buckets, which equals the partition count at the time the cluster was created.
    pub buckets: Partitions,
}

impl std::fmt::Display for StoreIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { cluster, node, buckets } = self;
        write!(f, "node {node} of cluster {cluster} with {} partitions", buckets.count())
    }
}

/// An open store. Clones share the same store.
#[derive(Debug, Clone)]
pub enum Engine {
    /// The in-memory engine.
    Memory(Memory),
    /// The embedded engine.
    Embedded(Embedded),
    /// The Redis engine.
    #[cfg(feature = "redis")]
    Redis(Redis),
}

/// Calls the same method on whichever engine is in use.
macro_rules! dispatch {
    ($engine:expr, $inner:ident => $call:expr) => {
        match $engine {
            Engine::Memory($inner) => $call,
            Engine::Embedded($inner) => $call,
            #[cfg(feature = "redis")]
            Engine::Redis($inner) => $call,
        }
    };
}

impl Engine {
    /// Opens or creates the store, and decides whether to keep or renew the store's epoch. Background tasks run in a
    /// child scope of `env`.
    ///
    /// # Errors
    /// [`OpenError`] describes the problem and its remedy. The store is left unchanged.
    pub async fn open(
        config: &StoreConfig,
        identity: &StoreIdentity,
        env: &Env,
    ) -> Result<(Self, Vec<Warning>), OpenError> {
        Self::open_with(config, identity, env, false).await
    }

    /// Like [`Self::open`]. If `may_salvage` is set, unreadable blocks of the log count as lost instead of causing a
    /// [read error](OpenError::is_read_error).
    pub fn open_with<'a>(
        config: &'a StoreConfig,
        identity: &'a StoreIdentity,
        env: &'a Env,
        may_salvage: bool,
    ) -> BoxFuture<'a, Result<(Self, Vec<Warning>), OpenError>> {
        Box::pin(async move {
            match config {
                StoreConfig::Memory => Ok((Self::Memory(Memory::new(identity, env)), Vec::new())),
                StoreConfig::Embedded { path, durability, cache_bytes, memory_probe } => {
                    let options = EmbeddedOptions {
                        durability: *durability,
                        cache_bytes: *cache_bytes,
                        memory_probe: memory_probe.clone(),
                    };
                    let (engine, warnings) = Embedded::open(path, options, identity, env, may_salvage).await?;
                    Ok((Self::Embedded(engine), warnings))
                }
                #[cfg(feature = "redis")]
                StoreConfig::Redis(config) => {
                    let (engine, warnings) = Redis::open(config, identity, env).await?;
                    Ok((Self::Redis(engine), warnings))
                }
                #[cfg(not(feature = "redis"))]
                StoreConfig::Redis(_) => {
                    Err(OpenError::Config("this program was built without the `redis` feature".to_owned()))
                }
            }
        })
    }

    /// Returns the current storage epoch. It changes when the store is wiped, is rolled back or may have lost
    /// acknowledged writes, so that no dot (node, epoch, counter) ever identifies two writes.
    ///
    /// Background tasks can change the epoch between any two calls. For a read-modify-write, get the epoch before the
    /// read. If a read finds no record, check that the epoch is still the same afterwards: a different epoch means that
    /// the store may have been wiped.
    pub fn epoch(&self) -> Epoch {
        dispatch!(self, engine => engine.epoch())
    }

    /// Returns a digest of the gaps in the log, or `None` if the log has no gaps. A gap is a range of lost batches in
    /// the middle of the log: later batches have survived. The keys in the lost batches are unknown. Every other kind
    /// of data loss removes only the most recent batches.
    pub fn gaps(&self) -> Option<u64> {
        if let Self::Embedded(engine) = self { engine.gaps() } else { None }
    }

    /// Returns the restrictions that the memory limit imposes. The engine does not reject new keys itself, because that
    /// would also fail the overwrites and deletes in the same batch.
    pub fn memory_state(&self) -> MemoryState {
        match self {
            Self::Memory(_) => MemoryState::default(),
            Self::Embedded(engine) => engine.memory_state(),
            #[cfg(feature = "redis")]
            Self::Redis(engine) => engine.memory_state(),
        }
    }

    /// Returns whether the caller should reject new keys, because the index is close to the memory limit.
    pub fn is_out_of_memory(&self) -> bool {
        self.memory_state().pressure == MemoryPressure::Critical
    }

    /// Returns the amounts that caches should free to keep the store away from its limits.
    pub fn shortage(&self) -> BoxFuture<'_, Result<Shortage, StoreError>> {
        Box::pin(async move {
            match self {
                Self::Memory(_) => Ok(Shortage::default()),
                Self::Embedded(engine) => Ok(engine.shortage()),
                #[cfg(feature = "redis")]
                Self::Redis(engine) => engine.shortage().await,
            }
        })
    }

    /// Measures the resources that limit the size of the store, as far as their limits are known.
    pub fn resources(&self) -> BoxFuture<'_, Result<Vec<ResourceUsage>, StoreError>> {
        Box::pin(async move {
            match self {
                Self::Memory(_) => Ok(Vec::new()),
                Self::Embedded(engine) => engine.resources().await,
                #[cfg(feature = "redis")]
                Self::Redis(engine) => engine.resources().await,
            }
        })
    }

    /// Returns the approximate amount that a small value with a key of this length adds to [`Shortage::record_bytes`].
    pub fn entry_bytes(&self, key_len: usize) -> usize {
        match self {
            Self::Memory(_) | Self::Embedded(_) => key_len + 32,
            // The key is a field of a hash, and a member of a sorted set.
            #[cfg(feature = "redis")]
            Self::Redis(_) => 2 * key_len + 160,
        }
    }

    /// Returns the bytes by which the store may grow until it rejects new keys, if it has a memory limit.
    pub fn memory_left(&self) -> BoxFuture<'_, Result<Option<u64>, StoreError>> {
        Box::pin(async move {
            match self {
                Self::Memory(_) => Ok(None),
                Self::Embedded(engine) => {
                    let report = engine.memory_report();
                    Ok(report.usage.map(|usage| usage.left_for_keys(report.cache_bytes)))
                }
                #[cfg(feature = "redis")]
                Self::Redis(engine) => engine.memory_left().await,
            }
        })
    }

    /// Returns the memory state. Only the embedded engine has one.
    pub fn memory_report(&self) -> Option<MemoryReport> {
        if let Self::Embedded(engine) = self { Some(engine.memory_report()) } else { None }
    }

    /// Returns whether corruption has destroyed records whose keys are unknown. In that case any value may be stale.
    /// This stays true across restarts, until [`Engine::mark_repaired`] or [`accept_loss`].
    pub fn has_lost_records(&self) -> bool {
        matches!(self, Self::Embedded(engine) if engine.has_lost_records())
    }

    /// Returns the cause of the lost records, if they were found when the store was opened this time.
    pub fn loss_cause(&self) -> Option<LossCause> {
        if let Self::Embedded(engine) = self { engine.loss_cause() } else { None }
    }

    /// Checks whether a file of the open store has been deleted. The store is then down until it is opened again.
    pub fn has_deleted_file(&self) -> bool {
        matches!(self, Self::Embedded(engine) if engine.has_deleted_file())
    }

    /// Makes all writes durable, and then records that the lost records have been repaired.
    pub async fn mark_repaired(&self) -> Result<(), StoreError> {
        if let Self::Embedded(engine) = self { engine.mark_repaired().await } else { Ok(()) }
    }

    /// Returns whether an operator has [accepted a loss](accept_loss), and corrupt records may remain.
    pub fn is_loss_accepted(&self) -> bool {
        matches!(self, Self::Embedded(engine) if engine.is_loss_accepted())
    }

    /// Makes all writes durable, and then records that the corrupt records of an accepted loss have been replaced.
    pub async fn complete_accepted_loss(&self) -> Result<(), StoreError> {
        if let Self::Embedded(engine) = self { engine.complete_accepted_loss().await } else { Ok(()) }
    }

    /// Returns whether the previous session ended uncleanly: the node crashed, or the store was copied while open.
    pub fn had_unclean_shutdown(&self) -> bool {
        match self {
            Self::Memory(engine) => engine.had_unclean_shutdown(),
            Self::Embedded(engine) => engine.had_unclean_shutdown(),
            #[cfg(feature = "redis")]
            Self::Redis(engine) => engine.had_unclean_shutdown(),
        }
    }

    /// Returns the earlier epochs whose writes the store still has.
    pub fn epoch_lineage(&self) -> EpochLineage {
        if let Self::Embedded(engine) = self { engine.epoch_lineage() } else { EpochLineage::starting_at(self.epoch()) }
    }

    /// Durably replaces the epoch `from` with a new one, for example because the node found a corrupt record. The
    /// records are unchanged. `reason` is logged.
    ///
    /// # Errors
    /// [`StoreError::EpochChanged`] if the current epoch is not `from`, so only the first of several concurrent
    /// renewals takes effect. After any other error, the epoch may or may not have changed.
    pub async fn renew_epoch(&self, from: Epoch, reason: &str) -> Result<Epoch, StoreError> {
        self.renew_epoch_as(from, reason, false).await
    }

    /// Like [`Engine::renew_epoch`]. If `is_intact` is set, the [lineage](Engine::epoch_lineage) continues.
    pub fn renew_epoch_as<'a>(
        &'a self,
        from: Epoch,
        reason: &'a str,
        is_intact: bool,
    ) -> BoxFuture<'a, Result<Epoch, StoreError>> {
        Box::pin(async move {
            let epoch = match self {
                Self::Memory(engine) => engine.renew_epoch(from, reason).await,
                Self::Embedded(engine) => engine.renew_epoch(from, is_intact).await,
                #[cfg(feature = "redis")]
                Self::Redis(engine) => engine.renew_epoch(from, reason).await,
            }?;
            tracing::warn!(%epoch, reason, "renewed the storage epoch");
            Ok(epoch)
        })
    }

    /// Reads up to [`limits::STORE_CALL_MAX`] records, in request order. A corrupt record is returned as [`UNREADABLE`]
    /// and does not affect the others.
    ///
    /// # Errors
    /// [`StoreError::EpochChanged`] if the store turns out to have been wiped or replaced, or to have evicted records.
    /// The keys are never reported as missing in that case.
    pub async fn get_many(&self, storage_keys: &[StorageKey]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.read(storage_keys).await
    }

    async fn read<T: From<StoredValue> + Send + 'static>(
        &self,
        storage_keys: &[StorageKey],
    ) -> Result<Vec<T>, StoreError> {
        self.check_read(storage_keys)?;
        dispatch!(self, engine => engine.get_many(storage_keys).await)
    }

    fn check_read(&self, storage_keys: &[StorageKey]) -> Result<(), StoreError> {
        let buckets = dispatch!(self, engine => engine.buckets());
        check_count(storage_keys.len())?;
        storage_keys.iter().try_for_each(|storage_key| check_storage_key(storage_key, buckets))
    }

    /// Like [`Engine::get_many`], but also reports whether each value needs validation.
    pub async fn get_stored(&self, storage_keys: &[StorageKey]) -> Result<Vec<StoredValue>, StoreError> {
        self.read(storage_keys).await
    }

    /// Reads records for a read-modify-write. To save a disk read, the engine may return just the header of a record
    /// for which `is_header_enough` returns true.
    ///
    /// The returned flag is true if the records came from the Redis engine's cache. The caller must then call
    /// [`Engine::write`] or [`Engine::revalidate`], both of which verify that the Redis server still has those records.
    pub async fn get_for_update(
        &self,
        storage_keys: &[StorageKey],
        is_header_enough: impl Fn(&StorageKey) -> bool,
    ) -> Result<(Vec<StoredValue>, bool), StoreError> {
        if let Self::Embedded(engine) = self {
            self.check_read(storage_keys)?;
            return Ok((engine.get_for_update(storage_keys, is_header_enough).await?, false));
        }
        #[cfg(feature = "redis")]
        if let Self::Redis(engine) = self
            && let Some(cached) = engine.get_cached(storage_keys)
        {
            return Ok((cached, true));
        }
        Ok((self.read(storage_keys).await?, false))
    }

    /// Like [`Engine::get_for_update`] for one record, but returns `None` if the read would have to wait. A caller that
    /// needs the value gets the same result as from [`Engine::get_cached`].
    pub fn get_cached_for_update(&self, storage_key: &StorageKey, is_header_enough: bool) -> Option<StoredValue> {
        let storage_keys = std::slice::from_ref(storage_key);
        self.check_read(storage_keys).ok()?;
        match self {
            Self::Memory(engine) => engine.get_cached(storage_keys)?.pop(),
            Self::Embedded(engine) => engine.get_cached_or_header(storage_key, is_header_enough),
            #[cfg(feature = "redis")]
            Self::Redis(engine) => engine.get_cached(storage_keys)?.pop(),
        }
    }

    /// Loads cached records into the CPU cache. That is faster for several records at once than in their separate reads.
    #[doc(hidden)]
    pub fn prefetch<'a>(&self, storage_keys: impl Iterator<Item = &'a StorageKey>, extent: Extent) {
        if let Self::Embedded(engine) = self {
            engine.prefetch(storage_keys, extent);
        }
    }

    /// Returns the memory that reading a record takes, or zero if the engine cannot know that in advance.
    pub fn bytes_to_read(&self, storage_key: &StorageKey) -> usize {
        match self {
            Self::Memory(_) => 0,
            Self::Embedded(engine) => engine.record_bytes(storage_key),
            #[cfg(feature = "redis")]
            Self::Redis(engine) => engine.record_bytes(storage_key),
        }
    }

    /// Returns the size of a record without reading it, or zero if the engine does not know it.
    pub fn known_bytes(&self, storage_key: &StorageKey) -> usize {
        let Self::Memory(engine) = self else { return self.bytes_to_read(storage_key) };
        let record = engine.get_cached(std::slice::from_ref(storage_key)).and_then(|mut found| found.pop()?.value);
        record.map_or(0, |record| record.len())
    }

    /// Checks whether a read can take more memory than [`Self::bytes_to_read`] predicts.
    pub fn has_unknown_sizes(&self) -> bool {
        !matches!(self, Self::Memory(_) | Self::Embedded(_))
    }

    /// Like [`Self::bytes_to_read`] for several records, but asks the server if the engine has one.
    pub async fn measure(&self, storage_keys: &[StorageKey]) -> Result<Vec<usize>, StoreError> {
        #[cfg(feature = "redis")]
        if let Self::Redis(engine) = self
            && !storage_keys.is_empty()
        {
            return engine.measure(storage_keys).await;
        }
        Ok(storage_keys.iter().map(|storage_key| self.bytes_to_read(storage_key)).collect())
    }

    /// Estimates the memory that a page of whole records takes. The arguments are those of [`Self::scan_filtered`].
    pub fn bytes_to_scan(&self, bucket: Bucket, keys: ScanKeys<'_>, size: (usize, usize)) -> Result<usize, StoreError> {
        Ok(match self {
            Self::Memory(_) => 0,
            Self::Embedded(engine) => engine.page_bytes(&ScanRange::new(bucket, keys, size, ScanFilter::All)?),
            // A page ends after the record that fills it.
            #[cfg(feature = "redis")]
            Self::Redis(engine) => size.1.saturating_add(engine.largest_record_bytes()),
        })
    }

    /// Returns the header of a record without blocking, if the engine keeps it in memory.
    pub fn get_header(&self, storage_key: &StorageKey) -> Option<StoredValue> {
        self.check_read(std::slice::from_ref(storage_key)).ok()?;
        match self {
            Self::Memory(_) => None,
            Self::Embedded(engine) => engine.get_header(storage_key),
            #[cfg(feature = "redis")]
            Self::Redis(engine) => engine.get_header(storage_key),
        }
    }

    /// Reads a record from a local disk on the calling thread. Returns `None` if that fails, or if the engine has no disk.
    pub fn get_blocking(&self, storage_key: &StorageKey) -> Option<StoredValue> {
        self.check_read(std::slice::from_ref(storage_key)).ok()?;
        if let Self::Embedded(engine) = self { engine.get_blocking(storage_key) } else { None }
    }

    /// Checks whether [`Engine::get_for_update`] would have to ask a server for this record.
    #[cfg_attr(not(feature = "redis"), expect(unused_variables, reason = "only the Redis engine has a server"))]
    pub fn needs_round_trip(&self, storage_key: &StorageKey) -> bool {
        match self {
            Self::Memory(engine) => engine.is_remote(),
            Self::Embedded(_) => false,
            #[cfg(feature = "redis")]
            Self::Redis(engine) => engine.get_cached(std::slice::from_ref(storage_key)).is_none(),
        }
    }

    /// Verifies that the cached records from [`Engine::get_for_update`] are still valid. Call this if the update turns
    /// out to have nothing to write.
    ///
    /// # Errors
    /// See [`Engine::write`].
    pub async fn revalidate(&self, epoch: Epoch) -> Result<(), StoreError> {
        self.get_many(&[]).await?;
        if self.epoch() == epoch { Ok(()) } else { Err(StoreError::EpochChanged) }
    }

    /// Returns the records without blocking if all of them are in memory, and `None` otherwise.
    ///
    /// A Redis server may have lost a cached record without the engine having noticed. The record is still the latest that
    /// this store has acknowledged, so to the caller the loss happens after the read.
    pub fn get_cached(&self, storage_keys: &[StorageKey]) -> Option<Vec<StoredValue>> {
        self.check_read(storage_keys).ok()?;
        match self {
            Self::Memory(engine) => engine.get_cached(storage_keys),
            Self::Embedded(engine) => engine.get_cached(storage_keys),
            #[cfg(feature = "redis")]
            Self::Redis(engine) => engine.get_cached(storage_keys),
        }
    }

    /// Like [`Engine::get_cached`] for one record.
    #[doc(hidden)]
    pub fn get_one_cached(&self, storage_key: &StorageKey) -> Option<StoredValue> {
        let storage_keys = std::slice::from_ref(storage_key);
        let Self::Embedded(engine) = self else { return self.get_cached(storage_keys)?.pop() };
        self.check_read(storage_keys).ok()?;
        engine.get_one_cached(storage_key)
    }

    /// Atomically applies up to [`limits::STORE_CALL_MAX`] mutations, with the configured durability.
    ///
    /// # Errors
    /// [`StoreError::EpochChanged`] if the current epoch is not `epoch`; nothing is written. After
    /// [`StoreError::Unavailable`] or [`StoreError::Timeout`], the batch may have been applied.
    pub fn write(&self, epoch: Epoch, batch: Vec<Mutation>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move { self.apply(epoch, batch, Vec::new(), WriteOptions::SYNCED, None).await })
    }

    /// Like [`Engine::write`], but the batch only becomes durable with a later [`Engine::write`] or [`Engine::flush`].
    ///
    /// # Errors
    /// See [`Engine::write`].
    pub fn write_unsynced(&self, epoch: Epoch, batch: Vec<Mutation>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            self.apply(epoch, batch, Vec::new(), WriteOptions { synced: false, ..WriteOptions::SYNCED }, None).await
        })
    }

    /// Like [`Engine::write`], for values that the caller has validated. While they stay in memory, reads mark them as
    /// checked. `headers[i]` is the length of the header at the start of the value of `batch[i]`. It is 0, or omitted,
    /// for a value without a header.
    pub async fn write_checked(
        &self,
        epoch: Epoch,
        batch: Vec<Mutation>,
        headers: Vec<usize>,
        synced: bool,
        before_sync: Option<BeforeSync>,
    ) -> Result<(), StoreError> {
        self.apply(epoch, batch, headers, WriteOptions { synced, is_checked: true, uses_reserve: false }, before_sync)
            .await
    }

    /// Like [`Engine::write_checked`], for a batch that helps to remove data. A full store accepts it into its reserve.
    pub async fn write_removal(
        &self,
        epoch: Epoch,
        batch: Vec<Mutation>,
        headers: Vec<usize>,
    ) -> Result<(), StoreError> {
        self.apply(epoch, batch, headers, WriteOptions { synced: true, is_checked: true, uses_reserve: true }, None)
            .await
    }

    /// Returns the approximate number of bytes that [`Engine::write_removal`] can still store.
    pub fn reserve_bytes(&self) -> BoxFuture<'_, Result<u64, StoreError>> {
        Box::pin(async move {
            match self {
                Self::Memory(_) => Ok(u64::MAX),
                Self::Embedded(engine) => engine.reserve_bytes().await,
                #[cfg(feature = "redis")]
                Self::Redis(engine) => engine.reserve_bytes().await,
            }
        })
    }

    /// Returns whether this process syncs a log after each batch. Only then is a [`BeforeSync`] callback called.
    pub fn syncs_every_batch(&self) -> bool {
        matches!(self, Self::Embedded(engine) if engine.syncs_every_batch())
    }

    async fn apply(
        &self,
        epoch: Epoch,
        batch: Vec<Mutation>,
        headers: Vec<usize>,
        options: WriteOptions,
        before_sync: Option<BeforeSync>,
    ) -> Result<(), StoreError> {
        check_count(batch.len())?;
        dispatch!(self, engine => batch.iter().try_for_each(|mutation| check_mutation(mutation, engine.buckets())))?;
        match self {
            // The memory engine has nothing to sync, and Redis syncs on its own schedule.
            Self::Memory(engine) => engine.write(epoch, batch, &headers, options).await,
            Self::Embedded(engine) => engine.write(epoch, batch, headers, options, before_sync).await,
            #[cfg(feature = "redis")]
            Self::Redis(engine) => engine.write(epoch, batch, &headers, options).await,
        }
    }

    /// Reads a bucket in key order. Returns the records whose keys start with `prefix` and are greater than `after`.
    /// The page ends after `limit` records, or as soon as the total size of its keys and values reaches `bytes`.
    /// Corruption does not fail the scan; see [`ScanPage::has_corruption`].
    ///
    /// # Errors
    /// See [`Engine::get_many`].
    pub async fn scan(
        &self,
        bucket: Bucket,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        bytes: usize,
    ) -> Result<ScanPage, StoreError> {
        self.scan_filtered(bucket, ScanKeys::new(prefix, after), (limit, bytes), ScanFilter::All).await
    }

    /// Like [`Self::scan`], but the engine may leave out what the filter does not ask for. Bytes that the
    /// engine reads but leaves out may count towards the size of the page.
    pub fn scan_filtered<'a>(
        &'a self,
        bucket: Bucket,
        keys: ScanKeys<'a>,
        size: (usize, usize),
        filter: ScanFilter,
    ) -> BoxFuture<'a, Result<ScanPage, StoreError>> {
        Box::pin(async move {
            let range = ScanRange::new(bucket, keys, size, filter)?;
            dispatch!(self, engine => {
                check_bucket(bucket, engine.buckets())?;
                engine.scan(range).await
            })
        })
    }

    /// Checks for each bucket whether it has a record, live or dead, in a nonempty range.
    ///
    /// # Errors
    /// See [`Engine::get_many`].
    pub async fn has_keys(&self, buckets: &[Bucket], keys: &KeyRange) -> Result<Vec<bool>, StoreError> {
        let listing = |&bucket| KeyListing { bucket, keys: keys.clone(), reverse: false, count: 1 };
        let listings: Vec<KeyListing> = buckets.iter().map(listing).collect();
        Ok(self.list_keys(&listings).await?.iter().map(|keys| !keys.is_empty()).collect())
    }

    /// Returns the keys of each listing, in order.
    fn list_keys<'a>(&'a self, listings: &'a [KeyListing]) -> BoxFuture<'a, Result<Vec<Vec<Bytes>>, StoreError>> {
        Box::pin(async move {
            let mut results = Vec::with_capacity(listings.len());
            for step in listings.chunks(limits::STORE_LISTINGS_MAX) {
                dispatch!(self, engine => {
                    for listing in step {
                        check_bucket(listing.bucket, engine.buckets())?;
                    }
                    results.extend(engine.list_keys(step).await?);
                });
            }
            Ok(results)
        })
    }

    /// Returns the number of record headers that one page of a scan can hold without delaying requests noticeably.
    pub fn header_page_max(&self) -> usize {
        match self {
            Self::Memory(_) | Self::Embedded(_) => limits::SCAN_PAGE_MAX,
            #[cfg(feature = "redis")]
            Self::Redis(_) => limits::REDIS_HEADER_PAGE_MAX,
        }
    }

    /// Deletes all records of a bucket and returns their number. This is not atomic: some records may remain after an
    /// error or with concurrent writes.
    ///
    /// # Errors
    /// See [`Engine::get_many`].
    pub fn delete_bucket(&self, bucket: Bucket) -> BoxFuture<'_, Result<u64, StoreError>> {
        Box::pin(async move {
            dispatch!(self, engine => {
                check_bucket(bucket, engine.buckets())?;
                engine.delete_bucket(bucket).await
            })
        })
    }

    /// Starts to return the disk space of all deleted and overwritten records in the background. The embedded engine
    /// rewrites its whole log for that, so call this only after the store has shrunk for good. Other engines do nothing.
    ///
    /// # Errors
    /// Fails if the store is closed.
    #[doc(hidden)]
    pub fn start_compaction(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            match self {
                Self::Memory(_) => Ok(()),
                Self::Embedded(engine) => engine.start_compaction().await,
                #[cfg(feature = "redis")]
                Self::Redis(_) => Ok(()),
            }
        })
    }

    /// Makes every acknowledged write durable. Redis syncs on its own schedule, so that engine only verifies that the
    /// server still has the writes.
    ///
    /// # Errors
    /// Fails if the sync or the verification fails.
    pub fn flush(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move { dispatch!(self, engine => engine.flush().await) })
    }

    /// Returns the size of the store.
    ///
    /// # Errors
    /// See [`Engine::get_many`].
    pub fn size(&self) -> BoxFuture<'_, Result<StoreSize, StoreError>> {
        Box::pin(async move { dispatch!(self, engine => engine.size().await) })
    }

    /// Returns the name of the engine.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Memory(_) => "memory",
            Self::Embedded(_) => "embedded",
            #[cfg(feature = "redis")]
            Self::Redis(_) => "redis",
        }
    }

    /// Returns the arguments of a `redis-cli` command that reads a record, if the records are in Redis.
    #[cfg_attr(not(feature = "redis"), expect(unused_variables, reason = "only the Redis engine has a server"))]
    pub fn read_command(&self, storage_key: &StorageKey) -> Option<Vec<String>> {
        match self {
            Self::Memory(_) | Self::Embedded(_) => None,
            #[cfg(feature = "redis")]
            Self::Redis(engine) => Some(engine.read_command(storage_key)),
        }
    }

    /// Returns the last observed health. This does no I/O.
    pub fn health(&self) -> Health {
        dispatch!(self, engine => engine.health())
    }

    /// Returns the time that a read and a following write are expected to take.
    pub fn latency(&self) -> Duration {
        dispatch!(self, engine => engine.latency())
    }

    /// Returns the latest error of the disk or of the connection to the server, while such errors keep occurring.
    pub fn recurring_error(&self) -> Option<String> {
        dispatch!(self, engine => engine.recurring_error())
    }

    /// Closes the store for all clones and records a clean shutdown, so that the next open can keep the epoch.
    ///
    /// # Errors
    /// Fails if the shutdown cannot be recorded. The next open may then renew the epoch.
    pub async fn close(self) -> Result<(), StoreError> {
        self.close_as(true).await
    }

    /// Closes the store. Unless `clean` is set, the next open treats the store as crashed.
    pub async fn close_as(self, clean: bool) -> Result<(), StoreError> {
        match self {
            Self::Memory(engine) => engine.close(clean).await,
            Self::Embedded(engine) => engine.close(clean).await,
            #[cfg(feature = "redis")]
            Self::Redis(engine) => engine.close(clean).await,
        }
    }
}

/// Checks whether a batch stores a value outside the system bucket. A tombstone consists only of its header.
#[cfg(any(test, feature = "redis", feature = "simulation"))]
fn stores_values(batch: &[Mutation], headers: &[usize]) -> bool {
    batch.iter().enumerate().any(|(position, mutation)| match mutation {
        Mutation::Put { slot, value } => slot.bucket != Bucket::SYSTEM && headers.get(position) != Some(&value.len()),
        Mutation::Delete { .. } => false,
    })
}

fn check_count(count: usize) -> Result<(), StoreError> {
    if count <= limits::STORE_CALL_MAX {
        return Ok(());
    }
    Err(StoreError::Misuse(format!("{count} operations in one call exceed the limit of {}", limits::STORE_CALL_MAX)))
}

fn check_bucket(bucket: Bucket, buckets: Partitions) -> Result<(), StoreError> {
    if bucket.0 < buckets.count() || bucket == Bucket::SYSTEM {
        return Ok(());
    }
    Err(StoreError::Misuse(format!("bucket {bucket} is out of range; the store has {} buckets", buckets.count())))
}

fn check_storage_key(storage_key: &StorageKey, buckets: Partitions) -> Result<(), StoreError> {
    if storage_key.key.is_empty() || storage_key.key.len() > limits::STORE_KEY_MAX {
        return Err(StoreError::Misuse(format!(
            "the key has {} bytes, but must have 1 to {}",
            storage_key.key.len(),
            limits::STORE_KEY_MAX
        )));
    }
    check_bucket(storage_key.bucket, buckets)
}

fn check_mutation(mutation: &Mutation, buckets: Partitions) -> Result<(), StoreError> {
    if let Mutation::Put { value, .. } = mutation
        && value.len() > limits::RECORD_MAX
    {
        return Err(StoreError::Misuse(format!(
            "a value of {} bytes exceeds the limit of {}",
            value.len(),
            limits::RECORD_MAX
        )));
    }
    check_storage_key(mutation.storage_key(), buckets)
}
