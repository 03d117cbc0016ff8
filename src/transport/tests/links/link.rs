//! A model of one direction of a link.

use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;

/// The delay that CoDel tolerates, and the time for which it tolerates more (RFC 8289).
const CODEL_TARGET: Duration = Duration::from_millis(5);
const CODEL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest wait in a queue that CoDel manages.
const CODEL_LIMIT: Duration = Duration::from_secs(1);
/// The time after which the jitter is drawn again.
const JITTER_PERIOD: Duration = Duration::from_millis(50);
const PACKET_BYTES: f64 = 1_500.0;

/// The treatment of packets that exceed the rate of a link.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Queue {
    /// Drops the packets that would wait for longer than this.
    DropTail(Duration),
    /// Drops packets to keep the queue short.
    Codel,
    /// Like `Codel`, but marks the packets with ECN instead.
    Ecn,
    /// Has no queue, and drops what exceeds a token bucket of this many bytes.
    Policer(f64),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Conditions {
    /// The rate in bytes per second.
    pub(super) rate: f64,
    pub(super) queue: Queue,
    /// The round-trip time without a queue or jitter.
    pub(super) rtt: Duration,
    /// The longest extra delay in each direction. Packets stay in order.
    pub(super) jitter: Duration,
    /// The share of packets that are lost at any rate.
    pub(super) loss: f64,
    /// The mean duration of a burst of losses, or zero for independent losses.
    pub(super) burst: Duration,
}

impl Conditions {
    /// Returns the bytes per second that can arrive.
    pub(super) fn capacity(self) -> f64 {
        self.rate * (1.0 - self.loss)
    }

    /// Returns the conditions of the opposite direction, which is never the bottleneck.
    pub(super) fn reverse(self) -> Self {
        Self { rate: 1e9, queue: Queue::DropTail(Duration::from_secs(1)), ..self }
    }
}

pub(super) struct Delivery {
    pub(super) at: Instant,
    pub(super) is_marked: bool,
}

/// The counts of the bottleneck, which leave out random losses.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) offered: u32,
    pub(super) dropped: u32,
    pub(super) total_wait: Duration,
}

pub(super) struct Link {
    pub(super) conditions: Conditions,
    pub(super) counts: Counts,
    rng: StdRng,
    /// The time at which the queue is empty, or at which a policer's bucket is full.
    busy_until: Instant,
    codel: Codel,
    is_in_burst: bool,
    burst_changes: Instant,
    jitter: Duration,
    jitter_changes: Instant,
    last_arrival: Instant,
}

impl Link {
    pub(super) fn new(now: Instant, conditions: Conditions, rng: StdRng) -> Self {
        Self {
            conditions,
            counts: Counts::default(),
            rng,
            busy_until: now,
            codel: Codel { above_since: None, is_signalling: false, next_signal: now, count: 0, first_count: 0 },
            is_in_burst: true,
            burst_changes: now,
            jitter: Duration::ZERO,
            jitter_changes: now,
            last_arrival: now,
        }
    }

    /// Sends a packet. Returns `None` if it is lost.
    pub(super) fn send(&mut self, now: Instant, bytes: usize) -> Option<Delivery> {
        let Conditions { rate, queue, rtt, jitter, .. } = self.conditions;
        let backlog = self.busy_until.saturating_duration_since(now);
        let is_standing = backlog > CODEL_TARGET && backlog.as_secs_f64() * rate > PACKET_BYTES;
        let is_signal = matches!(queue, Queue::Codel | Queue::Ecn) && self.codel.signals(now + backlog, is_standing);
        let is_dropped = match queue {
            // The noise prevents phase effects, by which a deterministic queue drops only the packets of one flow.
            Queue::DropTail(limit) => backlog > limit.mul_f64(self.rng.random_range(0.8..1.2)),
            Queue::Codel => backlog > CODEL_LIMIT || is_signal,
            Queue::Ecn => backlog > CODEL_LIMIT,
            Queue::Policer(bucket) => backlog.as_secs_f64() * rate > bucket,
        };
        self.counts.offered += 1;
        if is_dropped {
            self.counts.dropped += 1;
            return None;
        }
        self.busy_until = now + backlog + Duration::from_secs_f64(bytes as f64 / rate);
        let departure = if matches!(queue, Queue::Policer(_)) { now } else { self.busy_until };
        self.counts.total_wait += departure - now;

        if self.is_lost(departure) {
            return None;
        }
        if departure >= self.jitter_changes {
            self.jitter = jitter.mul_f64(self.rng.random());
            self.jitter_changes = departure + JITTER_PERIOD;
        }
        self.last_arrival = self.last_arrival.max(departure + rtt / 2 + self.jitter);
        Some(Delivery { at: self.last_arrival, is_marked: is_signal })
    }

    /// Draws a random loss. Bursts follow the two-state model of Gilbert.
    fn is_lost(&mut self, now: Instant) -> bool {
        let Conditions { loss, burst, .. } = self.conditions;
        if burst.is_zero() || loss == 0.0 {
            return self.rng.random_bool(loss);
        }
        while self.burst_changes <= now {
            self.is_in_burst = !self.is_in_burst;
            let mean = if self.is_in_burst { burst } else { burst.mul_f64((1.0 - loss) / loss) };
            self.burst_changes += mean.mul_f64(-(1.0 - self.rng.random::<f64>()).ln());
        }
        self.is_in_burst
    }
}

/// The control law of RFC 8289.
struct Codel {
    above_since: Option<Instant>,
    is_signalling: bool,
    next_signal: Instant,
    count: u32,
    /// The count at which the signals have last begun.
    first_count: u32,
}

impl Codel {
    /// Returns whether the packet that leaves the queue at `now` is dropped or marked.
    fn signals(&mut self, now: Instant, is_above_target: bool) -> bool {
        if !is_above_target {
            self.above_since = None;
            self.is_signalling = false;
            return false;
        }
        let above_since = *self.above_since.get_or_insert(now);
        if self.is_signalling && now >= self.next_signal {
            self.count += 1;
        } else if !self.is_signalling && now >= above_since + CODEL_INTERVAL {
            let is_recent = now < self.next_signal + 16 * CODEL_INTERVAL;
            self.count = if is_recent { (self.count - self.first_count).max(1) } else { 1 };
            self.first_count = self.count;
            self.is_signalling = true;
            self.next_signal = now;
        } else {
            return false;
        }
        self.next_signal += CODEL_INTERVAL.div_f64(f64::from(self.count).sqrt());
        true
    }
}
