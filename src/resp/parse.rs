//! Parses commands from a connection's input, as RESP arrays of bulk strings or as inline commands.
//!
//! The parser is hand-written because it handles untrusted input. It is incremental, rejects nested values, checks
//! every length against a limit before allocating, and reports errors with the same text as Redis.

use bytes::{Buf, Bytes, BytesMut};
use dynamomini_commands::args::{Args, parse_integer};

use crate::limits;

/// Input that is not a Redis command. The connection must be closed without parsing the rest of its input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum ParseError {
    #[error("Protocol error: {0}")]
    Malformed(String),
    /// The input is an HTTP request. A web page can make a browser send such a request to a loopback port. Without this
    /// error, the lines of the request would run as inline commands.
    #[error("Protocol error: this port serves Redis clients, not HTTP")]
    Http,
}

fn malformed<T>(message: impl Into<String>) -> Result<T, ParseError> {
    Err(ParseError::Malformed(message.into()))
}

/// The maximum length of a line that holds an array or bulk string length.
const LENGTH_LINE_MAX: usize = 64 * 1024;
/// The size up to which a command may share its buffer with the commands after it.
const SHARED_COMMAND_MAX: usize = 32 * 1024;

/// An incremental command parser.
#[derive(Debug, Default)]
pub(super) struct Parser {
    args: Args,
    /// The number of arguments still to be read.
    missing: usize,
    /// The length of the next argument, once its header has been read.
    length: Option<usize>,
    /// The total length of the current command's arguments so far.
    bytes: usize,
}

impl Parser {
    /// Returns the next command, or `None` if it is incomplete. The arguments are slices of `input`. Clients that are
    /// not `authenticated` have much lower size limits.
    pub(super) fn next(&mut self, input: &mut BytesMut, authenticated: bool) -> Result<Option<Args>, ParseError> {
        while self.missing == 0 {
            match input.first() {
                None => return Ok(None),
                Some(b'*') => {
                    let Some(line) = peek_line(input, LENGTH_LINE_MAX, "too big mbulk count string")? else {
                        return Ok(None);
                    };
                    let count = parse_integer(&line.text[1..]);
                    input.advance(line.length);

                    let limit =
                        if authenticated { limits::REDIS_ARGS_MAX } else { limits::REDIS_UNAUTHENTICATED_ARGS_MAX };
                    self.missing = match count {
                        Some(count) if count <= 0 => 0,
                        Some(count) => match usize::try_from(count) {
                            Ok(count) if count <= limit => count,
                            _ if !authenticated => return malformed("unauthenticated multibulk length"),
                            _ => return malformed("invalid multibulk length"),
                        },
                        None => return malformed("invalid multibulk length"),
                    };

                    self.args = Vec::with_capacity(self.missing.min(64));
                    self.bytes = 0;
                }
                Some(_) => {
                    let Some(line) = peek_line(input, limits::REDIS_INLINE_MAX, "too big inline request")? else {
                        return Ok(None);
                    };
                    if is_http(line.text) {
                        return Err(ParseError::Http);
                    }
                    let Some(args) = split_inline(line.text) else { return malformed("unbalanced quotes in request") };
                    input.advance(line.length);
                    if !args.is_empty() {
                        return Ok(Some(args));
                    }
                }
            }
        }

        self.read_args(input, authenticated)
    }

    /// Reads the remaining arguments of the current command. Returns `None` if more input is needed.
    fn read_args(&mut self, input: &mut BytesMut, authenticated: bool) -> Result<Option<Args>, ParseError> {
        while self.missing > 0 {
            let length = match self.length {
                Some(length) => length,
                None => {
                    let Some(first) = input.first() else { return Ok(None) };
                    if *first != b'$' {
                        return malformed(format!("expected '$', got '{}'", char::from(*first)));
                    }
                    let Some(line) = peek_line(input, LENGTH_LINE_MAX, "too big bulk count string")? else {
                        return Ok(None);
                    };
                    let length = self.parse_bulk_length(&line.text[1..], authenticated)?;
                    input.advance(line.length);
                    self.length = Some(length);
                    length
                }
            };

            if input.len() < length + 2 {
                // Reserve space for the whole argument, so that a large one is read directly into place.
                input.reserve(length + 2 - input.len());
                return Ok(None);
            }

            self.args.push(input.split_to(length).freeze());
            input.advance(2);
            self.length = None;
            self.missing -= 1;
        }

        // A later command may be kept for long, for example in a transaction. As a slice of the same buffer, it would
        // keep this command in memory. The second condition bounds the copying by the size of the input.
        if self.bytes > SHARED_COMMAND_MAX && input.len() <= self.bytes {
            *input = BytesMut::from(&input[..]);
        }
        Ok(Some(std::mem::take(&mut self.args)))
    }

    fn parse_bulk_length(&mut self, digits: &[u8], authenticated: bool) -> Result<usize, ParseError> {
        let length = parse_integer(digits).and_then(|length| usize::try_from(length).ok());
        let Some(length) = length else { return malformed("invalid bulk length") };
        if length > limits::VALUE_MAX {
            let limit = limits::VALUE_MAX;
            return malformed(format!("invalid bulk length: an argument has {length} bytes, the limit is {limit}"));
        }
        if !authenticated && length > limits::REDIS_UNAUTHENTICATED_ARG_MAX {
            return malformed("unauthenticated bulk length");
        }

        self.bytes += length;
        if self.bytes > limits::REDIS_COMMAND_MAX {
            return malformed(format!(
                "command exceeds {} bytes; split it into several commands",
                limits::REDIS_COMMAND_MAX
            ));
        }
        Ok(length)
    }

    /// Returns whether a command is partly parsed.
    pub(super) fn is_mid_command(&self) -> bool {
        self.missing > 0
    }

    /// Returns the memory of the list of arguments of a partly parsed command.
    pub(super) fn list_bytes(&self) -> usize {
        self.args.capacity() * size_of::<Bytes>()
    }

    /// Returns the size of the arguments of a partly parsed command.
    pub(super) fn buffered_bytes(&self) -> usize {
        if self.missing > 0 { self.bytes } else { 0 }
    }
}

/// Returns whether an inline command is the request line or the `Host` header of an HTTP request.
///
/// Redis looks only for `POST` and `Host:`. This function also recognizes the request line, so an HTTP request is
/// rejected at its first line. This matters if the request has no `Host` header, if other headers come before `Host`,
/// or if the HTTP method is also a Redis command, such as `COPY`.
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

/// The first line of the input.
struct Line<'a> {
    /// The line without its terminator.
    text: &'a [u8],
    /// The length including the terminator.
    length: usize,
}

/// Returns the first line of the input, or `None` if it is incomplete.
fn peek_line<'a>(input: &'a [u8], limit: usize, too_long: &str) -> Result<Option<Line<'a>>, ParseError> {
    let Some(end) = input.iter().take(limit + 2).position(|byte| *byte == b'\n') else {
        return if input.len() > limit { malformed(too_long) } else { Ok(None) };
    };
    let text = &input[..end];
    Ok(Some(Line { text: text.strip_suffix(b"\r").unwrap_or(text), length: end + 1 }))
}

/// Splits an inline command into arguments, with shell-like quoting: `"..."` allows escapes and `'...'` does not.
/// Returns `None` if a quote is not closed, or a closing quote is not followed by whitespace.
fn split_inline(line: &[u8]) -> Option<Args> {
    let mut args = Vec::new();
    let mut rest = line;
    loop {
        rest = rest.trim_ascii_start();
        let Some(first) = rest.first() else { return Some(args) };

        let mut arg = Vec::new();
        if matches!(first, b'"' | b'\'') {
            rest = read_quoted(*first, &rest[1..], &mut arg)?;
            if rest.first().is_some_and(|next| !next.is_ascii_whitespace()) {
                return None;
            }
        } else {
            let end = rest.iter().position(|byte| byte.is_ascii_whitespace() || *byte == 0).unwrap_or(rest.len());
            arg.extend_from_slice(&rest[..end]);
            rest = &rest[end + usize::from(rest.get(end) == Some(&0))..];
        }
        args.push(arg.into());
    }
}

/// Appends a quoted string to `arg`, and returns the input after the closing quote.
fn read_quoted<'a>(quote: u8, mut rest: &'a [u8], arg: &mut Vec<u8>) -> Option<&'a [u8]> {
    let hex = |digit: u8| char::from(digit).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    loop {
        let (byte, after) = rest.split_first()?;
        rest = after;
        match (*byte, rest) {
            (byte, _) if byte == quote => return Some(rest),
            (b'\\', [b'\'', after @ ..]) if quote == b'\'' => {
                arg.push(b'\'');
                rest = after;
            }
            (b'\\', [b'x', high, low, after @ ..]) if quote == b'"' && hex(*high).is_some() && hex(*low).is_some() => {
                arg.push(hex(*high)? << 4 | hex(*low)?);
                rest = after;
            }
            (b'\\', [escaped, after @ ..]) if quote == b'"' => {
                arg.push(match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'b' => 8,
                    b'a' => 7,
                    other => *other,
                });
                rest = after;
            }
            (byte, _) => arg.push(byte),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse_all(bytes: &[u8], authenticated: bool) -> Result<Vec<Vec<String>>, ParseError> {
        let mut parser = Parser::default();
        let mut input = BytesMut::from(bytes);
        let mut commands = Vec::new();
        while let Some(args) = parser.next(&mut input, authenticated)? {
            commands.push(args.iter().map(|arg| String::from_utf8_lossy(arg).into_owned()).collect());
        }
        Ok(commands)
    }

    fn error(bytes: &[u8], authenticated: bool) -> String {
        parse_all(bytes, authenticated).unwrap_err().to_string()
    }

    #[test]
    fn parses_arrays_and_inline_commands() {
        let read =
            parse_all(b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n\r\n*0\r\nping\n set a \"b\\x41 \\n\" 'c d'\r\n", true).unwrap();
        assert_eq!(read, [vec!["GET", "k"], vec!["ping"], vec!["set", "a", "bA \n", "c d"]]);
    }

    #[test]
    fn later_command_does_not_keep_a_large_one_in_memory() {
        let length = SHARED_COMMAND_MAX + 1;
        let pipeline = format!("*1\r\n${length}\r\n{}\r\n*1\r\n$4\r\nPING\r\n", "x".repeat(length));
        let mut input = BytesMut::from(pipeline.as_bytes());
        let mut parser = Parser::default();
        let large = parser.next(&mut input, true).unwrap().unwrap();
        let later = parser.next(&mut input, true).unwrap().unwrap();
        assert_eq!(later, ["PING"]);
        assert!(large[0].is_unique());
    }

    #[test]
    fn errors_match_redis() {
        assert_eq!(error(b"*3000000\r\n", true), "Protocol error: invalid multibulk length");
        assert_eq!(error(b"*x\r\n", true), "Protocol error: invalid multibulk length");
        assert_eq!(error(b"*11\r\n", false), "Protocol error: unauthenticated multibulk length");
        assert_eq!(error(b"*1\r\n:1\r\n", true), "Protocol error: expected '$', got ':'");
        assert_eq!(error(b"*1\r\n$-1\r\n", true), "Protocol error: invalid bulk length");
        assert_eq!(
            error(b"*1\r\n$9000000000\r\n", true),
            "Protocol error: invalid bulk length: an argument has 9000000000 bytes, the limit is 8388608"
        );
        assert_eq!(error(b"*1\r\n$20000\r\n", false), "Protocol error: unauthenticated bulk length");
        assert_eq!(error(b"get \"a\r\n", true), "Protocol error: unbalanced quotes in request");
        assert_eq!(error(&[b'a'; 70_000], true), "Protocol error: too big inline request");
    }

    #[test]
    fn integers_are_parsed_strictly() {
        for (text, expected) in [("0", Some(0)), ("-7", Some(-7)), ("9223372036854775807", Some(i64::MAX))] {
            assert_eq!(parse_integer(text.as_bytes()), expected);
        }
        assert_eq!(parse_integer(b"-9223372036854775808"), Some(i64::MIN));
        for text in ["", "-", "-0", "01", "+1", " 1", "1 ", "9223372036854775808", "99999999999999999999", "1.0"] {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn split_input_parses_identically(
            args in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..6), split_at in any::<prop::sample::Index>()
        ) {
            let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
            for arg in &args {
                bytes.extend(format!("${}\r\n", arg.len()).into_bytes());
                bytes.extend(arg);
                bytes.extend(b"\r\n");
            }
            let split_at = split_at.index(bytes.len());
            let mut parser = Parser::default();
            let mut input = BytesMut::from(&bytes[..split_at]);
            prop_assert_eq!(parser.next(&mut input, true).unwrap(), None);
            input.extend_from_slice(&bytes[split_at..]);
            prop_assert_eq!(parser.next(&mut input, true).unwrap().unwrap(), args);
            prop_assert!(input.is_empty());
        }

        #[test]
        fn junk_never_panics(bytes in prop::collection::vec(prop_oneof![any::<u8>(), Just(b'*'), Just(b'$'), Just(b'\n'), Just(b'1')], 0..300)) {
            drop(parse_all(&bytes, true));
        }
    }
}
