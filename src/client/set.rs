//! Plain writes: a value takes the place of whatever its key holds, and a key that is removed is gone.

use std::time::Duration;

use bytes::Bytes;

use crate::client::{Client, ClientError, PutOptions, Written};
use crate::types::Consistency;

/// How to write in place of what is there. The default follows the namespace.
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
    /// Life of the value from now on. By default as the namespace says.
    pub fn ttl(mut self, ttl: impl Into<Option<Duration>>) -> Self {
        self.ttl = ttl.into();
        self
    }

    /// Replicas that must have the value before the write is acknowledged. By default as many as the namespace says,
    /// and at least as many as its reads ask.
    pub fn w(mut self, w: impl Into<Option<Consistency>>) -> Self {
        self.w = w.into();
        self
    }

    /// Whether other nodes may stand in for owners that do not answer. By default as the namespace says.
    pub fn sloppy(mut self, sloppy: impl Into<Option<bool>>) -> Self {
        self.sloppy = sloppy.into();
        self
    }

    /// Time for the operation with all its retries. By default the client's.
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

/// One write of a batch, in place of whatever its key holds. A pair of key and value is one, too.
#[derive(Debug, Clone)]
#[must_use]
pub struct BatchSet {
    pub(crate) key: Bytes,
    pub(crate) value: Option<Bytes>,
    pub(crate) ttl: Option<Duration>,
}

impl BatchSet {
    /// Writes a key.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { key: key.into(), value: Some(value.into()), ttl: None }
    }

    /// Removes a key.
    pub fn remove(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), value: None, ttl: None }
    }

    /// Life of the value from now on. By default as the options of the batch say.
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

/// Plain writes.
impl Client {
    /// Writes a key. The value takes the place of whatever there is: all that a quorum of the key's owners knows.
    ///
    /// With a quorum write, which is the default, the write is linearizable, and concurrent writes leave one value. A
    /// sloppy quorum can leave siblings: see [`Found::value`](crate::client::Found::value).
    ///
    /// # Errors
    /// [`ClientError`] says whether trying again can help and whether the write may have happened.
    pub async fn set(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Written, ClientError> {
        self.set_with(key, value, SetOptions::default()).await
    }

    /// Writes a key as [`Client::set`].
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    /// use dynamomini::client::SetOptions;
    ///
    /// // Gone after half an hour.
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

    /// Removes a key, whatever it holds; also when there is none.
    ///
    /// # Errors
    /// As [`Client::set`].
    pub async fn remove(&self, key: impl Into<Bytes>) -> Result<Written, ClientError> {
        self.write(key.into(), None, true, PutOptions::default()).await
    }

    /// Writes several keys as [`Client::set`], with as few requests as their limits allow. Each stands and fails alone,
    /// with one outcome each, in order. Of several writes of one key the last counts.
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
