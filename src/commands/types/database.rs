//! Commands that cover a whole database in one step.

use bytes::Bytes;
use rand::RngExt;

use crate::commands::args::{ScanOptions, glob_matches, is, literal_prefix, parse_cursor};
use crate::commands::reply::{CommandError, CommandResult, Reply};
use crate::commands::update::Keys;

pub(crate) fn keys(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let pattern = &args[1];
    let listed = keys.list(literal_prefix(pattern))?;
    Ok(Reply::bulk_array(listed.into_iter().filter(|key| glob_matches(pattern, key))))
}

/// Runs `SCAN`, which returns all keys for any valid cursor.
pub(crate) fn scan(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    parse_cursor(&args[1])?;
    let options = ScanOptions::parse(&args[2..], true)?;
    let prefix = options.pattern.as_deref().map_or(&[][..], literal_prefix);

    let mut found = Vec::new();
    for key in keys.list(prefix)? {
        if !options.matches(&key) {
            continue;
        }
        let has_kind = match &options.kind {
            Some(kind) => keys.read(&key)?.value.is_some_and(|value| is(kind, value.kind().name())),
            None => true,
        };
        if has_kind {
            found.push(key);
        }
    }
    Ok(page_reply(0, found))
}

/// Builds a `SCAN` reply from the next cursor and the keys.
pub(crate) fn page_reply(next: u32, found: Vec<Bytes>) -> Reply {
    Reply::Array(vec![Reply::bulk_str(&next.to_string()), Reply::bulk_array(found)])
}

pub(crate) fn dbsize(keys: &mut dyn Keys, _: &[Bytes]) -> CommandResult {
    Ok(Reply::count(keys.list(b"")?.len()))
}

pub(crate) fn randomkey(keys: &mut dyn Keys, _: &[Bytes]) -> CommandResult {
    let mut listed = keys.list(b"")?;
    if listed.is_empty() {
        return Ok(Reply::Null);
    }
    let index = keys.context().rng().random_range(0..listed.len());
    Ok(Reply::Bulk(listed.swap_remove(index)))
}

pub(crate) fn flushdb(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    check_flush_options(args)?;
    keys.clear()?;
    Ok(Reply::OK)
}

/// Checks the arguments of `FLUSHDB` or `FLUSHALL`.
pub(crate) fn check_flush_options(args: &[Bytes]) -> Result<(), CommandError> {
    match &args[1..] {
        [] => Ok(()),
        [mode] if is(mode, "sync") || is(mode, "async") => Ok(()),
        _ => Err(CommandError::SYNTAX),
    }
}
