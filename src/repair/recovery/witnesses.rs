//! Lets a member that returns from a long absence catch up while another owner is down.
//!
//! A *witness* is an owner whose store has every write that the member has helped to acknowledge. The member has lost
//! nothing else, so one witness for each tree is enough.
//!
//! The synchronization before the member is recorded as absent does not make an owner a witness, because the member can
//! reconnect to a node that has not adopted the entry yet. Each node therefore becomes a witness by synchronizing once
//! more after all others enforce the entry.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::pause;
use dynamomini_model::types::{Epoch, NodeId};
use dynamomini_placement::catalog::OutOfDate;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_storage::StoreError;
use dynamomini_wire::recovery::Checkpoint;
use dynamomini_wire::sync::TreeId;
use futures_util::future::join_all;
use rand::RngExt;

use crate::Repairer;
use crate::recovery::exchange::{MISSED_PURGE, exchange_checkpoint};
use crate::recovery::pairs::{co_owners, pairs};
use crate::sync::{Purpose, sync_pairs};

/// The number of passes over the trees that differ from those of another owner.
const SYNC_ATTEMPTS: u32 = 5;
/// The longest random delay between two passes, which keeps two owners from repeatedly colliding.
const SYNC_JITTER: Duration = Duration::from_millis(500);

/// The witnesses that this node has found while it was returning.
#[derive(Debug)]
pub(super) struct Witnesses {
    /// The epoch of this node's store at that time. A later loss may include writes that the witnesses lack.
    epoch: Epoch,
    members: Vec<NodeId>,
}

/// Checks whether a store's checkpoint for the member makes that store a witness of this absence.
fn is_witness_mark(mark: Option<Checkpoint>, entry: OutOfDate) -> bool {
    mark.is_some_and(|mark| mark.sequence == MISSED_PURGE && mark.start_id == entry.since)
}

/// Checks whether this node is a witness for the absent member.
pub async fn is_witness(repairer: &Repairer, entry: OutOfDate) -> Result<bool, StoreError> {
    Ok(is_witness_mark(repairer.replica.checkpoint_of(entry.member).await?, entry))
}

/// Fetches the records of the other owners, and then marks this node as a witness. All other members must already
/// reject the absent member, and must have finished the requests that they had admitted before.
pub async fn become_witness(repairer: &Arc<Repairer>, entry: OutOfDate) -> Result<(), String> {
    let replica = &repairer.replica;
    let epoch = replica.check_readable(ReadScope::All).map_err(|error| error.to_string())?;

    let mut pending = pairs(repairer);
    pending.retain(|(_, owner)| *owner != entry.member);
    for _ in 0..SYNC_ATTEMPTS {
        let synced = sync_pairs(repairer, Purpose::Repair, pending.clone(), |_, differs| differs).await;
        pending.retain(|pair| !synced.contains(pair));
        if pending.is_empty() {
            break;
        }
        let delay = repairer.env.rng("witness").random_range(Duration::ZERO..SYNC_JITTER);
        pause(delay).await;
    }
    if let Some((_, owner)) = pending.first() {
        return Err(format!("failed to compare the records with those of {}", repairer.view().name_of(*owner)));
    }

    let stored = async {
        replica.flush().await?;
        let guard = repairer.recovery.checkpoint_lock.lock().await;
        if repairer.views.catalog().out_of_date != Some(entry) {
            return Ok(());
        }
        let known = replica.checkpoint_of(entry.member).await?.unwrap_or_default();
        let mark = Checkpoint { start_id: entry.since, sequence: MISSED_PURGE, ..known };
        replica.write_checkpoints(epoch, &[(entry.member, mark)]).await?;
        drop(guard);
        replica.flush().await
    };
    stored.await.map_err(|error: StoreError| error.to_string())
}

/// Asks the members which of them are witnesses for this node. This must follow the discarding of its records.
pub async fn find_witnesses(repairer: &Repairer, entry: OutOfDate) -> Result<(), StoreError> {
    debug_assert!(entry.is_returning && entry.member == repairer.id);
    let epoch = repairer.replica.epoch();
    let connected: Vec<NodeId> = repairer.view().others().filter(|node| repairer.peer(*node).is_connected()).collect();
    let responses = join_all(connected.iter().map(|member| exchange_checkpoint(&repairer.peers, *member, None))).await;

    let mut members = Vec::new();
    for (member, seen) in connected.into_iter().zip(responses) {
        if is_witness_mark(seen.and_then(|seen| seen.checkpoint), entry) {
            members.push(member);
        }
    }
    repairer.replica.write_witnesses(epoch, &members).await?;
    *repairer.recovery.witnesses.lock() = Some(Witnesses { epoch, members });
    Ok(())
}

/// Loads the witnesses of a node that has restarted while it was catching up. If the store has lost anything else, the
/// witnesses may lack those writes, and are deleted instead.
pub(super) async fn reload(repairer: &Repairer, epoch: Epoch, has_lost_more: bool) -> Result<(), StoreError> {
    let members = repairer.replica.witnesses(epoch).await?;
    if members.is_empty() {
        return Ok(());
    }
    if has_lost_more {
        *repairer.recovery.witnesses.lock() = None;
        return repairer.replica.write_witnesses(epoch, &[]).await;
    }
    *repairer.recovery.witnesses.lock() = Some(Witnesses { epoch, members });
    Ok(())
}

/// Returns the owners that are down, and that share only such trees with this node as a witness serves.
pub(super) fn dispensable_owners(repairer: &Repairer, owned: &[TreeId]) -> Vec<NodeId> {
    let witnesses = repairer.recovery.witnesses.lock();
    let Some(witnesses) = witnesses.as_ref().filter(|witnesses| witnesses.epoch == repairer.replica.epoch()) else {
        return Vec::new();
    };

    let mut dispensable: Vec<NodeId> = repairer.view().others().collect();
    dispensable.retain(|member| {
        let peer = repairer.peer(*member);
        !peer.is_connected() || peer.is_storage_down()
    });
    for tree in owned {
        let owners = co_owners(repairer, *tree);
        let is_source =
            |owner: &NodeId| witnesses.members.contains(owner) && repairer.serves(*owner, ReadScope::Tree(*tree));
        if !owners.iter().any(is_source) {
            dispensable.retain(|member| !owners.contains(member));
        }
    }
    dispensable
}
