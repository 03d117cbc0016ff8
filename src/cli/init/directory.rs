//! Reads and writes the directory of a cluster. The list of hosts and the founding tokens are appended to, and a replacement
//! edits that list and the client configuration. Every other file is written once.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::{Context as _, anyhow, bail};
use dynamomini_common::env::Env;
use dynamomini_common::files::{create_directory, exclude_from_git};
use dynamomini_common::text;
use dynamomini_model::types::NodeName;
use dynamomini_placement::catalog::password::{PasswordDigest, PasswordHash};
use dynamomini_transport::certs::authority::{Algorithm, CA_CERT};
use dynamomini_transport::certs::{Authority, Subject, store};

use crate::init::node_config;
use crate::init::node_config::{FOUNDING_TOKEN, REDIS_DIR, REDIS_SOCKET, RedisSettings, USERS};
use crate::init::plan::{ExistingCluster, HostEntry, LostNode, NewNode, Plan, Storage};
use crate::provision::CLIENT_CONFIG;
use crate::{limits, password, provision};

/// The first password of the Redis user `default`.
pub(super) const PASSWORD: &str = "redis.password";
/// The shared settings. This file is written last, so it marks a complete cluster.
const SETTINGS: &str = "init.json";
/// The nodes and their hosts, in the format of netem's cluster file.
const HOSTS: &str = "hosts";
/// The validity of the certificates of nodes and the administrator. Apple's TLS clients accept no longer period.
const CERTIFICATE_DAYS: u32 = 825;

/// Reads the cluster in a directory. Returns `None` if the directory is missing or empty.
pub(super) fn read(dir: &Path) -> anyhow::Result<Option<ExistingCluster>> {
    let entries = match fs::read_dir(dir).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries.with_context(|| format!("failed to read the directory {}", dir.display()))?,
    };
    if entries.is_empty() {
        if let Some(parent) = dir.parent().filter(|parent| parent.join(SETTINGS).exists()) {
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            bail!(
                "{} would be inside the directory of another cluster; to add hosts to that cluster, pass `--dir {}`",
                dir.display(),
                parent.display()
            );
        }
        return Ok(None);
    }
    let path = dir.join(SETTINGS);
    if !path.exists() {
        bail!("{} is not empty and has no {SETTINGS}; choose a new or empty directory with --dir", dir.display());
    }

    let settings =
        serde_json::from_str(&read_text(&path)?).with_context(|| format!("{} is corrupt", path.display()))?;
    let hosts = read_hosts(&dir.join(HOSTS))?;
    let file_names = entries.iter().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let names = file_names.chain(hosts.iter().map(|entry| entry.name.to_string()));
    let last_number = names.filter_map(|name| name.strip_prefix('n')?.parse().ok()).max().unwrap_or(0);
    Ok(Some(ExistingCluster { settings, hosts, last_number }))
}

/// Reads the host, zone and site of a node that is to be replaced.
pub(super) fn read_lost_node(dir: &Path, cluster: &ExistingCluster, name: &NodeName) -> anyhow::Result<LostNode> {
    let Some(entry) = cluster.hosts.iter().find(|entry| entry.name == *name) else {
        bail!("{} lists no node {name}", dir.join(HOSTS).display());
    };
    let path = dir.join(name.as_str()).join("node.toml");
    let corrupt = || format!("{} is corrupt", path.display());
    let config = read_node_config(&path)?;

    // A founding member has its location in the member list.
    let members = config.get("members").and_then(toml::Value::as_array).into_iter().flatten();
    let mut tables = config.get("node").into_iter().chain(members);
    let has_location = |table: &&toml::Value| {
        table.get("name").and_then(toml::Value::as_str) == Some(name.as_str())
            && (table.get("zone").is_some() || table.get("site").is_some())
    };
    let location = tables.find(has_location);
    let text = |key: &str| location?.get(key)?.as_str();
    Ok(LostNode {
        entry: entry.clone(),
        zone: text("zone").map(str::parse).transpose().with_context(corrupt)?,
        site: text("site").map(str::parse).transpose().with_context(corrupt)?,
    })
}

fn read_node_config(path: &Path) -> anyhow::Result<toml::Table> {
    // The full error would quote the line, which may hold a password.
    read_text(path)?
        .parse()
        .map_err(|error: toml::de::Error| anyhow!("{} is corrupt: {}", path.display(), error.message()))
}

/// Reads the Redis settings that new hosts share with the existing ones.
fn read_redis_settings(dir: &Path, existing: &[HostEntry]) -> anyhow::Result<RedisSettings> {
    let mut settings = RedisSettings::default();
    if dir.join(USERS).exists() {
        settings.users_file = Some(read_text(&dir.join(USERS))?);
    }
    // The list of hosts may name nodes that were set up by hand.
    let mut configs = existing.iter().map(|entry| dir.join(entry.name.as_str()).join("node.toml"));
    if let Some(path) = configs.find(|path| path.exists())
        && let Some(toml::Value::Table(mut table)) = read_node_config(&path)?.remove("redis")
    {
        table.retain(|key, _| ["databases", "prefixes"].contains(&key));
        settings.routes = table;
    }
    Ok(settings)
}

fn read_text(path: &Path) -> anyhow::Result<String> {
    text::read_file(path, limits::CONFIG_FILE_MAX).with_context(|| format!("failed to read {}", path.display()))
}

fn read_hosts(path: &Path) -> anyhow::Result<Vec<HostEntry>> {
    let mut hosts = Vec::new();
    for (index, line) in read_text(path)?.lines().enumerate() {
        let mut fields = line.split('#').next().unwrap_or_default().split_whitespace();
        let Some(name) = fields.next() else { continue };
        let location = || format!("{}, line {}", path.display(), index + 1);
        let host = fields.next().and_then(|addresses| addresses.split(',').next()).unwrap_or_default();
        hosts.push(HostEntry {
            name: name.parse().with_context(location)?,
            host: host.parse().map_err(anyhow::Error::msg).with_context(location)?,
        });
    }
    if hosts.is_empty() {
        bail!("{} lists no host; add a line such as `n1 db1.example.org` for each node", path.display());
    }
    Ok(hosts)
}

/// Writes the files of the new nodes, and those of the cluster if it is new.
pub(super) fn write(env: &Env, dir: &Path, plan: &Plan) -> anyhow::Result<()> {
    let redis = if plan.is_new_cluster() {
        write_shared_files(env, dir, plan)?;
        RedisSettings { founding_password: Some(write_password(dir)?), ..RedisSettings::default() }
    } else {
        read_redis_settings(dir, &plan.existing)?
    };

    let ca = Authority::load(dir)?;
    for node in &plan.nodes {
        write_node(env, &dir.join(node.name.as_str()), plan, node, &ca, &redis)?;
    }
    let hosts = plan.nodes.iter().map(|NewNode { name, host, .. }| format!("{name} {host} ssh={host}"));
    append_lines(&dir.join(HOSTS), hosts)?;

    if let (Some(lost), [node]) = (&plan.replaced, &plan.nodes[..]) {
        forget_host(dir, lost, node)?;
    }

    // This directory keeps its tokens when the hosts get copies. If a founder is installed again, it asks the new hosts.
    for entry in &plan.existing {
        let token = dir.join(entry.name.as_str()).join(FOUNDING_TOKEN);
        if token.exists() {
            append_lines(&token, plan.nodes.iter().map(|node| node.host.quic()))?;
        }
    }

    if plan.is_new_cluster() {
        store::write_public(&dir.join(SETTINGS), &serde_json::to_string_pretty(&plan.settings)?, false)?;
    }
    Ok(())
}

/// Removes a lost host from the list of hosts, and lets the administrator's client use its replacement. The directory of
/// the lost node stays, so that its name is not used again.
fn forget_host(dir: &Path, lost: &HostEntry, replacement: &NewNode) -> anyhow::Result<()> {
    let hosts = read_text(&dir.join(HOSTS))?;
    let kept = hosts.split_inclusive('\n').filter(|line| line.split_whitespace().next() != Some(lost.name.as_str()));
    store::write_public(&dir.join(HOSTS), &kept.collect::<String>(), true)?;

    let [old, new] = [&lost.host, &replacement.host].map(|host| provision::toml_string(host.quic()));
    let client_config = read_text(&dir.join(CLIENT_CONFIG))?.replace(&old, &new);
    Ok(store::write_public(&dir.join(CLIENT_CONFIG), &client_config, true)?)
}

fn write_shared_files(env: &Env, dir: &Path, plan: &Plan) -> anyhow::Result<()> {
    create_directory(dir).with_context(|| format!("failed to create the directory {}", dir.display()))?;
    exclude_from_git(dir).with_context(|| format!("failed to write .gitignore in {}", dir.display()))?;

    // The TLS libraries of some Redis clients lack Ed25519.
    let ca = Authority::create_with(env, &plan.settings.name, provision::CA_DAYS, Algorithm::Ecdsa)?;
    ca.save(dir, false)?;
    provision::issue(env, &ca, &Subject::admin(provision::ADMIN)?, dir, CERTIFICATE_DAYS)?;

    let nodes = plan.nodes.iter().take(limits::SEEDS_MAX).map(|node| node.host.quic()).collect();
    let admin = provision::tls_files(Path::new(""), provision::ADMIN);
    let client_config = provision::client_config(plan.settings.name.as_str(), nodes, &admin);
    store::write_public(&dir.join(CLIENT_CONFIG), &client_config, false)?;

    let header = "# The nodes and their hosts, for `dynamomini init` and netem.\n";
    Ok(store::write_public(&dir.join(HOSTS), header, false)?)
}

/// Generates the first password, and returns its hash.
fn write_password(dir: &Path) -> anyhow::Result<PasswordHash> {
    let generated = password::generate()?;
    store::write_private(&dir.join(PASSWORD), &format!("{generated}\n"), false)?;
    password::hash(&PasswordDigest::of(generated.as_bytes()))
}

fn write_node(
    env: &Env,
    dir: &Path,
    plan: &Plan,
    node: &NewNode,
    ca: &Authority,
    redis: &RedisSettings,
) -> anyhow::Result<()> {
    // This fails if the directory exists, so concurrent runs cannot give one name to two hosts.
    DirBuilder::new().mode(0o700).create(dir).with_context(|| format!("failed to create {}", dir.display()))?;
    let subject = Subject::node(node.name.clone(), &[node.host.to_string()])?;
    provision::issue(env, ca, &subject, dir, CERTIFICATE_DAYS)?;
    if let Some(users) = &redis.users_file {
        store::write_private(&dir.join(USERS), users, false)?;
    }

    let write = |name: &str, text: &str| store::write_public(&dir.join(name), text, false);
    write(CA_CERT, ca.cert_pem())?;
    write("node.toml", &node_config::text(plan, node, redis))?;
    write("install", include_str!("install"))?;
    if plan.is_new_cluster() {
        write(
            FOUNDING_TOKEN,
            "# Lets the node found the cluster, unless one of the hosts below is already a member.\n",
        )?;
    }
    if plan.settings.storage == Storage::Redis {
        let config = provision::redis_config(&node.name, Path::new(REDIS_SOCKET), Path::new(REDIS_DIR), true);
        write("redis.conf", &config)?;
        write("dynamomini-redis.service", include_str!("dynamomini-redis.service"))?;
    }
    Ok(())
}

fn append_lines(path: &Path, new_lines: impl Iterator<Item = String>) -> anyhow::Result<()> {
    // An editor may have removed the last line break.
    let mut lines = if read_text(path)?.ends_with('\n') { String::new() } else { "\n".to_owned() };
    for line in new_lines {
        lines += &line;
        lines.push('\n');
    }
    let append = || {
        let mut file = OpenOptions::new().append(true).open(path)?;
        file.write_all(lines.as_bytes())?;
        file.sync_all()
    };
    append().with_context(|| format!("failed to write {}", path.display()))
}
