//! What a peer may ask, by its certificate. Who it is, the network has found out; what it asks for is not carried out
//! here.

use crate::model::hash::ClusterHash;
use crate::model::types::{Namespace, NodeName};
use crate::net::{Identity, Permission};
use crate::replication::base::Base;
use crate::wire::consensus::Submission;
use crate::wire::properties::Callers;
use crate::wire::rpc::{Request, ServeError};

/// Refuses what the certificate does not allow.
pub(crate) fn check(base: &Base, from: &Identity, request: &Request) -> Result<(), ServeError> {
    if matches!(request, Request::Log(_)) && !matches!(from, Identity::Admin(_)) {
        let text =
            format!("the log is changed with an administrator's certificate, and {} is a {}", from.name(), from.role());
        return Err(ServeError::Forbidden(text));
    }

    let (name, grants) = match from {
        // Whoever gossips, or asks what the cluster is, need not be known as a member yet; its cluster is looked at
        // there.
        Identity::Node(_) if matches!(request, Request::Gossip(_) | Request::View) => return Ok(()),
        Identity::Node(name) => return check_member(base, name),
        Identity::Admin(name) => (name, None),
        Identity::Client { name, grants } => (name, Some(grants)),
    };

    let allow = |verb: Permission, namespace: &Namespace, key: &[u8]| match grants {
        Some(grants) if !grants.allows(verb, namespace, key) => {
            Err(ServeError::Forbidden(grants.denial_message(name, verb, namespace)))
        }
        _ => Ok(()),
    };
    let allow_scan = |namespace: &Namespace, prefix: &[u8]| match grants {
        Some(grants) if !grants.allows_scan(namespace, prefix) => {
            Err(ServeError::Forbidden(grants.denial_message(name, Permission::Scan, namespace)))
        }
        _ => Ok(()),
    };
    let refused = |what: &str| Err(ServeError::Forbidden(format!("{name} is not {what}")));

    if let Some(put) = request.as_write() {
        return put.items.iter().try_for_each(|item| {
            let verb = if item.value.is_some() { Permission::Put } else { Permission::Delete };
            allow(verb, &put.namespace, &item.key)
        });
    }
    match (request.properties().callers, request) {
        (Callers::All, _) => Ok(()),
        (Callers::Granted, Request::Get(get)) => {
            get.keys.iter().try_for_each(|key| allow(Permission::Get, &get.namespace, key))
        }
        (Callers::Granted, Request::Scan(scan)) => allow_scan(&scan.namespace, &scan.prefix),
        (Callers::Granted, Request::Changes(changes)) => allow_scan(&changes.namespace, &changes.prefix),
        (Callers::Granted | Callers::Admins, _) if grants.is_none() => Ok(()),
        (Callers::Granted | Callers::Admins, _) => refused("an administrator"),
        (Callers::Members, _) => refused("a node of the cluster"),
    }
}

/// Refuses a command of a listener's client that may not read the key. The interpreter checks the grants that depend on
/// the command's effect, which is why clients cannot submit commands over the network.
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

/// Refuses a node that is no member: it may ask for nothing that members ask each other for.
///
/// Members come and go, and not everybody hears of it at once: whoever asked such a node is to ask another one.
fn check_member(base: &Base, name: &NodeName) -> Result<(), ServeError> {
    let node = ClusterHash::node_id(name);
    if base.peers.knows(node) || base.view().members().contains_key(&node) {
        return Ok(());
    }
    let cluster = base.view().info().cluster.clone();
    Err(ServeError::Unavailable(format!("node {name} is not a member of cluster {cluster}")))
}
