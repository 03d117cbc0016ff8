//! Lets the polls that report the same change share one read of the key.
//!
//! A key has one read in flight. A poll uses only a read that has started after the poll asked for it, so the result is as
//! recent as that of its own read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// The reads of the keys that polls are waiting for.
#[derive(Debug)]
pub(crate) struct SharedReads<K, T>(Mutex<BTreeMap<K, Arc<KeyReads<T>>>>);

#[derive(Debug)]
struct KeyReads<T> {
    /// The number of reads that have started.
    started: AtomicU64,
    /// The number and the result of the last read. The lock is held during a read.
    last: tokio::sync::Mutex<Option<(u64, T)>>,
}

/// Removes the entry of a key when its last reader ends.
struct Reader<'a, K: Ord, T> {
    all: &'a SharedReads<K, T>,
    key: K,
    reads: Option<Arc<KeyReads<T>>>,
}

impl<K, T> Default for SharedReads<K, T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord + Clone, T: Clone> SharedReads<K, T> {
    /// Returns the result of `read`, or that of another read of the key which starts during this call.
    pub(crate) async fn read(&self, key: K, read: impl Future<Output = T>) -> T {
        let create = || Arc::new(KeyReads { started: AtomicU64::new(0), last: tokio::sync::Mutex::new(None) });
        let reads = self.0.lock().entry(key.clone()).or_insert_with(create).clone();
        let mut reader = Reader { all: self, key, reads: None };
        let reads = reader.reads.insert(reads);
        let outdated = reads.started.load(Ordering::SeqCst);

        let mut last = reads.last.lock().await;
        if let Some((_, result)) = last.as_ref().filter(|(number, _)| *number > outdated) {
            return result.clone();
        }
        // A change wakes all polls at once. Let the others ask before the read starts.
        tokio::task::yield_now().await;
        let number = reads.started.fetch_add(1, Ordering::SeqCst) + 1;
        let result = read.await;
        *last = Some((number, result.clone()));
        result
    }
}

impl<K: Ord, T> Drop for Reader<'_, K, T> {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        self.reads = None;
        if all.get(&self.key).is_some_and(|reads| Arc::strong_count(reads) == 1) {
            all.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn poll_shares_only_reads_that_start_after_it_asks() {
        let reads = SharedReads::default();
        let start = Instant::now();
        // Each read takes 10 ms, and returns the time at which it has started.
        let read = async || {
            let started = start.elapsed().as_millis();
            sleep(Duration::from_millis(10)).await;
            started
        };
        let poll = async |(key, asks_at, waits)| {
            sleep(Duration::from_millis(asks_at)).await;
            timeout(Duration::from_millis(waits), reads.read(key, read())).await.ok()
        };

        let polls = [("a", 0, 99), ("a", 0, 99), ("a", 1, 99), ("a", 9, 99), ("b", 1, 99), ("c", 0, 5), ("c", 0, 99)];
        let started = join_all(polls.map(poll)).await;
        assert_eq!(started, [Some(0), Some(0), Some(10), Some(10), Some(1), None, Some(5)]);
        assert!(reads.0.lock().is_empty());
    }
}
