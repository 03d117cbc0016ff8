//! Requests and replies for reading another node's pub/sub log and for counting that node's subscriptions.

use std::borrow::Cow;

use dynamomini_model::event_flags::EventFlags;
use dynamomini_model::keyspace::Keyspace;
use serde::{Deserialize, Serialize};

use crate::blob::Blob;

/// The two independent sets of channel names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChannelKind {
    /// The channels of `PUBLISH`, which patterns also match.
    Plain,
    /// The channels of `SPUBLISH`.
    Shard,
}

/// A published message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The set of names to which the channel belongs.
    pub kind: ChannelKind,
    /// The name of the channel.
    pub channel: Blob,
    /// The content.
    pub payload: Blob,
}

impl Message {
    /// Returns the size of the channel and the content.
    pub fn size(&self) -> usize {
        self.channel.len() + self.payload.len()
    }
}

/// A keyspace event. Each node derives the channels, because only its listener knows the number of the database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyEvent {
    /// The name of the event, such as `del`.
    pub name: Cow<'static, str>,
    /// The key.
    pub key: Blob,
    /// The setting at the time of the event, which selects the channels.
    pub flags: EventFlags,
}

/// Something that a transaction in an atomic namespace reports to subscribers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Notification {
    /// A message of a script or of `MULTI`.
    Message(Message),
    /// A keyspace event.
    Event(KeyEvent),
}

impl Notification {
    /// Returns the size of the contents.
    pub fn size(&self) -> usize {
        match self {
            Self::Message(message) => message.size(),
            Self::Event(event) => event.name.len() + event.key.len(),
        }
    }
}

/// A notification with its position among all notifications of its namespace, whichever sequencers have published them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// The atomic namespace.
    pub keyspace: Keyspace,
    /// A change number of the namespace.
    pub number: u64,
    /// The number of the notification that must be delivered first, or 0 if there has been none for a long time.
    pub previous: u64,
    /// The reason why the sequencer has published the notification.
    pub origin: Origin,
    /// The notification. Without one, the item only reveals that the notifications up to `previous` exist.
    pub notification: Option<Notification>,
}

/// The reason why a sequencer publishes a notification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// The sequencer has committed the transaction.
    Commit,
    /// The sequencer has found the notification in the register, and cannot know whether it has been published.
    Repeat,
    /// Like [`Self::Repeat`], for a notification that is too old for a node that has started to follow in the meantime.
    StaleRepeat,
}

/// An entry of a node's pub/sub log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    /// A message that a client has published through the node.
    Message(Message),
    /// A notification from a sequencer on the node.
    Committed(Committed),
}

impl Item {
    /// Returns the size of the contents.
    pub fn size(&self) -> usize {
        match self {
            Self::Message(message) => message.size(),
            Self::Committed(committed) => committed.notification.as_ref().map_or(0, Notification::size),
        }
    }
}

/// A position in a node's pub/sub log, which holds the messages that were published through that node. Each follower
/// (another node that reads the log) keeps its own cursor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cursor {
    /// The follower has no position yet.
    Unknown,
    /// The beginning of a log. A node creates a new log each time its process starts, and `Start(n)` refers to the log
    /// of the node's n-th start. The follower has no unread messages in the node's earlier logs.
    Start(u64),
    /// A position in the log of one process.
    At {
        /// The random ID of the log.
        log: u64,
        /// The sequence number of the next message.
        sequence: u64,
    },
}

/// A question about the subscriptions on one node. The answer is a list of names, each with its number of subscribers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubscriptionQuery {
    /// The channels that have subscribers and match a pattern.
    Matching(ChannelKind, Blob),
    /// The channels in this list that have subscribers. The list contains no duplicates.
    Named(ChannelKind, Vec<Blob>),
    /// The patterns that have subscribers.
    Patterns,
}

/// A pub/sub request from one node to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PubsubRequest {
    /// Acknowledge the messages before the cursor, and long-poll for later ones.
    Poll {
        /// The cursor of the previous batch.
        cursor: Cursor,
        /// The number of receivers of each message in the previous batch.
        receivers: Vec<u64>,
    },
    /// Stop following the log. The node then no longer waits for the caller to acknowledge messages.
    Unfollow,
    /// Count subscriptions.
    Query(SubscriptionQuery),
}

/// The reply to a poll. An empty batch is a heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PollBatch {
    /// Whether messages between the poll's cursor and this batch may be missing.
    pub follows_gap: bool,
    /// Consecutive messages.
    pub messages: Vec<Item>,
    /// The cursor for the next poll.
    pub cursor: Cursor,
}

/// The reply to a [`PubsubRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PubsubReply {
    /// Retired. The variant only keeps its position.
    Batch,
    /// The caller is no longer a follower.
    Unfollowed,
    /// Channels or patterns, each with its number of subscribers.
    Subscriptions(Vec<(Blob, u64)>),
    /// The reply to a poll.
    Items(PollBatch),
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::Namespace;

    use super::*;
    use crate::golden::hex;

    #[test]
    fn encoding_is_stable() {
        let cursor = Cursor::At { log: 7, sequence: 300 };
        assert_eq!(hex(&PubsubRequest::Poll { cursor, receivers: vec![2] }), "000207ac020102");
        let query = SubscriptionQuery::Named(ChannelKind::Shard, vec![Blob::copy(b"c")]);
        assert_eq!(hex(&PubsubRequest::Query(query)), "020101010163");
        let message = Message { kind: ChannelKind::Plain, channel: Blob::copy(b"c"), payload: Blob::copy(b"p") };

        let keyspace = Keyspace::configured(&Namespace::new("n").unwrap());
        let notification = Some(Notification::Message(message));
        let item =
            Item::Committed(Committed { keyspace, number: 9, previous: 8, origin: Origin::Repeat, notification });
        let batch = PollBatch { follows_gap: false, messages: vec![item], cursor: Cursor::Start(4) };
        assert_eq!(hex(&PubsubReply::Items(batch)), "03000101016e090801010000016301700104");
    }
}
