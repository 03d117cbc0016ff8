//! Leases, built on conditional writes.
//!
//! A lease is a key with a TTL. A second key, which never expires, holds the last fencing number. An acquisition
//!
//! 1. reads the lease's key, and gives up if it exists;
//! 2. increments the fencing number;
//! 3. writes the lease's key, on the condition that nobody has written it since step 1.
//!
//! The condition places step 2 after the previous holder's acquisition, so fencing numbers grow whatever the clocks do.
//! All steps share one deadline, which is too short for another holder's tombstone to be collected between them.

mod keeper;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::Backoff;
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::WriteMode;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

pub use self::keeper::LeaseLost;
use self::keeper::{BACKOFF, BACKOFF_MAX, Keeper, LOG_TARGET, ReleaseReply, Status, read, time_until};
use crate::{CausalContext, Client, ClientError, ErrorKind, PutOptions, TypedError, limits};

/// Returns the key of a lease's fencing number. It starts with the lease's key, so that the same grants cover it. Its hash
/// tag gives it the same owners, so that the same side of a partition has a majority for both.
fn fence_key(key: &[u8]) -> Bytes {
    [key, b":fence:{", key, b"}"].concat().into()
}

/// A lock that its holder keeps for as long as it lives and reaches the cluster. It renews itself in the background, and
/// is released when it is dropped.
///
/// ```no_run
/// # async fn write_reports(fence: u64) {}
/// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
///
/// let lease = client.acquire_lease("leader:reports", Duration::from_secs(10)).await?;
/// tokio::select! {
///     () = write_reports(lease.fence()) => lease.release().await?,
///     reason = lease.lost() => println!("stopped: {reason}"),
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Timing
///
/// The lease is renewed after each quarter of its TTL. If no renewal succeeds for three quarters, it counts as
/// [lost](Self::lost). That leaves the holder the last quarter to stop its work before anyone else can acquire the lease.
///
/// A process can be paused just after it has checked its lease, and a key expires early if the clocks of most nodes jump
/// ahead. If two holders at once would corrupt something, pass the [fencing number](Self::fence) with every request to
/// the protected resource, and make the resource reject a lower number than it has seen.
///
/// # Keys
///
/// The lease `KEY` also uses `KEY:fence:{KEY}`, which stays forever, and must be covered by the client's grants. If that key
/// is deleted, the fencing numbers start again at 1. Keep leases out of namespaces that evict keys.
///
/// Acquiring a lease needs a majority of the owners of both keys. They have the same owners in a namespace that is atomic
/// or has key groups. In any other, such as `default`, a network partition can leave neither side with both majorities.
#[must_use = "a lease is released when it is dropped"]
pub struct Lease {
    key: Bytes,
    fence: u64,
    status: Arc<Status>,
    /// The keeper releases the lease when this sender is used or dropped.
    release: oneshot::Sender<ReleaseReply>,
}

impl Lease {
    /// Returns the fencing number, which is greater than that of every earlier holder. The numbers can have gaps.
    pub fn fence(&self) -> u64 {
        self.fence
    }

    /// Returns `false` once the lease may be lost. This sends no request, and is right even if the renewing task has been
    /// kept from running.
    pub fn is_held(&self) -> bool {
        self.status.held_until().is_ok()
    }

    /// Waits until the lease may be lost. A lost lease stays lost, so stop the protected work, and then drop the lease.
    pub async fn lost(&self) -> LeaseLost {
        loop {
            let ended = self.status.ended.notified();
            match self.status.held_until() {
                Ok(until) => drop(timeout_at(until, ended).await),
                Err(reason) => return reason,
            }
        }
    }

    /// Releases the lease, and waits until others can acquire it. A lost lease is released only if its key has not changed
    /// hands. Dropping a lease does the same in the background, and [`Client::close`] waits for that.
    ///
    /// # Errors
    /// Fails if the key cannot be deleted. The lease then ends with its TTL.
    pub async fn release(self) -> Result<(), ClientError> {
        let (reply, result) = oneshot::channel();
        self.release.send(reply).map_err(|_| ClientError::Closed)?;
        result.await.unwrap_or(Err(ClientError::Closed))
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("key", &self.key)
            .field("fence", &self.fence)
            .field("is_held", &self.is_held())
            .finish_non_exhaustive()
    }
}

/// Leases.
impl Client {
    /// Waits until it has acquired a [`Lease`]. If the holder crashes, the lease is free again after at most `ttl`, which
    /// must be between one second and one day.
    ///
    /// Waiters poll the key, at least twice a second, and are served in no particular order. Temporary errors are logged,
    /// and do not end the wait. To limit it, use [`tokio::time::timeout`].
    ///
    /// # Errors
    /// As [`Self::try_acquire_lease`], but only for errors that a retry would not fix.
    pub async fn acquire_lease(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<Lease, TypedError> {
        let key = Bytes::copy_from_slice(key.as_ref());
        let mut backoff = Backoff::new(BACKOFF, BACKOFF_MAX);
        let mut rng = self.inner.env.rng("client-lease");
        loop {
            match self.try_acquire_lease(&key, ttl).await {
                Ok(Some(lease)) => return Ok(lease),
                Ok(None) | Err(TypedError::Contended { .. }) => {}
                Err(TypedError::Client(error)) if error.is_retryable() || error.kind() == ErrorKind::Uncertain => {
                    tracing::warn!(target: LOG_TARGET, ?key, %error, "failed to acquire a lease; will retry");
                }
                Err(error) => return Err(error),
            }
            sleep(backoff.next(&mut rng)).await;
        }
    }

    /// Like [`Self::acquire_lease`], but returns `None` if the lease has a holder. If the call fails or is dropped after
    /// its write may have been applied, the client releases the lease in the background.
    ///
    /// # Errors
    /// Fails if `ttl` is out of range, if no majority of the owners of either key responds, or if the key of the fencing
    /// number holds something else.
    pub async fn try_acquire_lease(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<Option<Lease>, TypedError> {
        let key = Bytes::copy_from_slice(key.as_ref());
        let fence_key = fence_key(&key);
        rpc::check_key(&fence_key).map_err(ClientError::from)?;
        if !(limits::LEASE_TTL_MIN..=limits::LEASE_TTL_MAX).contains(&ttl) {
            let message = format!(
                "the TTL of a lease must be between {:?} and {:?}, but is {ttl:?}",
                limits::LEASE_TTL_MIN,
                limits::LEASE_TTL_MAX
            );
            return Err(ClientError::Config(message).into());
        }

        let deadline = self.deadline(None);
        let mut backoff = Backoff::new(BACKOFF, BACKOFF_MAX);
        loop {
            let found = read(self, &key, deadline).await?;
            if found.exists() {
                return Ok(None);
            }
            let attempt = async {
                let fence = self.next_fence(&fence_key, deadline).await?;
                Ok(self.write_lease(key.clone(), fence, ttl, found.context, deadline).await?)
            };
            match attempt.await {
                // A competitor was faster at one of the two keys, but may not have acquired the lease.
                Err(TypedError::Client(ClientError::Condition(_))) => {}
                result => return result.map(Some),
            }

            let delay = backoff.next(&mut self.inner.env.rng("client-lease"));
            if delay >= time_until(deadline) {
                return Err(TypedError::Contended { key });
            }
            sleep(delay).await;
        }
    }

    /// Makes one attempt to increment a fencing number.
    async fn next_fence(&self, key: &Bytes, deadline: Instant) -> Result<u64, TypedError> {
        let found = read(self, key, deadline).await?;
        let last = found.value().map_err(|several| TypedError::Siblings { key: key.clone(), count: several.values })?;
        let next = last.map_or(Some(1), |text| std::str::from_utf8(&text).ok()?.parse::<u64>().ok()?.checked_add(1));
        let fence =
            next.ok_or_else(|| TypedError::Decode { key: key.clone(), cause: "it is not a fencing number".into() })?;

        // The number must outlive the namespace's default TTL.
        let mode = WriteMode { replaces: false, expires_at: Some(None) };
        let options = PutOptions::if_current(&found.context).timeout(time_until(deadline));
        Box::pin(self.write_in_mode(key.clone(), Some(fence.to_string().into()), mode, options)).await?;
        Ok(fence)
    }

    /// Writes the key of a lease, which was missing in the read that returned `context`. The keeper's task makes the write,
    /// so that it can undo it if the caller is dropped.
    async fn write_lease(
        &self,
        key: Bytes,
        fence: u64,
        ttl: Duration,
        context: CausalContext,
        deadline: Instant,
    ) -> Result<Lease, ClientError> {
        let (acquired, result) = oneshot::channel();
        let (release, released) = oneshot::channel();
        let keeper = Keeper::new(self.clone(), key.clone(), fence, ttl, context);
        let lease = Lease { key, fence, status: keeper.status.clone(), release };
        self.inner.leases.spawn("client/lease", keeper.run(deadline, acquired, released));
        result.await.unwrap_or(Err(ClientError::Closed))?;
        Ok(lease)
    }
}
