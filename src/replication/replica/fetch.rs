//! The replica's part of a quorum read.

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::model::record;
use crate::model::types::PartitionId;
use crate::replication::replica::acceptor::Ticket;
use crate::replication::replica::{Replica, check_keyspace, storage_error};
use crate::storage::{StorageKey, StoredValue};
use crate::wire::blob::Blob;
use crate::wire::error::ServeError;
use crate::wire::rpc::Fetched;

/// The options of a read from one replica.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FetchOptions {
    /// Whether the digest is enough.
    pub(crate) digest_only: bool,
    /// Whether the replica must confirm its record.
    pub(crate) confirmed: bool,
}

/// One replica's response to a read.
pub(crate) struct FetchedRecord {
    pub(crate) fetched: Fetched,
    /// Whether the record was verified and has stayed in this node's memory since.
    pub(crate) is_checked: bool,
}

impl From<Fetched> for FetchedRecord {
    fn from(fetched: Fetched) -> Self {
        Self { fetched, is_checked: false }
    }
}

impl Replica {
    /// Reads one record for this node's coordinator, if the node serves reads. A full record is verified later, when it
    /// is decoded.
    pub(crate) async fn fetch_one(
        &self,
        key: StorageKey,
        options: FetchOptions,
        deadline: Instant,
    ) -> Result<FetchedRecord, ServeError> {
        let epoch = self.wait_until_readable(deadline).await?;
        let ticket = self.acceptor.ticket(&key);
        let stored = self.fetch_stored(vec![key.clone()], Some(deadline)).await?.pop().unwrap_or_default();
        let fetched = self.to_fetched(&key, stored, ticket, options)?;
        self.check_still_readable(epoch).map(|()| fetched)
    }

    /// Like [`Self::fetch_one`], but returns `None` if the read would wait or fail.
    pub(crate) fn fetch_cached(&self, key: &StorageKey, options: FetchOptions) -> Option<FetchedRecord> {
        let epoch = self.check_readable().ok()?;
        let ticket = self.acceptor.ticket(key);
        let stored = self
            .engine
            .get_cached(std::slice::from_ref(key))?
            .pop()
            .filter(|stored| stored.is_checked || !options.digest_only)?;
        let _span = tracing::debug_span!("storage_read", keys = 1);
        let fetched = self.to_fetched(key, stored, ticket, options).ok()?;
        self.check_still_readable(epoch).ok().map(|()| fetched)
    }

    /// Reads and verifies records for another node. Returns one outcome per key.
    pub(crate) async fn fetch_verified(
        &self,
        keys: Vec<StorageKey>,
        options: FetchOptions,
        deadline: Instant,
    ) -> Vec<Result<Fetched, ServeError>> {
        let tickets: SmallVec<[Ticket; 1]> = keys.iter().map(|key| self.acceptor.ticket(key)).collect();
        let records = match self.fetch_stored(keys.clone(), Some(deadline)).await {
            Ok(records) => records,
            Err(error) => return keys.iter().map(|_| Err(error.clone())).collect(),
        };

        // Read the catalog after the records. If records were deleted because their namespace was dropped, the catalog
        // then shows the drop.
        let catalog = self.trees.catalog();
        let to_fetched = |((key, mut stored), ticket): ((&StorageKey, StoredValue), Ticket)| {
            check_keyspace(&catalog, &key.key)?;
            if let Some(record) = stored.value.as_ref().filter(|_| !stored.is_checked) {
                self.verify(&key.key, record)?;
                stored.is_checked = true;
            }
            Ok(self.to_fetched(key, stored, ticket, options)?.fetched)
        };
        keys.iter().zip(records).zip(tickets).map(to_fetched).collect()
    }

    /// Checks whether the keys with a prefix in a partition count towards a quorum. Call this before and after the read.
    pub(crate) fn check_range(&self, partition: PartitionId, prefix: &Bytes) -> Result<(), ServeError> {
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
            "the local record may be outdated after corruption; its repair needs all other owners".to_owned(),
        ))
    }

    /// Converts a stored record to a response. The `ticket` must be from before the read.
    fn to_fetched(
        &self,
        key: &StorageKey,
        stored: StoredValue,
        ticket: Ticket,
        FetchOptions { digest_only, confirmed }: FetchOptions,
    ) -> Result<FetchedRecord, ServeError> {
        // Verify the record now, because the receiver of a digest cannot.
        if let Some(record) = stored.value.as_ref().filter(|_| digest_only && !stored.is_checked) {
            self.verify(&key.key, record)?;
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
                _ => Fetched::Record(Blob(record)),
            },
        };
        Ok(FetchedRecord { fetched, is_checked: stored.is_checked })
    }
}
