//! `dynamomini import`: writes the keys from a JSON file or a Redis dump.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use dynamomini_backup::dump::DumpOmissions;
use dynamomini_backup::import::{ImportEntries, ImportEvent, ImportReport, ImportTarget, import};
use dynamomini_backup::source::Source;
use dynamomini_backup::{namespaces, redis_mapping};
use dynamomini_common::escape::{escape, join};
use dynamomini_model::types::Namespace;
use serde_json::json;

use crate::connect::Connect;
use crate::status_line::StatusLine;
use crate::{AlreadyReported, Context, Usage, output};

/// The number of keys between two updates of the progress line while a file is checked.
const CHECK_PROGRESS_KEYS: u64 = 100_000;

/// Arguments of `import`.
#[derive(Debug, clap::Args)]
#[command(after_help = "FILE can be:
  * the output of `export` or of `scan --values --json`
  * objects such as {\"key\": \"k\", \"value\": \"v\"}, either one per line or in a JSON array
  * a Redis or Valkey dump (dump.rdb)

The format is detected automatically. The file may be compressed with gzip, and JSON may be UTF-8, or UTF-16 with a \
byte order mark. The whole file is checked before the import starts. If a dump, a JSON array or a gzip file is \
corrupt, nothing is imported. Standard input is not checked in advance, and is imported as it arrives.

JSON goes into the client's namespace. Each database of a dump goes into the namespace in which Redis clients find it, \
unless --namespace names another one.

Each imported value replaces whatever its key holds. If the cluster is overloaded, writes are retried for up to a \
minute. The command reports any data that it skips. If fields of a Redis hash have their own expiry times, those times \
are dropped and the command reports the key. If any key cannot be imported, the exit status is 1.

Examples:
  dynamomini import all.jsonl.gz
  dynamomini import /var/lib/redis/dump.rdb
  dynamomini import dump.rdb --database 1 --namespace sessions
  dynamomini export --backup backups --prefix cart: | dynamomini import -")]
pub(crate) struct Args {
    /// The file to import, or - for standard input.
    file: PathBuf,
    /// Import only this database of a Redis dump. By default, all databases are imported.
    #[arg(long, value_name = "NUMBER")]
    database: Option<u64>,
    /// Import every database of a Redis dump even if --namespace is given, which then applies to database 0.
    #[arg(long, conflicts_with = "database")]
    all_databases: bool,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { file, database, all_databases, connect } = self;
        // The input is read twice, first to check it and then to import it. Only a regular file allows that, so a pipe
        // is imported without the check.
        let is_regular_file = file != Path::new("-") && file.is_file();
        let is_namespace_explicit = connect.is_namespace_explicit()?;
        // A user who names one namespace does not expect writes to others.
        let is_database_implied = is_namespace_explicit && database.is_none() && !all_databases;
        let selected = if is_database_implied { Some(0) } else { database };
        let open = || ImportEntries::new(Source::open(&file)?, selected);
        let mut entries = open()?;
        if (database.is_some_and(|number| number != 0) || all_databases) && !entries.is_dump() {
            return Err(Usage("--database and --all-databases require a Redis dump".to_owned()).into());
        }
        let check_complete = |omissions: &DumpOmissions| {
            if is_database_implied && !omissions.other_databases.is_empty() {
                let others = join(omissions.other_databases.keys());
                bail!(
                    "the dump also has keys in database {others}; pass --all-databases, or choose one with --database"
                );
            }
            Ok(())
        };

        let mut report = ImportReport::default();
        // The namespace of each Redis database that was imported.
        let mut databases = BTreeMap::new();
        let result = connect.run(context, async |client, config| {
            if is_namespace_explicit {
                namespaces::require_target(client, &config.namespace)?;
            }
            let status =
                StatusLine::start(context, "checking the input", "repeat the command to import all keys", None)?;
            if is_regular_file {
                check_complete(&check(open()?, &status)?).context("nothing was imported")?;
            }
            show_counts(&status, &report);
            let mapping = if entries.is_dump() { redis_mapping::databases(client).await? } else { Default::default() };
            let first = if is_namespace_explicit { config.namespace.clone() } else { mapping.namespace(0) };
            loop {
                let namespace = match entries.database() {
                    Some(number) if !is_namespace_explicit || number != selected.unwrap_or(0) => {
                        mapping.namespace(number)
                    }
                    _ => config.namespace.clone(),
                };
                redis_mapping::open_database(client, &namespace, &first).await?;
                databases.extend(entries.database().map(|number| (number, namespace.clone())));
                let target = ImportTarget { namespace, w: config.w, request_timeout: config.timeout };
                let mut on_event = |event: ImportEvent<'_>| print_event(context, &status, event);
                import(&context.env, client, target, &mut entries, &mut report, &mut on_event).await?;
                if !entries.advance() {
                    return Ok(());
                }
            }
        });
        StatusLine::clear();
        result?;
        entries.finish(&mut report);

        let ImportReport { written, expired, failed, changed, given_default_ttl, omissions, geospatial } = &report;
        let examples: Vec<_> = geospatial.examples.iter().map(|key| String::from_utf8_lossy(key)).collect();
        let value = json!({
            "done": true, "keys": written, "expired": expired, "failed": failed, "changed": changed,
            "given_default_ttl": given_default_ttl, "expired_fields": omissions.expired_fields,
            "other_databases": omissions.other_databases, "other_state": omissions.other_state,
            "database_namespaces": databases, "possibly_geospatial": {"keys": geospatial.count, "examples": examples},
        });
        context.output.print(&value, |_| text(&report, &databases))?;
        match *failed {
            0 => check_complete(omissions),
            _ if context.output.is_json() => Err(AlreadyReported.into()),
            _ => bail!("{failed} of {} failed", output::count(written + expired + failed, "key")),
        }
    }
}

fn show_counts(status: &StatusLine, report: &ImportReport) {
    status.show(format!("{} imported, {} failed", report.written, report.failed));
}

/// Reads the whole input without importing it, to detect corruption before anything is written.
fn check(entries: ImportEntries, status: &StatusLine) -> anyhow::Result<DumpOmissions> {
    let on_key = |keys: u64| {
        if keys.is_multiple_of(CHECK_PROGRESS_KEYS) {
            status.show(format!("{keys} keys checked"));
        }
    };
    entries.check(on_key).context("nothing was imported")
}

fn print_event(context: &Context, status: &StatusLine, event: ImportEvent<'_>) -> anyhow::Result<()> {
    let (key, field, message) = match event {
        ImportEvent::KeyFailed { key, error } => (key, "error", error),
        ImportEvent::KeyChanged { key, warning } => (key, "warning", warning),
        ImportEvent::Progress(report) => {
            show_counts(status, report);
            return Ok(());
        }
    };
    StatusLine::clear();
    if context.output.is_json() {
        return context.output.line(&json!({"key": key, field: message}).to_string());
    }
    let separator = if key.is_empty() { "" } else { ": " };
    output::note(&format!("{}{separator}{message}", escape(key.as_bytes())));
    Ok(())
}

fn text(report: &ImportReport, databases: &BTreeMap<u64, Namespace>) -> String {
    let DumpOmissions { other_databases, expired_fields, other_state } = &report.omissions;
    let mut lines = vec![format!("{} imported", output::count(report.written, "key"))];
    lines.extend(databases.iter().map(|(number, namespace)| format!("database {number} is in namespace {namespace}")));
    if report.changed > 0 {
        lines.push(format!("dropped the expiry times of hash fields in {}", output::count(report.changed, "key")));
    }
    if report.given_default_ttl > 0 {
        let keys = output::count(report.given_default_ttl, "key");
        lines.push(format!("applied the namespace's default TTL to {keys} without an expiry time"));
    }
    if report.geospatial.count > 0 {
        lines.push(format!(
            "{} may hold geospatial data, but commands such as GEOSEARCH are not supported; check {}",
            output::count(report.geospatial.count, "sorted set"),
            join(report.geospatial.examples.iter().map(|key| escape(key)))
        ));
    }
    for (count, noun) in [(report.expired, "expired key"), (*expired_fields, "expired hash field")] {
        lines.extend((count > 0).then(|| format!("skipped {}", output::count(count, noun))));
    }
    lines.extend(other_state.iter().map(|kind| format!("skipped {kind}")));
    for (database, keys) in other_databases {
        let keys = output::count(*keys, "key");
        lines.push(format!("skipped {keys} in database {database}"));
    }
    lines.join("\n")
}
