//! The client's state for one node: its link, load and responsiveness.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use dynamomini_transport::link::{Link, LinkState};

use crate::choose::NodeState;
use crate::load::Load;

/// The delay before the first probe of a suspect node. The delay doubles each time the node becomes suspect again, and
/// is reset when the node responds to a request other than a probe.
const PROBE_DELAY: Duration = Duration::from_millis(50);
/// Maximum delay between probes.
const PROBE_DELAY_MAX: Duration = Duration::from_secs(2);
/// How long the round-trip time is cached, in milliseconds. Reading it from the connection takes a lock.
const RTT_CACHE_MS: u64 = 1_000;

/// A node that requests can be sent to.
#[derive(Debug)]
pub(crate) struct Target {
    /// An ID that is unique within the client.
    pub(crate) id: u64,
    /// The node's name, or its address if it is a seed.
    pub(crate) label: String,
    pub(crate) link: Link,
    pub(crate) load: Load,
    /// Whether a [ping](crate::route::Routes::ping) is in flight.
    pub(crate) is_pinged: AtomicBool,
    /// The cached round-trip time. `rtt_sampled_ms` is when it was sampled, on the client's clock.
    rtt_us: AtomicU64,
    rtt_sampled_ms: AtomicU64,
    /// The time of the node's last response, on the client's clock.
    last_response_us: AtomicU64,
    /// Whether the node is suspect: it failed to respond to a request and has not responded since.
    suspect: AtomicBool,
    /// The number of times that the node became suspect since it last responded to a request other than a probe.
    suspicions: AtomicU32,
}

impl Target {
    pub(crate) fn new(id: u64, label: String, link: Link) -> Self {
        Self {
            id,
            label,
            link,
            load: Load::default(),
            is_pinged: AtomicBool::new(false),
            rtt_us: AtomicU64::new(0),
            rtt_sampled_ms: AtomicU64::new(0),
            last_response_us: AtomicU64::new(0),
            suspect: AtomicBool::new(false),
            suspicions: AtomicU32::new(0),
        }
    }

    pub(crate) fn state(&self) -> NodeState {
        match self.link.state() {
            LinkState::Down { .. } => NodeState::Down,
            _ if self.is_suspect() => NodeState::Suspect,
            LinkState::Up => NodeState::Ready,
            LinkState::Idle | LinkState::Connecting => NodeState::Connecting,
        }
    }

    /// Returns the round-trip time in microseconds, cached for a second, or 0 if the node was never connected.
    pub(crate) fn rtt_us(&self, now_ms: u64) -> u64 {
        let cached = self.rtt_us.load(Ordering::Relaxed);
        if cached > 0 && now_ms.saturating_sub(self.rtt_sampled_ms.load(Ordering::Relaxed)) < RTT_CACHE_MS {
            return cached;
        }

        let Some(rtt) = self.link.rtt() else { return cached };
        let rtt = u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX);
        self.rtt_us.store(rtt, Ordering::Relaxed);
        self.rtt_sampled_ms.store(now_ms, Ordering::Relaxed);
        rtt
    }

    /// Returns whether the node has responded at or after time `us` on the client's clock.
    pub(crate) fn responded_since(&self, us: u64) -> bool {
        self.last_response_us.load(Ordering::Relaxed) >= us
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.suspect.load(Ordering::Relaxed)
    }

    /// Records a response to a request, and returns whether the node was suspect.
    pub(crate) fn record_response(&self, now_us: u64) -> bool {
        self.last_response_us.store(now_us, Ordering::Relaxed);
        // This runs for every request, so write to the atomic only if its value has to change.
        if self.suspicions.load(Ordering::Relaxed) > 0 {
            self.suspicions.store(0, Ordering::Relaxed);
        }
        self.is_suspect() && self.suspect.swap(false, Ordering::Relaxed)
    }

    /// Records a response to a probe, and returns whether the node was suspect. The node gets requests again, but its
    /// probe backoff is not reset.
    pub(crate) fn record_probe_response(&self, now_us: u64) -> bool {
        self.last_response_us.store(now_us, Ordering::Relaxed);
        self.suspect.swap(false, Ordering::Relaxed)
    }

    /// Marks the node as suspect. Returns the delay before the first probe, or `None` if the node was already suspect.
    pub(crate) fn mark_suspect(&self) -> Option<Duration> {
        if self.suspect.swap(true, Ordering::Relaxed) {
            return None;
        }
        let suspicions = self.suspicions.fetch_add(1, Ordering::Relaxed);
        Some(Self::probe_delay(suspicions))
    }

    /// Returns the probe delay after the given number of failures.
    pub(crate) fn probe_delay(failures: u32) -> Duration {
        PROBE_DELAY.saturating_mul(1 << failures.min(16)).min(PROBE_DELAY_MAX)
    }
}
