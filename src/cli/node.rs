//! `dynamomini node`: validates the configuration and runs one node in the foreground.

use dynamomini_common::limits;
use dynamomini_config::{HostChecks, NodeFlags, load_node};
use dynamomini_daemon::{logging, open_file_limit, serve};

use crate::Context;

/// Arguments of `node`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  dynamomini node --config n1.toml")]
pub(crate) struct Args {
    #[command(flatten)]
    flags: NodeFlags,
    /// Shut down gracefully when standard input, which must be a pipe, is closed. `dev` uses this so that no node
    /// outlives it.
    #[arg(long, hide = true)]
    stop_on_stdin_eof: bool,
}

impl Args {
    /// Validates the configuration, then runs the node until SIGTERM or SIGINT.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let inputs = self.flags.inputs();
        let checked = load_node(&inputs, HostChecks::All, context.env.wall_ms());
        let warnings: Vec<String> = checked.merged.warnings.iter().map(ToString::to_string).collect();
        let (config, deferred) = checked.into_config_and_transient_problems()?;
        let host = logging::start(&config.log)?;
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        let files = open_file_limit();
        if files < limits::OPEN_FILES_MIN {
            tracing::warn!(
                "the open file limit of {files} is too low for a node with much data; raise it to {} (ulimit -Hn, \
                 or LimitNOFILE in systemd)",
                limits::OPEN_FILES
            );
        }
        let node = serve(&context.env, &config, &inputs, !deferred.is_empty(), host, self.stop_on_stdin_eof);
        let result = context.block_on(config.threads, node);
        logging::flush();
        result
    }
}
