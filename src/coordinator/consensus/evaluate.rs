//! Applies a batch of operations to the state of a key. This is a pure function, which a proposer may run several
//! times.

use bytes::Bytes;
use dynamomini_common::env::millis;
use dynamomini_model::types::{Condition, ConflictPolicy, NamespacePolicy};
use dynamomini_model::version::{Ballot, Context, NewValue, RequestId, Siblings, request_ids};
use dynamomini_replica::quota::QuotaCheck;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::{Effect, Inputs, Interpreter, KeyChange, LiveValue, Watch};
use dynamomini_wire::consensus::{KeyCommand, Operation, Submission, Write};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::KeyContext;
use dynamomini_wire::{atomic, rpc};

use crate::limits;

/// The size of the replies above which the remaining commands of a forwarded batch are left for a later one.
const REPLIES_BYTES_MAX: usize = 1024 * 1024;

/// The inputs to `evaluate` other than the key's state and the operations.
#[derive(Clone, Copy)]
pub(super) struct Environment<'a> {
    pub(super) policy: &'a NamespacePolicy,
    pub(super) interpreter: Option<&'a dyn Interpreter>,
    /// The limits on the key's namespace, unless every write fits.
    pub(super) quota: Option<&'a QuotaCheck>,
    /// Whether the key has the reserved prefix, so that commands may only read or delete it.
    pub(super) is_reserved: bool,
    /// The time by which expiry is judged.
    pub(super) now_ms: u64,
    /// The time from which a new TTL counts, or `None` if the time is unknown.
    pub(super) ttl_start_ms: Option<u64>,
    /// A new ID for the proposal. It is also the random seed for commands that make random choices.
    pub(super) id: RequestId,
    /// Checks whether there is time to evaluate (more of) the operation at this index. The first command always runs.
    pub(super) has_time: &'a dyn Fn(usize) -> bool,
}

/// The state of an operation before this evaluation. Only a new operation may change the key.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum History {
    New,
    Applied,
    /// An earlier attempt of these forwarded commands was applied, with these replies.
    Replied(Vec<Result<Blob, ServeError>>),
    /// The owners' request history does not reach back to the first attempt of the write.
    Unknown,
    /// The operation was not applied, and its sender may have stopped waiting for it: its deadline has passed, or a
    /// later attempt may exist. The sender may have written the key again since.
    Abandoned {
        /// Whether some owner may have stored an earlier proposal that contains the operation.
        was_proposed: bool,
    },
}

/// The result of one operation. It is valid only once consensus has chosen the proposal that contains the operation.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Outcome {
    /// Reads are ordered after all writes of their batch, so they return the chosen record.
    Read,
    Written(RequestId),
    Replied(Bytes),
    /// See [`Applied::Replies`](dynamomini_wire::consensus::Applied::Replies).
    Replies {
        replies: Vec<Result<Blob, ServeError>>,
        is_recorded: bool,
    },
    Failed(ServeError),
}

/// The result of a batch.
#[derive(Debug)]
pub(super) struct Evaluation {
    /// The outcomes of the operations, in batch order. There is at least one outcome. If the list is shorter than the
    /// batch, the remaining operations did not fit into the proposal.
    pub(super) outcomes: Vec<Outcome>,
    /// The new value, unless the batch changes nothing.
    pub(super) new: Option<NewValue>,
    /// The request ID that identifies this evaluation. If this ID later appears in the key's request history, the
    /// evaluation was applied.
    pub(super) id: RequestId,
}

/// Applies the operations to `base` in order.
pub(super) fn evaluate<'a>(
    base: &Siblings,
    operations: impl Iterator<Item = (&'a Submission, History)>,
    environment: Environment<'_>,
) -> Evaluation {
    let (requests, seen) = (Vec::new(), Context::new());
    let mut evaluator =
        Evaluator { base, environment, written: None, requests, seen, is_overwrite: false, commands: 0, changes: 0 };
    let mut outcomes = Vec::with_capacity(operations.size_hint().0);
    // Whether the previous operation was an unconditional write whose value no client can have read yet.
    let mut follows_overwrite = false;

    for (submission, history) in operations {
        let index = outcomes.len();
        if index > 0 && !(environment.has_time)(index) {
            break;
        }
        // One ID is reserved for the proposal itself.
        let is_full = evaluator.requests.len() + 1 == limits::PROPOSAL_REQUESTS_MAX;
        let outcome = match (&submission.operation, history) {
            (Operation::Read, _) => Outcome::Read,
            (_, History::Abandoned { was_proposed }) => {
                let text =
                    "the attempt was too late for consensus on the key, or was repeated at another owner".to_owned();
                Outcome::Failed(if was_proposed {
                    ServeError::Uncertain(text.into())
                } else {
                    ServeError::Overloaded(text.into())
                })
            }
            (Operation::Command(_), History::New) if environment.interpreter.is_none() => {
                Outcome::Failed(no_interpreter())
            }
            (Operation::Command(command), History::New) => {
                follows_overwrite = false;
                match &submission.forwarded {
                    None => evaluator.command(command).map_or_else(Outcome::Failed, Outcome::Replied),
                    Some(_) if is_full => break,
                    Some(forwarded) => evaluator.forwarded_commands(submission, forwarded.attempt.id, index),
                }
            }
            (Operation::Command(_), History::Replied(replies)) => Outcome::Replies { replies, is_recorded: true },
            (Operation::Command(_), History::Applied) => {
                Outcome::Failed(ServeError::Uncertain("the command was applied, but its reply is lost".into()))
            }
            (Operation::Command(_), History::Unknown) => {
                let text = "the owners have restarted and cannot tell whether the command was applied";
                Outcome::Failed(ServeError::Uncertain(text.into()))
            }
            (Operation::Write(write), history) => match evaluator.skip_outcome(write, &history) {
                Some(outcome) => {
                    follows_overwrite = false;
                    outcome
                }
                None => {
                    if follows_overwrite && write.condition.is_none() {
                        // This write replaces the previous write before anything has read its value, so the previous
                        // request ID need not be recorded. Without the ID, a delayed duplicate of the previous write
                        // may be applied later. That is harmless: its value was never visible, so it looks as if the
                        // write was applied only once, at that later time. Omitting the ID lets any number of
                        // overwrites share a consensus round, although a proposal holds only a few IDs.
                        evaluator.requests.pop();
                    } else if is_full {
                        break;
                    }
                    follows_overwrite = write.condition.is_none() && !write.retry && write.resolves_duplicates;
                    evaluator.write(write)
                }
            },
        };
        outcomes.push(outcome);
    }
    evaluator.finish(outcomes)
}

fn no_interpreter() -> ServeError {
    ServeError::Unavailable("this node cannot run commands yet".into())
}

struct Evaluator<'a> {
    base: &'a Siblings,
    environment: Environment<'a>,
    /// The latest change of the batch.
    written: Option<Written>,
    /// The IDs of the writes that the batch applies.
    requests: Vec<RequestId>,
    seen: Context,
    /// Whether the batch has replaced the value regardless of what it was.
    is_overwrite: bool,
    /// The number of commands that have run, and the number of those that have changed the key.
    commands: u64,
    changes: u64,
}

struct Written {
    /// `None` if the key is deleted.
    entry: Option<LiveValue>,
    /// Whether the change has a request ID of its own. Commands and expiry use the ID of the proposal.
    has_request_id: bool,
}

impl Evaluator<'_> {
    /// Deletes the key if its value has expired. This precedes every look at the value. The proposal then
    /// contains the tombstone, so no node can read or renew a value that an operation has reported as absent.
    fn expire(&mut self) {
        let now_ms = self.environment.now_ms;
        let has_expired = match &self.written {
            Some(written) => written.entry.as_ref().and_then(|entry| entry.expires_at).is_some_and(|at| at <= now_ms),
            None => self.base.has_expired(self.environment.policy.conflict, now_ms),
        };
        if has_expired {
            self.written = Some(Written { entry: None, has_request_id: false });
        }
    }

    /// Returns the key's live value. If there are several, it is the newest of them.
    fn current(&mut self) -> Option<LiveValue> {
        self.expire();
        match &self.written {
            Some(written) => written.entry.clone(),
            None => {
                let now_ms = self.environment.now_ms;
                let version = match self.environment.policy.conflict {
                    ConflictPolicy::LastWriteWins => self.base.latest(now_ms),
                    ConflictPolicy::Siblings => {
                        self.base.live(now_ms).max_by_key(|version| (self.base.visible_stamp(version), version.dot))
                    }
                }?;
                Some(LiveValue { value: version.value.clone()?, expires_at: version.expires_at })
            }
        }
    }

    /// Returns the outcome of a write that must be skipped, because it was or may have been applied already, because
    /// its condition fails or because it does not fit. Returns `None` if the write should be applied.
    fn skip_outcome(&mut self, write: &Write, history: &History) -> Option<Outcome> {
        if *history == History::Applied || self.requests.contains(&write.request) {
            return Some(Outcome::Written(write.request));
        }
        if *history == History::Unknown {
            let text = "the owners have restarted and cannot tell whether an earlier attempt of the write was applied";
            return Some(Outcome::Failed(ServeError::Uncertain(text.into())));
        }

        let failure = match write.condition {
            Some(Condition::IfAbsent) => self.current().is_some().then_some("the key already exists"),
            Some(Condition::IfCurrent) => {
                (!self.is_current(&write.context)).then_some("the key has changed since it was read; read it again")
            }
            None => None,
        };
        match failure {
            Some(text) => Some(Outcome::Failed(ServeError::Condition(text.to_owned()))),
            None => self.check_quota(write.value.as_ref()?.len()).err().map(Outcome::Failed),
        }
    }

    /// Checks that the namespace has room if the key's value is replaced with one of `new_len` bytes.
    fn check_quota(&mut self, new_len: usize) -> Result<(), ServeError> {
        let Some(quota) = self.environment.quota.filter(|quota| quota.may_reject(new_len)) else { return Ok(()) };
        quota.admit(self.current().map(|current| current.value.len()), new_len)
    }

    /// Checks whether the key has several live values.
    fn has_siblings(&self) -> bool {
        self.written.is_none()
            && self.environment.policy.conflict == ConflictPolicy::Siblings
            && self.base.live(self.environment.now_ms).nth(1).is_some()
    }

    /// Checks whether the key is unchanged since the read that returned this context.
    fn is_current(&self, read: &KeyContext) -> bool {
        if self.written.is_some() {
            return false;
        }
        if self.base.versions().is_empty() {
            // The key has no record. If the reader saw a write, the key was deleted since and its tombstone was
            // collected.
            return read.request_ids.is_empty();
        }

        // A context with a ballot covers all lower ballots, but the reader may have seen a proposal that was never
        // chosen. It is therefore not enough that the context covers the current proposal: the reader must have seen
        // exactly this proposal. That is true if the two ballots are equal. It is also true if the same value was
        // proposed again under a higher ballot. In that case, the request that wrote the value (the proposal's origin)
        // is among the request IDs that the reader saw.
        let ballot = Ballot::of(&read.context);
        let has_proposal = self.base.proposal().is_none_or(|proposal| {
            proposal.dot == ballot.dot()
                || ballot < self.base.ballot() && request_ids::contains(&read.request_ids, proposal.origin())
        });
        has_proposal && self.base.unseen(&read.context, &read.request_ids).all(|version| version.is_proposal())
    }

    /// Like [`Self::is_current`], but the key also counts as changed if its value has expired since the read.
    fn is_unchanged(&mut self, watch: &Watch) -> bool {
        self.is_current(&watch.context) && self.current().is_some() == watch.existed
    }

    fn write(&mut self, write: &Write) -> Outcome {
        let entry =
            write.value.as_ref().map(|value| LiveValue { value: value.0.clone(), expires_at: write.expires_at });
        self.written = Some(Written { entry, has_request_id: true });
        self.is_overwrite |= write.condition.is_none();
        self.requests.push(write.request);
        self.seen.merge(&write.context.context);
        Outcome::Written(write.request)
    }

    /// Runs the commands that another node has forwarded together, or as many of them as time and space allow. If they
    /// change the key, the proposal lists their ID, so that a later attempt does not run them again.
    fn forwarded_commands(&mut self, submission: &Submission, id: RequestId, index: usize) -> Outcome {
        let (changes, mut replies, mut bytes) = (self.changes, Vec::new(), 0);
        for command in submission.commands() {
            if !replies.is_empty() && (bytes > REPLIES_BYTES_MAX || !(self.environment.has_time)(index)) {
                break;
            }
            let reply = self.command(command);
            bytes += reply.as_ref().map_or(0, Bytes::len);
            replies.push(reply.map(Blob));
        }
        let is_recorded = self.changes > changes;
        self.requests.extend(is_recorded.then_some(id));
        Outcome::Replies { replies, is_recorded }
    }

    /// Runs a command and returns its reply.
    fn command(&mut self, command: &KeyCommand) -> Result<Bytes, ServeError> {
        if command.watch.as_ref().is_some_and(|watch| !self.is_unchanged(watch)) {
            return Err(ServeError::Condition("the watched key has changed".to_owned()));
        }
        let Environment { policy, interpreter, now_ms, id, .. } = self.environment;
        let interpreter = interpreter.ok_or_else(no_interpreter)?;
        let ttl_start_ms = self.environment.ttl_start_ms.ok_or_else(ServeError::unknown_time)?;

        let seed = id.client ^ id.sequence.rotate_left(32) ^ self.commands;
        self.commands += 1;
        let default_expiry = policy.ttl.map(|ttl| ttl_start_ms.saturating_add(millis(ttl)));
        let current = self.current();
        let inputs = Inputs {
            command: &command.encoded.0,
            current: current.as_ref(),
            has_siblings: self.has_siblings(),
            now_ms,
            ttl_start_ms,
            seed,
            default_expiry,
        };
        // The interpreter has no side effects, so a bug in one command need not fail the other requests of the shard.
        let effect = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| interpreter.interpret(inputs)));
        let Effect { change, reply, is_overwrite } =
            effect.map_err(|_| ServeError::Internal("the command has panicked".to_owned()))?;
        let entry = match change {
            KeyChange::Keep => return Ok(reply),
            KeyChange::Delete => None,
            KeyChange::Put { .. } if self.environment.is_reserved => return Err(atomic::reserved_key()),
            KeyChange::Put { value, expiry } => {
                rpc::check_value(value.len())?;
                self.check_quota(value.len())?;
                let expires_at = expiry.resolve(default_expiry);
                Some(LiveValue { value, expires_at })
            }
        };
        self.written = Some(Written { entry, has_request_id: false });
        // A transaction that follows `WATCH` depends on the value that the client has read.
        self.is_overwrite |= is_overwrite && command.watch.is_none();
        self.changes += 1;
        Ok(reply)
    }

    fn finish(self, outcomes: Vec<Outcome>) -> Evaluation {
        let Self { environment, written, mut requests, seen, is_overwrite, .. } = self;
        let mut id = environment.id;
        let Some(Written { entry, has_request_id }) = written else { return Evaluation { outcomes, new: None, id } };

        // The last ID must be that of the operation that wrote the value.
        match requests[..] {
            _ if !has_request_id => requests.push(id),
            // If the batch consists of a single write, the write's own ID identifies the proposal. Every attempt to
            // propose that write has the same outcome, so the attempts need not be told apart.
            [only] if outcomes.len() == 1 => id = only,
            _ => requests.insert(0, id),
        }
        let expires_at = entry.as_ref().and_then(|entry| entry.expires_at);
        let new = NewValue { value: entry.map(|entry| entry.value), expires_at, requests, seen, is_overwrite };
        Evaluation { outcomes, new: Some(new), id }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use dynamomini_placement::quorum::SiteMajorities;
    use dynamomini_wire::command::Expiry;
    use dynamomini_wire::consensus::{Attempt, Forwarded};
    use dynamomini_wire::script::ScriptRequest;

    use super::*;

    const ID: RequestId = RequestId { client: 9, sequence: 0 };

    fn id(sequence: u64) -> RequestId {
        RequestId { client: 1, sequence }
    }

    fn write(sequence: u64, condition: Option<Condition>, context: KeyContext) -> Operation {
        let value = Some(Blob(Bytes::from(sequence.to_string())));
        let (request, retry, sees_newest_only) = (id(sequence), false, false);
        Operation::Write(Write {
            request,
            retry,
            value,
            expires_at: None,
            condition,
            context,
            sees_newest_only,
            resolves_duplicates: true,
        })
    }

    fn set(sequence: u64) -> Operation {
        write(sequence, None, KeyContext::default())
    }

    /// A test interpreter that appends the command's bytes to the value and replies with the new value.
    pub(crate) struct Append;

    impl Interpreter for Append {
        fn interpret(&self, inputs: Inputs<'_>) -> Effect {
            let value = Bytes::from([inputs.current.map_or(&[][..], |entry| &entry.value), inputs.command].concat());
            let change = KeyChange::Put { value: value.clone(), expiry: Expiry::Never };
            Effect { change, reply: value, is_overwrite: false }
        }

        fn transact(&self, _: dynamomini_wire::command::TransactionInputs<'_>) -> Option<Bytes> {
            None
        }

        fn encode_modifications(&self, _: &Blob, _: &[dynamomini_wire::modify::Modification]) -> Blob {
            unreachable!("these tests have no native clients")
        }

        fn is_expensive(&self, _: &[u8]) -> bool {
            false
        }

        fn serve_script(&self, _: ScriptRequest) -> Option<Bytes> {
            None
        }
    }

    fn command() -> Operation {
        Operation::Command(KeyCommand { encoded: Blob::copy(b"+"), watch: None })
    }

    pub(crate) fn submission(operation: Operation) -> Submission {
        let (namespace, key, sites) = ("default".parse().unwrap(), Blob::copy(b"key"), SiteMajorities::None);
        Submission {
            namespace,
            key,
            operation,
            replicas: 0,
            sites,
            sloppy: false,
            age_ms: 0,
            forwarded: None,
            known_values: None,
        }
    }

    /// Returns `count` commands that were forwarded together.
    fn forwarded(sequence: u64, count: usize) -> Submission {
        let more = vec![KeyCommand { encoded: Blob::copy(b"+"), watch: None }; count - 1];
        let forwarded = Forwarded { attempt: Attempt { id: id(sequence), number: 0 }, age_ms: 0, more };
        Submission { forwarded: Some(Box::new(forwarded)), ..submission(command()) }
    }

    fn run_all(base: &Siblings, submissions: &[Submission], history: &History, has_time: bool) -> Evaluation {
        let (policy, has_time) = (&NamespacePolicy::default(), &|_| has_time);
        let environment = Environment {
            policy,
            interpreter: Some(&Append),
            quota: None,
            is_reserved: false,
            now_ms: 1,
            ttl_start_ms: Some(1),
            id: ID,
            has_time,
        };
        evaluate(base, submissions.iter().map(|submission| (submission, history.clone())), environment)
    }

    fn run(base: &Siblings, operations: &[Operation], history: History) -> Evaluation {
        run_all(base, &operations.iter().cloned().map(submission).collect::<Vec<_>>(), &history, true)
    }

    fn replies(texts: &[&str]) -> Vec<Result<Blob, ServeError>> {
        texts.iter().map(|text| Ok(Blob::copy(text.as_bytes()))).collect()
    }

    #[test]
    fn forwarded_commands_share_one_id() {
        let batches: Vec<Submission> = (1..=10).map(|sequence| forwarded(sequence, 2)).collect();
        let Evaluation { outcomes, new, .. } = run_all(&Siblings::new(), &batches, &History::New, true);
        assert_eq!(outcomes[1], Outcome::Replies { replies: replies(&["+++", "++++"]), is_recorded: true });

        // The remaining batches wait for the next proposal, because a proposal lists every batch that it applies.
        let listed: Vec<RequestId> = (1..=outcomes.len() as u64).map(id).chain([ID]).collect();
        assert_eq!((listed.len(), new.unwrap().requests), (limits::PROPOSAL_REQUESTS_MAX, listed));
    }

    #[test]
    fn forwarded_commands_stop_when_time_is_up() {
        let evaluation = run_all(&Siblings::new(), &[forwarded(1, 3), forwarded(2, 1)], &History::New, false);
        assert_eq!(evaluation.outcomes, [Outcome::Replies { replies: replies(&["+"]), is_recorded: true }]);
    }

    #[test]
    fn repeated_commands_do_not_run_again() {
        let repeat = |history| run_all(&Siblings::new(), &[forwarded(1, 1)], &history, true);
        let known = repeat(History::Replied(replies(&["earlier"])));
        assert_eq!(known.outcomes, [Outcome::Replies { replies: replies(&["earlier"]), is_recorded: true }]);
        assert!(known.new.is_none());

        for history in [History::Applied, History::Unknown] {
            let Evaluation { outcomes, new, .. } = repeat(history);
            assert!(matches!(outcomes[..], [Outcome::Failed(ServeError::Uncertain(_))]) && new.is_none());
        }
    }

    fn after(base: &Siblings, ballot: u64, operation: Operation) -> Siblings {
        base.propose(Ballot(ballot), run(base, &[operation], History::New).new.unwrap(), 1)
    }

    fn is_current(state: &Siblings, read: &Siblings) -> bool {
        let context = KeyContext { position: 0, context: read.context().clone(), request_ids: read.requests_seen() };
        run(state, &[write(99, Some(Condition::IfCurrent), context)], History::New).new.is_some()
    }

    #[test]
    fn operations_see_each_other_in_order() {
        let absent = write(2, Some(Condition::IfAbsent), KeyContext::default());
        let evaluation = run(&Siblings::new(), &[set(1), command(), absent, command()], History::New);
        assert!(matches!(evaluation.outcomes[2], Outcome::Failed(ServeError::Condition(_))));
        assert_eq!(evaluation.outcomes[3], Outcome::Replied("1++".into()));
        assert_eq!(evaluation.new.unwrap().requests, [id(1), ID]);
    }

    #[test]
    fn consecutive_overwrites_share_one_id() {
        let evaluation = run(&Siblings::new(), &(1..=50).map(set).collect::<Vec<_>>(), History::New);
        assert_eq!(evaluation.outcomes.len(), 50);
        assert_eq!(evaluation.new.unwrap().requests, [ID, id(50)]);
    }

    #[test]
    fn batch_ends_when_ids_run_out() {
        let operations: Vec<Operation> = (1..=10).flat_map(|sequence| [set(sequence), command()]).collect();
        let evaluation = run(&Siblings::new(), &operations, History::New);
        assert_eq!(evaluation.outcomes.len(), 6);
        assert_eq!(evaluation.new.unwrap().requests.len(), limits::PROPOSAL_REQUESTS_MAX);
    }

    #[test]
    fn write_is_not_applied_twice() {
        let evaluation = run(&Siblings::new(), &[set(1), command(), set(1)], History::New);
        assert_eq!(evaluation.new.unwrap().value.unwrap(), "1+");
        assert!(run(&Siblings::new(), &[set(1)], History::Applied).new.is_none());

        let unknown = run(&Siblings::new(), &[set(1)], History::Unknown);
        assert!(unknown.new.is_none() && matches!(unknown.outcomes[0], Outcome::Failed(ServeError::Uncertain(_))));
    }

    #[test]
    fn overdue_operation_changes_nothing() {
        let run = |was_proposed| run(&Siblings::new(), &[set(1), command()], History::Abandoned { was_proposed });
        let (unsent, proposed) = (run(false), run(true));
        assert!(unsent.new.is_none() && proposed.new.is_none());
        assert!(unsent.outcomes.iter().all(|outcome| matches!(outcome, Outcome::Failed(ServeError::Overloaded(_)))));
        assert!(proposed.outcomes.iter().all(|outcome| matches!(outcome, Outcome::Failed(ServeError::Uncertain(_)))));
    }

    #[test]
    fn if_current_needs_exactly_the_value_that_was_read() {
        let first = after(&Siblings::new(), 1, set(1));
        let lost = after(&first, 2, set(2));
        assert!(is_current(&first, &first) && is_current(&first.propose_again(Ballot(3)), &first));
        assert!(!is_current(&lost, &first) && !is_current(&first, &Siblings::new()));
        assert!(!is_current(&first, &lost) && !is_current(&first.propose_again(Ballot(3)), &lost));
        assert!(!is_current(&Siblings::new(), &first));
    }
}
