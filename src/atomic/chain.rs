//! The sequencer's side of a *chain*: bundles of the same connection that are in flight together.
//!
//! A bundle runs only if its predecessors have run completely. Otherwise it gets a reply without outcomes, and the
//! [outbox](super::outbox) sends its transactions again. The record of a predecessor's session shows whether it has.
//!
//! A bundle that changes nothing has no record, so that reads cost no write. The sequencer keeps its outcomes in memory,
//! and records them before a successor may write. A repetition of the bundle therefore cannot see that write.

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_wire::atomic::{Bundle, Outcome, Output, Predecessor};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::draft::{DraftState, UnrecordedBundle};
use crate::session_record::SessionRecord;

/// The size up to which outputs are kept only for the sake of a successor.
const KEPT_OUTPUT_BYTES_MAX: usize = 32 * 1024;
/// The number of sessions at which the table of arrivals starts again. That drops those of former processes.
const ARRIVALS_MAX: usize = 16 * 1024;

/// The latest followable bundle of each session that has joined the queue of a sequencer on this node.
///
/// The network may reorder the bundles of a chain. An early one waits here, because a rejection would break the chain.
#[derive(Default)]
pub(super) struct Arrivals {
    sequences: Mutex<BTreeMap<u64, u64>>,
    changed: Notify,
}

impl Arrivals {
    pub(super) fn insert(&self, session: u64, sequence: u64) {
        let mut sequences = self.sequences.lock();
        if sequences.len() >= ARRIVALS_MAX {
            sequences.clear();
        }
        let latest = sequences.entry(session).or_default();
        *latest = sequence.max(*latest);
        self.changed.notify_waiters();
    }

    pub(super) async fn wait_for(&self, predecessors: &[Predecessor]) {
        let has_arrived = |earlier: &Predecessor| {
            self.sequences.lock().get(&earlier.session).is_some_and(|latest| *latest >= earlier.sequence)
        };
        loop {
            let changed = self.changed.notified();
            if predecessors.iter().all(has_arrived) {
                return;
            }
            changed.await;
        }
    }
}

/// Checks whether a successor may run after a bundle with these outcomes, of which the first `recorded` are recorded anyway.
pub(super) fn can_be_followed(bundle: &Bundle, outcomes: &[Outcome], recorded: usize) -> bool {
    bundle.chain.is_followable
        && outcomes.len() == bundle.transactions.len()
        && !matches!(outcomes.last(), Some(Ok(Output::Withheld(_))))
        && outcomes[recorded..].iter().flatten().map(Output::size).sum::<usize>() <= KEPT_OUTPUT_BYTES_MAX
}

/// Checks whether the predecessors of a bundle have run completely. If the bundle may write, also records their outcomes,
/// provided that `has_space`. After a miss, the result is meaningless and nothing has changed.
pub(super) fn prepare_successor(draft: &mut DraftState, bundle: &Bundle, has_space: bool) -> bool {
    let misses = draft.batch.needs.count();
    let mut is_ready = true;
    let mut unrecorded = Vec::new();
    for earlier in &bundle.chain.after {
        match SessionRecord::load(draft, earlier.session) {
            Ok(Some(record)) if record.sequence >= earlier.sequence => {
                is_ready &= record.sequence == earlier.sequence && record.outcomes.len() == earlier.transactions;
            }
            Ok(_) if draft.unrecorded.get(earlier).is_some() => unrecorded.push(*earlier),
            // The repetition of the predecessor reports an unreadable record.
            _ => is_ready = false,
        }
    }
    if !is_ready || !bundle.may_write() {
        return is_ready;
    }

    let records = collect_records(draft, unrecorded);
    if draft.batch.needs.count() > misses || !has_space && !records.is_empty() {
        return false;
    }
    for (session, record) in records {
        coverage::reached(Branch::AtomicPredecessorRecorded);
        draft.unrecorded.remove(session);
        SessionRecord::store(draft, session, record);
    }
    true
}

/// Returns the missing records of these bundles and of their own predecessors, by session. This may count as a miss.
fn collect_records(draft: &mut DraftState, mut pending: Vec<Predecessor>) -> BTreeMap<u64, Bytes> {
    let mut records = BTreeMap::new();
    while let Some(earlier) = pending.pop() {
        // A bundle that has left the memory is recorded, or its sender has moved on.
        let Some(UnrecordedBundle { record, after, .. }) = draft.unrecorded.get(&earlier).cloned() else { continue };
        let stored = SessionRecord::load(draft, earlier.session);
        let is_missing = stored.is_ok_and(|stored| stored.is_none_or(|stored| stored.sequence < earlier.sequence));
        if is_missing && records.insert(earlier.session, record).is_none() {
            pending.extend(after);
        }
    }
    records
}
