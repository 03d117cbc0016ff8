//! The JSON lines format, with one key per line. `export` and `scan --json` write it, and `import` and `--batch` read
//! it.

use std::io::{BufRead, Read};
use std::time::Duration;

use anyhow::Context as _;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::backup::batch::{BatchEntry, EntrySource, KeyWrites, TimedValue, parse_ttl};
use crate::client::{Found, Sibling};
use crate::common::limits;

/// Base64 with the standard alphabet and optional padding.
const BASE64_LENIENT: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Decodes base64 with optional padding.
pub(crate) fn from_base64(text: &str) -> Option<Vec<u8>> {
    BASE64_LENIENT.decode(text).ok()
}

/// Encodes bytes as padded base64.
fn to_base64(bytes: &[u8]) -> String {
    BASE64_LENIENT.encode(bytes)
}

/// Returns a key and its siblings in the format of `get --json`.
pub(crate) fn get_object(key: &str, found: &Found) -> serde_json::Value {
    let siblings: Vec<serde_json::Value> = found.siblings.iter().map(sibling_object).collect();
    json!({"key": key, "found": found.exists(), "context": found.context.to_string(), "siblings": siblings})
}

fn sibling_object(sibling: &Sibling) -> serde_json::Value {
    let mut object = json!({
        "value_base64": to_base64(&sibling.value),
        "expires_at": sibling.expires_at,
        "dot": sibling.dot.to_string(),
        "hlc": sibling.stamp.to_string(),
    });
    if let Ok(text) = std::str::from_utf8(&sibling.value) {
        object["value"] = text.into();
    }
    object
}

/// Returns a key in the format of `scan --json`, which is also the export format when `values` is true.
pub(crate) fn scan_object(values: bool, key: &[u8], found: &Found) -> serde_json::Value {
    let mut object = if values { get_object("", found) } else { json!({}) };
    match std::str::from_utf8(key) {
        Ok(key) => object["key"] = key.into(),
        Err(_) => {
            if let Some(fields) = object.as_object_mut() {
                fields.remove("key");
                fields.insert("key_base64".to_owned(), to_base64(key).into());
            }
        }
    }
    object
}

/// The byte order mark that some programs write at the start of UTF-8 text.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// One input line: a write, or a key as printed by `scan --values --json`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    ttl: Option<String>,
    context: Option<String>,
    siblings: Option<Vec<ExportedSibling>>,
    #[serde(rename = "found")]
    _found: Option<IgnoredAny>,
}

/// One value of a key in the output of `scan`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedSibling {
    value: Option<String>,
    value_base64: Option<String>,
    expires_at: Option<u64>,
    #[serde(rename = "dot")]
    _dot: Option<IgnoredAny>,
    #[serde(rename = "hlc")]
    _hlc: Option<IgnoredAny>,
}

/// One line of the input, before parsing.
enum RawLine {
    Text(Vec<u8>),
    /// The line exceeded the length limit and was skipped.
    TooLong,
}

/// Reads entries from JSON lines.
pub(crate) struct JsonLines {
    reader: Box<dyn BufRead>,
    name: String,
    ttl: Option<Duration>,
    now_ms: u64,
    number: u64,
}

impl JsonLines {
    /// Reads from `reader`. `name` identifies the input in error messages, and `ttl` is the default for values that
    /// have none.
    pub(crate) fn new(reader: Box<dyn BufRead>, name: String, ttl: Option<Duration>, now_ms: u64) -> Self {
        Self { reader, name, ttl, now_ms, number: 0 }
    }

    /// Reads one line. Returns `None` at the end of the input.
    fn read_line(&mut self) -> anyhow::Result<Option<RawLine>> {
        let mut line = Vec::new();
        let mut fits = true;
        loop {
            let limit = u64::try_from(limits::BATCH_LINE_MAX).unwrap_or(u64::MAX);
            let read = self.reader.by_ref().take(limit).read_until(b'\n', &mut line);
            let read = read.with_context(|| format!("failed to read {}", self.name))?;
            if read == 0 && line.is_empty() && fits {
                return Ok(None);
            }
            if read == 0 || line.ends_with(b"\n") {
                return Ok(Some(if fits { RawLine::Text(line) } else { RawLine::TooLong }));
            }
            if line.len() >= limits::BATCH_LINE_MAX {
                fits = false;
                line.clear();
            }
        }
    }
}

impl EntrySource for JsonLines {
    /// Returns the entry for the next non-blank line.
    fn next(&mut self) -> anyhow::Result<Option<BatchEntry>> {
        loop {
            let Some(line) = self.read_line()? else { return Ok(None) };
            self.number += 1;
            let number = self.number;
            let RawLine::Text(line) = line else {
                let writes = Err(format!("is longer than {} bytes", limits::BATCH_LINE_MAX));
                return Ok(Some(BatchEntry::line(number, String::new(), writes)));
            };
            let line = line.strip_prefix(BYTE_ORDER_MARK).filter(|_| number == 1).unwrap_or(&line);
            if line.trim_ascii().is_empty() {
                continue;
            }

            let (name, writes) = match serde_json::from_slice::<Line>(line) {
                Ok(line) => (line.name(), line.writes(self.ttl, self.now_ms)),
                Err(error) => (String::new(), Err(format!("is invalid: {error}"))),
            };
            return Ok(Some(BatchEntry::line(number, name, writes)));
        }
    }
}

impl Line {
    fn name(&self) -> String {
        self.key.clone().or_else(|| self.key_base64.clone()).unwrap_or_default()
    }

    fn writes(self, default: Option<Duration>, now_ms: u64) -> Result<KeyWrites, String> {
        let line_ttl =
            self.ttl.as_deref().map(parse_ttl).transpose().map_err(|invalid| invalid.to_string())?.or(default);
        let context = self.context.as_deref().map(str::parse).transpose();
        let context = context.map_err(|invalid| format!("has an invalid context: {invalid}"))?;
        let values = match self.siblings {
            None => vec![TimedValue { value: decode_field("value", self.value, self.value_base64)?, ttl: line_ttl }],
            Some(_) if self.value.is_some() || self.value_base64.is_some() => {
                return Err("has both value and siblings; give only one".to_owned());
            }
            Some(siblings) if siblings.is_empty() => {
                return Err("has no value: the list of siblings is empty".to_owned());
            }
            Some(siblings) => {
                let values = siblings.into_iter().map(|sibling| sibling.value(line_ttl, now_ms));
                values.filter_map(Result::transpose).collect::<Result<_, _>>()?
            }
        };
        Ok(KeyWrites {
            key: decode_field("key", self.key, self.key_base64)?,
            context: context.unwrap_or_default(),
            values,
        })
    }
}

impl ExportedSibling {
    /// Returns the value with its remaining TTL, or `None` if it has expired.
    fn value(self, default: Option<Duration>, now_ms: u64) -> Result<Option<TimedValue>, String> {
        let remaining = self.expires_at.map(|expires_ms| Duration::from_millis(expires_ms.saturating_sub(now_ms)));
        let value = decode_field("value", self.value, self.value_base64)?;
        Ok((remaining != Some(Duration::ZERO)).then_some(TimedValue { value, ttl: remaining.or(default) }))
    }
}

/// Decodes a field that is given as text, as base64, or consistently as both.
fn decode_field(field: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, String> {
    let decode = |text: &str| from_base64(text).ok_or_else(|| format!("{field}_base64 is not base64"));
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(base64)) => decode(&base64).map(Bytes::from),
        (Some(text), Some(base64)) if decode(&base64)? == text.as_bytes() => Ok(text.into()),
        (Some(_), Some(_)) => Err(format!("has both {field} and {field}_base64, which differ; give only one")),
        (None, None) => Err(format!("has no {field}: give {field} or {field}_base64")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::CausalContext;

    fn lines(text: impl Into<Vec<u8>>) -> JsonLines {
        let reader = Box::new(std::io::Cursor::new(text.into()));
        JsonLines { reader, name: "test".into(), ttl: Some(Duration::from_secs(9)), now_ms: 1_000, number: 0 }
    }

    /// Returns the key and the only value of an entry.
    fn single(entry: BatchEntry) -> (Bytes, TimedValue) {
        let KeyWrites { key, mut values, .. } = entry.writes.unwrap();
        assert_eq!(values.len(), 1);
        (key, values.remove(0))
    }

    #[test]
    fn parses_lines_and_reports_invalid_ones() {
        let mut lines = lines(
            "{\"key\":\"a\",\"value\":\"1\"}\n\n{\"key_base64\":\"AP8\",\"value_base64\":\"AQ==\",\"ttl\":\"1h\"}\n\
             {\"key\":\"a\"}\n{\"key\":\"a\",\"value\":\"1\",\"valeu\":1}\nnonsense\n{\"key\":\"z\",\"value\":\"\"}",
        );
        let (key, value) = single(lines.next().unwrap().unwrap());
        assert_eq!((&key[..], value.ttl), (&b"a"[..], Some(Duration::from_secs(9))));
        let second = lines.next().unwrap().unwrap();
        assert_eq!(second.number, 3);
        let (key, value) = single(second);
        assert_eq!((&key[..], &value.value[..], value.ttl), (&[0, 255][..], &[1][..], Some(Duration::from_secs(3600))));
        let mut errors = (0..3).map(|_| lines.next().unwrap().unwrap().writes.unwrap_err());
        assert_eq!(errors.next().unwrap(), "has no value: give value or value_base64");
        assert!(errors.next().unwrap().contains("unknown field `valeu`"));
        assert!(errors.next().unwrap().starts_with("is invalid"));
        let last = lines.next().unwrap().unwrap();
        assert_eq!((last.number, single(last).1.value.len()), (7, 0));
        assert!(lines.next().unwrap().is_none());
    }

    #[test]
    fn accepts_scan_output_with_remaining_ttls() {
        let context = CausalContext::default();
        let mut lines = lines(format!(
            "{{\"key\":\"a\",\"found\":true,\"context\":\"{context}\",\"siblings\":[\
             {{\"value\":\"x\",\"value_base64\":\"eA==\",\"expires_at\":3000,\"dot\":\"d\",\"hlc\":\"h\"}},\
             {{\"value_base64\":\"/w==\",\"expires_at\":999}},{{\"value_base64\":\"/w==\",\"expires_at\":null}}]}}\n\
             {{\"key\":\"b\",\"siblings\":[{{\"value\":\"x\",\"value_base64\":\"eQ==\"}}]}}\n{{\"key\":\"c\",\"siblings\":[]}}\n"
        ));
        let writes = lines.next().unwrap().unwrap().writes.unwrap();
        let values: Vec<(&[u8], Option<u64>)> =
            writes.values.iter().map(|sibling| (&sibling.value[..], sibling.ttl.map(|ttl| ttl.as_secs()))).collect();
        assert_eq!(values, [(&b"x"[..], Some(2)), (&[255][..], Some(9))]);
        assert!(lines.next().unwrap().unwrap().writes.unwrap_err().contains("which differ"));
        assert!(lines.next().unwrap().unwrap().writes.unwrap_err().contains("has no value"));
    }

    #[test]
    fn strips_the_byte_order_mark() {
        let mut lines = lines("\u{feff}{\"key\":\"a\",\"value\":\"1\"}\n\u{feff}{}\n");
        assert_eq!(&single(lines.next().unwrap().unwrap()).0[..], b"a");
        assert!(lines.next().unwrap().unwrap().writes.unwrap_err().starts_with("is invalid"));
    }

    #[test]
    fn skips_only_the_overlong_line() {
        let long = vec![b'x'; limits::BATCH_LINE_MAX + 10];
        let mut lines = lines([&long[..], b"\n{\"key\":\"a\",\"value\":\"1\"}\n"].concat());
        assert!(lines.next().unwrap().unwrap().writes.unwrap_err().starts_with("is longer than"));
        assert!(lines.next().unwrap().unwrap().writes.is_ok());
        assert!(lines.next().unwrap().is_none());
    }
}
