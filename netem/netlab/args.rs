//! Command-line arguments that several subcommands share.

use std::path::PathBuf;

use crate::cluster::{ClusterConfig, Storage};
use crate::lab::LabConfig;
use crate::net::Backend;

/// Arguments shared by all subcommands that start a lab.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct CommonArgs {
    /// Link backend. By default, the kernel if it has netem, and the emulator otherwise. Links with `burst` or
    /// `codel` need the emulator.
    #[arg(long)]
    links: Option<Backend>,
    /// Random seed for the emulator's loss and jitter.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Resolve node names to IPv6 addresses.
    #[arg(long)]
    ipv6: bool,
    /// A setting that applies to all nodes. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// Path of the dynamomini binary. By default, the one in the same directory as this program.
    #[arg(long)]
    program: Option<PathBuf>,
}

impl CommonArgs {
    /// Returns the configuration for a lab with `nodes` nodes.
    pub(crate) fn lab_config(&self, nodes: usize, storage: Storage) -> Result<LabConfig, String> {
        let sibling = || std::env::current_exe().ok().map(|path| path.with_file_name("dynamomini"));
        let program = self.program.clone().or_else(sibling).filter(|path| path.exists());
        let program = program.ok_or("the dynamomini binary was not found: run `cargo build`, or pass --program")?;
        let program = program.canonicalize().map_err(|error| error.to_string())?;
        let cluster = ClusterConfig { nodes, storage, program, settings: self.settings.clone(), sites: Vec::new() };
        Ok(LabConfig { cluster, backend: self.links, seed: self.seed, ipv6: self.ipv6, bare: false, has_client: false })
    }
}
