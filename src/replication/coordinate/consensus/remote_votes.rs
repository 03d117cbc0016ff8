//! Requests the votes of the owners in another site through a [relay](crate::replication::coordinate::relay).

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::oneshot;
use tracing::Instrument;

use crate::membership::members::peers::{PeerError, empty_response};
use crate::model::types::{NodeId, Site};
use crate::replication::coordinate::Coordinator;
use crate::replication::coordinate::consensus::votes::Tally;
use crate::replication::coordinate::relay::SiteDelivery;
use crate::replication::replica::in_flight::WorkGuard;
use crate::replication::replica::stopped_midway;
use crate::wire::consensus::Vote;
use crate::wire::relay::Receipt;

/// Sends a proposal to a site, and adds the votes of the reachable owners to `tally`.
pub(super) fn request(
    coordinator: &Arc<Coordinator>,
    site: &Site,
    delivery: SiteDelivery,
    work: WorkGuard,
    tally: &mut Tally,
) {
    let mut senders = BTreeMap::new();
    for &owner in &delivery.reachable {
        let (sender, vote) = oneshot::channel();
        senders.insert(owner, sender);
        tally.responses.add(owner, async { vote.await.map_err(|_| stopped_midway())? });
    }
    tally.is_relayed |= !senders.is_empty();

    let urgency = Arc::downgrade(tally.urgency.get_or_insert_default());
    let report = move |owner: NodeId, receipt: Result<Receipt, PeerError>| {
        let vote = receipt.and_then(|receipt| match receipt {
            Receipt::Stored(_) => Ok(Vote::Accepted),
            Receipt::Rejected(ballot) => Ok(Vote::Rejected(ballot)),
            Receipt::StoredByFallback => Err(empty_response()),
        });
        // The receiver is gone if the round has ended.
        drop(senders.remove(&owner).map(|sender| sender.send(vote)));
    };

    let replicator = coordinator.replicator.clone();
    let transit = replicator.transit.begin(site, delivery.item.payload.size(), true);
    let task = async move {
        replicator.relays.deliver(delivery, || urgency.strong_count() > 0, report).await;
        drop((transit, work));
    };
    coordinator.env.spawn("relay", task.in_current_span());
}
