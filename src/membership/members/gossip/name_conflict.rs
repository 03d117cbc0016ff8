//! Detects another process that is running under this node's name, before the node announces itself.
//!
//! 1. Ask a peer for the last known address of the member with this name. If that is this process's own address, there
//!    is no conflict.
//! 2. Connect to that address, and compare the process IDs. If a different process responds, it is the legitimate
//!    member, regardless of wall clocks. The local process then exits before announcing itself, so the legitimate
//!    member is not disturbed.
//! 3. If nothing responds, the other process may still be running, but be unreachable from this host. Poll the peers
//!    until they stop reporting that process as alive. If they still do so after a timeout, there is a conflict.
//!
//! Two processes that start during a network partition detect the conflict later, from each other's records. See
//! [`crate::swim`].

use std::time::Duration;

use dynamomini_common::limits;
use dynamomini_model::types::NodeId;
use dynamomini_transport::{Expect, link};
use dynamomini_wire::gossip::{GossipReply, GossipRequest, MemberState};
use dynamomini_wire::rpc::{Reply, Request, Traced};
use tokio::time::{Instant, sleep, timeout};

use crate::members::gossip::Gossip;
use crate::members::peers::CallOptions;

/// Time to wait for the first connections to peers, even over WAN links.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Polling interval while waiting for those connections.
const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Time within which peers detect that a process has exited, even over WAN links.
const FAILURE_DETECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// Polling interval while waiting for peers to detect that exit.
const MEMBERS_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the address of another process with this node's name, if there is one. `quic` is the local address.
pub(super) async fn find(gossip: &Gossip, quic: &str) -> Option<String> {
    let previous_address = last_address(gossip).await.filter(|previous_address| previous_address != quic)?;
    let reason = match timeout(REQUEST_TIMEOUT, is_duplicate_at(gossip, &previous_address)).await {
        Ok(Ok(is_duplicate)) => return is_duplicate.then_some(previous_address),
        Ok(Err(reason)) => reason,
        Err(_) => "request timed out".to_owned(),
    };
    tracing::debug!(address = previous_address, reason, "no response at this node's previous address");

    let started = Instant::now();
    while is_reported_alive(gossip, &previous_address).await {
        if started.elapsed() >= FAILURE_DETECTION_TIMEOUT {
            return Some(previous_address);
        }
        sleep(MEMBERS_POLL_INTERVAL).await;
    }
    None
}

/// Returns whether a peer reports a member with this node's name as alive at `address`.
async fn is_reported_alive(gossip: &Gossip, address: &str) -> bool {
    for peer in gossip.peers.linked() {
        if let Some(Reply::Members(report)) = request(gossip, peer, Request::Members).await {
            let member = report.members.iter().find(|member| member.name == gossip.name);
            return member.is_some_and(|member| member.quic == address && member.state == MemberState::Alive);
        }
    }
    false
}

/// Returns this node's address according to the first peer that responds.
async fn last_address(gossip: &Gossip) -> Option<String> {
    let started = Instant::now();
    loop {
        for peer in gossip.peers.linked() {
            // The view comes first, because a peer can report its gossip members only after it has passed this check
            // itself. Members that start together would otherwise wait for each other.
            let Some(Reply::View(info, _)) = request(gossip, peer, Request::View).await else { continue };
            if let Some(member) = info.members.into_iter().find(|member| member.name == gossip.name) {
                return Some(member.quic);
            }

            // A node that has yet to join is known only to gossip.
            let Some(Reply::Members(report)) = request(gossip, peer, Request::Members).await else { return None };
            return report.members.into_iter().find(|member| member.name == gossip.name).map(|member| member.quic);
        }

        if !gossip.peers.is_connecting() || started.elapsed() >= CONNECT_TIMEOUT {
            return None;
        }
        sleep(CONNECT_POLL_INTERVAL).await;
    }
}

/// Sends a request to a peer, and returns the reply if one arrives in time.
async fn request(gossip: &Gossip, peer: NodeId, request: Request) -> Option<Reply> {
    gossip.peers.request(peer, request, CallOptions::internal(REQUEST_TIMEOUT)).await.ok()
}

/// Returns whether the node at `address` is another process with this node's name. The address may instead be a second
/// address of this process. Fails if no node with this name responds there.
async fn is_duplicate_at(gossip: &Gossip, address: &str) -> Result<bool, String> {
    let addresses = link::resolve(address).await.map_err(|error| error.to_string())?;
    let mut reason = "the host name did not resolve to any address".to_owned();

    for address in addresses.into_iter().take(limits::ADDRESSES_MAX) {
        let connection = match gossip.peers.endpoint().connect(address, &Expect::Node(gossip.name.clone()), 1).await {
            Ok(connection) => connection,
            Err(error) => {
                reason = error.to_string();
                continue;
            }
        };

        let hello = Request::Gossip(GossipRequest::Hello(Box::new(gossip.hello(false))));
        let response = connection.request(REQUEST_TIMEOUT, |frame| Traced::untraced(hello).append_to(frame)).await;
        connection.close();
        match Reply::decode(&response.map_err(|error| error.to_string())?) {
            Ok(Reply::Gossip(GossipReply::Hello(hello))) => {
                return Ok(hello.cluster == gossip.cluster && hello.process_id != gossip.process_id.0);
            }
            Ok(_) => reason = "unexpected response to a handshake".to_owned(),
            Err(error) => reason = error.to_string(),
        }
    }
    Err(reason)
}
