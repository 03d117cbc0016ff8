//! `dynamomini key`: shows what each node stores for one key.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Subcommand;
use dynamomini_client::Client;
use dynamomini_common::escape::escape;
use dynamomini_common::meter::quantity::{bytes, span};
use dynamomini_model::types::{Namespace, NodeName};
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::examine::{ExamineReply, ExamineRequest, KeyContent, KeyState, StoredVersion};
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::connect::{Connect, KeyEncoding};
use crate::program::shell_quote;
use crate::table::{row, table};
use crate::versions::VersionFormat;
use crate::{AlreadyReported, Context};

/// Arguments of `key`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Compare what each replica stores for a key.
    #[command(
        after_help = "Reads the key from each node's local storage, without merging or repairing. STATE is `value`, \
`expired`, `tombstone` (deleted), `nothing` (the node does not have the key) or `unreadable`. If a node stores several \
concurrent values (siblings), each value has its own row. VERSION identifies the write: n1:3 names the node that \
coordinated it and that node's counter, n1:r2.3 is the same after two restarts of n1, and consensus:BALLOT is a write \
that the owners agreed on. If a node appears with several storage epochs, they follow its name, as in n1.EPOCH:3. \
HINTS lists the replicas that missed a write of this key and are waiting for NODE to deliver it. If the replicas \
differ, they usually converge within about 30 seconds. With Redis storage, the output ends with the commands that read \
each copy from its Redis server. The exit status is 1 if a node does not respond. Requires an administrator \
certificate.

Examples:
  dynamomini key inspect cart:7
  dynamomini key inspect cart:7 --json | jq '.nodes[] | {id, digest}'"
    )]
    Inspect(Inspect),
}

#[derive(Debug, clap::Args)]
struct Inspect {
    /// The key.
    key: String,
    #[command(flatten)]
    encoding: KeyEncoding,
    #[command(flatten)]
    connect: Connect,
}

/// One node's response.
struct NodeReport {
    node: NodeName,
    role: Option<&'static str>,
    result: Result<KeyState, String>,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Command::Inspect(Inspect { key, encoding, connect }) = self.command;
        let bytes = encoding.decode(&key)?;
        let reports =
            connect.run(context, async |client, config| inspect_all(client, &config.namespace, Blob(bytes)).await)?;
        context.output.print(&object(&key, &reports), |_| text(&key, &reports))?;
        match reports.iter().filter(|report| report.result.is_err()).count() {
            0 => Ok(()),
            _ if context.output.is_json() => Err(AlreadyReported.into()),
            failed => bail!("failed to query {failed} of {} nodes", reports.len()),
        }
    }
}

async fn inspect_all(client: &Client, namespace: &Namespace, key: Blob) -> anyhow::Result<Vec<NodeReport>> {
    let view = client.view();
    let roles = roles(&view, namespace, &key)?;
    let requests = view.info().members.iter().map(async |member| {
        let request = ExamineRequest::Key { namespace: namespace.clone(), key: key.clone() };
        let result = match client.examine(&member.name, request).await {
            Ok(ExamineReply::Key(state)) => Ok(state),
            Ok(_) => Err("unexpected response type".to_owned()),
            Err(error) => Err(error.to_string()),
        };
        NodeReport { node: member.name.clone(), role: roles.get(&member.name).map(|(_, role)| *role), result }
    });
    let mut reports = join_all(requests).await;
    let position = |report: &NodeReport| roles.get(&report.node).map_or(usize::MAX, |(position, _)| *position);
    reports.sort_by(|a, b| (position(a), &a.node).cmp(&(position(b), &b.node)));
    Ok(reports)
}

/// Returns each owner of the key with its position in the preference list and its role.
fn roles(
    view: &ClusterView,
    namespace: &Namespace,
    key: &[u8],
) -> anyhow::Result<BTreeMap<NodeName, (usize, &'static str)>> {
    let copies = view.copies(namespace).with_context(|| format!("unknown namespace {namespace}"))?;
    let ring = view.ring(copies).context("internal error: the cluster view has no ring for this namespace")?;
    let (_, partition) = view.place(namespace, key);
    let owners = ring.preference_list(partition).iter().map(|node| (*node, "owner"));
    let others = view.other_owners(copies, partition).iter().map(|node| (*node, "other owner"));
    let mut roles = BTreeMap::new();
    for (position, (node, role)) in owners.chain(others).enumerate() {
        roles.entry(view.name_of(node)).or_insert((position, role));
    }
    Ok(roles)
}

/// Returns the state of a version, judging expiry by the clock of the node that stores it.
fn state(version: &StoredVersion, wall_ms: u64) -> &'static str {
    match version {
        StoredVersion { bytes: None, .. } => "tombstone",
        StoredVersion { expires_at: Some(at), .. } if *at <= wall_ms => "expired",
        StoredVersion { .. } => "value",
    }
}

fn text(key: &str, reports: &[NodeReport]) -> String {
    let mut rows = vec![row(["NODE", "ROLE", "STATE", "WRITTEN", "EXPIRES", "SIZE", "VERSION", "HINTS"])];
    let mut problems = String::new();
    let mut commands = String::new();
    let stored = reports.iter().flat_map(|report| &report.result).flat_map(|state| stored_versions(&state.content));
    let format =
        VersionFormat::new(reports.iter().map(|report| &report.node)).among(stored.map(|version| version.dot.actor));
    for NodeReport { node, role, result } in reports {
        let name = node.as_str();
        let state = match result {
            Ok(state) => state,
            Err(error) => {
                problems.push_str(&format!("{name}: {error}\n"));
                continue;
            }
        };
        // Show a node that is not an owner only if it stores the key.
        if role.is_none() && state.content == KeyContent::Nothing {
            continue;
        }
        if let Some(command) = redis_command(state) {
            commands.push_str(&format!("  {name}: {command}\n"));
        }
        let role = role.unwrap_or("fallback");
        let hints: Vec<&str> = state.hints.iter().map(|owner| owner.as_str()).collect();
        let hints = if hints.is_empty() { "-".to_owned() } else { hints.join(" ") };
        match &state.content {
            KeyContent::Unreadable(cause) => {
                rows.push(row([name, role, "unreadable", "-", "-", "-", "-", &hints]));
                problems.push_str(&format!("{name}: {cause}\n"));
            }
            KeyContent::Record { versions, .. } if !versions.is_empty() => {
                rows.extend(
                    versions.iter().map(|version| version_row(name, role, version, &format, state.wall_ms, &hints)),
                );
            }
            KeyContent::Nothing | KeyContent::Record { .. } => {
                rows.push(row([name, role, "nothing", "-", "-", "-", "-", &hints]));
            }
        }
    }
    let gap = if problems.is_empty() { "" } else { "\n" };
    if !commands.is_empty() {
        commands.insert_str(0, "\nTo read a record from Redis, run this on the node's host:\n");
    }
    format!("key {}: {}\n\n{}{commands}{gap}{problems}", escape(key.as_bytes()), summary(reports), table(&rows))
}

/// Returns the shell command that reads the record from the node's Redis server, if the node has both.
fn redis_command(state: &KeyState) -> Option<String> {
    let arguments = state.redis_arguments.as_ref().filter(|_| state.content != KeyContent::Nothing)?;
    let quoted: Vec<String> = arguments.iter().map(shell_quote).collect();
    Some(format!("redis-cli {}", quoted.join(" ")))
}

fn version_row(
    name: &str,
    role: &str,
    version: &StoredVersion,
    format: &VersionFormat,
    wall_ms: u64,
    hints: &str,
) -> Vec<String> {
    let format_gap = |later: u64, earlier: u64| span(Duration::from_millis(later.saturating_sub(earlier)));
    let expires = match version.expires_at {
        None => "never".to_owned(),
        Some(at) if at > wall_ms => format!("in {}", format_gap(at, wall_ms)),
        Some(at) => format!("{} ago", format_gap(wall_ms, at)),
    };
    let written = format!("{} ago", format_gap(wall_ms, version.stamp.wall_ms()));
    let size = version.bytes.map_or_else(|| "-".to_owned(), bytes);
    row([name, role, state(version, wall_ms), &written, &expires, &size, &format.dot(version.dot), hints])
}

/// Summarizes whether the responding owners agree.
fn summary(reports: &[NodeReport]) -> String {
    let digests: Vec<Option<u64>> = owners(reports).map(|state| digest(&state.content)).collect();
    let same = digests.windows(2).all(|pair| pair[0] == pair[1]);
    match digests.as_slice() {
        [] => "no owner responded".to_owned(),
        [None, ..] if same => "not found on any owner".to_owned(),
        [_] => "only one owner responded".to_owned(),
        agreeing if same => format!("{} owners agree", agreeing.len()),
        _ => "the owners disagree".to_owned(),
    }
}

fn owners(reports: &[NodeReport]) -> impl Iterator<Item = &KeyState> {
    reports.iter().filter(|report| report.role.is_some()).filter_map(|report| report.result.as_ref().ok())
}

fn stored_versions(content: &KeyContent) -> &[StoredVersion] {
    if let KeyContent::Record { versions, .. } = content { versions } else { &[] }
}

fn digest(content: &KeyContent) -> Option<u64> {
    if let KeyContent::Record { digest, .. } = content { Some(*digest) } else { None }
}

fn object(key: &str, reports: &[NodeReport]) -> Value {
    let version = |version: &StoredVersion, wall_ms: u64| {
        json!({
            "dot": version.dot.to_string(), "hlc": version.stamp.to_string(), "state": state(version, wall_ms),
            "expires_at": version.expires_at, "bytes": version.bytes,
        })
    };
    let node = |NodeReport { node, role, result }: &NodeReport| match result {
        Err(error) => json!({"id": node.as_str(), "role": role, "error": error}),
        Ok(state @ KeyState { content: held, hints, wall_ms, .. }) => {
            let versions = stored_versions(held);
            json!({
                "id": node.as_str(),
                "role": role,
                "digest": digest(held).map(|digest| format!("{digest:016x}")),
                "unreadable": if let KeyContent::Unreadable(cause) = held { Some(cause) } else { None },
                "versions": versions.iter().map(|stored| version(stored, *wall_ms)).collect::<Vec<_>>(),
                "redis_command": redis_command(state),
                "hints_for": hints.iter().map(|owner| owner.as_str()).collect::<Vec<_>>(),
            })
        }
    };
    json!({"key": key, "nodes": reports.iter().map(node).collect::<Vec<_>>()})
}

#[cfg(test)]
mod tests {
    use dynamomini_model::hash::ClusterHash;
    use dynamomini_model::types::Epoch;
    use dynamomini_model::version::{Actor, Dot, Stamp};

    use super::*;

    fn report(node: &str, digest: u64, bytes: Option<u64>, hints: &[&str]) -> NodeReport {
        let actor = Actor { node: ClusterHash::node_id(&"n1".parse().unwrap()), epoch: Epoch(digest / 10) };
        let dot = Dot { actor, counter: digest };
        let version = StoredVersion { dot, stamp: Stamp::at(40_000), expires_at: None, bytes };
        let held = KeyContent::Record { digest, versions: vec![version] };
        let hints = hints.iter().map(|name| name.parse().unwrap()).collect();
        NodeReport {
            node: node.parse().unwrap(),
            role: Some("owner"),
            result: Ok(KeyState { content: held, hints, wall_ms: 100_000, redis_arguments: None }),
        }
    }

    #[test]
    fn reports_whether_owners_agree() {
        let mut reports = vec![report("n1", 7, Some(5), &[]), report("n2", 7, Some(5), &[])];
        assert!(text("k", &reports).starts_with("key k: 2 owners agree\n"), "{}", text("k", &reports));
        reports.push(report("n3", 8, None, &["n1"]));
        let text = text("k", &reports);
        assert!(text.contains("the owners disagree") && text.contains("n3    owner  tombstone  1m 0s ago"), "{text}");
        assert_eq!(object("k", &reports)["nodes"][2]["hints_for"][0], "n1");
    }

    #[test]
    fn shows_epochs_if_owners_store_different_ones() {
        let mut reports = vec![report("n1", 7, Some(5), &[]), report("n2", 8, Some(5), &[])];
        let same_epoch = text("k", &reports);
        assert!(same_epoch.contains(" n1:7 ") && same_epoch.contains(" n1:8 "), "{same_epoch}");
        reports.push(report("n3", 17, Some(5), &[]));
        let two_epochs = text("k", &reports);
        assert!(two_epochs.contains(" n1.0:7 ") && two_epochs.contains(" n1.1:17 "), "{two_epochs}");
        let id = ClusterHash::node_id(&reports[0].node);
        assert_eq!(object("k", &reports)["nodes"][0]["versions"][0]["dot"], format!("{id}.0:7"));
    }

    #[test]
    fn omits_non_owners_without_the_key() {
        let idle = NodeReport {
            node: "n4".parse().unwrap(),
            role: None,
            result: Ok(KeyState { content: KeyContent::Nothing, hints: Vec::new(), wall_ms: 0, redis_arguments: None }),
        };
        let down = NodeReport { node: "n5".parse().unwrap(), role: None, result: Err("gone".to_owned()) };
        let text = text("k", &[report("n1", 7, Some(5), &[]), idle, down]);
        assert!(!text.contains("n4") && text.ends_with("n5: gone\n"), "{text}");
    }
}
