//! Protocol intervals, timeouts and counts, with presets and derived values.

use std::time::Duration;

use crate::limits;

/// Timing parameters for probing, suspicion and dissemination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Average time between probes sent by a healthy member. Three out of four probes target the member with the next
    /// node ID. The remaining probes go round-robin through a shuffled list of all members.
    pub probe_interval: Duration,
    /// Time to wait for a direct ack before also pinging through other members (relays) and over a QUIC stream. For a
    /// distant member, the timeout is raised to four times the round-trip time, but to at most five times this value.
    pub ping_timeout: Duration,
    /// Time to wait for an ack through the relays or the QUIC stream before suspecting the member.
    pub relay_timeout: Duration,
    /// Number of members used for indirect pings.
    pub relays: usize,
    /// Suspicion timeout once the number of accusers has reached `accusers`. An accuser is a member whose own probe of
    /// the suspect has failed.
    pub suspicion_min: Duration,
    /// Suspicion timeout when there is only one accuser.
    pub suspicion_max: Duration,
    /// Suspicion timeout when the number of accusers has reached `accusers` and two of them found the suspect's gossip
    /// port closed.
    pub suspicion_port_closed: Duration,
    /// Number of independent accusers, including the first, at which the suspicion timeout reaches its minimum.
    pub accusers: usize,
    /// Time between gossip rounds while updates are pending.
    pub gossip_interval: Duration,
    /// Number of members contacted in each gossip round.
    pub fanout: usize,
    /// Retransmit multiplier. The number of times that each update is sent is this value multiplied by the base-10
    /// logarithm of the cluster size, rounded up.
    pub retransmit: u32,
    /// Minimum time between two full state syncs that one member initiates.
    pub sync_interval: Duration,
    /// Initial backoff before a dead member is pinged again. The maximum backoff grows with the cluster size. At the
    /// maximum backoff, a dead member receives at most about two pings per `retry_interval` from the whole cluster.
    pub retry_interval: Duration,
    /// Maximum datagram size in bytes, before encryption.
    pub datagram_max: usize,
}

impl Config {
    /// Returns the preset for round-trip times of up to a few tens of milliseconds. Timeouts for more distant members
    /// scale with their measured round-trip times.
    pub fn lan() -> Self {
        Self {
            probe_interval: Duration::from_millis(1_000),
            ping_timeout: Duration::from_millis(300),
            relay_timeout: Duration::from_millis(400),
            relays: 3,
            suspicion_min: Duration::from_millis(1_800),
            suspicion_max: Duration::from_millis(8_000),
            // Long enough for one gossip round and for each accuser's second ping.
            suspicion_port_closed: Duration::from_millis(250),
            accusers: 3,
            gossip_interval: Duration::from_millis(200),
            fanout: 3,
            retransmit: 4,
            sync_interval: Duration::from_secs(1),
            retry_interval: Duration::from_secs(1),
            datagram_max: limits::GOSSIP_DATAGRAM_SENT_MAX - limits::GOSSIP_SEAL_MAX,
        }
    }

    /// Returns the preset for members on one machine, with shorter intervals and timeouts.
    pub fn local() -> Self {
        Self {
            probe_interval: Duration::from_millis(500),
            ping_timeout: Duration::from_millis(200),
            relay_timeout: Duration::from_millis(250),
            suspicion_min: Duration::from_millis(1_000),
            suspicion_max: Duration::from_millis(5_000),
            gossip_interval: Duration::from_millis(100),
            ..Self::lan()
        }
    }

    /// Returns the preset for intercontinental links that may stall, with longer timeouts and less traffic.
    pub fn wan() -> Self {
        Self {
            probe_interval: Duration::from_millis(3_000),
            ping_timeout: Duration::from_millis(1_000),
            relay_timeout: Duration::from_millis(1_500),
            suspicion_min: Duration::from_millis(5_000),
            suspicion_max: Duration::from_millis(30_000),
            suspicion_port_closed: Duration::from_millis(1_500),
            gossip_interval: Duration::from_millis(500),
            fanout: 4,
            sync_interval: Duration::from_secs(3),
            retry_interval: Duration::from_secs(2),
            ..Self::lan()
        }
    }

    /// Returns how many times each update is transmitted in a cluster of the given size.
    pub(super) fn retransmit_limit(&self, members: usize) -> u32 {
        // The number of decimal digits is an integer approximation of the logarithm, rounded up.
        self.retransmit * (members + 1).checked_ilog10().map_or(1, |log| log + 1)
    }

    /// Returns the number of accusers needed to confirm a suspicion, given that `observers` members can probe.
    pub(super) fn required_accusers(&self, observers: usize) -> usize {
        self.accusers.min(limits::ACCUSERS_MAX).min(observers).max(1)
    }

    /// Returns the suspicion timeout. As in Lifeguard, it falls logarithmically from the maximum to the minimum as
    /// `accusers` approaches `required`.
    pub(super) fn suspicion(&self, accusers: usize, required: usize) -> Duration {
        let min = self.suspicion_min;
        let max = self.suspicion_max.max(self.suspicion_min);
        if required <= 1 {
            // No other member can confirm the suspicion, so allow time for several more probes instead.
            return (2 * min).min(max);
        }
        if accusers >= required {
            return min;
        }

        let count = |number: usize| f64::from(u32::try_from(number).unwrap_or(u32::MAX));
        let fraction = count(accusers.max(1)).ln() / count(required).ln();
        max - (max - min).mul_f64(fraction.clamp(0.0, 1.0))
    }

    /// Returns the ping timeout for a member with the given round-trip time.
    pub(super) fn ping_timeout_for(&self, rtt: Option<Duration>) -> Duration {
        let scaled = rtt.map_or(Duration::ZERO, |rtt| 4 * rtt);
        scaled.clamp(self.ping_timeout, self.ping_timeout_max())
    }

    pub(super) fn ping_timeout_max(&self) -> Duration {
        5 * self.ping_timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspicion_timeout_shrinks_with_each_accuser() {
        let config = Config::lan();
        let times: Vec<Duration> = (1..=5).map(|accusers| config.suspicion(accusers, 3)).collect();
        assert_eq!(times[0], config.suspicion_max);
        assert!(times[0] > times[1] && times[1] > times[2], "{times:?}");
        assert_eq!(times[2..], [config.suspicion_min; 3]);
    }

    #[test]
    fn retransmit_limit_grows_logarithmically() {
        let config = Config::lan();
        assert_eq!([1, 8, 9, 99, 999, 5000].map(|members| config.retransmit_limit(members)), [4, 4, 8, 12, 16, 16]);
    }
}
