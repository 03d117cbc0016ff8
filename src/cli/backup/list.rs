//! `dynamomini backup list`: the backups in a folder.

use std::path::PathBuf;

use serde_json::json;

use crate::cli::backup::folder::{Run, runs};
use crate::cli::table::row;
use crate::cli::{Context, table};
use crate::common::meter::quantity;
use crate::net::certs::describe::date;

/// Arguments of `backup list`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "KIND is full, or the number of the backup that one builds on: a folder can be restored as of each of them, as \
long as those that it builds on are there.

Examples:
  dynamomini backup list /mnt/backups
  dynamomini backup list /mnt/backups --json"
)]
pub(super) struct Args {
    /// The folder.
    #[arg(value_name = "DIR")]
    place: PathBuf,
}

impl Args {
    /// Lists.
    pub(super) fn run(self, context: &Context) -> anyhow::Result<()> {
        let runs = runs(&self.place)?;
        let value: Vec<serde_json::Value> = runs.iter().map(object).collect();
        context.output.print(&json!({ "backups": value }), |_| text(&runs))
    }
}

fn object(run: &Run) -> serde_json::Value {
    let manifest = &run.manifest;
    json!({
        "run": run.number, "after": manifest.after, "complete": run.is_complete(), "cluster": manifest.about.cluster,
        "namespaces": manifest.about.namespaces, "begun_ms": manifest.about.begun_ms, "ended_ms": manifest.ended_ms,
        "keys": manifest.keys(), "gone": manifest.gone(), "bytes": manifest.bytes(), "files": manifest.files.len(),
    })
}

fn text(runs: &[Run]) -> String {
    let mut rows = vec![row(["RUN", "BEGUN", "KIND", "KEYS", "GONE", "SIZE", "CLUSTER"])];
    rows.extend(runs.iter().map(|run| {
        let manifest = &run.manifest;
        let kind = match manifest.after {
            _ if !run.is_complete() => "unfinished".to_owned(),
            Some(after) => format!("since {after}"),
            None => "full".to_owned(),
        };
        row([
            &run.number.to_string(),
            &date(i64::try_from(manifest.about.begun_ms / 1_000).unwrap_or(i64::MAX)),
            &kind,
            &manifest.keys().to_string(),
            &manifest.gone().to_string(),
            &quantity::bytes(manifest.bytes()),
            manifest.about.cluster.as_str(),
        ])
    }));
    table::table(&rows)
}
