//! `dynamomini key`: what each node holds of one key.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Subcommand;
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::cli::connect::{Connect, KeyForm, escape};
use crate::cli::table::{row, table};
use crate::cli::{Context, Said};
use crate::client::Client;
use crate::common::meter::quantity::{bytes, span};
use crate::model::types::{Namespace, NodeName};
use crate::placement::view::ClusterView;
use crate::wire::blob::Blob;
use crate::wire::examine::{ExamineRequest, Examined, HeldVersion, KeyContent, KeyState};

/// Arguments of `key`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Show what each replica holds of a key, side by side.
    #[command(
        after_help = "Every node is asked for what its own storage has, without merging or repairing anything. STATE is value, \
expired, tombstone (deleted), nothing, or unreadable; several lines of one node are siblings. HINTS names owners that lack the \
key as far as this node knows: it brings it to them. Replicas that do not hold the same become equal by themselves within \
half a minute or so. Exit status 1 when a node does not answer. It needs an administrator's certificate.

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
    form: KeyForm,
    #[command(flatten)]
    connect: Connect,
}

/// What a node said of the key.
struct Line {
    node: NodeName,
    role: Option<&'static str>,
    said: Result<KeyState, String>,
}

impl Args {
    /// Asks and prints.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let What::Inspect(Inspect { key, form, connect }) = self.what;
        let bytes = form.read(&key)?;
        let lines =
            connect.run(context, async |client, config| ask_all(client, &config.namespace, Blob(bytes)).await)?;
        context.output.print(&object(&key, &lines), |_| text(&key, &lines))?;
        match lines.iter().filter(|line| line.said.is_err()).count() {
            0 => Ok(()),
            _ if context.output.is_json() => Err(Said.into()),
            silent => bail!("{silent} of {} nodes cannot be asked", lines.len()),
        }
    }
}

async fn ask_all(client: &Client, namespace: &Namespace, key: Blob) -> anyhow::Result<Vec<Line>> {
    let view = client.view();
    let roles = roles(&view, namespace, &key)?;
    let asked = view.info().members.iter().map(async |member| {
        let request = ExamineRequest::Key { namespace: namespace.clone(), key: key.clone() };
        let said = match client.examine(&member.name, request).await {
            Ok(Examined::Key(state)) => Ok(state),
            Ok(_) => Err("sent a reply of the wrong kind".to_owned()),
            Err(error) => Err(error.to_string()),
        };
        Line { node: member.name.clone(), role: roles.get(&member.name).map(|(_, role)| *role), said }
    });
    let mut lines = join_all(asked).await;
    let place = |line: &Line| roles.get(&line.node).map_or(usize::MAX, |(place, _)| *place);
    lines.sort_by(|one, other| (place(one), &one.node).cmp(&(place(other), &other.node)));
    Ok(lines)
}

/// The nodes that own the key, in their order.
fn roles(
    view: &ClusterView,
    namespace: &Namespace,
    key: &[u8],
) -> anyhow::Result<BTreeMap<NodeName, (usize, &'static str)>> {
    let copies = view.copies(namespace).with_context(|| format!("there is no namespace {namespace}"))?;
    let ring = view.ring(copies).context("the cluster's view lacks a ring, please report")?;
    let (_, partition) = view.place(namespace, key);
    let owners = ring.preference_list(partition).iter().map(|node| (*node, "owner"));
    let others = view.other_owners(copies, partition).iter().map(|node| (*node, "other owner"));
    let mut roles = BTreeMap::new();
    for (place, (node, role)) in owners.chain(others).enumerate() {
        roles.entry(view.name_of(node)).or_insert((place, role));
    }
    Ok(roles)
}

/// One version in a word, by the clock of whoever holds it.
fn state(version: &HeldVersion, wall_ms: u64) -> &'static str {
    match version {
        HeldVersion { bytes: None, .. } => "tombstone",
        HeldVersion { expires_at: Some(at), .. } if *at <= wall_ms => "expired",
        HeldVersion { .. } => "value",
    }
}

fn text(key: &str, lines: &[Line]) -> String {
    let mut rows = vec![row(["NODE", "ROLE", "STATE", "WRITTEN", "EXPIRES", "SIZE", "VERSION", "HINTS"])];
    let mut troubles = String::new();
    for Line { node, role, said } in lines {
        let name = node.as_str();
        let state = match said {
            Ok(state) => state,
            Err(error) => {
                troubles.push_str(&format!("{name}: {error}\n"));
                continue;
            }
        };
        // Others matter only when they hold something.
        if role.is_none() && state.held == KeyContent::Nothing {
            continue;
        }
        let role = role.unwrap_or("stand-in");
        let hints: Vec<&str> = state.hints.iter().map(|owner| owner.as_str()).collect();
        let hints = if hints.is_empty() { "-".to_owned() } else { hints.join(" ") };
        match &state.held {
            KeyContent::Unreadable(why) => {
                rows.push(row([name, role, "unreadable", "-", "-", "-", "-", &hints]));
                troubles.push_str(&format!("{name}: {why}\n"));
            }
            KeyContent::Record { versions, .. } if !versions.is_empty() => {
                rows.extend(versions.iter().map(|version| version_row(name, role, version, state.wall_ms, &hints)));
            }
            KeyContent::Nothing | KeyContent::Record { .. } => {
                rows.push(row([name, role, "nothing", "-", "-", "-", "-", &hints]));
            }
        }
    }
    let gap = if troubles.is_empty() { "" } else { "\n" };
    format!("key {}: {}\n\n{}{gap}{troubles}", escape(key.as_bytes()), verdict(lines), table(&rows))
}

fn version_row(name: &str, role: &str, version: &HeldVersion, wall_ms: u64, hints: &str) -> Vec<String> {
    let apart = |one: u64, other: u64| span(Duration::from_millis(one.saturating_sub(other)));
    let expires = match version.expires_at {
        None => "never".to_owned(),
        Some(at) if at > wall_ms => format!("in {}", apart(at, wall_ms)),
        Some(at) => format!("{} ago", apart(wall_ms, at)),
    };
    let written = format!("{} ago", apart(wall_ms, version.stamp.wall_ms()));
    let size = version.bytes.map_or_else(|| "-".to_owned(), bytes);
    row([name, role, state(version, wall_ms), &written, &expires, &size, &version.dot.to_string(), hints])
}

/// Whether the owners that answered hold the same.
fn verdict(lines: &[Line]) -> String {
    let held: Vec<Option<u64>> = owners(lines).map(|state| digest(&state.held)).collect();
    let same = held.windows(2).all(|pair| pair[0] == pair[1]);
    match held.as_slice() {
        [] => "no owner answers".to_owned(),
        [None, ..] if same => "no owner holds anything".to_owned(),
        [_] => "one owner answers".to_owned(),
        all if same => format!("{} owners hold the same", all.len()),
        _ => "its owners do not hold the same".to_owned(),
    }
}

fn owners(lines: &[Line]) -> impl Iterator<Item = &KeyState> {
    lines.iter().filter(|line| line.role.is_some()).filter_map(|line| line.said.as_ref().ok())
}

fn digest(held: &KeyContent) -> Option<u64> {
    if let KeyContent::Record { digest, .. } = held { Some(*digest) } else { None }
}

fn object(key: &str, lines: &[Line]) -> Value {
    let version = |version: &HeldVersion, wall_ms: u64| {
        json!({
            "dot": version.dot.to_string(), "hlc": version.stamp.to_string(), "state": state(version, wall_ms),
            "expires_at": version.expires_at, "bytes": version.bytes,
        })
    };
    let node = |Line { node, role, said }: &Line| match said {
        Err(error) => json!({"id": node.as_str(), "role": role, "error": error}),
        Ok(KeyState { held, hints, wall_ms }) => {
            let versions = if let KeyContent::Record { versions, .. } = held { versions.as_slice() } else { &[] };
            json!({
                "id": node.as_str(),
                "role": role,
                "digest": digest(held).map(|digest| format!("{digest:016x}")),
                "unreadable": if let KeyContent::Unreadable(why) = held { Some(why) } else { None },
                "versions": versions.iter().map(|one| version(one, *wall_ms)).collect::<Vec<_>>(),
                "hints_for": hints.iter().map(|owner| owner.as_str()).collect::<Vec<_>>(),
            })
        }
    };
    json!({"key": key, "nodes": lines.iter().map(node).collect::<Vec<_>>()})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::{Epoch, NodeId};
    use crate::model::version::{Actor, Dot, Stamp};

    fn line(node: &str, digest: u64, bytes: Option<u64>, hints: &[&str]) -> Line {
        let dot = Dot { actor: Actor { node: NodeId(1), epoch: Epoch(2) }, counter: digest };
        let version = HeldVersion { dot, stamp: Stamp::at(40_000), expires_at: None, bytes };
        let held = KeyContent::Record { digest, versions: vec![version] };
        let hints = hints.iter().map(|name| name.parse().unwrap()).collect();
        Line { node: node.parse().unwrap(), role: Some("owner"), said: Ok(KeyState { held, hints, wall_ms: 100_000 }) }
    }

    #[test]
    fn replicas_are_shown_side_by_side_and_a_difference_is_said() {
        let mut lines = vec![line("n1", 7, Some(5), &[]), line("n2", 7, Some(5), &[])];
        assert!(text("k", &lines).starts_with("key k: 2 owners hold the same\n"), "{}", text("k", &lines));
        lines.push(line("n3", 8, None, &["n1"]));
        let text = text("k", &lines);
        assert!(text.contains("do not hold the same") && text.contains("n3    owner  tombstone  1m 0s ago"), "{text}");
        assert_eq!(object("k", &lines)["nodes"][2]["hints_for"][0], "n1");
    }

    #[test]
    fn who_owns_nothing_and_holds_nothing_is_left_out() {
        let idle = Line {
            node: "n4".parse().unwrap(),
            role: None,
            said: Ok(KeyState { held: KeyContent::Nothing, hints: Vec::new(), wall_ms: 0 }),
        };
        let silent = Line { node: "n5".parse().unwrap(), role: None, said: Err("gone".to_owned()) };
        let text = text("k", &[line("n1", 7, Some(5), &[]), idle, silent]);
        assert!(!text.contains("n4") && text.ends_with("n5: gone\n"), "{text}");
    }
}
