//! Writes that are sent twice, in a model of a cluster: any copy of a request may lie somewhere while its key is
//! written again and again, and is taken up in the end. What was replaced must not return, and what was written after
//! must not go. Each part of the answer is left out, one at a time, which must be found.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::model::version::request_ids;
use crate::replication::replica::sent_twice;

/// Histories that must all end well.
const SEEDS: u64 = 1_000;
/// Histories of which one must end badly where a part of the answer is left out.
const PLANTED_SEEDS: u64 = 3_000;
const NODES: usize = 3;

/// What a cluster may leave out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Plant {
    Nothing,
    /// Coordinators do not note that a request was sent twice.
    Notes,
    /// Replicas remember only the last few requests that were replaced.
    Memory,
    /// Whoever is sent a write again does not ask whether it was replaced.
    Question,
    /// Requests do not say when they were sent.
    Dates,
    /// A coordinator replaces what it has missed without taking it in.
    Missed,
    /// Nothing is found in the storage after a restart of what records have no room for.
    Storage,
    /// A client whose first copy is answered tells nobody of the second.
    Notice,
    /// Names are dropped while copies may be left, as they would be if there were room for some only.
    Proof,
}

/// How a client writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum How {
    /// In place of what it has read.
    AfterRead,
    /// In place of all there is.
    OverAll,
    /// Beside whatever there is.
    Beside,
}

/// What a client asks for; a copy of it may be anywhere.
#[derive(Debug, Clone)]
struct Asked {
    request: RequestId,
    how: How,
    /// What it has read.
    seen: Context,
    after: Vec<RequestId>,
    /// When, if it says so.
    sent_ms: Option<u64>,
    /// Whether the client said that it had sent it before.
    again: bool,
}

struct World {
    nodes: Vec<Bench>,
    rng: StdRng,
    plant: Plant,
    /// Whether requests say when they were sent, so that a late one replaces only what was there by then.
    dated: bool,
    /// Whether nodes restart, which empties their memories.
    restarts: bool,
    /// Whether only as many requests are sent twice as records have room for, and it is always the second copy that is
    /// answered. Then no read ever shows what was replaced.
    few: bool,
    sent_twice: usize,
    /// Copies that lie at some node.
    late: Vec<(usize, Asked)>,
    /// Records on the disks of nodes that are away.
    hidden: Vec<Bytes>,
    /// Records on their way.
    under_way: Vec<(usize, Bytes)>,
    written: u64,
    /// The writes that must be there, and those that were replaced.
    live: BTreeSet<u64>,
    gone: BTreeSet<u64>,
    /// Whether a read showed what had been replaced.
    went_back: bool,
    /// Whether a read lacked what must be there, or a coordinator that had asked everybody stored what was replaced.
    went_wrong: bool,
    /// What happened, to be read when it ends badly.
    log: Vec<String>,
}

fn storage_key() -> StorageKey {
    key("a")
}

impl World {
    fn new(seed: u64, plant: Plant) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        Self {
            nodes: (1..=NODES as u64).map(Bench::new).collect(),
            dated: rng.random_bool(0.5),
            restarts: rng.random_bool(0.5),
            few: rng.random_bool(0.5),
            rng,
            plant,
            sent_twice: 0,
            late: Vec::new(),
            hidden: Vec::new(),
            under_way: Vec::new(),
            written: 0,
            live: BTreeSet::new(),
            gone: BTreeSet::new(),
            went_back: false,
            went_wrong: false,
            log: Vec::new(),
        }
    }

    fn others(&mut self, at: usize) -> [usize; 2] {
        let others = [(at + 1) % NODES, (at + 2) % NODES];
        if self.rng.random_bool(0.5) { others } else { [others[1], others[0]] }
    }

    /// A read of two replicas.
    fn read(&mut self) -> Siblings {
        let at = self.rng.random_range(0..NODES);
        let [other, _] = self.others(at);
        let mut state = self.nodes[at].found(&storage_key()).unwrap_or_default();
        state.merge(&self.nodes[other].found(&storage_key()).unwrap_or_default());
        self.went_back |= shown(&state).iter().any(|write| self.gone.contains(write));
        self.went_wrong |= !shown(&state).is_superset(&self.live);
        state
    }

    /// A client reads perhaps, and writes.
    fn write(&mut self) {
        let state = self.read();
        let how = match self.rng.random_range(0..10) {
            0..2 if self.dated || !self.restarts => How::OverAll,
            2..5 if self.dated => How::Beside,
            _ => How::AfterRead,
        };
        self.written += 1;
        let mut seen = Context::new();
        let mut after = Vec::new();
        if how == How::AfterRead {
            seen = state.context().clone();
            state.requests_seen().into_iter().for_each(|name| request_ids::push(&mut after, name));
        }
        let request = RequestId { client: 1, sequence: self.written };
        let sent_ms = (self.dated && self.plant != Plant::Dates).then_some(self.nodes[0].wall_ms);
        let asked = Asked { request, how, seen, after, sent_ms, again: false };
        let at = self.rng.random_range(0..NODES);
        let [other, _] = self.others(at);
        let again = Asked { again: true, ..asked.clone() };
        let has_room = !self.few || self.sent_twice < limits::SUPERSEDED_MAX - 1;
        if has_room && self.rng.random_bool(0.2) {
            self.sent_twice += 1;
            if self.few || self.rng.random_bool(0.5) {
                self.late.push((at, asked));
                self.execute(other, &again, false);
            } else {
                self.execute(at, &asked, false);
                if self.plant != Plant::Notice {
                    self.execute(at, &again, false);
                }
                if self.rng.random_bool(0.5) { self.hide(&again) } else { self.late.push((other, again)) }
            }
        } else {
            self.execute(at, &asked, false);
        }
        self.gone.extend(match how {
            How::OverAll => self.live.clone(),
            How::AfterRead => shown(&state),
            How::Beside => BTreeSet::new(),
        });
        self.live.retain(|write| !self.gone.contains(write));
        self.live.insert(self.written);
    }

    /// A node that reaches nobody stores a copy, which lies on its disk from then on.
    fn hide(&mut self, asked: &Asked) {
        self.nodes.push(Bench { wall_ms: self.nodes[0].wall_ms, ..Bench::new(100 + self.written) });
        let minted = self.mint(NODES, asked, Some(false), Extent::ALL).unwrap().unwrap();
        self.nodes.pop();
        self.hidden.push(minted.record);
    }

    /// A node coordinates a write: two replicas have it then, and it is on its way to the third.
    fn execute(&mut self, at: usize, asked: &Asked, is_late: bool) {
        self.nodes.iter_mut().for_each(|node| node.wall_ms += 1);
        let [first, second] = self.others(at);
        if asked.again && self.plant != Plant::Notes {
            // Only those who acknowledge it are sure to hear.
            let name = sent_twice::name(&self.nodes[at].hash, &storage_key(), asked.request);
            [at, first].into_iter().for_each(|node| self.nodes[node].replaced.give_notice(name).unwrap());
        }

        let extent = match asked.sent_ms.filter(|_| is_late) {
            Some(until_ms) => Extent { until_ms, came_late: true },
            None => Extent::ALL,
        };
        let mut minted = if asked.again { Ok(None) } else { self.mint(at, asked, None, extent) };
        if let Ok(None) = minted {
            let was_replaced = self.ask_others(at, asked);
            minted = self.mint(at, asked, Some(was_replaced), extent);
        }
        let Ok(Some(minted)) = minted else { return };
        let write = asked.request.sequence;
        self.went_wrong |=
            asked.again && self.gone.contains(&write) && shown(&self.nodes[at].state(&storage_key())).contains(&write);

        let missed = self.apply(first, &minted.record);
        let mut record = minted.record.clone();
        if let Some(missed) = missed.filter(|_| asked.how == How::OverAll && minted.may_replace) {
            // The names of what is replaced: a copy of it may come here.
            if let Some(theirs) =
                self.nodes[first].stored.get(&storage_key()).cloned().filter(|_| self.plant != Plant::Missed)
            {
                self.apply(at, &theirs);
            }
            let hash = self.nodes[at].hash;
            let state = record::decode(&hash, &storage_key().key, &record).unwrap().superseding(&missed);
            record = record::encode(&hash, &storage_key().key, &state);
            self.apply(at, &record);
            self.apply(first, &record);
        }
        let there: Vec<_> = self.nodes.iter().map(|node| node.found(&storage_key()).as_ref().map(shown)).collect();
        self.log.push(format!(
            "n{at} took {}{}{}, which {}: now there are {there:?}",
            asked.request.sequence,
            if asked.again { " again" } else { "" },
            match asked.how {
                How::AfterRead => "",
                How::OverAll => " in place of all",
                How::Beside => " beside all",
            },
            if minted.may_replace { "is the latest" } else { "was done before" },
        ));
        self.under_way.push((second, record));
    }

    /// Takes in what the others hold. Returns whether one of them knows that this write was replaced.
    fn ask_others(&mut self, at: usize, asked: &Asked) -> bool {
        let hash = self.nodes[at].hash;
        let mut was_replaced = false;
        for other in self.others(at) {
            if let Some(record) = self.nodes[other].stored.get(&storage_key()).cloned() {
                self.apply(at, &record);
            }
            was_replaced |= self.plant != Plant::Question
                && self.nodes[other].replaced.vouches(&hash, &storage_key(), asked.request);
        }
        was_replaced
    }

    /// Names a write, unless the node is behind its client. `told` is what the others said, if they were asked.
    fn mint(
        &mut self,
        at: usize,
        asked: &Asked,
        told: Option<bool>,
        extent: Extent,
    ) -> Result<Option<Minted>, ServeError> {
        let notes = asked.again && self.plant != Plant::Notes;
        let mint = Mint {
            storage_key: storage_key(),
            seen: asked.seen.clone(),
            replaces_all: asked.how == How::OverAll,
            request: if notes { asked.request.sent_twice() } else { asked.request },
            after: asked.after.clone(),
            expires_at: None,
            value: Some(Bytes::from(asked.request.sequence.to_string())),
            was_replaced: told.unwrap_or_default(),
            has_asked: told.is_some(),
            needs_whole: true,
            extent,
            hints: Vec::new(),
        };
        self.nodes[at].run(&[alone(mint)]).pop().unwrap()
    }

    /// A replica merges a record; what it finds to be late it tells the others.
    fn apply(&mut self, at: usize, record: &Bytes) -> Option<Context> {
        self.nodes[at].apply(&storage_key(), record, &[]).unwrap();
        let Merged { unseen, corrected } = std::mem::take(&mut self.nodes[at].merged);
        if corrected {
            let own = self.nodes[at].stored[&storage_key()].clone();
            let others = self.others(at);
            self.under_way.extend(others.map(|other| (other, own.clone())));
        }
        if self.plant == Plant::Memory && self.rng.random_bool(0.2) {
            self.nodes[at].replaced = Replaced::new(Epoch(1));
        }
        unseen
    }

    fn take_up(&mut self) {
        if let Some(which) = (0..self.late.len()).collect::<Vec<_>>().choose(&mut self.rng).copied() {
            let (at, asked) = self.late.swap_remove(which);
            self.execute(at, &asked, true);
        }
    }

    fn pass(&mut self) {
        match self.rng.random_range(0..24) {
            0..12 => self.write(),
            12..17 if !self.under_way.is_empty() => {
                let which = self.rng.random_range(0..self.under_way.len());
                let (to, record) = self.under_way.swap_remove(which);
                self.apply(to, &record);
            }
            17..19 => self.take_up(),
            19 if self.rng.random_bool(0.3) => self.drop_names(),
            20.. if self.restarts => {
                let at = self.rng.random_range(0..NODES);
                self.nodes[at].restart();
                if self.plant == Plant::Storage {
                    self.nodes[at].replaced = Replaced::new(Epoch(1));
                }
            }
            _ => {}
        }
    }

    /// Whether everything ends with what must be there, at each node, and nothing was shown that had been replaced.
    /// Where more requests were sent twice than records have room for, that may happen until replicas have told each
    /// other.
    fn ends_well(&mut self) -> bool {
        let went_back = self.went_back && self.restarts && self.few;
        self.bring_all_back();
        !went_back && !self.went_wrong && self.nodes.iter().all(|node| shown(&node.state(&storage_key())) == self.live)
    }

    /// What `repair::names` does.
    fn drop_names(&mut self) {
        let needed: Vec<_> = self.nodes.iter().map(|node| node.replaced.needed_until()).collect();
        if self.plant != Plant::Proof {
            self.bring_all_back();
        }
        for (node, until) in self.nodes.iter_mut().zip(needed) {
            until.into_iter().for_each(|until| node.replaced.release(until));
        }
    }

    /// Every copy is taken up, and the owners compare what they have.
    fn bring_all_back(&mut self) {
        while !self.late.is_empty() {
            self.take_up();
        }
        for record in std::mem::take(&mut self.hidden) {
            let at = self.rng.random_range(0..NODES);
            self.apply(at, &record);
        }
        for _ in 0..2 {
            for (from, to) in [(0, 1), (1, 2), (2, 0), (0, 2), (2, 1), (1, 0)] {
                if let Some(record) = self.nodes[from].stored.get(&storage_key()).cloned() {
                    self.apply(to, &record);
                }
            }
        }
    }
}

/// The writes that a reader sees.
fn shown(state: &Siblings) -> BTreeSet<u64> {
    state.live(1).map(|version| version.request.sequence).collect()
}

fn play(seed: u64, plant: Plant) -> (bool, Vec<String>) {
    let mut world = World::new(seed, plant);
    world.write();
    for _ in 0..world.rng.random_range(5..80) {
        world.pass();
    }
    (world.ends_well(), world.log)
}

#[test]
fn however_late_a_copy_is_taken_up_nothing_replaced_returns_and_nothing_later_goes() {
    for seed in 0..SEEDS {
        let (right, log) = play(seed, Plant::Nothing);
        assert!(right, "seed {seed}: {}", log.join("\n"));
    }
}

#[test]
fn an_answer_without_one_of_its_parts_is_found_out() {
    use Plant::{Dates, Memory, Missed, Notes, Notice, Proof, Question, Storage};
    let unnoticed = [Notes, Memory, Question, Dates, Missed, Storage, Notice, Proof]
        .into_iter()
        .filter(|plant| (0..PLANTED_SEEDS).all(|seed| play(seed, *plant).0));
    assert_eq!(unnoticed.collect::<Vec<_>>(), [], "these are left out, and nothing went wrong");
}

/// A node that reached nobody has replaced an acknowledged write, and then loses the record: the write is all that is
/// left.
#[test]
fn a_name_takes_nothing_away_once_the_record_that_replaced_its_write_is_damaged() {
    let mut world = World::new(0, Plant::Nothing);
    let asked = |sequence, again| Asked {
        request: RequestId { client: 1, sequence },
        how: How::OverAll,
        seen: Context::new(),
        after: Vec::new(),
        sent_ms: None,
        again,
    };
    world.execute(0, &asked(1, true), false);
    world.bring_all_back();
    world.mint(0, &asked(2, false), Some(false), Extent::ALL).unwrap();
    let record = world.nodes[0].stored.get_mut(&storage_key()).unwrap();
    record.truncate(record.len() - 1);

    let acknowledged = world.nodes[1].stored[&storage_key()].clone();
    world.apply(0, &acknowledged);
    assert_eq!(shown(&world.nodes[0].state(&storage_key())), [1].into());

    world.nodes[0].restart();
    world.execute(1, &Asked { how: How::Beside, ..asked(3, false) }, false);
    world.bring_all_back();
    for node in &world.nodes {
        assert_eq!(shown(&node.state(&storage_key())), [1, 3].into());
    }
}
