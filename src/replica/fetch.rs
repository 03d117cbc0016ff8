//! The replica's part of a quorum read.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::knobs::Knob;
use dynamomini_common::limits;
use dynamomini_model::record;
use dynamomini_model::types::PartitionId;
use dynamomini_model::version::Siblings;
use dynamomini_storage::{Extent, StorageKey, StoredValue};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::Fetched;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::acceptor::Ticket;
use crate::read_gate::ReadScope;
use crate::{Replica, check_keyspace, storage_error};

/// Checks whether a coordinator must reserve memory for a record of this size. The limit on concurrent requests bounds the
/// total of the smaller ones.
pub fn is_large(record_bytes: usize) -> bool {
    record_bytes > Knob::BulkThreshold.size(limits::LANE_FRAME_MAX)
}

/// The options of a read from one replica.
#[derive(Debug, Clone, Copy)]
pub struct FetchOptions {
    /// Whether the digest is enough. The replica takes it from the header, and leaves the verification of an uncached
    /// value to the periodic rescan.
    pub digest_only: bool,
    /// Whether the replica must confirm its record.
    pub confirmed: bool,
    /// Whether the reader has no use for the values. The replica then neither reads nor verifies large values, and
    /// returns [only the first part](record::without_large_values) of their record.
    pub header_only: bool,
}

impl FetchOptions {
    /// Checks whether the reader may receive only a part of the record. It then cannot verify the record itself.
    fn is_partial(self) -> bool {
        self.digest_only || self.header_only
    }

    /// Checks whether a partial read needs nothing besides this header. A read of headers also returns small values.
    fn is_satisfied_by(self, header: &StoredValue) -> bool {
        self.digest_only || header.value.as_deref().and_then(record::without_large_values).is_some()
    }
}

/// Checks whether a partial read should use a cached record. Verifying a large one costs more than finding its header.
fn is_cheap_to_verify(stored: &StoredValue) -> bool {
    stored.is_checked || stored.value.as_ref().is_none_or(|record| record.len() <= record::SMALL_VALUES_MAX)
}

/// One replica's response to a read.
pub struct FetchedRecord {
    pub fetched: Fetched,
    /// Whether the record was verified and has stayed in this node's memory since.
    pub is_checked: bool,
}

impl From<Fetched> for FetchedRecord {
    fn from(fetched: Fetched) -> Self {
        Self { fetched, is_checked: false }
    }
}

impl Replica {
    /// Reads one record for this node's coordinator, if the node serves reads. A record that is read for its values is
    /// verified later, when it is decoded.
    pub async fn fetch_one(
        &self,
        key: StorageKey,
        options: FetchOptions,
        deadline: Instant,
    ) -> Result<FetchedRecord, ServeError> {
        let epoch = self.wait_until_readable(ReadScope::Key(&key.key), deadline).await?;
        let ticket = self.acceptor.ticket(&key);
        let stored = self.fetch_needed(std::slice::from_ref(&key), options, deadline).await?.pop().unwrap_or_default();
        let fetched = self.to_fetched(&key, stored, ticket, options)?;
        self.check_still_readable(ReadScope::Key(&key.key), epoch).map(|()| fetched)
    }

    /// Like [`Self::fetch_one`], but returns `None` if the read would wait or fail.
    pub fn fetch_cached(&self, key: &StorageKey, options: FetchOptions) -> Option<FetchedRecord> {
        let epoch = self.check_readable(ReadScope::Key(&key.key)).ok()?;
        let ticket = self.acceptor.ticket(key);
        let cached =
            self.engine.get_one_cached(key).filter(|stored| !options.is_partial() || is_cheap_to_verify(stored));
        let stored = cached.or_else(|| self.sufficient_header(key, options))?;
        let _span = tracing::debug_span!("storage_read", keys = 1);
        let fetched = self.to_fetched(key, stored, ticket, options).ok()?;
        self.check_still_readable(ReadScope::Key(&key.key), epoch).ok().map(|()| fetched)
    }

    /// Returns the header of a record, if it is in memory and the read needs nothing else.
    fn sufficient_header(&self, key: &StorageKey, options: FetchOptions) -> Option<StoredValue> {
        if !options.is_partial() {
            return None;
        }
        self.engine.get_header(key).filter(|header| options.is_satisfied_by(header))
    }

    /// Speeds up the reads of cached records that are about to follow.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a StorageKey>, extent: Extent) {
        self.engine.prefetch(keys, extent);
    }

    /// Returns the size of a record without reading it, if the engine knows that it [is large](is_large).
    pub fn large_record_bytes(&self, key: &StorageKey) -> Option<usize> {
        Some(self.engine.bytes_to_read(key)).filter(|bytes| is_large(*bytes))
    }

    /// Returns the size of a record without reading it, or zero if the engine does not know it.
    pub fn known_bytes(&self, key: &StorageKey) -> usize {
        self.engine.known_bytes(key)
    }

    /// Returns the probable state of a key at once, or `None` if the read would fail or wait. With `may_block`, the thread
    /// waits for a local disk. The state may be outdated, and counts towards no quorum.
    pub fn peek(&self, key: &StorageKey, may_block: bool) -> Option<Siblings> {
        let stored = match self.engine.get_cached_for_update(key, false) {
            None if may_block => self.engine.get_blocking(key)?,
            cached => cached?,
        };
        self.decode_peeked(key, &stored)
    }

    /// Like [`Self::peek`], for a record that only a Redis server has. This blocks the thread for up to `timeout`, so it
    /// must not be a network thread.
    pub fn peek_at_server(&self, key: &StorageKey, timeout: Duration) -> Option<Siblings> {
        if !self.engine.needs_round_trip(key) {
            return None;
        }
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let replica = self.clone();
        let keys = vec![key.clone()];
        self.env.spawn("peek", async move {
            drop(sender.try_send(replica.fetch_stored(keys, Some(Instant::now() + timeout)).await));
        });
        let stored = receiver.recv_timeout(timeout).ok()?.ok()?.pop()?;
        self.decode_peeked(key, &stored)
    }

    fn decode_peeked(&self, key: &StorageKey, stored: &StoredValue) -> Option<Siblings> {
        match &stored.value {
            None => Some(Siblings::new()),
            Some(record) if stored.is_checked => record::decode_checked(record).ok(),
            Some(record) => record::decode(self.locator.hash(), &key.key, record).ok(),
        }
    }

    /// Reads and verifies the records of the keys that this node serves. Returns one outcome per key. A read of no keys
    /// succeeds only if the whole store is served.
    pub async fn fetch_served(
        &self,
        keys: Vec<StorageKey>,
        options: FetchOptions,
        deadline: Instant,
    ) -> Result<Vec<Result<Fetched, ServeError>>, ServeError> {
        let mut scope = if keys.is_empty() { ReadScope::All } else { ReadScope::Any };
        let epoch = self.wait_until_readable(scope, deadline).await?;
        let generation = (!self.is_caught_up()).then(|| self.gate.generation());
        let mut rejections = Vec::new();
        if generation.is_some() {
            rejections.extend(keys.iter().map(|key| self.check_readable(ReadScope::Key(&key.key)).err()));
        } else {
            scope = ReadScope::All;
        }

        let mut outcomes = self.fetch_verified(keys, options, deadline).await;
        self.check_still_readable(scope, epoch)?;
        // Within one generation, a tree that has caught up stays served.
        if generation.is_some_and(|generation| generation != self.gate.generation()) {
            self.check_still_readable(ReadScope::All, epoch)?;
        }
        for (outcome, rejection) in outcomes.iter_mut().zip(rejections) {
            if let Some(error) = rejection {
                *outcome = Err(error);
            }
        }
        Ok(outcomes)
    }

    /// Reads and verifies records. Returns one outcome per key.
    async fn fetch_verified(
        &self,
        keys: Vec<StorageKey>,
        options: FetchOptions,
        deadline: Instant,
    ) -> Vec<Result<Fetched, ServeError>> {
        let tickets: SmallVec<[Ticket; 1]> = keys.iter().map(|key| self.acceptor.ticket(key)).collect();
        let mut outcomes = Vec::with_capacity(keys.len());
        loop {
            let done = outcomes.len();
            let records = match self.fetch_needed(&keys[done..], options, deadline).await {
                Ok(records) => records,
                Err(error) => {
                    outcomes.resize_with(keys.len(), || Err(error.clone()));
                    return outcomes;
                }
            };

            // Read the catalog after the records. If records were deleted because their namespace was dropped, the
            // catalog then shows the drop.
            let catalog = self.trees.catalog();
            // The keys usually share a keyspace, which then needs only one check.
            let first_keyspace = keys.first().and_then(|key| record::keyspace_of(&key.key));
            let accepted_prefix =
                first_keyspace.filter(|name| catalog.accepts(name)).map(|name| &keys[0].key[..=name.len()]);
            let to_fetched = |((key, mut stored), ticket): ((&StorageKey, StoredValue), &Ticket)| {
                if !accepted_prefix.is_some_and(|prefix| key.key.starts_with(prefix)) {
                    check_keyspace(&catalog, &key.key)?;
                }
                if let Some(record) = stored.value.as_ref().filter(|_| !stored.is_checked) {
                    self.verify(&key.key, record)?;
                    stored.is_checked = true;
                }
                Ok(self.to_fetched(key, stored, *ticket, options)?.fetched)
            };
            outcomes.extend(keys[done..].iter().zip(records).zip(&tickets[done..]).map(to_fetched));
            if outcomes.len() == keys.len() {
                return outcomes;
            }
        }
    }

    /// Like [`Self::fetch_some`], but reads only the headers where those are sufficient.
    pub(crate) async fn fetch_needed(
        &self,
        keys: &[StorageKey],
        options: FetchOptions,
        deadline: Instant,
    ) -> Result<Vec<StoredValue>, ServeError> {
        if !options.is_partial() || keys.is_empty() {
            return self.fetch_some(keys, deadline).await;
        }
        // The cache is faster to search than the headers.
        if let Some(cached) = self.engine.get_cached(keys).filter(|cached| cached.iter().all(is_cheap_to_verify)) {
            let _span = tracing::debug_span!("storage_read", keys = keys.len());
            return Ok(cached);
        }
        let headers: Vec<_> = keys.iter().map(|key| self.sufficient_header(key, options)).collect();
        let others = keys.iter().zip(&headers).filter(|(_, header)| header.is_none());
        let others: Vec<StorageKey> = others.map(|(key, _)| key.clone()).collect();
        let records = if others.is_empty() { Vec::new() } else { self.fetch_some(&others, deadline).await? };
        let mut records = records.into_iter();
        Ok(headers.into_iter().map_while(|header| header.or_else(|| records.next())).collect())
    }

    /// Checks whether the keys with a prefix in a partition count towards a quorum. Call this before and after the read.
    pub fn check_range(&self, partition: PartitionId, prefix: &Bytes) -> Result<(), ServeError> {
        let bucket = self.locator.bucket_containing(partition).map_err(|error| storage_error(&error))?;
        let has_corrupt_keys = self.acceptor.is_any_corrupt(&StorageKey { bucket, key: prefix.clone() });
        if has_corrupt_keys { self.check_outdated_is_allowed(prefix) } else { Ok(()) }
    }

    /// Checks whether a read may see the replacement of a corrupt record, which can be older than an acknowledged write.
    /// An atomic namespace would build further changes on the older value, and so lose that write.
    fn check_outdated_is_allowed(&self, key: &[u8]) -> Result<(), ServeError> {
        if !self.trees.is_atomic(key) {
            return Ok(());
        }
        Err(ServeError::Unavailable(
            "the local record may be outdated after corruption; its repair needs all other owners".into(),
        ))
    }

    /// Converts a stored record to a response. The `ticket` must be from before the read.
    fn to_fetched(
        &self,
        key: &StorageKey,
        mut stored: StoredValue,
        ticket: Ticket,
        options: FetchOptions,
    ) -> Result<FetchedRecord, ServeError> {
        let FetchOptions { digest_only, confirmed, header_only } = options;
        if let Some(record) = stored.value.as_ref().filter(|_| options.is_partial() && !stored.is_checked) {
            self.verify(&key.key, record)?;
            stored.is_checked = true;
        }
        if !confirmed && self.acceptor.was_corrupt(key, ticket) {
            self.check_outdated_is_allowed(&key.key)?;
        }
        if stored.value.is_some() {
            self.record_read(&key.key);
        }
        let fetched = match stored.value {
            ref record if confirmed && !self.confirms(key, ticket, record.as_ref()) => Fetched::Unconfirmed,
            None => Fetched::Missing,
            Some(record) => match record::digest(&record) {
                Some(digest) if digest_only => Fetched::Digest(digest),
                // A slice would keep the values in memory.
                _ if header_only && record.len() > record::SMALL_VALUES_MAX => {
                    let header = record::without_large_values(&record).map(Blob::copy);
                    Fetched::Record(header.unwrap_or(Blob(record)))
                }
                _ => Fetched::Record(Blob(record)),
            },
        };
        Ok(FetchedRecord { fetched, is_checked: stored.is_checked })
    }
}
