//! The signals that stop `dev` and the wrapper processes of its redis-servers.

use procfs_core::FromRead;
use procfs_core::process::Status;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Listeners for the shutdown signals.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// `None` if SIGHUP was ignored at startup, as under `nohup`.
    hangup: Option<Signal>,
}

impl Signals {
    /// Starts listening. Must be called within a runtime.
    pub(super) fn listen() -> anyhow::Result<Self> {
        let hangup = if ignores_hangup() { None } else { Some(signal(SignalKind::hangup())?) };
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())?, hangup })
    }

    /// Waits for the next signal and returns its description.
    pub(super) async fn next(&mut self) -> &'static str {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            _ = self.terminate.recv() => "terminated",
            _ = self.interrupt.recv() => "interrupted",
            _ = hangup => "the terminal was closed",
        }
    }
}

/// Returns whether this process was started with SIGHUP ignored. Returns false if the system does not report it.
fn ignores_hangup() -> bool {
    // The lowest bit stands for signal 1.
    Status::from_file("/proc/self/status").is_ok_and(|status| status.sigign & 1 != 0)
}
