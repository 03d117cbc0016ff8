//! The faults of the linearizability scenario, and the rules that limit them to combinations that the store is designed
//! to survive.

use std::time::Duration;

use dynamomini::storage::{Corruption, DiskFaults, DiskSnapshot};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::Instant;

use crate::cluster::{Cluster, NODES_MAX, address};
use crate::network::Conditions;

/// The maximum number of faults that are active at the same time.
const ACTIVE_MAX: usize = 2;
/// A restarted node needs up to three seconds to learn from its peers that it has to catch up.
const RECOVERY_CHECK: Duration = Duration::from_secs(4);
/// The host numbers of the native clients, which use the Rust library instead of the Redis protocol.
const CLIENT_HOSTS: [usize; 2] = [101, 102];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The node is cut off from all other nodes.
    Isolate,
    /// The node and one of its peers are cut off from all other nodes.
    Partition,
    /// The link to one peer is cut in both directions.
    CutLink,
    /// Packets from the node to some peers are lost.
    CutOutbound,
    /// Packets from some peers to the node are lost.
    CutInbound,
    /// Packets from the node to the clients that use the Rust library are lost. Those clients therefore retry requests
    /// that the node has already executed.
    CutClients,
    /// The node's links lose and duplicate many packets.
    Loss,
    /// The node's links become slow.
    Delay,
    /// The node's packets are held back in both directions while its timers keep running.
    Stall,
    /// All tasks of the node are suspended.
    Pause,
    Kill,
    PowerCut,
    SlowDisk,
    FullDisk,
    FailingWrites,
    FailingReads,
    ClockJump,
    /// The node crashes and restarts with an empty disk.
    LoseDisk,
    /// The disk is copied. Later the node crashes and restarts with the copy.
    RollBack,
    /// Syncs do nothing. Later the power is cut.
    LyingSyncs,
    /// Some records on the node's disk are corrupted.
    Corrupt,
}

impl Fault {
    pub(super) const ALL: [Self; 21] = [
        Self::Isolate,
        Self::Partition,
        Self::CutLink,
        Self::CutOutbound,
        Self::CutInbound,
        Self::CutClients,
        Self::Loss,
        Self::Delay,
        Self::Stall,
        Self::Pause,
        Self::Kill,
        Self::PowerCut,
        Self::SlowDisk,
        Self::FullDisk,
        Self::FailingWrites,
        Self::FailingReads,
        Self::ClockJump,
        Self::LoseDisk,
        Self::RollBack,
        Self::LyingSyncs,
        Self::Corrupt,
    ];

    pub(super) fn loses_data(self) -> bool {
        matches!(self, Self::LoseDisk | Self::Corrupt) || self.needs_witnesses()
    }

    /// Checks whether the fault leaves an intact but outdated disk. A node can detect that its disk is outdated only by
    /// asking its peers, so the peers must stay up and reachable until the node has asked them.
    fn needs_witnesses(self) -> bool {
        matches!(self, Self::RollBack | Self::LyingSyncs)
    }
}

/// The action that ends a fault.
enum Undo {
    /// Restores these directed links between hosts.
    Links(Vec<(usize, usize)>),
    Unstall,
    Resume,
    Restart,
    Disk,
    RestartFrom(DiskSnapshot),
    CutPower,
}

struct Active {
    fault: Fault,
    node: usize,
    until: Instant,
    undo: Undo,
}

/// The node that most recently lost data. No other node may lose data until this one has caught up.
struct DataLoss {
    node: usize,
    fault: Fault,
    /// The time at which the node restarted after losing data, or `None` if it has not restarted yet.
    restarted: Option<Instant>,
}

/// Injects faults into a cluster.
pub(super) struct Injector {
    rng: StdRng,
    faults: Vec<Fault>,
    /// The conditions of a healthy link.
    conditions: Conditions,
    active: Vec<Active>,
    loss: Option<DataLoss>,
    /// The offset from the true time that all clocks share. A `ClockJump` is added to this offset.
    clock_offset_ms: i64,
    /// A line for each event, for the report of a failed run.
    pub(super) log: Vec<String>,
    /// The faults that were injected.
    pub(super) injected: Vec<Fault>,
}

impl Injector {
    pub(super) fn new(faults: Vec<Fault>, conditions: Conditions, rng: StdRng) -> Self {
        let (active, log, injected) = (Vec::new(), Vec::new(), Vec::new());
        Self { rng, faults, conditions, active, loss: None, clock_offset_ms: 0, log, injected }
    }

    pub(super) fn log_event(&mut self, cluster: &Cluster, event: &str) {
        cluster.network.event(event);
        self.log.push(format!("{:9.3}  {event}", cluster.simulation.elapsed().as_secs_f64()));
    }

    /// Ends the faults that are due, and possibly begins another one.
    pub(super) async fn step(&mut self, cluster: &mut Cluster) {
        let now = Instant::now();
        let due: Vec<Active> = self.active.extract_if(.., |active| active.until <= now).collect();
        for active in due {
            self.end_fault(cluster, active).await;
        }

        let has_recovered = |loss: &DataLoss| {
            loss.restarted.is_some_and(|restarted_at| restarted_at.elapsed() >= RECOVERY_CHECK)
                && cluster.is_ready(loss.node)
        };
        self.loss.take_if(|loss| has_recovered(loss));

        let Some(fault) = self.faults.choose(&mut self.rng).copied() else { return };
        let is_idle = |node: &usize| self.active.iter().all(|active| active.node != *node);
        let candidates: Vec<usize> = cluster.running().into_iter().filter(is_idle).collect();
        let Some(node) = candidates.choose(&mut self.rng).copied() else { return };
        let probability = if self.active.is_empty() { 0.8 } else { 0.25 };
        if !self.rng.random_bool(probability) || !self.allows(fault, node) {
            return;
        }

        self.log_event(cluster, &format!("{fault:?} at n{node}"));
        self.injected.push(fault);
        if fault.loses_data() {
            self.loss = Some(DataLoss { node, fault, restarted: None });
        }
        let max_duration_ms = if self.rng.random_bool(0.5) { 700 } else { 2_600 };
        let until = now + Duration::from_millis(self.rng.random_range(50..max_duration_ms));
        let undo = self.inject(cluster, fault, node);
        self.active.extend(undo.map(|undo| Active { fault, node, until, undo }));
    }

    fn allows(&self, fault: Fault, node: usize) -> bool {
        match &self.loss {
            _ if self.active.len() >= ACTIVE_MAX => false,
            Some(loss) if loss.fault.needs_witnesses() => fault == Fault::ClockJump,
            // A corrupt record is only repaired when it is read, so a node with corrupt records never counts as caught
            // up. For the rest of the run, the only data loss allowed is more corruption on the same node.
            Some(loss) if fault.loses_data() => fault == Fault::Corrupt && loss.fault == fault && loss.node == node,
            _ => self.active.is_empty() || !fault.needs_witnesses(),
        }
    }

    fn inject(&mut self, cluster: &mut Cluster, fault: Fault, node: usize) -> Option<Undo> {
        let disk = cluster.host(node).disk.clone();
        let mut faults = DiskFaults::default();
        match fault {
            Fault::Stall => cluster.network.set_paused(address(node).ip(), true),
            Fault::Pause => cluster.pause(node),
            Fault::Kill => cluster.crash(node),
            Fault::PowerCut => drop(cluster.power_cut(node)),
            Fault::LoseDisk => {
                cluster.crash(node);
                cluster.lose_disk(node);
                if self.rng.random_bool(0.5) {
                    cluster.lose_directory(node);
                }
            }
            Fault::RollBack => return Some(Undo::RestartFrom(disk.snapshot())),
            Fault::Corrupt => {
                for storage_key in disk.storage_keys() {
                    if self.rng.random_bool(0.3) {
                        disk.corrupt(
                            &storage_key,
                            *[Corruption::Flipped, Corruption::Unreadable].choose(&mut self.rng)?,
                        );
                    }
                }
            }
            Fault::ClockJump => {
                let jump =
                    [20, 500, 5_000, 60_000, 3_600_000].choose(&mut self.rng)? * [1, -1].choose(&mut self.rng)?;
                self.log_event(cluster, &format!("  the clock is off by {jump} ms"));
                cluster.skew(node, self.clock_offset_ms + jump);
            }
            Fault::SlowDisk => {
                let max_delay = Duration::from_millis(self.rng.random_range(20..2_000));
                faults.slow = Some((max_delay / 10, max_delay));
            }
            Fault::FullDisk => faults.full = true,
            Fault::FailingWrites => faults.failing_writes = self.rng.random_range(0.05..0.6),
            Fault::FailingReads => faults.failing_reads = self.rng.random_range(0.05..0.6),
            Fault::LyingSyncs => faults.lying_syncs = true,
            _ => return Some(Undo::Links(self.degrade_links(cluster, fault, node))),
        }
        disk.set_faults(faults);

        match fault {
            Fault::Corrupt | Fault::ClockJump => None,
            Fault::Stall => Some(Undo::Unstall),
            Fault::Pause => Some(Undo::Resume),
            Fault::Kill | Fault::PowerCut | Fault::LoseDisk => Some(Undo::Restart),
            Fault::LyingSyncs => Some(Undo::CutPower),
            _ => Some(Undo::Disk),
        }
    }

    /// Applies a network fault, and returns the affected directed links.
    fn degrade_links(&mut self, cluster: &Cluster, fault: Fault, node: usize) -> Vec<(usize, usize)> {
        let running: Vec<usize> = cluster.running().into_iter().filter(|other| *other != node).collect();
        let peer = *running.choose(&mut self.rng).unwrap();
        let others: Vec<usize> = (1..=NODES_MAX).filter(|other| *other != node).collect();
        let targets = if self.rng.random_bool(0.6) { others.clone() } else { vec![peer] };
        let links = |from: &[usize], to: &[usize]| -> Vec<(usize, usize)> {
            from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))).collect()
        };
        let both = |one: &[usize], other: &[usize]| [links(one, other), links(other, one)].concat();

        let affected = match fault {
            Fault::Partition => {
                both(&[node, peer], &others.iter().copied().filter(|one| *one != peer).collect::<Vec<_>>())
            }
            Fault::CutLink => both(&[node], &[peer]),
            Fault::CutOutbound => links(&[node], &targets),
            Fault::CutInbound => links(&targets, &[node]),
            Fault::CutClients => links(&[node], &CLIENT_HOSTS),
            _ => both(&[node], &others),
        };
        if matches!(fault, Fault::Partition | Fault::CutLink) {
            self.log_event(cluster, &format!("  with n{peer}"));
        } else if matches!(fault, Fault::CutOutbound | Fault::CutInbound) && targets == [peer] {
            self.log_event(cluster, &format!("  only with n{peer}"));
        }

        for (from, to) in &affected {
            cluster.network.set(address(*from).ip(), address(*to).ip(), |link| match fault {
                Fault::Loss => (link.loss, link.duplication) = (self.rng.random_range(0.1..0.5), 0.2),
                Fault::Delay => link.latency = Duration::from_millis(self.rng.random_range(10..400)),
                _ => link.blocked = true,
            });
        }
        affected
    }

    async fn end_fault(&mut self, cluster: &mut Cluster, Active { fault, node, undo, .. }: Active) {
        self.log_event(cluster, &format!("end of {fault:?} at n{node}"));
        match undo {
            Undo::Links(links) => {
                for (from, to) in links {
                    cluster.network.set(address(from).ip(), address(to).ip(), |link| *link = self.conditions.clone());
                }
            }
            Undo::Unstall => cluster.network.set_paused(address(node).ip(), false),
            Undo::Resume => cluster.resume(node),
            Undo::Disk | Undo::Restart => {}
            Undo::RestartFrom(snapshot) => {
                cluster.crash(node);
                cluster.host(node).disk.restore(snapshot);
            }
            Undo::CutPower => drop(cluster.power_cut(node)),
        }

        cluster.host(node).disk.set_faults(DiskFaults::default());
        if !cluster.running().contains(&node) {
            cluster.restart_node(node).await;
            if let Some(loss) = self.loss.as_mut().filter(|loss| loss.node == node && loss.fault != Fault::Corrupt) {
                loss.restarted = Some(Instant::now());
            }
        }
    }

    /// Ends all faults, and sets every clock to the true time plus `clock_offset_ms`.
    pub(super) async fn heal(&mut self, cluster: &mut Cluster, clock_offset_ms: i64) {
        for active in std::mem::take(&mut self.active) {
            self.end_fault(cluster, active).await;
        }
        self.clock_offset_ms = clock_offset_ms;
        for node in cluster.running() {
            cluster.skew(node, clock_offset_ms);
        }
        self.log_event(cluster, &format!("all faults are healed and all clocks are off by {clock_offset_ms} ms"));
    }
}
