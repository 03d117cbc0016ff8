//! `dynamomini backup create`: backs up a running cluster.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use dynamomini_backup::create::{BackupReport, Destination, create};
use dynamomini_backup::{Scope, limits, namespaces, retention};
use dynamomini_client::Client;
use dynamomini_common::env::{Env, millis};
use dynamomini_common::escape::join;
use dynamomini_common::meter::quantity;
use dynamomini_model::types::{Invalid, parse_duration};
use dynamomini_placement::catalog::{CatalogChange, LastBackup};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::backup::progress::ProgressDisplay;
use crate::backup::{format_time, handoff, interruption};
use crate::connect::Connect;
use crate::{Context, Usage, out_file, output};

/// Arguments of `backup create`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Saves one copy of each key. The copy includes all concurrent values (siblings), the version \
metadata, the expiry time and any tombstone. The cluster keeps serving requests. Nodes throttle the backup, as they do \
other background work. A backup holds one consistent state of each atomic namespace. In an ordinary namespace, \
different keys are read at different times.

The command first waits for up to two minutes until fallback nodes have handed their writes over to the owners. One \
node may be down.

If DIR already contains a backup of this cluster, only the changes since that backup are saved. If the earlier backups \
are corrupt, a full backup is created instead. An interrupted backup resumes when you repeat the command, or starts \
again if it has stopped within an atomic namespace. Requires an administrator certificate.

The cluster records each backup of all namespaces. For regular backups, enable dynamomini-backup.timer of the Debian \
package, or run this command with --keep and --overdue-after from any scheduler.

Examples:
  dynamomini backup create /mnt/backups
  dynamomini backup create /mnt/backups --keep 7d --overdue-after 30h
  dynamomini backup create /mnt/backups --full
  dynamomini backup create - | ssh elsewhere 'cat > cluster.dmb'")]
#[command(mut_arg("namespace", |arg| arg.help("Back up only this namespace. By default, all namespaces are backed up")))]
pub(super) struct Args {
    /// The backup directory, which is created if necessary. Use - to write the backup to standard output as a single
    /// file.
    #[arg(value_name = "DIR")]
    path: PathBuf,
    /// Create a full backup even if an incremental one is possible.
    #[arg(long)]
    full: bool,
    /// If the wait for fallback nodes times out, create the backup without the writes that only they hold.
    #[arg(long)]
    force: bool,
    /// Afterwards, delete this cluster's backups that are not needed to go back this far, such as 7d. A full backup starts
    /// a new series at the same interval.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    keep: Option<Duration>,
    /// Let `doctor` report the next backup as overdue once the last one is this old, such as 30h. The cluster remembers the
    /// value, and `never` ends the reports.
    #[arg(long, value_name = "DURATION", value_parser = parse_overdue_after)]
    overdue_after: Option<Duration>,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    pub(super) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { path, mut full, force, keep, overdue_after, connect } = self;
        let to_stdout = path == Path::new("-");
        if to_stdout && std::io::stdout().is_terminal() {
            bail!("refusing to write a binary backup to a terminal; give a directory, or redirect the output");
        }
        let scope = connect.namespace()?.map_or(Scope::All, Scope::Namespace);
        if to_stdout && keep.is_some() {
            return Err(Usage("--keep needs a backup directory".to_owned()).into());
        }
        if scope != Scope::All && overdue_after.is_some() {
            return Err(Usage("--overdue-after needs a backup of all namespaces".to_owned()).into());
        }
        let cutoff_ms = keep.map(|keep| context.env.wall_ms().saturating_sub(millis(keep)));
        if let Some(cutoff_ms) = cutoff_ms {
            full |= retention::needs_new_series(&path, &scope, cutoff_ms)?;
        }
        let destination = if to_stdout {
            out_file::make_stdout_private()?;
            Destination::Stream(Box::new(std::io::stdout()))
        } else {
            Destination::Directory { path: &path, full }
        };

        let (report, elapsed) = connect.run(context, async |client, config| {
            let selected = match &scope {
                Scope::All => namespaces::existing(client),
                Scope::Namespace(name) => namespaces::require_source(client, name).map(|()| vec![name.clone()])?,
            };
            handoff::wait(client, config, &selected, force).await?;

            let mut display = ProgressDisplay::new(context, !to_stdout);
            let interrupt = watch_signals(&context.env)?;
            let mut on_progress = |progress| display.update(progress);
            let job = create(
                &context.env,
                client,
                scope.clone(),
                destination,
                config.r,
                Box::pin(interrupt.cancelled()),
                &mut on_progress,
            );
            let result = Box::pin(job).await;
            let elapsed = display.finish();
            let report = result?;
            if scope == Scope::All && report.omitted.is_empty() {
                record(client, report.metadata.begun_ms, overdue_after).await;
            }
            Ok((report, elapsed))
        })?;

        // A backup that omits namespaces does not replace the earlier ones.
        let deleted = match (cutoff_ms, report.number) {
            (Some(cutoff_ms), Some(number)) if report.omitted.is_empty() => retention::prune(&path, number, cutoff_ms)
                .with_context(|| format!("backup {number} is complete, but the old backups were not deleted"))?,
            _ => Vec::new(),
        };

        let value = json!({
            "done": true, "run": report.number, "after": report.parent, "keys": report.size.keys,
            "gone": report.size.removed, "bytes": report.size.bytes, "took_ms": millis(elapsed),
            "namespaces": report.metadata.namespaces, "resumed": report.resumed, "unresponsive": report.unresponsive,
            "omitted_namespaces": report.omitted, "dropped_namespaces": report.dropped, "deleted": deleted,
        });
        let mut text = summary_text(&path, &scope, &report, elapsed);
        if !deleted.is_empty() {
            text.push_str(&format!("deleted {}\n", output::count(deleted.len() as u64, "old backup")));
        }
        // If the backup itself went to standard output, the summary goes to standard error.
        match (to_stdout, context.output.is_json()) {
            (true, true) => output::note(&value.to_string()),
            (true, false) => output::note(text.trim_end()),
            (false, _) => context.output.print(&value, |_| text)?,
        }
        if !report.omitted.is_empty() {
            bail!(
                "the backup omits namespaces that are not configured on every node: {}; see `dynamomini doctor`",
                join(&report.omitted)
            );
        }
        Ok(())
    }
}

fn parse_overdue_after(text: &str) -> Result<Duration, Invalid> {
    if text == "never" { Ok(Duration::MAX) } else { parse_duration(text) }
}

/// Records a backup in the cluster's catalog. A failure is only a warning, because the backup itself is complete.
async fn record(client: &Client, started_ms: u64, overdue_after: Option<Duration>) {
    let backup = LastBackup { started_ms, overdue_after_ms: overdue_after.map(millis) };
    if let Err(error) = client.change_catalog(CatalogChange::Backup(backup)).await {
        tracing::warn!(%error, "failed to record the backup in the cluster; `doctor` will not count it");
    }
}

/// Returns a token that SIGINT and SIGTERM cancel, so that the backup can save its position and release its snapshot.
fn watch_signals(env: &Env) -> anyhow::Result<CancellationToken> {
    let interruption = interruption()?;
    let token = CancellationToken::new();
    let cancelled = token.clone();
    env.spawn("signals", async move {
        interruption.await;
        cancelled.cancel();
        // The backup may be blocked, for example by a pipe that nothing reads.
        tokio::time::sleep(2 * limits::RELEASE_TIMEOUT).await;
        output::note("interrupted; the backup did not stop in time");
        std::process::exit(1);
    });
    Ok(token)
}

fn summary_text(dir: &Path, scope: &Scope, report: &BackupReport, elapsed: Duration) -> String {
    let name = report.number.map_or_else(String::new, |number| format!("backup {number} in {}: ", dir.display()));
    let keys = output::count(report.size.keys, "key");
    let contents = match report.parent {
        Some(parent) => format!("{keys} changed and {} removed since backup {parent}", report.size.removed),
        None => keys,
    };
    let scope = match scope {
        Scope::All => String::new(),
        Scope::Namespace(namespace) => format!("only namespace {namespace}, "),
    };
    let size = quantity::bytes(report.size.bytes);
    let mut text = format!("{name}{scope}{contents}, {size}, {:.1} s\n", elapsed.as_secs_f64());
    if report.resumed {
        text.push_str(&format!(
            "resumed a backup that started at {}; create another backup to include all changes since then\n",
            format_time(report.metadata.begun_ms)
        ));
    }
    for namespace in &report.dropped {
        text.push_str(&format!("namespace {namespace} was dropped during the backup, which may lack its keys\n"));
    }
    if !report.unresponsive.is_empty() {
        text.push_str(&format!(
            "no response from {}; the keys were read from their other owners\n",
            join(&report.unresponsive)
        ));
    }
    text
}
