//! Combines the arguments with the existing cluster, and decides which nodes to create.

use std::net::{IpAddr, SocketAddr};

use dynamomini_common::limits::REPLICAS_DEFAULT;
use dynamomini_config::settings::{sentinel_name, zone_in_site};
use dynamomini_model::types::{ClusterName, Invalid, Namespace, NodeName, Site, Zone};
use dynamomini_placement::layout::{Placement, Role};
use serde::{Deserialize, Serialize};

use crate::init::host::Host;
use crate::{Usage, limits};

/// The default port for Redis clients.
const REDIS_PORT: u16 = 6379;
/// The default port with Redis storage. Installing Redis often starts a server on [`REDIS_PORT`].
const ALTERNATE_REDIS_PORT: u16 = 6380;
/// The default port of `listen.admin`.
const ADMIN_PORT: u16 = 7402;

/// The hosts and settings on the command line.
#[derive(Debug, clap::Args)]
pub(super) struct Options {
    /// The DNS names or IP addresses at which nodes and clients reach the hosts. Each host runs one node.
    #[arg(required = true, value_name = "HOST", value_delimiter = ',')]
    hosts: Vec<Host>,
    /// The name of the cluster. Defaults to dynamomini.
    #[arg(long)]
    name: Option<ClusterName>,
    /// Make the namespace `default` atomic, let it be Redis database 0, and announce a standalone server.
    #[arg(long)]
    atomic: bool,
    /// Spread the keys of Redis clients over all nodes: database 0 is the ordinary namespace `default`, pipelined commands
    /// may overtake each other, and commands on several keys are not atomic.
    #[arg(long, conflicts_with = "atomic")]
    sharded: bool,
    /// Answer Sentinel clients under this master name, such as mymaster.
    #[arg(long, value_name = "NAME", value_parser = |text: &str| sentinel_name(text).map(|()| text.to_owned()))]
    sentinel: Option<String>,
    /// The storage engine. Defaults to embedded.
    #[arg(long, value_enum)]
    storage: Option<Storage>,
    /// The failure zones, such as racks: one for each host, or one for all of them.
    #[arg(long, value_name = "ZONE,...", value_delimiter = ',', value_parser = parse_zone)]
    zone: Vec<Zone>,
    /// The sites, such as data centers: one for each host, or one for all of them.
    #[arg(long, value_name = "SITE,...", value_delimiter = ',')]
    site: Vec<Site>,
    /// The TCP port for Redis clients. Defaults to 6379, or to 6380 with --storage redis.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1024..))]
    redis_port: Option<u16>,
    /// Listen on IPv6 as well as IPv4. This is implied if a host is an IPv6 address.
    #[arg(long)]
    ipv6: bool,
    /// The address at which each node serves metrics, health checks and the status page, without authentication.
    /// Defaults to 127.0.0.1:7402. Pass 0.0.0.0:7402 if Prometheus runs on another host.
    #[arg(long, value_name = "ADDRESS")]
    listen_admin: Option<SocketAddr>,
    /// Let the new host take the place of this lost node, including its zone and site.
    #[arg(long, value_name = "NODE", conflicts_with_all = ["zone", "site"])]
    pub(super) replace: Option<NodeName>,
}

fn parse_zone(text: &str) -> Result<Zone, String> {
    zone_in_site(text)?;
    text.parse().map_err(|invalid: Invalid| invalid.to_string())
}

/// The storage engine of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Storage {
    /// Files in each node's data directory.
    Embedded,
    /// A dedicated redis-server on each host.
    Redis,
}

/// The settings that all nodes share. They are fixed when the cluster is created.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SharedSettings {
    pub(super) name: ClusterName,
    pub(super) atomic: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) sharded: bool,
    pub(super) sentinel: Option<String>,
    pub(super) storage: Storage,
    pub(super) redis_port: u16,
    pub(super) ipv6: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) listen_admin: Option<SocketAddr>,
    has_zones: bool,
    has_sites: bool,
}

/// A node and its host.
#[derive(Debug, Clone)]
pub(super) struct HostEntry {
    pub(super) name: NodeName,
    pub(super) host: Host,
}

/// A cluster that an earlier run has written.
#[derive(Debug)]
pub(super) struct ExistingCluster {
    pub(super) settings: SharedSettings,
    pub(super) hosts: Vec<HostEntry>,
    /// The highest number in the name of any node, including nodes that are no longer listed.
    pub(super) last_number: u32,
}

/// A node whose host is lost.
#[derive(Debug)]
pub(super) struct LostNode {
    pub(super) entry: HostEntry,
    pub(super) zone: Option<Zone>,
    pub(super) site: Option<Site>,
}

/// A node to create.
#[derive(Debug)]
pub(super) struct NewNode {
    pub(super) name: NodeName,
    pub(super) host: Host,
    pub(super) zone: Option<Zone>,
    pub(super) site: Option<Site>,
}

/// The validated work of one run.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) settings: SharedSettings,
    /// The hosts of earlier runs. The list is empty only for a new cluster.
    pub(super) existing: Vec<HostEntry>,
    /// The nodes to create. The list is never empty.
    pub(super) nodes: Vec<NewNode>,
    /// The node that the only new node replaces. It is not among `existing`.
    pub(super) replaced: Option<HostEntry>,
}

impl Plan {
    pub(super) fn new(options: &Options, existing: Option<ExistingCluster>) -> anyhow::Result<Self> {
        options.check()?;
        let cluster = match existing {
            Some(cluster) => {
                options.check_matches(&cluster.settings)?;
                options.check_locations(&cluster.settings)?;
                cluster
            }
            None => ExistingCluster { settings: options.settings()?, hosts: Vec::new(), last_number: 0 },
        };

        let mut nodes = Vec::new();
        let mut number = u64::from(cluster.last_number);
        for (index, host) in options.hosts.iter().enumerate() {
            // The user may repeat the original command with one more host.
            if cluster.hosts.iter().any(|entry| entry.host == *host) {
                continue;
            }
            number += 1;
            nodes.push(NewNode {
                name: NodeName::new(format!("n{number}"))?,
                host: host.clone(),
                zone: options.zone.get(index).or(options.zone.first()).cloned(),
                site: options.site.get(index).or(options.site.first()).cloned(),
            });
        }
        if nodes.is_empty() {
            anyhow::bail!("the cluster already has these hosts; name a new host, or another directory with --dir");
        }
        if cluster.hosts.len() + nodes.len() > limits::MEMBERS_MAX {
            return Err(Usage(format!("a cluster has at most {} hosts", limits::MEMBERS_MAX)).into());
        }

        let plan = Self { settings: cluster.settings, existing: cluster.hosts, nodes, replaced: None };
        plan.check_sites()?;
        Ok(plan)
    }

    /// Plans the node that takes the place of a lost one.
    pub(super) fn replacing(options: &Options, mut cluster: ExistingCluster, lost: LostNode) -> anyhow::Result<Self> {
        options.check()?;
        options.check_matches(&cluster.settings)?;
        let old = &lost.entry.name;
        let [host] = &options.hosts[..] else { return Err(Usage("--replace takes one new host".to_owned()).into()) };
        if lost.entry.host == *host {
            anyhow::bail!(
                "{host} is the host of {old}; install the files of {old} there again, and the node catches up"
            );
        }
        if cluster.hosts.iter().any(|entry| entry.host == *host) {
            anyhow::bail!("the cluster already has the host {host}; name a new host");
        }
        cluster.hosts.retain(|entry| entry.name != *old);
        if cluster.hosts.is_empty() {
            anyhow::bail!(
                "{old} is the only node, so a new node could copy no data; create a cluster and restore a backup"
            );
        }

        let name = NodeName::new(format!("n{}", u64::from(cluster.last_number) + 1))?;
        let node = NewNode { name, host: host.clone(), zone: lost.zone, site: lost.site };
        Ok(Self { settings: cluster.settings, existing: cluster.hosts, nodes: vec![node], replaced: Some(lost.entry) })
    }

    pub(super) fn is_new_cluster(&self) -> bool {
        self.existing.is_empty()
    }

    /// Applies the limits on sites that a node would otherwise report when it starts.
    fn check_sites(&self) -> anyhow::Result<()> {
        let mut placement = Placement::default();
        placement.copies.insert(Namespace::default(), REPLICAS_DEFAULT);
        for node in &self.nodes {
            let zone = node.zone.clone().map_or_else(|| "default".parse(), Ok)?;
            let zone = zone.in_site(&node.site.clone().unwrap_or_default())?;
            let role = Role { quic: node.host.quic(), zone, weight: 1, seat: node.name.clone() };
            placement.roles.insert(node.name.clone(), role);
        }
        if placement.sites().len() > 1 {
            placement.check_sites().map_err(Usage)?;
        }
        Ok(())
    }
}

impl Options {
    fn check(&self) -> Result<(), Usage> {
        let hosts = self.hosts.len();
        for (flag, count) in [("--zone", self.zone.len()), ("--site", self.site.len())] {
            if count > 1 && count != hosts {
                let fix = "give one name for each host, or one for all of them";
                return Err(Usage(format!("{flag} has {count} names, but the number of hosts is {hosts}; {fix}")));
            }
        }
        for (index, host) in self.hosts.iter().enumerate() {
            if self.hosts[..index].contains(host) {
                return Err(Usage(format!("{host} is listed twice; each host runs one node")));
            }
        }
        if let Some(name) = &self.sentinel
            && let Some((_, domain)) = name.split_once('.')
            && (name.parse::<IpAddr>().is_ok() || self.hosts.iter().any(|host| host.to_string().ends_with(domain)))
        {
            return Err(Usage(format!("{name} looks like a host; --sentinel takes a master name, such as mymaster")));
        }
        if let Some(address) = self.listen_admin
            && !(address.ip().is_unspecified() || address.ip().is_loopback())
        {
            let port = address.port();
            return Err(Usage(format!("--listen-admin applies to all hosts; use 0.0.0.0:{port} or [::]:{port}")));
        }
        Ok(())
    }

    fn needs_ipv6(&self) -> bool {
        self.ipv6 || self.hosts.iter().any(Host::is_ipv6)
    }

    /// Returns the settings of a new cluster.
    fn settings(&self) -> anyhow::Result<SharedSettings> {
        let storage = self.storage.unwrap_or(Storage::Embedded);
        let default_port = if storage == Storage::Redis { ALTERNATE_REDIS_PORT } else { REDIS_PORT };
        let redis_port = self.redis_port.unwrap_or(default_port);
        if redis_port == self.listen_admin.map_or(ADMIN_PORT, |address| address.port()) {
            return Err(
                Usage(format!("--redis-port {redis_port} is the port of the status page; choose another")).into()
            );
        }
        Ok(SharedSettings {
            name: self.name.clone().map_or_else(|| "dynamomini".parse(), Ok)?,
            atomic: self.atomic,
            sharded: self.sharded,
            sentinel: self.sentinel.clone(),
            storage,
            redis_port,
            listen_admin: self.listen_admin,
            ipv6: self.needs_ipv6(),
            has_zones: !self.zone.is_empty(),
            has_sites: !self.site.is_empty(),
        })
    }

    /// Checks that the new hosts fit into an existing cluster.
    fn check_matches(&self, settings: &SharedSettings) -> Result<(), Usage> {
        let name = &settings.name;
        for (flag, differs) in [
            ("--name", self.name.as_ref().is_some_and(|given| given != name)),
            ("--atomic", self.atomic && !settings.atomic),
            ("--sharded", self.sharded && !settings.sharded),
            ("--sentinel", self.sentinel.is_some() && self.sentinel != settings.sentinel),
            ("--storage", self.storage.is_some_and(|given| given != settings.storage)),
            ("--redis-port", self.redis_port.is_some_and(|given| given != settings.redis_port)),
            ("--ipv6", self.needs_ipv6() && !settings.ipv6),
            ("--listen-admin", self.listen_admin.is_some() && self.listen_admin != settings.listen_admin),
            // The only node of a second zone would get a replica of every key.
            ("--zone", !self.zone.is_empty() && !settings.has_zones),
        ] {
            if differs {
                return Err(Usage(format!(
                    "the existing cluster {name} was created with a different setting of {flag}; omit {flag} to add \
                     hosts to it, or create another cluster with --dir"
                )));
            }
        }
        Ok(())
    }

    /// Checks that the new hosts have zones and sites if the existing ones do.
    fn check_locations(&self, settings: &SharedSettings) -> Result<(), Usage> {
        let name = &settings.name;
        if settings.has_zones && self.zone.is_empty() {
            return Err(Usage(format!("cluster {name} has zones; give the zone of each new host with --zone")));
        }
        if settings.has_sites && self.site.is_empty() {
            return Err(Usage(format!("cluster {name} has sites; give the site of each new host with --site")));
        }
        Ok(())
    }
}
