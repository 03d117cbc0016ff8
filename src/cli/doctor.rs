//! `dynamomini doctor`: diagnoses problems in the cluster and suggests remedies.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::cli::connect::Connect;
use crate::cli::{AlreadyReported, Context};
use crate::client::{Client, ClientError};
use crate::doctor;
use crate::doctor::{Finding, QueryResult};
use crate::model::types::NodeName;
use crate::node::admin;
use crate::wire::examine::{ExamineReply, ExamineRequest, NodeReport};
use crate::wire::rpc::ServeError;

/// Arguments of `doctor`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Queries all nodes in parallel, waiting up to --timeout for each. Findings are listed by severity, each with its \
evidence and a remedy. The exit status is 0 if there are no findings, and 1 if there are any or no node responds. Requires an \
administrator certificate. Nodes also run these checks themselves, and report them at /health, in the metric \
dynamomini_findings and on the status page.

Examples:
  dynamomini doctor
  dynamomini doctor --json | jq -r '.findings[].what'"
)]
pub(crate) struct Args {
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let reports = self
            .connect
            .run(context, async |client, config| Ok(examine_all(context, client, config.timeout).await?))?;
        let findings = doctor::examine(&reports);
        context.output.print(&object(&reports, &findings), |_| text(&reports, &findings))?;
        if findings.is_empty() { Ok(()) } else { Err(AlreadyReported.into()) }
    }
}

async fn examine_all(
    context: &Context,
    client: &Client,
    node_timeout: Duration,
) -> Result<Vec<QueryResult>, ClientError> {
    // Discover new members. If that fails, query the last known ones.
    if let Ok(Err(error)) = timeout(node_timeout, client.refresh()).await {
        tracing::debug!(%error, "failed to refresh the cluster view");
    }
    let view = client.view();
    let requests = view.info().members.iter().map(async |member| {
        let started = Instant::now();
        let sent_ms = context.env.wall_ms();
        let mut result = match timeout(node_timeout, examine_node(client, &member.name)).await {
            // Missing permission is not a problem of the node, and every node would report the same.
            Ok(Err(error @ ClientError::Rejected(ServeError::Forbidden(_)))) => return Err(error),
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no response within {} ms", node_timeout.as_millis())),
        };
        let half_rtt_ms = u64::try_from(started.elapsed().as_millis() / 2).unwrap_or(u64::MAX);
        // A node of an older release cannot report its tombstones.
        if let Ok(node_report) = &mut result
            && let Ok(Ok(ExamineReply::Tombstones(report))) =
                timeout(node_timeout, client.examine(&member.name, ExamineRequest::Tombstones)).await
        {
            node_report.gc = report;
        }
        Ok(QueryResult {
            node: member.name.clone(),
            report: result,
            at_ms: sent_ms.saturating_add(half_rtt_ms),
            uncertainty_ms: half_rtt_ms,
        })
    });
    join_all(requests).await.into_iter().collect()
}

async fn examine_node(client: &Client, node: &NodeName) -> Result<NodeReport, ClientError> {
    match client.examine(node, ExamineRequest::Node).await? {
        ExamineReply::Node(report) => Ok(*report),
        _ => Err(ClientError::Protocol("unexpected response type".to_owned())),
    }
}

fn object(reports: &[QueryResult], findings: &[Finding]) -> Value {
    let node = |query: &QueryResult| json!({"id": query.node.as_str(), "error": query.report.as_ref().err()});
    json!({
        "healthy": findings.is_empty(),
        "findings": admin::findings(findings),
        "nodes": reports.iter().map(node).collect::<Vec<_>>(),
    })
}

fn text(reports: &[QueryResult], findings: &[Finding]) -> String {
    let checked = match reports.len() {
        1 => "1 node checked".to_owned(),
        count => format!("{count} nodes checked"),
    };
    if findings.is_empty() {
        return format!("no problems found ({checked})\n");
    }
    findings.iter().fold(String::new(), |text, finding| {
        let Finding { severity, summary, evidence, remedy, .. } = finding;
        let gap = if text.is_empty() { "" } else { "\n" };
        format!(
            "{text}{gap}{}: {summary}\n  evidence: {evidence}\n  remedy: {remedy}\n",
            severity.as_str().to_uppercase()
        )
    })
}
