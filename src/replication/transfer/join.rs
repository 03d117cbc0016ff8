//! Requests a share of the data for a node that is not yet in the layout.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::common::env::{Backoff, pause, track};
use crate::model::types::{Site, Zone};
use crate::placement::layout::Change;
use crate::replication::transfer::{Rebalancer, propose};

/// The initial and maximum backoff between attempts.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));
/// The timeout of one join attempt, which needs the approval of a majority of the voters.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The role that a node requests when it joins.
#[derive(Debug, Clone)]
pub struct JoinRole {
    /// The advertised host and port of the node's data plane.
    pub quic: String,
    /// The node's failure zone.
    pub zone: Zone,
    /// Whether the operator has set the site. If not, the node does not create the default site.
    pub is_site_set: bool,
    /// The node's relative weight.
    pub weight: u32,
}

/// Retries the join until this node is in the layout. A former member does not rejoin, because it was removed on
/// purpose. A node that names no site does not create one by accident.
pub(super) async fn run(rebalancer: Arc<Rebalancer>, JoinRole { quic, zone, is_site_set, weight }: JoinRole) {
    let (name, site) = (rebalancer.own_name(), zone.site());
    let change = Change::Join { name: name.clone(), quic, zone, weight };
    let mut backoff = Backoff::new(BACKOFF.0, BACKOFF.1);
    let mut rng = rebalancer.env.rng("ownership/join");

    loop {
        if rebalancer.view().layout().members().contains_key(&name) {
            return;
        }
        if rebalancer.ownership.state().was_member {
            tracing::warn!(
                "this node was removed from the layout and will not rejoin automatically; to add it again, run \
                 `dynamomini cluster join {name}`"
            );
            return;
        }

        let sites = rebalancer.view().layout().current.sites();
        if !is_site_set && !sites.is_empty() && !sites.contains_key(&site) {
            let sites: Vec<&str> = sites.keys().map(Site::as_str).collect();
            tracing::error!(
                sites = sites.join(", "),
                "node.site is not set, but all members are in named sites; this node will not join until node.site is set"
            );
            return;
        }

        let joined = propose::join(&rebalancer, &change, Instant::now() + JOIN_TIMEOUT).await;
        track("join the layout", "", &joined);
        match joined {
            Ok(layout) => {
                return tracing::info!(
                    version = layout.version,
                    "join accepted; this node will receive its share of the data"
                );
            }
            Err(error) => tracing::info!(%error, "failed to join the layout; will retry"),
        }
        pause(backoff.next(&mut rng)).await;
    }
}
