//! `dynamomini status`: the status of each node.

use std::time::Duration;

use anyhow::bail;
use dynamomini_client::Client;
use dynamomini_common::meter::quantity::{bytes, span};
use dynamomini_doctor::{Examination, Finding};
use dynamomini_node::admin;
use dynamomini_wire::examine::{Membership, NodeReport};
use dynamomini_wire::sync::SyncStatus;
use serde_json::{Value, json};

use crate::collect::StatusResponse;
use crate::connect::Connect;
use crate::redraw::Frame;
use crate::table::{row, table};
use crate::{AlreadyReported, Context, collect, redraw};

/// Arguments of `status`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Queries all nodes in parallel, waiting up to --timeout for each. The exit status is 1 if a node does not respond.
Problems with readiness, storage and connections are listed below the table, as `doctor` reports them.

STATE     up, joining, leaving, removed, not ready, catching-up, or a problem of the storage, such
          as storage slow. A node that does not respond is unreachable, until the others confirm
          that it is stopped or down
KEYS      the number of stored keys, including tombstones. \"-\" means that the node's store does
          not respond
HINTS     the number of writes that the node holds for other nodes. \"-\" means that it is still
          counting them
COMPARED  how long ago anti-entropy last compared the node's partitions with their other replicas.
          Partitions are compared at different times, and the oldest comparison is shown. \"-\"
          means that some partition has not yet been compared with all of its other replicas, or
          that there are no other replicas
PEERS     the number of nodes that this node is connected to, out of all other nodes
GOSSIP    the number of members that respond to probes, out of all. Nodes that have been removed are
          not counted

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
                let timeout = redraw::timeout_for(interval);
                redraw::run(context, interval, count, async || Some(frame(client, timeout).await.0)).await
            });
        }
        let (frame, reports) = connect.run(context, async |client, config| Ok(frame(client, config.timeout).await))?;
        context.output.print(&frame.object, |_| frame.text.clone())?;
        match reports.iter().filter(|(_, response)| response.is_err()).count() {
            0 => Ok(()),
            _ if context.output.is_json() => Err(AlreadyReported.into()),
            down => bail!("{down} of {} nodes did not respond", reports.len()),
        }
    }
}

async fn frame(client: &Client, timeout: Duration) -> (Frame, Vec<StatusResponse>) {
    let (view, reports) = collect::statuses(client, timeout).await;
    let examination = collect::examine_statuses(client, timeout, &view, &reports).await;
    let nodes: Vec<Value> = reports.iter().map(object).collect();
    let object = json!({"cluster": view.info().cluster.as_str(), "nodes": nodes});
    (Frame { object, text: text(&reports, &examination) }, reports)
}

fn text(reports: &[StatusResponse], examination: &Examination) -> String {
    let head =
        ["NODE", "STATE", "VERSION", "ENGINE", "KEYS", "BYTES", "HINTS", "COMPARED", "UPTIME", "PEERS", "GOSSIP"];
    let mut rows = vec![row(head)];
    for (member, response) in reports {
        let state = &examination.state(&member.name).to_string();
        let Ok(status) = response else {
            rows.push(row([member.name.as_str(), state]));
            continue;
        };
        let gossip = match &status.stats.membership {
            Membership::Counted { alive, total } => format!("{alive}/{total}"),
            Membership::Unknown(reason) => reason.clone(),
        };
        let up = status.stats.peers.iter().filter(|peer| peer.is_up()).count();
        let [keys, size, hints] = store_cells(status);
        rows.push(row([
            member.name.as_str(),
            state,
            &status.version,
            &status.storage.engine,
            &keys,
            &size,
            &hints,
            &oldest_comparison(&status.stats.sync),
            &span(Duration::from_secs(status.uptime_s)),
            &format!("{up}/{}", status.stats.peers.len()),
            &gossip,
        ]));
    }
    format!("{}{}{}", table(&rows), problems(examination), change_in_progress(reports))
}

/// Formats the findings, after an empty line. Returns an empty string if there are none.
pub(super) fn problems(examination: &Examination) -> String {
    let describe = |Finding { summary, evidence, .. }: &Finding| format!("{summary}\n  {evidence}\n");
    let problems: String = examination.diagnosis.findings.iter().map(describe).collect();
    if problems.is_empty() { problems } else { format!("\n{problems}") }
}

/// Formats the number of keys, the size and the number of hints of a node's store.
pub(super) fn store_cells(status: &NodeReport) -> [String; 3] {
    let cells = [
        status.storage.has_size().then(|| status.storage.keys.to_string()),
        status.storage.has_size().then(|| bytes(status.storage.bytes)),
        status.stats.hints_counted.then(|| status.hints.to_string()),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

/// Describes the ownership change in progress, according to the newest layout that any node reported.
fn change_in_progress(reports: &[StatusResponse]) -> String {
    let layouts = reports.iter().filter_map(|(_, response)| Some(&response.as_ref().ok()?.stats.layout));
    let Some(change) = layouts.max_by_key(|layout| layout.version).and_then(|layout| layout.change.as_ref()) else {
        return String::new();
    };
    let since = change.since;
    let stage = change.stage.describe();
    let changes = change.what.join("; ");
    format!("\nownership change in progress (layout-{since}, {stage}): {changes}; see `dynamomini tasks list`\n")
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
        Ok(status) => admin::report(&status.clone().into()),
    };
    if let (Some(fields), Value::Object(details)) = (object.as_object_mut(), details) {
        fields.extend(details);
    }
    object
}
