//! The parameters of the simulated gossip network.

use std::time::Duration;

/// The default conditions of a link. Faults can override them for individual links.
#[derive(Debug, Clone)]
pub(crate) struct Conditions {
    /// The probability that a datagram is lost.
    pub(crate) loss: f64,
    pub(crate) duplicated: f64,
    /// The probability that a datagram is delayed so that others overtake it.
    pub(crate) reordered: f64,
    pub(crate) latency: Duration,
    /// The maximum random delay that is added to `latency`.
    pub(crate) jitter: Duration,
}

impl Default for Conditions {
    fn default() -> Self {
        let (latency, jitter) = (Duration::from_micros(300), Duration::from_micros(700));
        Self { loss: 0.0, duplicated: 0.002, reordered: 0.01, latency, jitter }
    }
}
