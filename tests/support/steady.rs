//! An open-loop load generator that verifies every response.
//!
//! Requests start on a fixed schedule, whether or not earlier requests have completed. Each key alternates between a
//! put that uses the context of the previous put, and a get that must return exactly the last acknowledged value.

use std::collections::VecDeque;
use std::future::{Future, pending};
use std::pin::pin;
use std::time::Duration;

use dynamomini::client::{CausalContext, Client, ClientError, GetOptions, PutOptions};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep_until};

/// The size and rate of a load.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) requests: usize,
    pub(crate) per_second: u32,
    pub(crate) keys: usize,
}

/// The results of a load.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) errors: Vec<String>,
    pub(crate) mismatches: Vec<String>,
    /// The number of keys that were written at least once. A short load does not reach all keys.
    pub(crate) written: usize,
    /// Sorted latencies, each measured from the request's scheduled start.
    pub(crate) latencies: Vec<Duration>,
    /// The latency and the scheduled start of the slowest request. The scheduled start is relative to the start of the
    /// load.
    pub(crate) longest: (Duration, Duration),
    /// For each request, its scheduled start relative to the start of the load, and its latency.
    pub(crate) points: Vec<(Duration, Duration)>,
}

/// Named phases of a load, each with its start time relative to the start of the load.
#[derive(Debug)]
pub(crate) struct Phases {
    start: Instant,
    starts: Vec<(String, Duration)>,
}

impl Phases {
    /// Starts the clock with an initial phase that has no faults.
    pub(crate) fn new() -> Self {
        Self { start: Instant::now(), starts: vec![("baseline".to_owned(), Duration::ZERO)] }
    }

    /// Starts a new phase.
    pub(crate) fn begin(&mut self, name: impl Into<String>) {
        self.starts.push((name.into(), self.start.elapsed()));
    }
}

impl Report {
    /// Returns a latency quantile, given in thousandths.
    pub(crate) fn per_mille(&self, thousandths: usize) -> Duration {
        let last = self.latencies.len().saturating_sub(1);
        self.latencies.get(last * thousandths / 1_000).copied().unwrap_or_default()
    }

    /// Returns the sorted latencies of each phase.
    pub(crate) fn by_phase<'a>(&self, phases: &'a Phases) -> Vec<(&'a str, Vec<Duration>)> {
        let ends = phases.starts.iter().skip(1).map(|(_, at)| *at).chain([Duration::MAX]);
        let within = |((name, from), to): (&'a (String, Duration), Duration)| {
            let within = self.points.iter().filter(|(due, _)| (*from..to).contains(due));
            let mut latencies: Vec<Duration> = within.map(|(_, latency)| *latency).collect();
            latencies.sort_unstable();
            (name.as_str(), latencies)
        };
        phases.starts.iter().zip(ends).map(within).collect()
    }

    /// Formats the highest latency of each phase.
    pub(crate) fn longest_by_phase(&self, phases: &Phases) -> String {
        let longest = self.by_phase(phases).into_iter().map(|(name, latencies)| {
            format!("{name} {:.1} ms", latencies.last().copied().unwrap_or_default().as_secs_f64() * 1_000.0)
        });
        longest.collect::<Vec<String>>().join(", ")
    }
}

struct Key {
    name: String,
    written: u64,
    context: CausalContext,
    reads_next: bool,
}

/// Runs a load. No key has more than one request in flight.
pub(crate) async fn run(client: &Client, load: Load, prefix: &str) -> Report {
    run_until(client, load, prefix, pending()).await
}

/// Like [`run`], but starts no more requests once `end` has completed.
pub(crate) async fn run_until(client: &Client, load: Load, prefix: &str, end: impl Future<Output = ()>) -> Report {
    let key = |number| Key {
        name: format!("{prefix}/{number}"),
        written: 0,
        context: CausalContext::default(),
        // Half of the keys start with a read, so that reads and writes are mixed at all times.
        reads_next: number % 2 == 1,
    };
    let mut free: VecDeque<Key> = (0..load.keys).map(key).collect();
    let mut in_flight = FuturesUnordered::new();
    let mut report = Report::default();
    let start = Instant::now();
    let (mut started, mut total) = (0, load.requests);
    let mut end = pin!(end.fuse());
    while started < total || !in_flight.is_empty() {
        let due = start + Duration::from_secs(1) * u32::try_from(started).unwrap() / load.per_second;
        tokio::select! {
            biased;
            Some((key, due, outcome)) = in_flight.next(), if !in_flight.is_empty() => {
                let latency = Instant::now() - due;
                report.latencies.push(latency);
                report.points.push((due - start, latency));
                report.longest = report.longest.max((latency, due - start));
                match outcome {
                    Ok(None) => {}
                    Ok(Some(mismatch)) => report.mismatches.push(mismatch),
                    Err(error) => report.errors.push(ClientError::to_string(&error)),
                }
                free.push_back(key);
            }
            () = &mut end => total = started,
            () = sleep_until(due), if started < total && !free.is_empty() => {
                started += 1;
                let key = free.pop_front().expect("a key is free");
                in_flight.push(step(client, key, due));
            }
        }
    }
    report.latencies.sort_unstable();
    report.written = free.iter().filter(|key| key.written > 0).count();
    report
}

/// Runs one request. Returns `Ok(Some(_))` with a description if a read returned the wrong values.
async fn step(client: &Client, mut key: Key, due: Instant) -> (Key, Instant, Result<Option<String>, ClientError>) {
    let outcome = if key.reads_next {
        client.get_with(key.name.clone(), GetOptions::default()).await.map(|found| {
            let values: Vec<String> =
                found.siblings.iter().map(|sibling| String::from_utf8_lossy(&sibling.value).into_owned()).collect();
            let expected: Vec<String> = (key.written > 0).then(|| key.written.to_string()).into_iter().collect();
            (values != expected).then(|| format!("{}: {values:?} instead of {expected:?}", key.name))
        })
    } else {
        let value = (key.written + 1).to_string();
        let written = client.put(key.name.clone(), value, PutOptions::after(&key.context)).await;
        written.map(|written| {
            key.written += 1;
            key.context = written.context;
            None
        })
    };
    if outcome.is_ok() {
        key.reads_next = !key.reads_next;
    }
    (key, due, outcome)
}
