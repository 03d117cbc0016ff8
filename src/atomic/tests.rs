//! Runs batches against an empty store, with the test in the role of the sequencer.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_coordinator::record_memory::RecordMemory;
use dynamomini_model::types::{Namespace, NodeId};
use dynamomini_wire::atomic::{
    Bundle, BundleReply, Chain, EndedWait, Entry, Output, Predecessor, Transaction, Wait, WaitStep,
};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::{Effect, Inputs, Interpreter, LiveValue, TransactionInputs};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::load::{Lease, LeaseState};
use dynamomini_wire::script::ScriptRequest;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::batch::{BatchRunner, Pause};
use crate::draft::DraftState;
use crate::execute::Environment;
use crate::register::Register;
use crate::request::{Request, Response};
use crate::space::Space;

const LIVE_NODE: NodeId = NodeId(1);
const STOPPED_NODE: NodeId = NodeId(2);
/// The size that the records of the keys with the prefix `bulk` appear to have.
const BULK_BYTES: usize = 3_000_000;

/// Interprets commands on counters, and replies with the new count. `+k` increments the key `k`, `?k` reads it, and
/// `-k` decrements it or blocks. `=k` is like `-k`, with a wait condition. `*k` is like `?k`, but first misses many other
/// keys, one in each run.
#[derive(Default)]
pub(super) struct Counters {
    runs: AtomicUsize,
    /// The number of runs in which a script would have had its whole time limit.
    full_time_runs: AtomicUsize,
}

impl Interpreter for Counters {
    fn transact(&self, inputs: TransactionInputs<'_>) -> Option<Bytes> {
        self.runs.fetch_add(1, Ordering::Relaxed);
        if inputs.store.script_timeout(Duration::MAX) == Duration::MAX {
            self.full_time_runs.fetch_add(1, Ordering::Relaxed);
        }
        let key = inputs.commands.slice(1..);
        if inputs.commands[0] == b'*' {
            let misses = inputs.store.misses();
            for link in 0..20 {
                if inputs.store.misses() == misses {
                    inputs.store.get(&[link]);
                }
            }
        }
        let old = inputs.store.get(&key).map_or(0, |live| live.value[0]);
        let new = match inputs.commands[0] {
            b'+' => old + 1,
            b'-' | b'=' => old.checked_sub(1)?,
            _ => old,
        };
        let value = Bytes::from(vec![new]);
        if new != old {
            inputs.store.put(key, Some(LiveValue { value: value.clone(), expires_at: None }));
        }
        Some(value)
    }

    fn encode_modifications(&self, _: &Blob, _: &[dynamomini_wire::modify::Modification]) -> Blob {
        unreachable!("these tests have no native clients")
    }

    fn wait_condition(&self, command: &Bytes) -> Option<Bytes> {
        command.starts_with(b"=").then(Bytes::new)
    }

    fn interpret(&self, _: Inputs<'_>) -> Effect {
        unreachable!("the tests send only transactions")
    }

    fn is_expensive(&self, _: &[u8]) -> bool {
        false
    }

    fn serve_script(&self, _: ScriptRequest) -> Option<Bytes> {
        None
    }
}

struct Fixture {
    batch: BatchRunner,
    environment: Environment,
    counters: Arc<Counters>,
    loads: usize,
    /// The time that a transaction appears to have used when it has missed a key.
    run_time: Duration,
}

impl Fixture {
    fn new() -> Self {
        let counters = Arc::<Counters>::default();
        let environment = Environment {
            draft: Arc::default(),
            interpreter: Some(counters.clone()),
            now_ms: 1_000,
            ttl_start_ms: 1_000,
            default_expiry: None,
            stored_bytes: Arc::new(|key: &[u8]| if key.starts_with(b"bulk") { BULK_BYTES } else { 0 }),
            reply_memory: RecordMemory::for_rounds(Arc::default()),
        };
        Self {
            batch: BatchRunner::new(1, environment.interpreter.clone()),
            environment,
            counters,
            loads: 0,
            run_time: Duration::ZERO,
        }
    }

    fn push(&mut self, bundle: Bundle) -> oneshot::Receiver<Response> {
        let (sender, response) = oneshot::channel();
        let now = Instant::now();
        let deadline = now + Duration::from_secs(1);
        self.batch.push(Request::new(bundle, deadline, sender), now);
        response
    }

    /// Runs a batch up to the point at which the register would be written.
    fn run(&mut self) {
        self.environment.draft.lock().begin(self.environment.now_ms, None, false);
        loop {
            match self.batch.run(&self.environment) {
                Pause::Done => return,
                Pause::RefreshUsage => unreachable!("these batches have no quota"),
                Pause::Probe(node) => {
                    self.batch.responsive.insert(node, node == LIVE_NODE);
                }
                Pause::Load { .. } => {
                    self.loads += 1;
                    let mut draft = self.environment.draft.lock();
                    draft.batch.transaction.earlier_time = self.run_time;
                    for key in std::mem::take(&mut draft.batch.needs).take_keys() {
                        draft.load(key, Entry::default(), false);
                    }
                }
            }
        }
    }

    /// Commits the batch. The next batch knows only the encoded register, as another sequencer would.
    fn commit(&mut self) {
        let mut draft = self.environment.draft.lock();
        let value = draft.register.encode_with(&draft.batch.header, &draft.batch.changes);
        *draft = DraftState::new(Register::decode(&value.0).unwrap());
        self.batch.commit();
        self.batch.waiters.parking.report_ended();
    }

    /// Sends a step for the first bundle of a session.
    fn step(&mut self, session: u64, step: WaitStep) -> oneshot::Receiver<Response> {
        let response =
            self.push(Bundle { transactions: vec![(Transaction::Wait(step), 0)], ..waiter(session, LIVE_NODE, 0) });
        self.batch.waiters.parking.report_ended();
        response
    }

    /// Lets the commands of some sessions block in this order, and parks them under a new lease.
    fn park(&mut self, sessions: &[u64]) -> u64 {
        let Ok(BundleReply::Leased(lease)) = reply(self.step(0, WaitStep::AcquireLease)) else { panic!("no lease") };
        for &session in sessions {
            assert_eq!(self.send(waiter_that_is_new(session)), Ok(BundleReply::Waiting));
            assert_eq!(reply(self.step(session, WaitStep::Park { lease })), Ok(BundleReply::Accepted));
        }
        lease
    }

    fn send(&mut self, bundle: Bundle) -> Result<BundleReply, ServeError> {
        let response = self.push(bundle);
        self.run();
        self.commit();
        reply(response)
    }
}

pub(super) fn bundle(session: u64, commands: &[&str]) -> Bundle {
    let mut transactions = Vec::new();
    for command in commands {
        let encoded = Blob::copy(command.as_bytes());
        transactions.push((Transaction::Commands { encoded, may_write: !command.starts_with('?') }, 0));
    }
    Bundle::new(Namespace::default(), session, 1, transactions)
}

pub(super) fn repeated(bundle: Bundle) -> Bundle {
    Bundle { is_repeated: true, ..bundle }
}

pub(super) fn waiter(session: u64, node: NodeId, age_ms: u64) -> Bundle {
    let wait = Wait { node, keys: vec![Blob::copy(b"k")], age_ms, has_blocked: true };
    Bundle { wait: Some(wait), ..bundle(session, &["-k"]) }
}

fn waiter_that_is_new(session: u64) -> Bundle {
    let wait = Wait { node: LIVE_NODE, keys: vec![Blob::copy(b"k")], age_ms: 0, has_blocked: false };
    Bundle { wait: Some(wait), ..bundle(session, &["-k"]) }
}

/// Returns the report that the command of a session has ended, with the count that it has left or without an outcome.
fn ended(session: u64, count: Option<u8>) -> Result<BundleReply, ServeError> {
    let outcome = count.map(|count| Ok(Output::Reply(Blob::copy(&[count]))));
    Ok(BundleReply::Ended(vec![EndedWait { session, sequence: 1, outcome }]))
}

fn reply(mut response: oneshot::Receiver<Response>) -> Result<BundleReply, ServeError> {
    match response.try_recv().unwrap() {
        Response::Reply(reply) => reply,
        Response::LacksMemory(..) => panic!("the bundle was returned for lack of memory"),
    }
}

pub(super) fn counts(counts: &[u8]) -> Result<BundleReply, ServeError> {
    Ok(BundleReply::Done(counts.iter().map(|count| Ok(Output::Reply(Blob::copy(&[*count])))).collect()))
}

#[tokio::test(start_paused = true)]
async fn one_load_serves_the_whole_batch() {
    let mut fixture = Fixture::new();
    let first = fixture.push(bundle(1, &["+a", "+b", "+a"]));
    assert_eq!(fixture.send(bundle(2, &["?a", "+c"])), counts(&[2, 1]));
    assert_eq!(reply(first), counts(&[1, 1, 2]));
    assert_eq!(fixture.loads, 1);
}

#[tokio::test(start_paused = true)]
async fn bulk_records_are_not_read_ahead() {
    let mut fixture = Fixture::new();
    drop(fixture.push(bundle(1, &["?bulk1", "?bulk2", "?small"])));
    assert_eq!(fixture.batch.run(&fixture.environment), Pause::Load { required: 1 });
    assert_eq!(fixture.environment.draft.lock().batch.needs.take_keys(), ["bulk1", "small"]);
}

#[tokio::test(start_paused = true)]
async fn shared_bundle_ends_with_the_sizes_of_its_bulk_transactions() {
    let mut fixture = Fixture::new();
    let commands = ["+a", "+bulk1", "+a", "+bulk2"];
    let shared = fixture.push(Bundle { output_max: Some(usize::MAX), ..bundle(1, &commands) });
    // The withheld transactions have left neither their changes nor their misses behind.
    assert_eq!(fixture.send(bundle(2, &["?bulk2", "?bulk1", "?a"])), counts(&[0, 0, 1]));
    assert_eq!(fixture.loads, 3);

    let withheld = [BULK_BYTES, 1, BULK_BYTES].map(Output::Withheld);
    let outcomes = [Output::Reply(Blob::copy(&[1]))].into_iter().chain(withheld).map(Ok).collect();
    assert_eq!(reply(shared), Ok(BundleReply::Done(outcomes)));
    assert_eq!(fixture.send(repeated(bundle(1, &commands))), counts(&[1]));
}

#[tokio::test(start_paused = true)]
async fn write_with_a_large_output_is_undone_in_a_shared_bundle() {
    let mut fixture = Fixture::new();
    let shared = Bundle { output_max: Some(0), ..bundle(1, &["+a", "+b"]) };
    assert_eq!(fixture.send(shared), Ok(BundleReply::Done(vec![Ok(Output::Withheld(1))])));
    assert_eq!(fixture.send(bundle(2, &["?a", "?b"])), counts(&[0, 0]));
}

#[tokio::test(start_paused = true)]
async fn large_command_is_expensive() {
    let mut fixture = Fixture::new();
    drop(fixture.push(bundle(1, &["+a"])));
    assert!(!fixture.batch.is_expensive(&fixture.environment, 0));
    drop(fixture.push(bundle(2, &[&"+".repeat(2 << 20)])));
    assert!(fixture.batch.is_expensive(&fixture.environment, 0));
}

#[tokio::test(start_paused = true)]
async fn repeated_bundle_gets_recorded_outcomes() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.send(bundle(1, &["+k", "?k"])), counts(&[1, 1]));
    // The read after the last change is not recorded, so its sender sends it again.
    assert_eq!(fixture.send(repeated(bundle(1, &["+k", "?k"]))), counts(&[1]));
    assert_eq!(fixture.send(bundle(2, &["?k"])), counts(&[1]));
}

/// Returns a followable bundle that comes after these others.
fn chained(session: u64, commands: &[&str], after: &[&Bundle]) -> Bundle {
    let predecessor = |earlier: &&Bundle| Predecessor {
        session: earlier.session,
        sequence: earlier.sequence,
        transactions: earlier.transactions.len(),
    };
    let chain = Chain { after: after.iter().map(predecessor).collect(), is_followable: true };
    Bundle { chain, ..bundle(session, commands) }
}

#[tokio::test(start_paused = true)]
async fn bundle_runs_only_after_all_of_its_predecessor() {
    let mut fixture = Fixture::new();
    let first = chained(1, &["+k", "?k"], &[]);
    let second = chained(2, &["+k"], &[&first]);
    assert_eq!(fixture.send(second.clone()), counts(&[]));
    assert_eq!(fixture.send(first.clone()), counts(&[1, 1]));
    assert_eq!(fixture.send(second), counts(&[2]));
    assert_eq!(fixture.send(repeated(first)), counts(&[1, 1]));

    let partial = Bundle { output_max: Some(usize::MAX), ..chained(3, &["+k", "+bulk"], &[]) };
    fixture.send(partial.clone()).unwrap();
    assert_eq!(fixture.send(chained(4, &["+k"], &[&partial])), counts(&[]));
}

#[tokio::test(start_paused = true)]
async fn reads_are_recorded_only_before_a_successor_writes() {
    let mut fixture = Fixture::new();
    let first = chained(1, &["?k"], &[]);
    let second = chained(2, &["?k"], &[&first]);
    let third = chained(3, &["+k"], &[&second]);
    drop([&first, &second].map(|bundle| fixture.push(bundle.clone())));
    fixture.run();
    assert!(!fixture.environment.draft.lock().is_changed());
    fixture.commit();
    // The next sequencer does not know the outcomes.
    assert_eq!(fixture.send(third.clone()), counts(&[]));

    drop([&first, &second].map(|bundle| fixture.push(bundle.clone())));
    assert_eq!(fixture.send(third), counts(&[1]));
    assert_eq!(fixture.send(repeated(first)), counts(&[0]));
    assert_eq!(fixture.send(repeated(second)), counts(&[0]));
}

#[tokio::test(start_paused = true)]
async fn repeated_reads_void_the_outcomes_of_their_successors() {
    let mut fixture = Fixture::new();
    let first = chained(1, &["?k"], &[]);
    let second = chained(2, &["?k"], &[&first]);
    let third = chained(3, &["+k"], &[&second]);
    drop([first.clone(), second, bundle(4, &["+k"]), repeated(first)].map(|bundle| fixture.push(bundle)));
    assert_eq!(fixture.send(third), counts(&[]));
}

#[tokio::test(start_paused = true)]
async fn delayed_bundle_does_not_run_after_its_successor() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.send(Bundle { sequence: 2, ..bundle(1, &["+k"]) }), counts(&[1]));
    assert!(fixture.send(bundle(1, &["+k"])).unwrap_err().may_have_applied());
    assert_eq!(fixture.send(bundle(2, &["?k"])), counts(&[1]));
}

#[tokio::test(start_paused = true)]
async fn conflict_runs_bundles_again_in_order() {
    let mut fixture = Fixture::new();
    let first = fixture.push(bundle(1, &["+k"]));
    let second = fixture.push(bundle(2, &["+k"]));
    fixture.run();
    fixture.batch.retry(Instant::now());
    assert!(first.is_empty() && second.is_empty());

    assert_eq!(fixture.send(bundle(3, &["+k"])), counts(&[3]));
    assert_eq!([reply(first), reply(second)], [counts(&[1]), counts(&[2])]);
}

#[tokio::test(start_paused = true)]
async fn abandoned_bundle_does_not_run_again_after_a_conflict() {
    let mut fixture = Fixture::new();
    let abandoned = fixture.push(bundle(1, &["+k"]));
    let awaited = fixture.push(bundle(2, &["+k"]));
    fixture.run();
    drop(abandoned);
    fixture.batch.retry(Instant::now());
    fixture.batch.drop_abandoned();

    assert_eq!(fixture.send(bundle(3, &["+k"])), counts(&[2]));
    assert_eq!(reply(awaited), counts(&[1]));
}

#[tokio::test(start_paused = true)]
async fn failure_is_uncertain_only_for_bundles_that_ran() {
    let mut fixture = Fixture::new();
    // The start of a snapshot ends the batch.
    let first = fixture.push(Bundle { transactions: vec![(Transaction::StartSnapshot, 0)], ..bundle(1, &[]) });
    let second = fixture.push(bundle(2, &["+k"]));
    fixture.run();
    fixture.batch.fail(&ServeError::Uncertain(Space::error().reason()));
    assert!(reply(first).unwrap_err().may_have_applied());
    let error = reply(second).unwrap_err();
    assert!(!error.may_have_applied() && error.is_full());
}

#[tokio::test(start_paused = true)]
async fn snapshot_starts_during_a_flush() {
    let mut fixture = Fixture::new();
    let lease = Lease { number: 0, active_ms: 0, state: LeaseState::Flushing };
    fixture.environment.draft.lock().register.header.leases.push(lease);
    let start = Bundle { transactions: vec![(Transaction::StartSnapshot, 0)], ..bundle(1, &[]) };
    let Ok(BundleReply::Done(outcomes)) = fixture.send(start) else { panic!("the bundle has failed") };
    assert!(matches!(outcomes[..], [Ok(Output::Number(_))]));
}

#[tokio::test(start_paused = true)]
async fn overdue_transaction_does_not_run() {
    let mut fixture = Fixture::new();
    let response = fixture.push(bundle(1, &["+k"]));
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(fixture.send(bundle(2, &["?k"])), counts(&[0]));
    let Ok(BundleReply::Done(outcomes)) = reply(response) else { panic!("the bundle has failed") };
    assert!(matches!(outcomes[..], [Err(ServeError::Overloaded(_))]));
}

#[tokio::test(start_paused = true)]
async fn owners_without_space_still_serve_reads() {
    let mut fixture = Fixture::new();
    let rejected = Ok(BundleReply::Done(vec![Err(Space::error())]));
    assert_eq!(fixture.send(bundle(1, &["+k"])), counts(&[1]));

    fixture.batch.space = Space::OutOfMemory;
    assert_eq!(fixture.send(bundle(2, &["+new"])), rejected);
    assert_eq!(fixture.send(bundle(3, &["+k"])), counts(&[2]));

    fixture.batch.space = Space::Reserve(10);
    assert_eq!(fixture.send(bundle(6, &["+other"])), rejected);
    assert_eq!(fixture.send(bundle(7, &["-k"])), Ok(BundleReply::Done(vec![Err(Space::reserve_error(10))])));

    fixture.batch.space = Space::Full;
    assert_eq!(fixture.send(bundle(4, &["+k"])), rejected);
    assert_eq!(fixture.send(bundle(5, &["?k", "?new"])), counts(&[2, 0]));
}

#[tokio::test(start_paused = true)]
async fn oldest_waiter_of_a_live_node_is_served() {
    let mut fixture = Fixture::new();
    let newer = fixture.push(waiter(1, LIVE_NODE, 10));
    let older = fixture.push(waiter(2, LIVE_NODE, 20));
    let stopped = fixture.push(waiter(3, STOPPED_NODE, 30));
    assert_eq!(fixture.send(bundle(4, &["+k", "?k"])), counts(&[1, 0]));
    assert_eq!(reply(stopped), Ok(BundleReply::Waiting));
    assert_eq!(reply(older), counts(&[0]));
    assert!(newer.is_empty());
    // A cancellation that comes too late returns the outcome.
    assert_eq!(fixture.send(repeated(bundle(2, &[]))), counts(&[0]));
}

#[tokio::test(start_paused = true)]
async fn waiters_with_one_condition_are_tried_until_one_blocks() {
    let mut fixture = Fixture::new();
    let mut responses = Vec::new();
    for session in 1..=100 {
        let Bundle { wait, .. } = waiter(session, LIVE_NODE, 0);
        responses.push(fixture.push(Bundle { wait, ..bundle(session, &["=k"]) }));
    }
    fixture.run();
    fixture.commit();

    fixture.counters.runs.store(0, Ordering::Relaxed);
    assert_eq!(fixture.send(bundle(101, &["+k", "+k", "?k"])), counts(&[1, 1, 0]));
    assert!(responses[..2].iter().all(|response| !response.is_empty()) && responses[2].is_empty());
    assert!(fixture.counters.runs.load(Ordering::Relaxed) < 30);
}

#[tokio::test(start_paused = true)]
async fn cancelled_waiter_takes_nothing() {
    let mut fixture = Fixture::new();
    drop(fixture.push(waiter(1, LIVE_NODE, 0)));
    assert_eq!(fixture.send(repeated(bundle(1, &[]))), counts(&[]));
    assert_eq!(fixture.send(bundle(2, &["+k"])), counts(&[1]));
    // A delayed duplicate of the command arrives.
    assert_eq!(fixture.send(waiter(1, LIVE_NODE, 0)), counts(&[]));
    assert_eq!(fixture.send(bundle(3, &["?k"])), counts(&[1]));
}

#[tokio::test(start_paused = true)]
async fn parked_waiters_last_as_long_as_their_lease() {
    let mut fixture = Fixture::new();
    let lease = fixture.park(&[1, 2]);
    for _ in 0..10 {
        tokio::time::advance(Duration::from_millis(500)).await;
        drop(fixture.step(0, WaitStep::Renew { lease, received: 0 }));
        fixture.batch.waiters.remove_expired(Instant::now());
        assert!(!fixture.batch.has_work());
    }
    // The outcome waits for the next renewal.
    assert_eq!(fixture.send(bundle(3, &["+k", "?k"])), counts(&[1, 0]));
    assert_eq!(reply(fixture.step(0, WaitStep::Renew { lease, received: 0 })), ended(1, Some(0)));

    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(fixture.send(bundle(4, &["+k", "?k"])), counts(&[1, 1]));
}

#[tokio::test(start_paused = true)]
async fn lost_reply_to_a_renewal_loses_no_outcome() {
    let mut fixture = Fixture::new();
    let lease = fixture.park(&[1]);
    let _lost = fixture.step(0, WaitStep::Renew { lease, received: 0 });
    assert_eq!(fixture.send(bundle(2, &["+k", "+k"])), counts(&[1, 1]));
    assert_eq!(reply(fixture.step(0, WaitStep::Renew { lease, received: 0 })), Ok(BundleReply::Unknown));
    assert_eq!(fixture.send(waiter(1, LIVE_NODE, 0)), counts(&[0]));
    assert_eq!(fixture.send(bundle(3, &["?k"])), counts(&[1]));
}

#[tokio::test(start_paused = true)]
async fn parked_waiter_keeps_its_position_after_a_conflict() {
    let mut fixture = Fixture::new();
    let lease = fixture.park(&[1]);
    tokio::time::advance(Duration::from_millis(100)).await;
    fixture.park(&[3]);
    tokio::time::advance(Duration::from_millis(100)).await;
    let renewal = fixture.step(0, WaitStep::Renew { lease, received: 0 });
    drop(fixture.push(bundle(2, &["+k"])));
    fixture.run();
    fixture.batch.retry(Instant::now());
    assert_eq!(reply(fixture.step(1, WaitStep::Withdraw)), Ok(BundleReply::Unknown));
    assert!(renewal.is_empty());

    fixture.run();
    fixture.commit();
    assert_eq!(reply(renewal), ended(1, Some(0)));
}

#[tokio::test(start_paused = true)]
async fn node_learns_of_each_waiter_that_leaves_its_lease() {
    let mut fixture = Fixture::new();
    let old = fixture.park(&[]);
    let lease = fixture.park(&[1, 2, 3]);
    // Delayed requests replace the first waiter, and move the second one to an abandoned lease.
    drop(fixture.push(waiter(1, LIVE_NODE, 0)));
    assert_eq!(reply(fixture.step(0, WaitStep::Renew { lease, received: 0 })), ended(1, None));
    drop(fixture.step(2, WaitStep::Park { lease: old }));
    assert_eq!(reply(fixture.step(0, WaitStep::Renew { lease, received: 1 })), ended(2, None));
    fixture.batch.fail(&Space::error());
    assert_eq!(reply(fixture.step(0, WaitStep::Renew { lease, received: 2 })), ended(3, None));
}

#[tokio::test(start_paused = true)]
async fn only_an_unserved_waiter_can_be_withdrawn() {
    let mut fixture = Fixture::new();
    fixture.park(&[1, 2]);
    assert_eq!(reply(fixture.step(1, WaitStep::Withdraw)), Ok(BundleReply::Accepted));
    assert!(!fixture.batch.has_work());
    assert_eq!(fixture.send(bundle(3, &["+k", "+k", "?k"])), counts(&[1, 1, 1]));
    assert_eq!(reply(fixture.step(2, WaitStep::Withdraw)), Ok(BundleReply::Unknown));
    assert_eq!(fixture.send(repeated(bundle(2, &[]))), counts(&[0]));
}

#[tokio::test(start_paused = true)]
async fn long_transaction_is_not_moved_to_the_next_batch() {
    for (earlier_time, expected) in [(Duration::ZERO, &[1][..]), (Duration::from_secs(1), &[1, 0])] {
        let mut fixture = Fixture::new();
        let response = fixture.push(bundle(1, &["+a", "*k"]));
        fixture.run_time = earlier_time;
        fixture.run();
        fixture.commit();
        assert_eq!(reply(response), counts(expected));
    }
}

// The first read misses its key and runs twice. The second one runs once in the look-ahead, and once in its turn.
#[tokio::test(start_paused = true)]
async fn look_ahead_shortens_the_time_limit_of_scripts() {
    let mut fixture = Fixture::new();
    fixture.send(bundle(1, &["?a", "?b"])).unwrap();
    assert_eq!(fixture.counters.runs.load(Ordering::Relaxed), 4);
    assert_eq!(fixture.counters.full_time_runs.load(Ordering::Relaxed), 3);
}
