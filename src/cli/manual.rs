//! `dynamomini manual`: manual pages, made of the same texts as `--help`.

use std::path::PathBuf;

use clap::CommandFactory;

use crate::cli::{Cli, Context};

/// Arguments of `manual`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  dynamomini manual ~/.local/share/man/man1 && man dynamomini-put")]
pub(crate) struct Args {
    /// Where to put them; it is made if it is not there.
    folder: PathBuf,
}

impl Args {
    /// Writes a page for each verb.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        std::fs::create_dir_all(&self.folder)?;
        clap_mangen::generate_to(Cli::command(), &self.folder)?;
        context.output.line(&format!("wrote the manual's pages to {}", self.folder.display()))
    }
}
