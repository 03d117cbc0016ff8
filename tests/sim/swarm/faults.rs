//! The faults, and the rules that limit them to combinations that the store is designed to survive.

use std::time::Duration;

use dynamomini_common::env::World;
use dynamomini_common::limits;
use dynamomini_storage::{Corruption, DiskFaults, DiskSnapshot};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::Instant;

use crate::cluster::{Cluster, NODES_MAX, address};
use crate::network::Conditions;
use crate::swarm::plan::{Feature, Plan};
use crate::swarm::timeline::{Impairment, Scope, Timeline};
use crate::world::EPOCH_MS;

/// The maximum number of short faults that are active at the same time.
const ACTIVE_MAX: usize = 3;
/// A restarted node needs up to three seconds to learn from its peers that it has to catch up.
const RECOVERY_CHECK: Duration = Duration::from_secs(4);
/// The hosts of the applications' native clients. The client on the second host is pinned to one node.
pub(super) const CLIENT_HOSTS: [usize; 2] = [101, 102];
/// Free disk space that no run uses up.
const AMPLE_SPACE: usize = 1 << 40;
/// The time for which a server with an eviction policy is short of memory. The node must then be able to become idle.
const EVICTION_TIME: Duration = Duration::from_secs(5);
/// The longest time for which a failover makes a server unavailable. The node notices its loss within [`RECOVERY_CHECK`].
const FAILOVER_TIME_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// The node is cut off from all other nodes.
    Isolate,
    /// The node's site is cut off from the other sites. Without sites, the node and one or two peers are cut off.
    Partition,
    /// The link to one peer is cut in both directions.
    CutLink,
    /// Packets from the node to some peers are lost.
    CutOutbound,
    /// Packets from some peers to the node are lost.
    CutInbound,
    /// Packets from the node to the native clients are lost, so they retry requests that the node has executed.
    CutClients,
    /// The node's links lose and duplicate many packets.
    Loss,
    /// The node's links become slow.
    Delay,
    /// The node's packets are held back in both directions while its timers keep running.
    Stall,
    /// All tasks of the node are suspended.
    Pause,
    /// The node shuts down gracefully.
    Stop,
    Kill,
    PowerCut,
    SlowDisk,
    /// No write to the store or to a state file completes, but reads do.
    HungDisk,
    /// No file can grow.
    FullDisk,
    /// The disk has a few KiB left, and removing a file makes room.
    SmallDisk,
    FailingWrites,
    FailingReads,
    /// The node is so close to its memory limit that it rejects new keys.
    LowMemory,
    ClockJump,
    /// The node crashes and restarts with an empty disk.
    LoseDisk,
    /// The disk is copied. Later the node crashes and restarts with the copy.
    RollBack,
    /// Syncs do nothing. Later the power is cut.
    LyingSyncs,
    /// Some records on the node's disk are corrupted.
    Corrupt,
    /// The Redis server is flushed under the running node.
    FlushServer,
    /// The Redis server gets an eviction policy. It evicts some buckets at once, and more at random moments.
    EvictRecords,
    /// The state of the Redis server is copied. Later the server restarts with the copy, under the running node.
    RollBackServer,
    /// The Redis server's standby stops replicating. Later it is promoted, and the node may crash at the same time.
    FailOverServer,
}

/// The part of a host on which a fault acts. Faults of different layers can hit one node together, so a node may have
/// to restart on a full disk or while it is cut off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layer {
    Network,
    Process,
    Disk,
    Memory,
    Clock,
}

impl Fault {
    pub(super) const ALL: [Self; 24] = [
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
        Self::Stop,
        Self::Kill,
        Self::PowerCut,
        Self::SlowDisk,
        Self::FullDisk,
        Self::SmallDisk,
        Self::FailingWrites,
        Self::FailingReads,
        Self::LowMemory,
        Self::ClockJump,
        Self::LoseDisk,
        Self::RollBack,
        Self::LyingSyncs,
        Self::Corrupt,
    ];

    /// The faults that only a Redis server has. They take the place of some in [`Self::ALL`], except for the failover.
    pub(super) const OF_SERVER: [Self; 4] =
        [Self::FlushServer, Self::EvictRecords, Self::RollBackServer, Self::FailOverServer];

    /// Returns the fault that corresponds to this one with Redis storage. Failing reads and writes are lost connections.
    pub(super) fn on_server(self) -> Self {
        match self {
            Self::LyingSyncs | Self::PowerCut => Self::FlushServer,
            Self::Corrupt | Self::LowMemory => Self::EvictRecords,
            Self::RollBack | Self::SmallDisk => Self::RollBackServer,
            other => other,
        }
    }

    pub(super) fn layer(self) -> Layer {
        match self {
            Self::Isolate | Self::Partition | Self::CutLink | Self::CutOutbound | Self::CutInbound => Layer::Network,
            Self::CutClients | Self::Loss | Self::Delay => Layer::Network,
            Self::Stall | Self::Pause | Self::Stop | Self::Kill | Self::PowerCut | Self::LoseDisk => Layer::Process,
            Self::SlowDisk | Self::FullDisk | Self::SmallDisk | Self::FailingWrites | Self::FailingReads => Layer::Disk,
            Self::HungDisk | Self::RollBack | Self::LyingSyncs | Self::Corrupt => Layer::Disk,
            Self::FlushServer | Self::EvictRecords | Self::RollBackServer | Self::FailOverServer => Layer::Disk,
            Self::LowMemory => Layer::Memory,
            Self::ClockJump => Layer::Clock,
        }
    }

    /// Checks whether the fault lets nothing through the node or the links that it affects.
    pub(super) fn is_total(self) -> bool {
        self.layer() == Layer::Process || self.layer() == Layer::Network && !matches!(self, Self::Loss | Self::Delay)
    }

    /// Checks whether the fault leaves an intact but outdated disk. A node can detect that its disk is outdated only by
    /// asking its peers, so the peers must stay up and reachable until the node has asked them.
    fn leaves_stale_disk(self) -> bool {
        matches!(self, Self::RollBack | Self::LyingSyncs)
    }
}

/// A fault that has not ended yet.
struct Active {
    fault: Fault,
    node: usize,
    /// `Duration::MAX` if the fault lasts until all faults are healed.
    until: Duration,
    /// The index of the fault's impairment in the timeline.
    impairment: usize,
    /// A number between 0 and 1 that selects the loss rate or the delay of a network fault, or the course of a failover.
    severity: f64,
    snapshot: Option<DiskSnapshot>,
}

/// The node that most recently lost data.
struct DataLoss {
    node: usize,
    fault: Fault,
}

/// Injects faults into a cluster, and records them in a timeline.
pub(super) struct Injector {
    plan: Plan,
    active: Vec<Active>,
    /// A write is only guaranteed to survive if fewer than W nodes lose it. While this is set, no other node loses data.
    loss: Option<DataLoss>,
    /// Whether a node is lost permanently during the run, so that no other node may lose data.
    loses_node: bool,
    /// The offset from the true time that all clocks share. A `ClockJump` is added to this offset.
    clock_offset_ms: i64,
    pub(super) timeline: Timeline,
}

impl Injector {
    pub(super) fn new(plan: &Plan, loses_node: bool) -> Self {
        let (active, timeline) = (Vec::new(), Timeline::default());
        Self { plan: plan.clone(), active, loss: None, loses_node, clock_offset_ms: 0, timeline }
    }

    /// Ends the faults that are due, and possibly begins another one. A lasting fault ends only with [`Self::heal`].
    pub(super) async fn step(&mut self, cluster: &mut Cluster, mut rng: StdRng, is_lasting: bool) {
        self.end_due_faults(cluster, cluster.simulation.elapsed()).await;

        let Some(fault) = self.plan.fault_kinds.choose(&mut rng).copied() else { return };
        let node = rng.random_range(1..=self.plan.nodes() + usize::from(self.plan.has(Feature::OwnershipChange)));
        let max_duration_ms = *[700, 700, 2_600, 2_600, 6_000].choose(&mut rng).unwrap();
        let duration = Duration::from_millis(rng.random_range(50..max_duration_ms));
        let short = self.active.iter().filter(|active| active.until != Duration::MAX).count();
        let is_due = rng.random_bool(if short == 0 { 0.7 } else { 0.2 }) && short < ACTIVE_MAX;
        if !(is_due || is_lasting) || !cluster.running().contains(&node) {
            return;
        }

        let is_lasting = is_lasting && !fault.leaves_stale_disk();
        let until = if is_lasting { Duration::MAX } else { cluster.simulation.elapsed() + duration };
        // Nodes hold similar amounts of data, so they tend to run out of space together.
        let hits_all = matches!(fault, Fault::FullDisk | Fault::LowMemory) && rng.random_bool(0.3);
        for node in if hits_all { cluster.running() } else { vec![node] } {
            if self.allows(fault, node) {
                self.begin(cluster, fault, node, until, &mut rng).await;
            }
        }
    }

    /// Checks whether any fault lasts until the faults are healed.
    pub(super) fn has_lasting_fault(&self) -> bool {
        self.active.iter().any(|active| active.until == Duration::MAX)
    }

    /// Checks whether a fault may have made this node lose records at any time during the run.
    pub(super) fn has_lost_data(&self, node: usize) -> bool {
        self.timeline.impairments.iter().any(|impairment| impairment.node == node && self.loses_data(impairment.fault))
    }

    fn loses_data(&self, fault: Fault) -> bool {
        matches!(fault, Fault::LoseDisk | Fault::Corrupt | Fault::RollBack | Fault::LyingSyncs)
            || Fault::OF_SERVER.contains(&fault)
            || fault == Fault::PowerCut && self.plan.has(Feature::WeakDurability)
    }

    fn allows(&self, fault: Fault, node: usize) -> bool {
        // Network faults add up. In the other layers, a node has one fault at a time.
        let conflicts = |active: &Active| {
            // A process can neither stop nor start while its disk hangs, and the injector waits for both.
            let needs_disk = |one: Fault, other: Fault| one == Fault::HungDisk && other.layer() == Layer::Process;
            let is_same_layer = active.fault.layer() == fault.layer() && fault.layer() != Layer::Network;
            active.node == node && (is_same_layer || needs_disk(fault, active.fault) || needs_disk(active.fault, fault))
        };
        if !self.plan.faults.contains(&fault) || self.active.iter().any(conflicts) {
            return false;
        }
        let has_wrong_clock = self.active.iter().any(|active| active.fault == Fault::ClockJump);
        if fault == Fault::ClockJump && has_wrong_clock && !self.plan.has(Feature::SeveralWrongClocks) {
            return false;
        }
        match &self.loss {
            Some(loss) if loss.fault.leaves_stale_disk() => fault == Fault::ClockJump,
            _ if !self.loses_data(fault) => true,
            Some(loss) => loss.node == node && !fault.leaves_stale_disk(),
            None => !self.loses_node && (self.active.is_empty() || !fault.leaves_stale_disk()),
        }
    }

    /// Begins a fault that ends at `until`.
    pub(super) async fn begin(
        &mut self,
        cluster: &mut Cluster,
        fault: Fault,
        node: usize,
        until: Duration,
        rng: &mut StdRng,
    ) {
        let now = cluster.simulation.elapsed();
        let scope = if fault.layer() == Layer::Network {
            Scope::Links(self.choose_links(fault, node, rng))
        } else {
            Scope::Node
        };
        match &scope {
            Scope::Links(links) if links.len() <= 2 => cluster.log(&format!("{fault:?} at n{node}: {links:?}")),
            _ => cluster.log(&format!("{fault:?} at n{node}")),
        }
        if self.loses_data(fault) && self.loss.as_ref().is_none_or(|loss| loss.fault != Fault::Corrupt) {
            self.loss = Some(DataLoss { node, fault });
        }

        let disk = cluster.host(node).disk.clone();
        let healthy = DiskFaults::default();
        let snapshot =
            matches!(fault, Fault::RollBack | Fault::RollBackServer | Fault::FailOverServer).then(|| disk.snapshot());
        match fault {
            Fault::Stall => cluster.network.set_paused(address(node).ip(), true),
            Fault::Pause => cluster.pause(node),
            Fault::Stop => {
                if let Err(error) = cluster.try_stop(node).await {
                    cluster.log(&format!("  the shutdown failed: {error}"));
                }
            }
            Fault::Kill => cluster.crash(node),
            Fault::PowerCut => drop(cluster.power_cut(node)),
            Fault::LoseDisk => {
                cluster.crash(node);
                cluster.lose_disk(node);
                if rng.random_bool(0.5) {
                    cluster.log("  and its directory");
                    cluster.lose_directory(node);
                }
            }
            Fault::SlowDisk => {
                let max_delay = Duration::from_millis(rng.random_range(20..3_000));
                disk.set_faults(DiskFaults { slow: Some((max_delay / 10, max_delay)), ..healthy });
            }
            Fault::HungDisk => disk.set_faults(DiskFaults { hung: true, ..healthy }),
            Fault::FullDisk => disk.set_faults(DiskFaults { full: true, ..healthy }),
            Fault::SmallDisk => disk.limit_capacity(rng.random_range(0..40_000)),
            Fault::FailingWrites => {
                disk.set_faults(DiskFaults { failing_writes: rng.random_range(0.05..0.6), ..healthy })
            }
            Fault::FailingReads => {
                disk.set_faults(DiskFaults { failing_reads: rng.random_range(0.05..1.0), ..healthy })
            }
            Fault::LyingSyncs => disk.set_faults(DiskFaults { lying_syncs: true, ..healthy }),
            Fault::Corrupt => {
                let keys = disk.storage_keys();
                for storage_key in keys.sample(rng, keys.len().div_ceil(3)).collect::<Vec<_>>() {
                    disk.corrupt(storage_key, *[Corruption::Flipped, Corruption::Unreadable].choose(rng).unwrap());
                }
            }
            Fault::FlushServer => disk.flush_server(),
            Fault::EvictRecords => {
                disk.set_faults(DiskFaults { evicts_until: Some(Instant::now() + EVICTION_TIME), ..healthy });
                disk.evict_from_server();
            }
            Fault::LowMemory => cluster.host(node).set_low_memory(true),
            Fault::ClockJump => {
                let jump = [20, 500, 5_000, 60_000, 3_600_000].choose(rng).unwrap() * [1, -1].choose(rng).unwrap();
                cluster.log(&format!("  the clock is off by {jump} ms"));
                cluster.skew(node, self.clock_offset_ms + jump);
            }
            // A rollback or a failover takes effect when it ends, and network faults are applied below.
            _ => {}
        }

        let impairment = self.timeline.begin(fault, node, scope, now);
        self.active.push(Active { fault, node, until, impairment, severity: rng.random(), snapshot });
        self.update_links(cluster);
    }

    /// Returns the directed links that a network fault affects.
    fn choose_links(&self, fault: Fault, node: usize, rng: &mut StdRng) -> Vec<(usize, usize)> {
        let others: Vec<usize> = (1..=NODES_MAX).filter(|other| *other != node).collect();
        let peer = *others[..self.plan.nodes() - 1].choose(rng).unwrap();
        let targets = if rng.random_bool(0.6) { others.clone() } else { vec![peer] };
        let links = |from: &[usize], to: &[usize]| -> Vec<(usize, usize)> {
            from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))).collect()
        };
        let both = |one: &[usize], other: &[usize]| [links(one, other), links(other, one)].concat();

        match fault {
            Fault::Partition => {
                let is_inside = |host: &usize| match self.plan.site_size() {
                    Some(_) => self.plan.site_of(*host) == self.plan.site_of(node),
                    // The smaller side of seven nodes can hold all owners of a key.
                    None => [node, peer].contains(host) || self.plan.nodes() == 7 && *host == peer % 7 + 1,
                };
                let (inside, outside): (Vec<usize>, Vec<usize>) = (1..=NODES_MAX).partition(is_inside);
                both(&inside, &outside)
            }
            Fault::CutLink => both(&[node], &[peer]),
            Fault::CutOutbound => links(&[node], &targets),
            Fault::CutInbound => links(&targets, &[node]),
            Fault::CutClients => links(&[node], &CLIENT_HOSTS),
            _ => both(&[node], &others),
        }
    }

    /// Sets the conditions of every link from the plan and the active faults.
    pub(super) fn update_links(&self, cluster: &Cluster) {
        let (healthy, distance) = (self.plan.conditions(), self.plan.distance());
        let hosts: Vec<(usize, usize)> =
            (1..=NODES_MAX).chain(CLIENT_HOSTS).map(|host| (host, self.plan.site_of(host))).collect();
        for (from, from_site) in &hosts {
            for (to, to_site) in &hosts {
                let latency = healthy.latency + if from_site == to_site { Duration::ZERO } else { distance };
                let mut link = Conditions { latency, ..healthy.clone() };
                if from_site == to_site && self.plan.has(Feature::Sites) {
                    link.bandwidth = None;
                }
                for active in &self.active {
                    let Scope::Links(links) = &self.timeline.impairments[active.impairment].scope else { continue };
                    match active.fault {
                        _ if !links.contains(&(*from, *to)) => {}
                        Fault::Loss => (link.loss, link.duplication) = (0.1 + 0.4 * active.severity, 0.2),
                        Fault::Delay => link.latency += Duration::from_millis(400).mul_f64(active.severity),
                        _ => link.blocked = true,
                    }
                }
                cluster.network.set(address(*from).ip(), address(*to).ip(), |conditions| *conditions = link);
            }
        }
    }

    /// Ends the faults that are due by `deadline`, and records which nodes have recovered.
    pub(super) async fn end_due_faults(&mut self, cluster: &mut Cluster, deadline: Duration) {
        let mut due: Vec<Active> = self.active.extract_if(.., |active| active.until <= deadline).collect();
        // Start processes last, because a node may be unable to start while its disk has a fault.
        due.sort_by_key(|active| active.fault.layer() == Layer::Process);
        for active in due {
            self.end(cluster, active).await;
        }

        let now = cluster.simulation.elapsed();
        for impairment in &mut self.timeline.impairments {
            let is_recovering = impairment.scope == Scope::Recovery && impairment.end == Duration::MAX;
            // A corrupt record is only repaired when it is read, so the node recovers in `forget_losses`.
            if is_recovering
                && impairment.fault != Fault::Corrupt
                && now >= impairment.start + RECOVERY_CHECK
                && cluster.is_ready(impairment.node)
                && !cluster.has_out_of_date_member()
            {
                impairment.end = now;
            }
        }
        // With sloppy quorums, the second copy of a write can be a hint, which catching up does not restore.
        let is_impaired =
            |node| self.timeline.impairments.iter().any(|one| one.node == node && one.end == Duration::MAX);
        let uses_sloppy_quorums =
            [Feature::Carts, Feature::Updates, Feature::Counters].into_iter().any(|feature| self.plan.has(feature));
        if !uses_sloppy_quorums && self.loss.as_ref().is_some_and(|loss| !is_impaired(loss.node)) {
            self.loss = None;
        }
    }

    async fn end(&mut self, cluster: &mut Cluster, mut active: Active) {
        let Active { fault, node, .. } = active;
        cluster.log(&format!("end of {fault:?} at n{node}"));
        let disk = cluster.host(node).disk.clone();
        let mut has_stopped = fault.layer() == Layer::Process || fault.leaves_stale_disk();
        match fault {
            Fault::Stall => cluster.network.set_paused(address(node).ip(), false),
            Fault::Pause => cluster.resume(node),
            Fault::LowMemory => cluster.host(node).set_low_memory(false),
            Fault::ClockJump => cluster.skew(node, self.clock_offset_ms),
            Fault::SmallDisk => disk.limit_capacity(AMPLE_SPACE),
            Fault::RollBack => {
                cluster.crash(node);
                disk.restore(active.snapshot.take().unwrap());
            }
            Fault::RollBackServer => disk.roll_back_server(active.snapshot.take().unwrap()),
            Fault::FailOverServer => {
                disk.fail_over_server(active.snapshot.take().unwrap(), FAILOVER_TIME_MAX.mul_f64(active.severity));
                let has_process_fault =
                    self.active.iter().any(|other| other.node == node && other.fault.layer() == Layer::Process);
                if active.severity < 0.4 && !has_process_fault && cluster.running().contains(&node) {
                    cluster.log("  and the node crashes");
                    cluster.crash(node);
                    has_stopped = true;
                }
            }
            Fault::LyingSyncs => drop(cluster.power_cut(node)),
            _ => {}
        }
        if fault.layer() == Layer::Disk {
            disk.set_faults(DiskFaults::default());
        }
        self.update_links(cluster);

        let needs_start = has_stopped && !cluster.running().contains(&node);
        if needs_start && let Err(error) = cluster.try_restart_node(node).await {
            let has_disk_fault =
                self.active.iter().any(|other| other.node == node && other.fault.layer() == Layer::Disk);
            let has_low_memory = self.active.iter().any(|other| other.node == node && other.fault == Fault::LowMemory);
            assert!(has_disk_fault || has_low_memory, "n{node} failed to start on a healthy host: {error}");
            // Like a supervisor, try again later.
            cluster.log(&format!("  the start failed: {error}"));
            self.active.push(Active { until: cluster.simulation.elapsed() + Duration::from_secs(1), ..active });
            return;
        }

        let now = cluster.simulation.elapsed();
        self.timeline.impairments[active.impairment].end = now;
        // A node that cannot rule out the loss of a write catches up before it votes.
        let began = self.timeline.impairments[active.impairment].start;
        let has_started_meanwhile = |one: &Impairment| {
            let is_restart = matches!(one.fault, Fault::Stop | Fault::Kill) && one.node == node;
            is_restart && one.end <= now && began <= one.end + RECOVERY_CHECK
        };
        let may_catch_up = self.loses_data(fault)
            || matches!(fault, Fault::FullDisk | Fault::SmallDisk)
                && self.timeline.impairments.iter().any(has_started_meanwhile)
            || matches!(fault, Fault::PowerCut | Fault::FailingWrites)
            || fault == Fault::Kill && self.plan.has(Feature::WeakDurability);
        let is_out_of_date = cluster.has_out_of_date_member() && now - began >= limits::REAP_AFTER_MIN;
        if is_out_of_date {
            // The member has discarded records, so no other node may lose data until it has caught up.
            self.loss.get_or_insert(DataLoss { node, fault });
        }
        if may_catch_up || is_out_of_date {
            let index = self.timeline.begin(fault, node, Scope::Recovery, now);
            self.timeline.impairments[index].is_out_of_date = is_out_of_date;
        }
    }

    /// Ends all faults.
    pub(super) async fn heal(&mut self, cluster: &mut Cluster) {
        self.end_due_faults(cluster, Duration::MAX).await;
        assert!(self.active.is_empty());
        cluster.log("all faults are healed");
    }

    /// Ends all faults but the one that has stopped the process or the disk of a node.
    pub(super) async fn heal_except(&mut self, cluster: &mut Cluster, node: usize) {
        for active in &mut self.active {
            let keeps_node_down = active.fault.layer() == Layer::Process || active.fault == Fault::HungDisk;
            if active.node != node || !keeps_node_down {
                active.until = Duration::ZERO;
            }
        }
        self.end_due_faults(cluster, Duration::ZERO).await;
        cluster.log(&format!("all faults are healed, but n{node} stays down"));
    }

    /// Kills a node for good.
    pub(super) fn lose_node(&mut self, cluster: &mut Cluster, node: usize) {
        cluster.log(&format!("n{node} is lost permanently"));
        cluster.crash(node);
        self.timeline.begin(Fault::Kill, node, Scope::Node, cluster.simulation.elapsed());
    }

    /// Stops a node that is not a member.
    pub(super) async fn retire_node(&mut self, cluster: &mut Cluster, node: usize) {
        cluster.log(&format!("n{node} is not a member and stops"));
        self.timeline.begin(Fault::Stop, node, Scope::Node, cluster.simulation.elapsed());
        cluster.stop(node).await;
    }

    /// Cuts one link until [`Self::expire`] is called for it.
    pub(super) fn cut_link(&mut self, cluster: &Cluster, node: usize, peer: usize) {
        cluster.log(&format!("CutLink at n{node}: with n{peer}"));
        let (fault, scope) = (Fault::CutLink, Scope::Links(vec![(node, peer), (peer, node)]));
        let impairment = self.timeline.begin(fault, node, scope, cluster.simulation.elapsed());
        self.active.push(Active { fault, node, until: Duration::MAX, impairment, severity: 1.0, snapshot: None });
        self.update_links(cluster);
    }

    /// Makes the faults of a node that have this scope due.
    pub(super) fn expire(&mut self, node: usize, scope: &Scope) {
        for active in &mut self.active {
            if active.node == node && self.timeline.impairments[active.impairment].scope == *scope {
                active.until = Duration::ZERO;
            }
        }
    }

    /// Checks whether a node has corrupt records that it may not have detected.
    pub(super) fn has_corrupt_records(&self) -> bool {
        self.timeline.impairments.iter().any(|one| one.fault == Fault::Corrupt && one.end == Duration::MAX)
    }

    /// Checks whether a disk has lied about syncs. The power cut that follows can tear values in frames that count as
    /// synced, which leaves corrupt records.
    pub(super) fn has_lied_about_syncs(&self) -> bool {
        self.timeline.impairments.iter().any(|one| one.fault == Fault::LyingSyncs)
    }

    /// Records that all replicas agree, so that any node may lose data again.
    pub(super) fn forget_losses(&mut self, now: Duration) {
        self.loss = None;
        let recovering = self.timeline.impairments.iter_mut().filter(|one| one.scope == Scope::Recovery);
        recovering.for_each(|impairment| impairment.end = impairment.end.min(now));
    }

    /// Moves all clocks forward together.
    pub(super) fn advance_clocks(&mut self, cluster: &mut Cluster, milliseconds: i64) {
        self.clock_offset_ms += milliseconds;
        for node in cluster.running() {
            cluster.skew(node, self.clock_offset_ms);
        }
        cluster.log(&format!("all clocks advance by {milliseconds} ms"));
    }

    /// Returns the distance of a node's clock from the time of the other clocks.
    pub(super) fn clock_error(&self, cluster: &Cluster, node: usize) -> Duration {
        Duration::from_millis(cluster.world(node).wall_ms().abs_diff(self.wall_ms(cluster)))
    }

    /// Returns the wall-clock time of a node without a `ClockJump`.
    pub(super) fn wall_ms(&self, cluster: &Cluster) -> u64 {
        let elapsed_ms = u64::try_from(cluster.simulation.elapsed().as_millis()).unwrap();
        (EPOCH_MS + elapsed_ms).saturating_add_signed(self.clock_offset_ms)
    }
}
