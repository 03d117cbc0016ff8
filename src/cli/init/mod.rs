//! `dynamomini init`: writes the files of a cluster that runs on several hosts. It contacts no host.
//!
//! `plan` validates the arguments before anything is written, `directory` reads and writes the files, `node_config`
//! generates a node's settings, and `summary` lists the commands that the user runs next.

mod directory;
mod host;
mod node_config;
mod plan;
mod summary;

use std::path::PathBuf;

use crate::Context;
use crate::init::plan::{Options, Plan};
use crate::init::summary::Summary;

/// Arguments of `init`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    /// The directory to write to. If it contains a cluster, the hosts are added to that cluster.
    #[arg(long, value_name = "DIR", default_value = "cluster")]
    dir: PathBuf,
    #[command(flatten)]
    options: Options,
}

const HELP: &str = "The command writes a certificate authority (CA), an administrator's client configuration, a Redis \
password, and one directory for each host. It then prints the commands that install and start the nodes. Keep DIR: it is \
needed to add or replace hosts and to renew certificates.

Examples:
  dynamomini init --name shop db1.example.org db2.example.org db3.example.org
  dynamomini init db4.example.org
  dynamomini init --replace n2 db5.example.org
  dynamomini init --dir queues --sentinel mymaster 10.0.0.1 10.0.0.2 10.0.0.3
  dynamomini init --dir racks --storage redis --zone a,b,c db1 db2 db3";

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        // A relative path must not look like a flag or a remote path in the printed commands.
        let text = self.dir.to_string_lossy();
        let is_ambiguous = text.is_empty() || text.starts_with('-') || text.contains(':');
        let dir = if is_ambiguous { PathBuf::from(".").join(&self.dir) } else { self.dir };

        let plan = match (directory::read(&dir)?, &self.options.replace) {
            (existing, None) => Plan::new(&self.options, existing)?,
            (Some(cluster), Some(name)) => {
                let lost = directory::read_lost_node(&dir, &cluster, name)?;
                Plan::replacing(&self.options, cluster, lost)?
            }
            (None, Some(_)) => {
                anyhow::bail!("{} has no cluster; name the cluster's directory with --dir", dir.display())
            }
        };
        directory::write(&context.env, &dir, &plan)?;
        context.output.print(&Summary::new(&dir, &plan), Summary::to_string)
    }
}
