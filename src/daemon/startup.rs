//! What a node waits for while it starts: it is told to the log, to `/health/ready` and to systemd.
//!
//! A server, a network, a clock or room on a disk may still come, as after a reboot, so none of them is a reason to
//! end.

use std::io;
use std::time::Duration;

use rand::rngs::StdRng;
use sd_notify::NotifyState;
use tokio::time::sleep;

use crate::common::env::{Backoff, Env};
use crate::daemon::signals::Signals;
use crate::membership::members::keys::KeysError;
use crate::node::Observer;
use crate::node::admin::Desk;
use crate::storage::OpenError;

/// Longest pause after the first attempt, and after any.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// How often systemd's status is brought up to date.
const STATUS_EVERY: Duration = Duration::from_secs(5);
/// The status of a node that is ready.
pub(super) const SERVES: &str = "serves";

/// Something of the host is not as it must be, and may be later.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NotYet(pub(super) String);

/// The node was told to end while it waited.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Ended(pub(super) &'static str);

/// A start under way.
pub(super) struct Startup {
    /// What ends it early.
    pub(super) signals: Signals,
    /// Where `/health/ready` is answered from, once it is.
    pub(super) desk: Option<Desk>,
    waits_for: Option<String>,
    /// Spreads the attempts of nodes that wait for the same server.
    rng: StdRng,
}

impl Startup {
    /// A start that has just begun.
    pub(super) fn new(signals: Signals, env: &Env) -> Self {
        Self { signals, desk: None, waits_for: None, rng: env.rng("startup") }
    }

    /// Takes a step, again and again as long as it fails for a reason that may pass.
    ///
    /// # Errors
    /// The step's own when it will not pass, or [`Ended`].
    pub(super) async fn step<T>(&mut self, mut step: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
        loop {
            match step().await {
                Ok(done) => {
                    self.goes_on();
                    return Ok(done);
                }
                Err(error) if may_pass(&error) => self.waits_for(&format!("{error:#}")),
                Err(error) => return Err(error),
            }
            // Nothing is under way now that had better not be broken off.
            tokio::select! {
                biased;
                why = self.signals.told_to_end() => return Err(Ended(why).into()),
                () = sleep(backoff.next(&mut self.rng)) => {}
            }
        }
    }

    /// Tells why the node does not serve yet. The same reason is told once.
    pub(super) fn waits_for(&mut self, why: &str) {
        if self.waits_for.as_deref() == Some(why) {
            return;
        }
        tracing::warn!("the node does not serve yet, and will by itself: {why}");
        if let Some(desk) = &self.desk {
            desk.waits_for(Some(why.to_owned()));
        }
        // It counts as started: whoever starts or upgrades the service is not to hang until others have done their
        // part.
        tell_systemd(&[NotifyState::Ready, NotifyState::Status(&waits(why))]);
        self.waits_for = Some(why.to_owned());
    }

    /// What was waited for is there.
    pub(super) fn goes_on(&mut self) {
        if self.waits_for.take().is_some() {
            if let Some(desk) = &self.desk {
                desk.waits_for(None);
            }
            tell_systemd(&[NotifyState::Status("starts")]);
        }
    }
}

/// Whether what was tried may succeed later without anybody touching this node's configuration.
fn may_pass(error: &anyhow::Error) -> bool {
    // Room on a disk; an address of a network that comes up late, or that moves between hosts.
    let of_host = |error: &io::Error| {
        matches!(
            error.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::AddrNotAvailable
        )
    };
    match error.downcast_ref::<OpenError>() {
        // Also a password that is not right yet: it may just be changed on both sides.
        Some(OpenError::Unreachable { .. }) => return true,
        Some(OpenError::File { error, .. }) => return of_host(error),
        _ => {}
    }
    let keys = error.downcast_ref::<KeysError>().is_some_and(|error| of_host(error.cause()));
    keys || error.is::<NotYet>() || error.chain().filter_map(|cause| cause.downcast_ref()).any(of_host)
}

/// Keeps systemd told of what `/health/ready` says, once the node has started. It never ends.
pub(super) async fn keep_systemd_told(node: &Observer, env: &Env) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return std::future::pending().await;
    }

    let mut told = SERVES.to_owned();
    loop {
        env.tick(STATUS_EVERY).await;
        let status = node.obstacles().first().map_or_else(|| SERVES.to_owned(), |why| waits(why));
        if status != told {
            tell_systemd(&[NotifyState::Status(&status)]);
            told = status;
        }
    }
}

/// The status of a node that is not ready, in the one line that systemd takes.
fn waits(why: &str) -> String {
    format!("waits: {}", why.replace('\n', " "))
}

/// Tells systemd how the service is; nothing where it was not started by systemd.
pub(super) fn tell_systemd(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!(%error, "systemd cannot be told how the service is");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_may_pass_is_waited_for_and_the_rest_is_not() {
        let mut startup = Startup::new(Signals::new(false).unwrap(), &Env::real());
        let mut tries = 0;
        let later = startup.step(async || {
            tries += 1;
            if tries < 5 { Err(io::Error::from(io::ErrorKind::StorageFull).into()) } else { Ok(tries) }
        });
        assert_eq!(later.await.unwrap(), 5);
        assert_eq!(startup.waits_for, None);
        let refused = startup.step(async || Err::<(), _>(io::Error::from(io::ErrorKind::PermissionDenied).into()));
        assert!(refused.await.is_err());
    }

    #[test]
    fn a_server_that_is_not_there_may_come_and_a_foreign_storage_stays_foreign() {
        let [what, reason, remedy] = ["Redis", "refused", "start it"].map(str::to_owned);
        assert!(may_pass(&OpenError::Unreachable { what: what.clone(), reason, remedy }.into()));
        let foreign = OpenError::Foreign { what, found: "n2".to_owned(), expected: "n1".to_owned() };
        assert!(!may_pass(&foreign.into()));
        assert!(may_pass(&NotYet("the clock".to_owned()).into()));
    }
}
