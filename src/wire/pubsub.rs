//! Requests and replies for reading another node's pub/sub log and for counting that node's subscriptions.

use serde::{Deserialize, Serialize};

use crate::wire::blob::Blob;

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
pub struct Batch {
    /// Whether messages between the poll's cursor and this batch may be missing.
    pub follows_gap: bool,
    /// Consecutive messages.
    pub messages: Vec<Message>,
    /// The cursor for the next poll.
    pub cursor: Cursor,
}

/// The reply to a [`PubsubRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PubsubReply {
    /// The reply to a poll.
    Batch(Batch),
    /// The caller is no longer a follower.
    Unfollowed,
    /// Channels or patterns, each with its number of subscribers.
    Subscriptions(Vec<(Blob, u64)>),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::golden::hex;

    #[test]
    fn encoding_is_stable() {
        let cursor = Cursor::At { log: 7, sequence: 300 };
        assert_eq!(hex(&PubsubRequest::Poll { cursor, receivers: vec![2] }), "000207ac020102");
        let query = SubscriptionQuery::Named(ChannelKind::Shard, vec![Blob::copy(b"c")]);
        assert_eq!(hex(&PubsubRequest::Query(query)), "020101010163");
        let message = Message { kind: ChannelKind::Plain, channel: Blob::copy(b"c"), payload: Blob::copy(b"p") };
        let batch = Batch { follows_gap: true, messages: vec![message], cursor: Cursor::Start(4) };
        assert_eq!(hex(&PubsubReply::Batch(batch)), "00010100016301700104");
    }
}
