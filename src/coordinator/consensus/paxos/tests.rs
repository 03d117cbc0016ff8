//! Runs two proposers against three acceptors, without a runtime. The acceptors are the replica's own batch planner.
//!
//! Each write appends a unique byte to one key, and returns the new value. Consensus is correct if every value that a
//! client sees is a prefix of the last one. Time stands still, and a timeout is an event that can happen at any point.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use dynamomini_model::types::{Bucket, Epoch, NamespacePolicy, TraceId};
use dynamomini_model::version::RequestId;
use dynamomini_placement::quorum::Quorum;
use dynamomini_replica::Apply;
use dynamomini_replica::acceptor::Acceptor;
use dynamomini_replica::locator::{KeyLocation, Owners};
use dynamomini_replica::op::PrepareVote;
use dynamomini_replica::testing::{TREE, TestReplica};
use dynamomini_storage::StorageKey;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::{Accept, Applied, KeyCommand, Operation, Promise};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;
use tracing::Span;

use super::*;
use crate::consensus::evaluate::tests::{Append, submission};
use crate::consensus::evaluate::{Environment, evaluate};
use crate::key_queue::{Key, Pending};

/// The owners. `A` and `B` also propose.
const OWNERS: [NodeId; 3] = [A, B, C];
const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

static KEY: StorageKey = StorageKey { bucket: Bucket(1), key: Bytes::from_static(b"key") };
/// The time for which the owners remember requests.
const HISTORY: Duration = Duration::from_secs(600);

fn index(node: NodeId) -> usize {
    OWNERS.iter().position(|owner| *owner == node).unwrap()
}

impl LocalReplica for TestReplica {
    fn acceptor(&self) -> &Acceptor {
        &self.acceptor
    }

    fn epoch(&self) -> Epoch {
        self.epoch
    }

    fn was_replaced(&self, key: &StorageKey, request: RequestId) -> Result<bool, ServeError> {
        Ok(self.remembers(key, request))
    }

    fn dedup_window(&self, _: Bucket) -> Duration {
        HISTORY
    }
}

fn context(id: NodeId, replica: &TestReplica, now: Instant) -> RoundContext<'_> {
    let owners = Owners { tree: TREE, read: &OWNERS, other: &[] };
    let majority = [Quorum::any(2); 2];
    let voters = Voters { owners, absent: &[], majority, needed: majority };
    let interpreter = Some(&Append as _);
    RoundContext { now, id, key: &KEY, hash: &replica.hash, voters, is_before_reading: false, interpreter, replica }
}

/// A request of a proposer's phase, or the response to it.
struct Message {
    proposer: NodeId,
    phase: u64,
    owner: NodeId,
    body: Body,
}

enum Body {
    ReadBase,
    Base(Option<Box<LocalRecord>>),
    Prepare(Prepare),
    Prepared(Result<Prepared, PeerError>),
    Confirm,
    Confirmed(Result<Fetched, PeerError>),
    Accept { accept: Accept, is_relayed: bool },
    OwnVote(Box<Proposal>),
    Voted(Result<Vote, PeerError>),
}

impl Body {
    /// Returns a copy, unless the message is delivered at most once.
    fn duplicate(&self) -> Option<Self> {
        match self {
            Self::Prepare(prepare) => Some(Self::Prepare(prepare.clone())),
            Self::Prepared(prepared) => Some(Self::Prepared(prepared.clone())),
            Self::Confirm => Some(Self::Confirm),
            Self::Confirmed(fetched) => Some(Self::Confirmed(fetched.clone())),
            Self::Accept { accept, is_relayed: true } => {
                Some(Self::Accept { accept: accept.clone(), is_relayed: true })
            }
            Self::Voted(vote) => Some(Self::Voted(vote.clone())),
            Self::ReadBase | Self::Base(_) | Self::Accept { .. } | Self::OwnVote(_) => None,
        }
    }

    /// Returns the response that the proposer gets if this message is lost.
    fn lost(&self) -> Self {
        let error = PeerError { reason: "timed out".into(), maybe_executed: true };
        match self {
            Self::ReadBase | Self::Base(_) => Self::Base(None),
            Self::Prepare(_) | Self::Prepared(_) => Self::Prepared(Err(error)),
            Self::Confirm | Self::Confirmed(_) => Self::Confirmed(Err(error)),
            Self::Accept { .. } | Self::OwnVote(_) | Self::Voted(_) => Self::Voted(Err(error)),
        }
    }
}

#[derive(Default)]
struct TestProposer {
    paxos: Option<Paxos>,
    /// The number of the current phase. Responses to earlier ones are discarded.
    phase: u64,
    is_in_round: bool,
}

/// An operation that has ended.
struct Completed {
    /// The appended byte, or `None` for a read.
    byte: Option<u8>,
    /// The length of the longest value that any client had seen when the operation started.
    seen_before: usize,
    result: Result<Vec<u8>, ServeError>,
}

/// The numbers of the events without which a test would prove little.
#[derive(Debug, Default)]
struct Counts {
    fast_proposals: u32,
    full_rounds: u32,
    repeated_proposals: u32,
    confirmations: u32,
    conflicts: u32,
    failures_in_doubt: u32,
}

struct Cluster {
    now: Instant,
    rng: StdRng,
    replicas: [TestReplica; 3],
    proposers: [TestProposer; 2],
    network: VecDeque<Message>,
    completed: Arc<Mutex<Vec<Completed>>>,
    evaluations: u64,
    counts: Counts,
}

impl Cluster {
    fn new(seed: u64) -> Self {
        Self {
            now: Instant::now(),
            rng: StdRng::seed_from_u64(seed),
            replicas: OWNERS.map(|owner| TestReplica::new(owner.0)),
            proposers: Default::default(),
            network: VecDeque::new(),
            completed: Arc::default(),
            evaluations: 0,
            counts: Counts::default(),
        }
    }

    /// Gives an idle proposer a batch, in which a byte is an append and `None` is a read.
    fn submit(&mut self, id: NodeId, bytes: &[Option<u8>]) {
        let seen_before = self.completed.lock().iter().flat_map(|done| &done.result).map(Vec::len).max().unwrap_or(0);
        let hash = self.replicas[0].hash;
        let pending = |&byte: &Option<u8>| {
            let append = |byte| Operation::Command(KeyCommand { encoded: Blob::copy(&[byte]), watch: None });
            let completed = self.completed.clone();
            let respond = move |applied: Result<Applied, ServeError>| {
                let result = applied.map(|applied| match applied {
                    Applied::Replied(value) => value.0.to_vec(),
                    Applied::Read(None) => Vec::new(),
                    Applied::Read(Some(found)) => {
                        let state = record::decode(&hash, &KEY.key, &found.0).unwrap();
                        state.proposal().and_then(|version| version.value.clone()).unwrap_or_default().to_vec()
                    }
                    other => panic!("unexpected result: {other:?}"),
                });
                completed.lock().push(Completed { byte, seen_before, result });
            };
            Pending {
                submission: submission(byte.map_or(Operation::Read, append)),
                sent: self.now,
                deadline: self.now + HISTORY,
                trace: TraceId::NONE,
                span: Span::none(),
                is_pinned: true,
                is_from_leader: false,
                respond: Box::new(respond),
            }
        };
        let operations = bytes.iter().map(pending).collect();
        let location = KeyLocation { position: 0, storage_key: KEY.clone() };
        let key = Key { namespace: "default".parse().unwrap(), location };
        assert!(self.proposers[index(id)].paxos.replace(Paxos::new(RoundBatch::new(key, operations))).is_none());
    }

    /// Starts a round if the proposer is between two rounds. Returns whether it is.
    fn start_round(&mut self, id: NodeId) -> bool {
        let TestProposer { paxos: Some(paxos), is_in_round: is_in_round @ false, .. } = &mut self.proposers[index(id)]
        else {
            return false;
        };
        *is_in_round = true;
        let context = &context(id, &self.replicas[index(id)], self.now);
        // Small steps make the proposers pick equal ballots.
        let steps = self.rng.random_range(1..=3);
        let action = if paxos.is_fast() { paxos.fast_round(context) } else { paxos.full_round(context, steps) };
        self.perform(id, action);
        true
    }

    fn time_out(&mut self, id: NodeId) {
        let TestProposer { paxos: Some(paxos), is_in_round: true, .. } = &mut self.proposers[index(id)] else { return };
        let context = &context(id, &self.replicas[index(id)], self.now);
        let is_reading = paxos.tally().is_none();
        let action = if is_reading { paxos.on_local_record(context, None) } else { paxos.poll(context, true) };
        self.perform(id, action);
    }

    /// Fails the batch of a proposer that is between two rounds, as its deadline would.
    fn give_up(&mut self, id: NodeId) {
        let proposer = &mut self.proposers[index(id)];
        if !proposer.is_in_round
            && let Some(mut paxos) = proposer.paxos.take()
        {
            paxos.batch.fail(&ServeError::Overloaded("timed out".into()));
        }
    }

    fn perform(&mut self, id: NodeId, mut action: Action) {
        let replica = &self.replicas[index(id)];
        let context = &context(id, replica, self.now);
        let TestProposer { paxos: batch, phase, is_in_round } = &mut self.proposers[index(id)];
        let paxos = batch.as_mut().unwrap();
        let mut send = |phase, owner, body| self.network.push_back(Message { proposer: id, phase, owner, body });
        loop {
            match action {
                Action::ReadBase { .. } => return send(*phase, id, Body::ReadBase),
                Action::Evaluate(base) => {
                    self.evaluations += 1;
                    let evaluation = evaluate_batch(paxos, context, &base, self.evaluations);
                    action = paxos.on_evaluated(context, base, evaluation, 1).unwrap();
                    continue;
                }
                Action::Prepare => {
                    self.counts.full_rounds += 1;
                    *phase += 1;
                    let prepare = paxos.prepare(context, None);
                    for owner in OWNERS {
                        send(*phase, owner, Body::Prepare(prepare.clone()));
                    }
                }
                Action::Confirm { .. } => {
                    self.counts.confirmations += 1;
                    *phase += 1;
                    for owner in context.other_voters() {
                        send(*phase, owner, Body::Confirm);
                    }
                }
                Action::Propose(preparation) => {
                    let is_fast = matches!(preparation, Preparation::Skipped { .. });
                    self.counts.fast_proposals += u32::from(is_fast);
                    self.counts.repeated_proposals += u32::from(matches!(preparation, Preparation::Repeated { .. }));
                    *phase += 1;
                    let is_relayed = !is_fast && self.rng.random_bool(0.5);
                    let proposed = paxos.proposed().unwrap();
                    proposed.is_relayed = is_relayed;
                    for owner in context.other_voters() {
                        send(*phase, owner, Body::Accept { accept: proposed.accept.clone(), is_relayed });
                    }
                }
                Action::VoteLocally(proposal) => send(*phase, id, Body::OwnVote(Box::new(proposal))),
                Action::Wait(_) | Action::AwaitOwnVote => return,
                Action::Chosen(decision, _) | Action::Unchanged(decision) => {
                    decision.respond(batch.take().unwrap().batch.operations, &Ok(2));
                    break;
                }
                Action::RaiseCeiling(ballot) => break replica.raise_ceiling(ballot),
                Action::NextRound => break,
                Action::Busy | Action::Conflict | Action::NoQuorum(_) => {
                    self.counts.conflicts += u32::from(matches!(action, Action::Conflict));
                    self.counts.failures_in_doubt += u32::from(paxos.batch.in_doubt > 0);
                    break paxos.require_full_round();
                }
                Action::CheckSoleCopy(_) => panic!("the key has three copies"),
                Action::Fail(error) => panic!("the owners remember all requests: {error}"),
            }
            action = paxos.poll(context, false);
        }
        *phase += 1;
        *is_in_round = false;
    }

    fn deliver(&mut self, Message { proposer, phase, owner, body }: Message) {
        let replica = &mut self.replicas[index(owner)];
        let body = match body {
            Body::ReadBase => Body::Base(Some(Box::new(replica.read_base(&KEY)))),
            Body::Prepare(prepare) => Body::Prepared(Ok(promise(replica, prepare))),
            Body::Confirm => {
                let LocalRecord { ticket, bytes, state } = replica.read_base(&KEY);
                let digest = bytes.as_deref().and_then(record::digest).map_or(Fetched::Missing, Fetched::Digest);
                let is_confirmed = replica.acceptor.confirm(&KEY, ticket, state.ballot()).is_ok();
                Body::Confirmed(Ok(if is_confirmed { digest } else { Fetched::Unconfirmed }))
            }
            Body::Accept { accept: Accept { record, base, unprepared, forwarded, .. }, .. } => {
                let state = record::decode(&replica.hash, &KEY.key, &record.0).unwrap();
                let apply = Apply::new(KEY.clone(), record.0);
                Body::Voted(Ok(replica.vote(Proposal { apply, state, base, unprepared, forwarded })))
            }
            Body::OwnVote(proposal) => Body::Voted(Ok(replica.vote(*proposal))),
            response => return self.receive(Message { proposer, phase, owner, body: response }),
        };
        self.network.push_back(Message { proposer, phase, owner, body });
    }

    fn receive(&mut self, Message { proposer: id, phase, owner, body }: Message) {
        let proposer = &mut self.proposers[index(id)];
        let Some(paxos) = proposer.paxos.as_mut().filter(|_| proposer.phase == phase) else { return };
        let context = &context(id, &self.replicas[index(id)], self.now);
        match body {
            Body::Base(local) => {
                let action = paxos.on_local_record(context, local.map(|local| *local));
                return self.perform(id, action);
            }
            Body::Prepared(prepared) => assert_eq!(paxos.on_prepared(context, owner, prepared), None),
            Body::Confirmed(fetched) => paxos.on_confirmation(owner, fetched),
            Body::Voted(vote) => paxos.on_vote(context, owner, vote),
            _ => panic!("a proposer receives only responses"),
        }
        let action = paxos.poll(context, false);
        self.perform(id, action);
    }

    /// Runs the rounds of one proposer until it is idle or waits in vain. Delivers the selected messages in order, and
    /// loses the others.
    fn run(&mut self, id: NodeId, is_delivered: impl Fn(&Message) -> bool) {
        for _ in 0..10_000 {
            match self.network.pop_front() {
                Some(message) if is_delivered(&message) => self.deliver(message),
                Some(_) => {}
                None if self.start_round(id) => {}
                None => return,
            }
        }
        panic!("a proposer without a rival does not finish");
    }

    /// Lets one random thing happen. An append takes the next one of `bytes`.
    fn random_step(&mut self, bytes: &mut impl Iterator<Item = u8>) {
        let id = OWNERS[self.rng.random_range(0..2)];
        let roll = self.rng.random_range(0..100);
        match roll {
            0..15 => {
                if self.proposers[index(id)].paxos.is_none() {
                    let size = self.rng.random_range(1..=3);
                    let batch: Vec<Option<u8>> =
                        (0..size).map(|_| if self.rng.random_bool(0.7) { bytes.next() } else { None }).collect();
                    self.submit(id, &batch);
                }
                self.start_round(id);
            }
            15..17 => self.time_out(id),
            17..19 => self.give_up(id),
            // Repair brings a record to another owner, whatever that owner has promised.
            19..21 => {
                if let Some(record) = self.replicas[self.rng.random_range(0..3)].stored.get(&KEY).cloned() {
                    self.replicas[self.rng.random_range(0..3)].apply(&KEY, &record, &[]).unwrap();
                }
            }
            _ if self.network.is_empty() => {}
            _ => {
                let position = self.rng.random_range(0..self.network.len());
                let message = self.network.swap_remove_back(position).unwrap();
                match roll {
                    21..23 => {}
                    23..27 => self.network.push_back(Message { body: message.body.lost(), ..message }),
                    27..33 => {
                        self.network.extend(message.body.duplicate().map(|body| Message { body, ..message }));
                        self.deliver(message);
                    }
                    _ => self.deliver(message),
                }
            }
        }
    }

    /// Finishes all batches on a reliable network, and reads the key.
    fn last_value(&mut self) -> Vec<u8> {
        for id in [A, B] {
            self.run(id, |_| true);
            self.time_out(id);
            self.run(id, |_| true);
        }
        self.submit(A, &[None]);
        self.run(A, |_| true);
        assert!(self.proposers.iter().all(|proposer| proposer.paxos.is_none()));
        self.completed.lock().last().unwrap().result.clone().unwrap()
    }

    /// Checks that the results of all operations fit one sequence of appends, which has produced `last`.
    fn check(&self, last: &[u8]) -> Result<(), String> {
        if last.iter().collect::<BTreeSet<_>>().len() < last.len() {
            return Err(format!("an append was applied twice in {last:?}"));
        }
        for Completed { byte, seen_before, result } in self.completed.lock().iter() {
            let problem = match result {
                Ok(value) if !last.starts_with(value) => "has seen a value that is lost",
                Ok(value) if byte.is_some() && value.last() != byte.as_ref() => "has the reply of another append",
                Ok(value) if value.len() < seen_before + usize::from(byte.is_some()) => "has seen a stale value",
                Err(error) if !error.may_have_applied() && byte.is_some_and(|byte| last.contains(&byte)) => {
                    "was applied although its error rules that out"
                }
                _ => continue,
            };
            return Err(format!("the operation {byte:?} {problem}: {result:?}, and the last value is {last:?}"));
        }
        Ok(())
    }
}

fn evaluate_batch(paxos: &Paxos, context: &RoundContext<'_>, base: &Base, sequence: u64) -> Evaluation {
    let environment = Environment {
        policy: &NamespacePolicy::default(),
        interpreter: context.interpreter,
        quota: None,
        is_reserved: false,
        now_ms: 1,
        ttl_start_ms: Some(1),
        id: RequestId { client: context.id.0, sequence },
        has_time: &|_| true,
    };
    evaluate(base.state().unwrap(), paxos.batch.histories(context, base), environment)
}

fn promise(replica: &mut TestReplica, prepare: Prepare) -> Prepared {
    match replica.prepare(&KEY, prepare.ballot) {
        PrepareVote::Rejected(promised) => Prepared::Rejected(promised),
        PrepareVote::Promised { record, confirmed } => Prepared::Promised(Promise {
            record: record.map(Blob),
            confirmed,
            applied: prepare.requests.into_iter().filter(|request| replica.remembers(&KEY, *request)).collect(),
            history_ms: millis(HISTORY),
            forwarded: None,
        }),
    }
}

#[test]
fn uncontended_key_needs_no_full_round() {
    let mut cluster = Cluster::new(0);
    for (id, byte) in [(A, 1), (B, 2), (A, 3)] {
        cluster.submit(id, &[Some(byte)]);
        cluster.run(id, |_| true);
    }
    assert_eq!(cluster.last_value(), [1, 2, 3]);
    let Counts { fast_proposals, confirmations, full_rounds, .. } = cluster.counts;
    assert_eq!((fast_proposals, confirmations, full_rounds), (3, 1, 0));
}

#[test]
fn stale_proposer_falls_back_to_a_full_round() {
    let mut cluster = Cluster::new(0);
    cluster.submit(A, &[Some(1)]);
    cluster.run(A, |message| message.owner != B);
    cluster.submit(B, &[Some(2)]);
    cluster.run(B, |_| true);
    assert_eq!((cluster.counts.conflicts, cluster.counts.failures_in_doubt), (1, 0));
    assert_eq!(cluster.last_value(), [1, 2]);
}

#[test]
fn proposal_with_lost_votes_is_applied_once() {
    let mut cluster = Cluster::new(0);
    cluster.submit(A, &[Some(0)]);
    cluster.run(A, |message| !matches!(message.body, Body::Voted(_)));
    cluster.time_out(A);
    assert_eq!(cluster.counts.failures_in_doubt, 1);

    // The key changes so often that only the owners' histories still have the proposal.
    for byte in 1..20 {
        cluster.submit(B, &[Some(byte)]);
        cluster.run(B, |_| true);
    }
    let last = cluster.last_value();
    assert_eq!(last, (0..20).collect::<Vec<u8>>());
    assert!(cluster.completed.lock().iter().all(|done| done.result.is_ok()));
    assert_eq!(cluster.check(&last), Ok(()));
}

#[test]
fn check_detects_an_owner_that_forgets_its_vote() {
    let mut cluster = Cluster::new(0);
    cluster.submit(A, &[Some(1)]);
    cluster.run(A, |message| message.owner != B);
    cluster.replicas[index(C)] = TestReplica::new(C.0);
    cluster.submit(B, &[Some(2)]);
    cluster.run(B, |message| message.owner != A);
    for last in [&[1][..], &[2], &[1, 2], &[2, 1]] {
        assert!(cluster.check(last).is_err(), "{last:?}");
    }
}

#[test]
fn proposers_agree_on_an_unreliable_network() {
    let mut counts = Counts::default();
    for seed in 0..300 {
        let mut cluster = Cluster { counts, ..Cluster::new(seed) };
        let mut bytes = 0..=u8::MAX;
        for _ in 0..600 {
            cluster.random_step(&mut bytes);
        }
        let last = cluster.last_value();
        assert_eq!(cluster.check(&last), Ok(()), "seed {seed}");
        counts = cluster.counts;
    }
    let Counts { fast_proposals, full_rounds, repeated_proposals, confirmations, conflicts, failures_in_doubt } =
        counts;
    let all = [fast_proposals, full_rounds, repeated_proposals, confirmations, conflicts, failures_in_doubt];
    assert!(all.iter().all(|count| *count >= 50), "{counts:?}");
}
