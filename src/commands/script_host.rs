//! Runs scripts, and connects `redis.call` to the [`Executor`].
//!
//! In an ordinary namespace, each command on a collection scans or copies the whole value. A script avoids that cost
//! from the 32nd consecutive call of commands on single members, such as `HSET`, `SADD`, `ZADD` and `RPUSH`.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::pubsub::{ChannelKind, Message};
use dynamomini_wire::rpc::{check_key, check_value};

use crate::command::{Command, Flag, KeyAccess, Run};
use crate::envelope::{ChannelRule, ScriptReport, ScriptedReply, TransactionReply, denied_permission};
use crate::executor::Executor;
use crate::lua::{Abort, Host, Invocation, ScriptLimits, Stopwatch};
use crate::member_index::IndexingRunner;
use crate::remedy::MAKE_ATOMIC;
use crate::reply::{CommandError, CommandResult, Reply};
use crate::script::{Declared, EvalKind, ScriptRuntime};
use crate::storage::Storage;
use crate::subcommands::Mistake;
use crate::types::sort::KEY_PATTERNS;
use crate::{limits, lua, script, subcommands, table, unsupported};

/// A published message counts toward the script's output limit with its channel, its payload and this many extra bytes.
const MESSAGE_OVERHEAD: usize = 1024;

const NODE_OUT_OF_MEMORY: CommandError = CommandError::from_static(
    "OOM the script wrote nothing because the node is too close to its memory limit (storage.memory_limit_mib)",
);

/// The minimum number of commands for which a script continues after it has last missed a key. Its results are discarded
/// then, and it may be in a loop that only the missing key would end.
const CALLS_AFTER_MISS: usize = 256;

/// Runs the scripts of one transaction, which share the limits on time and output.
pub(super) struct ScriptRunner {
    runtime: Arc<dyn ScriptRuntime>,
    stopwatch: Stopwatch,
    /// The time that the scripts had used when `stopwatch` started.
    earlier_time: Duration,
    resp3: bool,
    channels: Rc<[ChannelRule]>,
    report: ScriptReport,
    /// For each message in the report, the index of the command that published it.
    publishers: Vec<usize>,
    /// The size of the messages of the scripts that have completed.
    published_bytes: usize,
}

impl ScriptRunner {
    pub(super) fn new(runtime: Arc<dyn ScriptRuntime>, resp3: bool, channels: Vec<ChannelRule>) -> Self {
        Self {
            runtime,
            stopwatch: Stopwatch::start(),
            earlier_time: Duration::ZERO,
            resp3,
            channels: channels.into(),
            report: ScriptReport::default(),
            publishers: Vec::new(),
            published_bytes: 0,
        }
    }

    /// Runs an `EVAL` command, which has the given index in its transaction. `Ok(Err(_))` means that the script ended
    /// with an error reply; the writes that it made before the error are kept. `Err(_)` means that the script was
    /// aborted, and that the transaction must be undone.
    pub(super) fn run<S: Storage>(
        &mut self,
        executor: &mut Executor<S>,
        index: usize,
        kind: EvalKind,
        args: &[Bytes],
    ) -> Result<CommandResult, CommandError> {
        let parsed = match parse(kind, args) {
            Ok(parsed) => parsed,
            Err(error) => return Ok(Err(error)),
        };
        let seed = executor.next_seed();
        let runtime = self.runtime.clone();
        let mut result = Err(NODE_OUT_OF_MEMORY);
        let mut used_time = self.earlier_time;
        runtime.with_memory(&mut |memory| {
            // An aborted attempt has had no effect. Its time counts, but the wait for more memory does not.
            if self.report.abort.take().is_some() {
                self.earlier_time = used_time;
                self.stopwatch = Stopwatch::start();
            }
            result = self.attempt(executor, index, &parsed, seed, memory);
            used_time = self.earlier_time + self.stopwatch.elapsed();
            if self.report.abort == Some(Abort::Memory) && memory < runtime.limits(S::HAS_ALL_KEYS).memory {
                result = Err(NODE_OUT_OF_MEMORY);
            }
            self.report.abort
        });
        result
    }

    /// Returns the reply of the transaction. An aborted transaction publishes nothing.
    pub(super) fn finish(mut self, outcome: TransactionReply) -> ScriptedReply {
        if matches!(outcome, TransactionReply::Aborted(_)) {
            self.report.messages.clear();
        }
        ScriptedReply::new(outcome, self.report, &self.publishers)
    }

    /// Runs a script once, with a limit of `memory` bytes.
    fn attempt<S: Storage>(
        &mut self,
        executor: &mut Executor<S>,
        index: usize,
        &Parsed { source, keys, argv, is_read_only }: &Parsed<'_>,
        seed: u64,
        memory: usize,
    ) -> Result<CommandResult, CommandError> {
        let misses = executor.storage.misses();
        let mut scripted = executor.clone();
        scripted.is_scripted = true;
        let host = Rc::new(RefCell::new(CommandHost {
            runtime: self.runtime.clone(),
            executor: scripted,
            indexing: IndexingRunner::default(),
            savepoint: executor.storage.savepoint(),
            misses,
            calls: 0,
            calls_before_miss: 0,
            is_read_only,
            has_used_key: false,
            time_us: None,
            channels: self.channels.clone(),
            published_bytes: self.published_bytes,
            messages: Vec::new(),
            other_key: None,
        }));

        let limit = executor.storage.script_timeout(self.runtime.limits(S::HAS_ALL_KEYS).timeout);
        let timeout = limit.saturating_sub(self.earlier_time + self.stopwatch.elapsed());
        let outcome = lua::run(Invocation {
            source,
            keys,
            args: argv,
            resp3: self.resp3,
            seed,
            limits: ScriptLimits { timeout, memory },
            is_killed: self.runtime.start(),
            host: host.clone(),
        });

        // A script that has missed a key runs again, and may have stopped at that miss. Request all declared keys now, so
        // that it does not have to run once for each of them.
        if executor.storage.misses() > misses {
            for key in keys {
                executor.read_ahead(key);
            }
        }

        let mut host = host.borrow_mut();
        match outcome {
            Ok(reply) => {
                std::mem::swap(executor, &mut host.executor);
                host.indexing.flush(executor)?;
                executor.is_scripted = false;
                self.published_bytes = host.published_bytes;
                self.report.messages.append(&mut host.messages);
                self.publishers.resize(self.report.messages.len(), index);
                Ok(reply)
            }
            Err(reason) => {
                executor.storage.roll_back(&host.savepoint);
                self.report.abort = Some(reason);
                self.report.first_key = host.other_key.clone().filter(|_| !host.has_used_key).map(Blob);
                Err(script::abort_error(reason, self.runtime.limits(S::HAS_ALL_KEYS), host.other_key.as_deref()))
            }
        }
    }
}

struct Parsed<'a> {
    source: &'a [u8],
    keys: &'a [Bytes],
    argv: &'a [Bytes],
    is_read_only: bool,
}

fn parse(kind: EvalKind, args: &[Bytes]) -> Result<Parsed<'_>, CommandError> {
    let (keys, argv) = script::keys_and_args(args)?;
    // The listener replaces the ID of every known script with its source code. If the command still has an ID, the
    // script is unknown.
    if kind.is_by_id {
        return Err(script::NO_SCRIPT);
    }
    match script::check_header(&args[1])? {
        Declared::Writes if kind.is_read_only => {
            Err(CommandError::err("Can not execute a script with write flag using *_ro command."))
        }
        declared => Ok(Parsed {
            source: &args[1],
            keys,
            argv,
            is_read_only: kind.is_read_only || declared == Declared::NoWrites,
        }),
    }
}

/// Checks whether a script in an atomic namespace can run a command.
fn runs_if_atomic(command: &Command, args: &[Bytes]) -> bool {
    command.runs_on_all_keys(args) && !command.has(Flag::NoScript)
}

fn message_size(message: &Message) -> usize {
    MESSAGE_OVERHEAD + message.size()
}

/// Runs the commands that one script issues with `redis.call`.
struct CommandHost<S: Storage> {
    runtime: Arc<dyn ScriptRuntime>,
    executor: Executor<S>,
    indexing: IndexingRunner,
    /// The state of the storage before the script.
    savepoint: S::Savepoint,
    /// The storage's number of misses after the latest command.
    misses: usize,
    /// The number of commands so far, and up to the last miss.
    calls: usize,
    calls_before_miss: usize,
    is_read_only: bool,
    has_used_key: bool,
    /// The script's `TIME`, which is read at its first use.
    time_us: Option<u64>,
    channels: Rc<[ChannelRule]>,
    /// The size of the messages of this script and of earlier scripts in the transaction.
    published_bytes: usize,
    messages: Vec<Message>,
    /// The key that caused the script to be aborted, if the script tried to use a key that its storage lacks.
    other_key: Option<Bytes>,
}

impl<S: Storage> CommandHost<S> {
    /// Looks up a command, and checks that the script may run it.
    fn find(&self, args: &[Bytes]) -> Result<&'static Command, CommandError> {
        const NOT_ALLOWED: &str = "This Redis command is not allowed from script";
        const UNKNOWN: &str = "Unknown Redis command called from script";
        let Some(command) = table::find(&args[0]) else {
            self.runtime.report_command(&args[0]);
            return Err(match unsupported::reason_for(&args[0]) {
                Some(reason) => CommandError::err(format!("{NOT_ALLOWED}: {reason}")),
                None => CommandError::err(UNKNOWN),
            });
        };

        let publishes = matches!(command.run, Run::Publish(_));
        let mistake = subcommands::check(command.subcommands, args).err();
        if mistake == Some(Mistake::Unknown) {
            Err(CommandError::err(UNKNOWN))
        } else if mistake.is_some() || !command.accepts_arity(args.len()) {
            Err(CommandError::err("Wrong number of args calling Redis command from script"))
        } else if !Self::can_run(command, args) && !publishes {
            self.runtime.report_command(&args[0]);
            if runs_if_atomic(command, args) {
                return Err(CommandError::err(format!("{NOT_ALLOWED}; {MAKE_ATOMIC}")));
            }
            Err(CommandError::err(NOT_ALLOWED))
        } else if self.is_read_only && (command.access == KeyAccess::Write || publishes) {
            Err(CommandError::err("Write commands are not allowed from read-only scripts."))
        } else if !S::HAS_ALL_KEYS && command.has_key_patterns(args) {
            self.runtime.report_command(&args[0]);
            Err(KEY_PATTERNS)
        } else {
            Ok(command)
        }
    }

    fn can_run(command: &Command, args: &[Bytes]) -> bool {
        if S::HAS_ALL_KEYS { runs_if_atomic(command, args) } else { command.runs_on_one_key() }
    }

    /// Records a message, which the sequencer or else the listener publishes after the commit. The number of receivers
    /// is not known yet, so the reply is 0.
    fn publish(&mut self, kind: ChannelKind, channel: &Bytes, payload: &Bytes) -> Result<CommandResult, Abort> {
        if let Err(error) = check_key(channel).and_then(|()| check_value(payload.len())) {
            return Ok(Err(CommandError::err(format!("failed to publish: {error}"))));
        }
        if !ChannelRule::allow(&self.channels, channel) {
            let text = format!("the client needs the put grant for the channel '{}'", channel.escape_ascii());
            return Ok(Err(CommandError::denied(text)));
        }

        let message = Message { kind, channel: Blob(channel.clone()), payload: Blob(payload.clone()) };
        self.published_bytes += message_size(&message);
        if !self.executor.storage.publish(&message, false) {
            self.messages.push(message);
        }
        if self.published_bytes > limits::SCRIPT_OUTPUT_MAX { Err(Abort::Output) } else { Ok(Ok(Reply::Integer(0))) }
    }
}

impl<S: Storage> Host for CommandHost<S> {
    fn call(&mut self, args: &[Bytes]) -> Result<CommandResult, Abort> {
        let command = match self.find(args) {
            Ok(command) => command,
            Err(error) => return Ok(Err(error)),
        };
        if let Run::Publish(kind) = command.run {
            return self.publish(kind, &args[1], &args[2]);
        }
        if let Run::Keyless(run) = command.run {
            let read_clock = || self.executor.storage.next_reading(&|| self.runtime.now_us());
            return Ok(run(args, *self.time_us.get_or_insert_with(read_clock)));
        }

        // Another key aborts the script, so that the listener can start it again at an owner of that key.
        if !S::HAS_ALL_KEYS {
            for key in command.keys_of(args) {
                if self.executor.storage.check_key(key).is_err() {
                    self.other_key = Some(key.clone());
                    return Err(Abort::OtherKey);
                }
                self.has_used_key = true;
            }
        }

        let result = self.indexing.run(&mut self.executor, command, args);
        let storage = &self.executor.storage;
        storage.release_after(&self.savepoint);
        self.calls += 1;
        if storage.misses() > self.misses {
            self.misses = storage.misses();
            self.calls_before_miss = self.calls;
        }
        // A run that ends here is at least twice as long as the previous one, so the cost of all runs is linear.
        let calls_max = self.calls_before_miss + self.calls_before_miss.max(CALLS_AFTER_MISS);
        if storage.has_failed() || self.misses > 0 && self.calls > calls_max {
            // In both cases the sequencer discards the outcome, so the reason does not matter.
            return Err(Abort::OtherKey);
        }

        Ok(result.map_err(|error| match denied_permission(&error) {
            Some(permission) => CommandError::denied(format!("the client needs the {permission} grant for this key")),
            None => error,
        }))
    }

    fn log(&mut self, level: i64, text: &str) {
        self.runtime.log(level, text);
    }
}
