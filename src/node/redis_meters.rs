//! The metrics of the Redis listener. A node without a listener reports them as zero.

use std::sync::OnceLock;

use dynamomini_common::labels;
use dynamomini_common::meter::{Counter, Family, Gauge, Value};
use dynamomini_wire::examine::RedisConnections;

labels! {
    /// The reason why a node closed a Redis connection.
    pub DisconnectReason {
        LoginTimeout => "login_timeout",
        IdleTimeout => "idle_timeout",
        UnreadReplies => "unread_replies",
        SlowSubscriber => "slow_subscriber",
        MissedMessages => "missed_messages",
        LateInput => "late_input",
        Isolated => "isolated",
        Outage => "outage",
        Killed => "killed",
    }
}

labels! {
    /// The reason why a script was aborted.
    pub ScriptAbortReason {
        Time => "time",
        Memory => "memory",
        Output => "output",
        Killed => "killed",
        SecondKey => "second_key",
    }
}

/// The counters that the Redis listener updates.
#[derive(Debug, Default)]
pub struct RedisMeters {
    /// The open connections.
    pub connections: Gauge,
    /// The maximum number of connections. It is set when the listener starts serving.
    pub connections_max: OnceLock<usize>,
    /// Connections that were rejected at that limit.
    pub rejected_connections: Counter,
    /// Attempts to authenticate with a wrong name or password.
    pub failed_logins: Counter,
    /// Messages published through this node.
    pub messages_published: Counter,
    /// Messages queued for this node's subscribers, once for each subscription.
    pub messages_delivered: Counter,
    /// Failures of other nodes after which this node's subscribers may have missed messages.
    pub message_gaps: Counter,
    /// Messages that are known to be missing in those gaps.
    pub messages_missed: Counter,
    /// Scripts that clients have sent to this node.
    pub scripts: Counter,
    /// `EVALSHA` commands whose script was not in this node's cache.
    pub script_cache_misses: Counter,
    script_aborts: [Counter; ScriptAbortReason::ALL.len()],
    disconnects: [Counter; DisconnectReason::ALL.len()],
}

impl RedisMeters {
    /// Returns the number of connections that the node closed for a reason.
    pub fn disconnects(&self, reason: DisconnectReason) -> &Counter {
        &self.disconnects[reason as usize]
    }

    /// Returns the number of scripts from this node's clients that were aborted for a reason.
    pub fn script_aborts(&self, reason: ScriptAbortReason) -> &Counter {
        &self.script_aborts[reason as usize]
    }

    /// Returns the state of the connections, or `None` if the node has no listener.
    pub(super) fn connection_report(&self) -> Option<RedisConnections> {
        Some(RedisConnections {
            open: self.connections.get() as u64,
            limit: *self.connections_max.get()? as u64,
            rejected: self.rejected_connections.get(),
        })
    }

    pub(super) fn families(&self) -> Vec<Family> {
        let limit = self.connections_max.get().copied().unwrap_or(0);
        let gauges = [
            Family::gauge("dynamomini_redis_connections", "Open Redis connections.", self.connections.get() as u64),
            Family::gauge("dynamomini_redis_connections_max", "The setting redis.max_connections.", limit as u64),
        ];

        let help = "Scripts from this node's clients that were aborted and wrote nothing, by reason.";
        let mut aborts = Family::new("dynamomini_redis_script_aborts_total", help);
        for reason in ScriptAbortReason::ALL {
            aborts = aborts.with([("reason", reason.label())], Value::Counter(self.script_aborts(reason).get() as f64));
        }

        let help = "Redis connections that the node closed, by reason.";
        let mut disconnects = Family::new("dynamomini_redis_disconnects_total", help);
        for reason in DisconnectReason::ALL {
            let count = Value::Counter(self.disconnects(reason).get() as f64);
            disconnects = disconnects.with([("reason", reason.label())], count);
        }

        let counters = [
            (
                "dynamomini_redis_rejected_connections_total",
                "Redis connections that were rejected at the limit.",
                &self.rejected_connections,
            ),
            ("dynamomini_redis_scripts_total", "Scripts that clients have sent to this node.", &self.scripts),
            (
                "dynamomini_redis_script_cache_misses_total",
                "EVALSHA commands whose script was not in this node's cache.",
                &self.script_cache_misses,
            ),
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
            (
                "dynamomini_pubsub_gaps_total",
                "Times that this node's subscribers may have missed messages from another node.",
                &self.message_gaps,
            ),
            (
                "dynamomini_pubsub_missed_total",
                "Messages that are known to be missing in those gaps. The last messages of a crashed node cannot be counted.",
                &self.messages_missed,
            ),
        ];
        let counters = counters.map(|(name, help, counter)| Family::counter(name, help, counter.get()));
        gauges.into_iter().chain(counters).chain([disconnects, aborts]).collect()
    }
}
