//! Writes that overwrite or remove a key without needing a causal context.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_model::types::Consistency;

use crate::{Client, ClientError, PutOptions, Written};

/// Options for overwriting or updating a key. Unset options default to the settings of the client or the namespace.
///
/// ```
/// # use std::time::Duration;
/// use dynamomini::client::SetOptions;
/// use dynamomini::types::Consistency;
///
/// let options = SetOptions::default().ttl(Duration::from_secs(60)).w(Consistency::All);
/// ```
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct SetOptions {
    pub(crate) ttl: Option<Duration>,
    pub(crate) w: Option<Consistency>,
    pub(crate) sloppy: Option<bool>,
    pub(crate) timeout: Option<Duration>,
}

impl SetOptions {
    /// Sets the TTL of the value, counted from the call. Defaults to the namespace's TTL.
    pub fn ttl(mut self, ttl: impl Into<Option<Duration>>) -> Self {
        self.ttl = ttl.into();
        self
    }

    /// Sets the number of replicas that must store the value before the write is acknowledged. Defaults to the client's
    /// W if that is set, and otherwise to the larger of the namespace's W and R.
    pub fn w(mut self, w: impl Into<Option<Consistency>>) -> Self {
        self.w = w.into();
        self
    }

    /// Sets whether fallback nodes may store the value for unresponsive owners. They count towards W only for an
    /// [`update`](crate::Typed::update). Defaults to the namespace's setting.
    pub fn sloppy(mut self, sloppy: impl Into<Option<bool>>) -> Self {
        self.sloppy = sloppy.into();
        self
    }

    /// Sets the timeout of the operation, including retries. Defaults to the client's timeout.
    pub fn timeout(mut self, timeout: impl Into<Option<Duration>>) -> Self {
        self.timeout = timeout.into();
        self
    }
}

impl From<SetOptions> for PutOptions {
    fn from(options: SetOptions) -> Self {
        let SetOptions { ttl, w, sloppy, timeout } = options;
        Self { ttl, w, sloppy, timeout, ..Self::default() }
    }
}

/// One overwrite or removal in a batch. A `(key, value)` pair converts into this type.
#[derive(Debug, Clone)]
#[must_use]
pub struct BatchSet {
    pub(crate) key: Bytes,
    pub(crate) value: Option<Bytes>,
    pub(crate) ttl: Option<Duration>,
}

impl BatchSet {
    /// Creates an item that overwrites a key.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { key: key.into(), value: Some(value.into()), ttl: None }
    }

    /// Creates an item that removes a key.
    pub fn remove(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), value: None, ttl: None }
    }

    /// Sets the TTL of the value, counted from the call. Defaults to the TTL in the batch's options.
    pub fn ttl(mut self, ttl: impl Into<Option<Duration>>) -> Self {
        self.ttl = ttl.into();
        self
    }
}

impl<K: Into<Bytes>, V: Into<Bytes>> From<(K, V)> for BatchSet {
    fn from((key, value): (K, V)) -> Self {
        Self::new(key, value)
    }
}

/// Overwriting and removing keys.
impl Client {
    /// Overwrites a key. The value replaces all versions that a quorum of the key's owners holds.
    ///
    /// With a quorum write, which is the default, the write is linearizable, and fails without a majority of the owners.
    /// At a weaker level, the later of two concurrent overwrites wins.
    ///
    /// # Errors
    /// The [`ClientError`] indicates whether a retry may succeed and whether the write may have been applied.
    pub async fn set(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Written, ClientError> {
        self.set_with(key, value, SetOptions::default()).await
    }

    /// Like [`Client::set`], with options.
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    /// use dynamomini::client::SetOptions;
    ///
    /// // Expires after 30 minutes.
    /// client.set_with("session:7", "alice", SetOptions::default().ttl(Duration::from_secs(1800))).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::set`].
    pub async fn set_with(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: SetOptions,
    ) -> Result<Written, ClientError> {
        self.write(key.into(), Some(value.into()), true, options.into()).await
    }

    /// Removes all versions of a key. Succeeds even if the key does not exist.
    ///
    /// # Errors
    /// As [`Client::set`].
    pub async fn remove(&self, key: impl Into<Bytes>) -> Result<Written, ClientError> {
        self.write(key.into(), None, true, PutOptions::default()).await
    }

    /// Overwrites several keys like [`Client::set`], in as few requests as the size limits allow. Returns one result
    /// per item, in order; items succeed or fail independently. If a key occurs more than once, its last item wins.
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// for outcome in client.multi_set([("fruit:1", "apple"), ("fruit:2", "pear")]).await {
    ///     outcome?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn multi_set<S: Into<BatchSet>>(
        &self,
        sets: impl IntoIterator<Item = S>,
    ) -> Vec<Result<Written, ClientError>> {
        self.multi_set_with(sets, SetOptions::default()).await
    }
}
