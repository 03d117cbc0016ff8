//! Commands in atomic namespaces.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_coordinator::scope::StageTimings;
use dynamomini_model::types::Namespace;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::stats::Stage;
use dynamomini_wire::atomic::{Output, Transaction};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::{ErrorCode, ServeError};
use dynamomini_wire::properties::RequestKind;
use dynamomini_wire::rpc::Reply;
use tokio::time::Instant;

use crate::local::{LocalClient, Principal};
use crate::request::RequestTracker;

impl LocalClient {
    /// Checks whether the commands of a namespace must be sent with [`LocalClient::transact`], because it is atomic.
    pub fn is_atomic(&self, view: &ClusterView, namespace: &Namespace) -> bool {
        self.core().atomic.serves(view, namespace)
    }

    /// Checks whether an atomic namespace rejects clients because of a restore. Returns false if its sequencer does not
    /// say so before the deadline.
    pub async fn is_being_restored(&self, namespace: &Namespace, deadline: Instant) -> bool {
        if !self.is_atomic(&self.view(), namespace) {
            return false;
        }
        // No key is empty, so this read fails in any case, and loads nothing.
        let outcome = self.core().atomic.submit(namespace, Transaction::Get(Blob::default()), deadline).await;
        outcome.is_err_and(|error| error.code() == Some(ErrorCode::Loading))
    }

    /// Runs encoded commands in an atomic namespace, and returns their reply. The commands are queued when the future
    /// is first polled, and run after the earlier ones of their connection. The interpreter checks the client's grants.
    ///
    /// # Errors
    /// Fails if the commands failed as a whole, or if their outcome is unknown.
    pub async fn transact(
        &self,
        principal: &Principal,
        connection: u64,
        namespace: &Namespace,
        (encoded, may_write): (Bytes, bool),
        deadline: Instant,
        overtime: Duration,
    ) -> Result<Bytes, ServeError> {
        let caller = principal.caller(encoded.len(), deadline);
        let arrived = caller.arrived;
        let admitted = self.0.serve.admit_transaction(caller, self.next_trace(), may_write)?;
        let transaction = Transaction::Commands { encoded: Blob(encoded), may_write };
        let result = self
            .core()
            .atomic
            .submit_for(connection, namespace, transaction, deadline, overtime)
            .await
            .and_then(into_reply);
        let stages = StageTimings::default();
        stages.record(if may_write { Stage::PutQuorum } else { Stage::GetQuorum }, arrived.elapsed());
        admitted.end(&principal.label, Ok(summary(&result)), &stages);
        result
    }

    /// Like [`LocalClient::transact`], for a command that may wait for one of `keys` to be written. `on_blocked` is
    /// called when it starts to wait. Returns `None` if `until` has completed first.
    ///
    /// # Errors
    /// Fails in the same cases as [`LocalClient::transact`].
    pub async fn block(
        &self,
        principal: &Principal,
        namespace: &Namespace,
        (encoded, keys): (Bytes, Vec<Blob>),
        timeout: Duration,
        on_blocked: impl FnOnce(),
        until: impl Future<Output = ()>,
    ) -> Result<Option<Bytes>, ServeError> {
        let caller = principal.caller(encoded.len(), Instant::now() + timeout);
        let mut admitted = Some(self.0.serve.admit_transaction(caller, self.next_trace(), true)?);
        let stages = StageTimings::default();

        // The first attempt counts as a write. The wait counts as a long poll, so that it does not look like a slow write.
        let mut waiting = None;
        let on_blocked = || {
            if let Some(admitted) = admitted.take() {
                admitted.end(&principal.label, Ok(Reply::Done), &stages);
            }
            waiting = Some(RequestTracker::new(self.core(), RequestKind::Watch, Instant::now()));
            on_blocked();
        };
        let outcome = self.core().atomic.block(namespace, (Blob(encoded), keys), timeout, on_blocked, until).await;
        let result = outcome.map(|outcome| into_reply(outcome?)).transpose();

        if let Some(admitted) = admitted {
            admitted.end(&principal.label, Ok(summary(&result)), &stages);
        } else if let Some(waiting) = waiting {
            waiting.end(&principal.label, &summary(&result), &stages);
        }
        result
    }
}

/// Returns a reply with the same outcome as a transaction, for the metrics and the log.
fn summary<T>(result: &Result<T, ServeError>) -> Reply {
    match result {
        Ok(_) => Reply::Done,
        Err(error) => Reply::Error(error.clone()),
    }
}

fn into_reply(output: Output) -> Result<Bytes, ServeError> {
    let Output::Reply(reply) = output else { return Err(ServeError::Internal("unexpected response".to_owned())) };
    Ok(reply.0)
}
