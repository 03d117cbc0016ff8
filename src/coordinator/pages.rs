//! Reads the pages that a replica contributes to a [scan](super::scan) or a [range](super::range).

use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::knobs::Knob;
use dynamomini_handles::NodeHandles;
use dynamomini_model::record;
use dynamomini_model::record::{Outline, RecordError};
use dynamomini_model::types::PartitionId;
use dynamomini_placement::view::Atomicity;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_replica::stats::StorageCall;
use dynamomini_replica::{Contents, check_keyspace, storage_error};
use dynamomini_storage::{ScanFilter, ScanKeys, ScanPage, StoreError};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::range::{ReplicaRange, ReplicaRangeRequest};
use dynamomini_wire::rpc::{LivePage, LivePageRequest, PageRequest, PagesRequest};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use tokio::time::Instant;

use crate::limits;

/// The maximum number of buckets that are read concurrently.
pub(crate) const CONCURRENCY: usize = 16;
/// The number of partitions whose values a replica reads concurrently for one request.
const VALUE_CONCURRENCY: usize = 4;
/// The number of dead records that the engine skips in its index for about the cost of returning one. They count as one
/// record towards the limits of a page.
const INDEX_SKIPS_PER_RECORD: usize = 16;
/// The time after which a replica ends its page early. The size of a page of keys does not bound the time to read it,
/// because an engine reads the whole record if it lacks the header.
pub(crate) const REPLICA_PAGE_TIME: Duration = Duration::from_millis(100);

/// Returns the time after which a replica ends its part of a listing early.
pub(crate) fn replica_soft_deadline(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + REPLICA_PAGE_TIME.min(deadline.saturating_duration_since(now) / 4)
}

/// Returns this node's first records of a range.
pub fn range_page<'a>(
    base: &'a NodeHandles,
    request: &'a ReplicaRangeRequest,
    deadline: Instant,
) -> BoxFuture<'a, Result<ReplicaRange, ServeError>> {
    Box::pin(base.replica.read_range(request, replica_soft_deadline(deadline), deadline))
}

/// Returns the first page of each partition, until they add up to the limits of one page. Stops before a partition
/// that cannot be read, and fails if that is the first one.
pub fn first_pages(
    base: &NodeHandles,
    request: PagesRequest,
    deadline: Instant,
) -> BoxFuture<'_, Result<Vec<LivePage>, ServeError>> {
    Box::pin(async move {
        let PagesRequest { partitions, prefix, limit, wall_ms, with_values } = request;
        let soft_deadline = replica_soft_deadline(deadline);
        // If this fails, all partitions are read, and the one that has caused the failure reports it.
        let contents = base.replica.contents(&partitions, &prefix.0, wall_ms, deadline).await;
        let contents = contents.unwrap_or_else(|_| vec![Contents::AnyRecords; partitions.len()]);
        let read = |partition: PartitionId| {
            let page = PageRequest { partition, prefix: prefix.clone(), after: None, limit };
            let read = async move {
                base.locator.check_partition(partition)?;
                let request = LivePageRequest { page, wall_ms, with_deletes: false, keys_only: !with_values };
                live_page(base, &request, deadline).await
            };
            read.boxed()
        };
        // Each read of values can hold a whole page in memory.
        let concurrency = if with_values { VALUE_CONCURRENCY } else { CONCURRENCY };
        let mut to_read = Vec::new();
        for (partition, contents) in partitions.into_iter().zip(&contents) {
            if matches!(contents, Contents::AnyRecords) {
                to_read.push(partition);
            }
        }
        let mut reads = stream::iter(to_read).map(read).buffered(concurrency);

        let mut pages = Vec::new();
        let mut keys = 0;
        let mut bytes = 0;
        let mut skipped = 0;
        for contents in contents {
            let (page, is_late) = match contents {
                Contents::Nothing => (LivePage::default(), false),
                Contents::DeadRecords => (dead_page(), false),
                Contents::AnyRecords => match reads.next().await {
                    Some(Ok(page)) => (page, Instant::now() >= soft_deadline),
                    Some(Err(error)) if pages.is_empty() => return Err(error),
                    // The next request starts with this partition, and reports the error.
                    Some(Err(_)) | None => break,
                },
            };
            keys += page.items.len();
            bytes += page.items.iter().map(|(key, record)| key.len() + record.len()).sum::<usize>();
            skipped += page.skipped as usize;
            let is_full = page.resume.is_some()
                || keys >= limits::SCAN_PAGE_MAX.min(limit as usize)
                || bytes >= Knob::ListingSize.size(limits::SCAN_PAGE_BYTES)
                || skipped >= limits::SCAN_SKIPPED_MAX;
            pages.push(page);
            if is_full || pages.len() == limits::PARTITIONS_MAX as usize || is_late {
                break;
            }
        }
        Ok(pages)
    })
}

/// Returns the page of a partition that has only dead records. They count as one, because none of them was read. The
/// coordinator still learns that a key in the page of another replica may be deleted here.
fn dead_page() -> LivePage {
    LivePage { skipped: 1, ..LivePage::default() }
}

/// Stored keys with their encoded records.
type StoredRecords = Vec<(Bytes, Bytes)>;

/// Returns a page of this node's replica, including dead records. Snapshots request such pages.
/// Fails if any record cannot be read.
pub fn page<'a>(
    base: &'a NodeHandles,
    request: &'a PageRequest,
    deadline: Instant,
) -> BoxFuture<'a, Result<(StoredRecords, bool), ServeError>> {
    Box::pin(async move {
        check_keyspace(&base.views.catalog(), &request.prefix)?;
        let scope = ReadScope::Range(request.partition, &request.prefix.0);
        let epoch = base.replica.wait_until_readable(scope, deadline).await?;
        base.replica.check_range(request.partition, &request.prefix.0)?;
        let after = request.after.as_ref().map(|after| &after[..]);
        let size = (page_limit(request), Knob::ListingSize.size(limits::SCAN_PAGE_BYTES));
        let keys = ScanKeys::new(&request.prefix, after);
        let _memory = base.replica.reserve_for_scan(request.partition, keys, size, deadline).await?;
        let read = base.replica.scan(request.partition, &request.prefix, after, size);
        let page = read_page(base, request.partition, read).await?;

        for (key, record) in &page.items {
            base.replica.verify(key, record)?;
        }
        base.replica.check_range(request.partition, &request.prefix.0)?;
        base.replica.check_still_readable(scope, epoch)?;
        Ok((page.items, page.more))
    })
}

/// Returns a page of this node's replica without its dead records. Fails if any record cannot be read. For a page of
/// keys, a record counts as readable if its header is.
pub fn live_page<'a>(
    base: &'a NodeHandles,
    request: &'a LivePageRequest,
    deadline: Instant,
) -> BoxFuture<'a, Result<LivePage, ServeError>> {
    Box::pin(async move {
        let LivePageRequest { page: range, wall_ms, with_deletes, keys_only } = request;
        check_keyspace(&base.views.catalog(), &range.prefix)?;
        let scope = ReadScope::Range(range.partition, &range.prefix.0);
        let epoch = base.replica.wait_until_readable(scope, deadline).await?;
        base.replica.check_range(range.partition, &range.prefix.0)?;
        if !*with_deletes && base.replica.lack_live_keys(&[range.partition], &range.prefix.0, epoch, *wall_ms) == [true]
        {
            return base.replica.check_still_readable(scope, epoch).map(|()| dead_page());
        }
        let limit = page_limit(range);
        let bytes_max = Knob::ListingSize.size(limits::SCAN_PAGE_BYTES);
        let soft_deadline = replica_soft_deadline(deadline);

        let filter = if *keys_only && !*with_deletes {
            ScanFilter::LiveHeaders(*wall_ms)
        } else {
            ScanFilter::LiveValues(*wall_ms)
        };
        // Only backups read the internal records of an atomic namespace.
        let namespace = record::split_namespaced_key(&range.prefix.0).map(|(namespace, _)| namespace);
        let is_ordinary = namespace.is_some_and(|namespace| base.view().atomicity(&namespace) == Atomicity::Ordinary);
        let excluded = if *with_deletes || is_ordinary { None } else { record::internal_range(&range.prefix) };
        let is_dead = |Outline { lifetime, .. }| {
            if *with_deletes { lifetime.is_expired(*wall_ms) } else { !lifetime.is_live(*wall_ms) }
        };

        let mut live = LivePage::default();
        let mut after = range.after.clone();
        let mut bytes = 0;
        loop {
            // Read at least as many records as were skipped so far, so that a long run of dead records takes few reads.
            let wanted = (limit - live.items.len()).max(live.skipped as usize).min(limits::SCAN_PAGE_MAX);
            let cursor = after.as_ref().map(|key| &key[..]);
            let keys = ScanKeys { prefix: &range.prefix, after: cursor, excluded: excluded.as_ref() };
            let size = (wanted, bytes_max);
            let memory = match filter {
                ScanFilter::LiveHeaders(_) => None,
                _ => base.replica.reserve_for_scan(range.partition, keys, size, deadline).await?,
            };
            let read = base.replica.scan_filtered(range.partition, keys, size, filter);
            let page = read_page(base, range.partition, read).await?;
            drop(memory);
            let skipped = u32::try_from(page.skipped.div_ceil(INDEX_SKIPS_PER_RECORD)).unwrap_or(u32::MAX);
            live.skipped = live.skipped.saturating_add(skipped);

            live.items.reserve(page.items.len());
            let mut records = page.items.into_iter();
            while live.items.len() < limit
                && let Some((key, mut record)) = records.next()
            {
                let outline = record::outline(&record);
                let is_dead = outline.is_some_and(is_dead);
                // A header without its values has no checksum of its own.
                let is_header_only = outline.is_some_and(|outline| record.len() < outline.record_bytes());
                if !((is_dead || *keys_only) && is_header_only) {
                    base.replica.verify(&key, &record)?;
                }
                // The engine may return more than the header. A slice would keep those bytes in memory.
                if *keys_only && let Some(outline) = outline.filter(|outline| outline.header_bytes < record.len()) {
                    record = Bytes::copy_from_slice(&record[..outline.header_bytes]);
                }

                bytes += key.len() + record.len();
                // Only the last key can become the cursor, and cloning a key for the first time allocates.
                if records.as_slice().is_empty() || !is_dead && live.items.len() + 1 == limit {
                    after = Some(Blob(key.clone()));
                }
                if is_dead {
                    live.skipped += 1;
                } else {
                    live.items.push((Blob(key), Blob(record)));
                }
            }

            let has_more = page.more || records.next().is_some();
            let is_full = live.items.len() == limit
                || bytes >= bytes_max
                || live.skipped as usize >= limits::SCAN_REPLICA_SKIPPED_MAX;
            // A page that ends early must advance the cursor.
            let is_overdue = after != range.after && Instant::now() >= soft_deadline;
            if !has_more || is_full || is_overdue {
                live.resume = after.filter(|_| has_more);
                base.replica.check_range(range.partition, &range.prefix.0)?;
                return base.replica.check_still_readable(scope, epoch).map(|()| live);
            }
            tokio::task::yield_now().await;
        }
    })
}

fn page_limit(request: &PageRequest) -> usize {
    usize::try_from(request.limit).unwrap_or(usize::MAX).clamp(1, limits::SCAN_PAGE_MAX)
}

/// Awaits a read from the store and records its duration. Fails if the store skipped a corrupt region.
async fn read_page(
    base: &NodeHandles,
    partition: PartitionId,
    read: impl Future<Output = Result<ScanPage, StoreError>>,
) -> Result<ScanPage, ServeError> {
    let began = Instant::now();
    let page = read.await;
    base.meters.record_storage_call(StorageCall::Scan, began.elapsed(), &page);

    let page = page.map_err(|error| storage_error(&error))?;
    if page.corrupt_regions > 0 {
        base.replica.report_unreadable(partition, &RecordError::Corrupt);
        return Err(ServeError::Unavailable("the store's files are corrupt in this range".into()));
    }
    Ok(page)
}
