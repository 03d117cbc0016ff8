//! Backup requests. Successive requests go to different nodes, because each node throttles itself after serving a
//! backup request, to leave capacity for other traffic.

use std::time::Duration;

use dynamomini_model::types::NodeName;
use dynamomini_wire::backup::{BackupReply, BackupRequest};
use dynamomini_wire::rpc::{Reply, Request};
use tokio::time::{Instant, sleep};

use crate::call::{Call, unexpected};
use crate::choose::{NodeState, Strategy};
use crate::order::{NodeOrder, Targets};
use crate::{Client, ClientError};

const LOG_TARGET: &str = "dynamomini::client::backup";

/// Timeout of a request to one node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Total time to keep retrying. Detecting a dead node takes a while, and a quorum may be briefly unavailable.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay before trying all nodes again, after the request has failed on every node.
const RETRY_DELAY: Duration = Duration::from_millis(500);

impl Client {
    /// Sends a backup request to one node.
    #[doc(hidden)]
    pub async fn backup_at(&self, node: &NodeName, request: BackupRequest) -> Result<BackupReply, ClientError> {
        let call = Call { once: true, ..self.call(Instant::now() + REQUEST_TIMEOUT) };
        let order = NodeOrder::new(self.routes(), Targets::One(node), Strategy::Cheapest);
        match call.send(order, Request::Backup(request)).await? {
            Reply::Backup(reply) => Ok(reply),
            _ => Err(unexpected()),
        }
    }

    /// Sends a backup request to any available node; `rotation` selects which node is tried first. The request may be
    /// executed more than once.
    #[doc(hidden)]
    pub async fn backup(&self, rotation: usize, request: &BackupRequest) -> Result<BackupReply, ClientError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            match self.try_backup(rotation, request).await {
                Err(error) if error.is_retryable() && Instant::now() < deadline => sleep(RETRY_DELAY).await,
                outcome => return outcome,
            }
        }
    }

    /// Like [`Self::backup`], but tries each node only once.
    #[doc(hidden)]
    pub async fn try_backup(&self, rotation: usize, request: &BackupRequest) -> Result<BackupReply, ClientError> {
        let mut last_error = None;
        for node in self.rotated_nodes(rotation) {
            match self.backup_at(&node, request.clone()).await {
                Err(error) if error.is_retryable() => {
                    tracing::debug!(target: LOG_TARGET, %node, %error, "backup request failed; trying another node");
                    last_error = Some(error);
                }
                outcome => return outcome,
            }
        }
        Err(last_error.unwrap_or_else(unexpected))
    }

    /// Returns the nodes to try, in order. If the client is pinned to a node, the result is only that node. If not, the
    /// result is the list of all members, rotated by `rotation`, with down and suspect nodes moved to the end.
    fn rotated_nodes(&self, rotation: usize) -> Vec<NodeName> {
        if let Some(pinned) = &self.inner.pinned {
            return vec![pinned.clone()];
        }
        let Some(table) = self.routes().table() else { return Vec::new() };

        let mut names: Vec<NodeName> = table.view.members().values().map(|member| member.name.clone()).collect();
        let first = rotation % names.len().max(1);
        names.rotate_left(first);

        let is_unresponsive = |name: &NodeName| {
            table
                .target_by_name(name)
                .is_some_and(|target| matches!(target.state(), NodeState::Down | NodeState::Suspect))
        };
        names.sort_by_key(is_unresponsive);
        names
    }
}
