//! Serves the requests that inspect and change the catalog.

use tokio::time::Instant;

use crate::model::types::{Copies, Namespace, NamespacePolicy};
use crate::node::core::Core;
use crate::replication::transfer::discard;
use crate::wire::catalog::{CatalogReply, CatalogRequest, NamespaceInfo, NamespacesReport};
use crate::wire::rpc::ServeError;

/// Handles a catalog request. The caller must already have authorized it.
pub(super) async fn serve(core: &Core, request: CatalogRequest, deadline: Instant) -> Result<CatalogReply, ServeError> {
    Ok(match request {
        CatalogRequest::Namespaces => CatalogReply::Namespaces(namespaces(core)),
        CatalogRequest::Show => CatalogReply::Show(core.views.catalog()),
        CatalogRequest::Change(change) => {
            let outcome = core.rebalancer.change_catalog(&change, deadline).await?;
            outcome.map_or_else(CatalogReply::Impossible, CatalogReply::Changed)
        }
    })
}

fn namespaces(core: &Core) -> NamespacesReport {
    let view = core.view();
    let catalog = view.catalog();
    let describe = |(name, policy): &(Namespace, NamespacePolicy)| {
        let copies = view.copies(name).unwrap_or(Copies::settled(policy.n));
        NamespaceInfo {
            name: name.clone(),
            policy: policy.with_copies(copies.next),
            copies,
            rate_limit: catalog.rate_limit(name),
            is_in_catalog: catalog.namespaces.contains_key(name),
            keyspace: catalog.keyspace(name),
        }
    };

    NamespacesReport {
        node: view.info().node.clone(),
        version: catalog.version,
        namespaces: view.info().namespaces.iter().map(describe).collect(),
        deleting: discard::pending(&core.rebalancer, catalog),
    }
}
