//! The metrics of the Redis listener. A node without a listener reports them as zero.

use crate::common::meter::{Counter, Family, Value, labels};

labels! {
    /// The reason why a node closed a Redis connection.
    pub DisconnectReason {
        LoginTimeout => "login_timeout",
        UnreadReplies => "unread_replies",
        SlowSubscriber => "slow_subscriber",
        MissedMessages => "missed_messages",
    }
}

/// The counters that the Redis listener updates.
#[derive(Debug, Default)]
pub struct RedisMeters {
    /// Attempts to authenticate with a wrong name or password.
    pub failed_logins: Counter,
    /// Messages published through this node.
    pub messages_published: Counter,
    /// Messages queued for this node's subscribers, once for each subscription.
    pub messages_delivered: Counter,
    disconnects: [Counter; DisconnectReason::ALL.len()],
}

impl RedisMeters {
    /// Returns the number of connections that the node closed for a reason.
    pub fn disconnects(&self, reason: DisconnectReason) -> &Counter {
        &self.disconnects[reason as usize]
    }

    pub(super) fn families(&self) -> Vec<Family> {
        let help = "Redis connections that the node closed, by reason.";
        let mut disconnects = Family::new("dynamomini_redis_disconnects_total", help);
        for reason in DisconnectReason::ALL {
            let count = Value::Counter(self.disconnects(reason).get() as f64);
            disconnects = disconnects.with([("reason", reason.label())], count);
        }

        let counters = [
            (
                "dynamomini_redis_failed_logins_total",
                "Attempts of Redis clients to authenticate with a wrong name or password.",
                &self.failed_logins,
            ),
            ("dynamomini_pubsub_published_total", "Messages published through this node.", &self.messages_published),
            (
                "dynamomini_pubsub_delivered_total",
                "Messages queued for this node's subscribers, once for each subscription.",
                &self.messages_delivered,
            ),
        ];
        let counters = counters.map(|(name, help, counter)| Family::counter(name, help, counter.get()));
        counters.into_iter().chain([disconnects]).collect()
    }
}
