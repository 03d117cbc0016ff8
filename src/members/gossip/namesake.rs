//! Whether another process runs under this node's name: looked for before this one tells anybody that it is there.
//!
//! The other members know where the one of this name was last. If somebody answers there who has run for longer, that
//! one is the member, whatever either clock says, and this process ends without having taken anything from it. If
//! nobody answers, it may be that only this process cannot reach it: then the others go on hearing from it. Two that
//! begin while the cluster is split find out by their records, later: see [`crate::swim`].

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::limits;
use crate::members::gossip::{Gossip, OwnState};
use crate::members::peers::CallOptions;
use crate::members::peers::encode;
use crate::net::{Expect, link};
use crate::wire::blob;
use crate::wire::gossip::MemberState;
use crate::wire::rpc::{Reply, Request, Traced};

/// How long members are waited for that are not connected yet.
const CONNECTING: Duration = Duration::from_millis(300);
/// Pause between looks whether one is.
const LOOK: Duration = Duration::from_millis(5);
/// Longest wait for an answer.
const PATIENCE: Duration = Duration::from_secs(1);
/// By then the others have missed a process that has ended, on far links, too.
const MISSED: Duration = Duration::from_secs(20);
/// Pause between questions whether they have.
const ASK: Duration = Duration::from_millis(250);

/// Where a process answers that was there first, if one does; `quic` is where this one is reached.
pub(super) async fn find(own: &dyn OwnState, gossip: &Gossip, quic: &str) -> Option<String> {
    let known = last_address(gossip).await.filter(|known| known != quic)?;
    let why = match timeout(PATIENCE, uptime(gossip, &known)).await {
        // Under another address it may be this very process.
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

/// Whether another member still hears from a process of this name at an address.
async fn is_heard(gossip: &Gossip, address: &str) -> bool {
    let Some(Reply::Members(report)) = ask_any_member(gossip, &Request::Members).await else { return false };
    let member = report.members.iter().find(|member| member.name == gossip.name);
    member.is_some_and(|member| member.quic == address && member.state == MemberState::Alive)
}

/// Where the first of the members to answer takes this node to be.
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

/// What the first of the connected members says that can answer.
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

/// For how long the process of this name has run that answers at an address.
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
