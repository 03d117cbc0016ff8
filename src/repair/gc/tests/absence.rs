//! Extends the model with an owner that is recorded as out of date, misses some rounds and returns.
//!
//! The owner keeps running throughout, so its old records may arrive at any time. Every write that the model counts
//! is acknowledged by two nodes, and another owner may lose its disk.

use std::cell::RefCell;

use dynamomini_model::record;
use dynamomini_replica::op::Op;
use dynamomini_replica::system;
use dynamomini_replica::testing::{TestReplica, single_mint};
use dynamomini_storage::StorageKey;
use rand::RngExt;
use tokio::sync::oneshot;

use super::{Event, FALLBACK, Model, OWNERS, Omission, Scenario, World, id, other_key, storage_key};

/// The owner that is absent.
const ABSENT: usize = 2;
/// The owner that may lose its disk, and the owner that never does.
const FRAGILE: usize = 0;
const STABLE: usize = 1;
const SEEDS: u64 = 500;
/// The maximum number of histories to run for each planted bug. At least one history must fail.
const BUG_SEEDS: u64 = 4_000;

/// The rule that a test breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    None,
    /// Two nodes are recorded as out of date, although they form a sloppy quorum.
    QuorumIsLeftOut,
    /// The remaining owners do not exchange their records first.
    NoSyncBefore,
    /// The others still accept the member's records.
    NoQuarantine,
    /// An owner that has lost its catalog accepts the member's records.
    LostCatalogIsTrusted,
    /// Rounds continue without the member after it has compared its records.
    RoundsDuringReturn,
    /// The member keeps the records that differ.
    NoDiscard,
    /// The member keeps its frontiers.
    FrontiersAreKept,
    /// The member does not finish its work in flight before it is readmitted.
    NoDrain,
    /// The others accept a message that the member has sent before it was readmitted.
    DelayedMessageIsAccepted,
    /// An owner becomes a witness while another owner can still acknowledge a write together with the member.
    EarlyWitness,
    /// The member catches up from an owner that has lost its disk, instead of from a witness.
    NoWitness,
}

impl World {
    /// Writes or deletes the key on two nodes.
    fn write_with(&mut self, coordinator: usize, other: usize, delete: bool) {
        self.write(coordinator, delete);
        if let Some(record) = self.stored(coordinator) {
            let hints = if other == FALLBACK { vec![id(STABLE)] } else { Vec::new() };
            self.nodes[other].apply(&storage_key(), &record, &hints).unwrap();
        }
    }

    /// Replaces a key on the absent member alone. No quorum acknowledges that, so the model expects it to be undone.
    fn write_alone(&mut self, key: &StorageKey) {
        self.tick();
        let seen = self.nodes[ABSENT].try_state(key).map(|state| state.context().clone());
        let mint = self.nodes[ABSENT].version(key, seen, &[]);
        self.nodes[ABSENT].run(&[single_mint(mint)]).pop().unwrap().unwrap();
    }

    fn discard(&mut self, node_index: usize, key: StorageKey) {
        self.nodes[node_index].run(&[Op::Discard(vec![key], oneshot::channel().0)]);
    }

    /// Does what the cleanup job does on the fallback node.
    fn hand_over(&mut self) {
        if let Some(record) = self.stored(FALLBACK) {
            for owner in [FRAGILE, STABLE] {
                self.nodes[owner].apply(&storage_key(), &record, &[]).unwrap();
            }
            self.discard(FALLBACK, storage_key());
        }
    }

    /// Deletes the records of a node that differ from those of an owner.
    fn discard_differences(&mut self, node_index: usize) {
        for key in [storage_key(), other_key()] {
            let digest = |node_index: usize| self.nodes[node_index].stored.get(&key).map(|found| record::digest(found));
            if digest(node_index) != digest(STABLE) {
                self.discard(node_index, key);
            }
        }
    }

    /// Empties an owner, which meets the member before the other owner.
    fn lose_disk(&mut self, bug: Bug) {
        self.restart(FRAGILE);
        let wall_ms = self.nodes[STABLE].wall_ms;
        let mut node = TestReplica::new(id(FRAGILE).0);
        node.wall_ms = wall_ms;
        node.deduplicates = false;
        self.nodes[FRAGILE] = node;
        if bug == Bug::LostCatalogIsTrusted {
            let quarantined = std::mem::take(&mut self.quarantined);
            self.compare(FRAGILE, ABSENT);
            self.quarantined = quarantined;
        }
        self.compare(FRAGILE, STABLE);
    }
}

/// Deletes the key on the remaining owners, and runs rounds until its tombstone can be gone.
fn delete_and_collect(model: &Model) {
    model.0.borrow_mut().write_with(STABLE, FRAGILE, true);
    for _ in 0..2 {
        model.0.borrow_mut().hand_over();
        model.round();
    }
}

/// Records the member as out of date, unless the fallback node is cut off together with it.
fn leave(model: &Model, bug: Bug) {
    let mut world = model.0.borrow_mut();
    if world.rng.random_bool(0.1) {
        world.write_with(ABSENT, FALLBACK, false);
        if bug == Bug::QuorumIsLeftOut {
            world.messages.clear();
            world.discard_differences(ABSENT);
            world.discard_differences(FALLBACK);
        }
        return;
    }

    world.write_with(ABSENT, FRAGILE, false);
    world.run_events(4);
    if bug != Bug::NoSyncBefore {
        world.compare(FRAGILE, STABLE);
    }
    world.absent = vec![ABSENT];
    if bug != Bug::NoQuarantine {
        world.quarantined = vec![ABSENT];
    }
}

/// Takes the steps of the absent member's return.
fn come_back(model: &Model, bug: Bug) {
    let mut world = model.0.borrow_mut();
    if bug != Bug::RoundsDuringReturn {
        world.absent.clear();
    }
    if bug != Bug::FrontiersAreKept {
        let frontiers = system::frontier_prefix(id(ABSENT));
        world.nodes[ABSENT].stored.retain(|key, _| !key.key.starts_with(&frontiers));
    }
    if bug != Bug::NoDiscard {
        world.discard_differences(ABSENT);
    }
    if world.rng.random_bool(0.5) {
        drop(world);
        delete_and_collect(model);
        world = model.0.borrow_mut();
    }

    if bug != Bug::NoDrain {
        world.drain(ABSENT);
    }
    if bug != Bug::DelayedMessageIsAccepted {
        world.messages.retain(|message| message.from != ABSENT || !message.sent);
    }
    // No node has sent anything to the member while it was out of date.
    world.messages.retain(|message| message.to != ABSENT);
    world.absent.clear();
    world.quarantined.clear();

    // The other owners may lose power before the member has caught up.
    if world.rng.random_bool(0.3) {
        world.catch_up(FRAGILE);
        world.catch_up(STABLE);
    }
}

/// Runs one history. Returns whether the final state is correct, and the number of replicas purged during the absence.
fn run_history(seed: u64, bug: Bug) -> (bool, usize) {
    let mut world = World::new(seed, Omission::Nothing);
    world.scenario = Scenario::SecondKey;
    world.weights = vec![(Event::Read, 4), (Event::Advance, 4), (Event::Compare, world.rng.random_range(0..2))];

    // An ordinary round gives every owner a frontier beyond the second key.
    world.write_second_key(STABLE);
    let coordinator = world.rng.random_range(OWNERS);
    world.write(coordinator, false);
    world.write(coordinator, true);
    world.sync_all();
    let model = Model(RefCell::new(world));
    model.round();
    let purged_before = model.0.borrow().purged;

    leave(&model, bug);
    if !model.0.borrow().absent.is_empty() {
        let mut world = model.0.borrow_mut();
        let loses_disk = world.rng.random_bool(0.5);
        let loses_it_early = world.rng.random_bool(0.6);
        if loses_disk && loses_it_early {
            world.lose_disk(bug);
        }
        for key in [storage_key(), other_key()] {
            if bug != Bug::NoQuarantine && world.rng.random_bool(0.3) {
                world.write_alone(&key);
            }
        }
        let deletes = world.rng.random_bool(0.6);
        drop(world);
        if deletes {
            delete_and_collect(&model);
        }
        if loses_disk && !loses_it_early {
            model.0.borrow_mut().lose_disk(bug);
        }
        model.0.borrow_mut().run_events(6);
        come_back(&model, bug);
    }

    let mut world = model.0.into_inner();
    (world.converges_correctly(), world.purged - purged_before)
}

/// Lets the member return while one owner is down. Returns whether the member and the other owner, which are a read
/// quorum, show every acknowledged write.
fn returns_during_second_failure(seed: u64, bug: Bug) -> bool {
    let mut world = World::new(seed, Omission::Nothing);
    let write = |world: &mut World, one: usize, other: usize| {
        let delete = world.rng.random_bool(0.3);
        // The coordinator may have missed earlier writes, which then become siblings.
        world.write_with(one, other, delete);
        world.messages.clear();
    };
    for (one, other) in [(ABSENT, STABLE), (STABLE, FRAGILE), (ABSENT, FRAGILE)] {
        if world.rng.random() {
            write(&mut world, one, other);
        }
    }
    world.compare(FRAGILE, STABLE);

    // The member can reconnect to an owner that has not adopted the entry yet.
    if world.rng.random() {
        write(&mut world, ABSENT, FRAGILE);
    }
    world.absent = vec![ABSENT];
    world.quarantined = vec![ABSENT];
    if bug != Bug::EarlyWitness {
        world.compare(FRAGILE, STABLE);
    }
    if world.rng.random() {
        write(&mut world, FRAGILE, STABLE);
    }
    if bug == Bug::NoWitness {
        world.discard(STABLE, storage_key());
    }

    world.discard_differences(ABSENT);
    world.quarantined = vec![FRAGILE];
    world.compare(ABSENT, STABLE);

    let live = world.written.iter().filter(|(dot, _)| !world.superseded.contains(dot));
    let mut expected: Vec<_> = live.filter_map(|(_, value)| value.clone()).collect();
    expected.sort_unstable();
    world.nodes[ABSENT].values(&storage_key()) == expected
}

#[test]
fn one_witness_is_enough_for_a_return() {
    for seed in 0..SEEDS {
        assert!(returns_during_second_failure(seed, Bug::None), "seed {seed}");
    }
    for bug in [Bug::EarlyWitness, Bug::NoWitness] {
        let found = (0..SEEDS).any(|seed| !returns_during_second_failure(seed, bug));
        assert!(found, "{bug:?} was planted, but no history failed");
    }
}

#[test]
fn absence_never_resurrects_or_loses_a_value() {
    let mut purged = 0;
    for seed in 0..SEEDS {
        let (is_correct, copies) = run_history(seed, Bug::None);
        assert!(is_correct, "seed {seed}");
        purged += copies;
    }
    assert!(purged > 200, "only {purged} copies were purged");
}

#[test]
fn every_rule_of_an_absence_is_necessary() {
    for bug in [
        Bug::QuorumIsLeftOut,
        Bug::NoSyncBefore,
        Bug::NoQuarantine,
        Bug::LostCatalogIsTrusted,
        Bug::RoundsDuringReturn,
        Bug::NoDiscard,
        Bug::FrontiersAreKept,
        Bug::NoDrain,
        Bug::DelayedMessageIsAccepted,
    ] {
        let found = (0..BUG_SEEDS).any(|seed| !run_history(seed, bug).0);
        assert!(found, "{bug:?} was planted, but no history failed");
    }
}
