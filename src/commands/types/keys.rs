//! Commands on keys of any type.

use bytes::Bytes;
use dynamomini_collections::{EncodedValue, ValueKind};

use crate::args::{integer, is};
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::streams;
use crate::update::{KeyState, Keys, UpdateContext, Write};

pub const SAME_KEY: CommandError = CommandError::from_static("ERR source and destination objects are the same");

pub(crate) fn del(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let mut deleted = 0;
    for key in &args[1..] {
        let old = keys.read(key)?;
        keys.write(key, Some(&old), Write::Delete)?;
        deleted += usize::from(old.value.is_some());
    }
    Ok(Reply::count(deleted))
}

pub(crate) fn rename(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    rename_key(keys, &args[1], &args[2], true).map(|_| Reply::OK)
}

pub(crate) fn renamenx(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    rename_key(keys, &args[1], &args[2], false).map(Reply::boolean)
}

/// Renames a key. Returns whether its value has moved.
fn rename_key(keys: &mut dyn Keys, from: &Bytes, to: &Bytes, replaces: bool) -> Result<bool, CommandError> {
    let source = keys.read(from)?;
    let destination = keys.read(to)?;
    let value = source.value.as_ref().ok_or(CommandError::NO_SUCH_KEY)?;
    if from == to || !replaces && destination.value.is_some() {
        return Ok(false);
    }

    let moved = value.moved_to(to.clone());
    keys.write(from, Some(&source), Write::Delete)?;
    // The destination takes the expiry of the source.
    keys.write(to, Some(&source), Write::Collection(moved))?;
    Ok(true)
}

/// The options of `COPY`.
pub struct CopyOptions<'a> {
    pub replaces: bool,
    /// The number of the destination's database, if it is given.
    pub database: Option<&'a Bytes>,
}

impl<'a> CopyOptions<'a> {
    /// Parses the options, given all arguments of the command.
    pub fn parse(args: &'a [Bytes]) -> Result<Self, CommandError> {
        let mut options = Self { replaces: false, database: None };
        let mut rest = args[3..].iter();
        while let Some(arg) = rest.next() {
            if is(arg, "replace") {
                options.replaces = true;
            } else if is(arg, "db") {
                let number = rest.next().ok_or(CommandError::SYNTAX)?;
                integer(number)?;
                options.database = Some(number);
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        Ok(options)
    }
}

pub(crate) fn copy(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let CopyOptions { replaces, database: None } = CopyOptions::parse(args)? else { return Err(CommandError::SYNTAX) };
    if args[1] == args[2] {
        return Err(SAME_KEY);
    }

    let source = keys.read(&args[1])?;
    if !replaces && keys.read(&args[2])?.value.is_some() {
        return Ok(Reply::boolean(false));
    }
    let Some(value) = &source.value else { return Ok(Reply::boolean(false)) };
    if value.kind() == ValueKind::Stream {
        streams::check_copy(value)?;
    }
    keys.write(&args[2], None, Write::Replace(value.read(), source.expiry()))?;
    Ok(Reply::boolean(true))
}

pub(crate) fn exists(_: &[Bytes], states: Vec<KeyState>) -> CommandResult {
    Ok(Reply::count(states.iter().filter(|state| state.value.is_some()).count()))
}

pub(crate) fn type_of(_: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    Ok(Reply::Simple(current.value.map_or("none", |value| value.kind().name())))
}

pub(crate) fn object(args: &[Bytes], states: Vec<KeyState>) -> CommandResult {
    let ([_, subcommand, _], [state]) = (args, &states[..]) else {
        return Err(CommandError::from_static(
            "ERR Unknown subcommand or wrong number of arguments for 'object'. Try OBJECT HELP.",
        ));
    };
    let Some(value) = &state.value else { return Ok(Reply::Null) };

    match () {
        () if is(subcommand, "encoding") => Ok(Reply::bulk_str(encoding(value.clone()))),
        () if is(subcommand, "refcount") => Ok(Reply::Integer(1)),
        () if is(subcommand, "idletime") => Ok(Reply::Integer(0)),
        () => Err(CommandError::from_static("ERR only OBJECT ENCODING, REFCOUNT and IDLETIME are supported")),
    }
}

/// Runs `MEMORY USAGE`, which estimates the storage that a key takes on one replica.
pub(crate) fn memory(args: &[Bytes], states: Vec<KeyState>) -> CommandResult {
    /// The approximate size of a record apart from its key and value, in bytes.
    const RECORD_OVERHEAD: usize = 64;
    /// The number of members from which the size of a paged collection without stored sizes is extrapolated.
    const DEFAULT_SAMPLES: usize = 5;
    match (&args[1..], &states[..]) {
        ([subcommand, key, options @ ..], [state]) if is(subcommand, "usage") => {
            let mut samples = DEFAULT_SAMPLES;
            for option in options.chunks(2) {
                let [name, count] = option else { return Err(CommandError::SYNTAX) };
                if !is(name, "samples") {
                    return Err(CommandError::SYNTAX);
                }
                samples = usize::try_from(integer(count)?).map_err(|_| CommandError::SYNTAX)?;
            }
            let Some(value) = &state.value else { return Ok(Reply::Null) };
            let record_bytes = RECORD_OVERHEAD + key.len() + state.size() + state.omitted_bytes;
            Ok(Reply::count(record_bytes.saturating_add(value.estimate_page_bytes(samples))))
        }
        _ => Err(CommandError::from_static(
            "ERR only MEMORY USAGE is supported; see the node's metrics for its memory usage",
        )),
    }
}

/// Returns the name of the closest encoding of Redis. A collection without pages counts as small.
fn encoding(value: EncodedValue) -> &'static str {
    if value.kind() == ValueKind::Stream {
        return "stream";
    }
    if value.is_paged() {
        return match value.kind() {
            ValueKind::List => "quicklist",
            ValueKind::SortedSet => "skiplist",
            _ => "hashtable",
        };
    }
    match value.into_string() {
        Some(bytes) if integer(&bytes).is_ok() => "int",
        Some(bytes) if bytes.len() <= 44 => "embstr",
        Some(_) => "raw",
        None => "listpack",
    }
}
