//! `dynamomini doctor`: what is wrong with the cluster, and what to do about it.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::cli::connect::Connect;
use crate::cli::{Context, Said};
use crate::client::{Client, ClientError};
use crate::doctor;
use crate::doctor::{Answer, Finding};
use crate::model::types::NodeName;
use crate::node::admin;
use crate::wire::examine::{Checkup, ExamineRequest, Examined};
use crate::wire::rpc::ServeError;

/// Arguments of `doctor`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "All nodes are asked at once, each for as long as --timeout says. What is wrong comes worst first, with how it \
shows and what to do about it. Exit status 0 when nothing is, 1 when something is or no node answers. It needs an \
administrator's certificate. Nodes find the same by themselves: at /health, in the metric dynamomini_findings and on their pages.

Examples:
  dynamomini doctor
  dynamomini doctor --json | jq -r '.findings[].what'"
)]
pub(crate) struct Args {
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    /// Asks, judges and prints.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let answers =
            self.connect.run(context, async |client, config| Ok(ask_all(context, client, config.timeout).await?))?;
        let findings = doctor::examine(&answers);
        context.output.print(&object(&answers, &findings), |_| text(&answers, &findings))?;
        if findings.is_empty() { Ok(()) } else { Err(Said.into()) }
    }
}

async fn ask_all(context: &Context, client: &Client, patience: Duration) -> Result<Vec<Answer>, ClientError> {
    // New members are learnt; while nobody answers, the old ones are asked.
    if let Ok(Err(error)) = timeout(patience, client.refresh()).await {
        tracing::debug!(%error, "the cluster cannot be learnt anew");
    }
    let view = client.view();
    let asked = view.info().members.iter().map(async |member| {
        let began = Instant::now();
        let sent_ms = context.env.wall_ms();
        let said = match timeout(patience, ask(client, &member.name)).await {
            // Nothing is wrong with that node, and the others say the same.
            Ok(Err(error @ ClientError::Rejected(ServeError::Forbidden(_)))) => return Err(error),
            Ok(said) => said.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no answer within {} ms", patience.as_millis())),
        };
        let within_ms = u64::try_from(began.elapsed().as_millis() / 2).unwrap_or(u64::MAX);
        Ok(Answer { node: member.name.clone(), said, at_ms: sent_ms.saturating_add(within_ms), within_ms })
    });
    join_all(asked).await.into_iter().collect()
}

async fn ask(client: &Client, node: &NodeName) -> Result<Checkup, ClientError> {
    match client.examine(node, ExamineRequest::Node).await? {
        Examined::Node(checkup) => Ok(*checkup),
        _ => Err(ClientError::Protocol("it sent a reply of the wrong kind".to_owned())),
    }
}

fn object(answers: &[Answer], findings: &[Finding]) -> Value {
    let node = |answer: &Answer| json!({"id": answer.node.as_str(), "error": answer.said.as_ref().err()});
    json!({
        "healthy": findings.is_empty(),
        "findings": admin::findings(findings),
        "nodes": answers.iter().map(node).collect::<Vec<_>>(),
    })
}

fn text(answers: &[Answer], findings: &[Finding]) -> String {
    let asked = match answers.len() {
        1 => "1 node was asked".to_owned(),
        count => format!("{count} nodes were asked"),
    };
    if findings.is_empty() {
        return format!("nothing is wrong: {asked}\n");
    }
    findings.iter().fold(String::new(), |text, finding| {
        let Finding { severity, what, evidence, remedy, .. } = finding;
        let gap = if text.is_empty() { "" } else { "\n" };
        format!("{text}{gap}{}: {what}\n  evidence: {evidence}\n  remedy: {remedy}\n", severity.as_str().to_uppercase())
    })
}
