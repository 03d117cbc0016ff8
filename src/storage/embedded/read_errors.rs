//! Decides whether a value that cannot be read is lost.
//!
//! An error number cannot tell: EIO reports a bad sector as well as a device that is briefly unreachable. A value that
//! counts as corrupt is soon overwritten or dropped, so a failed read is only an error at first. The value counts as
//! corrupt once [`limits::STORE_READ_TRIES`] spaced attempts in a row have failed while the rest of its file was
//! readable.
//!
//! Those attempts take three minutes. An outage of the whole device destroys nothing, however long it lasts.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::embedded::disk::{DiskFile, is_reachable};
use crate::embedded::index::Location;
use crate::limits;

/// The values whose last read failed although their file was reachable.
#[derive(Default)]
pub(super) struct ReadErrors {
    /// By file number and offset.
    values: Mutex<BTreeMap<(u32, u32), FailingValue>>,
    /// Whether `values` has ever had an entry. Reads of a healthy disk take no lock.
    is_used: AtomicBool,
}

struct FailingValue {
    location: Location,
    /// The number of consecutive failures that were at least [`limits::STORE_READ_RETRY_INTERVAL`] apart.
    failures: u32,
    /// The time of the last failure that was counted.
    failed_at: Instant,
}

impl FailingValue {
    fn is_lost(&self) -> bool {
        self.failures >= limits::STORE_READ_TRIES
    }

    fn is_due(&self) -> bool {
        !self.is_lost() && self.failed_at.elapsed() >= limits::STORE_READ_RETRY_INTERVAL
    }
}

impl ReadErrors {
    /// Reads a value. Returns `None` if the value fails its checksum or is permanently unreadable.
    pub(super) fn read(&self, location: &Location, file: &dyn DiskFile) -> io::Result<Option<Bytes>> {
        let error = match location.read(file) {
            Err(error) if is_reachable(file) => error,
            // Start counting again after a successful read, and after an outage of the whole device.
            result => {
                self.forget(location);
                return result;
            }
        };

        self.is_used.store(true, Ordering::Release);
        let mut values = self.values.lock();
        let value = values.entry((location.file, location.offset)).or_insert_with(|| {
            let Location { file, offset, .. } = *location;
            tracing::warn!(%error, file, offset, "failed to read a value from the log; will retry");
            FailingValue { location: *location, failures: 1, failed_at: Instant::now() }
        });
        if value.is_due() {
            value.failures += 1;
            value.failed_at = Instant::now();
        }
        let is_lost = value.is_lost();

        // Keep the values of the oldest files, because the cleaner starts with those after a failed read.
        if values.len() > limits::STORE_FAILING_VALUES_MAX {
            values.pop_last();
        }
        if is_lost { Ok(None) } else { Err(error) }
    }

    /// Forgets the failures of a value.
    pub(super) fn forget(&self, location: &Location) {
        if self.is_used.load(Ordering::Acquire) {
            self.values.lock().remove(&(location.file, location.offset));
        }
    }

    /// Forgets the values in a file that has been cleaned.
    pub(super) fn forget_file(&self, cleaned: u32) {
        self.values.lock().retain(|(file, _), _| *file != cleaned);
    }

    /// Checks whether a value is failing, but does not count as lost yet.
    pub(super) fn is_undecided(&self, location: &Location) -> bool {
        self.is_used.load(Ordering::Acquire)
            && self.values.lock().get(&(location.file, location.offset)).is_some_and(|value| !value.is_lost())
    }

    /// Returns up to `limit` values that are due for their next attempt.
    pub(super) fn due(&self, limit: usize) -> Vec<Location> {
        self.values.lock().values().filter(|value| value.is_due()).map(|value| value.location).take(limit).collect()
    }
}
