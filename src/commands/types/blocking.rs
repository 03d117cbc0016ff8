//! The commands that wait for an element, such as `BLPOP`. Each function makes one attempt, and replies with null if
//! the command would have to wait.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_collections::ValueKind;

use crate::args::{Args, float};
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::streams::read::ReadOptions;
use crate::types::{lists, scores};
use crate::update::{Keys, ParseUpdate};

/// The syntax of a blocking command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockingForm {
    /// `key... timeout`
    Pop,
    /// `source destination ... timeout`
    Move,
    /// `timeout numkeys key...`
    MultiPop,
    /// `[BLOCK milliseconds] ... STREAMS key... id...`
    Streams,
}

impl BlockingForm {
    fn timeout_index(self, args: &[Bytes]) -> usize {
        if self == Self::MultiPop { 1 } else { args.len() - 1 }
    }

    /// Checks whether a call asks to wait.
    pub(crate) fn may_wait(self, args: &[Bytes]) -> bool {
        self != Self::Streams || ReadOptions::parse(args).is_ok_and(|options| options.timeout_ms.is_some())
    }

    /// Checks whether a call must have its [IDs resolved](super::streams::read::resolve_ids) before it waits.
    pub fn has_unresolved_ids(self, args: &[Bytes]) -> bool {
        self == Self::Streams && ReadOptions::parse(args).is_ok_and(|options| options.has_unresolved_ids())
    }

    /// Returns the time for which a command waits, or `None` if it waits indefinitely.
    pub fn timeout(self, args: &[Bytes]) -> Result<Option<Duration>, CommandError> {
        /// Redis adds the timeout to the current time in milliseconds, which must fit into 63 bits.
        const SECONDS_MAX: f64 = 9e15;
        /// A longer timeout is treated as none, because timers have a limited range.
        const TIMER_SECONDS_MAX: f64 = 1e9;
        if self == Self::Streams {
            let timeout = ReadOptions::parse(args)?.timeout_ms.map(Duration::from_millis);
            return Ok(timeout.filter(|timeout| !timeout.is_zero() && timeout.as_secs_f64() < TIMER_SECONDS_MAX));
        }
        match float(&args[self.timeout_index(args)]) {
            None => Err(CommandError::from_static("ERR timeout is not a float or out of range")),
            Some(..0.0) => Err(CommandError::from_static("ERR timeout is negative")),
            Some(SECONDS_MAX..) => Err(CommandError::from_static("ERR timeout is out of range")),
            Some(seconds) => {
                Ok((seconds > 0.0 && seconds < TIMER_SECONDS_MAX).then(|| Duration::from_secs_f64(seconds)))
            }
        }
    }

    /// Validates the timeout, and returns the other arguments.
    pub(crate) fn without_timeout(self, args: &[Bytes]) -> Result<Args, CommandError> {
        debug_assert_ne!(self, Self::Streams, "the timeout is an option there");
        self.timeout(args)?;
        let mut rest = args.to_vec();
        rest.remove(self.timeout_index(args));
        Ok(rest)
    }

    /// Returns those of a command's keys whose changes may end the wait.
    pub fn awaited_keys(self, keys: &[Bytes]) -> &[Bytes] {
        if self == Self::Move { &keys[..1] } else { keys }
    }
}

pub(crate) fn blpop(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    pop_first(keys, args, ValueKind::List, lists::lpop)
}

pub(crate) fn brpop(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    pop_first(keys, args, ValueKind::List, lists::rpop)
}

pub(crate) fn bzpopmin(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    pop_first(keys, args, ValueKind::SortedSet, scores::zpopmin)
}

pub(crate) fn bzpopmax(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    pop_first(keys, args, ValueKind::SortedSet, scores::zpopmax)
}

/// Pops from the first key that is not empty, and replies with that key and the element.
fn pop_first(keys: &mut dyn Keys, args: &[Bytes], kind: ValueKind, pop: ParseUpdate) -> CommandResult {
    for key in &args[1..] {
        if !keys.has_elements(key, kind)? {
            continue;
        }
        let mut reply = vec![Reply::Bulk(key.clone())];
        match keys.update(key, pop(&[args[0].clone(), key.clone()])?)? {
            Reply::Array(member_and_score) => reply.extend(member_and_score),
            element => reply.push(element),
        }
        return Ok(Reply::Array(reply));
    }
    Ok(Reply::NullArray)
}

/// Runs `BLMOVE` or `BRPOPLPUSH`.
pub(crate) fn blmove(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    lists::move_ends(args)?;
    if !keys.has_elements(&args[1], ValueKind::List)? {
        return Ok(Reply::Null);
    }
    lists::lmove(keys, args)
}
