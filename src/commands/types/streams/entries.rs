//! The commands that add, list and remove the entries of a stream.

use bytes::Bytes;
use dynamomini_collections::stream::{StoredEntry, StoredStream, StreamId};

use crate::args::{integer, is};
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::streams::{
    NODE_ENTRIES, clamp_count, entry_replies, first_indices, id_reply, increment, open, parse_end, parse_id,
    parse_start, save,
};
use crate::update::Keys;

/// The number of entries that an approximate trim removes at most, unless it has a `LIMIT`.
const DEFAULT_TRIM_LIMIT: usize = 100 * NODE_ENTRIES;

/// The entries that a trim keeps.
#[derive(Debug, Clone, Copy)]
enum Threshold {
    MaxLen(usize),
    MinId(StreamId),
}

/// The ID argument of `XADD`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NewId {
    /// `*`
    Generated,
    /// `ms-*`
    NextSequence(u64),
    Exact(StreamId),
}

impl NewId {
    fn parse(arg: &[u8]) -> Result<Self, CommandError> {
        match arg.strip_suffix(b"-*") {
            _ if arg == b"*" => Ok(Self::Generated),
            Some(ms) if !ms.contains(&b'-') => Ok(Self::NextSequence(parse_id(ms)?.ms)),
            _ => parse_id(arg).map(Self::Exact),
        }
    }

    /// Returns the ID of the new entry. It is above the stream's last ID, even if the clock is behind that.
    fn resolve(self, last: StreamId, now_ms: u64) -> Result<StreamId, CommandError> {
        let next = last.successor().ok_or(CommandError::from_static(
            "ERR The stream has exhausted the last possible ID, unable to add more items",
        ))?;
        let id = match self {
            Self::Generated => next.max(StreamId { ms: now_ms, seq: 0 }),
            Self::NextSequence(ms) if ms == next.ms => next,
            Self::NextSequence(ms) => StreamId { ms, seq: 0 },
            Self::Exact(id) => id,
        };
        if id < next {
            return Err(CommandError::from_static(
                "ERR The ID specified in XADD is equal or smaller than the target stream top item",
            ));
        }
        Ok(id)
    }
}

/// The arguments of `XADD` and `XTRIM`.
#[derive(Debug, Default)]
struct Options<'a> {
    threshold: Option<Threshold>,
    is_approximate: bool,
    limit: Option<usize>,
    needs_stream: bool,
    id: Option<NewId>,
    /// The arguments after the ID.
    fields: &'a [Bytes],
}

impl<'a> Options<'a> {
    fn parse(args: &'a [Bytes], is_xadd: bool) -> Result<Self, CommandError> {
        let mut options = Self::default();
        let mut rest = &args[2..];
        while let [arg, tail @ ..] = rest {
            rest = match tail {
                [_, ..] if is(arg, "maxlen") || is(arg, "minid") => options.parse_threshold(arg, tail)?,
                [limit, tail @ ..] if is(arg, "limit") => {
                    options.limit = Some(non_negative(limit, "LIMIT")?);
                    tail
                }
                _ if !is_xadd => return Err(CommandError::SYNTAX),
                _ if is(arg, "nomkstream") => {
                    options.needs_stream = true;
                    tail
                }
                _ => {
                    options.id = Some(NewId::parse(arg)?);
                    options.fields = tail;
                    break;
                }
            };
        }

        let mistake = match (options.threshold, options.limit) {
            (None, Some(1..)) => "LIMIT cannot be used without specifying a trimming strategy",
            (None, _) if !is_xadd => "XTRIM must be called with a trimming strategy",
            (_, Some(_)) if !options.is_approximate => "LIMIT cannot be used without the special ~ option",
            _ => return Ok(options),
        };
        Err(CommandError::err(format!("syntax error, {mistake}")))
    }

    /// Parses the arguments of `MAXLEN` or `MINID`, and returns the arguments that follow them.
    fn parse_threshold(&mut self, keyword: &[u8], args: &'a [Bytes]) -> Result<&'a [Bytes], CommandError> {
        if self.threshold.is_some() {
            return Err(CommandError::from_static(
                "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
            ));
        }
        let (value, rest) = match args {
            [operator, value, rest @ ..] if is(operator, "~") || is(operator, "=") => {
                self.is_approximate = is(operator, "~");
                (value, rest)
            }
            [value, rest @ ..] => (value, rest),
            [] => return Err(CommandError::SYNTAX),
        };
        self.threshold = Some(if is(keyword, "maxlen") {
            Threshold::MaxLen(non_negative(value, "MAXLEN")?)
        } else {
            Threshold::MinId(parse_id(value)?)
        });
        Ok(rest)
    }

    /// Returns the number of entries to trim. `added` is an entry that the metadata already counts, but the stream lacks.
    fn trimmed_len(&self, stream: &StoredStream, added: Option<StreamId>) -> usize {
        let len = stream.len() + usize::from(added.is_some());
        let excess = match self.threshold {
            None => 0,
            Some(Threshold::MaxLen(max)) => len.saturating_sub(max),
            Some(Threshold::MinId(min)) if added.is_some_and(|id| id < min) => len,
            Some(Threshold::MinId(min)) => {
                min.predecessor().map_or(0, |last| stream.entries_between(StreamId::MIN, last).len())
            }
        };
        if !self.is_approximate {
            return excess;
        }

        let count = match self.limit.unwrap_or(DEFAULT_TRIM_LIMIT) {
            0 => excess,
            limit => excess.min(limit),
        };
        if count == len {
            return count;
        }
        // Round down to the start of the node that Redis would have. Most calls then leave the oldest page alone.
        let removed_before = stream.metadata.entries_added.saturating_sub(len as u64);
        let into_node = removed_before.saturating_add(count as u64) % NODE_ENTRIES as u64;
        count.saturating_sub(usize::try_from(into_node).unwrap_or(0))
    }
}

fn non_negative(arg: &[u8], option: &str) -> Result<usize, CommandError> {
    usize::try_from(integer(arg)?).map_err(|_| CommandError::err(format!("The {option} argument must be >= 0.")))
}

pub(crate) fn xadd(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let options = Options::parse(args, true)?;
    let has_pairs = !options.fields.is_empty() && options.fields.len().is_multiple_of(2);
    let new_id = options.id.filter(|_| has_pairs).ok_or_else(|| CommandError::wrong_arity("xadd"))?;
    if new_id == NewId::Exact(StreamId::MIN) {
        return Err(CommandError::from_static("ERR The ID specified in XADD must be greater than 0-0"));
    }

    let mut stream = match open(keys, &args[1])? {
        None if options.needs_stream => return Ok(Reply::Null),
        stream => stream.unwrap_or_default(),
    };
    let id = new_id.resolve(stream.metadata.last_id, keys.context().now_ms)?;
    let entry = StoredEntry::new(id, &mut options.fields.iter())?;
    stream.metadata.last_id = id;
    stream.metadata.entries_added = increment(stream.metadata.entries_added);

    let trimmed = options.trimmed_len(&stream, Some(id));
    if trimmed <= stream.len() {
        stream.put_entry(entry);
    }
    stream.trim(trimmed);
    save(keys, &args[1], stream, if trimmed > 0 { &["xadd", "xtrim"] } else { &["xadd"] })?;
    Ok(id_reply(id))
}

pub(crate) fn xtrim(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let options = Options::parse(args, false)?;
    let Some(mut stream) = open(keys, &args[1])? else { return Ok(Reply::Integer(0)) };
    let trimmed = options.trimmed_len(&stream, None);
    stream.trim(trimmed);
    save(keys, &args[1], stream, &["xtrim"])?;
    Ok(Reply::count(trimmed))
}

pub(crate) fn xdel(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let Some(mut stream) = open(keys, &args[1])? else { return Ok(Reply::Integer(0)) };
    let mut deleted = 0;
    for arg in &args[2..] {
        let id = parse_id(arg)?;
        if stream.has_entry(id) {
            stream.remove_entry(id);
            stream.metadata.max_deleted_id = stream.metadata.max_deleted_id.max(id);
            deleted += 1;
        }
    }
    save(keys, &args[1], stream, &["xdel"])?;
    Ok(Reply::count(deleted))
}

pub(crate) fn xlen(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    Ok(Reply::count(open(keys, &args[1])?.map_or(0, |stream| stream.len())))
}

pub(crate) fn xrange(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    range(keys, args, false)
}

pub(crate) fn xrevrange(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    range(keys, args, true)
}

fn range(keys: &dyn Keys, args: &[Bytes], is_reversed: bool) -> CommandResult {
    let first = parse_start(&args[if is_reversed { 3 } else { 2 }])?;
    let last = parse_end(&args[if is_reversed { 2 } else { 3 }])?;
    let mut count = usize::MAX;
    for option in args[4..].chunks(2) {
        match option {
            [name, value] if is(name, "count") => count = clamp_count(integer(value)?),
            _ => return Err(CommandError::SYNTAX),
        }
    }

    let Some(stream) = open(keys, &args[1])? else { return Ok(Reply::Array(Vec::new())) };
    if count == 0 {
        return Ok(Reply::NullArray);
    }
    let indices = stream.entries_between(first, last);
    if !is_reversed {
        return entry_replies(keys, &stream, first_indices(indices, count)).map(Reply::Array);
    }
    let mut replies = entry_replies(keys, &stream, indices.end - indices.len().min(count)..indices.end)?;
    replies.reverse();
    Ok(Reply::Array(replies))
}

pub(crate) fn xsetid(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let too_small = |name: &str, than: &str| {
        Err(CommandError::err(format!("The {name} specified in XSETID is smaller than the {than}")))
    };
    let last_id = parse_id(&args[2])?;
    let mut entries_added = None;
    let mut max_deleted_id = StreamId::MIN;
    for option in args[3..].chunks(2) {
        match option {
            [name, value] if is(name, "entriesadded") => {
                let count = u64::try_from(integer(value)?);
                entries_added = Some(count.map_err(|_| CommandError::err("entries_added must be positive"))?);
            }
            [name, value] if is(name, "maxdeletedid") => {
                max_deleted_id = parse_id(value)?;
                if last_id < max_deleted_id {
                    return too_small("ID", "provided max_deleted_entry_id");
                }
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }

    let mut stream = open(keys, &args[1])?.ok_or(CommandError::NO_SUCH_KEY)?;
    if !stream.is_empty() && last_id < stream.id_at(stream.len() - 1) {
        return too_small("ID", "target stream top item");
    }
    if entries_added.is_some_and(|count| count < stream.len() as u64) {
        return too_small("entries_added", "target stream length");
    }

    stream.metadata.last_id = last_id;
    if let Some(count) = entries_added {
        stream.metadata.entries_added = count;
    }
    if max_deleted_id != StreamId::MIN {
        stream.metadata.max_deleted_id = max_deleted_id;
    }
    save(keys, &args[1], stream, &["xsetid"])?;
    Ok(Reply::OK)
}
