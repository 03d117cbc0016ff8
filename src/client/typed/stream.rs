//! Scans and watches that decode their values.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};

use crate::typed::{Codec, Typed, TypedError, owned};
use crate::{CausalContext, Change, ClientError, Resume, Scan, ScanOptions, Watch, WatchEvent, WatchOptions};

impl<C: Codec> Typed<C> {
    /// Reads all keys with a prefix, and their values.
    pub fn scan(&self, prefix: impl AsRef<[u8]>) -> TypedScan<C> {
        TypedScan { handle: self.clone(), scan: self.client.scan(owned(prefix), ScanOptions::default()) }
    }

    /// Like [`Self::scan`], with options.
    ///
    /// # Errors
    /// Rejects `keys_only`, for which there is [`Client::scan`](crate::Client::scan).
    pub fn scan_with(&self, prefix: impl AsRef<[u8]>, options: ScanOptions) -> Result<TypedScan<C>, TypedError> {
        reject_keys_only(options.keys_only, "scan")?;
        Ok(TypedScan { handle: self.clone(), scan: self.client.scan(owned(prefix), options) })
    }

    /// Streams the changes to keys with a prefix.
    pub fn watch(&self, prefix: impl AsRef<[u8]>) -> TypedWatch<C> {
        TypedWatch { handle: self.clone(), watch: self.client.watch(owned(prefix), WatchOptions::default()) }
    }

    /// Like [`Self::watch`], with options such as a resume token or the [current values](WatchOptions::current_values).
    ///
    /// # Errors
    /// Rejects `keys_only`, for which there is [`Client::watch`](crate::Client::watch).
    pub fn watch_with(&self, prefix: impl AsRef<[u8]>, options: WatchOptions) -> Result<TypedWatch<C>, TypedError> {
        reject_keys_only(options.keys_only, "watch")?;
        Ok(TypedWatch { handle: self.clone(), watch: self.client.watch(owned(prefix), options) })
    }
}

fn reject_keys_only(keys_only: bool, method: &str) -> Result<(), ClientError> {
    if keys_only {
        return Err(ClientError::Config(format!("a typed {method} needs values; for keys_only, use Client::{method}")));
    }
    Ok(())
}

/// A [`Scan`] that decodes its values. Consume it as a [`Stream`] or with [`TypedScan::next`].
#[derive(Debug)]
pub struct TypedScan<C: Codec> {
    handle: Typed<C>,
    scan: Scan,
}

impl<C: Codec> TypedScan<C> {
    /// Returns the next key and its value, or `None` at the end of the scan. This method is cancel-safe.
    ///
    /// # Errors
    /// As [`Typed::get`]. The next call repeats a failed request, and continues after a value that did not decode.
    pub async fn next(&mut self) -> Result<Option<(Bytes, C::Value)>, TypedError> {
        StreamExt::next(self).await.transpose()
    }
}

impl<C: Codec> Stream for TypedScan<C> {
    type Item = Result<(Bytes, C::Value), TypedError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Some((key, found)) = ready!(self.scan.poll_next_unpin(cx)?) {
            if let Some(value) = self.handle.value_of(&key, &found)? {
                return Poll::Ready(Some(Ok((key, value))));
            }
        }
        Poll::Ready(None)
    }
}

/// A key that was written or deleted.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct TypedChange<T> {
    /// The full key, including the watched prefix.
    pub key: Bytes,
    /// The value after the change, or `None` if the key was deleted or has expired.
    pub value: Option<T>,
    /// The key's version after the change, like [`Change::version`].
    pub version: CausalContext,
    /// The token for resuming after this change. Store it after processing the change, so that no change is missed.
    pub resume: Resume,
}

/// A [`Watch`] that decodes its values. Consume it as a [`Stream`], with [`TypedWatch::next`] or with
/// [`TypedWatch::next_event`].
#[derive(Debug)]
pub struct TypedWatch<C: Codec> {
    handle: Typed<C>,
    watch: Watch,
}

impl<C: Codec> TypedWatch<C> {
    /// Waits until the watch has started, like [`Watch::begin`].
    ///
    /// # Errors
    /// As [`Watch::begin`].
    pub async fn begin(&mut self) -> Result<Resume, TypedError> {
        Ok(self.watch.begin().await?)
    }

    /// Returns the next change, or `None` once the client is closed. This method is cancel-safe.
    ///
    /// # Errors
    /// As [`Watch::next`] and [`Typed::get`]. The next call continues the watch, after any value that did not decode.
    pub async fn next(&mut self) -> Result<Option<TypedChange<C::Value>>, TypedError> {
        StreamExt::next(self).await.transpose()
    }

    /// Like [`Self::next`], but also returns the [events](WatchEvent) that tell whether the changes are complete.
    ///
    /// This function keeps a copy of all prices:
    ///
    /// ```no_run
    /// use std::collections::HashMap;
    ///
    /// use dynamomini::client::{Client, TypedError, WatchEvent, WatchOptions};
    ///
    /// async fn cache_prices(client: &Client) -> Result<(), TypedError> {
    ///     let mut prices = HashMap::new();
    ///     let mut watch = client.strings().watch_with("price:", WatchOptions::default().current_values(true))?;
    ///     while let Some(event) = watch.next_event().await? {
    ///         match event {
    ///             WatchEvent::Loading => prices.clear(),
    ///             WatchEvent::Loaded => println!("loaded {} prices", prices.len()),
    ///             WatchEvent::Change(change) => match change.value {
    ///                 Some(price) => drop(prices.insert(change.key, price)),
    ///                 None => drop(prices.remove(&change.key)),
    ///             },
    ///             WatchEvent::Degraded(cause) => println!("the prices may be outdated: {cause}"),
    ///             WatchEvent::Recovered => println!("the prices are current again"),
    ///         }
    ///     }
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// As [`Self::next`].
    pub async fn next_event(&mut self) -> Result<Option<WatchEvent<TypedChange<C::Value>>>, TypedError> {
        let Some(event) = poll_fn(|cx| self.watch.poll_event(cx)).await? else { return Ok(None) };
        Ok(Some(match event {
            WatchEvent::Change(change) => WatchEvent::Change(self.decode(change)?),
            WatchEvent::Loading => WatchEvent::Loading,
            WatchEvent::Loaded => WatchEvent::Loaded,
            WatchEvent::Degraded(cause) => WatchEvent::Degraded(cause),
            WatchEvent::Recovered => WatchEvent::Recovered,
        }))
    }

    /// Returns the token for resuming after all changes returned so far, like [`Watch::resume`].
    pub fn resume(&self) -> Option<Resume> {
        self.watch.resume()
    }

    /// Returns whether the watch may have missed deletes, like [`Watch::lacks_deletes`].
    pub fn lacks_deletes(&self) -> bool {
        self.watch.lacks_deletes()
    }

    fn decode(&self, Change { key, found, resume }: Change) -> Result<TypedChange<C::Value>, TypedError> {
        let value = self.handle.value_of(&key, &found)?;
        Ok(TypedChange { key, value, version: found.context, resume })
    }
}

impl<C: Codec> Stream for TypedWatch<C> {
    type Item = Result<TypedChange<C::Value>, TypedError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(change) = ready!(self.watch.poll_next_unpin(cx)?) else { return Poll::Ready(None) };
        Poll::Ready(Some(self.decode(change)))
    }
}
