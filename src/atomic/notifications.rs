//! The notifications that a batch publishes once it has committed. `node::pubsub` restores their order.
//!
//! This is a transactional outbox. The batch writes its notifications into one internal record, so the next sequencer can
//! publish them again if this one fails before it knows the outcome.

use bytes::Bytes;
use dynamomini_coordinator::publisher::Receivers;
use dynamomini_model::event_flags::{EventFlag, EventFlags};
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_wire::atomic::{Outcome, Output};
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::pubsub::{Committed, KeyEvent, Notification, Origin};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

/// The approximate memory of a notification apart from its contents.
const NOTIFICATION_OVERHEAD: usize = 128;

/// A transaction of a bundle.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Source {
    pub(super) session: u64,
    pub(super) sequence: u64,
    pub(super) index: usize,
}

/// A message whose transaction gets no response until the other nodes have received the message.
#[derive(Debug, Clone, Copy)]
pub(super) struct Awaited {
    pub(super) source: Source,
    is_counted: bool,
}

#[derive(Debug)]
struct Pending {
    notification: Notification,
    /// Present for every [`Notification::Message`].
    awaited: Option<Awaited>,
    /// Whether the notification survives a rollback.
    is_permanent: bool,
}

/// The notifications of the current batch, in order.
#[derive(Debug, Default)]
pub(super) struct PendingNotifications {
    /// Whether transactions may add messages. Otherwise their listeners publish them.
    pub(super) accepts_messages: bool,
    /// The keyspace events that the batch publishes.
    pub(super) event_flags: EventFlags,
    /// The transaction that is running.
    pub(super) source: Source,
    pending: Vec<Pending>,
    bytes: usize,
}

impl PendingNotifications {
    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn push(&mut self, notification: Notification, is_counted: bool) {
        let awaited =
            matches!(notification, Notification::Message(_)).then_some(Awaited { source: self.source, is_counted });
        self.add(Pending { notification, awaited, is_permanent: false });
    }

    /// Adds the event of an expiry, which is never undone.
    pub(super) fn push_expiry(&mut self, key: &[u8]) {
        if let Some(notification) = self.event(EventFlag::Expired, "expired", key) {
            self.add(Pending { notification, awaited: None, is_permanent: true });
        }
    }

    fn add(&mut self, pending: Pending) {
        self.bytes += NOTIFICATION_OVERHEAD + pending.notification.size();
        self.pending.push(pending);
    }

    /// Returns the notification of a keyspace event, unless its class is turned off.
    pub(super) fn event(&self, class: EventFlag, name: &'static str, key: &[u8]) -> Option<Notification> {
        let flags = self.event_flags;
        flags.publishes(class).then(|| Notification::Event(KeyEvent { name: name.into(), key: Blob::copy(key), flags }))
    }

    /// Checks whether the events of a write depend on the previous state of its key.
    pub(super) fn needs_old_state(&self) -> bool {
        self.event_flags.publishes(EventFlag::New) || self.event_flags.publishes(EventFlag::Expired)
    }

    /// Undoes the notifications after the first `len`, except for the permanent ones.
    pub(super) fn roll_back(&mut self, len: usize) {
        for undone in self.pending.extract_if(len.., |pending| !pending.is_permanent) {
            self.bytes -= NOTIFICATION_OVERHEAD + undone.notification.size();
        }
    }

    /// Returns the notifications, and an element for each message among them.
    pub(super) fn into_parts(self) -> (Vec<Notification>, Vec<Awaited>) {
        let awaited = self.pending.iter().filter_map(|pending| pending.awaited).collect();
        (self.pending.into_iter().map(|pending| pending.notification).collect(), awaited)
    }
}

/// The notifications of one batch.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Publication {
    /// The number of the last notification of an earlier batch, or 0 if its record has been deleted.
    pub(super) previous: u64,
    /// The number of the last notification. The numbers of a batch are consecutive.
    pub(super) last: u64,
    /// The notifications. The record omits them if they are large.
    pub(super) notifications: Vec<Notification>,
}

impl Publication {
    /// Returns the key of the record. Like the record of a session, it is deleted some minutes after its last change.
    pub(super) fn key() -> Bytes {
        InternalKey::Session.key(&[])
    }

    pub(super) fn decode(record: &Blob) -> Result<Self, ServeError> {
        blob::decode(&record.0)
            .map_err(|error| ServeError::Internal(format!("the record of published messages is unreadable: {error}")))
    }

    /// Encodes the record, with the notifications only if they have at most `bytes_max`.
    pub(super) fn encode(&self, bytes_max: usize) -> Bytes {
        let record = blob::encode(self).0;
        if record.len() <= bytes_max { record } else { blob::encode(&Self { notifications: Vec::new(), ..*self }).0 }
    }

    pub(super) fn into_items(self, keyspace: &Keyspace, origin: Origin) -> Vec<Committed> {
        let item = |number, previous, notification| Committed {
            keyspace: keyspace.clone(),
            number,
            previous,
            origin,
            notification,
        };
        if self.notifications.is_empty() {
            return vec![item(self.last, self.last, None)];
        }
        let mut items = Vec::with_capacity(self.notifications.len());
        let mut previous = self.previous;
        let mut number = self.last.saturating_sub(self.notifications.len() as u64);
        for notification in self.notifications {
            number += 1;
            items.push(item(number, previous, Some(notification)));
            previous = number;
        }
        items
    }
}

/// Waits until the messages of a bundle have been received, and appends their counts to the bundle's outcomes.
pub(super) async fn add_receivers(outcomes: &mut [Outcome], awaited: &[Awaited], receivers: Vec<Receivers>) {
    let mut counts = vec![Vec::new(); outcomes.len()];
    for (Awaited { source, is_counted }, count) in awaited.iter().zip(join_all(receivers).await) {
        if let Some(counts) = counts.get_mut(source.index).filter(|_| *is_counted) {
            counts.push(count);
        }
    }
    for (outcome, counts) in outcomes.iter_mut().zip(counts) {
        if let Ok(Output::Reply(reply)) = outcome
            && !counts.is_empty()
        {
            reply.0 = [&reply[..], &blob::encode(&counts)[..]].concat().into();
        }
    }
}
