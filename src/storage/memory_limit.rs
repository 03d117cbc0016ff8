//! The process's memory limit, and the policy that keeps a node below it.
//!
//! | usage | response |
//! |---|---|
//! | 60%, not counting the cache | the index drops the headers of dead records, and hints cover whole buckets |
//! | 65%, not counting the cache | namespaces with an eviction policy evict keys |
//! | above 70% | the value cache shrinks |
//! | 80%, not counting the cache | [`MemoryPressure::High`]: the node warns, and namespaces with an eviction policy take no new keys |
//! | 88% | the [headroom](dynamomini_common::headroom) is used up, so the node buffers only a few MiB of requests and replies |
//! | 90%, not counting the cache | [`MemoryPressure::Critical`]: the node rejects new keys |
//! | 95% during recovery | the store does not open |
//! | 97% | the node rejects deletes of keys that it does not have |
//!
//! Usage is the process's anonymous resident memory, so it includes allocator overhead and everything outside the
//! store. The page cache is excluded, because the kernel reclaims it before it kills a process.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use procfs_core::process::StatM;
use procfs_core::{FromRead, Meminfo, ProcessCGroup, ProcessCGroups};

const TIGHT_PERCENT: u64 = 60;
const EVICTION_PERCENT: u64 = 65;
const CACHE_PERCENT: u64 = 70;
const HIGH_PERCENT: u64 = 80;
const CRITICAL_PERCENT: u64 = 90;
/// Short-lived work stops below the critical level, so that one client's buffers do not cost the others their writes.
const HEADROOM_PERCENT: u64 = CRITICAL_PERCENT - HYSTERESIS_PERCENT;
const RECOVERY_PERCENT: u64 = 95;
const CEILING_PERCENT: u64 = 97;
/// Eviction does not shrink the index below this percentage of the limit, because that could not free much.
const INDEX_MIN_PERCENT: u64 = 10;
/// The pressure level drops only when usage is this many percentage points below the level's threshold. This keeps the
/// level from flapping.
const HYSTERESIS_PERCENT: u64 = 2;
/// Memory freed by the index is subtracted from the measured usage, up to this percentage of the limit. The allocator
/// may keep freed memory resident for reuse, so deleting keys does not always lower the measurement itself.
const REUSABLE_PERCENT: u64 = 8;
/// Memory usage is measured again whenever the index has grown by `limit / SAMPLES_PER_LIMIT` bytes.
const SAMPLES_PER_LIMIT: u64 = 200;

/// One measurement of the process's memory, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryUsage {
    /// The anonymous resident memory.
    pub used: u64,
    /// The effective limit.
    pub limit: u64,
}

/// How close the process is to its memory limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemoryPressure {
    #[default]
    Normal = 0,
    /// The node warns.
    High = 1,
    /// The node rejects writes of new keys.
    Critical = 2,
}

/// The restrictions that follow from the latest measurement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryState {
    pub pressure: MemoryPressure,
    /// Whether the node trades speed for memory.
    pub is_tight: bool,
    /// Whether writes to caches wait for evictions, because their values would soon fill the memory.
    pub throttles_caches: bool,
    /// Whether not even a tombstone may add a key to the index.
    pub is_exhausted: bool,
}

/// The memory state of the embedded engine.
#[derive(Debug, Clone, Copy)]
pub struct MemoryReport {
    /// The last measurement, or `None` if no limit is known.
    pub usage: Option<MemoryUsage>,
    pub pressure: MemoryPressure,
    /// The estimated size of the index.
    pub index_bytes: u64,
    pub cache_bytes: u64,
}

impl MemoryUsage {
    /// Returns a measurement whose limit makes the pressure critical at `critical_bytes`.
    #[cfg(feature = "redis")]
    pub(super) fn with_critical_level(used: u64, critical_bytes: u64) -> Self {
        Self { used, limit: (critical_bytes / CRITICAL_PERCENT).saturating_mul(100) }
    }

    fn percent_of_limit(self, percent: u64) -> u64 {
        self.limit / 100 * percent
    }

    /// Returns the largest size that the cache may have, given that it now holds `cache_bytes`.
    pub(super) fn cache_budget(self, cache_bytes: u64) -> u64 {
        self.percent_of_limit(CACHE_PERCENT).saturating_sub(self.used.saturating_sub(cache_bytes))
    }

    /// Returns the new pressure. `freed_bytes` is the amount by which the index is below its peak size.
    pub(super) fn pressure(self, previous: MemoryPressure, cache_bytes: u64, freed_bytes: u64) -> MemoryPressure {
        let reusable = freed_bytes.min(self.percent_of_limit(REUSABLE_PERCENT));
        let required = self.used.saturating_sub(cache_bytes).saturating_sub(reusable);
        let levels = [(MemoryPressure::Critical, CRITICAL_PERCENT), (MemoryPressure::High, HIGH_PERCENT)];
        let is_reached = |(level, percent): &(MemoryPressure, u64)| {
            let hysteresis = if previous >= *level { HYSTERESIS_PERCENT } else { 0 };
            required >= self.percent_of_limit(percent - hysteresis)
        };
        levels.into_iter().find(is_reached).map_or(MemoryPressure::Normal, |(level, _)| level)
    }

    /// Checks whether the node should trade speed for memory. Freeing memory in that way must not end the state at once.
    pub(super) fn is_tight(self, was_tight: bool, cache_bytes: u64) -> bool {
        let percent = if was_tight { TIGHT_PERCENT / 2 } else { TIGHT_PERCENT };
        self.used.saturating_sub(cache_bytes) >= self.percent_of_limit(percent)
    }

    /// Returns the index size above which caches evict keys. `peak_index_bytes` is the largest size that the index has had
    /// recently, because the allocator may not have returned that memory yet.
    ///
    /// The target falls only a little below the `previous` one, so that a burst of short-lived work evicts few keys.
    pub(super) fn index_target(self, previous: Option<u64>, cache_bytes: u64, peak_index_bytes: u64) -> u64 {
        let other = self.used.saturating_sub(cache_bytes).saturating_sub(peak_index_bytes);
        let highest = self.percent_of_limit(EVICTION_PERCENT);
        let lowest = previous.map_or(0, |previous| previous.min(highest).saturating_sub(self.sample_interval()));
        highest.saturating_sub(other).max(lowest).max(self.percent_of_limit(INDEX_MIN_PERCENT))
    }

    /// Returns the memory that requests, replies and scripts may still take.
    pub fn headroom(self) -> u64 {
        self.percent_of_limit(HEADROOM_PERCENT).saturating_sub(self.used)
    }

    /// Returns the bytes by which the index may grow until the pressure is critical.
    pub(super) fn left_for_keys(self, cache_bytes: u64) -> u64 {
        self.percent_of_limit(CRITICAL_PERCENT).saturating_sub(self.used.saturating_sub(cache_bytes))
    }

    /// Checks whether not even a tombstone may add a key to the index.
    pub(super) fn is_at_ceiling(self) -> bool {
        self.used >= self.percent_of_limit(CEILING_PERCENT)
    }

    /// Returns the number of bytes by which the index may grow before memory usage must be measured again.
    pub(super) fn sample_interval(self) -> u64 {
        self.limit / SAMPLES_PER_LIMIT
    }

    /// Checks whether recovery must stop growing the index.
    pub(super) fn is_exhausted(self) -> bool {
        self.used >= self.percent_of_limit(RECOVERY_PERCENT)
    }

    /// Returns a memory limit that is high enough for a process that uses `bytes` to be free of memory pressure.
    pub(super) fn recommended_limit(bytes: u64) -> u64 {
        bytes.div_ceil(CACHE_PERCENT).saturating_mul(100)
    }
}

/// A source of memory measurements.
#[derive(Clone)]
pub struct MemoryProbe(Arc<dyn Fn() -> Option<MemoryUsage> + Send + Sync>);

impl MemoryProbe {
    /// Creates a probe from a function, which returns `None` if it cannot measure.
    pub fn new(measure: impl Fn() -> Option<MemoryUsage> + Send + Sync + 'static) -> Self {
        Self(Arc::new(measure))
    }

    /// Creates a probe for this process. The limit is the smallest of `configured_limit`, the cgroup limit and the
    /// physical memory. It is read for every measurement, so a changed cgroup limit takes effect without a restart.
    /// Only Linux is supported.
    pub fn system(configured_limit: Option<u64>) -> Self {
        Self::new(move || measure(configured_limit))
    }

    /// Takes a measurement. Returns `None` if the operating system does not provide one.
    pub fn measure(&self) -> Option<MemoryUsage> {
        self.0()
    }
}

impl fmt::Debug for MemoryProbe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryProbe").finish_non_exhaustive()
    }
}

fn measure(configured_limit: Option<u64>) -> Option<MemoryUsage> {
    // This is `RssAnon` of /proc/self/status, which costs much more to read.
    let pages = StatM::from_file("/proc/self/statm").ok()?;
    let used = pages.resident.saturating_sub(pages.shared).saturating_mul(rustix::param::page_size() as u64);
    let system = rustix::system::sysinfo();
    let installed = system.totalram.saturating_mul(system.mem_unit.into());
    // LXC shows a container's limit only in /proc/meminfo. Other sandboxes omit lines that the parser requires.
    let physical = Meminfo::from_file("/proc/meminfo").map_or(installed, |memory| memory.mem_total);
    Some(MemoryUsage { used, limit: smallest_limit(configured_limit, physical, &read_kernel_file) })
}

fn smallest_limit(configured: Option<u64>, physical: u64, read: &impl Fn(&Path) -> Option<String>) -> u64 {
    [configured, cgroup_limit(read)].into_iter().flatten().fold(physical, u64::min)
}

/// Returns the smallest memory limit of the process's cgroup and its ancestors, for cgroup v1 or v2.
fn cgroup_limit(read: &impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let limit_of = |cgroup: ProcessCGroup| {
        let (mount, files): (_, &[_]) = match cgroup.controllers.as_slice() {
            // A process above `memory.high` is not killed, but it is throttled too much to serve requests.
            [] => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            controllers if controllers.iter().any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => return None,
        };
        // Skip missing directories, because a container may have its own cgroup mounted as the root. The value "max"
        // (no limit) is skipped too, because it does not parse as a number.
        let groups = Path::new(cgroup.pathname.trim_start_matches('/')).ancestors();
        let paths = groups.flat_map(|group| files.iter().map(move |file| Path::new(mount).join(group).join(file)));
        paths.filter_map(|path| read(&path)?.trim().parse::<u64>().ok()).min()
    };
    let cgroups = ProcessCGroups::from_read(read(Path::new("/proc/self/cgroup"))?.as_bytes()).ok()?;
    cgroups.into_iter().filter_map(limit_of).min()
}

/// Reads a file in `/proc` or `/sys`. Such a file reports no size, so `fs::read_to_string` would read it in many small
/// steps. `take` keeps the standard library from asking for that size.
fn read_kernel_file(path: &Path) -> Option<String> {
    let mut text = String::with_capacity(4096);
    File::open(path).ok()?.take(u64::MAX).read_to_string(&mut text).ok()?;
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::MemoryPressure::{Critical, High, Normal};
    use super::*;

    fn limit(configured: Option<u64>, files: &[(&str, &str)]) -> u64 {
        let read = |path: &Path| {
            let file = files.iter().find(|(name, _)| Path::new(name) == path);
            file.map(|(_, text)| (*text).to_owned())
        };
        smallest_limit(configured, 1_024_000, &read)
    }

    #[test]
    fn limit_is_smallest_of_setting_cgroups_and_physical_memory() {
        let v2 = [
            ("/proc/self/cgroup", "0::/system.slice/node.service\n"),
            ("/sys/fs/cgroup/system.slice/node.service/memory.max", "max\n"),
            ("/sys/fs/cgroup/system.slice/memory.max", "5000\n"),
        ];
        assert_eq!(limit(None, &v2), 5_000);
        assert_eq!(limit(Some(4_000), &v2), 4_000);
        assert_eq!(limit(Some(6_000), &v2), 5_000);
        assert_eq!(limit(None, &[("/proc/self/cgroup", "0::/\n"), ("/sys/fs/cgroup/memory.high", "3000\n")]), 3_000);

        // A v1 container sees the host's path, but its own cgroup is mounted as the root.
        let v1 = |limit| {
            let cgroups = ("/proc/self/cgroup", "5:cpu,cpuacct:/other\n4:memory:/docker/abc\n0::/\n");
            [cgroups, ("/sys/fs/cgroup/memory/memory.limit_in_bytes", limit)]
        };
        assert_eq!(limit(None, &v1("7000\n")), 7_000);
        assert_eq!(limit(None, &v1("9223372036854771712\n")), 1_024_000);
        assert_eq!(limit(None, &[]), 1_024_000);
    }

    #[test]
    fn pressure_ignores_cache_and_has_hysteresis() {
        // The fields are: previous pressure, used bytes, cache bytes, freed index bytes, new pressure.
        let cases = [
            (Normal, 799, 0, 0, Normal),
            (Normal, 800, 0, 0, High),
            (Normal, 900, 0, 0, Critical),
            (Normal, 950, 200, 0, Normal),
            (High, 785, 0, 0, High),
            (High, 885, 0, 0, High),
            (Critical, 885, 0, 0, Critical),
            (Critical, 879, 0, 0, High),
            (Critical, 900, 0, 30, High),
            (Critical, 980, 0, 500, Critical),
        ];
        for case @ (previous, used, cache, freed, expected) in cases {
            assert_eq!(MemoryUsage { used, limit: 1_000 }.pressure(previous, cache, freed), expected, "{case:?}");
        }
    }

    #[test]
    fn short_lived_work_neither_rejects_keys_nor_empties_caches() {
        let idle = MemoryUsage { used: 500, limit: 1_000 };
        let burst = MemoryUsage { used: idle.used + idle.headroom(), ..idle };
        assert!(burst.pressure(Normal, 0, 0) < Critical);

        let target = idle.index_target(None, 0, 400);
        let after = |samples| (0..samples).fold(target, |target, _| burst.index_target(Some(target), 0, 400));
        assert_eq!([target, after(10), after(100)], [550, 500, 170]);
        assert_eq!(idle.index_target(Some(170), 0, 400), target);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn system_probe_measures_this_process() {
        let usage = MemoryProbe::system(None).measure().unwrap();
        assert!(usage.used > 100_000 && usage.limit > usage.used, "{usage:?}");
    }
}
