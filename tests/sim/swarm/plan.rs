//! The features, settings and faults of one run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use dynamomini::types::{ConflictPolicy, Consistency, Namespace, NamespacePolicy};
use dynamomini_common::knobs::Knob;
use dynamomini_common::limits;
use dynamomini_node::RedisMapping;
use dynamomini_storage::Durability;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::cluster::Setup;
use crate::network::{Conditions, QUEUE_TIME};
use crate::swarm::faults::Fault;
use crate::world::rng;

/// Something that a run may use or leave out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Feature {
    /// The cluster has four to seven nodes instead of three.
    MoreNodes,
    Sites,
    /// All links lose, duplicate and reorder a few packets throughout the run.
    LossyNetwork,
    /// The links between sites, or all links if there is one site, carry only a few megabits per second.
    LimitedBandwidth,
    /// Only the namespace of the carts has sloppy quorums.
    StrictQuorums,
    /// The default namespace and the carts use `last-write-wins`.
    LastWriteWins,
    /// The default namespace uses `each-quorum` if there are sites, and `all` otherwise.
    StrongerLevel,
    /// Writes are acknowledged before they are synced.
    WeakDurability,
    /// The nodes store their data in simulated Redis servers, which have disk faults of their own.
    RedisStorage,
    ValueCache,
    TinyLogFiles,
    /// Nodes delay writes to form larger batches.
    CpuBound,
    /// Nodes have room for very few individual hints.
    FewHints,
    /// Redis clients contend for the keys of the default namespace.
    RedisClients,
    /// Native clients contend for the keys of the default namespace.
    NativeClients,
    Expiry,
    Transactions,
    Scripts,
    Carts,
    /// Clients that each reach only one node update mergeable values.
    Updates,
    /// Such clients add to and remove mergeable counters.
    Counters,
    Locks,
    Leases,
    /// The lease is in an atomic namespace.
    AtomicLeases,
    /// A client checks that keys last as long as their TTL.
    Lifetimes,
    /// Those keys are in an atomic namespace.
    AtomicLifetimes,
    /// The clocks of several nodes may be wrong at the same time.
    SeveralWrongClocks,
    Logins,
    PubSub,
    /// Subscribers are disconnected when they may have missed a message.
    StrictSubscribers,
    /// Scripts in an atomic namespace publish the values of a counter.
    Announcements,
    /// The announcers turn on the keyspace events of all atomic namespaces, and check those of their own keys.
    KeyspaceEvents,
    Sentinel,
    Backups,
    Namespaces,
    /// An administrator rotates the password of a Redis user.
    Users,
    Renames,
    /// Pipelined writes take effect in order, and a client relies on that.
    OrderedWrites,
    /// Clients send commands to an atomic namespace without waiting for the replies.
    Multiplexing,
    /// The cluster is founded with `redis-db0` as its Redis mapping, which every node must keep.
    SeparateRedis,
    LargeValues,
    /// The large values are in an atomic namespace.
    AtomicValues,
    /// Hashes, lists, sets and sorted sets grow and shrink.
    Collections,
    /// The collections are in an atomic namespace.
    AtomicCollections,
    /// The collections fill a quota.
    CollectionQuota,
    /// Each namespace has a client that sends only small commands.
    Bystanders,
    /// A namespace has a quota, with or without eviction.
    Quotas,
    /// A client pages through ranges of keys that others write.
    Ranges,
    /// The namespace of the ranges has key groups.
    KeyGroups,
    /// The namespace of the ranges is atomic.
    AtomicRanges,
    /// The default namespace is atomic.
    Atomic,
    /// The namespace with the quota is atomic.
    AtomicQuota,
    /// Clients run transactions on several keys of an atomic namespace.
    Ledger,
    /// The lists of the ledger are large enough to be stored in pages.
    Pages,
    /// The namespace of the ledger, or else that of the streams, becomes atomic during the first round.
    Conversion,
    /// Clients use blocking pops.
    Queue,
    /// The consumers use only `BLMOVE`, so no job may be lost.
    ReliableQueue,
    /// Clients share streams with consumer groups, which are also backed up and restored.
    Streams,
    /// Restores, imports and backups of an atomic namespace are interrupted and stalled.
    Restores,
    /// Scripts scan, count and flush an atomic database.
    Databases,
    /// A client deletes keys with every kind of context.
    Deletes,
    /// A client watches the keys that another one creates, and watches feed caches.
    Watches,
    /// The watched namespace is atomic.
    AtomicWatches,
    OwnershipChange,
    /// A second round of faults begins while the nodes remove the tombstones of the first.
    GarbageCollection,
    /// One or two faults of the first round last long enough for every node to notice them.
    Outage,
    /// A member is killed in the first round, and stays down until the ownership change has finished, or else until
    /// another member has replaced its disk.
    DeadMember,
    /// That member keeps running with a hung disk instead, and the catalog changes while it does.
    HungMember,
    /// All nodes stop, and start again in a random order with one empty disk.
    ColdStart,
    /// A node is down, paused or cut off for so long that the others collect garbage without it.
    Absence,
    /// Another member is killed just before the absent one returns.
    SecondFailure,
    /// Listeners close connections while an atomic namespace is unavailable.
    OutageDisconnects,
    /// The ownership change removes one of three nodes. No seed selects this, because some applications need three nodes.
    TooFewNodes,
}

/// Every feature, with the percentage of seeds that select it. Features that need much simulated time are rarer.
const FEATURES: [(Feature, u32); 72] = [
    (Feature::MoreNodes, 40),
    (Feature::Sites, 25),
    (Feature::LossyNetwork, 40),
    (Feature::LimitedBandwidth, 25),
    (Feature::StrictQuorums, 20),
    (Feature::LastWriteWins, 40),
    (Feature::StrongerLevel, 12),
    (Feature::WeakDurability, 20),
    (Feature::RedisStorage, 20),
    (Feature::ValueCache, 60),
    (Feature::TinyLogFiles, 35),
    (Feature::CpuBound, 25),
    (Feature::FewHints, 30),
    (Feature::RedisClients, 75),
    (Feature::NativeClients, 60),
    (Feature::Expiry, 60),
    (Feature::Transactions, 50),
    (Feature::Scripts, 50),
    (Feature::Carts, 30),
    (Feature::Updates, 25),
    (Feature::Counters, 20),
    (Feature::Locks, 25),
    (Feature::Leases, 20),
    (Feature::AtomicLeases, 35),
    (Feature::Lifetimes, 30),
    (Feature::AtomicLifetimes, 40),
    (Feature::SeveralWrongClocks, 30),
    (Feature::Logins, 25),
    (Feature::PubSub, 20),
    (Feature::StrictSubscribers, 50),
    (Feature::Announcements, 15),
    (Feature::KeyspaceEvents, 60),
    (Feature::Sentinel, 15),
    (Feature::Backups, 25),
    (Feature::Namespaces, 15),
    (Feature::Users, 15),
    (Feature::Renames, 15),
    (Feature::OrderedWrites, 25),
    (Feature::Multiplexing, 25),
    (Feature::SeparateRedis, 50),
    (Feature::LargeValues, 20),
    (Feature::AtomicValues, 50),
    (Feature::Collections, 25),
    (Feature::AtomicCollections, 75),
    (Feature::CollectionQuota, 30),
    (Feature::Bystanders, 80),
    (Feature::Quotas, 20),
    (Feature::Ranges, 25),
    (Feature::KeyGroups, 75),
    (Feature::AtomicRanges, 40),
    (Feature::Atomic, 20),
    (Feature::AtomicQuota, 30),
    (Feature::Ledger, 30),
    (Feature::Pages, 50),
    (Feature::Conversion, 25),
    (Feature::Queue, 20),
    (Feature::ReliableQueue, 35),
    (Feature::Streams, 20),
    (Feature::Restores, 12),
    (Feature::Databases, 12),
    (Feature::Deletes, 15),
    (Feature::Watches, 20),
    (Feature::AtomicWatches, 65),
    (Feature::OwnershipChange, 25),
    (Feature::GarbageCollection, 8),
    (Feature::Outage, 45),
    (Feature::DeadMember, 15),
    (Feature::HungMember, 40),
    (Feature::ColdStart, 8),
    (Feature::Absence, 4),
    (Feature::SecondFailure, 50),
    (Feature::OutageDisconnects, 25),
];

/// Every knob, with the divisors from which a seed chooses.
const KNOBS: [(Knob, &[u32]); 8] = [
    (Knob::PageSize, &[4, 16]),
    (Knob::ValueMembers, &[256]),
    (Knob::SequencerCache, &[256, 4_096]),
    (Knob::RegisterSize, &[8, 64]),
    (Knob::TransactionSize, &[256, 512]),
    (Knob::ListingSize, &[256, 4_096]),
    (Knob::LeaseTime, &[20, 120]),
    (Knob::BulkThreshold, &[16, 128]),
];
/// The percentage of seeds that shrink a knob.
const KNOB_PERCENT: u32 = 35;
/// The percentage of seeds that have hung disks in addition to their other faults.
const HUNG_DISK_PERCENT: u32 = 15;
/// The percentages of seeds with Redis storage that have failovers and evictions in addition to their other faults.
const SERVER_FAULTS: [(Fault, u32); 2] = [(Fault::FailOverServer, 40), (Fault::EvictRecords, 30)];

/// The users file of the listeners with [`Feature::Users`]. The other applications do not authenticate.
const USERS_FILE: &str = "default nopass *:*+script\napp nopass *:*";

/// The namespaces of the applications that do not use the default namespace.
pub(super) const CARTS: &str = "carts";
pub(super) const LOGINS: &str = "logins";
pub(super) const LEASES: &str = "leases";
pub(super) const LIFETIMES: &str = "lifetimes";
pub(super) const ARCHIVE: &str = "archive";
/// An empty namespace into which the backup of the archive is restored.
pub(super) const COPY: &str = "copy";
/// A namespace with siblings, for locks, publishers, renames and updates.
pub(super) const SHARED: &str = "shared";
pub(super) const VALUES: &str = "values";
pub(super) const COLLECTIONS: &str = "collections";
pub(super) const LEDGER: &str = "ledger";
pub(super) const QUEUE: &str = "queue";
pub(super) const MULTIPLEXED: &str = "multiplexed";
pub(super) const STREAMS: &str = "streams";
pub(super) const ANNOUNCED: &str = "announced";
pub(super) const RESTORED: &str = "restored";
pub(super) const WATCHED: &str = "watched";
/// The namespace of database 1.
pub(super) const DATABASE: &str = "database";

pub(super) fn namespace(name: &str) -> Namespace {
    Namespace::new(name).unwrap()
}

/// A seed, with the part of its features, knobs and faults that a run uses.
///
/// Each setting is drawn from its own random stream. Leaving out a feature or a fault therefore changes no other choice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) features: BTreeSet<Feature>,
    /// The knobs that the run shrinks, with their divisors.
    pub(super) knobs: BTreeMap<Knob, u32>,
    pub(super) faults: BTreeSet<Fault>,
    /// The faults that the seed selects. A reduced plan skips the turns of those that it leaves out.
    pub(super) fault_kinds: Vec<Fault>,
    /// The number of nodes with [`Feature::MoreNodes`], without and with [`Feature::Sites`].
    more_nodes: [usize; 2],
    /// The site size of a cluster of at least five nodes.
    large_site_size: usize,
}

impl Plan {
    /// Returns the plan with everything that the seed selects, and with the features and knobs that `SIM_WITH` lists.
    pub(super) fn new(seed: u64) -> Self {
        let forced = std::env::var("SIM_WITH").unwrap_or_default();
        let selects = |choice: &dyn fmt::Debug, percent| {
            let name = format!("{choice:?}");
            forced.split(',').any(|other| other == name) || rng(seed, &name).random_ratio(percent, 100)
        };
        let features = FEATURES.into_iter().filter(|(feature, percent)| selects(feature, *percent));
        let mut plan = Self {
            seed,
            features: features.map(|(feature, _)| feature).collect(),
            knobs: BTreeMap::new(),
            faults: BTreeSet::new(),
            fault_kinds: Vec::new(),
            more_nodes: [&[4, 5, 5, 6, 7][..], &[4, 5, 6]]
                .map(|choices| *choices.choose(&mut rng(seed, "nodes")).unwrap()),
            large_site_size: rng(seed, "site size").random_range(2..=3),
        };

        for (knob, divisors) in KNOBS {
            if selects(&knob, KNOB_PERCENT) {
                plan.knobs.insert(knob, *divisors.choose(&mut plan.rng(&format!("divisor of {knob:?}"))).unwrap());
            }
        }

        // With only a few kinds of fault, each kind occurs repeatedly and overlaps with each of the others.
        let mut rng = plan.rng("kinds of fault");
        let count = rng.random_range(1..=6);
        plan.faults.extend(Fault::ALL.sample(&mut rng, count));
        plan.faults.extend([Fault::Pause, Fault::Kill, Fault::ClockJump].into_iter().filter(|_| rng.random_bool(0.2)));
        if plan.has(Feature::Lifetimes) {
            plan.faults.insert(Fault::ClockJump);
        }
        if selects(&Fault::HungDisk, HUNG_DISK_PERCENT) {
            plan.faults.insert(Fault::HungDisk);
        }

        if plan.has(Feature::RedisStorage) {
            plan.faults = plan.faults.iter().map(|fault| fault.on_server()).collect();
            for (fault, percent) in SERVER_FAULTS {
                if selects(&fault, percent) {
                    plan.faults.insert(fault);
                }
            }
        }

        // At `local-quorum`, concurrent overwrites are ordered by the wall clock, so a wrong clock may lose one by design.
        let has_overwrites = plan.has(Feature::Carts) && plan.has(Feature::LastWriteWins) || plan.has(Feature::Logins);
        if plan.has(Feature::Sites) && has_overwrites {
            plan.faults.remove(&Fault::ClockJump);
        }
        plan.fault_kinds = plan.faults.iter().copied().collect();
        plan
    }

    /// Returns a plan in which `nodes` nodes with the default settings go through partitions, restarts and a wrong clock.
    pub(super) fn with_defaults(seed: u64, nodes: usize) -> Self {
        let mut plan = Self::new(seed).only(|_| false);
        plan.more_nodes = [nodes; 2];
        plan.features.extend([
            Feature::MoreNodes,
            Feature::ValueCache,
            Feature::RedisClients,
            Feature::NativeClients,
            Feature::Expiry,
            Feature::Locks,
            Feature::Lifetimes,
            Feature::Updates,
            Feature::OrderedWrites,
            Feature::SeparateRedis,
            Feature::Outage,
        ]);
        plan.faults.insert(Fault::Partition);
        plan.faults.extend([Fault::Isolate, Fault::Kill, Fault::ClockJump].choose(&mut plan.rng("second fault")));
        plan.fault_kinds = plan.faults.iter().copied().collect();
        plan
    }

    /// Returns a plan that has only these features and faults. The seed makes the remaining choices.
    pub(super) fn directed(seed: u64, features: &[Feature], faults: &[Fault]) -> Self {
        let mut plan = Self::new(seed).only(|_| false);
        plan.features.extend(features);
        plan.faults.extend(faults);
        plan.fault_kinds = faults.to_vec();
        plan
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    pub(super) fn collects_garbage(&self) -> bool {
        self.has(Feature::GarbageCollection) || self.has(Feature::Absence)
    }

    /// Checks whether the long absence is a partition, which the plan's faults need not include.
    pub(super) fn has_long_partition(&self) -> bool {
        self.has(Feature::Absence) && self.rng("long partition").random_bool(0.1)
    }

    pub(super) fn rng(&self, label: &str) -> StdRng {
        rng(self.seed, label)
    }

    /// Returns the names of the features, knobs and faults.
    pub(super) fn names(&self) -> Vec<String> {
        let features = self.features.iter().map(|feature| format!("{feature:?}"));
        let knobs = self.knobs.keys().map(|knob| format!("{knob:?}"));
        features.chain(knobs).chain(self.faults.iter().map(|fault| format!("{fault:?}"))).collect()
    }

    /// Returns the plan with only the features, knobs and faults whose names `keep` accepts.
    pub(super) fn only(&self, keep: impl Fn(&str) -> bool) -> Self {
        let mut plan = self.clone();
        plan.features.retain(|feature| keep(&format!("{feature:?}")));
        plan.knobs.retain(|knob, _| keep(&format!("{knob:?}")));
        plan.faults.retain(|fault| keep(&format!("{fault:?}")));
        plan
    }

    /// Returns the number of founding members.
    pub(super) fn nodes(&self) -> usize {
        if self.has(Feature::MoreNodes) { self.more_nodes[usize::from(self.has(Feature::Sites))] } else { 3 }
    }

    /// Returns the number of nodes in each site but the last.
    pub(super) fn site_size(&self) -> Option<usize> {
        self.has(Feature::Sites).then(|| match self.nodes() {
            3 => 1,
            4 => 2,
            _ => self.large_site_size,
        })
    }

    /// Returns the index of a node's site. Clients run in the first site.
    pub(super) fn site_of(&self, host: usize) -> usize {
        self.site_size().filter(|_| host <= 100).map_or(0, |size| (host - 1) / size)
    }

    /// Returns R and W of the default namespace.
    pub(super) fn level(&self) -> Consistency {
        match (self.has(Feature::StrongerLevel) && !self.has(Feature::Atomic), self.has(Feature::Sites)) {
            (false, _) => Consistency::Quorum,
            (true, false) => Consistency::All,
            (true, true) => Consistency::EACH_QUORUM,
        }
    }

    /// Returns the namespace that becomes atomic during the run. The conversion is an ownership change, of which the
    /// timeline can follow only one.
    pub(super) fn converted_namespace(&self) -> Option<&'static str> {
        if !self.has(Feature::Conversion) || self.has(Feature::OwnershipChange) {
            None
        } else if self.has(Feature::Ledger) {
            Some(LEDGER)
        } else {
            self.has(Feature::Streams).then_some(STREAMS)
        }
    }

    /// Returns the conditions of a healthy link within a site.
    pub(super) fn conditions(&self) -> Conditions {
        let mut rng = self.rng("network conditions");
        let latency = Duration::from_micros(rng.random_range(200..6_000));
        let jitter = latency.mul_f64(rng.random_range(0.0..2.0));
        let bandwidth =
            self.has(Feature::LimitedBandwidth).then(|| *[250e3, 2.5e6].choose(&mut self.rng("bandwidth")).unwrap());
        let clean = Conditions { latency, jitter, bandwidth, ..Conditions::default() };
        if !self.has(Feature::LossyNetwork) {
            return clean;
        }
        let [loss, duplication, reordering] = [0.06, 0.03, 0.02].map(|max| rng.random_range(0.0..max));
        Conditions { loss, duplication, reordering, ..clean }
    }

    /// Returns the latency that a link between two sites has in addition to that of [`Self::conditions`].
    pub(super) fn distance(&self) -> Duration {
        Duration::from_millis(self.rng("distance").random_range(0..20))
    }

    /// Returns the longest round trip between two nodes without a fault. On a link of limited bandwidth, it includes the queue.
    pub(super) fn round_trip(&self) -> Duration {
        let Conditions { latency, jitter, bandwidth, .. } = self.conditions();
        let distance = if self.has(Feature::Sites) { self.distance() } else { Duration::ZERO };
        let queue_time = if bandwidth.is_some() { QUEUE_TIME } else { Duration::ZERO };
        2 * (latency + jitter + distance) + queue_time
    }

    pub(super) fn redis_mapping(&self) -> RedisMapping {
        if self.has(Feature::SeparateRedis) { RedisMapping::Separate } else { RedisMapping::Shared }
    }

    pub(super) fn setup(&self) -> Setup {
        let weak = [Durability::Off, Durability::Interval(Duration::from_millis(100))];
        let weak = *weak.choose(&mut self.rng("durability")).unwrap();
        let cache_bytes = *[2_000, 1 << 20].choose(&mut self.rng("cache")).unwrap();
        let atomic = [
            self.has(Feature::Atomic).then(Namespace::default),
            (self.has(Feature::Ledger) && self.converted_namespace() != Some(LEDGER)).then(|| namespace(LEDGER)),
            (self.has(Feature::Streams) && self.converted_namespace() != Some(STREAMS)).then(|| namespace(STREAMS)),
            (self.has(Feature::LargeValues) && self.has(Feature::AtomicValues)).then(|| namespace(VALUES)),
            (self.has(Feature::Collections) && self.has(Feature::AtomicCollections)).then(|| namespace(COLLECTIONS)),
            (self.has(Feature::Lifetimes) && self.has(Feature::AtomicLifetimes)).then(|| namespace(LIFETIMES)),
            (self.has(Feature::Leases) && self.has(Feature::AtomicLeases)).then(|| namespace(LEASES)),
            self.has(Feature::Queue).then(|| namespace(QUEUE)),
            self.has(Feature::Multiplexing).then(|| namespace(MULTIPLEXED)),
            self.has(Feature::Announcements).then(|| namespace(ANNOUNCED)),
            self.has(Feature::Restores).then(|| namespace(RESTORED)),
            self.has(Feature::Databases).then(|| namespace(DATABASE)),
            (self.has(Feature::Watches) && self.has(Feature::AtomicWatches)).then(|| namespace(WATCHED)),
        ];
        Setup {
            atomic: atomic.into_iter().flatten().collect(),
            nodes: self.nodes(),
            site_size: self.site_size(),
            strict: self.has(Feature::StrictQuorums),
            level: Some(self.level()),
            last_write_wins: self.has(Feature::LastWriteWins),
            durability: Some(if self.has(Feature::WeakDurability) { weak } else { Durability::EveryBatch }),
            uses_server: self.has(Feature::RedisStorage),
            cache_bytes: if self.has(Feature::ValueCache) { cache_bytes } else { 0 },
            log_file_bytes: self.has(Feature::TinyLogFiles).then_some(12 * 1024),
            hints_max: self.has(Feature::FewHints).then(|| self.rng("hints").random_range(0..4)),
            reap_after: self.collects_garbage().then_some(limits::REAP_AFTER_MIN),
            out_of_date_after: self.has(Feature::Absence).then_some(limits::REAP_AFTER_MIN),
            namespaces: self.namespaces(),
            second_database: self.has(Feature::Databases).then(|| namespace(DATABASE)),
            survives_crash: true,
            needs_founding_token: true,
            limits_memory: !self.has(Feature::RedisStorage),
            waits_for_unreadable_disk: true,
            is_cpu_bound: self.has(Feature::CpuBound),
            redis_mapping: self.redis_mapping(),
            orders_writes: self.has(Feature::OrderedWrites),
            disconnects_at_gap: self.has(Feature::StrictSubscribers),
            disconnects_in_outage: self.has(Feature::OutageDisconnects),
            sentinel_name: self.has(Feature::Sentinel).then_some("swarm"),
            users_file: self.has(Feature::Users).then_some(USERS_FILE),
            ..Setup::default()
        }
    }

    /// Returns the namespaces that the cluster has from its start, except for the default namespace.
    pub(super) fn namespaces(&self) -> Vec<(Namespace, NamespacePolicy)> {
        let sloppy = !self.has(Feature::StrictQuorums);
        let at_level = |level| NamespacePolicy { r: level, w: level, sloppy, ..NamespacePolicy::default() };
        // A write at `local-quorum` survives the loss of a disk only if its site has at least two nodes.
        let is_first_site_redundant = self.site_size().is_some_and(|size| size > 1);
        let is_every_site_redundant = self.site_size().is_some_and(|size| size > 1 && self.nodes() % size != 1);
        let local_if = |condition| if condition { Consistency::LOCAL_QUORUM } else { Consistency::Quorum };
        let cart_levels = [
            local_if(is_every_site_redundant && !self.has(Feature::OwnershipChange)),
            if self.has(Feature::Sites) { Consistency::EACH_QUORUM } else { Consistency::Quorum },
        ];
        let carts = NamespacePolicy {
            sloppy: true,
            conflict: if self.has(Feature::LastWriteWins) {
                ConflictPolicy::LastWriteWins
            } else {
                ConflictPolicy::default()
            },
            ..at_level(cart_levels[usize::from(self.rng("cart level").random_bool(0.3))])
        };
        let namespaces = [
            (Some(Feature::Carts), CARTS, carts),
            (Some(Feature::Logins), LOGINS, at_level(local_if(is_first_site_redundant))),
            (Some(Feature::Backups), ARCHIVE, at_level(Consistency::Quorum)),
            (Some(Feature::Backups), COPY, at_level(Consistency::Quorum)),
            (Some(Feature::Ledger), LEDGER, at_level(Consistency::Quorum)),
            (Some(Feature::Leases), LEASES, at_level(Consistency::Quorum)),
            (Some(Feature::Lifetimes), LIFETIMES, at_level(Consistency::Quorum)),
            (Some(Feature::Queue), QUEUE, at_level(Consistency::Quorum)),
            (Some(Feature::Multiplexing), MULTIPLEXED, at_level(Consistency::Quorum)),
            (Some(Feature::Streams), STREAMS, at_level(Consistency::Quorum)),
            (Some(Feature::Announcements), ANNOUNCED, at_level(Consistency::Quorum)),
            (Some(Feature::Restores), RESTORED, at_level(Consistency::Quorum)),
            (Some(Feature::Databases), DATABASE, at_level(Consistency::Quorum)),
            (Some(Feature::LargeValues), VALUES, at_level(Consistency::Quorum)),
            (Some(Feature::Collections), COLLECTIONS, at_level(Consistency::Quorum)),
            (Some(Feature::Watches), WATCHED, at_level(Consistency::Quorum)),
            (None, SHARED, at_level(Consistency::Quorum)),
        ];
        let used = namespaces.into_iter().filter(|(user, ..)| user.is_none_or(|feature| self.has(feature)));
        used.map(|(_, name, policy)| (namespace(name), policy)).collect()
    }
}

/// Displays the command that replays the plan.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        std::env::var("SIM_WITH").map_or(Ok(()), |forced| write!(f, "SIM_WITH={forced} "))?;
        write!(
            f,
            "SIM_SEED={} SIM_ONLY={} cargo test --test sim swarm::seeds -- --nocapture",
            self.seed,
            self.names().join(",")
        )
    }
}
