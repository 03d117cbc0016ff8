//! Replies and errors, and their encoding in RESP2 and RESP3.

use std::borrow::Cow;
use std::fmt::{self, Write};

use bytes::Bytes;
use dynamomini_collections::CollectionError;
use dynamomini_wire::error::{ErrorCode, ServeError};

use crate::remedy::MAKE_ATOMIC;
use crate::{atomic_remedy, limits};

/// The reply to a command.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// A simple string, such as `OK`.
    Simple(&'static str),
    Integer(i64),
    /// A floating-point score. RESP2 encodes it as a bulk string.
    Double(f64),
    Bulk(Bytes),
    /// Human-readable text: a verbatim string in RESP3, and a bulk string in RESP2.
    Text(String),
    /// A null bulk string.
    Null,
    /// A null array.
    NullArray,
    Array(Vec<Reply>),
    /// A map. RESP2 encodes it as a flat array of keys and values.
    Map(Vec<(Reply, Reply)>),
    /// A list of pairs: two-element arrays in RESP3, and a flat array in RESP2.
    Pairs(Vec<(Reply, Reply)>),
    /// A map that RESP2 encodes as an array of two-element arrays.
    NestedMap(Vec<(Reply, Reply)>),
    /// An unordered set. RESP2 encodes it as an array.
    Set(Vec<Reply>),
    Error(CommandError),
    /// A reply that an owner of the key has already encoded in the client's protocol version. It is never an error.
    Encoded(Bytes),
}

/// An error reply: a machine-readable prefix such as `ERR`, a space, and a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandError {
    pub text: Cow<'static, str>,
    pub kind: ErrorKind,
}

/// The listener's knowledge of why a command failed. It is never derived from an error's text, because a script can
/// return any text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The command was not applied, and may succeed later.
    Unavailable,
    /// The command may have been applied.
    Uncertain,
    /// A transaction was discarded because of an `Unavailable` error.
    Aborted,
    /// The client lacks a grant.
    Denied,
    /// The command cannot run on several keys.
    CrossSlot,
    /// The transaction exceeds a limit of an atomic namespace, or the free memory of its sequencer.
    TooLarge,
    /// Any other error, including every error reply that an owner of the key has produced.
    Other,
}

/// The outcome of a command.
pub type CommandResult = Result<Reply, CommandError>;

impl CommandError {
    pub const SYNTAX: Self = Self::from_static("ERR syntax error");
    pub(crate) const WRONG_TYPE: Self =
        Self::from_static("WRONGTYPE Operation against a key holding the wrong kind of value");
    pub(crate) const NOT_AN_INTEGER: Self = Self::from_static("ERR value is not an integer or out of range");
    pub(crate) const OVERFLOW: Self = Self::from_static("ERR increment or decrement would overflow");
    pub(crate) const NOT_A_FLOAT: Self = Self::from_static("ERR value is not a valid float");
    /// The error that replaces an `UNCERTAIN` error if the transaction or script only reads, and therefore cannot have
    /// changed anything.
    pub const READ_UNAVAILABLE: Self =
        Self { text: Cow::Borrowed("UNAVAILABLE the owners of the key did not respond"), kind: ErrorKind::Unavailable };
    /// The error for a command that would return or change only one of a key's concurrent values.
    pub const SIBLINGS: Self = Self::from_static(
        "CONFLICT the key has several concurrent values; read them with `dynamomini get`, and replace them with SET or DEL",
    );
    pub const NO_SUCH_KEY: Self = Self::from_static("ERR no such key");
    pub const MALFORMED_REPLY: Self = Self {
        text: Cow::Borrowed("UNCERTAIN the node that ran the command sent a malformed reply"),
        kind: ErrorKind::Uncertain,
    };
    pub const STREAM_NEEDS_ATOMIC: Self =
        Self::from_static(concat!("ERR the value is a stream, which needs an atomic namespace; ", atomic_remedy!()));
    pub(crate) const OUT_OF_RANGE: Self = Self::from_static("ERR index out of range");

    pub const fn from_static(text: &'static str) -> Self {
        Self { text: Cow::Borrowed(text), kind: ErrorKind::Other }
    }

    /// Creates an error that is passed on unchanged, whatever its prefix is.
    pub fn verbatim(text: impl Into<String>) -> Self {
        Self { text: Cow::Owned(text.into()), kind: ErrorKind::Other }
    }

    pub fn err(text: impl std::fmt::Display) -> Self {
        Self::prefixed("ERR", text)
    }

    pub fn prefixed(prefix: &str, text: impl std::fmt::Display) -> Self {
        Self::verbatim(format!("{prefix} {text}"))
    }

    pub fn unavailable(text: impl std::fmt::Display) -> Self {
        Self { kind: ErrorKind::Unavailable, ..Self::prefixed("UNAVAILABLE", text) }
    }

    pub fn uncertain(text: impl std::fmt::Display) -> Self {
        Self { kind: ErrorKind::Uncertain, ..Self::prefixed("UNCERTAIN", text) }
    }

    pub fn denied(text: impl std::fmt::Display) -> Self {
        Self { kind: ErrorKind::Denied, ..Self::prefixed("NOPERM", text) }
    }

    /// Creates the error for something that cannot be atomic because it uses several keys. The prefix is that of Redis
    /// Cluster. It must not be `ERR`, which phpredis turns into the value `false` instead of an exception.
    pub fn cross_slot(text: impl std::fmt::Display) -> Self {
        Self { kind: ErrorKind::CrossSlot, ..Self::prefixed("CROSSSLOT", text) }
    }

    pub fn wrong_arity(command: &str) -> Self {
        Self::err(format!("wrong number of arguments for '{command}' command"))
    }

    /// Returns the error for a command whose keys hold too much data in total.
    pub fn values_too_large() -> Self {
        Self::err(format!("the values exceed {} bytes in total; request fewer keys", limits::REDIS_REPLY_MAX))
    }

    /// Converts the error of a request that changed nothing. A transient error gets the prefix `UNAVAILABLE`.
    pub fn from_read(error: &ServeError) -> Self {
        match error {
            ServeError::Forbidden(_) => Self::denied(error),
            error if error.code() == Some(ErrorCode::Loading) => Self::prefixed("LOADING", error.bare_reason()),
            error if error.code() == Some(ErrorCode::TransactionTooLarge) => {
                Self { kind: ErrorKind::TooLarge, ..Self::err(error) }
            }
            error if error.code() == Some(ErrorCode::TransactionOutOfMemory) => {
                Self { kind: ErrorKind::TooLarge, ..Self::prefixed("OOM", error) }
            }
            error if error.retry_after().is_some() => Self::prefixed("RATELIMITED", error),
            error if error.is_full() || error.is_over_quota() => Self::prefixed("OOM", error),
            error if error.is_retryable() => Self::unavailable(error),
            _ => Self::err(error),
        }
    }

    /// Converts the error of a write. The prefix is `UNCERTAIN` if the write may have been applied.
    pub fn from_write(error: &ServeError) -> Self {
        if error.may_have_applied() { Self::uncertain(error) } else { Self::from_read(error) }
    }

    /// Returns whether the command may have been applied despite this error.
    pub fn is_uncertain(&self) -> bool {
        self.kind == ErrorKind::Uncertain
    }

    /// Returns whether the command has failed for lack of a quorum or of time.
    pub fn is_transient(&self) -> bool {
        matches!(self.kind, ErrorKind::Unavailable | ErrorKind::Uncertain | ErrorKind::Aborted)
    }

    /// Returns the text without its prefix.
    fn reason(&self) -> &str {
        self.text.split_once(' ').map_or(&self.text, |(_, reason)| reason)
    }

    /// Turns the error for one key into the error for a multi-key command. The result is `UNCERTAIN` if the command has
    /// changed another key or may have done so.
    pub fn uncertain_if(self, changed_other_keys: bool) -> Self {
        if !changed_other_keys || self.is_uncertain() {
            return self;
        }
        Self::uncertain(format!("the command may have been applied to some of its keys: {}", self.reason()))
    }

    /// Returns the `TRYAGAIN` form of an `UNAVAILABLE` error. Both mean that the command was not applied, but client
    /// libraries react to `TRYAGAIN` by resending the whole pipeline.
    pub fn as_try_again(&self) -> Option<Self> {
        (self.kind == ErrorKind::Unavailable).then(|| Self::prefixed("TRYAGAIN", self.reason()))
    }
}

impl From<CollectionError> for CommandError {
    fn from(error: CollectionError) -> Self {
        match error {
            CollectionError::Members(_) | CollectionError::Bytes(_) => {
                Self::err(format!("{error}; to store larger collections, {MAKE_ATOMIC}"))
            }
            _ => Self::err(error),
        }
    }
}

impl From<CommandResult> for Reply {
    fn from(result: CommandResult) -> Self {
        result.unwrap_or_else(Self::Error)
    }
}

impl Reply {
    pub const OK: Self = Self::Simple("OK");

    /// Converts a RESP-encoded reply from the interpreter. An error reply becomes `Err`, and any other reply stays
    /// encoded.
    pub fn from_encoded(encoded: Bytes) -> CommandResult {
        match encoded.strip_suffix(b"\r\n") {
            Some([b'-', text @ ..]) => Err(CommandError::verbatim(String::from_utf8_lossy(text))),
            Some([_, ..]) => Ok(Self::Encoded(encoded)),
            _ => Err(CommandError::MALFORMED_REPLY),
        }
    }

    /// Returns whether this is a `Reply::Encoded` that holds the RESP2 or RESP3 encoding of `expected`.
    pub fn encodes(&self, expected: &Self) -> bool {
        let Self::Encoded(encoded) = self else { return false };
        [false, true].into_iter().any(|resp3| *encoded == expected.encode(resp3))
    }

    /// Creates a bulk string from text.
    pub fn bulk_str(text: &str) -> Self {
        Self::Bulk(Bytes::copy_from_slice(text.as_bytes()))
    }

    /// Creates an integer from a count.
    pub fn count(count: usize) -> Self {
        Self::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// Creates the integer 1 or 0.
    pub fn boolean(value: bool) -> Self {
        Self::Integer(i64::from(value))
    }

    /// Creates a bulk string, or null for `None`.
    pub fn bulk_or_null(bytes: Option<Bytes>) -> Self {
        bytes.map_or(Self::Null, Self::Bulk)
    }

    /// Creates an array of bulk strings.
    pub fn bulk_array(bytes: impl IntoIterator<Item = Bytes>) -> Self {
        Self::Array(bytes.into_iter().map(Self::Bulk).collect())
    }

    /// Returns the approximate encoded size in bytes.
    pub fn size(&self) -> usize {
        const HEADER_SIZE: usize = 16;
        let total = |items: &[Self]| items.iter().map(Self::size).sum::<usize>();
        let payload = match self {
            Self::Bulk(bytes) | Self::Encoded(bytes) => bytes.len(),
            Self::Text(text) => text.len(),
            Self::Array(items) | Self::Set(items) => total(items),
            Self::Map(pairs) | Self::Pairs(pairs) | Self::NestedMap(pairs) => {
                pairs.iter().map(|(one, other)| one.size() + other.size()).sum()
            }
            _ => 0,
        };
        HEADER_SIZE + payload
    }

    /// Returns the reply with its size, or an error reply if it exceeds the size limit.
    pub fn enforce_size_limit(self) -> (Self, usize) {
        match self.size() {
            size if size > limits::REDIS_REPLY_MAX => {
                let limit = limits::REDIS_REPLY_MAX;
                let text =
                    format!("the reply would be {size} bytes, which exceeds the limit of {limit}; request less data");
                (Self::Error(CommandError::err(text)), 0)
            }
            size => (self, size),
        }
    }

    /// Returns the reply in RESP3 or RESP2.
    pub(crate) fn encode(&self, resp3: bool) -> Bytes {
        let mut encoded = Vec::with_capacity(self.size());
        self.write(&mut encoded, resp3);
        encoded.into()
    }

    /// Appends the reply to `out` in RESP3 or RESP2.
    pub fn write(&self, out: &mut Vec<u8>, resp3: bool) {
        match self {
            Self::Simple(text) => write_line(out, b'+', text.as_bytes()),
            Self::Integer(number) => write_header(out, b':', *number),
            Self::Double(score) if resp3 => write_line(out, b',', format_score(*score).as_bytes()),
            Self::Double(score) => write_bulk(out, format_score(*score).as_bytes()),
            Self::Bulk(bytes) => write_bulk(out, bytes),
            Self::Text(text) if resp3 => {
                write_header(out, b'=', i64::try_from(text.len() + 4).unwrap_or(i64::MAX));
                out.extend_from_slice(b"txt:");
                out.extend_from_slice(text.as_bytes());
                out.extend_from_slice(b"\r\n");
            }
            Self::Text(text) => write_bulk(out, text.as_bytes()),
            Self::Null | Self::NullArray if resp3 => out.extend_from_slice(b"_\r\n"),
            Self::Null => out.extend_from_slice(b"$-1\r\n"),
            Self::NullArray => out.extend_from_slice(b"*-1\r\n"),
            Self::Array(items) => write_aggregate(out, b'*', items, resp3),
            Self::Set(items) => write_aggregate(out, if resp3 { b'~' } else { b'*' }, items, resp3),
            Self::Map(pairs) => {
                let count = if resp3 { pairs.len() } else { 2 * pairs.len() };
                write_header(out, if resp3 { b'%' } else { b'*' }, i64::try_from(count).unwrap_or(i64::MAX));
                for (key, value) in pairs {
                    key.write(out, resp3);
                    value.write(out, resp3);
                }
            }
            Self::Pairs(pairs) => {
                let count = if resp3 { pairs.len() } else { 2 * pairs.len() };
                write_header(out, b'*', i64::try_from(count).unwrap_or(i64::MAX));
                for (key, value) in pairs {
                    if resp3 {
                        write_header(out, b'*', 2);
                    }
                    key.write(out, resp3);
                    value.write(out, resp3);
                }
            }
            Self::NestedMap(pairs) => {
                write_header(out, if resp3 { b'%' } else { b'*' }, i64::try_from(pairs.len()).unwrap_or(i64::MAX));
                for (key, value) in pairs {
                    if !resp3 {
                        write_header(out, b'*', 2);
                    }
                    key.write(out, resp3);
                    value.write(out, resp3);
                }
            }
            Self::Encoded(bytes) => out.extend_from_slice(bytes),
            // A line break inside the message would end the reply early.
            Self::Error(error) => write_line(out, b'-', error.text.replace(['\r', '\n'], " ").as_bytes()),
        }
    }
}

fn write_line(out: &mut Vec<u8>, kind: u8, text: &[u8]) {
    out.push(kind);
    out.extend_from_slice(text);
    out.extend_from_slice(b"\r\n");
}

pub fn write_header(out: &mut Vec<u8>, kind: u8, number: i64) {
    out.push(kind);
    // Writing to a `Vec` cannot fail.
    _ = write!(TextWriter(out), "{number}\r\n");
}

/// Appends formatted text to a buffer.
struct TextWriter<'a>(&'a mut Vec<u8>);

impl Write for TextWriter<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.extend_from_slice(text.as_bytes());
        Ok(())
    }
}

fn write_bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    write_header(out, b'$', i64::try_from(bytes.len()).unwrap_or(i64::MAX));
    // Without this, the line break would double the buffer of a large value.
    out.reserve(bytes.len() + 2);
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

fn write_aggregate(out: &mut Vec<u8>, kind: u8, items: &[Reply], resp3: bool) {
    write_header(out, kind, i64::try_from(items.len()).unwrap_or(i64::MAX));
    items.iter().for_each(|item| item.write(out, resp3));
}

/// Formats a score like C's `%.17g`: with 17 significant digits, which identify any `f64`, and no trailing zeros.
pub(crate) fn format_score(score: f64) -> String {
    format_significant(score, 17)
}

/// Formats a number like C's `%g`, with between 1 and 17 significant digits.
pub(crate) fn format_significant(number: f64, digits: usize) -> String {
    if !number.is_finite() {
        return number.to_string().to_lowercase();
    }

    // Adding zero turns -0.0 into 0.0.
    let (number, decimals) = (number + 0.0, digits.saturating_sub(1));
    let text = format!("{number:.decimals$e}");
    let (mantissa, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let exponent: isize = exponent.parse().unwrap_or(0);
    let trim_zeros = |text: &str| text.trim_end_matches('0').trim_end_matches('.').to_owned();

    match decimals.checked_add_signed(-exponent).filter(|_| exponent >= -4) {
        None => format!("{}e{}{:02}", trim_zeros(mantissa), if exponent < 0 { '-' } else { '+' }, exponent.abs()),
        Some(0) => format!("{number:.0}"),
        Some(places) => trim_zeros(&format!("{number:.places$}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(reply: &Reply, resp3: bool) -> String {
        let mut out = Vec::new();
        reply.write(&mut out, resp3);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn encodes_resp2_and_resp3() {
        let map = Reply::Map(vec![(Reply::bulk_str("a"), Reply::Double(1.5))]);
        assert_eq!(encoded(&map, false), "*2\r\n$1\r\na\r\n$3\r\n1.5\r\n");
        assert_eq!(encoded(&map, true), "%1\r\n$1\r\na\r\n,1.5\r\n");
        assert_eq!(encoded(&Reply::Array(vec![Reply::Null, Reply::NullArray]), false), "*2\r\n$-1\r\n*-1\r\n");
        assert_eq!(encoded(&Reply::Array(vec![Reply::Null, Reply::NullArray]), true), "*2\r\n_\r\n_\r\n");
        assert_eq!(encoded(&Reply::Error(CommandError::err("a\nb")), true), "-ERR a b\r\n");
        assert_eq!(encoded(&Reply::Text("a".to_owned()), true), "=5\r\ntxt:a\r\n");
    }

    #[test]
    fn scores_match_redis_formatting() {
        for (score, expected) in [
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
            assert_eq!(format_score(score), expected);
        }
    }
}
