//! Ownership changes under load, with faults at every stage.
//!
//! A read must never miss a write that was acknowledged before the read began, no acknowledged write may be lost, and
//! every request must succeed after retries. In the end, all nodes must have the same layout, the owners of each
//! partition must have identical data, and no other node may have data of that partition. `history` generates and
//! checks the load; `layouts` verifies the final state.

mod capacity;
mod catalog;
mod cleanup;
mod copies;
mod dead_member;
mod growth;
mod history;
mod lost_nodes;
mod minority;
mod roles;
mod split;
mod stale;
mod unsafe_layouts;
mod unsettled;

use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini::types::{Bucket, Copies, Namespace};
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_model::hash::ClusterHash;
use dynamomini_placement::layout::{Change, Stage};
use dynamomini_placement::view::ClusterView;
use dynamomini_storage::{Engine, Mutation, StorageKey};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{Reply, Request, Traced};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::{Cluster, Setup, address, node};
use crate::layouts::{converged, wait_until_stable, wait_until_stable_without};
use crate::network::Conditions;
use crate::ownership::copies::{SecondaryLoad, set_copies};
use crate::ownership::history::History;
use crate::replicas::records;
use crate::world::{Simulation, rng, seeds, simulate};

/// The number of keys in the load.
const KEYS: usize = 48;
/// The time within which an unblocked change must reach a stage.
const STAGE_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn join(number: usize) -> Change {
    let zone = "default".parse().unwrap();
    Change::Join { name: node(number), quic: address(number).to_string(), zone, weight: 100 }
}

/// The kind of ownership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChangeKind {
    Join,
    JoinTwo,
    Leave,
    /// Three of six nodes leave at once, which gives many partitions entirely new owners.
    LeaveThree,
    Replace,
    /// The replication factor of the default namespace changes, while a second namespace stays the same.
    Copies {
        from: u8,
        to: u8,
    },
    /// Each partition is split in two.
    Split,
    SplitAndJoin,
    /// A split and a change of the replication factor are requested concurrently, at different nodes.
    SplitAndCopies {
        from: u8,
        to: u8,
    },
}

/// The fault that is injected during the change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The node that leads the change crashes.
    CrashLeader,
    CrashGaining,
    CrashOwner,
    /// An owner is isolated from all other nodes.
    Isolate,
    /// The cluster is partitioned into two halves.
    Halves,
    /// Like `Halves`, but a different change is also requested in each half.
    Disagree,
    /// The change is cancelled and then requested again.
    Cancel,
    /// A second change is requested at another node.
    Conflict,
    /// An owner crashes and loses its layout and its votes.
    LoseDirectory,
}

/// The parameters of one run.
#[derive(Debug, Clone, Copy)]
struct Scenario {
    kind: ChangeKind,
    fault: Fault,
    stage: Stage,
    /// The delay between the start of the stage and the fault.
    delay: Duration,
    duration: Duration,
    /// Whether sloppy quorums are enabled.
    sloppy: bool,
}

impl Scenario {
    fn draw(rng: &mut StdRng) -> Self {
        let pick = |rng: &mut StdRng, count: usize| rng.random_range(0..count);
        let kinds =
            [ChangeKind::Join, ChangeKind::JoinTwo, ChangeKind::Leave, ChangeKind::LeaveThree, ChangeKind::Replace];
        let faults = [
            Fault::CrashLeader,
            Fault::CrashGaining,
            Fault::CrashOwner,
            Fault::Isolate,
            Fault::Halves,
            Fault::Disagree,
            Fault::Cancel,
            Fault::Conflict,
            Fault::LoseDirectory,
        ];
        let stages = [Stage::Spreading, Stage::Copying, Stage::Reading];
        Self {
            kind: kinds[pick(rng, kinds.len())],
            fault: faults[pick(rng, faults.len())],
            stage: stages[pick(rng, stages.len())],
            delay: Duration::from_millis(rng.random_range(0..400)),
            duration: Duration::from_millis(rng.random_range(200..20_000)),
            sloppy: rng.random_bool(0.25),
        }
    }

    /// Draws a scenario that changes the replication factor.
    fn draw_copies(rng: &mut StdRng) -> Self {
        let from = rng.random_range(1..=5);
        let to = (from + rng.random_range(0..4)) % 5 + 1;
        Self { kind: ChangeKind::Copies { from, to }, ..Self::draw(rng) }
    }

    fn setup(&self) -> Setup {
        let copies = self.copies().map(|(from, _)| from);
        Setup { nodes: self.founders(), copies, ..durable_setup(self.sloppy) }
    }

    /// Returns the old and new replication factor of the default namespace, if it changes.
    fn copies(&self) -> Option<(u8, u8)> {
        match self.kind {
            ChangeKind::Copies { from, to } | ChangeKind::SplitAndCopies { from, to } => Some((from, to)),
            _ => None,
        }
    }

    fn splits(&self) -> bool {
        matches!(self.kind, ChangeKind::Split | ChangeKind::SplitAndJoin | ChangeKind::SplitAndCopies { .. })
    }

    fn founders(&self) -> usize {
        match self.kind {
            ChangeKind::Leave => 4,
            ChangeKind::SplitAndJoin | ChangeKind::Copies { .. } | ChangeKind::SplitAndCopies { .. } => 5,
            ChangeKind::LeaveThree | ChangeKind::Split => 6,
            ChangeKind::Join | ChangeKind::JoinTwo | ChangeKind::Replace => 3,
        }
    }

    /// Returns a node that gains partitions.
    fn gaining(&self) -> usize {
        if self.shrinks() { 1 } else { 4 }
    }

    fn shrinks(&self) -> bool {
        matches!(self.kind, ChangeKind::Leave | ChangeKind::LeaveThree)
    }

    async fn begin(&self, cluster: &mut Cluster) {
        match self.kind {
            ChangeKind::Join => cluster.start_joining(4).await,
            ChangeKind::JoinTwo => {
                cluster.start_joining(4).await;
                cluster.start_joining(5).await;
            }
            ChangeKind::SplitAndJoin => {
                cluster.start_joining(6).await;
                self.request(cluster).await;
            }
            ChangeKind::Replace => {
                cluster.crash(3);
                cluster.start_node(4).await;
                let quic = address(4).to_string();
                commit_change(cluster, 1, Change::Replace { old: node(3), new: node(4), quic }).await;
            }
            _ => self.request(cluster).await,
        }
    }

    /// Requests the change explicitly, as an operator would after a cancellation.
    async fn request(&self, cluster: &Cluster) {
        match self.kind {
            ChangeKind::Join => commit_change(cluster, 1, join(4)).await,
            ChangeKind::JoinTwo => {
                commit_change(cluster, 1, join(5)).await;
                commit_change(cluster, 2, join(4)).await;
            }
            ChangeKind::Split => commit_change(cluster, 2, split::split()).await,
            ChangeKind::SplitAndJoin => {
                commit_change(cluster, 1, join(6)).await;
                commit_change(cluster, 2, split::split()).await;
            }
            ChangeKind::Leave => commit_change(cluster, 2, Change::Leave { name: node(4) }).await,
            ChangeKind::Copies { to, .. } => commit_change(cluster, 2, set_copies(to)).await,
            ChangeKind::SplitAndCopies { to, .. } => {
                tokio::join!(commit_change(cluster, 1, set_copies(to)), commit_change(cluster, 2, split::split()));
            }
            ChangeKind::LeaveThree => {
                for leaving in 4..=6 {
                    commit_change(cluster, 1, Change::Leave { name: node(leaving) }).await;
                }
            }
            ChangeKind::Replace => {
                let quic = address(4).to_string();
                commit_change(cluster, 2, Change::Replace { old: node(3), new: node(4), quic }).await;
            }
        }
    }

    /// Picks a running owner. It is never n1, because the test sends its change requests to n1.
    fn owner(&self, rng: &mut StdRng) -> usize {
        if self.kind == ChangeKind::Replace { 2 } else { rng.random_range(2..=3) }
    }

    /// Injects the fault. Returns each weight change that was committed during the fault, as a node number and a
    /// weight. The final layout must contain these weights.
    async fn inject_fault(&self, cluster: &mut Cluster, rng: &mut StdRng) -> Vec<(usize, u32)> {
        let mut committed = Vec::new();
        let victim = match self.fault {
            Fault::CrashLeader => leader(cluster),
            Fault::CrashGaining => self.gaining(),
            _ => self.owner(rng),
        };
        match self.fault {
            Fault::CrashLeader | Fault::CrashGaining | Fault::CrashOwner | Fault::LoseDirectory => {
                cluster.crash(victim);
                if self.fault == Fault::LoseDirectory {
                    cluster.lose_directory(victim);
                }
                sleep(self.duration).await;
                cluster.restart_node(victim).await;
            }
            Fault::Isolate => {
                cluster.isolate(victim, true);
                sleep(self.duration).await;
                cluster.isolate(victim, false);
            }
            Fault::Halves | Fault::Disagree => {
                cluster.partition(&[1, 4, 6], &[2, 3, 5], true);
                let until = Instant::now() + self.duration;
                if self.fault == Fault::Disagree {
                    let weight = |number: usize, weight| Change::Weight { name: node(number), weight };
                    let (one, two) =
                        tokio::join!(cluster.change_layout(1, weight(1, 70)), cluster.change_layout(2, weight(2, 80)));
                    committed.extend(one.is_ok().then_some((1, 70)));
                    committed.extend(two.is_ok().then_some((2, 80)));
                }
                sleep_until(until).await;
                cluster.partition(&[1, 4, 6], &[2, 3, 5], false);
            }
            Fault::Cancel => {
                // The change may be too far advanced to cancel.
                drop(cluster.change_layout(victim, Change::Cancel).await);
                sleep(self.duration / 8).await;
                self.request(cluster).await;
            }
            Fault::Conflict => commit_change(cluster, victim, Change::Weight { name: node(1), weight: 60 }).await,
        }
        committed
    }
}

/// Requests a change through node `via`, and retries until the change is committed. Also stops if the change no longer
/// applies to that node's layout, because the change was then already made.
async fn commit_change(cluster: &Cluster, via: usize, change: Change) {
    let start = Instant::now();
    while let Err(error) = cluster.change_layout(via, change.clone()).await {
        if change.apply(&cluster.layout_of(via).layout).is_err() {
            let layout = cluster.layout_of(via).layout;
            let busy = layout.stage() == Some(Stage::Reading);
            if !busy {
                return;
            }
        }
        assert!(start.elapsed() < STAGE_TIMEOUT * 2, "failed to commit {change:?}: {error}");
        sleep(Duration::from_millis(500)).await;
    }
}

/// Returns the node that leads a change, assuming that all views agree.
fn leader(cluster: &Cluster) -> usize {
    let running = cluster.running();
    let layout = cluster.layout_of(running[0]).layout;
    let voters = running.into_iter().filter(|number| layout.current.has(&node(*number)));
    voters.min_by_key(|number| ClusterHash::node_id(&node(*number))).unwrap()
}

/// Waits until some node has reached this stage or has finished the change.
async fn wait_for_stage(cluster: &Cluster, stage: Stage) {
    let start = Instant::now();
    loop {
        for number in cluster.running() {
            let layout = cluster.layout_of(number).layout;
            if layout.stage() >= Some(stage) || layout.version > 0 && layout.stage().is_none() {
                return;
            }
        }
        assert!(start.elapsed() < STAGE_TIMEOUT, "{stage:?} was not reached");
        sleep(Duration::from_millis(10)).await;
    }
}

fn conditions(rng: &mut StdRng) -> Conditions {
    Conditions {
        latency: Duration::from_micros(rng.random_range(200..4_000)),
        jitter: Duration::from_millis(1),
        loss: rng.random_range(0.0..0.02),
        ..Conditions::default()
    }
}

fn durable_setup(sloppy: bool) -> Setup {
    Setup { survives_crash: true, strict: !sloppy, ..Setup::default() }
}

async fn start_cluster(simulation: &Simulation, nodes: usize, sloppy: bool) -> Cluster {
    start_cluster_with(simulation, Setup { nodes, ..durable_setup(sloppy) }).await
}

async fn start_cluster_with(simulation: &Simulation, setup: Setup) -> Cluster {
    let conditions = conditions(&mut simulation.rng("conditions"));
    Cluster::start_with(simulation.clone(), conditions, setup).await
}

/// Runs a scenario under load and checks the result. Returns the trace hash, and the numbers of successful and of
/// failed requests.
async fn run(simulation: Simulation, scenario: Scenario) -> (u64, (u64, u64)) {
    let mut cluster = start_cluster_with(&simulation, scenario.setup()).await;
    let (one, two, probe) = (cluster.client(1).await, cluster.client(2).await, cluster.pinned(3, 2).await);
    let history = History::sloppy(scenario.sloppy);
    history.fill(&one, 0..KEYS).await;
    let (half, pause) = (KEYS / 2, 20..250);
    let secondary = SecondaryLoad::start(&one, &scenario).await;
    let load = async {
        tokio::join!(
            secondary.load(&simulation),
            history.writer(&one, simulation.rng("writer 1"), 0..half, pause.clone()),
            history.writer(&two, simulation.rng("writer 2"), half..KEYS, pause.clone()),
            history.reader(&two, simulation.rng("reader 1"), 0..KEYS, pause.clone()),
            history.reader(&one, simulation.rng("reader 2"), 0..KEYS, pause.clone()),
            history.probe(&probe, simulation.rng("probe"), 0..KEYS, KEYS, 20..200),
            history.increment(&one, simulation.rng("counter 1"), KEYS + 1),
            history.increment(&two, simulation.rng("counter 2"), KEYS + 1),
            history.increment(&probe, simulation.rng("counter 3"), KEYS + 1),
        )
    };
    let events = async {
        let mut rng = simulation.rng("faults");
        sleep(Duration::from_secs(1)).await;
        scenario.begin(&mut cluster).await;
        wait_for_stage(&cluster, scenario.stage).await;
        sleep(scenario.delay).await;
        let committed = scenario.inject_fault(&mut cluster, &mut rng).await;
        wait_until_stable(&cluster).await;
        sleep(Duration::from_secs(3)).await;
        history.stop();
        secondary.history.stop();
        committed
    };
    let (_, committed) = tokio::join!(load, events);
    converged(&cluster).await;
    let layout = cluster.layout_of(1).layout;
    for (number, weight) in committed {
        assert_eq!(layout.current.roles[&node(number)].weight, weight, "the committed weight of n{number} was undone");
    }
    let has_joined = layout.current.has(&node(4));
    assert_eq!(has_joined, !scenario.shrinks(), "{:?} did not take effect: {layout:?}", scenario.kind);
    if scenario.splits() {
        assert!(split::split().apply(&layout).is_err(), "the partitions were not split: {layout:?}");
    }
    if let Some((_, to)) = scenario.copies() {
        assert_eq!(layout.current.copies[&Namespace::default()], to, "{:?} did not take effect", scenario.kind);
    }
    history.verify(&one).await;
    secondary.verify().await;
    let (successes, failures) = history.counts();
    assert!(successes > 200 && history.increment_count() > 5, "the load is too small: {successes} successful requests");
    (cluster.network.trace(), (successes, failures))
}

fn run_scenario(seed: u64, scenario: Scenario) {
    let start = Instant::now();
    let (_, (successes, failures)) = simulate(seed, 0.0, move |simulation| run(simulation, scenario));
    println!("seed {seed}: {scenario:?}: {successes} successes, {failures} failures, {:?}", start.elapsed());
}

/// A coordinator is isolated for the whole of an ownership change, and then reconnects while it still has the old
/// layout. It must neither read from nor write to former owners.
async fn isolated_coordinator(simulation: Simulation, leaves_too: bool) {
    let mut cluster = start_cluster(&simulation, 6, false).await;
    let (one, probe) = (cluster.client(1).await, cluster.pinned(2, 4).await);
    let history = History::default();
    history.fill(&one, 0..KEYS).await;
    let probe = |number: usize| {
        let rng = simulation.rng(&format!("probe {number}"));
        history.probe(&probe, rng, 0..KEYS, KEYS + number, 5..20)
    };
    let load = async {
        tokio::join!(
            history.writer(&one, simulation.rng("writer"), 0..KEYS, 20..100),
            probe(1),
            probe(2),
            probe(3),
            probe(4),
        )
    };
    let events = async {
        cluster.isolate(4, true);
        // Wait until n4 is declared dead.
        sleep(Duration::from_secs(15)).await;
        if leaves_too {
            commit_change(&cluster, 1, Change::Leave { name: node(4) }).await;
        } else {
            commit_change(&cluster, 2, Change::Replace { old: node(4), new: node(7), quic: address(7).to_string() })
                .await;
            cluster.start_node(7).await;
        }
        for leaving in 5..=6 {
            commit_change(&cluster, 1, Change::Leave { name: node(leaving) }).await;
        }
        wait_until_stable_without(&cluster, &[4]).await;
        // Wait until the former owners have dropped their data.
        sleep(Duration::from_secs(30)).await;
        let stale = cluster.layout_of(4).layout;
        assert_eq!(stale.version, 0, "the isolated node learned of the change");

        // A former owner no longer has the records, so its response would make the keys look absent.
        let fetch = Request::Fetch { storage_keys: Vec::new(), digest_only: false };
        for number in [1, 2, 3, 5, 6] {
            let request = Traced { layout: Some(stale.version), ..Traced::untraced(fetch.clone()) };
            let reply = cluster.send_as("node/n4", number, request).await.unwrap();
            assert!(matches!(reply, Reply::Error(ServeError::OldLayout(_))), "n{number} responded with {reply:?}");
        }

        // Once n4 has reconnected, it needs another round trip to fetch the layout. Slow links make that round trip
        // long enough for each probe to send a request.
        for number in [1, 2, 3, 5, 6, 7] {
            let latency = Duration::from_millis(200);
            cluster.network.set(address(number).ip(), address(4).ip(), |link| link.latency = latency);
        }
        coverage::take();
        cluster.isolate(4, false);
        wait_until_stable(&cluster).await;
        let reached = BTreeMap::from_iter(coverage::take());
        assert!(reached[&Branch::StaleLayoutRejected] > 0, "n4 sent no request with the old layout");
        sleep(Duration::from_secs(3)).await;
        history.stop();
    };
    tokio::join!(load, events);
    converged(&cluster).await;
    history.verify(&one).await;
}

/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn coordinator_with_stale_layout_is_rejected() {
    for seed in seeds(801, 2) {
        simulate(seed, 0.0, move |simulation| isolated_coordinator(simulation, seed % 2 == 0));
    }
}

/// A new owner that loses its data after copying must not serve reads until it has copied the data again.
#[test]
fn storage_lost_after_copying_is_refilled_before_reads() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start_cluster(&simulation, 3, false).await;
        let client = cluster.client(1).await;
        History::default().fill(&client, 0..KEYS).await;
        cluster.start_joining(4).await;
        wait_for_stage(&cluster, Stage::Copying).await;
        while cluster.layout_of(4).report.copied == 0 {
            sleep(Duration::from_millis(1)).await;
        }
        let engines = cluster.engines();
        let Engine::Memory(memory) = &engines[&4] else { panic!("simulated nodes keep their records in memory") };
        memory.wipe();
        assert_eq!(cluster.layout_of(1).layout.stage(), Some(Stage::Copying));
        while cluster.layout_of(4).layout.stage() == Some(Stage::Copying) {
            sleep(Duration::from_millis(10)).await;
        }
        let view = ClusterView::new(cluster.info.with_layout(cluster.layout_of(4).layout)).unwrap();
        let owned = view.ring(Copies::settled(3)).unwrap().owned(ClusterHash::node_id(&node(4)));
        let owned: Vec<Bucket> = owned.map(|partition| Bucket(partition.number())).collect();
        let copied = records(&engines[&4], owned.iter().copied()).await;
        assert!(!copied.is_empty());
        for number in 1..=3 {
            let owner_records = records(&engines[&number], owned.iter().copied()).await;
            assert!(
                owner_records.keys().all(|key| copied.contains_key(key)),
                "n4 serves reads but lacks records of n{number}"
            );
        }
        wait_until_stable(&cluster).await;
        converged(&cluster).await;
    });
}

/// Each key is on only two of its three owners, and there are no hints. A new owner must receive the key, whichever
/// owner lacks it.
async fn incomplete_replicas(simulation: Simulation, to_one: bool) {
    let mut cluster = start_cluster(&simulation, 3, false).await;
    let client = cluster.client(1).await;
    let history = History::default();
    history.fill(&client, 0..4 * KEYS).await;
    // Let every write reach all of its replicas.
    sleep(Duration::from_secs(2)).await;
    let engines = cluster.engines();
    if to_one {
        commit_change(&cluster, 1, set_copies(1)).await;
    } else {
        cluster.start_joining(4).await;
        cluster.start_joining(5).await;
    }
    // Delete the records only after the change has begun, so that copying starts before anti-entropy can repair them.
    wait_for_stage(&cluster, Stage::Spreading).await;
    for number in 1..=3 {
        cluster.crash(number);
    }
    for (number, engine) in engines {
        let stored = records(&engine, cluster.info.partitions.buckets()).await;
        let missed = stored
            .into_keys()
            .filter(|(_, key)| key.iter().map(|byte| usize::from(*byte)).sum::<usize>() % 3 + 1 == number);
        let delete = |(bucket, key)| Mutation::Delete { slot: StorageKey { bucket, key } };
        engine.write(engine.epoch(), missed.map(delete).collect()).await.unwrap();
    }
    for number in 1..=3 {
        cluster.restart_node(number).await;
    }
    wait_for_stage(&cluster, Stage::Reading).await;
    let reading = async {
        sleep(Duration::from_secs(4)).await;
        history.stop();
    };
    let reader = |label: &str| history.reader(&client, simulation.rng(label), 0..4 * KEYS, 5..15);
    tokio::join!(reading, reader("1"), reader("2"), reader("3"));
    wait_until_stable(&cluster).await;
    converged(&cluster).await;
    history.verify(&client).await;
}

/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn new_owner_fetches_from_every_old_owner() {
    for seed in seeds(700, 1) {
        simulate(seed, 0.0, |simulation| incomplete_replicas(simulation, false));
    }
}

/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn ownership_change_survives_faults() {
    for seed in seeds(900, 3) {
        run_scenario(seed, Scenario::draw(&mut rng(seed, "course")));
    }
}
