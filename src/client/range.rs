//! Ordered ranges.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::key_range::KeyRange;
use dynamomini_model::types::{Consistency, Invalid};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::range::RangeRequest;
use dynamomini_wire::rpc::{Reply, Request};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::call::unexpected;
use crate::choose::Strategy;
use crate::order::NodeOrder;
use crate::{Client, ClientError, Found, limits};

/// The number of keys in a page, unless the options set another.
const DEFAULT_LIMIT: u32 = 100;
/// The length of the checksum at the end of an encoded cursor.
const CHECKSUM_BYTES: usize = 4;

/// Options for reading a page of a range. Unset options default to the settings of the client or the namespace.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RangeOptions {
    /// The maximum number of keys in the page: 1 to 1,000. The default is 100.
    pub limit: u32,
    /// Whether the keys are read in descending order, from the end of the range.
    pub reverse: bool,
    /// The cursor of the previous page, or `None` for the first page.
    pub cursor: Option<Cursor>,
    /// Whether to omit values.
    pub keys_only: bool,
    /// The number of replicas that must respond for each partition. An atomic namespace always reads a majority.
    pub r: Option<Consistency>,
    /// The timeout for each request, including retries. A page needs several requests if its values are large, or if it
    /// passes over thousands of deleted keys.
    pub timeout: Option<Duration>,
}

impl Default for RangeOptions {
    fn default() -> Self {
        Self { limit: DEFAULT_LIMIT, reverse: false, cursor: None, keys_only: false, r: None, timeout: None }
    }
}

impl RangeOptions {
    /// Sets the maximum number of keys in the page.
    #[must_use]
    pub fn limit(mut self, limit: u32) -> Self {
        self.limit = limit;
        self
    }

    /// Sets whether the keys are read in descending order.
    #[must_use]
    pub fn reverse(mut self, reverse: bool) -> Self {
        self.reverse = reverse;
        self
    }

    /// Continues after an earlier page of the same range.
    #[must_use]
    pub fn cursor(mut self, cursor: impl Into<Option<Cursor>>) -> Self {
        self.cursor = cursor.into();
        self
    }

    /// Sets whether to omit values.
    #[must_use]
    pub fn keys_only(mut self, keys_only: bool) -> Self {
        self.keys_only = keys_only;
        self
    }

    /// Sets the number of replicas that must respond for each partition.
    #[must_use]
    pub fn r(mut self, r: impl Into<Option<Consistency>>) -> Self {
        self.r = r.into();
        self
    }

    /// Sets the timeout for each request, including retries.
    #[must_use]
    pub fn timeout(mut self, timeout: impl Into<Option<Duration>>) -> Self {
        self.timeout = timeout.into();
        self
    }
}

/// A page of a range.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Page<T> {
    /// The keys in the requested order, with their values.
    pub items: Vec<(Bytes, T)>,
    /// The cursor for the next page, or `None` at the end of the range. The next page can be empty.
    pub next: Option<Cursor>,
}

/// The position after a page of a range. It never expires, and works in any process.
///
/// Its text (`Display` and `FromStr`, or serde) needs no escaping in a URL, and is safe to hand to a browser. It holds only
/// the last key of the page and the direction. A forged cursor cannot reach any key outside the range with which it is used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor {
    last_key: Bytes,
    reverse: bool,
}

impl Cursor {
    /// Returns the part of a range that follows this cursor.
    fn rest_of(&self, keys: KeyRange, reverse: bool) -> Result<KeyRange, ServeError> {
        if self.reverse != reverse || !keys.contains(&self.last_key) {
            return Err(ServeError::Invalid("the cursor belongs to another range or direction".to_owned()));
        }
        Ok(keys.beyond(&self.last_key, reverse))
    }
}

/// Returns the checksum that detects a truncated or mistyped cursor.
fn checksum(contents: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let [a, b, c, d, ..] = ClusterHash::key_fingerprint(0, contents)[0].to_le_bytes();
    [a, b, c, d]
}

/// Applications store cursors, so a new format needs a new value of the first byte.
impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = vec![u8::from(self.reverse)];
        bytes.extend_from_slice(&self.last_key);
        bytes.extend(checksum(&bytes));
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Cursor {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let decode = || {
            if text.len() > limits::CURSOR_MAX {
                return None;
            }
            let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
            let (contents, expected) = bytes.split_last_chunk()?;
            let (&direction, last_key) = contents.split_first()?;
            let is_valid = checksum(contents) == *expected && direction <= 1;
            is_valid.then(|| Self { last_key: Bytes::copy_from_slice(last_key), reverse: direction == 1 })
        };
        decode().ok_or_else(|| {
            Invalid::new("cursor", text.chars().take(64).collect::<String>(), "expected the complete cursor of a page")
        })
    }
}

impl Serialize for Cursor {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Cursor {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// Ordered ranges.
impl Client {
    /// Reads a page of the keys in a range, in order. [`Typed::range`](crate::Typed::range) also decodes the values.
    ///
    /// The page shows every write that a `get` would have seen when the call began. It is not a snapshot, so it may show
    /// only some of the writes that happen meanwhile. It has as many keys as the limit allows, unless the range ends or the
    /// values add up to 16 MiB.
    ///
    /// If all keys of the range have the same hash tag, as those with the prefix `order:{ann}:` do, and the namespace has
    /// key groups, only the owners of that group are asked. Other ranges need a quorum of every partition.
    ///
    /// # Errors
    /// As [`Client::get`]. Also fails if the limit is not 1 to 1,000, or if the cursor belongs to another range.
    pub async fn range(&self, keys: KeyRange, options: RangeOptions) -> Result<Page<Found>, ClientError> {
        let RangeOptions { limit, reverse, cursor, keys_only, r, timeout } = options;
        let mut request =
            RangeRequest { namespace: self.namespace.clone(), keys, reverse, limit, r: r.or(self.inner.r), keys_only };
        if let Some(cursor) = cursor {
            request.keys = cursor.rest_of(request.keys, reverse)?;
        }
        request.check()?;

        let mut items: Vec<(Bytes, Found)> = Vec::new();
        let mut bytes = 0;
        while !request.keys.is_empty() {
            if request.limit == 0 || bytes >= limits::BATCH_BYTES_MAX {
                // A node may have stopped at a deleted key, whose name the cursor must not reveal.
                let next = items.last().map(|(key, _)| Cursor { last_key: Bytes::copy_from_slice(key), reverse });
                return Ok(Page { items, next });
            }

            let order = self.order_for_range(request.keys.common_prefix());
            let reply = self.call(self.deadline(timeout)).send(order, Request::Range(request.clone())).await?;
            let Reply::Range(reply) = reply else { return Err(unexpected()) };
            for (key, found) in reply.items {
                bytes += key.len() + found.siblings.iter().map(|sibling| sibling.value.len()).sum::<usize>();
                request.limit = request.limit.checked_sub(1).ok_or_else(unexpected)?;
                items.push((key.0, found.into()));
            }
            match reply.resume {
                Some(last) if request.keys.contains(&last) => request.keys = request.keys.beyond(&last, reverse),
                Some(_) => return Err(unexpected()),
                None => break,
            }
        }
        Ok(Page { items, next: None })
    }

    /// Prefers the owners of the keys with a prefix, if they all have the same ones.
    fn order_for_range(&self, prefix: &[u8]) -> NodeOrder<'_> {
        let has_same_owners = self.routes().table().is_some_and(|table| {
            table.view.is_atomic(&self.namespace) || table.view.group(&self.namespace, prefix).is_some()
        });
        if has_same_owners { self.order(prefix, Strategy::Cheapest) } else { self.any_node() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn cursor(key: &[u8], reverse: bool) -> Cursor {
        Cursor { last_key: Bytes::copy_from_slice(key), reverse }
    }

    #[test]
    fn cursor_must_match_its_range() {
        let orders = || KeyRange::prefix("order:{ann}:");
        let rest = cursor(b"order:{ann}:7", true).rest_of(orders(), true).unwrap();
        assert_eq!(rest, KeyRange::between("order:{ann}:", "order:{ann}:7"));
        assert!(cursor(b"order:{ann}:7", true).rest_of(orders(), false).is_err());
        assert!(cursor(b"order:{bob}:7", true).rest_of(orders(), true).is_err());
    }

    #[test]
    fn longest_cursor_parses() {
        let longest = cursor(&vec![0xff; limits::KEY_MAX], true);
        assert_eq!(longest.to_string().parse(), Ok(longest));
    }

    proptest! {
        #[test]
        fn only_the_whole_text_parses(key in prop::collection::vec(any::<u8>(), 1..40), reverse: bool) {
            let cursor = cursor(&key, reverse);
            let text = cursor.to_string();
            prop_assert!(text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)));
            prop_assert_eq!(text.parse(), Ok(cursor));
            for length in 0..text.len() {
                prop_assert!(text[..length].parse::<Cursor>().is_err());
            }
        }
    }
}
