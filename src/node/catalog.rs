//! Serves the requests that inspect and change the catalog, and enforces its revocations.

use std::sync::Arc;

use dynamomini_model::types::ConflictPolicy;
use dynamomini_ownership::discard;
use dynamomini_placement::catalog::CatalogChange;
use dynamomini_placement::redis_databases::RedisDatabases;
use dynamomini_transport::Identity;
use dynamomini_wire::catalog::{CatalogReply, CatalogRequest, NamespacesReport};
use dynamomini_wire::error::ServeError;
use tokio::time::Instant;

use crate::conversion;
use crate::core::Core;

/// Handles a catalog request. The caller must already have authorized it.
pub(super) async fn serve(
    core: &Arc<Core>,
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
            // A backup from a host whose clock is ahead must not put off the next one.
            if let CatalogChange::Backup(backup) = &mut change {
                backup.started_ms = backup.started_ms.min(core.env.wall_ms());
            }
            if let CatalogChange::AlterNamespace { namespace, settings } = &change {
                if settings.atomic == Some(true) {
                    conversion::check_keys(core.clone(), namespace.clone(), settings.force, deadline).await?;
                }
                if settings.conflict == Some(ConflictPolicy::LastWriteWins) && !settings.force {
                    conversion::check_last_write_wins(core, namespace, deadline).await?;
                }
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

/// Applies the Redis mapping of the current catalog, and of every later one.
pub(super) fn follow_redis_mapping(core: &Core) {
    let mapping = core.repairer.redis_mapping().clone();
    core.views.on_catalog(move |catalog| mapping.set_replacement(catalog.choices.redis_mapping));
}

fn namespaces(core: &Core) -> NamespacesReport {
    let view = core.view();
    let deleting = discard::pending(&core.rebalancer, view.catalog());
    let mut report = NamespacesReport::new(&view, |keyspace| core.replica.usage().estimate(keyspace), deleting);
    let mapping = core.repairer.redis_mapping().get();
    let configured = core.redis_databases.get().cloned().unwrap_or_default();
    report.lacks_redis_mapping = mapping.is_none() && configured.is_empty();
    report.redis_databases = RedisDatabases { configured, mapping: mapping.unwrap_or_default() };
    report
}
