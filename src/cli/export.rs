//! `dynamomini export`: writes keys and values as JSON lines or as a Redis dump.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use bytes::Bytes;
use dynamomini_backup::export::{ExportFormat, ExportReport, Exporter};
use dynamomini_backup::reader::{BackupReader, ReadOptions};
use dynamomini_backup::{namespaces, redis_mapping};
use dynamomini_client::Client;
use dynamomini_common::escape::join;
use dynamomini_config::ClientConfig;
use dynamomini_model::types::Namespace;
use dynamomini_placement::redis_databases::RedisDatabases;
use serde_json::json;

use crate::backup::{describe_sources, handoff, warn_if_partial};
use crate::connect::{Connect, KeyEncoding};
use crate::out_file::{OutFile, make_stdout_private};
use crate::status_line::StatusLine;
use crate::{Context, output};

/// Arguments of `export`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Writes one namespace as JSON lines in the format of `scan --values --json`. If FILE ends in .rdb, \
the output is instead a Redis dump of all Redis databases, or of the namespace given by --namespace. `import` reads both formats. If a key has several concurrent values \
(siblings), the export of a Redis dump fails unless --force is given. FILE is created with mode 0600.

With --backup, the keys are read from a backup and no cluster is contacted. The export then contains the keys as they \
were in the backup, even if they have since been deleted from the cluster.

Examples:
  dynamomini export all.jsonl
  dynamomini export dump.rdb
  dynamomini export dump.rdb --namespace sessions
  dynamomini export --prefix cart: | jq -r .key
  dynamomini export --backup backups --prefix cart: | dynamomini import -"
)]
pub(crate) struct Args {
    /// The output file. Defaults to standard output.
    #[arg(default_value = "-", hide_default_value = true)]
    file: PathBuf,
    /// Export only the keys with this prefix.
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,
    /// Write a Redis dump, regardless of the file name.
    #[arg(long)]
    rdb: bool,
    /// Write a Redis dump of all Redis databases even if --namespace is given, which then becomes database 0.
    #[arg(long)]
    all_databases: bool,
    /// The namespaces of the first Redis databases. Defaults to the nodes' setting redis.databases, which backups of
    /// release 0.5.0 do not record.
    #[arg(long, value_name = "NAMESPACES", value_delimiter = ',')]
    databases: Vec<Namespace>,
    /// Read the keys from this backup directory or backup file.
    #[arg(long, value_name = "DIR")]
    backup: Option<PathBuf>,
    /// The number of the backup to read, as shown by `backup list`. Defaults to the newest backup that contains the
    /// namespace.
    #[arg(long, value_name = "NUMBER", requires = "backup")]
    run: Option<u32>,
    /// Accept an incomplete export: keep only the latest sibling of each key in a Redis dump, skip corrupt parts of the
    /// backup, and continue if the wait for fallback nodes times out.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    encoding: KeyEncoding,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { file, prefix, rdb, all_databases, databases: listed, backup, run, force, encoding, connect } = self;
        let prefix = encoding.decode(&prefix)?;
        let is_rdb =
            rdb || all_databases || !listed.is_empty() || file.extension().is_some_and(|extension| extension == "rdb");
        let format = if is_rdb { ExportFormat::Rdb { may_drop_siblings: force } } else { ExportFormat::JsonLines };

        let mut out_file = (file != Path::new("-")).then(|| OutFile::create_private(&file)).transpose()?;
        if out_file.is_none() {
            make_stdout_private()?;
        }
        let status = start_status(context, out_file.as_ref(), backup.is_some())?;
        let mut stdout = std::io::stdout();
        let writer: &mut dyn Write = match &mut out_file {
            Some(out_file) => out_file.file(),
            None => &mut stdout,
        };
        let mut exporter = Exporter::new(writer, format);
        let is_namespace_explicit = connect.is_namespace_explicit()?;
        let namespace = connect.configured_namespace()?;
        let has_all_databases = all_databases || !listed.is_empty() || is_rdb && !is_namespace_explicit;
        let only = (!has_all_databases).then(|| namespace.clone());
        let select = |databases, existing: &[Namespace]| {
            select_databases(databases, &listed, Some(&namespace).filter(|_| is_namespace_explicit), existing)
        };
        // A user of Redis clients may not know that their keys are in another namespace than the default one. That
        // namespace may be unreadable for this user, which must not fail the export.
        let may_mean_redis = !has_all_databases && !is_namespace_explicit;
        let (databases, mut others) = if let Some(path) = backup {
            context.init_logging()?;
            warn_if_partial(&path);
            let mut reader = BackupReader::open(&path, ReadOptions { number: run, namespace: only.as_ref(), force })?;
            let readable = reader.metadata.namespaces.clone();
            let databases = match &only {
                Some(namespace) => [(0, namespace.clone())].into(),
                None => select(reader.metadata.redis_databases(), &readable),
            };
            if let Some(missing) = databases.values().find(|namespace| !readable.contains(namespace)) {
                bail!("the backup has no namespace {missing}; it has {}", join(&readable));
            }
            // A backup can be a pipe, so the namespaces are read in its order.
            for namespace in &readable {
                if let Some((number, _)) = databases.iter().find(|(_, exported)| *exported == namespace) {
                    exporter.select_database(*number);
                    exporter.add_backup(&mut reader, namespace, &prefix, context.env.wall_ms())?;
                } else {
                    reader.skip_namespace(namespace)?;
                }
            }
            if may_mean_redis && exporter.is_empty() {
                let first = reader.metadata.redis_databases().namespace(0);
                let options = ReadOptions { number: run, namespace: None, force };
                check_backup_has_no_redis_keys(context, (&path, options), [&namespace, &first], &prefix)?;
            }
            if !context.output.is_json() || !reader.corruptions.is_empty() {
                output::note(describe_sources(&reader).trim_end());
            }
            let newest = reader.chosen.first().map(|chosen| chosen.backup.manifest.metadata.namespaces.clone());
            (databases, newest.unwrap_or_default())
        } else {
            let result = connect.run(context, async |client, config| {
                let on_progress = |keys: u64| {
                    if let Some(status) = &status {
                        status.show(format!("{keys} keys exported"));
                    }
                };
                let existing = namespaces::existing(client);
                let databases = match &only {
                    Some(namespace) => [(0, namespace.clone())].into(),
                    None => select(redis_mapping::databases(client).await?, &existing),
                };
                prepare_sources(client, config, &databases, force).await?;
                for (number, namespace) in &databases {
                    exporter.select_database(*number);
                    exporter.add_cluster(client, namespace, prefix.clone(), config.r, &on_progress).await?;
                }
                if may_mean_redis && exporter.is_empty() {
                    check_cluster_has_no_redis_keys(client, &namespace, prefix.clone()).await?;
                }
                Ok((databases, existing))
            });
            StatusLine::clear();
            result?
        };
        others.retain(|other| !databases.values().any(|exported| exported == other));

        let ExportReport { keys, keys_with_dropped_siblings, is_cut_short } = exporter.finish()?;
        note_dropped_siblings(keys_with_dropped_siblings);
        if (only.is_none() || !is_namespace_explicit) && !others.is_empty() && !context.output.is_json() {
            let exported =
                if only.is_some() { format!("namespace {namespace}") } else { "the Redis databases".to_owned() };
            output::note(&format!("exported only {exported}; use --namespace to export {}", join(&others)));
        }
        // Print no summary if the export went to standard output, because the summary would be mixed into the data.
        let Some(out_file) = out_file else { return Ok(()) };
        ensure!(!is_cut_short, "failed to write {}: the reader closed the pipe", file.display());
        out_file.finish()?;
        let value = json!({
            "done": true, "keys": keys, "several": keys_with_dropped_siblings, "namespace": databases.get(&0),
            "other_namespaces": others, "database_namespaces": databases,
        });
        context.output.print(&value, |_| format!("{} exported to {}\n", output::count(keys, "key"), file.display()))
    }
}

/// Starts to report the progress of an export that replaces a file. A signal then deletes the unfinished file.
fn start_status(context: &Context, out_file: Option<&OutFile>, is_backup: bool) -> anyhow::Result<Option<StatusLine>> {
    let Some(unfinished) = out_file.and_then(OutFile::unfinished_path) else { return Ok(None) };
    let first_line = if is_backup { "reading the backup" } else { "0 keys exported" };
    StatusLine::start(context, first_line, "the export is incomplete", Some(unfinished.to_owned())).map(Some)
}

/// Checks that the namespaces exist, and waits until their owners have all acknowledged writes.
async fn prepare_sources(
    client: &Client,
    config: &ClientConfig,
    databases: &BTreeMap<u64, Namespace>,
    force: bool,
) -> anyhow::Result<()> {
    let sources: Vec<Namespace> = databases.values().cloned().collect();
    for namespace in &sources {
        namespaces::require_source(client, namespace)?;
    }
    handoff::wait(client, config, &sources, force).await
}

fn note_dropped_siblings(keys: u64) {
    if keys > 0 {
        output::note(&format!("exported only the latest sibling of {}", output::count(keys, "key")));
    }
}

/// Fails if Redis database 0 is not the exported namespace, and has keys with the prefix.
async fn check_cluster_has_no_redis_keys(client: &Client, exported: &Namespace, prefix: Bytes) -> anyhow::Result<()> {
    let Ok(databases) = redis_mapping::databases(client).await else { return Ok(()) };
    let first = databases.namespace(0);
    let has_keys = first != *exported && redis_mapping::has_keys(client, &first, prefix).await.unwrap_or(false);
    ensure!(!has_keys, keys_are_elsewhere(exported, &first));
    Ok(())
}

/// Like [`check_cluster_has_no_redis_keys`], for a backup in which database 0 is `first`. A pipe cannot be checked.
fn check_backup_has_no_redis_keys(
    context: &Context,
    (path, options): (&Path, ReadOptions<'_>),
    [exported, first]: [&Namespace; 2],
    prefix: &[u8],
) -> anyhow::Result<()> {
    let count_keys = || {
        let mut sink = std::io::sink();
        let mut exporter = Exporter::new(&mut sink, ExportFormat::JsonLines);
        let mut reader = BackupReader::open(path, ReadOptions { namespace: Some(first), ..options })?;
        exporter.add_backup(&mut reader, first, prefix, context.env.wall_ms())?;
        anyhow::Ok(exporter.finish()?.keys)
    };
    let has_keys = first != exported && (path.is_dir() || path.is_file()) && count_keys().is_ok_and(|keys| keys > 0);
    ensure!(!has_keys, keys_are_elsewhere(exported, first));
    Ok(())
}

/// Returns the error for an export that has found no keys, although Redis database 0 has some.
fn keys_are_elsewhere(exported: &Namespace, first: &Namespace) -> String {
    format!(
        "namespace {exported} has no keys to export, but Redis database 0 has some; choose with --namespace {first} or \
         --namespace {exported}"
    )
}

/// Returns the namespace of each database to export. `listed`, or else `first`, takes precedence over the cluster's
/// `databases`. A database whose namespace does not exist is empty, unless the user has named that namespace.
fn select_databases(
    mut databases: RedisDatabases,
    listed: &[Namespace],
    first: Option<&Namespace>,
    existing: &[Namespace],
) -> BTreeMap<u64, Namespace> {
    let named = if listed.is_empty() { first.map(std::slice::from_ref).unwrap_or_default() } else { listed };
    let kept = databases.configured.iter().skip(named.len());
    databases.configured = named.iter().chain(kept).cloned().collect();
    let numbered = |namespace: &Namespace| Some((databases.number(namespace)?, namespace.clone()));
    named.iter().chain(existing).filter_map(numbered).collect()
}

#[cfg(test)]
mod tests {
    use dynamomini_placement::redis_mapping::RedisMapping;

    use super::*;

    #[test]
    fn named_databases_take_precedence() {
        let names = |text: &str| text.split_whitespace().map(|name| Namespace::new(name).unwrap()).collect::<Vec<_>>();
        let existing = names("default other redis-db0 redis-db1 redis-db07 redis-db12");
        let select = |listed: &str, first: &str| {
            let cluster = RedisDatabases { configured: Vec::new(), mapping: RedisMapping::Separate };
            let databases = select_databases(cluster, &names(listed), names(first).first(), &existing);
            join(databases.iter().map(|(number, name)| format!("{number}={name}")))
        };
        assert_eq!(select("", ""), "0=redis-db0, 1=redis-db1, 12=redis-db12");
        assert_eq!(select("", "default"), "0=default, 1=redis-db1, 12=redis-db12");
        assert_eq!(select("other default", ""), "0=other, 1=default, 12=redis-db12");
    }
}
