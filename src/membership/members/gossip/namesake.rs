//! Detects another process that is running under this node's name, before the node announces itself.
//!
//! 1. Request the last known address for this name from a peer. There is no conflict if it is the local address.
//! 2. Connect to that address. If the process there has a longer uptime, it is the legitimate member, regardless of
//!    wall clocks. The local process then exits without having displaced it.
//! 3. If nothing responds, the other process may be unreachable only from here. Poll the peers until they stop
//!    reporting it as alive, and treat it as a conflict if they never do.
//!
//! Two processes that start during a network partition detect the conflict later, from each other's records. See
//! [`crate::membership::swim`].

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::common::limits;
use crate::membership::members::gossip::{Gossip, OwnState};
use crate::membership::members::peers::{CallOptions, encode};
use crate::net::{Expect, link};
use crate::wire::blob;
use crate::wire::gossip::MemberState;
use crate::wire::rpc::{Reply, Request, Traced};

/// Time to wait for the first connections to peers.
const CONNECTING: Duration = Duration::from_millis(300);
/// Polling interval while waiting for those connections.
const LOOK: Duration = Duration::from_millis(5);
/// Request timeout.
const PATIENCE: Duration = Duration::from_secs(1);
/// Time within which peers detect that a process has exited, even over WAN links.
const MISSED: Duration = Duration::from_secs(20);
/// Polling interval while waiting for peers to detect that exit.
const ASK: Duration = Duration::from_millis(250);

/// Returns the address of an older process with this node's name, if there is one. `quic` is the local address.
pub(super) async fn find(own: &dyn OwnState, gossip: &Gossip, quic: &str) -> Option<String> {
    let known = last_address(gossip).await.filter(|known| known != quic)?;
    let why = match timeout(PATIENCE, uptime(gossip, &known)).await {
        // The address may be an alias of the local process, so the other uptime must be clearly longer.
        Ok(Ok(uptime)) => return (uptime > own.uptime() + PATIENCE).then_some(known),
        Ok(Err(why)) => why,
        Err(_) => "no answer".to_owned(),
    };
    tracing::debug!(address = known, why, "nobody answers where this node was last");

    let began = Instant::now();
    while is_heard(gossip, &known).await {
        if began.elapsed() >= MISSED {
            return Some(known);
        }
        sleep(ASK).await;
    }
    None
}

/// Returns whether a peer reports a member with this node's name as alive at `address`.
async fn is_heard(gossip: &Gossip, address: &str) -> bool {
    let Some(Reply::Members(report)) = ask_any_member(gossip, &Request::Members).await else { return false };
    let member = report.members.iter().find(|member| member.name == gossip.name);
    member.is_some_and(|member| member.quic == address && member.state == MemberState::Alive)
}

/// Returns this node's address according to the first peer that responds.
async fn last_address(gossip: &Gossip) -> Option<String> {
    let began = Instant::now();
    loop {
        if let Some(Reply::View(info)) = ask_any_member(gossip, &Request::View).await {
            return info.members.into_iter().find(|member| member.name == gossip.name).map(|member| member.quic);
        }
        if !gossip.peers.is_connecting() || began.elapsed() >= CONNECTING {
            return None;
        }
        sleep(LOOK).await;
    }
}

/// Sends a request to each connected peer in turn, and returns the first successful reply.
async fn ask_any_member(gossip: &Gossip, request: &Request) -> Option<Reply> {
    for peer in gossip.peers.linked() {
        let answer = gossip.peers.request(peer, request.clone(), CallOptions::itself(PATIENCE)).await;
        if let Ok(reply) = answer
            && !matches!(reply, Reply::Error(_))
        {
            return Some(reply);
        }
    }
    None
}

/// Returns the uptime of the process with this node's name at `address`.
async fn uptime(gossip: &Gossip, address: &str) -> Result<Duration, String> {
    let found = link::resolve(address).await.map_err(|error| error.to_string())?;
    let mut why = "its name stands for no address".to_owned();

    for address in found.into_iter().take(limits::ADDRESSES_MAX) {
        let connection = match gossip.peers.endpoint().connect(address, &Expect::Node(gossip.name.clone()), 1).await {
            Ok(connection) => connection,
            Err(error) => {
                why = error.to_string();
                continue;
            }
        };

        let answer = connection.request(PATIENCE, |frame| encode(&Traced::untraced(Request::Status), frame)).await;
        connection.close();
        match blob::decode(&answer.map_err(|error| error.to_string())?) {
            Ok(Reply::Status(status)) => return Ok(Duration::from_secs(status.uptime_s)),
            Ok(_) => why = "it does not say how it is".to_owned(),
            Err(error) => why = error.to_string(),
        }
    }
    Err(why)
}
