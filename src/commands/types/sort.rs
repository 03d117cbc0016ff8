//! `SORT` and `SORT_RO`.
//!
//! Unlike in Redis, `ALPHA` compares bytes, numbers must be decimal, and a set is sorted even with `BY nosort`. The
//! result has at most 1,000,000 values.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

use bytes::Bytes;
use dynamomini_collections::{EncodedValue, Value, ValueKind};
use dynamomini_wire::command::Expiry;

use crate::args::{float, integer, is};
use crate::reply::{CommandError, CommandResult, ErrorKind, Reply};
use crate::update::{KeyState, Keys, Write};
use crate::{atomic_remedy, limits};

/// The error for a pattern with `*` outside an atomic namespace.
pub const KEY_PATTERNS: CommandError = CommandError {
    text: Cow::Borrowed(concat!(
        "CROSSSLOT BY and GET patterns read other keys; ",
        atomic_remedy!("fetch the keys with MGET or HGET")
    )),
    kind: ErrorKind::CrossSlot,
};
const NOT_A_NUMBER: CommandError = CommandError::from_static("ERR One or more scores can't be converted into double");

/// The memory for an element while it is sorted, and for a value of the result, without their contents.
const ITEM_MEMORY: usize = 96;

/// Reads a key that a pattern names.
type ReadKey<'a> = &'a dyn Fn(&Bytes) -> Result<KeyState, CommandError>;

/// The argument of `BY` or `GET`, which maps each element to a value.
#[derive(Debug, Clone, Copy)]
enum Pattern<'a> {
    /// `#` stands for the element itself.
    Element,
    /// Any other pattern without `*` has no value.
    Constant,
    /// `prefix*suffix` names a string, and `prefix*suffix->field` a field of a hash.
    Key { prefix: &'a [u8], suffix: &'a [u8], field: Option<&'a [u8]> },
}

impl<'a> Pattern<'a> {
    fn parse(arg: &'a [u8]) -> Self {
        let Some(star) = arg.iter().position(|byte| *byte == b'*') else {
            return if arg == b"#" { Self::Element } else { Self::Constant };
        };
        let prefix = &arg[..star];
        let rest = &arg[star + 1..];
        // An arrow at the very end is part of the key.
        match rest.windows(3).position(|window| window.starts_with(b"->")) {
            Some(arrow) => Self::Key { prefix, suffix: &rest[..arrow], field: Some(&rest[arrow + 2..]) },
            None => Self::Key { prefix, suffix: rest, field: None },
        }
    }

    fn names_keys(&self) -> bool {
        matches!(self, Self::Key { .. })
    }
}

/// Resolves patterns. Patterns and elements can repeat, so the work is limited here and not by the size of the keys.
struct Resolver<'a> {
    read: ReadKey<'a>,
    /// The size of the values that have been resolved.
    value_bytes: usize,
    /// The size of the keys that have been built, and of the collections that have been searched.
    work: u64,
}

impl Resolver<'_> {
    fn resolve(&mut self, pattern: Pattern<'_>, element: &Bytes) -> Result<Option<Bytes>, CommandError> {
        let value = match pattern {
            Pattern::Element => Some(element.clone()),
            Pattern::Constant => None,
            Pattern::Key { prefix, suffix, field } => self.look_up([prefix, &element[..], suffix], field)?,
        };
        self.value_bytes += value.as_ref().map_or(0, Bytes::len);
        if self.value_bytes > limits::REDIS_REPLY_MAX {
            return Err(CommandError::values_too_large());
        }
        Ok(value)
    }

    /// Returns a string or a field of a hash. As in Redis, a key of another type counts as absent.
    fn look_up(&mut self, key_parts: [&[u8]; 3], field: Option<&[u8]>) -> Result<Option<Bytes>, CommandError> {
        let key_len: usize = key_parts.iter().map(|part| part.len()).sum();
        if !(1..=limits::KEY_MAX).contains(&key_len) {
            return Ok(None);
        }
        let value = (self.read)(&Bytes::from(key_parts.concat()))?.value;

        let collection = value.as_ref().filter(|value| value.kind() != ValueKind::String);
        let searched = collection.map_or(0, |value| value.stored().len() + field.map_or(0, <[u8]>::len));
        self.work += (key_len + searched) as u64;
        if self.work > limits::REDIS_TRANSACTION_WORK_MAX {
            return Err(CommandError::err(format!(
                "the patterns would process more than {} bytes; sort fewer elements",
                limits::REDIS_TRANSACTION_WORK_MAX
            )));
        }

        Ok(match (value, field) {
            (Some(value), None) => value.into_string(),
            (Some(hash), Some(field)) if hash.kind() == ValueKind::Hash => {
                hash.member(field).map(|member| hash.part(member.value))
            }
            _ => None,
        })
    }
}

/// The sort key of the element with this index.
struct Row {
    number: f64,
    text: Option<Bytes>,
    index: usize,
}

/// The options of `SORT` or `SORT_RO`.
#[derive(Debug)]
pub struct SortOptions<'a> {
    by: Pattern<'a>,
    /// Whether a `BY` has no `*`, which asks for the order of the collection itself.
    is_unsorted: bool,
    is_alpha: bool,
    is_descending: bool,
    offset: usize,
    count: usize,
    /// The patterns of `GET`. Without any, the result consists of the elements.
    gets: Vec<Pattern<'a>>,
    /// The index of the argument that names the destination of `STORE`.
    pub destination: Option<usize>,
}

impl<'a> SortOptions<'a> {
    /// Parses the options, given all arguments of the command.
    pub fn parse(args: &'a [Bytes], may_store: bool) -> Result<Self, CommandError> {
        let mut options = Self {
            by: Pattern::Element,
            is_unsorted: false,
            is_alpha: false,
            is_descending: false,
            offset: 0,
            count: usize::MAX,
            gets: Vec::new(),
            destination: None,
        };
        let mut rest = args.get(2..).unwrap_or_default();
        while let [name, after @ ..] = rest {
            rest = after;
            match after {
                _ if is(name, "asc") => options.is_descending = false,
                _ if is(name, "desc") => options.is_descending = true,
                _ if is(name, "alpha") => options.is_alpha = true,
                [offset, count, tail @ ..] if is(name, "limit") => {
                    options.offset = usize::try_from(integer(offset)?).unwrap_or(0);
                    options.count = usize::try_from(integer(count)?).unwrap_or(usize::MAX);
                    rest = tail;
                }
                [_, tail @ ..] if may_store && is(name, "store") => {
                    options.destination = Some(args.len() - after.len());
                    rest = tail;
                }
                [pattern, tail @ ..] if is(name, "by") => {
                    options.by = Pattern::parse(pattern);
                    options.is_unsorted |= !options.by.names_keys();
                    rest = tail;
                }
                [pattern, tail @ ..] if is(name, "get") => {
                    options.gets.push(Pattern::parse(pattern));
                    rest = tail;
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        if options.is_unsorted {
            options.by = Pattern::Element;
        }
        Ok(options)
    }

    /// Checks whether the command reads keys whose names depend on the elements.
    pub fn has_key_patterns(&self) -> bool {
        self.by.names_keys() || self.gets.iter().any(Pattern::names_keys)
    }

    /// Returns the positions in the sorted sequence that `LIMIT` selects.
    fn window(&self, length: usize) -> Range<usize> {
        self.offset.min(length)..self.offset.saturating_add(self.count).min(length)
    }

    /// Returns the values of the result. `reserve` is called before any memory for the elements is allocated.
    pub fn evaluate(
        &self,
        source: KeyState,
        read: ReadKey<'_>,
        reserve: &dyn Fn(usize) -> Result<(), CommandError>,
    ) -> Result<Vec<Option<Bytes>>, CommandError> {
        let Some(collection) = source.value else { return Ok(Vec::new()) };
        let keeps_order = match collection.kind() {
            ValueKind::List | ValueKind::SortedSet => self.is_unsorted,
            // The stored order of a set depends on its size and on chance, so a set is always sorted.
            ValueKind::Set => false,
            _ => return Err(CommandError::WRONG_TYPE),
        };

        let length = collection.len();
        let window = self.window(length);
        let gets = if self.gets.is_empty() { &[Pattern::Element][..] } else { &self.gets[..] };
        let value_count = window.len().saturating_mul(gets.len());
        if value_count > limits::REDIS_LISTED_MAX {
            let limit = limits::REDIS_LISTED_MAX;
            return Err(CommandError::err(format!("the result would have more than {limit} values; use LIMIT")));
        }
        let element_count = if keeps_order { window.len() } else { length };
        reserve(element_count.saturating_add(value_count).saturating_mul(ITEM_MEMORY))?;

        let mut resolver = Resolver { read, value_bytes: 0, work: 0 };
        let selected: Vec<Bytes> = if !keeps_order {
            let all = elements(&collection, 0..length);
            let rows = self.sort(&all, &mut resolver)?;
            rows.iter().skip(window.start).take(window.len()).map(|row| all[row.index].clone()).collect()
        } else if self.is_descending {
            let mut selected = elements(&collection, length - window.end..length - window.start);
            selected.reverse();
            selected
        } else {
            elements(&collection, window)
        };

        // The weights are no longer in memory.
        resolver.value_bytes = 0;
        let mut values = Vec::with_capacity(value_count);
        for element in &selected {
            for pattern in gets {
                values.push(resolver.resolve(*pattern, element)?);
            }
        }
        if self.destination.is_some() {
            // The values share the memory of their keys until they are encoded as a list.
            reserve(resolver.value_bytes)?;
        }
        Ok(values)
    }

    fn sort(&self, elements: &[Bytes], resolver: &mut Resolver<'_>) -> Result<Vec<Row>, CommandError> {
        let mut rows = Vec::with_capacity(elements.len());
        for (index, element) in elements.iter().enumerate() {
            let weight = resolver.resolve(self.by, element)?;
            rows.push(if self.is_alpha || self.is_unsorted {
                Row { number: 0.0, text: weight, index }
            } else {
                // Elements with equal numbers are ordered by their bytes.
                Row { number: parse_weight(&weight.unwrap_or_default())?, text: Some(element.clone()), index }
            });
        }

        rows.sort_unstable_by(|left, right| {
            let by_number = left.number.partial_cmp(&right.number).unwrap_or(Ordering::Equal);
            let ascending = by_number.then_with(|| left.text.cmp(&right.text));
            let order = if self.is_descending { ascending.reverse() } else { ascending };
            order.then(left.index.cmp(&right.index))
        });
        Ok(rows)
    }
}

fn elements(collection: &EncodedValue, indices: Range<usize>) -> Vec<Bytes> {
    collection.members_at(indices).map(|member| collection.part(member.name)).collect()
}

/// Parses a decimal number. As in Redis, it may follow whitespace, an empty string is zero, and it must not underflow.
fn parse_weight(text: &[u8]) -> Result<f64, CommandError> {
    if text.is_empty() {
        return Ok(0.0);
    }
    float(text.trim_ascii_start()).filter(|number| !number.is_subnormal()).ok_or(NOT_A_NUMBER)
}

/// Returns the reply of a command without `STORE`.
pub fn to_reply(values: Vec<Option<Bytes>>) -> Reply {
    Reply::Array(values.into_iter().map(Reply::bulk_or_null).collect())
}

/// Returns the list that `STORE` writes, in which a missing value is an empty string.
pub fn to_list(values: Vec<Option<Bytes>>) -> Value {
    Value::List(values.into_iter().map(Option::unwrap_or_default).collect())
}

pub(crate) fn sort(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    run(keys, args, true)
}

pub(crate) fn sort_ro(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    run(keys, args, false)
}

fn run(keys: &mut dyn Keys, args: &[Bytes], may_store: bool) -> CommandResult {
    let options = SortOptions::parse(args, may_store)?;
    let source = keys.read(&args[1])?;
    let values = options.evaluate(source, &|key| keys.read(key), &|bytes| keys.reserve(bytes))?;
    let Some(destination) = options.destination.map(|index| &args[index]) else { return Ok(to_reply(values)) };

    let reply = Reply::count(values.len());
    let old = keys.read(destination)?;
    keys.write(destination, Some(&old), Write::Replace(to_list(values), Expiry::NamespaceDefault))?;
    Ok(reply)
}
