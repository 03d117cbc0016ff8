//! Exhaustive checks of small scenarios. Some tests plant a bug in the protocol to show that the checker can detect it.

use std::hash::{DefaultHasher, Hasher};

use stateright::{Checker, HasDiscoveries, Model};

use crate::protocol::{CATCH_UP, DEDUPLICATION, FAST_PATH, LINEARIZABLE, REPROPOSAL, SETTLE, WITHDRAWAL};
use crate::scenario::FirstRound::{Either, Fast, Full};
use crate::scenario::Operation::{BlindWrite, Increment, NoOp};
use crate::scenario::{Bug, Scenario};

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

fn report(checker: &impl Checker<Scenario>) {
    let thread = std::thread::current();
    let (unique, generated) = (checker.unique_state_count(), checker.state_count());
    eprintln!("{}: {unique} unique states, {generated} generated", thread.name().unwrap_or_default());
}

/// Explores every state of the scenario and asserts that it is linearizable. Also asserts that each stateright
/// `sometimes` property in `reachable` holds in at least one state.
fn assert_linearizable(scenario: Scenario, reachable: &[&'static str]) {
    let checker = scenario.checker().finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
    report(&checker);
    checker.assert_no_discovery(LINEARIZABLE);
    for property in reachable {
        checker.assert_any_discovery(property);
    }
}

fn assert_detected(bug: Bug, scenario: Scenario) {
    let scenario = Scenario { bug: Some(bug), ..scenario };
    let checker = scenario.checker().finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
    report(&checker);
    checker.assert_any_discovery(LINEARIZABLE);
}

fn two_writers() -> Scenario {
    Scenario::new(&[(Increment(1), A, Either, 1), (Increment(2), B, Either, 1)])
}

fn fast_and_full_writer() -> Scenario {
    Scenario { start_in_order: true, ..Scenario::new(&[(Increment(1), A, Fast, 1), (Increment(2), B, Full, 1)]) }
}

fn one_restart() -> Scenario {
    Scenario { restarts: 1, start_in_order: false, ..fast_and_full_writer() }
}

fn two_restarts() -> Scenario {
    Scenario { restarts: 2, ..fast_and_full_writer() }
}

fn disk_loss() -> Scenario {
    let clients = [(Increment(1), A, Fast, 1), (Increment(2), B, Fast, 1)];
    Scenario { start_in_order: true, disk_loss: true, ..Scenario::new(&clients) }
}

fn retry() -> Scenario {
    Scenario::new(&[(Increment(1), A, Fast, 2), (Increment(2), B, Fast, 1)])
}

/// A write is retried after two later writes. A proposal lists only the newest request IDs, so the first write's ID is
/// no longer listed. The retry can then be recognized only because the owners remember that ID.
fn late_retry() -> Scenario {
    let clients = [(Increment(1), A, Fast, 2), (Increment(2), B, Fast, 1), (Increment(3), A, Fast, 1)];
    Scenario { start_in_order: true, readers: 0, ..Scenario::new(&clients) }
}

/// A duplicate of a write reaches a second proposer after two later writes. In between, an owner may restart and forget
/// the request IDs that it has applied.
fn late_duplicate() -> Scenario {
    let clients = [
        (BlindWrite(1), A, Fast, 1),
        (Increment(2), A, Fast, 1),
        (Increment(3), A, Fast, 1),
        (BlindWrite(1), B, Either, 1),
    ];
    Scenario { start_in_order: true, readers: 0, restarts: 1, ..Scenario::new(&clients) }
}

/// The second write builds on the first write's proposal. Meanwhile, a concurrent read may propose the key's initial
/// empty value. That value may be chosen instead of the first write's proposal.
fn competing_read() -> Scenario {
    let clients = [(Increment(1), A, Fast, 2), (Increment(2), B, Full, 1), (NoOp, C, Full, 1)];
    Scenario { start_in_order: true, readers: 0, merges: false, ..Scenario::new(&clients) }
}

#[test]
fn concurrent_writes() {
    assert_linearizable(Scenario { readers: 2, ..two_writers() }, &[FAST_PATH, REPROPOSAL, WITHDRAWAL]);
}

#[test]
fn read_with_full_round() {
    assert_linearizable(Scenario::new(&[(Increment(1), A, Either, 1), (NoOp, B, Full, 1)]), &[FAST_PATH]);
    assert_linearizable(competing_read(), &[DEDUPLICATION]);
}

#[test]
fn retried_write() {
    assert_linearizable(retry(), &[DEDUPLICATION, REPROPOSAL]);
    assert_linearizable(late_retry(), &[DEDUPLICATION]);
}

#[test]
fn write_sent_to_two_proposers() {
    let clients = [(BlindWrite(1), A, Either, 1), (BlindWrite(1), B, Either, 1), (Increment(2), C, Fast, 1)];
    assert_linearizable(Scenario { readers: 0, ..Scenario::new(&clients) }, &[DEDUPLICATION]);
    assert_linearizable(late_duplicate(), &[DEDUPLICATION]);
}

#[test]
fn owner_restarts() {
    assert_linearizable(one_restart(), &[SETTLE]);
    assert_linearizable(two_restarts(), &[SETTLE]);
}

#[test]
fn owner_loses_disk() {
    assert_linearizable(disk_loss(), &[CATCH_UP, SETTLE]);
    assert_linearizable(Scenario { disk_loss: true, merges: false, ..fast_and_full_writer() }, &[CATCH_UP]);
}

#[test]
#[ignore = "samples a scenario that is too large to explore; run it after changing the protocol"]
fn random_walks_through_large_scenario() {
    let clients = [
        (BlindWrite(1), A, Either, 2),
        (Increment(2), B, Either, 3),
        (Increment(3), C, Either, 3),
        (BlindWrite(1), B, Either, 2),
        (NoOp, C, Full, 2),
    ];
    let scenario =
        Scenario { readers: 2, restarts: 2, disk_loss: true, full_state_space: true, ..Scenario::new(&clients) };
    // The walks are implemented here because the simulation checker of stateright 0.31 cannot reconstruct a path if
    // `next_state` rejects some actions.
    let mut steps = 0u64;
    for walk in 0..100_000u64 {
        let (mut state, mut path) = (scenario.init_states().remove(0), Vec::new());
        let mut random = DefaultHasher::new();
        random.write_u64(walk);
        for _ in 0..400 {
            let mut actions = Vec::new();
            scenario.actions(&state, &mut actions);
            random.write_u8(0);
            let action = actions[usize::try_from(random.finish() % actions.len() as u64).unwrap()];
            if let Some(next) = scenario.next_state(&state, action) {
                state = next;
                path.push(action);
                steps += 1;
                assert_eq!(state.history.violation, None, "walk {walk}: {path:#?}");
            }
        }
    }
    eprintln!("random walks: {steps} steps");
}

#[test]
fn detects_reads_that_ignore_promises() {
    assert_detected(Bug::ReadsIgnorePromises, two_writers());
}

#[test]
fn detects_missing_doubt_after_restart() {
    assert_detected(Bug::NoDoubtAfterRestart, one_restart());
}

#[test]
fn detects_merge_that_counts_as_vote() {
    assert_detected(Bug::MergeIsAlwaysVote, one_restart());
}

#[test]
fn detects_missing_fence_after_restart() {
    assert_detected(Bug::NoFenceAfterRestart, one_restart());
}

#[test]
fn detects_proposer_that_stores_first() {
    assert_detected(Bug::ProposerStoresFirst, two_writers());
}

#[test]
fn detects_missing_deduplication() {
    assert_detected(Bug::NoDeduplication, retry());
}

#[test]
fn detects_unconfirmed_base() {
    assert_detected(Bug::BuildsOnUnconfirmedBase, competing_read());
}

#[test]
fn detects_missing_fence_after_disk_loss() {
    assert_detected(Bug::NoFenceAfterDiskLoss, disk_loss());
}

#[test]
fn detects_fast_round_without_base_ids() {
    assert_detected(Bug::FastRoundOmitsBaseIds, late_retry());
}

#[test]
fn detects_fast_round_after_memory_loss() {
    assert_detected(Bug::FastRoundIgnoresMemoryLoss, late_duplicate());
}

#[test]
fn detects_volatile_fence() {
    assert_detected(Bug::VolatileFence, two_restarts());
}

#[test]
fn detects_settling_without_all_owners() {
    assert_detected(Bug::SettlesWithMajority, one_restart());
}

#[test]
fn detects_catching_up_without_all_owners() {
    assert_detected(Bug::CatchesUpFromOnePeer, disk_loss());
}
