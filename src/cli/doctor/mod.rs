//! `dynamomini doctor`: diagnoses problems in the cluster and suggests remedies.

mod probe;

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::cli::connect::Connect;
use crate::cli::{AlreadyReported, Context};
use crate::client::{Client, ClientError};
use crate::doctor;
use crate::doctor::{Diagnosis, Finding, QueryResult};
use crate::model::types::NodeName;
use crate::node::admin;
use crate::placement::view::ClusterView;
use crate::wire::examine::{ExamineReply, ExamineRequest, NodeReport};
use crate::wire::rpc::ServeError;

/// The timeout for probing the admin listener of an unresponsive node. It applies separately to connecting and to
/// waiting for the response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Arguments of `doctor`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Queries all nodes in parallel, waiting up to --timeout for each. Lists the problems in order of \
severity, with evidence and a remedy for each. The command then counts the partitions in three groups: all replicas \
available, only a quorum available, and no quorum available.

The exit status is 0 if no problem is found. It is 1 if a problem is found, or if none of the nodes responds. Requires \
an administrator certificate. A warning that the setting doctor.accepted lists does not count as a problem.

Nodes also run these checks themselves. They report the results at the HTTP path /health, in the metric \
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
        let (reports, diagnosis) = self.connect.run(context, async |client, config| {
            // Discover new members. If that fails, query the last known ones.
            if let Ok(Err(error)) = timeout(config.timeout, client.refresh()).await {
                tracing::debug!(%error, "failed to refresh the cluster view");
            }
            let view = client.view();
            let mut reports = examine_all(context, client, &view, config.timeout).await?;
            probe_processes(client, &mut reports).await;
            let diagnosis = doctor::diagnose(&view, &reports);
            Ok((reports, diagnosis))
        })?;
        context.output.print(&object(&reports, &diagnosis), |_| text(&reports, &diagnosis))?;
        if diagnosis.findings.is_empty() { Ok(()) } else { Err(AlreadyReported.into()) }
    }
}

async fn examine_all(
    context: &Context,
    client: &Client,
    view: &ClusterView,
    node_timeout: Duration,
) -> Result<Vec<QueryResult>, ClientError> {
    let requests = view.info().members.iter().map(async |member| {
        let started = Instant::now();
        let sent_ms = context.env.wall_ms();
        let mut result = match timeout(node_timeout, examine_node(client, &member.name)).await {
            // The client lacks permission. This says nothing about the node's health, and every node would return the
            // same error, so fail the whole command.
            Ok(Err(error @ ClientError::Rejected(ServeError::Forbidden(_)))) => return Err(error),
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no response within {} ms", node_timeout.as_millis())),
        };
        let half_rtt_ms = u64::try_from(started.elapsed().as_millis() / 2).unwrap_or(u64::MAX);
        if let Ok(node_report) = &mut result {
            for request in node_report.supplements() {
                // Ignore a failure, because nodes of older releases do not support all of these requests.
                if let Ok(Ok(reply)) = timeout(node_timeout, client.examine(&member.name, request)).await {
                    node_report.supplement(reply);
                }
            }
        }
        Ok(QueryResult {
            node: member.name.clone(),
            report: result,
            at_ms: sent_ms.saturating_add(half_rtt_ms),
            uncertainty_ms: half_rtt_ms,
            process: None,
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

/// For each node that sent no report, checks whether its process has exited, is frozen or is running. Nodes that do not
/// advertise the address of their admin listener are skipped.
async fn probe_processes(client: &Client, reports: &mut [QueryResult]) {
    if reports.iter().all(|query| query.report.is_ok()) {
        return;
    }
    let members = match client.members().await {
        Ok(report) => report.members,
        Err(error) => return tracing::debug!(%error, "failed to get the addresses of the admin listeners"),
    };

    let probes = reports.iter_mut().filter(|query| query.report.is_err()).map(async |query| {
        let member = members.iter().find(|member| member.name == query.node);
        if let Some(address) = member.and_then(|member| member.admin.as_deref()) {
            query.process = probe::process_state(address, PROBE_TIMEOUT).await;
        }
    });
    join_all(probes).await;
}

fn object(reports: &[QueryResult], diagnosis: &Diagnosis) -> Value {
    let node = |query: &QueryResult| json!({"id": query.node.as_str(), "error": query.report.as_ref().err()});
    let mut object = admin::health(diagnosis);
    object["nodes"] = reports.iter().map(node).collect();
    object
}

fn text(reports: &[QueryResult], Diagnosis { findings, accepted, availability }: &Diagnosis) -> String {
    let accepted: String = accepted.iter().map(|finding| format!("accepted risk: {}\n", finding.summary)).collect();
    if findings.is_empty() {
        let noun = if reports.len() == 1 { "node" } else { "nodes" };
        return format!("no problems found ({} {noun} checked)\n{accepted}", reports.len());
    }

    let finding = |Finding { severity, summary, evidence, remedy, .. }: &Finding| {
        format!("{}: {summary}\n  evidence: {evidence}\n  remedy: {remedy}\n\n", severity.as_str().to_uppercase())
    };
    findings
        .iter()
        .map(finding)
        .chain([accepted])
        .chain(availability.iter().map(|entry| format!("{entry}\n")))
        .collect()
}
