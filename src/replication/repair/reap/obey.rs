//! The participant side of a reaping round. A member confirms its state of the records, and drops them on request if
//! that state is unchanged.

use std::sync::Arc;

use futures_util::future::join_all;

use crate::common::env::millis;
use crate::common::limits;
use crate::model::record;
use crate::model::version::Context;
use crate::replication::base::Base;
use crate::replication::repair::{Repairer, recovery};
use crate::replication::replica::places::Owners;
use crate::replication::replica::{Reap, Step, storage_error};
use crate::storage::{Health, StorageKey};
use crate::wire::reap::{DeadRecord, ProcessEpoch, ReapAnswer, ReapOrder};
use crate::wire::rpc::ServeError;

/// The digest and causal context of a dead record.
pub(crate) struct Dead {
    pub(crate) digest: u64,
    pub(crate) seen: Context,
}

/// Returns the record's digest and context if it has been dead for long enough to be dropped.
pub(crate) fn dead(base: &Base, storage_key: &StorageKey, record: &bytes::Bytes) -> Option<Dead> {
    let since = base.env.wall_ms().checked_sub(millis(base.reap_after?))?;
    let state = record::decode(base.places.hash(), &storage_key.key, record).ok()?;
    state
        .is_dead(since)
        .then(|| record::digest(record))
        .flatten()
        .map(|digest| Dead { digest, seen: state.context().clone() })
}

/// Returns the identity of this process run and store epoch.
fn process_epoch(repairer: &Repairer) -> ProcessEpoch {
    ProcessEpoch { process: repairer.nonce, epoch: repairer.replica.epoch() }
}

/// Handles a request from the first owner of some dead records. A request with a process epoch drops the records, and
/// one without only confirms them.
pub(crate) async fn obey(repairer: &Arc<Repairer>, order: ReapOrder) -> Result<ReapAnswer, ServeError> {
    if order.keys.len() > limits::REAP_MESSAGE_KEYS_MAX {
        let text = format!("{} records, the limit is {}", order.keys.len(), limits::REAP_MESSAGE_KEYS_MAX);
        return Err(ServeError::Limit(text));
    }
    if !repairer.replica.is_whole() {
        return Err(ServeError::Unavailable("this node has not caught up".to_owned()));
    }

    let before = process_epoch(repairer);
    if order.view != repairer.view().digest()
        || order.process_epoch.is_some_and(|process_epoch| process_epoch != before)
    {
        return Err(ServeError::Unavailable("this node knows another cluster, or has begun another life".to_owned()));
    }

    let dropping = order.process_epoch.is_some();
    // Once records may be dropped, the last seen writes no longer prove that a store was rolled back. The checkpoints
    // written below take over that role.
    repairer.replica.last_seen_writes().clear();
    if dropping {
        recovery::keep(repairer, &order.checkpoints).await.map_err(|error| storage_error(&error))?;
    }

    let agreed = join_all(order.keys.into_iter().map(|key| step(repairer, key, dropping))).await;
    let agreed = agreed.into_iter().collect::<Result<Vec<bool>, ServeError>>()?;
    if dropping {
        repairer.meters.reaped.count(agreed.iter().filter(|dropped| **dropped).count());
    } else {
        // Flush before confirming, so that a crash cannot remove a record that all owners reported as present.
        repairer.replica.flush().await.map_err(|error| storage_error(&error))?;
    }

    // Advancing the checkpoint makes it detectable if the store is later restored from an earlier copy.
    let checkpoint = if dropping { Ok(repairer.replica.gate().own()) } else { recovery::advance(repairer).await };
    let checkpoint = checkpoint.map_err(|error| storage_error(&error))?;
    if process_epoch(repairer) != before {
        return Err(ServeError::Unavailable("the storage has begun another epoch".to_owned()));
    }
    Ok(ReapAnswer { process_epoch: before, agreed, checkpoint })
}

async fn step(base: &Base, key: DeadRecord, dropping: bool) -> Result<bool, ServeError> {
    let storage_key = base.places.storage_key_of(key.slot)?;
    let view = base.view();
    let tree = base.places.tree_of(&view, &storage_key);
    let Some(tree) = tree.filter(|_| key.seen.is_valid() && base.places.is_in_place(&storage_key)) else {
        return Ok(false);
    };

    let owners = Owners::of(&view, tree).read.to_vec();
    let owner = owners.contains(&base.id);
    let Some(after) = base.reap_after.filter(|_| !owner || keeps(base)) else { return Ok(false) };

    let digest = key.digest;
    let dead_ms = millis(after);
    let step = match (owner, dropping) {
        (true, true) => Step::Drop { digest, dead_ms },
        (true, false) => Step::Confirm { digest, dead_ms },
        (false, false) => Step::RememberDropped,
        (false, true) => return Ok(false),
    };
    base.replica.reap(Reap { storage_key, partition: tree.partition, owners, step, seen: key.seen }).await
}

/// Returns whether the store is healthy enough for reaping. It need not guarantee that flushed data is durable, and
/// Redis, which has its own sync policy, does not. A store that restarts with less data is detected and catches up.
pub(super) fn keeps(base: &Base) -> bool {
    matches!(base.replica.health(), Health::Ok | Health::Slow { .. })
}
