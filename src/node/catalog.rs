//! Serves the requests that inspect and change the catalog, and enforces its revocations.

use std::sync::Arc;

use tokio::time::Instant;

use crate::model::types::{Namespace, NamespacePolicy};
use crate::net::Identity;
use crate::node::core::Core;
use crate::placement::catalog::CatalogChange;
use crate::replication::transfer::discard;
use crate::wire::catalog::{CatalogReply, CatalogRequest, NamespaceInfo, NamespacesReport};
use crate::wire::error::ServeError;

/// Handles a catalog request. The caller must already have authorized it.
pub(super) async fn serve(
    core: &Core,
    from: &Identity,
    request: CatalogRequest,
    deadline: Instant,
) -> Result<CatalogReply, ServeError> {
    Ok(match request {
        CatalogRequest::Namespaces => CatalogReply::Namespaces(namespaces(core)),
        CatalogRequest::Show => CatalogReply::Show(core.views.catalog()),
        CatalogRequest::Change(mut change) => {
            if let CatalogChange::Revocation(revocation) = &mut change {
                revocation.attribute(from.name(), core.env.wall_ms());
            }
            let outcome = core.rebalancer.change_catalog(&change, deadline).await?;
            outcome.map_or_else(CatalogReply::Impossible, CatalogReply::Changed)
        }
    })
}

/// Enforces the revocations in the current catalog, and registers a callback that does the same for every later
/// catalog.
pub(super) fn enforce_revocations(core: &Core) {
    let trust = core.peers.endpoint().trust().clone();
    // Use a weak reference to avoid a cycle: gossip owns the views, and the views own this callback.
    let gossip = Arc::downgrade(&core.gossip);
    core.views.on_catalog(move |catalog| {
        // The order matters. Disconnect revoked nodes first, and only then move to the new gossip key, so that a
        // revoked node cannot obtain the new key from this node.
        trust.set_revoked_keys(catalog.revocations.keys.keys().copied().collect());
        if let Some(gossip) = gossip.upgrade() {
            gossip.set_key_epoch(catalog.revocations.gossip_epoch);
        }
    });
}

fn namespaces(core: &Core) -> NamespacesReport {
    let view = core.view();
    let catalog = view.catalog();
    let describe = |(name, policy): &(Namespace, NamespacePolicy)| {
        let copies = view.layout().copies(name, policy.n);
        let (policy, is_atomic) = (policy.with_copies(copies.next), view.is_atomic(name));
        NamespaceInfo {
            name: name.clone(),
            is_atomic,
            policy: if is_atomic { policy.as_atomic() } else { policy.clone() },
            copies,
            site_copies: view.layout().last_placement().site_copies(name, policy.n).overrides,
            rate_limit: catalog.rate_limit(name),
            is_in_catalog: catalog.namespaces.contains_key(name),
            keyspace: catalog.keyspace(name),
            quota: catalog.quota(name),
            usage: core.replica.usage().estimate(&catalog.keyspace(name)),
        }
    };

    NamespacesReport {
        node: view.info().node.clone(),
        version: catalog.version,
        namespaces: view.info().namespaces.iter().map(describe).collect(),
        deleting: discard::pending(&core.rebalancer, catalog),
    }
}
