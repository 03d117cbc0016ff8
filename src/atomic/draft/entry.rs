//! The state of a single key.

use dynamomini_wire::atomic::{Entry, RegisterHeader};

/// The state of a key whose value may be cut short. It must never be written.
#[derive(Debug, Clone, Default)]
pub(crate) struct PartialEntry {
    pub(crate) entry: Entry,
    /// The number of bytes that are missing from the end of the value.
    pub(crate) omitted_bytes: usize,
}

impl From<Entry> for PartialEntry {
    fn from(entry: Entry) -> Self {
        Self { entry, omitted_bytes: 0 }
    }
}

/// Checks whether a key has a value that has neither expired nor been deleted by a `FLUSHDB`.
pub(super) fn is_live(key: &[u8], entry: &Entry, header: &RegisterHeader, now_ms: u64) -> bool {
    entry.value.is_some() && entry.expires_at.is_none_or(|at| now_ms < at) && !header.has_flushed(key, entry.version)
}
