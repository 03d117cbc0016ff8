//! `dynamomini accept-loss`: lets a node serve reads again after it has lost data that no available replica holds.

use anyhow::Context as _;
use dynamomini_config::node::EngineConfig;
use dynamomini_config::{HostChecks, NodeFlags, load_node};
use dynamomini_model::types::NodeName;
use serde_json::json;

use crate::{Context, confirm};

/// Arguments of `accept-loss`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "If a node finds that part of its storage log is corrupt or missing, it serves no reads until it has \
been repaired from other replicas. If some of the node's data has no other replica, that repair is impossible. The \
node then waits until you accept the loss with this command. After you accept the loss, overwritten values and deleted \
keys may reappear, and recently written keys may be missing.

A node whose store is empty or outdated also waits for the members that are down, because they may have the only other \
copy of some writes. If those members are permanently lost, this command ends the wait. The same applies to a new \
cluster that must start without one of its founding members.

A node that has lost its whole store fails the reads of the keys that had no other replica. After this command, those \
keys read as missing.

The command also gives up the node's corrupt values, which fail reads of their keys, scans, exports and backups. Each \
such key then reads as missing, unless another replica has an intact copy.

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
    /// Asks for confirmation, and then marks the store's loss as accepted and abandons the awaited members.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let config = load_node(&self.flags.inputs(), HostChecks::None, context.env.wall_ms()).into_result()?;
        let (node, store) = (&config.name, config.store_dir());
        let data_dir = &config.data_dir;
        // A wrong path must not look like a healthy node.
        let has_lost_records = if config.storage.engine == EngineConfig::Embedded {
            dynamomini_storage::has_lost_records(&store)
                .with_context(|| format!("failed to read the embedded store in {}", store.display()))?
        } else {
            data_dir.metadata().with_context(|| format!("failed to read the data directory {}", data_dir.display()))?;
            false
        };
        let obstacle = dynamomini_storage::awaited::read_obstacle(data_dir)
            .with_context(|| format!("failed to read the state of the recovery in {}", data_dir.display()))?;
        if let Some(obstacle) = obstacle {
            anyhow::bail!("accepting a loss would not let node {node} serve, so nothing was changed: {obstacle}");
        }

        let read_awaited = || {
            dynamomini_storage::awaited::read(data_dir)
                .with_context(|| format!("failed to read the list of awaited members in {}", data_dir.display()))
        };
        let awaited = read_awaited()?;
        let has_lost_only_copy = awaited.contains(node);
        let names: Vec<&str> = awaited.iter().filter(|name| *name != node).map(NodeName::as_str).collect();

        let is_accepted = has_lost_records || !awaited.is_empty();
        if is_accepted {
            let corrupt = if has_lost_records { "gives up any corrupt values, and " } else { "" };
            let lost = if has_lost_only_copy { "gives up the keys of which it had the only copy, and " } else { "" };
            let stale = format!("node {node} {corrupt}{lost}may serve stale values and deleted keys afterwards");
            let effect = match names.join(", ").as_str() {
                "" => stale,
                names => format!("{stale}, and writes that remain only on {names} may be lost"),
            };
            confirm::check(context, self.yes, &effect)?;
            if !self.yes {
                context.output.line(&effect)?;
            }
            confirm::prompt(self.yes)?;
        }
        if !awaited.is_empty() {
            anyhow::ensure!(
                read_awaited()? == awaited,
                "node {node} now waits for other members; run the command again"
            );
            dynamomini_storage::awaited::abandon(data_dir)
                .with_context(|| format!("failed to update the list of awaited members in {}", data_dir.display()))?;
        }
        if has_lost_records {
            dynamomini_storage::accept_loss(&store)
                .with_context(|| format!("failed to update the store in {}", store.display()))?;
        }

        context.output.print(&json!({"node": node.as_str(), "accepted": is_accepted, "abandoned": names}), |_| {
            if !names.is_empty() {
                format!("accepted the loss; node {node} no longer waits for {}\n", names.join(", "))
            } else if is_accepted {
                format!("accepted the loss of records on node {node}\n")
            } else {
                format!("node {node} has no lost records and waits for no member; nothing was changed\n")
            }
        })
    }
}
