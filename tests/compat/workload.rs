//! Conditional writes and Redis commands that run through every node while nodes restart.
//!
//! Each counter is a string, and each increment appends a unique token to it. Many increments have an unknown outcome.
//! A numeric counter could not show which of them were applied and how often, but the final string does.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use dynamomini::client::{Client, ClientError, Found, GetOptions, PutOptions};
use dynamomini::types::Consistency;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::processes::{Cluster, eventually};
use crate::resp;

/// Interval between two requests of one worker.
const INTERVAL: Duration = Duration::from_millis(100);
const NATIVE_KEY: &str = "counter/native";
const REDIS_KEY: &str = "counter/redis";

/// The workers' shared state.
pub(crate) struct Workload {
    nodes: Vec<Node>,
    native: Counter,
    redis: Counter,
    /// The failures of the commands that must succeed: plain ones, and those in the atomic namespace.
    failures: RefCell<Vec<String>>,
    stopped: Cell<bool>,
}

struct Node {
    /// A client that uses only this node as its coordinator.
    client: Client,
    redis_address: String,
    /// Incremented when the node leaves service and when it returns, so an odd value means out of service.
    generation: Cell<u32>,
    /// Number of confirmed `SET`s through this node. Each is confirmed by a `GET` through the next node.
    plain_successes: Cell<usize>,
    /// Number of confirmed increments in the atomic namespace through this node.
    atomic_successes: Cell<usize>,
}

impl Node {
    fn in_service(&self) -> bool {
        self.generation.get().is_multiple_of(2)
    }
}

/// The acknowledged increments of one key.
#[derive(Default)]
struct Counter {
    attempts: Cell<usize>,
    acknowledged: RefCell<Vec<Increment>>,
    last_error: RefCell<Option<String>>,
}

#[derive(Debug)]
struct Increment {
    node: usize,
    token: String,
    /// Length of the value after this increment.
    length: usize,
}

impl Counter {
    fn next_token(&self) -> String {
        format!("{:06},", self.attempts.replace(self.attempts.get() + 1))
    }

    /// Records the outcome of an increment. Errors are allowed, because nodes restart.
    fn record(&self, node: usize, token: String, outcome: Result<usize, impl ToString>) {
        match outcome {
            Ok(length) => self.acknowledged.borrow_mut().push(Increment { node, token, length }),
            Err(error) => *self.last_error.borrow_mut() = Some(error.to_string()),
        }
    }

    fn acknowledged_by(&self, node: usize) -> usize {
        self.acknowledged.borrow().iter().filter(|increment| increment.node == node).count()
    }

    /// Asserts that no increment was applied twice and that no acknowledged increment was lost.
    fn check(&self, key: &str, value: &str) {
        let mut tokens = BTreeSet::new();
        for token in value.split_inclusive(',') {
            assert!(tokens.insert(token), "{key}: increment {token} was applied twice");
        }
        let mut lengths = BTreeSet::new();
        for increment in self.acknowledged.borrow().iter() {
            assert!(tokens.contains(&*increment.token), "{key}: {increment:?} was acknowledged and then lost");
            assert!(lengths.insert(increment.length), "{key}: {increment:?} did not see an acknowledged increment");
        }
        eprintln!("{key}: {} attempts, {} acknowledged, {} applied", self.attempts.get(), lengths.len(), tokens.len());
    }
}

/// Returns the value of the counter at `NATIVE_KEY`. A write with an unknown outcome can leave a sibling, so the result
/// is the union of the tokens in all siblings.
fn merge_siblings(found: &Found) -> String {
    let values = found.siblings.iter().map(|sibling| std::str::from_utf8(&sibling.value).unwrap());
    values.flat_map(|value| value.split_inclusive(',')).collect::<BTreeSet<&str>>().into_iter().collect()
}

async fn increment_native(client: &Client, token: &str) -> Result<usize, ClientError> {
    let found = client.get(NATIVE_KEY).await?;
    let value = merge_siblings(&found) + token;
    let length = value.len();
    let options =
        if found.siblings.is_empty() { PutOptions::if_absent() } else { PutOptions::if_current(&found.context) };
    client.put(NATIVE_KEY, value, options).await?;
    Ok(length)
}

impl Workload {
    pub(crate) async fn new(cluster: &Cluster) -> Self {
        let mut nodes = Vec::new();
        for node in 0..cluster.size() {
            nodes.push(Node {
                client: cluster.pinned(node).await,
                redis_address: cluster.field(node, "redis").to_owned(),
                generation: Cell::new(0),
                plain_successes: Cell::new(0),
                atomic_successes: Cell::new(0),
            });
        }
        Self {
            nodes,
            native: Counter::default(),
            redis: Counter::default(),
            failures: RefCell::default(),
            stopped: Cell::new(false),
        }
    }

    /// Runs the workers of all nodes until [`Self::stop`] is called.
    pub(crate) async fn run(&self) {
        let workers = async |node| {
            tokio::join!(
                self.native_worker(node),
                self.redis_worker(node),
                self.plain_worker(node),
                self.atomic_worker(node)
            )
        };
        join_all((0..self.nodes.len()).map(workers)).await;
    }

    pub(crate) fn stop(&self) {
        self.stopped.set(true);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.get()
    }

    /// Takes a node out of service while `restart` runs, as a load balancer would. Then waits until a plain `SET` and an
    /// atomic increment have succeeded through every node.
    pub(crate) async fn while_out_of_service(&self, node: usize, restart: impl Future<Output = ()>) {
        let generation = &self.nodes[node].generation;
        generation.set(generation.get() + 1);
        restart.await;
        generation.set(generation.get() + 1);

        for node in &self.nodes {
            let plain_before = node.plain_successes.get();
            let atomic_before = node.atomic_successes.get();
            eventually("SET, GET and INCR succeed", async || {
                assert_eq!(*self.failures.borrow(), [""; 0]);
                node.plain_successes.get() > plain_before && node.atomic_successes.get() > atomic_before
            })
            .await;
        }
    }

    /// Waits until every node has acknowledged further increments of each counter.
    pub(crate) async fn await_increments(&self) {
        for (key, counter) in [(NATIVE_KEY, &self.native), (REDIS_KEY, &self.redis)] {
            let before: Vec<usize> = (0..self.nodes.len()).map(|node| counter.acknowledged_by(node)).collect();
            for (node, before) in before.into_iter().enumerate() {
                let description =
                    format!("node {node} increments {key} (last error: {:?})", counter.last_error.borrow());
                eventually(&description, async || counter.acknowledged_by(node) >= before + 3).await;
            }
        }
    }

    /// Checks the outcome through every node. The workers must have stopped.
    pub(crate) async fn check(&self) {
        assert_eq!(*self.failures.borrow(), [""; 0]);
        for node in &self.nodes {
            let all = GetOptions { r: Some(Consistency::All), ..GetOptions::default() };
            self.native.check(NATIVE_KEY, &merge_siblings(&node.client.get_with(NATIVE_KEY, all).await.unwrap()));
            self.redis.check(REDIS_KEY, &resp::call(&node.redis_address, &format!("GET {REDIS_KEY}")).await.unwrap());
        }
    }

    /// Waits until a worker of this node may send its next request. Returns `false` once the workload has stopped.
    async fn next_turn(&self, node: usize) -> bool {
        loop {
            // Different intervals keep the workers from colliding in the same order every time.
            sleep(INTERVAL + INTERVAL / 8 * u32::try_from(node).unwrap()).await;
            if self.is_stopped() || self.nodes[node].in_service() {
                return !self.is_stopped();
            }
        }
    }

    async fn native_worker(&self, node: usize) {
        while self.next_turn(node).await {
            let token = self.native.next_token();
            let outcome = increment_native(&self.nodes[node].client, &token).await;
            self.native.record(node, token, outcome);
        }
    }

    async fn redis_worker(&self, node: usize) {
        let address = &self.nodes[node].redis_address;
        while self.next_turn(node).await {
            let token = self.redis.next_token();
            let outcome = resp::call(address, &format!("APPEND {REDIS_KEY} {token}")).await;
            self.redis.record(node, token, outcome.map(|length| length.parse().unwrap()));
        }
    }

    /// Repeatedly writes a key through `node` and reads it back through the next node that is in service.
    async fn plain_worker(&self, node: usize) {
        let mut value = 0;
        while self.next_turn(node).await {
            value += 1;
            if !self.expect_response(node, &format!("SET plain/{node} {value}"), "OK").await {
                continue;
            }
            let mut others = (1..self.nodes.len()).map(|offset| (node + offset) % self.nodes.len());
            let reader = others.find(|other| self.nodes[*other].in_service()).unwrap();
            if self.expect_response(reader, &format!("GET plain/{node}"), &value.to_string()).await {
                self.nodes[node].plain_successes.update(|count| count + 1);
            }
        }
    }

    /// Repeatedly increments a counter in database 4, which must be atomic, and checks that each increment is applied once.
    async fn atomic_worker(&self, node: usize) {
        let mut key = 0;
        let mut count = 0;
        while self.next_turn(node).await {
            count += 1;
            let command = format!("SELECT 4\r\nINCR {node}/{key}");
            if self.expect_response(node, &command, &format!("OK {count}")).await {
                self.nodes[node].atomic_successes.update(|count| count + 1);
            } else {
                // The increment may have been applied.
                key += 1;
                count = 0;
            }
        }
    }

    /// Sends a command and returns whether it succeeded. A wrong response always fails the test. An error fails
    /// it too, unless the node left service while the command was in flight.
    async fn expect_response(&self, node: usize, command: &str, expected: &str) -> bool {
        let Node { redis_address, generation, .. } = &self.nodes[node];
        let generation_before = generation.get();
        match resp::call(redis_address, command).await {
            Ok(response) if response == expected => return true,
            Err(_) if generation.get() != generation_before => {}
            outcome => self.failures.borrow_mut().push(format!("node {node}: {command}: {outcome:?}")),
        }
        false
    }
}
