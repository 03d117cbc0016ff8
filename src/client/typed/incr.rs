//! Counters and expiry changes, which an owner of the key runs like the Redis commands `INCRBY` and `PEXPIRE`.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_wire::error::{ErrorCode, ServeError};
use dynamomini_wire::modify::{CounterTtl, Modification, Modified};

use crate::call::unexpected;
use crate::typed::{BoxError, Codec, TypedError, owned};
use crate::{Client, ClientError, SetOptions, Typed};

const NOT_AN_INTEGER: &str = "value is not an integer or out of range";
const OVERFLOW: &str = "increment or decrement would overflow";

/// Counters and expiry.
impl Client {
    /// Adds `delta`, which may be negative, to the integer in a key, and returns the sum. As with the Redis command
    /// `INCRBY`, the update is atomic, a missing key counts as 0, and an existing key keeps its expiry. Redis clients can
    /// share the counter.
    ///
    /// An owner of the key computes the sum, at most once however often the request is retried. The concurrent calls of
    /// one client for one key share requests. The call needs a majority of the key's owners, and the grants `get` and `put`.
    ///
    /// # Errors
    /// Returns [`TypedError::Decode`] if the value is not a 64-bit integer, [`TypedError::Aborted`] if the sum would
    /// overflow, and [`TypedError::Contended`] if earlier calls for the key take up the timeout. Otherwise as
    /// [`Client::set`].
    pub async fn incr(&self, key: impl AsRef<[u8]>, delta: i64) -> Result<i64, TypedError> {
        self.incr_with(key, delta, SetOptions::default()).await
    }

    /// Like [`Client::incr`], with options. A TTL replaces the key's expiry, and counts from the increment.
    ///
    /// # Errors
    /// As [`Client::incr`]. Rejects `sloppy(true)`, because fallback nodes do not have the count.
    pub async fn incr_with(&self, key: impl AsRef<[u8]>, delta: i64, options: SetOptions) -> Result<i64, TypedError> {
        if options.sloppy == Some(true) {
            return Err(ClientError::Config("an increment cannot use a sloppy quorum".to_owned()).into());
        }
        let key = owned(key);
        if !self.knows_old_node() {
            let ttl = options.ttl.map_or(CounterTtl::Keep, CounterTtl::Replace);
            match self.add(&key, delta, ttl, &options).await {
                Err(TypedError::Client(error)) if is_from_old_node(&error) => {}
                result => return result,
            }
        }
        Box::pin(self.compare_and_add(key, delta, options)).await
    }

    /// Like [`Client::incr`], but a key that this call creates expires after `window`. Later increments do not extend
    /// that time, so the count starts again in each window.
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// if client.incr_in_window("logins:ann", 1, Duration::from_secs(60)).await? > 5 {
    ///     return Err("too many attempts; try again in a minute".into());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::incr`].
    pub async fn incr_in_window(&self, key: impl AsRef<[u8]>, delta: i64, window: Duration) -> Result<i64, TypedError> {
        self.add(&owned(key), delta, CounterTtl::IfNew(window), &SetOptions::default()).await
    }

    /// Makes a key expire after `ttl`, without transferring its value to this client. Returns whether the key exists. The
    /// call needs a majority of the key's owners, and the grants `get` and `put`.
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// // A session that ends half an hour after its last use. This never brings back a session that has ended.
    /// if !client.expire("session:7", Duration::from_secs(1800)).await? {
    ///     return Err("please log in again".into());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if the key has siblings, which [`Typed::update_with`] can merge and give a TTL. Returns
    /// [`TypedError::Contended`] if earlier calls for the key take up the timeout. Otherwise as [`Client::set`].
    pub async fn expire(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<bool, TypedError> {
        let key = owned(key);
        match self.modify(&key, Modification::Expire(ttl), None, None).await? {
            Some(Modified::TtlSet) => Ok(true),
            Some(Modified::Missing) => Ok(false),
            other => Err(to_error(key, other)),
        }
    }

    async fn add(&self, key: &Bytes, delta: i64, ttl: CounterTtl, options: &SetOptions) -> Result<i64, TypedError> {
        match self.modify(key, Modification::Add(delta, ttl), options.w, options.timeout).await? {
            Some(Modified::Sum(sum)) => Ok(sum),
            other => Err(to_error(key.clone(), other)),
        }
    }

    /// Checks whether this client is connected to a node of 0.5.0.
    fn knows_old_node(&self) -> bool {
        let is_old = |protocol| protocol < 6;
        self.routes()
            .table()
            .is_some_and(|table| table.targets.iter().any(|node| node.link.protocol().is_some_and(is_old)))
    }

    /// Increments with a read and a conditional write, which the nodes of 0.5.0 serve too.
    async fn compare_and_add(&self, key: Bytes, delta: i64, options: SetOptions) -> Result<i64, TypedError> {
        let counters = Typed { sees_newest_only: true, ..self.typed(Decimal) };
        let add = |count: Option<i64>| Ok(count.unwrap_or(0).checked_add(delta).ok_or(OVERFLOW)?);
        counters.compare_and_update_with(key, options, add).await
    }
}

/// Returns the error for the outcome of a modification that has not succeeded.
fn to_error(key: Bytes, outcome: Option<Modified>) -> TypedError {
    let invalid = |text| TypedError::Client(ServeError::Invalid(text).into());
    match outcome {
        None => TypedError::Contended { key },
        Some(Modified::NotAnInteger) => TypedError::Decode { key, cause: NOT_AN_INTEGER.into() },
        Some(Modified::Collection) => TypedError::Decode { key, cause: "the key holds a Redis collection".into() },
        Some(Modified::Overflow) => TypedError::Aborted { key, cause: OVERFLOW.into() },
        Some(Modified::Siblings) => invalid(format!(
            "key {:?} has concurrent values; overwrite it, or merge them with update_with, which also takes a TTL",
            String::from_utf8_lossy(&key)
        )),
        Some(Modified::Failed(text)) => invalid(text),
        Some(Modified::Sum(_) | Modified::TtlSet | Modified::Missing) => unexpected().into(),
    }
}

/// Checks whether a request has had no effect, and a node of 0.5.0 may be the reason.
fn is_from_old_node(error: &ClientError) -> bool {
    match error {
        ClientError::Rejected(error) => error.code() == Some(ErrorCode::OldRelease),
        error => matches!(error, ClientError::Refused(_)),
    }
}

/// Stores an integer in decimal. Like Redis, it accepts only the canonical form: no spaces, plus sign or leading zeros.
struct Decimal;

impl Codec for Decimal {
    type Value = i64;
    type Borrowed = i64;

    fn encode(&self, value: &i64) -> Result<Vec<u8>, BoxError> {
        Ok(value.to_string().into_bytes())
    }

    fn decode(&self, bytes: &[u8]) -> Result<i64, BoxError> {
        let parsed = std::str::from_utf8(bytes).ok().and_then(|text| text.parse::<i64>().ok());
        let canonical = parsed.filter(|number| number.to_string().as_bytes() == bytes);
        Ok(canonical.ok_or(NOT_AN_INTEGER)?)
    }
}
