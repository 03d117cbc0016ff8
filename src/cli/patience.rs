//! How long verbs that write many keys wait for a cluster that has no time for them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long a chunk of keys may take. The client goes on with it, ever more slowly, by the same requests: others would
/// leave siblings where the first ones are stored late.
const LONGEST: Duration = Duration::from_secs(60);

/// Ends when a chunk took all of it: where owners are down for good, only the first chunks wait for them.
#[derive(Debug, Default)]
pub(crate) struct Patience {
    is_over: AtomicBool,
}

impl Patience {
    /// How long the next chunk may take, where a request may take `timeout`.
    pub(crate) fn for_next(&self, timeout: Duration) -> Duration {
        if self.is_over.load(Ordering::Relaxed) { timeout } else { LONGEST.max(timeout) }
    }

    /// A chunk took so long, of what it was given.
    pub(crate) fn took(&self, took: Duration, given: Duration) {
        self.is_over.store(took >= given, Ordering::Relaxed);
    }
}
