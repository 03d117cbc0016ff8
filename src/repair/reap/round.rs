//! One round: the same dead records, asked about at every member, and dropped at their owners.
//!
//! This is the proof itself, and knows the members only as [`Members`]: those of the cluster are in [`super::cluster`],
//! those of a model, in which everything happens in any order, in the tests.

use std::collections::BTreeMap;

use futures_util::future::join_all;

use crate::limits;
use crate::types::NodeId;
use crate::wire::reap::{DeadRecord, ProcessEpoch, ReapAnswer};
use crate::wire::recovery::Checkpoint;

/// The members of a cluster, each of which has a say. An error says why there is no answer, which ends the round.
pub(crate) trait Members {
    /// All of them.
    fn all(&self) -> Vec<NodeId>;

    /// Who owns a record.
    fn owners(&self, key: &DeadRecord) -> Vec<NodeId>;

    /// Whether what was agreed on since the beginning still counts.
    fn counts(&self) -> Result<(), String>;

    /// Asks a member whether it has just these records, or nothing where it owns none; in a life that is given, has it
    /// drop them. One answer for each record.
    async fn order(
        &self,
        member: NodeId,
        process_epoch: Option<ProcessEpoch>,
        keys: &[DeadRecord],
        checkpoints: &[(NodeId, Checkpoint)],
    ) -> Result<ReapAnswer, String>;

    /// Waits until a member has ended what it had begun.
    async fn drain(&self, member: NodeId) -> Result<(), String>;
}

/// The lives in which all members agreed, and how far their storages had come.
type Agreements = BTreeMap<NodeId, (ProcessEpoch, Checkpoint)>;

/// Tries to drop these records. Returns on how many of them all agreed, and how many copies were dropped.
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

/// The records on which every member agrees, each in the life in which it did before.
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

/// Has the owners drop them. Where one does not, it still has the record, and the others get it back.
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
