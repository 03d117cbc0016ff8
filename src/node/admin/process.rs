//! Reads the process's resource usage and the free disk space from the operating system.

use std::fs;
use std::path::Path;
use std::time::Duration;

use dynamomini_wire::examine::DiskSpace;
use dynamomini_wire::status::ProcessUsage;
use rustix::process::{Resource, getrlimit};

use crate::UsageDetails;

/// Returns the current resource usage of this process, or `None` if it is unavailable. Only Linux is supported.
pub fn usage() -> Option<ProcessUsage> {
    match read() {
        Ok(usage) => Some(usage),
        Err(error) => {
            tracing::debug!(error, "failed to read the resource usage of the process");
            None
        }
    }
}

/// Like [`usage`], for the further figures.
pub fn usage_details() -> Option<UsageDetails> {
    let stat = Stat::read().ok()?;
    let peak_kib: u64 = read_system_value("/proc/self/status", "VmHWM:")?.parse().ok()?;
    Some(UsageDetails {
        user_cpu: stat.time(14).ok()?,
        system_cpu: stat.time(15).ok()?,
        peak_resident: peak_kib.saturating_mul(1024),
    })
}

/// Returns the free and total space of the file system that contains `dir`.
pub fn disk(dir: &Path) -> Option<DiskSpace> {
    match rustix::fs::statvfs(dir) {
        Ok(stats) => {
            let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
            // Blocks reserved for root are not available to the node, so they count as neither free nor total space.
            let used = stats.f_blocks.saturating_sub(stats.f_bfree);
            Some(DiskSpace { free: bytes(stats.f_bavail), total: bytes(used.saturating_add(stats.f_bavail)) })
        }
        Err(error) => {
            tracing::debug!(%error, dir = %dir.display(), "failed to read the disk size");
            None
        }
    }
}

/// The contents of `/proc/self/stat`.
struct Stat(String);

impl Stat {
    fn read() -> Result<Self, String> {
        fs::read_to_string("/proc/self/stat").map(Self).map_err(|error| error.to_string())
    }

    /// Returns a field by its number in proc(5).
    fn number(&self, field: usize) -> Result<u64, String> {
        // The fields from number 3 on follow the parenthesized program name, which may contain any character.
        let mut fields = self.0.rsplit(')').next().unwrap_or_default().split_whitespace();
        let text = fields.nth(field - 3).ok_or("/proc/self/stat has too few fields")?;
        text.parse().map_err(|error| format!("field {field} of /proc/self/stat: {error}"))
    }

    /// Returns a field that counts clock ticks.
    fn time(&self, field: usize) -> Result<Duration, String> {
        let ticks_per_second = rustix::param::clock_ticks_per_second().max(1);
        Ok(Duration::from_millis(self.number(field)?.saturating_mul(1_000) / ticks_per_second))
    }
}

fn read() -> Result<ProcessUsage, String> {
    let stat = Stat::read()?;
    let boot = read_system_value("/proc/stat", "btime").and_then(|seconds| seconds.parse::<u64>().ok());
    let open_files = fs::read_dir("/proc/self/fd").map_err(|error| error.to_string())?.count();
    Ok(ProcessUsage {
        pid: std::process::id(),
        cpu: stat.time(14)?.saturating_add(stat.time(15)?),
        resident: stat.number(24)?.saturating_mul(rustix::param::page_size() as u64),
        virtual_bytes: stat.number(23)?,
        open_files: open_files as u64,
        open_files_max: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
        threads: stat.number(20)?,
        started_s: boot.ok_or("/proc/stat has no btime")?.saturating_add(stat.time(22)?.as_secs()),
    })
}

/// Returns the first word after `name` on a line that starts with `name`, in a system file such as `/proc/meminfo`.
/// Returns `None` if the file is unreadable or has no such line.
pub fn read_system_value(file: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next().map(str::to_owned))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn free_space_does_not_exceed_total() {
        let space = disk(Path::new(".")).unwrap();
        assert!(space.total > 0 && space.free <= space.total, "{space:?}");
        assert_eq!(disk(Path::new("nowhere")), None);
    }

    #[test]
    fn this_process_is_measured() {
        let usage = usage().unwrap();
        assert_eq!(usage.pid, std::process::id());
        assert!(usage.resident > 100_000 && usage.virtual_bytes >= usage.resident, "{usage:?}");
        let details = usage_details().unwrap();
        assert!(details.peak_resident > 100_000 && details.user_cpu + details.system_cpu >= usage.cpu, "{details:?}");
        assert!(usage.open_files >= 3 && usage.open_files_max >= usage.open_files, "{usage:?}");
        let now = dynamomini_common::env::Env::real().wall_ms() / 1_000;
        assert!(usage.threads > 0 && usage.started_s <= now + 1 && usage.started_s + 3_600 > now, "{usage:?}");
    }
}
