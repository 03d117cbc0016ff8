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

/// What some programs write at the beginning of a text in UTF-8.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// One line: a write, or a key as `scan --values --json` prints it.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    ttl: Option<String>,
    context: Option<String>,
    siblings: Option<Vec<Sibling>>,
    #[serde(rename = "found")]
    _found: Option<IgnoredAny>,
}

/// One of the values of a key that was read.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Sibling {
    value: Option<String>,
    value_base64: Option<String>,
    expires_at: Option<u64>,
    #[serde(rename = "dot")]
    _dot: Option<IgnoredAny>,
    #[serde(rename = "hlc")]
    _hlc: Option<IgnoredAny>,
}

/// A line that was read, or a key of a file of another kind.
pub(crate) struct Entry {
    /// What is counted in that file, and its number.
    unit: &'static str,
    number: u64,
    /// The key as it is to be named.
    pub(crate) name: String,
    /// The writes, or why there are none.
    writes: Result<Writes, String>,
}

impl Entry {
    /// A key with one value, or why that cannot be written.
    pub(crate) fn key(number: u64, key: Bytes, value: Result<Bytes, String>, life: Option<Duration>) -> Self {
        let name = String::from_utf8_lossy(&key).into_owned();
        let values = |value| if life == Some(Duration::ZERO) { Vec::new() } else { vec![Value { value, ttl: life }] };
        let writes = |value| Writes { key, context: CausalContext::default(), values: values(value) };
        Self { unit: "key", number, name, writes: value.map(writes) }
    }

    fn line(number: u64, name: String, writes: Result<Writes, String>) -> Self {
        Self { unit: "line", number, name, writes }
    }
}

/// Where writes come from.
pub(crate) trait Entries {
    /// The next one; `None` at the end, however often it is asked for.
    ///
    /// # Errors
    /// When what comes next cannot be known.
    fn next(&mut self) -> anyhow::Result<Option<Entry>>;
}

/// What a line says of its key.
#[derive(Debug, Clone)]
struct Writes {
    key: Bytes,
    context: CausalContext,
    /// Mostly one. None where all have expired since they were read.
    values: Vec<Value>,
}

#[derive(Debug, Clone)]
struct Value {
    value: Bytes,
    ttl: Option<Duration>,
}

/// The lines of a file, read as they are needed.
pub(crate) struct Lines {
    reader: Box<dyn BufRead>,
    name: String,
    ttl: Option<Duration>,
    now_ms: u64,
    number: u64,
}

impl Lines {
    /// Opens a file, or standard input for `-`. `ttl` holds for values that name none.
    pub(crate) fn open(file: &Path, ttl: Option<Duration>, now_ms: u64) -> anyhow::Result<Self> {
        let (reader, name) = open(file)?;
        Ok(Self::new(reader, name, ttl, now_ms))
    }

    /// Reads what is open already, and has this name.
    pub(crate) fn new(reader: Box<dyn BufRead>, name: String, ttl: Option<Duration>, now_ms: u64) -> Self {
        Self { reader, name, ttl, now_ms, number: 0 }
    }

    /// One line; inside, `None` when it is too long, and then its rest is skipped.
    fn read_line(&mut self) -> anyhow::Result<Option<Option<Vec<u8>>>> {
        let mut line = Vec::new();
        let mut fits = true;
        loop {
            let most = u64::try_from(limits::BATCH_LINE_MAX).unwrap_or(u64::MAX);
            let read = self.reader.by_ref().take(most).read_until(b'\n', &mut line);
            let read = read.with_context(|| format!("{} cannot be read", self.name))?;
            if read == 0 && line.is_empty() && fits {
                return Ok(None);
            }
            if read == 0 || line.ends_with(b"\n") {
                return Ok(Some(fits.then_some(line)));
            }
            if line.len() >= limits::BATCH_LINE_MAX {
                fits = false;
                line.clear();
            }
        }
    }
}

impl Entries for Lines {
    /// The next line that is not blank.
    fn next(&mut self) -> anyhow::Result<Option<Entry>> {
        loop {
            let Some(line) = self.read_line()? else { return Ok(None) };
            self.number += 1;
            let number = self.number;
            let Some(line) = line else {
                let writes = Err(format!("is longer than {} bytes", limits::BATCH_LINE_MAX));
                return Ok(Some(Entry::line(number, String::new(), writes)));
            };
            let line = line.strip_prefix(BYTE_ORDER_MARK).filter(|_| number == 1).unwrap_or(&line);
            if line.trim_ascii().is_empty() {
                continue;
            }

            let (name, writes) = match serde_json::from_slice::<Line>(line) {
                Ok(line) => (line.name(), line.writes(self.ttl, self.now_ms)),
                Err(error) => (String::new(), Err(format!("is not a write: {error}"))),
            };
            return Ok(Some(Entry::line(number, name, writes)));
        }
    }
}

/// Opens a file, or standard input for `-`, and names it.
pub(crate) fn open(file: &Path) -> anyhow::Result<(Box<dyn BufRead>, String)> {
    if file == Path::new("-") {
        return Ok((Box::new(BufReader::new(std::io::stdin())), "standard input".to_owned()));
    }
    let open = File::open(file).with_context(|| format!("{} cannot be read", file.display()))?;
    Ok((Box::new(BufReader::new(open)), file.display().to_string()))
}

impl Line {
    fn name(&self) -> String {
        self.key.clone().or_else(|| self.key_base64.clone()).unwrap_or_default()
    }

    fn writes(self, default: Option<Duration>, now_ms: u64) -> Result<Writes, String> {
        let own = self.ttl.as_deref().map(ttl).transpose().map_err(|invalid| invalid.to_string())?.or(default);
        let context = self.context.as_deref().map(str::parse).transpose();
        let context = context.map_err(|invalid| format!("has a context that is none: {invalid}"))?;
        let values = match self.siblings {
            None => vec![Value { value: bytes("value", self.value, self.value_base64)?, ttl: own }],
            Some(_) if self.value.is_some() || self.value_base64.is_some() => {
                return Err("has both value and siblings: give one".to_owned());
            }
            Some(siblings) if siblings.is_empty() => return Err("has no value: its siblings are empty".to_owned()),
            Some(siblings) => {
                let values = siblings.into_iter().map(|sibling| sibling.value(own, now_ms));
                values.filter_map(Result::transpose).collect::<Result<_, _>>()?
            }
        };
        Ok(Writes { key: bytes("key", self.key, self.key_base64)?, context: context.unwrap_or_default(), values })
    }
}

impl Sibling {
    /// The value with what is left of its life; `None` when that is over.
    fn value(self, default: Option<Duration>, now_ms: u64) -> Result<Option<Value>, String> {
        let left = self.expires_at.map(|at| Duration::from_millis(at.saturating_sub(now_ms)));
        let value = bytes("value", self.value, self.value_base64)?;
        Ok((left != Some(Duration::ZERO)).then_some(Value { value, ttl: left.or(default) }))
    }
}

/// Takes one of the two forms of a field, or both where they say the same.
fn bytes(field: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, String> {
    let decode = |text: &str| from_base64(text).ok_or_else(|| format!("{field}_base64 is not base64"));
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(base64)) => decode(&base64).map(Bytes::from),
        (Some(text), Some(base64)) if decode(&base64)? == text.as_bytes() => Ok(text.into()),
        (Some(_), Some(_)) => Err(format!("has both {field} and {field}_base64, which differ: give one")),
        (None, None) => Err(format!("has no {field}: give {field} or {field}_base64")),
    }
}

/// How the lines are written.
pub(crate) enum Way {
    /// Beside what is there, but for what a line's context has seen.
    Put(PutOptions),
    /// In place of what is there.
    Set(SetOptions),
}

/// What became of each write.
type Outcomes = Vec<Result<Written, ClientError>>;

impl Way {
    /// Writes a chunk of lines; the outcomes of each line's writes, in order.
    async fn write(&self, client: &Client, lines: &[&Writes]) -> Vec<Outcomes> {
        let put = |of: &Writes, context: CausalContext, value: &Value| {
            let (key, value, ttl) = (of.key.clone(), Some(value.value.clone()), value.ttl);
            BatchPut { key, value, context, ttl, condition: None }
        };
        match self {
            Self::Put(options) => {
                let puts =
                    lines.iter().flat_map(|line| line.values.iter().map(|one| put(line, line.context.clone(), one)));
                let mut outcomes = client.multi_put(puts.collect(), options.clone()).await.into_iter();
                lines.iter().map(|line| outcomes.by_ref().take(line.values.len()).collect()).collect()
            }
            Self::Set(options) => {
                // The first value takes the place of whatever there is; its siblings then stand beside it. Of several
                // lines with one key, the last counts.
                let last: BTreeMap<&Bytes, usize> =
                    lines.iter().enumerate().map(|(at, line)| (&line.key, at)).collect();
                let firsts = lines.iter().filter_map(|line| {
                    let first = line.values.first()?;
                    Some(BatchSet::new(line.key.clone(), first.value.clone()).ttl(first.ttl))
                });
                let mut firsts = client.multi_set_with(firsts, options.clone()).await.into_iter();
                let mut outcomes: Vec<Outcomes> =
                    lines.iter().map(|line| firsts.by_ref().take(line.values.len().min(1)).collect()).collect();

                let mut places = Vec::new();
                let mut puts = Vec::new();
                for (at, line) in lines.iter().enumerate().filter(|(at, line)| last.get(&line.key) == Some(at)) {
                    for value in line.values.iter().skip(1).filter(|_| outcomes[at].iter().all(Result::is_ok)) {
                        places.push(at);
                        puts.push(put(line, CausalContext::default(), value));
                    }
                }
                let beside = client.multi_put(puts, options.clone().into()).await;
                places.into_iter().zip(beside).for_each(|(at, outcome)| outcomes[at].push(outcome));
                outcomes
            }
        }
    }
}

/// Writes all lines.
pub(crate) async fn run(
    context: &Context,
    client: &Client,
    mut lines: Lines,
    way: &Way,
    detail: Detail,
) -> anyhow::Result<()> {
    let shows_progress = std::io::stderr().is_terminal() && !std::io::stdout().is_terminal();
    let mut done = 0_u64;
    let mut failed = 0_u64;
    loop {
        let chunk = next_chunk(&mut lines)?;
        if chunk.is_empty() {
            break;
        }

        let outcomes = write_chunk(client, way, &chunk).await;
        let mut text = String::new();
        for (Entry { number, name, .. }, outcome) in chunk.iter().zip(outcomes) {
            (done, failed) = if outcome.is_ok() { (done + 1, failed) } else { (done, failed + 1) };
            text.push_str(&result(context.output.is_json(), detail, *number, name, &outcome));
        }
        // Whoever read the results may have gone; the writes were asked for all the same.
        context.output.stream(&text)?;
        if shows_progress {
            output::progress(&format!("{done} written, {failed} failed"));
        }
    }
    if shows_progress {
        output::progress("");
    }
    if failed > 0 {
        bail!("{failed} of {} lines failed", done + failed);
    }
    Ok(())
}

/// Writes a chunk, and says what became of each line: its last write, `None` where nothing was left to write, or why it
/// failed.
pub(crate) async fn write_chunk(client: &Client, way: &Way, chunk: &[Entry]) -> Vec<Result<Option<Written>, String>> {
    let writes: Vec<&Writes> = chunk.iter().filter_map(|entry| entry.writes.as_ref().ok()).collect();
    let mut outcomes = way.write(client, &writes).await.into_iter();
    let outcome = |entry: &Entry| match &entry.writes {
        Err(why) => Err(format!("{} {} {why}", entry.unit, entry.number)),
        Ok(_) => whole(outcomes.next().unwrap_or_default()),
    };
    chunk.iter().map(outcome).collect()
}

/// As many lines as one multi-put should take.
pub(crate) fn next_chunk(lines: &mut dyn Entries) -> anyhow::Result<Vec<Entry>> {
    let mut chunk = Vec::new();
    let mut bytes = 0;
    while chunk.len() < limits::BATCH_KEYS_MAX && bytes < limits::BATCH_BYTES_MAX {
        let Some(entry) = lines.next()? else { break };
        if let Ok(writes) = &entry.writes {
            bytes += writes.values.iter().map(|one| writes.key.len() + one.value.len()).sum::<usize>();
        }
        chunk.push(entry);
    }
    Ok(chunk)
}

/// What became of a line: its last write, or the first that failed. `None` when there was nothing to write any more.
fn whole(outcomes: Outcomes) -> Result<Option<Written>, String> {
    let written = outcomes.into_iter().collect::<Result<Vec<Written>, _>>();
    written.map(|mut written| written.pop()).map_err(|error| error.to_string())
}

/// What is printed of one write among several.
pub(crate) fn result(
    is_json: bool,
    detail: Detail,
    number: u64,
    name: &str,
    outcome: &Result<Option<Written>, String>,
) -> String {
    let shown = escape(name.as_bytes());
    match outcome {
        Ok(Some(Written { context, dot, acks })) if is_json => {
            let value = json!({"key": name, "dot": dot.to_string(), "acks": acks, "context": context.to_string()});
            format!("{value}\n")
        }
        Ok(None) if is_json => format!("{}\n", json!({"key": name, "expired": true})),
        Err(error) if is_json => format!("{}\n", json!({"key": name, "line": number, "error": error})),
        Ok(Some(written)) if detail == Detail::Full => format!("ok\t{shown}\t{}\n", written.dot),
        Ok(Some(_)) => format!("ok\t{shown}\n"),
        Ok(None) => format!("expired\t{shown}\n"),
        Err(error) => format!("failed\t{shown}\t{error}\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: impl Into<Vec<u8>>) -> Lines {
        let reader = Box::new(std::io::Cursor::new(text.into()));
        Lines { reader, name: "test".into(), ttl: Some(Duration::from_secs(9)), now_ms: 1_000, number: 0 }
    }

    /// The key of a line and its one value.
    fn single(entry: Entry) -> (Bytes, Value) {
        let Writes { key, mut values, .. } = entry.writes.unwrap();
        assert_eq!(values.len(), 1);
        (key, values.remove(0))
    }

    #[test]
    fn each_line_is_a_write_or_says_what_is_wrong_with_it() {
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
        let mut faults = (0..3).map(|_| lines.next().unwrap().unwrap().writes.unwrap_err());
        assert_eq!(faults.next().unwrap(), "has no value: give value or value_base64");
        assert!(faults.next().unwrap().contains("unknown field `valeu`"));
        assert!(faults.next().unwrap().starts_with("is not a write"));
        let last = lines.next().unwrap().unwrap();
        assert_eq!((last.number, single(last).1.value.len()), (7, 0));
        assert!(lines.next().unwrap().is_none());
    }

    #[test]
    fn what_a_scan_prints_is_taken_with_what_is_left_of_each_life() {
        let context = CausalContext::default();
        let mut lines = lines(format!(
            "{{\"key\":\"a\",\"found\":true,\"context\":\"{context}\",\"siblings\":[\
             {{\"value\":\"x\",\"value_base64\":\"eA==\",\"expires_at\":3000,\"dot\":\"d\",\"hlc\":\"h\"}},\
             {{\"value_base64\":\"/w==\",\"expires_at\":999}},{{\"value_base64\":\"/w==\",\"expires_at\":null}}]}}\n\
             {{\"key\":\"b\",\"siblings\":[{{\"value\":\"x\",\"value_base64\":\"eQ==\"}}]}}\n{{\"key\":\"c\",\"siblings\":[]}}\n"
        ));
        let writes = lines.next().unwrap().unwrap().writes.unwrap();
        let values: Vec<(&[u8], Option<u64>)> =
            writes.values.iter().map(|one| (&one.value[..], one.ttl.map(|ttl| ttl.as_secs()))).collect();
        assert_eq!(values, [(&b"x"[..], Some(2)), (&[255][..], Some(9))]);
        assert!(lines.next().unwrap().unwrap().writes.unwrap_err().contains("which differ"));
        assert!(lines.next().unwrap().unwrap().writes.unwrap_err().contains("has no value"));
    }

    #[test]
    fn a_byte_order_mark_is_no_part_of_the_first_line() {
        let mut lines = lines("\u{feff}{\"key\":\"a\",\"value\":\"1\"}\n\u{feff}{}\n");
        assert_eq!(&single(lines.next().unwrap().unwrap()).0[..], b"a");
        assert!(lines.next().unwrap().unwrap().writes.unwrap_err().starts_with("is not a write"));
    }

    #[test]
    fn a_line_that_is_too_long_costs_itself_only() {
        let long = vec![b'x'; limits::BATCH_LINE_MAX + 10];
        let mut lines = lines([&long[..], b"\n{\"key\":\"a\",\"value\":\"1\"}\n"].concat());
        assert!(lines.next().unwrap().unwrap().writes.unwrap_err().starts_with("is longer than"));
        assert!(lines.next().unwrap().unwrap().writes.is_ok());
        assert!(lines.next().unwrap().is_none());
    }
}
