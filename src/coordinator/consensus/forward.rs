//! Forwards operations to the preferred owner of their key, so that one proposer batches the key's operations.
//!
//! Every forwarded operation has an ID, and each repetition at another owner is a numbered [`Attempt`] with that ID. A
//! proposal has space for only a few IDs, so the commands that wait for one key are forwarded together and share one.

use std::sync::Arc;

use bytes::Bytes;
use dynamomini_common::env::millis;
use dynamomini_common::limits;
use dynamomini_membership::members::peers::{CallOptions, unexpected};
use dynamomini_model::record;
use dynamomini_model::types::NodeId;
use dynamomini_model::version::RequestId;
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::locator::Owners;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_replica::stats::Stage;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::{Applied, Attempt, Forwarded, Operation, Submission};
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc::{Reply, Request};
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::call::{PeerCall, Response};
use crate::consensus::owners::{can_vote, fitness};
use crate::failover::Attempts;
use crate::forward::{Failover, Forward, Forwarding};
use crate::key_queue::{Key, Pending};
use crate::machine::{Deferred, Event, StateMachine, Status, Step};
use crate::{check_owners_are_up, policy, recreated};

/// The size above which no further command joins a forwarded batch.
const BATCH_BYTES_MAX: usize = limits::LANE_FRAME_MAX / 2;

/// Starts forwarding an operation.
pub(super) fn start(key: Key, pending: Pending, step: &mut Step<'_>) {
    let span = pending.span.clone();
    step.start(Forwarder::new(key, vec![pending], false, step.now), span);
}

/// The state of forwarding one operation, or several commands.
struct Forwarder {
    key: Key,
    operations: Vec<Pending>,
    /// Whether the key's other commands wait for these.
    has_queue: bool,
    started: Instant,
    sent: Option<Sent>,
    /// The read of a large local record, which precedes the forwarding of a read.
    reading: Option<Deferred<Option<Bytes>>>,
    /// That record, with the digest of its values. The owner leaves them out of its result.
    known: Option<(Bytes, u64)>,
}

struct Sent {
    forwarding: Forwarding,
    /// The ID that all attempts share, if this node may repeat the operations.
    id: Option<RequestId>,
    /// The view from which the owners were chosen.
    view: Arc<ClusterView>,
}

impl StateMachine for Forwarder {
    fn handle(&mut self, mut event: Event, step: &mut Step<'_>) -> Status {
        if let Some(mut reading) = self.reading.take() {
            // If the disk has been too slow, the owner sends the values.
            if let Ok(Some(known)) = reading.take() {
                self.known = record::values_digest(step.shared.locator.hash(), &known).map(|digest| (known, digest));
            }
            step.next_phase();
            event = Event::Start;
        } else if matches!(event, Event::Start)
            && *self.operations[0].operation() == Operation::Read
            && step.shared.replica.has_large_record(&self.key.location.storage_key)
        {
            let key = self.key.location.storage_key.clone();
            self.reading = Some(step.defer(async move |shared| shared.replica.read_known(key).await));
            step.set_timer(step.now + step.shared.timeouts.hedge);
            return Status::Running;
        }

        let mut sent = match self.sent.take().map_or_else(|| self.begin(step), |sent| Ok(Some(sent))) {
            Ok(Some(sent)) => sent,
            Ok(None) => return Status::Done,
            Err(error) => return self.finish(Err(error), step),
        };

        match sent.forwarding.handle(event, step) {
            Forward::Wait => {}
            Forward::SendTo { node, sequence, deadline } => self.send(&sent, node, sequence, deadline, step),
            Forward::Finish(reply) => {
                step.shared.meters.record_stage(Stage::PutForward, step.since(self.started));
                let applied = reply.and_then(|reply| match *reply {
                    Reply::Applied(Applied::Read(Some(found))) => Ok(Applied::Read(Some(self.complete(found)))),
                    Reply::Applied(applied) => Ok(applied),
                    other => Err(ServeError::Uncertain(unexpected(other).reason)),
                });
                return self.finish(applied, step);
            }
        }
        self.sent = Some(sent);
        Status::Running
    }
}

impl Forwarder {
    fn new(key: Key, operations: Vec<Pending>, has_queue: bool, started: Instant) -> Self {
        Self { key, operations, has_queue, started, sent: None, reading: None, known: None }
    }

    /// Adds the values that the owner has left out of a record. The reader verifies the result.
    fn complete(&self, found: Blob) -> Blob {
        let known = self.known.as_ref().filter(|_| record::is_header_only(&found));
        known.and_then(|(known, _)| record::with_values_of(&found, known)).map_or(found, Blob)
    }

    /// Chooses the owners to try. Returns `None` if the operation was queued behind an earlier batch instead.
    fn begin(&mut self, step: &mut Step<'_>) -> Result<Option<Sent>, ServeError> {
        let (shared, key, view) = (step.shared, &self.key, step.shared.view());
        // Fail if the namespace was dropped while the operation was waiting. The submission carries only the
        // namespace's name, so another owner would apply it to a newly created namespace of the same name.
        if !view.catalog().dropped.is_empty() && shared.locator.tree_of(&view, &key.location.storage_key).is_none() {
            return Err(recreated(&key.namespace));
        }
        let needed = Quorum::any(policy(&view, &key.namespace)?.n / 2 + 1);
        let owners = Owners::at(&view, &key.namespace, key.location.position);

        let Pending { trace, deadline, .. } = self.operations[0];

        // An owner that has just started would only find out after its startup check that the others are down.
        let verb = if *self.operations[0].operation() == Operation::Read { Verb::Read } else { Verb::Write };
        check_owners_are_up(shared, verb, owners.read, needed)?;

        let failover = match self.operations[0].operation() {
            Operation::Read => Failover::Repeat,
            _ if self.operations[0].attempt().is_some() => Failover::LeaveToSender,
            Operation::Write(_) | Operation::Command(_) => Failover::Supersede,
        };

        if failover == Failover::Supersede && self.operations[0].is_command() && !self.has_queue {
            step.queues().to_forward.join(key, &mut self.operations);
            if self.operations.is_empty() {
                return Ok(None);
            }
            self.has_queue = true;
        }
        // The batch has the deadline of its first command, which must be the earliest one. No command loses more than half
        // of its remaining time.
        let (mut bytes, latest) = (0, deadline + deadline.saturating_duration_since(step.now));
        let joins = |pending: &&Pending| {
            bytes += if let Operation::Command(command) = pending.operation() { command.encoded.len() } else { 0 };
            failover == Failover::Supersede
                && bytes <= BATCH_BYTES_MAX
                && (deadline..=latest).contains(&pending.deadline)
        };
        let count = self.operations.iter().take_while(joins).count().max(1);
        step.queues().to_forward.push_front(key, self.operations.split_off(count));
        if deadline <= step.now {
            step.queues().to_forward.push_front(key, self.operations.split_off(1));
            return Err(ServeError::Overloaded("timed out waiting for earlier operations on the same key".into()));
        }
        shared.meters.forwarded.count(if failover == Failover::Repeat { 0 } else { count });

        // All owners must agree on the order, so that a contended key ends up at one proposer. Any other node prefers
        // the owners in its own site, which saves crossing to another site and back.
        let is_owner = owners.read.contains(&shared.id);
        let mut order: SmallVec<[NodeId; 3]> = owners.read.into();
        order.retain(|node| *node != shared.id || can_vote(shared, *node, ReadScope::Tree(owners.tree)));
        order.sort_by_key(|node| (fitness(shared, *node), !is_owner && view.is_remote(*node)));
        let id = (failover == Failover::Supersede).then(|| shared.next_id());
        let mut forwarding = Forwarding::new(Attempts::new(order, deadline), failover, needed, trace);
        forwarding.has_script = self.operations.iter().any(|pending| shared.has_script(&pending.submission));
        Ok(Some(Sent { forwarding, id, view }))
    }

    fn send(&self, sent: &Sent, node: NodeId, sequence: u8, deadline: Instant, step: &mut Step<'_>) {
        let first = &self.operations[0];
        let mut submission = Submission { age_ms: millis(first.age(step.now)), ..first.submission.clone() };
        if let Some(id) = sent.id {
            let command = |pending: &Pending| match pending.operation() {
                Operation::Command(command) => Some(command.clone()),
                Operation::Read | Operation::Write(_) => None,
            };
            let attempt = Attempt { id, number: sent.forwarding.attempt() };
            let more = self.operations[1..].iter().filter_map(command).collect();
            submission.forwarded = Some(Box::new(Forwarded { attempt, age_ms: 0, more }));
        } else if let Some(forwarded) = &mut submission.forwarded {
            forwarded.age_ms = millis(first.attempt_age(step.now));
        }

        let trace = first.trace;
        if node != step.shared.id {
            submission.known_values = self.known.as_ref().map(|(_, digest)| *digest);
            let call = PeerCall::Forward { sequence, request: Box::new(Request::Submit(submission)) };
            return step.call(node, call, CallOptions { trace, deadline, layout: Some(self.layout_for(sent, step)) });
        }
        let sender = step.sender();
        let respond = Box::new(move |applied: Result<Applied, ServeError>| {
            let reply = Ok(Box::new(applied.map_or_else(Reply::Error, Reply::Applied)));
            sender.send(Response::Forwarded { sequence, reply });
        });
        let span = first.span.clone();
        let pending = Pending {
            submission,
            sent: step.now,
            deadline,
            trace,
            span,
            is_pinned: true,
            is_from_leader: false,
            respond,
        };
        super::submit(self.key.clone(), pending, step);
    }

    /// Returns the layout version under which an attempt is sent. Owners reject an outdated one, so it is the current
    /// version unless the key's keyspace or owners have changed since the first attempt.
    fn layout_for(&self, sent: &Sent, step: &Step<'_>) -> u64 {
        let (key, view) = (&self.key, step.shared.view());
        if view.version() == sent.view.version() {
            return view.version();
        }
        let [before, now] = [&sent.view, &view].map(|view| Owners::at(view, &key.namespace, key.location.position));
        let is_unchanged = before.read == now.read
            && before.other == now.other
            && sent.view.keyspace(&key.namespace) == view.keyspace(&key.namespace)
            && sent.view.atomicity(&key.namespace) == view.atomicity(&key.namespace);
        if is_unchanged { view.version() } else { sent.view.version() }
    }

    /// Responds to the operations, and starts the key's next batch.
    fn finish(&mut self, applied: Result<Applied, ServeError>, step: &mut Step<'_>) -> Status {
        match applied {
            Ok(Applied::Replies { replies, .. }) if self.has_queue => {
                // The proposer may have run only some of the commands. The others are forwarded again, with a new ID.
                let remaining = self.operations.split_off(replies.len().min(self.operations.len()));
                step.queues().to_forward.push_front(&self.key, remaining);
                for (pending, reply) in self.operations.drain(..).zip(replies) {
                    (pending.respond)(reply.map(Applied::Replied));
                }
            }
            applied => {
                debug_assert!(applied.is_err() || self.operations.len() == 1, "each command has its own reply");
                self.operations.drain(..).for_each(|pending| (pending.respond)(applied.clone()));
            }
        }

        if self.has_queue
            && let Some(operations) = step.queues().to_forward.next_batch(&self.key)
        {
            let (key, span) = (self.key.clone(), operations[0].span.clone());
            step.start(Self::new(key, operations, true, step.now), span);
        }
        Status::Done
    }
}
