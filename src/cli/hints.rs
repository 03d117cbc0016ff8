//! `dynamomini hints`: shows pending hints, and optionally waits until they are delivered.
//!
//! Nodes deliver hints on their own, so this subcommand only observes. A hint's age is measured by the node that stores
//! it.

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::bail;
use dynamomini_common::meter::quantity::{bytes, span};
use dynamomini_node::admin;
use dynamomini_wire::examine::NodeReport;
use dynamomini_wire::hints::HintsFor;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::collect::StatusResponse;
use crate::connect::Connect;
use crate::table::{row, table};
use crate::waiting::WaitFlags;
use crate::{AlreadyReported, Context, collect, output};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `hints`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "When a replica misses a write, another node stores a hint. That node delivers the write once the \
replica is back (hinted handoff).

In the table, NODE is the node that stores the hints, and TARGET is the replica that missed the writes. HINTS is the \
number of hints. BYTES is the size of the hints themselves, not of the data to be delivered. The storage.hints_max \
setting limits the number of hints for each TARGET. At that limit, NODE stops adding hints and instead marks whole \
partitions for delivery. MARKED is the number of marked partitions. OLDEST is the age of the oldest hint or mark.

With --wait, the command waits for the delivery of the writes that were pending when it started. It does not wait for \
newer hints. The exit status is 1 if a node does not respond, or if the wait exceeds --within.

Examples:
  dynamomini hints
  dynamomini hints --wait --within 5m"
)]
pub(crate) struct Args {
    #[command(flatten)]
    waiting: WaitFlags,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { waiting: WaitFlags { wait, within }, connect } = self;
        let (reports, pending) = connect.run(context, async |client, config| {
            let started = Instant::now();
            let show_progress = std::io::stderr().is_terminal();
            loop {
                // Each node measures the age of its hints after this moment, however long its response takes.
                let age = started.elapsed();
                let (_, reports) = collect::statuses(client, config.timeout).await;
                let pending = count_pending(&reports, age);
                let timed_out = within.is_some_and(|within| started.elapsed() >= within);
                if !wait || pending == Some(0) || timed_out {
                    if wait && show_progress {
                        output::progress("");
                    }
                    return Ok((reports, pending));
                }
                if show_progress {
                    let pending =
                        pending.map_or_else(|| "not counted yet".to_owned(), |pending| format!("{pending} pending"));
                    output::progress(&format!("hints: {pending}"));
                }
                sleep(POLL_INTERVAL).await;
            }
        })?;
        let nodes: Vec<Value> = reports.iter().map(object).collect();
        context.output.print(&json!({"done": pending == Some(0), "nodes": nodes}), |_| text(&reports))?;
        let unreachable = reports.iter().filter(|(_, response)| response.is_err()).count();
        match (unreachable, wait && pending != Some(0)) {
            (0, false) => Ok(()),
            _ if context.output.is_json() => Err(AlreadyReported.into()),
            (0, true) => bail!("timed out before all hints were delivered; a node may be down"),
            _ => bail!("{unreachable} of {} nodes did not respond", reports.len()),
        }
    }
}

/// Returns an upper bound on the number of hints that are at least `age` old. A whole partition that is marked for
/// delivery counts as one hint.
pub(crate) fn count_older(hints: &HintsFor, age: Duration) -> u64 {
    if u128::from(hints.oldest_ms) >= age.as_millis() { hints.count + hints.marked } else { 0 }
}

/// Sums [`count_older`] over all nodes. Returns `None` if a node did not respond or is still counting its hints.
fn count_pending(reports: &[StatusResponse], age: Duration) -> Option<u64> {
    let mut pending = 0;
    for (_, response) in reports {
        let status = response.as_ref().ok().filter(|status| status.stats.hints_counted)?;
        pending += status.stats.hints_for.iter().map(|hints| count_older(hints, age)).sum::<u64>();
    }
    Some(pending)
}

fn text(reports: &[StatusResponse]) -> String {
    let mut rows = vec![row(["NODE", "TARGET", "HINTS", "BYTES", "MARKED", "OLDEST"])];
    let mut problems = String::new();
    for (member, response) in reports {
        let status: &NodeReport = match response {
            Ok(status) => status,
            Err(error) => {
                problems.push_str(&format!("{}: {error}\n", member.name));
                continue;
            }
        };
        rows.extend(status.stats.hints_for.iter().map(|hints| {
            row([
                member.name.as_str(),
                hints.name.as_str(),
                &hints.count.to_string(),
                &bytes(hints.bytes),
                &hints.marked.to_string(),
                &span(Duration::from_millis(hints.oldest_ms)),
            ])
        }));
        if !status.stats.hints_counted {
            problems.push_str(&format!("{}: still counting its hints\n", member.name));
        }
    }
    if rows.len() == 1 && problems.is_empty() {
        return "no hints\n".to_owned();
    }
    let gap = if problems.is_empty() { "" } else { "\n" };
    format!("{}{gap}{problems}", table(&rows))
}

fn object((member, response): &StatusResponse) -> Value {
    match response {
        Ok(status) => json!({
            "id": member.name.as_str(),
            "counted": status.stats.hints_counted,
            "hints_for": status.stats.hints_for.iter().map(admin::hints_for).collect::<Vec<_>>(),
        }),
        Err(error) => json!({"id": member.name.as_str(), "error": error.to_string()}),
    }
}
