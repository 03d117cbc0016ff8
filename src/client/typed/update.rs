//! Read-modify-write operations, modelled on `UpdateValue` of Riak's Java client.
//!
//! Each read and write already retries by itself, with one request ID. This module repeats the cycle of both when a write
//! is rejected because of other writers.

use std::borrow::Borrow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::Backoff;
use dynamomini_model::types::{Condition, ConflictPolicy, Consistency};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::WriteMode;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::call::latest_start;
use crate::merge::UpdateId;
use crate::typed::queue::{IdleWriter, KeyQueue};
use crate::typed::{BoxError, Codec, Typed, TypedError, expiry, owned};
use crate::{Client, ClientError, Found, GetOptions, PutOptions, SetOptions, limits};

/// The upper bound of the first backoff after a conflict. It doubles with each further conflict.
const BACKOFF: Duration = Duration::from_millis(10);
/// Maximum backoff.
const BACKOFF_MAX: Duration = Duration::from_millis(500);

impl<C: Codec> Typed<C> {
    /// Reads a key, merges its siblings, applies `change`, and writes the result. Returns the value that was written.
    /// A missing key starts as the default value, and an existing key keeps its expiry.
    ///
    /// Concurrent updates become siblings, which the next read merges, so the handle must be
    /// [mergeable](Self::mergeable) or have a [resolver](Self::with_resolver). `change` runs once. If the write has to be
    /// repeated, its value is merged with the values that were written in the meantime.
    ///
    /// Updates continue on both sides of a network partition, wherever W nodes are reachable, even if none of them owns the
    /// key. `change` may then see an old value, or the default value. A namespace that is atomic or `last-write-wins` keeps
    /// no siblings, so there the write is conditional, and needs a majority of the key's owners.
    ///
    /// # Errors
    /// As [`Self::get`] and [`Self::set`], or [`TypedError::Contended`].
    pub async fn update(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnOnce(&mut C::Value),
    ) -> Result<C::Value, TypedError>
    where
        C::Value: Default,
    {
        self.update_with(key, SetOptions::default(), change).await
    }

    /// Like [`Self::update`], with options. A TTL replaces the key's expiry, and the timeout covers the whole update.
    ///
    /// # Errors
    /// As [`Self::update`].
    pub async fn update_with(
        &self,
        key: impl AsRef<[u8]>,
        options: SetOptions,
        change: impl FnOnce(&mut C::Value),
    ) -> Result<C::Value, TypedError>
    where
        C::Value: Default,
    {
        let infallible = |value: &mut C::Value| {
            change(value);
            Ok(())
        };
        self.try_update_with(key, options, infallible).await
    }

    /// Like [`Self::update`], with a closure that can fail. Nothing is written if it does.
    ///
    /// The closure does not see concurrent updates, so the merged value can still break a rule that it checks. Use
    /// [`Self::compare_and_update`] for a rule that must always hold.
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use dynamomini::client::{Counter, OrMap};
    ///
    /// #[derive(Debug, thiserror::Error)]
    /// #[error("the cart is full")]
    /// struct CartIsFull;
    ///
    /// let carts = client.json::<OrMap<String, Counter>>().mergeable();
    /// let added = carts.try_update("cart:7", |cart| {
    ///     if cart.len() >= 100 {
    ///         return Err(CartIsFull.into());
    ///     }
    ///     cart.add("milk".into(), 1);
    ///     Ok(())
    /// });
    /// match added.await {
    ///     Ok(cart) => println!("{cart:?}"),
    ///     Err(error) if error.abort_cause::<CartIsFull>().is_some() => println!("remove an item first"),
    ///     Err(error) => return Err(error.into()),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`TypedError::Aborted`] with the closure's error if `change` fails. Otherwise as [`Self::update`].
    pub async fn try_update(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnOnce(&mut C::Value) -> Result<(), BoxError>,
    ) -> Result<C::Value, TypedError>
    where
        C::Value: Default,
    {
        self.try_update_with(key, SetOptions::default(), change).await
    }

    /// Like [`Self::try_update`], with the options of [`Self::update_with`].
    ///
    /// # Errors
    /// As [`Self::try_update`].
    pub async fn try_update_with(
        &self,
        key: impl AsRef<[u8]>,
        options: SetOptions,
        change: impl FnOnce(&mut C::Value) -> Result<(), BoxError>,
    ) -> Result<C::Value, TypedError>
    where
        C::Value: Default,
    {
        if self.resolver.is_none() {
            let message = "update must be able to merge siblings; call mergeable or with_resolver on the handle, or use \
                compare_and_update";
            return Err(ClientError::Config(message.to_owned()).into());
        }
        let deadline = self.client.deadline(options.timeout);
        self.client.inner.calls.wait_for_view(deadline).await?;
        let options = options.timeout(deadline.saturating_duration_since(Instant::now()));

        // An atomic namespace appears as `last-write-wins` too. A conditional write is also safe in a namespace that
        // this client has not heard of yet.
        let conflict = self.client.view().policy(&self.client.namespace).map(|policy| policy.conflict);
        let is_conditional = conflict != Some(ConflictPolicy::Siblings);
        let key = owned(key);
        let mut update = Update::begin(&self.client, key.clone(), options, is_conditional).await?;

        let mut found = update.read().await?;
        let mut value = self.value_of(&key, &found)?.unwrap_or_default();
        change(&mut value).map_err(|cause| TypedError::Aborted { key: key.clone(), cause })?;
        if let Some(finish_update) = self.finish_update {
            finish_update(&mut value, update.assign_id(&found));
        }

        // The error of a write that may have been applied. It takes precedence over later errors, which would tell the
        // caller that nothing was written.
        let mut uncertain = None;
        let write_until_accepted = async {
            loop {
                let encoded = self.encode(&key, value.borrow())?;
                rpc::check_value(encoded.len()).map_err(ClientError::from)?;
                match update.write(Some(encoded), &found).await {
                    Ok(()) => return Ok(value),
                    // Merging a value twice changes nothing, so even an uncertain write can be repeated.
                    Err(error) if is_conflict(&error) && error.may_have_applied() => uncertain = Some(error),
                    Err(error) if is_conflict(&error) => {}
                    Err(error) => return Err(TypedError::from(error)),
                }
                update.back_off().await?;

                // `value` replaces the siblings that it was computed from, and is concurrent with all others.
                let earlier = std::mem::replace(&mut found, update.read().await?);
                let mut values = vec![value];
                for sibling in &found.siblings {
                    if earlier.siblings.iter().all(|merged| merged.dot != sibling.dot) {
                        values.push(self.decode(&key, sibling)?);
                    }
                }
                value = self.resolve(&key, values)?;
            }
        };
        let result = write_until_accepted.await;
        result.map_err(|error| uncertain.map_or(error, TypedError::Client))
    }

    /// Replaces the value of a key with the result of `change`, unless another write gets in between. In that case, it
    /// reads the key and calls `change` again, until the deadline. Returns the value that was written. An existing key
    /// keeps its expiry.
    ///
    /// Use this method for values that cannot be merged. It is linearizable, and needs a majority of the key's owners.
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let stock = client.json::<u32>();
    /// let left = stock
    ///     .compare_and_update("stock:milk", |count| Ok(count.unwrap_or(0).checked_sub(1).ok_or("sold out")?))
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`TypedError::Aborted`] if `change` fails. Otherwise as [`Self::update`]. A write that
    /// [may have been applied](TypedError::may_have_applied) is never repeated.
    pub async fn compare_and_update(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnMut(Option<C::Value>) -> Result<C::Value, BoxError>,
    ) -> Result<C::Value, TypedError> {
        self.compare_and_update_with(key, SetOptions::default(), change).await
    }

    /// Like [`Self::compare_and_update`], with options. A TTL replaces the key's expiry, and the timeout covers the whole
    /// update.
    ///
    /// # Errors
    /// As [`Self::compare_and_update`]. Rejects `sloppy(true)`, because fallback nodes cannot check a condition.
    pub async fn compare_and_update_with(
        &self,
        key: impl AsRef<[u8]>,
        options: SetOptions,
        change: impl FnMut(Option<C::Value>) -> Result<C::Value, BoxError>,
    ) -> Result<C::Value, TypedError> {
        self.compare_and_write(owned(key), options, change, |value| Some(value)).await
    }

    /// Like [`Self::compare_and_update`], but removes the key if `change` returns `None`.
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// // Drop one reference, and remove the key together with the last one.
    /// let references = client.json::<u32>();
    /// let left = references
    ///     .compare_and_update_or_remove("refs:logo", |count| Ok(count.filter(|n| *n > 1).map(|n| n - 1)))
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Self::compare_and_update`].
    pub async fn compare_and_update_or_remove(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnMut(Option<C::Value>) -> Result<Option<C::Value>, BoxError>,
    ) -> Result<Option<C::Value>, TypedError> {
        self.compare_and_update_or_remove_with(key, SetOptions::default(), change).await
    }

    /// Like [`Self::compare_and_update_or_remove`], with the options of [`Self::compare_and_update_with`].
    ///
    /// # Errors
    /// As [`Self::compare_and_update_with`].
    pub async fn compare_and_update_or_remove_with(
        &self,
        key: impl AsRef<[u8]>,
        options: SetOptions,
        change: impl FnMut(Option<C::Value>) -> Result<Option<C::Value>, BoxError>,
    ) -> Result<Option<C::Value>, TypedError> {
        self.compare_and_write(owned(key), options, change, Option::as_mut).await
    }

    /// Runs a conditional update. `new_value` returns the value in the closure's result, or `None` to remove the key.
    async fn compare_and_write<T>(
        &self,
        key: Bytes,
        options: SetOptions,
        mut change: impl FnMut(Option<C::Value>) -> Result<T, BoxError>,
        new_value: fn(&mut T) -> Option<&mut C::Value>,
    ) -> Result<T, TypedError> {
        let mut update = Update::begin(&self.client, key.clone(), options, true).await?;
        loop {
            let mut found = update.read().await?;
            if self.sees_newest_only {
                let newest = found.siblings.into_iter().max_by_key(|sibling| (sibling.stamp, sibling.dot));
                found.siblings = newest.into_iter().collect();
            }
            let current = self.value_of(&key, &found)?;
            let mut result = change(current).map_err(|cause| TypedError::Aborted { key: key.clone(), cause })?;
            let encoded = match new_value(&mut result) {
                Some(value) => {
                    if let Some(finish_update) = self.finish_update {
                        finish_update(value, update.assign_id(&found));
                    }
                    Some(self.encode(&key, (*value).borrow())?)
                }
                None if found.exists() => None,
                // The read is linearizable, so a missing key needs no tombstone.
                None => return Ok(result),
            };

            match update.write(encoded, &found).await {
                Ok(()) => return Ok(result),
                // This error guarantees that no attempt of the write was or will be applied.
                Err(ClientError::Condition(_)) => update.discard_id(),
                Err(error) => return Err(error.into()),
            }
            update.back_off().await?;
        }
    }
}

/// Checks whether a write failed because of other writes, so that it may succeed after another read. The size of the
/// value has been checked, so any limit other than a quota is one on the key's siblings.
fn is_conflict(error: &ClientError) -> bool {
    match error {
        ClientError::Condition(_) | ClientError::Uncertain(ServeError::Condition(_)) => true,
        ClientError::Rejected(error) | ClientError::Uncertain(error) => {
            matches!(error, ServeError::Limit(_)) && !error.is_over_quota()
        }
        _ => false,
    }
}

/// The part of an update in progress that does not depend on the type of the value.
struct Update<'a> {
    client: &'a Client,
    key: Bytes,
    options: SetOptions,
    is_conditional: bool,
    called_at: Instant,
    deadline: Instant,
    /// The latest time at which a cycle of a read and a write may start.
    last_start: Instant,
    backoff: Backoff,
    queue: Arc<KeyQueue>,
    /// The ID of this update, if the value needs one.
    id: Option<UpdateId>,
    /// The writer that `id` continues. It is not used again unless the outcome of this update is known.
    writer: Option<IdleWriter>,
    _permit: OwnedSemaphorePermit,
}

impl<'a> Update<'a> {
    /// Waits for the turn of this update among the client's updates of the key.
    async fn begin(
        client: &'a Client,
        key: Bytes,
        options: SetOptions,
        is_conditional: bool,
    ) -> Result<Self, TypedError> {
        rpc::check_key(&key).map_err(ClientError::from)?;
        client.inner.calls.check_runtime()?;
        if is_conditional && options.sloppy == Some(true) {
            let message = "this update needs a conditional write, which cannot use a sloppy quorum";
            return Err(ClientError::Config(message.to_owned()).into());
        }

        let called_at = Instant::now();
        let deadline = client.deadline(options.timeout);
        let last_start = latest_start(deadline);
        let queue = client.inner.update_queues.get(&client.namespace, &key);
        // Of several concurrent conditional writes, only one can succeed.
        let permits = if is_conditional { limits::KEY_UPDATES_MAX } else { 1 };
        let Ok(permit) = timeout_at(last_start, queue.permits.clone().acquire_many_owned(permits)).await else {
            return Err(TypedError::Contended { key });
        };

        Ok(Self {
            client,
            key,
            options,
            is_conditional,
            called_at,
            deadline,
            last_start,
            backoff: Backoff::new(BACKOFF, BACKOFF_MAX),
            queue,
            id: None,
            writer: None,
            _permit: permit.map_err(|_| ClientError::Closed)?,
        })
    }

    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    async fn read(&self) -> Result<Found, ClientError> {
        let mut options = GetOptions::default().timeout(self.time_left());
        if self.is_conditional {
            // A stale value would fail the condition, or make the closure abort for a reason that no longer holds.
            options = options.r(Consistency::Quorum).strict(true);
        }
        // Boxed, like the write, to keep the futures of all updates small.
        Box::pin(self.client.get_with(self.key.clone(), options)).await
    }

    /// Chooses the ID of an update that is based on `found`.
    fn assign_id(&mut self, found: &Found) -> UpdateId {
        debug_assert!(self.id.is_none(), "an update has one ID");
        self.writer = self.queue.take_writer(&found.context.0.context);
        let id = match self.writer {
            Some(writer) => writer.last_update.next(),
            None => UpdateId::first(self.client.routes().random()),
        };
        self.id = Some(id);
        id
    }

    /// Gives up an ID that was never stored.
    fn discard_id(&mut self) {
        self.id = None;
        if let Some(writer) = self.writer.take() {
            self.queue.return_writer(writer);
        }
    }

    /// Replaces the siblings in `found` with a value, or deletes them.
    async fn write(&self, value: Option<Bytes>, found: &Found) -> Result<(), ClientError> {
        let SetOptions { ttl, w, sloppy, .. } = self.options;
        let ttl = ttl.filter(|_| value.is_some());
        let options = PutOptions {
            context: found.context.clone(),
            // The TTL counts from the call.
            ttl: ttl.map(|ttl| ttl.saturating_sub(self.called_at.elapsed()).max(Duration::from_millis(1))),
            condition: self.is_conditional.then_some(Condition::IfCurrent),
            w,
            sloppy,
            timeout: Some(self.time_left()),
        };
        let keeps_expiry = value.is_some() && ttl.is_none() && found.exists();
        let mode = WriteMode { replaces: false, expires_at: keeps_expiry.then(|| expiry(&found.siblings)) };

        let written = Box::pin(self.client.write_in_mode(self.key.clone(), value, mode, options)).await?;
        if let Some(id) = self.id {
            self.queue.return_writer(IdleWriter { last_update: id, last_write: written.dot });
        }
        Ok(())
    }

    /// Waits before the next cycle, or fails if there is no time for one.
    async fn back_off(&mut self) -> Result<(), TypedError> {
        let now = Instant::now();
        if now >= self.last_start {
            return Err(TypedError::Contended { key: self.key.clone() });
        }
        let delay = self.backoff.next(&mut self.client.inner.env.rng("client-update"));
        sleep_until((now + delay).min(self.last_start)).await;
        Ok(())
    }
}
