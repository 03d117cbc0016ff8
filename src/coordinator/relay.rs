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
//!
//! The proposals of a full consensus round are relayed in the same way. A proposal that skips the prepare phase is not,
//! because each receiver must check its base.
//!
//! Anti-entropy between sites is postponed by ten seconds, so that hints and local owners supply the missing records
//! first. A node that copies a partition likewise starts with an owner in its own site.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_membership::members::peer::{Access, PeerState};
use dynamomini_membership::members::peers::{CallOptions, PeerError};
use dynamomini_model::types::{NodeId, Site};
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::in_flight::WorkGuard;
use dynamomini_storage::StorageKey;
use dynamomini_wire::relay::{Receipts, RelayItem};
use futures_util::FutureExt;

use crate::call::{LocalCall, PeerCall, Response};
use crate::machine::{Event, ResponseSender, StateMachine, Status, Step};
use crate::quorum::Tally;
use crate::scope::RequestScope;
use crate::shared::Shared;
use crate::transit::TransitGuard;

/// The time that is allowed for each byte of a record before its relay counts as slow.
const BYTE_DELAY: Duration = Duration::from_micros(1);

/// Returns the time that is allowed for a relay's own write and for its wait for the other owners.
pub(crate) fn processing_time(shared: &Shared) -> Duration {
    2 * shared.timeouts.hedge
}

/// Groups the owners in other sites by site, and keeps their order.
pub(crate) fn by_site(view: &ClusterView, owners: impl IntoIterator<Item = NodeId>) -> BTreeMap<&Site, Vec<NodeId>> {
    let mut sites: BTreeMap<&Site, Vec<NodeId>> = BTreeMap::new();
    for (owner, site) in owners.into_iter().filter_map(|owner| Some((owner, view.remote_site(owner)?))) {
        let owners = sites.entry(site).or_default();
        if !owners.contains(&owner) {
            owners.push(owner);
        }
    }
    sites
}

/// Stores hints for a local record. The operation receives [`Response::Finished`] afterwards.
pub(crate) fn store_hints(key: StorageKey, targets: Vec<NodeId>, step: &mut Step<'_>) {
    let shared = step.shared.clone();
    let stored = async move { shared.replica.store_hints_or_log(key, targets).await };
    step.call_local(LocalCall::Run(stored.map(|()| Response::Finished).boxed()));
}

/// The delivery of a record to the owners in one other site. The operation that starts it receives exactly one receipt
/// or error for each reachable owner.
pub(crate) struct SiteDelivery {
    /// The record, and the owners in the site that have not received it.
    item: RelayItem,
    /// The reachable owners, whose receipts are outstanding.
    receipts: Tally,
    /// The reachable owners that may still become the relay, in order of preference.
    untried: VecDeque<NodeId>,
    /// The relays that were asked.
    relays: Tally,
    /// The time after which a relay counts as slow.
    slow_after: Duration,
    /// Valid while a request waits for the receipts.
    urgency: Weak<()>,
    /// The record and the owner for a hint, which is stored if no relay responds.
    hint: Option<(StorageKey, NodeId)>,
    options: CallOptions,
    parent: ResponseSender,
    transit: TransitGuard,
    _work: WorkGuard,
}

impl SiteDelivery {
    /// Prepares a delivery for the current operation. `reachable` are the targets that are up, in order of preference.
    /// A request waits for the site as long as the `urgency` token exists.
    pub(crate) fn new(
        site: &Site,
        item: RelayItem,
        mut reachable: Vec<NodeId>,
        urgency: Option<&Arc<()>>,
        scope: RequestScope<'_>,
        step: &Step<'_>,
    ) -> Self {
        let (shared, bytes) = (step.shared, item.payload.size());
        // A relay that fails to store the record returns no receipts, so its site would need a second round trip.
        reachable.sort_by_key(|owner| {
            let peer = shared.peer(*owner);
            (!peer.accepts(Access::Write), peer.state() != PeerState::Responsive)
        });
        let mut receipts = Tally::default();
        reachable.iter().for_each(|owner| receipts.ask(*owner));

        let rtt = reachable.first().and_then(|relay| shared.peer(*relay).rtt()).unwrap_or_default();
        Self {
            item,
            receipts,
            untried: reachable.into(),
            relays: Tally::default(),
            slow_after: rtt + processing_time(shared) + BYTE_DELAY * u32::try_from(bytes).unwrap_or(u32::MAX),
            urgency: urgency.map(Arc::downgrade).unwrap_or_default(),
            hint: None,
            options: scope.call_options(scope.deadline),
            parent: step.sender(),
            transit: shared.transit.begin(site, bytes, urgency.is_some()),
            _work: scope.work.clone(),
        }
    }

    /// Stores a hint for `owner` if the record does not reach the site. Such a record is not sent at all if too many
    /// are in transit.
    pub(crate) fn with_hint(self, key: StorageKey, owner: NodeId) -> Self {
        Self { hint: Some((key, owner)), ..self }
    }

    fn on_receipts(&mut self, mut receipts: Receipts) {
        receipts.retain(|(owner, _)| {
            self.item.targets.retain(|target| target != owner);
            self.untried.retain(|relay| relay != owner);
            let is_awaited = self.receipts.waiting_for(*owner).is_some();
            self.receipts.agree(*owner);
            is_awaited
        });
        self.parent
            .send(Response::Receipts(receipts.into_iter().map(|(owner, receipt)| (owner, Ok(receipt))).collect()));
    }

    /// Reports the owners without a receipt as failed, and stores the hint if no relay has responded.
    fn finish(&mut self, reason: &str, step: &mut Step<'_>) -> Status {
        let fail = |owner: NodeId| {
            let as_relay = self.relays.failures().iter().find(|failure| failure.node == owner);
            let reason = as_relay.map_or_else(|| reason.into(), |failure| failure.reason.clone());
            (owner, Err(PeerError { reason, maybe_executed: self.relays.may_be_applied() }))
        };
        if self.receipts.is_waiting() {
            self.parent.send(Response::Receipts(self.receipts.waiting().map(fail).collect()));
        }

        let Some((key, owner)) = self.hint.take_if(|_| self.relays.agreed().next().is_none()) else {
            return Status::Done;
        };
        // The record counts as in transit until its hint is stored, so that the site's lag has no gap.
        step.next_phase();
        store_hints(key, vec![owner], step);
        Status::Running
    }
}

impl StateMachine for SiteDelivery {
    fn handle(&mut self, event: Event, step: &mut Step<'_>) -> Status {
        match event {
            Event::Start if self.transit.exceeds_limit && self.hint.is_some() => {
                return self.finish("too many writes are in transit to its site", step);
            }
            Event::Timeout => coverage::reached(Branch::RelaySlow),
            Event::Response(relay, Response::Relayed(Ok(receipts))) => {
                self.relays.agree(relay);
                self.on_receipts(receipts);
            }
            Event::Response(relay, Response::Relayed(Err(error))) => {
                coverage::reached(Branch::RelayFailed);
                self.relays.fail(relay, error.reason, error.maybe_executed);
            }
            Event::Response(_, Response::Finished) => return Status::Done,
            Event::Start | Event::Response(..) => {}
        }

        let is_lost = !self.relays.is_waiting() && self.relays.agreed().next().is_none();
        if (is_lost || self.urgency.strong_count() > 0)
            && let Some(relay) = self.untried.pop_front()
        {
            step.shared.meters.relayed.increment();
            self.relays.ask(relay);
            let options = CallOptions { deadline: step.replica_deadline(), ..self.options };
            step.call(relay, PeerCall::Relay(self.item.clone()), options);
        }
        if !self.receipts.is_waiting() || !self.relays.is_waiting() {
            return self.finish("did not respond to its site's relay", step);
        }
        if !self.untried.is_empty() {
            step.set_timer(step.now + self.slow_after);
        }
        Status::Running
    }
}
