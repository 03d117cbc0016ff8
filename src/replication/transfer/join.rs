//! Requests a share of the data for a node that is not yet in the layout.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::common::env::{Backoff, pause};
use crate::model::types::Zone;
use crate::placement::layout::Change;
use crate::replication::transfer::{Mover, propose};

/// The initial and maximum backoff between attempts.
const PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));
/// The timeout for one attempt to get the join agreed.
const PATIENCE: Duration = Duration::from_secs(10);

/// The role that a node requests when it joins.
#[derive(Debug, Clone)]
pub struct Joining {
    /// The advertised host and port of the node's data plane.
    pub quic: String,
    /// The node's failure zone.
    pub zone: Zone,
    /// The node's relative weight.
    pub weight: u32,
}

/// Retries the join until this node is in the layout. A former member does not rejoin, because it was removed on
/// purpose.
pub(super) async fn run(mover: Arc<Mover>, Joining { quic, zone, weight }: Joining) {
    let name = mover.own_name();
    let order = Change::Join { name: name.clone(), quic, zone, weight };
    let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
    let mut rng = mover.env.rng("ownership/join");

    loop {
        if mover.view().layout().members().contains_key(&name) {
            return;
        }
        if mover.ownership.state().was_member {
            tracing::warn!(
                "this node has no share of the data any more, and does not ask for one by itself: `dynamomini cluster join {name}`"
            );
            return;
        }

        match propose::join(&mover, &order, Instant::now() + PATIENCE).await {
            Ok(layout) => return tracing::info!(version = layout.version, "this node is to get its share of the data"),
            Err(error) => tracing::info!(%error, "this node has no share of the data yet; it asks again"),
        }
        pause(backoff.next(&mut rng)).await;
    }
}
