//! Memory accounting for one connection: unparsed input, in-flight commands, unsent replies, and the state that it keeps
//! between commands, such as a transaction, watched keys and names.
//!
//! A client may request many large values without reading any replies. The node therefore checks each value after
//! reading it from the store, and discards the value if it does not fit in the connection's budget. The key is read
//! again once all earlier commands have been answered and the output buffer has free space. That second read is subject
//! only to the server's memory limit, not to the connection's.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_commands::reply::CommandError;
use dynamomini_common::env::millis;
use tokio::sync::Notify;

use crate::limits;
use crate::server::Server;

/// Allocations up to this size are not counted.
const UNCOUNTED_MAX: usize = 4 * 1024;

/// The memory that one connection holds. It also counts towards the total of the server.
#[derive(Debug)]
pub(super) struct MemoryBudget {
    server: Arc<Server>,
    /// The size of the in-flight commands, the replies and the reservations.
    buffered_bytes: AtomicUsize,
    /// The size of the unparsed input. It counts towards the server's total but not towards the connection's budget.
    /// Input is freed only by running the commands in it, and those commands could not start if the input had used up
    /// the connection's budget.
    input_bytes: AtomicUsize,
    /// The size of the output, which is part of `buffered_bytes`.
    output_bytes: AtomicUsize,
    /// This connection's part of the server's overdraft.
    overdraft_bytes: AtomicUsize,
    /// The sequence number of the next command to be answered.
    next_sequence: AtomicU64,
    advanced: Notify,
    /// The sequence number of the first command that has started with the client's current grants.
    first_authorized: AtomicU64,
    /// The time for which a scan may run, which is unlimited while the client is known to be connected.
    scan_time_max_ms: AtomicU64,
}

impl MemoryBudget {
    pub(super) fn new(server: &Arc<Server>) -> Arc<Self> {
        Arc::new(Self {
            server: server.clone(),
            buffered_bytes: AtomicUsize::new(0),
            input_bytes: AtomicUsize::new(0),
            output_bytes: AtomicUsize::new(0),
            overdraft_bytes: AtomicUsize::new(0),
            next_sequence: AtomicU64::new(0),
            advanced: Notify::new(),
            first_authorized: AtomicU64::new(0),
            scan_time_max_ms: AtomicU64::new(u64::MAX),
        })
    }

    /// Returns whether `bytes` more fit within the limits of both the connection and the server.
    pub(super) fn fits(&self, bytes: usize) -> bool {
        bytes <= UNCOUNTED_MAX
            || self.buffered_bytes.load(Ordering::Relaxed).saturating_add(bytes) <= limits::REDIS_CONNECTION_BYTES
                && self.fits_server(bytes)
    }

    /// Returns whether `bytes` more fit within the limit of the server and the node's memory limit.
    pub(super) fn fits_server(&self, bytes: usize) -> bool {
        let total = self.server.buffered_bytes.load(Ordering::Relaxed).saturating_add(bytes);
        total <= limits::REDIS_BUFFERS_MAX && self.server.local.headroom().fits(bytes, total)
    }

    /// Records the sizes of the connection's input and output. Returns `false` if the input has grown beyond a limit.
    pub(super) fn set_buffers(&self, input: usize, output: usize) -> bool {
        let old_output = self.output_bytes.load(Ordering::Relaxed);
        if output != old_output {
            self.output_bytes.store(output, Ordering::Relaxed);
            self.remove(old_output);
            self.charge(output, output.saturating_sub(old_output));
        }
        if self.has_overdraft() {
            let buffered = self.buffered_bytes.load(Ordering::Relaxed);
            let repaid = self.overdraft_bytes.fetch_min(buffered, Ordering::Relaxed).saturating_sub(buffered);
            self.server.overdraft_bytes.fetch_sub(repaid, Ordering::Relaxed);
        }

        let old_input = self.input_bytes.load(Ordering::Relaxed);
        if input != old_input {
            self.input_bytes.store(input, Ordering::Relaxed);
            self.server.buffered_bytes.fetch_sub(old_input, Ordering::Relaxed);
            self.server.buffered_bytes.fetch_add(input, Ordering::Relaxed);
        }
        let Some(growth @ 1..) = input.checked_sub(old_input) else { return true };
        let (headroom, total) = (self.server.local.headroom(), self.server.buffered_bytes.load(Ordering::Relaxed));
        let fits = total <= limits::REDIS_BUFFERS_MAX && headroom.fits(growth, total);
        headroom.take(growth, total);
        fits
    }

    /// Charges an allocation to the budget.
    pub(super) fn add(&self, bytes: usize) {
        self.charge(bytes, bytes);
    }

    /// Charges a buffer of `bytes`, of which `new_bytes` have just been allocated.
    fn charge(&self, bytes: usize, new_bytes: usize) {
        if bytes > UNCOUNTED_MAX {
            self.buffered_bytes.fetch_add(bytes, Ordering::Relaxed);
            let before = self.server.buffered_bytes.fetch_add(bytes, Ordering::Relaxed);
            self.server.local.headroom().take(new_bytes, before + bytes);
        }
    }

    /// Releases an allocation. `bytes` must equal the amount passed to `add`.
    pub(super) fn remove(&self, bytes: usize) {
        if bytes > UNCOUNTED_MAX {
            self.buffered_bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.server.buffered_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// Returns an empty reservation.
    pub(super) fn reservation(self: &Arc<Self>) -> Reservation {
        Reservation { budget: self.clone(), bytes: 0 }
    }

    /// Copies an argument that outlives its command. The copy is charged until its last reference is dropped, and does
    /// not keep the input buffer alive.
    pub(super) fn retain(self: &Arc<Self>, arg: &[u8]) -> Result<Bytes, CommandError> {
        let mut memory = self.reservation();
        memory.set(arg.len())?;
        Ok(memory.attach_to(Bytes::copy_from_slice(arg)))
    }

    /// Checks whether the node has enough free memory for an idle connection to keep an empty buffer of `bytes`.
    pub(super) fn may_keep_spare(&self, bytes: usize) -> bool {
        bytes <= UNCOUNTED_MAX || self.server.local.headroom().fits(bytes, usize::MAX)
    }

    /// Records that the command with this sequence number is the next to be answered.
    pub(super) fn advance_to(&self, sequence: u64) {
        if self.next_sequence.swap(sequence, Ordering::Relaxed) != sequence {
            self.advanced.notify_waiters();
        }
    }

    /// Waits until all commands before the given one have been answered.
    pub(super) async fn wait_for_turn(&self, sequence: u64) {
        loop {
            let advanced = self.advanced.notified();
            if self.next_sequence.load(Ordering::Relaxed) >= sequence {
                return;
            }
            advanced.await;
        }
    }

    /// Records that the commands before this one have started with grants that no longer apply.
    pub(super) fn revoke_turns_before(&self, sequence: u64) {
        self.first_authorized.store(sequence, Ordering::Relaxed);
    }

    /// Checks whether a command that has waited for its turn must not use the store any more.
    pub(super) fn is_turn_revoked(&self, sequence: u64) -> bool {
        sequence < self.first_authorized.load(Ordering::Relaxed)
    }

    /// Makes the connection's scans stop once they have run for `time`, because nobody may read their replies.
    pub(super) fn limit_scans_to(&self, time: Duration) {
        self.scan_time_max_ms.fetch_min(millis(time), Ordering::Relaxed);
    }

    /// Checks that a scan which has run for `elapsed` may read another page.
    pub(super) fn check_scan_time(&self, elapsed: Duration) -> Result<(), CommandError> {
        if millis(elapsed) < self.scan_time_max_ms.load(Ordering::Relaxed) {
            return Ok(());
        }
        // The error is not transient, because that would reject the writes which the client has sent after the scan.
        Err(CommandError::from_static("ERR the scan was stopped, because the connection is closing"))
    }

    /// Checks that `bytes` more fit within the server's limit. The connection's limit is ignored, so use this only for
    /// a value that can be sent immediately.
    pub(super) fn check_server_limit(&self, bytes: usize) -> Result<(), CommandError> {
        if bytes <= UNCOUNTED_MAX || self.fits_server(bytes) { Ok(()) } else { Err(server_limit_reached()) }
    }

    /// Checks that a reply of `bytes` fits within the node's memory limit, whatever the fixed limits allow.
    pub(super) fn check_memory_limit(&self, bytes: usize) -> Result<(), CommandError> {
        let total = || self.server.buffered_bytes.load(Ordering::Relaxed).saturating_add(bytes);
        if bytes <= UNCOUNTED_MAX || self.server.local.headroom().fits(bytes, total()) {
            return Ok(());
        }
        Err(CommandError::unavailable(format!("a reply of {bytes} bytes would exceed this node's memory limit")))
    }

    /// Checks that the node can hold the reply to a command that has taken effect.
    ///
    /// The reply may be the only copy of a value that the command has removed. If it does not fit within the node's
    /// memory limit, it is therefore charged to an overdraft, and is discarded only if that is used up too.
    pub(super) fn admit_write_reply(&self, bytes: usize) -> Result<(), CommandError> {
        if bytes <= limits::REDIS_FLUSH_BYTES || self.check_memory_limit(bytes).is_ok() {
            return Ok(());
        }
        let limit = limits::REDIS_OVERDRAFT_MAX;
        let add = |others| (others < limit).then_some(others + bytes);
        if self.server.overdraft_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_err() {
            return Err(CommandError::uncertain(format!(
                "the command was executed, but its reply of {bytes} bytes was discarded: this node has reached its \
                 memory limit, and holds {limit} further bytes of replies that its clients have not read"
            )));
        }
        self.overdraft_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Checks whether the connection holds replies beyond the node's memory limit.
    pub(super) fn has_overdraft(&self) -> bool {
        self.overdraft_bytes.load(Ordering::Relaxed) > 0
    }
}

fn server_limit_reached() -> CommandError {
    let limit = limits::REDIS_BUFFERS_MAX;
    CommandError::unavailable(format!(
        "this node has reached its memory limit, or its limit of {limit} buffered bytes for Redis clients"
    ))
}

struct ChargedBytes {
    bytes: Bytes,
    _memory: Reservation,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Memory that a command holds in addition to its arguments, or leaves behind. Dropping the reservation releases it.
#[derive(Debug)]
pub(super) struct Reservation {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl Reservation {
    /// Changes the size of the reservation. Fails if its growth does not fit within the server's limit.
    pub(super) fn set(&mut self, bytes: usize) -> Result<(), CommandError> {
        let growth = bytes.saturating_sub(self.bytes);
        // The exemption of small allocations depends on the whole size, or many small steps would never be checked.
        if growth > 0 && bytes > UNCOUNTED_MAX && !self.budget.fits_server(growth) {
            return Err(server_limit_reached());
        }
        self.budget.remove(self.bytes);
        self.budget.charge(bytes, growth);
        self.bytes = bytes;
        Ok(())
    }

    /// Returns the same bytes, which hold the reservation until their last reference is dropped.
    pub(super) fn attach_to(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ChargedBytes { bytes, _memory: self })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.remove(self.bytes);
    }
}

impl Drop for MemoryBudget {
    fn drop(&mut self) {
        let bytes = *self.buffered_bytes.get_mut() + *self.input_bytes.get_mut();
        self.server.buffered_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.server.overdraft_bytes.fetch_sub(*self.overdraft_bytes.get_mut(), Ordering::Relaxed);
    }
}
