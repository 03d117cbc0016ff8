//! Translates a [`NodeConfig`] into the settings of the node's components.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use dynamomini_common::{limits, text};
use dynamomini_config::NodeConfig;
use dynamomini_config::node::{Durability, EngineConfig, GossipConfig, Preset};
use dynamomini_config::redis::Secret;
use dynamomini_config::value::HostPort;
use dynamomini_membership::members::gossip::GossipParts;
use dynamomini_membership::swim;
use dynamomini_model::types::Namespace;
use dynamomini_node::{Founding, OwnershipParts, RedisMapping, Timeouts};
use dynamomini_ownership::JoinRole;
use dynamomini_placement::layout::Layout;
use dynamomini_storage::{RedisSecrets, RedisTls, RedisTlsIdentity, StoreConfig, StoreIdentity};
use dynamomini_transport::{Datagrams, Endpoint, TlsMaterial, Udp, tls};
use dynamomini_wire::rpc::{ClusterInfo, MemberInfo};

pub(super) fn timeouts(config: &NodeConfig) -> Timeouts {
    let timeouts = &config.timeouts;
    Timeouts {
        replica: timeouts.replica,
        hedge: timeouts.hedge,
        reap_after: timeouts.tombstone_gc_after,
        out_of_date_after: timeouts.out_of_date_after,
        background_p99: timeouts.background_p99,
        shutdown: timeouts.shutdown,
    }
}

/// Builds the settings for ownership changes, including whether the node joins automatically.
pub(super) fn ownership(config: &NodeConfig, gossip: &GossipParts, founding: Founding) -> OwnershipParts {
    let GossipParts { quic, zone, weight, .. } = gossip;
    let joining = JoinRole { quic: quic.clone(), zone: zone.clone(), is_site_set: config.is_site_set, weight: *weight };
    let joining = (config.auto_join && *weight > 0).then_some(joining);
    // A host that joins later without the founder's settings must find the same database 0.
    let redis_mapping = match config.redis_databases.first() {
        Some(first) => RedisMapping::of(first).unwrap_or(RedisMapping::Shared),
        None if config.atomic_namespaces.contains(&Namespace::default()) => RedisMapping::Shared,
        None => RedisMapping::Separate,
    };
    OwnershipParts { data_dir: Some(config.data_dir.clone()), joining, founding, redis_mapping }
}

/// Binds the gossip socket and builds the gossip settings.
pub(super) fn gossip(config: &NodeConfig, endpoint: &Endpoint, admin: SocketAddr) -> anyhow::Result<GossipParts> {
    let socket = Udp::bind(config.listen.gossip)?;
    let quic = match &config.advertise.quic {
        Some(advertised) => advertised.clone(),
        None => endpoint.local_addr()?.into(),
    };
    let gossip = match &config.advertise.gossip {
        Some(advertised) => advertised.clone(),
        None => quic.with_port(socket.local_addr()?.port()),
    };
    Ok(GossipParts {
        config: swim_config(&config.gossip),
        seeds: config.seeds.iter().map(ToString::to_string).collect(),
        socket: Arc::new(socket),
        quic: quic.to_string(),
        gossip: gossip.to_string(),
        admin: advertised_admin_address(admin, &quic),
        zone: config.zone.clone(),
        weight: config.weight,
        material: TlsMaterial::load(&config.tls)?,
        provider: tls::ring_provider(),
        data_dir: Some(config.data_dir.clone()),
    })
}

/// Returns the admin address to advertise, given the admin listener's address and the node's advertised QUIC address.
/// Returns `None` if the admin listener is on loopback but the QUIC address is not, because peers on other hosts could
/// not reach the listener.
fn advertised_admin_address(admin: SocketAddr, quic: &HostPort) -> Option<String> {
    match admin.ip() {
        ip if ip.is_unspecified() => Some(quic.with_port(admin.port()).to_string()),
        ip if ip.is_loopback() && !is_loopback_host(quic.host()) => None,
        _ => Some(admin.to_string()),
    }
}

pub(super) fn is_loopback_host(host: &str) -> bool {
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// Applies the configured overrides to the gossip preset.
fn swim_config(config: &GossipConfig) -> swim::Config {
    let preset = match config.preset {
        Preset::Local => swim::Config::local(),
        Preset::Lan => swim::Config::lan(),
        Preset::Wan => swim::Config::wan(),
    };
    let relays = config.indirect_probes.and_then(|relays| usize::try_from(relays).ok());
    swim::Config {
        probe_interval: config.interval.unwrap_or(preset.probe_interval),
        ping_timeout: config.probe_timeout.unwrap_or(preset.ping_timeout),
        relays: relays.unwrap_or(preset.relays),
        suspicion_min: config.suspicion_min.unwrap_or(preset.suspicion_min),
        suspicion_max: config.suspicion_max.unwrap_or(preset.suspicion_max),
        sync_interval: config.push_pull.unwrap_or(preset.sync_interval),
        ..preset
    }
}

/// Builds the initial cluster description from `[[members]]`.
pub(super) fn configured_cluster(config: &NodeConfig) -> ClusterInfo {
    let members = config.members.iter().map(|member| MemberInfo {
        name: member.name.clone(),
        quic: member.quic.to_string(),
        zone: member.zone.clone(),
        weight: member.weight,
    });
    let namespaces: Vec<(Namespace, _)> =
        config.namespaces.iter().map(|(name, policy)| (name.clone(), policy.clone())).collect();
    ClusterInfo {
        cluster: config.cluster.clone(),
        partitions: config.partitions,
        members: members.collect(),
        namespaces,
        node: config.name.clone(),
        layout: Layout::default(),
    }
    .with_initial_layout()
}

pub(super) fn store_identity(cluster: &ClusterInfo) -> StoreIdentity {
    StoreIdentity { cluster: cluster.cluster.clone(), node: cluster.node.clone(), buckets: cluster.partitions }
}

fn store_durability(durability: Durability) -> dynamomini_storage::Durability {
    match durability {
        Durability::Off => dynamomini_storage::Durability::Off,
        Durability::Interval(interval) => dynamomini_storage::Durability::Interval(interval),
        Durability::EveryBatch => dynamomini_storage::Durability::EveryBatch,
    }
}

pub(super) fn store_config(config: &NodeConfig) -> anyhow::Result<StoreConfig> {
    let storage = &config.storage;
    let durability = store_durability(storage.durability);
    let memory_probe = dynamomini_storage::MemoryProbe::system(storage.memory_limit);
    Ok(match &storage.engine {
        EngineConfig::Memory => StoreConfig::Memory,
        EngineConfig::Embedded => StoreConfig::Embedded {
            path: config.store_dir(),
            durability,
            cache_bytes: storage.cache_bytes,
            memory_probe: Some(memory_probe),
        },
        EngineConfig::Redis(redis) => {
            let (password, tls) = redis_secrets(redis)?;
            let redis_config = redis.clone();
            // The data is in the Redis server, so only the cache has to fit within the memory limit.
            let cache_max =
                memory_probe.measure().and_then(|usage| usize::try_from(usage.limit / 4).ok()).unwrap_or(usize::MAX);
            StoreConfig::Redis(dynamomini_storage::RedisConfig {
                username: redis.username.clone(),
                password,
                database: Some(redis.database),
                tls,
                secrets: Some(RedisSecrets(Arc::new(move || redis_secrets(&redis_config)))),
                connect_timeout: redis.connect_timeout,
                response_timeout: redis.response_timeout,
                cache_bytes: storage.cache_bytes.min(cache_max),
                durability,
                server_durability: storage.server_durability.map(store_durability),
                key_prefix: redis.prefix.clone(),
                ..dynamomini_storage::RedisConfig::new(redis.endpoint.to_string(), config.data_dir.join("redis.state"))
            })
        }
    })
}

/// Reads the Redis password and certificates from their files. The storage engine calls this again while it runs, so
/// that the files can be rotated without a restart.
fn redis_secrets(redis: &dynamomini_config::redis::RedisConfig) -> io::Result<(Option<String>, RedisTls)> {
    let read = |path: &Path| {
        let text = text::read_file(path, limits::PEM_FILE_MAX);
        text.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    };
    let password = match &redis.password_file {
        Some(path) => Some(Secret::from_file_contents(&read(path)?)),
        None => redis.password.clone(),
    };
    let identity = match &redis.identity {
        Some((cert, key)) => Some(RedisTlsIdentity { certificate: read(cert)?.into(), key: read(key)?.into() }),
        None => None,
    };
    let tls = RedisTls { ca: redis.ca.as_deref().map(read).transpose()?.map(Into::into), identity };
    Ok((password.map(|password| password.expose().to_owned()), tls))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redis_password_file_is_reread() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let redis = dynamomini_config::redis::RedisConfig {
            endpoint: dynamomini_config::redis::RedisEndpoint::Unix("redis.sock".into()),
            username: None,
            password: Some(Secret::new("at the start")),
            password_file: Some(file.path().to_owned()),
            database: 0,
            ca: None,
            identity: None,
            connect_timeout: std::time::Duration::ZERO,
            response_timeout: std::time::Duration::ZERO,
            prefix: String::new(),
        };
        for password in ["first", "second"] {
            std::fs::write(file.path(), format!("\u{feff}{password}\r\n")).unwrap();
            assert_eq!(redis_secrets(&redis).unwrap().0.as_deref(), Some(password));
        }
    }

    #[test]
    fn admin_address_is_advertised_only_if_reachable() {
        let advertised =
            |admin: &str, quic: &str| advertised_admin_address(admin.parse().unwrap(), &quic.parse().unwrap());
        assert_eq!(advertised("127.0.0.1:7402", "10.0.0.1:7400"), None);
        assert_eq!(advertised("127.0.0.1:7402", "localhost:7400").as_deref(), Some("127.0.0.1:7402"));
        assert_eq!(advertised("10.9.0.1:7402", "db1:7400").as_deref(), Some("10.9.0.1:7402"));
        assert_eq!(advertised("0.0.0.0:7402", "db1:7400").as_deref(), Some("db1:7402"));
    }
}
