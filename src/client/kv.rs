//! A conventional `get`, `put` and `delete` interface to the client.

use bytes::Bytes;

use crate::client::{CausalContext, Client, ClientError, Found, GetOptions, PutOptions, Written};

/// Single-key operations under the names that other key-value stores use. `get`, `put` and `delete` use the default
/// options, while `get_with`, `put_with` and `delete_with` take options. Created by [`Client::kv`], and cheap to clone.
///
/// A write overwrites the key, unless its options contain a causal context or a condition.
///
/// ```no_run
/// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use dynamomini::client::{PutOptions, SetOptions};
///
/// let kv = client.kv();
/// kv.put("greeting", "hello").await?;
/// kv.put_with("session:7", "alice", SetOptions::default().ttl(Duration::from_secs(1800))).await?;
///
/// // Replaces the versions that were read. Concurrent writes remain as siblings.
/// let found = kv.get("greeting").await?;
/// kv.put_with("greeting", "hello again", PutOptions::after(&found.context)).await?;
/// kv.delete("greeting").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Kv(Client);

impl Client {
    /// Returns a [`Kv`] handle, whose `put(key, value)` and `delete(key)` take no options.
    pub fn kv(&self) -> Kv {
        Kv(self.clone())
    }
}

impl Kv {
    /// Reads a key, like [`Client::get`].
    ///
    /// # Errors
    /// The [`ClientError`] indicates whether a retry may succeed.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Found, ClientError> {
        self.0.get(key).await
    }

    /// Reads a key, like [`Client::get_with`].
    ///
    /// # Errors
    /// As [`Kv::get`].
    pub async fn get_with(&self, key: impl Into<Bytes>, options: GetOptions) -> Result<Found, ClientError> {
        self.0.get_with(key, options).await
    }

    /// Overwrites a key, like [`Client::set`].
    ///
    /// # Errors
    /// The [`ClientError`] indicates whether a retry may succeed and whether the write may have been applied.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Written, ClientError> {
        self.0.set(key, value).await
    }

    /// Writes a key. Behaves like [`Client::put`] if the options contain a context or a condition, and like [`Kv::put`]
    /// otherwise.
    ///
    /// # Errors
    /// As [`Kv::put`].
    pub async fn put_with(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: impl Into<PutOptions>,
    ) -> Result<Written, ClientError> {
        let options = options.into();
        // Compare with the default instead of calling `is_empty`. The context of a read that found nothing is empty but
        // carries the key's position, and a write with that context must not overwrite concurrent writes.
        let replaces = options.context == CausalContext::default() && options.condition.is_none();
        self.0.write(key.into(), Some(value.into()), replaces, options).await
    }

    /// Deletes all versions of a key, like [`Client::remove`].
    ///
    /// # Errors
    /// As [`Kv::put`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Written, ClientError> {
        self.0.remove(key).await
    }

    /// Deletes a key, like [`Client::delete`]: the versions covered by `options.context`, or all versions if the
    /// context is empty.
    ///
    /// # Errors
    /// As [`Kv::put`].
    pub async fn delete_with(
        &self,
        key: impl Into<Bytes>,
        options: impl Into<PutOptions>,
    ) -> Result<Written, ClientError> {
        self.0.delete(key, options.into()).await
    }
}
