//! Counters for gossip traffic, including dropped datagrams by reason.

use dynamomini_common::meter::Counter;

use crate::seal::DropReason;

#[derive(Debug, Default)]
pub(crate) struct TrafficCounters {
    pub(crate) decrypted: Counter,
    pub(crate) sent: Counter,
    pub(crate) sent_bytes: Counter,
    pub(crate) send_errors: Counter,
    pub(crate) without_key: Counter,
    pub(crate) handshakes: Counter,
    pub(crate) closed_ports: Counter,
    pub(crate) streams_dropped: Counter,
    pub(crate) commands_dropped: Counter,
    pub(crate) distrusted: Counter,
    junk: Counter,
    truncated: Counter,
    wrong_cluster: Counter,
    unknown_key: Counter,
    replayed: Counter,
    old_boot: Counter,
    forged: Counter,
    own_name: Counter,
}

impl TrafficCounters {
    /// Counts a dropped datagram.
    pub(crate) fn count_dropped(&self, reason: DropReason) {
        let count = match reason {
            DropReason::Junk => &self.junk,
            DropReason::Truncated => &self.truncated,
            DropReason::WrongCluster => &self.wrong_cluster,
            DropReason::UnknownKey => &self.unknown_key,
            DropReason::Replayed => &self.replayed,
            DropReason::OldBoot => &self.old_boot,
            DropReason::Forged => &self.forged,
            DropReason::OwnName => &self.own_name,
        };
        count.increment();
    }

    /// Returns the name and value of every counter.
    pub(crate) fn list(&self) -> Vec<(&'static str, u64)> {
        let named = [
            ("datagrams_opened", &self.decrypted),
            ("datagrams_sent", &self.sent),
            ("datagrams_sent_bytes", &self.sent_bytes),
            ("datagrams_unsent", &self.send_errors),
            ("datagrams_without_key", &self.without_key),
            ("greetings", &self.handshakes),
            ("closed_ports", &self.closed_ports),
            ("streams_crowded", &self.streams_dropped),
            ("orders_crowded", &self.commands_dropped),
            ("dropped_junk", &self.junk),
            ("dropped_truncated", &self.truncated),
            ("dropped_wrong_cluster", &self.wrong_cluster),
            ("dropped_unknown_key", &self.unknown_key),
            ("dropped_replayed", &self.replayed),
            ("dropped_old_boot", &self.old_boot),
            ("dropped_forged", &self.forged),
            ("dropped_own_name", &self.own_name),
            ("dropped_distrusted", &self.distrusted),
        ];
        named.into_iter().map(|(name, count)| (name, count.get())).collect()
    }
}
