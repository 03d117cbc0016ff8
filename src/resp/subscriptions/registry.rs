//! The subscriptions of all connections of one node.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use dynamomini_commands::args::{glob_matches, literal_prefix};
use dynamomini_commands::reply::{CommandError, Reply};
use dynamomini_common::headroom::Headroom;
use dynamomini_node::{RedisMeters, Subscribers};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::pubsub::{ChannelKind, KeyEvent, Message, SubscriptionQuery};
use parking_lot::Mutex;

use crate::limits;
use crate::subscriptions::event_channels::EventChannels;
use crate::subscriptions::mailbox::{Frame, Mailbox, QueuedBytes};

/// The approximate number of bytes that a subscription takes in memory, excluding its channel name or pattern.
const SUBSCRIPTION_OVERHEAD: usize = 256;
/// The free memory that new subscriptions need, as a multiple of their size. Their confirmations take the rest.
const SUBSCRIBE_MEMORY_FACTOR: usize = 3;

/// The kind of name to which a connection subscribes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Topic {
    Channel,
    Pattern,
    ShardChannel,
}

impl Topic {
    pub(crate) const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::ShardChannel];

    fn of(kind: ChannelKind) -> Self {
        match kind {
            ChannelKind::Plain => Self::Channel,
            ChannelKind::Shard => Self::ShardChannel,
        }
    }

    /// Returns the words with which the confirmation replies start: one for subscribing and one for unsubscribing.
    fn confirmations(self) -> (&'static str, &'static str) {
        match self {
            Self::Channel => ("subscribe", "unsubscribe"),
            Self::Pattern => ("psubscribe", "punsubscribe"),
            Self::ShardChannel => ("ssubscribe", "sunsubscribe"),
        }
    }
}

/// The gaps in the published messages at which a node disconnects its subscribers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GapPolicy {
    /// Gaps are only counted.
    Never,
    /// Another node has discarded messages, or keeps running while it is unreachable.
    KnownLoss,
    /// Also the failure of a node that may have had no messages.
    AnyGap,
}

/// Estimates the cost of matching a pattern, as the number of pattern bytes that may be compared with each byte of a
/// channel name. The literal prefix and suffix of the pattern are compared only once, and are not counted.
fn pattern_cost(pattern: &[u8]) -> usize {
    let (head, _) = split_literal_suffix(pattern);
    (head.len() - literal_prefix(head).len()).max(1)
}

/// Splits off the literal text that a pattern ends with. Patterns with classes or escapes are not split.
fn split_literal_suffix(pattern: &[u8]) -> (&[u8], &[u8]) {
    let is_simple = !pattern.iter().any(|byte| b"[\\".contains(byte));
    let last_wildcard = pattern.iter().rposition(|byte| b"*?".contains(byte)).filter(|_| is_simple);
    pattern.split_at(last_wildcard.map_or(pattern.len(), |index| index + 1))
}

/// Matches a channel name at the cost that [`pattern_cost`] states.
fn pattern_matches(pattern: &[u8], channel: &[u8]) -> bool {
    let (head, suffix) = split_literal_suffix(pattern);
    channel.strip_suffix(suffix).is_some_and(|rest| glob_matches(head, rest))
}

/// The subscriptions of one connection.
#[derive(Debug)]
struct Member {
    mailbox: Arc<Mailbox>,
    names: [BTreeSet<Bytes>; 3],
}

impl Member {
    /// Returns the subscription count that a confirmation reports. As in Redis, shard channels are counted separately.
    fn count(&self, topic: Topic) -> usize {
        let [channels, patterns, shard_channels] = self.names.each_ref().map(BTreeSet::len);
        if topic == Topic::ShardChannel { shard_channels } else { channels + patterns }
    }
}

#[derive(Debug, Default)]
struct Tables {
    /// The connections that have a subscription, by connection ID.
    members: BTreeMap<u64, Member>,
    /// For each topic, the mailboxes that are subscribed to each name, by connection ID.
    mailboxes: [BTreeMap<Bytes, BTreeMap<u64, Arc<Mailbox>>>; 3],
    /// The memory of all subscriptions.
    bytes: usize,
    /// The sum of `pattern_cost` over the distinct patterns.
    pattern_cost: usize,
}

impl Tables {
    /// Checks that a connection's new subscriptions stay within the node's fixed limits. Returns their size.
    fn check_limits(&self, id: u64, topic: Topic, names: &[Bytes]) -> Result<usize, CommandError> {
        let mailboxes = &self.mailboxes[topic as usize];
        let distinct: BTreeSet<&Bytes> = names.iter().collect();
        let (mut bytes, mut cost) = (self.bytes, self.pattern_cost);
        for name in distinct {
            let existing = mailboxes.get(name);
            if !existing.is_some_and(|existing| existing.contains_key(&id)) {
                bytes += name.len() + SUBSCRIPTION_OVERHEAD;
            }
            if topic == Topic::Pattern && existing.is_none() {
                cost += pattern_cost(name);
            }
        }

        if bytes > limits::PUBSUB_SUBSCRIPTION_BYTES {
            let limit = limits::PUBSUB_SUBSCRIPTION_BYTES;
            return Err(CommandError::err(format!("the subscriptions on this node would exceed {limit} bytes")));
        }
        if cost > limits::PUBSUB_PATTERN_BYTES {
            let limit = limits::PUBSUB_PATTERN_BYTES;
            return Err(CommandError::err(format!(
                "the patterns on this node would exceed {limit} bytes, counted from the first to the last wildcard of each"
            )));
        }
        Ok(bytes - self.bytes)
    }

    /// Adds a subscription if it is new, and returns the connection's number of subscriptions.
    fn add(&mut self, id: u64, mailbox: &Arc<Mailbox>, topic: Topic, name: &Bytes) -> usize {
        let member = self.members.entry(id);
        let member = member.or_insert_with(|| Member { mailbox: mailbox.clone(), names: Default::default() });
        if member.names[topic as usize].insert(name.clone()) {
            let mailboxes = self.mailboxes[topic as usize].entry(name.clone()).or_default();
            if topic == Topic::Pattern && mailboxes.is_empty() {
                self.pattern_cost += pattern_cost(name);
            }
            mailboxes.insert(id, mailbox.clone());
            self.bytes += name.len() + SUBSCRIPTION_OVERHEAD;
        }
        member.count(topic)
    }

    /// Removes a subscription if it exists, and returns the connection's number of subscriptions.
    fn remove(&mut self, id: u64, topic: Topic, name: &[u8]) -> usize {
        let Some(member) = self.members.get_mut(&id) else { return 0 };
        let table = &mut self.mailboxes[topic as usize];
        if member.names[topic as usize].remove(name)
            && let Some(mailboxes) = table.get_mut(name)
        {
            mailboxes.remove(&id);
            self.bytes -= name.len() + SUBSCRIPTION_OVERHEAD;
            if mailboxes.is_empty() {
                table.remove(name);
                self.pattern_cost -= if topic == Topic::Pattern { pattern_cost(name) } else { 0 };
            }
        }

        let count = member.count(topic);
        if member.names.iter().all(BTreeSet::is_empty) {
            self.members.remove(&id);
        }
        count
    }

    fn names(&self, id: u64, topic: Topic) -> Vec<Bytes> {
        self.members.get(&id).into_iter().flat_map(|member| &member.names[topic as usize]).cloned().collect()
    }
}

/// The numbers of distinct channels and patterns that have a subscriber, and the number of subscribed connections.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SubscriptionCounts {
    pub(crate) channels: usize,
    pub(crate) patterns: usize,
    pub(crate) shard_channels: usize,
    pub(crate) subscribers: usize,
}

/// The subscriptions of a node. Confirmations and messages are both added to mailboxes under the `tables` lock. A
/// subscriber therefore receives a channel's messages only between the subscribe confirmation and the unsubscribe
/// confirmation.
#[derive(Debug)]
pub(crate) struct Registry {
    tables: Mutex<Tables>,
    queued: QueuedBytes,
    meters: Arc<RedisMeters>,
    headroom: Arc<Headroom>,
    /// Whether the subscribers are disconnected when they may have missed a message.
    disconnects_at: GapPolicy,
    pub(crate) event_channels: EventChannels,
}

impl Registry {
    pub(crate) fn new(
        meters: Arc<RedisMeters>,
        headroom: Arc<Headroom>,
        disconnects_at: GapPolicy,
        event_channels: EventChannels,
    ) -> Arc<Self> {
        Arc::new(Self {
            tables: Mutex::default(),
            queued: QueuedBytes::default(),
            meters,
            headroom,
            disconnects_at,
            event_channels,
        })
    }

    pub(super) fn new_mailbox(&self) -> Arc<Mailbox> {
        Mailbox::new(&self.queued)
    }

    pub(crate) fn counts(&self) -> SubscriptionCounts {
        let tables = self.tables.lock();
        let [channels, patterns, shard_channels] = tables.mailboxes.each_ref().map(BTreeMap::len);
        SubscriptionCounts { channels, patterns, shard_channels, subscribers: tables.members.len() }
    }

    /// Returns whether a connection has a subscription.
    pub(crate) fn contains(&self, id: u64) -> bool {
        self.tables.lock().members.contains_key(&id)
    }

    /// Returns the number of a connection's subscriptions for each of [`Topic::ALL`].
    pub(crate) fn counts_of(&self, id: u64) -> [usize; 3] {
        self.tables.lock().members.get(&id).map_or([0; 3], |member| member.names.each_ref().map(BTreeSet::len))
    }

    /// Returns the names to which a connection is subscribed.
    pub(super) fn names(&self, id: u64, topic: Topic) -> Vec<Bytes> {
        self.tables.lock().names(id, topic)
    }

    /// Subscribes a connection to all of `names`, and queues the confirmations. If that would exceed a limit, no
    /// subscription is added.
    pub(super) fn subscribe(
        &self,
        id: u64,
        mailbox: &Arc<Mailbox>,
        topic: Topic,
        names: &[Bytes],
    ) -> Result<(), CommandError> {
        let mut tables = self.tables.lock();
        let added = tables.check_limits(id, topic, names)?;
        let needed = SUBSCRIBE_MEMORY_FACTOR * added;
        if !self.headroom.fits(needed, tables.bytes + added) {
            return Err(CommandError::unavailable("the subscriptions would exceed this node's memory limit"));
        }
        self.headroom.take(needed, tables.bytes + added);

        for name in names {
            // Copy the name, because a slice would keep the connection's whole input buffer alive.
            let name = Bytes::copy_from_slice(name);
            let count = tables.add(id, mailbox, topic, &name);
            self.confirm(mailbox, topic.confirmations().0, Some(name), count);
        }
        Ok(())
    }

    /// Unsubscribes a connection from the names, or from all names of the topic if none are given, and queues the
    /// confirmations.
    pub(super) fn unsubscribe(&self, id: u64, mailbox: &Mailbox, topic: Topic, names: &[Bytes]) {
        let mut tables = self.tables.lock();
        let names = if names.is_empty() { tables.names(id, topic) } else { names.to_vec() };
        let kind = topic.confirmations().1;
        if names.is_empty() {
            self.confirm(mailbox, kind, None, tables.members.get(&id).map_or(0, |member| member.count(topic)));
        }
        for name in names {
            let count = tables.remove(id, topic, &name);
            self.confirm(mailbox, kind, Some(name), count);
        }
    }

    /// Removes all subscriptions of a connection without confirmations.
    pub(super) fn remove(&self, id: u64) {
        let mut tables = self.tables.lock();
        for topic in Topic::ALL {
            for name in tables.names(id, topic) {
                tables.remove(id, topic, &name);
            }
        }
    }

    fn confirm(&self, mailbox: &Mailbox, kind: &'static str, name: Option<Bytes>, count: usize) {
        mailbox.push(&Frame::new(vec![label(kind), Reply::bulk_or_null(name), Reply::count(count)], &self.queued));
    }

    /// Disconnects the subscribers with the largest backlogs until the total size of all mailboxes is within the node's
    /// limit. If the node is out of memory, the total is halved.
    fn enforce_total(&self, tables: &Tables) {
        let queued = self.queued.get();
        let is_memory_short = !self.headroom.fits(1, queued);
        let limit = if is_memory_short { queued / 2 } else { limits::PUBSUB_QUEUED_BYTES };
        if queued <= limit {
            return;
        }
        let mailboxes = tables.members.values().map(|member| (member.mailbox.backlog(), &member.mailbox));
        let mut mailboxes: Vec<_> = mailboxes.filter(|(backlog, _)| *backlog > 0).collect();
        mailboxes.sort_by_key(|(backlog, _)| *backlog);
        while self.queued.get() > limit
            && let Some((_, mailbox)) = mailboxes.pop()
        {
            mailbox.evict();
        }
    }
}

fn label(text: &'static str) -> Reply {
    Reply::Bulk(Bytes::from_static(text.as_bytes()))
}

impl Subscribers for Registry {
    fn deliver(&self, Message { kind, channel, payload }: &Message) -> u64 {
        let subject = self.event_channels.subject(channel, payload).filter(|_| *kind == ChannelKind::Plain);
        let may_receive = |mailbox: &Mailbox| subject.is_none_or(|(namespace, key)| mailbox.may_read(namespace, key));
        let tables = self.tables.lock();
        let mut content = None;
        let mut receivers = 0;
        let mut send = |mut items: Vec<Reply>, mailboxes: &BTreeMap<u64, Arc<Mailbox>>| {
            let content = content.get_or_insert_with(|| [channel, payload].map(|part| self.queued.copy(part)));
            items.extend(content.clone().map(Reply::Bulk));
            let frame = Frame::new(items, &self.queued);
            receivers +=
                mailboxes.values().filter(|mailbox| may_receive(mailbox) && mailbox.push(&frame)).count() as u64;
        };

        if let Some(mailboxes) = tables.mailboxes[Topic::of(*kind) as usize].get(&channel[..]) {
            send(vec![label(if *kind == ChannelKind::Plain { "message" } else { "smessage" })], mailboxes);
        }
        if *kind == ChannelKind::Plain {
            for (pattern, mailboxes) in &tables.mailboxes[Topic::Pattern as usize] {
                if pattern_matches(pattern, channel) {
                    send(vec![label("pmessage"), Reply::Bulk(pattern.clone())], mailboxes);
                }
            }
        }

        self.enforce_total(&tables);
        self.meters.messages_delivered.add(receivers);
        receivers
    }

    fn deliver_event(&self, namespace: &str, event: &KeyEvent) {
        for message in self.event_channels.messages(namespace, event).into_iter().flatten() {
            self.deliver(&message);
        }
    }

    fn disconnect_all(&self) -> usize {
        let tables = self.tables.lock();
        tables.members.values().for_each(|member| member.mailbox.close_at_gap());
        tables.members.len()
    }

    fn on_gap(&self, missed: u64, is_loss_likely: bool) -> usize {
        let disconnects = match self.disconnects_at {
            GapPolicy::Never => false,
            GapPolicy::KnownLoss => is_loss_likely,
            GapPolicy::AnyGap => true,
        };
        let affected = if disconnects { self.disconnect_all() } else { self.subscriber_count() };
        if affected > 0 {
            self.meters.message_gaps.increment();
            self.meters.messages_missed.add(missed);
        }
        affected
    }

    fn query(&self, query: &SubscriptionQuery) -> Result<Vec<(Blob, u64)>, ServeError> {
        let row = |(name, mailboxes): (&Bytes, &BTreeMap<u64, _>)| (Blob(name.clone()), mailboxes.len() as u64);
        let tables = self.tables.lock();
        match query {
            SubscriptionQuery::Patterns => Ok(tables.mailboxes[Topic::Pattern as usize].iter().map(row).collect()),
            SubscriptionQuery::Named(kind, names) => {
                let table = &tables.mailboxes[Topic::of(*kind) as usize];
                Ok(names.iter().filter_map(|name| table.get_key_value(&name[..])).map(row).collect())
            }
            SubscriptionQuery::Matching(kind, pattern) => {
                let prefix = literal_prefix(pattern);
                let table = &tables.mailboxes[Topic::of(*kind) as usize];
                let candidates = table.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
                let mut rows: Vec<_> = candidates.take_while(|(name, _)| name.starts_with(prefix)).map(row).collect();
                drop(tables);

                let bytes: usize = rows.iter().map(|(name, _)| name.len()).sum();
                if bytes.saturating_mul(pattern_cost(pattern)) > limits::PUBSUB_QUERY_STEPS {
                    return Err(ServeError::Limit(format!(
                        "matching the pattern could take more than {} steps; use a shorter pattern or a longer prefix",
                        limits::PUBSUB_QUERY_STEPS
                    ).into()));
                }
                rows.retain(|(name, _)| pattern_matches(pattern, name));
                Ok(rows)
            }
        }
    }

    fn subscriber_count(&self) -> usize {
        self.counts().subscribers
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_node::DisconnectReason;

    use super::*;

    fn subscribed(registry: &Registry, id: u64, topic: Topic, name: &str) -> Arc<Mailbox> {
        let mailbox = registry.new_mailbox();
        registry.subscribe(id, &mailbox, topic, &[Bytes::from(name.to_owned())]).unwrap();
        mailbox.pop().unwrap();
        mailbox
    }

    fn deliver(registry: &Registry, channel: &str, size: usize) -> u64 {
        let (channel, payload) = (Blob::copy(channel.as_bytes()), Blob(vec![0; size].into()));
        registry.deliver(&Message { kind: ChannelKind::Plain, channel, payload })
    }

    fn registry() -> Arc<Registry> {
        let databases = Arc::new(crate::databases::Databases::new(&[], None));
        let channels = EventChannels { databases, prefixes: Vec::new() };
        Registry::new(Arc::default(), Arc::default(), GapPolicy::AnyGap, channels)
    }

    #[test]
    fn shared_message_is_charged_once_and_released() {
        let registry = registry();
        let mailboxes: Vec<_> = (0..100).map(|id| subscribed(&registry, id, Topic::Pattern, "c*")).collect();
        assert_eq!(deliver(&registry, "c", limits::VALUE_MAX), 100);
        assert!(registry.queued.get() < 2 * limits::VALUE_MAX);

        (0..100).for_each(|id| registry.remove(id));
        drop(mailboxes);
        let tables = registry.tables.lock();
        assert_eq!((registry.queued.get(), tables.bytes, tables.pattern_cost, tables.members.len()), (0, 0, 0, 0));
    }

    #[test]
    fn node_limit_evicts_largest_backlog() {
        let registry = registry();
        let size = limits::PUBSUB_SUBSCRIBER_BYTES / 2;
        let count = (limits::PUBSUB_QUEUED_BYTES / size) as u64;
        let mailboxes: Vec<_> =
            (0..count).map(|id| subscribed(&registry, id, Topic::Channel, &id.to_string())).collect();
        deliver(&registry, "3", 1);
        for id in 0..count {
            deliver(&registry, &id.to_string(), size);
        }
        let is_evicted =
            |(_, mailbox): &(usize, &Arc<Mailbox>)| mailbox.closed() == Some(DisconnectReason::SlowSubscriber);
        assert_eq!(mailboxes.iter().enumerate().filter(is_evicted).map(|(id, _)| id).collect::<Vec<_>>(), [3]);
    }

    #[test]
    fn literal_suffix_is_free_and_matches_alike() {
        assert_eq!(pattern_cost(b"tenant:*:order:0123456789"), 1);
        let patterns = ["*", "*b", "a*b", "a?b", "*a*ab", "?", "ab", "", "a\\*b", "*[ab]b", "*[ab"];
        for (pattern, channel) in patterns.iter().flat_map(|p| ["", "b", "ab", "aab", "a*b", "aba"].map(|c| (p, c))) {
            let (pattern, channel) = (pattern.as_bytes(), channel.as_bytes());
            assert_eq!(pattern_matches(pattern, channel), glob_matches(pattern, channel), "{pattern:?} {channel:?}");
        }
    }

    #[test]
    fn pattern_limit_counts_distinct_wildcard_bytes() {
        let registry = registry();
        let costly = |prefix: &str| format!("{prefix}{}", "?".repeat(limits::PUBSUB_PATTERN_BYTES / 2));
        let mailbox = subscribed(&registry, 1, Topic::Pattern, &costly("a"));
        subscribed(&registry, 2, Topic::Pattern, &costly("a"));
        let rejected = registry.subscribe(1, &mailbox, Topic::Pattern, &[costly("b").into(), "c*".into()]);
        assert!(rejected.is_err() && mailbox.pop().is_none() && registry.counts().patterns == 1);
        subscribed(&registry, 3, Topic::Pattern, &costly("b"));
    }
}
