//! The write path at the coordinator. Every put, set and delete starts in [`put`], and [`write_key`] shows the whole
//! flow of one key.
//!
//! This module does no batching. Concurrent writes share a disk sync in the replica's write loop, and a message in the
//! [outbox](super::outbox).

use std::sync::Arc;

use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::timeout_at;
use tracing::Instrument;

use crate::common::coverage::{self, Branch};
use crate::model::version::{Context, RequestId};
use crate::replication::coordinate::consensus_queue::Pending;
use crate::replication::coordinate::key_write::KeyWrite;
use crate::replication::coordinate::put_context::{ClientPut, PutContext};
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{Coordinator, consensus, overwrite, peer_read};
use crate::replication::replica::{Mint, MintResult, Minted, PendingSync, stopped_midway};
use crate::replication::stats::Stage;
use crate::wire::consensus::Applied;
use crate::wire::rpc::{PutAck, PutItem, ServeError};

/// Writes the items of a request concurrently, and returns one outcome per item, in order. Items for the same key are
/// applied in that order too.
///
/// The caller should poll the future to completion. Otherwise, an owner that misses a write may get no hint.
pub(crate) async fn put(
    coordinator: &Arc<Coordinator>,
    put: ClientPut,
    scope: RequestScope<'_>,
) -> Result<Vec<Result<PutAck, ServeError>>, ServeError> {
    let (request, items) = PutContext::new(coordinator, put, scope)?;
    let span = tracing::debug_span!("coordinate_put", keys = items.len());
    Ok(join_all(items.into_iter().map(|item| write_key(&request, item))).instrument(span).await)
}

/// Writes one key. The futures of rare steps are boxed, so that they do not enlarge the future of every write.
async fn write_key(request: &PutContext<'_>, mut item: PutItem) -> Result<PutAck, ServeError> {
    let mut write = KeyWrite::new(request, &item)?;

    // 1. Overwrites and conditional writes are normally ordered by consensus.
    if write.needs_consensus(&item) {
        return propose(write, item).await;
    }

    // 2. During an upgrade, owners on an older release may need another protocol.
    if item.condition.is_some() {
        return Box::pin(request.forward(item, false, &write.owners_without_consensus())).await;
    }
    let mut replaces_all = request.replaces_all(&item);
    if replaces_all && overwrite::has_old_owner(request.coordinator, write.owners().read) {
        Box::pin(overwrite::read_first(request.coordinator, &request.header.namespace, &mut item, request.scope)).await;
        replaces_all = item.context.is_empty();
        write.replaces = replaces_all || request.settings.last_wins();
    }

    // 3. A node that cannot coordinate the write forwards it.
    if request.should_forward(write.coordinators()).await? {
        return Box::pin(request.forward(item, replaces_all, write.coordinators())).await;
    }

    // 4. Assign a dot, and write the version to the local log.
    let context = write.context_after(&item);
    let (minted, local_sync) = mint(&mut write, item).await?;
    write.replaces &= minted.may_replace;

    // 5. Send the version to the other owners while the local log is being synced, and wait for both.
    let deadline = request.scope.deadline;
    let mut replication = write.replicate(minted);
    let synced = timeout_at(deadline, local_sync.wait()).await.unwrap_or_else(|_| Err(slow_storage()));
    write.record_stage(Stage::PutLocal);
    replication.decide(deadline).await;

    // 6. If the owners report versions that an overwrite failed to replace, write it a second time.
    if let Some(missed) = replication.missed().filter(|_| synced.is_ok()) {
        replication.detach().await;
        replication = write.replicate(Box::pin(rewrite(&write, &missed, &replication.minted)).await?);
        replication.decide(deadline).await;
    }
    write.record_stage(Stage::PutQuorum);

    // 7. Respond. Replication to the remaining owners continues in the background.
    let acks = synced.and_then(|()| replication.acks(write.needed()[0]));
    replication.detach().await;
    write.record_stage(Stage::PutRest);
    Ok(PutAck { context, dot: replication.minted.dot, acks: acks? })
}

/// Submits a write to consensus and waits for the result.
async fn propose(mut write: KeyWrite<'_>, item: PutItem) -> Result<PutAck, ServeError> {
    let mut context = write.context_after(&item);
    let (sender, result) = oneshot::channel();
    let respond = Box::new(move |result| drop(sender.send(result)));
    let pending = Pending::new(write.submission(item), write.request.scope, respond);
    consensus::submit(write.request.coordinator, write.consensus_key(), pending);

    let result = result.await.map_err(|_| stopped_midway())?;
    write.record_stage(Stage::PutQuorum);
    let Applied::Written { ballot, is_current, acks } = result? else {
        return Err(ServeError::Internal("a write returned an unexpected result type".to_owned()));
    };
    // Add the ballot to the returned context only if this write's value is the chosen value. If a later write has
    // replaced the value, the ballot would let the client overwrite a value that it has not seen.
    if is_current {
        context.context.add(ballot.dot());
    }
    Ok(PutAck { context, dot: ballot.dot(), acks })
}

/// Assigns a dot and writes the version to the local replica. Reads from the other owners first if the write requires
/// it, or if the local replica turns out to lack versions that the client has seen.
async fn mint(write: &mut KeyWrite<'_>, item: PutItem) -> Result<(Minted, PendingSync), ServeError> {
    let request = write.request;
    let has_read_peers = write.must_read_peers();
    let was_replaced = has_read_peers && Box::pin(read_peers(write, item.request)).await?;
    let mut mint = Box::new(Mint { was_replaced, has_read_peers, ..write.build_mint(item) });
    loop {
        let minted = timeout_at(request.scope.deadline, request.coordinator.replica.mint(mint)).await;
        match minted.map_err(|_| slow_storage())?? {
            (MintResult::Done(minted), local_sync) => return Ok((minted, local_sync)),
            (MintResult::Behind(stale), _) => mint = stale,
        }
        mint.was_replaced = Box::pin(read_peers(write, mint.request)).await?;
        mint.has_read_peers = true;
    }
}

/// Merges the other owners' records of the key into the local replica. Returns whether any owner reports that an
/// earlier attempt of this write was stored and has since been overwritten.
async fn read_peers(write: &KeyWrite<'_>, request_id: RequestId) -> Result<bool, ServeError> {
    let PutContext { coordinator, settings, scope, is_retry, peer_read_permits, .. } = write.request;
    let key = &write.location.storage_key;
    let _permit = peer_read_permits.acquire().await;

    let request_id = if *is_retry { request_id.sent_twice() } else { request_id.without_retry_flag() };
    // This call is made for its side effect: the local replica stores a retry marker, which records that the request
    // was retried. The result is not needed, because minting checks the local deduplication table again.
    coordinator.replica.was_replaced(key, request_id)?;
    Ok(peer_read::read_peers(coordinator, key, Some(request_id), write.owners(), settings.needed, *scope).await)
}

/// Stores a version again, with a context that also covers the versions that the coordinator had missed.
async fn rewrite(write: &KeyWrite<'_>, missed: &Context, minted: &Minted) -> Result<Minted, ServeError> {
    let PutContext { coordinator, settings, scope, .. } = write.request;
    coverage::reached(Branch::OverwriteRepeated);
    coordinator.meters.replaced_again.increment();
    // Read the missed versions from the other owners. This node thereby learns their request IDs, and can recognize
    // delayed duplicates of those writes.
    peer_read::read_peers(coordinator, &write.location.storage_key, None, write.owners(), settings.needed, *scope)
        .await;

    let written = timeout_at(scope.deadline, overwrite::supersede(coordinator, &write.location, minted, missed)).await;
    let written = written.unwrap_or_else(|_| Err(ServeError::Deadline("the storage is slow".to_owned())));
    // A quorum already stores the write, as a sibling of the versions that it should have replaced.
    written.map_err(|error| {
        ServeError::Uncertain(format!("the write was stored but did not replace all existing versions: {error}"))
    })
}

/// Returns the error for a version that was not stored locally before its deadline.
fn slow_storage() -> ServeError {
    ServeError::Deadline("the coordinator's storage is slow; the write may still be applied".to_owned())
}
