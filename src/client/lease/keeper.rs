//! The task that writes, renews and deletes the key of one lease.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::Backoff;
use dynamomini_model::types::Consistency;
use dynamomini_wire::error::ServeError;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{CausalContext, Client, ClientError, Found, GetOptions, PutOptions};

pub(super) const LOG_TARGET: &str = "dynamomini::client::lease";

/// The upper bound of the first backoff. It doubles with each further attempt.
pub(super) const BACKOFF: Duration = Duration::from_millis(20);
/// Maximum backoff.
pub(super) const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The reason why a [`Lease`](crate::Lease) may be lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseLost {
    /// No renewal has succeeded for three quarters of the TTL. The client logs the error of each attempt.
    #[error("the lease could not be renewed in time")]
    NotRenewed,
    /// A renewal has found the key deleted or overwritten, so the lease may already have another holder.
    #[error("the key of the lease was deleted or overwritten")]
    Replaced,
    /// The client was closed. The lease is not released, and ends with its TTL.
    #[error("the client of the lease was closed")]
    Closed,
}

/// The channel for the result of an explicit release.
pub(super) type ReleaseReply = oneshot::Sender<Result<(), ClientError>>;

/// The state that a lease shares with its keeper.
#[derive(Debug)]
pub(super) struct Status {
    held_until: Mutex<Result<Instant, LeaseLost>>,
    /// Notified if the lease is lost before that time.
    pub(super) ended: Notify,
}

impl Status {
    /// Returns the time at which the lease is lost unless it is renewed.
    pub(super) fn held_until(&self) -> Result<Instant, LeaseLost> {
        unless_passed(*self.held_until.lock())
    }

    /// Extends or ends the lease, unless it is already lost.
    fn set(&self, new: Result<Instant, LeaseLost>) {
        let mut held_until = self.held_until.lock();
        *held_until = unless_passed(*held_until).and(new);
        if held_until.is_err() {
            self.ended.notify_waiters();
        }
    }
}

fn unless_passed(held_until: Result<Instant, LeaseLost>) -> Result<Instant, LeaseLost> {
    held_until.and_then(|until| if Instant::now() < until { Ok(until) } else { Err(LeaseLost::NotRenewed) })
}

/// Returns the time until which the holder may rely on a write that starts now. A TTL counts from the call, so the key
/// lasts a quarter of the TTL longer.
fn end_of_term(ttl: Duration) -> Instant {
    Instant::now() + ttl * 3 / 4
}

pub(super) struct Keeper {
    client: Client,
    key: Bytes,
    /// The key's value while this keeper holds it. No other holder writes the same value.
    value: Bytes,
    ttl: Duration,
    /// The last version of the key that this keeper knows. All writes are conditional on it.
    context: CausalContext,
    pub(super) status: Arc<Status>,
}

impl Keeper {
    pub(super) fn new(client: Client, key: Bytes, fence: u64, ttl: Duration, context: CausalContext) -> Self {
        let value = format!("{fence}:{:016x}", client.routes().random()).into();
        let status = Arc::new(Status { held_until: Mutex::new(Ok(end_of_term(ttl))), ended: Notify::new() });
        Self { client, key, value, ttl, context, status }
    }

    /// Acquires the lease, keeps it until the sender of `released` is used or dropped, and releases it.
    pub(super) async fn run(
        mut self,
        deadline: Instant,
        acquired: oneshot::Sender<Result<(), ClientError>>,
        released: oneshot::Receiver<ReleaseReply>,
    ) {
        let result = self.write(deadline.min(end_of_term(self.ttl))).await;
        let is_acquired = result.is_ok();
        let may_be_written = is_acquired || result.as_ref().is_err_and(ClientError::may_have_applied);
        // A caller that has gone has dropped the sender of `released` too, and so does one that gets an error.
        drop(acquired.send(result));
        if !may_be_written {
            return;
        }

        let scope = self.client.inner.leases.clone();
        let keep = async {
            if is_acquired {
                let reason = self.renew_until_lost().await;
                self.status.set(Err(reason));
                tracing::warn!(target: LOG_TARGET, key = ?self.key, %reason, "lost a lease");
            }
            // The holder may still be working, so even a lost lease is released only when it is dropped.
            pending().await
        };
        let reply = tokio::select! {
            biased;
            reply = released => reply.ok(),
            () = scope.until_stopped(keep) => return self.status.set(Err(LeaseLost::Closed)),
        };

        let result = self.release().await;
        let unreported = match reply {
            Some(reply) => reply.send(result).err(),
            None => Some(result),
        };
        if let Some(Err(error)) = unreported {
            tracing::warn!(target: LOG_TARGET, key = ?self.key, %error, "failed to release a lease; it will expire");
        }
    }

    async fn renew_until_lost(&mut self) -> LeaseLost {
        let mut backoff = Backoff::new(BACKOFF, BACKOFF_MAX.min(self.ttl / 10));
        let mut rng = self.client.inner.env.rng("client-lease");
        loop {
            let held_until = match self.status.held_until() {
                Ok(until) => until,
                Err(reason) => return reason,
            };
            // This is a quarter of the TTL after the last successful write began, so a retry does not wait here.
            sleep_until(held_until - self.ttl / 2).await;

            let deadline = held_until.min(self.client.deadline(None));
            let term = end_of_term(self.ttl);
            let error = match self.write(deadline).await {
                Ok(()) => {
                    self.status.set(Ok(term));
                    backoff.reset();
                    continue;
                }
                // An earlier renewal may have been applied although it failed.
                Err(error) if is_conflict(&error) => match self.is_still_own(deadline).await {
                    Ok(true) => error,
                    Ok(false) => return LeaseLost::Replaced,
                    Err(error) => error,
                },
                Err(error) => error,
            };
            tracing::warn!(target: LOG_TARGET, key = ?self.key, %error, "failed to renew a lease; will retry");
            sleep(backoff.next(&mut rng)).await;
        }
    }

    /// Deletes the key if it has this keeper's value.
    async fn release(&mut self) -> Result<(), ClientError> {
        let deadline = self.client.deadline(None);
        loop {
            let options = PutOptions::if_current(&self.context).timeout(time_until(deadline));
            match Box::pin(self.client.delete(self.key.clone(), options)).await {
                // A write that failed or was cancelled may have been applied.
                Err(error) if is_conflict(&error) && Instant::now() < deadline => {
                    if !self.is_still_own(deadline).await? {
                        return Ok(());
                    }
                }
                result => return result.map(drop),
            }
        }
    }

    async fn write(&mut self, deadline: Instant) -> Result<(), ClientError> {
        let options = PutOptions::if_current(&self.context).ttl(self.ttl).timeout(time_until(deadline));
        self.context = Box::pin(self.client.put(self.key.clone(), self.value.clone(), options)).await?.context;
        Ok(())
    }

    /// Checks whether the key has this keeper's value. If so, the next write is conditional on this read.
    async fn is_still_own(&mut self, deadline: Instant) -> Result<bool, ClientError> {
        let found = read(&self.client, &self.key, deadline).await?;
        let is_own = found.single() == Some(&self.value);
        if is_own {
            self.context = found.context;
        }
        Ok(is_own)
    }
}

fn is_conflict(error: &ClientError) -> bool {
    matches!(error, ClientError::Condition(_) | ClientError::Uncertain(ServeError::Condition(_)))
}

/// Reads a key linearizably, whatever the settings of the client and the namespace.
pub(super) async fn read(client: &Client, key: &Bytes, deadline: Instant) -> Result<Found, ClientError> {
    let options = GetOptions::default().r(Consistency::Quorum).strict(true).timeout(time_until(deadline));
    Box::pin(client.get_with(key.clone(), options)).await
}

pub(super) fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}
