//! The applications that use the cluster during a run. Each one checks its own results against the manual.
//!
//! To cover a new feature, add an application here or a command to `registers`, and a [`Feature`] that selects it.

mod announcements;
mod backups;
mod bystanders;
mod caches;
mod carts;
mod collections;
pub(super) mod counters;
mod databases;
mod deletes;
mod large_values;
pub(super) mod leases;
mod ledger;
mod lifetimes;
mod locks;
pub(super) mod logins;
mod multiplexing;
mod namespaces;
mod pipelines;
mod pubsub;
mod queue;
mod quotas;
mod ranges;
pub(super) mod registers;
mod renames;
mod restores;
mod streams;
pub(super) mod updates;
mod users;
mod watches;

use std::cell::{Cell, RefCell};
use std::fmt::Debug;
use std::time::Duration;

use dynamomini::client::{Client, ClientError};
use dynamomini::cluster::NamespaceSettings;
use futures_util::future::LocalBoxFuture;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::listeners::{COMMAND_TIMEOUT, Listeners};
use crate::resp_client::Reply;
use crate::swarm::journal::Journal;
use crate::swarm::plan::{Feature, Plan, namespace};
use crate::swarm::violation::{Symptom, Violation};
use crate::world::Simulation;

/// The time after which a client gives up on a request.
pub(super) const CLIENT_TIMEOUT: Duration = COMMAND_TIMEOUT.saturating_add(Duration::from_millis(500));
/// The manual bounds the start of a Redis command by twice the request timeout. The rest allows for slow links.
const START_TIMEOUT: Duration = Duration::from_secs(2 * COMMAND_TIMEOUT.as_secs() + 1);
/// The time within which a request must succeed once the cluster is healthy.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) type Verdict<'a> = LocalBoxFuture<'a, Result<(), Violation>>;

pub(super) trait Application {
    /// Uses the cluster until the round is over.
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a>;

    /// Checks the results after a round, when all replicas agree.
    fn verify<'a>(&'a mut self, _round: &'a Round, _outcome: RoundResult) -> Verdict<'a> {
        Box::pin(async { Ok(()) })
    }
}

/// The facts about a finished round that applications need for their checks.
#[derive(Debug, Clone, Copy)]
pub(super) struct RoundResult {
    pub(super) wall_ms: u64,
    /// Whether any node may have lost data so far.
    pub(super) has_lost_data: bool,
}

/// Returns the selected applications that only check their own results.
pub(super) fn select(plan: &Plan, cluster: &Cluster, client: &Client, journal: &Journal) -> Vec<Box<dyn Application>> {
    let applications: [(Feature, Box<dyn Application>); 24] = [
        (Feature::Bystanders, Box::new(bystanders::Bystanders::new(plan, cluster, journal))),
        (Feature::Collections, Box::new(collections::Collections::new(plan, cluster, client))),
        (Feature::Carts, Box::new(carts::Carts::new(plan, cluster, client))),
        (Feature::Locks, Box::new(locks::Locks::new(client))),
        (Feature::Lifetimes, Box::new(lifetimes::Lifetimes::new(plan, cluster))),
        (Feature::PubSub, Box::new(pubsub::PubSub::new(plan, cluster))),
        (Feature::Announcements, Box::new(announcements::Announcements::new(plan, cluster))),
        (Feature::Backups, Box::new(backups::Backups::new(client))),
        (Feature::Namespaces, Box::new(namespaces::Namespaces::new(client))),
        (Feature::Users, Box::new(users::Users::new(cluster, client))),
        (Feature::Renames, Box::new(renames::Renames::new(plan, cluster))),
        (Feature::OrderedWrites, Box::new(pipelines::Pipelines::new(plan, cluster))),
        (Feature::Multiplexing, Box::new(multiplexing::Multiplexing::new(plan, cluster))),
        (Feature::LargeValues, Box::new(large_values::LargeValues::new(plan, cluster, client))),
        (Feature::Quotas, Box::new(quotas::Quotas::new(plan, client, journal))),
        (Feature::Ranges, Box::new(ranges::Ranges::new(plan, client, journal))),
        (Feature::Ledger, Box::new(ledger::Ledger::new(plan, cluster, client, journal))),
        (Feature::Queue, Box::new(queue::Queue::new(plan, cluster, journal))),
        (Feature::Databases, Box::new(databases::Databases::new(plan, cluster))),
        (Feature::Restores, Box::new(restores::Restores::new(plan, cluster, client))),
        (Feature::Streams, Box::new(streams::Streams::new(plan, cluster, client, journal))),
        (Feature::Deletes, Box::new(deletes::Deletes::new(client))),
        (Feature::Watches, Box::new(watches::Watches::new(client))),
        (Feature::Watches, Box::new(caches::Caches::new(client))),
    ];
    applications.into_iter().filter(|(feature, _)| plan.has(*feature)).map(|(_, application)| application).collect()
}

/// One round of a run, as the applications see it.
///
/// Clients send their requests in bursts, and faults begin and end in the middle of a burst. Contention is therefore high
/// at those moments, and a run can last for many timeouts with only a few hundred operations.
pub(super) struct Round {
    /// The index of the round in its run.
    pub(super) index: usize,
    pub(super) simulation: Simulation,
    /// The approximate duration of a burst.
    pub(super) width: Duration,
    /// The violations after which the applications have continued.
    pub(super) violations: RefCell<Vec<Violation>>,
    changed: Notify,
    is_finished: Cell<bool>,
}

impl Round {
    pub(super) fn new(index: usize, plan: &Plan, simulation: Simulation) -> Self {
        let conditions = plan.conditions();
        let width = 6 * (conditions.latency + conditions.jitter / 2).max(Duration::from_millis(1));
        Self {
            index,
            simulation,
            width,
            violations: RefCell::default(),
            changed: Notify::new(),
            is_finished: Cell::new(false),
        }
    }

    pub(super) fn rng(&self, label: &str) -> StdRng {
        self.simulation.rng(&format!("round {}/{label}", self.index))
    }

    /// Records a violation that does not keep the run from continuing.
    fn report(&self, violation: Violation) {
        self.violations.borrow_mut().push(violation);
    }

    pub(super) fn begin_burst(&self) {
        self.changed.notify_waiters();
    }

    /// Ends the round. The cluster is healthy from now on.
    pub(super) fn finish(&self) {
        self.is_finished.set(true);
        self.changed.notify_waiters();
    }

    /// Sleeps until a random moment of the next burst. Returns `false` if the round is over.
    pub(super) async fn next_burst(&self, rng: &mut StdRng) -> bool {
        if !self.is_finished.get() {
            self.changed.notified().await;
            sleep(self.width.mul_f64(rng.random())).await;
        }
        !self.is_finished.get()
    }

    /// Makes a client take one or two steps in each burst.
    pub(super) async fn drive(&self, label: &str, mut step: impl AsyncFnMut()) {
        let mut rng = self.rng(label);
        while self.next_burst(&mut rng).await {
            for _ in 0..rng.random_range(1..=2) {
                step().await;
            }
        }
    }

    /// Repeats an attempt in each burst until it succeeds. Fails if it keeps failing on a healthy cluster.
    pub(super) async fn retry<T, E: Debug>(
        &self,
        what: &str,
        attempt: impl AsyncFn() -> Result<T, E>,
    ) -> Result<T, Violation> {
        let mut healthy_since = None;
        loop {
            let error = match attempt().await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            if !self.is_finished.get() {
                self.changed.notified().await;
            } else if healthy_since.get_or_insert_with(Instant::now).elapsed() < RETRY_TIMEOUT {
                sleep(Duration::from_secs(1)).await;
            } else {
                return Err(Symptom::NoRecovery.with(format!("failed to {what} on a healthy cluster: {error:?}")));
            }
        }
    }
}

/// Sends one Redis command on a new connection. Returns `None` if there is no reply in time.
async fn call(listeners: &Listeners, node: usize, command: &str) -> Option<Reply> {
    pipeline(listeners, node, &[command]).await
}

/// Like [`call`], for several commands. Returns the last reply.
async fn pipeline(listeners: &Listeners, node: usize, commands: &[impl AsRef<str>]) -> Option<Reply> {
    let mut connection = listeners.is_open(node).then(|| listeners.connection(node))?;
    connection.send(commands).await.ok()?;
    let mut last = None;
    for _ in commands {
        last = Some(timeout(CLIENT_TIMEOUT, connection.receive()).await.ok()?.ok()?);
    }
    last
}

/// Makes a namespace atomic after a few bursts.
async fn convert(admin: &Client, round: &Round, name: &str) -> Result<(), Violation> {
    let mut rng = round.rng("conversion");
    for _ in 0..rng.random_range(2..12) {
        round.next_burst(&mut rng).await;
    }
    let mut settings = NamespaceSettings::default();
    settings.atomic = Some(true);
    let alter = async || admin.alter_namespace(namespace(name), settings.clone()).await;
    round.retry("make a namespace atomic", alter).await.map(drop)
}

/// Draws a size from a truncated Pareto distribution. Half of the sizes are below four times `min`, and a tenth are
/// above a hundred times `min`.
fn heavy_tailed(rng: &mut StdRng, min: usize, max: usize) -> usize {
    let permille: usize = rng.random_range(1..=1_000);
    (min * 1_000_000 / permille.pow(2)).min(max)
}

/// Fails with the text of `details` unless the condition holds.
fn ensure(condition: bool, details: impl FnOnce() -> String) -> Result<(), Violation> {
    if condition { Ok(()) } else { Err(Symptom::WrongResult.with(details())) }
}

/// Accepts the error that a repeated change gets if its first attempt was applied.
pub(super) fn tolerate<T>(result: Result<T, ClientError>, text: &str) -> Result<(), ClientError> {
    match result {
        Err(error) if !error.to_string().contains(text) => Err(error),
        _ => Ok(()),
    }
}
