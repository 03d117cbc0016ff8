//! `dynamomini tasks`: lists and controls background tasks, such as ownership changes and repairs.

mod merge;

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::{anyhow, bail};
use clap::Subcommand;
use dynamomini_client::Client;
use dynamomini_common::meter::quantity::{bytes, span};
use dynamomini_model::types::NodeName;
use dynamomini_placement::layout::Change;
use dynamomini_wire::layout::SafetyOverride;
use dynamomini_wire::tasks::{TaskKind, TaskOrder, TaskState, TasksReport};
pub(crate) use merge::{TaskSummary, merge};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::connect::Connect;
use crate::table::{row, table};
use crate::{AlreadyReported, Context, Usage, confirm, output, waiting};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `tasks`.
#[derive(Debug, clap::Args)]
#[command(after_help = "KIND   rebalance: a whole ownership change, such as a node joining or leaving
       copy: one node fetches the partitions that were newly assigned to it
       cleanup (\"shed\" in JSON): one node deletes the partitions that it no longer owns
       repair: an anti-entropy run started with the `repair` command, or the recovery of a node
STATE  pending, running, paused, done, failed or cancelled
DONE   the number of completed partitions, out of the total. If namespaces have different
       replication factors (N), each partition is counted once for each distinct replication factor

Without a subcommand, the tasks are listed. Each node remembers its last 16 finished tasks. Repairs are an exception: \
a node remembers only the most recent repair. Pausing, resuming and cancelling require an administrator certificate.

Examples:
  dynamomini tasks list
  dynamomini tasks pause layout-7
  dynamomini tasks resume layout-7
  dynamomini tasks wait layout-7 --within 10m
  dynamomini tasks list --json | jq -r '.tasks[] | select(.state == \"running\") | .id'")]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the running and recently finished tasks of all nodes.
    List {
        #[command(flatten)]
        connect: Connect,
    },
    /// Show one task.
    Show {
        /// The task ID, as shown by `list`.
        id: String,
        #[command(flatten)]
        connect: Connect,
    },
    /// Pause a `copy` or `cleanup` task. Pausing a `rebalance` task pauses the copying on all nodes. A task stays paused
    /// even if its node restarts.
    Pause {
        /// The task ID, as shown by `list`.
        id: String,
        #[command(flatten)]
        connect: Connect,
    },
    /// Resume a paused task.
    Resume {
        /// The task ID, as shown by `list`.
        id: String,
        #[command(flatten)]
        connect: Connect,
    },
    /// Cancel a `rebalance` or `copy` task. This cancels the whole ownership change that the task belongs to. The data
    /// stays with the nodes that owned it before the change.
    Cancel {
        /// The task ID, as shown by `list`.
        id: String,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        connect: Connect,
    },
    /// Wait for a task to finish. The exit status is 1 unless the task succeeded.
    Wait {
        /// The task ID, as shown by `list`.
        id: String,
        /// The maximum time to wait, such as 30s or 5m. By default there is no limit.
        #[arg(long, value_name = "DURATION", value_parser = waiting::within)]
        within: Option<Duration>,
        #[command(flatten)]
        connect: Connect,
    },
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        if self.command.is_some() && (self.connect.node().is_some() || !self.connect.to_flags().is_empty()) {
            return Err(Usage("give the connection flags after the subcommand".to_owned()).into());
        }
        match self.command.unwrap_or(Command::List { connect: self.connect }) {
            Command::List { connect } => connect.run(context, async |client, _| {
                let list = TaskList::new(client.tasks(TaskOrder::List).await?);
                context.output.print(&list.object(), |_| list.text(context.env.wall_ms()))
            }),
            Command::Show { id, connect } => connect.run(context, async |client, _| {
                let list = TaskList::new(client.tasks(TaskOrder::List).await?);
                show(context, list.find(&id)?)
            }),
            Command::Pause { id, connect } => pause_or_resume(context, connect, &id, TaskOrder::Pause(id.clone())),
            Command::Resume { id, connect } => pause_or_resume(context, connect, &id, TaskOrder::Resume(id.clone())),
            Command::Cancel { id, yes, connect } => {
                confirm::check(
                    context,
                    yes,
                    "this command cancels an ownership change and discards the data copied so far",
                )?;
                connect.run(context, async |client, _| cancel(context, client, &id, yes).await)
            }
            Command::Wait { id, within, connect } => {
                let task = connect.run(context, async |client, _| wait(client, &id, within).await)?;
                show(context, &task)?;
                match task.state {
                    TaskState::Done => Ok(()),
                    _ if context.output.is_json() => Err(AlreadyReported.into()),
                    state if state.has_ended() => bail!("task {id} is {}", state.as_str()),
                    _ => bail!("timed out; task {id} has not finished yet"),
                }
            }
        }
    }
}

/// The tasks of all nodes, and the nodes that did not respond.
struct TaskList {
    tasks: Vec<TaskSummary>,
    unreachable: Vec<(NodeName, String)>,
}

impl TaskList {
    fn new(report: TasksReport) -> Self {
        Self { tasks: merge(report.tasks), unreachable: report.silent }
    }

    fn find(&self, id: &str) -> anyhow::Result<&TaskSummary> {
        let unknown = || anyhow!("no responding node knows task {id}; see `dynamomini tasks list`");
        self.tasks.iter().find(|task| task.id == id).ok_or_else(unknown)
    }

    fn object(&self) -> Value {
        let unreachable = self.unreachable.iter().map(|(name, error)| json!({"id": name.as_str(), "error": error}));
        json!({"tasks": self.tasks.iter().map(TaskSummary::object).collect::<Vec<_>>(), "silent": unreachable.collect::<Vec<_>>()})
    }

    fn text(&self, now_ms: u64) -> String {
        let mut rows = vec![row([
            "ID",
            "KIND",
            "STATE",
            "PERCENT",
            "DONE",
            "RECORDS",
            "BYTES",
            "RATE",
            "LEFT",
            "STARTED",
            "DESCRIPTION",
        ])];
        rows.extend(self.tasks.iter().map(|task| {
            let ago = |ms: u64| {
                if ms == 0 {
                    "-".to_owned()
                } else {
                    format!("{} ago", span(Duration::from_millis(now_ms.saturating_sub(ms))))
                }
            };
            row([
                &task.id,
                task.kind.describe(),
                task.state.as_str(),
                &format!("{} %", task.percent()),
                &format!("{}/{}", task.done, task.total),
                &task.records.to_string(),
                &bytes(task.bytes),
                &format!("{}/s", bytes(task.rate)),
                &task.remaining.map_or_else(|| "-".to_owned(), span),
                &ago(task.began_ms),
                &task.description,
            ])
        }));
        let mut text = if self.tasks.is_empty() { "no tasks\n".to_owned() } else { table(&rows) };
        let waiting = self.tasks.iter().filter(|task| !task.state.has_ended() && !task.waits_for.is_empty());
        let waiting: String =
            waiting.map(|task| format!("{} is waiting: {}\n", task.id, task.waits_for.join("; "))).collect();
        let unreachable: String =
            self.unreachable.iter().map(|(name, error)| format!("{name} did not respond: {error}\n")).collect();
        if !(waiting.is_empty() && unreachable.is_empty()) {
            text.push_str(&format!("\n{waiting}{unreachable}"));
        }
        text
    }
}

fn show(context: &Context, task: &TaskSummary) -> anyhow::Result<()> {
    context.output.print(&task.object(), |_| {
        let mut text = format!("{} ({}): {}\n", task.id, task.kind.describe(), task.description);
        text.push_str(&format!("{}, {}\n", task.state.as_str(), task.progress()));
        text.push_str(&format!("{} records, {}\n", task.records, bytes(task.bytes)));
        task.waits_for.iter().for_each(|reason| text.push_str(&format!("waiting: {reason}\n")));
        text
    })
}

/// Sends a pause or resume command, and prints the task.
fn pause_or_resume(context: &Context, connect: Connect, id: &str, command: TaskOrder) -> anyhow::Result<()> {
    connect.run(context, async |client, _| {
        let report = client.tasks(command).await?;
        let found = report.found;
        let list = TaskList::new(report);
        let task = list.find(id)?;
        if !found {
            bail!("a {} task cannot be paused; only copy, cleanup and rebalance tasks can", task.kind.describe());
        }
        if task.state.has_ended() {
            bail!("task {id} is already {}", task.state.as_str());
        }
        if !list.unreachable.is_empty() && task.kind == TaskKind::Rebalance {
            let names: Vec<&str> = list.unreachable.iter().map(|(name, _)| name.as_str()).collect();
            output::note(&format!("these nodes did not respond and did not receive the command: {}", names.join(", ")));
        }
        show(context, task)
    })
}

async fn cancel(context: &Context, client: &Client, id: &str, yes: bool) -> anyhow::Result<()> {
    let list = TaskList::new(client.tasks(TaskOrder::List).await?);
    let task = list.find(id)?;
    if task.change == 0 || task.kind == TaskKind::Shed {
        bail!("a {} task cannot be cancelled, only paused: `dynamomini tasks pause {id}`", task.kind.describe());
    }
    let in_progress = client.refresh().await?.layout().next.as_ref().map(|next| next.since);
    if in_progress != Some(task.change) {
        bail!("the ownership change of task {id} is no longer in progress");
    }
    if !yes {
        context.output.line(&format!("{}: {}, {}", task.id, task.description, task.progress()))?;
    }
    confirm::prompt(yes)?;
    client.change_layout(Change::Cancel, SafetyOverride::Nothing).await?;
    let value = json!({"id": id, "state": TaskState::Cancelled.as_str()});
    context.output.print(&value, |_| "the ownership change was cancelled".to_owned())
}

/// Waits until the task finishes or `within` expires, and returns its last known state.
async fn wait(client: &Client, id: &str, within: Option<Duration>) -> anyhow::Result<TaskSummary> {
    let started = Instant::now();
    let show_progress = std::io::stderr().is_terminal();
    let mut last_seen: Option<TaskSummary> = None;
    loop {
        match client.tasks(TaskOrder::List).await {
            Ok(report) => {
                let list = TaskList::new(report);
                match (list.find(id), &last_seen) {
                    (Ok(task), _) => last_seen = Some(task.clone()),
                    (Err(error), None) => return Err(error),
                    // The node restarted and forgot the task, or is briefly unreachable.
                    (Err(_), Some(_)) => {}
                }
            }
            Err(error) if last_seen.is_none() => return Err(error.into()),
            Err(error) => tracing::debug!(%error, "failed to list tasks; will retry"),
        }
        if let Some(task) = &last_seen {
            if show_progress {
                output::progress(&task.progress());
            }
            if task.state.has_ended() || within.is_some_and(|within| started.elapsed() >= within) {
                if show_progress {
                    output::progress("");
                }
                return Ok(task.clone());
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
