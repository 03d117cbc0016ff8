//! The storage of one node: bytes in, bytes out, in atomic batches.
//!
//! Three engines behind one closed enum, [`Engine`]: memory, an embedded log, and a Redis server of the node's own. In
//! tests (feature `simulation`) the embedded one runs on a disk that fails from a seed, too. The storage knows no
//! peers, and never expires or merges anything; only taking over an older one looks into records. What it does know about time's arrow is the storage epoch:
//! an engine renews it whenever it may have lost what it once held (see [`epoch`](Engine::epoch)), and refuses batches
//! that were decided under another.
//!
//! Calls are not cancel-safe: a dropped write may happen or not. Callers batch; one call is one transaction, one
//! pipeline, or one script.

mod cache;
mod config;
mod embedded;
pub(crate) mod envelope;
mod epoch;
mod error;
mod files;
mod health;
#[cfg(feature = "cli")]
pub(crate) mod lock;
mod memory;
mod position_file;
mod records;
#[cfg(feature = "redis")]
mod redis;
#[cfg(any(test, feature = "simulation"))]
mod simulated;
mod state_file;

#[cfg(test)]
pub(crate) mod contract;

use bytes::Bytes;
pub use config::{Durability, RedisConfig, RedisSecrets, RedisTls, RedisTlsIdentity, StoreConfig};
pub use embedded::{Embedded, EmbeddedOptions};
pub use error::{OpenError, StoreError, Warning};
pub use files::create_directory;
pub(crate) use files::{read_file, remove_file, replace_file};
pub use health::Health;
pub use memory::{Memory, MemoryCopy};
#[cfg(feature = "redis")]
pub use redis::Redis;
#[cfg(any(test, feature = "simulation"))]
pub use simulated::Damage;
#[cfg(any(test, feature = "simulation"))]
pub use simulated::Disk;
#[cfg(any(test, feature = "simulation"))]
pub use simulated::DiskCopy;
#[cfg(any(test, feature = "simulation"))]
pub use simulated::DiskFaults;
pub(crate) use state_file::StateFile;

use crate::common::env::Env;
use crate::common::limits;
use crate::model::types::{Bucket, ClusterName, Epoch, NodeName, Partitions};

/// Where a record lies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StorageKey {
    /// Its bucket: one of the [`StoreIdentity::buckets`], or [`Bucket::SYSTEM`].
    pub bucket: Bucket,
    /// Its key within the bucket: 1 to [`limits::STORE_KEY_MAX`] bytes of any value.
    pub key: Bytes,
}

/// The earlier name of [`StorageKey`], which the fields of [`Mutation`] and of messages keep.
#[deprecated(note = "use `StorageKey`")]
pub type Slot = StorageKey;

impl StorageKey {
    /// The same without the message of which the key was a part: for whoever keeps it.
    pub(crate) fn detached(&self) -> Self {
        Self { bucket: self.bucket, key: Bytes::copy_from_slice(&self.key) }
    }
}

/// One change of a batch. When a batch names a storage key twice, the later change holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mutation {
    /// Stores the value, in place of what was there.
    Put {
        /// Where.
        slot: StorageKey,
        /// What: up to [`limits::RECORD_MAX`] bytes.
        value: Bytes,
    },
    /// Removes what is there, if anything.
    Delete {
        /// Where.
        slot: StorageKey,
    },
}

impl Mutation {
    /// The storage key that is changed.
    pub fn storage_key(&self) -> &StorageKey {
        match self {
            Self::Put { slot: storage_key, .. } | Self::Delete { slot: storage_key } => storage_key,
        }
    }

    /// The earlier name of [`Mutation::storage_key`].
    #[deprecated(note = "use `Mutation::storage_key`")]
    pub fn slot(&self) -> &StorageKey {
        self.storage_key()
    }
}

/// Part of a bucket's records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScanPage {
    /// Keys and values in ascending order of keys.
    pub items: Vec<(Bytes, Bytes)>,
    /// Whether there may be more after the last item.
    pub more: bool,
    /// Damaged places in the engine's files that were passed over: what only they knew of is missing.
    pub damaged: u64,
}

impl ScanPage {
    /// Whether something of the page cannot be read, or is missing because of damage.
    pub fn is_damaged(&self) -> bool {
        self.damaged > 0 || self.items.iter().any(|(_, value)| *value == UNREADABLE)
    }
}

/// What an engine gives for a record that lies in a damaged place of its files. No record is empty, so whoever checks
/// it finds it damaged, as one that was damaged on the way here; writing it anew is what repairs it.
pub const UNREADABLE: Bytes = Bytes::new();

/// What is stored at a place, and whether it may have changed since somebody checked it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Held {
    /// `None` where nothing is.
    pub(crate) value: Option<Bytes>,
    /// Whether it was in the memory of this process ever since it came by [`Engine::write_checked`].
    pub(crate) is_checked: bool,
    /// Whether it is only the beginning of the value, which holds its header: see [`Engine::get_to_write`].
    pub(crate) is_header: bool,
}

impl From<Option<Bytes>> for Held {
    fn from(value: Option<Bytes>) -> Self {
        Self { value, is_checked: false, is_header: false }
    }
}

impl From<Held> for Option<Bytes> {
    fn from(held: Held) -> Self {
        held.value
    }
}

/// How a batch is to be written.
#[derive(Debug, Clone, Copy)]
struct Terms {
    /// Whether it is to be on disk when the call returns, if the configuration wants that.
    synced: bool,
    /// Whether its values were checked, see [`Held`].
    is_checked: bool,
}

impl Terms {
    /// For what the engine itself has to say.
    const SYNCED: Self = Self { synced: true, is_checked: false };
}

/// How much a storage holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreSize {
    /// Records.
    pub keys: u64,
    /// Those of them in [`Bucket::SYSTEM`].
    pub system: u64,
    /// Bytes as the engine knows them: memory, keys and values; embedded, its files with what was overwritten there;
    /// Redis, the memory of the whole server.
    pub bytes: u64,
}

/// Whose storage it is. A storage that belongs to somebody else is not opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreIdentity {
    pub cluster: ClusterName,
    pub node: NodeName,
    /// How many buckets there are: as many as partitions when the cluster was founded.
    pub buckets: Partitions,
}

impl std::fmt::Display for StoreIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { cluster, node, buckets } = self;
        write!(f, "node {node} of cluster {cluster} with {} partitions", buckets.count())
    }
}

/// An open storage. Clones share it.
#[derive(Debug, Clone)]
pub enum Engine {
    /// Memory of this process.
    Memory(Memory),
    /// Files of this node.
    Embedded(Embedded),
    /// A Redis server.
    #[cfg(feature = "redis")]
    Redis(Redis),
}

/// Calls the same method of whichever engine it is.
macro_rules! each {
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
    /// Opens the storage, creating it when there is none, and decides whether its epoch may stay. The engine's own
    /// tasks run in a scope inside `env`.
    ///
    /// # Errors
    /// [`OpenError`] says what is wrong and what to do about it; the storage is as it was.
    pub async fn open(
        config: &StoreConfig,
        identity: &StoreIdentity,
        env: &Env,
    ) -> Result<(Self, Vec<Warning>), OpenError> {
        match config {
            StoreConfig::Memory => Ok((Self::Memory(Memory::new(identity, env)), Vec::new())),
            StoreConfig::Embedded { path, durability, cache_bytes } => {
                let options = EmbeddedOptions { durability: *durability, cache_bytes: *cache_bytes };
                let (engine, warnings) = Embedded::open(path, options, identity, env).await?;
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
    }

    /// The storage epoch now. It changes when the storage was wiped, rolled back, or may have lost writes that it
    /// acknowledged, so that no dot (node, epoch, counter) ever names two values.
    ///
    /// The change may come between any two calls: the engine looks after itself, too. So whoever reads in order to
    /// write takes the epoch before it reads; and whoever must not take a wiped storage for an empty one compares
    /// the epoch after a read with the one that it knows.
    pub fn epoch(&self) -> Epoch {
        each!(self, engine => engine.epoch())
    }

    /// A name for the batches that it lacks, without a trace of their keys, though it has later ones; `None` where
    /// there are none. Other losses take all from some moment on.
    pub(crate) fn gaps(&self) -> Option<u64> {
        if let Self::Embedded(engine) = self { engine.gaps() } else { None }
    }

    /// Whether it was not closed in order before it was opened: its node crashed, or it was copied while that ran.
    pub(crate) fn was_left_open(&self) -> bool {
        match self {
            Self::Memory(_) => false,
            Self::Embedded(engine) => engine.was_left_open(),
            #[cfg(feature = "redis")]
            Self::Redis(engine) => engine.was_left_open(),
        }
    }

    /// Gives the storage a new epoch in place of this one because the node found it damaged; it is durable when this
    /// returns. What is stored stays. The reason is for the log.
    ///
    /// # Errors
    /// [`StoreError::EpochChanged`] when the storage was at another epoch already: nothing was done, so of several
    /// renewals of one epoch only the first is made. After others the old epoch may hold or not.
    pub async fn renew_epoch(&self, from: Epoch, reason: &str) -> Result<Epoch, StoreError> {
        let epoch = each!(self, engine => engine.renew_epoch(from, reason).await)?;
        tracing::warn!(%epoch, reason, "storage epoch renewed on request");
        Ok(epoch)
    }

    /// Reads up to [`limits::STORE_CALL_MAX`] records, in the order asked for. One that lies in a damaged place of the
    /// engine's files is given as [`UNREADABLE`], and the others as they are.
    ///
    /// # Errors
    /// [`StoreError::EpochChanged`] when the storage turned out to be flushed or replaced; never "missing" then.
    pub async fn get_many(&self, storage_keys: &[StorageKey]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.read(storage_keys).await
    }

    async fn read<T: From<Held> + Send + 'static>(&self, storage_keys: &[StorageKey]) -> Result<Vec<T>, StoreError> {
        self.check_read(storage_keys)?;
        each!(self, engine => engine.get_many(storage_keys).await)
    }

    fn check_read(&self, storage_keys: &[StorageKey]) -> Result<(), StoreError> {
        let buckets = each!(self, engine => engine.buckets());
        check_count(storage_keys.len())?;
        storage_keys.iter().try_for_each(|storage_key| check_storage_key(storage_key, buckets))
    }

    /// The same records, with whether they need to be checked.
    pub(crate) async fn get_held(&self, storage_keys: &[StorageKey]) -> Result<Vec<Held>, StoreError> {
        self.read(storage_keys).await
    }

    /// The same records for somebody who writes next what follows from them, and whether Redis was taken at its word of
    /// before: then it is [`Engine::write`], or [`Engine::confirm`], that asks whether it still has them.
    ///
    /// Where a record would have to be read from disk and its header is enough, that may be all that is given.
    pub(crate) async fn get_to_write(
        &self,
        storage_keys: &[StorageKey],
        is_header_enough: impl Fn(&StorageKey) -> bool,
    ) -> Result<(Vec<Held>, bool), StoreError> {
        if let Self::Embedded(engine) = self {
            self.check_read(storage_keys)?;
            return Ok((engine.get_to_write(storage_keys, is_header_enough).await?, false));
        }
        #[cfg(feature = "redis")]
        if let Self::Redis(engine) = self
            && let Some(known) = engine.remember(storage_keys)
        {
            return Ok((known, true));
        }
        Ok((self.read(storage_keys).await?, false))
    }

    /// Sees that the storage still has what [`Engine::get_to_write`] remembered at this epoch, for somebody who need
    /// not write anything.
    ///
    /// # Errors
    /// As [`Engine::write`].
    pub(crate) async fn confirm(&self, epoch: Epoch) -> Result<(), StoreError> {
        self.get_many(&[]).await?;
        if self.epoch() == epoch { Ok(()) } else { Err(StoreError::EpochChanged) }
    }

    /// The same records if all of them are in memory, so that nobody needs to wait for them. `None` says nothing about
    /// them.
    pub(crate) fn recall(&self, storage_keys: &[StorageKey]) -> Option<Vec<Held>> {
        self.check_read(storage_keys).ok()?;
        match self {
            Self::Memory(engine) => engine.recall(storage_keys),
            Self::Embedded(engine) => engine.recall(storage_keys),
            #[cfg(feature = "redis")]
            Self::Redis(_) => None,
        }
    }

    /// Applies up to [`limits::STORE_CALL_MAX`] changes, all or none. They are as durable as the configuration says
    /// when this returns.
    ///
    /// # Errors
    /// [`StoreError::EpochChanged`] when the storage is not at `epoch`; then nothing was written. After
    /// [`StoreError::Unavailable`] and [`StoreError::Timeout`] the batch may have been applied; reads tell.
    pub async fn write(&self, epoch: Epoch, batch: Vec<Mutation>) -> Result<(), StoreError> {
        self.apply(epoch, batch, Vec::new(), Terms::SYNCED).await
    }

    /// As [`Engine::write`], but the changes may wait until they are on disk for a later [`Engine::write`], or
    /// [`Engine::flush`]: when one of these has returned, they are.
    ///
    /// # Errors
    /// As [`Engine::write`].
    pub async fn write_unsynced(&self, epoch: Epoch, batch: Vec<Mutation>) -> Result<(), StoreError> {
        self.apply(epoch, batch, Vec::new(), Terms { synced: false, is_checked: false }).await
    }

    /// As one of these, for somebody who knows all values to be good, and need not check them again while they are in
    /// memory: [`Engine::get_to_write`] says which are. `headers` says for each change, or for the first ones, how many
    /// bytes at the beginning of its value are its header; 0 where it has none.
    pub(crate) async fn write_checked(
        &self,
        epoch: Epoch,
        batch: Vec<Mutation>,
        headers: Vec<usize>,
        synced: bool,
    ) -> Result<(), StoreError> {
        self.apply(epoch, batch, headers, Terms { synced, is_checked: true }).await
    }

    async fn apply(
        &self,
        epoch: Epoch,
        batch: Vec<Mutation>,
        headers: Vec<usize>,
        terms: Terms,
    ) -> Result<(), StoreError> {
        check_count(batch.len())?;
        each!(self, engine => batch.iter().try_for_each(|mutation| check_mutation(mutation, engine.buckets())))?;
        match self {
            // Memory has no disk, and Redis syncs by a schedule of its own.
            Self::Memory(engine) => engine.write(epoch, batch, terms).await,
            Self::Embedded(engine) => engine.write(epoch, batch, headers, terms).await,
            #[cfg(feature = "redis")]
            Self::Redis(engine) => engine.write(epoch, batch, terms).await,
        }
    }

    /// Reads a bucket's records whose keys begin with `prefix`, in order, from behind the key `after`. The page
    /// ends after `limit` records, or after the record with which keys and values fill `bytes`. Damaged places are
    /// passed over and told.
    ///
    /// # Errors
    /// As [`Engine::get_many`].
    pub async fn scan(
        &self,
        bucket: Bucket,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        bytes: usize,
    ) -> Result<ScanPage, StoreError> {
        let range = ScanRange::new(bucket, prefix, after, limit, bytes)?;
        each!(self, engine => {
            check_bucket(bucket, engine.buckets())?;
            engine.scan(range).await
        })
    }

    /// Deletes all records of a bucket and returns how many there were. Not atomic: after an error, or beside
    /// concurrent writes, some may be left.
    ///
    /// # Errors
    /// As [`Engine::get_many`].
    pub async fn delete_bucket(&self, bucket: Bucket) -> Result<u64, StoreError> {
        each!(self, engine => {
            check_bucket(bucket, engine.buckets())?;
            engine.delete_bucket(bucket).await
        })
    }

    /// Makes every acknowledged write durable, as far as it is in the engine's hands: Redis keeps its own schedule.
    ///
    /// # Errors
    /// [`StoreError`] when that cannot be said.
    pub async fn flush(&self) -> Result<(), StoreError> {
        each!(self, engine => engine.flush().await)
    }

    /// How much the storage holds.
    ///
    /// # Errors
    /// As [`Engine::get_many`].
    pub async fn size(&self) -> Result<StoreSize, StoreError> {
        each!(self, engine => engine.size().await)
    }

    /// What kind of engine it is, for people.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Memory(_) => "memory",
            Self::Embedded(_) => "embedded",
            #[cfg(feature = "redis")]
            Self::Redis(_) => "redis",
        }
    }

    /// How well the storage is, as last seen; cheap.
    pub fn health(&self) -> Health {
        each!(self, engine => engine.health())
    }

    /// Ways in which the storage's own server may lose data by its settings as they are now.
    pub async fn risks(&self) -> Vec<Warning> {
        match self {
            Self::Memory(_) | Self::Embedded(_) => Vec::new(),
            #[cfg(feature = "redis")]
            Self::Redis(engine) => engine.risks().await,
        }
    }

    /// Closes the storage for all clones and positions it as closed in order, so that the epoch may stay next time.
    ///
    /// # Errors
    /// [`StoreError`] when the position could not be made: the next open will then renew the epoch.
    pub async fn close(self) -> Result<(), StoreError> {
        self.close_as(true).await
    }

    /// Closes the storage. Unless it is to count as closed in order, the next to open it finds it left open.
    pub(crate) async fn close_as(self, in_order: bool) -> Result<(), StoreError> {
        match self {
            Self::Memory(engine) => engine.close().await,
            Self::Embedded(engine) => engine.close(in_order).await,
            #[cfg(feature = "redis")]
            Self::Redis(engine) => engine.close(in_order).await,
        }
    }
}

/// What a scan asks for, checked.
#[derive(Debug, Clone)]
struct ScanRange {
    bucket: Bucket,
    prefix: Bytes,
    after: Option<Bytes>,
    limit: usize,
    bytes: usize,
}

impl ScanRange {
    fn new(
        bucket: Bucket,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        bytes: usize,
    ) -> Result<Self, StoreError> {
        if limit == 0 || limit > limits::SCAN_PAGE_MAX {
            return Err(StoreError::Misuse(format!("a page of {limit} records: 1 to {}", limits::SCAN_PAGE_MAX)));
        }
        if prefix.len().max(after.map_or(0, <[u8]>::len)) > limits::STORE_KEY_MAX {
            return Err(StoreError::Misuse("a prefix or cursor longer than any key".to_owned()));
        }

        // A cursor before the prefix begins nothing that the prefix does not.
        let after = after.filter(|after| *after >= prefix).map(Bytes::copy_from_slice);
        Ok(Self { bucket, prefix: Bytes::copy_from_slice(prefix), after, limit, bytes })
    }
}

fn check_count(count: usize) -> Result<(), StoreError> {
    if count <= limits::STORE_CALL_MAX {
        return Ok(());
    }
    Err(StoreError::Misuse(format!("{count} operations in one call: at most {}", limits::STORE_CALL_MAX)))
}

fn check_bucket(bucket: Bucket, buckets: Partitions) -> Result<(), StoreError> {
    if bucket.0 < buckets.count() || bucket == Bucket::SYSTEM {
        return Ok(());
    }
    Err(StoreError::Misuse(format!("bucket {bucket} of {}", buckets.count())))
}

fn check_storage_key(storage_key: &StorageKey, buckets: Partitions) -> Result<(), StoreError> {
    if storage_key.key.is_empty() || storage_key.key.len() > limits::STORE_KEY_MAX {
        return Err(StoreError::Misuse(format!(
            "a key of {} bytes: 1 to {}",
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
        return Err(StoreError::Misuse(format!("a value of {} bytes: at most {}", value.len(), limits::RECORD_MAX)));
    }
    check_storage_key(mutation.storage_key(), buckets)
}

/// The smallest key above every key that begins with `prefix`; `None` when there is no such key.
#[cfg(any(test, feature = "redis"))]
fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_prefix_is_the_next_key_that_does_not_begin_with_it() {
        assert_eq!(prefix_end(b"ab"), Some(b"ac".to_vec()));
        assert_eq!(prefix_end(b"a\xff\xff"), Some(b"b".to_vec()));
        assert_eq!(prefix_end(b"\xff"), None);
        assert_eq!(prefix_end(b""), None);
    }
}
