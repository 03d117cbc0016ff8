//! Reads of record headers. Redis cannot read a part of a hash's field, so fetching a header costs the server as much as
//! fetching the record. The session therefore caches the headers of large records, and the server reports only that such a
//! record exists.

use bytes::Bytes;

use crate::model::record;
use crate::storage::redis::link::{Link, Session};
use crate::storage::redis::scripts::{self, Truncation};
use crate::storage::{ScanPage, ScanRange, StorageKey, StoreError, StoredValue};

/// The number of bytes that the server sends of each record in a scan of headers. Nearly all headers are shorter.
const PREFIX_BYTES: usize = 512;
/// The size above which a record has large values, unless its header is too long.
const SMALL_RECORD_MAX: usize = PREFIX_BYTES + record::SMALL_VALUES_MAX;

impl Link {
    /// Returns the cached header of each record that this session has written.
    pub(super) async fn get_headers(
        &self,
        storage_keys: &[StorageKey],
    ) -> Result<Vec<Option<StoredValue>>, StoreError> {
        let mut headers = vec![None; storage_keys.len()];
        let Some(session) = self.current_session() else { return Ok(headers) };
        for (header, storage_key) in headers.iter_mut().zip(storage_keys) {
            *header = session.cache().find_header(storage_key).filter(|stored| stored.is_checked);
        }
        if headers.iter().any(Option::is_some) {
            // Like any read, this one must verify the sentinel.
            self.get_many(&[]).await?;
            if self.epoch() != session.epoch {
                return Err(StoreError::EpochChanged);
            }
        }
        Ok(headers)
    }

    /// Reads a page of headers. Returns `None` if a header is too long, so that whole records must be read.
    pub(super) async fn scan_headers(&self, range: &ScanRange) -> Result<Option<ScanPage>, StoreError> {
        let page = match self.scan_with_cache(range).await? {
            Some(page) => page,
            None => self.scan_and_cache(range).await?,
        };
        let has_header = |prefix: &Bytes| prefix.len() < PREFIX_BYTES || record::lifetime(prefix).is_some();
        Ok(page.items.iter().all(|(_, prefix)| has_header(prefix)).then_some(page))
    }

    /// Reads a page as far as the headers of its large records are cached. Returns `None` if they must be cached first.
    async fn scan_with_cache(&self, range: &ScanRange) -> Result<Option<ScanPage>, StoreError> {
        // Checking the size of each record is extra work for the server, which only large records can repay.
        let omits_large = self.current_session().is_some_and(|session| session.cache().has_headers());
        let (session, mut page) = self.read_prefixes(range, omits_large).await?;
        if !omits_large {
            let has_large = page.items.iter().any(|(_, prefix)| record::without_large_values(prefix).is_some());
            return Ok((!has_large).then_some(page));
        }

        for index in 0..page.items.len() {
            let (key, prefix) = &mut page.items[index];
            if !prefix.is_empty() {
                continue;
            }
            let cached = session.cache().find_header(&StorageKey { bucket: range.bucket, key: key.clone() });
            let Some(header) = cached.and_then(|stored| stored.value) else {
                page.items.truncate(index);
                page.more = true;
                return Ok((index > 0).then_some(page));
            };
            *prefix = header;
        }
        Ok(Some(page))
    }

    /// Reads a page from the server alone, and caches the headers of its large records.
    async fn scan_and_cache(&self, range: &ScanRange) -> Result<ScanPage, StoreError> {
        // A concurrent write would leave an outdated header in the cache. The server runs one script at a time anyway.
        let _write_lock = self.write_lock.lock().await;
        let (session, page) = self.read_prefixes(range, false).await?;
        for (key, prefix) in &page.items {
            let storage_key = StorageKey { bucket: range.bucket, key: key.clone() };
            let mut cache = session.cache();
            if cache.find_header(&storage_key).is_none() {
                cache.insert_header(&storage_key, prefix, false);
            }
        }
        Ok(page)
    }

    async fn read_prefixes(&self, range: &ScanRange, omits_large: bool) -> Result<(Session, ScanPage), StoreError> {
        let truncation =
            Truncation { length_max: PREFIX_BYTES, omit_above: if omits_large { SMALL_RECORD_MAX } else { 0 } };
        let command = |session: &Session| self.scripts.scan(session.guard(), range, truncation);
        self.run_guarded(None, false, command, scripts::read_page).await
    }
}
