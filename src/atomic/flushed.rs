//! The keys that a `FLUSHDB` of many keys has deleted. This performs no I/O.
//!
//! Such a command only adds a lease to the register. While the lease exists, every key with a lower change number is
//! absent, so the namespace is empty at once.

use std::collections::BTreeSet;

use dynamomini_model::types::Bucket;
use dynamomini_model::version::Actor;
use dynamomini_wire::atomic::{Outcome, Output};
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{KeyRead, ScanCursor, ScanReply, ScanRequest};

use crate::draft::DraftState;

/// The size of the live keys up to which the sequencer lists them for a scan. More keys would leave few buckets empty.
const LISTED_BYTES_MAX: usize = 64 * 1024;
/// The minimum number of keys that a scan reads for a page while most of them may be deleted.
const READ_KEYS_MIN: u32 = 256;

/// The keys that a `FLUSHDB` has deleted, but whose records may still exist.
#[derive(Debug)]
pub struct Flushed {
    /// The number of the lease, if there is one.
    pub(super) number: Option<u64>,
    /// The buckets of all live keys, if they are known.
    pub(super) live_buckets: Option<BTreeSet<Bucket>>,
}

impl Flushed {
    pub(super) fn new(number: Option<u64>) -> Self {
        Self { number, live_buckets: None }
    }

    pub fn is_empty(&self) -> bool {
        self.number.is_none()
    }

    pub(super) fn includes(&self, found: &KeyRead) -> bool {
        self.number.is_some_and(|number| found.context.context.count(Actor::ATOMIC) < number)
    }

    /// Returns the number of keys that a scan must read for a page, because the replicas still list the deleted keys.
    pub fn keys_to_read(&self, scan: &ScanRequest) -> u32 {
        if self.is_empty() || !scan.keys_only { scan.limit } else { scan.limit.max(READ_KEYS_MIN) }
    }

    /// Removes these keys from a page of a scan, and moves its cursor past the buckets that have no other keys.
    pub fn remove_from(&self, page: &mut ScanReply) {
        page.items.retain(|(_, found)| !self.includes(found));
        if let Some(live_buckets) = &self.live_buckets
            && let Some(ScanCursor { bucket, .. }) = page.next
            && !live_buckets.contains(&bucket)
        {
            page.next = live_buckets.range(bucket..).next().map(|&bucket| ScanCursor { bucket, after: None });
        }
    }
}

/// Returns the error for a snapshot that would start in the same batch as a `FLUSHDB`.
pub(super) fn in_progress() -> ServeError {
    ServeError::Unavailable("the records of a FLUSHDB are still being deleted; try again later".into())
}

/// Returns the error for a step that must wait for the end of a snapshot.
pub(super) fn postponed() -> ServeError {
    ServeError::Unavailable("the records of a FLUSHDB are kept until a backup has ended".into())
}

/// Returns the encoded list of the live keys, or [`Output::Done`] if they are unknown or too many.
pub(super) fn list_live_keys(draft: &DraftState) -> Output {
    let Some(keys) = draft.few_keys_since_flush(LISTED_BYTES_MAX) else { return Output::Done };
    Output::Reply(blob::encode(&keys.into_iter().map(Blob).collect::<Vec<_>>()))
}

/// Runs one step under the lease with this number, which must have been chosen.
pub(super) fn clear(draft: &mut DraftState, number: u64, keys: &[Blob], is_last: bool) -> Outcome {
    debug_assert_eq!(draft.register.header.flush_number(), Some(number));
    // A later snapshot needs the lease to omit the deleted keys, and its backup would look for a before-image of each
    // new tombstone. On full owners, only this step ends a snapshot that has expired.
    let now_ms = draft.batch.now_ms;
    let snapshots = &mut draft.batch.header.snapshots;
    if snapshots.iter().any(|snapshot| number < snapshot.number && now_ms < snapshot.until_ms) {
        return Err(postponed());
    }
    snapshots.retain(|snapshot| snapshot.number < number);

    for key in keys {
        draft.delete_flushed(&key.0);
    }
    if is_last {
        draft.batch.header.leases.retain(|lease| lease.number != number);
    }
    Ok(Output::Done)
}
