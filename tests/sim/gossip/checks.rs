//! Assertions whose failure message includes the seed and the command that reproduces the failure.

use std::time::Duration;

use super::net::Net;

fn fail(net: &Net, scenario: &str, checker: &str, description: &str) -> ! {
    panic!(
        "seed {seed}: {checker}: {description}\nreproduce: SIM_SEED={seed} cargo test --release --test sim \
         gossip::{scenario} -- --exact --nocapture",
        seed = net.seed,
    )
}

/// Asserts that an event happened within the limit, and returns the time that it took.
pub(crate) fn within(
    net: &Net,
    scenario: &str,
    description: &str,
    elapsed: Option<Duration>,
    limit: Duration,
) -> Duration {
    match elapsed {
        Some(elapsed) if elapsed <= limit => elapsed,
        elapsed => fail(net, scenario, "within", &format!("{description} took {elapsed:?}, more than {limit:?}")),
    }
}

/// Asserts that no healthy member declared another healthy member dead.
pub(crate) fn no_false_death(net: &Net, scenario: &str) {
    if !net.false_deaths.is_empty() {
        let first: Vec<_> = net.false_deaths.iter().take(5).collect();
        let description = format!(
            "{} healthy members were declared dead, first (time, observer, subject): {first:?}",
            net.false_deaths.len()
        );
        fail(net, scenario, "no_false_death", &description);
    }
}

/// Asserts that no datagram exceeded the size limit.
pub(crate) fn datagrams_fit(net: &Net, scenario: &str) {
    let largest = net.hosts.iter().map(|host| host.largest_datagram).max().unwrap_or(0);
    if largest > net.config.datagram_max {
        fail(net, scenario, "datagrams_fit", &format!("a datagram had {largest} bytes"));
    }
}

/// Asserts an upper bound on a measured value.
pub(crate) fn at_most(net: &Net, scenario: &str, description: &str, value: f64, limit: f64) {
    if value > limit {
        fail(net, scenario, "at_most", &format!("{description}: {value}, more than {limit}"));
    }
}
