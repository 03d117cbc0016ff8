//! What a batch of writes finds in the storage: records read, checked and decoded.

use bytes::Bytes;

use crate::hash::ClusterHash;
use crate::record::{self, RecordError};
use crate::replica::hint_record;
use crate::replica::op::Op;
use crate::store::{Held, Slot};
use crate::types::{Bucket, NodeId};
use crate::version::Siblings;

/// What was stored at a place before a batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Before {
    #[default]
    Nothing,
    /// A record with this digest.
    Digest(u64),
    /// Something that cannot be read.
    Unreadable,
}

/// What is stored at a place, decoded once.
pub(crate) struct Stored {
    /// The record as it is there, if anything is.
    pub(crate) bytes: Option<Bytes>,
    /// The decoded record; `None` for hints and where nothing is.
    pub(crate) state: Option<Result<Siblings, RecordError>>,
}

/// The places a batch of this node has to read.
pub(crate) fn slots(ops: &[Op], node: NodeId) -> Vec<Slot> {
    let mut slots = Vec::with_capacity(ops.iter().map(Op::slots).sum());
    for op in ops {
        let slot = match op {
            Op::Mint(..) | Op::Apply(..) | Op::Hint(..) => {
                for (slot, hints) in op.kept() {
                    slots.extend_from_slice(hints);
                    slots.extend((!hint_record::is_all(slot)).then(|| slot.clone()));
                }
                continue;
            }
            Op::Forget(forget, _) => &forget.slot,
            Op::Reap(reap, _) => {
                slots.push(reap.frontier(node));
                slots.extend(reap.owners.iter().map(|owner| hint_record::slot(*owner, &reap.slot)));
                &reap.slot
            }
            Op::RemoveHint(done, _) => {
                let owners = done.drop_with.iter().flatten().chain([&done.target]);
                slots.extend(owners.flat_map(|owner| hint_record::either(*owner, &done.slot)));
                &done.slot
            }
        };

        if !hint_record::is_all(slot) {
            slots.push(slot.clone());
        }
    }

    slots.sort_unstable();
    slots.dedup();
    slots
}

/// Decodes what was read. What this node has checked and kept in memory since is not hashed again, which is most of the work.
pub(crate) fn decode(hash: &ClusterHash, slots: &[Slot], stored: Vec<impl Into<Held>>) -> Vec<Stored> {
    let decode = |(slot, held): (&Slot, Held)| {
        let record = held.value.as_ref().filter(|_| slot.bucket != Bucket::SYSTEM);
        let state = record.map(|record| decode_one(hash, &slot.key, record, held.is_checked));
        Stored { bytes: held.value, state }
    };
    slots.iter().zip(stored.into_iter().map(Into::into)).map(decode).collect()
}

/// The same for one record.
pub(crate) fn decode_one(
    hash: &ClusterHash,
    key: &[u8],
    record: &Bytes,
    is_checked: bool,
) -> Result<Siblings, RecordError> {
    if is_checked { record::decode_checked(record) } else { record::decode(hash, key, record) }
}

/// How many of the stored records cannot be read. Overwriting one forgets what this node named in it, so the caller
/// must renew the epoch first.
pub(crate) fn damaged(stored: &[Stored]) -> usize {
    let damaged = |stored: &&Stored| matches!(stored.state, Some(Err(RecordError::Damaged | RecordError::Malformed)));
    stored.iter().filter(damaged).count()
}
