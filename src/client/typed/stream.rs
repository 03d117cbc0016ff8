//! Scans and watches that decode their values.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};

use crate::typed::{Codec, Typed, TypedError, owned};
use crate::{ClientError, Resume, Scan, ScanOptions, Watch, WatchOptions};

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

    /// Like [`Self::watch`], with options such as a resume token.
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
    /// The value after the change, or `None` if the key was deleted.
    pub value: Option<T>,
    /// The token for resuming after this change. Store it after processing the change, so that no change is missed.
    pub resume: Resume,
}

/// A [`Watch`] that decodes its values. Consume it as a [`Stream`] or with [`TypedWatch::next`].
#[derive(Debug)]
pub struct TypedWatch<C: Codec> {
    handle: Typed<C>,
    watch: Watch,
}

impl<C: Codec> TypedWatch<C> {
    /// Waits until the watch has started, like [`Watch::begin`].
    ///
    /// # Errors
    /// As [`Watch::next`].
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

    /// Returns the token for resuming after all changes returned so far, like [`Watch::resume`].
    pub fn resume(&self) -> Option<Resume> {
        self.watch.resume()
    }

    /// Returns whether the watch may have missed deletes, like [`Watch::lacks_deletes`].
    pub fn lacks_deletes(&self) -> bool {
        self.watch.lacks_deletes()
    }
}

impl<C: Codec> Stream for TypedWatch<C> {
    type Item = Result<TypedChange<C::Value>, TypedError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(change) = ready!(self.watch.poll_next_unpin(cx)?) else { return Poll::Ready(None) };
        let value = self.handle.value_of(&change.key, &change.found)?;
        Poll::Ready(Some(Ok(TypedChange { key: change.key, value, resume: change.resume })))
    }
}
