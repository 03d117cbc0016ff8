//! One reaping round, which confirms a batch of dead records with every member and then drops them on their owners.
//!
//! This module contains the protocol itself, and reaches the members only through [`Members`]. [`super::cluster`]
//! implements that trait over the network. The tests implement it with a model that interleaves events arbitrarily.

use std::collections::BTreeMap;

use futures_util::future::join_all;

use crate::common::limits;
use crate::model::types::NodeId;
use crate::wire::reap::{DeadRecord, ProcessEpoch, ReapAnswer};
use crate::wire::recovery::Checkpoint;

/// The members of a cluster, all of which must agree. An error before the drop phase aborts the round.
pub(crate) trait Members {
    /// Returns all members.
    fn all(&self) -> Vec<NodeId>;

    /// Returns the owners of a record.
    fn owners(&self, key: &DeadRecord) -> Vec<NodeId>;

    /// Checks that the confirmations collected in this round are still valid.
    fn counts(&self) -> Result<(), String>;

    /// Asks a member to confirm that it has exactly the given records where it is an owner, and nothing otherwise. If
    /// `process_epoch` is given, the member instead drops the records, provided that its epoch still matches. The
    /// response has one result per record.
    async fn order(
        &self,
        member: NodeId,
        process_epoch: Option<ProcessEpoch>,
        keys: &[DeadRecord],
        checkpoints: &[(NodeId, Checkpoint)],
    ) -> Result<ReapAnswer, String>;

    /// Waits until a member has finished the work that it had in flight.
    async fn drain(&self, member: NodeId) -> Result<(), String>;
}

/// The process epoch and store checkpoint with which each member confirmed.
type Agreements = BTreeMap<NodeId, (ProcessEpoch, Checkpoint)>;

/// Tries to drop the records. Returns the number of records that all members confirmed, and the number of replicas
/// dropped.
pub(crate) async fn propose(members: &impl Members, keys: Vec<DeadRecord>) -> Result<(usize, usize), String> {
    let mut agreements = Agreements::new();
    let keys = agreed(members, keys, &mut agreements).await?;
    if keys.is_empty() {
        return Ok((0, 0));
    }

    let drained = join_all(members.all().into_iter().map(|member| members.drain(member))).await;
    drained.into_iter().collect::<Result<Vec<()>, String>>()?;
    let keys = agreed(members, keys, &mut agreements).await?;
    members.counts()?;
    Ok((keys.len(), drop_all(members, &keys, &agreements).await))
}

/// Returns the records that every member confirms. Fails if a member's process epoch has changed during the round.
async fn agreed(
    members: &impl Members,
    keys: Vec<DeadRecord>,
    agreements: &mut Agreements,
) -> Result<Vec<DeadRecord>, String> {
    let everybody = members.all();
    let mut left = Vec::new();
    for keys in keys.chunks(limits::REAP_MESSAGE_KEYS_MAX) {
        let answers = join_all(everybody.iter().map(|member| members.order(*member, None, keys, &[]))).await;
        let mut all = vec![true; keys.len()];
        for (member, answer) in everybody.iter().zip(answers) {
            let answer = answer?;
            if agreements
                .insert(*member, (answer.process_epoch, answer.checkpoint))
                .is_some_and(|(process_epoch, _)| process_epoch != answer.process_epoch)
            {
                return Err(format!("{member} has begun another life"));
            }
            all.iter_mut().zip(answer.agreed).for_each(|(all, agreed)| *all &= agreed);
        }
        left.extend(keys.iter().zip(all).filter(|(_, agreed)| *agreed).map(|(key, _)| key.clone()));
    }
    Ok(left)
}

/// Tells the owners to drop the records. If an owner fails to, anti-entropy later restores the record on the others.
async fn drop_all(members: &impl Members, keys: &[DeadRecord], agreements: &Agreements) -> usize {
    let checkpoints: &Vec<(NodeId, Checkpoint)> =
        &agreements.iter().map(|(node, (_, checkpoint))| (*node, *checkpoint)).collect();
    let at_member = |member: NodeId, process_epoch: ProcessEpoch| async move {
        let owned: Vec<DeadRecord> = keys.iter().filter(|key| members.owners(key).contains(&member)).cloned().collect();
        let mut dropped = 0;
        for keys in owned.chunks(limits::REAP_MESSAGE_KEYS_MAX) {
            match members.order(member, Some(process_epoch), keys, checkpoints).await {
                Ok(answer) => dropped += answer.agreed.iter().filter(|dropped| **dropped).count(),
                Err(why) => tracing::debug!(%member, why, "an owner did not drop dead records; they come back from it"),
            }
        }
        dropped
    };

    join_all(agreements.iter().map(|(member, (process_epoch, _))| at_member(*member, *process_epoch)))
        .await
        .into_iter()
        .sum()
}
