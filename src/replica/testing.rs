//! A replica without a write loop or a storage engine, for the tests of this crate, of garbage collection and of consensus.

#![allow(clippy::unwrap_used, reason = "only tests use this module")]

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, ClusterName, Copies, Epoch, NodeId, PartitionId};
use dynamomini_model::version::{Ballot, Clock, Context, RequestId, Siblings};
use dynamomini_placement::catalog::Catalog;
use dynamomini_storage::{MemoryPressure, MemoryState, Mutation, StorageKey, StoredValue};
use dynamomini_wire::consensus::Vote;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::sync::TreeId;
use tokio::sync::oneshot;

use crate::acceptor::{Acceptor, BatchResult, KeyLists};
use crate::batch::{BatchPlan, OpOutcome, PlanContext, PlannedChange, PlannedMint, plan};
use crate::dedup::SharedDedupTable;
use crate::floor::DotFloor;
use crate::garbage::Garbage;
use crate::op::{Apply, Merged, Mint, MintReply, Minted, Op, OverwriteCutoff, PrepareVote, Proposal, Purge};
use crate::send_times::SendTimes;
use crate::shards::Shards;
use crate::stored::{HeaderOnlyRecords, PreviousRecord, decode, storage_keys};
use crate::system_changes::SystemState;
use crate::voting::LocalRecord;
use crate::{hint_record, system};

/// The tree that contains all keys.
pub const TREE: TreeId = TreeId { partition: PartitionId(17), copies: Copies::settled(3) };

/// A batch planner with an in-memory store.
pub struct TestReplica {
    pub hash: ClusterHash,
    pub(crate) node: NodeId,
    pub epoch: Epoch,
    pub acceptor: Acceptor,
    pub(crate) clock: Clock,
    pub stored: BTreeMap<StorageKey, Bytes>,
    /// The header length of each record, if batches are planned from headers.
    pub(crate) headers: Option<BTreeMap<StorageKey, usize>>,
    /// The number of records that had to be read in full because their header was not sufficient.
    pub(crate) full_reads: usize,
    pub(crate) sequence: u64,
    pub(crate) send_times: SendTimes,
    pub(crate) floor: DotFloor,
    /// The garbage collection bookkeeping. All keys are treated as belonging to the tree [`TREE`].
    pub garbage: Garbage,
    pub(crate) dedup: SharedDedupTable,
    /// Whether the deduplication table is updated.
    pub deduplicates: bool,
    /// Whether the last removal operation, such as a purge or a strip, actually removed anything.
    pub(crate) removed: bool,
    /// The result of the last single merge.
    pub(crate) merged: Merged,
    /// The results of the last merge operation.
    pub(crate) merge_results: Vec<Result<Merged, ServeError>>,
    pub(crate) start_floor: u64,
    /// Whether the store is caught up.
    pub(crate) is_caught_up: bool,
    pub(crate) is_out_of_memory: bool,
    /// Whether the hint budget is exhausted.
    pub bucket_hints: bool,
    pub wall_ms: u64,
    pub(crate) catalog: Catalog,
}

pub fn key(name: &'static str) -> StorageKey {
    StorageKey { bucket: Bucket(1), key: Bytes::from_static(name.as_bytes()) }
}

/// Returns an operation that mints this version.
pub fn single_mint(mint: Mint) -> Op {
    Op::Mint(Box::new(mint), MintReply::new(tokio::time::Instant::now(), drop))
}

impl TestReplica {
    pub fn new(node: u64) -> Self {
        let hash = ClusterHash::new(&ClusterName::new("demo").unwrap());
        let clock = Clock::new(1_000);
        let sequence = node * 1_000;
        let stored = BTreeMap::new();
        let acceptor = Acceptor::new(0, Shards::new(1));
        acceptor.load(Ballot::NONE, KeyLists::default(), Epoch(1));
        Self {
            hash,
            node: NodeId(node),
            epoch: Epoch(1),
            acceptor,
            clock,
            stored,
            headers: None,
            full_reads: 0,
            sequence,
            send_times: SendTimes::default(),
            floor: DotFloor::default(),
            garbage: Garbage::default(),
            dedup: SharedDedupTable::new(Epoch(1)),
            deduplicates: true,
            removed: false,
            merged: Merged::default(),
            merge_results: Vec::new(),
            start_floor: 0,
            is_caught_up: true,
            is_out_of_memory: false,
            bucket_hints: false,
            catalog: Catalog::default(),
            wall_ms: 1,
        }
    }

    /// Returns the hint keys for these targets.
    pub fn hint_keys(&self, storage_key: &StorageKey, targets: &[NodeId]) -> Vec<StorageKey> {
        let record_key =
            if self.bucket_hints { hint_record::whole_bucket(storage_key.bucket) } else { storage_key.clone() };
        targets.iter().map(|target| hint_record::storage_key(*target, &record_key)).collect()
    }

    /// Plans a batch like the write loop does, reading the keys in `full_records` completely.
    fn plan(&mut self, ops: &[Op], full_records: &[StorageKey]) -> BatchPlan {
        let storage_keys = storage_keys(ops);
        let stored_value = |storage_key| {
            let value = self.stored.get(storage_key).cloned();
            let header = self.headers.as_ref().and_then(|headers| headers.get(storage_key));
            match value
                .clone()
                .zip(header.filter(|_| HeaderOnlyRecords::is_allowed(ops) && !full_records.contains(storage_key)))
            {
                Some((value, &end)) => {
                    StoredValue { value: Some(value.slice(..end)), is_checked: true, is_header: true }
                }
                None => value.into(),
            }
        };
        let stored = decode(&self.hash, &storage_keys, storage_keys.iter().map(stored_value).collect());
        let mut context = PlanContext {
            hash: &self.hash,
            node: self.node,
            epoch: self.epoch,
            is_caught_up: self.is_caught_up,
            check_may_vote: &|_| Ok(()),
            memory: MemoryState {
                pressure: if self.is_out_of_memory { MemoryPressure::Critical } else { MemoryPressure::Normal },
                ..MemoryState::default()
            },
            quota_check: &|_| None,
            clock: &mut self.clock,
            wall_ms: self.wall_ms,
            start_floor: self.start_floor,
            send_times: &mut self.send_times,
            floor: &mut self.floor,
            dedup: &self.dedup,
            catalog: &self.catalog,
            acceptor: &self.acceptor,
        };
        let plan = plan(ops, storage_keys, stored, &mut context);
        if plan.needs_full_records.is_empty() {
            return plan;
        }
        self.full_reads += plan.needs_full_records.len();
        self.plan(ops, &[full_records, &plan.needs_full_records].concat())
    }

    /// Plans and stores a batch.
    fn commit(&mut self, ops: &[Op]) -> BatchPlan {
        let mut plan = self.plan(ops, &[]);
        let before = self.digests();
        for changed in
            plan.changed.iter().filter(|changed| changed.after.map(PreviousRecord::Digest) != Some(changed.before))
        {
            self.garbage.announce(TREE, changed.dead_at());
        }
        let update = std::mem::take(&mut plan.system).plan(SystemState {
            has_mutations: !plan.mutations.is_empty(),
            hash: &self.hash,
            node: self.node,
            epoch: self.epoch,
            floor: &mut 0,
            acceptor: &Acceptor::new(0, Shards::new(1)),
            dedup: &self.dedup.lock(),
        });
        let mutations = std::mem::take(&mut plan.mutations).into_iter().chain(update.mutations);
        for (mutation, &header) in mutations.zip(plan.headers.iter().chain(std::iter::repeat(&0))) {
            if let Some(headers) = self.headers.as_mut().filter(|_| header > 0) {
                headers.insert(mutation.storage_key().clone(), header);
            }
            match mutation {
                Mutation::Put { slot: storage_key, value } => drop(self.stored.insert(storage_key, value)),
                Mutation::Delete { slot: storage_key } => drop(self.stored.remove(&storage_key)),
            }
        }
        assert_eq!(
            replay(before, std::mem::take(&mut plan.changed).into_vec()),
            self.digests(),
            "the hash trees would diverge from the store"
        );
        if self.deduplicates {
            self.dedup.lock().commit(update.dedup);
        }
        self.acceptor.end_batch(0, BatchResult::Stored);
        plan
    }

    pub fn run(&mut self, ops: &[Op]) -> Vec<Result<Option<Minted>, ServeError>> {
        let mut plan = self.commit(ops);
        let outcomes = std::mem::take(&mut plan.outcomes);
        ops.iter()
            .zip(outcomes)
            .map(|(op, outcome)| {
                Ok(match (op, outcome) {
                    (Op::Mint(mint, _), OpOutcome::Minted(planned)) => match planned? {
                        PlannedMint::Done { dot, may_replace } => plan.minted(&mint.storage_key, dot, may_replace),
                        PlannedMint::Behind => None,
                    },
                    (Op::Apply(..), OpOutcome::Merged(merge_results)) => {
                        if let [only] = &merge_results[..] {
                            self.merged = only.clone()?;
                        }
                        self.merge_results = merge_results;
                        None
                    }
                    (_, OpOutcome::Count(count)) => {
                        self.removed = count > 0;
                        None
                    }
                    (_, OpOutcome::Removed(removed)) => {
                        self.removed = removed;
                        None
                    }
                    _ => None,
                })
            })
            .collect()
    }

    /// Returns the digests of the stored records, without hints.
    fn digests(&self) -> BTreeMap<StorageKey, u64> {
        let records = self.stored.iter().filter(|(storage_key, _)| storage_key.bucket != Bucket::SYSTEM);
        records.map(|(storage_key, record)| (storage_key.clone(), record::digest(record).unwrap())).collect()
    }

    /// Returns an operation that mints one version. Without `seen`, the version is an overwrite.
    pub fn version(&mut self, storage_key: &StorageKey, seen: Option<Context>, fallback_for: &[NodeId]) -> Mint {
        self.sequence += 1;
        Mint {
            storage_key: storage_key.clone(),
            replaces_all: seen.is_none(),
            seen: seen.unwrap_or_default(),
            request: RequestId { client: 1, sequence: self.sequence },
            replaced_requests: Vec::new(),
            expires_at: None,
            value: Some(Bytes::from(self.sequence.to_string())),
            was_replaced: false,
            has_read_peers: true,
            needs_caught_up: true,
            cutoff: OverwriteCutoff::NONE,
            hints: self.hint_keys(storage_key, fallback_for),
        }
    }

    pub fn apply(&mut self, storage_key: &StorageKey, record: &Bytes, hints: &[NodeId]) -> Result<(), ServeError> {
        let apply = Apply {
            storage_key: storage_key.clone(),
            record: record.clone(),
            hints: self.hint_keys(storage_key, hints),
            unsynced: false,
        };
        self.run(&[Op::Apply(vec![apply], oneshot::channel().0)]).pop().unwrap().map(drop)
    }

    /// Votes on a prepare.
    pub fn prepare(&mut self, storage_key: &StorageKey, ballot: Ballot) -> PrepareVote {
        match self.commit(&[Op::Prepare(storage_key.clone(), ballot, oneshot::channel().0)]).outcomes.pop() {
            Some(OpOutcome::Prepared(vote)) => vote.unwrap(),
            _ => unreachable!("every prepare gets a vote"),
        }
    }

    /// Votes on a proposal.
    pub fn vote(&mut self, proposal: Proposal) -> Vote {
        match self.commit(&[Op::Accept(vec![proposal], oneshot::channel().0)]).outcomes.pop() {
            Some(OpOutcome::Voted(mut votes)) => votes.remove(0).unwrap(),
            _ => unreachable!("every proposal gets a vote"),
        }
    }

    /// Ensures that the ballot ceiling is at least `ballot`.
    pub fn raise_ceiling(&self, ballot: Ballot) {
        if let Some(ceiling) = self.acceptor.ceiling_for(ballot, self.epoch) {
            self.acceptor.ceiling_stored(ceiling, self.epoch);
        }
    }

    /// Reads a record for a proposal.
    pub fn read_base(&self, storage_key: &StorageKey) -> LocalRecord {
        let ticket = self.acceptor.ticket(storage_key);
        let state = self.try_state(storage_key).unwrap_or_default();
        LocalRecord { ticket, bytes: self.stored.get(storage_key).cloned(), state }
    }

    /// Checks whether the deduplication table has a request.
    pub fn remembers(&self, storage_key: &StorageKey, request: RequestId) -> bool {
        self.dedup.lock().was_replaced(&self.hash, storage_key, request)
    }

    /// Returns the decoded record, if there is one.
    pub fn try_state(&self, storage_key: &StorageKey) -> Option<Siblings> {
        self.stored.get(storage_key).map(|record| record::decode(&self.hash, &storage_key.key, record).unwrap())
    }

    pub(crate) fn purge_op(&self, storage_key: &StorageKey, digest: u64) -> Op {
        let namespace = record::namespace_of(&storage_key.key).unwrap_or_default();
        let frontier = system::frontier_key(self.node, TREE.partition, namespace);
        Op::Purge(Purge { frontier, records: vec![(storage_key.clone(), digest)] }, oneshot::channel().0)
    }

    /// Purges the key's current record. Returns whether it was removed.
    pub fn purge(&mut self, storage_key: &StorageKey) -> bool {
        let Some(digest) = self.stored.get(storage_key).and_then(|record| record::digest(record)) else { return false };
        self.run(&[self.purge_op(storage_key, digest)]);
        self.removed
    }

    /// Discards everything that a process keeps only in memory.
    pub fn restart(&mut self) {
        self.floor = DotFloor::default();
        self.garbage = Garbage::default();
        self.dedup = SharedDedupTable::new(self.epoch);
        let prefix = system::dedup_prefix(self.node);
        for (storage_key, value) in self.stored.iter().filter(|(storage_key, _)| storage_key.key.starts_with(&prefix)) {
            self.dedup.lock().persisted.load(&self.hash, &storage_key.key, value);
        }
        if let Some(floor) = self.stored.get(&system::floor_key(self.node)) {
            self.floor.raise(system::decode_floor(&self.hash, floor).unwrap());
        }
    }

    pub fn values(&self, storage_key: &StorageKey) -> Vec<Bytes> {
        let Some(record) = self.stored.get(storage_key) else { return Vec::new() };
        let state = record::decode(&self.hash, &storage_key.key, record).unwrap();
        let mut values: Vec<Bytes> = state.live(1).filter_map(|version| version.value.clone()).collect();
        values.sort_unstable();
        values
    }
}

/// Applies a batch's changes to the digests, like the hash trees do.
fn replay(mut digests: BTreeMap<StorageKey, u64>, changed: Vec<PlannedChange>) -> BTreeMap<StorageKey, u64> {
    for PlannedChange { storage_key, before, after, .. } in changed {
        let old = match before {
            PreviousRecord::Absent => None,
            PreviousRecord::Digest(digest) => Some(digest),
            PreviousRecord::Unreadable => digests.get(&storage_key).copied(),
        };
        assert_eq!(digests.remove(&storage_key), old, "{storage_key:?}");
        digests.extend(after.map(|after| (storage_key, after)));
    }
    digests
}
