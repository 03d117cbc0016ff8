//! Batches decided in memory, and what stays true over them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::common::limits;
use crate::model::hash::ClusterHash;
use crate::model::record;
use crate::model::types::{Bucket, ClusterName, Epoch, NodeId};
use crate::model::version::{Actor, Clock, Context, Dot, RequestId, Siblings};
use crate::replication::replica::asked::Asked;
use crate::replication::replica::batch::{Changed, Minter, Named, Outcome, Plan, plan};
use crate::replication::replica::floor::DotFloor;
use crate::replication::replica::garbage::{Garbage, NEVER};
use crate::replication::replica::op::{Apply, Extent, KEYS_MAX, Merged, Mint, Minted, Op, RemoveHint, fitting};
use crate::replication::replica::replaced::Replaced;
use crate::replication::replica::stored::{Before, Unread, damaged as count_damaged, decode, storage_keys};
use crate::replication::replica::writes::gather;
use crate::replication::replica::{Write, hint_record, system};
use crate::storage::{Held, Mutation, StorageKey, UNREADABLE};
use crate::wire::rpc::ServeError;

/// A replica's storage and its planner, without a loop.
pub(crate) struct Bench {
    pub(crate) hash: ClusterHash,
    pub(crate) node: NodeId,
    pub(crate) epoch: Epoch,
    pub(crate) clock: Clock,
    pub(crate) stored: BTreeMap<StorageKey, Bytes>,
    /// Where the header of each record ends, if batches are decided by these.
    pub(crate) headers: Option<BTreeMap<StorageKey, usize>>,
    /// How often a header was not enough.
    pub(crate) read_whole: usize,
    pub(crate) sequence: u64,
    pub(crate) asked: Asked,
    pub(crate) floor: DotFloor,
    /// Tracks the writes of all keys as those of `gc::TREE`.
    pub(crate) garbage: Garbage,
    pub(crate) replaced: Replaced,
    /// Whether it remembers what was replaced.
    pub(crate) remembers: bool,
    /// Whether the last operation that could remove or strip something did so.
    pub(crate) agreed: bool,
    /// What came of the last record that was merged.
    pub(crate) merged: Merged,
    /// What came of each of the last that came together.
    pub(crate) together: Vec<Result<Merged, ServeError>>,
    pub(crate) since_start: u64,
    /// Whether the storage holds all that the node has seen of it.
    pub(crate) is_whole: bool,
    /// Whether the budget for hints is spent.
    pub(crate) bucket_hints: bool,
    /// The wall clock.
    pub(crate) wall_ms: u64,
}

pub(crate) fn key(name: &'static str) -> StorageKey {
    StorageKey { bucket: Bucket(1), key: Bytes::from_static(name.as_bytes()) }
}

/// The operation that names just this version.
pub(crate) fn alone(mint: Mint) -> Op {
    Op::Mint(vec![mint], oneshot::channel().0)
}

impl Bench {
    pub(crate) fn new(node: u64) -> Self {
        let hash = ClusterHash::new(&ClusterName::new("demo").unwrap());
        let clock = Clock::new(1_000);
        let sequence = node * 1_000;
        let stored = BTreeMap::new();
        Self {
            hash,
            node: NodeId(node),
            epoch: Epoch(1),
            clock,
            stored,
            headers: None,
            read_whole: 0,
            sequence,
            asked: Asked::default(),
            floor: DotFloor::default(),
            garbage: Garbage::default(),
            replaced: Replaced::new(Epoch(1)),
            remembers: true,
            agreed: false,
            merged: Merged::default(),
            together: Vec::new(),
            since_start: 0,
            is_whole: true,
            bucket_hints: false,
            wall_ms: 1,
        }
    }

    /// Where hints for these targets go.
    pub(crate) fn places(&self, storage_key: &StorageKey, targets: &[NodeId]) -> Vec<StorageKey> {
        let of = if self.bucket_hints { hint_record::all_of(storage_key.bucket) } else { storage_key.clone() };
        targets.iter().map(|target| hint_record::storage_key(*target, &of)).collect()
    }

    /// Decides a batch as the write loop does: with these records read whole.
    fn plan(&mut self, ops: &[Op], whole: &[StorageKey]) -> Plan {
        let storage_keys = storage_keys(ops);
        let held = |storage_key| {
            let value = self.stored.get(storage_key).cloned();
            let header = self.headers.as_ref().and_then(|headers| headers.get(storage_key));
            match value.clone().zip(header.filter(|_| Unread::is_allowed(ops) && !whole.contains(storage_key))) {
                Some((value, &end)) => Held { value: Some(value.slice(..end)), is_checked: true, is_header: true },
                None => value.into(),
            }
        };
        let stored = decode(&self.hash, &storage_keys, storage_keys.iter().map(held).collect());
        let mut minter = Minter {
            hash: &self.hash,
            node: self.node,
            epoch: self.epoch,
            is_whole: self.is_whole,
            clock: &mut self.clock,
            wall_ms: self.wall_ms,
            since_start: self.since_start,
            asked: &mut self.asked,
            floor: &mut self.floor,
            replaced: &self.replaced,
            acceptor: &crate::replication::replica::acceptor::Acceptor::new(0),
        };
        let plan = plan(ops, storage_keys, stored, &mut minter);
        if plan.lacks_values.is_empty() {
            return plan;
        }
        self.read_whole += plan.lacks_values.len();
        self.plan(ops, &[whole, &plan.lacks_values].concat())
    }

    pub(crate) fn run(&mut self, ops: &[Op]) -> Vec<Result<Option<Minted>, ServeError>> {
        let mut plan = self.plan(ops, &[]);
        let before = self.digests();
        for changed in plan.changed.iter().filter(|changed| changed.after.map(Before::Digest) != Some(changed.before)) {
            self.garbage.announce(gc::TREE, changed.lifetime.map_or(NEVER, |lifetime| lifetime.dead_at));
        }
        for (mutation, &header) in std::mem::take(&mut plan.mutations).into_iter().zip(&plan.headers) {
            if let Some(headers) = self.headers.as_mut().filter(|_| header > 0) {
                headers.insert(mutation.storage_key().clone(), header);
            }
            match mutation {
                Mutation::Put { slot: storage_key, value } => drop(self.stored.insert(storage_key, value)),
                Mutation::Delete { slot: storage_key } => drop(self.stored.remove(&storage_key)),
            }
        }
        assert_eq!(replay(before, std::mem::take(&mut plan.changed)), self.digests(), "the trees would go wrong");
        if self.remembers {
            self.replaced.commit(std::mem::take(&mut plan.names));
        }
        let outcomes = std::mem::take(&mut plan.outcomes);
        ops.iter()
            .zip(outcomes)
            .map(|(op, outcome)| {
                Ok(match (op, outcome) {
                    (Op::Mint(mints, _), Outcome::Minted(named)) => match named[0].clone()? {
                        Named::Done { dot, may_replace } => plan.minted(&mints[0].storage_key, dot, may_replace),
                        Named::Behind => None,
                    },
                    (Op::Apply(..), Outcome::Merged(together)) => {
                        if let [only] = &together[..] {
                            self.merged = only.clone()?;
                        }
                        self.together = together;
                        None
                    }
                    (_, Outcome::Count(count)) => {
                        self.agreed = count > 0;
                        None
                    }
                    (_, Outcome::Removed(agreed)) => {
                        self.agreed = agreed;
                        None
                    }
                    _ => None,
                })
            })
            .collect()
    }

    /// The digests of what is stored, without hints.
    fn digests(&self) -> BTreeMap<StorageKey, u64> {
        let records = self.stored.iter().filter(|(storage_key, _)| storage_key.bucket != Bucket::SYSTEM);
        records.map(|(storage_key, record)| (storage_key.clone(), record::digest(record).unwrap())).collect()
    }

    /// An operation whose caller waits, as far as the batch can see.
    pub(crate) fn mint_op(&mut self, storage_key: &StorageKey, seen: Option<Context>, stand_in_for: &[NodeId]) -> Op {
        alone(self.version(storage_key, seen, stand_in_for))
    }

    pub(crate) fn version(&mut self, storage_key: &StorageKey, seen: Option<Context>, stand_in_for: &[NodeId]) -> Mint {
        self.sequence += 1;
        Mint {
            storage_key: storage_key.clone(),
            replaces_all: seen.is_none(),
            seen: seen.unwrap_or_default(),
            request: RequestId { client: 1, sequence: self.sequence },
            after: Vec::new(),
            expires_at: None,
            value: Some(Bytes::from(self.sequence.to_string())),
            was_replaced: false,
            has_asked: true,
            needs_whole: true,
            extent: Extent::ALL,
            hints: self.places(storage_key, stand_in_for),
        }
    }

    fn mint(&mut self, storage_key: &StorageKey, stand_in_for: &[NodeId]) -> Minted {
        let op = self.mint_op(storage_key, Some(Context::new()), stand_in_for);
        self.run(&[op]).pop().unwrap().unwrap().unwrap()
    }

    pub(crate) fn apply(
        &mut self,
        storage_key: &StorageKey,
        record: &Bytes,
        hints: &[NodeId],
    ) -> Result<(), ServeError> {
        let apply = Apply {
            storage_key: storage_key.clone(),
            record: record.clone(),
            hints: self.places(storage_key, hints),
            unsynced: false,
        };
        self.run(&[Op::Apply(vec![apply], oneshot::channel().0)]).pop().unwrap().map(drop)
    }

    fn remove_hint(&mut self, storage_key: &StorageKey, target: NodeId, owners: &[NodeId]) {
        let hint = self.stored[&hint_record::storage_key(target, storage_key)].clone();
        let hint_digest = hint_record::HintRecord::decode(&hint).unwrap().digest;
        let done = RemoveHint {
            storage_key: storage_key.clone(),
            target,
            hint_digest,
            delivered: self.stored.get(storage_key).and_then(|record| record::digest(record)),
            drop_with: Some(owners.to_vec()),
        };
        self.run(&[Op::RemoveHint(done, oneshot::channel().0)]);
    }

    pub(crate) fn state(&self, storage_key: &StorageKey) -> Siblings {
        self.found(storage_key).unwrap()
    }

    /// The state of a record, if there is one.
    pub(crate) fn found(&self, storage_key: &StorageKey) -> Option<Siblings> {
        self.stored.get(storage_key).map(|record| record::decode(&self.hash, &storage_key.key, record).unwrap())
    }
}

/// What the trees make of a batch.
fn replay(mut digests: BTreeMap<StorageKey, u64>, changed: Vec<Changed>) -> BTreeMap<StorageKey, u64> {
    for Changed { storage_key, before, after, .. } in changed {
        let old = match before {
            Before::Nothing => None,
            Before::Digest(digest) => Some(digest),
            Before::Unreadable => digests.get(&storage_key).copied(),
        };
        assert_eq!(digests.remove(&storage_key), old, "{storage_key:?}");
        digests.extend(after.map(|after| (storage_key, after)));
    }
    digests
}

mod bucket_hints;
mod cleanup;
mod gaps;
pub(crate) mod gc;
mod headers;
mod twins;
mod unsynced;
mod walk;

#[test]
fn puts_of_one_batch_see_each_other() {
    let mut bench = Bench::new(1);
    let storage_key = key("a");
    let ops = [bench.mint_op(&storage_key, Some(Context::new()), &[]), bench.mint_op(&storage_key, None, &[])];
    let outcomes = bench.run(&ops);
    assert_eq!(bench.state(&storage_key).versions().len(), 1, "the second put supersedes all it finds");
    for outcome in outcomes {
        let minted = outcome.unwrap().unwrap();
        assert_eq!(minted.record, bench.stored[&storage_key]);
    }
}

#[test]
fn a_record_merged_twice_or_out_of_order_changes_nothing_more() {
    let (mut a, mut b) = (Bench::new(1), Bench::new(2));
    let storage_key = key("a");
    let first = a.mint(&storage_key, &[]).record;
    let second = a.mint(&storage_key, &[]).record;
    for record in [&second, &first, &second] {
        b.apply(&storage_key, record, &[]).unwrap();
    }
    assert_eq!(b.stored, a.stored);
}

#[test]
fn a_damaged_record_from_a_peer_is_refused_and_a_stored_one_is_noticed() {
    let mut bench = Bench::new(1);
    let storage_key = key("a");
    let mut damaged = bench.mint(&storage_key, &[]).record.to_vec();
    *damaged.last_mut().unwrap() ^= 1;
    let damaged = Bytes::from(damaged);
    assert!(matches!(bench.apply(&storage_key, &damaged, &[]), Err(ServeError::Invalid(_))));
    let storage_keys = std::slice::from_ref(&storage_key);
    for stored in [damaged, UNREADABLE] {
        assert_eq!(count_damaged(&decode(&bench.hash, storage_keys, vec![Some(stored)])), 1);
    }
}

#[test]
fn siblings_are_bounded_and_a_repeated_request_is_let_through() {
    let mut bench = Bench::new(1);
    let storage_key = key("a");
    for _ in 0..crate::common::limits::SIBLINGS_MAX {
        bench.mint(&storage_key, &[]);
    }
    let op = bench.mint_op(&storage_key, Some(Context::new()), &[]);
    assert!(matches!(bench.run(&[op]).pop().unwrap(), Err(ServeError::Limit(_))));
    bench.sequence -= 2;
    let again = bench.mint_op(&storage_key, Some(Context::new()), &[]);
    assert!(bench.run(&[again]).pop().unwrap().is_ok());
    let resolving = bench.state(&storage_key).context().clone();
    bench.sequence += 10;
    let op = bench.mint_op(&storage_key, Some(resolving), &[]);
    assert!(bench.run(&[op]).pop().unwrap().is_ok());
    assert_eq!(bench.state(&storage_key).versions().len(), 1);
}

#[test]
fn what_waited_while_the_storage_went_back_is_named_only_where_nobody_else_can() {
    let mut bench = Bench::new(1);
    let storage_key = key("a");
    bench.mint(&storage_key, &[]);
    bench.is_whole = false;
    for needs_whole in [true, false] {
        let mint = bench.version(&storage_key, Some(Context::new()), &[]);
        let mint = Mint { needs_whole, ..mint };
        let before = bench.state(&storage_key);
        let minted = bench.run(&[alone(mint)]).pop().unwrap();
        assert_eq!(matches!(minted, Err(ServeError::Unavailable(_))), needs_whole);
        assert_eq!(bench.state(&storage_key) == before, needs_whole);
    }
}

#[test]
fn a_replica_that_may_know_less_than_others_names_nothing_until_they_were_asked() {
    type Change = fn(&mut Mint, &Context);
    let mut bench = Bench::new(1);
    let storage_key = key("a");
    let here = bench.mint(&storage_key, &[]).dot;
    let mut unknown = Context::new();
    unknown.add(Dot { actor: Actor { node: NodeId(2), epoch: Epoch(1) }, counter: 1 });
    let cases: [(&str, Change); 2] = [
        ("its writer has seen what is not here", |mint, unknown| mint.seen = unknown.clone()),
        ("its writer has written what is not here", |mint, _| mint.after = vec![RequestId { client: 9, sequence: 9 }]),
    ];
    for (why, change) in cases {
        for has_asked in [false, true] {
            let mut mint = bench.version(&storage_key, Some(Context::new()), &[]);
            change(&mut mint, &unknown);
            mint.has_asked = has_asked;
            let before = bench.state(&storage_key);
            let minted = bench.run(&[alone(mint)]).pop().unwrap().unwrap();
            assert_eq!((minted.is_some(), bench.state(&storage_key) != before), (has_asked, has_asked), "{why}");
        }
    }
    assert!(bench.state(&storage_key).context().covers(here));
}

#[test]
fn an_overwrite_that_was_long_on_its_way_replaces_what_was_there_when_it_was_sent() {
    let left = |came_late, own_until_ms| {
        let mut bench = Bench::new(1);
        let storage_key = key("a");
        let mut write = |at, node| {
            let mut other = Bench { wall_ms: at, ..Bench::new(node) };
            other.sequence += at;
            let record = other.mint(&storage_key, &[]).record;
            bench.apply(&storage_key, &record, &[]).unwrap();
        };
        write(10, 2);
        write(30, 3);
        bench.wall_ms = 40;
        bench.sequence = 40;
        let own = bench.version(&storage_key, Some(Context::new()), &[]);
        let own = Mint { extent: Extent { until_ms: own_until_ms, came_late: false }, ..own };
        bench.run(&[alone(own)]).pop().unwrap().unwrap();
        bench.wall_ms = 50;
        let mint = bench.version(&storage_key, None, &[]);
        let late = Mint { extent: Extent { until_ms: 20, came_late }, ..mint };
        let minted = bench.run(&[alone(late)]).pop().unwrap().unwrap().unwrap();
        assert!(!minted.may_replace);
        bench.state(&storage_key).versions().iter().map(|version| version.request.sequence).collect::<BTreeSet<u64>>()
    };
    assert_eq!(left(true, 15), BTreeSet::from([3031, 41, 42]));
    assert_eq!(left(false, 15), BTreeSet::from([3031, 42]), "a write that waited ahead of it");
    assert_eq!(left(false, 140), BTreeSet::from([3031, 41, 42]), "a write that overtook it");
}

/// A stand-in forgets a key with its last hint. Were it to count from 1 again, its next version
/// would be taken for the one it handed over before, and be lost.
#[test]
fn a_stand_in_never_issues_a_dot_twice_though_it_forgets_the_key() {
    let mut bench = Bench::new(9);
    let storage_key = key("a");
    let owners = [NodeId(1), NodeId(2)];
    let mut dots: Vec<Dot> = Vec::new();
    for _ in 0..3 {
        dots.push(bench.mint(&storage_key, &owners).dot);
        dots.push(bench.mint(&storage_key, &owners).dot);
        bench.remove_hint(&storage_key, owners[0], &owners);
        assert!(bench.stored.contains_key(&storage_key), "one owner still lacks it");
        dots.push(bench.mint(&storage_key, &owners).dot);
        bench.remove_hint(&storage_key, owners[0], &owners);
        bench.remove_hint(&storage_key, owners[1], &owners);
        assert!(bench.stored.keys().eq([&system::floor_key(bench.node)]), "{:?}", bench.stored);
        bench.restart();
    }
    let mut unique = dots.clone();
    unique.sort_unstable();
    unique.dedup();
    assert_eq!(unique.len(), dots.len(), "{dots:?}");
}

#[test]
fn a_hint_renewed_while_it_was_delivered_stays() {
    let (mut owner, mut bench) = (Bench::new(1), Bench::new(9));
    let storage_key = key("a");
    let owners = [NodeId(1)];
    let first = owner.mint(&storage_key, &[]).record;
    bench.apply(&storage_key, &first, &owners).unwrap();
    let hint_digest =
        hint_record::HintRecord::decode(&bench.stored[&hint_record::storage_key(owners[0], &storage_key)])
            .unwrap()
            .digest;
    let second = owner.mint(&storage_key, &[]).record;
    bench.apply(&storage_key, &second, &owners).unwrap();
    let done = RemoveHint {
        storage_key: storage_key.clone(),
        target: owners[0],
        hint_digest,
        delivered: record::digest(&first),
        drop_with: Some(owners.to_vec()),
    };
    bench.run(&[Op::RemoveHint(done, oneshot::channel().0)]);
    assert_eq!(bench.stored.len(), 2, "hint and record stay for the second delivery");
}

#[test]
fn the_last_hint_stays_while_its_record_has_changed_for_another_owner() {
    let (mut owner, mut bench) = (Bench::new(1), Bench::new(9));
    let storage_key = key("a");
    let owners = [NodeId(1), NodeId(2)];
    let first = owner.mint(&storage_key, &[]).record;
    bench.apply(&storage_key, &first, &owners[..1]).unwrap();
    bench.apply(&storage_key, &owner.mint(&storage_key, &[]).record, &owners[1..]).unwrap();
    bench.remove_hint(&storage_key, owners[1], &owners);

    let delivered = record::digest(&first);
    let (target, hint_digest, drop_with) = (owners[0], delivered.unwrap(), Some(owners.to_vec()));
    let done = RemoveHint { storage_key: storage_key.clone(), target, hint_digest, delivered, drop_with };
    bench.run(&[Op::RemoveHint(done, oneshot::channel().0)]);
    assert_eq!(bench.stored.len(), 2, "hint and record stay for the second delivery");

    bench.remove_hint(&storage_key, target, &owners);
    assert!(!bench.stored.contains_key(&storage_key));
}

/// Nobody but the store itself makes contexts, but anyone with a client certificate can send one.
#[test]
fn a_context_that_would_make_an_unreadable_record_is_refused_and_nothing_is_stored() {
    let mut bench = Bench::new(1);
    let storage_key = key("a");
    bench.mint(&storage_key, &[]);
    let before = bench.stored.clone();
    let actor = |node| Actor { node: NodeId(node), epoch: Epoch(1) };
    let most = Context::from_entries(vec![(actor(1), u64::MAX / 2)]).unwrap();
    let many = (1..=crate::common::limits::CONTEXT_ACTORS_MAX as u64).map(|node| (actor(node + 100), 1)).collect();
    for seen in [most, Context::from_entries(many).unwrap()] {
        let op = bench.mint_op(&storage_key, Some(seen), &[]);
        assert!(matches!(bench.run(&[op]).pop().unwrap(), Err(ServeError::Limit(_))));
        assert_eq!(bench.stored, before);
    }
}

/// The last hint of a stand-in is delivered in the very batch that brings the same record for another owner.
#[test]
fn a_record_that_a_new_hint_needs_does_not_go_with_the_old_one() {
    let (mut owner, mut bench) = (Bench::new(1), Bench::new(9));
    let storage_key = key("a");
    let owners = [NodeId(1), NodeId(2)];
    let record = owner.mint(&storage_key, &[]).record;
    bench.apply(&storage_key, &record, &owners[..1]).unwrap();
    let digest = record::digest(&record);
    let again = Apply {
        storage_key: storage_key.clone(),
        record: record.clone(),
        hints: bench.places(&storage_key, &owners[1..]),
        unsynced: false,
    };
    let done = RemoveHint {
        storage_key: storage_key.clone(),
        target: owners[0],
        hint_digest: digest.unwrap(),
        delivered: digest,
        drop_with: Some(owners.to_vec()),
    };
    bench.run(&[Op::Apply(vec![again], oneshot::channel().0), Op::RemoveHint(done, oneshot::channel().0)]);
    assert_eq!(bench.stored.get(&storage_key), Some(&record), "the second owner's hint leads to nothing");
    assert!(bench.stored.contains_key(&hint_record::storage_key(owners[1], &storage_key)));
}

#[tokio::test]
async fn operations_of_tasks_that_were_ready_go_into_one_batch_up_to_its_bound() {
    let op = || Write { op: Op::Hint(key("a"), Vec::new(), oneshot::channel().0), since: Instant::now() };
    let (sender, mut inbox) = mpsc::channel(2 * limits::STORE_BATCH_MAX);
    let other = sender.clone();
    let ready = async move {
        for _ in 0..2 {
            drop(other.send(op()).await);
            yield_now().await;
        }
    };
    let (ops, ()) = tokio::join!(gather(op(), &mut inbox), ready);
    assert_eq!(ops.len(), 3);
    for _ in 0..limits::STORE_BATCH_MAX + 10 {
        sender.try_send(op()).unwrap();
    }
    assert_eq!(gather(op(), &mut inbox).await.len(), limits::STORE_BATCH_MAX);
    assert_eq!(gather(op(), &mut inbox).await.len(), 12, "what found no room comes next");
}

#[test]
fn of_records_that_came_together_one_that_is_refused_keeps_no_other_out() {
    let (mut owner, mut bench) = (Bench::new(1), Bench::new(9));
    let apply = |place: &StorageKey, record: &Bytes, hints| Apply {
        storage_key: place.clone(),
        record: record.clone(),
        hints,
        unsynced: false,
    };
    let records = ["a", "b"].map(|name| owner.mint(&key(name), &[]).record);
    let hint = hint_record::storage_key(NodeId(1), &key("b"));
    let applies = vec![
        apply(&key("a"), &records[0], Vec::new()),
        apply(&key("c"), &records[0], Vec::new()),
        apply(&key("b"), &records[1], vec![hint.clone()]),
    ];
    bench.run(&[Op::Apply(applies, oneshot::channel().0)]);
    assert!(matches!(bench.together[..], [Ok(_), Err(ServeError::Invalid(_)), Ok(_)]), "{:?}", bench.together);
    assert_eq!(bench.stored.keys().cloned().collect::<Vec<_>>(), [key("a"), key("b"), hint]);
}

#[test]
fn records_that_came_together_are_one_operation_as_far_as_they_fit() {
    let apply = |size: usize, hints: usize| {
        let hints = vec![key("hint"); hints];
        Apply { storage_key: key("a"), record: vec![0; size].into(), hints, unsynced: false }
    };
    let many: Vec<Apply> = (0..KEYS_MAX + 1).map(|_| apply(1, 0)).collect();
    assert_eq!(fitting(&many), KEYS_MAX);
    assert_eq!(fitting(&[apply(1, KEYS_MAX - 2), apply(1, 0), apply(1, 0)]), 2);
    assert_eq!(fitting(&[apply(limits::RECORD_MAX, 0), apply(1, 0)]), 1, "the first always fits");
    assert_eq!(fitting(&[]), 0);
}

/// A hint's place says for whom and of what it is, so its content can be made anew.
#[test]
fn a_damaged_hint_is_made_anew_or_goes_when_there_is_nothing_to_hand_over() {
    let (mut owner, mut bench) = (Bench::new(1), Bench::new(9));
    let storage_key = key("a");
    let target = NodeId(1);
    let record = owner.mint(&storage_key, &[]).record;
    bench.apply(&storage_key, &record, &[target]).unwrap();
    let place = hint_record::storage_key(target, &storage_key);
    bench.stored.insert(place.clone(), Bytes::new());
    bench.run(&[Op::Hint(storage_key.clone(), vec![place.clone()], oneshot::channel().0)]);
    assert_eq!(
        hint_record::HintRecord::decode(&bench.stored[&place]).unwrap().digest,
        record::digest(&record).unwrap()
    );
    bench.stored = BTreeMap::from([(place, Bytes::new())]);
    let done = RemoveHint { storage_key, target, hint_digest: 0, delivered: None, drop_with: None };
    bench.run(&[Op::RemoveHint(done, oneshot::channel().0)]);
    assert!(bench.stored.is_empty());
}
