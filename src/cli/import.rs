//! `dynamomini import`: writes the keys from a file of JSON lines or a Redis dump.

use std::io::IsTerminal;
use std::path::PathBuf;

use anyhow::bail;
use serde_json::json;

use crate::backup::import::{ImportEvent, ImportReport, ImportSource, import};
use crate::cli::connect::Connect;
use crate::cli::{AlreadyReported, Context, batch, output};
use crate::common::escape::escape;

/// Arguments of `import`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "FILE is the output of `export` or `scan --values --json`, or a Redis or Valkey dump (dump.rdb). The format is \
detected automatically. Each imported value replaces whatever its key holds. If the cluster is overloaded, writes are retried for \
up to a minute. Keys that fail are listed, and the exit status is then 1.

Examples:
  dynamomini import all.jsonl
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
        let (reader, name) = batch::open(&file)?;
        let source = ImportSource::open(reader, name, database, context.env.wall_ms())?;

        let is_terminal = std::io::stderr().is_terminal();
        let show_progress = |text: &str| {
            if is_terminal {
                output::progress(text);
            }
        };
        let on_event = |event: ImportEvent<'_>| {
            match event {
                ImportEvent::KeyFailed { key, error } => {
                    show_progress("");
                    if context.output.is_json() {
                        context.output.line(&json!({"key": key, "error": error}).to_string())?;
                    } else {
                        output::note(&format!("{}: {error}", escape(key.as_bytes())));
                    }
                }
                ImportEvent::Progress(report) => {
                    show_progress(&format!("{} imported, {} failed", report.written, report.failed));
                }
            }
            anyhow::Ok(())
        };
        let result = connect
            .run(context, async |client, config| import(client, config.w, config.timeout, source, on_event).await);
        show_progress("");
        let report = result?;

        let ImportReport { written, expired, failed, other_databases } = &report;
        let value = json!({
            "done": true, "keys": written, "expired": expired, "failed": failed, "other_databases": other_databases,
        });
        context.output.print(&value, |_| text(&report))?;
        match *failed {
            0 => Ok(()),
            _ if context.output.is_json() => Err(AlreadyReported.into()),
            _ => bail!("{failed} of {} keys failed", written + expired + failed),
        }
    }
}

fn text(report: &ImportReport) -> String {
    let mut text = format!("{} imported\n", output::count(report.written, "key"));
    if report.expired > 0 {
        text.push_str(&format!("skipped {}\n", output::count(report.expired, "expired key")));
    }
    for (database, keys) in &report.other_databases {
        let keys = output::count(*keys, "key");
        text.push_str(&format!("skipped {keys} in database {database}; use --database {database} to import it\n"));
    }
    text
}
