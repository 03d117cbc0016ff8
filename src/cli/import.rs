//! `dynamomini import`: writes the keys from a JSON file or a Redis dump.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use serde_json::json;

use crate::backup::dump::DumpOmissions;
use crate::backup::import::{ImportEntries, ImportEvent, ImportReport, import};
use crate::backup::namespaces;
use crate::backup::source::Source;
use crate::cli::connect::Connect;
use crate::cli::{AlreadyReported, Context, Usage, output};
use crate::common::escape::escape;
use crate::common::meter::quantity;

/// The number of keys between two updates of the progress line while a file is checked.
const CHECK_PROGRESS_KEYS: u64 = 100_000;

/// Arguments of `import`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "FILE is the output of `export` or `scan --values --json`, JSON lines or a JSON array of objects such as {\"key\": \
\"k\", \"value\": \"v\"}, or a Redis or Valkey dump (dump.rdb). It may be compressed with gzip, and JSON may be UTF-8 or UTF-16. \
The format is detected automatically. A file is checked first, so that nothing is written if it is truncated or corrupt. Standard \
input is imported as it arrives.

Each imported value replaces whatever its key holds. If the cluster is overloaded, writes are retried for up to a minute. \
Everything that is skipped or changed is reported. If a key fails, the exit status is 1.

Examples:
  dynamomini import all.jsonl.gz
  dynamomini import /var/lib/redis/dump.rdb
  dynamomini import dump.rdb --database 1 --namespace sessions
  dynamomini export --backup backups --prefix cart: | dynamomini import -"
)]
pub(crate) struct Args {
    /// The file to import, or - for standard input.
    file: PathBuf,
    /// The database to import from a Redis dump.
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    database: u64,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { file, database, connect } = self;
        let entries = ImportEntries::new(Source::open(&file)?, database)?;
        if database != 0 && !entries.is_dump() {
            return Err(Usage("--database requires a Redis dump".to_owned()).into());
        }

        let result = connect.run(context, async |client, config| {
            namespaces::require_targets(client, std::slice::from_ref(&config.namespace))?;
            check(&file, database)?;
            let on_event = |event: ImportEvent<'_>| print_event(context, event);
            let report = import(&context.env, client, config.w, config.timeout, entries, on_event).await?;
            Ok((report, client.view().policy(&config.namespace).and_then(|policy| policy.ttl)))
        });
        show_progress("");
        let (report, default_ttl) = result?;

        let ImportReport { written, expired, failed, changed, without_ttl, omissions } = &report;
        let value = json!({
            "done": true, "keys": written, "expired": expired, "failed": failed, "changed": changed,
            "given_default_ttl": default_ttl.map_or(0, |_| *without_ttl), "expired_fields": omissions.expired_fields,
            "other_databases": omissions.other_databases, "other_state": omissions.other_state,
        });
        context.output.print(&value, |_| text(&report, default_ttl))?;
        match *failed {
            0 => Ok(()),
            _ if context.output.is_json() => Err(AlreadyReported.into()),
            _ => bail!("{failed} of {} failed", output::count(written + expired + failed, "key")),
        }
    }
}

/// Reads a regular file once before it is imported. A pipe cannot be read twice, and is not checked.
fn check(file: &Path, database: u64) -> anyhow::Result<()> {
    if file == Path::new("-") || !file.is_file() {
        return Ok(());
    }
    let on_key = |keys: u64| {
        if keys.is_multiple_of(CHECK_PROGRESS_KEYS) {
            show_progress(&format!("{keys} keys checked"));
        }
    };
    ImportEntries::new(Source::open(file)?, database)?.check(on_key).context("nothing was imported")?;
    Ok(())
}

fn show_progress(text: &str) {
    if std::io::stderr().is_terminal() {
        output::progress(text);
    }
}

fn print_event(context: &Context, event: ImportEvent<'_>) -> anyhow::Result<()> {
    let (key, field, message) = match event {
        ImportEvent::KeyFailed { key, error } => (key, "error", error),
        ImportEvent::KeyChanged { key, warning } => (key, "warning", warning),
        ImportEvent::Progress(report) => {
            show_progress(&format!("{} imported, {} failed", report.written, report.failed));
            return Ok(());
        }
    };
    show_progress("");
    if context.output.is_json() {
        return context.output.line(&json!({"key": key, field: message}).to_string());
    }
    let separator = if key.is_empty() { "" } else { ": " };
    output::note(&format!("{}{separator}{message}", escape(key.as_bytes())));
    Ok(())
}

fn text(report: &ImportReport, default_ttl: Option<Duration>) -> String {
    let DumpOmissions { other_databases, expired_fields, other_state } = &report.omissions;
    let mut lines = vec![format!("{} imported", output::count(report.written, "key"))];
    if report.changed > 0 {
        lines.push(format!("dropped the expiry times of hash fields in {}", output::count(report.changed, "key")));
    }
    if let Some(ttl) = default_ttl.filter(|_| report.without_ttl > 0) {
        let keys = output::count(report.without_ttl, "key");
        lines.push(format!("applied the namespace's default TTL of {} to {keys}", quantity::span(ttl)));
    }
    for (count, noun) in [(report.expired, "expired key"), (*expired_fields, "expired hash field")] {
        lines.extend((count > 0).then(|| format!("skipped {}", output::count(count, noun))));
    }
    lines.extend(other_state.iter().map(|kind| format!("skipped {kind}")));
    for (database, keys) in other_databases {
        let keys = output::count(*keys, "key");
        lines.push(format!("skipped {keys} in database {database}; use --database {database} to import it"));
    }
    lines.join("\n")
}
