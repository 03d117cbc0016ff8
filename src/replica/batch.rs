//! Plans one write batch in memory. Planning takes the stored records and the operations, and returns the mutations to
//! store and the outcome of each operation.
//!
//! Planning is synchronous and does no I/O. Operations on the same key see each other's effects in order. An
//! operation's outcome carries the record's final state after the whole batch. That state includes the operation's own
//! effect.

use std::borrow::Cow;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::millis;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::record;
use dynamomini_model::record::RecordError;
use dynamomini_model::types::{Bucket, Epoch, NodeId};
use dynamomini_model::version::{
    Actor, Ballot, Clock, Dot, NewVersion, PutOutcome, RequestId, Siblings, Stamp, Version,
};
use dynamomini_placement::catalog::Catalog;
use dynamomini_storage::{MemoryPressure, MemoryState, Mutation, StorageKey, StoreError};
use dynamomini_wire::consensus::{Unprepared, Vote};
use dynamomini_wire::error::ServeError;
use tokio::time::Instant;

use crate::acceptor::Acceptor;
use crate::dedup::SharedDedupTable;
use crate::dedup_store::Fingerprint;
use crate::errors::{check_keyspace, storage_error};
use crate::floor::DotFloor;
use crate::garbage::NEVER;
use crate::hint_record::HintRecord;
use crate::journal::WriteKind;
#[cfg(doc)]
use crate::op::MintResult;
use crate::op::{
    Apply, BatchVec, Cleanup, Forget, Merged, Mint, Minted, Op, OverwriteCutoff, PrepareVote, Proposal, Purge,
    RemoveHint,
};
use crate::quota::QuotaCheck;
use crate::send_times::SendTimes;
use crate::sorted_map::SortedMap;
use crate::stats::siblings;
use crate::stored::{HeaderOnlyRecords, PreviousRecord, StoredRecord};
use crate::summary::{RecordChange, RecordInfo};
use crate::system_changes::SystemChanges;
use crate::{dedup_store, hint_record, limits, system};

/// The node state that planning reads and updates.
pub(crate) struct PlanContext<'a> {
    pub(crate) hash: &'a ClusterHash,
    /// This node's ID. New dots consist of this ID, `epoch` and a counter.
    pub(crate) node: NodeId,
    pub(crate) epoch: Epoch,
    /// Whether the store is caught up, which means that it has lost none of the writes that it acknowledged.
    pub(crate) is_caught_up: bool,
    /// Fails if this node must not vote on a key, for example because the key's tree is catching up.
    pub(crate) check_may_vote: &'a (dyn Fn(&StorageKey) -> Result<(), ServeError> + Sync),
    pub(crate) memory: MemoryState,
    /// Returns the limits that apply to a client's write of a key.
    pub(crate) quota_check: &'a (dyn Fn(&StorageKey) -> Option<QuotaCheck> + Sync),
    /// The hybrid clock that stamps new versions.
    pub(crate) clock: &'a mut Clock,
    /// The current wall-clock time, in milliseconds since the Unix epoch.
    pub(crate) wall_ms: u64,
    /// The lower bound on dot counters that was set when this process started.
    pub(crate) start_floor: u64,
    pub(crate) send_times: &'a mut SendTimes,
    /// The lower bound for the counters of new dots.
    pub(crate) floor: &'a mut DotFloor,
    /// Locked for one lookup at a time, because other shards plan their batches concurrently.
    pub(crate) dedup: &'a SharedDedupTable,
    pub(crate) acceptor: &'a Acceptor,
    /// Decides which keyspaces accept writes.
    pub(crate) catalog: &'a Catalog,
}

/// The outcome of planning one [`Mint`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum PlannedMint {
    /// The version was added, or the write was a duplicate. See [`Minted`].
    Done {
        dot: Dot,
        /// See [`Minted::may_replace`].
        may_replace: bool,
    },
    /// No dot was assigned. See [`MintResult::Behind`].
    Behind,
}

/// The outcome of one operation.
pub(crate) enum OpOutcome {
    Minted(Result<PlannedMint, ServeError>),
    /// The outcome for each merged record.
    Merged(Vec<Result<Merged, ServeError>>),
    Done,
    /// Whether a record, or some of its versions, was removed.
    Removed(bool),
    /// The number of records that were purged, stripped or discarded.
    Count(usize),
    Prepared(Result<PrepareVote, ServeError>),
    /// The vote on each proposal.
    Voted(Vec<Result<Vote, ServeError>>),
}

/// A change to one record, as the hash trees and the summaries need it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PlannedChange {
    pub(crate) storage_key: StorageKey,
    pub(crate) before: PreviousRecord,
    /// The digest of the new record, or `None` if the record is deleted.
    pub(crate) after: Option<u64>,
    info_before: Option<RecordInfo>,
    info_after: Option<RecordInfo>,
}

impl PlannedChange {
    /// Returns the time of death of the new record, which is [`NEVER`] if the batch removes the record.
    pub(crate) fn dead_at(&self) -> u64 {
        self.info_after.map_or(NEVER, |info| info.lifetime.dead_at)
    }

    pub(super) fn record_change(&self) -> RecordChange {
        RecordChange {
            key: self.storage_key.clone(),
            before: self.info_before,
            after: self.info_after,
            replaces_unreadable: self.before == PreviousRecord::Unreadable,
        }
    }
}

/// A planned batch that has not been stored yet.
pub(crate) struct BatchPlan {
    /// The mutations to store atomically.
    pub(crate) mutations: Vec<Mutation>,
    /// The length of the record header in each mutation, or 0 if the mutation does not store a record.
    pub(crate) headers: Vec<usize>,
    /// The keys for which only the record header was read, although planning needs the values too. If this list is not
    /// empty, the rest of the plan is invalid. The caller must then read the full records and plan the batch again.
    pub(crate) needs_full_records: Vec<StorageKey>,
    /// One outcome for each operation, in order.
    pub(crate) outcomes: BatchVec<OpOutcome>,
    /// The records that the mutations change.
    pub(crate) changed: BatchVec<PlannedChange>,
    /// The changes to the state that all shards share, which must be stored together with the mutations.
    pub(crate) system: SystemChanges,
    /// A key that now has many siblings, with its sibling count.
    pub(crate) many_siblings: Option<(StorageKey, usize)>,
    entries: SortedMap<StorageKey, BatchEntry>,
}

impl BatchPlan {
    /// Returns the keys that the batch writes, excluding keys whose records it removes, with the effect on each
    /// record.
    pub(crate) fn written(&self) -> impl Iterator<Item = (&StorageKey, WriteKind)> {
        let written = self.entries.iter().filter(|(_, entry)| entry.dirty && !entry.drop && !entry.is_only_stripped());
        written.map(|(storage_key, entry)| (storage_key, entry.write_kind()))
    }

    /// Returns the coordinator's result for a newly minted version.
    pub(crate) fn minted(&self, storage_key: &StorageKey, dot: Dot, may_replace: bool) -> Option<Minted> {
        let entry = self.entries.get(storage_key)?;
        Some(Minted { dot, may_replace, record: entry.record.clone()? })
    }
}

/// The state of one record or hint within the batch.
#[derive(Default)]
struct BatchEntry {
    /// The encoded record. `None` if there is no record, or if `state` has changed and must be encoded again.
    record: Option<Bytes>,
    /// The decoded record.
    state: Option<Siblings>,
    /// Set if a newer release wrote the stored record, which must then be left untouched.
    format_error: Option<RecordError>,
    /// Whether the record must be written.
    dirty: bool,
    /// Whether the record must be deleted.
    drop: bool,
    /// Whether the batch accepts a proposal for the key.
    is_accepted: bool,
    /// The stored state before the batch.
    before: PreviousRecord,
    info_before: Option<RecordInfo>,
    /// The [`sole_proposal`] of the stored state before the batch.
    proposal_before: Option<(RequestId, Stamp)>,
}

/// Identifies the proposal of a state that has no other version. The result does not depend on the ballot.
fn sole_proposal(state: &Siblings) -> Option<(RequestId, Stamp)> {
    let proposal = state.proposal().filter(|_| state.versions().len() == 1)?;
    Some((proposal.origin(), proposal.stamp))
}

impl BatchEntry {
    fn write_kind(&self) -> WriteKind {
        if self.proposal_before.is_some() && self.proposal_before == self.state.as_ref().and_then(sole_proposal) {
            WriteKind::Repeated
        } else if self.before != PreviousRecord::Absent || self.is_accepted {
            WriteKind::Replaced
        } else {
            WriteKind::Created
        }
    }

    /// Checks whether the entry will exist after the operations planned so far.
    fn exists(&self) -> bool {
        self.record.is_some() && !self.drop
    }

    /// Returns the digest of the valid record that the entry holds, if that record is already encoded.
    fn digest(&self) -> Option<u64> {
        self.state.as_ref().and(self.record.as_deref()).and_then(record::digest)
    }

    /// Checks whether the batch only removes expired values from the record. Such a change is invisible to readers.
    fn is_only_stripped(&self) -> bool {
        let is_same = self.digest().is_some_and(|digest| self.before == PreviousRecord::Digest(digest));
        is_same && self.record.as_deref().is_some_and(record::is_stripped)
    }

    /// Returns the versions that the batch stores, or `None` if it leaves the record as it is.
    fn written_versions(&self) -> Option<&[Version]> {
        match &self.state {
            Some(state) => self.dirty.then(|| state.versions()),
            None => self.drop.then_some(&[]),
        }
    }

    fn ballot(&self) -> Ballot {
        self.state.as_ref().map_or(Ballot::NONE, Siblings::ballot)
    }

    /// Checks whether the stored record is corrupt and the batch has not replaced it yet.
    fn is_corrupt(&self) -> bool {
        self.before == PreviousRecord::Unreadable && self.state.is_none()
    }

    /// Returns an entry that keeps only what was stored before the batch.
    fn cleared(&self) -> Self {
        let Self { before, info_before, proposal_before, .. } = *self;
        Self { before, info_before, proposal_before, ..Self::default() }
    }

    fn new(stored: StoredRecord) -> Self {
        let (state, format_error) = match stored.state {
            Some(Ok(state)) => (Some(state), None),
            Some(Err(format_error @ RecordError::UnknownFormat(_))) => (None, Some(format_error)),
            // A corrupt record is treated as absent and overwritten.
            Some(Err(RecordError::Corrupt | RecordError::Malformed)) | None => (None, None),
        };

        let before = match stored.bytes.as_deref().map(record::digest) {
            None => PreviousRecord::Absent,
            Some(Some(digest)) if state.is_some() || format_error.is_some() => PreviousRecord::Digest(digest),
            Some(_) => PreviousRecord::Unreadable,
        };
        let info_before = stored.bytes.as_ref().filter(|_| state.is_some()).and_then(RecordInfo::of);
        let proposal_before = state.as_ref().and_then(sole_proposal);
        Self { record: stored.bytes, state, format_error, before, info_before, proposal_before, ..Self::default() }
    }
}

/// Plans a batch. `stored` holds the current value of each of `storage_keys`, which are sorted and distinct.
pub(crate) fn plan(
    ops: &[Op],
    storage_keys: BatchVec<StorageKey>,
    stored: BatchVec<StoredRecord>,
    context: &mut PlanContext<'_>,
) -> BatchPlan {
    let header_only = HeaderOnlyRecords::new(&storage_keys, &stored);
    let entries =
        storage_keys.into_iter().zip(stored).map(|(storage_key, stored)| (storage_key, BatchEntry::new(stored)));
    let stores_records = ops.iter().flat_map(Op::records_with_hints).next().is_some();
    let system = SystemChanges { stores_records, ..SystemChanges::default() };
    let mut batch =
        Planner { entries: SortedMap::from_sorted(entries.collect()), context, system, many_siblings: None };
    let outcomes: BatchVec<_> = ops.iter().map(|op| batch.apply(op)).collect();

    let Planner { mut entries, context, mut system, many_siblings } = batch;
    let needs_full_records = header_only.needed(|storage_key| {
        // If a strip or purge operation leaves a record unchanged, it does not need the record's values: it neither
        // stores nor returns them.
        let is_written = || ops.iter().flat_map(Op::records_with_hints).any(|(written, _)| written == storage_key);
        entries.get(storage_key)?.written_versions().or_else(|| (!is_written()).then_some(&[]))
    });
    for (storage_key, entry) in entries.iter_mut() {
        if let (None, Some(state)) = (&entry.record, &entry.state) {
            entry.record = Some(record::encode(context.hash, &storage_key.key, state));
        }
        let is_replaced = entry.state.is_some() || entry.drop && storage_key.bucket != Bucket::SYSTEM;
        let replaces_corrupt = entry.before == PreviousRecord::Unreadable && is_replaced;
        if replaces_corrupt && context.dedup.lock().persisted.len() > 0 {
            system.retried.push(dedup_store::corruption_marker(context.hash, storage_key));
        }
    }
    renew_hints(ops, &mut entries, context.wall_ms);

    let count = entries.iter().len();
    let mut mutations = Vec::with_capacity(count);
    let mut headers = Vec::with_capacity(count);
    let mut changed = BatchVec::with_capacity(count);
    for (storage_key, entry) in entries.iter() {
        let after = match &entry.record {
            _ if entry.drop => None,
            Some(record) if entry.dirty => Some(record),
            _ => continue,
        };
        mutations.push(match after {
            Some(record) => Mutation::Put { slot: storage_key.clone(), value: record.clone() },
            None => Mutation::Delete { slot: storage_key.clone() },
        });
        headers.push(after.zip(entry.state.as_ref()).map_or(0, |(record, state)| record::indexed_bytes(record, state)));
        if storage_key.bucket != Bucket::SYSTEM {
            changed.push(PlannedChange {
                storage_key: storage_key.clone(),
                before: entry.before,
                after: after.and_then(|record| record::digest(record)),
                info_before: entry.info_before,
                info_after: after.and_then(RecordInfo::of),
            });
        }
    }

    BatchPlan { mutations, headers, needs_full_records, outcomes, changed, system, many_siblings, entries }
}

/// Creates or renews the batch's hints and bucket hints. Must run after the records have their final encoding.
fn renew_hints(ops: &[Op], entries: &mut SortedMap<StorageKey, BatchEntry>, wall_ms: u64) {
    for (storage_key, hints) in ops.iter().flat_map(Op::records_with_hints) {
        let Some(entry) = entries.get_mut(storage_key).filter(|_| !hints.is_empty()) else { continue };
        let Some(digest) = entry.record.as_deref().and_then(record::digest) else { continue };

        // The new hint needs the record. This batch may have marked the record for deletion when it removed the last of
        // the older hints, so cancel that deletion.
        entry.drop = false;
        for hint in hints {
            let entry = entries.get_or_default(hint);
            let before = entry.record.as_deref().filter(|_| !entry.drop).and_then(HintRecord::decode);
            let created_ms = before.map_or(wall_ms, |before| before.created_ms);
            let is_bucket_hint =
                hint_record::record_key(&hint.key).is_some_and(|record_key| hint_record::is_whole_bucket(&record_key));
            let renewals = || before.map_or(1, |before| before.digest.wrapping_add(1));
            let digest = if is_bucket_hint { renewals() } else { digest };

            entry.record = Some(HintRecord { digest, created_ms }.encode());
            (entry.dirty, entry.drop) = (true, false);
        }
    }
}

struct Planner<'a, 'b> {
    entries: SortedMap<StorageKey, BatchEntry>,
    context: &'a mut PlanContext<'b>,
    system: SystemChanges,
    /// The last key in this batch that reached `MANY_SIBLINGS` siblings, with its sibling count.
    many_siblings: Option<(StorageKey, usize)>,
}

/// The request IDs that a change removes from a record.
struct RemovedRequests {
    replaced: Vec<RequestId>,
    /// The IDs of retried requests.
    retried: Vec<RequestId>,
}

impl RemovedRequests {
    fn since(before: Option<&Siblings>, after: &Siblings) -> Self {
        let retried = before.map_or_else(Vec::new, |before| after.retries_evicted_since(before));
        Self { replaced: after.replaced_since(before), retried }
    }
}

impl Planner<'_, '_> {
    fn apply(&mut self, op: &Op) -> OpOutcome {
        match op {
            Op::Mint(mint, _) => OpOutcome::Minted(self.mint(mint)),
            Op::Apply(applies, _) => OpOutcome::Merged(applies.iter().map(|apply| self.merge(apply)).collect()),
            // `renew_hints` creates the hints once the records have their final encoding.
            Op::Hint(..) => OpOutcome::Done,
            Op::RemoveHint(removal, _) => {
                self.remove_hint(removal);
                OpOutcome::Done
            }
            Op::Cleanup(cleanup, _) => OpOutcome::Removed(self.clean_up(cleanup)),
            Op::Purge(purge, _) => OpOutcome::Count(self.purge(purge)),
            Op::Strip(keys, now_ms, _) => OpOutcome::Count(keys.iter().filter(|key| self.strip(key, *now_ms)).count()),
            Op::Discard(keys, _) => OpOutcome::Count(keys.iter().filter(|key| self.discard(key)).count()),
            Op::Forget(forget, _) => OpOutcome::Removed(self.forget(forget)),
            Op::Prepare(storage_key, ballot, _) => OpOutcome::Prepared(self.prepare(storage_key, *ballot)),
            Op::Accept(proposals, _) => {
                OpOutcome::Voted(proposals.iter().map(|proposal| self.accept(proposal)).collect())
            }
            Op::RaiseCeiling(ballot, _) => {
                self.system.promised = self.system.promised.max(*ballot);
                OpOutcome::Done
            }
        }
    }

    /// Returns the entry of a record that may be changed. A corrupt record counts as absent.
    fn entry(&mut self, storage_key: &StorageKey) -> Result<&mut BatchEntry, ServeError> {
        check_keyspace(self.context.catalog, &storage_key.key)?;
        let entry = self.entries.get_or_default(storage_key);
        if let Some(format_error) = &entry.format_error {
            return Err(ServeError::Unavailable(format_error.to_string().into()));
        }
        Ok(entry)
    }

    fn mint(&mut self, mint: &Mint) -> Result<PlannedMint, ServeError> {
        if mint.needs_caught_up && !self.context.is_caught_up {
            let text = "this node's store lost writes while the request was queued; retry on another owner";
            return Err(ServeError::Unavailable(text.into()));
        }

        self.admit_client_write(&mint.storage_key, mint.value.is_some())?;

        let actor = self.actor();
        let floor = self.context.floor.get().max(self.context.start_floor);
        let stamp = self.context.clock.tick(self.context.wall_ms);
        let is_known_replaced =
            self.context.dedup.lock().was_replaced(self.context.hash, &mint.storage_key, mint.request);
        let entry = self.entry(&mint.storage_key)?;
        let is_corrupt = entry.is_corrupt();
        let was_replaced = mint.was_replaced || is_known_replaced && entry.before != PreviousRecord::Unreadable;
        let mut state = entry.state.clone().unwrap_or_default();

        if was_replaced && !state.has_applied(mint.request) {
            let latest = state.last().map(|latest| PlannedMint::Done { dot: latest.dot, may_replace: false });
            return latest.ok_or_else(|| {
                let text =
                    "the write was already applied, and the version that replaced it is no longer stored on this node";
                ServeError::Unavailable(text.into())
            });
        }

        // The stamps of the versions come from the hybrid clock. If another node's clock is ahead, the hybrid clock
        // also runs ahead of the local wall clock. Move the cutoff forward by the hybrid clock's lead, so that the
        // cutoff can be compared with the stamps.
        let ahead_ms = stamp.wall_ms().saturating_sub(self.context.wall_ms);
        let until = Stamp::at(mint.cutoff.until_ms.saturating_add(ahead_ms));
        let is_late = mint.replaces_all && stamp > until;
        if !mint.has_read_peers && !state.has_applied(mint.request) && (is_late || self.is_behind(mint, &state)) {
            return Ok(PlannedMint::Behind);
        }

        let mut seen = Cow::Borrowed(&mint.seen);
        let has_missed_proposal = Ballot::of(&seen) > state.ballot();
        if has_missed_proposal {
            // Only consensus may raise a key's ballot, but a client could put any ballot into its context. Lower the
            // context's ballot to the stored ballot. The write still replaces the proposal that the client has read,
            // because `NewVersion::after` lists that proposal's request ID.
            seen.to_mut().limit(Actor::REGISTER, state.ballot().0);
        }
        if is_late {
            // An overwrite that has missed its cutoff replaces only the versions that were written before the cutoff,
            // and the writes that were queued ahead of it on this node.
            let OverwriteCutoff { until_ms, arrived_late } = mint.cutoff;
            let was_queued_ahead = |version: &Version| {
                version.dot.actor == actor
                    && !arrived_late
                    && self.context.send_times.was_sent_by(version.request, until_ms)
            };
            seen.to_mut().merge(&state.context_of(|version| version.stamp <= until || was_queued_ahead(version)));
        } else if mint.replaces_all {
            seen.to_mut().merge(state.context());
        }

        let request = mint.request.without_retry_flag();
        let mut after = state.surplus_tombstones();
        after.extend_from_slice(&mint.replaced_requests);
        let new =
            NewVersion { request: mint.request, after, stamp, expires_at: mint.expires_at, value: mint.value.clone() };
        let (dot, is_new) = match state.put(&seen, new, actor, floor) {
            PutOutcome::Added(dot) => (dot, true),
            PutOutcome::Repeated(dot) => (dot, false),
        };

        if is_new && mint.replaces_all {
            state.mark_overwrite(dot, is_late.then_some(until));
        }
        if is_new {
            self.context.floor.record_assigned(dot.counter);
            self.context.send_times.record(request, mint.cutoff.until_ms.min(self.context.wall_ms));
        }
        if !state.holds(request) {
            // Add the request to the deduplication table, because the record lists only its most recent request IDs.
            self.system.replaced.push(self.fingerprint(&mint.storage_key, request));
        }

        let may_replace = !is_late && !was_replaced && state.last().is_some_and(|last| last.request == request);
        // A duplicate of an overwrite can still change the record. The coordinator of the first attempt may have
        // crashed before it replaced the older versions that only other replicas held.
        let is_changed = is_new || mint.replaces_all && may_replace && state.forget_before(request);
        if is_changed {
            // A delete adds no value, and must stay possible however many siblings the key has.
            if mint.value.is_some() {
                check_sibling_limits(&state).map_err(|error| match has_missed_proposal {
                    // The missed proposal has probably replaced these siblings on the other owners.
                    true => ServeError::Unavailable(format!("this node's record of the key is stale: {error}").into()),
                    false => error,
                })?;
                self.check_quota(&mint.storage_key, &state)?;
            }
            if !state.context().is_valid() {
                let text =
                    "the key's causal context exceeds its limits: use a context returned by a read from this cluster";
                return Err(ServeError::Limit(text.into()));
            }
            if is_corrupt {
                self.context.acceptor.mark_corrupt(&mint.storage_key);
            }
            let entry = self.entries.get_or_default(&mint.storage_key);
            let removed = RemovedRequests::since(entry.state.as_ref(), &state);
            let siblings = state.versions().len();
            *entry = BatchEntry { state: Some(state), dirty: true, ..entry.cleared() };
            self.record_replaced(&mint.storage_key, removed);
            if siblings >= siblings::MANY_SIBLINGS {
                self.many_siblings = Some((mint.storage_key.clone(), siblings));
            }
        }

        Ok(PlannedMint::Done { dot, may_replace })
    }

    /// Checks whether the client has seen a version that this replica lacks. The request identifies the versions that
    /// the client has seen, either in its causal context or by their request IDs. A missing version matters because the
    /// new version's stamp must be later than the stamps of all versions that the client has seen.
    fn is_behind(&self, mint: &Mint, state: &Siblings) -> bool {
        let is_known = |request_id: &RequestId| {
            state.applies(request_id.without_retry_flag())
                || self.context.dedup.lock().was_replaced(self.context.hash, &mint.storage_key, *request_id)
        };
        !state.context().includes(&mint.seen) || mint.replaced_requests.last().is_some_and(|last| !is_known(last))
    }

    /// Returns the fingerprint that identifies a request in the deduplication table.
    fn fingerprint(&self, storage_key: &StorageKey, request: RequestId) -> Fingerprint {
        dedup_store::fingerprint(self.context.hash, storage_key, request)
    }

    fn record_replaced(&mut self, storage_key: &StorageKey, removed: RemovedRequests) {
        let fingerprint = |request| dedup_store::fingerprint(self.context.hash, storage_key, request);
        self.system.replaced.extend(removed.replaced.into_iter().map(fingerprint));
        self.system.retried.extend(removed.retried.into_iter().map(fingerprint));
    }

    /// Returns the actor of the dots that this node assigns.
    fn actor(&self) -> Actor {
        Actor { node: self.context.node, epoch: self.context.epoch }
    }

    /// Raises the counter floor when a record is deleted, so that the record's dots are never assigned again. `count`
    /// is the highest counter that this node assigned in that record.
    fn raise_floor(&mut self, count: u64) {
        self.context.floor.raise(count);
        self.system.floor = Some(self.context.floor.get());
    }

    fn merge(&mut self, apply: &Apply) -> Result<Merged, ServeError> {
        let incoming = record::decode(self.context.hash, &apply.storage_key.key, &apply.record)
            .map_err(|error| ServeError::Invalid(format!("invalid record from a peer: {error}")))?;
        let acceptor = self.context.acceptor;
        let entry = self.entry(&apply.storage_key)?;
        let (accepted, is_corrupt, ballot) = (entry.ballot(), entry.is_corrupt(), incoming.ballot());

        let merged = self.merge_decoded(apply, incoming)?;
        if ballot > accepted {
            acceptor.merging(&apply.storage_key, ballot);
        }
        if is_corrupt {
            acceptor.mark_corrupt(&apply.storage_key);
        }
        Ok(merged)
    }

    /// Returns the entry of a key that this replica may vote on.
    fn voting_entry(&mut self, storage_key: &StorageKey) -> Result<&mut BatchEntry, ServeError> {
        (self.context.check_may_vote)(storage_key)?;
        self.entry(storage_key)
    }

    fn prepare(&mut self, storage_key: &StorageKey, ballot: Ballot) -> Result<PrepareVote, ServeError> {
        let (hash, acceptor) = (self.context.hash, self.context.acceptor);
        let entry = self.voting_entry(storage_key)?;
        if entry.is_corrupt() || acceptor.is_corrupt(storage_key) {
            return Err(ServeError::Unavailable("this node's record of the key is corrupt".into()));
        }

        let confirmed = match acceptor.prepare(storage_key, entry.ballot(), ballot) {
            Ok(confirmed) => confirmed,
            Err(to_exceed) => {
                coverage::reached(Branch::PrepareRejected);
                return Ok(PrepareVote::Rejected(to_exceed));
            }
        };
        let encode = |state| entry.record.clone().unwrap_or_else(|| record::encode(hash, &storage_key.key, state));
        let record = entry.state.as_ref().map(encode);
        self.system.promised = self.system.promised.max(ballot);
        Ok(PrepareVote::Promised { record, confirmed })
    }

    fn accept(&mut self, proposal: &Proposal) -> Result<Vote, ServeError> {
        let Proposal { apply, state, base, unprepared, forwarded } = proposal;
        let PlanContext { hash, acceptor, dedup, .. } = *self.context;
        let key = &apply.storage_key;
        let entry = self.voting_entry(key)?;
        let (accepted, ballot) = (entry.ballot(), state.ballot());

        let vote = match unprepared {
            None => acceptor.accept(key, accepted, *base, ballot),
            Some(Unprepared { age_ms, .. }) => {
                // The proposer skipped phase 1 (prepare). Reject the proposal if this replica's response in phase 1
                // would have changed the outcome. That is the case if this replica has versions that the proposer
                // lacks, or if it cannot rule out that one of the proposal's requests was applied or superseded.
                let is_covered = entry.state.as_ref().is_none_or(|local| state.context().includes(local.context()));
                let requests = state.proposal().map_or(&[][..], Version::own_requests);
                let dedup = dedup.lock();
                let is_new = *age_ms <= millis(dedup.dedup_window(key.bucket))
                    && !requests.iter().any(|id| dedup.was_replaced(hash, key, *id))
                    && !forwarded
                        .iter()
                        .flat_map(|info| &info.attempts)
                        .any(|attempt| acceptor.is_superseded(*attempt));
                drop(dedup);
                if is_covered && is_new && !entry.is_corrupt() {
                    acceptor.accept_unprepared(key, accepted, *base, ballot)
                } else {
                    coverage::reached(Branch::FastProposalStale);
                    Err(acceptor.ballot_to_exceed(key, accepted))
                }
            }
        };
        match vote {
            // If the merge fails, the batch does not store the new ballot. Report the previously accepted ballot to the
            // acceptor instead, so that the acceptor keeps its promise when the batch ends.
            Ok(()) => {
                let has_value = state.versions().iter().any(|version| version.value.is_some());
                let merged =
                    self.admit_client_write(key, has_value).and_then(|()| self.merge_decoded(apply, state.clone()));
                merged.inspect_err(|_| acceptor.merging(key, accepted))?;
                if let Some(entry) = self.entries.get_mut(key) {
                    entry.is_accepted = true;
                }
                if let Some(info) = forwarded {
                    acceptor.with_forwarded(|table| table.keep(&info.replies, Instant::now()));
                }
                // This vote does not need a higher ballot ceiling (the persisted upper bound on promised ballots).
                // Raise the ceiling anyway, so that this node can later propose without first storing a new ceiling.
                // That later write would fail if the disk were full by then.
                self.system.promised = self.system.promised.max(ballot);
                let displaced = unprepared.iter().flat_map(|unprepared| &unprepared.displaced);
                self.system.replaced.extend(displaced.map(|request| dedup_store::fingerprint(hash, key, *request)));
                Ok(Vote::Accepted)
            }
            Err(to_exceed) => {
                coverage::reached(Branch::ProposalRejected);
                Ok(Vote::Rejected(to_exceed))
            }
        }
    }

    /// Rejects a write that would replace the key's state with `new` and exceed a quota.
    fn check_quota(&self, storage_key: &StorageKey, new: &Siblings) -> Result<(), ServeError> {
        let Some(check) = (self.context.quota_check)(storage_key) else { return Ok(()) };
        let Some(entry) = self.entries.get(storage_key) else { return check.admit(None, new.value_bytes()) };
        let is_live = entry.state.as_ref().is_some_and(|old| old.live(self.context.wall_ms).next().is_some());
        // Only the header of the stored record may have been read, and only the header has the lengths of the values then.
        let stored = entry.record.as_deref().and_then(record::lifetime).map(|lifetime| lifetime.value_bytes);
        let old_len = stored.or(entry.state.as_ref().map(Siblings::value_bytes));
        check.admit(old_len.filter(|_| is_live), new.value_bytes())
    }

    /// Applies the memory limit to a client's write. Even a value that has already expired takes memory. A tombstone is
    /// admitted for as long as possible, because a delete should succeed on a replica that has missed the key.
    fn admit_client_write(&mut self, storage_key: &StorageKey, has_value: bool) -> Result<(), ServeError> {
        if has_value || self.context.memory.is_exhausted { self.admit_key(storage_key) } else { Ok(()) }
    }

    /// Rejects a key that is not stored yet, if the node is out of memory.
    fn admit_key(&mut self, storage_key: &StorageKey) -> Result<(), ServeError> {
        if self.context.memory.pressure == MemoryPressure::Critical {
            let entry = self.entry(storage_key)?;
            if entry.before == PreviousRecord::Absent && entry.state.is_none() {
                coverage::reached(Branch::OutOfMemoryRejected);
                let limit = "this node is out of memory, and rejects new keys until keys are deleted or its memory limit \
                             is raised";
                return Err(storage_error(&StoreError::Full(limit.to_owned())));
            }
        }
        Ok(())
    }

    fn merge_decoded(&mut self, apply: &Apply, incoming: Siblings) -> Result<Merged, ServeError> {
        // An expired record is admitted like a tombstone. Otherwise the replicas would keep differing, which blocks the
        // garbage collection that frees memory.
        // A record of an atomic namespace is admitted until memory is exhausted. Consensus has already chosen it, and
        // later deletes cannot proceed until it is stored.
        let is_chosen = incoming.change_number() > 0 && !self.context.memory.is_exhausted;
        if incoming.live(self.context.wall_ms).next().is_some() && !is_chosen {
            self.admit_key(&apply.storage_key)?;
        }

        let hash = self.context.hash;
        let dedup = self.context.dedup;
        if let Some(stamp) = incoming.latest_stamp() {
            self.context.clock.observe(stamp, self.context.wall_ms);
        }

        let entry = self.entry(&apply.storage_key)?;
        // If the local record has a digest, compare the digests instead of the decoded states. A record whose expired
        // values were stripped keeps its digest, so it counts as equal to the original. Two stripped records with the
        // same state but different digests count as different. They are then merged, which makes the replicas' digests
        // converge.
        let is_same = match entry.digest() {
            Some(digest) => record::digest(&apply.record) == Some(digest),
            None => entry.state.as_ref() == Some(&incoming),
        };
        if is_same && !entry.drop {
            return Ok(Merged::default());
        }

        // Usually the incoming record includes the local one and can replace it without a merge.
        let (mut state, sent) = match &entry.state {
            Some(local) if !incoming.includes(local) => {
                let mut state = local.clone();
                state.merge(&incoming);
                (state, Some(incoming))
            }
            _ => (incoming, None),
        };
        let is_intact = entry.before != PreviousRecord::Unreadable;
        // Only a version with an unknown dot can be a delayed duplicate. A version with a known dot must not be
        // removed, even if a proposal replaced it earlier. If such a version reappears, consensus did not choose that
        // proposal.
        let is_new = |version: &Version| entry.state.as_ref().is_none_or(|local| !local.context().covers(version.dot));
        let deduplicated = state.forget_replaced(|version| {
            is_intact && is_new(version) && dedup.lock().was_replaced(hash, &apply.storage_key, version.request)
        });
        coverage::reached_if(deduplicated, Branch::DelayedDuplicateRemoved);
        if !state.context().is_valid() || state.value_bytes() > limits::RECORD_MAX - limits::RECORD_OVERHEAD_MAX {
            return Err(ServeError::Limit("the merged record for this key exceeds the record size limits".into()));
        }

        // If the merge changed nothing, the received bytes can be stored without encoding them again.
        let is_as_sent = sent.as_ref().map_or(!deduplicated, |sent| state == *sent);
        // If the merge left the local record unchanged, keep its bytes. Encoding a stripped record again would give it
        // a digest that the other replicas do not have.
        let unchanged = || entry.record.clone().filter(|_| entry.state.as_ref() == Some(&state));
        let record = if is_as_sent { Some(apply.record.clone()) } else { unchanged() };
        let unseen = sent.filter(|_| !is_as_sent).and_then(|sent| state.unseen_by(&sent));

        let removed = RemovedRequests::since(entry.state.as_ref(), &state);
        *entry = BatchEntry { record, state: Some(state), dirty: true, drop: false, format_error: None, ..*entry };
        self.record_replaced(&apply.storage_key, removed);
        Ok(Merged { unseen, deduplicated })
    }

    fn remove_hint(&mut self, removal: &RemoveHint) {
        if !self.is_hinted(removal.target, &removal.storage_key) {
            return;
        }

        let has_hint = |owner: &NodeId| *owner != removal.target && self.is_hinted(*owner, &removal.storage_key);
        let is_last = removal.deletable_owners.as_ref().is_some_and(|owners| !owners.iter().any(has_hint));
        let digest = self.entries.get(&removal.storage_key).and_then(|entry| record::digest(entry.record.as_ref()?));
        // The record has changed since it was delivered, and no other hint refers to it. Keep this hint, because the
        // record is removed only together with its last hint.
        if is_last && removal.delivered.is_some() && digest != removal.delivered {
            return;
        }

        if let Some(entry) = self
            .entries
            .get_mut(&hint_record::storage_key(removal.target, &removal.storage_key))
            .filter(|entry| entry.exists())
        {
            let hint = entry.record.as_deref().and_then(HintRecord::decode);
            if entry.dirty || hint.is_some_and(|hint| hint.digest != removal.hint_digest) {
                return;
            }
            (entry.drop, entry.dirty) = (true, false);
        }

        // If the removed hint was the last one, delete the record. A bucket hint for the same target does not prevent
        // that, because the target now has the current record. The bucket hint itself stays for the other records.
        let local_actor = self.actor();
        let Some(entry) = self.entries.get_mut(&removal.storage_key).filter(|entry| is_last && !entry.dirty) else {
            return;
        };

        let handed_over = removal.delivered.is_some();
        let count = entry.state.as_ref().map_or(0, |state| state.context().count(local_actor));
        if (handed_over || entry.before == PreviousRecord::Unreadable) && count <= limits::REAP_COUNT_MAX {
            entry.drop = true;
            self.raise_floor(count);
        }
    }

    /// Checks whether there is a hint for this target and record, or a bucket hint that covers the record.
    fn is_hinted(&self, target: NodeId, storage_key: &StorageKey) -> bool {
        hint_record::hint_and_bucket_hint_keys(target, storage_key)
            .iter()
            .any(|key| self.entries.get(key).is_some_and(BatchEntry::exists))
    }

    /// Removes a record that was handed over, unless it has changed or has a hint. Returns whether it was removed.
    fn clean_up(&mut self, cleanup: &Cleanup) -> bool {
        // A corrupt record can be neither handed over nor delivered, and anti-entropy repairs only the owners.
        if let Some(entry) = self.entries.get_mut(&cleanup.storage_key).filter(|entry| entry.is_corrupt()) {
            entry.drop = true;
            return true;
        }

        // Bucket hints need no check, because every owner has already received the record.
        let has_hint = |target: &NodeId| {
            self.entries.get(&hint_record::storage_key(*target, &cleanup.storage_key)).is_some_and(BatchEntry::exists)
        };
        !cleanup.hint_targets.iter().any(has_hint) && self.remove(&cleanup.storage_key, cleanup.digest).is_some()
    }

    /// Removes each deleted or expired record that still has the expected digest, and returns the number removed.
    fn purge(&mut self, purge: &Purge) -> usize {
        let wall_ms = self.context.wall_ms;
        let (mut removed, mut highest_ballot, mut latest_stamp) = (0, Ballot::NONE, Stamp::default());
        for (storage_key, digest) in &purge.records {
            // Check again that the record is dead, because the caller has read only its header, without verifying it.
            let state = self.entries.get(storage_key).and_then(|entry| entry.state.as_ref());
            if !state.is_some_and(|state| state.is_dead(wall_ms)) {
                continue;
            }
            let Some(state) = self.remove(storage_key, *digest) else { continue };
            highest_ballot = highest_ballot.max(state.ballot());
            latest_stamp = latest_stamp.max(state.latest_stamp().unwrap_or_default());
            removed += 1;
        }

        // From now on, reject all ballots up to those of the tombstones. Another owner may still hold a tombstone,
        // which would win over a new proposal with a lower ballot.
        self.context.acceptor.fence(highest_ballot);
        self.system.promised = self.system.promised.max(highest_ballot);
        self.advance_frontier(&purge.frontier, latest_stamp);
        removed
    }

    /// Removes a record that has the given digest and that this batch has not changed, and returns its state.
    fn remove(&mut self, storage_key: &StorageKey, digest: u64) -> Option<Siblings> {
        let local_actor = self.actor();
        let entry = self.entries.get_mut(storage_key)?;
        let count = entry.state.as_ref()?.context().count(local_actor);
        // A client can put any counter into a context. An implausibly high counter must not raise the floor, which all
        // keys share.
        if entry.dirty || entry.drop || entry.before != PreviousRecord::Digest(digest) || count > limits::REAP_COUNT_MAX
        {
            return None;
        }

        let state = entry.state.take();
        (entry.drop, entry.record) = (true, None);
        self.raise_floor(count);
        state
    }

    /// Strips the values from a record that has expired by `now_ms`. Returns whether it did.
    fn strip(&mut self, storage_key: &StorageKey, now_ms: u64) -> bool {
        let hash = self.context.hash;
        let Some(entry) = self.entries.get_mut(storage_key).filter(|entry| !entry.drop) else { return false };
        let expired =
            entry.record.as_deref().filter(|_| entry.state.as_ref().is_some_and(|state| state.is_dead(now_ms)));
        let Some(stripped) = expired.and_then(|record| record::strip(hash, &storage_key.key, record)) else {
            return false;
        };
        let Ok(state) = record::decode_checked(&stripped) else { return false };

        (entry.record, entry.state, entry.dirty) = (Some(stripped), Some(state), true);
        true
    }

    /// Removes an entry of a dropped keyspace, whatever its contents. Returns whether the entry existed.
    fn discard(&mut self, storage_key: &StorageKey) -> bool {
        let Some(entry) = self.entries.get_mut(storage_key).filter(|entry| entry.exists()) else { return false };
        *entry = BatchEntry { drop: true, ..entry.cleared() };
        true
    }

    /// Raises a garbage collection frontier (the latest stamp of any collected record) to `latest`. The new frontier is
    /// stored in the same batch that removes the record.
    fn advance_frontier(&mut self, storage_key: &StorageKey, latest: Stamp) {
        let hash = self.context.hash;
        let entry = self.entries.get_or_default(storage_key);
        let before = system::decode_frontier(hash, entry.record.as_ref());
        if latest > before {
            (entry.record, entry.dirty) = (Some(system::encode_frontier(hash, latest)), true);
        }
    }

    /// Removes versions, and deletes the record if none remain. Returns whether any version was removed.
    fn forget(&mut self, forget: &Forget) -> bool {
        let local_actor = self.actor();
        let Some(entry) = self.entries.get_mut(&forget.storage_key) else { return false };
        let Some(mut state) = entry.state.clone().filter(|_| !entry.drop) else { return false };
        if !state.forget(&forget.dots) {
            return false;
        }

        if state.versions().is_empty() {
            (entry.drop, entry.dirty, entry.state, entry.record) = (true, false, None, None);
            self.raise_floor(state.context().count(local_actor));
        } else {
            *entry = BatchEntry { state: Some(state), dirty: true, ..entry.cleared() };
        }
        true
    }
}

/// Rejects a put whose resulting state has too many siblings, or siblings that are too large.
fn check_sibling_limits(state: &Siblings) -> Result<(), ServeError> {
    let remedy = "read the key and write with the returned context, or overwrite it with `set`";
    let (writes, bytes) = state.writes();
    if writes > limits::SIBLINGS_MAX {
        let max = limits::SIBLINGS_MAX;
        return Err(ServeError::Limit(format!("the key has reached the limit of {max} siblings: {remedy}").into()));
    }

    let max = limits::SIBLINGS_BYTES_MAX;
    if bytes > max {
        let text = format!("the key's siblings would total {bytes} bytes, above the limit of {max}: {remedy}");
        return Err(ServeError::Limit(text.into()));
    }
    Ok(())
}
