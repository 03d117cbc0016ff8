//! `dynamomini accept-loss`: lets a node serve reads again after it has lost records that no other replica holds.

use anyhow::Context as _;
use serde_json::json;

use crate::cli::{Context, confirm};
use crate::config::{HostChecks, NodeFlags, load_node};
use crate::storage;

/// Arguments of `accept-loss`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "If a node finds that part of its storage log is corrupt or missing, it serves no reads until it has \
been repaired from other replicas. If some of the node's data has no other replica, that repair is impossible. The \
node then waits until you accept the loss with this command. After you accept the loss, overwritten values and deleted \
keys may reappear, and recently written keys may be missing.

Run the command on the node's host, with the node's configuration. If the node's data directory is set by a flag or an \
environment variable, also pass --node-data-dir. You need this flag if the systemd unit runs the node. The node may be \
running or stopped.

Examples:
  dynamomini accept-loss --config node.toml
  dynamomini accept-loss --config /etc/dynamomini/node.toml --node-data-dir /var/lib/dynamomini"
)]
pub(crate) struct Args {
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    flags: NodeFlags,
}

impl Args {
    /// Asks for confirmation, and then removes the store's lost-records marker.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let config = load_node(&self.flags.inputs(), HostChecks::None, context.env.wall_ms()).into_result()?;
        let (node, store) = (&config.name, config.store_dir());
        let has_lost_records = storage::has_lost_records(&store)
            .with_context(|| format!("failed to read the embedded store in {}", store.display()))?;

        if has_lost_records {
            let effect = format!("node {node} may serve stale values and deleted keys afterwards");
            confirm::check(context, self.yes, &effect)?;
            if !self.yes {
                context.output.line(&effect)?;
            }
            confirm::prompt(self.yes)?;
            storage::accept_loss(&store)
                .with_context(|| format!("failed to update the store in {}", store.display()))?;
        }

        context.output.print(&json!({"node": node.as_str(), "accepted": has_lost_records}), |_| {
            if has_lost_records {
                format!("accepted the loss of records on node {node}\n")
            } else {
                format!("node {node} has no lost records; nothing was changed\n")
            }
        })
    }
}
