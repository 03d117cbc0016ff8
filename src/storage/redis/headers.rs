//! Reads of record headers. Redis cannot read a part of a hash's field, so each write of a large record also stores its
//! header in a separate hash, and a scan of headers reads that instead.
//!
//! A stored header counts only while its record is large, so a small write need not remove it. A large record lacks its
//! header only after an eviction, or in a database whose format predates headers.
//! The first scan that meets such a record adds the header.

use bytes::Bytes;
use dynamomini_model::types::{Bucket, Epoch};

use crate::ScanPage;
use crate::redis::disk::Purpose;
use crate::redis::link::{Link, ServerSession};
use crate::redis::scripts::stored_header;

impl Link {
    /// Replaces the large records in a page with their headers, and stores those headers for the next scan. The page must
    /// have been read in `epoch`.
    pub(super) async fn add_missing_headers(&self, epoch: Epoch, bucket: Bucket, page: &mut ScanPage) {
        let mut missing = Vec::new();
        for (key, value) in &mut page.items {
            let header = stored_header(bucket, value).unwrap_or_default();
            if !header.is_empty() && header.len() < value.len() {
                *value = Bytes::copy_from_slice(header);
                missing.push((key.clone(), value.clone()));
            }
        }
        let bytes = missing.iter().map(|(key, header)| (key.len() + header.len()) as u64).sum::<u64>();
        if missing.is_empty() || self.monitor.fault().is_some() || self.admit(2 * bytes, Purpose::Values).await.is_err()
        {
            return;
        }

        let command = |session: &ServerSession| self.scripts.add_headers(session.guard(), bucket, &missing);
        if let Err(error) = self.run_guarded(Some(epoch), true, command, |_| Some(())).await {
            tracing::debug!(%error, "failed to store the headers of large records; the next scan will retry");
        }
    }
}
