//! `dynamomini backup`: the arguments and output of the jobs in [`crate::backup`].

mod create;
mod list;
mod progress;
mod restore;
mod verify;

use serde_json::{Value, json};

use crate::backup::reader::Corruption;
use crate::cli::Context;

/// Arguments of `backup`.
#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Create a full or incremental backup of a running cluster.
    Create(create::Args),
    /// List the backups in a directory.
    List(list::Args),
    /// Check backups for corruption.
    Verify(verify::Args),
    /// Restore a backup into the same or another cluster.
    Restore(restore::Args),
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        match self.command {
            Command::Create(args) => args.run(context),
            Command::List(args) => args.run(context),
            Command::Verify(args) => args.run(context),
            Command::Restore(args) => args.run(context),
        }
    }
}

fn corruptions_json(corruptions: &[Corruption]) -> Value {
    corruptions.iter().map(|corruption| json!({"file": corruption.file, "why": corruption.reason})).collect()
}
