//! Restores the order in which the transactions of each atomic namespace have committed.
//!
//! The notifications of one sequencer arrive in order. After a change of the sequencer, they come from two logs, and
//! some come twice. Each notification names its predecessor, so a reorder buffer can drop duplicates, and hold a
//! notification back until it is due. It performs no I/O, and takes the time as an argument.

use std::collections::VecDeque;
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_wire::pubsub::{Committed, Notification, Origin};
use tokio::time::Instant;

use crate::limits;
use crate::pubsub::log::ENTRY_OVERHEAD;

/// The time for which a notification waits for its predecessor.
const HOLD_TIME: Duration = Duration::from_secs(3);
/// The size of the notifications of one namespace that may wait.
const HELD_BYTES_MAX: usize = limits::PUBSUB_LOG_BYTES / 8;

/// The receiver of the ordered notifications.
pub(super) trait Sink {
    /// Queues a notification for its subscribers, and returns their number.
    fn deliver_notification(&self, keyspace: &Keyspace, notification: &Notification) -> u64;

    /// Reports that notifications are missing.
    fn on_gap(&self, keyspace: &Keyspace);
}

/// The progress of one namespace.
#[derive(Debug)]
struct Stream {
    keyspace: Keyspace,
    /// All notifications after `start`, up to and including `latest`, have been delivered.
    start: u64,
    latest: u64,
    /// Whether a gap has been reported since the latest delivery, so that the next notification need not wait.
    is_broken: bool,
    /// Whether a notification from before `start` has been reported as missing. One report covers all of them.
    has_reported_late: bool,
    /// The notifications that wait for their predecessors, by number, each with the time of its arrival.
    held: VecDeque<(Committed, Instant)>,
    held_bytes: usize,
}

fn held_size(item: &Committed) -> usize {
    ENTRY_OVERHEAD + item.notification.as_ref().map_or(0, Notification::size)
}

impl Stream {
    /// Delivers a notification regardless of its predecessor.
    fn advance(&mut self, item: &Committed, sink: &dyn Sink) -> u64 {
        if item.number <= self.latest {
            return 0;
        }
        if item.previous > self.latest {
            // A stream that has just started cannot expect the predecessor.
            if self.latest > 0 {
                sink.on_gap(&self.keyspace);
            }
            self.start = item.previous;
            self.has_reported_late = false;
        }
        self.latest = item.number;
        self.is_broken = false;
        item.notification.as_ref().map_or(0, |notification| sink.deliver_notification(&self.keyspace, notification))
    }

    /// Delivers the held notifications that are due. With `skips_gaps`, delivers all of them.
    fn release(&mut self, skips_gaps: bool, sink: &dyn Sink) {
        while self.held.front().is_some_and(|(item, _)| skips_gaps || item.previous <= self.latest)
            && let Some((item, _)) = self.held.pop_front()
        {
            self.held_bytes -= held_size(&item);
            self.advance(&item, sink);
        }
    }

    fn give_up(&mut self, sink: &dyn Sink) {
        // Otherwise `advance` reports the gap.
        if self.latest == 0 {
            sink.on_gap(&self.keyspace);
        }
        self.release(true, sink);
    }
}

/// The reorder buffers of all atomic namespaces that have published something.
#[derive(Debug, Default)]
pub(super) struct CommitOrder {
    streams: Vec<Stream>,
}

impl CommitOrder {
    /// Delivers, holds or drops a notification. Returns the number of subscribers that have received it at once.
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
            // Either this is a duplicate, or later notifications have been delivered in its place.
            if item.number <= stream.start && !std::mem::replace(&mut stream.has_reported_late, true) {
                sink.on_gap(&stream.keyspace);
            }
            return 0;
        }
        if item.previous <= stream.latest || stream.is_broken && item.notification.is_some() {
            let receivers = stream.advance(&item, sink);
            stream.release(false, sink);
            return receivers;
        }

        coverage::reached(Branch::PubsubNotificationHeld);
        // An item without a notification follows the notification of the same number.
        let rank = |item: &Committed| (item.number, item.previous);
        let position = stream.held.partition_point(|(other, _)| rank(other) <= rank(&item));
        stream.held_bytes += held_size(&item);
        stream.held.insert(position, (item, now));
        if stream.held_bytes > HELD_BYTES_MAX {
            stream.give_up(sink);
        }
        0
    }

    /// Reports a gap for each namespace whose notifications have waited for too long, and delivers them.
    pub(super) fn release_overdue(&mut self, now: Instant, sink: &dyn Sink) {
        for stream in &mut self.streams {
            if stream.held.iter().any(|(_, arrived)| *arrived + HOLD_TIME <= now) {
                stream.give_up(sink);
            }
        }
    }

    /// Stops waiting for the notifications that may have been lost in a gap that has just been reported.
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

    use dynamomini_model::types::Namespace;
    use dynamomini_wire::blob::Blob;
    use dynamomini_wire::pubsub::{ChannelKind, Message};

    use super::*;

    /// Records the size of each notification, which the tests make equal to its number, and 0 for a gap.
    impl Sink for RefCell<Vec<usize>> {
        fn deliver_notification(&self, _: &Keyspace, notification: &Notification) -> u64 {
            self.borrow_mut().push(notification.size());
            1
        }

        fn on_gap(&self, _: &Keyspace) {
            self.borrow_mut().push(0);
        }
    }

    fn notification(number: u8) -> Committed {
        let payload = Blob(vec![0; usize::from(number)].into());
        Committed {
            keyspace: Keyspace::configured(&Namespace::default()),
            number: u64::from(number),
            previous: u64::from(number) - 1,
            origin: Origin::Commit,
            notification: Some(Notification::Message(Message {
                kind: ChannelKind::Plain,
                channel: Blob::default(),
                payload,
            })),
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
    fn notifications_are_ordered_and_deduplicated() {
        assert_eq!(delivered(&[2, 5, 4, 5, 2, 3, 4, 6].map(notification)), [2, 3, 4, 5, 6]);
    }

    #[test]
    fn missing_or_late_notification_is_a_gap() {
        assert_eq!(delivered(&[1, 3, 4].map(notification)), [1, 0, 3, 4]);
        assert_eq!(delivered(&[3, 1, 2, 4].map(notification)), [3, 0, 4]);
    }

    #[test]
    fn unrecorded_notifications_are_awaited() {
        let marker = Committed { previous: 3, notification: None, origin: Origin::Repeat, ..notification(3) };
        assert_eq!(delivered(&[notification(1), marker.clone(), notification(3), notification(2)]), [1, 2, 3]);
        assert_eq!(delivered(&[notification(1), marker, notification(4)]), [1, 0, 4]);
    }

    #[test]
    fn stale_notification_reaches_only_nodes_that_have_missed_it() {
        let stale = Committed { origin: Origin::StaleRepeat, ..notification(2) };
        assert_eq!(delivered(&[stale.clone(), notification(3)]), [3]);
        assert_eq!(delivered(&[notification(1), stale]), [1, 2]);
    }
}
