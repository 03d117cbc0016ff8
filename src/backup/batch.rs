//! Writes what the lines of a file say, in chunks, with a result for each line: for `--batch` and for `import`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, IsTerminal, Read};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::cli::connect::{escape, from_base64};
use crate::cli::write::{Detail, ttl};
use crate::cli::{Context, output};
use crate::client::{BatchPut, BatchSet, CausalContext, Client, ClientError, PutOptions, SetOptions, Written};
use crate::common::limits;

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

/// One key to write, from a JSON line or a Redis dump.
pub(crate) struct BatchEntry {
    /// The unit in which the input is counted for error messages: "line" or "key".
    unit: &'static str,
    number: u64,
    /// The key as text, for output.
    pub(crate) name: String,
    /// The writes, or the reason why the entry is invalid.
    writes: Result<KeyWrites, String>,
}

impl BatchEntry {
    /// Creates an entry with a single value. A TTL of zero means that the value has already expired.
    pub(crate) fn key(number: u64, key: Bytes, value: Result<Bytes, String>, ttl: Option<Duration>) -> Self {
        let name = String::from_utf8_lossy(&key).into_owned();
        let values = |value| if ttl == Some(Duration::ZERO) { Vec::new() } else { vec![TimedValue { value, ttl }] };
        let writes = |value| KeyWrites { key, context: CausalContext::default(), values: values(value) };
        Self { unit: "key", number, name, writes: value.map(writes) }
    }

    fn line(number: u64, name: String, writes: Result<KeyWrites, String>) -> Self {
        Self { unit: "line", number, name, writes }
    }
}

/// A source of entries.
pub(crate) trait EntrySource {
    /// Returns the next entry. After the end of the input, it keeps returning `None`.
    ///
    /// # Errors
    /// Fails if the input cannot be read any further.
    fn next(&mut self) -> anyhow::Result<Option<BatchEntry>>;
}

/// The values to write to one key.
#[derive(Debug, Clone)]
struct KeyWrites {
    key: Bytes,
    context: CausalContext,
    /// Usually one value. Empty if all values have expired since they were exported.
    values: Vec<TimedValue>,
}

#[derive(Debug, Clone)]
struct TimedValue {
    value: Bytes,
    ttl: Option<Duration>,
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
    /// Opens a file, or standard input for `-`. `ttl` is the default for values that have none.
    pub(crate) fn open(file: &Path, ttl: Option<Duration>, now_ms: u64) -> anyhow::Result<Self> {
        let (reader, name) = open(file)?;
        Ok(Self::new(reader, name, ttl, now_ms))
    }

    /// Reads from `reader`. `name` identifies the input in error messages.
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

/// Opens a file, or standard input for `-`. Returns the reader and a name for error messages.
pub(crate) fn open(file: &Path) -> anyhow::Result<(Box<dyn BufRead>, String)> {
    if file == Path::new("-") {
        return Ok((Box::new(BufReader::new(std::io::stdin())), "standard input".to_owned()));
    }
    let open = File::open(file).with_context(|| format!("failed to read {}", file.display()))?;
    Ok((Box::new(BufReader::new(open)), file.display().to_string()))
}

impl Line {
    fn name(&self) -> String {
        self.key.clone().or_else(|| self.key_base64.clone()).unwrap_or_default()
    }

    fn writes(self, default: Option<Duration>, now_ms: u64) -> Result<KeyWrites, String> {
        let line_ttl = self.ttl.as_deref().map(ttl).transpose().map_err(|invalid| invalid.to_string())?.or(default);
        let context = self.context.as_deref().map(str::parse).transpose();
        let context = context.map_err(|invalid| format!("has an invalid context: {invalid}"))?;
        let values = match self.siblings {
            None => vec![TimedValue { value: bytes("value", self.value, self.value_base64)?, ttl: line_ttl }],
            Some(_) if self.value.is_some() || self.value_base64.is_some() => {
                return Err("has both value and siblings; give only one".to_owned());
            }
            Some(siblings) if siblings.is_empty() => return Err("has no value: the list of siblings is empty".to_owned()),
            Some(siblings) => {
                let values = siblings.into_iter().map(|sibling| sibling.value(line_ttl, now_ms));
                values.filter_map(Result::transpose).collect::<Result<_, _>>()?
            }
        };
        Ok(KeyWrites { key: bytes("key", self.key, self.key_base64)?, context: context.unwrap_or_default(), values })
    }
}

impl ExportedSibling {
    /// Returns the value with its remaining TTL, or `None` if it has expired.
    fn value(self, default: Option<Duration>, now_ms: u64) -> Result<Option<TimedValue>, String> {
        let remaining = self.expires_at.map(|at| Duration::from_millis(at.saturating_sub(now_ms)));
        let value = bytes("value", self.value, self.value_base64)?;
        Ok((remaining != Some(Duration::ZERO)).then_some(TimedValue { value, ttl: remaining.or(default) }))
    }
}

/// Decodes a field that is given as text, as base64, or consistently as both.
fn bytes(field: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, String> {
    let decode = |text: &str| from_base64(text).ok_or_else(|| format!("{field}_base64 is not base64"));
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(base64)) => decode(&base64).map(Bytes::from),
        (Some(text), Some(base64)) if decode(&base64)? == text.as_bytes() => Ok(text.into()),
        (Some(_), Some(_)) => Err(format!("has both {field} and {field}_base64, which differ; give only one")),
        (None, None) => Err(format!("has no {field}: give {field} or {field}_base64")),
    }
}

/// The kind of write to use for each entry.
pub(crate) enum WriteMode {
    /// Replace only the values that the entry's context covers.
    Put(PutOptions),
    /// Replace whatever the key holds.
    Set(SetOptions),
}

/// The result of each write of one entry.
type Outcomes = Vec<Result<Written, ClientError>>;

impl WriteMode {
    /// Writes a chunk, and returns the results of each entry in order.
    async fn write(&self, client: &Client, lines: &[&KeyWrites]) -> Vec<Outcomes> {
        let put = |entry: &KeyWrites, context: CausalContext, value: &TimedValue| {
            let (key, value, ttl) = (entry.key.clone(), Some(value.value.clone()), value.ttl);
            BatchPut { key, value, context, ttl, condition: None }
        };
        match self {
            Self::Put(options) => {
                let puts =
                    lines.iter().flat_map(|line| line.values.iter().map(|sibling| put(line, line.context.clone(), sibling)));
                let mut outcomes = client.multi_put(puts.collect(), options.clone()).await.into_iter();
                lines.iter().map(|line| outcomes.by_ref().take(line.values.len()).collect()).collect()
            }
            Self::Set(options) => {
                // Set the first value, and then add the remaining values as siblings. If a key occurs several times in
                // the chunk, its last entry wins.
                let last: BTreeMap<&Bytes, usize> =
                    lines.iter().enumerate().map(|(index, line)| (&line.key, index)).collect();
                let firsts = lines.iter().filter_map(|line| {
                    let first = line.values.first()?;
                    Some(BatchSet::new(line.key.clone(), first.value.clone()).ttl(first.ttl))
                });
                let mut firsts = client.multi_set_with(firsts, options.clone()).await.into_iter();
                let mut outcomes: Vec<Outcomes> =
                    lines.iter().map(|line| firsts.by_ref().take(line.values.len().min(1)).collect()).collect();

                let mut indexes = Vec::new();
                let mut puts = Vec::new();
                for (index, line) in lines.iter().enumerate().filter(|(index, line)| last.get(&line.key) == Some(index)) {
                    for value in line.values.iter().skip(1).filter(|_| outcomes[index].iter().all(Result::is_ok)) {
                        indexes.push(index);
                        puts.push(put(line, CausalContext::default(), value));
                    }
                }
                let sibling_outcomes = client.multi_put(puts, options.clone().into()).await;
                indexes.into_iter().zip(sibling_outcomes).for_each(|(index, outcome)| outcomes[index].push(outcome));
                outcomes
            }
        }
    }
}

/// Writes all lines, and prints a result for each.
pub(crate) async fn run(
    context: &Context,
    client: &Client,
    mut lines: JsonLines,
    mode: &WriteMode,
    detail: Detail,
) -> anyhow::Result<()> {
    let shows_progress = std::io::stderr().is_terminal() && !std::io::stdout().is_terminal();
    let mut succeeded = 0_u64;
    let mut failed = 0_u64;
    loop {
        let chunk = next_chunk(&mut lines)?;
        if chunk.is_empty() {
            break;
        }

        let outcomes = write_chunk(client, mode, &chunk).await;
        let mut text = String::new();
        for (BatchEntry { number, name, .. }, outcome) in chunk.iter().zip(outcomes) {
            (succeeded, failed) = if outcome.is_ok() { (succeeded + 1, failed) } else { (succeeded, failed + 1) };
            text.push_str(&format_result(context.output.is_json(), detail, *number, name, &outcome));
        }
        // Keep writing even if the reader of the results has closed the pipe.
        context.output.stream(&text)?;
        if shows_progress {
            output::progress(&format!("{succeeded} written, {failed} failed"));
        }
    }
    if shows_progress {
        output::progress("");
    }
    if failed > 0 {
        bail!("{failed} of {} lines failed", succeeded + failed);
    }
    Ok(())
}

/// Writes a chunk. The result for each entry is its last write, `None` if all its values had expired, or an error
/// message.
pub(crate) async fn write_chunk(client: &Client, mode: &WriteMode, chunk: &[BatchEntry]) -> Vec<Result<Option<Written>, String>> {
    let writes: Vec<&KeyWrites> = chunk.iter().filter_map(|entry| entry.writes.as_ref().ok()).collect();
    let mut outcomes = mode.write(client, &writes).await.into_iter();
    let outcome = |entry: &BatchEntry| match &entry.writes {
        Err(reason) => Err(format!("{} {} {reason}", entry.unit, entry.number)),
        Ok(_) => reduce_outcomes(outcomes.next().unwrap_or_default()),
    };
    chunk.iter().map(outcome).collect()
}

/// Reads as many entries as fit into one batch request.
pub(crate) fn next_chunk(lines: &mut dyn EntrySource) -> anyhow::Result<Vec<BatchEntry>> {
    let mut chunk = Vec::new();
    let mut bytes = 0;
    while chunk.len() < limits::BATCH_KEYS_MAX && bytes < limits::BATCH_BYTES_MAX {
        let Some(entry) = lines.next()? else { break };
        if let Ok(writes) = &entry.writes {
            bytes += writes.values.iter().map(|sibling| writes.key.len() + sibling.value.len()).sum::<usize>();
        }
        chunk.push(entry);
    }
    Ok(chunk)
}

/// Reduces an entry's results to its first error, or else its last write.
fn reduce_outcomes(outcomes: Outcomes) -> Result<Option<Written>, String> {
    let written = outcomes.into_iter().collect::<Result<Vec<Written>, _>>();
    written.map(|mut written| written.pop()).map_err(|error| error.to_string())
}

/// Formats the result for one key of a batch.
pub(crate) fn format_result(
    is_json: bool,
    detail: Detail,
    number: u64,
    name: &str,
    outcome: &Result<Option<Written>, String>,
) -> String {
    let escaped = escape(name.as_bytes());
    match outcome {
        Ok(Some(Written { context, dot, acks })) if is_json => {
            let value = json!({"key": name, "dot": dot.to_string(), "acks": acks, "context": context.to_string()});
            format!("{value}\n")
        }
        Ok(None) if is_json => format!("{}\n", json!({"key": name, "expired": true})),
        Err(error) if is_json => format!("{}\n", json!({"key": name, "line": number, "error": error})),
        Ok(Some(written)) if detail == Detail::Full => format!("ok\t{escaped}\t{}\n", written.dot),
        Ok(Some(_)) => format!("ok\t{escaped}\n"),
        Ok(None) => format!("expired\t{escaped}\n"),
        Err(error) => format!("failed\t{escaped}\t{error}\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
