//! The write of one key without consensus, as in Dynamo:
//!
//! 1. A node that cannot coordinate the write [forwards](super::forward) it.
//! 2. If the local replica may lack a relevant version, the coordinator [reads the other owners](super::peer_read).
//! 3. The local replica assigns a dot, and writes the version to its log.
//! 4. The version is [replicated](super::fanout) while the local log is being synced.
//! 5. If the owners report versions that an [overwrite](super::overwrite) failed to replace, it is written again.
//! 6. While the key's cache is behind with evicting, the response is delayed.
//!
//! A node that cannot coordinate a write forwards it once, to an owner that is up. If no owner is up, a fallback node
//! coordinates a `put`. After W acknowledgements, replication continues in the background. If too many writes are
//! already in that state, it finishes before the response, which applies backpressure.

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_membership::members::peers::unexpected;
use dynamomini_model::version::Context;
use dynamomini_replica::stats::Stage;
use dynamomini_replica::{Mint, MintProgress, MintReply, MintResult, Minted, stopped_midway};
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc::{KeyContext, PutAck, PutItem, Reply};
use tokio::time::Instant;
use tracing::Span;

use crate::call::{LocalCall, PeerCall, Response};
use crate::failover::Attempts;
use crate::forward::{Failover, Forward, Forwarding};
use crate::key_write::KeyWrite;
use crate::machine::{Deferred, Event, StateMachine, Status, Step};
use crate::{check_owners_are_up, limits, overwrite, peer_read};

/// The state of one write.
pub(crate) struct QuorumWrite {
    write: KeyWrite,
    /// The item. The local replica takes it, together with the context for the response.
    item: Option<PutItem>,
    context: KeyContext,
    phase: Phase,
    /// The start time of the current stage.
    started: Instant,
}

enum Phase {
    Starting,
    AwaitingStartupCheck(Deferred<()>),
    Forwarding(Forwarding),
    /// The result is whether an earlier attempt of the write was stored and has since been overwritten.
    ReadingPeers(Box<Mint>, Deferred<bool>),
    Minting,
    Replicating(Replicating),
    Rewriting(Deferred<Minted>),
    Throttled(PutAck),
}

/// A version that waits for the local sync and for the other owners.
struct Replicating {
    minted: Minted,
    synced: Option<Result<(), ServeError>>,
    acks: Option<Result<u8, ServeError>>,
    missed: Option<Context>,
    /// Whether this is the second write of an overwrite. It is not written a third time.
    is_rewrite: bool,
}

impl StateMachine for QuorumWrite {
    fn handle(&mut self, event: Event, step: &mut Step<'_>) -> Status {
        match self.advance(event, step) {
            Ok(None) => return Status::Running,
            // Delaying the write itself would let a later write of the same key overtake it.
            Ok(Some(ack)) if self.outpaces_eviction(step) => {
                step.next_phase();
                step.set_timer(step.now + limits::EVICTION_POLL_INTERVAL);
                self.phase = Phase::Throttled(ack);
                return Status::Running;
            }
            Ok(Some(ack)) => self.write.request.finish(self.write.index, Ok(ack)),
            Err(error) => self.write.request.finish(self.write.index, Err(error)),
        }
        Status::Done
    }
}

impl QuorumWrite {
    pub(crate) fn new(write: KeyWrite, item: PutItem) -> Self {
        let (context, started) = (write.context_after(&item), write.request.scope.arrived);
        Self { write, item: Some(item), context, phase: Phase::Starting, started }
    }

    /// Handles an event, and returns the acknowledgement once the write is complete.
    fn advance(&mut self, event: Event, step: &mut Step<'_>) -> Result<Option<PutAck>, ServeError> {
        match (std::mem::replace(&mut self.phase, Phase::Starting), event) {
            (Phase::Starting, _) => self.route(false, step),
            (Phase::AwaitingStartupCheck(mut checked), _) => checked.take().and_then(|()| self.route(true, step)),
            (Phase::Forwarding(forwarding), event) => self.forward(forwarding, event, step),
            (Phase::ReadingPeers(mut mint, mut was_replaced), _) => {
                (mint.was_replaced, mint.has_read_peers) = (was_replaced.take()?, true);
                self.mint(mint, step);
                Ok(None)
            }
            (Phase::Minting, Event::Response(_, Response::Minted(progress))) => {
                match progress {
                    MintProgress::Logged(minted) => self.replicate(minted, None, false, step),
                    MintProgress::Finished(result) => match result? {
                        MintResult::Done(minted) => self.replicate(minted, Some(Ok(())), false, step),
                        MintResult::Behind(mint) => self.read_peers(mint, step),
                    },
                }
                Ok(None)
            }
            (Phase::Minting, _) => Err(slow_storage()),
            (Phase::Replicating(replicating), event) => self.on_replicating(replicating, event, step),
            (Phase::Rewriting(mut rewritten), _) => {
                self.replicate(rewritten.take()?, Some(Ok(())), true, step);
                Ok(None)
            }
            (Phase::Throttled(ack), _) => Ok(Some(ack)),
        }
    }

    /// Checks whether the client must wait for this node's evictions, and still has time for that.
    fn outpaces_eviction(&self, step: &Step<'_>) -> bool {
        let write = &self.write;
        if write.is_delete || !step.shared.replica.is_eviction_behind(&write.location.storage_key.key) {
            return false;
        }
        let scope = &write.request.scope;
        let timeout = scope.deadline.saturating_duration_since(scope.arrived);
        step.since(scope.arrived) < limits::EVICTION_WAIT_MAX.min(timeout / 4)
    }

    /// Decides which node coordinates the write.
    fn route(&mut self, has_waited: bool, step: &mut Step<'_>) -> Result<Option<PutAck>, ServeError> {
        let (write, shared) = (&self.write, step.shared);
        let (request, deadline) = (&write.request, write.request.scope.deadline);
        if !write.is_sloppy {
            check_owners_are_up(shared, Verb::Write, write.owners().read, write.needed()[0])?;
        }
        let is_owner = write.coordinators().contains(&shared.id);
        let is_fallback = !is_owner && write.must_act_as_fallback();
        if (is_owner || is_fallback) && !has_waited && shared.replica.gate().is_startup_check_pending() {
            let checked = step.defer(async move |shared| shared.replica.wait_for_startup_check(deadline).await);
            self.phase = Phase::AwaitingStartupCheck(checked);
            return Ok(None);
        }

        self.started = step.now;
        if is_fallback {
            coverage::reached(Branch::FallbackCoordinator);
            shared.meters.fallback_writes.increment();
        } else if !is_owner || write.has_better_coordinator() {
            if request.is_forwarded {
                let text = "this node cannot coordinate the forwarded write: it is catching up, or the two nodes \
                            disagree about the owners of the key";
                return Err(ServeError::Unavailable(text.into()));
            }
            shared.meters.forwarded.increment();

            let (needed, trace) = (request.settings.needed[0], request.scope.trace);
            let attempts = Attempts::new(write.other_coordinators(), deadline);
            let forwarding = Forwarding::new(attempts, Failover::LeaveToClient, needed, trace);
            return self.forward(forwarding, Event::Start, step);
        }

        let mint = Box::new(write.build_mint(self.item.take().ok_or_else(stopped_midway)?));
        if write.must_read_peers() {
            self.read_peers(mint, step);
        } else {
            self.mint(mint, step);
        }
        Ok(None)
    }

    fn forward(
        &mut self,
        mut forwarding: Forwarding,
        event: Event,
        step: &mut Step<'_>,
    ) -> Result<Option<PutAck>, ServeError> {
        match forwarding.handle(event, step) {
            Forward::Wait => {}
            Forward::SendTo { node, sequence, deadline } => {
                let request = Box::new(self.write.forwarded_request(self.item.clone().ok_or_else(stopped_midway)?));
                let options = self.write.request.scope.borrow().call_options(deadline);
                step.call(node, PeerCall::Forward { sequence, request }, options);
            }
            Forward::Finish(reply) => {
                self.record_stage(Stage::PutForward, step);
                return match *reply? {
                    Reply::Put(mut outcomes) if outcomes.len() == 1 => outcomes.remove(0).map(Some),
                    other => Err(ServeError::Uncertain(unexpected(other).reason)),
                };
            }
        }
        self.phase = Phase::Forwarding(forwarding);
        Ok(None)
    }

    /// Merges the other owners' records of the key into the local replica.
    fn read_peers(&mut self, mint: Box<Mint>, step: &mut Step<'_>) {
        step.next_phase();
        let (write, request) = (self.write.clone(), mint.request);
        self.phase =
            Phase::ReadingPeers(mint, step.defer(async move |_| peer_read::before_write(&write, request).await));
    }

    fn mint(&mut self, mint: Box<Mint>, step: &mut Step<'_>) {
        let (sender, deadline) = (step.sender(), self.write.request.scope.deadline);
        let reply = MintReply::new(deadline, move |progress| sender.send(Response::Minted(progress)));
        step.call_local(LocalCall::Mint(mint, reply));
        step.set_timer(deadline);
        self.phase = Phase::Minting;
    }

    /// Starts sending a version to the other owners.
    fn replicate(
        &mut self,
        minted: Minted,
        synced: Option<Result<(), ServeError>>,
        is_rewrite: bool,
        step: &mut Step<'_>,
    ) {
        if synced.is_some() && !is_rewrite {
            self.record_stage(Stage::PutLocal, step);
        }
        self.write.replaces &= minted.may_replace;
        step.start(self.write.replication(minted.clone(), step.sender()), Span::current());
        self.phase = Phase::Replicating(Replicating { minted, synced, acks: None, missed: None, is_rewrite });
    }

    fn on_replicating(
        &mut self,
        mut state: Replicating,
        event: Event,
        step: &mut Step<'_>,
    ) -> Result<Option<PutAck>, ServeError> {
        match event {
            Event::Response(_, Response::Minted(MintProgress::Finished(result))) if state.synced.is_none() => {
                self.record_stage(Stage::PutLocal, step);
                state.synced = Some(result.map(drop));
            }
            Event::Response(_, Response::Replicated { acks, missed }) => {
                (state.acks, state.missed) = (Some(acks), missed)
            }
            // Only the sync times out here. The replication has its own timer and reports its own timeout.
            Event::Timeout if state.synced.is_none() => state.synced = Some(Err(slow_storage())),
            _ => {}
        }
        let Replicating { minted, synced: Some(synced), acks: Some(acks), missed, is_rewrite } = state else {
            self.phase = Phase::Replicating(state);
            return Ok(None);
        };

        if let Some(missed) = missed.filter(|_| synced.is_ok() && !is_rewrite) {
            step.next_phase();
            let write = self.write.clone();
            self.phase = Phase::Rewriting(step.defer(async move |_| overwrite::rewrite(&write, &missed, minted).await));
            return Ok(None);
        }
        self.record_stage(Stage::PutQuorum, step);
        Ok(Some(PutAck { context: std::mem::take(&mut self.context), dot: minted.dot, acks: synced.and(acks)? }))
    }

    /// Ends the current stage and starts the next one.
    fn record_stage(&mut self, stage: Stage, step: &Step<'_>) {
        step.shared.record_stage(&self.write.request.scope.stages, stage, step.since(self.started));
        self.started = step.now;
    }
}

/// Returns the error for a version that was not stored locally before its deadline.
fn slow_storage() -> ServeError {
    ServeError::Deadline("the coordinator's storage is slow; the write may still be applied".to_owned())
}
