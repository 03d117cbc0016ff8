//! Decides which writes may use the reserve of a full store.
//!
//! A storage engine recognizes a delete by its tombstone. It cannot recognize a command that removes a part of a value,
//! or the records through which an atomic namespace removes anything.

use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record;
use dynamomini_wire::error::ServeError;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::op::Op;
use crate::summary::RecordChange;
use crate::{Replica, storage_error};

/// The time for which the reserve stays open. It covers one batch, and the storing of its records.
const OPEN_TIME: Duration = Duration::from_secs(10);

/// The atomic namespaces whose sequencers have opened the reserve, each with the time at which it closes.
///
/// A sequencer does that only if no majority of the owners has space, and then admits only removals. An owner that is full
/// alone thus keeps its reserve.
#[derive(Debug, Default)]
pub(super) struct Reserve(Mutex<BTreeMap<Keyspace, Instant>>);

impl Reserve {
    /// Checks whether an operation that makes these changes may use the reserve.
    pub(super) fn admits(&self, op: &Op, changes: &[RecordChange]) -> bool {
        match op {
            // These operations update one system record, without which the node cannot take part in a removal.
            Op::Prepare(..) | Op::RaiseCeiling(..) => true,
            Op::Mint(..) | Op::Apply(..) | Op::Accept(..) => {
                !changes.is_empty() && changes.iter().all(|change| is_removal(change) || self.is_open(&change.key.key))
            }
            _ => false,
        }
    }

    fn is_open(&self, key: &[u8]) -> bool {
        let closes_at = record::keyspace_of(key).and_then(|keyspace| self.0.lock().get(keyspace).copied());
        // A backup must not take the space that a removal needs.
        closes_at.is_some_and(|at| Instant::now() < at) && record::internal_kind(key) != Some(InternalKey::BeforeImage)
    }
}

/// Checks whether a change shrinks a user's value, or makes it expire sooner. Consensus may have to store the result of
/// such a change once more, with the same timestamp.
fn is_removal(change: &RecordChange) -> bool {
    if record::internal_kind(&change.key.key).is_some() {
        return false;
    }
    let Some(before) = change.before.map(|info| info.lifetime) else { return false };
    let Some(after) = change.after.map(|info| info.lifetime) else { return false };
    (after.value_bytes, after.live_until) < (before.value_bytes, before.live_until) || after == before
}

impl Replica {
    /// Lets the records of an atomic namespace use the reserve for a while. Returns the bytes that the store has left for
    /// them.
    pub async fn open_reserve(&self, keyspace: &Keyspace) -> Result<u64, ServeError> {
        {
            let now = Instant::now();
            let mut open = self.reserve.0.lock();
            open.retain(|_, closes_at| now < *closes_at);
            open.insert(keyspace.clone(), now + OPEN_TIME);
        }
        self.engine.reserve_bytes().await.map_err(|error| storage_error(&error))
    }
}
