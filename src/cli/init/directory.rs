//! Reads and writes the directory of a cluster. The list of hosts and the founding tokens are appended to, and a replacement
//! edits that list and the client configuration. Every other file is written once.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::{Context as _, anyhow, bail};
use data_encoding::HEXLOWER;
use dynamomini_common::env::Env;
use dynamomini_common::files::{create_directory, exclude_from_git};
use dynamomini_common::text;
use dynamomini_model::types::NodeName;
use dynamomini_transport::certs::authority::{Algorithm, CA_CERT};
use dynamomini_transport::certs::{Authority, Subject, store};
use ring::digest;
use ring::rand::{SecureRandom, SystemRandom};

use crate::init::node_config;
use crate::init::node_config::{FOUNDING_TOKEN, REDIS_DIR, REDIS_SOCKET, USERS};
use crate::init::plan::{ExistingCluster, HostEntry, LostNode, NewNode, Plan, Storage};
use crate::provision::CLIENT_CONFIG;
use crate::{limits, provision};

/// The password of the Redis user.
pub(super) const PASSWORD: &str = "redis.password";
/// The name of the Redis user. Clients that give only a password get this user.
pub(super) const REDIS_USER: &str = "default";
/// The shared settings. This file is written last, so it marks a complete cluster.
const SETTINGS: &str = "init.json";
/// The nodes and their hosts, in the format of netem's cluster file.
const HOSTS: &str = "hosts";
/// The validity of the certificates of nodes and the administrator. Apple's TLS clients accept no longer period.
const CERTIFICATE_DAYS: u32 = 825;
/// The number of random bytes in the password.
const PASSWORD_BYTES: usize = 24;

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
    // The full error would quote the line, which may hold a password.
    let config = read_text(&path)?.parse::<toml::Table>().map_err(|error| anyhow!("{}", error.message()));
    let config = config.with_context(corrupt)?;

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
    if plan.is_new_cluster() {
        write_shared_files(env, dir, plan)?;
    }

    let ca = Authority::load(dir)?;
    let users = read_text(&dir.join(USERS))?;
    for node in &plan.nodes {
        write_node(env, &dir.join(node.name.as_str()), plan, node, &ca, &users)?;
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

    let mut secret = [0; PASSWORD_BYTES];
    SystemRandom::new().fill(&mut secret).map_err(|_| anyhow!("failed to get random bytes for the password"))?;
    let password = HEXLOWER.encode(&secret);
    let hash = HEXLOWER.encode(digest::digest(&digest::SHA256, password.as_bytes()).as_ref());
    let users = format!("# Name, SHA-256 hash of the password, and grants.\n{REDIS_USER} {hash} *:*+script\n");
    store::write_private(&dir.join(PASSWORD), &format!("{password}\n"), false)?;
    store::write_private(&dir.join(USERS), &users, false)?;

    let header = "# The nodes and their hosts, for `dynamomini init` and netem.\n";
    Ok(store::write_public(&dir.join(HOSTS), header, false)?)
}

fn write_node(env: &Env, dir: &Path, plan: &Plan, node: &NewNode, ca: &Authority, users: &str) -> anyhow::Result<()> {
    // This fails if the directory exists, so concurrent runs cannot give one name to two hosts.
    DirBuilder::new().mode(0o700).create(dir).with_context(|| format!("failed to create {}", dir.display()))?;
    let subject = Subject::node(node.name.clone(), &[node.host.to_string()])?;
    provision::issue(env, ca, &subject, dir, CERTIFICATE_DAYS)?;
    store::write_private(&dir.join(USERS), users, false)?;

    let write = |name: &str, text: &str| store::write_public(&dir.join(name), text, false);
    write(CA_CERT, ca.cert_pem())?;
    write("node.toml", &node_config::text(plan, node))?;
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
