//! The recent messages that were published through this process, and the progress of the *followers*, which are the
//! nodes that read these messages.
//!
//! The log performs no I/O, and takes the time as an argument. Whether a follower has missed a message is determined
//! only from the cursor that the follower sends. The table of followers only determines how long a publisher waits. A
//! delayed or repeated poll can therefore cause a publisher to get an inexact receiver count. Such a poll can never
//! cause a missed message to go undetected.

use std::collections::{BTreeMap, VecDeque};

use dynamomini_model::types::NodeId;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::pubsub::{Cursor, Item, PollBatch};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::limits;

/// The approximate memory of an entry without its channel and payload.
pub(super) const ENTRY_OVERHEAD: usize = 256;

#[derive(Debug)]
struct Entry {
    message: Item,
    published_at: Instant,
    /// The number of subscribers on other nodes that have received the message, as reported by the followers so far.
    receivers: u64,
    /// The channel on which the final value of `receivers` is sent to the waiting publisher.
    publisher: Option<oneshot::Sender<u64>>,
}

impl Entry {
    fn size(&self) -> usize {
        entry_size(&self.message)
    }
}

/// Returns the memory that an item takes while it is queued.
pub(super) fn entry_size(item: &Item) -> usize {
    item.size() + ENTRY_OVERHEAD
}

/// A node that reads this log. Publishers wait until every follower has acknowledged their message.
#[derive(Debug)]
struct Follower {
    /// The sequence number of the first message that the follower has not acknowledged.
    next: u64,
    polled_at: Instant,
}

/// A bounded log of messages with consecutive sequence numbers.
#[derive(Debug, Default)]
pub(super) struct MessageLog {
    id: u64,
    /// The sequence number of the first entry.
    first: u64,
    entries: VecDeque<Entry>,
    bytes: usize,
    /// The sequence number of the first message whose publisher is still waiting.
    unanswered: u64,
    followers: BTreeMap<NodeId, Follower>,
    /// The cursor at which followers continue after this node restarts. It points to the beginning of the new log that
    /// the restarted node creates. `None` until this log is closed.
    successor: Option<Cursor>,
}

impl MessageLog {
    pub(super) fn new(id: u64) -> Self {
        Self { id, ..Self::default() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_followers(&self) -> bool {
        !self.followers.is_empty()
    }

    fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    fn index(&self, sequence: u64) -> Option<usize> {
        usize::try_from(sequence.checked_sub(self.first)?).ok()
    }

    fn entry_mut(&mut self, sequence: u64) -> Option<&mut Entry> {
        let index = self.index(sequence)?;
        self.entries.get_mut(index)
    }

    /// Appends a message. Returns its sequence number, and a channel that yields the number of subscribers that
    /// received the message on other nodes.
    pub(super) fn append(&mut self, message: Item, now: Instant) -> Result<(u64, oneshot::Receiver<u64>), ServeError> {
        if self.successor.is_some() {
            return Err(ServeError::Unavailable("the node is shutting down".into()));
        }
        let silence_max = limits::PUBSUB_HEARTBEAT + limits::PUBSUB_ACK_TIMEOUT;
        self.retain_followers(|follower| now < follower.polled_at + silence_max);

        let (publisher, receivers) = oneshot::channel();
        let entry = Entry { message, published_at: now, receivers: 0, publisher: Some(publisher) };
        while self.bytes + entry.size() > limits::PUBSUB_LOG_BYTES {
            // Reject the new message if the oldest message is still unacknowledged. If that message were evicted, a
            // healthy follower would miss it and would have to disconnect its subscribers.
            if !self.evict_first() {
                let limit = limits::PUBSUB_LOG_BYTES;
                return Err(ServeError::Overloaded(
                    format!("{limit} bytes of messages are waiting for other nodes").into(),
                ));
            }
        }

        let sequence = self.end();
        self.bytes += entry.size();
        self.entries.push_back(entry);
        self.answer_publishers();
        Ok((sequence, receivers))
    }

    /// Removes entries until an item fits, even if followers have yet to read them.
    pub(super) fn make_room(&mut self, item: &Item) {
        while !self.entries.is_empty() && self.bytes + entry_size(item) > limits::PUBSUB_LOG_BYTES {
            self.give_up_on(self.first);
            self.evict_first();
        }
    }

    /// Removes the first entry unless its publisher is still waiting. Returns whether an entry was removed.
    pub(super) fn evict_first(&mut self) -> bool {
        if self.first >= self.unanswered {
            return false;
        }
        self.bytes -= self.entries.pop_front().map_or(0, |entry| entry.size());
        self.first += 1;
        true
    }

    /// Removes the messages that are older than the retention time.
    pub(super) fn trim(&mut self, now: Instant) {
        while self.entries.front().is_some_and(|entry| now >= entry.published_at + limits::PUBSUB_RETENTION) {
            self.give_up_on(self.first);
            self.evict_first();
        }
        self.entries.shrink_to(2 * self.entries.len());
    }

    /// Stops waiting for the followers that have not acknowledged the message with this sequence number. They can still
    /// read the message later.
    pub(super) fn give_up_on(&mut self, sequence: u64) {
        self.retain_followers(|follower| follower.next > sequence);
    }

    pub(super) fn unfollow(&mut self, node: NodeId) {
        self.followers.remove(&node);
        self.answer_publishers();
    }

    fn retain_followers(&mut self, keep: impl Fn(&Follower) -> bool) {
        self.followers.retain(|_, follower| keep(follower));
        self.answer_publishers();
    }

    /// Sends the number of receivers to each waiting publisher whose message all followers have acknowledged.
    fn answer_publishers(&mut self) {
        let acknowledged = self.followers.values().map(|follower| follower.next).min().unwrap_or(self.end());
        for sequence in self.unanswered..acknowledged {
            if let Some(entry) = self.entry_mut(sequence)
                && let Some(publisher) = entry.publisher.take()
            {
                // The publisher may have stopped waiting.
                publisher.send(entry.receivers).ok();
            }
        }
        self.unanswered = self.unanswered.max(acknowledged);
    }

    /// Rejects further messages. From now on, a follower gets the `successor` cursor once it has read the whole log.
    /// `start` is the number of times that this node has started.
    pub(super) fn close(&mut self, start: u64) {
        self.successor = Some(Cursor::Start(start.saturating_add(1)));
    }

    /// Returns the sequence number to which a cursor points, or `None` if the log cannot continue from the cursor.
    /// `start` is the number of times that this node has started.
    fn resolve(&self, cursor: Cursor, start: u64) -> Option<u64> {
        let sequence = match cursor {
            Cursor::At { log, sequence } if log == self.id => sequence,
            Cursor::Start(number) if number == start => 0,
            _ => return None,
        };
        (self.first..=self.end()).contains(&sequence).then_some(sequence)
    }

    /// Records a poll from `node`. A poll confirms that `node` has delivered all messages before `cursor`. `receivers`
    /// has one element for each of the last messages before `cursor`, oldest first. Each element is the number of
    /// subscribers on `node` that received that message.
    pub(super) fn acknowledge(&mut self, node: NodeId, cursor: Cursor, receivers: &[u64], start: u64, now: Instant) {
        if self.successor == Some(cursor) {
            return self.unfollow(node);
        }

        let resolved = self.resolve(cursor, start);
        let next = resolved.unwrap_or(self.end());
        let counted = match self.followers.get(&node) {
            Some(follower) => follower.next,
            None => {
                // Do not register a node as a follower while it is far behind, because publishers would have to wait
                // for it.
                let is_stale = |entry: &mut Entry| now > entry.published_at + limits::PUBSUB_ACK_TIMEOUT / 2;
                if self.entry_mut(next).is_some_and(is_stale) {
                    return;
                }
                next
            }
        };

        if resolved.is_some() {
            // The receivers of the messages before `counted` were added by an earlier poll, so skip these messages. For
            // a repeated poll the range is empty, and no receiver is counted twice.
            for (sequence, count) in (counted..next).rev().zip(receivers.iter().rev()) {
                if let Some(entry) = self.entry_mut(sequence) {
                    entry.receivers = entry.receivers.saturating_add(*count);
                }
            }
        }
        self.followers.insert(node, Follower { next: next.max(counted), polled_at: now });
        self.answer_publishers();
    }

    /// Returns the next messages, starting at `cursor`. If there is nothing new, the returned batch is empty and its
    /// cursor equals `cursor`.
    pub(super) fn read(&self, cursor: Cursor, start: u64) -> PollBatch {
        if self.successor == Some(cursor) {
            return PollBatch { follows_gap: false, messages: Vec::new(), cursor };
        }

        let resolved = self.resolve(cursor, start);
        let from = resolved.unwrap_or(self.end());
        let mut messages = Vec::new();
        let mut bytes = 0;
        for entry in self.entries.range(self.index(from).unwrap_or(self.entries.len())..) {
            if bytes >= limits::PUBSUB_BATCH_BYTES {
                break;
            }
            bytes += entry.size();
            messages.push(entry.message.clone());
        }

        let position = Cursor::At { log: self.id, sequence: from + messages.len() as u64 };
        let cursor = self.successor.filter(|_| messages.is_empty()).unwrap_or(position);
        PollBatch { follows_gap: resolved.is_none(), messages, cursor }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dynamomini_wire::blob::Blob;
    use dynamomini_wire::pubsub::{ChannelKind, Message};

    use super::*;

    const ID: u64 = 7;
    const START: u64 = 3;

    fn at(sequence: u64) -> Cursor {
        Cursor::At { log: ID, sequence }
    }

    fn message(size: usize) -> Item {
        let payload = Blob(Bytes::from(vec![0; size]));
        Item::Message(Message { kind: ChannelKind::Plain, channel: Blob::copy(b"c"), payload })
    }

    #[test]
    fn repeated_poll_is_counted_once() {
        let (mut log, now) = (MessageLog::new(ID), Instant::now());
        for node in [1, 2] {
            log.acknowledge(NodeId(node), Cursor::Unknown, &[], START, now);
        }
        let (_, mut receivers) = log.append(message(1), now).unwrap();
        for _ in 0..2 {
            log.acknowledge(NodeId(1), at(1), &[5], START, now);
        }
        assert!(receivers.try_recv().is_err(), "the second follower has not acknowledged the message");
        log.acknowledge(NodeId(2), at(1), &[1], START, now);
        assert_eq!(receivers.try_recv(), Ok(6));
    }

    #[test]
    fn only_provable_continuity_is_no_gap() {
        let (mut log, now) = (MessageLog::new(ID), Instant::now());
        log.append(message(1), now).unwrap();
        let other_log = Cursor::At { log: ID + 1, sequence: 0 };
        let cursors = [at(0), at(1), Cursor::Start(START), at(2), other_log, Cursor::Start(2), Cursor::Unknown];
        let gaps = |log: &MessageLog| cursors.map(|cursor| log.read(cursor, START).follows_gap);
        assert_eq!(gaps(&log), [false, false, false, true, true, true, true]);
        log.trim(now + limits::PUBSUB_RETENTION);
        assert_eq!(gaps(&log), [true, false, true, true, true, true, true]);
    }

    #[test]
    fn closed_log_is_read_to_its_end() {
        let (mut log, now) = (MessageLog::new(ID), Instant::now());
        log.append(message(1), now).unwrap();
        log.close(START);
        assert!(log.append(message(1), now).is_err());
        let next = Cursor::Start(START + 1);
        let batches = [at(0), at(1), next].map(|cursor| log.read(cursor, START));
        let batches = batches.map(|batch| (batch.follows_gap, batch.messages.len(), batch.cursor));
        assert_eq!(batches, [(false, 1, at(1)), (false, 0, next), (false, 0, next)]);
    }

    #[test]
    fn full_log_evicts_only_answered_messages() {
        let (mut log, now) = (MessageLog::new(ID), Instant::now());
        log.acknowledge(NodeId(1), Cursor::Unknown, &[], START, now);
        let large = message(limits::PUBSUB_LOG_BYTES / 8);
        assert_eq!((0..9).filter(|_| log.append(large.clone(), now).is_ok()).count(), 7);
        log.give_up_on(0);
        assert!(log.append(large, now).is_ok() && log.read(at(0), START).follows_gap);

        // Publishers wait for the follower again only once it has caught up.
        let later = now + limits::PUBSUB_ACK_TIMEOUT;
        log.acknowledge(NodeId(1), at(7), &[], START, later);
        assert!(!log.has_followers());
        log.acknowledge(NodeId(1), at(8), &[], START, later);
        assert!(log.has_followers());
    }
}
