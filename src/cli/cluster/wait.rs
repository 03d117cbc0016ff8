//! Waits for an ownership change to complete, and shows its progress.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::Duration;

use anyhow::bail;
use dynamomini_client::Client;
use dynamomini_common::env::millis;
use dynamomini_common::meter::quantity::span;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::NodeName;
use dynamomini_placement::layout::{Change, ChangeError, Layout, Obstacle};
use dynamomini_wire::layout::LayoutReport;
use dynamomini_wire::tasks::{TaskKind, TaskOrder};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{output, tasks};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The outcome of waiting for an ownership change.
pub(crate) enum WaitOutcome {
    /// Every responding node has confirmed the change.
    Done(Duration),
    /// The change was cancelled.
    Cancelled,
    /// The wait timed out. Holds the reasons why the change is blocked.
    TimedOut(Vec<String>),
}

impl WaitOutcome {
    /// Returns whether the change completed.
    pub(crate) fn is_done(&self) -> bool {
        matches!(self, Self::Done(_))
    }

    /// Returns the outcome as JSON.
    pub(crate) fn object(&self) -> Value {
        match self {
            Self::Done(elapsed) => {
                json!({"outcome": "done", "took_ms": millis(*elapsed)})
            }
            Self::Cancelled => json!({"outcome": "cancelled"}),
            Self::TimedOut(waits_for) => json!({"outcome": "timed-out", "waits_for": waits_for}),
        }
    }

    /// Returns the success message.
    ///
    /// # Errors
    /// Fails if the change was cancelled or the wait timed out.
    pub(crate) fn text(&self) -> anyhow::Result<String> {
        match self {
            Self::Done(elapsed) => Ok(format!("completed in {}", span(*elapsed))),
            Self::Cancelled => {
                bail!("the ownership change was cancelled before it completed; see `dynamomini tasks list`")
            }
            Self::TimedOut(waits_for) if waits_for.is_empty() => bail!("timed out; the change is still in progress"),
            Self::TimedOut(waits_for) => {
                bail!("timed out; the change is still in progress and waiting: {}", waits_for.join("; "))
            }
        }
    }
}

/// The combined responses of all members to a layout request. It holds the latest layout, whether every responding
/// member has confirmed that layout, and any reasons why the ownership change cannot advance.
pub(super) struct LayoutSurvey {
    pub(super) layout: Layout,
    pub(super) confirmed: bool,
    pub(super) obstacles: Vec<String>,
    /// The obstacles that are members which are down or catching up.
    absences: Vec<String>,
    pub(super) responses: Vec<(NodeName, Result<LayoutReport, String>)>,
}

/// Requests the layout from all members.
pub(super) async fn survey_layout(client: &Client) -> anyhow::Result<LayoutSurvey> {
    // If the refresh fails, query the last known members.
    if let Err(error) = client.refresh().await {
        tracing::debug!(%error, "failed to refresh the cluster view");
    }
    let view = client.view();
    let names: Vec<NodeName> = view.info().members.iter().map(|member| member.name.clone()).collect();
    let requests = names.into_iter().map(async |name| {
        let report = client.layout(&name).await.map_err(|error| error.to_string());
        (name, report)
    });
    let results = join_all(requests).await;
    let responses = || results.iter().filter_map(|(_, result)| result.as_ref().ok());
    let latest = responses().map(|status| &status.layout).max_by_key(|layout| layout.version);
    let layout = latest.unwrap_or_else(|| view.layout()).clone();
    let is_latest = |status: &&LayoutReport| status.layout.version == layout.version;
    let mut obstacles: BTreeSet<String> =
        responses().filter(is_latest).flat_map(|status| status.obstacles.iter().map(ToString::to_string)).collect();
    let is_absence = |obstacle: &&Obstacle| matches!(obstacle, Obstacle::Down(_) | Obstacle::OwnerDown(_));
    let absences = responses().filter(is_latest).flat_map(|status| &status.obstacles).filter(is_absence);
    let mut absences: Vec<String> = absences.map(ToString::to_string).collect();
    let is_copying = |obstacle: &Obstacle| matches!(obstacle, Obstacle::Copying(_));
    if responses().filter(is_latest).flat_map(|status| &status.obstacles).any(is_copying) {
        let sources = missing_sources(client).await;
        obstacles.extend(sources.iter().cloned());
        absences.extend(sources);
    }
    // A change finishes without a member that cannot save the layout, or whose storage is down.
    let mut unconfirmed: Vec<&NodeName> = Vec::new();
    for (name, result) in &results {
        if let Ok(status) = result
            && status.report.confirmed < layout.version
            && status.report.adopted >= status.layout.version
        {
            unconfirmed.push(name);
        }
    }
    // The cached view proves nothing if no member has responded.
    let confirmed = responses().any(|status| status.report.confirmed >= layout.version)
        && (unconfirmed.is_empty() || is_storage_down(client, &unconfirmed).await);
    Ok(LayoutSurvey { confirmed, obstacles: obstacles.into_iter().collect(), absences, layout, responses: results })
}

/// Checks whether gossip reports the storage of all these members as down.
async fn is_storage_down(client: &Client, names: &[&NodeName]) -> bool {
    match client.members().await {
        Ok(report) => names.iter().all(|name| {
            report.members.iter().any(|member| member.name == **name && member.storage == StorageHealth::Down.as_str())
        }),
        Err(error) => {
            tracing::debug!(%error, "failed to list the members");
            false
        }
    }
}

/// Describes the members that the copies wait for. Only the nodes that copy know them.
async fn missing_sources(client: &Client) -> BTreeSet<String> {
    match client.tasks(TaskOrder::List).await {
        Ok(report) => {
            let copies = report.tasks.into_iter().filter(|task| task.kind == TaskKind::Copy);
            copies.flat_map(|task| task.waits_for).collect()
        }
        Err(error) => {
            tracing::debug!(%error, "failed to list the tasks");
            BTreeSet::new()
        }
    }
}

/// Waits until the change that started at layout `version` has completed or was cancelled, and every responding member
/// has confirmed the resulting layout.
pub(crate) async fn wait(
    client: &Client,
    change: &Change,
    version: u64,
    within: Option<Duration>,
) -> anyhow::Result<WaitOutcome> {
    let started = Instant::now();
    let show_progress = std::io::stderr().is_terminal();
    let mut noted: Vec<String> = Vec::new();
    let outcome = loop {
        let survey = survey_layout(client).await?;
        if survey.layout.version >= version && survey.layout.next.is_none() && survey.confirmed {
            break if is_applied(change, &survey.layout) {
                WaitOutcome::Done(started.elapsed())
            } else {
                WaitOutcome::Cancelled
            };
        }
        if within.is_some_and(|within| started.elapsed() >= within) {
            break WaitOutcome::TimedOut(survey.obstacles);
        }
        if show_progress {
            output::progress(&progress(client, &survey).await);
        } else {
            for reason in survey.absences.iter().filter(|reason| !noted.contains(reason)) {
                output::note(&format!("waiting: {reason}"));
            }
            noted = survey.absences;
        }
        sleep(POLL_INTERVAL).await;
    };
    if show_progress {
        output::progress("");
    }
    Ok(outcome)
}

/// Returns whether `layout` already reflects `change`.
pub(super) fn is_applied(change: &Change, layout: &Layout) -> bool {
    matches!(change.apply(layout), Err(ChangeError::Nothing(_) | ChangeError::Member(_) | ChangeError::NotAMember(_)))
}

async fn progress(client: &Client, survey: &LayoutSurvey) -> String {
    let stage = survey.layout.stage().map_or("finishing", |stage| stage.describe());
    let since = survey.layout.next.as_ref().map(|next| next.since);
    let tasks = client.tasks(TaskOrder::List).await.map(|report| tasks::merge(report.tasks)).unwrap_or_default();
    let task_summary = tasks.iter().find(|task| Some(task.change) == since);
    let task_progress = task_summary.map_or_else(String::new, |task| format!(", {}", task.progress()));
    let obstacles =
        if survey.obstacles.is_empty() { String::new() } else { format!("; waiting: {}", survey.obstacles.join("; ")) };
    format!("{stage}{task_progress}{obstacles}")
}
