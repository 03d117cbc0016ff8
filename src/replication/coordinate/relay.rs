//! Sends a record to the owners in another site, so that it normally crosses the link between the sites only once.
//!
//! The record goes to one owner, the *relay*, which [passes it on](super::pass_on) and returns the owners' receipts.
//! Another owner becomes the relay in these cases:
//!
//! | Situation | A request waits for the site | No request waits |
//! |---|---|---|
//! | The relay fails | Next owner | Next owner |
//! | The relay is slow | Next owner, in parallel | Keep waiting |
//! | Some receipts are missing | An owner without a receipt | Done: the relay delivers the record later |

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tracing::{Id, Span};

use crate::common::coverage::{self, Branch};
use crate::membership::members::peers::{CallOptions, PeerError, Peers, unexpected};
use crate::model::types::{NodeId, Site};
use crate::placement::view::ClusterView;
use crate::replication::base::NodeHandles;
use crate::replication::coordinate::outbox::{Outbox, OutboxItem, send_batch};
use crate::replication::replica::stopped_midway;
use crate::wire::relay::{Payload, Receipt, Receipts, RelayItem, RelayRequest};
use crate::wire::rpc::{Reply, Request};

/// The time that is allowed for each byte of a record before its relay counts as slow.
const BYTE_DELAY: Duration = Duration::from_micros(1);

/// Groups the owners in other sites by site, and keeps their order.
pub(super) fn by_site(view: &ClusterView, owners: impl IntoIterator<Item = NodeId>) -> BTreeMap<&Site, Vec<NodeId>> {
    let mut sites: BTreeMap<&Site, Vec<NodeId>> = BTreeMap::new();
    for (owner, site) in owners.into_iter().filter_map(|owner| Some((owner, view.remote_site(owner)?))) {
        let owners = sites.entry(site).or_default();
        if !owners.contains(&owner) {
            owners.push(owner);
        }
    }
    sites
}

/// A record for the owners in one other site.
pub(super) struct SiteDelivery {
    /// The record, and all owners in the site that need it.
    pub(super) item: RelayItem,
    /// The targets that are up, in order of preference. Each of them may become the relay.
    pub(super) reachable: Vec<NodeId>,
    pub(super) options: CallOptions,
}

/// Sends records to other sites.
pub(super) struct Relays {
    base: NodeHandles,
    /// The timeout for one relay's response.
    timeout: Duration,
    /// The time for which a relay waits for the other owners in its site.
    pub(super) grace: Duration,
    outbox: Arc<Outbox<OutgoingRelay>>,
}

impl Relays {
    pub(super) fn new(base: NodeHandles, timeout: Duration, grace: Duration) -> Self {
        Self { outbox: Outbox::new(base.peers.clone(), base.env.clone()), base, timeout, grace }
    }

    /// Delivers a record to a site, and calls `report` exactly once for each reachable owner. `is_awaited` returns
    /// whether a request is still waiting for receipts. Returns whether any relay has responded.
    pub(super) async fn deliver(
        &self,
        SiteDelivery { mut item, mut reachable, options }: SiteDelivery,
        is_awaited: impl Fn() -> bool,
        mut report: impl FnMut(NodeId, Result<Receipt, PeerError>),
    ) -> bool {
        reachable.sort_by_key(|owner| !self.base.peer(*owner).is_responsive());
        let mut untried: VecDeque<NodeId> = reachable.iter().copied().collect();
        let slow_after = self.slow_after(&reachable, item.payload.size());
        let mut calls = FuturesUnordered::new();
        let mut errors: BTreeMap<NodeId, String> = BTreeMap::new();
        let (mut is_delivered, mut maybe_executed) = (false, false);

        while !reachable.is_empty() {
            if (is_awaited() || calls.is_empty() && !is_delivered)
                && let Some(relay) = untried.pop_front()
            {
                calls.push(self.call(relay, item.clone(), options));
            }

            match timeout(slow_after, calls.next()).await {
                Ok(Some((_, Ok(receipts)))) => {
                    (is_delivered, maybe_executed) = (true, true);
                    for (owner, receipt) in receipts {
                        item.targets.retain(|target| *target != owner);
                        untried.retain(|relay| *relay != owner);
                        if let Some(index) = reachable.iter().position(|waiting| *waiting == owner) {
                            report(reachable.remove(index), Ok(receipt));
                        }
                    }
                }
                Ok(Some((relay, Err(error)))) => {
                    maybe_executed |= error.maybe_executed;
                    coverage::reached(Branch::RelayFailed);
                    errors.insert(relay, error.reason);
                }
                Ok(None) => break,
                Err(_slow) => coverage::reached(Branch::RelaySlow),
            }
        }

        for owner in reachable {
            let reason = errors.remove(&owner).unwrap_or_else(|| "did not respond to its site's relay".to_owned());
            report(owner, Err(PeerError { reason, maybe_executed }));
        }
        is_delivered
    }

    /// Returns the time after which a relay counts as slow. It allows for the round trip, the relay's own write, and
    /// the relay's wait for the other owners.
    fn slow_after(&self, relays: &[NodeId], bytes: usize) -> Duration {
        let rtt = relays.first().and_then(|relay| self.base.peer(*relay).rtt()).unwrap_or_default();
        rtt + 2 * self.grace + BYTE_DELAY * u32::try_from(bytes).unwrap_or(u32::MAX)
    }

    /// Sends a record to a relay now, and returns a future for the receipts.
    fn call(
        &self,
        relay: NodeId,
        item: RelayItem,
        options: CallOptions,
    ) -> impl Future<Output = (NodeId, Result<Receipts, PeerError>)> + use<> {
        self.base.meters.relayed.increment();
        let (reply, receipts) = oneshot::channel();
        let options = CallOptions { deadline: Instant::now() + self.timeout, ..options };
        self.outbox.post(relay, OutgoingRelay { item, options, span: Span::current(), reply });
        async move { (relay, receipts.await.unwrap_or_else(|_| Err(stopped_midway().into()))) }
    }
}

/// A record that is queued for one relay.
struct OutgoingRelay {
    item: RelayItem,
    options: CallOptions,
    span: Span,
    reply: oneshot::Sender<Result<Receipts, PeerError>>,
}

impl OutboxItem for OutgoingRelay {
    fn size(&self) -> usize {
        Payload::size(&self.item.payload)
    }

    fn options(&self) -> CallOptions {
        self.options
    }

    fn span(&self) -> Option<Id> {
        self.span.id()
    }

    async fn send(message: Vec<Self>, peers: &Peers, node: NodeId) {
        let layout = message.first().and_then(|first| first.options.layout).unwrap_or_default();
        let items = message.iter().map(|outgoing| (outgoing.options.trace, outgoing.item.clone())).collect();
        let split = |reply| match reply {
            Reply::Relayed(receipts) => Ok(receipts),
            other => Err(unexpected(other)),
        };
        let results =
            send_batch(peers, node, "relay", Request::Relay(RelayRequest { layout, items }), &message, split).await;
        message.into_iter().zip(results).for_each(|(outgoing, result)| drop(outgoing.reply.send(result)));
    }
}
