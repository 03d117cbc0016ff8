//! Measures the machine's load and the members' resource usage. The load is reported because membership timings from an
//! overloaded machine are unreliable.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Duration of each sleep of the monitoring thread.
const SAMPLE_SLEEP: Duration = Duration::from_millis(10);

/// Tracks scheduling delay by measuring how much short sleeps overshoot.
#[derive(Clone)]
pub(crate) struct SchedulingDelay(Arc<AtomicU64>);

impl SchedulingDelay {
    pub(crate) fn watch() -> Self {
        let worst = Arc::new(AtomicU64::new(0));
        let shared = worst.clone();
        std::thread::spawn(move || {
            loop {
                let began = Instant::now();
                std::thread::sleep(SAMPLE_SLEEP);
                let delay = began.elapsed().saturating_sub(SAMPLE_SLEEP);
                shared.fetch_max(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
            }
        });
        Self(worst)
    }

    /// Returns the largest delay since the previous call, in milliseconds.
    pub(crate) fn take_worst_ms(&self) -> u64 {
        self.0.swap(0, Ordering::Relaxed)
    }
}

/// Returns the one-minute load average.
pub(crate) fn load() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace().next().unwrap_or("?").to_owned()
}

/// Returns the CPU time of a process's live threads, in milliseconds.
pub(crate) fn cpu_ms(pid: u32) -> f64 {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return 0.0 };
    let nanoseconds = threads.flatten().filter_map(|thread| {
        let text = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
        text.split_whitespace().next()?.parse::<f64>().ok()
    });
    nanoseconds.sum::<f64>() / 1e6
}

/// Returns the number of voluntary context switches of a process's threads, which equals their number of wakeups.
pub(crate) fn wakeups(pid: u32) -> f64 {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return 0.0 };
    let switches = threads.flatten().filter_map(|thread| {
        let text = std::fs::read_to_string(thread.path().join("status")).ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
        line.trim().parse::<f64>().ok()
    });
    switches.sum()
}

/// Returns the resident memory of a process, in MiB.
pub(crate) fn resident_mib(pid: u32) -> f64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok()).unwrap_or(0.0) / 1024.0
}
