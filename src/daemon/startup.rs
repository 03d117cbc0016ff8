//! Retries startup steps, and reports the reason for waiting to the log, `/health/ready` and systemd.
//!
//! After a reboot, a Redis server, the network, the clock or free disk space may become available late. The node waits
//! for them instead of exiting.

use std::io;
use std::time::Duration;

use dynamomini_common::env::{Backoff, Env};
use dynamomini_membership::members::keys::KeysError;
use dynamomini_node::Observer;
use dynamomini_node::admin::AdminState;
use dynamomini_storage::OpenError;
use rand::rngs::StdRng;
use sd_notify::NotifyState;
use tokio::time::sleep;

use crate::signals::Signals;

/// The initial and the maximum backoff between attempts.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// The interval between updates of the systemd status.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);
/// The status of a node that is ready.
pub(super) const STATUS_READY: &str = "ready";

/// A problem with the host that may clear without a configuration change.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct TransientError(pub(super) String);

/// The state of a startup in progress.
pub(super) struct Startup {
    /// The signals that abort startup.
    pub(super) signals: Signals,
    /// The state that `/health/ready` reports. `None` until the admin listener is running.
    pub(super) admin_state: Option<AdminState>,
    wait_reason: Option<String>,
    /// Adds jitter, so that nodes waiting for the same server do not retry in lockstep.
    rng: StdRng,
}

impl Startup {
    pub(super) fn new(signals: Signals, env: &Env) -> Self {
        Self { signals, admin_state: None, wait_reason: None, rng: env.rng("startup") }
    }

    /// Runs a startup step, retrying for as long as it fails with a transient error.
    ///
    /// # Errors
    /// Returns the step's first permanent error, or a [`ShutdownRequested`](crate::signals::ShutdownRequested) if shutdown is requested.
    pub(super) async fn step<T>(&mut self, mut step: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let mut backoff = Backoff::new(BACKOFF.0, BACKOFF.1);
        loop {
            match step().await {
                Ok(output) => {
                    self.clear_waiting();
                    return Ok(output);
                }
                Err(error) if is_transient(&error) => self.report_waiting(&format!("{error:#}")),
                Err(error) => return Err(error),
            }
            // Signals are only handled between attempts, so that a step is never cancelled halfway.
            tokio::select! {
                biased;
                reason = self.signals.shutdown_requested() => return Err(reason.into()),
                () = sleep(backoff.next(&mut self.rng)) => {}
            }
        }
    }

    /// Reports why the node is not ready yet. Repeats of the same reason are not reported.
    pub(super) fn report_waiting(&mut self, reason: &str) {
        if self.wait_reason.as_deref() == Some(reason) {
            return;
        }
        tracing::warn!("node is not ready yet; waiting: {reason}");
        if let Some(admin_state) = &self.admin_state {
            admin_state.set_waiting_for(Some(reason.to_owned()));
        }
        // Tell systemd that the service is `Ready` even though the node is still waiting. Otherwise, `systemctl start`
        // or a package upgrade would block until other nodes are up.
        notify_systemd(&[NotifyState::Ready, NotifyState::Status(&waiting_status(reason))]);
        self.wait_reason = Some(reason.to_owned());
    }

    /// Clears the reported reason for waiting.
    pub(super) fn clear_waiting(&mut self) {
        if self.wait_reason.take().is_some() {
            if let Some(admin_state) = &self.admin_state {
                admin_state.set_waiting_for(None);
            }
            notify_systemd(&[NotifyState::Status("starting")]);
        }
    }
}

/// Returns whether a failed step may succeed later without a change to this node's configuration.
fn is_transient(error: &anyhow::Error) -> bool {
    // Disk space may be freed, the network may come up late, and a floating address may move to this host.
    let is_transient_io = |error: &io::Error| {
        matches!(
            error.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::AddrNotAvailable
        )
    };
    match error.downcast_ref::<OpenError>() {
        // A rejected password is also reported as `Unreachable`. The step is retried in that case too, because a
        // password rotation may be in progress.
        Some(OpenError::Unreachable { .. }) => return true,
        Some(OpenError::File { error, .. }) => return is_transient_io(error),
        _ => {}
    }
    let is_transient_keys_error = error.downcast_ref::<KeysError>().is_some_and(|error| is_transient_io(error.cause()));
    is_transient_keys_error
        || error.is::<TransientError>()
        || error.chain().filter_map(|cause| cause.downcast_ref()).any(is_transient_io)
}

/// Keeps the systemd status up to date after startup, so that it shows the same readiness as `/health/ready`. Never
/// returns.
pub(super) async fn update_systemd_status(node: &Observer, env: &Env) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return std::future::pending().await;
    }

    let mut reported = STATUS_READY.to_owned();
    loop {
        env.tick(STATUS_INTERVAL).await;
        let status =
            node.not_ready_reasons().first().map_or_else(|| STATUS_READY.to_owned(), |reason| waiting_status(reason));
        if status != reported {
            notify_systemd(&[NotifyState::Status(&status)]);
            reported = status;
        }
    }
}

/// Formats the systemd status of a node that is not ready. The status must be a single line.
fn waiting_status(reason: &str) -> String {
    format!("waiting: {}", reason.replace('\n', " "))
}

/// Sends a notification to systemd. Does nothing if the process was not started by systemd.
pub(super) fn notify_systemd(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!(%error, "failed to notify systemd");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_transient_errors_are_retried() {
        let mut startup = Startup::new(Signals::new(false).unwrap(), &Env::real());
        let mut attempts = 0;
        let transient = startup.step(async || {
            attempts += 1;
            if attempts < 5 { Err(io::Error::from(io::ErrorKind::StorageFull).into()) } else { Ok(attempts) }
        });
        assert_eq!(transient.await.unwrap(), 5);
        assert_eq!(startup.wait_reason, None);
        let denied = startup.step(async || Err::<(), _>(io::Error::from(io::ErrorKind::PermissionDenied).into()));
        assert!(denied.await.is_err());
    }

    #[test]
    fn unreachable_server_is_transient_but_foreign_store_is_not() {
        let [what, reason, remedy] = ["Redis", "refused", "start it"].map(str::to_owned);
        assert!(is_transient(&OpenError::Unreachable { what: what.clone(), reason, remedy }.into()));
        let foreign = OpenError::Foreign { what, found: "n2".to_owned(), expected: "n1".to_owned() };
        assert!(!is_transient(&foreign.into()));
        assert!(is_transient(&TransientError("the clock".to_owned()).into()));
    }
}
