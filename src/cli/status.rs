//! `dynamomini status`: the status of each node.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::bail;
use serde_json::{Value, json};

use crate::cli::collect::{self, StatusResponse};
use crate::cli::connect::Connect;
use crate::cli::redraw::Frame;
use crate::cli::table::{row, table};
use crate::cli::{AlreadyReported, Context, redraw};
use crate::common::meter::quantity::{bytes, span};
use crate::model::types::NodeName;
use crate::node::admin;
use crate::wire::status::{NodeStatus, PeerStatus};
use crate::wire::sync::SyncStatus;

/// Arguments of `status`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Queries all nodes in parallel, waiting up to --timeout for each. The exit status is 1 if a node does not respond.

STATE     up, not ready or down. If a node is not up, the reason is printed below the table
KEYS      the number of stored keys, including tombstones. \"-\" means that the node's store does not respond
COMPARED  how long ago anti-entropy last compared the node's partitions with their other replicas. Partitions are
          compared at different times, and the oldest comparison is shown. \"-\" means that some partition has not
          yet been compared with all of its other replicas, or that there are no other replicas
PEERS     the number of nodes that this node is connected to, out of all other nodes
GOSSIP    the number of live members, out of all members known to the node

Examples:
  dynamomini status
  dynamomini status --watch
  dynamomini status --json | jq '.nodes[] | select(.health != \"ok\") | .id'"
)]
pub(crate) struct Args {
    /// Refresh the table until Ctrl-C. DURATION is the refresh interval, and defaults to 2s.
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "2s", value_parser = redraw::interval)]
    watch: Option<Duration>,
    /// With --watch, stop after this many refreshes.
    #[arg(long, value_name = "NUMBER", requires = "watch")]
    count: Option<u64>,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { watch: interval, count, connect } = self;
        if let Some(interval) = interval {
            return connect.run(context, async |client, _| {
                redraw::run(context, interval, count, async || {
                    let (_, reports) = collect::statuses(client, redraw::timeout_for(interval)).await;
                    let cluster = client.view().info().cluster.clone();
                    Some(Frame { object: cluster_object(cluster.as_str(), &reports), text: text(&reports) })
                })
                .await
            });
        }
        let (cluster, reports) = connect.run(context, async |client, config| {
            let (_, reports) = collect::statuses(client, config.timeout).await;
            Ok((client.view().info().cluster.clone(), reports))
        })?;
        context.output.print(&cluster_object(cluster.as_str(), &reports), |_| text(&reports))?;
        match reports.iter().filter(|(_, response)| response.is_err()).count() {
            0 => Ok(()),
            _ if context.output.is_json() => Err(AlreadyReported.into()),
            down => bail!("{down} of {} nodes did not respond", reports.len()),
        }
    }
}

fn cluster_object(cluster: &str, reports: &[StatusResponse]) -> Value {
    json!({"cluster": cluster, "nodes": reports.iter().map(object).collect::<Vec<_>>()})
}

fn text(reports: &[StatusResponse]) -> String {
    let head = [
        "NODE", "STATE", "VERSION", "ENGINE", "HEALTH", "KEYS", "BYTES", "HINTS", "COMPARED", "UPTIME", "PEERS",
        "GOSSIP",
    ];
    let mut rows = vec![row(head)];
    let mut problems = String::new();
    for (member, response) in reports {
        let Ok(status) = response else {
            rows.push(row([member.name.as_str(), "down"]));
            continue;
        };
        let up = status.peers.iter().filter(|peer| peer.state == "up").count();
        let health = status.health.split(':').next().unwrap_or_default();
        let [keys, size] = size_cells(status);
        rows.push(row([
            member.name.as_str(),
            if status.not_ready.is_empty() { "up" } else { "not ready" },
            &status.version,
            &status.engine,
            health,
            &keys,
            &size,
            &status.hints.to_string(),
            &oldest_comparison(&status.sync),
            &span(Duration::from_secs(status.uptime_s)),
            &format!("{up}/{}", status.peers.len()),
            &status.gossip,
        ]));
        if status.health != "ok" {
            problems.push_str(&format!("{}: {}\n", member.name, status.health));
        }
        for reason in &status.not_ready {
            problems.push_str(&format!("{}: {reason}\n", member.name));
        }
        for text in &status.layout.overruled {
            problems.push_str(&format!("{}: {text}\n", member.name));
        }
    }
    let statuses = || reports.iter().filter_map(|(_, response)| response.as_ref().ok());
    // Skip peers that are down. Each of them is reported once further below.
    let is_up = |peer: &&PeerStatus| statuses().any(|status| status.node == peer.name);
    problems.push_str(&cuts(statuses().map(|status| (&status.node, status.peers.iter().filter(is_up).collect()))));
    problems.push_str(&change_in_progress(reports));
    for (member, response) in reports {
        if let Err(error) = response {
            problems.push_str(&format!("{}: {error}\n", member.name));
        }
    }
    let gap = if problems.is_empty() { "" } else { "\n" };
    format!("{}{gap}{problems}", table(&rows))
}

/// Formats the number of keys and the size of a node's store.
pub(super) fn size_cells(status: &NodeStatus) -> [String; 2] {
    if status.has_size() { [status.keys.to_string(), bytes(status.bytes)] } else { ["-", "-"].map(str::to_owned) }
}

/// Describes the broken links, given the peers of each node. Nodes that cannot reach the same peers share a line, so a
/// cut between two sites takes two lines. Each line shows the state of one of its links.
fn cuts<'a>(nodes: impl Iterator<Item = (&'a NodeName, Vec<&'a PeerStatus>)>) -> String {
    let mut groups: BTreeMap<Vec<&str>, (Vec<&str>, &str)> = BTreeMap::new();
    for (node, mut peers) in nodes {
        peers.retain(|peer| peer.state != "up");
        let Some(first) = peers.first() else { continue };
        let unreachable = peers.iter().map(|peer| peer.name.as_str()).collect();
        groups.entry(unreachable).or_insert((Vec::new(), &first.state)).0.push(node.as_str());
    }
    let line = |(unreachable, (nodes, state)): (Vec<&str>, (Vec<&str>, &str))| {
        format!("{} cannot reach {} ({state})\n", nodes.join(", "), unreachable.join(", "))
    };
    groups.into_iter().map(line).collect()
}

/// Describes the ownership change in progress, according to the newest layout that any node reported.
fn change_in_progress(reports: &[StatusResponse]) -> String {
    let layouts = reports.iter().filter_map(|(_, response)| Some(&response.as_ref().ok()?.layout));
    let Some(change) = layouts.max_by_key(|layout| layout.version).and_then(|layout| layout.change.as_ref()) else {
        return String::new();
    };
    let since = change.since;
    let stage = change.stage.as_str();
    let changes = change.what.join("; ");
    format!("ownership change in progress (layout-{since}, {stage}): {changes}; see `dynamomini tasks list`\n")
}

/// Formats the time since the last anti-entropy comparison, taking the maximum over the node's partitions and peers.
/// Returns `-` if some partition has not been compared yet.
fn oldest_comparison(sync: &SyncStatus) -> String {
    let oldest = sync.peers.iter().map(|peer| peer.oldest_ms).collect::<Option<Vec<u64>>>().unwrap_or_default();
    oldest.into_iter().max().map_or_else(|| "-".to_owned(), |age| span(Duration::from_millis(age)))
}

fn object((member, response): &StatusResponse) -> Value {
    let mut object = json!({
        "id": member.name.as_str(),
        "quic": member.quic,
        "zone": member.zone.as_str(),
        "weight": member.weight,
        "reachable": response.is_ok(),
    });
    let details = match response {
        Err(error) => json!({"error": error}),
        Ok(status) => admin::report(status),
    };
    if let (Some(fields), Value::Object(details)) = (object.as_object_mut(), details) {
        fields.extend(details);
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cut_takes_one_line_per_side() {
        let names = ["a1", "a2", "b1", "b2"].map(|name| NodeName::new(name).unwrap());
        let peers = |node: &NodeName| -> Vec<PeerStatus> {
            let peer = |name: &NodeName| {
                let state = if name.as_str()[..1] == node.as_str()[..1] { "up" } else { "down: timed out" };
                PeerStatus { name: name.clone(), quic: String::new(), state: state.to_owned(), rtt_us: None }
            };
            names.iter().map(peer).collect()
        };
        let peers = names.each_ref().map(peers);
        assert_eq!(
            cuts(names.iter().zip(peers.iter().map(|peers| peers.iter().collect()))),
            "b1, b2 cannot reach a1, a2 (down: timed out)\na1, a2 cannot reach b1, b2 (down: timed out)\n"
        );
    }
}
