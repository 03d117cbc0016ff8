//! The versions that a watch has recently reported.
//!
//! Every owner of a key reports the same change, and their replies arrive in any order. A watch drops a state that adds
//! nothing to the one that it has reported. It cannot remember every key, and need not: a node never returns an older state
//! than the client had received before it sent the poll. Only the reply to an earlier poll can be outdated.

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamomini_model::version::{Context, Dot};
use tokio::time::Instant;

use crate::{Found, limits};

/// The approximate memory of an entry without its key, context and dots.
const ENTRY_BYTES: usize = 256;

/// A bounded cache of the last reported state of recently changed keys.
#[derive(Debug, Default)]
pub(super) struct RecentChanges {
    keys: BTreeMap<Bytes, Report>,
    /// The keys by the number of their last report, for eviction.
    order: BTreeMap<u64, Bytes>,
    last_number: u64,
    bytes: usize,
    /// The time of the latest report that was evicted.
    forgotten_until: Option<Instant>,
}

#[derive(Debug)]
struct Report {
    context: Context,
    dots: Vec<Dot>,
    number: u64,
    received: Instant,
}

impl Report {
    fn memory(&self, key: &[u8]) -> usize {
        ENTRY_BYTES + key.len() + (self.context.len() + self.dots.len()) * size_of::<Dot>()
    }

    /// Returns whether `found` is neither newer than this report nor concurrent with it.
    fn includes(&self, found: &Found) -> bool {
        // An atomic change must not count as covering ordinary versions here. The namespace may have been dropped and
        // created again, and all of its changes would then be discarded.
        let context = &found.context.0.context;
        if *context != self.context {
            return self.context.includes(context);
        }
        // A key loses a sibling without a new context if that sibling expires, or is a delayed duplicate of a write.
        self.dots.iter().all(|dot| found.siblings.iter().any(|sibling| sibling.dot == *dot))
    }
}

impl RecentChanges {
    /// Returns the changes that must be reported, from the reply to a poll that was sent at `sent`. Returns `None` if some
    /// of them may be older than a report that was evicted. The poll must then be repeated.
    pub(super) fn select(&mut self, mut changes: Vec<(Bytes, Found)>, sent: Instant) -> Option<Vec<(Bytes, Found)>> {
        let is_outdated = self.forgotten_until.is_some_and(|until| sent < until);
        if is_outdated && changes.iter().any(|(key, _)| !self.keys.contains_key(key)) {
            return None;
        }
        changes.retain(|(key, found)| self.keys.get(key).is_none_or(|report| !report.includes(found)));
        for (key, found) in &changes {
            self.record(key, found);
        }
        Some(changes)
    }

    /// Remembers a state that is reported, and evicts the oldest ones beyond the limit.
    pub(super) fn record(&mut self, key: &[u8], found: &Found) {
        self.remove(key);
        self.last_number += 1;
        let report = Report {
            context: found.context.0.context.clone(),
            dots: found.siblings.iter().map(|sibling| sibling.dot).collect(),
            number: self.last_number,
            received: Instant::now(),
        };
        // The caller's key is a slice of a reply, and would keep all of that reply in memory.
        let key = Bytes::copy_from_slice(key);
        self.bytes += report.memory(&key);
        self.order.insert(report.number, key.clone());
        self.keys.insert(key, report);

        while self.bytes > limits::WATCH_RECENT_BYTES_MAX
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.forgotten_until = self.remove(&oldest).map(|report| report.received);
        }
    }

    fn remove(&mut self, key: &[u8]) -> Option<Report> {
        let report = self.keys.remove(key)?;
        self.order.remove(&report.number);
        self.bytes -= report.memory(key);
        Some(report)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dynamomini_model::types::{Epoch, NodeId};
    use dynamomini_model::version::{Actor, Stamp};
    use dynamomini_wire::rpc::KeyContext;

    use super::*;
    use crate::{CausalContext, Sibling};

    fn actor(node: u64) -> Actor {
        Actor { node: NodeId(node), epoch: Epoch(1) }
    }

    fn found_with(counts: &[(u64, u64)]) -> Found {
        let context = Context::from_entries(counts.iter().map(|(node, count)| (actor(*node), *count)).collect());
        let context = CausalContext(KeyContext { context: context.unwrap(), ..KeyContext::default() });
        Found { siblings: Vec::new(), context }
    }

    fn is_new(recent: &mut RecentChanges, found: &Found) -> bool {
        !recent.select(vec![("k".into(), found.clone())], Instant::now()).unwrap().is_empty()
    }

    #[test]
    fn duplicate_and_stale_changes_are_dropped() {
        let recent = &mut RecentChanges::default();
        assert!(is_new(recent, &found_with(&[(1, 1)])));
        assert!(!is_new(recent, &found_with(&[(1, 1)])), "another owner reports the same state");
        assert!(is_new(recent, &found_with(&[(2, 1)])), "a concurrent write");
        assert!(is_new(recent, &found_with(&[(1, 1), (2, 1)])), "the merged state");
        assert!(!is_new(recent, &found_with(&[(2, 1)])));
    }

    #[test]
    fn expired_value_does_not_return() {
        let recent = &mut RecentChanges::default();
        let expired = found_with(&[(1, 1)]);
        let dot = Dot { actor: actor(1), counter: 1 };
        let sibling = Sibling { value: "v".into(), expires_at: Some(1), dot, stamp: Stamp::default() };
        let live = Found { siblings: vec![sibling], ..expired.clone() };
        assert!(is_new(recent, &live) && is_new(recent, &expired) && !is_new(recent, &live));
    }

    #[test]
    fn ordinary_change_is_reported_after_an_atomic_one() {
        let recent = &mut RecentChanges::default();
        let mut atomic = found_with(&[]);
        atomic.context.0.context.add(Dot { actor: Actor::ATOMIC, counter: 9 });
        assert!(is_new(recent, &atomic) && is_new(recent, &found_with(&[(1, 1)])));
    }

    #[tokio::test(start_paused = true)]
    async fn reply_that_predates_an_evicted_report_is_rejected() {
        let mut recent = RecentChanges::default();
        let sent = Instant::now();
        tokio::time::advance(Duration::from_millis(1)).await;
        recent.record(b"k", &found_with(&[(1, 2)]));
        for number in 0..limits::WATCH_RECENT_BYTES_MAX / limits::KEY_MAX {
            recent.record(format!("{number:0width$}", width = limits::KEY_MAX).as_bytes(), &found_with(&[(1, 1)]));
        }
        assert!(recent.bytes <= limits::WATCH_RECENT_BYTES_MAX && recent.keys.len() == recent.order.len());

        assert_eq!(recent.select(vec![("k".into(), found_with(&[(1, 1)]))], sent), None);
        assert_eq!(recent.select(Vec::new(), sent), Some(Vec::new()));
        assert!(is_new(&mut recent, &found_with(&[(1, 2)])));
    }
}
