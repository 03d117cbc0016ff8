//! Brings a large record to an owner that needs it for a round.
//!
//! On a slow link, that can take longer than the round. Promises and repeated proposals therefore carry only the header.
//! The record travels separately, and its receiver merges it as it would for anti-entropy, even if the round has ended.
//! Later rounds wait for that transfer instead of starting another one.

use std::sync::Arc;

use bytes::Bytes;
use dynamomini_membership::members::peers::{CallOptions, PeerError, empty_response};
use dynamomini_model::record;
use dynamomini_model::types::NodeId;
use dynamomini_model::version::Siblings;
use dynamomini_replica::Apply;
use dynamomini_replica::in_flight::WorkGuard;
use dynamomini_replica::locator::key_ref;
use dynamomini_storage::StorageKey;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::{Prepare, Prepared};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::ReplicaWrite;
use futures_util::FutureExt;
use tokio::time::{Instant, timeout_at};

use crate::call::{LocalCall, Push, Response};
use crate::consensus::paxos::complete_header;
use crate::coordinator::Coordinator;
use crate::limits;
use crate::machine::Step;
use crate::shared::Shared;
use crate::transfer_locks::TransferGuard;

/// Checks whether a record of this size travels separately. The sequencer of an atomic namespace keeps its register
/// small.
pub(super) fn is_separate(key: &[u8], bytes: usize) -> bool {
    bytes > limits::PROMISED_BYTES_MAX && record::internal_kind(key).is_none()
}

/// Votes on the prepare of another node.
pub async fn promise(
    coordinator: &Coordinator,
    proposer: NodeId,
    prepare: Prepare,
    deadline: Instant,
) -> Result<Prepared, ServeError> {
    // The proposer's round would start a second transfer to the same owner. A rejection makes it try again.
    let key = prepare.key.key.0.clone();
    if coordinator.transfers.is_locked(coordinator.id, &key) || coordinator.transfers.is_locked(proposer, &key) {
        return Ok(Prepared::Rejected(prepare.ballot));
    }

    let mut prepared = coordinator.replica.prepare(prepare, deadline).await?;
    if let Prepared::Promised(promise) = &mut prepared
        && let Some(found) = &mut promise.record
        && is_separate(&key, found.len())
        && let Some(header) = record::without_values(found).map(Blob::copy)
    {
        *found = header;
    }
    Ok(prepared)
}

/// A transfer on behalf of one round.
#[derive(Clone)]
pub(super) struct Transfer {
    pub(super) key: StorageKey,
    /// The options of the round. Its deadline limits only the wait for an earlier transfer.
    pub(super) options: CallOptions,
    /// Makes garbage collection and ownership changes wait until the record has been merged.
    pub(super) _guards: [WorkGuard; 2],
}

impl Transfer {
    /// Obtains the values for a header that `holder` has sent. Answered by [`Response::Pulled`].
    pub(super) fn pull(self, holder: NodeId, header: Bytes, step: &mut Step<'_>) {
        let shared = step.shared.clone();
        let pulled = async move {
            let state = self.fetch(&shared, holder, &header).await;
            Response::Pulled(holder, state.map(|state| state.map(Box::new)))
        };
        step.call_local(LocalCall::Run(pulled.boxed()));
    }

    /// Merges the base of a round into an owner's replica. Answered by [`Response::Pushed`].
    pub(super) fn push(self, owner: NodeId, base: Arc<Siblings>, step: &mut Step<'_>) {
        let shared = step.shared.clone();
        let pushed = async move { Response::Pushed(owner, self.send(&shared, owner, &base).await) };
        step.call_local(LocalCall::Run(pushed.boxed()));
    }

    async fn fetch(&self, shared: &Shared, holder: NodeId, header: &[u8]) -> Result<Option<Siblings>, PeerError> {
        let hash = shared.locator.hash();
        let _guard = self.lock(shared, shared.id).await?;
        // An earlier transfer may have brought the values. If the local record is unreadable, the holder supplies them.
        if let Ok(Some(local)) = shared.replica.read_known(self.key.clone()).await
            && let Some(state) = complete_header(hash, &self.key.key, header, &local)
        {
            return Ok(Some(state));
        }

        let Some(found) = shared.peers.fetch_record(holder, key_ref(&self.key), self.call_options(shared)).await?
        else {
            return Ok(None);
        };
        if let Err(error) = shared.replica.apply(Apply::new(self.key.clone(), found.clone())).await {
            tracing::debug!(%error, "failed to store the record of a promise; the next round will fetch it again");
        }
        Ok(complete_header(hash, &self.key.key, header, &found))
    }

    async fn send(&self, shared: &Shared, owner: NodeId, base: &Siblings) -> Result<Push, PeerError> {
        let Some(_guard) = shared.transfers.try_lock(owner, &self.key.key) else {
            return self.lock(shared, owner).await.map(|_| Push::Awaited);
        };
        let write = ReplicaWrite::new(key_ref(&self.key), record::encode(shared.locator.hash(), &self.key.key, base));
        shared.peers.apply(owner, vec![write], self.call_options(shared)).await?.pop().ok_or_else(empty_response)??;
        Ok(Push::Stored)
    }

    async fn lock<'a>(&self, shared: &'a Shared, receiver: NodeId) -> Result<TransferGuard<'a>, PeerError> {
        let locked = timeout_at(self.options.deadline, shared.transfers.lock(receiver, &self.key.key)).await;
        locked.map_err(|_| PeerError { reason: "is still transferring a large value".into(), maybe_executed: true })
    }

    fn call_options(&self, shared: &Shared) -> CallOptions {
        CallOptions { deadline: Instant::now() + shared.timeouts.replica, ..self.options }
    }
}
