//! `dynamomini doctor`: diagnoses problems in the cluster and suggests remedies.

use dynamomini_doctor::{Diagnosis, Examination, Finding, QueryResult};
use dynamomini_node::admin;
use serde_json::{Value, json};

use crate::connect::Connect;
use crate::{AlreadyReported, Context, collect};

/// Arguments of `doctor`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Queries all nodes in parallel, waiting up to --timeout for each. Lists the problems in order of \
severity, with evidence and a remedy for each. The command then counts the partitions in three groups: all replicas \
available, only a quorum available, and no quorum available.

The exit status is 0 if no problem is found. It is 1 if a problem is found, or if none of the nodes responds. Requires \
an administrator certificate. A note is not a problem, and neither is a warning that the setting doctor.accepted \
lists.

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
        let Examination { reports, diagnosis, .. } = self
            .connect
            .run(context, async |client, config| Ok(collect::examine(&context.env, client, config.timeout).await?))?;
        context.output.print(&object(&reports, &diagnosis), |_| text(&reports, &diagnosis))?;
        if diagnosis.is_healthy() { Ok(()) } else { Err(AlreadyReported.into()) }
    }
}

fn object(reports: &[QueryResult], diagnosis: &Diagnosis) -> Value {
    let node = |query: &QueryResult| json!({"id": query.node.as_str(), "error": query.report.as_ref().err()});
    let mut object = admin::health(diagnosis);
    object["nodes"] = reports.iter().map(node).collect();
    object
}

fn text(reports: &[QueryResult], diagnosis: &Diagnosis) -> String {
    let finding = |Finding { severity, summary, evidence, remedy, .. }: &Finding| {
        format!("{}: {summary}\n  evidence: {evidence}\n  remedy: {remedy}\n\n", severity.as_str().to_uppercase())
    };
    let findings: String = diagnosis.findings.iter().map(finding).collect();
    let mut remarks: String =
        diagnosis.accepted.iter().map(|finding| format!("accepted risk: {}\n", finding.summary)).collect();
    remarks.extend(diagnosis.notes.iter().map(|note| format!("note: {note}\n")));
    if diagnosis.is_healthy() {
        let noun = if reports.len() == 1 { "node" } else { "nodes" };
        return format!("{findings}no problems found ({} {noun} checked)\n{remarks}", reports.len());
    }

    let availability: String = diagnosis.availability.iter().map(|entry| format!("{entry}\n")).collect();
    format!("{findings}{remarks}{availability}")
}
