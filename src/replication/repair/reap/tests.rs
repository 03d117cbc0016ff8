//! Runs complete reaping rounds against a model cluster. The model uses the real replica logic, and randomly
//! interleaves writes, in-flight records, restarts and store rollbacks with the steps of a round.
//!
//! No deleted value may ever reappear, and no written value may be mistaken for a dropped one. A second test omits each
//! part of the protocol in turn, and checks that the model detects the resulting bug.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::FutureExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;

use crate::model::record;
use crate::model::types::{Epoch, NodeId};
use crate::model::version::{Dot, Version};
use crate::replication::repair::reap::round::{Members, propose};
use crate::replication::replica::forgotten::Forgotten;
use crate::replication::replica::op::{Forget, Op, Reap, RemoveHint, Step};
use crate::replication::replica::tests::reap::PARTITION;
use crate::replication::replica::tests::{Bench, alone, key};
use crate::replication::replica::{hint_record, system};
use crate::storage::StorageKey;
use crate::wire::blob::Blob;
use crate::wire::reap::{DeadRecord, ProcessEpoch, ReapAnswer};
use crate::wire::recovery::Checkpoint;
use crate::wire::rpc::StorageKeyRef;

/// The indices of the owners. The last node, `STRANGER`, owns nothing and is their fallback node.
const OWNERS: std::ops::Range<usize> = 0..3;
const STRANGER: usize = 3;
/// The number of random histories, all of which must pass.
const SEEDS: u64 = 1_000;
/// The number of histories within which an omitted part of the protocol must cause a failure.
const PLANTED_SEEDS: u64 = 4_000;
/// The maximum weight of each kind of event. Each history draws its own weights, because some bugs appear only when few
/// other events occur.
const EVENTS: [(Event, u32); 6] = [
    (Event::Put, 1),
    (Event::Delete, 1),
    (Event::Read, 12),
    (Event::GoOn, 12),
    (Event::Compare, 12),
    (Event::Restart, 4),
];

/// An event that can occur at any time.
#[derive(Debug, Clone, Copy)]
enum Event {
    Put,
    Delete,
    Read,
    GoOn,
    Compare,
    Restart,
}

/// The scenario of a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Random events on a single record, for which the round alone is sufficient.
    Anyhow,
    /// The fallback node still holds the deleted value for an owner that has already received the delete.
    StoodIn,
    /// The deleted value is still in flight to the fallback node, and nodes restart.
    OnItsWay,
    /// The tree contains a second record, which must not be mistaken for a dropped one.
    Beside,
}

/// The part of the protocol that a test omits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Plant {
    Nothing,
    /// The round starts although the owners' trees were not found equal after the record died.
    EqualTrees,
    /// The confirmation before the drain is skipped.
    FirstQuestion,
    /// The drain is skipped.
    Settling,
    /// The confirmation after the drain and the check for restarts are skipped.
    SecondQuestion,
    /// One owner is not asked to confirm.
    Owner,
    /// The fallback node is not asked to confirm.
    Stranger,
    /// Dropped keys are not remembered.
    Graves,
}

/// A copy of the record that is in flight, or in the memory of a node that will send it.
#[derive(Debug, Clone)]
struct Piece {
    from: usize,
    to: usize,
    record: Bytes,
    /// The owner for which the receiver must store a hint.
    hint: Option<usize>,
    /// Whether this is the delivery of a hint.
    delivers: bool,
    /// Whether the record has left the sender.
    sent: bool,
    /// Whether the sender's operation is still in progress.
    open: bool,
}

struct World {
    nodes: Vec<Bench>,
    lives: Vec<u64>,
    pieces: Vec<Piece>,
    rng: StdRng,
    mixture: Vec<(Event, u32)>,
    /// The probability that a record goes to the fallback node instead of an owner.
    away: f64,
    kind: Kind,
    /// The maximum number of events between two steps of a round.
    busy: usize,
    plant: Plant,
    /// The number of requests so far in this round.
    questions: usize,
    dropped: usize,
    /// The pairs of owners that were synchronized since the last write of the record.
    equal: BTreeSet<(usize, usize)>,
    /// The value of the second key, once it is written.
    beside: Option<Bytes>,
    /// All versions ever written. `superseded` lists those that a later write replaced or deleted.
    named: BTreeMap<Dot, Option<Bytes>>,
    superseded: BTreeSet<Dot>,
}

fn id(at: usize) -> NodeId {
    NodeId(at as u64 + 1)
}

fn storage_key() -> StorageKey {
    key("a")
}

fn other_key() -> StorageKey {
    key("b")
}

impl World {
    fn new(seed: u64, plant: Plant) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let kind = *[Kind::Anyhow, Kind::StoodIn, Kind::OnItsWay, Kind::Beside].choose(&mut rng).unwrap();
        let weight = |(event, most): (Event, u32)| match (kind, event) {
            (Kind::StoodIn | Kind::OnItsWay, Event::Read | Event::GoOn) => (event, 1),
            (Kind::OnItsWay, Event::Restart) => (event, 1),
            (Kind::StoodIn | Kind::OnItsWay, _) => (event, 0),
            _ => (event, rng.random_range(0..=most)),
        };
        let mixture = EVENTS.map(weight).to_vec();
        Self {
            mixture,
            away: rng.random_range(0.0..0.5),
            kind,
            busy: rng.random_range(0..=if kind == Kind::StoodIn { 8 } else { 2 }),
            // Replicas do not remember replaced versions forever, so the protocol must not rely on that memory.
            nodes: (0..=STRANGER)
                .map(|at| Bench { bucket_hints: rng.random(), remembers: false, ..Bench::new(id(at).0) })
                .collect(),
            lives: vec![0; STRANGER + 1],
            pieces: Vec::new(),
            rng,
            plant,
            questions: 0,
            dropped: 0,
            equal: BTreeSet::new(),
            beside: None,
            named: BTreeMap::new(),
            superseded: BTreeSet::new(),
        }
    }

    fn stored(&self, at: usize) -> Option<Bytes> {
        self.nodes[at].stored.get(&storage_key()).cloned()
    }

    /// Advances all clocks by one millisecond.
    fn tick(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.wall_ms += 1);
    }

    /// Runs up to `most` random events in sequence.
    fn pass(&mut self, most: usize) {
        for _ in 0..self.rng.random_range(0..=most) {
            self.tick();
            let (at, other) = (self.rng.random_range(OWNERS), self.rng.random_range(OWNERS));
            let Ok(&(event, _)) = self.mixture.choose_weighted(&mut self.rng, |(_, weight)| *weight) else { return };
            match event {
                Event::Put => self.write(at, false),
                Event::Delete => self.write(at, true),
                Event::Read => self.read(),
                Event::GoOn => self.go_on(),
                Event::Compare => self.compare(at, other),
                Event::Restart => {
                    let at = if self.rng.random_bool(0.5) { at } else { STRANGER };
                    self.restart(at);
                }
            }
        }
    }

    /// Writes or deletes the key with the context of node `at`, and starts replicating to some of the other owners.
    fn write(&mut self, at: usize, delete: bool) {
        self.tick();
        let state = self.nodes[at].found(&storage_key());
        if delete && state.as_ref().is_none_or(|state| state.live(1).next().is_none()) {
            return;
        }
        let seen = state.map(|state| state.context().clone()).unwrap_or_default();
        self.superseded.extend(self.named.keys().filter(|dot| seen.covers(**dot)));
        let mut mint = self.nodes[at].version(&storage_key(), Some(seen), &[]);
        if delete {
            mint.value = None;
        }
        let value = mint.value.clone();
        let minted = self.nodes[at].run(&[alone(mint)]).pop().unwrap().unwrap().unwrap();
        assert_eq!(self.named.insert(minted.dot, value), None, "a name was given twice");
        self.equal.clear();
        let told = self.rng.random_range(0..OWNERS.len());
        for to in OWNERS.filter(|to| *to != at).take(told) {
            self.hold(at, to, minted.record.clone(), None, false);
        }
    }

    /// Sets up the scenario: writes and deletes the key, and replicates that to some of the other nodes.
    fn begin(&mut self) {
        let at = self.rng.random_range(OWNERS);
        if matches!(self.kind, Kind::StoodIn | Kind::OnItsWay) {
            self.write(at, false);
            let record = self.stored(at).unwrap();
            let target = self.rng.random_range(OWNERS);
            self.hold(at, STRANGER, record, Some(target), false);
            if self.kind == Kind::StoodIn {
                self.arrive(self.pieces.len() - 1);
            }
            self.write(at, true);
            return self.bring_together();
        }
        if self.kind == Kind::Beside {
            let other = self.rng.random_range(OWNERS);
            self.write_beside(other);
        }
        for delete in [false, true] {
            self.write(at, delete);
            self.pass(8);
        }
        match self.stored(at) {
            // All owners receive the delete, but not the second key.
            Some(record) if self.kind == Kind::Beside => {
                OWNERS.for_each(|to| self.nodes[to].apply(&storage_key(), &record, &[]).unwrap());
            }
            _ if self.rng.random_bool(0.6) => self.bring_together(),
            _ => {}
        }
    }

    /// Writes the second key, unless it was already written.
    fn write_beside(&mut self, at: usize) {
        if self.beside.is_none() {
            self.tick();
            let mint = self.nodes[at].version(&other_key(), None, &[]);
            self.beside = mint.value.clone();
            self.nodes[at].run(&[alone(mint)]).pop().unwrap().unwrap();
        }
    }

    fn hold(&mut self, from: usize, to: usize, record: Bytes, hint: Option<usize>, delivers: bool) {
        self.pieces.push(Piece { from, to, record, hint, delivers, sent: false, open: true });
    }

    /// Reads a record in order to send it: to an owner, to the fallback node, or from the fallback node to a hinted
    /// owner. An owner may also read it from the fallback node to repair another owner.
    fn read(&mut self) {
        let stands_in = self.stored(STRANGER).is_some() && self.rng.random_bool(0.5);
        let from = if stands_in { STRANGER } else { self.rng.random_range(0..=STRANGER) };
        let Some(record) = self.stored(from) else { return };
        let hinted = |to: &usize| from != STRANGER || self.is_hinted(*to);
        let others: Vec<usize> = OWNERS.filter(|to| *to != from && hinted(to)).collect();
        let Some(target) = others.choose(&mut self.rng).copied() else { return };
        if from == STRANGER {
            let reader = self.rng.random_range(0..=STRANGER);
            let delivers = reader == STRANGER;
            if reader != target {
                self.hold(reader, target, record, None, delivers);
            }
        } else if self.rng.random_bool(self.away) {
            self.hold(from, STRANGER, record, Some(target), false);
        } else {
            self.hold(from, target, record, None, false);
        }
    }

    /// Advances one in-flight record: it is sent, abandoned by its sender, or delivered.
    fn go_on(&mut self) {
        if self.pieces.is_empty() {
            return;
        }
        let which = self.rng.random_range(0..self.pieces.len());
        let piece = &mut self.pieces[which];
        match (piece.sent, self.rng.random_range(0..3)) {
            (false, _) => piece.sent = true,
            (true, 0) => piece.open = false,
            (true, _) => self.arrive(which),
        }
    }

    fn arrive(&mut self, which: usize) {
        let piece = self.pieces.swap_remove(which);
        let hints: Vec<NodeId> = piece.hint.map(id).into_iter().collect();
        self.nodes[piece.to].apply(&storage_key(), &piece.record, &hints).unwrap();
        if !(piece.delivers && piece.open) {
            return;
        }
        let place = self.nodes[STRANGER].places(&storage_key(), &[id(piece.to)]).remove(0);
        let Some(hint) =
            self.nodes[STRANGER].stored.get(&place).map(|hint| hint_record::HintRecord::decode(hint).unwrap())
        else {
            return;
        };
        let delivered = record::digest(&piece.record);
        let of_record = if self.nodes[STRANGER].bucket_hints { delivered.unwrap() } else { hint.digest };
        let done = |storage_key, hint_digest, delivered| {
            let target = id(piece.to);
            let drop_with = Some(OWNERS.map(id).collect());
            Op::RemoveHint(RemoveHint { storage_key, target, hint_digest, delivered, drop_with }, oneshot::channel().0)
        };
        self.nodes[STRANGER].run(&[done(storage_key(), of_record, delivered)]);
        if self.nodes[STRANGER].bucket_hints && delivered == self.stored(STRANGER).as_deref().and_then(record::digest) {
            // The record is still held for another owner, but this target now has the whole bucket.
            self.nodes[STRANGER].run(&[done(hint_record::all_of(storage_key().bucket), hint.digest, None)]);
        }
    }

    /// Returns whether the fallback node has a hint for `target`.
    fn is_hinted(&self, target: usize) -> bool {
        let stranger = &self.nodes[STRANGER];
        stranger.places(&storage_key(), &[id(target)]).iter().all(|place| stranger.stored.contains_key(place))
    }

    /// Synchronizes two owners.
    fn compare(&mut self, one: usize, other: usize) {
        for (from, to, storage_key) in [storage_key(), other_key()]
            .into_iter()
            .flat_map(|storage_key| [(one, other, storage_key.clone()), (other, one, storage_key)])
        {
            if let Some(record) = self.nodes[from].stored.get(&storage_key).cloned() {
                self.nodes[to].apply(&storage_key, &record, &[]).unwrap();
            }
        }
        self.equal.extend([(one, other), (other, one)]);
    }

    /// Synchronizes all owners.
    fn bring_together(&mut self) {
        for (one, other) in [(0, 1), (1, 2), (0, 1)] {
            self.compare(one, other);
        }
    }

    /// Restarts a node, which keeps its store but loses its memory and connections. Records that other nodes have not
    /// sent yet survive.
    fn restart(&mut self, at: usize) {
        self.nodes[at].restart();
        self.lives[at] += 1;
        self.pieces.retain(|piece| piece.from != at && (piece.to != at || !piece.sent));
    }

    /// Simulates an owner catching up after a rollback. It forgets each version that another owner has not seen
    /// although the version is no later than that owner's frontier, because such a version must have been dropped.
    fn catch_up(&mut self, at: usize) {
        self.restart(at);
        let of = storage_key();
        let namespace = record::namespace_of(&of.key).unwrap_or_default();
        for other in OWNERS.filter(|other| *other != at) {
            let there = &self.nodes[other];
            let frontier = there.stored.get(&system::frontier_key(id(other), PARTITION, namespace));
            let frontier = system::decode_frontier(&there.hash, frontier);
            let mut gone = Vec::new();
            for storage_key in [storage_key(), other_key()] {
                let (Some(here), held) =
                    (self.nodes[at].found(&storage_key), there.found(&storage_key).unwrap_or_default())
                else {
                    continue;
                };
                let dropped = |version: &&Version| version.stamp <= frontier && !held.context().covers(version.dot);
                let dots = here.versions().iter().filter(dropped).map(|version| version.dot).collect();
                gone.push(Op::Forget(Forget { storage_key, dots }, oneshot::channel().0));
            }
            self.nodes[at].run(&gone);
        }
    }

    /// Lets enough time pass that abandoned messages are lost and the memory of dropped keys expires. Operations in
    /// progress survive, because their duration is unbounded.
    fn lapse(&mut self) {
        self.pieces.retain(|piece| piece.open);
        (0..self.nodes.len()).for_each(|at| self.forget_dropped_keys(at));
    }

    fn forget_dropped_keys(&mut self, at: usize) {
        let floor = self.nodes[at].forgotten.floor;
        self.nodes[at].forgotten = Forgotten::default();
        self.nodes[at].forgotten.floor = floor;
    }

    fn ask(
        &mut self,
        member: usize,
        process_epoch: Option<ProcessEpoch>,
        key: &DeadRecord,
    ) -> Result<ReapAnswer, String> {
        let process = if self.plant == Plant::SecondQuestion { 0 } else { self.lives[member] };
        let own = ProcessEpoch { process, epoch: Epoch(1) };
        if process_epoch.is_some_and(|process_epoch| process_epoch != own) {
            return Err("another life".to_owned());
        }
        let digest = key.digest;
        let step = match (OWNERS.contains(&member), process_epoch) {
            (true, Some(_)) => Step::Drop { digest, dead_ms: 0 },
            (true, None) => Step::Confirm { digest, dead_ms: 0 },
            (false, _) => Step::RememberDropped,
        };
        let reap = Reap {
            storage_key: storage_key(),
            owners: OWNERS.map(id).collect(),
            partition: PARTITION,
            step,
            seen: key.seen.clone(),
        };
        let leaves_out = process_epoch.is_none()
            && match self.plant {
                Plant::FirstQuestion => self.questions <= STRANGER,
                Plant::SecondQuestion => self.questions > STRANGER,
                Plant::Owner => member == 1,
                Plant::Stranger => member == STRANGER,
                Plant::Nothing | Plant::EqualTrees | Plant::Settling | Plant::Graves => false,
            };
        self.questions += 1;
        let agreed = leaves_out || {
            self.nodes[member].run(&[Op::Reap(reap, oneshot::channel().0)]).pop().unwrap().unwrap();
            self.nodes[member].agreed
        };
        if self.plant == Plant::Graves {
            self.forget_dropped_keys(member);
        }
        Ok(ReapAnswer { process_epoch: own, agreed: vec![agreed], checkpoint: Checkpoint::default() })
    }

    /// Finishes a member's operations. Each of its records is either delivered or left in flight.
    fn drain(&mut self, member: usize) {
        while let Some(which) = self.pieces.iter().position(|piece| piece.from == member && piece.open) {
            if self.rng.random_bool(0.5) {
                self.arrive(which);
            } else {
                (self.pieces[which].sent, self.pieces[which].open) = (true, false);
            }
        }
    }

    /// Ends the history and synchronizes all nodes. At most one in-flight record with a live value arrives, and the
    /// rest are lost. Returns whether every owner has exactly the values that were written and not superseded.
    fn shows_what_it_must(&mut self) -> bool {
        if self.rng.random_bool(0.5) {
            self.lapse();
        }
        let hash = &self.nodes[0].hash;
        let shows = |record| record::decode(hash, &storage_key().key, record).unwrap().live(1).next().is_some();
        if let Some(last) = self.pieces.iter().position(|piece| shows(&piece.record)) {
            self.arrive(last);
        }
        self.pieces.clear();
        self.lapse();
        for to in OWNERS {
            let hinted = self.is_hinted(to);
            if let Some(record) = self.stored(STRANGER).filter(|_| hinted) {
                self.nodes[to].apply(&storage_key(), &record, &[]).unwrap();
            }
        }
        self.bring_together();
        let expected = self.named.iter().filter(|(dot, _)| !self.superseded.contains(dot));
        let mut expected: Vec<Bytes> = expected.filter_map(|(_, value)| value.clone()).collect();
        expected.sort_unstable();
        let beside: Vec<Bytes> = self.beside.iter().cloned().collect();
        let shows = |at: usize| [storage_key(), other_key()].map(|storage_key| self.nodes[at].values(&storage_key));
        OWNERS.into_iter().all(|at| shows(at) == [expected.clone(), beside.clone()])
    }
}

/// Implements `Members` for the model, and runs random events before each step of a round.
struct Model(RefCell<World>);

fn place(member: NodeId) -> usize {
    usize::try_from(member.0).unwrap() - 1
}

impl Members for Model {
    fn all(&self) -> Vec<NodeId> {
        (0..=STRANGER).map(id).collect()
    }

    fn owners(&self, _: &DeadRecord) -> Vec<NodeId> {
        OWNERS.map(id).collect()
    }

    fn counts(&self) -> Result<(), String> {
        Ok(())
    }

    async fn order(
        &self,
        member: NodeId,
        process_epoch: Option<ProcessEpoch>,
        keys: &[DeadRecord],
        _: &[(NodeId, Checkpoint)],
    ) -> Result<ReapAnswer, String> {
        let mut world = self.0.borrow_mut();
        let busy = world.busy;
        world.pass(busy);
        world.ask(place(member), process_epoch, &keys[0])
    }

    async fn drain(&self, member: NodeId) -> Result<(), String> {
        let mut world = self.0.borrow_mut();
        let busy = world.busy;
        world.pass(busy);
        if world.plant != Plant::Settling {
            world.drain(place(member));
        }
        Ok(())
    }
}

impl Model {
    /// Lets a random owner propose the record if it is dead.
    fn round(&self) {
        let mut world = self.0.borrow_mut();
        let leader = world.rng.random_range(OWNERS);
        let Some(record) = world.stored(leader) else { return };
        let state = world.nodes[leader].state(&storage_key());
        let agree = OWNERS.filter(|other| *other != leader).all(|other| world.equal.contains(&(leader, other)));
        let begins = agree || world.kind != Kind::Beside || world.plant == Plant::EqualTrees;
        if !begins || !state.is_dead(world.nodes[leader].wall_ms) {
            return;
        }
        world.questions = 0;
        drop(world);
        let key = DeadRecord {
            slot: StorageKeyRef { bucket: storage_key().bucket, key: Blob(storage_key().key) },
            digest: record::digest(&record).unwrap(),
            seen: state.context().clone(),
        };
        let proposed = propose(self, vec![key]).now_or_never().expect("the model answers at once");
        self.0.borrow_mut().dropped += proposed.map_or(0, |(_, dropped)| dropped);
    }
}

/// Runs one history. The key is written, deleted and proposed for dropping twice, and a store may be rolled back at the
/// end. Returns whether the final state is correct, and the number of replicas dropped.
fn play(seed: u64, plant: Plant) -> (bool, usize) {
    let model = Model(RefCell::new(World::new(seed, plant)));
    for _ in 0..2 {
        let mut world = model.0.borrow_mut();
        world.begin();
        drop(world);
        model.round();
        let mut world = model.0.borrow_mut();
        if world.rng.random_bool(0.5) {
            world.lapse();
        }
        world.pass(4);
    }
    let mut world = model.0.into_inner();
    if world.kind == Kind::Beside {
        let at = world.rng.random_range(OWNERS);
        world.catch_up(at);
    }
    (world.shows_what_it_must(), world.dropped)
}

#[test]
fn whatever_happens_during_a_round_nothing_deleted_returns_and_nothing_written_is_lost() {
    let mut dropped = 0;
    for seed in 0..SEEDS {
        let (right, copies) = play(seed, Plant::Nothing);
        assert!(right, "seed {seed}");
        dropped += copies;
    }
    assert!(dropped > 500, "only {dropped} copies were dropped");
}

#[test]
fn a_round_without_one_part_of_the_proof_is_found_out() {
    for plant in [
        Plant::EqualTrees,
        Plant::FirstQuestion,
        Plant::Settling,
        Plant::SecondQuestion,
        Plant::Owner,
        Plant::Stranger,
        Plant::Graves,
    ] {
        let found = (0..PLANTED_SEEDS).any(|seed| !play(seed, plant).0);
        assert!(found, "{plant:?} is left out, and nothing went wrong");
    }
}
