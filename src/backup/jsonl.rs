//! The JSON lines format, with one key per line. `export` and `scan --json` write it, and `import` and `--batch` read
//! it.
//!
//! A collection above the limits of one value takes several lines. The first has the first members as its value, and
//! the number of lines in `parts`. Each further line has more members in `part_base64`.

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use bytes::Bytes;
use dynamomini_client::{Found, Sibling};
use dynamomini_collections::Value;
use dynamomini_collections::rdb::MEMBER_COST;
use serde::de::{IgnoredAny, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::json;

use crate::batch::{BatchEntry, EntrySource, KeyWrites, TimedValue, parse_ttl, too_large};
use crate::json_objects::{JsonObjects, Location, RawObject};
use crate::limits;
use crate::paged::LargeCollection;
use crate::source::{Content, Source};

/// Base64 with the standard alphabet and optional padding.
const BASE64_LENIENT: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Decodes base64 with optional padding.
pub fn from_base64(text: &str) -> Option<Vec<u8>> {
    BASE64_LENIENT.decode(text).ok()
}

/// Encodes bytes as padded base64.
fn to_base64(bytes: &[u8]) -> String {
    BASE64_LENIENT.encode(bytes)
}

/// Returns a key and its siblings in the format of `get --json`.
pub fn get_object(key: &str, found: &Found) -> serde_json::Value {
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

/// Returns a key in the format of `scan --json`. If `values` is true, the object includes the key's values. `export`
/// writes its keys in that form.
pub fn scan_object(values: bool, key: &[u8], found: &Found) -> serde_json::Value {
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

/// Returns the lines of a collection that exceeds the limits of one value. The first line has the first part as its
/// value and the total number of parts, and each further line has one more part.
pub(super) fn part_objects(
    key: &[u8],
    first: &Found,
    others: Vec<Bytes>,
) -> impl Iterator<Item = serde_json::Value> + use<> {
    let mut object = scan_object(true, key, first);
    object["parts"] = (1 + others.len()).into();
    std::iter::once(object).chain(others.into_iter().map(|part| json!({"part_base64": to_base64(&part)})))
}

/// One input object. It is either a key with a single value to write, or a key with its siblings in the format that
/// `scan --values --json` prints.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    #[serde(default, deserialize_with = "key_field")]
    key: Option<String>,
    key_base64: Option<String>,
    #[serde(default, deserialize_with = "value_field")]
    value: Option<String>,
    value_base64: Option<String>,
    #[serde(default, deserialize_with = "ttl_field")]
    ttl: Option<String>,
    context: Option<String>,
    siblings: Option<Vec<ExportedSibling>>,
    /// See [`part_objects`].
    parts: Option<u32>,
    part_base64: Option<String>,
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

/// A visitor that deserializes an optional string. It holds a description of the expected value, which appears in the
/// error message if the field has another type.
struct StringField(&'static str);

impl Visitor<'_> for StringField {
    type Value = Option<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }

    fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
        Ok(Some(text.to_owned()))
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(None)
    }
}

fn key_field<'de, D: Deserializer<'de>>(field: D) -> Result<Option<String>, D::Error> {
    field.deserialize_any(StringField("the key as a string; convert it with jq -c '.key |= tostring'"))
}

fn value_field<'de, D: Deserializer<'de>>(field: D) -> Result<Option<String>, D::Error> {
    field.deserialize_any(StringField("the value as a string; convert it with jq -c '.value |= tostring'"))
}

fn ttl_field<'de, D: Deserializer<'de>>(field: D) -> Result<Option<String>, D::Error> {
    field.deserialize_any(StringField("the ttl as a string with a unit, such as \"3600s\" or \"1h\""))
}

/// Reads entries from JSON objects.
pub struct JsonEntries {
    objects: JsonObjects,
    name: String,
    ttl: Option<Duration>,
}

impl JsonEntries {
    /// Creates a reader for `source`, which must not be a Redis dump. `ttl` applies to values without a TTL of their
    /// own.
    pub fn new(Source { name, content }: Source, ttl: Option<Duration>) -> anyhow::Result<Self> {
        match content {
            Content::Json(objects) => Ok(Self { objects, name, ttl }),
            Content::Dump(_) => bail!("{name} is a Redis dump; use `dynamomini import`"),
        }
    }
}

impl JsonEntries {
    fn next_line(&mut self) -> anyhow::Result<Option<(Location, Result<Line, String>)>> {
        let object = self.objects.next().with_context(|| format!("failed to read {}", self.name))?;
        let Some(RawObject { location, text }) = object else { return Ok(None) };
        let line = text.ok_or_else(|| format!("is longer than {} bytes", limits::BATCH_LINE_MAX));
        Ok(Some((location, line.and_then(|text| Line::parse(&text)))))
    }

    /// Reads the remaining parts of a collection. Returns `None` if `first` has no value because the key has expired.
    fn read_parts(&mut self, first: &KeyWrites, parts: u32) -> anyhow::Result<Option<LargeCollection>> {
        let first_value = first.values.first();
        let mut value = first_value.map(|first| Value::decode(&first.value)).transpose()?;
        let mut bytes = 0;
        for number in 2..=parts {
            let part = self.next_line()?.and_then(|(_, line)| from_base64(&line.ok()?.part_base64?));
            let part = Bytes::from(part.with_context(|| format!("part {number} of {parts} is missing"))?);
            let part_value = Value::decode(&part)?;
            bytes += part.len() as u64 + part_value.len() as u64 * MEMBER_COST;
            ensure!(bytes <= limits::LARGE_ENTRY_MAX, "its parts need more than {} bytes", limits::LARGE_ENTRY_MAX);
            if let Some(value) = &mut value {
                value.append_part(part_value).with_context(|| format!("part {number} does not continue the others"))?;
            }
        }
        let ttl = first_value.and_then(|first| first.ttl);
        Ok(value.map(|value| LargeCollection { key: first.key.clone(), value, ttl }))
    }
}

impl EntrySource for JsonEntries {
    fn next(&mut self, now_ms: u64) -> anyhow::Result<Option<BatchEntry>> {
        let Some((location, line)) = self.next_line()? else { return Ok(None) };
        let (name, parts, mut writes) = match line {
            Ok(line) => (line.name(), line.parts, line.writes(self.ttl, now_ms)),
            Err(reason) => (String::new(), None, Err(reason)),
        };
        let mut large = None;
        if let (Ok(first), Some(parts @ 2..)) = (&writes, parts) {
            let read = self.read_parts(first, parts);
            large = read.with_context(|| format!("failed to read the collection at {location} of {}", self.name))?;
        }
        if large.is_some() {
            writes = Err(too_large());
        }
        let writes = writes.map_err(|reason| format!("{location} {reason}"));
        Ok(Some(BatchEntry { number: location.line, name, writes, warning: None, large }))
    }
}

impl Line {
    fn parse(text: &[u8]) -> Result<Self, String> {
        if !text.starts_with(b"{") {
            return Err("is not a JSON object".to_owned());
        }
        let text = str::from_utf8(text).map_err(|_| "is not UTF-8 text; save the file as UTF-8".to_owned())?;
        serde_json::from_str(text).map_err(|error| {
            // Remove the position from the parser's message. That position is relative to the start of the object, and
            // would contradict the line number in the file.
            let message = error.to_string();
            let message = message.rsplit_once(" at line ").map_or(&*message, |(message, _)| message);
            match message.strip_prefix("invalid type: ") {
                Some(mismatch) => format!("has a field of the wrong type: found {mismatch}"),
                None => format!("is invalid: {message}"),
            }
        })
    }

    fn name(&self) -> String {
        self.key.clone().or_else(|| self.key_base64.clone()).unwrap_or_default()
    }

    fn writes(self, default: Option<Duration>, now_ms: u64) -> Result<KeyWrites, String> {
        let line_ttl = self.ttl.as_deref().map(parse_ttl).transpose();
        let line_ttl = line_ttl.map_err(|invalid| format!("has an invalid ttl: {invalid}"))?.or(default);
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
        check_sibling_limits(&values)?;
        Ok(KeyWrites {
            key: decode_field("key", self.key, self.key_base64)?,
            context: context.unwrap_or_default(),
            values,
        })
    }
}

/// Rejects siblings that exceed the limits for one key. The check must precede the writes: siblings are written one at
/// a time, so the cluster would store the first few and reject only the rest.
fn check_sibling_limits(siblings: &[TimedValue]) -> Result<(), String> {
    let lengths = || siblings.iter().map(|sibling| sibling.value.len());
    let checks = [
        (siblings.len(), limits::SIBLINGS_MAX, "siblings"),
        (lengths().max().unwrap_or(0), limits::VALUE_MAX, "bytes in one value"),
        (lengths().sum(), limits::SIBLINGS_BYTES_MAX, "bytes of siblings"),
    ];
    match checks.into_iter().find(|(count, max, _)| count > max) {
        Some((count, max, unit)) => Err(format!("has {count} {unit}, the limit is {max}")),
        None => Ok(()),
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

/// Decodes a field that is given as text or as base64. If both forms are given, they must be equal.
fn decode_field(field: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, String> {
    let decode = |text: &str| from_base64(text).ok_or_else(|| format!("has a {field}_base64 that is not base64"));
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
    use dynamomini_client::CausalContext;

    use super::*;

    const NOW_MS: u64 = 1_000;

    fn lines(text: impl Into<Vec<u8>>) -> JsonEntries {
        let source = Source::new(Box::new(std::io::Cursor::new(text.into())), "test".into()).unwrap();
        JsonEntries::new(source, Some(Duration::from_secs(9))).unwrap()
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
        let (key, value) = single(lines.next(NOW_MS).unwrap().unwrap());
        assert_eq!((&key[..], value.ttl), (&b"a"[..], Some(Duration::from_secs(9))));
        let second = lines.next(NOW_MS).unwrap().unwrap();
        assert_eq!(second.number, 3);
        let (key, value) = single(second);
        assert_eq!((&key[..], &value.value[..], value.ttl), (&[0, 255][..], &[1][..], Some(Duration::from_secs(3600))));
        let mut errors = (0..3).map(|_| lines.next(NOW_MS).unwrap().unwrap().writes.unwrap_err());
        assert_eq!(errors.next().unwrap(), "line 4 has no value: give value or value_base64");
        assert!(errors.next().unwrap().contains("unknown field `valeu`"));
        assert!(errors.next().unwrap().starts_with("line 6 is not a JSON object"));
        let last = lines.next(NOW_MS).unwrap().unwrap();
        assert_eq!((last.number, single(last).1.value.len()), (7, 0));
        assert!(lines.next(NOW_MS).unwrap().is_none());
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
        let writes = lines.next(NOW_MS).unwrap().unwrap().writes.unwrap();
        let values: Vec<(&[u8], Option<u64>)> =
            writes.values.iter().map(|sibling| (&sibling.value[..], sibling.ttl.map(|ttl| ttl.as_secs()))).collect();
        assert_eq!(values, [(&b"x"[..], Some(2)), (&[255][..], Some(9))]);
        assert!(lines.next(NOW_MS).unwrap().unwrap().writes.unwrap_err().contains("which differ"));
        assert!(lines.next(NOW_MS).unwrap().unwrap().writes.unwrap_err().contains("has no value"));
    }

    #[test]
    fn parts_hold_a_member_above_the_size_of_a_value() {
        let value = Value::List(vec![vec![b'x'; limits::VALUE_MAX].into(), "last".into()]);
        let mut parts = value.encode_parts().into_iter().map(|part| to_base64(&part));
        let mut text = json!({"key": "k", "siblings": [{"value_base64": parts.next()}], "parts": 3}).to_string();
        for part in parts {
            text.push_str(&format!("\n{{\"part_base64\":\"{part}\"}}"));
        }
        assert!(lines(text).next(NOW_MS).unwrap().unwrap().large.unwrap().value == value);
    }

    #[test]
    fn strips_the_byte_order_mark() {
        let mut lines = lines("\u{feff}{\"key\":\"a\",\"value\":\"1\"}\n\u{feff}{}\n");
        assert_eq!(&single(lines.next(NOW_MS).unwrap().unwrap()).0[..], b"a");
        assert!(lines.next(NOW_MS).unwrap().unwrap().writes.unwrap_err().starts_with("line 2 is not"));
    }

    #[test]
    fn explains_fields_of_the_wrong_type() {
        let error = |line: &[u8]| lines(line).next(NOW_MS).unwrap().unwrap().writes.unwrap_err();
        assert_eq!(
            error(br#"{"key":"a","value":"1","ttl":3600}"#),
            "line 1 has a field of the wrong type: found integer `3600`, expected the ttl as a string with a unit, \
             such as \"3600s\" or \"1h\""
        );
        assert!(error(br#"{"key":"a","value":{"b":1}}"#).contains("found map, expected the value as a string"));
        assert!(error(b"{\"key\":\"gr\xf6\xdfe\"}").contains("not UTF-8"));
    }

    #[test]
    fn rejects_too_many_siblings_before_writing_any() {
        let line = json!({"key": "a", "siblings": vec![json!({"value": "x"}); 40]}).to_string();
        let entry = lines(line).next(NOW_MS).unwrap().unwrap();
        assert_eq!(entry.writes.unwrap_err(), "line 1 has 40 siblings, the limit is 32");
    }

    #[test]
    fn skips_only_the_overlong_line() {
        let long = vec![b'x'; limits::BATCH_LINE_MAX + 10];
        let mut lines = lines([b"{", &long[..], b"\n{\"key\":\"a\",\"value\":\"1\"}\n"].concat());
        assert!(lines.next(NOW_MS).unwrap().unwrap().writes.unwrap_err().starts_with("line 1 is longer than"));
        assert!(lines.next(NOW_MS).unwrap().unwrap().writes.is_ok());
        assert!(lines.next(NOW_MS).unwrap().is_none());
    }
}
