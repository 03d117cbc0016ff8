//! Coordinates a page of an ordered range.
//!
//! Each owner gets one request for all the partitions whose quorum it is part of, and returns its first records of the
//! range. Their responses cover the range up to the earliest point at which one of them has stopped. Up to there, the
//! records of each partition are merged and settled as in a [scan](mod@super::scan).

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::knobs::Knob;
use dynamomini_membership::members::peers::{PeerError, unexpected};
use dynamomini_model::record;
use dynamomini_model::types::{ConflictPolicy, NodeId, PartitionId};
use dynamomini_model::version::Siblings;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::storage_error;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::range::{RangeReply, RangeRequest, RegisterExcerpt, ReplicaRange, ReplicaRangeRequest};
use dynamomini_wire::rpc::{LivePage, Reply, Request};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, stream};
use tokio::time::{Instant, timeout_at};

use crate::pages::{CONCURRENCY, REPLICA_PAGE_TIME, range_page};
use crate::quorum::GatherQuorum;
use crate::scan::{Page, Scan, Selection, needs_all_owners};
use crate::scope::RequestScope;
use crate::{Coordinator, check_owners_are_up, keyspace, limits, policy, quorum, quorum_error, ring};

/// A read of one page.
pub struct RangeRead<'a> {
    scan: Scan<'a>,
    request: &'a RangeRequest,
    conflict: ConflictPolicy,
}

/// The merged records at the start of a range.
#[derive(Debug, Default)]
pub struct RangeRecords {
    /// The user's keys in the requested order, with their records. Some records may have no live value.
    pub records: Vec<(Bytes, Siblings)>,
    /// The last key that was examined, or `None` at the end of the range.
    pub resume: Option<Bytes>,
    /// The register, if it was requested and all responses have the same one.
    pub register: Option<RegisterExcerpt>,
}

/// Partitions that have the same owners in the same order of preference, so that one quorum serves all of them.
struct Share<'a> {
    owners: &'a [NodeId],
    partitions: Vec<PartitionId>,
    quorum: GatherQuorum<'a>,
}

/// An owner's response for some partitions.
struct Response {
    node: NodeId,
    /// The partitions in ascending order.
    partitions: Vec<PartitionId>,
    range: ReplicaRange,
}

impl<'a> RangeRead<'a> {
    /// Validates a request.
    pub fn new(
        coordinator: &'a Arc<Coordinator>,
        view: &'a ClusterView,
        request: &'a RangeRequest,
        scope: RequestScope<'a>,
    ) -> Result<Self, ServeError> {
        request.check()?;
        let namespace = &request.namespace;
        let keyspace = keyspace(view, namespace)?;
        // A change leaves the register of an atomic namespace once a majority has it, so no other level is safe.
        let level = request.r.filter(|_| !view.is_atomic(namespace));
        let needed = quorum(view, namespace, Verb::Read, level)?;
        let scan = Scan {
            coordinator,
            ring: ring(view, namespace)?,
            needed,
            asks_all_owners: needs_all_owners(coordinator, view, namespace, needed),
            keyspace,
            prefix: keyspace.key(request.keys.common_prefix()),
            limit: request.limit as usize,
            wall_ms: coordinator.env.expiry_ms(),
            selection: if request.keys_only { Selection::Keys } else { Selection::Values },
            is_complete: &|_| false,
            scope,
        };
        coordinator.meters.scans.increment();
        Ok(Self { scan, request, conflict: policy(view, namespace)?.conflict })
    }

    /// Compares two keys in the requested order.
    pub fn order(&self, one: &[u8], other: &[u8]) -> Ordering {
        if self.request.reverse { other.cmp(one) } else { one.cmp(other) }
    }

    /// Reads the first records of the range from a quorum of each partition that can hold any.
    pub fn records(&self, with_register: bool) -> BoxFuture<'_, Result<RangeRecords, ServeError>> {
        Box::pin(async move {
            let responses = self.gather(with_register).await?;
            let first = responses.first().and_then(|response| response.range.register.as_ref());
            let is_agreed = |first: &&RegisterExcerpt| {
                let mut registers = responses.iter().map(|response| response.range.register.as_ref());
                registers.all(|register| register.is_some_and(|register| register.digest == first.digest))
            };
            let register = first.filter(is_agreed).cloned();

            let wanted = self.scan.limit + register.as_ref().map_or(0, RegisterExcerpt::deletes);
            let mut page = self.merge(responses, wanted).await?;
            if !page.unsettled.is_empty() {
                page = self.scan.settle_page(page).boxed().await?;
            }

            let key_offset = self.scan.keyspace.key(&[]).len();
            let user_key = |key: &Bytes| key.slice(key_offset.min(key.len())..);
            Ok(RangeRecords {
                records: page.records.into_iter().map(|(key, state)| (user_key(&key), state)).collect(),
                resume: page.resume.as_ref().map(user_key),
                register,
            })
        })
    }

    /// Converts records to a reply within the limits of a page.
    pub fn reply(&self, RangeRecords { records, resume, .. }: RangeRecords) -> RangeReply {
        let mut reply = RangeReply { items: Vec::with_capacity(records.len()), resume: resume.map(Blob) };
        let mut bytes = 0;
        for (key, state) in records {
            let Some((found, size)) = self.scan.to_item(self.conflict, &key, &state) else { continue };
            if reply.items.len() == self.scan.limit || bytes >= Knob::ListingSize.size(limits::SCAN_PAGE_BYTES) {
                reply.resume = reply.items.last().map(|(key, _)| key.clone());
                break;
            }
            bytes += key.len() + size;
            reply.items.push((Blob(key), found));
        }
        reply
    }

    /// Groups the partitions that can hold keys of the range. Fails at once if one of them has too few owners that are up.
    fn shares(&self) -> Result<Vec<Share<'a>>, ServeError> {
        let scan = &self.scan;
        let all = scan.ring.partitions();
        let partitions = match scan.group_position() {
            Some(position) => vec![all.of(position)],
            None => all.iter().collect(),
        };
        let mut grouped: BTreeMap<(&[NodeId], Vec<NodeId>), Vec<PartitionId>> = BTreeMap::new();
        for partition in partitions {
            let ranked = scan.untried_owners(partition, &[], &[]);
            grouped.entry((scan.ring.preference_list(partition), ranked)).or_default().push(partition);
        }

        let mut shares = Vec::with_capacity(grouped.len());
        for ((owners, ranked), partitions) in grouped {
            check_owners_are_up(scan.coordinator, Verb::Read, owners, scan.needed)?;
            let quorum = GatherQuorum::new([scan.wanted_quorum(partitions[0], &[]); 2], [owners, &[]], [], ranked);
            shares.push(Share { owners, partitions, quorum });
        }
        Ok(shares)
    }

    /// Collects responses until every partition has those of a quorum. A failed owner is replaced at once. If the owners
    /// are slow, each unfinished partition is requested from one more, unless a needed page is arriving.
    async fn gather(&self, with_register: bool) -> Result<Vec<Response>, ServeError> {
        let scan = &self.scan;
        let mut shares = self.shares()?;
        let started = Instant::now();
        let mut hedge_at = Some(started + self.hedge_delay(&shares));
        let mut must_hedge = false;
        let mut in_flight = FuturesUnordered::new();
        let mut responses = Vec::new();
        loop {
            let mut wanted: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
            for (index, Share { quorum, .. }) in shares.iter_mut().enumerate() {
                let spare = if must_hedge && !quorum.is_met() { quorum.next_spare() } else { None };
                for node in spare.into_iter().chain(std::iter::from_fn(|| quorum.next_needed())) {
                    wanted.entry(node).or_default().push(index);
                }
            }
            must_hedge = false;
            for (node, indexes) in wanted {
                let partitions = indexes.iter().flat_map(|index| &shares[*index].partitions).copied().collect();
                let response = self.request_range(node, partitions, with_register);
                in_flight.push(response.map(move |response| (node, indexes, response)));
            }

            // The owners beyond a quorum are awaited only until they count as slow.
            let lacks_quorum = |share: &&Share<'_>| {
                !scan.is_quorum(share.owners, &share.quorum.tally.agreed().collect::<Vec<NodeId>>())
            };
            let is_waiting = hedge_at.is_some() && shares.iter().any(|share| !share.quorum.is_met());
            match shares.iter().find(lacks_quorum) {
                None if !is_waiting || in_flight.is_empty() => return Ok(responses),
                Some(share) if in_flight.is_empty() => {
                    let tally = &share.quorum.tally;
                    let failures = tally.failures();
                    return Err(quorum_error(
                        scan.coordinator,
                        Verb::Read,
                        scan.needed,
                        tally.agreed(),
                        failures,
                        false,
                    ));
                }
                _ => {}
            }

            let next = match hedge_at {
                Some(hedge_at) => timeout_at(hedge_at, in_flight.next()).await.ok().flatten(),
                None => in_flight.next().await,
            };
            let Some((node, indexes, response)) = next else {
                let mut needed = shares.iter().filter(lacks_quorum).flat_map(|share| share.quorum.tally.waiting());
                must_hedge = !needed.any(|node| scan.coordinator.peer(node).is_reply_arriving(started));
                hedge_at = (!must_hedge).then(|| Instant::now() + scan.coordinator.timeouts.hedge);
                continue;
            };
            for index in indexes {
                let tally = &mut shares[index].quorum.tally;
                match &response {
                    Ok(_) => tally.agree(node),
                    Err(error) => drop(tally.fail(node, error.reason.clone(), false)),
                }
            }
            responses.extend(response.ok());
        }
    }

    /// Returns the time after which the owners count as slow.
    fn hedge_delay(&self, shares: &[Share<'_>]) -> Duration {
        let Scan { coordinator, needed, .. } = self.scan;
        let mut owners: Vec<NodeId> = shares.iter().flat_map(|share| needed.eligible(share.owners)).copied().collect();
        owners.sort_unstable();
        owners.dedup();
        let farthest = owners.iter().filter_map(|node| coordinator.peer(*node).rtt()).max().unwrap_or_default();
        // A replica may need this long to visit all of its partitions.
        let work = if self.scan.group_position().is_some() { Duration::ZERO } else { REPLICA_PAGE_TIME };
        coordinator.timeouts.hedge.max(farthest * 3 / 2) + work
    }

    async fn request_range(
        &self,
        node: NodeId,
        mut partitions: Vec<PartitionId>,
        with_register: bool,
    ) -> Result<Response, PeerError> {
        let scan = &self.scan;
        partitions.sort_unstable();
        // In a large cluster, an owner of few partitions contributes little to the page. A smaller size for its response
        // keeps the total near that of a few pages.
        let mut bytes = Knob::ListingSize.size(limits::SCAN_PAGE_BYTES);
        if scan.group_position().is_none() {
            bytes = bytes.min(bytes / scan.ring.partitions().count() as usize * 4 * partitions.len()).max(bytes / 16);
        }
        let request = ReplicaRangeRequest {
            keyspace: scan.keyspace.clone(),
            partitions: partitions.clone(),
            keys: self.request.keys.clone(),
            reverse: self.request.reverse,
            limit: self.request.limit,
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            wall_ms: scan.wall_ms,
            keys_only: self.request.keys_only,
            with_register,
        };

        let range = if node == scan.coordinator.id {
            range_page(scan.coordinator, &request, scan.scope.deadline).await?
        } else {
            match scan.request_from_peer(node, Request::FetchRange(request)).await? {
                Reply::ReplicaRange(range) => *range,
                other => return Err(unexpected(other)),
            }
        };
        Ok(Response { node, partitions, range })
    }

    /// Returns the last key that a page of `wanted` keys can cover, or `None` if it reaches the end of the range.
    fn last_key(&self, responses: &[Response], wanted: usize) -> Option<Bytes> {
        let pages = responses.iter().map(|response| &response.range.page);
        let mut keys: Vec<&Blob> = pages.clone().flat_map(|page| &page.items).map(|(key, _)| key).collect();
        keys.sort_by(|one, other| self.order(one, other));
        keys.dedup();
        let last_wanted = (keys.len() > wanted).then(|| keys[wanted - 1]);
        let stops = pages.filter_map(|page| page.resume.as_ref()).chain(last_wanted);
        stops.min_by(|one, other| self.order(one, other)).map(|key| key.0.clone())
    }

    /// Merges the responses partition by partition, and sorts the result.
    async fn merge(&self, mut responses: Vec<Response>, wanted: usize) -> Result<Page, ServeError> {
        let scan = &self.scan;
        let locator = &scan.coordinator.locator;
        let resume = self.last_key(&responses, wanted);
        let group = scan.group_position();

        // An owner that has returned nothing for a partition may still have its tombstones, so it gets an empty page.
        let mut partitions: BTreeMap<PartitionId, Vec<(NodeId, LivePage)>> = BTreeMap::new();
        for index in 0..responses.len() {
            let node = responses[index].node;
            let mut items = std::mem::take(&mut responses[index].range.page.items);
            items.retain(|(key, _)| resume.as_ref().is_none_or(|last| self.order(key, last).is_le()));
            if self.request.reverse {
                items.reverse();
            }
            for (key, record) in items {
                let Some(position) = group.or_else(|| record::position(locator.hash(), &key)) else { continue };
                let partition = scan.ring.partitions().of(position);
                let pages = partitions.entry(partition).or_insert_with(|| empty_pages(&responses, partition));
                if let Some((_, page)) = pages.iter_mut().find(|(owner, _)| *owner == node) {
                    page.items.push((key, record));
                }
            }
        }

        let merge_partition = |(partition, pages): (PartitionId, Vec<(NodeId, LivePage)>)| async move {
            let bucket = locator.bucket_containing(partition).map_err(|error| storage_error(&error))?;
            scan.merge_replicas(bucket, &pages).await.map_err(|failure| {
                let others = pages.iter().map(|(node, _)| *node).filter(|node| *node != failure.node);
                quorum_error(scan.coordinator, Verb::Read, scan.needed, others, std::slice::from_ref(&failure), false)
            })
        };
        let mut merges = stream::iter(partitions).map(|pages| merge_partition(pages).boxed()).buffered(CONCURRENCY);
        let mut records = Vec::new();
        while let Some(page) = merges.next().await {
            let page = page?;
            for (index, (key, state)) in page.records.into_iter().enumerate() {
                records.push((key, state, page.unsettled.binary_search(&index).is_ok()));
            }
        }
        records.sort_by(|(one, ..), (other, ..)| self.order(one, other));

        let mut page = Page { records: Vec::with_capacity(records.len()), resume, ..Page::default() };
        for (key, state, is_unsettled) in records {
            if is_unsettled {
                page.unsettled.push(page.records.len());
            }
            page.records.push((key, state));
        }
        Ok(page)
    }
}

/// Returns a page without records for each response that covers a partition.
fn empty_pages(responses: &[Response], partition: PartitionId) -> Vec<(NodeId, LivePage)> {
    let covering = responses.iter().filter(|response| response.partitions.binary_search(&partition).is_ok());
    let empty = |response: &Response| LivePage { skipped: response.range.page.skipped, ..LivePage::default() };
    covering.map(|response| (response.node, empty(response))).collect()
}
