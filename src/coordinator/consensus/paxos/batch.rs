//! The operations that are decided together, and what is known about their earlier proposals.

use std::time::Duration;

use dynamomini_common::coverage::Branch;
use dynamomini_common::{coverage, limits};
use dynamomini_model::types::Condition;
use dynamomini_model::version::{Ballot, RequestId, Siblings};
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::voting::LocalRecord;
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::Interpreter;
use dynamomini_wire::consensus::{Attempt, AttemptInfo, Operation, ProposedReplies, Submission, Write};
use dynamomini_wire::error::ServeError;
use tokio::time::Instant;

use crate::consensus::evaluate::{History, Outcome};
use crate::consensus::paxos::context::RoundContext;
use crate::consensus::paxos::promises::{Inquiry, Promises};
use crate::key_queue::{Key, Pending};

/// The size above which the replies of forwarded commands are not sent to the other owners. If the proposer fails
/// before it responds, such commands end as uncertain.
const SHARED_REPLIES_BYTES_MAX: usize = limits::LANE_FRAME_MAX / 4;

/// The operations that are decided together.
pub(crate) struct RoundBatch {
    pub(crate) key: Key,
    pub(crate) operations: Vec<Pending>,
    /// Earlier proposals for this batch that some owner may have stored. Any of them may still be chosen, because
    /// another proposer can find it and propose it again.
    pub(super) undecided: Vec<Undecided>,
    /// The number of operations, counted from the start of the batch, that some owner may have stored as part of a
    /// proposal. These operations may have had an effect even if the proposal was not chosen: a read that bypasses
    /// consensus may have returned the proposed value, or the proposal may have replaced the siblings of a `put`.
    pub(crate) in_doubt: usize,
    /// The replies that the forwarded commands got in the proposals of their earlier attempts.
    replies: Vec<ProposedReplies>,
}

/// A proposal that contains operations of the batch.
pub(super) struct Undecided {
    pub(super) id: RequestId,
    pub(super) ballot: Ballot,
    pub(super) sent: Instant,
    pub(super) outcomes: Vec<Outcome>,
}

/// The record to which a batch is applied.
pub(crate) enum Base {
    /// This node's record, which a fast round assumes to be current.
    Local(LocalRecord),
    /// The record that phase 1 returned.
    Promised(Box<Promises>),
    /// No record, because the only copy is corrupt. The error applies unless the batch overwrites the key.
    Lost(ServeError),
}

impl Base {
    /// Returns the decoded record, unless it is lost.
    pub(crate) fn state(&self) -> Option<&Siblings> {
        match self {
            Self::Local(local) => Some(&local.state),
            Self::Promised(promises) => Some(&promises.base),
            Self::Lost(_) => None,
        }
    }
}

impl RoundBatch {
    pub(crate) fn new(key: Key, operations: Vec<Pending>) -> Self {
        Self { key, operations, undecided: Vec::new(), in_doubt: 0, replies: Vec::new() }
    }

    pub(super) fn writes(&self) -> impl Iterator<Item = &Write> {
        self.operations.iter().filter_map(|pending| match pending.operation() {
            Operation::Write(write) => Some(write),
            Operation::Read | Operation::Command(_) => None,
        })
    }

    /// Returns the attempts of the operations that their senders may repeat.
    pub(super) fn attempts(&self) -> impl Iterator<Item = Attempt> {
        self.operations.iter().filter_map(Pending::attempt)
    }

    /// Checks whether an earlier attempt of a forwarded operation may be running on another node.
    pub(super) fn has_repeated(&self) -> bool {
        self.operations.iter().any(|pending| pending.submission.is_repeated())
    }

    /// Checks whether the operations are from the key's [leader](crate::consensus::Submitter::Leader).
    pub(crate) fn is_from_leader(&self) -> bool {
        self.operations.iter().all(|pending| pending.is_from_leader)
    }

    /// Checks that the namespace still accepts the operations. An atomic namespace accepts only those of a leader.
    pub(crate) fn check_namespace(&self, view: &ClusterView) -> Result<(), ServeError> {
        if !self.is_from_leader() && view.is_atomic(&self.key.namespace) {
            return Err(ServeError::Unavailable(format!("namespace {} has become atomic", self.key.namespace).into()));
        }
        Ok(())
    }

    /// Checks whether the batch starts by replacing the value, so that it does not depend on the old one.
    pub(crate) fn is_overwrite(&self) -> bool {
        matches!(self.operations[0].operation(), Operation::Write(Write { condition: None, .. }))
    }

    /// Checks whether an outcome may depend on the contents or the size of the key's current value.
    pub(crate) fn needs_value(&self, interpreter: Option<&dyn Interpreter>) -> bool {
        self.operations.iter().any(|pending| match pending.operation() {
            Operation::Read => true,
            // A write that replaces a value is checked against the quota with the size of that value.
            Operation::Write(write) => write.value.is_some() && write.condition != Some(Condition::IfAbsent),
            Operation::Command(_) => interpreter.is_none_or(|interpreter| {
                pending.submission.commands().any(|command| interpreter.needs_value(&command.encoded))
            }),
        })
    }

    /// Returns the age of the oldest operation that may also have been sent to another node.
    pub(super) fn age(&self, now: Instant) -> Duration {
        let has_id =
            |pending: &&Pending| matches!(pending.operation(), Operation::Write(_)) || pending.attempt().is_some();
        self.operations.iter().filter(has_id).map(|pending| pending.age(now)).max().unwrap_or_default()
    }

    /// Returns the questions for phase 1.
    pub(super) fn inquiry(&self, now: Instant) -> Inquiry {
        // Mark retried writes as sent twice. The owners then remember their request IDs until no duplicate can still be
        // in flight.
        let writes = self.writes().map(|write| if write.retry { write.request.sent_twice() } else { write.request });
        let repeated = self.attempts().filter(|attempt| attempt.number > 0).map(|attempt| attempt.id);
        let proposals = self.undecided.iter().map(|undecided| undecided.id);
        let requests =
            writes.chain(repeated).chain(proposals).chain(self.replies.iter().map(|replies| replies.proposal));
        let ages = self.undecided.iter().map(|undecided| now.saturating_duration_since(undecided.sent));
        Inquiry {
            requests: requests.collect(),
            attempts: self.attempts().collect(),
            age: ages.fold(self.age(now), Duration::max),
        }
    }

    /// Keeps the replies that the owners have reported. Returns whether another phase 1 is needed to find out which of
    /// them were chosen: the owner that holds a reply may have missed the decision.
    pub(super) fn learn_replies(&mut self, promises: &Promises) -> bool {
        let known = self.replies.len();
        for replies in promises.replies() {
            if !self.replies.contains(replies) {
                self.replies.push(replies.clone());
            }
        }
        let is_missing = |id| promises.is_applied(id) && self.chosen_replies(id, promises).is_none();
        self.replies[known..].iter().any(|replies| is_missing(replies.id))
    }

    fn chosen_replies(&self, id: RequestId, promises: &Promises) -> Option<Vec<Result<Blob, ServeError>>> {
        let chosen = self.replies.iter().find(|replies| replies.id == id && promises.is_applied(replies.proposal))?;
        blob::decode(&chosen.encoded.0).ok()
    }

    /// Returns the operations to apply to `base`, each with its history.
    pub(crate) fn histories(
        &self,
        context: &RoundContext<'_>,
        base: &Base,
    ) -> impl Iterator<Item = (&Submission, History)> {
        let operations = self.operations.iter().enumerate();
        operations.map(move |(index, pending)| (&pending.submission, self.history(index, context, base)))
    }

    /// Returns the state of an operation before it is applied to `base`.
    ///
    /// An operation is only applied to a base that was read before the operation's deadline. It therefore cannot take
    /// effect after a write that was sent later than that deadline, however long this node is paused.
    fn history(&self, index: usize, context: &RoundContext<'_>, base: &Base) -> History {
        let now = context.now;
        let pending = &self.operations[index];
        let mut is_abandoned = pending.deadline <= now;
        if let Base::Promised(promises) = base {
            let id = match pending.operation() {
                Operation::Write(write) => Some(write.request),
                Operation::Command(_) => pending.attempt().map(|attempt| attempt.id),
                Operation::Read => None,
            };
            if let Some(id) = id.filter(|id| promises.is_applied(*id)) {
                coverage::reached(if pending.is_command() {
                    Branch::ForwardedCommandFound
                } else {
                    Branch::DuplicateInHistory
                });
                return self.chosen_replies(id, promises).map_or(History::Applied, History::Replied);
            }
            // The first attempt of a command can only have been applied by a later one, which is checked below.
            let may_be_duplicate = id.is_some() && (!pending.is_command() || pending.submission.is_repeated());
            if may_be_duplicate && !promises.history_covers(context, pending.age(now)) {
                // A first attempt must not be applied either, because its retry may have overtaken it. But its sender
                // knows whether it has sent a retry, so the error only needs to describe this attempt.
                let is_first = matches!(pending.operation(), Operation::Write(Write { retry: false, .. }))
                    && !pending.submission.is_repeated()
                    && index >= self.in_doubt;
                return if is_first { History::Abandoned { was_proposed: false } } else { History::Unknown };
            }
            let age = pending.attempt_age(now);
            let is_superseded = pending.attempt().is_some_and(|attempt| !promises.is_latest(context, attempt, age));
            coverage::reached_if(is_superseded, Branch::AttemptSuperseded);
            is_abandoned |= is_superseded;
        }
        if is_abandoned { History::Abandoned { was_proposed: index < self.in_doubt } } else { History::New }
    }

    /// Returns what the owners need to know about the forwarded operations in a proposal, if it has any.
    pub(super) fn attempt_info(&self, proposal: RequestId, outcomes: &[Outcome]) -> Option<Box<AttemptInfo>> {
        let mut info = AttemptInfo::default();
        for (pending, outcome) in self.operations.iter().zip(outcomes) {
            let Some(attempt) = pending.attempt() else { continue };
            info.attempts.push(attempt);
            if let Outcome::Replies { replies, is_recorded: true } = outcome
                && replies.iter().flatten().map(|reply| reply.len()).sum::<usize>() <= SHARED_REPLIES_BYTES_MAX
            {
                info.replies.push(ProposedReplies { id: attempt.id, proposal, encoded: blob::encode(replies) });
            }
        }
        (!info.attempts.is_empty()).then(|| Box::new(info))
    }

    /// Fails all operations. An operation that was part of a proposal may still be applied later, so its error says
    /// that the outcome is unknown. The errors of all remaining operations say that nothing was applied.
    pub(crate) fn fail(&mut self, error: &ServeError) {
        for (index, pending) in self.operations.drain(..).enumerate() {
            let may_be_applied = index < self.in_doubt && *pending.operation() != Operation::Read;
            (pending.respond)(Err(match error.clone() {
                ServeError::Quorum(mut quorum) => {
                    quorum.may_appear = may_be_applied;
                    ServeError::Quorum(quorum)
                }
                error if may_be_applied => ServeError::Uncertain(error.bare_reason()),
                error @ ServeError::Uncertain(_) => ServeError::Unavailable(error.bare_reason()),
                error => error,
            }));
        }
    }
}
