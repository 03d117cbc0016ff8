//! Keys and values by three verbs, each with a form that takes options.

use bytes::Bytes;

use crate::client::{CausalContext, Client, ClientError, Found, GetOptions, PutOptions, Written};

/// Reads and writes of single keys under the names that clients of other stores have: `get`, `put` and `delete` take no
/// options, and `get_with`, `put_with` and `delete_with` do. Made by [`Client::kv`], and as cheap to clone.
///
/// A value takes the place of whatever its key holds, unless the options name a read or a condition.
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
/// // Replaces what was read, and nothing that was written meanwhile.
/// let found = kv.get("greeting").await?;
/// kv.put_with("greeting", "hello again", PutOptions::after(&found.context)).await?;
/// kv.delete("greeting").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Kv(Client);

impl Client {
    /// The same client with `put(key, value)` and `delete(key)`, which need no options: see [`Kv`].
    pub fn kv(&self) -> Kv {
        Kv(self.clone())
    }
}

impl Kv {
    /// Reads a key as [`Client::get`].
    ///
    /// # Errors
    /// [`ClientError`] says whether trying again can help.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Found, ClientError> {
        self.0.get(key).await
    }

    /// Reads a key as [`Client::get_with`].
    ///
    /// # Errors
    /// As [`Kv::get`].
    pub async fn get_with(&self, key: impl Into<Bytes>, options: GetOptions) -> Result<Found, ClientError> {
        self.0.get_with(key, options).await
    }

    /// Writes a key in place of whatever there is, as [`Client::set`].
    ///
    /// # Errors
    /// [`ClientError`] says whether trying again can help and whether the write may have happened.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Written, ClientError> {
        self.0.set(key, value).await
    }

    /// Writes a key: as [`Client::put`] if the options name a read or a condition, and else as [`Kv::put`].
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
        // A read that found nothing has an empty context, but one that names its key: what was written since stays.
        let replaces = options.context == CausalContext::default() && options.condition.is_none();
        self.0.write(key.into(), Some(value.into()), replaces, options).await
    }

    /// Deletes a key, whatever it holds, as [`Client::remove`].
    ///
    /// # Errors
    /// As [`Kv::put`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Written, ClientError> {
        self.0.remove(key).await
    }

    /// Deletes a key as [`Client::delete`]: what the options' context has seen, or all if that is empty.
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
