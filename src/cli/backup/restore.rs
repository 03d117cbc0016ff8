//! `dynamomini backup restore`: restores a backup into a cluster.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use dynamomini_backup::reader::{BackupReader, ReadOptions};
use dynamomini_backup::restore::{
    RestoreEvent, RestoreReport, Selection, atomic_targets, check_siblings, restore, single_valued_targets,
};
use dynamomini_backup::{BackupMetadata, redis_mapping};
use dynamomini_client::Client;
use dynamomini_common::env::{Env, millis};
use dynamomini_common::escape::join;
use dynamomini_model::types::Namespace;
use dynamomini_placement::redis_mapping::RedisMapping;
use serde_json::json;

use crate::backup::progress::ProgressDisplay;
use crate::backup::{corruptions_json, describe_sources, interruption, namespaces, warn_if_partial};
use crate::connect::{Connect, KeyEncoding};
use crate::{AlreadyReported, Context, confirm, output};

/// Arguments of `backup restore`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Restores the backup into a running cluster. The target cluster may be serving requests. It does not \
need the same name, size or storage engine as the cluster that was backed up.

In an ordinary namespace, newer data is never overwritten. \
If a key's value in the backup and its value in the cluster were written \
independently, the key keeps both values (siblings). If you restore into the cluster that was backed up, keys that \
were deleted after the backup stay deleted. To recover those keys, pipe the output of `dynamomini export --backup DIR` \
into `dynamomini import -`. For a namespace other than the default, pass --namespace to both commands.

An atomic namespace is restored as a whole, and must be empty unless you pass --replace. It serves no clients until \
the restore has finished or `dynamomini backup abandon` has been run. A collection whose pages are missing from the \
backup is skipped and reported, and the exit status is then 1 unless you pass --force.

If Redis database 0 was another namespace in the cluster that was backed up, the target adopts that namespace. Its own \
database 0 must be empty for that.

Each namespace is restored from the newest complete backup that contains it. The output shows which backups were used.

If a restore is interrupted, repeat the command. Requires an administrator certificate.

Examples:
  dynamomini backup restore /mnt/backups
  dynamomini backup restore /mnt/backups --config new-cluster.toml --create-namespaces
  dynamomini backup restore /mnt/backups --run 3 --namespace orders
  dynamomini backup restore /mnt/backups --prefix cart:
  dynamomini backup restore /mnt/backups --namespace jobs --replace
  ssh elsewhere 'cat cluster.dmb' | dynamomini backup restore -"
)]
#[command(mut_arg("namespace", |arg| arg.help("Restore only this namespace. By default, all namespaces are restored")))]
pub(super) struct Args {
    /// A backup directory, a file written by `backup create -`, or - for standard input.
    #[arg(value_name = "DIR")]
    path: PathBuf,
    /// The number of the backup to restore, as shown by `backup list`. Defaults to the newest backup of each namespace.
    #[arg(long, value_name = "NUMBER")]
    run: Option<u32>,
    /// Restore only the keys with this prefix.
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,
    /// Skip corrupt data instead of failing. If part of an incremental backup is unreadable, the keys in that part are
    /// restored from earlier backups. Also restore keys with siblings into an atomic or last-write-wins namespace, which
    /// keeps only the latest value.
    #[arg(long)]
    force: bool,
    /// Also restore keys that appear to have been deleted since the backup. Use this if some keys were lost on all of
    /// their replicas, because a lost key looks like a deleted key whose tombstone has been garbage-collected. A
    /// deleted key stays deleted if it still has a tombstone. Without a tombstone, the key can come back.
    #[arg(long)]
    include_deleted: bool,
    /// Create any namespace that is in the backup but not in the cluster. The new namespace gets the settings saved in
    /// the backup.
    #[arg(long)]
    create_namespaces: bool,
    /// Delete the current keys of the atomic namespaces that are restored. Ordinary namespaces are still merged.
    #[arg(long)]
    replace: bool,
    /// Do not ask for confirmation of --replace.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    encoding: KeyEncoding,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    pub(super) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self {
            path,
            run: number,
            prefix,
            force,
            include_deleted,
            create_namespaces,
            replace,
            yes,
            encoding,
            connect,
        } = self;
        let namespace = connect.namespace()?;
        warn_if_partial(&path);
        if replace {
            confirm::check(context, yes, "--replace deletes the current keys of atomic namespaces")?;
        }
        let options = ReadOptions { number, namespace: namespace.as_ref(), force };
        let mut reader = BackupReader::open(&path, options)?;
        let prefix = encoding.decode(&prefix)?.to_vec();
        let started_ms = reader.metadata.begun_ms;
        let numbers = reader.chosen.iter().map(|chosen| chosen.backup.number).collect();
        let selection = Selection { numbers, namespace: namespace.clone(), prefix, started_ms, include_deleted, force };

        let (report, elapsed) = connect.run(context, async |client, config| {
            let atomic = atomic_targets(client, &reader.metadata, &selection.prefix)?;
            let single_valued = single_valued_targets(client, &reader.metadata);
            if !force && !single_valued.is_empty() && can_read_twice(&path) {
                let reader = BackupReader::open(&path, options)?;
                check_siblings(reader, &single_valued, &selection.prefix, context.env.wall_ms())
                    .context("nothing was restored")?;
            }
            let mapping = mapping_to_adopt(client, &reader.metadata, namespace.is_some()).await?;
            if replace && !atomic.is_empty() {
                check_readable(&path, options).context("nothing was restored")?;
                if !yes {
                    output::note(describe_sources(&reader).trim_end());
                    output::note(&format!("the backup will replace the current keys of: {}", join(&atomic)));
                }
                confirm::prompt(yes)?;
            }
            if create_namespaces {
                Box::pin(namespaces::create_missing(client, &reader.metadata)).await?;
            }
            adopt_mapping(client, mapping).await?;
            let locked = atomic_targets(client, &reader.metadata, &selection.prefix)?;
            explain_interruption(&context.env, &locked)?;
            let mut display = ProgressDisplay::new(context, true);
            let mut on_event = |event| match event {
                RestoreEvent::Progress(progress) => display.update(progress),
                // This comes early, because a program that is killed has no chance to say it.
                RestoreEvent::Locked => {
                    if !locked.is_empty() && !context.output.is_json() {
                        output::note(&format!(
                            "clients cannot use {} until the restore ends; if it is interrupted, repeat this command, or \
                             run `dynamomini backup abandon NAMESPACE`",
                            join(&locked)
                        ));
                    }
                    Ok(())
                }
            };
            let result =
                restore(&context.env, client, config.w, &mut reader, &selection, replace, &mut on_event).await;
            let elapsed = display.finish();
            Ok((result?, elapsed))
        })?;

        let RestoreReport { keys, bytes, deleted_since, resumed, broken } = report;
        let broken_count = broken.len() as u64;
        reader.corruptions.extend(broken);
        let runs =
            reader.chosen.iter().map(|chosen| json!({"run": chosen.backup.number, "namespaces": chosen.namespaces}));
        let value = json!({
            "done": true, "keys": keys, "bytes": bytes, "left_out": deleted_since,
            "damaged": corruptions_json(&reader.corruptions), "took_ms": millis(elapsed), "resumed": resumed,
            "namespaces": reader.metadata.namespaces, "runs": runs.collect::<Vec<_>>(), "unfinished": reader.unfinished,
        });
        context.output.print(&value, |_| {
            let mut text = format!("{} restored in {:.1} s\n", output::count(keys, "key"), elapsed.as_secs_f64());
            text.push_str(&describe_sources(&reader));
            if resumed {
                text.push_str("resumed an interrupted restore; the count excludes keys restored earlier\n");
            } else if keys + deleted_since == 0 && !selection.prefix.is_empty() {
                text.push_str("no key in the backup has this prefix\n");
            }
            if deleted_since > 0 {
                let keys = output::count(deleted_since, "key");
                let advice = match include_deleted {
                    true => "to undo a delete, pipe `dynamomini export --backup DIR` into `dynamomini import -`",
                    false => "if data was lost instead, repeat the restore with --include-deleted",
                };
                text.push_str(&format!("skipped {keys} that the cluster has deleted since the backup; {advice}\n"));
            }
            text
        })?;
        if broken_count == 0 || force {
            return Ok(());
        }
        if context.output.is_json() {
            return Err(AlreadyReported.into());
        }
        bail!("skipped {}; all other keys were restored", output::count(broken_count, "incomplete collection"))
    }
}

/// Returns the mapping that keeps the backup's Redis database 0 in database 0, if the cluster has another one.
async fn mapping_to_adopt(
    client: &Client,
    metadata: &BackupMetadata,
    is_namespace_named: bool,
) -> anyhow::Result<Option<RedisMapping>> {
    match redis_mapping::required_mapping(client, metadata).await {
        Ok(mapping) => Ok(mapping),
        // A user who names the namespace knows where the keys go.
        Err(error) if is_namespace_named => {
            output::note(&format!("{error:#}"));
            Ok(None)
        }
        Err(error) => bail!("nothing was restored: {error:#}, or restore each namespace with --namespace"),
    }
}

/// Makes the cluster adopt a mapping, unless its namespace is missing.
async fn adopt_mapping(client: &Client, mapping: Option<RedisMapping>) -> anyhow::Result<()> {
    if let Some(mapping) = mapping.filter(|mapping| client.view().policy(&mapping.namespace()).is_some()) {
        redis_mapping::adopt(client, mapping).await?;
        output::note(&format!("Redis database 0 is now namespace {}, as in the backup", mapping.namespace()));
    }
    Ok(())
}

/// Makes SIGINT and SIGTERM end the program with advice on how to resume. A restore needs no cleanup, because it saves
/// checkpoints as it goes.
fn explain_interruption(env: &Env, locked: &[Namespace]) -> anyhow::Result<()> {
    let mut advice = "interrupted; repeat the command to resume the restore".to_owned();
    if !locked.is_empty() {
        advice.push_str(&format!(", or run `dynamomini backup abandon NAMESPACE` to unlock {}", join(locked)));
    }
    let interruption = interruption()?;
    env.spawn("signals", async move {
        interruption.await;
        if std::io::stderr().is_terminal() {
            output::progress("");
        }
        output::note(&advice);
        std::process::exit(1);
    });
    Ok(())
}

/// Reads a whole backup, so that corruption is found before any key is deleted.
fn check_readable(path: &Path, options: ReadOptions<'_>) -> anyhow::Result<()> {
    if can_read_twice(path) {
        let mut reader = BackupReader::open(path, options)?;
        while reader.next_record(b"")?.is_some() {}
    }
    Ok(())
}

/// Checks whether a backup is a directory or a file, and not a pipe.
fn can_read_twice(path: &Path) -> bool {
    path != Path::new("-") && (path.is_dir() || path.is_file())
}
