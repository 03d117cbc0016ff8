//! Reads commands out of the bytes of a connection: arrays of strings with their lengths, and lines as a person types
//! them.
//!
//! A reader of our own, since it faces strangers: it keeps what it has read of a command that comes in pieces, nests
//! nothing, believes no length before it is within its limits, and says what is wrong in Redis's words.

use bytes::{Buf, Bytes, BytesMut};

use crate::common::limits;

/// The words of a command, its name first. Never empty.
pub(super) type Words = Vec<Bytes>;

/// Input that is not a Redis command. The connection must be closed without parsing the rest of its input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum ParseError {
    #[error("Protocol error: {0}")]
    Malformed(String),
    /// A web page can make a browser send an HTTP request to a loopback port, and the lines of the request would
    /// otherwise run as inline commands.
    #[error("Protocol error: this port serves Redis clients, not HTTP")]
    Http,
}

fn malformed<T>(what: impl Into<String>) -> Result<T, ParseError> {
    Err(ParseError::Malformed(what.into()))
}

/// Longest line that has a length in it.
const LENGTH_LINE_MAX: usize = 64 * 1024;

/// Reads one command after the other.
#[derive(Debug, Default)]
pub(super) struct Parser {
    words: Words,
    /// Words that are still to come.
    missing: usize,
    /// The length of the next one, once it is known.
    length: Option<usize>,
    /// Bytes of the words that are there.
    bytes: usize,
}

impl Parser {
    /// The next command, if it is there as a whole; its words are slices of `from`. `known` is whether the client has
    /// said who it is: others may not send much.
    pub(super) fn next(&mut self, from: &mut BytesMut, known: bool) -> Result<Option<Words>, ParseError> {
        while self.missing == 0 {
            match from.first() {
                None => return Ok(None),
                Some(b'*') => {
                    let Some(line) = take_line(from, LENGTH_LINE_MAX, "too big mbulk count string")? else {
                        return Ok(None);
                    };

                    let most = if known { limits::REDIS_ARGS_MAX } else { limits::REDIS_UNAUTHENTICATED_ARGS_MAX };
                    self.missing = match number(&line[1..]) {
                        Some(count) if count <= 0 => 0,
                        Some(count) => match usize::try_from(count) {
                            Ok(count) if count <= most => count,
                            _ if !known => return malformed("unauthenticated multibulk length"),
                            _ => return malformed("invalid multibulk length"),
                        },
                        None => return malformed("invalid multibulk length"),
                    };

                    self.words = Vec::with_capacity(self.missing.min(64));
                    self.bytes = 0;
                }
                Some(_) => match take_line(from, limits::REDIS_INLINE_MAX, "too big inline request")? {
                    None => return Ok(None),
                    Some(line) if is_http(&line) => return Err(ParseError::Http),
                    Some(line) => match split(&line) {
                        None => return malformed("unbalanced quotes in request"),
                        Some(words) if words.is_empty() => {}
                        Some(words) => return Ok(Some(words)),
                    },
                },
            }
        }

        self.rest(from, known)
    }

    /// The words that are missing of a command, if they are there.
    fn rest(&mut self, from: &mut BytesMut, known: bool) -> Result<Option<Words>, ParseError> {
        while self.missing > 0 {
            let length = match self.length {
                Some(length) => length,
                None => {
                    let Some(first) = from.first() else { return Ok(None) };
                    if *first != b'$' {
                        return malformed(format!("expected '$', got '{}'", char::from(*first)));
                    }
                    let Some(line) = take_line(from, LENGTH_LINE_MAX, "too big bulk count string")? else {
                        return Ok(None);
                    };
                    let length = self.length_of(&line[1..], known)?;
                    self.length = Some(length);
                    length
                }
            };

            if from.len() < length + 2 {
                // What comes of a large one is read into its place.
                from.reserve(length + 2 - from.len());
                return Ok(None);
            }

            self.words.push(from.split_to(length).freeze());
            from.advance(2);
            self.length = None;
            self.missing -= 1;
        }
        Ok(Some(std::mem::take(&mut self.words)))
    }

    fn length_of(&mut self, digits: &[u8], known: bool) -> Result<usize, ParseError> {
        let length = number(digits).and_then(|length| usize::try_from(length).ok());
        let Some(length) = length.filter(|length| *length <= limits::VALUE_MAX) else {
            return malformed("invalid bulk length");
        };
        if !known && length > limits::REDIS_UNAUTHENTICATED_ARG_MAX {
            return malformed("unauthenticated bulk length");
        }

        self.bytes += length;
        if self.bytes > limits::REDIS_COMMAND_MAX {
            return malformed(format!("a command of over {} bytes: send several", limits::REDIS_COMMAND_MAX));
        }
        Ok(length)
    }

    /// Whether a command has begun and not come to its end.
    pub(super) fn is_within(&self) -> bool {
        self.missing > 0
    }

    /// Bytes that the words take of a command that has not come to its end.
    pub(super) fn held(&self) -> usize {
        if self.missing > 0 { self.bytes } else { 0 }
    }
}

/// Returns whether an inline command is the request line or the `Host` header of an HTTP request.
///
/// Redis looks for `POST` and `Host:` only. Matching the whole request line also stops requests without a `Host` header,
/// headers that precede it, and methods that are commands too, such as `COPY`.
fn is_http(line: &[u8]) -> bool {
    let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
    let Some(first) = fields.next() else { return false };
    let is_host_header = first.get(..5).is_some_and(|name| name.eq_ignore_ascii_case(b"host:"));
    if is_host_header || first.eq_ignore_ascii_case(b"post") {
        return true;
    }

    let (Some(target), Some(version), None) = (fields.next(), fields.next(), fields.next()) else { return false };
    let is_target = target == b"*" || target.starts_with(b"/") || target.windows(3).any(|bytes| bytes == b"://");
    (is_target || first == b"CONNECT")
        && matches!(version.strip_prefix(b"HTTP/"), Some([b'0'..=b'9', b'.', b'0'..=b'9']))
}

/// Takes a line without its end; `None` while it has none.
fn take_line(from: &mut BytesMut, most: usize, too_long: &str) -> Result<Option<Bytes>, ParseError> {
    let Some(end) = from.iter().take(most + 2).position(|byte| *byte == b'\n') else {
        return if from.len() > most { malformed(too_long) } else { Ok(None) };
    };

    let mut line = from.split_to(end + 1).freeze();
    line.truncate(end);
    if line.ends_with(b"\r") {
        line.truncate(end - 1);
    }
    Ok(Some(line))
}

/// A whole number in decimal digits and nothing else.
pub(super) fn number(digits: &[u8]) -> Option<i64> {
    let (negative, rest) = match digits {
        [b'-', rest @ ..] => (true, rest),
        rest => (false, rest),
    };

    let well_formed = match rest {
        [b'0'] => !negative,
        [b'1'..=b'9', more @ ..] => more.len() < 19 && more.iter().all(u8::is_ascii_digit),
        _ => false,
    };
    if !well_formed {
        return None;
    }

    // Below zero there is one more than above.
    let below = rest.iter().try_fold(0_i64, |sum, digit| sum.checked_mul(10)?.checked_sub(i64::from(digit - b'0')))?;
    if negative { Some(below) } else { below.checked_neg() }
}

/// The words of a line, with quotes as in a shell: `"..."` with escapes, `'...'` without. `None` when quotes are not
/// closed, or a word goes on behind them.
fn split(line: &[u8]) -> Option<Words> {
    let mut words = Vec::new();
    let mut rest = line;
    loop {
        rest = rest.trim_ascii_start();
        let Some(first) = rest.first() else { return Some(words) };

        let mut word = Vec::new();
        if matches!(first, b'"' | b'\'') {
            rest = quoted(*first, &rest[1..], &mut word)?;
            if rest.first().is_some_and(|next| !next.is_ascii_whitespace()) {
                return None;
            }
        } else {
            let end = rest.iter().position(|byte| byte.is_ascii_whitespace() || *byte == 0).unwrap_or(rest.len());
            word.extend_from_slice(&rest[..end]);
            rest = &rest[end + usize::from(rest.get(end) == Some(&0))..];
        }
        words.push(word.into());
    }
}

/// Reads up to the closing quote; returns what follows it.
fn quoted<'a>(quote: u8, mut rest: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let hex = |digit: u8| char::from(digit).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    loop {
        let (byte, after) = rest.split_first()?;
        rest = after;
        match (*byte, rest) {
            (byte, _) if byte == quote => return Some(rest),
            (b'\\', [b'\'', after @ ..]) if quote == b'\'' => {
                word.push(b'\'');
                rest = after;
            }
            (b'\\', [b'x', high, low, after @ ..]) if quote == b'"' && hex(*high).is_some() && hex(*low).is_some() => {
                word.push(hex(*high)? << 4 | hex(*low)?);
                rest = after;
            }
            (b'\\', [escaped, after @ ..]) if quote == b'"' => {
                word.push(match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'b' => 8,
                    b'a' => 7,
                    other => *other,
                });
                rest = after;
            }
            (byte, _) => word.push(byte),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn all(bytes: &[u8], known: bool) -> Result<Vec<Vec<String>>, ParseError> {
        let mut parser = Parser::default();
        let mut from = BytesMut::from(bytes);
        let mut commands = Vec::new();
        while let Some(words) = parser.next(&mut from, known)? {
            commands.push(words.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect());
        }
        Ok(commands)
    }

    fn error(bytes: &[u8], known: bool) -> String {
        all(bytes, known).unwrap_err().to_string()
    }

    #[test]
    fn commands_come_as_arrays_and_as_lines() {
        let read = all(b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n\r\n*0\r\nping\n set a \"b\\x41 \\n\" 'c d'\r\n", true).unwrap();
        assert_eq!(read, [vec!["GET", "k"], vec!["ping"], vec!["set", "a", "bA \n", "c d"]]);
    }

    #[test]
    fn what_is_wrong_is_said_as_redis_says_it() {
        assert_eq!(error(b"*3000000\r\n", true), "Protocol error: invalid multibulk length");
        assert_eq!(error(b"*x\r\n", true), "Protocol error: invalid multibulk length");
        assert_eq!(error(b"*11\r\n", false), "Protocol error: unauthenticated multibulk length");
        assert_eq!(error(b"*1\r\n:1\r\n", true), "Protocol error: expected '$', got ':'");
        assert_eq!(error(b"*1\r\n$-1\r\n", true), "Protocol error: invalid bulk length");
        assert_eq!(error(b"*1\r\n$9000000000\r\n", true), "Protocol error: invalid bulk length");
        assert_eq!(error(b"*1\r\n$20000\r\n", false), "Protocol error: unauthenticated bulk length");
        assert_eq!(error(b"get \"a\r\n", true), "Protocol error: unbalanced quotes in request");
        assert_eq!(error(&[b'a'; 70_000], true), "Protocol error: too big inline request");
    }

    #[test]
    fn numbers_are_digits_and_nothing_else() {
        for (text, is) in [("0", Some(0)), ("-7", Some(-7)), ("9223372036854775807", Some(i64::MAX))] {
            assert_eq!(number(text.as_bytes()), is);
        }
        assert_eq!(number(b"-9223372036854775808"), Some(i64::MIN));
        for text in ["", "-", "-0", "01", "+1", " 1", "1 ", "9223372036854775808", "99999999999999999999", "1.0"] {
            assert_eq!(number(text.as_bytes()), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_command_in_pieces_is_the_same_command(
            words in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..6), at in any::<prop::sample::Index>()
        ) {
            let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
            for word in &words {
                bytes.extend(format!("${}\r\n", word.len()).into_bytes());
                bytes.extend(word);
                bytes.extend(b"\r\n");
            }
            let at = at.index(bytes.len());
            let mut parser = Parser::default();
            let mut from = BytesMut::from(&bytes[..at]);
            prop_assert_eq!(parser.next(&mut from, true).unwrap(), None);
            from.extend_from_slice(&bytes[at..]);
            prop_assert_eq!(parser.next(&mut from, true).unwrap().unwrap(), words);
            prop_assert!(from.is_empty());
        }

        #[test]
        fn junk_never_panics(bytes in prop::collection::vec(prop_oneof![any::<u8>(), Just(b'*'), Just(b'$'), Just(b'\n'), Just(b'1')], 0..300)) {
            drop(all(&bytes, true));
        }
    }
}
