//! Reads the process's resource usage and the free disk space from the operating system.

use std::fs;
use std::path::Path;
use std::time::Duration;

use dynamomini_wire::examine::DiskSpace;
use dynamomini_wire::status::ProcessUsage;
use procfs_core::process::{Stat, Status};
use procfs_core::{ExplicitSystemInfo, FromRead, FromReadSI, KernelStats, ProcResult};
use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Resource, getrlimit};

use crate::UsageDetails;

/// Returns the current resource usage of this process, or `None` if it is unavailable. Only Linux is supported.
pub fn usage() -> Option<ProcessUsage> {
    match read() {
        Ok(usage) => Some(usage),
        Err(error) => {
            tracing::debug!(%error, "failed to read the resource usage of the process");
            None
        }
    }
}

/// Like [`usage`], for the further figures.
pub fn usage_details() -> Option<UsageDetails> {
    let stat = Stat::from_file("/proc/self/stat").ok()?;
    let peak_kib = Status::from_file("/proc/self/status").ok()?.vmhwm?;
    Some(UsageDetails {
        user_cpu: from_ticks(stat.utime),
        system_cpu: from_ticks(stat.stime),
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

fn read() -> ProcResult<ProcessUsage> {
    let system = ExplicitSystemInfo {
        // `KernelStats` does not use this field. It reads the boot time itself.
        boot_time_secs: 0,
        ticks_per_second: clock_ticks_per_second(),
        page_size: page_size() as u64,
        is_little_endian: cfg!(target_endian = "little"),
    };
    let boot_s = KernelStats::from_file("/proc/stat", &system)?.btime;
    let stat = Stat::from_file("/proc/self/stat")?;
    Ok(ProcessUsage {
        pid: std::process::id(),
        cpu: from_ticks(stat.utime.saturating_add(stat.stime)),
        resident: stat.rss.saturating_mul(system.page_size),
        virtual_bytes: stat.vsize,
        open_files: fs::read_dir("/proc/self/fd")?.count() as u64,
        open_files_max: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
        threads: stat.num_threads.unsigned_abs(),
        started_s: boot_s.saturating_add(from_ticks(stat.starttime).as_secs()),
    })
}

fn from_ticks(ticks: u64) -> Duration {
    Duration::from_millis(ticks.saturating_mul(1_000) / clock_ticks_per_second().max(1))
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
