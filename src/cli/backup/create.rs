//! `dynamomini backup create`: backs up a running cluster.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::backup::Scope;
use crate::backup::create::{BackupJob, BackupReport, Destination};
use crate::cli::backup::progress::ProgressDisplay;
use crate::cli::connect::Connect;
use crate::cli::{Context, output};
use crate::common::env::millis;
use crate::common::meter::quantity;

/// Arguments of `backup create`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Saves each key once, with its siblings, causal context, tombstone and expiry. The cluster keeps serving, and nodes \
pace the backup like their other background work. A backup is not a snapshot: different keys are read at different times.

If DIR already contains a backup of this cluster, only the changes since then are saved. An interrupted backup resumes when you \
repeat the command. Requires an administrator certificate.

Examples:
  dynamomini backup create /mnt/backups
  dynamomini backup create /mnt/backups --full
  dynamomini backup create - | ssh elsewhere 'cat > cluster.dmb'"
)]
pub(super) struct Args {
    /// The backup directory, which is created if necessary, or - to write a single file to standard output.
    #[arg(value_name = "DIR")]
    path: PathBuf,
    /// Create a full backup even if an incremental one is possible.
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    pub(super) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { path, full, connect } = self;
        let to_stdout = path == Path::new("-");
        if to_stdout && std::io::stdout().is_terminal() {
            bail!("refusing to write a binary backup to a terminal; give a directory, or redirect the output");
        }
        let scope = connect.namespace()?.map_or(Scope::All, Scope::Namespace);
        let destination = if to_stdout {
            Destination::Stream(Box::new(std::io::stdout()))
        } else {
            Destination::Directory { path: &path, full }
        };

        let (report, elapsed) = connect.run(context, async |client, config| {
            let job = BackupJob::start(&context.env, client, scope, destination).await?;
            let mut display = ProgressDisplay::new(context, !to_stdout);
            let mut interrupt = signal(SignalKind::interrupt())?;
            let result = job.run(config.r, interrupt.recv(), |progress| display.update(progress)).await;
            let elapsed = display.finish();
            Ok((result?, elapsed))
        })?;

        let value = json!({
            "done": true, "run": report.number, "after": report.parent, "keys": report.size.keys,
            "gone": report.size.removed, "bytes": report.size.bytes, "took_ms": millis(elapsed),
        });
        let text = summary_text(&path, &report, elapsed);
        // If the backup itself went to standard output, the summary goes to standard error.
        match (to_stdout, context.output.is_json()) {
            (true, true) => output::note(&value.to_string()),
            (true, false) => output::note(&text),
            (false, _) => context.output.print(&value, |_| text)?,
        }
        Ok(())
    }
}

fn summary_text(dir: &Path, report: &BackupReport, elapsed: Duration) -> String {
    let name = report.number.map_or_else(String::new, |number| format!("backup {number} in {}: ", dir.display()));
    let keys = output::count(report.size.keys, "key");
    let contents = match report.parent {
        Some(parent) => format!("{keys} changed and {} removed since backup {parent}", report.size.removed),
        None => keys,
    };
    format!("{name}{contents}, {}, {:.1} s", quantity::bytes(report.size.bytes), elapsed.as_secs_f64())
}
