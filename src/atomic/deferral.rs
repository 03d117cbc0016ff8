//! Lets other clients pass while the changes of a large bundle cross a slow link.
//!
//! If staging waits for a link and other bundles are waiting, the sequencer discards the batch and *defers* its large bundles.
//! The transfer continues. When it has ended, those bundles run again on the current state, and the owners derive the new
//! staged record from the one that they have. Only the values that have changed in between are sent again.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_wire::error::ServeError;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use crate::batch::BatchRunner;
use crate::limits;
use crate::register::Entries;
use crate::request::Request;
use crate::staging::StagedRecord;
use crate::storage::Storage;

/// The time for which an unused staged record is kept, in case its client repeats the write.
const KEEP_TIME: Duration = Duration::from_secs(10);
/// A transfer that a link can carry in less time is not the cause of a delay.
const TRANSFER_TIME_MIN: Duration = Duration::from_millis(50);

/// A batch that has run, and whose changes must be staged.
pub(super) struct LargeBatch<'a> {
    pub(super) storage: &'a Storage,
    pub(super) changes: &'a Entries,
    pub(super) runner: &'a BatchRunner,
    pub(super) inbox: &'a mpsc::Receiver<Request>,
    /// The time that the batch has taken so far, which a deferral would cost again.
    pub(super) run_time: Duration,
}

impl LargeBatch<'_> {
    /// Checks whether the link to some owner needs long for the batch's changes. Otherwise the transfer waits for the disks
    /// or processors of the owners. Small batches would do so too, and a deferral would only add to their load.
    fn is_limited_by_link(&self) -> bool {
        let Storage { coordinator, place, view, .. } = self.storage;
        let bytes = self.changes.bytes();
        place.owners(view).iter().any(|node| {
            let peer = coordinator.peer(node);
            let (Some(window), Some(rtt)) = (peer.window(), peer.rtt()) else { return false };
            let round_trips = u32::try_from(bytes.div_ceil(window.max(1))).unwrap_or(u32::MAX);
            peer.has_slow_link() || rtt.saturating_mul(round_trips) >= TRANSFER_TIME_MIN
        })
    }

    /// Waits for the end of a transfer. Returns false if the batch should be deferred instead.
    async fn await_transfer(&self, record: &StagedRecord) -> Result<bool, ServeError> {
        let deadline = self.storage.scope.deadline;
        let mut due = Instant::now() + self.run_time.max(limits::ATOMIC_HOLDUP_MAX);
        while timeout_at(due.min(deadline), record.stored()).await.is_err() {
            if deadline <= Instant::now() {
                let text = "timed out sending large changes to the owners of the atomic namespace";
                return Err(ServeError::Unavailable(text.into()));
            }
            let is_wanted = self.runner.can_defer() && (self.runner.holds_up_others() || !self.inbox.is_empty());
            if !is_wanted || !self.is_limited_by_link() {
                due = Instant::now() + limits::ATOMIC_HOLDUP_MAX / 4;
            } else if record.has_most_of(self.changes) {
                return Ok(false);
            } else {
                // The changes are mostly keys, so a second run would have to send them again.
                due = deadline;
            }
        }
        Ok(true)
    }
}

/// The latest staged record of a sequencer, unless its batch was chosen.
#[derive(Default)]
pub(super) struct Stager {
    earlier: Option<Arc<StagedRecord>>,
    keep_until: Option<Instant>,
}

impl Stager {
    /// Stores the changes of a batch on a majority. Returns `None` if the batch should be deferred.
    pub(super) async fn stage(&mut self, large: LargeBatch<'_>) -> Result<Option<Arc<StagedRecord>>, ServeError> {
        self.keep_until = None;
        // Concurrent transfers would only delay each other.
        let has_deferred = !large.runner.deferred.is_empty();
        if has_deferred && large.runner.can_defer() {
            return Ok(None);
        }

        let base = self.earlier.clone().filter(|earlier| earlier.is_base_for(large.changes));
        if let Some(base) = &base
            && !large.await_transfer(base).await?
        {
            return Ok(None);
        }
        let record = StagedRecord::store(large.storage, large.changes, base);
        if !has_deferred {
            self.earlier = Some(record.clone());
        }
        if !large.await_transfer(&record).await? {
            return Ok(None);
        }
        record.stored().await?;
        Ok(Some(record))
    }

    /// Forgets a record whose batch has been chosen.
    pub(super) fn on_chosen(&mut self, record: &Arc<StagedRecord>) {
        self.earlier.take_if(|earlier| Arc::ptr_eq(earlier, record));
    }

    /// Queues the deferred bundles again if their transfer has ended. Otherwise returns the record for which they wait.
    pub(super) fn resume_if_ready(&mut self, runner: &mut BatchRunner, now: Instant) -> Option<Arc<StagedRecord>> {
        runner.deferred.retain(|request| now < request.deadline);
        if runner.deferred.is_empty() {
            if self.earlier.is_some() && *self.keep_until.get_or_insert(now + KEEP_TIME) <= now {
                self.earlier = None;
            }
            return None;
        }
        let awaited = self.earlier.clone().filter(|earlier| earlier.is_in_transit());
        if awaited.is_none() {
            runner.resume();
        }
        awaited
    }
}
