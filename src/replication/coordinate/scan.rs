//! Coordinating a scan: bucket after bucket, each read at R replicas of all its partitions, whose ordered pages are
//! merged.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use futures_util::{FutureExt, StreamExt, stream};
use tokio::time::Instant;

use crate::common::limits;
use crate::membership::members::peers::PeerError;
use crate::model::record::{self, RecordError};
use crate::model::types::{Bucket, Namespace, NodeId, PartitionId};
use crate::model::version::Siblings;
use crate::placement::ring::Ring;
use crate::replication::base::Base;
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{Coordinator, get, needed, policy, quorum_error, ring};
use crate::replication::quorum::Miss;
use crate::replication::stats::Call;
use crate::wire::blob::Blob;
use crate::wire::rpc::{PageRequest, ScanCursor, ScanReply, ScanRequest, ServeError, Verb};

/// Most buckets that are read at the same time.
const AT_ONCE: usize = 16;

/// Reads one page.
pub(crate) async fn scan(
    coordinator: &Arc<Coordinator>,
    request: ScanRequest,
    scope: RequestScope<'_>,
) -> Result<ScanReply, ServeError> {
    let view = coordinator.view();
    let policy = policy(&view, &request.namespace)?;
    let ring = ring(&view, &request.namespace)?;
    let needed = needed(&view, policy, Verb::Read, request.r)?;
    coordinator.meters.scans.increment();

    let limit = usize::try_from(request.limit).unwrap_or(usize::MAX).clamp(1, limits::SCAN_PAGE_MAX);
    let ScanRequest { namespace, prefix, cursor, keys_only, .. } = request;
    let prefix = record::namespaced_key(&namespace, &prefix);
    let scan = Scan { coordinator, ring, needed, namespace: &namespace, prefix, limit, scope };

    let wall_ms = coordinator.env.wall_ms();
    let show = |_: &Bytes, key: &Bytes, state: &Siblings| {
        let mut found = get::found(policy.conflict, &coordinator.places.of(&namespace, key), state, wall_ms);
        if keys_only {
            found.siblings.iter_mut().for_each(|sibling| sibling.value = Blob::default());
        }
        let size = found.siblings.iter().map(|sibling| sibling.value.len()).sum();
        (!found.siblings.is_empty()).then_some((found, size))
    };
    let (items, next) = scan.read(cursor, show).await?;
    Ok(ScanReply { items, next })
}

/// How many buckets to read next: as many as hold what is wanted, if they hold as much as those that were seen. What is
/// read beyond that is thrown away, by every replica that was asked.
fn ahead(wanted: usize, found: usize, seen: u32) -> usize {
    let seen = usize::try_from(seen).unwrap_or(usize::MAX);
    wanted.saturating_mul(seen).div_ceil(found.max(1)).clamp(1, AT_ONCE)
}

pub(super) struct Scan<'a> {
    pub(super) coordinator: &'a Arc<Coordinator>,
    pub(super) ring: &'a Ring,
    pub(super) needed: u8,
    pub(super) namespace: &'a Namespace,
    pub(super) prefix: Bytes,
    /// Most keys of an answer.
    pub(super) limit: usize,
    pub(super) scope: RequestScope<'a>,
}

/// A replica's page: keys with what it holds of them, and whether there may be more.
type States = (Vec<(Bytes, Siblings)>, bool);

impl Scan<'_> {
    /// Reads on from a place until there is enough for an answer, and says where the next one begins. `show` says what
    /// is told of a record, if anything, and its size; it is given the namespaced key, and the user's. Partitions may
    /// be cut between two answers, buckets not.
    pub(super) async fn read<T>(
        &self,
        from: Option<ScanCursor>,
        show: impl Fn(&Bytes, &Bytes, &Siblings) -> Option<(T, usize)>,
    ) -> Result<(Vec<(Blob, T)>, Option<ScanCursor>), ServeError> {
        let ScanCursor { bucket: start, mut after } = from.unwrap_or(ScanCursor { bucket: Bucket(0), after: None });
        let buckets = self.coordinator.places.buckets().count();
        let began = Instant::now();
        let enough = began + self.scope.deadline.saturating_duration_since(began) / 2;

        let mut items = Vec::new();
        let mut bytes = 0;
        let mut first = start.0;
        let mut at_once = 1;

        while first < buckets {
            let some = (first..buckets).take(at_once).map(|bucket| self.merged(Bucket(bucket), after.take()));
            let mut pages = std::pin::pin!(stream::iter(some).buffered(at_once));
            while let Some(page) = pages.next().await {
                let (merged, horizon) = page?;
                let behind = |key| Some(ScanCursor { bucket: Bucket(first), after: Some(Blob(key)) });
                for (stored, state) in merged {
                    let Some((_, key)) = record::split_namespaced_key(&stored) else { continue };
                    let Some((shown, size)) = show(&stored, &key, &state) else { continue };
                    bytes += key.len() + size;
                    items.push((Blob(key.clone()), shown));
                    if items.len() >= self.limit || bytes >= limits::SCAN_PAGE_BYTES {
                        return Ok((items, behind(key)));
                    }
                }

                if let Some((_, key)) = horizon.as_ref().and_then(record::split_namespaced_key) {
                    return Ok((items, behind(key)));
                }

                first += 1;
                if first < buckets && Instant::now() >= enough {
                    // What there is by now, or just how far it came, is better than an answer that comes too late.
                    return Ok((items, Some(ScanCursor { bucket: Bucket(first), after: None })));
                }
            }
            at_once = ahead(self.limit - items.len(), items.len(), first - start.0);
        }
        Ok((items, None))
    }

    /// What the replicas hold together of a page of one bucket, by namespaced key, and the last that was looked at when
    /// there is more behind it.
    async fn merged(
        &self,
        bucket: Bucket,
        after: Option<Blob>,
    ) -> Result<(BTreeMap<Bytes, Siblings>, Option<Bytes>), ServeError> {
        let after = after.map(|key| record::namespaced_key(self.namespace, &key));
        let partitions = self.ring.partitions().within(bucket, self.coordinator.places.buckets());
        let replies = try_join_all(partitions.map(|partition| self.replies(partition, after.clone()).boxed())).await?;
        let replies: Vec<States> = replies.into_iter().flatten().collect();

        // Beyond the end of the shortest unfinished page some replica's keys are not known yet.
        let unfinished = replies.iter().filter(|(_, more)| *more);
        let horizon = unfinished.filter_map(|(items, _)| items.last().map(|(key, _)| key.clone())).min();

        let mut merged: BTreeMap<Bytes, Siblings> = BTreeMap::new();
        for (key, state) in replies.into_iter().flat_map(|(items, _)| items) {
            if horizon.as_ref().is_none_or(|horizon| key <= *horizon) {
                merged.entry(key).or_default().merge(&state);
            }
        }
        Ok((merged, horizon))
    }

    /// Pages from `needed` replicas. One that cannot read all of its page has not answered: what it leaves out must not
    /// pass for absent.
    async fn replies(&self, partition: PartitionId, after: Option<Bytes>) -> Result<Vec<States>, ServeError> {
        let coordinator = self.coordinator;
        let (up, down) = coordinator.ranked(self.ring.preference_list(partition));
        let mut order = up.into_iter().map(|(_, node)| node).chain(down);

        let mut replies = Vec::new();
        let mut misses = Vec::new();
        let mut got = Vec::new();
        let needed = usize::from(self.needed);

        while replies.len() < needed {
            let next: Vec<NodeId> = order.by_ref().take(needed - replies.len()).collect();
            if next.is_empty() {
                return Err(quorum_error(coordinator, Verb::Read, self.needed, got, &misses, false));
            }

            let answers = join_all(next.iter().map(|node| self.ask_for_page(*node, partition, after.clone()))).await;
            for (node, answer) in next.into_iter().zip(answers) {
                match answer {
                    Ok(page) => {
                        got.push(node);
                        replies.push(page);
                    }
                    Err(error) => misses.push(Miss { node, why: error.reason, maybe: false }),
                }
            }
        }
        Ok(replies)
    }

    async fn ask_for_page(
        &self,
        node: NodeId,
        partition: PartitionId,
        after: Option<Bytes>,
    ) -> Result<States, PeerError> {
        let limit = u32::try_from(self.limit).unwrap_or(u32::MAX);
        let prefix = Blob(self.prefix.clone());
        let request = PageRequest { partition, prefix, after: after.map(Blob), limit };

        let (records, more) = if node == self.coordinator.id {
            page(self.coordinator, &request, self.scope.deadline).await.map_err(PeerError::from)?
        } else {
            let deadline = self.scope.deadline.min(Instant::now() + self.coordinator.patience.replica);
            self.coordinator.peers.page(node, request, self.scope.until(deadline)).await?
        };

        let states = records.into_iter().map(|(key, record)| {
            let state = record::decode(self.coordinator.places.hash(), &key, &record);
            let broken = |error| PeerError {
                reason: format!("holds a record that cannot be read: {error}"),
                maybe_executed: false,
            };
            Ok((key, state.map_err(broken)?))
        });
        Ok((states.collect::<Result<_, PeerError>>()?, more))
    }
}

/// A page of this node's own replica; an error when any of its records cannot be read.
pub(crate) async fn page(
    base: &Base,
    request: &PageRequest,
    deadline: Instant,
) -> Result<(Vec<(Bytes, Bytes)>, bool), ServeError> {
    let epoch = base.replica.wait_until_readable(deadline).await?;
    let limit = usize::try_from(request.limit).unwrap_or(usize::MAX).clamp(1, limits::SCAN_PAGE_MAX);
    let after = request.after.as_ref().map(|after| &after[..]);

    let began = Instant::now();
    let page = base.replica.scan(request.partition, &request.prefix, after, (limit, limits::SCAN_PAGE_BYTES)).await;
    base.meters.stored(Call::Scan, began.elapsed(), &page);

    let page = page.map_err(|error| crate::replication::replica::storage_error(&error))?;
    if page.damaged > 0 {
        base.replica.note_unreadable(request.partition, &RecordError::Corrupt);
        return Err(ServeError::Unavailable("the storage's files have a damaged place there".to_owned()));
    }

    for (key, record) in &page.items {
        base.replica.verify(key, record)?;
    }
    base.replica.still_reads(epoch)?;
    Ok((page.items, page.more))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_buckets_are_read_as_the_page_needs() {
        assert_eq!(ahead(100, 0, 1), AT_ONCE, "nothing was found yet");
        assert_eq!(ahead(900, 100, 1), 9);
        assert_eq!(ahead(1, 999, 1), 1);
        assert_eq!(ahead(50, 150, 3), 1);
    }
}
