//! The signals that end `dev` and what it starts.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::node::admin;

/// Ways to be told to end.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// `None` where whoever started this, such as `nohup`, wants it to outlive its terminal.
    hangup: Option<Signal>,
}

impl Signals {
    /// Listens from now on. Needs a runtime.
    pub(super) fn listen() -> anyhow::Result<Self> {
        let hangup = if ignores_hangup() { None } else { Some(signal(SignalKind::hangup())?) };
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())?, hangup })
    }

    /// Waits for the next, and says what it means.
    pub(super) async fn next(&mut self) -> &'static str {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            _ = self.terminate.recv() => "told to terminate",
            _ = self.interrupt.recv() => "interrupted",
            _ = hangup => "the terminal is gone",
        }
    }
}

/// Whether this process was started with SIGHUP ignored, as far as the system says.
fn ignores_hangup() -> bool {
    let ignored = admin::said("/proc/self/status", "SigIgn:");
    ignored.is_some_and(|bits| u64::from_str_radix(&bits, 16).is_ok_and(|bits| bits & 1 != 0))
}
