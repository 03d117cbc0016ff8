//! Congestion control and duplication on generated links.
//!
//! A seed determines two sets of conditions, which replace each other in the middle of a run. The limits hold for every
//! link, so they are wider than the typical results. `--nocapture` prints the distribution of each measurement.

mod link;
mod network;

use std::ops::{Range, RangeBounds};
use std::time::Duration;

use link::{Conditions, Queue};
use network::{Load, Network};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The time that the controller has to adapt to new conditions.
const SETTLING_TIME: Duration = Duration::from_secs(6);
const MEASURED_TIME: Duration = Duration::from_secs(8);

fn log_uniform(rng: &mut StdRng, low: f64, high: f64) -> f64 {
    low * (high / low).powf(rng.random())
}

fn milliseconds(rng: &mut StdRng, low: f64, high: f64) -> Duration {
    Duration::from_secs_f64(log_uniform(rng, low, high) / 1e3)
}

fn generate(rng: &mut StdRng) -> Conditions {
    let queue = match rng.random_range(0..5) {
        0 => Queue::Codel,
        1 => Queue::Ecn,
        2 => Queue::Policer(log_uniform(rng, 16e3, 64e3)),
        _ => Queue::DropTail(milliseconds(rng, 20.0, 200.0)),
    };
    Conditions {
        rate: log_uniform(rng, 125e3, 2.5e6),
        queue,
        rtt: milliseconds(rng, 10.0, 120.0),
        jitter: if rng.random_bool(0.4) { milliseconds(rng, 2.0, 20.0) } else { Duration::ZERO },
        loss: if rng.random_bool(0.7) { log_uniform(rng, 0.01, 0.2) } else { 0.0 },
        burst: if rng.random_bool(0.5) { milliseconds(rng, 2.0, 20.0) } else { Duration::ZERO },
    }
}

/// Returns the generated conditions of a seed, in the order in which they apply.
fn phases(seed: u64) -> [Conditions; 2] {
    let mut rng = StdRng::seed_from_u64(seed);
    [generate(&mut rng), generate(&mut rng)]
}

/// The values of one quantity on many links.
struct Measurements {
    name: &'static str,
    values: Vec<(f64, u64, Conditions)>,
}

impl Measurements {
    fn new(name: &'static str) -> Self {
        Self { name, values: Vec::new() }
    }

    fn add(&mut self, value: f64, seed: u64, conditions: Conditions) {
        self.values.push((value, seed, conditions));
    }

    /// Checks the range of every value, and the narrower range of their median.
    #[track_caller]
    #[expect(clippy::print_stdout, reason = "the distribution shows the effect of a change")]
    fn check(mut self, every: Range<f64>, median: impl RangeBounds<f64>) {
        self.values.sort_by(|one, other| one.0.total_cmp(&other.0));
        let percentiles = [0, 10, 50, 90, 100].map(|percent| self.values[(self.values.len() - 1) * percent / 100].0);
        println!("{}: minimum, p10, median, p90 and maximum are {percentiles:.3?}", self.name);
        for (value, seed, conditions) in &self.values {
            assert!(every.contains(value), "{} is {value:.3} with seed {seed}: {conditions:?}", self.name);
        }
        assert!(median.contains(&percentiles[2]), "the median {} is {:.3}", self.name, percentiles[2]);
    }
}

/// Returns the share of a link's capacity that has arrived during the measured time.
fn share(bytes: u64, conditions: Conditions) -> f64 {
    bytes as f64 / MEASURED_TIME.as_secs_f64() / conditions.capacity()
}

// The load is half of what the slower phase carries, and gets no time to adapt.
#[test]
fn generated_links_carry_a_steady_load() {
    let mut delays = Measurements::new("longest delay in seconds");
    for seed in 0..250 {
        let [first, second] = phases(seed);
        let mut network = Network::new(seed, first.rtt, &[Load::Steady(first.capacity().min(second.capacity()) / 2.0)]);
        for conditions in [first, second] {
            let received = network.run(conditions, SETTLING_TIME + MEASURED_TIME);
            delays.add(received[0].longest_delay.as_secs_f64(), seed, conditions);
        }
    }
    delays.check(0.0..1.5, ..0.15);
}

#[test]
fn generated_links_are_filled_but_not_flooded() {
    let mut shares = Measurements::new("share of the capacity");
    let mut drops = Measurements::new("share of dropped packets");
    let mut waits = Measurements::new("mean wait in a managed queue in seconds");
    for seed in 250..375 {
        let phases = phases(seed);
        let mut network = Network::new(seed, phases[0].rtt, &[Load::Bulk]);
        for conditions in phases {
            network.run(conditions, SETTLING_TIME);
            let received = network.run(conditions, MEASURED_TIME);
            shares.add(share(received[0].bytes, conditions), seed, conditions);
            let counts = &network.forward.counts;
            drops.add(f64::from(counts.dropped) / f64::from(counts.offered), seed, conditions);
            if matches!(conditions.queue, Queue::Codel | Queue::Ecn) {
                waits.add((counts.total_wait / (counts.offered - counts.dropped)).as_secs_f64(), seed, conditions);
            }
        }
    }
    shares.check(0.2..1.2, 0.9..);
    drops.check(0.0..0.35, ..0.02);
    waits.check(0.0..0.075, ..0.02);
}

// These links have no random loss, which would keep TCP from using its share.
#[test]
fn generated_links_are_shared_with_tcp() {
    let mut ours = Measurements::new("own share");
    let mut theirs = Measurements::new("share of TCP");
    for seed in 375..500 {
        let phases = phases(seed).map(|conditions| Conditions { loss: 0.0, ..conditions });
        let mut network = Network::new(seed, phases[0].rtt, &[Load::Bulk, Load::Reno]);
        for conditions in phases {
            network.run(conditions, SETTLING_TIME);
            let received = network.run(conditions, MEASURED_TIME);
            ours.add(share(received[0].bytes, conditions), seed, conditions);
            theirs.add(share(received[1].bytes, conditions), seed, conditions);
        }
    }
    ours.check(0.25..1.0, 0.4..);
    theirs.check(0.03..0.75, 0.25..);
}
