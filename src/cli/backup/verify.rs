//! `dynamomini backup verify`: checks backups for corruption.

use std::path::PathBuf;

use anyhow::bail;
use serde_json::json;

use crate::backup::verify::{VerifyReport, verify};
use crate::cli::backup::corruptions_json;
use crate::cli::{AlreadyReported, Context, output};

/// Arguments of `backup verify`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Reads every file and verifies the checksum of each block and record. In a directory, each file is also compared \
with the SHA-256 in its manifest. Corrupt files are listed, and the exit status is then 1. No cluster is needed.

Examples:
  dynamomini backup verify /mnt/backups
  dynamomini backup verify cluster.dmb"
)]
pub(super) struct Args {
    /// A backup directory, a file written by `backup create -`, or - for standard input.
    #[arg(value_name = "DIR")]
    path: PathBuf,
}

impl Args {
    pub(super) fn run(self, context: &Context) -> anyhow::Result<()> {
        context.init_logging()?;
        let VerifyReport { files, keys, corruptions } = verify(&self.path)?;
        let value = json!({
            "whole": corruptions.is_empty(), "files": files, "keys": keys, "damaged": corruptions_json(&corruptions),
        });
        context.output.print(&value, |_| {
            if corruptions.is_empty() {
                return format!(
                    "verified {} with {}\n",
                    output::count(files as u64, "file"),
                    output::count(keys, "key")
                );
            }
            corruptions.iter().map(|corruption| format!("{}: {}\n", corruption.file, corruption.reason)).collect()
        })?;
        match corruptions.len() {
            0 => Ok(()),
            _ if context.output.is_json() => Err(AlreadyReported.into()),
            problems => bail!(
                "found {}; `backup restore --force` skips unreadable data",
                output::count(problems as u64, "problem")
            ),
        }
    }
}
