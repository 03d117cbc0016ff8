//! What a command answers, and how that is written in both versions of the protocol.

use std::borrow::Cow;
use std::io::Write;

use bytes::Bytes;

use crate::common::limits;
use crate::model::collection::CollectionError;
use crate::wire::rpc::ServeError;

/// What a command answers.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Reply {
    /// A short word of the server's own, such as `OK`.
    Simple(&'static str),
    /// A whole number.
    Integer(i64),
    /// A score.
    Double(f64),
    Bulk(Bytes),
    /// Text for people.
    Text(String),
    /// Nothing where bytes were asked for.
    Null,
    /// Nothing where several things were asked for.
    NullArray,
    /// Several things.
    Array(Vec<Reply>),
    /// Things that belong together in twos; the older version of the protocol has them one after the other.
    Map(Vec<(Reply, Reply)>),
    /// The same where only version 3 keeps them apart, each two in an array.
    Pairs(Vec<(Reply, Reply)>),
    /// Different things in no order.
    Set(Vec<Reply>),
    /// An error.
    Refusal(Refusal),
    /// A reply that an owner of the key has already encoded in the client's protocol version. It is never an error.
    Encoded(Bytes),
}

/// Why a command was not carried out: a word by which programs tell it, and text for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refusal(pub(super) Cow<'static, str>);

/// What became of a command.
pub(super) type Answer = Result<Reply, Refusal>;

impl Refusal {
    pub(super) const SYNTAX: Self = Self::of("ERR syntax error");
    pub(super) const WRONG_TYPE: Self = Self::of("WRONGTYPE Operation against a key holding the wrong kind of value");
    pub(super) const NOT_AN_INTEGER: Self = Self::of("ERR value is not an integer or out of range");
    pub(super) const NOT_A_FLOAT: Self = Self::of("ERR value is not a valid float");
    pub(super) const NO_SUCH_KEY: Self = Self::of("ERR no such key");
    pub(super) const OUT_OF_RANGE: Self = Self::of("ERR index out of range");

    pub(super) const fn of(text: &'static str) -> Self {
        Self(Cow::Borrowed(text))
    }

    pub(super) fn err(text: impl std::fmt::Display) -> Self {
        Self(Cow::Owned(format!("ERR {text}")))
    }

    /// Converts the error of a request that changed nothing. A transient error gets the prefix `UNAVAILABLE`.
    pub(super) fn from_read(error: &ServeError) -> Self {
        let prefix = match error {
            ServeError::Forbidden(_) => "NOPERM",
            error if error.is_retryable() => "UNAVAILABLE",
            _ => "ERR",
        };
        Self(Cow::Owned(format!("{prefix} {error}")))
    }

    /// Converts the error of a write. The prefix is `UNCERTAIN` if the write may have been applied.
    pub(super) fn from_write(error: &ServeError) -> Self {
        if may_have_happened(error) { Self(Cow::Owned(format!("UNCERTAIN {error}"))) } else { Self::from_read(error) }
    }

    /// Returns whether the command may have been applied despite this error.
    pub(super) fn is_uncertain(&self) -> bool {
        self.0.starts_with("UNCERTAIN ")
    }

    /// Turns the error for one key into the error for a multi-key command, which is `UNCERTAIN` if the command has
    /// changed another key or may have done so.
    pub(super) fn uncertain_if(self, changed_other_keys: bool) -> Self {
        if !changed_other_keys || self.is_uncertain() {
            return self;
        }
        let reason = self.0.split_once(' ').map_or(&*self.0, |(_, reason)| reason);
        Self(Cow::Owned(format!("UNCERTAIN the command may have been applied to some of its keys: {reason}")))
    }

    /// Returns the `TRYAGAIN` form of an `UNAVAILABLE` error. Both mean that the command was not applied, but client
    /// libraries react to `TRYAGAIN` by resending the whole pipeline.
    pub(super) fn as_try_again(&self) -> Option<Self> {
        self.0.strip_prefix("UNAVAILABLE ").map(|reason| Self(Cow::Owned(format!("TRYAGAIN {reason}"))))
    }
}

/// Returns whether a write may have been applied despite this error.
pub(super) fn may_have_happened(error: &ServeError) -> bool {
    match error {
        ServeError::Quorum(quorum) => quorum.may_appear,
        ServeError::Deadline(_) | ServeError::Uncertain(_) | ServeError::Internal(_) => true,
        _ => false,
    }
}

impl From<CollectionError> for Refusal {
    fn from(error: CollectionError) -> Self {
        Self::err(error)
    }
}

impl From<Answer> for Reply {
    fn from(answer: Answer) -> Self {
        answer.unwrap_or_else(Self::Refusal)
    }
}

impl Reply {
    pub(super) const OK: Self = Self::Simple("OK");

    /// Wraps the reply of the interpreter, and extracts the error if the reply is one.
    pub(super) fn from_encoded(encoded: Bytes) -> Answer {
        match encoded.strip_suffix(b"\r\n") {
            Some([b'-', text @ ..]) => Err(Refusal(String::from_utf8_lossy(text).into_owned().into())),
            Some([_, ..]) => Ok(Self::Encoded(encoded)),
            _ => Err(Refusal::of("UNCERTAIN the node that ran the command sent a malformed reply")),
        }
    }

    /// Returns whether this reply is `expected` in the encoding of either protocol version.
    pub(super) fn encodes(&self, expected: &Self) -> bool {
        let Self::Encoded(encoded) = self else { return false };
        [false, true].into_iter().any(|resp3| {
            let mut bytes = Vec::new();
            expected.write(&mut bytes, resp3);
            *encoded == bytes
        })
    }

    /// Text that the protocol carries as bytes.
    pub(super) fn word(text: &str) -> Self {
        Self::Bulk(Bytes::copy_from_slice(text.as_bytes()))
    }

    /// How many there are of something.
    pub(super) fn count(count: usize) -> Self {
        Self::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// Yes or no, as a number.
    pub(super) fn yes(yes: bool) -> Self {
        Self::Integer(i64::from(yes))
    }

    /// Bytes, or nothing.
    pub(super) fn maybe(bytes: Option<Bytes>) -> Self {
        bytes.map_or(Self::Null, Self::Bulk)
    }

    /// Several times bytes.
    pub(super) fn all(bytes: impl IntoIterator<Item = Bytes>) -> Self {
        Self::Array(bytes.into_iter().map(Self::Bulk).collect())
    }

    /// Bytes that it takes, roughly.
    fn size(&self) -> usize {
        const HEAD: usize = 16;
        let all = |items: &[Self]| items.iter().map(Self::size).sum::<usize>();
        let within = match self {
            Self::Bulk(bytes) | Self::Encoded(bytes) => bytes.len(),
            Self::Text(text) => text.len(),
            Self::Array(items) | Self::Set(items) => all(items),
            Self::Map(pairs) | Self::Pairs(pairs) => pairs.iter().map(|(one, other)| one.size() + other.size()).sum(),
            _ => 0,
        };
        HEAD + within
    }

    /// The same with its size, or a refusal when it is too large.
    pub(super) fn within_bounds(self) -> (Self, usize) {
        match self.size() {
            size if size > limits::REDIS_REPLY_MAX => {
                let most = limits::REDIS_REPLY_MAX;
                let text = format!("the answer would have {size} bytes, the limit is {most}: ask for less");
                (Self::Refusal(Refusal::err(text)), 0)
            }
            size => (self, size),
        }
    }

    /// Writes it, in version 3 of the protocol or 2.
    pub(super) fn write(&self, to: &mut Vec<u8>, resp3: bool) {
        match self {
            Self::Simple(word) => line(to, b'+', word.as_bytes()),
            Self::Integer(number) => length(to, b':', *number),
            Self::Double(score) if resp3 => line(to, b',', show_score(*score).as_bytes()),
            Self::Double(score) => bulk(to, show_score(*score).as_bytes()),
            Self::Bulk(bytes) => bulk(to, bytes),
            Self::Text(text) if resp3 => {
                length(to, b'=', i64::try_from(text.len() + 4).unwrap_or(i64::MAX));
                to.extend_from_slice(b"txt:");
                to.extend_from_slice(text.as_bytes());
                to.extend_from_slice(b"\r\n");
            }
            Self::Text(text) => bulk(to, text.as_bytes()),
            Self::Null | Self::NullArray if resp3 => to.extend_from_slice(b"_\r\n"),
            Self::Null => to.extend_from_slice(b"$-1\r\n"),
            Self::NullArray => to.extend_from_slice(b"*-1\r\n"),
            Self::Array(items) => several(to, b'*', items, resp3),
            Self::Set(items) => several(to, if resp3 { b'~' } else { b'*' }, items, resp3),
            Self::Map(pairs) => {
                let count = if resp3 { pairs.len() } else { 2 * pairs.len() };
                length(to, if resp3 { b'%' } else { b'*' }, i64::try_from(count).unwrap_or(i64::MAX));
                for (key, value) in pairs {
                    key.write(to, resp3);
                    value.write(to, resp3);
                }
            }
            Self::Pairs(pairs) => {
                let count = if resp3 { pairs.len() } else { 2 * pairs.len() };
                length(to, b'*', i64::try_from(count).unwrap_or(i64::MAX));
                for (key, value) in pairs {
                    if resp3 {
                        length(to, b'*', 2);
                    }
                    key.write(to, resp3);
                    value.write(to, resp3);
                }
            }
            Self::Encoded(bytes) => to.extend_from_slice(bytes),
            // A line break inside the message would end the reply early.
            Self::Refusal(Refusal(text)) => line(to, b'-', text.replace(['\r', '\n'], " ").as_bytes()),
        }
    }
}

fn line(to: &mut Vec<u8>, kind: u8, text: &[u8]) {
    to.push(kind);
    to.extend_from_slice(text);
    to.extend_from_slice(b"\r\n");
}

fn length(to: &mut Vec<u8>, kind: u8, number: i64) {
    to.push(kind);
    // Nothing fails in memory.
    drop(write!(to, "{number}\r\n"));
}

fn bulk(to: &mut Vec<u8>, bytes: &[u8]) {
    length(to, b'$', i64::try_from(bytes.len()).unwrap_or(i64::MAX));
    to.extend_from_slice(bytes);
    to.extend_from_slice(b"\r\n");
}

fn several(to: &mut Vec<u8>, kind: u8, items: &[Reply], resp3: bool) {
    length(to, kind, i64::try_from(items.len()).unwrap_or(i64::MAX));
    items.iter().for_each(|item| item.write(to, resp3));
}

/// A score with the 17 digits that tell it from every other one, but for zeros at the end, as C's `%.17g` writes it.
pub(super) fn show_score(score: f64) -> String {
    const DIGITS: i32 = 17;
    if score.is_infinite() {
        return if score > 0.0 { "inf" } else { "-inf" }.to_owned();
    }

    // Zero is one score, whatever its sign.
    let score = score + 0.0;
    let text = format!("{score:.16e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let short = |text: &str| text.trim_end_matches('0').trim_end_matches('.').to_owned();

    if !(-4..DIGITS).contains(&exponent) {
        let sign = if exponent < 0 { '-' } else { '+' };
        return format!("{}e{sign}{:02}", short(digits), exponent.abs());
    }

    match usize::try_from(DIGITS - 1 - exponent).unwrap_or(0) {
        0 => format!("{score:.0}"),
        places => short(&format!("{score:.places$}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(reply: &Reply, resp3: bool) -> String {
        let mut to = Vec::new();
        reply.write(&mut to, resp3);
        String::from_utf8(to).unwrap()
    }

    #[test]
    fn each_version_has_its_own_form() {
        let map = Reply::Map(vec![(Reply::word("a"), Reply::Double(1.5))]);
        assert_eq!(written(&map, false), "*2\r\n$1\r\na\r\n$3\r\n1.5\r\n");
        assert_eq!(written(&map, true), "%1\r\n$1\r\na\r\n,1.5\r\n");
        assert_eq!(written(&Reply::Array(vec![Reply::Null, Reply::NullArray]), false), "*2\r\n$-1\r\n*-1\r\n");
        assert_eq!(written(&Reply::Array(vec![Reply::Null, Reply::NullArray]), true), "*2\r\n_\r\n_\r\n");
        assert_eq!(written(&Reply::Refusal(Refusal::err("a\nb")), true), "-ERR a b\r\n");
        assert_eq!(written(&Reply::Text("a".to_owned()), true), "=5\r\ntxt:a\r\n");
    }

    #[test]
    fn scores_have_the_digits_that_redis_gives_them() {
        for (score, shown) in [
            (3.0, "3"),
            (1.5, "1.5"),
            (0.1, "0.10000000000000001"),
            (0.0001, "0.0001"),
            (0.000_01, "1.0000000000000001e-05"),
            (1e16, "10000000000000000"),
            (-1e17, "-1e+17"),
            (f64::MAX, "1.7976931348623157e+308"),
            (-0.0, "0"),
            (f64::NEG_INFINITY, "-inf"),
        ] {
            assert_eq!(show_score(score), shown);
        }
    }
}
