//! Marks: one for all hints of a bucket beyond the budget; what is kept under them goes only to those who lack it.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

const OWNERS: [NodeId; 2] = [NodeId(1), NodeId(2)];
const STAND_IN: u64 = 9;
const KEYS: [&str; 3] = ["a", "b", "c"];

fn bucket_hint(target: NodeId) -> StorageKey {
    hint_record::storage_key(target, &hint_record::all_of(key("a").bucket))
}

impl Bench {
    fn mark_of(&self, target: NodeId) -> Option<u64> {
        self.stored
            .get(&bucket_hint(target))
            .map(|bucket_hint| hint_record::HintRecord::decode(bucket_hint).unwrap().digest)
    }

    /// All that a bucket hint speaks of was delivered when it was this one.
    fn mark_done(&mut self, target: NodeId, hint_digest: u64) {
        let storage_key = hint_record::all_of(key("a").bucket);
        let done = RemoveHint { storage_key, target, hint_digest, delivered: None, drop_with: None };
        self.run(&[Op::RemoveHint(done, oneshot::channel().0)]);
    }

    /// The records that are here.
    fn keys(&self) -> Vec<StorageKey> {
        self.stored.keys().filter(|storage_key| storage_key.bucket != Bucket::SYSTEM).cloned().collect()
    }
}

/// A record was delivered, as its hint or as the bucket hint of its bucket has it.
fn done(storage_key: &StorageKey, target: NodeId, hint_digest: u64, record: &Bytes) -> Op {
    let storage_key = storage_key.clone();
    let delivered = record::digest(record);
    let done = RemoveHint { storage_key, target, hint_digest, delivered, drop_with: Some(OWNERS.to_vec()) };
    Op::RemoveHint(done, oneshot::channel().0)
}

#[test]
fn one_mark_stands_for_all_records_of_a_bucket_and_stays_when_it_was_renewed() {
    let mut bench = Bench { bucket_hints: true, ..Bench::new(STAND_IN) };
    for name in KEYS {
        bench.mint(&key(name), &OWNERS[..1]);
    }
    assert_eq!(bench.stored.len(), KEYS.len() + 1, "{:?}", bench.stored.keys());
    let hint_digest = bench.mark_of(OWNERS[0]).unwrap();
    bench.mint(&key("a"), &OWNERS[..1]);
    bench.mark_done(OWNERS[0], hint_digest);
    assert!(bench.mark_of(OWNERS[0]).is_some_and(|renewed| renewed != hint_digest), "a write is forgotten");
    bench.mark_done(OWNERS[0], bench.mark_of(OWNERS[0]).unwrap());
    assert_eq!(bench.mark_of(OWNERS[0]), None);
}

#[test]
fn a_record_stays_while_another_owner_s_hint_or_bucket_hint_speaks_of_it() {
    for bucket_hints in [true, false] {
        let mut bench = Bench { bucket_hints: true, ..Bench::new(STAND_IN) };
        let storage_key = key("a");
        let record = bench.mint(&storage_key, &OWNERS[..1]).record;
        bench.bucket_hints = bucket_hints;
        bench.apply(&storage_key, &record, &OWNERS[1..]).unwrap();
        let digest = record::digest(&record).unwrap();
        bench.run(&[done(&storage_key, OWNERS[0], digest, &record)]);
        assert!(bench.stored.contains_key(&storage_key), "the other owner lacks it");
        bench.mark_done(OWNERS[0], bench.mark_of(OWNERS[0]).unwrap());
        bench.run(&[done(&storage_key, OWNERS[1], digest, &record)]);
        assert!(!bench.stored.contains_key(&storage_key));
    }
}

#[test]
fn nobody_s_record_goes_because_it_was_delivered_without_a_hint() {
    let mut bench = Bench::new(STAND_IN);
    let storage_key = key("a");
    let record = bench.mint(&storage_key, &[]).record;
    bench.run(&[done(&storage_key, OWNERS[0], record::digest(&record).unwrap(), &record)]);
    assert!(bench.stored.contains_key(&storage_key));
}

/// A hint that is made in the batch in which the one before it is done.
#[test]
fn a_new_hint_keeps_what_was_to_go_with_the_old_one() {
    for (bucket_hints, first) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut bench = Bench::new(STAND_IN);
        let storage_key = key("a");
        let record = bench.mint(&storage_key, &OWNERS[..1]).record;
        bench.bucket_hints = bucket_hints;
        let hint = Op::Hint(storage_key.clone(), bench.places(&storage_key, &OWNERS[1..]), oneshot::channel().0);
        let done = done(&storage_key, OWNERS[0], record::digest(&record).unwrap(), &record);
        bench.run(&if first { [hint, done] } else { [done, hint] });
        assert_eq!(bench.stored.get(&storage_key), Some(&record), "the second owner's hint leads to nothing");
    }
}

/// A client asks again for a write, in the batch in which the hint of the first time is done.
#[test]
fn a_repeated_write_keeps_what_was_to_go_with_its_first_hint() {
    for first in [true, false] {
        let mut bench = Bench::new(STAND_IN);
        let storage_key = key("a");
        let record = bench.mint(&storage_key, &OWNERS[..1]).record;
        bench.sequence -= 1;
        let again = bench.mint_op(&storage_key, Some(Context::new()), &OWNERS);
        let done = done(&storage_key, OWNERS[0], record::digest(&record).unwrap(), &record);
        bench.run(&if first { [again, done] } else { [done, again] });
        assert_eq!(bench.stored.get(&storage_key), Some(&record), "what was acknowledged is gone");
    }
}

/// A stand-in counts under its storage's epoch, like everybody, so what keeps others from naming a dot twice keeps it,
/// too.
#[test]
fn a_stand_in_whose_storage_went_back_to_an_older_copy_names_no_dot_again() {
    for bucket_hints in [true, false] {
        let mut bench = Bench { bucket_hints, ..Bench::new(STAND_IN) };
        let storage_key = key("a");
        let mut named = vec![bench.mint(&storage_key, &OWNERS).dot];
        let copy = bench.stored.clone();
        named.extend((0..3).map(|_| bench.mint(&storage_key, &OWNERS).dot));
        bench.stored = copy;
        bench.restart();
        (bench.epoch, bench.since_start) = (Epoch(2), 1 << limits::COUNTS_PER_START_BITS);
        named.extend((0..3).map(|_| bench.mint(&storage_key, &OWNERS).dot));
        let distinct: BTreeSet<Dot> = named.iter().copied().collect();
        assert_eq!(distinct.len(), named.len(), "{named:?}");
    }
}

#[derive(Debug, Clone)]
enum Act {
    /// A write that the stand-in names itself, or is sent, for some of the owners.
    Write { key: usize, named: bool, for_both: bool, bucket_hints: bool },
    /// The next record under the bucket hint of an owner is delivered, or the bucket hint goes when there is none.
    Walk,
    /// The hint of a record is delivered.
    Deliver { key: usize, to: usize },
    /// The stand-in begins another life, in the midst of whatever it was doing.
    Restart,
}

fn acts() -> impl Strategy<Value = Vec<Act>> {
    let key = 0..KEYS.len();
    let flag = any::<bool>;
    let act = prop_oneof![
        4 => (key.clone(), flag(), flag(), flag())
            .prop_map(|(key, named, for_both, bucket_hints)| Act::Write { key, named, for_both, bucket_hints }),
        8 => Just(Act::Walk),
        2 => (key, 0..OWNERS.len()).prop_map(|(key, to)| Act::Deliver { key, to }),
        1 => Just(Act::Restart),
    ];
    prop::collection::vec(act, 1..60)
}

/// A walk over what is kept under a bucket hint, one at a time as in the program.
struct Walk {
    to: usize,
    hint_digest: u64,
    left: Vec<StorageKey>,
}

struct World {
    stand_in: Bench,
    owners: [Bench; 2],
    writer: Bench,
    walk: Option<Walk>,
    turn: usize,
    /// What each owner must have in the end, by key.
    owed: Vec<(usize, StorageKey, Dot)>,
    named: BTreeSet<(StorageKey, Dot)>,
}

impl World {
    fn new() -> Self {
        let owners = [Bench::new(OWNERS[0].0), Bench::new(OWNERS[1].0)];
        let (stand_in, writer) = (Bench::new(STAND_IN), Bench::new(8));
        Self { stand_in, owners, writer, walk: None, turn: 0, owed: Vec::new(), named: BTreeSet::new() }
    }

    fn write(&mut self, storage_key: &StorageKey, named: bool, for_both: bool, bucket_hints: bool) {
        let targets = if for_both { &OWNERS[..] } else { &OWNERS[1..] };
        self.stand_in.bucket_hints = bucket_hints;
        let dot = if named {
            let op = self.stand_in.mint_op(storage_key, None, targets);
            self.stand_in.run(&[op]).pop().unwrap().unwrap().unwrap().dot
        } else {
            let op = self.writer.mint_op(storage_key, None, &[]);
            let minted = self.writer.run(&[op]).pop().unwrap().unwrap().unwrap();
            self.stand_in.apply(storage_key, &minted.record, targets).unwrap();
            minted.dot
        };
        assert!(self.named.insert((storage_key.clone(), dot)), "{dot:?} was given twice");
        self.owed.extend(targets.iter().map(|target| (usize::from(*target == OWNERS[1]), storage_key.clone(), dot)));
    }

    fn hand_over(&mut self, storage_key: &StorageKey, to: usize, hint_digest: u64) {
        let Some(record) = self.stand_in.stored.get(storage_key).cloned() else { return };
        self.owners[to].apply(storage_key, &record, &[]).unwrap();
        self.stand_in.run(&[done(storage_key, OWNERS[to], hint_digest, &record)]);
    }

    fn walk(&mut self) {
        let Some(mut walk) = self.walk.take() else {
            self.turn = 1 - self.turn;
            let hint_digest = self.stand_in.mark_of(OWNERS[self.turn]);
            self.walk = hint_digest.map(|hint_digest| Walk { to: self.turn, hint_digest, left: self.stand_in.keys() });
            return;
        };
        let Some(storage_key) = walk.left.pop() else {
            return self.stand_in.mark_done(OWNERS[walk.to], walk.hint_digest);
        };
        if let Some(digest) = self.stand_in.stored.get(&storage_key).and_then(|record| record::digest(record)) {
            self.hand_over(&storage_key, walk.to, digest);
        }
        self.walk = Some(walk);
    }

    fn deliver(&mut self, storage_key: &StorageKey, to: usize) {
        let Some(hint) = self.stand_in.stored.get(&hint_record::storage_key(OWNERS[to], storage_key)) else { return };
        let hint_digest = hint_record::HintRecord::decode(hint).unwrap().digest;
        // Deliveries to several owners take turns.
        if self.walk.as_ref().is_none_or(|walk| walk.to == to) {
            self.hand_over(storage_key, to, hint_digest);
        }
    }

    /// What is owed was handed over, or is here and will be.
    fn check(&self) {
        for (to, storage_key, dot) in &self.owed {
            let has = |bench: &Bench| {
                bench.stored.contains_key(storage_key) && bench.state(storage_key).context().covers(*dot)
            };
            let hinted = [storage_key, &hint_record::all_of(storage_key.bucket)]
                .iter()
                .any(|of| self.stand_in.stored.contains_key(&hint_record::storage_key(OWNERS[*to], of)));
            assert!(has(&self.owners[*to]) || (has(&self.stand_in) && hinted), "{dot:?} is forgotten");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() })]

    /// Whatever is written, delivered and broken off, in whatever order: no write that an owner lacks is forgotten, no
    /// dot is given twice, and in the end the owners have all, and the stand-in nothing but the floor of its counts.
    #[test]
    fn what_is_kept_under_hints_and_bucket_hints_reaches_its_owners_and_then_goes(acts in acts()) {
        let mut world = World::new();
        for act in acts {
            match act {
                Act::Write { key: at, named, for_both, bucket_hints } => world.write(&key(KEYS[at]), named, for_both, bucket_hints),
                Act::Walk => world.walk(),
                Act::Deliver { key: at, to } => world.deliver(&key(KEYS[at]), to),
                Act::Restart => {
                    world.stand_in.restart();
                    world.walk = None;
                }
            }
            world.check();
        }
        for _ in 0..4 * (KEYS.len() + 3) {
            world.walk();
        }
        for (at, to) in (0..KEYS.len()).flat_map(|at| [(at, 0), (at, 1)]) {
            world.walk = None;
            world.deliver(&key(KEYS[at]), to);
        }
        world.check();
        let floor = system::floor_key(NodeId(STAND_IN));
        prop_assert!(world.stand_in.stored.keys().all(|storage_key| *storage_key == floor), "{:?}", world.stand_in.stored.keys());
    }
}
