//! A load of puts and gets that checks each read for staleness as soon as it returns.
//!
//! Each key has one writer, which writes increasing numbers. The highest sibling that a read returns must be at least
//! the last number that was acknowledged before the read began. Failed requests are retried, and must succeed within a
//! time limit.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use dynamomini::client::{CausalContext, Client, ClientError, Found, GetOptions, PutOptions};
use dynamomini::types::Consistency;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use crate::world::Simulation;

/// The time within which every request must succeed, including retries.
const RETRY_TIMEOUT: Duration = Duration::from_secs(90);
/// The delay before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The request timeout in `History::probe` and `History::increment`. It is short because these methods may send
/// requests to a node that is unable to respond.
const PROBE_TIMEOUT: Duration = Duration::from_millis(700);

/// The name of the reader that verifies the final state.
const FINAL_READER: &str = "the final check";

/// The highest number that a writer has tried to write to a key, and the highest number that was acknowledged.
#[derive(Debug, Clone, Copy, Default)]
struct Register {
    attempted: u64,
    acknowledged: u64,
}

/// The state of a load and the violations that it has found.
#[derive(Debug, Default)]
pub(crate) struct History {
    keys: RefCell<BTreeMap<usize, Register>>,
    violations: RefCell<Vec<String>>,
    /// The numbers of successful and of failed requests.
    counts: Cell<(u64, u64)>,
    /// For each key, the numbers that conditional writers have written successfully.
    increments: RefCell<BTreeMap<usize, BTreeSet<u64>>>,
    /// With sloppy quorums, reads may miss writes on fallback nodes, so only the final check requires fresh values.
    sloppy: bool,
    stopped: Cell<bool>,
}

fn parse(value: &[u8]) -> u64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

fn key_name(key: usize) -> String {
    format!("key{key}")
}

impl History {
    /// Creates a history. If `sloppy` is set, only permanently lost writes count as violations.
    pub(crate) fn sloppy(sloppy: bool) -> Self {
        Self { sloppy, ..Self::default() }
    }

    /// Stops the load. Requests in flight still complete.
    pub(crate) fn stop(&self) {
        self.stopped.set(true);
    }

    /// Returns the numbers of successful and of failed requests.
    pub(crate) fn counts(&self) -> (u64, u64) {
        self.counts.get()
    }

    /// Returns the violations found so far.
    pub(crate) fn violations(&self) -> Vec<String> {
        self.violations.borrow().clone()
    }

    fn report(&self, violation: String) {
        self.violations.borrow_mut().push(violation);
    }

    fn register(&self, key: usize) -> Register {
        self.keys.borrow().get(&key).copied().unwrap_or_default()
    }

    /// Returns the next number to write.
    fn attempt(&self, key: usize) -> u64 {
        let mut keys = self.keys.borrow_mut();
        let register = keys.entry(key).or_default();
        register.attempted += 1;
        register.attempted
    }

    pub(super) fn acknowledge(&self, key: usize, number: u64) {
        let mut keys = self.keys.borrow_mut();
        let register = keys.entry(key).or_default();
        register.attempted = register.attempted.max(number);
        register.acknowledged = register.acknowledged.max(number);
        let (successes, failures) = self.counts.get();
        self.counts.set((successes + 1, failures));
    }

    /// Checks the result of a read that began when `before` was the last acknowledged number.
    pub(super) fn check(&self, key: usize, before: u64, reader_name: &str, found: &[u64]) {
        let highest = found.iter().copied().max().unwrap_or(0);
        if highest < before && (!self.sloppy || reader_name == FINAL_READER) {
            self.report(format!(
                "{reader_name} read {highest} of {} after {before} had been acknowledged",
                key_name(key)
            ));
        }
        let attempted = self.register(key).attempted;
        if highest > attempted {
            self.report(format!(
                "{reader_name} read {highest} of {}, and only {attempted} were written",
                key_name(key)
            ));
        }
        let (successes, failures) = self.counts.get();
        self.counts.set((successes + 1, failures));
    }

    /// Records a failed request that will be retried.
    fn record_failure(&self, operation: &str, key: usize, start: Instant, error: &ClientError) {
        let (successes, failures) = self.counts.get();
        self.counts.set((successes, failures + 1));
        if !error.is_retryable() && !error.may_have_applied() {
            self.report(format!("a {operation} of {} failed with a permanent error: {error}", key_name(key)));
        }
        if start.elapsed() > RETRY_TIMEOUT {
            self.report(format!("a {operation} of {} did not succeed in {RETRY_TIMEOUT:?}: {error}", key_name(key)));
        }
    }

    /// Checks whether a request has exceeded its retry time.
    fn is_overdue(&self, start: Instant) -> bool {
        start.elapsed() > RETRY_TIMEOUT
    }

    /// Reads a key once and checks the result.
    async fn read(
        &self,
        client: &Client,
        reader_name: &str,
        key: usize,
        options: GetOptions,
    ) -> Result<Found, ClientError> {
        let before = self.register(key).acknowledged;
        let found = client.get_with(key_name(key), options).await?;
        let numbers: Vec<u64> = found.siblings.iter().map(|sibling| parse(&sibling.value)).collect();
        self.check(key, before, reader_name, &numbers);
        Ok(found)
    }

    /// Writes the next number, retrying on errors.
    async fn write(&self, client: &Client, key: usize, context: &mut CausalContext) {
        let (number, start) = (self.attempt(key), Instant::now());
        while !self.is_overdue(start) {
            match client.put(key_name(key), number.to_string(), PutOptions::after(context)).await {
                Ok(written) => {
                    *context = written.context;
                    return self.acknowledge(key, number);
                }
                Err(error) => self.record_failure("put", key, start, &error),
            }
            sleep(RETRY_DELAY).await;
            // Read first, so that the retry replaces anything that the failed attempt stored.
            if let Ok(found) = self.read(client, "the writer", key, GetOptions::default()).await {
                *context = found.context;
            }
        }
    }

    /// Writes random keys until the load is stopped.
    pub(crate) async fn writer(&self, client: &Client, mut rng: StdRng, keys: Range<usize>, pause_ms: Range<u64>) {
        let mut contexts: BTreeMap<usize, CausalContext> = BTreeMap::new();
        while !self.stopped.get() {
            let key = rng.random_range(keys.clone());
            self.write(client, key, contexts.entry(key).or_default()).await;
            sleep(Duration::from_millis(rng.random_range(pause_ms.clone()))).await;
        }
    }

    /// Writes each key in `keys` once.
    pub(crate) async fn fill(&self, client: &Client, keys: Range<usize>) {
        for key in keys {
            let mut context = CausalContext::default();
            self.write(client, key, &mut context).await;
        }
    }

    /// Reads random keys until the load is stopped.
    pub(crate) async fn reader(&self, client: &Client, rng: StdRng, keys: Range<usize>, pause_ms: Range<u64>) {
        self.reader_with(client, GetOptions::default(), rng, keys, pause_ms).await;
    }

    /// Like [`Self::reader`], with options for its reads.
    pub(crate) async fn reader_with(
        &self,
        client: &Client,
        options: GetOptions,
        mut rng: StdRng,
        keys: Range<usize>,
        pause_ms: Range<u64>,
    ) {
        while !self.stopped.get() {
            let (key, start) = (rng.random_range(keys.clone()), Instant::now());
            while let Err(error) = self.read(client, "a reader", key, options.clone()).await {
                self.record_failure("get", key, start, &error);
                if self.is_overdue(start) {
                    break;
                }
                sleep(RETRY_DELAY).await;
            }
            sleep(Duration::from_millis(rng.random_range(pause_ms.clone()))).await;
        }
    }

    /// Runs one writer and one reader until the load is stopped.
    pub(crate) async fn load(
        &self,
        simulation: &Simulation,
        (writer, reader): (&Client, &Client),
        keys: Range<usize>,
        pause_ms: Range<u64>,
    ) {
        tokio::join!(
            self.writer(writer, simulation.rng("writer"), keys.clone(), pause_ms.clone()),
            self.reader(reader, simulation.rng("reader"), keys, pause_ms),
        );
    }

    /// Reads random keys and writes `own_key` through a node that may be isolated. Errors are allowed, but stale reads
    /// are not.
    pub(crate) async fn probe(
        &self,
        client: &Client,
        mut rng: StdRng,
        keys: Range<usize>,
        own_key: usize,
        pause_ms: Range<u64>,
    ) {
        let mut context = CausalContext::default();
        let timeout = Some(PROBE_TIMEOUT);
        while !self.stopped.get() {
            for _ in 0..8 {
                let key = rng.random_range(keys.clone());
                drop(self.read(client, "a probe", key, GetOptions { timeout, ..GetOptions::default() }).await);
                sleep(Duration::from_millis(rng.random_range(pause_ms.clone()))).await;
            }
            if let Ok(found) =
                self.read(client, "a probe", own_key, GetOptions { timeout, ..GetOptions::default() }).await
            {
                context = found.context;
            }
            let number = self.attempt(own_key);
            let options = PutOptions { timeout, ..PutOptions::after(&context) };
            if let Ok(written) = client.put(key_name(own_key), number.to_string(), options).await {
                context = written.context;
                self.acknowledge(own_key, number);
            }
        }
    }

    /// Increments a counter with conditional writes. No two writers may succeed with the same number.
    pub(crate) async fn increment(&self, client: &Client, mut rng: StdRng, key: usize) {
        let timeout = Some(PROBE_TIMEOUT);
        while !self.stopped.get() {
            sleep(Duration::from_millis(rng.random_range(50..300))).await;
            let options = GetOptions { timeout, ..GetOptions::default() };
            let Ok(found) = self.read(client, "a counter", key, options).await else { continue };
            let numbers = found.siblings.iter().map(|sibling| parse(&sibling.value));
            let next = numbers.max().unwrap_or(0) + 1;
            {
                let mut keys = self.keys.borrow_mut();
                let register = keys.entry(key).or_default();
                register.attempted = register.attempted.max(next);
            }
            let options = PutOptions { timeout, ..PutOptions::if_current(&found.context) };
            if client.put(key_name(key), next.to_string(), options).await.is_ok() {
                self.acknowledge(key, next);
                self.record_increment(key, next);
            }
        }
    }

    fn record_increment(&self, key: usize, number: u64) {
        if !self.increments.borrow_mut().entry(key).or_default().insert(number) {
            self.report(format!("two conditional writes of {number} to {} succeeded", key_name(key)));
        }
    }

    /// Returns the number of successful increments.
    pub(crate) fn increment_count(&self) -> usize {
        self.increments.borrow().values().map(BTreeSet::len).sum()
    }

    /// Reads every key from all owners, and panics if any violation has been found.
    pub(crate) async fn verify(&self, client: &Client) {
        let keys: Vec<usize> = self.keys.borrow().keys().copied().collect();
        for key in keys {
            let start = Instant::now();
            let read_all = || GetOptions { r: Some(Consistency::All), ..GetOptions::default() };
            while let Err(error) = self.read(client, FINAL_READER, key, read_all()).await {
                self.record_failure("final get", key, start, &error);
                if self.is_overdue(start) {
                    break;
                }
                sleep(RETRY_DELAY).await;
            }
        }
        let violations = self.violations();
        assert!(
            violations.is_empty(),
            "{} violations: {:#?}",
            violations.len(),
            &violations[..violations.len().min(10)]
        );
    }
}

/// Verifies that the checks are able to fail.
#[test]
fn detects_stale_and_unwritten_values() {
    let history = History::default();
    assert_eq!(history.attempt(1), 1);
    history.acknowledge(1, 1);
    history.check(1, 1, "x", &[1]);
    history.check(1, 0, "x", &[]);
    assert_eq!(history.violations(), Vec::<String>::new());
    history.check(1, 1, "x", &[]);
    history.check(1, 1, "x", &[2]);
    assert_eq!(history.violations().len(), 2, "{:?}", history.violations());
    let history = History::sloppy(true);
    history.acknowledge(1, 1);
    history.check(1, 1, "x", &[]);
    history.record_increment(2, 1);
    assert_eq!(history.violations(), Vec::<String>::new());
    history.check(1, 1, FINAL_READER, &[]);
    history.record_increment(2, 1);
    assert_eq!(history.violations().len(), 2, "{:?}", history.violations());
}
