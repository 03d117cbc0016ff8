//! The chaos test. The seed selects a mix of packet loss, full and one-way partitions, crashes, power cuts, clock
//! jumps, and disks that are slow, full, corrupt, lost, rolled back or ignore syncs. After the faults are healed, the
//! replicas must converge and the invariants in `checks` must hold.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use dynamomini::client::{Client, GetOptions};
use dynamomini::storage::{Corruption, DiskFaults, DiskSnapshot, Durability};
use dynamomini::types::Consistency;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::Instant;

use crate::checks::find_violations;
use crate::cluster::{Cluster, Setup, address};
use crate::history::{FinalState, History, Worker, keys, values};
use crate::network::Conditions;
use crate::replicas::{converged, difference};
use crate::world::{EPOCH_MS, Simulation, for_each_seed, seeds, simulate};

/// The number of rounds. Each injects faults, heals them and waits for convergence.
const ROUNDS: usize = 2;
/// The number of faults injected per round.
const FAULTS: usize = 7;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Isolate,
    OneWayPartition,
    /// The process is paused with requests in its queues.
    Pause,
    Kill,
    PowerCut,
    LoseDisk,
    RollBackDisk,
    IgnoreSyncs,
    Corrupt,
    SlowDisk,
    FailingWrites,
    FailingReads,
    FullDisk,
    ClockJump,
}

const ALL_FAULTS: [Fault; 14] = [
    Fault::Isolate,
    Fault::OneWayPartition,
    Fault::Pause,
    Fault::Kill,
    Fault::PowerCut,
    Fault::LoseDisk,
    Fault::RollBackDisk,
    Fault::IgnoreSyncs,
    Fault::Corrupt,
    Fault::SlowDisk,
    Fault::FailingWrites,
    Fault::FailingReads,
    Fault::FullDisk,
    Fault::ClockJump,
];

/// The action that ends a fault.
#[derive(Debug, Clone, Copy)]
enum Undo {
    Reconnect(usize),
    Unblock(usize, usize),
    Resume(usize),
    Start(usize),
    CutPower(usize),
    Heal(usize),
}

/// Injects the faults of one round.
struct FaultInjector {
    rng: StdRng,
    kinds: Vec<Fault>,
    durability: Durability,
    /// The only node that may lose acknowledged writes. A write is guaranteed to survive only if fewer than W nodes
    /// lose it.
    lossy_node: usize,
    /// The disk contents of `lossy_node` at the start of the round.
    snapshot: DiskSnapshot,
    active: Vec<(Instant, Undo)>,
    corrupted: bool,
}

impl FaultInjector {
    fn new(cluster: &Cluster, mut rng: StdRng, durability: Durability, clock_jumps: bool) -> Self {
        let lossy_node = rng.random_range(1..=cluster.info.members.len());
        let kinds = ALL_FAULTS
            .into_iter()
            .filter(|kind| rng.random_bool(0.6) && (clock_jumps || *kind != Fault::ClockJump))
            .collect();
        let snapshot = cluster.host(lossy_node).disk.snapshot();
        Self { rng, kinds, durability, lossy_node, snapshot, active: Vec::new(), corrupted: false }
    }

    async fn run(&mut self, cluster: &mut Cluster) {
        for _ in 0..FAULTS {
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(100..1_500))).await;
            self.end_due_faults(cluster, Instant::now()).await;
            if let Some(kind) = self.kinds.choose(&mut self.rng).copied() {
                self.inject(cluster, kind);
            }
        }
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(100..1_500))).await;
    }

    fn inject(&mut self, cluster: &mut Cluster, kind: Fault) {
        let running = cluster.running();
        let loses_data = matches!(kind, Fault::LoseDisk | Fault::RollBackDisk | Fault::IgnoreSyncs | Fault::Corrupt)
            || (kind == Fault::PowerCut && self.durability != Durability::EveryBatch);
        let victim = if loses_data { Some(&self.lossy_node) } else { running.choose(&mut self.rng) };
        // Skip a victim that is down or about to lose power.
        let Some(victim) = victim.copied().filter(|victim| running.contains(victim) && !self.awaits_power_cut(*victim))
        else {
            return;
        };
        cluster.network.event(&format!("{kind:?} at n{victim}"));
        let duration = Duration::from_millis(self.rng.random_range(100..6_000));
        if let Some(undo) = self.apply(cluster, kind, victim) {
            self.active.push((Instant::now() + duration, undo));
        }
    }

    fn awaits_power_cut(&self, node: usize) -> bool {
        self.active.iter().any(|(_, undo)| matches!(undo, Undo::CutPower(pending) if *pending == node))
    }

    fn apply(&mut self, cluster: &mut Cluster, kind: Fault, victim: usize) -> Option<Undo> {
        match kind {
            Fault::Isolate => {
                cluster.isolate(victim, true);
                return Some(Undo::Reconnect(victim));
            }
            Fault::OneWayPartition => {
                let others: Vec<_> = (1..=cluster.info.members.len()).filter(|other| *other != victim).collect();
                let other = *others.choose(&mut self.rng)?;
                cluster.network.set(address(victim).ip(), address(other).ip(), |link| link.blocked = true);
                return Some(Undo::Unblock(victim, other));
            }
            Fault::Pause => {
                cluster.network.set_paused(address(victim).ip(), true);
                return Some(Undo::Resume(victim));
            }
            Fault::Kill => cluster.crash(victim),
            Fault::PowerCut => drop(cluster.power_cut(victim)),
            Fault::LoseDisk => {
                cluster.crash(victim);
                cluster.lose_disk(victim);
            }
            Fault::RollBackDisk => {
                cluster.crash(victim);
                cluster.host(victim).disk.restore(self.snapshot.clone());
            }
            Fault::Corrupt => {
                self.corrupt(cluster, victim);
                return None;
            }
            Fault::ClockJump => {
                let jump = *[500, 5_000, 60_000, 3_600_000].choose(&mut self.rng)?;
                cluster.skew(victim, if self.rng.random_bool(0.5) { jump } else { -jump });
                return None;
            }
            Fault::IgnoreSyncs | Fault::SlowDisk | Fault::FailingWrites | Fault::FailingReads | Fault::FullDisk => {
                cluster.host(victim).disk.set_faults(self.disk_faults(kind));
                return Some(if kind == Fault::IgnoreSyncs { Undo::CutPower(victim) } else { Undo::Heal(victim) });
            }
        }
        Some(Undo::Start(victim))
    }

    fn disk_faults(&mut self, kind: Fault) -> DiskFaults {
        let mut faults = DiskFaults::default();
        match kind {
            Fault::SlowDisk => {
                let max_delay = Duration::from_millis(self.rng.random_range(200..3_000));
                faults.slow = Some((Duration::from_millis(100), max_delay));
            }
            Fault::FailingWrites => faults.failing_writes = self.rng.random_range(0.05..0.6),
            Fault::FailingReads => faults.failing_reads = self.rng.random_range(0.05..0.6),
            Fault::FullDisk => faults.full = true,
            Fault::IgnoreSyncs => faults.lying_syncs = true,
            _ => {}
        }
        faults
    }

    /// Corrupts a random subset of the node's records and metadata entries.
    fn corrupt(&mut self, cluster: &Cluster, victim: usize) {
        let disk = &cluster.host(victim).disk;
        for storage_key in disk.storage_keys() {
            if self.rng.random_bool(0.3) {
                let corruption = if self.rng.random_bool(0.5) { Corruption::Flipped } else { Corruption::Unreadable };
                assert!(disk.corrupt(&storage_key, corruption));
                self.corrupted = true;
            }
        }
    }

    /// Ends the faults that are due by `deadline`.
    async fn end_due_faults(&mut self, cluster: &mut Cluster, deadline: Instant) {
        let (due, active) = self.active.drain(..).partition(|(due_at, _)| *due_at <= deadline);
        self.active = active;
        let due: Vec<(Instant, Undo)> = due;
        for (_, undo) in due {
            cluster.network.event(&format!("{undo:?}"));
            match undo {
                Undo::Reconnect(node) => cluster.isolate(node, false),
                Undo::Unblock(from, to) => {
                    cluster.network.set(address(from).ip(), address(to).ip(), |link| link.blocked = false);
                }
                Undo::Resume(node) => cluster.network.set_paused(address(node).ip(), false),
                Undo::Heal(node) => cluster.host(node).disk.set_faults(DiskFaults::default()),
                Undo::CutPower(node) => {
                    if cluster.running().contains(&node) {
                        cluster.power_cut(node);
                        self.active.push((Instant::now() + Duration::from_millis(500), Undo::Start(node)));
                    }
                    cluster.host(node).disk.set_faults(DiskFaults::default());
                }
                Undo::Start(node) => {
                    cluster.host(node).disk.set_faults(DiskFaults::default());
                    cluster.start_node(node).await;
                }
            }
        }
    }

    /// Ends all faults.
    async fn heal(&mut self, cluster: &mut Cluster) {
        while !self.active.is_empty() {
            self.end_due_faults(cluster, Instant::now() + Duration::from_secs(3_600)).await;
        }
        for node in 1..=cluster.info.members.len() {
            cluster.skew(node, 0);
        }
    }
}

/// Reads every key from all of its owners, retrying for a limited time.
async fn read_all(client: &Client) -> FinalState {
    let mut found = FinalState::new();
    for key in keys() {
        let mut attempts = 0;
        let read = loop {
            let options = GetOptions {
                r: Some(Consistency::All),
                timeout: Some(Duration::from_secs(10)),
                ..GetOptions::default()
            };
            match client.get_with(key.clone(), options).await {
                Ok(read) => break read,
                Err(error) => assert!(attempts < 30, "failed to read {key} after all faults were healed: {error}"),
            }
            attempts += 1;
            tokio::time::sleep(Duration::from_secs(1)).await;
        };
        let expiry = read.siblings.iter().map(|sibling| sibling.expires_at);
        found.insert(key, values(&read).into_iter().map(|(_, value)| value).zip(expiry).collect());
    }
    found
}

fn wall_ms(simulation: &Simulation) -> u64 {
    EPOCH_MS + u64::try_from(simulation.elapsed().as_millis()).unwrap()
}

fn random_setup(rng: &mut StdRng) -> (Conditions, Setup, Durability) {
    let conditions = Conditions {
        latency: Duration::from_micros(rng.random_range(200..10_000)),
        jitter: Duration::from_millis(2),
        loss: rng.random_range(0.0..0.08),
        duplication: rng.random_range(0.0..0.03),
        reordering: rng.random_range(0.0..0.02),
        blocked: false,
        rate_limit: None,
    };
    let weaker = [Durability::Off, Durability::Interval(Duration::from_millis(100))];
    let durability = if rng.random_bool(0.6) { Durability::EveryBatch } else { weaker[rng.random_range(0..2)] };
    let hints_max = rng.random_bool(0.5).then(|| rng.random_range(0..4));
    let (nodes, last_write_wins) = (rng.random_range(3..=5), rng.random_bool(0.2));
    let setup = Setup { nodes, durability: Some(durability), hints_max, last_write_wins, ..Setup::default() };
    (conditions, setup, durability)
}

/// Runs the rounds with concurrent clients and checks the invariants after each. Returns the trace hash.
async fn scenario(simulation: Simulation, has_sites: bool) -> u64 {
    let mut rng = simulation.rng("storms");
    let (conditions, mut setup, durability) = random_setup(&mut rng);
    setup.cache_bytes = [0, 2_000, 1 << 20][simulation.rng("cache").random_range(0..3)];
    if has_sites {
        let level =
            *[Consistency::LOCAL_QUORUM, Consistency::LOCAL_QUORUM, Consistency::EACH_QUORUM, Consistency::Quorum]
                .choose(&mut rng)
                .unwrap();
        let nodes = rng.random_range(6..=8);
        setup = Setup { nodes, site_size: Some(nodes.div_ceil(2)), level: Some(level), ..setup };
    }
    let last_write_wins = setup.last_write_wins;
    let mut cluster = Cluster::start_with(simulation.clone(), conditions, setup).await;
    let network = cluster.network.clone();
    let log = std::env::var_os("SIM_LOG");
    if log.is_some() {
        network.enable_log();
    }
    let history = Rc::new(RefCell::new(History::default()));
    let mut workers = Vec::new();
    for number in 1..=2 {
        let (client, rng) = (cluster.client(number).await, simulation.rng(&format!("worker {number}")));
        workers.push(Worker::new(number, &client, last_write_wins, rng, network.clone(), history.clone()));
    }
    let verifier = cluster.client(9).await;
    for round in 0..ROUNDS {
        // Last-write-wins orders writes by wall clock, so clock jumps would legitimately lose writes.
        let rng = simulation.rng(&format!("weather {round}"));
        let mut injector = FaultInjector::new(&cluster, rng, durability, !last_write_wins);
        network.event(&format!("round {round}: {:?}, n{} may lose data", injector.kinds, injector.lossy_node));
        let stopped = RefCell::new(false);
        let work = futures_util::future::join_all(workers.iter_mut().map(|worker| worker.run(&stopped)));
        let faults = async {
            injector.run(&mut cluster).await;
            *stopped.borrow_mut() = true;
            injector.heal(&mut cluster).await;
        };
        tokio::join!(work, faults);
        if injector.corrupted {
            // Corruption must be detected before it can be repaired, and a node scrubs only once a day. Reading all
            // keys detects it sooner, but not for values that are cached. So call `difference` first: it scans the
            // storage, which evicts corrupt values from the cache.
            difference(&cluster).await;
            read_all(&verifier).await;
        }
        network.event("healed");
        if let Some(log) = &log {
            std::fs::write(log, network.log().join("\n")).unwrap();
        }
        converged(&cluster).await;
        history.borrow_mut().close_pending_writes();
        let read_start_ms = wall_ms(&simulation);
        let found = read_all(&verifier).await;
        let violations = find_violations(&history.borrow(), &found, read_start_ms);
        if let Some(log) = &log {
            std::fs::write(log, network.log().join("\n")).unwrap();
        }
        assert!(violations.is_empty(), "after round {round}: {violations:#?}, final state {found:#?}");
    }
    network.trace()
}

/// Runs one seed and returns its trace hash.
pub(crate) fn run(seed: u64) -> u64 {
    simulate(seed, 0.1, |simulation| scenario(simulation, false))
}

/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn invariants_hold_and_replicas_converge() {
    for_each_seed(seeds(2_000, 6), run);
}

#[test]
fn invariants_hold_across_sites() {
    for_each_seed(seeds(3_000, 4), |seed| simulate(seed, 0.1, |simulation| scenario(simulation, true)));
}

#[test]
fn same_seed_gives_same_trace() {
    assert_eq!(run(7), run(7), "seed 7: the runs differ");
}

/// Durability only holds while fewer than W nodes lose data. This test erases W disks, and verifies that the checks
/// detect the lost writes.
#[test]
fn checks_detect_loss_of_w_disks() {
    let violations = simulate(1, 0.1, |simulation| async move {
        let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
        let mut cluster = Cluster::start_with(simulation.clone(), Conditions::default(), setup).await;
        let (client, verifier) = (cluster.client(1).await, cluster.client(9).await);
        let history = Rc::new(RefCell::new(History::default()));
        let network = cluster.network.clone();
        let mut worker = Worker::new(1, &client, false, simulation.rng("worker"), network, history.clone());
        cluster.crash(3);
        let stopped = RefCell::new(false);
        let stop = async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            *stopped.borrow_mut() = true;
        };
        tokio::join!(worker.run(&stopped), stop);
        for node in [1, 2] {
            cluster.crash(node);
            cluster.lose_disk(node);
        }
        for node in 1..=3 {
            cluster.start_node(node).await;
        }
        converged(&cluster).await;
        let found = read_all(&verifier).await;
        let history = history.borrow();
        find_violations(&history, &found, 0)
    });
    assert!(violations.iter().any(|violation| violation.starts_with("acknowledged writes survive")), "{violations:?}");
}
