//! Bringing records back from a backup: they are merged into their owners, so that version vectors decide what is
//! newer.
//!
//! Nothing is named anew. A dot holds the epoch of the storage that issued it, which begins with the clock, so records
//! of another cluster, even one of the same names, are never taken for ones that are known.
//!
//! *What was deleted since* is superseded by its tombstone. Where that was dropped, owners say so (see
//! `replica::dropped`), which holds for records of this cluster only. The request counts as work of this node, so
//! nothing more is dropped between that question and the end of the merge.
//!
//! Owners that are away get the records when trees are compared.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::join_all;

use crate::common::limits;
use crate::membership::members::peers::{CallOptions, PeerError};
use crate::model::record;
use crate::model::types::{Copies, NodeId};
use crate::model::version::{Dot, Siblings, Stamp};
use crate::replication::base::Base;
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{are_enough, needed_to_write, of_both, policy, quorum_error};
use crate::replication::quorum::Miss;
use crate::replication::replica::Apply;
use crate::replication::replica::places::{Owners, Place, key_ref};
use crate::storage::StorageKey;
use crate::wire::backup::{BackupReply, MergeRequest};
use crate::wire::blob::Blob;
use crate::wire::recovery::{DroppedReply, DroppedRequest, KeyVersions};
use crate::wire::rpc::{self, ReplicaWrite, ServeError, Verb};
use crate::wire::sync::TreeId;

/// A record on its way back.
struct Returning {
    storage_key: StorageKey,
    tree: TreeId,
    record: Bytes,
}

/// Merges records into their owners.
pub(crate) async fn merge(
    base: &Base,
    request: MergeRequest,
    scope: RequestScope<'_>,
) -> Result<BackupReply, ServeError> {
    let MergeRequest { namespace, items, w, returns } = request;
    if items.len() > limits::RESTORED_RECORDS_MAX {
        let text = format!("{} records in one request, the limit is {}", items.len(), limits::RESTORED_RECORDS_MAX);
        return Err(ServeError::Limit(text));
    }

    let view = base.view();
    let policy = policy(&view, &namespace)?;
    let needed = needed_to_write(&view, &namespace, policy, w)?;
    let copies = view.copies(&namespace).unwrap_or(Copies::settled(policy.n));

    let mut records = Vec::with_capacity(items.len());
    for (key, record) in items {
        rpc::check_key(&key)?;
        let Place { position, storage_key } = base.places.of(&namespace, &key);
        record::check(base.places.hash(), &storage_key.key, &record.0)
            .map_err(|error| ServeError::Invalid(format!("a record that is to be restored: {error}")))?;
        let tree = TreeId { partition: view.partitions().of(position), copies };
        records.push(Returning { storage_key, tree, record: record.0 });
    }

    let given = records.len();
    if returns {
        records = without_dropped(base, records, scope).await?;
    }
    let left_out = u32::try_from(given - records.len()).unwrap_or(u32::MAX);

    let mut targets: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
    for (at, record) in records.iter().enumerate() {
        let owners = Owners::of(&view, record.tree).all();
        owners.into_iter().for_each(|owner| targets.entry(owner).or_default().push(at));
    }
    let options = scope.in_background().until(scope.deadline);
    let sent = targets.iter().map(|(node, places)| send(base, *node, places.iter().map(|at| &records[*at]), options));
    let outcomes = join_all(sent).await;

    let mut misses: Vec<Miss> = Vec::new();
    let mut taken: Vec<BTreeSet<NodeId>> = vec![BTreeSet::new(); records.len()];
    for ((node, places), outcome) in targets.iter().zip(outcomes) {
        for (at, outcome) in places.iter().zip(outcome) {
            match outcome {
                Ok(()) => drop(taken[*at].insert(*node)),
                // A record that breaks a limit never gets anywhere, however often it is sent.
                Err(error @ (ServeError::Limit(_) | ServeError::Invalid(_))) => return Err(error),
                Err(error) if misses.iter().all(|miss| miss.node != *node) => {
                    misses.push(Miss { node: *node, why: error.to_string(), maybe: true });
                }
                Err(_) => {}
            }
        }
    }

    for (record, taken) in records.iter().zip(taken) {
        let owners = Owners::of(&view, record.tree);
        if !are_enough(owners, of_both(needed, owners), |owner| taken.contains(owner)) {
            return Err(quorum_error(base, Verb::Write, needed[0], taken, &misses, true));
        }
    }
    Ok(BackupReply::Merged { left_out })
}

/// Merges records into one owner; one outcome each, in order.
async fn send(
    base: &Base,
    node: NodeId,
    records: impl Iterator<Item = &Returning>,
    options: CallOptions,
) -> Vec<Result<(), ServeError>> {
    if node == base.id {
        let apply = |record: &Returning| {
            let storage_key = record.storage_key.clone();
            let record = record.record.clone();
            base.replica.apply(Apply { storage_key, record, hints: Vec::new(), unsynced: false })
        };
        return join_all(records.map(apply)).await;
    }

    let write = |record: &Returning| {
        let storage_key = key_ref(&record.storage_key);
        let record = Blob(record.record.clone());
        ReplicaWrite { slot: storage_key, record, hints: Vec::new(), reservation: None }
    };
    let writes: Vec<ReplicaWrite> = records.map(write).collect();
    let asked = writes.len();

    if !base.peer(node).accepts_writes() {
        return vec![Err(ServeError::Unavailable("takes no writes now".to_owned())); asked];
    }
    match base.peers.apply(node, writes, options).await {
        Ok(outcomes) if outcomes.len() == asked => outcomes,
        Ok(_) => vec![Err(ServeError::Unavailable("answered for other records".to_owned())); asked],
        Err(error) => vec![Err(ServeError::Unavailable(error.reason)); asked],
    }
}

/// Removes from records what this cluster has deleted since, and forgotten: one owner that says so is proof.
async fn without_dropped(
    base: &Base,
    records: Vec<Returning>,
    scope: RequestScope<'_>,
) -> Result<Vec<Returning>, ServeError> {
    let mut trees: BTreeMap<TreeId, Vec<Returning>> = BTreeMap::new();
    records.into_iter().for_each(|record| trees.entry(record.tree).or_default().push(record));
    let mut left = Vec::new();

    for (tree, records) in trees {
        let frontier = dropped(base, tree, Vec::new(), scope).await?.frontier;
        if frontier == Stamp::default() {
            left.extend(records);
            continue;
        }

        let mut states = Vec::with_capacity(records.len());
        for record in &records {
            let state = record::decode(base.places.hash(), &record.storage_key.key, &record.record);
            states.push(state.map_err(|error| ServeError::Invalid(error.to_string()))?);
        }

        let older = |(record, state): (&Returning, &Siblings)| {
            DroppedRequest::candidates(record.storage_key.key.clone(), state, frontier)
        };
        let keys: Vec<_> = records.iter().zip(&states).filter_map(older).collect();

        let mut gone: BTreeMap<Blob, Vec<Dot>> = BTreeMap::new();
        for some in keys.chunks(limits::DROPPED_KEYS_MAX) {
            let answer = dropped(base, tree, some.to_vec(), scope).await?;
            gone.extend(some.iter().map(|(key, _)| key.clone()).zip(answer.dropped));
        }

        for (mut record, mut state) in records.into_iter().zip(states) {
            let dots = gone.get(&Blob(record.storage_key.key.clone())).map_or(&[][..], Vec::as_slice);
            if state.forget(dots) {
                if state.versions().is_empty() {
                    continue;
                }
                record.record = record::encode(base.places.hash(), &record.storage_key.key, &state);
            }
            left.push(record);
        }
    }
    Ok(left)
}

/// What the owners of a tree have dropped of these versions. A majority must say.
async fn dropped(
    base: &Base,
    tree: TreeId,
    keys: Vec<KeyVersions>,
    scope: RequestScope<'_>,
) -> Result<DroppedReply, ServeError> {
    let view = base.view();
    let owners = Owners::of(&view, tree).read;
    let asked = owners.iter().map(async |owner| {
        let request = DroppedRequest { partition: tree.partition, copies: tree.copies, keys: keys.clone() };
        if *owner == base.id {
            return base.replica.dropped(&view, request).await.map_err(PeerError::from);
        }
        base.peers.dropped(*owner, request, scope.until(scope.deadline)).await
    });
    let answers = join_all(asked).await;

    let mut all = DroppedReply { frontier: Stamp::default(), dropped: vec![Vec::new(); keys.len()] };
    let mut answered = 0;
    let mut misses = Vec::new();
    for (owner, answer) in owners.iter().zip(answers) {
        match answer {
            Ok(answer) => {
                answered += 1;
                all.frontier = all.frontier.max(answer.frontier);
                all.dropped.iter_mut().zip(answer.dropped).for_each(|(all, dots)| all.extend(dots));
            }
            Err(PeerError { reason: why, .. }) => misses.push(Miss { node: *owner, why, maybe: false }),
        }
    }

    if answered * 2 > owners.len() {
        return Ok(all);
    }

    let needed = u8::try_from(owners.len() / 2 + 1).unwrap_or(u8::MAX);
    let got = owners.iter().copied().filter(|owner| misses.iter().all(|miss| miss.node != *owner));
    Err(quorum_error(base, Verb::Read, needed, got, &misses, false))
}
