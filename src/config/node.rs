//! The node configuration as plain, validated values, and the code that builds it from the merged settings.
//!
//! These types are independent of serialization, so a test or `dev` can build a [`NodeConfig`] directly.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use dynamomini_common::limits;
use dynamomini_model::finding_kind;
use dynamomini_model::rate_limits::RateLimits;
use dynamomini_model::types::{
    ClusterName, ConflictPolicy, Namespace, NamespacePolicy, NodeName, Partitions, Zone, parse_duration,
};
use dynamomini_placement::layout::{Placement, Role};
use dynamomini_transport::TlsFiles;

use crate::listener::RedisListener;
use crate::merge::{MergedSettings, SourcedValue};
use crate::problem::Source;
use crate::redis::RedisConfig;
use crate::settings::findings;
use crate::value::{HostPort, Value};
use crate::{Problem, listener, rate_limits, redis};

/// The complete configuration of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// The cluster that the node belongs to.
    pub cluster: ClusterName,
    /// The number of partitions when the cluster is founded.
    pub partitions: Partitions,
    pub name: NodeName,
    /// The node's failure zone, which also names its site.
    pub zone: Zone,
    /// Whether the operator has set the site, even if only to its default value.
    pub is_site_set: bool,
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
    /// The namespaces that are declared atomic.
    pub atomic_namespaces: BTreeSet<Namespace>,
    /// The Redis protocol listener, or `None` if it is disabled.
    pub redis: Option<RedisListener>,
    /// The namespaces of the first Redis databases. If it is empty, the cluster determines database 0.
    pub redis_databases: Vec<Namespace>,
    /// The rate limits for clients and namespaces.
    pub rate_limits: RateLimits,
    /// The maximum running time of a Lua script, unless the defaults apply.
    pub script_timeout: Option<Duration>,
    /// The maximum memory of a Lua script in bytes.
    pub script_memory: usize,
    /// The node's TLS files.
    pub tls: TlsFiles,
    /// The file of certificate revocation lists, if any.
    pub crl: Option<PathBuf>,
    /// Timeouts and other durations.
    pub timeouts: Timeouts,
    /// The number of QUIC streams per connection that requests share.
    pub lanes: u32,
    /// The maximum number of individual hints stored for each other node.
    pub hints_max: u64,
    /// The largest UDP payload that path MTU discovery tries, in bytes.
    pub mtu_max: u16,
    /// Whether packets are sent twice on links with random loss.
    pub duplicate_packets: bool,
    /// Gossip timing.
    pub gossip: GossipConfig,
    /// Logging options.
    pub log: LogConfig,
    /// The warnings of `doctor` that are accepted as known risks.
    pub accepted_findings: Vec<finding_kind::Kind>,
    /// The number of threads that serve the network. `None` means one per core.
    pub threads: Option<usize>,
    /// The QUIC addresses of other nodes, used to discover the cluster.
    pub seeds: Vec<HostPort>,
    /// Whether a new node requests its share of the data automatically, without operator approval.
    pub auto_join: bool,
    /// The file that a founding member needs to start a new cluster, if it needs one.
    pub founding_token: Option<PathBuf>,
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

/// The advertised addresses. An address is `None` if its listen port is 0, because the port is then known only after
/// binding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Advertise {
    /// The QUIC address.
    pub quic: Option<HostPort>,
    /// The gossip address.
    pub gossip: Option<HostPort>,
}

impl NodeConfig {
    /// Returns the directory of the embedded store.
    pub fn store_dir(&self) -> PathBuf {
        self.data_dir.join("store")
    }
}

/// The storage configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageConfig {
    /// The storage engine.
    pub engine: EngineConfig,
    /// The sync policy of the embedded engine, or the weakest one that a Redis server may have.
    pub durability: Durability,
    /// The durability of a Redis server that does not reveal its settings, according to the operator.
    pub server_durability: Option<Durability>,
    /// The size of the embedded engine's cache, in bytes.
    pub cache_bytes: usize,
    /// The configured memory limit of the process, in bytes.
    pub memory_limit: Option<u64>,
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

/// A policy for syncing to disk.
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
    /// The longest delay before a slow read is also sent to one more replica (hedging).
    pub hedge: Duration,
    /// The period of silence after which a connection is considered lost.
    pub idle: Duration,
    /// The keepalive interval on a quiet connection.
    pub keepalive: Duration,
    /// The minimum age at which tombstones and expired records are garbage collected. `None` keeps them forever.
    pub tombstone_gc_after: Option<Duration>,
    /// The absence after which garbage collection continues without a member. `None` waits for every member.
    pub out_of_date_after: Option<Duration>,
    /// The p99 request latency above which background work slows down.
    pub background_p99: Duration,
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

/// Logging options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    /// A level, or filters by module.
    pub level: String,
    /// JSON lines instead of text.
    pub json: bool,
    /// The latency above which a request is logged. `None` disables the slow request log.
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
    /// The member's failure zone, which also names its site.
    pub zone: Zone,
    /// The member's share of the data, relative to the weights of other nodes.
    pub weight: u32,
}

/// Builds the configuration. If a required value is missing, the result is `None` and `merged.problems` reports the
/// omission. The caller must check `merged.problems` even if the result is `Some`.
pub(crate) fn build(merged: &mut MergedSettings) -> Option<NodeConfig> {
    let mut members = members(merged);
    let own_name = merged.parsed::<NodeName>("node.name");
    if let Some(own_name) = &own_name {
        // If this node is not in the list of founding members, ignore the list and join through the seeds. This lets
        // founding and later nodes share one configuration.
        if merged.get("cluster.seeds").is_some() && members.iter().all(|(_, member)| member.name != *own_name) {
            members.clear();
        }
        adopt_from_members(merged, own_name, &members);
    }
    warn_if_few_partitions(merged, members.len());
    warn_if_few_members(merged, members.len());

    let timeouts = timeouts(merged);
    let gossip = gossip(merged);
    let namespaces = namespaces(merged);
    check_sites(merged, &members, &namespaces);
    let storage = storage(merged);
    let listen = listen(merged);
    let redis = listener::build(merged);
    let advertise = advertise(merged);
    let tls = tls(merged);

    let name = own_name?;
    let zone = zone_in_site(merged, "node")?;
    let weight = to_u32(merged.number("node.weight"));
    let seeds = match merged.get("cluster.seeds").map(|sourced| &sourced.value) {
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

    let threads = usize::try_from(merged.number("runtime.threads")).ok().filter(|threads| *threads > 0);
    Some(NodeConfig {
        cluster: merged.parsed("cluster.name")?,
        partitions: Partitions::new(merged.parsed("cluster.partitions")?).ok()?,
        name,
        zone,
        is_site_set: is_site_set(merged),
        weight,
        data_dir: merged.path("node.data_dir")?,
        listen: listen?,
        advertise,
        storage: storage?,
        atomic_namespaces: namespaces.keys().filter(|name| is_atomic(merged, name)).cloned().collect(),
        namespaces,
        redis,
        rate_limits: rate_limits::build(merged),
        redis_databases: listener::configured_databases(merged),
        script_timeout: merged.get("redis.script_timeout_ms").map(|_| millis(merged, "redis.script_timeout_ms")),
        script_memory: usize::try_from(merged.number("redis.script_memory_mib") << 20).ok()?,
        tls: tls?,
        crl: merged.path("tls.crl"),
        timeouts,
        lanes: to_u32(merged.number("net.lanes")),
        hints_max: merged.number("storage.hints_max"),
        mtu_max: u16::try_from(merged.number("net.mtu_max")).ok()?,
        duplicate_packets: merged.get("net.duplicate_packets").is_some_and(|found| found.value == Value::Bool(true)),
        gossip,
        log: LogConfig {
            level: merged.text("log.level")?.to_owned(),
            json: merged.text("log.format") == Some("json"),
            slow: Some(millis(merged, "log.slow_ms")).filter(|slow| !slow.is_zero()),
        },
        accepted_findings: merged.text("doctor.accepted").map(findings).transpose().ok()?.unwrap_or_default(),
        threads,
        seeds,
        auto_join: merged.text("cluster.join") != Some("approve"),
        founding_token: merged.path("cluster.founding_token"),
        members,
    })
}

/// Checks whether the operator has set the node's site, either directly or in the node's member entry.
fn is_site_set(merged: &MergedSettings) -> bool {
    match merged.source("node.site") {
        Source::Derived(member_key) => merged.source(&member_key) != Source::Default,
        source => source != Source::Default,
    }
}

/// Combines the `site` and `zone` settings of a table.
fn zone_in_site(merged: &mut MergedSettings, table: &str) -> Option<Zone> {
    let key = format!("{table}.zone");
    let zone = merged.parsed::<Zone>(&key)?.in_site(&merged.parsed(&format!("{table}.site"))?);
    if zone.is_err() {
        let message = format!("the site and zone names together exceed {} characters", limits::ZONE_NAME_MAX - 1);
        merged.report(&key, message, "shorten one of them");
    }
    zone.ok()
}

/// Reports founding members whose sites exceed a limit.
fn check_sites(
    merged: &mut MergedSettings,
    members: &[(usize, MemberConfig)],
    namespaces: &BTreeMap<Namespace, NamespacePolicy>,
) {
    let role = |(_, member): &(usize, MemberConfig)| {
        let MemberConfig { name, zone, weight, .. } = member.clone();
        (name.clone(), Role { quic: String::new(), zone, weight, seat: name })
    };
    let copies = namespaces.iter().map(|(name, policy)| (name.clone(), policy.n)).collect();
    let placement = Placement { roles: members.iter().map(role).collect(), copies, ..Placement::default() };
    if placement.sites().len() > 1
        && let Err(message) = placement.check_sites()
    {
        merged.report("members", message, "use fewer sites, or a lower n");
    }
}

/// Warns if there are too few partitions for the number of members. Until the partitions are split, every join moves
/// more data than necessary.
fn warn_if_few_partitions(merged: &mut MergedSettings, members: usize) {
    const KEY: &str = "cluster.partitions";
    let Some(partitions) = merged.parsed(KEY).and_then(|count| Partitions::new(count).ok()) else { return };
    if members > partitions.suits_nodes() {
        let count = partitions.count();
        let max_nodes = partitions.suits_nodes();
        let message = format!(
            "{count} partitions are recommended for up to {max_nodes} nodes, but there are {members}, so joins and \
             leaves will move more data than necessary"
        );
        let recommended = Partitions::for_nodes(members).count();
        let fix = format!(
            "use {recommended} for a new cluster of this size, or run `dynamomini cluster split` on an existing cluster"
        );
        merged.warnings.push(Problem::new(&merged.source(KEY), KEY, message, fix));
    }
}

/// Warns about a single-node cluster or a raised replication factor that exceeds the nodes, since neither is usually intended.
fn warn_if_few_members(merged: &mut MergedSettings, members: usize) {
    let replicas = merged.number("namespaces.default.n");
    let has_seeds = merged.get("cluster.seeds").is_some();
    let usual_max = members.max(limits::REPLICAS_DEFAULT.into());
    // A replication factor of 1 indicates that a single node is intended.
    if members == 0 && !has_seeds && replicas > 1 {
        let message = "neither [[members]] nor cluster.seeds is set, so this node forms a single-node cluster";
        let fix = "set a seed, or list the members, even if this node is the only one";
        merged.warnings.push(Problem::new(&Source::Default, "cluster.seeds", message, fix));
    } else if members > 0 && !has_seeds && usize::try_from(replicas).is_ok_and(|replicas| replicas > usual_max) {
        const KEY: &str = "namespaces.default.n";
        let message = format!("the replication factor is {replicas}, but the member count is {members}");
        let fix = "lower it or add nodes; until then, each key has one replica on every node";
        merged.warnings.push(Problem::new(&merged.source(KEY), KEY, message, fix));
    }
}

/// Converts to `u32`. The bounds in the settings table keep these numbers far below `u32::MAX`.
fn to_u32(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

fn millis(merged: &MergedSettings, key: &str) -> Duration {
    Duration::from_millis(merged.number(key))
}

/// Returns the members with their indexes in the configuration, sorted by name. Duplicates are reported and skipped.
fn members(merged: &mut MergedSettings) -> Vec<(usize, MemberConfig)> {
    let mut members: Vec<(usize, MemberConfig)> = Vec::new();
    if merged.members.len() > limits::MEMBERS_MAX {
        let message = format!("lists {} members, more than {}", merged.members.len(), limits::MEMBERS_MAX);
        merged.report("members", message, "split the cluster");
        return members;
    }

    for index in 0..merged.members.len() {
        let key = |field: &str| format!("members[{index}].{field}");
        let (Some(name), Some(quic), Some(zone)) = (
            merged.parsed::<NodeName>(&key("name")),
            merged.parsed(&key("quic")),
            zone_in_site(merged, &format!("members[{index}]")),
        ) else {
            continue;
        };

        let weight = to_u32(merged.number(&key("weight")));
        let member = MemberConfig { name, quic, gossip: merged.parsed(&key("gossip")), zone, weight };
        let clash = members.iter().find_map(|(other, existing)| {
            let same_name = (existing.name == member.name).then_some(("name", member.name.to_string()));
            let same_quic = (existing.quic == member.quic).then_some(("quic", member.quic.to_string()));
            same_name.or(same_quic).map(|(field, value)| (*other, field, value))
        });

        match clash {
            Some((other, field, value)) => {
                let message = format!("duplicate value {value}: members[{other}].{field} has the same value");
                merged.report(&key(field), message, "every member needs a unique name and address");
            }
            None => members.push((index, member)),
        }
    }
    members.sort_by(|a, b| a.1.cmp(&b.1));
    members
}

/// Fills unset settings from this node's entry in the member list, and reports settings that contradict the entry. All
/// nodes must agree on each node's site, zone, weight and address, because they would otherwise compute different rings.
fn adopt_from_members(merged: &mut MergedSettings, own_name: &NodeName, members: &[(usize, MemberConfig)]) {
    if members.is_empty() {
        return;
    }

    let Some((index, _)) = members.iter().find(|(_, member)| member.name == *own_name) else {
        let names: Vec<&str> = members.iter().map(|(_, member)| member.name.as_str()).collect();
        let message = format!("{own_name} is not among the members ({})", names.join(", "));
        merged.report(
            "node.name",
            message,
            "add a [[members]] table for it, correct the name, or set cluster.seeds to join",
        );
        return;
    };

    for (field, key) in [
        ("site", "node.site"),
        ("zone", "node.zone"),
        ("weight", "node.weight"),
        ("quic", "advertise.quic"),
        ("gossip", "advertise.gossip"),
    ] {
        let member_key = format!("members[{index}].{field}");
        let Some(member_value) = merged.get(&member_key).cloned() else { continue };
        match merged.get(key).filter(|sourced| sourced.source != Source::Default) {
            Some(explicit) if explicit.value != member_value.value => {
                let message = format!("{} differs from {} in {member_key}", explicit.value, member_value.value);
                merged.report(key, message, "use the same value on every node, or remove this key");
            }
            Some(_) => {}
            None => {
                let source = Source::Derived(member_key);
                merged.values.insert(key.to_owned(), SourcedValue { value: member_value.value, source });
            }
        }
    }
    warn_if_port_differs(merged, *index);
}

/// Warns if the node listens on a different port than the port in its member entry, because other nodes then cannot
/// reach it. There is no warning if `advertise.quic` is set explicitly. A node behind a NAT needs that setting, and the
/// two ports may then differ.
fn warn_if_port_differs(merged: &mut MergedSettings, index: usize) {
    let key = format!("members[{index}].quic");
    let advertised_port = merged.parsed::<HostPort>(&key).map(|address| address.port());
    let listen_port = merged.parsed::<SocketAddr>("listen.quic").map(|address| address.port());
    let (Some(advertised_port), Some(listen_port)) = (advertised_port, listen_port) else { return };

    if advertised_port != listen_port
        && listen_port != 0
        && matches!(merged.source("advertise.quic"), Source::Derived(_))
    {
        let message = format!(
            "other nodes connect to this node on port {advertised_port}, but listen.quic uses port {listen_port}"
        );
        let fix = "use the same port, or set advertise.quic explicitly if a NAT translates the port";
        merged.warnings.push(Problem::new(&merged.source(&key), &key, message, fix));
    }
}

fn listen(merged: &mut MergedSettings) -> Option<Listen> {
    let listen = Listen {
        quic: merged.parsed("listen.quic")?,
        gossip: merged.parsed("listen.gossip")?,
        admin: merged.parsed("listen.admin")?,
    };

    let overlap = listen.quic.port() == listen.gossip.port()
        && listen.quic.port() != 0
        && (listen.quic.ip() == listen.gossip.ip()
            || listen.quic.ip().is_unspecified()
            || listen.gossip.ip().is_unspecified());
    if overlap {
        let message = format!("{} uses the same UDP port as listen.quic", listen.gossip);
        merged.report("listen.gossip", message, "choose a different port for gossip");
    }
    Some(listen)
}

fn advertise(merged: &mut MergedSettings) -> Advertise {
    let [quic, gossip] = ["quic", "gossip"].map(|name| {
        let key = format!("advertise.{name}");
        let listen_key = format!("listen.{name}");
        if let Some(given) = merged.parsed::<HostPort>(&key) {
            return Some(given);
        }

        let listen: SocketAddr = merged.parsed(&listen_key)?;
        if listen.port() == 0 || merged.rejected.contains(&listen_key) {
            return None;
        }

        if listen.ip().is_unspecified() {
            if name == "quic" {
                let message = format!(
                    "is missing, and {listen_key} {listen} is a wildcard address that other nodes cannot connect to"
                );
                let fix = "set it to this node's externally reachable host and port, or list this node in [[members]]";
                merged.report(&key, message, fix);
                return None;
            }

            // Gossip listens on a wildcard address, so reuse the host that is advertised for QUIC.
            let quic = merged.parsed::<HostPort>("advertise.quic")?;
            let value = quic.with_port(listen.port());
            let sourced = SourcedValue {
                value: Value::Text(value.to_string()),
                source: Source::Derived("advertise.quic".to_owned()),
            };
            merged.values.insert(key, sourced);
            return Some(value);
        }

        let value = HostPort::from(listen);
        let sourced = SourcedValue { value: Value::Text(value.to_string()), source: Source::Derived(listen_key) };
        merged.values.insert(key, sourced);
        Some(value)
    });
    Advertise { quic, gossip }
}

fn storage(merged: &mut MergedSettings) -> Option<StorageConfig> {
    let redis = redis::build(merged);
    let engine = match merged.text("storage.engine")? {
        "redis" => EngineConfig::Redis(Box::new(redis?)),
        "memory" => EngineConfig::Memory,
        _ => EngineConfig::Embedded,
    };

    let parse_durability = |text: &str| match text {
        "off" => Durability::Off,
        "interval" => Durability::Interval(millis(merged, "storage.interval_ms")),
        _ => Durability::EveryBatch,
    };
    let durability = parse_durability(merged.text("storage.durability")?);
    let server_durability = merged.text("storage.redis.server_durability").map(parse_durability);
    let cache_bytes = usize::try_from(merged.number("storage.cache_mib")).ok()?.checked_mul(1 << 20);
    let memory_limit = Some(merged.number("storage.memory_limit_mib") << 20).filter(|bytes| *bytes > 0);
    Some(StorageConfig { engine, durability, server_durability, cache_bytes: cache_bytes?, memory_limit })
}

fn is_atomic(merged: &MergedSettings, namespace: &Namespace) -> bool {
    merged.get(&format!("namespaces.{namespace}.atomic")).is_some_and(|sourced| sourced.value == Value::Bool(true))
}

fn namespaces(merged: &mut MergedSettings) -> BTreeMap<Namespace, NamespacePolicy> {
    let mut policies = BTreeMap::new();
    if merged.namespaces.len() > limits::NAMESPACES_MAX {
        let message = format!("lists {} namespaces, more than {}", merged.namespaces.len(), limits::NAMESPACES_MAX);
        merged.report("namespaces", message, "merge some namespaces and distinguish them by key prefix");
        return policies;
    }

    for text in merged.namespaces.clone() {
        let Ok(name) = Namespace::new(&text) else { continue };
        let key = |field: &str| format!("namespaces.{text}.{field}");
        let (Some(r), Some(w)) = (consistency(merged, &key("r")), consistency(merged, &key("w"))) else { continue };
        let ttl = merged.text(&key("ttl")).and_then(|text| parse_duration(text).ok());

        let policy = NamespacePolicy {
            n: u8::try_from(merged.number(&key("n"))).unwrap_or(u8::MAX),
            r,
            w,
            conflict: merged.parsed::<ConflictPolicy>(&key("conflict")).unwrap_or_default(),
            ttl,
            sloppy: merged.get(&key("sloppy")).is_none_or(|sourced| sourced.value == Value::Bool(true)),
        };

        let mut report = |field: &str, level: dynamomini_model::types::Consistency| {
            let is_explicit = !matches!(merged.source(&key(field)), Source::Derived(_))
                || !matches!(merged.source(&key("n")), Source::Derived(_));
            if level.needed(policy.n).is_err() && is_explicit {
                let message = format!("{level} exceeds N = {} of this namespace", policy.n);
                merged.report(&key(field), message, format!("use 1 to {}, one, quorum or all, or raise n", policy.n));
            }
        };

        report("r", r);
        report("w", w);
        if policy.ttl.is_some_and(|ttl| ttl.is_zero()) {
            merged.report(
                &key("ttl"),
                "a TTL of 0 would expire every key immediately",
                "use \"never\", or a longer duration",
            );
        }
        policies.insert(name, policy);
    }
    policies
}

fn consistency(merged: &MergedSettings, key: &str) -> Option<dynamomini_model::types::Consistency> {
    merged.parsed(key)
}

/// Returns the TLS file paths, or `None` if one of them is not set. Any missing path was already reported when the
/// settings were merged.
pub(crate) fn tls(merged: &MergedSettings) -> Option<TlsFiles> {
    Some(TlsFiles { ca: merged.path("tls.ca")?, cert: merged.path("tls.cert")?, key: merged.path("tls.key")? })
}

fn timeouts(merged: &mut MergedSettings) -> Timeouts {
    let timeouts = Timeouts {
        request: millis(merged, "timeouts.request_ms"),
        replica: millis(merged, "timeouts.replica_ms"),
        hedge: millis(merged, "timeouts.hedge_ms"),
        idle: millis(merged, "timeouts.idle_ms"),
        keepalive: millis(merged, "timeouts.keepalive_ms"),
        background_p99: millis(merged, "timeouts.background_p99_ms"),
        tombstone_gc_after: Some(millis(merged, "storage.reap_after_ms")).filter(|after| !after.is_zero()),
        out_of_date_after: Some(millis(merged, "storage.out_of_date_after_ms")).filter(|after| !after.is_zero()),
        shutdown: millis(merged, "timeouts.shutdown_ms"),
    };

    if let Some(after) = timeouts.tombstone_gc_after.filter(|after| *after < limits::REAP_AFTER_MIN) {
        let minimum = limits::REAP_AFTER_MIN.as_millis();
        let key = "storage.reap_after_ms";
        let message = format!(
            "{key} = {} is below the minimum of {minimum}, which lets all in-flight requests finish first",
            after.as_millis()
        );
        merged.report(key, message, format!("use at least {minimum}, or 0 to keep tombstones forever"));
    }

    if let Some(after) = timeouts.out_of_date_after.filter(|after| *after < limits::REAP_AFTER_MIN) {
        let minimum = limits::REAP_AFTER_MIN.as_millis();
        let key = "storage.out_of_date_after_ms";
        let message = format!("{key} = {} is below the minimum of {minimum}", after.as_millis());
        merged.report(key, message, format!("use at least {minimum}, or 0 to always wait for every member"));
    }

    check_at_most(merged, "timeouts.replica_ms", "timeouts.request_ms", 1);
    check_at_most(merged, "timeouts.hedge_ms", "timeouts.replica_ms", 1);
    check_at_most(merged, "timeouts.keepalive_ms", "timeouts.idle_ms", 2);
    timeouts
}

/// Reports a problem if the duration `shorter` exceeds `longer` divided by `divisor`.
fn check_at_most(merged: &mut MergedSettings, shorter: &str, longer: &str, divisor: u64) {
    let (given, bound) = (merged.number(shorter), merged.number(longer) / divisor);
    // Attribute the problem to a setting that the user actually set.
    let key = if merged.source(shorter) == Source::Default { longer } else { shorter };
    if given > bound {
        let half = if divisor == 2 { "half of " } else { "" };
        let message = format!("{shorter} = {given} is more than {half}{longer} = {}", merged.number(longer));
        merged.report(key, message, format!("lower {shorter} or raise {longer}"));
    }
}

fn gossip(merged: &mut MergedSettings) -> GossipConfig {
    let number = |merged: &MergedSettings, key: &str| merged.get(key).map(|_| merged.number(key));
    let duration = |merged: &MergedSettings, key: &str| number(merged, key).map(Duration::from_millis);
    for (shorter, longer) in
        [("gossip.probe_timeout_ms", "gossip.interval_ms"), ("gossip.suspicion_min_ms", "gossip.suspicion_max_ms")]
    {
        if merged.get(shorter).is_some() && merged.get(longer).is_some() {
            check_at_most(merged, shorter, longer, 1);
        }
    }

    GossipConfig {
        preset: match merged.text("gossip.preset") {
            Some("local") => Preset::Local,
            Some("wan") => Preset::Wan,
            _ => Preset::Lan,
        },
        interval: duration(merged, "gossip.interval_ms"),
        probe_timeout: duration(merged, "gossip.probe_timeout_ms"),
        indirect_probes: number(merged, "gossip.indirect_probes").map(to_u32),
        suspicion_min: duration(merged, "gossip.suspicion_min_ms"),
        suspicion_max: duration(merged, "gossip.suspicion_max_ms"),
        push_pull: duration(merged, "gossip.push_pull_ms"),
    }
}
