//! The node configuration as plain, validated values, and the code that builds it from the merged settings.
//!
//! These types are independent of serialization, so a test or `dev` can build a [`NodeConfig`] directly.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::common::limits;
use crate::config::listener::RedisListener;
use crate::config::problem::Source;
use crate::config::redis::RedisConfig;
use crate::config::settle::{Settled, Sourced};
use crate::config::value::{HostPort, Value};
use crate::config::{Problem, listener, redis};
use crate::model::types::{
    ClusterName, ConflictPolicy, Namespace, NamespacePolicy, NodeName, Partitions, Zone, parse_duration,
};
use crate::net::TlsFiles;

/// The complete configuration of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// The cluster that the node belongs to.
    pub cluster: ClusterName,
    /// The number of partitions when the cluster is founded.
    pub partitions: Partitions,
    pub name: NodeName,
    /// The node's failure zone. Replicas are distributed across zones.
    pub zone: Zone,
    /// The node's share of the data, relative to the weights of other nodes.
    pub weight: u32,
    /// The directory that holds the node's state.
    pub data_dir: PathBuf,
    /// The addresses to listen on.
    pub listen: Listen,
    /// The addresses advertised to other nodes and clients.
    pub advertise: Advertise,
    /// The storage engine and its options.
    pub storage: StorageConfig,
    /// The policy of each namespace. Always contains `default`.
    pub namespaces: BTreeMap<Namespace, NamespacePolicy>,
    /// The Redis protocol listener, or `None` if it is disabled.
    pub redis: Option<RedisListener>,
    /// The node's TLS files.
    pub tls: TlsFiles,
    /// Timeouts and other durations.
    pub timeouts: Timeouts,
    /// The number of QUIC streams per connection that requests share.
    pub lanes: u32,
    /// The maximum number of individual hints stored for each other node.
    pub hints_max: u64,
    /// The largest UDP payload that path MTU discovery tries, in bytes.
    pub mtu_max: u16,
    /// Gossip timing.
    pub gossip: GossipConfig,
    /// Logging options.
    pub log: LogConfig,
    /// The number of threads that serve the network. `None` means one per core.
    pub threads: Option<usize>,
    /// The QUIC addresses of other nodes, used to discover the cluster.
    pub seeds: Vec<HostPort>,
    /// Whether a new node requests its share of the data automatically, without operator approval.
    pub joins_by_itself: bool,
    /// The founding members of the cluster, including this node, sorted by name. Empty if the node learns the members
    /// from its seeds, or if it is a single node whose port is assigned by the operating system.
    pub members: Vec<MemberConfig>,
}

/// Addresses to listen on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listen {
    /// The UDP address for QUIC.
    pub quic: SocketAddr,
    /// The UDP address for gossip.
    pub gossip: SocketAddr,
    /// The TCP address of the admin HTTP listener.
    pub admin: SocketAddr,
}

/// The advertised addresses. An address is `None` if its listen port is 0, so that it is only known after binding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Advertise {
    /// The QUIC address.
    pub quic: Option<HostPort>,
    /// The gossip address.
    pub gossip: Option<HostPort>,
}

/// The storage configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageConfig {
    /// The storage engine.
    pub engine: EngineConfig,
    /// The sync policy of the embedded engine.
    pub durability: Durability,
    /// The size of the embedded engine's cache, in bytes.
    pub cache_bytes: usize,
}

/// The choice of storage engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineConfig {
    /// Files in the data directory.
    Embedded,
    /// A Redis server dedicated to this node.
    Redis(Box<RedisConfig>),
    /// Memory only, for tests.
    Memory,
}

/// The embedded engine's policy for syncing to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Leave flushing to the operating system.
    Off,
    /// Sync at this interval.
    Interval(Duration),
    /// Sync before each batch is acknowledged.
    EveryBatch,
}

/// A node's timeouts and related durations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timeouts {
    /// The timeout of a request that carries no deadline.
    pub request: Duration,
    /// The timeout of a request to one replica.
    pub replica: Duration,
    /// The longest delay before a read is hedged to one more replica.
    pub hedge: Duration,
    /// The period of silence after which a connection is considered lost.
    pub idle: Duration,
    /// The keepalive interval on a quiet connection.
    pub keepalive: Duration,
    /// The age at which tombstones and expired records may be dropped. `None` keeps them forever.
    pub reap_after: Option<Duration>,
    /// The p99 request latency above which background work slows down.
    pub background: Duration,
    /// The time allowed for in-flight work to finish at shutdown.
    pub shutdown: Duration,
}

/// Gossip timing: a preset and optional overrides.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipConfig {
    /// `local`, `lan` or `wan`.
    pub preset: Preset,
    /// The interval between probes.
    pub interval: Option<Duration>,
    /// The timeout of a direct probe.
    pub probe_timeout: Option<Duration>,
    /// The number of members asked to probe an unresponsive member.
    pub indirect_probes: Option<u32>,
    /// The suspicion timeout when several members suspect the same node.
    pub suspicion_min: Option<Duration>,
    /// The suspicion timeout when only one member suspects a node.
    pub suspicion_max: Option<Duration>,
    /// The minimum interval between full state exchanges.
    pub push_pull: Option<Duration>,
}

/// A gossip timing preset, chosen by the network distance between members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preset {
    /// On one machine.
    Local,
    /// At one site.
    Lan,
    /// On several continents.
    Wan,
}

/// What is logged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    /// A level, or filters by module.
    pub level: String,
    /// JSON lines instead of text.
    pub json: bool,
    /// Requests that take longer are logged; `None` logs none.
    pub slow: Option<Duration>,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberConfig {
    pub name: NodeName,
    /// The member's QUIC address.
    pub quic: HostPort,
    /// The member's gossip address.
    pub gossip: Option<HostPort>,
    /// The member's failure zone. Replicas are distributed across zones.
    pub zone: Zone,
    /// The member's share of the data, relative to the weights of other nodes.
    pub weight: u32,
}

/// Builds the configuration. Returns `None` if a required value is missing, which is recorded as a problem. The caller
/// must also check `settled.problems` before using the result.
pub(crate) fn build(settled: &mut Settled) -> Option<NodeConfig> {
    let members = members(settled);
    let own = settled.parsed::<NodeName>("node.name");
    if let Some(own) = &own {
        adopt_from_members(settled, own, &members);
    }
    warn_of_few_partitions(settled, members.len());
    warn_of_few_members(settled, members.len());

    let timeouts = timeouts(settled);
    let gossip = gossip(settled);
    let namespaces = namespaces(settled);
    let storage = storage(settled);
    let listen = listen(settled);
    let redis = listener::build(settled);
    let advertise = advertise(settled);
    let tls = tls(settled);

    let name = own?;
    let zone: Zone = settled.parsed("node.zone")?;
    let weight = narrow(settled.number("node.weight"));
    let seeds = match settled.get("cluster.seeds").map(|found| &found.value) {
        Some(Value::List(texts)) => texts.iter().filter_map(|text| text.parse().ok()).collect(),
        _ => Vec::new(),
    };

    let members = match (&advertise.quic, members.is_empty() && seeds.is_empty()) {
        (Some(quic), true) => {
            let gossip = advertise.gossip.clone();
            let zone = zone.clone();
            vec![MemberConfig { name: name.clone(), quic: quic.clone(), gossip, zone, weight }]
        }
        _ => members.into_iter().map(|(_, member)| member).collect(),
    };

    let threads = usize::try_from(settled.number("runtime.threads")).ok().filter(|threads| *threads > 0);
    Some(NodeConfig {
        cluster: settled.parsed("cluster.name")?,
        partitions: Partitions::new(settled.parsed("cluster.partitions")?).ok()?,
        name,
        zone,
        weight,
        data_dir: settled.path("node.data_dir")?,
        listen: listen?,
        advertise,
        storage: storage?,
        namespaces,
        redis,
        tls: tls?,
        timeouts,
        lanes: narrow(settled.number("net.lanes")),
        hints_max: settled.number("storage.hints_max"),
        mtu_max: u16::try_from(settled.number("net.mtu_max")).ok()?,
        gossip,
        log: LogConfig {
            level: settled.text("log.level")?.to_owned(),
            json: settled.text("log.format") == Some("json"),
            slow: Some(millis(settled, "log.slow_ms")).filter(|slow| !slow.is_zero()),
        },
        threads,
        seeds,
        joins_by_itself: settled.text("cluster.join") != Some("approve"),
        members,
    })
}

/// Warns if there are too few partitions for the members. Every join then moves extra data, until partitions are split.
fn warn_of_few_partitions(settled: &mut Settled, members: usize) {
    const KEY: &str = "cluster.partitions";
    let Some(partitions) = settled.parsed(KEY).and_then(|count| Partitions::new(count).ok()) else { return };
    if members > partitions.suits_nodes() {
        let count = partitions.count();
        let suits = partitions.suits_nodes();
        let what = format!(
            "{count} partitions suit up to {suits} nodes, and there are {members}: joins and leaves will move more data than they must"
        );
        let enough = Partitions::for_nodes(members).count();
        let fix = format!(
            "choose {enough} for a new cluster of this size; one that runs, and has fewer, is helped by `dynamomini cluster split`"
        );
        settled.warnings.push(Problem::new(&settled.source(KEY), KEY, what, fix));
    }
}

/// Warns about a single-node cluster or one with fewer nodes than replicas, since neither is usually intended.
fn warn_of_few_members(settled: &mut Settled, members: usize) {
    let copies = settled.number("namespaces.default.n");
    let learns = settled.get("cluster.seeds").is_some();
    // A replication factor of 1 indicates that a single node is intended.
    if members == 0 && !learns && copies > 1 {
        let what = "neither [[members]] nor cluster.seeds is given: this node is a cluster of its own";
        let fix = "list the members, or name a node of the cluster that it is to join; one that is to stay alone needs \
                   namespaces.default.n = 1";
        settled.warnings.push(Problem::new(&Source::Default, "cluster.seeds", what, fix));
    } else if members > 0 && !learns && usize::try_from(copies).is_ok_and(|copies| copies > members) {
        const KEY: &str = "namespaces.default.n";
        let what = format!("{copies} copies of each key are asked for, and the members are {members}");
        let fix = "lower it, or add nodes: until then writes that need more copies fail";
        settled.warnings.push(Problem::new(&settled.source(KEY), KEY, what, fix));
    }
}

/// Converts to `u32`. The bounds in the settings table keep these numbers far below `u32::MAX`.
fn narrow(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

fn millis(settled: &Settled, key: &str) -> Duration {
    Duration::from_millis(settled.number(key))
}

/// Returns the members with their indexes in the configuration, sorted by name. Duplicates are reported and skipped.
fn members(settled: &mut Settled) -> Vec<(usize, MemberConfig)> {
    let mut found: Vec<(usize, MemberConfig)> = Vec::new();
    if settled.members.len() > limits::MEMBERS_MAX {
        let what = format!("lists {} members, more than {}", settled.members.len(), limits::MEMBERS_MAX);
        settled.report("members", what, "split the cluster");
        return found;
    }

    for index in 0..settled.members.len() {
        let key = |field: &str| format!("members[{index}].{field}");
        let (Some(name), Some(quic), Some(zone)) =
            (settled.parsed::<NodeName>(&key("name")), settled.parsed(&key("quic")), settled.parsed(&key("zone")))
        else {
            continue;
        };

        let weight = narrow(settled.number(&key("weight")));
        let member = MemberConfig { name, quic, gossip: settled.parsed(&key("gossip")), zone, weight };
        let clash = found.iter().find_map(|(other, one)| {
            let same_name = (one.name == member.name).then_some(("name", member.name.to_string()));
            let same_quic = (one.quic == member.quic).then_some(("quic", member.quic.to_string()));
            same_name.or(same_quic).map(|(field, value)| (*other, field, value))
        });

        match clash {
            Some((other, field, value)) => {
                let what = format!("{value} is also the {field} of members[{other}]");
                settled.report(&key(field), what, "give every member a name and an address of its own");
            }
            None => found.push((index, member)),
        }
    }
    found.sort_by(|a, b| a.1.cmp(&b.1));
    found
}

/// Fills unset settings from this node's entry in the member list, and reports settings that contradict the entry. All
/// nodes must agree on a node's zone, weight and address, or they would compute different rings.
fn adopt_from_members(settled: &mut Settled, own: &NodeName, members: &[(usize, MemberConfig)]) {
    if members.is_empty() {
        return;
    }

    let Some((index, _)) = members.iter().find(|(_, member)| member.name == *own) else {
        let names: Vec<&str> = members.iter().map(|(_, member)| member.name.as_str()).collect();
        let what = format!("{own} is not among the members ({})", names.join(", "));
        settled.report("node.name", what, "add a [[members]] table for it, or correct the name");
        return;
    };

    for (field, key) in
        [("zone", "node.zone"), ("weight", "node.weight"), ("quic", "advertise.quic"), ("gossip", "advertise.gossip")]
    {
        let theirs = format!("members[{index}].{field}");
        let Some(told) = settled.get(&theirs).cloned() else { continue };
        match settled.get(key).filter(|found| found.source != Source::Default) {
            Some(mine) if mine.value != told.value => {
                let what = format!("{} differs from {} in {theirs}", mine.value, told.value);
                settled.report(key, what, "make them equal on every node, or leave this key out");
            }
            Some(_) => {}
            None => {
                let source = Source::Derived(theirs);
                settled.values.insert(key.to_owned(), Sourced { value: told.value, source });
            }
        }
    }
    warn_of_another_port(settled, *index);
}

/// Warns if the node listens on a different port than its member entry gives, which would make it unreachable. Setting
/// `advertise.quic` explicitly, as behind a NAT, suppresses the warning.
fn warn_of_another_port(settled: &mut Settled, index: usize) {
    let key = format!("members[{index}].quic");
    let told = settled.parsed::<HostPort>(&key).map(|told| told.port());
    let listens = settled.parsed::<SocketAddr>("listen.quic").map(|listens| listens.port());
    let (Some(told), Some(listens)) = (told, listens) else { return };

    if told != listens && listens != 0 && matches!(settled.source("advertise.quic"), Source::Derived(_)) {
        let what = format!("others look for this node at port {told}, and listen.quic is at port {listens}");
        let fix = "make them equal, or set advertise.quic, too, if something between translates the port";
        settled.warnings.push(Problem::new(&settled.source(&key), &key, what, fix));
    }
}

fn listen(settled: &mut Settled) -> Option<Listen> {
    let listen = Listen {
        quic: settled.parsed("listen.quic")?,
        gossip: settled.parsed("listen.gossip")?,
        admin: settled.parsed("listen.admin")?,
    };

    let overlap = listen.quic.port() == listen.gossip.port()
        && listen.quic.port() != 0
        && (listen.quic.ip() == listen.gossip.ip()
            || listen.quic.ip().is_unspecified()
            || listen.gossip.ip().is_unspecified());
    if overlap {
        let what = format!("{} is the UDP port of listen.quic, too", listen.gossip);
        settled.report("listen.gossip", what, "give gossip a port of its own");
    }
    Some(listen)
}

fn advertise(settled: &mut Settled) -> Advertise {
    let [quic, gossip] = ["quic", "gossip"].map(|name| {
        let key = format!("advertise.{name}");
        let listen_key = format!("listen.{name}");
        if let Some(given) = settled.parsed::<HostPort>(&key) {
            return Some(given);
        }

        let listen: SocketAddr = settled.parsed(&listen_key)?;
        if listen.port() == 0 || settled.refused.contains(&listen_key) {
            return None;
        }

        if listen.ip().is_unspecified() {
            if name == "quic" {
                let what = format!("is missing, and {listen_key} {listen} is not an address that others can reach");
                let fix = "set it to the host and port that others use, or list this node in [[members]]";
                settled.report(&key, what, fix);
                return None;
            }

            // Gossip listens on a wildcard address, so reuse the host that is advertised for QUIC.
            let quic = settled.parsed::<HostPort>("advertise.quic")?;
            let value = quic.with_port(listen.port());
            let sourced =
                Sourced { value: Value::Text(value.to_string()), source: Source::Derived("advertise.quic".to_owned()) };
            settled.values.insert(key, sourced);
            return Some(value);
        }

        let value = HostPort::from(listen);
        let sourced = Sourced { value: Value::Text(value.to_string()), source: Source::Derived(listen_key) };
        settled.values.insert(key, sourced);
        Some(value)
    });
    Advertise { quic, gossip }
}

fn storage(settled: &mut Settled) -> Option<StorageConfig> {
    let redis = redis::build(settled);
    let engine = match settled.text("storage.engine")? {
        "redis" => EngineConfig::Redis(Box::new(redis?)),
        "memory" => EngineConfig::Memory,
        _ => EngineConfig::Embedded,
    };

    let durability = match settled.text("storage.durability")? {
        "off" => Durability::Off,
        "interval" => Durability::Interval(millis(settled, "storage.interval_ms")),
        _ => Durability::EveryBatch,
    };
    let cache_bytes = usize::try_from(settled.number("storage.cache_mib")).ok()?.checked_mul(1 << 20);
    Some(StorageConfig { engine, durability, cache_bytes: cache_bytes? })
}

fn namespaces(settled: &mut Settled) -> BTreeMap<Namespace, NamespacePolicy> {
    let mut policies = BTreeMap::new();
    if settled.namespaces.len() > limits::NAMESPACES_MAX {
        let what = format!("lists {} namespaces, more than {}", settled.namespaces.len(), limits::NAMESPACES_MAX);
        settled.report("namespaces", what, "put some of them together under prefixes of their keys");
        return policies;
    }

    for text in settled.namespaces.clone() {
        let Ok(name) = Namespace::new(&text) else { continue };
        let key = |field: &str| format!("namespaces.{text}.{field}");
        let (Some(r), Some(w)) = (consistency(settled, &key("r")), consistency(settled, &key("w"))) else { continue };
        let ttl = settled.text(&key("ttl")).and_then(|text| parse_duration(text).ok());

        let policy = NamespacePolicy {
            n: u8::try_from(settled.number(&key("n"))).unwrap_or(u8::MAX),
            r,
            w,
            conflict: settled.parsed::<ConflictPolicy>(&key("conflict")).unwrap_or_default(),
            ttl,
            sloppy: settled.get(&key("sloppy")).is_none_or(|found| found.value == Value::Bool(true)),
        };

        let mut report = |field: &str, level: crate::model::types::Consistency| {
            let given_here = !matches!(settled.source(&key(field)), Source::Derived(_))
                || !matches!(settled.source(&key("n")), Source::Derived(_));
            if level.needed(policy.n).is_err() && given_here {
                let what = format!("{level} is above N = {} of this namespace", policy.n);
                settled.report(&key(field), what, format!("use 1 to {}, one, quorum or all, or raise n", policy.n));
            }
        };

        report("r", r);
        report("w", w);
        if policy.ttl.is_some_and(|ttl| ttl.is_zero()) {
            settled.report(&key("ttl"), "0 would expire every key at once", "use \"never\", or a longer span");
        }
        policies.insert(name, policy);
    }
    policies
}

fn consistency(settled: &Settled, key: &str) -> Option<crate::model::types::Consistency> {
    settled.parsed(key)
}

/// Returns the TLS file paths. A missing setting has already been reported.
pub(crate) fn tls(settled: &Settled) -> Option<TlsFiles> {
    Some(TlsFiles { ca: settled.path("tls.ca")?, cert: settled.path("tls.cert")?, key: settled.path("tls.key")? })
}

fn timeouts(settled: &mut Settled) -> Timeouts {
    let timeouts = Timeouts {
        request: millis(settled, "timeouts.request_ms"),
        replica: millis(settled, "timeouts.replica_ms"),
        hedge: millis(settled, "timeouts.hedge_ms"),
        idle: millis(settled, "timeouts.idle_ms"),
        keepalive: millis(settled, "timeouts.keepalive_ms"),
        background: millis(settled, "timeouts.background_p99_ms"),
        reap_after: Some(millis(settled, "storage.reap_after_ms")).filter(|after| !after.is_zero()),
        shutdown: millis(settled, "timeouts.shutdown_ms"),
    };

    if let Some(after) = timeouts.reap_after.filter(|after| *after < limits::REAP_AFTER_MIN) {
        let least = limits::REAP_AFTER_MIN.as_millis();
        let key = "storage.reap_after_ms";
        let what = format!("{key} = {} is less than {least}, by which every request has ended", after.as_millis());
        settled.report(key, what, format!("write at least {least}, or 0 to keep what is deleted"));
    }

    at_most(settled, "timeouts.replica_ms", "timeouts.request_ms", 1);
    at_most(settled, "timeouts.hedge_ms", "timeouts.replica_ms", 1);
    at_most(settled, "timeouts.keepalive_ms", "timeouts.idle_ms", 2);
    timeouts
}

/// Reports a problem if the duration `shorter` exceeds `longer` divided by `divisor`.
fn at_most(settled: &mut Settled, shorter: &str, longer: &str, divisor: u64) {
    let (given, bound) = (settled.number(shorter), settled.number(longer) / divisor);
    // Attribute the problem to a setting that the user actually set.
    let key = if settled.source(shorter) == Source::Default { longer } else { shorter };
    if given > bound {
        let half = if divisor == 2 { "half of " } else { "" };
        let what = format!("{shorter} = {given} is more than {half}{longer} = {}", settled.number(longer));
        settled.report(key, what, format!("lower {shorter} or raise {longer}"));
    }
}

fn gossip(settled: &mut Settled) -> GossipConfig {
    let number = |settled: &Settled, key: &str| settled.get(key).map(|_| settled.number(key));
    let span = |settled: &Settled, key: &str| number(settled, key).map(Duration::from_millis);
    for (shorter, longer) in
        [("gossip.probe_timeout_ms", "gossip.interval_ms"), ("gossip.suspicion_min_ms", "gossip.suspicion_max_ms")]
    {
        if settled.get(shorter).is_some() && settled.get(longer).is_some() {
            at_most(settled, shorter, longer, 1);
        }
    }

    GossipConfig {
        preset: match settled.text("gossip.preset") {
            Some("local") => Preset::Local,
            Some("wan") => Preset::Wan,
            _ => Preset::Lan,
        },
        interval: span(settled, "gossip.interval_ms"),
        probe_timeout: span(settled, "gossip.probe_timeout_ms"),
        indirect_probes: number(settled, "gossip.indirect_probes").map(narrow),
        suspicion_min: span(settled, "gossip.suspicion_min_ms"),
        suspicion_max: span(settled, "gossip.suspicion_max_ms"),
        push_pull: span(settled, "gossip.push_pull_ms"),
    }
}
