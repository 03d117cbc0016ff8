//! The model of one link direction, which decides whether and when each packet arrives.
//!
//! Each packet passes through the same steps as in the kernel's netem: duplication, loss, corruption, queue limit,
//! reordering, delay and rate. CoDel manages the queue between the last two. The model is deterministic for a given
//! seed. It does not store the packets; `Fabric` does.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

use crate::codel::Codel;
use crate::distribution::Distribution;
use crate::impairment::{Impairment, Loss, Queue};

/// Size of the Ethernet header. The kernel's netem includes this header when it applies a rate limit. TUN packets have
/// no Ethernet header, so the model adds its size to each packet.
const ETHERNET_HEADER: usize = 14;
/// The Ethernet MTU, so that path MTU discovery behaves as on a real network.
pub(crate) const MTU: u16 = 1_500;

/// The properties of a packet that its fate depends on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Packet {
    pub(crate) length: usize,
    pub(crate) is_ecn_capable: bool,
}

/// The outcome for one copy of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    /// Dropped by the loss model.
    Lost,
    /// Dropped because the queue is at its limit.
    Full,
    /// Dropped by CoDel.
    Congested,
    /// Delivered.
    Arrives {
        /// The delivery time, on the caller's clock.
        at: Duration,
        /// If the packet is corrupted, a random number that selects the bit to flip.
        flip: Option<u64>,
        /// Whether the packet is reordered. A reordered packet is delivered without the delay, and so overtakes earlier
        /// packets.
        overtakes: bool,
        /// Whether this is the extra copy of a duplicated packet.
        is_copy: bool,
        /// Whether CoDel has marked the packet.
        is_marked: bool,
    },
}

/// A source of random numbers from 0 to 1, each correlated with the previous one.
#[derive(Debug, Default)]
struct CorrelatedRandom {
    last: f64,
}

impl CorrelatedRandom {
    fn draw(&mut self, correlation: f64, rng: &mut StdRng) -> f64 {
        let fresh: f64 = rng.random();
        if correlation == 0.0 {
            return fresh;
        }
        self.last = fresh * (1.0 - correlation) + self.last * correlation;
        self.last
    }

    fn hits(&mut self, probability: f64, correlation: f64, rng: &mut StdRng) -> bool {
        probability > 0.0 && self.draw(correlation, rng) < probability
    }
}

/// One direction of a link.
#[derive(Debug)]
pub(crate) struct Link {
    impairment: Impairment,
    table: Option<Distribution>,
    rng: StdRng,
    delays: CorrelatedRandom,
    reorders: CorrelatedRandom,
    /// Whether the loss model is in its bad state, which is a burst.
    is_bad: bool,
    /// The time at which `is_bad` was last drawn for [`Loss::Bursts`].
    state_drawn_at: Duration,
    codel: Codel,
    /// The latest time at which a packet has passed the delay and joined the queue of the rate limit.
    last_queued: Duration,
    /// Number of packets since the last reordered one.
    since_reorder: u32,
    /// The latest delivery time of the packets in flight.
    last_arrival: Duration,
    in_flight: usize,
}

impl Link {
    /// Creates a link. `table` is the table for the impairment's jitter distribution.
    pub(crate) fn new(impairment: Impairment, table: Option<Distribution>, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut draws = || CorrelatedRandom { last: rng.random() };
        let (delays, reorders) = (draws(), draws());
        Self {
            impairment,
            table,
            rng,
            delays,
            reorders,
            is_bad: false,
            state_drawn_at: Duration::ZERO,
            codel: Codel::default(),
            last_queued: Duration::ZERO,
            since_reorder: 0,
            last_arrival: Duration::ZERO,
            in_flight: 0,
        }
    }

    /// Replaces the impairment. Packets in flight keep their delivery times.
    pub(crate) fn set_impairment(&mut self, impairment: Impairment, table: Option<Distribution>) {
        (self.impairment, self.table, self.is_bad, self.since_reorder) = (impairment, table, false, 0);
        self.codel = Codel::default();
    }

    /// Records that a packet in flight has left the queue.
    pub(crate) fn arrived(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    /// Returns the fate of a packet, and the fate of its duplicate if there is one.
    pub(crate) fn offer(&mut self, now: Duration, packet: Packet) -> (Fate, Option<Fate>) {
        let duplicated = self.hits(self.impairment.duplicate);
        let lost = self.loses(now);
        match (duplicated, lost) {
            // As in the kernel, a packet that is both duplicated and lost is delivered exactly once.
            (false, true) => (Fate::Lost, None),
            (false, false) | (true, true) => (self.enqueue(now, packet, false), None),
            (true, false) => {
                // The extra copy can be lost, corrupted and delayed like any packet, but is not duplicated again.
                let copy = if self.loses(now) { Fate::Lost } else { self.enqueue(now, packet, true) };
                (self.enqueue(now, packet, false), Some(copy))
            }
        }
    }

    fn hits(&mut self, probability: f64) -> bool {
        probability > 0.0 && self.rng.random::<f64>() < probability
    }

    fn loses(&mut self, now: Duration) -> bool {
        match self.impairment.loss {
            Loss::None => false,
            Loss::Random(probability) => self.hits(probability),
            Loss::Bursts { share, length } => {
                // Bursts and gaps have exponential durations, so the influence of the previous state decays exponentially.
                let elapsed = now.saturating_sub(std::mem::replace(&mut self.state_drawn_at, now));
                let memory = if share < 1.0 { (-elapsed.div_duration_f64(length) / (1.0 - share)).exp() } else { 0.0 };
                self.is_bad = self.hits(share + (f64::from(u8::from(self.is_bad)) - share) * memory);
                self.is_bad
            }
            Loss::Gemodel { to_bad, to_good, bad, good } => {
                let (transition, loses) = if self.is_bad { (to_good, bad) } else { (to_bad, good) };
                self.is_bad ^= self.hits(transition);
                self.hits(loses)
            }
        }
    }

    fn enqueue(&mut self, now: Duration, packet: Packet, is_copy: bool) -> Fate {
        let flips = self.hits(self.impairment.corrupt);
        let flip = flips.then(|| self.rng.next_u64());
        if self.in_flight >= self.impairment.limit {
            return Fate::Full;
        }
        if self.overtakes() {
            self.in_flight += 1;
            return Fate::Arrives { at: now, flip, overtakes: true, is_copy, is_marked: false };
        }

        let mut at = now + Duration::try_from_secs_f64(self.delay().max(0.0)).unwrap_or_default();
        let mut is_marked = false;
        if let Some(rate) = self.impairment.rate {
            // The queue keeps the order of the packets, so the time at which this packet leaves it is already known.
            self.last_queued = self.last_queued.max(at);
            let leaves = at.max(self.last_arrival);
            if let Queue::Codel { ecn } = self.impairment.queue
                && self.codel.signals(leaves, leaves.saturating_sub(self.last_queued), send_time(MTU.into(), rate))
            {
                if !ecn || !packet.is_ecn_capable {
                    return Fate::Congested;
                }
                is_marked = true;
            }
            at = leaves + send_time(packet.length, rate);
        }
        self.last_arrival = self.last_arrival.max(at);
        self.in_flight += 1;
        Fate::Arrives { at, flip, overtakes: false, is_copy, is_marked }
    }

    fn overtakes(&mut self) -> bool {
        let due = self.impairment.gap > 0 && self.since_reorder + 1 >= self.impairment.gap;
        let overtakes =
            due && self.reorders.hits(self.impairment.reorder, self.impairment.reorder_correlation, &mut self.rng);
        self.since_reorder = if overtakes { 0 } else { self.since_reorder.saturating_add(1) };
        overtakes
    }

    /// Draws a delay in seconds. Jitter can make it negative.
    fn delay(&mut self) -> f64 {
        let (mean, jitter) = (self.impairment.delay.as_secs_f64(), self.impairment.jitter.as_secs_f64());
        if jitter == 0.0 {
            return mean;
        }
        let random = self.delays.draw(self.impairment.delay_correlation, &mut self.rng);
        let deviation = match &self.table {
            Some(table) => table[table_index(random, table.len())],
            None => random * 2.0 - 1.0,
        };
        mean + jitter * deviation
    }
}

/// Returns the time in which a link sends a packet. The rate is in bits per second.
fn send_time(length: usize, rate: f64) -> Duration {
    let bytes = u32::try_from(length.saturating_add(ETHERNET_HEADER)).unwrap_or(u32::MAX);
    Duration::from_secs_f64(f64::from(bytes) * 8.0 / rate)
}

/// Maps a number from 0 to 1 to an index in `0..len`.
fn table_index(random: f64, len: usize) -> usize {
    // Find the index by binary search. Casting `random * len` to an integer could produce an index that is out of
    // range, because of rounding.
    let (mut low, mut high, mut random) = (0, len, random);
    while high - low > 1 {
        let middle = low.midpoint(high);
        let share = ratio(middle - low, high - low);
        if random < share {
            (high, random) = (middle, random / share);
        } else {
            (low, random) = (middle, (random - share) / (1.0 - share));
        }
    }
    low
}

fn ratio(part: usize, whole: usize) -> f64 {
    f64::from(u32::try_from(part).unwrap_or(u32::MAX)) / f64::from(u32::try_from(whole).unwrap_or(u32::MAX))
}

#[cfg(test)]
#[path = "link_tests.rs"]
mod tests;
