//! `dynamomini cluster`: changes data ownership and rotates gossip keys.
//!
//! [`dynamomini_placement::plan`] computes the effect of a change, and the nodes carry it out. Start reading at `change`.

mod change;
mod command;
mod keys;
mod plan_output;
mod safe_to_stop;
mod show;
mod snapshot;
mod wait;

pub(super) use change::{StartedChange, confirm_copies, run_with_consensus_timeout, sibling_objection};
use clap::Subcommand;
pub(crate) use wait::wait;

use crate::Context;
use crate::connect::Connect;

/// Arguments of `cluster`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Most of these subcommands start an ownership change (a rebalance), which moves data between nodes \
while the cluster keeps serving requests. Each such subcommand first prints a plan. The plan shows how much data will \
move, the estimated duration, how many replicas will stay available, and how evenly the data will be distributed. An \
unsafe change is rejected unless --force is given. For example, a change is unsafe if it would leave a partition \
without a quorum, or if the data would not fit in the memory or on the disk of a node. A change requires an administrator certificate, and a majority of the members must be reachable.

Examples:
  dynamomini cluster show
  dynamomini cluster safe-to-stop n2
  dynamomini cluster plan leave n2
  dynamomini cluster leave n2 --wait
  dynamomini cluster replace n2 n5 --yes --wait --within 10m
  dynamomini cluster weight n1 50
  dynamomini cluster copies default 5
  dynamomini cluster copies default 1 --site archive
  dynamomini cluster plan split
  dynamomini cluster cancel"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the members, and which of them are joining or leaving. Also show any ownership change (rebalance) in progress.
    #[command(after_help = "The layout consists of the cluster's members, weights, zones and replication factors. \
Every change to the layout creates a new layout version. During an ownership change, three extra columns show which \
version each member has reached.

USES       the version that the member uses
ENFORCES   the version that the member enforces. The member has finished the requests that it
           started under older versions, and rejects new requests that use an older version
HAS DATA   the version for which copying is complete: the member has all the data that this version
           assigns to it")]
    Show {
        #[command(flatten)]
        connect: Connect,
    },
    /// Preview a change and check whether it is safe, without applying it.
    #[command(after_help = "The plan has one row for each node.

OWNS, AFTER     the number of partitions that the node owns now (OWNS) and will own after the change
                (AFTER)
FETCHES, BYTES  the number of partitions that the node must fetch, and their estimated size
DROPS           the number of partitions that the node gives up
RATIO           the node's share of the data after the change, divided by its ideal share; 1.000 is
                balanced. The ideal share depends on the node's weight and on the zones

A second table shows whether the data fits. Its figures are estimates, and need an administrator certificate.

KEYS, DATA      the records in the node's partitions, now and after the change (AFTER)
PEAK MEMORY,    the memory and disk space that the node needs while it holds both its old and its
PEAK DISK       new partitions, and its limits. With Redis as storage, the memory is that of the
                Redis server

The exit status is 1 if the plan shows that the change is unsafe. Applying such a change requires --force.")]
    Plan {
        #[command(subcommand)]
        change: command::ChangeCommand<command::PlanFlags>,
    },
    #[command(flatten)]
    Change(command::ChangeCommand<command::ApplyFlags>),
    /// Check whether members can be stopped without making any key unavailable, or wait until they can.
    SafeToStop(safe_to_stop::Args),
    /// List and rotate the keys that encrypt gossip datagrams.
    Keys(keys::Keys),
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        match self.command {
            Command::Show { connect } => show::run(context, connect),
            Command::Plan { change } => change::plan(context, change),
            Command::Change(change) => change::run(context, change),
            Command::SafeToStop(args) => args.run(context),
            Command::Keys(keys) => keys.run(context),
        }
    }
}
