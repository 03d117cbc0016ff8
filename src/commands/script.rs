//! The syntax of the `EVAL` commands, and the services that scripts need from their node.
//!
//! A script runs as a transaction that contains one command. The listener looks up the script's source code and sends
//! it to the node that has the keys. There, [`super::script_host`] runs the script in the sandbox of [`super::lua`].

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use dynamomini_wire::rpc::check_key;
use dynamomini_wire::script::{ScriptId, ScriptRequest};

use crate::args::integer;
use crate::limits;
use crate::lua::{Abort, ScriptLimits};
use crate::remedy::MAKE_ATOMIC;
use crate::reply::CommandError;

pub const NO_SCRIPT: CommandError = CommandError::from_static("NOSCRIPT No matching script. Please use EVAL.");

/// The shebang flags that concern features of Redis that do not exist here. They are accepted and have no effect.
const IGNORED_FLAGS: [&str; 4] = ["allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// The services that scripts need from the node that runs them.
pub trait ScriptRuntime: Send + Sync {
    /// Returns the limits of a script in an atomic or an ordinary namespace.
    fn limits(&self, is_atomic: bool) -> ScriptLimits;

    /// Calls `attempt` with the number of bytes that a script may use. If the attempt is aborted for lack of memory and
    /// more can be found, calls it once more.
    fn with_memory(&self, attempt: &mut dyn FnMut(usize) -> Option<Abort>);

    /// Registers a script for `SCRIPT KILL`. It counts as running until the returned kill flag is dropped.
    fn start(&self) -> Arc<AtomicBool>;

    /// Returns the time for `TIME`, in microseconds since the Unix epoch. No two readings are equal.
    fn now_us(&self) -> u64;

    /// Handles a message from `redis.log`.
    fn log(&self, level: i64, text: &str);

    /// Reports to the operator that a script needs a command that it cannot run. The listener cannot do that, because
    /// the script may catch the error.
    fn report_command(&self, name: &[u8]);

    /// Serves another node's request to the script cache.
    fn serve_cache(&self, request: ScriptRequest) -> Option<Bytes>;

    /// Returns the ID of a script if it is cached and has been used again since it was added.
    fn id_if_reused(&self, source: &[u8]) -> Option<ScriptId>;

    /// Keeps a script available to [`ScriptRequest::Fetch`] for as long as the result exists, whatever the cache evicts.
    fn pin(&self, id: ScriptId, source: &[u8]) -> Arc<Bytes>;
}

/// One of the four commands that run a script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EvalKind {
    /// Whether the script is given by its SHA-1.
    pub is_by_id: bool,
    pub is_read_only: bool,
}

/// Returns the `KEYS` and the `ARGV` of a command that runs a script. The caller has checked the arity.
pub fn keys_and_args(args: &[Bytes]) -> Result<(&[Bytes], &[Bytes]), CommandError> {
    let count =
        usize::try_from(integer(&args[2])?).map_err(|_| CommandError::err("Number of keys can't be negative"))?;
    args[3..]
        .split_at_checked(count)
        .ok_or_else(|| CommandError::err("Number of keys can't be greater than number of args"))
}

/// Checks whether a declared key can be a key at all. Some libraries pass other text in `KEYS`, such as an empty prefix.
pub fn is_usable_key(key: &[u8]) -> bool {
    check_key(key).is_ok()
}

/// The access that a script declares in its shebang line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Declared {
    /// The script has no shebang line.
    Nothing,
    Writes,
    NoWrites,
}

/// Checks the size and the shebang line of a script.
pub fn check_header(source: &[u8]) -> Result<Declared, CommandError> {
    if source.len() > limits::SCRIPT_SOURCE_MAX {
        let size = source.len();
        let limit = limits::SCRIPT_SOURCE_MAX;
        return Err(CommandError::err(format!("the script has {size} bytes, which exceeds the limit of {limit}")));
    }
    if !source.starts_with(b"#!") {
        return Ok(Declared::Nothing);
    }

    let end =
        source.iter().position(|byte| *byte == b'\n').ok_or_else(|| CommandError::err("Invalid script shebang"))?;
    let line = String::from_utf8_lossy(&source[..end]);
    let mut words = line.split_whitespace();
    if let Some(engine) = words.next().filter(|engine| *engine != "#!lua") {
        return Err(CommandError::err(format!("Unexpected engine in script shebang: {engine}")));
    }

    let mut declared = Declared::Writes;
    for option in words {
        let flags = option.strip_prefix("flags=");
        let flags = flags.ok_or_else(|| CommandError::err(format!("Unknown lua shebang option: {option}")))?;
        for flag in flags.split_terminator(',') {
            if flag == "no-writes" {
                declared = Declared::NoWrites;
            } else if !IGNORED_FLAGS.contains(&flag) {
                return Err(CommandError::err(format!("Unexpected flag in script shebang: {flag}")));
            }
        }
    }
    Ok(declared)
}

/// Returns the error for an aborted script. `other_key` is the key that the script could not use.
pub fn abort_error(reason: Abort, limits: ScriptLimits, other_key: Option<&[u8]>) -> CommandError {
    /// The number of bytes of a key that the error shows.
    const KEY_SHOWN: usize = 100;

    let problem = match reason {
        Abort::Time => {
            let limit = limits.timeout.as_millis();
            format!("exceeded its time limit of {limit} ms (redis.script_timeout_ms, or CONFIG SET script-timeout-ms)")
        }
        Abort::Memory => format!("exceeded its memory limit of {} MiB (redis.script_memory_mib)", limits.memory >> 20),
        Abort::Output => {
            format!("exceeded the limit of {} bytes for its reply or its messages", limits::SCRIPT_OUTPUT_MAX)
        }
        Abort::Killed => "was killed by user with SCRIPT KILL".to_owned(),
        Abort::OtherKey => {
            let key = other_key.unwrap_or_default();
            format!(
                "used a second key, '{}'; {MAKE_ATOMIC}, or keep the script's data in one key",
                key[..key.len().min(KEY_SHOWN)].escape_ascii()
            )
        }
    };
    CommandError::err(format!("the script wrote nothing because it {problem}"))
}
