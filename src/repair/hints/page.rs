//! Delivers one page of hints by sending the current records and then removing the hints. The caller decides when to
//! deliver.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::track;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peers::{CallOptions, unexpected};
use dynamomini_model::record;
use dynamomini_model::types::NodeId;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::hint_record::HintRecord;
use dynamomini_replica::locator::{Owners, key_ref};
use dynamomini_replica::{RemoveHint, hint_record};
use dynamomini_storage::StorageKey;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{Fetched, ReplicaWrite, Reply, Request};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::packing::pack;
use crate::{Repairer, limits};

/// The timeout for one message of hinted records.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The outcome of delivering a page of hints.
#[derive(Default)]
pub(super) struct DeliveryCounts {
    pub(super) delivered: usize,
    /// The number of hints that failed because the target or the local store was unavailable.
    pub(super) failed: usize,
}

/// A hint and the record that it refers to.
struct Delivery {
    storage_key: StorageKey,
    hint_digest: u64,
    record: Option<Bytes>,
    /// The record's owners. Set only if this node is a fallback node and may delete the record when its last hint is
    /// removed.
    deletable_owners: Option<Vec<NodeId>>,
}

/// Delivers one page in one or more messages. If `may_delete` is set, a fallback node deletes each delivered record
/// that has no other hint.
pub(super) async fn deliver_page(
    repairer: &Arc<Repairer>,
    target: NodeId,
    items: Vec<(Bytes, Bytes)>,
    may_delete: bool,
) -> DeliveryCounts {
    let mut counts = DeliveryCounts::default();
    let work = repairer.in_flight.begin();
    let mut entries: Vec<(StorageKey, Option<HintRecord>)> = items
        .into_iter()
        .filter_map(|(key, value)| Some((hint_record::record_key(&key)?, HintRecord::decode(&value))))
        .collect();

    // The records of a page can have gigabytes in total, so they are read in steps.
    'page: while !entries.is_empty() {
        let keys: Vec<StorageKey> = entries.iter().map(|(storage_key, _)| storage_key.clone()).collect();
        let hints = match repairer.replica.measure_step_len(&keys).await {
            Ok(len) => {
                let step = entries.drain(..len).collect();
                load_deliveries(repairer, target, step, may_delete).await
            }
            Err(error) => Err(error),
        };
        track("read hinted records", target, &hints);
        let Ok(hints) = hints else {
            counts.failed += 1;
            break;
        };

        let size = |hint: &Delivery| hint.record.as_ref().map_or(0, Bytes::len);
        for message in pack(hints, limits::HINTS_IN_MESSAGE_MAX, size) {
            for outcome in deliver_message(repairer, target, message).await {
                track("deliver a hint", target, &outcome);
                match outcome {
                    Ok(()) => counts.delivered += 1,
                    Err(ServeError::Unavailable(_)) => counts.failed += 1,
                    // The error concerns only this record, so the remaining records can still be delivered.
                    Err(error) => tracing::warn!(%target, %error, "the target rejected a hinted record; will retry"),
                }
            }

            if counts.failed > 0 && counts.delivered == 0 {
                break 'page;
            }
        }
    }

    drop(work);
    repairer.meters.hints_delivered.count(counts.delivered);
    if counts.delivered > 0 {
        tracing::debug!(%target, delivered = counts.delivered, "hints delivered");
    }
    counts
}

/// Loads the records for some hints, in order. A corrupt hint is rewritten. If a record is corrupt and this node
/// owns it, the record is left for anti-entropy to repair. If this node is only a fallback node, the corrupt record is
/// discarded.
async fn load_deliveries(
    base: &NodeHandles,
    target: NodeId,
    mut entries: Vec<(StorageKey, Option<HintRecord>)>,
    may_delete: bool,
) -> Result<Vec<Delivery>, ServeError> {
    // A tree that is catching up may hold records that the owners have garbage collected, so its hints wait.
    let epoch = base.replica.epoch();
    entries.retain(|(storage_key, _)| base.replica.may_send(storage_key, epoch));
    let records = base.replica.fetch(entries.iter().map(|(storage_key, _)| storage_key.clone()).collect()).await?;
    if !entries.iter().all(|(storage_key, _)| base.replica.may_send(storage_key, epoch)) {
        return Err(ServeError::Unavailable("the store lost writes during the read".into()));
    }

    let mut hints = Vec::with_capacity(entries.len());
    for ((storage_key, hint), record) in entries.into_iter().zip(records) {
        let hint_digest = hint.map_or(0, |hint| hint.digest);
        let owners = owners_if_fallback(base, &storage_key);
        let is_fallback = owners.is_some();
        let deletable_owners = owners.filter(|_| may_delete);

        if record.as_ref().is_some_and(|record| base.replica.verify(&storage_key.key, record).is_err()) {
            if is_fallback {
                // Anti-entropy does not cover fallback nodes, so the corrupt record would otherwise stay forever.
                tracing::warn!(%target, bucket = %storage_key.bucket, "discarding a corrupt record that was held for another node");
                hints.push(Delivery { storage_key, hint_digest, record: None, deletable_owners });
            }
        } else if hint.is_none() && record.is_some() {
            // The hint's key has all the information needed to rewrite it. A corrupt hint without a record takes the
            // next branch and is removed.
            tracing::warn!(%target, bucket = %storage_key.bucket, "rewriting a corrupt hint");
            let hint_key = hint_record::storage_key(target, &storage_key);
            base.replica.write_hints(storage_key, vec![hint_key]).await?;
        } else {
            hints.push(Delivery { storage_key, hint_digest, record, deletable_owners });
        }
    }
    Ok(hints)
}

/// Sends the records in one message and removes the delivered hints. Returns one outcome per hint.
async fn deliver_message(
    repairer: &Arc<Repairer>,
    target: NodeId,
    hints: Vec<Delivery>,
) -> Vec<Result<(), ServeError>> {
    // A target in another site must pass a record on even if it already has that record.
    let may_skip = is_large(&hints) && !repairer.view().is_remote(target);
    let target_digests = if may_skip { digests(repairer, target, &hints).await } else { BTreeMap::new() };
    let digest = |hint: &Delivery| hint.record.as_deref().and_then(record::digest);
    let to_send = |hint: &&Delivery| {
        hint.record.is_some() && target_digests.get(&hint.storage_key).copied().flatten() != digest(hint)
    };
    let sent: Vec<&Delivery> = hints.iter().filter(to_send).collect();

    let mut errors: BTreeMap<StorageKey, ServeError> = BTreeMap::new();
    if !sent.is_empty() {
        let view = repairer.view();
        let write = |hint: &&Delivery| {
            let record = Blob(hint.record.clone().unwrap_or_default());
            let hints = site_peers(repairer, &view, target, &hint.storage_key);
            ReplicaWrite { storage_key: key_ref(&hint.storage_key), record, hints, reservation: None }
        };
        let writes = Request::Apply(sent.iter().map(write).collect());

        let outcomes = match repairer.peers.request_in_bulk(target, writes, Instant::now() + DELIVERY_TIMEOUT).await {
            Ok((Reply::Apply(outcomes), _)) if outcomes.len() == sent.len() => outcomes,
            Ok((other, _)) => vec![Err(ServeError::Unavailable(unexpected(other).reason)); sent.len()],
            Err(error) => vec![Err(ServeError::Unavailable(error.reason)); sent.len()],
        };
        let failed =
            sent.iter().zip(outcomes).filter_map(|(hint, outcome)| Some((hint.storage_key.clone(), outcome.err()?)));
        errors.extend(failed);
    }

    let removals = hints.into_iter().map(|hint| {
        let delivered = hint.record.as_deref().and_then(record::digest);
        let failure = errors.remove(&hint.storage_key);
        async move {
            if let Some(error) = failure {
                return Err(error);
            }
            let Delivery { storage_key, hint_digest, deletable_owners, .. } = hint;
            repairer
                .replica
                .remove_hint(RemoveHint { storage_key, target, hint_digest, delivered, deletable_owners })
                .await
        }
    });
    join_all(removals).await
}

/// Returns the other owners in the site of `target`, if that is another site. A write leaves only one hint for a whole
/// site, so the target must store hints for those owners in turn.
fn site_peers(base: &NodeHandles, view: &ClusterView, target: NodeId, storage_key: &StorageKey) -> Vec<NodeId> {
    let Some(site) = view.remote_site(target) else { return Vec::new() };
    let mut owners =
        base.locator.tree_of(view, storage_key).map(|tree| Owners::of(view, tree).all()).unwrap_or_default();
    owners.retain(|owner| *owner != target && view.remote_site(*owner) == Some(site));
    owners
}

/// Returns whether the records are large enough to justify an extra request, which asks the target for its digests.
/// Records that the target already has are then not sent.
fn is_large(hints: &[Delivery]) -> bool {
    hints.iter().filter_map(|hint| hint.record.as_ref()).map(Bytes::len).sum::<usize>() >= limits::HINTS_PROBE_BYTES
}

/// Fetches the target's digests for these records. If the request fails, the map is empty.
async fn digests(repairer: &Repairer, target: NodeId, hints: &[Delivery]) -> BTreeMap<StorageKey, Option<u64>> {
    let storage_keys = hints.iter().map(|hint| key_ref(&hint.storage_key)).collect();
    let response =
        repairer.peers.fetch(target, storage_keys, true, CallOptions::internal(repairer.replica_timeout)).await;
    let digest = |fetched| if let Ok(Fetched::Digest(digest)) = fetched { Some(digest) } else { None };
    let digests = response.unwrap_or_default().into_iter().map(digest);
    hints.iter().map(|hint| hint.storage_key.clone()).zip(digests).collect()
}

/// Returns the owners of a record, or `None` if this node is one of them.
fn owners_if_fallback(base: &NodeHandles, storage_key: &StorageKey) -> Option<Vec<NodeId>> {
    let view = base.view();
    let owners = Owners::of(&view, base.locator.tree_of(&view, storage_key)?).all();
    (!owners.contains(&base.id)).then_some(owners)
}
