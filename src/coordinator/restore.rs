//! Restores records from a backup by merging them with the records that their owners hold. Version vectors decide which
//! versions are newer.
//!
//! Restored versions keep their dots. A dot includes a storage epoch, which is derived from the clock. A version from
//! another cluster is therefore never mistaken for a version of this cluster, even if the node names are the same.
//!
//! A value that was deleted after the backup is superseded by its tombstone, which garbage collection may remove at any
//! moment. A restore therefore takes these steps in order:
//!
//! 1. It reads the keys, and leaves out those that are deleted. A record that changes its key gets the time of the restore,
//!    so that watches report the key.
//! 2. It asks the owners which versions they have collected, which finds the tombstones that step 1 was too late for.
//!    The request decides whether those versions are skipped or restored.
//! 3. It merges the records. The request counts as in-flight work, so a tombstone that was written after step 1 cannot
//!    be collected yet.
//! 4. It reads the keys again, so that a key that stays deleted is not reported as restored.
//!
//! Owners that are down receive the records through anti-entropy.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dynamomini_common::limits;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peer::Access;
use dynamomini_membership::members::peers::{CallOptions, PeerError};
use dynamomini_model::record;
use dynamomini_model::types::{Copies, NodeId, TraceId};
use dynamomini_model::version::{Dot, Siblings, Stamp};
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::Apply;
use dynamomini_replica::fetch::FetchOptions;
use dynamomini_replica::locator::{KeyLocation, Owners, key_ref};
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_storage::StorageKey;
use dynamomini_wire::backup::{BackupReply, MergeRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::recovery::{DroppedReply, DroppedRequest, KeyVersions};
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::{Fetched, ReplicaWrite, Reply, Request};
use dynamomini_wire::sync::TreeId;
use futures_util::future::{BoxFuture, join_all};

use crate::quorum::ReplicaFailure;
use crate::scope::RequestScope;
use crate::{has_quorums, joint_quorums, policy, quorum_error, quorums};

/// The number of record headers that are read from an owner in one request.
const FETCH_KEYS: usize = 16;

/// The handling of versions that the cluster has deleted and garbage collected. Versions that were lost, or that come
/// from another cluster, look the same if they are old enough.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Collected {
    Skip,
    Restore,
}

/// A record that is being restored.
struct RestoredRecord {
    storage_key: StorageKey,
    tree: TreeId,
    record: Bytes,
}

impl RestoredRecord {
    fn decode(&self, base: &NodeHandles) -> Result<Siblings, ServeError> {
        let state = record::decode(base.locator.hash(), &self.storage_key.key, &self.record);
        state.map_err(|error| ServeError::Invalid(error.to_string()))
    }

    /// Checks whether this record has a value, but has none after a merge with the owners' states.
    fn is_deleted_in(&self, base: &NodeHandles, stored: &BTreeMap<NodeId, Siblings>) -> Result<bool, ServeError> {
        if stored.values().all(|state| state.versions().is_empty()) {
            return Ok(false);
        }
        let (mut state, wall_ms) = (self.decode(base)?, base.env.expiry_ms());
        let had_value = state.live(wall_ms).next().is_some();
        stored.values().for_each(|stored| state.merge(stored));
        Ok(had_value && state.live(wall_ms).next().is_none())
    }

    /// Adds the current time to this record, unless clients could not see a change of the owners' states. Repeating a
    /// restore therefore changes nothing.
    fn mark_if_new(&mut self, base: &NodeHandles, stored: &BTreeMap<NodeId, Siblings>) -> Result<(), ServeError> {
        let mut current = Siblings::new();
        for state in stored.values() {
            current.merge(state);
        }
        let state = self.decode(base)?;
        let stays_absent = current.is_empty() && state.live(base.env.expiry_ms()).next().is_none();
        if !stays_absent && !current.includes(&state) {
            let state = state.with_restore_time(Stamp::at(base.env.wall_ms()));
            self.record = record::encode(base.locator.hash(), &self.storage_key.key, &state);
        }
        Ok(())
    }
}

/// Merges records into their owners.
pub fn merge<'a>(
    base: &'a NodeHandles,
    request: MergeRequest,
    scope: RequestScope<'a>,
) -> BoxFuture<'a, Result<BackupReply, ServeError>> {
    Box::pin(async move {
        let MergeRequest { namespace, items, w, is_same_cluster } = request;
        if items.len() > limits::RESTORED_RECORDS_MAX {
            let text = format!("{} records in one request, the limit is {}", items.len(), limits::RESTORED_RECORDS_MAX);
            return Err(ServeError::Limit(text.into()));
        }

        let view = base.view();
        let policy = policy(&view, &namespace)?;
        let needed = quorums(&view, &namespace, Verb::Write, w)?;
        let copies = view.copies(&namespace).unwrap_or(Copies::settled(policy.n));
        let keyspace = super::keyspace(&view, &namespace)?;

        let mut records = Vec::with_capacity(items.len());
        for (key, record) in items {
            rpc::check_key(&key)?;
            let KeyLocation { position, storage_key } = base.locator.locate(keyspace, &key);
            let record = rekey(base, &record::namespaced_key(&namespace, &key), &storage_key.key, record.0)
                .map_err(|error| ServeError::Invalid(format!("invalid record in the backup: {error}")))?;
            let tree = TreeId { partition: view.partitions().of(position), copies };
            let record = RestoredRecord { storage_key, tree, record };
            if record.decode(base)?.change_number() > 0 {
                return Err(ServeError::Invalid(format!(
                    "the backup is of an atomic namespace, but {namespace} is not atomic"
                )));
            }
            records.push(record);
        }

        let requested = records.len();
        let options = scope.in_background().call_options(scope.deadline);
        let has_quorum = |record: &RestoredRecord, nodes: &BTreeSet<NodeId>| {
            let owners = Owners::of(&view, record.tree);
            has_quorums(owners, joint_quorums(needed, owners), |owner| nodes.contains(owner))
        };
        // An owner that is catching up stores a record but serves no read. Too few reads could miss the key's tombstone.
        let check_reads = |record: &RestoredRecord, stored: &BTreeMap<NodeId, Siblings>| {
            if has_quorum(record, &stored.keys().copied().collect()) {
                return Ok(());
            }
            let silent = Owners::of(&view, record.tree).iter().filter(|owner| !stored.contains_key(owner));
            let silent: Vec<String> = silent.map(|owner| view.name_of(owner).to_string()).collect();
            Err(ServeError::Unavailable(format!(
                "too few owners serve reads to verify the restored keys (not {}); restore again when the nodes are ready",
                silent.join(", ")
            ).into()))
        };

        let before = read_owners(base, &view, &records, options).await;
        let mut undeleted = Vec::with_capacity(requested);
        for (mut record, stored) in records.into_iter().zip(before) {
            check_reads(&record, &stored)?;
            if !record.is_deleted_in(base, &stored)? {
                record.mark_if_new(base, &stored)?;
                undeleted.push(record);
            }
        }
        let collected = if is_same_cluster { Collected::Skip } else { Collected::Restore };
        let records = handle_collected(base, undeleted, collected, scope).await?;

        let targets = by_owner(&view, &records);
        let sent = targets
            .iter()
            .map(|(node, indexes)| send(base, *node, indexes.iter().map(|index| &records[*index]), options));
        let outcomes = join_all(sent).await;

        let mut failures: Vec<ReplicaFailure> = Vec::new();
        let mut stored_by: Vec<BTreeSet<NodeId>> = vec![BTreeSet::new(); records.len()];
        for ((node, indexes), outcome) in targets.iter().zip(outcomes) {
            for (index, outcome) in indexes.iter().zip(outcome) {
                match outcome {
                    Ok(()) => drop(stored_by[*index].insert(*node)),
                    // Retrying cannot help a record that exceeds a limit.
                    Err(error @ (ServeError::Limit(_) | ServeError::Invalid(_))) => return Err(error),
                    Err(error) if failures.iter().all(|failure| failure.node != *node) => {
                        failures.push(ReplicaFailure { node: *node, reason: error.reason(), maybe_applied: true });
                    }
                    Err(_) => {}
                }
            }
        }

        for (record, stored_by) in records.iter().zip(stored_by) {
            if !has_quorum(record, &stored_by) {
                return Err(quorum_error(base, Verb::Write, needed[0], stored_by, &failures, true));
            }
        }

        let mut skipped = requested - records.len();
        for (record, stored) in records.iter().zip(read_owners(base, &view, &records, options).await) {
            check_reads(record, &stored)?;
            skipped += usize::from(record.is_deleted_in(base, &stored)?);
        }
        Ok(BackupReply::Merged { skipped: u32::try_from(skipped).unwrap_or(u32::MAX) })
    })
}

/// Returns the indexes of the records that each node owns.
fn by_owner(view: &ClusterView, records: &[RestoredRecord]) -> BTreeMap<NodeId, Vec<usize>> {
    let mut owned: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
    for (index, record) in records.iter().enumerate() {
        Owners::of(view, record.tree).iter().for_each(|owner| owned.entry(owner).or_default().push(index));
    }
    owned
}

/// Reads the keys of restored records from all of their owners. Returns the states of the owners that responded.
async fn read_owners(
    base: &NodeHandles,
    view: &ClusterView,
    records: &[RestoredRecord],
    options: CallOptions,
) -> Vec<BTreeMap<NodeId, Siblings>> {
    let owned = by_owner(view, records);
    let reads = owned.iter().map(|(node, indexes)| read_owner(base, *node, records, indexes, options));
    let mut stored = vec![BTreeMap::new(); records.len()];
    for (node, states) in owned.keys().zip(join_all(reads).await) {
        states.into_iter().for_each(|(index, state)| drop(stored[index].insert(*node, state)));
    }
    stored
}

/// Reads the keys of restored records from an owner, and returns the states that it could read, with their indexes. A
/// state is empty if the owner's record is missing, and may lack the contents of its values.
async fn read_owner(
    base: &NodeHandles,
    node: NodeId,
    records: &[RestoredRecord],
    indexes: &[usize],
    options: CallOptions,
) -> Vec<(usize, Siblings)> {
    let fetch = async |indexes: &[usize], digest_only: bool| {
        let keys = indexes.iter().map(|index| &records[*index].storage_key);
        if node == base.id {
            let fetch = FetchOptions { digest_only, confirmed: false, header_only: !digest_only };
            base.replica.fetch_served(keys.cloned().collect(), fetch, options.deadline).await.unwrap_or_default()
        } else if !base.serves(node, ReadScope::Any) {
            Vec::new()
        } else if digest_only {
            base.peers.fetch(node, keys.map(key_ref).collect(), true, options).await.unwrap_or_default()
        } else {
            let keys = keys.map(|key| (TraceId::NONE, key_ref(key))).collect();
            let request = Request::FetchHeaders { keys, digest_only: false, confirmed: false };
            match base.peers.request(node, request, options).await {
                Ok(Reply::Fetch(fetched)) => fetched,
                // The caller checks that enough other owners have responded.
                Ok(_) | Err(_) => Vec::new(),
            }
        }
    };

    let (mut states, mut differing) = (Vec::new(), Vec::new());
    for (index, fetched) in indexes.iter().zip(fetch(indexes, true).await) {
        let restored = record::digest(&records[*index].record);
        match fetched {
            Ok(Fetched::Digest(digest)) if Some(digest) != restored => differing.push(*index),
            Ok(Fetched::Digest(_)) => {
                // The record was verified when the request arrived.
                if let Ok(state) = records[*index].decode(base) {
                    states.push((*index, state));
                }
            }
            Ok(_) => states.push((*index, Siblings::new())),
            // The caller checks that enough other owners have responded.
            Err(_) => {}
        }
    }

    for chunk in differing.chunks(FETCH_KEYS) {
        for (index, fetched) in chunk.iter().zip(fetch(chunk, false).await) {
            if let Ok(Fetched::Record(Blob(stored))) = fetched
                && let Ok(state) = record::decode_header(&stored)
            {
                states.push((*index, state));
            }
        }
    }
    states
}

/// Verifies a record whose checksum covers the key `from`, and returns it with a checksum that covers the key `to`.
fn rekey(base: &NodeHandles, from: &[u8], to: &[u8], encoded: Bytes) -> Result<Bytes, record::RecordError> {
    let hash = base.locator.hash();
    if from == to {
        return record::check(hash, from, &encoded).map(|()| encoded);
    }
    Ok(record::encode(hash, to, &record::decode(hash, from, &encoded)?))
}

/// Merges records into one owner. Returns one outcome per record, in order.
async fn send(
    base: &NodeHandles,
    node: NodeId,
    records: impl Iterator<Item = &RestoredRecord>,
    options: CallOptions,
) -> Vec<Result<(), ServeError>> {
    if node == base.id {
        let apply = |record: &RestoredRecord| {
            let storage_key = record.storage_key.clone();
            let record = record.record.clone();
            base.replica.apply(Apply { storage_key, record, hints: Vec::new(), unsynced: false })
        };
        return join_all(records.map(apply)).await;
    }

    let write = |record: &RestoredRecord| {
        let storage_key = key_ref(&record.storage_key);
        let record = Blob(record.record.clone());
        ReplicaWrite { storage_key, record, hints: Vec::new(), reservation: None }
    };
    let writes: Vec<ReplicaWrite> = records.map(write).collect();
    let count = writes.len();

    if !base.peer(node).accepts(Access::Write) {
        return vec![Err(ServeError::Unavailable("does not accept writes".into())); count];
    }
    match base.peers.apply(node, writes, options).await {
        Ok(outcomes) if outcomes.len() == count => outcomes,
        Ok(_) => vec![Err(ServeError::Unavailable("returned the wrong number of results".into())); count],
        Err(error) => vec![Err(ServeError::Unavailable(error.reason)); count],
    }
}

/// Removes the versions that this cluster has garbage collected since the backup, or marks them as restored.
/// A version counts as collected if at least one owner reports it.
async fn handle_collected(
    base: &NodeHandles,
    records: Vec<RestoredRecord>,
    handling: Collected,
    scope: RequestScope<'_>,
) -> Result<Vec<RestoredRecord>, ServeError> {
    let mut trees: BTreeMap<TreeId, Vec<RestoredRecord>> = BTreeMap::new();
    records.into_iter().for_each(|record| trees.entry(record.tree).or_default().push(record));
    let mut remaining = Vec::new();

    for (tree, records) in trees {
        let frontier = query_collected(base, tree, Vec::new(), handling, scope).await?.frontier;
        if frontier == Stamp::default() {
            remaining.extend(records);
            continue;
        }

        let states = records.iter().map(|record| record.decode(base)).collect::<Result<Vec<_>, _>>()?;
        let candidates = |(record, state): (&RestoredRecord, &Siblings)| {
            DroppedRequest::candidates(record.storage_key.key.clone(), state, frontier)
        };
        let keys: Vec<_> = records.iter().zip(&states).filter_map(candidates).collect();

        let mut collected: BTreeMap<Blob, Vec<Dot>> = BTreeMap::new();
        for chunk in keys.chunks(limits::DROPPED_KEYS_MAX) {
            let response = query_collected(base, tree, chunk.to_vec(), handling, scope).await?;
            collected.extend(chunk.iter().map(|(key, _)| key.clone()).zip(response.dropped));
        }

        for (mut record, mut state) in records.into_iter().zip(states) {
            let dots = collected.get(&Blob(record.storage_key.key.clone())).map_or(&[][..], Vec::as_slice);
            if !dots.is_empty() {
                if handling == Collected::Restore {
                    state = state.marked_as_restored();
                } else if state.forget(dots) && state.versions().is_empty() {
                    continue;
                }
                record.record = record::encode(base.locator.hash(), &record.storage_key.key, &state);
            }
            remaining.push(record);
        }
    }
    Ok(remaining)
}

/// Asks the owners of a partition which of the versions in `keys` they have garbage collected. Skipping those
/// versions requires a majority of the owners, so that no deleted key comes back. Restoring them must work at any W.
async fn query_collected(
    base: &NodeHandles,
    tree: TreeId,
    keys: Vec<KeyVersions>,
    handling: Collected,
    scope: RequestScope<'_>,
) -> Result<DroppedReply, ServeError> {
    let view = base.view();
    let owners = Owners::of(&view, tree).read;
    let requests = owners.iter().map(async |owner| {
        let request = DroppedRequest { partition: tree.partition, copies: tree.copies, keys: keys.clone() };
        if *owner == base.id {
            return base.replica.dropped(&view, request).await.map_err(PeerError::from);
        }
        if base.peer(*owner).state().is_absent() {
            return Err(PeerError { reason: "is down".into(), maybe_executed: false });
        }
        base.peers.query_dropped_versions(*owner, request, scope.call_options(scope.deadline)).await
    });
    let responses = join_all(requests).await;

    let mut merged = DroppedReply { frontier: Stamp::default(), dropped: vec![Vec::new(); keys.len()] };
    let mut responded = 0;
    let mut failures = Vec::new();
    for (owner, response) in owners.iter().zip(responses) {
        match response {
            Ok(response) => {
                responded += 1;
                merged.frontier = merged.frontier.max(response.frontier);
                merged.dropped.iter_mut().zip(response.dropped).for_each(|(all, dots)| all.extend(dots));
            }
            Err(PeerError { reason, .. }) => {
                failures.push(ReplicaFailure { node: *owner, reason, maybe_applied: false })
            }
        }
    }

    if responded * 2 > owners.len() || handling == Collected::Restore && responded > 0 {
        return Ok(merged);
    }

    let needed = Quorum::any(u8::try_from(owners.len() / 2 + 1).unwrap_or(u8::MAX));
    let responders = owners.iter().copied().filter(|owner| failures.iter().all(|failure| failure.node != *owner));
    Err(quorum_error(base, Verb::Read, needed, responders, &failures, false))
}
