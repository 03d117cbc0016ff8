//! The arguments of the commands that wait for an element, such as `BLPOP`.

use std::time::Duration;

use bytes::Bytes;

use crate::model::collection::ValueKind;
use crate::resp::args::float;
use crate::resp::parse::Args;
use crate::resp::reply::CommandError;
use crate::resp::table::Command;

/// The collections from which a command pops.
pub(super) struct Source {
    pub(super) kind: ValueKind,
    /// The command that does the same without waiting.
    pub(super) command: &'static str,
}

impl Source {
    pub(super) fn of(command: &Command) -> Self {
        let command = command.name.strip_prefix('b').unwrap_or(command.name);
        Self { kind: if command.starts_with('z') { ValueKind::SortedSet } else { ValueKind::List }, command }
    }
}

fn timeout_index(command: &Command, args: &[Bytes]) -> usize {
    if command.name.ends_with("mpop") { 1 } else { args.len() - 1 }
}

/// Returns the time for which a command waits, or `None` if it waits indefinitely.
pub(super) fn timeout(command: &Command, args: &[Bytes]) -> Result<Option<Duration>, CommandError> {
    /// Redis adds the timeout to the current time in milliseconds, which must fit into 63 bits.
    const SECONDS_MAX: f64 = 9e15;
    /// A longer timeout is treated as none, because timers have a limited range.
    const TIMER_SECONDS_MAX: f64 = 1e9;
    match float(&args[timeout_index(command, args)]) {
        None => Err(CommandError::from_static("ERR timeout is not a float or out of range")),
        Some(..0.0) => Err(CommandError::from_static("ERR timeout is negative")),
        Some(SECONDS_MAX..) => Err(CommandError::from_static("ERR timeout is out of range")),
        Some(seconds) => Ok((seconds > 0.0 && seconds < TIMER_SECONDS_MAX).then(|| Duration::from_secs_f64(seconds))),
    }
}

/// Returns the name and the arguments of the command that does the same without waiting.
pub(super) fn without_timeout(command: &Command, args: &[Bytes]) -> Args {
    let mut args = args.to_vec();
    args.remove(timeout_index(command, &args));
    args[0] = Bytes::from_static(Source::of(command).command.as_bytes());
    args
}

/// Returns the keys whose changes may end the wait.
pub(super) fn awaited_keys<'a>(command: &Command, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
    let is_move = matches!(command.name, "blmove" | "brpoplpush");
    command.keys_of(args).take(if is_move { 1 } else { usize::MAX })
}
