//! Redis clients and native (Rust library) clients contend for a few keys while faults are injected. Every key's
//! history must be linearizable. For most operations, the client must learn whether they were applied (a definite
//! outcome). Every command must succeed once the faults heal.
//!
//! Clients send their requests in bursts, and faults begin and end in the middle of a burst. Contention is therefore
//! high whenever a fault begins or ends. The pauses between bursts let a run last for many timeout periods with only a
//! few hundred operations.

mod checker_tests;
mod cold_start;
mod faults;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini::client::Client;
use dynamomini::common::limits;
use dynamomini::placement::layout::Change;
use dynamomini::storage::Durability;
use dynamomini::types::{Namespace, Partitions};
use dynamomini::wire::layout::SafetyOverride;
use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::{Cluster, Setup, address};
use crate::linearizability::history::Tally;
use crate::linearizability::model::Command;
use crate::linearizability::workload::{NativeClient, Options, RedisClient, Workload};
use crate::linearizable::faults::{Fault, Injector};
use crate::listeners::{COMMAND_TIMEOUT, Listeners};
use crate::network::Conditions;
use crate::ownership::node;
use crate::world::{Simulation, env_or, for_each_seed, seeds, simulate};

const REDIS_CLIENTS: usize = 5;
/// The node that an ownership change removes. No client is pinned to it.
const LEAVING_NODE: usize = 3;
/// The time between the starts of two bursts.
const BURST_PERIOD: Duration = Duration::from_millis(250);
/// The number of bursts in a run.
const BURSTS: u32 = 24;
/// The number of fault-free bursts at the start of each phase.
const HEALTHY_BURSTS: u32 = 2;
/// The maximum number of extra bursts that a run adds while it waits for an ownership change to finish.
const EXTRA_BURSTS_MAX: u32 = 16;
/// The time from the start of a run until garbage collection first removes tombstones. It is the sum of the collector's
/// startup delay and the grace period.
const FIRST_PURGE: Duration = Duration::from_secs(limits::GC_GRACE.as_secs() * 3 / 2);
/// The minimum percentage of writes that must have a definite outcome under faults. The first limit applies to each
/// run, and the second to the total of all runs.
const DEFINITE_PERCENT_OF_RUN: usize = 10;
const DEFINITE_PERCENT_OVERALL: usize = 70;

/// An event that happens during a run in addition to the faults, such as an ownership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
    Nothing,
    RemoveTombstones,
    /// All nodes stop, and start again with one empty disk.
    ColdStart,
    Join,
    /// A join is cancelled, unless it is too far advanced.
    CancelJoin,
    Leave,
    /// A node is lost permanently, and the others restore its replicas.
    Remove,
    /// A node is lost permanently, and a new node takes its place.
    Replace,
    Reweigh,
    Split,
    AddCopies,
}

impl Event {
    const CHANGES_OF_THREE_NODES: [Self; 3] = [Self::Join, Self::Join, Self::CancelJoin];
    const CHANGES_OF_FIVE_NODES: [Self; 7] =
        [Self::Join, Self::Leave, Self::Remove, Self::Replace, Self::Reweigh, Self::Split, Self::AddCopies];

    fn adds_node(self) -> bool {
        matches!(self, Self::Join | Self::CancelJoin | Self::Replace)
    }

    fn loses_node(self) -> bool {
        matches!(self, Self::Remove | Self::Replace)
    }
}

/// The kind of run that a test asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Variant {
    OneSite,
    Sites,
    ColdStart,
}

/// The parameters of one run.
#[derive(Debug, Clone)]
struct Plan {
    nodes: usize,
    site_size: Option<usize>,
    sloppy: bool,
    last_write_wins: bool,
    event: Event,
    faults: Vec<Fault>,
    conditions: Conditions,
}

impl Plan {
    fn new(sloppy: bool, rng: &mut StdRng) -> Self {
        let nodes = if rng.random_bool(0.6) { 3 } else { 5 };
        let event = match (rng.random_range(0..20), nodes) {
            (0..2, _) => Event::RemoveTombstones,
            (2..6, 3) => *Event::CHANGES_OF_THREE_NODES.choose(rng).unwrap(),
            (2..10, 5) => *Event::CHANGES_OF_FIVE_NODES.choose(rng).unwrap(),
            _ => Event::Nothing,
        };
        let latency = Duration::from_micros(rng.random_range(200..6_000));
        let conditions = Conditions {
            latency,
            jitter: latency.mul_f64(rng.random_range(0.0..2.0)),
            loss: if rng.random_bool(0.5) { rng.random_range(0.0..0.04) } else { 0.0 },
            duplication: rng.random_range(0.0..0.03),
            reordering: rng.random_range(0.0..0.02),
            ..Conditions::default()
        };

        // Choose only a few kinds of fault, so that each chosen kind occurs repeatedly and overlaps with the other
        // chosen kinds. Such overlaps would be rare in a run that used all kinds.
        let count = rng.random_range(2..=7);
        let mut faults: Vec<Fault> = Fault::ALL.sample(rng, count).copied().collect();
        faults.extend([Fault::Pause, Fault::Kill, Fault::ClockJump].into_iter().filter(|_| rng.random_bool(0.25)));
        if let Ok(names) = std::env::var("SIM_FAULTS") {
            let parse = |name: &str| {
                let fault = Fault::ALL.into_iter().find(|fault| format!("{fault:?}") == name);
                fault.unwrap_or_else(|| panic!("SIM_FAULTS: {name} is not one of {:?}", Fault::ALL))
            };
            faults = names.split_terminator(',').map(parse).collect();
        }
        // Only one node at a time may lose its data.
        faults.retain(|fault| !(fault.loses_data() && event.loses_node()));
        Self { nodes, site_size: None, sloppy, last_write_wins: rng.random_bool(0.5), event, faults, conditions }
    }

    /// Divides the nodes into sites. A node that joins five nodes completes the last site, and a node that joins three
    /// nodes starts a new site.
    fn with_sites(self, rng: &mut StdRng) -> Self {
        let site_size = if self.nodes == 3 { 1 } else { rng.random_range(2..=3) };
        // A replacement must be in the site of the lost node, and no site is large enough for more copies.
        let event = if matches!(self.event, Event::Replace | Event::AddCopies) { Event::Join } else { self.event };
        Self { site_size: Some(site_size), event, ..self }
    }

    fn setup(&self, rng: &mut StdRng) -> Setup {
        Setup {
            nodes: self.nodes,
            site_size: self.site_size,
            strict: !self.sloppy,
            last_write_wins: self.last_write_wins,
            durability: Some(Durability::EveryBatch),
            cache_bytes: *[0, 1 << 20].choose(rng).unwrap(),
            hints_max: rng.random_bool(0.3).then(|| rng.random_range(0..4)),
            reap_after: (self.event == Event::RemoveTombstones).then_some(limits::REAP_AFTER_MIN),
            survives_crash: true,
            ..Setup::default()
        }
    }

    /// Returns the ownership change that an administrator requests.
    fn change(&self) -> Option<Change> {
        let name = node(LEAVING_NODE);
        let added = self.nodes + 1;
        match self.event {
            Event::Join | Event::CancelJoin => {
                let zone = Setup { site_size: self.site_size, ..Setup::default() }.zone(added);
                Some(Change::Join { name: node(added), quic: address(added).to_string(), zone, weight: 100 })
            }
            Event::Remove => Some(Change::Remove { name }),
            Event::Replace => Some(Change::Replace { old: name, new: node(added), quic: address(added).to_string() }),
            Event::Leave => Some(Change::Leave { name }),
            Event::Reweigh => Some(Change::Weight { name, weight: 20 }),
            Event::Split => Some(Change::Split { partitions: Partitions::new(128).unwrap() }),
            Event::AddCopies => Some(Change::Copies { namespace: Namespace::default(), n: 5 }),
            Event::Nothing | Event::RemoveTombstones | Event::ColdStart => None,
        }
    }

    fn changes_owners(&self) -> bool {
        self.change().is_some()
    }
}

/// The schedule of the bursts in one phase of a run.
struct Bursts {
    start: Instant,
    /// The approximate duration of a burst.
    width: Duration,
    finished: Cell<bool>,
}

impl Bursts {
    /// Sleeps until a random moment of the next burst. Returns whether the phase is still in progress.
    async fn next(&self, rng: &mut StdRng) -> bool {
        let begun = self.start.elapsed().as_nanos().div_ceil(BURST_PERIOD.as_nanos());
        sleep_until(self.start + BURST_PERIOD * u32::try_from(begun).unwrap() + self.width.mul_f64(rng.random())).await;
        !self.finished.get()
    }

    /// Makes a client take one or two steps in each burst.
    async fn drive(&self, mut rng: StdRng, mut step: impl AsyncFnMut()) {
        while self.next(&mut rng).await {
            for _ in 0..rng.random_range(1..=2) {
                step().await;
            }
            // A step can finish without any virtual time passing. Sleep briefly, so that `next` does not select the
            // same burst again.
            sleep(Duration::from_millis(1)).await;
        }
    }
}

/// One run in progress.
struct Run<'a> {
    plan: Plan,
    cluster: Cluster,
    injector: Injector,
    admin: Client,
    redis: Vec<RedisClient<'a, Listeners>>,
    native: Vec<NativeClient<'a>>,
}

impl Run<'_> {
    /// Runs the clients under faults for `count` bursts, or longer if the owners are changing.
    async fn phase(&mut self, label: &str, count: u32) {
        let Self { plan, cluster, injector, admin, redis, native } = self;
        let simulation = cluster.simulation.clone();
        let rng = |name: &str, number: usize| simulation.rng(&format!("{label}/{name} {number}"));
        let width = 6 * (plan.conditions.latency + plan.conditions.jitter / 2).max(Duration::from_millis(1));
        let bursts = &Bursts { start: Instant::now(), width, finished: Cell::new(false) };

        let redis = redis
            .iter_mut()
            .zip(0..)
            .map(|(client, index)| bursts.drive(rng("redis", index), async || client.step().await));
        let native = native
            .iter_mut()
            .zip(0..)
            .map(|(client, index)| bursts.drive(rng("native", index), async || client.step().await));
        let request_change = async {
            let Some(change) = plan.change() else { return };
            let mut rng = rng("order", 0);
            sleep(BURST_PERIOD * rng.random_range(0..count / 3)).await;
            // The faults may make the request fail. `run_seeds` prints how many runs completed their change.
            while bursts.next(&mut rng).await
                && admin.change_layout(change.clone(), SafetyOverride::Danger).await.is_err()
            {
                sleep(BURST_PERIOD).await;
            }
            if plan.event == Event::CancelJoin {
                sleep(BURST_PERIOD.mul_f64(rng.random_range(0.0..8.0))).await;
                // The run is valid whether or not the cancellation succeeds.
                drop(admin.change_layout(Change::Cancel, SafetyOverride::Danger).await);
            }
        };
        let faults = async {
            let mut rng = rng("faults", 0);
            if plan.event.adds_node() {
                cluster.start_node(plan.nodes + 1).await;
            }
            let mut layout = String::new();
            for burst in 0..count + EXTRA_BURSTS_MAX {
                bursts.next(&mut rng).await;
                sleep(width.mul_f64(rng.random()) / 2 + Duration::from_millis(1)).await;
                if burst == HEALTHY_BURSTS && plan.event.loses_node() {
                    injector.log_event(cluster, &format!("n{LEAVING_NODE} is lost permanently"));
                    cluster.crash(LEAVING_NODE);
                } else if burst >= HEALTHY_BURSTS {
                    injector.step(cluster).await;
                }
                let latest = describe_layout(cluster);
                if plan.changes_owners() && latest != layout {
                    injector.log_event(cluster, &latest);
                    layout = latest;
                }
                if burst >= count && (!plan.changes_owners() || has_new_owners(cluster)) {
                    break;
                }
            }
            bursts.finished.set(true);
            injector.heal(cluster, 0).await;
        };
        tokio::join!(join_all(redis), join_all(native), request_change, faults);
    }

    /// Deletes the contended keys, and moves all clocks forward so that the tombstones are old enough to be removed.
    /// Then waits until about the time when the nodes try to remove them.
    async fn await_tombstone_removal(&mut self) {
        self.redis[0].delete_hot_keys().await;
        // The offset exceeds the largest clock jump plus the minimum age of a removable tombstone.
        self.injector.heal(&mut self.cluster, 2 * 3_600_000).await;
        let simulation = &self.cluster.simulation;
        // In some runs, the random offset makes the clients' next requests race with the tombstone removal. In other
        // runs, the requests start only after the removal.
        let offset = Duration::from_millis(simulation.rng("removal").random_range(0..300));
        sleep((FIRST_PURGE + offset - Duration::from_millis(30)).saturating_sub(simulation.elapsed())).await;
    }
}

fn describe_layout(cluster: &Cluster) -> String {
    let layouts = cluster.running().into_iter().map(|node| cluster.layout_of(node).layout);
    let newest = layouts.max_by_key(|layout| layout.version).unwrap();
    format!("layout {} in stage {:?}", newest.version, newest.stage())
}

/// Checks whether every running node has completed an ownership change.
fn has_new_owners(cluster: &Cluster) -> bool {
    let mut layouts = cluster.running().into_iter().map(|node| cluster.layout_of(node).layout);
    layouts.all(|layout| layout.version > 0 && layout.stage().is_none())
}

/// The results of a run that passed.
#[derive(Debug, PartialEq, Eq)]
struct Summary {
    /// The outcomes of the reads and writes under faults.
    reads: Tally,
    writes: Tally,
    /// The outcomes of the transactions and scripts, which are also counted in `reads` or `writes`.
    atomic: Tally,
    faults: Vec<Fault>,
    changed_owners: bool,
    removed_tombstones: u64,
    /// The number of states that the linearizability checker visited in its largest search.
    configurations: usize,
    trace: u64,
}

/// Returns the run's summary, or a report of its failure.
async fn scenario(simulation: Simulation, sloppy: bool, variant: Variant) -> Result<Summary, String> {
    let mut rng = simulation.rng(if sloppy { "sloppy plan" } else { "strict plan" });
    let plan = Plan::new(sloppy, &mut rng);
    let plan = match variant {
        Variant::OneSite => plan,
        Variant::Sites => plan.with_sites(&mut rng),
        Variant::ColdStart => Plan { event: Event::ColdStart, faults: Vec::new(), ..plan },
    };
    let options = Options {
        hot_keys: rng.random_range(2..=3),
        plain: !sloppy,
        tombstones_removable: plan.event == Event::RemoveTombstones,
        reconnect_probability: 0.05,
        timeout: COMMAND_TIMEOUT + Duration::from_millis(500),
    };
    let workload = Workload::new(options, &mut rng);
    let cluster = Cluster::start_with(simulation.clone(), plan.conditions.clone(), plan.setup(&mut rng)).await;
    if std::env::var_os("SIM_LOG").is_some() {
        cluster.network.enable_log();
    }

    let listeners = cluster.listeners.clone();
    let redis = |number| RedisClient::new(&workload, &listeners, number, simulation.rng(&format!("redis {number}")));
    let native = |client: &Client, name: &str| NativeClient::new(&workload, client.clone(), name, simulation.rng(name));
    let pin = rng.random_range(1..=2);
    let (admin, pinned) = (cluster.client(1).await, cluster.pinned(2, pin).await);
    let mut run = Run {
        injector: Injector::new(plan.faults.clone(), plan.conditions.clone(), simulation.rng("faults")),
        redis: (1..=REDIS_CLIENTS).map(redis).collect(),
        native: vec![native(&admin, "native1"), native(&admin, "native2"), native(&pinned, &format!("native3@n{pin}"))],
        plan,
        cluster,
        admin,
    };

    if run.plan.event == Event::RemoveTombstones {
        run.phase("before removal", BURSTS / 3).await;
        run.await_tombstone_removal().await;
        run.phase("after removal", BURSTS / 2).await;
    } else if run.plan.event == Event::ColdStart {
        run.cold_start().await;
    } else {
        run.phase("main", BURSTS).await;
    }
    let reads = workload.history().tally(|command| command.is_read());
    let writes = workload.history().tally(|command| !command.is_read());
    let atomic = workload.history().tally(|command| matches!(command, Command::Atomic { .. }));
    let changed_owners = has_new_owners(&run.cluster);
    let recovered = run.redis[0].run_every_command().await.and(run.native[0].run_every_command().await);

    if let Some(path) = std::env::var_os("SIM_LOG") {
        std::fs::write(path, run.cluster.network.log().join("\n")).unwrap();
    }
    let available = if writes.definite_percent() >= DEFINITE_PERCENT_OF_RUN {
        recovered
    } else {
        Err(format!("too few writes have a definite outcome: {writes}"))
    };
    let verdict = workload.history().check().and_then(|configurations| available.map(|()| configurations));
    let configurations =
        verdict.map_err(|failure| format!("{failure}\n{:?}\n{}", run.plan, run.injector.log.join("\n")))?;

    let mut removed_tombstones = 0;
    for node in run.cluster.running() {
        removed_tombstones += run.cluster.counter(node, "reaped").await;
    }
    let (faults, trace) = (run.injector.injected, run.cluster.network.trace());
    Ok(Summary { reads, writes, atomic, faults, changed_owners, removed_tombstones, configurations, trace })
}

fn run(seed: u64, sloppy: bool, variant: Variant) -> Result<Summary, String> {
    simulate(seed, 0.1, move |simulation| scenario(simulation, sloppy, variant))
}

/// Runs the seeds that the environment selects, prints the totals, and fails if any seed fails.
fn run_seeds(first: u64, sloppy: bool, variant: Variant) {
    let seeds = match std::env::var_os("SIM_SEED") {
        Some(_) => env_or("SIM_SEED", first)..env_or("SIM_SEED", first) + 1,
        None => seeds(first, 10),
    };
    let results = for_each_seed(seeds.clone(), |seed| {
        run(seed, sloppy, variant).map_err(|report| {
            eprintln!("seed {seed}: {report}\n");
            seed
        })
    });
    let failed: Vec<u64> = results.iter().filter_map(|result| result.as_ref().err().copied()).collect();

    let summaries: Vec<Summary> = results.into_iter().flatten().collect();
    let (mut reads, mut writes, mut faults) = (Tally::default(), Tally::default(), BTreeMap::<String, usize>::new());
    let mut atomic = Tally::default();
    for summary in &summaries {
        atomic += summary.atomic;
        reads += summary.reads;
        writes += summary.writes;
        summary.faults.iter().for_each(|fault| *faults.entry(format!("{fault:?}")).or_default() += 1);
    }
    let changes = summaries.iter().filter(|summary| summary.changed_owners).count();
    let removed: u64 = summaries.iter().map(|summary| summary.removed_tombstones).sum();
    let search = summaries.iter().map(|summary| summary.configurations).max().unwrap_or(0);
    println!("totals of the passing seeds in {seeds:?}\nreads: {reads}\nwrites: {writes}\nfaults: {faults:?}");
    println!("transactions and scripts: {atomic}");
    println!("ownership changes: {changes}; tombstones removed: {removed}; largest search: {search} configurations");

    assert!(failed.is_empty(), "{} of {} seeds failed: {failed:?}", failed.len(), seeds.count());
    // Most keys have no quorum during a cold start, and nothing else happens in such a run.
    if variant == Variant::ColdStart {
        return;
    }
    if summaries.len() >= 10 {
        assert!(reads.definite_percent() >= DEFINITE_PERCENT_OVERALL, "too few reads succeeded");
        assert!(writes.definite_percent() >= DEFINITE_PERCENT_OVERALL, "too few writes have a definite outcome");
        assert!(atomic.definite_percent() >= DEFINITE_PERCENT_OVERALL, "too few transactions and scripts succeeded");
    }
    if summaries.len() >= 100 {
        assert!(changes > 0 && removed > 0, "no run completed an ownership change, or none removed a tombstone");
    }
}

#[test]
fn all_commands_with_strict_quorums() {
    run_seeds(1, false, Variant::OneSite);
}

#[test]
fn all_commands_across_sites() {
    run_seeds(1, false, Variant::Sites);
}

#[test]
fn all_commands_in_a_cold_start_with_an_empty_disk() {
    run_seeds(1, false, Variant::ColdStart);
}

/// With sloppy quorums, plain reads and writes may use fallback nodes and are not linearizable. The clients therefore
/// send only read-modify-write commands and strict reads.
#[test]
fn conditional_commands_with_sloppy_quorums() {
    run_seeds(1, true, Variant::OneSite);
}

#[test]
fn runs_are_deterministic() {
    assert_eq!(run(3, false, Variant::OneSite), run(3, false, Variant::OneSite));
}
