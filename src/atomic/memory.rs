//! The memory of a sequencer's batch, which is reserved from the node's headroom while it grows.
//!
//! A transaction that does not fit fails as a whole. A removal is the only way to make room, so a transaction that only
//! removes data may load and change as much as the fixed limits allow.
//!
//! A large reply outlives its batch. It is [charged](charge_outcome) to each node that holds it, and further transactions
//! with large replies wait while the undelivered replies take too much memory.

use std::sync::Arc;

use dynamomini_common::headroom::{Headroom, Reservation};
use dynamomini_coordinator::record_memory::RecordMemory;
use dynamomini_wire::atomic::{BundleReply, Entry, Outcome, Output};

use crate::limits;

/// A batch of this size needs no reservation.
const UNRESERVED_BYTES: usize = 1024 * 1024;
/// The memory that a removal can always use for its reply.
const REMOVAL_BYTES: usize = 4 * limits::VALUE_MAX;
/// The memory of a loaded or requested record beyond the size with which it counts towards the limits.
const RECORD_OVERHEAD: usize = 256;
/// The number of times that a change is in memory at once: in the draft, the register, a message and the log.
const COPIES_OF_CHANGE: usize = 4;

#[derive(Debug, Default)]
pub(super) struct BatchMemory {
    /// The most that the batch has needed so far. Without a reservation, memory is unlimited.
    reservation: Option<Reservation>,
    /// The memory of the records that were loaded because a transaction had missed them, and of the finished replies.
    required_bytes: usize,
    /// The memory of the records that were read ahead. It is never a reason to refuse a transaction.
    ahead_bytes: usize,
    /// Whether the current transaction has done more than remove data.
    is_refusable: bool,
    command: CommandMemory,
}

/// The memory that is freed when the current command ends.
#[derive(Debug, Default)]
struct CommandMemory {
    is_removal: bool,
    bytes: usize,
    copied_bytes: usize,
}

/// The draft's requests and changes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Held {
    pub(super) requested_records: usize,
    pub(super) changed_bytes: usize,
}

impl BatchMemory {
    pub(super) fn new(headroom: Arc<Headroom>) -> Self {
        Self { reservation: Some(Reservation::new(headroom)), ..Self::default() }
    }

    pub(super) fn begin_transaction(&mut self) {
        self.is_refusable = false;
        self.command = CommandMemory::default();
    }

    pub(super) fn begin_command(&mut self, is_removal: bool) {
        self.is_refusable |= !is_removal;
        self.command = CommandMemory { is_removal, ..CommandMemory::default() };
    }

    /// Counts a loaded record of this size. Returns whether the node has memory for it.
    pub(super) fn count_load(&mut self, bytes: usize, is_required: bool) -> bool {
        let total = if is_required { &mut self.required_bytes } else { &mut self.ahead_bytes };
        *total += bytes + RECORD_OVERHEAD;
        self.grow_to(Held::default(), self.ahead_bytes)
    }

    /// Counts the reply to a finished bundle. Returns whether the node has memory for it, and for its record in `held`.
    pub(super) fn count_reply(&mut self, held: Held, bytes: usize) -> bool {
        self.required_bytes += bytes;
        self.grow_to(held, 0)
    }

    /// Checks whether the current transaction may keep its changes, or load the records that it has requested.
    pub(super) fn admit_transaction(&mut self, held: Held) -> bool {
        self.grow_to(held, 0) || !self.is_refusable
    }

    /// Reserves further memory for the current command.
    pub(super) fn reserve_for_command(&mut self, held: Held, bytes: usize) -> bool {
        self.command.bytes = self.command.bytes.saturating_add(bytes);
        self.grow_to(held, self.command.bytes) || self.command.is_removal && self.command.bytes <= REMOVAL_BYTES
    }

    /// Counts a copy of a member. Returns false if the command has copied more than it can have read, as `SRANDMEMBER` and
    /// `HMGET` can by repeating a member.
    pub(super) fn count_copy(&mut self, bytes: usize) -> bool {
        self.command.copied_bytes += bytes;
        self.command.copied_bytes <= limits::ATOMIC_LOADED_BYTES_MAX
    }

    fn grow_to(&mut self, held: Held, further_bytes: usize) -> bool {
        let held_bytes = held.requested_records * RECORD_OVERHEAD + held.changed_bytes * COPIES_OF_CHANGE;
        let bytes = (self.required_bytes + held_bytes).saturating_add(further_bytes);
        bytes <= UNRESERVED_BYTES || self.reservation.as_mut().is_none_or(|reservation| reservation.grow_to(bytes))
    }
}

/// Charges a large output for as long as its bytes exist.
pub(super) fn charge_outcome(memory: &RecordMemory, outcome: &mut Outcome) {
    if let Ok(Output::Reply(value) | Output::Entry(Entry { value: Some(value), .. })) = outcome
        && value.len() > limits::LANE_FRAME_MAX
    {
        value.0 = memory.hold_reply(std::mem::take(&mut value.0));
    }
}

/// Like [`charge_outcome`], for all outputs of a reply.
pub(super) fn charge_reply(memory: &RecordMemory, mut reply: BundleReply) -> BundleReply {
    match &mut reply {
        BundleReply::Done(outcomes) => {
            for outcome in outcomes {
                charge_outcome(memory, outcome);
            }
        }
        BundleReply::Ended(waits) => {
            for outcome in waits.iter_mut().filter_map(|wait| wait.outcome.as_mut()) {
                charge_outcome(memory, outcome);
            }
        }
        BundleReply::Waiting | BundleReply::Leased(_) | BundleReply::Accepted | BundleReply::Unknown => {}
    }
    reply
}
