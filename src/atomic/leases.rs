//! The transactions of restores and imports. This performs no I/O, and the caller undoes a transaction that fails.
//!
//! Each step checks its lease in the transaction that writes its records. A lease ends by a change of the register, so a
//! clock decides only when a stalled import fails, and never whether its pages are safe.
//!
//! An import writes the pages of one collection in order, and then its header. Its lease expires ten minutes after the
//! last request.
//!
//! A restore ends all other loads, and its lease never expires. While it exists, the sequencer rejects clients and
//! applies no quota. The restore locks the namespace, clears it, writes the pages, writes the headers of the complete
//! collections, and unlocks it. Repeating or abandoning it takes it over under a new lease. It is not throttled, and
//! keeps the keys and page numbers of large collections in memory.
//!
//! No page that a lease covers is freed, and every step is idempotent.

use dynamomini_collections::{Header, Root};
use dynamomini_common::env::millis;
use dynamomini_common::knobs::Knob;
use dynamomini_model::internal_key;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_wire::atomic::{Outcome, Output, RegisterHeader, check_key};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::LiveValue;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::load::{Lease, LeaseState, LoadRecord, LoadStep, Restore, RestoreStage};

use crate::draft::DraftState;
use crate::limits;

/// Ends the snapshots and leases whose holders have been silent for too long.
pub(super) fn expire(header: &mut RegisterHeader, now_ms: u64) {
    header.snapshots.retain(|snapshot| now_ms < snapshot.until_ms);
    header.leases.retain(|lease| {
        matches!(lease.state, LeaseState::Restoring(_) | LeaseState::Flushing)
            || now_ms.saturating_sub(lease.active_ms) < millis(Knob::LeaseTime.time(limits::ATOMIC_LOAD_LEASE))
    });
}

/// Checks whether the pages of a collection must be kept even if nothing refers to them.
pub(super) fn protects(header: &RegisterHeader, id: u64) -> bool {
    let is_writer = |lease: &Lease| match lease.state {
        LeaseState::Restoring(_) => true,
        LeaseState::Importing { collection, .. } => collection == id,
        LeaseState::Acquired | LeaseState::Committed | LeaseState::Flushing => false,
    };
    header.leases.iter().any(is_writer)
}

/// Rejects a backup or an import during a restore, with an error that is not retried.
pub(super) fn check_unlocked(header: &RegisterHeader) -> Result<(), ServeError> {
    match header.restore() {
        Some(_) => Err(invalid("a restore of the namespace has not finished; see `dynamomini doctor`")),
        None => Ok(()),
    }
}

/// Returns the error for a restore that writes to an atomic namespace as if it were an ordinary one.
pub fn missing_lease() -> ServeError {
    invalid("the namespace is atomic or is becoming atomic; repeat the restore once it has been converted")
}

/// Creates a lease. This has no effect on clients, so a delayed duplicate of the request is harmless.
pub(super) fn acquire(draft: &mut DraftState) -> Outcome {
    if draft.batch.header.leases.len() >= limits::ATOMIC_LEASES_MAX {
        let text = format!("the namespace is at its limit of {} concurrent imports", limits::ATOMIC_LEASES_MAX);
        return Err(ServeError::Limit(text.into()));
    }
    let number = draft.batch.next_number();
    draft.batch.header.leases.push(Lease { number, active_ms: draft.batch.now_ms, state: LeaseState::Acquired });
    Ok(Output::Number(number))
}

/// Takes a step under a lease.
pub(super) fn step(draft: &mut DraftState, number: u64, step: &LoadStep) -> Result<(), ServeError> {
    use LeaseState::{Acquired, Committed, Importing, Restoring};
    use RestoreStage::{Clearing, Locked, Writing};

    let state = match renew(draft, number) {
        Err(_) if *step == LoadStep::Release => return Ok(()),
        lease => lease?.state.clone(),
    };
    let unfinished = draft.batch.header.restore().map(|(_, restore)| restore.clone());
    let next = match (step, state) {
        (LoadStep::BeginImport(collection), Acquired) => {
            check_unlocked(&draft.batch.header)?;
            if draft.entry(&InternalKey::Root.key(&[*collection])).value.is_some() {
                return Err(invalid("another collection has the same ID; repeat the import"));
            }
            Importing { collection: *collection, next_page: 0 }
        }
        (LoadStep::BeginRestore { prefix, replace }, Acquired) => {
            let stage = match unfinished.filter(|earlier| earlier.stage != Locked) {
                // The keys are the remains of an earlier attempt, and no client has written since.
                Some(earlier) if earlier.prefix == *prefix => Clearing,
                Some(_) => return Err(invalid("a restore with another prefix is unfinished; repeat or abandon it")),
                None if !replace && draft.has_keys(&prefix.0) => {
                    return Err(invalid("the atomic namespace is not empty; pass --replace to discard its keys"));
                }
                None => Locked,
            };
            end_other_loads(draft, number);
            Restoring(Restore { prefix: prefix.clone(), stage })
        }
        (LoadStep::BeginAbandon, Acquired) => {
            let earlier = unfinished.ok_or_else(|| invalid("the namespace has no unfinished restore"))?;
            end_other_loads(draft, number);
            if earlier.stage == Locked { Committed } else { Restoring(Restore { stage: Clearing, ..earlier }) }
        }

        (LoadStep::Write(records), Importing { collection, mut next_page }) => {
            for record in records {
                match internal_key::page_address(&record.key) {
                    _ if record.value.is_none() || record.expires_at.is_some() => return Err(out_of_order()),
                    Some((id, page)) if id == collection && page <= next_page => next_page = next_page.max(page + 1),
                    None if record.key.0 == InternalKey::Root.key(&[collection]) => {}
                    _ => return Err(out_of_order()),
                }
                write(draft, record);
            }
            Importing { collection, next_page }
        }
        (LoadStep::Write(records), Restoring(restore @ Restore { stage: Writing, .. })) => {
            for record in records {
                if !record.key.starts_with(&restore.prefix) {
                    return Err(invalid("a key does not have the prefix of the restore"));
                }
                write(draft, record);
            }
            Restoring(restore)
        }

        (LoadStep::CommitImport(record), Importing { collection, next_page }) => {
            debug_assert!(unfinished.is_none(), "a restore ends all imports");
            check_key(&record.key)?;
            let header = record.value.as_ref().and_then(|value| Header::decode(value));
            let root = draft.entry(&InternalKey::Root.key(&[collection])).value.and_then(|page| Root::decode(&page));
            let is_complete = header.is_some_and(|header| header.id == collection)
                && root.is_some_and(|root| root.owner == record.key.0 && root.next_page == next_page);
            if !is_complete {
                return Err(invalid("the imported collection is incomplete"));
            }
            write(draft, record);
            Committed
        }
        (LoadStep::CommitRestore, Restoring(Restore { stage: Writing, .. })) => Committed,

        // The namespace has neither its previous data nor the backup's, so it stays locked.
        (LoadStep::Release, state @ Restoring(Restore { stage: Clearing | Writing, .. })) => state,
        (LoadStep::Release, state) => {
            if let Importing { collection, .. } = state {
                draft.batch.orphans.insert(InternalKey::Root.key(&[collection]));
            }
            draft.batch.header.leases.retain(|lease| lease.number != number);
            return Ok(());
        }

        // These steps are duplicates.
        (LoadStep::BeginImport(_) | LoadStep::BeginRestore { .. } | LoadStep::BeginAbandon, state)
        | (LoadStep::CommitImport(_) | LoadStep::CommitRestore, state @ Committed) => state,
        (LoadStep::Write(_) | LoadStep::CommitImport(_) | LoadStep::CommitRestore, _) => return Err(out_of_order()),
    };
    renew(draft, number)?.state = next;
    debug_assert!(draft.batch.header.leases.iter().filter(|lease| matches!(lease.state, Restoring(_))).count() <= 1);
    Ok(())
}

/// Prepares a scan for the records that a restore replaces. Returns their prefix, unless all of them have been deleted.
pub(super) fn start_clearing(draft: &mut DraftState, number: u64) -> Outcome {
    draft.require_flush();
    match &mut renew(draft, number)?.state {
        LeaseState::Restoring(Restore { stage: RestoreStage::Writing, .. }) | LeaseState::Committed => Ok(Output::Done),
        LeaseState::Restoring(restore) => {
            restore.stage = RestoreStage::Clearing;
            Ok(Output::Reply(restore.prefix.clone()))
        }
        LeaseState::Acquired | LeaseState::Importing { .. } | LeaseState::Flushing => Err(out_of_order()),
    }
}

/// Deletes records that a restore replaces. In a later stage, the request is a duplicate and deletes nothing.
pub(super) fn clear(draft: &mut DraftState, number: u64, keys: &[Blob], is_last: bool) -> Outcome {
    if let LeaseState::Restoring(restore) = &mut renew(draft, number)?.state
        && restore.stage == RestoreStage::Clearing
    {
        if is_last {
            restore.stage = RestoreStage::Writing;
        }
        for key in keys {
            draft.put(key.0.clone(), None, None);
        }
    }
    Ok(Output::Done)
}

/// Extends a lease and returns it. Fails if the lease has ended.
fn renew(draft: &mut DraftState, number: u64) -> Result<&mut Lease, ServeError> {
    let is_held = |lease: &&mut Lease| lease.number == number && lease.state != LeaseState::Flushing;
    let Some(lease) = draft.batch.header.leases.iter_mut().find(is_held) else {
        return Err(invalid(
            "the lease has ended, because a restore of the namespace was started or abandoned, or because this \
             command has paused for too long",
        ));
    };
    lease.active_ms = draft.batch.now_ms;
    Ok(lease)
}

fn end_other_loads(draft: &mut DraftState, number: u64) {
    let is_kept =
        |lease: &Lease| lease.number == number || matches!(lease.state, LeaseState::Committed | LeaseState::Flushing);
    draft.batch.header.leases.retain(is_kept);
}

fn write(draft: &mut DraftState, record: &LoadRecord) {
    let value = record.value.as_ref().map(|value| LiveValue { value: value.0.clone(), expires_at: record.expires_at });
    draft.put(record.key.0.clone(), value, None);
}

fn out_of_order() -> ServeError {
    invalid("the request does not match the state of its lease")
}

fn invalid(text: &str) -> ServeError {
    ServeError::Invalid(text.to_owned())
}
