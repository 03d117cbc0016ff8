//! The syntax of the `EVAL` commands, and the state that a node keeps for scripts.
//!
//! A script runs as a transaction that contains one command. [`crate::resp::eval`] looks up the script's source code at
//! the listener and sends it to an owner of the script's key. There, [`crate::resp::script_host`] runs the script in
//! the sandbox of [`crate::resp::lua`].

mod cache;
mod clock;
mod running;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
pub(super) use cache::Origin;
use parking_lot::Mutex;

use crate::common::env::Env;
use crate::common::headroom::Headroom;
use crate::common::log_limiter::LogLimiter;
use crate::node::RedisLimitations;
use crate::resp::args::{integer, is};
use crate::resp::limits;
use crate::resp::lua::{Abort, ScriptLimits};
use crate::resp::remedy::MAKE_ATOMIC;
use crate::resp::reply::CommandError;
use crate::resp::script::cache::Cache;
use crate::resp::script::clock::Clock;
use crate::resp::script::running::Running;
use crate::wire::rpc::check_key;

pub(super) const NO_SCRIPT: CommandError = CommandError::from_static("NOSCRIPT No matching script. Please use EVAL.");

/// The shebang flags that concern features of Redis that do not exist here. They are accepted and have no effect.
const IGNORED_FLAGS: [&str; 4] = ["allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// The state that a node's listener and interpreter share.
#[derive(Debug)]
pub(super) struct ScriptState {
    pub(super) limits: ScriptLimits,
    pub(super) cache: Cache,
    pub(super) running: Running,
    pub(super) clock: Clock,
    /// Limits the rate at which `redis.log` writes to the node's log.
    pub(super) log_limiter: LogLimiter,
    pub(super) limitations: Arc<RedisLimitations>,
    pub(super) headroom: Arc<Headroom>,
    /// Held by the one script that may use much memory while the node has little.
    pub(super) large_script: Mutex<()>,
}

impl ScriptState {
    pub(super) fn new(
        limits: ScriptLimits,
        limitations: Arc<RedisLimitations>,
        headroom: Arc<Headroom>,
        env: &Env,
    ) -> Self {
        let log_limiter = LogLimiter::new(limits::SCRIPT_LOGGED_PER_SECOND, Duration::from_secs(1));
        Self {
            limits,
            cache: Cache::default(),
            running: Running::default(),
            clock: Clock::new(env),
            log_limiter,
            limitations,
            headroom,
            large_script: Mutex::default(),
        }
    }
}

/// One of the four commands that run a script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EvalKind {
    /// Whether the script is given by its SHA-1.
    pub(super) is_by_id: bool,
    pub(super) is_read_only: bool,
}

impl EvalKind {
    /// Returns the kind of a command, or `None` if the command runs no script.
    pub(super) fn of(args: &[Bytes]) -> Option<Self> {
        let index = ["eval", "evalsha", "eval_ro", "evalsha_ro"].iter().position(|name| is(&args[0], name))?;
        Some(Self { is_by_id: index % 2 == 1, is_read_only: index >= 2 })
    }
}

/// Returns the `KEYS` and the `ARGV` of a command that runs a script. The caller has checked the arity.
pub(super) fn keys_and_args(args: &[Bytes]) -> Result<(&[Bytes], &[Bytes]), CommandError> {
    let count =
        usize::try_from(integer(&args[2])?).map_err(|_| CommandError::err("Number of keys can't be negative"))?;
    args[3..]
        .split_at_checked(count)
        .ok_or_else(|| CommandError::err("Number of keys can't be greater than number of args"))
}

/// Checks whether a declared key can be a key at all. Some libraries pass other text in `KEYS`, such as an empty prefix.
pub(super) fn is_usable_key(key: &[u8]) -> bool {
    check_key(key).is_ok()
}

/// The access that a script declares in its shebang line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Declared {
    /// The script has no shebang line.
    Nothing,
    Writes,
    NoWrites,
}

/// Checks the size and the shebang line of a script.
pub(super) fn check_header(source: &[u8]) -> Result<Declared, CommandError> {
    if source.len() > limits::SCRIPT_SOURCE_MAX {
        let (size, limit) = (source.len(), limits::SCRIPT_SOURCE_MAX);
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
pub(super) fn abort_error(reason: Abort, limits: ScriptLimits, other_key: Option<&[u8]>) -> CommandError {
    /// The number of bytes of a key that the error shows.
    const KEY_SHOWN: usize = 100;

    let problem = match reason {
        Abort::Time => {
            format!("exceeded its time limit of {} ms (redis.script_timeout_ms)", limits.timeout.as_millis())
        }
        Abort::Memory => format!("exceeded its memory limit of {} MiB (redis.script_memory_mib)", limits.memory >> 20),
        Abort::Output => {
            format!("exceeded the limit of {} bytes for its reply or its messages", limits::SCRIPT_OUTPUT_MAX)
        }
        Abort::Killed => "was killed by user with SCRIPT KILL".to_owned(),
        Abort::OtherKey => {
            let key = other_key.unwrap_or_default();
            format!(
                "used a second key, '{}'; different keys have different owners, even with hash tags, so keep the \
                 script's data in one key, or {MAKE_ATOMIC}",
                key[..key.len().min(KEY_SHOWN)].escape_ascii()
            )
        }
    };
    CommandError::err(format!("the script wrote nothing because it {problem}"))
}
