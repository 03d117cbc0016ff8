//! The addresses and votes from which Cluster and Sentinel clients learn where to connect.

use std::time::Duration;

use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::types::NodeId;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::examine::{ExamineReply, ExamineRequest, ReportScope, v5};
use dynamomini_wire::rpc::{Reply, Request};

use crate::local::{LocalClient, into_error};

/// The address at which a member serves Redis clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RedisAddress {
    /// The member listens at this `host:port`.
    At(String),
    /// The member does not serve Redis clients.
    Disabled,
}

/// A member's part in the choice of the master for Sentinel clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SentinelVote {
    /// Whether the member is ready.
    pub is_ready: bool,
    /// The master that the member names.
    pub master: Option<NodeId>,
}

impl LocalClient {
    /// Sets the address that the node reports for its Redis listener. Only the first call has an effect.
    pub fn set_redis_address(&self, address: String) {
        self.core().redis_address.get_or_init(|| address);
    }

    /// Requests the address of a member's Redis listener.
    ///
    /// # Errors
    /// Fails if the member does not respond within `timeout`.
    pub async fn redis_address(&self, node: NodeId, timeout: Duration) -> Result<RedisAddress, ServeError> {
        let core = self.core();
        let request = Request::Examine(ExamineRequest::RedisAddress);
        let address = if node == core.id {
            core.redis_address.get().cloned()
        } else {
            match core.peers.request(node, request, CallOptions::internal(timeout)).await {
                Ok(Reply::Examined(ExamineReply::RedisAddress(address))) => address,
                Ok(other) => return Err(into_error(other)),
                Err(error) => return Err(ServeError::Unavailable(error.reason)),
            }
        };
        Ok(address.map_or(RedisAddress::Disabled, RedisAddress::At))
    }

    /// Sets the Sentinel master that this node reports to the other members.
    pub fn set_sentinel_vote(&self, master: Option<NodeId>) {
        *self.core().sentinel_vote.lock() = master;
    }

    /// Requests the readiness and the Sentinel master of another member.
    ///
    /// # Errors
    /// Fails if the member does not respond within `timeout`.
    pub async fn sentinel_vote(&self, node: NodeId, timeout: Duration) -> Result<SentinelVote, ServeError> {
        let core = self.core();
        // A member that is still connecting may turn out to run 0.5.0.
        let request = if core.peer(node).protocol().is_none_or(v5::is_needed) {
            Request::Status
        } else {
            Request::Examine(ExamineRequest::Report(ReportScope::Readiness))
        };
        let report = match core.peers.request(node, request, CallOptions::internal(timeout)).await {
            Ok(Reply::Examined(ExamineReply::Report(report))) => *report.0,
            Ok(Reply::Status(status)) => v5::status_report(*status, &[]),
            Ok(other) => return Err(into_error(other)),
            Err(error) => return Err(ServeError::Unavailable(error.reason)),
        };
        Ok(SentinelVote { is_ready: report.not_ready.is_empty(), master: report.sentinel_master })
    }
}
