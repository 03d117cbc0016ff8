//! `dynamomini status`: the status of each node.

use std::time::Duration;

use anyhow::bail;
use serde_json::{Value, json};

use crate::cli::connect::Connect;
use crate::cli::redraw::{Frame, StatusResponse};
use crate::cli::table::{row, table};
use crate::cli::{AlreadyReported, Context, redraw};
use crate::common::meter::quantity::{bytes, span};
use crate::model::types::NodeName;
use crate::node::admin;
use crate::wire::sync::SyncStatus;

/// Arguments of `status`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Queries all nodes in parallel, waiting up to --timeout for each. The exit status is 1 if a node does not respond.

STATE     up, not ready or down. If a node is not up, the reason is printed below the table
KEYS      the number of stored keys, including tombstones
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
                    let reports = redraw::fetch_statuses(client, redraw::timeout_for(interval)).await;
                    let cluster = client.view().info().cluster.clone();
                    Some(Frame { object: cluster_object(cluster.as_str(), &reports), text: text(&reports) })
                })
                .await
            });
        }
        let (cluster, reports) = connect.run(context, async |client, config| {
            let reports = redraw::fetch_statuses(client, config.timeout).await;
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
    let is_down = |name: &NodeName| reports.iter().any(|(member, response)| member.name == *name && response.is_err());
    for (member, response) in reports {
        let Ok(status) = response else {
            rows.push(row([member.name.as_str(), "down"]));
            continue;
        };
        let up = status.peers.iter().filter(|peer| peer.state == "up").count();
        let health = status.health.split(':').next().unwrap_or_default();
        rows.push(row([
            member.name.as_str(),
            if status.not_ready.is_empty() { "up" } else { "not ready" },
            &status.version,
            &status.engine,
            health,
            &status.keys.to_string(),
            &bytes(status.bytes),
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
        // Skip peers that are down. Each of them is reported once further below, instead of once by every node that
        // cannot reach it.
        for peer in status.peers.iter().filter(|peer| peer.state != "up" && !is_down(&peer.name)) {
            problems.push_str(&format!("{} cannot reach {} ({})\n", member.name, peer.name, peer.state));
        }
    }
    problems.push_str(&change_in_progress(reports));
    for (member, response) in reports {
        if let Err(error) = response {
            problems.push_str(&format!("{}: {error}\n", member.name));
        }
    }
    let gap = if problems.is_empty() { "" } else { "\n" };
    format!("{}{gap}{problems}", table(&rows))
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
