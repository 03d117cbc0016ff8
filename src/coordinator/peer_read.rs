//! Reads a key from the other owners before a write. The coordinator does this if its own replica may be missing a
//! version that affects the write: an earlier attempt of the same write, a later version that replaced that attempt, or
//! a version that the client has seen.

use dynamomini_model::types::NodeId;
use dynamomini_model::version::RequestId;
use dynamomini_replica::Apply;
use dynamomini_replica::locator::key_ref;
use dynamomini_replica::stats::Stage;
use dynamomini_wire::error::ServeError;
use futures_util::FutureExt;
use futures_util::future::join;
use tokio::time::{Instant, timeout_at};

use crate::dedup;
use crate::gather::Gather;
use crate::key_write::KeyWrite;
use crate::put_context::PutContext;
use crate::quorum::GatherQuorum;

/// The read may use at most `1 / TIME_DIVISOR` of the time left until the request's deadline.
const TIME_DIVISOR: u32 = 3;

/// Merges the other owners' records of the key into the local replica. Returns whether any owner reports that an
/// earlier attempt of this write was stored and has since been overwritten.
pub(crate) async fn before_write(write: &KeyWrite, request_id: RequestId) -> Result<bool, ServeError> {
    let PutContext { shared, is_retry, peer_read_permits, .. } = &*write.request;
    let _permit = peer_read_permits.acquire().await;

    let request_id = if *is_retry { request_id.sent_twice() } else { request_id.without_retry_flag() };
    // This call is made for its side effect: the local replica stores a retry marker, which records that the request
    // was retried. The result is not needed, because minting checks the local deduplication table again.
    shared.replica.was_replaced(&write.location.storage_key, request_id)?;
    Ok(read_peers(write, Some(request_id)).await)
}

/// Reads the key from the other owners, and merges the records that arrive in time into the local replica. `request` is
/// the ID of the write. Returns `true` if, according to any owner, a later write has already replaced this write. If
/// `request` has the retry flag, the owners also store a retry marker, which records that duplicates of the write may
/// exist.
pub(crate) async fn read_peers(write: &KeyWrite, request: Option<RequestId>) -> bool {
    let (shared, scope, needed) = (&write.request.shared, write.request.scope.borrow(), write.request.settings.needed);
    let (storage_key, owners) = (&write.location.storage_key, write.owners());

    // Limit the wait. An unresponsive owner may have caused the client to retry this write. Waiting for that owner must
    // not use up the time for the write itself.
    let started = Instant::now();
    let timeout = (scope.deadline.saturating_duration_since(started) / TIME_DIVISOR).min(shared.timeouts.replica / 2);
    let options = scope.call_options(started + timeout);

    let (view, is_local) = (shared.view(), needed.iter().all(|quorum| quorum.is_local()));
    let is_reachable_peer =
        |node: &NodeId| *node != shared.id && shared.peer(*node).is_connected() && !(is_local && view.is_remote(*node));
    let call = |node: NodeId| {
        let record = shared.peers.fetch_record(node, key_ref(storage_key), options);
        let was_replaced = async move {
            let Some(request) = request else { return Some(false) };
            dedup::was_replaced(&shared.peers, node, storage_key, request, options).await
        };
        join(record, was_replaced).boxed()
    };
    let quorum = GatherQuorum::new(needed, [owners.read, owners.other], [shared.id], Vec::new());
    let mut gather = Gather::new(quorum, shared.timeouts.hedge, call);
    // Any owner may hold an earlier attempt of this write. If a straggler does, the key temporarily has an extra sibling,
    // which deduplication later removes by its request ID.
    for node in owners.all().into_iter().filter(is_reachable_peer) {
        gather.ask(node);
    }

    let mut is_replaced = false;
    while let Some((node, (record, replaced_there))) = gather.next(Some(started + timeout)).await {
        let failure = match record {
            Ok(Some(record)) => {
                let apply = Apply::new(storage_key.clone(), record);
                match timeout_at(scope.deadline, shared.replica.apply(apply)).await {
                    Ok(applied) => applied.err().map(|error| error.to_string()),
                    Err(_) => Some("the storage is slow".to_owned()),
                }
            }
            Ok(None) => None,
            Err(error) => Some(error.reason.text),
        };
        if let Some(error) = &failure {
            tracing::debug!(request = %scope.trace, %node, error, "failed to read from an owner before a write");
        }

        is_replaced |= replaced_there == Some(true);
        if failure.is_none() && replaced_there.is_some() {
            gather.quorum.tally.agree(node);
        } else {
            gather.quorum.tally.fail(node, failure.unwrap_or_default(), false);
        }
    }

    shared.record_stage(scope.stages, Stage::PutLearn, started.elapsed());
    is_replaced
}
