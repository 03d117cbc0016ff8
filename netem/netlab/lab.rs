//! A lab: a network and, optionally, a cluster running on it.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use crate::actions::{Action, NodeOp};
use crate::cluster::{Cluster, ClusterConfig};
use crate::groups::Hosts;
use crate::net;
use crate::net::{Backend, LinkStats, Net};
use crate::sandbox::print_line;

/// Time to wait after changing a link, before measuring. The nodes' connections need twenty seconds to adjust to a
/// higher latency.
pub(crate) const LINK_ADAPTATION_TIME: Duration = Duration::from_secs(21);

/// The configuration of a lab.
#[derive(Debug, Clone)]
pub(crate) struct LabConfig {
    pub(crate) cluster: ClusterConfig,
    /// The link backend. `None` selects the kernel's netem if it is available, and the emulator otherwise.
    pub(crate) backend: Option<Backend>,
    pub(crate) seed: u64,
    pub(crate) ipv6: bool,
    /// Whether to create only the network, without node processes.
    pub(crate) bare: bool,
    /// Whether to add a host that runs no node.
    pub(crate) has_client: bool,
}

impl LabConfig {
    pub(crate) fn hosts(&self) -> Hosts {
        Hosts { nodes: self.cluster.nodes, has_client: self.has_client }
    }

    /// Selects the emulator if the action needs it.
    ///
    /// # Errors
    /// Fails if the kernel backend was requested.
    pub(crate) fn prepare_for(&mut self, action: &Action) -> Result<(), String> {
        if action.needs_emulator() && *self.backend.get_or_insert(Backend::Emulator) == Backend::Kernel {
            return Err(net::NEEDS_EMULATOR.to_owned());
        }
        Ok(())
    }
}

/// A running lab.
pub(crate) struct Lab {
    // Fields are dropped in declaration order. `cluster` comes before `net`, so that the processes are killed before
    // their addresses disappear.
    pub(crate) cluster: Option<Cluster>,
    pub(crate) net: Net,
    dir: PathBuf,
}

impl Lab {
    /// Creates the lab in the namespaces of this process, and starts the cluster.
    ///
    /// # Errors
    /// Fails if the network cannot be created or the cluster does not start.
    pub(crate) fn new(config: &LabConfig, dir: &Path) -> Result<Self, String> {
        let nodes = config.cluster.nodes;
        if !(2..=net::NODES_MAX).contains(&nodes) {
            return Err(format!("a lab needs 2 to {} nodes", net::NODES_MAX));
        }
        let backend = config.backend.unwrap_or_else(Backend::detect);
        let reason = match (config.backend, backend) {
            (Some(_), _) => "as the arguments require",
            (None, Backend::Kernel) => "because the kernel supports it",
            (None, Backend::Emulator) => "because the kernel has no sch_netem",
        };
        let name = match backend {
            Backend::Kernel => "kernel netem",
            Backend::Emulator => "emulator",
        };
        print_line(&format!("links: {name}, {reason}"));
        let bin_dir = bin_dir(dir);
        std::fs::create_dir_all(&bin_dir)
            .and_then(|()| symlink(&config.cluster.program, bin_dir.join("dynamomini")))
            .map_err(|error| format!("{}: {error}", bin_dir.display()))?;
        let net = Net::new(config.hosts(), backend, dir, config.seed, config.ipv6)?;
        let cluster = if config.bare { None } else { Some(Cluster::new(config.cluster.clone(), dir)?) };
        let mut lab = Self { cluster, net, dir: dir.to_owned() };
        if let Some(cluster) = &mut lab.cluster {
            let elapsed = cluster.start_all()?;
            print_line(&format!("{nodes} nodes converged after {:.1} s", elapsed.as_secs_f64()));
        }
        Ok(lab)
    }

    /// Executes an action.
    ///
    /// # Errors
    /// Fails if a command fails, or if a node is not in the state that the action needs.
    pub(crate) fn perform(&mut self, action: &Action) -> Result<(), String> {
        match action {
            Action::Node(NodeOp::Move, set) => self.net.move_nodes(set),
            Action::Node(op, set) => {
                let cluster = self.cluster.as_mut().ok_or("this lab runs no nodes (--bare)")?;
                set.iter().try_for_each(|node| match op {
                    NodeOp::Kill => cluster.kill(*node),
                    NodeOp::Start => cluster.start(*node),
                    NodeOp::KillRedis => cluster.kill_redis(*node),
                    NodeOp::StartRedis => cluster.start_redis(*node),
                    NodeOp::Freeze => cluster.signal(*node, "STOP"),
                    NodeOp::Thaw => cluster.signal(*node, "CONT"),
                    NodeOp::Move => Ok(()),
                })
            }
            Action::Note(text) => {
                print_line(text);
                Ok(())
            }
            links => self.net.perform(links),
        }
    }

    /// Returns a `dynamomini` command that runs in a node's namespace, configured as a client of the cluster.
    pub(crate) fn client(&self, node: usize) -> Result<std::process::Command, String> {
        let cluster = self.cluster.as_ref().ok_or("this lab runs no nodes (--bare)")?;
        let mut command = net::inside(node, &cluster.config.program);
        command.env("DYNAMOMINI_CLIENT_CONFIG", cluster.client_file()).stdin(Stdio::null());
        Ok(command)
    }

    /// Returns the lab's directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }
}

/// Returns the directory that `exec` adds to `PATH`. It contains a symlink to the binary that the nodes run.
pub(crate) fn bin_dir(dir: &Path) -> PathBuf {
    dir.join("bin")
}

/// Formats the link statistics as text.
pub(crate) fn format_stats(stats: &LinkStats, hosts: Hosts) -> String {
    let mut text = String::new();
    if let Some(report) = &stats.emulator {
        for link in report.ways.iter().filter(|link| link.counts.offered > 0) {
            let counts = &link.counts;
            text += &format!(
                "{} > {}: {} sent, {} arrived, {} lost, {} cut, {} over the limit, {} duplicated, {} corrupted, {} reordered",
                hosts.name(link.from),
                hosts.name(link.to),
                counts.offered,
                counts.arrived,
                counts.lost,
                counts.cut,
                counts.full,
                counts.duplicated,
                counts.corrupted,
                counts.reordered
            );
            if counts.congested + counts.marked > 0 {
                text += &format!(", {} dropped and {} marked by CoDel", counts.congested, counts.marked);
            }
            text += "\n";
        }
        let late = &report.late_us;
        let policy = if report.is_realtime { "at real-time priority" } else { "at normal priority" };
        text += &format!(
            "emulator {policy}: {} packets delivered {:.0} us late on average, p99 {} us, max {} us; {} to unknown addresses\n",
            late.packets, late.mean, late.p99, late.max, report.strays
        );
    }
    text + &format!("packets dropped outside the link model: {}\n", stats.unmodelled)
}
