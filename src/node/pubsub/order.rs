//! Restores the order in which the transactions of each atomic namespace have committed.
//!
//! The notices of one sequencer arrive in order. After a change of the sequencer, they come from two logs, and some come
//! twice. Each notice names its predecessor, so a reorder buffer can drop duplicates, and hold a notice back until it is
//! due. It performs no I/O, and takes the time as an argument.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::common::coverage::{self, Branch};
use crate::model::keyspace::Keyspace;
use crate::node::limits;
use crate::node::pubsub::log::ENTRY_OVERHEAD;
use crate::wire::pubsub::{Committed, Notice, Origin};

/// The time for which a notice waits for its predecessor.
const HOLD_TIME: Duration = Duration::from_secs(3);
/// The size of the notices of one namespace that may wait.
const HELD_BYTES_MAX: usize = limits::PUBSUB_LOG_BYTES / 8;

/// The receiver of the ordered notices.
pub(super) trait Sink {
    /// Queues a notice for its subscribers, and returns their number.
    fn deliver_notice(&self, keyspace: &Keyspace, notice: &Notice) -> u64;

    /// Reports that notices are missing.
    fn on_gap(&self, keyspace: &Keyspace);
}

/// The progress of one namespace.
#[derive(Debug)]
struct Stream {
    keyspace: Keyspace,
    /// All notices after `start`, up to and including `latest`, have been delivered.
    start: u64,
    latest: u64,
    /// Whether a gap has been reported since the latest delivery, so that the next notice need not wait.
    is_broken: bool,
    /// Whether a notice from before `start` has been reported as missing. One report covers all of them.
    has_reported_late: bool,
    /// The notices that wait for their predecessors, by number, each with the time of its arrival.
    held: VecDeque<(Committed, Instant)>,
    held_bytes: usize,
}

fn held_size(item: &Committed) -> usize {
    ENTRY_OVERHEAD + item.notice.as_ref().map_or(0, Notice::size)
}

impl Stream {
    /// Delivers a notice regardless of its predecessor.
    fn advance(&mut self, item: &Committed, sink: &dyn Sink) -> u64 {
        if item.number <= self.latest {
            return 0;
        }
        if item.previous > self.latest {
            self.start = item.previous;
            self.has_reported_late = false;
        }
        self.latest = item.number;
        self.is_broken = false;
        item.notice.as_ref().map_or(0, |notice| sink.deliver_notice(&self.keyspace, notice))
    }

    /// Delivers the held notices that are due. With `skips_gaps`, delivers all of them.
    fn release(&mut self, skips_gaps: bool, sink: &dyn Sink) {
        while self.held.front().is_some_and(|(item, _)| skips_gaps || item.previous <= self.latest)
            && let Some((item, _)) = self.held.pop_front()
        {
            self.held_bytes -= held_size(&item);
            self.advance(&item, sink);
        }
    }

    fn give_up(&mut self, sink: &dyn Sink) {
        sink.on_gap(&self.keyspace);
        self.release(true, sink);
    }
}

/// The reorder buffers of all atomic namespaces that have published something.
#[derive(Debug, Default)]
pub(super) struct CommitOrder {
    streams: Vec<Stream>,
}

impl CommitOrder {
    /// Delivers, holds or drops a notice. Returns the number of subscribers that have received it at once.
    pub(super) fn accept(&mut self, item: Committed, now: Instant, sink: &dyn Sink) -> u64 {
        let index = match self.streams.iter().position(|stream| stream.keyspace == item.keyspace) {
            Some(index) => index,
            None if item.origin == Origin::StaleRepeat => return 0,
            None => {
                self.streams.push(Stream {
                    keyspace: item.keyspace.clone(),
                    start: 0,
                    latest: 0,
                    // This node has just started to follow, so it cannot expect the predecessor.
                    is_broken: true,
                    has_reported_late: false,
                    held: VecDeque::new(),
                    held_bytes: 0,
                });
                self.streams.len() - 1
            }
        };
        let stream = &mut self.streams[index];

        if item.number <= stream.latest {
            // Either this is a duplicate, or later notices have been delivered in its place.
            if item.number <= stream.start && !std::mem::replace(&mut stream.has_reported_late, true) {
                sink.on_gap(&stream.keyspace);
            }
            return 0;
        }
        if item.previous <= stream.latest || stream.is_broken && item.notice.is_some() {
            let receivers = stream.advance(&item, sink);
            stream.release(false, sink);
            return receivers;
        }

        coverage::reached(Branch::PubsubNoticeHeld);
        // An item without a notice follows the notice of the same number.
        let rank = |item: &Committed| (item.number, item.previous);
        let position = stream.held.partition_point(|(other, _)| rank(other) <= rank(&item));
        stream.held_bytes += held_size(&item);
        stream.held.insert(position, (item, now));
        if stream.held_bytes > HELD_BYTES_MAX {
            stream.give_up(sink);
        }
        0
    }

    /// Reports a gap for each namespace whose notices have waited for too long, and delivers them.
    pub(super) fn release_overdue(&mut self, now: Instant, sink: &dyn Sink) {
        for stream in &mut self.streams {
            if stream.held.iter().any(|(_, arrived)| *arrived + HOLD_TIME <= now) {
                stream.give_up(sink);
            }
        }
    }

    /// Stops waiting for the notices that may have been lost in a gap that has just been reported.
    pub(super) fn on_gap(&mut self, sink: &dyn Sink) {
        for stream in &mut self.streams {
            stream.release(true, sink);
            stream.is_broken = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::model::types::Namespace;
    use crate::wire::blob::Blob;
    use crate::wire::pubsub::{ChannelKind, Message};

    /// Records the size of each notice, which the tests make equal to its number, and 0 for a gap.
    impl Sink for RefCell<Vec<usize>> {
        fn deliver_notice(&self, _: &Keyspace, notice: &Notice) -> u64 {
            self.borrow_mut().push(notice.size());
            1
        }

        fn on_gap(&self, _: &Keyspace) {
            self.borrow_mut().push(0);
        }
    }

    fn notice(number: u8) -> Committed {
        let payload = Blob(vec![0; usize::from(number)].into());
        Committed {
            keyspace: Keyspace::configured(&Namespace::default()),
            number: u64::from(number),
            previous: u64::from(number) - 1,
            origin: Origin::Commit,
            notice: Some(Notice::Message(Message { kind: ChannelKind::Plain, channel: Blob::default(), payload })),
        }
    }

    /// Accepts the items at once, and lets the hold time pass.
    fn delivered(items: &[Committed]) -> Vec<usize> {
        let sink: RefCell<Vec<usize>> = RefCell::default();
        let mut order = CommitOrder::default();
        let now = Instant::now();
        for item in items {
            order.accept(item.clone(), now, &sink);
        }
        order.release_overdue(now + HOLD_TIME, &sink);
        assert!(order.streams.iter().all(|stream| stream.held_bytes == 0));
        sink.into_inner()
    }

    #[test]
    fn notices_are_ordered_and_deduplicated() {
        assert_eq!(delivered(&[2, 5, 4, 5, 2, 3, 4, 6].map(notice)), [2, 3, 4, 5, 6]);
    }

    #[test]
    fn missing_or_late_notice_is_a_gap() {
        assert_eq!(delivered(&[1, 3, 4].map(notice)), [1, 0, 3, 4]);
        assert_eq!(delivered(&[3, 1, 2, 4].map(notice)), [3, 0, 4]);
    }

    #[test]
    fn unrecorded_notices_are_awaited() {
        let marker = Committed { previous: 3, notice: None, origin: Origin::Repeat, ..notice(3) };
        assert_eq!(delivered(&[notice(1), marker.clone(), notice(3), notice(2)]), [1, 2, 3]);
        assert_eq!(delivered(&[notice(1), marker, notice(4)]), [1, 0, 4]);
    }

    #[test]
    fn stale_notice_reaches_only_nodes_that_have_missed_it() {
        let stale = Committed { origin: Origin::StaleRepeat, ..notice(2) };
        assert_eq!(delivered(&[stale.clone(), notice(3)]), [3]);
        assert_eq!(delivered(&[notice(1), stale]), [1, 2]);
    }
}
