//! The settings table of a node.

use dynamomini_common::limits;
use dynamomini_model::finding_kind;
use dynamomini_model::rate_limits::Rates;
use dynamomini_model::types::{Invalid, Namespace, NodeName, RateLimit, Zone};
use dynamomini_transport::{Grants, Identity};

use crate::settings::DefaultValue::{Absent, Required, Value};
use crate::settings::{CLUSTER, ENV_PREFIX, Kind, SITE, Setting, SettingsTable, any_text, validate, validation_result};

/// The settings of a node.
pub static NODE: SettingsTable =
    SettingsTable { title: "node", settings: NODE_SETTINGS, members: MEMBER_SETTINGS, env_prefix: ENV_PREFIX };

const NODE_NAME: Kind = Kind::Text(validate::<NodeName, _>, "node name");
const WEIGHT: Kind = Kind::Integer(1, limits::WEIGHT_MAX as u64);

#[rustfmt::skip]
const NODE_SETTINGS: &[Setting] = &[
    Setting::new("cluster.name", CLUSTER, Required, "Name of the cluster, fixed when the cluster is created. Nodes and clients of other clusters are rejected."),
    Setting::new("cluster.seeds", Kind::HostPorts, Absent, "QUIC addresses of nodes through which to discover the cluster. A host name may resolve to several addresses. Seeds are retried indefinitely."),
    Setting::new("cluster.partitions", Kind::Number(partitions, "power of two, 16 to 65536"), Value("1024"), "Initial number of partitions (ranges of key hashes). The default suits up to 40 nodes, and 4096 about 100. Do not change this setting later, even after `cluster split`. A node without a [[members]] list learns the number from its seeds."),
    Setting::new("cluster.join", Kind::Choice(&["auto", "approve"]), Value("auto"), "Whether a new node takes over its share of the data automatically, or waits for `dynamomini cluster join`."),
    Setting::new("cluster.founding_token", Kind::Path, Absent, "File without which a founding member with an empty store does not start a new cluster. The first start moves it to founding.token in node.data_dir."),
    Setting::new("node.name", NODE_NAME, Required, "Name of the node: a DNS label that is unique in the cluster and matches the node's certificate."),
    Setting::new("node.site", SITE, Value("default"), "Site, such as a data center, in which the node joins. The node's [[members]] entry overrides the default."),
    Setting::new("node.zone", ZONE_IN_SITE, Value("default"), "Failure zone, such as a rack. The node's [[members]] entry overrides the default."),
    Setting::new("node.weight", WEIGHT, Value("100"), "The node's share of the data, relative to other nodes. Its [[members]] entry overrides the default."),
    Setting::new("node.data_dir", Kind::Path, Value("data"), "Directory for all of the node's state. The node creates it if necessary."),
    Setting::new("listen.quic", Kind::Listen, Value("0.0.0.0:7400"), "UDP address for nodes and clients (QUIC)."),
    Setting::new("listen.gossip", Kind::Listen, Value("0.0.0.0:7401"), "UDP address for gossip."),
    Setting::new("listen.admin", Kind::Listen, Value("127.0.0.1:7402"), "TCP address of the HTTP listener for health checks and metrics. It has no authentication, so open it only to your monitoring hosts."),
    Setting::new("listen.redis", Kind::Listen, Absent, "TCP address for Redis clients. Addresses other than loopback use TLS, unless redis.plaintext is set. Disabled by default."),
    Setting::new("advertise.quic", Kind::HostPort, Absent, "Address at which other nodes and clients reach listen.quic. Defaults to the address in this node's [[members]] entry, or else to listen.quic."),
    Setting::new("advertise.gossip", Kind::HostPort, Absent, "Address at which other nodes reach listen.gossip. Defaults to the gossip address in this node's [[members]] entry, or else to listen.gossip. If listen.gossip is a wildcard address, the host is taken from advertise.quic."),
    Setting::new("advertise.redis", Kind::HostPort, Absent, "Address at which Redis Cluster clients reach listen.redis. The default takes its host from advertise.quic if listen.redis is a wildcard address, or if that host is a DNS name and listen.redis is not on loopback."),
    Setting::new("storage.engine", Kind::Choice(&["embedded", "redis", "memory"]), Value("embedded"), "Storage engine: files in data_dir, a Redis server dedicated to this node, or memory (for tests)."),
    Setting::new("storage.durability", Kind::Choice(&["off", "interval", "every-batch"]), Value("every-batch"), "The fsync policy. `off` leaves syncing to the operating system. `interval` syncs every storage.interval_ms. `every-batch` syncs each write before acknowledging it. With Redis storage, the node rejects a less durable server."),
    Setting::new("storage.interval_ms", Kind::Millis(1, 60_000), Value("100"), "Time between disk syncs of the embedded engine if storage.durability is set to `interval`. A power failure can lose the writes since the last sync."),
    Setting::new("storage.cache_mib", Kind::Mebibytes(1, 1 << 20), Value("256"), "Size of the value cache."),
    Setting::new("storage.memory_limit_mib", Kind::Mebibytes(0, 1 << 30), Value("0"), "Memory limit of the process, if lower than its cgroup limit and the physical memory. 0 sets no additional limit."),
    Setting::new("storage.reap_after_ms", Kind::Millis(0, 31_536_000_000), Value("600000"), "Minimum age at which tombstones and expired records are removed. 0 disables tombstone collection. Any other value must be at least 600000."),
    Setting::new("storage.out_of_date_after_ms", Kind::Millis(0, 31_536_000_000), Value("21600000"), "Time after which tombstone collection continues without a member that is down, or earlier if memory runs low. Writes that only that member has are then lost. A value of 0 on any other member prevents this. Any other value must be at least 600000."),
    Setting::new("storage.hints_max", Kind::Integer(0, limits::HINTS_PER_TARGET_MAX), Value("1000000"), "Maximum number of hints (missed writes) stored for each node that is down. Beyond it, whole partitions are marked for repair."),
    Setting::new("storage.redis.url", Kind::Secret, Value("redis://127.0.0.1:6379"), "URL of the Redis server dedicated to this node: redis://, rediss:// (TLS) or unix://."),
    Setting::new("storage.redis.username", Kind::Text(any_text, "text"), Absent, "Redis ACL user. Allow this user to run the @transaction commands, which make overwrites cheaper."),
    Setting::new("storage.redis.password", Kind::Secret, Absent, "Redis password. Prefer password_file or the environment variable."),
    Setting::new("storage.redis.password_file", Kind::Path, Absent, "File that contains the Redis password. Must be readable only by its owner."),
    Setting::new("storage.redis.database", Kind::Integer(0, 1_000_000), Absent, "Redis database number. Defaults to the number in the URL, or 0."),
    Setting::new("storage.redis.ca", Kind::Path, Absent, "CA certificate used to verify the Redis server (rediss:// only). Defaults to the public CAs."),
    Setting::new("storage.redis.cert", Kind::Path, Absent, "Client certificate presented to Redis (rediss:// only)."),
    Setting::new("storage.redis.key", Kind::Path, Absent, "Private key for storage.redis.cert. Must be readable only by its owner."),
    Setting::new("storage.redis.connect_timeout_ms", Kind::Millis(10, 60_000), Value("1000"), "Timeout for connecting to Redis."),
    Setting::new("storage.redis.response_timeout_ms", Kind::Millis(10, 60_000), Value("2000"), "Timeout for a response from Redis."),
    Setting::new("storage.redis.prefix", Kind::Text(any_text, "text"), Value("dm:"), "Prefix of all keys that the node stores in Redis."),
    Setting::new("storage.redis.server_durability", Kind::Choice(&["off", "interval", "every-batch"]), Absent, "Durability of a Redis server that does not permit CONFIG GET. Required for such a server, unless storage.durability is `off`."),
    Setting::new("namespaces.default.n", Kind::Integer(1, limits::REPLICAS_MAX as u64), Value("3"), "Initial number of replicas of each key in each site. Use `cluster copies` to change it later."),
    Setting::new("namespaces.default.r", Kind::Consistency, Value("quorum"), "Number of replicas that must respond to a read; at most N."),
    Setting::new("namespaces.default.w", Kind::Consistency, Value("quorum"), "Number of replicas that must store a write before it is acknowledged; at most N."),
    Setting::new("namespaces.default.conflict", Kind::Choice(&["siblings", "last-write-wins"]), Value("siblings"), "Whether concurrent writes to a key keep all values or only the latest."),
    Setting::new("namespaces.default.ttl", Kind::Span, Value("never"), "TTL of writes that do not specify one."),
    Setting::new("namespaces.default.sloppy", Kind::Bool, Value("true"), "Whether other nodes take the place of unreachable owners for a put that keeps siblings, and for a reader that merges them."),
    Setting::new("namespaces.default.atomic", Kind::Bool, Value("false"), "Whether commands, transactions and scripts are atomic across keys. Such a namespace ignores r, w, conflict and sloppy, and cannot become ordinary again."),
    Setting::new("redis.mode", Kind::Choice(&["mixed", "standalone", "cluster"]), Value("mixed"), "How the node appears to Redis clients: as a single server (`standalone`), as a Redis Cluster node with its own hash slots (`cluster`), or as both, with one master for all slots (`mixed`)."),
    Setting::new("redis.databases", Kind::Text(|text| validation_result(databases(text)), "namespaces, separated by commas"), Absent, "Namespaces that Redis clients select with SELECT 0, SELECT 1 and so on. An unlisted database N, up to 15, uses redis-dbN. In a cluster that was founded by 0.5.0 or earlier, or with an atomic default namespace, database 0 defaults to default."),
    Setting::new("redis.prefixes", Kind::Text(|text| validation_result(prefixes(text)), "PREFIX=NAMESPACE, separated by commas"), Absent, "Maps Redis key prefixes to namespaces, regardless of the selected database, as in cart:=carts."),
    Setting::new("redis.transactions", Kind::Choice(&["single-key", "per-key"]), Value("single-key"), "Handling of a MULTI transaction that uses several keys. `single-key` rejects the transaction. `per-key` splits it into one transaction for each key."),
    Setting::new("redis.users", Kind::Path, Absent, "File with Redis users of this node, in addition to those of `dynamomini user`, which take precedence."),
    Setting::new("redis.founding_password", Kind::Text(|text| text.parse::<dynamomini_placement::catalog::password::PasswordHash>().map(drop).map_err(|error| error.to_string()), "password hash"), Absent, "Hash of the first password of the Redis user `default`, as `init` writes it. The node adds that user with all grants, unless the cluster has ever had it."),
    Setting::new("redis.script_timeout_ms", Kind::Millis(1, dynamomini_common::limits::SCRIPT_TIMEOUT_MS_MAX), Absent, "Maximum running time of a Lua script. Defaults to 1000 in an ordinary namespace, and 30000 in an atomic one."),
    Setting::new("redis.script_memory_mib", Kind::Mebibytes(1, 1_024), Value("64"), "Maximum memory of a Lua script."),
    Setting::new("redis.tls", Kind::Bool, Value("false"), "Whether the Redis listener uses TLS even on a loopback address."),
    Setting::new("redis.tls_cert", Kind::Path, Absent, "Certificate chain (PEM) that the Redis listener presents instead of tls.cert. It may come from any CA, and implies redis.tls."),
    Setting::new("redis.tls_key", Kind::Path, Absent, "Private key for redis.tls_cert. Must be readable only by its owner."),
    Setting::new("redis.plaintext", Kind::Bool, Value("false"), "Whether the Redis listener uses unencrypted TCP on any address. Every client then needs a password."),
    Setting::new("redis.max_connections", Kind::Integer(1, 1_000_000), Value("10240"), "Maximum number of Redis connections to this node."),
    Setting::new("redis.idle_timeout_ms", Kind::Millis(0, 31_536_000_000), Value("0"), "Time after which an idle Redis connection is closed, unless it is blocked or subscribed. 0 means never."),
    Setting::new("redis.drain_ms", Kind::Millis(0, 600_000), Absent, "Time for which a node keeps serving after SIGTERM while it reports that it is not ready. Defaults to 3000, or 0 if listen.redis is a loopback address."),
    Setting::new("redis.pipelines", Kind::Choice(&["ordered-writes", "concurrent", "ordered"]), Absent, "Order of pipelined commands on different keys of an ordinary namespace. With `ordered-writes`, which is the default, only reads overlap. `concurrent` lets all commands overtake each other, and `ordered` runs one at a time."),
    Setting::new("redis.multi_key", Kind::Choice(&["reject", "per-key"]), Value("reject"), "Handling of a command such as MSET, RENAME or SUNIONSTORE on several keys of an ordinary namespace. `per-key` reads and writes each key separately, so the command is not atomic."),
    Setting::new("redis.missed_messages", Kind::Choice(&["disconnect-if-lost", "count", "disconnect"]), Value("disconnect-if-lost"), "When to disconnect subscribers that may have missed messages: if messages are known to be lost or a link stays broken, never (`count`), or after any failure of a node (`disconnect`)."),
    Setting::new("redis.outages", Kind::Choice(&["disconnect", "error"]), Value("disconnect"), "Whether to close the connection or reply with an error when an atomic namespace is unavailable. In `cluster` mode, the node always replies."),
    Setting::new("redis.sentinel_name", Kind::Text(sentinel_name, "name without spaces"), Absent, "Master name under which the node answers Sentinel clients, such as mymaster. Without it, the SENTINEL command is disabled."),
    Setting::new("rate_limits.client_requests", Kind::Text(|text| validation_result(client_requests(text)), "NAME=COUNT, separated by commas"), Absent, "Requests per second that this node accepts from each client, such as *=1000, shop=5000."),
    Setting::new("rate_limits.client_bytes", Kind::Text(|text| validation_result(client_bytes(text)), "NAME=SIZE, separated by commas"), Absent, "Bytes per second that this node exchanges with each client, such as *=10MiB, shop=unlimited."),
    Setting::new("rate_limits.namespace_requests", Kind::Text(|text| validation_result(namespace_requests(text)), "NAME=COUNT, separated by commas"), Absent, "Requests per second that this node accepts for each namespace, unless `namespace set` has set a limit."),
    Setting::new("rate_limits.namespace_bytes", Kind::Text(|text| validation_result(namespace_bytes(text)), "NAME=SIZE, separated by commas"), Absent, "Bytes per second that this node exchanges for each namespace, unless `namespace set` has set a limit."),
    Setting::new("tls.ca", Kind::Path, Required, "CA certificate (PEM) used to verify the certificates of other nodes and of clients."),
    Setting::new("tls.cert", Kind::Path, Required, "This node's certificate (PEM)."),
    Setting::new("tls.key", Kind::Path, Required, "Private key for tls.cert (PEM, unencrypted). Must be readable only by its owner."),
    Setting::new("tls.crl", Kind::Path, Absent, "Certificate revocation lists (PEM or DER) of the CAs in tls.ca."),
    Setting::new("timeouts.request_ms", Kind::Millis(10, 300_000), Value("5000"), "Timeout of a request that does not specify one."),
    Setting::new("timeouts.replica_ms", Kind::Millis(10, 300_000), Value("1500"), "Timeout of a request to one replica; at most request_ms."),
    Setting::new("timeouts.hedge_ms", Kind::Millis(1, 300_000), Value("50"), "Maximum wait for a slow replica before a read is also sent to another; at most replica_ms. The minimum wait is a fifth of this value."),
    Setting::new("timeouts.idle_ms", Kind::Millis(500, 600_000), Value("3000"), "Time after which a silent connection with requests in flight is considered lost. Other connections time out after 330 s."),
    Setting::new("timeouts.keepalive_ms", Kind::Millis(100, 300_000), Value("1000"), "Keepalive interval while requests are in flight; at most half of idle_ms. Idle connections send a keepalive every 100 s."),
    Setting::new("timeouts.background_p99_ms", Kind::Millis(1, 60_000), Value("50"), "Target p99 latency of puts and gets. Background work is throttled above it, or if it raises the p99 by more than 25% at over 50 requests per second. It still gets 5% of the time, or 50% to restore missing replicas."),
    Setting::new("timeouts.shutdown_ms", Kind::Millis(0, 600_000), Value("10000"), "Time allowed for in-flight work to finish at shutdown."),
    Setting::new("net.lanes", Kind::Integer(0, limits::LANES_MAX as u64), Value("0"), "Number of QUIC streams that carry a connection's requests. More streams tolerate packet loss better. 0 means one stream if the round trip is under 5 ms, and 16 otherwise."),
    Setting::new("net.mtu_max", Kind::Integer(1_200, 65_527), Value("1452"), "Largest UDP payload that path MTU discovery tries, in bytes. It also limits the clients and nodes that send to this node."),
    Setting::new("net.duplicate_packets", Kind::Bool, Value("true"), "Whether packets are sent twice on links with random loss, so that requests rarely wait for a retransmission. This costs up to 2 MiB/s per connection."),
    Setting::new("gossip.preset", Kind::Choice(&["local", "lan", "wan"]), Value("lan"), "Set of gossip timings: local (one machine), lan (one site) or wan (several continents). The other gossip settings override individual values of the preset."),
    Setting::new("gossip.interval_ms", Kind::Millis(50, 60_000), Absent, "Time between the probes (pings) that detect failed members. Presets: 500 local, 1000 lan, 3000 wan."),
    Setting::new("gossip.probe_timeout_ms", Kind::Millis(10, 60_000), Absent, "Time to wait for a member to answer a probe before asking other members to probe it. Presets: 200 local, 300 lan, 1000 wan."),
    Setting::new("gossip.indirect_probes", Kind::Integer(0, 16), Absent, "Number of other members that are asked to probe a member that did not answer. All presets: 3."),
    Setting::new("gossip.suspicion_min_ms", Kind::Millis(100, 600_000), Absent, "Time before a suspect member is declared down, if several members suspect it. Presets: 1000 local, 1800 lan, 5000 wan."),
    Setting::new("gossip.suspicion_max_ms", Kind::Millis(100, 600_000), Absent, "Time before a suspect member is declared down, if only one member suspects it. Presets: 5000 local, 8000 lan, 30000 wan."),
    Setting::new("gossip.push_pull_ms", Kind::Millis(100, 3_600_000), Absent, "Minimum time that this node waits before it starts another exchange of the full membership state. Presets: 1000 local and lan, 3000 wan."),
    Setting::new("doctor.accepted", Kind::Text(|text| validation_result(findings(text)), "findings, separated by commas"), Absent, "Warnings of `doctor` that are accepted risks, such as site_holds_majority. Critical findings cannot be accepted."),
    Setting::new("log.level", Kind::Text(log_level, "level or filters"), Value("info"), "error, warn, info, debug, trace, or filters such as info,dynamomini::net=debug."),
    Setting::new("log.slow_ms", Kind::Millis(0, 600_000), Value("500"), "Requests that take longer than this are logged with the duration of each stage. At most ten are logged per second. 0 disables the slow request log."),
    Setting::new("log.format", Kind::Choice(&["text", "json"]), Value("text"), "Format of the log lines written to standard error."),
    Setting::new("runtime.threads", Kind::Integer(0, 1_024), Value("0"), "Number of network threads; 0 means one per core. The node runs one write loop per four threads, rounded up, and at most eight loops."),
];

#[rustfmt::skip]
const MEMBER_SETTINGS: &[Setting] = &[
    Setting::new("name", NODE_NAME, Required, "The member's node.name."),
    Setting::new("quic", Kind::HostPort, Required, "The member's QUIC address."),
    Setting::new("gossip", Kind::HostPort, Absent, "The member's gossip address."),
    Setting::new("site", SITE, Value("default"), "The member's site."),
    Setting::new("zone", ZONE_IN_SITE, Value("default"), "The member's failure zone."),
    Setting::new("weight", WEIGHT, Value("100"), "The member's share of the data, relative to other nodes."),
];

const ZONE_IN_SITE: Kind = Kind::Text(zone_in_site, "zone name");

pub fn zone_in_site(text: &str) -> Result<(), String> {
    match text.parse::<Zone>().map_err(|invalid| invalid.to_string())? {
        zone if zone.names_site() => Err(format!("zone {text:?} contains '/': name the site in its own setting")),
        _ => Ok(()),
    }
}

fn partitions(text: &str) -> Result<(), String> {
    let count = text.parse::<u32>().map_err(|_| format!("{text:?} is not an integer"))?;
    validation_result(dynamomini_model::types::Partitions::new(count))
}

/// Parses a comma-separated list of namespace names.
///
/// # Errors
/// Fails if a name is invalid.
pub(crate) fn databases(text: &str) -> Result<Vec<Namespace>, Invalid> {
    text.split(',').map(|name| Namespace::new(name.trim())).collect()
}

/// Parses the value of `doctor.accepted`.
pub(crate) fn findings(text: &str) -> Result<Vec<finding_kind::Kind>, String> {
    let parse = |name: &str| {
        let kind = finding_kind::Kind::ALL.into_iter().find(|kind| kind.as_str() == name);
        kind.ok_or_else(|| format!("{name:?} is not a finding; `dynamomini doctor --json` shows their names"))
    };
    text.split(',').map(str::trim).map(parse).collect()
}

/// Validates a master name. Sentinel's events separate it from the addresses with a space.
pub fn sentinel_name(text: &str) -> Result<(), String> {
    let is_valid = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
    if is_valid {
        Ok(())
    } else {
        Err("the name must consist of printable ASCII characters other than space".to_owned())
    }
}

/// Parses a comma-separated list of mappings from key prefix to namespace, such as `cart:=carts`.
///
/// # Errors
/// Fails if a mapping is malformed or its namespace name is invalid.
pub(crate) fn prefixes(text: &str) -> Result<Vec<(String, Namespace)>, Invalid> {
    let pair = |pair: &str| {
        let invalid = || Invalid::new("prefix", pair, "PREFIX=NAMESPACE, separated by commas, such as cart:=carts");
        let (prefix, namespace) =
            pair.trim().rsplit_once('=').filter(|(prefix, _)| !prefix.is_empty()).ok_or_else(invalid)?;
        Ok((prefix.to_owned(), Namespace::new(namespace)?))
    };
    text.split(',').map(pair).collect()
}

pub(crate) fn client_requests(text: &str) -> Result<Rates, Invalid> {
    Rates::parse(text, check_client, RateLimit::parse_requests)
}

pub(crate) fn client_bytes(text: &str) -> Result<Rates, Invalid> {
    Rates::parse(text, check_client, RateLimit::parse_bytes)
}

pub(crate) fn namespace_requests(text: &str) -> Result<Rates, Invalid> {
    Rates::parse(text, check_namespace, RateLimit::parse_requests)
}

pub(crate) fn namespace_bytes(text: &str) -> Result<Rates, Invalid> {
    Rates::parse(text, check_namespace, RateLimit::parse_bytes)
}

fn check_client(name: &str) -> Result<(), Invalid> {
    Identity::client(name, Grants::default()).map(drop)
}

fn check_namespace(name: &str) -> Result<(), Invalid> {
    Namespace::new(name).map(drop)
}

/// Validates a log filter. Each comma-separated part without `=` must be a log level. Without this rule, `tracing`
/// would accept a misspelled level as the name of a module.
///
/// # Errors
/// Returns a message that lists the accepted formats.
pub fn log_level(text: &str) -> Result<(), String> {
    let allowed = "error, warn, info, debug, trace, or filters such as info,dynamomini::net=debug";
    let levels = ["off", "error", "warn", "info", "debug", "trace"];
    let is_well_formed = text.split(',').all(|part| part.contains('=') || levels.contains(&part));
    match tracing_subscriber::EnvFilter::builder().parse(text) {
        Ok(_) if is_well_formed => Ok(()),
        _ => Err(format!("log level {text:?} is not valid: {allowed}")),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::settings::{CLIENT, closest};

    #[test]
    fn parses_databases_and_prefixes() {
        assert_eq!(databases("default, carts").unwrap()[1].as_str(), "carts");
        let prefixes = prefixes("cart:=carts,a=b=c").unwrap();
        assert_eq!(prefixes[1], ("a=b".to_owned(), Namespace::new("c").unwrap()));
        assert!(super::prefixes("carts").is_err() && super::prefixes("=carts").is_err() && databases("A").is_err());
    }

    #[test]
    fn defaults_are_valid() {
        for setting in NODE.settings.iter().chain(NODE.members).chain(CLIENT.settings) {
            if let Value(text) = setting.default {
                assert!(crate::value::from_text(&setting.kind, text).is_ok(), "{}", setting.key);
            }
        }
    }

    #[test]
    fn environment_names_and_flags_are_unique() {
        let mut names = BTreeSet::new();
        for settings_table in [&NODE, &CLIENT] {
            let mut flags = BTreeSet::new();
            for setting in settings_table.settings {
                assert!(flags.insert(setting.flag()), "{}", setting.key);
                assert!(names.insert(settings_table.env_name(setting.key)), "{}", setting.key);
            }
        }
        assert!(names.contains("DYNAMOMINI_STORAGE_REDIS_URL"));
        assert!(names.contains("DYNAMOMINI_CLIENT_TLS_CA"));
    }

    #[test]
    fn finds_namespace_and_member_keys() {
        assert_eq!(NODE.find("namespaces.orders.n").map(|found| found.key), Some("namespaces.default.n"));
        assert_eq!(NODE.find("members[3].quic").map(|found| found.key), Some("quic"));
        assert!(NODE.find("namespaces.orders.m").is_none());
        assert!(CLIENT.find("members[0].quic").is_none());
    }

    #[test]
    fn closest_matches_only_plausible_typos() {
        assert_eq!(closest("storge.engine", ["storage.engine", "node.name"]), Some("storage.engine"));
        assert_eq!(closest("frobnicate", ["storage.engine", "node.name"]), None);
    }
}
