//! Counters that are compatible with the Redis command `INCRBY`.

use crate::typed::{BoxError, Codec, TypedError};
use crate::{Client, SetOptions, Typed};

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
        Ok(canonical.ok_or("value is not an integer or out of range")?)
    }
}

/// Counters.
impl Client {
    /// Adds `delta`, which may be negative, to the integer in a key, and returns the sum. As with the Redis command
    /// `INCRBY`, the update is atomic, a missing key counts as 0, and an existing key keeps its expiry. Redis clients can
    /// share the counter.
    ///
    /// This is a [`compare_and_update`](Typed::compare_and_update), so it takes two requests, and the increments of
    /// one key take turns.
    ///
    /// # Errors
    /// Returns [`TypedError::Decode`] if the value is not a 64-bit integer, and [`TypedError::Aborted`] if the sum
    /// would overflow. Otherwise as `compare_and_update`.
    pub async fn incr(&self, key: impl AsRef<[u8]>, delta: i64) -> Result<i64, TypedError> {
        self.incr_with(key, delta, SetOptions::default()).await
    }

    /// Like [`Client::incr`], with options. A TTL replaces the key's expiry.
    ///
    /// # Errors
    /// As [`Client::incr`].
    pub async fn incr_with(&self, key: impl AsRef<[u8]>, delta: i64, options: SetOptions) -> Result<i64, TypedError> {
        let counters = Typed { sees_newest_only: true, ..self.typed(Decimal) };
        let add = |count: Option<i64>| {
            Ok(count.unwrap_or(0).checked_add(delta).ok_or("increment or decrement would overflow")?)
        };
        counters.compare_and_update_with(key, options, add).await
    }
}
