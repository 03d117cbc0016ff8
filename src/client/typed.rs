//! [`Typed`], the handle that takes borrowed keys and converts values with a codec.

mod codec;
mod commit;
mod error;
mod incr;
mod queue;
mod range;
mod stream;
mod transaction;
mod update;

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

#[cfg(feature = "json")]
pub use self::codec::Json;
pub use self::codec::{Codec, Raw, Utf8};
pub use self::commit::AtomicWrite;
pub use self::error::{BoxError, TypedError};
pub(crate) use self::queue::UpdateQueues;
pub use self::stream::{TypedChange, TypedScan, TypedWatch};
pub use self::transaction::Transaction;
use crate::call::unexpected;
use crate::merge::{Merge, UpdateId};
use crate::{BatchSet, Client, Found, GetOptions, SetOptions, Sibling};

/// A function that merges two or more siblings.
type Resolver<T> = dyn Fn(Vec<T>) -> Result<T, BoxError> + Send + Sync;

/// A handle for keys whose values have one type. It shares the connections and the namespace of its [`Client`], and is
/// cheap to create and to clone.
///
/// | Values | Handle |
/// |---|---|
/// | Strings | [`Client::strings`] |
/// | Bytes | [`Client::bytes`] |
/// | Any serde type, stored as JSON | `Client::json`, with the `json` feature |
/// | Any other format | [`Client::typed`], with your own [`Codec`] |
///
/// ```no_run
/// # async fn example(client: dynamomini::client::Client, id: u64) -> Result<(), Box<dyn std::error::Error>> {
/// let names = client.strings();
/// let key = format!("name:{id}");
/// names.set(&key, "Alice").await?;
/// assert_eq!(names.get(&key).await?.as_deref(), Some("Alice"));
/// # Ok(())
/// # }
/// ```
pub struct Typed<C: Codec> {
    client: Client,
    codec: Arc<C>,
    resolver: Option<Arc<Resolver<C::Value>>>,
    /// [`Merge::finish_update`], if the handle is mergeable.
    finish_update: Option<fn(&mut C::Value, UpdateId)>,
    /// Whether a conditional update ignores all siblings but the newest. Only `incr` at nodes of 0.5.0 needs this.
    sees_newest_only: bool,
}

impl<C: Codec> Clone for Typed<C> {
    fn clone(&self) -> Self {
        Self {
            client: self.client.clone(),
            codec: self.codec.clone(),
            resolver: self.resolver.clone(),
            finish_update: self.finish_update,
            sees_newest_only: self.sees_newest_only,
        }
    }
}

impl<C: Codec> fmt::Debug for Typed<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Typed")
            .field("codec", &std::any::type_name::<C>())
            .field("namespace", &self.client.namespace)
            .finish_non_exhaustive()
    }
}

/// Typed handles.
impl Client {
    /// Returns a handle for values that are UTF-8 strings.
    pub fn strings(&self) -> Typed<Utf8> {
        self.typed(Utf8)
    }

    /// Returns a handle for values that are arbitrary bytes.
    pub fn bytes(&self) -> Typed<Raw> {
        self.typed(Raw)
    }

    /// Returns a handle for values of a serde type. They are stored as JSON, which Redis clients can read and write too.
    #[cfg(feature = "json")]
    pub fn json<T: serde::Serialize + serde::de::DeserializeOwned + 'static>(&self) -> Typed<Json<T>> {
        self.typed(Json::default())
    }

    /// Returns a handle for values that `codec` converts.
    pub fn typed<C: Codec>(&self, codec: C) -> Typed<C> {
        Typed {
            client: self.clone(),
            codec: Arc::new(codec),
            resolver: None,
            finish_update: None,
            sees_newest_only: false,
        }
    }
}

impl<C: Codec> Typed<C> {
    /// Makes this handle merge siblings with the value's own [`Merge`] implementation.
    ///
    /// Such a handle has [sloppy reads](Client::with_sloppy_reads): without a majority of a key's owners, it reads what it
    /// can reach, which may be an old value or none. Use [`GetOptions::strict`] for a read that must fail instead.
    #[must_use]
    pub fn mergeable(self) -> Self
    where
        C::Value: Merge,
    {
        let merge_all = |siblings: Vec<C::Value>| {
            let mut siblings = siblings.into_iter();
            let mut merged = siblings.next().ok_or("there are no values to merge")?;
            for sibling in siblings {
                merged.merge(sibling);
            }
            Ok(merged)
        };
        Self { finish_update: Some(C::Value::finish_update), ..self.with_resolver(merge_all) }
    }

    /// Makes this handle merge siblings with a closure. The closure gets two or more values. Its result must not depend on
    /// their order, or on whether a value occurs twice. If it fails, so does the call, with [`TypedError::Resolve`].
    /// Like a [mergeable](Self::mergeable) handle, this one reads what it can reach if it has no majority of a key's owners.
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let records = client.json::<u32>().with_resolver(|scores| Ok(scores.into_iter().max().unwrap_or(0)));
    /// records.update("record:7", |record| *record = 420.max(*record)).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_resolver(
        mut self,
        resolver: impl Fn(Vec<C::Value>) -> Result<C::Value, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.client.has_sloppy_reads = true;
        self.resolver = Some(Arc::new(resolver));
        self
    }

    /// Returns the value of a key, or `None` if the key does not exist. The read is linearizable, unless this handle
    /// [can merge](Self::mergeable) and has no majority of the key's owners.
    ///
    /// # Errors
    /// Fails if the read fails, if the value does not decode, or if the key has siblings that this handle cannot merge.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<C::Value>, TypedError> {
        self.get_with(key, GetOptions::default()).await
    }

    /// Like [`Self::get`], with options.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn get_with(&self, key: impl AsRef<[u8]>, options: GetOptions) -> Result<Option<C::Value>, TypedError> {
        let key = owned(key);
        let found = self.client.get_with(key.clone(), options).await?;
        self.value_of(&key, &found)
    }

    /// Returns the time until a key expires, according to this machine's clock. Returns `None` if the key does not exist
    /// or does not expire.
    ///
    /// # Errors
    /// Fails if the read fails.
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>, TypedError> {
        let found = self.client.get(owned(key)).await?;
        let now_ms = self.client.inner.env.wall_ms();
        Ok(expiry(&found.siblings).map(|expires_at| Duration::from_millis(expires_at.saturating_sub(now_ms))))
    }

    /// Overwrites a key, like [`Client::set`].
    ///
    /// # Errors
    /// Fails if the value does not encode or the write fails.
    pub async fn set(&self, key: impl AsRef<[u8]>, value: &C::Borrowed) -> Result<(), TypedError> {
        self.set_with(key, value, SetOptions::default()).await
    }

    /// Like [`Self::set`], with options such as a TTL.
    ///
    /// # Errors
    /// As [`Self::set`].
    pub async fn set_with(
        &self,
        key: impl AsRef<[u8]>,
        value: &C::Borrowed,
        options: SetOptions,
    ) -> Result<(), TypedError> {
        let key = owned(key);
        let value = self.encode(&key, value)?;
        self.client.set_with(key, value, options).await?;
        Ok(())
    }

    /// Removes a key. Succeeds even if the key does not exist.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn remove(&self, key: impl AsRef<[u8]>) -> Result<(), TypedError> {
        self.client.remove(owned(key)).await?;
        Ok(())
    }

    /// Reads several keys in as few requests as possible. Returns one result per key, in order.
    pub async fn multi_get<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Vec<Result<Option<C::Value>, TypedError>> {
        self.multi_get_with(keys, GetOptions::default()).await
    }

    /// Like [`Self::multi_get`], with options.
    pub async fn multi_get_with<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        options: GetOptions,
    ) -> Vec<Result<Option<C::Value>, TypedError>> {
        let keys: Vec<Bytes> = keys.into_iter().map(owned).collect();
        let results = self.client.multi_get(&keys, options).await;
        keys.iter().zip(results).map(|(key, found)| self.value_of(key, &found?)).collect()
    }

    /// Overwrites several keys in as few requests as possible. Returns one result per item, in order; items succeed or
    /// fail independently.
    pub async fn multi_set<K: AsRef<[u8]>, V: Borrow<C::Borrowed>>(
        &self,
        items: impl IntoIterator<Item = (K, V)>,
    ) -> Vec<Result<(), TypedError>> {
        self.multi_set_with(items, SetOptions::default()).await
    }

    /// Like [`Self::multi_set`], with options.
    pub async fn multi_set_with<K: AsRef<[u8]>, V: Borrow<C::Borrowed>>(
        &self,
        items: impl IntoIterator<Item = (K, V)>,
        options: SetOptions,
    ) -> Vec<Result<(), TypedError>> {
        let mut sets = Vec::new();
        let mut results = Vec::new();
        for (key, value) in items {
            let key = owned(key);
            let encoded = self.encode(&key, value.borrow());
            results.push(encoded.map(|value| sets.push(BatchSet::new(key, value))));
        }

        // Each item that was encoded gets the outcome of its write.
        let mut outcomes = self.client.multi_set_with(sets, options).await.into_iter();
        for result in results.iter_mut().filter(|result| result.is_ok()) {
            *result = outcomes.next().unwrap_or_else(|| Err(unexpected())).map(drop).map_err(TypedError::from);
        }
        results
    }

    /// Removes several keys in as few requests as possible. Returns one result per key, in order.
    pub async fn multi_remove<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Vec<Result<(), TypedError>> {
        let removals: Vec<BatchSet> = keys.into_iter().map(owned).map(BatchSet::remove).collect();
        let outcomes = self.client.multi_set(removals).await;
        outcomes.into_iter().map(|outcome| outcome.map(drop).map_err(TypedError::from)).collect()
    }

    fn encode(&self, key: &Bytes, value: &C::Borrowed) -> Result<Bytes, TypedError> {
        self.codec.encode(value).map(Bytes::from).map_err(|cause| TypedError::Encode { key: key.clone(), cause })
    }

    fn decode(&self, key: &Bytes, sibling: &Sibling) -> Result<C::Value, TypedError> {
        self.codec.decode(&sibling.value).map_err(|cause| TypedError::Decode { key: key.clone(), cause })
    }

    /// Decodes and merges the siblings of a read.
    fn value_of(&self, key: &Bytes, found: &Found) -> Result<Option<C::Value>, TypedError> {
        let values = found.siblings.iter().map(|sibling| self.decode(key, sibling)).collect::<Result<Vec<_>, _>>()?;
        if values.is_empty() { Ok(None) } else { self.resolve(key, values).map(Some) }
    }

    /// Merges one or more values.
    fn resolve(&self, key: &Bytes, mut values: Vec<C::Value>) -> Result<C::Value, TypedError> {
        debug_assert!(!values.is_empty(), "a missing key needs no resolver");
        match &self.resolver {
            _ if values.len() == 1 => Ok(values.swap_remove(0)),
            Some(resolver) => resolver(values).map_err(|cause| TypedError::Resolve { key: key.clone(), cause }),
            None => Err(TypedError::Siblings { key: key.clone(), count: values.len() }),
        }
    }
}

fn owned(key: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(key.as_ref())
}

/// Returns the time at which the last of the siblings expires, or `None` if there are none or one never expires.
fn expiry(siblings: &[Sibling]) -> Option<u64> {
    let latest = siblings.iter().map(|sibling| sibling.expires_at.unwrap_or(u64::MAX)).max();
    latest.filter(|expires_at| *expires_at < u64::MAX)
}
