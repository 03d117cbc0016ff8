//! Coordinates a scan. Buckets are read in order, each from R replicas of its partitions, and the pages are merged.
//!
//! A replica omits its dead (deleted or expired) records, so that they cost neither network traffic nor a merge. An
//! omitted tombstone may supersede a value that another replica has returned. If a replica omitted records, the
//! coordinator therefore queries that replica for any key that appears only in the other replicas' pages. A page ends
//! early after a fixed number of dead records, which bounds its cost. A partition without live keys is not read at all.
//!
//! If fewer than R replicas hold a key's latest consensus proposal, that write may still fail. A scan of a majority
//! [settles](super::settle) such a key before it returns the page.
//!
//! A `put` that fallback nodes have acknowledged can stay on a single owner while one of them is down. A scan then
//! [reads every owner](needs_all_owners) that responds.
//!
//! A record's header has all that a merge needs, so a scan of keys reads and sends only headers. The page of a
//! partition is often tiny or empty, so one message requests those of many partitions. If the replicas have the same
//! [`checksums`], only the local one is read.

pub(crate) mod agreement;
pub mod checksums;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use dynamomini_common::knobs::Knob;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peers::{CallOptions, PeerError, unexpected};
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record;
use dynamomini_model::record::RecordError;
use dynamomini_model::types::{Bucket, ConflictPolicy, Namespace, NodeId, PartitionId, TraceId};
use dynamomini_model::version::Siblings;
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::ring::Ring;
use dynamomini_placement::view::{Atomicity, ClusterView};
use dynamomini_replica::fetch::FetchOptions;
use dynamomini_replica::locator::key_ref;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_replica::storage_error;
use dynamomini_storage::StorageKey;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc::{
    Fetched, KeyRead, LivePage, LivePageRequest, PageRequest, PagesRequest, Reply, Request, ScanCursor, ScanReply,
    ScanRequest,
};
use futures_util::future::{BoxFuture, join_all, try_join_all};
use futures_util::{FutureExt, StreamExt, stream};
use smallvec::SmallVec;
use tokio::time::{Instant, timeout_at};

use crate::gather::Gather;
use crate::pages::{CONCURRENCY, first_pages, live_page, page};
use crate::quorum::{GatherQuorum, ReplicaFailure};
use crate::scan::checksums::PageChecksums;
use crate::scope::RequestScope;
use crate::{Coordinator, get, keyspace, limits, policy, quorum, quorum_error, ring, settle};

/// The maximum number of buckets that are requested together.
const PREFETCHED_BUCKETS_MAX: usize = 256;
/// The number of omitted records that are fetched from a replica in one request.
const FETCH_KEYS: usize = 16;
/// The number of keys of one partition that are settled concurrently.
const SETTLE_KEYS: usize = 8;

/// Checks whether the local replica is known to have everything that a quorum would return for a partition. A scan asks
/// before and after it reads the partition.
pub type IsComplete<'a> = &'a (dyn Fn(PartitionId) -> bool + Sync);

/// The point at which a response ends once it has reached its limit on keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageEnd {
    AtLimit,
    /// At the end of the bucket, unless that bucket has more keys than a page can hold. This is for a caller whose cursor
    /// can only name a bucket.
    AfterBucket,
}

/// Reads one page of the keys that are live at `wall_ms`.
pub fn scan<'a>(
    coordinator: &'a Arc<Coordinator>,
    request: ScanRequest,
    page_end: PageEnd,
    wall_ms: u64,
    is_complete: IsComplete<'a>,
    scope: RequestScope<'a>,
) -> BoxFuture<'a, Result<ScanReply, ServeError>> {
    Box::pin(async move {
        let view = coordinator.view();
        let policy = policy(&view, &request.namespace)?;
        let ring = ring(&view, &request.namespace)?;
        let needed = quorum(&view, &request.namespace, Verb::Read, request.r)?;
        coordinator.meters.scans.increment();

        let limit = usize::try_from(request.limit).unwrap_or(usize::MAX).clamp(1, limits::SCAN_PAGE_MAX);
        let ScanRequest { namespace, prefix, cursor, keys_only, .. } = request;
        let keyspace = keyspace(&view, &namespace)?;
        let prefix = keyspace.key(&prefix);
        let selection = if keys_only { Selection::Keys } else { Selection::Values };
        let asks_all_owners = needs_all_owners(coordinator, &view, &namespace, needed);
        let scan = Scan {
            coordinator,
            ring,
            needed,
            asks_all_owners,
            keyspace,
            prefix,
            limit,
            wall_ms,
            selection,
            is_complete,
            scope,
        };

        // The sequencer of an atomic namespace tracks the complete partitions itself.
        let checksums = match view.atomicity(&namespace) {
            Atomicity::Ordinary => PageChecksums::request(&scan, &namespace, cursor.as_ref()).await,
            _ => PageChecksums::default(),
        };
        let is_complete = |partition| is_complete(partition) || checksums.match_local(&scan, partition);
        let scan = Scan { is_complete: &is_complete, ..scan.clone() };

        let to_item = |_: &Bytes, key: &Bytes, state: &Siblings| scan.to_item(policy.conflict, key, state);
        let (items, next) = scan.read(cursor, page_end, to_item).await?;
        Ok(ScanReply { items, next })
    })
}

/// Checks whether a majority of the owners may lack a `put` although all hints that can be delivered have been. Each
/// fallback node hands the write to one owner, so that is the case while a member is down.
pub(crate) fn needs_all_owners(base: &NodeHandles, view: &ClusterView, namespace: &Namespace, needed: Quorum) -> bool {
    let Some(policy) = view.policy(namespace) else { return false };
    let has_sloppy_puts = policy.sloppy
        && policy.conflict == ConflictPolicy::Siblings
        && view.atomicity(namespace) == Atomicity::Ordinary;
    let is_majority = needed.size() > policy.n / 2 && !needed.is_per_site();
    let is_down = |member: &NodeId| !base.peer(*member).is_connected() || base.is_storage_down(*member);
    has_sloppy_puts && is_majority && view.members().keys().any(is_down)
}

/// Returns the number of buckets that are likely to contain `wanted` more records or bytes, given that the
/// `buckets_read` buckets so far contained `found`. Reading more buckets would waste work on every replica.
pub(crate) fn read_ahead(wanted: usize, found: usize, buckets_read: u32) -> usize {
    let buckets_read = usize::try_from(buckets_read).unwrap_or(usize::MAX);
    wanted.saturating_mul(buckets_read).div_ceil(found.max(1)).max(1)
}

/// The records that a scan returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Selection {
    /// The live records of the user's keys. Their values are incomplete.
    Keys,
    /// The live records of the user's keys.
    Values,
    /// The live records and the tombstones of keys that a client deleted, including internal records.
    WithDeletes,
    /// Every record, even if it has expired.
    All,
}

#[derive(Clone)]
pub struct Scan<'a> {
    pub coordinator: &'a Arc<Coordinator>,
    pub ring: &'a Ring,
    pub needed: Quorum,
    /// Whether the pages of owners beyond the quorum are merged too, as far as those owners respond.
    pub asks_all_owners: bool,
    pub keyspace: &'a Keyspace,
    pub prefix: Bytes,
    /// The maximum number of keys in a response.
    pub limit: usize,
    /// The time that decides whether a value has expired.
    pub wall_ms: u64,
    pub selection: Selection,
    pub is_complete: IsComplete<'a>,
    pub scope: RequestScope<'a>,
}

/// The merged pages of a partition or a bucket.
#[derive(Default)]
pub(crate) struct Page {
    /// The records with their namespaced keys, in the order in which they are read.
    pub(crate) records: Vec<(Bytes, Siblings)>,
    /// The last key that was examined, or `None` if the page reached the end of its range.
    pub(crate) resume: Option<Bytes>,
    /// See [`LivePage::skipped`].
    pub(crate) skipped: usize,
    /// The indexes of the records whose proposal fewer than R replicas hold, in ascending order.
    pub(crate) unsettled: Vec<usize>,
}

/// The merged records of one key.
#[derive(Default)]
struct MergedRecord {
    state: Siblings,
    /// The number of replicas whose record has the ballot of `state`.
    holders: usize,
}

impl MergedRecord {
    fn add(&mut self, state: &Siblings) {
        match state.ballot().cmp(&self.state.ballot()) {
            Ordering::Greater => self.holders = 1,
            Ordering::Equal => self.holders += 1,
            Ordering::Less => {}
        }
        self.state.merge(state);
    }
}

/// The pages that some replicas have returned for the same range of a partition.
type ReplicaPages = Vec<(NodeId, LivePage)>;

/// Joins the settled pages of a bucket's partitions, as far as all of them are complete.
fn join_partitions(mut pages: Vec<Page>) -> Page {
    if pages.len() <= 1 {
        return pages.pop().unwrap_or_default();
    }
    let resume = pages.iter().filter_map(|page| page.resume.as_ref()).min().cloned();
    let skipped = pages.iter().map(|page| page.skipped).sum();
    let mut records = BTreeMap::new();
    for (key, state) in pages.into_iter().flat_map(|page| page.records) {
        if resume.as_ref().is_none_or(|resume| key <= *resume) {
            records.insert(key, state);
        }
    }
    Page { records: records.into_iter().collect(), resume, skipped, unsettled: Vec::new() }
}

/// Returns the records of a page up to and including the key `last`.
fn records_through<'a>(page: &'a LivePage, last: Option<&Blob>) -> &'a [(Blob, Blob)] {
    &page.items[..page.items.partition_point(|(key, _)| last.is_none_or(|last| key <= last))]
}

impl Scan<'_> {
    /// Reads the keys for one response, starting at the cursor `from`. Returns them with the next cursor.
    ///
    /// `to_item` receives the namespaced key, the user's key and the record, and returns the item with its size, or
    /// `None` to skip it. Cursors refer to buckets rather than partitions, because the cluster may split its partitions
    /// while a scan is in progress.
    pub async fn read<T>(
        &self,
        from: Option<ScanCursor>,
        page_end: PageEnd,
        to_item: impl Fn(&Bytes, &Bytes, &Siblings) -> Option<(T, usize)>,
    ) -> Result<(Vec<(Blob, T)>, Option<ScanCursor>), ServeError> {
        let Range { start: first, end: buckets } = self.buckets();
        let from = from.filter(|cursor| cursor.bucket.0 >= first);
        let ScanCursor { bucket: start, mut after } = from.unwrap_or(ScanCursor { bucket: Bucket(first), after: None });
        let prefetches = matches!(self.selection, Selection::Keys | Selection::Values);
        let started = Instant::now();
        let soft_deadline = started + self.scope.deadline.saturating_duration_since(started) / 2;

        let mut items = Vec::new();
        let mut bytes = 0;
        let mut skipped = 0;
        let mut next_bucket = start.0;
        let mut width = 1;
        let mut failed = Vec::new();
        // The rest of a bucket says little about the size of the next ones.
        let partial_buckets = u32::from(after.is_some());
        let page_limit = if page_end == PageEnd::AfterBucket { limits::SCAN_PAGE_MAX } else { self.limit };
        let partitions_per_bucket = self.partitions_of(Bucket(0)).count();
        let key_offset = self.keyspace.key(&[]).len();
        let user_key = |key: &Bytes| (key.len() >= key_offset).then(|| key.slice(key_offset..));

        while next_bucket < buckets {
            let mut prefetched = Vec::new();
            if prefetches && width > 1 {
                let end = buckets.min(next_bucket.saturating_add(u32::try_from(width).unwrap_or(u32::MAX)));
                prefetched = Box::pin(self.prefetch(next_bucket..end, self.limit - items.len(), &mut failed)).await;
                width = (prefetched.len() / partitions_per_bucket).max(1);
            }
            let mut prefetched = prefetched.into_iter();
            let reads = (next_bucket..buckets).take(width).map(|bucket| {
                let known = prefetched.by_ref().take(partitions_per_bucket).collect();
                self.read_bucket(Bucket(bucket), after.take(), page_limit, known, &failed)
            });

            let mut pages = std::pin::pin!(stream::iter(reads).buffered(CONCURRENCY));
            while let Some(page) = pages.next().await {
                let page = page?;
                skipped += page.skipped;
                let cursor_after = |key| Some(ScanCursor { bucket: Bucket(next_bucket), after: Some(Blob(key)) });
                for (namespaced_key, state) in &page.records {
                    let Some(key) = user_key(namespaced_key) else { continue };
                    let Some((item, size)) = to_item(namespaced_key, &key, state) else { continue };
                    bytes += key.len() + size;
                    items.push((Blob(key.clone()), item));
                    let is_at_limit = page_end == PageEnd::AtLimit && items.len() >= self.limit;
                    if is_at_limit || bytes >= Knob::ListingSize.size(limits::SCAN_PAGE_BYTES) {
                        return Ok((items, cursor_after(key)));
                    }
                }

                if let Some(key) = page.resume.as_ref().and_then(user_key) {
                    return Ok((items, cursor_after(key)));
                }

                next_bucket += 1;
                // A partial or even empty page with a cursor is better than a timeout.
                let is_costly = skipped >= limits::SCAN_SKIPPED_MAX || Instant::now() >= soft_deadline;
                if items.len() >= self.limit || is_costly {
                    let next = ScanCursor { bucket: Bucket(next_bucket), after: None };
                    return Ok((items, Some(next).filter(|_| next_bucket < buckets)));
                }
            }
            let whole_buckets = next_bucket - start.0 - partial_buckets;
            let until_key_limit = read_ahead(self.limit - items.len(), items.len(), whole_buckets);
            let until_byte_limit =
                read_ahead(Knob::ListingSize.size(limits::SCAN_PAGE_BYTES) - bytes, bytes, whole_buckets);
            let width_max = if prefetches { PREFETCHED_BUCKETS_MAX } else { CONCURRENCY };
            width = until_key_limit.min(until_byte_limit).min(width_max);
            let buckets_read = next_bucket - start.0;
            if skipped > buckets_read as usize {
                // A page ends after a fixed number of dead records. Estimate the bucket in which that limit will be
                // reached, and do not read far beyond it.
                let affordable = read_ahead(limits::SCAN_SKIPPED_MAX.saturating_sub(skipped), skipped, buckets_read);
                width = width.min(affordable).min(2 * buckets_read as usize);
            }
        }
        Ok((items, None))
    }

    /// Returns the values of a user's key as a client sees them, with their size. Returns `None` if there are none.
    pub(crate) fn to_item(&self, conflict: ConflictPolicy, key: &[u8], state: &Siblings) -> Option<(KeyRead, usize)> {
        let position = self.coordinator.locator.hash().position_in(self.keyspace.as_str(), key);
        let mut found = get::to_get_result(conflict, position, state, self.wall_ms);
        if self.selection == Selection::Keys {
            // The read that has settled a key returns small values.
            for sibling in &mut found.siblings {
                sibling.value = Blob::default();
            }
        }
        let size = found.siblings.iter().map(|sibling| sibling.value.len()).sum();
        (!found.siblings.is_empty()).then_some((found, size))
    }

    /// Returns the buckets that can hold keys with the prefix.
    fn buckets(&self) -> Range<u32> {
        let locator = &self.coordinator.locator;
        match self.group_position() {
            Some(position) => {
                let Bucket(bucket) = locator.buckets().bucket_of(position);
                bucket..bucket + 1
            }
            None => 0..locator.buckets().count(),
        }
    }

    /// Returns a position in the partition of the group to which all keys with the prefix belong, if there is one.
    pub(crate) fn group_position(&self) -> Option<u64> {
        record::group_of(&self.prefix)?;
        record::position(self.coordinator.locator.hash(), &self.prefix)
    }

    pub(crate) fn partitions_of(&self, bucket: Bucket) -> impl Iterator<Item = PartitionId> + use<> {
        self.ring.partitions().within(bucket, self.coordinator.locator.buckets())
    }

    /// Requests the pages of whole buckets, with one message for each replica. Returns the pages of each partition in order,
    /// up to the first partition before which a replica has stopped. Adds the replicas that fail to `failed`.
    async fn prefetch(&self, buckets: Range<u32>, limit: usize, failed: &mut Vec<NodeId>) -> Vec<ReplicaPages> {
        let mut quorums = Vec::with_capacity(buckets.len());
        let mut wanted: BTreeMap<NodeId, Vec<PartitionId>> = BTreeMap::new();
        // Partitions with the same owners have the same quorum, unless an owner serves only some of them.
        let mut by_owners: BTreeMap<&[NodeId], SmallVec<[NodeId; 3]>> = BTreeMap::new();
        for partition in buckets.flat_map(|bucket| self.partitions_of(Bucket(bucket))) {
            let owners = self.ring.preference_list(partition);
            let quorum = if (self.is_complete)(partition) {
                SmallVec::new()
            } else if let Some(quorum) = by_owners.get(owners) {
                quorum.clone()
            } else {
                let quorum = self.preferred_quorum(partition, failed);
                if owners.iter().all(|owner| self.coordinator.serves(*owner, ReadScope::All)) {
                    by_owners.insert(owners, quorum.clone());
                }
                quorum
            };
            for node in &quorum {
                wanted.entry(*node).or_default().push(partition);
            }
            quorums.push(quorum);
        }

        let mut requests = Vec::with_capacity(wanted.len());
        for (node, partitions) in &mut wanted {
            requests.push(self.request_first_pages(*node, std::mem::take(partitions), limit));
        }
        let results = join_all(requests).await;

        let mut responses = Vec::with_capacity(results.len());
        for (node, result) in wanted.into_keys().zip(results) {
            match result {
                Ok(pages) => responses.push((node, pages.into_iter())),
                Err(error) => {
                    tracing::debug!(request = %self.scope.trace, %node, %error, "failed to list a replica's keys");
                    failed.push(node);
                }
            }
        }

        let mut prefetched = Vec::with_capacity(quorums.len());
        for quorum in quorums {
            let mut pages = Vec::with_capacity(quorum.len());
            for (node, response) in responses.iter_mut().filter(|(node, _)| quorum.contains(node)) {
                let Some(page) = response.next() else { return prefetched };
                pages.push((*node, page));
            }
            prefetched.push(pages);
        }
        prefetched
    }

    /// Returns the merged page of one bucket. `known` has the pages that were prefetched for each of its partitions.
    async fn read_bucket(
        &self,
        bucket: Bucket,
        after: Option<Blob>,
        limit: usize,
        known: Vec<ReplicaPages>,
        failed: &[NodeId],
    ) -> Result<Page, ServeError> {
        let after = after.map(|key| self.keyspace.key(&key));
        let mut known = known.into_iter();
        let mut reads = Vec::new();
        let mut skipped = 0;
        for partition in self.partitions_of(bucket) {
            let pages = known.next().unwrap_or_default();
            if self.is_empty_on_quorum(partition, &pages) {
                skipped += pages.iter().map(|(_, page)| page.skipped as usize).max().unwrap_or(0);
            } else {
                reads.push(self.read_quorum(bucket, partition, after.clone(), limit, pages, failed).boxed());
            }
        }
        if reads.is_empty() {
            return Ok(Page { skipped, ..Page::default() });
        }
        let page = join_partitions(try_join_all(reads).await?);
        Ok(Page { skipped: page.skipped + skipped, ..page })
    }

    /// Checks whether the prefetched pages of a partition suffice to show that it has no live keys.
    fn is_empty_on_quorum(&self, partition: PartitionId, pages: &ReplicaPages) -> bool {
        let responders: SmallVec<[NodeId; 3]> = pages.iter().map(|(node, _)| *node).collect();
        !self.asks_all_owners
            && pages.iter().all(|(_, page)| page.items.is_empty() && page.resume.is_none())
            && self.is_quorum(self.ring.preference_list(partition), &responders)
    }

    /// Counts the live keys of a partition by listing them.
    pub(crate) async fn count_partition(
        &self,
        partition: PartitionId,
        conflict: ConflictPolicy,
    ) -> Result<u64, ServeError> {
        let bucket = self.coordinator.locator.bucket_containing(partition).map_err(|error| storage_error(&error))?;
        let mut keys = 0;
        let mut after = None;
        loop {
            let page = self.read_quorum(bucket, partition, after, self.limit, Vec::new(), &[]).boxed().await?;
            for (_, state) in &page.records {
                keys += u64::from(match conflict {
                    ConflictPolicy::Siblings => state.live(self.wall_ms).next().is_some(),
                    ConflictPolicy::LastWriteWins => state.latest(self.wall_ms).is_some(),
                });
            }
            after = page.resume;
            if after.is_none() {
                return Ok(keys);
            }
        }
    }

    /// Checks whether some of a partition's owners form a quorum.
    pub(crate) fn is_quorum(&self, owners: &[NodeId], nodes: &[NodeId]) -> bool {
        nodes.len() >= usize::from(self.needed.size()) && self.needed.is_met(owners, |owner| nodes.contains(owner))
    }

    /// Returns the best quorum among the owners of a partition that are connected and have not failed, or no owners if
    /// there is none. With [`Self::asks_all_owners`], returns all of them.
    pub(crate) fn preferred_quorum(&self, partition: PartitionId, failed: &[NodeId]) -> SmallVec<[NodeId; 3]> {
        let owners = self.ring.preference_list(partition);
        let mut chosen: SmallVec<[NodeId; 3]> = SmallVec::new();
        let scope = ReadScope::Range(partition, &self.prefix);
        for (_, node) in self.coordinator.rank_replicas(self.needed.eligible(owners), scope).0 {
            let is_connected = node == self.coordinator.id || self.coordinator.peer(node).is_link_up();
            let is_wanted = self.asks_all_owners || self.needed.is_advanced_by(node, owners, &chosen);
            if is_wanted && !failed.contains(&node) && is_connected {
                chosen.push(node);
            }
        }
        if !self.is_quorum(owners, &chosen) {
            chosen.clear();
        }
        chosen
    }

    /// Returns the quorum that decides which owners are asked. It exceeds the needed one with [`Self::asks_all_owners`], but
    /// a failure of the additional owners does not fail the read.
    pub(crate) fn wanted_quorum(&self, partition: PartitionId, failed: &[NodeId]) -> Quorum {
        if !self.asks_all_owners {
            return self.needed;
        }
        let available = self.preferred_quorum(partition, failed).len();
        Quorum::any(u8::try_from(available).unwrap_or(u8::MAX).max(self.needed.size()))
    }

    /// Returns the owners of a partition that have not returned a page, best first. The `failed` ones come last.
    pub(crate) fn untried_owners(
        &self,
        partition: PartitionId,
        pages: &[(NodeId, LivePage)],
        failed: &[NodeId],
    ) -> Vec<NodeId> {
        let owners = self.needed.eligible(self.ring.preference_list(partition));
        let (up, down) = self.coordinator.rank_replicas(owners, ReadScope::Range(partition, &self.prefix));
        let ranked = up.into_iter().map(|(_, node)| node).chain(down);
        let untried = ranked.filter(|node| pages.iter().all(|(responder, _)| responder != node));
        let (mut healthy, mut suspect): (Vec<NodeId>, Vec<NodeId>) = untried.partition(|node| !failed.contains(node));
        healthy.append(&mut suspect);
        healthy
    }

    /// Completes `pages` to those of a quorum, and merges and settles them. A replica that cannot read its whole page does
    /// not count towards the quorum, because an unreadable record must not be mistaken for an absent record.
    async fn read_quorum(
        &self,
        bucket: Bucket,
        partition: PartitionId,
        after: Option<Bytes>,
        limit: usize,
        mut pages: ReplicaPages,
        failed: &[NodeId],
    ) -> Result<Page, ServeError> {
        let coordinator = self.coordinator;
        // If this read fails, the local replica gets another chance below, where its error is reported.
        if pages.is_empty()
            && (self.is_complete)(partition)
            && let Ok(page) = self.request_page(coordinator.id, partition, after.clone(), limit).await
            && (self.is_complete)(partition)
            && let Ok(page) = self.merge_replicas(bucket, &[(coordinator.id, page)]).await
        {
            return Ok(page);
        }

        let owners = self.ring.preference_list(partition);
        let known = pages.iter().map(|(node, _)| *node);
        let untried = self.untried_owners(partition, &pages, failed);
        let quorum = GatherQuorum::new([self.wanted_quorum(partition, failed); 2], [owners, &[]], known, untried);
        let call = |node: NodeId| self.request_page(node, partition, after.clone(), limit).boxed();
        let mut gather = Gather::new(quorum, coordinator.timeouts.hedge, call);
        let mut unanswered = Vec::new();
        let mut may_retry = true;

        loop {
            while let Some((node, response)) = gather.next(None).await {
                match response {
                    Ok(page) => {
                        gather.quorum.tally.agree(node);
                        pages.push((node, page));
                    }
                    Err(error) => {
                        unanswered.extend((error.maybe_executed && node != coordinator.id).then_some(node));
                        gather.quorum.tally.fail(node, error.reason, false);
                    }
                }
            }

            let quorum = &mut gather.quorum;
            let responders: SmallVec<[NodeId; 3]> = pages.iter().map(|(node, _)| *node).collect();
            if self.is_quorum(owners, &responders) {
                let failure = match self.merge_replicas(bucket, &pages).await {
                    Ok(page) if page.unsettled.is_empty() => return Ok(page),
                    Ok(page) => return self.settle_page(page).boxed().await,
                    Err(failure) => failure,
                };
                pages.retain(|(node, _)| *node != failure.node);
                quorum.tally.forget(failure.node);
                quorum.tally.fail(failure.node, failure.reason, false);
                continue;
            }

            // A scan sends many requests, so on a lossy link one of them may time out. If no other owner can take that
            // owner's place, ask it once more.
            let has_time = Instant::now() + coordinator.timeouts.replica <= self.scope.deadline;
            unanswered.retain(|node| coordinator.peer(*node).is_connected());
            if !std::mem::take(&mut may_retry) || !has_time || unanswered.is_empty() {
                let tally = &quorum.tally;
                return Err(quorum_error(
                    coordinator,
                    Verb::Read,
                    self.needed,
                    tally.agreed(),
                    tally.failures(),
                    false,
                ));
            }
            for node in unanswered.drain(..) {
                quorum.try_again(node);
            }
        }
    }

    /// Merges the pages of a quorum, as far as all of them are complete. If a replica has omitted dead records and its page
    /// lacks a key that another replica returned, the record for that key is fetched from it.
    pub(crate) async fn merge_replicas(
        &self,
        bucket: Bucket,
        pages: &[(NodeId, LivePage)],
    ) -> Result<Page, ReplicaFailure> {
        let Some(((first_node, first), others)) = pages.split_first() else { return Ok(Page::default()) };
        let last = pages.iter().filter_map(|(_, page)| page.resume.as_ref()).min();
        let skipped = pages.iter().map(|(_, page)| page.skipped as usize).max().unwrap_or(0);
        let mut merged = Page { resume: last.map(|key| key.0.clone()), skipped, ..Page::default() };

        let first = records_through(first, last);
        if others.iter().all(|(_, page)| records_through(page, last) == first) {
            merged.records.reserve_exact(first.len());
            for (key, record) in first {
                merged.records.push((key.0.clone(), self.decode(*first_node, &key.0, &record.0)?));
            }
            return Ok(merged);
        }

        let mut states: BTreeMap<Bytes, MergedRecord> = BTreeMap::new();
        for (node, page) in pages {
            for (key, record) in records_through(page, last) {
                states.entry(key.0.clone()).or_default().add(&self.decode(*node, &key.0, &record.0)?);
            }
        }
        for (node, page) in pages {
            let mut missing = Vec::new();
            for key in states.keys() {
                if page.skipped > 0 && page.items.binary_search_by(|(listed, _)| listed.0.cmp(key)).is_err() {
                    missing.push(StorageKey { bucket, key: key.clone() });
                }
            }
            for keys in missing.chunks(FETCH_KEYS) {
                let fetched = self.fetch(*node, keys).await;
                let failure =
                    |error: PeerError| ReplicaFailure { node: *node, reason: error.reason, maybe_applied: false };
                for (key, record) in fetched.map_err(failure)? {
                    let state = self.decode(*node, &key, &record)?;
                    states.entry(key).or_default().add(&state);
                }
            }
        }
        merged.records.reserve_exact(states.len());
        for (key, MergedRecord { state, holders }) in states {
            if state.proposal().is_some() && holders < usize::from(self.needed.size()) {
                merged.unsettled.push(merged.records.len());
            }
            merged.records.push((key, state));
        }
        Ok(merged)
    }

    /// Replaces the unsettled records of a page with the chosen states of their keys, unless the scan has a weaker level.
    pub(crate) async fn settle_page(&self, mut page: Page) -> Result<Page, ServeError> {
        let coordinator: &Coordinator = self.coordinator;
        let view = coordinator.view();
        let mut keys = Vec::new();
        for index in std::mem::take(&mut page.unsettled) {
            let Some(key) = coordinator.locator.storage_key(page.records[index].0.clone()) else { continue };
            if let Some(level) = settle::level(coordinator, &view, &key, self.needed) {
                keys.push((index, key, level));
            }
        }

        let RequestScope { arrived, deadline, .. } = self.scope;
        let soft_deadline = arrived + deadline.saturating_duration_since(arrived) / 2;
        let header_only = self.selection == Selection::Keys;
        let mut bytes = 0;
        for (number, chunk) in keys.chunks(SETTLE_KEYS).enumerate() {
            // A replica that has been down can lack more proposals than one request can settle. The page then ends before
            // the first key that is left, but never without progress.
            let is_costly = bytes >= Knob::ListingSize.size(limits::SCAN_PAGE_BYTES) || Instant::now() >= soft_deadline;
            if number > 0 && is_costly {
                page.records.truncate(chunk[0].0);
                page.resume = page.records.last().map(|(key, _)| key.clone());
                break;
            }

            let mut reads = Vec::with_capacity(chunk.len());
            for (_, key, level) in chunk {
                reads.push(settle::read(coordinator, self.ring, key, *level, header_only, self.scope));
            }
            let states = try_join_all(reads).await?;
            for ((index, ..), state) in chunk.iter().zip(states) {
                bytes += state.value_bytes();
                page.records[*index].1 = state;
            }
        }
        // The write that would have created a key may not be chosen.
        page.records.retain(|(_, state)| !state.is_empty());
        Ok(page)
    }

    /// Returns the records that a replica has for these keys. For a scan of keys, they may lack their values.
    async fn fetch(&self, node: NodeId, keys: &[StorageKey]) -> Result<Vec<(Bytes, Bytes)>, PeerError> {
        let coordinator = self.coordinator;
        let header_only = self.selection == Selection::Keys;
        let options = self.options();
        let fetched = if node == coordinator.id {
            let fetch = FetchOptions { digest_only: false, confirmed: false, header_only };
            coordinator.replica.fetch_served(keys.to_vec(), fetch, options.deadline).await?
        } else if header_only {
            let keys = keys.iter().map(|key| (TraceId::NONE, key_ref(key))).collect();
            let request = Request::FetchHeaders { keys, digest_only: false, confirmed: false };
            match coordinator.peers.request(node, request, options).await? {
                Reply::Fetch(fetched) => fetched,
                other => return Err(unexpected(other)),
            }
        } else {
            coordinator.peers.fetch(node, keys.iter().map(key_ref).collect(), false, options).await?
        };

        let record = |fetched| match fetched? {
            Fetched::Record(Blob(record)) => Ok(Some(record)),
            Fetched::Missing => Ok(None),
            Fetched::Digest(_) | Fetched::Unconfirmed => Err(ServeError::Invalid("expected a record".to_owned())),
        };
        let records = fetched.into_iter().map(record).collect::<Result<Vec<_>, ServeError>>()?;
        if records.len() != keys.len() {
            return Err(PeerError {
                reason: "returned a different number of records than requested".into(),
                maybe_executed: false,
            });
        }
        Ok(keys.iter().zip(records).filter_map(|(key, record)| Some((key.key.clone(), record?))).collect())
    }

    async fn request_page(
        &self,
        node: NodeId,
        partition: PartitionId,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<LivePage, PeerError> {
        let coordinator = self.coordinator;
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        let page = PageRequest { partition, prefix: Blob(self.prefix.clone()), after: after.map(Blob), limit };
        if self.selection == Selection::All {
            return self.request_whole_page(node, page).await;
        }
        let keys_only = self.selection == Selection::Keys;
        let with_deletes = self.selection == Selection::WithDeletes;
        let request = LivePageRequest { page, wall_ms: self.wall_ms, with_deletes, keys_only };

        if node == coordinator.id {
            return Ok(live_page(coordinator, &request, self.scope.deadline).await?);
        }
        match self.request_from_peer(node, Request::FetchLivePage(request)).await? {
            Reply::LivePage(page) => Ok(page),
            other => Err(unexpected(other)),
        }
    }

    async fn request_first_pages(
        &self,
        node: NodeId,
        partitions: Vec<PartitionId>,
        limit: usize,
    ) -> Result<Vec<LivePage>, PeerError> {
        let coordinator = self.coordinator;
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        let prefix = Blob(self.prefix.clone());
        let with_values = self.selection == Selection::Values;
        let request = PagesRequest { partitions, prefix, limit, wall_ms: self.wall_ms, with_values };
        if node == coordinator.id {
            return Ok(first_pages(coordinator, request, self.scope.deadline).await?);
        }
        match self.request_from_peer(node, Request::FetchPages(request)).await? {
            Reply::Pages(pages) => Ok(pages),
            other => Err(unexpected(other)),
        }
    }

    async fn request_whole_page(&self, node: NodeId, request: PageRequest) -> Result<LivePage, PeerError> {
        let coordinator = self.coordinator;
        let (items, more) = if node == coordinator.id {
            let (items, more) = page(coordinator, &request, self.scope.deadline).await?;
            (items.into_iter().map(|(key, record)| (Blob(key), Blob(record))).collect(), more)
        } else {
            match self.request_from_peer(node, Request::FetchPage(request)).await? {
                Reply::FetchPage { items, more } => (items, more),
                other => return Err(unexpected(other)),
            }
        };
        let mut page = LivePage { items, resume: None, skipped: 0 };
        page.resume = page.items.last().filter(|_| more).map(|(key, _)| key.clone());
        Ok(page)
    }

    /// Requests a page from a peer. On a slow link, a page may outlast the replica timeout, but not the scan's deadline.
    pub(crate) async fn request_from_peer(&self, node: NodeId, request: Request) -> Result<Reply, PeerError> {
        let response = self.coordinator.peers.request(node, request, self.options());
        let timed_out =
            |_| PeerError { reason: "did not send its page before the deadline".into(), maybe_executed: true };
        timeout_at(self.scope.deadline, response).await.map_err(timed_out)?
    }

    pub(crate) fn options(&self) -> CallOptions {
        self.scope.call_options(self.scope.deadline.min(Instant::now() + self.coordinator.timeouts.replica))
    }

    /// Decodes a record from a replica. For a scan of keys, only its header is decoded, which the replica has verified as
    /// far as it can.
    fn decode(&self, node: NodeId, key: &[u8], record: &Bytes) -> Result<Siblings, ReplicaFailure> {
        let state = match self.selection {
            Selection::Keys => record::decode_header(record),
            _ => record::decode(self.coordinator.locator.hash(), key, record),
        };
        let reason = |error: RecordError| format!("has an unreadable record: {error}").into();
        state.map_err(|error| ReplicaFailure { node, reason: reason(error), maybe_applied: false })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_ahead_matches_the_remaining_page() {
        assert_eq!(read_ahead(100, 0, 1), 100);
        assert_eq!(read_ahead(900, 100, 1), 9);
        assert_eq!(read_ahead(1, 999, 1), 1);
        assert_eq!(read_ahead(50, 150, 3), 1);
    }
}
