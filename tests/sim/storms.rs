//! Every kind of fault together: loss, cuts, one-way cuts, crashes, power cuts, disks that are slow, full, damaged,
//! lost, put back or lie, and clocks that jump, as the seed says. Then all is healed, and what `checks` says must hold.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use dynamomini::client::{Client, GetOptions};
use dynamomini::storage::{Damage, DiskCopy, DiskFaults, Durability};
use dynamomini::types::Consistency;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::Instant;

use crate::checks::judge;
use crate::cluster::{Cluster, Setup, address};
use crate::history::{Final, History, Worker, keys, values};
use crate::network::Conditions;
use crate::replicas::{converged, difference};
use crate::world::{EPOCH_MS, Simulation, each, seeds, simulate};

/// Times of faults, each followed by a time in which all comes together.
const ERAS: usize = 2;
/// Faults that begin in one of them.
const FAULTS: usize = 7;

/// What may happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Cut,
    OneWay,
    /// A process stands still, with requests in its queues.
    Stop,
    Kill,
    PowerCut,
    LoseDisk,
    PutBack,
    Lie,
    Damage,
    Slow,
    FailingWrites,
    FailingReads,
    Full,
    Clock,
}

const KINDS: [Kind; 14] = [
    Kind::Cut,
    Kind::OneWay,
    Kind::Stop,
    Kind::Kill,
    Kind::PowerCut,
    Kind::LoseDisk,
    Kind::PutBack,
    Kind::Lie,
    Kind::Damage,
    Kind::Slow,
    Kind::FailingWrites,
    Kind::FailingReads,
    Kind::Full,
    Kind::Clock,
];

/// How a fault ends.
#[derive(Debug, Clone, Copy)]
enum Undo {
    Uncut(usize),
    OpenWay(usize, usize),
    GoOn(usize),
    Start(usize),
    CutPower(usize),
    Heal(usize),
}

/// The faults of one era.
struct Weather {
    rng: StdRng,
    kinds: Vec<Kind>,
    durability: Durability,
    /// The one node that may lose what it acknowledged: fewer than W.
    loser: usize,
    /// What the loser held when the era began.
    copy: DiskCopy,
    active: Vec<(Instant, Undo)>,
    damaged: bool,
}

impl Weather {
    /// `clocks` may jump.
    fn new(cluster: &Cluster, mut rng: StdRng, durability: Durability, clocks: bool) -> Self {
        let loser = rng.random_range(1..=cluster.info.members.len());
        let kinds = KINDS.into_iter().filter(|kind| rng.random_bool(0.6) && (clocks || *kind != Kind::Clock)).collect();
        let copy = cluster.host(loser).disk.copy();
        Self { rng, kinds, durability, loser, copy, active: Vec::new(), damaged: false }
    }

    async fn pass(&mut self, cluster: &mut Cluster) {
        for _ in 0..FAULTS {
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(100..1_500))).await;
            self.end(cluster, Instant::now()).await;
            if let Some(kind) = self.kinds.choose(&mut self.rng).copied() {
                self.begin(cluster, kind);
            }
        }
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(100..1_500))).await;
    }

    fn begin(&mut self, cluster: &mut Cluster, kind: Kind) {
        let running = cluster.running();
        let loses = matches!(kind, Kind::LoseDisk | Kind::PutBack | Kind::Lie | Kind::Damage)
            || (kind == Kind::PowerCut && self.durability != Durability::EveryBatch);
        let victim = if loses { Some(&self.loser) } else { running.choose(&mut self.rng) };
        // Some may be down, or be about to lose power.
        let Some(victim) = victim.copied().filter(|victim| running.contains(victim) && !self.waits_for(*victim)) else {
            return;
        };
        cluster.network.event(&format!("{kind:?} at n{victim}"));
        let lasts = Duration::from_millis(self.rng.random_range(100..6_000));
        if let Some(undo) = self.strike(cluster, kind, victim) {
            self.active.push((Instant::now() + lasts, undo));
        }
    }

    fn waits_for(&self, node: usize) -> bool {
        self.active.iter().any(|(_, undo)| matches!(undo, Undo::CutPower(one) if *one == node))
    }

    fn strike(&mut self, cluster: &mut Cluster, kind: Kind, victim: usize) -> Option<Undo> {
        match kind {
            Kind::Cut => {
                cluster.cut(victim, true);
                return Some(Undo::Uncut(victim));
            }
            Kind::OneWay => {
                let others: Vec<_> = (1..=cluster.info.members.len()).filter(|other| *other != victim).collect();
                let other = *others.choose(&mut self.rng)?;
                cluster.network.set(address(victim).ip(), address(other).ip(), |link| link.blocked = true);
                return Some(Undo::OpenWay(victim, other));
            }
            Kind::Stop => {
                cluster.network.stop(address(victim).ip(), true);
                return Some(Undo::GoOn(victim));
            }
            Kind::Kill => cluster.crash(victim),
            Kind::PowerCut => drop(cluster.power_cut(victim)),
            Kind::LoseDisk => {
                cluster.crash(victim);
                cluster.lose_disk(victim);
            }
            Kind::PutBack => {
                cluster.crash(victim);
                cluster.host(victim).disk.put_back(self.copy.clone());
            }
            Kind::Damage => {
                self.damage(cluster, victim);
                return None;
            }
            Kind::Clock => {
                let jump = *[500, 5_000, 60_000, 3_600_000].choose(&mut self.rng)?;
                cluster.skew(victim, if self.rng.random_bool(0.5) { jump } else { -jump });
                return None;
            }
            Kind::Lie | Kind::Slow | Kind::FailingWrites | Kind::FailingReads | Kind::Full => {
                cluster.host(victim).disk.set_faults(self.sickness(kind));
                return Some(if kind == Kind::Lie { Undo::CutPower(victim) } else { Undo::Heal(victim) });
            }
        }
        Some(Undo::Start(victim))
    }

    fn sickness(&mut self, kind: Kind) -> DiskFaults {
        let mut faults = DiskFaults::default();
        match kind {
            Kind::Slow => {
                let most = Duration::from_millis(self.rng.random_range(200..3_000));
                faults.slow = Some((Duration::from_millis(100), most));
            }
            Kind::FailingWrites => faults.failing_writes = self.rng.random_range(0.05..0.6),
            Kind::FailingReads => faults.failing_reads = self.rng.random_range(0.05..0.6),
            Kind::Full => faults.full = true,
            Kind::Lie => faults.lying_syncs = true,
            _ => {}
        }
        faults
    }

    /// Damages some of the records, and of the notes that the node keeps among them.
    fn damage(&mut self, cluster: &Cluster, victim: usize) {
        let disk = &cluster.host(victim).disk;
        for storage_key in disk.storage_keys() {
            if self.rng.random_bool(0.3) {
                let damage = if self.rng.random_bool(0.5) { Damage::Flipped } else { Damage::Unreadable };
                assert!(disk.damage(&storage_key, damage));
                self.damaged = true;
            }
        }
    }

    /// Ends what is due by then.
    async fn end(&mut self, cluster: &mut Cluster, by: Instant) {
        let (due, active) = self.active.drain(..).partition(|(at, _)| *at <= by);
        self.active = active;
        let due: Vec<(Instant, Undo)> = due;
        for (_, undo) in due {
            cluster.network.event(&format!("{undo:?}"));
            match undo {
                Undo::Uncut(node) => cluster.cut(node, false),
                Undo::OpenWay(from, to) => {
                    cluster.network.set(address(from).ip(), address(to).ip(), |link| link.blocked = false);
                }
                Undo::GoOn(node) => cluster.network.stop(address(node).ip(), false),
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

    /// Ends everything.
    async fn heal(&mut self, cluster: &mut Cluster) {
        while !self.active.is_empty() {
            self.end(cluster, Instant::now() + Duration::from_secs(3_600)).await;
        }
        for node in 1..=cluster.info.members.len() {
            cluster.skew(node, 0);
        }
    }
}

/// Reads every key from all of its owners; each must be readable soon.
async fn read_all(client: &Client) -> Final {
    let mut found = Final::new();
    for key in keys() {
        let mut tries = 0;
        let read = loop {
            let options = GetOptions {
                r: Some(Consistency::All),
                timeout: Some(Duration::from_secs(10)),
                ..GetOptions::default()
            };
            match client.get_with(key.clone(), options).await {
                Ok(read) => break read,
                Err(error) => assert!(tries < 30, "{key} cannot be read although all is healed: {error}"),
            }
            tries += 1;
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

fn draw(rng: &mut StdRng) -> (Conditions, Setup, Durability) {
    let conditions = Conditions {
        latency: Duration::from_micros(rng.random_range(200..10_000)),
        jitter: Duration::from_millis(2),
        loss: rng.random_range(0.0..0.08),
        duplication: rng.random_range(0.0..0.03),
        reordering: rng.random_range(0.0..0.02),
        blocked: false,
        police: None,
    };
    let weaker = [Durability::Off, Durability::Interval(Duration::from_millis(100))];
    let durability = if rng.random_bool(0.6) { Durability::EveryBatch } else { weaker[rng.random_range(0..2)] };
    let hints_max = rng.random_bool(0.5).then(|| rng.random_range(0..4));
    let (nodes, last_wins) = (rng.random_range(3..=5), rng.random_bool(0.2));
    let setup = Setup { nodes, durability: Some(durability), hints_max, last_wins, ..Setup::default() };
    (conditions, setup, durability)
}

/// Eras of faults, each with clients at work; after each all must come together, with nothing lost. Returns the trace.
async fn scenario(simulation: Simulation) -> u64 {
    let mut rng = simulation.rng("storms");
    let (conditions, mut setup, durability) = draw(&mut rng);
    setup.cache_bytes = [0, 2_000, 1 << 20][simulation.rng("cache").random_range(0..3)];
    let last_wins = setup.last_wins;
    let mut cluster = Cluster::start_with(simulation.clone(), conditions, setup).await;
    let network = cluster.network.clone();
    let log = std::env::var_os("SIM_LOG");
    if log.is_some() {
        network.keep_log();
    }
    let history = Rc::new(RefCell::new(History::default()));
    let mut workers = Vec::new();
    for number in 1..=2 {
        let (client, rng) = (cluster.client(number).await, simulation.rng(&format!("worker {number}")));
        workers.push(Worker::new(number, &client, last_wins, rng, network.clone(), history.clone()));
    }
    let judge_client = cluster.client(9).await;
    for era in 0..ERAS {
        // Which write is the last, clocks say.
        let rng = simulation.rng(&format!("weather {era}"));
        let mut weather = Weather::new(&cluster, rng, durability, !last_wins);
        network.event(&format!("era {era}: {:?}, n{} may lose", weather.kinds, weather.loser));
        let stopped = RefCell::new(false);
        let work = futures_util::future::join_all(workers.iter_mut().map(|worker| worker.run(&stopped)));
        let pass = async {
            weather.pass(&mut cluster).await;
            *stopped.borrow_mut() = true;
            weather.heal(&mut cluster).await;
        };
        tokio::join!(work, pass);
        if weather.damaged {
            // Somebody has to meet the damage; by itself a node looks for it once a day. No read does while the value
            // is in the cache, which a scan takes it out of.
            difference(&cluster).await;
            read_all(&judge_client).await;
        }
        network.event("healed");
        if let Some(log) = &log {
            std::fs::write(log, network.log().join("\n")).unwrap();
        }
        converged(&cluster).await;
        history.borrow_mut().settle();
        let began_ms = wall_ms(&simulation);
        let found = read_all(&judge_client).await;
        let wrong = judge(&history.borrow(), &found, began_ms);
        if let Some(log) = &log {
            std::fs::write(log, network.log().join("\n")).unwrap();
        }
        assert!(wrong.is_empty(), "after era {era}: {wrong:#?}, found {found:#?}");
    }
    network.trace()
}

/// One seed; returns its trace.
pub(crate) fn run(seed: u64) -> u64 {
    simulate(seed, 0.1, scenario)
}

/// `SIM_SEEDS` sets how many.
#[test]
fn whatever_fails_nothing_is_lost_or_returns_and_all_replicas_become_equal() {
    each(seeds(2_000, 6), run);
}

#[test]
fn one_seed_gives_one_trace_with_every_kind_of_fault() {
    assert_eq!(run(7), run(7), "seed 7: the runs differ");
}

/// The budget is what the promise rests on: W nodes that lose what they acknowledged lose writes, and the checks must
/// say so.
#[test]
fn as_many_lost_disks_as_acknowledged_a_write_are_found_out() {
    let wrong = simulate(1, 0.1, |simulation| async move {
        let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
        let mut cluster = Cluster::start_with(simulation.clone(), Conditions::default(), setup).await;
        let (client, judge_client) = (cluster.client(1).await, cluster.client(9).await);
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
        let found = read_all(&judge_client).await;
        let history = history.borrow();
        judge(&history, &found, 0)
    });
    assert!(wrong.iter().any(|wrong| wrong.starts_with("every acknowledged write is there")), "{wrong:?}");
}
