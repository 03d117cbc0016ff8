//! Exchanges decided layouts and catalogs with peers.
//!
//! The versions of the layout and the catalog only increase, so a node adopts a peer's layout or catalog whenever it is
//! newer than the local one. A node does not adopt a peer's layout until it also has that peer's catalog. The layout
//! and the catalog are each sent only if the receiver lacks them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::track;
use dynamomini_membership::members::peers::{PeerError, unexpected};
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::NodeId;
use dynamomini_placement::layout::Report;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::layout::{LayoutReply, LayoutRequest, Update, Versions};
use dynamomini_wire::rpc::Reply;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout_at};

use crate::{Rebalancer, poll_interval, request_node, wait_for_change};

/// The timeout for one message of an exchange.
pub(super) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which the catalog is offered while some member may lack it.
const OFFER_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a voter that did not respond is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(20);

impl Rebalancer {
    /// Returns an update for a peer that has these versions. The update contains the local layout only if it is newer
    /// than the peer's. The same applies to the catalog.
    pub(super) fn update_for(&self, peer: Versions) -> Update {
        let view = self.view();
        let versions = Versions { layout: view.version(), catalog: view.catalog().version };
        Update {
            versions,
            layout: (versions.layout > peer.layout).then(|| Box::new(view.layout().clone())),
            catalog: (versions.catalog > peer.catalog).then(|| view.catalog().clone()),
        }
    }

    /// Adopts the newer parts of a peer's update.
    pub(super) async fn apply_update(&self, update: Update) -> Result<(), ServeError> {
        if update.catalog.is_none() && update.versions.catalog > self.views.catalog().version {
            // Ignore the update for now. The reply shows the peer that this node lacks the catalog, and the peer then
            // sends the layout and the catalog together.
            return Ok(());
        }
        self.adopt(update.layout.map(|layout| *layout), update.catalog).await
    }

    /// Adopts a peer's layout and catalog if they are newer, and returns the peer's versions.
    pub(super) async fn pull(&self, node: NodeId) -> Result<Versions, PeerError> {
        Ok(self.sync(node, Versions::LATEST, EXCHANGE_TIMEOUT).await?.0)
    }

    /// Brings a peer up to date, and returns its report.
    pub(super) async fn push(&self, node: NodeId, timeout: Duration) -> Result<Report, PeerError> {
        self.push_from(node, 0, timeout).await
    }

    /// Like [`Self::push`], for a peer that has reported layout version `adopted`. The layout is sent only if it is newer.
    pub(super) async fn push_from(&self, node: NodeId, adopted: u64, timeout: Duration) -> Result<Report, PeerError> {
        // The catalog is large and rarely changes, so it is sent only once the peer turns out to lack it.
        let catalog = self.views.catalog().version;
        match self.sync(node, Versions { layout: adopted, ..Versions::LATEST }, timeout).await? {
            (versions, _) if versions.catalog < catalog => Ok(self.sync(node, versions, timeout).await?.1),
            (_, report) => Ok(report),
        }
    }

    /// Assumes that the peer has the `assumed` versions, and sends it the local layout and catalog if they are newer.
    /// Then adopts any newer layout or catalog in the reply. Returns the peer's versions and report.
    async fn sync(&self, node: NodeId, assumed: Versions, timeout: Duration) -> Result<(Versions, Report), PeerError> {
        match request_node(&self.peers, node, LayoutRequest::Sync(self.update_for(assumed)), timeout).await? {
            LayoutReply::Synced { update, report } => {
                let versions = update.versions;
                self.apply_update(update).await?;
                self.record_catalog_of(node, versions.catalog);
                Ok((versions, report))
            }
            other => Err(unexpected(Reply::Layout(other))),
        }
    }

    fn record_catalog_of(&self, node: NodeId, version: u64) {
        if self.view().members().contains_key(&node) {
            let mut state = self.ownership.state();
            let known = state.member_catalogs.entry(node).or_default();
            *known = version.max(*known);
        }
    }

    /// Fetches the latest layout and catalog from a majority of the voters, so that this node has every change that a
    /// majority has adopted. Returns whether a majority responded in time.
    pub fn catch_up(&self, deadline: Instant) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let voters = || self.view().layout().voters().map(ClusterHash::node_id).collect::<BTreeSet<NodeId>>();
            let pull_until_done = async |node: NodeId| {
                while node != self.id && self.pull(node).await.is_err() {
                    sleep(RETRY_DELAY).await;
                }
            };

            let rounds = async {
                loop {
                    let asked = voters();
                    let mut pulls: FuturesUnordered<_> =
                        asked.iter().map(|node| Box::pin(pull_until_done(*node))).collect();
                    let mut responded = 0;
                    // A response may bring a newer layout with different voters. In that case, start over and ask a
                    // majority of the new voters.
                    while responded <= asked.len() / 2 && voters() == asked && pulls.next().await.is_some() {
                        responded += 1;
                    }
                    if voters() == asked {
                        return;
                    }
                }
            };
            timeout_at(deadline, rounds).await.is_ok()
        })
    }

    /// Fetches the layout and catalog from a peer that has sent a request with layout `version`. Does nothing if this
    /// node already has that version.
    pub fn learn_from(&self, node: NodeId, version: u64, deadline: Instant) -> BoxFuture<'_, Result<(), ServeError>> {
        Box::pin(async move {
            let learned = timeout_at(deadline, async {
                // Many requests notice a new version at once, and one exchange is enough for all of them.
                let _guard = self.ownership.learning.lock().await;
                if self.view().version() < version { self.pull(node).await.map(drop) } else { Ok(()) }
            });
            let reason = match learned.await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => error.reason.text,
                Err(_) => "timed out".to_owned(),
            };
            Err(ServeError::Unavailable(format!("failed to fetch layout version {version}: {reason}").into()))
        })
    }
}

/// Runs the loop that offers the catalog to every connected peer until that peer has it.
///
/// The proposer of a change sends the catalog to the members that it can reach. This loop reaches the remaining
/// members, such as those that were cut off by a network partition. It also takes over if the proposer crashes.
pub(super) async fn spread(rebalancer: Arc<Rebalancer>) {
    let rebalancer = &rebalancer;
    // The catalog version that each peer is known to have.
    let mut known: BTreeMap<NodeId, u64> = BTreeMap::new();
    loop {
        let view = rebalancer.view();
        let has_it = |node: NodeId| known.get(&node).copied().unwrap_or(0) >= view.catalog().version;
        if view.others().all(has_it) {
            wait_for_change(rebalancer, &view, poll_interval(rebalancer)).await;
        }
        let version = rebalancer.views.catalog().version;
        if version == 0 {
            continue;
        }

        // The delay also gives the proposer time to send the catalog first.
        rebalancer.env.tick(OFFER_INTERVAL).await;
        // A peer that reconnects may have lost its disk, so it is checked again.
        let linked = rebalancer.peers.linked();
        known.retain(|node, _| linked.binary_search(node).is_ok());
        let unchecked = linked.into_iter().filter(|node| known.get(node).is_none_or(|known| *known < version));
        let offers = join_all(unchecked.map(async |node| (node, offer(rebalancer, node, version).await))).await;

        for (node, outcome) in offers {
            track("send the catalog", node, &outcome);
            if outcome.is_ok() {
                known.insert(node, version);
            }
        }
    }
}

async fn offer(rebalancer: &Rebalancer, node: NodeId, version: u64) -> Result<(), PeerError> {
    if rebalancer.pull(node).await?.catalog < version {
        rebalancer.push(node, EXCHANGE_TIMEOUT).await?;
    }
    Ok(())
}
