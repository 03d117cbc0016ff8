//! The Redis engine, for a dedicated Redis (6.0 or later) or Valkey server.
//!
//! Each call to the server is one pipeline or script that also checks the *sentinel* (unrelated to Redis Sentinel). The sentinel is a
//! stored value that identifies the database's owner and epoch. A flushed, replaced or rolled-back database therefore
//! never looks like missing keys: the engine renews the epoch and the caller retries. The same holds for evicted
//! records.
//!
//! A quorum hides a slow server from the other nodes, but not from its own. A coordinator stores a put there first, so
//! the put waits until the server responds or the client hedges to another owner.
//!
//! | module | purpose |
//! |---|---|
//! | `open`, `server`, `durability` | startup, and validation of the server's configuration |
//! | `link`, `sentinel` | connections, sessions and fencing |
//! | `audit` | the detection of evicted records |
//! | `memory`, `disk` | the server's memory, and the free space of a local server |
//! | `scripts` | the key layout and the Lua scripts |
//! | `write` | the write path |
//! | `session_cache` | the records that need not be read from the server |
//! | `headers` | scans that do not need the values |
//! | `failure` | the classification of errors |
//!
//! The background task that the `redis` crate spawns for each connection is not managed by the engine's `Env`. That
//! task ends when its connection is dropped.

mod admission;
mod audit;
mod call;
mod disk;
mod durability;
mod failure;
mod headers;
mod link;
mod memory;
mod open;
mod scripts;
mod sentinel;
mod server;
mod session_cache;
mod write;

#[cfg(test)]
mod fault_tests;
#[cfg(test)]
mod test_server;
#[cfg(test)]
mod tests;

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::{Env, StopOnDrop};
use dynamomini_model::capacity::{Resource, ResourceUsage};
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, Epoch, Partitions};
use futures_util::future::join;
use tokio::time::MissedTickBehavior;

use crate::health::Fault;
use crate::redis::disk::{Purpose, appended_bytes};
use crate::redis::failure::Failure;
use crate::redis::link::{Link, ServerSession};
use crate::redis::memory::ServerMemory;
use crate::redis::scripts::Reply;
use crate::redis::server::ServerInfo;
use crate::{
    Health, KeyListing, MemoryState, Mutation, OpenError, RedisConfig, ScanPage, ScanRange, Shortage, StorageKey,
    StoreError, StoreIdentity, StoreSize, StoredValue, Warning, WriteOptions, limits, stores_values,
};

/// The maximum time that `close` waits for the monitoring task to finish.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of sessions that one call may use. A call tries the current session, and retries in a new session if the
/// current session turns out to be stale.
const SESSIONS_PER_CALL: usize = 2;
/// One in this many batches measures the load of the node.
const BATCHES_PER_LOAD_SAMPLE: u64 = 8;
/// After a read has missed a record, this many reads fetch the count of evicted keys along with their records.
const READS_EXPECTING_MISS: u64 = 8;

/// An open Redis store. Clones share it. Dropping the last clone without [`super::Engine::close`] counts as a crash.
#[derive(Clone)]
pub struct Redis {
    link: Arc<Link>,
    buckets: Partitions,
    /// Stops the monitoring task when the last clone is dropped.
    scope: Arc<StopOnDrop>,
}

impl std::fmt::Debug for Redis {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Redis")
            .field("server", &self.link.dialer.name)
            .field("epoch", &self.epoch())
            .finish_non_exhaustive()
    }
}

impl Redis {
    pub(super) async fn open(
        config: &RedisConfig,
        identity: &StoreIdentity,
        env: &Env,
    ) -> Result<(Self, Vec<Warning>), OpenError> {
        let scope = env.child();
        let (link, warnings) = open::open(config, identity, &scope).await?;
        let link = Arc::new(link);
        scope.spawn("store.keeper", monitor(Arc::downgrade(&link), scope.clone()));
        Ok((Self { link, buckets: identity.buckets, scope: Arc::new(StopOnDrop(scope)) }, warnings))
    }

    pub(super) fn buckets(&self) -> Partitions {
        self.buckets
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.link.epoch()
    }

    pub(super) fn had_unclean_shutdown(&self) -> bool {
        self.link.had_unclean_shutdown
    }

    pub(super) async fn renew_epoch(&self, from: Epoch, _reason: &str) -> Result<Epoch, StoreError> {
        self.link.renew(from).await
    }

    pub(super) async fn get_many<T: From<StoredValue>>(
        &self,
        storage_keys: &[StorageKey],
    ) -> Result<Vec<T>, StoreError> {
        Ok(self.link.get_many(storage_keys).await?.into_iter().map(T::from).collect())
    }

    /// Returns the records if all of them are cached. This does not verify that the server still has them. The next
    /// write verifies that, and so does a call to [`Redis::get_many`] with no keys.
    pub(super) fn get_cached(&self, storage_keys: &[StorageKey]) -> Option<Vec<StoredValue>> {
        self.link.with_cache(|cache| storage_keys.iter().map(|storage_key| cache.find(storage_key)).collect())
    }

    /// Returns the size of a large record whose header is cached, and zero for any other record.
    pub(super) fn record_bytes(&self, storage_key: &StorageKey) -> usize {
        self.link.with_cache(|cache| Some(cache.value_bytes(storage_key))).unwrap_or(0)
    }

    /// Asks the server for the sizes of records. They are only estimates, so the sentinel is not checked.
    pub(super) async fn measure(&self, storage_keys: &[StorageKey]) -> Result<Vec<usize>, StoreError> {
        let _call = self.link.monitor.begin();
        let mut session = self.link.session().await?;
        let pipeline = self.link.scripts.sizes(storage_keys);
        let sizes: Result<Vec<usize>, _> = pipeline.query_async(&mut session.connection).await;
        sizes.map_err(|error| self.link.handle_failure(&session, Failure::of(&error)))
    }

    /// Returns the size of the largest record whose header this session has cached.
    pub(super) fn largest_record_bytes(&self) -> usize {
        self.link.with_cache(|cache| Some(cache.largest_value_bytes())).unwrap_or(0)
    }

    /// Returns the arguments of a `redis-cli` command that reads a record.
    pub(super) fn read_command(&self, storage_key: &StorageKey) -> Vec<String> {
        let mut arguments = self.link.dialer.cli_arguments();
        let hash = quote_for_cli(self.link.scripts.hash_key(storage_key.bucket).as_bytes());
        arguments.extend(["--quoted-input".to_owned(), "HGET".to_owned(), hash, quote_for_cli(&storage_key.key)]);
        arguments
    }

    /// Writes a batch. Like the embedded engine, a full server still accepts a batch that only deletes records or updates
    /// system records.
    pub(super) async fn write(
        &self,
        epoch: Epoch,
        mut batch: Vec<Mutation>,
        headers: &[usize],
        options: WriteOptions,
    ) -> Result<(), StoreError> {
        let bytes = appended_bytes(&batch);
        let write = async {
            self.link.admit(bytes, Purpose::Values).await?;
            self.link.write(Some(epoch), &batch, options.is_checked).await?;
            self.link.charge_memory(bytes).await;
            Ok(())
        };
        let (written, ()) = join(write, self.link.sample_load()).await;
        if !matches!(written, Err(StoreError::Full(_))) {
            return written;
        }

        let adds_nothing = !stores_values(&batch, headers) && self.changes_existing_records(&batch).await?;
        if !(adds_nothing || options.uses_reserve && self.reserve_bytes().await? > 0) {
            return written;
        }
        self.link.admit(bytes, Purpose::Removal).await?;
        // Redis does not enforce `maxmemory` in a script that has already written, and always allows a delete. No record
        // has an empty key, so deleting that key changes nothing.
        batch.insert(0, Mutation::Delete { slot: StorageKey { bucket: Bucket::SYSTEM, key: Bytes::new() } });
        self.link.write(Some(epoch), &batch, options.is_checked).await
    }

    pub(super) async fn reserve_bytes(&self) -> Result<u64, StoreError> {
        if matches!(self.link.monitor.fault(), Some(Fault::ReadOnly(_) | Fault::Down(_))) {
            return Ok(0);
        }
        let disk = self.link.measure_disk().await?.map_or(u64::MAX, |space| space.room_for(Purpose::Removal));
        Ok(self.link.measure_memory().await?.reserve().min(disk))
    }

    /// Checks whether a batch without values puts nothing, or changes a record that exists. System records count only in a
    /// batch that has no other records.
    async fn changes_existing_records(&self, batch: &[Mutation]) -> Result<bool, StoreError> {
        if batch.iter().all(|mutation| matches!(mutation, Mutation::Delete { .. })) {
            return Ok(!batch.is_empty());
        }
        let mut keys: Vec<StorageKey> = batch.iter().map(|mutation| mutation.storage_key().clone()).collect();
        if keys.iter().any(|key| key.bucket != Bucket::SYSTEM) {
            keys.retain(|key| key.bucket != Bucket::SYSTEM);
        }
        Ok(self.link.get_many(&keys).await?.iter().any(|stored| stored.value.is_some()))
    }

    /// Returns the cached header of a large record. See [`Self::get_cached`].
    pub(super) fn get_header(&self, storage_key: &StorageKey) -> Option<StoredValue> {
        self.link.with_cache(|cache| cache.find_header(storage_key)).filter(|header| header.is_checked)
    }

    pub(super) async fn scan(&self, range: ScanRange) -> Result<ScanPage, StoreError> {
        let command = |session: &ServerSession| self.link.scripts.scan(session.guard(), session.evicted, &range);
        let (session, mut page) = self.link.run_guarded(None, false, command, scripts::read_page).await?;
        if range.filter.accepts_all_headers() {
            self.link.add_missing_headers(session.epoch, range.bucket, &mut page).await;
        }
        Ok(page)
    }

    pub(super) async fn list_keys(&self, listings: &[KeyListing]) -> Result<Vec<Vec<Bytes>>, StoreError> {
        let command = |session: &ServerSession| self.link.scripts.list(session.guard(), session.evicted, listings);
        let parse = |parts| scripts::read_lists(parts).filter(|lists| lists.len() == listings.len());
        Ok(self.link.run_guarded(None, false, command, parse).await?.1)
    }

    pub(super) async fn delete_bucket(&self, bucket: Bucket) -> Result<u64, StoreError> {
        self.link.admit(appended_bytes(&[]), Purpose::Removal).await?;
        let _write_lock = self.link.write_lock.lock().await;
        let command = |session: &ServerSession| {
            session.begin_write(&[]);
            session.cache().clear();
            self.link.scripts.drop_bucket(session.guard(), bucket)
        };
        let parse = |parts: Vec<redis::Value>| scripts::read_number(parts.first()?);
        let (session, deleted) = self.link.run_guarded(None, true, command, parse).await?;
        session.cache().end_write(&[], false);
        Ok(deleted)
    }

    pub(super) async fn flush(&self) -> Result<(), StoreError> {
        // The server syncs on its own schedule, so this can only verify that no write has been lost.
        self.link.get_many(&[]).await.map(drop)
    }

    pub(super) fn memory_state(&self) -> MemoryState {
        self.link.memory.lock().state
    }

    pub(super) async fn shortage(&self) -> Result<Shortage, StoreError> {
        let disk = self.link.measure_disk().await?.map_or(0, |space| space.excess_bytes());
        Ok(Shortage { index_bytes: 0, record_bytes: self.link.measure_memory().await?.excess().max(disk) })
    }

    pub(super) async fn memory_left(&self) -> Result<Option<u64>, StoreError> {
        Ok(self.link.measure_memory().await?.left())
    }

    pub(super) async fn resources(&self) -> Result<Vec<ResourceUsage>, StoreError> {
        let memory = self.link.measure_memory().await?;
        let usage =
            |limit| ResourceUsage { resource: Resource::RedisMemory, used: memory.used, limit, file_system: None };
        let disk = self.link.measure_disk().await?.map(|space| space.usage());
        Ok(memory.limit.map(usage).into_iter().chain(disk).collect())
    }

    pub(super) async fn size(&self) -> Result<StoreSize, StoreError> {
        let session = self.link.session().await?;
        let mut connection = session.connection.clone();
        let meta = link::query_meta(&mut connection, &self.link.scripts).await;
        let meta = meta.map_err(|failure| self.link.handle_failure(&session, failure))?;

        let failed = |error| self.link.handle_failure(&session, Failure::of(&error));
        let system = self.link.scripts.count(Bucket::SYSTEM).query_async(&mut connection).await.map_err(failed)?;
        let server = ServerInfo::query(&mut connection).await.map_err(failed)?;
        let bytes = ServerMemory::of(&server).used;
        Ok(StoreSize { keys: meta.keys, system, bytes, footprint: bytes })
    }

    pub(super) fn health(&self) -> Health {
        self.link.health()
    }

    pub(super) fn latency(&self) -> Duration {
        self.link.monitor.latency()
    }

    pub(super) fn recurring_error(&self) -> Option<String> {
        self.link.monitor.errors.recurring()
    }

    pub(super) async fn close(self, clean: bool) -> Result<(), StoreError> {
        self.scope.0.shutdown(CLOSE_TIMEOUT).await;
        // Check the sentinel one last time, so that the position file records the exact number of writes.
        let checked = self.link.get_many(&[]).await;

        let state = self.link.state.lock().await;
        self.link.closed.store(true, Ordering::Release);
        *self.link.session.lock() = None;

        checked?;
        let saved = self.link.save_position(&state, clean).await;
        saved.map_err(|error| StoreError::Unavailable(error.to_string()))
    }
}

impl Link {
    /// Keeps [`Env::is_cpu_bound`] up to date, which makes a busy node collect larger batches. That measurement needs
    /// blocking jobs, and this engine has none of its own.
    async fn sample_load(&self) {
        if self.batches.fetch_add(1, Ordering::Relaxed).is_multiple_of(BATCHES_PER_LOAD_SAMPLE) {
            self.env.blocking(|| ()).await;
        }
    }

    /// Reads the records that are not cached, and verifies the sentinel even if all of them are. Reports a record as
    /// missing only if the server has evicted nothing during the session.
    async fn get_many(&self, storage_keys: &[StorageKey]) -> Result<Vec<StoredValue>, StoreError> {
        let _call = self.monitor.begin();
        let epoch = self.epoch();
        for _ in 0..SESSIONS_PER_CALL {
            let mut session = self.session().await?;
            if session.epoch != epoch {
                return Err(StoreError::EpochChanged);
            }

            let min_commits = session.highest_commits();
            let (since, cached): (_, Vec<_>) = {
                let cache = session.cache();
                (cache.begin_read(), storage_keys.iter().map(|storage_key| cache.find(storage_key)).collect())
            };
            let uncached = storage_keys
                .iter()
                .zip(&cached)
                .filter(|(_, cached)| cached.is_none())
                .map(|(storage_key, _)| storage_key);

            // The count of evicted keys takes the server longer than a record, and only a miss needs it. Misses tend to
            // come in runs, so the count is added to the pipeline after a recent miss, and otherwise fetched on demand.
            let expects_miss = cached.iter().any(Option::is_none)
                && self.reads_since_miss.fetch_add(1, Ordering::Relaxed) < READS_EXPECTING_MISS;
            let mut pipeline = self.scripts.get_many(uncached);
            if expects_miss {
                pipeline.add_command(scripts::stats());
            }
            let response: Result<Vec<redis::Value>, _> = pipeline.query_async(&mut session.connection).await;
            let mut values = response.map_err(|error| self.handle_failure(&session, Failure::of(&error)))?;
            let stats = if expects_miss { values.pop() } else { None };
            let meta = values.pop().and_then(scripts::read_meta);
            let meta = meta.ok_or_else(|| self.handle_failure(&session, Failure::malformed()))?;

            let mut is_valid = session.matches(&meta, min_commits);
            if is_valid && values.contains(&redis::Value::Nil) {
                self.reads_since_miss.store(0, Ordering::Relaxed);
                let evicted = count_evictions(&mut session, stats).await;
                is_valid = evicted.map_err(|failure| self.handle_failure(&session, failure))? == session.evicted;
            }

            if is_valid {
                self.observe_commits(&session, meta.commits)
                    .map_err(|failure| self.handle_failure(&session, failure))?;
                let mut values = values.into_iter();
                let value = |(storage_key, cached): (&StorageKey, Option<StoredValue>)| {
                    cached.or_else(|| {
                        let stored = self.validate(storage_key, scripts::read_bytes(values.next()?)?);
                        // The repair of a corrupt record must not depend on the cache.
                        if stored.is_checked || stored.value.is_none() {
                            session.cache().fill(since, storage_key, &stored);
                        }
                        Some(stored)
                    })
                };
                let values: Option<Vec<_>> = storage_keys.iter().zip(cached).map(value).collect();
                return values.ok_or_else(|| self.handle_failure(&session, Failure::malformed()));
            }
            self.end_session(&session);
        }
        Err(StoreError::Unavailable(
            "the node's ownership marker in Redis changed on every attempt; check whether another process uses or \
             flushes this database"
                .to_owned(),
        ))
    }

    /// Marks a value as checked if it is an intact record.
    fn validate(&self, storage_key: &StorageKey, value: Option<Bytes>) -> StoredValue {
        let is_checked = value.as_ref().is_some_and(|value| record::check(&self.hash, &storage_key.key, value).is_ok());
        StoredValue { value, is_checked, is_header: false }
    }

    /// Runs a script that checks the sentinel, and returns its result and the session. If the session is stale, the
    /// script has no effect and is retried in a new session. If `epoch` is `None`, the current epoch is used.
    async fn run_guarded<T>(
        &self,
        epoch: Option<Epoch>,
        writes: bool,
        command: impl Fn(&ServerSession) -> redis::Cmd,
        parse_result: impl Fn(Vec<redis::Value>) -> Option<T>,
    ) -> Result<(ServerSession, T), StoreError> {
        let _call = self.monitor.begin();
        let epoch = epoch.unwrap_or_else(|| self.epoch());
        for _ in 0..SESSIONS_PER_CALL {
            let mut session = self.session().await?;
            if session.epoch != epoch {
                return Err(StoreError::EpochChanged);
            }
            if writes && !session.writable {
                return Err(self.write_rejection());
            }

            let cmd = command(&session);
            let response = session.run(&self.scripts, &cmd).await;
            let response = response.map_err(|failure| self.handle_failure(&session, failure))?;

            match scripts::read_reply(response, &parse_result) {
                Some(Reply::Done(commits, result)) => {
                    self.observe_commits(&session, commits)
                        .map_err(|failure| self.handle_failure(&session, failure))?;
                    return Ok((session, result));
                }
                Some(Reply::Stale) => self.end_session(&session),
                None => return Err(self.handle_failure(&session, Failure::malformed())),
            }
        }
        Err(StoreError::Unavailable(
            "the node's ownership marker in Redis changed on every attempt; check whether another process uses or \
             flushes this database"
                .to_owned(),
        ))
    }

    fn write_rejection(&self) -> StoreError {
        match self.monitor.fault() {
            Some(Fault::Full(reason)) => StoreError::Full(reason),
            Some(Fault::ReadOnly(reason)) => StoreError::ReadOnly(reason),
            other => StoreError::ReadOnly(format!("Redis rejected writes during the handshake: {other:?}")),
        }
    }

    /// Checks that the database is reachable, is on a primary, still belongs to this node and has lost no records. After a
    /// fault, also checks whether the database accepts writes again.
    async fn check_health(&self) {
        if let Some(mut session) = self.current_session()
            && let Ok(server) = ServerInfo::query_sections(&mut session.connection, &["stats", "replication"]).await
            && (server.evicted() != session.evicted || !server.is_primary())
        {
            // The next handshake finds out whether the evicted keys were ours, or connects to the new primary.
            self.end_session(&session);
        }

        let fault = match self.get_many(&[]).await {
            Ok(_) => self.monitor.fault(),
            // The error has already been reported. The next call handles a changed epoch.
            Err(_) => return,
        };
        if !matches!(fault, Some(Fault::Full(_) | Fault::ReadOnly(_) | Fault::Down(_))) {
            return;
        }

        if let Ok(session) = self.session().await
            && !session.writable
        {
            // Only a new handshake can rewrite the sentinel.
            self.end_session(&session);
            return;
        }

        if self.admit(appended_bytes(&[]), Purpose::Values).await.is_ok() && self.write(None, &[], false).await.is_ok()
        {
            self.monitor.report(None);
        }
    }

    /// Reloads the server's configuration and statistics, and saves the position file.
    async fn refresh_server_info(&self) {
        let Ok(mut session) = self.session().await else { return };
        let Ok(server) = ServerInfo::query(&mut session.connection).await else { return };
        self.memory.lock().record(ServerMemory::of(&server));
        if let Err(error) = self.dialer.check_durability(&server) {
            // Every handshake fails for the same reason until the settings have been corrected.
            self.handle_failure(&session, Failure::down(error.to_string()));
        }

        if self.watch_disk(&server).await.is_some_and(|space| space.room_for(Purpose::Values) == 0) {
            // An idle node must report a full disk too. The error is that report.
            drop(self.admit(appended_bytes(&[]), Purpose::Values).await);
        }

        match (server.losing_data(), self.monitor.fault()) {
            (Some(reason), None | Some(Fault::LosingData(_))) => self.monitor.report(Some(Fault::LosingData(reason))),
            (None, Some(Fault::LosingData(_))) => self.monitor.report(None),
            _ => {}
        }

        let mut state = self.state.lock().await;
        // Ignore the information if the server has restarted since the last handshake. The next handshake handles the
        // restart.
        if server.run_id() == state.server.run_id() {
            state.server = server;
        }
        self.update_position(&state).await;
    }
}

/// Returns the server's count of evicted keys. Takes it from `stats` if the caller already has that response.
async fn count_evictions(session: &mut ServerSession, stats: Option<redis::Value>) -> Result<u64, Failure> {
    let stats = match stats {
        Some(stats) => stats,
        None => scripts::stats().query_async(&mut session.connection).await.map_err(|error| Failure::of(&error))?,
    };
    scripts::read_evicted(&stats).ok_or_else(Failure::malformed)
}

/// Encodes an argument for `redis-cli --quoted-input`.
fn quote_for_cli(bytes: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b":_-./".contains(byte);
    let encode = |byte: &u8| if is_plain(byte) { char::from(*byte).to_string() } else { format!("\\x{byte:02x}") };
    let text: String = bytes.iter().map(encode).collect();
    if bytes.iter().all(is_plain) { text } else { format!("\"{text}\"") }
}

/// Monitors the server until the store is dropped or the scope is stopped.
async fn monitor(link: Weak<Link>, env: Env) {
    let timer = |period| {
        let mut timer = tokio::time::interval_at(env.next_tick(period), period);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        timer
    };

    let mut health_timer = timer(limits::STORE_MAINTENANCE_INTERVAL);
    let mut refresh_timer = timer(limits::REDIS_CHECK_INTERVAL);

    loop {
        let should_refresh = tokio::select! {
            biased;
            () = env.stopped() => return,
            _ = refresh_timer.tick() => true,
            _ = health_timer.tick() => false,
        };

        let Some(link) = link.upgrade() else { return };
        let epoch = link.epoch();
        if should_refresh {
            link.refresh_server_info().await;
        } else {
            link.check_health().await;
        }
        if link.epoch() != epoch {
            env.record_activity();
        }
    }
}
