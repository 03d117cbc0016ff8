//! Brings a proposal to the other voters, and turns their responses into votes.
//!
//! A proposal may travel whole, through a relay, as a delta or without its values. Paxos sees none of that.

use std::sync::Arc;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::millis;
use dynamomini_common::knobs::Knob;
use dynamomini_membership::members::peers::{CallOptions, PeerError, empty_response};
use dynamomini_model::record;
use dynamomini_model::types::NodeId;
use dynamomini_model::version::{Ballot, Siblings};
use dynamomini_replica::delta;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::{Accept, Vote};
use dynamomini_wire::relay::{Payload, Receipt, RelayItem};
use tokio::time::Instant;
use tracing::Span;

use crate::call::{PeerCall, Push, Response};
use crate::consensus::paxos::{Preparation, Proposed};
use crate::consensus::round::Round;
use crate::consensus::transfer;
use crate::consensus::transfer::Transfer;
use crate::machine::Step;
use crate::relay::SiteDelivery;
use crate::{limits, relay};

/// The state of sending one proposal.
#[derive(Default)]
pub(super) struct Delivery {
    ballot: Ballot,
    /// Deliveries to other sites try more relays for as long as this token exists.
    urgency: Option<Arc<()>>,
    omission: Option<Box<Omission>>,
}

/// The state of a proposal that was sent without its values, or with a delta of them.
struct Omission {
    /// The whole proposal, for the owners that turn out to lack the values.
    accept: Accept,
    /// The owners that have not been sent the whole proposal.
    receivers: Vec<NodeId>,
    large_base: Option<LargeBase>,
    transfer: Transfer,
    /// The time at which the proposal was first sent.
    sent: Instant,
}

/// A base that is so large that an owner that lacks its values gets them in a separate transfer.
struct LargeBase {
    state: Arc<Siblings>,
    /// The proposal's record without its values, which follows the transfer.
    header: Blob,
    /// The owners that have stored the base.
    pushed: Vec<NodeId>,
}

impl Omission {
    /// Sends the proposal to an owner again, as a header or as a whole record.
    fn send(&self, node: NodeId, record: &Blob, step: &mut Step<'_>) {
        let mut accept = Accept { record: record.clone(), ..self.accept.clone() };
        if let Some(unprepared) = &mut accept.unprepared {
            unprepared.age_ms = unprepared.age_ms.saturating_add(millis(step.since(self.sent)));
        }
        let options = CallOptions { deadline: step.replica_deadline(), ..self.transfer.options };
        step.call(node, PeerCall::Accept(accept), options);
    }
}

impl Delivery {
    /// Sends a proposal to the other voters.
    pub(super) fn start(round: &Round, proposed: &mut Proposed, preparation: Preparation, step: &mut Step<'_>) -> Self {
        let mut delivery = Self { ballot: proposed.ballot, urgency: None, omission: None };
        let accept = &proposed.accept;
        match preparation {
            Preparation::Skipped { base_record } => {
                delivery.omission = base_record.and_then(|base_record| send_deltas(round, accept, &base_record, step));
                delivery.send_whole(round, accept, &[], step);
                // A distant owner that has lost a packet votes after the next proposal has left. If it got the whole
                // value each time, it would never catch up. By default, only distant peers accept no batches.
                let is_distant = |node: &NodeId| round.is_from_leader && !step.shared.peer(*node).accepts_batches();
                for node in round.voters().iter().filter(is_distant) {
                    step.shared.delta_bases.insert(node, &round.key, proposed.ballot);
                }
            }
            // Most owners have the values of the base, so large ones are left out.
            Preparation::Repeated { base, .. }
                if base.value_bytes() > Knob::BulkThreshold.size(limits::RESENT_BYTES_MAX) =>
            {
                delivery.omission = Some(send_headers(round, accept, base, step));
            }
            Preparation::Done { failed } | Preparation::Repeated { failed, .. } => {
                delivery.send_whole(round, accept, &failed, step);
            }
        }
        proposed.is_relayed = delivery.urgency.is_some();
        delivery
    }

    /// Sends the whole proposal to the voters that have not been sent a delta. `failed` are those that gave no promise.
    fn send_whole(&mut self, round: &Round, accept: &Accept, failed: &[NodeId], step: &mut Step<'_>) {
        let voters = round.voters();
        // A proposal without phase 1 is never relayed. It has at most two receivers, and each of them must check that
        // this node's record was current when it sent the proposal.
        //
        // A slow relay delays the votes of its whole site, and other proposers can abort the round for as long as those
        // are missing. A batch that keeps losing such rounds therefore sends a small proposal directly too.
        let bypasses_relays = round.avoids_relays && accept.record.len() <= limits::DIRECT_RETRY_BYTES_MAX;
        coverage::reached_if(
            bypasses_relays && voters.iter().any(|node| round.view.is_remote(node)),
            Branch::RelayBypassed,
        );
        let is_direct = accept.unprepared.is_some() || bypasses_relays;
        let needs_relay = |node: &NodeId| !is_direct && round.view.is_remote(*node);
        for node in voters.iter() {
            let has_delta = self.omission.as_ref().is_some_and(|omission| omission.receivers.contains(&node));
            if node != step.shared.id && !needs_relay(&node) && !has_delta {
                round.ask(node, PeerCall::Accept(accept.clone()), step);
            }
        }

        for (site, targets) in relay::by_site(&round.view, voters.owners.iter().filter(needs_relay)) {
            let mut reachable: Vec<NodeId> = voters.iter().filter(|voter| targets.contains(voter)).collect();
            // An owner that has failed in phase 1 would probably fail as the relay too, which costs a round trip between
            // the sites. Its health may not be known yet, for example just after its restart.
            reachable.sort_by_key(|owner| failed.contains(owner));
            if !reachable.is_empty() {
                let item = RelayItem { payload: Payload::Proposal(accept.clone()), targets };
                let urgency = Some(&*self.urgency.get_or_insert_default());
                let delivery = SiteDelivery::new(site, item, reachable, urgency, round.scope.borrow(), step);
                step.start(delivery, Span::current());
            }
        }
    }

    /// Tells the deliveries to other sites that no request waits for them.
    pub(super) fn end_urgency(&mut self) {
        self.urgency = None;
    }

    /// Passes the votes in a response to `count`.
    pub(super) fn on_response(
        &mut self,
        round: &Round,
        node: NodeId,
        response: Response,
        step: &mut Step<'_>,
        mut count: impl FnMut(NodeId, Result<Vote, PeerError>),
    ) {
        match response {
            Response::Voted(vote) => self.on_vote(round, node, vote, step, &mut count),
            Response::Pushed(owner, Ok(push)) => {
                if let Some(omission) = &mut self.omission
                    && let Some(base) = &mut omission.large_base
                {
                    if push == Push::Stored {
                        base.pushed.push(owner);
                    }
                    let header = base.header.clone();
                    omission.send(owner, &header, step);
                }
            }
            Response::Pushed(owner, Err(error)) => count(owner, Err(error)),
            Response::Receipts(receipts) => {
                for (owner, receipt) in receipts {
                    let vote = receipt.and_then(|receipt| match receipt {
                        Receipt::Stored(_) => Ok(Vote::Accepted),
                        Receipt::Rejected(ballot) => Ok(Vote::Rejected(ballot)),
                        Receipt::StoredByFallback => Err(empty_response()),
                    });
                    self.on_vote(round, owner, vote, step, &mut count);
                }
            }
            _ => {}
        }
    }

    fn on_vote(
        &mut self,
        round: &Round,
        node: NodeId,
        vote: Result<Vote, PeerError>,
        step: &mut Step<'_>,
        count: &mut impl FnMut(NodeId, Result<Vote, PeerError>),
    ) {
        let shared = step.shared;
        if round.is_from_leader && !matches!(vote, Ok(Vote::Accepted)) {
            shared.delta_bases.remove(node, &round.key);
        }
        match (&vote, &mut self.omission) {
            (Ok(Vote::Accepted), _) if node != shared.id => {
                shared.replica.last_seen_writes().record_acknowledged(node, round.key.clone(), self.ballot.dot());
                if round.is_from_leader {
                    shared.delta_bases.insert(node, &round.key, self.ballot);
                }
            }
            // The owner probably lacks the values, so its vote is still outstanding.
            (Err(error), Some(omission)) if !error.maybe_executed && omission.receivers.contains(&node) => {
                let was_delta = omission.accept.unprepared.is_some();
                coverage::reached(if was_delta { Branch::DeltaReplaced } else { Branch::ProposalValuesResent });
                if let Some(base) = omission.large_base.as_ref().filter(|base| !base.pushed.contains(&node)) {
                    omission.transfer.clone().push(node, base.state.clone(), step);
                } else {
                    // The base does not help an owner that has further versions.
                    omission.receivers.retain(|receiver| *receiver != node);
                    omission.send(node, &omission.accept.record, step);
                }
                return;
            }
            _ => {}
        }
        count(node, vote);
    }
}

/// Sends a leader's proposal as a delta to the owners that probably have its base. Returns `None` if it has sent
/// nothing.
fn send_deltas(round: &Round, accept: &Accept, base_record: &[u8], step: &mut Step<'_>) -> Option<Box<Omission>> {
    if !round.is_from_leader || accept.record.len() < Knob::RegisterSize.size(limits::DELTA_RECORD_BYTES_MIN) {
        return None;
    }
    let has_base = |node: &NodeId| step.shared.delta_bases.is_latest(*node, &round.key, accept.base);
    let receivers: Vec<NodeId> = round.voters().iter().filter(has_base).collect();
    if receivers.is_empty() {
        return None;
    }

    let (header, delta) = delta::encode(&accept.record.0, base_record)?;
    coverage::reached(Branch::ProposalAsDelta);
    let abbreviated = Accept { record: Blob(header), delta: Some(Blob(delta)), ..accept.clone() };
    for node in &receivers {
        round.ask(*node, PeerCall::Accept(abbreviated.clone()), step);
    }
    let transfer = round.transfer();
    Some(Box::new(Omission { accept: accept.clone(), receivers, large_base: None, transfer, sent: step.now }))
}

/// Sends a proposal that repeats `base` without its values.
fn send_headers(round: &Round, accept: &Accept, base: Siblings, step: &mut Step<'_>) -> Box<Omission> {
    coverage::reached(Branch::ProposalWithoutValues);
    let record = &accept.record.0;
    let header = Blob::copy(record::without_values(record).unwrap_or(record));
    let receivers: Vec<NodeId> = round.voters().iter().filter(|node| *node != step.shared.id).collect();
    for node in &receivers {
        round.ask(*node, PeerCall::Accept(Accept { record: header.clone(), ..accept.clone() }), step);
    }

    let is_separate = transfer::is_separate(&round.key.key, base.value_bytes());
    let large_base = is_separate.then(|| LargeBase { state: Arc::new(base), header, pushed: Vec::new() });
    Box::new(Omission { accept: accept.clone(), receivers, large_base, transfer: round.transfer(), sent: step.now })
}
