//! The generated files of a dev cluster: certificates (created once), configurations (rewritten at each start) and
//! `cluster.json`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use dynamomini_common::files::create_directory;
use dynamomini_common::limits;
use dynamomini_config::redis::RedisEndpoint;
use dynamomini_config::settings::NODE;
use dynamomini_config::value::Value;
use dynamomini_model::types::{ClusterName, NodeName};
use dynamomini_transport::TlsFiles;
use dynamomini_transport::certs::{Authority, Subject, authority};
use procfs_core::{FromRead, Meminfo};
use serde::{Deserialize, Serialize};
use toml::Table;

use crate::dev::directory::Spec;
use crate::dev::paths::{ClusterPaths, node_name};
use crate::dev::ports::{NodePorts, Ports};
use crate::dev::process::ProcessKind;
use crate::dev::{Storage, directory, settings};
use crate::provision::{ADMIN, CA_DAYS};
use crate::{Context, program, provision};

/// The name of every dev cluster. Two dev clusters still cannot connect to each other, because each has its own CA.
const CLUSTER: &str = "dev";

/// The maximum number of seeds in the configuration of each of the cluster's original nodes.
const SEEDS: usize = 3;

/// Returns defaults for nodes that share one machine. The user's settings override them.
///
/// - Large packets on loopback save much of the cost of sending.
/// - Short timeouts detect a killed node quickly, but still tolerate a busy machine.
/// - The cores are divided among the nodes, because additional threads would only compete for them.
/// - The caches of all nodes must fit into memory together.
fn shared_machine_defaults(nodes: u16) -> [(&'static str, u64); 5] {
    let nodes = u64::from(nodes.max(1));
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    [
        ("net.mtu_max", 16_384),
        ("timeouts.keepalive_ms", 500),
        ("timeouts.idle_ms", 2_000),
        ("runtime.threads", (cores / nodes).max(1)),
        ("storage.cache_mib", (available_mib() / CACHE_MEMORY_DIVISOR / nodes).clamp(CACHE_MIB.0, CACHE_MIB.1)),
    ]
}

/// Limits the total size of all caches to `1 / CACHE_MEMORY_DIVISOR` of the available memory. The minimum in
/// `CACHE_MIB` takes precedence over this limit.
const CACHE_MEMORY_DIVISOR: u64 = 4;
/// The minimum and maximum size of one node's cache.
const CACHE_MIB: (u64, u64) = (64, 512);

/// Returns the available memory, or 0 if the system does not report it.
fn available_mib() -> u64 {
    let available = Meminfo::from_file("/proc/meminfo").ok().and_then(|memory| memory.mem_available);
    available.unwrap_or(0) >> 20
}

/// Returns the TLS files of the administrator.
pub(super) fn admin(paths: &ClusterPaths) -> TlsFiles {
    provision::tls_files(&paths.certs(), ADMIN)
}

/// Returns the `redis-cli` command line for the first node.
pub(super) fn redis_cli(paths: &ClusterPaths, ports: &Ports, tls: bool) -> String {
    let plain = format!("redis-cli -p {}", ports.node(0).redis);
    if !tls {
        return plain;
    }
    let TlsFiles { ca, cert, key } = admin(paths);
    let [ca, cert, key] = [ca, cert, key].map(program::shell_quote);
    format!("{plain} --tls --cacert {ca} --cert {cert} --key {key}")
}

/// Creates the CA and any missing certificates.
pub(super) fn create_certificates(context: &Context, paths: &ClusterPaths, spec: &Spec) -> anyhow::Result<()> {
    let dir = paths.certs();
    if !dir.join(authority::CA_CERT).exists() {
        // A CA key without a certificate is left over from an interrupted start. It has signed nothing, so it is safe
        // to overwrite.
        Authority::create(&context.env, &CLUSTER.parse::<ClusterName>()?, CA_DAYS)?.save(&dir, true)?;
    }
    let authority = Authority::load(&dir)?;
    let mut subjects = vec![Subject::admin(ADMIN)?];
    for index in 0..spec.total() {
        subjects.push(Subject::node(node_name(index), &["127.0.0.1", "localhost"])?);
    }
    for subject in subjects {
        provision::issue(&context.env, &authority, &subject, &dir, CA_DAYS)?;
    }
    Ok(())
}

/// Writes the configurations of all nodes and of the client.
pub(super) fn write_configs(paths: &ClusterPaths, spec: &Spec, ports: &Ports) -> anyhow::Result<()> {
    (0..spec.total()).try_for_each(|index| write_node_config(paths, spec, ports, index))?;
    write_client_config(paths, spec, ports)
}

/// Writes the configuration of one node.
pub(super) fn write_node_config(paths: &ClusterPaths, spec: &Spec, ports: &Ports, index: u16) -> anyhow::Result<()> {
    let values = settings::values(&spec.settings)?;
    let name = node_name(index);
    create_directory(&paths.node(&name))?;
    let table = node_table(paths, spec, ports, index, &values);
    let header = "# Rewritten by `dynamomini dev` at each start. To change settings, pass them to `dev` after --.\n";
    directory::write_atomically(&paths.node_config(&name), &format!("{header}\n{}", toml::to_string(&table)?))
}

/// Writes the client configuration.
pub(super) fn write_client_config(paths: &ClusterPaths, spec: &Spec, ports: &Ports) -> anyhow::Result<()> {
    let nodes = (0..spec.total()).map(|index| loopback_address(ports.node(index).quic)).collect();
    directory::write_atomically(&paths.client_config(), &provision::client_config(CLUSTER, nodes, &admin(paths)))
}

fn node_table(paths: &ClusterPaths, spec: &Spec, ports: &Ports, index: u16, values: &BTreeMap<String, Value>) -> Table {
    let name = node_name(index);
    let NodePorts { quic, gossip, admin, redis } = ports.node(index);
    let mut table = Table::new();
    for (key, number) in shared_machine_defaults(spec.total()) {
        set(&mut table, key, integer(number));
    }
    // A development cluster is this small on purpose.
    if spec.nodes < dynamomini_common::limits::REPLICAS_DEFAULT.into() {
        set(&mut table, "doctor.accepted", dynamomini_doctor::Kind::ReplicasMissing.as_str().into());
    }
    set(&mut table, "gossip.preset", "local".into());
    if spec.atomic {
        set(&mut table, "namespaces.default.atomic", true.into());
        set(&mut table, "redis.mode", "standalone".into());
    }
    if spec.sharded {
        for (key, value) in provision::SHARDED {
            set(&mut table, &format!("redis.{key}"), value.into());
        }
    }
    for (key, value) in values {
        set(&mut table, key, to_toml(key, value));
    }
    // An added node has no member list in its configuration and finds the cluster only through its seeds. Any seed may
    // be down, so the node gets as many seeds as possible.
    let max_seeds = if spec.added(index).is_some() { limits::SEEDS_MAX } else { SEEDS };
    let seeds = (0..spec.total()).filter(|seed| *seed != index).take(max_seeds);
    let seeds: Vec<toml::Value> = seeds.map(|seed| loopback_address(ports.advertised(seed).quic).into()).collect();
    if !seeds.is_empty() {
        set(&mut table, "cluster.seeds", toml::Value::Array(seeds));
    }
    set(&mut table, "cluster.name", CLUSTER.into());
    set(&mut table, "node.name", name.as_str().into());
    set(&mut table, "node.data_dir", path_value(&paths.node_data(&name)));
    set(&mut table, "listen.quic", loopback_address(quic).into());
    set(&mut table, "listen.gossip", loopback_address(gossip).into());
    set(&mut table, "listen.admin", loopback_address(admin).into());
    set(&mut table, "listen.redis", loopback_address(redis).into());
    let advertised = ports.advertised(index);
    if advertised != ports.node(index) {
        set(&mut table, "advertise.quic", loopback_address(advertised.quic).into());
        set(&mut table, "advertise.gossip", loopback_address(advertised.gossip).into());
    }
    set(&mut table, "storage.engine", spec.storage.name().into());
    if spec.storage == Storage::Redis {
        set(&mut table, "storage.redis.url", RedisEndpoint::Unix(paths.redis_socket(&name)).to_string().into());
    }
    let tls = provision::tls_files(&paths.certs(), name.as_str());
    for (key, path) in [("tls.ca", &tls.ca), ("tls.cert", &tls.cert), ("tls.key", &tls.key)] {
        set(&mut table, key, path_value(path));
    }
    match spec.added(index) {
        None => drop(table.insert("members".to_owned(), members(spec, ports))),
        Some(added) => {
            let round_robin = || (spec.zones > 1).then(|| zone(spec, index));
            if let Some(zone) = added.zone.clone().or_else(round_robin) {
                set(&mut table, "node.zone", zone.into());
            }
            if let Some(weight) = added.weight {
                set(&mut table, "node.weight", integer(weight.into()));
            }
            if added.approve {
                set(&mut table, "cluster.join", "approve".into());
            }
        }
    }
    table
}

/// Returns a node's zone, assigned round-robin.
fn zone(spec: &Spec, index: u16) -> String {
    format!("z{}", index % spec.zones + 1)
}

fn members(spec: &Spec, ports: &Ports) -> toml::Value {
    let member = |index| {
        let NodePorts { quic, gossip, .. } = ports.advertised(index);
        let mut member = Table::new();
        member.insert("name".to_owned(), node_name(index).as_str().into());
        member.insert("quic".to_owned(), loopback_address(quic).into());
        member.insert("gossip".to_owned(), loopback_address(gossip).into());
        if spec.zones > 1 {
            member.insert("zone".to_owned(), zone(spec, index).into());
        }
        toml::Value::Table(member)
    };
    toml::Value::Array((0..spec.nodes).map(member).collect())
}

/// Sets a dotted key, creating intermediate tables.
fn set(table: &mut Table, key: &str, value: toml::Value) {
    match key.split_once('.') {
        None => drop(table.insert(key.to_owned(), value)),
        Some((first, rest)) => {
            let inner = table.entry(first).or_insert_with(|| toml::Value::Table(Table::new()));
            if let toml::Value::Table(inner) = inner {
                set(inner, rest, value);
            }
        }
    }
}

fn to_toml(key: &str, value: &Value) -> toml::Value {
    // `--set` values are stored as text, but the file format requires numeric settings to be integers.
    let is_number = NODE
        .settings
        .iter()
        .any(|setting| setting.key == key && matches!(setting.kind, dynamomini_config::settings::Kind::Number(..)));
    match value {
        Value::Text(text) if is_number => text.parse().map_or_else(|_| text.as_str().into(), integer),
        Value::Text(text) => text.as_str().into(),
        Value::Integer(number) => integer(*number),
        Value::Bool(flag) => (*flag).into(),
        Value::List(texts) => texts.clone().into(),
    }
}

/// Converts a number to a TOML integer. The valid range of every setting is far below `i64::MAX`, so nothing is lost.
fn integer(number: u64) -> toml::Value {
    toml::Value::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

fn path_value(path: &Path) -> toml::Value {
    path.display().to_string().into()
}

/// Returns the loopback address with this port.
pub(super) fn loopback_address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

/// One node in `cluster.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct NodeEntry {
    pub(super) id: NodeName,
    /// The process ID, while the process that `dev` started is running.
    pub(super) pid: Option<u32>,
    pub(super) quic: String,
    pub(super) gossip: String,
    pub(super) admin: String,
    #[serde(default)]
    pub(super) redis: String,
    pub(super) dir: PathBuf,
    pub(super) config: PathBuf,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) redis_pid: Option<u32>,
}

impl NodeEntry {
    /// Creates the entry for the node with this index, which is not running yet.
    pub(super) fn new(paths: &ClusterPaths, ports: &Ports, index: u16) -> Self {
        let name = node_name(index);
        let NodePorts { quic, gossip, admin, redis } = ports.node(index);
        Self {
            pid: None,
            quic: loopback_address(quic),
            gossip: loopback_address(gossip),
            admin: loopback_address(admin),
            redis: loopback_address(redis),
            dir: paths.node(&name),
            config: paths.node_config(&name),
            id: name,
            redis_pid: None,
        }
    }
}

/// The contents of `cluster.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ClusterFile {
    pub(super) nodes: Vec<NodeEntry>,
    pub(super) client_config: PathBuf,
}

impl ClusterFile {
    /// Clears the ID of a process that has exited, because the system may reuse it.
    pub(super) fn forget(&mut self, kind: ProcessKind, name: &NodeName) {
        for entry in self.nodes.iter_mut().filter(|entry| entry.id == *name) {
            match kind {
                ProcessKind::Node => entry.pid = None,
                ProcessKind::Redis => entry.redis_pid = None,
            }
        }
    }

    /// Rewrites `cluster.json` atomically.
    pub(super) fn write(&self, paths: &ClusterPaths) -> anyhow::Result<()> {
        directory::write_atomically(&paths.cluster_json(), &serde_json::to_string_pretty(self)?)
    }
}
