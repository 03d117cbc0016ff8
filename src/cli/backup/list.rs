//! `dynamomini backup list`: lists the backups in a directory.

use std::path::PathBuf;

use serde_json::json;

use crate::backup::directory::{Backup, list};
use crate::cli::table::row;
use crate::cli::{Context, table};
use crate::common::meter::quantity;
use crate::net::certs::describe::format_date;

/// Arguments of `backup list`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "KIND is `full`, `since N` for an incremental backup that builds on backup N, or `unfinished`. Any complete backup can \
be restored, provided that the backups it builds on still exist.

Examples:
  dynamomini backup list /mnt/backups
  dynamomini backup list /mnt/backups --json"
)]
pub(super) struct Args {
    /// The backup directory.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

impl Args {
    pub(super) fn run(self, context: &Context) -> anyhow::Result<()> {
        let backups = list(&self.dir)?;
        let value: Vec<serde_json::Value> = backups.iter().map(object).collect();
        context.output.print(&json!({ "backups": value }), |_| text(&backups))
    }
}

fn object(backup: &Backup) -> serde_json::Value {
    let manifest = &backup.manifest;
    json!({
        "run": backup.number, "after": manifest.after, "complete": backup.is_complete(), "cluster": manifest.metadata.cluster,
        "namespaces": manifest.metadata.namespaces, "begun_ms": manifest.metadata.begun_ms, "ended_ms": manifest.ended_ms,
        "keys": manifest.keys(), "gone": manifest.removed(), "bytes": manifest.bytes(), "files": manifest.files.len(),
    })
}

fn text(backups: &[Backup]) -> String {
    let mut rows = vec![row(["RUN", "STARTED", "KIND", "KEYS", "REMOVED", "SIZE", "CLUSTER"])];
    rows.extend(backups.iter().map(|backup| {
        let manifest = &backup.manifest;
        let kind = match manifest.after {
            _ if !backup.is_complete() => "unfinished".to_owned(),
            Some(after) => format!("since {after}"),
            None => "full".to_owned(),
        };
        row([
            &backup.number.to_string(),
            &format_date(i64::try_from(manifest.metadata.begun_ms / 1_000).unwrap_or(i64::MAX)),
            &kind,
            &manifest.keys().to_string(),
            &manifest.removed().to_string(),
            &quantity::bytes(manifest.bytes()),
            manifest.metadata.cluster.as_str(),
        ])
    }));
    table::table(&rows)
}
