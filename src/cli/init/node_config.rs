//! Generates the `node.toml` of a host.

use std::path::Path;

use dynamomini_common::limits::REPLICAS_DEFAULT;
use dynamomini_placement::catalog::password::PasswordHash;

use crate::init::plan::{NewNode, Plan, SharedSettings, Storage};
use crate::provision::toml_string;
use crate::{limits, provision};

/// The file of Redis users, next to `node.toml`. Only the directory of a cluster from 0.5.0 or earlier has one.
pub(super) const USERS: &str = "redis.users";
/// The file with which a founding member starts a new cluster, next to `node.toml`.
pub(super) const FOUNDING_TOKEN: &str = "founding.token";
/// The socket and the data directory of a node's Redis server. `dynamomini-redis.service` creates both directories.
pub(super) const REDIS_SOCKET: &str = "/run/dynamomini-redis/socket";
pub(super) const REDIS_DIR: &str = "/var/lib/dynamomini-redis";

/// The Redis settings that do not come from the flags.
#[derive(Default)]
pub(super) struct RedisSettings {
    /// The first password, which only the founding members get. The others find the users in the catalog.
    pub(super) founding_password: Option<PasswordHash>,
    /// The contents of the directory's users file.
    pub(super) users_file: Option<String>,
    /// The settings with which the existing hosts map keys to namespaces.
    pub(super) routes: toml::Table,
}

pub(super) fn text(plan: &Plan, node: &NewNode, redis: &RedisSettings) -> String {
    let settings = &plan.settings;
    let mut text = format!("# The node on {}. `dynamomini config keys` lists all settings.\n", node.host);
    text += &format!("\n[cluster]\nname = {}\n", toml_string(&settings.name));
    if plan.is_new_cluster() {
        text += "# The first start consumes this file, so the node founds no second cluster after losing its disk.\n";
        text += &format!("founding_token = \"{FOUNDING_TOKEN}\"\n");
    } else {
        let seeds: Vec<String> = plan.existing.iter().take(limits::SEEDS_MAX).map(|entry| entry.host.quic()).collect();
        text += &format!("# The node joins through any of these nodes.\nseeds = {}\n", toml::Value::from(seeds));
    }
    if let Some(lost) = &plan.replaced {
        text += &format!(
            "# The node owns no data until `dynamomini cluster replace` gives it the place of {}.\n",
            lost.name
        );
        text += "join = \"approve\"\n";
    }

    text += &format!("\n[node]\nname = {}\ndata_dir = \"/var/lib/dynamomini\"\n", toml_string(&node.name));
    if !plan.is_new_cluster() {
        text += &location(node);
        text += &format!("\n[advertise]\nquic = {}\n", toml_string(node.host.quic()));
    }

    text += &format!("\n{}", provision::tls_table(&provision::tls_files(Path::new(""), node.name.as_str())));
    text += &listeners(settings);
    text += &redis_table(settings, redis);
    if settings.storage == Storage::Redis {
        text += "\n[storage]\nengine = \"redis\"\n# The server that redis.conf describes.\n";
        text += &format!("redis.url = \"unix://{REDIS_SOCKET}\"\n");
    }
    if node.site.is_some() {
        text += "\n[gossip]\n# Timings for the links between sites.\npreset = \"wan\"\n";
    }
    if plan.is_new_cluster() {
        text += &founding_settings(plan);
    }
    text
}

fn listeners(settings: &SharedSettings) -> String {
    let mut text = "\n[listen]\n".to_owned();
    if settings.ipv6 {
        text += "quic = \"[::]:7400\"\ngossip = \"[::]:7401\"\n";
    }
    if let Some(address) = settings.listen_admin {
        text +=
            &format!("# Metrics, health checks and the status page, without authentication.\nadmin = \"{address}\"\n");
    }
    let wildcard = if settings.ipv6 { "[::]" } else { "0.0.0.0" };
    text += &format!("# Redis clients connect with TLS.\nredis = \"{wildcard}:{}\"\n", settings.redis_port);
    text
}

fn redis_table(settings: &SharedSettings, redis: &RedisSettings) -> String {
    let mut text = "\n[redis]\n".to_owned();
    if let Some(hash) = &redis.founding_password {
        text += "# The first password of the user `default`. Change it with `dynamomini user rotate default`.\n";
        text += &format!("founding_password = {}\n", toml_string(String::from(hash.clone())));
    }
    if redis.users_file.is_some() {
        text += &format!("users = \"{USERS}\"\n");
    }
    for (key, value) in &redis.routes {
        text += &format!("{key} = {value}\n");
    }
    if settings.atomic {
        text += "mode = \"standalone\"\n";
    }
    if settings.sharded {
        for (key, value) in provision::SHARDED.into_iter().filter(|(key, _)| !redis.routes.contains_key(*key)) {
            text += &format!("{key} = \"{value}\"\n");
        }
    }
    if let Some(name) = &settings.sentinel {
        text += &format!("sentinel_name = {}\n", toml_string(name));
    }
    text
}

/// Returns the settings that later nodes learn from their seeds.
fn founding_settings(plan: &Plan) -> String {
    let mut text = "\n[namespaces.default]\n".to_owned();
    text +=
        &format!("# The replicas of a key in each site, once the site has that many nodes.\nn = {REPLICAS_DEFAULT}\n");
    if plan.settings.atomic {
        text += "# The other Redis databases inherit this setting.\natomic = true\n";
    }

    text += "\n# The founding members. The list stays the same when nodes join or leave.";
    for member in &plan.nodes {
        let quic = toml_string(member.host.quic());
        text += &format!("\n[[members]]\nname = {}\nquic = {quic}\n{}", toml_string(&member.name), location(member));
    }
    text
}

fn location(node: &NewNode) -> String {
    let mut text = String::new();
    if let Some(site) = &node.site {
        text += &format!("site = {}\n", toml_string(site));
    }
    if let Some(zone) = &node.zone {
        text += &format!("zone = {}\n", toml_string(zone));
    }
    text
}
