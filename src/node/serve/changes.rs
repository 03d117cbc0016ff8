//! Serves the long polls for changes to keys and to the cluster view.

use dynamomini_common::limits;
use dynamomini_coordinator::changes;
use dynamomini_coordinator::scope::RequestScope;
use dynamomini_model::types::Namespace;
use dynamomini_transport::Peer;
use dynamomini_wire::changes::{ChangesRequest, SharedPoll};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::Reply;
use tokio::time::Instant;

use crate::request::Caller;
use crate::serve::Serve;

impl Serve {
    pub(super) async fn watch_view(
        &self,
        caller: Caller<'_>,
        known: u64,
        deadline: Instant,
    ) -> Result<Reply, ServeError> {
        self.0.watchers.watch(&self.0.base, peer(caller)?, known, deadline).await
    }

    pub(super) async fn changes(
        &self,
        caller: Caller<'_>,
        request: ChangesRequest,
        scope: RequestScope<'_>,
    ) -> Result<Reply, ServeError> {
        let namespace = request.namespace.clone();
        let reply = changes::changes(&self.0.coordinator, peer(caller)?, request, scope).await?;
        if reply.items.is_empty() {
            self.flush_for_watch(namespace);
        }
        Ok(Reply::Changes(Box::new(reply)))
    }

    pub(super) async fn shared_poll(
        &self,
        caller: Caller<'_>,
        poll: SharedPoll,
        scope: RequestScope<'_>,
    ) -> Result<Reply, ServeError> {
        let namespace = poll.namespace.clone();
        let changes = changes::shared_poll(&self.0.coordinator, peer(caller)?, poll, scope).await?;
        if changes.as_ref().is_some_and(|changes| changes.items.is_empty()) {
            self.flush_for_watch(namespace);
        }
        Ok(Reply::SharedChanges(changes.map(Box::new)))
    }

    pub(super) fn end_poll(&self, caller: Caller<'_>, id: u64) -> Result<Reply, ServeError> {
        self.0.coordinator.watch_polls.end(peer(caller)?, id);
        Ok(Reply::Done)
    }

    /// Stores the latest changes of an atomic namespace as records, in the background. The sequencer may have stopped
    /// before it had done so. The changes would stay in the register, where no watch finds them, until the next write.
    fn flush_for_watch(&self, namespace: Namespace) {
        if !self.0.view().is_atomic(&namespace) {
            return;
        }
        let atomic = self.0.atomic.clone();
        let deadline = Instant::now() + limits::WATCH_MAX;
        self.0.env.spawn("watch/flush", async move {
            if let Err(error) = atomic.flush(&namespace, deadline).await {
                tracing::debug!(%namespace, %error, "failed to store the latest changes for a watch; will retry");
            }
        });
    }
}

fn peer(caller: Caller<'_>) -> Result<&Peer, ServeError> {
    caller.peer.ok_or_else(|| ServeError::Invalid("a watch requires a QUIC connection".to_owned()))
}
