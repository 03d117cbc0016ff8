//! What a batch of writes finds in the storage: records read, checked and decoded.

use bytes::Bytes;

use crate::model::hash::ClusterHash;
use crate::model::record::{self, RecordError};
use crate::model::types::Bucket;
use crate::model::version::{Dot, Siblings, Version};
use crate::replication::replica::hint_record;
use crate::replication::replica::op::{Cleanup, Op};
use crate::storage::{Held, StorageKey};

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
    /// Whether the record was not read, and both are of its header alone: all of its values seem empty.
    pub(crate) is_header: bool,
}

/// The records of a batch that are known by their headers alone, with their versions. A batch that replaces all of
/// these, as most do, has no use for their values.
pub(crate) struct Unread(Vec<(StorageKey, Vec<Dot>)>);

impl Unread {
    /// Whether a batch may be decided by headers. It must be possible to decide it once more, so nothing may be
    /// remembered of the first time.
    pub(crate) fn is_allowed(ops: &[Op]) -> bool {
        ops.iter().all(|op| matches!(op, Op::Mint(..) | Op::Apply(..) | Op::Accept(..) | Op::Purge(..) | Op::Strip(..)))
    }

    pub(crate) fn among(storage_keys: &[StorageKey], stored: &[Stored]) -> Self {
        let dots = |stored: &Stored| {
            stored.state.iter().flatten().flat_map(Siblings::versions).map(|version| version.dot).collect()
        };
        let headers = storage_keys.iter().zip(stored).filter(|(_, stored)| stored.is_header);
        Self(headers.map(|(storage_key, stored)| (storage_key.clone(), dots(stored))).collect())
    }

    /// Returns the keys whose values are needed after all. `versions` returns the versions that the batch stores for a
    /// key, or `None` if the batch leaves the record as it is.
    pub(crate) fn needed<'a>(self, versions: impl Fn(&StorageKey) -> Option<&'a [Version]>) -> Vec<StorageKey> {
        let stays = |(storage_key, dots): &(StorageKey, Vec<Dot>)| {
            let keeps_value = |version: &Version| version.value.is_some() && dots.contains(&version.dot);
            versions(storage_key).is_none_or(|versions| versions.iter().any(keeps_value))
        };
        self.0.into_iter().filter(stays).map(|(storage_key, _)| storage_key).collect()
    }
}

/// The places a batch of this node has to read.
pub(crate) fn storage_keys(ops: &[Op]) -> Vec<StorageKey> {
    let mut storage_keys = Vec::with_capacity(ops.iter().map(Op::storage_keys).sum());
    for op in ops {
        let storage_key = match op {
            Op::Mint(..) | Op::Apply(..) | Op::Accept(..) | Op::Hint(..) => {
                for (storage_key, hints) in op.kept() {
                    storage_keys.extend_from_slice(hints);
                    storage_keys.extend((!hint_record::is_all(storage_key)).then(|| storage_key.clone()));
                }
                continue;
            }
            Op::CoverBallot(..) => continue,
            Op::Prepare(storage_key, ..) => storage_key,
            Op::Forget(forget, _) => &forget.storage_key,
            Op::Cleanup(Cleanup { storage_key, hint_targets, .. }, _) => {
                storage_keys.extend(hint_targets.iter().map(|target| hint_record::storage_key(*target, storage_key)));
                storage_key
            }
            Op::Purge(purge, _) => {
                storage_keys.extend(purge.records.iter().map(|(storage_key, _)| storage_key.clone()));
                &purge.frontier
            }
            Op::Strip(keys, ..) => {
                storage_keys.extend_from_slice(keys);
                continue;
            }
            Op::RemoveHint(done, _) => {
                let owners = done.drop_with.iter().flatten().chain([&done.target]);
                storage_keys.extend(owners.flat_map(|owner| hint_record::either(*owner, &done.storage_key)));
                &done.storage_key
            }
        };

        if !hint_record::is_all(storage_key) {
            storage_keys.push(storage_key.clone());
        }
    }

    storage_keys.sort_unstable();
    storage_keys.dedup();
    storage_keys
}

/// Decodes what was read. What this node has checked and kept in memory since is not hashed again, which is most of the
/// work.
pub(crate) fn decode(hash: &ClusterHash, storage_keys: &[StorageKey], stored: Vec<impl Into<Held>>) -> Vec<Stored> {
    let decode = |(storage_key, held): (&StorageKey, Held)| {
        let record = held.value.as_ref().filter(|_| storage_key.bucket != Bucket::SYSTEM);
        let state = record.map(|record| match held.is_header {
            true => record::decode_header(record),
            false => decode_one(hash, &storage_key.key, record, held.is_checked),
        });
        Stored { bytes: held.value, state, is_header: held.is_header }
    };
    storage_keys.iter().zip(stored.into_iter().map(Into::into)).map(decode).collect()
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
    let damaged = |stored: &&Stored| matches!(stored.state, Some(Err(RecordError::Corrupt | RecordError::Malformed)));
    stored.iter().filter(damaged).count()
}
