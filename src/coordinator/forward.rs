//! Lets another owner coordinate a request, and moves on to the next owner if that one fails or falls silent.
//! [`failover`] chooses each owner, and decides how long to wait for it.

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peer::PeerState;
use dynamomini_membership::members::peers::{CallOptions, PeerError};
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{NodeId, TraceId};
use dynamomini_placement::quorum::Quorum;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_wire::consensus::Applied;
use dynamomini_wire::error::{ErrorCode, QuorumError, ServeError, Verb};
use dynamomini_wire::rpc::Reply;
use tokio::time::Instant;

use crate::call::{PeerCall, Response};
use crate::failover::{Action, Attempts, Watchdog};
use crate::machine::{Event, Step};
use crate::quorum::ReplicaFailure;
use crate::{failover, quorum_error};

/// The action after an owner has received a request and has not responded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failover {
    /// The request is a read, so the next owner runs it too.
    Repeat,
    /// The next owner runs it as a later [`Attempt`](dynamomini_wire::consensus::Attempt), which supersedes the earlier
    /// ones.
    Supersede,
    /// The request fails at once, because the node or client that it came from can supersede it.
    LeaveToSender,
    /// The request fails after half of the remaining time, so that the client can still try another node. Only the
    /// client may retry it, because this node cannot know whether the client has written a newer value meanwhile.
    LeaveToClient,
}

/// The next action of an operation that forwards a request.
pub(crate) enum Forward {
    Wait,
    /// Send the request to this owner, which may be the local node. Its reply must carry the sequence number.
    SendTo {
        node: NodeId,
        sequence: u8,
        deadline: Instant,
    },
    Finish(Result<Box<Reply>, ServeError>),
}

/// The state of forwarding one request.
pub(crate) struct Forwarding {
    /// The number of each attempt is also the sequence number of its reply.
    attempts: Attempts,
    failover: Failover,
    /// The quorum that errors name.
    needed: Quorum,
    trace: TraceId,
    /// The number of sends that have no reply yet.
    outstanding: u8,
    /// The watchdog of the latest send, or `None` once its owner has replied.
    current: Option<Watchdog>,
    failures: Vec<ReplicaFailure>,
    /// Whether the request has a script. That would not finish sooner elsewhere, so only a distant owner has a time limit.
    pub(crate) has_script: bool,
}

impl Forwarding {
    pub(crate) fn new(attempts: Attempts, failover: Failover, needed: Quorum, trace: TraceId) -> Self {
        Self {
            attempts,
            failover,
            needed,
            trace,
            outstanding: 0,
            current: None,
            failures: Vec::new(),
            has_script: false,
        }
    }

    /// Returns the attempt number for the latest send.
    pub(crate) fn attempt(&self) -> u8 {
        self.attempts.in_doubt()
    }

    /// Handles an event of the operation. The first event must be [`Event::Start`].
    pub(crate) fn handle(&mut self, event: Event, step: &mut Step<'_>) -> Forward {
        match event {
            Event::Start => self.try_next(step),
            Event::Response(node, Response::Forwarded { sequence, reply }) => {
                self.outstanding -= 1;
                match reply {
                    reply if sequence == self.attempts.started() => self.on_reply(node, reply, step),
                    Ok(reply) if survives_later_attempts(&reply) => Forward::Finish(Ok(reply)),
                    _ if self.current.is_none() && self.outstanding == 0 => self.give_up(step),
                    _ => Forward::Wait,
                }
            }
            Event::Response(node, Response::Probed { is_alive }) => {
                if is_alive && let Some(watchdog) = &mut self.current {
                    watchdog.on_probe_response(node);
                }
                Forward::Wait
            }
            Event::Response(..) => Forward::Wait,
            Event::Timeout => self.on_timeout(step),
        }
    }

    /// Handles the reply to the latest send.
    fn on_reply(&mut self, node: NodeId, reply: Result<Box<Reply>, PeerError>, step: &mut Step<'_>) -> Forward {
        self.current = None;
        let error = match reply {
            Ok(reply) => match reply.error().cloned() {
                None => return Forward::Finish(Ok(reply)),
                Some(error) if matches!(error, ServeError::Unavailable(_)) || error.is_node_overloaded() => {
                    PeerError { reason: error.bare_reason(), maybe_executed: false }
                }
                // A failed condition was decided by consensus, which has also ruled out the earlier attempts.
                Some(error @ ServeError::Condition(_)) => return Forward::Finish(Err(error)),
                Some(error) => {
                    // The owner may be the only one that is cut off, so a retry should start at another owner.
                    if misses_working_node(&error, step.shared) {
                        step.shared.peers.avoid(node);
                        if self.failover == Failover::Repeat {
                            return self.leave(node, error.into(), step);
                        }
                    }
                    // Gossip takes seconds to report a disk that hangs, and the retry must not wait for that disk again.
                    if matches!(error, ServeError::Deadline(_)) {
                        step.shared.peers.avoid(node);
                    }
                    let is_in_doubt = self.attempts.in_doubt() > 0 || error.may_have_applied();
                    if self.failover != Failover::Supersede || !is_in_doubt {
                        return Forward::Finish(Err(error));
                    }
                    // The next owner would find the same stores full.
                    if let ServeError::Quorum(quorum) = &error
                        && error.is_full()
                        && quorum.nodes_with(ErrorCode::StoreFull).any(|full| ClusterHash::node_id(full) != node)
                    {
                        let quorum = QuorumError { may_appear: true, ..(**quorum).clone() };
                        return Forward::Finish(Err(ServeError::Quorum(Box::new(quorum))));
                    }
                    if !error.is_retryable() {
                        return Forward::Finish(Err(ServeError::Uncertain(error.bare_reason())));
                    }
                    error.into()
                }
            },
            Err(error) => error,
        };
        self.leave(node, error, step)
    }

    fn on_timeout(&mut self, step: &mut Step<'_>) -> Forward {
        let Some(watchdog) = &mut self.current else { return Forward::Wait };
        let node = watchdog.node;
        let has_nearer_owner = || {
            let is_distant = |node| step.shared.peer(node).is_distant(step.shared.timeouts.replica);
            let is_near = |other: &NodeId| step.shared.peer(*other).is_connected() && !is_distant(*other);
            is_distant(node) && self.attempts.untried().iter().any(is_near)
        };
        let is_best = self.has_script && !has_nearer_owner()
            || step.shared.peer(node).is_reply_arriving(watchdog.started)
            || failover::is_too_late_to_move(step.shared, node, &self.attempts, step.now)
            || failover::is_indispensable(step.shared, node, self.attempts.owners(), self.needed.size());
        if is_best && watchdog.lift_expired_limit(step.now) {
            set_timer(watchdog, step);
            return Forward::Wait;
        }
        match watchdog.on_timer(step.now, step.shared.peer(node).activity()) {
            Action::Probe => {
                let options = CallOptions { trace: self.trace, deadline: step.replica_deadline(), layout: None };
                step.call(node, PeerCall::Probe, options);
                set_timer(watchdog, step);
                Forward::Wait
            }
            Action::Abandon(stall) => {
                coverage::reached(Branch::ForwardAbandoned);
                self.leave(node, failover::abandon(step.shared, node, stall), step)
            }
        }
    }

    /// Records why an owner did not complete the request, and tries the next owner if that is safe.
    fn leave(&mut self, node: NodeId, PeerError { reason, maybe_executed }: PeerError, step: &mut Step<'_>) -> Forward {
        coverage::reached(Branch::ForwardFailed);
        let maybe_applied = maybe_executed && self.failover != Failover::Repeat;
        self.failures.retain(|failure| failure.node != node);
        self.failures.push(ReplicaFailure { node, reason, maybe_applied });
        self.attempts.record_failure(maybe_applied);
        if maybe_applied && self.failover != Failover::Supersede { self.give_up(step) } else { self.try_next(step) }
    }

    fn try_next(&mut self, step: &mut Step<'_>) -> Forward {
        let Some(node) = self.attempts.start_next(step.now) else {
            return if self.outstanding == 0 { self.give_up(step) } else { Forward::Wait };
        };

        let remaining = self.attempts.deadline.saturating_duration_since(step.now);
        let watchdog = Watchdog::new(node, step.shared.id, self.attempts.deadline, step.now);
        self.outstanding += 1;
        self.current = Some(watchdog);
        let deadline = match self.failover {
            Failover::LeaveToClient => step.now + remaining / 2,
            Failover::Repeat | Failover::Supersede | Failover::LeaveToSender => {
                set_timer(&watchdog, step);
                self.attempts.deadline
            }
        };
        Forward::SendTo { node, sequence: self.attempts.started(), deadline }
    }

    fn give_up(&self, step: &Step<'_>) -> Forward {
        let verb = if self.failover == Failover::Repeat { Verb::Read } else { Verb::Write };
        let may_appear = self.attempts.in_doubt() > 0;
        Forward::Finish(Err(quorum_error(step.shared, verb, self.needed, [], &self.failures, may_appear)))
    }
}

/// Checks whether an owner has missed its quorum for lack of a node that works as far as this node knows. Otherwise every
/// owner would fail alike, and avoiding them would only make this node compete with their proposers.
pub(crate) fn misses_working_node(error: &ServeError, base: &NodeHandles) -> bool {
    let ServeError::Quorum(quorum) = error else { return false };
    let is_working = |node| base.serves(node, ReadScope::All) && base.peer(node).state() == PeerState::Responsive;
    let mut missing = quorum.missing.iter().map(|(name, _)| ClusterHash::node_id(name));
    !error.is_full() && !error.has_old_layout() && missing.any(is_working)
}

fn set_timer(watchdog: &Watchdog, step: &mut Step<'_>) {
    match watchdog.timer(failover::probe_interval(step.shared, watchdog.node)) {
        Some(timer) => step.set_timer(timer),
        None => step.cancel_timer(),
    }
}

/// Checks whether the reply to an abandoned attempt is still valid. That is so if a later attempt finds the request's ID
/// in the key's history. A request that changed nothing leaves no ID, so a later attempt may yet change the key.
fn survives_later_attempts(reply: &Reply) -> bool {
    matches!(
        reply,
        Reply::Applied(
            Applied::Read(_) | Applied::Written { is_current: true, .. } | Applied::Replies { is_recorded: true, .. }
        )
    )
}
