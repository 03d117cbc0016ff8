//! Handlers for the gossip and keyring requests that arrive over QUIC connections.

use std::time::Duration;

use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{NodeId, NodeName};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::gossip::{GossipReply, GossipRequest, KeyringCommand, KeysReport};
use futures_util::{StreamExt, stream};

use crate::limits;
use crate::members::gossip::Gossip;
use crate::members::gossip::command::DriverCommand;
use crate::seal::{KeyId, KeyringError};

/// Timeout for sending the keyring to a member.
const DISTRIBUTE_TIMEOUT: Duration = Duration::from_secs(3);

/// Handles a gossip request from another node.
pub async fn serve(gossip: &Gossip, from: &NodeName, request: GossipRequest) -> Result<GossipReply, ServeError> {
    let node = ClusterHash::node_id(from);
    let unavailable = || ServeError::Unavailable("gossip is not responding".into());

    match request {
        GossipRequest::Ping(bytes) => {
            let response = gossip.call(|reply| DriverCommand::HandlePing(bytes.0, reply)).await.flatten();
            Ok(GossipReply::Pong(Blob(response.ok_or_else(unavailable)?.into())))
        }
        GossipRequest::Sync(bytes) => {
            let response = gossip.call(|reply| DriverCommand::HandleSync(node, bytes.0, reply)).await.flatten();
            Ok(GossipReply::Sync(Blob(response.ok_or_else(unavailable)?.into())))
        }
        GossipRequest::Hello(hello) => {
            gossip.handle_hello(from, node, &hello).map(|hello| GossipReply::Hello(Box::new(hello)))
        }
    }
}

/// Executes an administrator's keyring command, and distributes the resulting keyring.
pub async fn keys(gossip: &Gossip, command: KeyringCommand) -> Result<KeysReport, ServeError> {
    let invalid = |error: KeyringError| ServeError::Invalid(error.to_string());
    let subject = match command {
        KeyringCommand::List => None,
        KeyringCommand::Add => Some(gossip.keys.generate(&gossip.env).map_err(invalid)?),
        KeyringCommand::Use { id, force } => {
            let id = KeyId(id);
            if gossip.keys.ring().key(id).is_none() {
                // The key is not usable. Call `use_key` only to get its error, which says whether the key is unknown or
                // was removed.
                gossip.keys.change(|ring| ring.use_key(id)).map_err(invalid)?;
            }

            let (_, missed) = distribute_keyring(gossip).await;
            if !missed.is_empty() && !force {
                return Err(ServeError::Invalid(undistributed_key_message(&missed)));
            }
            gossip.keys.change(|ring| ring.use_key(id)).map_err(invalid)?;
            Some(id)
        }
        KeyringCommand::Remove { id } => {
            let id = KeyId(id);
            gossip.keys.change(|ring| ring.remove(id)).map_err(invalid)?;
            Some(id)
        }
    };

    gossip.keys.save(&gossip.env).await;
    gossip.try_send_command(DriverCommand::KeysChanged);
    let (agree, missed) = distribute_keyring(gossip).await;
    let active_key = gossip.call(DriverCommand::ActiveKey).await.flatten();
    Ok(KeysReport { keys: gossip.keys.report(active_key), subject: subject.map(|id| id.0), agree, missed })
}

fn undistributed_key_message(missed: &[NodeName]) -> String {
    let names: Vec<&str> = missed.iter().map(NodeName::as_str).collect();
    format!(
        "failed to send the key to these live members: {}. They would be unable to decrypt gossip; retry when they \
         are reachable, or use --force",
        names.join(", ")
    )
}

/// Sends the keyring to all reachable members. Returns two lists. The first holds the local node and every member that
/// confirmed having the same keyring. The second holds the remaining reachable members.
async fn distribute_keyring(gossip: &Gossip) -> (Vec<NodeName>, Vec<NodeName>) {
    let reachable: Vec<NodeId> = gossip.peers.in_contact();
    let digest = gossip.keys.digest();

    let handshakes = reachable.into_iter().map(|node| async move {
        let request = gossip.handshake_with(node, false);
        let responded = tokio::time::timeout(DISTRIBUTE_TIMEOUT, request).await.is_ok_and(|responded| responded);
        let latest = gossip.handshakes.lock();
        let agrees = responded
            && latest.get(&node).is_some_and(|handshake| handshake.sent_digest == digest && handshake.digest == digest);
        drop(latest);
        (gossip.views.name_of(node), agrees)
    });

    let outcomes: Vec<(NodeName, bool)> =
        stream::iter(handshakes).buffered(limits::GOSSIP_HANDSHAKES_MAX).collect().await;
    let (mut agree, missed): (Vec<_>, Vec<_>) = outcomes.into_iter().partition(|(_, agrees)| *agrees);
    agree.push((gossip.name.clone(), true));

    let names = |list: Vec<(NodeName, bool)>| {
        let mut names: Vec<NodeName> = list.into_iter().map(|(name, _)| name).collect();
        names.sort();
        names
    };
    (names(agree), names(missed))
}
