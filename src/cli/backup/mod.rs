//! `dynamomini backup`: the arguments and output of the jobs in [`dynamomini_backup`].

mod abandon;
mod create;
pub(crate) mod handoff;
mod list;
mod namespaces;
mod progress;
mod restore;
mod verify;

use std::path::Path;

use dynamomini_backup::data_file::Corruption;
use dynamomini_backup::directory::is_single_backup;
use dynamomini_backup::reader::BackupReader;
use dynamomini_common::escape::join;
use dynamomini_model::types::Namespace;
use dynamomini_transport::certs::describe::format_date;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use crate::{Context, output};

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
    /// Check that backups are complete and not corrupt.
    Verify(verify::Args),
    /// Restore a backup into the same or another cluster.
    Restore(restore::Args),
    /// Abandon the unfinished restore of an atomic namespace.
    Abandon(abandon::Args),
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        match self.command {
            Command::Create(args) => args.run(context),
            Command::List(args) => args.run(context),
            Command::Verify(args) => args.run(context),
            Command::Restore(args) => args.run(context),
            Command::Abandon(args) => args.run(context),
        }
    }
}

/// Warns if `path` is a single data file inside a backup directory, because such a file may hold only part of a backup.
pub(super) fn warn_if_partial(path: &Path) {
    if path.is_file() && path.parent().is_some_and(is_single_backup) {
        output::note(&format!("{} is only one data file of a backup; the other files are not read", path.display()));
    }
}

/// Installs handlers for SIGINT and SIGTERM, and returns a future that completes at the first of these signals.
pub(super) fn interruption() -> std::io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            biased;
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

fn format_time(unix_ms: u64) -> String {
    format_date(i64::try_from(unix_ms / 1_000).unwrap_or(i64::MAX))
}

/// Describes the backups that `reader` has read and everything that it has skipped, one item per line.
pub(super) fn describe_sources(reader: &BackupReader) -> String {
    let source = |name: &str, begun_ms: u64, namespaces: &[Namespace]| {
        let noun = if namespaces.len() == 1 { "namespace" } else { "namespaces" };
        format!("from {name} of {}: {noun} {}\n", format_time(begun_ms), join(namespaces))
    };
    let mut text = String::new();
    for chosen in &reader.chosen {
        let name = format!("backup {}", chosen.backup.number);
        text.push_str(&source(&name, chosen.backup.manifest.metadata.begun_ms, &chosen.namespaces));
    }
    if reader.chosen.is_empty() {
        text.push_str(&source("the backup", reader.metadata.begun_ms, &reader.metadata.namespaces));
    }
    text.extend(reader.unfinished.iter().map(|number| format!("skipped backup {number}, which is unfinished\n")));
    text.extend(reader.corruptions.iter().map(|corruption| format!("skipped {corruption}\n")));
    text
}

fn corruptions_json(corruptions: &[Corruption]) -> Value {
    corruptions.iter().map(|corruption| json!({"file": corruption.file, "why": corruption.reason})).collect()
}
