//! Checks the delivery guarantees of pub/sub against a history of publishers and subscribers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The ID of a message: the publishing connection, and the message's number on that connection.
pub(super) type MessageId = (u64, u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The connection was lost before the reply.
    Unknown,
    Published,
    Rejected,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Publication {
    pub(super) sent_at: Duration,
    pub(super) outcome: Outcome,
    /// Whether the pipeline's `SET` succeeded. That `SET` precedes the message, and sets the publisher's key to the
    /// number of the pipeline's last message.
    pub(super) is_written: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Subscription {
    pub(super) node: usize,
    pub(super) confirmed_at: Duration,
    pub(super) received: Vec<MessageId>,
    /// Pairs of a received message and the number that the subscriber then read from the publisher's key.
    pub(super) reads: Vec<(MessageId, u64)>,
    pub(super) is_disconnected: bool,
    /// Whether the node has counted a gap, and is allowed to keep its subscribers connected after one.
    pub(super) may_have_gap: bool,
}

/// A history that ends after the cluster has healed and all messages have had time to arrive.
#[derive(Debug, Clone, Default)]
pub(super) struct History {
    pub(super) publications: BTreeMap<MessageId, Publication>,
    pub(super) subscriptions: Vec<Subscription>,
}

impl History {
    /// Returns the first violation.
    pub(super) fn check(&self) -> Result<(), String> {
        self.subscriptions.iter().try_for_each(|subscription| {
            let (node, since) = (subscription.node, subscription.confirmed_at);
            self.check_subscription(subscription)
                .map_err(|error| format!("subscriber on n{node} since {since:?}: {error}"))
        })
    }

    fn check_subscription(&self, subscription: &Subscription) -> Result<(), String> {
        let mut latest = BTreeMap::new();
        for id @ (publisher, number) in &subscription.received {
            if self.publications.get(id).is_none_or(|publication| publication.outcome == Outcome::Rejected) {
                return Err(format!("{id:?} was never published"));
            }
            if latest.insert(*publisher, *number).is_some_and(|previous| previous >= *number) {
                return Err(format!("{id:?} is a duplicate or out of order"));
            }
        }

        let received: BTreeSet<_> = subscription.received.iter().collect();
        for (id @ (publisher, number), publication) in &self.publications {
            let is_due = publication.outcome == Outcome::Published && publication.sent_at > subscription.confirmed_at;
            if is_due && !received.contains(id) && !subscription.may_have_gap {
                if latest.get(publisher).is_some_and(|latest| latest > number) {
                    return Err(format!("{id:?} is missing before a later message"));
                }
                if !subscription.is_disconnected {
                    return Err(format!("{id:?} is missing without a disconnection"));
                }
            }
        }

        match subscription.reads.iter().find(|(id, read)| self.publications[id].is_written && *read < id.1) {
            Some((id, read)) => Err(format!("{id:?} arrived before its write; the key held {read}")),
            None => Ok(()),
        }
    }
}

#[test]
fn checker_detects_each_violation() {
    let check = |received: &[u64], read: u64, is_disconnected| {
        let publication =
            Publication { sent_at: Duration::from_secs(1), outcome: Outcome::Published, is_written: true };
        let received = received.iter().map(|number| (0, *number)).collect();
        let subscription =
            Subscription { received, reads: vec![((0, 1), read)], is_disconnected, ..Default::default() };
        let publications = (1..=3).map(|number| ((0, number), publication)).collect();
        History { publications, subscriptions: vec![subscription] }.check()
    };
    assert_eq!(check(&[1, 2, 3], 1, false), Ok(()));
    assert_eq!(check(&[1], 2, true), Ok(()));
    for (result, expected) in [
        (check(&[1, 2, 3, 4], 1, false), "never published"),
        (check(&[1, 2, 2, 3], 1, false), "duplicate"),
        (check(&[2, 1, 3], 1, false), "out of order"),
        (check(&[1, 3], 1, true), "before a later message"),
        (check(&[1, 2], 1, false), "without a disconnection"),
        (check(&[1, 2, 3], 0, false), "before its write"),
    ] {
        assert!(result.as_ref().is_err_and(|error| error.contains(expected)), "{expected}: {result:?}");
    }
}
