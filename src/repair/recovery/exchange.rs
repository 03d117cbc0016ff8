//! The request with which a node reports its checkpoint to a member, and learns what that member remembers of it.

use std::time::Duration;

use dynamomini_common::env::track;
use dynamomini_membership::members::peers::{CallOptions, Peers};
use dynamomini_model::types::NodeId;
use dynamomini_wire::recovery::{Checkpoint, LastSeen};
use dynamomini_wire::rpc::{Reply, Request};

/// The timeout for one checkpoint request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// A special checkpoint sequence number. It marks a former or absent member that missed a purge of tombstones. If that
/// node returns, its store counts as rolled back, whatever it contains.
pub(super) const MISSED_PURGE: u64 = u64::MAX;

/// Sends `checkpoint` to a member. Returns the latest checkpoint and the latest writes that the member remembers for
/// this node.
pub(super) async fn exchange_checkpoint(
    peers: &Peers,
    peer: NodeId,
    checkpoint: Option<Checkpoint>,
) -> Option<LastSeen> {
    let response = peers.request(peer, Request::Checkpoint(checkpoint), CallOptions::internal(REQUEST_TIMEOUT)).await;
    track("exchange checkpoints with a member", peer, &response);
    if let Ok(Reply::Checkpoint(seen)) = response { Some(seen) } else { None }
}
