//! Authorizes requests by the caller's certificate. The network layer has already authenticated the caller.

use std::collections::BTreeSet;

use dynamomini_handles::NodeHandles;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{Namespace, NodeName};
use dynamomini_transport::release::{Release, too_old_message};
use dynamomini_transport::{Identity, Permission};
use dynamomini_wire::consensus::Submission;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::layout::{LayoutRequest, Update};
use dynamomini_wire::properties::{Callers, GROUPS_PROTOCOL};
use dynamomini_wire::rpc::Request;
use dynamomini_wire::transact::TransactRequest;

/// Rejects a request that the caller's certificate does not allow.
pub(crate) fn check(base: &NodeHandles, from: &Identity, request: &Request) -> Result<(), ServeError> {
    if matches!(request, Request::Log(_)) && !matches!(from, Identity::Admin(_)) {
        let text = format!(
            "changing the log filters requires an administrator certificate, but {} is a {}",
            from.name(),
            from.role()
        );
        return Err(ServeError::Forbidden(text));
    }

    let (name, grants) = match from {
        // A node that gossips or requests the cluster view is not necessarily a known member yet, so membership is not
        // required here. The request handler checks that the node belongs to this cluster.
        Identity::Node(_) if matches!(request, Request::Gossip(_) | Request::View | Request::Clock) => return Ok(()),
        // A joining node checks that it fits before gossip has introduced it to every member.
        Identity::Node(_) if matches!(request, Request::Layout(LayoutRequest::Capacity)) => return Ok(()),
        // A joining node needs the catalog before it is a member. Any node may therefore fetch the layout and the
        // catalog, but only a member may send a layout or catalog to this node.
        Identity::Node(_)
            if matches!(request, Request::Layout(LayoutRequest::Sync(Update { layout: None, catalog: None, .. }))) =>
        {
            return Ok(());
        }
        Identity::Node(name) => return check_member(base, name),
        Identity::Admin(name) => (name, None),
        Identity::Client { name, grants } => (name, Some(grants)),
    };

    let require = |permission: Permission, namespace: &Namespace, key: &[u8]| match grants {
        Some(grants) if !grants.allows(permission, namespace, key) => {
            Err(ServeError::Forbidden(grants.denial_message(name, permission, namespace)))
        }
        _ => Ok(()),
    };
    let require_scan = |namespace: &Namespace, prefix: &[u8]| match grants {
        Some(grants) if !grants.allows_scan(namespace, prefix) => {
            Err(ServeError::Forbidden(grants.denial_message(name, Permission::Scan, namespace)))
        }
        _ => Ok(()),
    };
    let forbidden = |role: &str| Err(ServeError::Forbidden(format!("{name} is not {role}")));

    if let Some(put) = request.as_write() {
        return put.items.iter().try_for_each(|item| {
            let permission = if item.value.is_some() { Permission::Put } else { Permission::Delete };
            require(permission, &put.namespace, &item.key)
        });
    }
    match (request.properties().callers, request) {
        (Callers::All, _) => Ok(()),
        (Callers::Granted, Request::Get(get)) => {
            get.keys.iter().try_for_each(|key| require(Permission::Get, &get.namespace, key))
        }
        (Callers::Granted, Request::Transact(request)) => {
            permissions_of(request).try_for_each(|(permission, key)| require(permission, &request.namespace, key))
        }
        (Callers::Granted, Request::Modify(request)) => {
            require(Permission::Get, &request.namespace, &request.key)?;
            require(Permission::Put, &request.namespace, &request.key)
        }
        (Callers::Granted, Request::DirectGet(get)) => require(Permission::Get, &get.namespace, &get.key),
        (Callers::Granted, Request::Duplicates(get)) => require(Permission::Get, &get.namespace, &get.key),
        (Callers::Granted, Request::Scan(scan)) => require_scan(&scan.namespace, &scan.prefix),
        (Callers::Granted, Request::Range(range)) => require_scan(&range.namespace, range.keys.common_prefix()),
        (Callers::Granted, Request::Count(count)) => require_scan(&count.namespace, &[]),
        (Callers::Granted, Request::Changes(changes)) => require_scan(&changes.namespace, &changes.prefix),
        (Callers::Granted, Request::SharedPoll(poll)) => {
            poll.prefixes.iter().try_for_each(|prefix| require_scan(&poll.namespace, prefix))
        }
        (Callers::Granted | Callers::Admins, _) if grants.is_none() => Ok(()),
        (Callers::Granted | Callers::Admins, _) => forbidden("an administrator"),
        (Callers::Members, _) => forbidden("a node of the cluster"),
    }
}

/// Iterates over the permissions that a transaction needs. As in a single write, the grant to change a key also covers a
/// condition on it.
fn permissions_of(request: &TransactRequest) -> impl Iterator<Item = (Permission, &[u8])> {
    let changes = request.changes().iter().map(|change| {
        let permission = if change.value.is_some() { Permission::Put } else { Permission::Delete };
        (permission, &change.key[..])
    });
    let changed: BTreeSet<&[u8]> = changes.clone().map(|(_, key)| key).collect();
    let checked =
        request.conditions.iter().map(|condition| &condition.key[..]).filter(move |key| !changed.contains(key));
    let read = request.reads().iter().map(|key| &key[..]);
    changes.chain(checked.chain(read).map(|key| (Permission::Get, key)))
}

/// Rejects a command if the Redis client that sent it may not read the key. Any further permissions depend on what the
/// command does, and the Redis interpreter checks them. QUIC clients may not submit encoded commands, because they
/// could bypass the interpreter's check.
pub(crate) fn check_command(from: &Identity, submission: &Submission) -> Result<(), ServeError> {
    match from {
        Identity::Client { name, grants }
            if !grants.allows(Permission::Get, &submission.namespace, &submission.key) =>
        {
            Err(ServeError::Forbidden(grants.denial_message(name, Permission::Get, &submission.namespace)))
        }
        _ => Ok(()),
    }
}

/// Rejects a request of a node whose release is too old, or is not known yet. A new node fetches the cluster view before
/// its release can be checked, and may then perform a gossip handshake with its seeds.
pub(crate) fn check_release(name: &NodeName, release: Release, request: &Request) -> Result<(), ServeError> {
    match (release, request) {
        (Release::Supported, _) | (_, Request::View) | (Release::Unknown, Request::Gossip(_)) => Ok(()),
        (Release::TooOld, _) => Err(ServeError::Forbidden(too_old_message(name))),
        // The command line may use the certificate of a node.
        (Release::Unknown, _) if request.properties().callers != Callers::Members => Ok(()),
        (Release::Unknown, _) => {
            Err(ServeError::Unavailable(format!("the release of node {name} has not been checked yet").into()))
        }
    }
}

/// Rejects a node of 0.5.0 while the cluster uses a feature with which that release cannot run.
pub(crate) fn check_features(base: &NodeHandles, name: &NodeName, protocol: u8) -> Result<(), ServeError> {
    if protocol >= GROUPS_PROTOCOL {
        return Ok(());
    }
    match base.views.catalog().feature_of_0_6() {
        Some(feature) => Err(ServeError::Forbidden(format!(
            "node {name} is too old to run in this cluster, because {feature}; upgrade it to 0.6.0"
        ))),
        None => Ok(()),
    }
}

/// Rejects a node that is not a member.
///
/// The error is retryable, because membership changes take time to spread and another node may accept the request.
fn check_member(base: &NodeHandles, name: &NodeName) -> Result<(), ServeError> {
    let node = ClusterHash::node_id(name);
    if base.peers.knows(node) || base.view().members().contains_key(&node) {
        return Ok(());
    }
    let cluster = base.view().info().cluster.clone();
    Err(ServeError::Unavailable(format!("node {name} is not a member of cluster {cluster}").into()))
}

#[cfg(test)]
mod tests {
    use dynamomini_wire::blob::Blob;
    use dynamomini_wire::gossip::GossipRequest;

    use super::*;

    #[test]
    fn replica_requests_need_a_supported_release() {
        let name = "n2".parse().unwrap();
        let gossip = Request::Gossip(GossipRequest::Ping(Blob::copy(b"")));
        for (request, expected) in [
            (Request::View, [true, true, true]),
            (gossip, [true, true, false]),
            (Request::Status, [true, true, false]),
            (Request::Apply(Vec::new()), [true, false, false]),
        ] {
            let releases = [Release::Supported, Release::Unknown, Release::TooOld];
            let served = releases.map(|release| check_release(&name, release, &request).is_ok());
            assert_eq!(served, expected, "{request:?}");
        }
    }
}
