//! The client's state for one node: its link, load and responsiveness.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use crate::client::choose::Standing;
use crate::client::load::Load;
use crate::net::link::{Link, LinkState};

/// Delay before the first probe of a suspect node. It doubles each time the node becomes suspect in a row.
const PROBE_PAUSE: Duration = Duration::from_millis(50);
/// Maximum delay between probes.
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(2);
/// How long the round-trip time is cached, in milliseconds. Reading it from the connection takes a lock.
const TRIP_LOOK_MS: u64 = 1_000;

/// A node that requests can be sent to.
#[derive(Debug)]
pub(crate) struct Target {
    /// An ID that is unique within the client.
    pub(crate) number: u64,
    /// The node's name, or its address if it is a seed.
    pub(crate) label: String,
    pub(crate) link: Link,
    pub(crate) load: Load,
    /// The cached round-trip time. `trip_looked_ms` is when it was sampled, on the client's clock.
    trip_us: AtomicU64,
    trip_looked_ms: AtomicU64,
    /// The time of the node's last response, on the client's clock.
    heard_us: AtomicU64,
    /// Whether the node is suspect: it failed to respond to a request and has not responded since.
    doubted: AtomicBool,
    /// The number of times the node became suspect since it last responded to a real request.
    doubts: AtomicU32,
}

impl Target {
    pub(crate) fn new(number: u64, label: String, link: Link) -> Self {
        Self {
            number,
            label,
            link,
            load: Load::default(),
            trip_us: AtomicU64::new(0),
            trip_looked_ms: AtomicU64::new(0),
            heard_us: AtomicU64::new(0),
            doubted: AtomicBool::new(false),
            doubts: AtomicU32::new(0),
        }
    }

    pub(crate) fn standing(&self) -> Standing {
        match self.link.state() {
            LinkState::Down { .. } => Standing::Down,
            _ if self.is_doubted() => Standing::Doubted,
            LinkState::Up => Standing::Ready,
            LinkState::Idle | LinkState::Connecting => Standing::Connecting,
        }
    }

    /// Returns the round-trip time in microseconds, cached for a second, or 0 if the node was never connected.
    pub(crate) fn trip_us(&self, now_ms: u64) -> u64 {
        let known = self.trip_us.load(Ordering::Relaxed);
        if known > 0 && now_ms.saturating_sub(self.trip_looked_ms.load(Ordering::Relaxed)) < TRIP_LOOK_MS {
            return known;
        }

        let Some(trip) = self.link.rtt() else { return known };
        let trip = u64::try_from(trip.as_micros()).unwrap_or(u64::MAX);
        self.trip_us.store(trip, Ordering::Relaxed);
        self.trip_looked_ms.store(now_ms, Ordering::Relaxed);
        trip
    }

    /// Returns whether the node has responded at or after time `us` on the client's clock.
    pub(crate) fn heard_since(&self, us: u64) -> bool {
        self.heard_us.load(Ordering::Relaxed) >= us
    }

    pub(crate) fn is_doubted(&self) -> bool {
        self.doubted.load(Ordering::Relaxed)
    }

    /// Records a response to a request, and returns whether the node was suspect.
    pub(crate) fn heard(&self, now_us: u64) -> bool {
        self.heard_us.store(now_us, Ordering::Relaxed);
        // This runs for every request, so avoid the store when a load suffices.
        if self.doubts.load(Ordering::Relaxed) > 0 {
            self.doubts.store(0, Ordering::Relaxed);
        }
        self.is_doubted() && self.doubted.swap(false, Ordering::Relaxed)
    }

    /// Records a response to a probe, and returns whether the node was suspect. The node gets requests again, but its
    /// probe backoff is not reset.
    pub(crate) fn trust(&self, now_us: u64) -> bool {
        self.heard_us.store(now_us, Ordering::Relaxed);
        self.doubted.swap(false, Ordering::Relaxed)
    }

    /// Marks the node as suspect. Returns the delay before the first probe, or `None` if the node was already suspect.
    pub(crate) fn doubt(&self) -> Option<Duration> {
        if self.doubted.swap(true, Ordering::Relaxed) {
            return None;
        }
        let doubts = self.doubts.fetch_add(1, Ordering::Relaxed);
        Some(Self::pause(doubts))
    }

    /// Returns the probe delay after the given number of failures.
    pub(crate) fn pause(questions: u32) -> Duration {
        PROBE_PAUSE.saturating_mul(1 << questions.min(16)).min(PROBE_PAUSE_MAX)
    }
}
