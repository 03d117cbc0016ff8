//! Reads the CPU time and memory of a local cluster's processes from `/proc`.
//!
//! The process IDs come from the `cluster.json` that `dev` writes next to the client configuration. Without that file,
//! no processes are reported.

use std::fs;
use std::path::Path;

use dynamomini_bench::random;
use procfs_core::FromRead;
use procfs_core::process::Stat;
use serde::Deserialize;

/// The file that `dev` maintains while its cluster is running.
const CLUSTER_FILE: &str = "cluster.json";
/// The expected program names. Process IDs are reused, so a process with another name is not part of the cluster.
const PROGRAMS: [&str; 2] = ["dynamomini", "redis-server"];

#[derive(Debug, Deserialize)]
struct DevClusterFile {
    nodes: Vec<DevNodeEntry>,
}

#[derive(Debug, Deserialize)]
struct DevNodeEntry {
    id: String,
    pid: Option<u32>,
    redis_pid: Option<u32>,
}

/// A process of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodeProcess {
    /// The node's name.
    pub(super) node: String,
    pub(super) program: String,
    pub(super) pid: u32,
    /// The start time in clock ticks since boot, which detects a reused process ID.
    started: u64,
}

/// The resource usage of a process.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct ResourceUsage {
    /// User and system CPU time since the process started, in seconds.
    pub(super) cpu_s: f64,
    /// The resident set size in bytes.
    pub(super) rss: u64,
}

/// Returns the local processes of the dev cluster that a client configuration belongs to.
pub(super) fn dev_cluster_processes(client_config: &Path) -> Vec<NodeProcess> {
    let file = client_config.with_file_name(CLUSTER_FILE);
    let Ok(text) = fs::read_to_string(&file) else { return Vec::new() };
    let cluster = match serde_json::from_str::<DevClusterFile>(&text) {
        Ok(cluster) => cluster,
        Err(error) => {
            tracing::warn!(file = %file.display(), %error, "failed to parse the dev cluster file; node resource usage will not be reported");
            return Vec::new();
        }
    };
    let pids = |node: DevNodeEntry| {
        let process = |pid: u32| find(&node.id, pid);
        [node.pid, node.redis_pid].into_iter().flatten().filter_map(process).collect::<Vec<_>>()
    };
    cluster.nodes.into_iter().flat_map(pids).collect()
}

fn find(node: &str, pid: u32) -> Option<NodeProcess> {
    let Stat { comm: program, starttime: started, .. } = stat(pid)?;
    // This executable may have been renamed, so accept its current name too.
    let is_expected = PROGRAMS.contains(&program.as_str()) || current().is_some_and(|own| own.program == program);
    is_expected.then(|| NodeProcess { node: node.to_owned(), program, pid, started })
}

pub(super) fn current() -> Option<NodeProcess> {
    let pid = std::process::id();
    let Stat { comm: program, starttime: started, .. } = stat(pid)?;
    Some(NodeProcess { node: String::new(), program, pid, started })
}

impl NodeProcess {
    /// Returns the usage so far, or `None` if the process has exited.
    pub(super) fn usage(&self) -> Option<ResourceUsage> {
        let stat = stat(self.pid).filter(|stat| stat.starttime == self.started)?;
        let cpu_s = random::to_f64(stat.utime + stat.stime) / random::to_f64(rustix::param::clock_ticks_per_second());
        Some(ResourceUsage { cpu_s, rss: stat.rss * rustix::param::page_size() as u64 })
    }
}

fn stat(pid: u32) -> Option<Stat> {
    Stat::from_file(format!("/proc/{pid}/stat")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_usage_only_for_the_same_process() {
        let own = current().unwrap();
        let before = own.usage().unwrap();
        assert!(before.rss > 1 << 20, "{before:?}");
        let mut sum = 0_u64;
        while own.usage().unwrap().cpu_s < before.cpu_s + 0.02 {
            sum = (0..1_000_000).fold(sum, |sum, number| sum.wrapping_mul(31) ^ number);
        }
        std::hint::black_box(sum);
        assert_eq!(NodeProcess { started: 1, ..own }.usage(), None, "a reused process ID was not detected");
    }

    #[test]
    fn ignores_unrelated_processes() {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("client.toml");
        assert_eq!(dev_cluster_processes(&config), []);

        let watched = |pid: u32| {
            let text = format!("{{\"nodes\":[{{\"id\":\"n1\",\"pid\":{pid}}}]}}");
            fs::write(dir.path().join(CLUSTER_FILE), text).unwrap();
            dev_cluster_processes(&config).len()
        };
        assert_eq!(watched(std::os::unix::process::parent_id()), 0, "another program was mistaken for a node");
        assert_eq!(watched(std::process::id()), 1, "this executable is recognized under any name");

        fs::write(dir.path().join(CLUSTER_FILE), "nonsense").unwrap();
        assert_eq!(dev_cluster_processes(&config), []);
    }
}
