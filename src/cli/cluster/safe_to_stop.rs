//! `dynamomini cluster safe-to-stop`: checks whether nodes can be stopped without making any key unavailable.

use std::time::Duration;

use anyhow::bail;
use dynamomini_doctor::{StopVerdict, check_stop};
use dynamomini_model::types::NodeName;
use dynamomini_node::admin;
use tokio::time::{Instant, sleep};

use crate::connect::Connect;
use crate::waiting::WaitFlags;
use crate::{AlreadyReported, Context, collect, output};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `cluster safe-to-stop`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The nodes are safe to stop if each of their keys keeps a majority of its replicas, and enough \
replicas for the read and write levels of its namespace. A replica counts only if its node is ready, has caught up, \
accepts writes and is connected to the other members. A node that would not start again with its current \
configuration, certificates and users file is not safe to stop.

The exit status is 1 if the nodes are not safe to stop. --wait ends at once if they would not be safe to stop even in a \
healthy cluster, as with N = 1. Requires an administrator certificate. Each node gives the same answer about itself at \
the HTTP path /health/safe-to-stop.

Examples:
  dynamomini cluster safe-to-stop n2
  dynamomini cluster safe-to-stop n4 n5 --wait --within 5m"
)]
pub(super) struct Args {
    /// The members that would be stopped together.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<NodeName>,
    #[command(flatten)]
    waiting: WaitFlags,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    pub(super) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { names, waiting: WaitFlags { wait, within }, connect } = self;
        let verdict = connect.run(context, async |client, config| {
            let started = Instant::now();
            let mut noted = String::new();
            loop {
                let reports = collect::examine(&context.env, client, config.timeout).await?.reports;
                if let Some(name) = names.iter().find(|name| reports.iter().all(|report| report.node != **name)) {
                    bail!("{name} is not a member that owns data; see `dynamomini members`");
                }
                let verdict = check_stop(&client.view(), &reports, &names);
                let has_time = wait && within.is_none_or(|within| started.elapsed() < within);
                if !has_time || !matches!(verdict, StopVerdict::NotYet(_)) {
                    return Ok(verdict);
                }

                let reasons = verdict.reasons().join("; ");
                if reasons != noted {
                    output::note(&format!("waiting: {reasons}"));
                    noted = reasons;
                }
                sleep(POLL_INTERVAL).await;
            }
        })?;

        let is_safe = verdict == StopVerdict::Safe;
        if !is_safe && !context.output.is_json() {
            bail!("not safe to stop: {}", verdict.reasons().join("; "));
        }
        context.output.print(&admin::stop_verdict(&verdict), |_| "safe to stop".to_owned())?;
        if is_safe { Ok(()) } else { Err(AlreadyReported.into()) }
    }
}
