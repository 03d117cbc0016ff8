//! `dynamomini node`: validates the configuration and runs one node in the foreground.

use crate::cli::Context;
use crate::common::limits;
use crate::config::{HostChecks, NodeFlags, judge_node};
use crate::daemon::{logging, raise_open_files, serve};

/// Arguments of `node`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  dynamomini node --config n1.toml")]
pub(crate) struct Args {
    #[command(flatten)]
    flags: NodeFlags,
    /// Stop in order when standard input, a pipe, ends: so no node outlives the `dev` that started it.
    #[arg(long, hide = true)]
    stop_on_stdin_eof: bool,
}

impl Args {
    /// Checks the configuration as a whole, then runs until SIGTERM or SIGINT.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let inputs = self.flags.inputs();
        let judged = judge_node(&inputs, HostChecks::All, context.env.wall_ms());
        let warnings: Vec<String> = judged.settled.warnings.iter().map(ToString::to_string).collect();
        let (config, not_yet) = judged.into_patient()?;
        let host = logging::start(&config.log)?;
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        let files = raise_open_files();
        if files < limits::OPEN_FILES_MIN {
            tracing::warn!(
                "this process may open {files} files at once, which a node that holds much can exceed: allow it {} \
                 (ulimit -Hn, LimitNOFILE of systemd)",
                limits::OPEN_FILES
            );
        }
        let inputs = (!not_yet.is_empty()).then_some(&inputs);
        context.block_on(config.threads, serve(&context.env, &config, inputs, host, self.stop_on_stdin_eof))
    }
}
